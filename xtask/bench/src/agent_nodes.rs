//! Runs nodes with agents for a benchmark. Only a node can call agents through the library, so the clients are tasks
//! inside the nodes. Each node runs an equal share of the clients.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;

use super::child::{Peer, Round, foreign_share, number};
use super::cluster::{NODES, check_lag, data_folder, start_nodes};
use super::load::Work;
use super::machine::{busy_time, cpu_time_of, memory_of};
use super::profile;
use super::protocols::{AGENTS, Protocol};

/// How long the logs must stay unchanged before the nodes count as idle. A command causes two kinds of delayed work,
/// and both happen within this time. First, the agents' *quota*, which can limit their number, is updated. Second, idle
/// Raft groups *hibernate*: they stop their heartbeats.
const IDLE_TIME: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for the nodes to become idle.
const WAIT_LIMIT: Duration = Duration::from_secs(180);

/// The agents that get commands.
#[derive(Debug, Clone, Copy)]
pub enum TargetAgents {
    /// Any of a thousand existing agents.
    Existing,
    /// A new agent for each command, so that every command activates (creates) an agent.
    New,
}

/// The node processes. Dropping this kills them, and then deletes their data.
pub struct AgentNodes {
    protocol: Protocol,
    nodes: Vec<Peer>,
    _data: TempDir,
}

/// The work that a node has done so far.
#[derive(Debug, Clone, Copy)]
pub struct Done {
    /// The number of entries that the node has written to all its logs.
    pub entries: f64,
    /// The CPU time of its process, in milliseconds.
    pub cpu_ms: f64,
}

impl AgentNodes {
    /// Starts three nodes, and creates a thousand agents on them.
    pub fn start(protocol: Protocol, tls: &Path) -> Result<Self> {
        Self::start_many(protocol, NODES.len(), tls)
    }

    /// Starts `count` nodes, and creates a thousand agents on them.
    pub fn start_many(protocol: Protocol, count: usize, tls: &Path) -> Result<Self> {
        let data = data_folder()?;
        let (nodes, _) = start_nodes(protocol, count, 1, tls, data.path())?;
        let mut nodes = AgentNodes { protocol, nodes, _data: data };
        nodes.command_first("quota")?;
        nodes.divide_among_nodes("counters", 0..AGENTS)?;
        Ok(nodes)
    }

    /// Returns the ids of the nodes' processes.
    pub fn process_ids(&self) -> Vec<u32> {
        self.nodes.iter().map(Peer::id).collect()
    }

    /// Returns the nodes' processes.
    pub fn peers(&mut self) -> &mut [Peer] {
        &mut self.nodes
    }

    /// Divides the agents into this number of shards, and keeps that number.
    pub fn set_shards(&mut self, shards: u32) -> Result<()> {
        self.command_first(&format!("shards {shards}"))
    }

    /// Like `set_shards`, but all nodes lead about the same number of shards, as with the default policy for agents.
    pub fn spread_shards(&mut self, shards: u32) -> Result<()> {
        self.command_first(&format!("spread {shards}"))
    }

    fn command_first(&mut self, command: &str) -> Result<()> {
        let first = self.nodes.first_mut().context("no node")?;
        first.send_command(command)?;
        first.json().map(drop)
    }

    /// Divides the range `agents` into one part per node, and sends each node the line `COMMAND START END` for its
    /// part. The nodes work in parallel. Returns their answers.
    pub fn divide_among_nodes(&mut self, command: &str, agents: Range<u64>) -> Result<Vec<Value>> {
        for (share, node) in shares(agents, self.nodes.len()).zip(&mut self.nodes) {
            node.send_command(&format!("{command} {} {}", share.start, share.end))?;
        }
        self.answers()
    }

    /// Sends the same command to all nodes, and returns their answers.
    pub fn command_all(&mut self, command: &str) -> Result<Vec<Value>> {
        for node in &mut self.nodes {
            node.send_command(command)?;
        }
        self.answers()
    }

    fn answers(&mut self) -> Result<Vec<Value>> {
        self.nodes.iter_mut().map(Peer::json).collect()
    }

    /// Returns the work that each node has done so far.
    pub fn done(&mut self) -> Result<Vec<Done>> {
        let done =
            |answer: &Value| Ok(Done { entries: number(answer, "entries")?, cpu_ms: number(answer, "cpu_us")? / 1e3 });
        self.command_all("count")?.iter().map(done).collect()
    }

