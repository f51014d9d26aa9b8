//! Removes the data of earlier versions from a replica, so that a later program can drop their conversions.

use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::UntypedReplica;
use super::scrub::ScrubDelay;
use super::snapshotter::Job;
use crate::storage::store::oldest_version;

/// How long one call waits until the old entries are dropped. A leader keeps the entries that it is sending.
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);
const PURGE_CHECK_PAUSE: Duration = Duration::from_millis(5);

impl UntypedReplica {
    /// Rewrites this replica's data in the version that its group uses. Returns the oldest version that remains.
    pub fn convert_stored_data(&self) -> BoxFuture<'_, io::Result<u32>> {
        async move {
            let failed =
                |delay: ScrubDelay| io::Error::other(format!("the replica of {} {}", self.spec().group, delay.reason));
            let last = self.catch_up().await.map_err(failed)?.saturating_sub(1);
            let factory = self.inner.shared.factory();
            let in_use = factory.version_parts().content(factory.snapshot_version(self.inner.shared.version_in_use()));
            let oldest = || oldest_version(self.store(), self.spec().replica, factory.version_parts());
            if oldest().await?.is_none_or(|oldest| oldest >= in_use) {
                return Ok(in_use);
            }
            self.force_snapshot().await.map_err(failed)?;
            self.inner.snapshot_jobs.send(Job::Purge(last)).map_err(|_| io::Error::other("the replica was stopped"))?;
            let began = Instant::now();
            while !self.has_purged(last) && began.elapsed() < PURGE_TIMEOUT {
                tokio::time::sleep(PURGE_CHECK_PAUSE).await;
            }
            // After a crash, the entries must not come back.
            self.inner.installer.snapshots.flush().await?;
            Ok(oldest().await?.map_or(in_use, |oldest| oldest.min(in_use)))
        }
        .boxed()
    }
}
