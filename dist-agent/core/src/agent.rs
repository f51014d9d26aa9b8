//! The [`Agent`] trait, which users implement to define the state and the behavior of an agent type.

pub mod hook;
pub mod module;
pub mod named_sinks;
pub mod methods;
pub mod listeners;
pub mod indexes;
pub mod collections;
pub mod effects;
pub mod failure;
#[doc(hidden)]
pub mod versions;
pub mod floors;

use std::any::Any;

use rafted_value::{UpgradeError, Wire, encode};

use crate::agent::collections::Field;
use crate::agent::effects::{Effect, SinkAnswer};
use crate::agent::methods::context::Context;
use crate::agent::versions::Versions;
use crate::caller::Caller;
use crate::id::AgentId;
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::listeners::feed::Told;
use crate::stored::outcome::StateChange;
use crate::stored::state::{HandlerError, StoredState, abort, failed};
use crate::stored::timers::{Moment, OnTick};

/// An agent type. A value of the implementing type is the state of one agent. Most programs let
/// [`#[agent]`](macro@crate::agent) implement this trait.
///
/// A *handler* is a method that runs a command or a timeout. It runs only on the leader of the agent's shard, and all
/// replicas store its result. So a handler may read the clock and draw random numbers. But a handler may run more than
/// once for the same command, and at most one of the results is committed. So a handler must not act outside the agent
/// directly. Instead, it uses [`Outcome::effect`]. If a handler panics, the caller gets an error, and the state stays
/// as it was.
///
/// In one case, every replica runs the handlers, which must then be deterministic: the cluster is being upgraded to a
/// new [`Agent::VERSION`], and [`Agent::downgrade`] returns `None`. This applies only to agent types that do not use
/// the macro `versions!()`.
///
/// The first command that sets a state creates the agent. The agent *ends*, which means that it is deleted, when a
/// handler removes its state. A handler can also set an idle timeout, which ends the agent if no command arrives in
/// time ([`OnTick::Deactivate`]).
pub trait Agent: Wire {
    /// The name of this agent type, as it appears in an agent's address: 1 to 128 characters of `[A-Za-z0-9_.-]`. Never
    /// reuse the name for a different agent type.
    const MODULE: &'static str;
    /// The version of the state type and the command type. [`versions!`](crate::versions!) sets it. Without that macro,
    /// raise the version whenever one of these types changes, for instance when it gets a new variant. Commands of an
    /// older version are converted by [`Agent::upgrade_command`].
    const VERSION: u32 = 1;
    /// The version of the query type and the answer type. Raise it when one of these types changes. During an upgrade,
    /// a node refuses queries that come from a node with a different query version. Commands still run. This version is
    /// separate from [`Agent::VERSION`], so that a change that affects only commands never interrupts queries.
    const QUERY_VERSION: u32 = 1;
    /// Whether this agent keeps each effect that its target [refuses](Outcome::refuse), as a dead letter, until you send
    /// or drop it. An agent has room for 256 letters. Further effects then wait, and finally the agent's commands are
    /// refused. If refusals are routine, set this to `false`: the oldest ones then make room for new letters.
    const KEEPS_REFUSED_EFFECTS: bool = true;
    /// The maximum size of all collections and timers of one agent, in bytes. A command that would exceed it fails.
    /// The default is 10 GB.
    const MAX_COLLECTION_BYTES: u64 = collections::DEFAULT_MAX_BYTES;

    /// The methods and collections, for the HTTP interface.
    #[cfg(feature = "node")]
    #[doc(hidden)]
    const METHODS_DESCRIBED: Option<&'static crate::agent::methods::description::Description> = None;

