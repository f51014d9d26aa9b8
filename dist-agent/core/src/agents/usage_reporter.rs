//! Reports how many agents each shard has. A *quota* is a tenant with a limited number of *slots*, one for each agent.
//! The reports go to the *quota group*, the Raft group that stores all quotas. Each node reports for the shards that it
//! leads. The reporter also deletes the agents of deleted quotas.
//!
//! The shard counts its agents as they come and go (`raft_kv::Tally`), so the reporter reads no agents. Its first
//! report on a shard lists all quotas. Later reports list only those that have changed. A report also states the bytes
//! of each quota (`shard_usage.rs`).
//!
//! The quota group answers each report with the shard's *pending work*, which has two parts. The first part lists
//! *reservations*. A reservation is a batch of granted slots, and has an expiry time. The shard must still report how
//! many slots of each listed reservation were used. The second part lists deleted quotas whose agents the shard must
//! delete. The reporter also fetches the pending work periodically, without sending a report. This is called a *sweep*.
//!
//! ```text
//!   every check, for each led shard:  changed, or work pending?  --> report --> get the new pending work
//!   every sweep:                      fetch the pending work of all shards that this node leads
//! ```
//!
//! A report is computed from applied state, which is committed. So the report is correct even if another node has
//! become the shard's leader in the meantime. When a shard gains or loses a range of keys, the reporter forgets what it
//! knew about that shard. It then proceeds as if this node had just become the shard's leader. While a range is moving
//! out of a shard, no reports are sent for that shard.
#![allow(missing_docs, reason = "public only for the node")]

mod shard_usage;

use std::collections::HashMap;
use std::future::IntoFuture as _;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use raft_kv::{Keyspace, Kv, LedShard, Tenure, run_blocking};
use rafted_value::Backoff;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::shard_usage::{QuotaId, ShardUsage};
use crate::quotas::client::{Quotas, Reported};
use crate::quotas::state::{GROUP_NAME, PendingWork, ShardReport};
use crate::stored::command::Command;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};

/// How often a node checks its shards.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a node fetches the pending work of its shards, such as unused reservations and deleted quotas. Without
/// this sweep, a shard that sends no reports would never learn of new work.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// How often a shard reports some of the quotas whose bytes have changed only a little.
const TURN_INTERVAL: Duration = Duration::from_secs(2);

/// The pauses after reports that have failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// If the reports on a shard have failed for this long, they are a health problem.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// How long the reporter waits after a reservation has expired. It then appends a no-op entry, which advances the
/// shard's log time past the expiry. The margin is needed because the shard's clock may be slightly behind.
const EXPIRY_MARGIN_MILLIS: u64 = 200;

/// The maximum number of concurrent `Drop` commands per shard. They delete the agents of deleted quotas.
const DROPS_AT_ONCE: usize = 256;
/// The maximum number of agents that one search of a shard finds for deletion.
const DROPS_PER_SEARCH: usize = if cfg!(test) { 10 } else { 10_000 };

const TIMEOUT: Duration = Duration::from_secs(5);

/// A shard whose reports keep failing.
#[derive(Debug, Clone)]
pub struct FailingReports {
    pub group: String,
    pub since: Instant,
    pub reason: String,
}

/// Of the shards that this node leads, the one whose reports have failed longest, if for at least `STALE_AFTER`.
pub(crate) type ReportHealth = Arc<Mutex<Option<FailingReports>>>;

/// Sends the usage reports for the shards that this node leads.
pub(crate) struct QuotaReporter {
    kv: Kv,
    keyspace: Keyspace<AgentCell>,
    quotas: Quotas,
    health: ReportHealth,
    shards: Vec<ShardReporter>,
    next_sweep: Instant,
    next_turn: Instant,
    /// When to check whether the cluster has grown enough for more replicas of the quota group.
    next_widening: Instant,
}

/// The reporter's state for one shard, during one *tenure*. A tenure is the range of keys that the shard owns, with a
/// number that changes when the shard gains or loses a part of its range.
struct ShardReporter {
    shard: LedShard<AgentCell>,
    tenure: Tenure,
    usage: ShardUsage,
    /// The shard's command index (its position in the log) and its log time in ms, when `usage` was last updated.
    counted: Option<(u64, u64)>,
    /// `None` until the first sweep.
    pending: Option<PendingWork>,
    /// The report to send in this check.
    due: Option<ShardReport>,
    failing: Option<FailingReports>,
    backoff: Backoff,
    not_before: Instant,
    /// The task that deletes agents, if there is one.
    dropping: JoinSet<Cursors>,
}

/// For deleted quotas, the key after which the next search continues. Deleted keys stay in the files for a while, so a
/// search from the start would get slower with each deletion.
type Cursors = HashMap<QuotaId, String>;

