//! The settings of a node. They are always valid, because each setter checks its value.

use std::time::Duration;

use rafted_value::GroupConfig;

/// The settings of a node. Give every node the same settings.
///
/// ```
/// # use std::time::Duration;
/// use raft_fleet::FleetConfig;
///
/// let config = FleetConfig::builder().cluster_voters(3).request_timeout(Duration::from_secs(10)).build()?;
/// assert_eq!(config.cluster_voters(), 3);
///
/// let error = FleetConfig::builder().cluster_voters(4).build().unwrap_err();
/// assert_eq!(error.to_string(), "cluster_voters = 4 is not allowed: 3, 5 or 7");
/// # Ok::<(), raft_fleet::ConfigError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetConfig {
    group: GroupConfig,
    cluster_voters: u32,
    min_replicas: u32,
    purge_after: Duration,
    reconcile_interval: Duration,
    request_timeout: Duration,
    sleep_after: Option<Duration>,
    release_after: Duration,
    max_kept_log_bytes: u64,
    erase_within: Duration,
    verify_every: Duration,
}

/// A builder for [`FleetConfig`], returned by [`FleetConfig::builder`]. [`FleetConfigBuilder::build`] reports the first
/// invalid value.
#[derive(Debug, Clone)]
#[must_use = "settings are checked by `build`"]
pub struct FleetConfigBuilder {
    /// The settings, or the first error. After an error, the other setters change nothing.
    config: Result<FleetConfig, ConfigError>,
}

/// An error for a setting whose value is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{setting} = {given} is not allowed: {allowed}")]
pub struct ConfigError {
    /// The name of the setting.
    pub setting: &'static str,
    /// The value that was given.
    pub given: String,
    /// The values that are allowed.
    pub allowed: &'static str,
}

/// The lowest number of replicas with which a group survives the loss of a node.
pub(crate) const USUAL_REPLICAS: u32 = 3;
/// Only odd numbers are allowed, because four replicas tolerate one failure, just like three.
pub(crate) const ALLOWED_MIN_REPLICAS: [u32; 3] = [3, 5, 7];

impl Default for FleetConfig {
    fn default() -> Self {
        Self {
            group: long_timers(),
            // With five voters, the cluster group tolerates two failures at the same time, and a commit waits for only
            // three disk syncs.
            cluster_voters: 5,
            min_replicas: USUAL_REPLICAS,
            // Longer than it takes to restart a node or repair a cable, so that no replicas are moved because of such
            // an outage.
            purge_after: Duration::from_secs(600),
            // At this interval, a node checks that replicas are on the right nodes, in case it has missed an event. In
            // an idle cluster, this check is the only work that the placement of replicas causes.
            reconcile_interval: Duration::from_secs(10),
            // Long enough for several elections, so that requests survive a failover.
            request_timeout: Duration::from_secs(5),
            // Longer than the pause that most clients make between two commands.
            sleep_after: Some(Duration::from_secs(5)),
            // An upgrade becomes irreversible after this time. Bugs in the new program should show within a day. The
            // period also ends at about the hour at which the upgrade was installed, so operators are probably at work.
            release_after: Duration::from_secs(24 * 3_600),
            // Less than the free space on the disk of a small node.
            max_kept_log_bytes: 10 << 30,
            // Each purge rewrites all tables that have changed, so it should be rare.
            erase_within: Duration::from_secs(7 * 24 * 3_600),
            // Two disks rarely fail on the same day, and reading all files once a day costs little.
            verify_every: Duration::from_secs(24 * 3_600),
        }
    }
}

/// Returns group settings whose heartbeat interval and election timeouts are four times as long as those of
/// `GroupConfig::default()`.
///
/// Idle groups *hibernate*: they send no messages until they are woken. But hundreds of groups on a node may wake at
/// the same time. Heartbeats are then most of the node's work, and they are the first messages to be late if the node
/// is overloaded. With shorter timeouts, the groups would miss heartbeats and hold one election after another.
///
/// The long timeouts rarely delay a failover. If a whole node dies, the other nodes detect the failure before the
/// timeouts expire (`failover/leader_failover.rs`). A group waits for its timeout only if a replica fails while its
/// node keeps running.
fn long_timers() -> GroupConfig {
    let ms = Duration::from_millis;
    GroupConfig::default().with_timing(ms(200), ms(600), ms(1_200)).unwrap_or_default()
}

