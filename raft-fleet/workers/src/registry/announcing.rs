//! Announces this node's role in a registry, and reads those of the other nodes. An *announcement* is an attribute of a
//! node, which all nodes of the cluster can read.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::AttributeError;
use raft_fleet::info::{ListedNode, NodeList, NodeState};
use raft_fleet::rafted_value::Gate;
use tokio::time::timeout;

use super::registry_node::{Input, RegistryNode};
use crate::names::directory::Mode;
use crate::names::run::ProcessId;
use crate::names::slots::{List, Participant};
use crate::worker::Worker;

/// The announcement of a node that runs workers of the registry.
const SERVES: &str = "serves";
/// The announcement of a node that has just joined, and will run workers. Earlier releases take it for [`USES`].
const STARTS: &str = "starts";
/// The announcement of a node that only uses the registry, or is about to leave.
const USES: &str = "uses";
/// How long to wait for the cluster to record that this node has left the registry. After this timeout, the registry
/// ends on this node anyway.
const RETRACT_TIMEOUT: Duration = Duration::from_secs(1);

impl<W: Worker> RegistryNode<W> {
    /// The key of the attribute with which a node announces that it takes part.
    fn attribute(&self) -> String {
        format!("workers.{}", self.mailbox)
    }

    /// The key of the attribute that this process sets when it closes the registry, and so discards its directory. If
    /// the process opens the registry again, it starts with an empty directory. The attribute shows the other nodes
    /// that they must then resend their data.
    fn ended_attribute(&self) -> String {
        format!("{}.ended", self.attribute())
    }

    /// Announces this node's current role.
    pub(super) async fn announce(&self) -> Result<(), AttributeError> {
        let Some(fleet) = self.fleet.upgrade() else { return Ok(()) };
        self.is_retracted.store(false, Ordering::SeqCst);
        let role = || match self.serves.load(Ordering::SeqCst) {
            _ if !self.settings.may_serve || self.leaves.load(Ordering::SeqCst) => USES,
            true => SERVES,
            false => STARTS,
        };
        loop {
            let now = role();
            let value = format!("{now} {}", self.settings.definition);
            fleet.set_attributes([(&*self.attribute(), Some(&*value))]).await?;
            // Repeat if the role has changed meanwhile. Another call of this method may have announced the new role,
            // and this call may then have overwritten it with the old role.
            if now == role() {
                return Ok(());
            }
        }
    }

    /// Announces that this node uses the registry. If `serves` is true and the node is selected, it also runs workers.
    pub(super) async fn join(&self, serves: bool) -> Result<(), AttributeError> {
        self.serves.store(serves, Ordering::SeqCst);
        self.announce().await
    }

    /// Ends the registry on this node. Afterwards, the node can open a registry with the same name again.
    pub(super) async fn close(&self) {
        // Withdraw the announcement before freeing the registry's name. In the opposite order, a new registry could
        // take the name first, and the withdrawal could remove that registry's announcement.
        let _ = timeout(RETRACT_TIMEOUT, self.retract()).await;
        let _ = self.inputs.send(Input::End);
        self.inputs.closed().await;
    }

    /// Withdraws the announcement that this node takes part. If the withdrawal times out, the fleet keeps retrying it
    /// until the cluster has recorded it.
    pub(super) async fn retract(&self) {
        let Some(fleet) = self.fleet.upgrade().filter(|_| !self.is_retracted.swap(true, Ordering::SeqCst)) else {
            return;
        };
        let revision = self.listed.get().revision.to_string();
        let changes = [(self.attribute(), None), (self.ended_attribute(), Some(&*revision))];
        let _ = fleet.set_attributes(changes.iter().map(|(key, value)| (&**key, *value))).await;
    }

    /// Returns what `node` has announced about this registry: its role, and its definition of the registry.
    pub(super) fn announced<'a>(&self, node: &'a ListedNode) -> Option<(&'a str, &'a str)> {
        node.info.attributes.get(&self.attribute())?.split_once(' ')
    }

    /// Looks for an active node that has defined the registry differently. Returns that node's name and its definition
    /// of the registry.
    pub(super) fn contradiction(&self, nodes: &NodeList) -> Option<(String, String)> {
        let mut active = nodes.nodes.iter().filter(|node| node.info.state == NodeState::Active);
        active.find_map(|node| {
            let (_, definition) = self.announced(node)?;
            (definition != self.settings.definition).then(|| (node.info.name.clone(), definition.to_owned()))
        })
    }

    /// Whether a node may run the previous release, whose leases are longer.
    pub(super) fn may_have_long_leases(&self) -> bool {
        const SHORT_LEASES: Gate = Gate::new(7);
        self.fleet.upgrade().map(|fleet| fleet.upgrade()).is_none_or(|upgrade| {
            !SHORT_LEASES.is_open(upgrade.nodes.iter().map(|node| node.reads).fold(upgrade.forms, u32::min))
        })
    }

    /// Returns the nodes that take part, and notes how to reach them.
    pub(super) fn list(&self, nodes: &NodeList) -> List {
        let (mut known, ended) = (BTreeMap::new(), self.ended_attribute());
        let member = |node: &ListedNode| {
            let (role, _) = self.announced(node).filter(|(_, definition)| *definition == self.settings.definition)?;
            let process = ProcessId { node_id: node.info.node_id, boot: node.info.boot };
            known.insert(process, (node.info.name.parse().ok()?, node.instance));
            Some(Participant {
                process,
                name: (&*node.info.name).into(),
                zone: (&*node.info.zone).into(),
                serves: role == SERVES && matches!(node.info.state, NodeState::Active | NodeState::Unreachable),
                is_starting: role == STARTS && node.info.state == NodeState::Active,
                is_reachable: node.unreachable_since.is_none() && node.info.state != NodeState::Dead,
                // The field `changed` must ignore changes that do not matter to the registry. Normally, `node.revision`
                // meets this requirement. But while a node is draining (moving its work to other nodes), each progress
                // report raises the node's revision. So for a draining node, use the time at which the drain began.
                changed: match node.info.state {
                    NodeState::Draining => node.info.since.as_millis(),
                    _ => node.revision,
                },
                generation: node.info.attributes.get(&ended).and_then(|number| number.parse().ok()).unwrap_or(0),
            })
        };
        let members = nodes.nodes.iter().filter_map(member).collect();
        *self.nodes.lock() = known;
        let has_long_leases = self.settings.mode == Mode::Consistent && self.may_have_long_leases();
        List { revision: nodes.revision, members, has_long_leases }
    }
}
