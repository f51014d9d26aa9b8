//! Recovery of a cluster whose cluster group has permanently lost its majority. The cluster group is the Raft group
//! that stores which nodes and groups exist. Without it, the cluster cannot commit any change to its nodes or groups,
//! so it cannot even recover other groups. An operator stops all nodes and recovers the cluster from their data
//! directories, one directory at a time. In this file, a "copy" is a node's replica of the cluster group.
//!
//! ```text
//! all remaining nodes, stopped --cluster_report--> reports --plan_cluster_recovery--> plan, for the operator to check
//!                                                         plan --recover_cluster, on each of them--> start the nodes
//!
//! the newest copy of the cluster group:    becomes the group's only member; more are added once the nodes run
//! every other copy:                        set aside: kept, and not used, until an operator discards it
//! every directory in the plan:             belongs to the cluster's next generation
//! ```
//!
//! Each recovery starts a new generation of the cluster, and nodes of different generations refuse each other's
//! connections. So a node that is not in the plan cannot come back with its data. It stops with an error that explains
//! this, and can join as a new node once its directory is wiped. The cluster loses all decisions that were stored only
//! in the lost copies: registrations of nodes, added or removed groups, and recoveries of other groups. Make **one**
//! plan from the reports of **all** remaining nodes, because two plans would create two clusters.
//!
//! After the recovery, the cluster group has only one copy. The cluster replaces a lost node's replicas automatically,
//! but only after the node has been unreachable for the configured time `purge_after`. Do not wait that long: remove
//! the lost nodes, so that the cluster group gets new members immediately. Once the nodes run again, recover any other
//! groups that lost their majority: see `recovery.rs`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rafted_value::error::StoreError;
use rafted_value::inspection::Inspection;
use rafted_value::recovery::SurvivorState;
use rafted_value::recovery::{PlanError, plan_recovery};
use rafted_value::routing::ClusterTag;
use rafted_value::{LogPosition, ReplicaId, Store, messages};

use crate::bootstrap::{Bootstrap, ClusterKey};
use crate::cluster::replica_report::{LogEnd, MemberRecord, Recovery, Report, Survivor};
use crate::cluster::{CLUSTER_GROUP, CLUSTER_INCARNATION, is_set_aside};
use crate::error::{FleetError, NodeFailure, ParsePlanError};
use crate::node_state_file::NodeStateFile;
use crate::recovery::hex_text;

messages! {
    /// The state of the cluster group in the directory of a stopped node: see [`cluster_report`].
    pub struct ClusterReport {
        node: String,
        node_id: u64,
        cluster: ClusterKey,
        replicas: Vec<Report>,
    }

    /// The plan for a cluster whose cluster group lost its majority: see [`plan_cluster_recovery`].
    pub struct ClusterRecoveryPlan {
        cluster: ClusterKey,
        generation: u64,
        /// The nodes that reported, by name and directory id.
        nodes: Vec<(String, u64)>,
        chosen: String,
        lost: Vec<String>,
        entries: u64,
        may_lose_acknowledged: bool,
        recovery: Recovery,
    }
}

/// The result of [`recover_cluster`] for one directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterRecovered {
    /// The cluster group continues with the copy in this directory.
    Chosen,
    /// The node belongs to the new generation. Its copy of the cluster group was not chosen: it stays in the
    /// directory, unused, until [`discard_set_aside`] deletes it.
    SetAside,
    /// The node belongs to the new generation, and had no copy of the cluster group.
    Follows,
    /// This plan has already been applied to the directory.
    AlreadyDone,
}

