//! The requests that read and measure histories, and rewind or erase agents.

use std::cmp::Reverse;
use std::time::Duration;

use dist_agent_api::duration::MAX_KEPT_FOR;
use dist_agent_api::time::rfc3339;
use raft_kv::{Keyspace, fingerprint, first_version_after, time_of_version};
use rafted_value::{Backoff, LogTime, deadline_in, decode, encode_to_vec};
use tokio::time::Instant;

use crate::agents::history::{ALL_MODULES, Change, MAX_PAGE, Page, Plan, Setting};
use crate::agents::nodes::Nodes;
use crate::agents::replies::refusal;
use crate::agents::retiring::Retirements;
use crate::agents::{Agents, Inner, invalid, left, malformed, unexpected_answer};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::error::cause::Cause::EffectsBeforeErasure;
use crate::id::{AgentId, WORKER_STATES};
use crate::quotas::client::Quotas;
use crate::state_machine::history::reading::{Answer, Query, Shown};
use crate::state_machine::registry::Registry;
use crate::stored::command::Command;
use crate::stored::history::{Details, Entry, Reason, RewindRequest, Rewound};
use crate::stored::message::{AgentCell, AgentReply, Refusal};
use crate::stored::sender::Sender;

/// A plan shows this many changes.
const SHOWN_IN_PLAN: u32 = 10;

/// How far a caller's clock may be ahead of a shard's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// The pauses of an erasure that waits for pending effects.
const ERASE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// How long a shard may take for one page of a measurement. The timeout of the whole measurement may be much longer.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

impl Agents {
    /// Keeps each change of a module's agents for the time `keep`. The module [`ALL_MODULES`] sets the default.
    /// `Duration::ZERO` switches the history off, and deletes it. After an error, call this method again.
    pub async fn keep_history(&self, module: &str, keep: Duration, timeout: Duration) -> Result<(), AgentError> {
        if keep > MAX_KEPT_FOR {
            let [given, most] = [keep, MAX_KEPT_FOR].map(|time| time.as_secs().div_ceil(24 * 3_600));
            return Err(invalid(module, format!("a history is kept for at most {most} days, not {given}: give fewer")));
        }
        // A module that was removed from the program may still have a setting.
        let has_setting = self.history_settings(timeout).await?.iter().any(|setting| setting.module == module);
        if module != ALL_MODULES && !has_setting {
            Histories::new(self).check_module(module)?;
        }
        Ok(self.inner.keyspace.keep_history(module, keep).timeout(timeout).await?)
    }

    /// Returns the settings of [`Agents::keep_history`], sorted by module.
    pub async fn history_settings(&self, timeout: Duration) -> Result<Vec<Setting>, AgentError> {
        Ok(settings_and_time(&self.inner.keyspace, timeout).await?.0)
    }

    /// Returns up to `limit` changes of an agent, the newest first. For the next page, pass [`Page::next`] as `before`.
    /// The history also exists after the agent has ended.
    pub async fn history(
        &self,
        id: &AgentId,
        before: Option<u64>,
        limit: u32,
        timeout: Duration,
    ) -> Result<Page, AgentError> {
        let (incarnation, deadline) = Histories::new(self).prepare_history(id, timeout).await?;
        let (end, limit) = (before.unwrap_or(u64::MAX), limit.clamp(1, MAX_PAGE));
        let query = Query { incarnation, first: 0, end, limit, counts: false };
        let Answer { shown, next, earliest, .. } = Histories::new(self).read_history(id, &query, deadline).await?;
        Ok(Page { changes: shown.into_iter().map(change).collect(), next, earliest })
    }

