//! Tests that splits and merges are completed or aborted correctly, whatever fails along the way.
//!
//! A split or merge *moves* a hash range from a source shard to a target shard. The *driver* carries out a move by
//! calling the Raft groups involved. The tests inject a fault at each of these calls. One kind of fault stops a node
//! just before or just after the call: either the driver's node, or the leader of the called group. The other kind
//! delays the call until the driver has finished all its work. The final state must be the same as without a fault. The
//! driver is the real one; the groups are in-memory values. `lifecycle.rs` has the same tests for creating and deleting
//! keyspaces.

use std::collections::VecDeque;
use std::sync::Arc;

use checked_locks::Mutex;
use raft_fleet::GroupError;
use rafted_value::error::{QueryError, UnknownOutcome};
use rafted_value::harness::{HarnessOutcome, ValueHarness};
use rafted_value::routing::BoxFuture;
use rafted_value::{Context, LogTime, Value, decode, encode};

use super::*;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, Outcome};
use crate::keyspaces::{KeyspacesAnswer, KeyspacesQuery};
use crate::policy::Policy;
use crate::shard::{
    Chunk, Phase, Precondition, Run, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply, ShardStats,
};
use crate::types::shard_groups::{ChunkRequest, Exported, StepResult};

rafted_value::messages! {
    /// A list that records the order in which commands ran.
    pub struct List { items: Vec<u32> }
}

impl KeyedValue for List {
    const NAME: &'static str = "list";
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = Vec<u32>;

    fn command(current: Option<&Self>, _: &str, item: u32) -> Outcome<Self, ()> {
        let mut items = current.map(|list| list.items.clone()).unwrap_or_default();
        items.push(item);
        Outcome::set(Self { items }, ())
    }

    fn query(&self, _: &str, (): ()) -> Vec<u32> {
        self.items.clone()
    }

    /// A move copies values in batches called chunks. This size is chosen so that a chunk holds two values.
    fn size(&self) -> u64 {
        150 << 10
    }
}

/// A call that the driver makes.
#[derive(Debug, Clone)]
enum Call {
    Propose(KeyspacesCommand),
    Add(String),
    Remove(String),
    Take(String, Step),
    Install(String, Chunk),
    Export(String, ChunkRequest),
    Stats(String),
}

#[derive(Debug)]
enum Answer {
    Done,
    StepResult(StepResult),
    Exported(Exported),
    Stats(ShardStats),
    NotFound,
    AlreadyThere,
    NoLeader,
    /// The group's code panicked.
    Failed,
}

/// A predicate that selects calls.
type CallFilter = fn(&Call) -> bool;

/// A fault at one of the calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    DriverStopsBefore,
    DriverStopsAfter,
    /// The driver stops, and its call arrives only after the next driver has finished all the work.
    DriverStopsAndIsLate,
    LeaderStopsBefore,
    LeaderStopsAfter,
    /// The call arrives only after the driver has finished all its work.
    IsLate,
}

const FAULTS: [Fault; 6] = [
    Fault::DriverStopsBefore,
    Fault::DriverStopsAfter,
    Fault::DriverStopsAndIsLate,
    Fault::LeaderStopsBefore,
    Fault::LeaderStopsAfter,
    Fault::IsLate,
];

/// A test scenario: how the keyspace's number of shards changes.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    /// The initial number of shards, and the number that the policy requires later.
    shards: (u32, u32),
    /// When the move is aborted.
    aborted: Option<Abort>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Abort {
    /// At the first chunk that is installed while the source still serves the range.
    WhileItServes,
    /// At the first chunk that is installed after the source has frozen (stopped serving) the range.
    OnceItIsFrozen,
    /// Before the call with this index.
    At(usize),
}

