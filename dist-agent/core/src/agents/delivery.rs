//! The task that carries out the effects of agents. It covers the shards that this node leads. An *effect* is a
//! handler's request to send a command to another agent, or data to a *sink* (an external system). Effects wait in the
//! *outbox* of the sending agent.
//!
//! This task finds the waiting effects. `schedule.rs` decides which of them go next, and `turn.rs`
//! carries them out. The effects of one agent to one target form a *lane*, and a *turn* is one attempt to carry out a
//! lane's effects.
//!
//! A lane to an agent is a *sequence* of raft-kv: the target detects duplicates with one record per sender.

mod parked;
mod turn;
mod sink_functions;
pub(super) mod sink_gate;
pub mod schedule;
pub mod dead_letters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_kv::{BeingRead, Kv, LedShard, fingerprint, run_blocking};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use self::parked::{ParkedSearch, Totals};
use self::schedule::{EffectSchedule, LaneId, TurnEnd};
use self::turn::{TurnReport, run_turns};
use crate::agents::{Agents, Inner};
use crate::config::AgentsConfig;
use crate::state_machine::local_state::LocalState;
use crate::state_machine::local_state::effect_health::{KeptLetters, SinkBacklog};
use crate::state_machine::registry::Registry;
use crate::state_machine::size_warning::NearLimit;
use crate::stored::effects::outbox::Outbox;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};

/// How often a node searches its shards for waiting effects. A new effect is normally reported immediately. The search
/// finds the effects that were not reported, for instance after an election.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Each lane that a search finds delays the next search by this much. The delay keeps the CPU cost of searching low,
/// even if a sink is down for a long time and many lanes wait.
const SEARCH_DELAY_PER_LANE: Duration = Duration::from_micros(20);
/// The number of search results that are added to the schedule before other tasks may run.
const LANES_PER_STEP: usize = 1_024;
/// The minimum time between two warnings about the same sink.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Lanes with waiting effects, each with the Raft group of its agent's shard.
type Found = Vec<(LaneId, Arc<str>)>;

/// Finds agents that have effects, and carries out their effects.
pub(crate) struct EffectSender {
    agents: Weak<Inner>,
    kv: Kv,
    config: Arc<AgentsConfig>,
    schedule: EffectSchedule,
    turns: JoinSet<()>,
    local: Arc<LocalState>,
    /// The sinks whose failure was logged recently, each with the time of that warning.
    warned: BTreeMap<Arc<str>, Instant>,
}

impl EffectSender {
    pub(crate) fn new(agents: Weak<Inner>, kv: Kv, config: AgentsConfig) -> Self {
        let (schedule, config) = (EffectSchedule::new(config.clone()), Arc::new(config));
        let local = agents.upgrade().map(|agents| agents.registry.local.clone()).unwrap_or_default();
        local.effect_health.failures.lock().clear();
        Self { agents, kv, config, schedule, turns: JoinSet::new(), local, warned: BTreeMap::new() }
    }

    /// Runs until this future is dropped, or until all `Agents` handles are dropped.
    pub(crate) async fn run(mut self) {
        let Some(registry) = self.agents.upgrade().map(|agents| agents.registry.clone()) else { return };
        let local = self.local.clone();
        // This channel needs no limit, because each running turn sends only one report.
        let (report, mut reports) = mpsc::unbounded_channel();
        let (results, mut searched) = mpsc::channel(1);
        let parked = ParkedSearch::default();
        let mut searching_parked = std::pin::pin!(parked.run(self.kv.clone(), local.clone(), results.clone()));
        let mut searching = std::pin::pin!(search_forever(self.kv.clone(), registry, &parked, results));
        // Publish the counters at 0, so that an alert sees their first increase.
        metrics::counter!("dist_agent_dead_letters_total").increment(0);
        metrics::counter!("dist_agent_routine_refusals_total").increment(0);
        metrics::counter!("dist_agent_dropped_refusals_total").increment(0);
        let mut next_summary = Instant::now();
        loop {
            let next_turn = self.schedule.next_due(Instant::now().into_std()).map(Instant::from_std);
            tokio::select! {
                new = local.new_effects.take() => self.add_new(new),
                Some(first) = reports.recv() => {
                    std::iter::successors(Some(first), |_| reports.try_recv().ok()).for_each(|turn| self.ended(turn));
                }
                Some(found) = searched.recv() => self.add(found),
                () = &mut searching => {}
                () = &mut searching_parked => {}
                Some(ended) = self.turns.join_next() => {
                    // If a turn's task has panicked, its lanes would never get another turn. So pass the panic on. The
                    // supervisor then restarts the delivery task from scratch.
                    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                        std::panic::resume_unwind(panic);
                    }
                }
                () = sleep_until(next_turn.map_or(next_summary, |next| next.min(next_summary))) => {}
            }
            let Some(inner) = self.agents.upgrade() else { return };
            if next_summary <= Instant::now() {
                *inner.stuck.lock() = self.schedule.stuck(Instant::now().into_std());
                self.warned.retain(|_, warned| warned.elapsed() < WARNING_INTERVAL);
                next_summary = Instant::now() + SEARCH_INTERVAL;
            }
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
        let now = Instant::now().into_std();
        for (lane, group) in new.iter().filter_map(of_led_shard) {
            self.schedule.insert(lane, &group, now);
        }
    }

