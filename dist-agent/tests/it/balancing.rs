//! An operator pauses the balancing, adds a node, and watches it take its share.

use serde_json::{Value, json};

use crate::support::{Cluster, START, ctl, until};

#[test]
#[ignore = "long"]
fn a_new_node_takes_its_share_once_balancing_is_resumed() {
    let cluster = Cluster::start(3, true, &[]);
    let client = cluster.client(0);
    let run = |line: &str| Some(ctl(client, line)).filter(|(code, _)| *code == 0).map(|(_, text)| text).expect(line);
    client.put_quota("q", "null");
    let append = json!({"append": {"value": "x".repeat(150)}}).to_string();
    (0..200).for_each(|key| drop(client.command(&format!("list/{key}"), &append).expect(200)));
    client.command("counter/7", r#"{"add": 1}"#).expect(200);
    let bytes = || {
        let nodes = client.get("/v1/nodes").json()["nodes"].as_array().unwrap().clone();
        nodes.iter().map(|node: &Value| node["bytes"].as_u64()).collect::<Option<Vec<u64>>>()
    };
    until(START, "the nodes are measured", || bytes().filter(|bytes| bytes.iter().all(|bytes| *bytes > 10_000)));
    run("balancing pause");
    let shown = run("nodes");
    assert!(shown.contains("DATA") && shown.contains("MiB") && shown.contains("ctl balancing resume"), "{shown}");
    client.put("/v1/balancing", r#"{"pause": true}"#).expect_error(400, "invalid_request");

    let mut joiner = cluster.joiner("n4", &["--seed", &cluster.nodes[0].argument_after("--listen")]);
    joiner.start();
    joiner.wait_until_ready();
    run("balancing resume");
    assert_eq!(joiner.client.get("/v1/nodes").json().get("balancing_paused"), None);
    let is_even =
        |bytes: &Vec<u64>| bytes.len() == 4 && bytes.iter().all(|it| it * 4 * 10 <= bytes.iter().sum::<u64>() * 12);
    until(START * 2, "the nodes are even", || bytes().filter(is_even));
    assert_eq!(joiner.client.query("counter/7", r#""get""#).expect(200).json()["answer"], 1);
}
