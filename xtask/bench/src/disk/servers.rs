//! Runs three nodes, each in its own memory cgroup, and measures their processes and folders.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use dist_agent_dev::client::{Client, Request};
use dist_agent_dev::nodes::{Environment, Nodes, Setup};
use dist_agent_dev::processes::ProcessStatus;
use dist_agent_dev::{ports, signals};
use serde_json::Value;
use tempfile::TempDir;
use testkit::bytes_in;

use super::api::Api;
use crate::cgroups::{Cgroup, PROCESSES};
use crate::cluster::data_folder;
use crate::machine::{anonymous_memory_of, cpu_time_of};
use crate::options::Disk;

pub const NAMES: [&str; 3] = ["n1", "n2", "n3"];
pub const MIB: f64 = (1 << 20) as f64;
/// The quota for agents that are not a part of the checked data.
pub const OTHERS: &str = "others";

const CGROUP_BYTES: u64 = 512 << 20;
/// The setting of a node without a cgroup. It equals the default of a node inside the cgroup.
const MAX_MEMORY: &str = "384MiB";
const MAX_MEMORY_METRIC: &str = "dist_agent_max_memory_bytes ";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Starts a node. A node reads its memory limit when it starts, so the process enters the cgroup before that.
const LAUNCHER: &str = r#"#!/bin/sh -e
echo $$ > "$BENCH_NODE.pid"
[ -z "$BENCH_CGROUP" ] || echo $$ > "$BENCH_CGROUP"
exec "$(cat "$BENCH_NODE.program")" "$@"
"#;

/// Whether the nodes run in cgroups. An earlier release keeps all data in memory, so it would be killed there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    Limited,
    Unlimited,
}

/// Dropping this kills the nodes, and then removes their data and their cgroups.
pub struct Servers {
    pub nodes: Nodes,
    pub api: Api,
    pub memory: Memory,
    /// The nodes' `--max-memory` in bytes; NaN if they do not report it.
    pub max_memory: f64,
    /// The nodes that have ended on their own since the last call of `take_ended`.
    ended: usize,
    folder: TempDir,
    _cgroups: Vec<Cgroup>,
}

impl Servers {
    pub fn start(options: &Disk, program: &Path, memory: Memory) -> Result<Servers> {
        signals::check()?;
        let cgroups = if memory == Memory::Limited { create_cgroups() } else { Vec::new() };
        let folder = data_folder()?;
        let (directory, launcher) = (folder.path().to_owned(), folder.path().join("launch"));
        fs::write(&launcher, LAUNCHER)?;
        #[cfg(unix)]
        fs::set_permissions(&launcher, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        let environment = Some(environment(options, directory.clone(), &cgroups));
        let setup = Setup { program: launcher, directory, memory: false, flags: Vec::new(), environment };
        let nodes = Nodes::new(setup, &ports::addresses(NAMES.len(), None, None)?, NAMES.len());
        let api = Api::new(Client::new(nodes.http()), Duration::from_secs(options.phase_limit));
        let mut servers = Servers { nodes, api, memory, max_memory: f64::NAN, ended: 0, folder, _cgroups: cgroups };
        NAMES.iter().try_for_each(|name| servers.set_program(name, program))?;
        servers.start_missing()?;
        servers.api.create_quota(OTHERS)?;
        Ok(servers)
    }

    /// Sets the program for a node's next starts.
    pub fn set_program(&self, name: &str, program: &Path) -> Result<()> {
        let program = std::path::absolute(program)?;
        Ok(fs::write(self.path(&format!("{name}.program")), program.as_os_str().as_encoded_bytes())?)
    }

    /// Starts the nodes that do not run, and waits until all are ready.
    pub fn start_missing(&mut self) -> Result<()> {
        self.launch_missing()?;
        let Servers { nodes, api, .. } = self;
        NAMES.iter().try_for_each(|name| {
            api.wait_until(&format!("{name} is ready"), || {
                nodes.check_alive(&[])?;
                nodes.is_up(name, &api.client)
            })
        })
    }

    /// Starts the nodes that do not run.
    pub fn launch_missing(&mut self) -> Result<()> {
        self.ended = self.take_ended();
        for name in NAMES {
            if self.nodes.check_runs(name).is_err() {
                self.nodes.launch(name)?;
            }
        }
        Ok(())
    }

    /// Reports the nodes that have ended on their own since the last call, and returns their number.
    pub fn take_ended(&mut self) -> usize {
        if let Err(error) = self.nodes.check_alive(&[]) {
            println!("  {error:#}");
        }
        for (name, _, status) in self.nodes.statuses() {
            if let ProcessStatus::Ended(status) = status {
                println!("  ENDED: {name} ({status}); SIGKILL usually means that its cgroup ran out of memory");
                // This only marks the node as stopped, which cannot fail.
                let _ = self.nodes.end(&name, &self.api.client);
                self.ended += 1;
            }
        }
        std::mem::take(&mut self.ended)
    }

    /// Polls a path until its answer is accepted. Fails if a node ends meanwhile.
    pub fn wait_for(&mut self, path: &str, accepts: impl Fn(&Value) -> bool) -> Result<Value> {
        let (Servers { nodes, api, .. }, mut last) = (self, Value::Null);
        let waited = api.wait_until(&format!("{path} changes"), || {
            nodes.check_alive(&[])?;
            last = api.get(path)?;
            Ok(accepts(&last))
        });
        waited.with_context(|| format!("the last answer was {last}"))?;
        Ok(last)
    }

    /// Waits until all nodes are ready, and every group has three replicas that are up to date.
    pub fn wait_safe(&mut self) -> Result<()> {
        self.start_missing()?;
        self.wait_for("/v1/redundancy", |found| found["safe"] == true && found["fewest"] == NAMES.len()).map(drop)
    }

    /// Runs `work`. Also returns the highest anonymous memory of any node during that time.
    pub fn with_peak_memory<T>(&mut self, work: impl FnOnce(&mut Servers) -> T) -> (T, u64) {
        let (folder, (running, ended)) = (self.folder.path().to_owned(), mpsc::channel::<()>());
        let sampler = thread::spawn(move || {
            let mut peak = largest_memory(&folder);
            while ended.recv_timeout(SAMPLE_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                peak = peak.max(largest_memory(&folder));
            }
            peak
        });
        let result = work(self);
        drop(running);
        self.read_max_memory();
        (result, sampler.join().unwrap_or(u64::MAX))
    }

    /// Updates `max_memory`, if any node reports it.
    pub fn read_max_memory(&mut self) {
        let metrics = self.ask_any("/metrics").unwrap_or_default();
        let reported = metrics.lines().find_map(|line| line.strip_prefix(MAX_MEMORY_METRIC)?.parse().ok());
        self.max_memory = reported.unwrap_or(self.max_memory);
    }

    /// Returns the anonymous memory of the largest node, in MiB.
    pub fn memory_mib(&self) -> f64 {
        largest_memory(self.folder.path()) as f64 / MIB
    }

    /// Returns the size of the largest node's files, in MiB.
    pub fn disk_mib(&self) -> f64 {
        NAMES.iter().map(|name| bytes_in(&self.path(name))).max().unwrap_or(0) as f64 / MIB
    }

    /// Returns the CPU time of all nodes, in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        processes(self.folder.path()).map(|id| cpu_time_of(id).as_secs_f64()).sum()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn summary(&self) -> String {
        let Some(agents) = self.ask_any("/v1/keyspaces/agents") else { return "no node answers".to_owned() };
        let agents: Value = serde_json::from_str(&agents).unwrap_or_default();
        let (memory, disk, shards, moves) = (self.memory_mib(), self.disk_mib(), &agents["shards"], &agents["moves"]);
        format!("memory {memory:.0} MiB, disk {disk:.0} MiB, {shards} shards, {moves} moves")
    }

