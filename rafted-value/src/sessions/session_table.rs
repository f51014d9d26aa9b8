//! The replicated table with which a group runs each command exactly once (Raft dissertation, section 6.3). For each
//! client session, the table records which serials (sequence numbers) ran, and their replies. It does no I/O. Its maps
//! are persistent data structures, so a clone for a snapshot is cheap, however large the table is.
//!
//! Each command carries its expiry time, `not_after`, and its session's *low-water mark*. The client never resends a
//! serial at or below that mark. Expiry is measured on the group's own clock, the *log time*.
//!
//! The first matching rule decides what happens to a command:
//!
//! ```text
//! serial <= low water                  expired: its caller has the outcome, or knows that it is unknown
//! there is a record of the serial      the stored reply: the command ran before, or this attempt must not run
//! log time > not_after                 expired
//! not_after is far ahead of log time   too far ahead: it does not run, because the client's clock is wrong
//! there is no room for a record        crowded: it does not run
//! otherwise                            it runs, and its record is kept until log time passes not_after
//! ```
//!
//! With these rules, no command runs twice. A record is removed only when its session's low-water mark reaches its
//! serial, or when log time passes its `not_after`. A retry that arrives after the removal is refused, either because
//! of the mark or because of its `not_after`. The mark itself is kept until log time passes the `not_after` of every
//! command that ran in the session. After that, the mark is not needed: an expired command stays expired, because log
//! time never goes back.
//!
//! The client numbers its attempts to send a command. The replicated value (the user's state machine) can refuse an
//! attempt. It does so with a reply for which `Value::ran` returns `false`. The record then stores the number of that
//! attempt, and only a later attempt may run.
//!
//! The replicated value may be a map, and another group may take over some of the map's keys. The records of the
//! commands on these keys then move to that group (`transfer.rs`).
//!
//! Most records are short-lived: once the caller has the outcome, the session's next commands raise the low-water mark,
//! which removes the record. So the latest few thousand records are kept in queues (`recent.rs`) instead of a
//! persistent map. A queue is much cheaper to update, but must be copied for each snapshot.
//!
//! Memory is limited by [`MAX_REMEMBERED`] and [`MAX_KEPT_REPLY_BYTES`], and a record's lifetime by [`MAX_AHEAD`].

mod transfer;
mod recent;

use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use self::recent::Recent;
use self::transfer::Export;
use crate::codec::{Coded, Malformed, Reader, Writer, coded};
use crate::sessions::command_envelope::{CommandId, SessionId};
use crate::value::{Host, LogTime, MalformedRecords, SessionRecords};

pub(crate) use self::transfer::{Moved, read as read_moved};

/// The maximum combined number of records and sessions in one group. At this number, the table takes about 200 MiB. New
/// commands are then refused.
pub(crate) const MAX_REMEMBERED: usize = 1 << 20;
/// At this number of records and sessions, a leader refuses new idempotency keys. The rest of the table is for commands
/// without a key, and for those that are already queued. Unit tests use a number that they can reach quickly.
pub(crate) const MAX_REMEMBERED_FOR_KEYS: usize = if cfg!(test) { 8 } else { 900_000 };
/// The maximum total size of the replies that one group stores. Once this size is reached, the group records only that
/// a command ran, without its reply.
pub(crate) const MAX_KEPT_REPLY_BYTES: usize = 64 << 20;
/// How far a command's `not_after` may be ahead of log time. The limit prevents a client with a wrong clock from
/// creating records that never expire. If a client's clock is correct, its `not_after` is at most about one hour ahead.
pub(crate) const MAX_AHEAD: Duration = Duration::from_secs(2 * 3_600);

/// Whether a command may run, according to the sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SessionDecision {
    /// The command has not run: run it, then call [`Sessions::record`].
    Run,
    /// The command ran before. Contains its reply, if the reply was stored.
    Ran(Option<Bytes>),
    /// Whether the command ran is no longer known, so it must not run now.
    Expired,
    /// The command must not run: its `not_after` is too far ahead of log time.
    TooFarAhead,
    /// The command must not run: the group remembers too many commands.
    Crowded,
}

/// No client has this session. Its low-water mark is the number of the last applied result (`LeaderResult`). So
/// snapshots have that number without a new format.
const RESULTS_SESSION: SessionId = SessionId(0x9B1D_64E0_7A52_4C3F_8E26_D5A9_01F7_C3B8);

