//! Describes the restores for which the cluster waits, and drills.

use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_core::quotas::state::{Restores, UnfinishedRestore};
use rafted_value::LogTime;

use crate::problems::BuildProblem as _;

const AWAITED: &str = "the cluster was created with --await-restore, so it refuses the writes of clients. Only \
    if you want to do without the backup, run `ctl restore --end`. Otherwise, restore the backup";

const DRILL: &str = "the cluster has a restored copy of another cluster's data, and is in a drill. So it fires no \
    timers, carries out no effects, and starts no tasks, hooks or workers. Only if it replaces the other cluster, run \
    `ctl restore --go-live`";

pub(super) fn problems(restores: &Restores) -> Vec<Problem> {
    let awaited = restores.is_awaited.then(|| problem(Severity::Critical, AWAITED.to_owned()));
    awaited
        .into_iter()
        .chain(restores.unfinished.iter().map(unfinished))
        .chain(restores.drill_since.map(drill))
        .collect()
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

/// A forgotten drill would stop timers and effects for ever.
fn drill(since: u64) -> Problem {
    Problem::new(Severity::Critical, "drill", "cluster", DRILL.to_owned()).since(LogTime::from_millis(since).into())
}

fn problem(severity: Severity, message: String) -> Problem {
    Problem::new(severity, "restore_unfinished", "cluster", message).command("ctl restore SOURCE".to_owned())
}
