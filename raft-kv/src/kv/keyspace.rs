//! A keyspace: commands and queries by key, lists, bulk removal and counts.

mod atomic;
mod driving;
mod restoring;
mod at_checkpoint;
mod histories;
mod idempotency_key;
mod searching;
mod many;
mod watch;
mod watch_prefix;
mod reading;
mod subscription;
mod sorted;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use rafted_value::error::NotHappened;
use rafted_value::{CommandError, Wire, awaited, encode_to_vec};

pub use self::atomic::{AtomicError, AtomicRequest};
pub use self::idempotency_key::IdempotencyKey;
pub use self::many::{PrefixCursor, Scan, ScanCursor};
use self::sorted::Sorted;
use crate::error::{KvError, check_client, check_key, interrupted, malformed};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
pub use crate::keyed_value::{AtomicStep, MAX_STEPS, step};
use crate::routing::Route;
use crate::routing::admission::Permit;
use crate::routing::dispatcher::MAX_SHARDS_AT_ONCE;
use crate::routing::dispatcher::{Dispatcher, MIN_TIME_FOR_RETRY, Reading, Target, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::shard::{
    KEPT_FOR, MAX_KEPT_FOR, MAX_KEYS_PER_REQUEST, MIN_KEPT_FOR, Once, Position, Precondition, Refused, Run, Shard,
    ShardAnswer, ShardCommand, ShardQuery, ShardReply, VersionedReply, WaitsFor, in_users_versions,
};

pub use self::searching::Hits;
pub use self::subscription::{Change, Subscription};
pub use self::watch::{Watch, WatchedKey};
pub use self::watch_prefix::{KeyChange, MAX_WATCHED_KEYS, PrefixWatch, PrefixWatchError};

/// A keyspace of values of type `K`. It works the same on every node and client. Clones are cheap.
pub struct Keyspace<K> {
    dispatcher: Arc<Dispatcher>,
    name: Arc<str>,
    /// Keeps the tasks of the `Kv` running. Without them, no timeout would run, and no shard would split.
    tasks: Option<Arc<dyn Send + Sync>>,
    value: PhantomData<fn() -> K>,
}

/// A command on one key, which is sent when it is awaited.
#[must_use = "a command is sent when it is awaited"]
pub struct CommandRequest<K: KeyedValue> {
    keyspace: Keyspace<K>,
    run: Run<K::Command>,
    keep: Duration,
    /// Boxed, because few commands have it.
    sequence: Option<Box<Once>>,
    permit: Option<Box<Permit>>,
    timeout: Duration,
}

/// A query of one key, which is sent when it is awaited.
#[must_use = "a query is sent when it is awaited"]
pub struct QueryRequest<K: KeyedValue> {
    keyspace: Keyspace<K>,
    key: String,
    query: K::Query,
    max_age: Duration,
    timeout: Duration,
}

/// A page of a keyspace's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The keys, sorted bytewise.
    pub keys: Vec<String>,
    /// Whether there are more keys after the last one.
    pub more: bool,
}

