//! Reads and changes the cluster's record of backups.

use std::time::Duration;

use super::Saver;
use crate::error::AgentError;
use crate::quotas::client::unexpected;
use crate::quotas::state::{
    BackupStep, Backups, QuotaGroupAnswer, QuotaGroupCommand, QuotaGroupQuery, QuotaGroupReply,
};

impl Saver<'_> {
    /// Returns the last backup and the schedules.
    pub async fn backups(self, timeout: Duration) -> Result<Backups, AgentError> {
        match self.quotas.query(QuotaGroupQuery::Backups, timeout).await? {
            QuotaGroupAnswer::Backups(backups) => Ok(*backups),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes the record. Returns `false` if a new schedule exceeds the limit, or if the schedule to end is unknown.
    pub async fn change_backups(self, step: BackupStep, timeout: Duration) -> Result<bool, AgentError> {
        match self.quotas.command(QuotaGroupCommand::Backup(Box::new(step)), timeout).await? {
            QuotaGroupReply::Done => Ok(true),
            QuotaGroupReply::NotFound | QuotaGroupReply::LimitReached { .. } => Ok(false),
            other => Err(unexpected(&other)),
        }
    }
}
