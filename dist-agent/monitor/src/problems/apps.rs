//! The problems of apps: those of this node's runners, and nodes that have no app.

use dist_agent_app::health::Problem as AppProblem;
use dist_agent_app::pool::Pool;
use dist_agent_core::agents::LocalAgents;
use dist_agent_core::agents::app_classes::{ASIDE_ATTRIBUTE, CLASSES_ATTRIBUTE, listed};
use raft_fleet::info::{NodeInfo, NodeState};

use super::{BuildProblem as _, Problem, Serving, Severity, named};

/// Whether a node's app is so broken that a deployment must not continue with the next node.
pub(crate) fn stops_rollout(problem: &Problem) -> bool {
    problem.severity == Severity::Critical
        && ["app_down", "app_failing", "app_missing"].contains(&problem.code.as_str())
}

/// The problems of the runners of this node's `--app`.
pub(crate) fn of_runners(node: &str, pool: &Pool) -> Vec<Problem> {
    let problem = |found: AppProblem| {
        let (severity, code) = match &found {
            AppProblem::Down(_) => (Severity::Critical, "app_down"),
            AppProblem::CannotStart(_) => (Severity::Warning, "app_cannot_start"),
            AppProblem::OtherManifest => (Severity::Warning, "app_changed"),
            AppProblem::Lost { .. } => (Severity::Warning, "app_runner_lost"),
            AppProblem::Failing { is_only_here: true, .. } => (Severity::Critical, "app_failing"),
            AppProblem::Failing { .. } => (Severity::Warning, "app_failing"),
            AppProblem::Grown(_) => (Severity::Warning, "app_memory"),
            AppProblem::SlowMethod { .. } => (Severity::Warning, "app_method_slow"),
        };
        Problem::new(severity, code, node, format!("on {node}, {found}"))
    };
    pool.problems().into_iter().map(problem).collect()
}

/// Returns a problem for each node that has started without an app, while the others serve one.
pub(crate) fn missing(serving: &Serving) -> Vec<Problem> {
    let mut nodes = serving.fleet().nodes();
    nodes.retain(|node| node.state != NodeState::Dead);
    let mut served = Vec::from_iter(nodes.iter().flat_map(|node| listed(node, CLASSES_ATTRIBUTE)));
    served.sort_unstable();
    served.dedup();
    served.retain(|class| LocalAgents::new(&serving.agents).version_for_all(class) > 0);
    let has_no_app = |node: &&NodeInfo| {
        !served.is_empty()
            && node.attributes.contains_key(ASIDE_ATTRIBUTE)
            && !node.attributes.contains_key(CLASSES_ATTRIBUTE)
    };
    let problem = |NodeInfo { name, .. }: &NodeInfo| {
        let message = format!(
            "{name} was started without --app, so it cannot serve {}: give it the --app of the other nodes",
            named(&served)
        );
        Problem::new(Severity::Critical, "app_missing", name, message)
    };
    nodes.iter().filter(has_no_app).map(problem).collect()
}
