//! The data on disk: the log that all groups of a node share (`wal`), the groups' snapshots (`snapshot`) and
//! their rows (`tables`), and the identity of the node (`node_file`). `store` owns the data directory and combines
//! these parts. `inspection` reads the directory of a stopped node.
//!
//! This module defines the file formats, and reads and writes the files. `raft/` decides what is stored. All access to
//! files goes through `disk.rs` or `engine.rs`, so that a simulation can inject disk failures.

pub(crate) mod inspection;
pub(crate) mod store;
pub(crate) mod snapshot;
pub(crate) mod tables;
pub(crate) mod engine;
pub(crate) mod node_file;
pub(crate) mod wal;
mod correction;
