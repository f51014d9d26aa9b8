//! Reads all keys of a hash range, page by page.

use rafted_value::{Context, LogTime, WireError, decode, encode};

use super::message::{Answer, Scanned, ShardAnswer, clamp_limit};
use super::parking::KeyReader;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// A page of a scan ends after a key with more rows than this. A backup reads such rows separately, and then continues
/// directly after their key. So it would read the rest of the page again.
const MANY_ROWS_BYTES: u64 = 256 << 10;

/// The arguments for one page of a scan.
pub(super) struct ScanPage {
    pub(super) range: HashRange,
    pub(super) after: Option<String>,
    pub(super) limit: u32,
    pub(super) query: Option<Vec<u8>>,
    /// Only a page with a single key may be larger.
    pub(super) max_bytes: usize,
    /// Keys that have expired at this time are left out.
    pub(super) now: LogTime,
}

impl ScanPage {
    /// Returns one page of the keys whose hashes are in `range`. If this shard serves only the first part of `range`,
    /// the page stops at the end of that part. Each key comes with its *deadline*, at which its timeout is due.
    pub(super) fn answer<K: KeyedValue>(&self, context: &Context<'_>, stored: &KeyReader<'_, K>) -> Answer<K> {
        let from = self.after.as_deref().map_or(self.range.lower(), KeyHash::of);
        let upper = stored.moves.serves(from)?.upper().min(self.range.upper());
        let (&Self { max_bytes, now, .. }, limit) = (self, clamp_limit(self.limit.max(1)));
        let walked = HashRange::new(from, upper).map(|part| stored.walk_records(part, self.after.as_deref(), limit));
        // `KeyedValue::size` says nothing about the size of the answer, so this also measures it.
        let ask = |key: &str, value: &K| -> Result<(Option<K::Answer>, usize), WireError> {
            let Some(query) = &self.query else { return Ok((None, 0)) };
            let answer = K::REMOTE_QUERIES.answer(value, context, now, key, decode(query)?);
            encode(&answer).map(|bytes| (Some(answer), bytes.len()))
        };
        let (mut keys, mut deadlines, mut bytes, mut next) = (Vec::new(), Vec::new(), 0, None);
        for (at, found) in walked.into_iter().flatten().enumerate() {
            let (key, mut has_many_rows) = (found.0.1.as_str(), false);
            // Skip keys without a value. The walk returns such a key if the key still has idempotency records
            // (`idempotency.rs`).
            if let Some(record) = stored.record_in(&found).filter(|record| !record.has_expired(|| now)) {
                let (answer, answer_bytes) = match ask(key, &record.value) {
                    Ok(found) => found,
                    Err(error) => return Ok(ShardAnswer::Unreadable(error.to_string())),
                };
                bytes += key.len() + answer_bytes;
                if let Some((previous, _)) = keys.last().filter(|_| bytes > max_bytes) {
                    next = Some(String::clone(previous));
                    break;
                }
                has_many_rows =
                    answer.is_some() && record.value.rows().is_some_and(|rows| rows.memory_bytes() > MANY_ROWS_BYTES);
                keys.push((key.to_owned(), answer));
                deadlines.push(record.value.deadline().map(LogTime::as_millis));
            }
            if at + 1 == limit || bytes >= max_bytes || has_many_rows {
                next = Some(key.to_owned());
                break;
            }
        }
        Ok(ShardAnswer::ScannedWithDeadlines(Box::new((Scanned { keys, upper, next }, deadlines))))
    }
}
