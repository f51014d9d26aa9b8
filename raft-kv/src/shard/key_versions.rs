//! Lists the keys of a checkpoint with their versions, and reads only the values that may have changed. A caller that
//! has an earlier copy compares the versions with its own.

use std::collections::BTreeSet;

use rafted_value::{Context, LogTime, WireError, decode, encode_to_vec};

use super::backup_messages::{VersionPage, VersionScan, VersionedKey};
use super::parking::{KeyFacts, KeyReader};
use crate::hash::{HashRange, KeyHash, fingerprint};
use crate::keyed_value::KeyedValue;

/// The limits of a page. With them, it occupies a core for a few milliseconds.
const MAX_KEYS: usize = 4_096;
const MAX_ANSWERS: usize = 1_024;
const MAX_BYTES: usize = 1 << 20;

/// A shard with more accounts lists its keys even if nothing has changed.
const MAX_SKIPPED_ACCOUNTS: usize = 1_024;

impl VersionScan {
    /// Reads a page of a shard that serves `served`. Keys that have expired at `now` are left out.
    pub(super) fn answer<K: KeyedValue>(
        &self,
        context: &Context<'_>,
        stored: &KeyReader<'_, K>,
        (served, last_version, live_version): (HashRange, u64, u64),
        (query, now): (&[u8], LogTime),
    ) -> Result<VersionPage, WireError> {
        // A bulk removal draws no version, but changes the number of keys.
        let words = [served.lower().0.into(), served.upper().0.into(), last_version, stored.cells.totals().0];
        let stamp = fingerprint(words.map(u64::to_le_bytes).as_flattened());
        let skipped = (self.known_stamp == Some(stamp)).then(|| accounts_at_rest(stored, served, now)).flatten();
        let (from, upper) = (self.first_hash(), served.upper().min(self.range.upper()));
        let mut page = VersionPage { keys: Vec::new(), upper, next: None, last_version, live_version, stamp, skipped };
        let Some(range) = HashRange::new(from, upper).filter(|_| page.skipped.is_none()) else { return Ok(page) };
        let (mut answers, mut bytes) = (0, 0);
        for (at, found) in stored.walk_records(range, self.after.as_deref(), MAX_KEYS).enumerate() {
            let key = found.0.1.as_str();
            let is_live =
                |facts: &KeyFacts| K::EXPIRY.is_none() || facts.deadline.is_none_or(|deadline| deadline > now);
            if let Some(KeyFacts { version, generation, deadline, has_work }) = stored.facts(&found).filter(is_live) {
                let record = (version > self.known_version || has_work).then(|| stored.record_in(&found)).flatten();
                let ask = |value| encode_to_vec(&K::REMOTE_QUERIES.answer(value, context, now, key, decode(query)?));
                let answer = record.as_ref().map(|record| ask(&record.value)).transpose()?;
                answers += usize::from(answer.is_some());
                bytes += key.len() + answer.as_ref().map_or(0, Vec::len);
                // Only a page with a single key may exceed the limit.
                if let Some(previous) = page.keys.last().filter(|_| bytes > MAX_BYTES) {
                    page.next = Some(previous.key.clone());
                    break;
                }
                let deadline = deadline.map(LogTime::as_millis);
                page.keys.push(VersionedKey { key: key.to_owned(), version, generation, deadline, answer });
            }
            if at + 1 == MAX_KEYS || answers == MAX_ANSWERS || bytes >= MAX_BYTES {
                page.next = Some(key.to_owned());
                break;
            }
        }
        Ok(page)
    }

    pub(crate) fn first_hash(&self) -> KeyHash {
        self.after.as_deref().map_or(self.range.lower(), KeyHash::of)
    }
}

/// Returns the accounts of a shard, unless the saved form of some key may change without its version.
fn accounts_at_rest<K: KeyedValue>(
    stored: &KeyReader<'_, K>,
    served: HashRange,
    now: LogTime,
) -> Option<Vec<(String, u64)>> {
    let has_work = stored.cells.working(served).next().is_some() || !stored.parked_with_work(None, 1).is_empty();
    if has_work || (K::EXPIRY.is_some() && stored.due_keys(now, served).next().is_some()) {
        return None;
    }
    let tallies = stored.cells.cells().map(|(_, cell)| &cell.keys.tally).chain([&stored.cells.parked.tally]);
    let mut accounts = BTreeSet::new();
    for account in tallies.flat_map(|tally| tally.generations()) {
        if accounts.insert(account) && accounts.len() > MAX_SKIPPED_ACCOUNTS {
            return None;
        }
    }
    Some(accounts.into_iter().map(|(account, generation)| (account.to_owned(), generation)).collect())
}
