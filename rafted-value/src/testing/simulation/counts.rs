//! Counts the events in a simulation. The test fails if a kind of event becomes too rare, because the simulation would
//! then no longer cover it.

use std::collections::BTreeMap;

/// An event that the simulation should cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// A client's append was acknowledged.
    Appended,
    /// A replica ran a *decided* command: the leader had computed the command's result in advance (see `decider.rs`).
    Decided,
    /// A replica ran the second command of a log entry that holds several commands.
    SharedEntry,
    /// A linearizable read was answered.
    Read,
    /// A read with bounded staleness was answered.
    ReadWithin,
    /// A client never learned the outcome of its command.
    Unknown,
    /// A command with an unknown outcome was sent again, and answered.
    RetriedAfterUnknown,
    /// A query reached a replica that still considered itself the leader, although a newer leader had been elected.
    QueryAtDeposedLeader,
    /// The group's settings were changed.
    SettingsChanged,
    /// A replica became the leader.
    Led,
    /// The target of a requested leadership transfer became the leader.
    LeaderReplaced,
    /// A membership change succeeded.
    MembersChanged,
    /// A replica has a new snapshot.
    Snapshot,
    /// A replica installed a snapshot that it received from another replica.
    SnapshotInstalled,
    /// A node went down while it was receiving or installing a snapshot.
    SnapshotBrokenOff,
    /// A node's log switched to a new segment (file).
    SegmentRolled,
    /// A power loss left a partly written batch at the end of a node's log.
    TornTail,
    /// A process was killed.
    Killed,
    /// A node was shut down gracefully.
    Stopped,
    /// A node lost power.
    PowerLost,
    /// A node lost its disk.
    DiskLost,
    /// All nodes went down at the same time.
    AllEnded,
    /// A write or sync was interrupted by a disk failure or a power loss.
    DiskFault,
    /// The disk of a node had no room for the next segments of the log.
    DiskFull,
    /// A disk became slow.
    DiskSlow,
    /// A clock jumped.
    ClockJumped,
    /// A network partition separated some nodes and clients from the others, in both directions.
    Cut,
    /// A network partition blocked messages in only one direction.
    CutOneWay,
    /// A message was delayed.
    MessageLate,
    /// A message was duplicated. Commands are never duplicated.
    MessageTwice,
    /// A message was dropped.
    MessageLost,
    /// Entries were sent while the entries before them were still on their way to the same follower.
    AppendPipelined,
    /// Pipelined entries arrived before the entries that precede them.
    AppendOvertook,
    /// A request with pipelined entries was dropped.
    PipelinedAppendLost,
}

/// The minimum total count of each event when 1,000 seeds are run. The minimums are much lower than the observed
/// counts. For fewer seeds, they are scaled down, with a margin for random variation.
const AT_LEAST: [(Event, u64); 34] = [
    (Event::Appended, 60_000),
    (Event::Decided, 120_000),
    (Event::Read, 20_000),
    (Event::ReadWithin, 8_000),
    (Event::Unknown, 800),
    (Event::RetriedAfterUnknown, 600),
    (Event::QueryAtDeposedLeader, 40),
    (Event::SettingsChanged, 800),
    (Event::Led, 1_600),
    (Event::LeaderReplaced, 60),
    (Event::MembersChanged, 900),
    (Event::Snapshot, 6_000),
    (Event::SnapshotInstalled, 400),
    (Event::SnapshotBrokenOff, 15),
    (Event::SegmentRolled, 800),
    (Event::TornTail, 15),
    (Event::Killed, 1_600),
    (Event::Stopped, 300),
    (Event::PowerLost, 1_600),
    (Event::SharedEntry, 5_000),
    (Event::DiskLost, 40),
    (Event::AllEnded, 300),
    (Event::DiskFault, 400),
    (Event::DiskFull, 100),
    (Event::DiskSlow, 300),
    (Event::ClockJumped, 300),
    (Event::Cut, 1_000),
    (Event::CutOneWay, 160),
    (Event::MessageLate, 4_000),
    (Event::MessageTwice, 4_000),
    (Event::MessageLost, 4_000),
    (Event::AppendPipelined, 900),
    (Event::AppendOvertook, 200),
    (Event::PipelinedAppendLost, 40),
];
/// The number of seeds to which the minimums in [`AT_LEAST`] apply.
const SEEDS: u64 = 1_000;

#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct Counts(BTreeMap<Event, u64>);

impl Counts {
    pub(crate) fn add(&mut self, event: Event, count: u64) {
        *self.0.entry(event).or_default() += count;
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(&event, &count)| self.add(event, count));
    }

    /// Returns the events that happened too rarely in `seeds` seeds.
    pub(crate) fn too_few(&self, seeds: u64) -> Vec<String> {
        let seen = |event| self.0.get(&event).copied().unwrap_or(0);
        // For an expected count `n`, require only `n - 2 * sqrt(n)`, to allow for random variation. Without this
        // margin, an event with an expected count of 1 would fail about a third of all test runs.
        let share = |least: u64| (least * seeds / SEEDS).saturating_sub(2 * (least * seeds / SEEDS).isqrt());
        let few = AT_LEAST.iter().filter(|(event, least)| seen(*event) < share(*least));
        few.map(|(event, least)| format!("{event:?}: {}, minimum {}", seen(*event), share(*least))).collect()
    }
}