    /// Whether the agent may have collections and named timers.
    #[doc(hidden)]
    const HAS_ROWS: bool = false;
    /// Whether the agent's arithmetic panics at an overflow, as far as that is known.
    #[doc(hidden)]
    const CHECKS_OVERFLOW: bool = true;
    /// Whether queries see their caller.
    #[doc(hidden)]
    const QUERIES_HAVE_CALLER: bool = false;
    /// Whether any query is internal. If none is, the sender need not decode a query to check it.
    #[doc(hidden)]
    const HAS_INTERNAL_QUERIES: bool = false;
    /// The properties that only built-in agent types have.
    #[doc(hidden)]
    const BUILT_IN: module::BuiltIn<Self> = module::BuiltIn::NONE;
    /// The type of commands, which can change an agent.
    type Command: Wire;
    /// The reply to a command.
    type Reply: Wire;
    /// The type of queries, which only read an agent.
    type Query: Wire;
    /// The answer to a query.
    type Answer: Wire;

    /// Runs a command. `state` is `None` if the agent does not exist yet.
    ///
    /// Every agent type must implement one of three methods: this one, [`Agent::handle_command_at`] if it needs the
    /// time, or [`Agent::handle_command_from`] if it needs the caller. Otherwise, all its commands fail.
    fn handle_command(id: &AgentId, state: Option<&Self>, command: Self::Command) -> Outcome<Self, Self::Reply> {
        let _ = (id, state, command);
        let advice = "implement Agent::handle_command, handle_command_at or handle_command_from";
        abort(failed(format!("the module {:?} has no handler for commands: {advice}", Self::MODULE)))
    }

    /// Answers a query. It is called only for agents that exist.
    #[allow(clippy::panic, reason = "the panic becomes the error of the query")]
    fn handle_query(&self, id: &AgentId, query: Self::Query) -> Self::Answer {
        let _ = (id, query);
        panic!("the module {:?} has no handler for queries: implement Agent::handle_query", Self::MODULE)
    }

    /// Runs when an [`OnTick::Timeout`] is due. The timeout fires only once. To repeat it, set a new timeout in the
    /// outcome. The default, [`OnTick::Keep`], does not repeat it.
    fn handle_timeout(&self, id: &AgentId) -> Outcome<Self, ()> {
        let _ = id;
        Outcome::keep(())
    }

    /// Like [`Agent::handle_command`], but also receives the current time. The default implementation calls
    /// `handle_command`.
    fn handle_command_at(
        moment: Moment,
        id: &AgentId,
        state: Option<&Self>,
        command: Self::Command,
    ) -> Outcome<Self, Self::Reply> {
        let _ = moment;
        Self::handle_command(id, state, command)
    }

    /// Like [`Agent::handle_command_at`], but also receives the sender of the command. The runtime calls this method,
    /// and its default implementation calls `handle_command_at`.
    fn handle_command_from(
        caller: &Caller,
        moment: Moment,
        id: &AgentId,
        state: Option<&Self>,
        command: Self::Command,
    ) -> Outcome<Self, Self::Reply> {
        let _ = caller;
        Self::handle_command_at(moment, id, state, command)
    }

    /// Whether `caller` may send this command. By default, every caller may send every command. A command that is not
    /// allowed does not run, and its caller gets an error for which
    /// [`AgentError::is_forbidden`](crate::AgentError::is_forbidden) is `true`. Over HTTP, the error is 403
    /// `forbidden`.
    ///
    /// This method runs in the process that receives the command from its caller, and must return quickly.
    ///
    /// ```
    /// # use dist_agent::Caller;
    /// # enum TicketCommand { Assign { to: String }, Comment(String) }
    /// fn allows(caller: &Caller, command: &TicketCommand) -> bool {
    ///     match command {
    ///         TicketCommand::Assign { .. } => matches!(caller, Caller::Agent(_)),
    ///         TicketCommand::Comment(_) => true,
    ///     }
    /// }
    /// ```
    fn allows(caller: &Caller, command: &Self::Command) -> bool {
        let _ = (caller, command);
        true
    }

    /// Like [`Agent::handle_timeout`], but also receives the current time. The runtime calls this method, and its
    /// default implementation calls `handle_timeout`.
    fn handle_timeout_at(&self, moment: Moment, id: &AgentId) -> Outcome<Self, ()> {
        let _ = moment;
        self.handle_timeout(id)
    }

