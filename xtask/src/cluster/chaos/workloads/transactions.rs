//! Clients that move amounts between counters in atomic batches. Each atomic read must show the sum 0, and at the end
//! each counter must have exactly the amounts that were sent to it. Points of a backup are taken during the faults, and
//! each must have the sum 0 after a restore.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::run::Run;
use crate::cluster::{chaos::ANSWER_TIMEOUT, client::Request, counting::QUOTA, random::Random};

const CLIENTS: u64 = 3;
const COUNTERS: usize = 8;
const POINT_INTERVAL: Duration = Duration::from_secs(20);
/// After each point, the next one waits twice as long, because each restore needs a new cluster.
const INTERVAL_FACTOR: u32 = 2;

type Amounts = [i64; COUNTERS];

pub fn run(run: &Run<'_>) -> Result<String> {
    add(run, (0..COUNTERS).map(|counter| (counter, 0)))?;
    let (mut expected, mut transfers) = (Amounts::default(), 0);
    let points = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || transfer(run, client))).collect();
        let points = add_points(run)?;
        for client in clients {
            let (count, moved) = client.join().map_err(|_| anyhow!("a client has panicked"))??;
            transfers += count;
            expected.iter_mut().zip(moved).for_each(|(all, more)| *all += more);
        }
        anyhow::Ok(points)
    })?;
    let found = read(run)?;
    ensure!(found == expected, "expected {expected:?}, but found {found:?}");
    for point in &points {
        let restored = run.backup.with_restored(Some(point), |client| {
            amounts(&client.send(&Request::query(path(), query().as_bytes()).within(ANSWER_TIMEOUT), || false)?.body)
        })?;
        ensure!(restored.iter().sum::<i64>() == 0, "the point {point} has half a transaction: {restored:?}");
    }
    Ok(format!("{transfers} transfers; each read and each of {} restored points had the sum 0", points.len()))
}

/// Adds points until the test ends, and returns their names. A fault may prevent each point but the last.
fn add_points(run: &Run<'_>) -> Result<Vec<String>> {
    let (mut points, mut last) = (Vec::new(), Instant::now());
    while !run.is_over() {
        if last.elapsed() >= POINT_INTERVAL * INTERVAL_FACTOR.pow(points.len() as u32) {
            points.extend(run.backup.add_point());
            last = Instant::now();
        }
        run.pause()?;
    }
    points.push(run.backup.add_point()?);
    Ok(points)
}

/// Sends transfers until the test ends. Returns their number, and the amount that each counter has gained.
fn transfer(run: &Run<'_>, client: u64) -> Result<(u64, Amounts)> {
    let (mut random, mut moved, mut count) = (Random(!run.seed ^ client), Amounts::default(), 0);
    while !run.is_over() {
        let changes =
            [-(count as i64) - 1, count as i64, 1].map(|amount| (random.below(COUNTERS as u64) as usize, amount));
        add(run, changes)?;
        changes.iter().for_each(|(counter, amount)| moved[*counter] += amount);
        count += 1;
        let found = read(run)?;
        ensure!(found.iter().sum::<i64>() == 0, "a read has seen half a transaction: {found:?}");
        run.pause()?;
    }
    Ok((count, moved))
}

fn add(run: &Run<'_>, changes: impl IntoIterator<Item = (usize, i64)>) -> Result<()> {
    let item = |(counter, amount)| json!({"module": "counter", "key": key(counter), "command": {"add": amount}});
    run.run_once(Request::post(path(), batch(changes.into_iter().map(item)).as_bytes())).map(drop)
}

fn read(run: &Run<'_>) -> Result<Vec<i64>> {
    amounts(&run.send(&Request::query(path(), query().as_bytes()))?)
}

fn query() -> String {
    batch((0..COUNTERS).map(|counter| json!({"module": "counter", "key": key(counter), "query": "get"})))
}

fn amounts(answer: &[u8]) -> Result<Vec<i64>> {
    let body: Value = serde_json::from_slice(answer)?;
    let amount = |at| body["results"][at]["reply"].as_i64().with_context(|| format!("{body} lacks a number"));
    (0..COUNTERS).map(amount).collect()
}

fn batch(items: impl Iterator<Item = Value>) -> String {
    json!({"atomic": true, "commands": Vec::from_iter(items)}).to_string()
}

fn key(counter: usize) -> String {
    format!("atomic{counter}")
}

fn path() -> String {
    format!("/v1/agents/{QUOTA}")
}
