//! Tests the plans of `ctl rewind`, their confirmation, and the agents that it skips.

use serde_json::json;

use super::{balance, changes, deposit, expect_ctl, mark, send_all, start};
use crate::support::{START, run, until};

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
    expect_ctl(&client, "history keep account off", 0, &[]);
    expect_ctl(&client, &format!("rewind q account --to {time} --yes"), 1, &["history"]);
    assert_eq!(balance(&client, "ann"), 100);
}
