//! Sends a command or query to the shard that owns its key, and returns the answer within the timeout, even while keys
//! move between shards and nodes fail.
//!
//! ```text
//!              reply ------------------------------------> done
//! attempt ---> moved, and the shard names the new owner -> retry there immediately
//!              moved, and the move is still in progress -> pause, and retry; request the table every tenth time
//!              moved, without a new owner ---------------> request the table, and retry
//!              not happened (no leader, no such group) --> pause, request the table, and retry
//!              refused because of its expiry time -------> retry there, with a new serial and a corrected expiry time
//!              unknown ----------------------------------> request the table, and retry under the same serial
//! deadline --> unknown outcome if an attempt may have run; otherwise, the command did not happen
//! ```
//!
//! "Moved" means that the shard does not own the key, and has run nothing. "The table" is the routing table. A *serial*
//! is a command's number in this process's session; groups use it to detect duplicates. Each serial has an *expiry
//! time*, after which groups refuse the command. A group compares that time with its *log time*, the clock that its log
//! entries carry.
//!
//! All attempts to send a command have the same serial, so that the command runs only once, however many groups it
//! reaches. There is one exception. If a group refuses the expiry time, and it is certain that no earlier attempt has
//! run, the command gets a new serial. The attempts are also numbered. When a shard answers `moved`, it remembers the
//! number of that attempt. If the key later moves back, the shard accepts only attempts with higher numbers. So a
//! delayed duplicate of the refused attempt cannot run.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use rafted_value::encoded::{decode_answer, encode_query, reply_of, send_in_forms, send_query};
use rafted_value::error::{NotHappened, QueryError, UnknownOutcome};
use rafted_value::limits::MAX_OPEN_SERIALS;
use rafted_value::requests::ClientSession;
use rafted_value::requests::RequestId;
use rafted_value::routing::{BoxFuture, GroupClient};
use rafted_value::versioned_types::wire::with_encoded;
use rafted_value::{CommandError, LogTime, Value, WireError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, debug_span};

use crate::error::KvError;
use crate::hash::KeyHash;
use crate::keyspaces::{Keyspaces, KeyspacesAnswer, KeyspacesCommand, KeyspacesQuery, KeyspacesReply};
use crate::routing::admission::{Admission, Permit};
use crate::routing::request::{TimeLimit, attempt_timeout};
use crate::routing::watches::Watches;
use crate::routing::{Route, Routing};
use crate::shard::{Attempt, Moved, ShardAnswer, ShardReply};

/// The name of the group that stores the keyspaces.
pub const KEYSPACES_GROUP: &str = "kv.keyspaces";

pub(crate) type CommandFuture<'a> = futures_util::future::BoxFuture<'a, Result<Bytes, CommandError>>;
pub(crate) type AnswerFuture = BoxFuture<Result<Bytes, QueryError>>;

/// Sends encoded requests to the groups of the fleet. This is the interface between this crate's requests and the
/// network.
pub(crate) trait Groups: Send + Sync + 'static {
    /// Searches for the group's leader for at most `search_time`, and waits for its reply until `timeout`.
    fn command<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        search_time: Duration,
        timeout: Duration,
    ) -> CommandFuture<'a>;
    fn query(&self, group: &str, query: Bytes, reading: Reading, timeout: Duration) -> AnswerFuture;
    /// Reads many groups linearizably, with one request to each node. Some groups may get no answer.
    fn query_many(&self, _queries: Vec<(Arc<str>, Bytes)>, _timeout: Duration) -> BoxFuture<Vec<Option<Bytes>>> {
        Box::pin(async { Vec::new() })
    }
    /// Whether this process knows the group, and has not learned of its removal.
    fn knows(&self, group: &str) -> bool;
    /// The current wall-clock time, from which the expiry times of commands are computed.
    fn now(&self) -> LogTime;
    /// The version number of the newest data formats that the cluster may write, as far as this process knows.
    fn forms(&self) -> u32;
    /// Returns a sender whose requests name the types of one value, so that a group with other types refuses them.
    fn typed(&self, value: TypeId, create: fn(&GroupClient) -> GroupClient) -> &dyn Groups;
}

/// The maximum number of shards that one request contacts concurrently.
pub(crate) const MAX_SHARDS_AT_ONCE: usize = 64;

