//! Finds out whether a named request has run. Changes nothing.
//!
//! A value type may declare that a client is not *numbered* (`RequestRules::is_numbered`). Its requests have receipts from
//! forms 7 on, and were in a window before. Senders with both forms may repeat one request, so each checks both places.

use std::time::Duration;

use rafted_value::{LogTime, Table, Wire};

use super::id::{Named, RequestId};
use super::idempotency::{KeptReply, Verdict};
use super::named_requests::{NamedRequests, Rules};
use super::receipt_rows::{ReceiptRows, Slot, row_of};
use super::receipts::hash_name;
use super::retention::{KEPT_FOR, Retention};
use super::sequences::Mark;
use super::window_rows;
use crate::keyed_value::KeyedValue;
use crate::rows::layout::Space;
use crate::shard::message::{Refused, Remembered, ShardReply};

/// The records of one key.
pub(crate) struct KeyRequests<'a> {
    key: &'a str,
    in_cell: Option<&'a NamedRequests>,
    rows: &'a ReceiptRows,
    table: &'a Table,
}

/// A request that may run. It must be recorded in the same command.
pub(crate) struct Admitted {
    pub(super) named: Named,
    pub(super) rules: Rules,
    /// The row of the request's name, unless the client's whole window is in the cell.
    pub(super) slot: Option<Slot>,
}

impl<'a> KeyRequests<'a> {
    /// `in_cell` are the records in the key's cell, if it has one. They must include the key's parked clients.
    pub(crate) fn of(
        key: &'a str,
        in_cell: Option<&'a NamedRequests>,
        rows: &'a ReceiptRows,
        table: &'a Table,
    ) -> Self {
        Self { key, in_cell, rows, table }
    }

    /// If the request must not run, returns its reply as the error. A record under the name `other` counts, too,
    /// unless it belongs to a request with another fingerprint.
    pub(crate) fn admit<K: KeyedValue>(
        &self,
        (named, other): (Named, Option<Named>),
        rules: Rules,
        now: LogTime,
    ) -> Result<Admitted, ShardReply<K::Reply>> {
        self.verdict((named, other), rules, now).map_err(|verdict| match verdict {
            Verdict::Ran(kept) => kept.repeat::<K>(),
            Verdict::Refused(refused) => ShardReply::Refused(refused),
            Verdict::Run => unreachable!("such a request is admitted"),
        })
    }

    /// Like [`Self::admit`], but leaves a kept reply encoded.
    pub(crate) fn verdict(
        &self,
        (named, other): (Named, Option<Named>),
        rules: Rules,
        now: LogTime,
    ) -> Result<Admitted, Verdict> {
        let (mut verdict, request) = self.check_all(named, rules, now);
        if let (Verdict::Run, Some(other)) = (&verdict, other) {
            verdict = match self.check_all(other, rules, now).0 {
                Verdict::Refused(Refused::IdempotencyConflict | Refused::TooManyClients) => Verdict::Run,
                verdict => verdict,
            };
        }
        if verdict == Verdict::Run { Ok(request) } else { Err(verdict) }
    }

    /// Returns the time until the key has room for a request's record, or `None` if it remembers the request.
    pub(crate) fn time_until_room(&self, id: RequestId, rules: Rules, now: LogTime) -> Option<Duration> {
        let RequestId::Named(named, ..) = id else { return Some(Duration::ZERO) };
        let (verdict, Admitted { named, .. }) = self.check_all(named, rules, now);
        match verdict {
            Verdict::Run => Some(Duration::ZERO),
            Verdict::Refused(Refused::TooManyClients) => {
                Some(self.in_cell?.time_until_room(self.key, &named, rules, now))
            }
            Verdict::Ran(_) | Verdict::Refused(_) => None,
        }
    }

