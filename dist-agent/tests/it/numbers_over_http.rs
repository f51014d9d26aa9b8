//! Tests the HTTP endpoints for monitoring: health problems, statistics, hot keys, and the details of an agent.

use std::time::Duration;

use dist_agent::modules::{Counter, CounterCommand};
use dist_agent::{Agents, Identity};
use serde_json::{Value, json};

use crate::support::{Client, Cluster, run, until};

const OVER_HTTP: u64 = 60;
const BY_LIBRARY: u64 = 10;

/// Sends commands through a library client, and returns the client. The caller must keep the client connected, because
/// the client reports its statistics to the nodes only later.
async fn command_by_library(cluster: &Cluster) -> Agents {
    let node = &cluster.nodes[1];
    let (seed, tls) = (node.argument_after("--listen").parse().unwrap(), node.argument_after("--dev-tls"));
    let agents = Agents::connect(vec![seed], Identity::dev(tls, "web").unwrap()).await.unwrap();
    for _ in 0..BY_LIBRARY {
        agents.agent::<Counter>("q", "busy").unwrap().command(CounterCommand::Add(1)).await.unwrap();
    }
    agents
}

/// Returns the number of `counter` commands in all nodes' samples since the cursor `after`, and the next cursor.
fn counted(client: &Client, after: Option<u64>) -> (u64, u64) {
    let query = after.map(|after| format!("?after={after}")).unwrap_or_default();
    let stats = client.get(&format!("/v1/stats{query}")).expect(200).json();
    let samples = stats["nodes"].as_array().unwrap().iter().flat_map(|node| node["samples"].as_array().unwrap());
    let commands = samples.filter_map(|sample| sample["types"]["counter"]["commands"].as_u64()).sum();
    (commands, stats["next"].as_u64().unwrap())
}

#[test]
#[ignore = "long"]
fn monitoring_shows_each_command_once_the_busiest_key_an_agent_and_a_lost_node() {
    let mut cluster = Cluster::start(3, true, &[]);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    let (_, mut next) = counted(&client, None);
    for number in 0..OVER_HTTP {
        cluster.client(number as usize).command("counter/busy", "{\"add\": 1}").expect(200);
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connected = runtime.block_on(command_by_library(&cluster));

    let agent = client.get("/v1/agents/q/counter/busy").expect(200).json();
    assert_eq!(
        (&agent["active"], &agent["state"]),
        (&json!(true), &json!({"value": OVER_HTTP + BY_LIBRARY})),
        "{agent}"
    );
    assert!(agent["leader"].is_string() && agent["replicas"].as_array().unwrap().len() == 3, "{agent}");
    let nobody = client.get("/v1/agents/q/counter/nobody").expect(200).json();
    assert!(nobody["active"] == false && nobody.get("state").is_none() && nobody["group"].is_string(), "{nobody}");

    let hot = client.get("/v1/hot").expect(200).json();
    let busiest = &hot["keys"][0];
    assert!(busiest["key"] == "q/counter/busy" && busiest["leader"] == agent["leader"], "{hot}");

    let mut sum = 0;
    until(Duration::from_secs(10), "all commands are counted", || {
        let (commands, following) = counted(&client, Some(next));
        (sum, next) = (sum + commands, following);
        (sum >= OVER_HTTP + BY_LIBRARY).then_some(())
    });
    assert_eq!(sum, OVER_HTTP + BY_LIBRARY);
    runtime.block_on(connected.shutdown());
    let metrics = String::from_utf8(client.get("/metrics").expect(200).body).unwrap();
    for series in ["raft_fleet_nodes{state=\"active\"} 3", "{module=\"counter\",code=\"ok\"} "] {
        assert!(metrics.contains(series), "{series}");
    }
    assert_eq!(metrics.contains("process_resident_memory_bytes "), cfg!(target_os = "linux"));
    assert_eq!(client.get("/v1/health").expect(200).json()["status"], "ok");

    // Request the events once before the kill, because the node derives events from the changes since its last poll.
    client.get("/v1/events?last=1&_=1797880000").expect(200);
    cluster.nodes[2].kill();
    let problem = until(Duration::from_secs(5), "the health report names the killed node", || {
        let health = client.get("/v1/health").expect(200).json();
        let problems = health["problems"].as_array().unwrap().clone();
        problems.into_iter().find(|problem| problem["code"] == "node_unreachable")
    });
    assert_eq!((&problem["subject"], &problem["command"]), (&json!("n3"), &Value::Null));
    assert_eq!(client.get("/v1/stats").expect(200).json()["missing"], json!(["n3"]));
    let (code, status) = run(&["ctl", "--http", &client.address.to_string(), "status"]);
    assert!(code == 0 && status.contains("Problem: n3 does not answer") && !status.contains("ctl remove"), "{status}");
    let events = client.get("/v1/events?last=1000").expect(200).json();
    let gone = |event: &Value| event["event"] == "node_unreachable" && event["node"] == "n3";
    assert!(events["events"].as_array().unwrap().iter().any(gone), "{events}");
}
