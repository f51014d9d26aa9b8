//! The traits behind [`agent`](macro@crate::agent). The macro turns an agent's methods into enums of commands and
//! queries, and generates one *handle* with the same methods. A handle wraps a *destination*, which decides what a call
//! does: an `AgentHandle` sends it, a timer stores it, and a `TestAgent` runs it.

#[cfg(feature = "node")]
pub(crate) mod app_calls;
pub mod context;
#[cfg(feature = "node")]
pub mod description;
pub mod index_value;

use std::marker::PhantomData;

use self::context::Context;
use crate::agent::Agent;
use crate::agent::effects::SinkAnswer;

/// An agent that is declared with [`agent`](macro@crate::agent).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not the struct of a `#[dist_agent::agent]` module",
    note = "for a type with its own `impl Agent`, use `agents.agent::<{Self}>(..)`, or `cx.effect(Effect::command(..))`"
)]
pub trait Methods: Agent {
    /// The handle that passes calls to the destination `D`.
    type Handle<D>;

    /// Like [`Self::Handle`], with only the internal commands. Clients could otherwise fake a timer or a callback.
    type Internal<D>;

    /// The internal commands, without their `#[reply]` arguments.
    type Continuations: Default;

    /// Wraps a destination.
    fn handle<D>(destination: D) -> Self::Handle<D>;

    /// Wraps a destination for internal commands.
    fn internal<D>(destination: D) -> Self::Internal<D>;
}

/// Converts an agent whose code has changed in a way that no attribute can express. Implement it together with
/// `#[agent("name", version = N)]`, where `N` is one above the last version of the former code.
///
/// Prefer `#[since]`, `#[was]`, `#[changed]` and `#[removed]`. With `Upgrade`, the new program's commands are refused
/// until the upgrade has ended, even those of unchanged methods.
///
/// The former code stays in your program. It serves requests of older programs until an agent's first new command,
/// which converts the state.
#[diagnostic::on_unimplemented(
    message = "`version = N` needs the former code: write `impl dist_agent::Upgrade for {Self}`",
    note = "to remove or retype something, omit `version`, and write `#[removed(N)]` or `#[changed(N, from = OLD)]`",
    note = "if you have deleted attributes or former code after `ctl convert`, write `oldest = N` instead"
)]
pub trait Upgrade: Agent {
    /// The agent as it was before. Do not register it.
    type Former: Agent;

    /// Converts a state. Queries call this, too, until a command has stored the result.
    ///
    /// To keep a collection, move it to the field with the same name and the same `#[was]`, if needed with
    /// [`List::retyped`](crate::List::retyped). All other collections of the former agent are deleted.
    fn state(former: Self::Former) -> Self;

    /// Converts a command for an agent that is already converted, such as an effect that was still waiting.
    ///
    /// The commands of an agent with methods have a hidden variant. End a `match` on them with
    /// `former::RoomCommand::__None => RoomCommand::__None`, because a wildcard would hide forgotten methods.
    fn command(former: <Self::Former as Agent>::Command) -> Self::Command;

    /// Runs once, before the command that stores the converted state. The conversion cancels a timer that was set with
    /// [`OnTick`](crate::OnTick), so set its replacement here. Named timers stay.
    fn converted(&mut self, cx: &mut Context<'_, Self>);
}

/// A destination for commands.
#[diagnostic::on_unimplemented(message = "only a query can be called here: call a method with `&self`")]
pub trait TakesCommands<A: Agent> {
    /// The result of a call. The method returns `R`, which is `T` or `Result<T, E>`. Its `#[reason]` has the type `F`.
    type Output<R: 'static, T: 'static, E: 'static, F>;

    /// Takes a command. `read` extracts the method's result from the reply.
    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        read: fn(A::Reply) -> Option<R>,
    ) -> Self::Output<R, T, E, F>;
}

/// A destination for queries.
pub trait TakesQueries<A: Agent> {
    /// The result of a call whose method returns `R`.
    type Output<R: 'static>;

    /// Takes a query. `read` extracts the method's result from the answer.
    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> Self::Output<R>;
}

/// A destination that can really answer a query. Others implement only [`TakesQueries`], because the compiler would
/// otherwise not print this message.
#[diagnostic::on_unimplemented(
    message = "an agent cannot wait for a query: call a method with `&mut self`, and get its reply with `.then(..)`",
    label = "this method has `&self`"
)]
pub trait Answers {}

/// No type has this trait. In [`Methods::Internal`], all other methods require it, so that the compiler prints this.
#[diagnostic::on_unimplemented(
    message = "a timer or callback runs only an internal command: add `pub` and `#[internal]` to this method",
    label = "this must be an internal method with `&mut self`",
    note = "if clients call the method, too, leave it as it is, and add an internal method that calls it"
)]
pub trait IsInternal {}

/// The destination that returns the command.
#[derive(Debug)]
pub struct Unsent;

impl<A: Agent> TakesCommands<A> for Unsent {
    type Output<R: 'static, T: 'static, E: 'static, F> = A::Command;

    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        _: fn(A::Reply) -> Option<R>,
    ) -> A::Command {
        command
    }
}

/// A command that is still missing its `#[reply]` argument, of the type `T`.
pub struct Continuation<A: Agent, T>(pub A::Command, pub PhantomData<T>);

/// The destination that returns the command of an `or_else`.
#[derive(Debug)]
pub struct OrElse;

impl<A: Agent> TakesCommands<A> for OrElse {
    type Output<R: 'static, T: 'static, E: 'static, F> = Fallback<A, F>;

    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        _: fn(A::Reply) -> Option<R>,
    ) -> Fallback<A, F> {
        Fallback(command, PhantomData)
    }
}

/// A command that is still missing its `#[reason]` argument, of the type `F`.
pub struct Fallback<A: Agent, F>(A::Command, PhantomData<F>);

impl<A> Context<'_, A> {
    /// Whether a built-in module must keep the rules of the release that has logged the command.
    #[doc(hidden)]
    pub fn is_replay(&self) -> bool {
        self.moment.is_replay
    }
}

impl SinkAnswer {
    /// Like [`SinkAnswer::command`], for an agent with methods: `SinkAnswer::call::<Chat>(|chat| chat.answered(text))`.
    /// The method must be `#[internal]`.
    pub fn call<A: Methods>(call: impl FnOnce(A::Internal<Unsent>) -> A::Command) -> Self {
        Self::command::<A>(&call(A::internal(Unsent)))
    }
}
