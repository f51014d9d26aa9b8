//! Tests of partitions in an available registry, and of the events that the registry logs.

use fleet_workers::MemoryStateStore;
use fleet_workers::requests::RegistryBuilder;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Dispatch, Event, Metadata, Subscriber};

use super::meter::{MeterNode, Reading, ToMeter, ask, elsewhere, end, take};
use super::*;
use crate::nodes::WAIT;

const NAMES: usize = 12;
/// The duration of a partition. Without the option, a node that is cut off takes over all names within this time.
const CUT: Duration = Duration::from_secs(5);

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("fleet_workers")
    }
    fn event(&self, event: &Event<'_>) {
        self.add(format!("{event:?}"));
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

fn count(log: &Log, text: &str) -> usize {
    log.0.lock().iter().filter(|entry| entry.contains(text)).count()
}

async fn register_all(node: &MeterNode) {
    for number in 0..NAMES {
        let meter = within("registered", node.meters.register(&format!("m{number}"), &0)).await.unwrap();
        ask(&meter, ToMeter::Add(100)).await;
    }
}

async fn read_all(node: &MeterNode, message: ToMeter) -> Option<Vec<Reading>> {
    let mut readings = Vec::new();
    for number in 0..NAMES {
        let meter = node.meters.whereis(&format!("m{number}")).await.ok()??;
        readings.push(meter.ask(message.clone()).timeout(ms(500)).await.ok()?);
    }
    Some(readings)
}

/// Waits until each name has one worker, which all nodes reach, and which has its total. The successor of a worker
/// that was cut off gets the total through `resolve_conflict`.
async fn agreed(world: &World, nodes: &[MeterNode]) -> Vec<Reading> {
    WAIT.until("the nodes agree", async || {
        let mut seen = Vec::new();
        for node in nodes {
            let is_healed = node.fleet.watch_nodes().borrow().nodes.iter().all(|n| n.unreachable_since.is_none());
            is_healed.then_some(())?;
            seen.push(read_all(node, ToMeter::Add(0)).await?);
        }
        seen.dedup();
        let running = count(&world.log, "runs") - count(&world.log, "stops");
        let has_totals = seen[0].iter().all(|reading| reading.total == 100);
        (seen.len() == 1 && running == NAMES && has_totals).then(|| seen.remove(0))
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn the_workers_of_the_majority_survive_repeated_cuts_and_the_changes_are_traced() {
    let (world, events, store) = (World::new(), Log::default(), Arc::new(MemoryStateStore::default()));
    // With only one subscriber, `tracing` disables an event for all threads if another test's thread reaches it first.
    let _second = Dispatch::new(NoSubscriber::default());
    let _default = set_default(events.clone());
    let mut nodes = world.meters(0..3, |registry| registry.available().state_store(store.clone())).await;
    register_all(&nodes[0]).await;
    let mut readings = agreed(&world, &nodes).await;
    for cut_off in [2, 2, 0] {
        let host = format!("n{cut_off}");
        world.fleets.isolate(cut_off);
        sleep(CUT).await;
        for number in 0..NAMES {
            elsewhere(&nodes[1].meters, &format!("m{number}"), &host).await;
        }
        world.fleets.net().heal_all();
        let before = std::mem::replace(&mut readings, agreed(&world, &nodes).await);
        assert!(before.iter().any(|old| old.node != host));
        for (old, new) in before.iter().zip(&readings) {
            assert!(old.node == host || (&old.node, old.token) == (&new.node, new.token), "{old:?} became {new:?}");
        }
    }
    assert!(read_all(&nodes[1], ToMeter::Save).await.is_some(), "the store has fenced a surviving worker");

    let meter = within("registered", nodes[1].meters.register("failing", &0)).await.unwrap();
    assert!(meter.ask(ToMeter::Fail).timeout(CUT).await.is_err());
    let cause = "will restart, because it failed: as asked";
    WAIT.until("the cause is logged", async || (count(&events, cause) > 0).then_some(())).await;
    ask(&meter, ToMeter::Add(0)).await;

    end(vec![take(&mut nodes, &readings[0].node)]).await;
    for text in ["starting a new worker", "restarting a lost worker", "lost a name conflict", "moving a worker"] {
        assert!(count(&events, text) > 0, "no event contains {text:?}");
    }
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_each_node_keeps_its_own_workers() {
    let world = World::new();
    let nodes = world.meters(0..3, RegistryBuilder::available).await;
    register_all(&nodes[0]).await;
    (0..3).for_each(|node| world.fleets.isolate(node));
    sleep(CUT).await;
    assert_eq!((count(&world.log, "runs"), count(&world.log, "stops")), (NAMES, 0));
    world.fleets.net().heal_all();
    agreed(&world, &nodes).await;
    end(nodes).await;
}
