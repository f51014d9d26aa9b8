//! Checks that messages arrive in order and at most once, and that every call gets its own answer. The test uses a
//! simulated network with all kinds of faults, and repeats with many random seeds. A *run* is the test with one seed.
//!
//! Three nodes constantly send to each other. They send numbered messages with every send method, and make calls with
//! unique tokens. Meanwhile, links are cut, connections are dropped, and nodes crash, restart, or are removed and added
//! again. The [`Ledger`] records which message was sent over which connection, and checks each message and each answer
//! on arrival.
//!
//! The environment variable `BATCHED_COMM_SEEDS` selects the seeds, either as a count (`1000`) or as a range
//! (`17..18`). A seed always causes the same faults, but the order of other events varies. So you may have to repeat a
//! seed several times to reproduce a failure.

mod ledger;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::error::SendError;
use batched_comm::test_net::{Link, TestNet};
use batched_comm::{Address, Batching, CallError, Compression, Endpoint, EndpointConfig, Identity, PeerState};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use ledger::{Ended, Lane, Ledger, Pair};

const NAMES: [&str; 3] = ["a", "b", "c"];
const SEEDS: Range<u64> = 0..10;
const LONG_SEEDS: Range<u64> = 10..50;
/// The number of faults in one run.
const FAULTS: u32 = 12;
/// The number of tasks that make calls from each node to each other node. Each task makes one call at a time.
const CALLERS: u64 = 2;
/// How long a call may exceed its timeout, because timers are not exact.
const LATE: Duration = Duration::from_millis(10);
/// After all links are restored, every node must be able to call every other one within this time.
const RECOVERY: Duration = Duration::from_secs(10);
/// The maximum duration of a run, in virtual time.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// The queue limits that nodes choose from. They are small, so that senders have to wait.
const MAX_QUEUED_BYTES: [usize; 2] = [4 * 1024, 32 * 1024];
/// The batch delays that nodes choose from. With a delay, a connection can end while messages are still queued.
const MAX_WAITS: [Duration; 3] = [Duration::ZERO, Duration::ZERO, Duration::from_millis(15)];
const COMPRESSIONS: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Zstd];
/// The delay of a slow link. Messages on such a link arrive long after their connection has been replaced.
const SLOW: Duration = Duration::from_millis(400);
/// This capacity exceeds the number of messages in a run, so mailboxes never drop a message.
const MAILBOX_CAPACITY: usize = 1_000_000;
const MESSAGE: u32 = 1;
const CALL: u32 = 2;

fn seeds() -> Range<u64> {
    let Ok(given) = std::env::var("BATCHED_COMM_SEEDS") else { return SEEDS };
    let number = |text: &str| text.parse().expect("BATCHED_COMM_SEEDS must be a number or a range like 17..18");
    match given.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => 0..number(&given),
    }
}

#[test]
fn nothing_comes_twice_or_out_of_order_and_every_answer_is_its_calls_own() {
    run_all(seeds());
}

#[test]
#[ignore = "long"]
fn heavy_nothing_comes_twice_or_out_of_order_by_many_seeds() {
    run_all(LONG_SEEDS);
}

