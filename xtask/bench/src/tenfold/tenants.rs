//! Many tenants with one agent each. Measures how soon their counts of agents are right, the CPU time of the idle
//! nodes, and the bytes that one more agent adds to the log.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;
use tokio::time::sleep;

use super::run::{Aim, Baseline, LOG_BYTES, Run, cpu_seconds};
use crate::cluster::Side;
use crate::protocols::requests::{Http, PATIENT, Request, command};

const TENANTS: u64 = 100_000;
const CONCURRENCY: usize = 512;
/// One of this many tenants deletes its agent again.
const DELETING: u64 = 100;
/// One of this many tenants is polled until its count is right. Half of the polled tenants have deleted their agent.
const POLLED: u64 = DELETING / 2;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for right counts, and for logs that stop growing.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// The nodes are idle if their logs have not grown for this long. By then, their groups hibernate.
const IDLE_TIME: Duration = Duration::from_millis(5_500);
const NEW_AGENTS: u64 = 4;
/// The pause after each new agent. It is long enough for the agent to be counted on its own.
const NEW_AGENT_PAUSE: Duration = Duration::from_secs(1);

const EMPTY: &str = "empty nodes";

pub const AIMS: &[Aim] = &[
    Aim::new("counted", "s").at_most(10.0),
    Aim::new("wrong-counts", "tenants").at_most(0.0),
    Aim::new("idle-cpu", "% of a core").against(Baseline::Figure(EMPTY)).at_most(2.0),
    Aim::new("new-agent", "bytes of log").at_most(2_000.0),
];

pub async fn measure(run: &mut Run) -> Result<()> {
    // The client of this side creates no agents.
    let (cluster, http) = run.start(Side::HttpBudgets)?;
    let (nodes, tenants) = (cluster.node_ids(), run.count(TENANTS));
    run.figures.set(EMPTY, idle_cpu(&http, &nodes, run.time(2.0)).await?);

    let start = Instant::now();
    let create = |tenant| Request::new("PUT", &format!("/v1/quotas/{}", name(tenant)), r#"{"limit":10}"#, PATIENT);
    http.insist_on_each(0..tenants, CONCURRENCY, create).await?;
    println!("  {tenants} tenants exist after {:.1?}", start.elapsed());
    http.insist_on_each(0..tenants, CONCURRENCY, |tenant| add(tenant, "first")).await?;
    let delete = |tenant| Request::new("DELETE", &format!("/v1/agents/{}/counter/first", name(tenant)), "", PATIENT);
    http.insist_on_each((0..tenants).step_by(DELETING as usize), CONCURRENCY, delete).await?;
    println!("  their agents exist after {:.1?}", start.elapsed());

    // Reading all counts takes seconds. So time a sample, and add the rest only if it has a wrong count.
    let start = Instant::now();
    poll(&http, (0..tenants).step_by(POLLED as usize).collect(), start).await?;
    let mut counted = start.elapsed();
    let mut wrong = with_wrong_count(&http, (0..tenants).collect()).await?;
    if !wrong.is_empty() {
        wrong = poll(&http, wrong, start).await?;
        counted = start.elapsed();
    }
    run.figures.set("counted", if wrong.is_empty() { counted.as_secs_f64() } else { f64::INFINITY });
    run.figures.set("wrong-counts", wrong.len() as f64);
    run.figures.set("idle-cpu", idle_cpu(&http, &nodes, run.time(2.0)).await?);

    let before = http.metric(LOG_BYTES).await?;
    for agent in 0..NEW_AGENTS {
        http.insist(agent, &add(agent % tenants, &format!("new-{agent}"))).await?;
        sleep(NEW_AGENT_PAUSE).await;
    }
    run.figures.set("new-agent", (http.metric(LOG_BYTES).await? - before) / NEW_AGENTS as f64);
    Ok(())
}

/// Returns the name of a tenant, which is as long as a UUID.
fn name(tenant: u64) -> String {
    format!("tenant-{tenant:029}")
}

fn add(tenant: u64, key: &str) -> Request {
    command(&format!("{}/counter/{key}", name(tenant)), r#"{"add":1}"#, PATIENT)
}

/// Reads the counts of these tenants until all are right, or [`WAIT_LIMIT`] has passed since `start`. Returns the
/// tenants whose counts are still wrong.
async fn poll(http: &Http, mut tenants: Vec<u64>, start: Instant) -> Result<Vec<u64>> {
    loop {
        tenants = with_wrong_count(http, tenants).await?;
        if tenants.is_empty() || start.elapsed() > WAIT_LIMIT {
            return Ok(tenants);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn with_wrong_count(http: &Http, tenants: Vec<u64>) -> Result<Vec<u64>> {
    let get = |tenant| Request::new("GET", &format!("/v1/quotas/{}", name(tenant)), "", PATIENT);
    let mut wrong = Vec::new();
    for (tenant, body) in http.insist_on_each(tenants, CONCURRENCY, get).await? {
        if serde_json::from_str::<Value>(&body)?["count"] != u64::from(!tenant.is_multiple_of(DELETING)) {
            wrong.push(tenant);
        }
    }
    Ok(wrong)
}

/// Waits until the nodes are idle, and returns the percentage of a core that each of them uses.
async fn idle_cpu(http: &Http, nodes: &[u32], time: Duration) -> Result<f64> {
    let (start, mut since, mut logged) = (Instant::now(), Instant::now(), http.metric(LOG_BYTES).await?);
    while since.elapsed() < IDLE_TIME && start.elapsed() < WAIT_LIMIT {
        sleep(POLL_INTERVAL).await;
        let now = http.metric(LOG_BYTES).await?;
        if now != logged {
            (since, logged) = (Instant::now(), now);
        }
    }
    println!("  the logs have last grown after {:.1?} without requests", since - start);
    let (start, cpu) = (Instant::now(), cpu_seconds(nodes));
    sleep(time).await;
    Ok((cpu_seconds(nodes) - cpu) / start.elapsed().as_secs_f64() / nodes.len() as f64 * 100.0)
}
