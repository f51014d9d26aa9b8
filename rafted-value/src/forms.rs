//! Controls which data formats a cluster may write. All nodes share a cluster-wide version number, the *forms number*,
//! which selects these formats. An upgrade has two steps: first the nodes get the newer program, and later the upgrade
//! is *released*, which means finalized. The number is raised only in this second step. Until then, the nodes can be
//! downgraded to the older program, because that program can still read all data.
//!
//! ```text
//!   forms n ------------ the upgrade is released ------------> forms n + 1
//!   commands and snapshots use the formats of the              commands use the newer format; after a group's first
//!   older program                                              such command, its snapshots use the newer format too
//! ```
//!
//! [`Value::version_in`](crate::Value::version_in) takes a forms number, and returns the encoding version that a
//! replicated value may use while the cluster has that number. Once a program has been published, later programs must
//! return the same versions for its forms numbers: they may only add new forms numbers.
//!
//! Nodes are upgraded one by one only from the previous release, so this program writes only the forms from
//! [`Forms::OLDEST`] on. It reads all forms. Code that only the previous release needs names a [`Gate`].
//!
//! Some values cannot be written in the older format. As long as the upgrade is not released, a group with such a value
//! takes no snapshots, and keeps its log instead. After a downgrade, the older program can rebuild the value from that
//! log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use checked_locks::{AtomicBool, AtomicU32, AtomicU64, Mutex};

/// The default size limit for a node's write-ahead log, which all groups on the node share. The limit applies only
/// while some groups skip their snapshots and keep their log entries, so that a downgrade stays possible.
const MAX_KEPT_LOG_BYTES: u64 = 10 << 30;
/// The maximum number of log entries that a node keeps to allow a downgrade, summed over all its groups. Each entry
/// takes some memory, and is applied again when the node starts.
const MAX_KEPT_ENTRIES: u64 = 10_000_000;

/// A feature that the previous release does not know. It may be used once the cluster has the gate's forms. Until then,
/// old writers and fallbacks for old peers do its job.
///
/// Declare each gate as a constant. When [`Forms::OLDEST`] reaches its forms, the constant no longer compiles. Then
/// delete it, together with the code for the closed gate.
///
/// ```
/// use rafted_value::{Forms, Gate};
/// const OPEN: Gate = Gate::new(Forms::NEWEST);
/// assert!(OPEN.is_open(Forms::NEWEST) && !OPEN.is_open(Forms::OLDEST));
/// ```
///
/// ```compile_fail,E0080
/// const EXPIRED: rafted_value::Gate = rafted_value::Gate::new(rafted_value::Forms::OLDEST);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gate(u32);

impl Gate {
    /// The gate that opens with these forms.
    pub const fn new(forms: u32) -> Self {
        assert!(forms > Forms::OLDEST, "every cluster has these forms: delete this gate, and the code that it keeps");
        assert!(forms <= Forms::NEWEST, "no cluster gets these forms: use the number of `Forms::NEWEST`");
        Self(forms)
    }

    /// The forms with which the gate opens.
    pub const fn forms(self) -> u32 {
        self.0
    }

    /// Whether a cluster with these forms may use the feature.
    pub const fn is_open(self, forms: u32) -> bool {
        forms >= self.0
    }
}

/// The formats in which a node's groups may store data. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Forms {
    inner: Arc<FormsState>,
    max_kept_log_bytes: u64,
}

#[derive(Debug)]
struct FormsState {
    number: AtomicU32,
    is_held: AtomicBool,
    /// The groups whose values cannot be written in a format that an older program reads.
    unwritable: Mutex<BTreeMap<String, RollbackData>>,
    /// The size of the node's log, as last reported by one of the groups in `unwritable`.
    log_bytes: AtomicU64,
}

// Programs may rely on these traits, and the mutex of `parking_lot` does not implement them.
impl std::panic::UnwindSafe for FormsState {}
impl std::panic::RefUnwindSafe for FormsState {}

/// The data from which the older program could rebuild a value after a downgrade. It is tracked only for values that
/// cannot be written in the older format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RollbackData {
    /// The last snapshot is in the older format, and the group still has all log entries that follow it.
    Log { entries: u64 },
    /// There is no such data: the log became too long, so the group took a snapshot in the newest format.
    Nothing,
}

/// The size of the log that a group would keep for an older program.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogSize {
    /// The size of the node's log, for all groups.
    pub(crate) bytes: u64,
    /// How much space is left on the disk.
    pub(crate) room: u64,
    /// The number of entries that the group has applied since its last snapshot.
    pub(crate) entries: u64,
}

impl RollbackData {
    fn entries(self) -> u64 {
        match self {
            Self::Log { entries } => entries,
            Self::Nothing => 0,
        }
    }
}

