//! The routes that plan and apply the recovery of Raft groups that have lost their majority. These routes work as soon
//! as the node has joined its cluster. They do not wait until the node serves other requests, because the node may be
//! unable to serve until the groups are recovered.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Apply, GroupOutcome, Hopeless, Leaderless, Member, PlannedGroup, Recovered, Recovery};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::objects;
use raft_fleet::Fleet;
use raft_fleet::disaster_recovery::{AbsenceReason, LeaderlessGroup, RecoverError, RecoveryOutcome, RecoveryPlan};

use super::Shared;
use super::request::Options;
use crate::node::http::answer::Answer;

/// The time that is reserved for the response to reach the caller before the caller times out.
const ANSWER_MARGIN: Duration = Duration::from_millis(50);

pub(super) async fn plan(State(shared): State<Shared>, options: Options) -> Result<Answer<Recovery>, ApiError> {
    let fleet = registered(&shared)?;
    let planning = async {
        // Make the plan first, so that the list of leaderless groups includes all groups in the plan.
        let plan = fleet.recovery_plan().await?;
        Ok::<_, RecoverError>((fleet.leaderless_groups().await, plan))
    };
    let late = |_| ApiError::new(Code::NotReady, "some nodes did not answer in time; give more time with X-Timeout-Ms");
    let (leaderless, plan) = tokio::time::timeout(options.timeout(), planning).await.map_err(late)??;
    let groups = plan.groups.iter().cloned().map(|group| {
        let fenced = group
            .fenced
            .into_iter()
            .map(|fenced| Member { node: fenced.node, absence: Some(absence_code(fenced.absence).into()) });
        PlannedGroup {
            group: group.group,
            chosen: group.chosen,
            survivors: group.survivors,
            entries: group.entries,
            uncertain_entries: group.uncertain_entries,
            may_lose_acknowledged: group.may_lose_acknowledged,
            fenced: fenced.collect(),
        }
    });
    let hopeless =
        plan.hopeless.iter().cloned().map(|hopeless| Hopeless { group: hopeless.group, reason: hopeless.reason });
    Answer::json(&Recovery {
        leaderless: leaderless.into_iter().map(leaderless_row).collect(),
        groups: groups.collect(),
        hopeless: hopeless.collect(),
        left_out: plan.left_out,
        text: plan.to_string(),
        plan: plan.to_text(),
    })
}

pub(super) async fn apply(
    State(shared): State<Shared>,
    options: Options,
    body: Body,
) -> Result<Answer<Recovered>, ApiError> {
    let fleet = registered(&shared)?;
    let body = options.json(body).await?;
    let given: Apply = objects::from_slice(&body)
        .map_err(|error| ApiError::invalid(format!("the body is not {{\"plan\": …}}: {error}")))?;
    let plan = RecoveryPlan::from_text(&given.plan).map_err(|error| ApiError::invalid(error.to_string()))?;
    let late = |_| {
        let message = "the groups did not answer in time; the same plan may be applied again without harm";
        ApiError::new(Code::UnknownOutcome, message)
    };
    // Run this in a separate task, so that it is completed even if the caller disconnects.
    let recovering = tokio::spawn(async move { fleet.recover(&plan).await });
    let timeout = options.timeout().saturating_sub(ANSWER_MARGIN);
    let ended = tokio::time::timeout(timeout, recovering).await.map_err(late)?;
    let outcomes = ended.map_err(|error| ApiError::new(Code::UnknownOutcome, error.to_string()))??;
    let rows = outcomes.into_iter().map(|(group, outcome)| GroupOutcome {
        group,
        outcome: outcome_code(&outcome).into(),
        message: outcome.to_string(),
    });
    Answer::json(&Recovered { groups: rows.collect() })
}

/// Returns the *fleet*, the handle to the cluster's Raft groups, as soon as this node is registered in its cluster,
/// even if the node does not serve yet.
pub(super) fn registered(shared: &Shared) -> Result<Fleet, ApiError> {
    let message = "this node is not registered in its cluster yet; retry, or ask another node";
    let fleet = shared.monitor.fleet().filter(|fleet| fleet.is_ready());
    fleet.cloned().ok_or_else(|| ApiError::new(Code::NotReady, message))
}

fn leaderless_row(group: LeaderlessGroup) -> Leaderless {
    let member = |(node, absence): (String, Option<AbsenceReason>)| Member {
        node,
        absence: absence.map(|absence| absence_code(absence).into()),
    };
    Leaderless {
        name: group.name,
        since_ms: group.since.as_millis(),
        members: group.members.into_iter().map(member).collect(),
        majority_lost: group.is_majority_lost,
    }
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
