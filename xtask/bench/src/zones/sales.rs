//! Measures transactions that all end at one busy agent, with eight shards in distant nodes. Every second round runs
//! beside backups, which must all succeed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::{CLIENTS, System, node_count, work};
use crate::cluster::{Side, node_names};
use crate::options::Options;
use crate::protocols;
use crate::row::{Rounds, Row};
use crate::side::{Measured, at_least};

const NAMES: [&str; 4] = ["zones-sales", "zones-sales-p99", "zones-sales-with-backups", "zones-sales-backup"];
const WORDS: &str = "hot 8 ";
const BACKUP_PAUSE: Duration = Duration::from_secs(1);

pub fn measure(options: &Options) -> Result<Vec<Row>> {
    if !options.selects(&NAMES) {
        return Ok(Vec::new());
    }
    options.begin(&NAMES);
    let (folder, nodes) = (tempfile::tempdir()?, node_names(node_count(options)));
    protocols::make_certificates(folder.path(), &nodes.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut system = System::start(options, "dist-agent", Side::HttpAccounts, folder.path())?;
    system.cluster.command_client("open")?;
    let (mut alone, mut with_backups, mut backups) = (Measured::default(), Measured::default(), Rounds::default());
    for _ in 0..options.rounds {
        alone.add(&system.round_with(options, NAMES[0], WORDS, CLIENTS)?.0);
        let (node, has_ended) = (system.cluster.client_address()?, AtomicBool::new(false));
        let (round, saved) = thread::scope(|scope| {
            let saving = scope.spawn(|| back_up(node, &folder.path().join("backup"), &has_ended));
            let round = system.cluster.round_with(WORDS, work(options, CLIENTS));
            has_ended.store(true, Ordering::Relaxed);
            (round, saving.join())
        });
        with_backups.add(&round?.0);
        let seconds = saved.map_err(|_| anyhow!("the backups have panicked"))??;
        println!("  the backups took {seconds:.2?} s");
        backups.add(seconds.into_iter().fold(0.0, f64::max), None);
    }
    system.cluster.command_client("check")?;
    Ok(vec![
        Row::alone(NAMES[0], "1/s", &alone.per_second, at_least(3_000.0)),
        Row::alone(NAMES[1], "us", &alone.p99_us, None),
        Row::alone(NAMES[2], "1/s", &with_backups.per_second, None),
        Row::alone(NAMES[3], "s", &backups, None),
    ])
}

/// Takes backups until the round has ended. Returns their durations in seconds.
fn back_up(node: SocketAddr, file: &Path, has_ended: &AtomicBool) -> Result<Vec<f64>> {
    let mut seconds = Vec::new();
    while !has_ended.load(Ordering::Relaxed) {
        let (mut ctl, began) = (Command::new(std::env::current_exe()?), Instant::now());
        let output = ctl.args(["ctl", "--http", &format!("http://{node}"), "backup"]).arg(file).output();
        let output = output.context("cannot run `ctl`")?;
        ensure!(output.status.success(), "a backup has failed: {}", String::from_utf8_lossy(&output.stderr));
        seconds.push(began.elapsed().as_secs_f64());
        thread::sleep(BACKUP_PAUSE);
    }
    Ok(seconds)
}
