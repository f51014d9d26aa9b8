//! Sends one command to an agent, and retries until the outcome is known or the deadline passes. A command that creates
//! an agent must carry a *slot*, which is room for one agent in the tenant's *quota*. A *module* is an agent type.

mod turn;
mod transactions;
mod versions;
mod former_hashes;

use std::pin::pin;
use std::time::Duration;

use dist_agent_api::{Code, RefusalReason};
use raft_kv::request::{CommandRequest, VersionedReply};
use raft_kv::{HashRange, Keyspace, KvError, PROGRAM, Permit, fingerprint};
use rafted_value::Backoff;
use rafted_value::error::UnknownOutcome;
use tokio::time::Instant;
use tracing::{Instrument as _, debug_span};

use self::former_hashes::FormerHashes;
pub use self::former_hashes::encode_parsed;
use self::transactions::Atomic;
pub use self::transactions::BatchCall;
pub(super) use self::transactions::run_batch;
pub use self::turn::CommandDetails;
use self::turn::Pacing;
use super::replies::{CallKind, replied};
use super::sent_keys::{SentKey, send_once};
use super::{Inner, as_not_happened};
use crate::agent::module::Module;
use crate::agents::request_counts::RequestKind;
use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;
use crate::quotas::cache::Slots;
use crate::quotas::cache::{Room, Terms};
use crate::quotas::client::SlotAnswer;
use crate::quotas::reservations::{PoolName, Slot};
use crate::stored::command::{Call, Command};
use crate::stored::effects::outbox::EffectId;
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::message::{AgentCell, AgentReply, MAX_SENT_BYTES, Origin, Refusal, UserCommand};
use crate::stored::message::{NO_RESERVATION, SlotGrant};

/// The pauses between attempts while a quota has no slot available.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(40), Duration::from_millis(320));

/// How long a command keeps retrying after it first hits the quota's limit. Each shard regularly reports how many
/// agents it has, and a deleted agent counts against the limit until the next report. The retries leave time for that
/// report to arrive.
const SETTLED_AFTER: Duration = Duration::from_millis(600);

const LOST_REPLY: &str =
    "its reply, which may be a refusal, is too large to send or is no longer kept: query the agent";

/// The kind of a reply.
#[derive(Default)]
struct Replied {
    /// Whether the handler has refused the command.
    is_refusal: bool,
    /// Whether the reply is that of an earlier attempt.
    is_repeated: bool,
}

pub(crate) struct CommandExecution<'a> {
    agents: &'a Inner,
    id: &'a AgentId,
    module: &'a dyn Module,
    /// The hash of the agent's key in the keyspace.
    hash: u64,
    command: Vec<u8>,
    /// A hash of the command, which detects the reuse of an idempotency key for a different command. A retry may be
    /// sent in a different version of the module, and must still have the same hash. So the command is hashed in the
    /// oldest format that can represent it. A command without an idempotency key needs no hash, and this field is then
    /// 0.
    fingerprint: u64,
    former: FormerHashes,
    /// The version of the module that encoded the command.
    version: u32,
    /// The length of a tick, which is the unit of agents' timers.
    tick_millis: u64,
    key: Option<IdempotencyKey>,
    caller: Caller,
    effect: Option<Box<SentEffect>>,
    /// While a node or the quota is full, the error for this command in case it would add data.
    full: Option<Box<AgentError>>,
    /// Whether the cause of `full` is a disk. The leader then decides whether the idempotency key has room.
    lacks_disk: bool,
    /// If the command is a sink's answer, the effect that it answers.
    answers: Option<EffectId>,
    if_exists: bool,
    /// Set once the command is part of a transaction that needs more than its first call.
    atomic: Option<Box<Atomic<'a>>>,
    pacing: Pacing,
    replied: Replied,
    began: Instant,
    timeout: Duration,
    deadline: Instant,
    /// The input for `check_state`. The number is the oldest state version that all nodes can read. The string names a
    /// node that cannot read older versions, and is used in the error message. `None` if the agent's state needs no
    /// check, or has already been checked.
    oldest_state: Option<Box<(u32, String)>>,
    /// When this command first hit the quota's limit.
    limit_reached: Option<Instant>,
    backoff: Backoff,
}

