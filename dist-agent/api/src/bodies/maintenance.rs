//! The bodies for upgrades, recovery and backups.

use super::Body;

pub use crate::conversion::{Conversion, Convert, OldCount};

impl Body for Convert {
    const FIRST_FIELD: Option<&'static str> = Some("module");
}

impl Body for Conversion {
    const FIRST_FIELD: Option<&'static str> = Some("stage");
}

/// The maximum number of agents in a [`Release`].
pub const MAX_RELEASED_AT_ONCE: usize = 500;

requests! {
    Hold { hold: bool }
    Balancing { paused: bool }
    Apply { plan: String }
    BackupQuery {
        /// The header `Next-Cursor` of the previous block. Any node accepts it. Omit it to get the first block.
        cursor?: String,
        /// The keyspaces to leave out, separated by commas. Send the same value for each block.
        without?: String,
        /// Begins the backup with a block that has its time.
        #[serde(default)] moment: bool,
        /// Begins a backup that contains the idempotency keys.
        #[serde(default)] idempotency: bool,
        /// Leaves out the agents and the plain keys, which `GET /v1/backup/values` then reads.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")] without_values: bool,
    }
    RestoreQuery {
        /// Overwrites existing data. By default, existing data is kept.
        #[serde(default)] replace: bool,
        /// Writes nothing, and only reports which items can be restored.
        #[serde(default)] check: bool,
        /// Makes the timers and effects of restored agents wait for `POST /v1/restore/release`, for a day at most. By
        /// default, timers run immediately, and pending effects become dead letters.
        #[serde(default)] hold: bool,
        /// The backup's moment, in milliseconds since 1970. Written agents forget their later idempotency keys.
        #[serde(default, skip_serializing_if = "Option::is_none")] moment: Option<u64>,
    }
    BeginRestore {
        /// Describes the restored data in the cluster's health, in 1 to 200 bytes. Use the same name for each attempt.
        name: String,
        /// Whether only a part of a backup is restored. If so, a cluster that awaits a restore continues to wait.
        #[serde(default)] partial: bool,
        /// Makes a partial restore refuse the writes of clients with status 503 until it has ended, as a whole one does.
        #[serde(default)] block_clients: bool,
        /// Lets a whole restore begin although the cluster has other data. By default, it fails with status 409.
        #[serde(default)] accept_data: bool,
        /// The cluster that has written the backup. Unless it is this one, a restore into an empty cluster starts a drill.
        cluster?: String,
        /// Starts no drill.
        #[serde(default)] no_drill: bool,
    }
    EndRestore {
        /// The restore that has ended. If you omit it, all unfinished or awaited restores end.
        name?: String,
    }
    Release {
        /// Agents from the field `held` in the answers of `POST /v1/restore`.
        #[schemars(length(max = MAX_RELEASED_AT_ONCE))]
        agents: Vec<String>,
        /// Whether the agents' saved effects are sent. Otherwise they become dead letters.
        send_effects: bool,
        /// The `id` of the restore, by which `POST /v1/restore/letters` can select its dead letters.
        restore_id?: u32,
    }
}

answers! {
    Convertible { modules: Vec<String> }
    Upgrade {
        /// The newest data format that the cluster writes.
        forms: u32,
        /// The newest data format that this node's program can write.
        newest_forms: u32,
        held: bool,
        /// When the upgrade will be released, in ms since 1970. A hold or a lagging node delays the release. The value
        /// is null until all nodes are upgraded, and again after the release.
        releases_at_ms: Option<u64>,
        nodes: Vec<UpgradedNode>,
        /// The Raft groups on this node that keep their whole log, because the older format cannot hold their state.
        keeping_log: Vec<String>,
        /// The modules whose handlers ran on every replica in the last 10 minutes. They must be deterministic.
        modules_on_replicas: Vec<String>,
        problems: Vec<String>, stale: bool,
    }
    /// `reads` is the newest data format that the node can read. `reason` says why the node cannot be downgraded.
    UpgradedNode { name: String, reads: u32, answers: bool, can_go_back: bool, reason: Option<String> }
    /// `text` explains the plan to a person. To carry it out, send `plan` with POST.
    Recovery {
        groups: Vec<PlannedGroup>, leaderless: Vec<Leaderless>, hopeless: Vec<Hopeless>, left_out: u64,
        text: String, plan: String,
    }
    PlannedGroup {
        group: String, chosen: String, survivors: Vec<String>, fenced: Vec<Member>,
        entries: u64, uncertain_entries: u64, may_lose_acknowledged: bool,
    }
    Leaderless { name: String, since_ms: u64, members: Vec<Member>, majority_lost: bool }
    /// `absence` is `unreachable`, `dead`, `missing` or `gone`; null if the member answers.
    Member { node: String, absence: Option<String> }
    Hopeless { group: String, reason: String }
    Recovered { groups: Vec<GroupOutcome> }
    /// `outcome` is `recovered`, `already_recovered`, `begun`, `outdated`, `not_happened` or `unknown`.
    GroupOutcome { group: String, outcome: String, message: String }
    RestoreState {
        /// Whether any restore blocks the writes of clients.
        clients_blocked: bool,
        /// Whether the cluster is in a drill, and so holds its timers, effects and tasks.
        drill: bool,
        /// In the answer to a beginning: whether a whole restore has first found the cluster with data, and serving.
        was_serving: bool,
        /// In the answer to a beginning: the same number for each attempt. It is missing during an upgrade.
        id?: u32,
    }
    /// `names` has the name with which each restore has begun, the oldest first.
    UnfinishedRestores { names: Vec<String> }
    /// The result for the items of one block: quotas, agents, keyspaces or keys.
    RestoreCounts {
        restored: u64,
        /// The number of items that already existed, and were left unchanged.
        kept: u64,
        /// The number of keys that were left out, because they have expired since the backup.
        expired: u64,
        /// The items that can never be restored, each with the reason.
        failed: Vec<String>,
        /// With `hold`: the number of agents that already existed, and differed from the backup.
        changed: u64,
        /// With `hold`: the agents that wait for `POST /v1/restore/release`.
        held: Vec<String>,
        /// Why the restore is slow, if a split or merge has delayed it.
        delay?: String,
    }
}
