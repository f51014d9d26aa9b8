//! Tests of the unsafe recovery of a group that has lost its majority. The surviving members are stopped, and each
//! reports its state. A recovery plan is computed from the reports, and applied to each survivor.

use rafted_value::Role;
use rafted_value::recovery::{PlanError, Recovered, RecoveryError, RecoveryReport, plan_recovery};

use crate::cluster::{TIMEOUT, eventually};
use crate::site::Site;

const NAMES: [&str; 7] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"];

/// Returns the recovery report of a stopped node.
async fn report(site: &Site, name: &str) -> RecoveryReport {
    let store = site.store(name).await;
    let report = store.recovery_reports().await.unwrap().remove(0);
    store.close().await;
    report
}

/// Computes a plan from `reports`, applies it on each node in `names`, and returns the results.
async fn recover(site: &Site, names: &[&str], reports: &[RecoveryReport]) -> Vec<Recovered> {
    let plan = plan_recovery(reports).unwrap();
    let mut outcomes = Vec::new();
    for name in names {
        let store = site.store(name).await;
        outcomes.push(store.recover(&plan).await.unwrap());
        store.close().await;
    }
    outcomes
}

/// Tests the recovery of a group of `count` members, of which only `survivors` are left. The last of `survivors` has
/// the newest log.
async fn loses_its_majority(count: usize, survivors: &[&str]) {
    let mut site = Site::durable();
    site.grow(&NAMES[1..count]).await;
    for n in 0..10 {
        site.add("n1", n).await;
    }
    let newest = *survivors.last().unwrap();
    for late in survivors.iter().filter(|name| **name != newest) {
        site.stop(late).await;
    }
    for n in 10..20 {
        site.add(newest, n).await;
    }
    let expected: Vec<i64> = (0..20).collect();
    let has_all = |site: &Site, name: &str| {
        let replica = site.replica(name).clone();
        replica
            .untyped()
            .read_local(|journal: &crate::cluster::Journal, _| journal.added == (0..20).collect::<Vec<i64>>())
    };
    eventually("the last survivor has all commands", || has_all(&site, newest) == Some(true)).await;
    for name in &NAMES[..count] {
        if site.nodes.contains_key(*name) {
            site.stop(name).await;
        }
    }
    let mut reports = Vec::new();
    for name in survivors {
        reports.push(report(&site, name).await);
    }
    let plan = plan_recovery(&reports).unwrap();
    assert_eq!(plan.members[&plan.chosen].name, newest);
    assert_eq!(plan.lost.len(), count - survivors.len());
    assert!(recover(&site, survivors, &reports).await.iter().all(|outcome| *outcome == Recovered::Done));
    assert!(recover(&site, survivors, &reports).await.iter().all(|outcome| *outcome == Recovered::AlreadyDone));
    let mut through = None;
    for name in survivors {
        let known = through;
        site.start(name, |builder, _| match known {
            Some((name, address)) => builder.join_through(name, address),
            None => builder.wait_to_be_added(),
        })
        .await;
        through = Some((*name, site.node(name).address()));
    }
    for name in survivors {
        assert_eq!(site.all(name).await, expected, "at {name}");
    }
    // A client must learn that the group was recovered.
    let (client, endpoint) = site.client(survivors).await;
    client.command(crate::cluster::Command::Add(20)).timeout(TIMEOUT).await.unwrap();
    let members = [(newest, site.node(newest).address())];
    let exporter = rafted_value::ValueClient::<crate::cluster::Journal>::new(&endpoint, "journal", members).unwrap();
    exporter.export(tokio::io::sink()).await.unwrap();
    endpoint.shutdown().await;
    let mut kept: Vec<_> = survivors.to_vec();
    kept.sort_unstable();
    assert_eq!(site.node(newest).members(), kept);
    the_lost_come_back(site, count, survivors, expected).await;
}

