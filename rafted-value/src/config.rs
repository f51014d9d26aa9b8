//! The settings of a group. A `GroupConfig` is always valid.
//!
//! [`GroupConfig::checked`] validates the settings. The `with_*` setters and [`GroupConfigBuilder::build`] all call it.

mod encoding;

use std::time::Duration;

pub(crate) use self::encoding::{ENCODING_VERSION, UnreadableConfig};

/// The settings of a group.
///
/// ```
/// use std::time::Duration;
/// use rafted_value::GroupConfig;
///
/// // For members that are far apart.
/// let config = GroupConfig::builder()
///     .heartbeat(Duration::from_millis(200))
///     .election(Duration::from_millis(800), Duration::from_millis(1_600))
///     .build()?;
/// # assert_eq!(config.heartbeat(), Duration::from_millis(200));
/// # Ok::<(), rafted_value::error::ConfigError>(())
/// ```
///
/// Start all members with the same settings. `Replica::change_config` replaces them on every member, through the
/// group's log. On each member, the limits on commands and on log entries take effect as soon as the member has applied
/// that change. Heartbeat and election timeouts change only when the member restarts;
/// [`Status::config_awaits_restart`](crate::Status::config_awaits_restart) says whether a restart is needed.
///
/// Members with different timings can work together, under one rule: every member's heartbeat interval must be shorter
/// than every member's shortest election timeout. During a rolling restart, old and new timings are in use together. If
/// that combination would break the rule, make the change in two smaller steps, and restart the members after each
/// step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupConfig {
    heartbeat: Duration,
    election_min: Duration,
    election_max: Duration,
    max_command_bytes: usize,
    max_queued_commands: usize,
    snapshot_after_entries: u64,
}

/// A setting outside its range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{setting} = {given} is not allowed: {allowed}")]
pub struct ConfigError {
    /// The setting.
    pub setting: &'static str,
    /// The value that was given.
    pub given: String,
    /// The values that are allowed.
    pub allowed: &'static str,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            // A third of the shortest election timeout, so that two lost heartbeats cause no election.
            heartbeat: Duration::from_millis(50),
            // As in section 9.3 of the Raft paper: far longer than a round trip, but short enough for a failover in
            // less than a second.
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
            // An append request with several commands must fit into one transport message, which holds at most 8 MiB.
            max_command_bytes: 2 << 20,
            max_queued_commands: 16_384,
            // The log's index needs about 40 MB of memory for a million entries, and replaying them takes a second or
            // two. Most snapshots are triggered earlier, by the total size of the entries.
            snapshot_after_entries: 1_000_000,
        }
    }
}

impl GroupConfig {
    /// Creates a builder, whose [`GroupConfigBuilder::build`] checks all settings together. A setting that you leave
    /// out has its default.
    pub fn builder() -> GroupConfigBuilder {
        GroupConfigBuilder { unchecked: Self::default() }
    }

    /// Sets how often a leader sends heartbeats, and the shortest and longest election timeout. All are whole
    /// milliseconds, up to an hour (defaults 50 ms, 150 ms, 300 ms). Each member picks a random timeout between
    /// `election_min` and `election_max`. When heartbeats stop, a member first waits for `election_max`, so that the
    /// leader's lease expires. Then it waits for its random timeout. For example, with timeouts of 600 to 1,200 ms, a
    /// member that receives no heartbeats asks for votes after 1.8 to 2.4 s.
    pub fn with_timing(
        mut self,
        heartbeat: Duration,
        election_min: Duration,
        election_max: Duration,
    ) -> Result<Self, ConfigError> {
        (self.heartbeat, self.election_min, self.election_max) = (heartbeat, election_min, election_max);
        self.checked()
    }

    /// Sets the maximum size of an encoded command: 1 byte to 4 MiB (default 2 MiB).
    pub fn with_max_command_bytes(mut self, max: usize) -> Result<Self, ConfigError> {
        self.max_command_bytes = max;
        self.checked()
    }

