//! Inspects the data directory of a stopped node: shows the content of its files, and finds damage. An inspection
//! writes nothing, and does not increment the boot number, which counts the node's starts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::read_only::ReadOnly;
use crate::disk::{Disk, DiskLock, RealDisk};
use crate::error::StoreError;
use crate::raft_types::decode_payload;
use crate::status::{LogPosition, ReplicaId};
use crate::storage::store::NodeIdentity;
use crate::storage::wal::{InspectedSegment, LogEnd, LogView, Record, ReplicaLogState, ReplicaRecord, WalError};
use crate::storage::{engine, node_file, snapshot, tables};

/// The data directory of a stopped node. While this value exists, no node can start in the directory, but other
/// inspections can run.
pub struct Inspection {
    identity: Option<NodeIdentity>,
    damage: Vec<Finding>,
    log: LogView,
    _lock: Option<DiskLock>,
}

/// A vote that a replica cast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InspectedVote {
    /// The term of the vote.
    pub term: u64,
    /// The replica that got the vote.
    pub voted_for: Option<ReplicaId>,
    /// Whether `voted_for` is known to have become the leader.
    pub committed: bool,
}

/// A replica that was created in this directory and not removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectedReplica {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The name of its group.
    pub group: String,
    /// The incarnation of its group: a number that rises when the group is recovered after losing its majority.
    pub incarnation: u64,
    /// The last vote that the replica cast.
    pub vote: Option<InspectedVote>,
    /// The index of the first entry in its log.
    pub first_index: Option<u64>,
    /// The position of the last entry in its log. If the log is empty, this is the position of the last purged entry.
    pub last: Option<LogPosition>,
    /// The number of entries in its log.
    pub entries: u64,
    /// Entries up to this position were purged, because a snapshot contains their effect.
    pub purged: Option<LogPosition>,
    /// Entries up to this position are known to be committed.
    pub committed: Option<LogPosition>,
    /// The position of the last entry that the replica's snapshot includes. It is `None` if there is no snapshot, or if
    /// the snapshot was taken of an empty log.
    pub snapshot: Option<LogPosition>,
    /// The name of the snapshot's file; `None` if the snapshot is stored inline in the log.
    pub snapshot_file: Option<String>,
}

/// One record of a replica in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectedRecord {
    /// The segment (file of the log) that contains the record.
    pub file: PathBuf,
    /// The record's byte offset in the file.
    pub offset: u64,
    /// The length of the record, in bytes.
    pub bytes: u32,
    /// Whether the record is still needed.
    pub is_live: bool,
    /// The content of the record.
    pub content: RecordContent,
}

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordContent {
    /// The replica was created.
    Created,
    /// The replica was removed.
    Removed,
    /// An entry of the replica's log.
    Entry {
        /// The entry's term and index.
        position: LogPosition,
        /// The kind of entry: `command`, `membership`, `blank`, or `unreadable`.
        kind: &'static str,
        /// The length of the entry's payload, in bytes.
        payload_bytes: u64,
    },
    /// A vote that the replica cast.
    Vote(InspectedVote),
    /// Entries above this index were dropped. `None` means that all entries were dropped.
    Truncated(Option<u64>),
    /// Entries up to this position were purged.
    Purged(LogPosition),
    /// Entries up to this position are committed.
    Committed(LogPosition),
    /// The replica has a new snapshot.
    Snapshot {
        /// The position of the last entry that the snapshot contains.
        position: Option<LogPosition>,
        /// The name of the snapshot's file; `None` if this record contains the snapshot.
        file: Option<String>,
    },
    /// The log was closed properly.
    Closed,
}

/// A part of a directory that is damaged or missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The damaged or missing file.
    pub file: PathBuf,
    /// The byte offset in the file at which reading stopped.
    pub offset: u64,
    /// A description of the damage.
    pub what: String,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}, byte {}: {}", self.file.display(), self.offset, self.what)
    }
}

/// The result of checking a whole directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verification {
    /// The damage that was found. If this list is empty, a node can start in the directory.
    pub findings: Vec<Finding>,
    /// The number of segments that were read.
    pub segments: u64,
    /// The total size of the data in these segments, in bytes. Each file counts up to the end of its last batch of
    /// records. The unused space after that batch is left out.
    pub log_bytes: u64,
    /// The number of replicas in the log.
    pub replicas: u64,
    /// The number of snapshots that were read.
    pub snapshots: u64,
    /// The total size of these snapshots and of their tables, in bytes.
    pub snapshot_bytes: u64,
    /// How the log ends, for example with a clean shutdown or a torn write; `None` if the log is damaged.
    pub end: Option<LogEnd>,
}

