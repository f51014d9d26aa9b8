//! Times an operator's tasks: a restart, a failover, a split, the replacement of a node, a backup and a restore.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dist_agent_dev::client::Request;
use dist_agent_dev::command::NodeSelection;
use dist_agent_dev::placement::{settle, wait};
use dist_agent_dev::processes::{Launch, Process, ProcessStatus};
use serde_json::Value;

use super::data::{LARGE, append, quota};
use super::rates::below;
use super::run::Run;
use super::servers::{MIB, NAMES, Servers};
use super::writes;
use crate::cluster::data_folder;
use crate::machine::peak_memory_of;
use crate::row::{Rounds, Row, Target};

const RESTARTS: usize = 3;
const RESTART_POLL: Duration = Duration::from_millis(10);
const FAILOVERS: usize = 5;
/// How long the writes run before and after a leader is killed.
const AROUND_KILL: Duration = Duration::from_secs(2);
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
const AGENTS: &str = "/v1/keyspaces/agents";
/// The number of lines that are shown of the output of `ctl`.
const CTL_LINES: usize = 5;

pub fn restart_with_a_tenth(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    run.restarts_with_a_tenth = restarts(servers)?;
    Ok(())
}

pub fn restart(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let tenth = ("a tenth of the data", &run.restarts_with_a_tenth);
    run.add(Row::against("restart", "s", &restarts(servers)?, tenth, Some(Target::AtMost(2.0))));
    Ok(())
}

