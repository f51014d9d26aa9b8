//! Tests `ctl restore --only` and `--only-keyspace`, drills, and restores that have many blocks in flight.

mod drills;
mod sources;
mod unfinished;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, START, ctl, example, until};

/// Several of these names begin like `q/counter/a`, so that a comparison of prefixes would select too much.
const COUNTERS: [&str; 5] = ["q/counter/a", "q/counter/a%2Fb", "q/counter/ab", "q2/counter/a", "default/counter/a"];

/// Starts a node with the quotas `q` and `q2`. Also returns a path for its backup.
fn start() -> (Cluster, String) {
    let cluster = Cluster::start(1, true, &[]);
    for quota in ["q", "q2"] {
        cluster.client(0).put_quota(quota, "null");
    }
    let file = cluster.directory().join("backup").display().to_string();
    (cluster, file)
}

#[track_caller]
fn expect_ctl(client: &Client, line: &str, part: &str) {
    let (code, text) = ctl(client, line);
    assert!(code == 0 && text.contains(part), "{line}: {code}: {text}");
}

#[track_caller]
fn command(client: &Client, agent: &str, command: &Value, headers: &[(&str, &str)]) -> Value {
    let (path, body) = (format!("/v1/agents/{agent}/command"), command.to_string());
    client.send("POST", &path, headers, Some(body.as_bytes())).expect(200).json()["reply"].take()
}

fn answer(client: &Client, agent: &str, query: &str) -> Value {
    client.post(&format!("/v1/agents/{agent}/query"), query).json()["answer"].take()
}

/// Sets all counters, keys, limits and policies to values that show `round`.
fn write_round(client: &Client, round: u64) {
    for quota in ["q", "q2", "default"] {
        client.put_quota(quota, &(1_000 + round).to_string());
    }
    for keyspace in ["agents", "k", "k2"] {
        expect_ctl(client, &format!("keyspace put {keyspace} {}", json!({"max_shards": 100 + round})), "");
    }
    for keyspace in ["k", "k2"] {
        client.put(&format!("/v1/kv/{keyspace}/a"), round.to_string()).expect(204);
    }
    for agent in COUNTERS {
        command(client, agent, &json!({"add": 1}), &[]);
    }
    command(client, "q/register/a", &json!({"set": round}), &[]);
}

/// Returns the names of everything that has the value of the first round.
fn of_first_round(client: &Client) -> Vec<String> {
    let get = |path: &str| client.get(&format!("/v1/{path}")).expect(200).json();
    let agents = COUNTERS.into_iter().chain(["q/register/a"]).filter(|agent| answer(client, agent, "\"get\"") == 1);
    let quotas = ["quotas/q", "quotas/q2", "quotas/default"].into_iter().filter(|path| get(path)["limit"] == 1_001);
    let keyspaces = ["keyspaces/agents", "keyspaces/k", "keyspaces/k2"].into_iter();
    let keyspaces = keyspaces.filter(|path| get(path)["policy"]["max_shards"] == 101);
    let keys = ["kv/k/a", "kv/k2/a"].into_iter().filter(|path| get(path) == 1);
    agents.chain(quotas).chain(keyspaces).chain(keys).map(str::to_owned).collect()
}

