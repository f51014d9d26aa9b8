//! Copies keys from one shard to another: the source exports chunks, and the target installs them.
//!
//! A chunk holds complete keys, or a fragment of one large key. For each key, the chunk has the value and the key's
//! *clients*. These are records of the requests that each client has run on the key, and are used to recognize retries.
//! If a key has no value, the chunk says so, and the target removes any value that it received earlier for that key.
//! Likewise, if a key has no clients, the target removes those that it received earlier. The source always exports a
//! key's current state. The copy runs in *rounds*: a key that changes during one round is copied again in the next.
//!
//! The first round copies parked records (`parking.rs`) without decoding them, and the target stores them as parked. A
//! chunk with such records is a *block*. It has all keys between its two positions, also those that are in cells. So a
//! key is copied exactly once, even if it wakes or is parked meanwhile, or if another replica exports the next chunk.
//!
//! ```text
//!   block:  a `RowBatch` of  (no key --> the other keys, as in any chunk) | (key --> summary | record) ..
//! ```
//!
//! A request with a name but no serial number is recorded separately, in a *receipt* (`receipts.rs`). A key may have
//! millions of receipts in pages, so these are sent after the keys, in separate chunks. Rows follow them, and include
//! all newer receipts (`receipt_rows.rs`).
//!
//! The user's value type has a version. A chunk encodes its values in the version that the source uses for its
//! snapshots. During an upgrade, the source keeps using the old version until it has run a command of the new version.
//! The old program can therefore read the chunks, and shards can be split and merged even while the upgrade can still
//! be rolled back.

mod export;
mod incoming;
mod discarded;
mod batch;

pub(super) use self::batch::Batch;
pub(super) use self::discarded::Discarded;
pub(super) use self::export::{Export, NotExported};
pub(super) use self::incoming::{Incoming, Partial};
