//! Handles the requests for the names that this node owns. The owner of a name is called its *registrar*.
//!
//! Each name hashes to a *slot*, which is *open* while this node may serve requests for it. Two other nodes keep
//! *copies* (replicas) of the slot, and get each change before it takes effect. A *run* is one execution of a worker,
//! identified by its *host* (the node on which it runs) and by an increasing number called a *token*. An *attached*
//! worker is an existing task that has requested a name. No node can restart such a worker.
//!
//! A *registration* gives a name to a worker. It lasts until the name is freed, can span several runs, and also has a
//! token. A slot keeps a *record* of each current registration. To recognize ended registrations, the slot also keeps a
//! *history*. Each registration originates in one process, and the history stores one token per process. For example,
//! suppose that a process's registrations with the tokens 3 and 7 have ended. The history stores only the highest
//! token, 7. It then *covers* all of that process's registrations with tokens up to 7. A covered registration is still
//! current if the slot has a record of it. Otherwise it counts as ended.

use std::slice;

use super::replication::OnCopied;
use super::tasks::OnEnd;
use super::{
    Answer, Bytes, Call, Directory, EndReason, Mode, NO_HOST, Name, Record, Request, Run, Slot, SlotState, Task, Ticket,
};

/// The maximum number of requests that wait for slots to open.
const MAX_PARKED: usize = 65_536;
/// The maximum number of names in one answer to `Call::Names`.
const MAX_NAMES: usize = 4_096;
/// The maximum size of one answer to `Call::Names`.
const MAX_NAMES_BYTES: usize = 256 << 10;

impl Directory {
    pub(super) fn request(&mut self, (ticket, from, call): Request) {
        let (Call::Register { name, .. }
        | Call::Attach { name, .. }
        | Call::Find { name }
        | Call::Unregister { name }
        | Call::Watch { name, .. }
        | Call::Over { name, .. }) = &call
        else {
            return self.list_names((ticket, from, call));
        };
        let (name, slot) = (name.clone(), Slot::of(name));
        let elsewhere = Answer::Elsewhere { revision: self.nodes.revision() };
        if !self.nodes.is_active {
            return self.out.reply(ticket, Answer::CutOff);
        }
        if self.nodes.registrar(slot) != Some(self.nodes.here) || self.parked.len() >= MAX_PARKED {
            return self.out.reply(ticket, elsewhere);
        }
        if !self.nodes.is_open(slot) {
            return self.parked.push((ticket, from, call));
        }
        if self.nodes.is_behind() {
            return self.out.reply(ticket, elsewhere);
        }
        if self.unreconciled.contains(&slot) {
            self.reconcile_now(slot);
        }
        if let Call::Watch { known, .. } = call {
            if !self.watchers.add(self.nodes.now, ticket, name, known) {
                self.out.reply(ticket, elsewhere);
            }
            return;
        }
        if self.tasks.is_busy(&name) {
            if !self.tasks.wait(&name, (ticket, from, call)) {
                self.out.reply(ticket, elsewhere);
            }
            return;
        }
        let record = self.states.record(&name).cloned();
        let living = record.clone().filter(|record| self.reserves_name(record));
        let answer = match (call, living) {
            (Call::Find { .. }, living) => Answer::Found(living.map(|record| record.run)),
            (Call::Register { args, .. }, None) => return self.start(name, None, args, None, Some(ticket)),
            (Call::Attach { run, .. }, None) => match self.register_attached(&name, run, ticket) {
                Some(refusal) => refusal,
                None => return,
            },
            (Call::Attach { run, .. }, Some(record)) if record.run == run => Answer::Registered(run),
            // The call's token is old, so the call may have been delayed until after its sender timed out. A newer
            // worker may have the name by now, and must not be replaced. So reject the call. A sender that is still
            // waiting retries with a higher token.
            (Call::Attach { run, replace: true, .. }, Some(_)) if run.token <= self.states.version(slot) => {
                Answer::TooLow { above: self.nodes.clock() }
            }
            // End the old attached worker without waiting for the copies to store the change. This is safe, because no
            // node would restart an attached worker from a stale copy.
            (call @ Call::Attach { replace: true, .. }, Some(Record { run, args: None, .. })) => {
                let then = OnEnd::Replace((ticket, from, call));
                self.tasks.begin(&name, Task::Ending { run, then });
                return self.order_end(name, run, EndReason::Replaced);
            }
            (call @ Call::Attach { replace: true, .. }, Some(record)) => {
                return self.unregister(&name, record.run, EndReason::Replaced, OnEnd::Request((ticket, from, call)));
            }
            (Call::Register { .. } | Call::Attach { .. }, Some(record)) => Answer::Taken(record.run),
            (Call::Unregister { .. }, living) => {
                let answer = Answer::Unregistered(record.as_ref().map(|record| record.origin));
                match (living, record) {
                    (Some(Record { run, .. }), _) => {
                        return self.unregister(&name, run, EndReason::Unregistered, OnEnd::Reply(ticket, answer));
                    }
                    (None, Some(_)) => return self.remove(&name, Some(OnCopied::Reply(ticket, answer))),
                    (None, None) => answer,
                }
            }
            (Call::Over { record: over, again, .. }, _) => match record.filter(|record| record.origin == over.origin) {
                Some(record) if record.run == over.run && !again => {
                    return self.remove(&name, Some(OnCopied::Reply(ticket, Answer::Done)));
                }
                // The worker has ended permanently, but this node learned that too late and has already restarted the
                // worker. End the new run, too.
                Some(record) if !again => {
                    self.unregister(&name, record.run, EndReason::Conflict, OnEnd::Nothing);
                    return self.request((ticket, from, Call::Over { name, record: over, again }));
                }
                Some(record) if record.run == over.run => {
                    self.out.reply(ticket, Answer::Done);
                    return self.restart_missing(name, record);
                }
                None if !again && !self.states.get(slot).is_some_and(|state| state.history.knows(over.origin)) => {
                    // Add the ended registration to the history, because another node may still have its record and
                    // send it here later. But first wait until the worker's host has reported its own records. The new
                    // history entry also covers that host's earlier registrations, which would wrongly count as ended
                    // if their records were missing.
                    if !self.inquiry.has_reported(&self.nodes, from) {
                        return self.out.reply(ticket, elsewhere);
                    }
                    self.states.get_or_insert_with(slot, SlotState::default).history.add(over.origin);
                    return self.commit(slot, &[], Some(OnCopied::Reply(ticket, Answer::Done)));
                }
                _ => Answer::Done,
            },
            _ => return,
        };
        self.out.reply(ticket, answer);
    }

