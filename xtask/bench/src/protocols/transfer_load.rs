//! The workload of transfers between accounts, which is the same for every system that has transactions. The process
//! reads the control commands below from its standard input.
//!
//! ```text
//!   "open"                 --> {}: creates the accounts
//!   "FORM SHARDS work ..." --> "begin", {"operations", ...}: a system without shards ignores their number
//!   "check"                --> {}: fails unless the sum and the hot account are as the acknowledged operations imply
//! ```
//!
//! | `FORM` | operation |
//! |---|---|
//! | `random` | moves a cent between two random accounts |
//! | `apart` | moves a cent between two random accounts in different shards |
//! | `hot` | moves a cent from a random account to the hot one |
//! | `queued` | is like `hot`, but the callers take turns, which avoids the retries of an optimistic system |
//! | `plain` | adds a cent to a random account, without a transaction |

use anyhow::{Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::sync::Mutex;

use super::budget_load::Tally;
use super::{Client, Counter, input, split_at_work};

/// The accounts have the numbers up to this one, which is that of the hot account.
pub const HOT: u64 = 10_000;
/// The first balance of each account. No benchmark can use it up, so every refusal is an error.
pub const CENTS: u64 = 1 << 40;
/// The number of requests in flight for the commands `open` and `check`.
pub const CONCURRENCY: usize = 64;

/// A client of a system that stores accounts.
pub trait Accounts: Clone + Send + Sync + 'static {
    /// Gives an account its first [`CENTS`].
    fn open(&self, account: u64) -> impl Future<Output = Result<()>> + Send;

    /// Sets the number of shards, and returns a client with fresh connections.
    fn in_shards(&self, _shards: u64) -> impl Future<Output = Result<Self>> + Send {
        std::future::ready(Ok(self.clone()))
    }

    /// Whether two accounts are in different shards.
    fn are_apart(&self, _accounts: [u64; 2]) -> bool {
        true
    }

    /// Moves a cent, unless `from` has none.
    fn transfer(&self, caller: u64, from: u64, to: u64) -> impl Future<Output = Result<()>> + Send;

    fn add_cent(&self, _account: u64) -> impl Future<Output = Result<()>> + Send {
        async { bail!("this system is measured only with transfers") }
    }

    fn balance(&self, account: u64) -> impl Future<Output = Result<u64>> + Send;
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Form {
    Random,
    Apart,
    Hot,
    Queued,
    Plain,
}

/// Runs the command loop of a client process.
pub async fn run<A: Accounts>(system: A) -> Result<()> {
    println!("ready");
    let (tally, added, sold) = (Tally::default(), Counter::default(), Counter::default());
    let (mut input, mut shard_count) = (input(), 1);
    while let Some(line) = input.recv().await {
        let words = Vec::from_iter(line.split_whitespace());
        let answer = match split_at_work(&words) {
            (["open"], _) => {
                let opened = stream::iter(0..=HOT).map(|account| system.open(account));
                opened.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
                json!({})
            }
            (["check"], _) => {
                let system = system.in_shards(shard_count).await?;
                let read = stream::iter(0..=HOT).map(|account| system.balance(account));
                let all: Vec<u64> = read.buffered(CONCURRENCY).try_collect().await?;
                let (found, expected) = (all.iter().sum::<u64>(), CENTS * (HOT + 1) + added.get());
                ensure!(found == expected, "the accounts have {found} cents instead of {expected}");
                ensure!(all.last() == Some(&(CENTS + sold.get())), "the hot account has {:?} cents", all.last());
                json!({})
            }
            ([form, shards], work) => {
                let form = clap::ValueEnum::from_str(form, false).map_err(anyhow::Error::msg)?;
                shard_count = shards.parse()?;
                let (system, added, sold) = (system.in_shards(shard_count).await?, added.clone(), sold.clone());
                tally.measure(&Transfers { system, form, tally: tally.clone(), added, sold }, work).await?
            }
            _ => bail!("unknown command for accounts: {line:?}"),
        };
        println!("{answer}");
    }
    Ok(())
}

#[derive(Clone)]
struct Transfers<A> {
    system: A,
    form: Form,
    tally: Tally,
    /// The cents that plain commands have added, and those that the hot account has got.
    added: Counter,
    sold: Counter,
}

impl<A: Accounts> Client for Transfers<A> {
    async fn write(&self, task: u64, _body: &[u8]) -> Result<()> {
        static TURN: Mutex<()> = Mutex::const_new(());
        let Self { system, form, tally, added, sold } = self;
        let [from, to] = loop {
            let pair = [tally.random() % HOT, tally.random() % HOT];
            if pair[0] != pair[1] && (*form != Form::Apart || system.are_apart(pair)) {
                break pair;
            }
        };
        match form {
            Form::Plain => system.add_cent(from).await.map(|()| added.add(1))?,
            Form::Hot => system.transfer(task, from, HOT).await.map(|()| sold.add(1))?,
            Form::Queued => {
                let _turn = TURN.lock().await;
                system.transfer(task, from, HOT).await.map(|()| sold.add(1))?;
            }
            Form::Random | Form::Apart => system.transfer(task, from, to).await?,
        }
        tally.acknowledge(0);
        Ok(())
    }
}
