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

/// The running processes of a [`Setup`].
enum Running {
    Agents(AgentNodes),
    Cluster(Box<Cluster>),
}

impl Running {
    fn start(setup: Setup, tls: &Path) -> Result<Self> {
        match setup {
            Setup::Agents { shards } => {
                let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
                nodes.set_shards(shards)?;
                Ok(Self::Agents(nodes))
            }
            Setup::Cluster(side) => Ok(Self::Cluster(Box::new(Cluster::start(side, tls)?))),
        }
    }

    fn round(&mut self, work: Work) -> Result<Round> {
        match self {
            Self::Agents(nodes) => nodes.round(TargetAgents::Existing, work),
            Self::Cluster(cluster) => Ok(cluster.round(work)?.0),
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
            rows.push(row(options, name, clients, &mut sides)?);
        }
    }
    Ok(rows)
}

fn row(options: &Options, name: &'static str, tasks: usize, sides: &mut [(&str, Running)]) -> Result<Row> {
    let measure = Duration::from_secs_f64(options.seconds);
    let work = Work { kind: Kind::Write, bytes: BYTES, tasks, warm_up: WARM_UP, measure };
    let mut measured: Vec<_> = sides.iter().map(|_| Measured::default()).collect();
    for _ in 0..options.rounds {
        for ((side, running), measured) in sides.iter_mut().zip(&mut measured) {
            let round = undisturbed(options, || running.round(work))?;
            println!("  {side}: {}", describe(&round));
            measured.add(&round);
        }
    }
    let shown: Vec<&Rounds> = measured.iter().map(|side| if tasks == 1 { &side.p50_us } else { side.cpu() }).collect();
    Ok(match sides.get(1) {
        Some((earlier, _)) => Row::against(name, "us", shown[0], (earlier, shown[1]), None),
        None => Row::alone(name, "us", shown[0], None),
    })
}
