//! Decides in which format a value is written into a snapshot. After an upgrade, the nodes can be downgraded to the
//! older program until the upgrade is finalized. During that time, the older program must be able to read every
//! snapshot. If the value cannot be written in the older program's format, the replica takes no snapshot. It keeps all
//! log entries since its last snapshot instead, so that the older program can replay the log (`forms.rs`).

use std::sync::atomic::Ordering;

use super::{Machine, Shared};
use crate::forms::LogSize;

impl Shared {
    /// Returns two facts about a snapshot taken now: the version of its format, and whether an older program could
    /// restore the group from it.
    fn written_version(&self) -> (u32, bool) {
        let newest = self.factory.version();
        if !self.factory.forms().has_way_back() {
            self.needs_log.store(false, Ordering::Release);
        }
        let written = self.factory.written(self.version_in_use());
        let written = written.filter(|&version| version == newest || !self.outgrew_older_form.load(Ordering::Acquire));
        (written.unwrap_or(newest), written.is_some() && !self.needs_log.load(Ordering::Acquire))
    }

    /// Whether an older program could restore the group from a snapshot taken now, as far as that matters.
    pub(crate) fn is_downgrade_safe(&self) -> bool {
        self.written_version().1 || !self.factory.forms().has_way_back()
    }

    /// Stops listing the group as one that keeps its log.
    pub(crate) fn leave_forms(&self) {
        if std::mem::take(&mut self.summary.lock().is_in_forms) {
            self.factory.forms().forget(self.group());
        }
    }

    /// Records that the value could not be written in the older program's format. From now on, the replica keeps its
    /// log instead of taking snapshots. If the log grows too long, the replica takes snapshots in the newest format,
    /// and can then no longer be downgraded. The older format is tried again only after a snapshot from the leader has
    /// replaced the value.
    pub(super) fn give_up_older_form(&self) {
        self.outgrew_older_form.store(true, Ordering::Release);
    }
}

impl Machine {
    /// Returns the version for a snapshot taken now, or `None` if the replica must keep its log and take no snapshot.
    pub(super) async fn written_version(&self) -> Option<u32> {
        let (forms, group) = (self.shared.factory.forms(), self.shared.group());
        if forms.is_unsettled() {
            return None;
        }
        let (version, is_downgrade_safe) = self.shared.written_version();
        if is_downgrade_safe {
            self.shared.summary.lock().is_in_forms.then(|| forms.forget(group));
            return Some(version);
        }
        let (bytes, room) = self.snapshots.log_size().await;
        let summary = self.shared.summary.lock();
        let entries = summary.backlog.entries();
        (summary.is_in_forms && !forms.keeps_log(group, LogSize { bytes, room, entries })).then_some(version)
    }
}
