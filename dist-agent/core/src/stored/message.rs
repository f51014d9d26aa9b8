//! The stored representation of an agent, called its *cell* ([`AgentCell`]), with its replies, queries and answers.
//!
//! A *module* is an agent type. A *quota* is a tenant with a limit on its number of agents. Each agent takes one *slot*
//! of its quota, and slots are handed out in batches, called *reservations*. The *incarnation* of a quota is a number
//! that increases when the quota is deleted and created again. A command or timeout is *decided* if the leader has run
//! its handler, and the log contains the handler's outcome (`decision.rs`). An *effect* is a handler's request to send
//! a command to another agent, or data to an external system. *Log time* is the clock of a shard, which its log entries
//! advance.

use std::time::Duration;

use raft_kv::{Outcome, RowBatch, Rows};
use rafted_value::Context;

use super::outcome::{HandlerOutcome, StateChange};
use super::sender::Sender;
use super::timers::{Moment, Schedule, TIMEOUT_RETRY_AFTER, ticks_of};
use crate::caller::Caller;
use crate::rules::Rules;
use crate::stored::conversion::OldBatch;
use crate::stored::effects::dead_letter::LETTERS_KEPT_FOR;
use crate::stored::effects::outbox::{Buried, EffectId, Outbox, OutboxEpoch};
use crate::stored::history::{Rewinding, Rewound, Task};
use crate::stored::listeners::feed::{Feed, KEPT_AFTER_END};
use crate::stored::listeners::stored_feed::StoredFeed;
use crate::stored::state::{HandlerError, StoredState};

/// The keyspace in which agents live.
pub const AGENTS_KEYSPACE: &str = "agents";

/// The type name under which [`AgentCell`] is registered with raft-kv.
pub(crate) const TYPE_NAME: &str = "agent";

/// The maximum size of an encoded agent in a message between nodes, which has at most 8 MiB. Backups and restores send
/// a larger agent in parts.
pub(crate) const MAX_SENT_BYTES: usize = 7 << 20;

/// The maximum size of an encoded agent in a backup, whose blocks have at most 63 MiB. The limits of states, effects
/// and dead letters keep an agent far below it.
pub const MAX_RESTORED_BYTES: usize = 60 << 20;

/// The reservation id of an agent that was created without a quota slot. Real reservation ids start at 1.
pub(crate) const NO_RESERVATION: u64 = 0;

