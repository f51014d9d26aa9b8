//! The routes for keyspaces and their shards.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::Code;
use dist_agent_api::bodies::{KeyspaceList, KeyspaceRow, ShardList};
use dist_agent_core::blob::Blob;
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell};
use raft_kv::{KeyHash, KeyedValue as _, KeyspaceInfo, Kv, KvError, Policy, PutOutcome};
use serde_json::{Map, Value, json};

use super::Shared;
use super::request::{ApiPath, ApiQuery, Options, Page, cursor, from_json};
use crate::node::http::answer::Answer;

/// Lists the keyspaces by name.
pub(super) async fn list(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<KeyspaceList>, ApiError> {
    let kv = &shared.serving()?.kv;
    // Read one extra keyspace, to find out whether there is another page.
    let (after, count) = (page.after()?, page.limit()? as usize + 1);
    let keyspaces = reading(&options, kv.keyspaces_after(after.as_deref(), count)).await?;
    let (keyspaces, next) = page.of(keyspaces, |keyspace| &keyspace.name)?;
    Answer::json(&KeyspaceList { keyspaces: keyspaces.into_iter().map(row).collect::<Result<_, _>>()?, next })
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiPath(keyspace): ApiPath<String>,
    options: Options,
) -> Result<Answer<KeyspaceRow>, ApiError> {
    check_name("keyspace", &keyspace)?;
    let kv = &shared.serving()?.kv;
    Answer::json(&row(reading(&options, kv.keyspace_info(&keyspace)).await?)?)
}

/// Lists the shards in hash order. The cursor holds the last hash that the previous page covered, and the new page
/// begins with the shard that owns the next hash. So no shard is missed if shards split or merge between the requests
/// for two pages.
pub(super) async fn shards(
    State(shared): State<Shared>,
    ApiPath(keyspace): ApiPath<String>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<ShardList>, ApiError> {
    check_name("keyspace", &keyspace)?;
    let (after, limit) = (page.after()?.map(|text| hash_of(&text)).transpose()?, page.limit()?);
    let serving = shared.serving()?;
    let shards = reading(&options, serving.shards(&keyspace, after, limit)).await?;
    let last = shards.last().filter(|last| last.upper < u32::MAX);
    let next = last.map(|last| cursor(&KeyHash(last.upper).to_string()));
    Answer::json(&ShardList { shards, next })
}

/// Parses the hash in a cursor.
fn hash_of(text: &str) -> Result<KeyHash, ApiError> {
    let hash = u32::from_str_radix(text, 16).ok().map(KeyHash).filter(|hash| hash.to_string() == text);
    hash.ok_or_else(ApiError::wrong_cursor)
}

/// Creates or changes a keyspace. Waits until the keyspace's shards accept requests.
pub(super) async fn put(
    State(shared): State<Shared>,
    ApiPath(keyspace): ApiPath<String>,
    options: Options,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let kv = &shared.serving()?.kv;
    check_name("keyspace", &keyspace)?;
    let policy = match read_policy(&options.json(body).await?)? {
        Some(policy) => policy,
        None => reading(&options, default_policy(kv, &keyspace)).await?,
    };
    let type_name = if keyspace == AGENTS_KEYSPACE { AgentCell::NAME } else { Blob::NAME };
    let put = |type_name: &str| kv.put_keyspace(&keyspace, type_name, policy.clone()).timeout(options.timeout());
    let outcome = match put(type_name).await {
        // The keyspace exists, and its value type is one that the program has defined. Change its policy, and keep its
        // type.
        Err(KvError::WrongType { type_name, .. }) => put(&type_name).await,
        outcome => outcome,
    };
    match outcome? {
        PutOutcome::Created => Ok(StatusCode::CREATED),
        PutOutcome::Changed => Ok(StatusCode::NO_CONTENT),
    }
}

pub(super) async fn delete(
    State(shared): State<Shared>,
    ApiPath(keyspace): ApiPath<String>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_name("keyspace", &keyspace)?;
    if keyspace == AGENTS_KEYSPACE {
        return Err(ApiError::invalid("the keyspace of agents cannot be deleted: delete quotas instead"));
    }
    let kv = &shared.serving()?.kv;
    kv.delete_keyspace(&keyspace).timeout(options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn row(keyspace: KeyspaceInfo) -> Result<KeyspaceRow, ApiError> {
    let policy = serde_json::from_value(json!(keyspace.policy));
    Ok(KeyspaceRow {
        name: keyspace.name,
        r#type: keyspace.type_name,
        shards: keyspace.shards,
        state: if keyspace.is_serving { "serving" } else { "creating" }.into(),
        moves: keyspace.moves,
        policy: policy.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?,
    })
}

/// Returns the policy for a request that names none. A new keyspace adapts to the load, and a repeated request leaves
/// it so. Any other keyspace gets the default of each field, so a keyspace that has these defaults keeps its shards.
async fn default_policy(kv: &Kv, keyspace: &str) -> Result<Policy, KvError> {
    match kv.keyspace_info(keyspace).await {
        Ok(found) if found.policy.with_current_defaults() != Policy::by_load() => Ok(Policy::default()),
        Ok(_) | Err(KvError::KeyspaceNotFound { .. }) => Ok(Policy::by_load()),
        Err(error) => Err(error),
    }
}

/// Parses a keyspace's sharding policy. Returns `None` if the body is empty or has no field.
fn read_policy(body: &[u8]) -> Result<Option<Policy>, ApiError> {
    if body.is_empty() {
        return Ok(None);
    }
    // Accept only a JSON object. serde would also accept an array, and take its items as the fields in order.
    let mut fields: Map<String, Value> = from_json(body)?;
    // A policy is stored, shown and backed up without this field.
    let Some(given) = fields.remove("follows_cluster") else {
        return if fields.is_empty() { Ok(None) } else { from_json(body).map(Some) };
    };
    let wrong = || ApiError::invalid(format!("follows_cluster is {given}: give true or false, or omit it"));
    let follows_cluster = given.as_bool().ok_or_else(wrong)?;
    if follows_cluster {
        let by_load = Policy::by_load();
        fields.entry("min_shards").or_insert(json!(by_load.shards().start()));
        fields.entry("max_load_per_shard").or_insert(json!(by_load.max_load_per_shard()));
    }
    let policy: Policy = from_json(json!(fields).to_string().as_bytes())?;
    if (policy.max_load_per_shard() == Policy::by_load().max_load_per_shard()) != follows_cluster {
        let load = policy.max_load_per_shard();
        let message = format!("follows_cluster = {given} contradicts max_load_per_shard = {load}: omit one of them");
        return Err(ApiError::invalid(message));
    }
    Ok(Some(policy))
}

async fn reading<T>(options: &Options, request: impl Future<Output = Result<T, KvError>>) -> Result<T, ApiError> {
    let late = |_| ApiError::new(Code::NoLeader, "the keyspaces could not be read before the request's deadline");
    Ok(tokio::time::timeout(options.timeout(), request).await.map_err(late)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interface_has_every_field_of_a_policy() {
        let shown: dist_agent_api::bodies::Policy = serde_json::from_value(json!(Policy::default())).unwrap();
        assert_eq!(json!(shown), json!(Policy::default()));
    }

    fn read(text: &str) -> Result<Option<Policy>, Code> {
        read_policy(text.as_bytes()).map_err(|error| error.code)
    }

    #[test]
    fn a_cursor_is_a_hash_as_it_was_written() {
        for hash in [0, 0xA3, u32::MAX - 1] {
            assert_eq!(hash_of(&KeyHash(hash).to_string()), Ok(KeyHash(hash)));
        }
        for wrong in ["", "a3", "+00000a3", "000000A3", "0000000g", "000000001"] {
            assert_eq!(hash_of(wrong).unwrap_err().code, Code::InvalidRequest, "{wrong:?}");
        }
    }

    #[test]
    fn a_policy_can_follow_the_cluster_by_name() {
        let by_load = Ok(Some(Policy::by_load()));
        assert_eq!(read(r#"{"follows_cluster": true}"#), by_load);
        assert_eq!(read(r#"{"min_shards": 1, "max_load_per_shard": 700000}"#), by_load);
        assert_eq!(read(r#"{"follows_cluster": true, "max_load_per_shard": 700000}"#), by_load);
        let own = Policy::by_load().with_shards(4..=1_024).unwrap().with_replicas(5).unwrap();
        assert_eq!(read(r#"{"follows_cluster": true, "min_shards": 4, "replicas": 5}"#), Ok(Some(own)));
        assert_eq!(read(r#"{"follows_cluster": false}"#), Ok(Some(Policy::default())));
        for wrong in [
            r#"{"follows_cluster": 1}"#,
            r#"{"follows_cluster": null}"#,
            r#"{"follows_cluster": true, "max_load_per_shard": 500}"#,
            r#"{"follows_cluster": false, "max_load_per_shard": 700000}"#,
        ] {
            assert_eq!(read(wrong), Err(Code::InvalidRequest), "{wrong}");
        }
    }

    #[test]
    fn a_policy_is_read_or_refused() {
        assert_eq!((read(""), read("{ }")), (Ok(None), Ok(None)));
        let shards = |text: &str| read(text).unwrap().unwrap().shards();
        assert_eq!(shards(r#"{"replicas": 1}"#), 8..=1_024);
        assert_eq!(shards(r#"{"min_shards": 4}"#), 4..=1_024);
        assert_eq!(shards(r#"{"min_shards": 4, "max_shards": 4, "replicas": 1}"#), 4..=4);
        for wrong in ["{", "[]", r#"{"min_shards": 0}"#, r#"{"shards": 4}"#, r#"{"min_shards": 4, "max_shards": 3}"#] {
            assert_eq!(read(wrong).unwrap_err(), Code::InvalidRequest, "{wrong}");
        }
    }
}
