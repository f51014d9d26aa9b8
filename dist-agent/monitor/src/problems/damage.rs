//! The problems of damaged files, and of their verification.

use std::time::Duration;

use dist_agent_api::bodies::{Problem, Severity};
use raft_fleet::Fleet;
use raft_fleet::info::DamagedReplica;

use super::BuildProblem;

/// A verification is overdue if it takes longer than both this time and `--verify-every`.
const MIN_OVERDUE: Duration = Duration::from_secs(3_600);

const SALVAGE: &str = "stop the nodes, and run `dist-agent salvage` on their data directories. It writes a backup of all \
                       readable data. Then restore a backup into a new cluster";

pub(super) const BACKUP: &str = "ctl backup NEW_FILE";

pub(super) fn of_verification(fleet: &Fleet) -> Option<Problem> {
    let (node, verification) = (fleet.name().as_str(), fleet.file_verification()?);
    let message = format!(
        "{node} has not completed the verification of its files within --verify-every, so damage may go unnoticed. \
         See the node's log, and check its disk"
    );
    let is_overdue =
        verification.log_damage.is_none() && verification.running_for > fleet.config().verify_every().max(MIN_OVERDUE);
    is_overdue.then(|| Problem::new(Severity::Warning, "verification_overdue", node, message))
}

pub(super) fn of_replica(fleet: &Fleet, replica: &DamagedReplica) -> Problem {
    let DamagedReplica { group, reason, is_deleted, is_running, .. } = replica;
    let node = fleet.name().as_str();
    let problem = |severity, advice: &str| {
        let message = format!("{node} has found damage in its replica of {group}: {reason}. {advice}");
        Problem::new(severity, "replica_damaged", node, message)
    };
    if *is_deleted {
        return problem(Severity::Warning, "The group no longer uses these files. Check the disk");
    }
    let state = match is_running {
        true => "The replica still runs, but stops when a read or a backup meets the damage",
        false => "The replica has stopped, and its files are kept",
    };
    if fleet.nodes().len() == 1 {
        // The memory still has the commands that the log has lost.
        if *is_running && fleet.file_verification().is_some_and(|found| found.log_damage.is_some()) {
            let advice = format!("Keep the node running, and take a backup. Only if that fails, {SALVAGE}");
            return problem(Severity::Critical, &advice).command(BACKUP.to_owned());
        }
        let advice = format!("{state}. The group has no other replica, so {SALVAGE}");
        return problem(Severity::Critical, &advice).command("salvage --help".to_owned());
    }
    let has_leader = !fleet.known_leaderless().contains_key(group);
    if has_leader && *is_running {
        let advice = format!(
            "{state}. It is rebuilt once a majority of other replicas has verified its own files. Start any nodes that \
             are down, and restart none. If no intact replica is left, {SALVAGE}"
        );
        return problem(Severity::Critical, &advice);
    }
    if has_leader {
        let advice = "The replica has stopped, and is being rebuilt from the others. Do not restart another node now";
        return problem(Severity::Warning, advice);
    }
    let advice = format!(
        "{state}. No majority of other replicas can rebuild it. Start any nodes that are down. If too few intact \
         replicas are left, recover the group. If none is left, {SALVAGE}"
    );
    problem(Severity::Critical, &advice).command("ctl recover --plan".to_owned())
}
