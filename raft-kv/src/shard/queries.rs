//! Answers the queries of a shard. A query changes nothing that is replicated.

use rafted_value::{Context, LogTime, LongQuery, Table, decode};

use super::Shard;
use super::copying::{Export, NotExported};
use super::erasing::{first_kept_entry, is_being_erased};
use super::histories::{Histories, changed_keys, usage};
use super::history_messages::{HistoryAnswer, HistoryQuery};
use super::locks::Locks;
use super::message::{Answer, CheckpointQuery, ShardAnswer, ShardQuery, ShardStats, clamp_limit};
use super::moves::{Moved, Moves};
use super::parking::{Found, KeyReader};
use super::prefix_scan::PageCells;
use super::requests::{KEPT_FOR, KeyRequests, Retention, save_requests};
use super::row_store::RowStore;
use super::scanning::ScanPage;
use super::search_messages::{IndexQuery, KeySet};
use super::searching::answer_index;
use super::transaction_messages::WaitsFor;
use crate::hash::KeyHash;
use crate::history::time_of_version;
use crate::keyed_value::{KeyedValue, recording};

/// The approximate size limit of a list or scan answer. Commands may wait while the answer is read.
const ANSWER_BYTES: usize = 256 << 10;

impl<K: KeyedValue> Shard<K> {
    pub(super) fn answer(&self, context: &Context<'_>, query: ShardQuery<K::Query>) -> Answer<K> {
        let (context, keys, moves) = (&context.with_table(self.table(), 0), self.keys(), &self.moves);
        let now = context.log_time();
        Ok(match query {
            ShardQuery::Get { key, .. } if self.lock_before(&key, WaitsFor::Any).is_some() => return Err(Moved::WAIT),
            ShardQuery::Get { key, query } => self.get(context, &key, query)?,
            ShardQuery::Read(read) => match self.lock_before(&read.key, read.waits_for) {
                Some(attempt) => ShardAnswer::Locked(Box::new(attempt)),
                None => self.get(context, &read.key, read.query)?,
            },
            query @ (ShardQuery::List { .. }
            | ShardQuery::Scan { .. }
            | ShardQuery::ScanWithDeadlines { .. }
            | ShardQuery::Versions(_)
            | ShardQuery::Index(_)
            | ShardQuery::History(_)) => self.answer_at(context, K::REMOTE_QUERIES.time(context), query)?,
            ShardQuery::ScanPrefix(scan) => PageCells::new(context, &keys, &scan)?.answer(context, &scan),
            ShardQuery::AtCheckpoint(query) => self.read_checkpoint_later(context, *query)(context),
            ShardQuery::ChangesSince(asked) => asked.answer(context, &keys)?,
            ShardQuery::Follow(asked) => self.journal.follow(context, moves.serves(asked.hash)?, &asked),
            ShardQuery::Weigh(at) => ShardAnswer::Weighed(self.weigh(now, at)),
            ShardQuery::SavedRequests(from) => {
                ShardAnswer::SavedRequests(Box::new(save_requests(&keys, moves.serves(from.hash)?, *from, now)))
            }
            ShardQuery::Room { key, once } => {
                moves.serves(KeyHash::of(&key))?;
                let (in_cell, rules) =
                    (keys.requests_in_cell(&key), self.receipts.rules::<K>(context, Retention::Requested(KEPT_FOR)));
                let wait = KeyRequests::of(&key, Some(&in_cell), &self.receipts, keys.table).time_until_room(
                    once.into(),
                    rules,
                    now,
                );
                ShardAnswer::Room { wait_ms: wait.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)) }
            }
            ShardQuery::Accounts => {
                ShardAnswer::Accounts(moves.served().and(self.accounts(context).ok_or(Moved::WAIT))?)
            }
            ShardQuery::Stats => ShardAnswer::Stats(ShardStats { load: self.load(), ..self.stats() }),
            // While an upgrade can still be rolled back, refuse to export values that the older program cannot read.
            // But always export a *frozen* range, that is, a range in the last phase of its move. No shard serves a
            // frozen range, so a refusal would keep its keys unavailable for longer.
            ShardQuery::Export { .. } if context.keeps_log() && moves.ownership().tracked_range().is_some() => {
                ShardAnswer::Unreadable(
                    "an older program could not read these values; they can move once the upgrade is released".into(),
                )
            }
            ShardQuery::Export { workflow, round, chunk, from } => {
                let export = Export { keys, rows: &self.rows, rules: self.histories.rules(), indexes: &self.indexes };
                match export.chunk(context, workflow, round, chunk, from) {
                    Ok(chunk) => ShardAnswer::Exported(chunk),
                    Err(NotExported::NotNow(reason)) => ShardAnswer::NotExported(reason),
                    Err(NotExported::NoOlderForm(reason)) => ShardAnswer::Unreadable(reason),
                }
            }
        })
    }

    /// Like [`Self::answer`], but queries of many keys and of histories see the time `now`. A copy must use the time
    /// at which it was made, because a key may have been renewed or changed since.
    fn answer_at(&self, context: &Context<'_>, now: LogTime, query: ShardQuery<K::Query>) -> Answer<K> {
        let (context, keys, moves) = (&context.with_table(self.table(), 0), self.keys(), &self.moves);
        Ok(match query {
            ShardQuery::List { prefix, after, limit } => {
                list(&keys, now, &prefix, after.as_deref(), clamp_limit(limit))?
            }
            ShardQuery::Scan { range, after, limit, query } => {
                match self.answer_at(context, now, ShardQuery::ScanWithDeadlines { range, after, limit, query })? {
                    ShardAnswer::ScannedWithDeadlines(page) => ShardAnswer::Scanned(page.0),
                    other => other,
                }
            }
            ShardQuery::ScanWithDeadlines { range, after, limit, query } => {
                ScanPage { range, after, limit, query, max_bytes: ANSWER_BYTES, now }.answer(context, &keys)?
            }
            ShardQuery::Versions(asked) => {
                asked.first().map(|first| moves.serves(KeyHash::of(first))).transpose()?;
                let served = asked.iter().take_while(|key| moves.serves(KeyHash::of(key)).is_ok());
                ShardAnswer::Versions(served.map(|key| keys.live_version(key, now)).collect())
            }
            ShardQuery::History(query) => {
                let parts = (&keys, &self.histories, &self.rows);
                ShardAnswer::History(Box::new(answer_history(parts, context, now, *query)?))
            }
            ShardQuery::Index(query) => answer_index(&keys, self.indexes(), context, now, *query)?,
            query => self.answer(context, query)?,
        })
    }

    /// If a query may read many rows, returns a function that answers it from a copy, without blocking commands.
    pub(super) fn answer_later(
        &self,
        context: &Context<'_>,
        query: ShardQuery<K::Query>,
    ) -> Result<LongQuery<ShardAnswer<K::Answer>>, ShardQuery<K::Query>> {
        // Parked keys are on their way to files.
        let uses_disk = || self.table().has_files() || self.keys().has_parked();
        let may_be_slow = match &query {
            ShardQuery::List { .. } | ShardQuery::Scan { .. } | ShardQuery::ScanWithDeadlines { .. } => {
                self.keys().has_parked()
            }
            ShardQuery::Versions(keys) => keys.iter().any(|key| matches!(self.keys().find(key), Found::MaybeParked)),
            ShardQuery::History(query) => match **query {
                HistoryQuery::Rules(_) => false,
                HistoryQuery::Changed { .. } => self.moves.serves(query.hash()).is_ok(),
                HistoryQuery::Read { .. } | HistoryQuery::Usage(_) => uses_disk(),
            },
            ShardQuery::Index(query) => {
                require_index_permit::<K>(context, query);
                // Both halves of a split would get every search, so searches must not cause splits.
                context.exclude_from_load();
                true
            }
            ShardQuery::SavedRequests(_) => self.table().has_files(),
            // No shard serves a frozen range, so its chunks must not wait behind slow queries. They also include the
            // session records, which can be read only while the shard is locked.
            ShardQuery::Export { .. } => uses_disk() && self.moves.ownership().tracked_range().is_some(),
            _ => false,
        };
        if !may_be_slow {
            return Err(query);
        }
        let (shard, now) = (self.clone(), K::REMOTE_QUERIES.time(context));
        Ok(Box::new(move |context| shard.answer_at(context, now, query).unwrap_or_else(Moved::into)))
    }

    /// Returns the attempt whose lock a query must wait for, because it may already have committed in another shard.
    fn lock_before(&self, key: &str, waits_for: WaitsFor) -> Option<u128> {
        let attempt =
            Locks::of(&self.rows).get(key).filter(|_| self.moves.serves(KeyHash::of(key)).is_ok())?.attempt.id;
        (waits_for == WaitsFor::Any || waits_for == WaitsFor::Only(attempt)).then_some(attempt)
    }

    fn get(&self, context: &Context<'_>, key: &str, query: K::Query) -> Answer<K> {
        let hash = KeyHash::of(key);
        self.moves.serves(hash)?;
        let found = self.keys().live_record(context, key);
        self.count_query(context, hash, || found.as_ref().map(|record| record.value.query_load(&query)));
        let Some(record) = found else { return Ok(ShardAnswer::NotFound) };
        let answer = K::REMOTE_QUERIES.answer(&record.value, context, K::REMOTE_QUERIES.time(context), key, query);
        Ok(ShardAnswer::Got { answer, version: record.version })
    }

    /// If a `Get` may read the disk or needs a permit, returns a function that answers it without blocking commands.
    pub(super) fn get_later(
        &self,
        context: &Context<'_>,
        query: ShardQuery<K::Query>,
    ) -> Result<LongQuery<ShardAnswer<K::Answer>>, ShardQuery<K::Query>> {
        let (key, asked) = match &query {
            ShardQuery::Get { key, query } if self.lock_before(key, WaitsFor::Any).is_none() => (key, query),
            ShardQuery::Read(read) if self.lock_before(&read.key, read.waits_for).is_none() => (&read.key, &read.query),
            _ => return Err(query),
        };
        let hash = KeyHash::of(key);
        let permit = K::REMOTE_QUERIES.permit(context, owners_of::<K>(key), asked);
        let may_be_slow = permit.is_some() || self.table().has_files();
        let found = (may_be_slow && self.moves.serves(hash).is_ok()).then(|| self.keys().find(key));
        let (load, found) = match found {
            Some(Found::Known(Some(record))) if permit.is_some() || record.has_rows() => {
                (record.value.query_load(asked), Found::Known(Some(record)))
            }
            Some(Found::MaybeParked) => (1, Found::MaybeParked),
            _ => return Err(query),
        };
        let (key, query) = match query {
            ShardQuery::Get { key, query } => (key, query),
            ShardQuery::Read(read) => (read.key, read.query),
            query => return Err(query),
        };
        self.count_query(context, hash, || Some(load));
        if let Some(permit) = permit {
            context.require_permit(permit);
        }
        let (table, now) = (self.table().clone(), K::REMOTE_QUERIES.time(context));
        Ok(Box::new(move |context| {
            let found = found.load(&table, &key).filter(|record| !record.has_expired(|| now));
            found.map_or(ShardAnswer::NotFound, |record| {
                let answer = K::REMOTE_QUERIES.answer(&record.value, &context.with_table(&table, 0), now, &key, query);
                ShardAnswer::Got { answer, version: record.version }
            })
        }))
    }

    /// Returns a function that reads a checkpoint without blocking commands.
    pub(super) fn read_checkpoint_later(
        &self,
        context: &Context<'_>,
        query: CheckpointQuery,
    ) -> LongQuery<ShardAnswer<K::Answer>> {
        let copy = self.moves.serves(query.from).map(|served| self.checkpoints.copy(query.id, served).cloned());
        let (moves, now) = (Moves::new(self.moves.ownership().clone()), K::REMOTE_QUERIES.time(context));
        let version = self.last_version;
        Box::new(move |context| {
            let answer = copy.and_then(|copy| {
                copy.map_or(Ok(ShardAnswer::NotFound), |copy| copy.read(context, (&moves, version), query.read, now))
            });
            answer.unwrap_or_else(Moved::into)
        })
    }

    /// Adds the load of a query. `load` returns `None` if the key has no value.
    fn count_query(&self, context: &Context<'_>, hash: KeyHash, load: impl FnOnce() -> Option<u32>) {
        if !context.is_look() {
            let load = load().unwrap_or(self.queries.missing_load());
            self.queries.add(load);
            self.cells.add_load(hash, load, self.queries.now(context.log_time()));
        }
    }
}

