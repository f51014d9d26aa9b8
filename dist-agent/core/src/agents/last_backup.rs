//! Reads and changes the cluster's record of backups.

use std::time::Duration;

use super::Saver;
use crate::error::AgentError;
use crate::quotas::state::{BackupStep, Backups};

impl Saver<'_> {
    /// Returns the last backup and the schedules.
    pub async fn backups(self, timeout: Duration) -> Result<Backups, AgentError> {
        self.quotas.backups(timeout).await
    }

    /// Changes the record. Returns `false` if a new schedule exceeds the limit, or if the schedule to end is unknown.
    pub async fn change_backups(self, step: BackupStep, timeout: Duration) -> Result<bool, AgentError> {
        self.quotas.change_backups(step, timeout).await
    }
}
