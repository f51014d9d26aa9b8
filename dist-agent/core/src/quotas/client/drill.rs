//! Tells a node whether it may act on its data, or must hold its timers, effects and hooks for a drill.
//!
//! A node acts only on an answer that it has asked for within [`CACHE_LEASE`] before it found the work. A restore waits
//! for that long between the beginning of its drill and its first write. So a node that has restored work also knows of
//! the drill, even after a restart or a partition. An idle node asks nothing.

use std::time::Duration;

use checked_locks::Mutex;
use raft_fleet::Group;
use raft_kv::Kv;
use tokio::time::Instant;

use super::{Quotas, unexpected};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{QuotaGroup, QuotaGroupAnswer, QuotaGroupQuery, Restores};

/// This process's knowledge of the drill. A `Kv` owns it, too, so it must have no handle of a keyspace.
pub(super) struct KnownDrill {
    group: Group<QuotaGroup>,
    /// When the newest answered request was sent, and whether there was a drill.
    answer: Mutex<Option<(Instant, bool)>>,
    /// Locked during a request.
    asking: tokio::sync::Mutex<()>,
}

impl KnownDrill {
    pub(super) fn new(group: Group<QuotaGroup>) -> Self {
        Self { group, answer: Mutex::default(), asking: tokio::sync::Mutex::default() }
    }

    /// Returns the answer, unless it was already too old at `time`.
    fn at(&self, time: Instant, max_age: Duration) -> Option<bool> {
        let (asked, is_drill) = (*self.answer.lock())?;
        (time.saturating_duration_since(asked) < max_age).then_some(is_drill)
    }

    async fn may_be_on(&self) -> bool {
        let began = Instant::now();
        match self.at(began, CACHE_LEASE / 2) {
            Some(is_drill) => is_drill,
            // Box this rarely needed future. Otherwise it would enlarge the future of every effect.
            None => Box::pin(tokio::time::timeout(DEFAULT_TIMEOUT, self.renew(began))).await.unwrap_or(true),
        }
    }

    /// One caller renews the answer, while the others use the rest of its lease.
    async fn renew(&self, began: Instant) -> bool {
        let _asking = match (self.asking.try_lock(), self.at(began, CACHE_LEASE)) {
            (Ok(asking), _) => asking,
            (Err(_), Some(is_drill)) => return is_drill,
            (Err(_), None) => self.asking.lock().await,
        };
        if self.at(began, CACHE_LEASE / 2).is_none() {
            drop(self.ask(DEFAULT_TIMEOUT).await);
        }
        self.at(began, CACHE_LEASE).unwrap_or(true)
    }

    async fn ask(&self, timeout: Duration) -> Result<Restores, AgentError> {
        let asked = Instant::now();
        let restores = match self.group.query(QuotaGroupQuery::Restores).timeout(timeout).await? {
            QuotaGroupAnswer::Restores(restores) => *restores,
            QuotaGroupAnswer::Drill(drill) => Restores { drill_since: Some(drill.1), ..drill.0 },
            other => return Err(unexpected(&other)),
        };
        let mut known = self.answer.lock();
        *known = (*known).max(Some((asked, restores.drill_since.is_some())));
        Ok(restores)
    }
}

impl Quotas {
    /// Returns `false` only if the work that the caller has found certainly belongs to no drill.
    pub(crate) async fn may_be_drill(&self) -> bool {
        self.inner.drill.may_be_on().await
    }

    /// Makes the timeouts and hooks of all keyspaces on this node wait during a drill.
    pub(crate) fn hold_in_drills(&self, kv: &Kv) {
        let drill = self.inner.drill.clone();
        kv.hold_while(move || {
            let drill = drill.clone();
            Box::pin(async move { drill.may_be_on().await })
        });
    }

    pub(crate) async fn restores(&self, timeout: Duration) -> Result<Restores, AgentError> {
        self.inner.drill.ask(timeout).await
    }
}
