//! The problems with agents' effects (outgoing messages), in the shards that this node leads.

use std::time::{SystemTime, UNIX_EPOCH};

use dist_agent_core::effects::delivery::schedule::StuckEffects;
use dist_agent_core::effects::health::{KeptLetters, Refusals};

use super::{BuildProblem as _, Problem, Serving, Severity, time};

pub(super) fn of_this_node(serving: &Serving, now: SystemTime) -> impl Iterator<Item = Problem> {
    let (node, health) = (serving.fleet().name().as_str(), &serving.agents.registry().effect_health);
    let stuck = serving.agents.stuck_effects().map(|stuck| stuck_effects(node, &stuck, now));
    let refusals = health.refusals(serving.fleet().store().clock().wall());
    let kept = dead_letters(node, &health.kept.lock());
    [stuck, kept, refusals.map(|refusals| refused_effects(node, &refusals))].into_iter().flatten()
}

fn stuck_effects(node: &str, stuck: &StuckEffects, now: SystemTime) -> Problem {
    let StuckEffects { agents, first, waited, reason } = stuck;
    let message = format!("the effects of {agents} agents cannot be delivered (for example, {first}: {reason})");
    let problem = Problem::new(Severity::Warning, "effects_stuck", node, message);
    problem.since(now.checked_sub(*waited).unwrap_or(UNIX_EPOCH)).command(listing("effects", first))
}

fn dead_letters(node: &str, KeptLetters { agents, letters, example }: &KeptLetters) -> Option<Problem> {
    let (agent, reason) = example.as_ref()?;
    let message = format!(
        "{letters} effects of {agents} agents have failed permanently (for example, {agent}: {reason}). Correct the \
         cause, and send these dead letters again, or drop them"
    );
    Some(Problem::new(Severity::Warning, "dead_letters", node, message).command(listing("dead-letters", agent)))
}

fn refused_effects(node: &str, Refusals { since, refused, dropped, agent, .. }: &Refusals) -> Problem {
    let message = format!(
        "{refused} effects were refused by their targets, and became dead letters (the latest sender is {agent}). \
         {dropped} such letters were dropped. If they must be kept, set Agent::KEEPS_REFUSED_EFFECTS"
    );
    let problem = Problem::new(Severity::Warning, "effects_refused", node, message);
    problem.since(time(*since)).command(listing("dead-letters", agent))
}

/// Returns the `ctl` command for the quota and the module of `agent`. Unlike a key, these names are safe in a shell.
fn listing(command: &str, agent: &str) -> String {
    format!("ctl {command} {}", agent.split('/').take(2).collect::<Vec<_>>().join(" "))
}
