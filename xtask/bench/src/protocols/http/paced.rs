//! An HTTP client that writes at a constant, low rate. Its latencies show how much other work delays commands. The
//! process reads the control commands below from its standard input. `KIND` is `budgets` or `keys`.
//!
//! ```text
//!   "create KIND COUNT"  --> {}: creates budgets, or keys in a keyspace with one shard
//!   "write KIND COUNT"   --> "begin": writes to random ones of them, until the next command
//!   "stop"               --> {"operations", "p50_ms", "p99_ms", "max_ms"}: the latencies of these writes
//!   "watch STREAMS"      --> {}: replaces the open watches with this number of new ones
//! ```

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;

use super::{Connection, HttpBudgets, KEYSPACE, Keys, Nodes, connect_to_budgets, request};
use crate::load::{Client, percentiles};
use crate::protocols::budget_load::Budgets;
use crate::protocols::shard::scattered;
use crate::protocols::{PeerOptions, input};

/// The time between two writes, which gives 500 writes per second. A write does not wait for the previous one.
const INTERVAL: Duration = Duration::from_millis(2);
/// The number of requests in flight while keys are created.
const CONCURRENCY: usize = 256;
/// The number of budgets that one request creates, and the number of such requests in flight.
const BATCH: u64 = 256;
const CONCURRENT_BATCHES: usize = 4;
const VALUE: [u8; 64] = [7; 64];
/// The first watch has the prefix `key-100`, the next one `key-101`, and so on. Among a million keys, each such prefix
/// matches 1,111.
const FIRST_PREFIX: usize = 100;

/// The target of the writes.
#[derive(Clone)]
enum Store {
    Budgets(HttpBudgets),
    Keys(Keys),
}

/// Runs the command loop of the client process.
pub async fn run(options: &PeerOptions) -> Result<()> {
    let nodes = connect_to_budgets(options).await?.nodes;
    println!("ready");
    let (mut input, mut watches) = (input(), JoinSet::new());
    while let Some(line) = input.recv().await {
        let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["create", kind, count] => Store::new(kind, &nodes)?.create(count.parse()?).await.map(|()| json!({}))?,
            ["write", kind, count] => {
                // A node closes connections that have been idle for two minutes, so use new ones.
                nodes.free().clear();
                println!("begin");
                let took = Store::new(kind, &nodes)?.write_until(count.parse()?, input.recv()).await?;
                ensure!(watches.try_join_next().is_none(), "a watch has ended");
                percentiles(took)
            }
            ["watch", streams] => {
                watches = watch(&nodes, streams.parse()?).await?;
                json!({})
            }
            _ => bail!("unknown command {line:?}"),
        };
        println!("{answer}");
    }
    Ok(())
}

impl Store {
    fn new(kind: &str, nodes: &Nodes) -> Result<Store> {
        match kind {
            "budgets" => Ok(Store::Budgets(HttpBudgets { nodes: nodes.clone() })),
            "keys" => Ok(Store::Keys(Keys { nodes: nodes.clone() })),
            _ => bail!("{kind:?} is neither `budgets` nor `keys`"),
        }
    }

    async fn create(&self, count: u64) -> Result<()> {
        match self {
            Store::Budgets(budgets) => {
                let firsts = futures_util::stream::iter((0..count).step_by(BATCH as usize));
                let created = firsts.map(|first| budgets.create_all(first..count.min(first + BATCH)));
                created.buffer_unordered(CONCURRENT_BATCHES).try_collect().await
            }
            Store::Keys(keys) => {
                keys.nodes.create_keyspace(r#"{"min_shards":1,"max_shards":1}"#).await?;
                let created = futures_util::stream::iter(0..count).map(|number| keys.write(number, &VALUE));
                created.buffer_unordered(CONCURRENCY).try_collect().await
            }
        }
    }

    /// Starts one write per [`INTERVAL`], until `end` completes. Returns how long each write took.
    async fn write_until(&self, count: u64, end: impl Future) -> Result<Vec<Duration>> {
        let (mut writes, mut ticks, mut end) = (JoinSet::new(), tokio::time::interval(INTERVAL), std::pin::pin!(end));
        loop {
            tokio::select! {
                _ = &mut end => return writes.join_all().await.into_iter().collect(),
                _ = ticks.tick() => writes.spawn(self.clone().timed_write(scattered(writes.len() as u64) % count)),
            };
        }
    }

    async fn timed_write(self, number: u64) -> Result<Duration> {
        let start = Instant::now();
        match self {
            Store::Budgets(budgets) => budgets.take_one(0, number).await?,
            Store::Keys(keys) => keys.write(number, &VALUE).await?,
        }
        Ok(start.elapsed())
    }
}

/// Opens watches on all nodes in turn, and waits until each has sent the existing keys. Returns the tasks that read the
/// later events. Dropping the tasks closes the watches.
async fn watch(nodes: &Nodes, streams: usize) -> Result<JoinSet<std::io::Result<u64>>> {
    let mut readers = JoinSet::new();
    for (prefix, node) in (FIRST_PREFIX..FIRST_PREFIX + streams).zip(nodes.inner.addresses.iter().cycle()) {
        let mut stream = Connection::open(*node).await?.stream;
        let path = format!("/v1/kv/{KEYSPACE}?prefix=key-{prefix}&watch=true");
        // Without this header, the connection would stay open if the watch ended, and the end would go unnoticed.
        stream.write_all(&request("GET", &path, "connection: close\r\n", &[])).await?;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await?.unwrap_or_default();
        ensure!(status.starts_with("HTTP/1.1 200"), "a watch was answered with {status:?}");
        while lines.next_line().await?.context("a watch has ended before it was ready")? != "event: ready" {}
        readers.spawn(async move { tokio::io::copy(lines.get_mut(), &mut tokio::io::sink()).await });
    }
    Ok(readers)
}
