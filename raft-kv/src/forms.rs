//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released. A name with `_SINCE` is a version of one value.

use rafted_value::VersionByForms;

/// The value that lists the keyspaces.
pub(crate) const KEYSPACES: VersionByForms = VersionByForms([4, 5, 5, 6, 7, 7]);
pub(crate) const FIRST_RELEASE_VERSION: u32 = KEYSPACES.at(1);
/// From these forms on, a split can move its lower part, and former default policies are replaced.
pub(crate) const LARGE_SHARDS_FORMS: u32 = 4;
/// From these forms on, shards can take checkpoints.
pub(crate) const CHECKPOINT_FORMS: u32 = 3;
/// From these forms on, values of any type can be imported, and a keyspace can be renamed.
pub const IMPORT_FORMS: u32 = 5;
/// From these forms on, keys can have indexes.
pub const INDEX_FORMS: u32 = 5;
/// From these forms on, one request can read all shards that a node leads.
pub(crate) const NODE_QUERY_FORMS: u32 = 6;
/// From these forms on, a backup can compare the versions of keys.
pub const VERSION_SCAN_FORMS: u32 = 6;

/// The shard's own format, as opposed to that of the user's values. Raise it also if only the behaviour of a command
/// changes. From version 5 on, a client can set how long a key remembers its named requests.
pub(crate) const SHARD: VersionByForms = VersionByForms([4, 5, 6, 7, 8, 9]);
pub(crate) const FIRST_FORMAT: u32 = SHARD.at(1);
pub(crate) const FORMAT: u32 = SHARD.newest();
/// Requests without a serial number have compact records, and `Tick` removes expired records (`receipts.rs`).
pub(crate) const RECEIPTS_SINCE: u32 = SHARD.at(3);
/// A shard can keep copies of its keys at one moment (`checkpoints.rs`).
pub(crate) const CHECKPOINTS_SINCE: u32 = SHARD.at(3);
/// Commands may share a log entry.
pub(crate) const SHARED_ENTRIES_SINCE: u32 = SHARD.at(3);
/// The leader can decide commands (`decisions.rs`).
pub(crate) const DECISIONS_SINCE: u32 = SHARD.at(3);
/// Requests can belong to sequences (`sequences.rs`).
pub(crate) const SEQUENCES_SINCE: u32 = SHARD.at(4);
/// Rows can be moved and staged (`rows.rs`), and keys can be parked (`parking.rs`).
pub(crate) const ROWS_SINCE: u32 = SHARD.at(4);
/// Keys can have histories (`history.rs`).
pub(crate) const HISTORY_SINCE: u32 = SHARD.at(4);
/// Histories have an index by account (`shard/histories/by_account.rs`).
pub(crate) const HISTORY_INDEX_SINCE: u32 = SHARD.at(5);
/// Keys can have terms (`index.rs`).
pub(crate) const INDEXES_SINCE: u32 = SHARD.at(INDEX_FORMS);
/// Receipts are rows (`receipt_rows.rs`). Requests can be kept for more than a day, and restored from a backup.
pub(crate) const RECEIPT_ROWS_SINCE: u32 = SHARD.at(4);
/// A move copies parked records without decoding them (`copying.rs`).
pub(crate) const BLOCKS_SINCE: u32 = SHARD.at(5);
/// Keys with work can be parked (`parked_work.rs`).
pub(crate) const PARKED_WORK_SINCE: u32 = SHARD.at(5);
/// Pages of a backup can be imported (`importing.rs`).
pub(crate) const IMPORT_SINCE: u32 = SHARD.at(IMPORT_FORMS);
/// A restore cannot hide or lower the serial that an erasure has kept, and an erasure drops staged rows (`erasing.rs`).
pub(crate) const FULL_ERASURE_SINCE: u32 = SHARD.at(5);
/// A value that returns to earlier rows keeps the counters of its collections (`Rows::keep_counters`).
pub(crate) const KEEPS_COUNTERS_SINCE: u32 = SHARD.at(5);
/// The windows of clients with serials are rows (`window_rows.rs`).
pub(crate) const WINDOW_ROWS_SINCE: u32 = SHARD.at(5);
/// A remembered reply names the version of the user's type (`replies.rs`).
pub(crate) const VERSIONED_REPLIES_SINCE: u32 = SHARD.at(5);
/// A command fails if its value has a `usize` that cannot be stored (`size_check.rs`).
pub(crate) const CHECKED_SIZES_SINCE: u32 = SHARD.at(5);
/// A command fails if its value refers to rows that its key does not have (`origin.rs`).
pub(crate) const CHECKED_ROWS_SINCE: u32 = SHARD.at(5);
/// A window drops the receipts that its client has finished with (`requests/id.rs`).
pub(crate) const FINISHED_SERIALS_SINCE: u32 = SHARD.at(6);
/// An erasure of a key that keeps a value leaves its later entries, and the receipts in its windows (`erasing.rs`).
pub(crate) const KEPT_VALUES_SINCE: u32 = SHARD.at(6);
