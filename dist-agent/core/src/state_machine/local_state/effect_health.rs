//! This node's knowledge about effects that fail. It covers the shards that the node leads, and is not replicated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;

use crate::config::{AgentsConfig, DEFAULT_SINK_BACKLOG_BYTES};
use crate::state_machine::size_warning::NearLimit;
use crate::stored::effects::outbox::Outbox;
use crate::stored::effects::{FOLLOW_UP_LANE, dead_letter};

/// Routine refusals (`dead_letter.rs`) are reported until there has been none for this long.
const REFUSALS_REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// The address of a sending agent, and its target.
type Lane = (Arc<str>, Arc<str>);

#[derive(Debug, Default)]
pub struct EffectHealth {
    /// Why the last attempt failed, for each lane that is being retried.
    pub(crate) failures: Mutex<BTreeMap<Lane, String>>,
    /// The result of the latest search for dead letters.
    pub kept: Mutex<KeptLetters>,
    /// The agents that the same search has found to be near a size limit.
    pub near_limit: Mutex<Vec<NearLimit>>,
    /// The waiting deliveries that the same search has found, by their sinks.
    pub backlogs: Mutex<BTreeMap<String, SinkBacklog>>,
    refusals: Mutex<Option<Refusals>>,
}

/// A summary of the deliveries that wait for one sink.
#[derive(Debug, Clone, Default)]
pub struct SinkBacklog {
    pub effects: u64,
    pub bytes: u64,
    /// When the oldest delivery was made, and the address of its agent.
    pub oldest: LogTime,
    pub agent: String,
    /// The agent with the most bytes, and the limit for one agent.
    pub fullest_bytes: u64,
    pub fullest_agent: String,
    pub limit: u64,
}

impl SinkBacklog {
    /// Adds the waiting deliveries of an agent to the summaries of their sinks.
    pub(crate) fn add(all: &mut BTreeMap<String, Self>, agent: &str, outbox: &Outbox, config: Option<&AgentsConfig>) {
        let mut lanes = BTreeMap::<&str, (u64, u64, LogTime)>::new();
        for effect in &outbox.waiting {
            let Some(sink) = effect.kind.sink() else { continue };
            let (effects, bytes, _) = lanes.entry(sink).or_insert((0, 0, effect.delivery_id(outbox.epoch).time()));
            *effects += effect.kind.count();
            *bytes += effect.kind.weight();
        }
        for (sink, (effects, bytes, oldest)) in lanes {
            let sum = all.entry(sink.to_owned()).or_default();
            if sum.effects == 0 || oldest < sum.oldest {
                (sum.oldest, sum.agent) = (oldest, agent.to_owned());
            }
            if bytes > sum.fullest_bytes {
                (sum.fullest_bytes, sum.fullest_agent) = (bytes, agent.to_owned());
            }
            sum.effects += effects;
            sum.bytes += bytes;
            sum.limit = config.map_or(DEFAULT_SINK_BACKLOG_BYTES, |config| config.sink_backlog_bytes(sink));
        }
    }
}

/// A summary of the dead letters that wait for an operator.
#[derive(Debug, Clone, Default)]
pub struct KeptLetters {
    pub agents: u64,
    pub letters: u64,
    /// The address of one of the agents, and the reason of its newest letter.
    pub example: Option<(String, String)>,
}

impl KeptLetters {
    pub(crate) fn add(&mut self, agent: &str, outbox: &Outbox) {
        let Some(newest) = outbox.kept_letters().last() else { return };
        self.agents += 1;
        self.letters += dead_letter::count(outbox.kept_letters());
        self.example.get_or_insert_with(|| (agent.to_owned(), newest.reason.clone()));
    }
}

/// A summary of recent routine refusals.
#[derive(Debug, Clone, Default)]
pub struct Refusals {
    pub since: LogTime,
    last: LogTime,
    pub refused: u64,
    pub dropped: u64,
    /// The address of the latest sender.
    pub agent: String,
}

impl EffectHealth {
    /// Returns the targets to which an agent's effects are being retried, each with the reason.
    pub(crate) fn failures_of(&self, agent: &str) -> Vec<(String, String)> {
        let failures = self.failures.lock();
        let own = failures.range((Arc::from(agent), Arc::default())..).take_while(|((from, _), _)| **from == *agent);
        own.map(|((_, target), reason)| (target.to_string(), reason.clone())).collect()
    }

    /// Returns up to `limit` agents of the same quota whose calls to `agent` are being retried, each with the reason.
    pub fn failures_towards(&self, agent: &str, limit: usize) -> Vec<(String, String)> {
        let (failures, quota) = (self.failures.lock(), &agent[..agent.find('/').map_or(0, |at| at + 1)]);
        let own =
            failures.range((Arc::from(quota), Arc::default())..).take_while(|((from, _), _)| from.starts_with(quota));
        let found = own.filter(|((_, lane), _)| lane.strip_prefix(FOLLOW_UP_LANE).unwrap_or(lane) == agent);
        found.take(limit).map(|((from, _), reason)| (from.to_string(), reason.clone())).collect()
    }

    /// Counts an agent's new routine refusals, and the ones that it has dropped.
    pub(crate) fn count_refusals(&self, agent: &str, refused: u64, dropped: u64, now: LogTime) {
        if refused + dropped == 0 {
            return;
        }
        metrics::counter!("dist_agent_routine_refusals_total").increment(refused);
        metrics::counter!("dist_agent_dropped_refusals_total").increment(dropped);
        let mut known = self.refusals.lock();
        let before = known.take().filter(|known| known.is_recent(now));
        let before = before.unwrap_or(Refusals { since: now, ..Refusals::default() });
        if before.refused == 0 && refused > 0 {
            tracing::warn!(agent, "a target has refused an effect, which is now a dead letter; health counts the rest");
        }
        if before.dropped == 0 && dropped > 0 {
            tracing::warn!(
                agent,
                "old refused effects are dropped; to keep them, remove KEEPS_REFUSED_EFFECTS = false"
            );
        }
        let (refused, dropped) = (before.refused + refused, before.dropped + dropped);
        *known = Some(Refusals { since: before.since, last: now, refused, dropped, agent: agent.to_owned() });
    }

    pub fn refusals(&self, now: LogTime) -> Option<Refusals> {
        self.refusals.lock().clone().filter(|known| known.is_recent(now))
    }
}

impl Refusals {
    fn is_recent(&self, now: LogTime) -> bool {
        now <= self.last.saturating_add(REFUSALS_REPORTED_FOR)
    }
}