/// A command from another agent.
struct SentEffect {
    sequence: String,
    then: Option<VersionedCommand>,
    instance: Option<u64>,
    /// The target agent uses this id to detect duplicates.
    id: EffectId,
    origin: Origin,
    end: EffectEnd,
}

/// How an effect has ended at its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EffectEnd {
    Ran,
    /// The handler has refused the effect with this reply.
    Refused(Vec<u8>),
    /// The target has committed this failure, so no copy of the effect can run later.
    Failed(Box<AgentError>),
    /// An earlier attempt was refused or has failed, with a reply that was too large to keep.
    FailedBefore,
    /// The target cannot tell whether an earlier attempt has run.
    Forgotten,
}

/// The result of one attempt.
enum Attempt {
    Replied(Vec<u8>),
    EffectEnded(EffectEnd),
    /// The quota was deleted and created again.
    QuotaChanged,
    /// The leader has refused the command, because upgrades are on hold.
    Held(Box<AgentError>),
    /// The command would create the agent, and needs a slot. `log_time` is the time on the shard's own clock in ms, or
    /// 0 if it is unknown.
    NeedsSlot {
        log_time: u64,
    },
    /// The same for another agent of the command's transaction.
    CallNeedsSlot(Box<(AgentId, u64)>),
}

impl<'a> CommandExecution<'a> {
    pub(crate) fn new(
        agents: &'a Inner,
        (id, module): (&'a AgentId, &'a dyn Module),
        command: Vec<u8>,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Self {
        let (hash, began) = (fingerprint(id.as_stored().as_bytes()), Instant::now());
        let deadline = rafted_value::deadline_after(began, timeout);
        let former = FormerHashes::read(&command);
        let fingerprint = key.as_ref().map_or(0, |_| {
            // After a conversion, the hash must be that of a program without the attributes.
            let floor = if module.version() > 1 { agents.nodes.published().retirement(module.name()).floor } else { 1 };
            let form = || if floor > 1 { module.form_from(floor, &command) } else { module.oldest_form(&command) };
            former.hash(floor, form).unwrap_or_else(|| fingerprint(&command))
        });
        Self {
            agents,
            id,
            module,
            hash,
            command,
            fingerprint,
            former,
            version: module.version(),
            tick_millis: 0,
            key,
            caller: Caller::Program,
            effect: None,
            full: None,
            lacks_disk: false,
            answers: None,
            if_exists: false,
            atomic: None,
            pacing: Pacing::Ordinary,
            replied: Replied::default(),
            began,
            timeout,
            deadline,
            oldest_state: None,
            limit_reached: None,
            backoff: BACKOFF,
        }
    }

    /// Sets the caller. The default is [`Caller::Program`].
    pub(super) fn sent_by(mut self, caller: Caller) -> Self {
        self.caller = caller;
        self
    }

    /// Runs the command as an effect of the agent `sender`. The command is encoded in this `version` of its module.
    pub(crate) async fn run_as_effect(
        mut self,
        (sender, id): (&AgentId, EffectId),
        version: u32,
        origin: Origin,
        kind: &EffectKind,
    ) -> Result<EffectEnd, AgentError> {
        (self.version, self.fingerprint) = (version, fingerprint(&self.command));
        (self.caller, self.if_exists) = (Caller::Agent(sender.clone()), kind.requires_target());
        let (sequence, then) = (kind.sequence(sender.as_stored()), kind.follow_ups().then.clone());
        self.atomic = kind.timer_call().map(Atomic::of_timer);
        self.effect = Some(Box::new(SentEffect {
            sequence,
            then,
            instance: kind.sent_instance(),
            id,
            origin,
            end: EffectEnd::Ran,
        }));
        let result = self.run().await;
        match (result, self.effect.map_or(EffectEnd::Ran, |effect| effect.end)) {
            (Err(error), EffectEnd::Ran) => Err(error),
            (_, end) => Ok(end),
        }
    }

    /// Marks the command as the answer of a sink (an external system) to one of the agent's effects. The command runs
    /// only if that effect is still waiting in the outbox. Otherwise, the request succeeds, but the command does not
    /// run.
    pub(crate) fn into_answer(self, sink: &str, version: u32, effect: EffectId, if_exists: bool) -> Self {
        Self { version, caller: Caller::Sink(sink.to_owned()), answers: Some(effect), if_exists, ..self }
    }

    /// Whether an effect has caused this command. If so, no caller waits for the reply.
    fn is_from_effect(&self) -> bool {
        self.effect.is_some() || self.answers.is_some()
    }

    pub(crate) async fn run(&mut self) -> Result<Vec<u8>, AgentError> {
        let span = debug_span!("command of an agent", agent = %self.id);
        let (agents, module, began) = (self.agents, self.id.module(), self.began);
        let kind = if self.is_from_effect() { RequestKind::Effect } else { RequestKind::Command };
        // Pin the future before `instrument` wraps it. Otherwise the wrapper would copy this large future.
        let reply = pin!(self.execute()).instrument(span).await;
        if let Some(atomic) = self.atomic.as_mut().filter(|_| reply.as_ref().is_err_and(|error| !error.is_unknown())) {
            atomic.put_back();
        }
        if self.pacing != Pacing::HadNoTurn {
            agents.counts.count(module, kind, began.elapsed(), &reply);
        }
        reply
    }

    /// Checks the command's size and its caller.
    fn check(&self) -> Result<(), AgentError> {
        let bytes = self.command.len();
        if bytes > MAX_SENT_BYTES {
            let reason = format!("the command has {bytes} bytes, and at most {MAX_SENT_BYTES} are allowed: split it");
            return Err(AgentError::TooLarge { reason });
        }
        self.module.check_caller(self.id, (self.version, &self.command), &self.caller, &self.agents.registry.http_sinks)
    }

    /// Thousands of these futures exist at once. So the rare steps are boxed, to keep the future small.
    async fn execute(&mut self) -> Result<Vec<u8>, AgentError> {
        let published = self.agents.nodes.published();
        if self.is_batch() {
            Box::pin(self.prepare_batch(&published)).await?;
        } else {
            self.check()?;
        }
        if published.room.full_node(|| None).is_some() {
            Box::pin(self.check_room()).await?;
            self.timeout = self.left();
        }
        if !self.is_batch() {
            self.convert_to_newest();
            if let Err(error) = self.convert_for_all_nodes(&published) {
                Box::pin(self.convert_after_upgrade(error)).await?;
                self.timeout = self.left();
            }
        }
        drop(published);
        let (mut given, mut hashed_from) = (None, 0);
        // The error to return if the deadline passes.
        let mut why: Option<Box<AgentError>> = None;
        // The first attempt gets the full timeout, which saves reading the clock.
        let mut left = self.timeout;
        while !left.is_zero() {
            let (incarnation, key_scope, mut slots) = {
                let terms = self.agents.quotas.terms(self.id.quota(), left).await.map_err(as_not_happened)?;
                self.check_quota(&terms);
                (terms.incarnation, terms.key_scope, terms.slots)
            };
            if self.full.is_some() && !self.lacks_disk {
                Box::pin(self.check_lasting_key()).await?;
            }
            let range = match self.agents.keyspace.range_of(self.id.as_stored()) {
                Some(range) => range,
                None => Box::pin(self.find_range()).await?,
            };
            if let Some(oldest) = self.oldest_state.take() {
                Box::pin(self.check_state(incarnation, *oldest)).await?;
            }
            let mut permit = None;
            if given.is_some() || self.pacing == Pacing::Bulk || (self.may_create() && !self.is_batch()) {
                let turn = Box::pin(self.take_turn((incarnation, range), &mut given)).await?;
                (permit, slots) = (Some(turn.0), turn.1);
            }
            let (slot, own) = match slots {
                Slots::Own { use_by } if given.is_none() => {
                    (None, Some(SlotGrant { reservation: NO_RESERVATION, use_by }))
                }
                _ if self.is_batch() => (None, None),
                _ => (self.slot(incarnation, range, given.take()), None),
            };
            let attempt = match self.send((incarnation, key_scope), (slot, own), permit).await {
                Err(error) if error.code() == Code::IdempotencyConflict && self.try_next_hash(&mut hashed_from) => {
                    continue;
                }
                Err(error) if error.cause() == Some(Cause::Held) => Attempt::Held(Box::new(error)),
                attempt => attempt?,
            };
            match attempt {
                Attempt::Replied(reply) => return Ok(reply),
                Attempt::EffectEnded(end) => {
                    let result =
                        if let EffectEnd::Failed(error) = &end { Err((**error).clone()) } else { Ok(Vec::new()) };
                    if let Some(effect) = &mut self.effect {
                        effect.end = end;
                    }
                    return result;
                }
                Attempt::QuotaChanged => self.agents.quotas.forget(self.id.quota()),
                Attempt::Held(error) => why = Some(Box::pin(self.check_hold(error)).await?),
                Attempt::CallNeedsSlot(call) => Box::pin(self.add_slot(incarnation, *call, &mut why)).await?,
                Attempt::NeedsSlot { log_time } => {
                    given = Box::pin(self.request_slot(self.pool(incarnation, range), log_time, &mut why)).await?;
                }
            }
            left = self.left();
        }
        let timed_out = || AgentError::not_happened("timed out before the command ran".to_owned());
        Err(why.map_or_else(timed_out, |why| *why))
    }

    /// A conversion changes the hash of a command, so a conflict may be a retry. Switches to the next hash that the
    /// command has for a floor above `floor`. Returns `false` if there is none.
    fn try_next_hash(&mut self, floor: &mut u32) -> bool {
        let (module, newest) = (self.module, self.module.version());
        let was_converted = self.agents.nodes.published().retirement(module.name()).round > 0;
        let command = (was_converted && !self.is_batch())
            .then(|| module.downgrade(self.version, newest, &self.command))
            .flatten();
        let Some(command) = command else { return false };
        let hash = |first: u32| Some((first, self.former.hash(first, || module.form_from(first, &command))?));
        let next = (*floor + 1..=newest).filter_map(hash).find(|(_, hash)| *hash != self.fingerprint);
        let Some(next) = next else { return false };
        (*floor, self.fingerprint) = next;
        true
    }

    /// Requests a slot for the next attempt. If the quota has no free slot, pauses, and stores the reason in `why`.
    async fn request_slot(
        &mut self,
        pool: PoolName,
        log_time: u64,
        why: &mut Option<Box<AgentError>>,
    ) -> Result<Option<Box<Slot>>, AgentError> {
        let quota = self.id.quota();
        let asked = self.agents.quotas.request_slot(&pool, log_time, self.left());
        let refused = match asked.instrument(debug_span!("place of a quota", quota)).await.map_err(as_not_happened)? {
            SlotAnswer::Slot(slot) => return Ok(Some(Box::new(slot))),
            SlotAnswer::Gone => {
                self.agents.quotas.forget(quota);
                return Ok(None);
            }
            SlotAnswer::Held => AgentError::all_slots_held(quota),
            SlotAnswer::LimitReached { limit, used } => {
                let refused = AgentError::QuotaLimitReached { quota: quota.to_owned(), limit, used };
                if self.is_settled() {
                    return Err(refused);
                }
                refused
            }
        };
        *why = Some(Box::new(refused));
        self.pause().await;
        Ok(None)
    }

    /// If a node is *full* (at its data limit), prevents the command from adding data.
    async fn check_room(&mut self) -> Result<(), AgentError> {
        let published = self.agents.nodes.published();
        let node = published.room.full_node(|| self.agents.keyspace.group_of(self.id.as_stored()));
        let Some(node) = node.filter(|_| !self.runs_when_full()) else { return Ok(()) };
        let (full, lacks_disk) = (node.refusal(), node.lacks_disk());
        if self.key.is_none() || lacks_disk || node.has_room_for_records() {
            (self.full, self.lacks_disk) = (Some(Box::new(full)), lacks_disk);
            return Ok(());
        }
        // If an earlier attempt has already run, let this retry pass, so that it gets that attempt's reply.
        if self.is_retry().await { Ok(()) } else { Err(full) }
    }

    /// Whether the agent remembers the command's idempotency key.
    async fn is_retry(&self) -> bool {
        let Ok(terms) = self.agents.quotas.terms(self.id.quota(), self.left()).await else { return false };
        let Some(key) = self.sent_key(terms.key_scope) else { return false };
        let ask = |key: &IdempotencyKey| key.is_remembered(&self.agents.keyspace, self.id.as_stored(), self.left());
        let Some(other) = key.other() else { return ask(key.stored()).await };
        ask(key.stored()).await || ask(other).await
    }

    fn sent_key(&self, key_scope: u64) -> Option<SentKey<'_>> {
        self.key.as_ref().map(|key| SentKey::new(key, Some(&self.caller), key_scope, &self.agents.nodes))
    }

