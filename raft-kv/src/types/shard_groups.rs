//! Type-erased access to the Raft groups of shards, for callers that do not know the value type.

use std::marker::PhantomData;
use std::time::Duration;

use raft_fleet::{Fleet, GroupError};
use rafted_value::CommandError;
use rafted_value::error::{NotHappened, QueryError};
use rafted_value::routing::BoxFuture;

use crate::forms::TRANSACTIONS;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::shard::{
    Chunk, Cursor, Settle, Settled, Shard, ShardAnswer, ShardCommand, ShardQuery, ShardReply, ShardStats, Step,
    StepRefused, StepTaken, reads_schema,
};

/// Operations on the Raft groups of all shards that have one value type.
pub(crate) trait ShardGroups: Send + Sync {
    /// Adds the group of a shard.
    fn add(&self, group: String, replicas: u32) -> BoxFuture<Result<(), GroupError>>;
    /// Applies a step that changes which range a shard owns.
    fn take(&self, group: String, step: Step, timeout: Duration) -> BoxFuture<Result<StepResult, CommandError>>;
    /// Installs a chunk of moving keys in the target shard.
    fn install(&self, group: String, chunk: Chunk, timeout: Duration) -> BoxFuture<Result<StepResult, CommandError>>;
    /// Returns a chunk of the keys that move away from a shard, or why the shard cannot export it.
    fn export(&self, group: String, part: ChunkRequest, timeout: Duration) -> BoxFuture<Result<Exported, QueryError>>;
    /// Returns the size, load and phase of a shard.
    fn stats(&self, group: String, timeout: Duration) -> BoxFuture<Result<ShardStats, QueryError>>;
    /// Returns the estimated bytes of a shard below `at`, and from `at` on.
    fn weigh(&self, group: String, at: KeyHash, timeout: Duration) -> BoxFuture<Result<(u64, u64), QueryError>>;
    /// Pauses a shard, so that it copies its keys for the checkpoint `id`. A *checkpoint* is a copy of all shards at
    /// one moment. Returns the range that the shard serves; `None` if the shard serves nothing, or has not replied.
    fn pause(&self, group: String, id: u64, timeout: Duration) -> BoxFuture<Option<HashRange>>;
    /// Delays new transactions across shards until the next pause, or for a second. Returns whether locks are left.
    fn hold_back(&self, group: String, timeout: Duration) -> BoxFuture<bool>;

    /// Resumes a shard, which then keeps the checkpoint `id` for the time `keep`.
    fn resume(&self, group: String, id: u64, keep: Duration, timeout: Duration) -> BoxFuture<Resumed>;
}

/// The reply of a shard to a step or chunk.
pub(crate) type StepResult = Result<StepTaken, StepRefused>;

/// The reply of a shard to `Resume`: whether it still had the checkpoint.
pub(crate) type Resumed = Result<bool, CommandError>;

/// The result of an export: the chunk, or the reason why the shard cannot export it.
pub(crate) type Exported = Result<Chunk, String>;

/// Identifies the chunk to export. A *move* copies keys to another shard in several rounds, and each round consists of
/// chunks. `workflow` is the number of the move.
#[derive(Debug, Clone)]
pub(crate) struct ChunkRequest {
    pub(crate) workflow: u64,
    pub(crate) round: u32,
    pub(crate) chunk: u32,
    pub(crate) from: Cursor,
}

/// Whether a hold keeps values in `schema`, although this program has a newer version. They must not move then, because
/// a new shard begins in the newest version, which the old program could not read after a rollback.
pub(super) fn is_held_back<K: KeyedValue>(fleet: &Fleet, schema: u32) -> bool {
    K::VERSIONS.is_some() && schema < K::VERSION && fleet.upgrade().is_held
}

/// Implements [`ShardGroups`] for the value type `K` with the groups of a fleet.
pub(super) struct FleetShards<K> {
    pub(super) fleet: Fleet,
    pub(super) value: PhantomData<fn() -> K>,
}

impl<K: KeyedValue> FleetShards<K> {
    fn command(
        &self,
        group: String,
        command: ShardCommand<K::Command>,
        timeout: Duration,
    ) -> BoxFuture<Result<StepResult, CommandError>> {
        let shard = self.fleet.group::<Shard<K>>(&group);
        Box::pin(async move {
            match shard.command(command).timeout(timeout).await? {
                ShardReply::Taken(taken) => Ok(taken),
                // Not expected: a shard always replies to a step or chunk with `Taken`.
                _ => Err(CommandError::Failed("the shard did not answer with the result of the step".into())),
            }
        })
    }
}

