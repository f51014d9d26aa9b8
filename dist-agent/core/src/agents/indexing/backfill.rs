//! Fills new indexes from existing agents, repairs them after rewinds and restores, and deletes removed ones. Each
//! shard's leader does this for its own agents. All progress is stored in the shard, so a new leader just continues.
//!
//! An agent's *edition* lists the indexes that were computed for it. Each *round* handles one batch of each outdated
//! edition. So a rewound agent, whose edition is empty, does not wait until a further index is built. Within the
//! empty edition, the quotas take turns, so it does not wait for the restore of another quota either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{KeyTerms, Kv, KvError, LedShard, run_blocking};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::answers;
use crate::agent::indexes::Index;
use crate::agents::nodes::Nodes;
use crate::state_machine::local_state::backfills::Backlog;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell, AgentQuery};

/// How often a node checks which shards it leads.
const LEADER_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause between two rounds of a shard. It leaves time for commands.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The pause after a round whose work has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a round without work. It ends early if an agent becomes unindexed.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Agents whose index methods have failed are tried again after this time for each batch of such agents.
const FAILURE_PAUSE: Duration = Duration::from_secs(30);
/// The maximum number of a node's shards that run a round at the same time.
const MAX_CONCURRENT_ROUNDS: usize = 4;
const BATCH_AGENTS: u32 = if cfg!(test) { 4 } else { MAX_KEYS_PER_REQUEST };

/// Runs one task for each shard that this node leads.
pub(crate) async fn run((kv, registry, nodes): (Kv, Arc<Registry>, Arc<Nodes>)) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<String, AbortHandle>::new());
    let (rounds, backfills) = (Arc::new(Semaphore::new(MAX_CONCURRENT_ROUNDS)), &registry.local.backfills);
    loop {
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "the task that fills a shard's indexes has failed; restarting it");
            }
        }
        running.retain(|_, task| !task.is_finished());
        backfills.by_shard.lock().retain(|group, _| running.contains_key(group));
        for shard in kv.led_shards::<AgentCell>(AGENTS_KEYSPACE) {
            running.entry(shard.group().to_owned()).or_insert_with(|| {
                tasks.spawn(Backfill { shard, registry: registry.clone(), nodes: nodes.clone() }.run(rounds.clone()))
            });
        }
        let unindexed: u64 = backfills.by_module().values().map(|backlog| backlog.waiting + backlog.failed).sum();
        metrics::gauge!("dist_agent_unindexed_agents").set(unindexed as f64);
        sleep(LEADER_INTERVAL).await;
    }
}

/// The task of one shard.
struct Backfill {
    shard: LedShard<AgentCell>,
    registry: Arc<Registry>,
    nodes: Arc<Nodes>,
}

/// The state of a module's indexes in the shard.
struct Survey {
    module: String,
    /// Whether the shard has given each of the module's agents an edition.
    is_walked: bool,
    /// The number of agents with each edition.
    editions: BTreeMap<Vec<u64>, u64>,
}

/// The task's state for one module.
#[derive(Default)]
struct Work {
    passes: BTreeMap<Vec<u64>, Pass>,
    backlog: Backlog,
}

/// A pass over the agents of one edition.
#[derive(Default)]
struct Pass {
    after: Option<String>,
    /// Whether the shard has skipped an agent in this pass.
    has_skipped: bool,
    not_before: Option<Instant>,
}

impl Backfill {
    async fn run(self, rounds: Arc<Semaphore>) {
        let mut modules = BTreeMap::new();
        while self.shard.leads() {
            // This future also receives the notifications that are sent during the round.
            let woken = self.registry.local.backfills.wake.notified();
            let permit = rounds.acquire().await;
            let pause = self.round(&mut modules).await;
            drop(permit);
            sleep(MIN_PAUSE).await;
            let _ = timeout(pause - MIN_PAUSE, woken).await;
        }
    }

