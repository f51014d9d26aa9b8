//! The workload of listeners, which is the same over HTTP and in the library. Each listener has its own topic. The
//! process that listens to a topic also publishes to it, so it knows which messages must arrive, and when each was
//! sent. The process reads the control commands below from its standard input, each after the word `listeners`.
//!
//! ```text
//!   "add FROM TO"   --> {"unconnected", "error"}: connects a listener to each topic in the range, all at once
//!   "publish"       --> {}: publishes one message to each topic
//!   "probe MS"      --> {"delays_ms"}: publishes single messages for this long, and waits until they have arrived
//!   "disconnect"    --> {}: closes all listeners
//!   "reconnect"     --> {"unconnected", "error"}: all listeners continue at their positions, all at once
//!   "wait"          --> {"lost", "error"}: waits until all messages have arrived, or no more arrive
//!   "watch"         --> {}: prepares the counting of queries
//!   "queries"       --> {"queries"}: the queries that this process's node has run
//!   "write MS"      --> {"writes"}: writes to an agent without listeners for this long
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use super::budget_load::range;
use super::input;
use super::shard::scattered;

/// The number of commands in flight while a message is published to each topic.
const CONCURRENCY: usize = 128;
/// The pause between two single messages.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// The pause before a listener connects again after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A wait for listeners or messages ends if none has been added for this long.
const MAX_STALL: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A client of agents of the module `topic`.
pub trait Topics: Clone + Send + Sync + 'static {
    type Stream: Send;

    /// Begins to listen. With `after`, continues at that position. Also returns the position at which the stream begins.
    fn listen(&self, topic: u64, after: Option<String>) -> impl Future<Output = Result<(Self::Stream, String)>> + Send;

    /// Returns the index of the next message, or `None` if messages were missed. Also returns the new position.
    fn next(stream: &mut Self::Stream) -> impl Future<Output = Result<(Option<u64>, String)>> + Send;

    async fn publish(&self, topic: u64) -> Result<()>;

    /// Sends a command to an agent that has no listener and no watch.
    async fn write_elsewhere(&self) -> Result<()>;

    /// Opens the watches whose queries are counted, if the count needs any.
    async fn watch(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the number of queries that the node has run for watches, if this process can count them.
    fn queries(&self) -> Option<u64> {
        None
    }
}

/// The listeners of one process.
pub struct Listeners<T> {
    topics: T,
    tasks: JoinSet<()>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    channels: Vec<Channel>,
    connected: usize,
    /// The number of messages that were published, and have not arrived yet.
    pending: usize,
    /// The number of messages that arrived twice or out of order, and of notices about missed messages.
    wrong: usize,
    delays: Vec<Duration>,
    /// The latest error of any listener.
    error: Option<String>,
}

/// A topic and its listener.
#[derive(Default)]
struct Channel {
    topic: u64,
    /// The time at which the command for each message was sent.
    sent: Vec<Instant>,
    /// The index of the message that must arrive next.
    next: usize,
    position: Option<String>,
}

/// Runs the command loop of a client process.
pub async fn run<T: Topics>(topics: T) -> Result<()> {
    println!("ready");
    let (mut listeners, mut input) = (Listeners::new(topics), input());
    while let Some(line) = input.recv().await {
        let command = line.trim_start_matches("listeners ");
        listeners.handle_command(command).await.with_context(|| format!("command {line:?} failed"))?;
    }
    Ok(())
}

impl<T: Topics> Listeners<T> {
    pub fn new(topics: T) -> Self {
        Listeners { topics, tasks: JoinSet::new(), state: Arc::default() }
    }

