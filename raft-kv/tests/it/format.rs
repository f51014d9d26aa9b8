//! Tests that the formats of snapshots and logs do not change without a new version.

use std::fmt::Write as _;
use std::time::Duration;

use expect_test::expect;
use raft_kv::{
    Effect, Ended, HashRange, IndexGroup, KeyHash, KeyTerms, Keyspaces, KeyspacesCommand, Once, Policy, Precondition,
    Report, Run, Shard, ShardCommand, ShardId, Step, Term, Terms,
};
use rafted_value::{Context, Forms, LogTime, Value, decode, encode};

use crate::values::{List, ListCommand};

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(32) {
        for half in line.chunks(4) {
            for byte in half {
                write!(text, "{byte:02x}").unwrap();
            }
            text.push(' ');
        }
        text = format!("{}\n", text.trim_end());
    }
    text
}

fn run(serial: u64, command: ListCommand) -> ShardCommand<ListCommand> {
    let once = Some(Once { client: "client".into(), serial, fingerprint: 0x0102_0304_0506_0708 });
    let key = "a key of some length".into();
    ShardCommand::Run(Run { key, precondition: Precondition::VersionIs(9), once, command })
}

fn shard() -> Shard<List> {
    let mut shard = Shard::default();
    let id = ShardId { keyspace: 5, shard: 2 };
    shard.command(ShardCommand::Take(Step::Serve { id, range: HashRange::ALL }));
    let context = |index| Context::new(LogTime::from_millis(1_000 + index), index, None);
    for index in 0..3 {
        let command = ListCommand::Append(index as u32);
        let run = Run { key: format!("k{index}"), precondition: Precondition::None, once: None, command };
        shard.command_in(&context(index), ShardCommand::Run(run));
    }
    shard.command_in(&context(7), run(1, ListCommand::Look));
    shard
}

