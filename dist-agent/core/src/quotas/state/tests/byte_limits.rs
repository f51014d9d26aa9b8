//! Tests the bytes of quotas, and their limits.

use super::pages::{listing, nine_quotas, send};
use super::*;

pub(super) fn put_all(max_bytes: Option<u64>) -> QuotaGroupCommand {
    QuotaGroupCommand::PutAll(Box::new(AllLimits { quota: "q1".into(), limit: Some(5), rate: None, max_bytes }))
}

/// Reports bytes of `q1`, whose agents take no slots.
fn report_bytes(group: &mut QuotaGroup, (since, range): (u64, HashRange), index: u64, bytes: u64) {
    let mut report = ShardReport { tenure: Tenure { since, range }, ..listing(index, index, &[(1, 0)]) };
    report.used[0].bytes = bytes;
    assert!(send(group, &report, &[]));
}

fn bytes_and_limit(group: &QuotaGroup) -> (u64, Option<u64>) {
    group.sized_entry("q1").map(|sized| (sized.bytes, sized.max_bytes)).unwrap()
}

#[test]
fn each_byte_counts_once_across_splits_merges_and_snapshots() {
    let (mut group, all) = (nine_quotas(), HashRange::ALL);
    at(&mut group, 0, put_all(Some(500)));
    let steps = [
        ((0, all), 1_000, 1_000),
        ((1, half(0)), 400, 1_000),
        ((1, half(0)), 450, 1_000),
        ((1, half(1)), 600, 1_050),
        ((1, half(1)), 50, 500),
        ((2, all), 490, 490),
        ((2, all), 0, 0),
    ];
    for (index, (tenure, bytes, expected)) in (1..).zip(steps) {
        report_bytes(&mut group, tenure, index, bytes);
        assert_eq!(bytes_and_limit(&group), (expected, Some(500)), "step {index}");
        group.term_changes = TermChanges::default();
        assert_eq!(restored(&group, QuotaGroup::VERSION), group, "step {index}");
    }
}

#[test]
fn a_plain_put_keeps_the_limit_and_a_new_incarnation_inherits_nothing() {
    let (mut group, put) = (nine_quotas(), QuotaGroupCommand::Put { quota: "q1".into(), limit: None, rate: None });
    at(&mut group, 0, put_all(Some(500)));
    report_bytes(&mut group, (0, HashRange::ALL), 1, 700);
    at(&mut group, 0, put.clone());
    assert_eq!(bytes_and_limit(&group), (700, Some(500)));
    at(&mut group, 0, QuotaGroupCommand::Delete { quota: "q1".into() });
    at(&mut group, 0, put);
    assert_eq!(bytes_and_limit(&group), (0, None));
}

#[test]
fn only_a_quota_that_is_or_was_full_is_evicted_from_the_caches() {
    let mut group = nine_quotas();
    at(&mut group, 0, put_all(Some(500)));
    for (index, (bytes, evicts)) in (1..).zip([(499, false), (500, true), (500, false), (499, true), (9, false)]) {
        let before = group.term_changes.clone();
        report_bytes(&mut group, (0, HashRange::ALL), index, bytes);
        assert_eq!(group.term_changes != before, evicts, "step {index}");
    }
    for (max_bytes, evicts) in [(Some(10), false), (Some(9), true), (Some(10), true), (Some(0), true), (None, true)] {
        let before = group.term_changes.clone();
        at(&mut group, 0, put_all(max_bytes));
        assert_eq!(group.term_changes != before, evicts, "{max_bytes:?}");
    }
}
