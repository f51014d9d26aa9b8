//! Checks that all replicas of an agent have the same state and the same rows.
//!
//! Only the leader answers requests, so this check makes each replica the leader in turn. To make a replica the leader,
//! the check kills and restarts the nodes of all other replicas, which forces an election. It repeats this until the
//! chosen replica wins the election.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::super::{
    client::{Client, Request},
    command::NodeSelection,
    nodes::Nodes,
};
use super::health;

/// The timeout for reading one agent's state from a replica. It includes the time that the replica needs to become the
/// leader.
const LEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two requests to a replica while its group has no leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A part of an agent that one request reads: its state, or a page of its rows.
struct Part<'a> {
    /// The URL path of the agent.
    agent: &'a str,
    /// The URL path of the page; `None` for the state.
    page: Option<String>,
}

/// Compares the replicas of the agents with these URL paths. Returns an error if two replicas of an agent differ.
pub fn compare(nodes: &mut Nodes, client: &Client, paths: &[String]) -> Result<()> {
    if paths.is_empty() {
        println!("replicas: skipped, because the run has no agents to compare");
        return Ok(());
    }
    let mut groups: BTreeMap<String, (Vec<String>, Vec<Part<'_>>)> = BTreeMap::new();
    for path in paths {
        let agent = client.send(&Request::get(path), || false)?.json()?;
        let replicas = agent["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
        let replicas = replicas.iter().filter_map(Value::as_str).map(str::to_owned).collect();
        let group = agent["group"].as_str().context("the answer does not name the agent's group")?;
        groups.entry(group.to_owned()).or_insert((replicas, Vec::new())).1.extend(parts(client, path, &agent)?);
    }
    let (mut compared, mut rows) = (0, 0);
    for (group, (replicas, parts)) in &groups {
        let mut first: Option<(&String, Vec<Value>)> = None;
        for replica in replicas {
            let states = led_by(nodes, client, replica, replicas, parts)
                .with_context(|| format!("the replica of {group} on {replica} cannot be compared"))?;
            compared += parts.iter().filter(|part| part.page.is_none()).count();
            rows += states.iter().filter_map(|state| state["rows"].as_array()).map(Vec::len).sum::<usize>();
            let (other, expected) = first.get_or_insert_with(|| (replica, states.clone()));
            for ((part, state), expected) in parts.iter().zip(&states).zip(expected) {
                let path = part.page.as_deref().unwrap_or(part.agent);
                ensure!(
                    state == expected,
                    "replicas of {path} differ: {replica} has {state}, and {other} has {expected}"
                );
            }
        }
    }
    println!(
        "replicas: compared {compared} replicas of {} agents in {} groups, with {rows} rows, and found no difference",
        paths.len(),
        groups.len()
    );
    Ok(())
}

/// Lists the parts of the agent at `path`. `agent` is the answer to a request for that path.
fn parts<'a>(client: &Client, path: &'a str, agent: &Value) -> Result<Vec<Part<'a>>> {
    let mut parts = vec![Part { agent: path, page: None }];
    for collection in agent["collections"].as_array().into_iter().flatten() {
        let name = collection["name"].as_str().context("a collection has no name")?;
        let first = format!("{path}/collections/{name}?limit=1000");
        let mut next = Some(first.clone());
        while let Some(page) = next {
            let answer = client.send(&Request::get(&page), || false)?.json()?;
            next = answer["next"].as_str().map(|cursor| format!("{first}&cursor={cursor}"));
            parts.push(Part { agent: path, page: Some(page) });
        }
    }
    Ok(parts)
}

/// Makes the replica on the node `replica` the leader, and returns the parts as that replica stores them.
fn led_by(
    nodes: &mut Nodes,
    client: &Client,
    replica: &String,
    replicas: &[String],
    parts: &[Part<'_>],
) -> Result<Vec<Value>> {
    // The replica may lose the leadership before all agents are read, because a leader soon hands over to the group's
    // preferred leader. In that case, force another election, and continue with the remaining agents.
    let (mut states, mut start) = (Vec::new(), Instant::now());
    while states.len() < parts.len() {
        let others = || replicas.iter().filter(|other| *other != replica);
        for other in others() {
            nodes.kill(&NodeSelection::One(other.clone()), client)?;
        }
        for other in others() {
            nodes.launch(other)?;
        }
        while states.len() < parts.len() {
            ensure!(start.elapsed() < LEAD_TIMEOUT, "the replica did not become the leader within {LEAD_TIMEOUT:?}");
            // The group has no leader until one of the other nodes is back.
            let Ok(answer) = read(client, replica, &parts[states.len()]) else {
                health::wait(POLL_INTERVAL)?;
                continue;
            };
            let Some(state) = answer else { break };
            ensure!(state.get("state") != Some(&Value::Null), "{} shows no state", parts[states.len()].agent);
            states.push(state);
            start = Instant::now();
        }
        nodes.wait_up(&NodeSelection::All, client)?;
    }
    Ok(states)
}

/// Reads a part from the node `replica`. Returns `None` if that node is not the leader.
fn read(client: &Client, replica: &str, part: &Part<'_>) -> Result<Option<Value>> {
    let get = |path: &str| anyhow::Ok(client.send_to(replica, &Request::get(path))?.json()?);
    let agent = get(part.agent)?;
    if agent["leader"] != replica {
        return Ok(None);
    }
    let Some(page) = &part.page else {
        return Ok(Some(json!({"state": agent["state"], "collections": agent["collections"]})));
    };
    // A page does not name the leader, so check the leader again afterwards.
    let page = get(page)?;
    Ok((get(part.agent)?["leader"] == replica).then_some(page))
}