#[test]
fn a_command_has_these_bytes() {
    let command = run(77, ListCommand::Append(0xAABB_CCDD));
    let bytes = encode(&command).unwrap();
    expect![[r#"
        61206b65 79206f66 20736f6d 65206c65 6e677468 00000000 00000000 00000000
        00000000 00000000 94000000 d8ffffff 03000000 00000000 09000000 00000000
        01000000 00000000 636c6965 6e74ffff 4d000000 00000000 08070605 04030201
        00000000 ddccbbaa 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
    "#]]
    .assert_eq(&hex(&bytes));
    assert_eq!(decode::<ShardCommand<ListCommand>>(&bytes).unwrap(), command);
}

/// A key remembers each client for a while, in order to detect retries. Since version 5 of the shard format, a command
/// can specify for how long. If the command is converted to the format of the first release, that time is dropped, and
/// the key remembers the client for a day.
#[test]
fn a_command_with_a_retention_time_has_these_bytes() {
    let ShardCommand::Run(ran) = run(77, ListCommand::Append(0xAABB_CCDD)) else { unreachable!() };
    let once = ran.once.clone().map(|once| once.kept_for(Duration::from_secs(300)));
    let command = ShardCommand::Run(Run { once, ..ran });
    let bytes = encode(&command).unwrap();
    expect![[r#"
        61206b65 79206f66 20736f6d 65206c65 6e677468 01333030 30303001 636c6965
        6e740000 00000000 00000000 00000000 00000000 00000000 94000000 c8ffffff
        03000000 00000000 09000000 00000000 01000000 00000000 8e000000 bcffffff
        4d000000 00000000 08070605 04030201 00000000 ddccbbaa 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000
    "#]]
    .assert_eq(&hex(&bytes));
    assert_eq!(decode::<ShardCommand<ListCommand>>(&bytes).unwrap(), command);
}

#[test]
fn the_commands_for_indexes_have_these_bytes() {
    let terms = Terms::new(vec![7, 8], vec![Term { index: 7, value: vec![0xAA, 0xBB] }]);
    let commands: [ShardCommand<ListCommand>; 2] = [
        ShardCommand::IndexGroup(Box::new(IndexGroup { group: "group".into(), is_indexed: true })),
        ShardCommand::SetTerms(vec![KeyTerms { key: "key".into(), version: 9, terms }]),
    ];
    let text: Vec<String> = commands.iter().map(|command| hex(&encode(command).unwrap())).collect();
    expect![[r#"
        67726f75 70ffffff 01000000 00000000 0d000000 ecffffff 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000

        07000000 00000000 08000000 00000000 aabb0000 00000000 07000000 00000000
        f0ffffff 02000000 6b6579ff ffffffff 09000000 00000000 c8ffffff 02000000
        d8ffffff 01000000 00000000 00000000 0e000000 d4ffffff 01000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000
    "#]]
    .assert_eq(&text.join("\n"));
}

#[test]
fn a_shard_has_these_bytes() {
    assert_eq!([1, 2, 3].map(Shard::<List>::version_in), [0x4_0001, 0x5_0001, 0x6_0001]);
    let bytes = encode(&shard()).unwrap();
    expect![[r#"
        01000000 00000000 05000000 00000000 02000000 00000000 00000000 00000000
        01000000 00000000 ffffffff 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00a80f00 00000000 03000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 01000000 02000000 00000000 6b30ffff ffffffff e8ffffff 01000000
        00000000 00000000 00000000 00000000 00a00f00 00000000 06000000 00000000
        6b31ffff ffffffff bcffffff 01000000 00000000 00000000 00000000 00000000
        00a40f00 00000000 06000000 00000000 6b32ffff ffffffff 90ffffff 01000000
        00000000 00000000 00000000 00000000 00a80f00 00000000 06000000 00000000
        00000000 00000000 00000000 64ffffff 03000000 61206b65 79206f66 20736f6d
        65206c65 6e677468 636c6965 6e740000 00000000 01000000 00000000 ef030000
        00000000 08070605 04030201 02000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 bcffffff 06000000 ef030000 00000000 b8ffffff
        01000000 94000000 90ffffff e0ffffff 01000000 01000000 00000000 00000000
        e4ffffff 01000000 d8fdffff e0000000 b0feffff b4000000 5cffffff 94000000
        e8ffffff 03000000
    "#]]
    .assert_eq(&hex(&bytes));
}

fn former_default_policy() -> Policy {
    Policy::builder().shards(8..=64).max_keys_per_shard(1_000_000).max_bytes_per_shard(256 << 20).build().unwrap()
}

#[test]
fn the_keyspaces_have_these_bytes() {
    assert_eq!(Keyspaces::VERSION, 7);
    let mut keyspaces = Keyspaces::default();
    let policy = former_default_policy().with_shards(2..=2).unwrap();
    let create = KeyspacesCommand::Create { name: "one".into(), type_name: "list".into(), policy, is_fixed: false };
    keyspaces.command_in(&Context::new(LogTime::default(), 4, None), create);
    keyspaces.command(KeyspacesCommand::Done { keyspace: 4, effect: Effect::CreateGroup(0), ended: Ended::Done });
    let range = keyspaces.get(4).unwrap().shards[&0];
    let report = Report { range, keys: 1, bytes: 2, load: 3, split_at: Some(KeyHash(4)) };
    keyspaces.command(KeyspacesCommand::Report { keyspace: 4, reports: vec![(0, report)] });
    expect![[r#"
        00000000 00000000 00000000 00000000 01000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 ffffff7f 00000080 ffffffff
        00000000 00000000 00000000 00000000 00000000 00000000 02000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 ffffff7f 01000000 00000000
        02000000 00000000 03000000 00000000 01000000 04000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        01000000 00000000 00000000 00000000 01000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 01000000 00000000
        00000000 00000000 04000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 6f6e65ff ffffffff 6c697374 ffffffff
        02000000 02000000 40420f00 00000000 00000010 00000000 10270000 00000000
        9a999999 9999d93f 60ea0000 00000000 03000000 00000000 c8fdffff 02000000
        02000000 00000000 01000000 00000000 00000000 00000000 00000000 00000000
        01000000 00000000 f8fdffff 01000000 00000000 00000000 10ffffff 01000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 01000000 00000000 01000000 00000000 04000000 00000000
        c0fcffff 01000000
    "#]]
    .assert_eq(&hex(&encode(&keyspaces).unwrap()));
}

/// A program with a newer version keeps writing the previous release's formats until the upgrade is released (made
/// irreversible). The other tests in this file check the bytes of those formats.
#[test]
fn with_the_forms_of_a_release_its_versions_are_written() {
    for (forms, keyspaces, shard) in [(Forms::FIRST, 4, 0x4_0001), (2, 5, 0x5_0001)] {
        assert_eq!(Keyspaces::version_in(forms), keyspaces, "forms {forms}");
        assert_eq!(Shard::<List>::version_in(forms), shard, "forms {forms}");
    }
    assert_eq!(Shard::<List>::INNER_VERSION_BITS, 16, "the version of the values is in the lower 16 bits");
}

#[test]
fn the_keyspaces_commands_have_these_bytes() {
    let (name, policy) = ("one".to_owned(), former_default_policy());
    let report = Report { range: HashRange::ALL, keys: 1, bytes: 2, load: 3, split_at: Some(KeyHash(4)) };
    let commands = [
        KeyspacesCommand::Create {
            name: name.clone(),
            type_name: "list".into(),
            policy: policy.clone(),
            is_fixed: true,
        },
        KeyspacesCommand::SetPolicy { name: name.clone(), policy },
        KeyspacesCommand::Delete { name },
        KeyspacesCommand::Done { keyspace: 4, effect: Effect::CreateGroup(5), ended: Ended::Done },
        KeyspacesCommand::Abort { keyspace: 4, workflow: 6 },
        KeyspacesCommand::Report { keyspace: 4, reports: vec![(7, report)] },
    ];
    let text: Vec<String> = commands.iter().map(|command| hex(&encode(command).unwrap())).collect();
    let first = Keyspaces::version_in(Forms::FIRST);
    let older = commands.iter().map(|command| hex(&Keyspaces::downgrade_command(first, command).unwrap()));
    assert_eq!(older.collect::<Vec<_>>(), text, "the first release writes the same bytes");
    expect![[r#"
        00000000 6f6e65ff ffffffff 6c697374 ffffffff 00000000 08000000 40000000
        40420f00 00000000 00000010 00000000 10270000 00000000 9a999999 9999d93f
        60ea0000 00000000 03000000 00000000 01000000 00000000 00000000 00000000

        01000000 6f6e65ff ffffffff 00000000 08000000 40000000 40420f00 00000000
        00000010 00000000 10270000 00000000 9a999999 9999d93f 60ea0000 00000000
        03000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000

        02000000 6f6e65ff ffffffff 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000

        03000000 00000000 04000000 00000000 00000000 00000000 05000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000

        04000000 00000000 04000000 00000000 06000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000

        07000000 00000000 00000000 ffffffff 01000000 00000000 02000000 00000000
        03000000 00000000 01000000 04000000 05000000 00000000 04000000 00000000
        c0ffffff 01000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000 00000000 00000000 00000000 00000000
        00000000 00000000 00000000 00000000
    "#]]
    .assert_eq(&text.join("\n"));
}

/// Version 4 added `missing_query_load` to the policy, in bytes that were always zero in version 3. A stored zero
/// stands for the default load of 1. So the bytes in the tests above are valid in version 3, too.
#[test]
fn data_of_version_3_of_the_keyspaces_can_be_read() {
    let create = |policy| {
        let (name, type_name) = ("one".to_owned(), "list".to_owned());
        KeyspacesCommand::Create { name, type_name, policy, is_fixed: false }
    };
    let bytes = encode(&create(Policy::new())).unwrap();
    let read = Keyspaces::upgrade_command(3, &bytes).unwrap();
    assert!(matches!(&read, KeyspacesCommand::Create { policy, .. } if policy.missing_query_load() == 1), "{read:?}");
    assert_ne!(&encode(&create(Policy::new().with_missing_query_load(0))).unwrap()[..], &bytes[..]);
    let mut keyspaces = Keyspaces::default();
    keyspaces.command(read);
    assert_eq!(Keyspaces::upgrade(3, &encode(&keyspaces).unwrap()).unwrap(), keyspaces);
    assert!(Keyspaces::upgrade(2, &encode(&keyspaces).unwrap()).is_err());
}

#[test]
fn invalid_bytes_are_an_error() {
    let bytes = encode(&shard()).unwrap();
    for length in 0..bytes.len() {
        assert!(decode::<Shard<List>>(&bytes[..length]).is_err(), "cut at {length}");
    }
    // Corrupt each byte in turn, and check only that decoding does not panic. Decoding may succeed, because some bytes
    // belong to the user's value, where any content is valid.
    for at in 0..bytes.len() {
        let mut wrong = bytes.to_vec();
        wrong[at] ^= 0xFF;
        let _ = decode::<Shard<List>>(&wrong);
    }
}
