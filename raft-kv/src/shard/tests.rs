//! Tests a single shard by sending it commands and queries directly.

use rafted_value::encode;
use rafted_value::harness::{HarnessOutcome, ValueHarness};

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use crate::hash::HashRange;
use crate::keyed_value::Outcome;

rafted_value::messages! {
    /// A note with an optional deadline. Its text selects what happens at the deadline: for example, the note is
    /// removed, stays unchanged, or gets a later deadline.
    pub struct Note { text: String, deadline: Option<u64> }

    pub enum NoteCommand { Write(String), WriteUntil(String, u64), Clear, Refuse, Panic }
}

impl KeyedValue for Note {
    const NAME: &'static str = "note";
    type Command = NoteCommand;
    type Reply = Option<String>;
    type Query = ();
    type Answer = String;

    fn command(current: Option<&Self>, _: &str, command: NoteCommand) -> Outcome<Self, Option<String>> {
        let before = current.map(|note| note.text.clone());
        match command {
            NoteCommand::Write(text) => Outcome::set(Self { text, deadline: None }, before),
            NoteCommand::WriteUntil(text, at) => Outcome::set(Self { text, deadline: Some(at) }, before),
            NoteCommand::Clear => Outcome::remove(before).with_load(5),
            NoteCommand::Refuse => Outcome::refuse(before),
            NoteCommand::Panic => panic!("planned"),
        }
    }

    fn query(&self, _: &str, (): ()) -> String {
        self.text.clone()
    }

    fn size(&self) -> u64 {
        self.text.len() as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.deadline.map(LogTime::from_millis)
    }

    fn timeout(context: &Context<'_>, current: &Self, _: &str) -> Outcome<Self, ()> {
        match current.text.as_str() {
            "panic" => panic!("planned"),
            "keep" => Outcome::keep(()),
            "newer" => {
                context.keep_log();
                Outcome::keep(())
            }
            "again" => {
                let deadline = Some(context.log_time().as_millis() + 10);
                Outcome::set(Self { deadline, ..current.clone() }, ())
            }
            _ => Outcome::remove(()),
        }
    }

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(account, _)| account)
    }
}

type Reply = ShardReply<Option<String>>;

fn serving(range: HashRange) -> Shard<Note> {
    let mut shard = Shard::default();
    let id = ShardId { keyspace: 1, shard: 0 };
    take(&mut shard, Step::Serve { id, range }).unwrap();
    shard
}

fn take(shard: &mut Shard<Note>, step: Step) -> Result<StepTaken, StepRefused> {
    match shard.command(ShardCommand::Take(step)) {
        ShardReply::Taken(result) => result,
        other => panic!("{other:?}"),
    }
}

fn at(shard: &mut Shard<Note>, now: u64, command: ShardCommand<NoteCommand>) -> Reply {
    shard.command_in(&Context::new(LogTime::from_millis(now), now, None), command)
}

fn run(key: &str, command: NoteCommand) -> Run<NoteCommand> {
    Run { key: key.into(), precondition: Precondition::None, once: None, command }
}

fn write(shard: &mut Shard<Note>, now: u64, key: &str, text: &str) -> Reply {
    at(shard, now, ShardCommand::Run(run(key, NoteCommand::Write(text.into()))))
}

fn write_until(shard: &mut Shard<Note>, key: &str, text: &str, until: u64) {
    at(shard, 1, ShardCommand::Run(run(key, NoteCommand::WriteUntil(text.into(), until))));
}

fn ran(reply: Option<&str>, version: Option<u64>) -> Reply {
    ShardReply::Ran(VersionedReply { reply: reply.map(str::to_owned), version, repeated: false })
}

fn tick(shard: &mut Shard<Note>, now: u64, limit: u32) -> Ticked {
    match at(shard, now, ShardCommand::Tick { limit }) {
        ShardReply::Ticked(ticked) => ticked,
        other => panic!("{other:?}"),
    }
}

fn list(shard: &Shard<Note>, prefix: &str, after: Option<&str>, limit: u32) -> (Vec<String>, bool) {
    let after = after.map(str::to_owned);
    match shard.query(ShardQuery::List { prefix: prefix.into(), after, limit }) {
        ShardAnswer::Keys { keys, more, .. } => (keys, more),
        other => panic!("{other:?}"),
    }
}

