//! The permit to build a snapshot. Permits limit how many snapshots a node builds at the same time.
//! The *snapshotter* (`replica/snapshotter.rs`) acquires a permit and stores it in [`BuildRequests`]. openraft then
//! asks the state machine for a builder. The builder takes the permit, and holds it until the build ends.
//!
//! ```text
//!   snapshotter --permit--> BuildRequests --permit--> Builder --Built--> snapshotter
//! ```

use std::sync::atomic::Ordering;

use checked_locks::{AtomicBool, Mutex};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};

/// How a build ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Built {
    /// The snapshot up to `index` is durable. Entries up to `purge` may be removed from the log.
    Taken {
        /// The last entry in the snapshot.
        index: u64,
        /// The last entry that may be removed, if there is one.
        purge: Option<u64>,
    },
    /// No snapshot was taken. Either the value cannot be copied or written, or the log must be kept so that an older
    /// program can replay it after a downgrade.
    Failed,
    /// The value could not be written in the older format, which an older program would need after a downgrade. The
    /// next attempt either uses the newest format, or keeps the log instead of taking a snapshot.
    OutgrewOlderForm,
}

/// The node's permit to build a snapshot. Dropping this struct releases the permit.
pub(crate) struct BuildPermit {
    _permit: Option<OwnedSemaphorePermit>,
    ended: oneshot::Sender<Built>,
}

impl BuildPermit {
    pub(super) fn end(self, built: Built) {
        // Sending fails if the replica has stopped, and then no task needs the result.
        let _ = self.ended.send(built);
    }
}

/// A guard for a permit that was offered to a builder. Dropping the guard releases the permit, unless a builder has
/// already taken the permit.
pub(crate) struct Offer<'a> {
    build_requests: &'a BuildRequests,
    end: oneshot::Receiver<Built>,
}

impl Offer<'_> {
    /// Waits for the end of the build. The result is `None` if no build was started.
    pub(crate) async fn end(&mut self) -> Option<Built> {
        (&mut self.end).await.ok()
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        drop(self.build_requests.take());
    }
}

/// Holds one replica's permit until a builder takes it, and notifies the snapshotter of requests for snapshots.
#[derive(Default)]
pub(crate) struct BuildRequests {
    build_permit: Mutex<Option<BuildPermit>>,
    asked: AtomicBool,
    wanted: Notify,
}

impl BuildRequests {
    /// Stores a permit for the next builder.
    pub(crate) fn offer(&self, permit: Option<OwnedSemaphorePermit>) -> Offer<'_> {
        let (ended, end) = oneshot::channel();
        *self.build_permit.lock() = Some(BuildPermit { _permit: permit, ended });
        Offer { build_requests: self, end }
    }

    pub(super) fn take(&self) -> Option<BuildPermit> {
        self.build_permit.lock().take()
    }

    /// Releases the permit, unless a builder has taken it. Returns whether the permit was released.
    pub(crate) fn withdraw(&self) -> bool {
        self.take().is_some()
    }

    /// Requests a snapshot now.
    pub(crate) fn ask(&self) {
        self.asked.store(true, Ordering::Release);
        self.wake();
    }

    /// Whether a snapshot was requested since the last call.
    pub(crate) fn take_request(&self) -> bool {
        self.asked.swap(false, Ordering::AcqRel)
    }

    /// Notifies the snapshotter that a snapshot may be due.
    pub(crate) fn wake(&self) {
        self.wanted.notify_one();
    }

    /// Waits until a snapshot may be due, or was requested.
    pub(crate) async fn wanted(&self) {
        self.wanted.notified().await;
    }
}
