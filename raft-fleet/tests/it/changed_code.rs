//! Several releases of a ledger whose fee changes. No release may rewrite a booked fee unnoticed.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures_util::future::join_all;
use raft_fleet::rafted_value::error::NotHappened;
use raft_fleet::rafted_value::{CommandError, Context, Problem, Value, messages, versions};
use raft_fleet::{Fleet, FleetBuilder};
use rafted_value::requests::IdempotencyKey;
use tokio::time::{sleep, timeout};

use crate::harness::{DEADLINE, WAIT, World, crash, leader, refused, shutdown_all, start, start_each, within};

/// Replicas are compared at least once within this time after a command.
const COMPARED_WITHIN: Duration = Duration::from_secs(70);

/// A command books the fee of a sale. The reply and the answer are the total.
macro_rules! release {
    ($name:ident, $map:ident, $percent:literal, $on_leader:literal) => {
        messages! { #[derive(Default)] struct $name { fees: $map<u64, u64> } }

        impl Value for $name {
            versions!();
            const RUNS_ON_LEADER: bool = $on_leader;
            type Command = u64;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn command_in(&mut self, _: &Context<'_>, sale: u64) -> u64 {
                self.fees.insert(self.fees.len() as u64, sale * $percent / 100);
                self.query(())
            }

            fn query(&self, (): ()) -> u64 {
                self.fees.values().sum()
            }
        }
    };
}

release!(Two, BTreeMap, 2, false);
release!(Three, BTreeMap, 3, false);
release!(TwoOnLeader, BTreeMap, 2, true);
release!(ThreeOnLeader, BTreeMap, 3, true);
release!(Unordered, HashMap, 2, false);

messages! {
    #[derive(Default)]
    struct Counted { fees: BTreeMap<u64, u64>, #[since(2)] sales: u64 }
    #[derive(Default)]
    struct Dice { rolls: Vec<u64>, padding: String }
    enum Roll { Once, Panic, Pad(u32) }
}

impl Value for Counted {
    versions!();
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, sale: u64) -> u64 {
        self.fees.insert(self.fees.len() as u64, sale * 2 / 100);
        self.sales += 1;
        self.query(())
    }

    fn query(&self, (): ()) -> u64 {
        self.fees.values().sum()
    }
}

impl Value for Dice {
    type Command = Roll;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u64>;

    fn command(&mut self, roll: Roll) -> u64 {
        let number = rand::random();
        self.rolls.push(number);
        match roll {
            Roll::Once => {}
            Roll::Panic => panic!("the dice fell off the table"),
            Roll::Pad(bytes) => self.padding = " ".repeat(bytes as usize),
        }
        number
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.rolls.clone()
    }
}

fn builder<V: Value>(world: &World, node: usize) -> FleetBuilder {
    world.builder(node).group_type::<V>("ledger")
}

async fn cluster<V: Value>(count: usize) -> (World, Vec<Fleet>) {
    let world = World::new(count).on_disk();
    let fleets = start_each(0..count, &|node| builder::<V>(&world, node)).await;
    fleets[0].add_group::<V>("g", count as u32).await.unwrap();
    within("all replicas run", fleets[0].wait_safe()).await;
    (world, fleets)
}

/// Restarts a node with the release `V`, after a crash or an orderly stop.
async fn deploy<V: Value>(world: &World, fleets: &mut [Fleet], node: usize, crashes: bool) {
    restart::<V>(world, fleets, node, crashes).await;
    within("safe", fleets[node].wait_safe()).await;
}

async fn restart<V: Value>(world: &World, fleets: &mut [Fleet], node: usize, crashes: bool) {
    let old = fleets[node].clone();
    if crashes { crash(old) } else { shutdown_all(vec![old]) }.await;
    fleets[node] = start(&|| builder::<V>(world, node)).await;
    within("ready", fleets[node].ready()).await.unwrap();
}

async fn sell(fleet: &Fleet) -> u64 {
    fleet.group::<Two>("g").command(100).timeout(DEADLINE).await.unwrap()
}

async fn problems(fleets: &[Fleet]) -> Vec<Problem> {
    join_all(fleets.iter().map(Fleet::health)).await.into_iter().flat_map(|health| health.problems).collect()
}

async fn assert_all_have<V: Value<Query = (), Answer: PartialEq + std::fmt::Debug>>(
    fleets: &[Fleet],
    total: V::Answer,
) {
    for fleet in fleets {
        let check = async || match fleet.local_replicas().iter().find_map(|it| it.read(|value: &V| value.query(()))) {
            Some(answer) if answer == total => Ok(()),
            other => Err(format!("{} has {other:?} instead of {total:?}", fleet.name())),
        };
        WAIT.until("the replica has the value", check).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_type_switches_to_the_leader_node_by_node_and_may_then_change_its_code() {
    let (world, mut fleets) = cluster::<Two>(3).await;
    let mut total = sell(&fleets[0]).await;
    for node in 0..3 {
        deploy::<TwoOnLeader>(&world, &mut fleets, node, false).await;
        total = sell(&fleets[node]).await;
    }
    assert_eq!(total, 8);
    // The leader asks the members again after a second.
    sleep(Duration::from_secs(2)).await;
    total = sell(&fleets[0]).await;
    sleep(Duration::from_secs(1)).await;
    for node in 0..3 {
        deploy::<ThreeOnLeader>(&world, &mut fleets, node, true).await;
        assert_all_have::<ThreeOnLeader>(&fleets[..=node], total).await;
        let before = std::mem::replace(&mut total, sell(&fleets[node]).await);
        assert!([2, 3].contains(&(total - before)));
    }
    assert_eq!(sell(&fleets[0]).await, total + 3);
    sleep(COMPARED_WITHIN).await;
    assert_eq!(problems(&fleets).await, []);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn commands_that_a_former_release_logs_after_the_switch_are_not_replayed() {
    let (world, mut fleets) = cluster::<TwoOnLeader>(1).await;
    assert_eq!(sell(&fleets[0]).await, 2);
    deploy::<Two>(&world, &mut fleets, 0, true).await;
    assert_eq!(sell(&fleets[0]).await, 4);
    deploy::<TwoOnLeader>(&world, &mut fleets, 0, true).await;
    assert_eq!(sell(&fleets[0]).await, 6);
    sleep(Duration::from_secs(1)).await;
    deploy::<ThreeOnLeader>(&world, &mut fleets, 0, true).await;
    assert_eq!(sell(&fleets[0]).await, 9);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn random_results_of_a_burst_are_applied_once_despite_a_crash() {
    let (world, mut fleets) = cluster::<Dice>(3).await;
    let dice = world.connect("app").await.group::<Dice>("g");
    let roll = async |pause| {
        sleep(Duration::from_millis(pause)).await;
        dice.command(Roll::Once).timeout(DEADLINE).await.unwrap()
    };
    let node = (0..3).find(|node| leader(&fleets[0], "g") == Some(world.name(*node))).unwrap();
    let fault = async {
        sleep(Duration::from_millis(60)).await;
        deploy::<Dice>(&world, &mut fleets, node, true).await;
    };
    let (mut replies, ()) = tokio::join!(join_all((0..300).map(|number| roll(number / 2))), fault);
    let named = async || dice.command(Roll::Once).run_once("roll-1").await.unwrap();
    replies.push(named().await);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(named().await, replies[300]);

    // A key whose record has expired runs again, and must get a result of its own.
    for _ in 0..2 {
        let expires = fleets[0].store().clock().wall() + Duration::from_secs(2);
        let again = dice.command(Roll::Once).run_once(IdempotencyKey::until("roll-2", expires.into()));
        let (again, next) = tokio::join!(again.into_future(), roll(0));
        replies.extend([again.unwrap(), next]);
        sleep(Duration::from_secs(5)).await;
    }

    let failed = dice.command(Roll::Panic).await.unwrap_err();
    assert!(matches!(&failed, CommandError::Failed(why) if why.contains("off the table")), "{failed}");
    let (large, next) = tokio::join!(dice.command(Roll::Pad(9 << 20)).timeout(DEADLINE).into_future(), roll(0));
    let large = large.unwrap_err();
    assert!(
        matches!(&large, CommandError::NotHappened(NotHappened::Malformed(why)) if why.contains("8323072")),
        "{large}"
    );
    replies.push(next);

    let mut rolls = dice.query(()).await.unwrap();
    assert_all_have::<Dice>(&fleets, rolls.clone()).await;
    [&mut rolls, &mut replies].into_iter().for_each(|numbers| numbers.sort());
    assert_eq!(rolls, replies);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_large_results_takes_several_rounds_and_can_be_imported() {
    let (_world, fleets) = cluster::<Dice>(1).await;
    let (dice, copy) = (fleets[0].group::<Dice>("g"), fleets[0].group::<Dice>("copy"));
    let roll = async |_| dice.command(Roll::Pad(3 << 20)).timeout(DEADLINE).await.unwrap();
    let (mut replies, mut export) = (join_all((0..8).map(roll)).await, Vec::new());
    dice.export(&mut export).await.unwrap();
    fleets[0].import_group::<Dice>("copy", 1, &export[..]).await.unwrap();
    replies.push(copy.command(Roll::Once).timeout(DEADLINE).await.unwrap());
    let mut rolls = copy.query(()).await.unwrap();
    [&mut rolls, &mut replies].into_iter().for_each(|numbers| numbers.sort());
    assert_eq!(rolls, replies);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn new_code_replays_nothing_after_an_orderly_stop() {
    let (world, mut fleets) = cluster::<Two>(1).await;
    assert_eq!(sell(&fleets[0]).await, 2);
    deploy::<Three>(&world, &mut fleets, 0, false).await;
    assert_eq!(sell(&fleets[0]).await, 5);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_member_gets_a_snapshot_instead_of_the_commands_of_the_old_code() {
    let world = World::new(2).expecting(1).on_disk();
    let mut fleets = start_each([0], &|node| builder::<Two>(&world, node)).await;
    fleets[0].add_group::<Two>("g", 1).await.unwrap();
    sell(&fleets[0]).await;
    deploy::<Three>(&world, &mut fleets, 0, false).await;
    fleets.extend(start_each([1], &|node| builder::<Three>(&world, node)).await);
    fleets[0].set_replicas("g", 2).await.unwrap();
    assert_all_have::<Three>(&fleets, 2).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_that_contradicts_its_digest_stops_the_replica_and_keeps_the_data() {
    let (world, mut fleets) = cluster::<Two>(1).await;
    sell(&fleets[0]).await;
    sleep(COMPARED_WITHIN).await;
    crash(fleets.remove(0)).await;
    for _ in 0..2 {
        let error = refused(builder::<Three>(&world, 0)).await.to_string();
        assert!(error.contains("gives another value than this replica had"), "{error}");
    }
    let fleets = start_each([0], &|node| builder::<Two>(&world, node)).await;
    assert_eq!(sell(&fleets[0]).await, 4);
    assert_eq!(problems(&fleets).await, []);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn replicas_that_differ_are_reported_and_one_call_replaces_each() {
    let (world, mut fleets) = cluster::<Two>(3).await;
    for repairs_leader in [false, true] {
        let is_wanted = |node: &usize| (leader(&fleets[0], "g") == Some(world.name(*node))) == repairs_leader;
        let (wrong, total) = ((0..3).find(is_wanted).unwrap(), sell(&fleets[0]).await);
        // Otherwise, the new code might already run this sale.
        assert_all_have::<Two>(&fleets, total).await;
        deploy::<Three>(&world, &mut fleets, wrong, false).await;
        sell(&fleets[0]).await;
        assert_all_have::<Three>(&fleets[wrong..=wrong], total + 3).await;
        restart::<Two>(&world, &mut fleets, wrong, false).await;
        // Leaderships move for some seconds after a restart, and a new leader must compare the replicas again.
        assert!(timeout(Duration::from_secs(20), fleets[wrong].wait_safe()).await.is_err());
        let [problem] = &problems(&fleets).await[..] else { panic!("{:?}", problems(&fleets).await) };
        assert_eq!((problem.code, &*problem.subject, problem.is_critical), ("replicas_differ", "g", true));

        let unknown = fleets[wrong].replace_replica("g", "n9").await.unwrap_err();
        assert!(unknown.to_string().contains("name one of the other members"), "{unknown}");
        let kept = fleets[wrong].replace_replica("g", &world.name((wrong + 1) % 3)).await.unwrap().unwrap();
        assert!(kept.starts_with(world.directory(wrong)) && kept.metadata().unwrap().len() > 0);
        deploy::<Two>(&world, &mut fleets, wrong, true).await;
        assert_all_have::<Two>(&fleets, total + 2).await;
        assert_eq!(problems(&fleets).await, []);
    }
    crash(fleets.remove(2)).await;
    sleep(Duration::from_secs(5)).await;
    let silent = within("a refusal", fleets[0].replace_replica("g", "n2")).await.unwrap_err();
    assert!(silent.to_string().contains("n2 does not answer"), "{silent}");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_hash_map_is_reported_as_not_compared() {
    let (world, mut fleets) = cluster::<Unordered>(3).await;
    join_all((0..40).map(|_| sell(&fleets[0]))).await;
    sleep(COMPARED_WITHIN).await;
    for fleet in &fleets {
        let health = fleet.health().await;
        assert_eq!((&health.problems[..], &*health.not_compared["g"]), (&[][..], "it has a `HashMap`"));
    }
    deploy::<Unordered>(&world, &mut fleets, 0, true).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_reset_field_is_a_problem_and_an_older_program_is_not_ready_afterwards() {
    let (world, mut fleets) = cluster::<Two>(3).await;
    for node in 0..3 {
        sell(&fleets[2]).await;
        deploy::<Counted>(&world, &mut fleets, node, true).await;
        sleep(COMPARED_WITHIN).await;
    }
    assert_eq!(fleets[0].group::<Counted>("g").command(100).timeout(DEADLINE).await, Ok(8));
    sleep(COMPARED_WITHIN).await;
    let found = problems(&fleets).await;
    assert_eq!(Vec::from_iter(found.iter().map(|problem| problem.code)), ["field_reset"; 3], "{found:?}");
    assert!(found[0].message.contains("sales") && !found[0].is_critical, "{found:?}");

    shutdown_all(vec![fleets.remove(0)]).await;
    let error = refused(builder::<Two>(&world, 0)).await.to_string();
    assert!(error.contains("run the program that wrote it"), "{error}");
    shutdown_all(fleets).await;
}
