//! This node's knowledge of its replicas' files: which are damaged, which were verified, and which are only kept.

use std::collections::{BTreeMap, BTreeSet};

use checked_locks::Mutex;
use rafted_value::{LogTime, ReplicaId};
use tokio::sync::Notify;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) state: Mutex<CopyState>,
    /// Is notified when `requested` has grown.
    pub(crate) to_verify: Notify,
    /// Is notified when `damaged` or `verified_at` has changed.
    pub(crate) to_store: Notify,
    /// Is notified when `damaged` or `kept` has grown.
    pub(crate) to_settle: Notify,
}

#[derive(Default)]
pub(crate) struct CopyState {
    /// The replicas with damaged files, and the reasons. Such a replica may still run (`groups/damage.rs`).
    pub(crate) damaged: BTreeMap<ReplicaId, String>,
    /// The replicas that must be verified now, at full speed.
    pub(crate) requested: BTreeSet<ReplicaId>,
    /// When such a verification has last ended without finding damage.
    pub(crate) intact_at: BTreeMap<ReplicaId, Instant>,
    /// The replicas that will never run again, but may have the last good copy of some data.
    pub(crate) kept: BTreeSet<ReplicaId>,
    /// When the last complete pass over all files began, possibly in an earlier process.
    pub(crate) verified_at: Option<LogTime>,
    /// Since when this process has been trying to complete a pass.
    pub(crate) due_since: Option<Instant>,
    /// The damage that the last pass has found in the node's log.
    pub(crate) log_damage: Option<String>,
}

impl Copies {
    pub(crate) fn is_damaged(&self, id: ReplicaId) -> bool {
        self.state.lock().damaged.contains_key(&id)
    }

    pub(crate) fn is_kept(&self, id: ReplicaId) -> bool {
        self.state.lock().kept.contains(&id)
    }

    pub(crate) fn note_damage(&self, id: ReplicaId, reason: String) {
        self.state.lock().damaged.insert(id, reason);
        self.to_store.notify_one();
        self.to_settle.notify_one();
    }

    /// Forgets a replica's damage, and returns its reason.
    pub(crate) fn clear_damage(&self, id: ReplicaId) -> Option<String> {
        self.state.lock().damaged.remove(&id).inspect(|_| self.to_store.notify_one())
    }

    pub(crate) fn request(&self, id: ReplicaId) {
        self.state.lock().requested.insert(id);
        self.to_verify.notify_one();
    }

    /// Forgets a deleted replica.
    pub(crate) fn forget(&self, id: ReplicaId) {
        self.clear_damage(id);
        let mut state = self.state.lock();
        state.intact_at.remove(&id);
        state.kept.remove(&id);
    }
}
