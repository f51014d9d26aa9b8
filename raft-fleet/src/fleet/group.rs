//! Two handles to groups. `Group` addresses a group by its name, from any node or client. `LedReplica` accesses the
//! local replica of a group that this node leads.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Subscription;
use rafted_value::encoded::{reply_of, send_query, send_readable};
use rafted_value::error::ExportError;
use rafted_value::error::{NotHappened, QueryError};
use rafted_value::hosting::ProposeError;
use rafted_value::requests::{IdempotencyKey, Watch};
use rafted_value::routing::GroupClient;
use rafted_value::{CommandError, Context, LogTime, Role, Value, awaited};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use crate::replicas::Hosted;
use crate::routing::group_access::Access;

/// A handle to a group that replicates a value of type `V`. Clones are cheap.
///
/// If the group's commands or queries have other types than those of `V`, they fail with `NotHappened::Malformed`.
pub struct Group<V> {
    access: Arc<Access>,
    client: Arc<GroupClient>,
    name: Arc<str>,
    value: PhantomData<fn() -> V>,
}

impl<V: Value> Group<V> {
    pub(crate) fn new(access: Arc<Access>, name: &str) -> Self {
        Self { client: Arc::new(access.client.typed::<V>()), access, name: name.into(), value: PhantomData }
    }

    /// The group's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Writes the value to `out`, and returns the number of bytes. [`import_group`](crate::Fleet::import_group)
    /// restores it.
    ///
    /// The export has the value of one moment, with every command that was acknowledged before this call. Commands
    /// wait only while the leader clones the value. `out` is flushed; if it is a file, sync it afterwards.
    pub async fn export(&self, mut out: impl AsyncWrite + Unpin + Send) -> Result<u64, ExportError> {
        self.access.find(&self.name, rafted_value::deadline_in(self.access.request_timeout)).await?;
        self.client.export(&self.name, &mut out).await
    }

    /// Sends a command to the group's leader, which runs it once. The reply comes when the command is durable on a
    /// majority of the replicas. If the group holds an election meanwhile, the reply comes later, but the command does
    /// not fail for that reason. You can await the returned value directly, or first set options on it, such as a
    /// timeout.
    pub fn command(&self, command: V::Command) -> GroupCommand<V> {
        let timeout = self.access.request_timeout;
        GroupCommand { group: self.clone(), command, timeout, key: None, key_hash: 0 }
    }

    /// Sends a linearizable query. You can await the returned value directly, or first set a timeout on it.
    pub fn query(&self, query: V::Query) -> GroupQuery<V> {
        GroupQuery { group: self.clone(), query, timeout: self.access.request_timeout, max_age: Duration::ZERO }
    }

    /// Follows the answer to a query: [`Watch::next`] returns it whenever it has changed.
    pub fn watch(&self, query: V::Query) -> Watch<V> {
        let group = self.clone();
        let connect = |Self { access, client, name, .. }| async move {
            access.find(&name, rafted_value::deadline_in(access.request_timeout)).await?;
            Ok(GroupClient::clone(&client))
        };
        Watch::of_group(&self.name, query, move || Box::pin(connect(group.clone())))
    }
}

impl<V> Clone for Group<V> {
    fn clone(&self) -> Self {
        Self { access: self.access.clone(), client: self.client.clone(), name: self.name.clone(), value: PhantomData }
    }
}

impl<V> fmt::Debug for Group<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({})", self.name)
    }
}

/// A command for a group, which is sent when it is awaited.
pub struct GroupCommand<V: Value> {
    group: Group<V>,
    command: V::Command,
    timeout: Duration,
    key: Option<IdempotencyKey>,
    key_hash: u32,
}

impl<V: Value> GroupCommand<V> {
    /// Sets how long the command may take, retries included.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Names the command, such as `order-4711`, so that it runs once, whichever node or client sends it again within an
    /// hour. A retry gets the first reply. [`IdempotencyKey`] has the limits, and the other kinds of names. If you
    /// divide keys among groups, the command runs once even after its key has moved to another group (see `key_hash`).
    pub fn run_once(self, key: impl Into<IdempotencyKey>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Sets the hash of the key that the command affects. This matters if your keys can move between groups. A group
    /// keeps a record of each command to detect retries. When a key moves, the hash identifies the records that must
    /// move with it.
    pub fn key_hash(self, key_hash: u32) -> Self {
        Self { key_hash, ..self }
    }

    async fn run(self) -> Result<V::Reply, CommandError> {
        let access = &self.group.access;
        let deadline = rafted_value::deadline_in(self.timeout);
        access.find(&self.group.name, deadline).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        let id = self.key.as_ref().map(|key| key.id(access.clock.wall())).transpose()?;
        let how = (id, self.key_hash);
        access.command::<V>((&*self.group.client, &access.session), &self.group.name, &self.command, how, left).await
    }
}

awaited!(GroupCommand<V: Value> => Result<V::Reply, CommandError>);

/// A query of a group, which is sent when it is awaited.
pub struct GroupQuery<V: Value> {
    group: Group<V>,
    query: V::Query,
    timeout: Duration,
    max_age: Duration,
}

impl<V: Value> GroupQuery<V> {
    /// Sets how long the query may take, retries included.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Lets any replica answer whose value is at most `max_age` old. Zero, the default, means a linearizable query.
    pub fn max_age(self, max_age: Duration) -> Self {
        Self { max_age, ..self }
    }

