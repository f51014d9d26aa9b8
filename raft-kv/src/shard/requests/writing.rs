//! Adds, forgets, erases and restores the records of named requests.

use rafted_value::{LogTime, Table};

use super::checking::Admitted;
use super::idempotency::{ClientWindow, KeptReply, KeyClients, Verdict};
use super::named_requests::{NamedRequests, Rules};
use super::receipt_rows::{ReceiptRows, Slot, is_receipt, row_of, value_of};
use super::receipts::{NameHash, PageId, Receipt, hash_name};
use super::retention::has_expired;
use super::saved_requests::window_of;
use super::sequences::Mark;
use super::window_layout::{Part, Window, parents_of, timestamp};
use super::window_rows::{BlockChanges, block_time, renewed, serial_of, without_expired_replies};
use crate::hash::KeyHash;
use crate::history::time_of_version;
use crate::rows::layout::{Space, hash_of};
use crate::shard::archive::Key;
use crate::shard::moves::Tracker;
use crate::shard::time_index::DELETED_AFTER;

/// A command that stores a receipt deletes up to this many expired ones, so that these do not pile up.
const DELETED_PER_RECEIPT: usize = 64;

/// The records in a shard's cells, without the values beside them.
pub(crate) trait RequestCells {
    fn requests(&self, hash: KeyHash) -> Option<&NamedRequests>;
    fn change_requests<T>(&mut self, hash: KeyHash, change: impl FnOnce(&mut NamedRequests) -> T) -> T;
}

/// Changes the records in one command. The caller must first wake the clients of the key (`parking.rs`).
pub(crate) struct RequestWriter<'a, C> {
    rows: &'a mut ReceiptRows,
    table: &'a mut Table,
    cells: &'a mut C,
    tracker: Tracker<'a>,
}

impl<'a, C: RequestCells> RequestWriter<'a, C> {
    pub(crate) fn new(rows: &'a mut ReceiptRows, table: &'a mut Table, cells: &'a mut C, tracker: Tracker<'a>) -> Self {
        Self { rows, table, cells, tracker }
    }

    pub(crate) fn record(&mut self, hash: KeyHash, key: &str, request: Admitted, reply: KeptReply) {
        let (Admitted { named, rules, slot }, now) = (request, self.tracker.now);
        if let Some(slot) = slot {
            let is_in_cell = self.cells.requests(hash).is_some_and(|cell| cell.clients.knows(key, &named.client, now));
            if slot.head(now).is_some() || (rules.gives_window_rows(&named) && (named.serial > 0 || is_in_cell)) {
                let (mut window, time) = (self.open_window(&slot), rules.retention.timestamp(now));
                if is_in_cell && let Some(earlier) = self.take_window(hash, key, &named.client) {
                    self.join(&slot, &mut window, &earlier);
                }
                if let Some(finished) = named.finished_up_to().filter(|_| rules.drops_finished) {
                    self.write_blocks(&slot, window.drop_up_to(finished));
                }
                (window.used, window.parents) = (window.used.max(time), parents_of(key));
                let receipt = Receipt::encode(named.serial.into(), named.fingerprint, time.max(now), &reply);
                self.add_receipt(&slot, &mut window, named.serial, &receipt);
                return self.write_head(slot, &window);
            } else if rules.gives_receipt(&named) {
                let receipt = Receipt::encode(0, named.fingerprint, rules.retention.timestamp(now), &reply);
                return self.write(slot, Some(value_of(&receipt)));
            } else if let Some(first) = slot.live(now) {
                self.add_to_window(hash, key, (&named.client, 0), first);
            }
        }
        if let Some(name) = self.cells.change_requests(hash, |in_cell| in_cell.record(key, named, reply, rules, now)) {
            self.tracker.mark_receipt(hash, key, name);
        }
    }

    pub(crate) fn write_mark(&mut self, slot: Slot, mark: &Mark) {
        self.write(slot, Some(value_of(&mark.encode(self.tracker.now))));
    }

