//! Puts and deletes plain keys whose names are secrets, while their shards split and merge. A repeated request must get
//! its first reply, and a purge must remove the names of the deleted keys.

use dist_agent::Agents;
use dist_agent::blob::{Blob, BlobCommand};
use raft_kv::request::IdempotencyKey;
use raft_kv::{KeyedValue as _, Policy};
use testkit::Random;

use super::requests::TIMEOUT;
use super::subject::text;
use crate::cluster::{Cluster, PATIENT, explained};
use crate::plan::Feature;

const KEYSPACE: &str = "plain";
/// These numbers are above the secrets of all agents.
const SECRETS: [u64; 3] = [u64::MAX - 2, u64::MAX - 1, u64::MAX];
const MAX_PAUSE_MS: u64 = 600;
/// A repeated request is one of this many newest ones, so it is still in its client's window.
const MAX_AGE: usize = 20;

#[derive(Debug, Clone, Copy)]
struct Write {
    secret: u64,
    serial: u64,
    is_put: bool,
    /// The right reply: whether the key had a value.
    existed: bool,
}

/// Sends requests until the faults end, and then deletes all keys. Returns their secrets.
pub async fn run(cluster: &Cluster<'_>, mut random: Random) -> Vec<u64> {
    if !(cluster.plan.has(Feature::End) && cluster.plan.has(Feature::Repeats)) {
        return Vec::new();
    }
    let (mut sent, mut shards) = (Vec::new(), 1);
    set_shards(cluster, shards, &mut random).await;
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        if cluster.plan.has(Feature::Moves) && random.percent(5) {
            shards = if shards == 1 { 2 } else { 1 };
            set_shards(cluster, shards, &mut random).await;
        }
        let new = add(&mut sent, SECRETS[random.below(SECRETS.len())], random.percent(40));
        let old = sent[(sent.len() - 1).saturating_sub(random.below(MAX_AGE))];
        send(cluster, new, &mut random).await;
        send(cluster, old, &mut random).await;
    }
    for secret in SECRETS {
        send(cluster, add(&mut sent, secret, false), &mut random).await;
    }
    let info = async |agents: Agents| Ok(agents.kv().unwrap().keyspace_info(KEYSPACE).await?);
    let is_settled = async || cluster.on_node(&mut random, info).await.is_ok_and(|info| info.moves == 0);
    PATIENT.until("the plain keys have moved", is_settled).await;
    SECRETS.into()
}

fn add(sent: &mut Vec<Write>, secret: u64, is_put: bool) -> Write {
    let existed = sent.iter().rfind(|write| write.secret == secret).is_some_and(|last| last.is_put);
    let write = Write { secret, serial: sent.len() as u64, is_put, existed };
    sent.push(write);
    write
}

async fn send(cluster: &Cluster<'_>, write: Write, random: &mut Random) {
    let request = move |agents: Agents| async move {
        let command = if write.is_put { BlobCommand::Put(Vec::new()) } else { BlobCommand::Delete };
        let request = agents.kv().unwrap().keyspace::<Blob>(KEYSPACE).command(&text(write.secret, 0, 0), command);
        Ok(request.run_once(IdempotencyKey::numbered("_web", write.serial)).timeout(TIMEOUT).await?)
    };
    let attempt = async || cluster.on_node(random, request).await.map_err(explained);
    assert_eq!(PATIENT.until("a write of a plain key", attempt).await, write.existed, "{write:?}");
}

async fn set_shards(cluster: &Cluster<'_>, shards: u32, random: &mut Random) {
    let request = move |agents: Agents| async move {
        let policy = Policy::new().with_shards(shards..=shards).unwrap();
        Ok(agents.kv().unwrap().put_keyspace(KEYSPACE, Blob::NAME, policy).await?)
    };
    PATIENT.until("the plain keys get their policy", async || cluster.on_node(random, request).await.is_ok()).await;
}