fn pieces(shard: &Shard<Note>) -> Vec<Vec<u8>> {
    let mut list = Vec::new();
    shard.write_pieces(&mut PieceWriter::to_list(&mut list)).unwrap();
    list
}

/// Writes a shard in the snapshot format (a list of pieces), and reads it back. The result is like a replica that was
/// restored from a snapshot.
fn reread(shard: &Shard<Note>) -> Shard<Note> {
    let mut list = pieces(shard).into_iter();
    Shard::read_pieces(<Shard<Note> as Value>::VERSION, &mut PieceReader::of_list(&mut list)).unwrap()
}

#[test]
fn each_write_gets_a_higher_version_even_after_a_removal() {
    let mut shard = serving(HashRange::ALL);
    assert_eq!(write(&mut shard, 0, "k", "a"), ran(None, Some(1)));
    assert_eq!(write(&mut shard, 0, "k", "b"), ran(Some("a"), Some(2)));
    assert_eq!(at(&mut shard, 0, ShardCommand::Run(run("k", NoteCommand::Clear))), ran(Some("b"), None));
    assert_eq!(at(&mut shard, 0, ShardCommand::Run(run("k", NoteCommand::Clear))), ran(None, None));
    assert_eq!(write(&mut shard, 0, "k", "c"), ran(None, Some(5)));
    assert_eq!(write(&mut shard, 3, "k", "d"), ran(Some("c"), Some(3 << 10)), "a version is at least log time << 10");
    assert_eq!(write(&mut shard, 2, "k", "e"), ran(Some("d"), Some((3 << 10) + 1)));
    let get = |key: &str| shard.query(ShardQuery::Get { key: key.into(), query: () });
    assert_eq!(get("k"), ShardAnswer::Got { answer: "e".into(), version: (3 << 10) + 1 });
    assert_eq!(get("absent"), ShardAnswer::NotFound);
    let stats = shard.stats();
    assert_eq!((stats.keys, stats.bytes, stats.load), (1, 2, 4 + 2 * 5 + 1));
}

#[test]
fn a_precondition_is_checked_before_the_code_runs() {
    let rows = [
        ("absent key", None, Precondition::Absent, true),
        ("absent key", None, Precondition::Present, false),
        ("absent key", None, Precondition::VersionIs(1), false),
        ("key of version 1", Some("old"), Precondition::Absent, false),
        ("key of version 1", Some("old"), Precondition::Present, true),
        ("key of version 1", Some("old"), Precondition::VersionIs(1), true),
        ("key of version 1", Some("old"), Precondition::VersionIs(2), false),
    ];
    for (what, text, precondition, holds) in rows {
        let mut shard = serving(HashRange::ALL);
        if let Some(text) = text {
            write(&mut shard, 0, "k", text);
        }
        let command = Run { precondition, ..run("k", NoteCommand::Write("new".into())) };
        let reply = at(&mut shard, 0, ShardCommand::Run(command));
        let version = text.map(|_| 1);
        let refused = ShardReply::Refused(Refused::PreconditionFailed { version });
        assert_eq!(reply != refused, holds, "{what}, {precondition:?}: {reply:?}");
    }
}

#[test]
fn a_named_request_runs_once_and_outlives_its_key() {
    let mut shard = serving(HashRange::ALL);
    let named = |serial, precondition, command| {
        let once = Once { client: "c".into(), serial, fingerprint: serial };
        ShardCommand::Run(Run { once: Some(once), precondition, ..run("k", command) })
    };
    let put = || named(1, Precondition::Absent, NoteCommand::Write("a".into()));
    let remove = || named(2, Precondition::VersionIs(1), NoteCommand::Clear);
    let stale = || named(3, Precondition::Present, NoteCommand::Clear);
    assert_eq!(at(&mut shard, 0, put()), ran(None, Some(1)));
    assert_eq!(at(&mut shard, 0, remove()), ran(Some("a"), None));
    let failed = ShardReply::Refused(Refused::PreconditionFailed { version: None });
    assert_eq!(at(&mut shard, 0, stale()), failed);
    write(&mut shard, 0, "k", "b");
    let repeated = |reply: Option<&str>, version| {
        ShardReply::Ran(VersionedReply { reply: reply.map(str::to_owned), version, repeated: true })
    };
    // A replica that was restored from a snapshot remembers the requests, too.
    for mut shard in [shard.clone(), reread(&shard)] {
        assert_eq!(at(&mut shard, 9, put()), repeated(None, Some(1)));
        assert_eq!(at(&mut shard, 9, remove()), repeated(Some("a"), None));
        assert_eq!(at(&mut shard, 9, stale()), failed, "a refused request stays refused");
        let other = Once { client: "c".into(), serial: 1, fingerprint: 2 };
        let other = Run { once: Some(other), ..run("k", NoteCommand::Clear) };
        let conflict = ShardReply::Refused(Refused::IdempotencyConflict);
        assert_eq!(at(&mut shard, 9, ShardCommand::Run(other)), conflict);
        assert_eq!(shard.stats().keys, 1);
    }
}

