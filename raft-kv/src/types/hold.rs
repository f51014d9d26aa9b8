//! Lets the layer above *hold* a node's timeouts and hook calls, for instance while its data is only a copy of another
//! cluster's. Held timeouts stay due, and held calls stay in their queue.

use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::routing::BoxFuture;

/// How often a held call checks whether it may run.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether the work that is due now must wait.
pub(crate) type Check = dyn Fn() -> BoxFuture<bool> + Send + Sync;

/// The hold of one node. The default never holds anything.
#[derive(Clone, Default)]
pub(crate) struct Hold {
    /// The reference is weak, because the node owns its hooks, and the check may own a handle of the node.
    check: Option<Arc<Mutex<Option<Weak<Check>>>>>,
}

impl Hold {
    /// Returns a hold that is on while it has no check.
    pub(crate) fn until_checked() -> Self {
        Self { check: Some(Arc::default()) }
    }

    pub(crate) fn set(&self, check: &Arc<Check>) {
        self.check.iter().for_each(|slot| *slot.lock() = Some(Arc::downgrade(check)));
    }

    pub(crate) async fn is_on(&self) -> bool {
        let Some(slot) = &self.check else { return false };
        let Some(check) = slot.lock().as_ref().and_then(Weak::upgrade) else { return true };
        check().await
    }

    /// Waits until the hold is off, and returns `true`. Gives up if it would have to wait although `leads` is `false`,
    /// because a node that is cut off must still learn that it has stepped down.
    pub(crate) async fn passed(&self, leads: impl Fn() -> bool + Send + Sync) -> bool {
        let off = async {
            while self.is_on().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let deposed = async {
            while leads() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = off => true,
            () = deposed => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hold_is_off_only_while_its_check_says_so() {
        assert!(!Hold::default().is_on().await);
        let hold = Hold::until_checked();
        assert!(hold.is_on().await);
        for is_on in [true, false] {
            let check: Arc<Check> = Arc::new(move || Box::pin(async move { is_on }));
            hold.set(&check);
            assert_eq!(hold.is_on().await, is_on);
        }
        assert!(hold.is_on().await, "the check is dropped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_call_waits_only_while_its_replica_leads() {
        assert!(Hold::default().passed(|| false).await);
        let (hold, began) = (Hold::until_checked(), tokio::time::Instant::now());
        let unanswered: Arc<Check> = Arc::new(|| Box::pin(std::future::pending()));
        hold.set(&unanswered);
        for _ in 0..2 {
            assert!(!hold.passed(|| began.elapsed() < 4 * POLL_INTERVAL).await);
            assert_eq!(began.elapsed(), 4 * POLL_INTERVAL);
        }
    }
}
