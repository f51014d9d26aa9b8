//! Creates a group that starts with a given value. The first replica gets a snapshot that contains the members and the
//! value. The replica stores this snapshot as if a leader had sent it.
//!
//! ```text
//! Store::found --> snapshot of entry 0: members, value --> start --> elected --> sends the snapshot to the members
//! ```
//!
//! The members and the value are stored together: after a crash, the replica has both or neither. The other replicas
//! learn the members only from this snapshot, or from entries that follow it. So no replica has the members without the
//! value.
//!
//! This file also writes the first entry of a group without such a value, if openraft refuses to.

use std::collections::BTreeMap;
use std::fmt::Display;

use futures_util::FutureExt;

use super::Store;
use crate::error::InitializeError;
use crate::raft_types::{SnapshotMeta, StoredMembership, all_voting, encode_payload, log_id};
use crate::sessions::session_table::Sessions;
use crate::status::{LogPosition, Member, ReplicaId};
use crate::storage::snapshot::Content;
use crate::storage::wal::AtomicBatch;
use crate::value::LogTime;
use crate::value::encoded_value::EncodedValue;
use crate::value::erased_value::ValueFactory;

impl Store {
    /// Initializes an empty replica as the first replica of a new group. All `members` are voters, and the group starts
    /// with `value`. The group's clock (`LogTime`), which timestamps its commands, starts at `log_time`. The replica
    /// must be stopped. When this function returns, the data is durable and you can start the replica.
    ///
    /// Use this function instead of [`UntypedReplica::initialize`](crate::hosting::UntypedReplica::initialize). You may
    /// call this function for several members of a group, if every call has the same `members`, `value` and `log_time`.
    pub fn found<'a>(
        &'a self,
        replica: ReplicaId,
        members: &'a BTreeMap<ReplicaId, Member>,
        value: EncodedValue,
        log_time: LogTime,
        factory: &'a ValueFactory,
    ) -> impl Future<Output = Result<(), InitializeError>> + Send {
        async move {
            let not_allowed = |reason: String| InitializeError::NotAllowed(reason);
            let failed = |error: &dyn Display| InitializeError::Storage(error.to_string());
            // A claim is the exclusive right to run the replica. Keep it until this function returns, so that the
            // replica cannot be started before its data is complete.
            let claim =
                self.claim(replica).ok_or_else(|| not_allowed(format!("replica {replica} is running; stop it")))?;
            let held = self.wal().state(replica.get());
            let held = held.ok_or_else(|| not_allowed(format!("replica {replica} is not stored here")))?;
            if held.last.is_some() || held.snapshot.is_some() {
                return Err(InitializeError::AlreadyInitialized);
            }
            if !members.contains_key(&replica) {
                return Err(not_allowed(format!("replica {replica} is not one of the members")));
            }
            // Fail early if the disk is full, because saving the snapshot would block until the disk has room.
            if self.wal().is_short() {
                return Err(failed(&"the disk is full"));
            }
            let bytes = value.bytes();
            if let Some(free) = self.snapshots_of(replica).lacks_room_for(bytes).await {
                let reason = format!("the disk is full: the value needs {bytes} bytes, and {free} are free");
                return Err(InitializeError::Storage(reason));
            }
            let membership = all_voting(members);
            let (reading, given) = (factory.clone(), value.version());
            let read = move || value.read(|version, pieces| reading.restore(version, pieces));
            let value = self.threads().run(read).await.map_err(|error| failed(&error))?;
            let mut version = factory.written(None).unwrap_or(factory.version());
            let mut sessions = Sessions::default();
            // Begin in the value's own version. If a first command of an older version decided the group's version,
            // the value would lose its newer fields.
            if factory.types().is_some_and(|types| types.converter.is_some()) {
                version = factory.written(Some(given)).unwrap_or(factory.version());
                sessions.use_version(version);
            }
            let first = Some(log_id(0, 0));
            let content = Content {
                meta: SnapshotMeta { last_log_id: first, last_membership: StoredMembership::new(first, membership) },
                log_time,
                sessions,
                config: None,
                value: value.map_err(|error| not_allowed(error.to_string()))?.freeze(version),
            };
            let _permit = self.throttle().build_permit().await;
            self.snapshots_of(replica).save(content).await.map_err(|error| failed(&error))?;
            drop(claim);
            Ok(())
        }
        .boxed()
    }

    /// Like [`UntypedReplica::initialize`](crate::hosting::UntypedReplica::initialize), for a stopped replica that has
    /// voted, but has no entry. Its vote stays. All replicas must get the same `members`, because the result is then
    /// the same as if the candidate had sent its first entry.
    pub fn initialize_after_vote<'a>(
        &'a self,
        replica: ReplicaId,
        members: &'a BTreeMap<ReplicaId, Member>,
    ) -> impl Future<Output = Result<(), InitializeError>> + Send {
        async move {
            let not_allowed = |state: &str| InitializeError::NotAllowed(format!("replica {replica} {state}"));
            let _claim = self.claim(replica).ok_or_else(|| not_allowed("is running; stop it"))?;
            let record = self.wal().replicas().into_iter().find(|record| record.replica == replica.get());
            let stored = record.zip(self.wal().state(replica.get()));
            let (record, held) = stored.ok_or_else(|| not_allowed("is not stored here"))?;
            if held.last.is_some() || held.snapshot.is_some() {
                return Err(InitializeError::AlreadyInitialized);
            }
            let vote = held.vote.ok_or_else(|| not_allowed("has not voted; start it, and initialize it"))?;
            let payload = encode_payload(&openraft::EntryPayload::Membership(all_voting(members)));
            let entry = Some((LogPosition { term: 0, index: 0 }, payload));
            let batch = AtomicBatch { record, vote, follows: None, entry };
            let written = self.write_log(|done| self.wal().write_atomically(replica.get(), batch, done)).await;
            written.map_err(|error| InitializeError::Storage(error.to_string()))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests;