#[test]
fn a_command_that_counts_as_not_run_may_be_sent_again_under_its_name() {
    let mut shard = serving(HashRange::ALL);
    let named = |fingerprint, command| {
        let once = Once { client: "c".into(), serial: 1, fingerprint };
        ShardCommand::Run(Run { once: Some(once), ..run("k", command) })
    };
    assert_eq!(at(&mut shard, 0, named(1, NoteCommand::Refuse)), ran(None, None));
    assert_eq!(at(&mut shard, 0, named(2, NoteCommand::Write("a".into()))), ran(None, Some(2)));
    assert_eq!(shard.stats().keys, 1);
}

#[test]
fn code_that_panics_leaves_the_shard_as_it_was() {
    let mut shard = serving(HashRange::ALL);
    write(&mut shard, 0, "k", "a");
    let before = encode(&shard).unwrap();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        at(&mut shard, 1, ShardCommand::Run(run("k", NoteCommand::Panic)));
    }));
    assert!(panicked.is_err());
    assert_eq!(&encode(&shard).unwrap()[..], &before[..]);
}

#[test]
fn a_tick_runs_the_due_timeouts_earliest_first() {
    let mut shard = serving(HashRange::ALL);
    for (key, text, until) in
        [("d", "gone", 40), ("a", "gone", 30), ("b", "again", 20), ("c", "panic", 10), ("e", "keep", 10)]
    {
        write_until(&mut shard, key, text, until);
    }
    write(&mut shard, 1, "never", "x");
    assert_eq!(shard.next_deadline(), Some(LogTime::from_millis(10)));
    assert_eq!((shard.due(LogTime::from_millis(9)), shard.due(LogTime::from_millis(30))), (0, 4));
    assert_eq!(tick(&mut shard, 9, 1_000), Ticked::default());
    let ticked = tick(&mut shard, 30, 3);
    assert_eq!((ticked.ran, ticked.failed, ticked.more), (vec!["e".into(), "b".into()], vec!["c".into()], true));
    let mut shard = reread(&shard);
    let ticked = tick(&mut shard, 40, 1_000);
    assert_eq!(ticked.ran, ["e", "a", "b", "d"], "b had set its deadline to 40");
    assert_eq!(list(&shard, "", None, 9).0, ["b", "c", "e", "never"]);
}

#[test]
fn listings_come_in_pages_in_order() {
    let mut shard = serving(HashRange::ALL);
    for key in ["b/2", "a/1", "b/1", "b", "b/3", "c/1", "b0"] {
        write(&mut shard, 0, key, "x");
    }
    let keys = |keys: &[&str]| keys.iter().map(|&key| key.to_owned()).collect::<Vec<_>>();
    assert_eq!(list(&shard, "b/", None, 2), (keys(&["b/1", "b/2"]), true));
    assert_eq!(list(&shard, "b/", Some("b/2"), 2), (keys(&["b/3"]), false));
    assert_eq!(list(&shard, "b/", Some("a"), 1), (keys(&["b/1"]), true), "`after` is before the prefix");
    assert_eq!(list(&shard, "b/", Some("b0"), 9), (keys(&[]), false));
    assert_eq!(list(&shard, "", Some("b/3"), 9), (keys(&["b0", "c/1"]), false));
    assert_eq!(list(&shard, "", None, 0), (keys(&[]), true));
}

