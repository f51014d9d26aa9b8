//! Lets an operator remove deleted data from the files of all nodes now (`purge.rs`).

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use rafted_value::LogTime;
use rafted_value::error::QueryError;

use super::{CALL_TIMEOUT, Fleet};
use crate::cluster::NodePhase;
use crate::messages::{AskPurge, PurgeProgress};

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
}