async fn query_encoded(
    groups: &dyn Groups,
    mut queries: Vec<(Arc<str>, Bytes)>,
    limit: TimeLimit,
) -> Vec<Result<Bytes, QueryError>> {
    let mut answers = Vec::with_capacity(queries.len());
    if queries.len() > 1 {
        let mut together = groups.query_many(queries.clone(), limit.attempt_timeout() / 2).await.into_iter();
        queries.retain(|_| together.next().flatten().map(|answer| answers.push(Ok(answer))).is_none());
    }
    let ask = |(group, query): (Arc<str>, Bytes)| groups.query(&group, query, Reading::Latest, limit.attempt_timeout());
    answers.extend(stream::iter(queries).map(ask).buffered(MAX_SHARDS_AT_ONCE).collect::<Vec<_>>().await);
    answers
}

/// The list belongs to the task that will send it.
type Verdicts = Weak<checked_locks::Mutex<Vec<Attempt>>>;

/// Sends requests to shards. There is one per process.
pub(crate) struct Dispatcher {
    groups: Arc<dyn Groups>,
    session: ClientSession,
    pub(crate) admission: Admission,
    pub(crate) routing: Routing,
    pub(crate) watches: Watches,
    /// The verdicts of transactions that this process will soon delete, by the numbers of their keyspace and shard.
    pub(crate) verdicts: checked_locks::Mutex<BTreeMap<(u64, Option<u64>), Verdicts>>,
    /// How many requests for the table have been started. This also numbers the requests.
    refreshes: AtomicU64,
    /// The number of the last table request that was answered. The lock is held while a request is in flight. Tasks
    /// that need a table in the meantime wait for the lock, and then share a single new request.
    last_answered: Mutex<u64>,
}

/// The key that a request addresses, and the type of its value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) keyspace: &'a str,
    /// The id that the keyspace must have; `None` if any keyspace with this name will do.
    pub(crate) id: Option<u64>,
    pub(crate) type_name: &'a str,
    /// The key, for error messages; empty if the request addresses only a hash.
    pub(crate) key: &'a str,
    pub(crate) hash: KeyHash,
}

/// How a query reads a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reading {
    /// The leader answers, and the answer is linearizable.
    Latest,
    /// Like `Latest`, but the leader first waits until the answer's fingerprint (hash) differs from `known`. After
    /// `wait`, it answers even if nothing has changed.
    Changed { known: u64, wait: Duration },
    /// Any replica may answer if its data is at most this old.
    ///
    /// This is safe during a split or merge. A shard's log records which keys the shard owns. The new owner accepts
    /// commands only after the old owner has committed that it stops serving the keys. Suppose that a replica lags, and
    /// still owns a key that has moved. Its data is within the maximum age, and all commands at the new owner are even
    /// newer. So the answer may leave those commands out. A replica that no longer owns the key answers `Moved`.
    MaxAge(Duration),
}

/// Returns a function that takes the expected replies or answers apart. Any other one becomes [`Moved`].
macro_rules! unpack {
    ($($pattern:pat => $value:expr),+ $(,)?) => {
        |message| match message {
            $($pattern => Ok($value),)+
            other => Err(other.into()),
        }
    };
}
pub(crate) use unpack;

/// Converts a reply that does not hold the command's result. In practice, that is always `ShardReply::Moved`. Any other
/// such reply is treated as if the key were still moving.
impl<R> From<ShardReply<R>> for Moved {
    fn from(reply: ShardReply<R>) -> Self {
        match reply {
            ShardReply::Moved { wait, to } => Self { wait, to },
            _ => Self::WAIT,
        }
    }
}

/// Treats any unexpected answer to a query as `Moved`.
impl<A> From<ShardAnswer<A>> for Moved {
    fn from(answer: ShardAnswer<A>) -> Self {
        match answer {
            ShardAnswer::Moved { wait, to } => Self { wait, to },
            _ => Self::WAIT,
        }
    }
}

