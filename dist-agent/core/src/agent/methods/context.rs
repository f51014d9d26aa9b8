//! [`Context`]: the surroundings of a method, and everything that it can do apart from changing its state.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rafted_value::LogTime;

use super::{Continuation, Fallback, Methods, OrElse, TakesCommands, TakesQueries};
use crate::agent::effects::Effect;
use crate::agent::failure::{AnyError, ReasonFor};
use crate::agent::listeners::{self, Tells};
use crate::agent::versions::conversions::write_oldest_command;
use crate::agent::{Agent, Outcome};
use crate::caller::Caller;
use crate::id::{AgentId, IdError};
use crate::stored::calendar::Calendar;
use crate::stored::effects::{EffectKind, FollowUps, VersionedCommand};
use crate::stored::listeners::feed::Told;
use crate::stored::named_timers::{MAX_READ_TIMERS, NamedTimers, StoredTimer};
use crate::stored::state::{HandlerError, abort, failed};
use crate::stored::timers::Moment;

/// The optional first argument of a method: `cx: &mut Context<Self>` in a command, and `cx: &Context<Self>` in a query.
///
/// Timers, calls, deliveries and messages are committed together with the state. If the method returns `Err` or panics,
/// none of them happens.
pub struct Context<'a, A> {
    pub(crate) id: &'a AgentId,
    pub(crate) caller: &'a Caller,
    pub(crate) moment: Moment,
    pub(crate) actions: &'a RefCell<Actions>,
    pub(crate) agent: PhantomData<fn() -> A>,
}

/// The actions of one call. They are outside the context, so that arguments can use the context while a call is built.
#[derive(Default)]
pub(crate) struct Actions {
    pub(crate) effects: Vec<Effect>,
    pub(crate) told: Vec<Result<Told, String>>,
    pub(crate) timers: NamedTimers,
    /// The oldest version of the module that can read the commands of the new timers.
    pub(crate) version: u32,
    pub(crate) declares_timers: bool,
    /// From forms 7 on, a random number, which becomes the agent's instance if it needs one.
    pub(crate) random: Option<u64>,
    pub(crate) ends: bool,
    pub(crate) erases: bool,
    /// Whether the handler has returned [`Context::commit`].
    pub(crate) is_committed: bool,
}

impl Actions {
    pub(crate) fn set_timer(
        &mut self,
        (name, is_declared): (&str, bool),
        times: &Times,
        command: VersionedCommand,
        now: LogTime,
    ) -> Result<(), HandlerError> {
        self.version = self.version.max(command.version);
        self.declares_timers |= is_declared || matches!(times, Times::Cron { .. });
        let (due, is_relative, period) = match *times {
            Times::After(delay) => (now.saturating_add(delay), true, None),
            Times::At(due) => (due, false, None),
            Times::Every(period) => (now.saturating_add(period), true, Some(period)),
            Times::EveryFrom(first, period) => (first, false, Some(period)),
            Times::Cron { ref expression, ref zone } => {
                let calendar = Calendar::new(expression, zone).map_err(HandlerError::Malformed)?;
                return self.timers.set_cron(name, &calendar, command, is_declared, now);
            }
        };
        let period = period.map_or(0, |period| period.as_millis().try_into().unwrap_or(u64::MAX).max(1));
        let salt = self.random.filter(|_| !is_declared && due <= now);
        let timer = StoredTimer { due, first: due, period, command, is_declared, salt, calendar: None };
        self.timers.update(name, timer, is_relative, now)
    }

    pub(crate) fn cancel_timer(&mut self, name: String) -> bool {
        let was_set = self.timers.cancel(&name).is_some();
        self.effects.push(Effect(Ok(EffectKind::Withdraw { timer: name })));
        was_set
    }

    pub(crate) fn forget(&mut self) {
        self.effects.push(Effect(Ok(EffectKind::Forget)));
    }

