//! Tests watching the keys with a prefix over HTTP and with `ctl`, on real nodes.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, Process, START, program, until};

/// Opens a stream, and returns its events with their names. Returns the status if the node refuses the request.
pub fn watch(client: &Client, prefix: &str) -> Result<impl Iterator<Item = (String, Value)> + use<>, ureq::Error> {
    let config = ureq::Agent::config_builder().timeout_recv_body(Some(START)).proxy(None).build();
    let url = format!("http://{}/v1/kv/orders?prefix={prefix}&watch=true", client.address);
    let body = ureq::Agent::from(config).get(url).call()?.into_body();
    let lines = BufReader::new(body.into_reader()).lines().map_while(Result::ok);
    let mut fields = lines.filter_map(|line| Some(line.split_once(": ")?.1.to_owned()));
    Ok(std::iter::from_fn(move || Some((fields.next()?, serde_json::from_str(&fields.next()?).unwrap()))))
}

/// Writes a key, and returns its ETag.
fn put(client: &Client, key: &str) -> String {
    client.put(&format!("/v1/kv/orders/{key}"), "x").expect(204).header("etag").unwrap().to_owned()
}

#[test]
#[ignore = "long"]
fn a_stream_has_the_keys_and_then_their_changes() {
    let mut cluster = Cluster::start(1, true, &["--max-listeners", "100", "--max-open-requests", "10"]);
    let client = cluster.client(0);
    client.get("/v1/kv/orders?watch=true").expect_error(404, "keyspace_not_found");
    client.put("/v1/keyspaces/orders", "");
    for wrong in ["orders?watch=true&limit=1", "orders?watch=maybe", "agents?watch=true"] {
        client.get(&format!("/v1/kv/{wrong}")).expect_error(400, "invalid_request");
    }
    let etag = put(client, "o-1%0A");
    assert_eq!(client.get("/v1/kv/orders?watch=false").json()["keys"], json!(["o-1\n"]));
    let mut events = watch(client, "o-").unwrap();
    let mut expect = |name: &str, data: Value| assert_eq!(events.next(), Some((name.to_owned(), data)));
    expect("put", json!({"key": "o-1\n", "etag": etag}));
    expect("ready", json!({}));
    put(client, "other");
    client.delete("/v1/kv/orders/o-1%0A").expect(204);
    expect("removed", json!({"key": "o-1\n"}));
    let expiring = client.send("PUT", "/v1/kv/orders/o-2", &[("X-Expires-In-Ms", "2000")], Some(b"x")).expect(204);
    expect("put", json!({"key": "o-2", "etag": expiring.header("etag")}));
    expect("removed", json!({"key": "o-2"}));

    let others: Vec<_> = (1..100).map(|_| watch(client, "o-").unwrap()).collect();
    client.get("/v1/agents/default/topic/t/listen").expect_error(429, "overloaded");
    drop(others);
    let metrics = || String::from_utf8(client.get("/metrics").body).unwrap();
    until(START, "closed streams make room", || metrics().contains("\ndist_agent_streams 1\n").then_some(()));
    cluster.nodes[0].process().signal("TERM");
    assert_eq!(events.next(), None);
    cluster.nodes[0].process().wait(START);
}

#[test]
fn ctl_prints_only_the_differences_after_a_break() {
    let mut cluster = Cluster::start(1, false, &[]);
    let client = Client::new(cluster.client(0).address);
    client.put("/v1/keyspaces/orders", "");
    let second = put(&client, "o-2");
    let arguments = ["ctl", "--http", &client.address.to_string(), "watch-keys", "orders", "o-"];
    let ctl = Process::spawn(program().args(arguments).stdout(Stdio::piped()));
    let expect = |line: &str| assert_eq!(ctl.next_line(START), line);
    expect(&format!("put\to-2\t{second}"));
    expect("ready");
    // After the reconnect below, the node first sends this event again. `ctl` must not print it a second time.
    expect(&format!("put\to-1\t{}", put(&client, "o-1")));

    ctl.signal("STOP");
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    let client = Client::new(client.address);
    client.delete("/v1/kv/orders/o-2").expect(204);
    let third = put(&client, "o-3");
    ctl.signal("CONT");
    expect(&format!("put\to-3\t{third}"));
    expect("removed\to-2");
    client.delete("/v1/kv/orders/o-3").expect(204);
    expect("removed\to-3");
}
