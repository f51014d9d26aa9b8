//! A replicated value in one standalone group, which manages its own members. Any member accepts commands and queries.

mod export;
mod members;
mod config_change;
mod ready;
mod health;
pub(crate) mod value_client;
pub(crate) mod watch;
mod caller;
mod remote_route;
mod route;
pub(crate) mod maintenance;
pub(crate) mod rejoin;
pub(crate) mod bootstrap;
pub(crate) mod local_member;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Endpoint, NodeName};
use checked_locks::Mutex;
use tokio::task::JoinSet;

use self::caller::Caller;
pub use self::config_change::ConfigRequest;
pub use self::members::{DEFAULT_MEMBERSHIP_TIMEOUT, MembershipRequest};
use self::route::MemberRoute;
use crate::awaited;
use crate::client::{GroupClient, Route};
use crate::clock::Clock;
use crate::config::GroupConfig;
use crate::error::{CommandError, NotHappened, QueryError, StartError};
use crate::forms::Forms;
use crate::membership::rollback_check::InitialPeers;
use crate::quic::{QuicTransport, serve};
use crate::replica::{RejoinState, ReplicaSpec, UntypedReplica};
use crate::rpc::ClusterTag;
use crate::runtime;
use crate::sessions::client_session::{ClientSession, MAX_OPEN_SERIALS, RequestId};
use crate::sessions::command_envelope::CommandId;
use crate::sessions::encoding::{reply_of, send_query};
use crate::sessions::idempotency_key::IdempotencyKey;
use crate::standalone::bootstrap::{Formation, JoinMode, discover_incarnation};
use crate::standalone::local_member::LocalMember;
use crate::standalone::rejoin::RollbackCheck;
use crate::status::{Member, Role, Status};
use crate::storage::store::Store;
use crate::transport::Transport;
use crate::value::Value;
use crate::value::erased_value::ValueFactory;
use crate::value::hook::{self, AnyHook, LeaderHook};

/// How long a command or query may take by default.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a joining node waits, on its first start, for the members to report the group's *incarnation*. The
/// incarnation counts how often the group was recovered after losing its majority.
const JOINING_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces `JOINING_TIMEOUT` on two kinds of nodes: the group's initial members, and nodes that wait for a member to
/// add them. This timeout is short, because the other members may be new, too, and may not be running yet.
const FOUNDING_TIMEOUT: Duration = Duration::from_millis(300);

/// A handle to this node's replica of a replicated value. Commands and queries find the group's leader automatically.
/// Clones share the replica. The replica stops with [`Replica::shutdown`], or when the last clone is dropped.
pub struct Replica<V> {
    inner: Arc<Inner>,
    value: PhantomData<fn() -> V>,
}

struct Inner {
    group: String,
    member: LocalMember,
    session: ClientSession,
    clock: Arc<dyn Clock>,
    forms: Forms,
    /// The background tasks. They serve the other members' requests, make this replica a member, and maintain its
    /// membership.
    tasks: Mutex<JoinSet<()>>,
}

/// The settings with which a replica starts. [`Replica::builder`] creates it.
pub struct ReplicaBuilder<V> {
    group: String,
    join_mode: JoinChoice,
    /// The first members of a new group, or the members through which the replica joins an existing group.
    members: BTreeMap<String, SocketAddr>,
    initiator: Option<String>,
    address: Option<SocketAddr>,
    config: GroupConfig,
    environment: Option<Arc<dyn std::any::Any + Send + Sync>>,
    hook: Option<Arc<dyn AnyHook>>,
    forms: Forms,
    value: PhantomData<fn() -> V>,
}

/// How the replica becomes a member. This depends on which of the builder's methods were called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JoinChoice {
    NotChosen,
    Founding,
    Joining,
    Waiting,
    /// The calls contradict each other.
    Contradictory,
}

impl<V: Value> Replica<V> {
    /// Returns a builder for a replica of the group `group`. To create a new group, give each of its initial nodes the
    /// same list of [members]. Later nodes [join] the group, or wait until they are [added].
    ///
    /// [members]: ReplicaBuilder::member
    /// [join]: ReplicaBuilder::join_through
    /// [added]: ReplicaBuilder::wait_to_be_added
    pub fn builder(group: &str) -> ReplicaBuilder<V> {
        ReplicaBuilder {
            group: group.to_owned(),
            join_mode: JoinChoice::NotChosen,
            address: None,
            members: BTreeMap::new(),
            initiator: None,
            config: GroupConfig::default(),
            environment: None,
            hook: None,
            forms: Forms::default(),
            value: PhantomData,
        }
    }

