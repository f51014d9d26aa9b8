//! *Erases* what outlives a key's value: its history, its remembered replies, and the key's text in its records of
//! requests. The records stay as rows, which contain only hashes. So a repeated request still does not run again.
//!
//! A key may have millions of such rows. So an *erasure* is a row with a position, and each command of the shard
//! advances it. Commands for the key wait until the erasure has ended.

use rafted_value::LogTime;

use super::Shard;
use super::archive::Key;
use super::requests::idempotency::{KeptReply, has_expired};
use super::requests::receipt_rows::{prefix_of, value_of};
use super::requests::receipts::{PageId, Receipt, hash_name};
use crate::hash::{HashRange, KeyHash};
use crate::history::layout::{self, GARBAGE_PART, is_history, key_id_of, part_of};
use crate::keyed_value::KeyedValue;
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, after_prefix, hash_of};

/// Each command erases up to this many entries and records.
pub(super) const ERASED_PER_COMMAND: usize = 128;

/// The content of a mark up to its reply: the serial, and whether the request has failed (`sequences.rs`).
const MARK_HEAD_BYTES: usize = size_of::<u64>() + 1;

impl<K: KeyedValue> Shard<K> {
    pub(super) fn begin_erasure(&mut self, key: &str, now: LogTime) {
        self.replace_pages(key, now);
        self.replace_windows(key, now);
        self.write_row(&Self::erasure_of(key), Some(&[]), now);
    }

    pub(super) fn is_being_erased(&self, key: &str) -> bool {
        self.next_erasure().is_some() && self.garbage_rows.get(&Self::erasure_of(key)).is_some()
    }

    pub(super) fn continue_erasures(&mut self, now: LogTime, mut limit: usize) {
        while limit > 0
            && let Some((erasure, from)) = self.next_erasure()
        {
            let of_requests = |space| prefix_of(space, hash_of(&erasure), key_id_of(&erasure));
            let prefixes =
                [of_requests(Space::Receipts), of_requests(Space::Marks), Space::History.counterpart(&erasure)];
            let all =
                prefixes.iter().flat_map(|prefix| self.table.range(Ord::max(&from[..], prefix), &after_prefix(prefix)));
            let (mut history, mut records, mut next) = (Vec::new(), Vec::new(), None);
            for (row, value) in all {
                let cost = if is_history(&row) { layout::cost_of(&row, &value) } else { 1 };
                if cost > 0 && limit == 0 {
                    next = Some(row);
                    break;
                }
                limit = limit.saturating_sub(cost);
                if is_history(&row) { history.push((row, value.len())) } else { records.push(row) }
            }
            history.iter().for_each(|(row, length)| self.delete_history_row(row, *length, now));
            records.iter().for_each(|row| self.drop_reply(row, now));
            self.write_row(&erasure, next.as_deref(), now);
            limit = limit.saturating_sub(1);
        }
    }

    /// Deletes a row of a history. The rows that only its entry has needed become garbage.
    pub(super) fn delete_history_row(&mut self, row: &[u8], length: usize, now: LogTime) {
        if part_of(row) == GARBAGE_PART && self.served().is_some_and(|served| served.contains(hash_of(row))) {
            for (start, end) in RowBatch(self.table.get(row).unwrap_or_default().to_vec()).iter() {
                self.add_garbage(start, end.unwrap_or_default(), now);
            }
        }
        self.histories.delete(&mut self.table, row, length);
        self.mark_history_changed(row, 0, now);
    }

    pub(super) fn mark_history_changed(&mut self, row: &[u8], weight: u32, now: LogTime) {
        match self.is_copying(hash_of(row)) {
            true if part_of(row) == 0 => self.add_to_backlog(row, weight as usize, now),
            true => drop(self.changed.rows.insert(row.into())),
            false => {}
        }
    }

    fn erasure_of(key: &str) -> Vec<u8> {
        Space::Erasures.counterpart(&layout::prefix((K::EXTENSION.history_group)(key).unwrap_or_default(), key))
    }

    fn drop_reply(&mut self, row: &[u8], now: LogTime) {
        let slot = self.receipts.find(&self.table, row.to_vec());
        let next = slot.live(now).map(without_reply);
        self.write_receipt(slot, next.as_deref().map(value_of), now);
    }

    /// Turns the receipts from before an upgrade into rows.
    fn replace_pages(&mut self, key: &str, now: LogTime) {
        let (hash, first) = (KeyHash::of(key), PageId::new(Key::new(key), 0));
        let Some(range) = HashRange::new(hash, hash) else { return };
        let pages = self.cells.receipt_pages(range, Some(&first)).take_while(|(id, _)| id.key.as_str() == key);
        for page in Vec::from_iter(pages.map(|(_, page)| page.clone())) {
            for receipt in Receipt::all(&page) {
                self.cells.remove_receipt(key, receipt.name());
                if !has_expired(receipt.time(), now) {
                    self.mark_page_changed(hash, key, Some(receipt.name()));
                    let slot = self.slot(Space::Receipts, key, receipt.name());
                    self.write_receipt(slot, Some(value_of(&without_reply(receipt))), now);
                }
            }
        }
    }

    /// Replaces each client's window with a row that has its highest serial (`Slot::erased_up_to`).
    fn replace_windows(&mut self, key: &str, now: LogTime) {
        self.wake_clients(KeyHash::of(key), key);
        let Some(clients) = self.cells.clients_of(key).cloned() else { return };
        self.cells.remove_clients(&Key::new(key));
        for window in clients.windows_from("").iter().filter(|window| !has_expired(window.used, now)) {
            let highest = window.requests().map(|(serial, ..)| serial).max().unwrap_or(0);
            let slot = self.slot(Space::Receipts, key, hash_name(&window.name));
            let time = slot.live(now).map_or(window.used, |earlier| earlier.time().max(window.used));
            self.write_receipt(slot, Some(value_of(&Receipt::encode_mark(0, [highest, 0], time, &[]))), now);
        }
    }
}

fn without_reply(receipt: Receipt<'_>) -> Vec<u8> {
    if !receipt.is_mark() {
        return Receipt::encode(0, receipt.fingerprint(), receipt.time(), &KeptReply::Gone);
    }
    let (epoch, content) = receipt.mark();
    Receipt::encode_mark(0, epoch, receipt.time(), &content[..content.len().min(MARK_HEAD_BYTES)])
}