    /// Binds the callbacks to the agent's instance. Call this before the timers are stored.
    pub(crate) fn bind_callbacks(&mut self) {
        for Effect(kind) in &mut self.effects {
            if let Some((kind, random)) = kind.as_mut().ok().filter(|kind| kind.has_follow_ups()).zip(self.random) {
                *kind = std::mem::replace(kind, EffectKind::Forget).bound_to(Some(self.timers.instance(random)));
            }
        }
    }

    /// Moves the effects and the messages into an outcome.
    pub(crate) fn commit<S, R>(&mut self, state: S, reply: R) -> Outcome<S, R> {
        self.is_committed = true;
        self.bind_callbacks();
        self.effects.extend((self.erases && self.random.is_some()).then_some(Effect(Ok(EffectKind::Erased))));
        let outcome = match (self.erases, self.ends) {
            (true, _) => Outcome::erase(reply),
            (false, true) => Outcome::remove(reply),
            (false, false) => Outcome::set(state, reply),
        };
        Outcome { effects: std::mem::take(&mut self.effects), told: std::mem::take(&mut self.told), ..outcome }
    }
}

/// Checks the address of an agent that a method calls. The error omits the address, which may be from a hidden state.
pub fn target(quota: &str, module: &str, key: &str) -> Result<AgentId, HandlerError> {
    AgentId::of(quota, module, key).map_err(|mut error| {
        if let IdError::Name { given, .. } = &mut error {
            *given = "(hidden)".to_owned();
        }
        HandlerError::Malformed(format!("it calls an agent with an invalid address: {error}"))
    })
}

impl<'a, A: Agent> Context<'a, A> {
    /// The address of this agent.
    pub fn id(&self) -> &'a AgentId {
        self.id
    }

    /// The sender of the command or query. For a timer, this is the agent itself. Give [`Caller::Unknown`] no rights.
    pub fn caller(&self) -> &'a Caller {
        self.caller
    }

    /// The time on the cluster's clock. In [`TestAgents`](crate::testing::TestAgents), this is the simulated time.
    pub fn now(&self) -> LogTime {
        self.moment.log_time()
    }

    /// If a timer has called this method, returns a key for this run. It depends only on the agent's address, the
    /// timer's name, and the time for which the timer was set. So if a restore repeats the run, the key is the same.
    pub fn timer_key(&self) -> Option<String> {
        self.moment.timer_key()
    }

    /// Selects a timer by its name: `cx.timer("trial").after(time).end_trial()`. Setting a timer replaces an earlier one
    /// of the same name. But a repeating timer whose times are unchanged stays due when it was.
    pub fn timer(&mut self, name: impl Into<String>) -> Timer<'a, A> {
        Timer { name: name.into(), now: self.now(), is_declared: false, actions: self.actions, agent: PhantomData }
    }

    /// Returns the name and the due time of each timer, the earliest first. The method fails if it reads more than
    /// 10,000 of them.
    pub fn timers(&self) -> impl Iterator<Item = (String, LogTime)> {
        let after = |last: Option<&(String, LogTime)>| self.actions.borrow().timers.after(last).next();
        std::iter::successors(after(None), move |last| after(Some(last))).enumerate().map(|(read, timer)| {
            if read == MAX_READ_TIMERS {
                abort(failed(format!(
                    "the agent has more than {MAX_READ_TIMERS} timers, and one call may list only that many: use \
                     `cx.timers().take(n)`, or keep their number in the state"
                )));
            }
            timer
        })
    }

    /// Calls an agent of the same tenant: `cx.to::<Account>("bob").credit(5)`. The call runs once, after this method is
    /// committed. Calls to the same agent run in order. The call returns a [`Sent`], which can ask for an answer,
    /// or make the call [commit together](Sent::atomic) with this method.
    #[must_use = "call a method of the agent"]
    pub fn to<B: Methods>(&mut self, key: &str) -> B::Handle<ToAgent<'a, A>> {
        self.to_in::<B>(self.id.quota(), key)
    }

    /// Like [`Context::to`], for an agent of any tenant.
    #[must_use = "call a method of the agent"]
    pub fn to_in<B: Methods>(&mut self, quota: &str, key: &str) -> B::Handle<ToAgent<'a, A>> {
        let target = target(quota, B::MODULE, key).unwrap_or_else(|error| abort(error));
        B::handle(ToAgent { target, actions: self.actions, agent: PhantomData })
    }

    /// Delivers a payload to a [`Sink`](crate::Sink) at least once.
    pub fn deliver(&mut self, sink: &str, payload: impl Into<Vec<u8>>) {
        self.effect(Effect::deliver(sink, payload));
    }

    /// Adds any effect, such as a command to an agent without methods.
    pub fn effect(&mut self, effect: Effect) -> Sent<'a, A, std::convert::Infallible> {
        Sent::new(self.actions, effect)
    }

    /// Sends a message to all listeners of this agent; see [`Outcome::tell`].
    pub fn tell(&mut self, message: A::Message)
    where
        A: Tells,
    {
        self.actions.borrow_mut().told.push(listeners::write(&message));
    }

    /// Ends the agent when the method returns. Its state, collections and timers are deleted. Its calls and deliveries
    /// still happen, but their callbacks become dead letters.
    pub fn end(&mut self) {
        self.actions.borrow_mut().ends = true;
    }

    /// Like [`Context::end`], but also deletes the agent's history, messages and remembered replies. Its effects are
    /// still carried out, without their `then`. If the agent has dead letters, the command is refused.
    pub fn erase(&mut self) {
        self.actions.borrow_mut().erases = true;
    }

    /// Deletes the agent's history, kept messages and remembered replies when the method returns, including the entry
    /// and the reply of this command. The agent stays, with its state, its effects and the messages of this method.
    pub fn forget(&mut self) {
        self.actions.borrow_mut().forget();
    }

    /// Returns the outcome that stores the state, with its collections and the actions of this context.
    #[doc(hidden)]
    pub fn commit(&mut self, state: A, reply: A::Reply) -> Outcome<A, A::Reply> {
        self.actions.borrow_mut().commit(state, reply)
    }
}

