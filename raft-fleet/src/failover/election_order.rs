//! The order in which the members of a group ask for votes when the leader's node has failed. All members compute the
//! same order, so that votes are not split.

use rafted_value::{Members, ReplicaId};

use crate::cluster;
use crate::node_context::Node;
use crate::replicas::Hosted;

/// Returns the position of this node's replica in the election order, starting at 0. Returns `None` if the replica
/// cannot ask for votes. `failed` is the name of the failed leader's node, or `None` if it is not known which node led
/// the group.
pub(crate) fn election_rank(node: &Node, hosted: &Hosted, failed: Option<&str>) -> Option<usize> {
    let (status, view) = (hosted.replica.status(), node.view.get());
    let places =
        view.group(hosted.group()).map(|group| node.places(&view, hosted.group(), group.replicas)).unwrap_or_default();
    let can_elect = |name: &str| Some(name) != failed && !is_unreachable(node, name);
    electors(&status.members, &places, can_elect).iter().position(|id| *id == status.replica)
}

/// Returns the voters that can ask for votes, in election order. `places` lists the nodes that should hold the group's
/// replicas, with the preferred leader first. Voters on these nodes come first, in the order of `places`. So the most
/// preferred voter usually wins, and need not transfer its leadership later. The other voters follow, sorted by their
/// ids, which are random.
fn electors(members: &Members, places: &[&str], can_elect: impl Fn(&str) -> bool) -> Vec<ReplicaId> {
    let name = |id: &ReplicaId| members.replicas.get(id).map(|member| member.name.as_str());
    let mut able: Vec<_> = members.voter_ids().into_iter().filter(|id| name(id).is_some_and(&can_elect)).collect();
    // The sort is stable, so voters outside `places` stay sorted by id.
    able.sort_by_key(|id| places.iter().position(|place| name(id) == Some(place)).unwrap_or(places.len()));
    able
}

/// Whether the node `name` is unreachable. Normally, this node judges by its own connection to `name`. If that
/// connection has neither succeeded nor failed yet, this node relies on the cluster's state instead. A node whose
/// disk hangs also counts as unreachable, because it can neither vote nor store entries.
pub(crate) fn is_unreachable(node: &Node, name: &str) -> bool {
    let is_marked = |record: &cluster::NodeRecord| record.unreachable_since.is_some();
    let is_missing = || !node.peers.was_met(name) && node.view.get().node(name).is_some_and(is_marked);
    node.peers.is_silent(name) || is_missing() || node.disk_faults.is_hung(name)
}

#[cfg(test)]
mod tests {
    use rafted_value::Member;

    use super::*;

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    #[test]
    fn the_election_order_skips_unreachable_voters_and_begins_with_assigned_nodes() {
        let member = |n: u64| {
            let name = format!("n{n}");
            (id(n), Member { name, node: n, zone: String::new(), decided_at: 0, addresses: Vec::new() })
        };
        let voters = vec![[2, 3, 4].map(id).into()];
        let members = Members { replicas: (1..=4).map(member).collect(), voters, position: None, committed: true };
        type Row = (&'static str, &'static [&'static str], &'static [&'static str], &'static [u64]);
        let table: [Row; 6] = [
            ("the assigned nodes are not known", &[], &[], &[2, 3, 4]),
            ("the voter with the lowest id is unreachable", &[], &["n2"], &[3, 4]),
            ("voters follow the order of the assigned nodes", &["n4", "n2", "n3"], &[], &[4, 2, 3]),
            ("the first assigned node is unreachable", &["n4", "n3", "n2"], &["n4"], &[3, 2]),
            ("an assigned node without a voter does not count", &["n1", "n5", "n3"], &[], &[3, 2, 4]),
            ("all are unreachable", &["n2"], &["n2", "n3", "n4"], &[]),
        ];
        for (name, places, failed, expected) in table {
            let order = electors(&members, places, |node| !failed.contains(&node));
            assert_eq!(order.into_iter().map(ReplicaId::get).collect::<Vec<_>>(), expected, "{name}");
        }
    }
}
