//! A test program that simulates a code change between two starts of a node. It runs the old code by default, and the
//! corrected code if the environment variable `CORRECTED` is set. With `CORRECTED=carelessly`, it runs new code that is
//! incompatible with the old data.
//!
//! With the variable `ACCOUNTS`, it runs accounts and the built-in modules instead. The value `faulty` adds a bug, and
//! `hidden` hides the accounts' states.

use std::process::ExitCode;

use dist_agent::Node;

/// Declares one revision of the agents `Sum` and `Points`. If `$panics` is true, `Sum` panics when it adds 13. `Points`
/// has the version `$version`, and earns `$points` points per tick.
macro_rules! revision {
    ($name:ident, panics: $panics:literal, version: $version:literal, points: $points:literal) => {
        mod $name {
            use dist_agent::errors::UpgradeError;
            use dist_agent::wire::{decode, encode};
            use dist_agent::{Agent, AgentId, OnTick, Outcome, messages};

            messages! {
                pub struct Sum { sum: u64, ballast: String }
                pub enum SumCommand { Add(u64), Ballast(String) }
                pub struct Points { points: u64, beats: u64 }
                pub enum PointsCommand { Begin, Stop }
            }

            impl Agent for Sum {
                const MODULE: &'static str = "sum";
                type Command = SumCommand;
                type Reply = u64;
                type Query = ();
                type Answer = u64;

                fn handle_command(_: &AgentId, state: Option<&Self>, command: SumCommand) -> Outcome<Self, u64> {
                    let mut next = state.cloned().unwrap_or(Self { sum: 0, ballast: String::new() });
                    match command {
                        SumCommand::Add(more) => {
                            assert!(!$panics || more != 13, "13 is a bug");
                            next.sum += more;
                        }
                        SumCommand::Ballast(text) => next.ballast = text,
                    }
                    let sum = next.sum;
                    Outcome::set(next, sum)
                }

                fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
                    self.sum
                }
            }

            impl Agent for Points {
                const MODULE: &'static str = "points";
                const VERSION: u32 = $version;
                type Command = PointsCommand;
                type Reply = ();
                type Query = ();
                type Answer = Points;

                fn handle_command(_: &AgentId, state: Option<&Self>, command: PointsCommand) -> Outcome<Self, ()> {
                    let next = state.cloned().unwrap_or(Self { points: 0, beats: 0 });
                    Outcome::set(next, ()).on_tick(match command {
                        PointsCommand::Begin => OnTick::Timeout { ticks: 1 },
                        PointsCommand::Stop => OnTick::None,
                    })
                }

                fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
                    let next = Self { points: self.points + $points, beats: self.beats + 1 };
                    Outcome::set(next, ()).on_tick(OnTick::Timeout { ticks: 1 })
                }

                fn handle_query(&self, _: &AgentId, (): ()) -> Points {
                    self.clone()
                }

                fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
                    Ok(decode(bytes)?)
                }

                fn downgrade(&self, _: u32) -> Option<Vec<u8>> {
                    encode(self).ok().map(|bytes| bytes.to_vec())
                }

                fn upgrade_command(_: u32, bytes: &[u8]) -> Result<PointsCommand, UpgradeError> {
                    Ok(decode(bytes)?)
                }

                fn downgrade_command(_: u32, command: &PointsCommand) -> Option<Vec<u8>> {
                    encode(command).ok().map(|bytes| bytes.to_vec())
                }
            }
        }
    };
}

revision!(first, panics: true, version: 1, points: 1);
revision!(corrected, panics: false, version: 2, points: 10);

/// A faulty revision of `Sum`: the state has a new field, but the version was not raised.
mod careless {
    use dist_agent::{Agent, AgentId, Outcome, messages};

    use super::corrected::SumCommand;

    messages! {
        pub struct Sum { sum: u64, ballast: String, commands: u64 }
    }

    impl Agent for Sum {
        const MODULE: &'static str = "sum";
        type Command = SumCommand;
        type Reply = u64;
        type Query = ();
        type Answer = u64;

        fn handle_command(_: &AgentId, state: Option<&Self>, command: SumCommand) -> Outcome<Self, u64> {
            let mut next = state.cloned().unwrap_or(Self { sum: 0, ballast: String::new(), commands: 0 });
            match command {
                SumCommand::Add(more) => next.sum += more,
                SumCommand::Ballast(text) => next.ballast = text,
            }
            next.commands += 1;
            let sum = next.sum;
            Outcome::set(next, sum)
        }

        fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
            self.sum
        }
    }
}

#[dist_agent::agent("account")]
mod account {
    use std::time::Duration;

    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Account {
        cents: i64,
        bookings: List<i64>,
    }

    impl Account {
        pub fn deposit(&mut self, cents: i64) -> i64 {
            self.bookings.push(cents);
            self.cents += cents;
            self.cents
        }

        pub fn add_interest(&mut self) -> i64 {
            let is_faulty = std::env::var("ACCOUNTS").is_ok_and(|code| code == "faulty");
            self.deposit(if is_faulty { -1 - self.cents } else { self.cents / 100 })
        }

        pub fn pay(&mut self, cx: &mut Context<Self>, to: String, cents: i64) -> i64 {
            cx.to::<Account>(&to).deposit(cents);
            self.deposit(-cents)
        }

        /// Sets a timer that deposits a cent.
        pub fn promise(&mut self, cx: &mut Context<Self>, name: String) {
            cx.timer(name).after(Duration::from_millis(1)).keep_promise();
        }

        #[internal]
        pub fn keep_promise(&mut self) {
            self.deposit(1);
        }

        pub fn mail(&mut self, cx: &mut Context<Self>) {
            cx.deliver("mail", "your balance");
        }

        /// Overwrites bookings, and adds those that are missing.
        pub fn rebook(&mut self, from: u64, count: u64, cents: i64) {
            for number in from..from + count {
                self.cents = match self.bookings.update(number, |booked| std::mem::replace(booked, cents)) {
                    Some(former) => self.cents - former + cents,
                    None => self.deposit(cents),
                };
            }
        }

        pub fn refuse(&mut self) -> Result<(), i64> {
            Err(self.cents)
        }

        pub fn balance(&self) -> i64 {
            self.cents
        }
    }
}

pub fn main() -> ExitCode {
    if let Some(code) = std::env::var_os("ACCOUNTS") {
        let node = Node::builder().built_in_modules().agent::<account::Account>();
        return if code == "hidden" { node.main() } else { node.show_state::<account::Account>().main() };
    }
    match std::env::var_os("CORRECTED") {
        None => {
            use first::{Points, Sum};
            Node::builder().agent::<Sum>().agent::<Points>().show_state::<Sum>().show_state::<Points>().main()
        }
        // This revision also omits the module `Points`.
        Some(how) if how == "carelessly" => Node::builder().agent::<careless::Sum>().main(),
        Some(_) => {
            use corrected::{Points, Sum};
            Node::builder().agent::<Sum>().agent::<Points>().show_state::<Sum>().show_state::<Points>().main()
        }
    }
}
