//! Records which answers the callers got and which workers ran, and checks that the two records are consistent.
//!
//! A *run* is one start of a named worker on a node. A *registration* lasts until the name is freed, and can span
//! several runs. The ID of a registration is called `origin`. A name's *registrar* is the node that decides which
//! worker has the name. An *attached* worker is an existing task that has requested a name. Such a worker cannot be
//! restarted on another node. A *consistent* registry must never have two runs of one name at the same time.

use std::collections::{BTreeMap, BTreeSet};

use crate::names::directory::Mode;
use crate::names::run::{Name, ProcessId, Record, Run, Time};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// A caller got the answer that the registration succeeded.
    Live,
    /// A caller got the answer that the registration has ended.
    Ended,
    /// The registration may or may not exist.
    Open,
}

#[derive(Debug)]
pub(super) struct Ledger {
    mode: Mode,
    registered: BTreeMap<(Name, Run), State>,
    /// The names for which a request had an unknown outcome. Such a name may have a registration that no caller knows
    /// of.
    uncertain: BTreeSet<Name>,
    /// The current runs, with their start times.
    running: BTreeMap<(Name, Run), Time>,
    tokens: BTreeMap<Name, u64>,
    attached: BTreeSet<Run>,
    /// Whether names may be registered twice, because nodes cannot reach each other.
    pub(super) may_split: bool,
    pub(super) wrong: Option<String>,
}

impl Ledger {
    pub(super) fn new(mode: Mode) -> Self {
        let (registered, uncertain, running) = Default::default();
        Self {
            mode,
            registered,
            uncertain,
            running,
            tokens: BTreeMap::new(),
            attached: BTreeSet::new(),
            may_split: false,
            wrong: None,
        }
    }

    pub(super) fn fail(&mut self, what: String) {
        self.wrong.get_or_insert(what);
    }

    pub(super) fn registered(&mut self, name: &Name, origin: Run) {
        let others = self
            .registered
            .iter()
            .find(|((other, old), state)| other == name && *old != origin && **state == State::Live);
        // A second live registration of the same name is an error, except in two cases. It is allowed during a network
        // partition, unless the registry is consistent. It is also allowed if the first registration belongs to an
        // attached worker, because such a worker loses its name when its node is unreachable.
        if let Some(((_, old), _)) = others.filter(|((_, old), _)| !self.may_split && !self.attached.contains(old)) {
            self.wrong.get_or_insert(format!("{name} lost its registration {old:?}, and now has {origin:?}"));
        }
        // Keep an existing entry: the registration may have ended before its caller got the answer.
        self.registered.entry((name.clone(), origin)).or_insert(State::Live);
    }

    pub(super) fn unregistered(&mut self, name: &Name, origin: Run) {
        self.mark_all_uncertain(name);
        self.registered.insert((name.clone(), origin), State::Ended);
    }

    /// Records that another worker has taken over the name.
    pub(super) fn replaced(&mut self, name: &Name) {
        self.mark_all_uncertain(name);
    }

    /// Records that a caller got no answer to a request about the name.
    pub(super) fn unknown(&mut self, name: &Name) {
        self.uncertain.insert(name.clone());
        self.mark_all_uncertain(name);
    }

    fn mark_all_uncertain(&mut self, name: &Name) {
        let live = self.registered.iter_mut().filter(|((other, _), state)| other == name && **state == State::Live);
        live.for_each(|(_, state)| *state = State::Open);
    }

    /// Records that the registration may have ended, or may end soon.
    pub(super) fn mark_uncertain(&mut self, name: &Name, origin: Run) {
        let state = self.registered.entry((name.clone(), origin)).or_insert(State::Open);
        if *state == State::Live {
            *state = State::Open;
        }
    }

    /// Relaxes the checks after severe faults. A live registration may be lost if every node that remembers it has
    /// crashed or is cut off from the majority. An ended registration may reappear if a running node still remembers
    /// the registration, and no running node knows of its end.
    pub(super) fn allow_losses(
        &mut self,
        is_kept: impl Fn(&Name, Run) -> bool,
        is_remembered: impl Fn(&Name, Run) -> bool,
        is_known_to_end: impl Fn(&Name, Run) -> bool,
    ) {
        for ((name, origin), state) in &mut self.registered {
            let is_known = match state {
                State::Live => is_kept(name, *origin),
                State::Ended => is_known_to_end(name, *origin) || !is_remembered(name, *origin),
                State::Open => true,
            };
            if !is_known {
                *state = State::Open;
            }
        }
    }