const SCENARIOS: [Scenario; 6] = [
    Scenario { shards: (1, 2), aborted: None },
    Scenario { shards: (2, 1), aborted: None },
    Scenario { shards: (1, 2), aborted: Some(Abort::WhileItServes) },
    Scenario { shards: (2, 1), aborted: Some(Abort::WhileItServes) },
    Scenario { shards: (1, 2), aborted: Some(Abort::OnceItIsFrozen) },
    Scenario { shards: (2, 1), aborted: Some(Abort::OnceItIsFrozen) },
];

/// A move copies the keys in rounds. If more keys than this have changed during one round, the move starts another
/// round. So in these tests, two changed keys cause another round.
const FREEZE_THRESHOLD: u64 = 1;
const KEYS: u32 = 8;
const ITEMS: u32 = 40;
/// Clients append the last `LATER_ITEMS` items only after the target shard has taken over the moving range.
const LATER_ITEMS: usize = 8;

/// The part of the state that must be the same at the end of all runs.
#[derive(Debug, Clone, PartialEq)]
struct End {
    shards: BTreeMap<u64, HashRange>,
    phases: BTreeMap<String, Phase>,
    /// For each key, the group that serves it, and its items.
    lists: BTreeMap<String, (String, Vec<u32>)>,
}

struct State {
    keyspaces: Keyspaces,
    index: u64,
    groups: BTreeMap<String, ValueHarness<Shard<List>>>,
    calls: Vec<Call>,
    fault: Option<(usize, Fault)>,
    /// Selects the calls at which the groups' code panics.
    fails: CallFilter,
    /// The test deletes the keyspace at the first call that matches this filter.
    deleted_at: Option<CallFilter>,
    late: Vec<Call>,
    /// An export with a shorter timeout fails.
    export_time: Duration,
    scenario: Scenario,
    begun: Instant,
    /// The items that are not appended yet. `key(item)` is the key of an item.
    items: VecDeque<u32>,
    model: BTreeMap<String, Vec<u32>>,
}

#[derive(Clone)]
struct World {
    state: Arc<Mutex<State>>,
    /// Notified when the driver's node stops.
    stopped: Arc<Notify>,
}

fn key(item: u32) -> String {
    format!("k{}", item % KEYS)
}

impl Call {
    /// The name of the called group, if that group is a shard. The other calls go to the `keyspaces` group or, to add
    /// or remove a group, to the cluster group.
    fn group(&self) -> Option<&str> {
        match self {
            Self::Propose(_) | Self::Add(_) | Self::Remove(_) => None,
            Self::Take(group, _) | Self::Install(group, _) | Self::Export(group, _) | Self::Stats(group) => Some(group),
        }
    }
}

impl State {
    /// The time on a group's replicated clock. The groups' clocks deliberately differ.
    fn stamp(&self, group: &str) -> LogTime {
        let now = 1_000_000 + self.begun.elapsed().as_millis() as u64;
        LogTime::from_millis(if group.ends_with('1') { now - 40 } else { now })
    }

    fn keyspaces(&mut self, command: KeyspacesCommand) {
        self.index += 1;
        self.keyspaces.command_in(&Context::new(self.stamp("keyspaces"), self.index, None), command);
    }