impl<K: KeyedValue> Keyspace<K> {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>, name: &str) -> Self {
        Self { dispatcher, name: Arc::from(name), tasks: None, value: PhantomData }
    }

    pub(crate) fn keeping(self, tasks: Arc<dyn Send + Sync>) -> Self {
        Self { tasks: Some(tasks), ..self }
    }

    /// The name of the keyspace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the hash range of the shard that holds a key, according to this process's copy of the table of shards.
    /// Returns `None` if the process does not know the keyspace yet (see [`Keyspace::find`]).
    pub fn range_of(&self, key: &str) -> Option<HashRange> {
        let route = self.dispatcher.routing.get(&self.name)?;
        route.shard(KeyHash::of(key)).map(|shard| shard.range)
    }

    /// Like [`Keyspace::range_of`], but returns the name of the shard's group.
    pub fn group_of(&self, key: &str) -> Option<Arc<str>> {
        let route = self.dispatcher.routing.get(&self.name)?;
        route.shard(KeyHash::of(key)).map(|shard| shard.group.clone())
    }

    /// Fails if every shard is so overloaded that it would immediately refuse a command of this
    /// [account](KeyedValue::account). A server can then refuse many commands without decoding them.
    pub fn check_load(&self, account: &str, timeout: Duration) -> Result<(), NotHappened> {
        let route = self.dispatcher.routing.get(&self.name);
        let groups = route.iter().flat_map(|route| &route.shards).map(|shard| &*shard.group);
        self.dispatcher.admission.check(groups, account, TimeLimit::new(timeout))
    }

    /// Declares that commands may stall for the keys of these [groups](KeyedValue::group). Each group gets
    /// its own limit of commands in flight, so that other keys do not wait for it. Only a node's first call counts.
    pub fn declare_slow(&self, groups: Vec<&'static str>) {
        let name = self.name.clone();
        self.dispatcher.admission.declare_slow(
            groups.len(),
            Box::new(move |keyspace, key| {
                let group = K::group(key).filter(|_| *keyspace == *name)?;
                groups.iter().position(|slow| *slow == group)
            }),
        );
    }

    /// Waits until the shard of `key` has room for a command of `bytes` bytes. Every command does this automatically.
    /// If a part of the command could expire during the wait, call this method and then [`CommandRequest::admitted`].
    pub async fn admit(&self, key: &str, bytes: usize, timeout: Duration) -> Result<Box<Permit>, KvError> {
        let account = K::account(key).unwrap_or_default();
        self.dispatcher.admit(self.target(key), (account, false), bytes, TimeLimit::new(timeout)).await.map(Box::new)
    }

    /// Like [`Keyspace::admit`], for one of many commands for which no user waits. They yield to all others.
    pub async fn admit_bulk(&self, key: &str, bytes: usize, timeout: Duration) -> Result<Box<Permit>, KvError> {
        let account = K::account(key).unwrap_or_default();
        self.dispatcher.admit(self.target(key), (account, true), bytes, TimeLimit::new(timeout)).await.map(Box::new)
    }

    /// Fetches the locations of the keyspace's shards, unless this process already knows them. Every request does this
    /// automatically.
    pub fn find(&self) -> Request<()> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| keyspace.route(limit).await.map(drop))
    }

    /// Runs a command on a key, exactly once. The reply comes when a majority of the replicas has stored the command.
    /// Await the request, or set its options first, such as the [timeout](CommandRequest::timeout).
    pub fn command(&self, key: &str, command: K::Command) -> CommandRequest<K> {
        let run = Run { key: key.to_owned(), precondition: Precondition::None, once: None, command };
        let (keyspace, timeout) = (self.clone(), DEFAULT_TIMEOUT);
        CommandRequest { keyspace, run, keep: KEPT_FOR, sequence: None, permit: None, timeout }
    }

    /// Reads a key linearizably. Await the request, or first set its [timeout](QueryRequest::timeout) or a
    /// [maximum age](QueryRequest::max_age).
    pub fn query(&self, key: &str, query: K::Query) -> QueryRequest<K> {
        let (keyspace, key) = (self.clone(), key.to_owned());
        QueryRequest { keyspace, key, query, max_age: Duration::ZERO, timeout: DEFAULT_TIMEOUT }
    }

    /// Lists up to `limit` keys that begin with `prefix` and come after `after`, sorted bytewise.
    ///
    /// A page has at most [`MAX_KEYS_PER_REQUEST`] keys, and fewer if they are long. Each shard is read linearizably,
    /// but different shards are read at different moments.
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: u32) -> Request<Page> {
        let (keyspace, prefix, mut after) = (self.clone(), prefix.to_owned(), after.map(str::to_owned));
        let mut left = limit.min(MAX_KEYS_PER_REQUEST);
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let mut keys = Vec::new();
            loop {
                let query = |range| {
                    let limit = keys_to_request(left, range);
                    ShardQuery::List { prefix: prefix.clone(), after: after.clone(), limit }
                };
                let pages = keyspace.query_shards(BTreeMap::new(), limit, query, |answer| match answer {
                    ShardAnswer::Keys { range, keys, more } => Some((range, Page { keys, more })),
                    _ => None,
                });
                let page = merge(pages.await?.into_values().collect(), left);
                // `merge` returns at most `left` keys, so this cannot underflow.
                left -= page.keys.len() as u32;
                after = page.keys.last().cloned().or(after);
                let is_last = page.keys.is_empty() || left == 0 || !page.more;
                keys.extend(page.keys);
                if is_last {
                    return Ok(Page { keys, more: page.more });
                }
            }
        })
    }

    /// Returns how long to wait until a key has room to remember the request with this `client` and `serial`. A key
    /// remembers only a limited number of requests, and gets room when old records expire. The result assumes that no
    /// other request takes the room first. It is `None` if the key already remembers this request.
    pub fn time_until_room(&self, key: &str, client: &str, serial: u64) -> Request<Option<Duration>> {
        let (keyspace, key) = (self.clone(), key.to_owned());
        let once = Once { client: client.to_owned(), serial, fingerprint: 0 };
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let read = unpack!(ShardAnswer::Room { wait_ms } => wait_ms.map(Duration::from_millis));
            let query = ShardQuery::Room { key: key.clone(), once };
            keyspace.dispatcher.query::<Shard<K>, _>(keyspace.target(&key), &query, limit, read).await
        })
    }

    /// Removes all keys that begin with `prefix`, and returns how many were removed. The keys are removed directly,
    /// without running a command on their values.
    ///
    /// If the call fails midway, only some of the keys may have been removed, so call it again. A key that is written
    /// during the call may still exist afterwards.
    pub fn remove_prefix(&self, prefix: &str) -> Request<u64> {
        let (keyspace, prefix) = (self.clone(), prefix.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let mut sum = 0;
            loop {
                let route = keyspace.route(limit).await.map_err(|error| error_after_changes(sum, error))?;
                let removal = |group: Arc<str>| {
                    let (keyspace, prefix) = (keyspace.clone(), prefix.clone());
                    async move { keyspace.remove_in(&group, &prefix, limit).await }
                };
                let removals: Vec<_> = route.shards.iter().map(|shard| removal(shard.group.clone())).collect();
                let mut done: Vec<_> = stream::iter(removals).buffer_unordered(MAX_SHARDS_AT_ONCE).collect().await;
                sum += done.iter().map(|part| part.count).sum::<u64>();
                if let Some(error) = worst_error(done.iter_mut().filter_map(|part| part.error.take())) {
                    return Err(error_after_changes(sum, error));
                }
                let mut covered = BTreeMap::new();
                done.iter().filter_map(|part| part.range).for_each(|range| add_answer(&mut covered, range, ()));
                let retry_reason = done.into_iter().find_map(|part| part.retry_reason);
                let uncovered = || (!HashRange::are_all(covered.keys().copied())).then(|| keyspace.not_serving(limit));
                let Some(reason) = retry_reason.or_else(uncovered) else { return Ok(sum) };
                keyspace.pause_and_refresh(reason, limit).await.map_err(|error| error_after_changes(sum, error))?;
            }
        })
    }

    /// Counts the keys of each account, which is a label that [`KeyedValue::account`] derives from the key. Each shard
    /// is read linearizably, but different shards are read at different moments.
    pub fn count_by_account(&self) -> Request<BTreeMap<String, u64>> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let query = |_| ShardQuery::Accounts;
            let accounts = keyspace.query_shards(BTreeMap::new(), limit, query, |answer| match answer {
                ShardAnswer::Accounts(accounts) => Some((accounts.range, accounts.counts)),
                _ => None,
            });
            let mut sum = BTreeMap::new();
            for (account, count) in accounts.await?.into_values().flatten() {
                *sum.entry(account).or_insert(0) += count;
            }
            Ok(sum)
        })
    }

    fn target<'a>(&'a self, key: &'a str) -> Target<'a> {
        Target { keyspace: &self.name, id: None, type_name: K::NAME, key, hash: KeyHash::of(key) }
    }

    /// Runs a command on its key once. If `id` is given, the keyspace must still have this id.
    fn run(
        &self,
        id: Option<u64>,
        CheckedRun { command, once }: &CheckedRun<K>,
        permit: Option<Box<Permit>>,
        limit: TimeLimit,
    ) -> impl Future<Output = Result<VersionedReply<K::Reply>, KvError>> {
        let ShardCommand::Run(run) = command else { unreachable!("`CheckedRun::new` creates this variant") };
        // An `async fn` would keep its arguments twice.
        async move {
            let read = unpack! {
                ShardReply::Ran(ran) => Ok(ran),
                ShardReply::Refused(refused) => Err(Ok(refused)),
                ShardReply::Hopped(hopped) => Err(Err(hopped)),
            };
            let Run { key, command: inner, .. } = run;
            let target = Target { id, ..self.target(key) };
            let party =
                (permit.is_none() && !K::REQUESTS.finishes_work(inner)).then(|| K::account(key).unwrap_or_default());
            let done = self.dispatcher.command::<Shard<K>, _>(target, party, command, limit, read).await;
            if let Some(permit) = permit {
                permit.finish_with(&done);
            }
            let hopped = match done {
                Err(KvError::NotHappened(refusal)) if !K::IS_BUILT_IN => return Err(in_users_versions(refusal).into()),
                Err(error) => return Err(error),
                Ok(Ok(ran)) => return Ok(ran),
                Ok(Err(Ok(refused))) => return Err(refusal_error(refused, once.clone())),
                Ok(Err(Err(hopped))) => hopped,
            };
            Box::pin(self.continue_command((run, once), *hopped, limit)).await
        }
    }

    async fn route(&self, limit: TimeLimit) -> Result<Arc<Route>, KvError> {
        self.dispatcher.route(&self.name, K::NAME, limit).await
    }

    /// Queries shards, and retries until the answers cover every hash once. `covered` has the answers that are already
    /// known, whose hash ranges must not overlap. `take` unpacks one answer into its hash range and its content, and
    /// returns `None` if the answer is of an unexpected kind.
    async fn query_shards<T>(
        &self,
        mut covered: BTreeMap<HashRange, T>,
        limit: TimeLimit,
        query: impl Fn(HashRange) -> ShardQuery<K::Query>,
        take: impl Fn(ShardAnswer<K::Answer>) -> Option<(HashRange, T)>,
    ) -> Result<BTreeMap<HashRange, T>, KvError> {
        loop {
            let route = self.route(limit).await?;
            let uncovered = route.shards.iter().filter(|shard| !covered.contains_key(&shard.range));
            let queries = uncovered.map(|shard| (shard.group.clone(), query(shard.range))).collect();
            let answers = self.dispatcher.query_groups::<Shard<K>>(queries, limit).await;
            let mut reason = None;
            for answer in answers {
                match answer.map(&take) {
                    Ok(Some((range, taken))) => add_answer(&mut covered, range, taken),
                    Ok(None) => {}
                    Err(error) => reason = Some(KvError::from(error)),
                }
            }
            if HashRange::are_all(covered.keys().copied()) {
                return Ok(covered);
            }
            let reason = reason.unwrap_or_else(|| self.not_serving(limit));
            self.pause_and_refresh(reason, limit).await?;
        }
    }

    /// Removes the keys with this prefix from one shard. Stops early if the shard's range has moved, or if the shard
    /// fails or does not answer.
    async fn remove_in(&self, group: &str, prefix: &str, limit: TimeLimit) -> ShardRemoval {
        let mut removal = ShardRemoval::default();
        loop {
            let command = ShardCommand::RemovePrefix { prefix: prefix.to_owned(), limit: MAX_KEYS_PER_REQUEST };
            match self.dispatcher.command_group::<Shard<K>>(group, &command, limit.attempt_timeout()).await {
                Ok(ShardReply::Removed(removed)) => {
                    removal.count += removed.count;
                    removal.range = Some(removed.range);
                    if removed.more {
                        if removed.count == 0 {
                            // Only locked keys are left.
                            limit.pause(RETRY_PAUSE).await;
                        }
                        continue;
                    }
                }
                Ok(_) => removal.retry_reason = Some(self.not_serving(limit)),
                Err(CommandError::NotHappened(reason)) => removal.retry_reason = Some(reason.into()),
                Err(error) => removal.error = Some(error.into()),
            }
            return removal;
        }
    }

    fn not_serving(&self, limit: TimeLimit) -> KvError {
        KvError::NotServing { keyspace: self.name.to_string(), waited: limit.timeout }
    }

    /// Prepares a retry: pauses briefly, and refreshes the table of shards. Returns `Err(reason)` if the time limit is
    /// nearly reached or if a retry would not help. Returns `KeyspaceNotFound` if the keyspace was deleted.
    async fn pause_and_refresh(&self, reason: KvError, limit: TimeLimit) -> Result<(), KvError> {
        limit.pause(RETRY_PAUSE).await;
        let refresh_limit = TimeLimit::new(limit.attempt_timeout().max(LAST_REFRESH_TIMEOUT));
        if self.dispatcher.refresh(refresh_limit).await.is_ok() && self.dispatcher.routing.get(&self.name).is_none() {
            return Err(KvError::KeyspaceNotFound { name: self.name.to_string() });
        }
        // Give up if too little time is left for another attempt. That attempt would probably time out, and the caller
        // would then no longer know whether the request has run.
        if limit.left() < MIN_TIME_FOR_RETRY || !reason.is_retryable() { Err(reason) } else { Ok(()) }
    }
}

