//! The settings of the agents on a node. Each setter checks its value, so the settings are always valid.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use raft_kv::Policy;

/// The default timeout of a request.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The default time limit of a handler.
pub(crate) const DEFAULT_HANDLER_LIMIT: Duration = Duration::from_secs(60);

/// The smallest limit for the data of a node.
const MIN_DATA_LIMIT_BYTES: u64 = 1 << 20;

/// The allowed time limits for one call of a *sink*, the user's code that passes data from agents to an external
/// system. This time limit is called the sink's *patience*.
pub(crate) const SINK_PATIENCES: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3_600);

/// With this time, a node stops within the 30 s that Kubernetes allows by default.
const DEFAULT_SINK_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The default number of concurrent calls of one sink on one node.
const DEFAULT_SINK_CONCURRENCY: u32 = 256;

/// The largest allowed number of concurrent calls of one sink on one node.
const MAX_SINK_CONCURRENCY: u32 = 4_096;

/// This default lasts for an hour if one agent makes 1,000 deliveries of 200 bytes per second.
pub(crate) const DEFAULT_SINK_BACKLOG_BYTES: u64 = 1 << 30;
const MIN_SINK_BACKLOG_BYTES: u64 = 1 << 10;

/// The largest number of deliveries in one call of a sink.
pub const MAX_BATCH_ITEMS: usize = 1_000;

/// Settings of the agents on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentsConfig {
    tick_interval: Duration,
    /// The minimum number of shards. With `None`, the number of shards adapts to the load.
    shards: Option<u32>,
    replicas: u32,
    pub(crate) awaits_restore: bool,
    handler_limit: Duration,
    max_data_bytes: Option<u64>,
    sink_patience: PerSink<Duration>,
    sink_concurrency: PerSink<u32>,
    sink_backlog_bytes: PerSink<u64>,
    sink_stop_timeout: Duration,
}

/// A setting that can have one value for all sinks, and other values for single sinks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PerSink<T> {
    all: Option<T>,
    named: BTreeMap<String, T>,
}

impl<T: Copy> PerSink<T> {
    fn set(&mut self, sink: Option<&str>, value: T) {
        match sink {
            Some(sink) => _ = self.named.insert(sink.to_owned(), value),
            None => self.all = Some(value),
        }
    }

    fn get(&self, sink: &str) -> Option<T> {
        self.named.get(sink).copied().or(self.all)
    }
}

/// A setting outside its range.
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

impl Default for AgentsConfig {
    fn default() -> Self {
        Self {
            // A resolution of one second is enough for most timers. A shorter interval costs more log entries, because
            // each busy shard writes one entry per tick.
            tick_interval: Duration::from_secs(1),
            // Use only as many shards as the load needs, because each additional shard makes commands more expensive.
            shards: None,
            // With three replicas, no data is lost if one of their nodes fails.
            replicas: 3,
            awaits_restore: false,
            handler_limit: DEFAULT_HANDLER_LIMIT,
            // A good limit depends on what else the process and the machine keep in memory.
            max_data_bytes: None,
            // Each sink has its own default patience, which depends on how the sink was added.
            sink_patience: PerSink::default(),
            sink_concurrency: PerSink::default(),
            sink_backlog_bytes: PerSink::default(),
            sink_stop_timeout: DEFAULT_SINK_STOP_TIMEOUT,
        }
    }
}

impl AgentsConfig {
    /// Sets the length of a tick, which is the unit of agents' timers. The range is 10 ms to 1 hour. Use the same
    /// length on every node.
    pub fn with_tick_interval(mut self, interval: Duration) -> Result<Self, ConfigError> {
        if interval < Duration::from_millis(10) || interval > Duration::from_secs(3_600) {
            let given = format!("{interval:?}");
            return Err(ConfigError { setting: "tick_interval", given, allowed: "10 ms to 1 hour" });
        }
        self.tick_interval = interval;
        Ok(self)
    }

    /// Sets the minimum number of shards that store the agents, 1 to 4,096. It applies only when a new cluster is
    /// created.
    ///
    /// Setting a minimum also changes when shards are split. By default, [`Policy::by_load`] decides. With a minimum, a
    /// shard is split at a fixed load: more than 10,000 requests per second, counting both commands and queries.
    pub fn with_shards(mut self, shards: u32) -> Result<Self, ConfigError> {
        if shards == 0 || shards > 4_096 {
            return Err(ConfigError { setting: "shards", given: shards.to_string(), allowed: "1 to 4096" });
        }
        self.shards = Some(shards);
        Ok(self)
    }