    /// Returns whether a request has run. A request of a sequence counts only if it has succeeded.
    pub(crate) fn remembered<R: Wire>(&self, id: RequestId, now: LogTime) -> Remembered {
        let rules = Rules { has_rows: true, ..Rules::new(Retention::Requested(KEPT_FOR), true) };
        match id {
            RequestId::Named(named, ..) => match self.check(&named, rules, now).0 {
                Verdict::Run | Verdict::Refused(Refused::TooManyClients) => Remembered::No,
                Verdict::Ran(KeptReply::Reply { bytes, .. }) => Remembered::Reply(bytes.to_vec()),
                Verdict::Ran(_) | Verdict::Refused(_) => Remembered::WithoutReply,
            },
            RequestId::InSequence(position, sender) => {
                match Mark::find(&self.slot(Space::Marks, &sender), position, now)
                    .map(|mark| mark.repeat::<R>(position))
                {
                    None | Some(Some(ShardReply::Refused(Refused::SerialTooOld))) => Remembered::Reply(Vec::new()),
                    Some(Some(ShardReply::Refused(Refused::AlreadyDone))) => Remembered::WithoutReply,
                    Some(_) => Remembered::No,
                }
            }
            RequestId::Malformed => Remembered::No,
        }
    }

    /// Returns the row of a receipt or mark.
    pub(crate) fn slot(&self, space: Space, name: &str) -> Slot {
        self.rows.find(self.table, row_of(space, self.key, hash_name(name)))
    }

    /// Returns the verdict, and the place at which a new request must be recorded.
    fn check_all(&self, named: Named, rules: Rules, now: LogTime) -> (Verdict, Admitted) {
        let check = |named: Named| {
            let (verdict, slot) = self.check(&named, rules, now);
            (verdict, Admitted { named, rules, slot })
        };
        if named.serial == 0 || (rules.is_numbered)(&named.client) || !rules.gives_window_rows(&named) {
            return check(named);
        }
        match check(named.as_text()) {
            (Verdict::Run, alone) if rules.has_unnumbered_clients => (check(named).0, alone),
            (Verdict::Run, _) => check(named),
            known => known,
        }
    }

    fn check(&self, named: &Named, rules: Rules, now: LogTime) -> (Verdict, Option<Slot>) {
        let verdict = self.in_cell.map_or(Verdict::Run, |in_cell| in_cell.check(self.key, named, rules, now));
        let is_new = matches!(verdict, Verdict::Run | Verdict::Refused(Refused::TooManyClients));
        let may_have_row =
            rules.has_rows && (named.serial == 0 || rules.gives_window_rows(named) || self.rows.bytes() > 0);
        if !is_new || !may_have_row {
            return (verdict, None);
        }
        let slot = self.slot(Space::Receipts, &named.client);
        if let Some(head) = slot.head(now) {
            let verdict = window_rows::verdict(self.table, &slot.row, head, named, now);
            return (verdict, Some(slot));
        }
        if rules.gives_window_rows(named) {
            let verdict = match slot.live(now) {
                _ if Some(named.serial) <= slot.erased_up_to(now) => Verdict::Refused(Refused::SerialTooOld),
                Some(receipt) if named.serial == 0 => receipt.verdict(named.fingerprint),
                _ => Verdict::Run,
            };
            return (verdict, Some(slot));
        }
        let clients = self.in_cell.map(|in_cell| &in_cell.clients);
        let has_window = clients.is_some_and(|clients| clients.knows(self.key, &named.client, now));
        let lowest = || Some(clients?.get(self.key)?.windows_from(&named.client).first()?.requests().next()?.0);
        // A restore may have brought back a window whose serials are below those of an erased one.
        let needs_row = rules.always_checks_erasure || !has_window || Some(named.serial) < lowest();
        let slot = needs_row.then_some(slot);
        if let Some(highest) = slot.as_ref().and_then(|slot| slot.erased_up_to(now)) {
            return (if named.serial <= highest { Verdict::Refused(Refused::SerialTooOld) } else { verdict }, None);
        }
        match slot.as_ref().filter(|_| named.serial == 0).and_then(|slot| slot.live(now)) {
            Some(receipt) => (receipt.verdict(named.fingerprint), None),
            None => (verdict, slot.filter(|_| !has_window)),
        }
    }
}
