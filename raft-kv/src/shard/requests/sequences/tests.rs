//! Tests sequences of requests on a single shard.

use rafted_value::{Context, Forms, Value as _};

use super::*;
use crate::hash::HashRange;
use crate::keyed_value::{KeyedValue, Outcome, RequestRules};
use crate::shard::requests::KeyRequests;
use crate::shard::{Precondition, Remembered, Run, Shard, ShardCommand, ShardId, Step};

const HOUR: u64 = 3_600_000;

rafted_value::messages! {
    pub struct Count(u64);
    /// `Fail` has the size of its reply.
    pub enum Change { Add, Fail(u32), NotNow }
}

impl KeyedValue for Count {
    const NAME: &'static str = "count";
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;
    type Command = Change;
    type Reply = Result<u64, String>;
    type Query = ();
    type Answer = ();

    fn command(current: Option<&Self>, _: &str, change: Change) -> Outcome<Self, Self::Reply> {
        let count = current.map_or(0, |count| count.0);
        match change {
            Change::Add => Outcome::set(Self(count + 1), Ok(count + 1)),
            Change::Fail(bytes) => Outcome::keep(Err("x".repeat(bytes as usize))),
            Change::NotNow => Outcome::refuse(Ok(count)),
        }
    }

    fn query(&self, _: &str, (): ()) {}
}

struct Features;

impl RequestRules<Count> for Features {
    fn is_failure(&self, reply: &Result<u64, String>) -> bool {
        reply.is_err()
    }
}

fn shard() -> Shard<Count> {
    let mut shard = Shard::default();
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
    shard
}

/// A request that was made at hour 0.
fn request(sender: &str, (epoch, serial): (u64, u64), command: Change) -> ShardCommand<Change> {
    let once = Some(Position { epoch: [1, epoch], serial, since: LogTime::default() }.to_once(sender));
    ShardCommand::Run(Run { key: "k".to_owned(), precondition: Precondition::None, once, command })
}

fn send(shard: &mut Shard<Count>, hour: u64, request: ShardCommand<Change>) -> Result<Result<u64, String>, Refused> {
    match shard.command_in(&Context::new(LogTime::from_millis(hour * HOUR), 1, None), request) {
        ShardReply::Ran(ran) => Ok(ran.reply),
        ShardReply::Refused(refused) => Err(refused),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_request_of_a_sequence_runs_once_or_is_reported_as_unknown() {
    use Change::{Add, Fail, NotNow};
    let steps = [
        (0, (1, 1), NotNow, Ok(Ok(0))),
        (20, (1, 1), NotNow, Ok(Ok(0))),
        // The attempts have kept the mark alive for more than a day.
        (40, (1, 1), Add, Ok(Ok(1))),
        (40, (1, 1), Add, Err(Refused::AlreadyDone)),
        (40, (1, 5), Fail(1), Ok(Err("x".to_owned()))),
        (60, (1, 5), Add, Ok(Err("x".to_owned()))),
        (60, (1, 1), Add, Err(Refused::AlreadyDone)),
        (60, (1, 6), Fail(5_000), Ok(Err("x".repeat(5_000)))),
        (60, (1, 6), Add, Err(Refused::IdempotencyConflict)),
        (60, (2, 1), Add, Ok(Ok(2))),
        (60, (1, 9), Add, Err(Refused::SerialTooOld)),
        // The mark has expired.
        (85, (2, 1), Add, Err(Refused::SerialTooOld)),
        (85, (2, 2), Add, Err(Refused::SerialTooOld)),
    ];
    let mut shard = shard();
    for (hour, position, change, expected) in steps {
        assert_eq!(send(&mut shard, hour, request("a b", position, change)), expected, "{position:?} at {hour} h");
        shard = decode(&encode_to_vec(&shard).unwrap()).unwrap();
    }
}

#[test]
fn the_memory_for_sequences_depends_on_the_senders_and_is_freed_after_a_day() {
    const SENDERS: u64 = 1_000;
    let mut shard = shard();
    let bytes = [1, 2].map(|epoch| {
        for sender in 1..=SENDERS {
            let count = send(&mut shard, 0, request(&sender.to_string(), (epoch, 1), Change::Add));
            assert_eq!(count, Ok(Ok((epoch - 1) * SENDERS + sender)));
        }
        shard.memory_bytes()
    });
    assert!(bytes[0] == bytes[1] && bytes[0] < SENDERS * 320, "{bytes:?}");
    shard.command_in(&Context::new(LogTime::from_millis(25 * HOUR), 1, None), ShardCommand::Tick { limit: 1 });
    assert!(shard.memory_bytes() < 1_000);
}

#[test]
fn renewing_a_mark_within_an_hour_changes_only_its_own_row() {
    let mut shard = shard();
    let [first, second, later] = [1, HOUR, HOUR + 1].map(|now| {
        shard.command_in(&Context::new(LogTime::from_millis(now), 1, None), request("a", (1, now), Change::Add));
        shard.table().rows().collect::<Vec<_>>()
    });
    assert!(first[0] != second[0] && first[1..] == second[1..]);
    assert!(later.len() == 2 && later[1] != second[1]);
}

#[test]
fn the_formats_of_earlier_releases_have_no_sequences() {
    for forms in Forms::FIRST..=3 {
        let version = Shard::<Count>::version_in(forms);
        assert_eq!(Shard::<Count>::downgrade_command(version, &request("a", (1, 1), Change::Add)), None);
    }
}

#[test]
fn a_checkpoint_shows_which_requests_of_a_sequence_have_succeeded() {
    let mut shard = shard();
    assert!(send(&mut shard, 0, request("a", (1, 1), Change::Add)).is_ok());
    assert!(send(&mut shard, 0, request("a", (1, 2), Change::Fail(1))).is_ok());
    let found = [(1, 0), (2, 0), (3, 0), (1, 25)].map(|(serial, hour)| {
        let once = Position { epoch: [1, 1], serial, since: LogTime::default() }.to_once("a");
        KeyRequests::of("k", None, &shard.receipts, shard.table())
            .remembered::<<Count as KeyedValue>::Reply>(once.into(), LogTime::from_millis(hour * HOUR))
    });
    assert_eq!(found, [Remembered::WithoutReply, Remembered::No, Remembered::No, Remembered::Reply(Vec::new())]);
}
