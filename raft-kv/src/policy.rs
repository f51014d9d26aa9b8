//! The policy that divides a keyspace into shards. Every setter checks its value, so a `Policy` is always valid.
//!
//! A change to the minimum or maximum number of shards is applied immediately. The limits on a shard's keys, bytes and
//! load are applied when leaders report the size and load of their shards (`keyspaces/split_merge_plan.rs`).
//!
//! A policy *follows the cluster* if its number of shards scales with the load and the number of nodes
//! (`Policy::by_load`). Such a policy is recognized by its load limit, which has the special value [`CORE_LIMIT`]. This
//! avoids a new field in the stored format. An ordinary policy has no use for that value, because its limit counts
//! commands per second, and no shard can run that many. Older versions of this crate do not recognize the special
//! value. They create the keyspace with the minimum number of shards, and split shards by size alone.

use std::ops::RangeInclusive;
use std::time::Duration;

use rafted_value::rkyv;

use crate::envelope::opaque;

/// How a keyspace is divided into shards.
///
/// ```
/// use raft_kv::Policy;
///
/// let policy = Policy::builder().shards(8..=64).replicas(3).build()?;
/// assert_eq!(policy.shards(), 8..=64);
///
/// let error = Policy::builder().shards(8..=64).replicas(0).build().unwrap_err();
/// assert_eq!(error.to_string(), "replicas = 0 is not allowed: at least 1");
/// # Ok::<(), raft_kv::PolicyError>(())
/// ```
#[derive(Debug, Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "raw::Raw", into = "raw::Raw"))]
pub struct Policy {
    min_shards: u32,
    max_shards: u32,
    max_keys_per_shard: u64,
    max_bytes_per_shard: u64,
    max_load_per_shard: u64,
    merge_ratio: f64,
    cool_down_ms: u64,
    replicas: u32,
    /// Holds `load - 1`, where `load` is the load that a shard counts for each query to a missing key. Older
    /// versions of this crate always wrote a 0 in this place. Because of the offset, that 0 is read as the default
    /// load of 1. The subtraction wraps, so a load of 0 is stored as `u32::MAX`.
    missing_query_load_less_one: u32,
}

opaque!(Policy);

/// A builder for a [`Policy`]. Create it with [`Policy::builder`]; [`PolicyBuilder::build`] reports invalid settings.
#[derive(Debug, Clone)]
#[must_use = "settings are checked by `build`"]
pub struct PolicyBuilder {
    /// The policy so far, or the first error. After an error, setters change nothing.
    policy: Result<Policy, PolicyError>,
}

/// An error for a setting whose value is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{setting} = {given} is not allowed: {allowed}")]
pub struct PolicyError {
    /// The name of the setting.
    pub setting: &'static str,
    /// The value that was given.
    pub given: String,
    /// The values that are allowed.
    pub allowed: &'static str,
}

/// The load limit per second of a policy that [follows the cluster](Policy::by_load). Such a policy measures load as
/// CPU time in microseconds. 700,000 microseconds per second are 70 % of one core. The other 30 % are left for bursts.
/// An older version of this crate interprets the limit as 700,000 commands per second, which no group can reach.
pub(crate) const CORE_LIMIT: u64 = 700_000;

/// The maximum number of shards in a keyspace. Each shard is a group on several nodes.
pub const MAX_SHARDS: u32 = 4_096;

impl Default for Policy {
    fn default() -> Self {
        Self {
            // This is a little more than the number of nodes in a small cluster, so that each node leads some shards.
            min_shards: 8,
            max_shards: 1_024,
            // Few shards make commands cheaper. A shard of this size can still be sent to a new node in about a minute.
            max_keys_per_shard: 4_000_000,
            max_bytes_per_shard: 2 << 30,
            // In commands and queries per second. This is about 50 % of the measured command throughput of one group.
            max_load_per_shard: 10_000,
            // A merged shard is below half of each limit, so it is not split again immediately.
            merge_ratio: 0.4,
            cool_down_ms: 60_000,
            // Tolerates the loss of one node.
            replicas: 3,
            missing_query_load_less_one: 0,
        }
    }
}

