//! Tests that a member never participates again if its data directory was *rolled back*, that is, restored from an
//! older copy. A member that was only restarted does participate. Each directory records its *starts*, one each time it
//! is opened. Other members detect a rollback if the directory is missing a start that they remember, or entries that
//! the member acknowledged to them.

use std::path::Path;
use std::time::Duration;

use batched_comm::Endpoint;
use rafted_value::error::{NotHappened, StoreError};
use rafted_value::{CommandError, GroupConfig, Replica, Role};
use testkit::copy_directory;

use crate::cluster::{Command, Journal, TIMEOUT, eventually, open};
use crate::site::{Node, Site};

/// Copies a node's data directory to a sibling directory.
fn back_up(site: &Site, name: &str) {
    let dir = site.dir(name).unwrap();
    copy_directory(&dir, &dir.with_extension("copy"));
}

fn put_back(site: &Site, name: &str) {
    let dir = site.dir(name).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_directory(&dir.with_extension("copy"), &dir);
}

/// Restarts a node, and gives it the addresses of the running nodes. The node reads the membership from its log.
async fn restart(site: &mut Site, name: &str) {
    let through: Vec<_> = site.nodes.iter().map(|(name, node)| (name.clone(), node.address())).collect();
    site.start(name, |builder, _| match through.as_slice() {
        [] => builder.wait_to_be_added(),
        through => through.iter().fold(builder, |builder, (name, address)| builder.join_through(name, *address)),
    })
    .await;
}

async fn three() -> Site {
    let mut site = Site::durable();
    site.grow(&["n2", "n3"]).await;
    for n in 1..=3 {
        site.add("n1", n).await;
    }
    site
}

async fn applied(site: &Site, name: &str, count: usize) {
    let local = || site.replica(name).untyped().read_local(|journal: &Journal, _| journal.added.len());
    eventually("the member catches up", || local() == Some(count)).await;
}

async fn is_not_opened_again(dir: &Path, name: &str) {
    let error = open(Some(dir.into()), name).await.unwrap_err();
    assert!(matches!(error, StoreError::RolledBack { .. }), "{error}");
}

