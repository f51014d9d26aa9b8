//! Lets you test agents without nodes, without `async` and without waiting.
//!
//! [`TestAgents`] runs agents with the same code as a real cluster, but on a simulated clock that the test advances:
//!
//! ```
//! use std::time::Duration;
//!
//! use dist_agent::{Effect, testing::TestAgents};
//!
//! #[dist_agent::agent("reminder")]
//! mod reminder {
//!     use dist_agent::Context;
//!
//!     #[derive(Default)]
//!     pub struct Reminder;
//!
//!     impl Reminder {
//!         pub fn set(&mut self, cx: &mut Context<Self>, text: String) {
//!             cx.timer("due").after(std::time::Duration::from_secs(3_600)).remind(text);
//!         }
//!
//!         #[internal]
//!         pub fn remind(&mut self, cx: &mut Context<Self>, text: String) {
//!             cx.deliver("mail", text);
//!             cx.end();
//!         }
//!     }
//! }
//!
//! let agents = TestAgents::new().with::<reminder::Reminder>();
//! let tea = agents.get::<reminder::Reminder>("acme", "tea");
//! tea.set("drink it".into()).unwrap();
//!
//! agents.pass(Duration::from_secs(3_600));
//! assert_eq!(tea.state(), None);
//! assert_eq!(agents.take_effects(), [Effect::deliver("mail", "drink it")]);
//! ```
//!
//! A handler of the trait can also be called as a function. [`Outcome`](crate::Outcome) shows what it returned:
//!
//! ```
//! # use dist_agent::{Agent, AgentId, Effect, OnTick, Outcome, messages};
//! # messages! { pub struct Lamp; }
//! # impl Agent for Lamp {
//! #     const MODULE: &'static str = "lamp";
//! #     type Command = (); type Reply = bool; type Query = (); type Answer = ();
//! #     fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, bool> {
//! #         Outcome::set(Lamp, true).on_tick(OnTick::Timeout { ticks: 60 }).effect(Effect::deliver("power", "on"))
//! #     }
//! #     fn handle_query(&self, _: &AgentId, (): ()) {}
//! # }
//! let id = AgentId::new("home", "lamp", "kitchen").unwrap();
//! let outcome = Lamp::handle_command(&id, None, ());
//! assert_eq!(outcome.reply(), &true);
//! assert_eq!(outcome.timer(), OnTick::Timeout { ticks: 60 });
//! assert_eq!(outcome.effects(), [Effect::deliver("power", "on")]);
//! assert_eq!(outcome.after(None), Some(Lamp));
//! ```

#[doc(hidden)]
pub mod encoded;
mod batch;
mod finding;
#[cfg(feature = "node")]
mod selecting;
mod shard;

use std::cell::RefCell;
use std::marker::PhantomData;
use std::time::Duration;

use rafted_value::{LogTime, Wire, decode, encode_to_vec};

use self::shard::TestShard;
use crate::agent::Agent;
use crate::agent::effects::Effect;
use crate::agent::listeners::{self, Tells};
use crate::agent::methods::{Answers, Methods, TakesCommands, TakesQueries, Unsent};
use crate::agent::module::module_of;
use crate::agent::versions::conversions::read_command;
use crate::caller::Caller;
use crate::config::AgentsConfig;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::state_machine::registry::Registry;

pub use self::batch::{BatchAgent, BatchItem};
pub use self::shard::calls::{CallKind, HeldCall};

/// A test environment that runs agents in memory.
///
/// Commands, queries, timeouts and effects have the same results and errors as in a cluster, with these differences:
///
/// - **Time** advances only when you call [`TestAgents::pass`]. It starts on 2026-01-01. `SystemTime::now()` in a
///   handler returns the machine's time; [`Context::now`](crate::Context::now) returns the simulated time.
/// - **Effects** (outgoing messages) are carried out before the method that caused them returns. There are two
///   exceptions: deliveries to sinks (other systems), and commands to an agent whose module (agent type) was not added
///   to the test. These effects are kept for [`TestAgents::take_effects`]. To produce races between agents, use
///   [`TestAgents::hold_calls`] and [`TestAgents::shuffle`].
/// - **The test fails** if a timeout handler panics, or if an effect cannot be carried out. These errors have no caller
///   to be returned to, so they would otherwise go unnoticed.
/// - **Quotas** (tenants) need not be created, and have no limits.
pub struct TestAgents {
    shard: RefCell<TestShard>,
}