impl Inspection {
    /// Reads the node file (the node's identity) and the log in `dir`, and stops at the first damage; see
    /// [`Inspection::damage`]. Blocks the calling thread.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::open_on(Arc::new(RealDisk), dir.as_ref())
    }

    pub(crate) fn open_on(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, StoreError> {
        let (disk, lock) = locked(disk, dir)?;
        let mut damage = Vec::new();
        let identity = match node_file::inspect(&disk, dir) {
            Ok(node) => node.map(NodeIdentity::from),
            Err(StoreError::Damaged { file, offset, reason }) => {
                damage.push(Finding { file, offset, what: reason });
                None
            }
            Err(other) => return Err(other),
        };
        let wal = dir.join("wal");
        let log = LogView::read(&disk, &wal).map_err(|error| unreadable(&wal, error))?;
        damage.extend(log.damage().map(finding));
        Ok(Self { identity, damage, log, _lock: lock })
    }

    /// Reads and checks everything in `dir` that a node needs to start. Blocks the calling thread. Damage is reported
    /// in [`Verification::findings`]. An error means that a file or directory could not be read.
    pub fn verify(dir: impl AsRef<Path>) -> Result<Verification, StoreError> {
        Self::verify_on(Arc::new(RealDisk), dir.as_ref())
    }

    pub(crate) fn verify_on(disk: Arc<dyn Disk>, dir: &Path) -> Result<Verification, StoreError> {
        let (disk, _lock) = locked(disk, dir)?;
        let mut found = Verification::default();
        let wal = dir.join("wal");
        match node_file::inspect_unless_new(&disk, dir) {
            Ok(_) => {}
            Err(StoreError::Damaged { file, offset, reason }) => {
                found.findings.push(Finding { file, offset, what: reason });
            }
            Err(other) => return Err(other),
        }
        let log = LogView::read(&disk, &wal).map_err(|error| unreadable(&wal, error))?;
        (found.segments, found.log_bytes) = log.size();
        if let Some(damage) = log.damage() {
            // Do not check the snapshots. The readable part of a damaged log may point to old snapshots that were
            // replaced and deleted, and these would be wrongly reported as missing.
            found.findings.push(finding(damage));
            return Ok(found);
        }
        found.end = Some(log.end().map_err(|error| unreadable(&wal, error))?);
        for (record, state, ..) in log.replicas() {
            found.replicas += 1;
            found.check_snapshot(&disk, dir, &record, &state)?;
        }
        Ok(found)
    }

    /// The damage that was found. Each finding has the position where reading stopped. The other methods of this
    /// inspection describe only the data before that position. If no damage was found and the snapshots are intact, a
    /// node can start in the directory. Use [`Inspection::verify`] to check the snapshots, too.
    pub fn damage(&self) -> &[Finding] {
        &self.damage
    }

    /// The identity of the node; `None` if the node file cannot be read.
    pub fn node(&self) -> Option<&NodeIdentity> {
        self.identity.as_ref()
    }

    /// The log's segments, from the oldest to the newest. Segments that are not in use are listed after all others.
    pub fn segments(&self) -> Vec<InspectedSegment> {
        self.log.segments()
    }

    /// How the log ends, for example with a clean shutdown or a torn write.
    pub fn end(&self) -> Result<LogEnd, WalError> {
        self.log.end()
    }

    /// The replicas, sorted by id.
    pub fn replicas(&self) -> Vec<InspectedReplica> {
        let from = |(record, state, first_index, entries): (ReplicaRecord, ReplicaLogState, _, _)| {
            let (snapshot, file) = state.snapshot.map(|pointer| (pointer.position, pointer.file)).unzip();
            Some(InspectedReplica {
                replica: ReplicaId::new(record.replica)?,
                group: record.group,
                incarnation: record.incarnation,
                vote: state.vote.map(vote),
                first_index,
                last: state.last,
                entries,
                purged: state.last_purged,
                committed: state.committed,
                snapshot: snapshot.flatten(),
                snapshot_file: file.filter(|file| !file.is_empty()),
            })
        };
        self.log.replicas().into_iter().filter_map(from).collect()
    }

    /// Reads the log again, and calls `visit` with each record of a replica, in the order of the log.
    pub fn records(&self, replica: ReplicaId, mut visit: impl FnMut(InspectedRecord)) -> Result<(), WalError> {
        self.log.records(replica.get(), |file, offset, found, is_live| {
            let content = content(&found.record);
            visit(InspectedRecord { file: file.to_owned(), offset, bytes: found.length, is_live, content });
        })
    }
}

impl std::fmt::Debug for Inspection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inspection").field("node", &self.identity).finish_non_exhaustive()
    }
}

