//! The content that one agent must have, according to the manual.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::subject::{ARRIVAL, Action, BEAT, Reply, View, YEARLY, digest, hash, mixed, text};

/// An agent at one moment. Texts are stored as their hashes.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub stamp: u64,
    journal: Vec<u64>,
    note: Option<u64>,
    pub items: BTreeMap<u64, u64>,
    pub next_number: u64,
    entries: BTreeMap<u64, u64>,
    /// The timers that fire soon.
    reminders: BTreeSet<u64>,
    /// The timers that never fire, and [`BEAT`].
    toggled: BTreeSet<String>,
}

#[derive(Debug, Clone)]
pub struct Command {
    pub id: u64,
    pub secret: u64,
    pub action: Action,
}

/// An entry of the agent's history.
#[derive(Debug, Clone)]
struct Change {
    kind: Kind,
    /// `None` if the agent has ended.
    after: Option<State>,
}

/// The causes of a change that the model distinguishes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    Timer,
    Restore,
    Other,
}

#[derive(Debug, Default)]
pub struct Model {
    /// The changes that a read has confirmed, since the last erasure.
    history: Vec<Change>,
    /// The commands that have run, but that no read has confirmed yet.
    pub unread: VecDeque<(Command, Reply)>,
    /// The timers, calls and answers that must still arrive, each exactly once.
    pub awaited: BTreeSet<u64>,
}

/// An agent in a backup. The backup may also contain some of the awaited events.
#[derive(Debug, Clone)]
pub struct Saved {
    pub state: State,
    awaited: BTreeSet<u64>,
}

impl State {
    pub fn has_beat(&self) -> bool {
        self.toggled.contains(BEAT)
    }

    pub fn has_cron_timer(&self) -> bool {
        self.toggled.contains(YEARLY)
    }

    fn arrive(&mut self, event: u64) {
        self.journal.push(event);
        self.stamp = mixed(self.stamp, event);
        self.reminders.remove(&event);
    }

    pub fn act(&mut self, Command { id, secret, action }: &Command) -> Reply {
        self.arrive(*id);
        let text_hash = |seed, bytes: &u64| hash(&text(*secret, seed, *bytes));
        match action {
            Action::Note { bytes } => self.note = Some(text_hash(*id, bytes)),
            Action::Push { count, bytes } => {
                self.items.extend((0..*count).map(|at| (self.next_number + at, text_hash(id + at, bytes))));
                self.next_number += count;
            }
            Action::Remove { number } => drop(self.items.remove(number)),
            Action::KeepLast { count } => {
                self.items = self.items.iter().rev().take(*count as usize).map(|(key, text)| (*key, *text)).collect();
            }
            Action::Clear => self.items.clear(),
            Action::Put { key, bytes } => drop(self.entries.insert(*key, text_hash(*id, bytes))),
            Action::Delete { key } => drop(self.entries.remove(key)),
            Action::Remind { .. } | Action::DeliverLater { .. } => drop(self.reminders.insert(id + ARRIVAL)),
            Action::Toggle { name } => drop(self.toggled.remove(name) || self.toggled.insert(name.clone())),
            Action::Declare => drop(self.toggled.insert(BEAT.to_owned())),
            Action::Forget => (self.note, self.items, self.entries) = Default::default(),
            Action::Call { .. } | Action::Deliver => {}
            Action::Fail | Action::End | Action::Erase | Action::Leave { .. } => {
                unreachable!("no journal has {action:?}")
            }
        }
        Reply { stamp: self.stamp, secret: text(*secret, *id, 0) }
    }

    fn view(&self) -> View {
        let timers = BTreeSet::from_iter(self.reminders.iter().map(u64::to_string).chain(self.toggled.clone()));
        View {
            stamp: self.stamp,
            note: self.note.unwrap_or(hash("")),
            items: digest(self.items.clone().into_iter()),
            next_number: self.next_number,
            entries: digest(self.entries.clone().into_iter()),
            timers: timers.into_iter().collect(),
        }
    }
}

impl Model {
    pub fn state(&self) -> Option<&State> {
        self.history.last()?.after.as_ref()
    }

