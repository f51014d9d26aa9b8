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
        /// Calls `Extension::read_history`.
        Read { key: String, query: Vec<u8> },
        /// Lists the keys that have changed after a time. The search begins at the row `from`.
        Changed { prefix: String, after: LogTime, from: Vec<u8>, limit: u32 },
    }

    pub enum HistoryAnswer {
        /// The rules, the current time, and the highest hash that the shard serves.
        Rules(Vec<HistoryRule>, LogTime, KeyHash),
        Read(Vec<u8>),
        /// The keys, and the position of the next page.
        Changed(Vec<String>, Option<Vec<u8>>),
    }
}

impl HistoryQuery {
    /// The query goes to the shard that serves this hash.
    pub(crate) fn hash(&self) -> KeyHash {
        match self {
            Self::Rules(hash) => *hash,
            Self::Read { key, .. } => KeyHash::of(key),
            Self::Changed { from, .. } => hash_of(from),
        }
    }
}
