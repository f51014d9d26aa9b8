//! Tests the plans of `ctl rewind`, their confirmation, and the agents that it skips.

use serde_json::json;

use super::{balance, changes, deposit, expect_ctl, mark, send_all, start};
use crate::support::{Client, START, run, sink_options, until};

#[test]
fn a_rewind_needs_confirmation_and_can_be_undone() {
    let (_cluster, client) = start(1, &[]);
    ["ann", "bob", "erika"].iter().for_each(|key| deposit(&client, key, 100));
    let rewind = format!("rewind q account --to {}", mark(&client));
    ["ann", "new"].iter().for_each(|key| deposit(&client, key, 5));
    client.delete("/v1/agents/q/account/erika").expect(204);
    let balances = || json!(["ann", "bob", "erika", "new"].map(|key| balance(&client, key)));
    let plan = ["rewind 3 agents", "105 -> 100", r#"{"deposit":{"cents":5}}"#, "is created", "ends", "(UTC)", "--yes"];
    expect_ctl(&client, &rewind, 2, &plan);
    expect_ctl(&client, &format!("{rewind} --dry-run --cause end --output json"), 0, &[r#""planned":1"#, "erika"]);
    assert_eq!(balances(), json!([105, 100, null, 5]));

    let text = expect_ctl(&client, &format!("{rewind} --yes"), 0, &["Rewound 3 agents"]);
    assert_eq!(balances(), json!([100, 100, 100, null]));
    assert_eq!(expect_ctl(&client, "rows q account erika bookings", 0, &[]), "0\t100\n");
    assert_eq!(changes(&client, "account/ann")[0]["cause"], "rewind");
    expect_ctl(&client, &format!("{rewind} --yes"), 0, &["Nothing was changed"]);

    deposit(&client, "bob", 1);
    let undo = text.lines().find_map(|line| line.strip_prefix("To undo this, run: ctl ")).unwrap();
    expect_ctl(&client, &format!("{undo} --yes"), 0, &["Rewound 3 agents"]);
    assert_eq!(balances(), json!([105, 101, null, 5]));
}

#[test]
fn the_filter_finds_old_commands_but_not_undone_ones() {
    let (_cluster, client) = start(1, &[]);
    deposit(&client, "ann", 100);
    let rewind = format!("rewind q account --to {} --yes --command add_interest", mark(&client));
    client.command("account/ann", r#""add_interest""#).expect(200);
    send_all(&client, "account", (0..260).map(|at| (["ann", "bob"][at % 2].into(), json!({"deposit": {"cents": 1}}))));
    expect_ctl(&client, &format!("{rewind}s"), 1, &["has no command", "add_interest, deposit"]);
    expect_ctl(&client, &rewind, 0, &["undoes 121 more", "if a timer has fired", "Rewound 1 agent "]);
    deposit(&client, "ann", 7);
    expect_ctl(&client, &rewind, 0, &["Nothing was changed"]);
    assert_eq!(["ann", "bob"].map(|key| balance(&client, key)), [107, 130]);
}

#[test]
fn agents_with_effects_are_skipped_unless_the_operator_insists() {
    let (_cluster, client) = start(1, &[]);
    ["ann", "bob"].iter().for_each(|key| deposit(&client, key, 100));
    let time = mark(&client);
    client.command("account/ann", r#"{"pay":{"to":"bob","cents":30}}"#).expect(200);
    until(START, "the money arrives", || (balance(&client, "bob") == 130).then_some(()));
    let rewind = format!("rewind q account --to {time} --yes");
    expect_ctl(&client, &rewind, 1, &["skipped ann: it has sent 1", "skipped bob: it has sent 0 and received 1"]);
    let body = json!({"to": time, "newest": changes(&client, "account/ann")[0]["id"]}).to_string();
    assert_eq!(client.post("/v1/agents/q/account/ann/rewind", body).json(), json!({"outcome": "has_effects"}));
    assert_eq!(balance(&client, "ann"), 70);
    expect_ctl(&client, &format!("{rewind} --despite-effects"), 0, &["WARNING", "create or destroy money"]);
    assert_eq!(["ann", "bob"].map(|key| balance(&client, key)), [100, 100]);
}

#[cfg(unix)]
#[test]
fn an_agent_that_changes_while_the_terminal_asks_is_skipped() {
    use std::io::Write as _;

    use crate::support::{Process, program};

    let (_cluster, client) = start(1, &[]);
    ["ann", "bob"].iter().for_each(|key| deposit(&client, key, 100));
    let time = mark(&client);
    ["ann", "bob"].iter().for_each(|key| deposit(&client, key, 5));
    for (answer, balances) in [("", [105, 106]), ("yes", [100, 107])] {
        let ((mut keys, terminal), mut command) = (crate::developing::terminal(), program());
        command.args(["ctl", "--http", &client.address.to_string(), "rewind", "q", "account", "--to", &time]);
        command.stdin(terminal.try_clone().unwrap()).stderr(terminal).stdout(std::process::Stdio::piped());
        let mut process = Process::spawn(&mut command);
        process.wait_for("Plan: rewind 2 agents", START);
        deposit(&client, "bob", 1);
        writeln!(keys, "{answer}").unwrap();
        assert_eq!(process.wait(START).code(), Some(1));
        assert_eq!(process.read_to_end().contains("skipped bob: it has changed since the plan"), answer == "yes");
        assert_eq!(["ann", "bob"].map(|key| balance(&client, key)), balances);
    }
}

#[test]
fn unclear_times_and_times_outside_the_history_are_refused() {
    let (_cluster, client) = start(1, &[]);
    deposit(&client, "ann", 100);
    let (settings, address) = (client.get("/v1/history").json(), client.address.to_string());
    let earliest = &settings["modules"][0]["earliest"].as_str().unwrap()[.."2026-12-29T14:02:03".len()];
    for (time, expected, part) in [
        ("10m ago", 1, earliest),
        ("2999-01-01 00:00 +01:00", 1, "2998-12-31T23:00:00"),
        (earliest, 2, "has no zone"),
        ("14:02", 2, "10m ago"),
    ] {
        for agents in [&["account"][..], &["account", "ann"], &["lease"]] {
            let (code, text) =
                run(&[&["ctl", "--http", &address, "rewind", "--yes", "--to", time, "q"], agents].concat());
            assert!(code == expected && text.contains(part), "{time} {agents:?}: {text}");
        }
    }
    client.post("/v1/agents/q/account/ann/rewind", r#"{"to":"1ms ago","newest":1}"#).expect(400);
    let time = mark(&client);
    expect_ctl(&client, "history keep account off --yes", 0, &[]);
    expect_ctl(&client, &format!("rewind q account --to {time} --yes"), 1, &["history"]);
    assert_eq!(balance(&client, "ann"), 100);
}

/// Sends a command that sets a timer, and waits until the timer has fired. Returns the time of the command.
fn set_and_fire(client: &Client, agent: &str, command: &str) -> String {
    client.command(agent, command).expect(200);
    until(START, "the timer fires", || changes(client, agent)[1]["time"].as_str().map(str::to_owned))
}

#[test]
fn a_rewound_lease_ends_again() {
    let (_cluster, client) = start(1, &["--tick-interval", "100ms"]);
    let time = set_and_fire(&client, "lease/a", r#"{"acquire": {"owner": 1, "ticks": 1}}"#);
    expect_ctl(&client, &format!("rewind q lease a --to {time} --yes"), 0, &["comes back", "Rewound 1 agent"]);
    until(START, "another owner gets the lease", || {
        client.command("lease/a", r#"{"acquire": {"owner": 2, "ticks": 1}}"#).json()["reply"] == true
    });
}

#[test]
fn fired_timers_come_back_unless_their_agent_has_sent_effects_and_the_plan_says_so() {
    let (_file, options) = sink_options("app.open-to-clients = true");
    let (_cluster, client) = start(1, &["--tick-interval", "100ms", "--sink", "app=http://127.0.0.1:1/", &options]);
    for (key, sink, refires, note) in
        [("a", json!("app"), false, "\"expire\". A"), ("b", json!(null), true, "fires again")]
    {
        let agent = format!("schedule/{key}");
        let time = set_and_fire(
            &client,
            &agent,
            &json!({"set": {"name": "expire", "after_ms": 50, "sink": sink}}).to_string(),
        );
        let plan = client.get(&format!("/v1/agents/q/{agent}/rewind?to={time}")).json();
        assert!(plan["refire_timers"] == refires && plan["timer_note"].as_str().unwrap().contains(note), "{plan}");
        let flag = if refires { "" } else { " --despite-effects" };
        expect_ctl(&client, &format!("rewind q schedule {key} --to {time} --yes{flag}"), 0, &[note]);
        until(START, "no timer is pending", || client.query(&agent, r#""pending""#).json()["answer"] == json!([]));
        let fired = client.query(&agent, r#"{"fired": {}}"#).json();
        assert_eq!(fired["answer"].as_array().unwrap().len(), usize::from(refires));
    }
    assert_eq!(client.get("/v1/agents/q/schedule/a/effects").json()["waiting"].as_array().unwrap().len(), 1);
    expect_ctl(&client, "rewind q schedule --to 2027-01-01T00:00:00Z --refire-timers", 2, &["delete this flag"]);
}

#[test]
fn a_deeply_nested_value_is_hidden_and_blocks_neither_a_history_nor_a_rewind() {
    let (_cluster, client) = start(1, &[]);
    let time = mark(&client);
    for levels in [120, 122, 123, 124] {
        let value = format!(r#"{}"\"[[[["{}"#, "[".repeat(levels), "]".repeat(levels));
        client.command(&format!("list/{levels}"), &format!(r#"{{"append": {{"value": {value}}}}}"#)).expect(200);
        let text = expect_ctl(&client, &format!("history show q list {levels}"), 0, &[]);
        assert_eq!(text.contains("at most 122 are shown"), levels > 120, "{text}");
    }
    expect_ctl(&client, &format!("rewind q list --to {time} --yes --command append"), 0, &["Rewound 4 agents"]);
}