    /// Checks the answer to a linearizable read, and advances to its state.
    pub fn observe(&mut self, found: Option<&(Vec<u64>, View)>) -> Result<(), String> {
        let (journal, known) =
            (found.map_or(&[][..], |(journal, _)| journal), self.state().cloned().unwrap_or_default());
        let new = journal.strip_prefix(&known.journal[..]);
        for &event in new.ok_or_else(|| format!("its journal is {journal:?}, but was {:?}", known.journal))? {
            let mut state = self.state().cloned().unwrap_or_default();
            let kind = if state.reminders.contains(&event) { Kind::Timer } else { Kind::Other };
            if self.unread.front().is_some_and(|(command, _)| command.id == event) {
                let (command, reply) = self.unread.pop_front().unwrap();
                let expected = state.act(&command);
                if reply != expected {
                    return Err(format!("{command:?} has replied {reply:?}, not {expected:?}"));
                }
            } else if self.awaited.remove(&event) {
                state.arrive(event);
            } else {
                return Err(format!("the event {event} has run twice, or should not have run: {journal:?}"));
            }
            self.history.push(Change { kind, after: Some(state) });
        }
        if let Some((command, _)) = self.unread.front() {
            return Err(format!("the acknowledged {command:?} is missing: {journal:?}"));
        }
        let (found, expected) = (found.map(|(_, view)| view.clone()), self.state().map(State::view));
        if found == expected { Ok(()) } else { Err(format!("it has {found:?},\n instead of {expected:?}")) }
    }

    /// Checks the agent's history, which is given as the kind of each change, and the stamp after it. Afterwards, the
    /// model has the same number of changes.
    pub fn observe_history(&mut self, found: &[(Kind, Option<u64>)]) -> Result<(), String> {
        let summary = |change: &Change| (change.kind, change.after.as_ref().map(|state| state.stamp));
        let mut expected = VecDeque::from(std::mem::take(&mut self.history));
        for (at, found) in found.iter().enumerate() {
            // Each period of `BEAT` is a change that keeps the state.
            let state = self.state().filter(|state| state.has_beat() && *found == (Kind::Timer, Some(state.stamp)));
            if let after @ Some(_) = state.cloned() {
                if expected.front().map(summary) == Some(*found) {
                    expected.pop_front();
                }
                self.history.push(Change { kind: Kind::Timer, after });
                continue;
            }
            // Timers that are due together fire in one change.
            while expected.front().is_some_and(|next| next.kind == Kind::Timer && summary(next) != *found)
                && expected.get(1).is_some_and(|next| next.kind == Kind::Timer)
            {
                expected.pop_front();
            }
            // A retried restore may be recorded several times.
            let repeated = self.history.last().filter(|last| last.kind == Kind::Restore && summary(last) == *found);
            let next =
                if expected.front().map(summary) == Some(*found) { expected.pop_front() } else { repeated.cloned() };
            let next =
                next.ok_or_else(|| format!("change {at} is {found:?}, not {:?}", expected.front().map(summary)))?;
            self.history.push(next);
        }
        expected.front().map_or(Ok(()), |next| Err(format!("the change {:?} is missing", summary(next))))
    }

    pub fn end(&mut self) {
        self.push(None);
    }

    /// Leaves one change, unless the agent has ended.
    pub fn forget(&mut self) {
        self.history =
            Vec::from_iter(self.state().cloned().map(|state| Change { kind: Kind::Other, after: Some(state) }));
    }

    /// Undoes all changes but the first `kept`. All reminders must have fired, and they stay fired unless the rewind
    /// `refires`. A list never uses a number twice.
    pub fn rewind(&mut self, kept: usize, refires: bool) {
        let states = self.history[kept.saturating_sub(1)..].iter().filter_map(|change| change.after.as_ref());
        let next_number = states.map(|state| state.next_number).max().unwrap_or(0);
        let then = self.history[..kept].last().and_then(|change| change.after.clone());
        let reminders = then.as_ref().filter(|_| refires).map(|then| then.reminders.clone()).unwrap_or_default();
        self.awaited.extend(&reminders);
        self.push(then.map(|then| State { next_number, reminders, ..then }));
    }

    pub fn save(&self) -> Option<Saved> {
        Some(Saved { state: self.state()?.clone(), awaited: self.awaited.clone() })
    }

    /// Returns to a saved state. `found` is the restored agent, before its timers and effects continue.
    pub fn restore(&mut self, saved: &Saved, found: Option<&(Vec<u64>, View)>) -> Result<(), String> {
        let next_number = saved.state.next_number.max(self.state().map_or(0, |state| state.next_number));
        let mut restored = Self { awaited: saved.awaited.clone(), ..Self::default() };
        restored.push(Some(State { next_number, ..saved.state.clone() }));
        restored.observe(found)?;
        self.history.push(Change { kind: Kind::Restore, after: restored.state().cloned() });
        self.awaited = restored.awaited;
        Ok(())
    }

    fn push(&mut self, after: Option<State>) {
        self.history.push(Change { kind: Kind::Other, after });
    }
}