async fn is_refused(mut site: Site, name: &str, expected: Vec<i64>) {
    eventually("the rollback is detected", || site.node(name).role() == Role::RolledBack).await;
    let refused = site.replica(name).command(Command::Add(9)).await.unwrap_err();
    let says = |reason: &str| reason.contains("rolled back");
    assert!(
        matches!(&refused, CommandError::NotHappened(NotHappened::Stopped { reason, .. }) if says(reason)),
        "{refused}"
    );
    site.stop(name).await;
    let dir = site.dir(name).unwrap();
    is_not_opened_again(&dir, name).await;
    // Follow the error's advice and delete the directory. The node then joins as a new member and gets all data.
    std::fs::remove_dir_all(&dir).unwrap();
    let through = site.nodes.keys().next().unwrap().clone();
    site.join(name, &through).await;
    assert_eq!(site.all(name).await, expected);
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_from_before_its_last_start_is_refused() {
    let mut site = three().await;
    site.stop("n3").await;
    back_up(&site, "n3");
    restart(&mut site, "n3").await;
    site.add("n3", 4).await;
    applied(&site, "n3", 4).await;
    site.stop("n3").await;
    put_back(&site, "n3");
    restart(&mut site, "n3").await;
    is_refused(site, "n3", vec![1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_refused_even_after_many_starts_without_reachable_members() {
    let mut site = three().await;
    site.stop("n3").await;
    back_up(&site, "n3");
    restart(&mut site, "n3").await;
    // Wait until another member has recorded this start. Until then, no member could tell that the copy is outdated, so
    // the copy would be accepted.
    eventually("n3 participates", || site.node("n3").role() == Role::Follower).await;
    site.stop("n3").await;
    put_back(&site, "n3");
    for _ in 0..3 {
        // The directory counts its starts. Open the copy several times, so that its count exceeds the count that the
        // other members remember. The rollback must still be detected.
        let store = site.store("n3").await;
        store.close().await;
    }
    restart(&mut site, "n3").await;
    is_refused(site, "n3", vec![1, 2, 3]).await;
}

/// The copy has every start that the other members remember. So only the leader can detect the rollback, because the
/// copy is missing entries that the member has acknowledged.
#[tokio::test(start_paused = true)]
async fn a_copy_taken_while_it_ran_is_refused_by_the_leader() {
    let mut site = three().await;
    let leader = site.leader().await;
    let name = ["n1", "n2", "n3"].into_iter().find(|name| *name != leader).unwrap();
    applied(&site, name, 3).await;
    back_up(&site, name);
    site.add(&leader, 4).await;
    applied(&site, name, 4).await;
    site.stop(name).await;
    put_back(&site, name);
    restart(&mut site, name).await;
    assert_eq!(site.leader().await, leader, "the leader must not change: only it can detect the rollback");
    is_refused(site, name, vec![1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn members_that_only_restart_serve_with_one_down_and_when_all_restart() {
    let mut site = three().await;
    site.stop("n1").await;
    site.stop("n2").await;
    restart(&mut site, "n2").await;
    assert_eq!(site.add("n2", 4).await, 4, "two of three members must be enough");
    site.stop("n3").await;
    site.stop("n2").await;
    for name in ["n1", "n2", "n3"] {
        restart(&mut site, name).await;
    }
    assert_eq!(site.add("n1", 5).await, 5);
    for name in ["n1", "n2", "n3"] {
        assert_eq!(site.all(name).await, [1, 2, 3, 4, 5], "{name}");
    }
    site.shutdown().await;
}

/// All other members that n3 knows from its log have been removed. n3 still rejoins, because the new leader contacts it
/// at its old address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_finds_back_into_a_group_whose_other_members_were_all_replaced() {
    let mut site = three().await;
    let address = site.node("n3").address();
    site.stop("n3").await;
    site.join("n4", "n1").await;
    site.join("n5", "n4").await;
    site.replica("n4").transfer_leadership("n4").timeout(TIMEOUT).await.unwrap();
    for name in ["n1", "n2"] {
        site.replica("n4").remove_member(name).timeout(TIMEOUT).await.unwrap();
        site.stop(name).await;
    }
    // Restart n3 at its old address, without giving it the address of any member.
    let endpoint = Endpoint::bind(address, site.identity("n3")).await.unwrap();
    let store = site.store("n3").await;
    let builder = Replica::<Journal>::builder("journal").config(GroupConfig::default()).wait_to_be_added();
    let replica = builder.start(&store, &endpoint).await.unwrap();
    site.nodes.insert("n3".into(), Node { endpoint, store, replica });
    applied(&site, "n3", 3).await;
    site.add("n3", 4).await;
    assert_eq!(site.all("n3").await, [1, 2, 3, 4]);
    site.shutdown().await;
}

/// In a group of two, only the other member can detect a rollback. So a restarted replica participates only once the
/// other member is running.
#[tokio::test(start_paused = true)]
async fn one_of_two_participates_once_the_other_is_reachable() {
    let mut site = Site::durable();
    site.grow(&["n2"]).await;
    site.add("n1", 1).await;
    site.stop("n1").await;
    site.stop("n2").await;
    restart(&mut site, "n2").await;
    let early = site.replica("n2").command(Command::Add(2)).timeout(Duration::from_millis(500)).await;
    assert!(early.is_err() && site.node("n2").role() == Role::Returning, "{early:?}");
    restart(&mut site, "n1").await;
    assert_eq!(site.add("n2", 3).await as usize, site.all("n1").await.len());
    site.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_before_it_is_added_is_added() {
    let mut site = Site::durable();
    site.grow(&["n2"]).await;
    site.add("n1", 1).await;
    site.start("n3", |builder, _| builder.wait_to_be_added()).await;
    site.stop("n3").await;
    site.start("n3", |builder, _| builder.wait_to_be_added()).await;
    let address = site.node("n3").address();
    site.replica("n1").add_member("n3", address).timeout(TIMEOUT).await.unwrap();
    assert_eq!(site.all("n3").await, [1]);
    site.shutdown().await;
}

/// The group had no other member when the copy was taken, so the copy's log names no member that could detect the
/// rollback. The node can learn of the rollback only from members that its settings name, or from members that contact
/// it.
#[tokio::test(start_paused = true)]
async fn a_copy_from_when_it_was_alone_is_refused() {
    let mut site = Site::durable();
    site.grow(&[]).await;
    site.add("n1", 1).await;
    site.stop("n1").await;
    back_up(&site, "n1");
    site.start("n1", |builder, own| builder.member("n1", own)).await;
    for name in ["n2", "n3"] {
        site.join(name, "n1").await;
    }
    // Wait until the membership change is complete. During joint consensus, the group would still need n1 for a
    // majority.
    let is_settled = || {
        let members = site.replica("n2").status().members;
        members.voter_ids().len() == 3 && members.committed && !members.is_joint()
    };
    eventually("all three members are voters", is_settled).await;
    site.replica("n1").transfer_leadership("n2").timeout(TIMEOUT).await.unwrap();
    site.stop("n1").await;
    site.add("n2", 2).await;
    put_back(&site, "n1");
    restart(&mut site, "n1").await;
    is_refused(site, "n1", vec![1, 2]).await;
}

/// The copy is missing entries that the replica acknowledged to the leader, and the third member is down. The leader
/// must detect the rollback, even though no majority confirms its leadership any more.
#[tokio::test(start_paused = true)]
async fn a_copy_is_refused_by_a_leader_that_has_no_majority_without_it() {
    let mut site = three().await;
    let leader = site.leader().await;
    let others: Vec<_> = ["n1", "n2", "n3"].into_iter().filter(|name| *name != leader).collect();
    let (down, name) = (others[0], others[1]);
    applied(&site, name, 3).await;
    back_up(&site, name);
    site.stop(down).await;
    // Only the leader and this member get the entry.
    site.add(&leader, 4).await;
    applied(&site, name, 4).await;
    site.stop(name).await;
    put_back(&site, name);
    restart(&mut site, name).await;
    eventually("the rollback is detected", || site.node(name).role() == Role::RolledBack).await;
    restart(&mut site, down).await;
    is_refused(site, name, vec![1, 2, 3, 4]).await;
}

/// All groups of a node share its data directory. If the members of one group detect a rollback, the node's replicas of
/// all groups stop.
#[tokio::test(start_paused = true)]
async fn a_rollback_detected_by_one_group_applies_to_all_groups_of_the_directory() {
    let mut site = three().await;
    let own = site.node("n3").address();
    let other = |own| Replica::<Journal>::builder("other").member("n3", own);
    let node = site.node("n3");
    let replica = other(own).start(&node.store, &node.endpoint).await.unwrap();
    replica.command(Command::Add(1)).timeout(TIMEOUT).await.unwrap();
    replica.shutdown().await;
    site.stop("n3").await;
    back_up(&site, "n3");
    restart(&mut site, "n3").await;
    site.add("n3", 4).await;
    site.stop("n3").await;
    put_back(&site, "n3");
    restart(&mut site, "n3").await;
    let node = site.node("n3");
    // The group "other" has no second member that could detect the rollback, but its replica must stop too.
    match other(own).start(&node.store, &node.endpoint).await {
        Ok(replica) => eventually("the replica stops", || replica.status().role == Role::RolledBack).await,
        Err(error) => assert!(error.to_string().contains("rolled back"), "{error}"),
    }
    is_refused(site, "n3", vec![1, 2, 3, 4]).await;
}