    /// Gives a free name to a worker that is already running. Returns `None` on success, or else the answer that
    /// refuses the request.
    fn register_attached(&mut self, name: &Name, run: Run, ticket: Ticket) -> Option<Answer> {
        if !self.nodes.may_act(run.host) {
            // The worker's host is not in this node's list of reachable nodes yet.
            return Some(Answer::Elsewhere { revision: self.nodes.revision() });
        }
        if run.token <= self.states.version(Slot::of(name)) {
            return Some(Answer::TooLow { above: self.nodes.clock() });
        }
        self.nodes.advance_clock(run.token);
        let then = OnCopied::Reply(ticket, Answer::Registered(run));
        self.put(name.clone(), Record { origin: run, run, args: None }, EndReason::Conflict, Some(then));
        None
    }

    /// Whether a record still reserves its name. The record of a restartable worker always does, even while the worker
    /// waits for its restart. The record of an attached worker reserves the name only while the worker's host is
    /// allowed to run workers.
    fn reserves_name(&self, record: &Record) -> bool {
        record.args.is_some() || self.nodes.may_act(record.run.host)
    }

    /// Issues a token for a new run in this slot. The token is greater than the tokens of all earlier runs.
    pub(crate) fn next_token(&mut self, slot: Slot) -> u64 {
        self.nodes.next_token(self.states.version(slot))
    }

    /// Issues a token if the name has no worker, and none is starting. The name's next run gets a greater one.
    pub(crate) fn token_if_free(&mut self, name: &Name) -> Option<u64> {
        (self.states.record(name).is_none() && !self.tasks.is_busy(name)).then(|| self.next_token(Slot::of(name)))
    }

    fn start(
        &mut self,
        name: Name,
        former: Option<&Record>,
        args: Bytes,
        state: Option<Bytes>,
        ticket: Option<Ticket>,
    ) {
        let run = Run { token: self.next_token(Slot::of(&name)), host: self.nodes.here };
        self.tasks.begin(&name, Task::Starting { token: run.token, ticket, is_move: state.is_some() });
        let record = Record { origin: former.map_or(run, |former| former.origin), run, args: Some(args) };
        self.runs.start(&mut self.out, name, record, state, former.map(|former| former.run.token));
    }