fn require_index_permit<K: KeyedValue>(context: &Context<'_>, query: &IndexQuery) {
    let (owners, query) = match query {
        IndexQuery::Hits { search, query: Some(query), .. } => (owners_of::<K>(&search.key_prefix), query),
        IndexQuery::Keys { of: KeySet::Prefix(prefix), query, .. } => (owners_of::<K>(prefix), query),
        IndexQuery::Keys { of: KeySet::Edition { group, .. }, query, .. } => (("", group.as_str()), query),
        IndexQuery::Hits { .. } | IndexQuery::Count(_) | IndexQuery::Progress { .. } => return,
    };
    require_page_permit::<K>(context, owners, query);
}

/// Returns the account and the group of a key or prefix. A missing one is empty.
pub(super) fn owners_of<K: KeyedValue>(key: &str) -> (&str, &str) {
    (K::account(key).unwrap_or_default(), K::group(key).unwrap_or_default())
}

/// If an encoded query needs a permit for the keys of these owners, requires one permit for the whole page.
pub(super) fn require_page_permit<K: KeyedValue>(context: &Context<'_>, owners: (&str, &str), query: &[u8]) {
    if let Ok(query) = decode::<K::Query>(query)
        && let Some(permit) = K::REMOTE_QUERIES.permit(context, owners, &query)
    {
        context.require_permit(permit);
    }
}

