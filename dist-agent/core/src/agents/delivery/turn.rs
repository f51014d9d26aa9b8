//! Carries out the waiting *effects* (outgoing messages) of one agent. Effects wait in the agent's *outbox*. Their
//! target is another agent, or a *sink* (an external system). The effects to one target form a *lane*, and a *turn* is
//! one attempt to carry out a lane's effects. The turns of different lanes run concurrently.
//!
//! ```text
//!   read the outbox linearizably --> for each lane: send its effects in order --> settle: remove the finished effects
//! ```
//!
//! A call to a sink may take minutes, and the shard may get another leader meanwhile. That leader must not repeat the
//! call. So the calling node first stores a *claim* on the effect. The new leader waits until the effect is done, the
//! claim has expired, or the calling node has died.

mod batches;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::{Code, RefusalReason};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use raft_fleet::Fleet;
use raft_fleet::batched_comm::PeerState;
use raft_kv::{KvError, LedShard, run_blocking};
use rafted_value::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::agent::effects::{Delivery, EncodedCommand, NotDelivered, SINK_TRAIT_PATIENCE, SinkCall};
use crate::agent::failure::Failure;
use crate::agent::module::{Module, panic_message};
use crate::agents::command_execution::{CommandExecution, EffectEnd};
use crate::agents::delivery::schedule::{LaneId, TurnEnd};
use crate::agents::delivery::sink_gate::SinkPermit;
use crate::agents::{Agents, Outboxes};
use crate::config::AgentsConfig;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::command::Command;
use crate::stored::effects::dead_letter::{CALLER_ENDED, DeadLetter, FORGOTTEN, NO_ROOM};
use crate::stored::effects::outbox::{Buried, EffectId, OutboxEpoch, PendingEffect, check_hops};
use crate::stored::effects::{EFFECT_LIFETIME, EffectKind};
use crate::stored::message::{
    AgentAnswer, AgentCell, AgentQuery, AgentReply, Claim, ClaimRequest, Origin, Process, Settlement,
};
use crate::stored::state::HandlerError;

/// How far a shard's log time may fall behind the current time. Beyond this lag, the leader proposes a *tick*, a log
/// entry that advances the log time.
const MAX_LAG: Duration = Duration::from_secs(2);
/// The timeout for one attempt to send a command to an agent.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Once a turn has run for this long, it starts no further effect. The turn settles the finished effects, and lets
/// other lanes go first.
const TURN_LENGTH: Duration = Duration::from_secs(1);
/// How long a node tries to store the result of a turn. If that fails, the effects are carried out again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses between the attempts to store a sink's *answer*, the command that the sink returns for the sending agent.
const ANSWER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// How much longer a claim lasts than the sink's *patience*, which is the time limit for one call. The margin leaves
/// time for the turn's other work: carrying out earlier effects, storing the sink's answer, and settling.
const CLAIM_MARGIN: Duration = SETTLE_TIMEOUT.saturating_mul(3);
/// The maximum length of the reason in a dead letter (a permanently failed effect), in characters.
const MAX_REASON_CHARS: usize = 1_000;
/// The reason for [`EffectEnd::FailedBefore`].
const FAILED_BEFORE: &str = "it was refused or has failed; the reply was too large to keep";

/// A sink's answer to a delivery that it has accepted: a command, or the reason why there is none.
type Answer = Result<EncodedCommand, String>;

/// The result of a turn.
pub(super) struct TurnReport {
    pub(super) lane: LaneId,
    pub(super) end: TurnEnd,
}

/// An agent whose outbox was just read.
struct Sender<'a> {
    agents: &'a Agents,
    config: &'a AgentsConfig,
    /// The group of the agent's shard. A handle of the replica would keep its files and memory during a long call,
    /// even after the replica was deleted.
    group: String,
    id: AgentId,
    epoch: OutboxEpoch,
    /// The last log time at which targets accept the effects that were read.
    use_by: u64,
    /// The claims that had not expired when the outbox was read.
    claims: Vec<Claim>,
}

