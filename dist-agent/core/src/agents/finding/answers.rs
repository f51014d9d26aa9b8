//! Reads the answers of all agents of a module. Unlike a search by fields, this needs no JSON, and an agent that fails
//! costs only its own row.
//!
//! A page consists of reads of one shard after another, and a *pass* reads all pages in turn. The keys are read in the
//! order of their hashes. A cursor is a position in that order, and refers to no shard or node. So a pass continues
//! correctly after shards split or merge, or a leader changes.

use std::time::Duration;

use futures_util::FutureExt as _;
use raft_kv::{KeyHash, PrefixCursor};
use rafted_value::deadline_in;
use tokio::time::Instant;

use super::selection::{EncodedPage, EncodedQuery, FoundPage, FoundRow, Selection};
use super::{ROWS_PER_YIELD, Searches};
use crate::agents::replies::{answered, read_row};
use crate::agents::{invalid, left, other_version};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, UserQuery};

/// How long a request may go on to further shards. After this time, or after half of its timeout if that is shorter,
/// the request returns the rows that it has.
const MAX_SEARCH_TIME: Duration = Duration::from_millis(250);
/// A page is full once its answers have this size.
const FULL_PAGE_BYTES: usize = 256 << 10;

const WRONG_CURSOR: &str =
    "the cursor is not valid for this quota and module: pass `next` from the previous page unchanged";

impl<'a> Searches<'a> {
    /// Reads one page of a query of all agents. The selection's index, bounds and fields have no effect.
    pub fn answer_page(
        self,
        selection: &'a Selection,
        (module, query): EncodedQuery<'a>,
    ) -> impl Future<Output = Result<EncodedPage, AgentError>> + Send {
        async move {
            let Selection { quota, module: name, caller, cursor, .. } = selection;
            let (prefix, limit, timeout) = (AgentId::prefix(quota, Some(name))?, selection.limit, selection.timeout);
            selection.check_limit()?;
            let mut from = match cursor {
                Some(cursor) => read_cursor(&prefix, cursor).ok_or_else(|| invalid(name, WRONG_CURSOR.to_owned()))?,
                None => PrefixCursor::AtHash(KeyHash(0)),
            };
            self.search_memory().check()?;
            let (deadline, search_until) = (deadline_in(timeout), deadline_in(MAX_SEARCH_TIME.min(timeout / 2)));
            let caller = module.check_query(query, caller)?;
            if cursor.is_none() {
                // Evict the quota from the cache, so that it is read again. The quota may just have been deleted, and
                // then its agents must not appear in the answer.
                self.quotas.forget(quota);
            }
            let (mut version, mut query_sent) = (module.query_version(), query.to_vec());
            // A quota gets a new *incarnation* number when it is deleted and created again. If this request finds that
            // the cached incarnation is outdated, it evicts the cache entry, and records that incarnation in `evicted`.
            let (mut evicted, mut rows, mut bytes) = (None, Vec::new(), 0);
            'read: loop {
                let incarnation = self.quotas.incarnation(quota, left(deadline)).await?;
                let asked = UserQuery { incarnation, version, query: query_sent.clone() }.sent_by(caller);
                // A shard that fails or hangs must not cost the rows of the earlier ones.
                let timeout = if rows.is_empty() { left(deadline) } else { left(deadline).min(MAX_SEARCH_TIME) };
                let scan = self.keyspace.scan_prefix(&prefix, asked, from.clone(), limit - rows.len() as u32);
                let (keys, next) = match scan.timeout(timeout).await {
                    Err(_) if !rows.is_empty() => {
                        return Ok(FoundPage { rows, next: Some(write_cursor(&prefix, &from)) });
                    }
                    scanned => scanned?,
                };
                let mut part = Vec::with_capacity(keys.len());
                for (index, (key, answer)) in keys.into_iter().enumerate() {
                    if index % ROWS_PER_YIELD == ROWS_PER_YIELD - 1 {
                        tokio::task::yield_now().await;
                    }
                    let id = AgentId::from_stored(&key)?;
                    let answer = match read_row(answer) {
                        // The quota was deleted and created again. Read the page again, for the new quota.
                        Ok(AgentAnswer::NotFound { newer: true }) if evicted != Some(incarnation) => {
                            evicted = Some(incarnation);
                            self.quotas.forget(quota);
                            continue 'read;
                        }
                        // The agent has ended, or is left over from a deleted quota.
                        Ok(AgentAnswer::NotFound { .. }) => continue,
                        Ok(AgentAnswer::UnknownModule) => return Err(self.nodes.unknown_module(id.module())),
                        Ok(AgentAnswer::OtherVersion { known }) => {
                            let adapted = module.adapt_query(version, known, query);
                            (version, query_sent) =
                                adapted.ok_or_else(|| other_version(&id, module.query_version(), known))?;
                            continue 'read;
                        }
                        answer => answer.and_then(|answer| answered(&id, module, version, answer)),
                    };
                    bytes += key.len() + answer.as_ref().map_or(0, Vec::len);
                    part.push(FoundRow { id, value: Vec::new(), answer: Some(answer), fields: None });
                }
                rows.append(&mut part);
                // A shard that stops within its keys has used up the time or the bytes of a page.
                let has_room = |next: &PrefixCursor| match next {
                    PrefixCursor::AtHash(_) => rows.len() < limit as usize && bytes < FULL_PAGE_BYTES,
                    PrefixCursor::AfterKey(_) => rows.is_empty(),
                };
                match next {
                    Some(next) if has_room(&next) && Instant::now() < search_until => from = next,
                    next => return Ok(FoundPage { rows, next: next.map(|next| write_cursor(&prefix, &next)) }),
                }
            }
        }
        .boxed()
    }
}

/// Writes a cursor as text. The text begins with `prefix`, which names the quota and the module. So a pass over another
/// quota or module can refuse the cursor. A hash of fixed length lets it also refuse a cursor that was cut short.
fn write_cursor(prefix: &str, cursor: &PrefixCursor) -> String {
    match cursor {
        PrefixCursor::AtHash(hash) => format!("{prefix}at:{:010}", hash.0),
        PrefixCursor::AfterKey(key) => {
            format!("{prefix}{:010}:{}", KeyHash::of(key).0, key.strip_prefix(prefix).unwrap_or(key))
        }
    }
}

fn read_cursor(prefix: &str, text: &str) -> Option<PrefixCursor> {
    let cursor = match text.strip_prefix(prefix)?.split_once(':')? {
        ("at", hash) => PrefixCursor::AtHash(KeyHash(hash.parse().ok()?)),
        (_, key) => PrefixCursor::AfterKey(format!("{prefix}{key}")),
    };
    (write_cursor(prefix, &cursor) == text).then_some(cursor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_that_was_cut_short_is_refused() {
        for cursor in [PrefixCursor::AtHash(KeyHash(0x1234)), PrefixCursor::AfterKey("q/m/at:12".to_owned())] {
            let text = write_cursor("q/m/", &cursor);
            assert_eq!(read_cursor("q/m/", &text), Some(cursor));
            (0..text.len()).for_each(|end| assert_eq!(read_cursor("q/m/", &text[..end]), None, "{end} of {text}"));
        }
    }
}