impl Policy {
    /// Returns the default policy: 8 to 1,024 shards of 3 replicas.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a builder that starts from the default policy: 8 to 1,024 shards of 3 replicas.
    pub fn builder() -> PolicyBuilder {
        PolicyBuilder { policy: Ok(Self::default()) }
    }

    /// Returns a policy that *follows the cluster*: the number of shards scales with the load and the number of nodes.
    /// The policy uses as few shards as it can. That makes each command cheaper, because more commands share one
    /// message and one disk sync.
    ///
    /// The keyspace begins with one shard. A shard is split when it is too large, or when its commands and queries keep
    /// one CPU core of its leader busy. Only the CPU time of these requests matters, not their number. Shards are also
    /// split to use more nodes. With the default of three replicas, a single shard already uses three nodes. A larger
    /// cluster gets at least as many shards as nodes. A hash places their replicas, so with this few shards, a node may
    /// get none. The leaders are spread evenly over the nodes that have replicas.
    ///
    /// The returned policy has a [load limit](Policy::max_load_per_shard) of 700,000 microseconds of CPU time per
    /// second. Leave that limit unchanged, because this exact value is what marks a policy as following the cluster.
    /// You can change all other settings. The number of shards always stays [within the range that you
    /// set](PolicyBuilder::shards).
    ///
    /// ```
    /// use raft_kv::Policy;
    ///
    /// let policy = Policy::by_load();
    /// assert_eq!(policy.shards(), 1..=1_024);
    /// assert!(policy.follows_cluster() && !Policy::new().follows_cluster());
    /// ```
    pub fn by_load() -> Self {
        Self::for_nodes(1)
    }

    /// Returns [`Policy::by_load`] with a minimum of `nodes` shards, one for each node.
    pub fn for_nodes(nodes: u32) -> Self {
        let (default, min) = (Self::default(), nodes.clamp(1, MAX_SHARDS));
        // Allow enough shards for the cluster to double in size.
        let max_shards = default.max_shards.max(min.saturating_mul(2)).min(MAX_SHARDS);
        Self { min_shards: min, max_shards, max_load_per_shard: CORE_LIMIT, ..default }
    }

    /// If this is [`Policy::for_nodes`] or the default policy of a release that kept all data in memory, returns the
    /// same policy with today's larger limits. Returns any other policy unchanged.
    #[doc(hidden)]
    #[must_use]
    pub fn with_current_defaults(&self) -> Self {
        let current = if self.follows_cluster() { Self::for_nodes(self.min_shards) } else { Self::default() };
        let current = Self { replicas: self.replicas, ..current };
        let max_shards = current.min_shards.saturating_mul(2).clamp(64, MAX_SHARDS);
        let former = Self { max_shards, max_keys_per_shard: 1_000_000, max_bytes_per_shard: 256 << 20, ..current };
        if *self == former { current } else { self.clone() }
    }

    /// Whether the number of shards scales with the load and the number of nodes: see [`Policy::by_load`].
    pub fn follows_cluster(&self) -> bool {
        self.max_load_per_shard == CORE_LIMIT
    }

    /// Sets [`PolicyBuilder::shards`], and checks the range immediately.
    pub fn with_shards(mut self, shards: RangeInclusive<u32>) -> Result<Self, PolicyError> {
        let (min, max) = shards.clone().into_inner();
        if min == 0 || max < min || max > MAX_SHARDS {
            let allowed = "1 <= min_shards <= max_shards <= 4096";
            return Err(PolicyError { setting: "shards", given: format!("{min} to {max}"), allowed });
        }
        (self.min_shards, self.max_shards) = (min, max);
        Ok(self)
    }

    /// Sets [`PolicyBuilder::max_keys_per_shard`], and checks the number immediately.
    pub fn with_max_keys_per_shard(mut self, max: u64) -> Result<Self, PolicyError> {
        self.max_keys_per_shard = at_least("max_keys_per_shard", max, 2, "at least 2")?;
        Ok(self)
    }

    /// Sets [`PolicyBuilder::max_bytes_per_shard`], and checks the number immediately.
    pub fn with_max_bytes_per_shard(mut self, max: u64) -> Result<Self, PolicyError> {
        self.max_bytes_per_shard = at_least("max_bytes_per_shard", max, 1_024, "at least 1024")?;
        Ok(self)
    }

