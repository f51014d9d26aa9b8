//! `ctl status`, and the commands that list nodes, groups, workers, shards and agents.

use dist_agent_api::bodies::{
    AgentListQuery, AgentRow, AllAgentsQuery, GroupRow, Health, NodeRow, ShardOfAll, ShardRow, Workers,
};
use dist_agent_api::{Code, routes};
use serde_json::json;

use super::table::render;
use super::{Answer, Client, CtlError, quota, redundancy, stale_note, top};
use crate::backup::report;
use crate::table::table;

pub(super) fn nodes(client: &Client) -> Result<Answer, CtlError> {
    Ok(client.list(&routes::NODES.at(&[]))?.shown(|list| node_table(&list.nodes) + stale_note(list.stale)))
}

fn node_table(nodes: &[NodeRow]) -> String {
    table!(nodes; name, state, left, zone, address, http, id)
}

pub(super) fn groups(client: &Client) -> Result<Answer, CtlError> {
    let list = client.list(&routes::GROUPS.at(&[]))?;
    Ok(list.shown(|list| table!(list.groups; name, state, leader, replicas, term) + stale_note(list.stale)))
}

pub(super) fn workers(client: &Client) -> Result<Answer, CtlError> {
    Ok(client.list(&routes::WORKERS.at(&[]))?.shown(|Workers { workers, unheard, .. }| {
        let text = table!(workers; name, r#type, kind, node, workers, busy, waiting, restarts, failed_at, failure);
        match unheard.join(", ").as_str() {
            "" => text,
            nodes => format!("{text}\nNodes not asked or not answering: {nodes}. Their workers are not listed.\n"),
        }
    }))
}

pub(super) fn status(client: &Client) -> Result<Answer, CtlError> {
    whole_status(client).or_else(|error| {
        // The full status is not available if the cluster has no majority. Show the list of health problems instead,
        // because any node can report that list on its own.
        match top::health(client) {
            (Some(Health { problems, .. }), text) if !problems.is_empty() => {
                Ok(Answer { json: json!({ "problems": problems }), text, failure: Some(error) })
            }
            _ => Err(error),
        }
    })
}

fn whole_status(client: &Client) -> Result<Answer, CtlError> {
    let nodes = client.list(&routes::NODES.at(&[]))?;
    let groups = client.list(&routes::GROUPS.at(&[]))?;
    let keyspaces = client.list(&routes::KEYSPACES.at(&[]))?;
    let stale = nodes.body.stale || groups.body.stale;
    let ((redundancy, line), (health, problems_text)) = (redundancy::check(client), top::health(client));
    let (problems, backups) = health.map_or((None, None), |health| (Some(health.problems), health.backups));
    let (safe, may_fail) = redundancy.map(|found| (found.safe, found.may_fail)).unzip();
    let (resources, resources_text) = top::resources(client);
    let json = json!({
        "nodes": nodes.rows(), "groups": groups.rows(), "keyspaces": keyspaces.rows(), "stale": stale, "safe": safe,
        "may_fail": may_fail, "problems": problems, "resources": resources, "backups": backups
    });
    let summary = summary(&nodes.body.nodes, &groups.body.groups, keyspaces.body.keyspaces.len());
    let backups = report::status_text(backups.as_ref());
    let text =
        format!("{summary}\n{}\n{resources_text}{backups}{line}\n{problems_text}", node_table(&nodes.body.nodes));
    Ok(Answer::new(text + stale_note(stale), json))
}

fn summary(nodes: &[NodeRow], groups: &[GroupRow], keyspaces: usize) -> String {
    let active = format!("{} of {}", nodes.iter().filter(|node| node.state == "active").count(), nodes.len());
    let leaderless = groups.iter().filter(|group| group.state == "leaderless").count();
    let row = vec![active.into(), groups.len().into(), leaderless.into(), keyspaces.into()];
    render(&["nodes active", "groups", "leaderless", "keyspaces"], vec![row])
}

pub(super) fn shards(client: &Client, keyspace: Option<&str>) -> Result<Answer, CtlError> {
    let names = match keyspace {
        Some(name) => vec![name.to_owned()],
        None => client.list(&routes::KEYSPACES.at(&[]))?.body.keyspaces.into_iter().map(|row| row.name).collect(),
    };
    let (mut all, mut rows) = (Vec::new(), Vec::new());
    for name in names {
        for shard in client.list(&routes::SHARDS.at(&[&name]))?.body.shards {
            let mut json = json!(shard);
            json["keyspace"] = json!(name);
            all.push(json);
            let (keyspace, ShardRow { group, lower, upper, keys, bytes, phase, .. }) = (name.clone(), shard);
            rows.push(ShardOfAll { keyspace, group, lower, upper, keys, bytes, phase, ..ShardOfAll::default() });
        }
    }
    Ok(Answer::new(table!(rows; keyspace, group, lower, upper, keys, bytes, phase), json!({"shards": all})))
}

pub(super) fn agents(client: &Client, quota: Option<&str>, module: Option<&str>) -> Result<Answer, CtlError> {
    let all = all_agents(client, quota, module)?;
    Ok(Answer::new(table!(all; quota, module, key), json!({"agents": all})))
}

/// Returns the agents in the order of their quotas.
pub(super) fn all_agents(
    client: &Client,
    quota: Option<&str>,
    module: Option<&str>,
) -> Result<Vec<AgentRow>, CtlError> {
    let query = AllAgentsQuery { module: module.map(str::to_owned), ..AllAgentsQuery::default() };
    let mut all = match quota {
        Some(name) => agents_of(client, &[name.to_owned()], query.module)?,
        None => match client.list(&routes::ALL_AGENTS.at(&[]).query(&query)) {
            // Nodes of earlier releases lack this route. The first release answers 403 for an unknown route.
            Err(CtlError::Refused { code: Some(Code::NotFound | Code::Forbidden), .. }) => {
                agents_of(client, &quota::names(client)?, query.module)?
            }
            listed => listed?.body.agents,
        },
    };
    all.sort_by(|one, other| one.quota.cmp(&other.quota));
    Ok(all)
}

fn agents_of(client: &Client, quotas: &[String], module: Option<String>) -> Result<Vec<AgentRow>, CtlError> {
    let (query, mut all) = (AgentListQuery { module, ..AgentListQuery::default() }, Vec::new());
    for quota in quotas {
        let agents = client.list(&routes::AGENTS.at(&[quota]).query(&query))?.body.agents;
        all.extend(agents.into_iter().map(|agent| AgentRow { quota: Some(quota.clone()), ..agent }));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_counts() {
        let nodes = ["active", "unreachable"].map(|state| NodeRow { state: state.into(), ..NodeRow::default() });
        let groups = ["active", "leaderless"].map(|state| GroupRow { state: state.into(), ..GroupRow::default() });
        let rendered = summary(&nodes, &groups, 1);
        assert!(rendered.ends_with("1 of 2        2       1           1\n"), "{rendered}");
    }
}
