//! The requests to a shard about the histories of its keys (`history.rs`).
#![allow(missing_docs, reason = "public only for tests")]

use rafted_value::LogTime;

use crate::hash::KeyHash;
use crate::history::rules::HistoryRule;
use crate::rows::layout::hash_of;

rafted_value::messages! {
    /// Sets a rule in the shard that serves `hash`.
    pub struct KeepHistory {
        pub hash: KeyHash,
        pub group: String,
        pub keep_ms: u64,
    }

    pub enum HistoryQuery {
        Rules(KeyHash),
        /// Calls `Recording::read`.
        Read { key: String, query: Vec<u8> },
        /// Lists the keys that have changed after a time. The search begins at the row `from`.
        Changed { prefix: String, after: LogTime, from: Vec<u8>, limit: u32 },
        /// Measures the histories. Needs the data formats 5.
        Usage(Box<UsagePosition>),
    }

    pub enum HistoryAnswer {
        /// The rules, the current time, and the highest hash that the shard serves.
        Rules(Vec<HistoryRule>, LogTime, KeyHash),
        Read(Vec<u8>),
        /// The keys, and the position of the next page.
        Changed(Vec<String>, Option<Vec<u8>>),
        Usage(Box<UsagePage>),
    }

    /// How far a measurement has come (`histories/usage.rs`).
    #[derive(Default)]
    pub struct UsagePosition {
        /// The prefix of the current key's rows, or the row at which the search for the next key begins.
        pub(crate) key: Vec<u8>,
        /// The key's rows from this one on are counted.
        pub(crate) below: Vec<u8>,
        /// The ranges of kept rows that are left to count, and the last range that was added to them.
        pub(crate) kept: Vec<(Vec<u8>, Vec<u8>)>,
        pub(crate) last_kept: (Vec<u8>, Vec<u8>),
    }

    pub struct UsagePage {
        /// The bytes of each account and group.
        pub(crate) totals: Vec<((String, String), u64)>,
        pub(crate) next: Option<UsagePosition>,
    }
}

impl HistoryQuery {
    /// The query goes to the shard that serves this hash.
    pub(crate) fn hash(&self) -> KeyHash {
        match self {
            Self::Rules(hash) => *hash,
            Self::Read { key, .. } => KeyHash::of(key),
            Self::Changed { from, .. } => hash_of(from),
            Self::Usage(at) => hash_of(&at.key),
        }
    }
}
