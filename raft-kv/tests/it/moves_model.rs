//! Runs shards that split and merge in a seeded random simulation, and compares their contents with a plain map. A
//! *move* transfers a hash range from a source shard to a target shard, and a *driver* sends the steps of the move to
//! both shards. Clients send random commands and retry them, and some keys lie at the borders of the moving ranges.
//! Drivers fail midway, repeat each other's steps, and send outdated steps. The shards' log times differ, and shards
//! are restored from snapshots. With odd seeds, all keys are parked before each command.

use std::collections::BTreeMap;

use raft_kv::{
    Chunk, Cursor, Frozen, HashRange, KeyHash, Phase, Precondition, Run, Shard, ShardAnswer, ShardCommand, ShardId,
    ShardQuery, ShardReply, ShardStats, Step, StepTaken, Transfer,
};
use rafted_value::LogTime;
use rafted_value::encoded::{CommandId, SessionId};
use rafted_value::harness::{HarnessOutcome, ValueHarness};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::values::{List, ListCommand};

const SEEDS: u64 = 60;
const STEPS: u64 = 500;
/// The maximum number of shards that serve at the same time.
const MAX_SHARDS: usize = 5;
const SESSIONS: u128 = 3;

/// A client's command, and what is known about its outcome.
#[derive(Clone)]
struct Sent {
    id: CommandId,
    key: String,
    command: ListCommand,
    /// The reply that the command produced when it ran, whether or not the client got that reply.
    ran: Option<u64>,
    /// The reply that the client got.
    reply: Option<u64>,
    /// Whether the client has learned that the command did not run, and has stopped retrying it.
    was_given_up: bool,
    /// Whether the client has stopped retrying the command without knowing its outcome.
    was_closed: bool,
    /// Whether an attempt or its reply was lost, so that the client must assume that the command may have run.
    maybe: bool,
    /// The number of each attempt, and the shard to which the attempt was sent.
    went: Vec<(u32, u64)>,
}

impl Sent {
    fn is_open(&self) -> bool {
        self.reply.is_none() && !self.was_given_up && !self.was_closed
    }
}

/// The progress of a move, as recorded in the state that all drivers share.
#[derive(Clone, Copy)]
struct Moving {
    workflow: u64,
    source: u64,
    target: u64,
    range: HashRange,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Open,
    Copy,
    Freeze,
    Finish(Frozen),
    Own(Frozen),
    Drop,
    Abandon,
    Unfreeze,
}

/// A bug that is injected into moves on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum PlantedBug {
    Nothing,
    /// The target does not get the writes that were made while the range was copied.
    LaterRoundsAreEmpty,
    /// The target does not learn which commands have run.
    SessionsStayBehind,
    /// After a driver has failed midway, the source serves the range again, although the target already owns it.
    SourceServesOn,
}

struct World {
    seed: u64,
    planted: PlantedBug,
    random: StdRng,
    shards: BTreeMap<u64, ValueHarness<Shard<List>>>,
    /// The routing table: the range that each shard owns.
    table: BTreeMap<u64, HashRange>,
    moving: Option<Moving>,
    next_workflow: u64,
    /// The commands that drivers have sent, each with its shard. A delayed driver may send any of them again.
    old: Vec<(u64, ShardCommand<ListCommand>)>,
    model: BTreeMap<String, Vec<u32>>,
    /// The latest version of each key.
    versions: BTreeMap<String, u64>,
    sent: Vec<Sent>,
    next_serial: BTreeMap<u128, u64>,
    now: u64,
    keys: Vec<String>,
    moves: u32,
    /// The number of commands that changed a key on the source shard while the key's range was moving.
    raced: u32,
}

impl World {
    fn new(seed: u64, planted: PlantedBug) -> Self {
        let mut shards: BTreeMap<u64, ValueHarness<Shard<List>>> = [(0, ValueHarness::default())].into();
        let serve = ShardCommand::Take(Step::Serve { id: shard_id(0), range: HashRange::ALL });
        shards.get_mut(&0).unwrap().command(LogTime::default(), None, 0, serve).unwrap();
        Self {
            seed,
            planted,
            random: StdRng::seed_from_u64(seed),
            shards,
            table: [(0, HashRange::ALL)].into(),
            moving: None,
            next_workflow: 1,
            old: Vec::new(),
            model: BTreeMap::new(),
            versions: BTreeMap::new(),
            sent: Vec::new(),
            next_serial: BTreeMap::new(),
            now: 1_000,
            keys: (0..40).map(|number| format!("{}/{number}", ["a", "b"][number % 2])).collect(),
            moves: 0,
            raced: 0,
        }
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_range(0..count) == 0
    }