impl TestAgents {
    /// Creates an empty test environment.
    pub fn new() -> Self {
        Self { shard: RefCell::new(TestShard::new()) }
    }

    /// Adds a type of agents.
    #[must_use]
    #[track_caller]
    pub fn with<A: Agent>(self) -> Self {
        self.shard.borrow_mut().add_module::<A>();
        self
    }

    /// Declares a job, as [`AgentsBuilder::job`](crate::AgentsBuilder::job) does. Add its type of agents first.
    #[must_use]
    #[track_caller]
    pub fn job<A: Methods + Default>(
        self,
        name: &str,
        (quota, key): (&str, &str),
        (cron, zone): (&str, &str),
        call: impl FnOnce(A::Internal<Unsent>) -> A::Command,
    ) -> Self {
        let id = self.agent::<A>(quota, key).id;
        let add = |registry: &mut Registry| registry.job::<A>(name, (quota, key), (cron, zone), call);
        self.shard.borrow_mut().add_job(&id, module_of::<A>(), add);
        self
    }

    /// Copies the tick interval from `config`, so that timers run as they do on your nodes. A tick is the unit of
    /// agents' timers, 1 s by default. The other settings have no effect in a test.
    #[must_use]
    pub fn config(self, config: &AgentsConfig) -> Self {
        self.shard.borrow_mut().tick_interval = config.tick_interval();
        self
    }

