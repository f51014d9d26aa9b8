//! The service task of a registry, which is a set of workers that all nodes can find by name. The task feeds events to
//! the *directory*, which is this node's table of names and does no I/O. The task then carries out the directory's
//! decisions. A *consistent* registry never runs two workers with the same name. To ensure this, a node may run such a
//! registry's workers only while it holds a *lease*, a time-limited permission.
//!
//! ```text
//! other nodes --> reception.rs --calls--> serve --> directory --> perform --> workers, other nodes
//!                      '--messages--> workers       (a step takes a few milliseconds at most)
//!                                  watchdog: ends all workers before the lease expires, even if a step takes longer
//! ```

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::batched_comm::{Incoming, Mailbox, NodeName, PeerState};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::NAME_TIMEOUT;
use super::messages::{DirectoryAnswer, DirectoryCall};
use super::reception::{QueuedCall, receive};
use super::registry_node::{Input, MovableWorker, RegistryNode};
use super::remote_handle::ByName;
use super::silence::SilenceTracker;
use super::trace::trace;
use crate::config::DEFAULT_GRACE;
use crate::guard::catch_panic;
use crate::lease_timer::LeaseTimer;
use crate::names::call::{Answer, Call, Effect, EndReason, Event, Ticket};
use crate::names::directory::Mode;
use crate::names::lease::STOP_MARGIN;
use crate::names::run::{Name, ProcessId};
use crate::names::slots::Slot;
use crate::stop_reason::StopReason;
use crate::supervisor_task::NewWorker;
use crate::worker::Worker;
use crate::worker::core::{Core, spawn};

const TICK: Duration = Duration::from_millis(100);
/// How often a node checks, with a linearizable read, that its copy of the cluster's list of nodes is up to date.
const READ_EVERY: Duration = Duration::from_secs(1);
/// Replaces [`READ_EVERY`] in a consistent registry. The lease must outlast this time and an election.
const RENEW_EVERY: Duration = Duration::from_millis(150);
const WATCHDOG_EVERY: Duration = Duration::from_millis(50);
/// The states of a lost lease are dropped after this time with a new lease. Their workers have restarted elsewhere.
const LEFT_STATES_KEPT_FOR: Duration = Duration::from_secs(60);
/// The timeout for two kinds of calls to another node's directory: `Call::Ask`, which fetches that node's data about
/// names, and `Call::Copy`, which replicates names.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for all other calls to another node's directory. Such a call may have to wait until a worker has
/// started, paused or ended.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of inputs handled in one batch.
const MAX_BATCH: usize = 256;

/// A caller that waits for an answer from the directory.
enum TicketHolder<W: Worker> {
    Here(oneshot::Sender<Answer>),
    Attaching(Name, Arc<Core<W>>, oneshot::Sender<Answer>),
    /// The directory has called itself. The value is the ID of the call.
    Own(u64),
    Elsewhere(Box<Incoming>),
}

pub(super) struct Service<W: Worker> {
    registry: Arc<RegistryNode<W>>,
    /// When the service started, according to the registry's clock.
    began: Duration,
    askers: HashMap<Ticket, TicketHolder<W>>,
    /// The pending `Attach` requests. With such a request, an existing task asks to register its inbox under a name.
    /// The key is the number of that inbox.
    attaching: HashMap<u64, (Name, Ticket)>,
    /// The names of pending `Unregister` calls, if the registry has a state store.
    unregistering: HashMap<Ticket, Name>,
    /// For each such name, the number of these calls, and the registrations that wait until its state is deleted.
    held_back: HashMap<Name, (usize, Vec<Event>)>,
    last_ticket: Ticket,
    events: VecDeque<Event>,
    /// Workers that will be started in the next batch.
    to_start: Vec<NewWorker>,
    silence: SilenceTracker,
    silent: BTreeSet<ProcessId>,
    /// The lease under which new workers start. `None` if the registry needs no lease.
    lease: Option<Arc<LeaseTimer>>,
}

impl<W: MovableWorker> Service<W> {
    pub(super) fn new(registry: Arc<RegistryNode<W>>) -> Self {
        let (askers, attaching, unregistering, held_back, events, silence, silent) = Default::default();
        let (began, to_start) = (registry.clock.monotonic(), Vec::new());
        let clock = registry.clock.clone();
        let now = move || clock.monotonic().saturating_sub(began);
        let lease = (registry.settings.mode == Mode::Consistent).then(|| LeaseTimer::new(Arc::new(now)));
        Self {
            registry,
            began,
            askers,
            attaching,
            unregistering,
            held_back,
            last_ticket: 0,
            events,
            to_start,
            silence,
            silent,
            lease,
        }
    }

