//! Fills new indexes from existing agents, repairs them after rewinds and restores, and deletes removed ones. Each
//! shard's leader does this for its own agents. All progress is stored in the shard, so a new leader just continues.
//!
//! An agent's *edition* lists the indexes that were computed for it. Each *round* handles one batch of each outdated
//! edition. So a rewound agent, whose edition is empty, does not wait until a further index is built. Within the
//! empty edition, the quotas take turns, so it does not wait for the restore of another quota either.
//!
//! A round also takes one step of a *check*, which compares up-to-date agents with their entries (`refreshing.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{KeyTerms, Kv, KvError, LedShard, run_blocking};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::answers;
use super::refreshing::Checks;
use crate::agent::indexes::{Current, Index, code_of};
use crate::agents::nodes::Nodes;
use crate::state_machine::local_state::backfills::Backlog;
use crate::state_machine::local_state::generations::Generation;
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
/// Searches omit at most this many of a shard's agents of one module. If a method fails for more, the results would be
/// too wrong to be of use.
const MAX_OMITTED_AGENTS: i64 = 10;
/// The number of agents of one module that a check reads in each shard.
const CHECKED_AGENTS: u64 = 1_000;
/// The number of agents in one step of a check.
const CHECK_PAGE_AGENTS: u32 = 50;

