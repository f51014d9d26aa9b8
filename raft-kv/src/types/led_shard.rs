//! Access to the shards that this node leads, for work that only the leader does, such as running timeouts and sending
//! reports. A *tick* is the command that runs the timeouts of all keys whose deadlines have passed.

use std::collections::HashSet;
use std::sync::Arc;

use raft_fleet::LedReplica;
use rafted_value::error::NotHappened;
use rafted_value::{Context, LogTime, encode_to_vec};

use crate::error::{KvError, malformed};
use crate::index::{IndexGroup, KeyTerms, in_batches};
use crate::keyed_value::KeyedValue;
use crate::shard::{Accounts, MAX_KEYS_PER_REQUEST, Shard, ShardCommand, ShardReply, Ticked};
use crate::shard::{IndexAnswer, IndexQuery, IndexedKeys, KeySet, ShardAnswer, ShardQuery};

/// The normal number of timeouts in one tick. It limits how long other commands wait behind a tick. `run_timeouts`
/// raises the number while more keys are due.
const TIMEOUTS_PER_ENTRY: u32 = 200;

/// A shard that this node leads, or led a moment ago.
#[derive(Clone)]
pub struct LedShard<K: KeyedValue> {
    group: Arc<str>,
    replica: LedReplica<Shard<K>>,
}

impl<K: KeyedValue> LedShard<K> {
    pub(crate) fn new(group: Arc<str>, replica: LedReplica<Shard<K>>) -> Self {
        Self { group, replica }
    }

    /// The name of the shard's group.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Whether this node still leads the shard, as far as it knows.
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// An upper bound for the timestamp (*log time*) that a command would get if it were proposed now. To find out
    /// which keys are due, use this time instead of the node's clock, which may be behind the shard's log time.
    pub fn latest_log_time(&self) -> LogTime {
        self.replica.latest_log_time()
    }

    /// Calls `read` with this node's replica of the shard, which may not have applied all committed commands yet. Keep
    /// `read` short, because it blocks the shard's commands.
    pub fn read<T>(&self, read: impl FnOnce(&Shard<K>, &Context<'_>) -> T) -> Option<T> {
        self.replica.read(read)
    }

    /// Up to `limit` keys for which the leader has work to do ([`KeyedValue::has_work`](crate::KeyedValue::has_work)).
    pub fn with_work(&self, limit: usize) -> Vec<String> {
        self.read(|shard, _| shard.with_work(limit)).unwrap_or_default()
    }

    /// Returns a page of the served keys whose terms have this edition, each with its answer to `query`. This reads a
    /// copy of the local replica, and wakes neither the group nor a key.
    ///
    /// The empty edition is a queue, in which the accounts take turns: a page begins with the account that follows that
    /// of `after`, and wraps around. So store the terms of each page before you read the next one.
    pub async fn keys_of_edition(
        &self,
        group: &str,
        edition: &[u64],
        after: Option<&str>,
        limit: u32,
        query: K::Query,
    ) -> Result<IndexedKeys, KvError> {
        let query = encode_to_vec(&query).map_err(malformed)?;
        let of = KeySet::Edition { group: group.to_owned(), edition: edition.to_vec() };
        let query = IndexQuery::Keys { of, after: after.map(str::to_owned), limit, query };
        let answer = self.replica.query_local(ShardQuery::Index(Box::new(query))).await?;
        if let ShardAnswer::Index(answer) = answer
            && let IndexAnswer::Keys { page, .. } = *answer
        {
            return Ok(page);
        }
        // The shard serves no keys.
        Ok(IndexedKeys { keys: Vec::new(), next: None })
    }

    /// The number of keys in each account; `None` while the shard serves no range. An *account* is a label that is
    /// derived from the key ([`KeyedValue::account`]).
    pub fn accounts(&self) -> Option<Accounts> {
        self.read(|shard, context| shard.accounts(context)).flatten()
    }

    /// Takes one step to find the unindexed keys of a group. Without `is_indexed`, the step deletes rows of the group's
    /// indexes instead. Returns whether this was the last step. It is safe to retry this call.
    pub async fn index_group(&self, group: &str, is_indexed: bool) -> Result<bool, KvError> {
        let asked = Box::new(IndexGroup { group: group.to_owned(), is_indexed });
        match self.replica.propose(ShardCommand::IndexGroup(asked)).await? {
            ShardReply::IndexedGroup(is_done) => Ok(is_done),
            _ => {
                let reason = "indexing waits for a split or merge; retry".to_owned();
                Err(NotHappened::Stopped { group: self.group().to_owned(), reason }.into())
            }
        }
    }

    /// Stores the terms of any number of keys, and returns for how many it has succeeded. The other keys have changed,
    /// or are moving. It is safe to retry this call.
    pub async fn set_terms(&self, keys: Vec<KeyTerms>) -> Result<u32, KvError> {
        let mut stored = 0;
        for batch in in_batches(keys) {
            if let ShardReply::TermsSet(count) = self.replica.propose(ShardCommand::SetTerms(batch)).await? {
                stored += count;
            }
        }
        Ok(stored)
    }

    /// Proposes ticks until no more keys are due.
    ///
    /// Each tick has twice the limit of the previous one, up to `MAX_KEYS_PER_REQUEST`, so that a burst of timeouts
    /// needs few round trips. This also makes room beside keys that stay due after their timeouts have run, which every
    /// further tick repeats.
    ///
    /// To avoid an endless loop, the method returns once two ticks in a row with that maximum limit find no new key. The
    /// first may have left out a resting group of keys. The keys that are still due then wait for the next call.
    pub(crate) async fn run_timeouts(&self) {
        let (mut ran, mut limit, mut idle_ticks) = (HashSet::new(), TIMEOUTS_PER_ENTRY, 0);
        loop {
            match self.propose_tick(limit).await {
                Ok(ticked) => {
                    let new = ticked.ran.into_iter().map(|key| ran.insert(key)).filter(|is_new| *is_new).count();
                    idle_ticks = if new == 0 && limit == MAX_KEYS_PER_REQUEST { idle_ticks + 1 } else { 0 };
                    if !ticked.more || idle_ticks == 2 {
                        return;
                    }
                    limit = (2 * limit).min(MAX_KEYS_PER_REQUEST);
                }
                Err(error) => {
                    tracing::debug!(group = self.group(), %error, "timeouts did not run, will retry at the next tick");
                    return;
                }
            }
        }
    }

    /// Runs the timeouts of up to `limit` keys that are due. If none is due, the log time of the shard still advances.
    /// It is safe to retry this call.
    pub async fn propose_tick(&self, limit: u32) -> Result<Ticked, KvError> {
        match self.replica.propose(ShardCommand::Tick { limit }).await? {
            ShardReply::Ticked(ticked) => Ok(ticked),
            // Not expected: a shard always replies to a tick with `Ticked`.
            _ => Err(KvError::Failed("the shard did not answer with the result of the tick".into())),
        }
    }
}

impl<K: KeyedValue> std::fmt::Debug for LedShard<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LedShard").field("group", &self.group).finish_non_exhaustive()
    }
}
