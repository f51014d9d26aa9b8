//! The list of nodes and their attributes, for higher layers that distribute their own work over the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Subscription;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{ADMIN_TIMEOUT, Fleet};
use crate::cluster::Reply;
use crate::error::AttributeError;
use crate::info::NodeList;
use crate::node_context::Node;
use crate::node_membership::registration::send_registration;
use crate::upgrade;

/// The maximum total size of a node's attributes, keys and values together. `Fleet::set_attributes` enforces this
/// limit. The limit exists because every node stores the attributes of all nodes.
pub const MAX_ATTRIBUTES_BYTES: usize = 16 << 10;
/// How long one request to the cluster group may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

impl Fleet {
    /// Returns why the node has not joined its cluster yet: which nodes it is waiting for, and which settings conflict.
    /// Returns `None` if the node is not waiting, or has waited for only a few seconds.
    pub fn waits_for(&self) -> Option<String> {
        let node = self.node();
        if !node.is_running() {
            return node.local.lock().waiting_reason.clone();
        }
        let view = node.view.get();
        let names: Vec<&str> = view.nodes().map(|(name, _)| name.as_str()).collect();
        (!self.is_complete(&view)).then(|| {
            format!(
                "{} waits until {} nodes have joined the new cluster ({}). So far: {}. Start the others",
                node.name,
                node.joining.awaited_nodes(),
                node.joining.advice.bootstrap_expect,
                names.join(", ")
            )
        })
    }

    /// Watches the list of nodes.
    ///
    /// All nodes see the same versions of the list in the same order, although a node may skip versions. A new version
    /// reaches the returned receiver before this node acts on the change, and before [`Fleet::events`] reports it. To
    /// distribute your program's own work over the nodes, pass the list to [`place`](crate::place). Given the same
    /// list, all nodes compute the same placement.
    ///
    /// If you keep a borrow of the list for more than 250 ms, the node continues without waiting for you. All receivers
    /// then get the new version when your borrow ends.
    pub fn watch_nodes(&self) -> watch::Receiver<Arc<NodeList>> {
        self.node().view.nodes_for_users.subscribe()
    }

    /// Like [`Fleet::watch_nodes`], but the result gives copies of the list instead of borrows, so it never lags.
    pub fn subscribe_nodes(&self) -> Subscription<Arc<NodeList>> {
        self.node().view.subscribe_nodes()
    }

    /// Changes the attributes that all nodes can read in [`NodeInfo::attributes`](crate::info::NodeInfo::attributes).
    /// `Some` sets an attribute, and `None` removes it. Attributes that you do not list stay unchanged. When this
    /// returns, the cluster has stored the change, and it is visible on this node.
    ///
    /// The change lasts until the process ends. After a restart, the node has the attributes that you pass to its
    /// [builder](crate::FleetBuilder::attribute). If you change an attribute twice, the later change wins.
    pub fn set_attributes<'a>(
        &'a self,
        changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> impl Future<Output = Result<(), AttributeError>> + Send + 'a {
        let changes: BTreeMap<&str, Option<&str>> = changes.into_iter().collect();
        async move {
            change(self.node(), &changes)?;
            let published = tokio::time::timeout(ADMIN_TIMEOUT, publish_attributes(self.node()));
            published.await.map_err(|_| AttributeError::Late { waited: ADMIN_TIMEOUT })
        }
        .boxed()
    }
}

/// Changes the attributes that this node reports from now on.
fn change(node: &Node, changes: &BTreeMap<&str, Option<&str>>) -> Result<(), AttributeError> {
    if changes.contains_key(upgrade::ATTRIBUTE) {
        return Err(AttributeError::Reserved { key: upgrade::ATTRIBUTE.to_owned() });
    }
    let attributes = &mut node.local.lock().attributes;
    let mut changed = attributes.clone();
    for (&key, value) in changes {
        match value {
            Some(value) => changed.insert(key.to_owned(), (*value).to_owned()),
            None => changed.remove(key),
        };
    }
    let bytes = changed.iter().map(|(key, value)| key.len() + value.len()).sum();
    let max_bytes = MAX_ATTRIBUTES_BYTES;
    if bytes > max_bytes && changes.values().any(Option::is_some) {
        return Err(AttributeError::TooLarge { bytes, max_bytes });
    }
    *attributes = changed;
    Ok(())
}

async fn publish_attributes(node: &Node) {
    node.running().await;
    loop {
        let began = Instant::now();
        match send_registration(node, ATTEMPT_TIMEOUT).await {
            Ok(Reply::Done { index }) => return node.view.reach(index).await,
            Ok(Reply::Refused(refusal)) => tracing::debug!(%refusal, "attribute update was refused"),
            Err(error) => tracing::debug!(%error, "attribute update failed, retrying"),
        }
        tokio::time::sleep_until(began + PAUSE).await;
    }
}
