//! A cache of quotas. An entry expires after [`CACHE_LEASE`]. When a process has deleted a quota, it waits for
//! `CACHE_LEASE` before it reports success. By then, the quota's entry has expired in the caches of all nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quota::Rate;
use tokio::time::Instant;

/// How long a cached quota may be used before it is read again.
pub(crate) const CACHE_LEASE: Duration = Duration::from_secs(1);

/// The maximum number of cached quotas. When the cache is full, expired entries are evicted. If it is still full, it is
/// cleared.
const MAX_CACHED: usize = 10_000;

/// The most recently read properties (`Terms`) of each quota, by the quota's name.
#[derive(Debug, Default)]
pub(crate) struct QuotaCache {
    entries: Mutex<HashMap<String, CacheEntry>>,
}

#[derive(Debug, Default)]
struct CacheEntry {
    known: Option<CachedTerms>,
    /// Locked while one request fetches the quota from the *quota group*, the Raft group that stores all quotas. Other
    /// requests wait for that result.
    request_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The properties of a quota that are needed for every request to its agents. `incarnation` is a number that
/// distinguishes the quota from deleted quotas with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) incarnation: u64,
    /// The default rate limit, for requests that do not set their own.
    pub(crate) rate: Option<Rate>,
}

#[derive(Debug, Clone, Copy)]
struct CachedTerms {
    terms: Terms,
    /// When the request for these `Terms` was sent to the quota group.
    asked: Instant,
}

impl QuotaCache {
    /// Returns the cached terms of a quota, unless they have expired.
    pub(crate) fn get(&self, quota: &str, now: Instant) -> Option<Terms> {
        let known = self.entries.lock().get(quota)?.known?;
        known.is_fresh(now).then_some(known.terms)
    }

    /// Returns the cached terms of a quota and their age, even if they have expired.
    pub(crate) fn get_with_age(&self, quota: &str, now: Instant) -> Option<(Terms, Duration)> {
        let known = self.entries.lock().get(quota)?.known?;
        Some((known.terms, now.saturating_duration_since(known.asked)))
    }

    /// The lock to hold while fetching a quota from the quota group.
    pub(crate) fn request_lock(&self, quota: &str) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.entries.lock().entry(quota.to_owned()).or_default().request_lock)
    }

    /// Caches the terms of a quota. The entry expires `CACHE_LEASE` after `asked`, which is when the request for the
    /// terms was sent.
    pub(crate) fn put(&self, quota: &str, terms: Terms, asked: Instant) {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_CACHED {
            entries.retain(|_, entry| entry.known.is_some_and(|known| known.is_fresh(asked)));
            if entries.len() >= MAX_CACHED {
                entries.clear();
            }
        }
        entries.entry(quota.to_owned()).or_default().known = Some(CachedTerms { terms, asked });
    }

    /// Evicts a quota whose entry is known to be stale.
    pub(crate) fn forget(&self, quota: &str) {
        self.entries.lock().remove(quota);
    }
}

impl CachedTerms {
    fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.asked) < CACHE_LEASE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(incarnation: u64) -> Terms {
        Terms { incarnation, rate: None }
    }

    #[test]
    fn cached_terms_are_valid_for_a_lease_from_the_request_on() {
        let asked = Instant::now();
        let cache = QuotaCache::default();
        assert_eq!(cache.get("a", asked), None);
        cache.put("a", terms(7), asked);
        assert_eq!(cache.get("a", asked + CACHE_LEASE - Duration::from_millis(1)), Some(terms(7)));
        assert_eq!(cache.get("a", asked + CACHE_LEASE), None);
        cache.put("a", terms(8), asked);
        cache.forget("a");
        assert_eq!(cache.get("a", asked), None);
    }

    #[test]
    fn the_cache_stays_bounded() {
        let asked = Instant::now();
        let cache = QuotaCache::default();
        for number in 0..MAX_CACHED + 5 {
            cache.put(&number.to_string(), terms(1), asked);
        }
        assert!(cache.entries.lock().len() <= MAX_CACHED);
    }
}