/// The pause between attempts: much shorter than an election, and much longer than a round trip.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The pause before a command that may have run is sent again to an overloaded group.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(200);
/// While a key moves, the table is requested once per this many attempts. Changes of the table are also announced to
/// the process, but an announcement may be lost.
const RETRIES_PER_REFRESH: u32 = 10;
/// The maximum number of redirects that a request follows. After that, it requests the table instead.
const MAX_REDIRECTS: u32 = 8;
/// The timeout of an attempt at a shard that may no longer exist. There are two such cases. First, the target of a
/// redirect may since have been merged into another shard. Second, this process may not know the shard's group, for
/// example because the keyspace was deleted. The timeout is short, so that the process soon requests the table, which
/// shows the merge or deletion. This matters most for a client (a process that is not a node): it learns that groups
/// were removed, but gets no announcements of new tables.
const UNSURE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// The minimum timeout for fetching the table. It matters when the deadline of the command or query is close or has
/// passed.
const LAST_REFRESH_TIMEOUT: Duration = Duration::from_millis(20);
/// A retry starts only if at least this much time is left before the deadline. With less, the retry would just time
/// out, and make the command's outcome unknown.
pub(crate) const MIN_TIME_FOR_RETRY: Duration = Duration::from_millis(5);
/// After a leader has refused a command, a retry starts only if
/// `time left >= RETRY_TIME_FACTOR * duration of the refused attempt`. After the refusal, the caller can be told for
/// certain that the command did not run. A retry with too little time might time out, and the outcome would then be
/// unknown.
const RETRY_TIME_FACTOR: u32 = 4;
/// The duration of a refused attempt is capped at this value before it is multiplied by `RETRY_TIME_FACTOR`. An attempt
/// that took longer was probably waiting for an election. The refusal shows that there is a leader now, so the retry
/// will be faster.
const MAX_REFUSAL_TIME: Duration = Duration::from_millis(100);

impl Dispatcher {
    pub(crate) fn new(groups: Arc<dyn Groups>, session: ClientSession) -> Self {
        Self {
            groups,
            session,
            admission: Admission::default(),
            routing: Routing::default(),
            watches: Watches::default(),
            verdicts: Default::default(),
            refreshes: 0.into(),
            last_answered: 0.into(),
        }
    }

    /// See [`Groups::forms`].
    pub(crate) fn forms(&self) -> u32 {
        self.groups.forms()
    }

    /// Returns the wall-clock time, and a number that no other call returns in any process.
    pub(crate) async fn unique_id(&self, limit: TimeLimit) -> Result<(LogTime, u128), NotHappened> {
        Ok((self.groups.now(), self.open_serial(KEYSPACES_GROUP, limit).await?.id().number()))
    }

    fn groups_of<V: Value>(&self) -> &dyn Groups {
        self.groups.typed(TypeId::of::<V>(), GroupClient::typed::<V>)
    }

    /// Runs a command on a key. Despite retries, the command runs at most once. `read` extracts the result from the
    /// reply, or returns `Moved` if the shard does not own the key. If commands have to wait for the shard, their
    /// accounts take turns. A command without an account never waits.
    ///
    /// Thousands of these futures exist at once. To keep each of them small, this method boxes the inner futures that
    /// it rarely needs.
    pub(crate) async fn command<V: Value, T>(
        &self,
        target: Target<'_>,
        account: Option<&str>,
        command: &V::Command,
        limit: TimeLimit,
        read: impl Fn(V::Reply) -> Result<T, Moved>,
    ) -> Result<T, KvError> {
        let mut route = self.route_to(target, limit).await?;
        let mut permit = None;
        if let Some(account) = account {
            let bytes = with_encoded(command, <[u8]>::len).map_err(malformed)?;
            let admission = self.admission.of_key(target.keyspace, target.key);
            permit = Some(admission.admit(group_of(&route, target), (account, target.hash), bytes, limit).await?);
        }
        if permit.as_ref().is_some_and(|permit| permit.has_waited) {
            route = self.route_to(target, limit).await?;
        }
        let outcome = self.send_command::<V, T>(route, &target, command, &limit, read).await;
        if let Some(permit) = permit {
            permit.finish_with(&outcome);
        }
        outcome
    }

    /// Waits until a command of `bytes` bytes may be sent to the shard of `target`.
    pub(crate) async fn admit(
        &self,
        target: Target<'_>,
        (account, is_bulk): (&str, bool),
        bytes: usize,
        limit: TimeLimit,
    ) -> Result<Permit, KvError> {
        let route = self.route_to(target, limit).await?;
        let admission = self.admission.of_key(target.keyspace, target.key);
        Ok(admission.admit_as(is_bulk, group_of(&route, target), (account, target.hash), bytes, limit).await?)
    }