    /// Runs one control command, and prints its answer.
    pub async fn handle_command(&mut self, command: &str) -> Result<()> {
        let count = self.state.lock().channels.len();
        let answer = match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["add", from, to] => {
                let topics = range(from, to)?;
                self.state.lock().channels.extend(topics.map(|topic| Channel { topic, ..Channel::default() }));
                let new_count = self.state.lock().channels.len();
                self.connect(count..new_count).await
            }
            ["publish"] => {
                let published = futures_util::stream::iter(0..count).map(|channel| self.publish(channel));
                published.buffer_unordered(CONCURRENCY).try_collect::<()>().await.map(|()| json!({}))?
            }
            ["probe", ms] => self.probe(count, Duration::from_millis(ms.parse()?)).await?,
            ["disconnect"] => {
                self.tasks.shutdown().await;
                self.state.lock().connected = 0;
                json!({})
            }
            ["reconnect"] => self.connect(0..count).await,
            ["wait"] => {
                let pending = self.wait_for_zero(|state| state.pending).await;
                let state = self.state.lock();
                json!({ "lost": pending + state.wrong, "error": state.error })
            }
            ["watch"] => self.topics.watch().await.map(|()| json!({}))?,
            ["queries"] => json!({ "queries": self.topics.queries() }),
            ["write", ms] => {
                let (end, mut writes) = (Instant::now() + Duration::from_millis(ms.parse()?), 0);
                while Instant::now() < end {
                    self.topics.write_elsewhere().await?;
                    writes += 1;
                }
                json!({ "writes": writes })
            }
            _ => bail!("unknown command for listeners"),
        };
        println!("{answer}");
        Ok(())
    }

    async fn connect(&mut self, channels: Range<usize>) -> Json {
        for channel in channels {
            let (topics, state) = (self.topics.clone(), self.state.clone());
            self.tasks.spawn(async move {
                loop {
                    let error = follow(&topics, &state, channel).await;
                    state.lock().error = Some(format!("{error:#}"));
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            });
        }
        let unconnected = self.wait_for_zero(|state| state.channels.len() - state.connected).await;
        json!({ "unconnected": unconnected, "error": self.state.lock().error })
    }

    async fn publish(&self, channel: usize) -> Result<()> {
        let topic = self.state.lock().publish(channel);
        self.topics.publish(topic).await
    }

    async fn probe(&self, count: usize, time: Duration) -> Result<Json> {
        self.state.lock().delays.clear();
        let start = Instant::now();
        for number in (0..).take_while(|_| start.elapsed() < time) {
            self.publish(scattered(number) as usize % count).await?;
            tokio::time::sleep(PROBE_PAUSE).await;
        }
        self.wait_for_zero(|state| state.pending).await;
        let delays: Vec<_> = self.state.lock().delays.iter().map(|delay| delay.as_secs_f64() * 1e3).collect();
        Ok(json!({ "delays_ms": delays }))
    }

    /// Waits until a count is zero, or has not fallen for [`MAX_STALL`]. Returns the count.
    async fn wait_for_zero(&self, count: impl Fn(&State) -> usize) -> usize {
        let (mut lowest, mut since) = (usize::MAX, Instant::now());
        loop {
            let now = count(&self.state.lock());
            if now < lowest {
                (lowest, since) = (now, Instant::now());
            }
            if now == 0 || since.elapsed() > MAX_STALL {
                return now;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Connects one listener, and receives its messages until an error occurs.
async fn follow<T: Topics>(topics: &T, state: &Mutex<State>, channel: usize) -> anyhow::Error {
    let (topic, after) = {
        let channel = &state.lock().channels[channel];
        (channel.topic, channel.position.clone())
    };
    let (mut stream, position) = match topics.listen(topic, after).await {
        Ok(listening) => listening,
        Err(error) => return error,
    };
    state.lock().channels[channel].position = Some(position);
    state.lock().connected += 1;
    loop {
        match T::next(&mut stream).await {
            Ok((index, position)) => state.lock().receive(channel, index, position),
            Err(error) => {
                state.lock().connected -= 1;
                return error;
            }
        }
    }
}

impl State {
    /// Records that a message is about to be published, and returns its topic.
    fn publish(&mut self, channel: usize) -> u64 {
        self.pending += 1;
        self.channels[channel].sent.push(Instant::now());
        self.channels[channel].topic
    }

    fn receive(&mut self, channel: usize, index: Option<u64>, position: String) {
        let channel = &mut self.channels[channel];
        channel.position = Some(position);
        match channel.sent.get(channel.next).filter(|_| index == Some(channel.next as u64)) {
            Some(sent) => {
                self.delays.push(sent.elapsed());
                self.pending -= 1;
                channel.next += 1;
            }
            None => self.wrong += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_next_published_message_counts_as_arrived() {
        let table: [(&[Option<u64>], _); 5] = [
            (&[Some(0), Some(1)], (0, 0)),
            (&[Some(0)], (1, 0)),
            (&[Some(0), Some(0), Some(1)], (0, 1)),
            (&[None, Some(1)], (2, 2)),
            (&[Some(0), Some(1), Some(2)], (0, 1)),
        ];
        for (arrivals, expected) in table {
            let mut state = State { channels: vec![Channel::default()], ..State::default() };
            state.publish(0);
            state.publish(0);
            arrivals.iter().for_each(|index| state.receive(0, *index, String::new()));
            assert_eq!((state.pending, state.wrong), expected, "{arrivals:?}");
        }
    }
}
