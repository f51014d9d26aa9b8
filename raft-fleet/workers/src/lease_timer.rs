//! The expiry time of a lease, which is a node's time-limited permission to run the workers of a consistent registry.
//!
//! The registry's tasks end the workers before the lease expires. But after a pause of the process, a worker may run
//! before those tasks do. So each worker's mailbox also checks the time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::AtomicU64;

/// The expiry time of one uninterrupted lease. The workers that start under this lease share it.
pub(crate) struct LeaseTimer {
    now: Arc<dyn Fn() -> Duration + Send + Sync>,
    end_millis: AtomicU64,
}

impl LeaseTimer {
    /// Creates a timer that counts as expired until its end is set. `now` must include the time of a suspension.
    pub(crate) fn new(now: Arc<dyn Fn() -> Duration + Send + Sync>) -> Arc<Self> {
        Arc::new(Self { now, end_millis: AtomicU64::new(0) })
    }

    /// Sets the end of the node's lease. If `was_lost` is true, the previous lease has ended, and `timer` is replaced
    /// first. The old timer stays expired forever, because its workers may already have successors.
    pub(crate) fn update(timer: &mut Arc<Self>, was_lost: bool, end: Option<Duration>) {
        if was_lost {
            timer.end_millis.store(0, Ordering::Release);
            *timer = Self::new(timer.now.clone());
        }
        let end_millis = end.map_or(0, |end| u64::try_from(end.as_millis()).unwrap_or(u64::MAX));
        timer.end_millis.store(end_millis, Ordering::Release);
    }

    pub(crate) fn has_expired(&self) -> bool {
        let end = Duration::from_millis(self.end_millis.load(Ordering::Acquire));
        (self.now)() >= end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_lease_does_not_apply_to_the_workers_of_a_lost_lease() {
        let mut timer = LeaseTimer::new(Arc::new(|| Duration::from_secs(10)));
        let old = timer.clone();
        LeaseTimer::update(&mut timer, false, Some(Duration::from_secs(10)));
        assert!(old.has_expired());
        LeaseTimer::update(&mut timer, false, Some(Duration::from_secs(11)));
        assert!(!old.has_expired());
        for was_lost in [true, false] {
            LeaseTimer::update(&mut timer, was_lost, Some(Duration::from_secs(14)));
            assert!(old.has_expired() && !timer.has_expired());
        }
    }
}
