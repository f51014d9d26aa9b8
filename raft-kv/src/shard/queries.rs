//! Answers the queries of a shard. A query changes nothing that is replicated.

use std::time::Duration;

use rafted_value::{Context, LongQuery};

use super::copying::NotExported;
use super::message::{Once, Refused, ShardAnswer, ShardQuery, ShardStats};
use super::moves::ownership::Owner;
use super::moves::step::Phase;
use super::parking::Found;
use super::requests::idempotency::{KEPT_FOR, Retention, Verdict};
use super::scanning::ScanPage;
use super::{Shard, clamp_limit};
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::rows::Rows;

/// The approximate size limit of a list or scan answer. Commands wait while the answer is read.
const ANSWER_BYTES: usize = 256 << 10;

impl<K: KeyedValue> Shard<K> {
    pub(super) fn answer(&self, context: &Context<'_>, query: ShardQuery<K::Query>) -> ShardAnswer<K::Answer> {
        let context = &context.with_table(&self.table, 0);
        match query {
            ShardQuery::Get { key, query } => self.get(context, &key, query),
            ShardQuery::List { prefix, after, limit } => {
                self.list(context, &prefix, after.as_deref(), clamp_limit(limit))
            }
            ShardQuery::Scan { range, after, limit, query } => {
                match self.answer(context, ShardQuery::ScanWithDeadlines { range, after, limit, query }) {
                    ShardAnswer::ScannedWithDeadlines(page) => ShardAnswer::Scanned(page.0),
                    other => other,
                }
            }
            ShardQuery::ScanWithDeadlines { range, after, limit, query } => {
                let page = ScanPage {
                    range,
                    after,
                    limit,
                    query,
                    max_bytes: ANSWER_BYTES,
                    now: (K::EXTENSION.query_time)(context),
                };
                self.scan(context, &page).unwrap_or_else(ShardAnswer::Unreadable)
            }
            ShardQuery::ScanPrefix(scan) => self.scan_prefix(context, &scan),
            ShardQuery::AtCheckpoint(query) => self.read_checkpoint(context, *query),
            ShardQuery::ChangesSince(asked) => self.changed_cells(context, &asked),
            ShardQuery::Follow(asked) => self.follow(context, &asked),
            ShardQuery::Versions(keys) => self.versions(context, &keys),
            ShardQuery::Weigh(at) => ShardAnswer::Weighed(self.weigh(context.log_time(), at)),
            ShardQuery::SavedRequests(from) => self.save_requests(&from, context.log_time()),
            ShardQuery::History(query) => self.answer_history(context, *query),
            ShardQuery::Room { key, once } => self.room(context, &key, &once),
            ShardQuery::Accounts => self.accounts(context).map_or(self.moved(), ShardAnswer::Accounts),
            ShardQuery::Stats => ShardAnswer::Stats(ShardStats { load: self.load(), ..self.stats() }),
            // While an upgrade can still be rolled back, refuse to export values that the older program cannot read.
            // But always export a *frozen* range, that is, a range in the last phase of its move. No shard serves a
            // frozen range, so a refusal would keep its keys unavailable for longer.
            ShardQuery::Export { .. } if context.keeps_log() && self.ownership.tracked_range().is_some() => {
                ShardAnswer::Unreadable(
                    "an older program could not read these values; they can move once the upgrade is released".into(),
                )
            }
            ShardQuery::Export { workflow, round, chunk, from } => {
                match self.export(context, workflow, round, chunk, from) {
                    Ok(chunk) => ShardAnswer::Exported(chunk),
                    Err(NotExported::NotNow(reason)) => ShardAnswer::NotExported(reason),
                    Err(NotExported::NoOlderForm(reason)) => ShardAnswer::Unreadable(reason),
                }
            }
        }
    }

