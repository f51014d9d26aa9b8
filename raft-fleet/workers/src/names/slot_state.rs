//! The state that one node stores for one slot, and the rule that merges two nodes' states of the same slot.
//!
//! A *slot* is a hash bucket of names. A *run* is one execution of a named worker on a node. A *registration* gives a
//! name to a worker. It lasts until the name is freed, and can span several runs. A slot has a *record* for each
//! current registration, and a *history* from which it can tell which registrations have ended.

use super::by_slot::BySlot;
use super::history::History;
use super::records::Records;
use super::run::{Name, Record, Run};
use super::slots::Slot;

wire! {
    /// The names of a slot, and the registrations that have ended.
    #[derive(Default, Eq)]
    pub(crate) struct SlotState {
        /// The slot's version. Each change to the slot sets it to a higher number.
        pub(crate) version: u64,
        pub(crate) history: History,
        #[cfg_attr(feature = "fleet", rkyv(with = super::records::sent::AsList))]
        pub(crate) records: Records,
    }
}

/// The changes that result from merging another node's state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Merged {
    pub(crate) changed: Vec<Name>,
    /// Runs that must end.
    pub(crate) lost: Vec<(Name, Run)>,
    /// Registrations that have lost their names to other registrations.
    ended: Vec<Run>,
}

impl SlotState {
    /// Records which worker has the name now, and returns the previous record. If the previous record belongs to a
    /// different registration, marks that registration as ended.
    pub(crate) fn put(&mut self, name: Name, record: Record) -> Option<Record> {
        let origin = record.origin;
        let old = self.records.insert(name, record)?;
        if old.origin != origin {
            self.history.add(old.origin);
        }
        Some(old)
    }

    /// Ends a registration.
    pub(crate) fn remove(&mut self, name: &str) -> Option<Record> {
        let record = self.records.remove(name)?;
        self.history.add(record.origin);
        Some(record)
    }

    /// Merges the state of another node. Both nodes get the same result if they merge each other's states. If both
    /// states have a record of a name, one of the two records remains.
    ///
    /// Each state may count the other's registration as ended. For example, registration A loses against B on one node.
    /// Meanwhile, another node restarts A's worker with a higher token, so B loses against A there. Following both
    /// histories would free a name that no caller has unregistered. So in this case, the greater run keeps the name.
    pub(crate) fn merge(&mut self, other: &SlotState) -> Merged {
        let mut merged = Merged::default();
        let mut reinstated = Vec::new();
        self.records.retain(|name, ours| {
            let stays = match other.records.get(name) {
                _ if !other.history.knows(ours.origin) => true,
                Some(theirs) if theirs.origin == ours.origin => true,
                Some(theirs) if self.history.knows(theirs.origin) => {
                    reinstated.extend((theirs.run > ours.run).then(|| (name.clone(), theirs.clone())));
                    ours.run >= theirs.run
                }
                _ => false,
            };
            if !stays {
                merged.changed.push(name.clone());
                merged.lost.push((name.clone(), ours.run));
            }
            stays
        });
        self.records.append(reinstated.into_iter().collect());
        for (name, record) in other.records.iter() {
            self.claim(name, record, &mut merged);
        }
        self.history.merge(&other.history);
        self.version = self.version.max(other.version);
        self.record_ended(&mut merged);
        merged
    }

    /// Marks the registrations that have lost their names as ended, by adding them to the history. Call this only after
    /// [`Self::claim`] has merged all records of a node's report.
    ///
    /// The order matters, because a history entry also applies to all earlier registrations of the same process. Each
    /// of them counts as ended unless the slot has its record. So adding the entry too early could end registrations
    /// whose records have not been merged yet.
    pub(crate) fn record_ended(&mut self, merged: &mut Merged) {
        merged.ended.drain(..).for_each(|origin| self.history.add(origin));
    }

    /// Merges one record that another node has reported. If the name already has a record, the record with the greater
    /// `Run` (by token, then by host) wins.
    pub(crate) fn claim(&mut self, name: &Name, theirs: &Record, merged: &mut Merged) {
        let ours = self.records.get(name);
        let is_same = ours.is_some_and(|ours| ours.origin == theirs.origin);
        if !is_same && self.history.knows(theirs.origin) {
            merged.lost.push((name.clone(), theirs.run));
            return;
        }
        let (winner, loser) = match ours {
            Some(ours) if ours.run == theirs.run => return,
            Some(ours) if ours.run > theirs.run => (ours, Some(theirs)),
            ours => (theirs, ours),
        };
        if let Some(loser) = loser {
            merged.lost.push((name.clone(), loser.run));
            merged.ended.extend((!is_same).then_some(loser.origin));
        }
        if winner != theirs {
            return;
        }
        merged.changed.push(name.clone());
        self.records.insert(name.clone(), theirs.clone());
    }
}

