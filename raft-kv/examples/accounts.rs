//! Three nodes in one process store 1,000 accounts, and two clients pay money into the accounts. Meanwhile, the
//! keyspace splits into more shards, and the third node is killed. In the end, every account has exactly the amount
//! that was paid in.
//!
//! ```text
//! cargo run -p raft-kv --example accounts
//! ```

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use raft_kv::raft_fleet::Fleet;
use raft_kv::raft_fleet::batched_comm::{Identity, MemoryCa};
use raft_kv::{KeyedTypes, KeyedValue, Keyspace, Kv, Outcome, Policy};
use rafted_value::messages;

messages! {
    /// An account. Its key is the name of its owner.
    pub struct Account { cents: u64 }
    /// The commands of an account.
    pub enum AccountCommand {
        /// Adds this many cents.
        Deposit(u64),
    }
}

impl KeyedValue for Account {
    raft_kv::versions!();
    const NAME: &'static str = "account";
    type Command = AccountCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(
        current: Option<&Self>,
        _owner: &str,
        AccountCommand::Deposit(paid): AccountCommand,
    ) -> Outcome<Self, u64> {
        let cents = current.map_or(0, |account| account.cents) + paid;
        Outcome::set(Account { cents }, cents)
    }

    fn query(&self, _owner: &str, (): ()) -> u64 {
        self.cents
    }
}

type Failure = Box<dyn Error + Send + Sync>;

const ACCOUNTS: u64 = 1_000;
/// The number of times that each of the two clients pays into each account.
const ROUNDS: u64 = 5;
/// The number of commands that a client sends at the same time.
const AT_ONCE: usize = 50;
/// The timeout of a request. It is longer than an election, so that requests succeed even if a leader is lost.
const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::main]
async fn main() -> Result<(), Failure> {
    run().await
}

/// Runs the example. If anything is wrong, it returns an error or panics.
pub async fn run() -> Result<(), Failure> {
    let ca = Identity::in_memory_ca()?;
    let first = start(&ca, "n1", Vec::new()).await?;
    let seeds = vec![first.fleet().address()];
    let nodes = [first, start(&ca, "n2", seeds.clone()).await?, start(&ca, "n3", seeds).await?];
    for node in &nodes {
        node.ready().await;
    }
    let policy = Policy::builder().shards(1..=8).max_keys_per_shard(250).build()?;
    nodes[0].put_keyspace("accounts", Account::NAME, policy).await?;
    println!("{} nodes, {} shard", nodes.len(), nodes[0].shards("accounts").await?.len());

    let clients = nodes[..2].iter().map(|node| tokio::spawn(pay(node.keyspace("accounts"))));
    let clients: Vec<_> = clients.collect();
    while nodes[0].shards("accounts").await?.len() < 2 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("the keyspace has split; now n3 is killed");
    // Simulate a crash by closing the connections. The node can then neither hand over its leaderships nor notify the
    // other nodes.
    nodes[2].fleet().endpoint().shutdown().await;
    for client in clients {
        client.await??;
    }

    let accounts = nodes[1].keyspace::<Account>("accounts");
    for account in 0..ACCOUNTS {
        let cents = accounts.query(&owner(account), ()).timeout(TIMEOUT).await?;
        assert_eq!(cents, 2 * ROUNDS, "each payment must count exactly once");
    }
    println!(
        "{ACCOUNTS} accounts have {} cents each, in {} shards",
        2 * ROUNDS,
        nodes[1].shards("accounts").await?.len()
    );
    for node in &nodes {
        node.shutdown().await;
        node.fleet().shutdown().await;
    }
    Ok(())
}

/// Starts a node, which finds the cluster at the addresses in `seeds`.
async fn start(ca: &MemoryCa, name: &str, seeds: Vec<SocketAddr>) -> Result<Kv, Failure> {
    let types = KeyedTypes::new().with::<Account>();
    let fleet = types
        .add_to(Fleet::builder(name))
        .listen(([127, 0, 0, 1], 0).into())
        .identity(ca.issue(name)?)
        .in_memory()
        .seeds(seeds)
        .bootstrap_node("n1")
        .bootstrap_expect(3)
        .start()
        .await?;
    Ok(Kv::start(fleet, types))
}

fn owner(account: u64) -> String {
    format!("owner {account}")
}

/// Pays one cent into each account, `ROUNDS` times.
async fn pay(accounts: Keyspace<Account>) -> Result<(), Failure> {
    let owners: Vec<String> = (0..ACCOUNTS).map(owner).collect();
    for _ in 0..ROUNDS {
        for some in owners.chunks(AT_ONCE) {
            let payments =
                some.iter().map(|owner| accounts.command(owner, AccountCommand::Deposit(1)).timeout(TIMEOUT));
            try_join_all(payments.map(IntoFuture::into_future)).await?;
        }
    }
    Ok(())
}
