//! Limits the rate of each end user on this node. The buckets outlast new tokens, and reloads of the signers.

use std::sync::OnceLock;

use dist_agent_api::RefusalReason;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::rate::show;
use quota::{Limiter, Rate, TakeError};

use super::{TokenHash, hash};

/// The most users whose buckets are not full. A full bucket makes room for another user.
const MAX_LIMITED_USERS: usize = 200_000;

/// The keys are hashes, so that long subjects need no more memory than short ones.
#[derive(Default)]
pub struct UserRates(OnceLock<Limiter<TokenHash>>);

impl UserRates {
    /// Counts one request.
    pub(super) fn take(&self, signer: &str, subject: &str, rate: Rate) -> Result<(), ApiError> {
        let limiter = self.0.get_or_init(|| Limiter::new(rate).with_max_buckets(MAX_LIMITED_USERS));
        let key = hash(format!("{signer:?}{subject}").as_bytes());
        limiter.take_with_rate(key, 1, rate).map_err(|refused| match refused {
            TakeError::Wait { retry_after } => {
                let message = format!(
                    "the user {subject:?} exceeds the `rate_limit` {} of the signer {signer:?}: retry after \
                     {retry_after:.0?}",
                    show(&rate)
                );
                ApiError { retry_after: Some(retry_after), ..ApiError::refusing(RefusalReason::RateLimit, message) }
            }
            _ => {
                let message = format!("this node already limits {MAX_LIMITED_USERS} users' rates: ask another node");
                ApiError::refusing(RefusalReason::RateBuckets, message)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_new_users_is_refused_and_resets_no_bucket() {
        let rate = Rate::new(quota::MAX_TIME_PER_TOKEN, 1).unwrap();
        let rates = UserRates(Limiter::new(rate).with_max_buckets(3).into());
        let refusal = |signer: &str, subject: &str| rates.take(signer, subject, rate).err()?.detail?.reason();
        assert_eq!([refusal("a", "bc"), refusal("ab", "c"), refusal("a", "c")], [None; 3]);
        assert_eq!(refusal("a", "new"), Some(RefusalReason::RateBuckets));
        assert_eq!(refusal("a", "bc"), Some(RefusalReason::RateLimit));
    }
}