/// The records of clients' commands. The module's description has the rules.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    sessions: OrdMap<SessionId, Session>,
    /// The latest records, up to [`MAX_RECENT`]. None of them is in `records`.
    recent: Recent<CommandRecord>,
    /// No record in `recent` expires before this time. If this is `None`, `recent` is empty.
    recent_until: Option<LogTime>,
    records: OrdMap<(SessionId, u64), CommandRecord>,
    /// The expiry queue for `records` and `sessions`. An entry is `(due time, session, serial)`. The entry for a
    /// session itself has the serial `SESSION_SENTINEL`.
    ///
    /// A session's entry is due at the time that `Session::until` had when the entry was queued. Later commands may
    /// have extended `until`. In that case the session stays, and its entry is queued again.
    expiry: OrdSet<(LogTime, SessionId, u64)>,
    /// Nothing expires before this time. This lets `expire` return immediately for nearly every command.
    nothing_before: LogTime,
    /// The size of the replies in all records.
    reply_bytes: usize,
    /// The newest format version among the applied commands. If a member cannot read this version, its program is
    /// outdated.
    version_in_use: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    low_water: u64,
    /// The latest `not_after` among the session's recorded commands. The low-water mark must be remembered until then.
    until: LogTime,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommandRecord {
    not_after: LogTime,
    key_hash: u32,
    reply: Option<Bytes>,
    /// The number of the attempt that the value refused to run. After a refusal, only later attempts may run. The field
    /// is `None` if the command ran.
    refused_attempt: Option<u32>,
}

/// The approximate size of the pieces in which sessions are written into a snapshot.
const PIECE_BYTES: usize = 64 << 10;

const SESSION_SENTINEL: u64 = u64::MAX;

/// The maximum number of records in `Sessions::recent`. When this limit is exceeded, all these records move to the
/// persistent maps. The move takes a few milliseconds. Most groups have fewer commands in flight than this.
const MAX_RECENT: usize = 4_096;

impl Sessions {
    /// Decides whether a command may run at log time `now`. Also removes the session's records whose serials are at or
    /// below the command's low-water mark.
    pub(crate) fn check(&mut self, id: &CommandId, now: LogTime) -> SessionDecision {
        let session = self.sessions.get(&id.session);
        let low_water = session.map_or(0, |session| session.low_water);
        if id.serial == SESSION_SENTINEL || id.serial <= low_water.max(id.low_water) {
            return SessionDecision::Expired;
        }
        if let Some(record) = self.ran(id) {
            let reply = record.reply.clone();
            self.raise_low_water(id.session, id.low_water);
            return SessionDecision::Ran(reply);
        }
        if now > id.not_after {
            return SessionDecision::Expired;
        }
        // Skip the next check if the group has no log time yet. Without a time of its own, the group cannot tell
        // whether a client's clock is ahead.
        if now != LogTime::default() && id.not_after > now.saturating_add(MAX_AHEAD) {
            return SessionDecision::TooFarAhead;
        }
        if id.low_water > low_water {
            self.raise_low_water(id.session, id.low_water);
        }
        if self.remembered() >= MAX_REMEMBERED { SessionDecision::Crowded } else { SessionDecision::Run }
    }

    /// Returns the record that prevents this attempt from running, if there is one. If the value has only refused an
    /// earlier attempt, this attempt may run, and the result is `None`.
    fn ran(&self, id: &CommandId) -> Option<&CommandRecord> {
        let has_ran = |record: &&CommandRecord| record.refused_attempt.is_none_or(|attempt| id.attempt <= attempt);
        self.found(id.session, id.serial).filter(has_ran)
    }

    /// Whether the table has recorded an outcome for this attempt of the command, which keeps it from running if it is
    /// applied by `until`. An idempotency key may be used again after its record has expired.
    pub(crate) fn has_outcome(&self, id: &CommandId, until: LogTime) -> bool {
        self.ran(id).is_some_and(|record| record.not_after >= until.min(id.not_after))
    }

