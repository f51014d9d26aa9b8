//! Chooses the leader of each shard of a keyspace, so that all nodes lead about the same number of shards. This module
//! does no I/O.
//!
//! Each shard is a Raft group. The group's *assigned nodes* are the nodes that should have its replicas. They are
//! chosen by hashing, which also puts them in an order. By default, the first assigned node leads the group. With
//! hundreds of groups, this default spreads the leaders evenly. But with only three shards, one node would often lead
//! all three. So this module goes through the shards one by one. For each shard, it picks the first assigned node that
//! still leads less than a fair share of the shards. If all assigned nodes have their share already, the module makes
//! room on one of them by choosing other leaders for earlier shards. This is the method of augmenting paths (Kuhn,
//! 1955).

use std::collections::{BTreeMap, BTreeSet};

/// Returns the leader of each shard; `None` for a shard without assigned nodes. `assigned_nodes` lists the nodes of
/// each shard in order of preference. The same input gives the same leaders on every node.
pub(crate) fn spread<'a>(assigned_nodes: &[Vec<&'a str>]) -> Vec<Option<&'a str>> {
    let nodes = assigned_nodes.iter().flatten().collect::<BTreeSet<_>>().len();
    let mut led = BTreeMap::new();
    for shard in (0..assigned_nodes.len()).filter(|&shard| !assigned_nodes[shard].is_empty()) {
        // Limit each node to its fair share of the shards handled so far. If no choice of leaders meets this limit,
        // raise the limit by one and try again.
        let mut max_led = shard / nodes + 1;
        while !assign_leader(shard, assigned_nodes, max_led, &mut led, &mut BTreeSet::new()) {
            max_led += 1;
        }
    }
    let mut leaders = vec![None; assigned_nodes.len()];
    for (node, shards) in led {
        shards.into_iter().for_each(|shard| leaders[shard] = Some(node));
    }
    leaders
}

/// Assigns a leader to a shard, and may change the leaders of other shards to make room. A node gets a shard only if it
/// then leads at most `max_led` shards. Skips the nodes in `tried`. If there is no such assignment, returns `false` and
/// changes nothing.
fn assign_leader<'a>(
    shard: usize,
    assigned_nodes: &[Vec<&'a str>],
    max_led: usize,
    led: &mut BTreeMap<&'a str, Vec<usize>>,
    tried: &mut BTreeSet<&'a str>,
) -> bool {
    for &node in &assigned_nodes[shard] {
        if !tried.insert(node) {
            continue;
        }
        let here = led.entry(node).or_default().clone();
        if here.len() < max_led {
            led.entry(node).or_default().push(shard);
            return true;
        }
        for other in here {
            if assign_leader(other, assigned_nodes, max_led, led, tried) {
                let here = led.entry(node).or_default();
                here.retain(|&led| led != other);
                here.push(shard);
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_are_spread_evenly_over_the_assigned_nodes() {
        for (nodes, shards) in
            [(1_usize, 3_usize), (2, 2), (3, 3), (3, 4), (3, 8), (5, 5), (6, 6), (9, 9), (9, 30), (40, 64)]
        {
            let names: Vec<String> = (0..nodes).map(|node| format!("n{node}")).collect();
            let eligible = || names.iter().map(|name| (name.as_str(), ""));
            for keyspace in 0..20 {
                let group = |shard| format!("kv.{keyspace}.{shard}");
                let assigned_nodes: Vec<_> =
                    (0..shards).map(|shard| raft_fleet::place(&group(shard), eligible(), 3)).collect();
                let leaders = spread(&assigned_nodes);
                let mut led: BTreeMap<&str, usize> = BTreeMap::new();
                for (leader, assigned_nodes) in leaders.iter().zip(&assigned_nodes) {
                    assert!(assigned_nodes.contains(&leader.unwrap()));
                    *led.entry(leader.unwrap()).or_default() += 1;
                }
                let (most, fair) = (led.values().max().copied(), shards.div_ceil(nodes));
                // In a large cluster, a node may hold replicas of so few shards that it cannot lead its fair share.
                // Another node must then lead one shard more.
                let spare = usize::from(nodes > 3);
                assert!(most <= Some(fair + spare), "{shards} shards on {nodes} nodes: {led:?}");
            }
        }
    }

    #[test]
    fn other_shards_change_leaders_to_make_room() {
        let assigned_nodes = [vec!["a", "b"], vec!["b", "c"], vec!["a", "b"], vec![]];
        assert_eq!(spread(&assigned_nodes), [Some("b"), Some("c"), Some("a"), None]);
        assert!(spread(&[]).is_empty());
        let one = [vec!["a"], vec!["a"], vec!["a"]];
        assert_eq!(spread(&one), [Some("a"); 3]);
    }
}
