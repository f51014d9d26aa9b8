//! Runs a value without a Raft group. Like a group, the harness detects duplicate commands by keeping *session records*
//! of the commands that have run. Use the harness to test a key-value store that moves keys from one group to another.
//! The session records must move with the keys, so such a test needs them.

use std::io;

use bytes::Bytes;

use crate::sessions::command_envelope::CommandId;
use crate::sessions::command_requests::CommandRequests;
use crate::sessions::session_table::{SessionDecision, Sessions};
use crate::value::wire::{WireError, decode, encode};
use crate::value::{Context, LogTime, Value};

/// The value of one replica, together with the other state that a group stores. That state includes the session records
/// and the log time (the timestamp of the newest log entry).
#[derive(Debug, Clone, Default)]
pub struct ValueHarness<V> {
    value: V,
    sessions: Sessions,
    log_time: LogTime,
    index: u64,
    keeps_log: bool,
}

/// The outcome of a command in a [`ValueHarness`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HarnessOutcome<R> {
    /// The command has run, now or earlier. This is its reply.
    Reply(R),
    /// It is no longer known whether the command ran, or what its reply was.
    Unknown,
    /// The command did not run, for one of two reasons. Either the table of session records is full, or the expiry time
    /// in the command's id is too far ahead of the log time.
    Refused,
}

impl<V: Value> ValueHarness<V> {
    /// Applies a command as if it were a log entry with the timestamp `stamp`. The log time never goes back. `key_hash`
    /// is the hash of the key to which the command belongs.
    pub fn command(
        &mut self,
        stamp: LogTime,
        id: Option<CommandId>,
        key_hash: u32,
        command: V::Command,
    ) -> Result<HarnessOutcome<V::Reply>, WireError> {
        self.index += 1;
        self.log_time = self.log_time.max(stamp);
        self.sessions.expire(self.log_time);
        if let Some(id) = &id {
            match self.sessions.check(id, self.log_time) {
                SessionDecision::Run => {}
                SessionDecision::Ran(Some(kept)) => return Ok(HarnessOutcome::Reply(decode(&kept)?)),
                SessionDecision::Ran(None) | SessionDecision::Expired => return Ok(HarnessOutcome::Unknown),
                SessionDecision::TooFarAhead | SessionDecision::Crowded => return Ok(HarnessOutcome::Refused),
            }
        }
        let requests = CommandRequests::default();
        let context = Context::new(self.log_time, self.index, None).with_host(&requests);
        let reply = self.value.command_in(&context, command);
        let asked = requests.take();
        asked.sessions.into_iter().for_each(|moved| self.sessions.adopt(moved));
        self.log_time = self.log_time.max(asked.log_time);
        self.keeps_log |= asked.keeps_log;
        if let Some(id) = &id {
            let kept = Bytes::copy_from_slice(&encode(&reply)?);
            self.sessions.record(id, key_hash, kept, V::ran(&reply));
        }
        Ok(HarnessOutcome::Reply(reply))
    }

    /// Answers a query. Inside the query, [`Context::keeps_log`] returns whether any earlier command has called
    /// [`Context::keep_log`]. That call declares that an older program cannot read the value from a snapshot.
    pub fn query(&self, query: V::Query) -> V::Answer {
        let context = Context::new(self.log_time, self.index, None);
        let context = context.with_host(&self.sessions).with_written(V::VERSION, self.keeps_log);
        match self.value.long_query(&context, &query) {
            Some(long) => long(&context.with_host(&Sessions::default())),
            None => self.value.query_in(&context, query),
        }
    }

    /// The value.
    pub fn value(&self) -> &V {
        &self.value
    }

    /// Lets the value move all that it can to its table.
    pub fn tidy(&mut self) {
        self.value.tidy_table(&Context::new(self.log_time, 0, None), u64::MAX);
    }

    /// The log time of the last command.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// Returns a copy made by encoding and decoding the value and the sessions, as for a snapshot.
    pub fn restored(&self) -> io::Result<Self> {
        let bytes = encode(&self.value).map_err(io::Error::other)?;
        let mut sessions = Sessions::default();
        self.sessions.write_pieces(|piece| sessions.read_piece(piece).map_err(io::Error::other))?;
        Ok(Self { value: decode(&bytes).map_err(io::Error::other)?, sessions, ..*self })
    }
}
