//! Saves the records of named requests for a backup. A page of saved records is a `RowBatch`.
//! Backup files contain these pages, so their format must not change.
//!
//! ```text
//!   receipt:  as a row of the table (`rows/layout.rs`), even if it comes from a page of receipts
//!   window:   255 | hash | client | 0 | key   -->  a receipt for each request, with the serial as its name
//!   window in rows:  the key of its head, once or more  -->  a saved part (`window_layout.rs`)
//! ```
//!
//! Marks and the windows of `PROGRAM` clients are left out, because a restored sender gives its requests new names.

use std::sync::Arc;

use itertools::Itertools as _;
use rafted_value::{LogTime, Table};

use super::id::PROGRAM;
use super::idempotency::{KeptReply, KeyClients};
use super::receipt_rows::{Slot, receipts_prefix, row_of, value_of};
use super::receipts::{NameHash, PageId, Receipt};
use super::retention::{KEPT_FOR, has_expired};
use super::window_layout::{Part, Window};
use crate::hash::{HashRange, KeyHash};
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, hash_of, key_id};
use crate::shard::archive::Key;
use crate::shard::backup_messages::WINDOW_ENTRY;
use crate::shard::message::{RequestCursor, RequestPage, RequestPlace};

/// A page ends once records of this size were read, including those that are left out.
const PAGE_BYTES: usize = 128 << 10;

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

/// The records of a shard, whether they are in cells, parked or rows.
pub(crate) trait SavedKeys {
    fn table(&self) -> &Table;
    /// Returns at least the keys of the range that have clients, sorted by hash and then by name.
    fn keys_with_clients(&self, range: HashRange) -> impl Iterator<Item = (KeyHash, Key)>;
    fn clients(&self, key: &str) -> Option<Arc<KeyClients>>;
    /// Like `Cells::receipt_pages`.
    fn receipt_pages(&self, range: HashRange, from: Option<PageId>) -> impl Iterator<Item = (&PageId, &Arc<[u8]>)>;
}

/// Returns the page that begins at `from`. It ends with the `served` range at the latest.
pub(crate) fn save_requests(
    keys: &impl SavedKeys,
    served: HashRange,
    from: RequestCursor,
    now: LogTime,
) -> RequestPage {
    let (mut page, mut next) = (PageWriter { entries: RowBatch::default(), read_bytes: 0, now }, Some(from));
    while let Some(from) = next.as_ref().filter(|from| !page.is_full() && served.contains(from.hash))
        && let Some(rest) = HashRange::new(from.hash, served.upper())
        && let span = from.span.unwrap_or(rest)
        && let Some(range) = span.overlap(rest)
    {
        let stop = match &from.place {
            RequestPlace::Windows(first) => page.add_windows(keys, range, first.as_ref()),
            RequestPlace::Pages(first) => page.add_pages(keys, range, first.as_ref()),
            RequestPlace::Rows(first) => page.add_rows(keys.table(), range, first),
        };
        next = match stop {
            Some((hash, place)) => Some(RequestCursor { span: Some(span), hash, place }),
            None => from.after(span, range.upper()),
        };
    }
    RequestPage { entries: page.entries, next }
}

/// If a page is full, the first record that it lacks.
type Stop = Option<(KeyHash, RequestPlace)>;

struct PageWriter {
    entries: RowBatch,
    read_bytes: usize,
    now: LogTime,
}

impl PageWriter {
    fn add_windows(&mut self, keys: &impl SavedKeys, range: HashRange, first: Option<&(String, String)>) -> Stop {
        let (first_key, first_client) = first.map_or(("", ""), |(key, client)| (key, client));
        let is_left =
            |(hash, key): &(KeyHash, Key)| range.contains(*hash) && (*hash, key.as_str()) >= (range.lower(), first_key);
        for (hash, key) in keys.keys_with_clients(range).filter(is_left) {
            let key = key.as_str();
            let Some(clients) = keys.clients(key) else { continue };
            for window in clients.windows_from(if key == first_key { first_client } else { "" }) {
                let client = &*window.name;
                if self.is_full() {
                    return Some((hash, RequestPlace::Windows(Some((key.into(), client.into())))));
                }
                let entry =
                    [&[WINDOW_ENTRY], &hash.0.to_be_bytes()[..], client.as_bytes(), &[0], key.as_bytes()].concat();
                let receipts = window.requests().map(|(serial, fingerprint, reply)| {
                    Receipt::encode(serial.into(), fingerprint, window.used, reply)
                });
                let is_saved = !has_expired(window.used, self.now) && !client.starts_with(PROGRAM);
                self.add(&entry, &receipts.concat(), is_saved);
            }
        }
        None
    }

