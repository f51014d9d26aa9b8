//! The state that an endpoint and its tasks share: the peers, the mailboxes, and the tasks themselves.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::{Mutex, RwLock};
use tokio::runtime;
use tokio::sync::{broadcast, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::batch_settings::BatchSettings;
use crate::bulk::BulkRegistry;
use crate::config::EndpointConfig;
use crate::content::{Content, labelled_body};
use crate::drop_log::{DropLog, FLUSH_INTERVAL};
use crate::error::{BulkError, CallError, SendError};
use crate::flow::sending::Outflows;
use crate::format::Label;
use crate::hello::Purpose;
use crate::link::{Close, Connector};
use crate::mailbox::{Answer, Arrived, Caller, Registry};
use crate::message::Body;
use crate::name::{Address, NodeName};
use crate::network::Network;
use crate::peer::{
    DesiredState, Driver, DriverContext, Peer, PeerEvent, PeerGuard, PeerState, Stop, refused_call, refused_type,
};
use crate::random::RandomSource;
use crate::stats::{DropReason, Drops};
use crate::watches::Watches;

/// The maximum number of peers that an endpoint can know at the same time. Further peers are refused.
pub const MAX_PEERS: usize = 4096;

/// The maximum number of clients among the peers. A *client* is an endpoint that dials nodes, but cannot be dialled.
/// The rest of [`MAX_PEERS`] is reserved for nodes.
pub const MAX_CLIENTS: usize = MAX_PEERS / 4 * 3;

/// The capacity of the event channel. A subscriber that lags behind by more than this number of events misses the
/// oldest ones.
const EVENT_BACKLOG: usize = 1024;

pub(super) struct Shared {
    pub(super) name: NodeName,
    pub(super) address: SocketAddr,
    pub(super) config: EndpointConfig,
    pub(super) batch_settings: Mutex<BatchSettings>,
    /// Locked while the batch settings are changed and passed to the peers. So if two threads change settings at the
    /// same time, all peers end up with the later change.
    changing_batching: Mutex<()>,
    pub(super) connector: Arc<Connector>,
    pub(super) registry: Arc<Registry>,
    /// The flows to the mailboxes of this node itself.
    pub(super) local_flows: Arc<Outflows>,
    pub(super) bulk_registry: Arc<BulkRegistry>,
    peers: RwLock<Peers>,
    pub(super) events: broadcast::Sender<PeerEvent>,
    pub(super) watches: Arc<Watches<PeerState>>,
    /// All tasks; `None` once the endpoint is shut down.
    tasks: Mutex<Option<JoinSet<()>>>,
    closed: AtomicBool,
    /// A *cast* is a message that needs no answer. A dropped cast is normally counted in the statistics of its
    /// destination peer. It is counted here instead if its destination is this node itself or an unknown node.
    pub(super) dropped_casts: Drops,
    drop_log: DropLog,
    /// The runtime on which the peers' tasks run. It is stored because peers can be added from threads outside of any
    /// runtime.
    runtime: runtime::Handle,
    /// Set to `None` when the last `Endpoint` is dropped. Otherwise, a remaining owner of `Shared`, such as a `Sender`,
    /// would keep the thread for network I/O alive.
    network: Mutex<Option<Network>>,
    rng: Arc<RandomSource>,
}

#[derive(Default)]
struct Peers {
    by_name: HashMap<NodeName, Arc<Peer>>,
    /// Removed peers whose drivers may still be running. A *driver* is the task that manages one peer's connection.
    ending: HashMap<NodeName, Weak<Peer>>,
}

impl Peers {
    /// Removes a peer, and publishes the removal through `watches`. Both steps happen while the caller holds the lock
    /// on `Peers`. So watchers always see the removal before they see a new peer with the same name.
    fn remove(&mut self, name: &NodeName, watches: &Watches<PeerState>) {
        let Some(peer) = self.by_name.remove(name) else { return };
        // Drop the entries whose drivers have ended. A running driver holds an `Arc` of its peer, so a strong count of
        // zero means that the driver has ended.
        self.ending.retain(|_, ending| ending.strong_count() > 0);
        self.ending.insert(name.clone(), Arc::downgrade(&peer));
        peer.stop(Stop::Removed);
        watches.set(name, None, || true);
    }

    /// Makes room for a new peer: removes one peer that is not connected and has no address, if such a peer exists.
    fn evict(&mut self, watches: &Watches<PeerState>) {
        let idle = self.by_name.iter().find(|(_, peer)| peer.is_evictable());
        if let Some(name) = idle.map(|(name, _)| name.clone()) {
            self.remove(&name, watches);
        }
    }
}

/// The recipient of a message: this node itself, or a peer.
#[derive(Clone)]
pub(super) enum Target {
    Local,
    Peer(Arc<Peer>),
}

impl Target {
    pub(super) async fn send(
        &self,
        shared: &Shared,
        to: &Address,
        type_number: u32,
        content: &dyn Content,
    ) -> Result<(), SendError> {
        match self {
            Target::Local => shared.send_local(to, type_number, content),
            Target::Peer(peer) => peer.send(&to.mailbox, type_number, content).await,
        }
    }

    pub(super) fn try_send(
        &self,
        shared: &Shared,
        to: &Address,
        type_number: u32,
        content: &dyn Content,
    ) -> Result<(), SendError> {
        match self {
            Target::Local => shared.send_local(to, type_number, content),
            Target::Peer(peer) => peer.try_send(&to.mailbox, type_number, content),
        }
    }

    pub(super) async fn call(
        &self,
        shared: &Shared,
        to: &Address,
        type_number: u32,
        within: Duration,
        content: &dyn Content,
    ) -> Result<(Body, Label), CallError> {
        match self {
            // Box this future, so that it does not enlarge the future of every call to a peer.
            Target::Local => Box::pin(shared.call_local(to, type_number, content, within)).await,
            Target::Peer(peer) => peer.call(&to.mailbox, type_number, within, content).await,
        }
    }
}

impl Shared {
    pub(super) fn new(
        name: NodeName,
        address: SocketAddr,
        connector: Connector,
        config: EndpointConfig,
        (runtime, network): (runtime::Handle, Network),
        rng: Arc<RandomSource>,
    ) -> Shared {
        Shared {
            dropped_casts: Drops::new(&name),
            drop_log: DropLog::new(name.clone()),
            name,
            address,
            batch_settings: Mutex::new(BatchSettings::new(config.batching())),
            changing_batching: Mutex::default(),
            connector: Arc::new(connector),
            registry: Arc::default(),
            local_flows: Arc::default(),
            bulk_registry: Arc::default(),
            peers: RwLock::default(),
            events: broadcast::Sender::new(EVENT_BACKLOG),
            watches: Arc::new(Watches::new()),
            tasks: Mutex::new(Some(JoinSet::new())),
            closed: AtomicBool::new(false),
            config,
            runtime,
            network: Mutex::new(Some(network)),
            rng,
        }
    }

    /// Refuses new messages, mailboxes and peers from now on.
    pub(super) fn begin_close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    pub(super) fn peer(&self, name: &NodeName) -> Option<Arc<Peer>> {
        self.peers.read().by_name.get(name).cloned()
    }

    /// Removes a peer and stops its driver.
    pub(super) fn remove_peer(&self, name: &NodeName) {
        self.peers.write().remove(name, &self.watches);
    }

    /// Removes a peer if it is idle: it has no connection and no address, and no task holds a [`PeerGuard`] for it.
    pub(super) fn remove_if_idle(&self, name: &NodeName) {
        let mut peers = self.peers.write();
        if peers.by_name.get(name).is_some_and(|peer| peer.is_evictable()) {
            peers.remove(name, &self.watches);
        }
    }

    /// Changes the batch settings, and passes them to the existing peers.
    pub(super) fn change_batching<T>(&self, change: impl FnOnce(&mut BatchSettings) -> T) -> T {
        let _changing = self.changing_batching.lock();
        let changed = change(&mut self.batch_settings.lock());
        for peer in self.all_peers() {
            let batching = self.batch_settings.lock().effective(&peer.name);
            peer.set_batching(batching);
        }
        changed
    }

    pub(super) fn all_peers(&self) -> Vec<Arc<Peer>> {
        let peers = self.peers.read();
        peers.by_name.values().cloned().collect()
    }

    pub(super) fn peer_count(&self) -> usize {
        self.peers.read().by_name.len()
    }

    /// Returns the peer for an incoming connection, with a guard that keeps the peer from being removed as idle.
    /// Returns `None` in the same cases as [`Shared::peer_or_new`].
    pub(super) fn guarded_peer(&self, name: &NodeName) -> Option<(Arc<Peer>, PeerGuard)> {
        loop {
            let peer = self.peer_or_new(name)?;
            let peers = self.peers.read();
            // Check again, because the peer may have been removed since the lookup. Create the guard under this lock,
            // so that the peer cannot be removed between the check and the creation of the guard.
            if peers.by_name.get(name).is_some_and(|known| Arc::ptr_eq(known, &peer)) {
                let guard = peer.guard();
                return Some((peer, guard));
            }
        }
    }

    /// Returns the peer of this name, and adds it if it is not known. Returns `None` if `name` is this node's own name,
    /// if there are too many peers, or if the endpoint is shut down.
    pub(super) fn peer_or_new(&self, name: &NodeName) -> Option<Arc<Peer>> {
        let mut peers = self.peers.write();
        if let Some(peer) = peers.by_name.get(name) {
            return Some(peer.clone());
        }
        if *name == self.name || self.is_closed() {
            return None;
        }
        if peers.by_name.len() >= MAX_PEERS {
            peers.evict(&self.watches);
        }
        let clients = || peers.by_name.keys().filter(|known| known.is_client()).count();
        if peers.by_name.len() >= MAX_PEERS || (name.is_client() && clients() >= MAX_CLIENTS) {
            return None;
        }
        let cluster = self.connector.own().cluster;
        let desired = DesiredState { cluster, ..DesiredState::default() };
        let batching = self.batch_settings.lock().effective(name);
        let network = self.network.lock().clone()?;
        let (peer, offers) = Peer::new(name.clone(), &self.config, batching, desired);
        let context = DriverContext {
            network,
            connector: self.connector.clone(),
            registry: self.registry.clone(),
            events: self.events.clone(),
            watches: self.watches.clone(),
            config: self.config.clone(),
            rng: self.rng.clone(),
        };
        let driver = Driver::new(peer.clone(), offers, context, self.name < *name);
        self.watches.set(name, Some(PeerState::Idle), || true);
        let predecessor = peers.ending.remove(name).and_then(|ending| ending.upgrade());
        self.spawn(async move {
            // Wait until the previous driver for this name has ended. Otherwise, subscribers could get the previous
            // driver's last state change after the new driver's first one.
            if let Some(predecessor) = predecessor {
                predecessor.ended().await;
            }
            driver.run().await;
        });
        peers.by_name.insert(name.clone(), peer.clone());
        Some(peer)
    }

    pub(super) fn target(&self, node: &NodeName) -> Result<Target, SendError> {
        if self.is_closed() {
            return Err(SendError::ShutDown);
        }
        if *node == self.name {
            return Ok(Target::Local);
        }
        let peer = self.peer(node).ok_or_else(|| SendError::UnknownPeer { peer: node.clone() })?;
        Ok(Target::Peer(peer))
    }

    /// Sends without waiting. A message that is not sent is counted as dropped.
    pub(super) fn cast(
        &self,
        target: Result<impl Borrow<Target>, SendError>,
        to: &Address,
        type_number: u32,
        content: &dyn Content,
    ) {
        let sent = target.and_then(|target| {
            let target = target.borrow();
            let sent = target.try_send(self, to, type_number, content);
            if let (Err(error), Target::Peer(peer)) = (&sent, target) {
                peer.dropped(DropReason::of(error), to.mailbox.as_str(), 1);
                return Ok(());
            }
            sent
        });
        if let Err(error) = sent {
            self.dropped_casts.add(DropReason::of(&error), 1);
            // Log the whole address, because its node may be an unknown one.
            self.drop_log.add(DropReason::of(&error), &to.to_string(), 1);
        }
    }

    /// Logs the end of each burst of drops, whether or not its peer is connected. Runs until it is cancelled.
    pub(super) async fn flush_drop_logs(self: Arc<Self>) {
        loop {
            sleep(FLUSH_INTERVAL).await;
            let now = Instant::now().into_std();
            self.drop_log.flush(now);
            self.all_peers().iter().for_each(|peer| peer.flush_drop_log(now));
        }
    }

    pub(super) fn send_local(&self, to: &Address, type_number: u32, content: &dyn Content) -> Result<(), SendError> {
        self.deliver_local(to, type_number, content, None)
    }

    pub(super) async fn call_local(
        &self,
        to: &Address,
        type_number: u32,
        content: &dyn Content,
        within: Duration,
    ) -> Result<(Body, Label), CallError> {
        let (sender, answer) = oneshot::channel();
        let reply = Caller::local(self.name.clone(), sender, self.config.max_message_bytes());
        self.deliver_local(to, type_number, content, Some(reply))?;
        let peer = self.name.clone();
        match timeout(within, answer).await {
            Ok(Ok(Answer::Reply(reply))) => Ok(reply),
            Ok(Ok(Answer::OtherType(reason))) => Err(refused_type(&peer, &to.mailbox, &reason)),
            Ok(Ok(Answer::Refused(refused))) => Err(refused_call(peer, &to.mailbox, refused)),
            Ok(_) => Err(CallError::Unanswered { peer }),
            Err(_) => Err(CallError::Timeout { peer, after: within }),
        }
    }

    fn deliver_local(
        &self,
        to: &Address,
        type_number: u32,
        content: &dyn Content,
        reply: Option<Caller>,
    ) -> Result<(), SendError> {
        let max_bytes = self.config.max_message_bytes();
        let (body, label) = labelled_body(content, max_bytes)?;
        if body.len() > max_bytes {
            return Err(SendError::TooLarge { given_bytes: body.len(), max_bytes });
        }
        let arrived = || Arrived { type_number, body, label, outline_bytes: 0, reply, at: Instant::now() };
        let delivered = self.registry.mailboxes().deliver(to.mailbox.as_str(), &self.name, arrived);
        delivered.map_err(|refused| match refused_call(self.name.clone(), &to.mailbox, refused) {
            CallError::NotSent(error) => error,
            _ => SendError::ShutDown,
        })
    }

    pub(super) async fn connect_bulk(
        &self,
        address: SocketAddr,
        name: &NodeName,
    ) -> Result<quinn::Connection, BulkError> {
        let connected = self.connector.connect(address, Some(name)).await?;
        let link = self.connector.send_hello(connected, Purpose::Bulk).await?;
        Ok(link.connection)
    }

    /// Spawns a task that is cancelled when the endpoint stops. Does nothing if the endpoint has already stopped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        if let Some(tasks) = tasks.as_mut() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.runtime);
        }
    }

    /// Cancels all tasks and closes all connections immediately.
    pub(super) fn stop(&self, why: Close) {
        self.begin_close();
        if let Some(quic) = self.connector.quic() {
            quic.close(why.code(), b"the node is shut down");
        }
        let tasks = self.tasks.lock().take();
        // Dropping the set cancels all its tasks.
        drop(tasks);
        self.watches.close();
        self.registry.close();
        self.bulk_registry.close();
    }

    /// Closes the socket even if other objects still hold `Shared`. Call this method after [`Shared::stop`]. The socket
    /// is closed in the background, within `2 * max_wait`.
    pub(super) fn release(&self, max_wait: Duration) {
        let network = self.network.lock().take();
        // If `network` is `None`, this method has already run.
        let Some(network) = network else { return };
        let connector = self.connector.clone();
        network.spawn(async move { connector.release(max_wait).await });
    }
}
