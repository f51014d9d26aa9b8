//! The state of a registry on one node. It is shared by the registry's service task, its users, and the tasks that
//! handle incoming messages.
//!
//! The *directory* is this node's table of names. It is a state machine, and the service task passes events to it. A
//! name's *registrar* is the node that decides which worker has the name. A *run* is one start of a named worker on a
//! node, and is identified by a fencing *token*. An *attached* worker is one of the user's own tasks. It requests a
//! name for its inbox, and has no supervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::{AtomicBool, Mutex, Published, Subscription};
use raft_fleet::batched_comm::formats::Format;
use raft_fleet::batched_comm::{
    Address, CallError, Endpoint, MailboxName, NodeName, PeerState, PeersWatch, Request, Wire, encode,
};
use raft_fleet::info::{NodeList, NodeState};
use raft_fleet::rafted_value::Clock;
use raft_fleet::{Fleet, WeakFleet};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::messages::{DirectoryAnswer, DirectoryCall, MessageByName, MessageOutcome};
use super::state_slot::Saving;
use super::termination::{end, end_inbox, forward_inbox};
use crate::ask::{Route, deliver_here};
use crate::config::{DEFAULT_GRACE, DEFAULT_INBOX, START_TIMEOUT};
use crate::context::{Context, ShutdownTarget};
use crate::handover::Paused;
use crate::hosting::Hosting;
use crate::names::by_run::ByRun;
use crate::names::call::{Answer, Call, EndReason, Event, Ticket, WATCH_TIME};
use crate::names::directory::{Directory, Mode};
use crate::names::lease::{LeaseDeadline, STOP_MARGIN};
use crate::names::run::{Bytes, Name, ProcessId, Run, Time};
use crate::names::slots::{Participant, Slot, View};
use crate::overview::RegistryOverview;
use crate::stop_reason::StopReason;
use crate::supervisor::When;
use crate::wire::read;
use crate::worker::core::{BoxFuture, Core, Ref, StateOf, spawn};
use crate::worker::{Handoff, Worker};

/// The pause before a retry. It gives other nodes time to learn of the latest changes.
pub(super) const PAUSE: Duration = Duration::from_millis(20);
/// How long the watcher of a name waits before it retries a request that no node could answer.
const WATCH_PAUSE: Duration = Duration::from_millis(200);
/// The timeout for one attempt to look up a worker.
const FIND_TIMEOUT: Duration = Duration::from_secs(3);
/// The time reserved for an aborted task to actually stop.
const DROP_TIME: Duration = Duration::from_millis(50);

/// A worker that can be started on another node and reached from other nodes, because all of its associated types can
/// be sent over the network. This trait is implemented for each [`Worker`] whose types derive rkyv's traits, for
/// example through [`messages!`](raft_fleet::rafted_value::messages).
pub trait MovableWorker: Worker<Args: Wire, Message: Wire, Reply: Wire, State: Wire> {}

impl<W: Worker<Args: Wire, Message: Wire, Reply: Wire, State: Wire>> MovableWorker for W {}

/// An input of a registry's service.
pub(crate) enum Input<W: Worker> {
    /// An event for the directory.
    Event(Event),
    /// A call from this node to its own directory.
    Ask(Call, oneshot::Sender<Answer>),
    /// An existing task requests a name for its inbox, `core`.
    Attach { name: Name, replace: bool, core: Arc<Core<W>>, answer: oneshot::Sender<Answer> },
    /// The caller has withdrawn its `Attach` request. The value is the number of the inbox.
    Withdraw(u64),
    /// Requests the next token, for a worker that is restarted here.
    Token(Name, oneshot::Sender<u64>),
    /// Another node has answered a call from this node's directory. `clock` is the greatest token that the other node
    /// has seen.
    Answered { id: u64, clock: u64, answer: Answer },
    /// The saved state of an unregistered name is deleted, so the caller can get its answer.
    Forgotten(Ticket, Answer),
    /// This node has left the registry.
    End,
}

