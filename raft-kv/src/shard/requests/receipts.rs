//! Remembers requests that have a name but no serial number, such as `order-4711`. One key of the key-value store may
//! get millions of such requests, so each is stored as a compact record, called a *receipt*. A receipt takes 40 bytes
//! plus the request's reply, however long the name is.
//!
//! ```text
//!   receipt:  hash of the name (16) | fingerprint (8) | version (8) | time (6) | kind and length (2) | reply
//! ```
//!
//! The numbers are sizes in bytes. The *fingerprint* is a hash of the request, to detect that a name was reused for a
//! different request. The *version* is the key's version after the request. The *kind* says whether the reply was kept,
//! whether the request's precondition failed, and whether the receipt has a version. The *length* is the size of the
//! reply.
//!
//! The receipt of a *refusal* has no version. That field holds the kind of the refusal, which outlives the reply.
//! Programs before forms 7 ignore it there, so they can restore a backup with such receipts.
//!
//! From forms 4 on, each new receipt is a row of the table (`receipt_rows.rs`). The rest applies to older receipts.
//!
//! A key's receipts are in *pages*. A page is an array of up to [`MAX_PAGE_RECEIPTS`] receipts, oldest first. Each page
//! covers a range of name hashes. A page's range ends where the next page's range begins. A request reads and rewrites
//! only one page, so its cost does not depend on the number of receipts. Receipts are also written to snapshots, and
//! moved to other shards, page by page.

use std::cell::RefCell;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use rafted_value::LogTime;
use ring::digest::{SHA256, digest};

use super::id::Named;
use super::idempotency::{KeptReply, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_REPLY_BYTES, Verdict};
use super::retention::{Retention, has_expired};
use crate::hash::KeyHash;
use crate::shard::archive::Key;
use crate::shard::message::Refused;
use crate::shard::time_index::update_index;

/// The maximum number of requests without a serial number that a key remembers before version 4 of the cluster's data
/// formats. From that version on, there is no limit.
pub const MAX_REQUEST_NAMES_PER_KEY: usize = 5_000_000;

/// A page with more receipts than this is divided.
const MAX_PAGE_RECEIPTS: usize = 64;

/// A reply of up to this size is kept until its receipt is removed.
const SMALL_REPLY_BYTES: usize = 256;

/// The minimum budget of a page for large replies, which are those above [`SMALL_REPLY_BYTES`]. A page's budget is
/// normally its share of the key's budget, [`MAX_KEPT_BYTES_PER_KEY`].
const MIN_PAGE_REPLY_BYTES: u64 = 2 * MAX_KEPT_REPLY_BYTES as u64;

/// The memory that a page needs in addition to its receipts: its entries in the maps, and its allocation.
const PAGE_OVERHEAD_BYTES: u64 = 250;

const HEAD_BYTES: usize = 40;
pub(super) const NAME_BYTES: usize = size_of::<NameHash>();
/// The size of the fields between the name and the reply.
const FIELD_BYTES: usize = HEAD_BYTES - NAME_BYTES;

/// The content of a mark up to its reply: the serial, and whether the request has failed (`sequences.rs`).
const MARK_HEAD_BYTES: usize = size_of::<u64>() + 1;

/// The bits of a receipt's field "kind and length" that hold the length of the reply. The other bits hold its kind.
const LENGTH_MASK: u16 = (1 << 13) - 1;
const HAS_VERSION: u16 = 1 << 13;
const IS_GONE: u16 = 1 << 14;
const HAS_FAILED: u16 = 1 << 15;
/// Both bits together mean that the receipt is the *mark* of a sequence (`sequences.rs`).
const IS_MARK: u16 = IS_GONE | HAS_FAILED;
/// A mark with this further bit is a part of a window (`window_layout.rs`).
const IS_WINDOW: u16 = IS_MARK | HAS_VERSION;

/// The maximum size of a mark's content.
pub(super) const MAX_MARK_BYTES: usize = LENGTH_MASK as usize;

/// The first 128 bits of the SHA-256 hash of a request's name. Callers choose the names, so the hash must be one for
/// which they cannot find collisions.
pub(crate) type NameHash = u128;

thread_local! {
    /// The last name that was hashed, and its hash. The commands of a batch mostly have the same client.
    static LAST_NAME: RefCell<(String, Option<NameHash>)> = const { RefCell::new((String::new(), None)) };
}

