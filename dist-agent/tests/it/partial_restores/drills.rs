//! Tests which clusters a restore refuses, and in which ones it starts a drill.

use serde_json::{Value, json};

use super::unfinished::{add_one, kill_restore, restart, saved, succeed};
use super::{answer, command, start};
use crate::support::{Client, Cluster, START, ctl, program, run_command, until};

const DRILL: &str = "the cluster is in a drill";
const LIVE: &str = "the cluster is live";

#[track_caller]
fn expect_last_line(client: &Client, line: &str, beginning: &str) {
    let text = succeed(client, line);
    let last = text.lines().rfind(|line| line.starts_with("the cluster is"));
    assert!(last.is_some_and(|last| last.starts_with(beginning)), "{line}: {text}");
}

/// Returns the severity of the problem `drill`, or null.
fn severity(client: &Client) -> Value {
    let health = client.get("/v1/health").expect(200).json();
    let problem = health["problems"].as_array().unwrap().iter().find(|problem| problem["code"] == "drill");
    problem.map_or(Value::Null, |problem| problem["severity"].clone())
}

#[test]
fn a_whole_restore_needs_consent_if_the_cluster_has_other_data() {
    let ((_old, file), (new, _)) = (saved(), start());
    let client = new.client(0);
    let expect_refusal = |data: &str| {
        let (code, text) = ctl(client, &format!("restore {file}"));
        assert!(code == 1 && [data, "--replace", "--keep-existing"].iter().all(|it| text.contains(it)), "{text}");
        assert_eq!(client.get("/v1/restore/unfinished").expect(200).json()["names"], json!([]));
    };
    client.put("/v1/keyspaces/early", "{}").expect(201);
    client.put("/v1/kv/early/key", "value").expect(204);
    expect_refusal("the keys in \"early\"");
    assert_eq!(add_one(client), 1);
    expect_refusal("the agent q/counter/c");
    for (flag, next) in [("--keep-existing", 2), ("--replace", 1_001)] {
        expect_last_line(client, &format!("restore {file} {flag}"), LIVE);
        assert_eq!((add_one(client), severity(client)), (json!(next), Value::Null));
    }
}

#[test]
fn each_attempt_of_a_restore_knows_that_the_cluster_was_serving() {
    let (cluster, _) = saved();
    let client = cluster.client(0);
    for _ in 0..2 {
        let state = client.post("/v1/restore/begin", r#"{"name": "a", "accept_data": true}"#).expect(200).json();
        assert_eq!([&state["was_serving"], &state["clients_blocked"], &state["drill"]], [true, true, false]);
        assert_eq!(client.get("/v1/restore/unfinished").expect(200).json()["names"], json!(["a"]));
    }
    client.post("/v1/restore/end", r#"{"name": "a"}"#).expect(200);
    assert_eq!(add_one(client), 1_001);
}

#[test]
fn a_copy_fires_no_timer_until_it_goes_live_even_after_a_restart() {
    let (old, file) = saved();
    command(old.client(0), "q/schedule/s", &json!({"set": {"name": "t", "every_ms": 1_000}}), &[]);
    succeed(old.client(0), &format!("backup {file}"));
    let mut new = Cluster::start(1, false, &[]);
    let version = |new: &Cluster| new.client(0).get("/v1/agents/q/schedule/s").expect(200).json()["version"].take();
    kill_restore(new.client(0), &[&file]);
    expect_last_line(new.client(0), &format!("restore {file}"), DRILL);
    let restored = version(&new);
    restart(&mut new);
    let client = new.client(0);
    assert_eq!(add_one(client), 1_001);
    let (code, text) = ctl(client, &format!("restore {file}"));
    assert!(code == 1 && text.contains("already has data"), "a finished restore is not repeated: {text}");
    // This takes two periods of the timer, because it waits twice for the caches of all processes.
    expect_last_line(client, &format!("restore {file} --keep-existing"), DRILL);
    expect_last_line(client, "restore --end", DRILL);
    assert_eq!((version(&new), severity(client)), (restored.clone(), json!("critical")));
    for _ in 0..2 {
        expect_last_line(client, "restore --go-live", LIVE);
    }
    until(START, "the timer fires", || version(&new) != restored && severity(client).is_null());
}

#[test]
fn only_a_backup_of_another_cluster_starts_a_drill_in_an_empty_one() {
    let ((old, file), (new, _)) = (saved(), start());
    old.client(0).delete("/v1/agents/q/counter/c").expect(204);
    expect_last_line(old.client(0), &format!("restore {file}"), LIVE);
    expect_last_line(new.client(0), &format!("restore {file} --only q"), DRILL);
    assert_eq!(answer(new.client(0), "q/counter/c", "\"get\""), 1_000);
    expect_last_line(new.client(0), &format!("restore {file} --replace --go-live"), LIVE);
}

#[test]
fn the_former_flags_name_their_step() {
    let node = ["node", "--name", "n1", "--memory", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    for (code, text) in [
        run_command(program().args(node).arg("--drill")),
        run_command(program().args(node).env("DIST_AGENT_DRILL", "true")),
        run_command(program().args(["ctl", "restore", "file", "--block-clients"])),
    ] {
        assert!(code == 2 && text.contains("delete this"), "{text}");
    }
}