    /// Deletes an agent with its rows, timers, history, messages and remembered replies. This cannot be undone. A
    /// repeated old command is still recognized by its idempotency key, and does not run again.
    ///
    /// This method waits until the agent's pending effects are carried out, and fails if the agent has dead letters.
    /// With `force`, it drops both. It also succeeds if the agent does not exist.
    pub async fn erase(&self, id: &AgentId, force: bool, timeout: Duration) -> Result<(), AgentError> {
        let (deadline, mut backoff) = (deadline_in(timeout), ERASE_BACKOFF);
        let incarnation = self.inner.quotas.incarnation(id.quota(), left(deadline)).await;
        let incarnation = self.inner.quotas.unless_blocked(incarnation)?;
        loop {
            let command = self.inner.keyspace.command(id.as_stored(), Command::Erase { incarnation, force }.into());
            match (command.timeout(left(deadline)).await?, backoff.step()) {
                (AgentReply::Dropped, _) => break,
                (AgentReply::Refused(Refusal::TooManyEffects), pause) if left(deadline) > pause + timeout / 4 => {
                    tokio::time::sleep(pause).await;
                }
                (AgentReply::Refused(Refusal::TooManyEffects), retry_after) => {
                    let reason = format!("the agent {id} was not erased, because it has pending effects:");
                    return Err(
                        AgentError::Overloaded { reason, retry_after, cause: None }.because(EffectsBeforeErasure)
                    );
                }
                (reply, _) => return Err(refusal(&self.inner.quotas, id, reply)),
            }
        }
        self.inner.recent.remove(fingerprint(id.as_stored().as_bytes()));
        Ok(())
    }

    /// Deletes an agent's history, kept messages and remembered replies. The agent stays, with its state, rows, timers
    /// and effects. It cannot be rewound to an earlier time. This method also succeeds if the agent does not exist.
    pub async fn forget(&self, id: &AgentId, timeout: Duration) -> Result<(), AgentError> {
        Histories::new(self).forget_for(Caller::Program, id, timeout).await
    }
}

/// Finds, undoes and measures the recorded changes of agents, for operators.
#[derive(Clone, Copy)]
pub struct Histories<'a> {
    keyspace: &'a Keyspace<AgentCell>,
    quotas: &'a Quotas,
    nodes: &'a Nodes,
    registry: &'a Registry,
    retirements: Retirements<'a>,
}

