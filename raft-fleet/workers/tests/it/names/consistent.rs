//! Tests of consistent registries, in which a name never has two running workers at the same time.

use std::collections::BTreeSet;

use fleet_workers::Nodes;
use fleet_workers::errors::RegistryError;
use fleet_workers::requests::RegistryBuilder;

use super::meter::{HANGS, Meter, ToMeter, ask, elsewhere, end, take};
use super::*;

/// Checks in the log that no name has two instances at the same time.
fn never_twice(log: &[String]) {
    let mut running = BTreeSet::new();
    for entry in log {
        let (name, what) = entry.split_once(' ').unwrap();
        let is_right = match what.rsplit(' ').next() {
            Some("runs") => running.insert(name),
            Some("stops") => running.remove(name),
            _ => true,
        };
        assert!(is_right, "{entry}: {log:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_ends_where_its_node_is_cut_off_before_another_one_starts_it() {
    let world = World::new();
    let mut nodes = world.meters(0..3, RegistryBuilder::consistent).await;
    let meter = within("registered", nodes[0].meters.register("a", &100)).await.unwrap();
    let first = ask(&meter, ToMeter::Add(1)).await;
    // Each restart gets a higher fencing token, whether it happens on the same node or on another node.
    within("a failure", meter.ask(ToMeter::Fail)).await.unwrap_err();
    let second = ask(&meter, ToMeter::Add(1)).await;
    assert!(second.token > first.token && second.node == first.node);
    let cut_off = take(&mut nodes, &first.node);
    let index: usize = first.node[1..].parse().unwrap();
    world.fleets.isolate(index);
    let began = Instant::now();
    let meter = elsewhere(&nodes[0].meters, "a", &first.node).await;
    let third = ask(&meter, ToMeter::Add(1)).await;
    assert!(third.token > second.token && third.node != first.node && third.total == 101, "{third:?}");
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    assert_eq!(cut_off.meters.whereis("a").await.err(), Some(NameError::CutOff));
    assert_eq!(cut_off.meters.register("b", &1).await.err(), Some(NameError::CutOff));
    let log = world.log.take();
    assert!(log.contains(&format!("a on {} ends of LeaseLost", first.node)), "{log:?}");
    never_twice(&log);
    world.fleets.net().heal_all();
    let meter = within("the node has reconnected", async {
        loop {
            match cut_off.meters.whereis("a").await {
                Err(NameError::CutOff) => sleep(ms(100)).await,
                found => return found.unwrap().unwrap(),
            }
        }
    })
    .await;
    assert_eq!(ask(&meter, ToMeter::Add(1)).await.total, 102);
    nodes.push(cut_off);
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn names_move_and_start_again_and_never_run_twice_while_nodes_come_and_go() {
    let world = World::new();
    let mut nodes = world.meters(0..4, RegistryBuilder::consistent).await;
    for number in 0..20 {
        within("registered", nodes[0].meters.register(&format!("m{number}"), &100)).await.unwrap();
    }
    for round in 0..2 {
        let left = nodes.remove(1);
        if round == 0 {
            within("closing the node's connections", left.fleet.endpoint().shutdown()).await;
        }
        within("shutdown", left.fleet.shutdown()).await;
        for number in 0..20 {
            let meter = within("found", nodes[0].meters.whereis(&format!("m{number}"))).await.unwrap().unwrap();
            assert_eq!(ask(&meter, ToMeter::Add(0)).await.total, 100);
        }
    }
    never_twice(&world.log.take());
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn tokens_rise_where_workers_that_started_again_by_themselves_move() {
    let world = World::new();
    let mut nodes = world.meters(0..3, |registry| registry).await;
    let mut meters = Vec::new();
    for number in 0..8 {
        let meter = within("registered", nodes[0].meters.register(&format!("m{number}"), &100)).await.unwrap();
        meters.push((meter, 0));
    }
    nodes.extend(world.meters(3..4, |registry| registry).await);
    // The new node now owns some of the names, but their workers have not moved yet.
    for _ in 0..5 {
        for (meter, _) in &meters {
            within("a failure", meter.ask(ToMeter::Fail)).await.unwrap_err();
        }
    }
    let moved = async {
        loop {
            let mut has_moved = false;
            for (meter, token) in &mut meters {
                let now = ask(meter, ToMeter::Add(0)).await;
                assert!(now.token >= *token, "{meter} had {token}, and then {now:?}");
                *token = now.token;
                has_moved |= now.node == "n3";
            }
            if has_moved {
                return;
            }
            sleep(Duration::from_secs(5)).await;
        }
    };
    within("a worker has moved to n3", moved).await;
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_start_that_hangs_frees_its_name() {
    let world = World::new();
    let nodes = world.meters(0..3, |registry| registry).await;
    let refused = within("an answer", nodes[0].meters.register("a", &HANGS)).await.unwrap_err();
    assert_eq!(refused, NameError::StartFailed("it did not start within 20s".to_owned()));
    let meter = within("registered", nodes[1].meters.register("a", &1)).await.unwrap();
    assert_eq!(ask(&meter, ToMeter::Add(1)).await.total, 2);
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn only_selected_nodes_run_workers_and_all_nodes_use_their_names() {
    let world = World::new();
    let nodes = world.meters(0..3, |registry| registry.nodes(Nodes::named("n*").except("n1"))).await;
    let mut hosts = BTreeSet::new();
    for number in 0..20 {
        let meter = within("registered", nodes[1].meters.register(&format!("m{number}"), &1)).await.unwrap();
        hosts.insert(ask(&meter, ToMeter::Add(1)).await.node);
    }
    assert_eq!(hosts.into_iter().collect::<Vec<_>>(), ["n0", "n2"]);
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_with_different_modes_do_not_share_a_registry() {
    let world = World::new();
    let fleets = world.fleets.start_all(0..3).await;
    let workers = world.workers(&fleets[0]);
    let _meters: Registry<Meter> = within("meters", workers.registry(&fleets[0], "meters").available()).await.unwrap();
    let others = world.workers(&fleets[1]);
    let begins = others.registry::<Meter>(&fleets[1], "meters");
    assert!(tokio::time::timeout(Duration::from_secs(1), begins).await.is_err(), "the call waits for nodes to agree");
    sleep(Duration::from_secs(1)).await;
    let refused = within("refused", others.registry::<Meter>(&fleets[1], "meters")).await.unwrap_err();
    assert!(matches!(&refused, RegistryError::Contradiction { node, .. } if node == "n0"), "{refused}");
    assert!(refused.to_string().contains("call `.available()`"), "{refused}");
    // The refused attempt has left nothing behind.
    let meters: Registry<Meter> = within("meters", others.registry(&fleets[1], "meters").available()).await.unwrap();
    within("registered", meters.register("a", &1)).await.unwrap();
    for fleet in &fleets {
        within("shutdown", fleet.shutdown()).await;
    }
}