impl FleetConfig {
    /// Returns a builder that starts with the default settings.
    pub fn builder() -> FleetConfigBuilder {
        FleetConfigBuilder { config: Ok(Self::default()) }
    }

    /// Changes the setting described at [`FleetConfigBuilder::group`].
    pub fn with_group(mut self, group: GroupConfig) -> Self {
        self.group = group;
        self
    }

    /// Like [`FleetConfigBuilder::cluster_voters`], but returns an error immediately if the number is not allowed.
    pub fn with_cluster_voters(mut self, voters: u32) -> Result<Self, ConfigError> {
        if ![3, 5, 7].contains(&voters) {
            return Err(ConfigError { setting: "cluster_voters", given: voters.to_string(), allowed: "3, 5 or 7" });
        }
        self.cluster_voters = voters;
        Ok(self)
    }

    /// Like [`FleetConfigBuilder::purge_after`], but returns an error immediately if the duration is too short.
    pub fn with_purge_after(mut self, window: Duration) -> Result<Self, ConfigError> {
        self.purge_after = at_least("purge_after", window, Duration::from_secs(1), "at least 1 s")?;
        Ok(self)
    }

    /// Like [`FleetConfigBuilder::reconcile_interval`], but returns an error immediately if the interval is too short.
    pub fn with_reconcile_interval(mut self, interval: Duration) -> Result<Self, ConfigError> {
        self.reconcile_interval =
            at_least("reconcile_interval", interval, Duration::from_millis(100), "at least 100 ms")?;
        Ok(self)
    }

    /// Like [`FleetConfigBuilder::request_timeout`], but returns an error immediately if the timeout is too short.
    pub fn with_request_timeout(mut self, timeout: Duration) -> Result<Self, ConfigError> {
        self.request_timeout = at_least("request_timeout", timeout, Duration::from_millis(10), "at least 10 ms")?;
        Ok(self)
    }

    /// Like [`FleetConfigBuilder::sleep_after`], but returns an error immediately if the duration is too short.
    pub fn with_sleep_after(mut self, idle: Option<Duration>) -> Result<Self, ConfigError> {
        let check = |idle| at_least("sleep_after", idle, Duration::from_millis(100), "at least 100 ms");
        self.sleep_after = idle.map(check).transpose()?;
        Ok(self)
    }

    /// Changes the setting described at [`FleetConfigBuilder::release_after`].
    pub fn with_release_after(mut self, after: Duration) -> Self {
        self.release_after = after;
        self
    }

    /// Changes the setting described at [`FleetConfigBuilder::max_kept_log_bytes`].
    pub fn with_max_kept_log_bytes(mut self, bytes: u64) -> Self {
        self.max_kept_log_bytes = bytes;
        self
    }

    /// The settings of all groups that do not have their own.
    pub fn group(&self) -> &GroupConfig {
        &self.group
    }

    /// The maximum number of nodes that vote in the cluster group, which stores which nodes and groups exist.
    pub fn cluster_voters(&self) -> u32 {
        self.cluster_voters
    }

    /// The minimum number of replicas that this node requests: see [`FleetConfigBuilder::min_replicas`].
    pub fn min_replicas(&self) -> u32 {
        self.min_replicas
    }

    /// How long a node may be unreachable before the cluster replaces its replicas.
    pub fn purge_after(&self) -> Duration {
        self.purge_after
    }

    /// The interval at which a node checks that its groups' replicas are on the right nodes. Events can trigger
    /// additional checks.
    pub fn reconcile_interval(&self) -> Duration {
        self.reconcile_interval
    }

    /// The timeout for commands and queries that do not set their own.
    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// How long an upgrade can be rolled back, counted from the moment when all nodes run the new program. During this
    /// period, the nodes write only data that the older program can read.
    pub fn release_after(&self) -> Duration {
        self.release_after
    }

