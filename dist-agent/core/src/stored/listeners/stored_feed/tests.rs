//! Tests of stored feeds, alone and in real shards. `collections/model_tests.rs` adds a leader and its faults.

use raft_kv::{
    Cursor, Frozen, HashRange, KeyHash, KeyedValue as _, Phase, Precondition, Run, ShardAnswer, ShardCommand, ShardId,
    ShardQuery, ShardReply, Step, StepTaken, Transfer,
};
use rafted_value::{LogTime, PieceReader, PieceWriter, Table, Value, encode_to_vec};
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::agent::listeners::{Tells, read};
use crate::agent::{Agent, Outcome};
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::rules::Rules;
use crate::state_machine::registry::Registry;
use crate::stored::listeners::feed::KEPT_AFTER_END;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, SlotGrant, UserCommand};

#[test]
fn a_feed_has_the_newest_messages_that_fit_its_limits() {
    let largest = MAX_MESSAGE_BYTES - HEAD_BYTES - 1..=MAX_MESSAGE_BYTES;
    for (seed, sizes) in (1..).zip([0..=8, 0..=300, 0..=2_000, 0..=32 << 10, 0..=200_000, largest]) {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let context = Context::new(LogTime::from_millis(7), 1, None);
        let (mut feed, mut table, mut all) = (StoredFeed::from(Feed::new(&context)), Table::default(), Vec::new());
        let (epoch, mut evicted) = (feed.newest.epoch, 0);
        for round in 0..if *sizes.start() == 0 { 60 } else { 20 } {
            // Commands in the older format can still arrive after the upgrade.
            let context = context.with_version(if round < 5 || round % 7 == 0 { 4 } else { 5 });
            let count = random.random_range(0..(MAX_KEPT_BYTES / sizes.end() * 3).clamp(5, 100));
            let message = |_| Told { form: random.random(), bytes: vec![7; random.random_range(sizes.clone())] };
            let new: Box<[Told]> = (0..count).map(message).collect();
            all.extend_from_slice(&new);
            feed = feed.with(&context, new);
            if let Some(part) = feed.apply(&context.with_table(&table, round), "k") {
                assert_eq!(part.begin(), Position { epoch, number: evicted as u64 }, "seed {seed}");
                assert!(part.messages().eq(all[evicted..part.end().number as usize].iter().cloned()), "seed {seed}");
                evicted = part.end().number as usize;
            }
            feed.rows.write_to(&mut table, "k");
            let mut bytes = 0;
            let fits = |told: &&Told| {
                bytes += told.size().min(HEAD_BYTES + SMALL_MESSAGE_BYTES);
                bytes <= MAX_KEPT_BYTES
            };
            let kept = all.iter().rev().take(MAX_KEPT_MESSAGES as usize).take_while(fits).count();
            assert_eq!(evicted + kept, all.len(), "seed {seed}");
            let after = |epoch, number| feed.after(&context.with_table(&table, 0), "k", Position { epoch, number });
            let seen = random.random_range(evicted.saturating_sub(2)..=all.len());
            let (rest, whole) = (after(epoch, seen as u64), after(epoch ^ 1, seen as u64));
            for (part, from) in [(&rest, seen.max(evicted)), (&whole, evicted), (&after(epoch, u64::MAX), all.len())] {
                assert_eq!((part.begin().number, part.end().number), (from as u64, all.len() as u64), "seed {seed}");
                assert!(part.messages().eq(all[from..].iter().cloned()), "seed {seed}");
            }
            assert!(table.rows().map(|(_, row)| row.len()).sum::<usize>() < whole.bytes() + BATCH_BYTES, "seed {seed}");
            assert!(!Rules::of(&context).batches_messages || feed.bytes() <= BATCH_BYTES, "seed {seed}");
        }
    }
}

#[test]
fn a_chain_of_predictions_has_only_the_messages_of_its_last_command() {
    let (context, told) = (Context::new(LogTime::default(), 1, None), Told { form: 0, bytes: vec![0; 5_000] });
    let feed = (0..3).fold(StoredFeed::from(Feed::new(&context)), |feed, _| feed.with(&context, [told.clone()].into()));
    assert_eq!(feed.bytes(), told.size());
}

rafted_value::messages! { struct Teller(String); }

impl Tells for Teller {
    type Message = u64;
}

