//! Removes all obsolete records from the disk. The log *retires* all its files: it removes the spares, rolls over to a
//! new file, and reclaims the older segments as usual. It then removes their files instead of reusing them, because a
//! reused file keeps its old records behind the new ones.

use std::io;
use std::time::Duration;

use super::queue::Scrub;
use super::{Wal, until_written};

/// The pause between two batches, which leaves the disk to other work.
const STEP_PAUSE: Duration = Duration::from_millis(1);

impl Wal {
    /// Returns once no file has a record that was obsolete at the time of the call. Only one call may run at a time,
    /// and the log must have files.
    pub(crate) async fn scrub(&self) -> io::Result<()> {
        // The queue may have obsolete records, which must go to the old files.
        self.write_batch().await?;
        self.state_lock().scrub = Scrub::Requested;
        loop {
            self.write_batch().await?;
            if let Scrub::Ended { failure } = &self.state_lock().scrub {
                return failure.clone().map(io::Error::other).map_or(Ok(()), Err);
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    /// Makes the appender take a step, even if nothing is queued.
    async fn write_batch(&self) -> io::Result<()> {
        if self.is_short() {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
        }
        until_written(|done| self.submit(Some(done), |_| Ok(()))).await
    }
}
