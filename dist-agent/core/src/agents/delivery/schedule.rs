//! Decides which effects are carried out next. An *effect* is a message from an agent to a *target*, which is another
//! agent or a *sink* (an external system). The effects of one agent to one target form a *lane*, and are carried out in
//! order. A *turn* is one attempt to carry out the effects of a lane.
//!
//! ```text
//!   found --> ready --its pool has room--> has its turn --nothing left--> forgotten
//!              ^ ^-------- more effects ------'   |
//!              '---------- paused <--- failed ----'
//! ```
//!
//! Lanes do not wait for each other. They only share *pools*, which limit the number of concurrent turns. Each sink has
//! its own pool. Each module has one for the lanes to its agents. So a sink or module that is slow delays only its own
//! effects.
//!
//! A sink can ask for a pause, during which its pool begins no turn. All lanes that wait for the pause count as failed.
//! So the calls resume gradually, and not in a burst that would exceed the sink's rate limit again.
//!
//! The schedule holds a limited number of lanes for each sink. It may ignore or forget a lane, because the searches
//! find every stored effect again and again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rafted_value::Backoff;

use crate::config::AgentsConfig;

/// The maximum number of concurrent turns in the pool of lanes to one module's agents.
const MAX_TURNS_TO_AGENTS: usize = 256;
/// The maximum number of lanes to one sink.
const MAX_LANES: usize = 65_536;
/// Lanes that were found by a search, or have failed, use only this many places. The rest is for new effects.
const MAX_OLD_LANES: usize = MAX_LANES / 4 * 3;
/// With more lanes than this, a lane whose retry fails gives up its place. So failing lanes cannot lock the others out.
const MAX_RETRIED_LANES: usize = MAX_LANES / 2;
/// A lane is reported as stuck if its turns have kept failing for this long, or if it has waited this long for a turn.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// The pauses after the failed turns of a lane.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// While all turns to a sink fail, the sink's pool retries only one lane per interval. So a sink that is down gets few
/// requests, even if many agents wait for it. A pool of lanes to agents has no such limit, because its lanes have
/// different targets.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// After each successful turn, the pool may retry this many failed lanes without waiting for `RETRY_INTERVAL`. So
/// retries speed up when the target has recovered.
const RETRIES_PER_SUCCESS: usize = 2;
/// After a change of leader, the old leader may still be calling the sink with a lane's next effect. The lane checks at
/// this interval whether that call has ended.
const CLAIM_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Each check reads an outbox. So with many lanes to a sink, the interval is this time multiplied by their number.
const CLAIM_CHECK_TIME_PER_LANE: Duration = Duration::from_millis(1);
const MAX_CLAIM_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The reason that is reported for a lane that is stuck only because its pool has no room.
const NO_TURN: &str = "the effect is waiting for its turn, because the effects of other agents are slow";

/// Identifies a lane.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LaneId {
    /// The address of the sending agent.
    pub(super) agent: Arc<str>,
    /// The address of an agent, or the name of a sink.
    pub(super) target: Arc<str>,
}

/// How a turn has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TurnEnd {
    /// The lane has no effects left, or this node no longer leads the agent's shard.
    Finished,
    /// The turn has made progress, and the lane may have more effects.
    More,
    /// Another node is still calling the sink with the lane's next effect.
    Claimed,
    /// An effect could not be carried out, for this reason.
    Failed(String),
}

/// A summary of the agents whose effects have been waiting for at least `STUCK_AFTER`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StuckEffects {
    /// The number of agents with stuck effects.
    pub agents: usize,
    /// The agent that has waited longest.
    pub first: String,
    /// How long the agent `first` has waited.
    pub waited: Duration,
    /// Why the effects of the agent `first` are stuck.
    pub reason: String,
}

/// A time in which a sink must not be called.
#[derive(Debug, Clone)]
pub(super) struct SinkPause {
    pub(super) until: Instant,
    pub(super) reason: Arc<str>,
}

/// The latest pause of each sink that has asked for one. Clones are cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct SinkPauses(Arc<BTreeMap<String, SinkPause>>);