    /// Returns the pause before the next round.
    async fn round(&self, modules: &mut BTreeMap<String, Work>) -> Duration {
        let (shard, registry) = (self.shard.clone(), self.registry.clone());
        let surveys = run_blocking(move || survey(&shard, &registry)).await;
        let mut backlogs = BTreeMap::new();
        for survey in &surveys {
            let work = modules.entry(survey.module.clone()).or_default();
            work.update(survey, self.registry.indexes(&survey.module));
            if work.backlog.since.is_some() || work.backlog.failed > 0 {
                backlogs.insert(survey.module.clone(), work.backlog.clone());
            }
        }
        // Report before the work, so that health also shows an index method that never returns.
        self.registry.local.backfills.by_shard.lock().insert(self.shard.group().to_owned(), backlogs);
        let mut pause = IDLE_PAUSE;
        for survey in &surveys {
            let work = modules.entry(survey.module.clone()).or_default();
            work.backlog.obstacle = None;
            let advanced = self.advance(survey, work).await;
            pause = pause.min(advanced.unwrap_or_else(|error| {
                tracing::debug!(group = self.shard.group(), %error, "indexes were not updated; will retry");
                work.backlog.obstacle = Some(error.to_string());
                RETRY_PAUSE
            }));
        }
        pause
    }

    /// Does one module's part of a round, and returns the longest pause that may follow.
    async fn advance(&self, survey: &Survey, work: &mut Work) -> Result<Duration, KvError> {
        let (module, published) = (survey.module.as_str(), self.nodes.published());
        let indexes = self.registry.indexes(module);
        let is_agreed = published.indexes.all_have_only(module, indexes);
        if indexes.is_empty() {
            let continues = is_agreed && !self.shard.index_group(module, false).await?;
            return Ok(if continues { MIN_PAUSE } else { IDLE_PAUSE });
        }
        let full = published.room.full_node(|| Some(self.shard.group().into())).map(|node| node.refusal().to_string());
        let mut pause = IDLE_PAUSE;
        for (edition, count) in &survey.editions {
            let batches = u32::try_from(*count).unwrap_or(u32::MAX).div_ceil(BATCH_AGENTS);
            let adds_index = !has_all(edition, indexes);
            let pass = work.passes.entry(edition.clone()).or_default();
            if !is_outdated(edition, indexes, is_agreed) {
                if adds_index {
                    work.backlog.obstacle = Some("the nodes have different indexes: run one program on all".to_owned());
                }
            } else if full.is_some() && adds_index && batches > 1 {
                work.backlog.obstacle.clone_from(&full);
            } else if pass.not_before.is_none_or(|time| time <= Instant::now()) {
                pause = pause.min(self.fill(module, edition, pass, &mut work.backlog).await?);
                if pass.after.is_none() && !pass.has_skipped && has_failure(edition, indexes) {
                    pass.not_before = Some(Instant::now() + FAILURE_PAUSE * batches);
                }
            }
        }
        if !survey.is_walked && full.is_some() {
            work.backlog.obstacle = full;
        } else if !survey.is_walked {
            self.shard.index_group(module, true).await?;
            pause = MIN_PAUSE;
        }
        Ok(pause)
    }

    /// Computes and stores the terms of one batch. The shard skips the agents that have changed in between.
    async fn fill(
        &self,
        module: &str,
        edition: &[u64],
        pass: &mut Pass,
        backlog: &mut Backlog,
    ) -> Result<Duration, KvError> {
        let after = pass.after.as_deref();
        let page = self.shard.keys_of_edition(module, edition, after, BATCH_AGENTS, AgentQuery::Terms).await?;
        let (mut changed, mut failure) = (Vec::new(), None);
        for agent in page.keys {
            let (terms, failures) = answers::read(&agent, self.registry.indexes(module));
            failure = failure.or(failures.into_iter().next());
            if terms.edition != edition {
                changed.push(KeyTerms { key: agent.key, version: agent.version, terms });
            }
        }
        if let Some(failure) = failure {
            if backlog.failure.is_none() {
                tracing::warn!(?failure, "an index cannot be computed, so its searches fail in this agent's quota");
            }
            backlog.failure = Some(failure);
        }
        let sent = changed.len();
        let stored = if sent == 0 { 0 } else { self.shard.set_terms(changed).await? };
        metrics::counter!("dist_agent_backfilled_agents_total", "module" => module.to_owned()).increment(stored.into());
        let has_advanced = stored > 0 || (sent == 0 && pass.after != page.next);
        pass.has_skipped = (pass.has_skipped && pass.after.is_some()) || sent > stored as usize;
        pass.after = page.next;
        Ok(if has_advanced { MIN_PAUSE } else { RETRY_PAUSE })
    }
}

