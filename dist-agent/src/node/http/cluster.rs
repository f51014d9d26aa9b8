//! The routes that list nodes and Raft groups, and that drain or remove nodes. The *cluster group* is the Raft group
//! that stores which nodes and groups exist.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Balancing, Force, GroupList, MissingReplica, NodeList, Redundancy};
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::http_error::ApiError;
use raft_fleet::Fleet;
use raft_fleet::disaster_recovery::ReplicaProblem;

use super::Shared;
use super::recovery::registered;
use super::request::{ApiPath, ApiQuery, Options, Page, from_json};
use crate::node::http::answer::Answer;

/// Before this node answers a request for a list, it tries for this long to catch up with the cluster group. If it does
/// not catch up in time, the answer is marked as `stale`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for reading the state of all replicas.
const REPLICAS_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of groups that an answer lists by name.
const MAX_NAMED: usize = 10;

/// Lists the nodes. This node first catches up with the cluster group, because its own copy of the list may be
/// incomplete after a network partition. An incomplete list is dangerous. If a draining node is missing from the list,
/// an operator assumes that the drain has finished, and may delete data that is still needed.
pub(super) async fn nodes(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<NodeList>, ApiError> {
    let serving = shared.serving()?;
    let stale = !serving.fleet().catch_up(CATCH_UP_TIMEOUT.min(options.timeout())).await;
    let (nodes, next) = page.of(serving.nodes(!stale), |node| &node.name)?;
    let balancing_paused = serving.fleet().placement().is_balancing_paused().then_some(true);
    Answer::json(&NodeList { nodes, stale, next, balancing_paused })
}

pub(super) async fn groups(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<GroupList>, ApiError> {
    let serving = shared.serving()?;
    let stale = !serving.fleet().catch_up(CATCH_UP_TIMEOUT.min(options.timeout())).await;
    let (groups, next) = page.of(serving.groups(!stale), |group| &group.name)?;
    Answer::json(&GroupList { groups, stale, next })
}

/// Returns whether one node can safely be stopped now, and how many nodes may fail.
pub(super) async fn redundancy(State(shared): State<Shared>, options: Options) -> Result<Answer<Redundancy>, ApiError> {
    let serving = shared.serving()?;
    let Some(groups) = serving.fleet().group_replicas(REPLICAS_READ_TIMEOUT.min(options.timeout())).await else {
        let message = "the state of the replicas is not known: this node is cut off, or the cluster has no majority";
        return Err(ApiError::new(Code::NotReady, message));
    };
    let lacking = groups.iter().filter(|group| group.lacking().next().is_some());
    let row = |(group, node, lack): (&str, &str, ReplicaProblem)| MissingReplica {
        group: group.into(),
        node: node.into(),
        reason: lack.to_string(),
    };
    let rows =
        groups.iter().flat_map(|group| group.lacking().map(move |(node, lack)| (group.name.as_str(), node, lack)));
    let (count, rows) = (lacking.count(), rows.take(MAX_NAMED).map(row).collect::<Vec<_>>());
    let fewest = groups.iter().map(|group| group.places.len()).min();
    let (may_fail, weakest) = groups.iter().map(|group| (group.tolerated_failures(), &group.name)).min().unzip();
    let app_problem = shared.monitor.app_problem(&serving, count == 0, options.timeout()).await;
    let redundancy = Redundancy {
        safe: count == 0 && app_problem.is_none(),
        app_problem,
        groups: groups.len(),
        lacking: count,
        first: rows,
        fewest,
        may_fail,
        weakest: weakest.cloned(),
        replicas: serving.fleet().min_replicas(),
    };
    Answer::json(&redundancy)
}

/// Starts to drain a node: its replicas move to other nodes, and it then leaves the cluster. The list of nodes shows
/// the progress of the drain. The drain has finished when the node is no longer listed.
pub(super) async fn drain(
    State(shared): State<Shared>,
    ApiPath(node): ApiPath<String>,
    ApiQuery(Force { force }): ApiQuery<Force>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_name("node name", &node)?;
    let fleet = shared.serving()?.fleet().clone();
    if !force {
        refuse_if_needed(&fleet, &node, &options).await?;
    }
    tokio::time::timeout(options.timeout(), fleet.begin_drain(&node)).await.map_err(late)??;
    Ok(StatusCode::ACCEPTED)
}

/// Cancels the draining of a node.
pub(super) async fn activate(
    State(shared): State<Shared>,
    ApiPath(node): ApiPath<String>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_name("node name", &node)?;
    let fleet = shared.serving()?.fleet().clone();
    tokio::time::timeout(options.timeout(), fleet.activate(&node)).await.map_err(late)??;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn balancing(
    State(shared): State<Shared>,
    options: Options,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let serving = shared.serving()?;
    let Balancing { paused } = from_json(&options.json(body).await?)?;
    tokio::time::timeout(options.timeout(), serving.fleet().pause_balancing(paused)).await.map_err(late)??;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn remove(
    State(shared): State<Shared>,
    ApiPath(node): ApiPath<String>,
    ApiQuery(Force { force }): ApiQuery<Force>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_name("node name", &node)?;
    let fleet = registered(&shared)?;
    if !force {
        refuse_if_needed(&fleet, &node, &options).await?;
    }
    tokio::time::timeout(options.timeout(), fleet.force_remove_node(&node)).await.map_err(late)??;
    Ok(StatusCode::NO_CONTENT)
}

/// Refuses to remove a node whose data may be needed to recover groups that have lost their majority.
async fn refuse_if_needed(fleet: &Fleet, node: &str, options: &Options) -> Result<(), ApiError> {
    let Some(groups) = fleet.groups_that_need(node, options.timeout() / 2).await else {
        let message = format!("it is not known yet whether groups need the data of {node}; retry, or use --force");
        return Err(ApiError::new(Code::NotReady, message));
    };
    if groups.is_empty() { Ok(()) } else { Err(ApiError::new(Code::NotRemovable, needed(node, &groups))) }
}

fn needed(node: &str, groups: &[String]) -> String {
    let named = groups.iter().take(MAX_NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    let more = if groups.len() > MAX_NAMED { ", and others" } else { "" };
    format!(
        "{} groups have no majority now, and may need the data on {node}: {named}{more}. They continue a few seconds \
         after {node} or another of their nodes is back, so start that node and try again. If {node} is lost for good, \
         use --force (or ?force=true), and recover the groups with `ctl recover`",
        groups.len()
    )
}

fn late(_: tokio::time::error::Elapsed) -> ApiError {
    ApiError::new(Code::UnknownOutcome, "the cluster did not answer in time: check the list of nodes for the outcome")
}

#[cfg(test)]
mod tests {
    use raft_fleet::NodeError;
    use serde_json::Value;
    use std::time::Duration;

    use axum::body::to_bytes;
    use axum::response::IntoResponse;
    use raft_fleet::rafted_value::error::{NotHappened, UnknownOutcome};

    use super::*;

    #[tokio::test]
    async fn each_error_of_a_node_has_its_status_and_code() {
        let name = || "n1".to_owned();
        let table = [
            (NodeError::NotFound { name: name() }, 404, "node_not_found"),
            (NodeError::InUse { name: name() }, 409, "not_removable"),
            (NodeError::LastNode { name: name() }, 409, "not_removable"),
            (NodeError::StillDraining { name: name(), replicas: 3, waited: Duration::ZERO }, 409, "not_removable"),
            (NodeError::AlreadyDraining { name: name() }, 409, "wrong_state"),
            (NodeError::AlreadyActive { name: name() }, 409, "wrong_state"),
            (NodeError::Dead { name: name() }, 409, "wrong_state"),
            (NodeError::Cancelled { name: name() }, 409, "wrong_state"),
            (
                NodeError::NotHappened(NotHappened::NoLeader { group: "cluster".into(), waited: Duration::ZERO }),
                503,
                "no_leader",
            ),
            (NodeError::Unknown(UnknownOutcome::Interrupted("gone".into())), 504, "unknown_outcome"),
            (NodeError::Failed("panicked".into()), 500, "internal"),
        ];
        for (error, status, code) in table {
            let text = error.to_string();
            let response = ApiError::from(error).into_response();
            assert_eq!(response.status().as_u16(), status, "{text}");
            let body = to_bytes(response.into_body(), 10_000).await.unwrap();
            let body: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(body["error"], code, "{text}");
            if status == 409 {
                assert_eq!(body["message"], text);
            }
        }
    }
}
