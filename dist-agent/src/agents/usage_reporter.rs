//! Reports how many agents each shard has. A *quota* is a tenant with a limited number of *slots*, one for each agent.
//! The reports go to the *quota group*, the Raft group that stores all quotas. Each node reports for the shards that it
//! leads. The reporter also deletes the agents of deleted quotas.
//!
//! The quota group answers each report with the shard's *pending work*, which has two parts. The first part lists
//! *reservations*. A reservation is a batch of granted slots, and has an expiry time. The shard must still report how
//! many slots of each listed reservation were used. The second part lists deleted quotas whose agents the shard must
//! delete. The reporter also fetches the pending work periodically, without sending a report. This is called a *sweep*.
//!
//! ```text
//!   every check, for each led shard:  changed, or work pending?  --> count --> report --> get the new pending work
//!   every sweep:                      fetch the pending work of all shards that this node leads
//! ```
//!
//! A report is computed from applied state, which is committed. So the report is correct even if another node has
//! become the shard's leader in the meantime. When a shard gains or loses a range of keys, the reporter forgets what it
//! knew about that shard. It then proceeds as if this node had just become the shard's leader. While a range is moving
//! out of a shard, no reports are sent for that shard.

mod survey;

use std::collections::{BTreeMap, HashMap};
use std::future::IntoFuture as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_kv::{Accounts, Keyspace, Kv, LedShard, Tenure, run_blocking};
use rafted_value::Context;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::survey::Survey;
use crate::agent::message::{AGENTS_KEYSPACE, AgentCell, AgentCommand};
use crate::agent::module_registry::Registry;
use crate::quotas::client::Quotas;
use crate::quotas::state::PendingWork;

/// How often a node checks its shards.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a node fetches the pending work of its shards, such as unused reservations and deleted quotas. Without
/// this sweep, a shard that sends no reports would never learn of new work.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Limits the time spent on counting. If counting a shard's agents took `t`, at least `COUNTING_SHARE * t` must pass
/// between the start of that count and the start of the next one.
const COUNTING_SHARE: u32 = 50;

/// The maximum number of concurrent `Drop` commands, which delete the agents of deleted quotas.
const DROPS_AT_ONCE: usize = 32;
/// The maximum number of `Drop` commands per shard in one check.
const DROPS_PER_CHECK: usize = 2_000;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the usage reports for the shards that this node leads.
pub(crate) struct QuotaReporter {
    kv: Kv,
    keyspace: Keyspace<AgentCell>,
    quotas: Quotas,
    shards: HashMap<Tenure, ReportState>,
    next_sweep: Instant,
}

/// The last report on a shard, and the work that is pending there.
#[derive(Debug, Default)]
struct ReportState {
    /// The shard's command index (its position in the log) at the last report, and its number of agents per quota at
    /// that index.
    reported: Option<(u64, BTreeMap<String, u64>)>,
    pending: PendingWork,
    /// When the shard may be counted again.
    not_before: Option<Instant>,
}

/// The result of checking a shard.
struct ShardCheck {
    /// Whether a no-op entry must be appended to the shard's log before the next report; see
    /// `ReportState::waits_for_an_entry`.
    needs_entry: bool,
    /// Set if a report is due: the data for the report (`Survey`), and the shard's number of agents per quota. Both are
    /// from the same command index.
    survey: Option<(Survey, BTreeMap<String, u64>)>,
}

impl QuotaReporter {
    pub(crate) fn new(kv: Kv, keyspace: Keyspace<AgentCell>, quotas: Quotas) -> Self {
        Self { kv, keyspace, quotas, shards: HashMap::new(), next_sweep: Instant::now() }
    }

    pub(crate) async fn run(mut self) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let led = self.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
            let led: HashMap<Tenure, LedShard<AgentCell>> =
                run_blocking(move || led.into_iter().filter_map(|shard| Some((tenure(&shard)?, shard))).collect())
                    .await;
            self.shards.retain(|tenure, _| led.contains_key(tenure));
            let is_new = led.keys().any(|tenure| !self.shards.contains_key(tenure));
            if !led.is_empty() && (is_new || Instant::now() >= self.next_sweep) {
                self.sweep(led.keys().copied().collect()).await;
            }
            let shards = std::mem::take(&mut self.shards);
            let (shards, checked) = run_blocking(move || check_shards(shards, led)).await;
            self.shards = shards;
            for (tenure, shard, found) in checked {
                self.act(tenure, &shard, found).await;
            }
        }
    }

    async fn sweep(&mut self, led: Vec<Tenure>) {
        match self.quotas.pending(led, TIMEOUT).await {
            Ok(pending) => {
                for (shard, pending) in pending {
                    self.shards.entry(shard).or_default().pending = pending;
                }
            }
            Err(error) => return tracing::debug!(%error, "reading the pending work of shards failed; will retry"),
        }
        self.next_sweep = Instant::now() + SWEEP_INTERVAL;
    }

    async fn act(&mut self, tenure: Tenure, shard: &LedShard<AgentCell>, found: ShardCheck) {
        if found.needs_entry {
            // `propose_tick(0)` appends a no-op entry to the log. If the proposal is refused, the next check tries
            // again.
            let _ = shard.propose_tick(0).await;
        }
        let Some((survey, counts)) = found.survey else { return };
        self.end_agents(&survey.to_drop).await;
        match self.quotas.report(survey.report(tenure), TIMEOUT).await {
            Ok(pending) => {
                let Some(seen) = self.shards.get_mut(&tenure) else { return };
                seen.pending = pending;
                seen.reported = Some((survey.index, counts));
            }
            Err(error) => {
                tracing::debug!(group = shard.group(), %error, "usage report failed; will retry")
            }
        }
    }

    /// Deletes agents whose quota was deleted.
    async fn end_agents(&self, to_drop: &[(String, u64)]) {
        for some in to_drop.iter().take(DROPS_PER_CHECK).collect::<Vec<_>>().chunks(DROPS_AT_ONCE) {
            let mut drops = JoinSet::new();
            for (key, incarnation) in some {
                let command = AgentCommand::Drop { incarnation: *incarnation };
                drops.spawn(self.keyspace.command(key, command).timeout(TIMEOUT).into_future());
            }
            // Ignore errors. A later check finds the agents that were not deleted.
            while drops.join_next().await.is_some() {}
        }
    }
}

