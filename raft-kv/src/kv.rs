//! The keyspaces of a node: create, find, change, delete and list them. A *keyspace* is a named map from keys to values
//! of one type. It is divided into shards, each of which is a Raft group. Another Raft group, called `keyspaces`,
//! stores the list of keyspaces and the *table of shards*. Each node keeps a copy of this table, its *routing table*.

pub(crate) mod backup;
pub(crate) mod checkpoint;
pub(crate) mod client;
pub(crate) mod data_meter;
pub(crate) mod keyspace;

use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, Published};
use futures_util::stream::{self, StreamExt};
use raft_fleet::info::LedGroup;
use raft_fleet::{Fleet, FleetBuilder, FleetError, supervise};
use rafted_value::error::UnknownOutcome;
use rafted_value::routing::BoxFuture;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::error::{KvError, check_name, interrupted, malformed};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::keyspaces::{KeyspacesCommand, KeyspacesReply, MAX_KEYSPACES};
use crate::kv::keyspace::Keyspace;
use crate::policy::{MAX_SHARDS, Policy};
use crate::rebalancing::executor::Executor;
use crate::rebalancing::load_reporter::LoadReporter;
use crate::routing::Route;
use crate::routing::dispatcher::Dispatcher;
use crate::routing::fleet_groups::FleetGroups;
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::routing::table_updates::{announce, follow};
use crate::shard::{Shard, ShardActivity, ShardStats};
use crate::ticker::{MAX_TICK, Ticker};
use crate::types::hold::Check;
use crate::types::led_shard::LedShard;
use crate::types::registry::{KeyedType, KeyedTypes};

/// The keyspaces of a cluster, as one of its nodes serves them.
///
/// Clones are handles of the same keyspaces. The background tasks end with [`Kv::shutdown`], or when all clones and all
/// their [`Keyspace`] handles are dropped.
#[derive(Clone)]
pub struct Kv {
    fleet: Fleet,
    types: KeyedTypes,
    dispatcher: Arc<Dispatcher>,
    wakeup: Arc<Notify>,
    value_tick: Published<Duration>,
    /// Whether [`Kv::open`] has started the node.
    owns_fleet: bool,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

/// The state of a keyspace.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyspaceInfo {
    /// The name of the keyspace.
    pub name: String,
    /// The type of the values.
    pub type_name: String,
    /// How the keyspace is divided into shards and replicated.
    pub policy: Policy,
    /// The number of shards.
    pub shards: u32,
    /// Whether the shards are serving requests. If not, the keyspace is being created.
    pub is_serving: bool,
    /// The number of hash ranges that are moving from one shard to another.
    pub moves: u32,
}

/// The state of a shard.
#[derive(Debug, Clone, PartialEq)]
pub struct ShardInfo {
    /// The name of the shard's group.
    pub group: String,
    /// The first hash of the shard's keys.
    pub lower: KeyHash,
    /// The last hash of the shard's keys.
    pub upper: KeyHash,
    /// The size and load that the shard reported; `None` if it did not answer in time.
    pub stats: Option<ShardStats>,
}

/// The shards of a keyspace, as a node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownShards {
    /// The id of the keyspace. A keyspace that is deleted and created again gets a new id.
    pub keyspace_id: u64,
    /// The name of the keyspace.
    pub keyspace: String,
    /// The group name and the hash range of each shard, in the order of the ranges.
    pub shards: Vec<(Arc<str>, HashRange)>,
}

/// The result of [`Kv::put_keyspace`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    /// The keyspace was created.
    Created,
    /// The keyspace already existed, and now has the given policy.
    Changed,
}

/// How long one request to the keyspaces group may take while [`Kv::ready`] waits.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval while a call waits for the `keyspaces` group to answer, or for a deletion to finish.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The maximum number of concurrent requests for shard statistics.
const MAX_SHARDS_AT_ONCE: usize = 32;
/// How long a shard may take to report its state.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
const METRICS_INTERVAL: Duration = Duration::from_secs(10);

