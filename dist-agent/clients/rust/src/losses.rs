//! Keeps requests off connections that may have died unnoticed. A NAT or a load balancer that fails over forgets all
//! its connections at the same time, so one lost request casts doubt on the idle connections to every node.

use std::time::{Duration, Instant};

use checked_locks::Mutex;

use super::call::Outcome;

/// When a request was last lost after it had been sent.
#[derive(Debug, Default)]
pub(crate) struct Losses(Mutex<Option<Instant>>);

impl Losses {
    pub(crate) fn record(&self, outcome: &Outcome) {
        if matches!(outcome, Outcome::Lost { was_sent: true, .. }) {
            *self.0.lock() = Some(Instant::now());
        }
    }

    /// Returns a limit for the idle time that excludes the connections from before the last loss.
    pub(crate) fn max_idle_age(&self, agent: &ureq::Agent) -> Duration {
        self.0.lock().map_or(Duration::MAX, |at| at.elapsed()).min(agent.config().max_idle_age())
    }
}

/// Says why a request to a node got no answer.
pub(crate) fn describe(error: &ureq::Error) -> String {
    #[cfg(feature = "https")]
    if let ureq::Error::Io(error) = error
        && let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>())
        && matches!(cause, rustls::Error::InvalidCertificate(_))
    {
        return format!("its certificate is not trusted ({cause})");
    }
    if matches!(error, ureq::Error::Timeout(_)) { "timeout: no answer".to_owned() } else { error.to_string() }
}
