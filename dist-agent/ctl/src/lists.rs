//! `ctl status`, and the commands that list nodes, groups, workers, shards and agents.

use dist_agent_api::bodies::{
    AgentListQuery, AgentRow, AllAgentsQuery, Balancing, GroupRow, Health, NodeList, NodeRow, ShardOfAll, ShardRow,
    Workers,
};
use dist_agent_api::routes;
use dist_agent_core::agents::data_limit::Size;
use serde_json::json;

use super::table::render;
use super::{Answer, Client, CtlError, redundancy, stale_note, top};
use crate::arguments::BalancingCommand;
use crate::backup::report;
use crate::table::table;

pub(super) fn nodes(client: &Client) -> Result<Answer, CtlError> {
    Ok(client
        .list(&routes::NODES.at(&[]))?
        .shown(|list| node_table(&list.nodes) + &balancing_notes(&list) + stale_note(list.stale)))
}

pub(super) fn set_balancing(client: &Client, command: BalancingCommand) -> Result<Answer, CtlError> {
    let paused = command == BalancingCommand::Pause;
    client.ask(&routes::BALANCING.at(&[]).json(&Balancing { paused }))?;
    Ok(Answer::message(if paused { PAUSED } else { "Balancing is running." }.to_owned()))
}

const PAUSED: &str = "Balancing is paused. Resume it with `ctl balancing resume`.";

fn balancing_notes(list: &NodeList) -> String {
    let incoming = list.nodes.iter().flat_map(|node| node.incoming.iter().flatten().map(move |copy| (node, copy)));
    let rows = Vec::from_iter(
        incoming
            .map(|(node, copy)| vec![json!(copy.group), json!(copy.from), json!(node.name), json!(size(copy.bytes))]),
    );
    let moves =
        if rows.is_empty() { String::new() } else { format!("\n{}", render(&["moving", "from", "to", "size"], rows)) };
    if list.balancing_paused == Some(true) { format!("{moves}\n{PAUSED}\n") } else { moves }
}

fn size(bytes: u64) -> String {
    Size(bytes).to_string().replace(' ', "")
}

fn node_table(nodes: &[NodeRow]) -> String {
    let row = |NodeRow { name, state, left, zone, address, http, id, bytes, room, load, .. }: &NodeRow| {
        let (data, room, load) = (bytes.map(size), room.map(size), load.map(|load| format!("{:.0}%", load * 100.0)));
        let cells = json!([name, state, left, zone, address, http, id, data, room, load]);
        cells.as_array().cloned().unwrap_or_default()
    };
    let heads = ["name", "state", "left", "zone", "address", "http", "id", "data", "room", "load"];
    render(&heads, nodes.iter().map(row).collect())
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
    let failures = health.as_ref().map(|health| health.failures);
    let (problems, backups) = health.map_or((None, None), |health| (Some(health.problems), health.backups));
    let (safe, may_fail) = redundancy.map(|found| (found.safe, found.may_fail)).unzip();
    let (resources, resources_text) = top::resources(client);
    let json = json!({
        "nodes": nodes.rows(), "groups": groups.rows(), "keyspaces": keyspaces.rows(), "stale": stale, "safe": safe,
        "may_fail": may_fail, "problems": problems, "resources": resources, "backups": backups, "failures": failures
    });
    let summary = summary(&nodes.body.nodes, &groups.body.groups, keyspaces.body.keyspaces.len());
    let backups = report::status_text(backups.as_ref());
    let (gap, table) = (if problems_text.is_empty() { "" } else { "\n" }, node_table(&nodes.body.nodes));
    let mut text = format!("{problems_text}{gap}{summary}\n{table}\n{resources_text}{backups}{line}\n");
    if let Some(count @ 1..) = failures {
        text += &format!("Failures of agents in the last hour: {count}. `ctl failures` shows the causes.\n");
    }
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
    let module = module.map(str::to_owned);
    if let Some(quota) = quota {
        let query = AgentListQuery { module, ..AgentListQuery::default() };
        let agents = client.list(&routes::AGENTS.at(&[quota]).query(&query))?.body.agents;
        return Ok(agents.into_iter().map(|agent| AgentRow { quota: Some(quota.to_owned()), ..agent }).collect());
    }
    let query = AllAgentsQuery { module, ..AllAgentsQuery::default() };
    let mut all = client.list(&routes::ALL_AGENTS.at(&[]).query(&query))?.body.agents;
    all.sort_by(|one, other| one.quota.cmp(&other.quota));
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
