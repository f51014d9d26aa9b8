//! Lets a program have its groups balanced, and lets an operator watch and pause that.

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
use crate::messages::balancing::BalanceReport;

impl Fleet {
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

    /// Whether balancing is [paused](Fleet::pause_balancing).
    #[doc(hidden)]
    pub fn is_balancing_paused(&self) -> bool {
        self.node().view.get().assignments.is_paused
    }

    /// Whether one of a balanced group's nodes has a nearly full disk.
    #[doc(hidden)]
    pub fn lacks_room(&self, group: &str) -> bool {
        let assignments = &self.node().view.get().assignments;
        assignments.of(group).is_some_and(|nodes| nodes.iter().any(|node| assignments.full.contains(node)))
    }

    /// The planner's last report, which is up to ten seconds old. It is empty while nothing is balanced.
    #[doc(hidden)]
    pub fn balance_report(&self) -> Arc<BalanceReport> {
        self.node().local.lock().balancing.report()
    }

    /// If this node leads a group that every request needs, gives it as many replicas as the cluster group has. A group
    /// that is not meant to survive a failure keeps its number. Call this from time to time.
    #[doc(hidden)]
    pub fn widen<'a>(&'a self, group: &'a str) -> impl Future<Output = ()> + Send {
        async move {
            let (node, view) = (self.node(), self.node().view.get());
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
}
