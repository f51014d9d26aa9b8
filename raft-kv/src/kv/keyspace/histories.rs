//! Requests about the histories of keys (`history.rs`). All nodes must support version 4 of the data formats.

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::LogTime;

use super::{Keyspace, error_after_changes, mismatch};
use crate::error::KvError;
use crate::hash::KeyHash;
use crate::history::rules::{HistoryRule, HistoryRules};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Target, unpack};
use crate::routing::request::TimeLimit;
use crate::shard::{
    HistoryAnswer, HistoryQuery, KeepHistory, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply,
};

impl<K: KeyedValue> Keyspace<K> {
    /// Sets a rule in all shards, in the order of their hashes. After an error, only some shards may have the rule.
    #[doc(hidden)]
    pub async fn keep_history(&self, group: &str, keep_ms: u64, limit: Duration) -> Result<(), KvError> {
        let (limit, mut next, mut done) = (TimeLimit::new(limit), Some(0), 0);
        while let Some(hash) = next.map(KeyHash) {
            let command = ShardCommand::KeepHistory(Box::new(KeepHistory { hash, group: group.to_owned(), keep_ms }));
            let read = unpack!(ShardReply::KeepsHistory(upper) => upper);
            let target = Target { hash, ..self.target("") };
            let upper = self.dispatcher.command::<Shard<K>, _>(target, None, &command, limit, read).await;
            next = upper.map_err(|error| error_after_changes(done, error))?.0.checked_add(1);
            done += 1;
        }
        Ok(())
    }

    /// Returns the rules that hold for all shards, and the current time.
    #[doc(hidden)]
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

    /// Calls `Extension::read_history` on the key's shard.
    #[doc(hidden)]
    pub async fn read_history(&self, key: &str, query: Vec<u8>, limit: Duration) -> Result<Vec<u8>, KvError> {
        match self.ask_history(HistoryQuery::Read { key: key.to_owned(), query }, TimeLimit::new(limit)).await? {
            HistoryAnswer::Read(answer) => Ok(answer),
            _ => Err(mismatch()),
        }
    }

    /// Returns up to `limit` keys that have changed after a time, and the position of the next page. The first position
    /// is empty. All keys with this prefix must be in one group. If the prefix has an account, all of them must
    /// have that account.
    #[doc(hidden)]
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
    #[doc(hidden)]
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