/// A command on one key that is ready to be sent.
struct CheckedRun<K: KeyedValue> {
    command: ShardCommand<K::Command>,
    /// The request's client and serial number, as the caller gave them.
    once: Option<Once>,
}

impl<K: KeyedValue> CheckedRun<K> {
    /// If the command has a serial number for idempotency, the key remembers that number for the duration `keep`.
    fn new(mut run: Run<K::Command>, keep: Duration) -> Result<Self, KvError> {
        check_key(&run.key)?;
        let once = run.once.take();
        if let Some(once) = &once {
            run.once = Some(remembered_for(once.clone(), keep)?);
        }
        Ok(Self { command: ShardCommand::Run(run), once })
    }

    fn in_sequence(run: Run<K::Command>, once: Once) -> Result<Self, KvError> {
        check_key(&run.key)?;
        Ok(Self { command: ShardCommand::Run(Run { once: Some(once), ..run }), once: None })
    }
}

/// Checks the name of a request, and adds the time for which the key must remember it.
fn remembered_for(once: Once, keep: Duration) -> Result<Once, KvError> {
    check_client(once.own_client())?;
    if !(MIN_KEPT_FOR..=MAX_KEPT_FOR).contains(&keep) {
        let allowed = format!("{MIN_KEPT_FOR:?} to {MAX_KEPT_FOR:?} are allowed");
        let reason = format!("a request cannot be remembered for {keep:?}: only {allowed}");
        return Err(malformed(reason));
    }
    Ok(once.kept_for(keep))
}