/// A timer, as [`Context::timer`] returns it. Choose the time, and then call the `#[internal]` method to run.
///
/// A timer is never early, and usually less than two seconds late. If its method returns `Err`, the timer still counts
/// as fired. If the method panics, it is retried, and the node's health names the agent.
#[must_use = "call `after`, `at`, `every`, `cron` or `cancel`"]
pub struct Timer<'a, A> {
    name: String,
    now: LogTime,
    is_declared: bool,
    actions: &'a RefCell<Actions>,
    agent: PhantomData<fn() -> A>,
}

impl<'a, A: Methods> Timer<'a, A> {
    /// Makes this a timer whose runs may be skipped: `cx.timer("poll").declared().every(minute).poll()`. Use this if only
    /// the latest run matters, or if you set the timer at each start.
    ///
    /// - If the timer exists with the same times, it stays due when it was, and only gets the new call.
    ///   [`every`](Self::every) compares only the period. [`after`](Self::after) keeps any timer that fires once.
    /// - Otherwise, times in the past are left out. [`every_from`](Self::every_from) begins at its next time, and
    ///   [`at`](Self::at) with a past time leaves no timer.
    /// - While a [delivery](Context::deliver) of its last run is pending, a repeating timer skips its periods.
    /// - [`cancel`](Self::cancel) also drops the timer's pending deliveries. A running call of the sink may finish,
    ///   but its answer is dropped.
    pub fn declared(self) -> Self {
        Self { is_declared: true, ..self }
    }

    /// Returns when the timer is due next, or `None` if it is not set.
    pub fn due(&self) -> Option<LogTime> {
        self.actions.borrow().timers.get(&self.name).map(|timer| timer.due)
    }

    /// Returns the period, if the timer is set with [`every`](Self::every) or [`every_from`](Self::every_from).
    pub fn period(&self) -> Option<Duration> {
        let period = self.actions.borrow().timers.get(&self.name)?.period;
        (period > 0).then(|| Duration::from_millis(period))
    }

