//! Decides which watches of this process must read their keys again. All kinds of watches use this one mechanism.
//!
//! ```text
//!   a shard's journal <--- one waiting query --- a follower ---> the subscribers of the keys that have changed
//! ```
//!
//! A *subscriber* waits for changes of one key, or of all keys with a prefix. A *follower* is a task that reads the
//! journal of one shard (`shard/journal.rs`), and covers that shard's hashes. Shards know nothing about subscribers.
//!
//! No change is missed, because each subscriber is either covered by a follower or *unsure* about its keys. An unsure
//! subscriber starts the missing followers before it reads. Subscribers become unsure whenever their follower begins,
//! ends, or loses its place in the journal.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use checked_locks::Mutex;
use tokio::sync::Notify;

use crate::error::KvError;
use crate::hash::{HashRange, KeyHash};

/// If more keys than this wait for a subscriber of a prefix, it reads all its keys instead.
const MAX_NEWS_KEYS: usize = 65_536;
/// If a subscriber is unsure about more ranges than this, it reads all its keys instead.
const MAX_NEWS_RANGES: usize = 1_024;

/// The subscribers and followers of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    last_id: u64,
    keys: BTreeMap<(KeyHash, u64), (Arc<str>, Arc<Mailbox>)>,
    prefixes: HashMap<Arc<str>, BTreeMap<u64, Arc<Mailbox>>>,
    /// The number of subscribers by the length of their prefix.
    prefix_lengths: BTreeMap<usize, usize>,
    /// The ranges of the followers do not overlap. The key is the first hash.
    followers: BTreeMap<KeyHash, Follower>,
}

/// The keys of a subscriber.
#[derive(Debug, Clone)]
pub(crate) enum Interest {
    Key(Arc<str>),
    Prefix(Arc<str>),
}

/// A follower's entry in [`Subscribers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Follower {
    id: u64,
    pub(crate) range: HashRange,
}

/// Collects the news for one subscriber.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    news: Mutex<News>,
    arrived: Notify,
}

/// The reasons for a subscriber to read.
#[derive(Debug, Default)]
pub(crate) struct News {
    /// The keys that have changed.
    pub(crate) keys: BTreeSet<Arc<str>>,
    /// The ranges in which any key may have changed.
    pub(crate) unsure: Vec<HashRange>,
    /// Why a follower cannot reach its shard.
    pub(crate) error: Option<Arc<KvError>>,
    /// How often [`Mailbox::recheck`] has been called so far.
    pub(crate) rechecks: u64,
}

impl Subscribers {
    /// Adds a subscriber, which is unsure at first, and returns its id.
    pub(crate) fn add(&mut self, interest: &Interest, mailbox: Arc<Mailbox>) -> u64 {
        self.last_id += 1;
        mailbox.recheck();
        match interest {
            Interest::Key(key) => drop(self.keys.insert((KeyHash::of(key), self.last_id), (key.clone(), mailbox))),
            Interest::Prefix(prefix) => {
                self.prefixes.entry(prefix.clone()).or_default().insert(self.last_id, mailbox);
                *self.prefix_lengths.entry(prefix.len()).or_default() += 1;
            }
        }
        self.last_id
    }

    pub(crate) fn remove(&mut self, interest: &Interest, id: u64) {
        match interest {
            Interest::Key(key) => drop(self.keys.remove(&(KeyHash::of(key), id))),
            Interest::Prefix(prefix) => {
                if self.prefixes.get_mut(prefix).is_some_and(|same| same.remove(&id).is_some() && same.is_empty()) {
                    self.prefixes.remove(prefix);
                }
                if let Some(count) = self.prefix_lengths.remove(&prefix.len()).filter(|count| *count > 1) {
                    self.prefix_lengths.insert(prefix.len(), count - 1);
                }
            }
        }
    }

