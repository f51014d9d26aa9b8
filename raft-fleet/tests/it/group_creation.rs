//! Tests new groups that cannot be founded yet, which means that too few nodes can create the group's first replicas.
//! The nodes must report the reason, and start the group once enough nodes are available.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::info::GroupState;
use raft_fleet::{Fleet, GroupError};
use tokio::time::Instant;

use crate::harness::{
    DEADLINE, Int, all_ready, crash, eventually, increment, info, members, shutdown_all, simulated, start, value,
    within,
};
use crate::removal::{Blobs, BlobsCommand};

fn state(fleet: &Fleet, group: &str) -> Option<GroupState> {
    info(fleet, group).map(|info| info.state)
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_new_group_names_the_nodes_without_its_type_and_is_founded_once_they_have_it() {
    let world = simulated(3, 3).on_disk();
    let newer = |node| world.builder(node).register::<Blobs>("blobs").unwrap();
    let mut fleets = vec![start(&|| newer(0)).await, world.start(1).await, world.start(2).await];
    all_ready(&fleets).await;
    let error = fleets[0].add_group::<Blobs>("g", 3).await.unwrap_err();
    let GroupError::TypeMissing { name, type_name, nodes, needed } = &error else { panic!("{error}") };
    assert_eq!((name.as_str(), type_name.as_str(), *needed), ("g", "blobs", 2));
    assert_eq!(nodes.iter().map(String::as_str).collect::<BTreeSet<_>>(), ["n1", "n2"].into());
    let again = fleets[0].add_group::<Blobs>("g", 3).await;
    assert_eq!(again, Err(GroupError::AlreadyExists { name: "g".into() }), "the group exists");
    for fleet in &fleets {
        let waits = || (state(fleet, "g") == Some(GroupState::Forming)).then_some(());
        eventually("every node reports that the group is forming", waits).await;
        assert_eq!(info(fleet, "g").unwrap().unable.len(), 2, "two nodes lack the type");
    }
    let add = |fleet: &Fleet| fleet.group::<Blobs>("g").command(BlobsCommand::Add(vec![1])).timeout(DEADLINE);
    for (node, founders) in [(1, 2), (2, 3)] {
        let older = fleets.remove(node);
        within("shutdown", older.shutdown()).await;
        drop(older);
        fleets.insert(node, start(&|| newer(node)).await);
        eventually("the restarted node joins", || members(&fleets[0], "g").len() == founders).await;
        assert_eq!(add(&fleets[node]).await.unwrap(), node as u64);
    }
    assert!(info(&fleets[0], "g").unwrap().unable.is_empty());
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_group_of_more_replicas_than_a_majority_of_which_could_be_made_waits_for_nodes() {
    let world = simulated(4, 4).on_disk();
    let mut fleets = world.start_all(0..4).await;
    // Crash two of the four nodes, but only one of the cluster group's three voters, so that the cluster group keeps
    // its majority.
    let votes = |fleet: &Fleet| fleet.store().replicas().iter().any(|stored| stored.group == "cluster");
    let only_three = || (fleets.iter().filter(|fleet| votes(fleet)).count() == 3).then_some(());
    eventually("three voters", only_three).await;
    let (voters, others): (Vec<usize>, Vec<usize>) = (0..4).partition(|&node| votes(&fleets[node]));
    let mut gone = [voters[0], others[0]];
    gone.sort_unstable();
    for node in gone.iter().rev() {
        crash(fleets.remove(*node)).await;
    }
    let started = Instant::now();
    let waits = fleets[0].add_group::<Int>("g", 4);
    let removed = async {
        let adding = fleets[1].add_group::<Int>("removed", 4);
        let removing = async {
            eventually("added", || info(&fleets[0], "removed")).await;
            fleets[0].remove_group("removed").await.unwrap();
        };
        tokio::join!(adding, removing).0
    };
    let (waits, removed) = tokio::join!(waits, removed);
    assert_eq!(removed, Err(GroupError::NotFound { name: "removed".into() }));
    let error = waits.unwrap_err();
    let GroupError::NoLeader { name, waited } = &error else { panic!("{error}") };
    assert!(name == "g" && *waited <= started.elapsed(), "{error}");
    assert_eq!(state(&fleets[0], "g"), Some(GroupState::Forming), "two of four nodes are not a majority");
    fleets[1].add_group::<Int>("three", 3).await.unwrap();
    fleets.extend(world.start_all(gone).await);
    for fleet in &fleets {
        let runs = || state(fleet, "g").filter(|state| matches!(state, GroupState::Running | GroupState::Hibernating));
        eventually("the group is founded without another request", runs).await;
    }
    assert_eq!(increment(&fleets[2], "g").await, 0);
    assert_eq!(value(&fleets[3], "g").await, 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_group_gets_a_leader_if_its_first_candidate_dies_after_the_votes() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    world.net().set_default_link(Link::with_delay(Duration::from_millis(5)..Duration::from_micros(5_001)));
    let adding = fleets[0].clone();
    let adding = tokio::spawn(async move { adding.add_group::<Int>("g", 3).await.map(drop) });
    let voted = async {
        loop {
            let mut reports = Vec::new();
            for fleet in &fleets {
                reports.extend(fleet.store().recovery_reports_of(["g".to_owned()].into()).await.unwrap());
            }
            if reports.iter().filter(|report| report.term > 0 && report.last.is_none()).count() == 2 {
                return reports.iter().position(|report| report.last.is_some()).unwrap();
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let candidate = within("two founders have voted, and have no entry", voted).await;
    world.isolate(candidate);
    adding.abort();
    crash(fleets.remove(candidate)).await;
    assert_eq!(increment(&fleets[0], "g").await, 0);
    assert_eq!(value(&fleets[1], "g").await, 1);
    shutdown_all(fleets).await;
}
