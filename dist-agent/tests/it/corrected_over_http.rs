//! Tests a rolling restart of the nodes with corrected handlers. Afterwards, each agent must have the same state, no
//! matter which node is the leader.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, example, until};

const TIMEOUT: Duration = Duration::from_secs(40);
const AGENTS: [&str; 2] = ["sum/a", "points/a"];

fn send(client: &Client, agent: &str, command: &Value) -> (u16, Value) {
    let response = client.post(&format!("/v1/agents/default/{agent}/command"), command.to_string());
    (response.status, response.json())
}

fn inspect(client: &Client, agent: &str) -> Value {
    let path = format!("/v1/agents/default/{agent}");
    let found = || client.try_get(&path).filter(|response| response.status == 200);
    until(TIMEOUT, &format!("{agent} is shown"), found).json()
}

fn correct(cluster: &mut Cluster, at: usize) {
    let node = &mut cluster.nodes[at];
    node.process().signal("TERM");
    node.process().wait(TIMEOUT);
    node.set("CORRECTED", "yes");
    node.start();
    node.wait_until_ready();
}

/// Returns the states of the `AGENTS` on the node with index `at`. Restarts the other nodes until that node is the
/// leader.
fn states_of(cluster: &mut Cluster, at: usize) -> [Value; 2] {
    let name = format!("n{}", at + 1);
    until(TIMEOUT, &format!("{name} leads"), || {
        let others = (0..cluster.nodes.len()).filter(|other| *other != at);
        others.clone().for_each(|other| cluster.nodes[other].kill());
        others.clone().for_each(|other| cluster.nodes[other].start());
        let found = AGENTS.map(|agent| inspect(cluster.client(at), agent));
        others.for_each(|other| cluster.nodes[other].wait_until_ready());
        found.iter().all(|agent| agent["leader"] == *name).then(|| found.map(|mut agent| agent["state"].take()))
    })
}

#[test]
#[ignore = "long"]
fn all_replicas_are_equal_after_handlers_were_corrected_without_or_with_a_new_version() {
    let mut cluster = Cluster::of(&example("corrected"), 3, false, &[]);
    let client = cluster.client(0).clone();
    assert_eq!(send(&client, "points/a", &json!("begin")).0, 200);
    assert_eq!(send(&client, "sum/a", &json!({ "add": 1 })), (200, json!({ "reply": 1 })));
    let (status, failed) = send(&client, "sum/a", &json!({ "add": 13 }));
    assert!(status == 500 && failed["message"].as_str().unwrap().contains("13 is a bug"), "{status} {failed}");
    assert_eq!(send(&client, "sum/a", &json!({ "add": 1 })), (200, json!({ "reply": 2 })));

    correct(&mut cluster, 2);
    // Write enough data that the nodes take snapshots. A restarted node replays only the commands after its snapshot,
    // so different nodes replay different commands.
    for number in 0..60 {
        let ballast = json!({ "ballast": "x".repeat(60_000) });
        assert_eq!(send(&client, &format!("sum/large{number}"), &ballast).0, 200);
    }
    correct(&mut cluster, 0);
    correct(&mut cluster, 1);
    until(TIMEOUT, "the corrected timeout handler has run", || {
        let state = inspect(&client, AGENTS[1])["state"].take();
        (state["points"].as_u64() > state["beats"].as_u64()).then_some(())
    });
    assert_eq!(send(&client, "points/a", &json!("stop")).0, 200);

    let stored = AGENTS.map(|agent| inspect(&client, agent)["state"].take());
    assert_eq!(stored[0]["sum"], 2);
    for at in 0..3 {
        assert_eq!(states_of(&mut cluster, at), stored, "the states on n{}", at + 1);
    }
}
