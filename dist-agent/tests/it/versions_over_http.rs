//! Upgrades a module twice while the nodes serve requests. Each new version is rolled out to two of the three nodes,
//! rolled back, and then rolled out to all nodes.

mod renaming;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::{Client, Cluster, ctl, example, until};

const TIMEOUT: Duration = Duration::from_secs(40);

/// The pause between two attempts of a request.
const PAUSE: Duration = Duration::from_millis(5);

/// The number of `ticket` agents. Each ticket has its own client, which keeps appending lines to it.
const TICKETS: usize = 4;

/// Clients that write and read tickets through any available node. They send only requests that version 1 supports.
struct Load {
    ends: Arc<AtomicBool>,
    /// How often each error was returned.
    refused: Arc<Mutex<BTreeMap<String, u32>>>,
    writers: Vec<thread::JoinHandle<u64>>,
}

impl Load {
    fn begin(clients: &[Client]) -> Self {
        let (ends, refused) = (Arc::<AtomicBool>::default(), Arc::<Mutex<BTreeMap<_, _>>>::default());
        let writers = (0..TICKETS).map(|ticket| {
            let (clients, ends, refused) = (clients.to_vec(), ends.clone(), refused.clone());
            thread::spawn(move || {
                let path = format!("/v1/agents/default/ticket/t{ticket}");
                let mut nodes = clients.iter().cycle().skip(ticket);
                // Retries a request on the next node until it succeeds, because a node may be stopped. The idempotency
                // key ensures that a command runs only once.
                let mut ask = |action: &str, headers: &[(&str, &str)], body: Value| loop {
                    let client = nodes.next().unwrap();
                    let body = body.to_string();
                    let path = format!("{path}/{action}");
                    match client.try_send("POST", &path, headers, Some(body.as_bytes())) {
                        Some(response) if response.status == 200 => return response.json(),
                        // Do not count this error: the node has just started, and a load balancer would not send it
                        // requests yet.
                        Some(response) if response.json()["error"] == "not_ready" => {}
                        Some(response) => {
                            let printed = format!("{action}: {} {}", response.status, response.error());
                            *refused.lock().entry(printed).or_default() += 1;
                        }
                        None => {}
                    }
                    // Pause, so that a node that restarts is not flooded with requests.
                    thread::sleep(PAUSE);
                };
                let mut lines = 0_u64;
                while !ends.load(Ordering::Relaxed) {
                    lines += 1;
                    let key = format!("t{ticket}:{lines}");
                    let text = format!("line {lines}");
                    let reply = ask("command", &[("Idempotency-Key", &key)], json!({ "say": { "text": text } }));
                    assert_eq!(reply["reply"], lines, "a line was lost or duplicated");
                    let answer = ask("query", &[], json!(null));
                    assert_eq!(answer["answer"]["lines"].as_array().map(Vec::len), Some(lines as usize), "{answer}");
                }
                lines
            })
        });
        let writers = writers.collect();
        Self { ends, refused, writers }
    }

    /// Stops the clients, and returns the number of lines of each ticket.
    fn end(self) -> Vec<u64> {
        self.ends.store(true, Ordering::Relaxed);
        let lines = self.writers.into_iter().map(|writer| writer.join().unwrap()).collect();
        assert_eq!(*self.refused.lock(), BTreeMap::new(), "no request is refused");
        lines
    }
}

fn start_version(cluster: &mut Cluster, at: usize, version: &'static str) {
    let node = &mut cluster.nodes[at];
    node.process().signal("TERM");
    node.process().wait(TIMEOUT);
    node.set("DESK_VERSION", version);
    node.start();
    node.wait_until_ready();
}

fn ask(client: &Client, ticket: &str, action: &str, body: &Value) -> (u16, Value) {
    let response = client.post(&format!("/v1/agents/default/ticket/{ticket}/{action}"), body.to_string());
    (response.status, response.json())
}

#[test]
#[ignore = "long"]
fn a_module_gets_two_new_versions_and_goes_back_while_it_serves() {
    let mut cluster = Cluster::with(&example("desk"), &[("DESK_VERSION", "1")], 3, false, &[]);
    let clients: Vec<Client> = (0..3).map(|at| cluster.client(at).clone()).collect();
    let load = Load::begin(&clients);
    for (former, version, new) in
        [("1", "2", json!("escalate")), ("2", "3", json!({ "assign": { "team": "billing" } }))]
    {
        // A rollback needs no upgrade hold as long as one node still runs the former version. (`dev --upgrade-from`
        // does set a hold, because it upgrades all nodes before it rolls back.)
        for at in [0, 1] {
            start_version(&mut cluster, at, version);
        }
        let (status, refused) = ask(&clients[0], "other", "command", &new);
        assert_eq!((status, &refused["error"]), (409, &json!("upgrade_pending")), "{refused}");
        let (code, status) = ctl(&clients[0], "upgrade status");
        let mixed = format!("Module ticket: version {former} on n3; version {version} on n1, n2");
        assert!(code == 0 && status.contains(&mixed), "{status}");
        for at in [1, 0] {
            start_version(&mut cluster, at, former);
        }
        for at in 0..3 {
            start_version(&mut cluster, at, version);
        }
        let runs = || Some(ask(&clients[1], "other", "command", &new)).filter(|(status, _)| *status == 200);
        until(TIMEOUT, "the new command runs", runs);
    }
    let lines = load.end();
    let (_, other) = ask(&clients[2], "other", "query", &json!(null));
    assert_eq!(other["answer"], json!({ "title": "", "lines": [], "priority": 1, "team": "billing" }));
    for (ticket, lines) in lines.into_iter().enumerate() {
        let (_, answer) = ask(&clients[2], &format!("t{ticket}"), "query", &json!(null));
        let expected: Vec<String> = (1..=lines).map(|line| format!("line {line}")).collect();
        assert_eq!(answer["answer"], json!({ "title": "", "lines": expected, "priority": 0, "team": "support" }));
    }
}

#[test]
#[ignore = "long"]
fn health_names_a_program_that_was_rolled_back_too_late() {
    let mut cluster = Cluster::with(&example("desk"), &[("DESK_VERSION", "2")], 1, false, &[]);
    let client = cluster.client(0).clone();
    let is_reported = || {
        let health = client.get("/v1/health").expect(200).json();
        let problem = health["problems"].as_array().unwrap().iter().find(|one| one["code"] == "program_too_old");
        problem.is_some_and(|problem| problem["message"].as_str().unwrap().contains("agents of ticket"))
    };
    assert_eq!(ask(&client, "t", "command", &json!("escalate")).0, 200);
    for (action, body) in [("query", json!(null)), ("command", json!({ "say": { "text": "hi" } }))] {
        start_version(&mut cluster, 0, "1");
        assert!(!is_reported());
        assert_eq!(ask(&client, "t", action, &body).0, 503, "{action}");
        assert!(is_reported(), "{action}");
    }
    start_version(&mut cluster, 0, "2");
    assert_eq!(ask(&client, "t", "query", &json!(null)).1["answer"]["priority"], 1);
    assert!(!is_reported());
}
