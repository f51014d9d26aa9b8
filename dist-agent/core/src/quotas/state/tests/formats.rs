//! Tests that the stored bytes stay the same, and that earlier releases can read what they are sent.

use rafted_value::Wire;

use super::byte_limits::put_all;
use super::pages::{listing, nine_quotas, pages, send};
use super::*;

rafted_value::messages! {
    enum EarlierQuery { Get { quota: String }, List { after: Option<String>, limit: u32 }, Pending { shards: Vec<Tenure> } }

    enum EarlierAnswer { Quota(Option<QuotaEntry>), Names(Vec<String>), Pending(Vec<(Tenure, PendingWork)>) }

    enum EarlierReply {
        Done,
        NotFound,
        Granted { incarnation: u64, reservation: u64, amount: u64, use_by: u64 },
        Held,
        LimitReached { limit: u64, used: u64 },
        Pending(PendingWork),
    }
}

fn bytes(message: &impl Wire) -> Vec<u8> {
    encode(message).unwrap().to_vec()
}

/// Queries, answers and replies carry no version, and the size of an enum's largest variant is part of its encoding.
#[test]
fn the_messages_that_earlier_releases_know_keep_their_bytes() {
    let query = QuotaGroupQuery::Pending { shards: Vec::new() };
    assert_eq!(bytes(&query), bytes(&EarlierQuery::Pending { shards: Vec::new() }));
    assert_eq!(bytes(&QuotaGroupAnswer::Pending(Vec::new())), bytes(&EarlierAnswer::Pending(Vec::new())));
    let pending = PendingWork::default;
    assert_eq!(bytes(&QuotaGroupReply::Pending(pending())), bytes(&EarlierReply::Pending(pending())));
}

/// The file has five lines: a page, a byte limit, and the pieces of a snapshot that was taken after these commands.
#[test]
fn version_4_keeps_its_bytes() {
    let (mut group, base) = (nine_quotas(), listing(1, 10, &[(1, 1), (4, 2)]));
    assert!(send(&mut group, &base, &[]));
    let mut report = listing(2, 20, &[(1, 0), (2, 3), (9, 1)]);
    (report.used[1].spent, report.emptied) = (vec![(11, 3)], vec![10]);
    let page = pages(&report, &[base.mark()]).remove(0);
    let mut written = vec![bytes(&page), bytes(&put_all(Some(50)))];
    at(&mut group, 0, put_all(Some(50)));
    at(&mut group, 0, page.clone());
    written.extend(pieces(&group).into_iter().take(3));
    let hex = |bytes: &Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let stored: Vec<_> = include_str!("version_4.txt").lines().collect();
    assert_eq!(written.iter().map(hex).collect::<Vec<_>>(), stored);
    assert_eq!(QuotaGroup::upgrade_command(4, &written[0]).unwrap(), page);
    group.term_changes = TermChanges::default();
    assert_eq!(restored(&group, 4), group);
}
