//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released. `shard/rules.rs` has the behaviours that depend on it.

use rafted_value::{Forms, Gate, VersionByForms};

/// The value that lists the keyspaces.
pub(crate) const KEYSPACES: VersionByForms = VersionByForms([4, 5, 5, 6, 7, 7, 7]);
pub(crate) const FIRST_RELEASE_VERSION: u32 = KEYSPACES.at(1);

/// The shard's own format, as opposed to that of the user's values. Raise it also if only the behaviour of a command
/// changes. From version 5 on, a client can set how long a key remembers its named requests.
pub(crate) const SHARD: VersionByForms = VersionByForms([4, 5, 6, 7, 8, 9, 10]);
pub(crate) const FIRST_FORMAT: u32 = SHARD.at(1);
/// The oldest format that is written.
pub(crate) const OLDEST_FORMAT: u32 = SHARD.at(Forms::OLDEST);
pub(crate) const FORMAT: u32 = SHARD.newest();

/// Shards have locks, and the commands and the query of transactions.
pub(crate) const TRANSACTIONS: Gate = Gate::new(7);