#[test]
fn accounts_and_sizes_follow_the_keys() {
    let mut shard = serving(HashRange::ALL);
    for key in ["a/1", "a/2", "b/1", "plain", "a/1"] {
        write(&mut shard, 0, key, "xyz");
    }
    let counts = |shard: &Shard<Note>| shard.accounts(&Context::new(LogTime::default(), 7, None)).unwrap().counts;
    let expected = |counts: &[(&str, u64)]| counts.iter().map(|&(account, n)| (account.to_owned(), n)).collect();
    assert_eq!(counts(&shard), expected(&[("a", 2), ("b", 1)]));
    assert_eq!(shard.stats().bytes, 3 * 3 + 5 + 4 * 3);
    let removed = at(&mut shard, 0, ShardCommand::RemovePrefix { prefix: "a/".into(), limit: 1 });
    assert_eq!(removed, ShardReply::Removed(Removed { range: HashRange::ALL, count: 1, more: true }));
    let removed = at(&mut shard, 0, ShardCommand::RemovePrefix { prefix: "a/".into(), limit: 1 });
    assert_eq!(removed, ShardReply::Removed(Removed { range: HashRange::ALL, count: 1, more: false }));
    for shard in [shard.clone(), reread(&shard)] {
        assert_eq!(counts(&shard), expected(&[("b", 1)]));
        assert_eq!((shard.stats().keys, shard.stats().bytes), (2, 3 + 5 + 2 * 3));
    }
}

#[test]
fn keys_that_are_not_owned_answer_moved_and_are_dropped_after_the_move() {
    // "k1" lies in the lower half, "k7" in the upper one.
    let [lower, upper] = HashRange::divide(2)[..] else { panic!() };
    let (low, high) = ("k1", "k7");
    assert!(lower.contains(KeyHash::of(low)) && upper.contains(KeyHash::of(high)));
    let get = |shard: &Shard<Note>, key: &str| shard.query(ShardQuery::Get { key: key.into(), query: () });
    let moved = |wait| ShardReply::Moved { wait, to: None };

    let mut fresh = Shard::<Note>::default();
    assert_eq!(write(&mut fresh, 0, low, "x"), moved(true));
    assert_eq!(get(&fresh, low), ShardAnswer::Moved { wait: true, to: None });

    let mut shard = serving(lower);
    assert_eq!(write(&mut shard, 0, high, "x"), moved(false));
    let mut shard_of_all = serving(HashRange::ALL);
    for key in [low, high] {
        write_until(&mut shard_of_all, key, "x", 5);
    }
    take(&mut shard_of_all, Step::Send { transfer: Transfer { workflow: 9, range: upper } }).unwrap();
    take(&mut shard_of_all, Step::Freeze { workflow: 9, finished: 0 }).unwrap();
    assert_eq!(write(&mut shard_of_all, 0, high, "y"), moved(true));
    assert_eq!(get(&shard_of_all, high), ShardAnswer::Moved { wait: true, to: None });
    assert_eq!(tick(&mut shard_of_all, 9, 9).ran, [low], "frozen keys run no timeouts");
    take(&mut shard_of_all, Step::Drop { workflow: 9, target: Some(4) }).unwrap();
    assert_eq!(list(&shard_of_all, "", None, 9), (vec![], false));
    let to = Some(Destination { range: upper, shard: 4 });
    for mut shard in [shard_of_all.clone(), reread(&shard_of_all)] {
        assert_eq!(write(&mut shard, 0, high, "y"), ShardReply::Moved { wait: false, to }, "expected a redirect");
        assert_eq!(get(&shard, high), ShardAnswer::Moved { wait: false, to });
    }

    for _ in 0..2 {
        take(&mut shard, Step::Close { keyspace: 1 }).unwrap();
    }
    assert_eq!(write(&mut shard, 0, low, "x"), moved(false));
    assert_eq!(get(&shard, low), ShardAnswer::Moved { wait: false, to: None });
    assert_eq!(at(&mut shard, 0, ShardCommand::RemovePrefix { prefix: "".into(), limit: 1 }), moved(false));
}

