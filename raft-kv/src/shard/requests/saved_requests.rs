//! Saves the records of named requests for a backup, and restores them. A page of saved records is a `RowBatch`.
//! Backup files contain these pages, so their format must not change.
//!
//! ```text
//!   receipt:  as a row of the table (`rows/layout.rs`), even if it comes from a page of receipts
//!   window:   255 | hash | client | 0 | key   -->  a receipt for each request, with the serial as its name
//! ```
//!
//! Marks and the windows of `PROGRAM` clients are left out, because a restored sender gives its requests new names.

use itertools::Itertools as _;
use rafted_value::{Context, LogTime};

use super::idempotency::{PROGRAM, has_expired};
use super::receipt_rows::{Slot, is_receipt, row_of, value_of};
use super::receipts::{NameHash, PageId, Receipt};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, hash_of};
use crate::shard::Shard;
use crate::shard::archive::Key;
use crate::shard::message::{RequestCursor, RequestPage, RequestPlace, ShardAnswer, ShardReply};
use crate::shard::moves::ownership::Owner;

/// The first byte of a window's entry. No row of a table begins with it.
const WINDOW_ENTRY: u8 = u8::MAX;

/// A page ends once records of this size were read, including those that are left out.
const PAGE_BYTES: usize = 128 << 10;

#[derive(Default)]
struct PageWriter {
    entries: RowBatch,
    read_bytes: usize,
}

impl PageWriter {
    fn add(&mut self, key: &[u8], value: &[u8], is_saved: bool) {
        self.read_bytes += key.len() + value.len();
        if is_saved {
            self.entries.push(key, Some(value));
        }
    }

    fn is_full(&self) -> bool {
        self.read_bytes >= PAGE_BYTES
    }
}

impl RequestCursor {
    pub(crate) const START: Self = Self { span: None, hash: KeyHash(0), place: RequestPlace::Windows(None) };

