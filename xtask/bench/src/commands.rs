//! Measures the cost of a command that is sent to an agent, to a plain Raft group, or over HTTP. Some setups have many
//! shards or groups. With `--earlier`, each row of the result table is also measured with the benchmark program of an
//! earlier commit, for comparison. The two programs take turns, so that a change in the machine's speed affects both
//! alike.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Options;
use super::agent_nodes::{AgentNodes, TargetAgents};
use super::child::{Round, with_program};
use super::cluster::{Cluster, NODES, Side};
use super::load::{Kind, Work};
use super::protocols::{self, Protocol};
use super::row::{Rounds, Row};
use super::side::{Measured, describe, undisturbed};

/// The size of a counter's value. Plain groups get values of the same size.
const BYTES: usize = 8;
const WARM_UP: Duration = Duration::from_secs(1);

/// The nodes that a row measures.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Setup {
    /// Agents in this number of shards. The clients run inside the nodes.
    Agents { shards: u32 },
    /// Nodes with a separate client process.
    Cluster(Side),
}

const ONE_SHARD: Setup = Setup::Agents { shards: 1 };
const MANY_SHARDS: Setup = Setup::Agents { shards: 64 };
const ONE_GROUP: Setup = Setup::Cluster(Side::Ours { groups: 1 });
const MANY_GROUPS: Setup = Setup::Cluster(Side::Ours { groups: 2_000 });

/// The name, the nodes and the number of clients of each row. A row with one client shows the median latency. The other
/// rows show the CPU time per command.
const ROWS: [(&str, Setup, usize); 8] = [
    ("agent-cpu", ONE_SHARD, 256),
    ("agent-p50", ONE_SHARD, 1),
    ("group-cpu", ONE_GROUP, 256),
    ("group-p50", ONE_GROUP, 1),
    ("http-cpu", Setup::Cluster(Side::HttpDurable), 256),
    ("shards-64-cpu", MANY_SHARDS, 256),
    ("shards-64-busy-cpu", MANY_SHARDS, 2_048),
    ("groups-2000-cpu", MANY_GROUPS, 256),
];

/// The name and the number of clients of each row that compares [`MANY_SHARDS`] with [`ONE_SHARD`].
const SHARDING_ROWS: [(&str, usize); 2] = [("sharding-cpu", 256), ("sharding-busy-cpu", 2_048)];
/// The number of clients of the single shard in these rows.
const ONE_SHARD_CLIENTS: usize = 256;

/// The running processes of a [`Setup`].
enum Running {
    Agents { nodes: AgentNodes, shards: u32 },
    Cluster(Box<Cluster>),
}

impl Running {
    fn start(setup: Setup, tls: &Path) -> Result<Self> {
        match setup {
            Setup::Agents { shards } => {
                let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
                nodes.set_shards(shards)?;
                Ok(Self::Agents { nodes, shards })
            }
            Setup::Cluster(side) => Ok(Self::Cluster(Box::new(Cluster::start(side, tls)?))),
        }
    }

    fn round(&mut self, work: Work) -> Result<Round> {
        match self {
            Self::Agents { nodes, .. } => nodes.round(TargetAgents::Existing, work),
            Self::Cluster(cluster) => Ok(cluster.round(work)?.0),
        }
    }

    /// Waits until many shards have stopped their heartbeats, which would disturb the other side's round.
    fn wait_until_quiet(&mut self) -> Result<()> {
        match self {
            Self::Agents { nodes, shards: 2.. } => nodes.wait_until_idle(),
            _ => Ok(()),
        }
    }
}

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    protocols::make_certificates(tls.path(), &[NODES.as_slice(), &["client"]].concat())?;
    let selected: Vec<_> = ROWS.into_iter().filter(|(name, ..)| options.selects(&[name])).collect();
    let mut rows = Vec::new();
    for same_setup in selected.chunk_by(|a, b| a.1 == b.1) {
        let start = || Running::start(same_setup[0].1, tls.path());
        let mut sides = vec![("this program", start()?)];
        if let Some(program) = &options.earlier {
            sides.push(("earlier program", with_program(program, start)?));
        }
        for &(name, _, clients) in same_setup {
            options.begin(&[name]);
            rows.push(row(options, name, [clients; 2], &mut sides)?);
        }
    }
    rows.extend(sharding_rows(options, tls.path())?);
    Ok(rows)
}

/// Measures the [`SHARDING_ROWS`]. With `--earlier`, the earlier program runs the single shard.
fn sharding_rows(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    if !options.selects(&SHARDING_ROWS.map(|(name, _)| name)) {
        return Ok(Vec::new());
    }
    let start = || Running::start(ONE_SHARD, tls);
    let baseline = match &options.earlier {
        Some(program) => ("earlier program, one shard", with_program(program, start)?),
        None => ("one shard", start()?),
    };
    let mut sides = [("64 shards", Running::start(MANY_SHARDS, tls)?), baseline];
    let selected = SHARDING_ROWS.into_iter().filter(|(name, _)| options.selects(&[name]));
    let measure = |(name, clients)| {
        options.begin(&[name]);
        row(options, name, [clients, ONE_SHARD_CLIENTS], &mut sides)
    };
    selected.map(measure).collect()
}

/// Measures one or two sides in turns. `clients` has the number of clients of each side.
fn row(options: &Options, name: &'static str, clients: [usize; 2], sides: &mut [(&str, Running)]) -> Result<Row> {
    let measure = Duration::from_secs_f64(options.seconds);
    let mut measured: Vec<_> = sides.iter().map(|_| Measured::default()).collect();
    for _ in 0..options.rounds {
        for (at, measured) in measured.iter_mut().enumerate() {
            if let Some((_, other)) = sides.get_mut(1 - at) {
                other.wait_until_quiet()?;
            }
            let (side, running) = &mut sides[at];
            let work = Work { kind: Kind::Write, bytes: BYTES, tasks: clients[at], warm_up: WARM_UP, measure };
            let round = undisturbed(options, || running.round(work))?;
            println!("  {side}: {}", describe(&round));
            measured.add(&round);
        }
    }
    let shown: Vec<&Rounds> =
        measured.iter().map(|side| if clients[0] == 1 { &side.p50_us } else { side.cpu() }).collect();
    Ok(match sides.get(1) {
        Some((baseline, _)) => Row::against(name, "us", shown[0], (baseline, shown[1]), None),
        None => Row::alone(name, "us", shown[0], None),
    })
}
