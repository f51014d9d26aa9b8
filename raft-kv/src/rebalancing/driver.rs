//! The driver, which carries out workflows. It runs on the node that leads the `keyspaces` group, the Raft group that
//! stores the list of keyspaces and their shards. A *workflow* creates or deletes a keyspace, or moves a hash range
//! between shards. Its individual actions are called *effects*. Any new leader can continue a workflow, because the
//! group's replicated state has all remaining steps, and every effect is idempotent.
//!
//! ```text
//!   leader? --> read the local state's pending effects --> run them concurrently -----> commit `Done` for each
//!     ^                                                                                        |
//!     +------------------ after a pause, or when a request wakes the driver -------------------+
//! ```
//!
//! To delete a keyspace, the driver closes its shards, pauses for a moment, and then removes their groups. During the
//! pause, a closed shard still replies that it owns no keys, so a process with an outdated routing table learns of the
//! deletion. Without this pause, such a process could send a command to a group that is just being removed. The process
//! would get no reply, and could not tell whether the command had run.
//!
//! The driver also regularly compares the existing groups with the keyspaces (a *sweep*). The driver of a former leader
//! may still be running, and may create a group for a keyspace that is already deleted. The sweep removes such groups.
//! The sweep also gives each group the number of replicas that the keyspace's policy requires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rafted_value::CommandError;
use rafted_value::error::NotHappened;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::hash::HashRange;
use crate::keyspaces::move_state::{Ended, Move, MoveStep};
use crate::keyspaces::workflow::Effect;
use crate::keyspaces::{Keyspaces, KeyspacesCommand};
use crate::rebalancing::group_ops::{EffectError, GroupOps, add_group, remove_group};
use crate::rebalancing::move_executor::Mover;
use crate::shard::{ShardId, Step, StepRefused};
use crate::types::shard_groups::ShardGroups;

/// Carries out workflows while this node leads the `keyspaces` group.
pub(crate) struct Driver<'a> {
    pub(crate) group_ops: &'a dyn GroupOps,
    /// Wakes the driver when there is something to do.
    pub(crate) wakeup: &'a Notify,
    /// A move copies a range's keys to another shard, and then copies the keys that have changed meanwhile. When at
    /// most this many changed keys are left, the move *freezes* the range: no shard serves it while these last keys are
    /// copied. The value is usually [`FREEZE_THRESHOLD`](crate::keyspaces::move_state::FREEZE_THRESHOLD).
    pub(crate) freeze_threshold: u64,
}

/// An effect to carry out, with all the data that it needs.
#[derive(Debug, Clone, PartialEq)]
struct Task {
    /// The keyspace's id.
    keyspace: u64,
    effect: Effect,
    name: String,
    type_name: String,
    replicas: u32,
    /// For `Effect::OpenShard`, the shard's hash range.
    range: Option<HashRange>,
    /// The move to which the effect belongs.
    range_move: Option<Move>,
}

/// The maximum number of concurrent effects.
const MAX_EFFECTS_AT_ONCE: usize = 32;
/// The maximum number of concurrent effects for one keyspace.
const MAX_EFFECTS_PER_KEYSPACE: usize = 8;
/// How often the driver checks for new effects, and whether its node is still the leader. The check only reads local
/// memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a failed effect is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Replaces `RETRY_PAUSE` while the moving range is frozen. This pause is shorter, because no shard serves a frozen
/// range.
const FROZEN_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The timeout of the step that opens a shard.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the step that closes a shard. If the step times out because the shard has no leader, the shard's
/// group is removed anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the groups of closed shards are kept, so that they can answer processes with an outdated routing table.
const CLOSED_GROUPS_KEPT_FOR: Duration = Duration::from_secs(1);
/// How often the groups are compared with the keyspaces.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

impl Task {
    /// Returns how long to wait before a retry if the effect fails.
    fn retry_pause(&self) -> Duration {
        match self.range_move.map(|range_move| range_move.step) {
            Some(MoveStep::Finish(_) | MoveStep::Own(_) | MoveStep::Unfreeze) => FROZEN_RETRY_PAUSE,
            _ => RETRY_PAUSE,
        }
    }

    /// Returns the command that aborts the move, if a retry cannot fix `error` and the move can still be aborted.
    fn abort(&self, error: &EffectError) -> Option<KeyspacesCommand> {
        match (self.effect, self.range_move) {
            (Effect::Move { workflow, .. }, Some(range_move)) if error.is_permanent() => {
                range_move.abort().map(|_| KeyspacesCommand::Abort { keyspace: self.keyspace, workflow })
            }
            _ => None,
        }
    }
}

