//! Carries out the steps of a *move*, which transfers a hash range from a source shard to a target shard.
//! `keyspaces/move_state.rs` decides which step is next. The steps are run by the *driver*, a task on the leader of the
//! `keyspaces` group. After a change of leader, the new driver can safely repeat any step.
//!
//! The keys are copied in *rounds*. The first round copies all keys, and each later round copies the keys that have
//! changed since the previous round began.

use std::time::Duration;

use rafted_value::CommandError;
use rafted_value::error::{NotHappened, QueryError};

use crate::keyspaces::move_state::{CopyAction, Ended, Move, MoveKind, MoveStep, next_copy};
use crate::rebalancing::group_ops::{EffectError, GroupOps, add_group, remove_group};
use crate::shard::{Chunk, Cursor, Ending, Frozen, ShardId, Step, StepRefused, StepTaken, Transfer};
use crate::types::shard_groups::{ChunkRequest, ShardGroups};

/// Carries out the steps of one move.
pub(crate) struct Mover<'a> {
    pub(crate) group_ops: &'a dyn GroupOps,
    pub(crate) shards: &'a dyn ShardGroups,
    pub(crate) keyspace: u64,
    pub(crate) workflow: u64,
    pub(crate) range_move: Move,
    /// The number of replicas of a new shard.
    pub(crate) replicas: u32,
    pub(crate) freeze_threshold: u64,
}

/// A split moves its upper part, unless the lower part is at least this much smaller.
const MIN_SAVED_BYTES: u64 = 256 << 10;

/// The timeout of each request to a shard. A step has no timeout, and continues where it stopped if a request fails.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`STEP_TIMEOUT`] for a chunk, which may take seconds on a busy node or a slow link. A retry begins the
/// chunk again. So if the time is too short, the move never ends, and a frozen range stays unavailable.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

impl EffectError {
    /// Whether the driver should abort the move instead of retrying the step. That is the case if the step would always
    /// fail, or would fail until all nodes are upgraded. A move cannot wait for an upgrade, because its range may
    /// already be *frozen*: the source has stopped serving the range, and the target does not serve it yet.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Refused(StepRefused::Unreadable { .. } | StepRefused::TooFarAhead { .. })
                | Self::Command(CommandError::Failed(_))
                | Self::Command(CommandError::NotHappened(
                    NotHappened::TooLarge { .. } | NotHappened::VersionNotReadable { .. }
                ))
                | Self::Query(QueryError::Failed(_))
        )
    }
}

