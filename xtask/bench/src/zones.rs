//! Measures commands to agents when the nodes are far apart, and compares them with etcd's puts. All traffic between
//! nodes passes through relays in this process, which delay it. A client reaches its node without delay, as if both
//! were in the same zone.

mod sales;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use testkit::relay::{Link, Relays};

use super::Options;
use super::child::{Round, WARM_UP, number};
use super::cluster::{Cluster, Layout, NODES, Side, has_etcd, node_names};
use super::load::{Kind, Work};
use super::machine::{busy_time, own_cpu_time};
use super::protocols;
use super::row::{Rounds, Row};
use super::side::{Measured, describe, undisturbed, versus_etcd};
use super::tcp_relay::TcpRelays;

/// The default of `--delay`: a usual round trip between the zones of one region.
const ROUND_TRIP: Duration = Duration::from_millis(2);
const CLIENTS: usize = 256;
/// The size of a counter's value. etcd gets values of the same size.
const BYTES: usize = 8;
/// The warm-up of a round (one timed run) with many clients. It is longer than for one client, because all clients must
/// open their connections.
const LONG_WARM_UP: Duration = Duration::from_secs(1);
/// The number of datagrams that are sent to measure the real round trip through the relay.
const PINGS: usize = 25;
const PING_TIMEOUT: Duration = Duration::from_secs(10);

const ROUND_TRIP_ROW: &str = "zones-round-trip";
/// The rows of the result table that are measured for both systems. Each has a name, a unit, and a function that picks
/// its values from the results.
const ROWS: [(&str, &str, Pick); 8] = [
    ("zones-leader-p50", "us", |results| &results.at_leader.p50_us),
    ("zones-leader-p99", "us", |results| &results.at_leader.p99_us),
    ("zones-follower-p50", "us", |results| &results.at_follower.p50_us),
    ("zones-follower-p99", "us", |results| &results.at_follower.p99_us),
    ("zones-256", "1/s", |results| &results.everywhere.per_second),
    ("zones-256-p99", "us", |results| &results.everywhere.p99_us),
    ("zones-256-cpu", "us", |results| results.everywhere.cpu()),
    ("zones-256-relay", "% of a core", |results| &results.relay_percent),
];

type Pick = fn(&Results) -> &Rounds;

/// The results of one system.
#[derive(Default)]
struct Results {
    /// One client, which sends to the leader's node.
    at_leader: Measured,
    /// One client, which sends to a follower's node. With `--slow-link`, this follower is behind the slow link.
    at_follower: Measured,
    /// Many clients, divided evenly among the nodes.
    everywhere: Measured,
    /// The relay's CPU use during the rounds with many clients.
    relay_percent: Rounds,
}

/// The relays between the nodes of one system.
enum Links {
    Udp(Relays),
    Tcp(TcpRelays),
}

impl Links {
    fn start(side: Side, nodes: &[SocketAddr]) -> Result<Links> {
        Ok(if side == Side::EtcdZones {
            Links::Tcp(TcpRelays::start(nodes)?)
        } else {
            Links::Udp(Relays::start(nodes)?)
        })
    }

    fn front_address(&self, node: usize) -> SocketAddr {
        match self {
            Links::Udp(relays) => relays.front_address(node),
            Links::Tcp(relays) => relays.front_address(node),
        }
    }

    /// Sets all links as the options say. `slow` holds the two nodes whose link gets the delay of `--slow-link`. It is
    /// `None` until the leader is known.
    fn set_links(&self, options: &Options, slow: Option<[usize; 2]>) {
        let (network, nodes) = (&options.network, node_count(options));
        for (source, target) in (0..nodes).flat_map(|source| (0..nodes).map(move |target| (source, target))) {
            let is_slow = slow == Some([source, target]) || slow == Some([target, source]);
            let delay = network.slow_link.filter(|_| is_slow).unwrap_or(round_trip(options)) / 2;
            match self {
                Links::Udp(relays) => relays.set_link(source, target, Link { delay, loss: loss(options) }),
                Links::Tcp(relays) => relays.set_delay(source, target, delay),
            }
        }
    }
}

/// A running system, and its results so far.
struct System {
    name: &'static str,
    cluster: Cluster,
    links: Links,
    results: Results,
}

impl System {
    fn start(options: &Options, name: &'static str, side: Side, tls: &Path) -> Result<System> {
        let mut links = None;
        let mut advertise = |listen: &[SocketAddr]| {
            let links = links.insert(Links::start(side, listen)?);
            links.set_links(options, None);
            Ok((0..listen.len()).map(|node| links.front_address(node)).collect())
        };
        let cluster = Cluster::start_with(side, tls, Layout { nodes: node_count(options), advertise: &mut advertise });
        let cluster = cluster.with_context(|| format!("{name} does not start"))?;
        Ok(System { name, cluster, links: links.context("no relay was started")?, results: Results::default() })
    }

    /// Runs one round of each workload.
    fn rounds(&mut self, options: &Options) -> Result<()> {
        let nodes = node_count(options);
        let leader = number(&self.cluster.command_client("leader")?, "node")? as usize;
        let follower = (leader + 1) % nodes;
        self.links.set_links(options, Some([leader, follower]));
        let (round, _) = self.round(options, "zones-leader", &[leader], 1)?;
        self.results.at_leader.add(&round);
        let (round, _) = self.round(options, "zones-follower", &[follower], 1)?;
        self.results.at_follower.add(&round);
        let (round, relay_cores) = self.round(options, "zones-256", &Vec::from_iter(0..nodes), CLIENTS)?;
        self.results.everywhere.add(&round);
        self.results.relay_percent.add(relay_cores * 100.0, None);
        Ok(())
    }

