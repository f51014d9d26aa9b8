//! The routes `/v1/whoami`, which describes the requesting client, and `/v1/modules`, which lists the agent types.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Request, State};
use dist_agent_api::Role;
use dist_agent_api::bodies::{ModuleList, ModuleRow, WhoAmI};
use dist_agent_auth::ApiClient;
use dist_agent_core::agents::LocalAgents;
use dist_agent_core::agents::nodes::modules_of;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::{indexes, methods};
use raft_fleet::info::{NodeInfo, NodeState};

use super::Shared;
use crate::node::http::answer::Answer;

/// Returns the client that sent the request, with its role and the quotas (tenants) that it may use. If the node was
/// started without a list of clients, there is no authentication, and every client is an admin.
pub(super) async fn whoami(State(shared): State<Shared>, request: Request) -> Result<Answer<WhoAmI>, ApiError> {
    let node = shared.serving()?.fleet().name().to_string();
    let client = request.extensions().get::<Arc<ApiClient>>();
    let (name, quotas) = (client.map(|client| client.name.clone()), client.and_then(|client| client.quotas.clone()));
    let role = client.map_or(Role::Admin, |client| client.role).to_string();
    Answer::json(&WhoAmI { name, role, quotas: quotas.map(Vec::from_iter), node })
}

/// Lists the agent types that at least one node knows.
pub(super) async fn modules(State(shared): State<Shared>) -> Result<Answer<ModuleList>, ApiError> {
    let serving = shared.serving()?;
    let nodes: Vec<NodeInfo> =
        serving.fleet().nodes().into_iter().filter(|node| node.state != NodeState::Dead).collect();
    let known: Vec<(&str, BTreeMap<&str, u32>)> =
        nodes.iter().map(|node| (node.name.as_str(), modules_of(node))).collect();
    let mut newest = BTreeMap::<&str, u32>::new();
    for (module, version) in known.iter().flat_map(|(_, modules)| modules) {
        let found = newest.entry(module).or_default();
        *found = (*found).max(*version);
    }
    let row = |(module, newest): (&&str, &u32)| {
        let lacking = known.iter().filter(|(_, modules)| !modules.contains_key(module)).map(|(node, _)| *node);
        ModuleRow {
            name: (*module).to_owned(),
            version: LocalAgents::new(&serving.agents).version_for_all(module),
            newest: *newest,
            lacking: lacking.map(str::to_owned).collect(),
            methods: shared.codecs.get(module).and_then(|codec| Some(methods::rows(codec.description()?))),
            indexes: shared.codecs.get(module).and_then(|codec| indexes::descriptions(codec.description()?)),
            shows_state: shared.codecs.shows(module),
        }
    };
    Answer::json(&ModuleList { modules: newest.iter().map(row).collect() })
}
