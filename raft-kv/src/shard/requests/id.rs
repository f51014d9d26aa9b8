//! Decodes the id of a request. Its stored form, [`Once`], is a public type that cannot get new fields. So the
//! beginning of the client's name says what the fields mean:
//!
//! ```text
//!   \1 millis \1 name      the key keeps the request for that time; the name may begin with one of the next three
//!   \2 other \2 name        the request may have run under another name: `SERIAL FINGERPRINT NAME` (from forms 7 on)
//!   ~name                  a client that asks the key to forget it when it is done
//!   =text                  a single request with a free-form name
//!   >epoch epoch sender    a request of a sequence; `fingerprint` is a time
//!   _auto7_name            a client whose serials say which of its earlier requests it has finished
//! ```

use std::time::Duration;

use rafted_value::LogTime;

use super::retention::{KEPT_FOR, Retention};
use crate::shard::message::Once;

/// The name prefix of clients that clean up after themselves: they send `ForgetClient` once they no longer need the
/// key's records of their requests.
pub const PROGRAM: char = '~';

/// The name prefix of a client that stands for a single request. The request's free-form name follows the prefix.
pub const TEXT: char = '=';

/// No client's name contains one of these three characters.
const SEQUENCE: char = '>';
const RETENTION_DELIMITER: char = '\u{1}';
const OTHER_DELIMITER: char = '\u{2}';

/// The name prefix of the clients that the libraries generate. It is valid in all releases, and no user would choose it.
/// Their serial is `100 * NUMBER + OPEN`: the client will retry no request with a number below `NUMBER - OPEN`.
const GENERATED: &str = "_auto7_";
const SERIALS_PER_NUMBER: u64 = 100;

/// The meaning of a [`Once`].
pub(crate) enum RequestId {
    /// The last field is another name under which the request may have run.
    Named(Named, Retention, Option<Named>),
    /// The request's position, and the name of its sender's mark (`sequences.rs`).
    InSequence(Position, String),
    /// A request of a sequence whose position cannot be read.
    Malformed,
}

/// A request that is recorded in a window or a receipt.
#[derive(Debug, Clone)]
pub(crate) struct Named {
    pub(super) client: String,
    pub(super) serial: u64,
    /// A hash of the request.
    pub(super) fingerprint: u64,
}

/// The place of a request in its sequence. Requests are ordered by epoch, and then by serial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Rises whenever the sender restarts its serials.
    pub epoch: [u64; 2],
    /// At least 1. Serials may have gaps.
    pub serial: u64,
    /// The request was not sent before this time.
    pub since: LogTime,
}

impl Named {
    /// Returns the same request with the free-form name `CLIENT:SERIAL`.
    pub(super) fn as_text(&self) -> Self {
        Self { client: format!("{TEXT}{}:{}", self.client, self.serial), serial: 0, fingerprint: self.fingerprint }
    }

    /// Returns the serial up to which the client will retry no request, if its own serial says so.
    pub(super) fn finished_up_to(&self) -> Option<u64> {
        let (number, open) = (self.serial / SERIALS_PER_NUMBER, self.serial % SERIALS_PER_NUMBER);
        let oldest = number.checked_sub(open).filter(|_| self.client.starts_with(GENERATED))?;
        (oldest * SERIALS_PER_NUMBER).checked_sub(1)
    }
}

impl From<Once> for RequestId {
    fn from(mut once: Once) -> Self {
        if once.client.starts_with(SEQUENCE) {
            return once.in_sequence().unwrap_or(Self::Malformed);
        }
        let retention = once.take_retention();
        let other = once.take_other();
        let named = Named { client: once.client, serial: once.serial, fingerprint: once.fingerprint };
        Self::Named(named, retention, other)
    }
}

impl Position {
    /// Encodes the position in a [`Once`], because that public type cannot get new fields.
    pub fn to_once(self, sender: &str) -> Once {
        let Self { epoch: [high, low], serial, since } = self;
        Once { client: format!("{SEQUENCE}{high} {low} {sender}"), serial, fingerprint: since.as_millis() }
    }
}

impl Once {
    /// Sets the client's retention time: the key remembers the client for at least `time`. The default is a day.
    ///
    /// The time is encoded as a prefix of the client's name. A separate field in `Once`, or a new variant of
    /// `ShardCommand`, would break existing code that builds or exhaustively matches these public types.
    #[must_use]
    pub fn kept_for(mut self, time: Duration) -> Self {
        self.client = format!("{RETENTION_DELIMITER}{}{RETENTION_DELIMITER}{}", time.as_millis(), self.client);
        self
    }

    pub(crate) fn remembered_for(&self) -> Duration {
        self.retention_and_name().map_or(KEPT_FOR, |(time, _)| time)
    }

    /// Strips the retention time from the client's name, and returns it.
    pub(crate) fn take_retention(&mut self) -> Retention {
        let Some((time, name)) = self.retention_and_name() else { return Retention::FirstRelease };
        self.client.drain(..self.client.len() - name.len());
        Retention::Requested(time)
    }

    /// Adds another name under which the request may have run. Call this before [`Once::kept_for`].
    pub(crate) fn or(self, Self { client, serial, fingerprint }: Self) -> Self {
        let client = format!("{OTHER_DELIMITER}{serial} {fingerprint} {client}{OTHER_DELIMITER}{}", self.client);
        Self { client, ..self }
    }

    /// Returns the client's name without the prefix of [`Once::or`].
    pub(crate) fn own_client(&self) -> &str {
        self.other_and_name().map_or(&self.client, |(_, name)| name)
    }

    fn take_other(&mut self) -> Option<Named> {
        let (other, name) = self.other_and_name()?;
        self.client = name.to_owned();
        Some(other)
    }

    fn other_and_name(&self) -> Option<(Named, &str)> {
        let (other, name) = self.client.strip_prefix(OTHER_DELIMITER)?.split_once(OTHER_DELIMITER)?;
        let mut parts = other.splitn(3, ' ');
        let (serial, fingerprint) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some((Named { client: parts.next()?.to_owned(), serial, fingerprint }, name))
    }

    fn retention_and_name(&self) -> Option<(Duration, &str)> {
        let (millis, name) = self.client.strip_prefix(RETENTION_DELIMITER)?.split_once(RETENTION_DELIMITER)?;
        Some((Duration::from_millis(millis.parse().ok()?), name))
    }

    fn in_sequence(&self) -> Option<RequestId> {
        let mut parts = self.client.strip_prefix(SEQUENCE)?.splitn(3, ' ');
        let epoch = [parts.next()?.parse().ok()?, parts.next()?.parse().ok()?];
        let position = Position { epoch, serial: self.serial, since: LogTime::from_millis(self.fingerprint) };
        Some(RequestId::InSequence(position, format!("{SEQUENCE}{}", parts.next()?)))
    }
}