    /// Runs a round in which `tasks` clients send to these nodes. Also returns how many cores the relay has used.
    fn round(&mut self, options: &Options, label: &str, nodes: &[usize], tasks: usize) -> Result<(Round, f64)> {
        let prefix = format!("at {} ", nodes.iter().map(usize::to_string).collect::<Vec<_>>().join(","));
        self.round_with(options, label, &prefix, tasks)
    }

    /// Like `round`, with the words that precede the client's command `work`.
    fn round_with(&mut self, options: &Options, label: &str, prefix: &str, tasks: usize) -> Result<(Round, f64)> {
        let work = work(options, tasks);
        let (cores, mut relay_cores) = (busy_time().map_or(1, |(_, cores)| cores), 0.0);
        options.name_profile(label);
        let round = undisturbed(options, || {
            // Attribute all CPU time of this process to the relays, because it does little else during a round.
            let (start, cpu) = (Instant::now(), own_cpu_time());
            let (round, _) = self.cluster.round_with(prefix, work)?;
            relay_cores = (own_cpu_time() - cpu).div_duration_f64(start.elapsed());
            Ok(Round { foreign_share: round.foreign_share - relay_cores / cores as f64, ..round })
        })?;
        println!("  {}, {label}, {}: {}", self.name, prefix.trim_end(), describe(&round));
        Ok((round, relay_cores))
    }
}

fn work(options: &Options, tasks: usize) -> Work {
    let warm_up = if tasks == 1 { WARM_UP } else { LONG_WARM_UP };
    Work { kind: Kind::Write, bytes: BYTES, tasks, warm_up, measure: Duration::from_secs_f64(options.seconds) }
}

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    Ok([commands(options)?, sales::measure(options)?].concat())
}

fn commands(options: &Options) -> Result<Vec<Row>> {
    let names: Vec<_> = ROWS.iter().map(|(name, ..)| *name).chain([ROUND_TRIP_ROW]).collect();
    if !options.selects(&names) {
        return Ok(Vec::new());
    }
    options.begin(&names);
    let mut rows = vec![Row::alone(ROUND_TRIP_ROW, "us", &ping(options)?, None)];
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    let nodes = node_names(node_count(options));
    protocols::make_certificates(tls.path(), &nodes.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut systems = vec![System::start(options, "dist-agent", Side::HttpZones, tls.path())?];
    if loss(options) > 0.0 {
        println!("a relay cannot lose bytes of a TCP connection, so the rows have no comparison with etcd");
    } else if has_etcd()? {
        systems.push(System::start(options, "etcd", Side::EtcdZones, tls.path())?);
    } else {
        println!("etcd is not on the PATH (Debian 13: etcd-server), so the rows have no comparison with etcd");
    }
    for _ in 0..options.rounds {
        systems.iter_mut().try_for_each(|system| system.rounds(options))?;
    }
    if let Links::Udp(relays) = &systems[0].links {
        let (passed, dropped) = relays.counts();
        println!("  the relay forwarded {passed} datagrams and dropped {dropped}");
    }
    for (name, unit, pick) in ROWS {
        let etcd = systems.get(1).map(|etcd| pick(&etcd.results));
        rows.push(versus_etcd(name, unit, pick(&systems[0].results), etcd, None));
    }
    Ok(rows)
}

/// Starts one system, and runs one round with many clients, and then one with a single client at the leader's node.
pub fn many_and_one(options: &Options, name: &'static str, side: Side, tls: &Path) -> Result<(Round, Round)> {
    let mut system = System::start(options, name, side, tls)?;
    let (many, _) = system.round(options, "zones-256", &Vec::from_iter(0..node_count(options)), CLIENTS)?;
    let leader = number(&system.cluster.command_client("leader")?, "node")? as usize;
    Ok((many, system.round(options, "zones-leader", &[leader], 1)?.0))
}

/// Measures the real round trip through an idle relay, in microseconds. It exceeds `--delay`, because the relay's
/// threads need time to wake up.
fn ping(options: &Options) -> Result<Rounds> {
    let sockets = [UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?, UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?];
    let relays = Relays::start(&[sockets[0].local_addr()?, sockets[1].local_addr()?])?;
    for (source, target) in [(0, 1), (1, 0)] {
        relays.set_link(source, target, Link { delay: round_trip(options) / 2, loss: 0.0 });
        sockets[source].set_read_timeout(Some(PING_TIMEOUT))?;
    }
    let mut took = Rounds::default();
    for _ in 0..PINGS {
        let start = Instant::now();
        for (source, target) in [(0, 1), (1, 0)] {
            sockets[source].send_to(&[0], relays.front_address(target))?;
            sockets[target].recv(&mut [0]).context("a datagram did not pass the relay")?;
        }
        took.add(start.elapsed().as_secs_f64() * 1e6, None);
    }
    Ok(took)
}

fn node_count(options: &Options) -> usize {
    options.network.nodes.map_or(NODES.len(), usize::from)
}

fn round_trip(options: &Options) -> Duration {
    options.network.delay.unwrap_or(ROUND_TRIP)
}

fn loss(options: &Options) -> f64 {
    options.network.loss.unwrap_or(0.0)
}
