//! Tests how soon a node notices that a peer is silent, restarted or reachable again. The tests run in virtual time,
//! with the default settings.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::test_net::{Link, TestNet};
use batched_comm::{DownReason, Endpoint, EndpointConfig, Identity, MemoryCa, PeerEvent, PeerState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep, sleep_until};

use crate::support::*;

const SUSPECT_AFTER: Duration = Duration::from_millis(400);
const DEAD_AFTER: Duration = Duration::from_millis(1200);
/// How often a node checks for silent peers.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between pings.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// The precision of tokio's timers.
const GRANULARITY: Duration = Duration::from_millis(2);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 1))
}

async fn node(net: &TestNet, identity: &Identity, number: u8) -> Endpoint {
    Endpoint::bind_in(net, address(number), identity.clone(), EndpointConfig::new()).await.unwrap()
}

/// Runs a test in virtual time, once for each seed. If it panics, the seed is printed.
fn for_seeds<F: Future<Output = ()>>(count: u64, run: impl Fn(u64) -> F) {
    for seed in 0..count {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let of_seed = std::panic::AssertUnwindSafe(|| runtime.block_on(run(seed)));
        if let Err(panic) = std::panic::catch_unwind(of_seed) {
            eprintln!("seed {seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

/// Creates the connected nodes "a" and "b". Node "a" has dialled.
async fn two(net: &TestNet, ca: &MemoryCa) -> (Endpoint, Endpoint) {
    let a = node(net, &ca.issue("a").unwrap(), 1).await;
    let b = node(net, &ca.issue("b").unwrap(), 2).await;
    connect(&a, &b).await;
    (a, b)
}

/// The next event, and the time at which it was received.
async fn next(events: &mut broadcast::Receiver<PeerEvent>) -> (PeerEvent, Instant) {
    let event = soon("an event", events.recv()).await.unwrap();
    (event, Instant::now())
}

fn is_suspect(event: &PeerEvent) -> bool {
    matches!(event, PeerEvent::Suspect { .. })
}

fn down_reason(event: &PeerEvent) -> Option<DownReason> {
    match event {
        PeerEvent::Down { reason, .. } => Some(reason.clone()),
        _ => None,
    }
}

#[test]
fn a_silent_peer_is_suspect_after_400_ms_and_dead_within_1200_ms() {
    let ca = ca();
    for_seeds(12, async |seed| {
        let net = TestNet::new(seed);
        let (a, b) = two(&net, &ca).await;
        // Cut the link at a random moment relative to the pings and to the checks for silent peers.
        sleep(ms(StdRng::seed_from_u64(seed).random_range(1000..1200))).await;
        let mut both = [a.events(), b.events()];
        let cut_at = Instant::now();
        net.cut(address(1), address(2));
        for events in &mut both {
            let (event, at) = next(events).await;
            assert!(is_suspect(&event), "{event:?}");
            let silence = at - cut_at;
            assert!(silence >= SUSPECT_AFTER - PING_INTERVAL - WATCH_INTERVAL, "{silence:?}");
            assert!(silence <= SUSPECT_AFTER + 2 * WATCH_INTERVAL + GRANULARITY, "{silence:?}");
        }
        for events in &mut both {
            let (event, at) = next(events).await;
            assert_eq!(down_reason(&event), Some(DownReason::Dead), "{event:?}");
            let silence = at - cut_at;
            assert!(silence >= DEAD_AFTER - PING_INTERVAL - 2 * WATCH_INTERVAL, "{silence:?}");
            assert!(silence <= DEAD_AFTER + GRANULARITY, "{silence:?}");
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_node_that_receives_nothing_closes_the_connection_on_both_sides() {
    let net = TestNet::new(1);
    let (a, b) = two(&net, &ca()).await;
    let (mut events_a, mut events_b) = (a.events(), b.events());
    let cut_at = Instant::now();
    net.cut_one_way(address(2), address(1));
    assert!(is_suspect(&next(&mut events_a).await.0));
    assert_eq!(down_reason(&next(&mut events_a).await.0), Some(DownReason::Dead));
    let (event, at) = next(&mut events_b).await;
    assert!(matches!(down_reason(&event), Some(DownReason::ClosedByPeer { .. })), "{event:?}");
    assert!(at - cut_at <= DEAD_AFTER + ms(10), "{:?}", at - cut_at);
    net.heal(address(1), address(2));
    soon("a connection", async { while !matches!(next(&mut events_a).await.0, PeerEvent::Up { .. }) {} }).await;
}

#[test]
fn a_peer_that_answers_again_in_time_is_alive_and_lost_nothing() {
    let ca = ca();
    for_seeds(6, async |seed| {
        let net = TestNet::new(seed);
        let (a, b) = two(&net, &ca).await;
        let mut mailbox = b.mailbox("in", 10).unwrap();
        let mut events = a.events();
        let cut_at = Instant::now();
        net.cut(address(1), address(2));
        assert!(is_suspect(&next(&mut events).await.0));
        a.send(&at(&b, "in"), &note(1)).await.unwrap();
        sleep_until(cut_at + ms(600 + 30 * seed)).await;
        net.heal(address(1), address(2));
        let (event, at) = next(&mut events).await;
        assert!(matches!(event, PeerEvent::Alive { .. }), "{event:?}");
        assert!(at - cut_at <= DEAD_AFTER, "{:?}", at - cut_at);
        assert!(matches!(a.peers()[0].state, PeerState::Up { .. }));
        assert_eq!(soon("the message", mailbox.recv()).await.unwrap().decode::<Note>().unwrap(), note(1));
        sleep(2 * DEAD_AFTER).await;
        assert!(events.is_empty(), "{:?}", events.try_recv());
    });
}

#[test]
#[ignore = "long"]
fn nodes_that_all_dial_at_once_settle_on_one_connection_a_pair_without_a_storm() {
    const NODES: u8 = 4;
    const PAIRS: u64 = 6;
    let ca = ca();
    let names = ["a", "b", "c", "d"];
    let identities = names.map(|name| ca.issue(name).unwrap());
    for_seeds(12, async |seed| {
        let net = TestNet::new(seed);
        let mut random = StdRng::seed_from_u64(seed);
        net.set_default_link(Link::with_delay(ms(1)..ms(random.random_range(2..40))));
        let mut nodes = Vec::new();
        for number in 0..NODES {
            nodes.push(node(&net, &identities[usize::from(number)], number).await);
        }
        for from in &nodes {
            for to in nodes.iter().filter(|to| to.name() != from.name()) {
                from.set_peer(to.name(), vec![to.local_address()]);
            }
            sleep(ms(random.random_range(0..3) * random.random_range(0..10))).await;
        }
        let all_up = || nodes.iter().all(|from| nodes.iter().all(|to| from.name() == to.name() || is_up(from, to)));
        let begun = Instant::now();
        eventually("connections", all_up).await;
        assert!(begun.elapsed() < ms(1500), "{:?}", begun.elapsed());
        sleep(ms(1500)).await;
        let handshakes = net.traffic().handshakes;
        // Both nodes of a pair may dial, and a refused connection may be tried again.
        assert!((PAIRS..=3 * PAIRS).contains(&handshakes), "{handshakes} handshakes for {PAIRS} pairs");
        let connections = || nodes.iter().flat_map(Endpoint::peers).map(|peer| peer.traffic.connections).sum::<u64>();
        let settled = connections();
        assert!(settled <= 2 * 2 * PAIRS, "too many connections: {settled}, counted at both ends");
        sleep(Duration::from_secs(5)).await;
        assert!(all_up());
        assert_eq!((net.traffic().handshakes, connections()), (handshakes, settled), "the nodes keep reconnecting");
    });
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_restarts_at_another_address_is_followed_there() {
    let net = TestNet::new(1);
    let ca = ca();
    let identity = ca.issue("b").unwrap();
    let a = node(&net, &ca.issue("a").unwrap(), 1).await;
    let first = node(&net, &identity, 2).await;
    connect(&a, &first).await;
    let mut events = a.events();
    // The peer dials from its new address.
    net.crash(address(2));
    let moved_at = Instant::now();
    let second = node(&net, &identity, 3).await;
    second.set_peer(a.name(), vec![address(1)]);
    assert_eq!(down_reason(&next(&mut events).await.0), Some(DownReason::Replaced));
    let (event, at_new) = next(&mut events).await;
    assert_eq!(event, PeerEvent::Up { peer: second.name().clone(), instance: second.instance() });
    assert!(at_new - moved_at < ms(50), "{:?}", at_new - moved_at);
    assert_eq!(a.peer_address(second.name()), Some(address(3)));
    echo(second.mailbox("echo", 10).unwrap());
    assert_eq!(a.call(&at(&second, "echo"), &note(1), DEADLINE).await.unwrap(), note(1));
    // This time the peer does not dial. Instead, "a" is given the peer's new address.
    net.crash(address(3));
    let moved_at = Instant::now();
    let third = node(&net, &identity, 4).await;
    echo(third.mailbox("echo", 10).unwrap());
    a.set_peer(third.name(), vec![address(4)]);
    let answer = a.call(&at(&third, "echo"), &note(2), DEADLINE).await;
    // The request was sent over the old connection, before "a" noticed that it was dead. So the error reports an
    // unknown outcome.
    assert!(answer.unwrap_err().is_unknown());
    assert_eq!(a.call(&at(&third, "echo"), &note(3), DEADLINE).await.unwrap(), note(3));
    assert!(moved_at.elapsed() <= DEAD_AFTER + ms(100), "{:?}", moved_at.elapsed());
    assert_eq!(a.peer_address(third.name()), Some(address(4)));
}

#[tokio::test(start_paused = true)]
async fn a_new_address_is_dialled_at_once_while_a_former_one_is_being_dialled() {
    let net = TestNet::new(1);
    let ca = ca();
    let a = node(&net, &ca.issue("a").unwrap(), 1).await;
    let b = node(&net, &ca.issue("b").unwrap(), 2).await;
    echo(b.mailbox("echo", 10).unwrap());
    // No node has these addresses.
    a.set_peer(b.name(), vec![address(8), address(9)]);
    sleep(ms(100)).await;
    assert_eq!(a.peers()[0].state, PeerState::Connecting);
    a.set_peer(b.name(), vec![address(9), address(8)]);
    sleep(ms(100)).await;
    assert_eq!(net.traffic().handshakes, 1, "dialling must not restart while its address is still listed");
    let changed_at = Instant::now();
    a.set_peer(b.name(), vec![address(2)]);
    assert_eq!(a.call(&at(&b, "echo"), &note(1), DEADLINE).await.unwrap(), note(1));
    assert!(changed_at.elapsed() < ms(50), "{:?}", changed_at.elapsed());
    // Dialling also stops when the peer's only address is removed.
    let c: batched_comm::NodeName = "c".parse().unwrap();
    a.set_peer(&c, vec![address(9)]);
    sleep(ms(100)).await;
    a.set_peer(&c, Vec::new());
    eventually("the dialling to stop", || a.peers()[1].state == PeerState::Idle).await;
}

#[test]
fn a_restarted_peer_is_noticed_within_50_ms_when_it_dials_and_at_the_next_ping_when_not() {
    let ca = ca();
    let identities = ["a", "b"].map(|name| ca.issue(name).unwrap());
    for_seeds(10, async |seed| {
        let net = TestNet::new(seed);
        let a = node(&net, &identities[0], 1).await;
        let first = node(&net, &identities[1], 2).await;
        connect(&a, &first).await;
        let mut events = a.events();
        let mut starts = vec![first];
        // First test a peer that does not dial after its restart. Node "a" then depends on a stateless reset, the QUIC
        // packet for "unknown connection". Only the node that dialled a connection accepts such a reset. So this case
        // needs the initial connection, which "a" has dialled.
        for (dials, within) in [(false, PING_INTERVAL + ms(100)), (true, ms(50))] {
            sleep(ms(1000 + 17 * seed)).await;
            net.crash(address(2));
            let restarted_at = Instant::now();
            let again = node(&net, &identities[1], 2).await;
            if dials {
                again.set_peer(a.name(), vec![address(1)]);
            }
            assert!(matches!(next(&mut events).await.0, PeerEvent::Down { .. }));
            let (event, at) = next(&mut events).await;
            assert_eq!(event, PeerEvent::Up { peer: again.name().clone(), instance: again.instance() });
            assert!(at - restarted_at <= within, "{:?}", at - restarted_at);
            starts.push(again);
        }
    });
}

#[tokio::test(start_paused = true)]
async fn two_nodes_of_one_name_take_turns_and_not_too_often() {
    let net = TestNet::new(1);
    let ca = ca();
    let identity = ca.issue("b").unwrap();
    let a = node(&net, &ca.issue("a").unwrap(), 1).await;
    let twins = [node(&net, &identity, 2).await, node(&net, &identity, 3).await];
    for twin in &twins {
        twin.set_peer(a.name(), vec![address(1)]);
    }
    // Wait until the backoff between connection attempts has grown.
    sleep(ms(10_000)).await;
    let count = || a.peers()[0].traffic.connections;
    let before = count();
    sleep(ms(30_000)).await;
    // The two nodes named "b" keep replacing each other's connection. Each waits for 500 ms on average before it
    // reconnects.
    let per_second = (count() - before) / 30;
    assert!((1..=4).contains(&per_second), "{per_second} connections a second");
    let error_text = || a.peers()[0].last_error.clone().unwrap_or_default();
    eventually("the error about the duplicate name", || error_text().starts_with("two nodes are named b")).await;
    // When only one node named "b" is left, its connection stays open, and its backoff is reset.
    let [first, second] = twins;
    second.shutdown().await;
    eventually("a connection", || is_up(&a, &first) && is_up(&first, &a)).await;
    sleep(ms(3000)).await;
    let after = count();
    sleep(ms(10_000)).await;
    assert_eq!(count(), after);
    let cut_at = Instant::now();
    net.drop_connections(address(1), address(2));
    eventually("another connection", || count() > after).await;
    assert!(cut_at.elapsed() <= PING_INTERVAL + ms(100), "{:?}", cut_at.elapsed());
}

#[test]
fn waits_between_attempts_are_anything_below_a_bound_that_doubles() {
    const ATTEMPTS: usize = 9;
    let ca = ca();
    let identity = ca.issue("a").unwrap();
    let config = EndpointConfig::new().with_hello_timeout(ms(50)).unwrap();
    let bounds = [50, 100, 200, 400, 800, 1000, 1000, 1000].map(ms);
    let shares = std::cell::RefCell::new(Vec::new());
    for_seeds(30, async |seed| {
        let net = TestNet::new(seed);
        let a = Endpoint::bind_in(&net, address(1), identity.clone(), config.clone()).await.unwrap();
        // No node has this address.
        a.set_peer(&"b".parse().unwrap(), vec![address(2)]);
        let mut dialled_at = Vec::new();
        while dialled_at.len() < ATTEMPTS {
            if net.traffic().handshakes as usize > dialled_at.len() {
                dialled_at.push(Instant::now());
            }
            sleep(ms(1)).await;
        }
        for (attempts, bound) in dialled_at.windows(2).zip(bounds) {
            let wait = (attempts[1] - attempts[0]).saturating_sub(config.hello_timeout());
            assert!(wait <= bound + 3 * GRANULARITY, "the backoff {wait:?} exceeds {bound:?}");
            shares.borrow_mut().push(wait.as_secs_f64() / bound.as_secs_f64());
        }
    });
    let shares = shares.into_inner();
    assert_eq!(shares.len(), 30 * (ATTEMPTS - 1));
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    assert!((0.4..0.6).contains(&mean), "the backoffs are not uniform: the mean of wait / bound is {mean}");
    assert!(shares.iter().any(|share| *share < 0.1) && shares.iter().any(|share| *share > 0.9));
}

#[tokio::test(start_paused = true)]
async fn connections_that_a_middlebox_dropped_are_restored_immediately() {
    let net = TestNet::new(1);
    let (a, b) = two(&net, &ca()).await;
    sleep(ms(500)).await;
    let mut events = a.events();
    let dropped_at = Instant::now();
    net.drop_connections(address(1), address(2));
    assert_eq!(down_reason(&next(&mut events).await.0), Some(DownReason::Restarted));
    assert!(dropped_at.elapsed() < ms(2), "{:?}", dropped_at.elapsed());
    let (event, at) = next(&mut events).await;
    assert_eq!(event, PeerEvent::Up { peer: b.name().clone(), instance: b.instance() });
    assert!(at - dropped_at < ms(100), "{:?}", at - dropped_at);
    assert!(is_up(&b, &a));
    sleep(ms(3000)).await;
    assert!(events.is_empty(), "{:?}", events.try_recv());
    assert_eq!(net.traffic().handshakes, 2);
}

#[tokio::test(start_paused = true)]
async fn a_partition_keeps_its_groups_apart_and_nobody_else() {
    let net = TestNet::new(1);
    let ca = ca();
    let mut nodes = Vec::new();
    for (number, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
        nodes.push(node(&net, &ca.issue(name).unwrap(), number as u8).await);
    }
    for from in &nodes {
        for to in &nodes {
            from.set_peer(to.name(), vec![to.local_address()]);
        }
    }
    let is_all_up = || nodes.iter().all(|from| nodes.iter().all(|to| from.name() == to.name() || is_up(from, to)));
    eventually("connections", is_all_up).await;
    // Node "d" is on neither side of the partition, so it can reach all nodes.
    net.partition(&[&[address(0)], &[address(1), address(2)]]);
    sleep(2 * DEAD_AFTER).await;
    for (from, to, expected) in
        [(0, 1, false), (1, 0, false), (0, 2, false), (1, 2, true), (0, 3, true), (3, 1, true), (3, 0, true)]
    {
        assert_eq!(is_up(&nodes[from], &nodes[to]), expected, "{from} to {to}");
    }
    net.heal_all();
    eventually("connections", is_all_up).await;
}

#[tokio::test(start_paused = true)]
async fn a_seed_reproduces_the_instance_number_of_each_node() {
    let identity = ca().issue("a").unwrap();
    let mut instances = Vec::new();
    for seed in [7, 7, 8] {
        let net = TestNet::new(seed);
        let (first, second) = (node(&net, &identity, 1).await, node(&net, &identity, 2).await);
        assert_ne!(first.instance(), second.instance());
        instances.push((first.instance(), second.instance()));
    }
    assert_eq!(instances[0], instances[1]);
    assert_ne!(instances[0], instances[2]);
}

/// Without a paused clock, the delays take real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simulated_network_works_in_real_time_and_over_several_threads() {
    let net = TestNet::new(1);
    net.set_default_link(Link::with_delay(ms(3)..ms(3)));
    let (a, b) = two(&net, &ca()).await;
    echo(b.mailbox("echo", 100).unwrap());
    let begun = std::time::Instant::now();
    let to = at(&b, "echo");
    let calls: Vec<_> = (0..50)
        .map(|n| {
            let (a, to) = (a.clone(), to.clone());
            tokio::spawn(async move { a.call(&to, &note(n), DEADLINE).await.unwrap() == note(n) })
        })
        .collect();
    for call in calls {
        assert!(soon("an answer", call).await.unwrap());
    }
    assert!(begun.elapsed() >= ms(6), "the round trip took only {:?}", begun.elapsed());
    a.shutdown().await;
    b.shutdown().await;
    // The addresses can be used again.
    two(&net, &ca()).await;
}