    /// Returns the next position, once this kind of records is read up to the hash `last`. The span stays the same
    /// until all kinds are read, so a split or merge between two pages makes the reader skip nothing.
    fn after(&self, span: HashRange, last: KeyHash) -> Option<Self> {
        use RequestPlace::{Pages, Rows, Windows};
        let is_at_end = last == span.upper();
        let place = match (&self.place, is_at_end) {
            (Windows(_), false) => Windows(None),
            (Windows(_), true) | (Pages(_), false) => Pages(None),
            (Pages(_), true) | (Rows(_), false) => Rows(Vec::new()),
            (Rows(_), true) => return Some(Self { hash: KeyHash(last.0.checked_add(1)?), ..Self::START }),
        };
        Some(Self { span: Some(span), hash: if is_at_end { span.lower() } else { KeyHash(last.0 + 1) }, place })
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Returns the page that begins at `from`.
    pub(crate) fn save_requests(&self, from: &RequestCursor, now: LogTime) -> ShardAnswer<K::Answer> {
        if let Owner::Moved { wait } = self.ownership.owner(from.hash) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(from.hash).filter(|_| !wait) };
        }
        let (mut page, mut next) = (PageWriter::default(), Some(from.clone()));
        while let Some(from) = next.as_ref().filter(|_| !page.is_full())
            && let Some(served) = self.served().filter(|served| served.contains(from.hash))
            && let Some(rest) = HashRange::new(from.hash, served.upper())
            && let span = from.span.unwrap_or(rest)
            && let Some(range) = span.overlap(rest)
        {
            let stop = match &from.place {
                RequestPlace::Windows(first) => self.save_windows(&mut page, range, first.as_ref(), now),
                RequestPlace::Pages(first) => self.save_pages(&mut page, range, first.as_ref(), now),
                RequestPlace::Rows(first) => self.save_rows(&mut page, range, first, now),
            };
            next = match stop {
                Some((hash, place)) => Some(RequestCursor { span: Some(span), hash, place }),
                None => from.after(span, range.upper()),
            };
        }
        ShardAnswer::SavedRequests(Box::new(RequestPage { entries: page.entries, next }))
    }

    /// Adds saved records, up to the first one that the shard does not serve. Existing records stay as they are.
    pub(crate) fn restore_requests(&mut self, context: &Context<'_>, entries: &RowBatch) -> ShardReply<K::Reply> {
        let (now, mut count) = (context.log_time(), 0);
        for (entry, value) in entries.iter() {
            let hash = hash_of(entry);
            let owner =
                if self.is_throttled(hash, now) { Owner::Moved { wait: true } } else { self.ownership.owner(hash) };
            match owner {
                Owner::Here => self.restore_entry(entry, value.unwrap_or_default(), now),
                Owner::Moved { .. } if count > 0 => break,
                Owner::Moved { wait } => {
                    return ShardReply::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
                }
            }
            count += 1;
        }
        ShardReply::RestoredRequests(count)
    }

    fn restore_entry(&mut self, entry: &[u8], value: &[u8], now: LogTime) {
        if let Some((client, key)) = window_of(entry) {
            let hash = hash_of(entry);
            self.wake_clients(hash, key);
            for receipt in Receipt::all(value).filter(|receipt| !has_expired(receipt.time(), now)) {
                self.add_to_window((hash, key), (client, receipt.name() as u64), receipt, now);
            }
            self.mark_changed(hash, key);
        } else if is_receipt(entry) && Slot::new(Vec::new(), Some(value)).live(now).is_some() {
            let slot = self.receipts.find(&self.table, entry.to_vec());
            if slot.live(now).is_none() {
                self.write_receipt(slot, Some(value), now);
            }
        }
    }

    fn save_windows(
        &self,
        page: &mut PageWriter,
        range: HashRange,
        first: Option<&(String, String)>,
        now: LogTime,
    ) -> Option<(KeyHash, RequestPlace)> {
        let (first_key, first_client) = first.map_or(("", ""), |(key, client)| (key, client));
        let in_cells = self.cells.cells_of(range).flat_map(|(_, cell)| {
            cell.requests.clients.entries().map(|(key, _)| (KeyHash::of(key.as_str()), key.clone())).sorted()
        });
        let keys = in_cells.merge(self.keys_with_parked_clients(range));
        for (hash, key) in
            keys.filter(|(hash, key)| range.contains(*hash) && (*hash, key.as_str()) >= (range.lower(), first_key))
        {
            let key = key.as_str();
            let Some(clients) = self.clients(key) else { continue };
            for window in clients.windows_from(if key == first_key { first_client } else { "" }) {
                let client = &*window.name;
                if page.is_full() {
                    return Some((hash, RequestPlace::Windows(Some((key.into(), client.into())))));
                }
                let entry =
                    [&[WINDOW_ENTRY], &hash.0.to_be_bytes()[..], client.as_bytes(), &[0], key.as_bytes()].concat();
                let receipts = window.requests().map(|(serial, fingerprint, reply)| {
                    Receipt::encode(serial.into(), fingerprint, window.used, reply)
                });
                page.add(&entry, &receipts.concat(), !has_expired(window.used, now) && !client.starts_with(PROGRAM));
            }
        }
        None
    }

    fn save_pages(
        &self,
        page: &mut PageWriter,
        range: HashRange,
        first: Option<&(String, NameHash)>,
        now: LogTime,
    ) -> Option<(KeyHash, RequestPlace)> {
        let first = first.map(|(key, lower)| PageId::new(Key::new(key), *lower));
        for (id, receipts) in self.cells.receipt_pages(range, first.as_ref()) {
            let key = id.key.as_str();
            if page.is_full() {
                return Some((id.hash(), RequestPlace::Pages(Some((key.into(), id.lower)))));
            }
            for receipt in Receipt::all(receipts) {
                let mut bytes = Vec::new();
                receipt.write(&mut bytes);
                page.add(
                    &row_of(Space::Receipts, key, receipt.name()),
                    value_of(&bytes),
                    !has_expired(receipt.time(), now),
                );
            }
        }
        None
    }

    fn save_rows(
        &self,
        page: &mut PageWriter,
        range: HashRange,
        first: &[u8],
        now: LogTime,
    ) -> Option<(KeyHash, RequestPlace)> {
        let (start, end) = Space::Receipts.range(range);
        for (row, value) in self.table.range(first.max(&start), &end) {
            if page.is_full() {
                return Some((hash_of(&row), RequestPlace::Rows(row.to_vec())));
            }
            page.add(&row, &value, Slot::new(Vec::new(), Some(&value)).live(now).is_some());
        }
        None
    }
}

/// Returns the client and the key, if this is a valid entry of a window.
fn window_of(entry: &[u8]) -> Option<(&str, &str)> {
    let names = str::from_utf8(entry.strip_prefix(&[WINDOW_ENTRY])?.get(size_of::<u32>()..)?).ok()?;
    names.split_once('\0').filter(|(_, key)| KeyHash::of(key) == hash_of(entry))
}