fn list<K: KeyedValue>(
    stored: &KeyReader<'_, K>,
    now: LogTime,
    prefix: &str,
    after: Option<&str>,
    limit: usize,
) -> Answer<K> {
    let (range, mut keys, mut bytes, mut more) = (stored.moves.served()?, Vec::new(), 0, false);
    for key in stored.sorted_keys(range, prefix, after, Some(now)) {
        more = keys.len() == limit || bytes >= ANSWER_BYTES;
        if more {
            break;
        }
        bytes += key.as_str().len();
        keys.push(key.as_str().to_owned());
    }
    Ok(ShardAnswer::Keys { range, keys, more })
}

fn answer_history<K: KeyedValue>(
    (keys, histories, rows): (&KeyReader<'_, K>, &Histories, &RowStore),
    context: &Context<'_>,
    now: LogTime,
    query: HistoryQuery,
) -> Result<HistoryAnswer, Moved> {
    let served = keys.moves.serves(query.hash())?;
    Ok(match query {
        HistoryQuery::Rules(_) => HistoryAnswer::Rules(histories.rules().0.clone(), now, served.upper()),
        HistoryQuery::Read { key, query } => {
            let (record, mut earliest) = (keys.record(&key), histories.earliest::<K>(&key, now));
            // Hide the entries that an erasure has not reached yet. Those from its own millisecond may remain.
            let (no_rows, mut context) = (Table::default(), *context);
            if is_being_erased::<K>(rows, keys.moves, &key) {
                match first_kept_entry::<K>(rows, &key).map(|version| time_of_version(version).as_millis()) {
                    Some(ms) => earliest = earliest.map(|time| time.max(LogTime::from_millis(ms.saturating_sub(1)))),
                    None => context = context.with_table(&no_rows, 0),
                }
            }
            let current = record.as_ref().map(|record| &record.value);
            HistoryAnswer::Read(recording::<K>().read(&context, (now, earliest), current, &key, &query))
        }
        HistoryQuery::Usage(at) => HistoryAnswer::Usage(Box::new(usage::<K>(keys.table, served, *at))),
        HistoryQuery::Changed { prefix, after, from, limit } => {
            let (since, limit) = (histories.indexed_after, clamp_limit(limit.max(1)));
            let (found, next) = changed_keys::<K>(keys.table, since, served, (&prefix, after), from, limit);
            HistoryAnswer::Changed(found, next)
        }
    })
}