/// The state of each slot.
pub(crate) type States = BySlot<SlotState>;

impl States {
    pub(crate) fn record(&self, name: &str) -> Option<&Record> {
        self.get(Slot::of(name))?.records.get(name)
    }

    pub(crate) fn version(&self, slot: Slot) -> u64 {
        self.get(slot).map_or(0, |state| state.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::run::ProcessId;

    fn run(node_id: u64, token: u64) -> Run {
        Run { token, host: ProcessId { node_id, boot: 1 } }
    }

    /// A record of the registration `origin` with the current run `run`.
    fn record(origin: Run, run: Run) -> Record {
        Record { origin, run, args: None }
    }

    fn state(records: &[(&str, Run, Run)], ended: &[Run]) -> SlotState {
        let mut state = SlotState::default();
        for (name, origin, run) in records {
            state.records.insert((*name).into(), record(*origin, *run));
        }
        ended.iter().for_each(|origin| state.history.add(*origin));
        state
    }

    #[test]
    fn two_sides_of_a_split_end_with_the_same_names() {
        let (old, other, newer) = (run(1, 1), run(1, 2), run(2, 9));
        let rows = [
            ("registered there", state(&[], &[]), state(&[("a", old, old)], &[]), Some(old)),
            ("unregistered there", state(&[("a", old, old)], &[]), state(&[], &[old]), None),
            ("started again there", state(&[("a", old, old)], &[]), state(&[("a", old, newer)], &[]), Some(newer)),
            ("started again there, unregistered here", state(&[], &[old]), state(&[("a", old, newer)], &[]), None),
            ("registered on both", state(&[("a", other, other)], &[]), state(&[("a", newer, newer)], &[]), Some(newer)),
            (
                "registered again here",
                state(&[("a", other, other)], &[old]),
                state(&[("a", old, newer)], &[]),
                Some(other),
            ),
        ];
        for (what, one, two, expected) in rows {
            let (mut here, mut there) = (one.clone(), two.clone());
            here.merge(&two);
            there.merge(&one);
            assert_eq!(here, there, "{what}");
            assert_eq!(here.records.get("a").map(|record| record.run), expected, "{what}");
            here.merge(&two);
            assert_eq!(here, there, "{what}: twice");
        }
    }

    #[test]
    fn no_order_of_merges_loses_a_name_that_was_registered_twice() {
        // The first registration has two runs. One is older than the second registration's run, and one is newer.
        let (first, second, restarted) = (run(3, 46), run(1, 49), run(4, 50));
        let records = [(first, first), (second, second), (first, restarted)];
        let mut reachable = records.map(|(origin, run)| state(&[("a", origin, run)], &[])).to_vec();
        let mut next = 0;
        while let Some(one) = reachable.get(next).cloned() {
            for two in reachable.clone() {
                let (mut here, mut there) = (one.clone(), two.clone());
                let merged = here.merge(&two);
                there.merge(&one);
                assert_eq!(here, there);
                let winner = here.records.get("a").unwrap_or_else(|| panic!("lost by {one:?} and {two:?}")).run;
                for run in [&one, &two].map(|state| state.records.get("a").unwrap().run) {
                    assert_eq!(merged.lost.contains(&("a".into(), run)), run != winner);
                }
                if !reachable.contains(&here) {
                    reachable.push(here);
                }
            }
            next += 1;
        }
    }

    #[test]
    fn of_two_workers_with_the_same_name_one_must_end() {
        let (ours, theirs) = (run(1, 5), run(2, 6));
        let mut state = state(&[("a", ours, ours)], &[]);
        let mut merged = Merged::default();
        state.claim(&"a".into(), &record(theirs, theirs), &mut merged);
        assert_eq!(merged, Merged { changed: vec!["a".into()], lost: vec![("a".into(), ours)], ended: vec![ours] });
        let mut merged = Merged::default();
        state.claim(&"a".into(), &record(ours, ours), &mut merged);
        assert_eq!(
            merged,
            Merged { changed: vec![], lost: vec![("a".into(), ours)], ended: vec![ours] },
            "the same run loses if the claims come in the opposite order"
        );
    }
}
