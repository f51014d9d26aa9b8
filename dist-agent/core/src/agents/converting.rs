//! Drives `ctl convert`. Each request takes a short step, and returns the whole progress. So any node can take the next
//! step, and each step may be repeated.
//!
//! ```text
//!   counting --> raise the floor --> converting, until a later pass finds nothing --> replies --> purging --> ended
//! ```
//!
//! A pass reads the agents of all modules, because their outboxes may have old commands. One pass is not enough: a
//! follow-up moves once, possibly to an outbox that the pass has already read.
//!
//! Remembered replies cannot be converted: each has a hash of its command in the oldest version, but not the command.
//! That also holds for a reply in the newest version. So all are counted once, and their last expiry is recorded.

use std::time::Duration;

use dist_agent_api::conversion::{Conversion, Convert, OldCount, PendingAgent};
use futures_util::future::join_all;
use raft_fleet::Fleet;
use raft_kv::{KeyAnswer, KeyHash, Keyspace, KvError, PrefixCursor, SavedReply};
use rafted_value::{LogTime, decode};
use tokio::time::Instant;

use super::history::{ALL_MODULES, settings_and_time};
use super::nodes::{Nodes, retirements_of};
use super::retiring::{Retirements, has_old_versions};
use super::{Agents, Inner, as_not_happened, invalid, unexpected_answer};
use crate::agent::module::{Module, catch_panic};
use crate::agent::versions::conversions::split_reply;
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::state_machine::converting::oldest_in;
use crate::state_machine::local_state::retirements::Retirement;
use crate::state_machine::registry::Registry;
use crate::stored::command::Command;
use crate::stored::conversion::{OldBatch, OldData, OldKind, RowPlace};
use crate::stored::effects::EffectKind;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, Refusal};

const COUNTING: &str = "counting";
const CONVERTING: &str = "converting";
const REPLIES: &str = "replies";
const PURGING: &str = "purging";
const ENDED: &str = "ended";

/// A step begins no further batch after this time.
const STEP_TIME: Duration = Duration::from_millis(500);
const AGENTS_PER_PAGE: u32 = 128;
const BATCHES_AT_ONCE: usize = 32;
/// No further effect joins a command of this size.
const REPLACED_BYTES: usize = 128 << 10;
const MAX_PASSES: u32 = 5;
/// The report names at most this many agents, and cuts their errors.
const MAX_NAMED_FAILURES: u64 = 10;
const MAX_REASON_CHARS: usize = 600;
/// How long the nodes may take to store a change of the record.
const NODES_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const OLD_TASKS: &str = "it has tasks of an old version: wait until they have ended (see `ctl effects`), and send or \
                         drop those in `ctl dead-letters`";

/// The old data of one batch, or the reason why only this agent has failed.
type Found = Result<OldData, String>;

impl Agents {
    /// Converts all data of a module to its newest version, like `ctl convert`. Call it on a node. Returns the reasons
    /// why the attributes for older versions must stay. If there are none, you may delete the attributes.
    ///
    /// With `force`, old remembered replies and histories are no such reason. `timeout` applies to each batch. After an
    /// error, call this method again.
    pub async fn convert(&self, module: &str, force: bool, timeout: Duration) -> Result<Vec<String>, AgentError> {
        let mut progress = None;
        loop {
            let request = Convert { module: module.to_owned(), check: false, force, progress };
            let next = Conversions::new(self).conversion_step(request, timeout).await?;
            if next.stage == ENDED {
                if next.messages > 0 {
                    tracing::warn!(module, count = next.messages, "old messages for listeners are not converted");
                }
                return Ok(next.remaining);
            }
            progress = Some(next);
        }
    }
}

/// Converts the data of modules to their newest versions, step by step. It works only on a node.
#[derive(Clone, Copy)]
pub struct Conversions<'a> {
    keyspace: &'a Keyspace<AgentCell>,
    nodes: &'a Nodes,
    registry: &'a Registry,
    retirements: Retirements<'a>,
}

