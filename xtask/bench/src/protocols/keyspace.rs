//! Three nodes that store a raft-kv keyspace (a named, sharded set of keys), and a client process outside the cluster.
//!
//! ```text
//!   server:  "count"                --> {"applied", "entries", "batches"}
//!            "resize SHARDS"        --> {"seconds"}: how long the keyspace took to reach SHARDS shards
//!   client:  "fill KEYS BYTES"      --> {"seconds"}
//!            "load BYTES TASKS"     --> "begin", writes to random keys until "stop" --> {"operations", ...}
//!            "work KIND ..."        --> as described in the parent module
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt};
use raft_kv::raft_fleet::Fleet;
use raft_kv::raft_fleet::batched_comm::Identity;
use raft_kv::{KeyedTypes, Keyspace, Kv, KvError, Policy};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::shard::{Blob, KEYS, scattered};
use super::{Client, PeerOptions, do_work, input, now_us, parse};
use crate::load::{Kind, Work, closed_loops_until};

const NAME: &str = "blobs";
/// The timeout of one request. It also limits how long the client waits for the keyspace to be created.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of commands in flight while the keyspace is filled.
const FILLERS: usize = 1_024;

fn policy(shards: u32) -> Result<Policy> {
    Ok(Policy::new().with_shards(shards..=shards)?)
}

/// Runs a node. The first node in `--member` creates the keyspace.
pub async fn serve(options: &PeerOptions) -> Result<()> {
    let types = KeyedTypes::new().with::<Blob>();
    let members = &options.members;
    let builder = types.register(Fleet::builder(&options.name))?.listen(options.address);
    let builder = builder.identity(Identity::load(&options.tls, &options.name)?);
    let builder = builder.data_dir(options.data.as_ref().context("a node needs --data")?);
    let builder = builder.seeds(members.iter().map(|member| member.address).collect::<Vec<_>>());
    let kv = Kv::start(builder.bootstrap_expect(u32::try_from(members.len())?).start().await?, types);
    println!("ready {} {}", kv.fleet().address(), now_us());
    if members.first().is_some_and(|first| first.name == options.name) {
        kv.ready().await;
        kv.create_keyspace::<Blob>(NAME, policy(u32::try_from(options.groups)?)?).timeout(TIMEOUT).await?;
    }
    let mut input = input();
    while let Some(line) = input.recv().await {
        let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["count"] => {
                // Use the number of logged entries as an estimate of the number of applied entries. Each node has a
                // replica of each shard, so it logs every command.
                let log = kv.fleet().store().log_stats();
                json!({ "applied": log.entries, "entries": log.entries, "batches": log.batches })
            }
            ["resize", shards] => json!({ "seconds": resize(&kv, NAME, shards.parse()?).await?.as_secs_f64() }),
            _ => bail!("unknown node command {line:?}"),
        };
        println!("{answer}");
    }
    Ok(())
}

/// Splits or merges the shards of `keyspace` until it has this number of shards. Returns how long that took.
pub async fn resize(kv: &Kv, keyspace: &str, shards: u32) -> Result<Duration> {
    resize_with(kv, keyspace, Policy::new(), shards).await
}

/// Like `resize`, but takes the policy's other settings from `base`.
pub async fn resize_with(kv: &Kv, keyspace: &str, base: Policy, shards: u32) -> Result<Duration> {
    let start = Instant::now();
    kv.set_policy(keyspace, base.with_shards(shards..=shards)?).await?;
    loop {
        let info = kv.keyspace_info(keyspace).await?;
        if u64::from(shards) == info.shards as u64 && info.moves == 0 {
            return Ok(start.elapsed());
        }
        ensure!(start.elapsed() < TIMEOUT * 3, "{} of {shards} shards after {:?}", info.shards, start.elapsed());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Clone)]
struct Blobs {
    keyspace: Keyspace<Blob>,
    /// A counter from which each write derives a pseudo-random key. If it is `None`, each task writes to its own key.
    next: Option<Arc<AtomicU64>>,
}

impl Blobs {
    async fn put(&self, key: u64, body: &[u8]) -> Result<()> {
        self.keyspace.command(&name(key), body.to_vec()).timeout(TIMEOUT).await?;
        Ok(())
    }

    async fn fill(&self, keys: u64, bytes: usize) -> Result<Value> {
        let (start, body) = (Instant::now(), vec![1; bytes]);
        let puts = futures_util::stream::iter(0..keys).map(|key| self.put(key, &body));
        puts.buffer_unordered(FILLERS).try_collect::<()>().await?;
        Ok(json!({ "seconds": start.elapsed().as_secs_f64() }))
    }
}

fn name(key: u64) -> String {
    format!("key/{key:08}")
}

impl Client for Blobs {
    async fn write(&self, task: u64, body: &[u8]) -> Result<()> {
        let any = |next: &Arc<AtomicU64>| scattered(next.fetch_add(1, Ordering::Relaxed)) % KEYS;
        self.put(self.next.as_ref().map_or(task, any), body).await
    }

    async fn read(&self, task: u64, body: &[u8]) -> Result<()> {
        let found = self.keyspace.query(&name(task), ()).timeout(TIMEOUT).await?;
        ensure!(found == body, "the value is wrong");
        Ok(())
    }
}

/// Runs a client process.
pub async fn connect(options: &PeerOptions) -> Result<()> {
    let seeds = options.members.iter().map(|member| member.address).collect();
    let client = raft_kv::Client::connect(seeds, Identity::load(&options.tls, &options.name)?).await?;
    let blobs = Blobs { keyspace: client.keyspace(NAME), next: None };
    let start = Instant::now();
    while let Err(KvError::KeyspaceNotFound { .. }) = blobs.keyspace.query("nothing", ()).timeout(TIMEOUT).await {
        ensure!(start.elapsed() < TIMEOUT, "there is no keyspace after {TIMEOUT:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!("ready");
    let (mut input, mut loaded) = (input(), None);
    while let Some(line) = input.recv().await {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["fill", keys, bytes] => println!("{}", blobs.fill(keys.parse()?, bytes.parse()?).await?),
            ["load", bytes, tasks] => {
                let (stop, stopped) = oneshot::channel::<()>();
                let (warm_up, measure) = (Duration::from_secs(1), Duration::ZERO);
                let work = Work { kind: Kind::Write, bytes: bytes.parse()?, tasks: tasks.parse()?, warm_up, measure };
                let blobs = Blobs { next: Some(Arc::default()), ..blobs.clone() };
                let load = async move {
                    closed_loops_until(&blobs, work, || println!("begin"), async { drop(stopped.await) }).await
                };
                loaded = Some((stop, tokio::spawn(load)));
            }
            ["stop"] => {
                let (stop, load) = loaded.take().context("no load is running")?;
                drop(stop);
                println!("{}", load.await??.to_json());
            }
            _ => do_work(&blobs, parse(&line).with_context(|| format!("invalid work command: {line:?}"))?).await?,
        }
    }
    client.shutdown().await;
    Ok(())
}
