//! Tests reports that have pages, and that list only changes.

use super::*;

const TENURE: Tenure = Tenure { since: 0, range: HashRange::ALL };

/// Returns a group with the quotas `q1` to `q9`, whose incarnations are 1 to 9.
pub(super) fn nine_quotas() -> QuotaGroup {
    let mut group = QuotaGroup::default();
    for number in 1..=9 {
        at(&mut group, 0, QuotaGroupCommand::Put { quota: format!("q{number}"), limit: Some(5), rate: None });
    }
    group
}

/// Returns a report with pairs of a quota's number and its usage.
pub(super) fn listing(index: u64, log_time: u64, used: &[(u64, u64)]) -> ShardReport {
    let entry = |&(number, used)| QuotaUse {
        quota: format!("q{number}"),
        incarnation: number,
        used,
        spent: vec![],
        bytes: 100 * used,
    };
    ShardReport { tenure: TENURE, index, log_time, used: used.iter().map(entry).collect(), emptied: Vec::new() }
}

pub(super) fn pages(report: &ShardReport, bases: &[ReportMark]) -> Vec<QuotaGroupCommand> {
    let pages = report.clone().into_pages(report.index, bases, 2).into_iter();
    pages.map(|page| QuotaGroupCommand::ReportPage(Box::new(page))).collect()
}

/// Sends all pages, and returns whether the report was accepted.
pub(super) fn send(group: &mut QuotaGroup, report: &ShardReport, bases: &[ReportMark]) -> bool {
    let replies: Vec<_> = pages(report, bases).into_iter().map(|page| at(group, 0, page)).collect();
    matches!(replies.last(), Some(QuotaGroupReply::Pending(_)))
}

fn counts(group: &QuotaGroup) -> Vec<u64> {
    let count = |number| {
        let sized = group.sized_entry(&format!("q{number}")).unwrap();
        assert_eq!(sized.bytes, 100 * sized.entry.used);
        sized.entry.used
    };
    (1..=9).map(count).collect()
}

#[test]
fn reports_of_changes_and_of_all_quotas_give_the_same_counts() {
    for seed in 0..30 {
        let (mut group, mut random) = (nine_quotas(), StdRng::seed_from_u64(seed));
        let (mut expected, mut bases) = (vec![0; 9], Vec::new());
        for index in 1..30 {
            let before = expected.clone();
            (0..4).for_each(|_| expected[random.random_range(0..9)] = random.random_range(0..3));
            bases.retain(|_| random.random_bool(0.8));
            let is_listed = |at: &usize| expected[*at] != if bases.is_empty() { 0 } else { before[*at] };
            let used: Vec<_> = (0..9).filter(is_listed).map(|at| (at as u64 + 1, expected[at])).collect();
            let report = listing(index, index, &used);
            assert!(send(&mut group, &report, &bases), "seed {seed}");
            assert_eq!(counts(&group), expected, "seed {seed}");
            let stored = &group.coverage.report_of(TENURE).unwrap().used;
            assert_eq!(stored.len(), expected.iter().filter(|used| **used > 0).count(), "seed {seed}");
            bases = vec![report.mark()];
        }
    }
}

#[test]
fn a_report_frees_no_slot_before_its_last_page_even_across_a_snapshot() {
    let mut group = nine_quotas();
    at(&mut group, 0, QuotaGroupCommand::Grant { quota: "q9".into(), range: TENURE.range, wanted: 1, holder_time: 0 });
    let [first, last] = pages(&listing(1, 60_000, &[(1, 1), (2, 1), (9, 1)]), &[]).try_into().unwrap();
    assert_eq!(at(&mut group, 0, last.clone()), QuotaGroupReply::ReportRefused);
    assert_eq!(at(&mut group, 0, first), QuotaGroupReply::Done);
    let mut group = restored(&group, QuotaGroup::VERSION);
    let usage = |group: &QuotaGroup| group.entry("q9").map(|entry| (entry.used, entry.reserved));
    assert_eq!(usage(&group), Some((0, 1)));
    at(&mut group, 0, last);
    assert_eq!(counts(&group), [1, 1, 0, 0, 0, 0, 0, 0, 1]);
    assert_eq!((usage(&group), group.partial), (Some((1, 0)), PartialReports::default()));
}

#[test]
fn changes_are_refused_unless_the_group_has_their_base() {
    let mut group = nine_quotas();
    let (first, lost, third) = (listing(1, 1, &[(1, 1)]), listing(2, 2, &[(2, 1)]), listing(3, 3, &[(3, 1)]));
    assert!(!send(&mut group, &lost, &[first.mark()]));
    assert!(send(&mut group, &first, &[]));
    assert!(!send(&mut group, &third, &[lost.mark()]));
    assert!(send(&mut group, &third, &[first.mark(), lost.mark()]));
    assert!(!send(&mut group, &lost, &[]), "the report is late");
    assert_eq!(counts(&group)[..3], [1, 0, 1]);
}

#[test]
fn a_recovered_shard_is_counted_although_its_index_has_gone_back() {
    let mut group = nine_quotas();
    assert!(send(&mut group, &listing(50, 100, &[(1, 4)]), &[]));
    assert!(send(&mut group, &listing(20, 200, &[(1, 2)]), &[]));
    assert_eq!(counts(&group)[0], 2);
}

#[test]
fn a_shard_gets_a_limited_number_of_deleted_quotas_at_a_time() {
    let mut group = QuotaGroup::default();
    for _ in 0..=MAX_PENDING_DELETIONS {
        put(&mut group, None);
        at(&mut group, 0, QuotaGroupCommand::Delete { quota: QUOTA.into() });
    }
    let mut emptied = Vec::new();
    for (index, expected) in [(1, MAX_PENDING_DELETIONS), (2, 1), (3, 0)] {
        let page = pages(&ShardReport { emptied, ..listing(index, index, &[]) }, &[]).remove(0);
        let QuotaGroupReply::Pending(pending) = at(&mut group, 0, page) else { panic!() };
        emptied = pending.deleted.iter().map(|(incarnation, _)| *incarnation).collect();
        assert_eq!(emptied.len(), expected);
    }
}
