//! The ledger stores the limit of each quota, and counts the quota's used and reserved slots. A slot is one unit of the
//! limit: a limit of 10 provides 10 slots. The ledger is a plain value without a clock, so it can be part of a
//! replicated state machine.
//!
//! A *holder*, such as a shard or a process, reserves slots and then uses them without asking the ledger again. Later,
//! it sends a *report* with its usage and the current time on its clock. Unless a limit was lowered, this invariant
//! holds:
//!
//! ```text
//!   limit >= used + reserved      used       the sum of the holders' latest reports
//!                                 reserved   slots that may have been used since these reports, or may still be used
//! ```
//!
//! This is the life of a reservation. To *recall* it is to ask its holder to release the slots that it does not need.
//!
//! ```text
//!   grant --> open --recall--> open, recalled --release--> reduced to the used slots
//!              |                    |                               |
//!              +--------------------+-- report after `use_by`, or all slots reported as used --> removed
//! ```
//!
//! A reservation expires at `use_by`, which is a time on its holder's clock. The ledger removes an expired reservation
//! only when *its holder* sends a report with a time after `use_by`. The holder takes no slots after `use_by`, so such
//! a report counts every slot that it took from the reservation. A timeout in the ledger would not be enough, because
//! the ledger would not know how many slots were used.
//!
//! Lowering a limit does not revoke any slots. The ledger just refuses new grants until the sum of used and reserved
//! slots is below the new limit.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use crate::{
    error::{GrantError, LedgerError},
    reservation::{Grant, Incarnation, Recall, Report, Reservation, ReservationId},
};

/// A grant gets at most `ceil(free / RESERVATION_SHARE)` slots, where `free` is the number of free slots. This leaves
/// slots for other holders.
pub const RESERVATION_SHARE: u64 = 8;

/// A ledger of quotas, each with a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Ledger {
    quotas: BTreeMap<String, Account>,
    /// The last id that was assigned. Reservations and incarnations (the ids of quotas) share this counter, so each id
    /// is used once.
    last_number: u64,
}

/// The limit, the reports and the reservations of one quota.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Account {
    incarnation: Incarnation,
    /// The limit; `None` for unlimited.
    limit: Option<u64>,
    /// The latest report of each holder.
    holders: BTreeMap<String, Holding>,
    reservations: BTreeMap<ReservationId, Reservation>,
    /// The sum of `used` over `holders`.
    used: u64,
    /// The number of slots in `reservations` that are not reported as used.
    reserved: u64,
}

/// A holder's latest report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
struct Holding {
    index: u64,
    used: u64,
}

/// The limit, the used slots and the reserved slots of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Usage {
    /// The limit; `None` for unlimited.
    pub limit: Option<u64>,
    /// The number of used slots, according to the holders' latest reports.
    pub used: u64,
    /// The number of slots that may have been used since these reports, or may still be used.
    pub reserved: u64,
}

/// The result of [`Ledger::put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    /// The quota was created.
    Created(Incarnation),
    /// The quota existed, and has the new limit.
    Changed(Incarnation),
}

/// The result of [`Ledger::settle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleOutcome {
    /// The report was applied.
    Applied,
    /// Nothing has changed, because the ledger has already applied a report with this index or a higher one.
    Stale,
}

impl Ledger {
    /// A ledger without quotas.
    #[must_use]
    pub fn new() -> Ledger {
        Ledger::default()
    }

    /// Creates a quota, or changes the limit of an existing one. `None` means unlimited.
    pub fn put(&mut self, quota: &str, limit: Option<u64>) -> PutOutcome {
        if let Some(account) = self.quotas.get_mut(quota) {
            account.limit = limit;
            return PutOutcome::Changed(account.incarnation);
        }
        self.last_number += 1;
        let incarnation = Incarnation(self.last_number);
        self.quotas.insert(quota.to_owned(), Account::new(incarnation, limit));
        PutOutcome::Created(incarnation)
    }

    /// Removes a quota with all its reservations, and returns its account. The account lists the reservations, which is
    /// useful if you must wait for the holders to stop using them. If you create a quota of this name again, it gets a
    /// new `Incarnation`, which distinguishes it from the removed one.
    pub fn remove(&mut self, quota: &str) -> Option<Account> {
        self.quotas.remove(quota)
    }

    /// The names of all quotas, in alphabetical order.
    pub fn quotas(&self) -> impl Iterator<Item = &str> {
        self.quotas.keys().map(String::as_str)
    }

