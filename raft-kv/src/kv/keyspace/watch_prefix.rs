//! Watches all keys with a prefix.
//!
//! ```text
//!   a subscription ---> a task reads the keys that may have changed ---> the copy ---> any number of watches
//! ```
//!
//! The *copy* has the keys and their versions. A process has one for each watched prefix. Each watch remembers the
//! state of the copy that its caller knows, and reports the differences. These states share their memory, so a watch
//! costs little however many keys there are, and a caller that stops reading delays nobody.

use std::collections::{HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Published;
use futures_util::stream::FuturesUnordered;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use imbl::ordmap::DiffItem;
use itertools::{EitherOrBoth, Itertools as _};
use tokio::time::Instant;

use super::Keyspace;
use super::subscription::{RETRY_PAUSE, Subscription, UNREACHABLE_AFTER};
use crate::error::KvError;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::Target;
use crate::routing::request::TimeLimit;
use crate::routing::subscribers::{Interest, News};
use crate::routing::watches::{CopyState, PrefixCopy, Versions};
use crate::shard::{ChangesSince, Shard, ShardAnswer, ShardQuery};

/// Not a limit: any number of keys may have the prefix of a [`PrefixWatch`].
pub const MAX_WATCHED_KEYS: usize = 10_000;

/// The timeout of one read. It is short, because the changes in other shards wait for a read that hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of reads that one copy runs at a time.
const MAX_READS_AT_ONCE: usize = 16;
/// The maximum number of changed keys in one read.
const MAX_KEYS_PER_READ: usize = 256;

/// The maximum number of changes that one watch holds for its caller.
const MAX_PENDING_CHANGES: usize = 1_024;

/// Watches the keys with a prefix: see [`Keyspace::watch_prefix`]. Drop it to end the watch.
pub struct PrefixWatch<K> {
    keyspace: Keyspace<K>,
    prefix: Arc<str>,
    /// `None` before the first call of [`Self::next`].
    reader: Option<Reader>,
}

/// A watch's progress in reading the copy.
struct Reader {
    state: checked_locks::Subscription<CopyState>,
    stage: Stage,
    /// The keys as the caller knows them once it has taken all pending changes.
    known: Versions,
    /// The keys that the caller has not taken yet, each with its version if it exists.
    changes: VecDeque<(Arc<str>, Option<u64>)>,
    /// The value of [`CopyState::failures`] when this watch last returned an error, or when it began.
    failures: u64,
    _copy: Arc<PrefixCopy>,
}

enum Stage {
    /// The copy may lack the latest writes, so the watch waits until all keys have been read again.
    Joining {
        recheck: u64,
    },
    /// The watch reports how `known` differs from `old`, key by key. At first, `old` is empty.
    Comparing {
        old: Versions,
        after: Bound<Arc<str>>,
        is_first: bool,
    },
    Following,
}

/// Keeps a copy up to date.
struct CopyTask<K> {
    keyspace: Keyspace<K>,
    /// The id that the keyspace must have.
    id: u64,
    prefix: Arc<str>,
}

/// A read of one shard.
enum Read {
    /// All keys with the prefix in this range.
    Range(HashRange),
    Keys(Vec<Arc<str>>),
}

/// The result of a [`Read`].
struct Found {
    /// The keys, each with its version if it exists.
    keys: Vec<(Arc<str>, Option<u64>)>,
    /// A range that has no other keys.
    range: Option<HashRange>,
    /// The part of the read that is left.
    rest: Option<Read>,
}

/// An event of a [`PrefixWatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyChange {
    /// The key existed when the watch began, or has been written since.
    Put {
        /// The key.
        key: String,
        /// The version of the key's value.
        version: u64,
    },
    /// The key was removed, or has expired.
    Removed {
        /// The key.
        key: String,
    },
    /// All keys that existed when the watch began have been reported. This event occurs once.
    Ready,
}

