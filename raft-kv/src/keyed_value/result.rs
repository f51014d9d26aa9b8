//! The stored result of a command or timeout that has run on the leader (`shard/results.rs`).

use crate::rows::batch::InOneCopy;

rafted_value::messages! {
    /// The result for one key. Values and replies are encoded in the version of the log entry.
    pub struct KeyResult {
        pub(crate) key: String,
        /// The version of the value that the code has seen; `None` if the key had no value.
        pub(crate) basis: Option<u64>,
        /// The version of the next value. The leader chooses it, so that the key's next result can name it.
        pub(crate) version: u64,
        /// The message of a panic, or the outcome.
        pub(crate) outcome: Result<KeyOutcome, String>,
    }

    /// An encoded [`Outcome`](super::Outcome).
    pub struct KeyOutcome {
        pub(crate) next: NextBytes,
        #[rkyv(with = InOneCopy)]
        pub(crate) reply: Vec<u8>,
        pub(crate) load: u32,
        pub(crate) ran: bool,
    }

    /// An encoded [`Next`](super::Next).
    pub enum NextBytes {
        Keep,
        Set(#[rkyv(with = InOneCopy)] Vec<u8>),
        Remove,
    }
}

impl KeyResult {
    /// The approximate size in a log entry.
    pub(crate) fn size(&self) -> usize {
        let content = match &self.outcome {
            Ok(KeyOutcome { next: NextBytes::Set(value), reply, .. }) => value.len() + reply.len(),
            Ok(KeyOutcome { reply, .. }) => reply.len(),
            Err(message) => message.len(),
        };
        size_of::<Self>() + self.key.len() + content
    }
}
