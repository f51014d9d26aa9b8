//! The messages between holders and the ledger: grants, reports and recalls. A slot is one unit of a quota's limit. A
//! holder, such as a shard or a process, reserves slots and uses them.

use std::time::Duration;

/// Distinguishes a quota from an earlier one with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
#[cfg_attr(feature = "rkyv", rkyv(derive(PartialEq, Eq, PartialOrd, Ord)))]
pub struct Incarnation(pub u64);

/// The id of a reservation. A ledger uses each id only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
#[cfg_attr(feature = "rkyv", rkyv(derive(PartialEq, Eq, PartialOrd, Ord)))]
pub struct ReservationId(pub u64);

/// Slots that a holder may use without asking again, until `use_by`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Grant {
    /// The quota's id, which distinguishes it from earlier quotas with the same name. The holder should store this id
    /// with each object that occupies one of the granted slots.
    pub incarnation: Incarnation,
    /// The reservation's id. The holder should store this id with each object that occupies one of the granted slots,
    /// and list the id in `Report::spent`.
    pub reservation: ReservationId,
    /// The number of slots; at least 1.
    pub amount: u64,
    /// The grant's expiry, on the holder's own clock. After this time, the holder must not take more slots from the
    /// grant.
    pub use_by: Duration,
}

/// The ledger's record of a grant. The ledger removes the record once all of the grant's slots are reported as used. If
/// the grant expires or is released, the record can be removed sooner.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Reservation {
    /// The holder that may use the slots.
    pub(crate) holder: String,
    /// The number of slots, including used ones.
    pub(crate) amount: u64,
    /// The number of slots that the holder has reported as used; at most `amount`.
    pub(crate) spent: u64,
    /// The reservation's expiry, on the holder's own clock.
    pub(crate) use_by: Duration,
    /// Whether the holder was asked to return the slots that it does not need.
    pub(crate) recalled: bool,
}

impl Reservation {
    /// The holder that may use the slots.
    #[must_use]
    pub fn holder(&self) -> &str {
        &self.holder
    }

    /// The number of slots that the holder has not reported as used.
    #[must_use]
    pub fn unspent(&self) -> u64 {
        self.amount - self.spent
    }

    /// The reservation's expiry, on the holder's own clock. After this time, the holder takes no more of its slots.
    #[must_use]
    pub fn use_by(&self) -> Duration {
        self.use_by
    }
}

/// A reservation that its holder should release.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Recall {
    /// The holder that should release the reservation.
    pub holder: String,
    /// The reservation's id.
    pub reservation: ReservationId,
}

/// A holder's report of the slots that it uses at one moment. Later reports have higher indexes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Report {
    /// Orders the reports of one holder. For example, use the index of the last applied log entry.
    pub index: u64,
    /// The time of this report on the holder's clock. The ledger compares it with the `use_by` of the holder's
    /// reservations.
    pub time: Duration,
    /// The number of slots in use now: all that were taken, minus those that were freed.
    pub used: u64,
    /// For each of the holder's reservations, the total number of slots used from it. Reservations without used slots
    /// may be left out.
    pub spent: Vec<(ReservationId, u64)>,
}