/// Runs one task for each shard that this node leads.
pub(crate) async fn run((kv, registry, nodes): (Kv, Arc<Registry>, Arc<Nodes>)) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<String, AbortHandle>::new());
    let (rounds, backfills) = (Arc::new(Semaphore::new(MAX_CONCURRENT_ROUNDS)), &registry.local.backfills);
    let checks = Arc::new(Checks::default());
    loop {
        checks.observe(&nodes.published().indexes.programs);
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "the task that fills a shard's indexes has failed; restarting it");
            }
        }
        running.retain(|_, task| !task.is_finished());
        backfills.by_shard.lock().retain(|group, _| running.contains_key(group));
        for shard in kv.led_shards::<AgentCell>(AGENTS_KEYSPACE) {
            running.entry(shard.group().to_owned()).or_insert_with(|| {
                let (registry, nodes, checks) = (registry.clone(), nodes.clone(), checks.clone());
                tasks.spawn(Backfill { shard, registry, nodes, checks }.run(rounds.clone()))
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
    checks: Arc<Checks>,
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
    /// The number of further agents that searches may omit. A command omits a failing agent regardless, or a busy one
    /// would stop the searches. The next round then makes up for a negative number.
    room_to_omit: i64,
    check: Option<Check>,
    /// After its part of a round, a module leaves as much time to other modules that advance.
    rests_until: Option<Instant>,
}

/// A check that has begun.
struct Check {
    /// The generation whose entries are compared, and the number of the period in `refreshing.rs`.
    of: (Generation, u64),
    /// The pages that are left, the next one last: an edition, and the key after which to read it.
    pages: Vec<(Vec<u64>, Option<String>)>,
    /// The number of agents that are left to compare.
    left: u64,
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
        let mut surveys = run_blocking(move || survey(&shard, &registry)).await;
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
        surveys.sort_by_key(|survey| modules.get(&survey.module).and_then(|work| work.rests_until));
        for survey in &surveys {
            let (work, began) = (modules.entry(survey.module.clone()).or_default(), Instant::now());
            if pause == MIN_PAUSE && work.rests_until > Some(began) {
                break;
            }
            work.backlog.obstacle = None;
            let advanced = self.advance(survey, work).await;
            work.rests_until = Some(Instant::now() + began.elapsed());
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
        let current @ Current { indexes, .. } = self.registry.current_indexes(module);
        let settled = self.registry.local.generations.get(module).filter(|known| known.is_settled(code_of(indexes)));
        let is_agreed = published.indexes.all_have_only(module, indexes) && (indexes.is_empty() || settled.is_some());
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
            let omits_too_many = work.room_to_omit < 0 && answers::is_omitted(edition, indexes);
            if !is_outdated(edition, current, is_agreed) {
                if adds_index {
                    work.backlog.obstacle = Some("the nodes have different indexes: run one program on all".to_owned());
                }
            } else if full.is_some() && adds_index && batches > 1 {
                work.backlog.obstacle.clone_from(&full);
            } else if omits_too_many || pass.not_before.is_none_or(|time| time <= Instant::now()) {
                pause = pause.min(self.fill((module, edition), pass, &mut work.backlog, &mut work.room_to_omit).await?);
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
        if let Some(of) = settled.filter(|_| is_agreed).zip(self.checks.due(self.shard.group(), module)) {
            let check = match work.check.take().filter(|check| check.of == of) {
                Some(begun) => begun,
                None => self.plan_check(survey, current, of).await,
            };
            let check = work.check.insert(check);
            pause = pause.min(self.check(module, check).await?);
        }
        Ok(pause)
    }

    /// A shard with few agents checks them all. Otherwise, the first pages begin in different quotas, because the
    /// agents of one quota may be alike.
    async fn plan_check(&self, survey: &Survey, current: Current<'_>, of: (Generation, u64)) -> Check {
        let fresh = Vec::from_iter(survey.editions.iter().filter(|(edition, _)| !is_outdated(edition, current, true)));
        let mut check = Check { of, pages: Vec::new(), left: CHECKED_AGENTS };
        for (edition, count) in fresh {
            check.pages.push((edition.clone(), None));
            if *count > CHECKED_AGENTS {
                let shard = self.shard.clone();
                let quotas =
                    run_blocking(move || shard.accounts()).await.map(|accounts| accounts.counts).unwrap_or_default();
                let step = quotas.len().div_ceil(CHECKED_AGENTS as usize / CHECK_PAGE_AGENTS as usize).max(1);
                let start = |quota: &String| (edition.clone(), Some(format!("{quota}/{}/", survey.module)));
                check.pages.extend(quotas.keys().step_by(step).map(start));
            }
        }
        check
    }

    /// Compares one page of agents with their entries, and starts a refresh of all shards if they differ.
    async fn check(&self, module: &str, check: &mut Check) -> Result<Duration, KvError> {
        let (indexes, place, (generation, period)) =
            (self.registry.indexes(module), (self.shard.group(), module), check.of);
        let Some((edition, after)) = check.pages.last().filter(|_| check.left > 0).cloned() else {
            self.checks.end(period, place, false);
            return Ok(IDLE_PAUSE);
        };
        let read = self.shard.keys_of_edition(module, &edition, after.as_deref(), CHECK_PAGE_AGENTS, AgentQuery::Terms);
        let (page, mut pause) = (read.await?, MIN_PAUSE);
        for agent in &page.keys {
            let (terms, failures) = answers::read(agent, indexes);
            if indexes.iter().any(|index| terms.edition.contains(&index.failure_id())) {
                // No method has run, perhaps for lack of a runner. Another agent takes this one's place.
                pause = IDLE_PAUSE;
            } else if terms.terms == agent.terms.terms && failures.is_empty() {
                check.left = check.left.saturating_sub(1);
            } else {
                tracing::info!(agent = agent.key, "index methods return other values now; refreshing their entries");
                self.registry.local.generations.adopt(module, generation.raised());
                self.checks.end(period, place, true);
                return Ok(MIN_PAUSE);
            }
        }
        check.pages.pop();
        // The page takes turns with those of the other quotas.
        check.pages.splice(..0, page.next.map(|next| (edition, Some(next))));
        Ok(pause)
    }

    /// Computes and stores the terms of one batch. The shard skips the agents that have changed in between.
    async fn fill(
        &self,
        (module, edition): (&str, &[u64]),
        pass: &mut Pass,
        backlog: &mut Backlog,
        room_to_omit: &mut i64,
    ) -> Result<Duration, KvError> {
        let (after, current) = (pass.after.as_deref(), self.registry.current_indexes(module));
        let page = self.shard.keys_of_edition(module, edition, after, BATCH_AGENTS, AgentQuery::Terms).await?;
        let (mut changed, mut failure) = (Vec::new(), None);
        for agent in page.keys {
            let (terms, failures) = answers::read(&agent, current.indexes);
            let terms = current.marked(answers::with_fallbacks(&agent.terms, terms, current.indexes, room_to_omit));
            failure = failure.or(failures.into_iter().next());
            if terms.edition != edition {
                changed.push(KeyTerms { key: agent.key, version: agent.version, terms });
            }
        }
        if let Some(failure) = failure {
            if backlog.failure.is_none() {
                tracing::warn!(?failure, "an index cannot be computed, so searches may omit this agent");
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
        (backlog.waiting, backlog.failed, backlog.blocking, self.room_to_omit) = (0, 0, 0, MAX_OMITTED_AGENTS);
        for (edition, count) in &survey.editions {
            if has_failure(edition, indexes) {
                backlog.failed += count;
                if indexes.iter().any(|index| edition.contains(&index.failure_id())) {
                    backlog.blocking += count;
                }
                if answers::is_omitted(edition, indexes) {
                    self.room_to_omit = self.room_to_omit.saturating_sub_unsigned(*count);
                }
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
fn is_outdated(edition: &[u64], current: Current<'_>, is_agreed: bool) -> bool {
    let is_fresh = current.indexes.iter().all(|index| current.is_fresh(index, edition));
    if current.knows(edition) { !is_fresh } else { is_agreed }
}

fn has_all(edition: &[u64], indexes: &[Index]) -> bool {
    indexes.iter().all(|index| edition.contains(&index.id))
}

fn has_failure(edition: &[u64], indexes: &[Index]) -> bool {
    indexes.iter().any(|index| index.has_failed_in(edition))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_programs_index_is_removed_only_when_all_nodes_agree() {
        let indexes = ["a", "b"].map(|name| Index::new(name, "u8", 1));
        let (a, b, other) = (indexes[0].id, indexes[1].id, Index::new("b", "u8", 2).id);
        let outdated = |edition: &[u64]| {
            [false, true].map(|is_agreed| {
                is_outdated(edition, Current { indexes: &indexes, mark: None, rounds_decimals: false }, is_agreed)
            })
        };
        assert_eq!(outdated(&[a, b]), [false, false]);
        assert_eq!([outdated(&[]), outdated(&[a]), outdated(&[a, !b])], [[true, true]; 3]);
        assert_eq!(outdated(&[a, b, indexes[1].skip_id()]), [true, true], "an omitted agent is tried again");
        assert_eq!([outdated(&[a, other]), outdated(&[a, b, other])], [[false, true]; 2]);
    }

    #[test]
    fn a_refresh_begins_at_once_and_is_undone_only_when_all_nodes_agree() {
        let [first, second, third] = [1, 2, 3].map(|refresh| [Index::new("a", "u8", 1).refreshed(refresh)]);
        let outdated = |stored: &[Index; 1], own: &[Index]| {
            let edition = Vec::from_iter(stored[0].ids());
            assert!(has_all(&edition, own), "searches continue");
            [false, true].map(|is_agreed| {
                is_outdated(&edition, Current { indexes: own, mark: None, rounds_decimals: false }, is_agreed)
            })
        };
        assert_eq!([outdated(&first, &second), outdated(&second, &second)], [[true, true], [false, false]]);
        assert_eq!([outdated(&second, &first), outdated(&second, &third)], [[false, true]; 2]);
    }

    #[test]
    fn rounded_decimals_are_refreshed_once_the_upgrade_is_finalized() {
        let indexes = [Index::new("a", "json(float)", 1).with_decimals(true)];
        let [held, finalized] =
            [true, false].map(|rounds_decimals| Current { indexes: &indexes, mark: None, rounds_decimals });
        let [rounded, exact] = [held, finalized]
            .map(|current| current.marked(raft_kv::Terms::new(vec![indexes[0].id], Vec::new())).edition);
        assert_eq!(rounded, [Index::new("a", "json(float)", 1).id], "the previous release writes the same");
        assert_eq!([&rounded, &exact].map(|edition| is_outdated(edition, held, true)), [false, false]);
        assert_eq!([&rounded, &exact].map(|edition| is_outdated(edition, finalized, false)), [true, false]);
    }
}
