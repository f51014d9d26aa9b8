//! The cluster's minimum number of replicas, which raises the number of replicas of its groups.
//!
//! Each node publishes its configured minimum as an attribute, and the highest one counts. So a single node can raise
//! the minimum, but a single node with a forgotten setting cannot lower it. The groups' records keep the numbers that
//! their creators gave, and these apply again when the minimum is lowered.

use super::Cluster;
use crate::config::{ALLOWED_MIN_REPLICAS, USUAL_REPLICAS};

/// The attribute in which a node publishes a minimum above [`USUAL_REPLICAS`].
pub(crate) const ATTRIBUTE: &str = "raft-fleet.min-replicas";

impl Cluster {
    /// Returns the highest minimum of any registered node, even a dead one.
    pub(crate) fn min_replicas(&self) -> u32 {
        let published = self.nodes().filter_map(|(_, node)| node.attributes.get(ATTRIBUTE)?.parse::<u32>().ok());
        published.filter(|min| ALLOWED_MIN_REPLICAS.contains(min)).max().unwrap_or(USUAL_REPLICAS)
    }

    /// Returns the number of replicas that a group gets if its record has the number `recorded`. A group with one or
    /// two replicas was not meant to survive a failure, and keeps its number.
    pub(crate) fn effective_replicas(&self, recorded: u32) -> u32 {
        if recorded < USUAL_REPLICAS { recorded } else { recorded.max(self.min_replicas()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cluster::tests::cluster_of;

    #[test]
    fn the_highest_minimum_raises_all_groups_that_should_survive_a_failure() {
        let table = [
            (9, ["", "99"], [1, 2, 3, 6], 5),
            (9, ["", "5"], [1, 2, 5, 6], 5),
            (9, ["7", "5"], [1, 2, 7, 7], 7),
            (4, ["5", "5"], [1, 2, 4, 4], 3),
        ];
        for (nodes, published, expected, voters) in table {
            let mut cluster = cluster_of(&vec![(true, "t"); nodes]);
            for (node, min) in cluster.nodes.values_mut().zip(published) {
                Arc::make_mut(node).attributes.insert(ATTRIBUTE.to_owned(), min.to_owned());
            }
            let places = [1, 2, 3, 6].map(|recorded| cluster.places("g", recorded).len());
            let founders = [1, 2, 3, 6].map(|recorded| cluster.eligible_founders("g", recorded, "t", &[]).len());
            assert_eq!((places, founders, cluster.voters(5).len()), (expected, expected, voters), "{published:?}");
        }
    }
}