    /// Runs a command once. The reply comes when the command is durable on a majority. To send the command, await the
    /// request; you can set a [`timeout`](CommandRequest::timeout) first.
    pub fn command(&self, command: V::Command) -> CommandRequest<V> {
        CommandRequest { caller: self.caller(), command, timeout: DEFAULT_TIMEOUT, key: None }
    }

    /// Returns an id for a single command. Use it if you may have to retry the command. With this id, the command runs
    /// once, however often you send it. The id expires after `valid_for`, which is capped at
    /// [`MAX_REPEATABLE`](crate::limits::MAX_REPEATABLE). See [`CommandRequest::run_once`].
    pub async fn request_id(&self, valid_for: Duration) -> Result<RequestId, CommandError> {
        self.inner.check_member()?;
        Ok(self.inner.open(valid_for).await?)
    }

    /// Answers a query linearizably: the answer reflects every command that was acknowledged before this call. Any
    /// member can be asked.
    pub fn query(&self, query: V::Query) -> QueryRequest<V> {
        QueryRequest { caller: self.caller(), query, max_staleness: None, timeout: DEFAULT_TIMEOUT }
    }

    /// Answers a query with bounded staleness, from a member's local state. The answer is at most `max` out of date: it
    /// reflects every command that was acknowledged longer ago than that. With `Duration::ZERO`, the answer is
    /// linearizable.
    ///
    /// To bound the staleness, the member asks the leader to confirm that the member's state is up to date. If the
    /// latest confirmation is at most `max` old, the query needs no round trip. Otherwise, all waiting queries share
    /// one round trip to the leader. The member measures the confirmation's age with its monotonic clock, so wrong wall
    /// clocks do no harm. On Linux, the age includes any time during which the machine was suspended.
    pub fn query_with_staleness(&self, query: V::Query, max: Duration) -> QueryRequest<V> {
        QueryRequest { caller: self.caller(), query, max_staleness: Some(max), timeout: DEFAULT_TIMEOUT }
    }

    /// Answers a query from the commands that this member has applied. The answer may be stale, but the query needs no
    /// majority.
    ///
    /// An answer is never older than an earlier one of this member. So if the member has crashed while commands were
    /// arriving, the query waits for a leader, and fails after [`DEFAULT_TIMEOUT`].
    pub async fn query_local(&self, query: V::Query) -> Result<V::Answer, QueryError> {
        self.inner.check_member()?;
        send_query::<V, _>(&query, |query| self.inner.member.replica.read_monotonic(query, DEFAULT_TIMEOUT)).await
    }

    fn caller(&self) -> Caller {
        Caller::Member(self.inner.clone())
    }

    /// Returns the state of the group as this member knows it.
    pub fn status(&self) -> Status {
        self.inner.member.replica.status()
    }

    /// Rewrites this member's data in the version that the group uses, and returns the oldest version that the member
    /// still stores. The group moves to a new version with its first command after all members are upgraded.
    ///
    /// Once this has returned at least `N` on every member, you can delete the attributes with numbers up to `N`, and
    /// write [`versions!(N..)`](crate::versions). That program cannot open older copies of the directories.
    pub async fn convert_stored_data(&self) -> std::io::Result<u32> {
        self.inner.member.replica.convert_stored_data().await
    }

    /// Returns the underlying untyped replica, which has methods that `Replica` does not expose.
    pub fn untyped(&self) -> &UntypedReplica {
        &self.inner.member.replica
    }

    /// Begins (`true`) or ends (`false`) this member's *hold*. While any member holds, the group keeps its version, so
    /// you can still roll back. A restart ends the hold, unless you call [`ReplicaBuilder::hold_upgrade`].
    pub fn hold_upgrade(&self, is_held: bool) {
        self.inner.forms.hold(is_held);
    }

    /// Stops this member. Its data stays. The group continues while a majority of its members runs.
    ///
    /// A leader first hands over to another member. The member then takes a snapshot, for up to 10 s, so that a new
    /// release need not replay commands.
    pub async fn shutdown(&self) {
        self.inner.member.replica.hand_over_before_stop(&|_| false).await;
        self.inner.member.replica.snapshot_before_stop().await;
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        tasks.shutdown().await;
        self.inner.member.replica.shutdown().await;
    }
}

