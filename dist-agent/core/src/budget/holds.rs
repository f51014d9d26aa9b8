//! The holds of a budget, stored as one array of bytes. A *hold* reserves units of the budget's limits until a
//! deadline. Each command decodes and encodes the agent's whole state. With a list of structs, that would take several
//! allocations for each hold. An array of bytes only needs to be copied. New holds are appended to the array. When a
//! hold ends, its bytes are overwritten in place. So a command changes only a few bytes of the array. This keeps the
//! entries of the Raft log short, because the log stores only the difference between the old state and the new state.
//!
//! ```text
//!   record:  stage (1) | time (8) | time of the charge (8) | length of name (1) | number of shares (1) | name | shares
//!   share:   position of the limit in the budget (2) | units (8)
//! ```
//!
//! Each hold is one *record*. A hold can reserve units from several limits, and its *share* of a limit is the number of
//! units reserved from that limit. The command `settle` ends a hold, and charges the units that were used. A record
//! stays for a while after its hold has ended. A late or repeated `settle` then corrects the hold's charge instead of
//! adding a second charge.

use std::ops::Range;

use super::messages::AtEnd;

const HEAD_BYTES: usize = 19;
const SHARE_BYTES: usize = 10;

/// A budget remembers at least this many settled or released holds.
pub(super) const KEPT_SETTLED: usize = 16;

/// A budget remembers at least this many timed-out holds, for up to [`KEPT_MILLIS`].
pub(super) const KEPT_TIMED_OUT: usize = 1_000;

/// At this number of timed-out holds, a budget forgets the oldest. With more, the largest budget would exceed the
/// maximum size of a state.
pub(super) const MAX_TIMED_OUT: usize = 1_800;

/// How long an ended hold is remembered. It may be forgotten sooner if many other holds end after it.
pub(super) const KEPT_MILLIS: u64 = 24 * 60 * 60 * 1_000;

rafted_value::messages! {
    /// The open holds of a budget, and those that have ended recently.
    #[derive(Default)]
    pub(super) struct Holds { records: Vec<u8> }
}

/// The stage of a hold. If the name of an ended hold is reserved again, its record starts again as `Open`.
///
/// ```text
///   Open --- its time ends ---> TimedOut --- settle, release ---> Settled
///     '--------------------- settle, release ------------------------^
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The shares are held.
    Open(AtEnd),
    /// The hold has timed out. Its shares still record the units that were held. At the deadline, these units were
    /// freed or charged, depending on the `AtEnd`.
    TimedOut(AtEnd),
    /// The hold was settled or released. Its shares now record the units that were charged.
    Settled,
}

/// All stages. A record stores its stage as an index into this array.
const STAGES: [Stage; 5] = [
    Stage::Open(AtEnd::Return),
    Stage::Open(AtEnd::Charge),
    Stage::TimedOut(AtEnd::Return),
    Stage::TimedOut(AtEnd::Charge),
    Stage::Settled,
];

/// A share of a hold: the position of a limit in the budget's list of limits, and the number of units.
pub(super) type Share = (usize, u64);

/// One hold, as a view into the array.
#[derive(Debug, Clone, Copy)]
pub(super) struct Record<'a> {
    start: usize,
    pub(super) stage: Stage,
    /// The deadline of an open or timed-out hold. For a settled hold, the time at which it was last settled.
    pub(super) time: u64,
    charged_at: u64,
    pub(super) name: &'a [u8],
    shares: &'a [u8],
}

/// A copy of one hold, which can be changed and stored again.
#[derive(Debug, Clone)]
pub(super) struct StoredHold {
    /// The range of the array that this copy replaces when it is stored.
    place: Range<usize>,
    pub(super) stage: Stage,
    /// The deadline of an open or timed-out hold. For a settled hold, the time at which it was last settled.
    pub(super) time: u64,
    /// When the hold was first charged.
    pub(super) charged_at: u64,
    name: Vec<u8>,
    pub(super) shares: Vec<Share>,
}

impl<'a> Record<'a> {
    pub(super) fn shares(&self) -> impl Iterator<Item = Share> + use<'a> {
        let (shares, _) = self.shares.as_chunks::<SHARE_BYTES>();
        shares
            .iter()
            .map(|&[low, high, units @ ..]| (u16::from_le_bytes([low, high]).into(), u64::from_le_bytes(units)))
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open(_))
    }

    pub(super) fn copy(&self) -> StoredHold {
        let Self { stage, time, charged_at, name, .. } = *self;
        StoredHold {
            place: self.place(),
            stage,
            time,
            charged_at,
            name: name.to_vec(),
            shares: self.shares().collect(),
        }
    }

    fn place(&self) -> Range<usize> {
        self.start..self.start + HEAD_BYTES + self.name.len() + self.shares.len()
    }
}

