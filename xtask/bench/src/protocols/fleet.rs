//! A raft-fleet node that reads the benchmark's commands line by line. It sends requests to Raft groups through
//! `Fleet::group`, even if the node has no replicas of those groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use raft_fleet::batched_comm::Identity;
use raft_fleet::info::GroupState;
use raft_fleet::rafted_value::{Value, messages};
use raft_fleet::{Fleet, FleetConfig};
use serde_json::{Value as Json, json};

use super::{PeerOptions, input, now_us};
use crate::load::percentiles;

/// The maximum number of concurrent requests in two functions: `add`, which creates groups, and `ask`, which sends a
/// command to each group.
const CONCURRENCY: usize = 64;
/// The number of commands in flight while `fill` writes to a group.
const FILLING: usize = 256;
/// The idle time after which a group hibernates (stops its heartbeats). It is short, because the benchmarks measure
/// idle groups.
const SLEEP_AFTER: Duration = Duration::from_secs(5);
/// The timeout of one command.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of padding bytes in each command, so that a log entry is as large as a small record.
const PADDING: usize = 64;

messages! {
    #[derive(Default)]
    pub struct Sum { n: u64 }
    pub struct Add { n: u64, padding: Vec<u8> }
}

impl Value for Sum {
    type Command = Add;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, add: Add) -> u64 {
        self.n += add.n;
        self.n
    }

    fn query(&self, (): ()) -> u64 {
        self.n
    }
}

/// Runs a node until its standard input is closed, or the process is killed.
pub async fn serve(options: &PeerOptions) -> Result<()> {
    let seeds: Vec<_> = options.members.iter().map(|member| member.address).collect();
    let mut builder = Fleet::builder(&options.name)
        .listen(options.address)
        .identity(Identity::load(&options.tls, &options.name)?)
        .seeds(seeds)
        .config(FleetConfig::default().with_sleep_after((!options.awake).then_some(SLEEP_AFTER))?)
        .register::<Sum>("sum")?;
    if options.groups > 0 {
        builder = builder.bootstrap_expect(u32::try_from(options.groups)?);
    }
    builder = match &options.data {
        Some(data) => builder.data_dir(data),
        None => builder.in_memory(),
    };
    let fleet = builder.start().await?;
    println!("ready {} {}", fleet.address(), now_us());
    let mut input = input();
    while let Some(line) = input.recv().await {
        let answer = handle_command(&fleet, &line).await.with_context(|| format!("command {line:?} failed"))?;
        println!("{answer}");
    }
    Ok(())
}

async fn handle_command(fleet: &Fleet, line: &str) -> Result<Json> {
    let words: Vec<_> = line.split_whitespace().collect();
    let number = |text: &str| text.parse::<usize>().with_context(|| format!("{text:?} is not a number"));
    Ok(match words[..] {
        ["ready"] => {
            fleet.ready().await?;
            json!({})
        }
        ["state", from, to] => state(fleet, number(from)?, number(to)?),
        ["add", from, to] => add(fleet, number(from)?, number(to)?).await?,
        ["led-by", name] => led_by(fleet, name),
        ["one-by-one", from, to] => one_by_one(fleet, number(from)?, number(to)?).await?,
        ["ask", from, to] => ask(fleet, number(from)?, number(to)?).await?,
        ["fill", from, to, entries] => fill(fleet, number(from)?, number(to)?, number(entries)?).await?,
        ["load", from, to, tasks, ms] => {
            let time = Duration::from_millis(number(ms)? as u64);
            load(fleet, number(from)?, number(to)?, number(tasks)?, time).await?
        }
        _ => bail!("unknown command for a fleet node"),
    })
}

fn name(group: usize) -> String {
    format!("bench-{group}")
}

/// Returns the state of these groups, as this node knows it.
fn state(fleet: &Fleet, from: usize, to: usize) -> Json {
    let (mut led, mut asleep, mut placed) = (0, 0, 0);
    let names: std::collections::HashSet<_> = (from..to).map(name).collect();
    for info in fleet.groups().into_iter().filter(|info| names.contains(&info.name)) {
        led += usize::from(info.leader.is_some());
        asleep += usize::from(info.state == GroupState::Hibernating);
        let (mut members, mut places) = (info.members, fleet.places(&info.name, info.replicas));
        members.sort();
        places.sort();
        placed += usize::from(members == places);
    }
    json!({ "led": led, "asleep": asleep, "placed": placed, "nodes": fleet.nodes().len() })
}

