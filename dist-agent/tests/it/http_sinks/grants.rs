//! Tests what the options of a sink grant: commands to its answers, and the sink itself to clients.

use super::*;
use crate::releases::recorded::{Recorded, today};

const COMMAND: &str = r#"{"city": "Oslo", "command": {"after": {"ticks": 1, "note": "an echo"}}}"#;

/// Returns a note that makes the sink answer each attempt with [`COMMAND`].
fn echoes() -> Value {
    json!(vec![(201, COMMAND); 50])
}

#[test]
fn an_answer_runs_only_a_listed_command() {
    let sink = Sink::start(None);
    let open = "unlisted.open-to-clients = true\n[other]\nopen-to-clients = true\n";
    let (file, options) = sink_options(&format!("{open}commands = ['timer', 'before']"));
    let cluster = start_node(&["--sink", &format!("unlisted=http://{0},other=http://{0}", sink.address), &options]);
    let fired = || cluster.client(0).query("timer/other", r#""fired""#).json()["answer"].take();
    for name in ["unlisted", "other"] {
        send(&cluster, name, name, &echoes());
        let reason = dead_letter(&cluster, name);
        assert!(reason.contains(r#"command "after" has not run"#) && reason.contains("`commands = []`"), "{reason}");
        // The command would have given the timer a note, and thereby a state.
        cluster.client(0).query(&format!("timer/{name}"), r#""fired""#).expect_error(404, "agent_not_found");
    }

    std::fs::write(&file, format!("{open}commands = ['after']")).unwrap();
    cluster.nodes[0].wait_until_logged("reloaded the options");
    assert_eq!(ctl(cluster.client(0), "dead-letters q timer other --send").0, 0);
    until(START, "the listed command has run", || fired() == json!(["an echo"]));
    let calls = sink.calls("other", 2);
    assert!(calls.iter().all(|call| call.head == calls[0].head), "{calls:?}");
}

#[test]
fn until_the_upgrade_is_finalized_an_unlisted_command_is_retried_under_its_id() {
    let (sink, mut cluster) = (Sink::start(None), Recorded::unpack("fc660eca"));
    let (file, options) = sink_options("s.open-to-clients = true");
    cluster.flags = vec![format!("--sink=s=http://{}", sink.address), options];
    cluster.start(today(), &[0, 1, 2]);
    let post = |verb: &str, body: &Value| {
        let (path, body) = (format!("/v1/agents/free/timer/echo/{verb}"), body.to_string());
        cluster.client(0).send("POST", &path, &[("Idempotency-Key", "echo")], Some(body.as_bytes()))
    };
    let set = json!({"after": {"ticks": 1, "note": echoes(), "sink": "s"}});
    until(START, "the timer is set", || post("command", &set).status == 200);
    sink.calls("echo", 2);

    std::fs::write(&file, "s.commands = ['after']").unwrap();
    let fired = || post("query", &json!("fired")).json()["answer"] == json!(["an echo"]);
    until(START, "the listed command has run", fired);
    let calls = sink.calls("echo", 3);
    assert!(calls.iter().all(|call| call.head == calls[0].head), "{calls:?}");
}

#[test]
fn a_client_names_only_open_sinks_and_a_stored_timer_still_delivers() {
    let sink = Sink::start(None);
    let (cluster, file) = start_open(&["s"], &["--sink", &format!("s=http://{0},closed=http://{0}", sink.address)]);
    let expect_closed = |sink: &str| {
        let limit = json!({"units": 1, "notify": {"sink": sink, "at_percent": [50]}});
        for (agent, command) in [
            ("schedule/a", json!({"set": {"name": "a", "after_ms": 0, "sink": sink}})),
            ("timer/a", json!({"after": {"ticks": 1, "note": 1, "sink": sink}})),
            ("budget/a", json!({"set": {"credits": limit}})),
            ("budget/a", json!({"take": {"units": {"credits": 1}, "limits": {"credits": limit}}})),
        ] {
            let refused = cluster.client(0).command(agent, &command.to_string()).expect_error(403, "forbidden").json();
            assert!(refused["message"].as_str().unwrap().contains("open-to-clients = true"), "{refused}");
        }
    };
    expect_closed("closed");
    let beat = json!({"set": {"name": "beat", "every_ms": 1_000, "sink": "s", "note": 1}});
    cluster.client(0).command("schedule/beat", &beat.to_string()).expect(200);

    std::fs::write(&file, "[s]").unwrap();
    cluster.nodes[0].wait_until_logged("reloaded the options");
    expect_closed("s");
    sink.calls("beat", sink.calls("beat", 0).len() + 2);
    assert!(sink.calls("a", 0).is_empty());
}
