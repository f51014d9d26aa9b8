//! Follows the answer to a query, with long polls at the group's leader (`replica/queries.rs`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::task::JoinSet;

use super::caller::Caller;
use super::{DEFAULT_TIMEOUT, Replica};
use crate::client::GroupClient;
use crate::error::{NotHappened, QueryError};
use crate::replica::answer_fingerprint;
use crate::sessions::encoding::{decode_answer, encode_query};
use crate::transport::BoxFuture;
use crate::value::Value;
use crate::value::wire::WireError;

/// How long the leader holds one poll. This bounds the time for which a dropped watch counts towards the leader's
/// limit, and the time that a watch spends on a silent leader.
const POLL_WAIT: Duration = Duration::from_secs(5);
/// The pause after a poll that brought no new answer. Such a poll may return immediately: after a refusal, or if equal
/// answers have different encodings, as hash maps do.
const REPEAT_PAUSE: Duration = Duration::from_millis(100);

/// The changing answer to a query. [`Replica::watch`] and [`ValueClient::watch`](crate::ValueClient::watch) create it.
pub struct Watch<V: Value> {
    query: V::Query,
    polls: Polls,
}

/// The part of a watch that does not depend on the value's types.
struct Polls {
    group: Arc<str>,
    connect: Arc<dyn Fn() -> BoxFuture<Result<GroupClient, NotHappened>> + Send + Sync>,
    /// The last answer.
    known: Option<Bytes>,
    must_pause: bool,
    /// Whether the previous poll's result was dropped as outdated. The next one is kept, so that a caller that cancels
    /// often still gets answers.
    has_dropped: bool,
    /// At most one poll. It outlives a cancelled call, so that the next call does not add a second poll at the leader.
    running: JoinSet<Result<Bytes, QueryError>>,
}

impl<V: Value> Replica<V> {
    /// Follows the answer to a query, on any member. Like a clone of this handle, the watch keeps the replica running.
    pub fn watch(&self, query: V::Query) -> Watch<V> {
        Watch::new(self.caller(), query)
    }
}

impl<V: Value> Watch<V> {
    pub(super) fn new(caller: Caller, query: V::Query) -> Self {
        let group = caller.group().to_owned();
        Self::of_group(&group, query, move || Box::pin(std::future::ready(caller.client().cloned())))
    }

    /// Makes a watch that calls `connect` before each poll.
    #[doc(hidden)]
    pub fn of_group(
        group: &str,
        query: V::Query,
        connect: impl Fn() -> BoxFuture<Result<GroupClient, NotHappened>> + Send + Sync + 'static,
    ) -> Self {
        let (group, connect, running) = (group.into(), Arc::new(connect), JoinSet::new());
        Self { query, polls: Polls { group, connect, known: None, must_pause: false, has_dropped: false, running } }
    }

    /// Returns the results of [`Watch::next`] as a stream. The stream never ends, not even after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<V::Answer, QueryError>>
    where
        V::Answer: PartialEq,
    {
        stream::unfold(self, async |mut watch| Some((watch.next().await, watch))).boxed()
    }

    /// Returns the current answer at the first call. Each later call waits until the answer differs from the last one.
    ///
    /// Answers never go back in time, even if the leader changes. Nothing is queued for a slow caller: it skips the
    /// answers in between, and gets the latest. This method is cancel-safe, so you can use it in `select!`. After
    /// several cancelled calls, an older answer may come before the latest.
    ///
    /// # Errors
    /// Like a query: for example, if no leader can be reached for 5 to 10 s. To continue, call this method again.
    pub async fn next(&mut self) -> Result<V::Answer, QueryError>
    where
        V::Answer: PartialEq,
    {
        let malformed = |error: WireError| NotHappened::Malformed(error.to_string());
        let query = encode_query::<V>(&self.query).map_err(malformed)?;
        if !self.polls.has_dropped && self.polls.running.try_join_next().is_some() {
            (self.polls.has_dropped, self.polls.must_pause) = (true, false);
        }
        loop {
            self.polls.start(query.clone());
            let Some(polled) = self.polls.running.join_next().await else { continue };
            self.polls.has_dropped = false;
            let bytes = polled.map_err(|error| NotHappened::stopped(&self.polls.group, error))??;
            let answer = decode_answer::<V>(&bytes).map_err(malformed)?;
            let is_same = |known: Bytes| known == bytes || decode_answer::<V>(&known).is_ok_and(|old| old == answer);
            if !self.polls.known.replace(bytes.clone()).is_some_and(is_same) {
                self.polls.must_pause = false;
                return Ok(answer);
            }
        }
    }
}

impl Polls {
    /// Starts a poll, unless one is running.
    fn start(&mut self, query: Bytes) {
        if !self.running.is_empty() {
            return;
        }
        let (group, connect, known) =
            (self.group.clone(), self.connect.clone(), self.known.as_deref().map(answer_fingerprint));
        let must_pause = std::mem::replace(&mut self.must_pause, true);
        self.running.spawn(async move {
            if must_pause {
                tokio::time::sleep(REPEAT_PAUSE).await;
            }
            let (client, group) = (connect().await?, &*group);
            match known {
                Some(known) => client.query_changed(group, query, known, POLL_WAIT, DEFAULT_TIMEOUT).await,
                None => client.query(group, query, DEFAULT_TIMEOUT).await,
            }
        });
    }
}

impl<V: Value> std::fmt::Debug for Watch<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("group", &self.polls.group).finish_non_exhaustive()
    }
}
