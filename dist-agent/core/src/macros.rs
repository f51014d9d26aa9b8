//! The macros that declare the types and versions of an agent.

/// Declares the types of an agent: its state, commands, replies, queries and answers.
///
/// The macro derives the traits that [`Wire`](crate::Wire) needs, and `Debug`, `Clone` and `PartialEq`. With the
/// feature `node`, it also derives serde's traits, with variants and fields in `snake_case`, so that the node reads and
/// writes the types as JSON: `Add(3)` is `{"add":3}`, `Get` is `"get"`. You need neither rkyv nor serde in your
/// `Cargo.toml`.
///
/// Mark later changes with `#[since]`, `#[was]`, `#[changed]` and `#[removed]`: see [`versions!`](crate::versions!).
#[cfg(not(feature = "node"))]
#[macro_export]
macro_rules! messages {
    ($($items:tt)*) => { $crate::dist_agent_macros::messages! { ($crate) plain, $($items)* } };
}

/// Declares the types of an agent: its state, commands, replies, queries and answers.
///
/// The macro derives the traits that [`Wire`](crate::Wire) needs, and `Debug`, `Clone` and `PartialEq`. With the
/// feature `node`, it also derives serde's traits, with variants and fields in `snake_case`, so that the node reads and
/// writes the types as JSON: `Add(3)` is `{"add":3}`, `Get` is `"get"`. You need neither rkyv nor serde in your
/// `Cargo.toml`.
///
/// Mark later changes with `#[since]`, `#[was]`, `#[changed]` and `#[removed]`: see [`versions!`](crate::versions!).
#[cfg(feature = "node")]
#[macro_export]
macro_rules! messages {
    ($($items:tt)*) => { $crate::dist_agent_macros::messages! { ($crate) json, $($items)* } };
}

/// Defines the versions of an agent. Write it in the `impl Agent`.
///
/// ```
/// use dist_agent::{Agent, AgentId, Outcome, messages, versions};
///
/// messages! {
///     pub struct Ticket { title: String, #[since(2)] priority: u8, #[since(3, default = 5)] stars: u8 }
///     pub enum TicketCommand { Open { title: String }, #[since(2)] Escalate }
/// }
///
/// impl Agent for Ticket {
///     versions!();
///     const MODULE: &'static str = "ticket";
///     type Command = TicketCommand;
/// #   type Reply = ();
/// #   type Query = ();
/// #   type Answer = ();
/// #   fn handle_command(_: &AgentId, _: Option<&Self>, _: TicketCommand) -> Outcome<Self, ()> { Outcome::keep(()) }
/// #   fn handle_query(&self, _: &AgentId, (): ()) {}
///     // …
/// }
/// assert_eq!(Ticket::VERSION, 3);
/// ```
///
/// The highest number in a `#[since]`, `#[changed]` or `#[removed]` of the agent's types or their `messages!` blocks
/// is the agent's version. With `versions!`, the agent can read states, commands, replies, queries and answers of all
/// earlier versions. It can also write these values in an earlier version, provided that no information is lost.
/// Writing earlier versions is needed while some nodes still run an older program.
///
/// A value of an earlier version lacks the newer fields. When the agent reads such a value, each missing field gets its
/// default: 5 for `stars` above. If the `since` attribute sets no `default`, the default of the field's type is used.
/// The default must evaluate to the same value every time, so it must not depend on the clock or on random numbers.
///
/// `versions!(4..);` converts automatically only between version 4 and later versions. For earlier versions, dist-agent
/// calls [`Agent::upgrade`](crate::Agent::upgrade) and the related methods, which you write by hand. Use this syntax
/// after a change that no attribute can express, or to delete attributes after `ctl convert`. Use it also if an agent
/// had handwritten conversions up to version 3, and uses `versions!` from version 4 on.
///
/// The handwritten methods do not convert replies, queries or answers. During the upgrade to version 4, these pass
/// between an upgraded node and an older node only if their types are unchanged.
#[macro_export]
macro_rules! versions {
    () => {
        $crate::versions!(1..);
    };
    ($first:literal ..) => {
        const VERSION: u32 = $crate::versions::newest::<Self>($first);
        const QUERY_VERSION: u32 = $crate::versions::newest::<Self>($first);

        fn versions() -> ::core::option::Option<$crate::versions::Versions<Self>> {
            ::core::option::Option::Some($crate::versions::Versions::since($first))
        }
    };
}