fn run_all(seeds: Range<u64>) {
    let count = seeds.end.saturating_sub(seeds.start);
    let ca = Identity::in_memory_ca().unwrap();
    let identities = NAMES.map(|name| ca.issue(name).unwrap());
    let mut totals = ledger::Totals::default();
    let next_seed = Mutex::new(seeds);
    let work = || {
        let mut totals = ledger::Totals::default();
        loop {
            // Each thread takes the next seed, until none is left.
            let Some(seed) = next_seed.lock().next() else { return totals };
            totals.add(&run_alone(seed, &identities));
        }
    };
    std::thread::scope(|scope| {
        let count = std::thread::available_parallelism().map_or(1, |count| count.get());
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            totals.add(&thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    println!("{totals:?}");
    // The test proves nothing if there are no faults, or if no messages arrive.
    assert!(totals.received > totals.sent / 4, "{totals:?}");
    assert!(totals.sent > totals.received, "{totals:?}");
    assert!(totals.answered > totals.calls / 4, "{totals:?}");
    if count >= LONG_SEEDS.end - LONG_SEEDS.start {
        for (outcome, count) in [("lost", totals.lost), ("not sent", totals.not_sent), ("late", totals.timeouts)] {
            assert!(count > 0, "no call was {outcome}: {totals:?}");
        }
    }
}

/// Runs one seed on its own runtime, in virtual time.
fn run_alone(seed: u64, identities: &[Identity; 3]) -> ledger::Totals {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let run = timeout(RUN_TIMEOUT, run(seed, identities)).await;
        run.unwrap_or_else(|_| panic!("seed {seed}: the run does not end"))
    })
}

/// The state of one run.
struct World {
    seed: u64,
    net: TestNet,
    identities: [Identity; 3],
    ledger: Mutex<Ledger>,
}

/// A started node with its tasks.
struct Node {
    endpoint: Endpoint,
    tasks: JoinSet<()>,
}

async fn run(seed: u64, identities: &[Identity; 3]) -> ledger::Totals {
    let world =
        Arc::new(World { seed, net: TestNet::new(seed), identities: identities.clone(), ledger: Mutex::default() });
    let mut random = StdRng::seed_from_u64(seed);
    world.net.set_default_link(some_link(&mut random));
    let (mut nodes, mut crashed) = (Vec::new(), Vec::new());
    for node in 0..NAMES.len() {
        nodes.push(start(&world, node, 0).await);
    }
    for step in 0..FAULTS {
        sleep(Duration::from_millis(random.random_range(5..400))).await;
        fault(&world, &mut random, &mut nodes, &mut crashed, step + 1).await;
        world.check();
    }
    world.net.heal_all();
    world.net.set_default_link(Link::default());
    wait_for_recovery(&world).await;
    for start in &mut nodes {
        start.endpoint.shutdown().await;
        start.tasks.shutdown().await;
    }
    world.check();
    world.ledger.lock().totals()
}

impl World {
    fn check(&self) {
        let violations = &self.ledger.lock().violations;
        assert!(violations.is_empty(), "seed {}: {violations:#?}", self.seed);
    }
}

fn address_of(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8 + 1], 1))
}

fn to(node: usize, mailbox: &str) -> Address {
    Address::new(&NAMES[node].parse().unwrap(), mailbox).unwrap()
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NAMES.len()).filter(move |other| *other != node)
}

fn some_link(random: &mut StdRng) -> Link {
    let ms = Duration::from_millis;
    let link = match random.random_range(0..3) {
        0 => Link::default(),
        1 => Link::with_delay(ms(1)..ms(random.random_range(5..60))),
        _ => Link::with_delay(ms(1)..ms(10)).with_loss(random.random_range(0.0..0.15)),
    };
    link.with_duplicates(if random.random_bool(0.3) { 0.05 } else { 0.0 })
}