    /// Sets the number of replicas in a new cluster, at least 1. The number applies to each shard, and to the Raft
    /// group that stores the quotas (tenants).
    pub fn with_replicas(mut self, replicas: u32) -> Result<Self, ConfigError> {
        if replicas == 0 {
            return Err(ConfigError { setting: "replicas", given: "0".into(), allowed: "at least 1" });
        }
        self.replicas = replicas;
        Ok(self)
    }

    /// Sets the time limit of a handler, 100 ms to 1 hour. Default: 60 s. If a handler exceeds the limit, the sender of
    /// the command gets an error, and the agent continues with its next command. Other agents do not wait for a slow
    /// handler.
    pub fn with_handler_limit(mut self, limit: Duration) -> Result<Self, ConfigError> {
        if limit < Duration::from_millis(100) || limit > Duration::from_secs(3_600) {
            let given = format!("{limit:?}");
            return Err(ConfigError { setting: "handler_limit", given, allowed: "100 ms to 1 hour" });
        }
        self.handler_limit = limit;
        Ok(self)
    }

    /// Limits the size of the data that this node has in memory. Data that is only on the disk does not count. The
    /// limit must be at least 1 MiB. By default, there is no limit. A third of the machine's memory is a good value.
    ///
    /// A node that reaches its limit is *full* until its data is below 90 % of the limit. While any reachable node is
    /// full, commands to agents fail with [`AgentError::Overloaded`](crate::AgentError::Overloaded) in the whole
    /// cluster. Queries, timeouts and effects still work. You can also still settle reservations (holds) in a `Budget`,
    /// and [end agents](crate::AgentHandle::end). The data in your own [keyspaces](crate::Agents::kv) counts towards
    /// the limit, but commands to them are not refused.
    pub fn with_max_data_bytes(mut self, bytes: u64) -> Result<Self, ConfigError> {
        if bytes < MIN_DATA_LIMIT_BYTES {
            let allowed = "at least 1 MiB; if you want no limit, omit the setting";
            return Err(ConfigError { setting: "max_data_bytes", given: bytes.to_string(), allowed });
        }
        self.max_data_bytes = Some(bytes);
        Ok(self)
    }

    /// Sets whether a new cluster refuses the writes of clients until a backup is restored. An existing cluster ignores
    /// this setting.
    #[doc(hidden)]
    #[must_use]
    pub fn with_awaited_restore(self, awaits_restore: bool) -> Self {
        Self { awaits_restore, ..self }
    }

    /// Sets the *patience* of a sink: the time limit for one call, 100 ms to 1 hour. A call that takes longer is
    /// cancelled and retried. With `None` as `sink`, the setting applies to all sinks that have no setting of their
    /// own. The setting overrides the patience that was given when the sink was added.
    pub fn with_sink_patience(mut self, sink: Option<&str>, patience: Duration) -> Result<Self, ConfigError> {
        if !SINK_PATIENCES.contains(&patience) {
            let given = format!("{patience:?}");
            return Err(ConfigError { setting: "sink_patience", given, allowed: "100 ms to 1 hour" });
        }
        self.sink_patience.set(sink, patience);
        Ok(self)
    }

    /// Sets how many calls of a sink may run at the same time on this node, 1 to 4,096. Default: 256. With `None` as
    /// `sink`, the setting applies to each sink that has no setting of its own. The effects of one agent to one sink
    /// are always delivered one after another.
    pub fn with_sink_concurrency(mut self, sink: Option<&str>, calls: u32) -> Result<Self, ConfigError> {
        if !(1..=MAX_SINK_CONCURRENCY).contains(&calls) {
            return Err(ConfigError { setting: "sink_concurrency", given: calls.to_string(), allowed: "1 to 4096" });
        }
        self.sink_concurrency.set(sink, calls);
        Ok(self)
    }

    /// Gives a sink the largest allowed concurrency, unless a setting already applies to that sink.
    #[doc(hidden)]
    #[must_use]
    pub fn with_slow_sink(mut self, sink: &str) -> Self {
        let calls = self.sink_concurrency.get(sink).unwrap_or(MAX_SINK_CONCURRENCY);
        self.sink_concurrency.set(Some(sink), calls);
        self
    }

