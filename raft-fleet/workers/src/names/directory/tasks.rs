//! Tracks the operations in progress on the names that this node owns, and the requests that wait for these operations.
//! Such an operation is called a *task*: it starts, ends or moves the name's worker. A *run* is one execution of a
//! worker.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::{
    Answer, Call, EndReason, LocalRuns, Mode, NO_HOST, Name, Nodes, Outbox, PendingCall, ProcessId, Run, Slot, Ticket,
    Time,
};

/// The maximum number of requests that wait for one name. The limit is needed because requests stay queued even after
/// their callers time out. Further requests are refused, and their callers must retry.
const MAX_WAITING: usize = 1_024;
/// The delay before the first retry when a registered worker fails to start. The delay doubles with each retry, up to
/// [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

pub(super) type Request = (Ticket, ProcessId, Call);

#[derive(Debug)]
pub(super) enum Task {
    Starting { token: u64, ticket: Option<Ticket>, is_move: bool },
    Ending { run: Run, then: OnEnd },
    Moving,
}

/// The action to perform when a worker has ended.
#[derive(Debug)]
pub(super) enum OnEnd {
    Nothing,
    Reply(Ticket, Answer),
    /// Handle this request, which was waiting for the name to become free.
    Request(Request),
    /// Handle this request, which transfers the name from the ended worker to a worker that is already running. The
    /// removal of the old worker and the registration of the new worker are replicated as one change.
    Replace(Request),
}

#[derive(Debug)]
struct Busy {
    task: Task,
    waiting: Vec<Request>,
}

/// The current task of each name. A name with a task is *busy*, and other requests for the name wait.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    busy: HashMap<Name, Busy>,
    /// Runs that were ordered to end.
    ending: BTreeMap<(Name, Run), EndReason>,
    /// Registered names whose workers failed to start, each with the time of its next retry and its current backoff.
    failing: BTreeMap<Name, (Time, Duration)>,
}

impl Tasks {
    pub(super) fn get(&self, name: &str) -> Option<&Task> {
        self.busy.get(name).map(|busy| &busy.task)
    }

    pub(super) fn is_busy(&self, name: &str) -> bool {
        self.busy.contains_key(name)
    }

    /// Begins a task for the name, and replaces the current task if there is one. Waiting requests keep waiting.
    pub(super) fn begin(&mut self, name: &Name, task: Task) {
        let waiting = self.finish(name);
        self.busy.insert(name.clone(), Busy { task, waiting });
    }

    /// Ends the task for a name, and returns the requests that have waited for it.
    pub(super) fn finish(&mut self, name: &Name) -> Vec<Request> {
        self.busy.remove(name).map(|busy| busy.waiting).unwrap_or_default()
    }

    /// Queues a request for a busy name. Returns `false` if too many requests are already waiting.
    pub(super) fn wait(&mut self, name: &Name, request: Request) -> bool {
        let waiting = self.busy.get_mut(name).map(|busy| &mut busy.waiting);
        waiting.filter(|waiting| waiting.len() < MAX_WAITING).map(|waiting| waiting.push(request)).is_some()
    }

    /// The number of workers that are moving to this node.
    pub(super) fn moving(&self) -> usize {
        let is_move = |task: &Task| matches!(task, Task::Moving | Task::Starting { is_move: true, .. });
        self.busy.values().filter(|busy| is_move(&busy.task)).count()
    }

    /// Orders a run to end.
    pub(super) fn end(&mut self, mode: Mode, out: &mut Outbox, name: Name, run: Run, why: EndReason) {
        self.ending.insert((name.clone(), run), why);
        if mode == Mode::Consistent && !self.is_busy(&name) {
            self.begin(&name, Task::Ending { run, then: OnEnd::Nothing });
        }
        call(out, name, run, why);
    }

    pub(super) fn is_ending(&self, name: &Name, run: Run) -> bool {
        self.ending.contains_key(&(name.clone(), run))
    }