rafted_value::messages! {
    /// An agent as it is stored.
    pub struct AgentCell {
        pub activation: Activation,
        /// The version of the module that wrote `state`.
        pub version: u32,
        /// The tick interval, which is the unit of the times in `schedule`. All replicas must use the same interval,
        /// but their nodes may be configured with different ones. So each command carries its sender's interval, and
        /// this field is copied from the last command.
        pub tick_millis: u64,
        pub schedule: Schedule,
        /// The encoded state, or `None` if the agent has ended (its state was removed). The cell of an ended agent may
        /// be kept for a while; see `AgentCell::end_agent`.
        pub state: Option<Vec<u8>>,
        pub outbox: Option<Box<Outbox>>,
        /// A random number that identifies this state among all states that the agent ever has. It is 0 unless the
        /// state results from a decided command or timeout (`decision.rs`).
        pub name: u64,
        /// The id of the state's format (see `conversions::state_format_id`), or 0 if the format is unknown.
        pub form: u32,
        pub extras: Option<Box<Extras>>,
        /// The collections and the named timers. They belong to the state: `name` changes with them.
        pub rows: Rows,
    }

    /// The parts of a cell that most agents do not need. Backups leave them out.
    pub struct Extras {
        feed: Option<StoredFeed>,
        claims: Vec<Claim>,
        task: Option<Task>,
    }

    /// Records that a process is passing this effect to a *sink*, which is user code that talks to an external system.
    /// If the shard gets a new leader meanwhile, that leader waits for the running call instead of calling the sink
    /// again. If the process has died, the leader does not wait.
    pub(crate) struct Claim {
        pub(crate) effect: EffectId,
        pub(crate) process: Process,
        /// The log time, in ms, at which the claim expires.
        pub(crate) until: u64,
    }

    /// One run of a node, from its start to its end.
    #[derive(Eq)]
    pub(crate) struct Process {
        pub(crate) node: String,
        /// A number that changes each time the node starts.
        pub(crate) instance: u64,
    }

    /// The arguments of `Command::Claim`.
    pub struct ClaimRequest {
        pub(crate) effect: EffectId,
        pub(crate) process: Process,
        /// How long the claim lasts. A value of 0 releases the claim.
        pub(crate) millis: u64,
        /// A process that has died. If that process holds the claim, this request takes the claim over.
        pub(crate) replaces: Option<Process>,
    }

    /// The quota slot that the agent took when it was created.
    #[derive(Copy, Eq)]
    pub struct Activation {
        /// The incarnation of the quota that the agent belongs to.
        pub incarnation: u64,
        /// The id of the reservation that the slot came from.
        pub reservation: u64,
    }

    /// Removes effects from the outbox, the agent's list of waiting effects. Serial numbers identify the effects.
    pub struct Settlement {
        /// The command applies only if this is the outbox's epoch, which changes whenever the serial numbers restart.
        pub(crate) epoch: OutboxEpoch,
        /// The effects that were carried out.
        pub(crate) done: Vec<u64>,
        /// The effects that have failed permanently, with the reasons. They become dead letters.
        pub(crate) dead: Vec<(u64, String)>,
        /// Each of these effects becomes a dead letter only if the agent has a state that ends with the given bytes.
        pub(crate) owner_suffixes: Vec<(u64, Vec<u8>)>,
        /// The failed deliveries that keep their ids, because their sinks may have acted. They are dropped only if
        /// their agent is erased. The layout of this struct is released, so the log has this list beside it.
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) kept_ids: Vec<u64>,
    }

    /// An operator's change to an outbox.
    #[derive(Copy, Eq)]
    pub enum Repair {
        /// Turns a waiting effect into a dead letter, which is sent again under a new id.
        GiveUp,
        /// Turns a dead letter into a waiting effect.
        Send,
        /// Deletes a dead letter.
        Drop,
        /// Like `GiveUp`, but a delivery keeps its id.
        GiveUpAndKeepId,
    }

    /// The result of restoring an agent.
    #[derive(Copy, Eq)]
    pub struct Restored {
        /// `false` if the agent already existed and was kept.
        pub is_written: bool,
        /// Whether the agent already existed, and differed from the backup.
        pub was_changed: bool,
        /// Whether the agent waits for `Command::Release`.
        pub is_held: bool,
    }

    /// An agent from a backup.
    pub struct Restore {
        /// The incarnation of the quota, as the sender knows it.
        pub(crate) incarnation: u64,
        /// The encoded cell, or the stamp of its staged parts (`saved_cell.rs`).
        pub(crate) cell: Vec<u8>,
        /// Whether to overwrite an existing agent. If `false`, an existing agent is kept.
        pub(crate) replace: bool,
    }

    /// A command for a module's handler, with the data that dist-agent needs to run it.
    pub struct UserCommand {
        /// The incarnation of the quota, as the sender knows it.
        pub(crate) incarnation: u64,
        /// The module version that `command` is encoded for.
        pub(crate) version: u32,
        /// The sender's tick interval.
        pub(crate) tick_millis: u64,
        /// The slot that the agent takes if it is created.
        pub(crate) grant: Option<SlotGrant>,
        /// If another agent sent this command as an effect, this field has the details of that effect. For any other
        /// command, it is `None` or the special value [`Origin::FINAL`].
        pub(crate) origin: Option<Origin>,
        pub(crate) command: Vec<u8>,
    }

    /// Extra data for a command that another agent sent as an effect.
    #[derive(Copy, Eq)]
    pub(crate) struct Origin {
        /// An effect can cause further effects. This is the number of effects in the chain so far, including this one.
        pub(crate) hops: u8,
        /// The last log time, in ms, at which the target accepts the effect. The target detects duplicates of an effect
        /// only for a limited time. Without this deadline, a long-delayed duplicate could run the effect a second time.
        /// The deadline is counted from when the sender read the effect from its outbox.
        pub(crate) use_by: u64,
    }

    /// One slot of a reservation.
    #[derive(Copy, Eq)]
    pub struct SlotGrant {
        /// The id of the reservation, assigned by the Raft group that stores the quotas. The reservation is valid for
        /// the range of key hashes that contains the agent's key, no matter which shard owns that range.
        pub(crate) reservation: u64,
        /// The slot's expiry time, in ms of the shard's log time. The slot cannot be taken after this time.
        pub(crate) use_by: u64,
    }

    /// The reply to a command.
    pub enum AgentReply {
        /// The command ran.
        Ran { reply: Vec<u8>, activated: bool },
        /// The handler panicked, or the state cannot be read; nothing changed.
        Failed(String),
        /// The reply to `Command::Drop`.
        Dropped,
        /// The reply to `Command::Settle`. `all` is `true` if no effects are left waiting.
        Settled { all: bool },
        /// The reply to `Command::Restore`. `is_written` is `false` if the agent already existed and was kept.
        Restored { is_written: bool },
        /// The command did not run, for this reason.
        Refused(Refusal),
        /// The reply to `Command::Claim`: whether the request succeeded. It fails if the effect is done, or if
        /// another process holds the claim.
        Claimed(bool),
        /// The reply to `Command::Repair`: how many letters were sent or dropped, and how many are left.
        DeadLetters { removed: u64, left: u64 },
        /// The reply to a `Command::Restore` that holds the agent.
        RestoredHeld(Restored),
        /// The reply to `Command::Release`.
        Released,
        /// The reply to `Command::RequireNewestFormat`.
        HasNewestFormat,
        /// The handler has refused the command with this reply. Before forms 7, only an effect got this variant.
        Declined(Vec<u8>),
        /// Replaces `Settled` if effects have failed under the lossless rules. Also the reply to [`Repair::GiveUp`].
        Buried { all: bool, buried: Box<Buried> },
        /// The reply to `Command::Rewind`.
        Rewound(Rewound),
        /// An atomic call has failed, so nothing has changed. The box has its agent, and its encoded reply.
        CallFailed(Box<(String, Vec<u8>)>),
    }

    /// Why a command did not run.
    pub enum Refusal {
        /// The command would create the agent, but has no slot for it.
        NeedsSlot,
        /// The command's slot has expired: the shard's `log_time` is past the slot's `use_by`.
        SlotExpired { log_time: u64 },
        /// The sender's incarnation of the quota is outdated: the agent belongs to a newer one.
        OldIncarnation,
        UnknownModule,
        Malformed(String),
        /// With the command's new effects, the agent would have more waiting effects than allowed.
        TooManyEffects,
        /// The command is an effect that arrived after its `use_by` time. By then, the target may no longer detect
        /// whether the effect is a duplicate. A sink's answer also gets this refusal if the effect that it answers is
        /// no longer waiting in the outbox.
        TooLate,
        /// The command would add data, which its sender has not allowed (`Call::may_grow`).
        WouldGrow,
        /// The command needs an agent, and there is none.
        NotFound,
        /// The command creates an agent, which exists already.
        Exists,
        /// The agent is being rewound.
        Rewinding,
        /// The handler has refused an earlier attempt, whose reply is gone (`kept_refusals.rs`).
        DeclinedBefore,
    }

    /// A query to an agent.
    pub enum AgentQuery {
        /// A query for the module's handler, from an unknown caller.
        User(UserQuery),
        /// Asks whether the agent exists.
        CheckExists { incarnation: u64 },
        /// Asks for the waiting effects.
        Effects,
        /// Asks for the whole cell, for example for a backup.
        Cell,
        /// Asks for the agent's messages to listeners, beginning after the position `after`. A position consists of an
        /// epoch and a message number.
        Told { incarnation: u64, after: Box<(u64, u64)> },
        /// Asks the leader why the waiting effects have not been carried out yet.
        EffectFailures,
        /// Asks for a page of one collection.
        Rows { incarnation: u64, query: Box<RowsQuery> },
        /// Asks for a page of all rows, for a backup.
        SavedRows { from: Vec<u8> },
        /// Counts a batch of old data. The answer is `Answer`, with the encoded `OldData`.
        CountOld(Box<OldBatch>),
        /// Runs the index methods. The answer is `Answer`, with the encoded `Computed`.
        Terms,
        /// Like `User`, with the sender, which is `None` for Rust code. The box keeps the size of this enum unchanged.
        From(Box<(UserQuery, Option<Sender>)>),
        /// Tests and returns fields. The answer is `Answer` with the encoded `Selected`, or `NotFound` for a mismatch.
        Select(Box<SelectQuery>),
        /// Like `Cell`, for up to `MAX_SENT_BYTES` from this offset. The cell is followed by its fingerprint.
        CellPart { offset: u64 },
        /// Asks whether only the declaration of a job has written the agent. The answer is `Answer`, with one byte.
        IsUntouched,
    }

    /// The arguments of [`AgentQuery::Select`].
    pub struct SelectQuery {
        pub(crate) incarnation: u64,
        /// The encoded `Plan`.
        pub(crate) plan: Vec<u8>,
        /// The encoded `AgentQuery` that a matching agent answers, too.
        pub(crate) asked: Option<Vec<u8>>,
        /// Whether the module's code may have to run.
        pub(crate) needs_code: bool,
        /// Whether many agents answer this query in turn.
        pub(crate) is_for_page: bool,
    }

    /// The answer of an agent that matches an [`AgentQuery::Select`].
    pub struct Selected {
        /// The JSON of each returned field.
        pub(crate) fields: Vec<String>,
        /// The encoded `AgentAnswer` to `asked`.
        pub(crate) answer: Option<Vec<u8>>,
        /// The size of an answer that is missing because it is too large.
        pub(crate) omitted_bytes: Option<u64>,
    }

    /// The arguments of [`AgentQuery::Rows`].
    pub struct RowsQuery {
        pub collection: String,
        /// The last key of the previous page.
        pub after: Option<Vec<u8>>,
        pub limit: u32,
        pub is_reverse: bool,
    }

    /// A query for a module's handler, with the data that dist-agent needs to run it.
    pub struct UserQuery {
        pub(crate) incarnation: u64,
        pub(crate) version: u32,
        pub(crate) query: Vec<u8>,
    }

    /// The answer to a query.
    pub enum AgentAnswer {
        Answer(Vec<u8>),
        /// The encoded cell, and the incarnation of the quota that the agent belongs to.
        Cell { incarnation: u64, cell: Vec<u8> },
        /// There is no such agent in this incarnation of the quota. `newer` is `true` if the agent exists in a newer
        /// incarnation.
        NotFound { newer: bool },
        UnknownModule,
        OtherVersion { known: u32 },
        Malformed(String),
        Failed(String),
        /// The agent's outbox, or `None` if the agent has no effects.
        Effects { log_time: u64, outbox: Option<Box<Outbox>> },
        /// The requested part of the agent's *feed*, its recent messages to listeners.
        Told(Box<Feed>),
        /// The targets whose effects are being retried, each with the reason.
        EffectFailures(Vec<(String, String)>),
        /// Keys with their values, and whether more follow.
        Rows { rows: Vec<(Vec<u8>, Vec<u8>)>, more: bool },
        /// The stamp of the rows, a page, and the position of the next page.
        SavedRows(Box<(u64, RowBatch, Option<Vec<u8>>)>),
    }
}

