//! Tests that a cluster survives the loss of as many nodes as `--replicas` promises.

use crate::support::{Client, Cluster, START, run, until};

const PATIENT: &[(&str, &str)] = &[("X-Timeout-Ms", "25000")];

fn ctl(client: &Client, arguments: &[&str]) -> String {
    let (code, text) = run(&[&["ctl", "--http", &client.address.to_string()], arguments].concat());
    assert_eq!(code, 0, "{text}");
    text
}

fn wait_until_may_fail(client: &Client, nodes: u64) {
    let is_reached = || client.try_get("/v1/redundancy").filter(|answer| answer.json()["may_fail"] == nodes);
    until(START, &format!("{nodes} nodes may fail"), is_reached);
}

fn add_one(client: &Client, counter: &str) -> u64 {
    let path = format!("/v1/agents/q/counter/{counter}/command");
    client.send("POST", &path, PATIENT, Some(br#"{"add": 1}"#)).expect(200).json()["reply"].as_u64().unwrap()
}

#[test]
#[ignore = "long"]
fn five_nodes_with_five_replicas_work_without_each_pair() {
    let mut cluster = Cluster::start(5, false, &["--replicas", "5"]);
    cluster.client(0).put_quota("q", "100");
    cluster.client(0).send("PUT", "/v1/keyspaces/demo", PATIENT, Some(br#"{"max_shards": 1}"#)).expect(201);
    wait_until_may_fail(cluster.client(0), 2);
    let shows_two = |status: &String| status.contains("Nodes that may fail now: 2 (--replicas is 5).");
    until(START, "the status shows 2", || Some(ctl(cluster.client(0), &["status"])).filter(shows_two));
    let backup = cluster.directory().join("backup");
    let pairs = (0..5).flat_map(|first| (first + 1..5).map(move |second| [first, second]));
    for (round, pair) in (1..).zip(pairs) {
        let client = cluster.client((0..5).find(|at| !pair.contains(at)).unwrap()).clone();
        wait_until_may_fail(&client, 2);
        pair.iter().for_each(|&at| cluster.nodes[at].kill());
        assert_eq!((add_one(&client, "old"), add_one(&client, &format!("new{round}"))), (round, 1), "{pair:?}");
        client.send("PUT", &format!("/v1/kv/demo/{round}"), PATIENT, Some(b"value")).expect(204);
        let saved = ctl(&client, &["backup", backup.to_str().unwrap()]);
        assert!(saved.contains(&format!("{} agents", round + 1)), "{pair:?}: {saved}");
        wait_until_may_fail(&client, 0);
        pair.iter().for_each(|&at| cluster.nodes[at].start());
    }
}