    /// Runs the service until the registry ends on this node. Then ends all local workers, because other nodes are
    /// about to restart them.
    pub(super) async fn run(mut self, mut inputs: UnboundedReceiver<Input<W>>, mailbox: Mailbox) {
        let (sender, asked) = unbounded_channel();
        let receiving = spawn(receive(self.registry.clone(), mailbox, sender));
        spawn(read_periodically(self.registry.clone(), self.began));
        if self.registry.settings.mode == Mode::Consistent {
            spawn(watchdog(self.registry.clone(), self.began));
        }
        self.serve(&mut inputs, asked).await;
        // First close the mailbox, which frees the registry's name. Only then drop `inputs`, which wakes the callers
        // that wait for the registry to end.
        receiving.abort();
        let _ = receiving.await;
        drop(inputs);
        let (ending, within) = match self.registry.settings.mode {
            Mode::Available => (StopReason::Stopped, DEFAULT_GRACE),
            Mode::Consistent => (StopReason::LeaseLost, STOP_MARGIN / 2),
        };
        self.registry.stop(&ending, within);
        if self.registry.fleet.upgrade().is_none() {
            // The fleet has been dropped, but its network endpoint is still alive, because the registry holds a clone
            // of the endpoint. So shut the endpoint down here.
            self.registry.endpoint.shutdown().await;
        }
        self.registry.hosting.end(within).await;
    }