/// A turn that has ended, and whose effects are not settled yet.
struct Unsettled {
    report: TurnReport,
    done: Vec<u64>,
    /// The effect that has failed permanently, with the reason. A failure ends the turn, because it must be stored
    /// before the next effect is sent: a target reports all but the last effect of a sender as successful.
    dead: Option<(u64, String)>,
    /// If this is set, `dead` is dropped unless the agent has a state that ends with these bytes.
    owner_suffix: Option<Vec<u8>>,
    /// Whether the sink has accepted the delivery in `dead`, and so may have acted.
    keeps_id: bool,
    permit: Option<SinkPermit>,
}

/// Runs one turn of each lane, and sends one report for each. All lanes must belong to the same agent.
pub(super) async fn run_turns(
    agents: Agents,
    config: Arc<AgentsConfig>,
    shard: LedShard<AgentCell>,
    lanes: Vec<LaneId>,
    reports: mpsc::UnboundedSender<TurnReport>,
) {
    // Ignore the error: without a receiver, the node is stopping.
    let report = |report| drop(reports.send(report));
    let Some(agent) = lanes.first().map(|lane| lane.agent.clone()) else { return };
    let (sender, waiting) = match Sender::read(&agents, &config, shard, &agent).await {
        Ok(read) => read,
        Err(end) => return lanes.into_iter().for_each(|lane| report(TurnReport { lane, end: end.clone() })),
    };
    let (ended, mut unsettled) = mpsc::unbounded_channel();
    let mut by_target = BTreeMap::<String, Vec<PendingEffect>>::new();
    waiting.into_iter().for_each(|effect| by_target.entry(effect.kind.lane()).or_default().push(effect));
    let turn = |lane: LaneId| {
        let effects = by_target.remove(&*lane.target).unwrap_or_default();
        sender.run_turn(lane, effects)
    };
    let turns: FuturesUnordered<_> = lanes.into_iter().map(turn).collect();
    drop(by_target);
    let sending = turns.for_each(move |turn| {
        // This cannot fail, because `settling` receives until `ended` is dropped.
        let _ = ended.send(turn);
        std::future::ready(())
    });
    // Settle each turn as soon as it ends, so that it does not wait for a slow lane. Only one `Settle` command is in
    // flight at a time. All turns that end meanwhile are settled together by the next one.
    let settling = async {
        let mut turns = Vec::new();
        while unsettled.recv_many(&mut turns, usize::MAX).await > 0 {
            sender.settle(&mut turns).await;
            turns.drain(..).for_each(|turn| report(turn.report));
        }
    };
    tokio::join!(sending, settling);
}

impl<'a> Sender<'a> {
    /// Reads an agent's waiting effects. Returns an error if there are none, or if the read fails.
    async fn read(
        agents: &'a Agents,
        config: &'a AgentsConfig,
        shard: LedShard<AgentCell>,
        agent: &Arc<str>,
    ) -> Result<(Self, Vec<PendingEffect>), TurnEnd> {
        // The effects stay in the outbox, where each search finds them again.
        if agents.inner.quotas.may_be_drill().await {
            return Err(TurnEnd::Finished);
        }
        let (to_read, key) = (shard.clone(), agent.clone());
        let read = move || {
            let (key, claims) = (&*key, |cell: &AgentCell| cell.claims().to_vec());
            let (log_time, load) =
                to_read.read(|shard, context| (context.log_time(), shard.read_later(key, claims)))?;
            load().map(|claims| (log_time, claims))
        };
        // Stop if the agent was deleted, or has moved to another shard.
        let (log_time, mut claims) = run_blocking(read).await.ok_or(TurnEnd::Finished)?;
        // Log time does not advance in a shard without writes. An effect's deadline is computed from the log time. If
        // the log time lags, the deadline may already have passed at the targets. So advance the log time with a tick
        // first.
        if log_time.saturating_add(MAX_LAG) < shard.latest_log_time() {
            let _ = shard.propose_tick(0).await;
        }
        let (log_time, outbox) = match agents.inner.keyspace.query(agent, AgentQuery::Effects).await {
            Ok(AgentAnswer::Effects { log_time, outbox }) => (log_time, outbox),
            Ok(_) | Err(KvError::KeyNotFound { .. }) => return Err(TurnEnd::Finished),
            Err(error) => return Err(TurnEnd::Failed(error.to_string())),
        };
        let outbox = outbox.filter(|outbox| outbox.has_effects_to_send());
        let outbox = outbox.ok_or(TurnEnd::Finished)?;
        let id = AgentId::from_stored(agent).map_err(|_| TurnEnd::Finished)?;
        claims.retain(|claim| claim.until > log_time);
        let use_by = log_time.saturating_add(millis(EFFECT_LIFETIME));
        Ok((
            Self { agents, config, group: shard.group().to_owned(), id, epoch: outbox.epoch, use_by, claims },
            outbox.waiting,
        ))
    }

