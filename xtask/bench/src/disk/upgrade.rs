//! Upgrades a cluster of an earlier release, rolls it back, upgrades it again, and releases the upgrade, all under
//! writes. Only the release allows data to leave memory.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dist_agent_dev::client::Request;

use super::data::{Data, TENTHS, quota};
use super::rates::below;
use super::run::Run;
use super::servers::{MIB, NAMES, Servers};
use super::writes;
use crate::row::Target;

/// How long the nodes' memory may take to fall below their setting.
const FALL_LIMIT: Duration = Duration::from_secs(120);

pub fn measure(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (old, new) = (run.options.disk.old_program.as_ref().context("pass --old-program")?, run.program.clone());
    let mut data = Data::registers_only(run.options.tenfold.size);
    (0..TENTHS).try_for_each(|_| data.load_tenth(&servers.api))?;
    let with_old = servers.memory_mib();
    println!("  loaded: {}", servers.summary());
    for (name, program) in [("upgrade", &new), ("rollback", old), ("upgrade-again", &new)] {
        stage(run, servers, &data, name, |servers| restart_each(servers, program))?;
    }
    servers.read_max_memory();
    let (setting, mut after) = (servers.max_memory / MIB, f64::NAN);
    stage(run, servers, &data, "release", |servers| {
        let start = Instant::now();
        servers.api.send(Request::post("/v1/upgrade/release", b""))?;
        servers.api.wait_until("the memory has fallen", || {
            after = servers.memory_mib();
            Ok(after <= setting || start.elapsed() > FALL_LIMIT)
        })
    })?;
    run.ratio("release-memory", "MiB", after, ("the setting", setting), Some(Target::AtMost(1.0)));
    run.ratio("upgraded-memory", "MiB", servers.memory_mib(), ("the old program", with_old), None);
    Ok(())
}

/// Runs an operation under writes, and then checks all data.
fn stage(
    run: &mut Run<'_>,
    servers: &mut Servers,
    data: &Data,
    name: &str,
    operation: impl FnOnce(&mut Servers) -> Result<()>,
) -> Result<()> {
    servers.api.begin_phase();
    let api = servers.api.clone();
    let write = |number| {
        let tenth = below(TENTHS);
        api.batch(quota(tenth), std::iter::once(data.set(tenth, below(data.registers))))?;
        writes::count(&api, name, number)
    };
    let (took, writes) = writes::during(write, || operation(servers));
    println!("  {}", servers.summary());
    run.operation(name, took, &writes)?;
    run.faults(&format!("{name}-faults"), "values", writes.count_faults(&api, name)? + data.count_faults(&api)?);
    Ok(())
}

fn restart_each(servers: &mut Servers, program: &Path) -> Result<()> {
    servers.wait_safe()?;
    for name in NAMES {
        servers.set_program(name, program)?;
        // If the node stops too slowly, it is killed. `wait_safe` then starts it.
        if let Err(error) = servers.nodes.restart(name, &servers.api.client) {
            println!("  {error:#}");
        }
        servers.wait_safe()?;
    }
    Ok(())
}