/// The settings of a registry on this node. They include the registry's definition, on which all nodes must agree.
pub(crate) struct RegistrySettings {
    pub(crate) mode: Mode,
    /// The registry's mode, its kind of worker, and a fingerprint of the worker's types. This text must be the same on
    /// all nodes. Otherwise they could run two workers under one name, or misread each other's messages.
    pub(crate) definition: String,
    /// The structure of the worker's arguments and state, which the definition omits.
    pub(crate) types: &'static Format,
    /// Whether this node may run workers, that is, whether [`Nodes`](super::Nodes) selects it.
    pub(crate) may_serve: bool,
    pub(crate) saving: Option<Arc<Saving>>,
}

pub(crate) struct RegistryNode<W: Worker> {
    /// This is a weak reference, because using names must not keep the fleet alive.
    pub(super) fleet: WeakFleet,
    pub(super) endpoint: Endpoint,
    pub(super) listed: Subscription<Arc<NodeList>>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) context: Arc<Context>,
    /// The name of the registry.
    pub(super) name: Box<str>,
    /// The mailbox through which the registry's nodes reach each other.
    pub(super) mailbox: MailboxName,
    pub(super) settings: RegistrySettings,
    /// Whether this node runs workers. This is the role that the node announces, with one exception: a node that is
    /// about to leave always announces that it only uses the registry.
    pub(super) serves: AtomicBool,
    pub(super) leaves: AtomicBool,
    /// Whether this node has withdrawn its announcement.
    pub(super) is_retracted: AtomicBool,
    /// Whether this node's lease has expired and was not renewed yet. Leases exist only in a consistent registry, where
    /// a node needs a lease to run workers.
    pub(super) is_cut_off: AtomicBool,
    pub(super) here: ProcessId,
    /// Only the service task changes the directory. Other tasks lock it only briefly.
    pub(super) directory: Mutex<Directory>,
    pub(super) lease_deadline: Mutex<LeaseDeadline>,
    peers: PeersWatch,
    pub(super) inputs: mpsc::UnboundedSender<Input<W>>,
    /// The current view of the cluster's nodes, which determines the registrar of each name.
    pub(super) view: Published<Option<Arc<View>>>,
    pub(super) nodes: Mutex<BTreeMap<ProcessId, (NodeName, u64)>>,
    pub(super) hosting: Hosting,
    workers: Mutex<ByRun<HostedRun<W>>>,
    /// The states of the workers that have ended with this node's lease, each with the token of its run.
    pub(super) left_states: Mutex<BTreeMap<Name, (u64, StateOf<W>)>>,
}

/// The state of a worker on this node.
enum HostedRun<W: Worker> {
    Starting,
    Running(Arc<Core<W>>),
    /// The worker is paused for a move.
    Paused(Arc<Core<W>>, Paused<W>),
    /// The worker is ending, or must end as soon as it has started.
    Ending(StopReason),
    /// The worker has moved, and is ending. The messages in its inbox are being forwarded to its new node.
    Forwarding(Arc<Core<W>>, StopReason),
}

/// Why a request about a name got no answer.
pub(super) enum NoAnswer {
    /// The request did not reach the name's registrar.
    NotReached,
    /// The request was not sent, because this node cannot reach the cluster.
    CutOff,
    Unknown,
}

