//! Tests of the lifecycle of keyspaces and their shards.

use std::fmt::Write as _;

use expect_test::expect;

use super::*;
use crate::hash::KeyHash;
use crate::shard::Frozen;

fn at(keyspaces: &mut Keyspaces, index: u64, command: KeyspacesCommand) -> KeyspacesReply {
    keyspaces.command_in(&Context::new(LogTime::default(), index, None), command)
}

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap()
}

fn create(name: &str, shards: u32) -> KeyspacesCommand {
    KeyspacesCommand::Create { name: name.into(), type_name: "blob".into(), policy: policy(shards), is_fixed: true }
}

fn done(keyspace: u64, effect: Effect) -> KeyspacesCommand {
    KeyspacesCommand::Done { keyspace, effect, ended: Ended::Done }
}

fn delete(name: &str) -> KeyspacesCommand {
    KeyspacesCommand::Delete { name: name.into() }
}

fn set_policy(name: &str, shards: u32) -> KeyspacesCommand {
    KeyspacesCommand::SetPolicy { name: name.into(), policy: policy(shards) }
}

fn table(keyspaces: &Keyspaces) -> Table {
    match keyspaces.query(KeyspacesQuery::Since { revision: 0 }) {
        KeyspacesAnswer::Table(table) => table,
        _ => Table::default(),
    }
}

/// Marks each pending effect as done, until none is left. Returns these effects. An *effect* is an action on a shard,
/// such as creating its Raft group.
fn drive(keyspaces: &mut Keyspaces) -> Vec<(u64, Effect)> {
    let mut carried = Vec::new();
    while let Some(&(keyspace, effect)) = keyspaces.effects().first() {
        assert_eq!(at(keyspaces, 0, done(keyspace, effect)), KeyspacesReply::Noted);
        carried.push((keyspace, effect));
    }
    carried
}

fn describe(keyspaces: &Keyspaces) -> String {
    let mut text = format!("revision {}", keyspaces.revision);
    for (id, keyspace) in &keyspaces.by_id {
        let state = format!("{:?}", keyspace.state);
        let state = state.split(['(']).next().unwrap();
        write!(text, "; {id} {} {state} x{}", keyspace.name, keyspace.shards.len()).unwrap();
    }
    text
}

