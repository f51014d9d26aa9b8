//! Creates agents in a shard that already has very many, and measures the latency of other commands meanwhile.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::run::{Aim, Baseline, Run};
use crate::child::number;
use crate::cluster::Side;
use crate::load::percentiles;
use crate::protocols::requests::{Answer, Http, PATIENT, add_one, add_one_to_each};
use crate::protocols::{AGENTS, key};

const OTHERS: u64 = 1_000_000;
/// The number of agents that one request creates while the shard is filled.
const BATCH: u64 = 500;
const CONCURRENCY: usize = 6;
const COMMANDS_PER_SECOND: f64 = 500.0;
const NEW_AGENTS_PER_SECOND: f64 = 20.0;

pub const AIMS: &[Aim] = &[
    Aim::new("p99", "ms").against(Baseline::Tenth).at_most(2.0),
    Aim::new("max", "ms").against(Baseline::Tenth),
    Aim::new("failed", "commands").at_most(0.0),
];

pub async fn measure(run: &mut Run) -> Result<()> {
    let (_cluster, http) = run.start(Side::HttpDurable)?;
    http.use_one_shard().await?;
    let (start, count) = (Instant::now(), run.count(OTHERS));
    let create = |batch| add_one_to_each((batch * BATCH..count.min((batch + 1) * BATCH)).map(key), PATIENT);
    let answers = http.insist_on_each(0..count.div_ceil(BATCH), CONCURRENCY, create).await?;
    let error = answers.iter().find_map(|(_, body)| body.split('{').find(|result| result.contains(r#""error""#)));
    ensure!(error.is_none(), "an agent was not created: {error:?}");
    println!("  {count} agents exist after {:.1?}", start.elapsed());

    // The nodes can finish their snapshots of the new agents during the warm-up.
    write(&http, "warm-up", run.time(2.0)).await;
    let (commands, created) = write(&http, "new", run.time(4.0)).await;
    let latencies = percentiles(commands.iter().map(|answer| answer.took).collect());
    run.figures.set("p99", number(&latencies, "p99_ms")?);
    run.figures.set("max", number(&latencies, "max_ms")?);
    run.figures.set("failed", commands.iter().chain(&created).filter(|answer| !answer.is_success()).count() as f64);
    Ok(())
}

/// Sends commands to existing agents, and creates agents whose keys begin with `prefix`. Returns the answers of both.
async fn write(http: &Http, prefix: &str, time: Duration) -> (Vec<Answer>, Vec<Answer>) {
    let (commands, created) = tokio::join!(
        http.offer(COMMANDS_PER_SECOND, |number| add_one(&key(number % AGENTS), PATIENT), sleep(time)),
        http.offer(NEW_AGENTS_PER_SECOND, |number| add_one(&format!("{prefix}-{number}"), PATIENT), sleep(time)),
    );
    (commands.join_all().await, created.join_all().await)
}