impl<'a> Conversions<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, nodes, registry, retirements: Retirements::new(agents) }
    }

    /// The modules whose program still reads older versions.
    pub fn convertible_modules(self) -> Vec<String> {
        let all = self.registry.modules().filter_map(|name| self.registry.module(name));
        let old = all.filter(|module| has_old_versions(*module) && module.retired_before() < module.version());
        old.map(|module| module.name().to_owned()).collect()
    }

    /// Takes one step of a conversion. Repeat the request with the result, until its stage is `ended`.
    pub async fn conversion_step(self, request: Convert, timeout: Duration) -> Result<Conversion, AgentError> {
        let Convert { module: name, check, force, progress } = request;
        let Some(module) = self.registry.module(&name).filter(|module| has_old_versions(*module)) else {
            let known = self.convertible_modules();
            return Err(invalid(&name, format!("it has no older versions to convert: give one of {known:?}")));
        };
        let version = module.version();
        let mut progress =
            progress.unwrap_or_else(|| Conversion { stage: COUNTING.into(), version, ..Conversion::default() });
        let published = self.nodes.latest(timeout).await;
        let obstacle = match published.known(&name).map(|known| &known.newest) {
            _ if progress.version != version => Some("the nodes run different programs: upgrade them".to_owned()),
            _ if check && progress.pass == 0 && [COUNTING, REPLIES].contains(&progress.stage.as_str()) => None,
            _ if published.in_use(&name).is_held => {
                Some("upgrades are on hold, and a conversion has no way back: run `ctl upgrade hold --end`".to_owned())
            }
            Some((older, node)) if *older < version => Some(format!("node {node} runs version {older}: upgrade it")),
            _ => None,
        };
        if let Some(obstacle) = obstacle {
            let reason = format!("the module {name:?} cannot be converted, because {obstacle}, or");
            return Err(Cause::UPGRADE_PENDING.not_happened(reason));
        }
        let step = Step { conversions: self, fleet: self.retirements.own_node(&name)?, module, timeout };
        step.take(&mut progress, check, force).await.map_err(as_not_happened)?;
        Ok(progress)
    }
}

struct Step<'a> {
    conversions: Conversions<'a>,
    fleet: &'a Fleet,
    module: &'static dyn Module,
    timeout: Duration,
}