    fn shard(&mut self, group: &str, command: ShardCommand<u32>) -> Option<ShardReply<()>> {
        let stamp = self.stamp(group);
        match self.groups.get_mut(group)?.command(stamp, None, 0, command).unwrap() {
            HarnessOutcome::Reply(reply) => Some(reply),
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, call: Call) -> Answer {
        let taken = |reply| match reply {
            Some(ShardReply::Taken(taken)) => Answer::StepResult(taken),
            None => Answer::NoLeader,
            other => panic!("{other:?}"),
        };
        match call {
            Call::Propose(command) => {
                self.keyspaces(command);
                Answer::Done
            }
            Call::Add(group) if self.groups.contains_key(&group) => Answer::AlreadyThere,
            Call::Add(group) => {
                self.groups.insert(group, ValueHarness::default());
                Answer::Done
            }
            Call::Remove(group) => self.groups.remove(&group).map_or(Answer::NotFound, |_| Answer::Done),
            Call::Take(group, step) => taken(self.shard(&group, ShardCommand::Take(step))),
            Call::Install(group, chunk) => taken(self.shard(&group, ShardCommand::Install(chunk))),
            Call::Export(group, ChunkRequest { workflow, round, chunk, from }) => {
                let query = ShardQuery::Export { workflow, round, chunk, from };
                match self.groups.get(&group).map(|shard| shard.query(query)) {
                    Some(ShardAnswer::Exported(chunk)) => Answer::Exported(Ok(chunk)),
                    Some(ShardAnswer::NotExported(reason)) => Answer::Exported(Err(reason)),
                    None => Answer::NoLeader,
                    other => panic!("{other:?}"),
                }
            }
            Call::Stats(group) => match self.groups.get(&group).map(|shard| shard.query(ShardQuery::Stats)) {
                Some(ShardAnswer::Stats(stats)) => Answer::Stats(stats),
                None => Answer::NoLeader,
                other => panic!("{other:?}"),
            },
        }
    }

    /// Encodes and decodes the state of a group, so that only its durable part is left, as after a change of leader.
    fn restore(&mut self, group: Option<&str>) {
        match group {
            None => self.keyspaces = decode(&encode(&self.keyspaces).unwrap()).unwrap(),
            Some(group) => {
                let Some(shard) = self.groups.get_mut(group) else { return };
                *shard = shard.restored().unwrap();
            }
        }
    }

    /// Returns the groups that serve a key, each with the key's items in that group.
    fn owners(&self, key: &str) -> Vec<(String, Vec<u32>)> {
        let get = || ShardQuery::Get { key: key.into(), query: () };
        let found = self.groups.iter().filter_map(|(group, shard)| match shard.query(get()) {
            ShardAnswer::Got { answer, .. } => Some((group.clone(), answer)),
            ShardAnswer::NotFound => Some((group.clone(), Vec::new())),
            _ => None,
        });
        found.collect()
    }

    /// Checks that no key has two owners, and that the owner of a key has all its items. Also checks that no group
    /// serves a key once the `keyspaces` group reports the keyspace as closed.
    fn check_owners(&self) {
        let is_closed = self.keyspaces.query(KeyspacesQuery::IsClosed { id: 1 }) == KeyspacesAnswer::Closed(true);
        for key in (0..KEYS).map(key) {
            let owners = self.owners(&key);
            assert!(!is_closed || owners.is_empty(), "{key} has an owner after its keyspace was closed: {owners:?}");
            assert!(owners.len() <= 1, "{key} has two owners: {owners:?}");
            for (_, found) in owners {
                assert_eq!(found, self.model.get(&key).cloned().unwrap_or_default(), "{key}");
            }
        }
    }

    /// Appends up to `limit` items, as clients do. Stops at the first item whose key has no owner.
    fn clients(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&item) = self.items.front() else { return };
            let Some((group, _)) = self.owners(&key(item)).into_iter().next() else { return };
            let run = Run { key: key(item), precondition: Precondition::None, once: None, command: item };
            let reply = self.shard(&group, ShardCommand::Run(run));
            assert!(matches!(reply, Some(ShardReply::Ran(_))), "{reply:?}");
            self.model.entry(key(item)).or_default().push(item);
            self.items.pop_front();
        }
    }

    /// Aborts the move if the scenario specifies an abort at this call.
    fn abort(&mut self, call: &Call) {
        let is_copied = matches!(call, Call::Install(..));
        let is_frozen = self.groups.values().any(|shard| matches!(shard.value().stats().phase, Phase::Frozen { .. }));
        let is_now = match self.scenario.aborted {
            None => false,
            Some(Abort::WhileItServes) => is_copied && !is_frozen,
            Some(Abort::OnceItIsFrozen) => is_copied && is_frozen,
            Some(Abort::At(at)) => at == self.calls.len(),
        };
        let workflow = self.keyspaces.get(1).and_then(|keyspace| keyspace.moves.keys().next().copied());
        if let Some(workflow) = workflow.filter(|_| is_now) {
            self.scenario.aborted = None;
            self.keyspaces(KeyspacesCommand::Abort { keyspace: 1, workflow });
        }
    }

    fn end(&self) -> End {
        let lists = (0..KEYS).map(|number| {
            let mut owners = self.owners(&key(number));
            assert_eq!(owners.len(), 1, "{owners:?}");
            (key(number), owners.remove(0))
        });
        let phases = self.groups.iter().map(|(group, shard)| (group.clone(), shard.value().stats().phase));
        End { shards: self.keyspaces.get(1).unwrap().shards.clone(), phases: phases.collect(), lists: lists.collect() }
    }
}