impl Kv {
    /// Starts the keyspaces on a node. `fleet` is the running node, and `types` must have been
    /// [added](KeyedTypes::add_to) to that node's builder. This function returns immediately. If the Raft groups of the
    /// keyspaces are not ready yet, each request waits for them, up to its own timeout.
    pub fn start(fleet: Fleet, types: KeyedTypes) -> Self {
        let (client, clock, node) = (fleet.client().clone(), fleet.store().clock().clone(), fleet.clone());
        let groups = FleetGroups { client, clock, typed: Default::default(), forms: move || node.written_forms() };
        let dispatcher = Arc::new(Dispatcher::new(Arc::new(groups), fleet.session().clone()));
        let wakeup = Arc::new(Notify::new());
        let mut tasks = JoinSet::new();
        let node = fleet.name().as_str();
        let executor = Executor { fleet: fleet.clone(), types: types.clone(), wakeup: wakeup.clone() };
        supervise(&mut tasks, node, "executor", &executor, Executor::run);
        let sampler = LoadReporter::new(fleet.clone(), types.clone(), dispatcher.clone());
        supervise(&mut tasks, node, "sampler", &sampler, LoadReporter::run);
        let following = (fleet.clone(), dispatcher.clone());
        supervise(&mut tasks, node, "follower", &following, |(fleet, dispatcher)| follow(fleet, dispatcher));
        supervise(&mut tasks, node, "announcer", &fleet, announce);
        let value_tick = Published::new(MAX_TICK);
        let ticker = Ticker {
            fleet: fleet.clone(),
            types: types.clone(),
            dispatcher: dispatcher.clone(),
            value_tick: value_tick.subscribe(),
        };
        supervise(&mut tasks, node, "ticker", &ticker, Ticker::run);
        supervise(&mut tasks, node, "metrics", &dispatcher, |dispatcher| async move {
            loop {
                record_shards(&dispatcher);
                sleep(METRICS_INTERVAL).await;
            }
        });
        Self { fleet, types, dispatcher, wakeup, value_tick, owns_fleet: false, tasks: Arc::new(Mutex::new(tasks)) }
    }

    /// Starts a node with keyspaces of these types, and waits until it is ready. A new cluster waits for all its nodes.
    /// [`Kv::shutdown`] then also stops the node.
    pub async fn open(node: FleetBuilder, types: KeyedTypes) -> Result<Self, FleetError> {
        let kv = Self { owns_fleet: true, ..Self::start(types.add_to(node).start().await?, types) };
        let ready = async {
            kv.fleet.ready().await?;
            tokio::select! {
                biased;
                failure = kv.fleet.failed() => Err(failure.into()),
                () = kv.ready() => Ok(()),
            }
        };
        let ready = ready.await;
        if ready.is_err() {
            kv.shutdown().await;
        }
        ready.map(|()| kv)
    }

    /// Returns the keyspace of this name. If it does not exist, it is created with `policy`. Unlike
    /// [`Kv::put_keyspace`], this keeps the policy of an existing keyspace.
    pub fn open_keyspace<K: KeyedValue>(&self, name: &str, policy: Policy) -> Request<Keyspace<K>> {
        let (kv, name) = (self.clone(), name.to_owned());
        Request::new(CREATE_TIMEOUT, async move |limit| {
            check_name(&name)?;
            if kv.create(&name, K::NAME, policy, limit).await?.is_some() {
                kv.wait_until_serving(&name, K::NAME, limit).await?;
            }
            Ok(kv.keyspace(&name))
        })
    }

    /// Updates the gauges of the node and its shards now.
    pub fn record_metrics(&self) {
        self.fleet.monitor().record_metrics();
        record_shards(&self.dispatcher);
    }

    /// Makes the node check once per `tick` whether any value's timeout is due. By default, timeouts run within a
    /// second after their deadlines.
    pub fn follow_ticks(&self, tick: Duration) {
        self.value_tick.send_replace(tick);
    }

    /// Sets the function that the node calls before it runs due timeouts, and before each call of a hook. They wait
    /// while it returns `true`. This needs [`KeyedTypes::with_hold`].
    pub fn hold_while(&self, check: impl Fn() -> BoxFuture<bool> + Send + Sync + 'static) {
        let check: Arc<Check> = Arc::new(check);
        self.types.hold.set(&check);
        self.tasks.lock().spawn(async move {
            let _owned = check;
            std::future::pending().await
        });
    }

    /// If a split or merge has delayed a page of a restore on this node since that time, returns the explanation.
    #[doc(hidden)]
    pub fn restore_delay(&self, since: tokio::time::Instant) -> Option<String> {
        self.dispatcher.routing.delay_since(since)
    }