impl StoredHold {
    /// The casts are lossless, because a budget limits the length of names, the number of its limits, and the number of
    /// shares in a hold.
    fn write(&self, bytes: &mut Vec<u8>) {
        bytes.push(STAGES.iter().position(|stage| *stage == self.stage).unwrap_or_default() as u8);
        bytes.extend(self.time.to_le_bytes());
        bytes.extend(self.charged_at.to_le_bytes());
        bytes.extend([self.name.len() as u8, self.shares.len() as u8]);
        bytes.extend(&self.name);
        for (limit, units) in &self.shares {
            bytes.extend((*limit as u16).to_le_bytes());
            bytes.extend(units.to_le_bytes());
        }
    }
}

impl Holds {
    pub(super) fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.records[..];
        std::iter::from_fn(move || {
            let start = self.records.len() - rest.len();
            let (&[stage, times @ .., name_bytes, shares], tail) = rest.split_first_chunk::<HEAD_BYTES>()?;
            let (name, tail) = tail.split_at_checked(name_bytes.into())?;
            let (shares, tail) = tail.split_at_checked(usize::from(shares) * SHARE_BYTES)?;
            rest = tail;
            let (stage, times) = (*STAGES.get(usize::from(stage))?, u128::from_le_bytes(times));
            Some(Record { start, stage, time: times as u64, charged_at: (times >> 64) as u64, name, shares })
        })
    }

    pub(super) fn find(&self, name: &str) -> Option<StoredHold> {
        self.iter().find(|record| record.name == name.as_bytes()).map(|record| record.copy())
    }

    /// Returns a hold without shares, which [`Holds::store`] will append.
    pub(super) fn draft(&self, name: &str, stage: Stage, time: u64) -> StoredHold {
        let end = self.records.len();
        StoredHold { place: end..end, stage, time, charged_at: time, name: name.into(), shares: Vec::new() }
    }

    /// Writes a hold into the array, replacing its old record if it has one. If this changes the length of the record,
    /// every other [`StoredHold`] becomes invalid.
    pub(super) fn store(&mut self, hold: &StoredHold) {
        let mut bytes = Vec::new();
        hold.write(&mut bytes);
        self.records.splice(hold.place.clone(), bytes);
    }

    /// Removes the shares of the limits at `positions`, which are sorted. The later limits of the budget move into the
    /// gaps, so each remaining share gets the new position of its limit.
    pub(super) fn remove_limits(&mut self, positions: &[usize]) {
        let mut records = Vec::with_capacity(self.records.len());
        for record in self.iter() {
            let moved = |(limit, units): Share| Some((limit - positions.binary_search(&limit).err()?, units));
            let shares = record.shares().filter_map(moved).collect();
            StoredHold { shares, ..record.copy() }.write(&mut records);
        }
        self.records = records;
    }

    /// Forgets old holds that have ended. Removing their records moves most other records, so the log entry then
    /// contains the whole state. To keep such entries rare, the function waits until the array has about twice as many
    /// ended holds as the budget must remember.
    pub(super) fn forget_old(&mut self, now: u64) {
        let (mut open, mut timed_out, mut settled, mut has_stale) = (0, 0, 0, false);
        for record in self.iter() {
            match record.stage {
                Stage::Open(_) => open += 1,
                Stage::TimedOut(_) => timed_out += 1,
                Stage::Settled => settled += 1,
            }
            has_stale |= record.time.saturating_add(2 * KEPT_MILLIS) < now;
        }
        if settled < 2 * KEPT_SETTLED + open / 16 && timed_out < MAX_TIMED_OUT && !has_stale {
            return;
        }
        let mut newest_first: Vec<Record<'_>> = self.iter().filter(|record| !record.is_open()).collect();
        newest_first.sort_unstable_by_key(|record| std::cmp::Reverse((record.time, record.start)));
        let (settled, timed_out): (Vec<_>, Vec<_>) =
            newest_first.into_iter().partition(|record| record.stage == Stage::Settled);
        let ended = settled.into_iter().take(KEPT_SETTLED).chain(timed_out.into_iter().take(KEPT_TIMED_OUT));
        let ended = ended.filter(|record| now <= record.time.saturating_add(KEPT_MILLIS));
        let kept = self.iter().filter(Record::is_open).chain(ended);
        let mut records = Vec::with_capacity(self.records.len());
        kept.for_each(|record| records.extend_from_slice(&self.records[record.place()]));
        self.records = records;
    }
}
