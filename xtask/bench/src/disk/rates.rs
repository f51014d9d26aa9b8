//! Measures the cost of commands to active agents, and the rate of commands to idle ones.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use dist_agent_dev::client::Request;
use dist_agent_dev::random;

use super::api::{Api, THREADS, command, sum_in_parallel};
use super::data::quota;
use super::run::Run;
use super::servers::{Memory, OTHERS, Servers};
use crate::row::{Rounds, Row, Target};

const ACTIVE_AGENTS: u64 = 1_000;
/// The number of commands in a request. All threads together have 256 commands in flight.
const BATCH: u64 = 256 / THREADS;

/// Compares the CPU time of counters on the loaded cluster, on empty ones without and with a history, and on an empty
/// one of the old program.
pub fn counters(run: &mut Run<'_>, loaded: &mut Servers) -> Result<()> {
    let empty = run.start(&run.program, Memory::Limited)?;
    let recorded = run.start(&run.program, Memory::Limited)?;
    recorded.api.send(Request::put("/v1/history/counter", br#"{"keep":"1d"}"#))?;
    let old = run.options.disk.old_program.as_ref().map(|old| run.start(old, Memory::Limited)).transpose()?;
    let add = |api: &Api| {
        api.batch(OTHERS, neighbours().map(|number| command("counter", &number.to_string(), r#"{"add":1}"#)))
    };
    let mut costs: [Rounds; 4] = Default::default();
    for number in 0..=run.options.rounds {
        for (servers, costs) in [&*loaded, &empty, &recorded].into_iter().chain(&old).zip(&mut costs) {
            let (_, cpu_us) = round(servers, run.time(1.0), add)?;
            // The first round creates the counters.
            if number > 0 {
                costs.add(cpu_us, None);
            }
        }
    }
    for (name, ours) in ["counters-cpu", "counters-empty-cpu"].into_iter().zip(&costs) {
        run.add(match old {
            Some(_) => Row::against(name, "us", ours, ("the old program", &costs[3]), Some(Target::AtMost(1.1))),
            None => Row::alone(name, "us", ours, None).with_reference("pass --old-program to compare"),
        });
    }
    run.add(Row::against("history-cpu", "us", &costs[2], ("no history", &costs[1]), Some(Target::AtMost(2.0))));
    Ok(())
}

/// Compares writes to all registers with writes to a few. The sides do not alternate, because the first kind causes
/// flushes and compactions that would slow the second kind down.
pub fn spread(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (data, mut active, mut idle) = (&run.data, Rounds::default(), Rounds::default());
    ensure!(data.tenths > 0, "no data was loaded");
    for _ in 0..run.options.rounds {
        let set = |api: &Api| api.batch(quota(0), neighbours().map(|number| data.set(0, number)));
        let (rate, cpu_us) = round(servers, run.time(1.0), set)?;
        active.add(rate, Some(cpu_us));
    }
    for _ in 0..run.options.rounds {
        let (rate, cpu_us) = round(servers, run.time(3.0), |api| {
            let tenth = below(data.tenths);
            api.batch(quota(tenth), (0..BATCH).map(|_| data.set(tenth, below(data.registers))))
        })?;
        println!("  {rate:.0} commands per second, {cpu_us:.0} us each");
        idle.add(rate, Some(cpu_us));
    }
    run.add(Row::against("spread", "1/s", &idle, ("active agents", &active), Some(Target::AtLeast(0.25))));
    Ok(())
}

/// Returns the numbers of the active agents for one batch. They differ, so that the commands run concurrently.
pub fn neighbours() -> impl Iterator<Item = u64> {
    let first = below(ACTIVE_AGENTS);
    (first..first + BATCH).map(|number| number % ACTIVE_AGENTS)
}

pub fn below(bound: u64) -> u64 {
    random::below(bound as usize) as u64
}

/// Sends batches for a while. Returns the commands per second, and the nodes' CPU time per command in microseconds.
pub fn round(servers: &Servers, time: Duration, send: impl Fn(&Api) -> Result<()> + Sync) -> Result<(f64, f64)> {
    let (api, start, cpu) = (&servers.api, Instant::now(), servers.cpu_seconds());
    let batches = || std::iter::from_fn(|| (start.elapsed() < time).then(|| send(api).map(|()| BATCH)));
    let commands = sum_in_parallel(THREADS, |_| batches().sum())? as f64;
    Ok((commands / start.elapsed().as_secs_f64(), (servers.cpu_seconds() - cpu) * 1e6 / commands))
}
