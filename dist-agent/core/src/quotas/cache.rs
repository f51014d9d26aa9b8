//! A cache of quotas. A cached quota may be used for [`CACHE_LEASE`] after a request that confirmed it. When a process
//! has deleted a quota, it waits for `CACHE_LEASE` before it reports success. By then, no cache accepts the quota.
//!
//! While the cache is in use, its process regularly asks the *quota group*, the Raft group that stores all quotas,
//! which quotas have changed. This request is called a *poll*. Its answer evicts the changed quotas, and confirms all
//! others at once. So a request to an agent waits for the group only if its quota is not cached yet, or if the process
//! has been idle.
//!
//! An entry is *tracked* if the polls confirm it. A quota that was read while a poll returned changes is not tracked,
//! because the read may have happened before these changes. Such an entry is confirmed only by reading it again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use quota::Rate;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::quotas::state::{ChangedTerms, Revision};

/// How long a cached quota may be used after the request that confirmed it was sent.
pub(crate) const CACHE_LEASE: Duration = Duration::from_secs(1);

/// The polls stop when the cache has not been used for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The maximum number of cached quotas. When the cache is full, half of them are evicted.
const MAX_CACHED: usize = if cfg!(test) { 100 } else { 1_000_000 };

/// The most recently read properties (`Terms`) of each quota.
#[derive(Debug, Default)]
pub(crate) struct QuotaCache {
    state: Mutex<CacheState>,
    /// Notified when the cache is used after an idle period.
    woken: Notify,
}

#[derive(Debug, Default)]
struct CacheState {
    entries: HashMap<String, CacheEntry>,
    last_poll: Option<Poll>,
    /// When the cache was last used; `None` while it is idle.
    used: Option<Instant>,
    /// The latest log time at which a shard has refused a slot, in ms.
    refused_at: u64,
}

/// An answered poll.
#[derive(Debug, Clone, Copy)]
struct Poll {
    asked: Instant,
    revision: Revision,
    /// When the first answer with this revision arrived. A later read of a quota includes all changes up to `revision`.
    revised: Instant,
    /// The expiry of own slots (`state/own_slots.rs`), in ms.
    use_by: u64,
}

#[derive(Debug, Default)]
struct CacheEntry {
    known: Option<KnownTerms>,
    /// Locked while one request fetches the quota from the quota group. Other requests wait for that result.
    request_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The properties of a quota that are needed for every request to its agents. `incarnation` is a number that
/// distinguishes the quota from deleted quotas with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) incarnation: u64,
    /// See `state/key_scopes.rs`.
    pub(crate) key_scope: u64,
    /// The default rate limit, for requests that do not set their own.
    pub(crate) rate: Option<Rate>,
    pub(crate) room: Room,
    pub(crate) slots: Slots,
}

/// Where the slots for new agents come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slots {
    /// The quota has a limit, so the quota group grants them.
    Limited,
    /// The quota has no limit, but no recent poll has confirmed that.
    Unconfirmed,
    /// This process makes its own, which expire at this log time in ms.
    Own { use_by: u64 },
}

/// Whether the agents of a quota may grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Left,
    Full { bytes: u64, max_bytes: u64 },
}

#[derive(Debug, Clone, Copy)]
struct KnownTerms {
    terms: Terms,
    /// When the request for these `Terms` was sent to the quota group.
    asked: Instant,
    is_tracked: bool,
}

/// Terms from the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cached {
    pub(crate) terms: Terms,
    /// Whether the terms should be read again in the background, because they age and no poll confirms them.
    pub(crate) needs_renewal: bool,
}

impl QuotaCache {
    /// Returns the cached terms of a quota, if they are younger than `max_age`.
    pub(crate) fn get(&self, quota: &str, max_age: Duration, now: Instant) -> Option<Cached> {
        let mut state = self.state.lock();
        if state.used.replace(now).is_none() {
            self.woken.notify_one();
        }
        let known = state.entries.get(quota)?.known?;
        let age = now.saturating_duration_since(known.confirmed(state.last_poll));
        let is_polled = known.is_tracked && state.last_poll.is_some_and(|poll| now < poll.asked + CACHE_LEASE);
        let needs_renewal = !is_polled && age >= (max_age / 2).min(CACHE_LEASE);
        let slots = match state.last_poll.filter(|poll| known.is_tracked && poll.use_by > state.refused_at) {
            Some(Poll { use_by, .. }) if known.terms.slots != Slots::Limited => Slots::Own { use_by },
            _ => known.terms.slots,
        };
        (age < max_age).then_some(Cached { terms: Terms { slots, ..known.terms }, needs_renewal })
    }

