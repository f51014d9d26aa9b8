//! Subscriptions to keys, and the tasks that follow the shards' journals for them. `routing/subscribers.rs` explains
//! the mechanism and its terms.

use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::encoded::answer_fingerprint;
use rafted_value::error::NotHappened;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Keyspace;
use crate::error::KvError;
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Reading, Target, unpack};
use crate::routing::request::TimeLimit;
use crate::routing::subscribers::{Follower, Interest, Mailbox, News, Subscribers};
use crate::shard::{Follow, JournalPage, JournalPlace, Shard, ShardAnswer, ShardQuery};

/// How long a shard may be unreachable before its subscribers get an error. An election, or a move of keys to another
/// shard, interrupts a shard for much less time.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
/// How long a shard's leader waits for a change before it confirms that nothing has changed.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(30);
/// The minimum time between two reads of a journal. On a busy shard, each read thus covers many commands.
const READ_INTERVAL: Duration = Duration::from_millis(5);
/// Replaces that time if a wait has ended without a change. A leader with older types never waits, because it does not
/// recognize the fingerprint of a converted answer.
const READ_INTERVAL_WITHOUT_WAIT: Duration = Duration::from_millis(100);
/// The pause after an error.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How often a waiting follower checks that it still has subscribers.
const NEED_CHECK: Duration = Duration::from_secs(1);
/// The maximum number of reads of one shard that [`Keyspace::in_turn`] runs at a time.
const MAX_READS_AT_ONCE: usize = 128;

/// Tells its owner when to read a key again. Drop it to end the subscription.
pub struct Subscription<K> {
    keyspace: Keyspace<K>,
    subscribers: Arc<Mutex<Subscribers>>,
    interest: Interest,
    id: u64,
    pub(super) mailbox: Arc<Mailbox>,
}

/// A reason to read. If it is dropped without a successful read, the subscription returns it again.
pub struct Change<'a, K> {
    subscription: &'a Subscription<K>,
    pub(super) news: News,
}

/// The task of a follower.
struct FollowerTask<K> {
    keyspace: Keyspace<K>,
    subscribers: Arc<Mutex<Subscribers>>,
    follower: Follower,
}

impl<K: KeyedValue> Keyspace<K> {
    /// Subscribes to the changes of a key. Unlike [`Keyspace::watch`], a subscription leaves each read to you, so the
    /// query may differ from one read to the next.
    pub fn subscribe(&self, key: &str) -> Subscription<K> {
        self.subscribe_to(Interest::Key(key.into()))
    }

    pub(super) fn subscribe_to(&self, interest: Interest) -> Subscription<K> {
        let subscribers = self.dispatcher.watches.subscribers.get((self.name.clone(), K::NAME), Mutex::default);
        let mailbox = Arc::new(Mailbox::default());
        let id = subscribers.lock().add(&interest, mailbox.clone());
        Subscription { keyspace: self.clone(), subscribers, interest, id, mailbox }
    }

    /// Runs a read of `key` that may be one of very many, as when all watches of a shard read after an election. Only
    /// some of them run at a time, so that they do not crowd out other requests.
    pub async fn in_turn<T, E: From<KvError>, F: Future<Output = Result<T, E>>>(
        &self,
        key: &str,
        read: impl FnOnce() -> F,
    ) -> Result<T, E> {
        self.in_turn_at(KeyHash::of(key), read).await
    }

    pub(super) async fn in_turn_at<T, E: From<KvError>, F: Future<Output = Result<T, E>>>(
        &self,
        hash: KeyHash,
        read: impl FnOnce() -> F,
    ) -> Result<T, E> {
        let route = self.dispatcher.routing.get(&self.name);
        let group = route.and_then(|route| Some(route.shard(hash)?.group.clone()));
        let group = group.unwrap_or_else(|| self.name.clone());
        let turns = self.dispatcher.watches.turns.get(group.clone(), || Semaphore::new(MAX_READS_AT_ONCE));
        let overloaded = |_| NotHappened::Overloaded { group: group.to_string(), queued: MAX_READS_AT_ONCE };
        let _turn = timeout(MAX_WAIT, turns.acquire()).await.map_err(overloaded).map_err(KvError::from)?;
        // The future of a read is large, so only the reads that run have one.
        Box::pin(read()).await
    }
}