impl World {
    /// Returns a world without keyspaces.
    fn empty(scenario: Scenario) -> Self {
        let state = State {
            keyspaces: Keyspaces::default(),
            index: 0,
            groups: BTreeMap::new(),
            calls: Vec::new(),
            fault: None,
            fails: |_| false,
            deleted_at: None,
            late: Vec::new(),
            export_time: Duration::ZERO,
            scenario,
            begun: Instant::now(),
            items: (0..ITEMS).collect(),
            model: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), stopped: Arc::default() }
    }

    /// Creates the keyspace with the scenario's initial number of shards.
    fn create(&self) {
        let mut state = self.state.lock();
        let (name, type_name, shards) = ("a".to_owned(), "list".to_owned(), state.scenario.shards.0);
        let policy = Policy::new().with_shards(shards..=shards).unwrap();
        state.keyspaces(KeyspacesCommand::Create { name, type_name, policy, is_fixed: false });
    }

    /// Sets the policy to the number of shards with which the scenario ends.
    fn change_shards(&self) {
        let mut state = self.state.lock();
        let shards = state.scenario.shards.1;
        let policy = Policy::new().with_shards(shards..=shards).unwrap();
        state.keyspaces(KeyspacesCommand::SetPolicy { name: "a".into(), policy });
    }

    /// Returns a world with a keyspace that serves and has some keys.
    async fn new(scenario: Scenario) -> Self {
        let world = Self::empty(scenario);
        world.create();
        // No clients yet.
        let items = std::mem::take(&mut world.state.lock().items);
        world.drive().await;
        let mut state = world.state.lock();
        state.items = items;
        state.clients(ITEMS as usize / 2);
        state.calls.clear();
        drop(state);
        world
    }

    async fn call(&self, call: Call) -> Result<Answer, UnknownOutcome> {
        let at = {
            let mut state = self.state.lock();
            state.check_owners();
            let is_owned = state.keyspaces.get(1).is_some_and(|keyspace| keyspace.moves.values().any(Move::is_owned));
            if is_owned || state.items.len() > LATER_ITEMS {
                state.clients(1);
            }
            state.abort(&call);
            if state.deleted_at.take_if(|filter| filter(&call)).is_some() {
                state.keyspaces(KeyspacesCommand::Delete { name: "a".into() });
            }
            state.calls.push(call.clone());
            state.calls.len() - 1
        };
        sleep(Duration::from_millis(1)).await;
        let fault = self.state.lock().fault.filter(|(when, _)| *when == at).map(|(_, fault)| fault);
        let lost = || Err(UnknownOutcome::Interrupted("its leader stopped".into()));
        let group = call.group().map(str::to_owned);
        match fault {
            None if (self.state.lock().fails)(&call) => Ok(Answer::Failed),
            None => Ok(self.state.lock().apply(call)),
            Some(Fault::LeaderStopsBefore) => {
                self.state.lock().restore(group.as_deref());
                Ok(Answer::NoLeader)
            }
            Some(Fault::LeaderStopsAfter) => {
                let mut state = self.state.lock();
                state.apply(call);
                state.restore(group.as_deref());
                lost()
            }
            Some(Fault::IsLate) => {
                self.state.lock().late.push(call);
                lost()
            }
            Some(driver) => {
                match driver {
                    Fault::DriverStopsAfter => drop(self.state.lock().apply(call)),
                    Fault::DriverStopsAndIsLate => self.state.lock().late.push(call),
                    _ => {}
                }
                self.stopped.notify_one();
                std::future::pending().await
            }
        }
    }

    /// Runs a driver until no effect (pending action of a workflow) is left. If a fault stops the driver's node,
    /// another driver continues.
    async fn drive(&self) {
        let mut next_sweep = Instant::now() + SWEEP_INTERVAL;
        while !self.state.lock().keyspaces.effects().is_empty() || Instant::now() >= next_sweep {
            let wakeup = Notify::new();
            let driver = Driver { group_ops: self, wakeup: &wakeup, freeze_threshold: FREEZE_THRESHOLD };
            tokio::select! {
                () = driver.drive(&mut next_sweep) => {}
                () = self.stopped.notified() => {}
            }
        }
    }

    /// Runs `drivers` concurrent drivers until no effect is left. Then appends the remaining items, and delivers the
    /// delayed calls. Returns the calls that the drivers made.
    async fn finish(&self, drivers: usize) -> Vec<Call> {
        futures_util::future::join_all((0..drivers).map(|_| self.drive())).await;
        let calls = {
            let mut state = self.state.lock();
            state.clients(ITEMS as usize);
            for late in std::mem::take(&mut state.late) {
                state.apply(late);
            }
            state.calls.clone()
        };
        // Remove the groups that the delayed calls have created.
        let mut sweep = Instant::now();
        Driver { group_ops: self, wakeup: &Notify::new(), freeze_threshold: FREEZE_THRESHOLD }.drive(&mut sweep).await;
        self.drive().await;
        calls
    }

    /// Runs a scenario with this fault, and returns the final state and the driver's calls.
    async fn run(scenario: Scenario, fault: Option<(usize, Fault)>, drivers: usize) -> (End, Vec<Call>) {
        let world = Self::new(scenario).await;
        world.state.lock().fault = fault;
        world.change_shards();
        let calls = world.finish(drivers).await;
        let state = world.state.lock();
        assert!(state.items.is_empty(), "some keys have no owner");
        let end = state.end();
        let lists: BTreeMap<String, Vec<u32>> =
            end.lists.iter().map(|(key, (_, items))| (key.clone(), items.clone())).collect();
        assert_eq!(lists, state.model, "the keys must have all acknowledged items, in order");
        for (key, (group, _)) in &end.lists {
            let ShardId { shard, .. } = ShardId::of_group(group).unwrap();
            assert!(end.shards[&shard].contains(KeyHash::of(key)), "the table must name the owner of {key}");
        }
        (end, calls)
    }
}

