//! Tests what the options of a sink grant: commands to its answers, and the sink itself to clients.

use super::*;

const COMMAND: &str = r#"{"city": "Oslo", "command": {"after": {"ticks": 1, "note": "an echo"}}}"#;

#[test]
fn an_answer_runs_only_a_listed_command() {
    let sink = Sink::start(None);
    let open = "unlisted.open-to-clients = true\n[other]\nopen-to-clients = true\n";
    let (file, options) = sink_options(&format!("{open}commands = ['timer', 'before']"));
    let cluster = start_node(&["--sink", &format!("unlisted=http://{0},other=http://{0}", sink.address), &options]);
    let fired = |key| cluster.client(0).query(&format!("timer/{key}"), r#""fired""#).json()["answer"].take();
    for name in ["unlisted", "other"] {
        send(&cluster, name, name, &json!([[201, COMMAND], [201, COMMAND]]));
        let reason = dead_letter(&cluster, name);
        assert!(reason.contains(r#"command "after" has not run"#) && reason.contains("`commands = []`"), "{reason}");
        assert_eq!(fired(name), json!([]));
    }

    std::fs::write(&file, format!("{open}commands = ['after']")).unwrap();
    cluster.nodes[0].wait_until_logged("reloaded the options");
    assert_eq!(ctl(cluster.client(0), "dead-letters q timer other --send").0, 0);
    until(START, "the listed command has run", || fired("other") == json!(["an echo"]));
    let calls = sink.calls("other", 2);
    assert_eq!(calls[0].head["Idempotency-Key"], calls[1].head["Idempotency-Key"]);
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
