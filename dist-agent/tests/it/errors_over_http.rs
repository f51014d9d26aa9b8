//! Tests every HTTP endpoint of a node, with valid and with invalid requests.

use serde_json::{Value, json};

use crate::support::{Client, Cluster, without_bytes};

#[test]
fn every_endpoint_answers_as_the_interface_says() {
    let cluster = Cluster::start(1, true, &["--tick-interval", "100ms"]);
    let client = cluster.client(0);
    plain_pages(client);
    quotas(client);
    agents(client);
    wrong_requests(client);
    both_ways_of_a_command(client);
    idempotency(client);
    keyspaces(client);
    bytes_by_key(client);
    compare_and_set(client);
    limits(client);
    deletions(client);
}

fn plain_pages(client: &Client) {
    client.get("/healthz").expect(200);
    client.get("/readyz").expect(200);
    let metrics = client.get("/metrics").expect(200);
    let metrics = String::from_utf8(metrics.body).unwrap();
    assert!(metrics.contains("dist_agent_http_requests_total"));
    for line in metrics.lines() {
        let Some(name) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split(' ').next()) else { continue };
        let help = metrics.lines().find_map(|line| line.strip_prefix(&format!("# HELP {name} ")));
        assert!(help.is_some_and(|help| !help.is_empty()), "{name} has no help text");
    }
    let page = client.get("/").expect(200);
    assert!(page.header("content-type").unwrap().starts_with("text/html"));
    assert!(String::from_utf8(page.body).unwrap().contains("n1"));
    let openapi = client.get("/v1/openapi.json").expect(200).json();
    assert!(openapi["paths"].as_object().unwrap().len() > 10);
    let nodes = client.get("/v1/nodes").expect(200).json();
    assert_eq!((&nodes["nodes"][0]["name"], &nodes["nodes"][0]["state"]), (&json!("n1"), &json!("active")));
    assert_eq!(nodes["stale"], json!(false));
    assert_eq!(nodes["nodes"][0]["http"], json!(client.address.to_string()));
    let groups = client.get("/v1/groups").expect(200).json();
    let group = groups["groups"].as_array().unwrap().iter().find(|group| group["name"] == "agents.quotas").unwrap();
    assert_eq!((&group["leader"], &group["state"]), (&json!("n1"), &json!("active")));
    assert_eq!((&group["replicas"], &group["places"]), (&json!(["n1"]), &json!(["n1"])));
    let workers = client.get("/v1/workers?limit=5").expect(200).json();
    assert_eq!(workers, json!({"workers": [], "unheard": []}), "this program has no workers");
    client.get("/v1/agents/nobody/counter/a/watch").expect_error(404, "quota_not_found");
    client.get("/v1/agents/q/counter/a/watch?query=nonsense").expect_error(400, "invalid_request");
    client.get("/nothing").expect_error(404, "not_found");
    client.get("/v1/agents/q//a").expect_error(400, "invalid_request");
    client.post("/healthz", "").expect_error(405, "method_not_allowed");
    let refused = client.post("/v1/quotas", "").expect_error(405, "method_not_allowed");
    assert!(refused.json()["message"].as_str().unwrap().contains("\"/v1/quotas\""), "{refused:?}");
    client.delete("/v1/nodes/n9").expect_error(404, "node_not_found");
    client.delete("/v1/nodes/n1").expect_error(409, "not_removable");
    client.post("/v1/nodes/n9/drain", "").expect_error(404, "node_not_found");
}

