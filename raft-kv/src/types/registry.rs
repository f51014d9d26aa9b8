//! The registry of value types, in which each type is found by its name. A node needs the types to serve, create and
//! open shards.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use raft_fleet::{Fleet, FleetBuilder, FleetError, LocalReplica, Weight};
use rafted_value::routing::BoxFuture;
use rafted_value::{Context, Forms};

use crate::error::check_name;
use crate::forms::SHARD;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, find_conflict};
use crate::keyspaces::Keyspaces;
use crate::keyspaces::shard_load::Sample;
use crate::policy::Policy;
use crate::routing::dispatcher::Dispatcher;
use crate::routing::transactions::{Driver, describe_contention, describe_stuck};
use crate::shard::{
    Overdue, Phase, Shard, ShardActivity, ShardId, ShardMemory, ShardStats, has_format, written_version,
};
use crate::types::hold::Hold;
use crate::types::hook::{KeyedHook, ShardHook};
use crate::types::led_shard::LedShard;
use crate::types::saved_pages::{PagesOf, SavedPages};
use crate::types::shard_groups::{FleetShards, ShardGroups, is_held_back};

/// The types of values that a node serves. Register the same types on every node.
#[derive(Clone, Default)]
pub struct KeyedTypes {
    by_name: BTreeMap<&'static str, Arc<dyn KeyedType>>,
    /// For each name: its Rust type, and whether it has an environment or a hook.
    added: BTreeMap<&'static str, (TypeId, bool)>,
    /// A name that was added twice, in different ways.
    conflict: Option<&'static str>,
    pub(crate) hold: Hold,
}

/// The CPU time that a shard's leader spends on Raft for each command or query, in microseconds. This covers messages,
/// the log and replication. It excludes the value's own code. We measured about 20 microseconds, with many requests per
/// batch.
const CONSENSUS_MICROS: u64 = 20;

/// Type-erased access to the shard operations that need to know the value type.
pub(crate) trait KeyedType: Send + Sync {
    fn register(&self, builder: FleetBuilder, hold: &Hold) -> Result<FleetBuilder, FleetError>;
    /// Whether keys can move between shards.
    fn moves(&self) -> bool;
    /// Whether idle keys can leave memory.
    fn parks(&self) -> bool;
    /// Returns the size and load of a shard; `None` if this node does not lead it. `passed` is the time since the last
    /// call. This method blocks while a command runs, so call it only where blocking is allowed.
    fn sample(&self, fleet: &Fleet, group: &str, policy: &Policy, passed: Duration) -> Option<Sample>;
    /// Returns the weight of a shard; `None` if this node does not lead it. This method blocks while a command runs.
    fn weigh(&self, fleet: &Fleet, group: &str) -> Option<Weight>;
    /// Whether this node leads the shard, and the shard's keys can move to another shard. During an upgrade, a shard
    /// may have values that the older program cannot read. A move would write these values to the target shard's log.
    /// After a rollback, the older program would fail to read that log. So the shard's keys stay where they are as long
    /// as a rollback is possible.
    fn can_split(&self, fleet: &Fleet, group: &str) -> bool;
    /// Returns the hash at which to split a shard that this node leads. The split balances the load if `by_load` is
    /// set, and the size otherwise. This may take a long time, so call it only where blocking is allowed.
    fn split_at(&self, fleet: &Fleet, group: &str, by_load: bool) -> Option<KeyHash>;
    /// Returns the size, the load and the busiest keys of a shard; `None` if this node does not lead it. This method
    /// blocks while a command runs, so call it only where blocking is allowed.
    fn activity(&self, fleet: &Fleet, group: &str, hot: usize) -> Option<ShardActivity>;
    /// Returns a future that runs the due timeouts of a shard; `None` if no timeout is due, or if this node does not
    /// lead the shard. This method blocks while a command runs, so call it only where blocking is allowed.
    fn timeouts(&self, fleet: &Fleet, group: &str, is_draft: bool, hold: &Hold) -> Option<BoxFuture<()>>;
    /// Returns a future for each overdue transaction of a shard that this node leads, with a name for that job.
    /// Also reports long-lasting locks as a health problem.
    /// This method blocks while a command runs, so call it only where blocking is allowed.
    fn recovery(
        &self,
        fleet: &Fleet,
        group: &str,
        dispatcher: &Arc<Dispatcher>,
    ) -> Option<Vec<(String, BoxFuture<()>)>>;