/// An error from reading or changing the directory of a stopped node, or from making a plan.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The directory cannot be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node's record of its cluster cannot be read or written.
    #[error(transparent)]
    Fleet(#[from] FleetError),
    /// The directory belongs to no node, or to one that has never joined a cluster.
    #[error("{directory} is not the data directory of a node that has joined a cluster")]
    NoCluster {
        /// The directory that was given.
        directory: String,
    },
    /// The reports come from different clusters, or from different generations of one cluster.
    #[error("the reports of {one} and {other} are from different clusters or generations; do not mix such reports")]
    TwoClusters {
        /// A node of the first cluster.
        one: String,
        /// A node of the second cluster.
        other: String,
    },
    /// Two reports come from the same node. The node may have run between them, so they may differ.
    #[error("{node} reported twice; pass only its latest report")]
    ReportedTwice {
        /// The name of the node.
        node: String,
    },
    /// No plan can be made from the reports.
    #[error("there is no plan: {0}")]
    NoPlan(PlanError),
    /// The plan does not contain the node of this directory.
    #[error("{node} is not in the plan; make a plan from the reports of all nodes that are left")]
    NotInPlan {
        /// The name of the node.
        node: String,
    },
    /// The node has run since its report was made.
    #[error("{node} has changed since it reported; make a new plan from new reports")]
    Changed {
        /// The name of the node.
        node: String,
    },
    /// The directory could not be written.
    #[error("{node} was not recovered: {reason}; the same plan may be applied again")]
    Failed {
        /// The name of the node.
        node: String,
        /// The storage error.
        reason: String,
    },
}

rafted_value::versioned_types::from_causes!(OfflineError: NoPlan(PlanError));

/// Reads the state of the cluster group from the directory of a stopped node. This call also writes to the directory:
/// it adds an entry to the list of the node's starts.
pub async fn cluster_report(directory: impl AsRef<Path>) -> Result<ClusterReport, OfflineError> {
    let opened = StoppedNode::open(directory.as_ref()).await?;
    let report = opened.report().await;
    opened.store.close().await;
    report
}

/// Makes a plan from the reports of all nodes that are left.
pub fn plan_cluster_recovery(reports: &[ClusterReport]) -> Result<ClusterRecoveryPlan, OfflineError> {
    let first = reports.first().ok_or(PlanError::NoReports)?;
    let mut seen = BTreeSet::new();
    for report in reports {
        if report.cluster != first.cluster {
            return Err(OfflineError::TwoClusters { one: first.node.clone(), other: report.node.clone() });
        }
        if !seen.insert(&report.node) {
            return Err(OfflineError::ReportedTwice { node: report.node.clone() });
        }
    }
    let replicas: Vec<_> = reports.iter().flat_map(|report| &report.replicas).filter_map(Report::to_report).collect();
    let mut plan = plan_recovery(&replicas)?;
    let lost = plan.lost.values().map(|member| member.name.clone()).collect();
    // Make the chosen copy the group's only member. After a restart, a copy must contact a majority of the voters that
    // it knows before it takes part in Raft (see `replicas/rollback_gate.rs`). Any other surviving copy would still
    // know the old voters. A majority of these voters no longer exists, so that copy would wait forever.
    plan.members.retain(|id, _| *id == plan.chosen);
    let chosen = plan.members.values().map(|member| member.name.clone()).collect();
    Ok(ClusterRecoveryPlan {
        cluster: first.cluster,
        generation: first.cluster.generation + 1,
        nodes: reports.iter().map(|report| (report.node.clone(), report.node_id)).collect(),
        chosen,
        lost,
        entries: plan.last.map_or(0, |last| last.index + 1),
        may_lose_acknowledged: plan.may_lose_acknowledged,
        recovery: Recovery::new(&plan, CLUSTER_INCARNATION),
    })
}

/// Applies a plan to the directory of a stopped node. On return, the change is stored. It is safe to apply a plan
/// again.
pub async fn recover_cluster(
    directory: impl AsRef<Path>,
    plan: &ClusterRecoveryPlan,
) -> Result<ClusterRecovered, OfflineError> {
    let opened = StoppedNode::open(directory.as_ref()).await?;
    let recovered = opened.recover(plan).await;
    opened.store.close().await;
    recovered
}

/// Deletes the unused copies of the cluster group from the directory of a stopped node, and returns how many it
/// deleted. These are the copies that earlier recoveries have set aside. Before you call this, check that the cluster
/// works again, and that no change to its nodes or groups was lost. This call also adds an entry to the directory's
/// list of the node's starts.
pub async fn discard_set_aside(directory: impl AsRef<Path>) -> Result<u64, OfflineError> {
    let opened = StoppedNode::open(directory.as_ref()).await?;
    let discarded = opened.discard_set_aside().await;
    opened.store.close().await;
    discarded
}

