//! The commands that add, change and remove groups. They run in the cluster group, the Raft group that stores which
//! nodes and groups exist.
//!
//! The *founders* of a group are the nodes that create its first replicas. A group is *founded* once the cluster group
//! has recorded these replicas. A group that is assigned to N nodes needs more than N / 2 founders. Otherwise,
//! acknowledged commands would be on fewer disks than users expect. A node can be a founder only if its program has
//! registered the group's type. If there are too few founders, the group waits, and `Fleet::groups` shows which nodes
//! lack the type.
//!
//! A *draining* node is one that moves its replicas away in order to leave the cluster. It is never chosen as a
//! founder, even if too few other nodes are left. A founder holds an empty replica while the group waits, and that
//! replica would keep the node from leaving.
//!
//! When a group has elected its first leader, it reports this to the cluster group. But the new group may acknowledge
//! commands before that report. So a founded group is assumed to have data, even if it has never reported a leader. If
//! such a group has no leader, it is listed as leaderless, and an operator must recover it from the remaining replicas.
//! The cluster chooses new founders automatically only if the group's data is permanently lost. That is the case when
//! every founder has been removed from the cluster, or has registered with another data directory. A founder that was
//! only declared dead may still return with its data, so its data does not count as lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    CLUSTER_GROUP, Cluster, FirstMember, Forgotten, GroupPhase, GroupRecord, InitialValue, MAX_INITIAL_VALUES,
    NodePhase, Refusal, RemovedGroup,
};
use crate::cluster::replica_report::{Recovery, Survivor};

impl Cluster {
    pub(super) fn add_group(
        &mut self,
        index: u64,
        name: String,
        type_name: String,
        replicas: u32,
        value: Option<InitialValue>,
    ) -> Result<(), Refusal> {
        if self.groups.contains_key(&name) || name == CLUSTER_GROUP {
            return Err(Refusal::GroupExists);
        }
        if let Some(removed) = self.removed.get(&name) {
            return Err(Refusal::CleanupOngoing { pending: removed.pending.iter().cloned().collect() });
        }
        let founders = self.eligible_founders(&name, replicas, &type_name, &[]);
        if founders.is_empty() {
            return Err(Refusal::NoNodes);
        }
        if value.is_some() && self.initial_values.len() >= MAX_INITIAL_VALUES {
            return Err(Refusal::TooManyInitialValues);
        }
        let group = GroupRecord {
            type_name,
            replicas,
            has_initial_value: value.is_some(),
            is_importing: value.as_ref().is_some_and(|initial| initial.value.as_reference().is_some()),
            incarnation: index,
            phase: GroupPhase::Forming { founders },
            recovery: None,
            changed_at: index,
        };
        self.assign_new(index, &name, replicas);
        self.initial_values.extend(value.map(|value| (name.clone(), Arc::new(value))));
        self.groups.insert(name, Arc::new(group));
        self.changed_at = index;
        Ok(())
    }

    pub(super) fn reform(
        &mut self,
        index: u64,
        name: &str,
        incarnation: u64,
        without: &[String],
    ) -> Result<(), Refusal> {
        let group = self.group_of(name, incarnation)?.clone();
        let founders = self.eligible_founders(name, group.replicas, &group.type_name, without);
        match &group.phase {
            // Accept even an empty list of new founders. A refusal could block a drain, because a former founder must
            // keep its empty replica until this command succeeds. The command `Found` checks later that there are
            // enough founders.
            GroupPhase::Forming { .. } => {}
            GroupPhase::Founded { founders: lost } if self.are_all_lost(lost) => {
                self.check_founder_count(name, group.replicas, founders.len())?;
            }
            GroupPhase::Founded { .. } | GroupPhase::Running | GroupPhase::Recovering => return Err(Refusal::Outdated),
        }
        let group = self.group_of(name, incarnation)?;
        (group.phase, group.incarnation, group.changed_at) = (GroupPhase::Forming { founders }, index, index);
        self.changed_at = index;
        Ok(())
    }

