//! Limits how many batches of commands the leaders on a node replicate at the same time. The replication of one batch
//! is a *round*, and the limit is the *window*.
//!
//! A round costs nearly the same for one command as for many. Without a limit, each group of a saturated node begins
//! its next round immediately, with one or two commands. The rounds then queue for the processor, and further commands
//! wait behind them. With the limit, the groups queue instead, in the order of their arrival. Meanwhile, their batches
//! grow. So the same commands need fewer rounds, and are answered sooner.
//!
//! The window narrows only while the processor is saturated. `replica/batch_policy.rs` decides whether a round was
//! *late*, that is, slow because the processor is saturated. A group holds at most one permit. A large batch needs no
//! permit, and neither does a batch that has waited for [`MAX_WAIT`].
//!
//! ```text
//!   a round is timely --> the window gains one permit
//!   a round is late ----> the window loses this round's permit, and half of its free permits
//! ```

use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum time that a batch waits for a permit, and that a group holds one.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(100);
/// The window grows until it has this many free permits. So a calm node admits a burst of this many groups.
const MAX_FREE_PERMITS: usize = 256;
/// The window keeps at least this many permits. Concurrent rounds share packets, syncs and wake-ups, so a narrower
/// window would cost more. Also, a single slow group must not fill the window.
const MIN_PERMITS: usize = 4;

/// The window of one node. All replicas of the node share it.
#[derive(Debug)]
pub(crate) struct RoundWindow {
    permits: Arc<Semaphore>,
    /// The number of free and taken permits, which is at least [`MIN_PERMITS`].
    size: Mutex<usize>,
}

/// The permit for one round. Dropping it passes the permit to the group that has waited longest.
pub(crate) type Permit = OwnedSemaphorePermit;

impl Default for RoundWindow {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_FREE_PERMITS)), size: Mutex::new(MAX_FREE_PERMITS) }
    }
}

impl RoundWindow {
    /// Whether all permits are taken.
    pub(crate) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Whether the window has its minimum size.
    pub(crate) fn is_narrowest(&self) -> bool {
        *self.size.lock() == MIN_PERMITS
    }

    /// Takes a permit, if one is free.
    pub(crate) fn try_enter(&self) -> Option<Permit> {
        self.permits.clone().try_acquire_owned().ok()
    }

    /// Waits for a permit. The result is never `None`, because the semaphore is never closed.
    pub(crate) fn enter(&self) -> impl Future<Output = Option<Permit>> + Send + use<> {
        let permits = self.permits.clone();
        async move { permits.acquire_owned().await.ok() }
    }

    /// Records a timely round. Call this even for a round that has bypassed the window.
    pub(crate) fn widen(&self) {
        if self.permits.available_permits() < MAX_FREE_PERMITS {
            *self.size.lock() += 1;
            self.permits.add_permits(1);
        }
    }

    /// Records a late round. `permit` is `None` if the round's group holds none.
    pub(crate) fn narrow(&self, permit: Option<Permit>) {
        let mut size = self.size.lock();
        *size -= self.permits.forget_permits((self.permits.available_permits() / 2).min(*size - MIN_PERMITS));
        if let Some(permit) = permit.filter(|_| *size > MIN_PERMITS) {
            permit.forget();
            *size -= 1;
        }
    }
}

#[cfg(test)]
impl RoundWindow {
    /// Narrows a window without taken permits as a saturated processor would, and takes all remaining permits.
    pub(crate) fn saturate(&self) -> Vec<Permit> {
        while *self.size.lock() > MIN_PERMITS {
            self.narrow(self.try_enter());
        }
        std::iter::from_fn(|| self.try_enter()).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_few_late_rounds_narrow_the_window_to_its_minimum_and_timely_rounds_widen_it_again() {
        let window = RoundWindow::default();
        let late_round = || {
            window.narrow(window.try_enter());
            window.permits.available_permits()
        };
        assert_eq!([(); 10].map(|()| late_round()), [128, 64, 32, 16, 8, 4, 4, 4, 4, 4]);
        window.narrow(None);
        assert_eq!(window.permits.available_permits(), MIN_PERMITS);
        (0..2 * MAX_FREE_PERMITS).for_each(|_| window.widen());
        assert_eq!((window.permits.available_permits(), *window.size.lock()), (MAX_FREE_PERMITS, MAX_FREE_PERMITS));
    }

    #[test]
    fn a_permit_goes_to_the_group_that_has_waited_longest() {
        let window = RoundWindow::default();
        let mut permits = window.saturate();
        let permit = permits.pop();
        let mut waiting = [(); 3].map(|()| window.enter().boxed());
        assert!(window.is_full() && waiting.iter_mut().all(|group| group.now_or_never().is_none()));
        let [first, mut second, mut third] = waiting;
        drop((first, permit));
        assert!(window.try_enter().is_none(), "a new group must not overtake");
        assert!((&mut third).now_or_never().is_none());
        assert!((&mut second).now_or_never().flatten().is_some(), "the first group has stopped waiting");
    }
}