    /// Sets how many commands may wait at the leader before more are refused: 1 to 1,048,576 (default 16,384).
    pub fn with_max_queued_commands(mut self, max: usize) -> Result<Self, ConfigError> {
        self.max_queued_commands = max;
        self.checked()
    }

    /// Sets the maximum number of log entries between two snapshots: 1 to 1,000,000,000 (default 1,000,000). An entry
    /// with several commands counts once for each of them.
    ///
    /// A snapshot is taken earlier if the total size of the new entries reaches
    /// `max(size of the last snapshot, 1 MiB)`. Each entry counts as the size of its command plus 64 bytes. If small
    /// commands would cause more than one snapshot per second, the 1 MiB rises to at most 4 MiB.
    ///
    /// Each replica multiplies both limits by a random factor of 75 to 100 %, so that the replicas take their snapshots
    /// at different times.
    pub fn with_snapshot_after_entries(mut self, entries: u64) -> Result<Self, ConfigError> {
        self.snapshot_after_entries = entries;
        self.checked()
    }

    /// Validates the settings, and returns them if all are in range.
    fn checked(self) -> Result<Self, ConfigError> {
        let Self { heartbeat, election_min, election_max, .. } = self;
        let is_whole = |duration: Duration| duration.subsec_nanos().is_multiple_of(1_000_000);
        let are_whole = is_whole(heartbeat) && is_whole(election_min) && is_whole(election_max);
        let are_ordered = heartbeat.saturating_mul(2) <= election_min && election_min < election_max;
        let refused = |setting, given, allowed| Err(ConfigError { setting, given, allowed });
        if heartbeat.is_zero() || !are_whole || !are_ordered || election_max > LONGEST_ELECTION {
            let given = format!("heartbeat {heartbeat:?}, election {election_min:?} to {election_max:?}");
            let allowed = "0 < heartbeat, 2 x heartbeat <= election_min < election_max <= 1 h, in whole milliseconds";
            return refused("timing", given, allowed);
        }
        if !(1..=LARGEST_COMMAND_BYTES).contains(&self.max_command_bytes) {
            return refused("max_command_bytes", self.max_command_bytes.to_string(), "1 to 4194304");
        }
        if !(1..=MAX_QUEUED_COMMANDS).contains(&self.max_queued_commands) {
            return refused("max_queued_commands", self.max_queued_commands.to_string(), "1 to 1048576");
        }
        if !(1..=MAX_SNAPSHOT_AFTER_ENTRIES).contains(&self.snapshot_after_entries) {
            return refused("snapshot_after_entries", self.snapshot_after_entries.to_string(), "1 to 1000000000");
        }
        Ok(self)
    }

    /// How often a leader sends heartbeats.
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// The range from which each election timeout is drawn.
    pub fn election(&self) -> (Duration, Duration) {
        (self.election_min, self.election_max)
    }

    /// The maximum size of an encoded command, in bytes.
    pub fn max_command_bytes(&self) -> usize {
        self.max_command_bytes
    }

    /// How many commands may wait at the leader.
    pub fn max_queued_commands(&self) -> usize {
        self.max_queued_commands
    }

    /// The maximum number of log entries between two snapshots.
    pub fn snapshot_after_entries(&self) -> u64 {
        self.snapshot_after_entries
    }

    /// Whether a replica must restart to switch from the settings `self` to `agreed`, the settings in the group's log.
    /// A change of the timing needs a restart, because openraft cannot change its timing while it runs.
    pub(crate) fn needs_restart_for(&self, agreed: &Self) -> bool {
        let fixed = |config: &Self| (config.heartbeat, config.election());
        fixed(self) != fixed(agreed)
    }

