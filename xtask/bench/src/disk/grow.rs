//! Adds nodes to a cluster under writes, and draws how its data and its leaders spread over the nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dist_agent_dev::client::Request;
use dist_agent_dev::command::NodeSelection;
use dist_agent_dev::placement::wait;

use super::api::array;
use super::chart::{self, Line};
use super::data::{Data, TENTHS};
use super::run::Run;
use super::servers::{NAMES, Servers};
use super::writes;

const AGENTS: &str = "/v1/keyspaces/agents";
const SHARDS: u64 = 36;
/// The row of each step. A step adds a node to each of the three zones.
const STEPS: [&str; 2] = ["grow-to-6", "grow-to-9"];
/// The nodes are even if none differs from the mean of their bytes by more than this share.
const MAX_DEVIATION: f64 = 0.2;
/// How long the chart continues before and after a step. The nodes report their bytes every ten seconds.
const MARGIN: Duration = Duration::from_secs(30);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub fn measure(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let policy = format!(r#"{{"min_shards":{SHARDS},"max_shards":{SHARDS}}}"#);
    servers.api.send(Request::put(AGENTS, policy.as_bytes()))?;
    servers.wait_for(AGENTS, |found| found["shards"] == SHARDS && found["moves"] == 0)?;
    let (mut data, api) = (Data::registers_only(run.options.tenfold.size), servers.api.clone());
    (0..TENTHS).try_for_each(|_| data.load_tenth(&api))?;
    wait(MARGIN)?;

    let mut samples = Samples { start: Instant::now(), megabytes: Vec::new(), leaders: Vec::new() };
    samples.take_for(servers, MARGIN)?;
    for step in STEPS {
        let write = |number| writes::count(&api, step, number);
        let (took, writes) = writes::during(write, || add_nodes(run, servers, &mut samples));
        run.operation(step, took, &writes)?;
        run.faults(&format!("{step}-faults"), "writes", writes.count_faults(&api, step)?);
        samples.take_for(servers, MARGIN)?;
    }
    run.faults("grow-faults", "values", data.count_faults(&api)?);

    let program = std::env::current_exe()?;
    let path = program.ancestors().nth(2).context("the executable is not in a build folder")?.join("growth.svg");
    let panels = [("MB per node", &samples.megabytes[..]), ("Raft groups that a node leads", &samples.leaders[..])];
    std::fs::write(&path, chart::draw(&panels, NAMES.len()))?;
    println!("  the chart is {}", path.display());
    Ok(())
}

/// Adds a node to each zone, and waits until the nodes are even.
fn add_nodes(run: &Run<'_>, servers: &mut Servers, samples: &mut Samples) -> Result<()> {
    for _ in NAMES {
        let name = servers.nodes.add(&servers.api.client)?;
        servers.set_program(&name, &run.program)?;
        servers.nodes.start(&NodeSelection::One(name), &servers.api.client)?;
    }
    while !samples.take(servers)? {}
    Ok(())
}

/// A line for each node, in the order of their names.
struct Samples {
    start: Instant,
    megabytes: Vec<Line>,
    leaders: Vec<Line>,
}

impl Samples {
    /// Adds a point to each line. Returns whether the nodes are even, and no replica is moving.
    fn take(&mut self, servers: &Servers) -> Result<bool> {
        wait(SAMPLE_INTERVAL)?;
        let (answer, names) = (servers.api.get("/v1/nodes")?, servers.nodes.names());
        let (nodes, seconds) = (array(&answer, "nodes")?, self.start.elapsed().as_secs_f64());
        // A new leader of the cluster group has no sizes at first.
        if nodes.iter().all(|node| node["bytes"].is_null()) {
            return Ok(false);
        }
        self.megabytes.resize(names.len(), Line::new());
        self.leaders.resize(names.len(), Line::new());
        let mut sizes = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let node = nodes.iter().find(|node| node["name"] == *name);
            let field = |field: &str| node.and_then(|node| node[field].as_f64()).unwrap_or(0.0);
            sizes.push(field("bytes"));
            self.megabytes[index].push((seconds, field("bytes") / 1e6));
            self.leaders[index].push((seconds, field("leads")));
        }
        let mean = sizes.iter().sum::<f64>() / sizes.len() as f64;
        let is_moving = nodes.iter().any(|node| node["incoming"].as_array().is_some_and(|all| !all.is_empty()));
        Ok(!is_moving && sizes.iter().all(|size| (size - mean).abs() <= mean * MAX_DEVIATION))
    }

    fn take_for(&mut self, servers: &Servers, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.take(servers)?;
        }
        Ok(())
    }
}