/// The open directory of a stopped node.
struct StoppedNode {
    store: Store,
    state_file: Arc<NodeStateFile>,
    node: String,
    node_id: u64,
    cluster: ClusterKey,
}

impl StoppedNode {
    async fn open(directory: &Path) -> Result<Self, OfflineError> {
        let no_cluster = || OfflineError::NoCluster { directory: directory.display().to_string() };
        let name = Inspection::open(directory)?.node().map(|node| node.name.clone()).ok_or_else(no_cluster)?;
        let store = Store::open(directory, &name).await?;
        let opened = Self::of(&store, name).and_then(|opened| opened.ok_or_else(no_cluster));
        if opened.is_err() {
            store.close().await;
        }
        opened
    }

    fn of(store: &Store, node: String) -> Result<Option<Self>, OfflineError> {
        let state_file = NodeStateFile::open(store)?;
        let Bootstrap::Member { cluster } = state_file.get().bootstrap else { return Ok(None) };
        Ok(Some(Self { store: store.clone(), state_file, node, node_id: store.node().node_id, cluster }))
    }

    async fn report(&self) -> Result<ClusterReport, OfflineError> {
        let reports = self.store.recovery_reports_of([CLUSTER_GROUP.to_owned()].into()).await?;
        let current = reports.into_iter().filter(|report| report.incarnation == CLUSTER_INCARNATION);
        let replicas = current.map(|report| Report::new(report, false)).collect();
        Ok(ClusterReport { node: self.node.clone(), node_id: self.node_id, cluster: self.cluster, replicas })
    }

    async fn discard_set_aside(&self) -> Result<u64, OfflineError> {
        let mut discarded = 0;
        for stored in self.store.replicas().into_iter().filter(is_set_aside) {
            self.store.remove_replica(stored.replica).await?;
            discarded += 1;
        }
        Ok(discarded)
    }

    async fn recover(&self, plan: &ClusterRecoveryPlan) -> Result<ClusterRecovered, OfflineError> {
        let (id, generation) = (plan.cluster.id, plan.generation);
        let (next, tag) = (ClusterKey { id, generation }, ClusterTag { id, generation });
        if !plan.nodes.contains(&(self.node.clone(), self.node_id)) || self.cluster.id != plan.cluster.id {
            return Err(OfflineError::NotInPlan { node: self.node.clone() });
        }
        if self.cluster == next && self.store.node().cluster == Some(tag) {
            return Ok(ClusterRecovered::AlreadyDone);
        }
        if self.cluster != plan.cluster && self.cluster != next {
            return Err(OfflineError::Changed { node: self.node.clone() });
        }
        let mut recovered = ClusterRecovered::Follows;
        for report in self.report().await?.replicas {
            let Some(id) = ReplicaId::new(report.replica) else { continue };
            if report.replica == plan.recovery.chosen {
                self.choose(plan, id, &report).await?;
                recovered = ClusterRecovered::Chosen;
            } else {
                self.set_aside(plan, id, &report).await?;
                if recovered == ClusterRecovered::Follows {
                    recovered = ClusterRecovered::SetAside;
                }
            }
        }
        // Store the generation last, so that a directory has the new generation only after all other steps are done.
        self.state_file.update(move |stored| stored.bootstrap = Bootstrap::Member { cluster: next }).await?;
        let store = self.store.clone();
        let failed = |reason: String| OfflineError::Failed { node: self.node.clone(), reason };
        let stored = rafted_value::hosting::spawn_blocking(move || store.set_cluster(tag)).await;
        stored.map_err(|error| failed(error.to_string()))??;
        Ok(recovered)
    }

    async fn choose(&self, plan: &ClusterRecoveryPlan, id: ReplicaId, report: &Report) -> Result<(), OfflineError> {
        let changed = || OfflineError::Changed { node: self.node.clone() };
        let planned = plan.recovery.survivor(id).ok_or_else(changed)?;
        let behind = |last: LogEnd| LogEnd { term: plan.recovery.term, index: last.index + 1 };
        let done = planned.last.map_or(LogEnd { term: plan.recovery.term, index: 0 }, behind);
        if report.last != planned.last && report.last != Some(done) {
            return Err(changed());
        }
        self.apply(&plan.recovery, CLUSTER_INCARNATION, id, (report, planned.last)).await
    }