impl<W: Worker> RegistryNode<W> {
    pub(super) fn new(
        fleet: &Fleet,
        context: &Arc<Context>,
        (name, mailbox): (&str, MailboxName),
        here: ProcessId,
        inputs: mpsc::UnboundedSender<Input<W>>,
        settings: RegistrySettings,
    ) -> Self {
        let hosting = Hosting::new(context.clone(), When::OnFailure.into(), DEFAULT_INBOX, DEFAULT_GRACE);
        let mode = settings.mode;
        Self {
            fleet: fleet.downgrade(),
            endpoint: fleet.endpoint().clone(),
            listed: fleet.subscribe_nodes(),
            clock: fleet.store().clock().clone(),
            context: context.clone(),
            name: name.into(),
            mailbox,
            settings,
            serves: AtomicBool::new(false),
            leaves: AtomicBool::new(false),
            is_retracted: AtomicBool::new(false),
            is_cut_off: AtomicBool::new(false),
            here,
            directory: Mutex::new(Directory::new(here, mode, Time::ZERO)),
            lease_deadline: Mutex::default(),
            peers: fleet.endpoint().watch_peers(),
            inputs,
            view: Published::new(None),
            nodes: Mutex::default(),
            hosting,
            workers: Mutex::default(),
            left_states: Mutex::default(),
        }
    }

    /// The time since the service started, measured by a clock that keeps running while the machine is suspended.
    pub(super) fn now(&self, began: Duration) -> Duration {
        self.clock.monotonic().saturating_sub(began)
    }

    /// Returns the address of the registry on another node. Returns `None` if that node is not connected, because a
    /// call would then have to wait for a connection.
    pub(super) fn address(&self, process: ProcessId) -> Option<Address> {
        let (node, peers) = (self.node(process)?, self.peers.clone().get());
        matches!(peers.get(&node)?, PeerState::Up { .. } | PeerState::Suspect { .. })
            .then(|| Address { node, mailbox: self.mailbox.clone() })
    }

    /// Calls the registry on another node, which refuses the call if its `Args` or `State` differ.
    pub(super) async fn call_node<R: Request>(
        &self,
        to: &Address,
        request: &R,
        within: Duration,
    ) -> Result<R::Reply, CallError> {
        self.endpoint.call_carrying(self.settings.types, to, request, within).await
    }

    pub(super) fn notify(&self, event: Event) {
        // Ignore a send error: after the node has shut down, events no longer matter.
        let _ = self.inputs.send(Input::Event(event));
    }

    /// Sends a call to the name's registrar. Retries if the call certainly had no effect.
    pub(super) async fn ask(&self, name: &str, call: Call, until: Instant) -> Result<Answer, NoAnswer> {
        loop {
            let registrar = self.view.read(|view| view.as_ref()?.registrar(Slot::of(name)));
            if let Some(registrar) = registrar
                && let Some(answer) = self.ask_node(registrar, &call, until).await?
                && !matches!(answer, Answer::Elsewhere { .. } | Answer::CutOff)
            {
                return Ok(answer);
            }
            if Instant::now() + PAUSE >= until {
                return Err(NoAnswer::NotReached);
            }
            sleep(PAUSE).await;
        }
    }