    /// Carries out the effects of one lane, in order.
    async fn run_turn(&self, lane: LaneId, mut effects: Vec<PendingEffect>) -> Unsettled {
        let report = TurnReport { lane, end: TurnEnd::Finished };
        let mut turn =
            Unsettled { report, done: Vec::new(), dead: None, owner_suffix: None, keeps_id: false, permit: None };
        let backlog = effects.iter().position(|effect| effect.kind.is_backlog());
        effects.truncate(backlog.unwrap_or(usize::MAX));
        let Some(first) = effects.first().map(|effect| self.effect_id(effect.serial)) else { return turn };
        if turn.report.lane.is_to_sink() {
            let Some(permit) = self.agents.inner.sink_gate.enter() else { return turn };
            turn.permit = Some(permit);
        }
        // Claiming the first effect is enough, because another node would begin with that effect, too.
        let is_claimed = match self.claim(&turn.report.lane, first).await {
            Ok(is_claimed) => is_claimed,
            Err(end) => {
                turn.report.end = end;
                return turn;
            }
        };
        if is_claimed && let Some(permit) = &mut turn.permit {
            permit.mark_claimed();
        }
        // Settling the last of these effects takes the next ones out of the backlog.
        if backlog.is_some() {
            turn.report.end = TurnEnd::More;
        }
        let (began, mut effects) = (Instant::now(), effects.into_iter());
        while let Some(serial) = effects.as_slice().first().map(|effect| effect.serial) {
            let batch = self.next_batch(&turn.report.lane.target, effects.as_slice());
            let is_further_call = turn.permit.is_some() && serial != first.serial;
            if began.elapsed() >= TURN_LENGTH || (is_further_call && !self.may_still_deliver(batch).await) {
                turn.report.end = TurnEnd::More;
                break;
            }
            let delivered = self.deliver_batch(&turn.report.lane.target, batch).await;
            let result = match delivered {
                Ok(0) => {
                    let Some(effect) = effects.next() else { break };
                    turn.owner_suffix = self.owner_suffix(&effect.kind);
                    self.carry_out(effect).await
                }
                Ok(count) => {
                    turn.done.extend(effects.by_ref().take(count).map(|effect| effect.serial));
                    continue;
                }
                Err(error) => Err(error),
            };
            let result = match result {
                Ok(None) => {
                    turn.done.push(serial);
                    continue;
                }
                Ok(Some(answer)) => {
                    turn.keeps_id = true;
                    self.answer(&mut turn, serial, answer, began).await
                }
                Err(error) => Err(error),
            };
            let (agent, target) = (self.id.as_stored(), &*turn.report.lane.target);
            match result {
                // Storing the sink's answer has removed this effect from the outbox, so no claim covers the lane any
                // more. Leave the next effect to a new turn, which takes a new claim.
                Ok(()) => turn.report.end = TurnEnd::More,
                Err(NotDelivered::Never(reason)) => {
                    turn.dead = Some((serial, reason.chars().take(MAX_REASON_CHARS).collect()));
                    turn.report.end = TurnEnd::More;
                }
                Err(NotDelivered::Later(reason)) => {
                    tracing::debug!(agent, target, reason, "effect not carried out; will retry");
                    // If the turn's first effect is finished but not yet settled, the claim is on that effect, and
                    // settling will remove it. Otherwise, the claim is on the effect that has just failed, so release
                    // it here.
                    if is_claimed && !turn.done.contains(&first.serial) {
                        self.release(self.effect_id(serial)).await;
                    }
                    turn.report.end = TurnEnd::Failed(reason.chars().take(MAX_REASON_CHARS).collect());
                }
            }
            break;
        }
        turn
    }

