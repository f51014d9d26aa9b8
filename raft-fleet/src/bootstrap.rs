//! A pure state machine that creates a new cluster, or lets a node join an existing one. It must never create two
//! clusters. Therefore the configuration names the one node that may create the cluster, the initiator. The choice of
//! the initiator never depends on which nodes happen to be reachable.
//!
//! The configuration also sets `expect`, the number of nodes with which the cluster starts (its *first members*). The
//! initiator collects promises until it has `expect` of them, including its own. A promise is a node's agreement to be
//! a first member of this cluster, and of no other. In the diagram, "a cluster answers" means that another node reports
//! that it is a member of a cluster.
//!
//! ```text
//!              Begin                 promises == expect            initialized
//! Fresh --initiator--> Collecting ------------------> Decided ----------------> Member
//!   |  \                   |  no other promise yet, and a cluster answers          ^  ^
//!   |   \                  +-------------------------------------------------------+  |
//!   |    +--asked by the initiator--> Promised --its cluster answers------------------+
//!   |                                 (bound to that cluster until the directory is wiped)
//!   +--a cluster answers--------------------------------------------------------------+
//! ```
//!
//! A node stores and syncs each state before it reports the state to another node. Three rules prevent a second
//! cluster. First, the initiator reaches `Decided` only with the promises of `expect - 1` other nodes. Second, a
//! promise is bound to one cluster id. Third, a node that is `Decided` or `Promised` never switches to another cluster
//! id. A `Collecting` node may still switch, but only while it has no promise except its own.

use std::collections::BTreeMap;

use rafted_value::messages;

use crate::cluster::FirstMember;

messages! {
    /// The bootstrap state of a node, as stored in the data directory.
    #[derive(Default, Eq)]
    pub(crate) enum Bootstrap {
        /// The node has promised nothing and belongs to no cluster.
        #[default]
        Fresh,
        /// The node is the initiator. It has collected these promises, including its own. A promise is the agreement of
        /// a fresh node to be a first member of this cluster, and of no other. Before a node promises, it stores and
        /// syncs its replica of the *cluster group*, the Raft group that stores the cluster's state.
        Collecting { cluster: ClusterKey, promises: BTreeMap<String, FirstMember> },
        /// The node is the initiator, and has decided on these first members, which never change.
        Decided { cluster: ClusterKey, members: Vec<FirstMember> },
        /// The node has promised to be a first member.
        Promised { cluster: ClusterKey },
        /// The node belongs to this cluster.
        Member { cluster: ClusterKey },
    }

    /// The id and the generation of a cluster. The generation is a counter. It increases each time that an operator
    /// recovers or restores the whole cluster.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(crate) struct ClusterKey {
        pub(crate) id: u128,
        pub(crate) generation: u64,
    }

    /// The bootstrap state that a node reports to others.
    #[derive(Copy, Eq)]
    pub(crate) enum BootstrapStatus {
        /// The node waits for a cluster.
        Waiting,
        /// The node is the initiator, and asks other nodes for their promises.
        Asking { cluster: ClusterKey },
        /// The node belongs to this cluster.
        Member { cluster: ClusterKey },
    }
}

/// The role of a node in the bootstrap, which follows from its configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BootstrapRole {
    /// The node creates the cluster once it has enough first members.
    Initiator {
        /// The number of first members that the node waits for, itself included. At least 1.
        expect: usize,
    },
    /// The node is not the initiator, but may give a promise and so become a first member.
    Founder,
    /// The node only joins an existing cluster, and never gives a promise.
    Joiner,
}

/// An event in the bootstrap of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// The node has started and found no cluster. If the node is the initiator, it may create a cluster with the id
    /// `cluster`. `own` is the node's own promise.
    Begin { cluster: ClusterKey, own: FirstMember },
    /// A node has reported its bootstrap state.
    StatusReceived(BootstrapStatus),
    /// A node has promised to be a first member of `cluster`.
    PromiseArrived { cluster: ClusterKey, promise: FirstMember },
    /// The list of first members has been written to the log of the cluster group.
    Initialized,
}

/// The error when this node contacts a node of a different cluster. An operator must decide to which of the two
/// clusters this node should belong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Foreign {
    pub(crate) own: u128,
    pub(crate) other: u128,
}

