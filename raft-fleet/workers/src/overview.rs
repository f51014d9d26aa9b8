//! An overview of the workers of a process, for monitoring.

use std::any::Any;
use std::time::SystemTime;

use checked_locks::Mutex;

use crate::sizing::Load;
use crate::stop_reason::StopReason;

/// The groups and registries of a process: see [`Workers::overview`](crate::Workers::overview).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Overview {
    /// The groups that this process uses, including those that it has created or has added workers to. They are sorted
    /// by name, and then by kind.
    pub groups: Vec<GroupOverview>,
    /// The registries (sets of named workers) in which this process takes part, sorted by name.
    pub registries: Vec<RegistryOverview>,
}

/// A group, as one process sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOverview {
    /// The name of the group.
    pub name: String,
    /// [`Worker::KIND`](crate::Worker::KIND) of its members.
    pub kind: &'static str,
    /// How the group distributes its messages: `least_loaded`, `near`, `round_robin`, `random`, `by_key` or `choose`.
    /// `None` if this process did not create the group.
    pub balance: Option<&'static str>,
    /// The group's load in this process: the number of members, and the number of waiting messages.
    pub load: Load,
    /// The number of members on other nodes, according to the latest reports of those nodes.
    pub elsewhere: usize,
    /// The total number of restarts of members in this process. Only members that the group itself started are counted,
    /// not workers that joined it.
    pub restarts: u64,
    /// The latest failure of a member in this process. Only members that the group itself started are considered, not
    /// workers that joined it.
    pub last_failure: Option<LastFailure>,
}

/// A registry, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistryOverview {
    /// The name of the registry.
    pub name: String,
    /// [`Worker::KIND`](crate::Worker::KIND) of its workers.
    pub kind: &'static str,
    /// `available` or `consistent`. During a network partition, an `available` registry may run a worker for the same
    /// name on each side. A `consistent` registry never runs two workers with the same name.
    pub mode: &'static str,
    /// How many of its workers are on this node, including those that are starting or ending.
    pub here: usize,
    /// The names of the nodes that take part in the registry.
    pub nodes: Vec<String>,
}

/// The time and the reason of a worker's failure.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastFailure {
    /// The time, by this machine's clock.
    pub at: SystemTime,
    /// The reason.
    pub ending: StopReason,
}

/// A group of any kind.
pub(crate) trait AnyGroup: Any + Send + Sync {
    fn overview(&self) -> GroupOverview;
}

/// Counts the restarts in a group, and keeps its last failure.
#[derive(Default)]
pub(crate) struct FailureStats(Mutex<(u64, Option<LastFailure>)>);

impl FailureStats {
    /// Records that an instance of a worker starts. Every instance after the worker's first counts as a restart.
    pub(crate) fn started(&self, instance: u64) {
        self.0.lock().0 += u64::from(instance > 1);
    }

    pub(crate) fn ended(&self, ending: &StopReason) {
        if ending.is_failure() {
            self.0.lock().1 = Some(LastFailure { at: SystemTime::now(), ending: ending.clone() });
        }
    }

    pub(crate) fn get(&self) -> (u64, Option<LastFailure>) {
        self.0.lock().clone()
    }
}
