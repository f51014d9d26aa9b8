//! Counts the injected faults, and the operations that were answered during each kind of fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::super::table::grouped;

#[derive(Debug)]
pub struct Statistics {
    kinds: BTreeMap<&'static str, Counts>,
    /// The total number of answered operations at the last call of `count_operations`.
    answered: u64,
    /// The number of operations that were answered while at least one fault was active.
    during_faults: u64,
    /// How often a disk stayed full for so long that the node's log ran out of space.
    pub stopped_logs: u32,
    /// The number of fault-free periods in which the machine was too busy to check for unexpected elections.
    pub inconclusive: u32,
}

#[derive(Debug, Default)]
struct Counts {
    faults: u64,
    operations: u64,
}

impl Statistics {
    /// `answered` is the number of operations that were answered before the first fault.
    pub fn new(answered: u64) -> Statistics {
        Statistics { kinds: BTreeMap::new(), answered, during_faults: 0, stopped_logs: 0, inconclusive: 0 }
    }

    pub fn count_fault(&mut self, kind: &'static str) {
        self.kinds.entry(kind).or_default().faults += 1;
    }

    /// Attributes the operations since the last call to each kind of fault in `open`. `answered` is the total number of
    /// answered operations so far.
    pub fn count_operations(&mut self, answered: u64, open: BTreeSet<&'static str>) {
        let new = answered - std::mem::replace(&mut self.answered, answered);
        if !open.is_empty() {
            self.during_faults += new;
        }
        for kind in open {
            self.kinds.entry(kind).or_default().operations += new;
        }
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row =
            |kind: &str, faults, operations| format!("{kind:<16} {:>6} {:>11}", grouped(faults), grouped(operations));
        writeln!(f, "fault             count  operations")?;
        for (kind, counts) in &self.kinds {
            writeln!(f, "{}", row(kind, counts.faults, counts.operations))?;
        }
        writeln!(f, "{}", row("any", self.kinds.values().map(|counts| counts.faults).sum(), self.during_faults))?;
        write!(f, "{} operations in all; {} full disks stopped a node's log", grouped(self.answered), self.stopped_logs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_counts_for_each_open_fault_but_only_once_in_the_total() {
        let mut statistics = Statistics::new(100);
        statistics.count_operations(110, BTreeSet::new());
        statistics.count_fault("kill");
        statistics.count_operations(115, BTreeSet::from(["kill"]));
        statistics.count_fault("pause");
        statistics.count_operations(135, BTreeSet::from(["kill", "pause"]));
        let text = statistics.to_string();
        let rows: Vec<Vec<_>> = text.lines().skip(1).take(3).map(|row| row.split_whitespace().collect()).collect();
        assert_eq!(rows, [["kill", "1", "25"], ["pause", "1", "20"], ["any", "2", "25"]]);
    }
}
