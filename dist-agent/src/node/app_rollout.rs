//! Compares this node's app with those of the other nodes, through the nodes' attributes. It refuses a release that
//! would abandon agents, and then keeps publishing the methods that fail here.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dist_agent_app::pool::Pool;
use dist_agent_app::versions::{Others, ReleaseRecord};
use dist_agent_core::agents::app_classes::{ALL_MISSING, ASIDE_ATTRIBUTE, CLASSES_ATTRIBUTE, listed};
use dist_agent_core::agents::listing::first_agents;
use dist_agent_core::id::AgentId;
use raft_fleet::info::{NodeInfo, NodeState};
use raft_fleet::{Fleet, FleetBuilder, FleetError};
use raft_kv::Kv;

/// The attribute with the ids of the releases that a node has accepted.
const RELEASES_ATTRIBUTE: &str = "agents.releases";
/// The attribute with the methods that keep failing on a node.
const FAILING_ATTRIBUTE: &str = "agents.failing";

/// The pause between two comparisons of failing methods, and after a failed request.
const INTERVAL: Duration = Duration::from_millis(500);

/// Adds the attributes of a node that has yet to check its release.
pub(super) fn with_attributes(mut builder: FleetBuilder, record: &ReleaseRecord) -> FleetBuilder {
    if let Some(classes) = joined(record.classes()) {
        builder = builder.attribute(CLASSES_ATTRIBUTE, &classes);
    }
    builder.attribute(ASIDE_ATTRIBUTE, ALL_MISSING)
}

/// Waits until the node has joined its cluster. Fails if the release drops a class that has agents.
pub(super) async fn check(kv: &Kv, record: &ReleaseRecord) -> Result<Others, FleetError> {
    kv.fleet().ready().await?;
    kv.ready().await;
    let mut others = Others::default();
    for node in other_nodes(kv.fleet()).filter(|node| node.state != NodeState::Dead) {
        others.classes.extend(listed(&node, CLASSES_ATTRIBUTE).map(str::to_owned));
        others.accepted.extend(listed(&node, RELEASES_ATTRIBUTE).filter_map(|id| id.parse::<u32>().ok()));
    }
    let dropped = record.dropped(&others);
    while !dropped.is_empty() {
        match first_agents(kv).await {
            Ok(mut agents) => {
                agents.retain(|module, _| dropped.contains(&module.as_str()));
                let Some(example) = agents.values().next() else { break };
                return Err(FleetError::Setting(refusal(record, &Vec::from_iter(agents.keys()), example)));
            }
            Err(error) => tracing::warn!(
                ?dropped,
                %error,
                "cannot check whether the missing classes have agents; will retry. To start without this check, run \
                 the previous app, or pass their names as `retired` to `serve`"
            ),
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(others)
}

fn refusal(record: &ReleaseRecord, classes: &[&String], example: &AgentId) -> String {
    let (fault, remedy) = match record.has_app() {
        true => ("the app is missing", "pass them to `serve` again, each with its former `name=`"),
        false => {
            ("this node has no --app, so it is missing", "give it the --app of the other nodes, or of its last start")
        }
    };
    format!(
        "{fault} the classes {classes:?}, which still have agents, such as {example}: {remedy}. To remove these \
         classes, write `serve(..., retired={classes:?})`, and end their agents"
    )
}

/// Records the release. The future publishes that, and compares the failing methods until it is dropped.
pub(super) fn accept(
    fleet: Fleet,
    record: &ReleaseRecord,
    others: &Others,
    pool: Option<Arc<Pool>>,
) -> impl Future<Output = ()> + use<> {
    let (aside, releases) = (joined(record.left_to(others)), joined(record.accept(others)));
    async move {
        let mut published = None;
        while published.is_none() || pool.is_some() {
            let failing = pool.as_ref().and_then(|pool| joined(failing_methods(&fleet, pool)));
            if published.as_ref() != Some(&failing) {
                let changes =
                    [(ASIDE_ATTRIBUTE, &aside), (RELEASES_ATTRIBUTE, &releases), (FAILING_ATTRIBUTE, &failing)];
                let result = fleet.set_attributes(changes.map(|(name, value)| (name, value.as_deref()))).await;
                published = result.is_ok().then_some(failing);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

fn failing_methods(fleet: &Fleet, pool: &Pool) -> BTreeSet<String> {
    let others = Vec::from_iter(other_nodes(fleet).filter(|node| node.state == NodeState::Active));
    let has_app = |node: &NodeInfo| node.attributes.contains_key(CLASSES_ATTRIBUTE);
    let can_take_over = others.iter().any(has_app) && fleet.min_replicas() > 1;
    let failing = BTreeSet::from_iter(others.iter().flat_map(|node| listed(node, FAILING_ATTRIBUTE)));
    pool.compare_failures(can_take_over.then_some(&failing))
}

fn other_nodes(fleet: &Fleet) -> impl Iterator<Item = NodeInfo> {
    fleet.nodes().into_iter().filter(|node| node.name != fleet.name().as_str())
}

/// Returns the value of an attribute, or `None` if there are no items.
fn joined(items: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    items.into_iter().map(|item| item.to_string()).reduce(|all, item| all + "," + &item)
}
