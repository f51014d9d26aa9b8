//! Exports a keyspace to a stream, and imports it. Each block of the stream is one page (`pages.rs`).
//!
//! ```text
//!   export:  take a checkpoint --> write its pages --> write the end block --> delete the checkpoint
//!   import:  create a draft -----> write the pages --> read the end block ---> rename the draft
//! ```
//!
//! A *draft* is an ordinary keyspace under a name that no user can choose. So it splits as it grows, but no request
//! finds it before it is complete.

mod pages;
pub(crate) mod error;

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rafted_value::blocks::{BlockReader, BlockWriter, FileError, Format, Sink, Source};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::error::BackupError;
use super::checkpoint::{CHECKPOINT_KEPT_FOR, CHECKPOINT_RENEWAL_INTERVAL, Checkpoint, Selection};
use super::{Kv, refusal_error};
use crate::error::{KvError, check_name};
use crate::keyed_value::KeyedValue;
use crate::keyspaces::drafts::{draft_name, final_name};
use crate::keyspaces::{KeyspacesCommand, KeyspacesReply};
use crate::routing::request::TimeLimit;

const FORMAT: Format = Format { magic: "raft-kv backup\n", version: 1 };

/// How long one step may take, including its retries.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a step is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The number of keys that were exported or imported.
type Counted = Result<u64, BackupError>;

impl Kv {
    /// Writes a backup of a keyspace as it is at one moment: its policy, values and rows, and the ids of the requests
    /// that its keys remember. Returns the number of keys. `out` is flushed, but a file is not synced.
    ///
    /// Commands pause briefly at the start, and then continue. Until the export ends or is dropped, the nodes keep the
    /// old data of each key that changes, and the keyspace's splits and merges wait.
    ///
    /// # Errors
    /// Each request is retried for a minute. After an error, the output is incomplete, and an import refuses it.
    /// An export begins with a command to each shard, so it fails while a full disk refuses commands.
    pub async fn export_keyspace(
        &self,
        name: &str,
        mut out: impl AsyncWrite + Unpin + Send,
    ) -> Result<u64, BackupError> {
        self.export(name, &mut out).await
    }