rafted_value::messages! {
    /// The result of a handler on the leader.
    pub struct Decision {
        pub(crate) on: StateName,
        /// The random number that identifies the next state ([`AgentCell::name`]).
        pub(crate) name: u64,
        /// Whether `outcome` contains a binary patch instead of the whole next state. The patch applies to the state
        /// that the handler ran on (`on`).
        pub(crate) is_patch: bool,
        pub(crate) outcome: Result<HandlerOutcome, HandlerError>,
        /// If the command is a sink's answer, the effect that it answers.
        pub(crate) answers: Option<Box<EffectId>>,
    }

    /// A timeout with the outcome of its handler.
    pub struct DecidedTimeout {
        pub(crate) decision: Decision,
        /// The tick at which the timeout was due.
        pub(crate) due: u64,
    }

    /// Identifies the state on which a handler ran.
    #[derive(Copy, Eq)]
    pub(crate) enum StateName {
        /// The agent has no state.
        Absent,
        /// The state whose [`AgentCell::name`] is this number.
        Named(u64),
        /// A state whose `name` is 0. A decision on such a state is valid only in `term`, the Raft term of the leader
        /// that ran the handler.
        Unnamed { term: u64 },
        /// Matches any state. Used when the handler did not run or did not return. The decision then does not depend on
        /// the state.
        Any,
    }
}

