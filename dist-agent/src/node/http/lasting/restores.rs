//! Describes the restores for which the cluster waits, and drills.

use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_backup::serving::drilling;
use dist_agent_core::quotas::state::{Restores, UnfinishedRestore};
use raft_fleet::info::NodeInfo;
use rafted_value::LogTime;

use crate::node::http::problems::BuildProblem as _;

const AWAITED: &str = "the cluster was created with --await-restore, so it refuses the writes of clients. Only \
    if you want to do without the backup, run `ctl restore --end`. Otherwise, restore the backup";

pub(super) fn problems(restores: &Restores) -> Vec<Problem> {
    let awaited = restores.is_awaited.then(|| problem(Severity::Critical, AWAITED.to_owned()));
    awaited.into_iter().chain(restores.unfinished.iter().map(unfinished)).collect()
}

fn unfinished(UnfinishedRestore { name, since, blocks_clients }: &UnfinishedRestore) -> Problem {
    let (severity, clients) = match blocks_clients {
        true => (Severity::Critical, "The cluster refuses the writes of clients"),
        false => (Severity::Warning, "Clients can create the missing agents, which a restore then keeps"),
    };
    let message = format!(
        "the restore of {name} has not ended, so data may be missing, and restored timers and effects may wait. \
         {clients}. Only if you want to do without the rest, run `ctl restore --end`. Otherwise, if the restore has \
         stopped, run it again with the same flags"
    );
    problem(severity, message).since(LogTime::from_millis(*since).into())
}

/// A forgotten `--drill` would stop timers and deliveries for ever.
pub(super) fn drill(nodes: &[NodeInfo]) -> Option<Problem> {
    let (names, others) = drilling(nodes);
    let (names, others) = (names.join(", "), others.join(", "));
    let mut message = format!(
        "--drill is set on {names}, so the shards that they lead fire no timers, start no tasks and call no sinks. \
         Only if this cluster replaces the original one, restart its nodes without the flag"
    );
    if !others.is_empty() {
        message += &format!(". The flag is missing on {others}, so the shards there do call your services");
    }
    (!names.is_empty()).then(|| Problem::new(Severity::Warning, "drill", "cluster", message))
}

/// Only a restore that blocks the clients is critical.
fn problem(severity: Severity, message: String) -> Problem {
    let flag = if severity == Severity::Critical { " --block-clients" } else { "" };
    Problem::new(severity, "restore_unfinished", "cluster", message).command(format!("ctl restore SOURCE{flag}"))
}