    pub(super) fn found(
        &mut self,
        index: u64,
        name: &str,
        incarnation: u64,
        replicas: &[(String, u64, u64)],
    ) -> Result<(), Refusal> {
        let group = self.group_of(name, incarnation)?;
        let (wanted, phase) = (group.replicas, group.phase.clone());
        let GroupPhase::Forming { founders } = phase else { return Err(Refusal::Outdated) };
        if !founders.iter().eq(replicas.iter().map(|(node, _, _)| node)) {
            return Err(Refusal::Outdated);
        }
        self.check_founder_count(name, wanted, founders.len())?;
        let mut founders = Vec::new();
        for (node, node_id, replica) in replicas {
            let record = self.node_with_id(node, *node_id)?;
            if record.phase == NodePhase::Draining {
                return Err(Refusal::Outdated);
            }
            let zone = record.zone.clone();
            founders.push(FirstMember { node: node.clone(), node_id: *node_id, zone, replica: *replica });
        }
        let group = self.group_of(name, incarnation)?;
        (group.phase, group.changed_at) = (GroupPhase::Founded { founders }, index);
        self.changed_at = index;
        Ok(())
    }

    pub(super) fn set_running(&mut self, index: u64, name: &str, incarnation: u64) -> Result<(), Refusal> {
        let group = self.group_of(name, incarnation)?;
        match group.phase {
            GroupPhase::Forming { .. } => return Err(Refusal::Outdated),
            GroupPhase::Running => {}
            GroupPhase::Founded { .. } | GroupPhase::Recovering => {
                (group.phase, group.is_importing, group.changed_at) = (GroupPhase::Running, false, index);
                self.changed_at = index;
                self.initial_values.remove(name);
            }
        }
        Ok(())
    }

    pub(super) fn remove_group(&mut self, index: u64, name: &str) -> Result<(), Refusal> {
        let incarnation = self.groups.get(name).ok_or(Refusal::GroupNotFound)?.incarnation;
        self.forget(index, Forgotten::Group(name.to_owned()));
        self.initial_values.remove(name);
        let alive = self.nodes().filter(|(_, node)| node.phase != NodePhase::Dead);
        let pending: BTreeSet<_> = alive.map(|(name, _)| name.clone()).collect();
        if !pending.is_empty() {
            let removed = RemovedGroup { incarnation, pending, changed_at: index };
            self.removed.insert(name.to_owned(), Arc::new(removed));
        }
        Ok(())
    }

    pub(super) fn set_replicas(&mut self, index: u64, name: &str, replicas: u32) -> Result<(), Refusal> {
        let group = Arc::make_mut(self.groups.get_mut(name).ok_or(Refusal::GroupNotFound)?);
        if group.replicas != replicas {
            (group.replicas, group.changed_at) = (replicas, index);
            self.changed_at = index;
        }
        Ok(())
    }

    pub(super) fn cleaned_up(&mut self, index: u64, node: &str, groups: &[(String, u64)]) -> Result<(), Refusal> {
        for (name, incarnation) in groups {
            let Some(removed) = self.removed.get_mut(name).filter(|removed| removed.incarnation == *incarnation) else {
                continue;
            };
            let removed = Arc::make_mut(removed);
            if removed.pending.remove(node) {
                removed.changed_at = index;
                self.changed_at = index;
            }
            if removed.pending.is_empty() {
                self.forget(index, Forgotten::RemovedGroup(name.clone()));
            }
        }
        Ok(())
    }

