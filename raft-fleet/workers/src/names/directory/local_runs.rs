//! Tracks the named workers on this node, and reports their changes. Each name has a *registrar*: the node that decides
//! which worker has the name. The reports go to the registrar.
//!
//! A *run* is one execution of a worker. It is identified by its *host* (the node on which it runs) and by an
//! increasing number called a *token*. An *attached* worker is an existing task that has requested a name. No node can
//! restart such a worker. A *ticket* identifies a request that this node still has to answer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use super::super::by_run::ByRun;
use super::outbox::Key;
use super::{
    Answer, Bytes, Call, Effect, EndReason, MAX_RETRIES, Name, Nodes, Outbox, PendingCall, ProcessId, Record, Run,
    Slot, SlotReport, Ticket, View, next_batch,
};

/// The details of a run on this node. The map that holds this value has the run's name and token as the key.
#[derive(Debug)]
struct LocalRun {
    origin: Run,
    args: Option<Bytes>,
    phase: Phase,
}

impl LocalRun {
    fn record(&self, run: Run) -> Record {
        Record { origin: self.origin, run, args: self.args.clone() }
    }
}

#[derive(Debug)]
enum Phase {
    // The worker already exists as a task, and waits for the registrar to register its name.
    Attaching { ticket: Ticket, replace: bool },
    Starting,
    Running,
    // The worker is paused for a move to another node. It stays paused until its registrar has decided on which node
    // the worker continues. The ticket identifies the registrar's request for the worker's state, and becomes `None`
    // once that request is answered.
    Frozen(Option<Ticket>),
    // The worker was ordered to end. The tickets identify the requests that wait for the worker to end.
    Ending(Vec<Ticket>),
    // The worker has ended, and its registrar must be notified. If `again` is true, the worker must be restarted.
    Over { again: bool },
}

/// The runs on this node, and their pending calls to registrars.
#[derive(Debug)]
pub(super) struct LocalRuns {
    here: ProcessId,
    runs: ByRun<LocalRun>,
    /// The runs that still need a successful call to their registrar.
    pending_calls: BTreeSet<Key>,
    last_called: Option<Key>,
    /// The requests whose workers were still starting when this node lost their names, each with its answer so far.
    callers: BTreeMap<Key, (Ticket, Answer)>,
}

fn key(name: &Name, token: u64) -> Key {
    (Slot::of(name), name.clone(), token)
}

impl LocalRuns {
    pub(super) fn new(here: ProcessId) -> Self {
        Self {
            here,
            runs: ByRun::default(),
            pending_calls: BTreeSet::new(),
            last_called: None,
            callers: BTreeMap::new(),
        }
    }

    fn run(&self, token: u64) -> Run {
        Run { token, host: self.here }
    }

    /// The slots (hash buckets of names) that have runs on this node, starting at `first`.
    pub(super) fn slots_from(&self, first: Slot) -> impl Iterator<Item = Slot> {
        self.runs.slots_from(first)
    }

    /// The runs of a slot, each with its approximate size in a message.
    pub(super) fn sizes(&self, slot: Slot) -> impl Iterator<Item = (&Name, usize)> {
        self.runs.in_slot(slot).map(|(name, token, run)| (name, run.record(self.run(token)).bytes(name)))
    }

    /// Adds the runs whose names are in the range `names` to a slot's report.
    pub(super) fn report(&self, report: &mut SlotReport, names: (Bound<&Name>, Bound<&Name>)) {
        let is_wanted = |name: &Name| RangeBounds::<Name>::contains(&names, name);
        for (name, token, local) in self.runs.in_slot(report.slot).filter(|(name, ..)| is_wanted(name)) {
            match local.phase {
                Phase::Attaching { .. } => report.attaching.push(self.run(token)),
                Phase::Over { again: false } => report.over.push(local.origin),
                Phase::Over { again: true } => {}
                _ => report.runs.push((name.clone(), local.record(self.run(token)))),
            }
        }
    }

    /// Whether this node has the run. The registrar restarts the worker if the result is `false`. So for a worker that
    /// has ended permanently, the result stays `true` until the registrar has learned of the end.
    pub(super) fn contains(&self, name: &Name, run: Run) -> bool {
        self.runs.get(name, run.token).is_some_and(|local| !matches!(local.phase, Phase::Over { again: true }))
    }

    pub(super) fn start(
        &mut self,
        out: &mut Outbox,
        name: Name,
        record: Record,
        state: Option<Bytes>,
        previous: Option<u64>,
    ) {
        let Record { origin, run, args } = record;
        self.runs.insert(name.clone(), run.token, LocalRun { origin, args: args.clone(), phase: Phase::Starting });
        out.effects.push(Effect::Start { name, token: run.token, args: args.unwrap_or_default(), state, previous });
    }

