//! Reads a checkpoint page by page, for a backup. `backup_messages.rs` describes the pages.

use std::sync::Arc;

use checked_locks::Mutex;
use rafted_value::{Context, LogTime, decode, encode_to_vec};

use super::backup_messages::{Entry, SaveCursor, SavePlace, SavedPage};
use super::message::{Answer, RequestCursor, ShardAnswer};
use super::parking::KeyReader;
use super::requests::save_requests;
use super::saved_types::described;
use super::version::{declared, oldest_declared, schema_in};
use crate::hash::{HashRange, KeyHash, fingerprint};
use crate::keyed_value::KeyedValue;
use crate::rows::MAX_ROW_BYTES;
use crate::rows::batch::RowBatch;

/// A page ends once it has this size. Its last row or value may add [`MAX_ROW_BYTES`].
const PAGE_BYTES: usize = 256 << 10;
/// The maximum number of keys in a page.
const KEYS_PER_PAGE: usize = 512;

/// The position of the next page, or the reason why a page cannot be written.
type Next = Result<Option<SaveCursor>, String>;

/// Keeps a large value while its parts are read. Encoding it for each part would take quadratic time. It could also
/// give different bytes, because a parked `HashMap` has a new order each time it is loaded.
pub(super) type LargeValueCache = Arc<Mutex<Option<Arc<LargeValue>>>>;

/// An encoded value that needs its own pages.
#[derive(Debug)]
pub(super) struct LargeValue {
    key: String,
    schema: u32,
    stamp: u64,
    bytes: Vec<u8>,
}

/// Returns the page that begins at `from`. The checkpoint was taken at the time `at`.
pub(super) fn save<K: KeyedValue>(
    context: &Context<'_>,
    keys: &KeyReader<'_, K>,
    cache: &LargeValueCache,
    from: &SaveCursor,
    at: LogTime,
) -> Answer<K> {
    let served = keys.moves.serves(from.hash)?;
    let write = |schema: u32| -> Result<SavedPage, String> {
        let mut page = PageWriter { keys, cache, served, schema, entries: RowBatch::default() };
        let next = page.fill(context, from, at)?;
        Ok(SavedPage { schema, types: described::<K>(schema).text(), entries: page.entries, next })
    };
    // Prefer the version that the shard uses, so that the older program can read the backup after a rollback.
    let in_use = schema_in::<K>(context).clamp(oldest_declared::<K>(), K::VERSION);
    let page = write(in_use).or_else(|reason| if in_use < K::VERSION { write(K::VERSION) } else { Err(reason) });
    Ok(page.map_or_else(ShardAnswer::Unreadable, |page| ShardAnswer::Saved(Box::new(page))))
}

struct PageWriter<'a, 'b, K> {
    keys: &'a KeyReader<'b, K>,
    cache: &'a LargeValueCache,
    served: HashRange,
    schema: u32,
    entries: RowBatch,
}

impl<K: KeyedValue> PageWriter<'_, '_, K> {
    fn fill(&mut self, context: &Context<'_>, from: &SaveCursor, at: LogTime) -> Next {
        let (key, rest) = match &from.place {
            SavePlace::Head => return Ok(Some(SaveCursor { hash: from.hash, place: SavePlace::Keys(None) })),
            SavePlace::Keys(after) => return self.add_keys(context, from.hash, after.as_deref()),
            SavePlace::Requests(from) => return self.add_requests(from.as_deref(), at),
            SavePlace::Rows { key, from, count } => (key, self.add_key(context, key, from, *count)?),
            SavePlace::Value { key, offset, stamp } => (key, self.add_fragment(key, *offset, *stamp)?),
        };
        Ok(Some(cursor_at(key, rest)))
    }

    fn add_keys(&mut self, context: &Context<'_>, lower: KeyHash, after: Option<&str>) -> Next {
        *self.cache.lock() = None;
        let range = HashRange::new(lower, self.served.upper()).unwrap_or(self.served);
        for (index, key) in self.keys.walk(range, after, KEYS_PER_PAGE).iter().enumerate() {
            let rest = self.add_key(context, key.as_str(), &[], 0)?;
            if rest.is_some() || index + 1 == KEYS_PER_PAGE || self.entries.0.len() >= PAGE_BYTES {
                return Ok(Some(cursor_at(key.as_str(), rest)));
            }
        }
        Ok(Some(match self.served.upper().0.checked_add(1) {
            Some(hash) => SaveCursor { hash: KeyHash(hash), place: SavePlace::Keys(None) },
            None => SaveCursor { hash: KeyHash(0), place: SavePlace::Requests(None) },
        }))
    }

