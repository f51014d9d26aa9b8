//! Tests restores and backups against the bytes that the release of forms 5 has written. Never record `version_5.txt`
//! again, because only that release can show what it has written.

use super::*;

const STORED: &str = include_str!("version_5.txt");
const TARGET: &str = "s3://bucket/path";

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let samples = Vec::from_iter(lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()));
    assert!(!samples.is_empty(), "{kind}");
    samples
}

fn backup() -> StoredBackup {
    StoredBackup { target: TARGET.into(), moment: 650, unsaved_agents: 3 }
}

/// Returns each step of restores and backups. They run 100 ms apart, and the snapshot precedes the last one.
fn commands() -> Vec<QuotaGroupCommand> {
    let restore = |step| QuotaGroupCommand::Restore(Box::new(step));
    let change = |step| QuotaGroupCommand::Backup(Box::new(step));
    vec![
        restore(RestoreStep::Begin { name: "a part".into(), is_whole: false, blocks_clients: true }),
        restore(RestoreStep::Begin { name: "a whole backup".into(), is_whole: true, blocks_clients: false }),
        restore(RestoreStep::End("a part".into())),
        change(BackupStep::Schedule { target: "ended".into(), every_ms: 1, failed_removals: 0 }),
        change(BackupStep::EndSchedule("ended".into())),
        change(BackupStep::Schedule { target: TARGET.into(), every_ms: 60_000, failed_removals: 2 }),
        change(BackupStep::Stored { backup: backup(), is_full: true }),
        restore(RestoreStep::EndAll),
    ]
}

fn replayed() -> QuotaGroup {
    let mut group = QuotaGroup::awaiting_restore();
    for (number, command) in (1..8).zip(commands()) {
        at(&mut group, number * 100, command);
    }
    group
}

fn write_command(command: &QuotaGroupCommand) -> Vec<u8> {
    QuotaGroup::downgrade_command(5, command).unwrap_or_else(|| encode(command).unwrap().to_vec())
}

fn read(kind: &str, version: u32) -> QuotaGroup {
    QuotaGroup::read_pieces(version, &mut PieceReader::of_list(&mut stored(kind).into_iter())).unwrap()
}

#[test]
fn the_commands_keep_their_bytes() {
    assert_eq!(QuotaGroup::version_in(5), 5);
    let read = |bytes: &Vec<u8>| QuotaGroup::upgrade_command(5, bytes).unwrap();
    assert_eq!(Vec::from_iter(stored("command").iter().map(read)), commands());
    assert_eq!(Vec::from_iter(commands().iter().map(write_command)), stored("command"));
}

#[test]
fn a_snapshot_has_an_unfinished_restore_and_a_schedule() {
    let group = read("snapshot", 5);
    let unfinished = vec![UnfinishedRestore { name: "a whole backup".into(), since: 200, blocks_clients: true }];
    assert_eq!(group.restores(), Restores { is_awaited: false, unfinished, steps: 3, drill_since: None });
    let schedule = Schedule {
        target: TARGET.into(),
        every_ms: 60_000,
        last: Some(backup()),
        waits_since: 700,
        full_duration_ms: 50,
        failed_removals: 2,
    };
    assert_eq!(group.backups, Backups { last: Some(backup()), schedules: vec![schedule] });
    assert_eq!(pieces(&replayed())[..5], stored("snapshot"));
}

/// New clusters of this release wrote their first snapshot in the oldest version.
#[test]
fn a_first_snapshot_awaits_a_restore() {
    let group = read("awaiting", 3);
    assert_eq!(group.restores(), Restores { is_awaited: true, ..Restores::default() });
    assert_eq!(group.names(None, 9), [DEFAULT_QUOTA]);
    assert_eq!(pieces(&QuotaGroup::awaiting_restore())[..1], stored("awaiting"));
}