    /// Returns [`Shard::memory`] of a replica, which need not be the leader. This method blocks while a command
    /// runs, so call it only where blocking is allowed.
    fn memory(&self, replica: &LocalReplica) -> Option<ShardMemory>;
    /// Returns a handle for sending requests to the shards of this type.
    fn shards(&self, fleet: Fleet) -> Box<dyn ShardGroups>;
    /// Returns the backup operations; `None` for a built-in type, whose values may depend on data outside the keyspace,
    /// and for a type with further rows, which the pages omit.
    fn pages(&self) -> Option<Box<dyn SavedPages>>;
}

struct Typed<K> {
    register: Box<Register>,
    value: PhantomData<fn() -> K>,
}

/// A function that registers `Shard<K>` with the fleet, under the given type name.
type Register = dyn Fn(FleetBuilder, &str, &Hold) -> Result<FleetBuilder, FleetError> + Send + Sync;

impl KeyedTypes {
    /// Returns an empty set of types.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a type. Each type needs its own name.
    pub fn with<K: KeyedValue>(self) -> Self {
        self.add::<K>(false, |builder, name, _| builder.register::<Shard<K>>(name))
    }

    /// Adds a type together with an environment: a shared object that the type's code can read with
    /// [`Context::environment`](rafted_value::Context::environment).
    pub fn with_environment<K: KeyedValue>(self, environment: Arc<dyn Any + Send + Sync>) -> Self {
        self.add::<K>(true, move |builder, name, _| builder.register_with::<Shard<K>>(name, environment.clone()))
    }

    /// Adds a type with a hook, and optionally with an environment. The hook is called for all keys in the shards that
    /// this node leads.
    pub fn with_hook<K: KeyedValue>(
        self,
        environment: Option<Arc<dyn Any + Send + Sync>>,
        hook: impl KeyedHook<K>,
    ) -> Self {
        let hook = Arc::new(hook);
        self.add::<K>(true, move |builder, name, hold| {
            let hook =
                ShardHook { hook: hook.clone(), hold: hold.clone(), skipped: Default::default(), keyed: PhantomData };
            builder.register_with_hook::<Shard<K>>(name, environment.clone(), hook)
        })
    }

    /// Makes the node's timeouts and hook calls depend on [`Kv::hold_while`](crate::Kv::hold_while). They all wait for
    /// that call. Values that merely expire are exempt.
    pub fn with_hold(self) -> Self {
        Self { hold: Hold::until_checked(), ..self }
    }

    fn add<K: KeyedValue>(
        mut self,
        has_extras: bool,
        register: impl Fn(FleetBuilder, &str, &Hold) -> Result<FleetBuilder, FleetError> + Send + Sync + 'static,
    ) -> Self {
        if self
            .added
            .insert(K::NAME, (TypeId::of::<K>(), has_extras))
            .is_some_and(|it| it != (TypeId::of::<K>(), false))
        {
            self.conflict = Some(K::NAME);
        }
        self.by_name.insert(K::NAME, Arc::new(Typed::<K> { register: Box::new(register), value: PhantomData }));
        self
    }

    /// Registers these types, and the type of the `keyspaces` group, with the builder of a node. If a type's name is
    /// invalid or already in use, [`FleetBuilder::start`] returns the error.
    pub fn add_to(&self, builder: FleetBuilder) -> FleetBuilder {
        builder.attempt(|builder| self.register(builder))
    }

    /// Like [`KeyedTypes::add_to`], but returns the error immediately.
    pub fn register(&self, builder: FleetBuilder) -> Result<FleetBuilder, FleetError> {
        if let Some(name) = self.conflict {
            return Err(FleetError::Setting(format!(
                "the keyed type {name:?} was added twice: give each type its own `NAME`, and add it once, together \
                 with its environment and its hook"
            )));
        }
        let builder = builder.register::<Keyspaces>(KEYSPACES_TYPE)?;
        self.by_name.values().try_fold(builder, |builder, keyed| keyed.register(builder, &self.hold))
    }

