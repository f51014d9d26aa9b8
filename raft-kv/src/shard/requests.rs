//! The records of named requests, with which a key recognizes retries.
//!
//! | request (`id.rs`) | record | place |
//! |---|---|---|
//! | a client's name and a serial | a *window* of that client (`idempotency.rs`) | rows (`window_rows.rs`); before forms 5, the key's cell |
//! | a name without a serial | a *receipt* (`receipts.rs`) | a row; before forms 4, a *page* in the key's cell |
//! | a position in a sequence | a *mark* of that sender (`sequences.rs`) | a row |
//!
//! [`KeyRequests`] reads the records, and [`RequestWriter`] changes them. Neither can reach a key's value. Once a shard
//! has switched to rows (`receipt_rows.rs`), its pages are only read, until they expire.

mod writing;
mod checking;
mod saved_requests;
mod window_rows;
mod sequences;
mod receipt_rows;
mod window_layout;
mod named_requests;
mod receipts;
mod idempotency;
mod replies;
mod id;
mod retention;

pub(super) use self::checking::{Admitted, KeyRequests};
pub(super) use self::id::{Named, RequestId};
pub use self::id::{PROGRAM, Position, TEXT};
pub(super) use self::idempotency::{KeptReply, KeyClients, Verdict};
pub use self::idempotency::{
    MAX_CLIENTS_PER_KEY, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_REPLY_BYTES, MAX_PROGRAMS_PER_KEY, WINDOW,
};
pub(super) use self::named_requests::{NamedRequests, Rules};
pub(super) use self::receipt_rows::{ReceiptRows, Slot, is_receipt, receipts_prefix};
pub use self::receipts::MAX_REQUEST_NAMES_PER_KEY;
pub(super) use self::receipts::{NameHash, PageId, Receipt, take_pages};
pub use self::retention::{KEPT_FOR, MAX_KEPT_FOR, MIN_KEPT_FOR};
pub(super) use self::retention::{Retention, has_expired};
pub(super) use self::saved_requests::{SavedKeys, save_requests, window_of};
pub use self::saved_requests::{SavedReply, saved_parents};
pub(super) use self::sequences::Mark;
pub(super) use self::writing::{RequestCells, RequestWriter};

#[cfg(test)]
mod tests;