/// Adds an answer that covers `range`, and removes the earlier answers that overlap it. Two answers overlap if shards
/// were split or merged in the time between them.
fn add_answer<T>(answers: &mut BTreeMap<HashRange, T>, range: HashRange, answer: T) {
    // The ranges are sorted and disjoint, so only the neighbours can overlap.
    let overlapping = |answers: &BTreeMap<HashRange, T>| {
        let neighbours = answers.range(..range).next_back().into_iter().chain(answers.range(range..).next());
        neighbours.map(|(other, _)| *other).find(|other| other.overlap(range).is_some())
    };
    while let Some(other) = overlapping(answers) {
        answers.remove(&other);
    }
    answers.insert(range, answer);
}

/// If a request has already changed some keys, converts its error to `KvError::Unknown`, so that the error does not
/// claim that nothing happened.
fn error_after_changes(keys: u64, error: KvError) -> KvError {
    if keys == 0 { error } else { interrupted(&format!("the request failed after changing {keys} keys"), error) }
}

/// Picks the error to report for a request: the first `KvError::Unknown`, or otherwise the first error.
fn worst_error(errors: impl IntoIterator<Item = KvError>) -> Option<KvError> {
    errors.into_iter().reduce(|worst, next| if next.is_unknown() && !worst.is_unknown() { next } else { worst })
}

