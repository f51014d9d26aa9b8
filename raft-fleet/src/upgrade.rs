//! Decides which data formats the cluster writes during an upgrade to a new program. At first, all nodes keep writing
//! the old formats. The *release* is the step that allows them to write the new formats. After the release, the upgrade
//! cannot be rolled back, because the old program cannot read the new formats. An operator can prevent the release by
//! putting upgrades on *hold*. This module does no I/O.
//!
//! Each node reports its own upgrade state in one of its attributes, which are key-value pairs that all nodes can read.
//! The nodes of the first release have reported no upgrade state. One part of the state, `Agreed`, is common to all
//! nodes. Each node copies `Agreed` into its own attribute, so that `Agreed` survives the removal of any node.
//!
//! One node may get a request for a release while another node gets a request for a hold. The two nodes take the
//! following steps, so that only one request wins:
//!
//! ```text
//! release:  report `releasing` --> does any node report a hold? --no--> report `released`
//!                                                               '--yes-> withdraw `releasing`: refused
//! hold:     report `hold` -------> does any node report `releasing`? wait until it has released or withdrawn
//! ```
//!
//! The attributes are stored in a Raft group, the cluster group. A node first waits until its own state is in that
//! group's log, and only then checks the other nodes' states. So if two nodes report at the same time, the node with
//! the later log entry sees the other node's state.
//!
//! The cluster agrees on a single *format number*, which controls the formats of all commands and snapshots. Each
//! command in a group's log has a version, and the format number limits the version of new commands
//! (`Value::version_in`). A snapshot is written in the highest version among the commands that its group has run. So
//! the format number also limits the version of snapshots.

use std::collections::BTreeMap;
use std::fmt;

use rafted_value::Forms;

pub(crate) use self::own::OwnUpgradeState;
use crate::cluster::{Cluster, NodePhase, NodeRecord};
use crate::info::NodeInfo;

mod own;

/// The name of the attribute in which a node reports its upgrade state.
pub(crate) const ATTRIBUTE: &str = "upgrade";
/// The key of the note that an operator can attach to a hold. The attribute consists of `key=value` pairs that are
/// separated by spaces. The note comes last, because it may contain spaces itself.
const NOTE: &str = " note=";
/// The value of [`Complete::since`] while the countdown to the release has not started.
const NOT_YET: u64 = u64::MAX;

/// The upgrade state that a node reports in its attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpgradeState {
    /// The highest format number that the node's program can read.
    pub(crate) reads: u32,
    /// The format number that the node is about to release; 0 for none.
    pub(crate) releasing: u32,
    pub(crate) agreed: Agreed,
}

/// The part of the upgrade state that all nodes share. Each node merges the values of the other nodes into its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Agreed {
    /// The highest format number that nodes may write.
    pub(crate) released: u32,
    pub(crate) hold: Hold,
    pub(crate) complete: Complete,
}

/// Whether upgrades are on hold. Each request to set or end the hold increments `turn`. When the states of several
/// nodes are merged, the `Hold` with the highest `turn` wins. If two concurrent requests have the same `turn`, the
/// request that sets the hold wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Hold {
    pub(crate) turn: u64,
    pub(crate) is_held: bool,
    /// When the operator made the request, in ms on the clock of the node that handled it; 0 if unknown.
    pub(crate) since: u64,
    /// The operator's note.
    pub(crate) note: String,
}

/// The time since which all nodes have been running the newest program. A countdown starts at this time, and the new
/// formats are released automatically when it expires. `turn` counts how often the countdown has been started or reset.
/// When the nodes' states are merged, the `Complete` with the highest `turn` wins. If the turns are equal, the later
/// time wins. A new or newly upgraded node resets the countdown by incrementing `turn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Complete {
    pub(crate) turn: u64,
    /// The time in ms on the cluster's own clock (log time).
    pub(crate) since: u64,
}

/// The upgrade state and reachability of a node that holds replicas or may get replicas later.
#[derive(Debug, Clone)]
pub(crate) struct NodeProgram {
    pub(crate) name: String,
    pub(crate) reported: UpgradeState,
    pub(crate) answers: bool,
}

/// Why new data formats are not released.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReleaseBlocker {
    Held,
    /// These nodes run an older program, or do not answer.
    Lagging(Vec<String>),
}

