//! Keeps accounts in agents. Like a client library, this client sends an idempotency key with each command, and sends
//! the command to the node that leads its agent.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

pub use self::wallet::Wallet;
use super::{JSON, Nodes, TIMEOUT, request};
use crate::numbered_keys::NumberedKeys;
use crate::protocols::PeerOptions;
use crate::protocols::agents::{QUOTA, key};
use crate::protocols::transfer_load::{Accounts, CENTS, CONCURRENCY, HOT};

#[dist_agent::agent("wallet")]
mod wallet {
    use dist_agent::Context;

    #[derive(Default)]
    pub struct Wallet {
        cents: u64,
    }

    impl Wallet {
        /// Adds money.
        pub fn credit(&mut self, cents: u64) {
            self.cents += cents;
        }

        /// Moves money to another wallet.
        pub fn pay(&mut self, cx: &mut Context<Self>, to: String, cents: u64) -> Result<(), String> {
            self.cents = self.cents.checked_sub(cents).ok_or("too little money")?;
            cx.to::<Self>(&to).credit(cents).atomic();
            Ok(())
        }

        /// Returns the cents.
        pub fn balance(&self) -> u64 {
            self.cents
        }
    }
}

#[derive(Clone)]
pub struct Wallets {
    names: Arc<[String]>,
    all: Nodes,
    /// A pool for each node.
    pools: Arc<[Nodes]>,
    /// The shard and the leading node of each account. This is empty until the first round.
    places: Arc<[(String, usize)]>,
    keys: NumberedKeys,
}

/// Waits until all nodes are ready for requests.
pub async fn connect(options: &PeerOptions) -> Result<Wallets> {
    let (all, names) = (Nodes::ready(options).await?, options.members.iter().map(|node| node.name.clone()).collect());
    all.create_quota().await?;
    Ok(Wallets { names, all, pools: Arc::default(), places: Arc::default(), keys: NumberedKeys::default() })
}

fn path(account: u64) -> String {
    format!("/v1/agents/{QUOTA}/wallet/{}", key(account))
}

impl Wallets {
    async fn post(&self, account: u64, (route, headers): (&str, &str), body: &str) -> Result<Vec<u8>> {
        let nodes = self.places.get(account as usize).map_or(&self.all, |(_, leader)| &self.pools[*leader]);
        let post = request("POST", &format!("{}/{route}", path(account)), headers, body.as_bytes());
        let mut connection = nodes.take().await?;
        let (status, answer) = connection.exchange(&post).await?;
        ensure!(status == 200, "{body} was answered with {status}: {}", String::from_utf8_lossy(answer));
        let answer = answer.to_vec();
        nodes.give_back(connection);
        Ok(answer)
    }

    async fn command(&self, account: u64, body: &str) -> Result<()> {
        let open = self.keys.take();
        self.post(account, ("command", &format!("{JSON}{TIMEOUT}{}", open.headers())), body).await.map(drop)
    }

    async fn place(&self, all: &Nodes, account: u64) -> Result<(String, usize)> {
        let agent = all.get(&path(account)).await?;
        let leader = self.names.iter().position(|name| agent["leader"] == name.as_str());
        Ok((agent["group"].to_string(), leader.with_context(|| format!("{agent} names no leader"))?))
    }
}

impl Accounts for Wallets {
    async fn open(&self, account: u64) -> Result<()> {
        self.command(account, &format!(r#"{{"credit":{{"cents":{CENTS}}}}}"#)).await
    }

    async fn in_shards(&self, shards: u64) -> Result<Self> {
        let all = self.all.reconnected();
        all.use_shards(shards, &path(0)).await?;
        let places = stream::iter(0..=HOT).map(|account| self.place(&all, account)).buffered(CONCURRENCY);
        let places = places.try_collect::<Vec<_>>().await?.into();
        let pools = all.inner.addresses.iter().map(|address| Nodes::new(vec![*address])).collect();
        Ok(Self { all, pools, places, ..self.clone() })
    }

    fn are_apart(&self, [one, other]: [u64; 2]) -> bool {
        self.places[one as usize].0 != self.places[other as usize].0
    }

    async fn transfer(&self, _caller: u64, from: u64, to: u64) -> Result<()> {
        self.command(from, &format!(r#"{{"pay":{{"to":"{}","cents":1}}}}"#, key(to))).await
    }

    async fn add_cent(&self, account: u64) -> Result<()> {
        self.command(account, r#"{"credit":{"cents":1}}"#).await
    }

    async fn balance(&self, account: u64) -> Result<u64> {
        let answer: Value = serde_json::from_slice(&self.post(account, ("query", JSON), r#""balance""#).await?)?;
        answer["answer"].as_u64().with_context(|| format!("no balance in {answer}"))
    }
}