    /// Returns a log time for the shard's next command. The leaders' clocks jitter by up to 40 ms. In addition, the
    /// clocks of some shards lag by up to 5 s. Every command in this test expires in less time than that.
    fn stamp(&mut self, shard: u64) -> LogTime {
        if self.seed % 2 == 1 {
            self.shards.get_mut(&shard).unwrap().tidy();
        }
        let behind = self.random.random_range(0..40) + shard % 3 * 2_500;
        LogTime::from_millis(self.now.saturating_sub(behind))
    }

    fn take(&mut self, shard: u64, command: ShardCommand<ListCommand>) -> Result<StepTaken, String> {
        if self.old.len() < 200 {
            self.old.push((shard, command.clone()));
        }
        let stamp = self.stamp(shard);
        let Some(at) = self.shards.get_mut(&shard) else { panic!() };
        match at.command(stamp, None, 0, command).unwrap() {
            HarnessOutcome::Reply(ShardReply::Taken(taken)) => taken.map_err(|error| error.to_string()),
            other => panic!("seed {}: {other:?}", self.seed),
        }
    }

    fn stats(&self, shard: u64) -> ShardStats {
        let ShardAnswer::Stats(stats) = self.shards[&shard].query(ShardQuery::Stats) else { panic!() };
        stats
    }

    fn owner(&self, hash: KeyHash) -> u64 {
        *self.table.iter().find(|(_, range)| range.contains(hash)).unwrap().0
    }

    /// Lets a client begin a command, or retry one.
    fn client(&mut self) {
        let open: Vec<usize> = (0..self.sent.len()).filter(|&at| self.sent[at].is_open()).collect();
        let at = match open.choose(&mut self.random) {
            Some(&at) if self.random.random_range(0..3) > 0 => at,
            _ => self.begin(),
        };
        let hash = KeyHash::of(&self.sent[at].key);
        // Most clients have the current routing table, but some have a stale one.
        let shard = if self.one_in(6) { self.any_shard() } else { self.owner(hash) };
        self.sent[at].id.attempt += 1;
        let attempt = self.sent[at].id.attempt;
        self.sent[at].went.push((attempt, shard));
        if self.one_in(8) {
            // The attempt does not reach the shard now, but `late_copy` may still deliver it.
            self.sent[at].maybe = true;
            return;
        }
        let lost = self.one_in(6);
        self.attempt(at, self.sent[at].id, shard, lost);
        if self.sent[at].is_open() && !self.sent[at].maybe && self.one_in(10) {
            self.sent[at].was_given_up = true;
        }
    }

    fn begin(&mut self) -> usize {
        let session = self.random.random_range(0..SESSIONS);
        let serial = self.next_serial.entry(session).or_insert(1);
        let low_water = self
            .sent
            .iter()
            .filter(|sent| sent.id.session == SessionId(session) && sent.is_open())
            .map(|sent| sent.id.serial)
            .min()
            .unwrap_or(*serial)
            - 1;
        // Some commands expire while they are retried.
        let not_after = LogTime::from_millis(self.now + self.random.random_range(100..4_000));
        let id = CommandId { session: SessionId(session), serial: *serial, low_water, not_after, attempt: 0 };
        *serial += 1;
        let key = self.keys.choose(&mut self.random).unwrap().clone();
        let command = match self.random.random_range(0..8) {
            0..2 => ListCommand::Clear,
            2 => ListCommand::Look,
            _ => ListCommand::Append(self.random.random()),
        };
        let (was_given_up, was_closed, maybe) = (false, false, false);
        let (ran, reply, went) = (None, None, Vec::new());
        self.sent.push(Sent { id, key, command, ran, reply, was_given_up, was_closed, maybe, went });
        self.sent.len() - 1
    }

