//! Distinguishes registrations that have ended from registrations that a node has never seen. A registration gives a
//! name to a worker, and ends when the name is freed. After a network partition, one side may have the record of a
//! registration while the other side does not. There are two possible reasons. If the other side has never seen the
//! registration, a merge of the two sides must keep the record. If the other side has seen the registration end, the
//! merge must drop the record.
//!
//! Each registration originates in one process, and each process numbers its registrations in increasing order. A slot
//! (a hash bucket of names) records a process's registrations in that same order. So a slot's *history* needs only one
//! number per process: the highest number among the process's ended registrations. All of the process's registrations
//! up to this number count as *known*. If the slot has no record of a known registration, that registration has ended.

use std::collections::BTreeMap;

use super::run::{ProcessId, Run};

/// The maximum number of departed processes that the history remembers. A process has departed if it is no longer in
/// the list of nodes. Its entry is still useful, because a node that was cut off by a partition may have records of its
/// ended registrations. Above this limit, the processes with the oldest registrations are forgotten.
const MAX_GONE: usize = 16;

wire! {
    /// For each process, the highest number among its ended registrations.
    #[derive(Default, Eq)]
    pub(crate) struct History {
        #[cfg_attr(feature = "fleet", rkyv(with = raft_fleet::rafted_value::rkyv::with::AsVec))]
        ended: BTreeMap<ProcessId, u64>,
    }
}

impl History {
    /// Whether a registration is known. A known registration without a record has ended.
    pub(crate) fn knows(&self, origin: Run) -> bool {
        self.ended.get(&origin.host).is_some_and(|last| origin.token <= *last)
    }

    pub(crate) fn add(&mut self, origin: Run) {
        let last = self.ended.entry(origin.host).or_default();
        *last = origin.token.max(*last);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (host, token) in &other.ended {
            self.add(Run { token: *token, host: *host });
        }
    }

    /// Forgets the processes that have left the list of nodes, except for the most recent [`MAX_GONE`].
    pub(crate) fn forget(&mut self, is_listed: impl Fn(ProcessId) -> bool) {
        let mut gone: Vec<_> =
            self.ended.iter().filter(|(host, _)| !is_listed(**host)).map(|(h, t)| (*t, *h)).collect();
        gone.sort_unstable();
        let surplus = gone.len().saturating_sub(MAX_GONE);
        for (_, host) in gone.into_iter().take(surplus) {
            self.ended.remove(&host);
        }
    }

    /// The approximate size of the history in a message, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.ended.len() * size_of::<(ProcessId, u64)>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(node_id: u64, token: u64) -> Run {
        Run { token, host: ProcessId { node_id, boot: 1 } }
    }

    #[test]
    fn an_ended_registration_makes_only_earlier_ones_of_the_same_process_known() {
        let mut history = History::default();
        history.add(run(1, 5));
        history.add(run(1, 3));
        let rows = [(run(1, 3), true), (run(1, 5), true), (run(1, 6), false), (run(2, 1), false)];
        for (origin, known) in rows {
            assert_eq!(history.knows(origin), known, "{origin:?}");
        }
        let again = Run { host: ProcessId { node_id: 1, boot: 2 }, ..run(1, 1) };
        assert!(!history.knows(again), "a restarted node's registrations are numbered separately");
        let mut other = History::default();
        other.add(run(2, 7));
        other.merge(&history);
        assert!(other.knows(run(1, 5)) && other.knows(run(2, 7)));
    }

    impl History {
        pub(crate) fn len(&self) -> usize {
            self.ended.len()
        }
    }

    #[test]
    fn memory_does_not_grow_with_restarts() {
        let mut history = History::default();
        for boot in 1..1_000 {
            history.add(Run { token: boot, host: ProcessId { node_id: 1, boot } });
            history.forget(|process| process.boot == boot);
        }
        assert_eq!(history.len(), MAX_GONE + 1);
        assert!(history.knows(Run { token: 990, host: ProcessId { node_id: 1, boot: 990 } }));
    }
}