impl Inner {
    /// Allocates an id for a command with this timeout. If too many ids are in use, waits until one is released, but
    /// not longer than the timeout.
    async fn open(&self, timeout: Duration) -> Result<RequestId, NotHappened> {
        let wall = self.clock.wall();
        let (log_time, stamp) = (self.member.replica.log_time(), self.member.replica.shared().next_stamp(Some(wall)));
        // An id expires by the group's clock (the log time). This node's clock may be behind, and would then give an
        // expiry time that is too early. That could not be corrected later, because the caller keeps the id. So compute
        // the expiry time from the log time that the local replica knows.
        let (corrected_for, now, earliest) =
            if stamp > wall { (None, stamp, stamp) } else { (Some(&*self.group), wall, log_time) };
        let opening = self.session.open_by(corrected_for, now, earliest, timeout);
        let overloaded = |_| NotHappened::Overloaded { group: self.group.clone(), queued: MAX_OPEN_SERIALS };
        tokio::time::timeout(timeout, opening).await.map_err(overloaded)
    }

    /// Sends a command that runs only once. `number` is the caller's id, or `None` to use a new one.
    async fn send_once<T, F: Future<Output = Result<T, CommandError>>>(
        &self,
        number: Option<CommandId>,
        timeout: Duration,
        send: impl FnMut(CommandId, Duration) -> F,
    ) -> Result<T, CommandError> {
        self.session.run(&self.group, number, timeout, || self.clock.wall(), send).await
    }

    /// Returns an error if this member was removed from the group, or if its directory was restored from an older copy.
    /// Such a member refuses all requests, and does not forward them to other members either.
    fn check_member(&self) -> Result<(), NotHappened> {
        let reason = match self.member.replica.status().role {
            Role::Removed => {
                "this member was removed from the group; delete its data and join again, or ask another node"
            }
            Role::RolledBack => {
                "this member's directory was rolled back to an older copy; wipe it and join as new, or ask another node"
            }
            _ => return Ok(()),
        };
        Err(NotHappened::stopped(&self.group, reason))
    }
}

impl<V> Clone for Replica<V> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), value: PhantomData }
    }
}

impl<V> std::fmt::Debug for Replica<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("group", &self.inner.group).finish_non_exhaustive()
    }
}

impl<V: Value> ReplicaBuilder<V> {
    /// Adds a node, given by its name and address, to the list of a new group's initial members. Every initial member
    /// must be started with the same list, and must itself be in that list. The first node in the list creates the
    /// group as soon as all others answer. The group is created only once. A list with one member creates a group of
    /// one.
    pub fn member(mut self, name: &str, address: SocketAddr) -> Self {
        self.initiator.get_or_insert_with(|| name.to_owned());
        self.members.insert(name.to_owned(), address);
        self.enter(JoinChoice::Founding)
    }

    /// Joins an existing group through one of its members. If you call this for several members, only one of them needs
    /// to be running. The replica repeats its request to join until it is admitted. It becomes a voting member once it
    /// lags behind the leader by at most [`MAX_CATCH_UP_LAG`](crate::limits::MAX_CATCH_UP_LAG) entries.
    pub fn join_through(mut self, name: &str, address: SocketAddr) -> Self {
        self.members.insert(name.to_owned(), address);
        self.enter(JoinChoice::Joining)
    }

    /// Waits until a member of an existing group adds this node: see [`Replica::add_member`].
    pub fn wait_to_be_added(self) -> Self {
        self.enter(JoinChoice::Waiting)
    }

    /// Sets the address at which the other members reach this node. By default, they use this node's address from the
    /// list of members. If the node is not in that list, they use the endpoint's local address.
    pub fn address(mut self, address: SocketAddr) -> Self {
        self.address = Some(address);
        self
    }

    fn enter(mut self, way: JoinChoice) -> Self {
        let is_new = self.join_mode == JoinChoice::NotChosen || self.join_mode == way;
        self.join_mode = if is_new { way } else { JoinChoice::Contradictory };
        self
    }

