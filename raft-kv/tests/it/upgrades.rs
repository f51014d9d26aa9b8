//! Tests of rolling upgrades: a program with a new data format takes over the data of an older program, node by node.

mod attributes;
mod deciding;

use std::time::Duration;

use raft_kv::request::VersionedReply;
use raft_kv::{
    Chunk, Cursor, HashRange, KeyedTypes, KeyedValue, Kv, KvError, OlderForm, OlderForms, Once, Outcome, Policy,
    Precondition, Refused, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply, Step, StepRefused,
    Transfer, written_version,
};
use rafted_value::error::NotHappened;
use rafted_value::{Context, Forms, LogTime, PieceReader, PieceWriter, UpgradeError, Value, decode, encode};

use crate::copying::{ID, at, copy, hand_over, run};
use crate::harness::{
    DEADLINE, eventually, lists, simulated, start_all, start_all_with, start_with, stop, stop_all, within,
};
use crate::values::{List, ListCommand};

rafted_value::messages! {
    /// Version 3 of [`List`], with 64-bit items and a new command.
    pub struct Longs { items: Vec<u64> }

    pub enum LongsCommand {
        Append(u64),
        Look,
        /// Appends the sum of all items, and returns the length.
        AppendSum,
        /// `Fill(n)` appends the numbers `0..n`, and returns the length.
        Fill(u32),
    }

    /// A balance that earns interest at each deadline. `LaterSavings` is the same value in a newer program, which has a
    /// higher interest rate.
    pub struct Savings { cents: u64, due: u64 }
    pub struct LaterSavings { cents: u64, due: u64 }

    /// A number that cannot be converted back to its older format, `OlderMute`.
    pub struct Mute { number: u64 }
    pub struct OlderMute { number: u32 }
}

impl OlderForm<Mute> for OlderMute {
    type Command = u64;

    fn upgrade(self) -> Mute {
        Mute { number: self.number.into() }
    }

    fn upgrade_command(command: u64) -> u64 {
        command
    }

    fn downgrade_command(command: &u64) -> Option<u64> {
        Some(*command)
    }
}

impl KeyedValue for Mute {
    const NAME: &'static str = "mute";
    // A result would need the older format, too.
    const RUNS_ON_LEADER: bool = false;
    const VERSION: u32 = 2;
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn version_in(forms: u32) -> u32 {
        if forms > Forms::OLDEST { Self::VERSION } else { 1 }
    }

    fn command(current: Option<&Self>, _key: &str, add: u64) -> Outcome<Self, u64> {
        let number = current.map_or(0, |mute| mute.number) + add;
        Outcome::set(Self { number }, number)
    }

    fn query(&self, _key: &str, (): ()) -> u64 {
        self.number
    }

    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        if version == 1 { forms.form::<OlderMute>() } else { forms.unknown() }
    }
}

/// Implements `KeyedValue` for a savings type. `$rate` maps the version in which a log entry was written to the
/// interest rate in percent.
macro_rules! savings {
    ($value:ident, $version:literal, $rate:expr) => {
        impl KeyedValue for $value {
            const NAME: &'static str = "savings";
            const VERSION: u32 = $version;
            type Command = u64;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn command(current: Option<&Self>, _key: &str, add: u64) -> Outcome<Self, u64> {
                let (cents, due) = current.map_or((0, 10), |savings| (savings.cents, savings.due));
                Outcome::set(Self { cents: cents + add, due }, cents + add)
            }

            fn query(&self, _key: &str, (): ()) -> u64 {
                self.cents
            }

            fn deadline(&self) -> Option<LogTime> {
                Some(LogTime::from_millis(self.due))
            }

            fn timeout(context: &Context<'_>, current: &Self, _key: &str) -> Outcome<Self, ()> {
                let interest = current.cents * $rate(written_version(context)) / 100;
                Outcome::set(Self { cents: current.cents + interest, due: current.due + 10 }, ())
            }

            fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
                if version < Self::VERSION { forms.form::<Savings>() } else { forms.unknown() }
            }
        }
    };
}

savings!(Savings, 1, |_| 10);
savings!(LaterSavings, 2, |version| if version < 2 { 10 } else { 50 });

/// Declares `Savings` as the older format of `$later`, which has the same fields.
macro_rules! same_savings {
    ($later:ident) => {
        impl OlderForm<$later> for Savings {
            type Command = u64;

            fn upgrade(self) -> $later {
                $later { cents: self.cents, due: self.due }
            }

            fn upgrade_command(add: u64) -> u64 {
                add
            }
        }
    };
}

