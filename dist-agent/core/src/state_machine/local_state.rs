//! The running state of one node. It is not replicated.

mod scan_gate;
pub(crate) mod new_effects;
pub mod effect_health;
pub(crate) mod evicted_messages;
pub mod failed_timeouts;
pub mod failures;
pub(crate) mod timer_retries;
pub(crate) mod running_handlers;
pub(crate) mod running_queries;
pub(crate) mod module_events;
pub(crate) mod generations;
pub(crate) mod retirements;
pub mod backfills;
pub mod search_memory;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::RwLock;
use rafted_value::{Clock, LogTime};

use self::backfills::Backfills;
use self::effect_health::EffectHealth;
use self::evicted_messages::EvictedMessages;
use self::failed_timeouts::FailedTimeouts;
use self::failures::Failures;
use self::generations::Generations;
use self::module_events::ModuleEvents;
use self::new_effects::NewEffects;
use self::retirements::Retirements;
use self::running_handlers::RunningHandlers;
use self::running_queries::RunningQueries;
use self::scan_gate::ScanGate;
use self::search_memory::SearchMemory;
use self::timer_retries::TimerRetries;
use crate::config::{AgentsConfig, DEFAULT_HANDLER_LIMIT};

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The data that the state machine exchanges with the node's tasks and with its health report.
#[derive(Default)]
#[allow(missing_debug_implementations, reason = "programs cannot name this type")]
pub struct LocalState {
    /// The agents on this node that have new effects (outgoing messages).
    pub(crate) new_effects: NewEffects,
    pub effect_health: EffectHealth,
    pub(crate) evicted_messages: EvictedMessages,
    /// The timeouts that recently failed on this node.
    pub(crate) failed_timeouts: FailedTimeouts,
    pub(crate) failures: Failures,
    pub(super) timer_retries: TimerRetries,
    /// The handlers that are currently running.
    pub(super) running: RunningHandlers,
    pub(super) queries: RunningQueries,
    /// Normally only the leader runs a handler, but during some upgrades every replica does. For each module, this
    /// field records when this node last ran a handler because of such an upgrade.
    pub on_replicas: ModuleEvents,
    /// Records for each module when this node last found a stored state in an unexpected format.
    pub other_forms: ModuleEvents,
    /// Records for each module when this node last found a state that only a newer program can read.
    pub newer_states: ModuleEvents,
    /// Records for each module when a cron timer last fired that does not follow crontab(5).
    pub old_cron_timers: ModuleEvents,
    pub(crate) retirements: Retirements,
    pub backfills: Backfills,
    pub(crate) generations: Generations,
    /// A node sets this at its start, and clears it once it knows that its cluster's forms allow exact decimals.
    pub(crate) rounds_decimals: AtomicBool,
    /// The fingerprint of the program.
    pub(crate) program: AtomicU64,
    pub(super) scans: ScanGate,
    pub search_memory: SearchMemory,
    in_use: RwLock<Option<VersionInUse>>,
    common_jobs: RwLock<Option<HasCommonJobs>>,
    disk_room: RwLock<Option<RoomOfKey>>,
    pub(crate) config: OnceLock<AgentsConfig>,
    /// The node's clock, from which queries get their time.
    pub(crate) clock: OnceLock<Arc<dyn Clock>>,
    /// The node's data directory, if the node has one. A file in that directory lists the state and message types of
    /// all programs that have run there. The `bool` is `true` if the file already listed all of this program's types
    /// when the node started.
    pub(super) directory: OnceLock<(PathBuf, bool)>,
}

/// A function that takes a module's name, and returns the version of that module that the cluster may use.
pub(crate) type VersionInUse = Box<dyn Fn(&str) -> Option<InUse> + Send + Sync>;

/// The function behind [`LocalState::has_common_jobs`].
pub(crate) type HasCommonJobs = Box<dyn Fn() -> Option<bool> + Send + Sync>;

/// A function that takes an agent's key, and returns the room of its shard.
pub(crate) type RoomOfKey = Box<dyn Fn(&str) -> Option<DiskRoom> + Send + Sync>;

/// The room that a majority of a shard's replicas has on its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskRoom {
    Enough,
    /// Less than the reserve is free.
    Low,
    /// The rest of the reserve is needed to delete data.
    Exhausted,
}

/// The version of a module that the cluster may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InUse {
    /// The newest version that all nodes support, or 0 if it is not known. An operator can put upgrades on *hold* to
    /// keep a rollback possible. During a hold, this field is limited to the version that all nodes supported when the
    /// hold began.
    pub(crate) version: u32,
    /// Whether upgrades are on hold.
    pub(crate) is_held: bool,
    /// Whether any node has the module.
    pub(crate) is_known: bool,
}

impl LocalState {
    /// Drops the data of an agent that is erased, or that forgets.
    pub(crate) fn forget(&self, key: &str) {
        self.evicted_messages.forget(key);
        self.failed_timeouts.forget(key);
        self.failures.retain(|failure| failure.agent != key);
    }

    /// Records that an agent's code has just failed on this thread.
    pub(crate) fn record_failure(&self, key: &str, kind: &'static str, message: &str) {
        self.failures.record(key, kind, message, self.now());
    }

    /// Drops users' data as it grows old. It runs as long as the node does.
    pub(crate) async fn sweep_regularly(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.evicted_messages.sweep();
            self.failures.expire(self.now().saturating_add(SWEEP_INTERVAL));
        }
    }

    pub(crate) fn now(&self) -> LogTime {
        self.query_time(LogTime::default())
    }

    /// The time limit for handlers.
    pub(crate) fn handler_limit(&self) -> Duration {
        self.config.get().map_or(DEFAULT_HANDLER_LIMIT, AgentsConfig::handler_limit)
    }

    /// Reads the node's monotonic clock. Returns zero until the clock is set.
    pub(crate) fn monotonic_time(&self) -> Duration {
        self.clock.get().map_or(Duration::ZERO, |clock| clock.monotonic())
    }

    /// Returns the time that a query handler sees: the node's wall-clock time, but at least `logged`. `logged` is the
    /// time of the shard's last command, which may be long ago.
    pub(crate) fn query_time(&self, logged: LogTime) -> LogTime {
        self.clock.get().map_or(logged, |clock| clock.wall().max(logged))
    }

    pub(crate) fn learn_disk_room_from(&self, room: RoomOfKey) {
        *self.disk_room.write() = Some(room);
    }

    /// Nodes may disagree on the result, so only a leader's decision may depend on it.
    pub(crate) fn disk_room(&self, key: &str) -> DiskRoom {
        self.disk_room.read().as_ref().and_then(|room| room(key)).unwrap_or(DiskRoom::Enough)
    }

    pub(crate) fn learn_jobs_from(&self, has_common_jobs: HasCommonJobs) {
        *self.common_jobs.write() = Some(has_common_jobs);
    }

    /// Whether all nodes declare the same jobs as this one; `None` while this node's agents are not running.
    pub(crate) fn has_common_jobs(&self) -> Option<bool> {
        self.common_jobs.read().as_ref()?()
    }

    /// Sets the function that returns the newest version of a module that all nodes support.
    pub(crate) fn learn_versions_from(&self, in_use: VersionInUse) {
        *self.in_use.write() = Some(in_use);
    }

    /// Returns the version of the module that the cluster may use, or `None` while this node's agents are not running.
    pub(crate) fn in_use(&self, module: &str) -> Option<InUse> {
        self.in_use.read().as_ref()?(module)
    }
}