    /// Fires once, after a delay.
    #[must_use = "call the method that the timer should run"]
    pub fn after(self, delay: Duration) -> A::Internal<ToTimer<'a, A>> {
        A::internal(ToTimer { times: Times::After(delay), timer: self })
    }

    /// Fires once, at a `LogTime`, a `SystemTime`, or a time of a crate such as chrono. A past time fires soon.
    #[must_use = "call the method that the timer should run"]
    pub fn at(self, time: impl Into<SystemTime>) -> A::Internal<ToTimer<'a, A>> {
        A::internal(ToTimer { times: Times::At(log_time(time.into())), timer: self })
    }

    /// Fires after each period, until it is cancelled. If it has missed several periods, it fires once. If it is set
    /// with this period already, it stays due when it was, and only gets the new call. To restart it, cancel it first.
    #[must_use = "call the method that the timer should run"]
    pub fn every(self, period: Duration) -> A::Internal<ToTimer<'a, A>> {
        A::internal(ToTimer { times: Times::Every(period), timer: self })
    }

    /// Like [`Timer::every`], but fires for the first time at `first`.
    #[must_use = "call the method that the timer should run"]
    pub fn every_from(self, first: impl Into<SystemTime>, period: Duration) -> A::Internal<ToTimer<'a, A>> {
        A::internal(ToTimer { times: Times::EveryFrom(log_time(first.into()), period), timer: self })
    }

    /// Fires whenever the local time matches a cron expression, until it is cancelled:
    /// `cx.timer("report").cron("30 2 * * MON-FRI", "Europe/Berlin").report()`. The five fields are minute, hour, day,
    /// month and weekday. The zone is `"UTC"` or an IANA name.
    ///
    /// - A fixed time of day fires once, even if a change of summer time repeats or omits it.
    /// - If the timer has missed several times, it fires once.
    /// - Setting it again neither repeats nor drops a run that is due.
    ///
    /// The command is refused if the zone is unknown, or if the expression is invalid or never matches.
    #[must_use = "call the method that the timer should run"]
    pub fn cron(self, expression: &str, zone: &str) -> A::Internal<ToTimer<'a, A>> {
        let times = Times::Cron { expression: expression.to_owned(), zone: zone.to_owned() };
        A::internal(ToTimer { times, timer: self })
    }

    /// Cancels the timer, and returns whether it was set. The pending deliveries of its earlier runs are dropped only if
    /// it was [declared](Timer::declared).
    pub fn cancel(self) -> bool {
        self.actions.borrow_mut().cancel_timer(self.name)
    }
}

/// The destination that stores a call in a timer.
pub struct ToTimer<'a, A> {
    timer: Timer<'a, A>,
    times: Times,
}

/// The times at which a timer fires.
#[allow(missing_docs, reason = "each variant stands for the method of `Timer` with its name")]
pub enum Times {
    After(Duration),
    At(LogTime),
    Every(Duration),
    EveryFrom(LogTime, Duration),
    Cron { expression: String, zone: String },
}

impl<A: Agent> TakesCommands<A> for ToTimer<'_, A> {
    type Output<R: 'static, T: 'static, E: 'static, F> = ();

    fn take<R: 'static, T: 'static, E: 'static, F>(&self, command: A::Command, _: fn(A::Reply) -> Option<R>) {
        let (command, mut actions) = (encoded::<A>(&command), self.timer.actions.borrow_mut());
        let Timer { ref name, now, is_declared, .. } = self.timer;
        let stored = actions.set_timer((name.as_str(), is_declared), &self.times, command, now);
        stored.unwrap_or_else(|error| abort(error));
    }
}

/// The destination that turns a call into an effect of the agent `A`.
pub struct ToAgent<'a, A> {
    target: AgentId,
    actions: &'a RefCell<Actions>,
    agent: PhantomData<fn() -> A>,
}

impl<'a, A, B: Agent> TakesCommands<B> for ToAgent<'a, A> {
    type Output<R: 'static, T: 'static, E: 'static, F> = Sent<'a, A, T, E>;

    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: B::Command,
        _: fn(B::Reply) -> Option<R>,
    ) -> Sent<'a, A, T, E> {
        Sent::new(self.actions, Effect(Ok(EffectKind::to(&self.target, encoded::<B>(&command)))))
    }
}