    /// Recovers a group that has lost its majority. The group gets a new *incarnation*, a number that distinguishes it
    /// from the group before the recovery. The surviving replicas become the members of the new incarnation, and all
    /// other replicas are then deleted. Repeating the same recovery changes nothing.
    ///
    /// `absent` lists the nodes that did not answer when the recovery was planned. The recovery abandons their
    /// replicas. If one of these nodes is reachable again, the command is refused, because the group may have its
    /// majority back. The cluster group cannot see whether that node still has its replica, so it assumes that the node
    /// does.
    pub(super) fn recover(
        &mut self,
        index: u64,
        name: &str,
        recovery: Recovery,
        absent: &[(String, u64)],
    ) -> Result<(), Refusal> {
        let group = self.groups.get(name).ok_or(Refusal::GroupNotFound)?;
        if group.recovery.as_ref().is_some_and(|made| made.is_same(&recovery)) {
            return Ok(());
        }
        let is_chosen = |survivor: &Survivor| survivor.member.replica == recovery.chosen;
        if !recovery.survivors.iter().any(is_chosen) {
            return Err(Refusal::Outdated);
        }
        if let Some((node, _)) = absent.iter().find(|(node, node_id)| self.reaches(node, *node_id)) {
            return Err(Refusal::Answers { node: node.clone() });
        }
        let group = self.group_of(name, recovery.ended)?;
        match group.phase {
            // The group has only empty replicas, so there is nothing to recover.
            GroupPhase::Forming { .. } => return Err(Refusal::Outdated),
            // The group may have had a leader, and acknowledged commands, before it could report the leader to the
            // cluster group.
            GroupPhase::Founded { .. } | GroupPhase::Running | GroupPhase::Recovering => {}
        }
        (group.phase, group.incarnation, group.changed_at) = (GroupPhase::Recovering, index, index);
        (group.recovery, group.is_importing) = (Some(recovery), false);
        self.changed_at = index;
        Ok(())
    }

    /// Returns the groups that have never reported a leader. The groups that have waited longest come first, because
    /// callers handle them in this order. If they were sorted by name, new groups could starve an old one.
    pub(crate) fn new_groups(&self) -> Vec<(&String, &GroupRecord)> {
        let is_new =
            |group: &GroupRecord| matches!(group.phase, GroupPhase::Forming { .. } | GroupPhase::Founded { .. });
        let mut groups: Vec<_> = self.groups().filter(|(_, group)| is_new(group)).collect();
        groups.sort_by_key(|(_, group)| group.incarnation);
        groups
    }

    pub(super) fn initial_value(&self, name: &str, incarnation: u64) -> Option<&InitialValue> {
        self.group(name).filter(|group| group.incarnation == incarnation)?;
        self.initial_values.get(name).map(Arc::as_ref)
    }

    pub(super) fn group_of(&mut self, name: &str, incarnation: u64) -> Result<&mut GroupRecord, Refusal> {
        let group = self.groups.get_mut(name).ok_or(Refusal::GroupNotFound)?;
        if group.incarnation != incarnation {
            return Err(Refusal::Outdated);
        }
        Ok(Arc::make_mut(group))
    }

    /// Returns the nodes that can create the first replicas of the group. They are active and reachable,
    /// have registered the group's type, and are not in `without`.
    pub(super) fn eligible_founders(
        &self,
        group: &str,
        replicas: u32,
        type_name: &str,
        without: &[String],
    ) -> Vec<String> {
        let able = self.active().filter(|(_, node)| node.unreachable_since.is_none());
        let able = able.filter(|(name, node)| node.types.contains(type_name) && !without.contains(name));
        self.choose(group, able, self.effective_replicas(replicas)).into_iter().map(str::to_owned).collect()
    }

    fn check_founder_count(&self, group: &str, replicas: u32, able: usize) -> Result<(), Refusal> {
        let needed = self.founders_needed(group, replicas);
        if able < needed {
            return Err(Refusal::TooFewNodes { able: able as u64, needed: needed as u64 });
        }
        Ok(())
    }

    /// Whether the data of all founders is permanently lost. A founder's data is lost if the node was removed, or is
    /// now registered with another data directory.
    pub(crate) fn are_all_lost(&self, founders: &[FirstMember]) -> bool {
        let is_here =
            |founder: &FirstMember| self.node(&founder.node).is_some_and(|node| node.node_id == founder.node_id);
        !founders.iter().any(is_here)
    }
}
