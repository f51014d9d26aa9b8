//! Measures how a cluster scales. The first benchmark measures the rate of commands with 3, 6 and 12 nodes. The second
//! measures how an idle node's CPU time and memory grow with the size of its cluster.
//!
//! For the rates, each node is limited to a fixed share of a core, so that more nodes have more CPU time in total. The
//! numbers of shards, agents and clients grow with the number of nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;

use super::Options;
use super::agent_nodes::AgentNodes;
use super::child::number;
use super::cluster::node_names;
use super::cpu_shares::CpuShares;
use super::load::{Kind, Work};
use super::machine::memory_of;
use super::protocols::{self, AGENTS, Protocol};
use super::row::{Rounds, Row};
use super::side::{Measured, at_least, describe, undisturbed};

/// The target: doubling the number of nodes must multiply the rate of commands by at least this factor.
const GAIN: f64 = 1.7;
const WARM_UP: Duration = Duration::from_secs(1);

/// The clusters that are measured under load. Each entry has the number of nodes, and the names of the cluster's rows
/// in the result table. The last four of these rows show the counters in [`COSTS`].
const SIZES: [(usize, [&str; 7]); 3] = [
    (
        3,
        [
            "nodes-3",
            "nodes-3-cpu",
            "nodes-3-used",
            "nodes-3-messages",
            "nodes-3-batches",
            "nodes-3-entries",
            "nodes-3-syncs",
        ],
    ),
    (
        6,
        [
            "nodes-6",
            "nodes-6-cpu",
            "nodes-6-used",
            "nodes-6-messages",
            "nodes-6-batches",
            "nodes-6-entries",
            "nodes-6-syncs",
        ],
    ),
    (
        12,
        [
            "nodes-12",
            "nodes-12-cpu",
            "nodes-12-used",
            "nodes-12-messages",
            "nodes-12-batches",
            "nodes-12-entries",
            "nodes-12-syncs",
        ],
    ),
];
/// The counters of a node that are reported per command: the messages that it sends, the batches that carry these
/// messages, its log entries, and the syncs of its log.
const COSTS: [&str; 4] = ["messages", "batches", "entries", "syncs"];

/// The numbers of nodes in two idle clusters. A node of the larger cluster has more peers, so its additional CPU time
/// and memory show the cost of a peer.
const IDLE_SIZES: [usize; 2] = [8, 32];
/// The name and the unit of each row about idle nodes, in the order of the results of [`idle_node`].
const IDLE_ROWS: [(&str, &str); 2] = [("peer-cpu", "us/s"), ("peer-memory", "KB")];

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    let nodes = node_names(IDLE_SIZES[1]);
    protocols::make_certificates(tls.path(), &nodes.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut rows = rates(options, tls.path())?;
    let idle_names = IDLE_ROWS.map(|(name, _)| name);
    if options.selects(&idle_names) {
        options.begin(&idle_names);
        rows.extend(peers(options, tls.path())?);
    }
    Ok(rows)
}

/// The results of a cluster under load.
#[derive(Default)]
struct Loaded {
    measured: Measured,
    /// The CPU time that the nodes have used, as a percentage of their limit.
    used: Rounds,
    costs: [Rounds; COSTS.len()],
}

fn rates(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let (mut rows, mut previous) = (Vec::new(), None::<(String, Measured)>);
    for (count, names) in SIZES {
        if !options.selects(&names) {
            previous = None;
            continue;
        }
        options.begin(&names);
        let shares = match CpuShares::create(count, options.per_node.cpu_per_node) {
            Ok(shares) => shares,
            Err(error) => {
                println!("the rates are not measured, because the nodes' CPU time cannot be limited: {error:#}");
                break;
            }
        };
        let Loaded { measured, used, costs } = load(options, count, &shares, tls)?;
        let [rate, cpu, used_name, cost_names @ ..] = names;
        rows.push(match &previous {
            Some((half, theirs)) => {
                Row::against(rate, "1/s", &measured.per_second, (half, &theirs.per_second), at_least(GAIN))
            }
            None => Row::alone(rate, "1/s", &measured.per_second, None),
        });
        rows.push(Row::alone(cpu, "us", measured.cpu(), None));
        rows.push(Row::alone(used_name, "% of the shares", &used, None));
        rows.extend(cost_names.into_iter().zip(&costs).map(|(name, cost)| Row::alone(name, "per command", cost, None)));
        previous = Some((format!("{count} nodes"), measured));
    }
    Ok(rows)
}