impl AgentReply {
    /// Returns the reply for the caller of a transaction in which the agent `key` has failed with this reply.
    pub(crate) fn of_call(self, key: &str) -> Self {
        match self {
            Self::CallFailed(_) => self,
            reply => {
                Self::CallFailed(Box::new((key.to_owned(), rafted_value::encode_to_vec(&reply).unwrap_or_default())))
            }
        }
    }

    /// Whether this reply to an effect means that the effect has changed nothing, and never will.
    pub(crate) fn is_rejection(&self) -> bool {
        use Refusal::{Exists, Malformed, NotFound};
        if let Self::CallFailed(call) = self {
            return rafted_value::decode::<Self>(&call.1).is_ok_and(|reply| reply.is_rejection());
        }
        matches!(self, Self::Declined(_) | Self::Failed(_) | Self::Refused(Malformed(_) | NotFound | Exists))
    }
}

impl Settlement {
    /// Settles effects that have no owner.
    pub(crate) fn new(epoch: OutboxEpoch, done: Vec<u64>, dead: Vec<(u64, String)>) -> Self {
        Self { epoch, done, dead, owner_suffixes: Vec::new(), kept_ids: Vec::new() }
    }
}

impl UserQuery {
    pub(crate) fn sent_by(self, caller: &Caller) -> AgentQuery {
        match caller {
            Caller::Unknown => AgentQuery::User(self),
            known => AgentQuery::From(Box::new((self, Sender::new(known.clone(), None, None)))),
        }
    }
}

