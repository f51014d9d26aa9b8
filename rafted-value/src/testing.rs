//! Tests of whole groups. `simulation` runs several nodes in virtual time, `single_replica` tests a replica without
//! other members, `thread_races` runs the concurrent parts of a replica on real threads, `command_costs` counts the
//! cost of a command, `many_groups` tests how the groups of a node take turns, and `tables` tests tables in files.
//!
//! Unit tests are at the end of the file that they test. `value_harness` and `decider_harness` are also compiled
//! without `cfg(test)`, because other crates use them to test their values and deciders. A *decider* is code that runs
//! on the leader before a command is written to the log. `determinism` and `replays` are for the tests of users.
//! Everything else in this module is compiled only for tests.

#[cfg(test)]
mod command_costs;
#[cfg(test)]
mod many_groups;
#[cfg(test)]
mod tables;
#[cfg(test)]
mod thread_races;
#[cfg(test)]
pub(crate) mod simulation;
#[cfg(test)]
pub(crate) mod single_replica;
pub(crate) mod replays;
pub(crate) mod determinism;
pub(crate) mod value_harness;
pub(crate) mod decider_harness;

/// The common part of `impl Value` for test values that have no commands and no queries. Such values are enough for
/// tests that only store or send a value.
#[cfg(test)]
macro_rules! no_requests {
    () => {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();
        fn command(&mut self, (): ()) {}
        fn query(&self, (): ()) {}
    };
}

#[cfg(test)]
pub(crate) use no_requests;
