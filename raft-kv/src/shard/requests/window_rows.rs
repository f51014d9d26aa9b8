//! Stores a client's window (`idempotency.rs`) in the rows of receipts, which contain only hashes of names.
//!
//! The row of the client's name is the window's *head*. It has the newest receipts. When these exceed [`BLOCK_BYTES`],
//! they move to a row of their own, a *block*. That block replaces those that have left the window. So a new highest
//! serial usually reads and writes only the head. Any other serial also reads the blocks that could contain it.
//!
//! Blocks are deleted with their head. Their own expiry is never earlier, because an active client renews them once a
//! day. The head keeps a summary of each block, so the requests of a missing block are refused as too old.
//!
//! If a client says which requests it has finished (`id.rs`), their receipts are dropped, and the head's *floor* refuses
//! their late duplicates. Such a head usually has one receipt, and no blocks.
//!
//! Only a command of forms 5 creates a head. From then on, all replicas can read it, so commands in any format use it.

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::{LogTime, Table};

use super::id::Named;
use super::idempotency::{Verdict, WINDOW};
use super::receipt_rows::Slot;
use super::receipts::{MAX_MARK_BYTES, Receipt};
use super::retention::{KEPT_FOR, has_expired};
use super::window_layout::{Block, FIXED_HEAD_BYTES, Part, Window};
use crate::rows::layout::hash_of;
use crate::shard::message::Refused;

/// The maximum size of the receipts in a head or block, unless it has only one.
const BLOCK_BYTES: usize = 512;

/// A head is deleted at most this long after it has expired, so that most writes leave the index of expiries alone.
const MAX_DELAY: Duration = Duration::from_secs(600);

/// The delay of a head is also at most `1 / DELAY_SHARE` of its retention time.
const DELAY_SHARE: u64 = 4;

/// The rows that a new receipt changes in addition to the head. `None` deletes a row.
pub(super) type BlockChanges = Vec<(Block, Option<Vec<u8>>)>;

/// Decides whether a request may run. `head` is the live content of the row with the key `row`.
pub(super) fn verdict(table: &Table, row: &[u8], head: Receipt<'_>, named: &Named, now: LogTime) -> Verdict {
    if named.serial > head.mark().0[0] {
        return Verdict::Run;
    }
    let window = Window::of(Part::Head, head, now);
    match window.check(table, row, (named.serial, named.fingerprint), now) {
        Verdict::Run if Some(named.serial) <= window.floor => Verdict::Refused(Refused::SerialTooOld),
        verdict => verdict,
    }
}

/// Returns the timestamp of a head's blocks. It changes once a day, at a time that differs between keys.
pub(super) fn block_time(head: &[u8], used: LogTime) -> LogTime {
    let offset = u64::from(hash_of(head).0);
    LogTime::from_millis((used.as_millis() + offset).next_multiple_of(KEPT_FOR.as_millis() as u64) - offset)
}

pub(super) fn without_expired_replies(receipts: &[u8], now: LogTime) -> Vec<u8> {
    Receipt::all(receipts).flat_map(|receipt| without_expired_reply(receipt, now)).collect()
}

pub(super) fn serial_of(receipt: Receipt<'_>) -> u64 {
    receipt.name() as u64
}

/// Encodes a receipt whose time is that of its client. Within a window, its reply lasts for at least a day.
pub(super) fn renewed(receipt: Receipt<'_>, now: LogTime) -> Vec<u8> {
    Receipt::encode(receipt.name(), receipt.fingerprint(), receipt.time().max(now), &receipt.kept())
}

impl Window {
    /// Reads the row of a client's name. It is such a `part`, the mark of an erasure, or the receipt of the serial 0.
    pub(super) fn of(part: Part, row: Receipt<'_>, now: LogTime) -> Self {
        Self::decode(part, row).unwrap_or_else(|| {
            let floor = row.is_mark().then(|| row.mark().0[0]);
            let newest = if row.is_mark() { Vec::new() } else { renewed(row, now) };
            Self { highest: floor.unwrap_or(0), used: row.time(), floor, newest, ..Self::default() }
        })
    }

    /// Like [`verdict`], but ignores the floor.
    pub(super) fn check(&self, table: &Table, row: &[u8], (serial, fingerprint): (u64, u64), now: LogTime) -> Verdict {
        let (mut receipts, mut higher, mut is_complete) = (self.newest.clone(), 0, true);
        for block in self.blocks.iter().filter(|block| block.highest >= serial) {
            if block.lowest > serial {
                higher += usize::from(block.count);
            } else {
                is_complete &= block.load(table, row, now, &mut receipts);
            }
        }
        higher += Receipt::all(&receipts).filter(|receipt| serial_of(*receipt) > serial).count();
        let found = Receipt::all(&receipts).find(|receipt| serial_of(*receipt) == serial);
        match found {
            _ if higher >= WINDOW => Verdict::Refused(Refused::SerialTooOld),
            Some(receipt) if receipt.fingerprint() != fingerprint || !has_expired(receipt.time(), now) => {
                receipt.verdict(fingerprint)
            }
            None if is_complete => Verdict::Run,
            _ => Verdict::Refused(Refused::SerialTooOld),
        }
    }

