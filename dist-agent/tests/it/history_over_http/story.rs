//! Tests repairs in a cluster of three processes.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use super::{balance, changes, deposit, expect_ctl, mark, send_all, start};
use crate::support::{Client, Cluster, NodeProcess, Process, START, program, until};

/// The total time of a command that visits all agents or rows depends on the other tests. But its output must never
/// stall.
const MAX_PAUSE: Duration = Duration::from_secs(20);

fn start_ctl(client: &Client, line: &str) -> Process {
    let line = format!("ctl --http {} {line}", client.address);
    Process::spawn(program().args(line.split(' ')).stdout(Stdio::piped()))
}

/// Restarts one node after another with other code.
fn deploy(cluster: &mut Cluster, code: &str) {
    for node in &mut cluster.nodes {
        node.process().signal("TERM");
        node.process().wait(START);
        node.set("ACCOUNTS", code);
        node.start();
        node.wait_until_ready();
    }
}

#[test]
#[ignore = "long"]
fn two_commands_repair_the_accounts_that_a_bad_deploy_has_damaged() {
    let (mut cluster, client) = start(3, &[]);
    let key = |number: usize| format!("a{number}");
    let mut expected = BTreeMap::from_iter((0..10_000).map(|number| (key(number), 100 + number as i64)));
    send_all(
        &client,
        "account",
        expected.iter().map(|(key, cents)| (key.clone(), json!({"deposit": {"cents": cents}}))),
    );
    let time = mark(&client);

    deploy(&mut cluster, "faulty");
    send_all(&client, "account", (0..10_000).step_by(100).map(|number| (key(number), json!("add_interest"))));
    let others = (1..10_000).step_by(20).map(key);
    send_all(&client, "account", others.clone().map(|key| (key, json!({"deposit": {"cents": 7}}))));
    others.clone().for_each(|key| *expected.get_mut(&key).unwrap() += 7);
    // This user leaves, and the repair must not bring the account back.
    client.delete("/v1/agents/q/account/a2").expect(204);
    expected.remove("a2");
    deploy(&mut cluster, "good");

    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            expect_ctl(&client, "history show q account a0", 0, &["add_interest", "state.cents: 100 -> -1"]);
            let mut rewind = start_ctl(&client, &format!("rewind q account --to {time} --command add_interest --yes"));
            rewind.line_with("undone in 501 agents", MAX_PAUSE);
            rewind.line_with("Rewound 100 agents", MAX_PAUSE);
            assert_eq!(rewind.wait(MAX_PAUSE).code(), Some(0));
        });
        for (at, key) in others.cycle().enumerate().take_while(|_| !operator.is_finished()) {
            deposit(cluster.client(at), &key, 1);
            *expected.get_mut(&key).unwrap() += 1;
        }
    });
    let mut query = start_ctl(&client, "query-all q account balance --output json");
    for _ in 0..expected.len() {
        let row: Value = serde_json::from_str(&query.next_line(MAX_PAUSE)).unwrap();
        assert_eq!(expected.remove(row["key"].as_str().unwrap()), row["answer"].as_i64(), "{row}");
    }
    assert_eq!((query.wait(MAX_PAUSE).code(), query.read_to_end().as_str(), expected.len()), (Some(0), "", 0));
    assert_eq!(expect_ctl(&client, "rows q account a0 bookings", 0, &[]), "0\t100\n");
}

#[test]
#[ignore = "long"]
fn a_rewind_of_many_rows_ends_although_all_nodes_are_killed() {
    const ROWS: u64 = 30_000;
    const ROWS_PER_COMMAND: u64 = 1_000;
    let (mut cluster, client) = start(3, &["--tick-interval", "100ms"]);
    let write = |cents: u64| {
        for from in (0..ROWS).step_by(ROWS_PER_COMMAND as usize) {
            let command = json!({"rebook": {"from": from, "count": ROWS_PER_COMMAND, "cents": cents}});
            client.command("account/ann", &command.to_string()).expect(200);
        }
    };
    let rows = || {
        let mut ctl = start_ctl(&client, "rows q account ann bookings");
        let rows = Vec::from_iter((0..ROWS).map(|_| ctl.next_line(MAX_PAUSE)));
        assert_eq!((ctl.wait(MAX_PAUSE).code(), ctl.read_to_end().as_str()), (Some(0), ""));
        rows
    };
    let check = || client.command("account/ann", r#""refuse""#).status;
    write(1);
    let (before, time) = (rows(), mark(&client));
    write(2);
    let path = "/v1/agents/q/account/ann/rewind";
    let body = json!({"to": time, "newest": changes(&client, "account/ann")[0]["id"]}).to_string();
    std::thread::scope(|scope| {
        let request = scope.spawn(|| client.try_send("POST", path, &[], Some(body.as_bytes())));
        until(START, "the agent refuses commands", || (check() == 429 || request.is_finished()).then_some(()));
        cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    });
    cluster.nodes[..2].iter_mut().for_each(NodeProcess::start);
    cluster.nodes[0].wait_until_ready();
    until(START, "the rewind ends", || (check() == 409).then_some(()));
    assert_eq!(balance(&client, "ann"), ROWS);
    assert!(rows() == before, "the rows differ");
    assert_eq!(client.post(path, &body).expect(200).json()["outcome"], "done");
}
