//! Load tests of the example `chat`: many clients listen on real nodes, while the test posts lines to all rooms.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `CHAT_LISTENERS` | 150 | number of listeners in all rooms together |
//! | `CHAT_ROOMS` | 5 | number of rooms |
//! | `CHAT_LINES` | 15 | number of lines in each room |
//! | `CHAT_INTERVAL_MS` | 50 | time between two lines in a room |
//! | `CHAT_NODES` | none | comma-separated addresses of running nodes. The caller must then kill one of them. |

mod listener;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use self::listener::{Observed, listen};
use crate::support::{Client, Cluster, example, number_from, until};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The limit on the bytes that a listener receives for a line of two characters, including HTTP's framing.
const MAX_LINE_BYTES: usize = 200;
/// The number of listeners that make their first connection at the same time. Reconnections have no such limit.
const CONNECTING_AT_ONCE: usize = 500;

fn path(room: usize) -> String {
    format!("/v1/agents/default/room/room-{room}")
}

/// The text of a line. It has two characters.
fn text(number: usize) -> String {
    format!("{:02}", number % 100)
}

/// The listeners of a test. Dropping this value disconnects them.
struct Load {
    observed: Arc<Observed>,
    count: usize,
    listeners: JoinSet<()>,
    runtime: Runtime,
}

impl Load {
    /// Spreads the listeners over the rooms and over `nodes`, and waits until all are connected.
    fn connect(nodes: &[SocketAddr]) -> Self {
        use rustix::process::{Resource, getrlimit, setrlimit};
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        // If the system refuses this and the old limit is too low, the listeners report that they cannot connect.
        let _ = setrlimit(Resource::Nofile, files);

        let (count, rooms) = (number_from("CHAT_LISTENERS", 150), number_from("CHAT_ROOMS", 5));
        assert!((1..=count).contains(&rooms), "CHAT_ROOMS is {rooms}: give 1 to {count}, the number of listeners");
        let observed = Arc::new(Observed::new(rooms, number_from("CHAT_LINES", 15)));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut load = Self { observed: observed.clone(), count, listeners: JoinSet::new(), runtime };
        let began = Instant::now();
        for started in 1..=count {
            let mut nodes = nodes.to_vec();
            let first = started / rooms % nodes.len();
            nodes.rotate_left(first);
            load.listeners.spawn_on(listen(nodes, started % rooms, observed.clone()), load.runtime.handle());
            if started % CONNECTING_AT_ONCE == 0 || started == count {
                load.wait("the listeners are connected", || observed.connected.load(Relaxed) == started);
            }
        }
        println!("{count} listeners are connected to {rooms} rooms after {:.1?}", began.elapsed());
        load
    }

    /// Waits for a condition. Fails as soon as a listener has failed.
    fn wait(&mut self, what: &str, mut is_done: impl FnMut() -> bool) {
        until(TIMEOUT, what, || {
            if let Some(ended) = self.listeners.try_join_next() {
                panic!("a listener has failed: {ended:?}");
            }
            is_done().then_some(())
        });
    }

    /// Posts all lines through `nodes`, and waits until every listener has them. Calls `meanwhile` once the listeners
    /// have a third of the lines. The last line of each room waits until `meanwhile` has returned.
    fn talk(&mut self, nodes: &[SocketAddr], meanwhile: impl FnOnce()) {
        let observed = self.observed.clone();
        let (rooms, lines) = (observed.arrivals.len(), observed.arrivals[0].len());
        let interval = Duration::from_millis(number_from("CHAT_INTERVAL_MS", 50) as u64);
        let (began, total) = (Instant::now(), self.count * lines);
        let may_end = Arc::new(AtomicBool::new(false));
        let speakers: Vec<_> = (0..rooms)
            .map(|room| {
                let (nodes, first) = (nodes.to_vec(), began + interval * room as u32 / rooms as u32);
                let may_end = may_end.clone();
                std::thread::spawn(move || speak(&nodes, room, lines, first, interval, &may_end))
            })
            .collect();
        self.wait("a third of the lines has arrived", || observed.received.load(Relaxed) >= total / 3);
        meanwhile();
        may_end.store(true, Relaxed);
        self.wait("all lines are said", || speakers.iter().all(|speaker| speaker.is_finished()));
        let replies: Vec<Vec<Instant>> = speakers.into_iter().map(|speaker| speaker.join().unwrap()).collect();
        self.wait("all lines have arrived", || observed.received.load(Relaxed) == total);

        let arrivals = observed.arrivals.iter().flatten().map(|last| last.lock().unwrap());
        let delays = arrivals.zip(replies.iter().flatten()).map(|(last, reply)| last.saturating_duration_since(*reply));
        let mut delays: Vec<Duration> = delays.collect();
        delays.sort();
        let [median, high, longest] = [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]);
        let (bytes, reconnected) = (observed.max_line_bytes.load(Relaxed), observed.reconnected.load(Relaxed));
        println!("{total} lines arrived once and in order in {:.1?}; {reconnected} reconnections", began.elapsed());
        println!("from a reply to its last listener: median {median:.1?}, 99 % {high:.1?}, longest {longest:.1?}");
        println!("the largest line had {bytes} bytes on the socket");
        assert!(bytes < MAX_LINE_BYTES);
    }
}