fn led_by(fleet: &Fleet, node: &str) -> Json {
    let led =
        fleet.groups().into_iter().filter(|info| info.leader.as_ref().is_some_and(|leader| leader.as_str() == node));
    let numbers = led.filter_map(|info| info.name.strip_prefix("bench-")?.parse::<usize>().ok());
    json!({ "groups": numbers.collect::<Vec<_>>() })
}

async fn add(fleet: &Fleet, from: usize, to: usize) -> Result<Json> {
    let start = Instant::now();
    let adding = (from..to).map(|group| async move { fleet.add_group::<Sum>(&name(group), 3).await });
    let mut adding = futures_util::stream::iter(adding).buffer_unordered(CONCURRENCY);
    while let Some(added) = adding.next().await {
        added?;
    }
    Ok(json!({ "seconds": start.elapsed().as_secs_f64() }))
}

async fn command(fleet: &Fleet, group: usize) -> Result<Duration> {
    let start = Instant::now();
    let add = Add { n: 1, padding: vec![7; PADDING] };
    let done = fleet.group::<Sum>(&name(group)).command(add).timeout(TIMEOUT).await;
    done.with_context(|| format!("a command to {} failed", name(group)))?;
    Ok(start.elapsed())
}

/// Sends one command to each group in `from..to`, one at a time. Returns the latency percentiles.
async fn one_by_one(fleet: &Fleet, from: usize, to: usize) -> Result<Json> {
    let mut took = Vec::new();
    for group in from..to {
        took.push(command(fleet, group).await?);
    }
    Ok(percentiles(took))
}

/// Sends one command to each group in `from..to`, concurrently. Returns how long it took until 50 %, 99 % and all of
/// the groups had answered.
async fn ask(fleet: &Fleet, from: usize, to: usize) -> Result<Json> {
    let start = Instant::now();
    let asking = (from..to).map(|group| async move { command(fleet, group).await });
    let mut asking = futures_util::stream::iter(asking).buffer_unordered(CONCURRENCY);
    let mut answered = Vec::new();
    while let Some(took) = asking.next().await {
        took?;
        answered.push(start.elapsed());
    }
    Ok(percentiles(answered))
}

/// Writes `entries` entries to each group in `from..to`.
async fn fill(fleet: &Fleet, from: usize, to: usize, entries: usize) -> Result<Json> {
    let start = Instant::now();
    for group in from..to {
        let commands = (0..entries).map(|_| command(fleet, group));
        let mut commands = futures_util::stream::iter(commands).buffer_unordered(FILLING);
        while let Some(done) = commands.next().await {
            done?;
        }
    }
    Ok(json!({ "seconds": start.elapsed().as_secs_f64() }))
}

/// Runs `tasks` tasks for the duration `time`. Each task sends one command at a time, and cycles through its share of
/// the groups. Returns the latency percentiles, including the longest wait for an answer. Fails if any command fails.
async fn load(fleet: &Fleet, from: usize, to: usize, tasks: usize, time: Duration) -> Result<Json> {
    ensure!(tasks > 0 && tasks <= to - from, "expected 1 to {} tasks (the group count), not {tasks}", to - from);
    let is_over = Arc::new(AtomicBool::new(false));
    let mut loops = tokio::task::JoinSet::new();
    for task in 0..tasks {
        let (fleet, is_over) = (fleet.clone(), is_over.clone());
        loops.spawn(async move {
            let mut took = Vec::new();
            for group in (from + task..to).step_by(tasks).cycle() {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                took.push(command(&fleet, group).await?);
            }
            anyhow::Ok(took)
        });
    }
    tokio::time::sleep(time).await;
    is_over.store(true, Ordering::Relaxed);
    let mut took = Vec::new();
    while let Some(done) = loops.join_next().await {
        took.extend(done??);
    }
    Ok(percentiles(took))
}