    /// Whether the turn may continue with this batch. During the turn's earlier calls, the node may have begun to
    /// stop or lost the leadership, a delivery's timer may have been cancelled, or its agent deleted.
    async fn may_still_deliver(&self, batch: &[PendingEffect]) -> bool {
        let led = self.agents.fleet().and_then(|fleet| fleet.led::<raft_kv::Shard<AgentCell>>(&self.group));
        let (Some(shard), id) = (led, self.id.clone()) else { return false };
        let effects = Vec::from_iter(batch.iter().map(|effect| self.effect_id(effect.serial)));
        let waits = move || {
            let key = id.as_stored();
            let all_wait =
                |cell: &AgentCell| cell.outbox.as_ref().map(|outbox| effects.iter().all(|it| outbox.waits(*it)));
            let load = shard.read(|shard, _| shard.read_later(key, all_wait))?;
            load()
        };
        run_blocking(waits).await.flatten() == Some(true) && !self.agents.inner.sink_gate.is_closed()
    }

    /// Claims an effect if its sink is slow, that is, if a call may take longer than [`SINK_TRAIT_PATIENCE`]. Returns
    /// whether a claim was needed. Effects to other sinks are not claimed, which saves a log entry for each turn.
    async fn claim(&self, lane: &LaneId, effect: EffectId) -> Result<bool, TurnEnd> {
        let patience = self.patience(&lane.target).filter(|patience| *patience > SINK_TRAIT_PATIENCE);
        let (Some(patience), Some(fleet)) = (patience, self.agents.fleet()) else { return Ok(false) };
        let holder = self.claims.iter().find(|claim| claim.effect == effect).map(|claim| claim.process.clone());
        if holder.as_ref().is_some_and(|holder| is_running_peer(fleet, holder)) {
            return Err(TurnEnd::Claimed);
        }
        match self.send_claim(effect, patience + CLAIM_MARGIN, holder).await {
            Ok(AgentReply::Claimed(true)) => Ok(true),
            Ok(_) => Err(TurnEnd::Claimed),
            Err(error) => {
                if error.is_unknown() {
                    self.release(effect).await;
                }
                Err(TurnEnd::Failed(error.to_string()))
            }
        }
    }

    /// Releases this process's claim, so that a new leader need not wait for it. If that fails, the claim expires.
    async fn release(&self, effect: EffectId) {
        let _ = self.send_claim(effect, Duration::ZERO, None).await;
    }

    async fn send_claim(
        &self,
        effect: EffectId,
        time: Duration,
        replaces: Option<Process>,
    ) -> Result<AgentReply, KvError> {
        let own = |fleet: &Fleet| Process { node: fleet.name().to_string(), instance: fleet.endpoint().instance() };
        // Only nodes carry out effects, so there is always a fleet.
        let Some(process) = self.agents.fleet().map(own) else { return Ok(AgentReply::Claimed(false)) };
        let request = Box::new(ClaimRequest { effect, process, millis: millis(time), replaces });
        self.agents
            .inner
            .keyspace
            .command(self.id.as_stored(), Command::Claim(request).into())
            .timeout(SETTLE_TIMEOUT)
            .await
    }