/// Starts `count` nodes, limits them to their shares, and measures all rounds.
fn load(options: &Options, count: usize, shares: &CpuShares, tls: &Path) -> Result<Loaded> {
    let (per_node, agents) = (&options.per_node, AGENTS * count as u64);
    let mut nodes = AgentNodes::start_many(Protocol::Agents, count, tls)?;
    nodes.spread_shards(per_node.shards_per_node * count as u32)?;
    nodes.divide_among_nodes("counters", AGENTS..agents)?;
    // Wait for the leaders to reach their intended nodes.
    nodes.wait_until_idle()?;
    shares.limit(&nodes.process_ids())?;
    let (tasks, measure) = (per_node.clients_per_node as usize * count, Duration::from_secs_f64(options.seconds));
    let work = Work { kind: Kind::Write, bytes: 0, tasks, warm_up: WARM_UP, measure };
    let mut loaded = Loaded::default();
    for _ in 0..options.rounds {
        let before = nodes.command_all("count")?;
        let round = undisturbed(options, || nodes.round_with(&format!("among {agents} "), work))?;
        let after = nodes.command_all("count")?;
        println!("  {count} nodes: {}", describe(&round));
        print_balance(&before, &after)?;
        loaded.measured.add(&round);
        let cores = round.cpu_us * round.per_second / 1e6;
        loaded.used.add(cores / (count as f64 * f64::from(per_node.cpu_per_node) / 100.0) * 100.0, None);
        let total = |field| anyhow::Ok(increases(&before, &after, field)?.iter().sum::<f64>());
        for (field, cost) in COSTS.into_iter().zip(&mut loaded.costs) {
            cost.add(total(field)? / total("commands")?, None);
        }
    }
    Ok(loaded)
}

/// Prints three numbers for each node: how many groups it leads, how many replicas it has, and its CPU time. The time
/// is shown as a percentage of the busiest node's CPU time.
fn print_balance(before: &[Value], after: &[Value]) -> Result<()> {
    let cpu = increases(before, after, "cpu_us")?;
    let most = cpu.iter().copied().fold(0.0, f64::max);
    let node =
        |(count, cpu): (&Value, &f64)| format!("{}/{}/{:.0}%", count["leads"], count["replicas"], cpu / most * 100.0);
    println!("    led groups/replicas/CPU: {}", after.iter().zip(&cpu).map(node).collect::<Vec<_>>().join(" "));
    Ok(())
}

/// Returns how much the counter `field` has grown on each node. `before` and `after` are the nodes' answers to the
/// command `count`.
fn increases(before: &[Value], after: &[Value], field: &str) -> Result<Vec<f64>> {
    before.iter().zip(after).map(|(before, after)| Ok(number(after, field)? - number(before, field)?)).collect()
}

/// Measures how much more CPU time and memory an idle node needs for each additional node in its cluster.
fn peers(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let [few, many] = IDLE_SIZES;
    let (small, large) = (idle_node(options, few, tls)?, idle_node(options, many, tls)?);
    let rows = IDLE_ROWS.into_iter().zip(small.iter().zip(&large)).map(|((name, unit), (small, large))| {
        let mut per_peer = Rounds::default();
        per_peer.add((large.median() - small.median()) / (many - few) as f64, None);
        let totals = format!("a node among {few}: {:.0}; among {many}: {:.0}", small.median(), large.median());
        Row::alone(name, unit, &per_peer, None).with_reference(&totals)
    });
    Ok(rows.collect())
}

/// Returns the costs of the median node in an idle cluster of `count` nodes. The cluster has one shard per node.
fn idle_node(options: &Options, count: usize, tls: &Path) -> Result<[Rounds; IDLE_ROWS.len()]> {
    let mut nodes = AgentNodes::start_many(Protocol::Agents, count, tls)?;
    nodes.spread_shards(count as u32)?;
    nodes.wait_until_idle()?;
    let mut costs: [Rounds; IDLE_ROWS.len()] = Default::default();
    for _ in 0..options.rounds {
        let (start, before) = (Instant::now(), nodes.command_all("count")?);
        std::thread::sleep(Duration::from_secs_f64(options.seconds));
        let (seconds, after) = (start.elapsed().as_secs_f64(), nodes.command_all("count")?);
        let cpu: Vec<_> = increases(&before, &after, "cpu_us")?.iter().map(|cpu_us| cpu_us / seconds).collect();
        let memory = nodes.process_ids().into_iter().map(|id| Some(memory_of(id)? as f64 / 1e3));
        let memory = memory.collect::<Option<_>>().context("the memory of a process is not known")?;
        let measured = [cpu, memory];
        print!("  {count} idle nodes, median (maximum):");
        for ((values, cost), (_, unit)) in measured.iter().zip(&mut costs).zip(IDLE_ROWS) {
            let mut of_nodes = Rounds::default();
            values.iter().for_each(|value| of_nodes.add(*value, None));
            print!(" {:.0} ({:.0}) {unit}", of_nodes.median(), values.iter().copied().fold(0.0, f64::max));
            cost.add(of_nodes.median(), None);
        }
        println!();
    }
    Ok(costs)
}