    /// Delivers an attempt of the command `self.sent[at]` to a shard. If `lost` is set, the client does not get the
    /// reply.
    fn attempt(&mut self, at: usize, id: CommandId, shard: u64, lost: bool) {
        let Sent { key, command, ran: ran_before, was_given_up, .. } = self.sent[at].clone();
        let what =
            format!("seed {}, serial {} of {:?}, attempt {} at {shard}", self.seed, id.serial, id.session, id.attempt);
        let hash = KeyHash::of(&key);
        let run = Run { key: key.clone(), precondition: Precondition::None, once: None, command: command.clone() };
        let stamp = self.stamp(shard);
        let outcome = self.shards.get_mut(&shard).unwrap().command(stamp, Some(id), hash.0, ShardCommand::Run(run));
        let ran = match outcome.unwrap() {
            HarnessOutcome::Reply(ShardReply::Moved { .. }) => {
                // This attempt did not run. Keep the command open, because another attempt may still produce a reply.
                return;
            }
            HarnessOutcome::Reply(ShardReply::Ran(ran)) => ran,
            HarnessOutcome::Unknown => {
                self.sent[at].was_closed = true;
                return;
            }
            other => panic!("{what}: {other:?}"),
        };
        assert!(!was_given_up, "{what}: the command ran after the client had learned that it did not run");
        match ran_before {
            Some(reply) => assert_eq!(ran.reply, reply, "{what}: a repeated command must get its first reply"),
            None => {
                assert_eq!(ran.reply, self.run(&key, &command), "{what}: the command must see all earlier commands");
                self.sent[at].ran = Some(ran.reply);
                let changed = !matches!(command, ListCommand::Look);
                if let Some(version) = ran.version.filter(|_| changed) {
                    let before = self.versions.insert(key, version);
                    assert!(before.is_none_or(|before| before < version), "{what}: version {version} after {before:?}");
                }
                let source = self.moving.filter(|moving| moving.range.contains(hash));
                self.raced += u32::from(changed && source.is_some_and(|moving| moving.source == shard));
            }
        }
        if lost {
            self.sent[at].maybe = true;
        } else {
            self.sent[at].reply = Some(ran.reply);
        }
    }

    /// Applies a command to the map, and returns the reply.
    fn run(&mut self, key: &str, command: &ListCommand) -> u64 {
        let length = self.model.get(key).map_or(0, Vec::len) as u64;
        match command {
            ListCommand::Append(item) => {
                self.model.entry(key.to_owned()).or_default().push(*item);
                length + 1
            }
            ListCommand::Clear => {
                self.model.remove(key);
                length
            }
            _ => length,
        }
    }

    /// Delivers a delayed duplicate of a random earlier attempt to that attempt's shard.
    fn late_copy(&mut self) {
        if self.sent.is_empty() {
            return;
        }
        let at = self.random.random_range(0..self.sent.len());
        let Some(&(attempt, shard)) = self.sent[at].went.choose(&mut self.random) else { return };
        let id = CommandId { attempt, ..self.sent[at].id };
        self.attempt(at, id, shard, true);
    }

    fn any_shard(&mut self) -> u64 {
        *self.shards.keys().collect::<Vec<_>>().choose(&mut self.random).copied().unwrap()
    }

