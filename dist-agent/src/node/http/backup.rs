//! The routes that back up and restore all user data. A backup is a sequence of *blocks*, and each request transfers
//! one block. The data consists of quotas (tenants) and keyspaces (sharded key-value maps). One of the keyspaces stores
//! the agents. A node keeps no state between two requests, so any node can answer the next request, even after a
//! failure.
//!
//! ```text
//!   quotas --> for each keyspace: its policy --> its keys or agents, a few hundred KiB per block --> end marker
//! ```
//!
//! A backup is not a consistent snapshot, because each block is read at a different time. If two keys are written
//! during a backup, the backup may contain only one of the two writes.
//!
//! The backup is not sent as a single long answer, because that answer would break off if the answering node failed. A
//! block can be restored twice without harm, so an interrupted restore can simply be started again.

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Json, Response};
use futures_util::stream::{self, StreamExt as _};
use raft_kv::{KeyHash, KeyedValue as _, KvError, Policy, Precondition, ScanCursor};
use rafted_value::LogTime;
use serde::{Deserialize, Serialize};

use super::error::{ApiError, Code};
use super::quotas::{Limits, read_all};
use super::request::{ApiQuery, Options, Page, cursor, from_json};
use super::{Shared, expiry};
use crate::agent::message::{AGENTS_KEYSPACE, AgentCell};
use crate::agents::{CELL_VERSION, other_cell_version};
use crate::blob::{Blob, BlobCommand, EXPIRY_FORMS};
use crate::error::AgentError;
use crate::node::backup::{BLOCK_HEAD_BYTES, Block, MAX_BLOCK_BYTES, SavedKey};
use crate::node::http::state::Serving;
use crate::quotas::client::Quota;
use crate::quotas::state::DEFAULT_QUOTA;
#[cfg(feature = "workers")]
use crate::state_store::restoring;

/// The HTTP header that holds the cursor of the next block. The answer that contains the last block has no such header.
const NEXT_CURSOR: HeaderName = HeaderName::from_static("next-cursor");

/// The number of quotas in one block.
const QUOTAS_PER_BLOCK: u32 = 200;

/// The maximum number of keys that a restore writes concurrently.
const KEYS_AT_ONCE: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupQuery {
    cursor: Option<String>,
    /// The keyspaces to leave out, separated by commas.
    #[serde(default)]
    without: String,
}

/// The cursor of a backup: the block that comes next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum NextBlock {
    Quotas {
        after: Option<String>,
    },
    /// The first keyspace after this name.
    Keyspace {
        after: Option<String>,
    },
    Keys {
        keyspace: String,
        from: Option<KeyPosition>,
    },
    Agents {
        from: Option<KeyPosition>,
    },
}

/// A serializable [`ScanCursor`]: the keyspace's id, the lowest hash that remains to be scanned, and the last key that
/// was read, if any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyPosition(u64, u32, Option<String>);

impl KeyPosition {
    fn new(position: ScanCursor) -> Self {
        Self(position.keyspace_id, position.lower.0, position.after)
    }

    fn into_cursor(self) -> ScanCursor {
        let Self(keyspace_id, lower, after) = self;
        ScanCursor { keyspace_id, lower: KeyHash(lower), after }
    }
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiQuery(asked): ApiQuery<BackupQuery>,
    options: Options,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    let position = match Page::new(asked.cursor, None).after()? {
        None => NextBlock::Quotas { after: None },
        Some(text) => serde_json::from_str(&text).map_err(|_| ApiError::wrong_cursor())?,
    };
    let late = |_| ApiError::new(Code::NO_LEADER, "the shards did not answer before the request's deadline");
    let reading = tokio::time::timeout(options.timeout(), block(&serving, position, &asked.without, &options));
    let (block, next) = reading.await.map_err(late)??;
    let mut response = ([(header::CONTENT_TYPE, "application/octet-stream")], block.to_bytes()).into_response();
    if let Some(next) = next {
        let internal = |error: &dyn std::fmt::Display| ApiError::new(Code::INTERNAL, error.to_string());
        let text = serde_json::to_string(&next).map_err(|error| internal(&error))?;
        let next = HeaderValue::from_str(&cursor(&text)).map_err(|error| internal(&error))?;
        response.headers_mut().insert(NEXT_CURSOR, next);
    }
    Ok(response)
}