    /// Whether there is room for another idempotency key, once the entries that expire before `now` are removed.
    pub(crate) fn has_room_for_key(&self, now: LogTime) -> bool {
        let Some(excess) = self.remembered().checked_sub(MAX_REMEMBERED_FOR_KEYS) else { return true };
        self.expiry.iter().take_while(|(at, ..)| *at < now).nth(excess).is_some()
    }

    /// The number of records and sessions.
    fn remembered(&self) -> usize {
        self.expiry.len() + self.recent.len()
    }

    fn found(&self, session: SessionId, serial: u64) -> Option<&CommandRecord> {
        self.recent.get(session, serial).or_else(|| self.records.get(&(session, serial)))
    }

    /// The records of a session from this serial on, in order.
    fn records_from(&self, id: SessionId, serial: u64) -> impl Iterator<Item = (u64, &CommandRecord)> {
        let all = (id, serial)..(id, SESSION_SENTINEL);
        let mut recent = self.recent.starting_at(id, serial).peekable();
        let mut settled = self.records.range(all).map(|((_, serial), record)| (*serial, record)).peekable();
        std::iter::from_fn(move || match (recent.peek(), settled.peek()) {
            (Some((serial, _)), Some((other, _))) if other < serial => settled.next(),
            (None, _) => settled.next(),
            _ => recent.next(),
        })
    }

    /// The newest format version among the applied commands, or `None` if no command was applied.
    pub(crate) fn version_in_use(&self) -> Option<u32> {
        self.version_in_use
    }

    /// Records that a result was applied. Numbers begin at 1.
    pub(crate) fn note_result(&mut self, number: u64) {
        if number > self.last_result() {
            let until = LogTime::from_millis(u64::MAX / 2);
            self.remember_session(RESULTS_SESSION, &Session { low_water: 0, until });
            self.raise_low_water(RESULTS_SESSION, number);
        }
    }

    /// Records that a command of this version was applied.
    pub(crate) fn use_version(&mut self, version: u32) {
        self.version_in_use = self.version_in_use.max(Some(version));
    }

    /// Records that the command ran, or that this attempt must not run. [`Sessions::check`] has already checked that
    /// the table has room for the record.
    pub(crate) fn record(&mut self, id: &CommandId, key_hash: u32, reply: Bytes, ran: bool) {
        self.remember_session(id.session, &Session { low_water: id.low_water, until: id.not_after });
        // If this is not the first attempt, there may be a record of an earlier attempt that the value refused. Remove
        // that record.
        if id.attempt > 0 {
            self.forget(id.session, id.serial);
        }
        let refused_attempt = (!ran).then_some(id.attempt);
        self.put_within_reply_limit(
            id.session,
            id.serial,
            CommandRecord { not_after: id.not_after, key_hash, reply: Some(reply), refused_attempt },
        );
    }

    fn remember_session(&mut self, id: SessionId, found: &Session) {
        // Usually nothing changes, and a persistent map is much cheaper to read than to change.
        if self.sessions.get(&id).is_some_and(|session| session.until >= found.until) {
            return;
        }
        match self.sessions.get_mut(&id) {
            Some(session) => session.until = found.until,
            None => {
                self.sessions.insert(id, found.clone());
                self.expire_at(found.until, id, SESSION_SENTINEL);
            }
        }
    }

    /// Adds records from another group, after this group has taken over some of that group's keys. This ignores
    /// [`MAX_REMEMBERED`], because a command could run twice if its record were dropped.
    pub(crate) fn adopt(&mut self, moved: Moved) {
        for (id, session, records) in moved {
            self.remember_session(id, &session);
            self.raise_low_water(id, session.low_water);
            let low_water = self.sessions.get(&id).map_or(0, |session| session.low_water);
            for (serial, record) in records {
                let known = self.found(id, serial);
                if serial > low_water && known.is_none_or(|known| known.refused_attempt.is_some()) {
                    self.forget(id, serial);
                    self.put_within_reply_limit(id, serial, record);
                }
            }
        }
    }

