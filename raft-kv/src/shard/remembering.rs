//! Checks, records and forgets named requests. Their records are in the cells (`named_requests.rs`), or in the table
//! (`receipt_rows.rs`). Once a shard has switched to rows, its pages of receipts are only read, until they expire.

use std::time::Duration;

use rafted_value::{Context, LogTime};

use super::archive::Key;
use super::cells::Cells;
use super::message::{Once, Refused, ShardReply};
use super::moves::ownership::Owner;
use super::requests::idempotency::{KEPT_FOR, KeptReply, MAX_KEPT_FOR, Retention, Verdict, has_expired};
use super::requests::named_requests::Rules;
use super::requests::receipt_rows::{Slot, row_of, value_of};
use super::requests::receipts::{NameHash, Receipt, hash_name};
use super::{SCHEMA_BITS, Shard, has_receipts};
use crate::forms::RECEIPT_ROWS_SINCE;
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{Space, hash_of};

/// Commands leave a row alone until it has been due for this long, so that one read of the index finds many rows.
pub(super) const DELETED_AFTER: Duration = Duration::from_secs(1);

/// A command that stores a receipt deletes up to this many expired ones, so that these do not pile up.
const DELETED_PER_RECEIPT: usize = 64;

impl<K: KeyedValue> Shard<K> {
    /// Returns the rules for a request that asks for this retention.
    pub(super) fn rules(&self, context: &Context<'_>, retention: Retention) -> Rules {
        let has_rows = self.receipts.is_in_use
            || context.written_version().is_none_or(|version| version >> SCHEMA_BITS >= RECEIPT_ROWS_SINCE);
        let rules =
            Rules::new(retention.at_most(if has_rows { MAX_KEPT_FOR } else { KEPT_FOR }), has_receipts(context));
        Rules { has_rows, ..rules }
    }

    /// Decides whether a request may run. `cells` must have the key's clients. Also returns the row of the request's
    /// name, if [`Self::record_request`] needs it.
    pub(super) fn check_request(
        &self,
        cells: &Cells<K>,
        (hash, key): (KeyHash, &str),
        once: &Once,
        (rules, now): (Rules, LogTime),
    ) -> (Verdict, Option<Slot>) {
        let verdict = cells.check(hash, key, once, rules, now);
        let is_new = matches!(verdict, Verdict::Run | Verdict::Refused(Refused::TooManyClients));
        let may_have_row = rules.has_rows && (once.serial == 0 || self.receipts.bytes() > 0);
        if !is_new || !may_have_row {
            return (verdict, None);
        }
        let has_window = cells.knows(hash, key, &once.client, now);
        let lowest = || Some(cells.clients_of(key)?.windows_from(&once.client).first()?.requests().next()?.0);
        let is_outside_window = !has_window || Some(once.serial) < lowest();
        let slot = is_outside_window.then(|| self.slot(Space::Receipts, key, hash_name(&once.client)));
        if let Some(highest) = slot.as_ref().and_then(|slot| slot.erased_up_to(now)) {
            return (if once.serial <= highest { Verdict::Refused(Refused::SerialTooOld) } else { verdict }, None);
        }
        match slot.as_ref().filter(|_| once.serial == 0).and_then(|slot| slot.live(now)) {
            Some(receipt) => (receipt.verdict(once.fingerprint), None),
            None => (verdict, slot.filter(|_| !has_window)),
        }
    }

    /// Records a request that [`Self::check_request`] has allowed in the same command.
    pub(super) fn record_request(
        &mut self,
        (hash, key): (KeyHash, &str),
        (once, slot): (Once, Option<Slot>),
        reply: KeptReply,
        (rules, now): (Rules, LogTime),
    ) {
        if let Some(slot) = slot {
            if rules.gives_receipt(&once) {
                let receipt = Receipt::encode(0, once.fingerprint, rules.retention.timestamp(now), &reply);
                return self.write_receipt(slot, Some(value_of(&receipt)), now);
            }
            if let Some(first) = slot.live(now) {
                self.add_to_window((hash, key), (&once.client, 0), first, now);
            }
        }
        let receipt = self.cells.record(hash, key, once, reply, rules, now);
        self.mark_page_changed(hash, key, receipt);
    }

    /// Adds a receipt to a client's window, unless the window has this serial. The key's clients must be awake.
    pub(super) fn add_to_window(
        &mut self,
        (hash, key): (KeyHash, &str),
        (client, serial): (&str, u64),
        receipt: Receipt<'_>,
        now: LogTime,
    ) {
        let once = Once { client: client.to_owned(), serial, fingerprint: receipt.fingerprint() };
        self.cells.record(
            hash,
            key,
            once,
            receipt.kept(),
            Rules::new(Retention::left_of(receipt.time(), now), false),
            now,
        );
    }

    pub(super) fn slot(&self, space: Space, key: &str, name: NameHash) -> Slot {
        self.receipts.find(&self.table, row_of(space, key, name))
    }

    /// Writes the row of a receipt or mark. This makes all other slots outdated.
    pub(super) fn write_receipt(&mut self, slot: Slot, value: Option<&[u8]>, now: LogTime) {
        // A mark is rewritten often, but counts only once toward the backlog of a move.
        if self.is_copying(hash_of(&slot.row)) && !self.changed.rows.contains(&slot.row[..]) {
            self.mark_row_changed(&slot.row, value, now);
        }
        self.receipts.write(&mut self.table, slot, value);
        if self.receipts.is_overdue(DELETED_AFTER, now) {
            self.receipts.delete_expired(&mut self.table, now, DELETED_PER_RECEIPT);
        }
    }

    /// Makes the key forget the named requests of `client`. The client must not send these requests again, because they
    /// would run a second time. Does nothing unless the log time is later than `after`.
    pub(super) fn forget_client(
        &mut self,
        context: &Context<'_>,
        key: &str,
        client: &str,
        after: u64,
    ) -> ShardReply<K::Reply> {
        let (hash, name, now) = (KeyHash::of(key), hash_name(client), context.log_time());
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardReply::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        if now.as_millis() <= after {
            return ShardReply::Forgot(false);
        }
        self.wake_clients(hash, key);
        // If cells differ between replicas, only some replicas may still have an expired record.
        let counts_expired = !self.receipts.is_in_use;
        let has_window =
            (counts_expired || self.cells.knows(hash, key, client, now)) && self.cells.forget_client(hash, key, client);
        if has_window {
            self.mark_changed(hash, key);
        }
        let is_in_page =
            self.cells.receipt_of(key, name).is_some_and(|receipt| counts_expired || !has_expired(receipt.time(), now));
        if is_in_page {
            self.cells.remove_receipt(key, name);
            self.mark_page_changed(hash, key, Some(name));
        }
        let slot = self.slot(Space::Receipts, key, name);
        let has_row = slot.live(now).is_some();
        if has_row {
            self.write_receipt(slot, None, now);
        }
        ShardReply::Forgot(has_window || is_in_page || has_row)
    }

    /// Like `mark_changed`, but for one receipt in a page of the key (`receipts.rs`).
    pub(super) fn mark_page_changed(&mut self, hash: KeyHash, key: &str, receipt: Option<NameHash>) {
        if let Some(name) = receipt
            && self.is_copying(hash)
        {
            self.changed.receipts.insert((Key::new(key), name));
        }
    }
}

#[cfg(test)]
mod tests;
