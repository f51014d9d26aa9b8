//! Reads and changes the cluster's record of unfinished restores.

use std::time::Duration;

use super::{Agents, left};
use crate::error::AgentError;
use crate::forms::RESTORES_FORMS;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{RestoreStep, Restores};

impl Agents {
    /// Returns the restores for which the cluster waits.
    #[doc(hidden)]
    pub async fn restores(&self, timeout: Duration) -> Result<Restores, AgentError> {
        if !self.inner.nodes.published().writes_forms(RESTORES_FORMS) {
            return Ok(Restores::default());
        }
        Ok(self.inner.quotas.restores(timeout).await?)
    }

    /// Records that a restore begins or ends. If clients are or were blocked, this takes one more second, after which
    /// all processes know the new state.
    #[doc(hidden)]
    pub async fn change_restores(&self, step: RestoreStep, timeout: Duration) -> Result<Restores, AgentError> {
        let (quotas, deadline) = (&self.inner.quotas, rafted_value::deadline_in(timeout));
        self.inner.nodes.require_forms(RESTORES_FORMS, "recording a restore, or blocking clients,", timeout).await?;
        let before = quotas.restores(left(deadline)).await?;
        let after = quotas.change_restores(step, left(deadline)).await?;
        if before.blocks_clients() || after.blocks_clients() {
            tokio::time::sleep(CACHE_LEASE).await;
        }
        Ok(after)
    }
}
