//! Carries out the decisions of the cluster group, the Raft group that stores which nodes and groups exist. This module
//! creates groups (`creation`), moves their replicas to the assigned nodes (`reconciler`), and deletes replicas that
//! are no longer needed (`replica_gc`). It also gets damaged replicas replaced (`damage`).
//!
//! `cluster/` assigns nodes to each group. `replicas.rs` holds the replicas of this node, and `routing/` finds the
//! replicas on other nodes.

pub(crate) mod reconciler;
pub(crate) mod creation;
pub(crate) mod imports;
pub(crate) mod damage;
pub(crate) mod replica_gc;
pub(crate) mod membership_plan;
pub(crate) mod timing;