/// Why [`PrefixWatch::next`] failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PrefixWatchError {
    /// Never returned: any number of keys may have the prefix.
    #[error(
        "more than {MAX_WATCHED_KEYS} keys begin with {prefix:?}, which is the limit of a watch: watch several longer \
         prefixes instead"
    )]
    TooManyKeys {
        /// The prefix of the watch.
        prefix: String,
    },
    /// The keyspace does not exist, has another value type, or has a shard that did not answer.
    #[error(transparent)]
    Keyspace(#[from] KvError),
}

impl<K: KeyedValue> Keyspace<K> {
    /// Watches the keys that begin with `prefix`. [`PrefixWatch::next`] first returns each existing key, sorted
    /// bytewise, then [`KeyChange::Ready`], and then each change. The process keeps the keys in memory, once for all
    /// watches of the same prefix.
    ///
    /// The watch continues if shards are split, are merged, or elect new leaders.
    pub fn watch_prefix(&self, prefix: &str) -> PrefixWatch<K> {
        PrefixWatch { keyspace: self.clone(), prefix: prefix.into(), reader: None }
    }

    async fn join_copy(&self, prefix: &Arc<str>) -> Result<Reader, KvError> {
        let id = self.route(TimeLimit::new(UNREACHABLE_AFTER)).await?.id;
        let copy = self.dispatcher.watches.prefixes.get((id, prefix.clone()), || {
            let subscription = self.subscribe_to(Interest::Prefix(prefix.clone()));
            let (mailbox, (publish, state)) = (subscription.mailbox.clone(), Published::channel(CopyState::default()));
            let task = CopyTask { keyspace: self.clone(), id, prefix: prefix.clone() };
            PrefixCopy { state, mailbox, task: tokio::spawn(task.run(subscription, publish)).abort_handle() }
        });
        let (state, failures) = (copy.state.clone(), copy.state.read(|state| state.failures));
        let stage = Stage::Joining { recheck: copy.mailbox.recheck() };
        Ok(Reader { state, stage, known: Versions::new(), changes: VecDeque::new(), failures, _copy: copy })
    }
}

impl<K: KeyedValue> PrefixWatch<K> {
    /// Waits for the next event. If a key changes several times in quick succession, you may see only its last state.
    /// The events of one key are in order, but those of different keys are not.
    ///
    /// After an error that [is retryable](KvError::is_retryable), call this method again: no change is lost. The method
    /// is cancel safe. If the keyspace is deleted, the watch fails, even if the keyspace is then created again.
    #[allow(clippy::should_implement_trait, reason = "the method is async")]
    pub fn next(&mut self) -> impl Future<Output = Result<KeyChange, PrefixWatchError>> + Send {
        async move {
            let reader = match &mut self.reader {
                Some(reader) => reader,
                none => none.insert(self.keyspace.join_copy(&self.prefix).await?),
            };
            loop {
                if let Some(change) = reader.try_next()? {
                    return Ok(change);
                }
                reader.state.changed().await.map_err(|_| KvError::Failed("the watch's task has ended".to_owned()))?;
            }
        }
        .boxed()
    }

    /// Returns the results of [`PrefixWatch::next`] as a stream. The stream never ends, not even after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<KeyChange, PrefixWatchError>> {
        stream::unfold(self, async |mut watch| Some((watch.next().await, watch))).boxed()
    }
}

impl Reader {
    fn try_next(&mut self) -> Result<Option<KeyChange>, KvError> {
        while self.changes.is_empty() {
            let Stage::Comparing { old, after, is_first } = &mut self.stage else {
                self.catch_up()?;
                if matches!(self.stage, Stage::Comparing { .. }) {
                    continue;
                }
                break;
            };
            let [old, new] =
                [&*old, &self.known].map(|keys| keys.range::<_, Arc<str>>((after.clone(), Bound::Unbounded)));
            let changes = old.merge_join_by(new, |old, new| old.0.cmp(new.0)).filter_map(|pair| match pair {
                EitherOrBoth::Both(old, new) if old == new => None,
                EitherOrBoth::Both(_, (key, new)) | EitherOrBoth::Right((key, new)) => Some((key.clone(), Some(new.1))),
                EitherOrBoth::Left((key, _)) => Some((key.clone(), None)),
            });
            self.changes.extend(changes.take(MAX_PENDING_CHANGES));
            if let Some((last, _)) = self.changes.back() {
                *after = Bound::Excluded(last.clone());
                continue;
            }
            let is_first = *is_first;
            self.stage = Stage::Following;
            if is_first {
                return Ok(Some(KeyChange::Ready));
            }
        }
        Ok(self.changes.pop_front().map(|(key, version)| match version {
            Some(version) => KeyChange::Put { key: key.to_string(), version },
            None => KeyChange::Removed { key: key.to_string() },
        }))
    }