    /// Like [`Agent::handle_query`], but also receives the current time. The runtime calls this method, and its default
    /// implementation calls `handle_query`.
    fn handle_query_at(&self, moment: Moment, id: &AgentId, query: Self::Query) -> Self::Answer {
        let _ = moment;
        self.handle_query(id, query)
    }

    /// The handler that the runtime calls for a command. To use collections, or the actions of the context, it must
    /// return [`Context::commit`].
    #[doc(hidden)]
    fn handle_command_in(
        cx: &mut Context<'_, Self>,
        state: Option<Self>,
        command: Self::Command,
    ) -> Result<Outcome<Self, Self::Reply>, HandlerError> {
        Ok(Self::handle_command_from(cx.caller, cx.moment, cx.id, state.as_ref(), command))
    }

    /// The handler that the runtime calls for a query.
    #[doc(hidden)]
    fn handle_query_in(&self, cx: &Context<'_, Self>, query: Self::Query) -> Self::Answer {
        self.handle_query_at(cx.moment, cx.id, query)
    }

    /// Passes each collection of the state to `visit`.
    #[doc(hidden)]
    fn visit_collections(&mut self, _visit: &mut dyn FnMut(Field<'_>)) {}

    /// The indexes of this agent type.
    #[doc(hidden)]
    fn declared_indexes() -> Vec<indexes::Index> {
        Vec::new()
    }

    /// Adds the agent's values in the index at this position of `declared_indexes`.
    #[doc(hidden)]
    fn index_values(&self, _position: usize, _values: &mut indexes::IndexValues) {}

    /// Whether HTTP clients are forbidden to send this command.
    #[doc(hidden)]
    fn is_internal_command(_: &Self::Command) -> bool {
        false
    }

    /// Whether HTTP clients are forbidden to send this query.
    #[doc(hidden)]
    fn is_internal_query(_: &Self::Query) -> bool {
        false
    }

    /// Whether the HTTP interface reports this reply as the error `refused`.
    #[doc(hidden)]
    fn is_refusing_reply(_: &Self::Reply) -> bool {
        false
    }

    /// Like `is_refusing_reply`, for the answer to a query.
    #[doc(hidden)]
    fn is_refusing_answer(_: &Self::Answer) -> bool {
        false
    }

    /// Returns the part of a reply that the calling agent gets.
    #[doc(hidden)]
    fn reply_for_agent(reply: Self::Reply) -> Box<dyn Any> {
        Box::new(reply)
    }

    /// Puts the result of another agent's `reply_for_agent` into a command. Returns `None` if it has the wrong type.
    #[doc(hidden)]
    fn insert_reply(_: &mut Self::Command, _: Box<dyn Any>) -> Option<()> {
        None
    }

    /// The fields that store the command's `#[reason]` argument.
    #[doc(hidden)]
    fn reason_fields_of(_: &mut Self::Command) -> Option<failure::ReasonFields<'_>> {
        None
    }

    /// The module of [`Upgrade::Former`](crate::Upgrade::Former).
    #[doc(hidden)]
    fn former() -> Option<module::Successor> {
        None
    }

    /// If the state is one of the former agent, reads it with its collections, and converts it.
    #[doc(hidden)]
    fn read_converted(
        _: &module::Inputs<'_>,
        _: StoredState<'_>,
        _: Option<&mut Context<'_, Self>>,
    ) -> Option<Result<Self, HandlerError>> {
        None
    }

    /// Decodes a command that was encoded for a different [`Agent::VERSION`]. Commands of earlier versions stay in the
    /// log, and an upgraded program may replay them. A replayed command must have the same outcome as it had in the
    /// older program.
    ///
    /// The default implementation returns an error. If you keep that default and the log contains commands of another
    /// version, the program refuses to start. Starting anyway would lose these commands.
    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Self::Command, UpgradeError> {
        let _ = bytes;
        Err(UpgradeError::UnknownVersion { found: version, known: Self::VERSION })
    }

    /// Encodes a command in the format of an earlier version. The runtime calls this method while any node still runs a
    /// program with that version. Return `None` if the earlier version has no such command. The command is then refused
    /// until all nodes are upgraded.
    fn downgrade_command(version: u32, command: &Self::Command) -> Option<Vec<u8>> {
        let _ = (version, command);
        None
    }

    /// Encodes a state in the format of an earlier version, so that you can roll back to the older program. The runtime
    /// calls this method while any node still runs the older program. It also calls the method while the upgrade is on
    /// *hold*. An operator sets a hold to keep a rollback possible even after all nodes are upgraded.
    ///
    /// If the method returns `None`, which is the default, the state is written in the current format. The older
    /// program cannot read that format, so after a rollback it must rebuild the state by replaying the commands in the
    /// log. To keep these commands, the agent's shard takes no snapshots as long as a rollback is possible.
    ///
    /// The commands of a module that uses `versions!()` are never replayed. After a rollback, the older program cannot
    /// serve an agent whose state has the new format. To prevent such states, set a hold.
    fn downgrade(&self, version: u32) -> Option<Vec<u8>> {
        let _ = version;
        None
    }

    /// Returns the conversions for earlier versions of the agent's types. [`versions!`](crate::versions!) generates
    /// this method. If these conversions cover a version, the runtime uses them instead of [`Agent::upgrade`] and the
    /// other `upgrade` and `downgrade` methods.
    #[doc(hidden)]
    fn versions() -> Option<Versions<Self>> {
        None
    }

    /// Decodes a state that was encoded for a different [`Agent::VERSION`]. The default implementation returns an
    /// error. To implement this method, keep the old type under another name, decode the bytes as that type, and
    /// convert the result: `Ok(decode::<CartV1>(bytes)?.into())`.
    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        let _ = bytes;
        Err(UpgradeError::UnknownVersion { found: version, known: Self::VERSION })
    }
}

