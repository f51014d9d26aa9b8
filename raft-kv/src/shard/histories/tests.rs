//! Tests the search for changed keys.

use rafted_value::{Context, LogTime, Value as _};

use crate::hash::{HashRange, KeyHash};
use crate::history::HistoryEntry;
use crate::keyed_value::{Extension, KeyedValue, Outcome};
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

    const EXTENSION: Extension<Self> = Extension {
        history_group: |_| Some("flags"),
        recorded_command: |_, current, key, (), recorder| {
            recorder.entry = Some(HistoryEntry { bytes: Vec::new(), weight: 1 });
            <Self as KeyedValue>::command(current, key, ())
        },
        ..Extension::NONE
    };

    fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self {}, ())
    }

    fn query(&self, _: &str, (): ()) {}
}

fn at(second: u64) -> Context<'static> {
    Context::new(LogTime::from_millis((1 << 40) + second * 1_000), 1, None)
}

fn write(shard: &mut Shard<Flag>, second: u64, key: &str) {
    let run = Run { key: key.into(), precondition: Precondition::None, once: None, command: () };
    shard.command_in(&at(second), ShardCommand::Run(run));
}

#[test]
fn a_search_for_changed_keys_reads_a_copy_while_commands_continue() {
    let query = || {
        let query = HistoryQuery::Changed { prefix: "a/".into(), after: at(2).log_time(), from: Vec::new(), limit: 10 };
        ShardQuery::<()>::History(Box::new(query))
    };
    let mut shard = Shard::<Flag>::default();
    assert!(shard.table_query(&at(0), query()).is_err(), "the shard serves no keys yet");
    let serve = Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL };
    shard.command_in(&at(0), ShardCommand::Take(serve));
    let rule = KeepHistory { hash: KeyHash(0), group: "flags".into(), keep_ms: 1 << 30 };
    shard.command_in(&at(0), ShardCommand::KeepHistory(Box::new(rule)));
    write(&mut shard, 1, "a/earlier");
    write(&mut shard, 3, "a/changed");
    write(&mut shard, 3, "b/changed");

    let Ok(find) = shard.table_query(&at(3), query()) else { panic!("the search blocks commands") };
    write(&mut shard, 4, "a/later");
    let ShardAnswer::History(answer) = find(&at(4)) else { panic!("no history") };
    let HistoryAnswer::Changed(keys, None) = *answer else { panic!("no last page") };
    assert_eq!(keys, ["a/changed"]);
}