/// The result of removing keys from one shard.
#[derive(Default)]
struct ShardRemoval {
    /// The number of removed keys.
    count: u64,
    /// The hash range from which keys were removed; `None` if the shard did not answer.
    range: Option<HashRange>,
    /// If the last command did not run, the reason. Keys may then be left in the shard.
    retry_reason: Option<KvError>,
    /// The error of the last command, if that command failed or has an unknown outcome.
    error: Option<KvError>,
}

impl<K> Clone for Keyspace<K> {
    fn clone(&self) -> Self {
        Self {
            dispatcher: self.dispatcher.clone(),
            name: self.name.clone(),
            tasks: self.tasks.clone(),
            value: PhantomData,
        }
    }
}

impl<K> std::fmt::Debug for Keyspace<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyspace").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<K: KeyedValue> CommandRequest<K> {
    /// Sets the time limit of the whole request, retries included. Default: [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs the command only if the key meets the precondition. The shard checks this immediately before it runs the
    /// command. If the check fails, the request returns [`KvError::PreconditionFailed`].
    pub fn require(mut self, precondition: Precondition) -> Self {
        self.run.precondition = precondition;
        self
    }

    /// Names the command, such as `order-4711`, so that it runs once, whichever process sends it again. A retry gets
    /// the first reply for 24 hours of log time, or for the time set with [`CommandRequest::keep_for`].
    /// [`IdempotencyKey`] has the limits, and the other kinds of names.
    ///
    /// When a request is sent again, its error describes only the last attempt. Suppose that one attempt ends with
    /// [`KvError::Unknown`], and a later one with [`KvError::NotHappened`]. The command may then still have run, in the
    /// earlier attempt.
    pub fn run_once(mut self, key: impl Into<IdempotencyKey>) -> Self {
        self.run.once = Some(key.into().0);
        self
    }

    /// Makes the request the next one in the sequence of `sender`, so that it runs once. `sequences.rs` has the
    /// rules for senders, and the meaning of the errors.
    #[doc(hidden)]
    pub fn in_sequence(mut self, sender: &str, position: Position) -> Self {
        self.sequence = Some(Box::new(position.to_once(sender)));
        self
    }

    /// Sends the command without waiting, because the caller has waited in [`Keyspace::admit`].
    pub fn admitted(mut self, mut permit: Box<Permit>) -> Self {
        permit.begin_now();
        self.permit = Some(permit);
        self
    }

    /// Sets for how long the key remembers a request that has a name or a serial number. The time is measured in log
    /// time, and can range from [`MIN_KEPT_FOR`](crate::limits::MIN_KEPT_FOR) to 90 days. The default is 24 hours. If
    /// the request is sent again after that time, it runs again. A key remembers any number of names.
    pub fn keep_for(mut self, keep: Duration) -> Self {
        self.keep = keep;
        self
    }

    /// Sends the command, and returns both the reply and the key's version after the command.
    pub fn versioned(self) -> impl Future<Output = Result<VersionedReply<K::Reply>, KvError>> + Send {
        // An `async fn` would keep several copies of the command in its future.
        let Self { keyspace, run, keep, sequence, permit, timeout } = self;
        let checked = match sequence {
            Some(once) => CheckedRun::in_sequence(run, *once),
            None => CheckedRun::new(run, keep),
        };
        async move {
            match &checked {
                Ok(checked) => keyspace.run(None, checked, permit, TimeLimit::new(timeout)).await,
                Err(error) => Err(error.clone()),
            }
        }
    }

    async fn run(self) -> Result<K::Reply, KvError> {
        Ok(self.versioned().await?.reply)
    }
}

