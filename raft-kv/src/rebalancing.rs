//! Splits, merges, creates and deletes shards. The `keyspaces` group decides on these changes. It is the Raft group
//! that stores the list of keyspaces and their shards.
//!
//! | | |
//! |---|---|
//! | `load_reporter` | on every node: reports to the `keyspaces` group which shards to split or merge |
//! | `executor` | on the node that leads the `keyspaces` group: keeps a `driver` running |
//! | `driver`, `move_executor` | run the steps of a split or merge; another node can safely repeat a step |
//! | `group_ops` | the driver's interface to groups; tests use it to stop the driver between any two steps |
//!
//! This module only carries out decisions. The code in `keyspaces/` decides which step comes next, and
//! `shard/moves/ownership.rs` defines how a shard hands keys to another shard.

pub(crate) mod executor;
pub(crate) mod driver;
pub(crate) mod load_reporter;
pub(crate) mod move_executor;
pub(crate) mod group_ops;
