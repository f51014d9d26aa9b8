//! A page of the agents or plain keys of a checkpoint, as a node sends it for a point. It is never stored.

use rafted_value::blocks::{frame, unframe};
use rafted_value::{WireError, decode, encode};

use crate::Error;

rafted_value::messages! {
    /// The fields are those of raft-kv's `VersionPage`.
    pub struct ValuePage {
        pub items: Vec<Item>,
        pub lower: u32,
        pub upper: u32,
        pub next: Option<String>,
        pub last_version: u64,
        pub live_version: u64,
        pub stamp: u64,
        /// Whether nothing has changed from `lower` to `upper`. The page then has no items.
        pub is_skipped: bool,
        /// The version of the cells, if the items are agents.
        pub cell_version: Option<u64>,
    }

    /// An agent or a key.
    pub struct Item {
        pub key: String,
        pub version: u64,
        /// `None` if the version is so old that the earlier point must have it.
        pub value: Option<Vec<u8>>,
        /// When a plain key expires, in ms since 1970.
        pub expiry: Option<u64>,
    }
}

impl ValuePage {
    pub fn to_bytes(&self) -> Result<Vec<u8>, WireError> {
        Ok(frame(&encode(self)?))
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        decode(unframe(bytes).map_err(|error| Error::of_answer(&error))?).map_err(|error| Error::of_answer(&error))
    }
}
