//! openraft's log storage. All replicas of a node share one write-ahead log, and each of them sees only its own entries
//! in it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use checked_locks::Published;
use futures_util::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};

use crate::codec::Malformed;
use crate::raft_types::{
    Entry, EntryData, LogId, Types, Vote, decode_payload, encode_payload, entry, log_id, position, vote,
};
use crate::runtime::threads::Threads;
use crate::status::LogPosition;
use crate::storage::store::ReplicaClaim;
use crate::storage::wal::{LogEntry, ReplicaLogState, VoteRecord, Wal, until_written};

/// The maximum number of bytes in one read for replication. An append request of this size fits into one message of the
/// transport.
const MAX_READ_BYTES: usize = 1 << 20;
/// The maximum size of the commands in an entry that stays in memory while it waits to be applied.
const MAX_PREFETCHED_BYTES: usize = 4 << 10;

/// One replica's log.
pub(crate) struct LogStore {
    wal: Wal,
    replica: u64,
    /// The threads for blocking disk reads.
    threads: Threads,
    /// Prevents a second instance of the replica from starting. Only the *writer* holds this claim. The writer is the
    /// `LogStore` through which openraft's core writes. Readers have no claim, because they may outlive the core.
    #[allow(dead_code, reason = "held for its drop")]
    claim: Option<ReplicaClaim>,
    /// Announces the index after the last appended entry. Only the writer has this channel.
    end: Option<Published<u64>>,
}

impl LogStore {
    pub(crate) fn new(wal: Wal, replica: u64, threads: Threads) -> Self {
        Self { wal, replica, threads, claim: None, end: None }
    }

    /// Makes this the writer, which prevents a second instance of the replica from starting. After each append, the
    /// writer sends the index after the last entry to `end`.
    pub(crate) fn into_writer(self, claim: ReplicaClaim, end: Published<u64>) -> Self {
        Self { claim: Some(claim), end: Some(end), ..self }
    }

    /// Returns a reader of this log.
    fn reader(&self) -> Self {
        Self::new(self.wal.clone(), self.replica, self.threads.clone())
    }

    fn state(&self) -> Result<ReplicaLogState, io::Error> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("unknown replica {:016x}", self.replica));
        self.wal.state(self.replica).ok_or_else(missing)
    }

    /// Completes an entry from [`RaftLogReader::entries_stream`], if its commands were left out.
    pub(super) async fn with_commands(&self, entry: Entry) -> Result<Entry, io::Error> {
        if !matches!(&entry.payload, EntryPayload::Normal(data) if data.0.is_empty()) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        let found = self.read(index, index + 1, usize::MAX).await?.pop().filter(|found| found.log_id == entry.log_id);
        found.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("log entry {index} is missing")))
    }

    /// Reads entries. Cached entries are returned immediately. Other entries are read from disk on `self.threads`,
    /// because the threads of Raft and the network must not block.
    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, io::Error> {
        let found = match self.wal.read_cached(self.replica, start..end, max_bytes) {
            Some(found) => found,
            None => {
                let (wal, replica) = (self.wal.clone(), self.replica);
                // If the read fails, mark the node's whole write-ahead log as failed, so that the node reports the
                // cause. Otherwise the error would stop only this replica's openraft core, and the node would continue
                // with a dead replica.
                let read = self.threads.run(move || wal.read(replica, start..end, max_bytes)).await?;
                read.inspect_err(|error| self.wal.fail(&format!("the log cannot be read: {error}")))?
            }
        };
        let decoded = |found: LogEntry| {
            let payload = decode_payload(found.payload)?;
            Ok(entry(found.term, found.index, payload))
        };
        found.into_iter().map(decoded).collect::<Result<_, Malformed>>().map_err(io::Error::other)
    }
}

/// Converts `range` to an inclusive start index and an exclusive end index.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// Leaves out the commands of a large entry.
fn without_large_commands(mut entry: Entry) -> Entry {
    if matches!(&entry.payload, EntryPayload::Normal(data) if data.0.len() > MAX_PREFETCHED_BYTES) {
        entry.payload = EntryPayload::Normal(EntryData(Bytes::new()));
    }
    entry
}

fn to_log_id(position: LogPosition) -> LogId {
    log_id(position.term, position.index)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    /// Reads the entries that wait to be applied. openraft keeps thousands of them in memory, whatever their size. So
    /// large entries come without their commands, which the state machine gets from [`LogStore::with_commands`].
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let store = self.reader();
        let steps = stream::try_unfold(start, move |next| {
            let store = store.reader();
            async move {
                let entries = if next < end { store.read(next, end, MAX_READ_BYTES).await? } else { Vec::new() };
                let Some(last) = entries.last() else { return Ok(None) };
                let after = last.log_id.index + 1;
                Ok::<_, io::Error>(Some((stream::iter(entries.into_iter().map(without_large_commands).map(Ok)), after)))
            }
        });
        Box::pin(steps.try_flatten())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let record = self.state()?.vote;
        Ok(record.map(|record| vote(record.term, record.voted_for, record.committed)))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, MAX_READ_BYTES).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.state()?;
        let last_purged_log_id = state.last_purged.map(to_log_id);
        Ok(LogState { last_purged_log_id, last_log_id: state.last.map(to_log_id).or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.reader()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let record =
            VoteRecord { term: vote.leader_id.term, voted_for: vote.leader_id.voted_for, committed: vote.committed };
        until_written(|done| self.wal.save_vote(self.replica, record, done)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.wal.save_committed(self.replica, position(committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.state()?.committed.map(to_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries
            .into_iter()
            .map(|entry| {
                let LogPosition { term, index } = position(entry.log_id);
                LogEntry { term, index, payload: encode_payload(&entry.payload) }
            })
            .collect();
        let last = entries.last().map(|entry| entry.index);
        self.wal.wait_for_queue_space().await;
        self.wal.append_with_others(self.replica, entries, Box::new(move |result| callback.io_completed(result)));
        // The callback's error comes too late. Before it, openraft may apply these indexes, and would read the entries
        // that the new ones should have replaced.
        self.wal.check_open()?;
        if let Some((end, last)) = self.end.as_ref().zip(last) {
            end.send_replace(last + 1);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.wal.truncate_after(self.replica, last.map(|id| id.index));
        Ok(())
    }

    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        self.wal.purge(self.replica, position(up_to));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
