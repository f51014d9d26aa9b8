//! Two real shards with their deciders. The test plays Raft, and moves the upper half of the hashes between the shards.

use std::collections::BTreeMap;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use raft_kv::{
    Cursor, Frozen, HashRange, HistoryAnswer, HistoryQuery, KeepHistory, KeyHash, Once, Phase, Precondition, RowBatch,
    Run, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply, Step, StepTaken, Transfer,
};
use rafted_value::harness::{DeciderHarness, HarnessCommand, HarnessRound};
use rafted_value::{Context, Decision, Forms, LogTime, Value, decode, encode_to_vec};

use crate::Agent;
use crate::released::command::AgentCommand;
use crate::state_machine::history::reading::{Answer, Query};
use crate::state_machine::local_state::InUse;
use crate::state_machine::registry::Registry;
use crate::stored::history::{RewindRequest, Rewound};
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, Restore, SlotGrant, UserCommand};

type Shard = raft_kv::Shard<AgentCell>;
type Command = ShardCommand<AgentCommand>;

/// An agent's version and state, and the name, totals, counter and rows of each collection.
pub(super) type Content = Option<(u32, Vec<u8>, Vec<(String, [u64; 3], Vec<(Vec<u8>, Arc<[u8]>)>)>)>;

const MIDDLE: KeyHash = KeyHash(1 << 31);

pub(super) struct World {
    pub(super) shards: [Shard; 2],
    /// The time in ms. It also numbers rounds and log entries.
    pub(super) clock: u64,
    pub(super) moves: u64,
    /// The forms in which commands are written.
    pub(super) forms: u32,
    /// The command for rewinds.
    pub(super) rewind: fn(RewindRequest) -> AgentCommand,
    /// The last command in the log.
    pub(super) logged: Option<Command>,
    pub(super) registry: Arc<Registry>,
    /// The shard that owns the upper half.
    upper: usize,
    /// The rows that each key has had under each stamp. If this is set, the rows are checked after each command.
    pub(super) stamps: Option<BTreeMap<String, BTreeMap<u64, RowBatch>>>,
}

