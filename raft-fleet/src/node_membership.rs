//! The tasks that join a node to its cluster, keep the node registered, and handle its departure.
//!
//! The decision logic for these tasks is in other files, which do no I/O: `bootstrap.rs` for a node's first start,
//! `cluster/nodes.rs` for the cluster's record of its nodes, and `upgrade.rs` for upgrades. The membership of
//! individual groups is handled in `groups/`.

pub(crate) mod upgrade_release;
pub(crate) mod monitor;
pub(crate) mod drain;
pub(crate) mod registration;
pub(crate) mod state_sync;
pub(crate) mod join;
pub(crate) mod copied_directory;
pub(crate) mod contacts;
mod older_nodes;
pub(crate) mod waiting;