/// Kills all nodes, and measures the time from their start until a linearizable query returns a row.
fn restarts(servers: &mut Servers) -> Result<Rounds> {
    let query = Request::query(format!("/v1/agents/{}/list/{LARGE}/query", quota(0)), br#"{"get":{"number":0}}"#);
    let mut times = Rounds::default();
    for _ in 0..RESTARTS {
        servers.nodes.kill(&NodeSelection::All, &servers.api.client)?;
        let start = Instant::now();
        servers.launch_missing()?;
        for name in NAMES.iter().cycle() {
            let Err(problem) = servers.api.client.send_to(name, &query) else { break };
            ensure!(problem.status != Some(404), "the large agent is missing: {problem}");
            servers.nodes.check_alive(&[])?;
            servers.api.check_time().context(problem)?;
            wait(RESTART_POLL)?;
        }
        let took = start.elapsed();
        times.add(took.as_secs_f64(), None);
        servers.start_missing()?;
        println!("  the first answer after {took:.2?}; all nodes are ready after {:.2?}", start.elapsed());
    }
    Ok(times)
}

/// Kills the leader of the large list's shard during appends to that list, and measures the longest wait of an append.
pub fn failover(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (api, mut waits) = (servers.api.clone(), Rounds::default());
    let path = format!("/v1/agents/{}/list/{LARGE}", quota(0));
    for _ in 0..FAILOVERS {
        servers.wait_safe()?;
        settle(&api.client, &NAMES.map(str::to_owned), 1, SETTLE_LIMIT)?;
        let leader = api.get(&path)?["leader"].as_str().context("the large list has no leader")?.to_owned();
        let first = run.data.large_ids.last().context("no data was loaded")? + 1;
        let write = |number| api.batch(quota(0), std::iter::once(append(LARGE, first + number)));
        let (killed, writes) = writes::during(write, || {
            wait(AROUND_KILL)?;
            servers.nodes.kill(&NodeSelection::One(leader.clone()), &api.client)?;
            wait(AROUND_KILL)
        });
        run.data.large_ids.extend(writes.acknowledged.iter().map(|(number, _)| first + number));
        writes.errors.into_iter().next().map_or(killed, Err)?;
        let longest = writes.acknowledged.iter().map(|(_, latency)| *latency).max().context("nothing was written")?;
        println!("  {leader} is killed: the slowest append took {longest:.0?}");
        waits.add(longest.as_secs_f64() * 1e3, None);
    }
    run.add(Row::alone("failover", "ms", &waits, Some(Target::AtMost(700.0))));
    servers.wait_safe()
}

pub fn split(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let mut keyspace = servers.wait_for(AGENTS, |found| found["moves"] == 0)?;
    let shards = keyspace["shards"].as_u64().context("the keyspace does not report its shards")? + 1;
    keyspace["policy"]["min_shards"] = shards.into();
    print_shards(servers)?;
    under_writes(run, servers, "split", |servers| {
        servers.api.send(Request::put(AGENTS, keyspace["policy"].to_string().as_bytes()))?;
        servers.wait_for(AGENTS, |found| found["shards"].as_u64() >= Some(shards) && found["moves"] == 0).map(drop)
    })?;
    print_shards(servers)
}

fn print_shards(servers: &Servers) -> Result<()> {
    let shards = servers.api.client.list(&format!("{AGENTS}/shards"), "shards")?;
    let sizes = shards.iter().map(|shard| format!("{} keys with {} bytes", shard["keys"], shard["bytes"]));
    println!("  shards: {}", Vec::from_iter(sizes).join("; "));
    Ok(())
}

pub fn replace(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let [.., name] = NAMES;
    servers.wait_safe()?;
    under_writes(run, servers, "replace", |servers| {
        servers.nodes.kill(&NodeSelection::One(name.to_owned()), &servers.api.client)?;
        // The cluster refuses the removal until it has noticed that the node is unreachable.
        servers.api.wait_until("the node is removed", || {
            let answer = servers.api.client.send(&Request::delete(format!("/v1/nodes/{name}")), || false);
            Ok(answer.err().is_none_or(|problem| problem.code == "node_not_found"))
        })?;
        std::fs::remove_dir_all(servers.path(name))?;
        servers.nodes.rejoin_at_next_start(name)?;
        servers.start_missing()?;
        let is_whole = |group: &Value| group["replicas"].as_array().is_some_and(|all| all.len() == NAMES.len());
        servers
            .wait_for("/v1/groups", |found| found["groups"].as_array().is_some_and(|all| all.iter().all(is_whole)))?;
        servers.wait_safe()
    })
}

pub fn back_up(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (folder, data, program) = (data_folder()?, run.data.clone(), run.program.clone());
    under_writes(run, servers, "backup", |servers| ctl(&program, servers, "backup", folder.path()))?;
    run.backup = Some((folder, data));
    Ok(())
}

pub fn check(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    run.faults("check-faults", "values", run.data.count_faults(&servers.api)?);
    Ok(())
}

/// Restores the backup into an empty cluster, whose clients are blocked meanwhile.
pub fn restore(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let ((folder, data), began) = (run.backup.take().context("there is no backup")?, std::time::Instant::now());
    let took = ctl(&run.program, servers, "restore", folder.path()).map(|()| began.elapsed());
    drop(folder);
    run.figure("restore", "s", took.as_ref().map_or(f64::NAN, |took| took.as_secs_f64()), None);
    took?;
    servers.api.begin_phase();
    run.faults("restore-faults", "values", data.count_faults(&servers.api)?);
    Ok(())
}

/// Runs an operation. Meanwhile, every second write appends to the large list, and the others go to idle agents.
fn under_writes(
    run: &mut Run<'_>,
    servers: &mut Servers,
    name: &str,
    operation: impl FnOnce(&mut Servers) -> Result<()>,
) -> Result<()> {
    let (api, data) = (servers.api.clone(), &run.data);
    let first = data.large_ids.last().context("no data was loaded")? + 1;
    let row_id = |number: u64| number.is_multiple_of(2).then_some(first + number / 2);
    let write = |number| match (row_id(number), below(data.tenths)) {
        (Some(id), _) => api.batch(quota(0), std::iter::once(append(LARGE, id))),
        (None, tenth) => api.batch(quota(tenth), std::iter::once(data.set(tenth, below(data.registers)))),
    };
    let (took, writes) = writes::during(write, || operation(servers));
    run.data.large_ids.extend(writes.acknowledged.iter().filter_map(|(number, _)| row_id(*number)));
    run.operation(name, took, &writes)
}

/// Runs `ctl backup` or `ctl restore` with a file in `folder`.
fn ctl(program: &Path, servers: &Servers, verb: &str, folder: &Path) -> Result<()> {
    let (file, log) = (folder.join("backup").display().to_string(), folder.join(format!("{verb}.log")));
    run_ctl(program, servers, verb, &[file.as_str()], &log).map(drop)
}

/// Runs a command of `ctl`. Returns its peak resident memory in bytes; NaN if the system does not report it.
pub fn run_ctl(program: &Path, servers: &Servers, verb: &str, rest: &[&str], log: &Path) -> Result<f64> {
    let http = Vec::from_iter(servers.nodes.http().iter().map(|(_, address)| format!("http://{address}"))).join(",");
    let arguments = ["ctl", "--http", &http, verb].iter().chain(rest).copied().map(str::to_owned).collect();
    let log = log.to_owned();
    let mut process = Process::new(Launch { program: program.to_owned(), arguments, environment: Vec::new(), log });
    process.start()?;
    let mut peak = f64::NAN;
    let waited = servers.api.wait_until("`ctl` has ended", || {
        peak = process.pid().and_then(peak_memory_of).map_or(peak, |bytes| peak.max(bytes as f64));
        Ok(process.pid().is_none())
    });
    println!("  `ctl {verb}` used up to {:.0} MiB: {}", peak / MIB, process.log_tail(CTL_LINES));
    waited?;
    ensure!(matches!(process.status(), ProcessStatus::Ended(status) if status.success()), "`ctl {verb}` has failed");
    Ok(peak)
}
