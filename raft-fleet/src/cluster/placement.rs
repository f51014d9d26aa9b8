//! Assigns the replicas of a group to nodes. This module uses rendezvous hashing (highest random weight: Thaler and
//! Ravishankar, 1998) over the node names within each zone. The result depends only on the names, so it is the same on
//! every node and in every version of this crate.
//!
//! ```text
//! zone a:  n3  n1  n7      by weight, heaviest first
//! zone b:  n2  n8
//! zone c:  n9  n4  n5
//!          ^   ^   ^
//!     round 0  1   2       round 0 is taken first, then round 1, ...; each round is sorted by weight
//! ```
//!
//! When a node joins or leaves, at most one replica of each group moves.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Returns the `count` nodes to which a group is assigned, with the preferred leader first. If there are fewer than
/// `count` nodes, returns all of them.
///
/// Each item of `nodes` is a node's name and its zone. A hash of the group's name and the node's name gives each node a
/// weight. The node with the highest weight comes first. The weights differ from group to group, so the leaders spread
/// over the nodes. The other nodes are chosen so that the replicas spread over as many zones as possible.
///
/// You can use this function to place anything that has a name, such as caches or locks. The same names give the same
/// result in all versions of this crate and on every machine. When one node is added to `nodes` or removed from it, the
/// result changes by at most one node.
///
/// ```
/// let nodes = [("n0", "z0"), ("n1", "z1"), ("n2", "z2"), ("n3", "z0"), ("n4", "z1"), ("n5", "z2"), ("n6", "z0")];
/// assert_eq!(raft_fleet::place("group1", nodes, 5), ["n0", "n2", "n1", "n6", "n4"]);
/// assert_eq!(raft_fleet::place("group2", nodes, 3), ["n6", "n4", "n5"]);
/// ```
pub fn place<'a>(group: &str, nodes: impl IntoIterator<Item = (&'a str, &'a str)>, count: usize) -> Vec<&'a str> {
    place_ranked(group, nodes, count, |_| 0)
}

/// Like [`place`], but within each zone and each round, a lower `rank` counts more than a higher weight.
pub(super) fn place_ranked<'a>(
    group: &str,
    nodes: impl IntoIterator<Item = (&'a str, &'a str)>,
    count: usize,
    rank: impl Fn(&str) -> usize,
) -> Vec<&'a str> {
    let mut zones: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, zone) in nodes {
        zones.entry(zone).or_default().push((rank(name), Reverse(weight(group, name)), Reverse(name)));
    }
    let mut places = Vec::new();
    for nodes in zones.values_mut() {
        nodes.sort_unstable();
        places.extend(nodes.iter().enumerate().map(|(round, &(rank, weight, name))| (round, rank, weight, name.0)));
    }
    places.sort_unstable();
    places.into_iter().take(count).map(|(.., name)| name).collect()
}

/// Returns the weight of a node for a group: the hash of `group 0xFF node`. No UTF-8 text contains 0xFF, so this byte
/// separates the two names.
fn weight(group: &str, node: &str) -> u64 {
    rafted_value::stable_hash(group.bytes().chain([0xFF]).chain(node.bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn nodes(count: usize, zones: usize) -> Vec<(String, String)> {
        (0..count).map(|i| (format!("n{i}"), format!("z{}", i % zones))).collect()
    }

    fn places(group: &str, nodes: &[(String, String)], count: usize) -> Vec<String> {
        let nodes = nodes.iter().map(|(name, zone)| (name.as_str(), zone.as_str()));
        place(group, nodes, count).into_iter().map(str::to_owned).collect()
    }

    #[test]
    fn the_weights_are_these() {
        assert_eq!(weight("", ""), 0x1BBD_5C81_3C69_A8D7);
        assert_eq!(weight("group1", "n1"), 0x5C10_5455_DC14_4B27);
    }

    #[test]
    fn the_places_are_these() {
        let table = [
            ("group1", "n0 n2 n1 n6 n4"),
            ("group2", "n6 n4 n5 n0 n1"),
            ("group3", "n1 n3 n2 n0 n5"),
            ("cluster", "n2 n6 n1 n3 n5"),
        ];
        for (group, expected) in table {
            assert_eq!(places(group, &nodes(7, 3), 5).join(" "), expected, "{group}");
        }
    }

    #[test]
    fn the_order_of_the_nodes_does_not_matter() {
        let forward = nodes(9, 4);
        let backward: Vec<_> = forward.iter().rev().cloned().collect();
        for group in 0..50 {
            let group = format!("g{group}");
            assert_eq!(places(&group, &forward, 5), places(&group, &backward, 5));
        }
    }

    #[test]
    fn a_count_beyond_the_nodes_takes_them_all() {
        assert_eq!(places("g", &nodes(4, 2), usize::MAX).len(), 4);
        assert!(places("g", &[], 3).is_empty());
    }

    #[test]
    fn replicas_spread_over_zones_first() {
        for (count, zones, replicas) in [(4, 2, 3), (9, 3, 3), (10, 5, 7), (7, 3, 5)] {
            let nodes = nodes(count, zones);
            for group in 0..200 {
                let chosen = places(&format!("g{group}"), &nodes, replicas);
                let mut per_zone: BTreeMap<&str, usize> = BTreeMap::new();
                for name in &chosen {
                    let zone = nodes.iter().find(|(n, _)| n == name).unwrap().1.as_str();
                    *per_zone.entry(zone).or_default() += 1;
                }
                let most = per_zone.values().max().unwrap();
                assert!(*most <= replicas.div_ceil(zones), "{chosen:?}");
            }
        }
    }

    #[test]
    fn a_join_moves_at_most_one_replica_of_a_group_and_only_its_share() {
        let groups = 2_000;
        for (count, zones, replicas) in [(4, 2, 3), (9, 3, 3), (12, 4, 5), (5, 1, 3), (6, 6, 5)] {
            let after = nodes(count + 1, zones);
            let before = &after[..count];
            let joined = &after[count].0;
            let mut moved = 0;
            for group in 0..groups {
                let group = format!("g{group}");
                let old: BTreeSet<_> = places(&group, before, replicas).into_iter().collect();
                let new: BTreeSet<_> = places(&group, &after, replicas).into_iter().collect();
                let added: Vec<_> = new.difference(&old).collect();
                assert!(added.is_empty() || added == [joined], "{group}: {old:?} -> {new:?}");
                assert!(old.difference(&new).count() <= 1);
                moved += added.len();
            }
            // `share` is the expected fraction of the groups that get a replica on the new node. It assumes that each
            // zone divides its replicas evenly among its nodes. The sizes of the zones differ by at most one node.
            let zone_size = after.iter().filter(|(_, zone)| *zone == after[count].1).count();
            let share = (replicas as f64 / zones as f64 / zone_size as f64).min(1.0);
            let allowed = groups as f64 * share * 1.25 + 10.0;
            assert!((moved as f64) < allowed, "{count} nodes: {moved} moved, {allowed} allowed");
        }
    }

    #[test]
    fn leaders_spread_over_nodes() {
        let nodes = nodes(10, 3);
        let mut led: BTreeMap<String, usize> = BTreeMap::new();
        for group in 0..5_000 {
            *led.entry(places(&format!("g{group}"), &nodes, 3)[0].clone()).or_default() += 1;
        }
        assert_eq!(led.len(), 10);
        assert!(led.values().all(|&count| (400..600).contains(&count)), "{led:?}");
    }
}
