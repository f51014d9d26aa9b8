//! Compares random operations on an agent's collections with `BTreeMap`s. The test plays Raft: it has real shards and
//! their real deciders, and keeps the decided commands in a queue. It then loses, repeats and delays these commands,
//! replaces the leader, restarts shards from snapshots, and moves all keys to a new shard. The agents' feeds must
//! survive the same faults.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft_kv::request::VersionedReply;
use raft_kv::{
    Cursor, Frozen, HashRange, Once, Phase, Precondition, Run, ShardAnswer, ShardCommand, ShardId, ShardQuery,
    ShardReply, Step, StepTaken, Transfer,
};
use rafted_value::harness::{DeciderHarness, HarnessCommand, HarnessRound};
use rafted_value::{Context, Decision, LogTime, Value, decode, encode_to_vec};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use self::store::{Operation, Store, StoreCommand, StoreReply};
use crate::released::command::AgentCommand;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, SlotGrant, UserCommand};

#[crate::agent("store", tells = String)]
mod store {
    use crate::{Context, List, Map};

    /// The state has no other field, so that only its rows ever change.
    #[derive(Default)]
    pub struct Store {
        list: List<u64>,
        map: Map<(i8, String), u64>,
    }

    pub enum Operation {
        Push(u64),
        RemoveItem(u64),
        KeepLast(u64),
        ClearList,
        Put((i8, String), u64),
        Add((i8, String), u64),
        Remove((i8, String)),
        ClearMap,
        Read(i8),
        Tell(u64),
        Refuse,
        Panic,
        End,
    }

    impl Store {
        /// Returns everything that the operations have read.
        pub fn run(&mut self, cx: &mut Context<Self>, operations: Vec<Operation>) -> Result<Vec<u64>, Vec<u64>> {
            let mut seen = Vec::new();
            for operation in operations {
                match operation {
                    Operation::Push(count) => seen.extend((0..count).map(|item| self.list.push(item))),
                    Operation::RemoveItem(age) => {
                        seen.extend(self.list.remove(self.list.next_number().saturating_sub(age)))
                    }
                    Operation::KeepLast(count) => self.list.keep_last(count),
                    Operation::ClearList => self.list.clear(),
                    Operation::Put(key, value) => self.map.put(key, value),
                    Operation::Add(key, more) => drop(self.map.update(&key, |value| *value += more)),
                    Operation::Remove(key) => seen.extend(self.map.remove(&key)),
                    Operation::ClearMap => self.map.clear(),
                    Operation::Read(from) => {
                        seen.extend(self.list.range(..).rev().flat_map(<[u64; 2]>::from));
                        seen.extend(self.map.range((from, String::new())..).map(|(_, value)| value));
                        seen.extend([self.list.len(), self.map.len()]);
                    }
                    Operation::Tell(number) => cx.tell(super::message(number)),
                    Operation::Refuse => return Err(seen),
                    Operation::Panic => std::panic::resume_unwind(Box::new("planned")),
                    Operation::End => cx.end(),
                }
            }
            Ok(seen)
        }
    }
}

/// Returns a message for listeners. It is larger than any row of a collection.
fn message(number: u64) -> String {
    "x".repeat(MIN_MESSAGE_BYTES + 30 * number as usize)
}

const MIN_MESSAGE_BYTES: usize = 100;

#[derive(Clone, Default)]
struct Model {
    list: BTreeMap<u64, u64>,
    next: u64,
    map: BTreeMap<(i8, String), u64>,
}

impl Model {
    /// Returns `None` for a panic.
    fn run(&mut self, operations: &[Operation]) -> Option<StoreReply> {
        let (Self { mut list, mut next, mut map }, mut seen) = (self.clone(), Vec::new());
        for operation in operations.iter().cloned() {
            match operation {
                Operation::Push(count) => {
                    list.extend((next..).zip(0..count));
                    seen.extend(next..next + count);
                    next += count;
                }
                Operation::RemoveItem(age) => seen.extend(list.remove(&next.saturating_sub(age))),
                Operation::KeepLast(count) => list = list.into_iter().rev().take(count as usize).collect(),
                Operation::ClearList => list.clear(),
                Operation::Put(key, value) => drop(map.insert(key, value)),
                Operation::Add(key, more) => drop(map.entry(key).and_modify(|value| *value += more)),
                Operation::Remove(key) => seen.extend(map.remove(&key)),
                Operation::ClearMap => map.clear(),
                Operation::Read(from) => {
                    seen.extend(list.iter().rev().flat_map(|(number, item)| [number, item]));
                    seen.extend(map.range((from, String::new())..).map(|(_, value)| value));
                    seen.extend([list.len() as u64, map.len() as u64]);
                }
                Operation::Refuse => return Some(StoreReply::__RunRefused(seen)),
                Operation::Panic => return None,
                Operation::Tell(_) | Operation::End => {}
            }
        }
        *self = if operations.contains(&Operation::End) { Self::default() } else { Self { list, next, map } };
        Some(StoreReply::Run(seen))
    }
}

