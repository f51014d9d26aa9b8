//! Hostile QUIC clients (*strangers*) attack a node (the *victim*) that runs in a separate process. Each attack is one
//! test case, called a *scene*. In every scene, the victim must keep answering the calls of a friendly node over their
//! existing connection. The victim's memory must not grow by more than the scene's limit.
//!
//! This test has its own `main` instead of Rust's test harness, for two reasons. First, the scenes must run one after
//! the other, because they put a heavy load on the machine. Second, the same binary also runs as the victim. Each
//! argument that does not begin with `-` selects the scenes whose names contain it.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod handshakes;
mod lanes;
#[path = "../it/quic_client.rs"]
mod quic_client;
mod stranger;
mod victim;

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use batched_comm::{Address, Endpoint, EndpointConfig, Identity};
use tokio::task::JoinHandle;

use stranger::Stranger;
use victim::Victim;

pub(crate) const LOOPBACK: &str = "127.0.0.1:0";
/// The timeout for every wait in a scene.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// How much the victim's memory may grow even without an attack. This covers allocator arenas, thread stacks, pages
/// that are touched for the first time, and QUIC's state for the friendly node.
const SLACK: usize = 12 * MIB;
/// The memory that one connection may use, from its first packet until three seconds after it closes (QUIC keeps its
/// state that long). This covers the state of QUIC and TLS, packets, and two tasks. The measured value is about 40 KiB.
const HANDSHAKE_BYTES: usize = 48 * KIB;
/// The number of open connections that the victim allows in addition to those that it reserves for its peers. It equals
/// `MAX_NON_PEER_CONNECTIONS` in endpoint/accept.rs.
const MAX_NON_PEER_CONNECTIONS: usize = 1024;
/// The maximum sizes of a message and of a batch with its header. A receive buffer grows to the size of a batch only as
/// the bytes arrive.
const MAX_MESSAGE_BYTES: usize = batched_comm::limits::MAX_MESSAGE_BYTES;
const MAX_BATCH_BYTES: usize = batched_comm::limits::MAX_BATCH_BYTES + MAX_MESSAGE_BYTES;
/// The peak memory for receiving one batch. It covers the receive buffer and a copy of one message body. It also covers
/// the previous receive buffer, which has half the size and still exists while the buffer grows.
const RECEIVED_BYTES: usize = MAX_BATCH_BYTES + MAX_BATCH_BYTES / 2 + MAX_MESSAGE_BYTES;

/// Settings with long timeouts. A debug build under attack is slow, and these tests do not check how soon a silent peer
/// is detected.
pub(crate) fn slow_liveness() -> EndpointConfig {
    let [ping, suspect, dead] = [100, 5_000, 15_000].map(Duration::from_millis);
    EndpointConfig::new().with_liveness(ping, suspect, dead).unwrap()
}

/// The setup of one scene: a victim and its friendly node. The methods create the strangers that attack the victim.
pub(crate) struct Scene {
    dir: tempfile::TempDir,
    pub(crate) victim: Victim,
    pub(crate) friend: Endpoint,
}

impl Scene {
    async fn start() -> Scene {
        let dir = tempfile::tempdir().unwrap();
        Identity::dev(dir.path(), "victim").unwrap();
        let friend = Identity::dev(dir.path(), "friend").unwrap();
        let friend = Endpoint::bind_with(LOOPBACK.parse().unwrap(), friend, slow_liveness()).await.unwrap();
        let victim = Victim::start(dir.path());
        let name = "victim".parse().unwrap();
        friend.set_peer(&name, vec![victim.address]);
        // Warm up the victim before its memory is measured, because the first calls and probes allocate memory that is
        // never freed.
        for size in [1, 100 * KIB] {
            let body = vec![1; size];
            friend.call_bytes(&address("echo"), 1, &body, DEADLINE).await.unwrap();
        }
        friend.probe(victim.address, DEADLINE).await.unwrap();
        Scene { dir, victim, friend }
    }

    /// A stranger with a valid certificate.
    pub(crate) fn stranger(&self, name: &str) -> Stranger {
        Stranger::new(self.dir.path(), Some((self.dir.path(), name)))
    }

