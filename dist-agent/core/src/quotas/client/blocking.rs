//! Refuses the writes of clients while a restore blocks them.
//!
//! Each answer about a quota shows whether clients are blocked, and a change of the block expires all cached quotas. So
//! a command that has valid terms also knows about the block. A write of a plain key has no quota, and asks separately.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checked_locks::{Mutex, Published};
use dist_agent_api::RefusalReason;
use tokio::time::Instant;

use super::{Quotas, RENEWAL_TIMEOUT, unexpected};
use crate::error::AgentError;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{DEFAULT_QUOTA, QuotaGroupAnswer, QuotaGroupCommand, QuotaGroupReply, RestoreStep};

/// This process's knowledge of the block.
#[derive(Default)]
pub(super) struct ClientBlock {
    is_blocked: AtomicBool,
    /// When the newest answered request was sent.
    asked: Mutex<Option<Instant>>,
    /// Whether the last request has failed.
    is_failing: AtomicBool,
    /// Whether a request is in flight.
    is_renewing: Published<bool>,
}

impl ClientBlock {
    /// Takes the answer to a linearizable read of any quota, which was sent at the time `asked`.
    pub(super) fn learn(&self, answer: &QuotaGroupAnswer, asked: Instant) {
        let mut newest = self.asked.lock();
        if *newest <= Some(asked) {
            *newest = Some(asked);
            let is_blocked = match answer {
                QuotaGroupAnswer::Scoped(scoped) => scoped.2,
                answer => matches!(answer, QuotaGroupAnswer::Blocked(_)),
            };
            self.is_blocked.store(is_blocked, Ordering::SeqCst);
            self.is_failing.store(false, Ordering::SeqCst);
        }
    }

    fn check(&self) -> Result<(), AgentError> {
        if !self.is_blocked.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(AgentError::refusing(RefusalReason::Restoring, "the cluster refuses writes".to_owned()))
    }
}

impl Quotas {
    /// Refuses a client's write if clients are blocked. Otherwise, returns `terms`, which the caller has just read. The
    /// refusal also replaces the error for a missing quota, because the restore may still create that quota.
    pub(crate) fn unless_blocked<T>(&self, terms: Result<T, AgentError>) -> Result<T, AgentError> {
        self.inner.block.check().and(terms)
    }

    /// Refuses a write that has no quota, if clients are blocked. While the quota group does not answer, its last
    /// answer counts, so that plain keys stay available without that group.
    #[doc(hidden)]
    pub async fn check_unblocked(&self, timeout: Duration) -> Result<(), AgentError> {
        let block = &self.inner.block;
        let age = block.asked.lock().map_or(Duration::MAX, |asked| asked.elapsed());
        if age >= CACHE_LEASE / 2 {
            self.renew_block();
        }
        if age >= CACHE_LEASE && !block.is_failing.load(Ordering::SeqCst) {
            let mut renewing = block.is_renewing.subscribe();
            drop(tokio::time::timeout(timeout / 2, renewing.wait_for(|is_renewing| !is_renewing)).await);
        }
        block.check()
    }

    /// Asks the quota group in the background, unless a request is in flight.
    fn renew_block(&self) {
        if !self.inner.block.is_renewing.send_if_modified(|is_renewing| !std::mem::replace(is_renewing, true)) {
            return;
        }
        let (inner, asked) = (Arc::downgrade(&self.inner), Instant::now());
        let query = self.inner.group.query(super::entry_query(DEFAULT_QUOTA)).timeout(RENEWAL_TIMEOUT);
        drop(self.inner.spawn_with_result(async move {
            let (answer, Some(inner)) = (query.await, inner.upgrade()) else { return };
            match answer {
                Ok(answer) => inner.block.learn(&answer, asked),
                Err(_) => inner.block.is_failing.store(true, Ordering::SeqCst),
            }
            inner.block.is_renewing.send_replace(false);
        }));
    }

    /// Checks that the quota group answers. A node does so before it serves, and so knows of a block from the start.
    pub(crate) async fn probe(&self, timeout: Duration) -> Result<(), AgentError> {
        self.entry(DEFAULT_QUOTA, timeout).await.map(drop)
    }

    pub(crate) async fn change_restores(&self, step: RestoreStep, timeout: Duration) -> Result<(), AgentError> {
        match self.command(QuotaGroupCommand::Restore(Box::new(step)), timeout).await? {
            QuotaGroupReply::Restores(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}
