//! Tests the histories of agents, rewinds and erasure, through HTTP and `ctl`.

mod all_modules;
mod erasing;
mod reading;
mod rewinding;
mod story;
mod usage;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, START, ctl, example, until};

/// Starts nodes with the module `account`, the built-in modules and the quota `q`. All histories are on.
fn start(count: usize, more: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::with(&example("corrected"), &[("ACCOUNTS", "good")], count, count == 1, more);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    expect_ctl(&client, "history keep * 30d", 0, &["for 30d"]);
    (cluster, client)
}

/// Runs `ctl`, checks its exit code and parts of its output, and returns the output.
#[track_caller]
fn expect_ctl(client: &Client, line: &str, expected: i32, parts: &[&str]) -> String {
    let (code, text) = ctl(client, line);
    assert!(code == expected && parts.iter().all(|part| text.contains(part)), "{line}: {code}, {parts:?} in\n{text}");
    text
}

#[track_caller]
fn changes(client: &Client, agent: &str) -> Value {
    client.get(&format!("/v1/agents/q/{agent}/history")).expect(200).json()["changes"].take()
}

/// Returns a time of the cluster's clock that separates all earlier changes from all later ones.
fn mark(client: &Client) -> String {
    let now = || {
        client.command("counter/clock", r#"{"add":1}"#).expect(200);
        changes(client, "counter/clock")[0]["time"].as_str().unwrap().to_owned()
    };
    let time = now();
    while now() == time {}
    time
}

#[track_caller]
fn deposit(client: &Client, key: &str, cents: i64) {
    client.command(&format!("account/{key}"), &json!({"deposit": {"cents": cents}}).to_string()).expect(200);
}

fn balance(client: &Client, key: &str) -> Value {
    client.query(&format!("account/{key}"), r#""balance""#).json()["answer"].take()
}

/// Sends commands to agents of one module. Each pair has a key and a command.
fn send_all(client: &Client, module: &str, commands: impl Iterator<Item = (String, Value)>) {
    let item = |(key, command): (String, Value)| {
        let once = format!("k{}", rand::random::<u64>());
        json!({"module": module, "key": key, "command": command, "idempotency_key": once})
    };
    for mut batch in Vec::from_iter(commands.map(item)).chunks(250).map(<[Value]>::to_vec) {
        // A busy node refuses some commands, so only require that the rest keeps shrinking. The deadline is for the
        // whole batch. With the default one, commands can spend most of it in a queue, and time out in each attempt.
        while !batch.is_empty() {
            until(START, "more commands have run", || {
                let (before, body) = (batch.len(), json!({"commands": batch, "ordered": false}).to_string());
                let answer = client.send("POST", "/v1/agents/q", &[("X-Timeout-Ms", "25000")], Some(body.as_bytes()));
                let answer = answer.expect(200).json();
                let mut results = answer["results"].as_array().unwrap().iter();
                batch.retain(|_| results.next().unwrap().get("reply").is_none());
                if batch.len() < before { Ok(()) } else { Err(answer.to_string()) }
            });
        }
    }
}