    /// Sets the group's initial settings. They apply until the group commits new settings: see
    /// [`Replica::change_config`].
    pub fn config(mut self, config: GroupConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets an object that the code of the replicated value can access through
    /// [`Context::environment`](crate::Context::environment).
    pub fn environment(mut self, environment: Arc<dyn std::any::Any + Send + Sync>) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Sets a hook. Its code runs on this node while this replica leads the group.
    pub fn hook(mut self, hook: impl LeaderHook<V>) -> Self {
        self.hook = Some(hook::erased(hook));
        self
    }

    /// Starts the member with a [hold](Replica::hold_upgrade), if `is_held`. Pass a setting of your deployment.
    pub fn hold_upgrade(self, is_held: bool) -> Self {
        self.forms.hold(is_held);
        self
    }

    /// Starts this node's replica with the data in `store`. Returns as soon as the replica is running. At that point,
    /// the group may still be waiting for its other members: see [`Replica::ready`].
    pub async fn start(self, store: &Store, endpoint: &Endpoint) -> Result<Replica<V>, StartError> {
        let here = endpoint.name().as_str().to_owned();
        let join_mode = self.join_mode(&here)?;
        let mut others: BTreeMap<String, Vec<SocketAddr>> = BTreeMap::new();
        for (name, address) in self.members.iter().filter(|(name, _)| **name != here) {
            let peer: NodeName = name.parse().map_err(|error| StartError::Invalid(format!("{name}: {error}")))?;
            endpoint.set_peer(&peer, vec![*address]);
            others.insert(name.clone(), vec![*address]);
        }
        let names = others.keys().cloned().collect();
        let initial_peers = match join_mode {
            JoinMode::Founding { .. } => InitialPeers::Founders(names),
            JoinMode::Joining | JoinMode::Waiting => InitialPeers::Sponsors(names),
        };
        let me = self.me(&here, store, endpoint);
        let replica = self.start_replica(store, endpoint).await?;
        let mut tasks = JoinSet::new();
        let mailbox = QuicTransport::mailbox_of(&self.group);
        serve(endpoint, &mailbox, Arc::new(replica.clone()), &mut tasks)
            .map_err(|error| StartError::Invalid(error.to_string()))?;
        let transport: Arc<dyn Transport> = Arc::new(QuicTransport::new(endpoint.clone(), &mailbox));
        let route: Arc<dyn Route> = Arc::new(MemberRoute::new(endpoint.clone(), self.members.clone(), replica.clone()));
        let client = GroupClient::new(route.clone(), transport.clone()).typed::<V>();
        let member = LocalMember { replica, me, route, transport, client };
        runtime::spawn_on(&mut tasks, Formation { member: member.clone(), join_mode, others }.run());
        // A store in memory cannot be restored from an older copy, so it needs no check.
        if store.has_files() {
            runtime::spawn_on(&mut tasks, RollbackCheck { member: member.clone(), initial_peers }.run());
            runtime::spawn_on(&mut tasks, member.replica.clone().sync_when_idle());
        }
        runtime::spawn_on(&mut tasks, member.clone().maintain());
        let inner = Inner {
            group: self.group,
            member,
            session: ClientSession::random(),
            clock: store.clock().clone(),
            forms: self.forms,
            tasks: Mutex::new(tasks),
        };
        Ok(Replica { inner: Arc::new(inner), value: PhantomData })
    }

    fn join_mode(&self, here: &str) -> Result<JoinMode, StartError> {
        let members: Vec<_> = self.members.keys().collect();
        match (self.join_mode, &self.initiator) {
            (JoinChoice::Founding, Some(initiator)) if self.members.contains_key(here) => {
                Ok(JoinMode::Founding { is_initiator: initiator == here })
            }
            (JoinChoice::Founding, _) => Err(StartError::Invalid(format!(
                "this node, {here}, is not in the list {members:?}; the list must name every founding member"
            ))),
            (JoinChoice::Joining, _) => Ok(JoinMode::Joining),
            (JoinChoice::Waiting, _) => Ok(JoinMode::Waiting),
            (JoinChoice::NotChosen | JoinChoice::Contradictory, _) => Err(StartError::Invalid(
                "choose one: create a group (`member`), join one (`join_through`) or wait to be added (`wait_to_be_added`)"
                    .into(),
            )),
        }
    }

    /// Describes this node for the other members.
    fn me(&self, here: &str, store: &Store, endpoint: &Endpoint) -> Member {
        let own = Some(endpoint.local_address()).filter(|address| !address.ip().is_unspecified());
        let address = self.address.or_else(|| self.members.get(here).copied()).or(own);
        Member {
            name: here.to_owned(),
            node: store.node_id(),
            zone: String::new(),
            decided_at: 0,
            addresses: address.into_iter().collect(),
        }
    }

    async fn start_replica(&self, store: &Store, endpoint: &Endpoint) -> Result<UntypedReplica, StartError> {
        let mailbox = QuicTransport::mailbox_of(&self.group);
        let transport = Arc::new(QuicTransport::new(endpoint.clone(), &mailbox));
        let stored = store.replicas_of(&self.group).pop();
        let factory =
            ValueFactory::of::<V>(self.environment.clone()).hooked(self.hook.clone()).with_forms(self.forms.clone());
        let replicas = Vec::from_iter(stored.as_ref().map(|stored| stored.replica));
        store.check_types(vec![(format!("group {:?}", self.group), factory.clone(), replicas)]).await?;
        let (replica, incarnation) = match stored {
            Some(stored) => (stored.replica, stored.incarnation),
            None => {
                let others = self.members.keys().filter(|name| *name != endpoint.name().as_str());
                let answer_timeout =
                    if self.join_mode == JoinChoice::Joining { JOINING_TIMEOUT } else { FOUNDING_TIMEOUT };
                let incarnation = discover_incarnation(&*transport, &self.group, others, answer_timeout).await;
                (store.create_replica(&self.group, incarnation, Vec::new()).await?, incarnation)
            }
        };
        if store.is_removed(replica) {
            return Err(StartError::Removed { group: self.group.clone(), replica });
        }
        let spec = ReplicaSpec {
            group: self.group.clone(),
            incarnation,
            replica,
            cluster: ClusterTag::default(),
            config: self.config.clone(),
            is_alone: true,
        };
        // A replica that was just created cannot have lost any data, so it may vote and accept entries immediately. An
        // existing replica must first check that its directory was not restored from an older copy.
        let rejoin_state = if store.is_new(replica) { RejoinState::Participates } else { RejoinState::Waiting };
        UntypedReplica::start_as(rejoin_state, store, spec, factory, transport).await
    }
}

/// A command. It is sent when you await it.
pub struct CommandRequest<V: Value> {
    caller: Caller,
    command: V::Command,
    timeout: Duration,
    key: Option<IdempotencyKey>,
}

impl<V: Value> CommandRequest<V> {
    /// Names the command, such as `order-4711`, so that it runs once, whichever process sends it again within an hour.
    /// A retry gets the first reply. Without a name, every call is a new command.
    ///
    /// [`IdempotencyKey`] has the limits, and the other kinds of names. This loop uses an id:
    ///
    /// ```no_run
    /// # use std::time::{Duration, Instant};
    /// # use rafted_value::{CommandError, Replica, Value, messages};
    /// # messages! { #[derive(Default)] pub struct Count { n: u64 } }
    /// # impl Value for Count {
    /// #     type Command = u64; type Reply = u64; type Query = (); type Answer = u64;
    /// #     fn command(&mut self, add: u64) -> u64 { self.n += add; self.n }
    /// #     fn query(&self, (): ()) -> u64 { self.n }
    /// # }
    /// # async fn example(count: Replica<Count>) -> Result<u64, CommandError> {
    /// let valid_for = Duration::from_secs(600);
    /// let (id, begun) = (count.request_id(valid_for).await?, Instant::now());
    /// loop {
    ///     match count.command(5).run_once(&id).await {
    ///         // The same id: it runs once.
    ///         Err(error) if error.is_unknown() && begun.elapsed() < valid_for => {
    ///             tokio::time::sleep(Duration::from_secs(1)).await;
    ///         }
    ///         outcome => return outcome,
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// If the id has expired, or the group has discarded the command's reply, a retry also returns an unknown outcome.
    /// In that case, query the value to find out whether the command ran.
    pub fn run_once(mut self, key: impl Into<IdempotencyKey>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets how long the request may take, including retries (default [`DEFAULT_TIMEOUT`]).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn run(self) -> Result<V::Reply, CommandError> {
        let (client, group) = (self.caller.client()?, self.caller.group());
        let (session, clock) = self.caller.session();
        let id = self.key.as_ref().map(|key| key.id(clock.wall())).transpose()?;
        let send = |id, left| client.typed_command::<V>(group, &self.command, Some(id), 0, left);
        reply_of::<V>(&session.run(group, id, self.timeout, || clock.wall(), send).await?)
    }
}

awaited!(CommandRequest<V: Value> => Result<V::Reply, CommandError>);

/// A query. It is sent when you await it.
pub struct QueryRequest<V: Value> {
    caller: Caller,
    query: V::Query,
    /// `None` for a linearizable answer from the leader.
    max_staleness: Option<Duration>,
    timeout: Duration,
}

impl<V: Value> QueryRequest<V> {
    /// Sets how long the request may take, including retries (default [`DEFAULT_TIMEOUT`]).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Lets any member answer whose value is at most `max_age` old. Zero, the default, means a linearizable query.
    /// [`Replica::query_with_staleness`] has the details.
    pub fn max_age(self, max_age: Duration) -> Self {
        Self { max_staleness: Some(max_age).filter(|max_age| !max_age.is_zero()), ..self }
    }

    async fn run(self) -> Result<V::Answer, QueryError> {
        let (client, group) = (self.caller.client()?, self.caller.group());
        let send = async |query| match self.max_staleness {
            None => client.query(group, query, self.timeout).await,
            Some(max) => client.query_with_staleness(group, query, max, self.timeout).await,
        };
        send_query::<V, _>(&self.query, send).await
    }
}

awaited!(QueryRequest<V: Value> => Result<V::Answer, QueryError>);