same_savings!(Savings);
same_savings!(LaterSavings);

#[test]
fn a_rule_that_has_changed_leaves_the_entries_of_the_older_program_as_they_were() {
    let (mut older, mut later) = (Shard::<Savings>::default(), Shard::<LaterSavings>::default());
    let version = Shard::<Savings>::VERSION;
    let serve = ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL });
    let log = [serve, run("k", 1_000), ShardCommand::Tick { limit: 9 }, run("k", 500), ShardCommand::Tick { limit: 9 }];
    for (index, command) in (1..).zip(log) {
        let bytes = encode(&command).unwrap();
        older.command_in(&at(10 * index).with_version(version), command);
        let upgraded = Shard::<LaterSavings>::upgrade_command(version, &bytes).unwrap();
        later.command_in(&at(10 * index).with_version(version), upgraded);
    }
    let cents = |answer| match answer {
        ShardAnswer::Got { answer, version } => (answer, version),
        _ => panic!("the key was not found"),
    };
    let get = || ShardQuery::Get { key: "k".into(), query: () };
    let both = (cents(older.query(get())), cents(later.query(get())));
    assert_eq!(both.0.0, 1_760, "expected (1,000 * 1.1 + 500) * 1.1");
    assert_eq!(both.0, both.1);
    let version = Shard::<LaterSavings>::VERSION;
    later.command_in(&at(60).with_version(version), ShardCommand::Tick { limit: 9 });
    assert_eq!(cents(later.query(get())).0, 2_640);
}

impl OlderForm<Longs> for List {
    type Command = ListCommand;

    fn upgrade(self) -> Longs {
        Longs { items: self.items.into_iter().map(u64::from).collect() }
    }

    const IS_WRITTEN: bool = true;

    fn downgrade(longs: &Longs) -> Option<Self> {
        let items = longs.items.iter().map(|item| u32::try_from(*item).ok()).collect::<Option<_>>()?;
        Some(Self { items, until: None })
    }

    fn upgrade_command(command: ListCommand) -> LongsCommand {
        match command {
            ListCommand::Append(item) => LongsCommand::Append(item.into()),
            ListCommand::Fill(count) => LongsCommand::Fill(count),
            ListCommand::Until(_) | ListCommand::Clear | ListCommand::Look => LongsCommand::Look,
        }
    }

    fn downgrade_command(command: &LongsCommand) -> Option<ListCommand> {
        match command {
            LongsCommand::Append(item) => Some(ListCommand::Append((*item).try_into().ok()?)),
            LongsCommand::Look => Some(ListCommand::Look),
            LongsCommand::Fill(count) => Some(ListCommand::Fill(*count)),
            LongsCommand::AppendSum => None,
        }
    }
}

impl KeyedValue for Longs {
    const NAME: &'static str = List::NAME;
    const VERSION: u32 = 3;
    const DECIDES: bool = true;
    type Command = LongsCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u32>;

    fn version_in(forms: u32) -> u32 {
        if forms > Forms::OLDEST { Self::VERSION } else { List::VERSION }
    }

    fn command(current: Option<&Self>, _key: &str, command: LongsCommand) -> Outcome<Self, u64> {
        let mut items = current.map(|longs| longs.items.clone()).unwrap_or_default();
        match command {
            LongsCommand::Append(item) => items.push(item),
            LongsCommand::AppendSum => items.push(items.iter().sum()),
            LongsCommand::Fill(count) => items.extend(0..u64::from(count)),
            LongsCommand::Look => return Outcome::keep(items.len() as u64),
        }
        let length = items.len() as u64;
        Outcome::set(Self { items }, length)
    }

    fn query(&self, _key: &str, (): ()) -> Vec<u32> {
        self.items.iter().map(|item| *item as u32).collect()
    }

    fn size(&self) -> u64 {
        self.items.len() as u64 * 8
    }

    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        match version {
            1 => forms.form::<List>(),
            _ => forms.unknown(),
        }
    }
}

const KEYS: u64 = 300;

fn once(command: ShardCommand<ListCommand>) -> ShardCommand<ListCommand> {
    let ShardCommand::Run(run) = command else { unreachable!() };
    ShardCommand::Run(Run { once: Some(Once { client: "c".into(), serial: 1, fingerprint: 2 }), ..run })
}

