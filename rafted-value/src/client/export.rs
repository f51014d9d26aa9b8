//! Fetches an export from a group's leader, block by block. `replica/exports.rs` has the other side.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{GroupClient, LONGEST_ATTEMPT_TIMEOUT, Outcome, PAUSE, Search, deadline_in};
use crate::blocks::{BlockWriter, Sink};
use crate::error::{ExportError, NotHappened};
use crate::exported::FORMAT;
use crate::rpc::RequestBody;
use crate::rpc::export::{ExportStep, NO_MORE_BLOCKS};
use crate::runtime;

/// How long an export waits for a leader, and then for each answer of that node.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// An export that a node may have begun. Dropping it releases the node's copy of the value.
struct Export {
    client: GroupClient,
    group: String,
    node: String,
    id: u64,
}

impl GroupClient {
    /// Writes the group's value to `out`, with all commands that were acknowledged before this call. Returns the number
    /// of bytes.
    pub fn export<'a>(&'a self, group: &'a str, out: Sink<'a>) -> BoxFuture<'a, Result<u64, ExportError>> {
        async move {
            let export = self.begin_export(group).await?;
            let (mut writer, mut number) = (BlockWriter::begin(out, FORMAT).await?, 0);
            while let Some(body) = export.block(number).await? {
                writer.write(&body).await?;
                number += 1;
            }
            Ok(writer.finish().await?)
        }
        .boxed()
    }

    async fn begin_export(&self, group: &str) -> Result<Export, ExportError> {
        let mut search = Search::new(self, group, deadline_in(EXPORT_TIMEOUT));
        let mut failure = ExportError::from(NotHappened::NoLeader { group: group.to_owned(), waited: EXPORT_TIMEOUT });
        while let Some((node, timeout)) = search.next().await {
            // The file describes the group's own type, so the caller's types are irrelevant.
            let export = Export { client: self.with_types(None), group: group.to_owned(), node, id: runtime::random() };
            let outcome = export.ask(ExportStep::Begin, timeout).await;
            match outcome {
                Outcome::Done(_) => return Ok(export),
                Outcome::Failed(reason) => return Err(export.failed(reason)),
                Outcome::Refused(NotHappened::Malformed(_)) => {
                    failure = export.failed("its program is too old for exports; upgrade it".into());
                    search.try_other_node(&export.node, None);
                }
                Outcome::Refused(reason) | Outcome::Unable(reason) => {
                    failure = reason.into();
                    search.try_other_node(&export.node, None);
                }
                Outcome::TryOtherNode { leader } => search.try_other_node(&export.node, leader),
                Outcome::MayHaveRun(_) | Outcome::Replaced(_) => search.mark_silent(&export.node),
            }
        }
        Err(failure)
    }
}

impl Export {
    async fn ask(&self, step: ExportStep, timeout: Duration) -> Outcome {
        self.client.attempt(&self.group, &self.node, RequestBody::Export { id: self.id, step }, timeout).await
    }

    /// Returns `None` after the last block.
    async fn block(&self, number: u64) -> Result<Option<Bytes>, ExportError> {
        let mut answered_at = Instant::now();
        while answered_at.elapsed() < EXPORT_TIMEOUT {
            match self.ask(ExportStep::Block(number), LONGEST_ATTEMPT_TIMEOUT).await {
                Outcome::Done(body) if body.is_empty() => answered_at = Instant::now(),
                Outcome::Done(body) => return Ok((body != NO_MORE_BLOCKS).then_some(body)),
                Outcome::Failed(reason) => return Err(self.failed(reason)),
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
        Err(self.failed(format!("its replica has not answered for {EXPORT_TIMEOUT:?}; export again")))
    }

    fn failed(&self, reason: String) -> ExportError {
        ExportError::Failed { node: self.node.clone(), reason }
    }
}

impl Drop for Export {
    /// If this request is lost, the node ends the export after a timeout.
    fn drop(&mut self) {
        let (client, group, node) = (self.client.clone(), self.group.clone(), self.node.clone());
        let end = RequestBody::Export { id: self.id, step: ExportStep::End };
        if tokio::runtime::Handle::try_current().is_ok() {
            runtime::spawn(async move {
                client.attempt(&group, &node, end, LONGEST_ATTEMPT_TIMEOUT).await;
            });
        }
    }
}