    /// Adds the rows that follow the first `count` ones, and then the value. Returns the rest that does not fit.
    fn add_key(
        &mut self,
        context: &Context<'_>,
        key: &str,
        from: &[u8],
        count: u64,
    ) -> Result<Option<SavePlace>, String> {
        // A key may have only records of requests.
        let Some(record) = self.keys.record(key) else { return Ok(None) };
        if let Some(rows) = record.value.rows().filter(|rows| rows.missing() > 0) {
            let (page, next) = rows.page(context, key, from, PAGE_BYTES - self.entries.0.len());
            let count = count + page.iter().count() as u64;
            Entry::Rows { stamp: rows.stamp(), rows: &page.0 }.write(key, &mut self.entries);
            if let Some(from) = next {
                return Ok(Some(SavePlace::Rows { key: key.to_owned(), from, count }));
            }
            if count != rows.missing() {
                let listed = rows.missing();
                return Err(format!("the key {key:?} lists {listed} rows, but has {count}: remove or rewrite the key"));
            }
        }
        let bytes = self.encoded(key, &record.value)?;
        if bytes.len() > PAGE_BYTES {
            self.keep(key, bytes);
            return Ok(Some(SavePlace::Value { key: key.to_owned(), offset: 0, stamp: 0 }));
        }
        Entry::Value(&bytes).write(key, &mut self.entries);
        Ok(None)
    }

    /// Adds a part of a large value. `first_stamp` is the fingerprint that the value had for its first part.
    fn add_fragment(&mut self, key: &str, offset: u64, first_stamp: u64) -> Result<Option<SavePlace>, String> {
        let changed = || format!("the shard's leader or version has changed while {key:?} was read: begin again");
        let cached = self.cache.lock().clone();
        let value = match cached {
            Some(value) if value.key == key && value.schema == self.schema => value,
            _ => self.keep(key, self.encoded(key, &self.keys.record(key).ok_or_else(changed)?.value)?),
        };
        let bytes = value.bytes.as_slice();
        if offset == 0 && bytes.len() <= MAX_ROW_BYTES {
            Entry::Value(bytes).write(key, &mut self.entries);
            return Ok(None);
        }
        let (stamp, mut rows) = (value.stamp, RowBatch::default());
        let rest = bytes.get(offset as usize..).filter(|_| offset == 0 || stamp == first_stamp).ok_or_else(changed)?;
        rows.push(&offset.to_be_bytes(), rest.chunks(MAX_ROW_BYTES).next());
        Entry::Rows { stamp, rows: &rows.0 }.write(key, &mut self.entries);
        if rest.len() > MAX_ROW_BYTES {
            return Ok(Some(SavePlace::Value { key: key.to_owned(), offset: offset + MAX_ROW_BYTES as u64, stamp }));
        }
        Entry::StagedValue { stamp }.write(key, &mut self.entries);
        Ok(None)
    }

    fn add_requests(&mut self, from: Option<&[u8]>, at: LogTime) -> Next {
        let from = from.map_or(Ok(RequestCursor::START), decode::<RequestCursor>).map_err(|error| error.to_string())?;
        let page = save_requests(self.keys, self.served, from, at);
        self.entries = page.entries;
        let Some(next) = page.next else { return Ok(None) };
        let place = SavePlace::Requests(Some(encode_to_vec(&next).map_err(|error| error.to_string())?));
        Ok(Some(SaveCursor { hash: next.hash, place }))
    }

    fn keep(&self, key: &str, bytes: Vec<u8>) -> Arc<LargeValue> {
        let (schema, stamp) = (self.schema, fingerprint(&bytes));
        let value = Arc::new(LargeValue { key: key.to_owned(), schema, stamp, bytes });
        *self.cache.lock() = Some(value.clone());
        value
    }

    fn encoded(&self, key: &str, value: &K) -> Result<Vec<u8>, String> {
        let bytes = match declared::<K, K>(self.schema) {
            Some(part) => part.write(self.schema, value).map_err(|error| error.to_string()),
            None => encode_to_vec(value).map_err(|error| error.to_string()),
        };
        bytes.map_err(|reason| format!("the value of {key:?} cannot be encoded: {reason}"))
    }
}

/// Returns the position of the rest of a key. If there is no rest, returns the position after the key.
fn cursor_at(key: &str, rest: Option<SavePlace>) -> SaveCursor {
    SaveCursor { hash: KeyHash::of(key), place: rest.unwrap_or_else(|| SavePlace::Keys(Some(key.to_owned()))) }
}
