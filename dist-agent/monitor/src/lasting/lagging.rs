//! Finds the replicas on reachable nodes on which their groups cannot rely. It uses the same survey as
//! `/v1/redundancy`. A survey asks all nodes, so only one node repeats it: the reachable one with the lowest name.
//! During an upgrade, the nodes with the newest program come first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_api::bodies::{Problem, Severity};
use raft_fleet::Fleet;
use raft_fleet::disaster_recovery::{GroupReplicas, ReplicaProblem};
use tokio::time::Instant;

use super::wall_time;
use crate::problems::BuildProblem as _;

/// The shortest pause between two surveys.
const SURVEY_PAUSE: Duration = Duration::from_secs(5);
/// Each group lengthens the pause by this much, so that the surveys cost little even with thousands of groups.
const PAUSE_PER_GROUP: Duration = Duration::from_millis(5);
/// A replica lags if it does not catch up within one survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// A replica is a problem if it has lagged in all surveys for this long. A shorter lag is usual after a restart.
const MIN_LAG: Duration = Duration::from_secs(30);

/// The lagging replicas, by node and group.
#[derive(Default)]
pub(super) struct LaggingReplicas(BTreeMap<String, BTreeMap<String, Lag>>);

#[derive(Clone, Copy)]
struct Lag {
    first: Instant,
    last: Instant,
    cause: ReplicaProblem,
}

/// Keeps `lagging` up to date until the future is dropped.
pub(super) async fn follow(lagging: &Mutex<LaggingReplicas>, fleet: &Fleet) {
    loop {
        tokio::time::sleep(SURVEY_PAUSE).await;
        let Some(reachable) = super::surveyed_nodes(fleet) else {
            lagging.lock().0.clear();
            continue;
        };
        if let Some(groups) = fleet.group_replicas(SURVEY_TIMEOUT).await {
            lagging.lock().observe(&groups, &reachable.iter().map(String::as_str).collect(), Instant::now());
            tokio::time::sleep(PAUSE_PER_GROUP * groups.len() as u32).await;
        }
    }
}

impl LaggingReplicas {
    fn observe(&mut self, groups: &[GroupReplicas], reachable: &BTreeSet<&str>, now: Instant) {
        let before = std::mem::take(&mut self.0);
        for group in groups {
            for (node, cause) in group.lacking().filter(|(node, _)| reachable.contains(node)) {
                let known = before.get(node).and_then(|groups| groups.get(&group.name)).copied();
                let lag = match cause {
                    // Other problems report these causes.
                    ReplicaProblem::Stopped | ReplicaProblem::DiskHung => None,
                    // Only a leader knows whether the replica has caught up.
                    ReplicaProblem::NoLeader => known,
                    _ => Some(Lag { first: known.map_or(now, |lag| lag.first), last: now, cause }),
                };
                self.0.entry(node.to_owned()).or_default().extend(lag.map(|lag| (group.name.clone(), lag)));
            }
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let problems = self.0.iter().filter_map(|(node, groups)| {
            let lasting = groups.iter().filter(|(_, lag)| lag.last - lag.first >= MIN_LAG);
            let (group, Lag { first, cause, .. }) = lasting.clone().min_by_key(|(_, lag)| lag.first)?;
            let message = format!(
                "{} groups cannot rely on their replicas on {node} (for example, {group}: {cause}), so do not stop \
                 another node. Unless large shards are being copied, check the log, disk and network of {node}",
                lasting.count()
            );
            let problem = Problem::new(Severity::Warning, "replica_lagging", node, message);
            Some(problem.since(wall_time(*first)).command("ctl wait-safe".to_owned()))
        });
        problems.collect()
    }
}

#[cfg(test)]
mod tests {
    use testkit::fleet::{World, shutdown_all};
    use testkit::wait::Wait;

    use super::*;

    const WAIT: Wait = Wait { timeout: Duration::from_secs(120), interval: Duration::from_millis(500) };

    rafted_value::messages! {
        #[derive(Default)]
        struct Empty {}
    }

    impl rafted_value::Value for Empty {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(&mut self, (): ()) {}

        fn query(&self, (): ()) {}
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_replica_that_lags_on_a_reachable_node_is_a_problem_until_it_has_caught_up() {
        let world = World::new(3).awake().with(|_, node| node.register::<Empty>("empty").unwrap());
        let (fleets, lagging) = (world.start_all(0..3).await, Mutex::<LaggingReplicas>::default());
        // The leader of the cluster group decides which nodes are unreachable, so it must keep both its links.
        let preferred = |group: &str| fleets[0].places(group, 3).remove(0);
        let is_monitor = |fleet: &Fleet| {
            fleet.leads_cluster() && fleets[0].nodes().len() == 3 && preferred("cluster") == fleet.name().as_str()
        };
        let monitor = WAIT.until("the cluster group settles", async || fleets.iter().position(is_monitor)).await;
        let (leader, follower) = ((monitor + 1) % 3, (monitor + 2) % 3);
        let group = (0..).map(|number| format!("g{number}")).find(|group| preferred(group) == world.name(leader));
        fleets[0].add_group_of_type(&group.unwrap(), "empty", 3).await.unwrap();
        let story = async {
            tokio::time::sleep(2 * SURVEY_PAUSE).await;
            assert_eq!(lagging.lock().problems(), []);
            world.net().cut(world.address(leader), world.address(follower));
            let began = Instant::now();
            let state = || format!("{:?} {:?}", fleets[0].nodes(), fleets[0].groups());
            let problem = WAIT.until("a problem", async || lagging.lock().problems().pop().ok_or_else(state)).await;
            assert!(began.elapsed() >= MIN_LAG && problem.subject != world.name(monitor), "{problem:?}");
            assert_eq!(problem.code, "replica_lagging");
            world.net().heal_all();
            WAIT.until("no problem", async || lagging.lock().problems().is_empty().then_some(())).await;
        };
        tokio::select! {
            () = follow(&lagging, &fleets[0]) => unreachable!("the surveys never end"),
            () = story => {}
        }
        shutdown_all(fleets).await;
    }
}
