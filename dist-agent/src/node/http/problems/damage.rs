//! The problem of a replica whose files are damaged.

use dist_agent_api::bodies::{Problem, Severity};
use raft_fleet::{DamagedReplica, Fleet};

use super::BuildProblem;

pub(super) fn of_replica(fleet: &Fleet, DamagedReplica { group, reason, is_deleted, .. }: &DamagedReplica) -> Problem {
    let node = fleet.name().as_str();
    let problem = |severity, advice: &str| {
        let message = format!("{node} has found damage in its replica of {group}: {reason}. {advice}");
        Problem::new(severity, "replica_damaged", node, message)
    };
    if *is_deleted {
        return problem(Severity::Warning, "The group no longer uses these files. Check the disk");
    }
    if !fleet.known_leaderless().contains_key(group) && fleet.nodes().len() > 1 {
        let advice = "The replica has stopped, and is being rebuilt from the others. Do not restart another node now";
        return problem(Severity::Warning, advice);
    }
    let advice = "The replica has stopped, and its files are kept, because no majority of other replicas can rebuild \
                  it. Start any nodes that are down. If too few intact replicas are left, recover the group. If this \
                  was its only replica, restore a backup into a new cluster";
    problem(Severity::Critical, advice).command("ctl recover --plan".to_owned())
}
