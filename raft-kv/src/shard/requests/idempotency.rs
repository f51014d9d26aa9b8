//! Makes sure that a named request runs only once on each key of the key-value store. A request is *named* if it
//! carries its client's name and a sequence number, called its *serial*. The two together are the request's name. Each
//! key records which requests have run, and their replies. These records outlive the key's value. Each record has a
//! *fingerprint*, a hash of the request, to detect that a name was reused for a different request.
//!
//! ```text
//!                      the client is new to the key --------------> run   (too many others: too_many_clients)
//! (client, serial) --> a record, another fingerprint --------------> idempotency_conflict
//!                      an expired record --------------------------> serial_too_old
//!                      a record, its reply was not kept -----------> already_done
//!                      a record -----------------------------------> the kept reply
//!                      no record, older than the last 64 serials --> serial_too_old
//!                      no record ----------------------------------> run, keep a record
//! ```
//!
//! The crate `rafted-value` already deduplicates every command, with its client sessions (`sessions.rs`). But a session
//! covers only the automatic retries within one call in one process. A named request is deduplicated even if a second
//! call sends it, from any process, even weeks later. For example, the crate `dist-agent` sends messages between its
//! agents as named requests. The sender's shard may resend such a message after a change of leader.
//!
//! For each client, a key keeps a *window*: the records of the 64 highest serials that have run. So serials can have
//! gaps, and up to 64 requests can be in flight at the same time, in any order. A request can also be named by a
//! free-form text instead of a client and a serial. Such a request gets a compact record, called a *receipt*
//! (`receipts.rs`). Older data formats have no receipts, so they treat the text as the name of a client that sends only
//! one request.
//!
//! Each client chooses a retention time. The key forgets a client that has been idle for that long, measured in *log
//! time* (the group's replicated clock). A key remembers a limited number of clients. At that limit, it refuses new
//! clients. It never evicts a record early to make room, because the record's request could then run twice. The total
//! size of a key's replies is limited, too. If the replies exceed that size, the older replies are dropped. The key
//! still remembers that those requests ran.
//!
//! From forms 5 on, windows are rows (`window_rows.rs`), which have neither of these limits. A window in a cell moves
//! there with its client's next request.
//!
//! Two requests with the same name count as different requests if they address different keys. So both run, and the
//! reuse of the name goes unnoticed. Detecting it would require one central place that sees the client's requests to
//! all keys.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdSet;
use rafted_value::rkyv::with::Skip;
use rafted_value::rkyv::{Archive, Deserialize, Serialize};
use rafted_value::{Context, LogTime, Wire};

use super::id::{Named, PROGRAM};
use super::replies;
use super::retention::{KEPT_FOR, Retention, has_expired};
use crate::envelope::opaque;
use crate::keyed_value::KeyedValue;
use crate::rows::batch::InOneCopy;
use crate::shard::archive::{Key, SharedMap};
use crate::shard::message::{Refused, ShardReply, VersionedReply};

/// The maximum number of serials that a client can have in flight on one key. The key keeps the replies to this many of
/// the client's requests.
pub const WINDOW: usize = 64;

/// The maximum number of clients with serial numbers that a key remembers. The key remembers up to [`WINDOW`] requests
/// of each client. From version 5 of the cluster's data formats on, the number of clients has no limit.
pub const MAX_CLIENTS_PER_KEY: usize = 10_000;

/// The maximum number of clients per key in the first published version of this crate (`Retention::FirstRelease`).
const FIRST_MAX_CLIENTS: usize = 256;

/// The maximum number of [`PROGRAM`] clients that a key remembers. These clients ask the key to forget them when they
/// are done. They do not count towards `MAX_CLIENTS_PER_KEY`.
pub const MAX_PROGRAMS_PER_KEY: usize = 2_048;

/// The maximum size of an encoded reply that a key keeps, in bytes.
pub const MAX_KEPT_REPLY_BYTES: usize = 4_096;

/// The maximum total size of the replies that a key keeps, in bytes. When it is exceeded, the older half of the replies
/// is dropped. From version 5 of the cluster's data formats on, there is no such limit.
///
/// The replies to requests without a serial number do not count, and are all kept. Before version 4 of the cluster's
/// data formats, those above 256 bytes share a second budget of this size, or of 128 bytes per request if that is more.
pub const MAX_KEPT_BYTES_PER_KEY: u64 = 16 << 20;

