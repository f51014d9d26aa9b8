//! Answers the queries of a shard. A query changes nothing that is replicated.

use std::time::Duration;

use rafted_value::{Context, LogTime, decode, encode};

use super::copying::NotExported;
use super::idempotency::{KEPT_FOR, Retention, Verdict};
use super::message::{Once, Refused, Scanned, ShardAnswer, ShardQuery, ShardStats};
use super::named_requests::Rules;
use super::ownership::Owner;
use super::step::Phase;
use super::{Shard, clamp_limit, has_receipts};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// The size limit of a list or scan answer. Keys are added until the answer reaches this size, so the last key may make
/// the answer larger than the limit.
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
                let scanned = self.scan(context, range, after.as_deref(), clamp_limit(limit.max(1)), query.as_deref());
                scanned.unwrap_or_else(ShardAnswer::Unreadable)
            }
            ShardQuery::ScanWithDeadlines { range, after, limit, query } => {
                self.with_deadlines(self.answer(context, ShardQuery::Scan { range, after, limit, query }))
            }
            ShardQuery::ScanPrefix(scan) => self.scan_prefix(context, &scan),
            ShardQuery::AtCheckpoint(query) => self.read_checkpoint(context, *query),
            ShardQuery::ChangesSince(asked) => self.changed_cells(context, &asked),
            ShardQuery::Follow(asked) => self.follow(context, &asked),
            ShardQuery::Versions(keys) => self.versions(context, &keys),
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
        let rules = Rules::new(Retention::Requested(KEPT_FOR), has_receipts(context));
        let cells = self.cells_with_clients(key);
        let wait = match cells.check(hash, key, once, rules, context.log_time()) {
            Verdict::Run => Some(Duration::ZERO),
            Verdict::Refused(Refused::TooManyClients) => {
                Some(cells.time_until_room(key, once, rules, context.log_time()))
            }
            Verdict::Ran(_) | Verdict::Refused(_) => None,
        };
        ShardAnswer::Room { wait_ms: wait.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)) }
    }

    /// Adds the deadline of each key to the answer of a scan. The *deadline* is the time at which the key's timeout is
    /// due.
    fn with_deadlines(&self, answer: ShardAnswer<K::Answer>) -> ShardAnswer<K::Answer> {
        let ShardAnswer::Scanned(scanned) = answer else { return answer };
        let deadline = |key: &str| self.version_and_deadline(key)?.1.map(LogTime::as_millis);
        let deadlines = scanned.keys.iter().map(|(key, _)| deadline(key)).collect();
        ShardAnswer::ScannedWithDeadlines(Box::new((scanned, deadlines)))
    }

    fn get(&self, context: &Context<'_>, key: &str, query: K::Query) -> ShardAnswer<K::Answer> {
        let hash = KeyHash::of(key);
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let found = self.record(key).filter(|record| !record.has_expired(|| K::query_time(context)));
        if !context.is_look() {
            let load = found.as_ref().map_or(self.queries.missing_load(), |record| record.value.query_load(&query));
            self.queries.add(load);
            self.cells.add_load(hash, load, self.queries.now(context.log_time()));
        }
        let Some(record) = found else { return ShardAnswer::NotFound };
        ShardAnswer::Got { answer: record.value.query_in(context, key, query), version: record.version }
    }

    /// Returns one page of the keys whose hashes are in `range`. If this shard serves only the first part of `range`,
    /// the page stops at the end of that part.
    fn scan(
        &self,
        context: &Context<'_>,
        range: HashRange,
        after: Option<&str>,
        limit: usize,
        query: Option<&[u8]>,
    ) -> Result<ShardAnswer<K::Answer>, String> {
        let from = after.map_or(range.lower(), KeyHash::of);
        if let Owner::Moved { wait } = self.ownership.owner(from) {
            return Ok(ShardAnswer::Moved { wait, to: self.redirects.find(from).filter(|_| !wait) });
        }
        let served = self.ownership.served().map_or(from, HashRange::upper);
        let upper = served.min(range.upper());
        let Some(part) = HashRange::new(from, upper) else {
            return Ok(ShardAnswer::Scanned(Scanned { keys: Vec::new(), upper, next: None }));
        };
        let (walked, now) = (self.walk(part, after, limit), K::query_time(context));
        let (mut keys, mut bytes, mut next) = (Vec::new(), 0, None);
        for (at, key) in walked.iter().enumerate() {
            let key = key.as_str();
            // Skip keys without a value. `walk` returns such a key if the key still has idempotency records
            // (`idempotency.rs`).
            if let Some(record) = self.record(key).filter(|record| !record.has_expired(|| now)) {
                let query = query.map(decode).transpose().map_err(|error| error.to_string())?;
                let answer = query.map(|query| record.value.query_in(context, key, query));
                // `KeyedValue::size` says nothing about the size of a query's answer, so encode the answer to measure
                // it.
                let answer_bytes = answer.as_ref().map_or(Ok(0), |answer| encode(answer).map(|bytes| bytes.len()));
                bytes += key.len() + answer_bytes.map_err(|error| error.to_string())?;
                keys.push((key.to_owned(), answer));
            }
            if at + 1 == limit || bytes >= ANSWER_BYTES {
                next = Some(key.to_owned());
                break;
            }
        }
        Ok(ShardAnswer::Scanned(Scanned { keys, upper, next }))
    }

    fn list(&self, context: &Context<'_>, prefix: &str, after: Option<&str>, limit: usize) -> ShardAnswer<K::Answer> {
        let Some(range) = self.ownership.served() else { return self.moved() };
        let (mut keys, mut bytes, mut more) = (Vec::new(), 0, false);
        for key in self.sorted_keys(range, prefix, after, Some(K::query_time(context))) {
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