    /// Starts a new run of a worker on this node. If the worker is moving here, `state` is the state of its previous
    /// run. An attached worker cannot be restarted, so its name is freed instead.
    pub(super) fn restart(&mut self, name: Name, record: Record, state: Option<Bytes>) {
        match record.args.clone() {
            // The worker may be running on another node. `retry_starts` checks again when this node has caught up.
            Some(_) if state.is_none() && self.nodes.is_behind() => self.tasks.fail(&name, self.nodes.now),
            Some(args) => self.start(name, Some(&record), args, state, None),
            None => self.remove(&name, None),
        }
    }

    /// Restarts a worker that is missing from its recorded host. First sets the record's host to `NO_HOST`, so that the
    /// worker is still known to be missing if the start fails.
    pub(super) fn restart_missing(&mut self, name: Name, record: Record) {
        let state = self.states.get_mut(Slot::of(&name));
        if let Some(record) = state.and_then(|state| state.records.get_mut(&name)) {
            record.run.host = NO_HOST;
        }
        self.restart(name, record, None);
    }

    /// Marks the name's current `Task` (the start, end or move of its worker) as finished. Then handles the request
    /// `first`, if given, followed by the requests that waited for the task.
    pub(super) fn free(&mut self, name: &Name, first: Option<Request>) {
        let waiting = self.tasks.finish(name);
        // Check whether the worker must be restarted or moved. Skip this check if the worker has just started on this
        // node, or was just attached on another node.
        let is_healthy = |Record { run, args, .. }: &&Record| {
            let is_here = run.host == self.nodes.here;
            if is_here { self.runs.contains(name, *run) } else { args.is_none() && self.nodes.may_act(run.host) }
        };
        if let Some(record) = self.states.record(name).filter(|record| !is_healthy(record)).cloned() {
            self.reconcile_name(name.clone(), record);
        }
        self.watchers.changed(name);
        first.into_iter().chain(waiting).for_each(|request| self.request(request));
    }

    /// Handles the outcome of a worker's start on this node. Returns whether this node, as the registrar, was still
    /// waiting for this start.
    pub(super) fn has_started(&mut self, name: &Name, mut record: Record, result: Result<(), Name>) -> bool {
        let (slot, run) = (Slot::of(name), record.run);
        let Some(&Task::Starting { token, ticket, is_move }) = self.tasks.get(name) else { return false };
        if token != run.token {
            return false;
        }
        if self.nodes.mode == Mode::Available
            && result.is_ok()
            && let Some(winner) = self.states.record(name).map(|known| known.run).filter(|known| *known > run)
        {
            // The start has outlasted a partition, during which the majority started its own worker.
            self.nodes.advance_clock(winner.token);
            if let Some(ticket) = ticket {
                self.out.reply(ticket, Answer::Taken(winner));
            }
            self.end_run(name.clone(), run, EndReason::Conflict);
            self.free(name, None);
            return true;
        }
        match result {
            Ok(()) => {
                let then = ticket.map(|ticket| OnCopied::Reply(ticket, Answer::Registered(run)));
                // The previous run may still exist on a node that only seemed to be dead. `put` ends that previous run,
                // with `why` as the reason.
                let why = if is_move { EndReason::Moved } else { EndReason::Conflict };
                if record.origin == run {
                    // Give the registration a fresh token. While the worker was starting, another name in this slot may
                    // have been registered and freed again, with a higher token. The history then covers this
                    // registration's original token, too. With that token, the registration would count as ended on a
                    // node that has the history but has not received the new record.
                    record.origin.token = self.next_token(slot);
                    self.runs.set_origin(name, token, record.origin);
                }
                self.tasks.recover(name);
                self.moves.arrived(usize::from(is_move));
                self.put(name.clone(), record, why, then);
                self.free(name, None);
            }
            Err(reason) => {
                if is_move {
                    // The worker continues on its former node.
                    self.moves.failed(name.clone(), self.nodes.now);
                } else if self.states.record(name).is_some_and(|old| old.origin == record.origin) {
                    self.tasks.fail(name, self.nodes.now);
                }
                if let Some(ticket) = ticket {
                    self.out.reply(ticket, Answer::StartFailed(reason));
                }
                self.free(name, None);
            }
        }
        true
    }

    /// Records the name's new worker, and ends the previous worker if it is still running.
    fn put(&mut self, name: Name, record: Record, why: EndReason, then: Option<OnCopied>) {
        let slot = Slot::of(&name);
        let old = self.states.get_or_insert_with(slot, SlotState::default).put(name.clone(), record);
        self.commit(slot, slice::from_ref(&name), then);
        if let Some(old) = old {
            self.end_run(name, old.run, why);
        }
    }

