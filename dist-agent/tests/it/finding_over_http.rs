//! Tests `query_all` over HTTP and with `ctl`, on a real node.

mod indexes;

use serde_json::{Value, json};

use crate::support::{Cluster, run};

#[test]
fn budgets_are_listed_and_ranked() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    client.put_quota("q", "null");
    for (key, limit, used) in [("a", "tokens", 9), ("b%09", "tokens", 30), ("c", "tokens", 10), ("d", "seats", 1)] {
        let budget = format!("budget/{key}");
        client.command(&budget, &json!({"set": {limit: {"units": 100}}}).to_string()).expect(200);
        client.command(&budget, &json!({"take": {limit: used}}).to_string()).expect(200);
    }
    client.command("counter/a", r#"{"add": 5}"#).expect(200);
    client.command("log/long", &json!({"append": "x".repeat(600_000)}).to_string()).expect(200);
    client.command("log/long", &json!({"append": "x".repeat(600_000)}).to_string()).expect(200);
    client.command("log/short", r#"{"append": 1}"#).expect(200);

    let first = client.post("/v1/query_all/q/budget?limit=1", r#""usage""#).expect(200).json();
    assert_eq!(first["agents"].as_array().unwrap().len(), 1, "{first}");
    let cursor = first["next"].as_str().unwrap();
    client.post(&format!("/v1/query_all/q/counter?cursor={cursor}"), r#""get""#).expect_error(400, "invalid_request");
    client.post("/v1/query_all/q/budget", r#""get""#).expect_error(400, "invalid_request");
    client.post("/v1/query_all/none/budget", r#""usage""#).expect_error(404, "quota_not_found");
    client.post("/v1/query_all/q/none", "null").expect_error(404, "unknown_module");

    let address = client.address.to_string();
    let ctl = |line: &str| run(&["ctl", "--http", &address].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    assert_eq!(ctl("query-all q counter get"), (0, "a\t5\n".to_owned()));
    let (code, lines) = ctl("--output json query-all q budget usage");
    let mut keys: Vec<_> =
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["key"].take()).collect();
    keys.sort_by_key(Value::to_string);
    assert_eq!((code, json!(keys)), (0, json!(["a", "b\t", "c", "d"])));

    let (code, text) = ctl(r#"query-all q budget "usage" --top tokens.used:2"#);
    let ranked: Vec<_> = text.lines().filter_map(|line| Some(line.split_once("\t{")?.0)).collect();
    assert_eq!((code, ranked), (0, vec!["b\\t\t30", "c\t10"]), "{text}");
    assert!(text.contains(r#"left out 1 of the answers: no number at "tokens.used""#), "{text}");
    let (code, text) = ctl("query-all q budget usage --top tokens.usde:2");
    assert!(code == 2 && text.contains(r#""used":"#), "{text}");

    let (code, text) = ctl(r#"query-all q log {"from":0}"#);
    assert!(code == 1 && text.contains("short\t[1]\n") && text.contains("long\terror too_large: "), "{text}");
}

#[test]
#[cfg(target_os = "linux")]
fn a_ranking_ends_when_its_output_is_closed() {
    use crate::support::{START, head, program};
    // This server never answers, so `ctl` has nothing to print, and would fail after its timeout.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let arguments = ["ctl", "--http", &address, "query-all", "q", "counter", "get", "--top", "1"];
    assert!(head(program().args(arguments), 0).wait(START).success());
}