fn quotas(client: &Client) {
    client.get("/v1/quotas/q").expect_error(404, "quota_not_found");
    client.delete("/v1/quotas/q?with_agents=true").expect_error(404, "quota_not_found");
    client.put_quota("q", "null");
    // PowerShell saves files as UTF-16 or UTF-8 with a byte order mark, so the node must accept such bodies.
    let utf_16: Vec<u8> = "\u{feff}{\"limit\": 7}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (limit, body) in [("8", "\u{feff}{\"limit\": 8}".as_bytes()), ("7", &utf_16)] {
        client.put("/v1/quotas/small", body).expect(204);
        assert_eq!(client.get("/v1/quotas/small").json()["limit"].to_string(), limit);
    }
    let refused = client.put("/v1/quotas/small", &utf_16[2..]).expect_error(400, "invalid_request").json();
    assert!(refused["message"].as_str().unwrap().contains("UTF-8"), "{refused}");
    assert_eq!(
        without_bytes(client.get("/v1/quotas/small").json()),
        json!({"quota": "small", "limit": 7, "rate_limit": null, "count": 0})
    );
    let unlimited = without_bytes(client.get("/v1/quotas/q").json());
    assert_eq!(unlimited, json!({"quota": "q", "limit": null, "rate_limit": null, "count": 0}));
    assert_eq!(client.get("/v1/quotas").json(), json!({"quotas": ["default", "q", "small"]}));
    pages(client, "/v1/quotas", "quotas", Value::clone, &["default", "q", "small"].map(Value::from));
    for body in ["", "{}", "{\"limit\": -1}", "{\"limit\": \"1\"}", "{\"limit\": 1, \"more\": 2}", "limit"] {
        client.put("/v1/quotas/q", body).expect_error(400, "invalid_request");
    }
    client.put("/v1/quotas/a%20b", "{\"limit\": 1}").expect_error(400, "invalid_request");
    client.put("/v1/quotas/slow", "{\"limit\": 7, \"rate_limit\": \"60000,4\"}").expect(204);
    assert_eq!(client.get("/v1/quotas/slow").json()["rate_limit"], "60000,4");
    let slow = "/v1/agents/slow/counter/a/command";
    client.post(slow, "{\"add\": 1}").expect(200);
    let limited = client.post(slow, "{\"add\": 1}").expect_error(429, "rate_limited");
    assert!(limited.json()["retry_after_ms"].as_u64().is_some_and(|millis| millis > 60_000), "{limited:?}");
    let own_rate = [("x-rate-limit", "1,100")];
    // The rate in the header overrides the quota's rate, so the agent's tokens now refill quickly.
    crate::support::until(std::time::Duration::from_secs(5), "a request with its own rate limit runs", || {
        let answer = client.send("POST", slow, &own_rate, Some(b"{\"add\": 1}"));
        (answer.status == 200).then_some(())
    });
    client.delete("/v1/quotas/slow?with_agents=true").expect(204);
}