/// Returns a shard of the older program, with a key that is too large for one chunk.
fn older_shard() -> Shard<List> {
    let mut shard = Shard::default();
    shard.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    for key in 0..KEYS {
        shard.command_in(&at(2), run(&format!("k{key}"), ListCommand::Append(key as u32)));
    }
    shard.command_in(&at(3), once(run("k7", ListCommand::Append(70))));
    shard.command_in(&at(4), run("large", ListCommand::Fill(200_000)));
    shard
}

fn upgraded(older: &Shard<List>) -> Shard<Longs> {
    let mut pieces = Vec::new();
    older.write_pieces(&mut PieceWriter::to_list(&mut pieces)).unwrap();
    Shard::read_pieces(Shard::<List>::VERSION, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap()
}

fn get<K: KeyedValue<Query = (), Answer = Vec<u32>>>(shard: &Shard<K>, key: &str) -> (Vec<u32>, u64) {
    match shard.query(ShardQuery::Get { key: key.into(), query: () }) {
        ShardAnswer::Got { answer, version } => (answer, version),
        _ => panic!("{key} was not found"),
    }
}

#[test]
fn a_snapshot_of_an_older_program_is_read_with_all_that_is_in_it() {
    let older = older_shard();
    let mut shard = upgraded(&older);
    assert_eq!(shard.stats().keys, KEYS + 1);
    for key in (0..KEYS).map(|key| format!("k{key}")).chain(["large".to_owned()]) {
        assert_eq!(get(&shard, &key), get(&older, &key));
    }
    let values = |shard: &Shard<List>| shard.stats().bytes - shard.iter().map(|(key, _)| key.len() as u64).sum::<u64>();
    assert_eq!(shard.stats().bytes - older.stats().bytes, values(&older), "the values must double in size");
    let command = ShardCommand::Run(Run {
        key: "k7".into(),
        precondition: Precondition::None,
        once: Some(Once { client: "c".into(), serial: 1, fingerprint: 2 }),
        command: LongsCommand::Append(70),
    });
    let ran_before =
        |reply: &ShardReply<u64>| matches!(reply, ShardReply::Ran(VersionedReply { reply: 2, repeated: true, .. }));
    assert!(ran_before(&shard.command_in(&at(9), command)), "a retry must not run the command again");
}

#[test]
fn a_snapshot_is_written_as_the_older_program_reads_it() {
    let (older, version) = (older_shard(), Shard::<Longs>::version_in(Forms::OLDEST));
    assert_eq!(version, Shard::<List>::version_in(Forms::OLDEST));
    assert_eq!(Shard::<Longs>::version_in(Forms::NEWEST), Shard::<Longs>::VERSION);
    let mut pieces = Vec::new();
    assert!(upgraded(&older).write_pieces_as(version, &mut PieceWriter::to_list(&mut pieces)).unwrap());
    let back: Shard<List> = Shard::read_pieces(version, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap();
    for key in ["k0", "k7", "k299", "large"] {
        assert_eq!(get(&back, key), get(&older, key));
    }
    let mut newer = upgraded(&older);
    newer.command_in(&at(9), run("k7", LongsCommand::Append(u64::MAX)));
    let written = newer.write_pieces_as(version, &mut PieceWriter::to_list(&mut Vec::new()));
    assert!(written.unwrap_err().to_string().contains("older form"));
    assert!(!newer.write_pieces_as(version + 1, &mut PieceWriter::to_list(&mut Vec::new())).unwrap());
}

#[test]
fn a_shard_of_the_first_release_has_room_for_256_clients_and_of_300_later_ones_none_is_refused() {
    let first = Shard::<List>::version_in(Forms::FIRST);
    let command = |client: u64| {
        let ShardCommand::Run(run) = run("busy", ListCommand::Append(0)) else { unreachable!() };
        let once = Once { client: format!("c{client}"), serial: 1, fingerprint: 2 };
        ShardCommand::Run(Run { once: Some(once.kept_for(Duration::from_secs(300))), ..run })
    };
    // The first release has logged no retention time.
    let in_first_form = |client: u64| {
        let ShardCommand::Run(run) = command(client) else { unreachable!() };
        let once = Some(Once { client: format!("c{client}"), serial: 1, fingerprint: 2 });
        Shard::<List>::upgrade_command(first, &encode(&ShardCommand::Run(Run { once, ..run })).unwrap()).unwrap()
    };
    let mut shard = Shard::<List>::default();
    shard.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    for client in 0..256 {
        let reply = shard.command_in(&at(2), in_first_form(client));
        assert!(matches!(reply, ShardReply::Ran(VersionedReply { repeated: false, .. })), "{client}: {reply:?}");
    }
    assert_eq!(shard.command_in(&at(2), in_first_form(256)), ShardReply::Refused(Refused::TooManyClients));

    let mut pieces = Vec::new();
    assert!(shard.write_pieces_as(first, &mut PieceWriter::to_list(&mut pieces)).unwrap());
    let mut shard: Shard<List> = Shard::read_pieces(first, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap();
    for client in 0..300 {
        let reply = shard.command_in(&at(3), command(client));
        let ran = |reply: &ShardReply<u64>| matches!(reply, ShardReply::Ran(ran) if ran.repeated == (client < 256));
        assert!(ran(&reply), "{client}: {reply:?}");
    }
}

#[test]
fn an_unknown_version_is_refused() {
    let unknown = Shard::<Longs>::VERSION - 1;
    let expected = UpgradeError::UnknownVersion { found: unknown, known: Shard::<Longs>::VERSION };
    let mut pieces = Vec::new().into_iter();
    assert_eq!(Shard::<Longs>::read_pieces(unknown, &mut PieceReader::of_list(&mut pieces)).unwrap_err(), expected);
    assert_eq!(Shard::<Longs>::upgrade_command(unknown, &[]).unwrap_err(), expected);
    assert_eq!(Shard::<Longs>::downgrade_command(unknown, &run("k", LongsCommand::Look)), None);
    // The older program, in turn, refuses commands in the newer program's version.
    let later = Shard::<Longs>::VERSION;
    assert!(Shard::<List>::upgrade_command(later, &[]).is_err());
}

#[test]
fn commands_go_from_one_form_to_the_other() {
    let version = Shard::<List>::VERSION;
    let up = |command: &ShardCommand<ListCommand>| {
        Shard::<Longs>::upgrade_command(version, &encode(command).unwrap()).unwrap()
    };
    let down = |command: &ShardCommand<LongsCommand>| {
        Shard::<Longs>::downgrade_command(version, command)
            .map(|bytes| decode::<ShardCommand<ListCommand>>(&bytes).unwrap())
    };
    let steps = |chunk: Chunk| -> [ShardCommand<ListCommand>; 4] {
        let drop = Step::Drop { workflow: 3, target: Some(1) };
        let prefix = ShardCommand::RemovePrefix { prefix: "k".into(), limit: 7 };
        [ShardCommand::Tick { limit: 9 }, prefix, ShardCommand::Take(drop), ShardCommand::Install(chunk)]
    };
    for command in [run("k", ListCommand::Append(3)), run("k", ListCommand::Look)].into_iter().chain(steps(chunk(1))) {
        assert_eq!(down(&up(&command)), Some(command));
    }
    assert_eq!(down(&run("k", LongsCommand::AppendSum)), None);
    assert_eq!(down(&run("k", LongsCommand::Append(u64::MAX))), None);
    assert_eq!(down(&ShardCommand::Install(chunk(3))), None, "some members cannot read this format");
    let without_keys = |schema| Chunk { keys: Vec::new(), ..chunk(schema) };
    assert_eq!(down(&ShardCommand::Install(without_keys(3))), Some(ShardCommand::Install(without_keys(1))));
    let unreadable = ShardCommand::<ListCommand>::Install(chunk(2));
    assert!(
        Shard::<Longs>::upgrade_command(version, &encode(&unreadable).unwrap()).is_err(),
        "a chunk of an unknown version must be refused, or replicas would diverge"
    );
}

fn chunk(schema: u32) -> Chunk {
    let (from, to) = (Cursor::Start, Cursor::End);
    Chunk { workflow: 3, round: 0, chunk: 0, from, to, schema, keys: vec![1], fragment: None, sessions: Vec::new() }
}

/// Returns the two shards of a move: a source that runs the older program, and a target that runs the new program.
fn moving() -> (Shard<List>, Shard<Longs>) {
    let (mut source, mut target) = (older_shard(), Shard::default());
    let transfer = Transfer { workflow: 3, range: HashRange::ALL };
    source.command_in(&at(10), ShardCommand::Take(Step::Send { transfer }));
    target.command_in(&at(10), ShardCommand::Take(Step::Receive { id: ShardId { shard: 1, ..ID }, transfer }));
    (source, target)
}

#[test]
fn a_chunk_from_an_older_program_is_installed_if_its_format_is_known() {
    let (mut source, mut target) = moving();
    let (chunk, _) = copy(&source, &mut target, (0, 0, Cursor::Start), false).unwrap();
    assert!(chunk > 2, "the move must need several chunks, because one key is too large for one");
    hand_over(&mut source, &mut target, (0, chunk));
    for key in ["k0", "k7", "k299", "large"] {
        assert_eq!(get(&target, key), get(&older_shard(), key));
    }

    // A shard of the older program cannot receive keys from a shard of the newer program.
    let mut target = Shard::<List>::default();
    let transfer = Transfer { workflow: 3, range: HashRange::ALL };
    target.command_in(&at(10), ShardCommand::Take(Step::Receive { id: ShardId { shard: 1, ..ID }, transfer }));
    let refused = copy(&upgraded(&moving().0), &mut target, (0, 0, Cursor::Start), false);
    assert!(matches!(refused, Err(StepRefused::Unreadable { .. })));
}

#[test]
fn a_key_that_an_older_program_has_partly_sent_arrives_complete() {
    let (source, mut target) = moving();
    let (chunk, within) = copy(&source, &mut target, (0, 0, Cursor::Start), true).unwrap();
    assert!(matches!(within, Cursor::Within { .. }));
    // Simulate a leader change in the source shard: the new leader runs the new program.
    let mut source = upgraded(&source);
    let (chunk, _) = copy(&source, &mut target, (0, chunk, within), false).unwrap();
    hand_over(&mut source, &mut target, (0, chunk));
    assert_eq!(get(&target, "large"), get(&older_shard(), "large"));
    assert_eq!(target.stats().keys, KEYS + 1);
}

/// Returns a policy with exactly `shards` shards, and no cool-down between splits or merges.
fn exactly(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap().with_cool_down(Duration::ZERO).unwrap()
}

async fn has_shards(kv: &Kv, keyspace: &str, shards: u32) {
    let reached = async {
        while !kv.keyspace_info(keyspace).await.is_ok_and(|info| info.shards == shards && info.moves == 0) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(&format!("{keyspace} has {shards} shards"), reached).await;
}

fn written_forms(nodes: &[Kv]) -> Vec<u32> {
    nodes.iter().map(|kv| kv.fleet().upgrade().forms).collect()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn shards_split_and_merge_while_a_value_upgrade_can_be_rolled_back() {
    const KEYS: u64 = 40;
    let nodes = start_all_with(&simulated(3).upgraded(), || KeyedTypes::new().with::<Longs>()).await;
    let longs = nodes[0].create_keyspace::<Longs>("lists", exactly(1)).timeout(DEADLINE).await.unwrap();
    let key = |number: u64| format!("k{number}");
    for number in 0..KEYS {
        assert_eq!(longs.command(&key(number), LongsCommand::Append(number)).timeout(DEADLINE).await, Ok(1));
    }
    // This value is too large for one chunk, also in the older format.
    assert_eq!(longs.command("large", LongsCommand::Fill(200_000)).timeout(DEADLINE).await, Ok(200_000));
    for shards in [4, 1] {
        nodes[1].set_policy("lists", exactly(shards)).timeout(DEADLINE).await.unwrap();
        has_shards(&nodes[2], "lists", shards).await;
        for number in 0..KEYS {
            let found = longs.query(&key(number), ()).timeout(DEADLINE).await;
            assert_eq!(found, Ok(vec![number as u32]), "{shards} shards");
        }
        assert_eq!(longs.query("large", ()).timeout(DEADLINE).await.unwrap().len(), 200_000);
    }
    assert_eq!(written_forms(&nodes), [Forms::OLDEST; 3], "the upgrade must not be released yet");
    stop_all(nodes).await;
}

/// A leader computes the results of commands in advance ("decides" them) only if its shard uses the newest version. A
/// shard normally switches to that version with the first command in it. But clients with an older program never send
/// such a command. So the shard must also switch without one.
#[tokio::test(start_paused = true)]
async fn a_shard_that_decides_changes_to_the_newest_version_at_the_release_without_a_command() {
    let nodes = start_all_with(&simulated(3).upgraded(), || KeyedTypes::new().with::<Longs>()).await;
    let longs = nodes[0].create_keyspace::<Longs>("lists", exactly(2)).timeout(DEADLINE).await.unwrap();
    assert_eq!(longs.command("k", LongsCommand::Append(1)).timeout(DEADLINE).await, Ok(1));
    let all_use = async |version: u32| {
        eventually("both shards use the version", || {
            let shards = nodes.iter().flat_map(|node| node.led_shards::<Longs>("lists"));
            let versions: Vec<_> = shards.map(|shard| shard.read(|_, context| written_version(context))).collect();
            (versions == [Some(version); 2]).then_some(())
        })
        .await;
    };
    all_use(List::VERSION).await;
    within("the upgrade is released", nodes[0].fleet().release_upgrade(DEADLINE)).await.unwrap();
    all_use(Longs::VERSION).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_shard_whose_values_have_no_older_form_serves_undivided_until_the_upgrade_is_released() {
    let nodes = start_all_with(&simulated(3).upgraded(), || KeyedTypes::new().with::<Mute>()).await;
    let mute = nodes[0].create_keyspace::<Mute>("mute", exactly(1)).timeout(DEADLINE).await.unwrap();
    // Put keys into both halves of the hash range. The split below must fail, because the values cannot be converted to
    // the older format. With an empty half, it could succeed.
    for number in 0..20 {
        assert_eq!(mute.command(&format!("k{number}"), 1).timeout(DEADLINE).await, Ok(1));
    }
    nodes[0].set_policy("mute", exactly(2)).timeout(DEADLINE).await.unwrap();
    let moves = async |begun: bool| {
        let reached = async {
            while !nodes[0].keyspace_info("mute").await.is_ok_and(|info| (info.moves > 0) == begun) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within("a move begins or ends", reached).await;
    };
    moves(true).await;
    moves(false).await;
    assert_eq!(nodes[0].keyspace_info("mute").await.unwrap().shards, 1, "the move must have been aborted");
    assert_eq!(mute.command("k7", 1).timeout(DEADLINE).await, Ok(2));

    within("the upgrade is released", nodes[0].fleet().release_upgrade(DEADLINE)).await.unwrap();
    // After an aborted move, the keyspace starts no move for a minute. Then the next move must begin within seconds.
    tokio::time::sleep(Duration::from_secs(60)).await;
    let waiting_since = tokio::time::Instant::now();
    has_shards(&nodes[0], "mute", 2).await;
    assert!(waiting_since.elapsed() < Duration::from_secs(15), "{:?}", waiting_since.elapsed());
    assert_eq!(mute.query("k7", ()).timeout(DEADLINE).await, Ok(2));

    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_keyspace_serves_while_its_nodes_are_upgraded_and_splits_after_that() {
    let world = simulated(3).on_disk();
    let mut older = start_all(&world).await;
    let policy = |shards: u32| Policy::new().with_shards(shards..=64).unwrap();
    older[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let key = |number: u64| format!("k{number}");
    let append = ListCommand::Append(0);
    for number in 0..40 {
        assert_eq!(lists(&older[0]).command(&key(number), append.clone()).await, Ok(1));
    }
    let mut length = 1;
    let mut newer = Vec::new();
    for node in 0..3 {
        stop(older.remove(0)).await;
        let kv = start_with(&world, node, KeyedTypes::new().with::<Longs>()).await;
        within("ready", kv.ready()).await;
        newer.push(kv);
        let longs = newer[node].keyspace::<Longs>("lists");
        for number in 0..40 {
            // Send one command from the new program, and one from the older program. Both must succeed, no matter which
            // program the leader runs.
            let sent = longs.command(&key(number), LongsCommand::Append(length)).timeout(DEADLINE).await;
            assert_eq!(sent, Ok(length + 1), "{node}: {number}");
            if let Some(kv) = older.first() {
                let sent = lists(kv).command(&key(number), append.clone()).timeout(DEADLINE).await;
                assert_eq!(sent, Ok(length + 2), "{node}: {number}");
            }
        }
        length += if older.is_empty() { 1 } else { 2 };
        if !older.is_empty() {
            let refused = longs.command("k0", LongsCommand::AppendSum).timeout(Duration::from_secs(1)).await;
            let is_version =
                |error: &KvError| matches!(error, KvError::NotHappened(NotHappened::VersionNotReadable { .. }));
            assert!(refused.as_ref().is_err_and(is_version), "{refused:?}");
        }
    }
    let longs = newer[1].keyspace::<Longs>("lists");
    let summed = async {
        // The new command fails until the leader knows that all members can read it.
        while longs.command("k0", LongsCommand::AppendSum).await != Ok(length + 1) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("all members can read the new command", summed).await;
    newer[0].set_policy("lists", policy(4)).await.unwrap();
    let has_split = async {
        while newer[0].keyspace_info("lists").await.unwrap().shards != 4 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("the shards are split", has_split).await;
    for number in 1..40 {
        assert_eq!(longs.query(&key(number), ()).await.unwrap().len() as u64, length);
    }
    stop_all(newer).await;
}