    /// Takes over the request that has started a run, because the name has a new registrar. That node records the run
    /// even if it is still starting, so an early answer would look like a success.
    pub(super) fn keep_caller(&mut self, out: &mut Outbox, name: &Name, token: u64, ticket: Ticket) {
        match self.runs.get(name, token).map(|local| &local.phase) {
            Some(Phase::Starting) => drop(self.callers.insert(key(name, token), (ticket, Answer::Lost(None)))),
            _ => out.reply(ticket, Answer::Lost(None)),
        }
    }

    fn answer_caller(&mut self, out: &mut Outbox, name: &Name, token: u64) {
        if let Some((ticket, answer)) = self.callers.remove(&key(name, token)) {
            out.reply(ticket, answer);
        }
    }

    /// Asks the registrar to register a name for an existing task.
    pub(super) fn attach(&mut self, nodes: &Nodes, out: &mut Outbox, key: Key, ticket: Ticket, replace: bool) {
        let (origin, phase) = (self.run(key.2), Phase::Attaching { ticket, replace });
        self.runs.insert(key.1.clone(), key.2, LocalRun { origin, args: None, phase });
        self.call_registrar(nodes, out, &key);
    }

    /// Calls the registrar about a run, if the run's phase needs a call. The call is retried on each tick until the
    /// registrar answers.
    fn call_registrar(&mut self, nodes: &Nodes, out: &mut Outbox, key: &Key) {
        let (slot, name, token) = key;
        let call = self.runs.get(name, *token).and_then(|local| {
            let (name, record) = (name.clone(), local.record(self.run(*token)));
            match local.phase {
                Phase::Attaching { replace, .. } => Some(Call::Attach { name, run: record.run, replace }),
                Phase::Over { again } => Some(Call::Over { name, record, again }),
                Phase::Frozen(None) => Some(Call::Find { name }),
                _ => None,
            }
        });
        let Some(call) = call else {
            self.pending_calls.remove(key);
            return;
        };
        self.pending_calls.insert(key.clone());
        // Skip the call while this node has no lease (the time-limited permission to run workers), because the node
        // could not act on the answer.
        if let Some(registrar) = nodes.registrar(*slot).filter(|_| nodes.is_active && !nodes.is_stopping()) {
            out.call(registrar, PendingCall::Run(key.clone()), call);
        }
    }

    /// Retries the calls that registrars have not answered.
    pub(super) fn retry(&mut self, nodes: &Nodes, out: &mut Outbox) {
        for key in next_batch(&self.pending_calls, &mut self.last_called, MAX_RETRIES) {
            self.call_registrar(nodes, out, &key);
        }
    }

    /// Handles the registrar's answer about a run. The registrar may reject an attach request because the request's
    /// token is not higher than the tokens already in use. This method then returns the data for a retry: the value
    /// that the new token must exceed, the request's ticket, and its `replace` flag.
    pub(super) fn handle_answer(
        &mut self,
        out: &mut Outbox,
        key: &Key,
        reply: Option<Answer>,
    ) -> Option<(u64, Ticket, bool)> {
        let (name, token, run) = (key.1.clone(), key.2, self.run(key.2));
        let local = self.runs.get_mut(&name, token)?;
        let mut again = None;
        match (&local.phase, reply) {
            (Phase::Over { .. }, Some(Answer::Done)) => {
                self.runs.remove(&name, token);
                self.answer_caller(out, &name, token);
            }
            (Phase::Frozen(None), Some(Answer::Found(found))) if found == Some(run) => {
                local.phase = Phase::Running;
                out.effects.push(Effect::Resume { name, token });
            }
            (Phase::Frozen(None), Some(Answer::Found(_))) => {
                local.phase = Phase::Ending(Vec::new());
                out.effects.push(Effect::End { name, token, why: EndReason::Moved });
            }
            (Phase::Attaching { .. }, Some(Answer::Elsewhere { .. })) => return None,
            (Phase::Attaching { ticket, replace }, Some(Answer::TooLow { above })) => {
                again = Some((above, *ticket, *replace));
                self.runs.remove(&name, token);
            }
            (Phase::Attaching { ticket, .. }, Some(answer @ Answer::Registered(_))) => {
                out.reply(*ticket, answer);
                local.phase = Phase::Running;
            }
            (Phase::Attaching { ticket, .. }, Some(answer @ (Answer::Taken(_) | Answer::CutOff))) => {
                out.reply(*ticket, answer);
                self.runs.remove(&name, token);
            }
            (Phase::Attaching { ticket, .. }, _) => {
                out.reply(*ticket, Answer::Lost(None));
                // The registrar may have registered the name. Report the run as ended, so that the name is freed.
                local.phase = Phase::Over { again: false };
                return None;
            }
            _ => return None,
        }
        self.pending_calls.remove(key);
        again
    }

