//! Watches all keys with a prefix. The watch keeps a local copy of the keys and their versions. It divides the hash
//! space into *parts*, one for each shard. For each part, it repeats these steps:
//!
//! ```text
//!   ask for the changed cells --> some have changed --> compare them with the copy, page by page --> pause
//!                             --> none has changed ---> wait at the shard's leader until one changes
//! ```
//!
//! A *cell* is a small range of a shard's hashes. The parts follow the splits and merges of shards. For this purpose,
//! each answer contains the highest hash that the shard serves. If that hash is below the end of the part, the shard
//! has shrunk, and the watch divides the part. If the hash is above the end of the part, the shard has grown, and the
//! watch joins the part with the following parts.
//!
//! An answer is handled only when the caller has taken all earlier changes. So if the caller stops reading, the watch
//! buffers at most one further answer for each part.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::{AbortHandle, JoinSet};

use super::Keyspace;
use crate::error::KvError;
use crate::hash::{HashRange, KeyHash, Remainder};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Target, WaitForChange};
use crate::routing::request::TimeLimit;
use crate::shard::{ChangedCells, ChangesSince, ReadAt, Shard, ShardAnswer, ShardQuery};

/// The maximum number of keys that may have the prefix of a [`PrefixWatch`].
pub const MAX_WATCHED_KEYS: usize = 10_000;

/// How long a shard may be unreachable before the watch returns an error. An election, or a move of keys to another
/// shard, interrupts a shard for much less time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long a shard's leader waits for a change before it confirms that nothing has changed.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The minimum pause after a shard has reported changes, or after an error. It limits the load of a watch on a busy
/// shard.
const PAUSE: Duration = Duration::from_millis(100);

/// Watches the keys with a prefix: see [`Keyspace::watch_prefix`]. Drop it to end the watch.
pub struct PrefixWatch<K> {
    keyspace: Keyspace<K>,
    prefix: String,
    /// The id of the keyspace; `None` before the first request.
    id: Option<u64>,
    /// The version of each key, sorted by hash.
    copy: BTreeMap<(KeyHash, String), u64>,
    /// The changes that the caller has not taken yet.
    changes: VecDeque<KeyChange>,
    /// The last hash and the current request of each part, by its first hash.
    parts: BTreeMap<KeyHash, (KeyHash, AbortHandle)>,
    /// The first hashes of the parts that have not been read completely yet.
    unread: BTreeSet<KeyHash>,
    is_ready: bool,
    /// Requests run as tasks, because they share a lock with the other requests of this process. A plain future would
    /// stop running as soon as the caller stopped polling the watch. It might then hold that lock forever, and block
    /// the other requests.
    requests: JoinSet<(Part, Result<Answer, KvError>)>,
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
    /// More than [`MAX_WATCHED_KEYS`] keys have the prefix. The watch has ended.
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

/// The progress of a watch in one range of hashes.
struct Part {
    range: HashRange,
    /// When the range was last read; `None` if all its cells must be read.
    since: Option<ReadAt>,
    step: Step,
}

/// The next request of a part.
#[derive(Clone, Copy)]
enum Step {
    /// After the pause, ask for the first page of changed cells.
    Ask { pause: Duration },
    /// Ask for the page that begins at `from`. The first page was read at `began`.
    Continue { from: KeyHash, began: ReadAt },
    /// Wait for an answer whose fingerprint (hash) differs from `unchanged`.
    Wait { unchanged: u64 },
}

/// A page of changed cells, or `None` if no cell has changed; and the fingerprint of this answer.
type Answer = (Option<Box<ChangedCells>>, u64);

impl<K: KeyedValue> Keyspace<K> {
    /// Watches the keys that begin with `prefix`. [`PrefixWatch::next`] first returns each existing key, sorted
    /// bytewise, then [`KeyChange::Ready`], and then each change. At most [`MAX_WATCHED_KEYS`] keys may have the
    /// prefix.
    ///
    /// The watch continues if shards are split, are merged, or elect new leaders. It fails if a shard's leader runs an
    /// older program, one without version 3 of the cluster's data formats.
    pub fn watch_prefix(&self, prefix: &str) -> PrefixWatch<K> {
        PrefixWatch {
            keyspace: self.clone(),
            prefix: prefix.to_owned(),
            id: None,
            copy: BTreeMap::new(),
            changes: VecDeque::new(),
            parts: BTreeMap::new(),
            unread: BTreeSet::new(),
            is_ready: false,
            requests: JoinSet::new(),
        }
    }

