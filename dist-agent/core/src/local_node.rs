//! The layers on which a node's agents run: the fleet (all Raft groups) and the keyspaces (sharded key-value maps). A
//! node either runs as a standalone program with an HTTP server, or is embedded in a user's program. Both kinds of node
//! use this code, so they start and stop the layers in the same order.
//!
//! ```text
//!   start: fleet --> keyspaces --> (wait to join the cluster) --> agents --> (wait until the leaders answer)
//!   stop:  agents --> keyspaces --> fleet
//! ```

use std::sync::Arc;
use std::time::Duration;

use raft_fleet::{FleetBuilder, FleetError};
use raft_kv::{KeyedTypes, Kv};

use crate::agents::nodes::type_conflict;
use crate::agents::{Agents, NodeOwner, retiring};
use crate::config::AgentsConfig;
use crate::quotas::client::Quotas;
use crate::state_machine::registry::Registry;

/// A starting node calls `check_leaders` until the check succeeds. This is the pause between two calls.
const READY_RETRY: Duration = Duration::from_millis(100);

/// How long a readiness check waits for a leader's answer. This is longer than most elections take, and shorter than
/// the timeout of a load balancer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running node, which may not be part of its cluster yet. Clones refer to the same node.
#[derive(Debug, Clone)]
pub struct LocalNode {
    kv: Kv,
    registry: Arc<Registry>,
    config: AgentsConfig,
}

impl LocalNode {
    /// Starts the fleet and the keyspaces. The node joins its cluster in the background.
    pub async fn start(
        fleet: FleetBuilder,
        types: KeyedTypes,
        registry: Arc<Registry>,
        config: AgentsConfig,
    ) -> Result<Self, FleetError> {
        crate::agents::indexing::refreshing::add_executable(&registry);
        let (fleet, types) = Agents::register(fleet, types, registry.clone(), &config)?;
        let fleet = fleet.start().await?;
        Ok(Self { kv: Kv::start(fleet, types), registry, config })
    }

    /// The keyspaces, which also give access to the fleet.
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// Waits until the node has joined its cluster and can serve requests to agents.
    pub async fn agents(&self, owner: NodeOwner) -> Result<Agents, FleetError> {
        self.kv.fleet().ready().await?;
        let fleet = self.kv.fleet();
        if let Some(why) = type_conflict(&fleet.nodes(), fleet.name().as_str(), &self.registry) {
            return Err(FleetError::Setting(why));
        }
        retiring::check_cluster(fleet, &self.registry).await.map_err(FleetError::Setting)?;
        self.kv.ready().await;
        self.registry.store_types().map_err(FleetError::Setting)?;
        let agents = Agents::on_node(self.kv.clone(), self.registry.clone(), self.config.clone(), owner).await;
        while let Err(reason) = check_leaders(&self.kv, agents.quotas()).await {
            tracing::debug!(reason, "node not ready yet; will retry");
            tokio::time::sleep(READY_RETRY).await;
        }
        Ok(agents)
    }

    /// Shuts down the keyspaces, then the fleet. The caller must shut down this node's `Agents` first.
    pub async fn shutdown(&self) {
        self.kv.shutdown().await;
        self.kv.fleet().shutdown().await;
    }
}

/// Checks that this node gets answers from the leaders of three Raft groups. The first group stores the quotas
/// (tenants), and the second stores the list of keyspaces. The third, the *cluster group*, stores the list of nodes and
/// groups. The error names the first group whose leader does not answer.
pub async fn check_leaders(kv: &Kv, quotas: &Quotas) -> Result<(), String> {
    if !kv.fleet().is_ready() {
        return Err("this node is currently not part of its cluster".to_owned());
    }
    let quotas = async {
        let probe = quotas.probe(PROBE_TIMEOUT).await;
        probe.map_err(|error| format!("the group that stores the quotas does not answer: {error}"))
    };
    let keyspaces = async {
        match tokio::time::timeout(PROBE_TIMEOUT, kv.keyspaces()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(format!("the group that lists the keyspaces does not answer: {error}")),
            Err(_) => Err(format!("the group that lists the keyspaces did not answer within {PROBE_TIMEOUT:?}")),
        }
    };
    let cluster = async {
        let answers = kv.fleet().reaches_cluster(PROBE_TIMEOUT).await;
        answers.then_some(()).ok_or_else(|| format!("the cluster group did not answer within {PROBE_TIMEOUT:?}"))
    };
    let (quotas, keyspaces, cluster) = tokio::join!(quotas, keyspaces, cluster);
    quotas.and(keyspaces).and(cluster)
}