    /// Returns a handle to the agent of type `A` with this key. The agent need not exist.
    #[track_caller]
    pub fn agent<A: Agent>(&self, quota: &str, key: &str) -> TestAgent<'_, A> {
        let name = std::any::type_name::<A>();
        let is_known = self.shard.borrow().has_module(A::MODULE);
        assert!(is_known, "the module {:?} is not in this test: add .with::<{name}>() to TestAgents::new()", A::MODULE);
        let id = AgentId::of(quota, A::MODULE, key).unwrap_or_else(|error| panic!("{error}"));
        TestAgent { agents: self, id, caller: Caller::Program, agent: PhantomData }
    }

    /// Like [`TestAgents::agent`], but the handle also has the agent's methods.
    #[track_caller]
    pub fn get<A: Methods>(&self, quota: &str, key: &str) -> A::Handle<TestAgent<'_, A>> {
        A::handle(self.agent(quota, key))
    }

    /// Like [`TestAgents::get`], but the commands and queries come from this caller.
    #[track_caller]
    pub fn get_as<A: Methods>(&self, caller: Caller, quota: &str, key: &str) -> A::Handle<TestAgent<'_, A>> {
        A::handle(TestAgent { caller, ..self.agent(quota, key) })
    }

    /// Advances the simulated clock. Timeouts run one after another as they become due. An agent that has set
    /// `OnTick::Deactivate { ticks }` is deleted once it has been idle for `ticks` ticks.
    #[track_caller]
    pub fn pass(&self, time: Duration) {
        self.shard.borrow_mut().pass(time);
    }

    /// Advances the simulated clock from timer to timer, until the answer of `query` meets `condition`:
    /// `agents.until(day, || order.status(), |status| *status == Status::Paid)`. Returns that answer, or `None` once
    /// `timeout` has passed. While the agent does not exist, the wait continues.
    #[track_caller]
    pub fn until<R>(
        &self,
        timeout: Duration,
        mut query: impl FnMut() -> Result<R, AgentError>,
        mut condition: impl FnMut(&R) -> bool,
    ) -> Result<Option<R>, AgentError> {
        let end = self.now().saturating_add(timeout);
        loop {
            match query() {
                Ok(answer) if condition(&answer) => return Ok(Some(answer)),
                Ok(_) | Err(AgentError::AgentNotFound { .. }) => {}
                Err(error) => return Err(error),
            }
            if self.now() >= end {
                return Ok(None);
            }
            let next = self.shard.borrow().next_due().map_or(end, |due| due.min(end));
            self.pass(Duration::from_millis(next.as_millis().saturating_sub(self.now().as_millis())));
        }
    }

    /// The simulated time, as handlers get it in [`Moment::log_time`](crate::Moment::log_time).
    pub fn now(&self) -> LogTime {
        self.shard.borrow().now()
    }

    /// Returns the outgoing effects since the last call, in order. These are deliveries to sinks, and commands to
    /// modules that were not added to the test.
    pub fn take_effects(&self) -> Vec<Effect> {
        self.shard.borrow_mut().sent.drain(..).map(|(_, effect)| effect).collect()
    }

    /// Holds the calls between agents for the rest of the test, including their callbacks. They then arrive only in
    /// [`TestAgents::deliver`], [`TestAgents::deliver_one`] and [`TestAgents::deliver_all`]. Commands, timers and
    /// deliveries to sinks still run.
    pub fn hold_calls(&self) {
        self.shard.borrow_mut().hold_calls();
    }

    /// Lets a seed choose which call between agents arrives next, among those that could arrive next in a cluster.
    /// The same test with the same seed gets the same order. The seed applies whether or not calls are held.
    pub fn shuffle(&self, seed: u64) {
        self.shard.borrow_mut().shuffle(seed);
    }

    /// Returns the held calls, sorted by the address of the agent that stores them, and then oldest first. A call or a
    /// callback is stored by its sender, and a rejection by its target.
    pub fn held_calls(&self) -> Vec<HeldCall> {
        self.shard.borrow().held_calls()
    }

    /// Delivers this held call. The calls that it causes are held, too. The test fails if the call has already
    /// arrived, if it is not [ready](HeldCall::is_ready), or if its target has too many pending effects.
    #[track_caller]
    pub fn deliver(&self, call: &HeldCall) {
        self.shard.borrow_mut().deliver(&call.id);
    }

    /// Delivers one held call and returns it, or returns `None` if no call is held. The [seed](TestAgents::shuffle)
    /// chooses the call. Without a seed, it is the first of [`TestAgents::held_calls`] that its target has room for.
    #[track_caller]
    pub fn deliver_one(&self) -> Option<HeldCall> {
        self.shard.borrow_mut().deliver_one()
    }

    /// Repeats [`TestAgents::deliver_one`] until no call is left. The calls of later commands are held again.
    #[track_caller]
    pub fn deliver_all(&self) {
        self.shard.borrow_mut().deliver_all();
    }

    /// Begins or ends an outage of a sink. During the outage, its deliveries stay pending in their agents, so
    /// [`TestAgents::take_effects`] does not return them.
    #[track_caller]
    pub fn set_sink_down(&self, sink: &str, is_down: bool) {
        self.shard.borrow_mut().set_sink_down(sink, is_down);
    }

    /// Replaces the module `A::MODULE` with its new version `A`, as if all nodes had been upgraded. The module's agents
    /// keep their stored bytes, and [`Agent::upgrade`] converts them. The test fails if the state of any agent cannot
    /// be read.
    ///
    /// A [`TestAgent`] of the old type keeps sending commands in the old version, like a client that was not upgraded.
    /// [`Agent::upgrade_command`] converts these commands.
    #[track_caller]
    pub fn upgrade<A: Agent>(&self) {
        self.shard.borrow_mut().upgrade::<A>();
    }
}

impl Default for TestAgents {
    fn default() -> Self {
        Self::new()
    }
}

/// One agent in a test, whether it exists or not.
pub struct TestAgent<'a, A> {
    agents: &'a TestAgents,
    id: AgentId,
    caller: Caller,
    agent: PhantomData<fn() -> A>,
}

