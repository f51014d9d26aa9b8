//! Limits on the bytes of a quota's agents. A quota whose agents have reached this limit is *full*.
//!
//! Unlike slots, bytes are not reserved: the shards report them afterwards, so the limit is soft. Processes cache the
//! bytes of a quota, and need them only while it is full. So only a change of a full quota evicts it from the caches.

use std::collections::BTreeMap;

use super::{QuotaEntry, QuotaGroup, RateLimit};

rafted_value::messages! {
    /// The arguments of the command `PutAll`.
    pub(crate) struct AllLimits {
        pub(crate) quota: String,
        pub(crate) limit: Option<u64>,
        pub(crate) rate: Option<RateLimit>,
        pub(crate) max_bytes: Option<u64>,
    }

    /// One quota, with its bytes.
    pub(crate) struct SizedEntry {
        pub(crate) entry: QuotaEntry,
        pub(crate) bytes: u64,
        pub(crate) max_bytes: Option<u64>,
        /// See `key_scopes.rs`. The layout of this struct is released, so answers have the scope beside it.
        #[rkyv(with = rafted_value::rkyv::with::Skip)]
        pub(crate) key_scope: u64,
    }

    /// The byte limit of one quota.
    pub(crate) struct ByteLimit {
        max_bytes: u64,
        /// The quota's bytes, if it is full.
        full_with: Option<u64>,
    }

    /// The third piece of a snapshot.
    pub(crate) struct StoredBytes {
        limits: BTreeMap<String, ByteLimit>,
        /// The bytes of each entry of each report.
        reported: Vec<u64>,
    }
}

impl QuotaGroup {
    pub(super) fn sized_entry(&self, quota: &str) -> Option<SizedEntry> {
        let (entry, max_bytes) = (self.entry(quota)?, self.byte_limits.get(quota).map(|limit| limit.max_bytes));
        let bytes = self.coverage.bytes_of(quota, entry.incarnation);
        Some(SizedEntry { entry, bytes, max_bytes, key_scope: self.key_scopes.of(quota) })
    }

    pub(crate) fn sized_entries(&self) -> impl Iterator<Item = (&str, SizedEntry)> {
        self.ledger.quotas().filter_map(|quota| Some((quota, self.sized_entry(quota)?)))
    }

    pub(super) fn limit_bytes(&mut self, quota: &str, max_bytes: Option<u64>) {
        let before = match max_bytes {
            Some(max_bytes) => self.byte_limits.insert(quota.to_owned(), ByteLimit { max_bytes, full_with: None }),
            None => self.byte_limits.remove(quota),
        };
        if before.is_some_and(|before| before.full_with.is_some()) {
            self.term_changes.record(quota);
        }
        self.check_bytes(quota);
    }

    /// Must be called after the bytes of a quota may have changed.
    pub(super) fn check_bytes(&mut self, quota: &str) {
        let Some(limit) = self.byte_limits.get_mut(quota) else { return };
        let bytes = self.ledger.account(quota).map(|account| self.coverage.bytes_of(quota, account.incarnation().0));
        let full_with = bytes.filter(|bytes| *bytes >= limit.max_bytes);
        if std::mem::replace(&mut limit.full_with, full_with) != full_with {
            self.term_changes.record(quota);
        }
    }

    pub(super) fn stored_bytes(&self) -> StoredBytes {
        StoredBytes { limits: self.byte_limits.clone(), reported: self.coverage.reported_bytes() }
    }

    pub(super) fn restore_bytes(&mut self, StoredBytes { limits, reported }: StoredBytes) {
        self.byte_limits = limits;
        self.coverage.restore_bytes(reported);
    }
}
