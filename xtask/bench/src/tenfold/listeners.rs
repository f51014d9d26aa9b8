//! Many listeners, each on its own agent. Three processes hold the listeners: HTTP clients, or the nodes themselves.

use std::ffi::OsString;
use std::ops::Range;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::run::{Aim, Baseline, Run, cpu_seconds};
use crate::agent_nodes::{AgentNodes, shares};
use crate::child::{Peer, number};
use crate::cluster::Side;
use crate::protocols::{Protocol, Role};
use crate::row::Rounds;

const OVER_HTTP: u64 = 30_000;
const IN_LIBRARY: u64 = 100_000;
/// The number of listeners in the baseline.
const FEW: u64 = 10;

const ALLOWED_DELAY: &str = "twice that of 10 listeners, plus 10 ms";
const FEW_CPU: &str = "with 10 listeners";

pub const AIMS: &[Aim] = &[
    Aim::new("unconnected", "listeners").at_most(0.0),
    Aim::new("p50", "ms").against(Baseline::Figure(ALLOWED_DELAY)).at_most(1.0),
    Aim::new("write-cpu", "us").against(Baseline::Figure(FEW_CPU)),
    Aim::new("reconnect", "s"),
    Aim::new("lost", "messages").at_most(0.0),
    Aim::new("queries", "per write elsewhere").at_most(0.0),
];
/// Queries can be counted only inside the nodes.
pub const HTTP_AIMS: &[Aim] = AIMS.split_at(AIMS.len() - 1).0;

pub async fn over_http(run: &mut Run) -> Result<()> {
    let (cluster, _) = run.start(Side::HttpDurable)?;
    let (mut addresses, mut peers) = (cluster.client_addresses(), Vec::new());
    for _ in 0..addresses.len() {
        let members: Vec<OsString> =
            addresses.iter().map(|address| format!("--member=node={address}").into()).collect();
        peers.push(Peer::spawn(Protocol::HttpListeners, Role::Client, &members)?.0);
        addresses.rotate_left(1);
    }
    measure(run, Processes { peers: &mut peers, nodes: cluster.node_ids() }, OVER_HTTP)
}

pub async fn in_library(run: &mut Run) -> Result<()> {
    let mut nodes = AgentNodes::start(Protocol::Agents, &run.tls)?;
    measure(run, Processes { nodes: nodes.process_ids(), peers: nodes.peers() }, IN_LIBRARY)
}

fn measure(run: &mut Run, mut processes: Processes, full: u64) -> Result<()> {
    let (count, ms) = (run.count(full).max(FEW), run.time(1.0).as_millis());
    processes.add(0..FEW)?;
    processes.send("watch")?;
    let few = processes.median_delay(ms)?;
    run.figures.set("p50 of 10 listeners", few);
    run.figures.set(ALLOWED_DELAY, 2.0 * few + 10.0);
    run.figures.set(FEW_CPU, processes.write_elsewhere(ms)?.1);

    let (start, added) = (Instant::now(), processes.add(FEW..count)?);
    println!("  {count} listeners have tried to connect for {:.1?}", start.elapsed());
    run.figures.set("unconnected", sum(&added, "unconnected")?);
    require_zero(&added, "unconnected")?;
    run.figures.set("p50", processes.median_delay(ms)?);
    let (queries, cpu_us) = processes.write_elsewhere(ms)?;
    if let Some(queries) = queries {
        // A watch also reads on a slow timer, which can hit one of two rounds. Reads that writes cause would hit both.
        run.figures.set("queries", queries.min(processes.write_elsewhere(ms)?.0.context("no count of queries")?));
    }
    run.figures.set("write-cpu", cpu_us);

    // Each listener must get one message that is published while it is away, and one after it has returned.
    processes.send("disconnect")?;
    processes.send("publish")?;
    let start = Instant::now();
    require_zero(&processes.send("reconnect")?, "unconnected")?;
    run.figures.set("reconnect", start.elapsed().as_secs_f64());
    processes.send("publish")?;
    let arrived = processes.send("wait")?;
    run.figures.set("lost", sum(&arrived, "lost")?);
    require_zero(&arrived, "lost")
}

struct Processes<'a> {
    /// The processes that hold the listeners.
    peers: &'a mut [Peer],
    /// The ids of the nodes' processes.
    nodes: Vec<u32>,
}

impl Processes<'_> {
    /// Sends a command to all processes, and returns their answers.
    fn send(&mut self, command: &str) -> Result<Vec<Value>> {
        self.send_each(std::iter::repeat(command.to_owned()))
    }

    fn send_each(&mut self, commands: impl Iterator<Item = String>) -> Result<Vec<Value>> {
        for (peer, command) in self.peers.iter_mut().zip(commands) {
            peer.send_command(&format!("listeners {command}"))?;
        }
        self.peers.iter_mut().map(Peer::json).collect()
    }

    fn add(&mut self, topics: Range<u64>) -> Result<Vec<Value>> {
        self.send_each(shares(topics, self.peers.len()).map(|share| format!("add {} {}", share.start, share.end)))
    }

    /// Returns the median time from the start of a command to the arrival of its message, in milliseconds.
    fn median_delay(&mut self, ms: u128) -> Result<f64> {
        // Create all topics first, because the first command to an agent takes longer.
        self.send("publish")?;
        require_zero(&self.send("wait")?, "lost")?;
        let mut delays = Rounds::default();
        for answer in self.send(&format!("probe {ms}"))? {
            let some = answer["delays_ms"].as_array().context("no delays")?;
            some.iter().filter_map(Value::as_f64).for_each(|delay| delays.add(delay, None));
        }
        Ok(delays.median())
    }

    /// Writes to an agent without listeners. Returns the queries per write, and the nodes' CPU time per write in
    /// microseconds.
    fn write_elsewhere(&mut self, ms: u128) -> Result<(Option<f64>, f64)> {
        let (before, cpu) = (self.queries()?, cpu_seconds(&self.nodes));
        let writes = sum(&self.send(&format!("write {ms}"))?, "writes")?;
        let cpu = cpu_seconds(&self.nodes) - cpu;
        let queries = self.queries()?.zip(before).map(|(after, before)| (after - before) / writes);
        Ok((queries, cpu * 1e6 / writes))
    }

    /// Returns the number of queries so far, if the processes count them.
    fn queries(&mut self) -> Result<Option<f64>> {
        Ok(self.send("queries")?.iter().map(|answer| answer["queries"].as_f64()).sum())
    }
}

fn sum(answers: &[Value], field: &str) -> Result<f64> {
    answers.iter().map(|answer| number(answer, field)).sum()
}

fn require_zero(answers: &[Value], field: &str) -> Result<()> {
    let count = sum(answers, field)?;
    let error = answers.iter().find_map(|answer| answer["error"].as_str()).unwrap_or("none");
    ensure!(count == 0.0, "{field}: {count}; the latest error of a listener: {error}");
    Ok(())
}
