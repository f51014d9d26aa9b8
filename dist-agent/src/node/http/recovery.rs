//! The routes that plan and apply the recovery of Raft groups that have lost their majority. These routes work as soon
//! as the node has joined its cluster. They do not wait until the node serves other requests, because the node may be
//! unable to serve until the groups are recovered.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::Json;
use raft_fleet::{AbsenceReason, Fleet, LeaderlessGroup, RecoverError, RecoveryOutcome, RecoveryPlan};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Shared;
use super::error::{ApiError, Code};
use super::request::Options;

/// The time that is reserved for the response to reach the caller before the caller times out.
const ANSWER_MARGIN: Duration = Duration::from_millis(50);

/// The body of `POST /v1/recovery`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Apply {
    plan: String,
}

pub(super) async fn plan(State(shared): State<Shared>, options: Options) -> Result<Json<Value>, ApiError> {
    let fleet = registered(&shared)?;
    let planning = async {
        // Make the plan first, so that the list of leaderless groups includes all groups in the plan.
        let plan = fleet.recovery_plan().await?;
        Ok::<_, RecoverError>((fleet.leaderless_groups().await, plan))
    };
    let late =
        |_| ApiError::new(Code::NOT_READY, "some nodes did not answer in time; give more time with X-Timeout-Ms");
    let (leaderless, plan) = tokio::time::timeout(options.timeout(), planning).await.map_err(late)??;
    let groups = plan.groups.iter().map(|group| {
        let fenced =
            group.fenced.iter().map(|fenced| json!({"node": fenced.node, "absence": absence_code(fenced.absence)}));
        json!({
            "group": group.group, "chosen": group.chosen, "survivors": group.survivors, "entries": group.entries,
            "uncertain_entries": group.uncertain_entries, "may_lose_acknowledged": group.may_lose_acknowledged,
            "fenced": fenced.collect::<Vec<_>>(),
        })
    });
    let hopeless = plan.hopeless.iter().map(|hopeless| json!({"group": hopeless.group, "reason": hopeless.reason}));
    Ok(Json(json!({
        "leaderless": leaderless.iter().map(leaderless_row).collect::<Vec<_>>(),
        "groups": groups.collect::<Vec<_>>(),
        "hopeless": hopeless.collect::<Vec<_>>(),
        "left_out": plan.left_out,
        "text": plan.to_string(),
        "plan": plan.to_text(),
    })))
}

pub(super) async fn apply(State(shared): State<Shared>, options: Options, body: Body) -> Result<Json<Value>, ApiError> {
    let fleet = registered(&shared)?;
    let body = options.json(body).await?;
    let given: Apply = serde_json::from_slice(&body)
        .map_err(|error| ApiError::invalid(format!("the body is not {{\"plan\": …}}: {error}")))?;
    let plan = RecoveryPlan::from_text(&given.plan).map_err(|error| ApiError::invalid(error.to_string()))?;
    let late = |_| {
        let message = "the groups did not answer in time; the same plan may be applied again without harm";
        ApiError::new(Code::UNKNOWN_OUTCOME, message)
    };
    // Run this in a separate task, so that it is completed even if the caller disconnects.
    let recovering = tokio::spawn(async move { fleet.recover(&plan).await });
    let timeout = options.timeout().saturating_sub(ANSWER_MARGIN);
    let ended = tokio::time::timeout(timeout, recovering).await.map_err(late)?;
    let outcomes = ended.map_err(|error| ApiError::new(Code::UNKNOWN_OUTCOME, error.to_string()))??;
    let rows = outcomes.into_iter().map(
        |(group, outcome)| json!({"group": group, "outcome": outcome_code(&outcome), "message": outcome.to_string()}),
    );
    Ok(Json(json!({"groups": rows.collect::<Vec<_>>()})))
}

/// Returns the *fleet*, the handle to the cluster's Raft groups, as soon as this node is registered in its cluster,
/// even if the node does not serve yet.
pub(super) fn registered(shared: &Shared) -> Result<Fleet, ApiError> {
    let message = "this node is not registered in its cluster yet; retry, or ask another node";
    let fleet = shared.fleet().filter(|fleet| fleet.is_ready());
    fleet.cloned().ok_or_else(|| ApiError::new(Code::NOT_READY, message))
}

fn leaderless_row(group: &LeaderlessGroup) -> Value {
    let member =
        |(node, absence): &(String, Option<AbsenceReason>)| json!({"node": node, "absence": absence.map(absence_code)});
    json!({
        "name": group.name,
        "since_ms": group.since.as_millis(),
        "members": group.members.iter().map(member).collect::<Vec<_>>(),
        "majority_lost": group.is_majority_lost,
    })
}

fn absence_code(absence: AbsenceReason) -> &'static str {
    match absence {
        AbsenceReason::Unreachable => "unreachable",
        AbsenceReason::Dead => "dead",
        AbsenceReason::Missing => "missing",
        AbsenceReason::Gone => "gone",
    }
}

fn outcome_code(outcome: &RecoveryOutcome) -> &'static str {
    match outcome {
        RecoveryOutcome::Recovered => "recovered",
        RecoveryOutcome::AlreadyRecovered => "already_recovered",
        RecoveryOutcome::Begun => "begun",
        RecoveryOutcome::Outdated { .. } => "outdated",
        RecoveryOutcome::NotHappened { .. } => "not_happened",
        RecoveryOutcome::Unknown { .. } => "unknown",
    }
}

impl From<RecoverError> for ApiError {
    fn from(error: RecoverError) -> Self {
        let code = match error {
            RecoverError::OtherCluster { .. } => Code::INVALID_REQUEST,
            RecoverError::NotReady => Code::NOT_READY,
        };
        Self::new(code, error.to_string())
    }
}