    /// Carries out an effect. Returns the sink's answer, if there is one.
    async fn carry_out(&self, effect: PendingEffect) -> Result<Option<Answer>, NotDelivered> {
        let PendingEffect { serial, hops, kind } = effect;
        check_hops(hops).map_err(NotDelivered::Never)?;
        let (inner, effect) = (&self.agents.inner, self.effect_id(serial));
        let kept_id = kind.kept_id();
        if let EffectKind::Deliver { sink, payload } | EffectKind::DeliverAs { sink, payload, .. } = kind {
            let id = kept_id.unwrap_or(effect).name(self.id.as_stored());
            return self.call_sink(&sink, Delivery { id, sender: self.id.clone(), payload }).await;
        }
        let id = AgentId::from_stored(&kind.target()).map_err(|error| NotDelivered::Never(error.to_string()))?;
        let module = inner.registered(&id).map_err(not_delivered)?;
        let (version, command) =
            module.command_of(&kind, inner.registry.module(self.id.module())).map_err(|error| match error {
                HandlerError::Malformed(reason) => NotDelivered::Never(reason),
                error => NotDelivered::Later(error.to_string()),
            })?;
        let sending = CommandExecution::new(inner, (&id, module), command, None, COMMAND_TIMEOUT);
        let (origin, follow_ups) = (Origin { hops, use_by: self.use_by }, kind.follow_ups());
        let end = sending.run_as_effect((&self.id, effect), version, origin, &kind).await;
        let skips_missing = kind.requires_target() && follow_ups.or_else.is_none();
        if skips_missing && end.as_ref().is_err_and(|error| error.code() == Code::QuotaNotFound) {
            return Ok(None);
        }
        let mut refusing = module;
        let (rejection, failure) = match end.map_err(not_delivered)? {
            EffectEnd::Ran => return Ok(None),
            EffectEnd::Forgotten => return Err(NotDelivered::Never(FORGOTTEN.to_owned())),
            EffectEnd::Refused(reply) => (self.refusal(module, reply.clone()), Failure::Refused(reply)),
            EffectEnd::Failed(error) => {
                if let AgentError::CallRefused(call) = &*error
                    && let Some((reply, called)) = call.refusal().zip(inner.registry.module(call.agent.module()))
                {
                    refusing = called;
                    let reason = format!("{}, at {}", self.refusal(called, reply.to_vec()), call.agent);
                    (reason, Failure::Refused(reply.to_vec()))
                } else {
                    (error.to_string(), Failure::of(&error))
                }
            }
            EffectEnd::FailedBefore => (FAILED_BEFORE.to_owned(), Failure::Other(FAILED_BEFORE.to_owned())),
        };
        if skips_missing && matches!(failure, Failure::NotFound) {
            return Ok(None);
        }
        if kind.is_follow_up() && kind.instance().is_some() && matches!(failure, Failure::NotFound) {
            return Err(NotDelivered::Never(CALLER_ENDED.to_owned()));
        }
        let Some(or_else) = &follow_ups.or_else else { return Err(NotDelivered::Never(rejection)) };
        let completed =
            inner.registry.module(self.id.module()).and_then(|own| own.with_reason(or_else, refusing, failure));
        let command = Command::OrElse { effect, completed }.into();
        // The target remembers only its last rejection, so store this one before the next effect is sent.
        let replaced = inner.keyspace.command(self.id.as_stored(), command).timeout(SETTLE_TIMEOUT).await;
        replaced.map(|_| None).map_err(|error| NotDelivered::Later(error.to_string()))
    }

    /// Returns the reason for an effect that an agent of the module `target` has refused with `reply`.
    fn refusal(&self, target: &dyn Module, reply: Vec<u8>) -> String {
        let registry = &self.agents.inner.registry;
        let reply = target.read_reply(reply.clone()).unwrap_or(reply);
        let json = registry.shown_replies.get(target.name()).and_then(|show| show(&reply));
        let is_kept = registry.module(self.id.module()).is_none_or(|module| module.properties().keeps_refused_effects);
        DeadLetter::refusal(&json.unwrap_or_else(|| format!("the bytes \"{}\"", reply.escape_ascii())), is_kept)
    }

    /// Calls a sink, and returns its answer.
    async fn call_sink(&self, name: &str, delivery: Delivery) -> Result<Option<Answer>, NotDelivered> {
        let Some((sink, patience)) = self.agents.inner.registry.sink_of(name).zip(self.patience(name)) else {
            return Err(NotDelivered::Later(format!("no sink {name:?} is registered on this node")));
        };
        call_within(patience, || (sink.call)(self.agents, delivery)).await
    }