    /// Sets [`PolicyBuilder::max_load_per_shard`], and checks the load immediately.
    pub fn with_max_load_per_shard(mut self, max: u64) -> Result<Self, PolicyError> {
        self.max_load_per_shard = at_least("max_load_per_shard", max, 1, "at least 1")?;
        Ok(self)
    }

    /// Sets [`PolicyBuilder::missing_query_load`].
    pub fn with_missing_query_load(mut self, load: u32) -> Self {
        self.missing_query_load_less_one = load.wrapping_sub(1);
        self
    }

    /// Sets [`PolicyBuilder::merge_ratio`], and checks the ratio immediately.
    pub fn with_merge_ratio(mut self, ratio: f64) -> Result<Self, PolicyError> {
        if !(ratio > 0.0 && ratio < 1.0) {
            let allowed = "a number above 0 and below 1";
            return Err(PolicyError { setting: "merge_ratio", given: ratio.to_string(), allowed });
        }
        self.merge_ratio = ratio;
        Ok(self)
    }

    /// Sets [`PolicyBuilder::cool_down`], and checks the time immediately.
    pub fn with_cool_down(mut self, cool_down: Duration) -> Result<Self, PolicyError> {
        if cool_down > MAX_COOL_DOWN {
            let given = format!("{cool_down:?}");
            return Err(PolicyError { setting: "cool_down", given, allowed: "at most 24 hours (86400000 ms)" });
        }
        // A day has far fewer milliseconds than a `u64` can hold.
        self.cool_down_ms = cool_down.as_millis() as u64;
        Ok(self)
    }

    /// Sets [`PolicyBuilder::replicas`], and checks the number immediately.
    pub fn with_replicas(mut self, replicas: u32) -> Result<Self, PolicyError> {
        at_least("replicas", replicas.into(), 1, "at least 1")?;
        self.replicas = replicas;
        Ok(self)
    }

    /// The minimum and maximum number of shards.
    pub fn shards(&self) -> RangeInclusive<u32> {
        self.min_shards..=self.max_shards
    }

    /// The number of keys above which a shard is split.
    pub fn max_keys_per_shard(&self) -> u64 {
        self.max_keys_per_shard
    }

    /// The number of bytes above which a shard is split.
    pub fn max_bytes_per_shard(&self) -> u64 {
        self.max_bytes_per_shard
    }

    /// The load per second above which a shard is split.
    pub fn max_load_per_shard(&self) -> u64 {
        self.max_load_per_shard
    }

    /// The load of a query whose key has no value.
    pub fn missing_query_load(&self) -> u32 {
        self.missing_query_load_less_one.wrapping_add(1)
    }

    /// The merge threshold. Neighbouring shards can be merged if their combined keys, bytes and load are each at most
    /// `merge_ratio` times the corresponding limit.
    pub fn merge_ratio(&self) -> f64 {
        self.merge_ratio
    }

    /// The minimum time after a split or merge before the same shard is split or merged again.
    pub fn cool_down(&self) -> Duration {
        Duration::from_millis(self.cool_down_ms)
    }

    /// The number of replicas of each shard.
    pub fn replicas(&self) -> u32 {
        self.replicas
    }
}

impl PolicyBuilder {
    /// Sets the minimum and maximum number of shards: 1 to [`MAX_SHARDS`] (default 8 to 1,024).
    pub fn shards(self, shards: RangeInclusive<u32>) -> Self {
        self.set(|policy| policy.with_shards(shards))
    }

    /// Sets the number of keys above which a shard is split: at least 2 (default 4,000,000).
    pub fn max_keys_per_shard(self, max: u64) -> Self {
        self.set(|policy| policy.with_max_keys_per_shard(max))
    }

    /// Sets the total size of keys and values above which a shard is split: at least 1,024 bytes (default 2 GiB).
    pub fn max_bytes_per_shard(self, max: u64) -> Self {
        self.set(|policy| policy.with_max_bytes_per_shard(max))
    }

    /// Sets the load per second above which a shard is split: at least 1 (default 10,000).
    ///
    /// A command and a query each count as 1, unless the value's type sets another load
    /// ([`Outcome::with_load`](crate::Outcome::with_load), [`KeyedValue::query_load`](crate::KeyedValue::query_load)).
    /// Operations on all keys, such as listings, add no load. But if such an operation runs a command on each key,
    /// those commands count.
    ///
    /// The value 700,000 is special: it makes the policy [follow the cluster](Policy::by_load).
    pub fn max_load_per_shard(self, max: u64) -> Self {
        self.set(|policy| policy.with_max_load_per_shard(max))
    }