    /// Cancels each attach request whose name now has a different registrar. The outcome of such a request is unknown:
    /// the former registrar may or may not have registered the name.
    pub(super) fn cancel_attaching(&mut self, nodes: &Nodes, out: &mut Outbox, former: Option<&View>) {
        let has_moved = |slot: Slot| former.is_none_or(|former| former.registrar(slot) != nodes.registrar(slot));
        let attaching = self.runs.iter().filter(|(.., local)| matches!(local.phase, Phase::Attaching { .. }));
        let attaching = attaching.map(|(name, token, _)| key(name, token));
        for key in attaching.filter(|key| has_moved(key.0)).collect::<Vec<_>>() {
            self.cancel(out, &key);
        }
    }

    /// Cancels the attach request with this ticket. If the registrar has already registered the name, the registration
    /// is undone.
    pub(super) fn withdraw(&mut self, nodes: &Nodes, out: &mut Outbox, name: &Name, ticket: Ticket) {
        let is_it = |phase: &Phase| matches!(phase, Phase::Attaching { ticket: other, .. } if *other == ticket);
        let found = self.runs.in_slot(Slot::of(name)).find(|(other, _, run)| *other == name && is_it(&run.phase));
        if let Some(key) = found.map(|(_, token, _)| key(name, token)) {
            self.cancel(out, &key);
            self.call_registrar(nodes, out, &key);
        }
    }

    fn cancel(&mut self, out: &mut Outbox, key: &Key) {
        let Some(local) = self.runs.get_mut(&key.1, key.2) else { return };
        if let Phase::Attaching { ticket, .. } = std::mem::replace(&mut local.phase, Phase::Over { again: false }) {
            out.reply(ticket, Answer::Lost(None));
        }
        self.pending_calls.insert(key.clone());
    }

    /// Marks all runs as ended, because this node's lease is about to expire.
    pub(super) fn stop(&mut self, out: &mut Outbox) {
        for local in self.runs.values_mut() {
            // Mark the runs in `Phase::Ending` as ended, too, because their workers also stop before the lease expires.
            let over = Phase::Over { again: local.args.is_some() };
            if let Phase::Attaching { ticket, .. } = std::mem::replace(&mut local.phase, over) {
                out.reply(ticket, Answer::Lost(None));
            }
        }
        std::mem::take(&mut self.callers).into_values().for_each(|(ticket, _)| out.reply(ticket, Answer::Lost(None)));
        self.pending_calls = self.runs.iter().map(|(name, token, _)| key(name, token)).collect();
    }

    /// Ends a run at its registrar's request, and answers the request when the run has ended.
    pub(super) fn end(&mut self, out: &mut Outbox, ticket: Ticket, name: Name, run: Run, why: EndReason) {
        if run.host == self.here {
            self.answer_caller(out, &name, run.token);
        }
        let Some(local) = self.runs.get_mut(&name, run.token).filter(|_| run.host == self.here) else {
            return out.reply(ticket, Answer::Done);
        };
        match &mut local.phase {
            Phase::Ending(tickets) => return tickets.push(ticket),
            Phase::Attaching { ticket: attaching, .. } => {
                out.reply(*attaching, Answer::Lost(None));
                self.runs.remove(&name, run.token);
            }
            Phase::Over { .. } if local.args.is_none() => {}
            Phase::Over { .. } => drop(self.runs.remove(&name, run.token)),
            phase => {
                if let Phase::Frozen(Some(waiting)) = phase {
                    out.reply(*waiting, Answer::Done);
                }
                *phase = Phase::Ending(vec![ticket]);
                return out.effects.push(Effect::End { name, token: run.token, why });
            }
        }
        out.reply(ticket, Answer::Done);
    }

    /// Pauses a worker at its registrar's request. The registrar needs the worker's state to move the worker to the
    /// registrar's node.
    pub(super) fn freeze(&mut self, out: &mut Outbox, ticket: Ticket, name: Name, run: Run) {
        match self.runs.get_mut(&name, run.token) {
            None => out.reply(ticket, Answer::Found(None)),
            Some(local) if local.args.is_some() && matches!(local.phase, Phase::Running) => {
                local.phase = Phase::Frozen(Some(ticket));
                out.effects.push(Effect::Freeze { name, token: run.token });
            }
            Some(LocalRun { phase: Phase::Running, .. }) => out.reply(ticket, Answer::Done),
            // The worker is starting, paused or ending. The registrar may ask again later.
            _ => out.reply(ticket, Answer::Lost(None)),
        }
    }

