//! Shows why a replica's id is never reused. A node's replica is removed, and the node later gets a new replica with an
//! empty log. Meanwhile, another member still has the old membership, in which the replica on that node is a voter.
//!
//! ```text
//! n1 (leads)  n2    n3    n4
//!   |---------|-----|           initial members: n1, n2, n3; then n3 is isolated
//!   |               x     |     n2's replica is replaced by one on n4; an entry is committed by n1 and n4
//!   |         |     x     |     n2 gets a new, empty replica; n1 and n4 cannot reach it
//!             |<----|           n3 asks n2 for its vote; n2 and n3 are a majority of the old membership
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use rafted_value::encoded::encode_query;
use rafted_value::{Member, ReplicaId, Role};

use crate::cluster::{Cluster, Journal, Query, eventually};

/// After this many refused requests, the test assumes that all further requests are refused too.
const REFUSALS_TO_WAIT_FOR: u64 = 6;

async fn voters(cluster: &Cluster, leader: &str, voters: BTreeSet<ReplicaId>, at: u64) {
    let leader = &cluster.nodes[leader].replica;
    leader.change_voters(voters, leader.status().members.position, at).await.unwrap();
}

async fn learner(cluster: &Cluster, leader: &str, name: &str, at: u64) -> ReplicaId {
    let id = cluster.nodes[name].replica.spec().replica;
    let leader = &cluster.nodes[leader].replica;
    let member = Member { decided_at: at, ..cluster.member(name) };
    leader.add_learner(id, member, leader.status().members.position).await.unwrap();
    id
}

/// Runs the first three steps of the diagram: n2 has a new, empty replica, and n3 is still isolated and has the old
/// membership. Returns the cluster and the id of n2's original replica.
async fn until_the_replica_is_back() -> (Cluster, ReplicaId) {
    let mut cluster = Cluster::memory(&["n1", "n2", "n3"]).await;
    let id_of = |cluster: &Cluster, name: &str| cluster.nodes[name].replica.spec().replica;
    cluster.add("n1", 1).await.unwrap();
    eventually("all members have the command", || ["n1", "n2", "n3"].iter().all(|name| cluster.local(name) == [1]))
        .await;
    cluster.lead("n1").await;
    cluster.hub.isolate("n3", &["n1", "n2", "n4"]);
    cluster.start("n4").await;
    let (n1, old, n3) = (id_of(&cluster, "n1"), id_of(&cluster, "n2"), id_of(&cluster, "n3"));
    let n4 = learner(&cluster, "n1", "n4", 1).await;
    eventually("the learner has the command", || cluster.local("n4") == [1]).await;
    voters(&cluster, "n1", BTreeSet::from([n1, n3, n4]), 1).await;
    cluster.stop("n2").await;
    assert_eq!(cluster.add("n1", 2).await.unwrap(), 2, "n1 and n4 must commit the command");
    // The node has no disk, so it restarts with an empty store and creates a new replica.
    cluster.start("n2").await;
    for other in ["n1", "n4"] {
        cluster.hub.cut(other, "n2");
        cluster.hub.cut("n2", other);
    }
    (cluster, old)
}

/// Reconnects n2 and n3 with each other, but keeps both cut off from n1 and n4.
fn reconnect(cluster: &Cluster) {
    cluster.hub.heal();
    for name in ["n2", "n3"] {
        for other in ["n1", "n4"] {
            cluster.hub.cut(other, name);
            cluster.hub.cut(name, other);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_left_and_came_back_does_not_vote_for_its_former_self() {
    let (mut cluster, _) = until_the_replica_is_back().await;
    let before = cluster.hub.strangers("n3", "n2");
    reconnect(&cluster);
    eventually("n3 asks for votes", || cluster.hub.strangers("n3", "n2") >= before + REFUSALS_TO_WAIT_FOR).await;
    assert_ne!(cluster.nodes["n3"].replica.status().role, Role::Leader);
    cluster.hub.heal();
    let back = learner(&cluster, "n1", "n2", 2).await;
    eventually("all have both commands", || ["n1", "n2", "n3", "n4"].iter().all(|name| cluster.local(name) == [1, 2]))
        .await;
    let id_of = |name: &str| cluster.nodes[name].replica.spec().replica;
    let without_n4 = BTreeSet::from([id_of("n1"), back, id_of("n3")]);
    voters(&cluster, "n1", without_n4, 2).await;
    cluster.stop("n4").await;
    assert_eq!(cluster.add("n2", 3).await.unwrap(), 3);
    assert_eq!(cluster.all("n3").await.unwrap(), [1, 2, 3]);
    cluster.shutdown().await;
}

/// Like the test above, but n2's new replica also answers to the old id. An acknowledged entry is then lost, which
/// shows that the test above passes only because of the new id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_an_id_used_twice_the_same_interleaving_would_undo_a_committed_entry() {
    let (cluster, old) = until_the_replica_is_back().await;
    cluster.hub.reuse_id("n2", old, cluster.nodes["n2"].replica.spec().replica);
    reconnect(&cluster);
    eventually("n3 wins with the empty replica's vote", || cluster.nodes["n3"].replica.status().role == Role::Leader)
        .await;
    let query = encode_query::<Journal>(&Query::All).unwrap();
    let answer = cluster.nodes["n3"].replica.read(query, Duration::from_secs(10)).await.unwrap();
    let read: Vec<i64> = rafted_value::encoded::decode_answer::<Journal>(&answer).unwrap();
    assert_eq!(read, [1], "with a reused id, a linearizable read should miss the acknowledged entry");
    cluster.shutdown().await;
}