impl Work {
    fn update(&mut self, survey: &Survey, indexes: &[Index]) {
        self.passes.retain(|edition, _| survey.editions.contains_key(edition));
        let backlog = &mut self.backlog;
        (backlog.waiting, backlog.failed) = (0, 0);
        for (edition, count) in &survey.editions {
            if has_failure(edition, indexes) {
                backlog.failed += count;
            } else if !has_all(edition, indexes) {
                backlog.waiting += count;
            }
        }
        let is_building = !indexes.is_empty() && (backlog.waiting > 0 || !survey.is_walked);
        backlog.since = is_building.then(|| backlog.since.unwrap_or_else(Instant::now));
        if backlog.failed == 0 {
            backlog.failure = None;
        }
    }
}

/// Lists the modules that have indexes in the program or in the shard.
fn survey(shard: &LedShard<AgentCell>, registry: &Registry) -> Vec<Survey> {
    let surveys = shard.read(|shard, _| {
        let stored = shard.indexes();
        let mut modules: BTreeSet<&str> = stored.groups().into_iter().collect();
        modules.extend(registry.indexed_modules().map(|(module, _)| module.as_str()));
        Vec::from_iter(modules.into_iter().map(|module| Survey {
            module: module.to_owned(),
            is_walked: stored.is_walked(module),
            editions: stored.editions(module).into_iter().map(|(ids, count)| (ids.to_vec(), count)).collect(),
        }))
    });
    surveys.unwrap_or_default()
}

/// Whether a leader with these indexes must compute an edition again. Until all nodes have the same indexes, it only
/// adds indexes. Otherwise, each change of the leader would undo the work of the previous one.
fn is_outdated(edition: &[u64], indexes: &[Index], is_agreed: bool) -> bool {
    let is_own = |id: &u64| indexes.iter().any(|index| index.ids().chain([index.failure_id()]).any(|own| own == *id));
    if edition.iter().all(is_own) { !indexes.iter().all(|index| index.is_fresh_in(edition)) } else { is_agreed }
}

fn has_all(edition: &[u64], indexes: &[Index]) -> bool {
    indexes.iter().all(|index| edition.contains(&index.id))
}

fn has_failure(edition: &[u64], indexes: &[Index]) -> bool {
    indexes.iter().any(|index| edition.contains(&index.failure_id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_programs_index_is_removed_only_when_all_nodes_agree() {
        let indexes = ["a", "b"].map(|name| Index::new(name, "u8", 1));
        let (a, b, other) = (indexes[0].id, indexes[1].id, Index::new("b", "u8", 2).id);
        let outdated = |edition: &[u64]| [false, true].map(|is_agreed| is_outdated(edition, &indexes, is_agreed));
        assert_eq!(outdated(&[a, b]), [false, false]);
        assert_eq!([outdated(&[]), outdated(&[a]), outdated(&[a, !b])], [[true, true]; 3]);
        assert_eq!([outdated(&[a, other]), outdated(&[a, b, other])], [[false, true]; 2]);
    }

    #[test]
    fn a_refresh_begins_at_once_and_is_undone_only_when_all_nodes_agree() {
        let [first, second, third] = [1, 2, 3].map(|refresh| [Index::new("a", "u8", 1).refreshed(refresh)]);
        let outdated = |stored: &[Index; 1], own: &[Index]| {
            let edition = Vec::from_iter(stored[0].ids());
            assert!(has_all(&edition, own), "searches continue");
            [false, true].map(|is_agreed| is_outdated(&edition, own, is_agreed))
        };
        assert_eq!([outdated(&first, &second), outdated(&second, &second)], [[true, true], [false, false]]);
        assert_eq!([outdated(&second, &first), outdated(&second, &third)], [[false, true]; 2]);
    }
}