    /// Handles a worker's refusal to move.
    pub(super) fn stays(&mut self, out: &mut Outbox, name: &Name, token: u64) {
        if let Some(LocalRun { phase, .. }) = self.runs.get_mut(name, token)
            && let Phase::Frozen(Some(ticket)) = *phase
        {
            *phase = Phase::Running;
            out.reply(ticket, Answer::Done);
        }
    }

    pub(super) fn frozen(&mut self, out: &mut Outbox, name: &Name, token: u64, state: Option<Bytes>) {
        if let Some(LocalRun { phase: Phase::Frozen(waiting), .. }) = self.runs.get_mut(name, token)
            && let Some(ticket) = waiting.take()
        {
            out.reply(ticket, Answer::State(state));
            self.pending_calls.insert(key(name, token));
        }
    }

    /// Handles the outcome of a worker's start. Returns the worker's record, or `None` if the run was not in
    /// `Phase::Starting`.
    pub(super) fn started(
        &mut self,
        out: &mut Outbox,
        name: &Name,
        token: u64,
        failure: Option<&Name>,
    ) -> Option<Record> {
        let run = self.run(token);
        let local = self.runs.get_mut(name, token).filter(|local| matches!(local.phase, Phase::Starting))?;
        // If a restart or a move fails, the worker keeps its name and must be started again.
        let again = local.origin != run;
        local.phase = if failure.is_none() { Phase::Running } else { Phase::Over { again } };
        let record = local.record(run);
        if let Some((_, answer)) = self.callers.get_mut(&key(name, token)) {
            *answer = failure.cloned().map_or(Answer::Lost(Some(run)), Answer::StartFailed);
            // A failure is reported only when the registrar has freed the name.
            if failure.is_none() {
                self.answer_caller(out, name, token);
            }
        }
        Some(record)
    }

    /// Removes a run that has ended. `is_known` says whether the registrar already knows about the end. If not, this
    /// method calls the registrar, and the run is removed when the registrar answers.
    pub(super) fn remove(&mut self, nodes: &Nodes, out: &mut Outbox, name: &Name, token: u64, is_known: bool) {
        if is_known {
            self.runs.remove(name, token);
        } else {
            self.call_registrar(nodes, out, &key(name, token));
        }
    }

    /// Sets a run's `origin`: the id that the registrar chose when it registered the worker's name.
    pub(super) fn set_origin(&mut self, name: &Name, token: u64, origin: Run) {
        if let Some(local) = self.runs.get_mut(name, token) {
            local.origin = origin;
        }
    }

    /// Handles the end of a worker. If `again` is true, the worker may have to be restarted.
    pub(super) fn ended(&mut self, nodes: &Nodes, out: &mut Outbox, name: &Name, token: u64, again: bool) {
        let Some(local) = self.runs.get_mut(name, token) else { return };
        let (is_attached, again) = (local.args.is_none(), again && local.args.is_some());
        match std::mem::replace(&mut local.phase, Phase::Over { again }) {
            Phase::Over { again } => return local.phase = Phase::Over { again },
            Phase::Ending(tickets) => {
                // The reply below goes to the registrar that ordered this end. But the name may now have a new
                // registrar that still has the worker's record. For an ordinary worker, the new registrar repairs this
                // by restarting the worker. An attached worker cannot be restarted, so report its end in a separate
                // call to the current registrar.
                self.remove(nodes, out, name, token, !is_attached);
                return tickets.into_iter().for_each(|ticket| out.reply(ticket, Answer::Done));
            }
            Phase::Frozen(Some(ticket)) => out.reply(ticket, Answer::Done),
            Phase::Attaching { ticket, .. } => out.reply(ticket, Answer::Lost(None)),
            Phase::Starting => self.answer_caller(out, name, token),
            _ => {}
        }
        self.call_registrar(nodes, out, &key(name, token));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl LocalRuns {
        pub(crate) fn is_empty(&self) -> bool {
            self.runs.iter().next().is_none() && self.callers.is_empty()
        }

        pub(crate) fn pending_calls(&self) -> usize {
            self.pending_calls.len()
        }

        pub(crate) fn origin(&self, name: &Name, token: u64) -> Option<Run> {
            self.runs.get(name, token).map(|local| local.origin)
        }

        pub(crate) fn has_registration(&self, name: &Name, origin: Run) -> bool {
            self.runs.iter().any(|(other, _, local)| other == name && local.origin == origin)
        }
    }
}