    fn room(&self, context: &Context<'_>, key: &str, once: &Once) -> ShardAnswer<K::Answer> {
        let hash = KeyHash::of(key);
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let rules = self.rules(context, Retention::Requested(KEPT_FOR));
        let cells = self.cells_with_clients(key);
        let wait = match self.check_request(&cells, (hash, key), once, (rules, context.log_time())).0 {
            Verdict::Run => Some(Duration::ZERO),
            Verdict::Refused(Refused::TooManyClients) => {
                Some(cells.time_until_room(key, once, rules, context.log_time()))
            }
            Verdict::Ran(_) | Verdict::Refused(_) => None,
        };
        ShardAnswer::Room { wait_ms: wait.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)) }
    }

    fn get(&self, context: &Context<'_>, key: &str, query: K::Query) -> ShardAnswer<K::Answer> {
        let hash = KeyHash::of(key);
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let found = self.record(key).filter(|record| !record.has_expired(|| (K::EXTENSION.query_time)(context)));
        self.count_query(context, hash, || found.as_ref().map(|record| record.value.query_load(&query)));
        let Some(record) = found else { return ShardAnswer::NotFound };
        ShardAnswer::Got { answer: record.value.query_in(context, key, query), version: record.version }
    }

    /// If a `Get` may read the disk, returns a function that answers it without blocking commands.
    pub(super) fn get_later(
        &self,
        context: &Context<'_>,
        query: ShardQuery<K::Query>,
    ) -> Result<LongQuery<ShardAnswer<K::Answer>>, ShardQuery<K::Query>> {
        let ShardQuery::Get { key, query } = query else { return Err(query) };
        let hash = KeyHash::of(&key);
        let found = (self.table.has_files() && self.ownership.owner(hash) == Owner::Here).then(|| self.find(&key));
        let has_rows = |rows: Option<&Rows>| rows.and_then(Rows::identity).is_some();
        let (load, found) = match found {
            Some(Found::Known(Some(record)))
                if has_rows(record.value.rows()) || has_rows((K::EXTENSION.side_rows)(&record.value)) =>
            {
                (record.value.query_load(&query), Found::Known(Some(record)))
            }
            Some(Found::MaybeParked) => (1, Found::MaybeParked),
            _ => return Err(ShardQuery::Get { key, query }),
        };
        self.count_query(context, hash, || Some(load));
        let (table, now) = (self.table.clone(), (K::EXTENSION.query_time)(context));
        Ok(Box::new(move |context| {
            let found = found.load(&table, &key).filter(|record| !record.has_expired(|| now));
            found.map_or(ShardAnswer::NotFound, |record| {
                let answer = (K::EXTENSION.query_at)(&record.value, &context.with_table(&table, 0), now, &key, query);
                ShardAnswer::Got { answer, version: record.version }
            })
        }))
    }

    /// Adds the load of a query. `load` returns `None` if the key has no value.
    fn count_query(&self, context: &Context<'_>, hash: KeyHash, load: impl FnOnce() -> Option<u32>) {
        if !context.is_look() {
            let load = load().unwrap_or(self.queries.missing_load());
            self.queries.add(load);
            self.cells.add_load(hash, load, self.queries.now(context.log_time()));
        }
    }

    fn list(&self, context: &Context<'_>, prefix: &str, after: Option<&str>, limit: usize) -> ShardAnswer<K::Answer> {
        let Some(range) = self.ownership.served() else { return self.moved() };
        let (mut keys, mut bytes, mut more) = (Vec::new(), 0, false);
        for key in self.sorted_keys(range, prefix, after, Some((K::EXTENSION.query_time)(context))) {
            more = keys.len() == limit || bytes >= ANSWER_BYTES;
            if more {
                break;
            }
            bytes += key.as_str().len();
            keys.push(key.as_str().to_owned());
        }
        ShardAnswer::Keys { range, keys, more }
    }

    fn moved(&self) -> ShardAnswer<K::Answer> {
        ShardAnswer::Moved { wait: *self.ownership.phase() != Phase::Dropped, to: None }
    }
}
