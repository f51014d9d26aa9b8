//! Tests of groups with members on several nodes, in a simulated network and in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleet_workers::errors::FleetWorkersError;
use fleet_workers::{
    AskError, Balance, Each, Failure, Group, Inbox, NotHappened, Ref, StopReason, Worker, WorkerContext, Workers,
};
use parking_lot::Mutex;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::rafted_value::messages;
use testkit::fleet::{self, address, shutdown_all};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

testkit::waits!(Duration::from_secs(60), interval_ms = 5);

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

messages! {
    pub struct Job {
        pub number: u64,
        pub takes_ms: u64,
    }

    /// The member that did the job, and its node.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct Done {
        pub node: String,
        pub member: String,
    }
}

/// The number of a job that fails on the first attempt and succeeds on the second.
const FAILS_ONCE: u64 = u64::MAX;

/// How many times each job was started, summed over all nodes.
type Begun = Arc<Mutex<BTreeMap<u64, u32>>>;

struct Runner {
    done: Done,
    begun: Begun,
}

struct Node(String);

impl Worker for Runner {
    const KIND: &'static str = "runner";
    type Args = ();
    type Message = Job;
    type Reply = Done;
    type State = ();

    async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        let done = Done { node: me.resource::<Node>()?.0.clone(), member: me.myself().to_string() };
        Ok(Self { done, begun: me.resource::<Begun>()?.clone() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            let times = {
                let mut begun = self.begun.lock();
                let times = begun.entry(received.message.number).or_default();
                *times += 1;
                *times
            };
            if received.message.number == FAILS_ONCE && times == 1 {
                return Err("the first one fails on it".into());
            }
            sleep(ms(received.message.takes_ms)).await;
            received.reply(self.done.clone());
        }
        Ok(())
    }
}

struct World {
    fleets: fleet::World,
    begun: Begun,
}

struct OnNode {
    fleet: Fleet,
    workers: Workers,
}

/// Returns a world with short, varying delays. The cluster is bootstrapped once `expect` nodes run.
pub fn simulated(expect: u32) -> fleet::World {
    let world = fleet::World::seeded(8, 7).expecting(expect);
    world.net().set_default_link(Link::with_delay(ms(1)..ms(3)));
    world
}

impl World {
    fn new(expect: u32) -> Self {
        Self { fleets: simulated(expect), begun: Begun::default() }
    }

    async fn workers(&self, fleet: &Fleet) -> Workers {
        let builder = Workers::builder().fleet(fleet).kind::<Runner>();
        builder.resource(Node(fleet.name().to_string())).resource(self.begun.clone()).start().await.unwrap()
    }

    async fn start(&self, nodes: Range<usize>) -> Vec<OnNode> {
        let mut fleets = Vec::new();
        for node in nodes {
            fleets.push(self.fleets.start(node).await);
        }
        let mut started = Vec::new();
        for fleet in fleets {
            within("ready", fleet.ready()).await.unwrap();
            let workers = self.workers(&fleet).await;
            started.push(OnNode { fleet, workers });
        }
        started
    }

    fn begun(&self, number: u64) -> u32 {
        self.begun.lock().get(&number).copied().unwrap_or(0)
    }
}

impl OnNode {
    fn runners(&self) -> Group<Runner> {
        self.workers.group("runners")
    }

    async fn make_group(&self, count: usize, balance: Balance) -> Group<Runner> {
        self.workers.make_group::<Runner>("runners").run((), count).balance(balance).await.unwrap()
    }

    async fn wait_for(&self, members: usize) {
        let runners = self.runners();
        eventually("all members are known", || runners.members().len() == members).await;
    }
}

async fn shutdown(nodes: Vec<OnNode>) {
    for node in &nodes {
        within("workers end", node.workers.shutdown().into_future()).await;
    }
    shutdown_all(nodes.into_iter().map(|node| node.fleet).collect()).await;
}

fn job(number: u64) -> Job {
    Job { number, takes_ms: 0 }
}