    /// If the quota has reached its byte limit, prevents the command from adding data.
    fn check_quota(&mut self, terms: &Terms) {
        // An earlier attempt may have seen other terms.
        self.full.take_if(|full| full.refusal_reason() == Some(RefusalReason::QuotaBytes));
        if let (Room::Full { bytes, max_bytes }, None) = (terms.room, &self.full)
            && !self.runs_when_full()
        {
            self.full = Some(Box::new(AgentError::quota_full(self.id.quota(), bytes, max_bytes)));
        }
    }

    /// An idempotency key that lasts longer than a day counts as new data, unless the command is a retry.
    async fn check_lasting_key(&mut self) -> Result<(), AgentError> {
        let is_new = self.key.as_ref().is_some_and(IdempotencyKey::is_kept_long) && !self.is_retry().await;
        self.full.take_if(|_| is_new).map_or(Ok(()), |full| Err(*full))
    }

    /// Whether the command may add data even while a node or its quota is full. An effect (a command from another
    /// agent) may. It may be a retry of one that has already run, and the target agent detects such duplicates for only
    /// a day. If the retries were refused for that long, the effect's outcome would become unknown.
    fn runs_when_full(&self) -> bool {
        self.is_from_effect() || (!self.is_batch() && self.module.runs_when_full(&self.command))
    }