    /// Stops making own slots that a shard with this log time would refuse.
    pub(crate) fn note_refusal(&self, log_time: u64) {
        let mut state = self.state.lock();
        state.refused_at = state.refused_at.max(log_time);
    }

    /// The lock to hold while fetching a quota from the quota group.
    pub(crate) fn request_lock(&self, quota: &str) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.state.lock().entry(quota).request_lock)
    }

    /// Caches the terms of a quota. `asked` is when the request for the terms was sent.
    pub(crate) fn put(&self, quota: &str, terms: Terms, asked: Instant) {
        let mut state = self.state.lock();
        let is_tracked = state.last_poll.is_some_and(|poll| poll.revised < asked);
        state.entry(quota).known = Some(KnownTerms { terms, asked, is_tracked });
    }

    /// Evicts a quota whose entry is known to be stale.
    pub(crate) fn forget(&self, quota: &str) {
        self.state.lock().entries.remove(quota);
    }

    /// Waits while the cache is idle. Returns the revision up to which the cache knows all changes.
    pub(crate) async fn next_poll(&self) -> Option<Revision> {
        loop {
            {
                let mut state = self.state.lock();
                state.used.take_if(|used| used.elapsed() >= IDLE_AFTER);
                if state.used.is_some() {
                    return state.last_poll.map(|poll| poll.revision);
                }
            }
            self.woken.notified().await;
        }
    }

    /// Applies the answer to a poll that was sent at the time `asked`. Polls must not overlap.
    pub(crate) fn confirm(&self, (changes, use_by): (ChangedTerms, u64), asked: Instant, now: Instant) {
        let (ChangedTerms { revision, quotas }, mut state) = (changes, self.state.lock());
        let last_poll = state.last_poll;
        match quotas {
            Some(changed) => changed.iter().for_each(|quota| drop(state.entries.remove(quota))),
            None => {
                for known in state.entries.values_mut().filter_map(|entry| entry.known.as_mut()) {
                    (known.asked, known.is_tracked) = (known.confirmed(last_poll), false);
                }
            }
        }
        let revised = last_poll.filter(|poll| poll.revision == revision).map_or(now, |poll| poll.revised);
        state.last_poll = Some(Poll { asked, revision, revised, use_by });
    }
}

impl CacheState {
    fn entry(&mut self, quota: &str) -> &mut CacheEntry {
        if self.entries.len() >= MAX_CACHED {
            let mut keeps = false;
            self.entries.retain(|_, _| {
                keeps = !keeps;
                keeps
            });
        }
        self.entries.entry(quota.to_owned()).or_default()
    }
}

