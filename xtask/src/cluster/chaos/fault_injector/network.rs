//! The faults of the network: cuts and slow links.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow};
use testkit::relay::Link;

use super::{FaultInjector, State};
use crate::cluster::chaos::faults::Fault;

impl FaultInjector<'_, '_> {
    /// Returns the links that the fault blocks, as `(source, target)` pairs of node indexes.
    pub(super) fn links(&self, fault: &Fault) -> Result<Vec<(usize, usize)>> {
        let all = || 0..self.plan.nodes.names().len();
        let index = |name: &String| self.index(name);
        Ok(match fault {
            Fault::Split(side) => {
                let side = side.iter().map(index).collect::<Result<BTreeSet<_>>>()?;
                let apart = |(one, other): &(usize, usize)| side.contains(one) != side.contains(other);
                all().flat_map(|one| all().map(move |other| (one, other))).filter(apart).collect()
            }
            Fault::Deafen(node) => {
                let node = index(node)?;
                all().map(|other| (other, node)).collect()
            }
            Fault::Silence(node) => {
                let node = index(node)?;
                all().map(|other| (node, other)).collect()
            }
            Fault::Cut(source, target) => vec![(index(source)?, index(target)?)],
            _ => Vec::new(),
        })
    }

    /// Sets the delay and the loss between `node` and all other nodes, in both directions.
    pub(super) fn set_links(&self, node: &str, link: Link) -> Result<()> {
        let node = self.index(node)?;
        let relays = self.plan.network.relays().context("this network cannot make links slow")?;
        for other in 0..self.plan.nodes.names().len() {
            relays.set_link(node, other, link);
            relays.set_link(other, node, link);
        }
        Ok(())
    }

    /// Blocks the links that the open faults require, and unblocks all other links.
    pub(super) fn apply_cuts(&self) -> Result<()> {
        let cut = self.open.iter().filter_map(|open| match &open.state {
            State::Cut { links, .. } => Some(links),
            _ => None,
        });
        let cut: BTreeSet<_> = cut.flatten().copied().collect();
        let count = self.plan.nodes.names().len();
        for direction in (0..count).flat_map(|one| (0..count).map(move |other| (one, other))) {
            self.plan.network.set_cut(direction.0, direction.1, cut.contains(&direction))?;
        }
        Ok(())
    }

    fn index(&self, name: &str) -> Result<usize> {
        self.plan.nodes.names().iter().position(|node| node == name).ok_or_else(|| anyhow!("no node is named {name:?}"))
    }
}
