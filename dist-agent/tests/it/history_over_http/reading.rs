//! Tests the settings of histories, their content, and who may read them.

use std::io::{BufRead as _, BufReader, Write as _};

use serde_json::{Value, json};

use super::{changes, deposit, expect_ctl, mark, send_all, start};
use crate::support::{Cluster, Process, START, example, program, run, until};

#[test]
fn on_a_terminal_a_shorter_time_needs_a_confirmation() {
    let (_cluster, client) = start(1, &[]);
    deposit(&client, "ann", 100);
    // Returns the exit code, and the question if there was one.
    let keep = |arguments: &[&str], answer: &str| {
        let ((mut keys, mut terminal), mut command) = (crate::developing::terminal(), program());
        command.args(["ctl", "--http", &client.address.to_string(), "history", "keep"]).args(arguments);
        command.stdin(terminal.try_clone().unwrap()).stderr(terminal.try_clone().unwrap());
        writeln!(keys, "{answer}").unwrap();
        let screen = BufReader::new(keys.try_clone().unwrap()).lines().map(Result::unwrap);
        let shown = std::thread::spawn(|| String::from_iter(screen.take_while(|line| !line.contains("END"))));
        let code = Process::spawn(&mut command).wait(START).code().unwrap();
        writeln!(terminal, "\nEND").unwrap();
        (code, shown.join().unwrap().split_once("Delete ").map(|(_, rest)| rest.split('?').next().unwrap().to_owned()))
    };
    assert_eq!(keep(&["account", "1min"], ""), (2, Some("all changes older than 1 minute".to_owned())));
    assert_eq!(keep(&["*", "off"], "no"), (2, Some("all changes".to_owned())));
    assert!(!expect_ctl(&client, "history list", 0, &["30d"]).contains("account"));
    assert_eq!(changes(&client, "account/ann").as_array().unwrap().len(), 1);
    assert_eq!(keep(&["account", "90 days"], ""), (0, None));
    assert_eq!(keep(&["account", "60d"], "yes"), (0, Some("all changes older than 60 days".to_owned())));
    expect_ctl(&client, "history list", 0, &["60d"]);
    assert_eq!(keep(&["account", "7d", "--yes"], ""), (0, None));
}

#[test]
fn a_history_is_shortened_only_with_consent_and_never_by_a_time_that_could_be_months() {
    let (_cluster, client) = start(1, &[]);
    let put = |path: &str, keep: &str| client.put(&format!("/v1/history/{path}"), json!({"keep": keep}).to_string());
    let settings = || {
        let list = client.get("/v1/history").expect(200).json();
        Value::from_iter(list["modules"].as_array().unwrap().iter().map(|one| one["keep"].clone()))
    };
    expect_ctl(&client, "history keep account 6m --yes", 2, &["write 180d, or 6min"]);
    expect_ctl(&client, "command default account ann 1 --idempotency-key k --keep 3m", 2, &["write 90d, or 3min"]);
    put("account?shorten=true", "6m").expect_error(400, "invalid_request");
    for (module, keep) in [("account", "6min"), ("account", "off"), ("*", "29d")] {
        expect_ctl(&client, &format!("history keep {module} {keep}"), 2, &["kept for 30 days", "add --yes"]);
        put(module, keep).expect_error(409, "wrong_state");
    }
    put("account?shorten=false", "1d").expect_error(409, "wrong_state");
    assert_eq!(settings(), json!(["30d"]));
    put("account", "30d").expect(204);
    put("account?shorten=true", "1d").expect(204);
    expect_ctl(&client, "history keep * 6min --yes", 0, &["6 minutes"]);
    assert_eq!(settings(), json!(["6min", "1d"]));
}