    fn add(&mut self, found: Found) {
        let now = Instant::now().into_std();
        for (lane, group) in found {
            self.schedule.insert_found(lane, &group, now);
        }
    }

    /// Begins the turns that are due. The turns of one agent share a task, so that they read its outbox only once.
    fn begin(&mut self, agents: &Agents, report: &mpsc::UnboundedSender<TurnReport>) {
        self.schedule.set_sink_pauses(agents.inner.sink_pauses.lock().clone());
        let mut by_agent = BTreeMap::<_, Vec<LaneId>>::new();
        for (lane, group) in self.schedule.begin(Instant::now().into_std()) {
            // The turn would end without a call, so do not read the outbox for it.
            if lane.is_to_sink() && agents.inner.sink_gate.is_closed() {
                let _ = report.send(TurnReport { lane, end: TurnEnd::Finished });
                continue;
            }
            by_agent.entry((lane.agent.clone(), group)).or_default().push(lane);
        }
        if by_agent.is_empty() {
            return;
        }
        let led = self.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
        for ((_, group), lanes) in by_agent {
            let Some(shard) = led.iter().find(|shard| shard.group() == &*group) else {
                // The receiver exists as long as this task runs.
                lanes.into_iter().for_each(|lane| drop(report.send(TurnReport { lane, end: TurnEnd::Finished })));
                continue;
            };
            self.turns.spawn(run_turns(agents.clone(), self.config.clone(), shard.clone(), lanes, report.clone()));
        }
    }

    fn ended(&mut self, TurnReport { lane, end }: TurnReport) {
        let (now, agent) = (Instant::now(), lane.agent.clone());
        if let TurnEnd::Failed(reason) = &end
            && lane.is_to_sink()
            && !self.warned.contains_key(&lane.target)
        {
            self.warned.insert(lane.target.clone(), now);
            tracing::warn!(sink = &*lane.target, agent = &*agent, reason, "a sink has failed; its effects are retried");
        }
        self.schedule.end(lane.clone(), end.clone(), now.into_std());
        let (failures, failed_lane) = (&self.local.effect_health.failures, (agent.clone(), lane.target.clone()));
        match end {
            TurnEnd::Failed(reason) if self.schedule.has_lane(&lane) => failures.lock().insert(failed_lane, reason),
            _ => failures.lock().remove(&failed_lane),
        };
    }
}