    /// Waits until the group that stores the list of keyspaces answers.
    pub async fn ready(&self) {
        while self.dispatcher.refresh(TimeLimit::new(READY_TIMEOUT)).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a keyspace with the smallest number of shards that the policy allows. Returns when the shards serve.
    pub fn create_keyspace<K: KeyedValue>(&self, name: &str, policy: Policy) -> Request<Keyspace<K>> {
        let (keyspace, creation) = (self.keyspace(name), self.create_keyspace_of_type(name, K::NAME, policy));
        Request::new(CREATE_TIMEOUT, async move |limit| creation.timeout(limit.timeout).await.map(|()| keyspace))
    }

    /// Like [`Kv::create_keyspace`], but takes the name of the value type instead of a type parameter.
    pub fn create_keyspace_of_type(&self, name: &str, type_name: &str, policy: Policy) -> Request<()> {
        let (kv, name, type_name) = (self.clone(), name.to_owned(), type_name.to_owned());
        Request::new(CREATE_TIMEOUT, async move |limit| {
            check_name(&name)?;
            let existing = kv.create(&name, &type_name, policy, limit).await?;
            existing.map_or(Ok(()), |type_name| Err(KvError::AlreadyExists { name, type_name }))
        })
    }

    /// Creates a keyspace, or changes the policy of an existing one. Returns when the shards serve.
    pub fn put_keyspace(&self, name: &str, type_name: &str, policy: Policy) -> Request<PutOutcome> {
        let (kv, name, type_name) = (self.clone(), name.to_owned(), type_name.to_owned());
        Request::new(CREATE_TIMEOUT, async move |limit| {
            check_name(&name)?;
            match kv.create(&name, &type_name, policy.clone(), limit).await? {
                None => Ok(PutOutcome::Created),
                Some(existing) if existing != type_name => {
                    Err(KvError::WrongType { keyspace: name, type_name: existing, expected: type_name })
                }
                Some(_) => {
                    kv.change_policy(&name, policy, limit).await?;
                    kv.wait_until_serving(&name, &type_name, limit).await.map_err(as_unknown)?;
                    Ok(PutOutcome::Changed)
                }
            }
        })
    }

    /// Changes the policy of a keyspace. In the background, shards are then split or merged, and replicas are added or
    /// removed, until the keyspace fits the policy. [`Kv::keyspace_info`] shows the progress.
    pub fn set_policy(&self, name: &str, policy: Policy) -> Request<()> {
        let (kv, name) = (self.clone(), name.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |limit| kv.change_policy(&name, policy, limit).await)
    }

    /// Deletes a keyspace and its data. On return, no node serves it any more, and its name is free. The groups of
    /// its shards are removed in the background.
    pub fn delete_keyspace(&self, name: &str) -> Request<()> {
        let (kv, name) = (self.clone(), name.to_owned());
        Request::new(DELETE_TIMEOUT, async move |limit| {
            let command = KeyspacesCommand::Delete { name: name.clone() };
            let id = match kv.dispatcher.command_keyspaces(&command, limit.left()).await? {
                KeyspacesReply::Accepted { id } => id,
                other => return Err(refusal_error(&name, other)),
            };
            kv.wakeup.notify_one();
            kv.wait_until_closed(id, limit).await.map_err(as_unknown)
        })
    }

    /// Returns a handle of the keyspace with this name. This does not check whether the keyspace exists; the first
    /// request does.
    pub fn keyspace<K: KeyedValue>(&self, name: &str) -> Keyspace<K> {
        Keyspace::new(self.dispatcher.clone(), name).keeping(self.tasks.clone())
    }

    /// Lists all keyspaces, sorted by name. The read is linearizable.
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceInfo>, KvError> {
        self.keyspaces_after(None, MAX_KEYSPACES).await
    }

    /// Lists up to `limit` keyspaces whose names come after `after`. To page through all keyspaces, pass the last name
    /// of each page to the next call. Every keyspace that exists throughout the listing is returned.
    pub async fn keyspaces_after(&self, after: Option<&str>, limit: usize) -> Result<Vec<KeyspaceInfo>, KvError> {
        self.dispatcher.refresh(TimeLimit::new(DEFAULT_TIMEOUT)).await?;
        Ok(self.dispatcher.routing.after(after, limit).iter().map(|route| info(route)).collect())
    }

    /// Returns the state of a keyspace. The read is linearizable.
    pub async fn keyspace_info(&self, name: &str) -> Result<KeyspaceInfo, KvError> {
        Ok(info(&*self.find(name).await?))
    }

    fn keyed(&self, type_name: &str) -> Result<Arc<dyn KeyedType>, KvError> {
        self.types.get(type_name).ok_or_else(|| KvError::UnknownType { type_name: type_name.to_owned() })
    }

    /// Fetches the latest table of shards, and returns the keyspace's entry in it.
    async fn find(&self, name: &str) -> Result<Arc<Route>, KvError> {
        self.dispatcher.refresh(TimeLimit::new(DEFAULT_TIMEOUT)).await?;
        self.dispatcher.routing.get(name).ok_or_else(|| KvError::KeyspaceNotFound { name: name.to_owned() })
    }

    /// Lists the shards of a keyspace in the order of their hash ranges. Each shard reports its own state.
    pub async fn shards(&self, name: &str) -> Result<Vec<ShardInfo>, KvError> {
        self.shards_after(name, None, MAX_SHARDS).await
    }

    /// Lists up to `limit` shards whose hash ranges end above `after`. To get the next page, set `after` to the `upper`
    /// hash of the last shard that was returned. No shard is missed, even if shards are split or merged between two
    /// pages.
    pub async fn shards_after(
        &self,
        name: &str,
        after: Option<KeyHash>,
        limit: u32,
    ) -> Result<Vec<ShardInfo>, KvError> {
        let route = self.find(name).await?;
        let shards = self.keyed(&route.type_name)?.shards(self.fleet.clone());
        let following = route.shards.iter().filter(|shard| after.is_none_or(|after| shard.range.upper() > after));
        let queries: Vec<_> = following
            .take(limit as usize)
            .map(|shard| {
                let (group, range) = (shard.group.to_string(), shard.range);
                let stats = shards.stats(group.clone(), STATS_TIMEOUT);
                async move { ShardInfo { group, lower: range.lower(), upper: range.upper(), stats: stats.await.ok() } }
            })
            .collect();
        Ok(stream::iter(queries).buffered(MAX_SHARDS_AT_ONCE).collect().await)
    }

    /// Looks up the shard that holds a key in this node's routing table, and returns the name of the shard's Raft
    /// group. Returns `None` if the node does not know the keyspace.
    pub fn shard_of(&self, keyspace: &str, key: &str) -> Option<Arc<str>> {
        let route = self.dispatcher.routing.get(keyspace)?;
        route.shard(KeyHash::of(key)).map(|shard| shard.group.clone())
    }

    /// Lists the shards of every serving keyspace, from this node's routing table. This sends no request, so recent
    /// changes may be missing.
    pub fn known_shards(&self) -> Vec<KnownShards> {
        let known = |route: &Arc<Route>| KnownShards {
            keyspace_id: route.id,
            keyspace: route.name.clone(),
            shards: route.shards.iter().map(|shard| (shard.group.clone(), shard.range)).collect(),
        };
        self.dispatcher.routing.all().iter().filter(|route| route.is_serving).map(known).collect()
    }

    /// Returns the revision of this node's routing table. The result of [`Kv::known_shards`] can change without a new
    /// revision. This happens when a shard's reply says that a part of its range has moved to another shard. The node
    /// then corrects its table, but keeps the revision.
    pub fn table_revision(&self) -> u64 {
        self.dispatcher.routing.revision()
    }

    /// Returns the keyspace's shards that this node leads, as far as the node knows.
    pub fn led_shards<K: KeyedValue>(&self, keyspace: &str) -> Vec<LedShard<K>> {
        let route = self.dispatcher.routing.get(keyspace).filter(|route| route.type_name == K::NAME);
        let led = |group: &Arc<str>| Some(LedShard::new(group.clone(), self.fleet.led::<Shard<K>>(group)?));
        route.iter().flat_map(|route| &route.shards).filter_map(|shard| led(&shard.group)).collect()
    }

    /// Returns the size and the load of every shard that this node leads, in all keyspaces. Each entry also lists the
    /// shard's busiest keys; `hot` is the maximum number of these keys. This method sends no request. It blocks while a
    /// shard runs a command, so call it only where blocking is allowed.
    pub fn led_activity(&self, hot: usize) -> Vec<ShardActivity> {
        let activity = |led: LedGroup| self.types.of_group(&led.type_name)?.activity(&self.fleet, &led.name, hot);
        self.fleet.led_groups().into_iter().filter_map(activity).collect()
    }

    /// The node on which the keyspaces run.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Ends the background tasks of this `Kv`. The node itself continues to run, unless [`Kv::open`] has started it.
    pub async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        if self.owns_fleet {
            self.fleet.shutdown().await;
        }
    }