    fn remove(&mut self, name: &Name, then: Option<OnCopied>) {
        let slot = Slot::of(name);
        self.states.get_mut(slot).and_then(|state| state.remove(name));
        self.moves.remove(name);
        self.tasks.recover(name);
        self.commit(slot, slice::from_ref(name), then);
    }

    /// Unregisters a run's name. First the copies store the change, then the worker ends, and only then can another
    /// worker get the name.
    fn unregister(&mut self, name: &Name, run: Run, why: EndReason, then: OnEnd) {
        self.tasks.begin(name, Task::Ending { run, then });
        self.remove(name, Some(OnCopied::End(name.clone(), run, why)));
    }

    /// Gives a slot a new version, and replicates the records of `names` to the slot's copies.
    pub(super) fn commit(&mut self, slot: Slot, names: &[Name], then: Option<OnCopied>) {
        names.iter().for_each(|name| self.watchers.changed(name));
        let version = self.next_token(slot);
        if let Some(state) = self.states.get_mut(slot) {
            state.version = version;
        }
        self.replication.change(&self.nodes, slot, version, names, then);
        self.replicate(slot);
    }

    pub(super) fn replicate(&mut self, slot: Slot) {
        let done = self.replication.replicate(&self.nodes, &self.states, slot);
        self.copied(done);
    }

    /// Performs the actions that were waiting for the copies to store a change.
    pub(super) fn copied(&mut self, done: Vec<OnCopied>) {
        for then in done {
            match then {
                OnCopied::Reply(ticket, answer) => self.out.reply(ticket, answer),
                OnCopied::End(name, run, why) => {
                    self.end_run(name.clone(), run, why);
                    if !self.tasks.is_ending(&name, run) {
                        self.has_ended(&name, run);
                    }
                }
            }
        }
    }

    /// Ends a run that has lost its name. Does nothing if the run's host can no longer run workers.
    fn end_run(&mut self, name: Name, run: Run, why: EndReason) {
        if self.states.record(&name).is_none_or(|record| record.run != run) && self.nodes.may_act(run.host) {
            self.order_end(name, run, why);
        }
    }

    /// Orders a run to end. If the run's host can no longer run workers, treats the run as already ended.
    fn order_end(&mut self, name: Name, run: Run, why: EndReason) {
        if !self.nodes.may_act(run.host) {
            return self.has_ended(&name, run);
        }
        self.tasks.end(self.nodes.mode, &mut self.out, name, run, why);
    }

    /// Ends the runs that have lost their names in open slots.
    pub(super) fn end_lost(&mut self) {
        for (name, run) in self.inquiry.take_lost(&self.nodes) {
            // Skip a run that is already ending, so that it keeps its original stop reason.
            if !matches!(self.tasks.get(&name), Some(Task::Ending { run: ending, .. }) if *ending == run) {
                self.end_run(name, run, EndReason::Conflict);
            }
        }
    }

    /// Restarts a worker whose run got its name back after it was ordered to end. A late report can cause this (see
    /// [`SlotState::merge`]). If the name is busy, the restart follows when its task has finished.
    fn restart_reinstated(&mut self, name: &Name, ended: Run) {
        let slot = Slot::of(name);
        let state = self.states.get_mut(slot).filter(|_| self.nodes.is_open(slot));
        let record = state.and_then(|state| state.records.get_mut(name));
        let Some(record) = record.filter(|record| record.run == ended && record.args.is_some()) else { return };
        record.run.host = NO_HOST;
        if !self.tasks.is_busy(name) {
            let record = record.clone();
            self.reconcile_name(name.clone(), record);
        }
    }

    pub(super) fn has_ended(&mut self, name: &Name, ended: Run) {
        self.inquiry.has_ended(ended);
        self.restart_reinstated(name, ended);
        let Some(then) = self.tasks.ended(self.nodes.mode, name, ended) else { return };
        let mut next = None;
        match then {
            OnEnd::Nothing => {}
            OnEnd::Reply(ticket, answer) => self.out.reply(ticket, answer),
            OnEnd::Replace((ticket, _, Call::Attach { run, .. }))
                if self.states.record(name).is_some_and(|record| record.run == ended) =>
            {
                self.states.get_mut(Slot::of(name)).and_then(|state| state.remove(name));
                if let Some(refusal) = self.register_attached(name, run, ticket) {
                    self.out.reply(ticket, refusal);
                    self.remove(name, None);
                }
            }
            OnEnd::Request(request) | OnEnd::Replace(request) => next = Some(request),
        }
        self.free(name, next);
    }

