//! Lets a program have its groups balanced, and lets an operator watch and pause that.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use rafted_value::Role;

use super::{ADMIN_TIMEOUT, CALL_TIMEOUT, Fleet};
use crate::balancing::assign;
use crate::balancing_state::Weight;
use crate::cluster::Command;
use crate::cluster::assignments::Assign;
use crate::config::USUAL_REPLICAS;
use crate::error::NodeError;
use crate::info::LedGroup;
use crate::node_context::Node;

/// Shows and influences where the replicas and the leaders of groups are. See [`Fleet::placement`].
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    node: &'a Node,
}

impl Fleet {
    /// Returns the handle for the placement of groups, for programs that manage many groups themselves.
    pub fn placement(&self) -> Placement<'_> {
        Placement { node: self.node() }
    }

    /// Has the cluster spread the replicas of groups by their size, and their leaders by their load. Call this on every
    /// node. Every few seconds, `weigh` gets each group that this node leads.
    ///
    /// A group for which it returns `None` stays where it is placed. If you call this method several times, the first
    /// weight counts. `weigh` may block briefly. If it needs the fleet, give it a [`WeakFleet`](crate::WeakFleet).
    ///
    /// ```
    /// # fn example(fleet: raft_fleet::Fleet) {
    /// fleet.balance(|_group| Some(raft_fleet::Weight::default())); // all groups count alike
    /// # }
    /// ```
    pub fn balance(&self, weigh: impl Fn(&LedGroup) -> Option<Weight> + Send + Sync + 'static) {
        self.node().local.lock().balancing.weighers.push(Arc::new(weigh));
    }

    /// Pauses or resumes [balancing](Fleet::balance) in the whole cluster, also across restarts. Copies that have begun
    /// are completed. Drains and the repair of lost replicas continue during a pause.
    pub fn pause_balancing(&self, is_paused: bool) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move { Ok(assign(self.node(), Assign::Paused(is_paused), ADMIN_TIMEOUT).await?) }.boxed()
    }
}

impl<'a> Placement<'a> {
    /// Whether balancing is [paused](Fleet::pause_balancing).
    pub fn is_balancing_paused(self) -> bool {
        self.node.view.get().assignments.is_paused
    }

    /// Whether one of a balanced group's nodes has a nearly full disk.
    pub fn lacks_room(self, group: &str) -> bool {
        let assignments = &self.node.view.get().assignments;
        assignments.of(group).is_some_and(|nodes| nodes.iter().any(|node| assignments.full.contains(node)))
    }

    /// If this node leads a group that every request needs, gives it as many replicas as the cluster group has. A group
    /// that is not meant to survive a failure keeps its number. Call this from time to time.
    pub fn widen(self, group: &'a str) -> impl Future<Output = ()> + Send + 'a {
        async move {
            let (node, view) = (self.node, self.node.view.get());
            let replicas = view.voters(node.config.cluster_voters()).len() as u32;
            let is_narrow = view.group(group).is_some_and(|record| {
                record.replicas >= USUAL_REPLICAS && view.effective_replicas(record.replicas) < replicas
            });
            drop(view);
            let leads = || node.replicas.of_group(group).is_some_and(|it| it.replica.status().role == Role::Leader);
            if is_narrow && leads() {
                let command = Command::SetReplicas { group: group.to_owned(), replicas };
                // After a failure, the next call tries again.
                let _ = node.access.cluster_command(command, CALL_TIMEOUT).await;
            }
        }
        .boxed()
    }

    /// Sets preferred leaders: `leaders` maps group names to node names. An entry is ignored unless its node is
    /// [assigned](Fleet::places) to the group. All other groups prefer their first assigned node.
    ///
    /// Each call replaces the previous map, and the map lasts until the process ends. Set the same map on every node,
    /// or the nodes transfer leadership back and forth.
    pub fn prefer_leaders(self, leaders: BTreeMap<String, String>) {
        let node = self.node;
        let changed = node.local.lock().balancing.prefer(leaders);
        for group in changed {
            for hosted in node.replicas.all_of_group(&group) {
                node.replicas.dirty.mark(hosted.id());
            }
        }
    }

    /// Lists each group with the nodes to which it is assigned, and again with its members if they are known. The two
    /// differ while replicas move.
    pub fn replica_sets(self) -> Vec<(String, Vec<String>)> {
        let assigned = self.node.view.assigned_nodes();
        let members = |(name, _): &(String, _)| Some((name.clone(), self.node.leaders.get(name)?.members));
        let members = assigned.iter().filter_map(members).filter(|(_, members)| !members.is_empty()).collect();
        [assigned, members].concat()
    }
}