    /// Adds a follower for each part of a shard's range that has none. The caller must start them.
    pub(crate) fn cover(&mut self, shard: HashRange) -> Vec<Follower> {
        let (mut gaps, mut from) = (Vec::new(), Some(shard.lower()));
        for Follower { range, .. } in self.overlapping(shard) {
            let before = range.lower().0.checked_sub(1).map(KeyHash);
            gaps.extend(from.zip(before).and_then(|(from, before)| HashRange::new(from, before)));
            from = range.upper().0.checked_add(1).map(KeyHash);
        }
        gaps.extend(from.and_then(|from| HashRange::new(from, shard.upper())));
        let add = |range: HashRange| {
            self.last_id += 1;
            let follower = Follower { id: self.last_id, range };
            self.followers.insert(range.lower(), follower);
            follower
        };
        gaps.into_iter().map(add).collect()
    }

    /// Whether the follower has subscribers, and has not been replaced.
    pub(crate) fn needs(&self, follower: Follower) -> bool {
        self.has(follower) && self.within(follower.range).next().is_some()
    }

    /// Notes that a follower has found a new place in the journal of a shard that serves `range`. It replaces all other
    /// followers of that range.
    pub(crate) fn place(&mut self, follower: &mut Follower, range: HashRange) {
        for replaced in self.overlapping(range).into_iter().chain([*follower]) {
            self.end(replaced);
        }
        follower.range = range;
        self.followers.insert(range.lower(), *follower);
        self.report_unsure(range);
    }

    /// Removes a follower, unless it has already been replaced.
    pub(crate) fn end(&mut self, follower: Follower) {
        if self.has(follower) {
            self.followers.remove(&follower.range.lower());
            self.report_unsure(follower.range);
        }
    }

    pub(crate) fn report_change(&self, key: &str) {
        let hash = KeyHash::of(key);
        let of_key = self.keys.range((hash, 0)..=(hash, u64::MAX)).map(|(_, subscriber)| subscriber);
        let of_key = of_key.filter(|(watched, _)| **watched == *key).map(|(_, mailbox)| mailbox);
        let of_prefixes = self.prefix_lengths.keys().filter_map(|length| self.prefixes.get(key.get(..*length)?));
        let mut shared: Option<Arc<str>> = None;
        for mailbox in of_key.chain(of_prefixes.flat_map(BTreeMap::values)) {
            mailbox.update(|news| news.add_key(shared.get_or_insert_with(|| Arc::from(key)).clone()));
        }
    }

    /// Makes the subscribers of a range unsure.
    fn report_unsure(&self, range: HashRange) {
        for mailbox in self.within(range) {
            mailbox.update(|news| {
                news.error = None;
                news.add_range(range);
            });
        }
    }

    pub(crate) fn report_error(&self, range: HashRange, error: KvError) {
        let error = Arc::new(error);
        self.within(range).for_each(|mailbox| mailbox.update(|news| news.error = Some(error.clone())));
    }

    fn has(&self, follower: Follower) -> bool {
        self.followers.get(&follower.range.lower()) == Some(&follower)
    }

    fn within(&self, range: HashRange) -> impl Iterator<Item = &Arc<Mailbox>> {
        let of_keys = self.keys.range((range.lower(), 0)..=(range.upper(), u64::MAX)).map(|(_, (_, mailbox))| mailbox);
        of_keys.chain(self.prefixes.values().flat_map(BTreeMap::values))
    }

    /// The followers that cover a part of `range`, in the order of their hashes.
    fn overlapping(&self, range: HashRange) -> Vec<Follower> {
        let earlier = self.followers.range(..=range.upper()).rev().map(|(_, follower)| *follower);
        let mut found: Vec<_> = earlier.take_while(|follower| follower.range.upper() >= range.lower()).collect();
        found.reverse();
        found
    }
}

impl Mailbox {
    /// Makes the subscriber read all its keys again. Returns the new value of [`News::rechecks`].
    pub(crate) fn recheck(&self) -> u64 {
        self.update(|news| {
            news.add_range(HashRange::ALL);
            news.rechecks += 1;
            news.rechecks
        })
    }

    /// Waits for news. If you drop the future, no news is lost.
    pub(crate) async fn take(&self) -> News {
        loop {
            {
                let mut news = self.news.lock();
                if !news.keys.is_empty() || !news.unsure.is_empty() || news.error.is_some() {
                    let rechecks = news.rechecks;
                    return std::mem::replace(&mut news, News { rechecks, ..News::default() });
                }
            }
            self.arrived.notified().await;
        }
    }

