//! Reads what the release with forms 4 has stored: the logs of two shards, and snapshots along the way. Never record
//! `tests/fourth_forms.txt` again, because only that release can show what it has written.
//!
//! The logs begin in forms 3. They have plain and decided commands, timeouts and bulk removals, with rows, histories,
//! erasures and all kinds of named requests. Meanwhile, a range moves to the second shard and back.

mod fifth_forms;
mod item;

use std::time::Duration;

use rafted_value::{Context, LogTime, Value, Wire, decode, encode, encode_to_vec};

use self::item::{Change, Item};
use crate::{
    Effect, Ended, HistoryAnswer, HistoryQuery, Keyspaces, KeyspacesCommand, Once, Phase, Policy, Position,
    Precondition, Refused, Run, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply, StepTaken, fingerprint,
};

/// One line of the file.
struct Line {
    kind: &'static str,
    shard: usize,
    time: u64,
    version: u32,
    /// A command, a query, or the snapshot of a replica that has parked its keys.
    given: Vec<u8>,
    /// The reply, the answer, or the fingerprint of a replica that has never parked a key.
    result: Vec<u8>,
}

impl Line {
    fn context(&self) -> Context<'static> {
        Context::new(LogTime::from_millis(self.time), self.time, None).with_version(self.version)
    }
}

fn lines() -> impl Iterator<Item = Line> {
    include_str!("tests/fourth_forms.txt").lines().skip(1).map(|line| {
        let [kind, shard, time, version, given, result] = Vec::from_iter(line.split(' '))[..] else { panic!("{line}") };
        let (shard, time, version) = (shard.parse().unwrap(), time.parse().unwrap(), version.parse().unwrap());
        Line { kind, shard, time, version, given: bytes(given), result: bytes(result) }
    })
}

/// Reads hexadecimal digits. A decimal number between two dots stands for that many zero bytes.
fn bytes(text: &str) -> Vec<u8> {
    let part = |(index, part): (usize, &str)| match index % 2 {
        0 => (0..part.len()).step_by(2).map(|at| u8::from_str_radix(&part[at..at + 2], 16).unwrap()).collect(),
        _ => vec![0; part.parse().unwrap()],
    };
    text.split('.').enumerate().flat_map(part).collect()
}

fn read<T: Wire>(bytes: &[u8]) -> T {
    decode(bytes).unwrap()
}

/// Replicas that park keys have different cells, so they differ in what they have left to sweep.
fn without_unswept(reply: ShardReply<String>) -> ShardReply<String> {
    match reply {
        ShardReply::Taken(Ok(taken)) => ShardReply::Taken(Ok(StepTaken { unswept: 0, ..taken })),
        reply => reply,
    }
}

/// Replays the logs. If `parks`, the replicas restart from each recorded snapshot, and park all keys now and then.
fn replay(parks: bool) {
    let mut shards = [Shard::<Item>::default(), Shard::default()];
    for (number, line) in (2..).zip(lines()) {
        let (shard, context) = (&mut shards[line.shard], line.context());
        match line.kind {
            "command" => {
                let replies = [shard.command_in(&context, read(&line.given)), read(&line.result)];
                let [found, recorded] = if parks { replies.map(without_unswept) } else { replies };
                assert_eq!(found, recorded, "line {number}");
            }
            "query" => assert_eq!(shard.query_in(&context, read(&line.given)), read(&line.result), "line {number}"),
            "snapshot" if parks => *shard = read(&line.given),
            "snapshot" => assert_eq!(fingerprint(&encode(shard).unwrap()), read::<u64>(&line.result), "line {number}"),
            _ => {}
        }
        if parks && number % 7 == 0 {
            shard.tidy_table(&context, u64::MAX);
        }
    }
}

#[test]
fn the_logs_give_the_same_replies_and_states() {
    replay(false);
}

#[test]
fn the_logs_continue_from_the_snapshots_of_replicas_that_park_keys() {
    replay(true);
}

#[test]
fn commands_and_snapshots_are_written_as_they_were() {
    for line in lines() {
        let written = match line.kind {
            "command" => encode_to_vec(&Shard::<Item>::upgrade_command(line.version, &line.given).unwrap()).unwrap(),
            "snapshot" => encode_to_vec(&read::<Shard<Item>>(&line.given)).unwrap(),
            _ => continue,
        };
        assert!(written == line.given, "the {} at {} ms", line.kind, line.time);
    }
}

