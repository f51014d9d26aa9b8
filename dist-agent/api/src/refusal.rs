//! The table of the reasons for which a node refuses a valid request.

use std::time::Duration;

use crate::code::Code;

/// A row is `Reason = name, code, retry delay in ms, remedy`. The remedy is `None` if lasting refusals are no problem
/// of the cluster, or if another problem already reports their cause.
macro_rules! reasons {
    ($(#[doc = $doc:literal] $reason:ident = $name:literal, $code:ident, $retry_ms:expr, $remedy:expr;)*) => {
        /// The limit or condition that has kept a valid request from running. Several reasons share one [`Code`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum RefusalReason { $(#[doc = $doc] $reason,)* }

        impl RefusalReason {
            /// All reasons. The index of each is `reason as usize`.
            pub const ALL: &[Self] = &[$(Self::$reason,)*];

            /// The text in the field `detail` of an HTTP answer, and in the labels of metrics.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$reason => $name,)* }
            }

            /// The code of the error.
            pub const fn code(self) -> Code {
                match self { $(Self::$reason => Code::$code,)* }
            }

            /// The suggested delay before a retry, for refusals whose exact waiting time is unknown.
            pub fn retry_after(self) -> Option<Duration> {
                match self { $(Self::$reason => $retry_ms,)* }.map(Duration::from_millis)
            }

            /// The advice to the operator if the refusals last. With `None`, they are not reported as a problem.
            pub const fn remedy(self) -> Option<&'static str> {
                match self { $(Self::$reason => $remedy,)* }
            }
        }

        /// The comment of each reason, for the manual.
        #[cfg(all(test, feature = "json"))]
        const CAUSES: &[&str] = &[$($doc),*];

        /// Distinguishes errors that have the same code. Newer nodes may send further values.
        #[cfg(feature = "json")]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum Detail {
            /// The shards could not be paused for a backup. The same request may succeed later.
            NotPaused,
            /// The backup cannot continue, but a new backup may succeed.
            BackUpAgain,
            $(#[doc = $doc] $reason,)*
            /// A user's token has expired. A new token may be accepted.
            TokenExpired,
            /// A detail that only a newer node knows.
            #[serde(other)]
            Unknown,
        }

        #[cfg(feature = "json")]
        impl Detail {
            /// Returns the reason, if the error is a refusal.
            pub fn reason(self) -> Option<RefusalReason> {
                match self { $(Self::$reason => Some(RefusalReason::$reason),)* _ => None }
            }
        }

        #[cfg(feature = "json")]
        impl From<RefusalReason> for Detail {
            fn from(reason: RefusalReason) -> Self {
                match reason { $(RefusalReason::$reason => Self::$reason,)* }
            }
        }
    };
}