impl UserCommand {
    pub(crate) fn moment(&self, context: &Context<'_>) -> Moment {
        Moment::new(context.log_time(), Duration::from_millis(self.tick_millis))
    }
}

impl Origin {
    /// Marks a command whose refusal or failure is final: the agent remembers it, and a retry gets the same reply.
    /// Without this mark, a retry with the same idempotency key runs the handler again. An effect needs no mark,
    /// because its refusal is always final.
    pub(crate) const FINAL: Self = Self { hops: 0, use_by: u64::MAX };
}

/// The parts of a cell that outlive the agent's state.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) outbox: Option<Box<Outbox>>,
    pub(crate) extras: Option<Box<Extras>>,
}

impl Outgoing {
    pub(crate) fn of(cell: &AgentCell) -> Self {
        Self { outbox: cell.outbox.clone(), extras: cell.extras.clone() }
    }

    pub(crate) fn is_of(&self, cell: &AgentCell) -> bool {
        self.outbox == cell.outbox && self.extras == cell.extras
    }

    /// Returns the timer for the cell of an ended agent, or `None` if the cell is not needed any more. The cell is kept
    /// while it has waiting effects or dead letters. Routine refusals and recent messages keep it only for a limited
    /// time.
    pub(crate) fn schedule_after_end(&self, context: &Context<'_>, moment: Moment) -> Option<Schedule> {
        let kept_for = match (self.outbox.as_deref(), self.extras.as_ref().and_then(|extras| extras.feed.as_ref())) {
            (Some(outbox), _) if outbox.must_stay(context) => return Some(Schedule::Idle),
            (Some(_), _) if Rules::of(context).keeps_letters => LETTERS_KEPT_FOR,
            (_, Some(feed)) => {
                let age = Duration::from_millis(moment.log_time.as_millis().saturating_sub(feed.newest.told_at));
                KEPT_AFTER_END.checked_sub(age)?
            }
            _ => return None,
        };
        // Add one tick, because a part of the current tick has already passed.
        let ticks = ticks_of(kept_for, moment.tick_interval).saturating_add(1);
        Some(Schedule::Deactivate { ticks, due: moment.tick().saturating_add(ticks) })
    }
}

impl Extras {
    /// Returns `None` if there is nothing to store.
    pub(crate) fn new(feed: Option<StoredFeed>, claims: Vec<Claim>) -> Option<Box<Self>> {
        (feed.is_some() || !claims.is_empty()).then(|| Box::new(Self { feed, claims, task: None }))
    }
}

impl AgentCell {
    /// Returns the cell of an agent that does not exist.
    pub(crate) fn blank(incarnation: u64) -> Self {
        let (activation, schedule) = (Activation { incarnation, reservation: NO_RESERVATION }, Schedule::Idle);
        let (version, state, outbox, name, form, extras, rows) = Default::default();
        Self { activation, version, tick_millis: 1, schedule, state, outbox, name, form, extras, rows }
    }

    pub(crate) fn task(&self) -> Option<&Task> {
        self.extras.as_ref()?.task.as_ref()
    }