    /// Sends a sink's answer to the agent. Retries for a while, because otherwise the sink would be called again.
    /// `began` is the start of the turn.
    async fn answer(
        &self,
        turn: &mut Unsettled,
        serial: u64,
        answer: Answer,
        began: Instant,
    ) -> Result<(), NotDelivered> {
        let EncodedCommand { module, version, bytes, if_exists } = answer.map_err(NotDelivered::Never)?;
        self.settle_before(turn, serial).await?;
        let inner = &self.agents.inner;
        if module != self.id.module() {
            return Err(NotDelivered::Never(format!(
                "the sink's answer is a command of the module {module:?}, but must be one of {:?}",
                self.id.module()
            )));
        }
        let target = (&self.id, inner.registered(&self.id).map_err(not_delivered)?);
        let lane = &turn.report.lane;
        // Only a handler on the trait sees that its agent is missing.
        let needs_agent = if_exists || target.1.properties().has_rows;
        if if_exists {
            // The agent may be erased after the answer has failed. Every state ends with an empty suffix.
            turn.owner_suffix = Some(Vec::new());
        }
        let (mut deadline, mut backoff) = (Instant::now() + SETTLE_TIMEOUT, ANSWER_BACKOFF);
        // Runners may be down for minutes. So their answers also get the rest of the patience, which the claim covers.
        let patience = self.patience(&lane.target).filter(|_| target.1.runner_gate().is_some());
        let last_deadline = began + patience.unwrap_or_default();
        let error = loop {
            let sending = CommandExecution::new(inner, target, bytes.clone(), None, COMMAND_TIMEOUT);
            let mut sending = sending.into_answer(&lane.target, version, self.effect_id(serial), needs_agent);
            let Err(error) = sending.run().await else { return Ok(()) };
            if if_exists && error.is_not_found() {
                turn.done.push(serial);
                return Ok(());
            }
            if (deadline..last_deadline).contains(&Instant::now())
                && error.refusal_reason() != Some(RefusalReason::PendingEffects)
            {
                tracing::warn!(agent = self.id.as_stored(), %error, "a sink's answer cannot be stored yet");
                deadline = last_deadline;
            }
            if is_permanent(&error) || Instant::now() >= deadline {
                break error;
            }
            tokio::time::sleep(backoff.step()).await;
        };
        // The answer may add effects, which need room in the outbox. A full outbox gets room when effects of other
        // lanes finish. The effects of this lane cannot finish, because they wait behind the current effect. So if
        // there is no other lane, the failure is permanent.
        let is_full = error.refusal_reason() == Some(RefusalReason::PendingEffects);
        Err(match is_permanent(&error) || (is_full && self.is_only_lane(lane).await) {
            true => NotDelivered::Never(format!("the sink was called, but its answer failed: {error}")),
            false => NotDelivered::Later(format!("its answer: {error}")),
        })
    }

    /// Whether all waiting effects of the agent belong to this lane.
    async fn is_only_lane(&self, lane: &LaneId) -> bool {
        let read = self.agents.inner.keyspace.query(&lane.agent, AgentQuery::Effects).await;
        let Ok(AgentAnswer::Effects { outbox: Some(outbox), .. }) = read else { return false };
        outbox.waiting.iter().all(|effect| effect.kind.has_target(&lane.target))
    }

    /// Settles the effects that the turn has finished before the effect `serial`. Call this before you send the sink's
    /// answer for `serial`.
    ///
    /// The answer removes only the effect `serial` from the outbox. Without this call, the earlier effects would still
    /// be there, and would be sent again after a crash. The sink would then get them out of order.
    async fn settle_before(&self, turn: &mut Unsettled, serial: u64) -> Result<(), NotDelivered> {
        if turn.done.is_empty() {
            return Ok(());
        }
        // The turn's claim is on its first effect, and settling removes it. So first claim the effect `serial`. Ignore
        // a failure: at worst, a new leader calls the sink again.
        let _ = self.claim(&turn.report.lane, self.effect_id(serial)).await;
        self.settle(std::slice::from_mut(turn)).await;
        if let TurnEnd::Failed(reason) = &turn.report.end { Err(NotDelivered::Later(reason.clone())) } else { Ok(()) }
    }