/// While a key has fewer clients than this, its `Vec` of clients grows by one element at a time, to save memory.
const FEW_CLIENTS: usize = 8;

/// Estimates of the memory, in bytes, that each key, each client and each record needs. A client's estimate includes
/// its name. The key's text and the replies are counted separately.
const KEY_OVERHEAD_BYTES: u64 = 160;
const CLIENT_OVERHEAD_BYTES: u64 = 80;
const RECORD_OVERHEAD_BYTES: u64 = 80;

/// The clients of all keys in one *cell*, a part of the shard's hash range.
#[derive(Debug, Clone, Default)]
pub(crate) struct Clients {
    by_key: SharedMap<KeyClients>,
    /// For each key, the timestamp (`ClientWindow::used`) of the client that expires first.
    idle: OrdSet<(LogTime, Key)>,
    memory_bytes: u64,
}

/// The clients of one key, sorted by name; never empty.
#[derive(Debug, Clone, Default, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct KeyClients {
    clients: Vec<ClientWindow>,
    /// A cache, so that a command need not read every client. It is not stored, so it is `None` for a key that comes
    /// from a snapshot or from another shard. The next change recomputes it.
    #[rkyv(with = Skip)]
    totals: Option<Totals>,
}

opaque!(KeyClients);

/// Sums over all clients of a key.
#[derive(Debug, Clone, Copy)]
struct Totals {
    /// The timestamp (`ClientWindow::used`) of the client that expires first.
    idle_since: LogTime,
    reply_bytes: u64,
    records: u64,
}

#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct ClientWindow {
    pub(crate) name: Box<str>,
    /// The client is forgotten one day after this time. Normally, this is the time of the client's last request. A
    /// shorter retention time is stored by backdating. For example, for a retention time of one hour, this field is set
    /// to 23 hours before the request. For more than a day, it is in the future.
    pub(crate) used: LogTime,
    /// The records, sorted by serial; at least one, and at most [`WINDOW`].
    records: Vec<RequestRecord>,
}

#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct RequestRecord {
    serial: u64,
    /// The record expires a day after this time. Unlike `ClientWindow::used`, it is never backdated.
    at: LogTime,
    fingerprint: u64,
    reply: KeptReply,
}

/// The record of a request that has run.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) enum KeptReply {
    /// The request ran, and this is its reply.
    Reply {
        /// The encoded reply, which snapshots share.
        #[rkyv(with = InOneCopy)]
        bytes: Arc<[u8]>,
        /// The version of the key after the request.
        version: Option<u64>,
    },
    /// The request ran, but its reply was too large to keep, is too old, or was dropped to make room for newer replies.
    Gone,
    /// The precondition of the request did not hold.
    PreconditionFailed {
        /// The version of the key at that time.
        version: Option<u64>,
    },
    /// The value has refused the request. Only receipts have this variant, because older programs read cells.
    Refusal {
        /// The `Recorder::refusal`.
        kind: u8,
        /// The encoded reply. It is empty if it is gone.
        #[rkyv(with = InOneCopy)]
        bytes: Arc<[u8]>,
    },
}

/// Whether a request may run, according to the records.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Verdict {
    /// The request has not run: run it, and then call [`Clients::record`].
    Run,
    /// The request has run before.
    Ran(KeptReply),
    /// The request must not run.
    Refused(Refused),
}

impl Clients {
    /// Decides whether a request may run at log time `now`. Changes nothing.
    pub(crate) fn check(&self, key: &str, named: &Named, retention: Retention, now: LogTime) -> Verdict {
        let Some(known) = self.by_key.get(key) else { return Verdict::Run };
        let Some(client) = known.find(&named.client).filter(|client| !client.is_idle(now)) else {
            let has_room = known.has_room(&named.client, retention, now);
            return if has_room { Verdict::Run } else { Verdict::Refused(Refused::TooManyClients) };
        };
        let record = match client.records.binary_search_by_key(&named.serial, |record| record.serial) {
            Ok(at) => &client.records[at],
            Err(0) if client.records.len() >= WINDOW => return Verdict::Refused(Refused::SerialTooOld),
            Err(_) => return Verdict::Run,
        };
        if record.fingerprint != named.fingerprint {
            return Verdict::Refused(Refused::IdempotencyConflict);
        }
        if has_expired(record.at, now) {
            return Verdict::Refused(Refused::SerialTooOld);
        }
        match &record.reply {
            KeptReply::Gone => Verdict::Refused(Refused::AlreadyDone),
            kept => Verdict::Ran(kept.clone()),
        }
    }

