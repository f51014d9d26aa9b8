//! The task that carries out the effects of agents. It covers the shards that this node leads. An *effect* is a
//! handler's request to send a command to another agent, or data to a *sink* (an external system). Effects wait in the
//! *outbox* of the sending agent.
//!
//! This task finds the waiting effects. `effect_schedule.rs` decides which of them go next, and `effect_turn.rs`
//! carries them out. The effects of one agent to one target form a *lane*, and a *turn* is one attempt to carry out a
//! lane's effects.
//!
//! A target agent deduplicates effects by idempotency key, in the same way as it deduplicates HTTP requests. A key
//! consists of a client name and a serial number. The outbox numbers its effects from 1. Each time it starts at 1
//! again, a new *epoch* begins. The client name is derived from the sender and from the epoch, so the same key is never
//! used for two effects. The target keeps a record for each client name, and *forgets* a sender by deleting that
//! record.
//!
//! A former leader may still send an effect that the new leader has already recorded as done. If the target had
//! forgotten the sender by then, the effect would run twice. To prevent this, an effect expires [`EFFECT_LIFETIME`]
//! after it was read from the outbox. The target keeps its record for [`FORGET_AFTER`], which is longer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_kv::{BeingRead, Kv, LedShard, run_blocking};
use rafted_value::LogTime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::effect_schedule::{EffectSchedule, LaneId, TurnEnd};
use super::effect_turn::{EFFECT_LIFETIME, TurnReport, client_name, run_turns};
use super::{Agents, Inner};
use crate::agent::message::{AGENTS_KEYSPACE, AgentCell};
use crate::agent::outbox::OutboxEpoch;
use crate::config::AgentsConfig;

/// How often a node searches its shards for waiting effects. A new effect is normally reported immediately. The search
/// finds the effects that were not reported, for instance after an election.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Each lane that a search finds delays the next search by this much. The delay keeps the CPU cost of searching low,
/// even if a sink is down for a long time and many lanes wait.
const SEARCH_DELAY_PER_LANE: Duration = Duration::from_micros(20);
/// The number of search results that are added to the schedule before other tasks may run.
const LANES_PER_STEP: usize = 1_024;
/// How long a target keeps its record of a sender, counted from when the sender's last effect was done. This duration
/// exceeds [`EFFECT_LIFETIME`] by more than the expected clock skew.
const FORGET_AFTER: Duration = EFFECT_LIFETIME.saturating_mul(2);
/// The maximum number of records in each of the two lists of [`TargetRecords`]. If a list is full, a new record is not
/// tracked, so its target is never asked to delete it. Such a record expires once its sender has sent no effects for a
/// day.
const MAX_TO_FORGET: usize = 65_536;
/// The maximum number of targets that are asked to forget a sender at the same time.
const MAX_FORGETTING: usize = 256;
/// The minimum time between two warnings about the same sink.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Lanes with waiting effects, each with the Raft group of its agent's shard.
type Found = Vec<(LaneId, Arc<str>)>;

/// Finds agents that have effects, and carries out their effects.
pub(super) struct EffectSender {
    agents: Weak<Inner>,
    kv: Kv,
    config: Arc<AgentsConfig>,
    schedule: EffectSchedule,
    turns: JoinSet<()>,
    records: TargetRecords,
    forgetting: JoinSet<()>,
    /// The sinks whose failure was logged recently, each with the time of that warning.
    warned: BTreeMap<Arc<str>, Instant>,
}

/// Tracks the deduplication records that target agents keep about the sending agents on this node.
#[derive(Default)]
struct TargetRecords {
    /// The records that may still be needed. The value is the time at which the last effect sent to that target
    /// expires. It is in *log time*, the cluster's own clock.
    needed: BTreeMap<RecordId, u64>,
    /// The records of finished epochs, ordered by the time at which their targets may delete them.
    to_forget: VecDeque<Forget>,
}

/// The sender, the epoch of its outbox, and the target.
type RecordId = (Arc<str>, OutboxEpoch, Arc<str>);

struct Forget {
    due: Instant,
    target: Arc<str>,
    client: String,
    use_by: u64,
}

