//! The *driver*, the task that manages the connection to one peer. It establishes, monitors and closes the connection.
//! The *lane* is the connection's QUIC stream that carries messages. A *hello* is the first message on a connection. An
//! *offer* is a connection that the peer has dialled; the driver must accept or refuse it.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use checked_locks::Subscription;
use futures_util::future::OptionFuture;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{sleep, sleep_until};

use super::lane::{self, Ended};
use super::{DesiredState, DownReason, LaneState, Offer, Peer, PeerEvent, PeerState, Stop};
use crate::clock;
use crate::closing::{Closing, ClosingEvent};
use crate::config::EndpointConfig;
use crate::connection::{Connection, Dialled, Event, RecentInstances, Verdict, backoff};
use crate::content::Raw;
use crate::error::{ConnectError, Refusal};
use crate::frame::{self, Head, Kind};
use crate::hello::Purpose;
use crate::link::{Close, Connector, NewConnection, PeerConnection};
use crate::mailbox::{Answer, Registry};
use crate::name::ClusterId;
use crate::network::{Failed, Network, PartSet};
use crate::outbox::{Finish, MessageClass};
use crate::random::RandomSource;
use crate::stats::{Backlog, DropReason};
use crate::watches::Watches;

/// How often a driver checks whether its peer is silent. All peers are checked at the same moments.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum time between two scans for calls that have timed out. A *call* is a request that waits for an answer.
const SWEEP_INTERVAL: Duration = Duration::from_millis(1);
/// How long a graceful close waits for handlers to answer the calls that arrived over the lane.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// The backoff between attempts to connect grows with each failure, up to the setting `upper_backoff`. When a
/// connection ends, the backoff is reset only if the connection lasted at least `LASTING_FACTOR * upper_backoff`. A
/// connection that ends sooner counts as a failed attempt to connect.
const LASTING_FACTOR: u32 = 2;
/// How long the graceful close of a lane may take in total. After this time, the connection is closed immediately.
const CLOSING_TIMEOUT: Duration = Duration::from_millis(1500);

/// The endpoint's shared components that a driver needs.
pub(crate) struct DriverContext {
    pub(crate) connector: Arc<Connector>,
    pub(crate) network: Network,
    pub(crate) registry: Arc<Registry>,
    pub(crate) events: broadcast::Sender<PeerEvent>,
    pub(crate) watches: Arc<Watches<PeerState>>,
    pub(crate) config: EndpointConfig,
    pub(crate) rng: Arc<RandomSource>,
}

/// The task that manages the connection to one peer.
pub(crate) struct Driver {
    peer: Arc<Peer>,
    context: DriverContext,
    own_name_is_lower: bool,
    desired: Subscription<DesiredState>,
    offers: mpsc::Receiver<Box<Offer>>,
    connection: Connection,
    instances: RecentInstances,
    /// Whether this driver has already logged that two nodes use the peer's name.
    warned: bool,
    /// The number of lanes so far, which is also the id of the current lane.
    lanes: u64,
    /// Counts the attempts to dial, so that the peer's addresses are tried in turn.
    next_address: usize,
}

/// The result of one of the two steps of dialling: the QUIC handshake, and then the exchange of hellos.
enum Step {
    Connected(NewConnection),
    HelloAnswered(Box<PeerConnection>),
}

type Dial = Pin<Box<dyn Future<Output = Result<Step, ConnectError>> + Send>>;

/// A connection whose hello was answered.
struct Established {
    link: PeerConnection,
    dialled: Dialled,
}

/// The event that ends a lane.
enum End {
    /// The peer has made a new connection.
    Replaced(Box<Offer>),
    /// The connection must be closed immediately.
    Down(DownReason),
    /// The lane must be closed gracefully. The fields are the current state of the close, and the reason for closing.
    Closing(Closing, DownReason),
}

impl Driver {
    pub(crate) fn new(
        peer: Arc<Peer>,
        offers: mpsc::Receiver<Box<Offer>>,
        context: DriverContext,
        own_name_is_lower: bool,
    ) -> Driver {
        let desired = peer.desired.subscribe();
        Driver {
            peer,
            context,
            own_name_is_lower,
            desired,
            offers,
            connection: Connection::Idle,
            instances: RecentInstances::default(),
            warned: false,
            lanes: 0,
            next_address: 0,
        }
    }

