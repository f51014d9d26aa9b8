//! A network in virtual time. Messages can be delayed, reordered, duplicated and dropped, and links can be broken. The
//! seed determines all of these faults.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use super::checker::Checker;
use super::counts::Event;
use super::plant::Plant;
use crate::disk::faulty::{Fault, FaultyDisk};
use crate::replica::{UntypedReplica, wrong_replica};
use crate::rpc::{Answer, Request, RequestBody, peek};
use crate::runtime::Scope;
use crate::status::{Role, Status};
use crate::transport::{Body, BoxFuture, Transport, TransportError};

/// The simulation makes some nodes lose power while they receive a snapshot. The power fails at one of the receiver's
/// next `LAST_ENDANGERED` disk operations, counted from the start of the transfer.
const LAST_ENDANGERED: u64 = 16;
/// How long a host may take to answer a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// In every second run, all messages between nodes take this much longer, so that leaders pipeline their appends.
const LONG_LINK_DELAY: Duration = Duration::from_millis(7);

/// The simulated network. Clones share it.
#[derive(Clone)]
pub(crate) struct SimulatedNetwork {
    state: Arc<Mutex<NetworkState>>,
    /// The scope (group of tasks) that delivers messages. A node's tasks are aborted when the node stops. The network
    /// has its own scope, because a message in flight can outlive its sender.
    scope: Scope,
    checker: Arc<Checker>,
    plant: Plant,
}

struct NetworkState {
    random: StdRng,
    hosts: BTreeMap<String, SimulatedHost>,
    /// The broken links, as pairs of sender and receiver.
    cut: BTreeSet<(String, String)>,
    faults: NetworkFaults,
    /// The probability that a node loses power while it receives a snapshot.
    receivers_end: f64,
    has_long_links: bool,
    /// The sender, the receiver and the last log index of each request with entries that has not arrived yet.
    appends: BTreeSet<(String, String, u64)>,
}

/// The probabilities that a message is lost, delayed or duplicated.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NetworkFaults {
    pub(crate) lost: f64,
    pub(crate) late: f64,
    pub(crate) twice: f64,
}

#[derive(Clone)]
struct SimulatedHost {
    replicas: Vec<UntypedReplica>,
    scope: Scope,
    disk: FaultyDisk,
}

/// The result of sending a message.
enum Delivery {
    Arrives(Duration),
    Lost,
}

