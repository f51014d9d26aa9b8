//! Restores a backup, block by block. A block can be restored twice without harm, so an interrupted
//! restore can simply be started again.

mod typed;

use dist_agent_api::Code;
use dist_agent_api::bodies::{CheckTypes, MAX_RELEASED_AT_ONCE, Release, RestoreCounts, RestoreQuery, TypeConflicts};
use dist_agent_core::agents::{CELL_VERSIONS, Restorer, other_cell_version};
use dist_agent_core::blob::{Blob, BlobCommand};
use dist_agent_core::error::AgentError;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::quota_limits::SavedQuota;
use dist_agent_core::quotas::client::{MaxBytes, QUOTAS_AT_ONCE, Quota, QuotaLimits};
use dist_agent_core::quotas::state::DEFAULT_QUOTA;
use dist_agent_core::state_machine::registry::SavedTypes;
#[cfg(feature = "workers")]
use dist_agent_core::state_store::restoring;
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell, Restored};
#[cfg(feature = "workers")]
use futures_util::stream::{self, StreamExt as _};
use raft_kv::{KeyedValue as _, KvError, Policy, Precondition};
use rafted_value::LogTime;

use super::{Node, from_json};
use crate::format::{Block, SavedKey};

/// The maximum number of workers' states that a restore writes concurrently.
#[cfg(feature = "workers")]
const STATES_AT_ONCE: usize = 256;

pub fn check_types(node: &Node, CheckTypes { modules, rust, app }: CheckTypes) -> TypeConflicts {
    TypeConflicts {
        conflicts: node.agents.registry().conflicts_with(&SavedTypes { rust, app, cluster: None }, &modules),
    }
}

/// Restores one block. It is safe to send a block again, even if the outcome of the first attempt is unknown.
pub async fn restore(node: &Node, query: RestoreQuery, mut block: Block) -> Result<RestoreCounts, ApiError> {
    let RestoreQuery { replace, check, hold, moment } = query;
    // The client sets the histories after the last block, and has checked the types before the first.
    drop((block.take_histories(), block.take_types()));
    let expired = remove_expired(&mut block, node.fleet().store().clock().wall());
    if check {
        return Ok(RestoreCounts { expired, ..checked(node, &block).await });
    }
    node.agents.nodes().published().check_room()?;
    let began = tokio::time::Instant::now();
    let restored = match block {
        Block::Quotas(quotas) => restore_quotas(node, quotas, replace).await?,
        Block::Keyspace { name, policy } => restore_keyspace(node, &name, &policy, replace).await?,
        Block::Keys { keyspace, .. } | Block::ExpiringKeys { keyspace, .. } if keyspace == AGENTS_KEYSPACE => {
            return Err(ApiError::invalid("plain values cannot be restored into the keyspace of agents"));
        }
        Block::Keys { keyspace, keys } => {
            let keys = keys.into_iter().map(|(key, value)| (key, value, None)).collect();
            restore_keys(node, &keyspace, keys, replace).await?
        }
        Block::ExpiringKeys { keyspace, keys } => restore_keys(node, &keyspace, keys, replace).await?,
        Block::Agents { version, agents } => restore_agents(node, version, agents, (replace, hold), moment).await?,
        Block::Rows { agent, stamp, rows } => {
            match Restorer::new(&node.agents).restore_rows((&agent, stamp), rows, replace, node.timeout()).await {
                Err(error) if !is_final(error.code()) => return Err(error.into()),
                // The agent's own block reports a final error, once.
                _ => RestoreCounts::default(),
            }
        }
        Block::Requests { keyspace, requests } => {
            let (kv, timeout) = (&node.kv, node.timeout());
            match keyspace.as_str() {
                AGENTS_KEYSPACE => kv.keyspace::<AgentCell>(&keyspace).restore_requests(&requests, timeout).await?,
                _ => kv.keyspace::<Blob>(&keyspace).restore_requests(&requests, timeout).await?,
            }
            RestoreCounts::default()
        }
        Block::TypedKeyspace { name: keyspace, page } | Block::TypedKeys { keyspace, page, .. } => {
            typed::restore(&node.kv, &keyspace, &page, replace, node.timeout()).await?
        }
        Block::Moment { .. } | Block::End => RestoreCounts::default(),
    };
    Ok(RestoreCounts { expired, delay: node.kv.restore_delay(began), ..restored })
}

