//! The *journal* of a shard: the keys that have changed lately. A process that watches keys reads it to learn which of
//! its watches must read their keys again (`routing/subscribers.rs`).
//!
//! The journal is in memory only, and no command depends on it. Its first reader starts it, so it costs nothing in a
//! shard that nobody watches. A reader whose place is not in the journal learns that any key may have changed. That
//! happens after an election, a split or a merge, and if the reader is too slow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::{Context, LogTime};

use super::message::{Follow, JournalPage, JournalPlace, ShardAnswer};
use crate::hash::{HashRange, fingerprint};

/// The maximum memory of a journal. A journal stops when this much has been added since it was last read.
const MAX_BYTES: usize = 4 << 20;
/// An entry is dropped when another one is added this much later.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// Keys are added to an answer until it has this size.
const PAGE_BYTES: usize = 256 << 10;
/// The memory of an entry, without the bytes of its key.
const ENTRY_BYTES: usize = 48;

/// Clones share the entries, so that a snapshot of the shard does not copy them.
#[derive(Debug, Clone, Default)]
pub(super) struct Journal(Arc<Mutex<Option<Entries>>>);

#[derive(Debug)]
struct Entries {
    /// The place before the oldest entry.
    begin: JournalPlace,
    keys: VecDeque<(LogTime, Box<str>)>,
    bytes: usize,
    unread_bytes: usize,
}

impl Journal {
    /// Notes that a key has got a new version, or was removed.
    pub(super) fn add(&self, key: &str, now: LogTime) {
        let mut journal = self.0.lock();
        let Some(entries) = journal.as_mut() else { return };
        entries.keys.push_back((now, key.into()));
        entries.bytes += size(key);
        entries.unread_bytes += size(key);
        while let Some((time, oldest)) = entries.keys.front()
            && (entries.bytes > MAX_BYTES || time.saturating_add(KEPT_FOR) < now)
        {
            entries.bytes -= size(oldest);
            entries.begin.entry += 1;
            entries.keys.pop_front();
        }
        if entries.unread_bytes > MAX_BYTES {
            *journal = None;
        }
    }

    /// Makes all readers' places invalid.
    pub(super) fn stop(&self) {
        *self.0.lock() = None;
    }

    /// Answers a reader of a shard that serves the range `served`.
    pub(super) fn follow<A>(&self, context: &Context<'_>, served: HashRange, asked: &Follow) -> ShardAnswer<A> {
        // The query may be sent again, and start a second journal. That one must get another id.
        let new_id = fingerprint([asked.random.to_le_bytes(), context.index().to_le_bytes()].as_flattened());
        match self.read(asked.after, new_id) {
            // The reader waits until the answer changes, so this answer must always be the same.
            (_, Some(keys)) if keys.is_empty() => ShardAnswer::Unchanged,
            (next, keys) => ShardAnswer::Journal(Box::new(JournalPage { served, next, keys })),
        }
    }

    /// Returns the reader's next place, and the keys up to it. There are no keys if the journal lacks the place
    /// `after`. A journal that is not running starts with the id `new_id`.
    fn read(&self, after: Option<JournalPlace>, new_id: u64) -> (JournalPlace, Option<Vec<String>>) {
        let mut journal = self.0.lock();
        let entries = journal.get_or_insert_with(|| {
            let begin = JournalPlace { journal: new_id, entry: 0 };
            Entries { begin, keys: VecDeque::new(), bytes: 0, unread_bytes: 0 }
        });
        entries.unread_bytes = 0;
        let (begin, count) = (entries.begin, entries.keys.len());
        let place = |entries: usize| JournalPlace { entry: begin.entry + entries as u64, ..begin };
        let known = after.filter(|after| after.journal == begin.journal);
        let known = known.and_then(|after| usize::try_from(after.entry.checked_sub(begin.entry)?).ok());
        let Some(known) = known.filter(|known| *known <= count) else { return (place(count), None) };
        let mut bytes = 0;
        let page = entries.keys.range(known..).take_while(|(_, key)| {
            bytes += size(key);
            bytes <= PAGE_BYTES
        });
        let mut keys: Vec<&str> = page.map(|(_, key)| &**key).collect();
        let next = place(known + keys.len());
        keys.sort_unstable();
        keys.dedup();
        (next, Some(keys.into_iter().map(str::to_owned).collect()))
    }
}

fn size(key: &str) -> usize {
    ENTRY_BYTES + key.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> LogTime {
        LogTime::from_millis(seconds * 1_000)
    }

    #[test]
    fn a_reader_gets_each_changed_key_or_learns_that_its_place_is_gone() {
        let journal = Journal::default();
        journal.add("before", at(0));
        let (start, keys) = journal.read(None, 1);
        assert_eq!(keys, None);
        ["b", "a", "b"].into_iter().for_each(|key| journal.add(key, at(1)));
        let (next, keys) = journal.read(Some(start), 2);
        assert_eq!(keys.unwrap(), ["a", "b"]);
        assert_eq!(journal.read(Some(next), 3), (next, Some(Vec::new())));
        // A long silence does not cost the place of a reader that is up to date.
        journal.add("c", at(3_600));
        assert_eq!(journal.read(Some(start), 4).1, None);
        let (next, keys) = journal.read(Some(next), 5);
        assert_eq!(keys.unwrap(), ["c"]);
        journal.stop();
        assert_eq!(journal.read(Some(next), 6).1, None);
    }

    #[test]
    fn a_burst_comes_in_pages_and_a_journal_without_readers_frees_its_memory() {
        let journal = Journal::default();
        let (mut place, mut read) = (journal.read(None, 1).0, 0);
        (0..20_000).for_each(|number| journal.add(&format!("k{number}"), at(0)));
        while read < 20_000 {
            let (next, keys) = journal.read(Some(place), 2);
            let keys = keys.unwrap();
            assert!((1..=PAGE_BYTES / ENTRY_BYTES).contains(&keys.len()));
            (place, read) = (next, read + keys.len());
        }
        assert_eq!(read, 20_000);
        (0..MAX_BYTES / ENTRY_BYTES).for_each(|_| journal.add("k", at(0)));
        assert!(journal.0.lock().is_none());
    }
}