    /// An `async fn` would keep its arguments twice.
    fn send(
        &mut self,
        (incarnation, key_scope): (u64, u64),
        (slot, own): (Option<Box<Slot>>, Option<SlotGrant>),
        mut permit: Option<Box<Permit>>,
    ) -> impl Future<Output = Result<Attempt, AgentError>> {
        let grant = slot.as_deref().map(Slot::grant).copied().or(own);
        async move {
            if self.is_batch() {
                return Box::pin(self.send_batch((incarnation, key_scope), grant)).await;
            }
            // The fingerprint leaves out the slot, because a retry that adds a slot must still count as the same request.
            let request = || self.request(incarnation, grant, permit.take());
            let ran = match send_once(self.sent_key(key_scope), self.fingerprint, request).await {
                Ok(ran) => ran,
                // The lost attempt may have used its slot, so the slot is not put back.
                Err(KvError::Unknown(UnknownOutcome::ReplyGone)) if !self.is_from_effect() => {
                    return Box::pin(self.ask_after_lost_reply(incarnation, key_scope)).await;
                }
                Err(error) => {
                    if !error.is_unknown() {
                        put_back(slot);
                    }
                    if let Some(end) = self.effect.as_ref().and_then(|effect| earlier_end(effect.id, &error)) {
                        return Ok(Attempt::EffectEnded(end));
                    }
                    let target = (&self.agents.keyspace, self.id);
                    return Err(Box::pin(refused(error, self.key.as_ref(), target, self.left())).await);
                }
            };
            let activated = !ran.repeated && matches!(ran.reply, AgentReply::Ran { activated: true, .. });
            let expired = matches!(ran.reply, AgentReply::Refused(Refusal::SlotExpired { .. }));
            match slot {
                Some(slot) if expired => slot.expired(),
                Some(slot) if !activated => slot.put_back(),
                _ => {}
            }
            self.interpret_reply(ran)
        }
    }

