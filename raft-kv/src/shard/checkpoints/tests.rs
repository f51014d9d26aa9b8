//! Tests how a shard pauses, and how long it keeps its copies.

use rafted_value::{Value as _, decode, encode, encode_to_vec};

use super::*;
use crate::keyed_value::Outcome;
use crate::shard::{
    CheckpointQuery, Precondition, Remembered, Run, Shard, ShardCommand, ShardId, ShardQuery, ShardReply, Step,
    StepRefused, Ticked, Transfer, VersionPage, VersionScan,
};

rafted_value::messages! {
    /// A counter. Its timeout is due at a log time of one second, and removes the counter.
    pub struct Count { count: u64 }
}

impl KeyedValue for Count {
    const NAME: &'static str = "count";
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(current: Option<&Self>, _: &str, (): ()) -> Outcome<Self, u64> {
        let count = current.map_or(1, |current| current.count + 1);
        Outcome::set(Self { count }, count)
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.count
    }

    fn deadline(&self) -> Option<LogTime> {
        Some(LogTime::from_millis(1_000))
    }

    fn timeout(_: &Context<'_>, _: &Self, _: &str) -> Outcome<Self, ()> {
        Outcome::remove(())
    }
}

const WAITS: ShardReply<u64> = ShardReply::Moved { wait: true, to: None };

fn at(shard: &mut Shard<Count>, millis: u64, command: ShardCommand<()>) -> ShardReply<u64> {
    shard.command_in(&Context::new(LogTime::from_millis(millis), 0, None), command)
}

fn once(serial: u64) -> Once {
    Once { client: "~c".into(), serial, fingerprint: 7 }
}

fn add(serial: u64) -> ShardCommand<()> {
    ShardCommand::Run(Run { key: "a".into(), precondition: Precondition::None, once: Some(once(serial)), command: () })
}

/// Returns a shard whose key has the count 1, and that has paused for checkpoint 9 at the log time of one second.
fn paused() -> Shard<Count> {
    let mut shard = Shard::default();
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
    shard.command(add(1));
    assert_eq!(at(&mut shard, 1_000, ShardCommand::Pause { id: 9 }), ShardReply::Paused(Some(HashRange::ALL)));
    shard
}

fn read(shard: &Shard<Count>, id: u64, read: CheckpointRead) -> ShardAnswer<u64> {
    shard.query(ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from: KeyHash(0), read })))
}

fn saved_count(shard: &Shard<Count>, id: u64) -> Option<u64> {
    let query = encode_to_vec(&()).ok();
    match read(shard, id, CheckpointRead::Scan { range: HashRange::ALL, after: None, limit: 9, query }) {
        ShardAnswer::ScannedWithDeadlines(scanned) => scanned.0.keys[0].1,
        _ => None,
    }
}

#[test]
fn nothing_changes_during_the_pause_even_on_a_replica_from_a_snapshot() {
    let from_snapshot: Shard<Count> = decode(&encode(&paused()).unwrap()).unwrap();
    for (mut shard, saved) in [(paused(), Some(1)), (from_snapshot, None)] {
        let forget = ShardCommand::ForgetClient { key: "a".into(), client: "~c".into(), after: 0 };
        for command in [add(2), ShardCommand::RemovePrefix { prefix: String::new(), limit: 9 }, forget] {
            assert_eq!(at(&mut shard, 1_001, command), WAITS);
        }
        let not_ticked = ShardReply::Ticked(Ticked { more: true, ..Ticked::default() });
        assert_eq!(at(&mut shard, 1_001, ShardCommand::Tick { limit: 9 }), not_ticked);
        assert_eq!(at(&mut shard, 1_002, ShardCommand::Resume { id: 9, keep_ms: 500 }), ShardReply::Resumed(true));
        assert!(matches!(at(&mut shard, 1_003, add(2)), ShardReply::Ran(ran) if ran.reply == 2));
        assert_eq!(saved_count(&shard, 9), saved);
    }
}

#[test]
fn the_copy_remembers_only_the_requests_before_the_pause() {
    let mut shard = paused();
    at(&mut shard, 1_002, ShardCommand::Resume { id: 9, keep_ms: 500 });
    at(&mut shard, 1_003, add(2));
    let requests = CheckpointRead::Requests(vec![("a".into(), once(1)), ("a".into(), once(2))]);
    let first = Remembered::Reply(encode_to_vec(&1_u64).unwrap());
    assert_eq!(read(&shard, 9, requests), ShardAnswer::Remembered(vec![first, Remembered::No]));
}

#[test]
fn a_long_pause_ends_by_itself_and_voids_the_checkpoint() {
    let mut shard = paused();
    assert_eq!(at(&mut shard, 3_000, add(2)), WAITS);
    assert!(matches!(at(&mut shard, 3_001, add(2)), ShardReply::Ran(_)));
    assert_eq!(at(&mut shard, 3_002, ShardCommand::Resume { id: 9, keep_ms: 500 }), ShardReply::Resumed(false));
    assert_eq!(saved_count(&shard, 9), None);
}