impl<'a> Histories<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, quotas, nodes, registry, retirements: Retirements::new(agents) }
    }

    /// Returns some of the agents that have changed after `to`, and the cursor for the next ones.
    pub async fn changed_since(
        self,
        quota: &str,
        module: &str,
        to: LogTime,
        cursor: Option<Vec<u8>>,
        limit: u32,
        timeout: Duration,
    ) -> Result<(Vec<AgentId>, Option<Vec<u8>>), AgentError> {
        let (_, deadline) = self.prepare_history(&AgentId::of(quota, module, "-")?, timeout).await?;
        if cursor.is_none() {
            let (settings, now) = settings_and_time(self.keyspace, left(deadline)).await?;
            let find = |module| settings.iter().find(|setting| setting.module == module);
            check_time(module, to, find(module).or(find(ALL_MODULES)).and_then(|setting| setting.earliest), now)?;
        }
        let (wanted, page) = ((format!("{quota}/{module}/"), to), (cursor.unwrap_or_default(), limit));
        let (keys, next) = self.keyspace.changed_keys(wanted, page, left(deadline)).await?;
        Ok((keys.iter().filter_map(|key| AgentId::from_stored(key).ok()).collect(), next))
    }

    /// Returns what a rewind to the time `to` would undo.
    pub async fn plan_rewind(self, id: &AgentId, to: LogTime, timeout: Duration) -> Result<Plan, AgentError> {
        let (incarnation, deadline) = self.prepare_history(id, timeout).await?;
        self.plan(id, RewindRequest { incarnation, to, newest: u64::MAX }, SHOWN_IN_PLAN, deadline).await
    }

    /// Whether a rewind brings back the timers that have fired since its time. If the agent has sent effects, they
    /// might send those again, so they stay fired. But some built-in agents are invalid without their timer.
    pub fn refires(self, module: &str, plan: &Plan) -> bool {
        plan.effects_sent == 0 || self.registry.module(module).is_some_and(|module| module.properties().always_refires)
    }

    /// Undoes the changes after `to`, unless the agent has changed since the change `newest`.
    pub async fn rewind(
        self,
        id: &AgentId,
        to: LogTime,
        newest: u64,
        despite_effects: bool,
        timeout: Duration,
    ) -> Result<Rewound, AgentError> {
        let (incarnation, deadline) = self.prepare_history(id, timeout).await?;
        let request = RewindRequest { incarnation, to, newest };
        let plan = self.plan(id, request, 1, deadline).await?;
        if plan.newest.is_some_and(|found| found != newest) {
            return Ok(Rewound::Changed);
        }
        if plan.effects_sent + plan.effects_received > 0 && !despite_effects {
            return Ok(Rewound::HasEffects);
        }
        if let Some(full) = self.nodes.published().room.full_node(|| self.keyspace.group_of(id.as_stored())) {
            return Err(full.refusal());
        }
        self.retirements.expect_data_of(id.module(), to).await?;
        let refires = self.refires(id.module(), &plan);
        loop {
            let permit = self.keyspace.admit_bulk(id.as_stored(), 0, left(deadline)).await?;
            let command = self.keyspace.command(id.as_stored(), Command::Rewind { request, refires }.into());
            match command.admitted(permit).timeout(left(deadline)).await? {
                AgentReply::Rewound(Rewound::Running) if left(deadline) > timeout / 2 => {}
                AgentReply::Rewound(rewound) => {
                    return self.retirements.expect_data_of(id.module(), to).await.map(|()| rewound);
                }
                AgentReply::Refused(Refusal::Rewinding) => return Ok(Rewound::Changed),
                AgentReply::Refused(Refusal::TooLate) => {
                    let reason = "has left the history during the rewind, so the agent is unchanged: give a later time";
                    return Err(malformed(id, format!("{} {reason}", rfc3339(to))));
                }
                reply => return Err(refusal(self.quotas, id, reply)),
            }
        }
    }

    /// Like [`Agents::forget`], but the history names this caller.
    pub async fn forget_for(self, caller: Caller, id: &AgentId, timeout: Duration) -> Result<(), AgentError> {
        let (deadline, sender) = (deadline_in(timeout), Sender::new(caller, None, None).map(Box::new));
        let incarnation = self.quotas.incarnation(id.quota(), left(deadline)).await;
        let incarnation = self.quotas.unless_blocked(incarnation)?;
        let command = self.keyspace.command(id.as_stored(), Command::Forget { incarnation, sender }.into());
        match command.timeout(left(deadline)).await? {
            AgentReply::Dropped => Ok(()),
            reply => Err(refusal(self.quotas, id, reply)),
        }
    }

    async fn plan(self, id: &AgentId, of: RewindRequest, limit: u32, deadline: Instant) -> Result<Plan, AgentError> {
        if id.module() == WORKER_STATES {
            return Err(malformed(
                id,
                "a rewind would let replaced workers save again: restore a backup instead".into(),
            ));
        }
        let (mut plan, mut next) = (Plan::default(), Some(of.newest.saturating_add(1)));
        while let Some(end) = next {
            let (first, limit) = (first_version_after(of.to), limit - plan.undone.len() as u32);
            let query = Query { incarnation: of.incarnation, first, end, limit, counts: true };
            let answer = self.read_history(id, &query, deadline).await?;
            check_time(id.module(), of.to, answer.earliest, answer.now)?;
            plan.undone.extend(answer.shown.into_iter().map(change));
            plan.changes += answer.changes;
            plan.effects_sent += answer.effects_sent;
            plan.effects_received += answer.effects_received;
            (plan.then, next) = (answer.oldest_state, answer.next);
        }
        plan.newest = plan.undone.first().map(|change| change.id);
        plan.now = plan.undone.first().map_or(&plan.then, |change| &change.after).clone();
        let published = self.nodes.published();
        let (retired, oldest) = (published.retirement(id.module()), self.retirements.oldest_read(id.module()));
        if oldest > 1
            && oldest >= retired.oldest
            && plan.then.is_some()
            && plan.changes > 0
            && of.to.as_millis() < retired.oldest_at
        {
            let earliest = rfc3339(LogTime::from_millis(retired.oldest_at));
            let reason = format!(
                "{id} may then have had versions before {oldest}, which the program has retired: give a time from \
                 {earliest} on, or start the program that still has the attributes"
            );
            return Err(malformed(id, reason));
        }
        match plan.then.as_ref().map(|then| then.version).zip(published.oldest_state(id.module())) {
            Some((found, (oldest, node))) if found < *oldest => Err(malformed(
                id,
                format!("{id} then had version {found}, and node {node} reads none before {oldest}: give a later time"),
            )),
            _ => Ok(plan),
        }
    }

    /// Returns the incarnation of the agent's quota, and the request's deadline.
    async fn prepare_history(self, id: &AgentId, timeout: Duration) -> Result<(u64, Instant), AgentError> {
        let deadline = deadline_in(timeout);
        self.check_module(id.module())?;
        Ok((self.quotas.incarnation(id.quota(), left(deadline)).await?, deadline))
    }

    fn check_module(self, module: &str) -> Result<(), AgentError> {
        let published = self.nodes.published();
        if self.registry.module(module).is_some() || published.modules().any(|known| known == module) {
            return Ok(());
        }
        Err(self.nodes.unknown_module(module))
    }

    async fn read_history(self, id: &AgentId, query: &Query, deadline: Instant) -> Result<Answer, AgentError> {
        let query = encode_to_vec(query).map_err(|error| malformed(id, error.to_string()))?;
        let answer = self.keyspace.read_history(id.as_stored(), query, left(deadline)).await?;
        decode(&answer).map_err(|_| unexpected_answer())
    }

    /// Returns the bytes that one replica needs for the history of each quota and module, the largest first.
    pub async fn history_usage(self, timeout: Duration) -> Result<Vec<((String, String), u64)>, AgentError> {
        let too_slow = |_| {
            AgentError::not_happened(format!("reading all histories took more than {timeout:?}: give a longer timeout"))
        };
        let measured = tokio::time::timeout(timeout, self.keyspace.history_usage(PAGE_TIMEOUT)).await;
        let mut usage = Vec::from_iter(measured.map_err(too_slow)??);
        usage.sort_by_key(|(_, bytes)| Reverse(*bytes));
        Ok(usage)
    }
}