/// Lets the timeouts and effects of restored agents continue. It is safe to repeat this request.
pub async fn release(node: &Node, Release { agents, send_effects, restore_id }: Release) -> Result<(), ApiError> {
    if agents.len() > MAX_RELEASED_AT_ONCE {
        let message =
            format!("{} agents are given, and at most {MAX_RELEASED_AT_ONCE} are allowed: send fewer", agents.len());
        return Err(ApiError::invalid(message));
    }
    let ids =
        agents.iter().map(|id| AgentId::from_stored(id)).collect::<Result<Vec<_>, _>>().map_err(AgentError::from)?;
    let releases =
        ids.iter().map(|id| Restorer::new(&node.agents).release(id, (send_effects, restore_id), node.timeout()));
    let released = futures_util::future::join_all(releases).await;
    let partly = |error| {
        ApiError::new(Code::UnknownOutcome, format!("not all agents are released: send the request again: {error}"))
    };
    released.into_iter().try_for_each(|released| released.map_err(partly))?;
    Ok(())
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

/// Counts the items of a block that can be restored, and lists those that cannot. Any version of the program can
/// restore quotas, keyspaces and plain keys.
async fn checked(node: &Node, block: &Block) -> RestoreCounts {
    let mut counts = RestoreCounts::default();
    match block {
        Block::Quotas(quotas) => counts.restored = quotas.len() as u64,
        Block::Keyspace { .. } => counts.restored = 1,
        Block::Keys { keys, .. } => counts.restored = keys.len() as u64,
        Block::ExpiringKeys { keys, .. } => counts.restored = keys.len() as u64,
        Block::Agents { version, agents } if !CELL_VERSIONS.contains(version) => {
            counts.failed.push(format!("{} agents: {}", agents.len(), other_cell_version(*version)));
        }
        Block::Agents { agents, .. } => {
            for (key, cell) in agents {
                match Restorer::new(&node.agents).check_restorable(key, cell).await {
                    Ok(()) => counts.restored += 1,
                    Err(error) => counts.failed.push(format!("{key}: {}", of_agent(error).message)),
                }
            }
        }
        Block::TypedKeyspace { name, page } => counts = typed::check(&node.kv, name, page, 1),
        Block::TypedKeys { keyspace, keys, page } => counts = typed::check(&node.kv, keyspace, page, *keys),
        Block::Moment { .. } | Block::Requests { .. } | Block::Rows { .. } | Block::End => {}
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

async fn restore_quotas(node: &Node, given: Vec<(String, Vec<u8>)>, replace: bool) -> Result<RestoreCounts, ApiError> {
    let mut done = RestoreCounts::default();
    let given = given.into_iter().map(|(name, limits)| Ok((name, SavedQuota::read(&limits)?)));
    let given: Vec<_> = given.collect::<Result<_, ApiError>>()?;
    for some in given.chunks(QUOTAS_AT_ONCE) {
        let restoring = some.iter().map(|(name, limits)| restore_quota(node, name, *limits, replace));
        let mut failure = None;
        for outcome in futures_util::future::join_all(restoring).await {
            match outcome {
                Ok(true) => done.restored += 1,
                Ok(false) => done.kept += 1,
                // Prefer an unknown outcome, because other errors claim that nothing has happened.
                Err(error @ AgentError::Unknown { .. }) => failure = Some(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        if let Some(error) = failure {
            return Err(after_partial_restore(&done, error.into()));
        }
    }
    Ok(done)
}

/// Returns `false` if an existing quota was kept.
async fn restore_quota(
    node: &Node,
    name: &str,
    (mut limits, key_scope): (QuotaLimits, u64),
    replace: bool,
) -> Result<bool, AgentError> {
    let quotas = node.agents.quotas();
    Restorer::new(&node.agents).restore_key_scope(name, key_scope, node.timeout()).await?;
    match quotas.get(name, node.timeout()).await {
        Ok(found) if !replace && (found.max_bytes.is_some() || !is_untouched(&found)) => return Ok(false),
        Ok(_) | Err(AgentError::QuotaNotFound { .. }) => {}
        Err(error) => return Err(error),
    }
    // If the backup has no byte limit, remove the existing one.
    if limits.max_bytes == MaxBytes::Unchanged {
        limits.max_bytes = MaxBytes::Unlimited;
    }
    quotas.put(name, limits, node.timeout()).await.map(|()| true)
}

/// Whether `quota` is the default quota that every new cluster has, still unchanged and without agents. A restore
/// overwrites such a quota even without `replace`.
fn is_untouched(quota: &Quota) -> bool {
    quota.name == DEFAULT_QUOTA && quota.limit.is_none() && quota.rate.is_none() && quota.count == 0
}

/// Whether `policy` is a default sharding policy for agents. There are several defaults: `Policy::default()`, and one
/// policy for each number of nodes.
fn is_untouched_policy(policy: &Policy) -> bool {
    let policy = policy.with_current_defaults();
    policy == Policy::for_nodes(*policy.shards().start()) || policy == Policy::default()
}

async fn restore_keyspace(node: &Node, name: &str, policy: &[u8], replace: bool) -> Result<RestoreCounts, ApiError> {
    let restored = RestoreCounts { restored: 1, ..RestoreCounts::default() };
    let policy: Policy = from_json(policy)?;
    match node.kv.keyspace_info(name).await {
        // The keyspace of agents exists in every new cluster. If it still has a default policy, the backup's policy
        // replaces that policy even without `replace`. But if the backup has only a default policy too, keep an
        // existing policy that adapts to the cluster's size.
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
    node.kv.put_keyspace(name, type_name, policy).timeout(node.timeout()).await?;
    Ok(restored)
}

async fn restore_keys(
    node: &Node,
    keyspace: &str,
    keys: Vec<SavedKey>,
    replace: bool,
) -> Result<RestoreCounts, ApiError> {
    let keyspace = node.kv.keyspace::<Blob>(keyspace);
    let precondition = if replace { Precondition::None } else { Precondition::Absent };
    let (mut names, mut commands) = (Vec::new(), Vec::new());
    for (key, bytes, expires_at) in keys {
        let command = match expires_at {
            Some(time) => BlobCommand::PutUntil(Box::new((bytes, time))),
            None => BlobCommand::Put(bytes),
        };
        names.push(key.clone());
        commands.push((key, command));
    }
    let replies = keyspace.restore_by_commands(commands, precondition, node.timeout()).await;
    let written = replies.into_iter().map(|reply| reply.map(|ran| not_held(ran.is_some())).map_err(ApiError::from));
    count_writes(names.into_iter().zip(written))
}

/// Restores agents. Their quotas must exist.
async fn restore_agents(
    node: &Node,
    version: u64,
    agents: Vec<(String, Vec<u8>)>,
    how: (bool, bool),
    moment: Option<u64>,
) -> Result<RestoreCounts, ApiError> {
    if !CELL_VERSIONS.contains(&version) {
        return Err(ApiError::invalid(other_cell_version(version)));
    }
    #[cfg(feature = "workers")]
    let (states, agents): (Vec<_>, Vec<_>) = agents.into_iter().partition(|(key, _)| restoring::is_state(key));
    #[cfg(feature = "workers")]
    let states = restore_states(node, states, how.0).await;
    let keys = Vec::from_iter(agents.iter().map(|(key, _)| key.clone()));
    let written = Restorer::new(&node.agents).restore_block(agents, how, moment, node.timeout()).await;
    let written = keys.into_iter().zip(written);
    #[cfg(feature = "workers")]
    let written = written.chain(states);
    count_writes(written.map(|(key, written)| (key, written.map_err(of_agent))))
}

/// Restores the states of workers. Each needs its own requests, because it depends on the worker's current token.
#[cfg(feature = "workers")]
async fn restore_states(
    node: &Node,
    states: Vec<(String, Vec<u8>)>,
    replace: bool,
) -> Vec<(String, Result<Restored, AgentError>)> {
    let write = |(key, cell): (String, Vec<u8>)| async move {
        let written = restoring::restore(&node.agents, &key, cell, replace, node.timeout()).await;
        (key, written.map(not_held))
    };
    let writes = Vec::from_iter(states.into_iter().map(write));
    stream::iter(writes).buffer_unordered(STATES_AT_ONCE).collect().await
}

/// Returns the result for an item that does not wait for a release, and does not count as `changed`.
fn not_held(is_written: bool) -> Restored {
    Restored { is_written, was_changed: false, is_held: false }
}

/// Sums up the results of a block's writes.
fn count_writes(writes: impl Iterator<Item = (String, Result<Restored, ApiError>)>) -> Result<RestoreCounts, ApiError> {
    let (mut done, mut failure) = (RestoreCounts::default(), None);
    for (key, written) in writes {
        match written {
            Ok(Restored { is_written, was_changed, is_held }) => {
                *if is_written { &mut done.restored } else { &mut done.kept } += 1;
                done.changed += u64::from(was_changed);
                done.held.extend(is_held.then_some(key));
            }
            // Record the failure and continue: a retry would not help, and the other items can still be restored.
            Err(error) if is_final(error.code) => done.failed.push(format!("{key}: {}", error.message)),
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(()), |error| Err(after_partial_restore(&done, error)))?;
    Ok(done)
}

fn is_final(code: Code) -> bool {
    matches!(code, Code::TooLarge | Code::QuotaNotFound | Code::InvalidRequest | Code::UnknownModule)
}

/// Adjusts the error of a failed block. If part of the block is already written, the error becomes "unknown outcome",
/// because it must not claim that nothing happened.
fn after_partial_restore(done: &RestoreCounts, error: ApiError) -> ApiError {
    if done.restored == 0 {
        return error;
    }
    let message = format!("the block is only partly restored, and can safely be sent again: {}", error.message);
    ApiError::new(Code::UnknownOutcome, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_has_begun_never_fails_as_not_happened() {
        let error = || ApiError::new(Code::NoLeader, "no leader");
        assert_eq!(after_partial_restore(&RestoreCounts::default(), error()).code, Code::NoLeader);
        assert_eq!(
            after_partial_restore(&RestoreCounts { restored: 1, ..RestoreCounts::default() }, error()).code,
            Code::UnknownOutcome
        );
    }
}