    pub(crate) fn with_task(self, task: Option<Task>) -> Self {
        let (feed, claims) = self.extras.map(|extras| (extras.feed, extras.claims)).unwrap_or_default();
        let extras =
            if task.is_some() { Some(Box::new(Extras { feed, claims, task })) } else { Extras::new(feed, claims) };
        Self { extras, ..self }
    }

    pub(crate) fn rewinding(&self) -> Option<&Rewinding> {
        if let Task::Rewind(rewinding) | Task::RewindAndRefire(rewinding) = self.task()? {
            Some(rewinding)
        } else {
            None
        }
    }

    pub(crate) fn rewinding_mut(&mut self) -> Option<&mut Rewinding> {
        if let Task::Rewind(rewinding) | Task::RewindAndRefire(rewinding) = self.extras.as_mut()?.task.as_mut()? {
            Some(rewinding)
        } else {
            None
        }
    }

    /// Whether a rewind is running that brings back the timers that have fired.
    pub(crate) fn refires_timers(&self) -> bool {
        matches!(self.task(), Some(Task::RewindAndRefire(_)))
    }

    pub(crate) fn feed(&self) -> Option<&StoredFeed> {
        self.extras.as_ref()?.feed.as_ref()
    }

    pub(crate) fn feed_mut(&mut self) -> Option<&mut StoredFeed> {
        self.extras.as_mut()?.feed.as_mut()
    }

    /// Whether the agent counts towards its quota. An ended agent that only has routine refusals does not, so that
    /// refusals cannot use up the quota.
    pub(crate) fn takes_slot(&self) -> bool {
        self.state.is_some() || !self.outbox.as_deref().is_some_and(Outbox::has_only_refusals)
    }

    pub(crate) fn backlog_rows(&self) -> Vec<&Rows> {
        self.outbox.as_deref().map(Outbox::backlog_rows).unwrap_or_default()
    }

    pub(crate) fn backlog_rows_mut(&mut self) -> Vec<&mut Rows> {
        self.outbox.as_deref_mut().map(Outbox::backlog_rows_mut).unwrap_or_default()
    }

    pub(crate) fn claims(&self) -> &[Claim] {
        self.extras.as_ref().map_or(&[], |extras| &extras.claims)
    }

    pub(crate) fn stored(&self) -> Option<StoredState<'_>> {
        self.state.as_ref().map(|state| StoredState { version: self.version, form: self.form, bytes: state })
    }

    /// Returns the agent's name and rows after an outcome. `name` is the name for a changed agent. Changed rows need a
    /// new name even if the state is kept. Otherwise, a decision that has read the old rows would be accepted.
    pub(crate) fn name_and_rows(&self, handled: &mut HandlerOutcome, name: u64) -> (u64, Rows) {
        match (handled.rows.take(), &handled.next) {
            (Some(changes), _) => (name, self.rows.clone().with(*changes)),
            (None, StateChange::Keep | StateChange::Refuse) => (self.name, self.rows.clone()),
            (None, _) => (name, self.rows.clone()),
        }
    }

    /// Ends the agent. [`Outgoing::schedule_after_end`] decides how long its cell is kept.
    pub(crate) fn end_agent<R>(&self, context: &Context<'_>, outgoing: Outgoing, reply: R) -> Outcome<Self, R> {
        let Some(schedule) = outgoing.schedule_after_end(context, self.moment(context)) else {
            return Outcome::remove(reply);
        };
        let Outgoing { outbox, extras } = outgoing;
        Outcome::set(Self { schedule, state: None, outbox, extras, rows: Rows::default(), ..*self }, reply)
    }

    /// Returns the schedule that retries a failed timeout.
    pub(crate) fn retried(&self, moment: Moment) -> Schedule {
        self.schedule.retry_later(moment.tick(), ticks_of(TIMEOUT_RETRY_AFTER, self.tick_interval()))
    }

    pub(crate) fn tick_interval(&self) -> Duration {
        Duration::from_millis(self.tick_millis)
    }

    pub(crate) fn moment(&self, context: &Context<'_>) -> Moment {
        Moment::new(context.log_time(), self.tick_interval())
    }
}

pub(crate) fn refuse(why: Refusal) -> Outcome<AgentCell, AgentReply> {
    Outcome::refuse(AgentReply::Refused(why))
}