    /// Sets a copy aside by giving it an incarnation (epoch number) that the cluster group never uses. The copy's log
    /// is unchanged.
    async fn set_aside(&self, plan: &ClusterRecoveryPlan, id: ReplicaId, report: &Report) -> Result<(), OfflineError> {
        let (replica, node, node_id, zone) = (id.get(), self.node.clone(), self.node_id, String::new());
        let member = MemberRecord { replica, node, node_id, zone, decided_at: 0 };
        let recovery = Recovery {
            ended: report.incarnation,
            term: report.term,
            chosen: plan.recovery.chosen,
            last: report.last,
            survivors: vec![Survivor { member, last: report.last }],
        };
        self.apply(&recovery, plan.generation, id, (report, report.last)).await
    }

    /// Moves the copy `id` to `incarnation`. `report` is the copy's report, and `last` is the expected end of its log.
    async fn apply(
        &self,
        recovery: &Recovery,
        incarnation: u64,
        id: ReplicaId,
        (report, last): (&Report, Option<LogEnd>),
    ) -> Result<(), OfflineError> {
        let failed = |reason: String| OfflineError::Failed { node: self.node.clone(), reason };
        let last = last.map(LogPosition::from);
        let found = SurvivorState { incarnation: report.incarnation, term: report.term, last };
        let plan = recovery.to_plan(CLUSTER_GROUP, incarnation, id, found);
        let plan = plan.ok_or_else(|| failed("the plan names no replica".to_owned()))?;
        self.store.recover(&plan).await.map(drop).map_err(|error| failed(error.to_string()))
    }
}

impl ClusterReport {
    /// Encodes the report as hexadecimal digits, to copy it to the machine on which you make the plan.
    pub fn to_text(&self) -> String {
        hex_text::to_text(rafted_value::encode(self))
    }

    /// Decodes the text of [`ClusterReport::to_text`].
    pub fn from_text(text: &str) -> Result<Self, ParsePlanError> {
        Ok(rafted_value::decode(&hex_text::from_text(text)?)?)
    }

    /// The name of the node.
    pub fn node(&self) -> &str {
        &self.node
    }
}

impl ClusterRecoveryPlan {
    /// Encodes the plan as hexadecimal digits, to copy it to the nodes.
    pub fn to_text(&self) -> String {
        hex_text::to_text(rafted_value::encode(self))
    }

    /// Decodes the text of [`ClusterRecoveryPlan::to_text`].
    pub fn from_text(text: &str) -> Result<Self, ParsePlanError> {
        Ok(rafted_value::decode(&hex_text::from_text(text)?)?)
    }

    /// Whether the recovery may lose acknowledged changes to the cluster's nodes or groups.
    pub fn may_lose_acknowledged(&self) -> bool {
        self.may_lose_acknowledged
    }
}

impl fmt::Display for ClusterReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.replicas.iter().map(|report| report.last.map_or(0, |last| last.index + 1)).max();
        match entries {
            Some(entries) => writeln!(f, "{}: a copy of the cluster group, {entries} entries", self.node),
            None => writeln!(f, "{}: no copy of the cluster group", self.node),
        }
    }
}

impl fmt::Display for ClusterRecoveryPlan {
    /// Writes the plan for the operator who decides on it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes.iter().map(|(node, _)| node.as_str()).collect::<Vec<_>>().join(", ");
        writeln!(f, "cluster {:032x} continues as generation {} with {nodes}", self.cluster.id, self.generation)?;
        writeln!(f, "  the copy on {} is kept: {} entries", self.chosen, self.entries)?;
        writeln!(f, "  copies that are given up: {}", self.lost.join(", "))?;
        writeln!(f, "  the other copies on the remaining nodes are set aside: kept unused until you discard them")?;
        if self.may_lose_acknowledged {
            writeln!(f, "  decisions MAY BE LOST: the lost nodes may have committed them without the others")
        } else {
            writeln!(f, "  no decision is lost")
        }
    }
}

impl From<NodeFailure> for OfflineError {
    fn from(failure: NodeFailure) -> Self {
        Self::Fleet(failure.into())
    }
}
