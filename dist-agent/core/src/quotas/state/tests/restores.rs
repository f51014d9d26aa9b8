//! Tests the record of unfinished restores.

use super::*;

fn begin(name: &str, is_whole: bool, blocks_clients: bool) -> RestoreStep {
    RestoreStep::Begin { name: name.into(), is_whole, blocks_clients }
}

/// Runs a step, and then reloads the group from a snapshot. Returns the number of unfinished restores, and whether a
/// client is blocked.
fn after(group: &mut QuotaGroup, step: RestoreStep) -> (usize, bool) {
    at(group, 7, QuotaGroupCommand::Restore(Box::new(step)));
    *group = restored(group, QuotaGroup::VERSION);
    let answer = group.query(QuotaGroupQuery::Get { quota: QUOTA.into() });
    (group.restores.len(), matches!(answer, QuotaGroupAnswer::Blocked(_)))
}

#[test]
fn only_its_own_end_or_the_operator_ends_a_restore() {
    let end = |name: &str| RestoreStep::End(name.into());
    let mut group = restored(&QuotaGroup::awaiting_restore(), UNPAGED_VERSION);
    assert_eq!(group.names(None, 9), [DEFAULT_QUOTA]);
    for (step, expected) in [
        (begin("part", false, false), (1, true)),
        (end("part"), (0, true)),
        (begin("a", true, false), (1, true)),
        (begin("a", true, false), (1, true)),
        (begin("b", true, false), (2, true)),
        (end("a"), (1, false)),
        (end("a"), (1, false)),
        (begin("b", true, true), (1, true)),
        (RestoreStep::EndAll, (0, false)),
    ] {
        assert_eq!(after(&mut group, step.clone()), expected, "{step:?}");
    }
    assert_eq!(group.restores().steps, 9);
    assert_eq!(after(&mut QuotaGroup::awaiting_restore(), RestoreStep::EndAll), (0, false));
}

#[test]
fn many_interrupted_restores_are_combined_and_keep_their_block() {
    let mut group = QuotaGroup::first();
    for number in 0..40 {
        let found = after(&mut group, begin(&number.to_string(), false, number == 3));
        assert_eq!(found, (16.min(number + 1), number >= 3));
    }
}

#[test]
fn restores_keep_their_bytes_and_stay_out_of_earlier_versions() {
    let mut group = QuotaGroup::first();
    let command = QuotaGroupCommand::Restore(Box::new(begin("a backup", true, true)));
    assert_eq!([3, 4].map(|version| QuotaGroup::downgrade_command(version, &command)), [None, None]);
    assert!(QuotaGroup::downgrade_command(4, &super::byte_limits::put_all(None)).is_some());
    at(&mut group, 7, command);
    assert_eq!(
        pieces(&group)[3],
        b"a backup\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\xe8\xff\xff\xff\x01\0\0\0\x01\0\0\0\0\0\0\0"
    );
}

#[test]
fn a_drill_begins_only_during_a_block_and_outlasts_all_restores() {
    let mut group = QuotaGroup::first();
    for (step, is_drill) in [
        (RestoreStep::BeginDrill, false),
        (begin("a", true, true), false),
        (RestoreStep::BeginDrill, true),
        (RestoreStep::End("a".into()), true),
        (RestoreStep::BeginDrill, true),
        (RestoreStep::EndAll, true),
        (RestoreStep::EndDrill, false),
    ] {
        after(&mut group, step.clone());
        let answer = group.query(QuotaGroupQuery::Restores);
        assert_eq!(matches!(answer, QuotaGroupAnswer::Drill(drill) if drill.1 == 7), is_drill, "{step:?}");
        let has_older_form = group.write_pieces_as(6, &mut PieceWriter::to_list(&mut Vec::new())).unwrap();
        assert_eq!(has_older_form, !is_drill, "{step:?}");
        let command = QuotaGroupCommand::Restore(Box::new(step.clone()));
        assert_eq!(QuotaGroup::downgrade_command(6, &command).is_none(), step.is_of_drill(), "{step:?}");
    }
}