    /// Makes the key forget the requests of `client`. Returns whether it had any.
    pub(crate) fn forget(&mut self, hash: KeyHash, key: &str, client: &str) -> bool {
        let (name, now) = (hash_name(client), self.tracker.now);
        // If cells differ between replicas, only some replicas may still have an expired record.
        let counts_expired = !self.rows.is_in_use();
        let is_known = self.cells.requests(hash).is_some_and(|in_cell| in_cell.clients.knows(key, client, now));
        let has_window = (counts_expired || is_known)
            && self.cells.change_requests(hash, |in_cell| in_cell.clients.forget(key, client));
        if has_window {
            self.tracker.mark_key(hash, key);
        }
        let in_page = self.cells.requests(hash).and_then(|in_cell| in_cell.receipts.find(key, name));
        let is_in_page = in_page.is_some_and(|receipt| counts_expired || !has_expired(receipt.time(), now));
        if is_in_page {
            self.cells.change_requests(hash, |in_cell| in_cell.receipts.replace(key, name, None, LogTime::default()));
            self.tracker.mark_receipt(hash, key, name);
        }
        let slot = self.receipt_slot(key, name);
        let has_row = slot.live(now).is_some();
        if has_row {
            self.write(slot, None);
        }
        has_window || is_in_page || has_row
    }

    /// Adds an entry of a backup (`saved_requests.rs`). Existing records stay as they are. But with `joins`, windows
    /// are joined in rows, and the serial that an erasure has kept replaces a lower one.
    pub(crate) fn restore(&mut self, entry: &[u8], value: &[u8], joins: bool) {
        let (hash, now) = (hash_of(entry), self.tracker.now);
        if joins && let Some((client, key)) = window_of(entry) {
            let used = Receipt::all(value).map(Receipt::time).max();
            let Some(used) = used.filter(|used| !has_expired(*used, now)) else { return };
            let newest = Receipt::all(value).flat_map(|receipt| renewed(receipt, now)).collect();
            let saved = Window { used, parents: parents_of(key), newest, ..Window::default() };
            self.write_joined(self.receipt_slot(key, hash_name(client)), &saved);
            self.tracker.mark_key(hash, key);
        } else if let Some((client, key)) = window_of(entry) {
            for receipt in Receipt::all(value).filter(|receipt| !has_expired(receipt.time(), now)) {
                self.add_to_window(hash, key, (client, receipt.name() as u64), receipt);
            }
            self.tracker.mark_key(hash, key);
        } else if is_receipt(entry)
            && let saved = Slot::new(Vec::new(), Some(value))
            && let Some(receipt) = saved.live(now)
        {
            let slot = self.rows.find(self.table, entry.to_vec());
            let is_higher = |serial: &u64| joins && Some(*serial) > slot.erased_up_to(now);
            if slot.head(now).is_some() || (joins && Part::Saved.matches(receipt)) {
                self.write_joined(slot, &Window::of(Part::Saved, receipt, now));
            } else if slot.live(now).is_none() {
                self.write(slot, Some(value));
            } else if let Some(highest) = saved.erased_up_to(now).filter(is_higher) {
                self.write_erased(slot, highest, receipt.time());
            }
        }
    }

    /// For an erasure: turns the key's receipts from before an upgrade into rows without replies.
    pub(crate) fn replace_pages(&mut self, hash: KeyHash, key: &str) {
        let Some(in_cell) = self.cells.requests(hash) else { return };
        let pages = in_cell.receipts.pages(Some(&PageId::new(Key::new(key), 0)));
        for page in Vec::from_iter(pages.take_while(|(id, _)| id.key.as_str() == key).map(|(_, page)| page.clone())) {
            for receipt in Receipt::all(&page) {
                let name = receipt.name();
                self.cells
                    .change_requests(hash, |in_cell| in_cell.receipts.replace(key, name, None, LogTime::default()));
                if !has_expired(receipt.time(), self.tracker.now) {
                    self.tracker.mark_receipt(hash, key, name);
                    let (slot, next) = (self.receipt_slot(key, name), receipt.without_reply());
                    match slot.head(self.tracker.now).map(|head| head.mark().0[0]) {
                        Some(highest) => self.write_erased(slot, highest, receipt.time()),
                        None => self.write(slot, Some(value_of(&next))),
                    }
                }
            }
        }
    }

    /// For an erasure: replaces each client's window with a row that has its highest serial (`Slot::erased_up_to`).
    /// With `keeps_highest`, the higher serial of an earlier erasure stays.
    pub(crate) fn replace_windows(&mut self, hash: KeyHash, key: &str, keeps_highest: bool) {
        let (clients, now) = (self.take_clients(hash, key), self.tracker.now);
        for window in clients.windows_from("").iter().filter(|window| !has_expired(window.used, now)) {
            let slot = self.receipt_slot(key, hash_name(&window.name));
            let earlier = slot.erased_up_to(now).filter(|_| keeps_highest || slot.head(now).is_some());
            let highest = window.requests().map(|(serial, ..)| serial).chain(earlier).max().unwrap_or(0);
            self.write_erased(slot, highest, window.used);
        }
    }

