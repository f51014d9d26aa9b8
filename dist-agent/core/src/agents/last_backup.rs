//! Reads and changes the cluster's record of backups.

use std::time::Duration;

use super::{Agents, left};
use crate::error::AgentError;
use crate::forms::BACKUPS_FORMS;
use crate::quotas::state::{BackupStep, Backups};

impl Agents {
    /// Returns the last backup and the schedules, or `None` if the cluster's data format cannot record them yet.
    #[doc(hidden)]
    pub async fn backups(&self, timeout: Duration) -> Result<Option<Backups>, AgentError> {
        if !self.inner.nodes.published().writes_forms(BACKUPS_FORMS) {
            return Ok(None);
        }
        Ok(Some(self.inner.quotas.backups(timeout).await?))
    }

    /// Changes the record. Returns `false` if a new schedule exceeds the limit, or if the schedule to end is unknown.
    #[doc(hidden)]
    pub async fn change_backups(&self, step: BackupStep, timeout: Duration) -> Result<bool, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        self.inner.nodes.require_forms(BACKUPS_FORMS, "recording backups", timeout).await?;
        Ok(self.inner.quotas.change_backups(step, left(deadline)).await?)
    }
}
