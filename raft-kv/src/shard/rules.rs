//! The *replay rules* of shards: the behaviours that depend on the forms of a log entry. An entry has the forms of its
//! sender, and every release must give it the same result. So a new behaviour gets a row here, and old entries never
//! see it. A row stays for ever, and needs a recorded log (see the README of `xtask/simulation`).

use rafted_value::Context;

use super::version::has_format;
use crate::forms::SHARD;

/// From this format on, commands may share a log entry. This is a replay rule, because it changes their indexes.
pub(super) const SHARED_ENTRIES_SINCE: u32 = SHARD.at(3);

/// Defines a table of replay rules. Each row has the first forms with a behaviour. `$has_forms` returns whether the
/// entry of a context has at least these forms.
#[doc(hidden)]
#[macro_export]
macro_rules! replay_rules {
    ($table:ident, $has_forms:path; $($(#[$doc:meta])* $rule:ident: $forms:literal,)*) => {
        /// The rules under which a command or timeout runs.
        #[derive(Debug, Clone, Copy)]
        pub(crate) struct $table {
            $($(#[$doc])* pub(crate) $rule: bool,)*
        }

        impl $table {
            /// Returns the rules of the entry that runs in this context.
            #[inline]
            pub(crate) fn of(context: &Context<'_>) -> Self {
                Self { $($rule: $has_forms(context, $forms) || $crate::is_rule_forced!($rule),)* }
            }
        }
    };
}

/// Only tests can force a rule on an old entry (`test_switches.rs`).
#[cfg(not(feature = "test-switches"))]
#[doc(hidden)]
#[macro_export]
macro_rules! is_rule_forced {
    ($rule:ident) => {
        false
    };
}

#[inline]
fn has_forms(context: &Context<'_>, forms: u32) -> bool {
    has_format(context, SHARD.at(forms))
}

replay_rules! {
    EntryRules, has_forms;
    /// Requests without a serial number have compact records, and `Tick` removes expired records (`receipts.rs`).
    has_receipts: 3,
    /// Receipts are rows (`receipt_rows.rs`), and requests can be kept for more than a day.
    has_receipt_rows: 4,
    /// The windows of clients with serials are rows (`window_rows.rs`).
    has_window_rows: 5,
    /// The records of requests lose the text of a deleted key, if its type asks for that (`erasing.rs`).
    hides_deleted_keys: 5,
    /// A restore cannot hide or lower the serial that an erasure has kept, and an erasure drops staged rows.
    erases_fully: 5,
    /// Histories have an index by account (`histories/by_account.rs`).
    indexes_histories: 5,
    /// A value that returns to earlier rows keeps the counters of its collections (`Rows::keep_counters`).
    keeps_counters: 5,
    /// A remembered reply names the version of the user's type (`replies.rs`).
    marks_replies: 5,
    /// A command fails if its value has a `usize` that cannot be stored (`size_check.rs`).
    checks_sizes: 5,
    /// A command fails if its value refers to rows that its key does not have (`origin.rs`).
    checks_rows: 5,
    /// A window drops the receipts that its client has finished with (`requests/id.rs`).
    drops_finished_serials: 6,
    /// An erasure of a key that keeps a value leaves its later entries, and the receipts in its windows (`erasing.rs`).
    erasures_spare_values: 6,
    /// Every erasure leaves the receipts in a key's windows, and the records of failed preconditions (`erasing.rs`).
    erasures_keep_receipts: 7,
    /// A request whose client is not numbered gets a receipt of its own (`checking.rs`).
    has_unnumbered_clients: 7,
}

/// Whether the current command may call `Rows::keep_counters`.
pub fn keeps_counters(context: &Context<'_>) -> bool {
    EntryRules::of(context).keeps_counters
}