    /// Adds the encoded receipt of a serial that [`Window::check`] has allowed.
    pub(super) fn add(&mut self, row: &[u8], serial: u64, receipt: &[u8], now: LogTime) -> BlockChanges {
        if Receipt::all(&self.newest).any(|receipt| has_expired(receipt.time(), now)) {
            self.newest = without_expired_replies(&self.newest, now);
        }
        let is_full = !self.newest.is_empty() && self.newest.len() + receipt.len() > BLOCK_BYTES;
        let changes = if is_full { self.make_block(block_time(row, self.used)) } else { Vec::new() };
        self.newest.extend_from_slice(receipt);
        self.highest = self.highest.max(serial);
        changes
    }

    /// Replaces the receipts up to this serial with the floor.
    pub(super) fn drop_up_to(&mut self, finished: u64) -> BlockChanges {
        self.floor = self.floor.max(Some(finished));
        let mut open = Vec::new();
        for receipt in Receipt::all(&self.newest).filter(|receipt| serial_of(*receipt) > finished) {
            receipt.write(&mut open);
        }
        self.newest.clear();
        self.newest.extend(open);
        self.blocks.extract_if(.., |block| block.highest <= finished).map(|block| (block, None)).collect()
    }

    /// Encodes the head that replaces the content of `slot`. If possible, the row keeps its time and its length, and
    /// thus its entry in the index of expiries.
    pub(super) fn encode_head(&self, slot: &Slot, now: LogTime) -> Vec<u8> {
        let Some(before) = slot.head(now) else { return self.encode(Part::Head, self.used) };
        if before.time() < self.used {
            let left = self.used.saturating_add(KEPT_FOR).as_millis().saturating_sub(now.as_millis());
            let delay = Duration::from_millis(left / DELAY_SHARE).min(MAX_DELAY);
            return self.encode(Part::Head, self.used.saturating_add(delay));
        }
        let mut head = self.encode(Part::Head, before.time());
        if (head.len()..head.len() + BLOCK_BYTES).contains(&slot.bytes()) {
            head.resize(slot.bytes(), 0);
        }
        head
    }

    /// Encodes the whole window for a backup. Each part can be restored alone. Only large replies need several parts.
    pub(super) fn save(mut self, table: &Table, row: &[u8], now: LogTime) -> Vec<Vec<u8>> {
        let (mut receipts, mut parts) = (std::mem::take(&mut self.newest), Vec::new());
        for block in std::mem::take(&mut self.blocks) {
            if !block.load(table, row, now, &mut receipts) {
                self.floor = self.floor.max(Some(block.highest));
            }
        }
        let sorted = BTreeMap::from_iter(Receipt::all(&receipts).map(|receipt| (receipt.name(), receipt)));
        for receipt in sorted.values().skip(sorted.len().saturating_sub(WINDOW)) {
            let receipt = without_expired_reply(*receipt, now);
            if FIXED_HEAD_BYTES + self.newest.len() + receipt.len() > MAX_MARK_BYTES {
                parts.push(self.encode(Part::Saved, self.used));
                self.newest.clear();
            }
            self.newest.extend(receipt);
        }
        parts.push(self.encode(Part::Saved, self.used));
        parts
    }

    /// Moves the newest receipts to a block, and drops each block that is below [`WINDOW`] other serials. Each higher
    /// block has at least one of those, so at most `WINDOW` earlier blocks remain.
    fn make_block(&mut self, time: LogTime) -> BlockChanges {
        let mut new = Block { id: 0, count: 0, lowest: u64::MAX, highest: 0 };
        for receipt in Receipt::all(&self.newest) {
            new.count += 1;
            (new.lowest, new.highest) = (new.lowest.min(serial_of(receipt)), new.highest.max(serial_of(receipt)));
        }
        let all = [&self.blocks[..], &[new][..]].concat();
        let above = |serial: u64| all.iter().map(|block| block.certainly_above(serial)).sum::<usize>();
        let dropped = self.blocks.extract_if(.., |block| above(block.highest) >= WINDOW);
        let mut changes: BlockChanges = dropped.map(|block| (block, None)).collect();
        new.id = match changes.pop() {
            Some((replaced, _)) => replaced.id,
            None => (1..u8::MAX).find(|id| self.blocks.iter().all(|block| block.id != *id)).unwrap_or(u8::MAX),
        };
        changes.push((new, Some(new.encode(&self.newest, time))));
        self.blocks.push(new);
        self.newest.clear();
        changes
    }
}

impl Block {
    /// Appends the block's receipts. Returns `false` if the block has expired or is missing.
    fn load(self, table: &Table, head: &[u8], now: LogTime, receipts: &mut Vec<u8>) -> bool {
        let slot = Slot::new(Vec::new(), table.get(&self.row(head)).as_deref());
        let found = slot.live(now).and_then(|row| self.receipts(row));
        receipts.extend_from_slice(found.unwrap_or_default());
        found.is_some()
    }

    /// Returns a lower bound on the number of the block's serials above this one.
    fn certainly_above(self, serial: u64) -> usize {
        if self.lowest > serial { usize::from(self.count) } else { usize::from(self.highest > serial) }
    }
}

fn without_expired_reply(receipt: Receipt<'_>, now: LogTime) -> Vec<u8> {
    let reply = if has_expired(receipt.time(), now) { receipt.kept().without_reply() } else { receipt.kept() };
    Receipt::encode(receipt.name(), receipt.fingerprint(), receipt.time(), &reply)
}
