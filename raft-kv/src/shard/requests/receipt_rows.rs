//! Stores receipts (`receipts.rs`) and marks (`sequences.rs`) as rows of the shard's table (`rows/layout.rs`).
//!
//! Each of these rows has one entry in the index of expiries. The place at which the index begins is in memory. So
//! nothing is read until a row is due, and a search for due rows skips those that were deleted before.
//!
//! A move need not copy the deletion of an expired row, because the target deletes its own copy.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::{Context, LogTime, Table};
use ring::digest::{Context as Hasher, SHA256};

use super::named_requests::Rules;
use super::receipts::{NAME_BYTES, NameHash, Receipt};
use super::retention::{KEPT_FOR, MAX_KEPT_FOR, Retention, has_expired};
use super::window_layout::{Part, Window, has_blocks, timestamp};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{EXPIRIES, Space, hash_of, key_id};
use crate::shard::rules::EntryRules;

/// This many bytes of a row's id depend only on the user's key, so that an erasure finds the key's rows.
const OWNER_BYTES: usize = 4;
/// The length of a row's key: its space, hash and id.
const ROW_KEY_BYTES: usize = 1 + size_of::<u32>() + NAME_BYTES;
/// The length of the space and the time in an entry of the index.
const TIME_END: usize = 1 + size_of::<u64>();
/// The size of a row and its entry in the index, without the row's value.
const FIXED_BYTES: u64 = (2 * ROW_KEY_BYTES + TIME_END + size_of::<u16>()) as u64;
/// The additional memory for a row and its entry, while they are not on the disk.
const OVERHEAD_BYTES: u64 = 220;

/// The index rounds the expiry of a mark up to a multiple of this time, so that most renewals leave the index alone.
const MARK_EXPIRY_STEP: Duration = Duration::from_secs(3_600);

/// An entry of the index has this bit beside the length if its row is the head of a window with blocks.
const HAS_BLOCKS: u16 = 1 << 15;
/// Deleting such a head counts as deleting this many rows.
const ROWS_PER_WINDOW: usize = 16;

/// A split estimates from this many rows where the receipts are.
const SAMPLED_ROWS: usize = 1_024;

rafted_value::messages! {
    /// The replicated totals of all receipts and marks in a table, including those of a move.
    #[derive(Default)]
    pub(crate) struct ReceiptRows {
        /// Whether the shard has switched to rows. It then uses them even for commands in an older format, because
        /// pages are in cells, which may differ between replicas from then on.
        is_in_use: bool,
        count: u64,
        value_bytes: u64,
        /// No entry of the index is below this key. It is `None` if the index is empty.
        first: Option<Vec<u8>>,
    }
}

/// The key of a row with its current content. Writing the row then needs no second read.
pub(crate) struct Slot {
    pub(super) row: Vec<u8>,
    value: Option<Arc<[u8]>>,
}

impl Slot {
    pub(crate) fn new(row: Vec<u8>, value: Option<&[u8]>) -> Self {
        Self { row, value: value.map(Arc::from) }
    }

    /// Returns the receipt, unless it has expired.
    pub(super) fn live(&self, now: LogTime) -> Option<Receipt<'_>> {
        self.stored().filter(|receipt| !has_expired(timestamp(*receipt), now))
    }

    /// If this row is the head of a window, or has replaced a window (`erasing.rs`), returns the highest serial.
    pub(super) fn erased_up_to(&self, now: LogTime) -> Option<u64> {
        self.live(now).filter(|receipt| receipt.is_mark()).map(|receipt| receipt.mark().0[0])
    }

    /// Like [`Slot::live`], but only for the head of a window (`window_rows.rs`).
    pub(super) fn head(&self, now: LogTime) -> Option<Receipt<'_>> {
        self.live(now).filter(|row| Part::Head.matches(*row))
    }

    /// Returns the size of the encoded receipt, with its padding.
    pub(super) fn bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |value| NAME_BYTES + value.len())
    }

    fn stored(&self) -> Option<Receipt<'_>> {
        Receipt::in_row(self.value.as_deref()?)
    }

    /// Returns the expiry and the value of the row's entry in the index, if the row had this `value`.
    fn entry(&self, value: Option<&[u8]>) -> Option<(u64, u16)> {
        let value = value?;
        let receipt = Receipt::in_row(value)?;
        let step = if self.row[0] == Space::Marks as u8 { MARK_EXPIRY_STEP.as_millis() as u64 } else { 1 };
        let expiry = receipt.time().saturating_add(KEPT_FOR).as_millis().next_multiple_of(step);
        let length = u16::try_from(value.len()).ok().filter(|length| *length < HAS_BLOCKS)?;
        Some((expiry, if has_blocks(receipt) { length | HAS_BLOCKS } else { length }))
    }

    fn entry_key(&self, expiry: u64) -> Vec<u8> {
        [&[EXPIRIES][..], &expiry.to_be_bytes()[..], &self.row[..]].concat()
    }
}

