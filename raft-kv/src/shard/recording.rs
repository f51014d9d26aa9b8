//! Adds entries to the histories of keys (`history.rs`), deletes old ones, and answers queries about them.

use std::time::Duration;

use rafted_value::{Context, LogTime};

use super::history_messages::{HistoryAnswer, HistoryQuery, KeepHistory};
use super::message::{ShardAnswer, ShardReply};
use super::moves::ownership::Owner;
use super::moves::step::Phase;
use super::remembering::DELETED_AFTER;
use super::row_store::RowUpdate;
use super::{Shard, clamp_limit, time_of_version};
use crate::hash::{HashRange, KeyHash};
use crate::history::layout::{self, GARBAGE_PART, PART_BYTES, PREFIX_BYTES};
use crate::history::{Recorder, first_version_after};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{Space, after_prefix};

/// A command that adds an entry deletes up to this many old ones.
const DELETED_PER_ENTRY: usize = 64;

/// The maximum number of reads for one page of changed keys. Commands wait meanwhile.
const READS_PER_PAGE: usize = 500;

impl<K: KeyedValue> Shard<K> {
    pub(super) fn keep_history(&mut self, context: &Context<'_>, asked: &KeepHistory) -> ShardReply<K::Reply> {
        if let Owner::Moved { wait } = self.ownership.owner(asked.hash) {
            return ShardReply::Moved { wait, to: self.redirects.find(asked.hash).filter(|_| !wait) };
        }
        // All further changes get a later time than the rule.
        let now = time_of_version(self.next_version(context.log_time()));
        self.last_version = first_version_after(now);
        self.histories.rules.set(&asked.group, asked.keep_ms, now);
        ShardReply::KeepsHistory(self.served().map_or(asked.hash, HashRange::upper))
    }

    /// Whether the changes of this key are recorded.
    pub fn has_history(&self, key: &str) -> bool {
        self.recorder(key, LogTime::default()).earliest.is_some()
    }

    pub(super) fn recorder(&self, key: &str, now: LogTime) -> Recorder {
        Recorder {
            earliest: self.histories.rules.earliest(|| (K::EXTENSION.history_group)(key), now),
            ..Recorder::default()
        }
    }

    /// Writes the rows and the entry of the change that has the version `last_version`.
    pub(super) fn finish_change(&mut self, key: &str, rows: Option<RowUpdate>, recorder: Recorder, now: LogTime) {
        let kept = self.update_rows(key, rows, recorder.entry.is_some(), now);
        if let Some(entry) = recorder.entry {
            let prefix = layout::prefix((K::EXTENSION.history_group)(key).unwrap_or_default(), key);
            let content = layout::content(key, &entry);
            let garbage = (!kept.is_empty()).then_some((GARBAGE_PART, &kept.0[..]));
            for (part, value) in (0..GARBAGE_PART).zip(content.chunks(PART_BYTES)).chain(garbage) {
                let row = layout::row_key(&prefix, self.last_version, part);
                self.histories.add(&mut self.table, &row, value);
                self.mark_history_changed(&row, entry.weight, now);
            }
            self.trim_histories(now, DELETED_PER_ENTRY);
        }
        if recorder.erases {
            self.begin_erasure(key, now);
        }
    }

    /// Returns a group whose entries have been too old for longer than `time`. During a move, old entries stay, because
    /// the two shards may have different rules.
    pub(super) fn overdue_history(&self, time: Duration, now: LogTime) -> Option<u32> {
        let earlier = LogTime::from_millis(now.as_millis().saturating_sub(time.as_millis() as u64));
        self.histories.overdue(earlier).filter(|_| matches!(self.ownership.phase(), Phase::Serving { .. }))
    }

    pub(super) fn trim_histories(&mut self, now: LogTime, limit: usize) {
        let Some(group) = self.overdue_history(DELETED_AFTER, now) else { return };
        for (row, length) in self.histories.take_old(&self.table, group, now, limit) {
            self.delete_history_row(&row, length, now);
        }
    }

    pub(super) fn answer_history(&self, context: &Context<'_>, query: HistoryQuery) -> ShardAnswer<K::Answer> {
        let (hash, now) = (query.hash(), (K::EXTENSION.query_time)(context));
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let served = self.served().unwrap_or(HashRange::ALL);
        ShardAnswer::History(Box::new(match query {
            HistoryQuery::Rules(_) => HistoryAnswer::Rules(self.histories.rules.0.clone(), now, served.upper()),
            HistoryQuery::Read { key, query } => {
                let earliest = self.recorder(&key, now).earliest;
                // Hide the entries that an erasure has not reached yet.
                let no_rows = rafted_value::Table::default();
                let context = if self.is_being_erased(&key) { context.with_table(&no_rows, 0) } else { *context };
                let record = self.record(&key);
                let current = record.as_ref().map(|record| &record.value);
                HistoryAnswer::Read((K::EXTENSION.read_history)(&context, current, &key, earliest, &query))
            }
            HistoryQuery::Changed { prefix, after, from, limit } => {
                let end = Space::History.range(served).1;
                let (keys, next) = self.changed_keys(&prefix, after, (from, &end), clamp_limit(limit.max(1)));
                let next_shard = served.upper().0.checked_add(1).map(|hash| Space::History.key(KeyHash(hash), &[]));
                HistoryAnswer::Changed(keys, next.or(next_shard))
            }
        }))
    }

    /// Returns keys with this prefix that have changed after `time`, and the row at which the search continues.
    fn changed_keys(
        &self,
        prefix: &str,
        time: LogTime,
        (from, end): (Vec<u8>, &[u8]),
        limit: usize,
    ) -> (Vec<String>, Option<Vec<u8>>) {
        let (group, first) = ((K::EXTENSION.history_group)(prefix).map(layout::group_id), first_version_after(time));
        let (mut keys, mut from) = (Vec::new(), from.max(vec![Space::History as u8]));
        for _ in 0..READS_PER_PAGE {
            let Some((row, value)) = self.table.range(&from, end).next() else { return (keys, None) };
            let key = layout::split_first_part(&value).0;
            let is_wanted = Some(layout::group_of(&row)) == group && key.starts_with(prefix.as_bytes());
            if is_wanted && layout::version_of(&row) < first {
                from = layout::row_key(&row[..PREFIX_BYTES], first, 0);
                continue;
            }
            from = after_prefix(&row[..PREFIX_BYTES]);
            keys.extend(is_wanted.then(|| String::from_utf8_lossy(key).into_owned()));
            if keys.len() == limit {
                break;
            }
        }
        (keys, Some(from))
    }
}