#[test]
fn only_the_selected_part_changes() {
    let (cluster, file) = start();
    let client = cluster.client(0);
    write_round(client, 1);
    expect_ctl(client, &format!("backup {file}"), "6 agents");
    write_round(client, 2);
    for (wrong, hint) in [
        ("--only x", r#"the quotas "default", "q", "q2""#),
        ("--only q/count/a", r#"the modules "counter", "register" in q"#),
        ("--only q/counter/x", r#"the keys "a", "a/b", "ab" in q/counter"#),
        ("--only q/counter/", "must be QUOTA"),
        ("--only q/", "must be QUOTA"),
        ("--only-keyspace x", r#"the keyspaces "k", "k2""#),
        ("--only-keyspace agents", "select them with --only"),
    ] {
        let (code, text) = ctl(client, &format!("restore {file} --replace --only q2 {wrong}"));
        assert!(code != 0 && text.contains(hint), "{wrong}: {text}");
    }
    let mut before = Vec::new();
    for (flags, printed, changed) in [
        ("--dry-run --only q", "1 quotas, 0 keyspaces, 0 keys and 4 agents can be", ""),
        ("--only q/counter/a", "1 agents already existed", ""),
        ("--replace --only q/counter/a", "create or destroy money", "q/counter/a"),
        ("--replace --only q/counter/a/b --only default/counter", "2 agents", "q/counter/a%2Fb default/counter/a"),
        ("--replace --only q/counter", "3 agents", "q/counter/ab"),
        ("--replace --only-keyspace k", "1 keys and 0 agents", "keyspaces/k kv/k/a"),
        ("--replace --only q --only q/counter", "4 agents", "q/register/a quotas/q"),
    ] {
        expect_ctl(client, &format!("restore {file} {flags}"), printed);
        let after = of_first_round(client);
        let found = Vec::from_iter(after.iter().filter(|name| !before.contains(*name)).cloned());
        assert_eq!(found.join(" "), changed, "{flags}");
        before = after;
    }
}

#[test]
fn a_part_brings_its_missing_quota_and_only_its_own_idempotency_keys() {
    let ((source, file), target) = (start(), Cluster::start(1, true, &[]));
    let (source, target) = (source.client(0), target.client(0));
    let add_twice = |client: &Client| {
        COUNTERS.map(|agent| {
            for key in ["_client:1", "order 7"] {
                command(client, agent, &json!({"add": 1}), &[("Idempotency-Key", key)]);
            }
            answer(client, agent, "\"get\"")
        })
    };
    for quota in ["q", "default"] {
        source.put_quota(quota, "1000");
    }
    add_twice(source);
    let ended = ["default/counter/ended", "q/counter/ended"];
    let add_once = |client: &Client, agent: &str| {
        command(client, agent, &json!({"add": 1}), &[("Idempotency-Key", "_client:1")]);
        answer(client, agent, "\"get\"")
    };
    for agent in ended {
        add_once(source, agent);
        source.delete(&format!("/v1/agents/{agent}")).expect(204);
    }
    expect_ctl(source, &format!("backup {file}"), "5 agents");
    expect_ctl(target, &format!("restore {file} --only q/counter/a --only default/counter"), "2 agents are restored");
    let limits = ["q", "default"].map(|quota| target.get(&format!("/v1/quotas/{quota}")).json()["limit"].take());
    assert_eq!(limits, [json!(1_000), Value::Null]);
    target.get("/v1/quotas/q2").expect(404);
    target.put_quota("q2", "null");
    // A missing key would raise a restored counter above 2. A stray key would keep another counter below 2.
    assert_eq!(add_twice(target), [2; 5]);
    assert_eq!(ended.map(|agent| add_once(target, agent) == 1), [false, true]);
}

#[test]
fn a_pending_transfer_of_a_part_does_not_run_twice() {
    let cluster = Cluster::of(&example("trait_bank"), 1, true, &[]);
    let (client, file) = (cluster.client(0), cluster.directory().join("backup").display().to_string());
    let ann = || client.get("/v1/agents/default/account/ann").json();
    // The full quota has no room for bob, so the transfer to him is under way during the backup.
    client.put_quota("default", "1");
    for body in [json!({"credit": 10}), json!({"transfer": {"to": "bob", "cents": 3}})] {
        command(client, "default/account/ann", &body, &[]);
    }
    expect_ctl(client, &format!("backup {file}"), "1 agents");
    client.put_quota("default", "null");
    until(START, "the transfer arrives", || (ann()["effects_waiting"] == 0).then_some(()));
    assert_eq!(answer(client, "default/account/bob", "null"), 3);
    // After this, no agent shows that the transfer has run.
    client.delete("/v1/agents/default?module=account").expect(204);
    expect_ctl(client, &format!("restore {file} --only default/account/ann"), "are now dead letters");
    assert_eq!([&ann()["effects_waiting"], &ann()["dead_letters"]], [0, 1]);
    assert_eq!(answer(client, "default/account/bob", "null"), Value::Null);
}

#[test]
#[ignore = "long"]
fn with_many_blocks_in_flight_all_rows_arrive_and_all_timers_continue() {
    let (source, file) = start();
    let source = source.client(0);
    let beats = |client: &Client, key| {
        let agent = client.get(&format!("/v1/agents/q/schedule/{key}")).expect(200).json();
        agent["collections"][0]["rows"].as_u64().unwrap_or(0)
    };
    for batch in 0..30 {
        let add = |key| json!({"module": "counter", "key": format!("{batch}-{key}"), "command": {"add": 1}});
        let body = json!({"commands": Vec::from_iter((0..100).map(add))}).to_string();
        source.post(["/v1/agents/q", "/v1/agents/q2"][batch % 2], body).expect(200);
        for list in ["q/list/a", "q/list/b", "q2/list/a"] {
            command(source, list, &json!({"append": {"value": "x".repeat(50_000)}}), &[]);
        }
        command(source, &format!("q/schedule/{batch}"), &json!({"set": {"name": "beat", "every_ms": 1_000}}), &[]);
    }
    expect_ctl(source, &format!("backup {file}"), "3033 agents");
    for (flags, printed, other_rows) in [(" --only q", "1532 agents", Value::Null), ("", "3033 agents", json!(30))] {
        let target = Cluster::start(1, true, &[]);
        let target = target.client(0);
        expect_ctl(target, &format!("restore --go-live {file}{flags}"), printed);
        let rows = ["q/list/a", "q/list/b", "q2/list/a"].map(|list| answer(target, list, "\"count\""));
        assert_eq!(rows, [json!(30), json!(30), other_rows]);
        for (key, before) in Vec::from_iter((0..30).map(|key| (key, beats(target, key)))) {
            until(START, "the restored timer fires", || (beats(target, key) > before).then_some(()));
        }
    }
}