    /// Turns the key's windows into rows, which do not contain its text (`window_rows.rs`).
    pub(crate) fn move_windows_to_rows(&mut self, hash: KeyHash, key: &str) {
        let (clients, now) = (self.take_clients(hash, key), self.tracker.now);
        for window in clients.windows_from("").iter().filter(|window| !has_expired(window.used, now)) {
            self.write_joined(self.receipt_slot(key, hash_name(&window.name)), &from_cell(key, window));
        }
    }

    fn take_clients(&mut self, hash: KeyHash, key: &str) -> KeyClients {
        if self.cells.requests(hash).is_none_or(|in_cell| in_cell.clients.get(key).is_none()) {
            return KeyClients::default();
        }
        self.cells.change_requests(hash, |in_cell| in_cell.clients.take(&Key::new(key)))
    }

    /// Removes the window of a client that the key's cell knows.
    fn take_window(&mut self, hash: KeyHash, key: &str, client: &str) -> Option<Window> {
        let window = from_cell(key, self.cells.requests(hash)?.clients.get(key)?.windows_from(client).first()?);
        self.cells.change_requests(hash, |in_cell| in_cell.clients.forget(key, client));
        self.tracker.mark_key(hash, key);
        Some(window)
    }

    /// Returns the window that continues the row of a client's name. The caller must then write its head.
    fn open_window(&mut self, slot: &Slot) -> Window {
        if let Some(row) = slot.live(self.tracker.now) {
            return Window::of(Part::Head, row, self.tracker.now);
        }
        self.delete_blocks(slot);
        Window::default()
    }

    /// Makes `window` also recognize the requests of `other`, which has no blocks.
    fn join(&mut self, head: &Slot, window: &mut Window, other: &Window) {
        (window.used, window.floor) = (window.used.max(other.used), window.floor.max(other.floor));
        (window.highest, window.parents) = (window.highest.max(other.highest), window.parents.max(other.parents));
        for receipt in Receipt::all(&other.newest) {
            let serial = serial_of(receipt);
            if window.check(self.table, &head.row, (serial, receipt.fingerprint()), self.tracker.now) == Verdict::Run {
                let mut bytes = Vec::new();
                receipt.write(&mut bytes);
                self.add_receipt(head, window, serial, &bytes);
            }
        }
    }

    fn write_joined(&mut self, slot: Slot, other: &Window) {
        let mut window = self.open_window(&slot);
        self.join(&slot, &mut window, other);
        self.write_head(slot, &window);
    }

    fn add_receipt(&mut self, head: &Slot, window: &mut Window, serial: u64, receipt: &[u8]) {
        self.write_blocks(head, window.add(&head.row, serial, receipt, self.tracker.now));
    }

    fn write_blocks(&mut self, head: &Slot, changes: BlockChanges) {
        for (block, next) in changes {
            let slot = self.rows.find(self.table, block.row(&head.row));
            self.put(slot, next.as_deref().map(value_of));
        }
    }

    fn write_head(&mut self, slot: Slot, window: &Window) {
        self.renew_blocks(&slot, window);
        let head = window.encode_head(&slot, self.tracker.now);
        self.put(slot, Some(value_of(&head)));
        self.delete_overdue();
    }

    /// Makes the blocks last at least as long as the window, and drops their expired replies.
    fn renew_blocks(&mut self, head: &Slot, window: &Window) {
        let (time, now) = (block_time(&head.row, window.used), self.tracker.now);
        if head.head(now).is_some_and(|before| block_time(&head.row, timestamp(before)) == time) {
            return;
        }
        for block in &window.blocks {
            let slot = self.rows.find(self.table, block.row(&head.row));
            if let Some(receipts) = slot.live(now).filter(|row| row.time() < time).and_then(|row| block.receipts(row)) {
                let next = block.encode(&without_expired_replies(receipts, now), time);
                self.put(slot, Some(value_of(&next)));
            }
        }
    }

    fn delete_blocks(&mut self, head: &Slot) {
        for block in self.rows.blocks_of(self.table, head) {
            self.put(block, None);
        }
    }

    /// Writes the highest serial of an erased window. The row lasts at least as long as before.
    fn write_erased(&mut self, slot: Slot, highest: u64, time: LogTime) {
        let time = slot.live(self.tracker.now).map_or(time, |earlier| timestamp(earlier).max(time));
        self.write(slot, Some(value_of(&Receipt::encode_mark(0, [highest, 0], time, &[]))));
    }