    /// Whether a key remembers a client at log time `now`.
    pub(crate) fn knows(&self, key: &str, client: &str, now: LogTime) -> bool {
        self.by_key.get(key).and_then(|known| known.find(client)).is_some_and(|client| !client.is_idle(now))
    }

    /// Returns the timestamp of the key's client that expires next. `PROGRAM` clients and other clients have separate
    /// limits, so this method considers only clients of the same kind as `name`.
    pub(super) fn next_idle_since(&self, key: &str, name: &str, now: LogTime) -> Option<LogTime> {
        self.by_key.get(key)?.counted_with(name, now).map(|client| client.used).min()
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Records a request that [`Clients::check`] has allowed at the same `now`.
    pub(crate) fn record(&mut self, key: &str, named: Named, reply: KeptReply, retention: Retention, now: LogTime) {
        let key = self.by_key.get_key_value(key).map_or_else(|| Key::new(key), |(key, _)| key.clone());
        let mut known = self.take(&key);
        known.record(named, reply, retention, now);
        self.put(key, Arc::new(known));
    }

    /// Forgets a client of a key. Returns whether the client was known.
    pub(crate) fn forget(&mut self, key: &str, client: &str) -> bool {
        let Some((key, _)) = self.by_key.get_key_value(key).filter(|(_, known)| known.find(client).is_some()) else {
            return false;
        };
        let key = key.clone();
        let mut known = self.take(&key);
        known.retain(|known| *known.name != *client);
        self.put(key, Arc::new(known));
        true
    }

    /// Forgets clients that have been idle for too long, so that records do not pile up. Handles at most `limit` keys,
    /// so that the cleanup does not slow down a command.
    pub(crate) fn forget_idle(&mut self, now: LogTime, limit: usize) {
        for _ in 0..limit {
            let Some((since, key)) = self.idle.get_min().cloned() else { return };
            if !has_expired(since, now) {
                return;
            }
            let mut known = self.take(&key);
            known.retain(|client| !client.is_idle(now));
            self.put(key, Arc::new(known));
        }
    }

    /// Returns the timestamp of the client that expires first, among the clients of all keys.
    pub(crate) fn idle_since(&self) -> Option<LogTime> {
        self.idle.get_min().map(|(since, _)| *since)
    }

    /// Returns the number of keys that have clients.
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the stored clients of a key.
    pub(crate) fn get(&self, key: &str) -> Option<&Arc<KeyClients>> {
        self.by_key.get(key)
    }

    /// Replaces the clients of a key with clients that were copied from another shard.
    pub(crate) fn replace(&mut self, key: Key, clients: Arc<KeyClients>) {
        self.take(&key);
        self.put(key, clients);
    }

    /// Returns all entries in order, for a snapshot.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Key, &Arc<KeyClients>)> {
        self.by_key.iter()
    }

    /// Removes the clients of a key from `by_key` and `idle`, and returns them.
    pub(crate) fn take(&mut self, key: &Key) -> KeyClients {
        let Some(known) = self.by_key.remove(key) else { return KeyClients::default() };
        if let Some(since) = known.idle_since() {
            self.idle.remove(&(since, key.clone()));
        }
        self.memory_bytes -= known.memory_bytes(key);
        Arc::unwrap_or_clone(known)
    }

    /// Adds the clients of a key that has none here yet.
    pub(crate) fn put(&mut self, key: Key, known: Arc<KeyClients>) {
        if let Some(since) = known.idle_since() {
            self.idle.insert((since, key.clone()));
            self.memory_bytes += known.memory_bytes(&key);
            self.by_key.insert(key, known);
        }
    }
}

impl KeyClients {
    /// Returns the approximate size in a snapshot, in bytes.
    pub(crate) fn size(&self) -> u64 {
        let of = |record: &RequestRecord| record.reply.bytes() + size_of::<RequestRecord>() as u64;
        self.clients.iter().flat_map(|client| &client.records).map(of).sum()
    }

    /// Returns the windows of the clients from the name `first` on.
    pub(super) fn windows_from(&self, first: &str) -> &[ClientWindow] {
        &self.clients[self.clients.partition_point(|client| *client.name < *first)..]
    }

