//! Keeps idempotency keys from filling the table of sessions, which would stop all commands for up to two hours. The
//! leader refuses a key before it reaches the log, so all releases still apply the log in the same way.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shared;
use crate::error::NotHappened;
use crate::sessions::command_envelope::CommandId;
use crate::sessions::session_table::MAX_REMEMBERED_FOR_KEYS;
use crate::storage::snapshot::Content;
use crate::value::LogTime;

/// The minimum time between two warnings about refused keys.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl Shared {
    pub(super) fn update_key_limit(&self, state: &Content) {
        self.is_key_limit_reached.store(!state.sessions.has_room_for_key(state.log_time), Ordering::Relaxed);
    }

    /// Whether a command with an idempotency key must pass [`Shared::admit_key`].
    pub(crate) fn is_key_limit_reached(&self) -> bool {
        self.is_key_limit_reached.load(Ordering::Relaxed)
    }

    /// Accepts a retry, and a new key for which there is room. This blocks while commands are applied.
    pub(crate) fn admit_key(&self, id: &CommandId) -> Result<(), NotHappened> {
        // Only an applied command advances the log time and removes expired keys. So predict that command's time.
        let now = self.log_time().max(self.wall());
        let state = self.state.read();
        if state.sessions.has_outcome(id, LogTime::default()) || state.sessions.has_room_for_key(now) {
            return Ok(());
        }
        drop(state);
        let (group, keys, refused_at) = (self.group.clone(), MAX_REMEMBERED_FOR_KEYS / 2, self.monotonic());
        let mut summary = self.summary.lock();
        if refused_at >= summary.next_key_warning {
            summary.next_key_warning = refused_at + WARNING_INTERVAL;
            drop(summary);
            tracing::warn!(%group, keys, "idempotency keys refused until some expire; use earlier expiry times");
        }
        Err(NotHappened::Overloaded { group, queued: keys })
    }
}
