//! Tracks which groups this node leads, and reports changes to the other nodes.

use std::collections::{BTreeSet, HashMap};

use rafted_value::{ReplicaId, Role, Status};
use tokio::time::Instant;

use crate::cluster::CLUSTER_GROUP;
use crate::event::FleetEvent;
use crate::messages::{Leading, Led};
use crate::node_context::{Leadership, Node};

/// The groups for which this node has announced itself as the leader.
#[derive(Default)]
pub(super) struct ReportedGroups {
    led: HashMap<ReplicaId, Led>,
}

/// The maximum number of groups in one message.
const GROUPS_PER_HINT: usize = 1_000;

impl ReportedGroups {
    pub(super) fn leads(&self, id: ReplicaId) -> bool {
        self.led.contains_key(&id)
    }

    /// Checks the status of `replicas`, and reports changes of leadership to all nodes. Returns the replicas that are
    /// leaders.
    pub(super) fn observe(&mut self, node: &Node, replicas: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
        let mut leading = Vec::new();
        let mut changes = Vec::new();
        for &id in replicas {
            let status = node.replicas.get(id).map(|hosted| (hosted.replica.status(), hosted));
            match status {
                Some((status, hosted)) if status.role == Role::Leader => {
                    let led = led(hosted.group(), hosted.incarnation(), &status, true);
                    leading.push(id);
                    if self.led.get(&id) != Some(&led) {
                        self.begin(node, id, led.clone());
                        changes.push(led);
                    }
                }
                Some((status, hosted)) => {
                    changes.extend(self.end(node, id, status.term));
                    let leader = status.leader_member().map(|(_, member)| member.name.clone());
                    let cached = led(hosted.group(), hosted.incarnation(), &status, false);
                    node.leaders.learn_from_follower(cached, leader);
                }
                None => changes.extend(self.end(node, id, 0)),
            }
        }
        cast_to_all(node, &changes);
        leading
    }

    fn begin(&mut self, node: &Node, id: ReplicaId, led: Led) {
        let (group, term) = (led.group.clone(), led.term);
        node.leaders.learn(node.name.as_str(), led.clone());
        let before = self.led.insert(id, led);
        if before.is_some_and(|before| before.term == term) {
            return;
        }
        if group == CLUSTER_GROUP {
            node.cluster_role.leads.send_replace(Some(Leadership { term, since: Instant::now() }));
        } else {
            tracing::debug!(node = %node.name, group, term, "leading a group");
            drop(node.events.send(FleetEvent::Leading { group, term }));
        }
    }

    /// Records that replica `id` is not a leader. If this node had announced it as a leader, returns the update to send
    /// to the other nodes.
    fn end(&mut self, node: &Node, id: ReplicaId, term: u64) -> Option<Led> {
        let before = self.led.remove(&id)?;
        let after = Led { term: term.max(before.term), leads: false, ..before };
        node.leaders.learn(node.name.as_str(), after.clone());
        if after.group == CLUSTER_GROUP {
            node.cluster_role.leads.send_replace(None);
        } else {
            drop(node.events.send(FleetEvent::NotLeading { group: after.group.clone() }));
        }
        Some(after)
    }

    /// Tells the node `other`, which has just connected, which groups this node leads.
    pub(super) fn send_to(&self, node: &Node, other: &str) {
        let led: Vec<_> = self.led.values().cloned().collect();
        for groups in led.chunks(GROUPS_PER_HINT) {
            node.cast(other, &Leading { groups: groups.to_vec() });
        }
    }

    /// Tells all nodes again which groups this node leads, because earlier messages may have been lost. This node's own
    /// cache needs the reminder, too: each failed request removes the group's leader from the cache.
    pub(super) fn send_to_all(&self, node: &Node) {
        for led in self.led.values() {
            node.leaders.learn(node.name.as_str(), led.clone());
        }
        cast_to_all(node, &self.led.values().cloned().collect::<Vec<_>>());
    }
}

fn cast_to_all(node: &Node, led: &[Led]) {
    for groups in led.chunks(GROUPS_PER_HINT) {
        let hint = Leading { groups: groups.to_vec() };
        for (other, _) in node.view.get().nodes().filter(|(other, _)| !node.is_here(other)) {
            node.cast(other, &hint);
        }
    }
}

fn led(group: &str, incarnation: u64, status: &Status, leads: bool) -> Led {
    let voters = status.members.voter_ids();
    let members = voters.iter().filter_map(|id| status.members.replicas.get(id)).map(|member| member.name.clone());
    Led { group: group.to_owned(), incarnation, term: status.term, leads, members: members.collect() }
}