fn group_answer(answer: Result<Answer, UnknownOutcome>, name: &str) -> Result<(), GroupError> {
    let name = name.to_owned();
    match answer {
        Ok(Answer::Done) => Ok(()),
        Ok(Answer::NotFound) => Err(GroupError::NotFound { name }),
        Ok(Answer::AlreadyThere) => Err(GroupError::AlreadyExists { name }),
        Ok(_) => Err(GroupError::NotHappened(no_leader("cluster"))),
        Err(unknown) => Err(GroupError::Unknown(unknown)),
    }
}

fn taken(answer: Result<Answer, UnknownOutcome>, group: &str) -> Result<StepResult, CommandError> {
    match answer? {
        Answer::StepResult(taken) => Ok(taken),
        Answer::Failed => Err(CommandError::Failed("it panicked".into())),
        _ => Err(no_leader(group).into()),
    }
}

fn no_leader(group: &str) -> NotHappened {
    NotHappened::NoLeader { group: group.to_owned(), waited: Duration::ZERO }
}

impl GroupOps for World {
    fn leads(&self) -> bool {
        true
    }

    fn read(&self, read: &mut dyn FnMut(&Keyspaces)) {
        read(&self.state.lock().keyspaces);
    }

    fn propose(&self, command: KeyspacesCommand) -> BoxFuture<Result<(), CommandError>> {
        let world = self.clone();
        Box::pin(async move {
            match world.call(Call::Propose(command)).await? {
                Answer::Done => Ok(()),
                _ => Err(no_leader("keyspaces").into()),
            }
        })
    }