    async fn run(self) -> Result<V::Answer, QueryError> {
        let access = &self.group.access;
        let deadline = rafted_value::deadline_in(self.timeout);
        access.find(&self.group.name, deadline).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        let (client, name, max_age) = (&*self.group.client, &self.group.name, self.max_age);
        if max_age.is_zero() {
            send_query::<V, _>(&self.query, |query| client.query(name, query, left)).await
        } else {
            send_query::<V, _>(&self.query, |query| client.query_with_staleness(name, query, max_age, left)).await
        }
    }
}

awaited!(GroupQuery<V: Value> => Result<V::Answer, QueryError>);

/// The local replica of a group that this node leads, or led a moment ago. Use it for work that only the leader should
/// do, such as checking deadlines and sending reports.
pub struct LedReplica<V> {
    hosted: Hosted,
    timeout: Duration,
    value: PhantomData<fn() -> V>,
}

impl<V: Value> LedReplica<V> {
    pub(crate) fn new(hosted: Hosted, timeout: Duration) -> Self {
        Self { hosted, timeout, value: PhantomData }
    }

    /// The group's name.
    pub fn name(&self) -> &str {
        self.hosted.group()
    }

    /// Whether this node still leads the group, as far as it knows.
    pub fn leads(&self) -> bool {
        self.hosted.replica.status().role == Role::Leader
    }

    /// The group's log time or this node's clock, whichever is later. The *log time* is the group's own clock. It
    /// follows the timestamps in the group's log, and never goes back.
    ///
    /// The result is the highest timestamp that a command could get now, so use it to decide whether a deadline may
    /// have passed. This node's clock alone is not enough for that, because it may be behind the log time.
    pub fn latest_log_time(&self) -> LogTime {
        self.hosted.replica.latest_log_time()
    }

    /// The processor time that this node has spent on the group's commands and linearizable queries since the local
    /// replica was last started.
    pub fn processor_time(&self) -> Duration {
        self.hosted.replica.processor_time()
    }

    /// A subscription that is notified whenever this node has applied more of the group's log. It is closed when the
    /// replica has stopped.
    pub fn applied(&self) -> Subscription<u64> {
        self.hosted.replica.applied()
    }

    /// Sets a critical problem of the group, or clears it with `None`. [`Fleet::health`](crate::Fleet::health) shows it
    /// while this node leads the group.
    pub fn report(&self, code: &'static str, message: Option<String>) {
        self.hosted.replica.report(code, message);
    }

    /// Calls `read` with the local replica's value, which may lag behind the committed log. Returns `None` if the
    /// group's value is not of type `V`. Commands are blocked while `read` runs, so keep it short.
    pub fn read<T>(&self, read: impl FnOnce(&V, &Context<'_>) -> T) -> Option<T> {
        self.hosted.replica.read_local(read)
    }

    /// Answers a query from the local replica's value, which may lag behind the committed log.
    pub async fn query_local(&self, query: V::Query) -> Result<V::Answer, QueryError> {
        send_query::<V, _>(&query, |query| self.hosted.replica.read_any(query)).await
    }

    /// Proposes a command without a client session, so duplicates are not detected. If you propose it again, it may run
    /// twice. Use this only for idempotent commands.
    pub async fn propose(&self, command: V::Command) -> Result<V::Reply, CommandError> {
        self.hosted.replica.check_commands_of::<V>()?;
        let propose = async |bytes| match self.hosted.replica.propose(bytes, self.timeout).await {
            Ok(reply) => Ok(reply),
            Err(ProposeError::NotLeader { .. }) => {
                let (group, reason) = (self.name().to_owned(), "this node no longer leads the group".to_owned());
                Err(NotHappened::Stopped { group, reason }.into())
            }
            Err(ProposeError::Command(error)) => Err(error),
        };
        reply_of::<V>(&send_readable::<V, _>(&command, None, 0, propose).await?)
    }
}

impl<V> Clone for LedReplica<V> {
    fn clone(&self) -> Self {
        Self { hosted: self.hosted.clone(), timeout: self.timeout, value: PhantomData }
    }
}

impl<V> fmt::Debug for LedReplica<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LedReplica({})", self.hosted.group())
    }
}