impl SinkPauses {
    /// Sets the pause of a sink, unless its current pause ends later.
    pub(super) fn extend(&mut self, sink: &str, pause: SinkPause) {
        if self.get(sink, pause.until).is_none() {
            Arc::make_mut(&mut self.0).insert(sink.to_owned(), pause);
        }
    }

    /// Returns the pause of a sink if it lasts beyond `now`.
    pub(super) fn get(&self, sink: &str, now: Instant) -> Option<&SinkPause> {
        self.0.get(sink).filter(|pause| pause.until > now)
    }
}

/// The lanes of the agents in the shards that this node leads. The number of lanes to agents needs no limit, because
/// this node has their senders in memory anyway.
#[derive(Debug)]
pub(super) struct EffectSchedule {
    config: AgentsConfig,
    lanes: BTreeMap<LaneId, Lane>,
    /// The number of lanes to each sink that has any.
    counts: BTreeMap<Arc<str>, usize>,
    /// The pools that have at least one ready lane or running turn.
    pools: BTreeMap<Arc<str>, Pool>,
    /// The paused lanes, by the end of their pause.
    paused: BTreeSet<(Instant, LaneId)>,
    sink_pauses: SinkPauses,
}

#[derive(Debug)]
struct Lane {
    state: LaneState,
    /// The Raft group of the shard in which the agent was last found.
    group: Arc<str>,
    /// When the lane was last found to have effects.
    found: Instant,
    backoff: Backoff,
    /// Set if the last turn has failed. It holds the time at which the current series of failures began, and the reason
    /// for the latest failure.
    failure: Option<(Instant, Arc<str>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneState {
    Ready {
        since: Instant,
    },
    /// `has_news` is set if the lane got a new effect that the turn may not have read.
    HasTurn {
        has_news: bool,
    },
    Paused,
}

#[derive(Debug, Default)]
struct Pool {
    /// The ready lanes whose last turn has not failed, in the order in which they became ready.
    fresh: VecDeque<LaneId>,
    /// The ready lanes whose last turn has failed.
    failed: VecDeque<LaneId>,
    /// The number of running turns, including retries.
    turns: usize,
    retries: usize,
    /// The earliest time for the next retry. It is ignored while `earned_retries` is above 0.
    next_retry: Option<Instant>,
    earned_retries: usize,
}

impl LaneId {
    pub(super) fn new(agent: &str, target: &str) -> Self {
        Self { agent: agent.into(), target: target.into() }
    }

    /// Whether the target is a sink. An agent's address contains a slash, and a sink's name cannot contain one.
    pub(super) fn is_to_sink(&self) -> bool {
        !self.target.contains('/')
    }

    /// The name of the sink, or that of the target's module with a slash in front.
    fn pool(&self) -> &str {
        let Some(rest) = self.target.find('/').map(|at| &self.target[at..]) else { return &self.target };
        &rest[..=rest[1..].find('/').unwrap_or(0)]
    }
}

impl EffectSchedule {
    pub(super) fn new(config: AgentsConfig) -> Self {
        Self {
            config,
            lanes: BTreeMap::new(),
            counts: BTreeMap::new(),
            pools: BTreeMap::new(),
            paused: BTreeSet::new(),
            sink_pauses: SinkPauses::default(),
        }
    }

    pub(super) fn has_lane(&self, id: &LaneId) -> bool {
        self.lanes.contains_key(id)
    }

    /// Like [`Self::insert`], for a result of a search.
    pub(super) fn insert_found(&mut self, id: LaneId, group: &Arc<str>, now: Instant) {
        if self.count(&id) < MAX_OLD_LANES || self.has_lane(&id) {
            self.insert(id, group, now);
        }
    }

    /// Adds a lane that has effects, if there is room. A lane that is already known keeps its position.
    pub(super) fn insert(&mut self, id: LaneId, group: &Arc<str>, now: Instant) {
        let count = self.count(&id);
        match self.lanes.get_mut(&id) {
            Some(lane) => {
                lane.group.clone_from(group);
                lane.found = now;
                if let LaneState::HasTurn { has_news } = &mut lane.state {
                    *has_news = true;
                }
            }
            None if count >= MAX_LANES => {}
            None => {
                if id.is_to_sink() {
                    self.counts.insert(id.target.clone(), count + 1);
                }
                let lane = Lane {
                    state: LaneState::Paused,
                    group: group.clone(),
                    found: now,
                    backoff: BACKOFF,
                    failure: None,
                };
                self.lanes.insert(id.clone(), lane);
                self.make_ready(id, now);
            }
        }
    }

    /// Replaces the pauses of the sinks.
    pub(super) fn set_sink_pauses(&mut self, pauses: SinkPauses) {
        self.sink_pauses = pauses;
    }

    /// Begins all turns for which there is room. Returns their lanes, each with the group of its agent.
    pub(super) fn begin(&mut self, now: Instant) -> Vec<(LaneId, Arc<str>)> {
        while self.paused.first().is_some_and(|(until, _)| *until <= now)
            && let Some((_, id)) = self.paused.pop_first()
        {
            self.make_ready(id, now);
        }
        let mut begun = Vec::new();
        for (name, pool) in &mut self.pools {
            if let Some(pause) = self.sink_pauses.get(name, now) {
                pool.wait_for(pause, &mut self.lanes);
                continue;
            }
            let (max_turns, retry_interval) = match &**name {
                module if module.starts_with('/') => (MAX_TURNS_TO_AGENTS, Duration::ZERO),
                sink => (self.config.sink_concurrency(sink) as usize, RETRY_INTERVAL),
            };
            while let Some(id) = pool.begin(max_turns, retry_interval, now) {
                if let Some(lane) = self.lanes.get_mut(&id) {
                    lane.state = LaneState::HasTurn { has_news: false };
                    begun.push((id, lane.group.clone()));
                }
            }
        }
        begun
    }

    /// Ends the turn of a lane.
    pub(super) fn end(&mut self, id: LaneId, end: TurnEnd, now: Instant) {
        let count = self.count(&id);
        let (Some(lane), Some(pool)) = (self.lanes.get_mut(&id), self.pools.get_mut(id.pool())) else { return };
        let failed_since = lane.failure.take().map(|(since, _)| since);
        pool.end(failed_since.is_some(), &end);
        if pool.is_idle() {
            self.pools.remove(id.pool());
        }
        let places = if failed_since.is_some() { MAX_RETRIED_LANES } else { MAX_OLD_LANES };
        let pause = match end {
            TurnEnd::Finished if lane.state != (LaneState::HasTurn { has_news: true }) => return self.forget(&id),
            TurnEnd::Failed(_) if count > places => return self.forget(&id),
            TurnEnd::Finished | TurnEnd::More => {
                lane.backoff = BACKOFF;
                return self.make_ready(id, now);
            }
            TurnEnd::Claimed => {
                (CLAIM_CHECK_TIME_PER_LANE * count as u32).clamp(CLAIM_CHECK_INTERVAL, MAX_CLAIM_CHECK_INTERVAL)
            }
            TurnEnd::Failed(reason) => {
                lane.failure = Some((failed_since.unwrap_or(now), reason.into()));
                lane.backoff.step()
            }
        };
        lane.state = LaneState::Paused;
        self.paused.insert((now + pause, id));
    }

    /// Returns the next time at which a pause ends or a retry is due. Call [`Self::begin`] then, even if no turn has
    /// ended in the meantime.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let retries = self.pools.values().filter(|pool| !pool.failed.is_empty()).filter_map(|pool| pool.next_retry);
        retries.filter(|due| *due > now).chain(self.paused.first().map(|(until, _)| *until)).min()
    }

    /// Returns a summary of the agents with stuck effects, or `None` if there are no such agents.
    pub(super) fn stuck(&self, now: Instant) -> Option<StuckEffects> {
        // While its sink is paused, a lane gets no turn, and so stays here even if an operator has removed its effects.
        let has_effects = |(id, lane): &(&LaneId, &Lane)| {
            now.saturating_duration_since(lane.found) <= STUCK_AFTER || self.sink_pauses.get(&id.target, now).is_none()
        };
        let waiting =
            self.lanes.iter().filter(has_effects).filter_map(|(id, lane)| match (&lane.failure, lane.state) {
                (Some((since, reason)), _) => Some((*since, id, &**reason)),
                (None, LaneState::Ready { since }) => Some((since, id, NO_TURN)),
                (None, _) => None,
            });
        let stuck = waiting.filter(|(since, ..)| now.saturating_duration_since(*since) >= STUCK_AFTER);
        let (since, first, reason) = stuck.clone().min()?;
        let reason = self.sink_pauses.get(&first.target, now).map_or(reason, |pause| &pause.reason);
        // The lanes are sorted by agent, so the lanes of one agent follow each other.
        let mut previous = None;
        let agents = stuck.filter(|(_, id, _)| previous.replace(&id.agent) != Some(&id.agent)).count();
        let (waited, reason) = (now.saturating_duration_since(since), format!("{}: {reason}", first.target));
        Some(StuckEffects { agents, first: first.agent.to_string(), waited, reason })
    }

    /// Returns the number of lanes to the same sink, or 0 for a lane to an agent.
    fn count(&self, id: &LaneId) -> usize {
        self.counts.get(&id.target).copied().unwrap_or(0)
    }

    fn forget(&mut self, id: &LaneId) {
        self.lanes.remove(id);
        match self.count(id) {
            0 | 1 => self.counts.remove(&id.target),
            count => self.counts.insert(id.target.clone(), count - 1),
        };
    }

    fn make_ready(&mut self, id: LaneId, now: Instant) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        lane.state = LaneState::Ready { since: now };
        let pool = self.pools.entry(id.pool().into()).or_default();
        if lane.failure.is_some() { pool.failed.push_back(id) } else { pool.fresh.push_back(id) }
    }
}