pub(super) fn hash_name(name: &str) -> NameHash {
    LAST_NAME.with_borrow_mut(|(last, hash)| {
        if last.as_str() != name {
            *hash = None;
            last.clear();
            last.push_str(name);
        }
        *hash.get_or_insert_with(|| compute_hash(name))
    })
}

fn compute_hash(name: &str) -> NameHash {
    digest(&SHA256, name.as_bytes()).as_ref().first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes))
}

/// The receipts of the keys of one cell. A *cell* holds those keys of a shard whose hashes are in one range
/// (`cells.rs`).
#[derive(Debug, Clone, Default)]
pub(crate) struct Receipts {
    pages: OrdMap<PageId, Page>,
    /// For each page, the timestamp of the receipt that expires first.
    idle: OrdSet<(LogTime, PageId)>,
    /// The number of receipts of each key that has any.
    counts: OrdMap<Key, usize>,
    memory_bytes: u64,
}

/// The position of a page. Pages are sorted by the hash of the key to which they belong. The other fields break ties.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageId {
    hash: KeyHash,
    pub(crate) key: Key,
    pub(crate) lower: NameHash,
}

#[derive(Debug, Clone)]
struct Page {
    bytes: Arc<[u8]>,
    count: usize,
    oldest: LogTime,
}

/// One encoded receipt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Receipt<'a> {
    name: &'a [u8; NAME_BYTES],
    fields: &'a [u8; FIELD_BYTES],
    reply: &'a [u8],
}

impl PageId {
    pub(crate) fn new(key: Key, lower: NameHash) -> Self {
        Self { hash: KeyHash::of(key.as_str()), key, lower }
    }

    pub(crate) fn hash(&self) -> KeyHash {
        self.hash
    }
}

impl<'a> Receipt<'a> {
    /// Encodes a receipt. It expires a day after `time`.
    pub(crate) fn encode(name: NameHash, fingerprint: u64, time: LogTime, kept: &KeptReply) -> Vec<u8> {
        let (kind, version, reply) = match kept {
            KeptReply::Refusal { kind: refusal, bytes } => {
                let is_kept = (1..=MAX_KEPT_REPLY_BYTES).contains(&bytes.len());
                let (kind, reply) = if is_kept { (bytes.len() as u16, &bytes[..]) } else { (IS_GONE, &[][..]) };
                return Self::join(name, [fingerprint, u64::from(*refusal)], time, kind, reply);
            }
            // The cast is lossless, because `MAX_KEPT_REPLY_BYTES` is below `LENGTH_MASK`.
            KeptReply::Reply { bytes, version } if bytes.len() <= MAX_KEPT_REPLY_BYTES => {
                (bytes.len() as u16, *version, &bytes[..])
            }
            KeptReply::Reply { .. } | KeptReply::Gone => (IS_GONE, None, &[][..]),
            KeptReply::PreconditionFailed { version } => (HAS_FAILED, *version, &[][..]),
        };
        let kind = kind | version.map_or(0, |_| HAS_VERSION);
        Self::join(name, [fingerprint, version.unwrap_or(0)], time, kind, reply)
    }

    /// Encodes a mark, which has an epoch in place of the fingerprint and the version. The length of `content`
    /// must not exceed [`MAX_MARK_BYTES`].
    pub(super) fn encode_mark(name: NameHash, epoch: [u64; 2], time: LogTime, content: &[u8]) -> Vec<u8> {
        Self::join(name, epoch, time, IS_MARK | content.len() as u16, content)
    }

    /// Begins to encode a part of a window. The caller must append `length` bytes of content.
    pub(super) fn begin_window(numbers: [u64; 2], time: LogTime, length: usize) -> Vec<u8> {
        Self::begin(0, numbers, time, IS_WINDOW | length as u16, length)
    }

    pub(super) fn is_window(self) -> bool {
        self.kind() & IS_WINDOW == IS_WINDOW
    }

    pub(super) fn is_mark(self) -> bool {
        self.kind() & IS_MARK == IS_MARK
    }

    /// Returns the epoch and the content of a mark.
    pub(crate) fn mark(self) -> ([u64; 2], &'a [u8]) {
        ([self.word(0), self.word(1)], self.reply)
    }

