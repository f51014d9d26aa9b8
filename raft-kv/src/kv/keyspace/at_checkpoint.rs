//! Reads a keyspace as it was at a checkpoint (`kv/checkpoint.rs`), and restores rows and named requests.

use std::time::Duration;

use rafted_value::{LogTime, decode, encode_to_vec};

use super::{Keyspace, Scan, ScanCursor, encode_query, error_after_changes};
use crate::error::{KvError, malformed};
use crate::hash::{HashRange, KeyHash, fingerprint};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Target, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::rows::MAX_ROW_BYTES;
use crate::rows::batch::RowBatch;
use crate::shard::{
    CheckpointQuery, CheckpointRead, MAX_KEYS_PER_REQUEST, Once, Remembered, RequestCursor, RequestPage, Scanned,
    Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply, StagedRows, VersionPage, VersionScan,
};

/// The maximum number of requests in one query.
const ITEMS_PER_QUERY: usize = 256;

/// A page of keys, each with its answer and its deadline.
type SavedPage<A> = Scan<(A, Option<LogTime>)>;

impl<K: KeyedValue> Keyspace<K> {
    /// Like [`Keyspace::scan_with_deadlines`], but reads the [checkpoint](crate::Kv::take_checkpoint) with this id.
    /// Returns `None` if the shard's leader does not have the checkpoint.
    pub fn scan_at(&self, id: u64, query: K::Query, from: Option<ScanCursor>) -> Request<Option<SavedPage<K::Answer>>> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let query = Some(encode_query(&query)?);
            let ScanCursor { keyspace_id, lower, after } = match from {
                Some(from) => from,
                None => ScanCursor { keyspace_id: keyspace.route(limit).await?.id, lower: KeyHash(0), after: None },
            };
            let from = after.as_deref().map_or(lower, KeyHash::of);
            let range = HashRange::new(lower, HashRange::ALL.upper()).unwrap_or(HashRange::ALL);
            let read = CheckpointRead::Scan { range, after, limit: MAX_KEYS_PER_REQUEST, query };
            let query = ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from, read }));
            let target = Target { id: Some(keyspace_id), hash: from, ..keyspace.target("") };
            let read = unpack! {
                ShardAnswer::ScannedWithDeadlines(scanned) => Ok(Some(*scanned)),
                ShardAnswer::NotFound => Ok(None),
                ShardAnswer::Unreadable(reason) => Err(malformed(reason)),
            };
            let page = keyspace.dispatcher.query::<Shard<K>, _>(target, &query, limit, read).await??;
            let Some((Scanned { keys, upper, next }, deadlines)) = page else { return Ok(None) };
            let rest = upper.0.checked_add(1).map(|hash| (KeyHash(hash), None));
            let next = next.map(|key| (lower, Some(key))).or(rest);
            let next = next.map(|(lower, after)| ScanCursor { keyspace_id, lower, after });
            let row = |((key, answer), end): ((_, Option<_>), Option<_>)| {
                Some((key, (answer?, end.map(LogTime::from_millis))))
            };
            Ok(Some(Scan { keys: keys.into_iter().zip(deadlines).filter_map(row).collect(), next }))
        })
    }

    /// Lists the versions of keys in the checkpoint `id`, and queries the changed ones. Returns `None` if the checkpoint
    /// is lost. All nodes must support version 6 of the data formats.
    #[doc(hidden)]
    pub async fn versions_at(
        &self,
        id: u64,
        scan: VersionScan,
        query: K::Query,
        limit: Duration,
    ) -> Result<Option<VersionPage>, KvError> {
        let query = encode_query(&query)?;
        let target = Target { hash: scan.first_hash(), ..self.target("") };
        let read = CheckpointRead::Versions(Box::new((scan, query)));
        let query = ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from: target.hash, read }));
        let read = unpack! {
            ShardAnswer::VersionPage(page) => Ok(Some(*page)),
            ShardAnswer::NotFound => Ok(None),
            ShardAnswer::Unreadable(reason) => Err(malformed(reason)),
        };
        self.dispatcher.query::<Shard<K>, _>(target, &query, TimeLimit::new(limit), read).await?
    }

    /// Returns the id of the keyspace, as a [`ScanCursor`] needs it.
    pub async fn id(&self, limit: Duration) -> Result<u64, KvError> {
        Ok(self.route(TimeLimit::new(limit)).await?.id)
    }

    /// Queries a key in the checkpoint `id`. Returns `None` if the checkpoint is lost, or does not have the key.
    pub async fn query_at(
        &self,
        id: u64,
        key: &str,
        query: K::Query,
        limit: Duration,
    ) -> Result<Option<K::Answer>, KvError> {
        let query = encode_query(&query)?;
        let read = CheckpointRead::Get { key: key.to_owned(), query };
        let query = ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from: KeyHash::of(key), read }));
        let read = unpack! {
            ShardAnswer::Got { answer, .. } => Ok(Some(answer)),
            ShardAnswer::NotFound => Ok(None),
            ShardAnswer::Unreadable(reason) => Err(malformed(reason)),
        };
        self.dispatcher.query::<Shard<K>, _>(self.target(key), &query, TimeLimit::new(limit), read).await?
    }

    /// Stores a page from [`Rows::page`](crate::Rows::page), so that [`Rows::restored`](crate::Rows::restored) finds
    /// it. `stamp` is that of the saved rows. A page may be stored twice. Unused pages are deleted after an hour.
    pub async fn stage_rows(&self, key: &str, stamp: u64, rows: RowBatch, limit: Duration) -> Result<(), KvError> {
        let page = StagedRows { key: key.to_owned(), stamp, rows };
        self.send_for_backup(key, ShardCommand::StageRows(Box::new(page)), limit).await
    }

    /// Stores a value that is too large for one command in parts. Returns the stamp for `staged_value`. The parts stay
    /// until they expire, so that the command which reads them can be repeated. `limit` applies to each part.
    #[doc(hidden)]
    pub async fn stage_value(&self, key: &str, value: &[u8], limit: Duration) -> Result<u64, KvError> {
        let stamp = fingerprint(value);
        for (number, part) in (0_u64..).zip(value.chunks(MAX_ROW_BYTES)) {
            let mut rows = RowBatch::default();
            rows.push(&(number * MAX_ROW_BYTES as u64).to_be_bytes(), Some(part));
            self.stage_rows(key, stamp, rows, limit).await?;
        }
        Ok(stamp)
    }

    /// Reads a page of the records of named requests, from a checkpoint if one is given. Also returns the position of
    /// the next page. The first position is empty. Returns `None` if the checkpoint is lost. All nodes must support
    /// version 4 of the data formats.
    #[doc(hidden)]
    pub async fn save_requests(
        &self,
        checkpoint: Option<u64>,
        from: &[u8],
        limit: Duration,
    ) -> Result<Option<(RowBatch, Option<Vec<u8>>)>, KvError> {
        let from = Box::new(if from.is_empty() { RequestCursor::START } else { decode(from).map_err(malformed)? });
        let target = Target { hash: from.hash, ..self.target("") };
        let query = match checkpoint {
            Some(id) => {
                let read = CheckpointRead::SavedRequests(from);
                ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from: target.hash, read }))
            }
            None => ShardQuery::SavedRequests(from),
        };
        let read = unpack!(ShardAnswer::SavedRequests(page) => Some(*page), ShardAnswer::NotFound => None);
        let page = self.dispatcher.query::<Shard<K>, _>(target, &query, TimeLimit::new(limit), read).await?;
        let Some(RequestPage { entries, next }) = page else { return Ok(None) };
        Ok(Some((entries, next.as_ref().map(encode_to_vec).transpose().map_err(malformed)?)))
    }

    /// Adds a page from [`Keyspace::save_requests`] to the records of named requests. A page may be added twice.
    #[doc(hidden)]
    pub async fn restore_requests(&self, page: &RowBatch, limit: Duration) -> Result<(), KvError> {
        let (limit, mut done) = (TimeLimit::new(limit), 0_u32);
        while page.iter().nth(done as usize).is_some() {
            let route = self.route(limit).await.map_err(|error| error_after_changes(done.into(), error))?;
            let Some((hash, part)) = route.next_part(page, done) else { break };
            let (target, command) = (Target { hash, ..self.target("") }, ShardCommand::RestoreRequests(Box::new(part)));
            let read = unpack!(ShardReply::RestoredRequests(count) => count);
            let taken = self.dispatcher.command::<Shard<K>, u32>(target, None, &command, limit, read).await;
            done += taken.map_err(|error| error_after_changes(done.into(), error))?;
        }
        Ok(())
    }

    async fn send_for_backup(
        &self,
        key: &str,
        command: ShardCommand<K::Command>,
        limit: Duration,
    ) -> Result<(), KvError> {
        let read = unpack!(ShardReply::Paused(_) | ShardReply::Resumed(_) | ShardReply::Staged => ());
        self.dispatcher.command::<Shard<K>, _>(self.target(key), None, &command, TimeLimit::new(limit), read).await
    }

    /// Finds out which of these requests had already run when the checkpoint `id` was taken. Each request is given as
    /// its key and its `Once`, which holds the client name and the serial number. Returns one answer for each request,
    /// or `None` if some shard's leader does not have the checkpoint.
    #[doc(hidden)]
    pub fn remembered_at(&self, id: u64, requests: Vec<(String, Once)>) -> Request<Option<Vec<Remembered>>> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let mut sorted: Vec<(KeyHash, usize)> = requests.iter().map(|(key, _)| KeyHash::of(key)).zip(0..).collect();
            sorted.sort_unstable();
            let (mut left, mut answers) = (&sorted[..], vec![Remembered::No; requests.len()]);
            while let Some(&(from, first)) = left.first() {
                let key = &requests[first].0;
                let range = keyspace.range_of(key).unwrap_or(HashRange::ALL);
                let asked = left.iter().take(ITEMS_PER_QUERY).take_while(|(hash, _)| range.contains(*hash));
                let read = CheckpointRead::Requests(asked.map(|(_, at)| requests[*at].clone()).collect());
                let query = ShardQuery::AtCheckpoint(Box::new(CheckpointQuery { id, from, read }));
                let read = unpack!(ShardAnswer::Remembered(found) => Some(found), ShardAnswer::NotFound => None);
                let found = keyspace.dispatcher.query::<Shard<K>, _>(keyspace.target(key), &query, limit, read).await?;
                // The shard answers only the requests whose keys are in its hash range. The query went to the owner of
                // the first request's key, so at least that request is answered, and the loop makes progress.
                let Some(found) = found else { return Ok(None) };
                let (answered, rest) = left.split_at(found.len().min(left.len()));
                answered.iter().zip(found).for_each(|((_, at), answer)| answers[*at] = answer);
                left = rest;
            }
            Ok(Some(answers))
        })
    }
}