/// Posts the lines of one room at a fixed rate, with the same requests as the chat's web page. Returns the time of each
/// reply.
fn speak(
    nodes: &[SocketAddr],
    room: usize,
    lines: usize,
    first: Instant,
    interval: Duration,
    may_end: &AtomicBool,
) -> Vec<Instant> {
    let mut clients = nodes.iter().cycle().skip(room).map(|node| Client::new(*node));
    let mut client = clients.next().unwrap();
    let say = |number: usize| {
        if number > 0 && number + 1 == lines {
            until(TIMEOUT, "the last line may be said", || may_end.load(Relaxed));
        }
        std::thread::sleep((first + interval * number as u32).saturating_duration_since(Instant::now()));
        let (key, command) = (format!("line-{number}"), json!({"say": {"from": "ann", "text": text(number)}}));
        let (path, command) = (format!("{}/command", path(room)), command.to_string());
        let response = until(TIMEOUT, "a node answers", || {
            let response = client.try_send("POST", &path, &[("Idempotency-Key", &key)], Some(command.as_bytes()));
            response.filter(|response| !matches!(response.status, 429 | 503 | 504)).or_else(|| {
                client = clients.next().unwrap();
                None
            })
        });
        assert_eq!(response.expect(200).json(), json!({"reply": number}));
        Instant::now()
    };
    (0..lines).map(say).collect()
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(|node| node.client.address).collect()
}

#[test]
#[ignore = "long"]
fn every_listener_gets_each_line_once_and_in_order_although_a_node_is_killed() {
    let given = std::env::var("CHAT_NODES").unwrap_or_default();
    let mut cluster = given.trim().is_empty().then(|| Cluster::of(&example("chat"), 3, false, &[]));
    let parse = |node: &str| node.trim().trim_start_matches("http://").parse().expect("CHAT_NODES has IP:PORT,…");
    let nodes = cluster.as_ref().map_or_else(|| given.split(',').map(parse).collect(), addresses);
    let mut load = Load::connect(&nodes);
    load.talk(&nodes, || {
        let Some(cluster) = &mut cluster else { return };
        let leader = until(TIMEOUT, "the first room has a leader", || {
            cluster.client(0).get(&path(0)).json()["leader"].as_str()?[1..].parse::<usize>().ok()
        });
        cluster.nodes[leader - 1].kill();
    });
    assert!(load.observed.reconnected.load(Relaxed) > 0, "no listener has lost its node");
}

#[test]
#[ignore = "long"]
fn one_node_serves_all_listeners() {
    let mut cluster = Cluster::of(&example("chat"), 3, false, &[]);
    let nodes = addresses(&cluster);
    let before = cluster.nodes[0].process().resident_bytes();
    let mut load = Load::connect(&nodes[..1]);
    load.talk(&nodes[1..], || ());
    let after = cluster.nodes[0].process().resident_bytes();
    let each = after.saturating_sub(before) / load.count as u64;
    println!("the node's memory grew from {} to {} MiB: {each} bytes for each listener", before >> 20, after >> 20);
    assert_eq!(load.observed.reconnected.load(Relaxed), 0);
}