/// Injects a random fault, or repairs the network.
async fn fault(world: &Arc<World>, random: &mut StdRng, nodes: &mut [Node], crashed: &mut Vec<Node>, generation: u32) {
    let node = random.random_range(0..NAMES.len());
    let other = (node + random.random_range(1..NAMES.len())) % NAMES.len();
    let (here, there) = (address_of(node), address_of(other));
    let kind = random.random_range(0..16);
    match kind {
        0..=3 => world.net.drop_connections(here, there),
        4 => world.net.cut(here, there),
        5 => world.net.cut_one_way(here, there),
        6..=7 => world.net.heal_all(),
        8 => {
            let [x, y, z] = [0, 1, 2].map(address_of);
            world.net.partition(&[&[x], &[y, z]]);
        }
        9 => world.net.set_default_link(some_link(random)),
        10 => world.net.set_link(here, there, some_link(random)),
        11 => {
            world.ledger.lock().begin_epoch(Pair { from: node, to: other });
            nodes[node].endpoint.remove_peer(&NAMES[other].parse().unwrap());
            if random.random_bool(0.5) {
                sleep(Duration::from_millis(random.random_range(0..50))).await;
            }
            nodes[node].endpoint.set_peer(&NAMES[other].parse().unwrap(), vec![there]);
        }
        12 => {
            nodes[node].endpoint.shutdown().await;
            nodes[node].tasks.shutdown().await;
            nodes[node] = start(world, node, generation).await;
        }
        13 | 15 => {
            if kind == 15 {
                // Delay the node's last messages, so that they arrive after its first messages following the restart.
                world.net.set_link(here, there, Link::with_delay(SLOW..SLOW));
                sleep(Duration::from_millis(100)).await;
                world.net.set_link(here, there, Link::default());
            }
            world.net.crash(here);
            nodes[node].tasks.shutdown().await;
            nodes[node] = start(world, node, generation).await;
        }
        14 => {
            world.net.crash(here);
            // Let the handlers process the messages that have already arrived.
            sleep(Duration::from_millis(1)).await;
            let new = start(world, node, generation).await;
            // The old instance of the node keeps running beside the new one, but nothing that it sends arrives.
            crashed.push(std::mem::replace(&mut nodes[node], new));
        }
        _ => unreachable!("there are sixteen kinds of faults"),
    }
}

/// Starts a node. `generation` distinguishes its messages from those that it sent before a restart.
async fn start(world: &Arc<World>, node: usize, generation: u32) -> Node {
    let mut random = random_of(world, Pair { from: node, to: node }, generation, 14);
    let max_queued_bytes = MAX_QUEUED_BYTES[random.random_range(0..MAX_QUEUED_BYTES.len())];
    let max_wait = MAX_WAITS[random.random_range(0..MAX_WAITS.len())];
    let compression = COMPRESSIONS[random.random_range(0..COMPRESSIONS.len())];
    let batching = Batching::default().with_max_wait(max_wait).unwrap();
    // `with_compression` refuses zstd if the crate is built without support for it.
    let batching = batching.with_compression(compression).unwrap_or(batching);
    let config = EndpointConfig::new().with_max_queued_bytes(max_queued_bytes).unwrap().with_batching(batching);
    let identity = world.identities[node].clone();
    let endpoint = Endpoint::bind_in(&world.net, address_of(node), identity, config).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(receive(world.clone(), node, endpoint.mailbox("in", MAILBOX_CAPACITY).unwrap()));
    tasks.spawn(serve(world.clone(), node, generation, endpoint.mailbox("echo", MAILBOX_CAPACITY).unwrap()));
    for other in others(node) {
        let pair = Pair { from: node, to: other };
        world.ledger.lock().begin_epoch(pair);
        endpoint.set_peer(&NAMES[other].parse().unwrap(), vec![address_of(other)]);
        tasks.spawn(send(world.clone(), endpoint.clone(), pair, generation));
        for caller in 0..CALLERS {
            tasks.spawn(call(world.clone(), endpoint.clone(), pair, generation, caller));
        }
    }
    Node { endpoint, tasks }
}

/// Returns the random number generator for one task.
fn random_of(world: &World, pair: Pair, generation: u32, task: u64) -> StdRng {
    let pair = (pair.from * NAMES.len() + pair.to) as u64;
    StdRng::seed_from_u64(world.seed << 24 | u64::from(generation) << 8 | pair << 4 | task)
}

/// Returns the state of the current connection from `pair.from` to `pair.to`.
fn lane(world: &World, endpoint: &Endpoint, pair: Pair) -> Lane {
    let epoch = world.ledger.lock().epoch(pair);
    let status = endpoint.peers().into_iter().find(|peer| peer.name.as_str() == NAMES[pair.to]);
    let connections = status.as_ref().map_or(0, |peer| peer.traffic.connections);
    let dropped = status.as_ref().map_or(0, |peer| peer.traffic.messages_dropped) + endpoint.dropped_casts();
    let is_up = status.is_some_and(|peer| matches!(peer.state, PeerState::Up { .. } | PeerState::Suspect { .. }));
    Lane { epoch, connections, is_up, dropped }
}

