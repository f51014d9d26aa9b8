//! Tests that a registry without options keeps its workers and their states.

use fleet_workers::saving::{Saved, StateStore, StateStoreFuture};
use fleet_workers::{MemoryStateStore, Nodes};

use super::meter::{FAILS_TO_START, Meter, MeterNode, Reading, ToMeter, ask, elsewhere, end};
use super::*;
use crate::nodes::WAIT;

const NAMES: usize = 12;

/// Adds `number` to each meter, and registers it if its name is free.
async fn add_to_all(node: &MeterNode, number: u64) -> Vec<Reading> {
    let mut readings = Vec::new();
    for name in 0..NAMES {
        let meter = within("a meter", node.meters.get_or_register(&format!("m{name}"), &0)).await.unwrap();
        readings.push(ask(&meter, ToMeter::Add(number)).await);
    }
    readings
}

/// One of the three nodes leads the cluster group, so the others need an election to renew their leases.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_loses_its_workers_in_about_three_seconds_and_disturbs_no_others() {
    for cut in 0..3 {
        let (world, host) = (World::new(), format!("n{cut}"));
        let nodes = world.meters(0..3, |registry| registry).await;
        sleep(ms(5_000)).await;
        let other = &nodes[(cut + 1) % 3];
        let before = add_to_all(other, 7).await;
        let (lost, began) = (before.iter().position(|reading| reading.node == host).unwrap(), Instant::now());
        world.fleets.isolate(cut);
        let restarted = async || {
            let is_elsewhere = |entry: &String| entry.starts_with(&format!("m{lost} on")) && !entry.contains(&host);
            world.log.take().iter().any(is_elsewhere).then_some(())
        };
        WAIT.until("the worker restarts", restarted).await;
        assert!(began.elapsed() < ms(3_600), "{:?}", began.elapsed());
        elsewhere(&other.meters, &format!("m{lost}"), &host).await;
        world.fleets.net().heal_all();
        sleep(ms(10_000)).await;
        for (old, new) in before.iter().zip(add_to_all(other, 0).await) {
            assert!(old.node == host || *old == new, "{old:?} became {new:?}");
        }
        end(nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn workers_keep_their_unsaved_states_while_the_cluster_has_no_majority() {
    let (world, store) = (World::new(), Arc::new(MemoryStateStore::default()));
    let nodes = world.meters(0..3, |registry| registry.state_store(store.clone()).nodes(Nodes::named("n0"))).await;
    let meter = within("registered", nodes[0].meters.register("a", &0)).await.unwrap();
    for message in [ToMeter::Add(5), ToMeter::Save, ToMeter::Add(2)] {
        ask(&meter, message).await;
    }
    (0..3).for_each(|node| world.fleets.isolate(node));
    sleep(ms(5_000)).await;
    assert!(world.log.take().contains(&"a on n0 ends of LeaseLost".to_owned()));
    FAILS_TO_START.set(true);
    world.fleets.net().heal_all();
    sleep(ms(10_000)).await;
    assert!(!FAILS_TO_START.get());
    assert_eq!(ask(&meter, ToMeter::Add(0)).await.total, 7);
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_that_a_later_instance_has_saved_wins_over_one_that_was_left_behind() {
    let (world, store) = (World::new(), Arc::new(MemoryStateStore::default()));
    let nodes = world.meters(0..3, |registry| registry.state_store(store.clone()).nodes(Nodes::named("n0"))).await;
    let meter = within("registered", nodes[0].meters.register("a", &0)).await.unwrap();
    let token = ask(&meter, ToMeter::Add(5)).await.token;
    world.fleets.isolate(0);
    sleep(ms(5_000)).await;
    store.save("meters#a", token + 1, 9_u64.to_le_bytes().into()).await.unwrap();
    world.fleets.net().heal_all();
    sleep(ms(10_000)).await;
    assert_eq!(ask(&meter, ToMeter::Add(0)).await.total, 9);
    end(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn registering_resumes_a_saved_state_until_the_name_is_unregistered() {
    let (world, store) = (World::new(), Arc::new(MemoryStateStore::default()));
    for key in ["meters#a", "meters#b"] {
        store.save(key, 1, 70_u64.to_le_bytes().into()).await.unwrap();
    }
    let nodes = world.meters(0..3, |registry| registry.state_store(store.clone())).await;
    let total = async |name: &str| {
        let meter = within("registered", nodes[0].meters.register(name, &1)).await.unwrap();
        ask(&meter, ToMeter::Save).await.total
    };
    assert_eq!(total("a").await, 70);
    assert_eq!(within("unregistered", nodes[1].meters.unregister("a")).await, Ok(true));
    assert_eq!(within("unregistered", nodes[1].meters.unregister("b")).await, Ok(false));
    assert_eq!([total("a").await, total("b").await], [1, 1]);
    end(nodes).await;
}

#[derive(Default)]
struct SlowToForget(MemoryStateStore);

impl StateStore for SlowToForget {
    fn open<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, Option<Saved>> {
        self.0.open(key, token)
    }

    fn save<'a>(&'a self, key: &'a str, token: u64, state: Vec<u8>) -> StateStoreFuture<'a, ()> {
        self.0.save(key, token, state)
    }

    fn forget<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, ()> {
        Box::pin(async move {
            sleep(ms(1_000)).await;
            self.0.forget(key, token).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_registration_waits_until_the_state_of_an_unregistered_name_is_deleted() {
    let (world, store) = (World::new(), Arc::new(SlowToForget::default()));
    store.save("meters#a", 1, 70_u64.to_le_bytes().into()).await.unwrap();
    let nodes = world.meters(0..3, |registry| registry.state_store(store.clone())).await;
    sleep(ms(10_000)).await;
    let registering = async {
        sleep(ms(500)).await;
        nodes[0].meters.register("a", &1).await.unwrap()
    };
    let (unregistered, meter) = tokio::join!(nodes[1].meters.unregister("a"), registering);
    assert_eq!((unregistered, ask(&meter, ToMeter::Add(0)).await.total), (Ok(false), 1));
    end(nodes).await;
}

macro_rules! worker {
    ($name:ident { $($method:item)* }) => {
        struct $name;

        impl Worker for $name {
            const KIND: &'static str = "partial";
            type Args = ();
            type Message = ();
            type Reply = ();
            type State = u64;

            async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
                Ok(me.save(&0).await.map(|()| Self)?)
            }

            async fn run(&mut self, _: &mut Inbox<Self>) -> Result<(), Failure> {
                Ok(())
            }

            $($method)*
        }
    };
}

worker!(Bare {});
worker!(Sending { async fn begin_handoff(&mut self) -> Handoff<u64> { Handoff::Restart } });
worker!(Moving {
    async fn begin_handoff(&mut self) -> Handoff<u64> { Handoff::Restart }
    async fn end_handoff(&mut self, _: u64, _: Origin) {}
});

#[tokio::test(start_paused = true)]
async fn a_worker_cannot_drop_its_state_by_leaving_out_a_method_or_by_saving_too_early() {
    let world = World::new();
    let fleets = world.fleets.start_all(0..3).await;
    let (workers, fleet) = (world.workers(&fleets[0]), &fleets[0]);
    for (refusal, method) in [
        (workers.registry::<Bare>(fleet, "a").await.unwrap_err(), "`Worker::begin_handoff`"),
        (workers.registry::<Sending>(fleet, "a").await.unwrap_err(), "`Worker::end_handoff`"),
        (workers.registry::<Moving>(fleet, "a").available().await.unwrap_err(), "`Worker::resolve_conflict`"),
    ] {
        assert!(refusal.to_string().contains(method), "{refusal}");
    }
    within("a complete worker", workers.registry::<Meter>(fleet, "b").available()).await.unwrap();
    let opening = workers.registry::<Moving>(fleet, "a").state_store(Arc::new(MemoryStateStore::default()));
    let refusal = within("a start", within("opened", opening).await.unwrap().register("a", &())).await.unwrap_err();
    assert!(refusal.to_string().contains("save in `run`"), "{refusal}");
    shutdown_all(fleets).await;
}