impl QuotaReporter {
    pub(crate) fn new(kv: Kv, keyspace: Keyspace<AgentCell>, quotas: Quotas, health: ReportHealth) -> Self {
        let now = Instant::now();
        Self { kv, keyspace, quotas, health, shards: Vec::new(), next_sweep: now, next_turn: now, next_widening: now }
    }

    pub(crate) async fn run(mut self) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let (led, known) = (self.kv.led_shards::<AgentCell>(AGENTS_KEYSPACE), std::mem::take(&mut self.shards));
            let now = Instant::now();
            self.shards = run_blocking(move || follow(led, known, now)).await;
            let is_new = self.shards.iter().any(|shard| shard.pending.is_none());
            if is_new || (!self.shards.is_empty() && now >= self.next_sweep) {
                self.sweep().await;
            }
            if now >= self.next_widening {
                self.next_widening = now + SWEEP_INTERVAL;
                self.kv.fleet().placement().widen(GROUP_NAME).await;
            }
            if now >= self.next_turn {
                self.next_turn = now + TURN_INTERVAL;
                self.shards.iter_mut().for_each(|shard| shard.usage.take_turn());
            }
            let (mut shards, now) = (std::mem::take(&mut self.shards), Instant::now());
            self.shards = run_blocking(move || {
                shards.iter_mut().for_each(|shard| shard.check(now));
                shards
            })
            .await;
            join_all(self.shards.iter_mut().map(|shard| shard.act(&self.quotas, &self.keyspace))).await;
            let oldest = self.shards.iter().filter_map(|shard| shard.failing.as_ref()).min_by_key(|shard| shard.since);
            *self.health.lock() = oldest.filter(|failing| failing.since.elapsed() >= STALE_AFTER).cloned();
        }
    }

    async fn sweep(&mut self) {
        match self.quotas.pending(self.shards.iter().map(|shard| shard.tenure).collect(), TIMEOUT).await {
            Ok(pending) => {
                let mut pending: HashMap<Tenure, PendingWork> = pending.into_iter().collect();
                for shard in &mut self.shards {
                    if shard.pending.is_none() {
                        shard.failing = None;
                    }
                    shard.pending = pending.remove(&shard.tenure);
                }
                self.next_sweep = Instant::now() + SWEEP_INTERVAL;
            }
            Err(error) => {
                let new = self.shards.iter_mut().filter(|shard| shard.pending.is_none());
                new.for_each(|shard| shard.failed(&error.to_string()));
            }
        }
    }
}

/// Returns a reporter for each shard in `led` that has a tenure. Keeps the `known` reporters whose tenures continue.
/// A slow command of a shard blocks this function.
fn follow(led: Vec<LedShard<AgentCell>>, known: Vec<ShardReporter>, now: Instant) -> Vec<ShardReporter> {
    let mut known: HashMap<Tenure, ShardReporter> = known.into_iter().map(|known| (known.tenure, known)).collect();
    let reporter = |shard: LedShard<AgentCell>| {
        let tenure = shard.read(|shard, _| shard.tenure())??;
        Some(match known.remove(&tenure) {
            Some(known) => ShardReporter { shard, ..known },
            None => ShardReporter::new(shard, tenure, now),
        })
    };
    led.into_iter().filter_map(reporter).collect()
}

impl ShardReporter {
    fn new(shard: LedShard<AgentCell>, tenure: Tenure, now: Instant) -> Self {
        Self {
            shard,
            tenure,
            usage: ShardUsage::default(),
            counted: None,
            pending: None,
            due: None,
            failing: None,
            backoff: BACKOFF,
            not_before: now,
            dropping: JoinSet::new(),
        }
    }

    /// Updates the counts, and builds a report if one is due. A slow command of the shard blocks this function.
    fn check(&mut self, now: Instant) {
        let changed = self.shard.read(|shard, context| {
            // A locked agent may still take a slot that was valid when its lock began.
            let log_time = shard.oldest_lock().map_or(context.log_time(), |since| since.min(context.log_time()));
            let position = (context.index(), log_time.as_millis());
            (shard.tenure() == Some(self.tenure) && self.counted != Some(position)).then(|| (position, shard.tally()))
        });
        if let Some((position, tally)) = changed.flatten() {
            self.usage.update(tally);
            self.counted = Some(position);
        }
        let (Some(position @ (index, _)), Some(pending)) = (self.counted, &self.pending) else { return };
        if !self.usage.is_due(index, pending) {
            self.failing = None;
        } else if now >= self.not_before {
            self.due = Some(self.usage.report(self.tenure, position, pending));
        }
    }