impl Verification {
    fn check_tree(&mut self, folder: &Path, name: &str, record: &ReplicaRecord) -> Result<(), StoreError> {
        let no_engine = || io::Error::other("this program cannot read tables; build it with the feature `disk`");
        let (path, engine) = (folder.join(name), engine::system(folder.to_owned(), tables::Shares::of(0).cache));
        match engine.ok_or_else(no_engine).and_then(|engine| engine.verify(name)) {
            Ok(bytes) => self.snapshot_bytes += bytes,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let what = format!("the table of replica {:016x} of group {}: {error}", record.replica, record.group);
                self.findings.push(Finding { file: path, offset: 0, what });
            }
            Err(error) => return Err(StoreError::Io { path, error }),
        }
        Ok(())
    }

    fn check_snapshot(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        record: &ReplicaRecord,
        state: &ReplicaLogState,
    ) -> Result<(), StoreError> {
        let Some(pointer) = &state.snapshot else {
            // A replica with purged entries must have a snapshot, because only a snapshot preserves the effect of those
            // entries.
            if let Some(purged) = state.last_purged {
                let what = format!(
                    "replica {:016x} of group {} has no snapshot, but its entries up to {} were purged",
                    record.replica, record.group, purged.index
                );
                self.findings.push(Finding { file: dir.join("wal"), offset: 0, what });
            }
            return Ok(());
        };
        self.snapshots += 1;
        let snapshots = dir.join("snapshots");
        let checked = snapshot::verify(disk, &snapshots, pointer);
        match checked.map_err(|error| StoreError::Io { path: snapshots.join(&pointer.file), error })? {
            Ok((bytes, tree)) => {
                self.snapshot_bytes += bytes;
                tree.iter().try_for_each(|name| self.check_tree(&dir.join(tables::FOLDER), name, record))?;
            }
            Err(flaw) => {
                let what =
                    format!("the snapshot of replica {:016x} of group {}: {}", record.replica, record.group, flaw.what);
                self.findings.push(Finding {
                    file: flaw.file.unwrap_or_else(|| dir.join("wal")),
                    offset: flaw.offset,
                    what,
                });
            }
        }
        Ok(())
    }
}

/// Returns a read-only view of the disk, and a lock that keeps a node from starting.
pub(crate) fn locked(disk: Arc<dyn Disk>, dir: &Path) -> Result<(ReadOnly, Option<DiskLock>), StoreError> {
    let disk = ReadOnly(disk);
    let lock = disk.lock_to_read(&dir.join("lock")).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => StoreError::Locked { path: dir.to_owned() },
        _ => StoreError::Io { path: dir.join("lock"), error },
    })?;
    Ok((disk, lock))
}

/// Converts an error of the log into a finding with a file and an offset.
fn finding(damage: &WalError) -> Finding {
    match damage {
        WalError::Damage { file, offset, what } => Finding { file: file.clone(), offset: *offset, what: what.clone() },
        // The segment belongs to another log: its salt (a random number that identifies the log) differs. The salt is
        // at byte 16 of the segment.
        WalError::Foreign { file } => Finding { file: file.clone(), offset: 16, what: damage.to_string() },
        WalError::Version { file, offset, .. } => {
            Finding { file: file.clone(), offset: *offset, what: damage.to_string() }
        }
        WalError::Io { path, .. } => Finding { file: path.clone(), offset: 0, what: damage.to_string() },
    }
}

fn unreadable(wal: &Path, error: WalError) -> StoreError {
    match error {
        WalError::Io { path, source, .. } => StoreError::Io { path, error: source },
        other => StoreError::Log { path: wal.to_owned(), reason: other.to_string() },
    }
}

fn vote(vote: crate::storage::wal::VoteRecord) -> InspectedVote {
    InspectedVote { term: vote.term, voted_for: ReplicaId::new(vote.voted_for), committed: vote.committed }
}

fn content(record: &Record<'_>) -> RecordContent {
    match record {
        Record::Created(_) => RecordContent::Created,
        Record::Removed => RecordContent::Removed,
        Record::Entry { term, index, payload } => RecordContent::Entry {
            position: LogPosition { term: *term, index: *index },
            kind: match decode_payload(bytes::Bytes::copy_from_slice(payload)) {
                Ok(openraft::EntryPayload::Blank) => "blank",
                Ok(openraft::EntryPayload::Normal(_)) => "command",
                Ok(openraft::EntryPayload::Membership(_)) => "membership",
                Err(_) => "unreadable",
            },
            payload_bytes: payload.len() as u64,
        },
        Record::Vote(record) => RecordContent::Vote(vote(*record)),
        Record::Truncate(after) => RecordContent::Truncated(*after),
        Record::Purge(purged) => RecordContent::Purged(*purged),
        Record::Committed(committed) => RecordContent::Committed(*committed),
        Record::Snapshot(pointer) => RecordContent::Snapshot {
            position: pointer.position,
            file: (!pointer.file.is_empty()).then(|| pointer.file.clone()),
        },
        Record::Closed => RecordContent::Closed,
    }
}

#[cfg(test)]
mod tests;