/// Regularly searches the shards that this node leads, and sends the lanes that have effects to `results`. Also counts the
/// dead letters in these shards. It leaves the agents that are not in memory to `parked`.
async fn search_forever(kv: Kv, registry: Arc<Registry>, parked: &ParkedSearch, results: mpsc::Sender<Found>) {
    let (being_read, health) = (BeingRead::default(), &registry.local.effect_health);
    for round in 0..u64::MAX {
        let (mut large, mut with_parked) = (Vec::new(), Vec::new());
        let Totals { mut backlogs, mut kept } = parked.totals();
        let (mut lanes, parked_agents, mut is_complete) = (0, kept.agents, true);
        for shard in rotated(kv.led_shards::<AgentCell>(AGENTS_KEYSPACE), round) {
            let (being_read, group) = (being_read.clone(), Arc::<str>::from(shard.group()));
            // A shard cannot be read while it runs a slow command. After a timeout, skip such a shard. The blocked read
            // still occupies a thread. `being_read` tracks such reads, so that later searches do not block more threads
            // on the same shard.
            let copy = move || being_read.read(shard.group(), || copy_if_busy(&shard));
            let read = timeout(SEARCH_INTERVAL, run_blocking(copy)).await.ok().flatten();
            is_complete &= read.is_some();
            // A skipped shard may have parked agents, too.
            let (copy, has_parked) = read.unwrap_or((None, true));
            with_parked.extend(has_parked.then(|| group.clone()));
            let Some(copy) = copy else { continue };
            let registry = registry.clone();
            let found;
            (found, kept, large, backlogs) = run_blocking(move || {
                (search((&group, &copy), &registry, &mut kept, &mut large, &mut backlogs), kept, large, backlogs)
            })
            .await;
            let mut found = rotated(found, round).into_iter();
            lanes += found.len();
            while found.len() > 0 {
                // The receiver exists as long as this future.
                let _ = results.send(found.by_ref().take(LANES_PER_STEP).collect()).await;
                tokio::task::yield_now().await;
            }
        }
        parked.request(with_parked);
        lanes += (kept.agents - parked_agents) as usize;
        // A skipped shard must not make its letters disappear from health.
        if is_complete || kept.letters > 0 {
            metrics::gauge!("dist_agent_kept_dead_letters").set(kept.letters as f64);
            *health.kept.lock() = kept;
        }
        if is_complete || !large.is_empty() {
            *health.near_limit.lock() = large;
        }
        if is_complete || !backlogs.is_empty() {
            *health.backlogs.lock() = backlogs;
        }
        let delay = SEARCH_DELAY_PER_LANE.saturating_mul(u32::try_from(lanes).unwrap_or(u32::MAX));
        tokio::time::sleep(SEARCH_INTERVAL + delay).await;
    }
}

/// Puts other items first in each round, because the schedule may only have room for the first ones.
fn rotated<T>(mut items: Vec<T>, round: u64) -> Vec<T> {
    let first =
        fingerprint([round, items.len() as u64].map(u64::to_le_bytes).as_flattened()) % items.len().max(1) as u64;
    items.rotate_left(first as usize);
    items
}

/// If the shard has waiting effects or dead letters in memory, returns a copy. The copy is cheap, because it shares its
/// data with the shard. Searching the copy does not block the shard's commands. Also tells whether parked agents wait.
fn copy_if_busy(shard: &LedShard<AgentCell>) -> (Option<raft_kv::Shard<AgentCell>>, bool) {
    let read = shard.read(|shard, _| {
        ((!shard.with_work(1).is_empty()).then(|| shard.clone()), !shard.parked_with_work(None, 1).is_empty())
    });
    read.unwrap_or_default()
}

fn add_lanes(found: &mut Found, group: &Arc<str>, agent: &str, outbox: &Outbox) {
    let targets: BTreeSet<String> = outbox.waiting.iter().map(|effect| effect.kind.lane()).collect();
    found.extend(targets.iter().map(|target| (LaneId::new(agent, target), group.clone())));
}

/// Returns the lanes of a shard, and adds its dead letters to `kept`, and its agents near a size limit to `large`.
/// Also adds its waiting deliveries to `backlogs`.
fn search(
    (group, shard): (&Arc<str>, &raft_kv::Shard<AgentCell>),
    registry: &Registry,
    kept: &mut KeptLetters,
    large: &mut Vec<NearLimit>,
    backlogs: &mut BTreeMap<String, SinkBacklog>,
) -> Found {
    let mut found = Vec::new();
    for agent in shard.with_work(usize::MAX) {
        let Some(cell) = shard.value(&agent) else { continue };
        if cell.may_be_near_limit() {
            large.extend(cell.near_limit(&agent, agent.split('/').nth(1).and_then(|module| registry.module(module))));
        }
        let Some(outbox) = &cell.outbox else { continue };
        if outbox.has_effects_to_send() {
            SinkBacklog::add(backlogs, &agent, outbox, registry.local.config.get());
            add_lanes(&mut found, group, &agent, outbox);
        }
        kept.add(&agent, outbox);
    }
    found
}