#[test]
fn an_array_is_refused_in_place_of_an_object() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    for (method, path, body) in [
        ("PUT", "balancing", "[true]"),
        ("PUT", "upgrade", "[true]"),
        ("PUT", "quotas/default", "[0, null, null]"),
        ("PUT", "history/counter", r#"["off"]"#),
        ("POST", "agents/default", "[[], true]"),
        ("POST", "agents/default/list/a/command", r#"{"trim": [1]}"#),
    ] {
        let refused = client.send(method, &format!("/v1/{path}"), &[], Some(body.as_bytes()));
        let error = refused.expect_error(400, "invalid_request").json();
        assert!(error["message"].as_str().unwrap().contains("a list, expected an object"), "{path}: {error}");
    }
    let item = r#"{"commands": [["counter", "a", {"add": 1}, null, null, null, null]]}"#;
    assert_eq!(client.post("/v1/agents/default", item).expect(200).json()["results"][0]["error"], "invalid_request");
}

#[test]
fn a_put_keeps_the_settings_that_it_omits() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let limits = || ["limit", "rate_limit", "max_bytes"].map(|field| client.get("/v1/quotas/q").json()[field].take());
    client.put("/v1/quotas/q", r#"{"limit": 1, "rate_limit": "100,30", "max_bytes": 9000}"#).expect(204);
    client.put("/v1/quotas/q", r#"{"limit": 2}"#).expect(204);
    assert_eq!(limits(), [json!(2), json!("100,30"), json!(9000)]);
    assert_eq!(crate::support::ctl(client, "quota put q 3").0, 0);
    assert_eq!(limits(), [json!(3), json!("100,30"), json!(9000)]);
    assert_eq!(crate::support::ctl(client, "quota put q 3 --rate-limit unlimited").0, 0);
    assert_eq!(limits(), [json!(3), json!(null), json!(9000)]);

    let put = |body: &str| {
        let put = client.send("PUT", "/v1/keyspaces/k", &[("X-Timeout-Ms", "30000")], Some(body.as_bytes()));
        assert!(put.status < 300, "{put:?}");
        client.get("/v1/keyspaces/k").json()["policy"].take()
    };
    let mut policy = put(r#"{"max_shards": 1, "replicas": 5, "cool_down_ms": 7}"#);
    assert_eq!([put(""), put("{}")], [policy.clone(), policy.clone()]);
    policy["max_shards"] = json!(2);
    assert_eq!(put(r#"{"max_shards": 2}"#), policy);
}

fn agents(client: &Client) {
    client.query("counter/a", "\"get\"").expect_error(404, "agent_not_found");
    assert_eq!(client.command("counter/a", "{\"add\": 1}").expect(200).json(), json!({"reply": 1}));
    assert_eq!(client.command("counter/a", "{\"add\": 41}").expect(200).json(), json!({"reply": 42}));
    assert_eq!(client.query("counter/a", "\"get\"").expect(200).json(), json!({"answer": 42}));
    assert_eq!(client.command("register/r", "{\"set\": {\"a\": [1]}}").expect(200).json(), json!({"reply": null}));
    assert_eq!(client.command("register/r", "{\"cas\": [{\"a\": [1.0]}, 2]}").json(), json!({"reply": true}));
    client.command("register/r", "{\"set\": 9.204938554384977}").expect(200);
    assert_eq!(client.query("register/r", "\"get\"").body, b"{\"answer\":9.204938554384977}");
    assert_eq!(client.command("register/r", "\"clear\"").json(), json!({"reply": null}));
    client.query("register/r", "\"get\"").expect_error(404, "agent_not_found");
    assert_eq!(client.command("log/l", "{\"append\": \"x\"}").json(), json!({"reply": 1}));
    assert_eq!(client.query("log/l", "{\"from\": 0}").json(), json!({"answer": ["x"]}));
    assert_eq!(
        client.command("lease/e", "{\"acquire\": {\"owner\": \"o\", \"ticks\": 3}}").json(),
        json!({"reply": true})
    );
    assert_eq!(client.query("lease/e", "\"owner\"").json(), json!({"answer": "o"}));
    // A number that a node cannot store exactly is refused instead of rounded.
    for number in ["100000000000000000001", "1.00000000000000000001", "1e400"] {
        let owner = format!("{{\"acquire\": {{\"owner\": {number}, \"ticks\": 3}}}}");
        client.command("lease/large", &owner).expect_error(400, "invalid_request");
    }
    client.command("register/r2", "{\"set\": {\"a\": 1, \"a\": 2}}").expect_error(400, "invalid_request");
    let timer = "{\"after\": {\"ticks\": 2, \"note\": {\"n\": 1}}}";
    assert_eq!(client.command("timer/t", timer).json(), json!({"reply": null}));
    let timeout = std::time::Duration::from_secs(10);
    crate::support::until(timeout, "the timer fires", || {
        (client.query("timer/t", "\"fired\"").json() == json!({"answer": [{"n": 1}]})).then_some(())
    });
    crate::support::until(timeout, "the lease expires", || {
        (client.query("lease/e", "\"owner\"").json() == json!({"answer": null})).then_some(())
    });
    // A key may contain any Unicode character.
    let odd = "counter/%2Fa%20b%C3%A9%0A%25";
    client.command(odd, "{\"add\": 1}").expect(200);
    let listed = client.get("/v1/agents/q?module=counter").expect(200).json();
    let keys: Vec<&str> =
        listed["agents"].as_array().unwrap().iter().map(|agent| agent["key"].as_str().unwrap()).collect();
    assert_eq!(keys, ["/a bé\n%", "a"]);
    let first = client.get("/v1/agents/q?limit=2").json();
    assert_eq!(first["agents"].as_array().unwrap().len(), 2);
    let rest = client.get(&format!("/v1/agents/q?cursor={}", first["next"].as_str().unwrap())).json();
    let modules: Vec<&str> = rest["agents"].as_array().unwrap().iter().map(|a| a["module"].as_str().unwrap()).collect();
    assert_eq!(modules, ["lease", "log", "timer"]);
}

fn wrong_requests(client: &Client) {
    let path = "/v1/agents/q/counter/w/command";
    client.post("/v1/agents/q/nobody/w/command", "}").expect_error(404, "unknown_module");
    client.post("/v1/agents/nobody/nobody/w/query", "1").expect_error(404, "unknown_module");
    for body in ["", "}", "{\"add\": \"1\"}", "{\"add\": 1}}", "\"get\"", "{\"add\": 1, \"set\": 2}"] {
        client.post(path, body).expect_error(400, "invalid_request");
        client.post("/v1/agents/nobody/counter/w/command", body).expect_error(400, "invalid_request");
    }
    client.query("counter/w", "\"get\"").expect_error(404, "agent_not_found");
    client.post("/v1/agents/nobody/counter/w/command", "{\"add\": 1}").expect_error(404, "quota_not_found");
    client.post("/v1/agents/nobody/counter/w/query", "\"get\"").expect_error(404, "quota_not_found");
    client.get("/v1/agents/nobody").expect_error(404, "quota_not_found");
    client.get("/v1/agents/nobody/counter/w/dead_letters").expect_error(404, "quota_not_found");
    assert_eq!(client.get("/v1/agents/q/counter/a/dead_letters").json(), json!({"dead_letters": []}));
    assert_eq!(client.query("counter/a", "\"get\"").json(), json!({"answer": 42}), "other agents are unchanged");
    client.post("/v1/agents/q/a%20b/w/command", "1").expect_error(400, "invalid_request");
    client.post("/v1/agents/q/counter/%FF/command", "{\"add\": 1}").expect_error(400, "invalid_request");
    let long = "k".repeat(1_025);
    client.post(&format!("/v1/agents/q/counter/{long}/command"), "{\"add\": 1}").expect_error(400, "invalid_request");
    client.post(&format!("/v1/agents/q/counter/{}/command", &long[1..]), "{\"add\": 1}").expect(200);
    client.delete("/v1/agents/q").expect_error(400, "invalid_request");

    let with = |name: &str, value: &str| client.send("POST", path, &[(name, value)], Some(b"{\"add\": 1}"));
    for timeout in ["0", "-1", "x", "99999999"] {
        with("X-Timeout-Ms", timeout).expect_error(400, "invalid_request");
    }
    for key in ["", "\"c:1", &long[..256]] {
        with("Idempotency-Key", key).expect_error(400, "invalid_request");
    }
    with("X-Rate-Limit", "10").expect_error(400, "invalid_request");
    with("X-Rate-Limit", "10,2").expect_error(400, "invalid_request");
    let rated = |rate| {
        client.send("POST", "/v1/agents/q/counter/rated/command", &[("X-Rate-Limit", rate)], Some(b"{\"add\": 1}"))
    };
    rated("3600000,3").expect(200);
    rated("3600000,3").expect_error(429, "rate_limited");
    client.query("counter/w", "\"get\"").expect_error(404, "agent_not_found");

    let big = format!("{{\"append\": \"{}\"}}", "x".repeat(1 << 20));
    client.command("log/big", &big).expect_error(413, "too_large");
    let fits = format!("{{\"append\": \"{}\"}}", "x".repeat((1 << 20) - 14));
    assert_eq!(fits.len(), 1 << 20);
    client.command("log/big", &fits).expect(200);
}

fn idempotency(client: &Client) {
    let path = "/v1/agents/q/counter/once/command";
    let add = |key: &str, body: &str| client.send("POST", path, &[("Idempotency-Key", key)], Some(body.as_bytes()));
    for _ in 0..3 {
        assert_eq!(add("_c:5", "{\"add\": 3}").expect(200).json(), json!({"reply": 3}));
    }
    assert_eq!(add("_c:4", "{\"add\": 3}").json(), json!({"reply": 6}));
    assert_eq!(add("_d:5", "{\"add\": 3}").json(), json!({"reply": 9}));
    assert_eq!(add("_c:5", "{ \"add\" : 3 }").json(), json!({"reply": 3}), "spaces make no difference");
    add("_c:5", "{\"add\": 4}").expect_error(409, "idempotency_conflict");
    for serial in 100..164 {
        add(&format!("_c:{serial}"), "{\"add\": 1}").expect(200);
    }
    add("_c:6", "{\"add\": 3}").expect_error(409, "serial_too_old");
    add("_c:5", "{\"add\": 3}").expect_error(409, "serial_too_old");
    assert_eq!(client.query("counter/once", "\"get\"").json(), json!({"answer": 9 + 64}));
    for key in ["order-4711", "\"order-4711\""] {
        assert_eq!(add(key, "{\"add\": 1}").expect(200).json(), json!({"reply": 9 + 65}));
    }
    add("order-4711", "{\"add\": 2}").expect_error(409, "idempotency_conflict");

    // An idempotency key is remembered even after its agent has been removed.
    let set = |key: &str, body: &str| {
        let path = "/v1/agents/q/register/once/command";
        client.send("POST", path, &[("Idempotency-Key", key)], Some(body.as_bytes())).expect(200).json()
    };
    assert_eq!(set("_c:1", "{\"set\": 1}"), json!({"reply": null}));
    assert_eq!(set("_c:2", "\"clear\""), json!({"reply": null}));
    assert_eq!(set("_c:1", "{\"set\": 1}"), json!({"reply": null}));
    client.query("register/once", "\"get\"").expect_error(404, "agent_not_found");

    // If a reply is too large to be stored for retries, a retry fails with `already_done`.
    let large = format!("{{\"set\": \"{}\"}}", "x".repeat(5_000));
    set("_c:10", &large);
    assert!(set("_c:11", "{\"set\": 2}").to_string().len() > 5_000);
    let again = client.send(
        "POST",
        "/v1/agents/q/register/once/command",
        &[("Idempotency-Key", "_c:11")],
        Some(b"{\"set\": 2}"),
    );
    again.expect_error(409, "already_done");
}

fn keyspaces(client: &Client) {
    client.get("/v1/keyspaces/demo").expect_error(404, "keyspace_not_found");
    client.get("/v1/keyspaces/demo/shards").expect_error(404, "keyspace_not_found");
    client.delete("/v1/keyspaces/demo").expect_error(404, "keyspace_not_found");
    client.get("/v1/kv/demo/k").expect_error(404, "keyspace_not_found");
    let policy = "{\"min_shards\": 2, \"max_shards\": 2, \"replicas\": 1}";
    let slow =
        |body: &str| client.send("PUT", "/v1/keyspaces/demo", &[("X-Timeout-Ms", "30000")], Some(body.as_bytes()));
    slow(policy).expect(201);
    slow(policy).expect(204);
    let of_agents = |body: &str| client.put("/v1/keyspaces/agents", body);
    of_agents("{\"replicas\": 1}").expect(204);
    of_agents("{\"min_shards\": 0}").expect_error(400, "invalid_request");
    of_agents("{\"min_shards\": 9, \"max_shards\": 9, \"max_load_per_shard\": 500}").expect(204);
    crate::support::until(std::time::Duration::from_secs(20), "the agents are in nine shards", || {
        let agents = client.get("/v1/keyspaces/agents").expect(200).json();
        (agents["shards"] == 9 && agents["moves"] == 0).then_some(())
    });
    slow("{\"min_shards\": 2, \"max_shards\": 2, \"replicas\": 1, \"max_keys_per_shard\": 10}").expect(204);
    slow("{\"min_shards\": 0}").expect_error(400, "invalid_request");
    slow("{").expect_error(400, "invalid_request");
    slow("{\"shards\": 3}").expect_error(400, "invalid_request");
    client.put("/v1/keyspaces/a%2Fb", "{}").expect_error(400, "invalid_request");
    let shards = client.get("/v1/keyspaces/demo/shards").expect(200).json();
    let shards = shards["shards"].as_array().unwrap();
    assert_eq!(shards.len(), 2);
    assert_eq!((&shards[0]["lower"], &shards[1]["upper"]), (&json!(0), &json!(u32::MAX)));
    assert!(shards.iter().all(|shard| shard["phase"] == "serving" && shard["keys"] == 0));
    let demo = client.get("/v1/keyspaces/demo").expect(200).json();
    assert_eq!((&demo["name"], &demo["type"], &demo["shards"]), (&json!("demo"), &json!("blob"), &json!(2)));
    assert_eq!(demo["policy"]["min_shards"], json!(2));
    let names = client.get("/v1/keyspaces").json();
    let names: Vec<&str> = names["keyspaces"].as_array().unwrap().iter().map(|k| k["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["agents", "demo"]);
    client.delete("/v1/keyspaces/agents").expect_error(400, "invalid_request");
    pages(client, "/v1/keyspaces", "keyspaces", |row| row["name"].clone(), &[json!("agents"), json!("demo")]);
    pages(client, "/v1/nodes", "nodes", |row| row["name"].clone(), &[json!("n1")]);
    let halves = [json!(0), json!(1_u32 << 31)];
    pages(client, "/v1/keyspaces/demo/shards", "shards", |row| row["lower"].clone(), &halves);
    let foreign = client.get("/v1/keyspaces?limit=1").json()["next"].as_str().unwrap().to_owned();
    client.get(&format!("/v1/keyspaces/demo/shards?cursor={foreign}")).expect_error(400, "invalid_request");
}

/// Checks that the list at `path` returns the `expected` rows, both in a single page and with one row per page. Also
/// checks that invalid paging parameters are refused.
fn pages(client: &Client, path: &str, array: &str, name: fn(&Value) -> Value, expected: &[Value]) {
    let rows = |page: &Value| page[array].as_array().unwrap().iter().map(name).collect::<Vec<_>>();
    let all = client.get(path).expect(200).json();
    assert_eq!((rows(&all).as_slice(), &all["next"]), (expected, &Value::Null), "{path}");
    let mut query = "limit=1".to_owned();
    for (at, row) in expected.iter().enumerate() {
        let page = client.get(&format!("{path}?{query}")).expect(200).json();
        assert_eq!(rows(&page), std::slice::from_ref(row), "{path}?{query}");
        let is_last = at + 1 == expected.len();
        assert_eq!(page["next"].is_null(), is_last, "{path}?{query}");
        query = format!("limit=1&cursor={}", page["next"].as_str().unwrap_or_default());
    }
    for (query, allowed) in [
        ("limit=0", "1 to 1000"),
        ("limit=1001", "1 to 1000"),
        ("limit=x", "limit: expected a whole number"),
        ("other=1", "`cursor`"),
    ] {
        let refused = client.get(&format!("{path}?{query}")).expect_error(400, "invalid_request").json();
        assert!(refused["message"].as_str().unwrap().contains(allowed), "{refused}");
    }
    client.get(&format!("{path}?cursor=%21")).expect_error(400, "invalid_request");
}

fn bytes_by_key(client: &Client) {
    let path = "/v1/kv/demo/k%2F1";
    assert_eq!(client.get(path).expect_error(404, "key_not_found").header("cache-control"), Some("no-cache"));
    let bytes: Vec<u8> = (0..=255).collect();
    let first = client.put(path, &bytes).expect(204).header("etag").unwrap().to_owned();
    let read = client.get(path).expect(200);
    assert_eq!((read.body.as_slice(), read.header("etag")), (bytes.as_slice(), Some(first.as_str())));
    assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    assert_eq!(read.header("cache-control"), Some("no-cache"));
    let with =
        |method: &str, name: &str, value: &str, body: Option<&[u8]>| client.send(method, path, &[(name, value)], body);
    with("PUT", "Content-Range", "bytes 1-1/2", Some(b"x")).expect_error(400, "invalid_request");
    with("PUT", "Content-Encoding", "gzip", Some(b"x")).expect_error(415, "unsupported_encoding");
    assert_eq!(client.get(path).body, bytes);
    with("PUT", "If-None-Match", "*", Some(b"x")).expect_error(412, "precondition_failed");
    let second = with("PUT", "If-Match", &first, Some(b"two")).expect(204).header("etag").unwrap().to_owned();
    assert_ne!(first, second);
    with("PUT", "If-Match", &first, Some(b"x")).expect_error(412, "precondition_failed");
    with("PUT", "If-Match", "\"foreign\"", Some(b"x")).expect_error(412, "precondition_failed");
    with("GET", "If-None-Match", &second, None).expect(304);
    with("GET", "If-None-Match", &format!("\"x\", W/{second}"), None).expect(304);
    with("GET", "If-Match", &first, None).expect_error(412, "precondition_failed");
    assert_eq!(client.get(path).body, b"two");
    with("DELETE", "If-Match", &first, None).expect_error(412, "precondition_failed");
    with("DELETE", "If-Match", &second, None).expect(204);
    client.get(path).expect_error(404, "key_not_found");
    client.delete(path).expect(204);
    client.put(path, b"").expect(204);
    assert_eq!(client.get(path).expect(200).body, b"");

    for _ in 0..2 {
        with("PUT", "Idempotency-Key", "c:1", Some(b"once")).expect(204);
    }
    with("PUT", "Idempotency-Key", "c:1", Some(b"other")).expect_error(409, "idempotency_conflict");
    with("DELETE", "Idempotency-Key", "c:1", None).expect_error(409, "idempotency_conflict");
    assert_eq!(client.get(path).body, b"once");

    client.put("/v1/kv/agents/k", "x").expect_error(400, "invalid_request");
    client.put("/v1/kv/other/k", "x").expect_error(404, "keyspace_not_found");
    client.put("/v1/kv/demo/%FF", "x").expect_error(400, "invalid_request");
    client.put(&format!("/v1/kv/demo/{}", "k".repeat(1_025)), "x").expect_error(400, "invalid_request");
    client.put(&format!("/v1/kv/demo/{}", "k".repeat(1_024)), "x").expect(204);
    client.put("/v1/kv/demo/big", vec![7; (1 << 20) + 1]).expect_error(413, "too_large");
    client.put("/v1/kv/demo/big", vec![7; 1 << 20]).expect(204);
    assert_eq!(client.get("/v1/kv/demo/big").body.len(), 1 << 20);

    let keys = [json!("big"), json!("k/1"), json!("k".repeat(1_024))];
    pages(client, "/v1/kv/demo", "keys", Value::clone, &keys);
    assert_eq!(client.get("/v1/kv/demo?prefix=k%2F").json(), json!({"keys": ["k/1"]}));
    client.get("/v1/kv/other").expect_error(404, "keyspace_not_found");
    client.get("/v1/kv/agents").expect_error(400, "invalid_request");
}

/// Checks that only one of several concurrent conditional writes succeeds, both when they expect the same ETag and when
/// they expect that the key does not exist.
fn compare_and_set(client: &Client) {
    let path = "/v1/kv/demo/contested";
    let race = |name: &str, tag: &str| {
        let write = |number: usize| client.send("PUT", path, &[(name, tag)], Some(number.to_string().as_bytes()));
        let statuses: Vec<u16> = std::thread::scope(|scope| {
            let writers: Vec<_> = (0..8).map(|number| scope.spawn(move || write(number).status)).collect();
            writers.into_iter().map(|writer| writer.join().unwrap()).collect()
        });
        let winner = statuses.iter().position(|status| *status == 204).unwrap();
        assert_eq!(statuses.iter().filter(|status| **status == 412).count(), 7, "{statuses:?}");
        let found = client.get(path).expect(200);
        assert_eq!(found.body, winner.to_string().as_bytes());
        found.header("etag").unwrap().to_owned()
    };
    let first = race("If-None-Match", "*");
    let second = race("If-Match", &first);
    assert_ne!(first, second);
    let with = |method: &str, headers: &[(&str, &str)]| client.send(method, path, headers, Some(b"x"));
    with("PUT", &[("If-Match", &first), ("If-None-Match", "*")]).expect_error(400, "invalid_request");
    with("PUT", &[("If-None-Match", &second)]).expect_error(400, "invalid_request");
    with("PUT", &[("If-Match", "\"1\", *")]).expect_error(400, "invalid_request");
    // `If-Match` may list several ETags, one of which must match. A retry with the same idempotency key succeeds again,
    // although the ETag has changed.
    let either = format!("{first}, {second}");
    with("PUT", &[("If-Match", &format!("\"1\", {first}"))]).expect_error(412, "precondition_failed");
    let named = [("If-Match", either.as_str()), ("Idempotency-Key", "\"either:1\"")];
    let second = with("PUT", &named).expect(204).header("etag").unwrap().to_owned();
    assert_eq!(with("PUT", &named).expect(204).header("etag"), Some(second.as_str()));
    with("PUT", &[("If-Match", &either)]).expect_error(412, "precondition_failed");
    // A retry with the same idempotency key gets the original result, whether refusal or success, even if the value has
    // changed since.
    let once = |serial: &str, tag: &str| with("PUT", &[("If-Match", tag), ("Idempotency-Key", serial)]);
    once("cas:1", &first).expect_error(412, "precondition_failed");
    let third = once("cas:2", &second).expect(204).header("etag").unwrap().to_owned();
    assert_eq!(once("cas:2", &second).expect(204).header("etag"), Some(third.as_str()));
    once("cas:1", &first).expect_error(412, "precondition_failed");
    once("cas:2", &third).expect_error(409, "idempotency_conflict");
    assert_eq!(client.get(path).header("etag"), Some(third.as_str()));
}

fn limits(client: &Client) {
    client.put_quota("three", "3");
    let start = |key: usize| client.post(&format!("/v1/agents/three/counter/{key}/command"), "{\"add\": 1}");
    for key in 0..3 {
        start(key).expect(200);
    }
    let refused = start(3).expect_error(429, "quota_limit_reached");
    assert!(refused.header("retry-after").is_some());
    assert!(refused.json()["retry_after_ms"].as_u64().is_some());
    start(0).expect(200);
    client.post("/v1/agents/three/counter/3/query", "\"get\"").expect_error(404, "agent_not_found");
    let timeout = std::time::Duration::from_secs(5);
    crate::support::until(timeout, "the count is 3", || {
        (client.get("/v1/quotas/three").json()["count"] == 3).then_some(())
    });
    client.put_quota("three", "4");
    start(3).expect(200);
    start(4).expect_error(429, "quota_limit_reached");
    // Removing an agent frees its slot in the quota for another agent.
    client.put_quota("one", "1");
    let set = |key: &str, command: &str| client.post(&format!("/v1/agents/one/register/{key}/command"), command);
    set("a", "{\"set\": 1}").expect(200);
    set("b", "{\"set\": 1}").expect_error(429, "quota_limit_reached");
    set("a", "\"clear\"").expect(200);
    set("b", "{\"set\": 1}").expect(200);
    client.put_quota("none", "0");
    client.post("/v1/agents/none/counter/a/command", "{\"add\": 1}").expect_error(429, "quota_limit_reached");
}

fn deletions(client: &Client) {
    client.delete("/v1/agents/q?module=counter").expect(204);
    assert_eq!(client.get("/v1/agents/q?module=counter").json()["agents"], json!([]));
    assert_ne!(client.get("/v1/agents/q").json()["agents"], json!([]));
    client.delete("/v1/agents/q?all=true&module=log").expect_error(400, "invalid_request");
    client.delete("/v1/agents/q?all=true").expect(204);
    assert_eq!(client.get("/v1/agents/q").json()["agents"], json!([]));
    client.delete("/v1/keyspaces/demo").expect(204);
    client.get("/v1/kv/demo/k").expect_error(404, "keyspace_not_found");
    client.delete("/v1/quotas/three?with_agents=true").expect(204);
    let path = "/v1/agents/three/counter/0/command";
    client.post(path, "{\"add\": 1}").expect_error(404, "quota_not_found");
    client.get("/v1/agents/three").expect_error(404, "quota_not_found");
    client.put_quota("three", "5");
    assert_eq!(client.post(path, "{\"add\": 1}").expect(200).json(), json!({"reply": 1}), "the old state is gone");
    let timeout = std::time::Duration::from_secs(60);
    crate::support::until(timeout, "the old agents are gone", || {
        let listed = client.get("/v1/agents/three").json();
        (listed["agents"].as_array().unwrap().len() == 1).then_some(())
    });
    assert_eq!(client.post(path, "{\"add\": 1}").json(), json!({"reply": 2}), "the new agent survives the cleanup");
}

/// A request for a command normally takes a fast path that bypasses the HTTP router. If its URL is percent-encoded, it
/// goes through the router. Both ways must give the same answers.
fn both_ways_of_a_command(client: &Client) {
    client.put_quota("ways", "null");
    let (add, large) = (r#"{"add":2}"#, " ".repeat(5 << 20));
    let table: [(&str, &[_], &str, u16); 10] = [
        ("ways/counter", &[("idempotency-key", "first")], add, 200),
        ("ways/counter", &[("idempotency-key", "first")], r#"{"add":3}"#, 409),
        ("ways/counter", &[("x-exact-integers", "true")], "\u{feff}{\"add\":0}", 200),
        ("ways/counter", &[("x-timeout-ms", "soon")], add, 400),
        ("ways/counter", &[("x-rate-limit", "fast")], add, 400),
        ("ways/counter", &[], "{", 400),
        ("ways/counter", &[], "", 400),
        ("ways/counter", &[], &large, 413),
        ("ways/nothing", &[], add, 404),
        ("nobody/counter", &[], add, 404),
    ];
    for (module, headers, body, status) in table {
        let [direct, routed] = ["a", "%61"].map(|key| {
            let path = format!("/v1/agents/{module}/{key}/command");
            let mut answer = client.send("POST", &path, headers, Some(body.as_bytes())).expect(status);
            answer.headers.remove("date");
            (answer.headers, String::from_utf8(answer.body).unwrap())
        });
        assert_eq!(direct, routed, "{module} {headers:?}");
    }
    let metrics = String::from_utf8(client.get("/metrics").body).unwrap();
    let counted = r#"path="/v1/agents/{quota}/{module}/{key}/command",status="409"} 2"#;
    assert!(metrics.contains(counted), "both ways count their requests under the same route");
    client.delete("/v1/agents/ways?all=true").expect(204);
    client.delete("/v1/quotas/ways?with_agents=true").expect(204);
}
