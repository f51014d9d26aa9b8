//! Lets an operator remove deleted data from the files of all nodes now (`purge.rs`).

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use rafted_value::LogTime;
use rafted_value::error::QueryError;

use super::{CALL_TIMEOUT, Fleet};
use crate::cluster::NodePhase;
use crate::messages::{AskPurge, PurgeProgress};
use crate::purge;

/// The progress of a purge. Each node of the cluster is in one of the lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PurgeReport {
    /// When the purge was requested. This time also identifies the purge.
    pub since: LogTime,
    /// The nodes whose files contain no data that was deleted before the request.
    pub done: Vec<String>,
    /// The nodes that are still working.
    pub running: Vec<String>,
    /// The nodes that do not answer.
    pub down: Vec<String>,
    /// The nodes whose purge is stuck, with the reasons.
    pub failed: Vec<(String, String)>,
}

impl Fleet {
    /// Makes all nodes remove the data that was deleted or overwritten before this call from their files. Does not wait
    /// for the end. To get the progress, repeat the call on any node with [`PurgeReport::since`]. That also starts the
    /// purge on nodes that have returned or restarted.
    #[doc(hidden)]
    pub fn purge(
        &self,
        since: Option<LogTime>,
        timeout: Duration,
    ) -> impl Future<Output = Result<PurgeReport, QueryError>> + Send + '_ {
        async move {
            let node = self.node();
            let since = since.unwrap_or_else(|| node.store.clock().wall());
            // An outdated list could leave out a node.
            let reached = node.view.reach(node.changed_at(timeout).await?);
            let behind = |_| QueryError::Failed("this node's list of nodes is outdated; try another node".into());
            tokio::time::timeout(timeout, reached).await.map_err(behind)?;
            let view = node.view.get();
            let mut report = PurgeReport { since, ..PurgeReport::default() };
            let (request, mut asked) = (&AskPurge { id: since.as_millis() }, Vec::new());
            for (name, record) in view.nodes() {
                if record.phase == NodePhase::Dead {
                    report.down.push(name.clone());
                } else {
                    asked
                        .push(async move { (name.clone(), node.call(name, request, CALL_TIMEOUT.min(timeout)).await) });
                }
            }
            for (name, answer) in join_all(asked).await {
                match answer {
                    Ok(PurgeProgress::Done) => report.done.push(name),
                    Ok(PurgeProgress::Running) => report.running.push(name),
                    Ok(PurgeProgress::Failed(reason)) => report.failed.push((name, reason)),
                    Err(_) => report.down.push(name),
                }
            }
            Ok(report)
        }
        .boxed()
    }

    /// If this node's purge is stuck, returns since when, and why.
    #[doc(hidden)]
    pub fn stuck_purge(&self) -> Option<(LogTime, String)> {
        self.node().purges.state.lock().stuck.clone()
    }

    /// If this node's files may contain data that was deleted more than `erase_within` ago, returns since when that is
    /// the case. Also returns why the purge is stuck, if it is.
    #[doc(hidden)]
    pub fn overdue_purge(&self) -> Option<(LogTime, Option<String>)> {
        let (node, period) = (self.node(), self.config().erase_within());
        let state = node.purges.state.lock();
        let purged_at = state.purged_at.filter(|time| purge::age(node, *time) > period)?;
        Some((purged_at.saturating_add(period).min(node.store.clock().wall()), state.failure.clone()))
    }
}
