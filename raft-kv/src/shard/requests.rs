//! The records of named requests, with which a key recognizes retries.

pub(super) mod saved_requests;
pub(super) mod sequences;
pub(super) mod named_requests;
pub(super) mod receipt_rows;
pub(super) mod receipts;
pub(super) mod idempotency;
