//! Tests that a worker's state survives a crash or a name conflict.

use fleet_workers::MemoryStateStore;
use fleet_workers::saving::{Saved, StateStore};

use super::meter::{HANGS, ToMeter, ask, elsewhere, end, take};
use super::*;

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_saved_state_survives_a_crash_and_a_handed_over_one_is_newer() {
    let (world, store) = (World::new(), Arc::new(MemoryStateStore::default()));
    let mut nodes = world.meters(0..5, |registry| registry.state_store(store.clone())).await;
    let meter = within("registered", nodes[0].meters.register("a", &100)).await.unwrap();
    ask(&meter, ToMeter::Add(5)).await;
    let first = ask(&meter, ToMeter::Save).await;
    ask(&meter, ToMeter::Add(1)).await;
    let crashed = take(&mut nodes, &first.node);
    within("closing the node's connections", crashed.fleet.endpoint().shutdown()).await;
    within("shutdown", crashed.fleet.shutdown()).await;
    let meter = within("found", nodes[0].meters.whereis("a")).await.unwrap().unwrap();
    let second = ask(&meter, ToMeter::Add(2)).await;
    assert_eq!((second.total, &*second.from), (107, "Crashed"), "the unsaved Add(1) is lost");
    within("shutdown", take(&mut nodes, &second.node).fleet.shutdown()).await;
    let meter = within("found", nodes[0].meters.whereis("a")).await.unwrap().unwrap();
    let third = ask(&meter, ToMeter::Add(3)).await;
    assert_eq!((third.total, &*third.from), (110, "Moved"));
    // A restart on the same node gets the saved state, too.
    ask(&meter, ToMeter::Save).await;
    ask(&meter, ToMeter::Add(1)).await;
    within("a failure", meter.ask(ToMeter::Fail)).await.unwrap_err();
    let fourth = ask(&meter, ToMeter::Add(0)).await;
    assert!(fourth.total == 110 && fourth.token > third.token && fourth.from == "Crashed", "{fourth:?}");
    // After the name is unregistered, a new worker with the same name never gets the old state, even when it restarts.
    assert!(within("unregistered", nodes[0].meters.unregister("a")).await.unwrap());
    let meter = within("registered", nodes[0].meters.register("a", &1)).await.unwrap();
    within("a failure", meter.ask(ToMeter::Fail)).await.unwrap_err();
    let next = ask(&meter, ToMeter::Add(0)).await;
    assert_eq!((next.total, &*next.from), (1, ""));
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_never_started_forgets_nothing_that_was_saved_before() {
    let (world, store) = (World::new(), Arc::new(MemoryStateStore::default()));
    store.save("meters#a", 1, vec![7]).await.unwrap();
    let nodes = world.meters(0..3, |registry| registry.state_store(store.clone())).await;
    assert!(within("refused", nodes[0].meters.register("a", &HANGS)).await.is_err());
    sleep(ms(100)).await;
    assert_eq!(store.open("meters#a", 1).await, Ok(Some(Saved::new(1, vec![7]))));
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn saving_fails_without_a_state_store() {
    let world = World::new();
    let nodes = world.meters(0..3, |registry| registry).await;
    let meter = within("registered", nodes[0].meters.register("a", &100)).await.unwrap();
    let failed = within("an answer", meter.ask(ToMeter::Save)).await;
    assert!(matches!(&failed, Err(AskError::Failed(why)) if why.contains(".state_store(..)")), "{failed:?}");
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_split_the_remaining_worker_gets_the_state_of_the_other() {
    let world = World::new();
    let mut nodes = world.meters(0..3, |registry| registry.available()).await;
    let meter = within("registered", nodes[0].meters.register("a", &100)).await.unwrap();
    let host = ask(&meter, ToMeter::Add(0)).await.node;
    let (alone, index) = (take(&mut nodes, &host), host[1..].parse::<usize>().unwrap());
    world.fleets.isolate(index);
    let there = elsewhere(&nodes[0].meters, "a", &host).await;
    let newer = ask(&there, ToMeter::Add(7)).await;
    assert!(newer.total == 107 && newer.node != host, "{newer:?}");
    let here = within("found", alone.meters.whereis("a")).await.unwrap().unwrap();
    assert_eq!(ask(&here, ToMeter::Add(50)).await.total, 150);
    world.log.take();
    world.fleets.net().heal_all();
    let merged = async {
        while ask(&there, ToMeter::Add(0)).await.total != 150 {
            sleep(ms(100)).await;
        }
        ask(&here, ToMeter::Add(0)).await
    };
    let merged = within("the states are merged", merged).await;
    assert_eq!((merged.total, &merged.node), (150, &newer.node));
    let conflict = format!("a on {host} ends of Conflict");
    within("the losing worker ends", async {
        while !world.log.take().contains(&conflict) {
            sleep(ms(10)).await;
        }
    })
    .await;
    nodes.push(alone);
    end(nodes).await;
}
