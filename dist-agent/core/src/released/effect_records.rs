//! Cleans up after effects that were made in the data formats of earlier releases.
//!
//! A target detects duplicates of such an effect by an idempotency key. The key's client name is derived from the
//! sender, and from the *epoch* of its outbox, which changes whenever the numbering of its effects restarts. The target
//! has room for a limited number of these names, so the sender's node asks the target to *forget* each finished epoch.
//!
//! A former leader may still send an effect that the new leader has already recorded as done. If the target had
//! forgotten the sender by then, the effect would run twice. To prevent this, an effect expires [`EFFECT_LIFETIME`]
//! after it was read from the outbox. The target keeps its record for [`FORGET_AFTER`], which is longer.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft_kv::{Keyspace, PROGRAM};
use rafted_value::LogTime;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::stored::effects::EFFECT_LIFETIME;
use crate::stored::effects::outbox::OutboxEpoch;
use crate::stored::message::AgentCell;

/// How long a target keeps its record of a sender, counted from when the sender's last effect was done. This duration
/// exceeds [`EFFECT_LIFETIME`] by more than the expected clock skew.
const FORGET_AFTER: Duration = EFFECT_LIFETIME.saturating_mul(2);
/// The maximum number of records in each of the two lists of [`TargetRecords`]. If a list is full, a new record is not
/// tracked, so its target is never asked to delete it. Such a record expires once its sender has sent no effects for a
/// day.
const MAX_TO_FORGET: usize = 65_536;
/// The maximum number of targets that are asked to forget a sender at the same time.
const MAX_FORGETTING: usize = 256;

/// Tracks the deduplication records that target agents keep about the sending agents on this node.
#[derive(Default)]
pub(crate) struct TargetRecords {
    /// The records that may still be needed. The value is the time at which the last effect sent to that target
    /// expires. It is in *log time*, the cluster's own clock.
    needed: BTreeMap<RecordId, u64>,
    /// The records of finished epochs, ordered by the time at which their targets may delete them.
    to_forget: VecDeque<Forget>,
    pub(crate) forgetting: JoinSet<()>,
}

/// The sender, the epoch of its outbox, and the target.
type RecordId = (Arc<str>, OutboxEpoch, Arc<str>);

struct Forget {
    due: Instant,
    target: Arc<str>,
    client: String,
    use_by: u64,
}

impl TargetRecords {
    /// Tracks the record that a turn has left at its target (`TurnReport::record`).
    pub(crate) fn track(&mut self, agent: &Arc<str>, target: &Arc<str>, record: Option<(OutboxEpoch, u64)>) {
        if let Some((epoch, use_by)) = record.filter(|_| self.needed.len() < MAX_TO_FORGET) {
            self.needed.insert((agent.clone(), epoch, target.clone()), use_by);
        }
    }

    /// Schedules the deletion of an agent's records from the epochs before `over_before`.
    pub(crate) fn finish(&mut self, agent: &Arc<str>, over_before: OutboxEpoch, has_lanes: bool) {
        for ((_, epoch, target), use_by) in self.take(agent, over_before) {
            if self.to_forget.len() < MAX_TO_FORGET {
                let client = format!("{PROGRAM}{}", epoch.name(agent));
                self.to_forget.push_back(Forget { due: Instant::now() + FORGET_AFTER, target, client, use_by });
            }
        }
        // If the agent has no lanes left on this node, stop tracking its remaining records. Do not ask the targets to
        // delete them, because another node may now lead the agent's shard, and may still need them. The records expire
        // automatically.
        if !has_lanes {
            self.take(agent, OutboxEpoch::LAST);
        }
    }

    /// Asks the targets to delete the records that are due.
    pub(crate) fn forget(&mut self, keyspace: &Keyspace<AgentCell>) {
        let now = Instant::now();
        while self.forgetting.len() < MAX_FORGETTING
            && self.to_forget.front().is_some_and(|forget| forget.due <= now)
            && let Some(Forget { target, client, use_by, .. }) = self.to_forget.pop_front()
        {
            let keyspace = keyspace.clone();
            self.forgetting.spawn(async move {
                if let Err(error) = keyspace.forget_client(&target, &client, LogTime::from_millis(use_by)).await {
                    tracing::debug!(
                        %target,
                        %error,
                        "failed to delete the target's record of an effect sender; the record expires after a day"
                    );
                }
            });
        }
    }

    /// Removes an agent's records from `needed` if their epoch is before `end`. Returns the removed records.
    fn take(&mut self, agent: &Arc<str>, end: OutboxEpoch) -> Vec<(RecordId, u64)> {
        let bound = |epoch| (agent.clone(), epoch, Arc::default());
        let taken = self.needed.range(bound(OutboxEpoch::FIRST)..bound(end));
        let taken: Vec<_> = taken.map(|(key, use_by)| (key.clone(), *use_by)).collect();
        for (key, _) in &taken {
            self.needed.remove(key);
        }
        taken
    }
}