impl<K: KeyedValue> Subscription<K> {
    /// Waits until the key may have changed since its last read. The first call does not wait. The method is cancel
    /// safe, and you can call it again after an error.
    pub async fn changed(&self) -> Result<Change<'_, K>, KvError> {
        let mut change = Change { subscription: self, news: self.mailbox.take().await };
        if let Some(error) = change.news.error.take() {
            return Err(Arc::unwrap_or_clone(error));
        }
        if !change.news.unsure.is_empty() {
            Box::pin(self.start_followers()).await?;
        }
        Ok(change)
    }

    /// Makes [`Self::changed`] return, although the key may not have changed.
    pub fn recheck(&self) {
        self.mailbox.recheck();
    }

    async fn start_followers(&self) -> Result<(), KvError> {
        let route = self.keyspace.route(TimeLimit::new(UNREACHABLE_AFTER)).await?;
        let shards = match &self.interest {
            Interest::Key(key) => route.shard(KeyHash::of(key)).map_or(&[][..], std::slice::from_ref),
            Interest::Prefix(_) => &route.shards[..],
        };
        for shard in shards {
            let followers = self.subscribers.lock().cover(shard.range);
            for follower in followers {
                let (keyspace, subscribers) = (self.keyspace.clone(), self.subscribers.clone());
                tokio::spawn(FollowerTask { keyspace, subscribers, follower }.run());
            }
        }
        Ok(())
    }
}

impl<K: KeyedValue> Change<'_, K> {
    /// Runs the subscriber's read, which must be linearizable.
    pub async fn read<T, E: From<KvError>, F: Future<Output = Result<T, E>>>(
        mut self,
        read: impl FnOnce() -> F,
    ) -> Result<T, E> {
        let found = match &self.subscription.interest {
            Interest::Key(key) if self.news.keys.is_empty() => self.subscription.keyspace.in_turn(key, read).await?,
            _ => Box::pin(read()).await?,
        };
        self.news = News::default();
        Ok(found)
    }
}

/// A page of a journal unless nothing has changed, and the encoded answer.
type Followed = (Option<Box<JournalPage>>, bytes::Bytes);

impl<K: KeyedValue> FollowerTask<K> {
    async fn run(mut self) {
        // `unchanged` is the fingerprint of the answer that says that nothing has changed.
        let (mut place, mut unchanged, mut may_wait) = (None, None, true);
        loop {
            let began = Instant::now();
            let until = unchanged.filter(|_| may_wait).map(|known| Reading::Changed { known, wait: MAX_WAIT });
            let answer = tokio::select! {
                answer = self.read(place, until.unwrap_or(Reading::Latest)) => answer,
                () = self.until_needless() => return,
            };
            may_wait = answer.is_ok();
            let next_read = {
                let mut subscribers = self.subscribers.lock();
                if !subscribers.needs(self.follower) {
                    return;
                }
                match answer {
                    Ok((None, encoded)) => {
                        unchanged = Some(answer_fingerprint(&encoded));
                        let may_be_older = K::VERSIONS.is_some() && until.is_some();
                        began + if may_be_older { READ_INTERVAL_WITHOUT_WAIT } else { READ_INTERVAL }
                    }
                    Ok((Some(page), _)) => {
                        match &page.keys {
                            Some(keys) => keys.iter().for_each(|key| subscribers.report_change(key)),
                            None => subscribers.place(&mut self.follower, page.served),
                        }
                        place = Some(page.next);
                        began + READ_INTERVAL
                    }
                    // The wait may have used up the time for retries, so the failure may have been brief.
                    Err(_) if until.is_some() => began,
                    Err(error) => {
                        subscribers.report_error(self.follower.range, error);
                        Instant::now() + RETRY_PAUSE
                    }
                }
            };
            sleep_until(next_read).await;
        }
    }

    /// Returns the journal's page after `after`, if there is one.
    async fn read(&self, after: Option<JournalPlace>, reading: Reading) -> Result<Followed, KvError> {
        let hash = self.follower.range.lower();
        let query = ShardQuery::Follow(Box::new(Follow { hash, after, random: rand::random() }));
        let read = unpack!(ShardAnswer::Journal(page) => Some(page), ShardAnswer::Unchanged => None);
        let (target, limit) = (Target { hash, ..self.keyspace.target("") }, TimeLimit::new(UNREACHABLE_AFTER));
        self.keyspace.dispatcher.query_by::<Shard<K>, _>(target, &query, reading, limit, read).await
    }

    async fn until_needless(&self) {
        loop {
            sleep(NEED_CHECK).await;
            if !self.subscribers.lock().needs(self.follower) {
                return;
            }
        }
    }
}

impl<K> Drop for FollowerTask<K> {
    fn drop(&mut self) {
        self.subscribers.lock().end(self.follower);
    }
}

impl<K> Drop for Subscription<K> {
    fn drop(&mut self) {
        self.subscribers.lock().remove(&self.interest, self.id);
    }
}

impl<K> Drop for Change<'_, K> {
    fn drop(&mut self) {
        self.subscription.mailbox.put_back(std::mem::take(&mut self.news));
    }
}

impl<K> std::fmt::Debug for Subscription<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("interest", &self.interest).finish_non_exhaustive()
    }
}

impl<K> std::fmt::Debug for Change<'_, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Change").field("news", &self.news).finish_non_exhaustive()
    }
}