#[test]
fn a_clone_does_not_see_later_writes() {
    let mut shard = serving(HashRange::ALL);
    for number in 0..1_000 {
        write(&mut shard, 0, &format!("k{number}"), "before");
    }
    let frozen = shard.clone();
    let before = pieces(&frozen);
    for number in 0..1_000 {
        write(&mut shard, 0, &format!("k{number}"), "after");
    }
    assert_eq!(pieces(&frozen), before);
}

#[test]
fn a_large_shard_is_written_in_small_pieces_and_read_again() {
    let mut shard = serving(HashRange::ALL);
    for number in 0..5_000 {
        let text = "x".repeat(number % 300);
        let until = 10_000 + number as u64;
        let command = NoteCommand::WriteUntil(text, until);
        let once = (number % 3 == 0).then(|| Once { client: "c".into(), serial: 1, fingerprint: 1 });
        at(&mut shard, 5, ShardCommand::Run(Run { once, ..run(&format!("a{}/k{number}", number % 7), command) }));
    }
    let list = pieces(&shard);
    let largest = list.iter().map(Vec::len).max().unwrap();
    assert!(list.len() > 5 && largest < 512 << 10, "{} pieces, the largest has {largest} bytes", list.len());
    let again = reread(&shard);
    assert_eq!(pieces(&again), list);
    let context = Context::new(LogTime::from_millis(5), 1, None);
    assert_eq!(again.stats(), shard.stats());
    assert_eq!(again.accounts(&context), shard.accounts(&context));
    assert_eq!(again.next_deadline(), shard.next_deadline());
    assert!(again.iter().eq(shard.iter()));
}

#[test]
fn pieces_of_another_version_are_refused() {
    let mut list = pieces(&serving(HashRange::ALL)).into_iter();
    let error = Shard::<Note>::read_pieces(9, &mut PieceReader::of_list(&mut list)).unwrap_err();
    assert!(matches!(error, UpgradeError::UnknownVersion { found: 9, .. }), "{error}");
}

#[test]
fn a_late_step_does_not_set_the_redirect_of_the_next_move() {
    let quarters = HashRange::divide(4);
    let mut shard = serving(HashRange::ALL);
    let transfer = |workflow: u64, range| Step::Send { transfer: Transfer { workflow, range } };
    let drop = Step::Drop { workflow: 8, target: Some(1) };
    for step in [transfer(8, quarters[3]), Step::Freeze { workflow: 8, finished: 0 }, drop] {
        take(&mut shard, step).unwrap();
    }
    for step in [transfer(9, quarters[2]), Step::Freeze { workflow: 9, finished: 0 }, drop] {
        take(&mut shard, step).unwrap();
    }
    assert_eq!(shard.moves.redirects(), [Destination { range: quarters[3], shard: 1 }]);
}