    /// Returns, for each node, the number of entries that it has written to all its logs.
    pub fn entries(&mut self) -> Result<Vec<f64>> {
        Ok(self.done()?.iter().map(|done| done.entries).collect())
    }

    /// Waits until no log has grown for the duration `IDLE_TIME`.
    pub fn wait_until_idle(&mut self) -> Result<()> {
        let start = Instant::now();
        let mut entries = self.entries()?;
        let mut since = Instant::now();
        while since.elapsed() < IDLE_TIME {
            ensure!(start.elapsed() < WAIT_LIMIT, "logs still grow {WAIT_LIMIT:?} after the last command");
            std::thread::sleep(POLL_INTERVAL);
            let now = self.entries()?;
            if now != entries {
                (entries, since) = (now, Instant::now());
            }
        }
        Ok(())
    }

    /// Returns the mean resident memory per node, in bytes.
    pub fn memory(&self) -> Result<f64> {
        let memory = self.nodes.iter().map(|node| memory_of(node.id()).map(|bytes| bytes as f64));
        let sum: Option<f64> = memory.sum();
        Ok(sum.context("the memory of a process is not known")? / self.nodes.len() as f64)
    }

    fn cpu(&self) -> f64 {
        self.nodes.iter().map(|node| cpu_time_of(node.id()).as_secs_f64()).sum()
    }

    /// Runs one round, which is one timed run of the workload. The reported latencies are those of the slowest node.
    pub fn round(&mut self, which: TargetAgents, work: Work) -> Result<Round> {
        let prefix = match which {
            TargetAgents::Existing => "existing ",
            TargetAgents::New => "new ",
        };
        self.round_with(prefix, work)
    }

    /// Like `round`, but `prefix` selects the workload. The prefix is put in front of the `work` command that each node
    /// gets.
    pub fn round_with(&mut self, prefix: &str, work: Work) -> Result<Round> {
        let before = self.entries()?;
        let tasks = shares(0..work.tasks as u64, self.nodes.len()).map(|share| (share.end - share.start) as usize);
        for (node, tasks) in self.nodes.iter_mut().zip(tasks) {
            node.send_work(prefix, Work { tasks, ..work })?;
        }
        for node in &mut self.nodes {
            node.expect("begin")?;
        }
        let (busy, start, cpu) = (busy_time(), Instant::now(), self.cpu());
        let sampling = profile::start(&format!("{:?}", self.protocol), vec![("nodes", self.process_ids())])?;
        std::thread::sleep(work.measure.saturating_sub(start.elapsed()));
        let (busy_end, time, cpu_end) = (busy_time(), start.elapsed(), self.cpu());
        let (mut operations, mut per_second, mut p50_us, mut p99_us) = (0.0, 0.0, 0.0_f64, 0.0_f64);
        for client in self.answers()? {
            operations += number(&client, "operations")?;
            per_second += number(&client, "operations")? / number(&client, "seconds")?;
            p50_us = p50_us.max(number(&client, "p50_us")?);
            p99_us = p99_us.max(number(&client, "p99_us")?);
        }
        sampling.draw()?;
        ensure!(operations > 0.0, "the clients completed nothing; a longer round may help (--seconds)");
        self.check(&before)?;
        let own = cpu_end - cpu;
        let foreign_share = foreign_share(busy, busy_end, time, own);
        Ok(Round { per_second, cpu_us: own * 1e6 / operations, p50_us, p99_us, foreign_share })
    }

    /// Returns an error if a node has exited or lags behind, because the round is then invalid.
    fn check(&mut self, before: &[f64]) -> Result<()> {
        for node in &mut self.nodes {
            node.process.check_running()?;
        }
        // In a larger cluster, the nodes have different groups, so their logs cannot be compared.
        if self.nodes.len() > NODES.len() { Ok(()) } else { check_lag(before, &self.entries()?) }
    }
}

/// Divides a range into parts of about the same size.
pub fn shares(all: Range<u64>, parts: usize) -> impl Iterator<Item = Range<u64>> {
    let (count, parts) = (all.end - all.start, parts as u64);
    let border = move |part: u64| all.start + count * part / parts;
    (0..parts).map(move |part| border(part)..border(part + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_the_whole_and_almost_equal() {
        assert_eq!(shares(10..20, 3).collect::<Vec<_>>(), [10..13, 13..16, 16..20]);
        assert_eq!(shares(0..1, 3).collect::<Vec<_>>(), [0..0, 0..0, 0..1]);
    }
}
