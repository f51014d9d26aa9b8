//! Sends the requests for the quota group's record of backups.

use std::time::Duration;

use super::{Quotas, unexpected};
use crate::error::AgentError;
use crate::quotas::state::{
    BackupStep, Backups, QuotaGroupAnswer, QuotaGroupCommand, QuotaGroupQuery, QuotaGroupReply,
};

impl Quotas {
    pub(crate) async fn backups(&self, timeout: Duration) -> Result<Backups, AgentError> {
        match self.query(QuotaGroupQuery::Backups, timeout).await? {
            QuotaGroupAnswer::Backups(backups) => Ok(*backups),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn change_backups(&self, step: BackupStep, timeout: Duration) -> Result<bool, AgentError> {
        match self.command(QuotaGroupCommand::Backup(Box::new(step)), timeout).await? {
            QuotaGroupReply::Done => Ok(true),
            QuotaGroupReply::NotFound | QuotaGroupReply::LimitReached { .. } => Ok(false),
            other => Err(unexpected(&other)),
        }
    }
}