    /// Sets the load of a query whose key has no value (default 1). With a load of 0, such queries are not counted.
    pub fn missing_query_load(self, load: u32) -> Self {
        self.set(|policy| Ok(policy.with_missing_query_load(load)))
    }

    /// Sets the merge threshold: above 0 and below 1 (default 0.4). Neighbouring shards can be merged if their combined
    /// keys, bytes and load are each at most `ratio` times the corresponding limit.
    pub fn merge_ratio(self, ratio: f64) -> Self {
        self.set(|policy| policy.with_merge_ratio(ratio))
    }

    /// Sets the minimum time after a split or merge before the same shard is split or merged again: at most a day
    /// (default a minute). This keeps a shard from alternating between splits and merges.
    ///
    /// Less than a millisecond counts as zero. The cool-down does not apply while the number of shards is outside the
    /// policy's range. A shard that reaches more than 200 % of a limit is split even during its cool-down.
    pub fn cool_down(self, cool_down: Duration) -> Self {
        self.set(|policy| policy.with_cool_down(cool_down))
    }

    /// Sets the number of replicas of each shard: at least 1 (default 3). If the cluster has fewer nodes than that,
    /// each node has one replica.
    pub fn replicas(self, replicas: u32) -> Self {
        self.set(|policy| policy.with_replicas(replicas))
    }

    /// Returns the policy, or an error for the first value that is not allowed.
    pub fn build(self) -> Result<Policy, PolicyError> {
        self.policy
    }

    fn set(self, set: impl FnOnce(Policy) -> Result<Policy, PolicyError>) -> Self {
        Self { policy: self.policy.and_then(set) }
    }
}

const MAX_COOL_DOWN: Duration = Duration::from_secs(24 * 60 * 60);

fn at_least(setting: &'static str, given: u64, min: u64, allowed: &'static str) -> Result<u64, PolicyError> {
    if given < min { Err(PolicyError { setting, given: given.to_string(), allowed }) } else { Ok(given) }
}

/// The representation of a policy in human-written formats such as JSON. A missing field gets its default.
#[cfg(feature = "serde")]
mod raw {
    use std::time::Duration;

    use super::{Policy, PolicyError};

    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub(super) struct Raw {
        min_shards: Option<u32>,
        max_shards: Option<u32>,
        max_keys_per_shard: u64,
        max_bytes_per_shard: u64,
        max_load_per_shard: u64,
        missing_query_load: u32,
        merge_ratio: f64,
        cool_down_ms: u64,
        replicas: u32,
    }

    impl Default for Raw {
        fn default() -> Self {
            let default = Self::from(Policy::default());
            Self { min_shards: None, max_shards: None, ..default }
        }
    }

    impl TryFrom<Raw> for Policy {
        type Error = PolicyError;

        /// If only one of `min_shards` and `max_shards` is given, the other's default is adjusted so that
        /// `min_shards <= max_shards`.
        fn try_from(raw: Raw) -> Result<Self, PolicyError> {
            let default = Policy::default();
            let min = raw.min_shards.unwrap_or(default.min_shards.min(raw.max_shards.unwrap_or(u32::MAX)));
            let max = raw.max_shards.unwrap_or(default.max_shards.max(min));
            default
                .with_shards(min..=max)?
                .with_max_keys_per_shard(raw.max_keys_per_shard)?
                .with_max_bytes_per_shard(raw.max_bytes_per_shard)?
                .with_max_load_per_shard(raw.max_load_per_shard)?
                .with_missing_query_load(raw.missing_query_load)
                .with_merge_ratio(raw.merge_ratio)?
                .with_cool_down(Duration::from_millis(raw.cool_down_ms))?
                .with_replicas(raw.replicas)
        }
    }

