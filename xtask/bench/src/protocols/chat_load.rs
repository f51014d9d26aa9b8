//! The workload of chat histories, which is the same for every system that stores them. The process reads the control
//! commands below from its standard input.
//!
//! ```text
//!   "fill"                  --> {}: gives each chat its first messages
//!   "append work KIND ..."  --> "begin", {"operations", ...}: each operation appends a message to a random chat
//!   "page work KIND ..."    --> "begin", {"operations", ...}: each operation reads a random page of the first messages
//!   "check"                 --> {}: fails unless the system has stored exactly the acknowledged messages
//! ```

use anyhow::{Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::budget_load::Tally;
use super::{Client, input};

const CHATS: u64 = 1_000;
/// The number of messages in each chat before the first round.
pub const FIRST_MESSAGES: u64 = 200;
pub const PAGE_MESSAGES: u64 = 20;
/// The size of a message, which consists of random hex digits.
pub const MESSAGE_BYTES: usize = 256;
/// The number of requests in flight for the commands `fill` and `check`.
const CONCURRENCY: usize = 256;

/// A client of a system that stores chat histories.
pub trait Chats: Clone + Send + Sync + 'static {
    /// Appends a message. The first messages have a `number`, for a system that does not count them per chat.
    fn append(
        &self,
        caller: u64,
        chat: u64,
        number: Option<u64>,
        text: &str,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Reads the [`PAGE_MESSAGES`] messages before a number, the newest first. Fails if the page is not full.
    fn page(&self, caller: u64, chat: u64, before: u64) -> impl Future<Output = Result<()>> + Send;

    /// Reads the number of messages in a chat.
    fn count(&self, chat: u64) -> impl Future<Output = Result<u64>> + Send;

    /// Lets the system prepare for the rounds, after the first messages are stored.
    fn filled(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// Runs the command loop of a client process.
pub async fn run<C: Chats>(system: C) -> Result<()> {
    println!("ready");
    let (appends, pages) = (Appends(system.clone(), Tally::default()), Pages(system.clone(), Tally::default()));
    let mut input = input();
    while let Some(line) = input.recv().await {
        let answer = match Vec::from_iter(line.split_whitespace())[..] {
            ["fill"] => {
                // The chats take turns, so that their messages are interleaved as in a real service.
                let all =
                    stream::iter(0..CHATS * FIRST_MESSAGES).map(|at| appends.send(at, at % CHATS, Some(at / CHATS)));
                all.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
                system.filled().await?;
                json!({})
            }
            ["append", ref work @ ..] => appends.1.measure(&appends, work).await?,
            ["page", ref work @ ..] => pages.1.measure(&pages, work).await?,
            ["check"] => {
                let counts = stream::iter(0..CHATS).map(|chat| system.count(chat)).buffer_unordered(CONCURRENCY);
                let stored: u64 = counts.try_collect::<Vec<_>>().await?.iter().sum();
                let acknowledged = appends.1.operations();
                ensure!(stored == acknowledged, "{stored} messages are stored, but {acknowledged} were acknowledged");
                json!({})
            }
            _ => bail!("unknown command for chats: {line:?}"),
        };
        println!("{answer}");
    }
    Ok(())
}

#[derive(Clone)]
struct Appends<C>(C, Tally);

impl<C: Chats> Appends<C> {
    async fn send(&self, caller: u64, chat: u64, number: Option<u64>) -> Result<()> {
        let Self(system, tally) = self;
        let text: String = (0..MESSAGE_BYTES / 16).map(|_| format!("{:016x}", tally.random())).collect();
        system.append(caller, chat, number, &text).await.map(|()| tally.acknowledge(0))
    }
}

impl<C: Chats> Client for Appends<C> {
    async fn write(&self, task: u64, _body: &[u8]) -> Result<()> {
        self.send(task, self.1.random() % CHATS, None).await
    }
}

#[derive(Clone)]
struct Pages<C>(C, Tally);

impl<C: Chats> Client for Pages<C> {
    // The load's `read` would first write a key, so the pages use this operation, too.
    async fn write(&self, task: u64, _body: &[u8]) -> Result<()> {
        let Self(system, tally) = self;
        let before = PAGE_MESSAGES + tally.random() % (FIRST_MESSAGES - PAGE_MESSAGES + 1);
        system.page(task, tally.random() % CHATS, before).await.map(|()| tally.acknowledge(0))
    }
}
