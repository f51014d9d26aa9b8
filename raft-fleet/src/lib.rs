//! [Performance]: https://github.com/dist-agent/dist-agent/blob/main/docs/performance.md
//! [Guarantees]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/guarantees.md
//! [Formats]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/formats.md
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

mod fleet;
mod node_rpc;
mod balancing;
mod groups;
mod node_membership;
mod verification;
mod purge;
mod disk_monitor;
mod hibernation;
mod failover;
mod supervise;
mod recovery;
mod node_context;
mod balancing_state;
mod purge_state;
mod import_state;
mod disk_faults;
mod routing;
mod leave_work;
mod replicas;
mod node_state_file;
pub mod discovery;
mod messages;
mod upgrade;
mod bootstrap;
mod cluster;
pub mod info;
mod event;
mod advice;
mod config;
mod error;
mod forms;

#[doc(hidden)]
#[cfg(feature = "test-net")]
pub use crate::balancing::weighing::plant_endless_room;
pub use crate::balancing_state::Weight;
pub use crate::cluster::placement::place;
pub use crate::config::{ConfigError, FleetConfig, FleetConfigBuilder};
pub use crate::error::{
    AttributeError, ClientError, FleetError, GroupError, ImportError, NodeError, NodeFailure, UpgradeRefused,
};
pub use crate::event::FleetEvent;
pub use crate::fleet::balancing::Placement;
pub use crate::fleet::builder::FleetBuilder;
pub use crate::fleet::client::{Client, ClientBuilder};
pub use crate::fleet::group::{Group, GroupCommand, GroupQuery, LedReplica};
pub use crate::fleet::local_replica::LocalReplica;
pub use crate::fleet::purging::PurgeReport;
pub use crate::fleet::{Fleet, WeakFleet};
pub use crate::supervise::supervise;

pub use {batched_comm, rafted_value};

/// Recovers individual groups or a whole cluster after the loss of a majority. Also shows which groups have too few
/// replicas.
///
/// While the cluster is running, [`Fleet::recovery_plan`] and [`Fleet::recover`] recover individual groups.
/// [`Fleet::group_replicas`] shows whether every group would keep its majority if you stopped a node.
///
/// Those methods need the cluster group, the Raft group that stores which nodes and groups exist. If that group itself
/// has lost its majority, stop all nodes and use the free functions in this module. They read and change the nodes'
/// data directories directly.
pub mod disaster_recovery {
    pub use crate::error::{ParsePlanError, RecoverError};
    pub use crate::recovery::cluster_recovery::{
        ClusterRecovered, ClusterRecoveryPlan, ClusterReport, OfflineError, cluster_report, discard_set_aside,
        plan_cluster_recovery, recover_cluster,
    };
    pub use crate::recovery::redundancy::{GroupReplicas, ReplicaInfo, ReplicaProblem};
    pub use crate::recovery::{
        AbsenceReason, FencedReplica, GroupRecovery, LeaderlessGroup, RecoveryOutcome, RecoveryPlan, UnrecoverableGroup,
    };
}

/// Reports what one node knows of the cluster's nodes, groups and problems. See [`Fleet::monitor`].
pub mod monitoring {
    pub use crate::fleet::health::Monitor;
    pub use crate::messages::balancing::{BalanceReport, NodeUsage, ReplicaMove};
}

/// The limits on sizes, counts and times that your program may run into.
pub mod limits {
    #[doc(inline)]
    pub use crate::discovery::MAX_SEEDS;
    pub use crate::fleet::{MAX_ATTRIBUTES_BYTES, MAX_GROUP_NAME_BYTES, MAX_INITIAL_VALUE_BYTES};
    pub use crate::leave_work::{MAX_WORK_BEFORE_DRAINED, MAX_WORK_BEFORE_SHUTDOWN};
    pub use crate::recovery::MAX_PLANNED_GROUPS;
    pub use crate::recovery::redundancy::MAX_COPY_WAIT;
}

// Public only for the crates that are built on this one.
#[doc(hidden)]
pub use crate::{
    advice::Advice,
    forms::CLUSTER as CLUSTER_VERSIONS,
    replicas::stored_type_name,
    upgrade::{awaits_first_release, held_note, is_upgrading, released_forms},
};
