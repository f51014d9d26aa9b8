//! [Attributes]: https://github.com/dist-agent/dist-agent/blob/main/batched-comm/versioned-types/README.md
//! [Shards]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/sharding.md#how-a-shard-splits
//! [Policy]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/sharding.md#policy
//! [Limits]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/limits.md#keyspaces
//! [Performance]: https://github.com/dist-agent/dist-agent/blob/main/docs/performance.md
//! [Guarantees]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/guarantees.md
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

/// Whether the simulation has planted this bug (`test_switches.rs`).
macro_rules! is_planted {
    ($bug:ident) => {{
        #[cfg(feature = "test-switches")]
        let is_planted = crate::test_switches::TestSwitch::$bug.is_enabled();
        #[cfg(not(feature = "test-switches"))]
        let is_planted = false;
        is_planted
    }};
}

mod released;
#[doc(hidden)]
pub mod salvage;
mod kv;
mod rebalancing;
mod ticker;
mod types;
mod routing;
mod error;
mod keyspaces;
mod shard;
mod blocking;
mod policy;
mod keyed_value;
mod history;
mod index;
mod rows;
mod hash;
mod envelope;
mod forms;
#[cfg(feature = "test-switches")]
mod test_switches;

pub use crate::error::KvError;
pub use crate::hash::{KeyHash, fingerprint};
pub use crate::history::rules::{ALL_GROUPS, HistoryRule};
pub use crate::history::{HistoryEntry, HistoryReader, PastChange, Recorder, first_version_after, time_of_version};
pub use crate::index::{Term, TermChange, Terms};
pub use crate::keyed_value::{
    Basis, Decided, Deciding, KeyedValue, Label, Next, OlderForm, OlderForms, Outcome, Spent,
};
pub use crate::keyed_value::{Expiry, FurtherRows, History, Recording, RemoteQueries, RequestRules, RowRole};
pub use crate::keyed_value::{FailsOnErr, Transactions};
pub use crate::kv::backup::error::BackupError;
pub use crate::kv::checkpoint::Checkpoint;
pub use crate::kv::client::Client;
pub use crate::kv::keyspace::{AtomicError, Keyspace, PrefixCursor, PrefixWatchError, step};
pub use crate::kv::{KeyspaceInfo, Kv, PutOutcome, ShardInfo};
pub use crate::policy::{Policy, PolicyBuilder, PolicyError};
pub use crate::routing::admission::Permit;
pub use crate::rows::{Collection, RowChanges, RowError, RowWrite, Rows, batch::RowBatch};
pub use crate::shard::{KeyAnswer, Precondition, ShardId, ShardStats, assert_replays, written_version};
pub use crate::types::hook::{KeyEvent, KeyedHook};
pub use crate::types::registry::KeyedTypes;

pub use {raft_fleet, rafted_value};

/// The requests that the methods of a [`Keyspace`] return, and their replies. A request is sent when it is awaited.
pub mod request {
    pub use crate::kv::keyspace::{
        AtomicRequest, AtomicStep, Change, IdempotencyKey, KeyChange, PrefixWatch, Subscription,
    };
    pub use crate::kv::keyspace::{CommandRequest, Page, QueryRequest, Scan, ScanCursor, Watch, WatchedKey};
    pub use crate::routing::request::Request;
    pub use crate::shard::VersionedReply;
}

/// The limits that this crate enforces, and the default timeout of requests.
pub mod limits {
    pub use crate::error::{MAX_CLIENT_BYTES, MAX_KEY_BYTES, MAX_NAME_BYTES, MAX_REQUEST_NAME_BYTES};
    pub use crate::keyspaces::MAX_KEYSPACES;
    pub use crate::kv::keyspace::{MAX_STEPS, MAX_WATCHED_KEYS};
    pub use crate::policy::MAX_SHARDS;
    pub use crate::routing::request::DEFAULT_TIMEOUT;
    pub use crate::rows::{MAX_ROW_BYTES, MAX_ROW_KEY_BYTES};
    pub use crate::shard::{
        KEPT_FOR as REPLIES_KEPT_FOR, MAX_CLIENTS_PER_KEY, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_FOR, MAX_KEPT_REPLY_BYTES,
        MAX_KEYS_PER_REQUEST, MAX_REQUEST_NAMES_PER_KEY, MIN_KEPT_FOR, WINDOW as MAX_OPEN_SERIALS,
    };
}

// Crates that are built on this one use these items to access the shards that a node leads.
#[doc(hidden)]
pub use crate::{
    blocking::{BeingRead, run_blocking, yielding},
    error::is_request_name,
    hash::HashRange,
    index::{IndexGroup, KeyTerms},
    keyed_value::KeyedVersions,
    keyspaces::drafts::final_name,
    kv::KnownShards,
    kv::checkpoint::{CHECKPOINT_KEPT_FOR, CHECKPOINT_RENEWAL_INTERVAL},
    kv::data_meter::DataMeter,
    rows::staged_value,
    shard::{
        Accounts, IndexReader, KeyCount, MAX_PROGRAMS_PER_KEY, MAX_SCANNED_ANSWER_BYTES, PROGRAM, Phase, Position,
        Remembered, SavedReply, ShardActivity, TEXT, Tally, Tenure, Ticked, VersionPage, VersionScan, VersionedKey,
        keeps_counters, saved_parents,
    },
    types::led_shard::LedShard,
};

// Crates that are built on this one use these items to read indexes.
#[doc(hidden)]
pub use crate::{
    kv::keyspace::Hits,
    shard::{GroupProgress, Hit, IndexedKey, IndexedKeys, Search},
};

// The internal messages between nodes and shards. These types may change in any version.
#[doc(hidden)]
pub use crate::{
    hash::Remainder,
    keyspaces::move_state::{Ended, Move, MoveKind, MoveStep},
    keyspaces::split_merge_plan::Report,
    keyspaces::workflow::{Deregistration, Effect, Registration},
    keyspaces::{
        KeyspaceRecord, KeyspaceState, Keyspaces, KeyspacesAnswer, KeyspacesCommand, KeyspacesQuery, KeyspacesReply,
        MAX_REPORTS_AT_ONCE, Table,
    },
    routing::dispatcher::KEYSPACES_GROUP,
    shard::{
        Chunk, Cursor, Destination, Ending, Fragment, Frozen, HistoryAnswer, HistoryQuery, KEPT_FOR, KeepHistory, Once,
        Progress, Refused, Removed, Run, Scanned, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply, Step,
        StepRefused, StepTaken, Transfer, WINDOW,
    },
};

#[doc(hidden)]
#[cfg(feature = "test-switches")]
pub use crate::test_switches::TestSwitch;
