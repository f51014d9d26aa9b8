//! Checks that all replicas of an agent have the same state.
//!
//! Only the leader answers requests, so this check makes each replica the leader in turn. To make a replica the leader,
//! the check kills and restarts the nodes of all other replicas, which forces an election. It repeats this until the
//! chosen replica wins the election.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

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

/// Compares the replicas of the agents with these URL paths. Returns an error if two replicas of an agent differ.
pub fn compare(nodes: &mut Nodes, client: &Client, paths: &[String]) -> Result<()> {
    if paths.is_empty() {
        println!("replicas: skipped, because the run has no agents to compare");
        return Ok(());
    }
    let mut groups: BTreeMap<String, (Vec<String>, Vec<&String>)> = BTreeMap::new();
    for path in paths {
        let agent = client.send(&Request::get(path), || false)?.json()?;
        let replicas = agent["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
        let replicas = replicas.iter().filter_map(Value::as_str).map(str::to_owned).collect();
        let group = agent["group"].as_str().context("the answer does not name the agent's group")?;
        groups.entry(group.to_owned()).or_insert((replicas, Vec::new())).1.push(path);
    }
    let mut compared = 0;
    for (group, (replicas, paths)) in &groups {
        let mut first: Option<(&String, Vec<Value>)> = None;
        for replica in replicas {
            let states = led_by(nodes, client, replica, replicas, paths)
                .with_context(|| format!("the replica of {group} on {replica} cannot be compared"))?;
            compared += states.len();
            let (other, expected) = first.get_or_insert_with(|| (replica, states.clone()));
            for ((path, state), expected) in paths.iter().zip(&states).zip(expected) {
                ensure!(
                    state == expected,
                    "replicas of {path} differ: {replica} has {state}, and {other} has {expected}"
                );
            }
        }
    }
    println!(
        "replicas: compared {compared} replicas of {} agents in {} groups, and found no difference",
        paths.len(),
        groups.len()
    );
    Ok(())
}

/// Makes the replica on the node `replica` the leader, and returns the agents' states as that replica stores them.
fn led_by(
    nodes: &mut Nodes,
    client: &Client,
    replica: &String,
    replicas: &[String],
    paths: &[&String],
) -> Result<Vec<Value>> {
    // The replica may lose the leadership before all agents are read, because a leader soon hands over to the group's
    // preferred leader. In that case, force another election, and continue with the remaining agents.
    let (mut states, mut start) = (Vec::new(), Instant::now());
    while states.len() < paths.len() {
        let others = || replicas.iter().filter(|other| *other != replica);
        for other in others() {
            nodes.kill(&NodeSelection::One(other.clone()), client)?;
        }
        for other in others() {
            nodes.launch(other)?;
        }
        while states.len() < paths.len() {
            ensure!(start.elapsed() < LEAD_TIMEOUT, "the replica did not become the leader within {LEAD_TIMEOUT:?}");
            // The group has no leader until one of the other nodes is back.
            let Ok(answer) = client.send_to(replica, &Request::get(paths[states.len()])) else {
                health::wait(POLL_INTERVAL)?;
                continue;
            };
            let mut agent = answer.json()?;
            if agent["leader"] != replica.as_str() {
                break;
            }
            ensure!(!agent["state"].is_null(), "the answer has no state: {agent}");
            states.push(agent["state"].take());
            start = Instant::now();
        }
        nodes.wait_up(&NodeSelection::All, client)?;
    }
    Ok(states)
}