/// Reads a block, and returns the cursor of the next one.
async fn block(
    serving: &Serving,
    position: NextBlock,
    without: &str,
    options: &Options,
) -> Result<(Block, Option<NextBlock>), ApiError> {
    match position {
        NextBlock::Quotas { after } => quotas(serving, after, options).await,
        NextBlock::Keyspace { after } => {
            let without: Vec<&str> = without.split(',').map(str::trim).collect();
            let found = serving.kv.keyspaces_after(after.as_deref(), without.len() + 1).await?;
            let found = found.into_iter().find(|keyspace| !without.contains(&keyspace.name.as_str()));
            let Some(keyspace) = found else { return Ok((Block::End, None)) };
            let name = keyspace.name;
            let policy = to_json(&keyspace.policy)?;
            let next = first_block(&name, &keyspace.type_name)?;
            Ok((Block::Keyspace { name, policy }, Some(next)))
        }
        NextBlock::Keys { keyspace: name, from } => {
            let from = from.map(KeyPosition::into_cursor);
            let behind = NextBlock::Keyspace { after: Some(name.clone()) };
            let (keys, next) = match scan_keys(serving, &name, from, options).await {
                Ok(scan) => scan,
                Err(KvError::KeyspaceNotFound { .. }) if serving.kv.keyspace_info(&name).await.is_ok() => {
                    let message =
                        format!("the keyspace {name:?} was deleted and created again during the backup: back up again");
                    return Err(ApiError::new(Code::WRONG_STATE, message));
                }
                // The keyspace has been deleted since the previous block was read. Continue with the next keyspace.
                Err(KvError::KeyspaceNotFound { .. }) => {
                    return Ok((Block::Keys { keyspace: name, keys: Vec::new() }, Some(behind)));
                }
                Err(error) => return Err(error.into()),
            };
            let next = match next {
                Some(position) => NextBlock::Keys { keyspace: name.clone(), from: Some(KeyPosition::new(position)) },
                None => behind,
            };
            Ok((Block::of_keys(name, keys), Some(next)))
        }
        NextBlock::Agents { from } => {
            let (agents, next) = serving.agents.save(from.map(KeyPosition::into_cursor), options.timeout()).await?;
            let next = match next {
                Some(position) => NextBlock::Agents { from: Some(KeyPosition::new(position)) },
                None => NextBlock::Keyspace { after: Some(AGENTS_KEYSPACE.to_owned()) },
            };
            Ok((Block::Agents { version: CELL_VERSION.into(), agents }, Some(next)))
        }
    }
}

/// Reads the next keys of a keyspace. Also returns the position of the keys that follow them.
async fn scan_keys(
    serving: &Serving,
    keyspace: &str,
    from: Option<ScanCursor>,
    options: &Options,
) -> Result<(Vec<SavedKey>, Option<ScanCursor>), KvError> {
    let (keyspace, nodes) = (serving.kv.keyspace::<Blob>(keyspace), serving.agents.nodes());
    // If the cluster does not write the data formats for expiring keys yet, scan without expiry times (*deadlines*).
    // The shard's leader may still run an older program, which does not know the query for them.
    if !nodes.published().writes_forms(EXPIRY_FORMS) {
        let scan = keyspace.scan((), from.clone()).timeout(options.timeout()).await?;
        // Check again, because the cluster may have switched to these formats a moment ago. In that case, some of the
        // scanned keys may have an expiry time.
        if !nodes.latest(options.timeout() / 2).await.writes_forms(EXPIRY_FORMS) {
            return Ok((scan.keys.into_iter().map(|(key, value)| (key, value, None)).collect(), scan.next));
        }
    }
    let scan = keyspace.scan_with_deadlines((), from).timeout(options.timeout()).await?;
    let keys = scan.keys.into_iter().map(|(key, (value, deadline))| (key, value, deadline.map(LogTime::as_millis)));
    Ok((keys.collect(), scan.next))
}

/// Returns the cursor of a keyspace's first block of keys or agents. Fails if the keyspace has a custom value type,
/// because a backup cannot hold such values.
fn first_block(keyspace: &str, type_name: &str) -> Result<NextBlock, ApiError> {
    match (keyspace, type_name) {
        (_, Blob::NAME) => Ok(NextBlock::Keys { keyspace: keyspace.to_owned(), from: None }),
        (AGENTS_KEYSPACE, _) => Ok(NextBlock::Agents { from: None }),
        _ => {
            let message = format!(
                "the keyspace {keyspace:?} has the type {type_name:?}, and a backup can hold only agents and plain \
                 keys: to save all other data, run `ctl backup FILE --without {keyspace}`"
            );
            Err(ApiError::new(Code::WRONG_STATE, message))
        }
    }
}

fn to_json(settings: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(settings).map_err(|error| ApiError::new(Code::INTERNAL, error.to_string()))
}