    /// The shard has applied an attempt, but cannot send its reply, which may have been a refusal. The record of the
    /// idempotency key has the outcome, so send the command again.
    async fn ask_after_lost_reply(&mut self, incarnation: u64, key_scope: u64) -> Result<Attempt, AgentError> {
        let lost = || AgentError::unknown(LOST_REPLY.to_owned());
        let key = self.key.clone().ok_or_else(lost)?;
        let request = || self.request(incarnation, None, None);
        let sent = send_once(self.sent_key(key_scope), self.fingerprint, request).await;
        match sent {
            Ok(ran) => self.interpret_reply(ran),
            Err(KvError::AlreadyDone { .. }) => Err(AgentError::AlreadyDone { key }),
            Err(_) => Err(lost()),
        }
    }

    fn call(&self, incarnation: u64, grant: Option<SlotGrant>) -> Call {
        let is_final = self.answers.is_some() || self.key.as_ref().is_some_and(|key| key.keeps_refusals);
        let command = UserCommand {
            incarnation,
            version: self.version,
            tick_millis: self.tick_millis,
            grant,
            origin: self.effect.as_ref().map(|effect| effect.origin).or(is_final.then_some(Origin::FINAL)),
            command: self.command.clone(),
        };
        let (then, if_exists) = (self.effect.as_ref().and_then(|sent| sent.then.clone()), self.if_exists);
        let (caller, answers, may_grow) = (self.caller.clone(), self.answers, self.full.is_none());
        let instance = self.effect.as_ref().and_then(|sent| sent.instance);
        let atomic = self.atomic.as_ref().map(|atomic| atomic.parts());
        Call { answers, then, instance, if_exists, may_grow, atomic, ..Call::new(caller, command) }
    }