/// Restarts the lost nodes with their old data, and checks that they count as removed. One of them then deletes its
/// data and joins as a new member.
async fn the_lost_come_back(mut site: Site, count: usize, survivors: &[&str], mut expected: Vec<i64>) {
    let through = survivors[0];
    let address = site.node(through).address();
    let lost: Vec<&str> = NAMES[..count].iter().filter(|name| !survivors.contains(name)).copied().collect();
    for name in &lost {
        site.start(name, |builder, _| builder.join_through(through, address)).await;
    }
    // The lost nodes are a majority of the old membership, so they may elect a leader among themselves. They must still
    // end up as removed.
    for name in &lost {
        eventually("the lost node counts as removed", || site.node(name).role() == Role::Removed).await;
        assert!(site.replica(name).command(crate::cluster::Command::Add(99)).await.is_err());
    }
    expected.push(20);
    assert_eq!(site.all(through).await, expected);
    let again = lost[0];
    site.replica(again).delete_data().await.unwrap();
    site.stop(again).await;
    site.join(again, through).await;
    assert_eq!(site.all(again).await, expected);
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn one_of_three_recovers() {
    loses_its_majority(3, &["n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_first_of_three_recovers() {
    loses_its_majority(3, &["n1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn two_of_five_recover_from_the_newer_log() {
    loses_its_majority(5, &["n2", "n4"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn three_of_seven_recover_from_the_newest_log() {
    loses_its_majority(7, &["n6", "n1", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn running_replicas_and_groups_with_a_majority_are_not_recovered() {
    let mut site = Site::durable();
    site.grow(&["n2", "n3"]).await;
    site.add("n1", 1).await;
    site.stop("n2").await;
    let mut reports = vec![report(&site, "n2").await];
    let running = &site.node("n1").store;
    let plan = plan_recovery(&running.recovery_reports().await.unwrap()).unwrap();
    assert!(matches!(running.recover(&plan).await, Err(RecoveryError::Running { .. })));
    site.stop("n1").await;
    reports.push(report(&site, "n1").await);
    assert!(matches!(plan_recovery(&reports), Err(PlanError::MajoritySurvives { survivors: 2, voters: 3, .. })));
    // A plan from an old report is refused if the replica has changed since.
    let old = plan_recovery(&reports[..1]).unwrap();
    for name in ["n1", "n2"] {
        let known = site.nodes.get("n3").map(|node| node.address()).unwrap();
        site.start(name, |builder, _| builder.join_through("n3", known)).await;
    }
    site.replica("n2").command(crate::cluster::Command::Add(2)).timeout(TIMEOUT).await.unwrap();
    // The other two members may have committed the command alone.
    let has_command = |journal: &crate::cluster::Journal| journal.added.contains(&2);
    let replica = site.replica("n2").clone();
    eventually("n2 has the command", || replica.untyped().read_local(|journal, _| has_command(journal)) == Some(true))
        .await;
    drop(replica);
    site.stop("n2").await;
    let store = site.store("n2").await;
    assert!(matches!(store.recover(&old).await, Err(RecoveryError::Changed { .. })));
    store.close().await;
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_waits_is_added_to_a_recovered_group() {
    let mut site = Site::durable();
    site.grow(&["n2"]).await;
    site.add("n1", 1).await;
    site.stop("n2").await;
    site.stop("n1").await;
    let reports = [report(&site, "n1").await];
    assert_eq!(recover(&site, &["n1"], &reports).await, [Recovered::Done]);
    site.start("n1", |builder, _| builder.wait_to_be_added()).await;
    // n3 is new, so it knows neither the group nor that the group was recovered.
    site.start("n3", |builder, _| builder.wait_to_be_added()).await;
    let address = site.node("n3").address();
    site.replica("n1").add_member("n3", address).timeout(TIMEOUT).await.unwrap();
    site.add("n3", 2).await;
    assert_eq!(site.all("n3").await, [1, 2]);
    // n3 must still work after a restart.
    site.stop("n3").await;
    site.start("n3", |builder, _| builder.wait_to_be_added()).await;
    site.add("n3", 3).await;
    site.shutdown().await;
}