impl SimulatedNetwork {
    pub(crate) fn new(seed: u64, checker: Arc<Checker>, plant: Plant) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let receivers_end = [0.0, 0.1, 0.4][random.random_range(0..3)];
        let (hosts, cut, faults) = (BTreeMap::new(), BTreeSet::new(), NetworkFaults::default());
        // The search for a planted bug is faster on short links, where a run has more commands.
        let has_long_links = plant == Plant::Nothing && seed.is_multiple_of(2);
        let state =
            NetworkState { random, hosts, cut, faults, receivers_end, has_long_links, appends: BTreeSet::new() };
        Self { state: Arc::new(Mutex::new(state)), scope: Scope::new(seed ^ 1), checker, plant }
    }

    /// Returns the transport for everything that the node `here` sends.
    pub(crate) fn transport(&self, here: &str) -> Arc<dyn Transport> {
        Arc::new(Link { network: self.clone(), here: here.to_owned() })
    }

    pub(crate) fn attach(&self, node: &str, replica: UntypedReplica, scope: &Scope, disk: &FaultyDisk) {
        let mut state = self.state.lock();
        let host = SimulatedHost { replicas: Vec::new(), scope: scope.clone(), disk: disk.clone() };
        state.hosts.entry(node.to_owned()).or_insert(host).replicas.push(replica);
    }

    pub(crate) fn detach(&self, node: &str) {
        self.state.lock().hosts.remove(node);
    }

    /// The newest replica of a running node.
    pub(crate) fn replica_on(&self, node: &str) -> Option<UntypedReplica> {
        self.host(node)?.replicas.pop()
    }

    /// Breaks every link from a node in `from` to a node in `to`.
    pub(crate) fn cut(&self, from: &BTreeSet<String>, to: &BTreeSet<String>) {
        let mut state = self.state.lock();
        for one in from {
            for other in to.iter().filter(|other| *other != one) {
                state.cut.insert((one.clone(), other.clone()));
            }
        }
    }

    pub(crate) fn heal(&self) {
        let mut state = self.state.lock();
        state.cut.clear();
        state.faults = NetworkFaults::default();
    }

    pub(crate) fn set_faults(&self, faults: NetworkFaults) {
        self.state.lock().faults = faults;
    }

    /// Stops injecting power losses into nodes that receive snapshots.
    pub(crate) fn spare_receivers(&self) {
        self.state.lock().receivers_end = 0.0;
    }

    fn delivery(&self, from: &str, to: &str) -> Delivery {
        let mut state = self.state.lock();
        let NetworkFaults { lost, late, .. } = state.faults;
        if state.cut.contains(&(from.to_owned(), to.to_owned())) {
            return Delivery::Lost;
        }
        if state.random.random_bool(lost) {
            self.checker.count(Event::MessageLost);
            return Delivery::Lost;
        }
        let micros = match state.random.random_bool(late) {
            true => {
                self.checker.count(Event::MessageLate);
                state.random.random_range(1_000..400_000)
            }
            false => state.random.random_range(100..3_000),
        };
        let is_long = state.has_long_links && state.hosts.contains_key(from) && state.hosts.contains_key(to);
        Delivery::Arrives(Duration::from_micros(micros) + if is_long { LONG_LINK_DELAY } else { Duration::ZERO })
    }

    /// Whether a message is delivered twice. Each copy may be late or lost.
    fn is_doubled(&self) -> bool {
        let mut state = self.state.lock();
        let twice = state.faults.twice;
        let is_doubled = state.random.random_bool(twice);
        if is_doubled {
            self.checker.count(Event::MessageTwice);
        }
        is_doubled
    }

    /// With probability `receivers_end`, makes the receiver of a snapshot lose power at one of its next disk
    /// operations.
    fn maybe_cut_power(&self, disk: &FaultyDisk) {
        let mut state = self.state.lock();
        let receivers_end = state.receivers_end;
        if state.random.random_bool(receivers_end) {
            let operation = disk.operations() + state.random.random_range(0..LAST_ENDANGERED);
            disk.fail_at(operation, Fault::Crash);
        }
    }

    fn host(&self, node: &str) -> Option<SimulatedHost> {
        self.state.lock().hosts.get(node).cloned()
    }

    /// Adds a request to the trace. If the request is an append (with or without entries) or a snapshot, also records
    /// the sender as the leader of the request's term, because only leaders send these.
    fn observe(&self, from: &str, to: &str, request: &Bytes) {
        self.checker.trace(&(from, to, &request[..]));
        let Ok(request) = Request::decode(request.clone()) else { return };
        if let RequestBody::Append(crate::rpc::Append { vote, .. }) | RequestBody::Snapshot { vote, .. } = request.body
        {
            self.checker.leads(vote.leader_id.term, vote.leader_id.voted_for);
        }
    }

    fn send(
        &self,
        from: &str,
        to: &str,
        request: Bytes,
        body: Option<Box<dyn Body>>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.observe(from, to, &request);
        let (network, from, to) = (self.clone(), from.to_owned(), to.to_owned());
        let (answer, answered) = oneshot::channel();
        // Never duplicate a command. Clients assume that a refused command did not run, which is true only if the
        // transport delivers the command at most once.
        let is_command = matches!(Request::decode(request.clone()).map(|it| it.body), Ok(RequestBody::Command(_)));
        if body.is_none() && !is_command && self.is_doubled() {
            let (network, from, to, request) = (network.clone(), from.clone(), to.clone(), request.clone());
            self.scope.spawn(async move { drop(network.deliver(&from, &to, request, None).await) });
        }
        self.scope.spawn(async move {
            match network.deliver(&from, &to, request, body).await {
                Some(result) => drop(answer.send(result)),
                // The caller gets no answer.
                None => tokio::time::sleep(timeout).await,
            }
        });
        Box::pin(async move {
            let lost = || TransportError::Lost(format!("no answer within {timeout:?}"));
            tokio::time::timeout(timeout, answered).await.map_err(|_| lost())?.map_err(|_| lost())?
        })
    }

    /// Delivers a request and returns the answer; `None` if the caller never gets one.
    async fn deliver(
        &self,
        from: &str,
        to: &str,
        request: Bytes,
        body: Option<Box<dyn Body>>,
    ) -> Option<Result<Bytes, TransportError>> {
        self.carry(from, to, &request).await?;
        let Some(host) = self.host(to) else {
            return Some(Err(TransportError::NotSent(format!("nothing listens at {to}"))));
        };
        let answer = self.handle(from, to, host, request, body).await?;
        let Delivery::Arrives(after) = self.delivery(to, from) else { return None };
        tokio::time::sleep(after).await;
        Some(Ok(answer))
    }

    /// Waits until a request arrives; returns `None` if it is lost. Counts what happens to pipelined appends.
    async fn carry(&self, from: &str, to: &str, request: &Bytes) -> Option<()> {
        let ends = match Request::decode(request.clone()).map(|request| request.body) {
            Ok(RequestBody::Append(append)) => {
                append.previous.map(|id| id.index).zip(append.entries.last().map(|it| it.1))
            }
            _ => None,
        };
        let on_link = |index| (from.to_owned(), to.to_owned(), index);
        let (previous, own) = ends.map(|(previous, last)| (on_link(previous), on_link(last))).unzip();
        let count_if_behind = |event| {
            if previous.as_ref().is_some_and(|previous| self.state.lock().appends.contains(previous)) {
                self.checker.count(event);
            }
        };
        count_if_behind(Event::AppendPipelined);
        let Delivery::Arrives(after) = self.delivery(from, to) else {
            count_if_behind(Event::PipelinedAppendLost);
            return None;
        };
        self.state.lock().appends.extend(own.clone());
        tokio::time::sleep(after).await;
        count_if_behind(Event::AppendOvertook);
        self.state.lock().appends.retain(|append| Some(append) != own.as_ref());
        Some(())
    }

    /// Returns the answer of the host; `None` if the host goes down before it answers.
    async fn handle(
        &self,
        from: &str,
        to: &str,
        host: SimulatedHost,
        request: Bytes,
        body: Option<Box<dyn Body>>,
    ) -> Option<Bytes> {
        let envelope = peek(&request).ok()?;
        let is_meant = |replica: &&UntypedReplica| envelope.to.is_none_or(|to| replica.spec().replica == to);
        let Some(replica) = host.replicas.iter().rev().find(is_meant).cloned() else { return Some(wrong_replica()) };
        self.observe_query(&replica, &request);
        let asked = request.clone();
        if let Some(answer) = self.plant.answers(&replica, &request).await {
            return Some(answer);
        }
        let (plant, is_snapshot) = (self.plant, body.is_some());
        let snapshot_before = is_snapshot.then(|| replica.status().snapshot);
        let receiver = replica.clone();
        let handled = match body {
            None => host.scope.spawn(async move { replica.handle(request, ANSWER_TIMEOUT).await }),
            Some(body) => {
                self.maybe_cut_power(&host.disk);
                let body = Box::new(Chunks { network: self.clone(), from: from.into(), to: to.into(), body });
                host.scope.spawn(async move {
                    let answer = replica.handle_with_body(request, body).await;
                    if let (Plant::DropSessions, Ok(Answer::Snapshot { .. })) = (plant, Answer::decode(answer.clone()))
                    {
                        replica.forget_sessions();
                    }
                    answer
                })
            }
        };
        let answer = handled.await.ok();
        if let Some(before) = snapshot_before {
            if answer.is_none() || host.disk.crashed() {
                self.checker.count(Event::SnapshotBrokenOff);
            } else if receiver.status().snapshot > before {
                self.checker.count(Event::SnapshotInstalled);
            }
        }
        self.observe_vote(&receiver, asked, answer.as_ref());
        answer
    }

    /// Records the replica's vote if `answer` grants a vote request.
    fn observe_vote(&self, voter: &UntypedReplica, asked: Bytes, answer: Option<&Bytes>) {
        if let Ok(Request { body: RequestBody::Vote { vote, .. }, .. }) = Request::decode(asked)
            && let Some(Ok(Answer::Vote { granted: true, .. })) = answer.map(|answer| Answer::decode(answer.clone()))
        {
            self.checker.votes(vote.leader_id.term, voter.spec().replica.get(), vote.leader_id.voted_for);
        }
    }

    /// Counts the query if `replica` still considers itself the leader, although a newer leader has been elected.
    fn observe_query(&self, replica: &UntypedReplica, request: &Bytes) {
        let is_query = || matches!(Request::decode(request.clone()), Ok(Request { body: RequestBody::Query(_), .. }));
        let is_deposed = |status: Status| status.role == Role::Leader && Some(status.term) < self.checker.newest_term();
        if is_query() && is_deposed(replica.status()) {
            self.checker.count(Event::QueryAtDeposedLeader);
        }
    }
}

struct Link {
    network: SimulatedNetwork,
    here: String,
}

impl Transport for Link {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        self.network.send(&self.here, node, request, None, timeout)
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.network.send(&self.here, node, request, Some(body), timeout)
    }
}

/// A body whose chunks are sent one by one. The transfer fails if the link breaks or the sender stops.
struct Chunks {
    network: SimulatedNetwork,
    from: String,
    to: String,
    body: Box<dyn Body>,
}

impl Body for Chunks {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async move {
            let lost = || io::Error::other("the sender has stopped");
            let Delivery::Arrives(after) = self.network.delivery(&self.from, &self.to) else { return Err(lost()) };
            tokio::time::sleep(after).await;
            if self.network.host(&self.from).is_none() {
                return Err(lost());
            }
            self.body.next().await
        })
    }
}
