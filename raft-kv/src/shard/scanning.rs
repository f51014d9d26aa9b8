//! Reads all keys of a hash range, page by page.

use rafted_value::{Context, LogTime, decode, encode};

use super::message::{Scanned, ShardAnswer};
use super::moves::ownership::Owner;
use super::{Shard, clamp_limit};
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

impl<K: KeyedValue> Shard<K> {
    /// Returns one page of the keys whose hashes are in `range`. If this shard serves only the first part of `range`,
    /// the page stops at the end of that part. Each key comes with its *deadline*, at which its timeout is due.
    pub(super) fn scan(&self, context: &Context<'_>, page: &ScanPage) -> Result<ShardAnswer<K::Answer>, String> {
        let &ScanPage { range, max_bytes, now, .. } = page;
        let (after, limit, query) = (page.after.as_deref(), clamp_limit(page.limit.max(1)), page.query.as_deref());
        let from = after.map_or(range.lower(), KeyHash::of);
        if let Owner::Moved { wait } = self.ownership.owner(from) {
            return Ok(ShardAnswer::Moved { wait, to: self.redirects.find(from).filter(|_| !wait) });
        }
        let served = self.ownership.served().map_or(from, HashRange::upper);
        let upper = served.min(range.upper());
        let Some(part) = HashRange::new(from, upper) else {
            let empty = Scanned { keys: Vec::new(), upper, next: None };
            return Ok(ShardAnswer::ScannedWithDeadlines(Box::new((empty, Vec::new()))));
        };
        let walked = self.walk(part, after, limit);
        let (mut keys, mut deadlines, mut bytes, mut next) = (Vec::new(), Vec::new(), 0, None);
        for (at, key) in walked.iter().enumerate() {
            let (key, mut has_many_rows) = (key.as_str(), false);
            // Skip keys without a value. `walk` returns such a key if the key still has idempotency records
            // (`idempotency.rs`).
            if let Some(record) = self.record(key).filter(|record| !record.has_expired(|| now)) {
                let query = query.map(decode).transpose().map_err(|error| error.to_string())?;
                let answer = query.map(|query| (K::EXTENSION.query_at)(&record.value, context, now, key, query));
                // `KeyedValue::size` says nothing about the size of a query's answer, so encode the answer to measure
                // it.
                let answer_bytes = answer.as_ref().map_or(Ok(0), |answer| encode(answer).map(|bytes| bytes.len()));
                bytes += key.len() + answer_bytes.map_err(|error| error.to_string())?;
                if bytes > max_bytes && !keys.is_empty() {
                    next = Some(walked[at - 1].as_str().to_owned());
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
