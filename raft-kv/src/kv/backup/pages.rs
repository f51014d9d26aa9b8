//! Saves and restores single pages of a keyspace. Any node can handle the next page.
//!
//! ```text
//!   page:  kind u8 | name of the type | its version | its description | content
//! ```
//!
//! The fields are those of `rafted_value::blocks`. The content of the first page, the *head*, is the policy. All other
//! pages have entries (`shard/backup_messages.rs`). Each page describes its types, because each shard has its own
//! version during an upgrade.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rafted_value::blocks::{Fields, FileError, put};
use rafted_value::{decode, encode_to_vec};

use super::error::BackupError;
use crate::error::{KvError, interrupted, malformed};
use crate::hash::KeyHash;
use crate::kv::Kv;
use crate::policy::Policy;
use crate::routing::dispatcher::Target;
use crate::routing::request::TimeLimit;
use crate::rows::batch::RowBatch;
use crate::shard::{CheckpointQuery, CheckpointRead, Entry, Import, Imported, SaveCursor, SavePlace};
use crate::types::saved_pages::SavedPages;

const HEAD: u8 = 1;
const ENTRIES: u8 = 2;

/// An encoded page, its number of keys, and the position of the next page.
type Exported = (Vec<u8>, u64, Option<Vec<u8>>);

/// A page whose types this program can read.
pub struct CheckedPage {
    /// The name of the value type.
    pub type_name: String,
    /// The policy, if this is the head.
    pub policy: Option<Policy>,
    pub(super) keys: u64,
    schema: u32,
    entries: RowBatch,
    pages: Box<dyn SavedPages>,
}

impl Kv {
    /// Reads one page of a keyspace from the checkpoint `id`. The position of the head is empty.
    #[doc(hidden)]
    pub fn export_page<'a>(
        &'a self,
        keyspace: &'a str,
        id: u64,
        from: &'a [u8],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Exported, BackupError>> {
        async move {
            let route = match self.dispatcher.routing.get(keyspace) {
                Some(route) => route,
                None => self.find(keyspace).await?,
            };
            let pages = self.pages_of(&route.type_name).map_err(BackupError::NotSavable)?;
            let cursor = match from {
                [] => SaveCursor { hash: KeyHash(0), place: SavePlace::Head },
                _ => decode::<SaveCursor>(from).map_err(malformed)?,
            };
            let target = Target { keyspace, id: None, type_name: &route.type_name, key: "", hash: cursor.hash };
            let query = CheckpointQuery { id, from: cursor.hash, read: CheckpointRead::Saved(Box::new(cursor)) };
            let page = pages.read(&self.dispatcher, target, query, TimeLimit::new(timeout)).await?;
            let page = page.ok_or(BackupError::CopyLost)?.map_err(BackupError::NotSavable)?;
            let keys = count_keys(&page.entries)?;
            let (kind, content) = match from {
                [] => (HEAD, encode_to_vec(&route.policy).map_err(malformed)?),
                _ => (ENTRIES, page.entries.0),
            };
            let mut bytes = vec![kind];
            put(&mut bytes, route.type_name.as_bytes());
            bytes.extend(u64::from(page.schema).to_le_bytes());
            put(&mut bytes, page.types.as_bytes());
            put(&mut bytes, &content);
            Ok((bytes, keys, page.next.as_ref().map(encode_to_vec).transpose().map_err(malformed)?))
        }
        .boxed()
    }

    /// Decodes a page, and compares its types with those of this program.
    #[doc(hidden)]
    pub fn check_page(&self, bytes: &[u8]) -> Result<CheckedPage, BackupError> {
        let (kind, type_name, schema, types, content) = fields_of(bytes).ok_or(FileError::Unknown)?;
        let (policy, entries) = match kind {
            HEAD => (Some(policy_of(content).ok_or(FileError::Unknown)?), RowBatch::default()),
            ENTRIES => (None, RowBatch(content.to_vec())),
            _ => return Err(FileError::Unknown.into()),
        };
        let pages = self.pages_of(&type_name).map_err(BackupError::NotRestorable)?;
        pages.check(schema, &types).map_err(BackupError::NotRestorable)?;
        Ok(CheckedPage { type_name, policy, keys: count_keys(&entries)?, schema, entries, pages })
    }

    /// Writes the entries of a page into an existing keyspace. Send the pages in order. A page may be sent twice.
    #[doc(hidden)]
    pub fn import_page<'a>(
        &'a self,
        keyspace: &'a str,
        page: &'a CheckedPage,
        replaces: bool,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Imported, KvError>> {
        async move {
            let (limit, mut total) = (TimeLimit::new(timeout), Imported::default());
            loop {
                let route = self.dispatcher.route(keyspace, &page.type_name, limit).await;
                let route = route.map_err(|error| after_entries(total.handled, error))?;
                let Some((hash, entries)) = route.next_part(&page.entries, total.handled) else { return Ok(total) };
                if total.handled == 0 {
                    self.dispatcher.routing.yield_to_move(keyspace, hash, timeout).await;
                }
                let target = Target { keyspace, id: None, type_name: &page.type_name, key: "", hash };
                let part = Import { schema: page.schema, entries, replaces };
                let done = page.pages.write(&self.dispatcher, target, part, limit).await;
                let done = done.map_err(|error| after_entries(total.handled, error))?;
                total.handled += done.handled;
                total.restored += done.restored;
                total.kept += done.kept;
                total.failed.extend(done.failed);
            }
        }
        .boxed()
    }

    fn pages_of(&self, type_name: &str) -> Result<Box<dyn SavedPages>, String> {
        let pages = self.keyed(type_name).map_err(|error| error.to_string())?.pages();
        pages
            .ok_or_else(|| format!("the type {type_name} is built in, or has further rows: use its crate's own backup"))
    }
}

fn fields_of(bytes: &[u8]) -> Option<(u8, String, u32, String, &[u8])> {
    let mut fields = Fields(bytes);
    let all = (fields.kind()?, fields.text()?, u32::try_from(fields.number()?).ok()?, fields.text()?, fields.bytes()?);
    fields.is_empty().then_some(all)
}

/// Decodes a policy. Decoding skips the checks of the setters, so this repeats those that limit the number of groups.
fn policy_of(bytes: &[u8]) -> Option<Policy> {
    let policy = decode::<Policy>(bytes).ok()?;
    let (shards, replicas) = (policy.shards(), policy.replicas());
    policy.with_shards(shards).ok()?.with_replicas(replicas).ok()
}

fn count_keys(entries: &RowBatch) -> Result<u64, FileError> {
    let counts = entries.iter().map(|(name, bytes)| match Entry::read(name, bytes)?.1 {
        Entry::Command(_) => None,
        entry => Some(u64::from(entry.is_value())),
    });
    counts.sum::<Option<u64>>().ok_or(FileError::Unknown)
}

/// Once some entries are written, an error must not claim that nothing has happened.
fn after_entries(written: u32, error: KvError) -> KvError {
    if written == 0 { error } else { interrupted("a page of the backup is only partly written", error) }
}