reasons! {
    /// The node has reached its limit on open requests.
    OpenRequests = "open_requests", Overloaded, Some(1_000),
        Some("It has too many open requests: look for slow clients, raise --max-open-requests, or add a node");
    /// The node gets more requests than it can read in time.
    Flood = "flood", Overloaded, Some(1_000),
        Some("It gets more requests than it can read: send commands in batches, use --threads several, or add a node");
    /// The node's memory for large request bodies is in use.
    LargeBodies = "large_bodies", Overloaded, Some(1_000),
        Some("It has no room for further large requests: send fewer at a time, or add a node");
    /// The node's memory for searches is in use.
    SearchMemory = "search_memory", Overloaded, Some(1_000),
        Some("It has no room for further searches: run fewer reports at a time, or raise --max-memory");
    /// The node has reached its limit on event streams.
    Streams = "streams", Overloaded, Some(1_000), None;
    /// The end user has too many open requests or streams.
    UserShare = "user_share", Overloaded, Some(1_000), None;
    /// Too many requests wait for a shard, on this node or at the shard's leader.
    QueueFull = "queue_full", Overloaded, Some(200),
        Some("Too many requests wait for their shards: look for busy keys and slow disks, or add shards and nodes");
    /// Too many handlers of the module are slow, and still running.
    SlowHandlers = "slow_handlers", NoLeader, None,
        Some("Handlers do not return: correct the module that the errors name, and restart the nodes");
    /// The agent has too many pending effects, or its backlog for a sink is full.
    PendingEffects = "pending_effects", Overloaded, Some(1_000),
        Some("Agents have too many pending effects: `ctl effects` shows why they wait");
    /// The agent or key remembers the maximum number of clients with numbered idempotency keys.
    IdempotencyKeys = "idempotency_keys", Overloaded, Some(60_000),
        Some("Agents or keys remember too many clients: reuse the client names in numbered idempotency keys");
    /// The node applies rate limits to the maximum number of agents or end users.
    RateBuckets = "rate_buckets", Overloaded, Some(1_000),
        Some("It applies rate limits to too many agents or users: use limits that refill sooner, or add a node");
    /// The cluster has the maximum number of keyspaces.
    Keyspaces = "keyspaces", Overloaded, Some(1_000), Some("The cluster has too many keyspaces: delete some");
    /// The requests exceed the rate limit of the agent or the end user.
    RateLimit = "rate_limit", RateLimited, Some(1_000), None;
    /// The quota has its maximum number of agents.
    QuotaAgents = "quota_agents", QuotaLimitReached, Some(1_000), None;
    /// The quota has its maximum number of bytes.
    QuotaBytes = "quota_bytes", QuotaLimitReached, Some(1_000), None;
    /// The last free slots of the quota are reserved for other agents.
    QuotaReserved = "quota_reserved", Overloaded, Some(500), None;
    /// The agents of a deleted quota are still being removed.
    QuotaDeletion = "quota_deletion", Overloaded, Some(250), None;
    /// Nodes have reached their limit for data in memory.
    DataFull = "data_full", Overloaded, Some(1_000), None;
    /// Disks are nearly full.
    DiskNearlyFull = "disk_nearly_full", Overloaded, Some(1_000), None;
    /// The disk of the shard's leader is completely full.
    DiskFull = "disk_full", NotReady, None, None;
    /// The node's clock is hours ahead of the shard's clock.
    ClockAhead = "clock_ahead", NotReady, None, Some("Its clock is hours ahead of the shards: correct the clocks");
    /// The agent is being rewound.
    Rewinding = "rewinding", Overloaded, Some(1_000), None;
    /// A restore blocks the writes of clients.
    Restoring = "restoring", NotReady, Some(1_000), None;
    /// The request needs an upgrade that is unfinished or on hold.
    UpgradePending = "upgrade_pending", UpgradePending, None,
        Some("The requests need an upgrade that is unfinished or on hold: see `ctl upgrade status`");
    /// Other nodes cannot read the request, because they run another version of the program.
    OtherVersion = "other_version", OtherVersion, None,
        Some("Other nodes cannot read its requests: run the same program on all nodes");
}

#[cfg(test)]
#[cfg(feature = "json")]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_sent_under_its_name() {
        for &reason in RefusalReason::ALL {
            assert_eq!(serde_json::to_value(Detail::from(reason)).unwrap(), reason.name());
            assert!(reason.code().status() != 429 || reason.retry_after().is_some(), "{reason:?}");
        }
    }

    #[test]
    fn generate_the_table_of_reasons() {
        let rows = RefusalReason::ALL.iter().zip(CAUSES).map(|(reason, cause)| {
            let error = format!("{} `{}`", reason.code().status(), reason.code().name());
            let remedy = reason.remedy().map(|remedy| remedy.split_once(": ").map_or(remedy, |(_, advice)| advice));
            [format!("`{}`", reason.name()), error, (*cause).to_owned(), remedy.unwrap_or_default().to_owned()]
        });
        let heads = ["`detail`", "status and `error`", "cause", "remedy in `requests_refused`"];
        testkit::generated_table("docs/reference/refusals.md", "reasons", heads, rows);
    }
}