    /// Returns the first time at which all clients have expired.
    pub(crate) fn expired_at(&self) -> LogTime {
        let used = self.clients.iter().map(|client| client.used).max().unwrap_or_default();
        used.saturating_add(KEPT_FOR + Duration::from_millis(1))
    }

    fn memory_bytes(&self, key: &Key) -> u64 {
        let Totals { reply_bytes, records, .. } = self.totals();
        let clients = self.clients.len() as u64 * CLIENT_OVERHEAD_BYTES;
        KEY_OVERHEAD_BYTES + key.as_str().len() as u64 + clients + records * RECORD_OVERHEAD_BYTES + reply_bytes
    }

    fn totals(&self) -> Totals {
        self.totals.unwrap_or_else(|| self.compute_totals())
    }

    fn compute_totals(&self) -> Totals {
        let reply_bytes = self.clients.iter().map(ClientWindow::reply_bytes).sum();
        let records = self.clients.iter().map(|client| client.records.len() as u64).sum();
        Totals { idle_since: self.longest_idle(), reply_bytes, records }
    }

    fn longest_idle(&self) -> LogTime {
        self.clients.iter().map(|client| client.used).min().unwrap_or(LogTime::from_millis(u64::MAX))
    }

    fn find(&self, name: &str) -> Option<&ClientWindow> {
        let at = self.clients.binary_search_by(|client| (*client.name).cmp(name)).ok()?;
        self.clients.get(at)
    }

    /// Whether one more client can be remembered.
    fn has_room(&self, name: &str, retention: Retention, now: LogTime) -> bool {
        let max = match retention {
            _ if name.starts_with(PROGRAM) => MAX_PROGRAMS_PER_KEY,
            Retention::FirstRelease => FIRST_MAX_CLIENTS,
            Retention::Requested(_) => MAX_CLIENTS_PER_KEY,
        };
        // Check the length first: most keys are far below the limit, so their clients need not be counted.
        self.clients.len() < max || self.counted_with(name, now).count() < max
    }

    /// Returns the clients that count towards the same limit as `name`.
    fn counted_with(&self, name: &str, now: LogTime) -> impl Iterator<Item = &ClientWindow> + use<'_> {
        let is_program = name.starts_with(PROGRAM);
        self.clients.iter().filter(move |client| client.name.starts_with(PROGRAM) == is_program && !client.is_idle(now))
    }

    fn idle_since(&self) -> Option<LogTime> {
        (!self.clients.is_empty()).then(|| self.totals().idle_since)
    }

    fn retain(&mut self, stays: impl Fn(&ClientWindow) -> bool) {
        self.clients.retain(stays);
        self.totals = Some(self.compute_totals());
    }

    fn record(&mut self, named: Named, reply: KeptReply, retention: Retention, now: LogTime) {
        if has_expired(self.totals().idle_since, now) {
            self.retain(|client| !client.is_idle(now));
        }
        let mut totals = self.totals();
        let at = match self.clients.binary_search_by(|client| (*client.name).cmp(&named.client)) {
            Ok(at) => at,
            Err(at) => {
                // Most keys have one client with one request, so allocate no spare capacity.
                if self.clients.len() < FEW_CLIENTS {
                    self.clients.reserve_exact(1);
                }
                let (name, used) = (named.client.into_boxed_str(), LogTime::default());
                self.clients.insert(at, ClientWindow { name, used, records: Vec::new() });
                at
            }
        };
        let reply = match reply {
            reply if reply.bytes() > MAX_KEPT_REPLY_BYTES as u64 => KeptReply::Gone,
            KeptReply::Refusal { bytes, .. } => KeptReply::Reply { bytes, version: None },
            reply => reply,
        };
        let time = retention.timestamp(now).max(now);
        let record = RequestRecord { serial: named.serial, at: time, fingerprint: named.fingerprint, reply };
        let client = &mut self.clients[at];
        let (used, bytes, records) = (client.used, client.reply_bytes(), client.records.len());
        client.remember(record, retention, now);
        totals.reply_bytes = totals.reply_bytes - bytes + client.reply_bytes();
        totals.records += (client.records.len() - records) as u64;
        totals.idle_since = totals.idle_since.min(client.used);
        if used == totals.idle_since {
            totals.idle_since = self.longest_idle();
        }
        self.totals = Some(totals);
        if retention != Retention::FirstRelease && totals.reply_bytes > MAX_KEPT_BYTES_PER_KEY {
            self.drop_older_replies(totals.reply_bytes);
        }
    }

    /// Drops the older half of the replies. This method is slow, because it has to read all replies. It drops so many
    /// of them at once so that it is rarely needed.
    fn drop_older_replies(&mut self, mut left: u64) {
        let records = self.clients.iter().flat_map(|client| &client.records);
        let mut replies: Vec<(LogTime, u64)> = records.map(|record| (record.at, record.reply.bytes())).collect();
        replies.sort_unstable();
        let mut last = None;
        for (at, bytes) in replies {
            if left <= MAX_KEPT_BYTES_PER_KEY / 2 {
                break;
            }
            (left, last) = (left - bytes, Some(at));
        }
        for record in self.clients.iter_mut().flat_map(|client| &mut client.records) {
            if Some(record.at) <= last && record.reply.bytes() > 0 {
                record.reply = KeptReply::Gone;
            }
        }
        self.totals = Some(self.compute_totals());
    }
}