impl EffectSender {
    pub(super) fn new(agents: Weak<Inner>, kv: Kv, config: AgentsConfig) -> Self {
        let (schedule, config) = (EffectSchedule::new(config.clone()), Arc::new(config));
        let (turns, forgetting) = (JoinSet::new(), JoinSet::new());
        Self {
            agents,
            kv,
            config,
            schedule,
            turns,
            records: TargetRecords::default(),
            forgetting,
            warned: BTreeMap::new(),
        }
    }

    /// Runs until this future is dropped, or until all `Agents` handles are dropped.
    pub(super) async fn run(mut self) {
        let Some(new_effects) = self.agents.upgrade().map(|agents| agents.registry.new_effects.clone()) else { return };
        // This channel needs no limit, because each running turn sends only one report.
        let (report, mut reports) = mpsc::unbounded_channel();
        let (results, mut searched) = mpsc::channel(1);
        let mut searching = std::pin::pin!(search_forever(self.kv.clone(), results));
        let mut next_summary = Instant::now();
        loop {
            let next_turn = self.schedule.next_due(Instant::now().into_std()).map(Instant::from_std);
            tokio::select! {
                new = new_effects.take() => self.add_new(new),
                Some(first) = reports.recv() => {
                    std::iter::successors(Some(first), |_| reports.try_recv().ok()).for_each(|turn| self.ended(turn));
                }
                Some(found) = searched.recv() => self.add(found),
                () = &mut searching => {}
                Some(ended) = self.turns.join_next() => {
                    // If a turn's task has panicked, its lanes would never get another turn. So pass the panic on. The
                    // supervisor then restarts the delivery task from scratch.
                    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                        std::panic::resume_unwind(panic);
                    }
                }
                Some(_) = self.forgetting.join_next() => {}
                () = sleep_until(next_turn.map_or(next_summary, |next| next.min(next_summary))) => {}
            }
            let Some(inner) = self.agents.upgrade() else { return };
            if next_summary <= Instant::now() {
                *inner.stuck.lock() = self.schedule.stuck(Instant::now().into_std());
                self.warned.retain(|_, warned| warned.elapsed() < WARNING_INTERVAL);
                next_summary = Instant::now() + SEARCH_INTERVAL;
            }
            self.forget(&inner);
            self.begin(&Agents { inner }, &report);
        }
    }

    /// Adds the reported effects. All replicas report effects, so skip those in shards that this node does not lead.
    fn add_new(&mut self, new: Vec<(String, String)>) {
        let led = self.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
        let of_led_shard = |(agent, target): &(String, String)| {
            let group = self.kv.shard_of(AGENTS_KEYSPACE, agent)?;
            led.iter().any(|shard| shard.group() == &*group).then(|| (LaneId::new(agent, target), group))
        };
        self.add(new.iter().filter_map(of_led_shard).collect());
    }

    fn add(&mut self, found: Found) {
        let now = Instant::now().into_std();
        found.into_iter().for_each(|(lane, group)| self.schedule.insert(lane, &group, now));
    }

    /// Begins the turns that are due. The turns of one agent share a task, so that they read its outbox only once.
    fn begin(&mut self, agents: &Agents, report: &mpsc::UnboundedSender<TurnReport>) {
        self.schedule.set_sink_pauses(agents.inner.sink_pauses.lock().clone());
        let mut by_agent = BTreeMap::<_, Vec<LaneId>>::new();
        for (lane, group) in self.schedule.begin(Instant::now().into_std()) {
            by_agent.entry((lane.agent.clone(), group)).or_default().push(lane);
        }
        if by_agent.is_empty() {
            return;
        }
        let led = self.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
        for ((_, group), lanes) in by_agent {
            let Some(shard) = led.iter().find(|shard| shard.group() == &*group) else {
                // The receiver exists as long as this task runs.
                lanes.into_iter().for_each(|lane| drop(report.send(TurnReport::new(lane, TurnEnd::Finished))));
                continue;
            };
            self.turns.spawn(run_turns(agents.clone(), self.config.clone(), shard.clone(), lanes, report.clone()));
        }
    }

    fn ended(&mut self, TurnReport { lane, end, record, over_before }: TurnReport) {
        let (now, agent) = (Instant::now(), lane.agent.clone());
        if let Some((epoch, use_by)) = record.filter(|_| self.records.needed.len() < MAX_TO_FORGET) {
            self.records.needed.insert((agent.clone(), epoch, lane.target.clone()), use_by);
        }
        if let TurnEnd::Failed(reason) = &end
            && lane.is_to_sink()
            && !self.warned.contains_key(&lane.target)
        {
            self.warned.insert(lane.target.clone(), now);
            tracing::warn!(sink = &*lane.target, agent = &*agent, reason, "a sink has failed; its effects are retried");
        }
        self.schedule.end(lane, end, now.into_std());
        for ((_, epoch, target), use_by) in self.records.take(&agent, over_before) {
            if self.records.to_forget.len() < MAX_TO_FORGET {
                let client = client_name(&agent, epoch);
                self.records.to_forget.push_back(Forget { due: now + FORGET_AFTER, target, client, use_by });
            }
        }
        // If the agent has no lanes left on this node, stop tracking its remaining records. Do not ask the targets to
        // delete them, because another node may now lead the agent's shard, and may still need them. The records expire
        // automatically.
        if !self.schedule.has_agent(&agent) {
            self.records.take(&agent, OutboxEpoch::LAST);
        }
    }

    /// Asks the targets to delete the records that are due.
    fn forget(&mut self, agents: &Inner) {
        let now = Instant::now();
        while self.forgetting.len() < MAX_FORGETTING
            && self.records.to_forget.front().is_some_and(|forget| forget.due <= now)
            && let Some(Forget { target, client, use_by, .. }) = self.records.to_forget.pop_front()
        {
            let keyspace = agents.keyspace.clone();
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
}

impl TargetRecords {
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

/// Regularly searches the shards that this node leads, and sends the lanes that have effects to `results`.
async fn search_forever(kv: Kv, results: mpsc::Sender<Found>) {
    let being_read = BeingRead::default();
    loop {
        let mut lanes = 0;
        for shard in kv.led_shards::<AgentCell>(AGENTS_KEYSPACE) {
            let being_read = being_read.clone();
            // A shard cannot be read while it runs a slow command. After a timeout, skip such a shard. The blocked read
            // still occupies a thread. `being_read` tracks such reads, so that later searches do not block more threads
            // on the same shard.
            let copy = move || being_read.read(shard.group(), || copy_if_busy(&shard)).flatten();
            let Ok(Some((group, copy))) = timeout(SEARCH_INTERVAL, run_blocking(copy)).await else { continue };
            let mut found = run_blocking(move || lanes_in(&group, &copy)).await.into_iter();
            lanes += found.len();
            while found.len() > 0 {
                // The receiver exists as long as this future.
                let _ = results.send(found.by_ref().take(LANES_PER_STEP).collect()).await;
                tokio::task::yield_now().await;
            }
        }
        let delay = SEARCH_DELAY_PER_LANE.saturating_mul(u32::try_from(lanes).unwrap_or(u32::MAX));
        tokio::time::sleep(SEARCH_INTERVAL + delay).await;
    }
}

/// If the shard has waiting effects, returns its Raft group and a copy of the shard. The copy is cheap, because it
/// shares its data with the shard. Searching the copy does not block the shard's commands.
fn copy_if_busy(shard: &LedShard<AgentCell>) -> Option<(Arc<str>, raft_kv::Shard<AgentCell>)> {
    let copy = shard.read(|shard, _| (!shard.with_work(1).is_empty()).then(|| shard.clone()))??;
    Some((shard.group().into(), copy))
}

fn lanes_in(group: &Arc<str>, shard: &raft_kv::Shard<AgentCell>) -> Found {
    let mut found = Vec::new();
    for agent in shard.with_work(usize::MAX) {
        let outbox = shard.value(&agent).and_then(|cell| cell.outbox.as_deref());
        let targets: BTreeSet<String> =
            outbox.iter().flat_map(|outbox| &outbox.waiting).map(|effect| effect.kind.target()).collect();
        found.extend(targets.iter().map(|target| (LaneId::new(&agent, target), group.clone())));
    }
    found
}