fn body(numbers: [u64; 2], bytes: usize) -> Vec<u8> {
    let mut body = numbers.map(u64::to_le_bytes).concat();
    body.resize(body.len() + bytes, 0x5a);
    body
}

fn numbers(body: &[u8]) -> [u64; 2] {
    let number = |at: usize| u64::from_le_bytes(body[at..at + 8].try_into().unwrap());
    [number(0), number(8)]
}

/// Sends numbered messages forever, each with a randomly chosen send method.
async fn send(world: Arc<World>, endpoint: Endpoint, pair: Pair, generation: u32) {
    let mut random = random_of(&world, pair, generation, 0);
    let to = to(pair.to, "in");
    for number in 0.. {
        let bytes = if random.random_bool(0.1) { random.random_range(0..20_000) } else { 16 };
        let body = body([generation.into(), number], bytes);
        world.ledger.lock().attempt(pair, generation, number);
        // Whether the endpoint accepted the message. No other task runs between the send and the call of `lane` below,
        // so `lane` returns the connection that carries the message.
        let taken = match random.random_range(0..4) {
            0 => {
                let before = lane(&world, &endpoint, pair);
                endpoint.cast_bytes(&to, MESSAGE, &body);
                before.is_up && lane(&world, &endpoint, pair).dropped == before.dropped
            }
            1 => endpoint.try_send_bytes(&to, MESSAGE, &body).is_ok(),
            2 => endpoint.send_bytes(&to, MESSAGE, &body).await.is_ok(),
            _ => {
                let cancel_after = Duration::from_millis(random.random_range(0..20));
                // If the future is dropped while it waits, the message was not accepted.
                timeout(cancel_after, endpoint.send_bytes(&to, MESSAGE, &body)).await.is_ok_and(|sent| sent.is_ok())
            }
        };
        let lane = lane(&world, &endpoint, pair);
        world.ledger.lock().sent(pair, generation, number, taken.then_some(lane));
        // Pause only sometimes, so that several messages often share a batch.
        if random.random_bool(0.4) {
            sleep(Duration::from_millis(random.random_range(0..100))).await;
        }
        tokio::task::consume_budget().await;
    }
}

async fn receive(world: Arc<World>, node: usize, mut mailbox: batched_comm::Mailbox) {
    while let Some(incoming) = mailbox.recv().await {
        let from = NAMES.iter().position(|name| *name == incoming.from.as_str()).unwrap();
        let [generation, number] = numbers(incoming.body());
        let pair = Pair { from, to: node };
        world.ledger.lock().received(pair, generation as u32, number);
    }
}

/// Makes calls forever, one at a time. Each call has a unique token.
async fn call(world: Arc<World>, endpoint: Endpoint, pair: Pair, generation: u32, caller: u64) {
    let mut random = random_of(&world, pair, generation, 1 + caller);
    let to = to(pair.to, "echo");
    loop {
        let token = world.ledger.lock().begin_call(pair);
        let within = Duration::from_millis(random.random_range(20..1500));
        let bytes = if random.random_bool(0.1) { random.random_range(0..10_000) } else { 0 };
        let before = lane(&world, &endpoint, pair);
        let begun = Instant::now();
        let request = body([token, 0], bytes);
        let calling = endpoint.call_bytes(&to, CALL, &request, within);
        let ended = if random.random_bool(0.1) {
            // Cancel the call if it takes longer than a random time. The caller then does not learn the outcome.
            let cancel_after = Duration::from_millis(random.random_range(0..100));
            match timeout(cancel_after, calling).await {
                Ok(answer) => classify(answer, token),
                Err(_) => Ended::Cancelled,
            }
        } else {
            classify(calling.await, token)
        };
        let took = begun.elapsed();
        let after = lane(&world, &endpoint, pair);
        let connection_changed = !before.is_up || !after.is_up || !before.is_same(&after);
        world.check_call(pair, token, ended, within, took, connection_changed);
        sleep(Duration::from_millis(random.random_range(0..80))).await;
    }
}