    /// The maximum size of the log that a node retains so that an upgrade can be rolled back.
    pub fn max_kept_log_bytes(&self) -> u64 {
        self.max_kept_log_bytes
    }

    /// The time within which deleted and overwritten data leaves the node's files.
    pub fn erase_within(&self) -> Duration {
        self.erase_within
    }

    /// How often the node verifies its files.
    pub fn verify_every(&self) -> Duration {
        self.verify_every
    }

    /// How long a group must be idle before it hibernates; `None` for never.
    pub fn sleep_after(&self) -> Option<Duration> {
        self.sleep_after
    }
}

impl FleetConfigBuilder {
    /// Sets the timing and limits of all groups, except those that have [their own](crate::Fleet::set_group_config).
    ///
    /// By default, a leader sends heartbeats every 200 ms, and a member that has received no heartbeat for 1.8 to 2.4 s
    /// starts an election (see [`GroupConfig::with_timing`]). If the leader's whole node fails, the other nodes detect
    /// the failure and start an election sooner.
    pub fn group(self, group: GroupConfig) -> Self {
        self.set(|config| Ok(config.with_group(group)))
    }

    /// Sets the maximum number of nodes that vote in the cluster group: 3, 5 or 7 (default 5).
    pub fn cluster_voters(self, voters: u32) -> Self {
        self.set(|config| config.with_cluster_voters(voters))
    }

    /// Sets the minimum number of replicas of all groups, including the cluster group: 3, 5 or 7 (default 3). The
    /// cluster then survives the loss of 1, 2 or 3 nodes. Groups with one or two replicas keep their number.
    ///
    /// The highest setting of all registered nodes counts. When it changes, existing groups gain or lose replicas while
    /// they serve. After an upgrade from a version without this setting, it applies once the upgrade is released.
    pub fn min_replicas(self, min_replicas: u32) -> Self {
        self.set(|config| {
            if !ALLOWED_MIN_REPLICAS.contains(&min_replicas) {
                return Err(ConfigError {
                    setting: "min_replicas",
                    given: min_replicas.to_string(),
                    allowed: "3, 5 or 7",
                });
            }
            Ok(FleetConfig { min_replicas, ..config })
        })
    }

    /// Sets how long a node may be unreachable before the cluster replaces its replicas: at least 1 s (default 10
    /// min).
    pub fn purge_after(self, window: Duration) -> Self {
        self.set(|config| config.with_purge_after(window))
    }

    /// Sets the interval at which a node checks that its groups' replicas are on the right nodes: at least 100 ms
    /// (default 10 s). Events can trigger additional checks.
    pub fn reconcile_interval(self, interval: Duration) -> Self {
        self.set(|config| config.with_reconcile_interval(interval))
    }

    /// Sets the timeout for commands and queries that do not set their own: at least 10 ms (default 5 s).
    pub fn request_timeout(self, timeout: Duration) -> Self {
        self.set(|config| config.with_request_timeout(timeout))
    }

    /// Sets how long a group must be idle before it hibernates: at least 100 ms (default 5 s), or `None` for never.
    ///
    /// A hibernating group sends no messages until it is woken, for example by a request. A group hibernates only if
    /// this setting is enabled on all its nodes.
    pub fn sleep_after(self, idle: Option<Duration>) -> Self {
        self.set(|config| config.with_sleep_after(idle))
    }

    /// Sets how long an upgrade can be rolled back (default one day), counted from the moment when all nodes run the
    /// new program. During this period, the nodes write only data that the older program can read. Afterwards, the
    /// cluster *releases* the upgrade: it makes the upgrade irreversible, so that the nodes can write newer formats.
    ///
    /// If this setting differs between nodes, the cluster uses the setting of the node that leads the cluster group.
    pub fn release_after(self, after: Duration) -> Self {
        self.set(|config| Ok(config.with_release_after(after)))
    }