    /// Resends `Call::End` for each run that was ordered to end, unless the run's host (the node on which it runs) has
    /// already confirmed the end.
    pub(super) fn retry(&mut self, out: &mut Outbox) {
        self.ending.iter().for_each(|((name, run), why)| call(out, name.clone(), *run, *why));
    }

    /// Of the runs that were ordered to end, returns those whose hosts can no longer run workers.
    pub(super) fn gone(&self, nodes: &Nodes) -> Vec<(Name, Run)> {
        self.ending.keys().filter(|(_, run)| !nodes.may_act(run.host)).cloned().collect()
    }

    /// Records that a run has ended. If the name's task was waiting for this run to end, returns the task's next
    /// action. The name stays busy until `finish` is called.
    pub(super) fn ended(&mut self, mode: Mode, name: &Name, ended: Run) -> Option<OnEnd> {
        self.ending.remove(&(name.clone(), ended));
        let Task::Ending { run, then } = &mut self.busy.get_mut(name)?.task else { return None };
        if *run != ended {
            return None;
        }
        let first = (name.clone(), Run { token: 0, host: NO_HOST });
        let another = self.ending.range(first..).next().filter(|((other, _), _)| other == name);
        if let Some(((_, other), _)) = another.filter(|_| mode == Mode::Consistent) {
            *run = *other;
            return None;
        }
        Some(std::mem::replace(then, OnEnd::Nothing))
    }

    /// Records that the name's worker failed to start, and schedules a retry with exponential backoff.
    pub(super) fn fail(&mut self, name: &Name, now: Time) {
        let pause = self.failing.get(name).map_or(FIRST_PAUSE, |(_, last)| (2 * *last).min(LONGEST_PAUSE));
        self.failing.insert(name.clone(), (now + pause, pause));
    }

    pub(super) fn may_start(&self, name: &Name, now: Time) -> bool {
        self.failing.get(name).is_none_or(|(until, _)| *until <= now)
    }

    /// Returns the names whose backoff has expired, except for busy names.
    pub(super) fn due(&self, now: Time) -> Vec<Name> {
        self.failing.keys().filter(|name| self.may_start(name, now) && !self.is_busy(name)).cloned().collect()
    }

    /// Clears the name's backoff. Called when the worker is running, or when the name was freed.
    pub(super) fn recover(&mut self, name: &Name) {
        self.failing.remove(name);
    }

    /// Cancels the tasks for the names that this node no longer owns. Returns the requests that were waiting for these
    /// tasks.
    pub(super) fn close(&mut self, nodes: &Nodes, runs: &mut LocalRuns, out: &mut Outbox) -> Vec<Request> {
        let is_open = |name: &Name| nodes.is_open(Slot::of(name));
        self.ending.retain(|(name, _), _| is_open(name));
        self.failing.retain(|name, _| is_open(name));
        let mut closed: Vec<_> = self.busy.extract_if(|name, _| !is_open(name)).collect();
        // Sort by name, so that the result does not depend on the hash map's random order.
        closed.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        let mut waiting = Vec::new();
        for (name, busy) in closed {
            match busy.task {
                Task::Starting { token, ticket: Some(ticket), .. } => runs.keep_caller(out, &name, token, ticket),
                Task::Ending {
                    then: OnEnd::Reply(ticket, _) | OnEnd::Request((ticket, ..)) | OnEnd::Replace((ticket, ..)),
                    ..
                } => out.reply(ticket, Answer::Lost(None)),
                _ => {}
            }
            waiting.extend(busy.waiting);
        }
        waiting
    }

    /// Frees unused memory. The map can grow large when a node dies, because all of that node's names may become busy
    /// at the same time.
    pub(super) fn shrink(&mut self) {
        self.busy.shrink_to_fit();
    }
}

fn call(out: &mut Outbox, name: Name, run: Run, why: EndReason) {
    out.call(run.host, PendingCall::End(name.clone(), run), Call::End { name, run, why });
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Tasks {
        pub(crate) fn is_empty(&self) -> bool {
            self.busy.is_empty() && self.failing.is_empty()
        }

        pub(crate) fn in_flight(&self) -> usize {
            self.busy.len() + self.ending.len()
        }
    }
}