    /// Exports one part of the table. Scans the sessions in order until the part is full, starting after the position
    /// `after` (a session and a serial). The part contains the low-water mark of every scanned session. It contains a
    /// command's record only if the command ran and its key hash is in `range`.
    fn export_part(&self, range: RangeInclusive<u32>, after: Option<(u128, u64)>) -> SessionRecords {
        let mut exported = Export::default();
        let from = SessionId(after.map_or(0, |(session, _)| session));
        for (id, session) in self.sessions.range(from..) {
            let behind = after.filter(|(session, _)| *session == id.0).map_or(0, |(_, serial)| serial);
            if behind == SESSION_SENTINEL {
                continue;
            }
            exported.begin(*id, session);
            for (serial, record) in self.records_from(*id, behind + 1) {
                let moves = record.refused_attempt.is_none() && range.contains(&record.key_hash);
                if exported.check_record(serial, moves.then_some(record)) {
                    return exported.end(Some((id.0, serial)));
                }
            }
            if exported.check_record(SESSION_SENTINEL, None) {
                return exported.end(Some((id.0, SESSION_SENTINEL)));
            }
        }
        exported.end(None)
    }

    /// Adds a record for a serial that has none. The record's reply is kept only if all replies together stay within
    /// `MAX_KEPT_REPLY_BYTES`.
    fn put_within_reply_limit(&mut self, session: SessionId, serial: u64, mut record: CommandRecord) {
        let reply_bytes = self.reply_bytes;
        record.reply = record.reply.filter(|reply| reply_bytes + reply.len() <= MAX_KEPT_REPLY_BYTES);
        self.put(session, serial, record);
    }

    fn put(&mut self, session: SessionId, serial: u64, record: CommandRecord) {
        self.reply_bytes += record.reply.as_ref().map_or(0, Bytes::len);
        self.nothing_before = self.nothing_before.min(record.not_after);
        self.recent_until = Some(self.recent_until.map_or(record.not_after, |until| until.min(record.not_after)));
        self.recent.insert(session, serial, record);
        if self.recent.len() > MAX_RECENT {
            self.merge_recent();
        }
    }

    /// Moves the latest records into the persistent map.
    fn merge_recent(&mut self) {
        self.recent_until = None;
        for (session, serial, record) in std::mem::take(&mut self.recent).into_records() {
            self.expire_at(record.not_after, session, serial);
            self.records.insert((session, serial), record);
        }
    }

    fn expire_at(&mut self, at: LogTime, session: SessionId, serial: u64) {
        self.nothing_before = self.nothing_before.min(at);
        self.expiry.insert((at, session, serial));
    }

    /// Forgets everything that expired before `now`. This is cheap if nothing has expired.
    pub(crate) fn expire(&mut self, now: LogTime) {
        if self.nothing_before >= now {
            return;
        }
        if self.recent_until.is_some_and(|until| until < now) {
            self.merge_recent();
        }
        while let Some(&(at, id, serial)) = self.expiry.get_min() {
            if at >= now {
                self.nothing_before = self.recent_until.map_or(at, |until| until.min(at));
                return;
            }
            if serial != SESSION_SENTINEL {
                self.forget(id, serial);
                continue;
            }
            self.expiry.remove(&(at, id, serial));
            match self.sessions.get(&id) {
                Some(session) if session.until >= now => {
                    let until = session.until;
                    self.expire_at(until, id, serial);
                }
                _ => drop(self.sessions.remove(&id)),
            }
        }
        // The expiry queue is empty. If a record with an earlier expiry time is added later, `nothing_before` is
        // lowered again.
        self.nothing_before = now;
    }

    fn forget(&mut self, session: SessionId, serial: u64) {
        let at = (session, serial);
        let record = self.recent.remove(session, serial).or_else(|| {
            // Look the record up first. In a persistent map, `remove` is expensive even if the key is missing.
            let not_after = self.records.get(&at)?.not_after;
            self.expiry.remove(&(not_after, session, serial));
            self.records.remove(&at)
        });
        self.reply_bytes -= record.and_then(|record| record.reply).map_or(0, |reply| reply.len());
    }

    fn raise_low_water(&mut self, id: SessionId, low_water: u64) {
        match self.sessions.get_mut(&id) {
            Some(session) if low_water > session.low_water => session.low_water = low_water,
            _ => return,
        }
        self.recent.remove_up_to(id, low_water, |record| self.reply_bytes -= record.reply.map_or(0, |kept| kept.len()));
        if !self.records.is_empty() {
            let closed: Vec<u64> = self.records.range((id, 0)..=(id, low_water)).map(|(at, _)| at.1).collect();
            closed.into_iter().for_each(|serial| self.forget(id, serial));
        }
    }