    /// The names of the types, sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().copied()
    }

    pub(crate) fn get(&self, type_name: &str) -> Option<Arc<dyn KeyedType>> {
        self.by_name.get(type_name).cloned()
    }

    /// Returns the value type of a shard, given the type name of the shard's group. Returns `None` if the group is not
    /// a shard.
    pub(crate) fn of_group(&self, type_name: &str) -> Option<Arc<dyn KeyedType>> {
        self.get(type_name.strip_prefix(SHARD_TYPE_PREFIX)?)
    }
}

impl std::fmt::Debug for KeyedTypes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

/// The type name of the keyspaces group.
const KEYSPACES_TYPE: &str = "kv.keyspaces";
/// The prefix for the type names of shard groups; the name of the value's type follows.
pub(crate) const SHARD_TYPE_PREFIX: &str = "kv.shard.";

impl<K: KeyedValue> KeyedType for Typed<K> {
    fn register(&self, builder: FleetBuilder, hold: &Hold) -> Result<FleetBuilder, FleetError> {
        check_name(K::NAME).map_err(|error| FleetError::Setting(error.to_string()))?;
        if let Some(conflict) = find_conflict::<K>() {
            return Err(FleetError::Setting(format!("the keyed type {:?} {conflict}", K::NAME)));
        }
        (self.register)(builder, &format!("{SHARD_TYPE_PREFIX}{}", K::NAME), hold)
    }

    fn parks(&self) -> bool {
        K::PARKS
    }

    fn moves(&self) -> bool {
        K::MOVES
    }

