//! Limits the streams and the open requests of each end user, so that one user cannot use up those of the node.

use std::collections::HashMap;
use std::sync::Arc;

use dist_agent_api::RefusalReason;
use dist_agent_core::node_support::http_error::ApiError;
use parking_lot::Mutex;

/// The most streams of one user, and also the most open requests.
const MAX_PER_USER: usize = 64;
/// On a node with low limits, a user gets at most `1 / SHARE_DIVISOR` of each.
const SHARE_DIVISOR: usize = 4;

/// A quota and a subject. Different tenants may have users with equal subjects.
type UserName = (String, String);

/// The places that users have taken, either for streams or for requests.
pub(super) struct UserShares {
    what: &'static str,
    max: usize,
    taken: Mutex<HashMap<UserName, usize>>,
}

/// Dropping this frees its places.
pub(super) struct UserPermit {
    shares: Arc<UserShares>,
    user: UserName,
    places: usize,
}

impl UserShares {
    pub(super) fn new(what: &'static str, node_max: usize) -> Arc<Self> {
        Arc::new(Self { what, max: (node_max / SHARE_DIVISOR).clamp(1, MAX_PER_USER), taken: Mutex::default() })
    }

    pub(super) fn take(self: &Arc<Self>, user: UserName, places: usize) -> Result<UserPermit, ApiError> {
        let Self { what, max, taken } = &**self;
        let (places, mut taken) = (places.min(*max), taken.lock());
        let own = taken.entry(user.clone()).or_default();
        if *own + places > *max {
            let message = format!("the user {:?} may have {max} {what} on this node: retry when one has ended", user.1);
            return Err(ApiError::refusing(RefusalReason::UserShare, message));
        }
        *own += places;
        Ok(UserPermit { shares: self.clone(), user, places })
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut taken = self.shares.taken.lock();
        match taken.get_mut(&self.user) {
            Some(own) if *own > self.places => *own -= self.places,
            _ => drop(taken.remove(&self.user)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_a_share_and_leaves_nothing_behind() {
        for (node_max, places, expected) in [(20_000, 1, 64), (20_000, 30, 2), (40, 1, 10), (40, 30, 1)] {
            let shares = UserShares::new("streams", node_max);
            let permits = [("a", "ann"), ("a", "bob"), ("b", "ann")].map(|(quota, subject)| {
                std::iter::from_fn(|| shares.take((quota.into(), subject.into()), places).ok()).collect::<Vec<_>>()
            });
            assert_eq!(permits.each_ref().map(Vec::len), [expected; 3]);
            drop(permits);
            assert!(shares.taken.lock().is_empty());
        }
    }
}