/// A shard, and the result of checking it.
type CheckedShard = (Tenure, LedShard<AgentCell>, ShardCheck);

/// Checks all shards that this node leads. Each shard is read on the thread that runs its commands, so a slow command
/// blocks this function.
fn check_shards(
    mut shards: HashMap<Tenure, ReportState>,
    led: HashMap<Tenure, LedShard<AgentCell>>,
) -> (HashMap<Tenure, ReportState>, Vec<CheckedShard>) {
    let mut checked = Vec::new();
    for (tenure, shard) in led {
        let Some(seen) = shards.get_mut(&tenure) else { continue };
        if seen.not_before.is_some_and(|time| Instant::now() < time) {
            continue;
        }
        let (mut started, log_time) = (Instant::now(), shard.latest_log_time().as_millis());
        let found = shard.read(|cells, context| {
            started = Instant::now();
            // A shard's *tenure* is the range of keys that it owns, with a number that changes when the shard gains or
            // loses a part of its range. Skip the shard if its tenure has changed since `led` was built.
            (cells.tenure() == Some(tenure)).then(|| {
                let accounts = cells
                    .accounts(context)
                    .map(|accounts| with_slot_changes(accounts, context))
                    .filter(|accounts| seen.is_due(accounts.index, &accounts.counts));
                let survey = accounts.map(|accounts| (Survey::of(cells.iter(), context, seen), accounts.counts));
                ShardCheck { needs_entry: seen.waits_for_an_entry(context, log_time), survey }
            })
        });
        let Some(found) = found.flatten() else { continue };
        if found.survey.is_some() {
            seen.not_before = Some(started + started.elapsed() * COUNTING_SHARE);
        }
        if found.needs_entry || found.survey.is_some() {
            checked.push((tenure, shard, found));
        }
    }
    (shards, checked)
}

impl ReportState {
    /// Whether a report would contain new information.
    fn is_due(&self, index: u64, counts: &BTreeMap<String, u64>) -> bool {
        let has_work = !self.pending.reservations.is_empty() || !self.pending.deleted.is_empty();
        match &self.reported {
            None => has_work || self.pending.is_awaited || !counts.is_empty(),
            Some((reported, before)) => counts != before || (has_work && *reported != index),
        }
    }

    /// Whether the shard needs a new log entry before a report can contain new information. Each report carries the
    /// shard's command index and the shard's *log time*, a clock that advances only with log entries. A new entry is
    /// needed in two cases.
    ///
    /// If a reservation has expired, the quota group waits for a report whose log time is after the expiry.
    ///
    /// If a quota was deleted, the shard's last report may be from before the deletion. So the quota group waits for a
    /// report with a higher command index.
    fn waits_for_an_entry(&self, context: &Context<'_>, log_time: u64) -> bool {
        let mut use_bys = self.pending.reservations.iter().map(|(_, use_by)| *use_by);
        let passes = |use_by: u64| {
            use_by.saturating_add(EXPIRY_MARGIN_MILLIS) < log_time && context.log_time().as_millis() <= use_by
        };
        let is_reported = self.reported.as_ref().is_some_and(|(index, _)| *index == context.index());
        use_bys.any(passes) || (!self.pending.deleted.is_empty() && is_reported)
    }
}

/// A shard is counted again when its numbers of keys change. An agent can also take or free a slot while its key stays.
/// So add the number of such events, under a name that no quota has.
fn with_slot_changes(mut accounts: Accounts, context: &Context<'_>) -> Accounts {
    let changes =
        context.environment::<Registry>().map(|known| known.effect_health.slot_changes.load(Ordering::Relaxed));
    accounts.counts.extend(changes.filter(|changes| *changes > 0).map(|changes| (String::new(), changes)));
    accounts
}

fn tenure(shard: &LedShard<AgentCell>) -> Option<Tenure> {
    shard.read(|shard, _| shard.tenure()).flatten()
}

/// How long the reporter waits after a reservation has expired. It then appends a no-op entry, which advances the
/// shard's log time past the expiry. The margin is needed because the shard's clock may be slightly behind.
const EXPIRY_MARGIN_MILLIS: u64 = 200;