/// Returns up to `limit` keys that follow the key `after`. If `asks` is set, also returns the text of each note.
fn scan(shard: &Shard<Note>, range: HashRange, after: Option<&str>, limit: u32, asks: bool) -> Scanned<String> {
    let query = asks.then(|| encode(&()).unwrap().to_vec());
    match shard.query(ShardQuery::Scan { range, after: after.map(str::to_owned), limit, query }) {
        ShardAnswer::Scanned(scanned) => scanned,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_scan_returns_each_key_of_a_range_once_in_hash_order() {
    let [lower, upper] = HashRange::divide(2)[..] else { panic!() };
    let mut shard = serving(lower);
    let mut expected = Vec::new();
    for number in 0..100 {
        let key = format!("k{number}");
        write(&mut shard, 0, &key, &format!("text {number}"));
        if lower.contains(KeyHash::of(&key)) {
            expected.push((KeyHash::of(&key), key, Some(format!("text {number}"))));
        }
    }
    // Remove one key's value. The shard keeps an idempotency record for the key, but the scan must skip the key.
    let (_, gone, _) = expected.remove(5);
    let once = Some(Once { client: "c".into(), serial: 1, fingerprint: 1 });
    at(&mut shard, 1, ShardCommand::Run(Run { once, ..run(&gone, NoteCommand::Clear) }));
    expected.sort_unstable();
    assert!(expected.len() > 30, "{} keys", expected.len());

    for limit in [1, 7, 1_000] {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let page = scan(&shard, HashRange::ALL, after.as_deref(), limit, true);
            assert!(page.keys.len() <= limit as usize);
            assert_eq!(page.upper, lower.upper(), "another shard owns the rest");
            found.extend(page.keys.into_iter().map(|(key, answer)| (KeyHash::of(&key), key, answer)));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(found, expected, "{limit} keys at a time");
    }
    let (first, last) = (expected[3].0, expected[8].0);
    let part = scan(&shard, HashRange::new(first, last).unwrap(), None, 1_000, false);
    let keys: Vec<_> = expected[3..=8].iter().map(|(_, key, _)| (key.clone(), None)).collect();
    assert_eq!((part.keys, part.upper, part.next), (keys, last, None));
    let elsewhere = ShardQuery::Scan { range: upper, after: None, limit: 9, query: None };
    assert_eq!(shard.query(elsewhere), ShardAnswer::Moved { wait: false, to: None });
}

#[test]
fn scans_and_listings_stop_at_the_answer_size_limit() {
    let mut shard = serving(HashRange::ALL);
    for number in 0..5 {
        write(&mut shard, 0, &format!("k{number}"), &"x".repeat(100 << 10));
    }
    let first = scan(&shard, HashRange::ALL, None, 1_000, true);
    assert_eq!(first.keys.len(), 2, "each value has 100 KiB");
    let second = scan(&shard, HashRange::ALL, first.next.as_deref(), 1_000, true);
    let rest = scan(&shard, HashRange::ALL, second.next.as_deref(), 1_000, true);
    assert_eq!((second.keys.len(), rest.keys.len(), rest.next), (2, 1, None));
    assert_eq!(scan(&shard, HashRange::ALL, None, 1_000, false).keys.len(), 5, "the keys alone are small");

    let mut shard = serving(HashRange::ALL);
    for number in 0..200 {
        write(&mut shard, 0, &format!("{number:04}{}", "x".repeat(2_044)), "x");
    }
    let (first, more) = list(&shard, "", None, 1_000);
    assert_eq!((first.len(), more), (128, true), "each key has 2 KiB");
    let (rest, more) = list(&shard, "", first.last().map(String::as_str), 1_000);
    assert_eq!((rest.len(), more), (72, false));
    let first = scan(&shard, HashRange::ALL, None, 1_000, false);
    assert_eq!(first.keys.len(), 128);
}

/// Queries a key `times` times. Nothing is written, so the shard's clock (log time) stands still.
fn ask(shard: &Shard<Note>, key: &str, times: usize) {
    for _ in 0..times {
        shard.query(ShardQuery::Get { key: key.into(), query: () });
    }
}

#[test]
fn queries_add_load_even_if_the_key_is_missing() {
    let mut shard = serving(HashRange::ALL);
    write(&mut shard, 0, "k", "a");
    let context = Context::new(LogTime::default(), 0, None);
    ask(&shard, "k", 10);
    ask(&shard, "missing", 10);
    assert_eq!((shard.load(), shard.stats().load), (21, 1), "the replicated load excludes queries");
    shard.update_load_inputs(&context, 5, Duration::ZERO);
    ask(&shard, "missing", 10);
    assert_eq!(shard.load(), 71, "each query for a missing key adds the configured load");
    shard.update_load_inputs(&context, 0, Duration::ZERO);
    ask(&shard, "missing", 10);
    assert_eq!(shard.load(), 71);
    let ShardAnswer::Stats(stats) = shard.query(ShardQuery::Stats) else { panic!() };
    assert_eq!(stats.load, 71);
    list(&shard, "", None, 9);
    assert_eq!(shard.load(), 71, "listing keys should add no load");
}

#[test]
fn a_shard_that_is_only_read_is_split_by_query_load() {
    for hot in ["k0", "k123", "k299", "missing"] {
        let mut shard = serving(HashRange::ALL);
        for number in 0..300 {
            write(&mut shard, 0, &format!("k{number}"), "x");
        }
        let (mut alone, mut splits) = (HashRange::ALL, 0);
        loop {
            // Treat each part as if it were a shard of its own, and split it again.
            let mut part = serving(alone);
            part.cells = shard.cells.clone().take_range(alone);
            ask(&part, hot, 5_000);
            let Some(at) = part.split_at(LogTime::default(), true) else { break };
            let below = HashRange::new(alone.lower(), KeyHash(at.0 - 1)).unwrap();
            let above = HashRange::new(at, alone.upper()).unwrap();
            alone = if below.contains(KeyHash::of(hot)) { below } else { above };
            splits += 1;
            assert!(splits < 5, "{hot}: {alone}");
        }
        let beside = shard.iter().filter(|(key, _)| alone.contains(KeyHash::of(key))).count();
        assert!(beside == 1 && alone.contains(KeyHash::of(hot)), "{hot}: {beside} keys in {alone}");
    }
}

#[test]
fn activity_shows_the_busiest_key_and_the_number_of_moving_keys() {
    let mut shard = serving(HashRange::ALL);
    for number in 0..300 {
        write(&mut shard, 0, &format!("k{number}"), "x");
    }
    ask(&shard, "k7", 5_000);
    let seen = shard.activity("g", LogTime::default(), 9);
    assert_eq!((seen.group.as_str(), seen.keys, seen.bytes, seen.moving_keys), ("g", 300, 1_390, 0));
    assert_eq!(seen.load_per_second, 5_300.0 / 8.0);
    assert!(matches!(&seen.hot[..], [(key, load)] if key == "k7" && *load >= 5_000.0 / 8.0), "{:?}", seen.hot);
    assert!(shard.activity("g", LogTime::default(), 0).hot.is_empty());
    let upper = HashRange::divide(2)[1];
    take(&mut shard, Step::Send { transfer: Transfer { workflow: 9, range: upper } }).unwrap();
    let moving = shard.iter().filter(|(key, _)| upper.contains(KeyHash::of(key))).count() as u64;
    assert_eq!(shard.activity("g", LogTime::default(), 0).moving_keys, moving);
    ask(&shard, "missing", 90_000);
    assert!(shard.activity("g", LogTime::default(), 9).hot.is_empty(), "a missing key should not be listed as hot");
}

#[test]
fn query_load_decays_even_without_writes() {
    let mut shard = serving(HashRange::ALL);
    write(&mut shard, 0, "k", "a");
    ask(&shard, "k", 1_000);
    let context = Context::new(LogTime::default(), 0, None);
    let load = |shard: &Shard<Note>| {
        shard.cells.stats(shard.queries.now(LogTime::default())).iter().map(|cell| cell.load).sum::<u64>()
    };
    assert_eq!(load(&shard), 1_001);
    (0..120).for_each(|_| shard.update_load_inputs(&context, 1, Duration::from_secs(1)));
    assert_eq!(load(&shard), 0);
}

#[test]
fn values_that_older_programs_cannot_read_are_not_exported_while_served() {
    let mut shard = ValueHarness::<Shard<Note>>::default();
    let transfer = Transfer { workflow: 2, range: HashRange::ALL };
    let commands = |shard: &mut ValueHarness<Shard<Note>>, now, commands: Vec<ShardCommand<NoteCommand>>| {
        for command in commands {
            let reply = shard.command(LogTime::from_millis(now), None, 0, command).unwrap();
            assert!(!matches!(reply, HarnessOutcome::Reply(ShardReply::Taken(Err(_)))), "{reply:?}");
        }
    };
    let leaves = |shard: &ValueHarness<Shard<Note>>, round, chunk, from| match shard.query(ShardQuery::Export {
        workflow: 2,
        round,
        chunk,
        from,
    }) {
        ShardAnswer::Exported(_) => true,
        ShardAnswer::Unreadable(_) => false,
        other => panic!("{other:?}"),
    };
    let serve = Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL };
    let write = ShardCommand::Run(run("k", NoteCommand::WriteUntil("newer".into(), 9)));
    let begin = vec![ShardCommand::Take(serve), write, ShardCommand::Take(Step::Send { transfer })];
    commands(&mut shard, 1, begin);
    assert!(leaves(&shard, 0, 0, Cursor::Start));
    commands(&mut shard, 10, vec![ShardCommand::Tick { limit: 9 }]);
    assert!(!leaves(&shard, 0, 0, Cursor::Start) && !leaves(&shard, 0, 1, Cursor::Key("a".into())));
    commands(&mut shard, 11, vec![ShardCommand::Take(Step::Freeze { workflow: 2, finished: 0 })]);
    assert!(leaves(&shard, 1, 0, Cursor::Start), "a frozen range must be exported, because no shard serves it");
}
