//! The problems with agents' effects (outgoing messages) and sizes, in the shards that this node leads.

use std::time::{SystemTime, UNIX_EPOCH};

use dist_agent_core::agents::LocalAgents;
use dist_agent_core::agents::delivery::schedule::StuckEffects;
use dist_agent_core::state_machine::local_state::effect_health::{KeptLetters, Refusals};
use dist_agent_core::state_machine::size_warning::NearLimit;

use super::{BuildProblem as _, Problem, Serving, Severity};

pub(super) fn of_this_node(serving: &Serving, now: SystemTime) -> impl Iterator<Item = Problem> {
    let (node, health) = (serving.fleet().name().as_str(), &serving.agents.registry().local.effect_health);
    let stuck = LocalAgents::new(&serving.agents).stuck_effects().map(|stuck| stuck_effects(node, &stuck, now));
    let refusals = health.refusals(serving.fleet().store().clock().wall());
    let kept = dead_letters(node, &health.kept.lock());
    let [states, collections] = [true, false].map(|is_state| near_limit(node, is_state, &health.near_limit.lock()));
    [states, collections, stuck, kept, refusals.map(|refusals| refused_effects(node, &refusals))].into_iter().flatten()
}

fn near_limit(node: &str, is_state: bool, agents: &[NearLimit]) -> Option<Problem> {
    let agents = agents.iter().filter(|agent| agent.is_state == is_state);
    let (count, NearLimit { agent, bytes, limit, .. }) =
        (agents.clone().count(), agents.max_by_key(|agent| agent.bytes)?);
    let (code, part, remedy) = match is_state {
        true => (
            "state_near_limit",
            "state",
            "Move data that grows into collections (List, Map, or the module list): see docs/build/collections.md",
        ),
        false => ("collections_near_limit", "collections", "Remove old rows, or raise Agent::MAX_COLLECTION_BYTES"),
    };
    let message = format!(
        "the agent {agent} has {bytes} bytes in its {part}, and cannot grow beyond {limit} (agents near this limit: \
         {count}). {remedy}"
    );
    Some(Problem::new(Severity::Warning, code, node, message))
}

fn stuck_effects(node: &str, stuck: &StuckEffects, now: SystemTime) -> Problem {
    let StuckEffects { agents, first, waited, reason } = stuck;
    let message = format!("the effects of {agents} agents cannot be delivered (for example, {first})");
    let problem = Problem::new(Severity::Warning, "effects_stuck", node, message).cause(reason);
    problem.since(now.checked_sub(*waited).unwrap_or(UNIX_EPOCH)).command(listing("effects", first))
}

fn dead_letters(node: &str, KeptLetters { agents, letters, example }: &KeptLetters) -> Option<Problem> {
    let (agent, reason) = example.as_ref()?;
    let message = format!(
        "{letters} effects of {agents} agents wait for an operator (for example, {agent}). Check the \
         reason, and then send these dead letters, or drop them"
    );
    Some(
        Problem::new(Severity::Warning, "dead_letters", node, message)
            .cause(reason)
            .command(listing("dead-letters", agent)),
    )
}

fn refused_effects(node: &str, Refusals { since, refused, dropped, agent, .. }: &Refusals) -> Problem {
    let message = format!(
        "{refused} effects were refused by their targets, and became dead letters (the latest sender is {agent}). \
         {dropped} such letters were dropped. If they must be kept, remove KEEPS_REFUSED_EFFECTS = false"
    );
    let problem = Problem::new(Severity::Warning, "effects_refused", node, message);
    problem.since(SystemTime::from(*since)).command(listing("dead-letters", agent))
}

/// Returns the `ctl` command for the quota and the module of `agent`. Unlike a key, these names are safe in a shell.
pub(super) fn listing(command: &str, agent: &str) -> String {
    format!("ctl {command} {}", agent.split('/').take(2).collect::<Vec<_>>().join(" "))
}