    /// Creates a keyspace and waits until its shards serve. If a keyspace with this name exists, returns the name of
    /// its type. The caller must check the name, because drafts have names that users cannot give.
    async fn create(
        &self,
        name: &str,
        type_name: &str,
        policy: Policy,
        limit: TimeLimit,
    ) -> Result<Option<String>, KvError> {
        let is_fixed = !self.keyed(type_name)?.moves();
        let (named, typed) = (name.to_owned(), type_name.to_owned());
        let command = KeyspacesCommand::Create { name: named, type_name: typed, policy, is_fixed };
        match self.dispatcher.command_keyspaces(&command, limit.left()).await? {
            KeyspacesReply::Accepted { .. } => {}
            KeyspacesReply::AlreadyExists { type_name, .. } => return Ok(Some(type_name)),
            other => return Err(refusal_error(name, other)),
        }
        self.wakeup.notify_one();
        self.wait_until_serving(name, type_name, limit).await.map_err(as_unknown)?;
        Ok(None)
    }

    async fn change_policy(&self, name: &str, policy: Policy, limit: TimeLimit) -> Result<(), KvError> {
        let command = KeyspacesCommand::SetPolicy { name: name.to_owned(), policy };
        match self.dispatcher.command_keyspaces(&command, limit.left()).await? {
            KeyspacesReply::Accepted { .. } => {
                self.wakeup.notify_one();
                Ok(())
            }
            KeyspacesReply::Fixed { shards } => Err(KvError::FixedShards { keyspace: name.to_owned(), shards }),
            other => Err(refusal_error(name, other)),
        }
    }

