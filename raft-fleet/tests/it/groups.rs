//! Tests adding, using and removing groups by name from any node, and the placement of their replicas and leaders.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_fleet::info::{GroupInfo, GroupState};
use raft_fleet::{Fleet, GroupError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::harness::{
    DEADLINE, Int, IntCommand, all_ready, crash, eventually, increment, info, leader, members, places, shutdown_all,
    simulated, start, value, within,
};
use crate::removal::{Blobs, BlobsCommand};

#[tokio::test(start_paused = true)]
async fn five_groups_on_four_nodes_in_two_zones_count_from_any_node() {
    let world = simulated(4, 4).zones(2);
    let fleets = world.start_all(0..4).await;
    for group in 0..5 {
        fleets[0].add_group::<Int>(&format!("consensus{group}"), 3).await.unwrap();
    }
    for group in 0..5 {
        let (name, node) = (format!("consensus{group}"), group % 4);
        assert_eq!(increment(&fleets[node], &name).await, 0, "{name}");
        for other in (0..4).filter(|other| *other != node) {
            assert_eq!(value(&fleets[other], &name).await, 1, "{name} from n{other}");
        }
    }
    for fleet in &fleets {
        let all_run = || {
            let groups = fleet.groups();
            let runs = |group: &GroupInfo| matches!(group.state, GroupState::Running | GroupState::Hibernating);
            (groups.len() == 5 && groups.iter().all(runs)).then_some(groups)
        };
        for group in eventually("every node knows every leader", all_run).await {
            assert_eq!(group.members.len(), 3, "{group:?}");
            let zones: BTreeSet<_> = group.members.iter().map(|name| name[1..].parse::<usize>().unwrap() % 2).collect();
            assert_eq!(zones.len(), 2, "{group:?} is in both zones");
        }
    }
    for group in 0..5 {
        let name = format!("consensus{group}");
        let preferred = fleets[0].places(&name, 3)[0].clone();
        let leads = || (leader(&fleets[3], &name).as_deref() == Some(&preferred)).then_some(());
        eventually("the preferred node leads", leads).await;
    }
    let other = fleets[0].places("consensus0", 3)[2].clone();
    for fleet in &fleets {
        fleet.placement().prefer_leaders([("consensus0".to_owned(), other.clone())].into());
        assert_eq!(fleet.places("consensus0", 3)[0], other);
    }
    let leads = || (leader(&fleets[3], "consensus0").as_ref() == Some(&other)).then_some(());
    eventually("the node given to `prefer_leaders` leads", leads).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_caught_up_knows_what_was_decided_elsewhere_and_one_that_is_cut_off_says_so() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    for round in 0..10 {
        let name = format!("g{round}");
        fleets[round % 3].add_group::<Int>(&name, 1).await.unwrap();
        // `remove_group` returns as soon as the removal is committed, so other nodes may not know of it yet.
        fleets[round % 3].remove_group(&name).await.unwrap();
        for fleet in &fleets {
            assert!(fleet.catch_up(DEADLINE).await && info(fleet, &name).is_none(), "{name} on {}", fleet.name());
        }
    }
    crash(fleets.remove(2)).await;
    crash(fleets.remove(1)).await;
    assert!(!fleets[0].catch_up(Duration::from_millis(200)).await, "a node cannot catch up without a majority");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_of_very_many_replicas_has_one_on_every_node_and_grows_with_them() {
    let world = simulated(2, 3);
    let mut fleets = world.start_all(0..2).await;
    fleets[0].add_group::<Int>("all", u32::MAX).await.unwrap();
    assert_eq!(increment(&fleets[1], "all").await, 0);
    eventually("two members", || members(&fleets[0], "all").len() == 2).await;
    fleets.extend(world.start_all(2..3).await);
    eventually("three members", || members(&fleets[2], "all").len() == 3).await;
    assert_eq!(increment(&fleets[2], "all").await, 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn adding_twice_and_removing_what_is_not_there_are_errors() {
    let world = simulated(2, 2);
    let fleets = world.start_all(0..2).await;
    fleets[0].add_group::<Int>("g", 2).await.unwrap();
    let exists = GroupError::AlreadyExists { name: "g".into() };
    assert_eq!(fleets[1].add_group::<Int>("g", 2).await.unwrap_err(), exists);
    let not_found = GroupError::NotFound { name: "h".into() };
    assert_eq!(fleets[1].remove_group("h").await.unwrap_err(), not_found);
    assert!(matches!(fleets[0].add_group::<Int>("cluster", 1).await, Err(GroupError::InvalidName { .. })));
    assert_eq!(fleets[0].add_group::<Int>("none", 0).await, Err(GroupError::NoReplicas));
    let unknown = fleets[0].group::<Int>("h").query(()).await.unwrap_err();
    assert!(unknown.to_string().contains("there is no group of this name"), "{unknown}");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_of_a_type_that_a_node_does_not_know_forms_without_it_and_grows_once_it_does() {
    let world = simulated(3, 3).on_disk();
    let newer = |node| world.builder(node).register::<Blobs>("blobs").unwrap();
    let mut fleets = vec![start(&|| newer(0)).await, start(&|| newer(1)).await, world.start(2).await];
    all_ready(&fleets).await;
    assert!(matches!(fleets[2].add_group::<Blobs>("g", 3).await, Err(GroupError::UnknownType { .. })));
    fleets[0].add_group::<Blobs>("g", 3).await.unwrap();
    let add = |fleet: &Fleet| fleet.group::<Blobs>("g").command(BlobsCommand::Add(vec![1])).timeout(DEADLINE);
    assert_eq!(add(&fleets[0]).await.unwrap(), 1);
    eventually("two members", || members(&fleets[0], "g") == ["n0", "n1"]).await;
    assert!(held(&fleets[2]).is_empty());
    for fleet in &fleets {
        let says_who = || info(fleet, "g").filter(|info| info.unable == ["n2"]);
        eventually("the list names the node that does not know the type", says_who).await;
    }
    let older = fleets.pop().unwrap();
    within("shutdown", older.shutdown()).await;
    drop(older);
    fleets.push(start(&|| newer(2)).await);
    eventually("three members", || members(&fleets[0], "g") == ["n0", "n1", "n2"]).await;
    assert_eq!(add(&fleets[2]).await.unwrap(), 2);
    assert!(info(&fleets[0], "g").unwrap().unable.is_empty());
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_of_the_cluster_a_group_is_not_added_and_the_error_comes_in_time() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    for fleet in fleets.split_off(1) {
        crash(fleet).await;
    }
    let started = Instant::now();
    let error = fleets[0].add_group::<Int>("g", 3).await.unwrap_err();
    assert!(matches!(error, GroupError::NotHappened(_) | GroupError::Unknown(_)), "{error}");
    assert!(started.elapsed() < DEADLINE, "the call has its own timeout");
    fleets.extend(world.start_all(1..3).await);
    match fleets[1].add_group::<Int>("g", 3).await {
        // The first attempt has added the group after all. So its error must have reported an unknown outcome.
        Err(GroupError::AlreadyExists { .. }) => assert!(error.is_unknown(), "{error}"),
        added => added.unwrap(),
    }
    assert_eq!(increment(&fleets[2], "g").await, 0);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_group_leaves_nothing_and_starts_empty_when_it_is_added_again() {
    let world = simulated(3, 3).on_disk();
    let fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    fleets[1].remove_group("g").await.unwrap();
    let again = async {
        loop {
            match fleets[2].add_group::<Int>("g", 3).await {
                Err(GroupError::CleanupOngoing { .. }) => tokio::task::yield_now().await,
                other => return other,
            }
        }
    };
    within("added again", again).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0, "the new group starts empty");
    for fleet in &fleets {
        let replicas = fleet.store().replicas();
        let of_group: Vec<_> = replicas.iter().filter(|stored| stored.group == "g").collect();
        assert_eq!(of_group.len(), 1, "{of_group:?}");
    }
    shutdown_all(fleets).await;
}

/// Increments the counters of all `groups` in a loop until `stopped` is true. Returns the replies of each group.
async fn count(client: Fleet, groups: Vec<String>, mut stopped: watch::Receiver<bool>) -> Vec<Vec<i64>> {
    let mut counts = vec![Vec::new(); groups.len()];
    while !*stopped.borrow_and_update() {
        for (group, counts) in groups.iter().zip(&mut counts) {
            counts.push(increment(&client, group).await);
        }
    }
    counts
}

/// Returns the sorted names of the groups that have a replica on this node, except the cluster group.
fn held(fleet: &Fleet) -> Vec<String> {
    let stored = fleet.store().replicas().into_iter().map(|stored| stored.group);
    let mut held: Vec<_> = stored.filter(|group| group != "cluster").collect();
    held.sort();
    held
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn twice_and_half_as_many_nodes_take_and_give_replicas_while_clients_count() {
    let world = simulated(3, 6).zones(3);
    let mut fleets = world.start_all(0..3).await;
    let groups: Vec<_> = (0..4).map(|group| format!("g{group}")).collect();
    for group in &groups {
        fleets[0].add_group::<Int>(group, 3).await.unwrap();
    }
    let (stop, stopped) = watch::channel(false);
    let counting: Vec<_> =
        fleets.iter().map(|fleet| tokio::spawn(count(fleet.clone(), groups.clone(), stopped.clone()))).collect();
    fleets.extend(world.start_all(3..6).await);
    let at_six = value(&fleets[0], "g0").await;
    // Checks that all replicas and leaders are on their assigned nodes, and that no node has other replicas.
    let settled = |fleets: &[Fleet]| {
        let is_placed = |group: &String| {
            let wanted = fleets[0].places(group, 3);
            leader(&fleets[0], group).as_ref() == Some(&wanted[0])
                && members(&fleets[0], group) == places(&fleets[0], group, 3)
        };
        let holds_its_own = |fleet: &Fleet| {
            let belongs = |group: &&String| fleets[0].places(group, 3).contains(&fleet.name().to_string());
            held(fleet) == groups.iter().filter(belongs).cloned().collect::<Vec<_>>()
        };
        let is_settled =
            fleets[0].nodes().len() == fleets.len() && groups.iter().all(is_placed) && fleets.iter().all(holds_its_own);
        is_settled.then_some(())
    };
    eventually("the groups are rebalanced over six nodes", || settled(&fleets)).await;
    let at_half = value(&fleets[0], "g0").await;
    assert!(at_half > at_six, "commands ran while the replicas moved");
    for node in ["n5", "n4", "n3"] {
        within("drained", fleets[0].drain(node)).await.unwrap();
    }
    let left = fleets.split_off(3);
    for fleet in &left {
        assert!(fleet.store().replicas().is_empty(), "{} has replicas left", fleet.name());
    }
    eventually("the groups are rebalanced over three nodes", || settled(&fleets)).await;
    assert!(value(&fleets[0], "g0").await > at_half, "commands ran while the replicas moved back");
    stop.send(true).unwrap();
    let mut answers = vec![Vec::new(); groups.len()];
    for client in counting {
        for (all, own) in answers.iter_mut().zip(client.await.unwrap()) {
            assert!(own.is_sorted_by(|a, b| a < b), "a client's own commands run in their order: {own:?}");
            all.extend(own);
        }
    }
    for (group, mut answers) in groups.iter().zip(answers) {
        answers.sort();
        assert!(answers.len() > 3, "{group} got too few increments");
        assert!(answers.iter().copied().eq(0..answers.len() as i64), "{group}: no count is lost or repeated");
        assert_eq!(value(&fleets[1], group).await, answers.len() as i64, "{group}");
    }
    shutdown_all(left).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_side_reads_and_proposes() {
    let world = simulated(1, 1);
    let fleets = world.start_all(0..1).await;
    fleets[0].add_group::<Int>("g", 1).await.unwrap();
    let led = fleets[0].led::<Int>("g").unwrap();
    assert_eq!(led.propose(IntCommand::Increment).await.unwrap(), 0);
    assert_eq!(led.read(|value, _| raft_fleet::rafted_value::Value::query(value, ())), Some(1));
    assert_eq!(fleets[0].led_groups().len(), 1);
    assert!(fleets[0].led::<Int>("other").is_none());
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn groups_that_are_awake_move_as_soon_as_something_changes() {
    // Reconcile rarely, so that the test passes only if nodes react to events.
    let world = simulated(3, 4).awake().with_config(|config| config.with_reconcile_interval(Duration::from_secs(600)));
    let mut fleets = world.start_all(0..3).await;
    for number in 0..4 {
        fleets[0].add_group::<Int>(&format!("g{number}"), 1).await.unwrap();
    }
    let placed = async |fleets: &[Fleet], what: &str, replicas: u32| {
        for group in (0..4).map(|number| format!("g{number}")) {
            let is_placed = || (members(&fleets[0], &group) == places(&fleets[0], &group, replicas)).then_some(());
            eventually(what, is_placed).await;
        }
    };
    placed(&fleets, "one replica each", 1).await;
    for number in 0..4 {
        fleets[1].set_replicas(&format!("g{number}"), 3).await.unwrap();
    }
    placed(&fleets, "three replicas each", 3).await;
    fleets.extend(world.start_all([3]).await);
    eventually("the new node is known", || fleets[0].nodes().iter().any(|node| node.name == "n3")).await;
    placed(&fleets, "the new node has its replicas", 3).await;
    let leaves = fleets.remove(1);
    within("drained", fleets[0].drain("n1")).await.unwrap();
    placed(&fleets, "no replicas remain on the drained node", 3).await;
    shutdown_all(vec![leaves]).await;
    shutdown_all(fleets).await;
}