awaited!(CommandRequest<K: KeyedValue> => Result<K::Reply, KvError>);

impl<K: KeyedValue> QueryRequest<K> {
    /// Sets the time limit of the whole request, retries included. Default: [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Allows an answer that is up to `max_age` old. If a command was acknowledged at least `max_age` before this query
    /// was sent, the answer includes that command's effect. Any replica of the key's shard may answer, and this node's
    /// replica is asked first. So the answer may be older than the answer to an earlier query. The default is zero,
    /// which means linearizable.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.max_age = max_age;
        self
    }

    /// Sends the query, and returns both the answer and the version of the value.
    pub async fn versioned(self) -> Result<(K::Answer, u64), KvError> {
        let Self { keyspace, key, query, max_age, timeout } = self;
        check_key(&key)?;
        let (reading, waits_for) = if max_age.is_zero() {
            (Reading::Latest, WaitsFor::Any)
        } else {
            (Reading::MaxAge(max_age), WaitsFor::Nothing)
        };
        let query = keyspace.query_of(&key, query, waits_for);
        let (found, _) = keyspace.get(&key, &query, reading, TimeLimit::new(timeout)).await?;
        found.ok_or_else(|| KvError::KeyNotFound { keyspace: keyspace.name.to_string(), key })
    }

    async fn run(self) -> Result<K::Answer, KvError> {
        Ok(self.versioned().await?.0)
    }
}

