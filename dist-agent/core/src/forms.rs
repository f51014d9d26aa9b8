//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released. A name with `_SINCE` is a version of one value, and a name with `_FORMS` is a forms number.

use rafted_value::VersionByForms;

/// An agent as its shard stores it (`AgentCell`).
pub(crate) const CELL: VersionByForms = VersionByForms([3, 3, 4, 5, 6, 7]);
/// Handlers normally run only on the leader. `rules.rs` has the other differences between the versions of [`CELL`].
pub(crate) const LEADER_DECIDES_SINCE: u32 = CELL.at(3);

/// The value of a plain key.
pub(crate) const BLOB: VersionByForms = VersionByForms([1, 1, 2, 3, 3, 3]);
/// Commands treat an expired key as missing.
pub(crate) const HIDES_EXPIRED_SINCE: u32 = BLOB.at(4);

/// The value of the quota group.
pub(crate) const QUOTAS: VersionByForms = VersionByForms([3, 3, 3, 4, 5, 6]);
/// A sender makes its own slots for a quota without a limit. The reports of a node's shards may share a log entry.
pub(crate) const OWN_SLOTS_FORMS: u32 = 6;
pub(crate) const OWN_SLOTS_SINCE: u32 = QUOTAS.at(OWN_SLOTS_FORMS);
/// This version lacks `ReportPage`, `partial`, and all sizes and limits in bytes.
pub(crate) const UNPAGED_VERSION: u32 = QUOTAS.at(3);
/// The quota group records unfinished restores.
pub(crate) const RESTORES_SINCE: u32 = QUOTAS.at(RESTORES_FORMS);
/// Restores are recorded, and can block clients. Backups have the settings of histories.
pub const RESTORES_FORMS: u32 = 5;
/// The quota group records the last backup, and the schedules of backups.
pub(crate) const BACKUPS_SINCE: u32 = QUOTAS.at(BACKUPS_FORMS);
/// Backups are recorded.
pub(crate) const BACKUPS_FORMS: u32 = 5;

/// Commands name their caller. Agents have listeners. A node can claim an effect. A sink can answer an agent. Dead
/// letters can be resent or dropped. The module `timer` can call a sink.
pub const OUTGOING_FORMS: u32 = 3;
/// Backups of one moment can be made and restored.
pub const CHECKPOINT_FORMS: u32 = 3;
/// Keys can expire.
pub const EXPIRY_FORMS: u32 = 3;
/// All nodes accept a restore command above 2 MiB.
pub(crate) const LARGE_AGENTS_FORMS: u32 = 3;
/// Prefixes of keys can be watched.
pub(crate) const WATCH_FORMS: u32 = 3;
/// One query can go to all agents of a shard.
pub(crate) const QUERY_ALL_FORMS: u32 = 3;
/// The module `budget` exists. An earlier program could not replay its commands after a rollback.
pub(crate) const BUDGET_FORMS: u32 = 3;
/// A budget's limits have options.
pub(crate) const WIDE_BUDGET_FORMS: u32 = 4;
/// Refused effects become dead letters, and single effects can be changed.
pub const LOSSLESS_FORMS: u32 = 4;

/// The first formats in which a command can name an end user as its sender.
pub(crate) const END_USER_FORMS: u32 = 4;
/// Quotas count and limit the bytes of their agents.
pub(crate) const QUOTA_BYTES_FORMS: u32 = 4;
/// Agents with methods can run.
pub const ROWS_FORMS: u32 = 4;
/// Agents can have histories, and can be rewound and erased.
pub const HISTORY_FORMS: u32 = 4;
/// Idempotency keys can be kept for more than a day, and backups contain them.
pub const LASTING_KEYS_FORMS: u32 = 4;
/// Shards can measure their histories.
pub(crate) const HISTORY_USAGE_FORMS: u32 = 5;
/// An outbox can have deliveries that keep an earlier id.
pub(crate) const KEPT_DELIVERY_IDS_FORMS: u32 = 5;
/// A rewind can bring back the timers that have fired.
pub(crate) const REFIRING_FORMS: u32 = 5;
/// Queries name their caller.
pub(crate) const QUERY_CALLER_FORMS: u32 = 5;
/// An `or_else` can get its reason.
pub(crate) const REASONS_FORMS: u32 = 5;
/// An effect or a sink's answer can be limited to an agent that exists.
pub(crate) const IF_EXISTS_FORMS: u32 = 5;
/// Old data can be converted.
pub(crate) const CONVERSION_FORMS: u32 = 5;
/// Agents are indexed, and can be searched.
pub const INDEX_FORMS: u32 = raft_kv::INDEX_FORMS;
/// Timers can be declared, and can have calendars.
pub const DECLARED_TIMERS_FORMS: u32 = 5;
/// A backup has the types of its program.
pub const SAVED_TYPES_FORMS: u32 = 6;
/// A client's command can be limited to an agent that exists.
pub(crate) const CLIENT_IF_EXISTS_FORMS: u32 = 6;
/// Agents can be searched by their fields.
pub const SELECT_FORMS: u32 = 6;
/// An expired slot is refused before the handler of a new agent runs.
pub(crate) const EARLY_SLOT_CHECK_FORMS: u32 = 6;
/// A leader's refusal names its cause by a code.
pub(crate) const CAUSES_FORMS: u32 = 6;
/// New cron timers follow crontab(5).
pub(crate) const CRONTAB_FORMS: u32 = 6;
/// A living agent can forget its history, messages and remembered replies.
pub(crate) const FORGETTING_FORMS: u32 = 6;