#[test]
fn a_change_shows_its_command_state_rows_timers_and_effects() {
    let (_cluster, client) = start(1, &["--tick-interval", "20ms"]);
    deposit(&client, "ann", 100);
    client.command("account/ann", r#"{"pay":{"to":"bob","cents":30}}"#).expect(200);
    let mut change = changes(&client, "account/ann")[0].take();
    assert!(change["id"].take().is_u64() && change["time"].take().is_string());
    let expected = json!({
        "id": null, "time": null, "cause": "command", "caller": "an HTTP client without a name", "method": "pay",
        "command": {"pay": {"to": "bob", "cents": 30}}, "reply": 70, "existed": true, "exists": true,
        "before": {"cents": 100}, "after": {"cents": 70}, "timers": [], "more_rows": 0, "missing": [],
        "effects": [{"target": "q/account/bob", "content": {"deposit": {"cents": 30}}}],
        "collections": [{"name": "bookings", "before": 1, "after": 2}],
        "rows": [{"collection": "bookings", "key": 1, "after": -30}],
    });
    assert_eq!(change, expected);
    let time = mark(&client);
    client.command("account/ann", r#"{"promise":{"name":"a\n\u001b[2J\u009b"}}"#).expect(200);
    until(START, "the timer fires", || (changes(&client, "account/ann")[0]["cause"] == "timer").then_some(()));
    let parts =
        ["state.cents: 100 -> 70", "bookings[1]: (none) -> -30", r"timer a\n\u{1b}[2J", r#"timer {"keep_promise""#];
    let text = expect_ctl(&client, "history show q account ann", 0, &parts);
    assert!(!text.contains(['\u{1b}', '\u{9b}']) && !text.contains("check the key"), "{text}");
    expect_ctl(&client, "history show q account typo", 0, &["check the key"]);
    let rewind = format!("rewind q account ann --to {time} --despite-effects --dry-run");
    expect_ctl(&client, &rewind, 0, &["a timer that has fired comes back"]);
}

#[test]
fn a_budget_has_a_statement() {
    let (_cluster, client) = start(1, &[]);
    client.command("budget/b", r#"{"set":{"tokens":{"units":100}}}"#).expect(200);
    let time = mark(&client);
    let taken = client.command("budget/b", r#"{"take":{"tokens":30}}"#).expect(200).json();
    client.command("budget/b", r#"{"take":{"tokens":71}}"#).expect(200);
    let statement = changes(&client, "budget/b");
    assert_eq!((&statement[0]["reply"], &statement[0]["missing"]), (&taken["reply"], &json!([])), "{statement}");
    assert_eq!([0, 1, 2].map(|at| statement[at]["method"].as_str()), [Some("take"), Some("set"), None]);
    expect_ctl(&client, "history show q budget b", 0, &[r#""tokens":30"#, r#""left":{"tokens":70}"#]);
    expect_ctl(&client, &format!("rewind q budget --to {time} --command take --yes"), 0, &["Rewound 1 agent "]);
    assert_eq!(client.command("budget/b", r#"{"take":{"tokens":30}}"#).json(), taken);
}

#[test]
fn pages_have_each_change_once_until_the_history_is_switched_off() {
    let (_cluster, client) = start(1, &[]);
    send_all(&client, "counter", (0..230).map(|_| ("c".to_owned(), json!({"add": 1}))));
    let all = expect_ctl(&client, "history show q counter c --output json", 0, &[]);
    let states = all.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["after"]["value"].take());
    assert_eq!(Value::from_iter(states), Value::from_iter((1..=230).rev()));
    let first = expect_ctl(&client, "history show q counter c --limit 2", 0, &["228 -> 229"]);
    let cursor = first.lines().find_map(|line| line.strip_prefix("For older changes, add ")).unwrap();
    expect_ctl(&client, &format!("history show q counter c --limit 1 {cursor}"), 0, &["227 -> 228"]);
    for query in ["cursor=x", "limit=0", "limit=1001"] {
        client.get(&format!("/v1/agents/q/counter/c/history?{query}")).expect_error(400, "invalid_request");
    }
    expect_ctl(&client, "history keep countr 90d", 1, &["unknown_module"]);
    expect_ctl(&client, "history keep counter 0d", 2, &["or `off`"]);
    expect_ctl(&client, "history keep counter off --yes", 0, &["switched off"]);
    expect_ctl(&client, "history list", 0, &["*        30d", "counter  off"]);
    assert_eq!(expect_ctl(&client, "history show q counter c", 0, &["history keep counter"]).lines().count(), 1);
}

#[test]
fn without_show_state_only_the_names_of_methods_are_shown() {
    let cluster = Cluster::with(&example("corrected"), &[("ACCOUNTS", "hidden")], 1, true, &[]);
    let client = cluster.client(0);
    client.put_quota("q", "null");
    expect_ctl(client, "history keep * 1h", 0, &[]);
    let time = mark(client);
    client.command("account/ann", r#"{"pay":{"to":"bob","cents":987654321}}"#).expect(200);
    client.command("account/ann", r#"{"promise":{"name":"987654321"}}"#).expect(200);
    for route in ["history".to_owned(), format!("rewind?to={time}&command=pay")] {
        let text = client.get(&format!("/v1/agents/q/account/ann/{route}")).expect(200).json().to_string();
        assert!(
            !text.contains("98765432") && text.contains(r#""method":"pay""#) && text.contains("show_state"),
            "{text}"
        );
    }
}

#[test]
fn changes_of_an_older_version_are_converted() {
    let mut cluster = Cluster::with(&example("desk"), &[("DESK_VERSION", "1")], 1, false, &[]);
    let node = &mut cluster.nodes[0];
    node.client.put_quota("q", "null");
    expect_ctl(&node.client, "history keep ticket 1h", 0, &[]);
    node.client.command("ticket/t", r#"{"say":{"text":"no tea"}}"#).expect(200);
    assert!(!expect_ctl(&node.client, "history show q ticket t", 0, &["command say"]).contains("no tea"));
    node.kill();
    node.set("DESK_VERSION", "3");
    node.start();
    node.wait_until_ready();
    node.client.command("ticket/t", r#""escalate""#).expect(200);
    let text = expect_ctl(&node.client, "history show q ticket t", 0, &[r#""text":"no tea""#, "priority: 0 -> 1"]);
    assert!(text.matches("reply: 1").count() == 2 && !text.contains("cannot"), "{text}");
}

#[test]
fn histories_need_an_admin_of_their_quota() {
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let clients = [("r", "'read'"), ("w", "'write'"), ("o", "'admin'\nquotas = ['other']"), ("a", "'admin'")];
    let entry =
        |(name, role)| format!("[[client]]\nname = '{name}'\ntoken = 'the-test-token-of-{name}'\nrole = {role}\n");
    std::fs::write(&tokens, clients.map(entry).concat()).unwrap();
    let cluster = Cluster::start(1, true, &["--tokens", tokens.path().to_str().unwrap()]);
    let send = |name: &str, method, path: &str, body: &str| {
        let (token, body) = (format!("Bearer the-test-token-of-{name}"), (method != "GET").then_some(body.as_bytes()));
        let path = format!("/v1/{}", path.replace("AGENT", "agents/default/counter/c"));
        cluster.client(0).send(method, &path, &[("Authorization", &token)], body)
    };
    let reads = ["history", "AGENT/history", "AGENT/rewind", "changed/default/counter"].map(|path| ("GET", path));
    for (method, path) in
        reads.into_iter().chain([("PUT", "history/counter"), ("POST", "AGENT/rewind"), ("POST", "purge")])
    {
        assert_eq!(["r", "w", "o"].map(|name| send(name, method, path, "").status), [403; 3], "{method} {path}");
    }
    send("a", "PUT", "history/counter", r#"{"keep":"1h"}"#).expect(204);
    send("w", "POST", "AGENT/command", r#"{"add":1}"#).expect(200);
    let page = send("a", "GET", "AGENT/history", "").expect(200).json();
    assert_eq!(page["changes"][0]["caller"], r#"the HTTP client "w" with the role write"#);
    assert_eq!(["r", "o", "w"].map(|name| send(name, "POST", "AGENT/erase", "").status), [403, 403, 204]);
}

#[test]
fn dev_keeps_histories_unless_the_cluster_has_a_setting() {
    let directory = tempfile::tempdir().unwrap();
    let [script, data] = ["script", "data"].map(|name| directory.path().join(name).to_str().unwrap().to_owned());
    let lines = "command default counter c {\"add\":7}\nhistory show default counter c\nhistory keep * off --yes\n";
    std::fs::write(&script, lines).unwrap();
    for expected in ["reply: 7", "The history is switched off"] {
        let (code, text) = run(&["dev", "--nodes", "1", "--data-dir", &data, "--script", &script]);
        assert!(code == 0 && text.contains(expected), "{text}");
    }
}
