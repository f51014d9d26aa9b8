//! The macros that turn the table into types and programs.

use futures_util::future::LocalBoxFuture;

pub struct Row {
    pub name: &'static str,
    /// The text that a refusal must contain.
    pub member: &'static str,
    /// The right value, as `Debug` shows it.
    pub value: &'static str,
    /// Sends the old value to a mailbox for the unmarked type.
    pub send_unmarked: fn() -> LocalBoxFuture<'static, Result<String, String>>,
}

/// Declares `ROWS`, `old_state`, the programs `plain` and `marked`, and a module with the three types of each row.
macro_rules! rows {
    ($(
        $name:ident: $kind:tt $old:tt = $written:expr, $unmarked:tt => $member:literal, $marked:tt => $value:literal;
    )*) => {
        $(#[allow(unused_imports, reason = "only some rows use shared types")]
        pub mod $name {
            pub mod old {
                use super::super::{*, old_types::*};
                rafted_value::messages! { pub $kind Item $old }
                $crate::changed_types::programs::request!(Item);

                pub fn value() -> Item {
                    $written
                }
            }
            pub mod unmarked {
                use super::super::{*, unmarked_types::*};
                rafted_value::messages! { pub $kind Item $unmarked }
                $crate::changed_types::programs::request!(Item);
            }
            pub mod marked {
                use super::super::{*, marked_types::*};
                rafted_value::messages! { pub $kind Item $marked }
            }
        })*

        pub const ROWS: &[Row] = &[$(Row {
            name: stringify!($name),
            member: $member,
            value: $value,
            send_unmarked: || Box::pin(async {
                send::<_, $name::unmarked::Item>($name::old::value()).await.map(|item| format!("{item:?}"))
            }),
        }),*];

        pub fn old_state() -> plain::State {
            let all = plain::All { $($name: Selectable($name::old::value(), std::marker::PhantomData)),* };
            plain::State { copies: vec![all] }
        }

        program!(plain { $($name: Selectable<$name::old::Item, $name::unmarked::Item>),* });
        program!(marked { $($name: $name::marked::Item),* } versions);
    };
}

/// Declares a state for all layers. A command appends another state, and a query returns the whole state.
macro_rules! program {
    ($program:ident { $($name:ident: $item:ty),* } $($versions:ident)?) => {
        pub mod $program {
            use super::*;

            rafted_value::messages! {
                pub struct All { $(pub $name: $item),* }
                #[derive(Default)]
                pub struct State { pub copies: Vec<All> }
            }

            impl All {
                pub fn texts(&self) -> Vec<String> {
                    vec![$(format!("{:?}", self.$name)),*]
                }
            }

            fn joined(state: Option<&State>, added: State) -> State {
                State { copies: [state.cloned().unwrap_or_default().copies, added.copies].concat() }
            }

            $crate::changed_types::programs::request!(State $($versions)?);

            impl rafted_value::Value for State {
                $(rafted_value::$versions!();)?
                type Command = State;
                type Reply = ();
                type Query = ();
                type Answer = State;

                fn command(&mut self, added: State) {
                    self.copies.extend(added.copies);
                }

                fn query(&self, (): ()) -> State {
                    self.clone()
                }
            }

            impl raft_kv::KeyedValue for State {
                $(raft_kv::$versions!();)?
                const NAME: &'static str = NAME;
                type Command = State;
                type Reply = ();
                type Query = ();
                type Answer = State;

                fn command(state: Option<&Self>, _: &str, added: State) -> raft_kv::Outcome<Self, ()> {
                    raft_kv::Outcome::set(joined(state, added), ())
                }

                fn query(&self, _: &str, (): ()) -> State {
                    self.clone()
                }
            }

            impl dist_agent::Agent for State {
                dist_agent::versions!();
                const MODULE: &'static str = NAME;
                type Command = State;
                type Reply = ();
                type Query = ();
                type Answer = State;

                fn handle_command(_: &AgentId, state: Option<&Self>, added: State) -> dist_agent::Outcome<Self, ()> {
                    dist_agent::Outcome::set(joined(state, added), ())
                }

                fn handle_query(&self, _: &AgentId, (): ()) -> State {
                    self.clone()
                }
            }
        }
    };
}

macro_rules! request {
    ($message:ident $($versions:ident)?) => {
        impl batched_comm::Message for $message {
            $(batched_comm::$versions!();)?
            const TYPE: u32 = 1;
        }

        impl batched_comm::Request for $message {
            type Reply = ();
        }
    };
}

pub(super) use {program, request, rows};
