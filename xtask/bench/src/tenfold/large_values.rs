//! Sends many large values to one shard at the same time, while small writes to that shard continue.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::run::{Aim, LOG_BYTES, Run};
use crate::child::number;
use crate::cluster::Side;
use crate::load::percentiles;
use crate::protocols::QUOTA;
use crate::protocols::requests::{Outcome, PATIENT, Request, command, outcomes};

const VALUES: u64 = 300;
const VALUE_BYTES: usize = 900_000;
const LARGE_DEADLINE: Duration = Duration::from_secs(30);
/// The deadline of a small write, which is the default of the HTTP interface.
const SMALL_DEADLINE: Duration = Duration::from_secs(5);
const SMALL_PER_SECOND: f64 = 50.0;
/// The number of keys or agents that get the small writes.
const SMALL_KEYS: u64 = 10;
/// The time after the last answer in which the followers can complete their logs, and late copies can arrive.
const SETTLING: Duration = Duration::from_secs(2);
const CONCURRENT_READS: usize = 4;

pub const AIMS: &[Aim] = &[
    Aim::new("stored", "values"),
    Aim::new("failed", "neither stored nor 429").at_most(0.0),
    Aim::new("copies", "per stored value").at_most(1.3),
    Aim::new("small-failed", "writes").at_most(0.0),
    Aim::new("small-p99", "ms"),
];

/// The place of the values: keys in a keyspace, or agents of the module `register`.
#[derive(Clone, Copy)]
pub enum Store {
    Keys,
    Agents,
}

impl Store {
    fn write(self, key: &str, value: &str, deadline: Duration) -> Request {
        match self {
            Store::Keys => Request::new("PUT", &format!("/v1/kv/large/{key}"), value, deadline),
            Store::Agents => command(&format!("{QUOTA}/register/{key}"), &format!(r#"{{"set":"{value}"}}"#), deadline),
        }
    }

    fn read(self, key: &str) -> Request {
        match self {
            Store::Keys => Request::new("GET", &format!("/v1/kv/large/{key}"), "", PATIENT),
            Store::Agents => {
                Request::new("POST", &format!("/v1/agents/{QUOTA}/register/{key}/query"), r#""get""#, PATIENT)
            }
        }
    }
}

pub async fn measure(run: &mut Run, store: Store) -> Result<()> {
    let (_cluster, http) = run.start(Side::HttpDurable)?;
    http.use_one_shard().await?;
    http.insist(0, &Request::new("PUT", "/v1/keyspaces/large", r#"{"min_shards":1,"max_shards":1}"#, PATIENT)).await?;
    let small = |number| store.write(&format!("small-{}", number % SMALL_KEYS), "small", SMALL_DEADLINE);
    http.insist_on_each(0..SMALL_KEYS, 1, small).await?;
    let value = |number: u64| format!("{number:08}-").repeat(VALUE_BYTES / 9);
    let write = |number| store.write(&format!("large-{number}"), &value(number), LARGE_DEADLINE);
    let requests: Vec<_> = (0..run.count(VALUES)).map(write).collect();

    let (logged, start, mut large) = (http.metric(LOG_BYTES).await?, Instant::now(), Vec::new());
    let burst = async { large = join_all((0..).zip(&requests).map(|(number, write)| http.send(number, write))).await };
    let small = http.offer(SMALL_PER_SECOND, small, burst).await.join_all().await;
    println!("  after {:.1?}, large: {:?}; small: {:?}", start.elapsed(), outcomes(&large), outcomes(&small));
    sleep(SETTLING).await;

    let stored: Vec<u64> = (0..).zip(&large).filter(|(_, answer)| answer.is_success()).map(|(at, _)| at).collect();
    let refused = large.iter().filter(|answer| answer.outcome == Outcome::Status(429)).count();
    run.figures.set("stored", stored.len() as f64);
    run.figures.set("failed", (large.len() - stored.len() - refused) as f64);
    run.figures.set("copies", (http.metric(LOG_BYTES).await? - logged) / (stored.len() * VALUE_BYTES) as f64);
    run.figures.set("small-failed", small.iter().filter(|answer| !answer.is_success()).count() as f64);
    let latencies = percentiles(small.iter().map(|answer| answer.took).collect());
    run.figures.set("small-p99", number(&latencies, "p99_ms")?);

    let read = |number| store.read(&format!("large-{number}"));
    for (number, body) in http.insist_on_each(stored, CONCURRENT_READS, read).await? {
        let found = body.trim_start_matches(r#"{"answer":""#).trim_end_matches(r#""}"#);
        ensure!(found == value(number), "the value {number} was acknowledged, but another one is stored");
    }
    Ok(())
}