    fn shards(&self, _: &str) -> Option<Box<dyn ShardGroups>> {
        Some(Box::new(self.clone()))
    }

    fn groups(&self) -> Vec<(String, u32)> {
        self.state.lock().groups.keys().map(|group| (group.clone(), Policy::new().replicas())).collect()
    }

    fn set_replicas(&self, group: String, _: u32) -> BoxFuture<Result<(), GroupError>> {
        panic!("the driver must not change the replicas of {group}");
    }

    fn remove_group(&self, group: String) -> BoxFuture<Result<(), GroupError>> {
        let world = self.clone();
        Box::pin(async move { group_answer(world.call(Call::Remove(group.clone())).await, &group) })
    }
}

impl ShardGroups for World {
    fn weigh(&self, _: String, _: crate::KeyHash, _: Duration) -> BoxFuture<Result<(u64, u64), QueryError>> {
        Box::pin(async { Ok((0, 0)) })
    }

    fn add(&self, group: String, _: u32) -> BoxFuture<Result<(), GroupError>> {
        let world = self.clone();
        Box::pin(async move { group_answer(world.call(Call::Add(group.clone())).await, &group) })
    }

    fn take(&self, group: String, step: Step, _: Duration) -> BoxFuture<Result<StepResult, CommandError>> {
        let world = self.clone();
        Box::pin(async move { taken(world.call(Call::Take(group.clone(), step)).await, &group) })
    }

    fn install(&self, group: String, chunk: Chunk, _: Duration) -> BoxFuture<Result<StepResult, CommandError>> {
        let world = self.clone();
        Box::pin(async move { taken(world.call(Call::Install(group.clone(), chunk)).await, &group) })
    }

    fn export(&self, group: String, part: ChunkRequest, timeout: Duration) -> BoxFuture<Result<Exported, QueryError>> {
        let (world, is_in_time) = (self.clone(), timeout >= self.state.lock().export_time);
        Box::pin(async move {
            match world.call(Call::Export(group.clone(), part)).await {
                Ok(Answer::Exported(exported)) if is_in_time => Ok(exported),
                _ => Err(no_leader(&group).into()),
            }
        })
    }

    fn pause(&self, _: String, _: u64, _: Duration) -> BoxFuture<Option<HashRange>> {
        unreachable!("the driver takes no checkpoints")
    }

    fn hold_back(&self, _: String, _: Duration) -> BoxFuture<bool> {
        unreachable!("the driver takes no checkpoints")
    }

    fn resume(&self, _: String, _: u64, _: Duration, _: Duration) -> BoxFuture<Result<bool, CommandError>> {
        unreachable!("the driver takes no checkpoints")
    }

    fn stats(&self, group: String, _: Duration) -> BoxFuture<Result<ShardStats, QueryError>> {
        let world = self.clone();
        Box::pin(async move {
            match world.call(Call::Stats(group.clone())).await {
                Ok(Answer::Stats(stats)) => Ok(stats),
                _ => Err(no_leader(&group).into()),
            }
        })
    }
}

