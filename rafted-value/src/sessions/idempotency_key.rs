//! Derives a command's id from a key that the caller chooses, so that any process can retry the command.
//!
//! Each key is a session with one command, whose low-water mark never rises. So the group keeps the command's record
//! until its expiry time, and refuses the command afterwards (`session_table.rs`). The caller provides that time, and
//! it is never corrected for clock offsets: a retry with a later time could outlive the record, and run again.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::digest::{SHA256, digest};

use crate::error::NotHappened;
use crate::sessions::client_session::{MAX_REPEATABLE, RequestId};
use crate::sessions::command_envelope::{CommandId, KEY_SERIAL, SessionId};
use crate::value::LogTime;

/// The argument of `run_once`, which names a command so that a retry does not run it again. You can pass:
///
/// | argument | who can retry | for how long |
/// |---|---|---|
/// | a text, such as `"order-4711"` | any process, even after a restart | an hour; a later retry runs again |
/// | [`IdempotencyKey::until`] | any process, even after a restart | until the given time; a later retry fails |
/// | a reference to a [`RequestId`] | this process | while the id is valid; the group forgets it when you drop it |
///
/// Give each command its own text, which must not be empty. The group compares only keys: another command with a used
/// key does not run, and gets the first command's reply. `NotHappened` describes only one call, so an earlier call
/// with the key may still have run. A group remembers about 450,000 texts, and then refuses new ones with `Overloaded`
/// until some expire. So choose a short time if you send many.
#[derive(Debug, Clone)]
pub struct IdempotencyKey(Name);

#[derive(Debug, Clone)]
enum Name {
    Text(String, Option<SystemTime>),
    Id(CommandId),
}

impl IdempotencyKey {
    /// With the same `key` and `expires`, a command runs at most once. So save both before the first call, or derive
    /// them from saved data.
    ///
    /// Until `expires`, a retry gets the first reply. Afterwards, the command no longer runs, and fails with
    /// [`Expired`](crate::error::UnknownOutcome::Expired): query the value then. `expires` is rounded down to seconds,
    /// and compared with the group's [log time](crate::LogTime). It may be at most 2 h ahead.
    pub fn until(key: &str, expires: SystemTime) -> Self {
        Self(Name::Text(key.to_owned(), Some(expires)))
    }

    /// Returns the id of a command that is sent at the time `now`.
    pub fn id(&self, now: LogTime) -> Result<CommandId, NotHappened> {
        match &self.0 {
            Name::Text(key, expires) => CommandId::of_key(key, expires.unwrap_or((now + MAX_REPEATABLE).into())),
            Name::Id(id) => Ok(*id),
        }
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for IdempotencyKey {
    fn from(key: &T) -> Self {
        Self(Name::Text(key.as_ref().to_owned(), None))
    }
}

impl From<&RequestId> for IdempotencyKey {
    fn from(id: &RequestId) -> Self {
        Self(Name::Id(id.id()))
    }
}

impl CommandId {
    /// Returns the id for an idempotency key. The result must be the same in all releases.
    pub(crate) fn of_key(key: &str, expires: SystemTime) -> Result<Self, NotHappened> {
        if key.is_empty() {
            return Err(NotHappened::Malformed("the idempotency key is empty; give each command its own key".into()));
        }
        // Keys may come from a service's users, who must be unable to construct a collision.
        let hash = digest(&SHA256, key.as_bytes());
        let session = SessionId(u128::from_be_bytes(std::array::from_fn(|at| hash.as_ref()[at])));
        // Callers often save a time without its fraction of a second.
        let seconds = expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let not_after = LogTime::default() + Duration::from_secs(seconds);
        Ok(Self { session, serial: KEY_SERIAL, low_water: 0, not_after, attempt: 0 })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::sessions::session_table::{SessionDecision, Sessions};

    #[test]
    fn a_key_has_this_id_and_never_runs_twice_across_a_snapshot() {
        let id = CommandId::of_key("abc", UNIX_EPOCH + Duration::from_millis(9_500)).unwrap();
        assert_eq!((id.session.0, id.serial), (0xba78_16bf_8f01_cfea_4141_40de_5dae_2223, 1 << 62));
        let (mut sessions, mut restored, reply) = (Sessions::default(), Sessions::default(), Bytes::from("reply"));
        assert_eq!(sessions.check(&id, LogTime::from_millis(1)), SessionDecision::Run);
        sessions.record(&id, 0, reply.clone(), true);
        sessions.write_pieces(|piece| restored.read_piece(piece).map_err(std::io::Error::other)).unwrap();
        for (now, expected) in [(9_000, SessionDecision::Ran(Some(reply))), (9_001, SessionDecision::Expired)] {
            restored.expire(LogTime::from_millis(now));
            assert_eq!(restored.check(&id, LogTime::from_millis(now)), expected);
        }
    }
}