    /// Sends a command that was admitted, and retries it until its outcome is known. The arguments are references, to
    /// keep the future small.
    async fn send_command<V: Value, T>(
        &self,
        mut route: Arc<Route>,
        target: &Target<'_>,
        command: &V::Command,
        limit: &TimeLimit,
        read: impl Fn(V::Reply) -> Result<T, Moved>,
    ) -> Result<T, KvError> {
        let mut attempts = Attempts::new(self, *target, *limit);
        let mut open = self.open_serial(group_of(&route, *target), *limit).await?;
        while let Some((group, attempt_timeout)) = attempts.next(&route) {
            let id = open.id().with_attempt(attempts.started);
            let mut moved = None;
            let started = Instant::now();
            let send = |bytes| self.groups_of::<V>().command(&group, bytes, attempt_timeout, limit.left());
            // This future is large. Pin it before it is wrapped, so that it is not copied.
            let sending = pin!(send_in_forms::<V, _>(self.groups.forms(), command, Some(id), target.hash.0, send));
            let outcome =
                sending.instrument(debug_span!("command of a group", %group, attempt = attempts.started)).await;
            match outcome.inspect_err(|error| self.session.learn_time(&group, error, self.groups.now())) {
                Ok(reply) => match read(reply_of::<V>(&reply)?) {
                    Ok(done) => return Ok(done),
                    Err(elsewhere) => moved = Some(elsewhere),
                },
                Err(CommandError::Failed(message)) => return Err(KvError::Failed(message)),
                // The group refused the command's expiry time. The error contains the group's log time, and the session
                // has just stored that time. So retry with a new serial, whose expiry time is computed from the stored
                // time.
                Err(error) if attempts.may_have_run.is_none() && open.is_mistimed(&error) => {
                    // A process can use only a limited number of serials at a time, so release this one first.
                    // Otherwise, requests could deadlock: each would hold one serial and wait for a second.
                    drop(open);
                    open = self.open_serial(&group, *limit).await?;
                    // Retry at the same group, because the new expiry time is based on its log time. Another group's
                    // log time may differ.
                    continue;
                }
                Err(CommandError::Unknown(reason @ (UnknownOutcome::Expired { .. } | UnknownOutcome::ReplyGone))) => {
                    return Err(reason.into());
                }
                Err(CommandError::Unknown(reason)) => attempts.may_have_run = Some(reason),
                // The refusal says nothing about the earlier attempt, so only a retry can find the outcome.
                Err(CommandError::NotHappened(NotHappened::Overloaded { .. })) if attempts.may_have_run.is_some() => {
                    Box::pin(limit.pause(OVERLOAD_PAUSE)).await;
                }
                Err(CommandError::NotHappened(reason)) if reason.is_held() && attempts.may_have_run.is_none() => {
                    return Err(reason.into());
                }
                Err(CommandError::NotHappened(reason)) if is_transient(&reason) => {
                    attempts.record_refusal(reason, started.elapsed());
                }
                Err(CommandError::NotHappened(reason)) => return Err(attempts.refused(reason.into())),
            }
            route = Box::pin(attempts.next_route(&route, moved)).await?;
        }
        Err(attempts.timed_out())
    }

    /// Reads a key linearizably.
    pub(crate) async fn query<V: Value, T>(
        &self,
        target: Target<'_>,
        query: &V::Query,
        limit: TimeLimit,
        read: impl Fn(V::Answer) -> Result<T, Moved>,
    ) -> Result<T, KvError> {
        Ok(self.query_by::<V, T>(target, query, Reading::Latest, limit, read).await?.0)
    }

    /// Reads a key as `reading` says, and also returns the encoded answer.
    pub(crate) async fn query_by<V: Value, T>(
        &self,
        target: Target<'_>,
        query: &V::Query,
        mut reading: Reading,
        limit: TimeLimit,
        read: impl Fn(V::Answer) -> Result<T, Moved>,
    ) -> Result<(T, Bytes), KvError> {
        let mut attempts = Attempts::new(self, target, limit);
        let mut route = self.route_to(target, limit).await?;
        let bytes = encode_query::<V>(query).map_err(malformed)?;
        while let Some((group, attempt_timeout)) = attempts.next(&route) {
            let mut moved = None;
            let asked = self.groups_of::<V>().query(&group, bytes.clone(), reading, attempt_timeout);
            // Send any retry to the leader. A replica that lags would only give the same answer again.
            if let Reading::MaxAge(_) = reading {
                reading = Reading::Latest;
            }
            match asked.instrument(debug_span!("query of a group", %group, attempt = attempts.started)).await {
                Ok(answer) => match read(decode_answer::<V>(&answer).map_err(malformed)?) {
                    Ok(done) => return Ok((done, answer)),
                    Err(elsewhere) => moved = Some(elsewhere),
                },
                Err(QueryError::Failed(message)) => return Err(KvError::Failed(message)),
                Err(QueryError::NotHappened(reason)) if is_transient(&reason) => attempts.refusal = Some(reason),
                Err(QueryError::NotHappened(reason)) => return Err(reason.into()),
            }
            route = Box::pin(attempts.next_route(&route, moved)).await?;
        }
        Err(attempts.timed_out())
    }

