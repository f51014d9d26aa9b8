//! A process's copy of the messages that an agent has sent in the last moments, and a listener's place in them. All
//! listeners of the agent in this process read the same copy. A listener that is behind the copy reads the agent's feed
//! by itself. So a slow listener delays no other one, and a quiet agent's copy takes no memory.
#![allow(missing_docs, reason = "public only for the node")]

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::stored::listeners::feed::{Feed, Position, Told};

/// How long a page stays in the copy.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// Older pages leave the copy early if the newer ones have this many bytes.
const MAX_BYTES: usize = 4 << 20;

/// A message in a `Page`.
#[derive(Debug)]
pub struct CopiedMessage {
    pub told: Told,
    /// The message as a server-sent event. It is encoded once for all listeners.
    pub event: std::sync::OnceLock<bytes::Bytes>,
}

/// The result of one read of an agent's feed.
#[derive(Debug)]
pub(super) struct Page {
    /// The position after which the read has asked for messages.
    asked: Position,
    /// The position before the first message; [`Position::START`] if the agent has no feed.
    begin: Position,
    messages: Vec<Arc<CopiedMessage>>,
    bytes: usize,
    /// Whether the agent may have had further messages.
    pub(super) may_continue: bool,
}

/// The latest pages that were read for all listeners of an agent.
#[derive(Debug, Default)]
pub(super) struct FeedCopy {
    /// The number of pages that have left the copy.
    dropped: u64,
    /// The pages, each with the time at which it expires.
    pages: VecDeque<(Instant, Arc<Page>)>,
    bytes: usize,
}

/// The pages that listeners of an agent have just read by themselves, each with the time at which it expires. When many
/// listeners continue at one position, as after the restart of a node, they share one page.
#[derive(Debug, Default)]
pub(super) struct OwnPages(HashMap<Position, (Instant, Weak<Page>)>);

/// The result of a listener's own read.
#[derive(Debug)]
pub(super) struct OwnPage {
    pub(super) page: Arc<Page>,
    /// Whether the page is from an earlier read, so that it may lack the latest messages.
    is_shared: bool,
}

/// A listener's place in the messages.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) position: Position,
    /// The page that has the next messages.
    page: Option<Arc<Page>>,
    /// The number of the next page in the copy.
    next_page: u64,
    /// Whether the listener must read the feed by itself once it has finished `page`.
    is_behind: bool,
}

/// A listener's next step.
#[derive(Debug)]
pub(super) enum Next {
    /// It returns this message. `None` means that messages may be missing.
    Return(Option<Arc<CopiedMessage>>),
    /// It reads the feed after its position, and passes the result to [`Place::continue_with`].
    Read,
    /// It waits until the copy changes.
    Wait,
}

impl Page {
    /// `feed` is the answer to a read after `asked`; `None` if the agent has no feed.
    pub(super) fn new(asked: Position, feed: Option<&Feed>) -> Self {
        let copy = |told| Arc::new(CopiedMessage { told, event: std::sync::OnceLock::new() });
        match feed {
            None => Self::empty(asked, Position::START),
            // An earlier release answers this request with the whole feed.
            Some(feed) if asked == Position::END => Self::empty(asked, feed.end()),
            Some(feed) => Self {
                messages: feed.messages().map(copy).collect(),
                bytes: feed.bytes(),
                may_continue: feed.may_continue(),
                ..Self::empty(asked, feed.begin())
            },
        }
    }

    fn empty(asked: Position, begin: Position) -> Self {
        Self { asked, begin, messages: Vec::new(), bytes: 0, may_continue: false }
    }

    /// The position after the last message.
    pub(super) fn end(&self) -> Position {
        Position { number: self.begin.number + self.messages.len() as u64, ..self.begin }
    }

    /// Returns the new position and the next message for a listener at `position`; `None` at the end of the page.
    ///
    /// If the page does not contain `position`, the listener may have missed messages. The result then has no message,
    /// and the new position is just before the first message.
    fn after(&self, position: Position) -> Option<(Position, Option<Arc<CopiedMessage>>)> {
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

impl FeedCopy {
    pub(super) fn add(&mut self, page: Page, now: Instant) {
        self.drop_old(now);
        self.bytes += page.bytes;
        self.pages.push_back((now + KEPT_FOR, Arc::new(page)));
    }

    /// When [`Self::drop_old`] must be called next.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.pages.front().map(|(expiry, _)| *expiry)
    }

    pub(super) fn drop_old(&mut self, now: Instant) {
        while let Some((expiry, oldest)) = self.pages.front()
            && (*expiry <= now || self.bytes > MAX_BYTES)
        {
            (self.bytes, self.dropped) = (self.bytes - oldest.bytes, self.dropped + 1);
            self.pages.pop_front();
        }
    }

    /// The number that the next page will get.
    fn end(&self) -> u64 {
        self.dropped + self.pages.len() as u64
    }
}

impl OwnPages {
    pub(super) fn after(&self, position: Position, now: Instant) -> Option<OwnPage> {
        let (_, page) = self.0.get(&position).filter(|(expiry, _)| now < *expiry)?;
        Some(OwnPage { page: page.upgrade()?, is_shared: true })
    }

    /// Offers a page to other listeners. If one of them was faster, returns that listener's page instead.
    pub(super) fn share(&mut self, page: Page, now: Instant) -> OwnPage {
        self.after(page.asked, now).unwrap_or_else(|| {
            let page = Arc::new(page);
            if !page.messages.is_empty() {
                self.0.retain(|_, (expiry, page)| now < *expiry && page.strong_count() > 0);
                self.0.insert(page.asked, (now + KEPT_FOR, Arc::downgrade(&page)));
            }
            OwnPage { page, is_shared: false }
        })
    }
}

impl Place {
    /// The place of a new listener, which must read the feed first. [`Position::END`] stands for the end of the feed.
    pub(super) fn new(position: Position, copy: &FeedCopy) -> Self {
        Self { position, page: None, next_page: copy.end(), is_behind: true }
    }

