//! Derives a command's id from a key that the caller chooses, so that any process can retry the command.
//!
//! Each key is a session with one command, whose low-water mark never rises. So the group keeps the command's record
//! until its expiry time, and refuses the command afterwards (`session_table.rs`). The caller provides that time, and
//! it is never corrected for clock offsets: a retry with a later time could outlive the record, and run again.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::digest::{SHA256, digest};

use crate::error::NotHappened;
use crate::sessions::command_envelope::{CommandId, KEY_SERIAL, SessionId};
use crate::value::LogTime;

impl CommandId {
    /// Returns the id for an idempotency key. The result must be the same in all releases.
    #[doc(hidden)]
    pub fn of_key(key: &str, expires: SystemTime) -> Result<Self, NotHappened> {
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