    async fn serve(&mut self, inputs: &mut UnboundedReceiver<Input<W>>, mut asked: UnboundedReceiver<QueuedCall>) {
        let mut nodes = self.registry.listed.clone();
        nodes.mark_changed();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut new_inputs, mut new_asked, mut has_more) = (Vec::new(), Vec::new(), false);
        loop {
            tokio::select! {
                count = inputs.recv_many(&mut new_inputs, MAX_BATCH) => {
                    if count == 0 || new_inputs.iter().any(|input| matches!(input, Input::End)) {
                        return;
                    }
                    new_inputs.drain(..).for_each(|input| self.handle_input(input));
                }
                count = asked.recv_many(&mut new_asked, MAX_BATCH) => {
                    if count == 0 {
                        return;
                    }
                    new_asked.drain(..).for_each(|asked| self.asked(asked));
                }
                changed = nodes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let list = self.registry.list(&nodes.get_and_update());
                    self.events.push_back(Event::List(Arc::new(list)));
                }
                _ = ticks.tick() => {
                    self.check_silence();
                    self.events.push_back(Event::Tick);
                }
                // Continue the directory's remaining work, but yield first, so that other inputs get their turn.
                () = yield_now(), if has_more => self.events.push_back(Event::More),
            }
            has_more = self.work();
        }
    }

    /// Handles all events. Returns whether there is more to do even if no further event comes.
    fn work(&mut self) -> bool {
        let registry = self.registry.clone();
        let mut is_done = false;
        while !is_done {
            let event = self.events.pop_front();
            is_done = event.is_none();
            match &event {
                Some(Event::Called { ticket, call: Call::Unregister { name }, .. })
                    if registry.settings.saving.is_some() =>
                {
                    self.unregistering.insert(*ticket, name.clone());
                    self.held_back.entry(name.clone()).or_default().0 += 1;
                }
                Some(Event::Called { call: Call::Register { name, .. }, .. }) => {
                    if let Some((_, waiting)) = self.held_back.get_mut(name) {
                        waiting.extend(event);
                        continue;
                    }
                }
                _ => {}
            }
            let (effects, clock) = {
                let mut directory = registry.directory.lock();
                let effects = match event {
                    Some(event) => directory.handle(registry.now(self.began), event),
                    None => directory.finish(),
                };
                if let Some(lease) = &mut self.lease {
                    // One step can both lose a lease and get the next one, so `lease_end` does not show every loss.
                    let was_lost = effects.iter().any(|effect| matches!(effect, Effect::Stop { .. }));
                    LeaseTimer::update(lease, was_lost, directory.nodes.lease_end());
                }
                if !registry.lease_deadline.lock().renew(directory.nodes.lease_end()) {
                    self.events.push_front(Event::LeaseUsedUp);
                }
                (effects, directory.nodes.clock())
            };
            for effect in effects {
                self.perform(effect, clock);
            }
            is_done &= self.events.is_empty();
        }
        if !self.to_start.is_empty() {
            registry.hosting.begin(std::mem::take(&mut self.to_start));
        }
        let directory = registry.directory.lock();
        if directory.nodes.is_active {
            registry.is_cut_off.store(false, Ordering::Relaxed);
        }
        let view = directory.nodes.view();
        let is_new = registry.view.read(|known| known.as_ref().map(Arc::as_ptr)) != view.map(Arc::as_ptr);
        if is_new {
            registry.view.send_replace(view.cloned());
        }
        directory.has_more()
    }

    fn ticket(&mut self, asker: TicketHolder<W>) -> Ticket {
        self.last_ticket += 1;
        self.askers.insert(self.last_ticket, asker);
        self.last_ticket
    }

    fn handle_input(&mut self, input: Input<W>) {
        let event = match input {
            Input::Event(event) => event,
            Input::Ask(call, answer) => {
                Event::Called { ticket: self.ticket(TicketHolder::Here(answer)), from: self.registry.here, call }
            }
            Input::Attach { name, replace, core, answer } => {
                let number = core.number;
                let ticket = self.ticket(TicketHolder::Attaching(name.clone(), core, answer));
                self.attaching.insert(number, (name.clone(), ticket));
                Event::Attach { ticket, name, replace }
            }
            Input::Withdraw(number) => {
                let Some((name, ticket)) = self.attaching.remove(&number) else { return };
                self.registry.directory.lock().withdraw(&name, ticket);
                Event::More
            }
            Input::Answered { id, clock, answer } => {
                self.registry.directory.lock().nodes.advance_clock(clock);
                Event::Answered { id, answer: Some(answer) }
            }
            Input::End => return,
            Input::Forgotten(ticket, answer) => {
                let clock = self.registry.directory.lock().nodes.clock();
                return self.send_answer(ticket, answer, clock);
            }
            Input::Token(name, answer) => {
                let _ = answer.send(self.registry.directory.lock().next_token(Slot::of(&name)));
                return;
            }
        };
        self.events.push_back(event);
    }

    fn asked(&mut self, QueuedCall { directory_call, incoming, .. }: QueuedCall) {
        let DirectoryCall { from, clock, call } = directory_call;
        self.registry.directory.lock().nodes.advance_clock(clock);
        let ticket = self.ticket(TicketHolder::Elsewhere(Box::new(incoming)));
        self.events.push_back(Event::Called { ticket, from, call });
    }

    /// Carries out a decision of the directory. `clock` is the greatest fencing token that the directory has seen.
    fn perform(&mut self, effect: Effect, clock: u64) {
        let registry = self.registry.clone();
        trace(&registry.name, &effect);
        match effect {
            Effect::Call { id, to, call } if to == registry.here => {
                let ticket = self.ticket(TicketHolder::Own(id));
                self.events.push_back(Event::Called { ticket, from: to, call });
            }
            Effect::Call { id, to, call } => {
                let time_limit = match call {
                    Call::Ask { .. } | Call::Copy(_) => SHORT_TIMEOUT,
                    _ => LONG_TIMEOUT,
                };
                let Some(address) = registry.address(to) else {
                    return self.events.push_back(Event::Answered { id, answer: None });
                };
                spawn(async move {
                    let directory_call = DirectoryCall { from: registry.here, clock, call };
                    let input = match registry.call_node(&address, &directory_call, time_limit).await.ok() {
                        Some(DirectoryAnswer { clock, answer }) => Input::Answered { id, clock, answer },
                        None => Input::Event(Event::Answered { id, answer: None }),
                    };
                    // Ignore a send error: after the node has shut down, the answer no longer matters.
                    let _ = registry.inputs.send(input);
                });
            }
            Effect::Reply { ticket, answer } => self.reply(ticket, answer, clock),
            Effect::Start { name, token, args, state, previous } => {
                self.to_start.extend(registry.prepare(name, (token, previous), args, state, self.lease.clone()));
            }
            Effect::End { name, token, why } => {
                let successor = matches!(why, EndReason::Moved | EndReason::Conflict)
                    .then(|| ByName::reference(&registry, &name, None));
                spawn(registry.end(name, token, why, successor));
            }
            Effect::Freeze { name, token } => drop(spawn(registry.freeze(name, token))),
            Effect::Resume { name, token } => registry.resume(&name, token),
            Effect::Stop { by } => {
                registry.is_cut_off.store(true, Ordering::Relaxed);
                registry.stop(&StopReason::LeaseLost, by.saturating_sub(registry.now(self.began)));
            }
        }
    }

    fn reply(&mut self, ticket: Ticket, answer: Answer, clock: u64) {
        // A worker's node deletes its state. But that node may have crashed, or the name may have had no worker.
        if let Some(name) = self.unregistering.get(&ticket).filter(|_| matches!(answer, Answer::Unregistered(_)))
            && let Some(token) = self.registry.directory.lock().token_if_free(name)
            && let Some(slot) = self.registry.slot(name, token, false)
        {
            let (inputs, until) = (self.registry.inputs.clone(), Instant::now() + NAME_TIMEOUT);
            return drop(spawn(async move {
                let is_wanted = || Instant::now() < until && !inputs.is_closed();
                slot.delete(is_wanted).await;
                let _ = inputs.send(Input::Forgotten(ticket, if is_wanted() { answer } else { Answer::Lost(None) }));
            }));
        }
        self.send_answer(ticket, answer, clock);
    }

    fn send_answer(&mut self, ticket: Ticket, answer: Answer, clock: u64) {
        if let Some(Entry::Occupied(mut held)) = self.unregistering.remove(&ticket).map(|it| self.held_back.entry(it)) {
            held.get_mut().0 -= 1;
            if held.get().0 == 0 {
                self.events.extend(held.remove().1);
            }
        }
        match self.askers.remove(&ticket) {
            Some(TicketHolder::Own(id)) => self.events.push_back(Event::Answered { id, answer: Some(answer) }),
            Some(TicketHolder::Here(asker)) => drop(asker.send(answer)),
            Some(TicketHolder::Attaching(name, core, asker)) => {
                self.attaching.remove(&core.number);
                if let Answer::Registered(run) = &answer {
                    let registry = &*self.registry.name;
                    tracing::debug!(registry, worker = &*name, token = run.token, "attaching a task");
                    core.mailbox.set_lease(self.lease.clone());
                    self.registry.add(&name, run.token, &core);
                    spawn(self.registry.clone().follow(name, run.token, core));
                }
                let _ = asker.send(answer);
            }
            // Ignore a send error: the caller is then notified that it will get no answer.
            Some(TicketHolder::Elsewhere(incoming)) => {
                drop(incoming.answer::<DirectoryCall>(&DirectoryAnswer { clock, answer }))
            }
            None => {}
        }
    }

    /// Checks which nodes are connected to this node. Tells the directory about the nodes that have been disconnected
    /// for some time.
    fn check_silence(&mut self) {
        let peers = self.registry.endpoint.peers();
        let is_up = |state: &PeerState| matches!(state, PeerState::Up { .. });
        let up: BTreeSet<(&str, Option<u64>)> =
            peers.iter().filter(|peer| is_up(&peer.state)).map(|peer| (peer.name.as_str(), peer.instance)).collect();
        let nodes = self.registry.nodes.lock();
        let is_connected = |process, (name, instance): &(NodeName, u64)| {
            process == self.registry.here || up.contains(&(name.as_str(), Some(*instance)))
        };
        let connected = nodes.iter().map(|(process, node)| (*process, is_connected(*process, node)));
        let silent = self.silence.check(Instant::now(), connected);
        drop(nodes);
        if silent != self.silent {
            self.silent = silent.clone();
            self.events.push_back(Event::Silent(silent));
        }
    }
}