impl Step<'_> {
    async fn take(&self, progress: &mut Conversion, check: bool, force: bool) -> Result<(), AgentError> {
        let (stage, entry) = (progress.stage.clone(), self.entry());
        let is_scanned = progress.position > u64::from(u32::MAX) && progress.pending.is_empty();
        // The rounds also differ if a step has changed the record, and its answer was lost.
        if progress.pass > 0 && stage != ENDED && entry.round != progress.round {
            return self.raise_floor(progress).await;
        }
        match stage.as_str() {
            COUNTING | CONVERTING if !is_scanned => self.scan(progress).await?,
            COUNTING if check => progress.stage = REPLIES.into(),
            COUNTING => self.raise_floor(progress).await?,
            CONVERTING => end_pass(progress),
            REPLIES => {
                let waits = !force && entry.oldest < progress.version;
                let is_counted = entry.floor >= progress.version && entry.replies_until > 0;
                if !waits || is_counted {
                    progress.replies_until_ms = entry.replies_until;
                } else if !self.count_replies(progress).await? {
                    return Ok(());
                }
                self.conclude(progress, entry, waits).await?;
            }
            PURGING => self.purge(progress).await?,
            _ => progress.stage = ENDED.into(),
        }
        Ok(())
    }

    fn entry(&self) -> Retirement {
        self.conversions.nodes.published().retirement(self.module.name())
    }

    /// Changes the record, which must have had the round of `entry`.
    async fn record(&self, progress: &mut Conversion, entry: Retirement) -> Result<(), AgentError> {
        progress.round = entry.round + 1;
        self.conversions
            .retirements
            .set_retirement(self.module.name(), Retirement { round: progress.round, ..entry })
            .await
    }

    /// Waits until all nodes have stored the round, and reports those that have not.
    async fn await_nodes(&self, progress: &mut Conversion) {
        let (deadline, round) = (Instant::now() + NODES_TIMEOUT.min(self.timeout / 2), progress.round);
        loop {
            let mut late = self.fleet.nodes();
            late.retain(|node| {
                retirements_of(std::slice::from_ref(node)).get(self.module.name()).is_none_or(|its| its.round < round)
            });
            if late.is_empty() || Instant::now() >= deadline {
                return progress.remaining.extend(late.iter().map(|node| is_down(&node.name)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn raise_floor(&self, progress: &mut Conversion) -> Result<(), AgentError> {
        let (entry, floor) = (self.entry(), progress.version);
        (progress.round, progress.pass, progress.failed, progress.purge_ms) = (entry.round, 0, 0, None);
        progress.remaining.clear();
        if entry.floor < floor {
            self.record(progress, Retirement { floor, converted_at: 0, replies_until: 0, ..entry }).await?;
        }
        self.await_nodes(progress).await;
        begin_pass(progress);
        Ok(())
    }

    /// Counts a page of remembered replies. Returns whether it was the last one.
    async fn count_replies(&self, progress: &mut Conversion) -> Result<bool, AgentError> {
        let page = self.conversions.keyspace.save_requests(None, &progress.next_reply, self.timeout).await?;
        let (page, next) = page.ok_or_else(unexpected_answer)?;
        let (mut replies, began) = (SavedReply::all(&page), Instant::now());
        replies.sort_unstable_by_key(SavedReply::key_hash);
        let (mut agents, mut end) = (Vec::new(), 0);
        for reply in &replies {
            // A late step stops seeking the owners. It may then count too many replies, but never too few.
            if u64::from(reply.key_hash().0) >= end && began.elapsed() < self.timeout / 2 {
                (agents, end) = self.agents_from(reply.key_hash()).await?;
            }
            if self.may_own(reply, &agents) {
                progress.replies += 1;
                progress.replies_until_ms = progress.replies_until_ms.max(reply.until.as_millis());
            }
        }
        // In the record, 0 would mean that the replies have not been counted.
        progress.replies_until_ms = progress.replies_until_ms.max(1);
        progress.next_reply = next.unwrap_or_default();
        Ok(progress.next_reply.is_empty())
    }

    /// Returns the names on a page of agents, and the first hash after that page.
    async fn agents_from(&self, hash: KeyHash) -> Result<(Vec<String>, u64), AgentError> {
        let query = AgentQuery::CheckExists { incarnation: 0 };
        let page = self.conversions.keyspace.scan_prefix("", query, PrefixCursor::AtHash(hash), AGENTS_PER_PAGE);
        let (answers, next) = page.timeout(self.timeout).await?;
        let (position, after) = place_of(next);
        Ok((answers.into_iter().map(|(agent, _)| agent).collect(), position + u64::from(after.is_some())))
    }

    /// Whether a reply may belong to the module. The name of an ended agent is gone, so only the format can tell.
    fn may_own(&self, saved: &SavedReply<'_>, agents: &[String]) -> bool {
        let reply = match decode(&saved.bytes) {
            _ if saved.is_of_steps() => return true,
            Ok(AgentReply::CallFailed(call)) => return AgentCell::history_group(&call.0) == Some(self.module.name()),
            Ok(AgentReply::Ran { reply, .. } | AgentReply::Declined(reply)) => reply,
            _ => return false,
        };
        match agents.iter().find(|agent| saved.is_of(agent)) {
            Some(agent) => AgentCell::history_group(agent) == Some(self.module.name()),
            None => self.module.reply_for_agent(reply).is_ok(),
        }
    }

    /// Ends a mere count, or records that no agent has old data. If it `waits`, data that has yet to expire remains.
    async fn conclude(&self, progress: &mut Conversion, entry: Retirement, waits: bool) -> Result<(), AgentError> {
        let (now, has_converted) = (self.fleet.store().clock().wall(), progress.pass > 0);
        let is_recorded = entry.floor >= progress.version && entry.converted_at > 0;
        let converted_at = if is_recorded { entry.converted_at } else { now.as_millis() };
        let next = Retirement { converted_at, replies_until: progress.replies_until_ms, ..entry };
        if has_converted && next != entry {
            self.record(progress, next).await?;
        }
        if waits {
            let unexpired = self.unexpired(next, progress.replies, now).await?;
            progress.remaining.extend(unexpired);
        }
        progress.retired =
            !has_converted && entry.oldest >= progress.version && progress.found.is_empty() && progress.failed == 0;
        progress.stage = if has_converted && progress.remaining.is_empty() { PURGING } else { ENDED }.into();
        Ok(())
    }

    /// Describes the old data that is never converted, but expires.
    async fn unexpired(&self, entry: Retirement, replies: u64, now: LogTime) -> Result<Vec<String>, AgentError> {
        let [converted_at, replies_until] = [entry.converted_at, entry.replies_until].map(LogTime::from_millis);
        let (settings, _) = settings_and_time(self.conversions.keyspace, self.timeout).await?;
        let find = |module: &str| settings.iter().find(|setting| setting.module == module);
        let history = find(self.module.name()).or(find(ALL_MODULES));
        let history = history.filter(|setting| setting.earliest.is_some_and(|earliest| earliest < converted_at));
        let history_until = history.map(|setting| converted_at.saturating_add(setting.keep));
        let replies = if replies > 0 { format!("{replies} remembered replies") } else { "remembered replies".into() };
        let kinds = [
            (replies, Some(replies_until), "a retry of an earlier command then fails, but never runs twice"),
            ("histories".to_owned(), history_until, "earlier changes can then not be shown or undone"),
        ];
        Ok(Vec::from_iter(kinds.into_iter().filter_map(|(kind, until, loss)| {
            let until = until.filter(|until| *until > now)?;
            let until = dist_agent_api::time::rfc3339(until);
            Some(format!("{kind} may have old versions until {until}. Wait, or give them up with --force: {loss}"))
        })))
    }

    /// Removes the old data from logs and snapshots, and then allows programs without the old versions.
    async fn purge(&self, progress: &mut Conversion) -> Result<(), AgentError> {
        let entry = Retirement { round: progress.round, ..self.entry() };
        let report = self.fleet.purge(progress.purge_ms.map(LogTime::from_millis), self.timeout).await;
        let report = report.map_err(|error| AgentError::not_happened(error.to_string()))?;
        progress.purge_ms = Some(report.since.as_millis());
        if !report.running.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        progress.remaining.extend(report.down.iter().map(|node| is_down(node)));
        progress.remaining.extend(report.failed.iter().map(|(node, why)| format!("node {node} cannot purge: {why}")));
        if progress.remaining.is_empty() {
            self.record(progress, Retirement { oldest: entry.floor, oldest_at: entry.converted_at, ..entry }).await?;
            self.await_nodes(progress).await;
            if self.entry().oldest < progress.version {
                progress.remaining.push("a restore or a rewind may just have brought old data back".into());
            }
        }
        (progress.retired, progress.stage) = (progress.remaining.is_empty(), ENDED.into());
        Ok(())
    }

    fn batch(&self, from: RowPlace) -> Box<OldBatch> {
        Box::new(OldBatch { module: self.module.name().to_owned(), version: self.module.version(), from })
    }

    /// Continues a pass.
    async fn scan(&self, progress: &mut Conversion) -> Result<(), AgentError> {
        let (began, converts) = (Instant::now(), progress.stage == CONVERTING);
        while began.elapsed() < STEP_TIME {
            if progress.pending.is_empty() {
                let Ok(hash) = u32::try_from(progress.position) else { break };
                self.read_page(progress, KeyHash(hash)).await?;
                continue;
            }
            let agents = progress.pending.split_off(progress.pending.len().saturating_sub(BATCHES_AT_ONCE));
            let batches = Vec::from_iter(agents.iter().map(|agent| self.run_batch(agent, converts)));
            let results = join_all(batches).await;
            for (agent, found) in agents.into_iter().zip(results) {
                note(progress, agent.agent, found?);
            }
        }
        Ok(())
    }

    async fn read_page(&self, progress: &mut Conversion, hash: KeyHash) -> Result<(), AgentError> {
        let from = progress.after.take().map_or(PrefixCursor::AtHash(hash), PrefixCursor::AfterKey);
        let query = AgentQuery::CountOld(self.batch(RowPlace::default()));
        let page = self.conversions.keyspace.scan_prefix("", query, from, AGENTS_PER_PAGE);
        let (answers, next) = page.timeout(self.timeout).await?;
        (progress.position, progress.after) = place_of(next);
        for (agent, answer) in answers {
            let found = match answer {
                KeyAnswer::Encoded(bytes) => counted(decode(&bytes).map_err(|_| unexpected_answer())?),
                KeyAnswer::Failed(reason) => Err(reason),
                KeyAnswer::TooLarge { .. } => return Err(unexpected_answer()),
            };
            progress.messages += found.as_ref().map_or(0, |found| found.messages);
            match found {
                Ok(found) if progress.stage == CONVERTING && !found.counts.is_empty() => {
                    let effects = found.counts.iter().any(|(kind, ..)| *kind == OldKind::Effects);
                    // Short tasks end during the first pass.
                    if progress.pass > 1 && found.counts.iter().any(|(kind, ..)| *kind == OldKind::Tasks) {
                        note(progress, agent.clone(), Err(OLD_TASKS.to_owned()));
                    }
                    progress.pass_found_old = true;
                    progress.pending.push(PendingAgent { agent, effects, ..PendingAgent::default() });
                }
                found => note(progress, agent, found),
            }
        }
        Ok(())
    }

    async fn run_batch(&self, pending: &PendingAgent, converts: bool) -> Result<Found, AgentError> {
        let (Conversions { keyspace, nodes, .. }, key) = (self.conversions, pending.agent.as_str());
        let batch = self.batch(RowPlace { collection: pending.collection.clone(), key: pending.row.clone() });
        if !converts {
            return Ok(self.ask(key, AgentQuery::CountOld(batch)).await?.map_or(Ok(OldData::default()), counted));
        }
        nodes.published().check_room()?;
        let id = AgentId::from_stored(key)?;
        if pending.effects || id.module() != self.module.name() {
            return self.convert_effects(&id).await;
        }
        let permit = keyspace.admit_bulk(key, 0, self.timeout).await?;
        let command = keyspace.command(key, Command::Convert(batch).into()).admitted(permit);
        Ok(match command.timeout(self.timeout).await? {
            AgentReply::Ran { reply, .. } => counted(AgentAnswer::Answer(reply)),
            AgentReply::Refused(Refusal::NotFound) => Ok(OldData::default()),
            other => Err(super::replies::replied(&id, self.module, other)
                .err()
                .unwrap_or_else(unexpected_answer)
                .to_string()),
        })
    }

    async fn ask(&self, key: &str, query: AgentQuery) -> Result<Option<AgentAnswer>, AgentError> {
        match self.conversions.keyspace.query(key, query).timeout(self.timeout).await {
            Err(KvError::KeyNotFound { .. }) => Ok(None),
            answer => Ok(Some(answer?)),
        }
    }

    async fn convert_effects(&self, id: &AgentId) -> Result<Found, AgentError> {
        let (name, key) = (self.module.name(), id.as_stored());
        let mut found =
            OldData { counts: Vec::new(), messages: 0, next: (id.module() == name).then(RowPlace::default) };
        let Some(AgentAnswer::Effects { outbox: Some(outbox), .. }) = self.ask(key, AgentQuery::Effects).await? else {
            return Ok(Ok(found));
        };
        let (mut commands, mut bytes) = (Vec::<Vec<(EffectKind, EffectKind)>>::new(), 0);
        for old in outbox.kinds() {
            let version = oldest_in(old, name, id.module()).filter(|version| *version < self.module.version());
            let Some(version) = version else { continue };
            let Ok(Some(new)) = catch_panic(id, || raised(self.module, old.clone(), id.module())) else {
                return Ok(Err(format!(
                    "{old} has version {version}, and its method is removed or cannot be converted: see `ctl effects`, \
                     and drop it with `ctl dead-letters`"
                )));
            };
            found.add(OldKind::Effects, version, 1);
            let size = old.bytes() + new.bytes();
            bytes += size;
            match commands.last_mut().filter(|_| bytes <= REPLACED_BYTES) {
                Some(pairs) => pairs.push((old.clone(), new)),
                None => {
                    commands.push(vec![(old.clone(), new)]);
                    bytes = size;
                }
            }
        }
        for pairs in commands {
            self.conversions.keyspace.command(key, Command::ReplaceEffects(pairs).into()).timeout(self.timeout).await?;
        }
        Ok(Ok(found))
    }
}

/// Converts the parts of an effect that belong to `module`.
fn raised(module: &dyn Module, mut effect: EffectKind, sender: &str) -> Option<EffectKind> {
    let ((commands, reply), newest) = (effect.parts_of(module.name(), sender), module.version());
    for (version, bytes) in commands {
        *bytes = module.downgrade(*version, newest, bytes)?;
        *version = newest;
    }
    if let Some(reply) = reply.filter(|reply| split_reply(reply).0 < newest) {
        *reply = module.raised_reply(reply)?;
    }
    Some(effect)
}

/// Returns the hash at which a scan continues, and the last key that it has read there.
fn place_of(next: Option<PrefixCursor>) -> (u64, Option<String>) {
    match next {
        Some(PrefixCursor::AtHash(hash)) => (u64::from(hash.0), None),
        Some(PrefixCursor::AfterKey(key)) => (u64::from(KeyHash::of(&key).0), Some(key)),
        None => (u64::from(u32::MAX) + 1, None),
    }
}

fn is_down(node: &str) -> String {
    format!(
        "node {node} is down or cannot write, and may have old data: start it with this program, or `ctl remove` it"
    )
}

fn begin_pass(progress: &mut Conversion) {
    (progress.stage, progress.pass, progress.pass_found_old) = (CONVERTING.into(), progress.pass + 1, false);
    (progress.position, progress.after, progress.pending) = (0, None, Vec::new());
    (progress.messages, progress.replies, progress.replies_until_ms, progress.next_reply) = (0, 0, 0, Vec::new());
}

fn end_pass(progress: &mut Conversion) {
    if progress.remaining.is_empty() && (progress.pass == 1 || progress.pass_found_old) {
        if progress.pass < MAX_PASSES {
            return begin_pass(progress);
        }
        progress.remaining.push("old data keeps appearing: wait until restores and rewinds have ended".into());
    }
    progress.stage = if progress.remaining.is_empty() { REPLIES } else { ENDED }.into();
}

fn counted(answer: AgentAnswer) -> Found {
    match answer {
        AgentAnswer::Answer(bytes) => decode(&bytes).map_err(|error| error.to_string()),
        AgentAnswer::Failed(reason) => Err(reason),
        _ => Err(unexpected_answer().to_string()),
    }
}

/// Adds the result of a batch to the progress.
fn note(progress: &mut Conversion, agent: String, found: Found) {
    let OldData { counts, next, .. } = match found {
        Ok(found) => found,
        Err(reason) => {
            progress.failed += 1;
            if progress.failed <= MAX_NAMED_FAILURES {
                let reason = String::from_iter(reason.chars().take(MAX_REASON_CHARS));
                progress.remaining.push(format!("agent {agent}: {reason}"));
            }
            return;
        }
    };
    let is_converted = progress.stage == CONVERTING;
    progress.pass_found_old |= !counts.is_empty();
    let totals = if is_converted { &mut progress.converted } else { &mut progress.found };
    for (kind, version, count) in counts {
        if is_converted && matches!(kind, OldKind::RemovedRows | OldKind::RemovedTimers) {
            tracing::info!(%agent, count, kind = kind.name(), "conversion has deleted removed data");
        }
        match totals.iter_mut().find(|total| total.kind == kind.name() && total.version == version) {
            Some(total) => total.count += count,
            None => totals.push(OldCount { kind: kind.name().to_owned(), version, count }),
        }
    }
    let rest = next.map(|RowPlace { collection, key }| PendingAgent { agent, collection, row: key, effects: false });
    progress.pending.extend(rest);
}
