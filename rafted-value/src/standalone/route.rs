//! Finds the addresses of the members of a standalone group (one that runs without `raft-fleet`). The addresses come
//! from the group's membership. Until the replica has a membership, they come from the `ReplicaBuilder` that started
//! the replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use batched_comm::{Endpoint, NodeName};
use checked_locks::Mutex;

use crate::client::Route;
use crate::replica::UntypedReplica;
use crate::rpc::ClusterTag;
use crate::status::Member;

pub(super) struct MemberRoute {
    endpoint: Endpoint,
    here: String,
    /// The addresses that were passed to the builder. They may be newer than the addresses in the membership.
    configured: BTreeMap<String, SocketAddr>,
    replica: UntypedReplica,
    leader: Mutex<Option<String>>,
}

impl MemberRoute {
    pub(super) fn new(endpoint: Endpoint, configured: BTreeMap<String, SocketAddr>, replica: UntypedReplica) -> Self {
        let here = endpoint.name().as_str().to_owned();
        Self { endpoint, here, configured, replica, leader: Mutex::new(None) }
    }
}

impl Route for MemberRoute {
    fn here(&self) -> &str {
        &self.here
    }

    fn local(&self, _group: &str) -> Option<UntypedReplica> {
        Some(self.replica.clone())
    }

    fn nodes(&self, _group: &str) -> Vec<String> {
        let status = self.replica.status();
        let mut nodes: Vec<String> = status.members.replicas.into_values().map(|member| member.name).collect();
        // A joining replica may have a stale membership or none at all, so add the members that were passed to the
        // builder.
        if !status.members.voters.iter().any(|voters| voters.contains(&status.replica)) {
            nodes.extend(self.configured.keys().cloned());
        }
        nodes.sort();
        nodes.dedup();
        nodes
    }

    fn identity(&self, _group: &str) -> Option<(ClusterTag, u64)> {
        Some((self.replica.spec().cluster, self.replica.sender().incarnation()))
    }

    fn leader(&self, _group: &str) -> Option<String> {
        let known = self.leader.lock().clone();
        known.or_else(|| self.replica.status().leader_member().map(|(_, member)| member.name.clone()))
    }

    fn set_leader(&self, _group: &str, node: Option<&str>) {
        let mut leader = self.leader.lock();
        // Skip the allocation if the leader is unchanged. That is the usual case, because this function runs after
        // every answer.
        if leader.as_deref() != node {
            *leader = node.map(str::to_owned);
        }
    }

    fn learn(&self, member: &Member) {
        if member.addresses.is_empty() || member.name == self.here {
            return;
        }
        set_addresses(&self.endpoint, &self.configured, member);
    }
}

/// Gives the endpoint a member's addresses, followed by the address that was configured for that member.
pub(super) fn set_addresses(endpoint: &Endpoint, configured: &BTreeMap<String, SocketAddr>, member: &Member) {
    match member.name.parse::<NodeName>() {
        Ok(name) => {
            let configured = configured.get(&member.name).filter(|address| !member.addresses.contains(address));
            endpoint.set_peer(&name, member.addresses.iter().chain(configured).copied().collect());
        }
        Err(error) => {
            tracing::warn!(member = member.name, %error, "member not reachable: its name is not a valid node name")
        }
    }
}
