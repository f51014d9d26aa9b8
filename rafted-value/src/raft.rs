//! The parts that openraft needs from its user: a log, a state machine and a network. Each of them has its own file.
//!
//! This folder also makes two decisions that openraft leaves to its user: when to take a snapshot, and how to change
//! the membership safely. The code that calls openraft, for example for commands and reads, is in `replica/`. The
//! aliases of openraft's types are in `raft_types.rs`.

pub(crate) mod membership_change;
pub(crate) mod network;
pub(crate) mod state_machine;
pub(crate) mod log_storage;
pub(crate) mod snapshot_schedule;
