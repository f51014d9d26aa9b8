//! Decides where a shard stores the record of a named request. A caller can give a request a name, so that the request
//! runs only once. For each key, the shard records which named requests have run. (The manual calls such a name an
//! "idempotency key". In this file, *key* always means a key of the key-value store.)
//!
//! A client can give its requests numbers, called *serials*. Such a client gets a *window*, which holds the records of
//! its latest requests (`idempotency.rs`). A request without a number gets a compact record of its own, called a
//! *receipt* (`receipts.rs`).
//!
//! A request without a number is sent with the serial 0. The shard cannot tell it from the first request of a client
//! whose serials begin at 0. So that first request gets a receipt, too. When the client sends its second request, the
//! receipt becomes the first record of the client's window.

use std::time::Duration;

use rafted_value::LogTime;

use super::id::{Named, PROGRAM};
use super::idempotency::{Clients, KeptReply, Verdict};
use super::receipts::{MAX_REQUEST_NAMES_PER_KEY, NameHash, Receipt, Receipts, hash_name};
use super::retention::{KEPT_FOR, Retention, has_expired};
use crate::shard::message::Refused;

/// The named requests that have run on the keys of one cell. A *cell* holds those keys of a shard whose hashes are in
/// one range (`cells.rs`).
#[derive(Debug, Clone, Default)]
pub(crate) struct NamedRequests {
    pub(crate) clients: Clients,
    pub(crate) receipts: Receipts,
}

/// The rules for remembering one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(super) retention: Retention,
    /// The maximum number of receipts per key. It is 0 if the request's log entry is in an older format, which does not
    /// support receipts.
    pub(super) max_receipts: usize,
    /// Whether new receipts are rows (`receipt_rows.rs`). Their number then has no limit.
    pub(super) has_rows: bool,
    /// Whether a serial within a client's window is compared with the one that an erasure has kept, too.
    pub(super) always_checks_erasure: bool,
    /// Whether new windows are rows (`window_rows.rs`).
    pub(super) has_window_rows: bool,
    /// Whether such a window drops the receipts up to [`Named::finished_up_to`].
    pub(super) drops_finished: bool,
    /// The value type's `RequestRules::is_numbered`.
    pub(super) is_numbered: fn(&str) -> bool,
    /// Whether a new request of a client that is not numbered gets a receipt, instead of a place in a window.
    pub(super) has_unnumbered_clients: bool,
}

impl Rules {
    pub(crate) fn new(retention: Retention, has_receipts: bool) -> Self {
        let has_receipts = has_receipts && retention != Retention::FirstRelease;
        let max_receipts = if has_receipts { MAX_REQUEST_NAMES_PER_KEY } else { 0 };
        Self {
            retention,
            max_receipts,
            has_rows: false,
            always_checks_erasure: true,
            has_window_rows: true,
            drops_finished: true,
            is_numbered: |_| true,
            has_unnumbered_clients: true,
        }
    }

    /// Whether the client's window belongs in rows. As with receipts, the clients of earlier protocols stay in cells.
    pub(crate) fn gives_window_rows(self, named: &Named) -> bool {
        self.has_window_rows && self.max_receipts > 0 && !named.client.starts_with(PROGRAM)
    }

    pub(crate) fn gives_receipt(self, named: &Named) -> bool {
        self.max_receipts > 0 && named.serial == 0 && !named.client.starts_with(PROGRAM)
    }
}

impl NamedRequests {
    /// Decides whether a request may run at `now`, a time on the shard's replicated clock. Changes nothing.
    pub(crate) fn check(&self, key: &str, named: &Named, rules: Rules, now: LogTime) -> Verdict {
        if named.serial == 0 && !self.clients.knows(key, &named.client, now) {
            match self.receipt(key, &named.client, now) {
                Some(receipt) => return receipt.verdict(named.fingerprint),
                None if !rules.gives_receipt(named) => {}
                None if rules.has_rows || self.receipts_full_for(key, rules, now).is_zero() => return Verdict::Run,
                None => return Verdict::Refused(Refused::TooManyClients),
            }
        }
        self.clients.check(key, named, rules.retention, now)
    }

    /// Records a request that [`NamedRequests::check`] has allowed at the same `now`. If the request gets a receipt,
    /// returns the hash of its name.
    pub(crate) fn record(
        &mut self,
        key: &str,
        named: Named,
        reply: KeptReply,
        rules: Rules,
        now: LogTime,
    ) -> Option<NameHash> {
        let gets_receipt = rules.gives_receipt(&named);
        if (gets_receipt || !self.receipts.is_empty()) && !self.clients.knows(key, &named.client, now) {
            if gets_receipt {
                let name = hash_name(&named.client);
                let bytes = Receipt::encode(name, named.fingerprint, rules.retention.timestamp(now), &reply);
                self.receipts.replace(key, name, Receipt::all(&bytes).next(), now);
                return Some(name);
            }
            if let Some(first) = self.receipt(key, &named.client, now) {
                let (first, kept, left) = first.in_window(&named.client, 0, now);
                self.clients.record(key, first, kept, left, now);
            }
        }
        self.clients.record(key, named, reply, rules.retention, now);
        None
    }

    /// Returns the time until `key` has room for the record of this request. Call this after `check` has refused the
    /// request with `TooManyClients`.
    pub(crate) fn time_until_room(&self, key: &str, named: &Named, rules: Rules, now: LogTime) -> Duration {
        match rules.gives_receipt(named) {
            true => self.receipts_full_for(key, rules, now),
            false => {
                self.clients.next_idle_since(key, &named.client, now).map_or(Duration::ZERO, |since| until(since, now))
            }
        }
    }

    /// Removes a limited number of expired records: the expired windows of one key, and the expired receipts of one
    /// page. A *page* is a small array of one key's receipts.
    pub(crate) fn forget_idle(&mut self, now: LogTime) {
        self.clients.forget_idle(now, 1);
        self.receipts.forget_expired(now);
    }

    /// Returns the timestamp of the record that expires first. A record expires a day after its timestamp.
    pub(crate) fn idle_since(&self) -> Option<LogTime> {
        self.receipts.idle_since().into_iter().chain(self.clients.idle_since()).min()
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.clients.memory_bytes() + self.receipts.memory_bytes()
    }

    fn receipt(&self, key: &str, client: &str, now: LogTime) -> Option<Receipt<'_>> {
        let found = (self.receipts.count(key) > 0).then(|| self.receipts.find(key, hash_name(client)))?;
        found.filter(|receipt| !has_expired(receipt.time(), now))
    }

    /// Returns the time until a key has room for another receipt; zero if it has room now.
    fn receipts_full_for(&self, key: &str, rules: Rules, now: LogTime) -> Duration {
        let is_full = self.receipts.count(key) >= rules.max_receipts;
        is_full.then(|| self.receipts.idle_since_of(key)).flatten().map_or(Duration::ZERO, |since| until(since, now))
    }
}

/// Returns the time from `now` until a record with the timestamp `since` has expired.
fn until(since: LogTime, now: LogTime) -> Duration {
    Duration::from_millis(since.saturating_add(KEPT_FOR).as_millis().saturating_add(1).saturating_sub(now.as_millis()))
}

#[cfg(test)]
mod tests;