    pub(crate) fn to_openraft(&self, group: &str) -> openraft::Config {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1);
        let heartbeat = millis(self.heartbeat);
        // The leader skips a heartbeat if the follower has acknowledged a request within the last `skipped_within`
        // milliseconds. This window has two limits. It is shorter than the heartbeat interval, because otherwise each
        // heartbeat would suppress the next one. It is also short enough that after a skipped heartbeat, the next one
        // arrives before the follower's election timeout.
        let skipped_within = (heartbeat * 3 / 4).min(millis(self.election_min).saturating_sub(2 * heartbeat + 1));
        openraft::Config {
            cluster_name: group.to_owned(),
            heartbeat_interval: heartbeat,
            heartbeat_min_interval: Some(skipped_within),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            install_snapshot_timeout: millis(INSTALL_SNAPSHOT_TIMEOUT),
            // Snapshots are taken by `replica/snapshotter.rs`, which then also removes entries from the log.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: MAX_ENTRIES_PER_APPEND,
            api_channel_size: Some(CHANNEL_SIZE),
            notification_channel_size: Some(CHANNEL_SIZE),
            state_machine_channel_size: Some(CHANNEL_SIZE),
            // `replica/hibernation.rs` switches the election timer on.
            enable_elect: false,
            enable_pre_vote: Some(true),
            // By default, a restarted leader starts an election immediately. It must first find out whether its data
            // directory was rolled back, and a node with thousands of groups must not hold all elections together.
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            // Disabled. When this option was on, we saw a leader stop sending heartbeats after its lease had expired.
            quorum_loss_probe_interval: None,
            ..openraft::Config::default()
        }
    }
}

/// Collects the settings of a group and checks them at the end; made by [`GroupConfig::builder`].
///
/// The linked methods give the range and the default of each setting.
#[derive(Debug, Clone)]
#[must_use = "settings take effect in the `GroupConfig` that `build` returns"]
pub struct GroupConfigBuilder {
    /// The settings, which may be out of range until they are checked.
    unchecked: GroupConfig,
}

impl GroupConfigBuilder {
    /// How often a leader sends heartbeats: [`GroupConfig::with_timing`].
    pub fn heartbeat(mut self, heartbeat: Duration) -> Self {
        self.unchecked.heartbeat = heartbeat;
        self
    }

    /// The shortest and the longest election timeout: [`GroupConfig::with_timing`].
    pub fn election(mut self, shortest: Duration, longest: Duration) -> Self {
        (self.unchecked.election_min, self.unchecked.election_max) = (shortest, longest);
        self
    }

    /// The maximum size of an encoded command: [`GroupConfig::with_max_command_bytes`].
    pub fn max_command_bytes(mut self, max: usize) -> Self {
        self.unchecked.max_command_bytes = max;
        self
    }

    /// How many commands may wait at the leader: [`GroupConfig::with_max_queued_commands`].
    pub fn max_queued_commands(mut self, max: usize) -> Self {
        self.unchecked.max_queued_commands = max;
        self
    }

    /// The maximum number of log entries between two snapshots: [`GroupConfig::with_snapshot_after_entries`].
    pub fn snapshot_after_entries(mut self, entries: u64) -> Self {
        self.unchecked.snapshot_after_entries = entries;
        self
    }

    /// Checks all settings.
    ///
    /// # Errors
    /// When a setting is out of its range. The error names the first such setting, its value, and the allowed range.
    pub fn build(self) -> Result<GroupConfig, ConfigError> {
        self.unchecked.checked()
    }
}

