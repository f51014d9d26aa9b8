//! Requests about the histories of keys (`history.rs`). All nodes must support version 4 of the data formats.

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::{LogTime, decode};

use super::{Keyspace, error_after_changes, mismatch};
use crate::error::{KvError, malformed};
use crate::hash::KeyHash;
use crate::history::rules::{HistoryRule, HistoryRules};
use crate::history::{Page, PastChange, time_of_version};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Target, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::shard::{
    HistoryAnswer, HistoryQuery, KeepHistory, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply,
};

impl<K: KeyedValue> Keyspace<K> {
    /// Keeps the [history](crate::History) of each key in this [group](KeyedValue::group) for the time `keep`, from now
    /// on. [`ALL_GROUPS`](crate::ALL_GROUPS) covers each group without a rule of its own. Zero deletes the histories.
    ///
    /// The keyspace stores the rule. After an error, only some shards may have it, so call this method again. It fails
    /// if the type has neither [`KeyedValue::HISTORY`] nor [`KeyedValue::RECORDING`].
    pub fn keep_history(&self, group: &str, keep: Duration) -> Request<()> {
        let (keyspace, group) = (self.clone(), group.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            if K::HISTORY.is_none() && K::RECORDING.is_none() {
                return Err(malformed(format!("the type {} writes no history: set `KeyedValue::HISTORY`", K::NAME)));
            }
            let (keep_ms, mut next, mut done) = (u64::try_from(keep.as_millis()).unwrap_or(u64::MAX), Some(0), 0);
            while let Some(hash) = next.map(KeyHash) {
                let command = ShardCommand::KeepHistory(Box::new(KeepHistory { hash, group: group.clone(), keep_ms }));
                let read = unpack!(ShardReply::KeepsHistory(upper) => upper);
                let target = Target { hash, ..keyspace.target("") };
                let upper = keyspace.dispatcher.command::<Shard<K>, _>(target, None, &command, limit, read).await;
                next = upper.map_err(|error| error_after_changes(done, error))?.0.checked_add(1);
                done += 1;
            }
            Ok(())
        })
    }

    /// Returns the key's changes after the version `after`, the oldest first. Begin with 0. A page has about 256 KiB at
    /// most, so continue after its last version until a page is empty. Fails if the key's history is not kept.
    pub fn history(&self, key: &str, after: u64) -> Request<Vec<PastChange>> {
        let (keyspace, key) = (self.clone(), key.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            let answer = keyspace.read_history(&key, after.to_be_bytes().to_vec(), limit.left()).await?;
            let not_kept = || malformed(format!("the key {key:?} has no history: call `keep_history` for its group"));
            let page = decode::<Page>(&answer).map_err(malformed)?.ok_or_else(not_kept)?;
            let change = |(version, entry)| PastChange { version, time: time_of_version(version), entry };
            Ok(page.into_iter().map(change).collect())
        })
    }

    /// Returns the rules of [`Keyspace::keep_history`] that hold for all shards, and the current log time.
    pub async fn history_rules(&self, limit: Duration) -> Result<(Vec<HistoryRule>, LogTime), KvError> {
        let (limit, mut hash, mut lower) = (TimeLimit::new(limit), KeyHash(0), None);
        loop {
            let HistoryAnswer::Rules(rules, now, upper) = self.ask_history(HistoryQuery::Rules(hash), limit).await?
            else {
                return Err(mismatch());
            };
            // The highest shard gets each rule last, so a rule that was set only in part does not appear.
            let mut rules = HistoryRules(rules);
            lower.iter().for_each(|lower| rules.merge(lower, now));
            let Some(next) = upper.0.checked_add(1) else { return Ok((rules.0, now)) };
            (hash, lower) = (KeyHash(next), Some(rules));
        }
    }

    /// Calls [`Recording::read`](crate::Recording::read) on the key's shard, and returns its answer.
    pub async fn read_history(&self, key: &str, query: Vec<u8>, limit: Duration) -> Result<Vec<u8>, KvError> {
        match self.ask_history(HistoryQuery::Read { key: key.to_owned(), query }, TimeLimit::new(limit)).await? {
            HistoryAnswer::Read(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }

    /// Returns up to `limit` keys that have changed after a time, and the position of the next page. The first position
    /// is empty. All keys with this prefix must be in one group. If the prefix has an account, all of them must
    /// have that account.
    pub async fn changed_keys(
        &self,
        (prefix, after): (String, LogTime),
        (from, limit): (Vec<u8>, u32),
        timeout: Duration,
    ) -> Result<(Vec<String>, Option<Vec<u8>>), KvError> {
        match self.ask_history(HistoryQuery::Changed { prefix, after, from, limit }, TimeLimit::new(timeout)).await? {
            HistoryAnswer::Changed(keys, next) => Ok((keys, next)),
            _ => Err(mismatch()),
        }
    }

    /// Reads all histories, and returns their bytes for each account and group. `timeout` applies to each page. All
    /// nodes must support version 5 of the data formats.
    pub async fn history_usage(&self, timeout: Duration) -> Result<BTreeMap<(String, String), u64>, KvError> {
        let (mut totals, mut next) = (BTreeMap::new(), Some(Box::default()));
        while let Some(at) = next {
            let answer = self.ask_history(HistoryQuery::Usage(at), TimeLimit::new(timeout)).await?;
            let HistoryAnswer::Usage(page) = answer else { return Err(mismatch()) };
            page.totals.into_iter().for_each(|(names, bytes)| *totals.entry(names).or_default() += bytes);
            next = page.next.map(Box::new);
        }
        Ok(totals)
    }

    async fn ask_history(&self, query: HistoryQuery, limit: TimeLimit) -> Result<HistoryAnswer, KvError> {
        let target = Target { hash: query.hash(), ..self.target("") };
        let read = unpack!(ShardAnswer::History(answer) => *answer);
        self.dispatcher.query::<Shard<K>, _>(target, &ShardQuery::History(Box::new(query)), limit, read).await
    }
}
