//! Computes how many shards a keyspace needs, given the number of nodes in the cluster. This applies only to policies
//! that scale with the cluster (`Policy::by_load`). Suppose that each shard has three replicas. With up to three nodes,
//! one shard is enough, because each node has a replica of it. With more nodes than that, the keyspace needs one shard
//! for each node, within the limits of its policy. This module does no I/O.
//!
//! ```text
//!   fewer shards than needed   the widest are split; the others stay
//!   as many as needed          all stay, even if they are idle
//!   more than needed           for each surplus shard, one pair of neighbours may be merged; the others stay
//! ```
//!
//! The leader of each shard applies these rules to its own copy of the list of shards. The result for the leader's own
//! shard is a `NodeDemand`: the shard must be split, must not be merged, or is free to follow its size and load.
//!
//! But leaders do not split or merge shards. The Raft group `keyspaces` decides on all splits and merges, based on the
//! loads that the leaders report. So to prevent a merge or to cause a split, a leader reports a higher load than it has
//! measured. This way, the group needs no extra state or rule for scaling with the cluster. The scaling therefore works
//! even if the group's members run an older program that does not know this feature.

use std::cmp::Reverse;

use crate::hash::HashRange;
use crate::keyspaces::split_merge_plan::width;
use crate::policy::Policy;

/// How the cluster's number of nodes affects a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeDemand {
    /// The number of nodes has no effect: the shard is split and merged by its size and load.
    Nothing,
    /// The shard must not be merged.
    Stay,
    /// The shard must be split immediately.
    Split,
}

impl NodeDemand {
    /// Returns the minimum load that the leader must report, so that the keyspaces group meets this demand.
    pub(crate) fn min_load(self, policy: &Policy) -> u64 {
        let limit = policy.max_load_per_shard();
        match self {
            Self::Nothing => 0,
            // Just above the merge threshold. The product is below `limit`, so it fits into a `u64`.
            Self::Stay => (limit as f64 * policy.merge_ratio()) as u64 + 1,
            // After a split or merge, a shard normally waits for a cool-down time before its next split. A load far
            // above the limit skips that wait.
            Self::Split => limit.saturating_mul(3),
        }
    }
}

/// Returns how many shards a keyspace needs, so that each of `nodes` nodes holds a part of the keyspace.
fn needed_shards(policy: &Policy, nodes: usize, replicas: usize) -> usize {
    let (min_shards, max_shards) = (*policy.shards().start() as usize, *policy.shards().end() as usize);
    let needed = if nodes <= replicas { 1 } else { nodes };
    needed.clamp(min_shards, max_shards)
}

/// Returns the demand on each shard for this number of nodes. `shards` must be sorted by hash range. `replicas` is
/// the number of replicas that each shard gets.
pub(crate) fn demands(policy: &Policy, shards: &[HashRange], nodes: usize, replicas: usize) -> Vec<NodeDemand> {
    if !policy.follows_cluster() {
        return vec![NodeDemand::Nothing; shards.len()];
    }
    let needed = needed_shards(policy, nodes, replicas);
    let mut demands = vec![NodeDemand::Stay; shards.len()];
    let mut widest: Vec<usize> = (0..shards.len()).collect();
    // Equally wide shards keep their order.
    widest.sort_by_key(|&at| Reverse(width(shards[at])));
    let missing = needed.saturating_sub(shards.len());
    // Shards of half the greatest width wait. A split that ends could otherwise shift the choice among them, while one
    // of them is already being split. The keyspace would then get a shard too many, and merge it again.
    let greatest = shards.iter().copied().map(width).max().unwrap_or(0);
    widest.retain(|&at| width(shards[at]) > greatest / 2);
    widest.into_iter().take(missing).for_each(|at| demands[at] = NodeDemand::Split);
    let mut narrowest: Vec<usize> = (1..shards.len()).collect();
    narrowest.sort_by_key(|&right| width(shards[right - 1]) + width(shards[right]));
    let mut surplus = shards.len().saturating_sub(needed);
    for right in narrowest {
        if surplus > 0 && demands[right - 1..=right] == [NodeDemand::Stay; 2] {
            demands[right - 1..=right].fill(NodeDemand::Nothing);
            surplus -= 1;
        }
    }
    demands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_split_until_each_node_has_some_and_only_a_surplus_may_be_merged() {
        let letters = |policy: &Policy, shards: &[HashRange], nodes| -> String {
            let letter = |demand| match demand {
                NodeDemand::Nothing => '-',
                NodeDemand::Stay => 'o',
                NodeDemand::Split => 'S',
            };
            demands(policy, shards, nodes, policy.replicas() as usize).into_iter().map(letter).collect()
        };
        let equal = HashRange::divide(4);
        let (halves, quarters) = (HashRange::divide(2), HashRange::divide(4));
        let uneven = [halves[0], quarters[2], quarters[3]];
        let policy = Policy::by_load().with_replicas(2).unwrap();
        for (shards, nodes, expected) in [
            (&equal[..], 4, "oooo"),
            (&equal[..], 5, "Sooo"),
            (&equal[..], 7, "SSSo"),
            (&equal[..], 99, "SSSS"),
            (&equal[..], 3, "--oo"),
            (&equal[..], 2, "----"),
            (&[HashRange::ALL][..], 2, "o"),
            (&[HashRange::ALL][..], 3, "S"),
            (&uneven[..], 4, "Soo"),
            (&uneven[..], 5, "Soo"),
            (&uneven[..], 2, "o--"),
            (&[HashRange::ALL][..], 0, "o"),
        ] {
            assert_eq!(letters(&policy, shards, nodes), expected, "{shards:?} on {nodes} nodes");
        }
        assert_eq!(demands(&policy, &[HashRange::ALL], 5, 5), [NodeDemand::Stay], "each node has a replica already");
        let four = policy.clone().with_shards(4..=4).unwrap();
        assert_eq!([1, 9].map(|nodes| letters(&four, &equal, nodes)), ["oooo", "oooo"], "the policy fixes the count");
        assert_eq!(letters(&Policy::new(), &equal, 9), "----");
    }
}