    /// Takes the result of the listener's own read.
    pub(super) fn continue_with(&mut self, OwnPage { page, is_shared }: OwnPage) {
        if self.position == Position::END {
            self.position = page.end();
        }
        (self.is_behind, self.page) = (is_shared || page.may_continue, Some(page));
    }

    pub(super) fn next(&mut self, copy: &FeedCopy) -> Next {
        loop {
            if let Some((position, message)) = self.page.as_ref().and_then(|page| page.after(self.position)) {
                self.position = position;
                return Next::Return(message);
            }
            self.page = None;
            let index = self.next_page.checked_sub(copy.dropped).and_then(|index| usize::try_from(index).ok());
            let Some(index) = index.filter(|_| !self.is_behind) else {
                // The listener's own read will cover the pages that the copy has now.
                (self.is_behind, self.next_page) = (true, copy.end());
                return Next::Read;
            };
            let Some((_, page)) = copy.pages.get(index) else { return Next::Wait };
            self.next_page += 1;
            let (at, is_same_feed) = (self.position.number, self.position.epoch == page.begin.epoch);
            if page.asked == self.position || (is_same_feed && (page.begin.number..page.end().number).contains(&at)) {
                self.page = Some(page.clone());
            } else {
                // Only a read from the listener's own position can tell whether it has missed something.
                self.is_behind = !is_same_feed || at < page.begin.number;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{Context, LogTime};
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::stored::listeners::stored_feed::StoredFeed;

    fn tell(context: &Context<'_>, feed: Option<Feed>, messages: &[Told]) -> Feed {
        let mut feed = StoredFeed::from(feed.unwrap_or_else(|| Feed::new(context))).with(context, messages.into());
        feed.apply(context, "a");
        feed.newest
    }

    fn read(feed: Option<&Feed>, after: Position) -> Page {
        Page::new(after, feed.map(|feed| feed.after(after)).as_ref())
    }

    #[test]
    fn listeners_at_one_position_share_a_page_and_then_read_what_it_lacks() {
        let context = Context::new(LogTime::from_millis(1), 1, None);
        let feed = tell(&context, None, &[Told { form: 0, bytes: Vec::new() }]);
        let (mut pages, copy, now) = (OwnPages::default(), FeedCopy::default(), Instant::now());
        let [first, second] = [(); 2].map(|()| pages.share(read(Some(&feed), Position::START), now));
        assert!(Arc::ptr_eq(&first.page, &second.page) && pages.after(Position::START, now + KEPT_FOR).is_none());
        let mut place = Place::new(Position::START, &copy);
        place.continue_with(second);
        assert!(matches!((place.next(&copy), place.next(&copy)), (Next::Return(Some(_)), Next::Read)));
    }

    /// An agent sends numbers to its listeners, and sometimes ends. At random times, the copy gets a page that was read
    /// a while ago, old pages expire, and a listener reads.
    #[test]
    fn a_listener_gets_each_message_once_and_in_order_or_learns_of_the_gap() {
        let (mut messages, mut gaps, mut own_reads) = (0, 0, 0);
        for seed in 0..40 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let (mut feed, mut copy, mut told, mut now) = (None::<Feed>, FeedCopy::default(), 0, Instant::now());
            let (mut copied, mut on_its_way) = (Position::END, None::<Page>);
            let (mut place, mut expected) = (Place::new(Position::START, &copy), None);
            for index in 0..200 {
                let context = Context::new(LogTime::from_millis(1), index, None);
                match random.random_range(0..40) {
                    0 => feed = None,
                    1 => now += KEPT_FOR,
                    2..14 => {
                        let numbers = told..told + random.random_range(1..200);
                        told = numbers.end;
                        let new: Vec<_> = numbers.map(|form| Told { form, bytes: Vec::new() }).collect();
                        feed = Some(tell(&context, feed, &new));
                    }
                    14..28 => {
                        on_its_way.take().into_iter().for_each(|page| copy.add(page, now));
                        copied = on_its_way.insert(read(feed.as_ref(), copied)).end();
                    }
                    _ => {
                        for _ in 0..random.random_range(0..500) {
                            let message = match place.next(&copy) {
                                Next::Return(message) => message,
                                Next::Read => {
                                    own_reads += 1;
                                    place.continue_with(
                                        OwnPages::default().share(read(feed.as_ref(), place.position), now),
                                    );
                                    continue;
                                }
                                Next::Wait => {
                                    let end = feed.as_ref().map_or(Position::START, Feed::end);
                                    let is_copied = copy.pages.back().is_some_and(|(_, page)| page.end() == end);
                                    assert!(!is_copied || end.number == 0 || place.position == end, "seed {seed}");
                                    break;
                                }
                            };
                            let number = message.map(|message| message.told.form);
                            assert!(number.is_none() || expected.is_none() || number == expected, "seed {seed}");
                            expected = number.map(|number| number + 1);
                            *(if number.is_some() { &mut messages } else { &mut gaps }) += 1;
                        }
                    }
                }
            }
        }
        assert!(messages > 100_000 && (50..1_000).contains(&gaps), "{messages} messages, {gaps} gaps");
        assert!((40..1_000).contains(&own_reads), "{own_reads} reads of the listener");
    }
}
