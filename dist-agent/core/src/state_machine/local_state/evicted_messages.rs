//! Keeps the messages that have just left their agents' feeds (`feed.rs`). A burst can push a message out of the feed
//! before the listeners have read it. They then find it here.
//!
//! Each node keeps the messages of its own replicas, in memory only. So the next leader of a shard has them, too.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use checked_locks::Mutex;

use crate::stored::listeners::feed::{Feed, Position};

/// The maximum memory for these messages on one node. Further messages replace the oldest ones.
const MAX_BYTES: usize = 64 << 20;
/// How many sweeps a message outlasts. There is one per second.
const KEPT_FOR_SWEEPS: u64 = 10;
/// The memory of a part, without its messages and its agent's address.
const PART_BYTES: usize = 256;

/// The agent, the epoch of its feed, and the number of the last message in the part.
type PartId = (Arc<str>, u64, u64);

#[derive(Debug, Default)]
pub(crate) struct EvictedMessages(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    /// Each part has the messages that one command has evicted.
    parts: BTreeMap<PartId, Feed>,
    /// The parts from the oldest to the newest, each with the value of `sweeps` when it was added.
    order: VecDeque<(u64, PartId)>,
    bytes: usize,
    sweeps: u64,
}

impl EvictedMessages {
    pub(crate) fn add(&self, agent: &str, part: Feed) {
        let id = (Arc::from(agent), part.epoch, part.end().number);
        let mut kept = self.0.lock();
        // A replica that restarts runs its commands again.
        if kept.parts.contains_key(&id) {
            return;
        }
        kept.bytes += size(&id, &part);
        kept.parts.insert(id.clone(), part);
        let sweeps = kept.sweeps;
        kept.order.push_back((sweeps, id));
        kept.trim();
    }

    /// Returns the messages after `position`. If the next one has left `feed` and is kept here, the result is a page
    /// that begins with it (see [`Feed::may_continue`]).
    pub(crate) fn after(&self, agent: &str, feed: &Feed, position: Position) -> Feed {
        let position = if position.epoch == feed.epoch { position } else { Position { epoch: feed.epoch, number: 0 } };
        if position.number < feed.begin().number {
            let (agent, mut page) = (Arc::<str>::from(agent), Feed::empty_at(position));
            let later = (
                Bound::Excluded((agent.clone(), feed.epoch, position.number)),
                Bound::Included((agent, feed.epoch, feed.begin().number)),
            );
            let kept = self.0.lock();
            let mut parts = kept.parts.range(later).map(|(_, part)| part).chain([feed]);
            if parts.all(|part| page.fill_from(part)) || page.may_continue() {
                return page;
            }
        }
        feed.after(position)
    }

    pub(crate) fn forget(&self, agent: &str) {
        let (agent, mut kept) = (Arc::<str>::from(agent), self.0.lock());
        let own = kept.parts.range((agent.clone(), 0, 0)..=(agent, u64::MAX, u64::MAX));
        for id in Vec::from_iter(own.map(|(id, _)| id.clone())) {
            kept.bytes -= kept.parts.remove(&id).map_or(0, |part| size(&id, &part));
        }
    }

    /// Drops the messages that have grown old.
    pub(super) fn sweep(&self) {
        let mut kept = self.0.lock();
        kept.sweeps += 1;
        kept.trim();
    }
}

impl Kept {
    fn trim(&mut self) {
        while let Some((added, id)) = self.order.front()
            && (self.bytes > MAX_BYTES || added + KEPT_FOR_SWEEPS < self.sweeps)
        {
            self.bytes -= self.parts.remove(id).map_or(0, |part| size(id, &part));
            self.order.pop_front();
        }
    }
}

fn size((agent, ..): &PartId, part: &Feed) -> usize {
    PART_BYTES + agent.len() + part.bytes()
}

#[cfg(test)]
mod tests {
    use rafted_value::{Context, LogTime};

    use super::*;
    use crate::stored::listeners::feed::Told;
    use crate::stored::listeners::stored_feed::StoredFeed;

    /// Sends `count` messages of `bytes` bytes each, seven in a command. A message's format is its number.
    fn burst(kept: &EvictedMessages, count: u32, bytes: usize) -> Feed {
        let context = Context::new(LogTime::from_millis(1), 1, None).with_version(5);
        let messages: Vec<_> = (1..=count).map(|form| Told { form, bytes: vec![0; bytes] }).collect();
        messages.chunks(7).fold(Feed::new(&context), |feed, messages| {
            let mut feed = StoredFeed::from(feed).with(&context, messages.into());
            feed.apply(&context, "a").into_iter().for_each(|part| kept.add("a", part));
            feed.newest
        })
    }

    fn read(kept: &EvictedMessages, feed: &Feed, mut position: Position) -> Vec<u32> {
        let mut numbers = Vec::new();
        loop {
            let page = kept.after("a", feed, position);
            assert!(page.bytes() < 1 << 20);
            numbers.extend(page.messages().map(|told| told.form));
            if !page.may_continue() {
                return numbers;
            }
            position = page.end();
        }
    }

    #[test]
    fn a_whole_burst_can_be_read_from_any_position_until_it_is_old() {
        for (count, bytes) in [(5_000, 8), (500, 8 << 10), (40, 100 << 10)] {
            let kept = EvictedMessages::default();
            let feed = burst(&kept, count, bytes);
            (0..KEPT_FOR_SWEEPS).for_each(|_| kept.sweep());
            assert!(read(&kept, &feed, Position::START).into_iter().eq(1..=count));
            for number in [1, 10, count / 2, count - 1, count] {
                let position = Position { epoch: feed.epoch, number: number.into() };
                assert!(read(&kept, &feed, position).into_iter().eq(number + 1..=count));
            }
            assert_eq!(kept.after("another", &feed, Position::START), feed);
            kept.sweep();
            assert_eq!((kept.after("a", &feed, Position::START), kept.0.lock().bytes), (feed, 0));
        }
    }

    #[test]
    fn a_burst_beyond_the_limit_replaces_its_own_beginning() {
        let kept = EvictedMessages::default();
        let feed = burst(&kept, 1_000, 100 << 10);
        assert!((MAX_BYTES / 2..=MAX_BYTES).contains(&kept.0.lock().bytes));
        assert_eq!(kept.after("a", &feed, Position::START), feed);
        assert!(read(&kept, &feed, Position { epoch: feed.epoch, number: 500 }).into_iter().eq(501..=1_000));
    }
}