    /// Runs until the peer is removed or the endpoint is shut down.
    pub(crate) async fn run(mut self) {
        while let Some(mut established) = self.establish().await {
            while let End::Replaced(offer) = self.serve(established).await {
                let Some(next) = self.accept_offer(offer).await else { break };
                established = next;
            }
        }
    }

    /// Waits for a connection, which either side may dial. Returns `None` if the driver must stop.
    async fn establish(&mut self) -> Option<Established> {
        let mut dial: Option<Dial> = None;
        // The address that is being dialled.
        let mut dialled = None;
        loop {
            if self.desired.read_and_update(|desired| desired.stop).is_some() {
                return None;
            }
            let dial_at = self.dial_at();
            tokio::select! {
                Some(offer) = self.offers.recv() => {
                    let Some(offer) = self.check_offer(offer) else { continue };
                    // Cancel this node's own attempt to dial, which closes the outgoing connection. Otherwise, each
                    // node might accept the other's connection, and the nodes would end up with two connections.
                    let dialling = dial.take().is_some();
                    if let Some(established) = self.accept_offer(offer).await {
                        return Some(established);
                    }
                    if dialling {
                        let retry_at = self.retry_at(self.connection.attempt());
                        self.advance(Event::Failed { retry_at });
                    }
                }
                () = sleep_until(dial_at.unwrap_or_else(clock::now).into()), if dial_at.is_some() => {
                    self.advance(Event::Dial);
                    dialled = self.next_address();
                    dial = Some(self.begin_dial(dialled));
                }
                Some(step) = OptionFuture::from(dial.as_mut()) => match step {
                    Ok(Step::Connected(connected)) => {
                        self.advance(Event::Reached);
                        dial = Some(self.begin_hello(connected));
                    }
                    Ok(Step::HelloAnswered(link)) => {
                        self.peer.stats.dialled(true);
                        return Some(Established { link: *link, dialled: Dialled::ByUs });
                    }
                    Err(error) => {
                        dial = None;
                        self.peer.stats.dialled(false);
                        tracing::debug!(peer = %self.peer.name, %error, "dialling failed");
                        self.peer.status.lock().last_error = Some(error.to_string());
                        let retry_at = self.retry_at(self.connection.attempt());
                        self.advance(Event::Failed { retry_at });
                    }
                },
                changed = self.desired.changed() => {
                    if changed.is_err() {
                        return None;
                    }
                    self.next_address = 0;
                    if dial.is_some() && !self.is_current_address(dialled) {
                        // The address that is being dialled has been removed from the peer's list of addresses.
                        dial = None;
                        self.advance(Event::Failed { retry_at: None });
                    }
                    if let Connection::BackingOff { until, .. } = &mut self.connection {
                        // Try new addresses immediately.
                        *until = clock::now();
                    }
                }
            }
        }
    }

    /// The time of the next attempt to dial; `None` if the peer is being dialled or has no address.
    fn dial_at(&self) -> Option<Instant> {
        let has_address = !self.desired.read(|desired| desired.addresses.is_empty());
        match &self.connection {
            Connection::Idle if has_address => Some(clock::now()),
            Connection::BackingOff { until, .. } if has_address => Some(*until),
            _ => None,
        }
    }

    fn retry_at(&self, attempt: u32) -> Option<Instant> {
        let config = &self.context.config;
        let wait = backoff(attempt, config.lower_backoff(), config.upper_backoff(), self.context.rng.random());
        (!self.desired.read(|desired| desired.addresses.is_empty())).then(|| clock::now() + wait)
    }

    fn next_address(&mut self) -> Option<SocketAddr> {
        let addresses = self.desired.get().addresses;
        let address = addresses.get(self.next_address % addresses.len().max(1)).copied();
        self.next_address = self.next_address.wrapping_add(1);
        address
    }

    fn is_current_address(&self, address: Option<SocketAddr>) -> bool {
        address.is_some_and(|address| self.desired.read(|desired| desired.addresses.contains(&address)))
    }

