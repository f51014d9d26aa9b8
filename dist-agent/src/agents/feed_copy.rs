//! A process's copy of an agent's feed (its latest messages). All listeners of the agent in this process read the same
//! copy. Each listener stores only its position in the copy. So a slow listener takes no extra memory, and delays no
//! other listener.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::agent::feed::{Feed, MAX_KEPT_BYTES, MAX_KEPT_MESSAGES, Position, Told};

/// A message in a [`FeedCopy`].
#[derive(Debug)]
pub(crate) struct CopiedMessage {
    pub(crate) told: Told,
    /// The message as a server-sent event. It is encoded once for all listeners.
    #[cfg(feature = "node")]
    pub(crate) event: std::sync::OnceLock<bytes::Bytes>,
}

/// The latest messages of an agent.
#[derive(Debug)]
pub(super) struct FeedCopy {
    /// The position before the oldest message; [`Position::START`] if the agent has no feed.
    begin: Position,
    messages: VecDeque<Arc<CopiedMessage>>,
    /// The total [weight](Told::weight) of the messages.
    bytes: usize,
}

impl FeedCopy {
    pub(super) const EMPTY: Self = Self { begin: Position::START, messages: VecDeque::new(), bytes: 0 };

    /// The position after the last message.
    pub(super) fn end(&self) -> Position {
        Position { number: self.begin.number + self.messages.len() as u64, ..self.begin }
    }

    /// Adds the part of the agent's feed that follows [`Self::end`]. `None` means that the agent has no feed. Returns
    /// whether the copy has changed.
    pub(super) fn update(&mut self, news: Option<&Feed>) -> bool {
        let before = self.end();
        let begin = news.map_or(Position::START, |news| Position { epoch: news.epoch, number: news.first - 1 });
        if begin != before {
            *self = Self { begin, ..Self::EMPTY };
        }
        for told in news.iter().flat_map(|news| news.messages()) {
            self.bytes += told.weight();
            self.messages.push_back(Arc::new(CopiedMessage {
                told,
                #[cfg(feature = "node")]
                event: std::sync::OnceLock::new(),
            }));
        }
        while (self.messages.len() as u64 > MAX_KEPT_MESSAGES || self.bytes > MAX_KEPT_BYTES)
            && let Some(oldest) = self.messages.pop_front()
        {
            self.bytes -= oldest.told.weight();
            self.begin.number += 1;
        }
        self.end() != before
    }

    /// Returns the new position and the next message for a listener at `position`. Returns `None` if the listener is up
    /// to date.
    ///
    /// If the copy does not contain `position`, the listener may have missed messages. The result then has no message,
    /// and the new position is just before the oldest message.
    pub(super) fn after(&self, position: Position) -> Option<(Position, Option<Arc<CopiedMessage>>)> {
        let position =
            if position == Position::START { Position { epoch: self.begin.epoch, number: 0 } } else { position };
        if position == self.end() {
            return None;
        }
        let index = position.number.checked_sub(self.begin.number).filter(|_| position.epoch == self.begin.epoch);
        match index.and_then(|index| self.messages.get(usize::try_from(index).ok()?)) {
            Some(message) => Some((Position { number: position.number + 1, ..position }, Some(message.clone()))),
            None => Some((self.begin, None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{Context, LogTime};
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// An agent sends numbers to its listeners, and sometimes ends. At random times, the copy of its feed is updated,
    /// and a listener reads from the copy.
    #[test]
    fn a_listener_gets_each_message_once_and_in_order_or_learns_of_the_gap() {
        let (mut messages, mut gaps) = (0, 0);
        for seed in 0..20 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let (mut feed, mut copy, mut told) = (None::<Feed>, FeedCopy::EMPTY, 0);
            let (mut position, mut expected) = (Position::START, None);
            for index in 0..200 {
                let context = Context::new(LogTime::from_millis(1), index, None);
                match random.random_range(0..20) {
                    0 => feed = None,
                    1 => copy = FeedCopy::EMPTY,
                    2..10 => {
                        let numbers = told..told + random.random_range(1..200);
                        told = numbers.end;
                        let new: Vec<_> = numbers.map(|form| Told { form, bytes: Vec::new() }).collect();
                        feed = Some(feed.unwrap_or_else(|| Feed::new(&context)).with(&context, &new));
                    }
                    _ => {
                        copy.update(feed.as_ref().map(|feed| feed.after(copy.end())).as_ref());
                        assert_eq!(copy.end(), feed.as_ref().map_or(Position::START, Feed::end), "seed {seed}");
                        for _ in 0..random.random_range(0..300) {
                            let Some((next, message)) = copy.after(position) else { break };
                            let number = message.map(|message| message.told.form);
                            assert!(number.is_none() || expected.is_none() || number == expected, "seed {seed}");
                            (position, expected) = (next, number.map(|number| number + 1));
                            *(if number.is_some() { &mut messages } else { &mut gaps }) += 1;
                        }
                    }
                }
            }
        }
        assert!(messages > 100_000 && (50..1_000).contains(&gaps), "{messages} messages, {gaps} gaps");
    }
}
