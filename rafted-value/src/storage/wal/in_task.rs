//! Runs the *appender*, the code that writes the log's batches, as a task of the current runtime. Normally the appender
//! has its own thread, but tests in virtual time need it to be a task.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, waits_for_disk};

use super::appender::{AppendStep, Appender, FULL_RETRY};
use super::queue::LogPhase;
use super::{Wal, WalConfig, WalError, WalShared};
use crate::disk::Disk;

/// The virtual time that writing and syncing a batch takes.
const SYNC: Duration = Duration::from_millis(1);

impl Wal {
    /// Opens or creates the log in `dir`, and runs the appender in a task instead of a thread.
    pub(crate) fn open_in_task(disk: Arc<dyn Disk>, dir: &Path, config: WalConfig) -> Result<Wal, WalError> {
        let (wal, appender) = Self::open_stepped(disk.clone(), dir, config)?;
        // The task may hold this lock during writes, because a simulated disk never hangs a thread.
        let appender = Arc::new(waits_for_disk(appender));
        *wal.handle.stepped.lock() = Some(appender.clone());
        drop(crate::runtime::spawn(run(appender, wal.handle.shared.clone(), disk)));
        Ok(wal)
    }
}

/// Writes batches until the log is closed or has failed.
async fn run(appender: Arc<Mutex<Appender>>, shared: Arc<WalShared>, disk: Arc<dyn Disk>) {
    let mut last = AppendStep::Idle;
    while last != AppendStep::Stopped {
        match last {
            AppendStep::Idle => wait(&appender, &shared).await,
            AppendStep::Full => tokio::time::sleep(FULL_RETRY).await,
            AppendStep::Wrote | AppendStep::Stopped => {}
        }
        tokio::time::sleep(SYNC).await;
        let began = tokio::time::Instant::now();
        while began.elapsed() < disk.delay() {
            shared.state.lock().writing_since.get_or_insert(began);
            tokio::time::sleep(10 * SYNC).await;
        }
        last = appender.lock().step();
    }
}

/// Waits for work. While the disk is full, this function also periodically retries preallocating the log's next files.
async fn wait(appender: &Mutex<Appender>, shared: &WalShared) {
    loop {
        let is_scarce = {
            let mut state = shared.state.lock();
            state.appender_waits = !state.has_work() && state.phase == LogPhase::Open;
            if !state.appender_waits {
                return;
            }
            state.space.is_scarce()
        };
        let called = shared.work_for_task.notified();
        if !is_scarce {
            called.await;
        } else if tokio::time::timeout(FULL_RETRY, called).await.is_err() {
            // Ignore the result. If the retry fails, it marks the log as failed, so the next step returns `Stopped`.
            let _ = appender.lock().retry_full_disk();
        }
    }
}

/// Writes the remaining batches when the log is closed. An appender with its own thread does not need this function,
/// because `close` waits until that thread has written them.
pub(super) fn finish(appender: &Mutex<Appender>) {
    // If the appender is locked, its task is running a step. The task then continues until everything is written.
    let Some(mut appender) = appender.try_lock() else { return };
    while appender.step() == AppendStep::Wrote {}
}