    /// The names of the quotas that come after `name`, in alphabetical order.
    pub fn quotas_after(&self, name: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.quotas.range::<str, _>((Bound::Excluded(name), Bound::Unbounded)).map(|(name, _)| name.as_str())
    }

    /// The quota of this name.
    #[must_use]
    pub fn account(&self, quota: &str) -> Option<&Account> {
        self.quotas.get(quota)
    }

    /// The limit and the usage of a quota.
    #[must_use]
    pub fn usage(&self, quota: &str) -> Option<Usage> {
        self.quotas.get(quota).map(Account::usage)
    }

    /// Reserves between 1 and `max(wanted, 1)` slots for `holder`. The holder may use them until `use_by` on its own
    /// clock. A single grant gets only a part of the free slots; see [`RESERVATION_SHARE`].
    ///
    /// # Errors
    /// A call that fails reserves no slots. It fails if the quota is unknown, or if no slot is free:
    ///
    /// - [`GrantError::LimitReached`]: the holders use all slots.
    /// - [`GrantError::Recall`]: some slots are reserved, but not reported as used. Ask the holders of the listed
    ///   reservations to release them. Each reservation is listed only once.
    /// - [`GrantError::Held`]: some slots are reserved, but earlier calls have already listed all reservations.
    pub fn grant(&mut self, quota: &str, holder: &str, wanted: u64, use_by: Duration) -> Result<Grant, GrantError> {
        let reservation = ReservationId(self.last_number + 1);
        let account = self.quotas.get_mut(quota).ok_or_else(|| GrantError::UnknownQuota { quota: quota.to_owned() })?;
        let grant = account.grant(reservation, holder, wanted.max(1), use_by)?;
        self.last_number += 1;
        Ok(grant)
    }

    /// Applies a holder's report. This also removes some of the holder's reservations: those that expired before the
    /// report's time, and those whose slots are all used.
    ///
    /// # Errors
    /// If the quota is unknown, or if `incarnation` is not its current incarnation.
    pub fn settle(
        &mut self,
        quota: &str,
        incarnation: Incarnation,
        holder: &str,
        report: &Report,
    ) -> Result<SettleOutcome, LedgerError> {
        Ok(self.account_mut(quota, incarnation)?.settle(holder, report))
    }

    /// Releases the unused part of a reservation. `filled` is the number of slots that the holder has used, or may have
    /// used, from this reservation. Include the slots that the holder has not reported yet. The number must be final.
    /// So before this call, the holder must stop taking slots from this reservation, and wait for any attempts that are
    /// still in progress. The call has no effect if it is repeated, or if the reservation has already been removed.
    ///
    /// # Errors
    /// If the quota is unknown, or if `incarnation` is not its current incarnation.
    pub fn release(
        &mut self,
        quota: &str,
        incarnation: Incarnation,
        reservation: ReservationId,
        filled: u64,
    ) -> Result<(), LedgerError> {
        self.account_mut(quota, incarnation)?.release(reservation, filled);
        Ok(())
    }

    /// Marks the reservations of a quota as recalled, and returns those that were not recalled before. This is useful
    /// after you have lowered the quota's limit.
    ///
    /// # Errors
    /// If the quota is unknown.
    pub fn recall(&mut self, quota: &str) -> Result<Vec<Recall>, LedgerError> {
        let account =
            self.quotas.get_mut(quota).ok_or_else(|| LedgerError::UnknownQuota { quota: quota.to_owned() })?;
        Ok(account.recall())
    }

    /// Removes a holder's usage and reservations from all quotas. Call this when the holder no longer exists. If
    /// another holder has taken over the used slots, apply the new holder's report first. Otherwise, the ledger would
    /// count these slots as free until that report arrives.
    pub fn forget_holder(&mut self, holder: &str) {
        for account in self.quotas.values_mut() {
            account.forget_holder(holder);
        }
    }

    fn account_mut(&mut self, quota: &str, incarnation: Incarnation) -> Result<&mut Account, LedgerError> {
        match self.quotas.get_mut(quota) {
            Some(account) if account.incarnation == incarnation => Ok(account),
            _ => Err(LedgerError::UnknownQuota { quota: quota.to_owned() }),
        }
    }

    /// The last id that was assigned to a reservation or an incarnation. Every later reservation gets a higher id.
    #[must_use]
    pub fn last_number(&self) -> u64 {
        self.last_number
    }
}