impl KnownTerms {
    /// When the last request that confirmed these terms was sent.
    fn confirmed(&self, last_poll: Option<Poll>) -> Instant {
        last_poll.filter(|_| self.is_tracked).map_or(self.asked, |poll| poll.asked.max(self.asked))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const TERMS: Terms =
        Terms { incarnation: 7, key_scope: 0, rate: None, room: Room::Left, slots: Slots::Unconfirmed };

    /// A cache whose times are given in ms.
    struct Timed(QuotaCache, Instant);

    impl Timed {
        /// Returns a cache whose first poll was answered at 10 ms.
        fn polled() -> Self {
            let cache = Self(QuotaCache::default(), Instant::now());
            cache.poll(0, 0, None);
            cache
        }

        fn at(&self, millis: u64) -> Instant {
            self.1 + Duration::from_millis(millis)
        }

        fn poll(&self, asked: u64, count: u64, quotas: Option<&[&str]>) {
            let quotas = quotas.map(|quotas| quotas.iter().map(|&quota| quota.to_owned()).collect());
            let changes = ChangedTerms { revision: Revision::of(count), quotas };
            self.0.confirm((changes, asked + 5_000), self.at(asked), self.at(asked + 10));
        }

        /// Returns `None` for an expired quota, and otherwise whether it needs a renewal.
        fn get(&self, quota: &str, now: u64) -> Option<bool> {
            self.0.get(quota, CACHE_LEASE, self.at(now)).map(|cached| cached.needs_renewal)
        }
    }

    #[test]
    fn without_polls_terms_are_valid_for_a_lease_and_renewed_after_half_of_it() {
        let cache = Timed(QuotaCache::default(), Instant::now());
        cache.0.put("a", TERMS, cache.at(0));
        assert_eq!([499, 500, 999, 1_000].map(|now| cache.get("a", now)), [Some(false), Some(true), Some(true), None]);
        cache.0.forget("a");
        assert_eq!(cache.get("a", 0), None);
    }

    #[test]
    fn a_poll_confirms_unchanged_quotas_for_a_lease_from_its_request_on() {
        let cache = Timed::polled();
        ["a", "b"].iter().for_each(|quota| cache.0.put(quota, TERMS, cache.at(20)));
        cache.poll(5_000, 1, Some(&["b"]));
        assert_eq!([cache.get("a", 5_999), cache.get("a", 6_000), cache.get("b", 5_020)], [Some(false), None, None]);
    }

    #[test]
    fn polls_do_not_confirm_a_read_that_may_have_missed_a_change() {
        let cache = Timed::polled();
        cache.poll(100, 1, Some(&["late"]));
        cache.poll(200, 1, Some(&[]));
        cache.0.put("late", TERMS, cache.at(90));
        cache.0.put("a", TERMS, cache.at(190));
        cache.poll(2_000, 1, Some(&[]));
        assert_eq!([cache.get("late", 2_020), cache.get("a", 2_020)], [None, Some(false)]);
    }

    #[test]
    fn after_unknown_changes_the_last_lease_runs_out() {
        let cache = Timed::polled();
        cache.0.put("a", TERMS, cache.at(20));
        cache.poll(2_000, 0, Some(&[]));
        cache.poll(2_300, 9, None);
        cache.poll(2_600, 9, Some(&[]));
        assert_eq!([cache.get("a", 2_999), cache.get("a", 3_000)], [Some(true), None]);
    }

    #[test]
    fn own_slots_need_a_poll_that_covers_the_quota_and_is_newer_than_the_last_refusal() {
        let cache = Timed::polled();
        let slots = |quota| cache.0.get(quota, CACHE_LEASE, cache.at(400)).unwrap().terms.slots;
        cache.0.put("late", TERMS, cache.at(5));
        cache.0.put("limited", Terms { slots: Slots::Limited, ..TERMS }, cache.at(20));
        cache.0.put("a", TERMS, cache.at(20));
        assert_eq!(
            ["late", "limited", "a"].map(slots),
            [Slots::Unconfirmed, Slots::Limited, Slots::Own { use_by: 5_000 }]
        );
        cache.0.note_refusal(5_001);
        assert_eq!(slots("a"), Slots::Unconfirmed);
        cache.poll(300, 0, Some(&[]));
        assert_eq!(slots("a"), Slots::Own { use_by: 5_300 });
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_cache_is_not_polled() {
        let cache = QuotaCache::default();
        assert_eq!(cache.next_poll().now_or_never(), None);
        cache.get("a", CACHE_LEASE, Instant::now());
        assert_eq!(cache.next_poll().now_or_never(), Some(None));
        tokio::time::advance(IDLE_AFTER).await;
        assert_eq!(cache.next_poll().now_or_never(), None);
    }

    #[test]
    fn the_cache_stays_bounded() {
        let cache = QuotaCache::default();
        (0..3 * MAX_CACHED).for_each(|number| cache.put(&number.to_string(), TERMS, Instant::now()));
        assert!((MAX_CACHED / 2..=MAX_CACHED).contains(&cache.state.lock().entries.len()));
    }
}