/// Sends jobs one after another, and returns how many each node got. Sleeps between jobs so that virtual time advances.
/// Otherwise a node that reported itself as busy would never send its next load report.
async fn spread(group: &Group<Runner>, jobs: u64) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for number in 0..jobs {
        sleep(ms(5)).await;
        *counts.entry(group.ask_one(job(number)).await.unwrap().node).or_default() += 1;
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn all_nodes_see_the_same_group() {
    let world = World::new(3);
    let mut nodes = world.start(0..3).await;
    // This request comes before any node has made the group.
    let early = tokio::spawn(nodes[0].runners().ask_one(job(0)).into_future());
    sleep(ms(300)).await;
    let made = Instant::now();
    nodes[1].make_group(4, Balance::default()).await;
    assert_eq!(within("an answer", early).await.unwrap().unwrap().node, "n1");
    assert!(made.elapsed() < ms(200), "{:?}", made.elapsed());
    nodes[2].make_group(4, Balance::default()).await;
    nodes.extend(world.start(3..4).await);
    for node in &nodes {
        node.wait_for(8).await;
        let runners = node.runners();
        let [group] = &node.workers.overview().groups[..] else { panic!("expected exactly one group") };
        assert_eq!((group.load.members + group.elsewhere, runners.members().len()), (8, 8));
        let counts = spread(&node.runners(), 200).await;
        assert!(counts.len() == 2 && counts.values().all(|count| *count > 20), "{counts:?}");
        let all = node.runners().ask_everyone(&job(1)).await;
        let members: BTreeSet<Done> = all.iter().map(|(_, done)| done.clone().unwrap()).collect();
        let names: BTreeSet<String> = all.iter().map(|(member, _)| member.to_string()).collect();
        assert_eq!((all.len(), members.len(), names.len()), (8, 8, 8));
    }
    // Members that are added later get their share.
    nodes[3].make_group(8, Balance::default()).await;
    nodes[0].wait_for(16).await;
    assert!(spread(&nodes[0].runners(), 300).await["n3"] > 50);
    let before = world.begun(7);
    let told = nodes[0].runners().tell_everyone(&job(7)).await;
    assert!(told.len() == 16 && told.iter().all(|(_, told)| told.is_ok()));
    eventually("all members have started the job", || world.begun(7) == before + 16).await;
    nodes[0].runners().tell_one(job(1_000)).timeout(Duration::MAX).await.unwrap();
    nodes[0].runners().try_tell_one(job(1_001)).unwrap();
    eventually("the jobs have started", || world.begun(1_000) + world.begun(1_001) == 2).await;
    shutdown(nodes).await;
}

/// The node joins the cluster before it creates its `Workers`, so it misses the other nodes' reports of their groups.
#[tokio::test(start_paused = true)]
async fn a_node_that_makes_its_workers_late_learns_all_groups_immediately() {
    let world = World::new(3);
    let mut nodes = world.start(0..3).await;
    nodes[1].make_group(4, Balance::default()).await;
    let fleet = world.fleets.start(3).await;
    within("ready", fleet.ready()).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let workers = world.workers(&fleet).await;
    nodes.push(OnNode { fleet, workers });
    let began = Instant::now();
    nodes[3].wait_for(4).await;
    assert!(began.elapsed() < ms(500), "{:?}", began.elapsed());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn busy_nodes_get_less_and_a_group_without_members_is_empty() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    let (one, other) =
        (nodes[1].make_group(4, Balance::default()).await, nodes[2].make_group(4, Balance::default()).await);
    nodes[0].wait_for(8).await;
    let busy: Vec<_> = one.members().into_iter().filter(|member| !member.to_string().contains(" on ")).collect();
    for member in &busy {
        member.tell(Job { number: 0, takes_ms: 10_000 }).await.unwrap();
    }
    sleep(ms(200)).await;
    assert_eq!(spread(&nodes[0].runners(), 100).await, [("n2".to_owned(), 100)].into());
    let began = Instant::now();
    one.resize(0).await.unwrap();
    other.resize(0).await.unwrap();
    assert!(began.elapsed() > ms(1_000), "members finish their current messages");
    nodes[0].wait_for(0).await;
    let began = Instant::now();
    let empty = nodes[0].runners().ask_one(job(0)).await;
    assert_eq!((empty, began.elapsed()), (Err(AskError::NotHappened(NotHappened::Empty)), ms(0)));
    assert!(nodes[0].runners().ask_everyone(&job(0)).await.is_empty());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn tell_everyone_does_not_wait_and_reaches_unreported_members() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    sleep(ms(500)).await;
    let began = Instant::now();
    assert!(nodes[0].runners().tell_everyone(&job(1)).await.is_empty());
    assert!(began.elapsed() < ms(50), "{:?}", began.elapsed());
    // The nodes report their groups ten times a second, so the first node does not know most of these new groups yet.
    let mut unknown = 0;
    for number in 2..7 {
        let name = format!("runners {number}");
        nodes[1].workers.make_group::<Runner>(&name).run((), 1).await.unwrap();
        let group = nodes[0].workers.group::<Runner>(&name);
        unknown += usize::from(group.members().is_empty());
        let told = group.tell_everyone(&job(number)).await;
        assert!(told.len() == 1 && told[0].1.is_ok(), "{name}: {}", told.len());
        eventually("the job has started", || world.begun(number) == 1).await;
    }
    assert!(unknown > 0);
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_spreads_over_all_nodes_before_they_report_their_load() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    for node in &nodes {
        node.make_group(10, Balance::default()).await;
    }
    nodes[0].wait_for(30).await;
    let runners = nodes[0].runners();
    let asked: JoinSet<_> =
        (0..300).map(|number| runners.ask_one(Job { number, takes_ms: 50 }).into_future()).collect();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for done in within("all answers", asked.join_all()).await {
        *counts.entry(done.unwrap().node).or_default() += 1;
    }
    assert!(counts.values().all(|count| (70..130).contains(count)), "{counts:?}");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeatable_request_is_retried_after_a_failure_on_another_node() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    nodes[1].make_group(2, Balance::default()).await;
    nodes[0].wait_for(2).await;
    let asked = nodes[0].runners().ask_one(job(FAILS_ONCE)).repeatable().into_future();
    assert_eq!(within("an answer", asked).await.unwrap().node, "n1");
    assert_eq!(world.begun(FAILS_ONCE), 2);
    let began = Instant::now();
    let slow = nodes[0].runners().ask_one(Job { number: 1, takes_ms: 5_000 }).repeatable().timeout(ms(1_000));
    assert!(matches!(slow.await, Err(AskError::Unknown(_))));
    assert!(began.elapsed() < ms(1_100), "all attempts share one timeout: {:?}", began.elapsed());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_group_and_for_its_reply_share_one_timeout() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    let (began, slow) = (Instant::now(), Job { number: 1, takes_ms: 5_000 });
    let asking = tokio::spawn(nodes[0].runners().ask_one(slow).timeout(ms(1_000)).into_future());
    sleep(ms(500)).await;
    nodes[1].make_group(1, Balance::default()).await;
    let answer = within("an answer", asking).await.unwrap();
    assert!(matches!(answer, Err(AskError::Unknown(_))), "{answer:?}");
    assert!(began.elapsed() < ms(1_100), "{:?}", began.elapsed());
    shutdown(nodes).await;
}

/// A group does not count as empty if all its members are on a node that has stopped responding.
#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_silent_node_that_has_the_members() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    nodes[1].make_group(2, Balance::default()).await;
    nodes[0].wait_for(2).await;
    world.fleets.net().cut(address(0), address(1));
    sleep(ms(600)).await;
    let began = Instant::now();
    let unreachable = nodes[0].runners().ask_one(job(1)).timeout(ms(300)).await;
    assert!(matches!(unreachable, Err(AskError::NotHappened(NotHappened::Unreachable(_)))), "{unreachable:?}");
    assert!(began.elapsed() >= ms(300) && nodes[0].runners().try_tell_one(job(1)).is_err());
    let asking = tokio::spawn(nodes[0].runners().ask_one(job(2)).timeout(Duration::from_secs(20)).into_future());
    sleep(ms(200)).await;
    world.fleets.net().heal(address(0), address(1));
    assert_eq!(within("an answer", asking).await.unwrap().unwrap().node, "n1");
    assert_eq!((world.begun(1), world.begun(2)), (0, 1));
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_balance_of_a_group_applies_over_nodes() {
    let world = World::new(3);
    let nodes = world.start(0..3).await;
    for node in &nodes[..2] {
        node.make_group(3, Balance::Near).await;
    }
    nodes[2].wait_for(6).await;
    nodes[0].wait_for(6).await;
    assert_eq!(spread(&nodes[0].runners(), 50).await, [("n0".to_owned(), 50)].into());
    assert_eq!(spread(&nodes[2].runners(), 50).await.len(), 2, "n2 has no members, so it uses both other nodes");
    for node in &nodes[..2] {
        let keyed = node.workers.make_group::<Runner>("keyed").run((), 3).by_key(|job| &job.number);
        keyed.await.unwrap();
    }
    let keyed: Vec<Group<Runner>> = nodes.iter().map(|node| node.workers.group("keyed")).collect();
    for group in &keyed {
        eventually("all members are known", || group.members().len() == 6).await;
    }
    let mut used = BTreeSet::new();
    for key in 0..60 {
        let mut by = BTreeSet::new();
        for _ in 0..2 {
            for group in &keyed {
                by.insert(group.ask_one(job(key)).await.unwrap());
            }
        }
        assert_eq!(by.len(), 1, "key {key}: {by:?}");
        used.extend(by);
    }
    assert_eq!(used.len(), 6, "each member gets some keys");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_on_another_node_can_be_asked_watched_and_ended() {
    let world = World::new(2);
    let nodes = world.start(0..2).await;
    nodes[1].make_group(3, Balance::default()).await;
    nodes[0].wait_for(3).await;
    let members: Vec<Ref<Runner>> = nodes[0].runners().members();
    let mut done = BTreeSet::new();
    for member in &members {
        let first = member.ask(job(1)).await.unwrap();
        assert_eq!(member.ask(job(2)).await.unwrap(), first, "a reference always reaches the same member");
        member.tell(job(3)).await.unwrap();
        member.try_tell(job(3)).unwrap();
        done.insert(first);
    }
    eventually("the jobs have started", || world.begun(3) == 6).await;
    assert!(done.len() == 3 && !members[0].is_gone());
    let watching = tokio::spawn({
        let member = members[0].clone();
        async move { member.ended().await }
    });
    sleep(Duration::from_secs(30)).await;
    assert!(!watching.is_finished());
    within("the member stops", members[0].stop()).await;
    within("the watcher is notified", watching).await.unwrap();
    eventually("the member is no longer listed", || members[0].is_gone()).await;
    assert_eq!(members[0].ask(job(4)).await, Err(AskError::NotHappened(NotHappened::NoWorker)));
    // The refused job has never started, and it does not start when the node shuts down either.
    world.fleets.net().crash(address(1));
    let OnNode { fleet, workers } = { nodes }.remove(1);
    drop((fleet.shutdown().await, workers));
    assert_eq!(world.begun(4), 0);
}

#[tokio::test(start_paused = true)]
async fn each_side_of_a_partition_reaches_its_members_and_names_the_others() {
    let world = World::new(4);
    let nodes = world.start(0..4).await;
    for node in &nodes {
        node.make_group(2, Balance::default()).await;
    }
    for node in &nodes {
        node.wait_for(8).await;
    }
    world.fleets.net().partition(&[&[address(0)], &[address(1), address(2), address(3)]]);
    sleep(ms(600)).await;
    // Node 0 does not consider the other nodes dead yet, so the result still includes their members.
    let all = nodes[0].runners().ask_everyone(&job(1)).timeout(ms(500)).await;
    let failed = all.iter().filter(|(_, done)| matches!(done, Err(AskError::NotHappened(NotHappened::Unreachable(_)))));
    assert_eq!((all.len(), failed.count()), (8, 6));
    for node in &nodes {
        let counts = spread(&node.runners(), 100).await;
        assert_eq!(counts.contains_key("n0"), node.fleet.name().as_str() == "n0", "{counts:?}");
    }
    nodes[0].wait_for(2).await;
    nodes[1].wait_for(6).await;
    world.fleets.net().heal_all();
    for node in &nodes {
        node.wait_for(8).await;
        assert_eq!(node.runners().ask_everyone(&job(2)).await.iter().filter(|(_, done)| done.is_ok()).count(), 8);
    }
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_that_is_drained_or_shut_down_answers_all_requests() {
    let world = World::new(3);
    let mut nodes = world.start(0..4).await;
    for node in &nodes {
        node.make_group(4, Balance::default()).await;
    }
    nodes[0].wait_for(16).await;
    let runners = nodes[0].runners();
    let asking = tokio::spawn(async move {
        let mut asked = JoinSet::new();
        for number in 0..4_000 {
            let request = runners.ask_one(Job { number, takes_ms: 5 }).into_future();
            asked.spawn(request);
            sleep(ms(1)).await;
        }
        asked.join_all().await
    });
    sleep(ms(500)).await;
    within("drained", nodes[0].fleet.drain("n3")).await.unwrap();
    let leaving = nodes.remove(2);
    within("shutdown", leaving.fleet.shutdown()).await;
    let answers = within("all answers", asking).await.unwrap();
    let failed: Vec<_> = answers.iter().filter(|answer| answer.is_err()).collect();
    assert!(failed.is_empty(), "{} of {}: {:?}", failed.len(), answers.len(), failed[0]);
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_the_end_of_a_member_does_not_keep_its_node_from_leaving() {
    let world = World::new(3);
    let mut nodes = world.start(0..4).await;
    nodes[3].make_group(1, Balance::default()).await;
    nodes[0].wait_for(1).await;
    let member = nodes[0].runners().members().remove(0);
    let watching = tokio::spawn(async move { member.ended().await });
    sleep(ms(100)).await;
    within("drained", nodes[0].fleet.drain("n3")).await.unwrap();
    within("shutdown", nodes.remove(3).fleet.shutdown()).await;
    watching.abort();
    shutdown(nodes).await;
}

/// Sends requests from all nodes while nodes crash and return, connections are cut, and packets are lost.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn requests_that_did_not_happen_never_ran_and_answered_ones_ran_once() {
    let world = World::new(4);
    let mut nodes = world.start(0..4).await;
    for node in &nodes {
        node.make_group(3, Balance::default()).await;
    }
    nodes[0].wait_for(12).await;
    world.fleets.net().set_default_link(Link::with_delay(ms(1)..ms(5)).with_loss(0.02));
    let mut asked = JoinSet::new();
    let mut number = 0;
    let mut ask = |nodes: &[OnNode], for_ms: u64| {
        for at in 0..for_ms {
            for node in nodes {
                number += 1;
                let (runners, number) = (node.runners(), number);
                asked.spawn(async move {
                    sleep(ms(at)).await;
                    let request = runners.ask_one(Job { number, takes_ms: number % 7 });
                    (number, request.timeout(ms(200 + number % 2_000)).await)
                });
            }
        }
    };
    for round in 0..3 {
        ask(&nodes, 1_000);
        sleep(ms(300)).await;
        world.fleets.net().partition(&[&[address(round)], &[address((round + 1) % 3), address(3)]]);
        sleep(ms(900)).await;
        world.fleets.net().heal_all();
        ask(&nodes, 1_000);
        sleep(ms(200)).await;
        // As in a crash, nothing is handed over. The callers on this node end with it.
        world.fleets.net().crash(address(3));
        let crashed = nodes.remove(3);
        crashed.workers.shutdown().grace(ms(0)).await;
        crashed.fleet.shutdown().await;
        drop(crashed);
        nodes.extend(world.start(3..4).await);
        nodes[3].make_group(3, Balance::default()).await;
    }
    let outcomes = within("all outcomes", asked.join_all()).await;
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (number, outcome) in outcomes {
        let begun = world.begun(number);
        let kind = match &outcome {
            Ok(_) => "answered",
            Err(AskError::NotHappened(_)) => "did not happen",
            Err(AskError::Unknown(_)) => "unknown",
            Err(_) => "failed",
        };
        *counts.entry(kind).or_default() += 1;
        let allowed = match kind {
            "answered" => 1..=1,
            "did not happen" => 0..=0,
            _ => 0..=1,
        };
        assert!(allowed.contains(&begun), "job {number} was begun {begun} times: {outcome:?}");
    }
    assert!(counts["answered"] > 10_000 && counts.contains_key("unknown"), "{counts:?}");
    shutdown(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn concurrent_requests_over_real_sockets_run_once() {
    const CALLERS: u64 = 64;
    const EACH: u64 = 200;
    let world = World { fleets: fleet::World::real(3), begun: Begun::default() };
    let (mut nodes, begun) = (Vec::new(), &world.begun);
    for node in 0..3 {
        let fleet = world.fleets.start(node).await;
        nodes.push(OnNode { workers: world.workers(&fleet).await, fleet });
    }
    for node in &nodes {
        within("ready", node.fleet.ready()).await.unwrap();
        node.make_group(4, Balance::default()).await;
    }
    for node in &nodes {
        node.wait_for(12).await;
    }
    let mut asking = JoinSet::new();
    for caller in 0..CALLERS {
        let runners = nodes[caller as usize % 3].runners();
        asking.spawn(async move {
            let mut by = BTreeSet::new();
            for number in caller * EACH..(caller + 1) * EACH {
                by.insert(runners.ask_one(job(number)).await.unwrap().node);
            }
            by
        });
    }
    let by: BTreeSet<String> = within("all answers", asking.join_all()).await.into_iter().flatten().collect();
    assert_eq!(by.len(), 3);
    assert!((0..CALLERS * EACH).all(|number| begun.lock().get(&number) == Some(&1)), "each job ran once");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn two_kinds_of_one_name_are_refused() {
    let world = World::new(1);
    let fleet = world.fleets.start(0).await;
    within("ready", fleet.ready()).await.unwrap();
    let builder = || Workers::builder().fleet(&fleet).kind::<Each<String, String>>();
    let refused = builder().kind::<Each<u64, u64>>().start().await.unwrap_err();
    assert!(matches!(&refused, FleetWorkersError::SameKind { kind, .. } if kind == "each"), "{refused}");
    let workers = builder().kind_as::<Each<u64, u64>>("numbers").start().await.unwrap();
    assert!(matches!(builder().start().await, Err(FleetWorkersError::Mailbox(_))), "only one Workers per node");
    let doubles = workers.make_pool("doubles", 2, |number: u64| async move { number * 2 }).await.unwrap();
    assert_eq!(doubles.ask_one(21).await, Ok(42));
    workers.shutdown().await;
    fleet.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_the_end_of_a_member_ends_with_its_node() {
    let world = World::new(3);
    let mut nodes = world.start(0..3).await;
    nodes[2].make_group(1, Balance::default()).await;
    nodes[0].wait_for(1).await;
    let member = nodes[0].runners().members().remove(0);
    let watching = tokio::spawn({
        let member = member.clone();
        async move { member.ended().await }
    });
    sleep(ms(100)).await;
    world.fleets.net().crash(address(2));
    assert_eq!(within("the member counts as ended", watching).await.unwrap(), StopReason::Unreachable);
    within("the member counts as ended", member.stop()).await;
    drop(nodes.remove(2));
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn pending_calls_of_ended_do_not_delay_messages() {
    let world = World::new(2);
    let nodes = world.start(0..2).await;
    nodes[1].make_group(1, Balance::default()).await;
    nodes[0].wait_for(1).await;
    let member = nodes[0].runners().members().remove(0);
    let mut watching = JoinSet::new();
    for _ in 0..17_000 {
        let member = member.clone();
        watching.spawn(async move { member.ended().await });
    }
    sleep(ms(200)).await;
    // Each call of `ended` above is a request that stays pending on the other node for ten seconds. The next request
    // must not wait behind them.
    let asked = nodes[0].runners().ask_one(job(1)).timeout(Duration::from_secs(5)).await;
    assert!(asked.is_ok(), "{asked:?}");
    watching.shutdown().await;
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_oversized_message_goes_to_a_local_member_or_is_refused_immediately() {
    const TOO_LONG: usize = 9 << 20;
    let world = World::new(2);
    let fleets = [world.fleets.start(0).await, world.fleets.start(1).await];
    let mut workers = Vec::new();
    for fleet in &fleets {
        within("ready", fleet.ready()).await.unwrap();
        workers.push(Workers::builder().fleet(fleet).kind::<Each<String, u64>>().start().await.unwrap());
    }
    let length = |text: String| async move { text.len() as u64 };
    workers[1].make_pool("lengths", 2, length).await.unwrap();
    let lengths = workers[0].group::<Each<String, u64>>("lengths");
    assert_eq!(lengths.ask_one("abc".to_owned()).await, Ok(3));
    let begun = Instant::now();
    let refused = lengths.ask_one("a".repeat(TOO_LONG)).timeout(Duration::from_secs(20)).await;
    let says_both = |why: &str| why.contains(" has 94") && why.contains("at most ");
    assert!(
        matches!(&refused, Err(AskError::NotHappened(NotHappened::Unreachable(why))) if says_both(why)),
        "{refused:?}"
    );
    assert!(begun.elapsed() < ms(10), "{:?}", begun.elapsed());
    workers[0].make_pool("lengths", 2, length).await.unwrap();
    eventually("all members are known", || lengths.members().len() == 4).await;
    for _ in 0..8 {
        assert_eq!(lengths.ask_one("a".repeat(TOO_LONG)).await, Ok(TOO_LONG as u64));
    }
    for (fleet, workers) in fleets.iter().zip(&workers) {
        workers.shutdown().await;
        fleet.shutdown().await;
    }
}
