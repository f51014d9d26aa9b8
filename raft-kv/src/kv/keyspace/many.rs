//! Requests for many keys. Each shard works on its part independently, and every key is handled once, even while
//! shards are split and merged.
//!
//! ```text
//!   commands on many keys:  group by shard --> group by key --> run each key's commands in order, once each
//!   a pass over all keys:   start a cursor in each shard's range --> fetch the next keys --> advance the cursor
//! ```
//!
//! A *cursor* is the position up to which a pass has read the keys. It consists of a hash and a key, and names no
//! shard. So if the keys at the cursor have moved to another shard, the pass simply continues at that shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use rafted_value::LogTime;
use rafted_value::error::NotHappened;

use super::{CheckedRun, Keyspace, MAX_SHARDS_AT_ONCE, encode_query, error_after_changes, worst_error};
use crate::error::KvError;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Target, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::shard::{
    KEPT_FOR, KeyAnswer, Precondition, PrefixScan, Run, Scanned, Shard, ShardAnswer, ShardQuery, VersionedReply,
};

/// The maximum number of commands that one request has in flight. All requests of a process share one Raft client
/// session, which has its own, higher limit.
const MAX_COMMANDS_AT_ONCE: usize = 1_024;

/// The maximum number of keys that one scan request returns.
const KEYS_PER_SCAN: u32 = 256;

/// The position of a pass over a hash range.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RangeCursor {
    range: HashRange,
    /// The last key of the range that was handled.
    after: Option<String>,
}

/// One page of a [`Keyspace::scan`]: keys, each with its answer to the query. The keys are sorted by their hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scan<A> {
    /// The keys with their answers. This may be empty although more keys follow.
    pub keys: Vec<(String, A)>,
    /// The position from which to continue; `None` at the end.
    pub next: Option<ScanCursor>,
}

/// The position of a [`Keyspace::scan`]. You can continue from it on any node, even if shards were split or merged
/// since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanCursor {
    /// The id of the keyspace. If the keyspace is deleted and created again, the scan ends with an error.
    pub keyspace_id: u64,
    /// The lower bound of the hashes that remain to be scanned.
    pub lower: KeyHash,
    /// The last key that was handled. The scan continues after this key, or at `lower` if this is `None`.
    pub after: Option<String>,
}

/// The position at which a page of [`Keyspace::scan_prefix`] begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrefixCursor {
    /// The page begins at this hash. The first page begins at hash 0.
    AtHash(KeyHash),
    /// The page begins after this key, which need not exist.
    AfterKey(String),
}

/// The keys of one page with their answers, and the position of the next page, if there is one.
type PrefixAnswers = (Vec<(String, KeyAnswer)>, Option<PrefixCursor>);

/// The keyspace and the time limit of a pass over all keys.
#[derive(Debug, Clone, Copy)]
struct Pass {
    /// The id of the keyspace. If the keyspace is deleted and created again, the pass ends with an error.
    keyspace: u64,
    limit: TimeLimit,
    /// Whether the pass reads the deadlines of the values.
    has_deadlines: bool,
}

/// A key, its answer if there was a query, and its deadline if the pass reads deadlines.
type ScannedKey<A> = (String, Option<A>, Option<LogTime>);

/// The commands for one shard, grouped by key. Each key's commands keep their original order, and each command is
/// paired with its index in the request.
type ShardCommands<C> = BTreeMap<String, Vec<(usize, Run<C>)>>;

/// The result of one command.
type CommandResult<R> = Result<VersionedReply<R>, KvError>;

