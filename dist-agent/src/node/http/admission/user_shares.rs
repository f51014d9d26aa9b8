//! Limits the streams and the open requests of each end user, so that one user cannot use up those of the node.

use std::collections::HashMap;
use std::sync::Arc;

use axum::http::{HeaderMap, Version};
use checked_locks::Mutex;
use dist_agent_api::RefusalReason;
use dist_agent_core::node_support::http_error::ApiError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::node::http::request::{deduct_wait, timeout_of};

/// The most streams of one user, and also the most open requests.
const MAX_PER_USER: usize = 64;
/// On a node with low limits, a user gets at most `1 / SHARE_DIVISOR` of each.
const SHARE_DIVISOR: usize = 4;
/// The most open and waiting requests of one user. Chromium sends at most 256 over one connection.
const MAX_QUEUE_PER_USER: usize = 512;
/// The most waiting requests of all users.
const MAX_WAITING: usize = 4_096;

/// A quota and a subject. Different tenants may have users with equal subjects.
type UserName = (String, String);

/// The places that users have taken, either for streams or for requests.
pub(super) struct UserShares {
    what: &'static str,
    max: usize,
    taken: Mutex<HashMap<UserName, Share>>,
    waiting: Semaphore,
}

struct Share {
    free: Arc<Semaphore>,
    /// The number of the user's permits, including those that wait for their places.
    permits: usize,
}

/// Dropping this frees its places.
pub(super) struct UserPermit {
    shares: Arc<UserShares>,
    user: UserName,
    places: Option<OwnedSemaphorePermit>,
}

impl UserShares {
    pub(super) fn new(what: &'static str, node_max: usize) -> Arc<Self> {
        let max = (node_max / SHARE_DIVISOR).clamp(1, MAX_PER_USER);
        Arc::new(Self { what, max, taken: Mutex::default(), waiting: Semaphore::new(MAX_WAITING) })
    }

    pub(super) fn take(self: &Arc<Self>, user: UserName, places: usize) -> Result<UserPermit, ApiError> {
        self.enter(user, places).0.or_refusal()
    }

    /// Like [`Self::take`], but an HTTP/2 request may spend half of its timeout waiting. With HTTP/1.1, a browser
    /// queues a burst of requests itself. With HTTP/2, it sends them all at the same time.
    pub(super) async fn take_for(
        self: &Arc<Self>,
        version: Version,
        headers: &mut HeaderMap,
        user: UserName,
        places: usize,
    ) -> Result<UserPermit, ApiError> {
        let (mut permit, queue) = self.enter(user, places);
        if let Some(queue) = queue
            && version == Version::HTTP_2
            && let Ok(_waiting) = self.waiting.try_acquire()
        {
            let (allowed, began) = (timeout_of(headers)?, Instant::now());
            let freed = queue.acquire_many_owned(places.min(self.max) as u32);
            permit.places = timeout(allowed / 2, freed).await.ok().and_then(Result::ok);
            deduct_wait(headers, allowed, began.elapsed());
        }
        permit.or_refusal()
    }

    /// Returns a permit, which has its places if they are free. Otherwise, also returns the user's queue if it has
    /// room.
    fn enter(self: &Arc<Self>, user: UserName, places: usize) -> (UserPermit, Option<Arc<Semaphore>>) {
        let mut taken = self.taken.lock();
        let unused = || Share { free: Arc::new(Semaphore::new(self.max)), permits: 0 };
        let share = taken.entry(user.clone()).or_insert_with(unused);
        share.permits += 1;
        let places = share.free.clone().try_acquire_many_owned(places.min(self.max) as u32).ok();
        let queue = (places.is_none() && share.permits <= MAX_QUEUE_PER_USER).then(|| share.free.clone());
        (UserPermit { shares: self.clone(), user, places }, queue)
    }
}

impl UserPermit {
    fn or_refusal(self) -> Result<Self, ApiError> {
        if self.places.is_some() {
            return Ok(self);
        }
        let (UserShares { what, max, .. }, subject) = (&*self.shares, &self.user.1);
        let message = format!("the user {subject:?} may have {max} {what} on this node: retry when one has ended");
        Err(ApiError::refusing(RefusalReason::UserShare, message))
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut taken = self.shares.taken.lock();
        match taken.get_mut(&self.user) {
            Some(share) if share.permits > 1 => share.permits -= 1,
            _ => drop(taken.remove(&self.user)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::http::Request;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_over_http_2_waits_in_a_bounded_queue() {
        // Each request takes 1 s. The last number is how many are admitted.
        for (version, timeout_ms, expected) in [
            (Version::HTTP_11, 60_000_u64, MAX_PER_USER),
            (Version::HTTP_2, 60_000, MAX_QUEUE_PER_USER),
            (Version::HTTP_2, 3_000, 2 * MAX_PER_USER),
        ] {
            let (shares, mut burst) = (UserShares::new("requests", 4_096), JoinSet::new());
            for _ in 0..600 {
                let (shares, began) = (shares.clone(), Instant::now());
                let request = Request::builder().version(version).header("x-timeout-ms", timeout_ms);
                let mut request = request.body(()).unwrap();
                burst.spawn(async move {
                    let _permit = shares
                        .take_for(request.version(), request.headers_mut(), ("q".into(), "ann".into()), 1)
                        .await
                        .ok()?;
                    let total = timeout_of(request.headers()).unwrap() + began.elapsed();
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    Some(total.as_millis() as u64)
                });
            }
            let admitted: Vec<u64> = burst.join_all().await.into_iter().flatten().collect();
            assert_eq!(admitted, vec![timeout_ms; expected]);
            assert!(shares.taken.lock().is_empty());
        }
    }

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