    /// Lets a driver take the next step of the move, or repeat an old step.
    fn driver(&mut self) {
        if self.one_in(5)
            && let Some((shard, command)) = self.old.choose(&mut self.random).cloned()
        {
            // A delayed or repeated step must have no effect, unless it happens to be the move's next step.
            let _ = self.take(shard, command);
            self.check_owners();
            return;
        }
        let Some(moving) = self.moving else {
            self.begin_move();
            return;
        };
        let Moving { workflow, source, target, range, stage } = moving;
        let transfer = Transfer { workflow, range };
        let step = |step| ShardCommand::Take(step);
        let next = match stage {
            Stage::Open => {
                self.take(target, step(Step::Receive { id: shard_id(target), transfer })).unwrap();
                self.take(source, step(Step::Send { transfer })).unwrap();
                Some(Stage::Copy)
            }
            Stage::Copy => self.copy(moving).map(|_| Stage::Freeze),
            Stage::Freeze => self.copy(moving).map(|finished| {
                let taken = self.take(source, step(Step::Freeze { workflow, finished })).unwrap();
                let StepTaken { round, last_version, log_time, .. } = taken;
                Stage::Finish(Frozen { round, last_version, log_time })
            }),
            Stage::Finish(frozen) => self.copy(moving).map(|_| Stage::Own(frozen)),
            Stage::Own(frozen) => {
                let owned = self.take(target, step(Step::Own { workflow, frozen }));
                owned.is_ok().then_some(Stage::Drop)
            }
            Stage::Drop if self.planted == PlantedBug::SourceServesOn => {
                self.take(source, step(Step::Unfreeze { workflow })).unwrap();
                None
            }
            Stage::Drop => {
                self.take(source, step(Step::Drop { workflow, target: Some(target) })).unwrap();
                None
            }
            Stage::Abandon => match self.take(target, step(Step::Abandon { workflow })) {
                Ok(_) => Some(Stage::Unfreeze),
                Err(error) if error.contains("Owned") => Some(Stage::Drop),
                Err(error) => panic!("seed {}: {error}", self.seed),
            },
            Stage::Unfreeze => {
                self.take(source, step(Step::Unfreeze { workflow })).unwrap();
                None
            }
        };
        if self.one_in(4) {
            // The driver fails before it has recorded the step.
            self.check_owners();
            return;
        }
        match (next, stage) {
            (Some(next), _) => {
                if next == Stage::Drop {
                    self.record_owner(moving);
                }
                self.moving = Some(Moving { stage: next, ..moving });
            }
            (None, Stage::Drop | Stage::Unfreeze) => {
                self.moves += 1;
                self.moving = None;
            }
            (None, _) => {}
        }
        if self.moving.is_some_and(|moving| !matches!(moving.stage, Stage::Drop | Stage::Abandon | Stage::Unfreeze))
            && self.one_in(25)
        {
            self.moving = self.moving.map(|moving| Moving { stage: Stage::Abandon, ..moving });
        }
        self.check_owners();
    }

    /// Copies one chunk, or begins the next round of copying. Each later round copies the keys that changed during the
    /// round before it. When copying is complete, returns the number of the last round.
    fn copy(&mut self, moving: Moving) -> Option<u32> {
        let (source, target) = (self.stats(moving.source), self.stats(moving.target));
        let (round, is_frozen) = match source.phase {
            Phase::Sending { round, .. } => (round, false),
            Phase::Frozen { round, .. } => (round, true),
            other => panic!("seed {}: {other:?}", self.seed),
        };
        let Phase::Receiving { progress, .. } = target.phase else { panic!("seed {}", self.seed) };
        let from = if progress.round < round { Cursor::Start } else { progress.cursor };
        if from == Cursor::End {
            if is_frozen || source.noted < 3 || round > 5 {
                return Some(round);
            }
            let next = Step::Round { workflow: moving.workflow, round: round + 1 };
            self.take(moving.source, ShardCommand::Take(next)).unwrap();
            return None;
        }
        let query = ShardQuery::Export { workflow: moving.workflow, round, chunk: progress.next_chunk, from };
        let mut chunk: Chunk = match self.shards[&moving.source].query(query) {
            ShardAnswer::Exported(chunk) => chunk,
            other => panic!("seed {}: {other:?}", self.seed),
        };
        match self.planted {
            PlantedBug::LaterRoundsAreEmpty if round > 0 => chunk.keys = Vec::new(),
            PlantedBug::SessionsStayBehind => chunk.sessions = Vec::new(),
            _ => {}
        }
        self.take(moving.target, ShardCommand::Install(chunk)).unwrap();
        None
    }

    fn begin_move(&mut self) {
        let (&source, &own) = self.table.iter().collect::<Vec<_>>().choose(&mut self.random).copied().unwrap();
        let neighbour = self.table.iter().find(|(shard, range)| **shard != source && range.join(own).is_some());
        let neighbour = neighbour.map(|(shard, _)| *shard);
        let may_split = self.table.len() < MAX_SHARDS;
        let (target, range) = match neighbour {
            neighbour if may_split && (neighbour.is_none() || self.one_in(2)) => {
                let fresh = self.shards.len() as u64;
                // Split at the hash of a key, so that there are keys at the border.
                let key = self.keys.choose(&mut self.random).unwrap();
                let at = KeyHash::of(key);
                let Some(range) = HashRange::new(at, own.upper()).filter(|_| own.lower() < at && own.contains(at))
                else {
                    return;
                };
                self.shards.insert(fresh, ValueHarness::default());
                (fresh, range)
            }
            Some(neighbour) => (neighbour, own),
            _ => return,
        };
        let workflow = self.next_workflow;
        self.next_workflow += 1;
        self.moving = Some(Moving { workflow, source, target, range, stage: Stage::Open });
    }