impl Driver<'_> {
    /// Carries out effects until none is left, or until this node no longer leads the `keyspaces` group. If the groups
    /// of one keyspace fail to start, the other keyspaces and the sweep still proceed.
    pub(crate) async fn drive(&self, next_sweep: &mut Instant) {
        let mut running: FuturesUnordered<BoxFuture<'_, Option<(u64, Effect)>>> = FuturesUnordered::new();
        let mut busy: BTreeSet<(u64, Effect)> = BTreeSet::new();
        let mut closed = ClosedKeyspaces::default();
        while self.group_ops.leads() {
            let mut tasks = Vec::new();
            self.group_ops.read(&mut |keyspaces| {
                closed.update(keyspaces, Instant::now());
                tasks = plan(keyspaces, &busy, &closed);
            });
            for task in tasks {
                busy.insert((task.keyspace, task.effect));
                running.push(Box::pin(async move { Some(self.carry_out(task).await) }));
            }
            if Instant::now() >= *next_sweep {
                *next_sweep = Instant::now() + SWEEP_INTERVAL;
                running.push(Box::pin(async move {
                    self.sweep().await;
                    None
                }));
            }
            if running.is_empty() && closed.lingering.is_empty() {
                return;
            }
            tokio::select! {
                Some(ended) = running.next() => {
                    if let Some(ended) = ended {
                        busy.remove(&ended);
                    }
                }
                () = self.wakeup.notified() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Carries out one effect, and commits its result. After a failure, waits for the retry pause before it returns.
    async fn carry_out(&self, task: Task) -> (u64, Effect) {
        let Task { keyspace, effect, ref name, .. } = task;
        tracing::debug!(keyspace = name, ?effect, "workflow step started");
        let (command, mut is_done) = match self.effect(&task).await {
            Ok(ended) => (Some(KeyspacesCommand::Done { keyspace, effect, ended }), true),
            // This refusal is not a failure. A backup is reading a checkpoint of the shard (a copy of its keys), and
            // the move must wait until that backup ends.
            Err(EffectError::Refused(StepRefused::HasCheckpoint)) => (None, false),
            Err(error) => {
                tracing::warn!(keyspace = name, ?effect, %error, "workflow step failed, will retry");
                (task.abort(&error), false)
            }
        };
        if let Some(command) = command
            && let Err(error) = self.group_ops.propose(command).await
        {
            // The effect will be carried out again, which is safe because it is idempotent.
            tracing::debug!(keyspace = name, ?effect, %error, "workflow step's result was not committed");
            is_done = false;
        }
        if !is_done {
            sleep(task.retry_pause()).await;
        }
        (keyspace, effect)
    }

    async fn effect(&self, task: &Task) -> Result<Ended, EffectError> {
        let shards = self.group_ops.shards(&task.type_name);
        let shards = &*shards.ok_or_else(|| EffectError::UnknownType(task.type_name.clone()))?;
        let shard_id = |shard| ShardId { keyspace: task.keyspace, shard };
        match task.effect {
            Effect::CreateGroup(shard) => add_group(shards, shard_id(shard), task.replicas).await?,
            Effect::OpenShard(shard) => {
                if let Some(range) = task.range {
                    let step = Step::Serve { id: shard_id(shard), range };
                    shards.take(shard_id(shard).group(), step, STEP_TIMEOUT).await??;
                }
            }
            Effect::CloseShard(shard) => return close(shards, shard_id(shard)).await,
            Effect::RemoveGroup(shard) => remove_group(self.group_ops, shard_id(shard)).await?,
            Effect::Move { workflow, .. } => {
                if let Some(range_move) = task.range_move {
                    let (group_ops, freeze_threshold) = (self.group_ops, self.freeze_threshold);
                    let (keyspace, replicas) = (task.keyspace, task.replicas);
                    let mover = Mover { group_ops, shards, keyspace, workflow, range_move, replicas, freeze_threshold };
                    return mover.run_step().await;
                }
            }
        }
        Ok(Ended::Done)
    }

    /// Removes the groups of shards that no longer exist. Gives each remaining group the number of replicas that its
    /// keyspace's policy requires.
    async fn sweep(&self) {
        let shard = |(group, replicas): (String, u32)| Some((ShardId::of_group(&group)?, replicas));
        let shards: Vec<_> = self.group_ops.groups().into_iter().filter_map(shard).collect();
        let mut wrong = Vec::new();
        self.group_ops.read(&mut |keyspaces| {
            let mismatch = |&(shard, replicas): &_| Some((shard, find_mismatch(keyspaces, shard, replicas)?));
            wrong = shards.iter().filter_map(mismatch).collect();
        });
        for (shard, wrong) in wrong {
            let group = shard.group();
            let corrected = match wrong {
                GroupMismatch::Forgotten => self.group_ops.remove_group(group.clone()).await,
                GroupMismatch::Replicas(replicas) => self.group_ops.set_replicas(group.clone(), replicas).await,
            };
            match corrected {
                Ok(()) => tracing::info!(group, ?wrong, "corrected a group that did not match its keyspace"),
                Err(error) => tracing::debug!(group, ?wrong, %error, "group was not corrected, will retry"),
            }
        }
    }
}

/// The deleted keyspaces whose shards are closed and still have groups.
#[derive(Debug, Default)]
struct ClosedKeyspaces {
    /// The time at which this driver first saw that a keyspace's shards were closed, by keyspace id.
    since: BTreeMap<u64, Instant>,
    /// The keyspaces whose groups must not be removed yet, because `CLOSED_GROUPS_KEPT_FOR` has not passed.
    lingering: BTreeSet<u64>,
}

impl ClosedKeyspaces {
    fn update(&mut self, keyspaces: &Keyspaces, now: Instant) {
        let is_removal = |(id, effect): (u64, Effect)| matches!(effect, Effect::RemoveGroup(_)).then_some(id);
        let closed: BTreeSet<u64> = keyspaces.effects().into_iter().filter_map(is_removal).collect();
        self.since.retain(|id, _| closed.contains(id));
        self.lingering = closed;
        self.lingering.retain(|id| now.duration_since(*self.since.entry(*id).or_insert(now)) < CLOSED_GROUPS_KEPT_FOR);
    }
}

/// How a shard's group differs from the state that the `keyspaces` group requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GroupMismatch {
    /// The shard was removed.
    Forgotten,
    /// The group should have this number of replicas.
    Replicas(u32),
}

fn find_mismatch(keyspaces: &Keyspaces, shard: ShardId, replicas: u32) -> Option<GroupMismatch> {
    if keyspaces.is_forgotten(shard) {
        return Some(GroupMismatch::Forgotten);
    }
    let wanted = keyspaces.get(shard.keyspace)?.policy.replicas();
    (wanted != replicas).then_some(GroupMismatch::Replicas(wanted))
}

/// Closes a shard, so that it serves no more requests. Returns `Ended::Unreachable` if the shard's group has stopped,
/// or has no leader within `CLOSE_TIMEOUT`. For example, the group may never have been created. Such a shard counts as
/// closed once its group is removed.
async fn close(shards: &dyn ShardGroups, shard: ShardId) -> Result<Ended, EffectError> {
    let step = Step::Close { keyspace: shard.keyspace };
    match shards.take(shard.group(), step, CLOSE_TIMEOUT).await {
        Ok(taken) => Ok(taken.map(|_| Ended::Done)?),
        Err(CommandError::NotHappened(NotHappened::NoLeader { .. } | NotHappened::Stopped { .. })) => {
            Ok(Ended::Unreachable)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the effects to start now. If this node's replica of the `keyspaces` group is behind, the result may include
/// effects that are done already. Repeating such an effect changes nothing.
fn plan(keyspaces: &Keyspaces, busy: &BTreeSet<(u64, Effect)>, closed: &ClosedKeyspaces) -> Vec<Task> {
    let (mut running, mut planned) = (busy.clone(), Vec::new());
    for (id, effect) in keyspaces.effects().into_iter().filter(|(id, _)| !closed.lingering.contains(id)) {
        let in_keyspace = running.iter().filter(|(keyspace, _)| *keyspace == id).count();
        let has_room = running.len() < MAX_EFFECTS_AT_ONCE && in_keyspace < MAX_EFFECTS_PER_KEYSPACE;
        if has_room && running.insert((id, effect)) {
            planned.extend(task(keyspaces, id, effect));
        }
    }
    planned
}

/// Builds the task for an effect from the state of the `keyspaces` group.
fn task(keyspaces: &Keyspaces, keyspace: u64, effect: Effect) -> Option<Task> {
    let record = keyspaces.get(keyspace)?;
    let (mut range, mut range_move) = (None, None);
    match effect {
        Effect::OpenShard(shard) => range = record.shards.get(&shard).copied(),
        Effect::Move { workflow, step } => {
            range_move = record.moves.get(&workflow).filter(|range_move| range_move.step == step).copied();
        }
        _ => {}
    }
    let (name, type_name, replicas) = (record.name.clone(), record.type_name.clone(), record.policy.replicas());
    Some(Task { keyspace, effect, name, type_name, replicas, range, range_move })
}

#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod tests;