async fn quotas(
    serving: &Serving,
    after: Option<String>,
    options: &Options,
) -> Result<(Block, Option<NextBlock>), ApiError> {
    let quotas = serving.agents.quotas();
    let names = quotas.list(after.as_deref(), QUOTAS_PER_BLOCK, options.timeout()).await?;
    let next = match names.last().filter(|_| names.len() >= QUOTAS_PER_BLOCK as usize) {
        Some(last) => NextBlock::Quotas { after: Some(last.clone()) },
        None => NextBlock::Keyspace { after: None },
    };
    let found = read_all(quotas, &names, options.timeout()).await?;
    let limits = found.into_iter().map(|quota| Ok((quota.name.clone(), to_json(&Limits::of(&quota))?)));
    Ok((Block::Quotas(limits.collect::<Result<_, ApiError>>()?), Some(next)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RestoreQuery {
    /// Whether existing data is replaced. Otherwise, it stays as it is.
    #[serde(default)]
    replace: bool,
    /// Whether this is a dry run, which writes nothing and only reports what would be restored.
    #[serde(default)]
    check: bool,
}

/// The result of restoring one block.
#[derive(Debug, Default, Clone, Serialize)]
pub(super) struct RestoreCounts {
    restored: u64,
    /// The number of items that already existed, and were left unchanged.
    kept: u64,
    /// The number of keys that were left out, because they have expired since the backup.
    expired: u64,
    /// The items that can never be restored, each with the reason.
    failed: Vec<String>,
}

/// Restores one block. It is safe to send a block again, even if the outcome of the first attempt is unknown.
pub(super) async fn restore(
    State(shared): State<Shared>,
    ApiQuery(RestoreQuery { replace, check }): ApiQuery<RestoreQuery>,
    options: Options,
    body: Body,
) -> Result<Json<RestoreCounts>, ApiError> {
    let serving = shared.serving()?;
    let body = tokio::time::timeout(options.timeout(), to_bytes(body, BLOCK_HEAD_BYTES + MAX_BLOCK_BYTES)).await;
    let body = body.map_err(|_| ApiError::invalid("the block did not arrive before the request's deadline"))?;
    let body = body.map_err(|error| ApiError::invalid(format!("the block could not be read: {error}")))?;
    let mut block =
        Block::from_bytes(&body).map_err(|error| ApiError::invalid(format!("invalid backup block: {error}")))?;
    let expired = remove_expired(&mut block, serving.fleet().store().clock().wall());
    let has_forms = match &block {
        Block::ExpiringKeys { .. } => expiry::require_forms(&serving, &options).await,
        _ => Ok(()),
    };
    if check {
        return Ok(Json(RestoreCounts { expired, ..checked(&serving, &block, has_forms) }));
    }
    has_forms?;
    serving.agents.nodes().published().check_room()?;
    let restored = match block {
        Block::Quotas(quotas) => restore_quotas(&serving, quotas, replace, &options).await?,
        Block::Keyspace { name, policy } => restore_keyspace(&serving, &name, &policy, replace, &options).await?,
        Block::Keys { keyspace, .. } | Block::ExpiringKeys { keyspace, .. } if keyspace == AGENTS_KEYSPACE => {
            return Err(ApiError::invalid("plain values cannot be restored into the keyspace of agents"));
        }
        Block::Keys { keyspace, keys } => {
            let keys = keys.into_iter().map(|(key, value)| (key, value, None)).collect();
            restore_keys(&serving, &keyspace, keys, replace, &options).await?
        }
        Block::ExpiringKeys { keyspace, keys } => restore_keys(&serving, &keyspace, keys, replace, &options).await?,
        Block::Agents { version, agents } => restore_agents(&serving, version, agents, replace, &options).await?,
        Block::End => RestoreCounts::default(),
    };
    Ok(Json(RestoreCounts { expired, ..restored }))
}

/// Removes the keys that have expired at `now` from a block, and returns their number.
fn remove_expired(block: &mut Block, now: LogTime) -> u64 {
    let Block::ExpiringKeys { keyspace, keys } = block else { return 0 };
    let all = keys.len();
    keys.retain(|(_, _, expires_at)| expires_at.is_none_or(|time| time > now.as_millis()));
    let expired = all - keys.len();
    *block = Block::of_keys(std::mem::take(keyspace), std::mem::take(keys));
    expired as u64
}

/// Counts the items of a block that can be restored, and lists those that cannot. Only agents and keys that expire are
/// checked, because all other items can be restored whichever program the nodes run. `has_forms` is an error if the
/// cluster cannot yet store keys that expire.
fn checked(serving: &Serving, block: &Block, has_forms: Result<(), ApiError>) -> RestoreCounts {
    let mut counts = RestoreCounts::default();
    match block {
        Block::Quotas(quotas) => counts.restored = quotas.len() as u64,
        Block::Keyspace { .. } => counts.restored = 1,
        Block::Keys { keys, .. } => counts.restored = keys.len() as u64,
        Block::ExpiringKeys { keyspace, keys } => match has_forms {
            Ok(()) => counts.restored = keys.len() as u64,
            Err(error) => counts.failed.push(format!("{} keys of {keyspace}: {}", keys.len(), error.message)),
        },
        Block::Agents { version, agents } if *version != u64::from(CELL_VERSION) => {
            counts.failed.push(format!("{} agents: {}", agents.len(), other_cell_version(*version)));
        }
        Block::Agents { agents, .. } => {
            for (key, cell) in agents {
                match serving.agents.check_restorable(key, cell) {
                    Ok(()) => counts.restored += 1,
                    Err(error) => counts.failed.push(format!("{key}: {}", of_agent(error).message)),
                }
            }
        }
        Block::End => {}
    }
    counts
}

/// Converts the error from restoring one agent to an HTTP error.
fn of_agent(error: AgentError) -> ApiError {
    match error {
        // Use only the reason. The full message speaks of a malformed request, but here the saved state is malformed.
        AgentError::Malformed { reason, .. } => ApiError::invalid(reason),
        error => error.into(),
    }
}

async fn restore_quotas(
    serving: &Serving,
    given: Vec<(String, Vec<u8>)>,
    replace: bool,
    options: &Options,
) -> Result<RestoreCounts, ApiError> {
    let (quotas, mut done) = (serving.agents.quotas(), RestoreCounts::default());
    for (name, limits) in given {
        let limits = from_json::<Limits>(&limits)?.read()?;
        match quotas.get(&name, options.timeout()).await {
            Ok(found) if !replace && !is_untouched(&found) => done.kept += 1,
            Ok(_) | Err(AgentError::QuotaNotFound { .. }) => {
                quotas
                    .put(&name, limits, options.timeout())
                    .await
                    .map_err(|error| after_partial_restore(&done, error.into()))?;
                done.restored += 1;
            }
            Err(error) => return Err(after_partial_restore(&done, error.into())),
        }
    }
    Ok(done)
}

/// Whether `quota` is the default quota that every new cluster has, still unchanged and without agents. A restore
/// overwrites such a quota even without `replace`.
fn is_untouched(quota: &Quota) -> bool {
    quota.name == DEFAULT_QUOTA && quota.limit.is_none() && quota.rate.is_none() && quota.count == 0
}

/// Whether `policy` is one of the default sharding policies that a new cluster uses for its agents. The default depends
/// on the number of nodes. This function returns `true` for the default of any cluster size.
fn is_untouched_policy(policy: &Policy) -> bool {
    *policy == Policy::for_nodes(*policy.shards().start()) || *policy == Policy::default()
}

async fn restore_keyspace(
    serving: &Serving,
    name: &str,
    policy: &[u8],
    replace: bool,
    options: &Options,
) -> Result<RestoreCounts, ApiError> {
    let restored = RestoreCounts { restored: 1, ..RestoreCounts::default() };
    let policy: Policy = from_json(policy)?;
    match serving.kv.keyspace_info(name).await {
        // Every new cluster has the keyspace of agents. If it still has a default policy, overwrite that policy even
        // without `replace`. There is one exception: the existing policy is kept if it adapts to the cluster's size and
        // the backup also has a default policy.
        Ok(found) if name == AGENTS_KEYSPACE && is_untouched_policy(&found.policy) => {
            if found.policy.follows_cluster() && is_untouched_policy(&policy) {
                return Ok(restored);
            }
        }
        Ok(_) if !replace => return Ok(RestoreCounts { kept: 1, ..RestoreCounts::default() }),
        Ok(_) | Err(KvError::KeyspaceNotFound { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let type_name = if name == AGENTS_KEYSPACE { AgentCell::NAME } else { Blob::NAME };
    serving.kv.put_keyspace(name, type_name, policy).timeout(options.timeout()).await?;
    Ok(restored)
}

async fn restore_keys(
    serving: &Serving,
    keyspace: &str,
    keys: Vec<SavedKey>,
    replace: bool,
    options: &Options,
) -> Result<RestoreCounts, ApiError> {
    let keyspace = serving.kv.keyspace::<Blob>(keyspace);
    let precondition = if replace { Precondition::None } else { Precondition::Absent };
    let write = |(key, bytes, expires_at): SavedKey| {
        let command = match expires_at {
            Some(time) => BlobCommand::PutUntil(Box::new((bytes, time))),
            None => BlobCommand::Put(bytes),
        };
        let request = keyspace.command(&key, command).require(precondition).timeout(options.timeout());
        async move {
            match request.versioned().await {
                Ok(_) => (key, Ok(true)),
                Err(KvError::PreconditionFailed { .. }) => (key, Ok(false)),
                Err(error) => (key, Err(error.into())),
            }
        }
    };
    restore_each(keys.into_iter().map(write).collect()).await
}

/// Restores agents. Their quotas must exist.
async fn restore_agents(
    serving: &Serving,
    version: u64,
    agents: Vec<(String, Vec<u8>)>,
    replace: bool,
    options: &Options,
) -> Result<RestoreCounts, ApiError> {
    if version != u64::from(CELL_VERSION) {
        return Err(ApiError::invalid(other_cell_version(version)));
    }
    let write = |(key, cell): (String, Vec<u8>)| async move {
        let written = restore_agent(serving, &key, cell, replace, options).await;
        (key, written.map_err(of_agent))
    };
    restore_each(agents.into_iter().map(write).collect()).await
}

async fn restore_agent(
    serving: &Serving,
    key: &str,
    cell: Vec<u8>,
    replace: bool,
    options: &Options,
) -> Result<bool, AgentError> {
    #[cfg(feature = "workers")]
    if restoring::is_state(key) {
        return restoring::restore(&serving.agents, key, cell, replace, options.timeout()).await;
    }
    serving.agents.restore(key, cell, replace, options.timeout()).await
}

/// Runs the writes of a block concurrently. Each write returns `true` if it restored its item, and `false` if the item
/// already existed and was kept.
async fn restore_each(
    writes: Vec<impl Future<Output = (String, Result<bool, ApiError>)>>,
) -> Result<RestoreCounts, ApiError> {
    let (mut done, mut failure) = (RestoreCounts::default(), None);
    let mut writes = stream::iter(writes).buffer_unordered(KEYS_AT_ONCE);
    while let Some((key, written)) = writes.next().await {
        match written {
            Ok(true) => done.restored += 1,
            Ok(false) => done.kept += 1,
            // Record the failure and continue: a retry would not help, and the other items can still be restored.
            Err(error) if is_final(error.code) => done.failed.push(format!("{key}: {}", error.message)),
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(()), |error| Err(after_partial_restore(&done, error)))?;
    Ok(done)
}

fn is_final(code: Code) -> bool {
    matches!(code, Code::TOO_LARGE | Code::QUOTA_NOT_FOUND | Code::INVALID_REQUEST | Code::UNKNOWN_MODULE)
}

/// Adjusts the error of a failed block. If part of the block is already written, the error becomes "unknown outcome",
/// because it must not claim that nothing happened.
fn after_partial_restore(done: &RestoreCounts, error: ApiError) -> ApiError {
    if done.restored == 0 {
        return error;
    }
    let message = format!("the block is only partly restored, and can safely be sent again: {}", error.message);
    ApiError::new(Code::UNKNOWN_OUTCOME, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_round_trip_through_cursors() {
        let positions = [
            NextBlock::Quotas { after: Some("q".into()) },
            NextBlock::Keyspace { after: None },
            NextBlock::Keys { keyspace: "k".into(), from: Some(KeyPosition(u64::MAX, 7, Some("é".into()))) },
            NextBlock::Agents { from: None },
        ];
        for position in positions {
            let text = cursor(&serde_json::to_string(&position).unwrap());
            let read = Page::new(Some(text), None).after().unwrap().unwrap();
            assert_eq!(serde_json::from_str::<NextBlock>(&read).unwrap(), position);
        }
    }

    #[test]
    fn a_keyspace_of_another_type_ends_the_backup_with_its_name() {
        assert_eq!(first_block("k", Blob::NAME).unwrap(), NextBlock::Keys { keyspace: "k".into(), from: None });
        assert_eq!(first_block(AGENTS_KEYSPACE, AgentCell::NAME).unwrap(), NextBlock::Agents { from: None });
        let error = first_block("orders", "order").unwrap_err();
        assert!(error.code == Code::WRONG_STATE && error.message.contains("\"orders\" has the type \"order\""));
    }

    #[test]
    fn a_restore_that_has_begun_never_fails_as_not_happened() {
        let error = || ApiError::new(Code::NO_LEADER, "no leader");
        assert_eq!(after_partial_restore(&RestoreCounts::default(), error()).code, Code::NO_LEADER);
        assert_eq!(
            after_partial_restore(&RestoreCounts { restored: 1, ..RestoreCounts::default() }, error()).code,
            Code::UNKNOWN_OUTCOME
        );
    }
}