    impl From<Policy> for Raw {
        fn from(policy: Policy) -> Self {
            Self {
                min_shards: Some(policy.min_shards),
                max_shards: Some(policy.max_shards),
                max_keys_per_shard: policy.max_keys_per_shard,
                max_bytes_per_shard: policy.max_bytes_per_shard,
                max_load_per_shard: policy.max_load_per_shard,
                missing_query_load: policy.missing_query_load(),
                merge_ratio: policy.merge_ratio,
                cool_down_ms: policy.cool_down_ms,
                replicas: policy.replicas,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_their_range_are_refused_with_the_range() {
        let new = Policy::new;
        let refused = [
            new().with_shards(0..=4),
            new().with_shards(RangeInclusive::new(5, 4)),
            new().with_shards(1..=MAX_SHARDS + 1),
            new().with_max_keys_per_shard(1),
            new().with_max_bytes_per_shard(1_023),
            new().with_max_load_per_shard(0),
            new().with_merge_ratio(0.0),
            new().with_merge_ratio(1.0),
            new().with_merge_ratio(f64::NAN),
            new().with_cool_down(MAX_COOL_DOWN + Duration::from_millis(1)),
            new().with_replicas(0),
        ];
        for result in refused {
            let error = result.unwrap_err();
            assert!(error.to_string().contains(error.allowed), "{error}");
        }
    }

    #[test]
    fn a_builder_sets_what_the_single_setters_do_and_reports_the_first_wrong_value() {
        let built = Policy::builder()
            .shards(2..=3)
            .max_keys_per_shard(4)
            .max_bytes_per_shard(5_000)
            .max_load_per_shard(6)
            .missing_query_load(7)
            .merge_ratio(0.25)
            .cool_down(Duration::from_millis(8))
            .replicas(9)
            .build();
        let expected = Policy {
            min_shards: 2,
            max_shards: 3,
            max_keys_per_shard: 4,
            max_bytes_per_shard: 5_000,
            max_load_per_shard: 6,
            merge_ratio: 0.25,
            cool_down_ms: 8,
            replicas: 9,
            missing_query_load_less_one: 6,
        };
        assert_eq!(built, Ok(expected));
        assert_eq!(Policy::builder().build(), Ok(Policy::new()));
        let wrong = Policy::builder().merge_ratio(2.0).replicas(0).shards(1..=2).build().unwrap_err();
        assert_eq!((wrong.setting, wrong.given.as_str()), ("merge_ratio", "2"));
    }

    #[test]
    fn for_nodes_gives_one_shard_per_node_and_follows_the_cluster_until_the_load_limit_changes() {
        for (nodes, shards) in [(0, 1..=1_024), (3, 3..=1_024), (600, 600..=1_200), (u32::MAX, MAX_SHARDS..=MAX_SHARDS)]
        {
            assert_eq!(Policy::for_nodes(nodes).shards(), shards);
        }
        assert_eq!(Policy::by_load().shards(), 1..=1_024);
        let changed = Policy::for_nodes(3).with_shards(1..=2).unwrap().with_replicas(1).unwrap();
        assert!(changed.follows_cluster());
        assert!(!changed.with_max_load_per_shard(CORE_LIMIT + 1).unwrap().follows_cluster());
    }

    #[cfg(feature = "serde")]
    #[test]
    fn json_goes_through_the_same_setters() {
        let read = |json: &str| serde_json::from_str::<Policy>(json);
        assert_eq!(read("{}").unwrap(), Policy::new());
        assert_eq!(read(r#"{"min_shards":2000}"#).unwrap().shards(), 2_000..=2_000);
        assert_eq!(read(r#"{"max_shards":2}"#).unwrap().shards(), 2..=2);
        assert_eq!(read(r#"{"cool_down_ms":5}"#).unwrap().cool_down(), Duration::from_millis(5));
        assert_eq!(read("{}").unwrap().missing_query_load(), 1);
        assert_eq!(read(r#"{"missing_query_load":0}"#).unwrap().missing_query_load(), 0);
        for wrong in [
            r#"{"min_shards":0}"#,
            r#"{"shards":3}"#,
            r#"{"merge_ratio":2}"#,
            r#"{"replicas":0}"#,
            r#"{"replicas":-1}"#,
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        let policy =
            Policy::new().with_shards(3..=9).unwrap().with_merge_ratio(0.25).unwrap().with_missing_query_load(7);
        assert_eq!(read(&serde_json::to_string(&policy).unwrap()).unwrap(), policy);
    }
}