    fn request(
        &self,
        incarnation: u64,
        grant: Option<SlotGrant>,
        permit: Option<Box<Permit>>,
    ) -> CommandRequest<AgentCell> {
        let command = Command::Call(self.call(incarnation, grant)).into();
        let mut request = self.agents.keyspace.command(self.id.as_stored(), command).timeout(self.left());
        if let Some(permit) = permit {
            request = request.admitted(permit);
        }
        if let (Some(SentEffect { id, sequence, .. }), Caller::Agent(sender)) = (self.effect.as_deref(), &self.caller) {
            let sender = sender.as_stored();
            request = match id.position() {
                Some(position) => request.in_sequence(sequence, position),
                None => {
                    let key = raft_kv::request::IdempotencyKey::numbered(
                        &format!("{PROGRAM}{}", id.epoch.name(sender)),
                        id.serial,
                    );
                    request.run_once(key.with_fingerprint(self.fingerprint))
                }
            };
        }
        request
    }

    fn interpret_reply(&mut self, ran: VersionedReply<AgentReply>) -> Result<Attempt, AgentError> {
        let VersionedReply { reply, repeated, .. } = ran;
        self.replied = Replied { is_refusal: matches!(reply, AgentReply::Declined(_)), is_repeated: repeated };
        if let (AgentReply::Refused(Refusal::DeclinedBefore), Some(key)) = (&reply, &self.key) {
            return Err(AgentError::AlreadyRefused { key: key.clone() });
        }
        if let (AgentReply::Refused(Refusal::WouldGrow), Some(full)) = (&reply, &self.full) {
            return Err((**full).clone());
        }
        if let (AgentReply::Refused(Refusal::Malformed(reason)), false) = (&reply, self.is_from_effect())
            && let Some(held) = AgentError::from_code(reason).filter(|error| error.cause() == Some(Cause::Held))
        {
            return Err(held);
        }
        match reply {
            AgentReply::CallFailed(call) => self.interpret_failed_call(&call, CallKind::Atomic),
            AgentReply::Declined(reply) if self.effect.is_some() => Ok(Attempt::EffectEnded(EffectEnd::Refused(reply))),
            AgentReply::Refused(Refusal::NeedsSlot) => {
                self.agents.recent.remove(self.hash);
                Ok(Attempt::NeedsSlot { log_time: 0 })
            }
            AgentReply::Refused(Refusal::SlotExpired { log_time }) => Ok(Attempt::NeedsSlot { log_time }),
            AgentReply::Refused(Refusal::OldIncarnation) => Ok(Attempt::QuotaChanged),
            AgentReply::Refused(Refusal::TooLate) if self.answers.is_some() => Ok(Attempt::Replied(Vec::new())),
            AgentReply::Refused(Refusal::UnknownModule) => Err(self.agents.nodes.unknown_module(self.id.module())),
            reply => {
                if let AgentReply::Ran { .. } | AgentReply::Declined(_) = reply {
                    if let AgentReply::Ran { activated: true, .. } = reply {
                        metrics::counter!("dist_agent_activations_total").increment(1);
                    }
                    self.agents.recent.insert(self.hash);
                    if self.effect.is_some() {
                        return Ok(Attempt::EffectEnded(EffectEnd::Ran));
                    }
                }
                let is_rejected = self.effect.is_some() && reply.is_rejection();
                match replied(self.id, self.module, reply) {
                    Err(error) if is_rejected => Ok(Attempt::EffectEnded(EffectEnd::Failed(Box::new(error)))),
                    reply => reply.map(Attempt::Replied),
                }
            }
        }
    }

