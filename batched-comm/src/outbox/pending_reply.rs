//! Counts the calls (requests) that this node has received from a peer and has not answered yet. Calls arrive over a
//! *lane*, the QUIC stream that carries the peer's messages. Each new connection to the peer has a new lane. A graceful
//! close of a lane waits until the counted calls are answered.
//!
//! Only calls that arrived over the current lane are counted, because an answer must use the same lane as its call. The
//! lane's id and the count are stored in one atomic integer, so counting needs no lock.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use checked_locks::AtomicU64;

use super::Outbox;

/// The count is in the lower 32 bits of the integer. It cannot overflow, because memory would run out before 2^32
/// replies are pending.
const COUNT_BITS: u32 = 32;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;

/// The number of answers that are still to be sent over the current lane, together with the id of that lane.
#[derive(Default)]
pub(super) struct PendingReplyCount(AtomicU64);

impl PendingReplyCount {
    /// Makes `lane` the current lane, and resets the count to zero. Lane ids count up from 1. Only their lower 32 bits
    /// are stored, so the stored ids repeat after 2^32 lanes.
    pub(super) fn open(&self, lane: u64) {
        self.0.store(lane << COUNT_BITS, Ordering::SeqCst);
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0.load(Ordering::SeqCst) & COUNT_MASK == 0
    }

    fn add(&self, lane: u64) {
        // If the call belongs to another lane, nothing is counted.
        let _ = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |pending| {
            belongs_to_lane(pending, lane).then(|| pending + 1)
        });
    }

    /// Undoes an `add` for `lane`. Returns whether this was the last pending reply of the current lane.
    fn remove(&self, lane: u64) -> bool {
        let decrement = |pending| belongs_to_lane(pending, lane).then(|| pending - 1);
        let before = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, decrement);
        before.is_ok_and(|before| before & COUNT_MASK == 1)
    }
}

fn belongs_to_lane(pending: u64, lane: u64) -> bool {
    pending & !COUNT_MASK == lane << COUNT_BITS
}

/// A guard that counts one reply as pending until the guard is dropped. It dereferences to the send queue (`Outbox`)
/// through which that reply must be sent.
pub(crate) struct PendingReply {
    outbox: Arc<Outbox>,
    lane: u64,
}

impl PendingReply {
    /// Counts a pending reply for `lane`. If a newer lane has replaced `lane`, nothing is counted.
    pub(crate) fn new(outbox: Arc<Outbox>, lane: u64) -> PendingReply {
        outbox.pending.add(lane);
        PendingReply { outbox, lane }
    }
}

impl Deref for PendingReply {
    type Target = Outbox;

    fn deref(&self) -> &Outbox {
        &self.outbox
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        let was_last = self.outbox.pending.remove(self.lane);
        if was_last && self.outbox.is_finishing.load(Ordering::SeqCst) {
            self.outbox.not_empty.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pending_replies_of_the_current_lane_count() {
        let pending = PendingReplyCount::default();
        pending.open(1);
        assert!(pending.is_zero());
        pending.add(1);
        pending.add(1);
        assert!(!pending.remove(1) && !pending.is_zero());
        // One reply of the old lane is still pending.
        pending.open(2);
        assert!(pending.is_zero());
        pending.add(2);
        pending.add(1);
        assert!(!pending.remove(1) && !pending.remove(1) && !pending.is_zero(), "replies of the old lane do not count");
        assert!(pending.remove(2) && pending.is_zero());
    }
}