/// A longer election timeout is refused, because it is most likely a mistake in the unit.
const LONGEST_ELECTION: Duration = Duration::from_secs(3_600);
const MAX_QUEUED_COMMANDS: usize = 1 << 20;
const MAX_SNAPSHOT_AFTER_ENTRIES: u64 = 1_000_000_000;
/// The upper limit for the setting `max_command_bytes`. A command must fit into a transport message of 8 MiB.
pub(crate) const LARGEST_COMMAND_BYTES: usize = 4 << 20;
/// The maximum size of an encoded query. It equals the upper limit for commands, so every transport can carry such a
/// query.
pub const MAX_QUERY_BYTES: usize = LARGEST_COMMAND_BYTES;
/// The maximum size of an encoded answer to a query, or reply to a command. An answer of this size and its header fit
/// into one transport message.
pub const MAX_ANSWER_BYTES: usize = (8 << 20) - 1_024;
/// How long one snapshot may take to be sent and installed.
pub(crate) const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ENTRIES_PER_APPEND: u64 = 1_024;
/// The capacity of openraft's queues. They hold only small messages. The number of pending commands is limited before
/// the commands reach these queues.
const CHANNEL_SIZE: u64 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_their_range_are_refused() {
        let ms = Duration::from_millis;
        let config = GroupConfig::default;
        assert!(config().with_timing(ms(0), ms(1), ms(2)).is_err());
        assert!(config().with_timing(ms(50), ms(99), ms(200)).is_err());
        assert!(config().with_timing(ms(50), ms(150), ms(150)).is_err());
        assert!(config().with_max_command_bytes(0).is_err());
        assert!(config().with_max_command_bytes((4 << 20) + 1).is_err());
        assert!(config().with_max_queued_commands(0).is_err());
        assert!(config().with_max_queued_commands(usize::MAX).is_err());
        assert!(config().with_snapshot_after_entries(0).is_err());
        assert!(config().with_snapshot_after_entries(u64::MAX).is_err());
        assert!(config().with_timing(Duration::from_micros(1_500), ms(150), ms(300)).is_err());
        assert!(config().with_timing(Duration::MAX, Duration::MAX, Duration::MAX).is_err());
        assert!(config().to_openraft("g").validate().is_ok());
    }

    #[test]
    fn the_builder_matches_the_setters_and_names_invalid_settings() {
        let ms = Duration::from_millis;
        assert_eq!(GroupConfig::builder().build(), Ok(GroupConfig::default()));
        let built = GroupConfig::builder()
            .heartbeat(ms(1_000))
            .election(ms(2_000), ms(4_000))
            .max_command_bytes(1)
            .max_queued_commands(2)
            .snapshot_after_entries(3)
            .build();
        let set = GroupConfig::default().with_timing(ms(1_000), ms(2_000), ms(4_000)).unwrap();
        let set = set.with_max_command_bytes(1).unwrap().with_max_queued_commands(2).unwrap();
        assert_eq!(built, Ok(set.with_snapshot_after_entries(3).unwrap()));

        let rows = [
            (GroupConfig::builder().heartbeat(ms(100)), "timing", "heartbeat 100ms, election 150ms to 300ms"),
            (GroupConfig::builder().snapshot_after_entries(0).max_command_bytes(0), "max_command_bytes", "0"),
            (GroupConfig::builder().max_queued_commands(1 << 21), "max_queued_commands", "2097152"),
            (GroupConfig::builder().snapshot_after_entries(0), "snapshot_after_entries", "0"),
        ];
        for (builder, setting, given) in rows {
            let error = builder.build().unwrap_err();
            assert_eq!((error.setting, error.given.as_str()), (setting, given));
        }
    }

    #[test]
    fn openraft_accepts_the_extreme_settings() {
        let ms = Duration::from_millis;
        for (heartbeat, election) in [(1, 3), (2, 5), (50, 101), (50, 150), (200, 1_000)] {
            let config = GroupConfig::default().with_timing(ms(heartbeat), ms(election), ms(2 * election)).unwrap();
            config.to_openraft("g").validate().unwrap();
        }
        let longest = GroupConfig::default().with_timing(ms(1_799_999), ms(3_599_999), LONGEST_ELECTION).unwrap();
        let shortest = GroupConfig::default().with_timing(ms(1), ms(2), ms(3)).unwrap();
        for config in [longest, shortest] {
            for entries in [1, MAX_SNAPSHOT_AFTER_ENTRIES] {
                let config = config.clone().with_snapshot_after_entries(entries).unwrap();
                assert!(config.to_openraft("g").validate().is_ok(), "{config:?}");
            }
        }
    }
}