    fn add_pages(&mut self, keys: &impl SavedKeys, range: HashRange, first: Option<&(String, NameHash)>) -> Stop {
        let first = first.map(|(key, lower)| PageId::new(Key::new(key), *lower));
        for (id, receipts) in keys.receipt_pages(range, first) {
            let key = id.key.as_str();
            if self.is_full() {
                return Some((id.hash(), RequestPlace::Pages(Some((key.into(), id.lower)))));
            }
            for receipt in Receipt::all(receipts) {
                let (row, mut bytes) = (row_of(Space::Receipts, key, receipt.name()), Vec::new());
                receipt.write(&mut bytes);
                self.add(&row, value_of(&bytes), !has_expired(receipt.time(), self.now));
            }
        }
        None
    }

    fn add_rows(&mut self, table: &Table, range: HashRange, first: &[u8]) -> Stop {
        let (start, end) = Space::Receipts.range(range);
        for (row, value) in table.range(first.max(&start), &end) {
            if self.is_full() {
                return Some((hash_of(&row), RequestPlace::Rows(row.to_vec())));
            }
            let slot = Slot::new(Vec::new(), Some(&value));
            match slot.live(self.now) {
                Some(head) if Part::Head.matches(head) => {
                    for part in Window::of(Part::Head, head, self.now).save(table, &row, self.now) {
                        self.add(&row, value_of(&part), true);
                    }
                }
                // A restore with forms 4 has kept only this part of the window, as the mark of an erasure.
                Some(part) if Part::Saved.matches(part) => self.add(&row, value_of(&part.without_reply()), true),
                live => self.add(&row, &value, live.is_some_and(|receipt| !Part::Block.matches(receipt))),
            }
        }
        None
    }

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

/// Returns the client and the key, if this is a valid entry of a window.
pub(crate) fn window_of(entry: &[u8]) -> Option<(&str, &str)> {
    let names = str::from_utf8(entry.strip_prefix(&[WINDOW_ENTRY])?.get(size_of::<u32>()..)?).ok()?;
    names.split_once('\0').filter(|(_, key)| KeyHash::of(key) == hash_of(entry))
}

/// If this is the value of a saved window in rows, returns the hashes of its key's text before the first two slashes.
pub fn saved_parents(value: &[u8]) -> Option<[KeyHash; 2]> {
    let slot = Slot::new(Vec::new(), Some(value));
    Some(Window::decode(Part::Saved, slot.live(LogTime::default())?)?.parents.map(KeyHash))
}

/// A remembered reply in a page of saved records. Most records have only hashes of their key.
#[derive(Debug)]
pub struct SavedReply<'a> {
    entry: &'a [u8],
    /// The encoded reply.
    pub bytes: Arc<[u8]>,
    /// The time at which the key forgets the request.
    pub until: LogTime,
}

impl<'a> SavedReply<'a> {
    /// Returns the replies in a page.
    pub fn all(page: &'a RowBatch) -> Vec<Self> {
        let mut all = Vec::new();
        for (entry, value) in page.iter() {
            let (slot, start) = (Slot::new(Vec::new(), value), LogTime::default());
            let part = slot
                .live(start)
                .filter(|_| window_of(entry).is_none())
                .and_then(|row| Window::decode(Part::Saved, row));
            let window = if window_of(entry).is_some() { value } else { part.as_ref().map(|part| &part.newest[..]) };
            let single = slot.live(start).filter(|_| window.is_none());
            for receipt in Receipt::all(window.unwrap_or_default()).chain(single) {
                let bytes = match receipt.kept() {
                    KeptReply::Reply { bytes, .. } => Some(bytes),
                    KeptReply::Refusal { bytes, .. } => Some(bytes).filter(|bytes| !bytes.is_empty()),
                    KeptReply::Gone | KeptReply::PreconditionFailed { .. } => None,
                };
                if let Some(bytes) = bytes {
                    let time = part.as_ref().map_or(receipt.time(), |part| part.used);
                    all.push(Self { entry, bytes, until: time.saturating_add(KEPT_FOR) });
                }
            }
        }
        all
    }

    /// Whether `bytes` is no single reply, but has those of a transaction's steps, which may belong to other keys.
    pub fn is_of_steps(&self) -> bool {
        self.bytes.ends_with(crate::shard::transaction_messages::LIST_MARK)
    }

    /// Returns the hash of the key.
    pub fn key_hash(&self) -> KeyHash {
        hash_of(self.entry)
    }

    /// Whether this key remembers the reply.
    pub fn is_of(&self, key: &str) -> bool {
        match window_of(self.entry) {
            Some((_, owner)) => owner == key,
            None if KeyHash::of(key) != self.key_hash() => false,
            None => self.entry.starts_with(&receipts_prefix(Space::Receipts, KeyHash::of(key), &key_id(key))),
        }
    }
}