impl<K: KeyedValue> Keyspace<K> {
    /// Runs commands on many keys. Each command runs exactly once. Returns the results in the order of the commands.
    ///
    /// Commands on the same key run in the given order. There is no order between different keys, and the commands
    /// are not one transaction. Shards work in parallel, and commands for the same shard share its messages and disk
    /// syncs. The time limit applies to the whole request.
    pub fn command_many<Key: Into<String>>(
        &self,
        commands: impl IntoIterator<Item = (Key, K::Command)>,
    ) -> Request<Vec<Result<K::Reply, KvError>>> {
        let keyspace = self.clone();
        let run =
            |(key, command): (Key, _)| Run { key: key.into(), precondition: Precondition::None, once: None, command };
        let runs: Vec<Run<K::Command>> = commands.into_iter().map(run).collect();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let ran = keyspace.run_many(None, runs, MAX_COMMANDS_AT_ONCE, limit).await?;
            Ok(ran.into_iter().map(|ran| ran.map(|ran| ran.reply)).collect())
        })
    }

    /// Runs a command once on every key that has a value, and returns the number of these keys.
    ///
    /// A key that is added or removed during the call may be left out. If the call fails midway, the command may have
    /// run on only some of the keys. The call also fails if the keyspace is deleted during the call, even if it is then
    /// created again.
    pub fn command_all(&self, command: impl Fn(&str) -> K::Command + Send + Sync + 'static) -> Request<u64> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let (done, route) = (AtomicU64::new(0), keyspace.route(limit).await?);
            let at_once = MAX_COMMANDS_AT_ONCE / route.shards.len().clamp(1, MAX_SHARDS_AT_ONCE);
            let pass = Pass { keyspace: route.id, limit, has_deadlines: false };
            let part = |range| keyspace.command_part(range, &command, &done, at_once, pass);
            let parts: Vec<_> = route.shards.iter().map(|shard| part(shard.range)).collect();
            let ended = run_concurrently(MAX_SHARDS_AT_ONCE, parts.into_iter()).await;
            let (done, failed) = (done.load(Ordering::Relaxed), ended.into_iter().filter_map(Result::err));
            worst_error(failed).map_or(Ok(done), |error| Err(error_after_changes(done, error)))
        })
    }

    /// Queries every key that has a value, and folds the answers into one result. The answers are folded in the order
    /// in which they arrive.
    ///
    /// Keys are read in pages of a few hundred keys from one shard. Each page is read linearizably, but different pages
    /// are read at different moments. The call fails if the keyspace is deleted during the call, even if it is then
    /// created again.
    pub fn fold<T: Send + 'static>(
        &self,
        query: K::Query,
        first: T,
        mut next: impl FnMut(T, &str, K::Answer) -> T + Send + 'static,
    ) -> Request<T> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let query = encode_query(&query)?;
            let route = keyspace.route(limit).await?;
            let pass = Pass { keyspace: route.id, limit, has_deadlines: false };
            let mut waiting: Vec<RangeCursor> =
                route.shards.iter().rev().map(|shard| RangeCursor::of(shard.range)).collect();
            let (mut running, mut folded) = (FuturesUnordered::new(), first);
            loop {
                while running.len() < MAX_SHARDS_AT_ONCE
                    && let Some(cursor) = waiting.pop()
                {
                    running.push(keyspace.page(cursor, Some(&query), pass));
                }
                let Some(page) = running.next().await else { return Ok(folded) };
                let (keys, cursor) = page?;
                for (key, answer, _) in keys {
                    if let Some(answer) = answer {
                        folded = next(folded, &key, answer);
                    }
                }
                waiting.extend(cursor);
            }
        })
    }

    /// Queries one page of the keys that have a value. A page has up to a few hundred keys, and fewer if their answers
    /// are large. `from` is the cursor that an earlier scan returned, or `None` to start at the first key.
    ///
    /// You can thus divide a pass over all keys into many scans. The pass may take any amount of time, and can resume
    /// after a failure. All answers of one scan are read at the same moment, but different scans see the keyspace at
    /// different moments. A key that exists throughout the pass is returned exactly once.
    pub fn scan(&self, query: K::Query, from: Option<ScanCursor>) -> Request<Scan<K::Answer>> {
        self.scan_as(query, from, false, |answer, _| answer)
    }

    /// Like [`Keyspace::scan`], but also returns the [deadline](KeyedValue::deadline) of each value. Fails if the
    /// shard's leader runs a program that is too old to support version 3 of the cluster's data formats.
    pub fn scan_with_deadlines(
        &self,
        query: K::Query,
        from: Option<ScanCursor>,
    ) -> Request<Scan<(K::Answer, Option<LogTime>)>> {
        self.scan_as(query, from, true, |answer, deadline| (answer, deadline))
    }

    /// Like [`Keyspace::scan`], but queries only keys that begin with `prefix`, and at most `limit` of them. If the
    /// query of one key fails, the other keys still get their answers. Fails if the shard's leader runs a program that
    /// is too old to support version 3 of the cluster's data formats.
    pub fn scan_prefix(&self, prefix: &str, query: K::Query, from: PrefixCursor, limit: u32) -> Request<PrefixAnswers> {
        let (keyspace, prefix) = (self.clone(), prefix.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |time_limit| {
            let query = encode_query(&query)?;
            let (lower, after) = match from {
                PrefixCursor::AtHash(hash) => (hash, None),
                PrefixCursor::AfterKey(key) => (KeyHash::of(&key), Some(key)),
            };
            let target = Target { hash: lower, ..keyspace.target("") };
            let scan = ShardQuery::ScanPrefix(Box::new(PrefixScan { prefix, lower, after, limit, query }));
            let read = unpack!(ShardAnswer::PrefixPage(page) => *page);
            let page = keyspace.dispatcher.query::<Shard<K>, _>(target, &scan, time_limit, read).await?;
            let next_hash = page.upper.0.checked_add(1).map(KeyHash).map(PrefixCursor::AtHash);
            Ok((page.keys, page.next.map(PrefixCursor::AfterKey).or(next_hash)))
        })
    }

    fn scan_as<T: 'static>(
        &self,
        query: K::Query,
        from: Option<ScanCursor>,
        has_deadlines: bool,
        row: fn(K::Answer, Option<LogTime>) -> T,
    ) -> Request<Scan<T>> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let query = encode_query(&query)?;
            let from = match from {
                Some(from) => from,
                None => ScanCursor { keyspace_id: keyspace.route(limit).await?.id, lower: KeyHash(0), after: None },
            };
            let ScanCursor { keyspace_id, lower, after } = from;
            let range = HashRange::new(lower, HashRange::ALL.upper()).unwrap_or(HashRange::ALL);
            let pass = Pass { keyspace: keyspace_id, limit, has_deadlines };
            let (keys, next) = keyspace.page(RangeCursor { range, after }, Some(&query), pass).await?;
            let next = next.map(|RangeCursor { range, after }| ScanCursor { keyspace_id, lower: range.lower(), after });
            let keys = keys.into_iter().filter_map(|(key, answer, deadline)| Some((key, row(answer?, deadline))));
            Ok(Scan { keys: keys.collect(), next })
        })
    }

    async fn run_many(
        &self,
        id: Option<u64>,
        runs: Vec<Run<K::Command>>,
        at_once: usize,
        limit: TimeLimit,
    ) -> Result<Vec<CommandResult<K::Reply>>, KvError> {
        let route = self.route(limit).await?;
        let mut by_shard: BTreeMap<Option<Arc<str>>, ShardCommands<K::Command>> = BTreeMap::new();
        for (at, run) in runs.into_iter().enumerate() {
            let group = route.shard(KeyHash::of(&run.key)).map(|shard| shard.group.clone());
            by_shard.entry(group).or_default().entry(run.key.clone()).or_default().push((at, run));
        }
        let shards_at_once = by_shard.len().clamp(1, MAX_SHARDS_AT_ONCE);
        let keys_at_once = (at_once / shards_at_once).max(1);
        // If a key has moved meanwhile, `run` sends its command to the new shard.
        let run_key = |runs: Vec<(usize, Run<K::Command>)>| async move {
            let mut ended = Vec::with_capacity(runs.len());
            for (at, run) in runs {
                let ran = async { self.run(id, &CheckedRun::new(run, KEPT_FOR)?, None, limit).await };
                ended.push((at, ran.await));
            }
            ended
        };
        let shards = by_shard.into_values().map(|keys| run_concurrently(keys_at_once, keys.into_values().map(run_key)));
        let mut ended: Vec<_> =
            run_concurrently(shards_at_once, shards).await.into_iter().flatten().flatten().collect();
        ended.sort_unstable_by_key(|(at, _)| *at);
        Ok(ended.into_iter().map(|(_, ran)| ran).collect())
    }

    /// Runs a command on all keys of a hash range.
    async fn command_part(
        &self,
        range: HashRange,
        command: &(impl Fn(&str) -> K::Command + Sync),
        done: &AtomicU64,
        at_once: usize,
        pass: Pass,
    ) -> Result<(), KvError> {
        let mut next = Some(RangeCursor::of(range));
        while let Some(cursor) = next {
            let (keys, next_cursor) = self.page(cursor, None, pass).await?;
            let run = |(key, ..): ScannedKey<_>| {
                let command = command(&key);
                Run { key, precondition: Precondition::Present, once: None, command }
            };
            let mut failed = Vec::new();
            let Pass { keyspace, limit, .. } = pass;
            for ran in self.run_many(Some(keyspace), keys.into_iter().map(run).collect(), at_once, limit).await? {
                match ran {
                    Ok(_) => drop(done.fetch_add(1, Ordering::Relaxed)),
                    // The key was removed after it was listed.
                    Err(KvError::PreconditionFailed { .. }) => {}
                    Err(error) => failed.push(error),
                }
            }
            if let Some(error) = worst_error(failed) {
                return Err(error);
            }
            next = next_cursor;
        }
        Ok(())
    }

    /// Returns the next page of keys after `cursor`, with their answers, and the next cursor.
    async fn page(
        &self,
        cursor: RangeCursor,
        query: Option<&[u8]>,
        pass: Pass,
    ) -> Result<(Vec<ScannedKey<K::Answer>>, Option<RangeCursor>), KvError> {
        let RangeCursor { range, after } = cursor;
        let hash = after.as_deref().map_or(range.lower(), KeyHash::of);
        let key = after.as_deref().unwrap_or_default();
        let target = Target { id: Some(pass.keyspace), hash, ..self.target(key) };
        let query = query.map(<[u8]>::to_vec);
        let scan = match pass.has_deadlines {
            true => ShardQuery::ScanWithDeadlines { range, after: after.clone(), limit: KEYS_PER_SCAN, query },
            false => ShardQuery::Scan { range, after: after.clone(), limit: KEYS_PER_SCAN, query },
        };
        let read = unpack! {
            ShardAnswer::Scanned(scanned) => Ok((scanned, Vec::new())),
            ShardAnswer::ScannedWithDeadlines(scanned) => Ok(*scanned),
            ShardAnswer::Unreadable(reason) => Err(reason),
        };
        let scanned = self.dispatcher.query::<Shard<K>, _>(target, &scan, pass.limit, read).await?;
        let (Scanned { keys, upper, next }, deadlines) = scanned.map_err(NotHappened::Malformed)?;
        let mut deadlines = deadlines.into_iter().map(|millis| millis.map(LogTime::from_millis));
        let keys = keys.into_iter().map(|(key, answer)| (key, answer, deadlines.next().flatten())).collect();
        Ok((keys, RangeCursor { range, after }.next_cursor(upper, next)))
    }
}

