//! Deletes a quota, and removes its tombstone once no shard can have an agent of it.

use raft_kv::HashRange;

use super::hash_set::Hashes;
use super::{QuotaGroup, QuotaGroupReply, Tombstone, millis};

impl QuotaGroup {
    pub(super) fn delete(&mut self, quota: &str) -> QuotaGroupReply {
        let Some(account) = self.ledger.remove(quota) else { return QuotaGroupReply::NotFound };
        self.rates.remove(quota);
        self.byte_limits.remove(quota);
        self.reserving.remove(quota);
        self.term_changes.record(quota);
        let use_by = account.reservations().map(|(_, reservation)| millis(reservation.use_by())).max().unwrap_or(0);
        let tombstone = Tombstone { quota: quota.to_owned(), use_by, clean: Hashes::default() };
        self.tombstones.insert(account.incarnation().0, tombstone);
        QuotaGroupReply::Done
    }

    pub(super) fn mark_clean(&mut self, range: HashRange, log_time: u64, emptied: &[u64]) {
        for incarnation in emptied {
            let Some(tombstone) = self.tombstones.get_mut(incarnation) else { continue };
            if log_time > tombstone.use_by {
                tombstone.clean.add(range);
            }
            if tombstone.clean.covers(HashRange::ALL) {
                self.tombstones.remove(incarnation);
            }
        }
    }
}