#[test]
fn keys_move_only_after_the_checkpoint_has_expired() {
    let mut shard = paused();
    at(&mut shard, 1_002, ShardCommand::Resume { id: 9, keep_ms: 500 });
    at(&mut shard, 1_003, ShardCommand::Take(Step::Send { transfer: Transfer { workflow: 2, range: HashRange::ALL } }));
    at(&mut shard, 1_400, ShardCommand::Resume { id: 9, keep_ms: 500 });
    let freeze = || ShardCommand::Take(Step::Freeze { workflow: 2, finished: 0 });
    assert_eq!(at(&mut shard, 1_900, freeze()), ShardReply::Taken(Err(StepRefused::HasCheckpoint)));
    assert!(shard.checkpoints.needs_cleaning(LogTime::from_millis(1_901)));
    assert!(matches!(at(&mut shard, 1_901, freeze()), ShardReply::Taken(Ok(_))));
    at(&mut shard, 1_902, ShardCommand::Tick { limit: 0 });
    assert!(!shard.checkpoints.needs_cleaning(LogTime::from_millis(9_000)), "the copy is freed");
}

#[test]
fn a_copy_does_not_answer_for_keys_that_have_moved_here_since() {
    let mut shard = paused();
    shard.checkpoints.kept[0].1.as_mut().unwrap().range = HashRange::new(KeyHash(0), KeyHash(9));
    assert_eq!(saved_count(&shard, 9), None);
}

#[test]
fn a_further_checkpoint_replaces_the_oldest() {
    let mut shard = paused();
    for id in (10..).take(MAX_CHECKPOINTS) {
        assert_eq!(saved_count(&shard, 9), Some(1));
        at(&mut shard, 1_001, ShardCommand::Pause { id });
    }
    assert_eq!((saved_count(&shard, 9), saved_count(&shard, 10)), (None, Some(1)));
}

#[test]
fn pages_of_any_size_contain_each_key_once() {
    let (mut shard, context) = (paused(), Context::new(LogTime::default(), 0, None));
    at(&mut shard, 1_000, ShardCommand::Resume { id: 9, keep_ms: 0 });
    for key in 'b'..='z' {
        let run = Run { key: key.into(), precondition: Precondition::None, once: None, command: () };
        at(&mut shard, 1_000, ShardCommand::Run(run));
    }
    // A key and its answer have nine bytes.
    for (max_bytes, pages) in [(1, 26), (17, 26), (18, 13), (100, 3)] {
        let (query, now, mut found) = (encode_to_vec(&()).ok(), LogTime::default(), Vec::new());
        let mut page = ScanPage { range: HashRange::ALL, after: None, limit: 99, query, max_bytes, now };
        for _ in 0..pages {
            let Ok(ShardAnswer::ScannedWithDeadlines(scanned)) = page.answer(&context, &shard.keys()) else { panic!() };
            found.extend(scanned.0.keys.into_iter().map(|(key, _)| key));
            page.after = scanned.0.next;
        }
        found.sort();
        assert_eq!(found.concat(), String::from_iter('a'..='z'), "{max_bytes}");
    }
}

#[test]
fn a_deleted_copy_is_freed_without_waiting_for_later_ones() {
    let mut checkpoints = Checkpoints { kept: Vec::new(), garbage: vec![paused().cells.clone(); 3] };
    checkpoints.clean(LogTime::default(), true);
    assert!(checkpoints.garbage.is_empty());
}

fn versions(shard: &Shard<Count>, id: u64, known: Option<&VersionPage>) -> VersionPage {
    let (known_version, known_stamp) = (known.map_or(0, |page| page.last_version), known.map(|page| page.stamp));
    let scan = VersionScan { range: HashRange::ALL, after: None, known_version, known_stamp };
    match read(shard, id, CheckpointRead::Versions(Box::new((scan, encode_to_vec(&()).unwrap())))) {
        ShardAnswer::VersionPage(page) => *page,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_scan_of_versions_skips_an_unchanged_shard_and_reads_only_changed_values() {
    let mut shard = paused();
    at(&mut shard, 1_000, ShardCommand::Resume { id: 9, keep_ms: 0 });
    let mut scan = |id, changed: Option<&str>, known: Option<&VersionPage>| {
        if let Some(key) = changed {
            let run = Run { key: key.into(), precondition: Precondition::None, once: None, command: () };
            at(&mut shard, 1_000, ShardCommand::Run(run));
        }
        at(&mut shard, 1_000, ShardCommand::Pause { id });
        at(&mut shard, 1_000, ShardCommand::Resume { id, keep_ms: 500 });
        versions(&shard, id, known)
    };
    let first = scan(10, Some("b"), None);
    assert_eq!(first.keys.iter().filter(|key| key.answer.is_some()).count(), 2);
    let unchanged = scan(11, None, Some(&first));
    assert!(unchanged.skipped.is_some() && unchanged.keys.is_empty());
    let changed = scan(12, Some("b"), Some(&first));
    assert_eq!((changed.skipped, changed.keys.len()), (None, 2));
    assert!(changed.keys.iter().all(|key| key.answer.is_some() == (key.key == "b")));
}