impl Effect {
    /// Creates an effect that sends a command to another agent, which runs the command once. If that agent does not
    /// exist, the command can create it. Commands with the same sender and target arrive in order. `quota` is the
    /// target's tenant. If `quota` or `key` is not a valid name, the sending agent's own command fails, and changes
    /// nothing.
    pub fn command<A: Agent>(quota: &str, key: &str, command: &A::Command) -> Self {
        let effect = || {
            let id = AgentId::new(quota, A::MODULE, key).map_err(|error| error.to_string())?;
            if A::versions().is_some_and(|versions| versions.replaced() > versions.first()) {
                let written = versions::conversions::write_oldest_command::<A>(command);
                let (version, bytes) = written.map_err(|error| error.to_string())?;
                return Ok(EffectKind::to(&id, VersionedCommand { version, bytes }));
            }
            let bytes = encode(command).map_err(|error| error.to_string())?.to_vec();
            Ok(EffectKind::to(&id, VersionedCommand { version: A::VERSION, bytes }))
        };
        Self(effect())
    }
}

impl SinkAnswer {
    /// Creates a sink's answer to a delivery. A sink is your code that passes deliveries to an external system. This
    /// answer marks the delivery as done, and sends `command` to the agent that caused the delivery. `A` must be that
    /// agent's type.
    ///
    /// The command runs once, even if the sink was called several times. Its caller is [`Caller::Sink`]. If the command
    /// fails or is not allowed, the delivery becomes a *dead letter*: it is kept with the agent as permanently failed.
    pub fn command<A: Agent>(command: &A::Command) -> Self {
        let bytes = encode(command).map(|bytes| bytes.to_vec()).map_err(|error| error.to_string());
        bytes.map_or_else(|error| Self(Some(Err(error))), |bytes| Self::encoded(A::MODULE, A::VERSION, bytes))
    }
}

/// The result of a handler: a reply, the next state, the change of the agent's timer, effects, and messages for
/// listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome<S, R> {
    pub(crate) next: StateChange<S>,
    pub(crate) reply: R,
    pub(crate) on_tick: OnTick,
    pub(crate) effects: Vec<Effect>,
    /// The encoded messages for listeners, or the reasons why they cannot be sent.
    pub(crate) told: Vec<Result<Told, String>>,
}