    /// Cancels the pending work in the slots that this node no longer owns.
    pub(super) fn close_slots(&mut self) {
        self.parked.extend(self.tasks.close(&self.nodes, &mut self.runs, &mut self.out));
        self.replication.close(&self.nodes, &mut self.out);
        self.moves.close(&self.nodes);
        self.watchers.all_changed();
        // Retry the parked requests, which are those that wait for a slot to open. A request is refused if another node
        // now owns its slot.
        std::mem::take(&mut self.parked).into_iter().for_each(|request| self.request(request));
    }

    /// Answers the watchers, which are callers that wait for a name to change. A watcher gets its answer if the name's
    /// run differs from the one that it last saw, or if the name has moved to another registrar. Also answers the
    /// watchers that have timed out.
    pub(super) fn answer_watchers(&mut self) {
        for name in self.watchers.take_changed() {
            let answer = if !self.nodes.is_open(Slot::of(&name)) {
                Answer::Elsewhere { revision: self.nodes.revision() }
            } else if self.tasks.is_busy(&name) {
                // The name is checked again when its task has ended.
                continue;
            } else {
                self.found(&name)
            };
            let watchers = self.watchers.of(&name).filter(|(_, known)| answer != Answer::Found(*known));
            for ticket in watchers.map(|(ticket, _)| ticket).collect::<Vec<_>>() {
                self.watchers.remove(&name, ticket);
                self.out.reply(ticket, answer.clone());
            }
        }
        while let Some((name, ticket)) = self.watchers.take_late(self.nodes.now) {
            let answer = self.found(&name);
            self.out.reply(ticket, answer);
        }
    }

    fn found(&self, name: &Name) -> Answer {
        Answer::Found(self.states.record(name).filter(|record| self.reserves_name(record)).map(|record| record.run))
    }

    /// Returns the name's current run if this node can answer locally. That is the case if this node owns the name. It
    /// is also the case if this node has a copy of the name's slot, and the copy has every change that the registrar
    /// has acknowledged. On `None`, the caller must ask the registrar.
    pub(crate) fn known_run(&self, name: &str) -> Option<Run> {
        let (slot, view) = (Slot::of(name), self.nodes.view()?);
        let run = self.states.record(name)?.run;
        let is_connected = || view.registrar(slot).is_some_and(|registrar| !self.nodes.is_silent(registrar));
        let is_sure = self.nodes.is_active
            && view.is_reachable(run.host)
            && !self.tasks.is_busy(name)
            && (self.nodes.is_open(slot) || (self.received.is_current(slot) && is_connected()));
        is_sure.then_some(run)
    }

    fn list_names(&mut self, request: Request) {
        let (ticket, _, Call::Names { after, limit }) = &request else { return };
        let answer = if !self.nodes.is_active {
            Answer::CutOff
        } else if self.nodes.view().is_none() || self.parked.len() >= MAX_PARKED {
            Answer::Elsewhere { revision: self.nodes.revision() }
        } else if !self.nodes.is_settled() {
            return self.parked.push(request);
        } else {
            let (names, has_more) = self.names(after.as_ref(), usize::try_from(*limit).unwrap_or(usize::MAX));
            Answer::Names { names, has_more }
        };
        self.out.reply(*ticket, answer);
    }

    /// Returns one page of the names that this node owns, starting after the name `after`, and whether more names
    /// follow. The page is empty only if no names are left.
    pub(crate) fn names(&self, after: Option<&Name>, limit: usize) -> (Vec<(Name, Run)>, bool) {
        let first = after.map_or(Slot(0), |name| Slot::of(name));
        let (limit, mut names, mut bytes) = (limit.clamp(1, MAX_NAMES), Vec::new(), 0);
        for (slot, state) in self.states.iter_from(first).filter(|(slot, _)| self.nodes.is_open(*slot)) {
            let after = after.filter(|_| slot == first);
            let records = state.records.by_name().filter(|(name, _)| after.is_none_or(|after| *name > after));
            for (name, record) in records.filter(|(_, record)| self.reserves_name(record)) {
                bytes += name.len() + size_of::<(Name, Run)>();
                if names.len() == limit || (bytes > MAX_NAMES_BYTES && !names.is_empty()) {
                    return (names, true);
                }
                names.push((name.clone(), record.run));
            }
        }
        (names, false)
    }
}