/// The next task of the cluster group's leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum UpgradeAction {
    /// Start the countdown to the release: record that all nodes now run the newest program.
    StartCountdown(Complete),
    Release,
}

/// The state of a node whose program is too old to report one.
impl Default for UpgradeState {
    fn default() -> Self {
        Self { reads: Forms::FIRST, releasing: 0, agreed: Agreed::default() }
    }
}

impl Default for Agreed {
    fn default() -> Self {
        let complete = Complete { turn: 0, since: NOT_YET };
        Self { released: Forms::FIRST, hold: Hold::default(), complete }
    }
}

impl UpgradeState {
    /// Returns the first state that a node reports after it starts. `before` is the last state that the node's previous
    /// process reported, and `agreed` is the state that all nodes have agreed on. `founds` is true if the node is one
    /// of those that create the cluster. Older data is raised to [`Forms::OLDEST`] (`older_nodes.rs`).
    pub(crate) fn first(before: Option<&UpgradeState>, agreed: Agreed, founds: bool) -> Self {
        let turn = agreed.complete.turn;
        let complete = match before {
            Some(before) if before.reads >= Forms::NEWEST => agreed.complete,
            // Skip the countdown: a new cluster has never run an older program, so it will never be downgraded to one.
            _ if founds && turn <= 1 => Complete { turn: 1, since: 0 },
            _ => Complete { turn: turn + 1, since: NOT_YET },
        };
        let released = agreed.released.max(Forms::OLDEST);
        Self { reads: Forms::NEWEST, releasing: 0, agreed: Agreed { released, complete, ..agreed } }
    }

    /// Reads the state that a node has reported. Missing or unreadable parts get their default values.
    pub(crate) fn of(node: &NodeRecord) -> Self {
        node.attributes.get(ATTRIBUTE).map(|text| Self::read(text)).unwrap_or_default()
    }

    fn read(text: &str) -> Self {
        let (numbers, note) = text.split_once(NOTE).unwrap_or((text, ""));
        let numbers: BTreeMap<&str, u64> = numbers
            .split(' ')
            .filter_map(|one| one.split_once('='))
            .filter_map(|(k, v)| Some((k, v.parse().ok()?)))
            .collect();
        let number = |name: &str, otherwise: u64| numbers.get(name).copied().unwrap_or(otherwise);
        let forms = |name: &str, otherwise: u32| u32::try_from(number(name, otherwise.into())).unwrap_or(otherwise);
        Self {
            reads: forms("reads", Forms::FIRST),
            releasing: forms("releasing", 0),
            agreed: Agreed {
                released: forms("released", Forms::FIRST),
                hold: Hold {
                    turn: number("hold", 0),
                    is_held: number("held", 0) != 0,
                    since: number("held_since", 0),
                    note: note.to_owned(),
                },
                complete: Complete { turn: number("complete", 0), since: number("since", NOT_YET) },
            },
        }
    }
}

impl fmt::Display for UpgradeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reads, releasing, agreed: Agreed { released, hold, complete } } = self;
        write!(
            f,
            "reads={reads} released={released} releasing={releasing} hold={} held={} held_since={}",
            hold.turn,
            u8::from(hold.is_held),
            hold.since
        )?;
        write!(f, " complete={} since={}{NOTE}{}", complete.turn, complete.since, hold.note)
    }
}

impl Agreed {
    /// Merges the states of all nodes into the agreed state. Dead nodes count, too, because they may return.
    pub(crate) fn of(cluster: &Cluster) -> Self {
        cluster.nodes().map(|(_, node)| UpgradeState::of(node).agreed).fold(Self::default(), Self::with)
    }

    pub(crate) fn with(self, other: Self) -> Self {
        Self {
            released: self.released.max(other.released),
            hold: self.hold.max(other.hold),
            complete: self.complete.max(other.complete),
        }
    }

    /// Returns the log time in ms since which all nodes have been running the newest program.
    pub(crate) fn complete_since(&self) -> Option<u64> {
        Some(self.complete.since).filter(|&since| since != NOT_YET)
    }
}

/// Returns a `NodeProgram` for each node that is not dead. A node is dead if it has been unreachable for so long that
/// its replicas are being replaced.
pub(crate) fn node_programs(cluster: &Cluster) -> Vec<NodeProgram> {
    let alive = cluster.nodes().filter(|(_, node)| node.phase != NodePhase::Dead);
    let program = |(name, node): (&String, &NodeRecord)| NodeProgram {
        name: name.clone(),
        reported: UpgradeState::of(node),
        answers: node.unreachable_since.is_none(),
    };
    alive.map(program).collect()
}