/// Returns the settings, sorted by module, and the cluster's time.
pub(in crate::agents) async fn settings_and_time(
    keyspace: &Keyspace<AgentCell>,
    timeout: Duration,
) -> Result<(Vec<Setting>, LogTime), AgentError> {
    let (rules, now) = keyspace.history_rules(timeout).await?;
    let settings = rules.into_iter().map(|rule| Setting {
        keep: Duration::from_millis(rule.keep_ms),
        earliest: rule.earliest(now),
        module: rule.group,
    });
    Ok((settings.collect(), now))
}

fn change(Shown { id, entry, before, after }: Shown) -> Change {
    let Entry { reason: Reason { cause, sender, command, .. }, reply, details, .. } = entry;
    let Details { effects, timers, collections, rows, more_rows, .. } = *details.unwrap_or_default();
    let (sender, together) = sender.map(Sender::apart).unzip();
    let together = together.iter().flatten().filter_map(|agent| AgentId::from_stored(agent).ok()).collect();
    let caller = sender.map_or(Caller::Unknown, |sender| sender.map_or(Caller::Program, |sender| (*sender).into()));
    let time = time_of_version(id);
    Change {
        id,
        time,
        cause,
        caller,
        together,
        command,
        reply,
        effects,
        before,
        after,
        timers,
        collections,
        rows,
        more_rows,
    }
}

fn check_time(module: &str, to: LogTime, earliest: Option<LogTime>, now: LogTime) -> Result<(), AgentError> {
    let reason = match earliest {
        None => format!("it keeps no history: switch it on for future changes with `ctl history keep {module} 30d`"),
        Some(earliest) if to < earliest => {
            format!("{} is outside the history: the earliest possible time is {}", rfc3339(to), rfc3339(earliest))
        }
        Some(earliest) if to > now.saturating_add(MAX_CLOCK_SKEW) => {
            format!("{} is in the future: give a time from {} to {}", rfc3339(to), rfc3339(earliest), rfc3339(now))
        }
        Some(_) => return Ok(()),
    };
    Err(invalid(module, reason))
}