    /// Runs a command in a group. Despite retries, the command runs at most once.
    pub(crate) async fn command_group<V: Value>(
        &self,
        group: &str,
        command: &V::Command,
        timeout: Duration,
    ) -> Result<V::Reply, CommandError> {
        let send = |id, left| {
            let send = move |bytes| self.groups_of::<V>().command(group, bytes, left, left);
            send_in_forms::<V, _>(self.groups.forms(), command, Some(id), 0, send)
        };
        reply_of::<V>(&self.session.run(group, None, timeout, || self.groups.now(), send).await?)
    }

    /// Reads a group linearizably.
    pub(crate) async fn query_group<V: Value>(
        &self,
        group: &str,
        query: &V::Query,
        timeout: Duration,
    ) -> Result<V::Answer, QueryError> {
        send_query::<V, _>(query, |query| self.groups_of::<V>().query(group, query, Reading::Latest, timeout)).await
    }

    /// Reads groups linearizably, and returns their answers in any order. The groups that their nodes do not answer
    /// for together are asked one by one.
    pub(crate) async fn query_groups<V: Value>(
        &self,
        queries: Vec<(Arc<str>, V::Query)>,
        limit: TimeLimit,
    ) -> Vec<Result<V::Answer, QueryError>> {
        let malformed = |error: WireError| QueryError::from(NotHappened::Malformed(error.to_string()));
        let encoded = queries.into_iter().map(|(group, query)| Ok((group, encode_query::<V>(&query)?)));
        let answers = match encoded.collect() {
            Ok(encoded) => query_encoded(self.groups_of::<V>(), encoded, limit).await,
            Err(error) => vec![Err(malformed(error))],
        };
        answers.into_iter().map(|answer| decode_answer::<V>(&answer?).map_err(malformed)).collect()
    }

    /// Runs a command in the `keyspaces` group. Despite retries, the command runs at most once.
    pub(crate) async fn command_keyspaces(
        &self,
        command: &KeyspacesCommand,
        timeout: Duration,
    ) -> Result<KeyspacesReply, CommandError> {
        self.command_group::<Keyspaces>(KEYSPACES_GROUP, command, timeout).await
    }

    /// Whether all shards of a deleted keyspace have stopped serving.
    pub(crate) async fn is_closed(&self, keyspace: u64, limit: TimeLimit) -> Result<bool, QueryError> {
        let query = KeyspacesQuery::IsClosed { id: keyspace };
        let answer = self.query_group::<Keyspaces>(KEYSPACES_GROUP, &query, limit.left()).await?;
        Ok(matches!(answer, KeyspacesAnswer::Closed(true)))
    }

    /// Waits until the keyspace with this name serves, and returns its route. The table may lack a recently created
    /// keyspace, or may still list an earlier keyspace with the same name. So if the name is missing or its value type
    /// is not `type_name`, this method requests a new table before it returns an error.
    pub(crate) async fn route(&self, keyspace: &str, type_name: &str, limit: TimeLimit) -> Result<Arc<Route>, KvError> {
        let mut route = self.routing.get(keyspace);
        let mut has_refreshed = false;
        loop {
            match route {
                Some(route) if route.type_name != type_name && !has_refreshed => {}
                Some(route) if route.type_name != type_name => {
                    return Err(KvError::WrongType {
                        keyspace: keyspace.to_owned(),
                        type_name: route.type_name.clone(),
                        expected: type_name.to_owned(),
                    });
                }
                Some(route) if route.is_serving => return Ok(route),
                Some(_) if limit.is_over() => {
                    return Err(KvError::NotServing { keyspace: keyspace.to_owned(), waited: limit.timeout });
                }
                Some(_) => limit.pause(RETRY_PAUSE).await,
                None => {}
            }
            self.refresh(limit).await?;
            has_refreshed = true;
            route = self.routing.get(keyspace);
            if route.is_none() {
                return Err(KvError::KeyspaceNotFound { name: keyspace.to_owned() });
            }
        }
    }