/// Returns the reason why this program's newest data formats cannot be released, or `None` if they can.
pub(crate) fn release_blocker(agreed: &Agreed, nodes: &[NodeProgram]) -> Option<ReleaseBlocker> {
    if agreed.hold.is_held {
        return Some(ReleaseBlocker::Held);
    }
    let lagging = nodes.iter().filter(|node| node.reported.reads < Forms::NEWEST || !node.answers);
    let lagging: Vec<String> = lagging.map(|node| node.name.clone()).collect();
    (!lagging.is_empty()).then_some(ReleaseBlocker::Lagging(lagging))
}

/// Returns the note that the operator gave when putting upgrades on hold. The note is read from the attributes of
/// `nodes`. Returns `None` if there is no hold.
pub fn held_note(nodes: &[NodeInfo]) -> Option<String> {
    let holds =
        nodes.iter().filter_map(|node| node.attributes.get(ATTRIBUTE)).map(|text| UpgradeState::read(text).agreed.hold);
    holds.max().filter(|hold| hold.is_held).map(|hold| hold.note)
}

/// Returns the version of the data formats that the cluster writes, according to the attributes of `nodes`.
pub fn released_forms(nodes: &[NodeInfo]) -> u32 {
    let states = nodes.iter().filter_map(|node| node.attributes.get(ATTRIBUTE));
    states.map(|text| UpgradeState::read(text).agreed.released).fold(Forms::OLDEST, u32::max)
}

/// Whether `nodes` have run an older program, and still write its data formats.
pub fn is_upgrading(nodes: &[NodeInfo]) -> bool {
    let states = nodes.iter().filter_map(|node| node.attributes.get(ATTRIBUTE));
    let agreed = states.map(|text| UpgradeState::read(text).agreed).reduce(Agreed::with);
    agreed.is_some_and(|agreed| agreed.released < Forms::NEWEST && agreed.complete_since() != Some(0))
}

/// Whether `nodes` form a new cluster that has yet to release its data formats. Such a cluster releases them without a
/// countdown, as soon as all its initial nodes have joined.
pub fn awaits_first_release(nodes: &[NodeInfo]) -> bool {
    let state =
        |node: &NodeInfo| node.attributes.get(ATTRIBUTE).map(|text| UpgradeState::read(text)).unwrap_or_default();
    let agreed = nodes.iter().map(|node| state(node).agreed).fold(Agreed::default(), Agreed::with);
    let is_due = agreed.released < Forms::NEWEST && agreed.complete_since() == Some(0) && !agreed.hold.is_held;
    is_due && nodes.iter().all(|node| state(node).reads >= Forms::NEWEST)
}

/// Returns the other nodes that may be about to release data formats. Dead nodes count, too, because they may return.
pub(crate) fn releasing(cluster: &Cluster, except: &str) -> Vec<String> {
    let releasing =
        cluster.nodes().filter(|(name, node)| name.as_str() != except && UpgradeState::of(node).releasing != 0);
    releasing.map(|(name, _)| name.clone()).collect()
}

/// Returns the next task of the cluster group's leader at log time `now`. A countdown of length `release_after` starts
/// when all nodes run the new program. When it expires, the new data formats are released. All times are in ms.
pub(crate) fn next_action(
    agreed: &Agreed,
    nodes: &[NodeProgram],
    now: u64,
    release_after: u64,
) -> Option<UpgradeAction> {
    if agreed.released >= Forms::NEWEST || nodes.iter().any(|node| node.reported.reads < Forms::NEWEST) {
        return None;
    }
    match agreed.complete_since() {
        None => Some(UpgradeAction::StartCountdown(Complete { turn: agreed.complete.turn + 1, since: now })),
        // The cluster was created with the newest program: there is nothing to wait for.
        Some(0) => Some(UpgradeAction::Release),
        Some(since) => (now >= since.saturating_add(release_after)).then_some(UpgradeAction::Release),
    }
    .filter(|action| *action != UpgradeAction::Release || release_blocker(agreed, nodes).is_none())
}

#[cfg(test)]
mod tests;
