//! Deliberate bugs that the simulation must find. The simulation injects them by altering messages and events, so the
//! tested code needs no switches for them.

use std::ops::Range;

use crate::names::call::{Answer, Call};
use crate::names::directory::{Directory, Mode};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlantedBug {
    /// No bug.
    Nothing,
    /// A node takes over another node's names without first checking that its own list of nodes is up to date.
    NoLastRead,
    /// Several nodes keep a copy of each name's record. After the simulation's first phase of faults, these copies are
    /// no longer updated.
    CopiesNotRenewed,
    /// A moving worker ends on its old node before it has started on the new node, so it cannot resume if the move
    /// fails.
    DieFirst,
    /// A node reports that a worker has ended, but the worker keeps running for a moment.
    EndsLate,
    /// A node with an outdated list of nodes reports its workers to a new registrar, but continues to obey the former
    /// one. A *registrar* is the node that decides which worker has a name.
    OldClaims,
    /// Nodes that keep copies of name records do not learn that names were unregistered.
    KeepEnded,
}

/// Each bug, with the mode and the range of seeds in which to search for it. Currently, the first seed of each range
/// finds the bug. After a code change that uses the random numbers differently, that seed may miss the bug. The test
/// should then still pass, because each range contains many other seeds that find the bug.
pub(super) const ALL: [(PlantedBug, Mode, Range<u64>); 6] = [
    (PlantedBug::NoLastRead, Mode::Consistent, 56..400),
    (PlantedBug::CopiesNotRenewed, Mode::Available, 70..200),
    (PlantedBug::DieFirst, Mode::Available, 105..1_200),
    (PlantedBug::EndsLate, Mode::Consistent, 0..50),
    (PlantedBug::OldClaims, Mode::Consistent, 2..50),
    (PlantedBug::KeepEnded, Mode::Available, 45..300),
];

impl PlantedBug {
    /// Changes a call to a node.
    pub(super) fn call(self, to: &Directory, mut call: Call) -> Call {
        let Some(view) = to.nodes.view() else { return call };
        match (self, &mut call) {
            (Self::OldClaims, Call::Ask { stamp, .. }) => *stamp = view.stamp,
            (Self::KeepEnded, Call::Copy(copies)) => {
                for copy in copies {
                    copy.history = Default::default();
                    copy.names.retain(|(_, record)| record.is_some());
                }
            }
            _ => {}
        }
        call
    }

    /// Changes the answer of a node.
    pub(super) fn answer(self, asked: Option<u64>, mut answer: Answer) -> Answer {
        match (self, &mut answer) {
            (Self::OldClaims, Answer::Report { stamp, .. }) => *stamp = asked.unwrap_or(*stamp),
            (Self::KeepEnded, Answer::Report { slots, .. }) => {
                slots
                    .iter_mut()
                    .filter_map(|report| report.state.as_mut())
                    .for_each(|state| state.history = Default::default());
            }
            _ => {}
        }
        answer
    }
}