impl<S, R> Outcome<S, R> {
    fn new(next: StateChange<S>, reply: R) -> Self {
        Self { next, reply, on_tick: OnTick::Keep, effects: Vec::new(), told: Vec::new() }
    }

    /// Keeps the state. An agent that does not exist is not created.
    pub fn keep(reply: R) -> Self {
        Self::new(StateChange::Keep, reply)
    }

    /// Keeps the state, and marks the command as refused. Over HTTP, the reply has `"refused": true` beside it.
    ///
    /// A refusal cannot have effects, send messages to listeners, or set the timer.
    ///
    /// A retry with the same idempotency key gets the same refusal, unless the key
    /// [forgets refusals](crate::IdempotencyKey::forget_refusals). A refused command from another agent becomes a dead
    /// letter of that agent, with this reply; see [`Agent::KEEPS_REFUSED_EFFECTS`].
    pub fn refuse(reply: R) -> Self {
        Self::new(StateChange::Refuse, reply)
    }

    /// Sets the next state. This creates the agent if it does not exist. The creation fails if the agent's tenant,
    /// called its *quota*, already has the maximum number of agents.
    pub fn set(state: S, reply: R) -> Self {
        Self::new(StateChange::Set(state), reply)
    }

    /// Turns [`Outcome::set`] into a [refusal](Outcome::refuse) that still stores its state, and sets its timer.
    pub(crate) fn into_refusal(self) -> Self {
        let StateChange::Set(state) = self.next else { return self };
        Self { next: StateChange::SetAndRefuse(state), ..self }
    }

    /// Ends the agent by removing its state.
    pub fn remove(reply: R) -> Self {
        Self::new(StateChange::Remove, reply)
    }

    /// Like [`Outcome::remove`], but also deletes the agent's history, messages and remembered replies. Its effects are
    /// still carried out. If the agent has dead letters, the command is refused.
    pub fn erase(reply: R) -> Self {
        Self::new(StateChange::Erase, reply)
    }

    /// Sets or removes the agent's timer. The default is [`OnTick::Keep`].
    #[must_use]
    pub fn on_tick(mut self, on_tick: OnTick) -> Self {
        self.on_tick = on_tick;
        self
    }

    /// The reply.
    pub fn reply(&self) -> &R {
        &self.reply
    }

    /// The change of the agent's timer, as set by [`Outcome::on_tick`].
    pub fn timer(&self) -> OnTick {
        self.on_tick
    }

    /// The effects, in the order in which they were added. In a test, compare them with the effects that you expect.
    pub fn effects(&self) -> &[Effect] {
        &self.effects
    }

    /// Applies this outcome to the state `before`, and returns the agent's next state. `None` stands for an agent that
    /// does not exist. Use it in tests that run one command after the other.
    pub fn after(self, before: Option<S>) -> Option<S> {
        match self.next {
            StateChange::Keep | StateChange::Refuse => before,
            StateChange::Set(state) | StateChange::SetAndRefuse(state) => Some(state),
            StateChange::Remove | StateChange::Erase => None,
        }
    }

    /// Adds an effect: a command to another agent, or a delivery to an external system. The effect is carried out only
    /// after the handler's result is committed. A pending effect is stored with the agent. It survives crashes, shard
    /// moves and even the deletion of the agent.
    ///
    /// One outcome can have 10,000 effects, with a total size of 1 MiB. A command with more fails as
    /// [`AgentFailed`](crate::AgentError::AgentFailed). A command with effects is refused as
    /// [`Overloaded`](crate::AgentError::Overloaded) while 1,024 effects are pending, or if the pending effects would
    /// exceed 1 MiB. In both cases, the command changes nothing. Pending deliveries instead have a
    /// [limit for each sink](crate::AgentsConfig::with_sink_backlog_bytes).
    #[must_use]
    pub fn effect(mut self, effect: Effect) -> Self {
        self.effects.push(effect);
        self
    }
}