impl Mover<'_> {
    /// Carries out the current step of the move.
    pub(crate) async fn run_step(&self) -> Result<Ended, EffectError> {
        let (workflow, Move { source, target, range, step, .. }) = (self.workflow, self.range_move);
        match step {
            MoveStep::Create => {
                self.add_target().await?;
                let (below, above) = self.shards.weigh(self.shard(source).group(), range.lower(), STEP_TIMEOUT).await?;
                if above.saturating_sub(below) >= MIN_SAVED_BYTES {
                    return Ok(Ended::LowerIsLighter);
                }
            }
            MoveStep::Open => {
                let transfer = Transfer { workflow, range };
                self.step_at(target, Step::Receive { id: self.shard(target), transfer }).await?;
                self.step_at(source, Step::Send { transfer }).await?;
            }
            MoveStep::Copy | MoveStep::Finish(_) => drop(self.copy().await?),
            MoveStep::Freeze => return self.freeze().await,
            MoveStep::Own(frozen) => drop(self.step_at(target, Step::Own { workflow, frozen }).await?),
            MoveStep::Drop => drop(self.step_at(source, Step::Drop { workflow, target: Some(target) }).await?),
            MoveStep::Sweep => self.sweep(source).await?,
            MoveStep::RemoveSource => remove_group(self.group_ops, self.shard(source)).await?,
            MoveStep::Abandon => return self.abandon().await,
            MoveStep::Unfreeze => drop(self.step_at(source, Step::Unfreeze { workflow }).await?),
            MoveStep::RemoveTarget => remove_group(self.group_ops, self.shard(target)).await?,
        }
        Ok(Ended::Done)
    }

    async fn add_target(&self) -> Result<(), EffectError> {
        add_group(self.shards, self.shard(self.range_move.target), self.replicas).await
    }

    /// Copies the range, and returns the number of the last finished round. If the source still serves the range, the
    /// copy stops when only a few changed keys are left. Keys are sent in batches called chunks. Each chunk is read
    /// from the source while the previous chunk is written to the target's log.
    async fn copy(&self) -> Result<u32, EffectError> {
        let (workflow, Move { source, target, .. }) = (self.workflow, self.range_move);
        let stats = |shard: u64| self.shards.stats(self.shard(shard).group(), STEP_TIMEOUT);
        loop {
            let (from, to) = (stats(source).await?, stats(target).await?);
            let next = next_copy(workflow, &from, &to, self.freeze_threshold).ok_or(EffectError::NotInMove)?;
            tracing::debug!(workflow, ?next, "next action of a copy");
            match next {
                CopyAction::Ends { finished } => return Ok(finished),
                CopyAction::Round(round) => drop(self.step_at(source, Step::Round { workflow, round }).await?),
                CopyAction::Copy { round, chunk, from } => {
                    self.copy_from(ChunkRequest { workflow, round, chunk, from }).await?;
                }
            }
        }
    }

    /// Copies the rest of a round.
    async fn copy_from(&self, first: ChunkRequest) -> Result<(), EffectError> {
        let target = self.shard(self.range_move.target).group();
        let mut chunk = self.export(first.clone()).await?;
        loop {
            let request = ChunkRequest { chunk: chunk.chunk + 1, from: chunk.to.clone(), ..first.clone() };
            let is_last = request.from == Cursor::End;
            let install = self.shards.install(target.clone(), chunk, CHUNK_TIMEOUT);
            if is_last {
                install.await??;
                return Ok(());
            }
            let (installed, next) = tokio::join!(install, self.export(request));
            installed??;
            chunk = next?;
        }
    }

    async fn export(&self, request: ChunkRequest) -> Result<Chunk, EffectError> {
        let group = self.shard(self.range_move.source).group();
        let exported = self.shards.export(group, request, CHUNK_TIMEOUT).await?;
        exported.map_err(EffectError::NotExported)
    }

    async fn freeze(&self) -> Result<Ended, EffectError> {
        let workflow = self.workflow;
        loop {
            // Copy the latest changes, so that few are left to copy while the range is frozen.
            let finished = self.copy().await?;
            let taken = self.step_at(self.range_move.source, Step::Freeze { workflow, finished }).await;
            if !matches!(taken, Err(EffectError::Refused(StepRefused::HasBacklog))) {
                let StepTaken { round, last_version, log_time, .. } = taken?;
                return Ok(Ended::Frozen(Frozen { round, last_version, log_time }));
            }
            self.step_at(self.range_move.source, Step::Round { workflow, round: finished + 1 }).await?;
        }
    }

    async fn sweep(&self, shard: u64) -> Result<(), EffectError> {
        while self.step_at(shard, Step::Sweep).await?.unswept > 0 {}
        Ok(())
    }

    /// Aborts the move at the target, which from then on refuses the steps of this move. If the target shard does not
    /// exist yet, this method creates it first, so that the target can record the abort. Without that record, a former
    /// leader's driver could create the target later and continue the move.
    async fn abandon(&self) -> Result<Ended, EffectError> {
        if self.range_move.kind == MoveKind::Split {
            self.add_target().await?;
        }
        match self.step_at(self.range_move.target, Step::Abandon { workflow: self.workflow }).await {
            Ok(_) => {}
            Err(EffectError::Refused(StepRefused::Gone { highest, ending: Some(Ending::Owned), .. }))
                if highest == self.workflow =>
            {
                return Ok(Ended::TooLate);
            }
            Err(error) => return Err(error),
        }
        self.sweep(self.range_move.target).await?;
        Ok(Ended::Done)
    }

    async fn step_at(&self, shard: u64, step: Step) -> Result<StepTaken, EffectError> {
        let group = self.shard(shard).group();
        Ok(self.shards.take(group, step, STEP_TIMEOUT).await??)
    }

    fn shard(&self, shard: u64) -> ShardId {
        ShardId { keyspace: self.keyspace, shard }
    }
}