    /// Creates a keyspace from a backup of [`Kv::export_keyspace`], and returns the number of keys. The name and the
    /// cluster may differ from the original ones. Values of an older version are converted. Each key gets a new
    /// version, and no hook is called.
    ///
    /// The keyspace appears only when it is complete. Until then, [`Kv::keyspaces`] lists it as `NAME~import-ID`. That
    /// draft is deleted if the import fails or is dropped. If the process dies, the next import of `name` deletes it.
    ///
    /// # Errors
    /// Fails if the keyspace exists, if the backup is cut or damaged, or if this program would misread its values.
    /// Nothing has changed then. After [`KvError::Unknown`], the keyspace is either complete or missing.
    pub async fn import_keyspace<K: KeyedValue>(
        &self,
        name: &str,
        mut input: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, BackupError> {
        self.import(name, K::NAME, &mut input).await
    }

    fn export<'a>(&'a self, name: &'a str, out: Sink<'a>) -> BoxFuture<'a, Counted> {
        async move {
            retry(|| self.find(name)).await?;
            let only = Selection::Only(name.to_owned());
            let checkpoint = retry(|| self.copy_shards(only.clone())).await?;
            let (kv, (running, mut ended)) = (self.clone(), oneshot::channel::<()>());
            // A task renews the checkpoint even while the output blocks, and deletes it even if the caller gives up.
            // If one of its requests fails, the checkpoint expires.
            let keeper = tokio::spawn(async move {
                while timeout(CHECKPOINT_RENEWAL_INTERVAL, &mut ended).await.is_err() {
                    let _ = kv.keep_checkpoint_of(only.clone(), checkpoint, CHECKPOINT_KEPT_FOR).await;
                }
                let _ = kv.keep_checkpoint_of(only, checkpoint, Duration::ZERO).await;
            });
            let keys = self.write_pages(name, checkpoint.id, out).await;
            drop(running);
            let _ = keeper.await;
            keys
        }
        .boxed()
    }

    async fn copy_shards(&self, only: Selection) -> Result<Checkpoint, BackupError> {
        self.take_checkpoint_of(only, CHECKPOINT_KEPT_FOR).timeout(STEP_TIMEOUT).await?.ok_or(BackupError::NotPaused)
    }

    async fn write_pages(&self, name: &str, checkpoint: u64, out: Sink<'_>) -> Counted {
        let mut writer = BlockWriter::begin(out, FORMAT).await?;
        let (mut position, mut total) = (Some(Vec::<u8>::new()), 0);
        while let Some(from) = position {
            let (page, keys, next) = retry(|| self.export_page(name, checkpoint, &from, STEP_TIMEOUT)).await?;
            writer.write(&page).await?;
            (position, total) = (next, total + keys);
        }
        writer.finish().await?;
        Ok(total)
    }

    fn import<'a>(&'a self, name: &'a str, type_name: &'a str, input: Source<'a>) -> BoxFuture<'a, Counted> {
        async move {
            check_name(name)?;
            let mut reader = BlockReader::open(input, FORMAT).await?;
            let head = reader.read().await?.ok_or(FileError::Unknown)?;
            let head = self.check_page(&head)?;
            if head.type_name != type_name {
                let found = head.type_name;
                return Err(BackupError::NotRestorable(format!(
                    "its values have the type {found}, not {type_name}: use that type, or another backup"
                )));
            }
            let policy = head.policy.ok_or(FileError::Unknown)?;
            self.prepare_import(name).await?;
            let draft = draft_name(name, self.new_id());
            let (running, ended) = oneshot::channel::<()>();
            let (report, created) = oneshot::channel();
            // One task creates and deletes the draft, so that a caller that gives up leaves nothing behind.
            let keeper = tokio::spawn({
                let (kv, draft, type_name) = (self.clone(), draft.clone(), type_name.to_owned());
                async move {
                    let result = kv.create(&draft, &type_name, policy, TimeLimit::new(STEP_TIMEOUT)).await;
                    let _ = report.send(result);
                    let _ = ended.await;
                    kv.delete_draft(&draft).await;
                }
            });
            let keys = match created.await {
                Ok(Err(error)) => Err(BackupError::Kv(error)),
                _ => self.fill_draft(&draft, name, reader).await,
            };
            drop(running);
            let _ = keeper.await;
            keys.map_err(|error| match error {
                BackupError::Kv(KvError::KeyspaceNotFound { .. }) => BackupError::NotRestorable(format!(
                    "another import or a caller has deleted {draft}: import on only one node"
                )),
                other => other,
            })
        }
        .boxed()
    }

    /// Deletes the drafts of earlier imports, and checks that this import can end.
    async fn prepare_import(&self, name: &str) -> Result<(), BackupError> {
        let all = retry(|| self.keyspaces()).await?;
        for keyspace in &all {
            if final_name(&keyspace.name) == Some(name) {
                self.delete_draft(&keyspace.name).await;
            }
        }
        if all.iter().any(|keyspace| keyspace.name == name) {
            return Err(BackupError::AlreadyExists(name.to_owned()));
        }
        Ok(())
    }

    /// Writes the remaining pages to the draft, and then renames it.
    async fn fill_draft(&self, draft: &str, name: &str, mut reader: BlockReader<'_>) -> Counted {
        let mut keys = 0;
        while let Some(bytes) = reader.read().await? {
            let page = self.check_page(&bytes)?;
            let done = retry(|| self.import_page(draft, &page, false, STEP_TIMEOUT)).await?;
            if let Some(reason) = done.failed.into_iter().next() {
                return Err(BackupError::NotRestorable(reason));
            }
            keys += page.keys;
        }
        let rename = KeyspacesCommand::Rename { from: draft.to_owned(), to: name.to_owned() };
        let limit = TimeLimit::new(STEP_TIMEOUT);
        loop {
            match self.dispatcher.command_keyspaces(&rename, STEP_TIMEOUT).await {
                Ok(KeyspacesReply::Accepted { .. }) => return Ok(keys),
                Ok(KeyspacesReply::AlreadyExists { .. }) => return Err(BackupError::AlreadyExists(name.to_owned())),
                Ok(other) => return Err(refusal_error(draft, other).into()),
                // An unknown outcome is not retried, because a second rename would report a missing draft.
                Err(error) if error.is_retryable() && !limit.is_over() => limit.pause(RETRY_PAUSE).await,
                Err(error) => return Err(BackupError::Kv(error.into())),
            }
        }
    }

    /// Deletes a draft, unless it was renamed.
    async fn delete_draft(&self, draft: &str) {
        match self.delete_keyspace(draft).await {
            Ok(()) => tracing::info!(keyspace = draft, "deleted the data of an unfinished import"),
            Err(KvError::KeyspaceNotFound { .. }) => {}
            Err(error) => tracing::warn!(keyspace = draft, %error, "an import may have left this keyspace: delete it"),
        }
    }
}

/// Repeats an idempotent step after temporary errors, for up to [`STEP_TIMEOUT`].
async fn retry<T, E, F>(step: impl Fn() -> F) -> Result<T, BackupError>
where
    E: Into<BackupError>,
    F: Future<Output = Result<T, E>>,
{
    let limit = TimeLimit::new(STEP_TIMEOUT);
    loop {
        match step().await.map_err(Into::<BackupError>::into) {
            result if limit.is_over() => return result,
            Err(BackupError::Kv(error)) if error.is_retryable() || error.is_unknown() => {}
            Err(BackupError::NotPaused) => {}
            result => return result,
        }
        limit.pause(RETRY_PAUSE).await;
    }
}