    fn begin_dial(&self, address: Option<SocketAddr>) -> Dial {
        let (connector, name) = (self.context.connector.clone(), self.peer.name.clone());
        Box::pin(async move {
            // `dial_at` schedules an attempt only if the peer has an address. If all addresses have been removed since
            // then, the attempt fails.
            let address = address.ok_or(ConnectError::ShutDown)?;
            Ok(Step::Connected(connector.connect(address, Some(&name)).await?))
        })
    }

    fn begin_hello(&self, connected: NewConnection) -> Dial {
        let connector = self.context.connector.clone();
        Box::pin(
            async move { Ok(Step::HelloAnswered(Box::new(connector.send_hello(connected, Purpose::Lane).await?))) },
        )
    }

    /// Decides whether to accept a connection that the peer has dialled, and returns the offer if so. A refused
    /// connection goes back to the task that offered it, which sends the refusal to the peer.
    fn check_offer(&self, offer: Box<Offer>) -> Option<Box<Offer>> {
        if offer.link.connection.close_reason().is_some() {
            // The offered connection ended while it was queued, so it must not replace the current connection.
            return None;
        }
        let verdict = self.connection.offered(self.own_name_is_lower, offer.link.peer.instance);
        if verdict == Verdict::Accept {
            return Some(offer);
        }
        // This fails if the offering task no longer waits for the decision.
        let _ = offer.refused.send((offer.link, Refusal::Duplicate));
        None
    }

    async fn accept_offer(&self, offer: Box<Offer>) -> Option<Established> {
        let mut link = offer.link;
        self.context.connector.accept(&mut link).await.then_some(Established { link, dialled: Dialled::ByPeer })
    }

    /// Runs the lane of a new connection until the lane ends.
    async fn serve(&mut self, established: Established) -> End {
        let Established { link, dialled } = established;
        let PeerConnection { connection, send, recv, peer: introduction, announced, .. } = link;
        let instance = introduction.instance;
        self.lanes += 1;
        let name_conflict = self.instances.connected(instance).then(|| self.name_conflict());
        {
            let mut status = self.peer.status.lock();
            status.last_address = Some(connection.remote_address());
            status.instance = Some(instance);
            status.lane = Some(self.lanes);
            status.cluster = introduction.cluster;
            status.last_error = name_conflict;
        }
        self.peer.stats.connected();
        self.peer.outbox.open(self.lanes);
        self.peer.lane_state.send_replace(LaneState::Up);
        // Report the peer as up only after opening the outbox, because user code may send messages as soon as it sees
        // the new state.
        self.advance(Event::Established { dialled, instance, now: clock::now() });
        self.publish(PeerEvent::Up { peer: self.peer.name.clone(), instance });
        let mut tasks = PartSet::new(self.context.network.clone());
        tasks.spawn(lane::write(send, self.peer.clone(), self.lanes, introduction.compressions));
        let registry = self.context.registry.clone();
        tasks.spawn(lane::read(recv, self.peer.clone(), registry, self.lanes));
        let mut end = self.watch(&connection, announced, &mut tasks).await;
        let mut offered = None;
        if let End::Closing(closing, reason) = end {
            offered = self.close(closing, &mut tasks).await;
            end = End::Down(reason);
        }
        self.end_lane(&connection, tasks, &end).await;
        offered.map_or(end, End::Replaced)
    }