type Shard = raft_kv::Shard<AgentCell>;
type Command = ShardCommand<AgentCommand>;

const KEYS: [&str; 3] = ["q/store/a", "q/store/b", "q/store/c"];

#[derive(Clone)]
struct Request {
    id: u64,
    key: &'static str,
    /// `None` ends the agent from outside.
    operations: Option<Vec<Operation>>,
    rejected_in: Option<u64>,
}

struct World {
    random: StdRng,
    registry: Arc<Registry>,
    /// The owner of all keys, and the target of the next move.
    shards: [Shard; 2],
    workflow: u64,
    leader: DeciderHarness<Shard>,
    /// Numbers requests, rounds and log entries.
    clock: u64,
    waiting: Vec<Request>,
    /// The decided commands with their rounds.
    log: VecDeque<(u64, Request, Command)>,
    models: BTreeMap<&'static str, Model>,
    feeds: BTreeMap<&'static str, Vec<String>>,
    events: BTreeMap<&'static str, u32>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut registry = Registry::new();
        registry.register::<Store>().unwrap();
        let (registry, random) = (Arc::new(registry), StdRng::seed_from_u64(seed));
        let leader = DeciderHarness::new().unwrap().with_environment(registry.clone());
        let (shards, waiting, log, models, feeds, events) = Default::default();
        let mut world =
            Self { random, registry, shards, workflow: 2, leader, clock: 1, waiting, log, models, feeds, events };
        world.take(0, Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL });
        world
    }

    fn command(&mut self, shard: usize, command: Command) -> ShardReply<AgentReply> {
        self.clock += 1;
        let context = Context::new(LogTime::from_millis(self.clock), self.clock, Some(&*self.registry));
        self.shards[shard].command_in(&context.with_version(Shard::VERSION), command)
    }

    fn take(&mut self, shard: usize, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.command(shard, ShardCommand::Take(step)) else { unreachable!() };
        taken.unwrap()
    }

    fn operation(&mut self) -> Operation {
        let number = self.random.random_range(0..40);
        let key = (self.random.random_range(-2..2), ["", "\0", "a"][number as usize % 3].to_owned());
        match self.random.random_range(0..125) {
            0..15 => Operation::Push(number),
            15..22 => Operation::RemoveItem(number),
            22..30 => Operation::KeepLast(number),
            30..50 => Operation::Put(key, number),
            50..65 => Operation::Add(key, number),
            65..72 => Operation::Remove(key),
            72..74 => Operation::ClearList,
            74..76 => Operation::ClearMap,
            76..79 => Operation::Refuse,
            79..81 => Operation::Panic,
            81..82 => Operation::End,
            100.. => Operation::Tell(number),
            _ => Operation::Read(key.0),
        }
    }

    fn send(&mut self, key: &'static str, operations: Option<Vec<Operation>>) {
        self.clock += 1;
        self.waiting.push(Request { id: self.clock, key, operations, rejected_in: None });
    }

    fn decide(&mut self) {
        self.clock += 1;
        let command = |Request { id, key, operations, .. }: Request| {
            let command = operations.map_or(AgentCommand::Drop { incarnation: 1 }, |operations| {
                let command = encode_to_vec(&StoreCommand::Run { operations }).unwrap();
                let grant = Some(SlotGrant { reservation: 1, use_by: u64::MAX });
                AgentCommand::FromProgram(UserCommand {
                    incarnation: 1,
                    version: 1,
                    tick_millis: 1,
                    grant,
                    origin: None,
                    command,
                })
            });
            let once = Some(Once { client: format!("c{id}"), serial: 0, fingerprint: 0 });
            ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once, command })
        };
        let candidate = |request: &Request| HarnessCommand {
            id: request.id.into(),
            rejected_in: request.rejected_in,
            command: command(request.clone()),
        };
        let (number, requests) = (self.clock, std::mem::take(&mut self.waiting));
        let ended = self.log.iter().map(|entry| entry.0).min().unwrap_or(number) - 1;
        let round = HarnessRound { number, ended, term: 1, is_current: false, log_time: LogTime::from_millis(number) };
        let decisions = self.leader.decide(&self.shards[0], round, requests.iter().map(candidate).collect()).unwrap();
        for (request, decision) in requests.into_iter().zip(decisions) {
            match decision.unwrap() {
                Decision::Decided(decided) => self.log.push_back((number, request, decided)),
                Decision::Unchanged => self.log.push_back((number, request.clone(), command(request))),
                _ => self.waiting.push(request),
            }
        }
    }

    /// Applies the oldest decided command, and compares its reply with the model's.
    fn apply(&mut self) {
        let Some((round, request, command)) = self.log.pop_front() else { return };
        let reply = match self.command(0, command) {
            ShardReply::Ran(VersionedReply { repeated: true, .. }) | ShardReply::Refused(_) => {
                return self.count("duplicate");
            }
            ShardReply::Ran(ran) => ran.reply,
            other => panic!("{other:?}"),
        };
        let (event, reply) = match reply {
            AgentReply::Ran { reply, activated } => {
                (if activated { "created" } else { "ran" }, Some(decode(&reply).unwrap()))
            }
            AgentReply::Declined(reply) => ("ran", Some(decode(&reply).unwrap())),
            AgentReply::Failed(reason) if reason.ends_with("planned") => ("panic", None),
            AgentReply::Failed(reason) if reason.ends_with("on another state") => {
                self.waiting.push(Request { rejected_in: Some(round), ..request });
                return self.count("stale");
            }
            AgentReply::Dropped => return drop((self.models.remove(request.key), self.feeds.remove(request.key))),
            other => panic!("{other:?}"),
        };
        let operations = request.operations.unwrap();
        assert_eq!(reply, self.models.entry(request.key).or_default().run(&operations), "{operations:?}");
        self.check_feed(request.key, if matches!(reply, Some(StoreReply::Run(_))) { &operations } else { &[] });
        self.count(event);
    }

    fn check_feed(&mut self, key: &'static str, committed: &[Operation]) {
        let expected = self.feeds.entry(key).or_default();
        for operation in committed {
            if let Operation::Tell(number) = operation {
                expected.push(message(*number));
            }
        }
        let query = AgentQuery::Told { incarnation: 1, after: Box::default() };
        let found: Vec<String> = match self.shards[0].query(ShardQuery::Get { key: key.into(), query }) {
            ShardAnswer::Got { answer: AgentAnswer::Told(feed), .. } => {
                feed.messages().filter_map(|told| crate::agent::listeners::read(&told)).collect()
            }
            _ => Vec::new(),
        };
        assert!(found == *expected, "{key} has {} messages instead of {}", found.len(), expected.len());
    }

    /// The new leader knows nothing of the commands in the log. It loses some, and callers repeat a few.
    fn elect(&mut self) {
        self.leader = DeciderHarness::new().unwrap().with_environment(self.registry.clone());
        self.waiting.extend(self.log.iter().take(3).map(|entry| entry.1.clone()));
        self.log.truncate(self.random.random_range(0..=self.log.len()));
    }

    /// Takes the next step of a move, or aborts the move.
    fn advance_move(&mut self) {
        let (workflow, transfer) = (self.workflow, Transfer { workflow: self.workflow, range: HashRange::ALL });
        let Phase::Sending { round, .. } = self.shards[0].stats().phase else {
            self.take(1, Step::Receive { id: ShardId { keyspace: 1, shard: workflow }, transfer });
            self.take(0, Step::Send { transfer });
            return;
        };
        if self.copy_chunk(round) {
            return;
        }
        match self.random.random_range(0..4) {
            0 if round < 2 => {
                self.take(0, Step::Round { workflow, round: round + 1 });
                return;
            }
            1 => {
                self.take(1, Step::Abandon { workflow });
                self.take(0, Step::Unfreeze { workflow });
            }
            _ => {
                let StepTaken { round, last_version, log_time, .. } =
                    self.take(0, Step::Freeze { workflow, finished: round });
                while self.copy_chunk(round) {}
                self.take(1, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
                self.take(0, Step::Drop { workflow, target: None });
                self.shards.swap(0, 1);
                self.elect();
                self.count("moved");
            }
        }
        while self.take(1, Step::Sweep).unswept > 0 {}
        assert!(std::mem::take(&mut self.shards[1]).table().is_empty());
        self.workflow += 1;
    }

    /// Returns `false` if the round is complete.
    fn copy_chunk(&mut self, round: u32) -> bool {
        let Phase::Receiving { progress, .. } = self.shards[1].stats().phase else { unreachable!() };
        let from = if progress.round < round { Cursor::Start } else { progress.cursor };
        let query = ShardQuery::Export { workflow: self.workflow, round, chunk: progress.next_chunk, from };
        let ShardAnswer::Exported(chunk) = self.shards[0].query(query) else { return false };
        matches!(self.command(1, ShardCommand::Install(chunk)), ShardReply::Taken(Ok(_)))
    }

    fn step(&mut self) {
        match self.random.random_range(0..100) {
            0..25 if self.waiting.len() + self.log.len() < 12 => {
                let operations = (0..self.random.random_range(1..5)).map(|_| self.operation()).collect();
                let (key, is_call) = (KEYS[self.random.random_range(0..KEYS.len())], self.random.random_bool(0.98));
                self.send(key, is_call.then_some(operations));
            }
            25..40 => self.decide(),
            40..45 => self.advance_move(),
            45..47 => self.elect(),
            47 => self.shards = decode(&encode_to_vec(&self.shards).unwrap()).unwrap(),
            // The command expires before it reaches the log.
            48..50 => drop(self.log.pop_front()),
            _ => self.apply(),
        }
    }

    fn settle(&mut self) {
        while !self.waiting.is_empty() || !self.log.is_empty() {
            self.decide();
            (0..self.log.len()).for_each(|_| self.apply());
        }
    }

    /// Returns the rows of collections.
    fn rows(&self) -> impl Iterator<Item = Arc<[u8]>> {
        self.shards[0].table().range(&[], &[u8::MAX]).map(|(_, row)| row).filter(|row| row.len() < MIN_MESSAGE_BYTES)
    }

    /// While one key always has a pending command, the leader must still let go of rows that were deleted.
    fn check_busy_key(&mut self) {
        self.send(KEYS[0], Some(vec![Operation::Push(1)]));
        self.settle();
        let old = Vec::from_iter(self.rows().map(|row| Arc::downgrade(&row)));
        KEYS.iter().for_each(|key| self.send(key, Some(vec![Operation::ClearMap, Operation::KeepLast(0)])));
        for _ in 0..5 {
            self.send(KEYS[0], Some(vec![Operation::Push(1)]));
            self.decide();
            (1..self.log.len()).for_each(|_| self.apply());
            self.command(0, ShardCommand::Tick { limit: 0 });
        }
        assert_eq!(old.iter().filter(|row| row.strong_count() > 0).count(), 0, "deleted rows are still in memory");
    }

    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }
}