impl<K: KeyedValue> ShardGroups for FleetShards<K> {
    fn add(&self, group: String, replicas: u32) -> BoxFuture<Result<(), GroupError>> {
        let fleet = self.fleet.clone();
        Box::pin(async move { fleet.add_group::<Shard<K>>(&group, replicas).await })
    }

    fn take(&self, group: String, step: Step, timeout: Duration) -> BoxFuture<Result<StepResult, CommandError>> {
        self.command(group, ShardCommand::Take(step), timeout)
    }

    fn install(&self, group: String, chunk: Chunk, timeout: Duration) -> BoxFuture<Result<StepResult, CommandError>> {
        self.command(group, ShardCommand::Install(chunk), timeout)
    }

    fn export(&self, group: String, part: ChunkRequest, timeout: Duration) -> BoxFuture<Result<Exported, QueryError>> {
        let (shard, fleet) = (self.fleet.group::<Shard<K>>(&group), self.fleet.clone());
        Box::pin(async move {
            let ChunkRequest { workflow, round, chunk, from } = part;
            let query = ShardQuery::Export { workflow, round, chunk, from };
            match shard.query(query).timeout(timeout).await? {
                // This node cannot read the chunk, because another version of the program wrote it. Fail, so that the
                // move is aborted and tried again later. Do not keep the move open until all nodes are upgraded. The
                // source may already have stopped serving the range, which would then be unavailable for that whole
                // time.
                ShardAnswer::Exported(chunk) if !reads_schema::<K>(chunk.schema) => {
                    let (found, here) = (chunk.schema, K::VERSION);
                    Err(QueryError::Failed(format!("the chunk has value version {found}, this node has {here}")))
                }
                ShardAnswer::Exported(chunk) if is_held_back::<K>(&fleet, chunk.schema) => {
                    Err(QueryError::Failed(format!("values of version {} move only after the hold", chunk.schema)))
                }
                ShardAnswer::Exported(chunk) => Ok(Ok(chunk)),
                ShardAnswer::Unreadable(reason) => Err(QueryError::Failed(reason)),
                ShardAnswer::NotExported(reason) => Ok(Err(reason)),
                // Not expected: a shard never answers this query with another variant.
                _ => Err(NotHappened::Malformed("the shard did not answer with a chunk".into()).into()),
            }
        })
    }

    fn weigh(&self, group: String, at: KeyHash, timeout: Duration) -> BoxFuture<Result<(u64, u64), QueryError>> {
        let shard = self.fleet.group::<Shard<K>>(&group);
        Box::pin(async move {
            match shard.query(ShardQuery::Weigh(at)).timeout(timeout).await? {
                ShardAnswer::Weighed(bytes) => Ok(bytes),
                _ => Err(NotHappened::Malformed("the shard did not answer with its sizes".into()).into()),
            }
        })
    }

    fn pause(&self, group: String, id: u64, timeout: Duration) -> BoxFuture<Option<HashRange>> {
        let shard = self.fleet.group::<Shard<K>>(&group);
        Box::pin(async move {
            let reply = shard.command(ShardCommand::Pause { id }).timeout(timeout).await;
            if let Ok(ShardReply::Paused(range)) = reply { range } else { None }
        })
    }

    fn hold_back(&self, group: String, timeout: Duration) -> BoxFuture<bool> {
        if K::TRANSACTIONS.is_none() || !TRANSACTIONS.is_open(self.fleet.written_forms()) {
            return Box::pin(async { false });
        }
        let shard = self.fleet.group::<Shard<K>>(&group);
        Box::pin(async move {
            let reply = shard.command(ShardCommand::Settle(Box::new(Settle::HoldBack))).timeout(timeout).await;
            matches!(reply, Ok(ShardReply::Settled(settled)) if *settled == Settled::HeldBack(true))
        })
    }

    fn resume(&self, group: String, id: u64, keep: Duration, timeout: Duration) -> BoxFuture<Resumed> {
        let shard = self.fleet.group::<Shard<K>>(&group);
        let resume = ShardCommand::Resume { id, keep_ms: u64::try_from(keep.as_millis()).unwrap_or(u64::MAX) };
        Box::pin(async move { Ok(matches!(shard.command(resume).timeout(timeout).await?, ShardReply::Resumed(true))) })
    }

    fn stats(&self, group: String, timeout: Duration) -> BoxFuture<Result<ShardStats, QueryError>> {
        let shard = self.fleet.group::<Shard<K>>(&group);
        Box::pin(async move {
            match shard.query(ShardQuery::Stats).timeout(timeout).await? {
                ShardAnswer::Stats(stats) => Ok(stats),
                // Not expected: a shard never answers this query with another variant.
                _ => Err(NotHappened::Malformed("the shard did not answer with its statistics".into()).into()),
            }
        })
    }
}