    /// For an erasure: removes the reply from the row of a receipt or mark. A window keeps only its highest serial.
    pub(crate) fn drop_reply(&mut self, row: &[u8]) {
        let slot = self.rows.find(self.table, row.to_vec());
        if let Some(highest) = slot.head(self.tracker.now).map(|head| head.mark().0[0]) {
            return self.write_erased(slot, highest, LogTime::default());
        }
        let next = slot.live(self.tracker.now).filter(|row| !Part::Block.matches(*row)).map(Receipt::without_reply);
        self.write(slot, next.as_deref().map(value_of));
    }

    /// Deletes a row if it is the receipt of a request that ran after `time`. A receipt without a version has only its
    /// timestamp, which a long retention moves ahead. So the caller must add the older receipts again.
    pub(crate) fn delete_if_after(&mut self, row: &[u8], time: LogTime) {
        let slot = self.rows.find(self.table, row.to_vec());
        let ran_at = |receipt: Receipt<'_>| match receipt.kept() {
            KeptReply::Reply { version: Some(version), .. } => time_of_version(version),
            _ => receipt.time(),
        };
        if slot.live(self.tracker.now).is_some_and(|receipt| !receipt.is_mark() && ran_at(receipt) > time) {
            self.put(slot, None);
        }
    }

    /// Like [`Self::drop_reply`], but a window keeps its receipts. Its blocks change together with its head.
    /// With `keeps_outcomes`, failed preconditions stay, too.
    pub(crate) fn drop_only_replies(&mut self, row: &[u8], keeps_outcomes: bool) {
        let (slot, now) = (self.rows.find(self.table, row.to_vec()), self.tracker.now);
        let strip = |receipt: Receipt<'_>| match keeps_outcomes {
            true => receipt.with_outcome_only(),
            false => receipt.without_reply(),
        };
        let Some(head) = slot.head(now) else {
            if !slot.live(now).is_some_and(|row| Part::Block.matches(row)) {
                let next = slot.live(now).map(strip);
                self.write(slot, next.as_deref().map(value_of));
            }
            return;
        };
        let stripped = |receipts: &[u8]| Vec::from_iter(Receipt::all(receipts).flat_map(strip));
        let mut window = Window::of(Part::Head, head, now);
        for block in &window.blocks {
            let slot = self.rows.find(self.table, block.row(row));
            let next = slot.live(now).and_then(|row| Some(block.encode(&stripped(block.receipts(row)?), row.time())));
            self.put(slot, next.as_deref().map(value_of));
        }
        window.newest = stripped(&window.newest);
        let next = window.encode(Part::Head, head.time());
        self.put(slot, Some(value_of(&next)));
    }

    /// Adds a receipt to a client's window in the cell, unless the window has this serial.
    fn add_to_window(&mut self, hash: KeyHash, key: &str, (client, serial): (&str, u64), receipt: Receipt<'_>) {
        let now = self.tracker.now;
        let (named, reply, left) = receipt.in_window(client, serial, now);
        self.cells.change_requests(hash, |in_cell| in_cell.record(key, named, reply, Rules::new(left, false), now));
    }

    fn receipt_slot(&self, key: &str, name: NameHash) -> Slot {
        self.rows.find(self.table, row_of(Space::Receipts, key, name))
    }

    /// Replaces a row, and deletes its blocks if it was a head. This makes all other slots outdated.
    fn write(&mut self, slot: Slot, value: Option<&[u8]>) {
        self.delete_blocks(&slot);
        self.put(slot, value);
        self.delete_overdue();
    }

    /// Writes only this row, so other slots stay valid.
    fn put(&mut self, slot: Slot, value: Option<&[u8]>) {
        // A mark is rewritten often, but counts only once toward the backlog of a move.
        if !self.tracker.is_marked(&slot.row) {
            self.tracker.mark_row(&slot.row, Some(value.map_or(0, <[u8]>::len)));
        }
        self.rows.write(self.table, slot, value);
    }

    fn delete_overdue(&mut self) {
        if self.rows.is_overdue(DELETED_AFTER, self.tracker.now) {
            let own = self.tracker.ownership().own_range();
            self.rows.delete_expired(self.table, own, self.tracker.now, DELETED_PER_RECEIPT);
        }
    }
}

/// Returns the receipts of a window in a cell, for [`RequestWriter::join`].
fn from_cell(key: &str, window: &ClientWindow) -> Window {
    let records = window.requests().zip(window.times());
    let newest = records
        .flat_map(|((serial, fingerprint, reply), time)| Receipt::encode(serial.into(), fingerprint, time, reply));
    Window { used: window.used, parents: parents_of(key), newest: newest.collect(), ..Window::default() }
}