    pub(super) fn begins(&mut self, name: &Name, run: Run, now: Time, counts: impl Fn(ProcessId) -> bool) {
        if self.mode == Mode::Consistent {
            let others = self.running.iter().filter(|((other, other_run), _)| other == name && *other_run != run);
            let other = others.map(|((_, run), since)| (*run, *since)).find(|(run, _)| counts(run.host));
            if let Some((other, since)) = other {
                self.fail(format!("{name} runs twice: {run:?}, and {other:?} since {since:?}"));
            }
            let last = self.tokens.insert(name.clone(), run.token).unwrap_or(0);
            if last > run.token {
                self.fail(format!("the token of {name} decreased from {last} to {}", run.token));
            }
        }
        self.running.insert((name.clone(), run), now);
    }

    /// Records that a worker has ended by itself. Its name becomes free, unless its node crashes before reporting the
    /// end.
    pub(super) fn finished(&mut self, name: &Name, origin: Run) {
        self.mark_uncertain(name, origin);
    }

    /// Records that the node of a run has crashed. If the worker was attached, its registration may be lost.
    pub(super) fn crashed_with(&mut self, name: &Name, run: Run) {
        if self.attached.contains(&run) {
            self.mark_uncertain(name, run);
        }
    }

    pub(super) fn attached(&mut self, run: Run) {
        self.attached.insert(run);
    }

    pub(super) fn ends(&mut self, name: &Name, run: Run) {
        self.running.remove(&(name.clone(), run));
    }

    pub(super) fn crashed(&mut self, host: ProcessId) {
        self.running.retain(|(_, run), _| run.host != host);
    }

    /// Called when a paused node resumes. In a consistent registry, checks that none of its workers also runs on
    /// another node.
    pub(super) fn resumed(&mut self, host: ProcessId, counts: impl Fn(ProcessId) -> bool) {
        if self.mode == Mode::Available {
            return;
        }
        let here: Vec<_> = self.running.keys().filter(|(_, run)| run.host == host).cloned().collect();
        for (name, run) in here {
            let mut others = self.running.keys().filter(|(other, other_run)| *other == name && *other_run != run);
            if let Some((_, other)) = others.find(|(_, other)| counts(other.host)) {
                self.fail(format!("{name} runs twice after a pause: {run:?} and {other:?}"));
            }
        }
    }

    /// Checks that the registrar's record of the name matches both the current runs and the answers that callers got.
    /// Call this only after all faults have healed.
    pub(super) fn check(&mut self, name: &Name, record: Option<&Record>) {
        let runs: Vec<Run> = self.running.keys().filter(|(other, _)| other == name).map(|(_, run)| *run).collect();
        let expected: Vec<Run> = record.map(|record| record.run).into_iter().collect();
        if runs != expected {
            self.fail(format!("{name}: the registrar has the record {record:?}, but the current runs are {runs:?}"));
        }
        let is_uncertain = self.uncertain.remove(name);
        let state = record.map(|record| self.registered.get(&(name.clone(), record.origin)).copied());
        match (state, record) {
            (Some(Some(State::Ended)), _) => self.fail(format!("{name} was unregistered, and is back: {record:?}")),
            (Some(None), _) if !is_uncertain => self.fail(format!("{name} was never registered: {record:?}")),
            (None, _) => {
                let live = self.registered.iter().find(|((other, _), state)| other == name && **state == State::Live);
                if let Some(((_, origin), _)) = live {
                    self.fail(format!("{name} was registered as {origin:?}, but is lost"));
                }
            }
            _ => {}
        }
        // From now on, the registration in the registrar's record counts as live, and all other registrations of the
        // name count as ended.
        self.registered.iter_mut().filter(|((other, _), _)| other == name).for_each(|(_, state)| *state = State::Ended);
        if let Some(record) = record {
            self.registered.insert((name.clone(), record.origin), State::Live);
        }
    }
}
