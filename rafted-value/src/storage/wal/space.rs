//! Rations the log's preallocated files on a full disk. Deleting data needs log entries first, and then room for a
//! snapshot and a compaction. The spare segments provide both, and no other program can take them.
//!
//! - The log is *short* while it cannot preallocate its spares. It then uses up its *room*, the bytes that it can still
//!   write, down to a *floor*. The rest is for votes, and for the work that frees segments.
//! - If another file of the node does not fit, the log *lends* space for a while: it keeps only one spare.
//!
//! In both states, space is *scarce*, and the log frees its old segments as early as it can.

use std::time::Duration;

use tokio::time::Instant;

/// A loan ends this long after the last request. Failed snapshots and compactions are retried sooner.
const LOAN_TIME: Duration = Duration::from_secs(12);

/// The lowest floor, unless segments are tiny. It is enough for more than a thousand votes.
const MIN_FLOOR_BYTES: u64 = 128 << 10;

/// The reason for a write. Its number says how many quarters of the floor the write must leave.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    Command = 4,
    /// Followers stop later than leaders, because a new leader must commit an entry before it answers queries.
    Replication = 3,
    Snapshot = 2,
    /// Copies of the live records in an old segment.
    Reclaiming = 1,
}

#[derive(Debug, Default)]
pub(super) struct Space {
    /// `None` unless the log is short.
    room_bytes: Option<u64>,
    floor_bytes: u64,
    lent_until: Option<Instant>,
}

impl Space {
    /// Sets the room of a log that is short. The floor is half of the largest room during this shortage, and at most
    /// half a segment. So a log that has reached its floor accepts commands again after a restart.
    pub(super) fn set_room(&mut self, room_bytes: Option<u64>, segment_bytes: u64) {
        let floor = |room: u64| (room.min(segment_bytes) / 2).max(MIN_FLOOR_BYTES.min(segment_bytes / 16));
        self.floor_bytes = room_bytes.map_or(0, |room| floor(room).max(self.floor_bytes));
        self.room_bytes = room_bytes;
    }

    pub(super) fn allows(&self, purpose: Purpose, bytes: u64) -> bool {
        self.room_bytes.is_none_or(|room| room >= bytes + self.floor_bytes / 4 * purpose as u64)
    }

    pub(super) fn is_short(&self) -> bool {
        self.room_bytes.is_some()
    }

    pub(super) fn is_scarce(&self) -> bool {
        self.is_short() || self.lent_until.is_some()
    }

    pub(super) fn lend(&mut self, now: Instant) {
        self.lent_until = Some(now + LOAN_TIME);
    }

    /// Ends a loan that has expired. Returns whether a loan continues.
    pub(super) fn check_loan(&mut self, now: Instant) -> bool {
        self.lent_until.take_if(|until| *until <= now);
        self.lent_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_stop_first_and_a_restart_lowers_the_floor() {
        let allowed = |space: &mut Space, mebibytes: u64| {
            space.set_room(Some(mebibytes << 20), 64 << 20);
            let purposes = [Purpose::Reclaiming, Purpose::Snapshot, Purpose::Replication, Purpose::Command];
            purposes.into_iter().take_while(|purpose| space.allows(*purpose, 0)).count()
        };
        let mut space = Space::default();
        assert_eq!([128, 32, 31, 23, 15, 7].map(|room| allowed(&mut space, room)), [4, 4, 3, 2, 1, 0]);
        assert_eq!([31, 0].map(|room| allowed(&mut Space::default(), room)), [4, 0]);
    }
}