    /// Limits the deliveries of one agent that wait for one sink, at least 1 KiB. Default: 1 GiB. Each delivery counts
    /// with its payload plus 64 bytes. With `None` as `sink`, the setting applies to each sink that has no setting of
    /// its own.
    ///
    /// Once an agent has reached the limit, its commands that deliver to this sink fail with
    /// [`AgentError::Overloaded`](crate::AgentError::Overloaded), and its timers that do so wait. Commands in flight
    /// may exceed the limit, and the answers of sinks have twice the room.
    pub fn with_sink_backlog_bytes(mut self, sink: Option<&str>, bytes: u64) -> Result<Self, ConfigError> {
        if bytes < MIN_SINK_BACKLOG_BYTES {
            return Err(ConfigError {
                setting: "sink_backlog_bytes",
                given: bytes.to_string(),
                allowed: "at least 1 KiB",
            });
        }
        self.sink_backlog_bytes.set(sink, bytes);
        Ok(self)
    }

    /// The limit for the deliveries of one agent that wait for this sink.
    pub fn sink_backlog_bytes(&self, sink: &str) -> u64 {
        self.sink_backlog_bytes.get(sink).unwrap_or(DEFAULT_SINK_BACKLOG_BYTES)
    }

    /// Sets how long a stopping node waits for its running calls of sinks, 0 to 1 hour. Default: 10 s. The node begins
    /// no further calls meanwhile. A call that takes longer is cancelled, and the agent's next leader repeats it.
    pub fn with_sink_stop_timeout(mut self, timeout: Duration) -> Result<Self, ConfigError> {
        if timeout > *SINK_PATIENCES.end() {
            let given = format!("{timeout:?}");
            return Err(ConfigError { setting: "sink_stop_timeout", given, allowed: "0 to 1 hour" });
        }
        self.sink_stop_timeout = timeout;
        Ok(self)
    }

    /// How long a stopping node waits for its running calls of sinks.
    pub fn sink_stop_timeout(&self) -> Duration {
        self.sink_stop_timeout
    }

    /// The time limit for one call of this sink, if one is set.
    pub fn sink_patience(&self, sink: &str) -> Option<Duration> {
        self.sink_patience.get(sink)
    }

    /// How many calls of this sink may run at the same time on this node.
    pub fn sink_concurrency(&self, sink: &str) -> u32 {
        self.sink_concurrency.get(sink).unwrap_or(DEFAULT_SINK_CONCURRENCY)
    }

    /// The limit for the data that this node has in memory, if there is one.
    pub fn max_data_bytes(&self) -> Option<u64> {
        self.max_data_bytes
    }

    /// The time limit of a handler.
    pub fn handler_limit(&self) -> Duration {
        self.handler_limit
    }

    /// The length of a tick.
    pub fn tick_interval(&self) -> Duration {
        self.tick_interval
    }

    /// The minimum number of shards for the agents of a new cluster. It is 1 unless it was
    /// [set](AgentsConfig::with_shards).
    pub fn shards(&self) -> u32 {
        self.shards.unwrap_or(1)
    }

    /// The number of replicas in a new cluster, for each shard and for the group that stores the quotas.
    pub fn replicas(&self) -> u32 {
        self.replicas
    }

    /// The policy that divides the agents into shards in a new cluster.
    pub(crate) fn policy(&self) -> Policy {
        let policy = match self.shards {
            None => Ok(Policy::by_load()),
            Some(least) => {
                let usual = Policy::new();
                let most = least.max(*usual.shards().end());
                usual.with_shards(least..=most)
            }
        };
        // This cannot fail, because the setters keep `shards` and `replicas` within the limits of a policy.
        policy.and_then(|policy| policy.with_replicas(self.replicas)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_their_range_are_refused() {
        let new = AgentsConfig::default;
        assert!(new().with_tick_interval(Duration::from_millis(9)).is_err());
        assert!(new().with_tick_interval(Duration::from_secs(3_601)).is_err());
        assert!(new().with_shards(0).is_err());
        assert!(new().with_shards(4_097).is_err());
        assert!(new().with_sink_backlog_bytes(None, MIN_SINK_BACKLOG_BYTES - 1).is_err());
        assert!(new().with_replicas(0).is_err());
        assert!(new().with_max_data_bytes(MIN_DATA_LIMIT_BYTES - 1).is_err());
        assert!(new().with_handler_limit(Duration::from_millis(99)).is_err());
        assert!(new().with_handler_limit(Duration::from_secs(3_601)).is_err());
        let config = new().with_shards(3).and_then(|config| config.with_replicas(5)).unwrap();
        assert_eq!((config.shards(), config.replicas()), (3, 5));
    }

    #[test]
    fn the_shard_count_follows_the_load_unless_a_minimum_is_set() {
        let usual = AgentsConfig::default();
        assert_eq!(usual.policy(), Policy::by_load());
        let eight = usual.with_shards(8).unwrap();
        assert_eq!(eight.policy(), Policy::new());
        assert_eq!(eight.with_shards(2_000).unwrap().policy().shards(), 2_000..=2_000);
    }
}