    /// Takes over the current state of the copy.
    fn catch_up(&mut self) -> Result<(), KvError> {
        let (versions, rechecked, failure) = self.state.read_and_update(|state| {
            let is_new = std::mem::replace(&mut self.failures, state.failures) != state.failures;
            (state.versions.clone(), state.rechecked, state.error.clone().filter(|_| is_new))
        });
        match self.stage {
            Stage::Joining { recheck } if rechecked < recheck => {}
            Stage::Joining { .. } => self.compare_with(versions, true),
            _ => {
                // `diff` skips the parts that both maps share, but it cannot be continued later.
                let changes = self.known.diff(&versions).map(|change| match change {
                    DiffItem::Add(key, (_, version)) | DiffItem::Update { new: (key, (_, version)), .. } => {
                        (key.clone(), Some(*version))
                    }
                    DiffItem::Remove(key, _) => (key.clone(), None),
                });
                self.changes.extend(changes.take(MAX_PENDING_CHANGES));
                if self.changes.len() == MAX_PENDING_CHANGES {
                    self.changes.clear();
                    self.compare_with(versions, false);
                } else {
                    self.known = versions;
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn compare_with(&mut self, versions: Versions, is_first: bool) {
        let old = std::mem::replace(&mut self.known, versions);
        self.stage = Stage::Comparing { old, after: Bound::Unbounded, is_first };
    }
}

impl<K: KeyedValue> CopyTask<K> {
    async fn run(self, subscription: Subscription<K>, publish: Published<CopyState>) {
        let (mut versions, mut failing_since) = (Versions::new(), None);
        loop {
            let error = match subscription.changed().await {
                Ok(mut change) => {
                    let began = Instant::now();
                    let updated = self.update(&mut versions, &mut change.news).await;
                    publish.send_modify(|state| {
                        state.versions = versions.clone();
                        if updated.is_ok() {
                            (state.rechecked, state.error, failing_since) = (change.news.rechecks, None, None);
                        }
                    });
                    let Err(error) = updated else { continue };
                    let is_brief = failing_since.get_or_insert(began).elapsed() < UNREACHABLE_AFTER;
                    Some(error).filter(|error| !is_brief || !error.is_retryable())
                }
                Err(error) => Some(error),
            };
            if error.is_some() {
                publish.send_modify(|state| (state.failures, state.error) = (state.failures + 1, error));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads the keys and ranges of `news` into `versions`. Those that could not be read stay in `news`.
    async fn update(&self, versions: &mut Versions, news: &mut News) -> Result<(), KvError> {
        let route = self.keyspace.route(TimeLimit::new(READ_TIMEOUT)).await?;
        let mut keys: Vec<_> = std::mem::take(&mut news.keys).into_iter().map(|key| (KeyHash::of(&key), key)).collect();
        keys.sort_unstable();
        let shard_of = |hash| route.shard(hash).map(|shard| shard.number);
        let keys = keys.chunk_by(|a, b| shard_of(a.0) == shard_of(b.0)).flat_map(|keys| keys.chunks(MAX_KEYS_PER_READ));
        let mut reads: Vec<_> =
            keys.map(|keys| Read::Keys(keys.iter().map(|(_, key)| key.clone()).collect())).collect();
        for range in news.unsure.drain(..) {
            reads.extend(route.shards.iter().filter_map(|shard| shard.range.overlap(range)).map(Read::Range));
        }
        let (mut running, mut result) = (FuturesUnordered::new(), Ok(()));
        let (mut ranges, mut existing) = (Vec::new(), HashSet::new());
        loop {
            while running.len() < MAX_READS_AT_ONCE
                && let Some(read) = reads.pop()
            {
                running.push(async move { (self.read(&read).await, read) });
            }
            let Some((found, read)) = running.next().await else { break };
            let found = match found {
                Ok(found) => found,
                Err(error) => {
                    match read {
                        Read::Range(range) => news.unsure.push(range),
                        Read::Keys(keys) => news.keys.extend(keys),
                    }
                    result = Err(error);
                    continue;
                }
            };
            for (key, version) in found.keys {
                match version {
                    Some(version) if versions.get(&key).is_some_and(|(_, known)| *known == version) => {}
                    Some(version) => drop(versions.insert(key.clone(), (KeyHash::of(&key), version))),
                    None => drop(versions.remove(&key)),
                }
                existing.extend(version.map(|_| key));
            }
            ranges.extend(found.range);
            reads.extend(found.rest);
        }
        remove_others(versions, ranges, &existing);
        result
    }

    async fn read(&self, read: &Read) -> Result<Found, KvError> {
        let (hash, query) = match read {
            Read::Range(range) => {
                let asked = ChangesSince { prefix: self.prefix.to_string(), range: *range, since: None };
                (range.lower(), ShardQuery::ChangesSince(Box::new(asked)))
            }
            Read::Keys(keys) => {
                let hash = KeyHash::of(keys.first().map_or("", |key| key));
                (hash, ShardQuery::Versions(keys.iter().map(|key| key.to_string()).collect()))
            }
        };
        let unpack = |answer| match (read, answer) {
            (Read::Range(range), ShardAnswer::ChangedCells(page)) => {
                // The next page begins above the first hash of this one, so the subtraction cannot underflow.
                let last = page.next.map_or(page.served_upper.min(range.upper()), |next| KeyHash(next.0 - 1));
                let rest = last.0.checked_add(1).and_then(|next| HashRange::new(KeyHash(next), range.upper()));
                let keys = page.ranges.into_iter().flat_map(|(_, keys)| keys);
                let keys = keys.map(|(key, version)| (key.into(), Some(version))).collect();
                Ok(Found { keys, range: HashRange::new(range.lower(), last), rest: rest.map(Read::Range) })
            }
            (Read::Keys(keys), ShardAnswer::Versions(versions)) => {
                let rest = keys.get(versions.len()..).filter(|rest| !rest.is_empty());
                let rest = rest.map(|rest| Read::Keys(rest.to_vec()));
                Ok(Found { keys: keys.iter().cloned().zip(versions).collect(), range: None, rest })
            }
            (_, other) => Err(other.into()),
        };
        let target = Target { id: Some(self.id), hash, ..self.keyspace.target(&self.prefix) };
        let ask =
            || self.keyspace.dispatcher.query::<Shard<K>, _>(target, &query, TimeLimit::new(READ_TIMEOUT), unpack);
        match read {
            Read::Range(_) => self.keyspace.in_turn_at(hash, ask).await,
            Read::Keys(_) => ask().await,
        }
    }
}

/// Removes the keys in `ranges` that are not among the `existing` ones.
fn remove_others(versions: &mut Versions, mut ranges: Vec<HashRange>, existing: &HashSet<Arc<str>>) {
    if ranges.is_empty() {
        return;
    }
    ranges.sort_unstable();
    ranges.dedup_by(|next, joined| {
        let overlaps = next.lower() <= joined.upper();
        if overlaps {
            *joined = HashRange::new(joined.lower(), joined.upper().max(next.upper())).unwrap_or(*joined);
        }
        overlaps
    });
    let was_read = |hash| {
        ranges.get(ranges.partition_point(|range| range.upper() < hash)).is_some_and(|range| range.contains(hash))
    };
    let removed = versions.iter().filter(|(key, (hash, _))| was_read(*hash) && !existing.contains(*key));
    for key in removed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        versions.remove(&key);
    }
}

impl<K> std::fmt::Debug for PrefixWatch<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("PrefixWatch");
        fields.field("keyspace", &self.keyspace.name).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