    /// Returns the slot to send with the command. Prefers `given`, the slot that was just granted. Without `given`,
    /// returns `None` for a recently active agent, which probably exists. For any other agent, uses a slot that this
    /// process already holds.
    fn slot(&self, incarnation: u64, range: HashRange, given: Option<Box<Slot>>) -> Option<Box<Slot>> {
        let needs_none = self.agents.recent.contains(self.hash);
        if given.is_none() && needs_none {
            return None;
        }
        let pool = self.pool(incarnation, range);
        match given {
            Some(slot) if slot.is_of(&pool) => Some(slot),
            other => {
                put_back(other);
                if needs_none { None } else { self.agents.quotas.held_slot(&pool).map(Box::new) }
            }
        }
    }

    /// Fetches the routing data, and returns the hash range of the shard that owns the agent.
    async fn find_range(&self) -> Result<HashRange, AgentError> {
        let (keyspace, stored) = (&self.agents.keyspace, self.id.as_stored());
        keyspace.find().timeout(self.left()).await.map_err(as_not_happened)?;
        let reason = || "the keyspace of agents was not found".to_owned();
        keyspace.range_of(stored).ok_or_else(|| AgentError::not_happened(reason()))
    }

    fn pool(&self, incarnation: u64, range: HashRange) -> PoolName {
        PoolName { quota: self.id.quota().to_owned(), incarnation, range }
    }

    /// Whether this command first hit the quota's limit at least [`SETTLED_AFTER`] ago. The first call starts this
    /// timer.
    fn is_settled(&mut self) -> bool {
        self.limit_reached.get_or_insert_with(Instant::now).elapsed() >= SETTLED_AFTER
    }

    async fn pause(&mut self) {
        tokio::time::sleep_until(self.deadline.min(Instant::now() + self.backoff.step())).await;
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// If `error` means that the target has seen this effect before, returns how the effect has ended.
fn earlier_end(effect: EffectId, error: &KvError) -> Option<EffectEnd> {
    match (error, effect.position()) {
        (KvError::AlreadyDone { .. }, _) => Some(EffectEnd::Ran),
        (KvError::SerialTooOld { .. }, Some(_)) => Some(EffectEnd::Forgotten),
        (KvError::IdempotencyConflict { .. }, Some(_)) => Some(EffectEnd::FailedBefore),
        // An effect without a position has an idempotency key. `IdempotencyConflict` then means that the key was used
        // before, and no other effect has this key. `SerialTooOld` means that the target has since received later
        // effects from the same sender. Those are sent only after this effect has finished.
        (KvError::SerialTooOld { .. } | KvError::IdempotencyConflict { .. }, None) => Some(EffectEnd::Ran),
        _ => None,
    }
}

fn put_back(slot: Option<Box<Slot>>) {
    slot.into_iter().for_each(|slot| slot.put_back());
}

/// Converts the error of a command that was sent with the idempotency key `key`.
pub(crate) async fn refused(
    error: KvError,
    key: Option<&IdempotencyKey>,
    (keyspace, id): (&Keyspace<AgentCell>, &AgentId),
    timeout: Duration,
) -> AgentError {
    match (error, key) {
        (KvError::TooManyClients, Some(key)) => key.no_room(keyspace, id.as_stored(), timeout).await,
        (KvError::SerialTooOld { .. }, Some(key)) => AgentError::SerialTooOld { key: key.clone() },
        (KvError::AlreadyDone { .. } | KvError::Unknown(UnknownOutcome::ReplyGone), Some(key)) => {
            AgentError::AlreadyDone { key: key.clone() }
        }
        (KvError::IdempotencyConflict { .. }, Some(key)) => AgentError::IdempotencyConflict { key: key.clone() },
        (error, _) => error.into(),
    }
}