impl World {
    pub(super) fn new<A: Agent>(keep_ms: u64) -> Self {
        let (shards, registry) = (Default::default(), Arc::new(Registry::new()));
        let mut world = Self {
            shards,
            clock: 1 << 40,
            moves: 0,
            forms: Forms::NEWEST,
            rewind: AgentCommand::Rewind,
            logged: None,
            registry,
            upper: 0,
            stamps: None,
        };
        world.deploy::<A>();
        world.take(0, Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL });
        world.keep(keep_ms);
        world
    }

    pub(super) fn deploy<A: Agent>(&mut self) {
        let mut registry = Registry::new();
        registry.register::<A>().unwrap();
        registry
            .local
            .learn_versions_from(Box::new(|_| Some(InUse { version: A::VERSION, is_held: false, is_known: true })));
        self.registry = Arc::new(registry);
    }

    pub(super) fn keep(&mut self, keep_ms: u64) {
        for (shard, hash) in [(0, KeyHash(0)), (self.upper, MIDDLE)] {
            self.log(shard, ShardCommand::KeepHistory(Box::new(KeepHistory { hash, group: "book".into(), keep_ms })));
        }
    }

    pub(super) fn now(&self) -> LogTime {
        LogTime::from_millis(self.clock)
    }

    pub(super) fn call<A: Agent>(
        &mut self,
        key: &str,
        command: &A::Command,
        once: Option<Once>,
    ) -> ShardReply<AgentReply> {
        let (grant, command) = (Some(SlotGrant { reservation: 1, use_by: u64::MAX }), encode_to_vec(command).unwrap());
        let command = UserCommand { incarnation: 1, version: A::VERSION, tick_millis: 1, grant, origin: None, command };
        self.run(key, AgentCommand::FromProgram(command), once)
    }

    pub(super) fn send(&mut self, key: &str, command: AgentCommand) -> AgentReply {
        let ShardReply::Ran(ran) = self.run(key, command, None) else { panic!("{key} is not served") };
        ran.reply
    }

    /// Takes the first step of a rewind.
    pub(super) fn begin_rewind(&mut self, key: &str, to: LogTime) -> Rewound {
        let newest = self.history(key, u64::MAX, 1).shown.first().map_or(0, |shown| shown.id);
        match self.send(key, (self.rewind)(RewindRequest { incarnation: 1, to, newest })) {
            AgentReply::Rewound(rewound) => rewound,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn pass(&mut self, millis: u64) {
        self.clock += millis;
        (0..=self.upper).for_each(|shard| drop(self.log(shard, ShardCommand::Tick { limit: 100 })));
    }

    pub(super) fn restart(&mut self) {
        self.shards = decode(&encode_to_vec(&self.shards).unwrap()).unwrap();
    }

    pub(super) fn cell(&self, key: &str) -> Option<&AgentCell> {
        self.shards[self.owner(key)].value(key)
    }

    pub(super) fn content(&self, key: &str) -> Content {
        let (cell, context) = (self.cell(key)?, self.context().with_table(self.shards[self.owner(key)].table(), 0));
        let collections = cell.rows.collections().map(|(name, count, bytes)| {
            let rows = cell.rows.open(&context, key, name);
            (name.to_owned(), [count, bytes, rows.counter()], rows.range(Unbounded, Unbounded).collect())
        });
        let mut collections = Vec::from_iter(collections);
        collections.sort();
        Some((cell.version, cell.state.clone()?, collections))
    }

    /// Returns the command that restores the agent as it is now.
    pub(super) fn save(&self, key: &str) -> AgentCommand {
        let query = ShardQuery::Get { key: key.into(), query: AgentQuery::Cell };
        let answer = self.shards[self.owner(key)].query_in(&self.context(), query);
        let ShardAnswer::Got { answer: AgentAnswer::Cell { cell, .. }, .. } = answer else { panic!("{answer:?}") };
        AgentCommand::Restore(Restore { incarnation: 1, cell, replace: true })
    }

    pub(super) fn history(&self, key: &str, end: u64, limit: u32) -> Answer {
        let query = encode_to_vec(&Query { incarnation: 1, first: 0, end, limit, counts: false }).unwrap();
        let query = ShardQuery::History(Box::new(HistoryQuery::Read { key: key.into(), query }));
        let ShardAnswer::History(answer) = self.shards[self.owner(key)].query_in(&self.context(), query) else {
            panic!()
        };
        let HistoryAnswer::Read(answer) = *answer else { panic!() };
        decode(&answer).unwrap()
    }

    /// Takes the next step of a split or merge. Returns whether that has ended.
    pub(super) fn advance_move(&mut self) -> bool {
        let (source, target, workflow) = (self.upper, 1 - self.upper, self.moves + 2);
        let transfer = Transfer { workflow, range: HashRange::new(MIDDLE, HashRange::ALL.upper()).unwrap() };
        let Phase::Sending { round, .. } = self.shards[source].stats().phase else {
            self.take(target, Step::Receive { id: ShardId { keyspace: 1, shard: workflow * target as u64 }, transfer });
            self.take(source, Step::Send { transfer });
            return false;
        };
        if self.copy_chunk(round) {
            return false;
        }
        let StepTaken { round, last_version, log_time, .. } =
            self.take(source, Step::Freeze { workflow, finished: round });
        while self.copy_chunk(round) {}
        self.take(target, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
        self.take(source, Step::Drop { workflow, target: None });
        while self.take(source, Step::Sweep).unswept > 0 {}
        if source == 1 {
            self.shards[1] = Shard::default();
        }
        (self.upper, self.moves) = (target, self.moves + 1);
        true
    }

    pub(super) fn remove_prefix(&mut self, key: &str) {
        self.log(self.owner(key), ShardCommand::RemovePrefix { prefix: key.into(), limit: 1 });
    }

    fn copy_chunk(&mut self, round: u32) -> bool {
        let Phase::Receiving { progress, .. } = self.shards[1 - self.upper].stats().phase else { panic!() };
        let from = if progress.round < round { Cursor::Start } else { progress.cursor };
        let query = ShardQuery::Export { workflow: self.moves + 2, round, chunk: progress.next_chunk, from };
        let ShardAnswer::Exported(chunk) = self.shards[self.upper].query(query) else { return false };
        matches!(self.log(1 - self.upper, ShardCommand::Install(chunk)), ShardReply::Taken(Ok(_)))
    }

    fn owner(&self, key: &str) -> usize {
        if KeyHash::of(key) < MIDDLE { 0 } else { self.upper }
    }

    fn context(&self) -> Context<'_> {
        Context::new(self.now(), self.clock, Some(&*self.registry))
    }

    fn run(&mut self, key: &str, command: AgentCommand, once: Option<Once>) -> ShardReply<AgentReply> {
        if let Some(stamps) = &mut self.stamps {
            stamps.entry(key.to_owned()).or_default();
        }
        self.log(
            self.owner(key),
            ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once, command }),
        )
    }

    fn take(&mut self, shard: usize, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.log(shard, ShardCommand::Take(step)) else { panic!() };
        taken.unwrap()
    }

    /// Decides a command, and applies it.
    fn log(&mut self, shard: usize, command: Command) -> ShardReply<AgentReply> {
        self.clock += 2;
        let (number, log_time) = (self.clock, self.now());
        let mut leader = DeciderHarness::<Shard>::new().unwrap().with_environment(self.registry.clone());
        let round = HarnessRound { number, ended: number - 1, term: 1, is_current: true, log_time };
        let candidate = HarnessCommand { id: number.into(), rejected_in: None, command: command.clone() };
        let command = match leader.decide(&self.shards[shard], round, vec![candidate]).unwrap().remove(0).unwrap() {
            Decision::Decided(decided) => decided,
            Decision::Unchanged => command,
            _ => panic!("the command was not decided"),
        };
        self.logged = Some(command.clone());
        let context = Context::new(log_time, number, Some(&*self.registry)).with_term(1);
        let is_move = matches!(command, ShardCommand::Take(_) | ShardCommand::Install(_));
        let reply = self.shards[shard].command_in(&context.with_version(Shard::version_in(self.forms)), command);
        if !is_move {
            self.check_stamps();
        }
        reply
    }

    /// A backup skips the rows whose stamp it knows.
    fn check_stamps(&mut self) {
        let mut stamps = self.stamps.take();
        for (key, known) in stamps.iter_mut().flatten() {
            let Some(cell) = self.cell(key) else { continue };
            let context = self.context().with_table(self.shards[self.owner(key)].table(), 0);
            for part in cell.backlog_rows().into_iter().chain([&cell.rows]) {
                let (rows, _) = part.page(&context, key, &[], usize::MAX);
                let earlier = known.entry(part.stamp()).or_insert_with(|| rows.clone());
                assert!(*earlier == rows, "the rows of {key} have changed, but their stamp has not");
            }
        }
        self.stamps = stamps;
    }
}