    fn join(name: NameHash, numbers: [u64; 2], time: LogTime, kind: u16, reply: &[u8]) -> Vec<u8> {
        let mut bytes = Self::begin(name, numbers, time, kind, reply.len());
        bytes.extend_from_slice(reply);
        bytes
    }

    /// Encodes everything before the reply, and leaves room for `length` more bytes.
    fn begin(name: NameHash, [fingerprint, version]: [u64; 2], time: LogTime, kind: u16, length: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> = Vec::with_capacity(HEAD_BYTES + length);
        bytes.extend_from_slice(&name.to_le_bytes());
        bytes.extend_from_slice(&fingerprint.to_le_bytes());
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.extend_from_slice(&time.as_millis().to_le_bytes()[..6]);
        bytes.extend_from_slice(&kind.to_le_bytes());
        bytes
    }

    /// Splits an array of encoded receipts.
    pub(crate) fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let (name, rest) = bytes.split_first_chunk::<NAME_BYTES>()?;
            let receipt = Self { name, ..Self::in_row(rest)? };
            bytes = &rest[FIELD_BYTES + receipt.reply.len()..];
            Some(receipt)
        })
    }

    /// Reads the value of a row, which omits the name. The receipt gets the name 0.
    pub(super) fn in_row(value: &'a [u8]) -> Option<Self> {
        let (fields, rest) = value.split_first_chunk::<FIELD_BYTES>()?;
        let empty = Self { name: &[0; NAME_BYTES], fields, reply: &[] };
        Some(Self { reply: rest.get(..usize::from(empty.kind() & LENGTH_MASK))?, ..empty })
    }

    pub(crate) fn name(self) -> NameHash {
        u128::from_le_bytes(*self.name)
    }

    pub(crate) fn fingerprint(self) -> u64 {
        self.word(0)
    }

    /// Returns the timestamp. The receipt expires a day after it. If the request's sender has asked for another
    /// expiry, the timestamp is shifted accordingly.
    pub(crate) fn time(self) -> LogTime {
        LogTime::from_millis(self.word(2) & ((1 << 48) - 1))
    }

    pub(crate) fn kept(self) -> KeptReply {
        let version = (self.kind() & HAS_VERSION != 0).then(|| self.word(1));
        match self.kind() {
            kind if kind & (HAS_VERSION | HAS_FAILED) == 0 && self.word(1) != 0 => {
                KeptReply::Refusal { kind: self.word(1) as u8, bytes: self.reply.into() }
            }
            kind if kind & IS_GONE != 0 => KeptReply::Gone,
            kind if kind & HAS_FAILED != 0 => KeptReply::PreconditionFailed { version },
            _ => KeptReply::Reply { bytes: self.reply.into(), version },
        }
    }

    /// Returns the arguments with which a client's window records this receipt.
    pub(super) fn in_window(self, client: &str, serial: u64, now: LogTime) -> (Named, KeptReply, Retention) {
        let named = Named { client: client.to_owned(), serial, fingerprint: self.fingerprint() };
        (named, self.kept(), Retention::left_of(self.time(), now))
    }

    /// Returns the verdict on a request that has this receipt's name.
    pub(super) fn verdict(self, fingerprint: u64) -> Verdict {
        match self.kept() {
            _ if fingerprint != self.fingerprint() => Verdict::Refused(Refused::IdempotencyConflict),
            KeptReply::Gone => Verdict::Refused(Refused::AlreadyDone),
            kept => Verdict::Ran(kept),
        }
    }

    pub(crate) fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.name);
        bytes.extend_from_slice(self.fields);
        bytes.extend_from_slice(self.reply);
    }

    /// Encodes the receipt or mark without its reply.
    pub(super) fn without_reply(self) -> Vec<u8> {
        if !self.is_mark() {
            return Self::encode(self.name(), self.fingerprint(), self.time(), &self.kept().without_reply());
        }
        let (epoch, content) = self.mark();
        Self::encode_mark(self.name(), epoch, self.time(), &content[..content.len().min(MARK_HEAD_BYTES)])
    }

    /// Like [`Receipt::without_reply`], but a failed precondition stays, because it has no reply.
    pub(super) fn with_outcome_only(self) -> Vec<u8> {
        match self.kept() {
            kept @ KeptReply::PreconditionFailed { .. } => {
                Self::encode(self.name(), self.fingerprint(), self.time(), &kept)
            }
            _ => self.without_reply(),
        }
    }

    fn large_reply_bytes(self) -> u64 {
        if self.reply.len() > SMALL_REPLY_BYTES { self.reply.len() as u64 } else { 0 }
    }

    fn kind(self) -> u16 {
        (self.word(2) >> 48) as u16
    }

    fn word(self, index: usize) -> u64 {
        u64::from_le_bytes(self.fields.as_chunks().0[index])
    }
}