    /// Removes the finished effects of these turns from the outbox, and updates the turns' reports.
    async fn settle(&self, turns: &mut [Unsettled]) {
        let done: Vec<u64> = turns.iter_mut().flat_map(|turn| std::mem::take(&mut turn.done)).collect();
        let dead: Vec<(u64, String)> = turns.iter().filter_map(|turn| turn.dead.clone()).collect();
        if done.is_empty() && dead.is_empty() {
            return;
        }
        let letters = dead.len() as u64;
        let owner_suffixes: Vec<(u64, Vec<u8>)> =
            turns.iter().filter_map(|turn| Some((turn.dead.as_ref()?.0, turn.owner_suffix.clone()?))).collect();
        let kept_ids = turns.iter().filter(|turn| turn.keeps_id).filter_map(|turn| Some(turn.dead.as_ref()?.0));
        let settlement = Settlement { epoch: self.epoch, done, dead, owner_suffixes, kept_ids: kept_ids.collect() };
        let settle = Command::Settle(settlement).into();
        let settled = self.agents.inner.keyspace.command(self.id.as_stored(), settle).timeout(SETTLE_TIMEOUT).await;
        let buried = match settled {
            Ok(AgentReply::Buried { buried, .. }) => *buried,
            Ok(_) => Buried { letters, ..Buried::default() },
            Err(error) => {
                return turns.iter_mut().for_each(|turn| turn.report.end = TurnEnd::Failed(error.to_string()));
            }
        };
        Outboxes::new(self.agents).count_letters(&self.id, &buried);
        for Unsettled { report, dead, owner_suffix, .. } in turns {
            let Some((serial, reason)) = dead.take() else { continue };
            let (agent, target) = (self.id.as_stored(), &*report.lane.target);
            if buried.without_room.contains(&serial) {
                report.end = TurnEnd::Failed(format!("{NO_ROOM}. This effect has failed, too: {reason}"));
            } else if buried.letters > buried.routine {
                tracing::warn!(agent, target, reason, "an effect has failed, and becomes a dead letter");
            } else if owner_suffix.is_some() {
                tracing::warn!(agent, target, "a failed effect is dropped, because its agent has ended");
            }
        }
    }

    /// The time limit for one call of a sink; `None` if this node has no sink of this name.
    fn patience(&self, name: &str) -> Option<Duration> {
        let sink = self.agents.inner.registry.sink_of(name)?;
        Some(self.config.sink_patience(name).unwrap_or(sink.patience))
    }

    fn owner_suffix(&self, kind: &EffectKind) -> Option<Vec<u8>> {
        let sink = kind.sink()?;
        self.agents.inner.registry.module(self.id.module())?.owner_suffix(sink, kind.payload())
    }

    fn effect_id(&self, serial: u64) -> EffectId {
        EffectId { epoch: self.epoch, serial }
    }
}

/// Runs one call of a sink, and returns its answer.
async fn call_within(patience: Duration, call: impl FnOnce() -> SinkCall) -> Result<Option<Answer>, NotDelivered> {
    let call = AssertUnwindSafe(async move { call().await }).catch_unwind();
    match tokio::time::timeout(patience, call).await {
        Ok(Ok(answer)) => Ok(answer?.0),
        Ok(Err(panic)) => Err(NotDelivered::Later(format!("the sink panicked: {}", panic_message(&*panic)))),
        Err(_) => Err(NotDelivered::Later(format!("the sink took longer than {patience:?}; see --sink-patience"))),
    }
}

/// Whether `process` runs on another node, and is connected to this node.
fn is_running_peer(fleet: &Fleet, process: &Process) -> bool {
    fleet.endpoint().peers().iter().any(|peer| {
        let is_connected = matches!(peer.state, PeerState::Up { .. } | PeerState::Suspect { .. });
        is_connected && peer.name.as_str() == process.node && peer.instance == Some(process.instance)
    })
}

/// Whether a command that has failed with this error would always fail again.
fn is_permanent(error: &AgentError) -> bool {
    use AgentError::{AgentFailed, AgentNotFound, Id, Malformed, QuotaNotFound, TooLarge};
    matches!(
        error,
        Id(_) | AgentNotFound { .. } | Malformed { .. } | QuotaNotFound { .. } | AgentFailed { .. } | TooLarge { .. }
    ) || matches!(error, AgentError::CallRefused(_))
}

fn not_delivered(error: impl Into<AgentError>) -> NotDelivered {
    let error = error.into();
    if is_permanent(&error) { NotDelivered::Never(error.to_string()) } else { NotDelivered::Later(error.to_string()) }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