    fn record_owner(&mut self, moving: Moving) {
        let Moving { source, target, range, .. } = moving;
        let own = self.table[&source];
        match own.without(range) {
            raft_kv::Remainder::Range(rest) => drop(self.table.insert(source, rest)),
            _ => drop(self.table.remove(&source)),
        }
        let joined = self.table.get(&target).map_or(range, |own| own.join(range).unwrap());
        self.table.insert(target, joined);
    }

    /// Checks that at most one shard owns each key, and that the owner has the same value as the plain map.
    fn check_owners(&mut self) {
        let live: Vec<_> = self.shards.values().filter(|shard| shard.value().stats().phase != Phase::Dropped).collect();
        for key in &self.keys {
            let get = |shard: &&ValueHarness<Shard<List>>| shard.query(ShardQuery::Get { key: key.clone(), query: () });
            let answers: Vec<_> = live.iter().map(get).collect();
            let owned: Vec<_> =
                answers.into_iter().filter(|answer| !matches!(answer, ShardAnswer::Moved { .. })).collect();
            assert!(owned.len() <= 1, "seed {}: {key} has {} owners", self.seed, owned.len());
            let Some(owned) = owned.into_iter().next() else { continue };
            let found = match owned {
                ShardAnswer::Got { answer, .. } => Some(answer),
                _ => None,
            };
            assert_eq!(found.as_ref(), self.model.get(key), "seed {}: {key}", self.seed);
        }
    }

    fn restore_one(&mut self) {
        let shard = self.any_shard();
        let restored = self.shards[&shard].restored().unwrap();
        assert_eq!(restored.value().stats(), self.shards[&shard].value().stats());
        self.shards.insert(shard, restored);
    }
}

fn shard_id(shard: u64) -> ShardId {
    ShardId { keyspace: 1, shard }
}

fn simulate(seed: u64, planted: PlantedBug) -> (u32, u32) {
    let mut world = World::new(seed, planted);
    for _ in 0..STEPS {
        world.now += world.random.random_range(0..20);
        match world.random.random_range(0..20) {
            0..9 => world.client(),
            9..11 => world.late_copy(),
            11..19 => world.driver(),
            _ => world.restore_one(),
        }
    }
    // Finish the last move, so that every key has an owner again.
    for _ in 0..2_000 {
        world.now += 5;
        if world.moving.is_none() {
            break;
        }
        world.driver();
    }
    world.check_owners();
    for key in &world.keys {
        let owner = world.owner(KeyHash::of(key));
        let answer = world.shards[&owner].query(ShardQuery::Get { key: key.clone(), query: () });
        assert!(!matches!(answer, ShardAnswer::Moved { .. }), "seed {seed}: {key} has no owner");
    }
    let listed: usize = world.shards.values().map(|shard| shard.value().stats().keys as usize).sum();
    assert_eq!(listed, world.model.len(), "seed {seed}");
    (world.moves, world.raced)
}

#[test]
#[ignore = "long"]
fn shards_that_split_and_merge_do_what_a_plain_map_does() {
    let (mut moves, mut raced) = (0, 0);
    for seed in 0..SEEDS {
        let (moved, changed) = simulate(seed, PlantedBug::Nothing);
        moves += moved;
        raced += changed;
    }
    assert!(moves > 200 && raced > 500, "too little was tested: {moves} moves, {raced} commands during moves");
}

#[test]
fn the_model_finds_planted_bugs() {
    use PlantedBug::{LaterRoundsAreEmpty, SessionsStayBehind, SourceServesOn};
    for planted in [LaterRoundsAreEmpty, SessionsStayBehind, SourceServesOn] {
        let finds = |seed: &u64| std::panic::catch_unwind(|| simulate(*seed, planted)).is_err();
        let found = (0..SEEDS).find(finds);
        assert!(found.is_some(), "none of {SEEDS} seeds detected the injected bug {planted:?}");
    }
}
