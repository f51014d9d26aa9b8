//! Tests which entries of the log are applied when a replica starts, before openraft runs.

use openraft::EntryPayload;

use super::*;
use crate::clock::SystemClock;
use crate::raft_types::encode_payload;
use crate::status::LogPosition;
use crate::storage::wal::LogEntry;
use crate::value::Value;

crate::messages! {
    #[derive(Default)]
    struct Nothing {}
}

impl Value for Nothing {
    crate::testing::no_requests!();
}

#[test]
fn replay_applies_only_committed_entries_that_follow_without_a_gap() {
    let (factory, clock) = (ValueFactory::of::<Nothing>(None), Arc::new(SystemClock::default()));
    let shared = Shared::new("group".into(), 1, factory, clock, GroupConfig::default());
    let entry = |index| LogEntry { term: 1, index, payload: encode_payload(&EntryPayload::Blank) };
    let table = [
        ("the first entries are missing; openraft reports that later", 2..5, Some(9), 0),
        ("nothing is known to be committed", 0..5, None, 0),
        ("uncommitted entries are not applied", 0..5, Some(2), 3),
        ("no entry of this batch is committed", 3..5, Some(2), 3),
        ("all entries are committed", 3..5, Some(9), 5),
    ];
    for (name, entries, committed, expected) in table {
        let committed = committed.map(|index| LogPosition { term: 1, index });
        shared.replay(entries.map(entry).collect(), committed).unwrap();
        assert_eq!(shared.applied_count().get(), expected, "{name}");
    }
}