impl Agent for Teller {
    const MODULE: &'static str = "teller";
    /// The first and the last message, and the size of the next state. `None` ends the agent.
    type Command = (u64, u64, Option<u32>);
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (first, last, size): Self::Command) -> Outcome<Self, ()> {
        let outcome = size.map_or(Outcome::remove(()), |size| Outcome::set(Self("x".repeat(size as usize)), ()));
        (first..=last).fold(outcome, Outcome::tell)
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

type Shard = raft_kv::Shard<AgentCell>;

const KEY: &str = "q/teller/a";

struct Replica {
    shard: Shard,
    registry: Registry,
    forms: u32,
    millis: u64,
}

impl Replica {
    fn new(forms: u32, step: Step) -> Self {
        let mut replica = Self { shard: Shard::default(), registry: Registry::new(), forms, millis: 0 };
        replica.registry.register::<Teller>().unwrap();
        replica.take(step);
        replica
    }

    fn serving(forms: u32) -> Self {
        Self::new(forms, Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL })
    }

    fn command(&mut self, command: <Shard as Value>::Command) -> <Shard as Value>::Reply {
        self.millis += 1;
        let context = Context::new(LogTime::from_millis(self.millis), self.millis, Some(&self.registry));
        self.shard.command_in(&context.with_version(Shard::version_in(self.forms)), command)
    }

    fn take(&mut self, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.command(ShardCommand::Take(step)) else { unreachable!() };
        taken.unwrap()
    }

    fn tell(&mut self, first: u64, last: u64, size: Option<u32>) {
        let command = encode_to_vec(&(first, last, size)).unwrap();
        let grant = Some(SlotGrant { reservation: 1, use_by: u64::MAX });
        let command = UserCommand { incarnation: 1, version: 1, tick_millis: 1, grant, origin: None, command };
        let (key, command) = (KEY.into(), AgentCommand::User(command));
        self.command(ShardCommand::Run(Run { key, precondition: Precondition::None, once: None, command }));
    }

    fn query(&self, query: AgentQuery) -> AgentAnswer {
        match self.shard.query(ShardQuery::Get { key: KEY.into(), query }) {
            ShardAnswer::Got { answer, .. } => answer,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that exactly these messages are kept, each under its own number. Returns the epoch.
    #[track_caller]
    fn check(&self, first: u64, last: u64) -> u64 {
        let answer = self.query(AgentQuery::Told { incarnation: 1, after: Box::default() });
        let AgentAnswer::Told(feed) = answer else { panic!("{answer:?}") };
        assert_eq!((feed.first, feed.end().number), (first, last));
        assert!(feed.messages().map(|told| read::<u64>(&told).unwrap()).eq(first..=last));
        feed.epoch
    }

    fn restart(&mut self) {
        let (version, mut pieces) = (Shard::VERSION, Vec::new());
        assert!(self.shard.write_pieces_as(version, &mut PieceWriter::to_list(&mut pieces)).unwrap());
        self.shard = Shard::read_pieces(version, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap();
    }

    #[track_caller]
    fn park(&mut self) {
        self.shard.tidy_table(&Context::new(LogTime::default(), 0, None), u64::MAX);
        assert!(self.shard.value(KEY).is_none(), "the agent is still in memory");
    }

    fn copy_round(&mut self, source: &Self, round: u32) {
        while let Phase::Receiving { progress, transfer: Transfer { workflow, .. }, .. } = self.shard.stats().phase
            && let from = if progress.round < round { Cursor::Start } else { progress.cursor }
            && let query = (ShardQuery::Export { workflow, round, chunk: progress.next_chunk, from })
            && let ShardAnswer::Exported(chunk) = source.shard.query(query)
            && let ShardReply::Taken(Ok(_)) = self.command(ShardCommand::Install(chunk))
        {}
    }
}

#[test]
fn a_feed_moves_to_rows_after_the_upgrade_and_stays_out_of_collections_and_backups() {
    let mut replica = Replica::serving(3);
    replica.tell(1, 1_200, Some(0));
    replica.restart();
    let (epoch, saved) = (replica.check(201, 1_200), replica.query(AgentQuery::Cell));
    assert!(replica.shard.table().is_empty());
    replica.forms = 4;
    replica.tell(1_201, 1_201, Some(0));
    let cell = replica.shard.value(KEY).unwrap();
    assert!(cell.size() < 2 * BATCH_BYTES as u64 && cell.rows == Rows::default());
    assert!(replica.shard.stats().bytes > 16_000, "the rows count toward the size of the shard");
    assert_eq!(replica.query(AgentQuery::Cell), saved);
    replica.restart();
    replica.park();
    assert_eq!(replica.check(202, 1_201), epoch);
    replica.tell(1_202, 1_500, Some(0));
    replica.check(501, 1_500);
}

#[test]
fn a_feed_follows_its_agent_in_a_split_while_it_changes() {
    let range = HashRange::divide(2).into_iter().find(|half| half.contains(KeyHash::of(KEY))).unwrap();
    let (workflow, mut source) = (2, Replica::serving(4));
    let transfer = Transfer { workflow, range };
    let mut target = Replica::new(4, Step::Receive { id: ShardId { keyspace: 1, shard: 1 }, transfer });
    source.tell(1, 900, Some(0));
    let epoch = source.check(1, 900);
    source.take(Step::Send { transfer });
    target.copy_round(&source, 0);
    source.tell(901, 1_400, Some(0));
    let StepTaken { round, last_version, log_time, .. } = source.take(Step::Freeze { workflow, finished: 0 });
    target.copy_round(&source, round);
    target.take(Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
    assert!(target.shard.table() == source.shard.table());
    source.take(Step::Drop { workflow, target: None });
    while source.take(Step::Sweep).unswept > 0 {}
    assert!(source.shard.table().is_empty());
    target.tell(1_401, 1_600, Some(0));
    assert_eq!(target.check(601, 1_600), epoch);
}

#[test]
fn a_recreated_agent_continues_its_feed_unless_the_feed_has_expired() {
    let mut replica = Replica::serving(4);
    replica.tell(1, 200, Some(0));
    replica.tell(201, 400, None);
    let epoch = replica.check(1, 400);
    replica.tell(401, 600, Some(0));
    replica.tell(601, 601, None);
    assert_eq!(replica.check(1, 601), epoch);
    replica.park();
    replica.millis += 2 * KEPT_AFTER_END.as_millis() as u64;
    replica.command(ShardCommand::Tick { limit: 1 });
    assert!(replica.shard.table().is_empty());
    replica.tell(1, 100, Some(0));
    assert_ne!(replica.check(1, 100), epoch);
}

#[test]
fn a_large_agent_is_parked_even_if_it_is_near_its_limit() {
    for (size, reported) in [(1 << 20, 0), (5 << 20, 1)] {
        let mut replica = Replica::serving(4);
        replica.tell(1, 100, Some(size));
        assert_eq!(replica.shard.with_work(1).len(), reported);
        replica.park();
        replica.check(1, 100);
    }
}