    fn sample(&self, fleet: &Fleet, group: &str, policy: &Policy, passed: Duration) -> Option<Sample> {
        let led = fleet.led::<Shard<K>>(group)?;
        let value_micros = u64::try_from(led.processor_time().as_micros()).unwrap_or(u64::MAX);
        let sample = |shard: &Shard<K>, context: &Context<'_>| {
            shard.update_load_inputs(context, policy.missing_query_load(), passed);
            let ShardStats { keys, bytes, .. } = shard.stats();
            let is_cpu_time = policy.follows_cluster();
            let consensus_micros = shard.load().saturating_mul(CONSENSUS_MICROS);
            let load = if is_cpu_time { value_micros.saturating_add(consensus_micros) } else { shard.load() };
            Some(Sample { range: shard.served()?, keys, bytes, load, is_cpu_time })
        };
        led.read(sample).flatten()
    }

    fn weigh(&self, fleet: &Fleet, group: &str) -> Option<Weight> {
        fleet.led::<Shard<K>>(group)?.read(|shard, _| {
            let (ShardStats { bytes, phase, .. }, mut weight) = (shard.stats(), Weight::default());
            (weight.bytes, weight.work) = (bytes, Duration::from_micros(shard.load().saturating_mul(CONSENSUS_MICROS)));
            // A replica that is made from a snapshot cannot answer for a checkpoint.
            weight.is_pinned = shard.has_checkpoints() || !matches!(phase, Phase::Serving { .. });
            weight
        })
    }

    fn can_split(&self, fleet: &Fleet, group: &str) -> bool {
        let led = fleet.led::<Shard<K>>(group);
        let state = led.and_then(|led| led.read(|_, context| (context.keeps_log(), written_version(context))));
        // Do not split a shard whose values the older program could not read after a rollback. Such values cannot move,
        // so the split would be aborted.
        state.is_some_and(|(keeps_log, schema)| !keeps_log && !is_held_back::<K>(fleet, schema))
    }

    fn split_at(&self, fleet: &Fleet, group: &str, by_load: bool) -> Option<KeyHash> {
        let led = fleet.led::<Shard<K>>(group).filter(|_| self.can_split(fleet, group))?;
        // Examine a clone of the shard, so that commands are not blocked. Cloning takes constant time.
        let (shard, now) = led.read(|shard: &Shard<K>, context: &Context<'_>| (shard.clone(), context.log_time()))?;
        shard.split_at(now, by_load)
    }

    fn activity(&self, fleet: &Fleet, group: &str, hot: usize) -> Option<ShardActivity> {
        let led = fleet.led::<Shard<K>>(group)?;
        // Examine a clone of the shard, so that commands are not blocked. Cloning takes constant time.
        let (shard, now) = led.read(|shard: &Shard<K>, context: &Context<'_>| (shard.clone(), context.log_time()))?;
        Some(shard.activity(group, now, hot))
    }

    fn timeouts(&self, fleet: &Fleet, group: &str, is_draft: bool, hold: &Hold) -> Option<BoxFuture<()>> {
        let shard = LedShard::new(group.into(), fleet.led::<Shard<K>>(group)?);
        let now = shard.latest_log_time();
        // An unfinished import only cleans up. The hooks of its timeouts would act on data that may be discarded.
        if is_draft {
            let is_needed = shard.read(|shard, _| shard.needs_cleaning(now))?;
            return is_needed.then(|| Box::pin(async move { drop(shard.propose_tick(0).await) }) as BoxFuture<()>);
        }
        let (is_due, needs_cleaning) = shard.read(|shard, _| (shard.due(now) > 0, shard.needs_cleaning(now)))?;
        // After an upgrade, a shard switches to the newest format when it applies a command in that format. Until then,
        // it refuses new kinds of commands whenever one of its replicas is down. Clients may still run the previous
        // program, so they may never send such a command. But a `Tick`, the command that runs timeouts, comes from this
        // node. So propose one even if no timeout is due, as soon as the upgrade is released and not on hold.
        let (schema, format) = (K::version_in(fleet.written_forms()), SHARD.at(fleet.written_forms()));
        // A value with attributes must switch, too, because its new fields are reset until then.
        let switches = K::VERSIONS.is_some() || schema > K::version_in(Forms::OLDEST);
        let is_behind = shard
            .read(|_, context| (switches && written_version(context) < schema) || !has_format(context, format))?
            && !fleet.upgrade().is_held;
        if !(is_due || needs_cleaning || is_behind) {
            return None;
        }
        let hold = hold.clone();
        Some(Box::pin(async move {
            if K::EXPIRY.is_some() || !hold.is_on().await {
                shard.run_timeouts().await;
            } else if needs_cleaning || is_behind {
                drop(shard.propose_tick(0).await);
            }
        }))
    }

    fn recovery(
        &self,
        fleet: &Fleet,
        group: &str,
        dispatcher: &Arc<Dispatcher>,
    ) -> Option<Vec<(String, BoxFuture<()>)>> {
        let led = fleet.led::<Shard<K>>(group)?;
        let now = led.latest_log_time();
        let (overdue, busiest) = led.read(|shard, _| (shard.overdue(now), shard.most_locked(now)))?;
        led.report("lock_contention", busiest.map(|busiest| describe_contention(group, busiest)));
        led.report("keys_locked", describe_stuck(group, &overdue));
        if overdue.is_empty() {
            return None;
        }
        let id = ShardId::of_group(group)?.keyspace;
        let route = dispatcher.routing.all().into_iter().find(|route| route.id == id)?;
        let job = |overdue: Overdue| {
            let name = format!("{group} {}", overdue.attempt());
            (name, Box::pin(Driver::<K>::new(dispatcher.clone(), route.clone()).recover(overdue)) as BoxFuture<()>)
        };
        Some(overdue.into_iter().map(job).collect())
    }

    fn memory(&self, replica: &LocalReplica) -> Option<ShardMemory> {
        replica.read(Shard::<K>::memory)
    }

    fn pages(&self) -> Option<Box<dyn SavedPages>> {
        if const { K::IS_BUILT_IN } || K::FURTHER_ROWS.is_some() {
            None
        } else {
            Some(Box::new(PagesOf::<K>(PhantomData)))
        }
    }

    fn shards(&self, fleet: Fleet) -> Box<dyn ShardGroups> {
        Box::new(FleetShards::<K> { fleet, value: PhantomData })
    }
}