    /// Gives back the keys and ranges that the subscriber has not read.
    pub(crate) fn put_back(&self, unread: News) {
        if !unread.keys.is_empty() || !unread.unsure.is_empty() {
            self.update(|news| {
                unread.keys.into_iter().for_each(|key| news.add_key(key));
                unread.unsure.into_iter().for_each(|range| news.add_range(range));
            });
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut News) -> T) -> T {
        let result = change(&mut self.news.lock());
        self.arrived.notify_one();
        result
    }
}

impl News {
    fn add_key(&mut self, key: Arc<str>) {
        self.keys.insert(key);
        if self.keys.len() > MAX_NEWS_KEYS {
            (self.keys, self.unsure) = (BTreeSet::new(), vec![HashRange::ALL]);
        }
    }

    fn add_range(&mut self, range: HashRange) {
        if range == HashRange::ALL || self.unsure.len() == MAX_NEWS_RANGES {
            self.unsure = vec![HashRange::ALL];
        } else if !self.unsure.iter().any(|known| known.overlap(range) == Some(range)) {
            self.unsure.push(range);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn subscribe(subscribers: &mut Subscribers, interest: &Interest) -> (u64, Arc<Mailbox>) {
        let mailbox = Arc::new(Mailbox::default());
        (subscribers.add(interest, mailbox.clone()), mailbox)
    }

    #[test]
    fn a_change_reaches_only_the_subscribers_of_its_key_and_its_prefixes() {
        let mut subscribers = Subscribers::default();
        let keys = ["aé", "a", "b"].map(|key| Interest::Key(key.into()));
        let prefixes = ["", "a", "ab", "aé", "aéx"].map(|prefix| Interest::Prefix(prefix.into()));
        let all: Vec<_> = keys.iter().chain(&prefixes).map(|one| (one, subscribe(&mut subscribers, one))).collect();
        let woken = || all.iter().map(|(_, (_, mailbox))| mailbox.take().now_or_never().is_some()).collect::<Vec<_>>();
        assert_eq!(woken(), [true; 8]);
        subscribers.report_change("aé");
        assert_eq!(woken(), [true, false, false, true, true, false, true, false]);
        all.iter().for_each(|(interest, (id, _))| subscribers.remove(interest, *id));
        assert!(subscribers.keys.is_empty() && subscribers.prefixes.is_empty());
        assert!(subscribers.prefix_lengths.is_empty());
    }

    /// Followers begin, end and find shards of any range, as they do when their answers cross splits and merges.
    #[test]
    fn each_subscriber_is_covered_by_one_follower_or_unsure() {
        for seed in 0..20 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let (mut subscribers, mut followers) = (Subscribers::default(), Vec::new());
            let keys = (0..50).map(|number| Arc::<str>::from(format!("k{number}")));
            let all: Vec<_> =
                keys.map(|key| (KeyHash::of(&key), subscribe(&mut subscribers, &Interest::Key(key)).1)).collect();
            for _ in 0..300 {
                let shards = HashRange::divide(random.random_range(1..6));
                let shard_of = |hash| *shards.iter().find(|shard| shard.contains(hash)).unwrap();
                let (hash, mailbox) = &all[random.random_range(0..all.len())];
                if mailbox.take().now_or_never().is_some() {
                    followers.extend(subscribers.cover(shard_of(*hash)));
                }
                followers.retain(|follower| subscribers.has(*follower));
                let at = random.random_range(0..followers.len() + 4);
                match followers.get_mut(at) {
                    Some(follower) if random.random_bool(0.3) => subscribers.end(*follower),
                    Some(follower) => subscribers.place(follower, shard_of(follower.range.lower())),
                    None => {}
                }
                for (hash, mailbox) in &all {
                    let covering = subscribers.followers.values().filter(|one| one.range.contains(*hash)).count();
                    assert!(covering == 1 || (covering == 0 && !mailbox.news.lock().unsure.is_empty()), "seed {seed}");
                }
            }
        }
    }
}