#[test]
fn the_life_of_keyspaces() {
    let mut keyspaces = Keyspaces::default();
    let mut transcript = String::new();
    let script = [
        (3, Some(create("a", 2))),
        (4, Some(create("a", 3))),
        (5, Some(create("b", 1))),
        (6, None),
        (7, Some(set_policy("a", 2))),
        (8, Some(set_policy("a", 3))),
        (9, Some(set_policy("c", 3))),
        (10, Some(delete("c"))),
        (11, Some(delete("a"))),
        (12, Some(delete("a"))),
        (13, Some(create("a", 1))),
        (14, Some(delete("a"))),
        (15, None),
    ];
    for (index, command) in script {
        match command {
            None => writeln!(transcript, "{index}: drive {:?}", drive(&mut keyspaces)).unwrap(),
            Some(command) => {
                let label = match &command {
                    KeyspacesCommand::Create { name, .. } => format!("create {name}"),
                    KeyspacesCommand::SetPolicy { name, .. } => format!("set policy of {name}"),
                    KeyspacesCommand::Delete { name } => format!("delete {name}"),
                    _ => "done".into(),
                };
                let reply = at(&mut keyspaces, index, command);
                writeln!(transcript, "{index}: {label} -> {reply:?}").unwrap();
            }
        }
        writeln!(transcript, "    {}", describe(&keyspaces)).unwrap();
    }
    expect![[r#"
        3: create a -> Accepted { id: 3 }
            revision 1; 3 a Creating x2
        4: create a -> AlreadyExists { id: 3, type_name: "blob" }
            revision 1; 3 a Creating x2
        5: create b -> Accepted { id: 5 }
            revision 2; 3 a Creating x2; 5 b Creating x1
        6: drive [(3, CreateGroup(0)), (3, CreateGroup(1)), (3, OpenShard(0)), (3, OpenShard(1)), (5, CreateGroup(0)), (5, OpenShard(0))]
            revision 4; 3 a Serving x2; 5 b Serving x1
        7: set policy of a -> Accepted { id: 3 }
            revision 5; 3 a Serving x2; 5 b Serving x1
        8: set policy of a -> Fixed { shards: 2 }
            revision 5; 3 a Serving x2; 5 b Serving x1
        9: set policy of c -> NotFound
            revision 5; 3 a Serving x2; 5 b Serving x1
        10: delete c -> NotFound
            revision 5; 3 a Serving x2; 5 b Serving x1
        11: delete a -> Accepted { id: 3 }
            revision 6; 3 a Deleting x2; 5 b Serving x1
        12: delete a -> NotFound
            revision 6; 3 a Deleting x2; 5 b Serving x1
        13: create a -> Accepted { id: 13 }
            revision 7; 3 a Deleting x2; 5 b Serving x1; 13 a Creating x1
        14: delete a -> Accepted { id: 13 }
            revision 8; 3 a Deleting x2; 5 b Serving x1; 13 a Deleting x1
        15: drive [(3, CloseShard(0)), (3, CloseShard(1)), (3, RemoveGroup(0)), (3, RemoveGroup(1)), (13, CloseShard(0)), (13, RemoveGroup(0))]
            revision 8; 5 b Serving x1
    "#]].assert_eq(&transcript);
}

#[test]
fn a_deleted_keyspace_is_closed_when_its_last_shard_is() {
    let mut keyspaces = Keyspaces::default();
    at(&mut keyspaces, 3, create("a", 2));
    let closed = |keyspaces: &Keyspaces, id| keyspaces.query(KeyspacesQuery::IsClosed { id });
    let is = KeyspacesAnswer::Closed;
    drive(&mut keyspaces);
    assert_eq!(closed(&keyspaces, 3), is(false));
    at(&mut keyspaces, 4, delete("a"));
    for (effect, expected) in [
        (Effect::CloseShard(0), false),
        (Effect::CloseShard(1), true),
        (Effect::RemoveGroup(0), true),
        (Effect::RemoveGroup(1), true),
    ] {
        at(&mut keyspaces, 0, done(3, effect));
        assert_eq!(closed(&keyspaces, 3), is(expected), "{effect:?}");
    }
    assert_eq!(closed(&keyspaces, 4), is(false), "no keyspace has had this id yet");
}

#[test]
fn unexpected_effects_change_nothing() {
    let mut keyspaces = Keyspaces::default();
    at(&mut keyspaces, 3, create("a", 2));
    drive(&mut keyspaces);
    at(&mut keyspaces, 50, create("b", 2));
    let before = keyspaces.clone();
    for (keyspace, effect) in [
        (3, Effect::CreateGroup(0)),
        (3, Effect::RemoveGroup(0)),
        (50, Effect::OpenShard(0)),
        (50, Effect::CreateGroup(2)),
        (4, Effect::CreateGroup(0)),
    ] {
        at(&mut keyspaces, 60, done(keyspace, effect));
        assert_eq!(keyspaces, before, "{effect:?} of {keyspace}");
    }
}

#[test]
fn a_reader_gets_the_table_only_when_it_changed() {
    let mut keyspaces = Keyspaces::default();
    assert_eq!(table(&keyspaces), Table::default());
    at(&mut keyspaces, 3, create("a", 2));
    drive(&mut keyspaces);
    let first = table(&keyspaces);
    assert_eq!(first.keyspaces[&3].state, KeyspaceState::Serving);
    let since = KeyspacesQuery::Since { revision: first.revision };
    assert_eq!(keyspaces.query(since.clone()), KeyspacesAnswer::Unchanged);
    at(&mut keyspaces, 4, delete("a"));
    assert!(matches!(keyspaces.query(since), KeyspacesAnswer::Table(table) if table.keyspaces.is_empty()));
}

#[test]
fn only_shards_of_forgotten_keyspaces_are_forgotten() {
    let mut keyspaces = Keyspaces::default();
    at(&mut keyspaces, 3, create("a", 1));
    at(&mut keyspaces, 5, create("b", 1));
    at(&mut keyspaces, 6, delete("a"));
    let forgotten = |keyspaces: &Keyspaces, keyspace| keyspaces.is_forgotten(ShardId { keyspace, shard: 0 });
    assert!(!forgotten(&keyspaces, 3), "the deletion workflow has yet to remove the shard");
    drive(&mut keyspaces);
    assert!(forgotten(&keyspaces, 3) && forgotten(&keyspaces, 4));
    assert!(!forgotten(&keyspaces, 5));
    assert!(!forgotten(&keyspaces, 6), "this replica may not have applied the keyspace's creation yet");
}

const FROZEN: Frozen = Frozen { round: 1, last_version: 2, log_time: 3 };

/// Returns a `Keyspaces` with one serving keyspace, whose shards may be split and merged.
fn movable(shards: u32) -> Keyspaces {
    let mut keyspaces = Keyspaces::default();
    let policy = Policy::new().with_shards(shards..=64).unwrap();
    let create = KeyspacesCommand::Create { name: "a".into(), type_name: "blob".into(), policy, is_fixed: false };
    at(&mut keyspaces, 3, create);
    drive(&mut keyspaces);
    keyspaces
}

fn ask(keyspaces: &mut Keyspaces, index: u64, shards: std::ops::RangeInclusive<u32>) {
    let policy = Policy::new().with_shards(shards).unwrap();
    at(keyspaces, index, KeyspacesCommand::SetPolicy { name: "a".into(), policy });
}

/// Advances all moves of hash ranges (splits and merges) by one step per round, until no move is left. Returns one line
/// per round, with the shards and the steps.
fn finish_moves(keyspaces: &mut Keyspaces) -> String {
    let mut transcript = String::new();
    loop {
        let effects = keyspaces.effects();
        let steps: Vec<String> = effects.iter().map(|(_, effect)| format!("{effect:?}")).collect();
        let record = &keyspaces.by_id[&3];
        writeln!(transcript, "{:?} {}", record.shards.keys().collect::<Vec<_>>(), steps.join(", ")).unwrap();
        let whole = record.shards.values().copied().collect::<BTreeSet<_>>().into_iter();
        let whole = whole.map(Some).reduce(|all, next| all?.join(next?)).flatten();
        assert_eq!(whole, Some(HashRange::ALL), "one owner for each hash in the table");
        if effects.is_empty() {
            return transcript;
        }
        for (keyspace, effect) in effects {
            let frozen = matches!(effect, Effect::Move { step: MoveStep::Freeze, .. });
            let ended = if frozen { Ended::Frozen(FROZEN) } else { Ended::Done };
            at(keyspaces, 0, KeyspacesCommand::Done { keyspace, effect, ended });
        }
    }
}

#[test]
fn a_split_moves_a_lighter_lower_part_unless_an_older_version_is_written() {
    let effect = Effect::Move { workflow: 9, step: MoveStep::Create };
    let command = KeyspacesCommand::Done { keyspace: 3, effect, ended: Ended::LowerIsLighter };
    let older = Keyspaces::upgrade_command(5, &Keyspaces::downgrade_command(5, &command).unwrap()).unwrap();
    for (command, moved) in [(command, 0), (older, 1)] {
        let mut keyspaces = movable(1);
        ask(&mut keyspaces, 9, 2..=2);
        at(&mut keyspaces, 10, command.clone());
        at(&mut keyspaces, 11, command);
        finish_moves(&mut keyspaces);
        assert_eq!(keyspaces.by_id[&3].shards[&1], HashRange::divide(2)[moved]);
    }
}

#[test]
fn a_rename_needs_a_free_name_and_the_newest_version() {
    let mut keyspaces = movable(1);
    let rename = |to: &str| KeyspacesCommand::Rename { from: "a".into(), to: to.into() };
    assert_eq!(Keyspaces::downgrade_command(6, &rename("b")), None);
    assert!(matches!(keyspaces.command(rename("a")), KeyspacesReply::AlreadyExists { id: 3, .. }));
    assert_eq!(keyspaces.command(rename("b")), KeyspacesReply::Accepted { id: 3 });
    assert_eq!(keyspaces.command(rename("c")), KeyspacesReply::NotFound);
}

#[test]
fn only_the_expected_policy_is_replaced() {
    let mut keyspaces = movable(1);
    let first = keyspaces.by_id[&3].policy.clone();
    for (expected, result) in [(policy(7), first.clone()), (first, policy(1))] {
        let command = KeyspacesCommand::ReplacePolicy { name: "a".into(), policies: Box::new((expected, policy(1))) };
        assert_eq!(Keyspaces::downgrade_command(5, &command), None);
        assert!(Keyspaces::downgrade_command(6, &command).is_some());
        at(&mut keyspaces, 9, command);
        assert_eq!(keyspaces.by_id[&3].policy, result);
    }
}

#[test]
fn a_policy_change_splits_and_merges_shards() {
    let mut keyspaces = movable(1);
    ask(&mut keyspaces, 9, 2..=64);
    expect![[r#"
        [0] Move { workflow: 9, step: Create }
        [0] Move { workflow: 9, step: Open }
        [0] Move { workflow: 9, step: Copy }
        [0] Move { workflow: 9, step: Freeze }
        [0] Move { workflow: 9, step: Finish(Frozen { round: 1, last_version: 2, log_time: 3 }) }
        [0] Move { workflow: 9, step: Own(Frozen { round: 1, last_version: 2, log_time: 3 }) }
        [0, 1] Move { workflow: 9, step: Drop }
        [0, 1] Move { workflow: 9, step: Sweep }
        [0, 1] 
    "#]]
    .assert_eq(&finish_moves(&mut keyspaces));
    assert!(table(&keyspaces).keyspaces[&3].moves.is_empty());
    let since = KeyspacesQuery::Since { revision: keyspaces.revision };
    assert_eq!(keyspaces.query(since), KeyspacesAnswer::Unchanged);
    ask(&mut keyspaces, 20, 1..=1);
    expect![[r#"
        [0, 1] Move { workflow: 20, step: Open }
        [0, 1] Move { workflow: 20, step: Copy }
        [0, 1] Move { workflow: 20, step: Freeze }
        [0, 1] Move { workflow: 20, step: Finish(Frozen { round: 1, last_version: 2, log_time: 3 }) }
        [0, 1] Move { workflow: 20, step: Own(Frozen { round: 1, last_version: 2, log_time: 3 }) }
        [0] Move { workflow: 20, step: Drop }
        [0] Move { workflow: 20, step: RemoveSource }
        [0] 
    "#]]
    .assert_eq(&finish_moves(&mut keyspaces));
    ask(&mut keyspaces, 30, 8..=8);
    finish_moves(&mut keyspaces);
    let record = &keyspaces.by_id[&3];
    assert_eq!(record.shards.values().copied().collect::<BTreeSet<_>>(), HashRange::divide(8).into_iter().collect());
    assert!(keyspaces.is_forgotten(ShardId { keyspace: 3, shard: 1 }), "shard 1 was removed by the merge");
    assert!(!keyspaces.is_forgotten(ShardId { keyspace: 3, shard: 0 }));
}

#[test]
fn an_aborted_move_changes_no_table_and_is_not_retried_immediately() {
    for too_late in [false, true] {
        let mut keyspaces = movable(1);
        ask(&mut keyspaces, 9, 2..=64);
        let workflow = 9;
        let abort = || KeyspacesCommand::Abort { keyspace: 3, workflow };
        at(&mut keyspaces, 10, abort());
        at(&mut keyspaces, 10, abort());
        let ended = if too_late { Ended::TooLate } else { Ended::Done };
        let effect = Effect::Move { workflow, step: MoveStep::Abandon };
        at(&mut keyspaces, 11, KeyspacesCommand::Done { keyspace: 3, effect, ended });
        at(&mut keyspaces, 12, abort());
        finish_moves(&mut keyspaces);
        let record = &keyspaces.by_id[&3];
        assert_eq!(record.shards.len(), if too_late { 2 } else { 1 });
        assert_eq!(keyspaces.is_forgotten(ShardId { keyspace: 3, shard: 1 }), !too_late);
        let context = Context::new(LogTime::from_millis(60_001), 20, None);
        let again = KeyspacesCommand::SetPolicy { name: "a".into(), policy: record.policy.clone() };
        keyspaces.command_in(&context, again);
        assert_eq!(keyspaces.effects().is_empty(), too_late, "an aborted split is retried after the backoff");
    }
}

#[test]
fn a_report_splits_a_shard_after_its_cool_down() {
    let mut keyspaces = movable(1);
    let say = |keyspaces: &mut Keyspaces, millis, shard, range| {
        let report = Report { range, keys: 6_000_000, bytes: 1, load: 1, split_at: Some(KeyHash(99)) };
        let context = Context::new(LogTime::from_millis(millis), 50, None);
        keyspaces.command_in(&context, KeyspacesCommand::Report { keyspace: 3, reports: vec![(shard, report)] });
        keyspaces.effects().len()
    };
    let part = HashRange::divide(2)[0];
    assert_eq!(say(&mut keyspaces, 10, 7, HashRange::ALL), 0, "there is no such shard");
    assert_eq!(say(&mut keyspaces, 10, 0, part), 0, "a report with the wrong range should be ignored");
    assert_eq!(say(&mut keyspaces, 10, 0, HashRange::ALL), 1);
    assert!(table(&keyspaces).keyspaces[&3].reports.is_empty(), "the routing table should omit reports");
    assert_eq!(say(&mut keyspaces, 10, 0, HashRange::ALL), 1, "a repeated report should start no second split");
    finish_moves(&mut keyspaces);
    let record = &keyspaces.by_id[&3];
    assert_eq!((record.shards[&1].lower(), record.shards[&0].upper()), (KeyHash(99), KeyHash(98)));
    assert!(record.reports.is_empty(), "reports on the old ranges should be dropped");
    let left = record.shards[&1];
    let late = KeyspacesCommand::SetPolicy { name: "a".into(), policy: record.policy.clone() };
    assert_eq!(say(&mut keyspaces, 59_999, 1, left), 0, "the new shard is still in its cool-down");
    keyspaces.command_in(&Context::new(LogTime::from_millis(900_000), 60, None), late);
    assert_eq!(keyspaces.effects().len(), 0, "an old report on a large shard does not count");
}

#[test]
fn a_shard_over_twice_a_limit_skips_its_cool_down_unless_an_older_version_reported_it() {
    let rows = [(6, 8_000_001, 1), (5, 8_000_001, 1), (5, 8_000_000, 0), (4, 8_000_001, 0), (3, 8_000_001, 0)];
    for (version, keys, moves) in rows {
        let mut keyspaces = movable(1);
        ask(&mut keyspaces, 9, 2..=64);
        finish_moves(&mut keyspaces);
        let range = keyspaces.by_id[&3].shards[&1];
        let report = Report { range, keys, bytes: 1, load: 1, split_at: Some(range.upper()) };
        let command = KeyspacesCommand::Report { keyspace: 3, reports: vec![(1, report)] };
        let command = if version == Keyspaces::VERSION {
            command
        } else {
            let bytes = Keyspaces::downgrade_command(version, &command).unwrap();
            Keyspaces::upgrade_command(version, &bytes).unwrap()
        };
        at(&mut keyspaces, 10, command);
        assert_eq!(keyspaces.effects().len(), moves, "{keys} keys, reported by version {version}");
        // The report expires after 15 s, like every other report on a large shard.
        assert_eq!(keyspaces.by_id[&3].shard_states(LogTime::from_millis(14_999))[&1].report, Some(report));
        assert_eq!(keyspaces.by_id[&3].shard_states(LogTime::from_millis(15_000))[&1].report, None);
    }
}

#[test]
fn only_reports_of_large_shards_expire_or_are_dropped_by_an_abort() {
    let mut keyspaces = movable(1);
    let report = |millis, keys, split_at| {
        let report = Report { range: HashRange::ALL, keys, bytes: 1, load: 1, split_at };
        let command = KeyspacesCommand::Report { keyspace: 3, reports: vec![(0, report)] };
        move |keyspaces: &mut Keyspaces| {
            keyspaces.command_in(&Context::new(LogTime::from_millis(millis), 50, None), command.clone());
        }
    };
    let known = |keyspaces: &Keyspaces, millis| {
        keyspaces.by_id[&3].shard_states(LogTime::from_millis(millis))[&0].report.is_some()
    };
    report(1_000, 5_000_000, Some(KeyHash(99)))(&mut keyspaces);
    assert!(known(&keyspaces, 15_999) && !known(&keyspaces, 16_000), "the report should expire after 15 s");
    assert_eq!(keyspaces.effects().len(), 1);
    at(&mut keyspaces, 51, KeyspacesCommand::Abort { keyspace: 3, workflow: 50 });
    assert!(!known(&keyspaces, 1_000), "an abort should drop the report, or the same split would begin again");
    report(2_000, 5, None)(&mut keyspaces);
    at(&mut keyspaces, 51, KeyspacesCommand::Abort { keyspace: 3, workflow: 50 });
    assert!(known(&keyspaces, 900_000_000), "a report on a small shard is sent only once, so it must not expire");
    report(900_000_000, 5_000_000, None)(&mut keyspaces);
    assert!(!known(&keyspaces, 900_015_000), "the shard's newer report says it is large, so it should expire");
}

#[test]
fn a_move_is_overdue_after_the_cool_down_of_its_shards() {
    let mut keyspaces = movable(1);
    let overdue = |keyspaces: &Keyspaces, millis| keyspaces.overdue(LogTime::from_millis(millis));
    assert!(overdue(&keyspaces, 900_000).is_empty());
    ask(&mut keyspaces, 9, 2..=2);
    finish_moves(&mut keyspaces);
    ask(&mut keyspaces, 10, 1..=2);
    let small =
        |(&shard, &range): (&u64, &HashRange)| (shard, Report { range, keys: 1, bytes: 1, load: 0, split_at: None });
    let reports = keyspaces.by_id[&3].shards.iter().map(small).collect();
    at(&mut keyspaces, 11, KeyspacesCommand::Report { keyspace: 3, reports });
    assert!(keyspaces.effects().is_empty(), "the shards are in their cool-down");
    assert_eq!((overdue(&keyspaces, 59_999), overdue(&keyspaces, 60_000)), (vec![], vec![3]));
    let context = Context::new(LogTime::from_millis(60_000), 12, None);
    keyspaces.command_in(&context, KeyspacesCommand::Report { keyspace: 3, reports: vec![] });
    assert_eq!(keyspaces.effects().len(), 1);
    assert!(overdue(&keyspaces, 60_000).is_empty());
}

#[test]
fn a_deleted_keyspace_forgets_its_moves_with_all_their_shards() {
    let mut keyspaces = movable(1);
    ask(&mut keyspaces, 9, 2..=64);
    at(&mut keyspaces, 10, delete("a"));
    let effects = drive(&mut keyspaces);
    let expected = [Effect::CloseShard(0), Effect::CloseShard(1), Effect::RemoveGroup(0), Effect::RemoveGroup(1)];
    assert_eq!(effects, expected.map(|effect| (3, effect)));
    let late = Effect::Move { workflow: 9, step: MoveStep::Create };
    at(&mut keyspaces, 12, done(3, late));
    assert!(keyspaces.effects().is_empty() && keyspaces.is_forgotten(ShardId { keyspace: 3, shard: 1 }));
}

#[test]
fn groups_are_named_by_numbers() {
    let id = ShardId { keyspace: 12, shard: 3 };
    assert_eq!(id.group(), "kv.12.3");
    assert_eq!(ShardId::of_group("kv.12.3"), Some(id));
    for other in ["kv.keyspaces", "kv.12", "kv.012.3", "kv.12.+3", "kv.12.3.4", "other", "kv.12.", "xkv.1.2"] {
        assert_eq!(ShardId::of_group(other), None, "{other}");
    }
}