impl Pool {
    /// Returns the next lane to get a turn. Lanes whose last turn has failed go first, but may use at most half of the
    /// pool's `max_turns`.
    fn begin(&mut self, max_turns: usize, retry_interval: Duration, now: Instant) -> Option<LaneId> {
        if self.turns >= max_turns {
            return None;
        }
        let is_due = self.earned_retries > 0 || self.next_retry.is_none_or(|due| due <= now);
        let may_retry = is_due && self.retries < max_turns.div_ceil(2);
        let id = match may_retry.then(|| self.failed.pop_front()).flatten() {
            Some(id) => {
                self.retries += 1;
                self.earned_retries = self.earned_retries.saturating_sub(1);
                self.next_retry = Some(now + retry_interval);
                id
            }
            None => self.fresh.pop_front()?,
        };
        self.turns += 1;
        Some(id)
    }

    /// Makes all ready lanes count as failed, and schedules the first retry for the end of the pause.
    fn wait_for(&mut self, pause: &SinkPause, lanes: &mut BTreeMap<LaneId, Lane>) {
        for id in &self.fresh {
            if let Some(Lane { state: LaneState::Ready { since }, failure, .. }) = lanes.get_mut(id) {
                *failure = Some((*since, pause.reason.clone()));
            }
        }
        self.failed.append(&mut self.fresh);
        (self.next_retry, self.earned_retries) = (Some(pause.until), 0);
    }

    fn end(&mut self, was_retry: bool, end: &TurnEnd) {
        self.turns = self.turns.saturating_sub(1);
        self.retries = self.retries.saturating_sub(usize::from(was_retry));
        if !matches!(end, TurnEnd::Failed(_)) {
            self.earned_retries = (self.earned_retries + RETRIES_PER_SUCCESS).min(self.failed.len());
        }
    }

    fn is_idle(&self) -> bool {
        self.turns == 0 && self.fresh.is_empty() && self.failed.is_empty()
    }
}

#[cfg(test)]
mod tests;
