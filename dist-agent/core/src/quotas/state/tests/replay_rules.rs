//! Tests the replay rules of the quota group against bytes that the release of forms 6 has written. Never record
//! `replay_rules.txt` again.

use super::*;

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = include_str!("replay_rules.txt").lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()).collect()
}

/// The commands have version 5, and create and delete a quota.
#[test]
fn a_tombstone_waits_for_own_slots_only_if_the_group_uses_version_6() {
    for (in_use, use_by) in [(5, 0), (6, 1_000 + millis(GRANT_LIFETIME))] {
        let (mut group, mut pieces) = (QuotaGroup::default(), Vec::new());
        for (index, command) in (1..).zip(stored("command")) {
            let context = Context::new(LogTime::from_millis(1_000), index, None).with_version(5);
            let command = QuotaGroup::upgrade_command(5, &command).unwrap();
            assert_eq!(group.command_in(&context.with_version_in_use(Some(in_use)), command), QuotaGroupReply::Done);
        }
        assert_eq!(Vec::from_iter(group.tombstones.values().map(|tombstone| tombstone.use_by)), [use_by]);
        assert!(group.write_pieces_as(6, &mut PieceWriter::to_list(&mut pieces)).unwrap());
        assert_eq!(pieces, stored(&format!("snapshot-{in_use}")));
    }
}

/// The index of a command, which a replay must repeat, depends on whether commands share entries.
#[test]
fn commands_share_entries_from_version_6_on() {
    assert_eq!([5, 6].map(QuotaGroup::shares_entries), [false, true]);
}