impl<A: Agent> TestAgent<'_, A> {
    /// Runs a command, and then its effects, except held calls. The caller is [`Caller::Program`] by default.
    #[track_caller]
    pub fn command(&self, command: A::Command) -> Result<A::Reply, AgentError> {
        self.command_from(self.caller.clone(), command)
    }

    /// Like [`TestAgent::command`], but for any caller. To test a sink's answer, pass [`Caller::Sink`].
    #[track_caller]
    pub fn command_from(&self, caller: Caller, command: A::Command) -> Result<A::Reply, AgentError> {
        let command = self.encode(&command)?;
        let mut shard = self.agents.shard.borrow_mut();
        let reply = shard.command(&self.id, module_of::<A>(), (A::VERSION, command), (caller, None))?;
        shard.carry_out_effects();
        decode(&reply).map_err(|error| self.malformed(error))
    }

    /// Runs a query. Returns an error if the agent does not exist.
    pub fn query(&self, query: A::Query) -> Result<A::Answer, AgentError> {
        let query = self.encode(&query)?;
        let answer = self.agents.shard.borrow().query(&self.id, module_of::<A>(), query, &self.caller)?;
        decode(&answer).map_err(|error| self.malformed(error))
    }

    /// The state of the agent; `None` if it does not exist.
    #[track_caller]
    pub fn state(&self) -> Option<A> {
        self.agents.shard.borrow().state(&self.id)
    }

    fn encode<T: Wire>(&self, message: &T) -> Result<Vec<u8>, AgentError> {
        encode_to_vec(message).map_err(|error| self.malformed(error))
    }

    fn malformed(&self, error: impl std::fmt::Display) -> AgentError {
        AgentError::malformed(self.id.module(), error.to_string())
    }
}

impl<A: Agent> TakesCommands<A> for TestAgent<'_, A> {
    type Output<R: 'static, T: 'static, E: 'static, F> = Result<R, AgentError>;

    #[track_caller]
    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        read: fn(A::Reply) -> Option<R>,
    ) -> Result<R, AgentError> {
        let reply = self.command(command);
        if let Err(AgentError::CallRefused(call)) = &reply
            && let Some(module) = self.agents.shard.borrow().module(&call.agent)
            && let Some(result) = call.as_result::<R, T, E>(module)
        {
            return Ok(result);
        }
        read(reply?).ok_or_else(|| self.malformed("the reply is that of another method"))
    }
}

impl<A> Answers for TestAgent<'_, A> {}

impl<A: Agent> TakesQueries<A> for TestAgent<'_, A> {
    type Output<R: 'static> = Result<R, AgentError>;

    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> Result<R, AgentError> {
        read(self.query(query)?).ok_or_else(|| self.malformed("the answer is that of another method"))
    }
}

impl<A: Tells> TestAgent<'_, A> {
    /// Returns the messages that the agent has sent with [`Outcome::tell`](crate::Outcome::tell) since the last call,
    /// in order.
    pub fn take_told(&self) -> Vec<A::Message> {
        let told = self.agents.shard.borrow_mut().told.remove(self.id.as_stored());
        told.iter().flatten().filter_map(listeners::read).collect()
    }
}

impl Effect {
    /// Decodes the command that this effect sends to an agent of type `A`. Returns `None` if the effect is not a
    /// command to such an agent, or if `A` can read the command's version only with handwritten code.
    pub fn as_command<A: Agent>(&self) -> Option<(AgentId, A::Command)> {
        let kind = self.0.as_ref().ok()?;
        let (id, (version, command)) = (AgentId::from_stored(&kind.target()).ok()?, kind.command()?);
        let is_known = version == A::VERSION || A::versions().is_some_and(|versions| versions.cover(version));
        (id.module() == A::MODULE && is_known).then(|| Some((id, read_command::<A>(version, command).ok()?)))?
    }

    /// The sink and the payload; `None` if this effect is a command.
    pub fn as_delivery(&self) -> Option<(&str, &[u8])> {
        self.0.as_ref().ok()?.delivery()
    }
}

#[cfg(test)]
mod tests;