    /// Reports that two running nodes use the peer's name. Logs a warning the first time, and returns the error text
    /// for the peer's status.
    fn name_conflict(&mut self) -> String {
        let error =
            format!("two nodes are named {}, and replace each other's connections: stop one of them", self.peer.name);
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!("{error}");
        }
        error
    }

    /// Watches a lane until an event ends it. `announced` is the cluster id that this node has last sent to the peer.
    async fn watch(
        &mut self,
        connection: &quinn::Connection,
        mut announced: Option<ClusterId>,
        tasks: &mut PartSet<Ended>,
    ) -> End {
        let mut ticks = clock::ticks(self.watch_interval());
        let mut last_datagram = LastDatagram { datagrams: 0, at: clock::now() };
        let mut last_sweep = clock::now();
        loop {
            let desired = self.desired.get_and_update();
            match desired.stop {
                Some(Stop::ShutDown) => return End::Closing(Closing::Finishing, DownReason::ShutDown),
                Some(Stop::Removed) => return End::Down(DownReason::Removed),
                None => {}
            }
            let peer_cluster = self.peer.status.lock().cluster;
            if let (Some(own), Some(peer)) = (desired.cluster, peer_cluster)
                && own != peer
            {
                return End::Down(DownReason::OtherCluster);
            }
            if let Some(own) = desired.cluster
                && announced != desired.cluster
                && self.announce_cluster(own)
            {
                announced = desired.cluster;
            }
            let sweep_at = self.peer.calls.lock().next_deadline();
            let sweep_at = sweep_at.map(|at| at.max(last_sweep + SWEEP_INTERVAL));
            let sweep = sleep_until(sweep_at.unwrap_or(last_sweep).into());
            tokio::select! {
                ended = tasks.join_next() => {
                    let (event, reason) = interpret_end(ended);
                    let closing = advance_closing(Closing::Flowing, event);
                    return End::Closing(closing, reason);
                }
                Some(offer) = self.offers.recv() => {
                    if let Some(offer) = self.check_offer(offer) {
                        return End::Replaced(offer);
                    }
                }
                _ = ticks.tick() => {
                    if let Some(reason) = self.check_silence(connection, &mut last_datagram) {
                        return End::Down(reason);
                    }
                    self.peer.bulk.sweep();
                    self.maintain_queues();
                }
                () = sweep, if sweep_at.is_some() => {
                    last_sweep = clock::now();
                    let wakers = self.peer.calls.lock().expire(last_sweep, || Answer::Expired);
                    wakers.into_iter().for_each(std::task::Waker::wake);
                }
                () = self.peer.wake_driver.notified() => {}
                _ = self.desired.changed() => {}
            }
        }
    }

    /// Closes a lane gracefully: messages that either side has already queued are still delivered, unless
    /// [`CLOSING_TIMEOUT`] expires first. If the peer dials a new connection during the close, this method may stop
    /// early and return that connection.
    async fn close(&mut self, mut closing: Closing, tasks: &mut PartSet<Ended>) -> Option<Box<Offer>> {
        if closing == Closing::Closed {
            return None;
        }
        let stops = closing == Closing::Finishing;
        self.peer.outbox.finish(if stops { Finish::AfterAnswers } else { Finish::Now });
        // From now on, new calls wait for the next lane.
        self.peer.lane_state.send_replace(LaneState::Down);
        let begun = clock::now();
        let mut waits_for_answers = stops;
        let mut ticks = clock::ticks(self.watch_interval());
        let peer = self.peer.clone();
        let mut expiring = pin!(expire_calls(&peer));
        while closing != Closing::Closed {
            let event = tokio::select! {
                ended = tasks.join_next() => interpret_end(ended).0,
                () = sleep_until((begun + CLOSING_TIMEOUT).into()) => ClosingEvent::Overdue,
                () = sleep_until((begun + ANSWER_TIMEOUT).into()), if waits_for_answers => {
                    waits_for_answers = false;
                    self.peer.outbox.finish(Finish::Now);
                    continue;
                }
                Some(offer) = self.offers.recv(), if !stops => match self.check_offer(offer) {
                    Some(offer) => return Some(offer),
                    None => continue,
                },
                _ = self.desired.changed() => match self.desired.read_and_update(|desired| desired.stop) {
                    Some(Stop::Removed) => return None,
                    Some(Stop::ShutDown) => ClosingEvent::Stop,
                    None => continue,
                },
                // This future never ends.
                () = &mut expiring => continue,
                _ = ticks.tick() => {
                    self.maintain_queues();
                    continue;
                }
            };
            closing = advance_closing(closing, event);
        }
        None
    }

    /// Updates the metrics' gauges, and maintains the send queue. A sender that has repeatedly found no room in that
    /// queue gets priority. If that sender's future is no longer polled, the other senders would wait forever. So this
    /// method takes the priority away from such a sender.
    fn maintain_queues(&self) {
        let backlog = self.peer.outbox.maintain();
        self.peer.stats.set_gauges(backlog, self.peer.calls.lock().pending());
    }

    fn watch_interval(&self) -> Duration {
        WATCH_INTERVAL.min(self.context.config.suspect_after() / 4)
    }

    /// Sends this node's cluster id to the peer. The hello normally contains the id, so this is only needed if this
    /// node joined the cluster after sending its hello. Returns `false` if there was no room in the queue. In this
    /// case, the caller must try again.
    fn announce_cluster(&self, cluster: ClusterId) -> bool {
        let head = Head { kind: Kind::Cluster, mailbox: "", type_number: 0, call: 0 };
        let class = MessageClass::Refusal { lane: self.lanes };
        self.peer.outbox.push(&head, class, &Raw(frame::encode_cluster(cluster))).is_ok()
    }

    /// Checks whether the peer is silent. Returns the reason to end the lane if the peer is dead.
    fn check_silence(
        &mut self,
        connection: &quinn::Connection,
        last_datagram: &mut LastDatagram,
    ) -> Option<DownReason> {
        let now = clock::now();
        let quic = connection.stats();
        self.peer.stats.round_trip(quic.path.rtt);
        let datagrams = quic.udp_rx.datagrams;
        if datagrams != last_datagram.datagrams {
            *last_datagram = LastDatagram { datagrams, at: now };
            if matches!(self.connection, Connection::Suspect { .. }) {
                self.advance(Event::Heard);
                self.publish(PeerEvent::Alive { peer: self.peer.name.clone() });
            }
            return None;
        }
        let silence = now.saturating_duration_since(last_datagram.at);
        let config = &self.context.config;
        // The peer must be declared dead within `dead_after` of its last datagram. But this check runs only once per
        // interval, so add two intervals to `silence`. One interval is the time until the next check. The other makes
        // up for measuring `silence` from the check that noticed the datagram, not from its arrival.
        if silence + self.watch_interval() * 2 > config.dead_after() {
            return Some(DownReason::Dead);
        }
        if silence >= config.suspect_after() && matches!(self.connection, Connection::Up { .. }) {
            self.advance(Event::Silent { now });
            self.publish(PeerEvent::Suspect { peer: self.peer.name.clone() });
        }
        None
    }

    /// Ends a lane immediately.
    async fn end_lane(&mut self, connection: &quinn::Connection, mut tasks: PartSet<Ended>, end: &End) {
        let reason = match end {
            End::Replaced(_) => DownReason::Replaced,
            End::Down(reason) | End::Closing(_, reason) => reason.clone(),
        };
        let close = close_code(&reason);
        let instance = self.peer.status.lock().instance.unwrap_or_default();
        // Close the connection before the send queue (`outbox`), so that the peer learns the reason. Closing the send
        // queue first would make the lane's writer reset its stream, and a reset carries no reason.
        connection.close(close.code(), reason.to_string().as_bytes());
        let unsent = self.peer.outbox.close();
        self.peer.lane_state.send_replace(LaneState::Down);
        tasks.shutdown().await;
        self.peer.lose_flows();
        self.fail_calls(&unsent);
        self.peer.dropped(DropReason::NoConnection, "", unsent.messages);
        self.peer.stats.set_gauges(Backlog::default(), 0);
        // Bulk transfers (streams of large data) use separate connections. Close those too, unless the peer has merely
        // reconnected without restarting.
        let is_same_process = matches!(end, End::Replaced(offer) if offer.link.peer.instance == instance);
        if !is_same_process {
            self.peer.bulk.close(instance, close);
        }
        tracing::debug!(peer = %self.peer.name, %reason, "connection ended");
        self.peer.status.lock().last_error = Some(reason.to_string());
        let uptime = self.connection.up_since().map(|since| clock::now().saturating_duration_since(since));
        let lasted = uptime >= Some(self.context.config.upper_backoff() * LASTING_FACTOR);
        let retry_at = self.retry_at(if lasted { 0 } else { self.connection.attempt() });
        self.advance(Event::Down { retry_at, lasted });
        self.publish(PeerEvent::Down { peer: self.peer.name.clone(), reason });
    }

    /// Ends all pending calls. Calls in `unsent` were certainly not sent. All others may have been handled.
    fn fail_calls(&self, unsent: &crate::batcher::Batches) {
        let mut calls = self.peer.calls.lock();
        let mut wakers = Vec::new();
        for call in unsent.calls() {
            if let crate::calls::Delivered::To(waker) = calls.answer(call, Answer::NotSent) {
                wakers.extend(waker);
            }
        }
        wakers.extend(calls.answer_all(|| Answer::Lost));
        drop(calls);
        wakers.into_iter().for_each(std::task::Waker::wake);
    }

    fn publish(&self, event: PeerEvent) {
        // This fails if there are no subscribers.
        let _ = self.context.events.send(event);
    }

    fn advance(&mut self, event: Event) {
        match self.connection.clone().next(event) {
            Ok(next) => self.connection = next,
            Err(illegal) => {
                // This is a bug in this file. It is always safe to start again from `Idle`.
                tracing::error!(peer = %self.peer.name, %illegal, "connection state reset after an impossible event");
                debug_assert!(false, "{illegal}");
                self.connection = Connection::Idle;
            }
        }
        let state = match &self.connection {
            Connection::Idle => PeerState::Idle,
            Connection::BackingOff { until, .. } => PeerState::BackingOff { until: *until },
            Connection::Dialling { .. } | Connection::Greeting { .. } => PeerState::Connecting,
            Connection::Up { since, .. } => PeerState::Up { since: *since },
            Connection::Suspect { since, .. } => PeerState::Suspect { since: *since },
        };
        self.peer.status.lock().state = state;
        // A peer that is being removed must not report its state. A new `Peer` with the same name may already exist,
        // and the report would overwrite the new peer's state in `watches`.
        let is_running = || self.desired.read(|desired| desired.stop).is_none();
        self.context.watches.set(&self.peer.name, Some(state), is_running);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let unsent = self.peer.outbox.close();
        self.fail_calls(&unsent);
        self.peer.lose_flows();
        let removed = self.desired.read(|desired| desired.stop) == Some(Stop::Removed);
        self.peer.bulk.end(if removed { Close::Removed } else { Close::ShutDown });
        self.peer.lane_state.send_replace(LaneState::Ended);
    }
}