    /// Sets the maximum size of the log that a node retains so that an upgrade can be rolled back (default 10 GiB).
    ///
    /// While an upgrade can be rolled back, nodes write data in the older program's format. The maximum matters if a
    /// group's state cannot be written in that format. Such a group takes no snapshots, because the older program could
    /// not read them. It retains its log entries instead, so the log grows. Once the log exceeds the maximum, the group
    /// resumes taking snapshots, now in the new format.
    ///
    /// On disk, the log may take about twice as much space as `bytes`. See
    /// [`Forms::with_max_kept_log_bytes`](rafted_value::Forms::with_max_kept_log_bytes).
    pub fn max_kept_log_bytes(self, bytes: u64) -> Self {
        self.set(|config| Ok(config.with_max_kept_log_bytes(bytes)))
    }

    /// Sets the time within which deleted and overwritten data leaves the node's files: at least 2 min (default 7
    /// days). Three times in this period, the node rewrites its log, and the files of all groups that have changed.
    pub fn erase_within(self, period: Duration) -> Self {
        let period = at_least("erase_within", period, Duration::from_secs(120), "at least 2 min");
        self.set(|config| Ok(FleetConfig { erase_within: period?, ..config }))
    }

    /// Sets how often the node reads all its files to find damage: at least 1 s (default 24 h). The node reads 8 MiB/s,
    /// or faster if its tables would otherwise take more than half of this time.
    pub fn verify_every(self, interval: Duration) -> Self {
        let interval = at_least("verify_every", interval, Duration::from_secs(1), "at least 1 s");
        self.set(|config| Ok(FleetConfig { verify_every: interval?, ..config }))
    }

    /// Returns the settings, or an error for the first value that is not allowed.
    pub fn build(self) -> Result<FleetConfig, ConfigError> {
        self.config
    }

    fn set(self, set: impl FnOnce(FleetConfig) -> Result<FleetConfig, ConfigError>) -> Self {
        Self { config: self.config.and_then(set) }
    }
}

/// Returns `given`, or an error if it is shorter than `least`.
fn at_least(
    setting: &'static str,
    given: Duration,
    least: Duration,
    allowed: &'static str,
) -> Result<Duration, ConfigError> {
    if given < least { Err(ConfigError { setting, given: format!("{given:?}"), allowed }) } else { Ok(given) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_their_range_are_refused() {
        let config = FleetConfig::default;
        assert!(config().with_cluster_voters(4).is_err());
        assert!(FleetConfig::builder().min_replicas(4).build().is_err());
        assert!(config().with_purge_after(Duration::ZERO).is_err());
        assert!(config().with_reconcile_interval(Duration::ZERO).is_err());
        assert!(config().with_request_timeout(Duration::ZERO).is_err());
        assert!(config().with_sleep_after(Some(Duration::ZERO)).is_err());
        assert_eq!(config().group().heartbeat(), Duration::from_millis(200), "the default timing is valid");
        assert_eq!(config().with_sleep_after(None).unwrap().sleep_after(), None);
        assert_eq!(config().with_cluster_voters(7).unwrap().cluster_voters(), 7);
    }

    #[test]
    fn a_builder_sets_what_the_single_setters_do_and_reports_the_first_wrong_value() {
        let (second, ms) = (Duration::from_secs(1), Duration::from_millis);
        let built = FleetConfig::builder()
            .group(GroupConfig::default())
            .cluster_voters(3)
            .min_replicas(5)
            .purge_after(second)
            .reconcile_interval(ms(100))
            .request_timeout(ms(10))
            .sleep_after(None)
            .release_after(second)
            .max_kept_log_bytes(7)
            .erase_within(120 * second)
            .verify_every(second)
            .build();
        let expected = FleetConfig {
            group: GroupConfig::default(),
            cluster_voters: 3,
            min_replicas: 5,
            purge_after: second,
            reconcile_interval: ms(100),
            request_timeout: ms(10),
            sleep_after: None,
            release_after: second,
            max_kept_log_bytes: 7,
            erase_within: 120 * second,
            verify_every: second,
        };
        assert_eq!(built, Ok(expected));
        assert_eq!(FleetConfig::builder().build(), Ok(FleetConfig::default()));
        let wrong = FleetConfig::builder().purge_after(Duration::ZERO).cluster_voters(4).sleep_after(None).build();
        assert_eq!(wrong, Err(ConfigError { setting: "purge_after", given: "0ns".into(), allowed: "at least 1 s" }));
    }
}