fn classify(answer: Result<batched_comm::Body, CallError>, token: u64) -> Ended {
    match answer {
        Ok(body) => match numbers(&body) {
            [of, server] if of == token => Ended::Answered { server },
            [of, _] => Ended::WrongAnswer { of },
        },
        Err(CallError::NotSent(SendError::MailboxFull { .. })) => Ended::Impossible("unexpected `MailboxFull`"),
        Err(CallError::NotSent(SendError::TooManyCalls { .. })) => Ended::Impossible("unexpected `TooManyCalls`"),
        Err(CallError::NotSent(_)) => Ended::NotSent,
        Err(CallError::Lost { .. }) => Ended::Lost,
        Err(CallError::Timeout { .. }) => Ended::Timeout,
        Err(CallError::Unanswered { .. }) => Ended::Unanswered,
        Err(CallError::Decode(_)) => Ended::Impossible("unexpected `Decode` for raw bytes"),
    }
}

/// Answers calls immediately, later, or not at all.
async fn serve(world: Arc<World>, node: usize, generation: u32, mut mailbox: batched_comm::Mailbox) {
    let server = (node as u64) << 32 | u64::from(generation);
    let mut random = random_of(&world, Pair { from: node, to: node }, generation, 15);
    let mut later = JoinSet::new();
    while let Some(incoming) = mailbox.recv().await {
        let [token, _] = numbers(incoming.body());
        world.ledger.lock().handle_call(token, node, server);
        while later.try_join_next().is_some() {}
        let bytes = if random.random_bool(0.1) { random.random_range(0..10_000) } else { 0 };
        let answer = body([token, server], bytes);
        match random.random_range(0..10) {
            0 => drop(incoming),
            1..=3 => {
                let delay = Duration::from_millis(random.random_range(0..400));
                later.spawn(async move {
                    sleep(delay).await;
                    // Ignore errors. If the reply fails, the caller gets an error.
                    let _ = incoming.reply_bytes_waiting(&answer).await;
                });
            }
            _ => drop(incoming.reply_bytes(&answer)),
        }
    }
}

/// Waits until a new message has arrived and a new call was answered between every two nodes, in both directions. All
/// links must have been restored.
async fn wait_for_recovery(world: &Arc<World>) {
    let deadline = Instant::now() + RECOVERY;
    let pairs = (0..NAMES.len()).flat_map(|from| others(from).map(move |to| Pair { from, to }));
    let mut missing: HashMap<Pair, [u64; 2]> = pairs.map(|pair| (pair, world.progress(pair))).collect();
    while !missing.is_empty() {
        let what = "these pairs of nodes did not recover in time:";
        assert!(Instant::now() < deadline, "seed {}: {what} {missing:?}", world.seed);
        sleep(Duration::from_millis(20)).await;
        missing.retain(|pair, before| world.progress(*pair).iter().zip(before).any(|(now, before)| now == before));
        world.check();
    }
}

impl World {
    /// The number of messages that have arrived, and the number of answered calls.
    fn progress(&self, pair: Pair) -> [u64; 2] {
        let ledger = self.ledger.lock();
        [ledger.received_of(pair), ledger.answered_of(pair)]
    }

    fn check_call(
        &self,
        pair: Pair,
        token: u64,
        ended: Ended,
        within: Duration,
        took: Duration,
        connection_changed: bool,
    ) {
        let mut ledger = self.ledger.lock();
        if took > within + LATE {
            ledger.violations.push(format!("{pair:?}: a call with a timeout of {within:?} took {took:?}: {ended:?}"));
        }
        if ended == Ended::Timeout && took < within {
            ledger.violations.push(format!("{pair:?}: a call timed out after {took:?} instead of {within:?}"));
        }
        if ended == Ended::Lost && !connection_changed {
            ledger.violations.push(format!("{pair:?}: a call was lost, although its connection still exists"));
        }
        ledger.end_call(token, ended);
    }
}
