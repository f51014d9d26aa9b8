//! Lets the layer above *hold* a node's timeouts and hook calls, for instance while its data is only a copy of another
//! cluster's. Held timeouts stay due, and held calls stay in their queue.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rafted_value::BoxFuture;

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

    /// Waits until the hold is off.
    pub(crate) async fn passed(&self) {
        while self.is_on().await {
            tokio::time::sleep(POLL_INTERVAL).await;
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
}