/// The version in which a value is written under each forms number, beginning with [`Forms::FIRST`]. If
/// [`Forms::NEWEST`] is raised, no crate compiles until its table has the new column.
#[derive(Debug, Clone, Copy)]
pub struct VersionByForms(pub [u32; Forms::NEWEST as usize]);

impl VersionByForms {
    /// The version under a forms number. A number outside the table counts as the nearest one.
    pub const fn at(self, forms: u32) -> u32 {
        self.0[if forms < Forms::NEWEST { forms } else { Forms::NEWEST }.saturating_sub(Forms::FIRST) as usize]
    }

    /// The version under [`Forms::NEWEST`].
    pub const fn newest(self) -> u32 {
        self.at(Forms::NEWEST)
    }
}

impl Forms {
    /// The forms number of the first published version of this crate.
    pub const FIRST: u32 = 1;
    /// The forms of the previous release, and the oldest that this program writes. A fleet with older data raises its
    /// number to this one when it starts.
    pub const OLDEST: u32 = 6;
    /// The highest forms number that this program supports. This constant grows by at most one from each published
    /// version of this crate to the next. So when you add a format, increment the constant only if it still has the
    /// value of the last published version.
    pub const NEWEST: u32 = 7;

    /// Allows the formats of the forms number `number` and of all lower numbers.
    pub fn new(number: u32) -> Self {
        let (number, is_held) = (AtomicU32::new(number), AtomicBool::new(false));
        let inner = FormsState { number, is_held, unwritable: Mutex::default(), log_bytes: AtomicU64::new(0) };
        Self { inner: Arc::new(inner), max_kept_log_bytes: MAX_KEPT_LOG_BYTES }
    }

    /// Limits how large a node's log may grow to keep a downgrade possible. The default limit is 10 GiB. On disk, the
    /// log may take about twice as much space as the limit.
    ///
    /// The limit matters if a group's value cannot be written in an older format ([`Value::write_pieces_as`]). Such a
    /// group skips its snapshots and keeps all its log entries, so the log grows.
    ///
    /// Such groups resume taking snapshots in any of three cases: the log exceeds `bytes`, the log is larger than the
    /// free space on the disk, or the groups together have kept more than 10 million entries. These snapshots have the
    /// newest format, which an older program cannot read.
    ///
    /// [`Value::write_pieces_as`]: crate::Value::write_pieces_as
    pub fn with_max_kept_log_bytes(mut self, bytes: u64) -> Self {
        self.max_kept_log_bytes = bytes;
        self
    }

    /// The current forms number. Formats up to this number may be written.
    pub fn number(&self) -> u32 {
        self.inner.number.load(Ordering::Acquire)
    }

    /// Allows the formats up to this number from now on. The number never decreases.
    pub fn raise(&self, number: u32) {
        self.inner.number.fetch_max(number, Ordering::AcqRel);
        self.forget_if_final();
    }

    /// Whether the upgrade is on hold. A *hold* keeps an upgrade reversible: each group continues to write the format
    /// that it already uses, even if the forms number allows a newer one.
    pub fn is_held(&self) -> bool {
        self.inner.is_held.load(Ordering::Acquire)
    }

    /// Begins (`true`) or ends (`false`) a hold. During a hold, each group continues to write the format that it
    /// already uses.
    pub fn hold(&self, is_held: bool) {
        self.inner.is_held.store(is_held, Ordering::Release);
        self.forget_if_final();
    }

    /// If a downgrade is no longer possible, clears the list of groups that keep their logs for an older program.
    fn forget_if_final(&self) {
        let mut unwritable = self.inner.unwritable.lock();
        if !self.has_way_back() {
            unwritable.clear();
        }
    }

    /// Whether the cluster can still be downgraded to an older program.
    pub fn has_way_back(&self) -> bool {
        self.is_held() || self.number() < Self::NEWEST
    }