impl ClientWindow {
    /// Returns the serial, the fingerprint and the reply of each request.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (u64, u64, &KeptReply)> {
        self.records.iter().map(|record| (record.serial, record.fingerprint, &record.reply))
    }

    /// Returns the timestamps of [`ClientWindow::requests`].
    pub(super) fn times(&self) -> impl Iterator<Item = LogTime> {
        self.records.iter().map(|record| record.at)
    }

    fn is_idle(&self, now: LogTime) -> bool {
        has_expired(self.used, now)
    }

    fn reply_bytes(&self) -> u64 {
        self.records.iter().map(|record| record.reply.bytes()).sum()
    }

    fn remember(&mut self, record: RequestRecord, retention: Retention, now: LogTime) {
        // Never move `used` back: an earlier request may have asked for a longer retention time.
        self.used = self.used.max(retention.timestamp(now));
        if let Err(at) = self.records.binary_search_by_key(&record.serial, |record| record.serial) {
            self.records.reserve_exact(1);
            self.records.insert(at, record);
        }
        if self.records.len() > WINDOW {
            self.records.remove(0);
        }
        for record in &mut self.records {
            if has_expired(record.at, now) {
                record.reply = KeptReply::Gone;
            }
        }
    }
}

impl KeptReply {
    pub(crate) fn of<K: KeyedValue, R: Wire>(
        context: &Context<'_>,
        reply: &R,
        version: Option<u64>,
        refusal: Option<NonZeroU8>,
    ) -> Self {
        match (replies::write::<K, R>(context, reply), refusal) {
            (bytes, Some(kind)) => Self::Refusal { kind: kind.get(), bytes: bytes.unwrap_or_default() },
            (Some(bytes), None) => Self::Reply { bytes, version },
            (None, None) => Self::Gone,
        }
    }

    /// Drops the reply. A refusal stays a refusal.
    pub(super) fn without_reply(self) -> Self {
        if let Self::Refusal { kind, .. } = self { Self::Refusal { kind, bytes: Arc::default() } } else { Self::Gone }
    }

    /// Returns the reply to a retry.
    pub(crate) fn repeat<K: KeyedValue>(self) -> ShardReply<K::Reply> {
        match self {
            Self::PreconditionFailed { version } => ShardReply::Refused(Refused::PreconditionFailed { version }),
            Self::Gone => ShardReply::Refused(Refused::AlreadyDone),
            Self::Reply { bytes, version } => match replies::read::<K>(&bytes) {
                Some(reply) => ShardReply::Ran(VersionedReply { reply, version, repeated: true }),
                // The reply was stored by a program with a different reply format.
                None => ShardReply::Refused(Refused::AlreadyDone),
            },
            Self::Refusal { kind, bytes } => {
                let whole = if bytes.is_empty() { None } else { replies::read::<K>(&bytes) };
                match whole.or_else(|| K::REQUESTS.refusal_of_kind(kind)) {
                    Some(reply) => ShardReply::Ran(VersionedReply { reply, version: None, repeated: true }),
                    // Only a newer program knows this kind, so the outcome is unknown here.
                    None => ShardReply::Refused(Refused::SerialTooOld),
                }
            }
        }
    }

    /// Returns the size of the reply.
    fn bytes(&self) -> u64 {
        match self {
            Self::Reply { bytes, .. } | Self::Refusal { bytes, .. } => bytes.len() as u64,
            Self::Gone | Self::PreconditionFailed { .. } => 0,
        }
    }
}

#[cfg(test)]
mod tests;