/// Periodically does a linearizable read of the cluster's list of nodes, and reports the result to the directory.
async fn read_periodically<W: Worker>(registry: Arc<RegistryNode<W>>, began: Duration) {
    let every = if registry.settings.mode == Mode::Consistent { RENEW_EVERY } else { READ_EVERY };
    while !registry.inputs.is_closed() {
        let (next, begun) = (Instant::now() + every, registry.now(began));
        let knows_all = match registry.fleet.upgrade() {
            Some(fleet) => fleet.catch_up(READ_EVERY).await,
            None => return,
        };
        if knows_all {
            let list = registry.list(&registry.listed.get());
            registry.notify(Event::List(Arc::new(list)));
            registry.notify(Event::Read { begun });
        }
        sleep_until(next).await;
    }
}

/// Ends all workers of a consistent registry before this node's lease expires, if the directory has not done so.
async fn watchdog<W: Worker>(registry: Arc<RegistryNode<W>>, began: Duration) {
    let mut cut_off_at = Duration::ZERO;
    while !registry.inputs.is_closed() {
        let now = registry.now(began);
        if registry.is_cut_off.load(Ordering::Relaxed) {
            cut_off_at = now;
        } else if now > cut_off_at + LEFT_STATES_KEPT_FOR {
            let left_states = std::mem::take(&mut *registry.left_states.lock());
            catch_panic(|| drop(left_states));
        }
        let end = registry.lease_deadline.lock().check_expiry(now);
        if let Some(end) = end {
            registry.is_cut_off.store(true, Ordering::Relaxed);
            registry.stop(&StopReason::LeaseLost, end.saturating_sub(now));
        }
        sleep(WATCHDOG_EVERY).await;
    }
}
