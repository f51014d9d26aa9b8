//! The routes for upgrades. They show whether and for how long the nodes can be rolled back to an older program. They
//! also let an operator hold or release the upgrade. A *hold* keeps a rollback possible. A *release* makes the upgrade
//! final.

use axum::body::Body;
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Conversion, Convert, Convertible, Hold, Upgrade, UpgradedNode};
use dist_agent_core::agents::Conversions;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use dist_agent_monitor::serving::Serving;
use dist_agent_monitor::upgrade_problems;
use raft_fleet::info::{NodeUpgrade, UpgradeInfo};
use rafted_value::{LogTime, deadline_in};
use tokio::time::Instant;

use super::Shared;
use super::request::{Options, from_json};
use crate::node::http::answer::Answer;

/// Normally, only the leader runs an agent's handlers, but during some upgrades every replica runs them.
/// `modules_on_replicas` in the response lists the affected modules (agent types). A module stays in the list for this
/// long after it was last affected.
const ON_REPLICAS_LISTED_MILLIS: u64 = 10 * 60 * 1_000;

pub(super) async fn read(State(shared): State<Shared>, options: Options) -> Result<Answer<Upgrade>, ApiError> {
    let serving = shared.serving()?;
    let is_stale = !serving.fleet().catch_up(options.timeout()).await;
    Answer::json(&describe(&serving, is_stale))
}

pub(super) async fn hold(
    State(shared): State<Shared>,
    options: Options,
    body: Body,
) -> Result<Answer<Upgrade>, ApiError> {
    let serving = shared.serving()?;
    let Hold { hold } = from_json(&options.json(body).await?)?;
    serving.agents.hold_upgrade(hold, options.timeout()).await?;
    Answer::json(&describe(&serving, false))
}

/// Answers only once the agents' shards use the new format. Until then, every replica may still run the handlers, so
/// the operator must not rely on handlers that read the clock or draw random numbers.
pub(super) async fn release(State(shared): State<Shared>, options: Options) -> Result<Answer<Upgrade>, ApiError> {
    let (serving, deadline) = (shared.serving()?, deadline_in(options.timeout()));
    serving.fleet().release_upgrade(options.timeout()).await?;
    let left = deadline.saturating_duration_since(Instant::now());
    serving.kv.switch_format(AGENTS_KEYSPACE).timeout(left).await.map_err(|error| {
        let message = format!(
            "the upgrade is released, but a shard may still run handlers on every replica ({error}): start or replace \
             any node that is down, end any hold, and repeat this request"
        );
        // A 503 would claim that the request had no effect.
        ApiError::new(Code::UnknownOutcome, message)
    })?;
    Answer::json(&describe(&serving, false))
}

pub(super) async fn convertible(State(shared): State<Shared>) -> Result<Answer<Convertible>, ApiError> {
    Answer::json(&Convertible { modules: Conversions::new(&shared.serving()?.agents).convertible_modules() })
}

pub(super) async fn convert(
    State(shared): State<Shared>,
    options: Options,
    body: Body,
) -> Result<Answer<Conversion>, ApiError> {
    let serving = shared.serving()?;
    let request: Convert = from_json(&options.json(body).await?)?;
    Answer::json(&Conversions::new(&serving.agents).conversion_step(request, options.timeout()).await?)
}

fn describe(serving: &Serving, is_stale: bool) -> Upgrade {
    let fleet = serving.fleet();
    let upgrade = fleet.upgrade();
    let own = fleet.name().as_str();
    let recent =
        LogTime::from_millis(fleet.store().clock().wall().as_millis().saturating_sub(ON_REPLICAS_LISTED_MILLIS));
    let nodes = upgrade.nodes.iter().map(|node| of_node(&upgrade, node, own)).collect();
    Upgrade {
        forms: upgrade.forms,
        newest_forms: upgrade.newest_forms,
        held: upgrade.is_held,
        releases_at_ms: upgrade.releases_at.map(|at| at.as_millis()),
        nodes,
        keeping_log: upgrade.keeping_log.clone(),
        modules_on_replicas: serving.agents.registry().local.on_replicas.modules_since(recent),
        problems: upgrade_problems(&upgrade, fleet.store().clock().wall()),
        stale: is_stale,
    }
}

fn of_node(upgrade: &UpgradeInfo, node: &NodeUpgrade, own: &str) -> UpgradedNode {
    let reason = if node.reads < upgrade.newest_forms {
        Some("it has not been upgraded".to_owned())
    } else if node.name == own && !upgrade.past_log.is_empty() {
        Some("the log that an older program would need grew too large to keep".to_owned())
    } else if upgrade.forms >= node.reads {
        let held = if upgrade.is_held { "; its modules can be rolled back during the hold" } else { "" };
        Some(format!("the upgrade is released (final): older programs cannot read data format {}{held}", upgrade.forms))
    } else {
        None
    };
    UpgradedNode {
        name: node.name.clone(),
        reads: node.reads,
        answers: node.answers,
        can_go_back: reason.is_none(),
        reason,
    }
}