fn check(seed: u64) {
    println!("seed {seed}");
    let mut world = World::new(seed);
    (0..1_500).for_each(|_| world.step());
    while matches!(world.shards[0].stats().phase, Phase::Sending { .. }) {
        world.advance_move();
    }
    KEYS.iter().for_each(|key| world.send(key, Some(vec![Operation::Read(i8::MIN)])));
    world.settle();
    world.command(0, ShardCommand::Tick { limit: 0 });
    let expected: usize = world.models.values().map(|model| model.list.len() + model.map.len()).sum();
    assert_eq!(world.rows().count(), expected, "the table has garbage");
    world.check_busy_key();
    assert_eq!(Vec::from_iter(world.events.into_keys()), ["created", "duplicate", "moved", "panic", "ran", "stale"]);
}

#[test]
fn messages_make_no_decision_stale() {
    let mut world = World::new(0);
    for number in 0..40 {
        world.send(KEYS[0], Some(vec![Operation::Tell(number)]));
        world.send(KEYS[0], Some(vec![Operation::Push(1), Operation::Tell(number), Operation::Read(0)]));
        world.decide();
        world.apply();
    }
    world.settle();
    assert_eq!(Vec::from_iter(world.events), [("created", 1), ("ran", 79)]);
}

#[test]
fn collections_behave_like_sorted_maps_despite_faults() {
    (0..4).for_each(check);
}

#[test]
#[ignore = "long"]
fn collections_behave_like_sorted_maps_with_many_seeds() {
    (4..60).for_each(check);
}