impl Receipts {
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Returns the keys that have receipts.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.counts.keys()
    }

    pub(crate) fn key_count(&self) -> usize {
        self.counts.len()
    }

    /// Returns the number of a key's receipts, including expired ones that are still stored.
    pub(crate) fn count(&self, key: &str) -> usize {
        self.counts.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns a receipt, even if it has expired.
    pub(crate) fn find(&self, key: &str, name: NameHash) -> Option<Receipt<'_>> {
        let (key, _) = self.counts.get_key_value(key)?;
        let (_, page) = self.page_of(&PageId::new(key.clone(), name))?;
        Receipt::all(&page.bytes).find(|receipt| receipt.name() == name)
    }

    /// Returns the timestamp of the receipt that expires first.
    pub(crate) fn idle_since(&self) -> Option<LogTime> {
        self.idle.get_min().map(|(since, _)| *since)
    }

    /// Like [`Receipts::idle_since`], but considers only the receipts of one key.
    pub(super) fn idle_since_of(&self, key: &str) -> Option<LogTime> {
        self.idle.iter().find(|(_, id)| id.key.as_str() == key).map(|(since, _)| *since)
    }

    /// Removes the expired receipts of one page, if there are any.
    pub(super) fn forget_expired(&mut self, now: LogTime) {
        let Some((_, id)) = self.idle.get_min().filter(|(since, _)| has_expired(*since, now)).cloned() else { return };
        let Some(page) = self.pages.get(&id).cloned() else { return };
        let live: Vec<_> = Receipt::all(&page.bytes).filter(|receipt| !has_expired(receipt.time(), now)).collect();
        self.write(id, &live, u64::MAX);
    }

    /// Returns the pages in order. If `from` is given, begins with the page that covers this position.
    pub(crate) fn pages(&self, from: Option<&PageId>) -> impl Iterator<Item = (&PageId, &Arc<[u8]>)> + use<'_> {
        use std::ops::Bound::{Included, Unbounded};
        let first = from.map(|from| self.page_of(from).map_or(from, |(id, _)| id).clone());
        self.pages.range((first.map_or(Unbounded, Included), Unbounded)).map(|(id, page)| (id, &page.bytes))
    }

    /// Stores a page that [`Receipts::pages`] has returned, or removes the page if `bytes` is empty.
    pub(crate) fn put_page(&mut self, id: PageId, bytes: Arc<[u8]>) {
        let oldest = Receipt::all(&bytes).map(Receipt::time).min();
        self.put(id, oldest.map(|oldest| Page { count: Receipt::all(&bytes).count(), oldest, bytes }));
    }

    /// Divides the receipts in two. The first part has the keys whose hashes are below `at`, and the second has the
    /// rest.
    pub(crate) fn divide(&self, at: KeyHash) -> (Self, Self) {
        let (mut below, mut above) = (Self::default(), Self::default());
        for (id, page) in &self.pages {
            if id.hash < at { &mut below } else { &mut above }.put(id.clone(), Some(page.clone()));
        }
        (below, above)
    }

    fn put(&mut self, mut id: PageId, page: Option<Page>) {
        // Reuse the key's existing string, so that all pages of the key share one allocation.
        let known = self.counts.get_key_value(id.key.as_str()).map(|(key, count)| (key.clone(), *count));
        let mut count;
        (id.key, count) = known.unwrap_or((id.key, 0));
        let oldest = page.as_ref().map(|page| page.oldest);
        let old = match page {
            Some(page) => {
                count += page.count;
                self.memory_bytes += page.memory_bytes();
                self.pages.insert(id.clone(), page)
            }
            None => self.pages.remove(&id),
        };
        count -= old.as_ref().map_or(0, |old| old.count);
        self.memory_bytes -= old.as_ref().map_or(0, Page::memory_bytes);
        update_index(&mut self.idle, &id, old.map(|old| old.oldest), oldest);
        match count {
            0 => self.counts.remove(&id.key),
            count => self.counts.insert(id.key, count),
        };
    }

    /// Returns the page that covers `position`, if its key has one.
    fn page_of(&self, position: &PageId) -> Option<(&PageId, &Page)> {
        self.pages.get_prev(position).filter(|(id, _)| id.key == position.key)
    }

    /// Stores a receipt in place of any other with this name, or removes it. Also removes the receipts of its page that
    /// have expired at `now`.
    pub(crate) fn replace(&mut self, key: &str, name: NameHash, new: Option<Receipt<'_>>, now: LogTime) {
        let key = self.counts.get_key_value(key).map_or_else(|| Key::new(key), |(key, _)| key.clone());
        let position = PageId::new(key, name);
        let (id, old) = match self.page_of(&position) {
            Some((id, page)) => (id.clone(), page.bytes.clone()),
            None => (PageId { lower: 0, ..position }, Arc::default()),
        };
        let mut receipts = Vec::with_capacity(MAX_PAGE_RECEIPTS + 1);
        receipts.extend(Receipt::all(&old).filter(|other| other.name() != name && !has_expired(other.time(), now)));
        receipts.extend(new);
        if receipts.len() > MAX_PAGE_RECEIPTS {
            let mut names: Vec<NameHash> = receipts.iter().map(|receipt| receipt.name()).collect();
            let (_, &mut middle, _) = names.select_nth_unstable(receipts.len() / 2);
            let upper: Vec<_> = receipts.extract_if(.., |receipt| receipt.name() >= middle).collect();
            self.write(PageId { lower: middle, ..id.clone() }, &upper, u64::MAX);
        }
        let reply_bytes: u64 = receipts.iter().map(|receipt| receipt.large_reply_bytes()).sum();
        let allowed = if reply_bytes > MIN_PAGE_REPLY_BYTES { self.allowed_reply_bytes(&id) } else { u64::MAX };
        self.write(id, &receipts, allowed);
    }

    /// Returns how many bytes a page may use for replies that are larger than `SMALL_REPLY_BYTES`. This limit is
    /// proportional to the width of the page's range of name hashes, but at least `MIN_PAGE_REPLY_BYTES`.
    fn allowed_reply_bytes(&self, id: &PageId) -> u64 {
        let next = self.pages.get_next(&PageId { lower: id.lower.saturating_add(1), ..id.clone() });
        let upper = next.filter(|(next, _)| next.key == id.key).map_or(NameHash::MAX, |(next, _)| next.lower);
        let share = ((upper - id.lower) >> 64) * u128::from(MAX_KEPT_BYTES_PER_KEY);
        ((share >> 64) as u64).max(MIN_PAGE_REPLY_BYTES)
    }

    /// Replaces a page. Drops its oldest large replies until the remaining large replies total at most
    /// `allowed_reply_bytes`.
    fn write(&mut self, id: PageId, receipts: &[Receipt<'_>], allowed_reply_bytes: u64) {
        let mut reply_bytes: u64 = receipts.iter().map(|receipt| receipt.large_reply_bytes()).sum();
        let mut bytes = Vec::with_capacity(receipts.iter().map(|receipt| HEAD_BYTES + receipt.reply.len()).sum());
        for receipt in receipts {
            if reply_bytes > allowed_reply_bytes && receipt.large_reply_bytes() > 0 {
                reply_bytes -= receipt.large_reply_bytes();
                bytes.extend(receipt.without_reply());
            } else {
                receipt.write(&mut bytes);
            }
        }
        self.put_page(id, bytes.into());
    }
}

impl Page {
    fn memory_bytes(&self) -> u64 {
        self.bytes.len() as u64 + PAGE_OVERHEAD_BYTES
    }
}

/// Takes pages until their total size is about `max_bytes`. Returns each page with its key and the lowest name hash
/// that it covers.
pub(crate) fn take_pages<'a>(
    pages: &mut impl Iterator<Item = (&'a PageId, &'a Arc<[u8]>)>,
    max_bytes: u64,
) -> Vec<(Key, NameHash, Vec<u8>)> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while bytes < max_bytes
        && let Some((id, page)) = pages.next()
    {
        bytes += (size_of::<PageId>() + id.key.as_str().len() + page.len()) as u64;
        batch.push((id.key.clone(), id.lower, page.to_vec()));
    }
    batch
}
