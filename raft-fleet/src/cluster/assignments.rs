//! The stored places of groups, which the planner (`balancing.rs`) sets. A group without an *entry* is placed by the
//! hash of `placement.rs`. The hash also fills the gaps in an entry, so a drain or a repair never waits for the planner.
//!
//! No entry can weaken the spread over zones, because each replica goes to a zone that has the fewest so far.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rafted_value::messages;

use super::{Cluster, Delta, NodeRecord, Refusal, placement};

messages! {
    #[derive(Default)]
    pub(crate) struct Assignments {
        /// The log index of the last change; 0 while older programs may run.
        changed_at: u64,
        pub(crate) is_paused: bool,
        /// The nodes whose disks are nearly full. The hash chooses them last.
        pub(crate) full: BTreeSet<String>,
        entries: BTreeMap<String, Arc<Entry>>,
    }

    pub(crate) struct Entry {
        /// The preferred leader comes first.
        nodes: Vec<String>,
        changed_at: u64,
    }

    /// A change of the assignments. Idempotent.
    pub(crate) enum Assign {
        Groups(Vec<Placing>),
        Full(BTreeSet<String>),
        Paused(bool),
    }

    /// The nodes for a group. They are ignored if the group has changed after the log index `known_at`.
    pub(crate) struct Placing {
        pub(crate) group: String,
        pub(crate) known_at: u64,
        pub(crate) nodes: Vec<String>,
    }
}

impl Assignments {
    pub(crate) fn is_unused(&self) -> bool {
        self.changed_at == 0
    }

    /// Returns the nodes of a group's entry, including those that are gone.
    pub(crate) fn of(&self, group: &str) -> Option<&[String]> {
        self.entries.get(group).map(|entry| &entry.nodes[..])
    }

    pub(super) fn changed_since(&self, index: u64) -> impl Iterator<Item = &String> {
        self.entries.iter().filter(move |(_, entry)| entry.changed_at > index).map(|(group, _)| group)
    }

    pub(super) fn since(&self, index: u64) -> Self {
        let entries = super::changed(&self.entries, |entry| entry.changed_at > index);
        Self { entries, full: self.full.clone(), ..*self }
    }

    /// Applies the result of [`Assignments::since`].
    pub(super) fn apply(&mut self, Self { changed_at, is_paused, full, entries }: Self) {
        if changed_at > self.changed_at {
            (self.changed_at, self.is_paused, self.full) = (changed_at, is_paused, full);
            self.entries.extend(entries);
        }
    }

    pub(super) fn remove(&mut self, group: &str) -> Option<Arc<Entry>> {
        self.entries.remove(group)
    }

    fn insert(&mut self, index: u64, group: String, nodes: Vec<String>) {
        self.entries.insert(group, Arc::new(Entry { nodes, changed_at: index }));
        self.changed_at = index;
    }
}

impl Delta {
    /// Separates the assignments, so that a message can carry them.
    pub(crate) fn split(mut self) -> (Self, Assignments) {
        let assignments = std::mem::take(&mut self.assignments);
        (self, assignments)
    }

    pub(crate) fn with(self, assignments: Assignments) -> Self {
        Self { assignments, ..self }
    }
}

impl Cluster {
    pub(super) fn assign(&mut self, index: u64, change: Assign) -> Result<(), Refusal> {
        match change {
            Assign::Groups(groups) => {
                for Placing { group, known_at, nodes } in groups {
                    let placed_at = self.assignments.entries.get(&group).map_or(0, |entry| entry.changed_at);
                    if self.group(&group).is_some_and(|record| record.changed_at.max(placed_at) <= known_at) {
                        self.assignments.insert(index, group, nodes);
                    }
                }
            }
            Assign::Full(nodes) => self.assignments.full = nodes,
            Assign::Paused(is_paused) => self.assignments.is_paused = is_paused,
        }
        (self.changed_at, self.assignments.changed_at) = (index, index);
        Ok(())
    }

    /// Keeps a new group away from full disks.
    pub(super) fn assign_new(&mut self, index: u64, group: &str, replicas: u32) {
        if !self.assignments.full.is_empty() {
            self.assignments.insert(index, group.to_owned(), Vec::new());
            let nodes = self.places(group, replicas).into_iter().map(str::to_owned).collect();
            self.assignments.insert(index, group.to_owned(), nodes);
        }
    }

    /// Chooses up to `count` of `nodes` for a group, the preferred leader first.
    pub(super) fn choose<'a>(
        &self,
        group: &str,
        nodes: impl Iterator<Item = (&'a String, &'a NodeRecord)>,
        count: u32,
    ) -> Vec<&'a str> {
        let nodes = nodes.map(|(name, node)| (name.as_str(), node.zone.as_str()));
        let Some(stored) = self.assignments.of(group) else {
            return placement::place(group, nodes, count as usize);
        };
        let rank = |name: &str| {
            let position = stored.iter().position(|node| node == name);
            position.unwrap_or_else(|| stored.len() + usize::from(self.assignments.full.contains(name)))
        };
        let mut chosen = placement::place_ranked(group, nodes, count as usize, rank);
        // The zones decide who is chosen, and the entry decides who leads.
        chosen.sort_by_key(|name| rank(name));
        chosen
    }
}

#[cfg(test)]
mod tests;
