//! Tests the offline recovery of a cluster whose cluster group has permanently lost its majority. All nodes are stopped
//! during such a recovery. A *copy* is a node's replica of the cluster group.

use raft_fleet::disaster_recovery::{
    ClusterRecovered, ClusterRecoveryPlan, ClusterReport, OfflineError, RecoveryOutcome, cluster_report,
    discard_set_aside, plan_cluster_recovery, recover_cluster,
};
use raft_fleet::rafted_value::Store;
use raft_fleet::rafted_value::hosting::StoredReplica;
use raft_fleet::{Fleet, NodeError, NodeFailure};

use crate::harness::{
    Int, WAIT, World, eventually, increment, members, places, real, shutdown_all, start, value, within,
};

/// Returns the reports of stopped nodes. Each report is converted to text and back, as when an operator copies it.
async fn reports(world: &World, nodes: &[usize]) -> Vec<ClusterReport> {
    let mut reports = Vec::new();
    for &node in nodes {
        let report = cluster_report(world.directory(node)).await.unwrap();
        assert_eq!(report.node(), world.name(node));
        reports.push(ClusterReport::from_text(&report.to_text()).unwrap());
    }
    reports
}

fn has_cluster_replica(fleet: &Fleet) -> bool {
    fleet.store().replicas().iter().any(|stored| stored.group == "cluster")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_cluster_that_lost_its_own_majority_goes_on_from_the_newest_copy_and_keeps_its_groups() {
    let world = real(3, 4).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets.extend(world.start_all([3]).await);
    let voters = || {
        let voters: Vec<usize> = (0..4).filter(|&node| has_cluster_replica(&fleets[node])).collect();
        let names: Vec<_> = voters.iter().map(|&node| world.name(node)).collect();
        (fleets[0].nodes().len() == 4 && names == places(&fleets[0], "cluster", 3)).then_some(voters)
    };
    let voters = eventually("three voters on their assigned nodes", voters).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    eventually("placed", || members(&fleets[0], "g") == places(&fleets[0], "g", 3)).await;
    for count in 0..5 {
        assert_eq!(increment(&fleets[0], "g").await, count);
    }
    // Two nodes survive: one of the cluster group's three voters, and the fourth node, which does not vote.
    let of_group = members(&fleets[0], "g");
    let other = (0..4).find(|node| !voters.contains(node)).unwrap();
    let (left, lost) = ([voters[0], other], [voters[1], voters[2]]);
    shutdown_all(fleets).await;
    let majority = plan_cluster_recovery(&reports(&world, &voters[..2]).await);
    assert!(matches!(majority, Err(OfflineError::NoPlan(_))), "a majority needs no recovery: {majority:?}");
    let given = reports(&world, &left).await;
    let plan = plan_cluster_recovery(&given).unwrap();
    assert!(plan.may_lose_acknowledged(), "{plan}");
    let plan = ClusterRecoveryPlan::from_text(&plan.to_text()).unwrap();
    let outsider = recover_cluster(world.directory(lost[0]), &plan).await;
    assert!(matches!(outsider, Err(OfflineError::NotInPlan { .. })), "{outsider:?}");
    assert_eq!(recover_cluster(world.directory(left[0]), &plan).await.unwrap(), ClusterRecovered::Chosen);
    assert_eq!(recover_cluster(world.directory(left[1]), &plan).await.unwrap(), ClusterRecovered::Follows);
    for node in left {
        assert_eq!(recover_cluster(world.directory(node), &plan).await.unwrap(), ClusterRecovered::AlreadyDone);
    }
    assert!(matches!(
        plan_cluster_recovery(&reports(&world, &[left[0], lost[0]]).await),
        Err(OfflineError::TwoClusters { .. })
    ));
    let mut fleets = world.start_all(left).await;
    assert_eq!(fleets[0].nodes().len(), 4, "the cluster has the state of the chosen copy");
    // Replicas stay assigned to the lost nodes until those nodes are removed or declared dead.
    for node in lost {
        let needing = fleets[0].groups_that_need(&world.name(node), std::time::Duration::from_secs(2)).await;
        assert_eq!(needing, Some(Vec::new()), "the lost node cannot return with its data");
        let removed = async {
            while let Err(error) = fleets[0].remove_node(&world.name(node)).await {
                assert!(matches!(error, NodeError::InUse { .. }), "{error}");
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        within("removed", removed).await;
    }
    eventually("the other node votes, too", || has_cluster_replica(&fleets[1])).await;
    // The group `g` may still have a majority on the remaining nodes. If not, recover `g` through the cluster group,
    // which works again.
    let survivors = of_group.iter().filter(|name| left.iter().any(|&node| world.name(node) == **name)).count();
    if survivors < 2 {
        let plan = eventually_plan(&fleets[0]).await;
        let outcomes = within("recovered", fleets[0].recover(&plan)).await.unwrap();
        assert_eq!(outcomes, [("g".to_owned(), RecoveryOutcome::Recovered)]);
    }
    assert_eq!(value(&fleets[1], "g").await, 5);
    assert_eq!(increment(&fleets[0], "g").await, 5);
    // A node that was left out of the recovery is refused. After its directory is wiped, it can join as a new node.
    let returned = start(&|| world.builder(lost[0])).await;
    let failure = within("refusal", returned.failed()).await;
    assert!(matches!(failure, NodeFailure::ForeignCluster { .. }), "{failure}");
    shutdown_all(vec![returned]).await;
    std::fs::remove_dir_all(world.directory(lost[0])).unwrap();
    let returned = start(&|| world.builder(lost[0])).await;
    within("ready", returned.ready()).await.unwrap();
    fleets.push(returned);
    assert_eq!(increment(&fleets[2], "g").await, 6);
    shutdown_all(fleets).await;
}

async fn eventually_plan(fleet: &Fleet) -> raft_fleet::disaster_recovery::RecoveryPlan {
    WAIT.until("a plan", async || Some(fleet.recovery_plan().await.unwrap()).filter(|plan| !plan.groups.is_empty()))
        .await
}

fn copies(replicas: Vec<StoredReplica>) -> Vec<StoredReplica> {
    replicas.into_iter().filter(|stored| stored.group == "cluster").collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_copy_that_was_not_chosen_is_kept_and_not_used_until_it_is_discarded() {
    let world = real(5, 5).on_disk();
    let fleets = world.start_all(0..5).await;
    fleets[0].add_group::<Int>("g", 1).await.unwrap();
    eventually("five voters", || fleets.iter().all(has_cluster_replica)).await;
    shutdown_all(fleets).await;
    let (left, lost) = ([0, 1], ["n2", "n3", "n4"]);
    let plan = plan_cluster_recovery(&reports(&world, &left).await).unwrap();
    assert!(plan.to_string().contains("set aside: kept unused"), "{plan}");
    let mut done = Vec::new();
    for node in left {
        done.push(recover_cluster(world.directory(node), &plan).await.unwrap());
    }
    let kept = done.iter().position(|done| *done == ClusterRecovered::SetAside).unwrap();
    assert_eq!(done[1 - kept], ClusterRecovered::Chosen);
    assert_eq!(recover_cluster(world.directory(kept), &plan).await.unwrap(), ClusterRecovered::AlreadyDone);
    let store = Store::open(world.directory(kept), &world.name(kept)).await.unwrap();
    let before = copies(store.replicas());
    let old = store.recovery_reports_of(["cluster".to_owned()].into()).await.unwrap();
    assert!(before.len() == 1 && old[0].last.is_some(), "the copy still has its log: {old:?}");
    store.close().await;
    let fleets = world.start_all(left).await;
    for name in lost {
        let removed = async {
            while let Err(error) = fleets[0].remove_node(name).await {
                assert!(matches!(error, NodeError::InUse { .. }), "{error}");
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        within("removed", removed).await;
    }
    // The node whose copy was set aside rejoins the cluster group. It gets a new copy, and keeps the old one.
    let both = || (copies(fleets[kept].store().replicas()).len() == 2).then_some(());
    eventually("a new copy beside the old one", both).await;
    shutdown_all(fleets).await;
    assert_eq!(discard_set_aside(world.directory(kept)).await.unwrap(), 1);
    assert_eq!(discard_set_aside(world.directory(kept)).await.unwrap(), 0);
    let store = Store::open(world.directory(kept), &world.name(kept)).await.unwrap();
    let after = copies(store.replicas());
    assert!(after.len() == 1 && after[0].replica != before[0].replica, "{after:?}");
    store.close().await;
    let fleets = world.start_all(left).await;
    fleets[1].add_group::<Int>("h", 2).await.unwrap();
    assert_eq!(increment(&fleets[0], "h").await, 0);
    shutdown_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_without_a_cluster_and_one_in_use_are_refused() {
    let empty = tempfile::tempdir().unwrap();
    assert!(cluster_report(empty.path()).await.is_err());
    let world = real(1, 1).on_disk();
    let fleets = world.start_all(0..1).await;
    assert!(cluster_report(world.directory(0)).await.is_err(), "a running node's directory is refused");
    shutdown_all(fleets).await;
    let report = cluster_report(world.directory(0)).await.unwrap();
    let twice = plan_cluster_recovery(&[report.clone(), report.clone()]);
    assert!(matches!(twice, Err(OfflineError::ReportedTwice { .. })), "{twice:?}");
    assert!(matches!(plan_cluster_recovery(&[report]), Err(OfflineError::NoPlan(_))), "no copy is lost");
}
