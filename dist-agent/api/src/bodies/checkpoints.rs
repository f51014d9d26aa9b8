//! The bodies for backups that read only what has changed.

use std::collections::BTreeMap;
use std::time::Duration;

/// How long a [`TakenCheckpoint`] is kept after its last renewal.
pub const CHECKPOINT_LEASE: Duration = Duration::from_secs(20);

requests! {
    TakeCheckpoint {
        /// The keyspaces to leave out. Send the same names to `GET /v1/backup`.
        #[serde(default)] without: Vec<String>,
        /// Takes the checkpoint even if a split or merge is waiting.
        #[serde(default)] before_moves: bool,
    }
    KeepCheckpoint {
        checkpoint: String,
        /// Whether to renew the checkpoint. Otherwise it is deleted.
        keep: bool,
    }
    SavedRowsQuery {
        checkpoint: String,
        /// The agent's key, as in the backup.
        agent: String,
        /// The stamp of the rows, as in the agent's saved cell.
        stamp: u64,
        /// The header `Next-Cursor` of the previous block. Omit it to get the first block.
        cursor?: String,
    }
    SavedValuesQuery {
        checkpoint: String,
        keyspace: String,
        /// The first hash to read.
        lower: u32,
        /// The last hash to read.
        upper: u32,
        /// The key after which the page begins.
        after?: String,
        /// Values up to this version are left out.
        #[serde(default)] known_version: u64,
        /// If the shard still has this stamp from an earlier page, its keys are left out, too.
        known_stamp?: u64,
    }
}

answers! {
    TakenCheckpoint {
        /// The keyspaces in which a split or merge should finish first. If there are any, no checkpoint was taken, and
        /// the other fields are empty: ask again.
        moving: Vec<String>,
        checkpoint: String,
        /// The first cursor for `GET /v1/backup`. Its blocks leave out the rows of large agents. Reading the last
        /// block deletes the checkpoint.
        cursor: String,
        /// The time of the checkpoint, in ms since 1970.
        moment_ms: u64,
        /// The id that the cluster got when it was created.
        cluster: String,
        /// If two checkpoints have different numbers under the same name, a recovery or restore may lie between them.
        epochs: BTreeMap<String, u64>,
        /// For each keyspace that `GET /v1/backup/values` can read, the last hash of each shard.
        shards: BTreeMap<String, Vec<u32>>,
        /// Whether the cluster is in a drill.
        drill: bool,
    }
}