/// The source of a move, as the first snapshot has it.
struct Source(Shard<Item>, Context<'static>);

impl Source {
    fn open() -> Self {
        let line = lines().find(|line| line.kind == "snapshot").unwrap();
        Self(read(&line.given), line.context())
    }

    fn get(&self, key: &str) -> Option<String> {
        match self.0.query_in(&self.1, ShardQuery::Get { key: key.into(), query: () }) {
            ShardAnswer::Got { answer, .. } => Some(answer),
            _ => None,
        }
    }

    fn history(&self, key: &str) -> String {
        let query = ShardQuery::History(Box::new(HistoryQuery::Read { key: key.into(), query: Vec::new() }));
        let ShardAnswer::History(answer) = self.0.query_in(&self.1, query) else { panic!("{key}") };
        let HistoryAnswer::Read(entries) = *answer else { panic!("{key}") };
        String::from_utf8(entries).unwrap()
    }

    /// Sends a request again, and returns the reply that the key has remembered.
    fn repeat(&mut self, key: &str, once: Once) -> Result<String, Refused> {
        let run = Run { key: key.into(), precondition: Precondition::None, once: Some(once), command: Change::Look };
        match self.0.command_in(&self.1, ShardCommand::Run(run)) {
            ShardReply::Ran(ran) if ran.repeated => Ok(ran.reply),
            ShardReply::Refused(refused) => Err(refused),
            other => panic!("{key}: {other:?}"),
        }
    }
}

fn named(client: &str, serial: u64) -> Once {
    Once { client: client.into(), serial, fingerprint: 1 }.kept_for(Duration::from_secs(3_600))
}

fn in_sequence(sender: &str, serial: u64, since: LogTime) -> Once {
    Position { epoch: [1, 2], serial, since }.to_once(sender)
}

#[test]
fn a_snapshot_has_parked_keys_with_rows_histories_and_deadlines() {
    let source = Source::open();
    assert_eq!((source.0.iter().count(), source.0.stats().keys), (0, 4), "all keys are parked");
    assert_eq!(source.get("h/rows").unwrap(), "second; rows 1 2; side 3");
    assert_eq!(source.history("h/rows"), "first,first,first,first,second,");
    assert_eq!(source.get("p/large").unwrap(), format!("{}; rows; side", "\0".repeat(2_000)));
    assert_eq!(source.0.next_deadline(), Some(LogTime::from_millis(1_900_000)));
    assert_eq!(Vec::from_iter(source.0.accounts(&source.1).unwrap().counts), [("h".into(), 1), ("p".into(), 3)]);
    let stats = source.0.stats();
    assert!(matches!(stats.phase, Phase::Sending { round: 1, .. }) && stats.noted > 0, "{stats:?}");
}

#[test]
fn a_snapshot_has_each_kind_of_named_request() {
    let mut source = Source::open();
    for (client, serial) in [("=in a page", 0), ("=in a row", 0), ("window", 5), ("~program", 1)] {
        assert_eq!(source.repeat("p/named", named(client, serial)), Ok(format!("wrote {client}")));
    }
    let since = source.1.log_time();
    assert_eq!(source.repeat("p/named", in_sequence("good", 3, since)), Err(Refused::AlreadyDone));
    assert_eq!(source.repeat("p/named", in_sequence("bad", 3, since)), Ok("failed".into()));
}

#[test]
fn a_snapshot_has_an_unfinished_erasure_and_staged_rows() {
    let mut source = Source::open();
    let run = |key: &str, command| {
        ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once: None, command })
    };
    let reply = source.0.command_in(&source.1, run("h/erased", Change::Look));
    assert_eq!(reply, ShardReply::Moved { wait: true, to: None });
    source.0.command_in(&source.1, ShardCommand::Tick { limit: 1 });
    assert_eq!((source.get("h/erased"), source.history("h/erased")), (None, String::new()));
    assert_eq!(source.repeat("h/erased", named("window", 5)), Err(Refused::SerialTooOld));
    assert_eq!(source.repeat("h/erased", named("=in a row", 0)), Err(Refused::AlreadyDone));
    let saved = lines().find(|line| line.kind == "saved-rows").unwrap();
    source.0.command_in(&source.1, run("p/staged", Change::Restore(read(&saved.given))));
    assert_eq!(source.get("p/staged").unwrap(), "; rows 1 2; side");
}

#[test]
fn the_keyspaces_and_their_new_commands_are_read() {
    let [replace, done, snapshot] = &Vec::from_iter(lines().filter(|line| line.kind == "keyspaces"))[..] else {
        panic!("three lines are expected")
    };
    let policy = |shards, keys, bytes| {
        Policy::builder().shards(8..=shards).max_keys_per_shard(keys).max_bytes_per_shard(bytes).build().unwrap()
    };
    let (former, current) = (policy(64, 1_000_000, 256 << 20), policy(1_024, 4_000_000, 2 << 30));
    let command = KeyspacesCommand::ReplacePolicy { name: "one".into(), policies: Box::new((former, current.clone())) };
    assert_eq!(read::<KeyspacesCommand>(&replace.given), command);
    let command = KeyspacesCommand::Done { keyspace: 4, effect: Effect::CreateGroup(5), ended: Ended::LowerIsLighter };
    assert_eq!(read::<KeyspacesCommand>(&done.given), command);
    assert_eq!(read::<Keyspaces>(&snapshot.given).get(4).unwrap().policy, current);
    assert_eq!((Keyspaces::version_in(4), Shard::<Item>::version_in(4)), (snapshot.version, 0x7_0001));
}