    /// Sends the next request of a part. `id` is the id that the keyspace must have.
    async fn read_part(&self, id: Option<u64>, prefix: String, part: &Part) -> Result<Answer, KvError> {
        let (mut range, mut until) = (part.range, None);
        match part.step {
            Step::Ask { pause } => tokio::time::sleep(pause).await,
            Step::Continue { from, .. } => range = HashRange::new(from, range.upper()).unwrap_or(range),
            Step::Wait { unchanged } => until = Some(WaitForChange { known: unchanged, wait: MAX_WAIT }),
        }
        let target = Target { id, hash: range.lower(), ..self.target(&prefix) };
        let asked = ChangesSince { prefix: prefix.clone(), range, since: part.since };
        let query = ShardQuery::ChangesSince(Box::new(asked));
        let read = |answer| match answer {
            ShardAnswer::ChangedCells(page) => Ok(Some(page)),
            ShardAnswer::Unchanged => Ok(None),
            other => Err(other.into()),
        };
        self.dispatcher.query_until::<Shard<K>, _>(target, &query, until, TimeLimit::new(TIMEOUT), read).await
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
            if self.id.is_none() {
                let route = self.keyspace.route(TimeLimit::new(TIMEOUT)).await?;
                self.id = Some(route.id);
                route.shards.iter().for_each(|shard| self.add_part(shard.range));
            }
            loop {
                if let Some(change) = self.changes.pop_front() {
                    return Ok(change);
                }
                // Each part always has a running request. So if there are no requests, `advance` has ended the watch
                // because it exceeded `MAX_WATCHED_KEYS`.
                let Some(ended) = self.requests.join_next_with_id().await else {
                    return Err(PrefixWatchError::TooManyKeys { prefix: self.prefix.clone() });
                };
                let id = ended.as_ref().map_or_else(|error| error.id(), |(id, _)| *id);
                let is_current = |(_, request): &(KeyHash, AbortHandle)| request.id() == id;
                match ended {
                    Ok((_, (part, answer))) if self.parts.get(&part.range.lower()).is_some_and(is_current) => {
                        self.advance(part, answer)?;
                    }
                    Err(error) if self.parts.values().any(is_current) => {
                        return Err(KvError::Failed(error.to_string()).into());
                    }
                    // The part has been joined with another one.
                    _ => {}
                }
            }
        }
        .boxed()
    }

