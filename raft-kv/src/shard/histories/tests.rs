//! Tests the search for changed keys, and reads from a copy of the shard.

use rafted_value::{Context, LogTime, Value as _, decode, encode};

use crate::hash::{HashRange, KeyHash};
use crate::history::{HistoryEntry, Recorder};
use crate::keyed_value::{KeyedValue, Outcome, Recording};
use crate::rows::layout::BY_ACCOUNT;
use crate::shard::{
    HistoryAnswer, HistoryQuery, KeepHistory, Precondition, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery,
    Step,
};

rafted_value::messages! { struct Flag {} }

impl KeyedValue for Flag {
    const NAME: &'static str = "flag";
    const PARKS: bool = true;
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);

    fn group(_: &str) -> Option<&str> {
        Some("flags")
    }

    fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self {}, ())
    }

    fn query(&self, _: &str, (): ()) {}

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(account, _)| account)
    }
}

struct Features;

impl Recording<Flag> for Features {
    fn command(
        &self,
        _: &Context<'_>,
        current: Option<&Flag>,
        key: &str,
        (): (),
        recorder: &mut Recorder,
    ) -> Outcome<Flag, ()> {
        recorder.entry = Some(HistoryEntry { bytes: Vec::new(), weight: 1 });
        <Flag as KeyedValue>::command(current, key, ())
    }

    fn read(
        &self,
        _: &Context<'_>,
        (now, _): (LogTime, Option<LogTime>),
        _: Option<&Flag>,
        _: &str,
        _: &[u8],
    ) -> Vec<u8> {
        now.as_millis().to_be_bytes().to_vec()
    }
}

fn at(second: u64) -> Context<'static> {
    Context::new(LogTime::from_millis((1 << 40) + second * 1_000), 1, None)
}

fn write(shard: &mut Shard<Flag>, second: u64, key: &str) {
    write_in(shard, &at(second), key);
}

fn write_in(shard: &mut Shard<Flag>, context: &Context<'_>, key: &str) {
    let run = Run { key: key.into(), precondition: Precondition::None, once: None, command: () };
    shard.command_in(context, ShardCommand::Run(run));
}

fn begin(shard: &mut Shard<Flag>) {
    let serve = Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL };
    shard.command_in(&at(0), ShardCommand::Take(serve));
    let rule = KeepHistory { hash: KeyHash(0), group: "flags".into(), keep_ms: 1 << 30 };
    shard.command_in(&at(0), ShardCommand::KeepHistory(Box::new(rule)));
}

/// Returns the sorted keys of the account `a` that have changed after a time, and the number of pages.
fn changed(shard: &Shard<Flag>, second: u64, limit: u32) -> (String, usize) {
    let (mut pages, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(from) = next {
        let query = HistoryQuery::Changed { prefix: "a/".into(), after: at(second).log_time(), from, limit };
        let answer = shard.query_in(&at(9), ShardQuery::History(Box::new(query)));
        let ShardAnswer::History(answer) = answer else { panic!("no history") };
        let HistoryAnswer::Changed(keys, rest) = *answer else { panic!("no page") };
        pages.push(keys);
        next = rest;
    }
    let mut keys: Vec<String> = pages.concat();
    keys.sort();
    (keys.join(" "), pages.len())
}

fn indexed(shard: &Shard<Flag>) -> usize {
    shard.table().range(&[BY_ACCOUNT], &[BY_ACCOUNT + 1]).count()
}

#[test]
fn a_search_skips_other_accounts_and_still_finds_the_entries_of_releases() {
    let mut shard = Shard::<Flag>::default();
    begin(&mut shard);
    for key in ["a/old", "a/both"] {
        write_in(&mut shard, &at(1).with_version(Shard::<Flag>::version_in(4)), key);
    }
    assert_eq!((indexed(&shard), shard.histories.indexed_after), (0, None));
    // A page cannot examine this many histories.
    (0..600).for_each(|number| write(&mut shard, 3, &format!("b/{number}")));
    for (second, key) in [(3, "a/both"), (3, "a/new"), (5, "a/new")] {
        (0..6).for_each(|_| write(&mut shard, second, key));
    }
    let shard: Shard<Flag> = decode(&encode(&shard).unwrap()).unwrap();
    assert_eq!(changed(&shard, 0, 10), ("a/both a/new a/old".to_owned(), 2));
    assert_eq!(changed(&shard, 2, 10), ("a/both a/new".to_owned(), 1));
    assert_eq!(changed(&shard, 2, 1), ("a/both a/new".to_owned(), 3));
    assert_eq!(changed(&shard, 4, 10), ("a/new".to_owned(), 1));
}

#[test]
fn the_index_follows_entries_that_move_or_expire() {
    let [mut source, mut target] = [Shard::<Flag>::default(), Shard::default()];
    begin(&mut source);
    begin(&mut target);
    write(&mut source, 1, "a/moved");
    let (row, value) = source.table().rows().next().unwrap();
    target.histories.install::<Flag>(&at(2), target.rows.table_mut(), &row, Some(&value[..]));
    source.histories.delete::<Flag>(source.rows.table_mut(), &row, value.len());
    assert_eq!((indexed(&target), changed(&target, 0, 10).0), (1, "a/moved".to_owned()));
    target.command_in(&at(1 << 30), ShardCommand::Tick { limit: 1 });
    assert!(source.table().is_empty() && target.table().is_empty());
}

#[test]
fn a_search_for_changed_keys_reads_a_copy_while_commands_continue() {
    let query = || {
        let query = HistoryQuery::Changed { prefix: "a/".into(), after: at(2).log_time(), from: Vec::new(), limit: 10 };
        ShardQuery::<()>::History(Box::new(query))
    };
    let mut shard = Shard::<Flag>::default();
    assert!(shard.table_query(&at(0), query()).is_err(), "the shard serves no keys yet");
    begin(&mut shard);
    write(&mut shard, 1, "a/earlier");
    write(&mut shard, 3, "a/changed");
    write(&mut shard, 3, "b/changed");

    let Ok(find) = shard.table_query(&at(3), query()) else { panic!("the search blocks commands") };
    write(&mut shard, 4, "a/later");
    let ShardAnswer::History(answer) = find(&at(4)) else { panic!("no history") };
    let HistoryAnswer::Changed(keys, None) = *answer else { panic!("no last page") };
    assert_eq!(keys, ["a/changed"]);
}

#[test]
fn a_history_that_is_read_later_has_the_time_of_its_copy() {
    let mut shard = Shard::<Flag>::default();
    begin(&mut shard);
    write(&mut shard, 1, "a/parked");
    shard.tidy_table(&at(2), u64::MAX);
    let query = ShardQuery::<()>::History(Box::new(HistoryQuery::Read { key: "a/parked".into(), query: Vec::new() }));
    let Ok(read) = shard.table_query(&at(3), query) else { panic!("the read blocks commands") };
    let ShardAnswer::History(answer) = read(&at(4)) else { panic!("no history") };
    let HistoryAnswer::Read(now) = *answer else { panic!("another answer") };
    assert_eq!(now, at(3).log_time().as_millis().to_be_bytes());
}
