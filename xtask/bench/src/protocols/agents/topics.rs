//! Listens to topics through the library. No user code runs for a listener, so the queries that writes cause are
//! counted for watches of other agents.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use dist_agent::modules::Json;
use dist_agent::modules::{Counter, CounterCommand, Topic, TopicCommand};
use dist_agent::{Agent, AgentId, Agents, Listener, Outcome, Received};

use super::{QUOTA, TIMEOUT, key};
use crate::protocols::listeners::Topics;

/// The number of agents that each node watches.
const WATCHES: u64 = 30;

/// The number of queries to [`Watched`] agents that this process has run.
static QUERIES: AtomicU64 = AtomicU64::new(0);

dist_agent::messages! {
    /// An agent whose queries are counted.
    pub struct Watched { commands: u64 }
}

impl Agent for Watched {
    const MODULE: &'static str = "watched";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Watched { commands: state.map_or(0, |state| state.commands) + 1 }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        QUERIES.fetch_add(1, Ordering::Relaxed);
        self.commands
    }
}

#[derive(Clone)]
pub struct LibraryTopics(pub Agents);

impl Topics for LibraryTopics {
    type Stream = Listener<Topic>;

    async fn listen(&self, topic: u64, after: Option<String>) -> Result<(Self::Stream, String)> {
        let after = after.map(|after| after.parse()).transpose()?;
        let listener = self.0.agent::<Topic>(QUOTA, &key(topic))?.listen(after).timeout(TIMEOUT).await?;
        let position = listener.position().to_string();
        Ok((listener, position))
    }

    async fn next(listener: &mut Self::Stream) -> Result<(Option<u64>, String)> {
        let index = match listener.next().await? {
            Received::Message(message) => Some(message.index),
            _ => None,
        };
        Ok((index, listener.position().to_string()))
    }

    async fn publish(&self, topic: u64) -> Result<()> {
        let topic = self.0.agent::<Topic>(QUOTA, &key(topic))?;
        Ok(topic.command(TopicCommand::Publish(Json::Null)).timeout(TIMEOUT).await.map(drop)?)
    }

    async fn write_elsewhere(&self) -> Result<()> {
        let counter = self.0.agent::<Counter>(QUOTA, &key(0))?;
        Ok(counter.command(CounterCommand::Add(1)).timeout(TIMEOUT).await.map(drop)?)
    }

    async fn watch(&self) -> Result<()> {
        for number in 0..WATCHES {
            let agent = self.0.agent::<Watched>(QUOTA, &format!("{}-{number}", std::process::id()))?;
            agent.command(()).timeout(TIMEOUT).await?;
            let mut watch = agent.watch(&())?;
            watch.next().await?;
            tokio::spawn(async move { while watch.next().await.is_ok() {} });
        }
        Ok(())
    }

    fn queries(&self) -> Option<u64> {
        Some(QUERIES.load(Ordering::Relaxed))
    }
}