/// Describes a test case for assertion messages.
fn row(scenario: impl std::fmt::Debug, call: &Call, fault: Fault) -> String {
    let call: String = format!("{call:?}").chars().take(160).collect();
    format!("{scenario:?}, {fault:?} at {call}")
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_move_has_the_same_result_with_a_fault_at_any_call() {
    for scenario in SCENARIOS {
        let (expected, calls) = World::run(scenario, None, 1).await;
        let shards = if scenario.aborted.is_some() { scenario.shards.0 } else { scenario.shards.1 };
        assert_eq!((expected.shards.len(), expected.phases.len()), (shards as usize, shards as usize), "{scenario:?}");
        assert!(
            expected.phases.values().all(|phase| matches!(phase, Phase::Serving { .. })),
            "{scenario:?}: {expected:?}"
        );
        assert!(calls.len() > 10, "{scenario:?}: {calls:?}");
        let has_rounds = calls.iter().any(|call| matches!(call, Call::Take(_, Step::Round { .. })));
        assert!(has_rounds || scenario.aborted.is_some(), "{scenario:?}: {calls:?}");
        for (at, call) in calls.iter().enumerate() {
            for fault in FAULTS {
                let what = row(scenario, call, fault);
                let run = World::run(scenario, Some((at, fault)), 1);
                let (end, _) = tokio::time::timeout(Duration::from_secs(600), run).await.expect(&what);
                assert_eq!(end, expected, "{what}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_is_aborted_at_any_point_is_either_undone_or_completed() {
    for shards in [(1, 2), (2, 1)] {
        let (_, calls) = World::run(Scenario { shards, aborted: None }, None, 1).await;
        let mut ends = BTreeMap::new();
        for at in 0..calls.len() {
            let scenario = Scenario { shards, aborted: Some(Abort::At(at)) };
            let (end, after) = World::run(scenario, None, 1).await;
            let serve = end.phases.values().filter(|phase| matches!(phase, Phase::Serving { .. })).count();
            assert_eq!((serve, end.phases.len()), (end.shards.len(), end.shards.len()), "{scenario:?}: {end:?}");
            let was_told = after.iter().any(|call| matches!(call, Call::Take(_, Step::Abandon { .. })));
            *ends.entry((end.shards.len() as u32, was_told)).or_insert(0) += 1;
        }
        // Some aborts come too late, and the move is completed anyway. In some of these runs, the driver still sends
        // the abort to the target shard (the step `Abandon`). In others, it does not.
        assert!(ends.contains_key(&(shards.1, false)) && ends.contains_key(&(shards.1, true)), "{shards:?}: {ends:?}");
        assert!(ends[&(shards.0, true)] > 10, "{shards:?}: {ends:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_concurrent_drivers_give_the_same_result_as_one() {
    for scenario in SCENARIOS {
        let (expected, calls) = World::run(scenario, None, 1).await;
        let (end, twice) = World::run(scenario, None, 2).await;
        assert!(twice.len() > calls.len(), "{scenario:?}");
        assert_eq!(end, expected, "{scenario:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_step_is_retried_with_pauses_even_if_it_is_too_late_to_abort() {
    let steps: [(&str, CallFilter); 2] = [
        ("the source's `Drop` always fails", |call| matches!(call, Call::Take(_, Step::Drop { .. }))),
        ("the target's `Receive` and `Abandon` always fail", |call| {
            matches!(call, Call::Take(_, Step::Receive { .. } | Step::Abandon { .. }))
        }),
    ];
    for (what, fails) in steps {
        let world = World::new(Scenario { shards: (1, 2), aborted: None }).await;
        world.state.lock().fails = fails;
        world.change_shards();
        let minute = Duration::from_secs(60);
        assert!(tokio::time::timeout(minute, world.drive()).await.is_err(), "{what}: the move must not end");
        let calls = std::mem::take(&mut world.state.lock().calls);
        let failed = calls.iter().filter(|call| fails(call)).count();
        assert!((30..=61).contains(&failed) && calls.len() < 150, "{what}: {failed} of {} calls", calls.len());
        world.state.lock().fails = |_| false;
        world.drive().await;
        let end = world.state.lock().end();
        assert!(end.phases.values().all(|phase| matches!(phase, Phase::Serving { .. })), "{what}: {end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_ends_although_each_chunk_takes_many_seconds() {
    let world = World::new(Scenario { shards: (1, 2), aborted: None }).await;
    world.state.lock().export_time = Duration::from_secs(8);
    world.change_shards();
    tokio::time::timeout(Duration::from_secs(60), world.drive()).await.expect("the move ends");
    assert_eq!(world.state.lock().end().shards.len(), 2);
}

mod lifecycle;