impl<A, B: Agent> TakesQueries<B> for ToAgent<'_, A> {
    type Output<R: 'static> = ();

    fn take<R: 'static>(&self, _: B::Query, _: fn(B::Answer) -> Option<R>) {}
}

/// A call from the agent `A` to another agent, whose method returns `T` or `Result<T, E>`.
pub struct Sent<'a, A, T, E = AnyError> {
    actions: &'a RefCell<Actions>,
    index: usize,
    types: PhantomData<fn(A, T) -> E>,
}

impl<'a, A, T, E> Sent<'a, A, T, E> {
    pub(super) fn new(actions: &'a RefCell<Actions>, effect: Effect) -> Self {
        let effects = &mut actions.borrow_mut().effects;
        effects.push(effect);
        Self { actions, index: effects.len() - 1, types: PhantomData }
    }

    /// Makes this method and the call commit together, or not at all: `cx.to::<Wallet>(user).debit(total).atomic()`.
    ///
    /// The call runs after this method has returned, and may make atomic calls itself. If any of them fails, no agent
    /// changes, and this method's caller gets the first failure. A refusal with this method's error type becomes its
    /// `Err`. Any other failure is [`AgentError::CallRefused`](crate::AgentError::CallRefused).
    ///
    /// `then` runs after the commit. The call cannot have `or_else`, and cannot reach another tenant. A transaction has
    /// at most 128 calls. **Call the busiest agent last**, because the others may be locked for a few milliseconds.
    pub fn atomic(self) -> Self {
        self.actions.borrow_mut().effects[self.index].make_atomic();
        self
    }

    /// Limits the call to an agent that exists, so that it cannot bring back an erased one; see [`Effect::if_exists`].
    /// If the agent is missing, `or_else` runs. Without `or_else`, the call is dropped, and leaves no dead letter.
    pub fn if_exists(self) -> Self {
        self.actions.borrow_mut().effects[self.index].require_target();
        self
    }
}

impl<A: Methods, T, E> Sent<'_, A, T, E> {
    /// If the call succeeds, runs an internal method of this agent once: `.then(|me| me.paid(order))`. If that method
    /// has an argument with `#[reply]`, leave it out here. It gets the target's reply.
    pub fn then(self, call: impl FnOnce(A::Continuations) -> Continuation<A, T>) -> Self {
        let command = encoded::<A>(&call(A::Continuations::default()).0);
        self.link(|follow_ups| follow_ups.then = Some(command))
    }

    /// If the target refuses the call, panics or does not exist, runs an internal method of this agent once:
    /// `.or_else(|me| me.refund(cents))`. Without `or_else`, such a call becomes a dead letter.
    ///
    /// If that method has an argument with `#[reason]`, leave it out here. It gets a [`Failure`](crate::Failure),
    /// which must have the error type of the called method.
    ///
    /// A call that never reaches its target, or whose outcome is unknown, always becomes a dead letter.
    pub fn or_else<F: ReasonFor<E>>(self, call: impl FnOnce(A::Internal<OrElse>) -> Fallback<A, F>) -> Self {
        let command = encoded::<A>(&call(A::internal(OrElse)).0);
        self.link(|follow_ups| follow_ups.or_else = Some(command))
    }

    fn link(self, change: impl FnOnce(&mut FollowUps)) -> Self {
        if let Effect(Ok(kind)) = &mut self.actions.borrow_mut().effects[self.index] {
            let is_delivery =
                || abort(failed("a delivery cannot have `or_else`: let the sink answer the agent instead"));
            change(kind.follow_ups_mut().unwrap_or_else(is_delivery));
        }
        self
    }
}

fn encoded<A: Agent>(command: &A::Command) -> VersionedCommand {
    let (version, bytes) = write_oldest_command::<A>(command).unwrap_or_else(|error| abort(error));
    VersionedCommand { version, bytes }
}

fn log_time(time: SystemTime) -> LogTime {
    LogTime::default().saturating_add(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}