/// Runs futures, at most `at_once` at the same time, and returns their results in the order in which they end. Each
/// future is created only when it can start.
async fn run_concurrently<F: Future>(at_once: usize, futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    stream::iter(futures).buffer_unordered(at_once).collect().await
}

impl RangeCursor {
    fn of(range: HashRange) -> Self {
        Self { range, after: None }
    }

    /// Returns the cursor for the next page. If `next` is set, that page begins after the key `next`. Otherwise it
    /// begins after the hash `upper`. Returns `None` at the end of the range.
    fn next_cursor(self, upper: KeyHash, next: Option<String>) -> Option<Self> {
        if next.is_some() {
            return Some(Self { after: next, ..self });
        }
        let lower = upper.0.checked_add(1)?;
        HashRange::new(KeyHash(lower), self.range.upper()).map(Self::of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn futures_are_created_only_when_they_can_start() {
        let alive = AtomicU64::new(0);
        let futures = (0..1_000).map(|number| {
            let made = alive.fetch_add(1, Ordering::Relaxed) + 1;
            assert!(made <= 7, "{made} futures exist at the same time");
            let alive = &alive;
            async move {
                tokio::task::yield_now().await;
                alive.fetch_sub(1, Ordering::Relaxed);
                number
            }
        });
        let mut ended = run_concurrently(7, futures).await;
        ended.sort_unstable();
        assert_eq!(ended, (0..1_000).collect::<Vec<_>>());
    }

    #[test]
    fn a_cursor_continues_after_a_key_or_at_the_end_of_the_shard() {
        let range = |lower, upper| HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap();
        let cursor = || RangeCursor { range: range(10, 20), after: Some("a".into()) };
        assert_eq!(
            cursor().next_cursor(KeyHash(15), Some("b".into())),
            Some(RangeCursor { range: range(10, 20), after: Some("b".into()) })
        );
        assert_eq!(cursor().next_cursor(KeyHash(15), None), Some(RangeCursor::of(range(16, 20))));
        assert_eq!(cursor().next_cursor(KeyHash(20), None), None);
        assert_eq!(RangeCursor::of(range(10, u32::MAX)).next_cursor(KeyHash(u32::MAX), None), None);
    }
}