    /// Returns the sessions and serials of the commands that have run, and whose replies are stored.
    pub(crate) fn with_replies(&self) -> Vec<(SessionId, u64)> {
        let of_session = |&id| self.records_from(id, 0).map(move |(serial, record)| ((id, serial), record));
        let records = self.sessions.keys().flat_map(of_session);
        records
            .filter(|(_, record)| record.reply.is_some() && record.refused_attempt.is_none())
            .map(|(at, _)| at)
            .collect()
    }

    /// Drops a command's reply, unless its record expires after `limit`. Returns whether the reply is gone. The record
    /// stays, so all replicas still agree on which commands run.
    pub(crate) fn drop_reply(&mut self, (session, serial): (SessionId, u64), limit: LogTime) -> bool {
        let Some(record) = self.found(session, serial).cloned() else { return true };
        let may_drop = record.not_after <= limit;
        if may_drop {
            self.forget(session, serial);
            self.put(session, serial, CommandRecord { reply: None, ..record });
        }
        may_drop
    }

    /// Writes the sessions in pieces of about [`PIECE_BYTES`]. A session is never split, so a piece can be larger.
    pub(crate) fn write_pieces(&self, mut put: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut writer = Writer::default();
        for (id, session) in &self.sessions {
            writer.u128(id.0);
            session.write(&mut writer);
            let records: Vec<_> = self.records_from(*id, 0).collect();
            writer.length(records.len());
            records.into_iter().for_each(|(serial, record)| record.write(serial, &mut writer));
            if writer.len() >= PIECE_BYTES {
                put(&std::mem::take(&mut writer).into_bytes())?;
            }
        }
        if writer.len() == 0 { Ok(()) } else { put(&writer.into_bytes()) }
    }

    /// Decodes one piece of a snapshot, and adds its sessions to the table.
    pub(crate) fn read_piece(&mut self, piece: &[u8]) -> Result<(), Malformed> {
        let mut reader = Reader::new(Bytes::copy_from_slice(piece), "sessions of a snapshot");
        while !reader.is_empty() {
            let (id, session) = (SessionId(reader.u128()?), Session::read(&mut reader)?);
            self.expire_at(session.until, id, SESSION_SENTINEL);
            self.sessions.insert(id, session);
            for _ in 0..reader.count(RECORD_BYTES)? {
                let (serial, record) = CommandRecord::read(&mut reader)?;
                self.put(id, serial, record);
            }
        }
        Ok(())
    }
}

/// Gives queries read-only access to the table, through their [`Context`](crate::Context).
impl Host for Sessions {
    fn last_result(&self) -> u64 {
        self.sessions.get(&RESULTS_SESSION).map_or(0, |session| session.low_water)
    }

    fn export_sessions(&self, range: RangeInclusive<u32>, after: Option<(u128, u64)>) -> SessionRecords {
        self.export_part(range, after)
    }

    /// A query must not change the table, so this only checks that the records can be decoded.
    fn adopt_sessions(&self, records: &[u8]) -> Result<(), MalformedRecords> {
        transfer::read(records).map(drop).map_err(|_| MalformedRecords)
    }
}

coded!(struct Session { low_water, until });

/// The minimum size of an encoded record.
const RECORD_BYTES: usize = 22;

impl CommandRecord {
    fn write(&self, serial: u64, writer: &mut Writer) {
        writer.u64(serial);
        writer.u64(self.not_after.as_millis());
        writer.u32(self.key_hash);
        writer.option(self.reply.as_ref(), |writer, reply| writer.slice(reply));
        writer.option(self.refused_attempt, Writer::u32);
    }

    fn read(reader: &mut Reader) -> Result<(u64, Self), Malformed> {
        let serial = reader.u64()?;
        let not_after = LogTime::from_millis(reader.u64()?);
        let key_hash = reader.u32()?;
        // Copy the reply, because a slice would keep the whole piece in memory.
        let reply = reader.option(|reader| Ok(Bytes::copy_from_slice(&reader.slice()?)))?;
        Ok((serial, Self { not_after, key_hash, reply, refused_attempt: reader.option(Reader::u32)? }))
    }
}

#[cfg(test)]
mod tests;
