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
use raft_kv::{KeyHash, KeyedValue as _, KeyspaceInfo, KvError, Policy, PutOutcome};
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
    let body = options.json(body).await?;
    let current = async {
        match kv.keyspace_info(&keyspace).await {
            Err(KvError::KeyspaceNotFound { .. }) => Ok(None),
            found => found.map(|found| Some(found.policy)),
        }
    };
    let policy = read_policy(&body, reading(&options, current).await?.as_ref())?;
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

/// Parses a keyspace's sharding policy. Omitted fields stay as they are in `current`. In a new keyspace, they get their
/// defaults. If such a keyspace gets no field at all, it adapts to the load.
fn read_policy(body: &[u8], current: Option<&Policy>) -> Result<Policy, ApiError> {
    let mut fields: Map<String, Value> = if body.is_empty() { Map::new() } else { from_json(body)? };
    if fields.is_empty() {
        return Ok(current.cloned().unwrap_or_else(Policy::by_load));
    }
    // A policy is stored, shown and backed up without this field.
    let follows_cluster = fields.remove("follows_cluster").map(|given| {
        let wrong = || ApiError::invalid(format!("follows_cluster is {given}: give true or false, or omit it"));
        given.as_bool().ok_or_else(wrong)
    });
    let follows_cluster = follows_cluster.transpose()?;
    let mut base = match (current, follows_cluster) {
        (Some(current), _) => current.clone(),
        (None, Some(true)) => Policy::by_load(),
        (None, _) => Policy::default(),
    };
    if let Some(follows) = follows_cluster.filter(|follows| *follows != base.follows_cluster()) {
        let load = if follows { Policy::by_load() } else { Policy::default() }.max_load_per_shard();
        base = base.with_max_load_per_shard(load).map_err(|error| ApiError::invalid(error.to_string()))?;
    }
    // If only one bound of the shards is given, the other one gives way.
    let [min, max] = ["min_shards", "max_shards"].map(|field| fields.get(field).and_then(Value::as_u64));
    let (least, most) = base.shards().into_inner();
    let mut merged = json!(base);
    merged["min_shards"] = json!(u64::from(least).min(max.unwrap_or(u64::MAX)));
    merged["max_shards"] = json!(u64::from(most).max(min.unwrap_or(0)));
    fields.into_iter().for_each(|(field, value)| merged[field] = value);
    let policy: Policy = serde_json::from_value(merged)
        .map_err(|error| ApiError::invalid(format!("the body is not a valid policy: {error}")))?;
    if let Some(given) = follows_cluster.filter(|given| *given != policy.follows_cluster()) {
        let load = policy.max_load_per_shard();
        let message = format!("follows_cluster = {given} contradicts max_load_per_shard = {load}: omit one of them");
        return Err(ApiError::invalid(message));
    }
    Ok(policy)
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

    fn read(text: &str) -> Result<Policy, Code> {
        read_policy(text.as_bytes(), None).map_err(|error| error.code)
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
        let by_load = Ok(Policy::by_load());
        assert_eq!(read(r#"{"follows_cluster": true}"#), by_load);
        assert_eq!(read(r#"{"min_shards": 1, "max_load_per_shard": 700000}"#), by_load);
        assert_eq!(read(r#"{"follows_cluster": true, "max_load_per_shard": 700000}"#), by_load);
        let own = Policy::by_load().with_shards(4..=1_024).unwrap().with_replicas(5).unwrap();
        assert_eq!(read(r#"{"follows_cluster": true, "min_shards": 4, "replicas": 5}"#), Ok(own));
        assert_eq!(read(r#"{"follows_cluster": false}"#), Ok(Policy::default()));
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
    fn omitted_fields_stay() {
        let own = Policy::new().with_shards(4..=6).unwrap().with_replicas(5).unwrap();
        let change = |policy: &Policy, text: &str| read_policy(text.as_bytes(), Some(policy)).unwrap();
        for (text, shards) in [("", 4..=6), (r#"{"min_shards": 9}"#, 9..=9), (r#"{"max_shards": 2}"#, 2..=2)] {
            assert_eq!(change(&own, text), own.clone().with_shards(shards).unwrap());
        }
        let following = change(&own, r#"{"follows_cluster": true}"#);
        assert_eq!(following, own.clone().with_max_load_per_shard(700_000).unwrap());
        assert_eq!(change(&following, r#"{"replicas": 5}"#), following);
        assert_eq!(change(&following, r#"{"follows_cluster": false}"#), own);
    }

    #[test]
    fn a_policy_is_read_or_refused() {
        assert_eq!((read(""), read("{ }")), (Ok(Policy::by_load()), Ok(Policy::by_load())));
        let shards = |text: &str| read(text).unwrap().shards();
        assert_eq!(shards(r#"{"replicas": 1}"#), 8..=1_024);
        assert_eq!(shards(r#"{"min_shards": 4}"#), 4..=1_024);
        assert_eq!(shards(r#"{"min_shards": 4, "max_shards": 4, "replicas": 1}"#), 4..=4);
        for wrong in ["{", "[]", r#"{"min_shards": 0}"#, r#"{"shards": 4}"#, r#"{"min_shards": 4, "max_shards": 3}"#] {
            assert_eq!(read(wrong).unwrap_err(), Code::InvalidRequest, "{wrong}");
        }
    }
}