    /// Prints the first problem of each kind that the cluster reports.
    pub fn print_problems(&self) {
        let health: Value = serde_json::from_str(&self.ask_any("/v1/health").unwrap_or_default()).unwrap_or_default();
        let mut problems = health["problems"].as_array().cloned().unwrap_or_default();
        problems.dedup_by_key(|problem| problem["code"].clone());
        problems.iter().for_each(|problem| println!("  health: {}: {}", problem["code"], problem["message"]));
    }

    /// Asks each node at most once, even if the phase is out of time.
    fn ask_any(&self, path: &str) -> Option<String> {
        NAMES.iter().find_map(|name| Some(self.api.client.send_to(name, &Request::get(path)).ok()?.text()))
    }
}

/// Returns a cgroup for each node, or none if the system refuses them.
fn create_cgroups() -> Vec<Cgroup> {
    let settings = [("memory.limit_in_bytes", CGROUP_BYTES), ("memory.swappiness", 0)];
    let created: Result<_> = NAMES.iter().map(|_| Cgroup::create("memory", &settings)).collect();
    created.unwrap_or_else(|error| {
        println!("NO CGROUPS: the nodes get --max-memory instead, and their file cache has no limit: {error:#}");
        Vec::new()
    })
}

/// Returns the variables for [`LAUNCHER`] and for the node. An earlier release would refuse the flag `--max-memory`, but
/// it ignores the variable. An empty variable counts as not set.
fn environment(options: &Disk, folder: PathBuf, cgroups: &[Cgroup]) -> Environment {
    let max_memory = options.max_memory.clone().or_else(|| cgroups.is_empty().then(|| MAX_MEMORY.to_owned()));
    let files = Vec::from_iter(cgroups.iter().map(|cgroup| cgroup.file(PROCESSES).display().to_string()));
    Arc::new(move |node| {
        let cgroup = NAMES.iter().zip(&files).find_map(|(name, file)| (*name == node).then(|| file.clone()));
        vec![
            ("BENCH_NODE".to_owned(), folder.join(node).display().to_string()),
            ("BENCH_CGROUP".to_owned(), cgroup.unwrap_or_default()),
            ("DIST_AGENT_MAX_MEMORY".to_owned(), max_memory.clone().unwrap_or_default()),
        ]
    })
}

fn processes(folder: &Path) -> impl Iterator<Item = u32> {
    NAMES.iter().filter_map(|name| fs::read_to_string(folder.join(format!("{name}.pid"))).ok()?.trim().parse().ok())
}

fn largest_memory(folder: &Path) -> u64 {
    processes(folder).filter_map(anonymous_memory_of).max().unwrap_or(0)
}