impl Account {
    fn new(incarnation: Incarnation, limit: Option<u64>) -> Account {
        Account { incarnation, limit, holders: BTreeMap::new(), reservations: BTreeMap::new(), used: 0, reserved: 0 }
    }

    /// Distinguishes this quota from others with the same name.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The limit, the used slots and the reserved slots.
    #[must_use]
    pub fn usage(&self) -> Usage {
        Usage { limit: self.limit, used: self.used, reserved: self.reserved }
    }

    /// The open reservations, in the order of their ids. Each has at least one slot that is not reported as used.
    pub fn reservations(&self) -> impl Iterator<Item = (ReservationId, &Reservation)> {
        self.reservations.iter().map(|(id, reservation)| (*id, reservation))
    }

    fn grant(&mut self, id: ReservationId, holder: &str, wanted: u64, use_by: Duration) -> Result<Grant, GrantError> {
        let amount = match self.limit {
            None => wanted.min(u64::MAX - self.used.saturating_add(self.reserved)),
            Some(limit) => {
                let free = limit.saturating_sub(self.used.saturating_add(self.reserved));
                wanted.min(free.div_ceil(RESERVATION_SHARE))
            }
        };
        if amount == 0 {
            return Err(self.refuse_grant());
        }
        let reservation = Reservation { holder: holder.to_owned(), amount, spent: 0, use_by, recalled: false };
        self.reservations.insert(id, reservation);
        self.reserved += amount;
        Ok(Grant { incarnation: self.incarnation, reservation: id, amount, use_by })
    }

    fn refuse_grant(&mut self) -> GrantError {
        let limit = self.limit.unwrap_or(u64::MAX);
        if self.used >= limit {
            return GrantError::LimitReached { limit, used: self.used };
        }
        let recalls = self.recall();
        if !recalls.is_empty() {
            return GrantError::Recall { recalls };
        }
        let use_by = self.reservations.values().map(|reservation| reservation.use_by).min();
        GrantError::Held { reserved: self.reserved, use_by: use_by.unwrap_or_default() }
    }

    fn recall(&mut self) -> Vec<Recall> {
        let mut recalls = Vec::new();
        for (id, reservation) in &mut self.reservations {
            if !reservation.recalled {
                reservation.recalled = true;
                recalls.push(Recall { holder: reservation.holder.clone(), reservation: *id });
            }
        }
        recalls
    }

    fn settle(&mut self, holder: &str, report: &Report) -> SettleOutcome {
        let known = self.holders.get(holder).copied();
        if known.is_some_and(|known| known.index >= report.index) {
            return SettleOutcome::Stale;
        }
        let used_before = known.map_or(0, |known| known.used);
        self.used = self.used.saturating_sub(used_before).saturating_add(report.used);
        // Keep the entry even if the holder uses no slots. The ledger needs the index of the last report to reject
        // older reports.
        self.holders.insert(holder.to_owned(), Holding { index: report.index, used: report.used });
        for (id, spent) in &report.spent {
            if let Some(reservation) = self.reservations.get_mut(id)
                && reservation.holder == holder
            {
                let spent = (*spent).clamp(reservation.spent, reservation.amount);
                self.reserved -= spent - reservation.spent;
                reservation.spent = spent;
            }
        }
        self.drop_reservations(|reservation| {
            let past = reservation.holder == holder && reservation.use_by < report.time;
            past || reservation.unspent() == 0
        });
        SettleOutcome::Applied
    }

    fn release(&mut self, id: ReservationId, filled: u64) {
        let Some(reservation) = self.reservations.get_mut(&id) else {
            return;
        };
        let amount = filled.clamp(reservation.spent, reservation.amount);
        self.reserved -= reservation.amount - amount;
        reservation.amount = amount;
        reservation.recalled = true;
        self.drop_reservations(|reservation| reservation.unspent() == 0);
    }

    fn forget_holder(&mut self, holder: &str) {
        if let Some(holding) = self.holders.remove(holder) {
            self.used = self.used.saturating_sub(holding.used);
        }
        self.drop_reservations(|reservation| reservation.holder == holder);
    }

    fn drop_reservations(&mut self, ends: impl Fn(&Reservation) -> bool) {
        let reserved = &mut self.reserved;
        self.reservations.retain(|_, reservation| {
            let ends = ends(reservation);
            if ends {
                *reserved -= reservation.unspent();
            }
            !ends
        });
        // An emptied map keeps its last node, which is larger than the rest of the account.
        if self.reservations.is_empty() {
            self.reservations = BTreeMap::new();
        }
    }
}

#[cfg(test)]
mod tests;