impl Bootstrap {
    /// Returns the state after an event. An event that does not fit the state changes nothing, because messages can
    /// be late or repeated.
    pub(crate) fn next(self, role: BootstrapRole, event: Event) -> Result<Self, Foreign> {
        use Bootstrap::{Collecting, Decided, Fresh, Member, Promised};
        Ok(match (self, event) {
            (Fresh, Event::Begin { cluster, own }) => match role {
                BootstrapRole::Initiator { expect } => {
                    Self::collect(cluster, BTreeMap::from([(own.node.clone(), own)]), expect)
                }
                BootstrapRole::Founder | BootstrapRole::Joiner => Fresh,
            },
            (Fresh, Event::StatusReceived(BootstrapStatus::Member { cluster })) => Member { cluster },
            (Fresh, Event::StatusReceived(BootstrapStatus::Asking { cluster })) => match role {
                BootstrapRole::Founder => Promised { cluster },
                BootstrapRole::Initiator { .. } | BootstrapRole::Joiner => Fresh,
            },
            (Collecting { cluster, promises }, Event::StatusReceived(BootstrapStatus::Member { cluster: other })) => {
                // If the initiator has only its own promise, it can abandon its cluster id and join the other cluster,
                // because no other node is bound to that id.
                if promises.len() > 1 && cluster != other {
                    return Err(Foreign { own: cluster.id, other: other.id });
                }
                Member { cluster: other }
            }
            (Collecting { cluster, mut promises }, Event::PromiseArrived { cluster: to, promise }) if to == cluster => {
                promises.insert(promise.node.clone(), promise);
                match role {
                    BootstrapRole::Initiator { expect } => Self::collect(cluster, promises, expect),
                    // This node began to collect promises as the initiator, but its configuration has changed since.
                    // Keep the promises, in case the node is configured as the initiator again.
                    BootstrapRole::Founder | BootstrapRole::Joiner => Collecting { cluster, promises },
                }
            }
            (Decided { cluster, .. }, Event::Initialized) => Member { cluster },
            (
                Decided { cluster, .. } | Promised { cluster } | Member { cluster },
                Event::StatusReceived(BootstrapStatus::Member { cluster: other }),
            ) if cluster != other => return Err(Foreign { own: cluster.id, other: other.id }),
            (Promised { cluster }, Event::StatusReceived(BootstrapStatus::Member { .. })) => Member { cluster },
            (state, _) => state,
        })
    }

    fn collect(cluster: ClusterKey, promises: BTreeMap<String, FirstMember>, expect: usize) -> Self {
        if promises.len() < expect {
            return Self::Collecting { cluster, promises };
        }
        Self::Decided { cluster, members: promises.into_values().collect() }
    }

    /// Returns the state that the node reports to others.
    pub(crate) fn status(&self) -> BootstrapStatus {
        match self {
            Self::Fresh | Self::Decided { .. } | Self::Promised { .. } => BootstrapStatus::Waiting,
            Self::Collecting { cluster, .. } => BootstrapStatus::Asking { cluster: *cluster },
            Self::Member { cluster } => BootstrapStatus::Member { cluster: *cluster },
        }
    }

    /// Returns the cluster to which the node belongs or has bound itself, if any.
    pub(crate) fn bound_to(&self) -> Option<ClusterKey> {
        match self {
            Self::Fresh | Self::Collecting { .. } => None,
            Self::Decided { cluster, .. } | Self::Promised { cluster } | Self::Member { cluster } => Some(*cluster),
        }
    }

    /// Whether this node is the initiator, and has a promise from the node with this name and `node_id`.
    pub(crate) fn has_promise_of(&self, name: &str, node_id: u64) -> bool {
        let is = |promise: &FirstMember| promise.node == name && promise.node_id == node_id;
        match self {
            Self::Collecting { promises, .. } => promises.get(name).is_some_and(is),
            Self::Decided { members, .. } => members.iter().any(is),
            Self::Fresh | Self::Promised { .. } | Self::Member { .. } => false,
        }
    }
}

#[cfg(test)]
mod model_check;
#[cfg(test)]
mod tests;
