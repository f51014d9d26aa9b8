//! Clients that change keys and agents, and read the changes back through event streams. A stream moves to another node
//! if its node fails.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::mpsc::{self, Receiver},
    thread,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::run::Run;
use crate::cluster::{
    chaos::ANSWER_TIMEOUT,
    client::{Event, Request, Seen},
    counting::QUOTA,
    history::KEYSPACE,
    random::Random,
};

/// The number of changes after which a client waits for its stream to catch up.
const CHANGES_PER_ROUND: u64 = 10;
const WATCHED_KEYS: u64 = 16;
/// The name of the event that a [`Stream`] inserts when it has lost its connection.
const LOST: &str = "lost";

/// The events of a stream. A thread reads them, because reading blocks.
struct Stream {
    events: Receiver<Result<Event>>,
    /// How often the stream has moved to another node.
    reconnects: u64,
}

/// Tests a watch on all keys with a prefix. The watch must eventually report the latest version of each key, and each
/// removal of a key.
pub fn watch_keys(run: &Run<'_>) -> Result<String> {
    let mut stream = Stream::open(run, format!("/v1/kv/{KEYSPACE}?prefix=watched-&watch=true"));
    let (mut random, mut changes) = (Random(run.seed), 0);
    // Both maps go from a key to its ETag: `stored` as written by this client, and `seen` as reported by the watch.
    let (mut stored, mut seen) = (BTreeMap::new(), BTreeMap::new());
    while !run.is_over() {
        for _ in 0..CHANGES_PER_ROUND {
            let key = format!("watched-{}", random.below(WATCHED_KEYS));
            let path = format!("/v1/kv/{KEYSPACE}/{key}");
            run.run_once(if random.below(3) == 0 { Request::delete(&path) } else { Request::put(&path, b"value") })?;
            match run.read_key(&path)? {
                Some(found) => stored.insert(key, found.etag().context("a key has no ETag")?),
                None => stored.remove(&key),
            };
            changes += 1;
        }
        run.wait_until("the watch shows the stored keys", || {
            while let Some(event) = stream.next()? {
                let data = data(&event);
                let text = |field: &str| data[field].as_str().unwrap_or_default().to_owned();
                match event.name.as_str() {
                    "put" => drop(seen.insert(text("key"), text("etag"))),
                    "removed" => drop(seen.remove(&text("key"))),
                    // After a reconnect, the node sends all keys again.
                    LOST => seen.clear(),
                    _ => {}
                }
            }
            Ok(seen == stored)
        })
        .with_context(|| format!("stored: {stored:?}; seen: {seen:?}"))?;
    }
    Ok(format!("{changes} changes, {} reconnects", stream.reconnects))
}

/// Tests a watch on a counter. The watch must eventually report the latest value, and must never show an older value
/// after a newer one.
pub fn watch_agent(run: &Run<'_>) -> Result<String> {
    const COUNTER: &str = "counter/watched";
    let mut stream = Stream::open(run, format!("/v1/agents/{QUOTA}/{COUNTER}/watch?query=%22get%22"));
    let (mut stored, mut seen) = (0, 0);
    while !run.is_over() {
        for _ in 0..CHANGES_PER_ROUND {
            run.command(COUNTER, &json!({"add": 1}))?;
            stored += 1;
        }
        run.wait_until(&format!("the watch shows {stored}"), || {
            while let Some(event) = stream.next()? {
                if event.name == "agent" {
                    let value = data(&event)["answer"].as_u64().unwrap_or(0);
                    ensure!(
                        (seen..=stored).contains(&value),
                        "the watch shows {value} after {seen}; {stored} is stored"
                    );
                    seen = value;
                }
            }
            Ok(seen == stored)
        })?;
    }
    Ok(format!("{stored} changes, {} reconnects", stream.reconnects))
}

/// A listener must get each message of a topic once, and in order.
pub fn listen(run: &Run<'_>) -> Result<String> {
    const TOPIC: &str = "topic/news";
    let mut stream = Stream::open(run, format!("/v1/agents/{QUOTA}/{TOPIC}/listen?after=0"));
    run.wait_until("listening begins", || Ok(stream.next()?.is_some_and(|event| event.name == "ready")))?;
    let (mut published, mut seen) = (0, 0);
    while !run.is_over() {
        for _ in 0..CHANGES_PER_ROUND {
            run.command(TOPIC, &json!({"publish": published}))?;
            published += 1;
        }
        run.wait_until(&format!("the listener has {published} messages"), || {
            while let Some(event) = stream.next()? {
                if !matches!(event.name.as_str(), "ready" | LOST) {
                    ensure!(
                        data(&event) == json!({"index": seen, "value": seen}),
                        "got {event:?} instead of message {seen}"
                    );
                    seen += 1;
                }
            }
            Ok(seen == published)
        })?;
    }
    Ok(format!("{published} messages, {} reconnects", stream.reconnects))
}

fn data(event: &Event) -> Value {
    serde_json::from_str(&event.data).unwrap_or_default()
}

impl Stream {
    fn open(run: &Run<'_>, path: String) -> Stream {
        let (client, (sender, events)) = (run.client.with_new_pool(), mpsc::channel());
        // The thread is not joined. It ends at the first event after the stream is dropped, or with the process.
        thread::spawn(move || {
            let ended = client.follow(&Request::get(path).within(ANSWER_TIMEOUT), |seen| {
                let event = match seen {
                    Seen::Event(event) => event.clone(),
                    Seen::Lost(_) => Event { name: LOST.to_owned(), ..Event::default() },
                };
                if sender.send(Ok(event)).is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if let Err(problem) = ended {
                drop(sender.send(Err(problem.into())));
            }
        });
        Stream { events, reconnects: 0 }
    }

    /// Returns the next event if one has arrived.
    fn next(&mut self) -> Result<Option<Event>> {
        match self.events.try_recv() {
            Ok(event) => {
                let event = event.context("the stream has failed")?;
                self.reconnects += u64::from(event.name == LOST);
                Ok(Some(event))
            }
            Err(mpsc::TryRecvError::Empty) => Ok(None),
            Err(mpsc::TryRecvError::Disconnected) => bail!("the thread that reads the stream has ended"),
        }
    }
}