    /// Like `route`, but also checks the keyspace's id if `target` specifies one.
    async fn route_to(&self, target: Target<'_>, limit: TimeLimit) -> Result<Arc<Route>, KvError> {
        let route = match self.routing.get(target.keyspace) {
            Some(route) if route.is_serving && route.type_name == target.type_name => route,
            _ => Box::pin(self.route(target.keyspace, target.type_name, limit)).await?,
        };
        if target.id.is_some_and(|id| id != route.id) {
            return Err(KvError::KeyspaceNotFound { name: target.keyspace.to_owned() });
        }
        Ok(route)
    }

    /// Requests the table, or shares the answer to another task's request. Another task's request is shared only if it
    /// was sent during this call. An earlier request may return an outdated table.
    pub(crate) async fn refresh(&self, limit: TimeLimit) -> Result<(), QueryError> {
        let no_leader = || NotHappened::NoLeader { group: KEYSPACES_GROUP.to_owned(), waited: limit.timeout };
        let seen = self.refreshes.load(Ordering::Acquire);
        let mut last_answered = timeout_at(limit.deadline, self.last_answered.lock()).await.map_err(|_| no_leader())?;
        if *last_answered > seen {
            return Ok(());
        }
        let number = self.refreshes.fetch_add(1, Ordering::AcqRel) + 1;
        let query = KeyspacesQuery::Since { revision: self.routing.revision() };
        let answer = self.query_group::<Keyspaces>(KEYSPACES_GROUP, &query, limit.left()).await?;
        if let KeyspacesAnswer::Table(table) = answer {
            self.routing.install(table);
        }
        *last_answered = number;
        Ok(())
    }

    /// Allocates a serial whose expiry time is based on the group's log time. Waits while too many serials are in use.
    async fn open_serial(&self, group: &str, limit: TimeLimit) -> Result<RequestId, NotHappened> {
        let (now, left) = (self.groups.now(), limit.left());
        if let Some(open) = self.session.try_open_for(group, now, left) {
            return Ok(open);
        }
        let open = Box::pin(timeout_at(limit.deadline, self.session.open_for(group, now, left))).await;
        open.map_err(|_| NotHappened::Overloaded { group: "(any)".into(), queued: MAX_OPEN_SERIALS })
    }
}

/// The attempts of one request.
struct Attempts<'a> {
    dispatcher: &'a Dispatcher,
    target: Target<'a>,
    limit: TimeLimit,
    /// Set if an earlier attempt may have run: the reason why its outcome is unknown.
    may_have_run: Option<UnknownOutcome>,
    /// Why the last attempt did not run. Set only for refusals that are worth a retry.
    refusal: Option<NotHappened>,
    /// The minimum time that must be left for a retry after `refusal`.
    min_time_left: Duration,
    /// How often a shard has answered `Moved`.
    moved: u32,
    redirects: u32,
    /// Whether the request follows a redirect instead of the table.
    is_redirected: bool,
    /// The number of attempts that have begun.
    started: u32,
}

impl<'a> Attempts<'a> {
    fn new(dispatcher: &'a Dispatcher, target: Target<'a>, limit: TimeLimit) -> Self {
        Self {
            dispatcher,
            target,
            limit,
            may_have_run: None,
            refusal: None,
            min_time_left: MIN_TIME_FOR_RETRY,
            moved: 0,
            redirects: 0,
            is_redirected: false,
            started: 0,
        }
    }

    /// Returns the group for the next attempt, and the attempt's timeout; `None` at the deadline.
    fn next(&mut self, route: &Route) -> Option<(Arc<str>, Duration)> {
        let shard = route.shard(self.target.hash)?;
        let (left, is_first) = (self.limit.left(), self.started == 0);
        self.started = self.started.saturating_add(1);
        let is_refused = self.refusal.is_some() && self.may_have_run.is_none();
        let min_time_left = if is_refused { self.min_time_left } else { MIN_TIME_FOR_RETRY };
        let is_over = left.is_zero() || (!is_first && left < min_time_left);
        let is_unsure = self.is_redirected || !self.dispatcher.groups.knows(&shard.group);
        let timeout = attempt_timeout(left);
        let timeout = if is_unsure { timeout.min(UNSURE_ATTEMPT_TIMEOUT) } else { timeout };
        (!is_over).then(|| (shard.group.clone(), timeout))
    }