    /// Sends a call to one node. Returns `Ok(None)` if the call certainly did not reach the node.
    pub(super) async fn ask_node(
        &self,
        node: ProcessId,
        call: &Call,
        until: Instant,
    ) -> Result<Option<Answer>, NoAnswer> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return Err(NoAnswer::CutOff);
        }
        if node == self.here {
            let (answer, answered) = oneshot::channel();
            if self.inputs.send(Input::Ask(call.clone(), answer)).is_err() {
                return Err(NoAnswer::NotReached);
            }
            let answer = timeout_at(until, answered).await.ok().and_then(Result::ok);
            return answer.map(Some).ok_or(NoAnswer::Unknown);
        }
        let Some(address) = self.address(node) else { return Ok(None) };
        let directory_call = DirectoryCall { from: self.here, clock: 0, call: call.clone() };
        match self.call_node(&address, &directory_call, until.saturating_duration_since(Instant::now())).await {
            Ok(DirectoryAnswer { answer, .. }) => Ok(Some(answer)),
            Err(CallError::NotSent(_)) => Ok(None),
            Err(_) => Err(NoAnswer::Unknown),
        }
    }

    /// Returns the name's current run, if this node knows it without asking other nodes.
    pub(super) fn known_run(&self, name: &str) -> Option<Run> {
        // Do not wait for the directory's lock: asking another node is faster.
        let directory = self.directory.try_lock()?;
        let is_over = self.is_cut_off.load(Ordering::Relaxed) || self.inputs.is_closed();
        if is_over { None } else { directory.known_run(name) }
    }

    /// Asks the registrar for the name's current run. A lookup has no side effects, so it is retried until a node
    /// answers or the deadline passes.
    pub(super) async fn find(&self, name: &str, until: Instant) -> Result<Option<Run>, NoAnswer> {
        loop {
            let one = until.min(Instant::now() + FIND_TIMEOUT);
            match self.ask(name, Call::Find { name: name.into() }, one).await {
                Ok(Answer::Found(run)) => return Ok(run),
                Err(NoAnswer::CutOff) => return Err(NoAnswer::CutOff),
                _ if Instant::now() + PAUSE >= until => return Err(NoAnswer::NotReached),
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Waits until the name's current run differs from `known`, and returns the new run. Returns `None` if this node
    /// has shut down.
    pub(super) async fn changed(&self, name: &Name, known: Option<Option<Run>>) -> Option<Option<Run>> {
        while !self.inputs.is_closed() {
            let until = Instant::now() + 2 * WATCH_TIME;
            let found = match known {
                None => self.find(name, until).await.ok(),
                Some(known) => match self.ask(name, Call::Watch { name: name.clone(), known }, until).await {
                    Ok(Answer::Found(run)) => Some(run),
                    _ => None,
                },
            };
            match found {
                Some(run) if known != Some(run) => return Some(run),
                Some(_) => {}
                None => sleep(WATCH_PAUSE).await,
            }
        }
        None
    }

    /// The name of a node.
    pub(super) fn node(&self, process: ProcessId) -> Option<NodeName> {
        self.nodes.lock().get(&process).map(|(node, _)| node.clone())
    }

    /// Returns the worker on this node that has this name.
    pub(super) fn worker(&self, name: &str) -> Option<Arc<Core<W>>> {
        match self.workers.lock().last(name)? {
            HostedRun::Running(core) | HostedRun::Paused(core, _) => Some(core.clone()),
            HostedRun::Starting | HostedRun::Ending(_) | HostedRun::Forwarding(..) => None,
        }
    }

    /// Like [`RegistryNode::worker`], but also returns a worker whose inbox is being forwarded. A new message must wait
    /// at that inbox. If its sender went to the new node immediately, the message could overtake the forwarded ones.
    pub(super) fn recipient(&self, name: &str) -> Option<Arc<Core<W>>> {
        match self.workers.lock().last(name)? {
            HostedRun::Running(core) | HostedRun::Paused(core, _) => Some(core.clone()),
            HostedRun::Forwarding(core, _) => (!core.mailbox.is_closed()).then(|| core.clone()),
            HostedRun::Starting | HostedRun::Ending(_) => None,
        }
    }

    /// Records that a worker now runs on this node. If it was ordered to end while it was starting, ends it now.
    pub(super) fn add(&self, name: &Name, token: u64, core: &Arc<Core<W>>) {
        let known = self.workers.lock().insert(name.clone(), token, HostedRun::Running(core.clone()));
        if let Some(HostedRun::Ending(ending)) = known {
            spawn(end(core.clone(), ending));
        }
    }

    /// Waits until an attached worker has ended, and records its end.
    pub(super) async fn follow(self: Arc<Self>, name: Name, token: u64, core: Arc<Core<W>>) {
        let ending = core.ended().await;
        if let Some((ended, _)) = self.has_gone(&name, token, &core, ending) {
            self.notify(ended);
        }
    }

    /// Records that a worker has ended, and that its supervisor will not restart it. Returns the event for the
    /// directory, and whether the registry will not restart the worker on any node either.
    pub(super) fn has_gone(
        &self,
        name: &Name,
        token: u64,
        core: &Core<W>,
        ending: StopReason,
    ) -> Option<(Event, bool)> {
        let hosted = self.workers.lock().remove(name, token);
        let ending = match &hosted {
            // If the worker was ordered to end, use the reason given in that order, even if the worker has meanwhile
            // finished or been aborted. The reason decides whether the worker's saved state is deleted. With the wrong
            // reason, the state could be deleted while the worker's next run needs it.
            Some(HostedRun::Ending(ordered) | HostedRun::Forwarding(_, ordered)) => ordered.clone(),
            _ => ending,
        };
        let is_over = hosted.is_some()
            && match ending {
                StopReason::Finished | StopReason::Unregistered => true,
                StopReason::Stopped => !self.context.is_shut_down(),
                _ => false,
            };
        // If the worker ended because this node is leaving, shutting down or without a lease, it must be restarted.
        // This does not apply to a worker that the directory had ordered to end.
        let is_ordered =
            core.supervisor.is_none() || matches!(hosted, Some(HostedRun::Ending(_) | HostedRun::Forwarding(..)));
        let is_shut_down = self.context.is_shut_down();
        let has_left = matches!(ending, StopReason::Moved | StopReason::LeaseLost)
            || (is_shut_down && matches!(ending, StopReason::Stopped | StopReason::CutOff));
        let again = !is_ordered && has_left;
        let registrar = self.view.read(|view| view.as_ref()?.registrar(Slot::of(name)));
        if again && is_shut_down && registrar == Some(self.here) {
            // Do not report the end, because this node is the registrar and would restart the worker here. After this
            // node has left, the next registrar will start the worker.
            return None;
        }
        Some((Event::Ended { name: name.clone(), token, again }, is_over))
    }

    pub(super) fn did_not_start(&self, name: &Name, token: u64, why: &str) {
        tracing::debug!(registry = &*self.name, worker = &**name, token, "a worker did not start: {why}");
        self.workers.lock().remove(name, token);
        self.notify(Event::Started { name: name.clone(), token, result: Err(why.into()) });
        // Also report the end, because a caller may be waiting for the worker to end.
        self.notify(Event::Ended { name: name.clone(), token, again: false });
    }

    /// Whether this run is on this node, or is about to start here.
    pub(super) fn has(&self, name: &Name, token: u64) -> bool {
        self.workers.lock().get(name, token).is_some()
    }

    /// Ends all workers on this node. `within` is the time limit.
    pub(super) fn stop(&self, ending: &StopReason, within: Duration) {
        let mut workers = std::mem::take(&mut *self.workers.lock());
        // After a pause of the process, the limit has passed already. The workers get no further message, so they may
        // as well leave their states.
        let grace = if within.is_zero() { STOP_MARGIN } else { within.saturating_sub(DROP_TIME) };
        // This also ends workers that are just starting.
        self.hosting.stop(ending.clone(), grace);
        for hosted in workers.values_mut() {
            let (HostedRun::Running(core) | HostedRun::Paused(core, _)) = hosted else { continue };
            // Request the end now. Otherwise a paused worker would resume when its `Paused` is dropped at the end of
            // this function.
            core.mailbox.end(ending.clone());
            if core.supervisor.is_none() {
                spawn(end_inbox(core.clone(), ending.clone(), within));
            }
        }
    }

    pub(super) fn resume(&self, name: &Name, token: u64) {
        let mut workers = self.workers.lock();
        if let Some(hosted) = workers.get_mut(name, token)
            && let HostedRun::Paused(core, _) = hosted
        {
            *hosted = HostedRun::Running(core.clone());
        }
    }

    /// The number of workers on this node that could move to another node.
    fn movable(&self) -> usize {
        let is_movable = |hosted: &HostedRun<W>| match hosted {
            HostedRun::Running(core) | HostedRun::Paused(core, _) => core.supervisor.is_some(),
            HostedRun::Starting | HostedRun::Ending(_) | HostedRun::Forwarding(..) => true,
        };
        self.workers.lock().iter().filter(|(.., hosted)| is_movable(hosted)).count()
    }

    fn is_draining(&self) -> bool {
        let nodes = self.listed.get();
        nodes.get(self.endpoint.name().as_str()).is_some_and(|node| node.info.state == NodeState::Draining)
    }

    /// Hands this node's workers over to other nodes, and waits until they have moved. Does nothing if no other node
    /// can run workers.
    pub(super) async fn leave(registry: Weak<Self>) {
        let Some(this) = registry.upgrade() else { return };
        let nodes = this.listed.clone();
        // Ask the directory which nodes are reachable, because the cluster may be unable to update its list of nodes.
        let is_reachable = |process| this.directory.lock().nodes.reaches(process);
        let is_other = |m: &Participant| m.serves && m.process != this.here && is_reachable(m.process);
        let listed = || this.list(&nodes.get());
        let has_others = || listed().members.iter().any(is_other);
        let is_drained = this.is_draining();
        if this.inputs.is_closed() || !has_others() {
            return;
        }
        if !is_drained {
            this.leaves.store(true, Ordering::SeqCst);
            if this.announce().await.is_err() {
                return;
            }
        }
        // Stop waiting if the drain is cancelled, or if no node is left to take the workers, as when all nodes shut
        // down together.
        let keeps_waiting = || if is_drained { this.is_draining() } else { has_others() };
        while this.movable() > 0 && keeps_waiting() {
            sleep(PAUSE).await;
        }
        if !is_drained {
            // Withdraw the announcement, and keep answering for a moment. A `Ref` on another node may still have this
            // node cached as its worker's location. The withdrawal makes such a `Ref` look the worker up again.
            this.retract().await;
            sleep(PAUSE).await;
        }
    }
}

impl<W: MovableWorker> RegistryNode<W> {
    /// Records that a worker is about to start, so that it can be ended during its start. Call this before each start.
    /// Returns `false` if the lease has expired, in which case no worker may start.
    pub(super) fn mark_starting(&self, name: &Name, token: u64) -> bool {
        // The lease may expire right now, and another task then ends all workers. This lock leaves only two cases:
        // either that task finds this worker in `workers`, or this function sees that the lease has expired.
        let lease_deadline = self.lease_deadline.lock();
        let may_run = self.settings.mode == Mode::Available || matches!(*lease_deadline, LeaseDeadline::Until(_));
        if may_run {
            self.workers.lock().insert(name.clone(), token, HostedRun::Starting);
        }
        may_run
    }

    /// Pauses a worker between two messages, so that it can move to another node. Reports the worker's state to the
    /// directory.
    pub(super) async fn freeze(self: Arc<Self>, name: Name, token: u64) {
        let stays = Event::Stays { name: name.clone(), token };
        let Some(core) = self.worker(&name) else { return self.notify(stays) };
        // Wait longer if this node is about to leave, because this is the worker's last chance to move before the node
        // stops.
        let is_leaving = self.leaves.load(Ordering::SeqCst) || self.is_draining();
        let time_limit = if is_leaving { START_TIMEOUT } else { DEFAULT_GRACE };
        let Ok(Some(paused)) = timeout(time_limit, Paused::new(&core)).await else {
            if is_leaving && !core.is_up.load(Ordering::Acquire) {
                // The worker keeps failing, and has no state to hand over. Move it anyway: it may succeed on another
                // node.
                core.stop(StopReason::Moved);
            }
            return self.notify(stays);
        };
        let state = match paused.begin_handoff().await {
            Some(Ok(Handoff::Resume(state))) => match encode(&state) {
                Ok(state) => Some(Bytes::from(&*state)),
                Err(error) => {
                    tracing::warn!(registry = &*self.name, "cannot move the state of {name:?}: {error}");
                    return self.notify(stays);
                }
            },
            Some(Ok(Handoff::Restart)) => None,
            // `begin_handoff` timed out. Move without the state, which would be lost anyway when this node leaves.
            Some(Err(_)) if is_leaving => None,
            Some(Ok(Handoff::Stay) | Err(_)) | None => return self.notify(stays),
        };
        {
            let mut workers = self.workers.lock();
            match workers.get_mut(&name, token) {
                Some(hosted @ HostedRun::Running(_)) => *hosted = HostedRun::Paused(core, paused),
                _ => return,
            }
        }
        self.notify(Event::Frozen { name, token, state });
    }

    /// Ends a worker. If its name passes to another run, `successor` refers to that run. The successor then gets the
    /// messages in the old run's inbox.
    pub(super) async fn end(self: Arc<Self>, name: Name, token: u64, why: EndReason, successor: Option<Ref<W>>) {
        let ending = match why {
            EndReason::Unregistered => StopReason::Unregistered,
            EndReason::Replaced => StopReason::Replaced,
            EndReason::Conflict => StopReason::Conflict,
            EndReason::Moved => StopReason::Moved,
        };
        let hosted = self.workers.lock().get_mut(&name, token).map(|hosted| {
            let ends = match hosted {
                HostedRun::Paused(core, _) if successor.is_some() => {
                    HostedRun::Forwarding(core.clone(), ending.clone())
                }
                _ => HostedRun::Ending(ending.clone()),
            };
            std::mem::replace(hosted, ends)
        });
        match hosted {
            Some(HostedRun::Running(core)) => {
                if let Some(successor) = successor.filter(|_| core.supervisor.is_some()) {
                    self.yield_name(&name, &core, &successor).await;
                }
                end(core, ending).await;
            }
            Some(HostedRun::Paused(core, paused)) => {
                if let Some(successor) = successor {
                    forward_inbox(&core, &successor, &ending).await;
                }
                paused.die(ending).await;
            }
            Some(HostedRun::Starting | HostedRun::Ending(_) | HostedRun::Forwarding(..)) => {}
            // The worker has already ended, either by itself or when this node stopped all its workers.
            None => self.notify(Event::Ended { name, token, again: false }),
        }
    }

    /// Delivers a message from another node to a worker here.
    pub(super) async fn deliver(&self, sent: MessageByName) -> MessageOutcome {
        let Some(core) = self.recipient(&sent.name) else { return MessageOutcome::NotHere };
        let message = match read::<W::Message>(&sent.message) {
            Ok(message) => message,
            Err(why) => return MessageOutcome::Unreadable(why),
        };
        let (route, within) = (Route::One(Ref::here(core)), Duration::from_millis(sent.within_ms));
        match deliver_here(route, message, sent.wants_reply, within).await {
            Ok(None) => MessageOutcome::Done(Vec::new()),
            Ok(Some(reply)) => encode(&reply)
                .map_or_else(|e| MessageOutcome::Failed(e.to_string()), |reply| MessageOutcome::Done(reply.to_vec())),
            Err((error, _)) => error.into(),
        }
    }
}

impl<W: Worker> ShutdownTarget for RegistryNode<W> {
    fn end(self: Arc<Self>, grace: Duration) -> BoxFuture<()> {
        Box::pin(async move {
            let until = Instant::now() + grace;
            // Spend only half of the grace period on moving workers to other nodes. The remaining workers need the
            // other half to end.
            let _ = timeout(grace / 2, Self::leave(Arc::downgrade(&self))).await;
            // End the workers that have not moved. Other nodes will restart them.
            self.hosting.end(until.saturating_duration_since(Instant::now())).await;
            self.close().await;
        })
    }

    fn registry(&self) -> Option<RegistryOverview> {
        let nodes: BTreeSet<String> = self.nodes.lock().values().map(|(node, _)| node.to_string()).collect();
        let (here, nodes) = (self.workers.lock().iter().count(), nodes.into_iter().collect());
        let mode = if self.settings.mode == Mode::Consistent { "consistent" } else { "available" };
        Some(RegistryOverview { name: self.name.to_string(), kind: W::KIND, mode, here, nodes })
    }
}