    async fn act(&mut self, quotas: &Quotas, keyspace: &Keyspace<AgentCell>) {
        if self.waits_for_an_entry() {
            self.append_entry().await;
        }
        self.end_agents(keyspace);
        let Some(report) = self.due.take() else { return };
        let mark = report.mark();
        let reported = quotas.report(report, self.usage.bases(), TIMEOUT).await;
        match reported {
            Ok(Reported::Accepted(pending)) => {
                self.usage.accepted(mark);
                (self.pending, self.failing, self.backoff) = (Some(pending), None, BACKOFF);
            }
            Ok(Reported::Refused) => {
                self.usage.start_over();
                self.failed("the quota group has another report on this shard");
                // The other report may be from a later state than this replica has, so get ahead of it.
                self.append_entry().await;
            }
            Err(error) => {
                self.usage.maybe_accepted(mark);
                self.failed(&error.to_string());
            }
        }
    }

    fn failed(&mut self, reason: &str) {
        let (group, now) = (self.shard.group().to_owned(), Instant::now());
        tracing::debug!(group, reason, "usage report failed; will retry");
        let since = self.failing.as_ref().map_or(now, |failing| failing.since);
        self.failing = Some(FailingReports { group, since, reason: reason.to_owned() });
        self.not_before = now + self.backoff.step();
    }

    /// Appends a no-op entry to the shard's log. If the proposal is refused, the next check tries again.
    async fn append_entry(&self) {
        let _ = self.shard.propose_tick(0).await;
    }

    /// Whether the shard needs a new log entry before a report can contain new information. Each report carries the
    /// shard's command index and the shard's *log time*, a clock that advances only with log entries. A new entry is
    /// needed in two cases.
    ///
    /// If a reservation has expired, the quota group waits for a report whose log time is after the expiry.
    ///
    /// If a quota was deleted, the shard's last report may be from before the deletion. So the quota group waits for a
    /// report with a higher command index.
    fn waits_for_an_entry(&self) -> bool {
        let (Some((index, log_time)), Some(pending)) = (self.counted, &self.pending) else { return false };
        let now = self.shard.latest_log_time().as_millis();
        let passes = |use_by: u64| use_by.saturating_add(EXPIRY_MARGIN_MILLIS) < now && log_time <= use_by;
        pending.reservations.iter().any(|(_, use_by)| passes(*use_by))
            || (!pending.deleted.is_empty() && self.usage.is_reported(index))
    }

    /// Begins to delete the agents of deleted quotas, unless an earlier deletion is still running.
    fn end_agents(&mut self, keyspace: &Keyspace<AgentCell>) {
        let cursors = self.dropping.try_join_next().and_then(Result::ok).unwrap_or_default();
        let deleted = self.pending.iter().flat_map(|pending| &pending.deleted);
        let deleted: Vec<_> = deleted.filter(|quota| self.usage.has_agents(quota)).cloned().collect();
        if self.dropping.is_empty() && !deleted.is_empty() {
            self.dropping.spawn(drop_agents(self.shard.clone(), keyspace.clone(), deleted, cursors));
        }
    }
}

/// Deletes some agents of each of the `deleted` quotas, and returns the cursors for the next call.
async fn drop_agents(
    shard: LedShard<AgentCell>,
    keyspace: Keyspace<AgentCell>,
    deleted: Vec<QuotaId>,
    cursors: Cursors,
) -> Cursors {
    let search = move || {
        // The copy is cheap, and searching it does not block the shard's commands.
        let copy = shard.read(|shard, _| shard.clone())?;
        // Each quota gets the same share, so that a large one does not delay the others.
        let (share, mut found, mut next) = (DROPS_PER_SEARCH.div_ceil(deleted.len()), Vec::new(), Cursors::new());
        for quota @ (incarnation, name) in &deleted {
            let (prefix, after) = (format!("{name}/"), cursors.get(quota).map(String::as_str));
            let keys: Vec<String> = copy.keys_of(&prefix, *incarnation, after).take(share).collect();
            next.extend(keys.get(share - 1).map(|last| (quota.clone(), last.clone())));
            found.extend(keys.into_iter().map(|key| (copy.has_history(&key), key, *incarnation)));
        }
        Some((found, next))
    };
    let (found, next) = run_blocking(search).await.unwrap_or_default();
    let end = |(has_history, key, incarnation): (bool, String, u64)| {
        // No request could read or erase the history of an agent without a quota.
        let command =
            if has_history { Command::Erase { incarnation, force: true } } else { Command::Drop { incarnation } };
        let dropped = keyspace.command(&key, command.into()).timeout(TIMEOUT).into_future();
        // Ignore errors. If agents are left after the last search, the searches begin again.
        async move { drop(dropped.await) }
    };
    stream::iter(found).for_each_concurrent(DROPS_AT_ONCE, end).await;
    next
}

#[cfg(test)]
mod tests;