    /// Whether the node does not know yet that its cluster has at least [`Forms::OLDEST`]. Its peers may then run any
    /// release, so it must leave its data as it is.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.number() < Self::OLDEST
    }

    /// The groups on this node that skip snapshots and keep their log, because an older program could not read a
    /// snapshot of their value.
    pub fn keeping_log(&self) -> Vec<String> {
        self.unwritable(|kept| matches!(kept, RollbackData::Log { .. }))
    }

    /// The groups on this node that have stopped keeping their log for an older program, because the log became too
    /// long. After a downgrade, the older program could not run these groups from this node's data.
    pub fn past_log(&self) -> Vec<String> {
        self.unwritable(|kept| kept == RollbackData::Nothing)
    }

    /// The size of the write-ahead log that all groups on this node share. Returns 0 if no group is keeping its log
    /// entries for an older program.
    pub fn kept_log_bytes(&self) -> u64 {
        if self.keeping_log().is_empty() { 0 } else { self.inner.log_bytes.load(Ordering::Acquire) }
    }

    /// Decides whether a group skips a snapshot that is due, and keeps its log instead. Call this only if that snapshot
    /// would be unreadable for an older program.
    pub(crate) fn keeps_log(&self, group: &str, log: LogSize) -> bool {
        let mut unwritable = self.inner.unwritable.lock();
        let before = unwritable.remove(group);
        if !self.has_way_back() {
            return false;
        }
        self.inner.log_bytes.store(log.bytes, Ordering::Release);
        let others: u64 = unwritable.values().map(|kept| kept.entries()).sum();
        let is_too_long = log.bytes > self.max_kept_log_bytes
            || log.room < log.bytes
            || others.saturating_add(log.entries) > MAX_KEPT_ENTRIES;
        // `RollbackData::Nothing` means that the group has already removed a part of its log. The remaining entries are
        // useless to an older program, so such a group never resumes keeping its log.
        let is_kept = before != Some(RollbackData::Nothing) && !is_too_long;
        let kept = if is_kept { RollbackData::Log { entries: log.entries } } else { RollbackData::Nothing };
        unwritable.insert(group.to_owned(), kept);
        match before {
            None if is_kept => {
                tracing::warn!(group, "snapshot skipped and log kept: an older program could not read the snapshot")
            }
            None | Some(RollbackData::Log { .. }) if !is_kept => {
                tracing::warn!(group, ?log, "log too long to keep: this replica can no longer be downgraded")
            }
            _ => {}
        }
        is_kept
    }

    /// Stops tracking a group. Call this when the group's value can be written in the older format again, or when the
    /// group's replica has left this node.
    pub(crate) fn forget(&self, group: &str) {
        self.inner.unwritable.lock().remove(group);
    }

    fn unwritable(&self, is_asked: impl Fn(RollbackData) -> bool) -> Vec<String> {
        let unwritable = self.inner.unwritable.lock();
        unwritable.iter().filter(|(_, kept)| is_asked(**kept)).map(|(group, _)| group.clone()).collect()
    }
}

/// Allows all formats that this program can write. Use this if no older program has to read the groups' data.
impl Default for Forms {
    fn default() -> Self {
        Self::new(Self::NEWEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_number_never_decreases_and_clones_share_it() {
        let forms = Forms::new(Forms::OLDEST);
        let same = forms.clone();
        same.raise(Forms::NEWEST);
        same.raise(Forms::OLDEST);
        same.hold(true);
        assert!((forms.number(), forms.is_held()) == (Forms::NEWEST, true));
    }

    fn long(bytes: u64) -> LogSize {
        LogSize { bytes, room: 100, entries: 1 }
    }

    #[test]
    fn a_log_is_kept_until_it_is_too_long_and_not_again_after_that() {
        let forms = Forms::new(Forms::OLDEST).with_max_kept_log_bytes(10);
        assert!(forms.keeps_log("a", long(8)) && forms.keeps_log("b", long(10)));
        assert_eq!((forms.keeping_log().len(), forms.kept_log_bytes()), (2, 10));
        assert!(!forms.keeps_log("a", long(11)) && !forms.keeps_log("a", long(1)), "a partial log is useless");
        assert_eq!((forms.keeping_log(), forms.past_log()), (vec!["b".to_owned()], vec!["a".to_owned()]));
        forms.forget("a");
        forms.forget("b");
        assert_eq!((forms.keeping_log(), forms.past_log(), forms.kept_log_bytes()), (vec![], vec![], 0));
    }

    #[test]
    fn a_kept_log_is_also_limited_by_entry_count_and_free_disk_space() {
        let forms = Forms::new(Forms::OLDEST);
        assert!(
            forms.keeps_log("a", long(100)) && !forms.keeps_log("b", long(101)),
            "a log is kept only if it is no larger than the free disk space"
        );
        let many = |entries| LogSize { entries, ..long(1) };
        assert!(forms.keeps_log("a", many(MAX_KEPT_ENTRIES - 5)) && forms.keeps_log("c", many(5)));
        assert!(!forms.keeps_log("c", many(6)), "all groups' entries count");
        assert!(forms.keeps_log("a", many(MAX_KEPT_ENTRIES)), "entries of a log that is no longer kept do not count");
    }

    #[test]
    fn no_log_is_kept_once_a_downgrade_is_impossible() {
        let forms = Forms::new(Forms::OLDEST).with_max_kept_log_bytes(10);
        assert!(forms.keeps_log("a", long(1)) && !forms.keeps_log("b", long(11)));
        forms.raise(Forms::NEWEST);
        assert_eq!((forms.keeping_log(), forms.past_log()), (vec![], vec![]), "the lists are cleared immediately");
        assert!(!forms.keeps_log("a", long(1)));
        forms.hold(true);
        assert!(forms.keeps_log("b", long(1)), "releasing the upgrade has cleared b's `Nothing` state");
        forms.hold(false);
        assert!(forms.keeping_log().is_empty() && !forms.keeps_log("b", long(1)));
    }
}
