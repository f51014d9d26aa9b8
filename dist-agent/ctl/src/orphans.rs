//! `ctl agents --end`, which deletes the agents of a module that no node has any more.

use std::collections::BTreeSet;

use dist_agent_api::bodies::AgentDeleteQuery;
use dist_agent_api::routes;
use serde_json::json;

use super::{Answer, Client, CtlError, lists};

pub(super) fn end(client: &Client, quota: Option<&str>, module: &str, force: bool) -> Result<Answer, CtlError> {
    if client.ask(&routes::MODULES.at(&[]))?.body.modules.iter().any(|known| known.name == module) {
        return Err(CtlError::Input(format!(
            "nothing was ended, because a node still has the module {module:?}: retire it on all nodes first, or end \
             single agents with `ctl end`"
        )));
    }
    let (agents, query) = (
        lists::all_agents(client, quota, Some(module))?,
        AgentDeleteQuery { module: Some(module.to_owned()), all: false, force },
    );
    for quota in BTreeSet::from_iter(agents.iter().filter_map(|agent| agent.quota.as_deref())) {
        client.ask_patiently(&routes::END_AGENTS.at(&[quota]).query(&query))?;
    }
    Ok(Answer::new(format!("ended agents of {module:?}: {}\n", agents.len()), json!({"ended": agents.len()})))
}