impl ReceiptRows {
    /// Switches to rows, if the current command has their format.
    pub(crate) fn switch_on(&mut self, context: &Context<'_>) {
        self.is_in_use |= context.written_version().is_some() && EntryRules::of(context).has_receipt_rows;
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    /// Returns the rules for a request that asks for this retention.
    pub(crate) fn rules<K: KeyedValue>(&self, context: &Context<'_>, retention: Retention) -> Rules {
        let entry = EntryRules::of(context);
        let has_rows = self.is_in_use || entry.has_receipt_rows;
        let retention = retention.at_most(if has_rows { MAX_KEPT_FOR } else { KEPT_FOR });
        Rules {
            has_rows,
            always_checks_erasure: entry.erases_fully,
            has_window_rows: entry.has_window_rows,
            drops_finished: entry.drops_finished_serials,
            is_numbered: |client| K::REQUESTS.is_numbered(client),
            has_unnumbered_clients: entry.has_unnumbered_clients,
            ..Rules::new(retention, entry.has_receipts)
        }
    }

    /// Resets the totals, after the table was dropped.
    pub(crate) fn clear(&mut self) {
        *self = Self { is_in_use: self.is_in_use, ..Self::default() };
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.count * FIXED_BYTES + self.value_bytes
    }

    /// Returns an upper bound on the memory that the rows need. It is exact if the table has no files.
    pub(crate) fn memory_bytes(&self, table: &Table) -> u64 {
        (self.bytes() + self.count * OVERHEAD_BYTES).min(table.memory_bytes())
    }

    /// Returns a time up to which no row is due.
    pub(crate) fn first_expiry(&self) -> Option<LogTime> {
        self.first.as_deref().map(expiry_of)
    }

    /// Whether a row may have been due for longer than `time`.
    pub(crate) fn is_overdue(&self, time: Duration, now: LogTime) -> bool {
        self.first_expiry().is_some_and(|expiry| expiry.saturating_add(time) < now)
    }

    pub(crate) fn find(&self, table: &Table, row: Vec<u8>) -> Slot {
        let value = if self.count > 0 { table.get(&row) } else { None };
        Slot { row, value }
    }

    /// If a row is the head of a window, even an expired one, returns the rows of its blocks.
    pub(super) fn blocks_of(&self, table: &Table, head: &Slot) -> Vec<Slot> {
        let window = head.stored().and_then(|row| Window::decode(Part::Head, row)).unwrap_or_default();
        let slots = window.blocks.into_iter().filter_map(|block| {
            let slot = self.find(table, block.row(&head.row));
            let is_current = block.receipts(slot.stored()?).is_some();
            is_current.then_some(slot)
        });
        slots.collect()
    }

    /// Replaces the content of a row. `None`, or a value that is no receipt, deletes the row.
    pub(crate) fn write(&mut self, table: &mut Table, slot: Slot, value: Option<&[u8]>) {
        let (before, after) = (slot.entry(slot.value.as_deref()), slot.entry(value));
        table.write(&slot.row, value.filter(|_| after.is_some()));
        if before == after {
            return;
        }
        if let Some((expiry, length)) = before {
            if after.is_none_or(|(next, _)| next != expiry) {
                table.write(&slot.entry_key(expiry), None);
            }
            // A replaced row is left to ordinary compactions. Most versions of a window's head never reach a file.
            if after.is_none() {
                note_deleted(table, length);
            }
            self.subtract(length);
        }
        if let Some((expiry, length)) = after {
            let entry = slot.entry_key(expiry);
            table.write(&entry, Some(&length.to_be_bytes()));
            (self.is_in_use, self.count, self.value_bytes) =
                (true, self.count + 1, self.value_bytes + u64::from(length & !HAS_BLOCKS));
            self.first = self.first.take().into_iter().chain([entry]).min();
        }
    }

    /// Deletes about `limit` rows that are due, with their blocks. Outside the shard's `own` range, blocks stay until
    /// they are due themselves, because the source of a move may have renewed their head.
    pub(crate) fn delete_expired(&mut self, table: &mut Table, own: Option<HashRange>, now: LogTime, limit: usize) {
        let Some(first) = self.first.take_if(|first| expiry_of(first) < now) else { return };
        let (mut due, mut cost, mut heads) = (Vec::new(), 0, Vec::new());
        for (entry, length) in table.range(&first, &[EXPIRIES + 1]) {
            if cost >= limit || expiry_of(&entry) >= now {
                self.first = Some(entry.to_vec());
                break;
            }
            let length = length.first_chunk().copied().map_or(0, u16::from_be_bytes);
            cost += if length & HAS_BLOCKS == 0 { 1 } else { ROWS_PER_WINDOW };
            due.push((entry, length));
        }
        for (entry, length) in due {
            if length & HAS_BLOCKS != 0 && own.is_some_and(|own| own.contains(hash_of(&entry[TIME_END..]))) {
                heads.push(self.find(table, entry[TIME_END..].to_vec()));
            }
            table.write(&entry[TIME_END..], None);
            table.write(&entry, None);
            note_deleted(table, length);
            self.subtract(length);
        }
        // Look for the blocks only now, because some may have been due themselves.
        for head in heads {
            for block in self.blocks_of(table, &head) {
                self.write(table, block, None);
            }
        }
    }

    /// Returns the hashes of some rows, each with an equal share of the size of all rows.
    pub(crate) fn sample(&self, table: &Table) -> impl Iterator<Item = (KeyHash, u64)> {
        let share = self.bytes() / self.count.clamp(1, SAMPLED_ROWS as u64);
        let entries = self.first.iter().flat_map(|first| table.range(first, &[EXPIRIES + 1]));
        entries.take(SAMPLED_ROWS).map(move |(entry, _)| (hash_of(&entry[TIME_END..]), share))
    }

    /// Removes a row from the totals. `length` is the value of its entry in the index.
    fn subtract(&mut self, length: u16) {
        let length = length & !HAS_BLOCKS;
        (self.count, self.value_bytes) = (self.count - 1, self.value_bytes - u64::from(length));
        if self.count == 0 {
            self.first = None;
        }
    }
}

fn note_deleted(table: &mut Table, length: u16) {
    table.note_freed((length & !HAS_BLOCKS).into());
}

/// Returns the key of the row for a name. Its id is a hash of both the name and the key, so its length is fixed.
pub(super) fn row_of(space: Space, key: &str, name: NameHash) -> Vec<u8> {
    let mut hasher = Hasher::new(&SHA256);
    hasher.update(&name.to_le_bytes());
    hasher.update(key.as_bytes());
    let mut id = [0_u8; NAME_BYTES];
    id[..OWNER_BYTES].copy_from_slice(&key_id(key)[..OWNER_BYTES]);
    id[OWNER_BYTES..].copy_from_slice(&hasher.finish().as_ref()[OWNER_BYTES..NAME_BYTES]);
    space.key(KeyHash::of(key), &id)
}

/// Returns the prefix of all receipts or marks of one key.
pub(crate) fn receipts_prefix(space: Space, hash: KeyHash, key_id: &[u8]) -> Vec<u8> {
    space.key(hash, &key_id[..OWNER_BYTES])
}

/// Returns the value of the row for an encoded receipt.
pub(super) fn value_of(receipt: &[u8]) -> &[u8] {
    &receipt[NAME_BYTES..]
}

/// Whether this is the key of a receipt or a mark. Only [`ReceiptRows`] may write such a row.
pub(crate) fn is_receipt(row: &[u8]) -> bool {
    row.len() == ROW_KEY_BYTES && [Space::Receipts as u8, Space::Marks as u8].contains(&row[0])
}

fn expiry_of(entry: &[u8]) -> LogTime {
    LogTime::from_millis(entry[1..].first_chunk().copied().map_or(0, u64::from_be_bytes))
}