awaited!(QueryRequest<K: KeyedValue> => Result<K::Answer, KvError>);

/// The pause before a request to the shards is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// After a failed attempt, a request checks whether the keyspace still exists. This is the minimum timeout of that
/// check, which may therefore run past the request's deadline.
const LAST_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns how many keys to request from one shard, given that all shards together should return `count` keys. This is
/// the shard's expected share, assuming that hashes are spread evenly. A margin is added, so that one request is
/// usually enough. Asking each shard for all `count` keys would be wasteful: with 64 shards, only 1 in 64 of the
/// returned keys would be used.
fn keys_to_request(count: u32, range: HashRange) -> u32 {
    let width = u64::from(range.upper().0 - range.lower().0) + 1;
    let expected = (u64::from(count) * width).div_ceil(1 << u32::BITS);
    let asked = expected + 4 * expected.isqrt() + 4;
    u32::try_from(asked).unwrap_or(u32::MAX).min(count)
}

/// Merges the pages of several shards into one.
fn merge(pages: Vec<Page>, limit: u32) -> Page {
    let parts = pages.into_iter().map(|Page { keys, more }| {
        let reached = more.then(|| keys.last().cloned().unwrap_or_default().into_bytes());
        Sorted { items: keys, reached }
    });
    let merged = Sorted::merge(parts.collect(), limit as usize, false, String::as_bytes);
    Page { keys: merged.items, more: merged.reached.is_some() }
}

fn encode_query<Q: Wire>(query: &Q) -> Result<Vec<u8>, KvError> {
    encode_to_vec(query).map_err(malformed)
}

fn mismatch() -> KvError {
    malformed("the shard's answer does not match the query")
}

fn refusal_error(refused: Refused, once: Option<Once>) -> KvError {
    let (client, serial) = once.map(|once| (once.client, once.serial)).unwrap_or_default();
    match refused {
        Refused::PreconditionFailed { version } => KvError::PreconditionFailed { version },
        Refused::SerialTooOld => KvError::SerialTooOld { client, serial },
        Refused::AlreadyDone => KvError::AlreadyDone { client, serial },
        Refused::IdempotencyConflict => KvError::IdempotencyConflict { client, serial },
        Refused::TooManyClients => KvError::TooManyClients,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_asked_for_little_more_than_its_share() {
        let parts = |count| HashRange::divide(count);
        assert_eq!(keys_to_request(1_000, HashRange::ALL), 1_000);
        assert_eq!(keys_to_request(1_000, parts(64)[5]), 36);
        assert_eq!(keys_to_request(1_000, parts(2)[1]), 592);
        assert_eq!(
            (keys_to_request(10, parts(64)[0]), keys_to_request(1, parts(64)[0]), keys_to_request(0, parts(64)[0])),
            (9, 1, 0)
        );
    }

    #[test]
    fn a_page_ends_where_the_first_shard_that_has_more_ends() {
        let page = |keys: &[&str], more| Page { keys: keys.iter().map(|&key| key.to_owned()).collect(), more };
        let pages = || vec![page(&["a", "d", "g"], false), page(&["b", "c"], true), page(&["e", "f"], true)];
        assert_eq!(merge(pages(), 9), page(&["a", "b", "c"], true), "shard 2 may have more keys before \"d\"");
        assert_eq!(merge(pages(), 2), page(&["a", "b"], true));
        assert_eq!(merge(vec![page(&["b"], false), page(&["a"], false)], 2), page(&["a", "b"], false));
        assert_eq!(merge(vec![page(&["b"], false), page(&[], false)], 0), page(&[], true));
    }
}