    /// Records that a command did not run, and how long the refused attempt took.
    fn record_refusal(&mut self, reason: NotHappened, took: Duration) {
        let is_answer = !matches!(reason, NotHappened::NoLeader { .. });
        let took = if is_answer { took.min(MAX_REFUSAL_TIME) } else { Duration::ZERO };
        self.min_time_left = MIN_TIME_FOR_RETRY.max(took * RETRY_TIME_FACTOR);
        self.refusal = Some(reason);
    }

    /// Returns the route for the next attempt. The route comes from the shard's redirect, from this process's table, or
    /// from a newly requested table. If the new table does not arrive in time, returns the old route.
    async fn next_route(&mut self, route: &Arc<Route>, moved: Option<Moved>) -> Result<Arc<Route>, KvError> {
        let Target { keyspace, hash, .. } = self.target;
        let routing = &self.dispatcher.routing;
        if moved.is_some() {
            self.moved += 1;
            self.refusal = None;
        }
        if let Some(to) = moved.and_then(|moved| moved.to)
            && self.redirects < MAX_REDIRECTS
            && let Some(known) = routing.redirect(route, hash, to)
        {
            self.redirects += 1;
            self.is_redirected = true;
            return Ok(known);
        }
        self.is_redirected = false;
        let wait = moved.is_none_or(|moved| moved.wait);
        if wait {
            self.limit.pause(RETRY_PAUSE).await;
        }
        if moved.is_some_and(|moved| moved.wait)
            && !self.moved.is_multiple_of(RETRIES_PER_REFRESH)
            && let Some(known) = routing.get(keyspace).filter(|known| known.id == route.id)
        {
            return Ok(known);
        }
        // Fetch the table even after the deadline. Otherwise the caller's next command or query would fail because of
        // the same stale table.
        let refresh_limit = TimeLimit::new(self.limit.attempt_timeout().max(LAST_REFRESH_TIMEOUT));
        if self.dispatcher.refresh(refresh_limit).await.is_err() {
            if !wait {
                self.limit.pause(RETRY_PAUSE).await;
            }
            return Ok(route.clone());
        }
        let found = self.dispatcher.route_to(self.target, self.limit).await.map_err(|error| self.refused(error))?;
        if found.id != route.id && self.may_have_run.is_some() {
            // Do not retry. The command may have run in the deleted keyspace, and a key of the same name in the new
            // keyspace is a different key.
            return Err(UnknownOutcome::Interrupted(format!("{keyspace} was deleted and created again")).into());
        }
        let group = |route: &Route| route.shard(hash).map(|shard| shard.group.clone());
        if !wait && group(&found) == group(route) {
            // Pause before the retry: the shard no longer owns the key, but the table does not name the new owner yet.
            self.limit.pause(RETRY_PAUSE).await;
        }
        Ok(found)
    }

    /// Returns an unknown outcome if any attempt may have run the command. Otherwise returns `error`.
    fn refused(&self, error: KvError) -> KvError {
        self.may_have_run.clone().map_or(error, KvError::Unknown)
    }

    fn timed_out(&self) -> KvError {
        let Target { keyspace, key, .. } = self.target;
        let waited = self.limit.timeout;
        match (&self.may_have_run, &self.refusal) {
            (Some(_), _) => UnknownOutcome::Timeout(waited).into(),
            (None, Some(reason)) if !matches!(reason, NotHappened::NoLeader { .. }) => reason.clone().into(),
            (None, _) if self.moved > 0 => {
                KvError::Moving { keyspace: keyspace.to_owned(), key: key.to_owned(), waited }
            }
            (None, _) => {
                NotHappened::NoLeader { group: format!("of key {key:?} in keyspace {keyspace}"), waited }.into()
            }
        }
    }
}

fn group_of<'a>(route: &'a Route, target: Target<'_>) -> &'a str {
    route.shard(target.hash).map_or(KEYSPACES_GROUP, |shard| &*shard.group)
}

/// Whether to retry after this refusal. An overloaded group is not retried, because that would only add load.
fn is_transient(reason: &NotHappened) -> bool {
    reason.is_retryable() && !matches!(reason, NotHappened::Overloaded { .. })
}

fn malformed(error: WireError) -> NotHappened {
    NotHappened::Malformed(error.to_string())
}

#[cfg(test)]
mod tests;