    /// A stranger with a certificate from another CA.
    pub(crate) fn outsider(&self, name: &str) -> Stranger {
        let other = tempfile::tempdir().unwrap();
        Stranger::new(self.dir.path(), Some((other.path(), name)))
    }

    /// A stranger without a certificate.
    pub(crate) fn anonymous(&self) -> Stranger {
        Stranger::new(self.dir.path(), None)
    }

    /// Starts a new node that connects to the victim and calls it. Connecting may take several attempts. Returns the
    /// time until the call was answered.
    pub(crate) async fn newcomer(&self, name: &str) -> Duration {
        let identity = Identity::dev(self.dir.path(), name).unwrap();
        let newcomer = Endpoint::bind_with(LOOPBACK.parse().unwrap(), identity, slow_liveness()).await.unwrap();
        let began = Instant::now();
        newcomer.set_peer(&"victim".parse().unwrap(), vec![self.victim.address]);
        newcomer.call_bytes(&address("echo"), 1, b"let me in", DEADLINE).await.unwrap();
        let took = began.elapsed();
        newcomer.shutdown().await;
        took
    }

    /// Waits until the victim has at most `before` tasks, which shows that the attack has leaked no tasks.
    pub(crate) async fn wait_for_tasks(&mut self, before: usize) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let tasks = self.victim.status().tasks;
            if tasks <= before {
                return;
            }
            assert!(Instant::now() < deadline, "the victim still has {tasks} tasks, expected at most {before}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

pub(crate) fn address(mailbox: &str) -> Address {
    Address::new(&"victim".parse().unwrap(), mailbox).unwrap()
}

/// A task that continuously calls the victim from the friendly node. Every call must be answered.
struct CallLoop {
    stop: Arc<AtomicBool>,
    slowest_ms: Arc<AtomicU64>,
    task: JoinHandle<u64>,
}

impl CallLoop {
    fn start(friend: &Endpoint) -> CallLoop {
        let (stop, slowest_ms) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let task = tokio::spawn({
            let (friend, stop, slowest_ms) = (friend.clone(), stop.clone(), slowest_ms.clone());
            async move {
                let mut answered = 0u64;
                while !stop.load(Ordering::SeqCst) {
                    let sent_at = Instant::now();
                    let body = answered.to_le_bytes();
                    let answer = friend.call_bytes(&address("echo"), 1, &body, DEADLINE).await;
                    assert_eq!(answer.unwrap()[..], body, "the friendly node got a wrong answer");
                    slowest_ms.fetch_max(sent_at.elapsed().as_millis() as u64, Ordering::SeqCst);
                    answered += 1;
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                answered
            }
        });
        CallLoop { stop, slowest_ms, task }
    }

    async fn end(self) -> (u64, u64) {
        self.stop.store(true, Ordering::SeqCst);
        (self.task.await.unwrap(), self.slowest_ms.load(Ordering::SeqCst))
    }
}

type Attack = for<'a> fn(&'a mut Scene) -> Pin<Box<dyn Future<Output = ()> + 'a>>;

macro_rules! scenes {
    ($($module:ident::$name:ident up to $bound:expr,)*) => {
        [$((stringify!($name), $bound, (|scene| Box::pin($module::$name(scene))) as Attack)),*]
    };
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [first, dir] = &arguments[..]
        && first == victim::ARGUMENT
    {
        return victim::run(dir.as_ref());
    }
    let scenes = scenes![
        // The victim allocates memory only for bytes that it receives, not for the lengths that headers claim.
        lanes::garbage_on_a_lane_ends_it_with_a_reason up to SLACK,
        // This limit covers the receive buffer and the buffer for decompressed batches.
        lanes::compression_bombs_are_refused up to RECEIVED_BYTES + MAX_BATCH_BYTES + SLACK,
        lanes::a_lane_that_ends_within_a_batch_is_an_error up to SLACK,
        lanes::a_message_that_never_ends_is_held_once up to RECEIVED_BYTES + SLACK,
        lanes::streams_beyond_the_limit_wait up to MIB + SLACK,
        // The send queue holds 2 MiB of messages and answers. It also holds 2 MiB of refusals, the replies to calls
        // that get no answer (65,536 of 32 bytes each). Count the queue twice: it can fill up again while its earlier
        // content is still being written. QUIC buffers another 2 MiB. Note that buffers double their capacity when they
        // grow.
        lanes::a_peer_that_never_reads_is_held_up up to 2 * (2 * MIB + 2 * MIB) + 2 * MIB + SLACK,
        // This limit covers `MAX_MAILBOX_BYTES` of messages in the mailbox, and the receive buffers of one connection.
        lanes::an_unread_mailbox_has_bounded_memory up to 64 * MIB + RECEIVED_BYTES + SLACK,
        lanes::lanes_that_replace_each_other_leave_nothing up to 200 * HANDSHAKE_BYTES + SLACK,
        lanes::many_lanes_at_once_end_as_one up to 100 * HANDSHAKE_BYTES + SLACK,
        // The victim keeps two bulk connections per peer, and a third is being closed. Each has a receive window of
        // 8 MiB.
        lanes::bulk_that_nobody_reads_is_held_up up to 3 * 8 * MIB + SLACK,
        lanes::an_incomplete_bulk_header_times_out up to SLACK,
        handshakes::invalid_hellos_are_refused_with_a_reason up to 100 * HANDSHAKE_BYTES + SLACK,
        handshakes::hellos_that_never_end_are_cut_off up to MAX_NON_PEER_CONNECTIONS * HANDSHAKE_BYTES + SLACK,
        handshakes::clients_without_a_trusted_certificate_are_refused up to 200 * HANDSHAKE_BYTES + SLACK,
        handshakes::initial_packets_from_spoofed_addresses up to MAX_NON_PEER_CONNECTIONS * HANDSHAKE_BYTES + SLACK,
        handshakes::ten_thousand_handshakes_stall up to MAX_NON_PEER_CONNECTIONS * HANDSHAKE_BYTES + SLACK,
        // The victim needs memory only for its answers to these datagrams, and only until it has sent them.
        handshakes::datagrams_of_garbage_are_dropped up to SLACK,
    ];
    let wanted: Vec<_> = arguments.iter().filter(|argument| !argument.starts_with('-')).collect();
    let mut failed = 0;
    for (name, bound, attack) in scenes {
        if !wanted.is_empty() && !wanted.iter().any(|part| name.contains(*part)) {
            continue;
        }
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| run_scene(attack, bound)));
        println!("scene {name} ... {}", result.as_deref().unwrap_or("FAILED"));
        failed += usize::from(result.is_err());
    }
    if failed > 0 {
        println!("{failed} scenes failed");
        std::process::exit(101);
    }
}

/// Runs one scene, and panics if it fails. Returns a summary with the measured values.
fn run_scene(attack: Attack, bound: usize) -> String {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut scene = Scene::start().await;
        #[cfg(target_os = "linux")]
        let before = {
            scene.victim.reset_peak();
            scene.victim.memory(victim::Memory::Now)
        };
        let calls = CallLoop::start(&scene.friend);
        let began = Instant::now();
        attack(&mut scene).await;
        let took = began.elapsed();
        let (answered, slowest_ms) = calls.end().await;
        assert!(answered > 0, "no call of the friendly node was answered");
        let peers = scene.friend.peers();
        assert_eq!(peers[0].traffic.connections, 1, "the friendly node has lost its connection: {:?}", peers[0]);
        let mut summary = format!("ok in {took:.1?}: {answered} calls, the slowest {slowest_ms} ms");
        #[cfg(target_os = "linux")]
        {
            let peak = scene.victim.memory(victim::Memory::Peak).saturating_sub(before);
            summary += &format!("; memory grew by up to {} KiB, the limit is {} KiB", peak / KIB, bound / KIB);
            assert!(peak <= bound, "{summary}");
        }
        #[cfg(not(target_os = "linux"))]
        let _ = bound;
        summary
    })
}
