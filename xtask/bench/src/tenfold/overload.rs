//! Sends more commands than nodes with limited CPU time can run. Patient clients first measure the *normal* rate. Then
//! commands arrive at a multiple of that rate, whatever the answers are.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::run::{Aim, Baseline, Run, cpu_seconds};
use crate::child::number;
use crate::cluster::{NODES, Side};
use crate::cpu_shares::CpuShares;
use crate::protocols::requests::{Answer, Http, Outcome, PATIENT, Request, add_one, add_one_to_each, outcomes};
use crate::protocols::{AGENTS, key};

/// The number of commands in flight while the normal rate is measured.
const CLIENTS: u64 = 256;
/// The minimum number of requests in flight while the normal rate is measured, for large values of `--batch`.
const MIN_REQUESTS: u64 = 6;
/// After the overload, commands arrive at half the normal rate. The nodes count as normal again from the first window
/// of this length in which at least [`NORMAL_SHARE`] of the commands succeed within [`NORMAL_LATENCY`].
const WINDOW: Duration = Duration::from_millis(250);
const NORMAL_SHARE: f64 = 0.95;
const NORMAL_LATENCY: Duration = Duration::from_millis(300);
const MAX_RECOVERY: Duration = Duration::from_secs(15);

const NORMAL: &str = "normal successes";
const NORMAL_RATE: &str = "normal rate";

/// Returns the aims. `share` is the least part of the normal successes per CPU second that must remain.
pub const fn aims(share: f64) -> [Aim; 5] {
    [
        Aim::new("sent", "1/s").against(Baseline::Figure(NORMAL_RATE)),
        Aim::new("successes", "per CPU second").against(Baseline::Figure(NORMAL)).at_least(share),
        Aim::new("unknown", "% of the accepted").at_most(5.0),
        Aim::new("recovery", "s").at_most(2.0),
        Aim::new("elections", "terms").at_most(0.0),
    ]
}

pub async fn measure(run: &mut Run, multiple: f64, deadline: Duration) -> Result<()> {
    // Declare the cgroups before the nodes, so that they are removed after the nodes have ended.
    let shares = CpuShares::create(NODES.len(), run.options.per_node.cpu_per_node)?;
    let (cluster, http) = run.start(Side::HttpDurable)?;
    let (nodes, load) = (cluster.node_ids(), Load { http, batch: run.options.tenfold.batch });
    shares.limit(&nodes)?;

    load.patiently(run.time(0.5)).await;
    let (start, cpu) = (Instant::now(), cpu_seconds(&nodes));
    let successes = load.patiently(run.time(1.5)).await;
    ensure!(successes > 0.0, "no command has succeeded before the overload");
    let rate = successes / start.elapsed().as_secs_f64();
    run.figures.set(NORMAL_RATE, rate);
    run.figures.set(NORMAL, successes / (cpu_seconds(&nodes) - cpu));
    let terms_before = terms(&load.http).await?;

    // An overload must last longer than the deadline, or no command could time out in a queue.
    let multiple = multiple * run.share;
    let time = if multiple > 1.0 { run.time(1.5) + deadline } else { run.time(1.0) };
    let cpu = cpu_seconds(&nodes);
    let answers = load.offer(rate * multiple, deadline, time).await;
    let (end, cpu) = (Instant::now(), cpu_seconds(&nodes) - cpu);
    let recovery = load.recovery(rate / 2.0, deadline).await?;
    let answers = answers.await?;
    println!("  requests: {:?}", outcomes(&answers));

    let sent = answers.iter().filter(|answer| answer.outcome != Outcome::Unsent).count() as u64 * load.batch;
    run.figures.set("sent", sent as f64 / time.as_secs_f64());
    run.figures.set("successes", replies(answers.iter().filter(|answer| answer.ended <= end)) / cpu);
    let unknown: f64 = answers.iter().map(|answer| load.unknown_outcomes(answer)).sum();
    run.figures.set("unknown", unknown / (unknown + replies(&answers)) * 100.0);
    run.figures.set("recovery", recovery);
    let terms_after = terms(&load.http).await?;
    let elections = terms_before.iter().filter_map(|(group, before)| Some(terms_after.get(group)? - before));
    run.figures.set("elections", elections.sum());
    Ok(())
}

struct Load {
    http: Http,
    /// The number of commands in a request.
    batch: u64,
}

impl Load {
    fn request(&self, number: u64, deadline: Duration) -> Request {
        let agents = number * self.batch..(number + 1) * self.batch;
        match self.batch {
            1 => add_one(&key(number % AGENTS), deadline),
            _ => add_one_to_each(agents.map(|agent| key(agent % AGENTS)), deadline),
        }
    }

    /// Runs clients that wait for each answer. Returns the number of commands that have succeeded.
    async fn patiently(&self, time: Duration) -> f64 {
        let (start, clients) = (Instant::now(), (CLIENTS / self.batch).max(MIN_REQUESTS));
        let client = async |client: u64| {
            let mut successes = 0.0;
            for number in (client..).step_by(clients as usize).take_while(|_| start.elapsed() < time) {
                successes += replies([&self.http.send(client, &self.request(number, PATIENT)).await]);
            }
            successes
        };
        join_all((0..clients).map(client)).await.iter().sum()
    }

    /// Sends `rate` commands per second. Returns a task that collects the answers.
    async fn offer(&self, rate: f64, deadline: Duration, time: Duration) -> tokio::task::JoinHandle<Vec<Answer>> {
        let request = |number| self.request(number, deadline);
        tokio::spawn(self.http.offer(rate / self.batch as f64, request, sleep(time)).await.join_all())
    }

    /// Returns the seconds until the nodes are normal again; infinity if that takes more than [`MAX_RECOVERY`].
    async fn recovery(&self, rate: f64, deadline: Duration) -> Result<f64> {
        let (start, mut windows) = (Instant::now(), VecDeque::new());
        while start.elapsed() < MAX_RECOVERY {
            windows.push_back((start.elapsed(), self.offer(rate, deadline, WINDOW).await));
            while windows.front().is_some_and(|(_, answers)| answers.is_finished())
                && let Some((began, answers)) = windows.pop_front()
            {
                let answers = answers.await?;
                let quick = replies(answers.iter().filter(|answer| answer.took <= NORMAL_LATENCY));
                if quick >= NORMAL_SHARE * (answers.len() as u64 * self.batch) as f64 {
                    return Ok(began.as_secs_f64());
                }
            }
        }
        Ok(f64::INFINITY)
    }

    /// Returns the number of a request's commands that may or may not have run.
    fn unknown_outcomes(&self, answer: &Answer) -> f64 {
        match answer.outcome {
            Outcome::Status(500 | 504) | Outcome::Unanswered => self.batch as f64,
            _ => answer.body.matches(r#""unknown_outcome""#).count() as f64,
        }
    }
}

/// Returns the number of commands that have succeeded.
fn replies<'a>(answers: impl IntoIterator<Item = &'a Answer>) -> f64 {
    answers.into_iter().map(|answer| answer.body.matches(r#""reply":"#).count()).sum::<usize>() as f64
}

/// Returns the term of each Raft group.
async fn terms(http: &Http) -> Result<HashMap<String, f64>> {
    let answer = http.get("/v1/groups").await?;
    let groups = answer["groups"].as_array().context("no groups")?;
    groups.iter().map(|group| Ok((group["name"].to_string(), number(group, "term")?))).collect()
}