    /// Handles the answer to a part's request, and starts the next request.
    fn advance(&mut self, mut part: Part, answer: Result<Answer, KvError>) -> Result<(), KvError> {
        let began = if let Step::Continue { began, .. } = part.step { Some(began) } else { None };
        let (page, fingerprint) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                // Always retry, but report the error only if the request was not waiting for a change. Requests
                // normally retry internally after a brief failure. But a waiting request may have used up its time
                // limit, so it can fail even though the failure was brief.
                let was_waiting = matches!(part.step, Step::Wait { .. });
                self.start(Part { step: Step::Ask { pause: PAUSE }, ..part });
                return if was_waiting { Ok(()) } else { Err(error) };
            }
        };
        let Some(ChangedCells { ranges, next, served_upper, read_at }) = page.map(|page| *page) else {
            match began {
                Some(began) => self.finish_reading(part, began),
                None => self.start(Part { step: Step::Wait { unchanged: fingerprint }, ..part }),
            }
            return Ok(());
        };
        for (range, keys) in ranges {
            self.compare(range, keys);
        }
        if self.copy.len() > MAX_WATCHED_KEYS {
            (self.copy, self.changes, self.parts, self.requests) = Default::default();
            return Ok(());
        }
        if served_upper > part.range.upper() {
            self.join_parts(part.range.lower(), served_upper);
            return Ok(());
        }
        if let Some(served) = HashRange::new(part.range.lower(), served_upper)
            && let Remainder::Range(rest) = part.range.without(served)
        {
            self.add_part(rest);
            part.range = served;
        }
        let began = began.unwrap_or(read_at);
        match next {
            Some(from) => self.start(Part { step: Step::Continue { from, began }, ..part }),
            None => self.finish_reading(part, began),
        }
        Ok(())
    }

    /// Replaces the keys of `range` in the copy, and queues the differences.
    fn compare(&mut self, range: HashRange, keys: Vec<(String, u64)>) {
        let found: BTreeMap<_, _> =
            keys.into_iter().map(|(key, version)| ((KeyHash::of(&key), key), version)).collect();
        let known = self.copy.range((range.lower(), String::new())..).map(|(place, _)| place);
        let known = known.take_while(|(hash, _)| range.contains(*hash));
        let removed: Vec<_> = known.filter(|place| !found.contains_key(place)).cloned().collect();
        for place in removed {
            self.copy.remove(&place);
            self.changes.extend(self.is_ready.then_some(KeyChange::Removed { key: place.1 }));
        }
        for (place, version) in found {
            if self.copy.get(&place) != Some(&version) {
                self.changes.extend(self.is_ready.then(|| KeyChange::Put { key: place.1.clone(), version }));
                self.copy.insert(place, version);
            }
        }
    }

    /// Records that all pages of a part have been read. A cell may have changed after its page was read, so the next
    /// request asks for the changes since the first page.
    fn finish_reading(&mut self, part: Part, began: ReadAt) {
        self.unread.remove(&part.range.lower());
        // Vary the pause. Otherwise, watches that were answered together would keep asking together, and each such
        // burst would delay commands.
        let pause = PAUSE.mul_f64(rand::random_range(1.0..2.0));
        self.start(Part { since: Some(began), step: Step::Ask { pause }, ..part });
        if !self.is_ready && self.unread.is_empty() {
            self.is_ready = true;
            let sorted: BTreeMap<_, _> = self.copy.iter().map(|((_, key), version)| (key.clone(), *version)).collect();
            self.changes.extend(sorted.into_iter().map(|(key, version)| KeyChange::Put { key, version }));
            self.changes.push_back(KeyChange::Ready);
        }
    }

    /// Replaces all parts that begin in `lower..=last` with one part.
    fn join_parts(&mut self, lower: KeyHash, last: KeyHash) {
        let mut upper = last;
        while let Some(first) = self.parts.range(lower..=last).next().map(|(first, _)| *first)
            && let Some((end, request)) = self.parts.remove(&first)
        {
            request.abort();
            self.unread.remove(&first);
            upper = upper.max(end);
        }
        if let Some(range) = HashRange::new(lower, upper) {
            self.add_part(range);
        }
    }

    fn add_part(&mut self, range: HashRange) {
        self.unread.insert(range.lower());
        self.start(Part { range, since: None, step: Step::Ask { pause: Duration::ZERO } });
    }

    fn start(&mut self, part: Part) {
        let (keyspace, id, prefix, range) = (self.keyspace.clone(), self.id, self.prefix.clone(), part.range);
        let request = self.requests.spawn(async move {
            let answer = keyspace.read_part(id, prefix, &part).await;
            (part, answer)
        });
        self.parts.insert(range.lower(), (range.upper(), request));
    }
}

impl<K> std::fmt::Debug for PrefixWatch<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("PrefixWatch");
        fields.field("keyspace", &self.keyspace.name).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