    /// Waits until the shards of a keyspace serve.
    async fn wait_until_serving(&self, name: &str, type_name: &str, limit: TimeLimit) -> Result<(), KvError> {
        self.dispatcher.refresh(limit).await?;
        self.dispatcher.route(name, type_name, limit).await.map(drop)
    }

    /// Waits until all shards of a deleted keyspace have stopped serving.
    async fn wait_until_closed(&self, id: u64, limit: TimeLimit) -> Result<(), KvError> {
        while !self.dispatcher.is_closed(id, limit).await? {
            if limit.is_over() {
                return Err(UnknownOutcome::Timeout(limit.timeout).into());
            }
            limit.pause(POLL_INTERVAL).await;
        }
        Ok(self.dispatcher.refresh(limit).await?)
    }
}

impl std::fmt::Debug for Kv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kv").field("node", self.fleet.name()).field("types", &self.types).finish_non_exhaustive()
    }
}

/// How long the groups of a new keyspace may take to elect leaders.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the shards of a deleted keyspace may take to stop.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

fn record_shards(dispatcher: &Dispatcher) {
    let shards: usize = dispatcher.routing.all().iter().map(|route| route.shards.len()).sum();
    metrics::gauge!("raft_kv_shards").set(shards as f64);
}

/// Converts an error to `KvError::Unknown`. Use this after the `keyspaces` group has accepted a change, because the
/// change continues even if waiting for it fails.
fn as_unknown(error: KvError) -> KvError {
    interrupted("the change was accepted, but the wait failed", error)
}

fn info(route: &Route) -> KeyspaceInfo {
    KeyspaceInfo {
        name: route.name.clone(),
        type_name: route.type_name.clone(),
        policy: route.policy.clone(),
        // There are at most `MAX_SHARDS` shards, so the count fits into a `u32`.
        shards: route.shards.len() as u32,
        is_serving: route.is_serving,
        moves: route.moves as u32,
    }
}

fn refusal_error(name: &str, reply: KeyspacesReply) -> KvError {
    match reply {
        KeyspacesReply::NotFound => KvError::KeyspaceNotFound { name: name.to_owned() },
        KeyspacesReply::TooMany => KvError::TooManyKeyspaces,
        _ => malformed("the reply of the keyspaces group does not match the command"),
    }
}