/// The number of received datagrams, and the time at which it last increased.
struct LastDatagram {
    datagrams: u64,
    at: Instant,
}

/// Ends calls when their timeouts expire. This future never ends.
async fn expire_calls(peer: &Peer) {
    loop {
        let deadline = peer.calls.lock().next_deadline();
        let Some(deadline) = deadline else {
            peer.wake_driver.notified().await;
            continue;
        };
        tokio::select! {
            () = sleep_until(deadline.into()) => {}
            () = peer.wake_driver.notified() => continue,
        }
        let wakers = peer.calls.lock().expire(clock::now(), || Answer::Expired);
        wakers.into_iter().for_each(std::task::Waker::wake);
        sleep(SWEEP_INTERVAL).await;
    }
}

/// Converts the result of the lane's reader or writer into a [`ClosingEvent`]. Also returns a [`DownReason`]. If the
/// lane is already closing, the caller ignores this reason and keeps the original one.
fn interpret_end(ended: Option<Result<Ended, Failed>>) -> (ClosingEvent, DownReason) {
    match ended {
        Some(Ok(Ended::Written)) => (ClosingEvent::OwnEnded, DownReason::ShutDown),
        Some(Ok(Ended::WriteFailed(reason))) => (ClosingEvent::OwnEnded, reason),
        Some(Ok(Ended::ReadToEnd)) => {
            (ClosingEvent::PeerEnded, DownReason::ClosedByPeer { reason: "it is shutting down".into() })
        }
        Some(Ok(Ended::ReadFailed(reason))) => (ClosingEvent::Broken, reason),
        Some(Err(_)) | None => (ClosingEvent::Overdue, DownReason::Lost { reason: "a task of the lane failed".into() }),
    }
}

fn advance_closing(closing: Closing, event: ClosingEvent) -> Closing {
    closing.next(event).unwrap_or_else(|illegal| {
        // Closing immediately is always safe.
        tracing::debug!(%illegal, "lane closed immediately after an impossible event");
        Closing::Closed
    })
}

fn close_code(reason: &DownReason) -> Close {
    match reason {
        DownReason::Replaced => Close::Replaced,
        DownReason::Protocol { .. } => Close::Protocol,
        DownReason::Dead => Close::Dead,
        DownReason::OtherCluster => Close::Refused,
        DownReason::Removed => Close::Removed,
        DownReason::ShutDown => Close::ShutDown,
        DownReason::Restarted | DownReason::ClosedByPeer { .. } | DownReason::Lost { .. } => Close::Normal,
    }
}
