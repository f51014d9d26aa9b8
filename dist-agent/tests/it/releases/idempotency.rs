//! Tests that requests run once if their attempts reach the previous release and today's program, before and after the
//! upgrade is finalized.

use serde_json::{Value, json};

use super::recorded::{NODES, PREVIOUS, Recorded, released, today};
use crate::support::{Client, START, until};

const COUNTER: &str = "counter/keys";

/// Returns the reply, or the code of the error.
fn send(client: &Client, agent: &str, command: &Value, headers: &[(&str, &str)]) -> Value {
    until(START, "the command has an outcome", || {
        let path = format!("/v1/agents/free/{agent}/command");
        let response = client.send("POST", &path, headers, Some(command.to_string().as_bytes()));
        let body = response.json();
        (response.status < 503).then(|| body.get("reply").unwrap_or(&body["error"]).clone())
    })
}

/// The commands that were sent with keys, and their first results.
#[derive(Default)]
struct Sent(Vec<(String, Value, String, Value)>);

impl Sent {
    fn add(&mut self, client: &Client, key: String) {
        let (command, count) = (json!({"add": 1}), self.0.iter().filter(|sent| sent.0 == COUNTER).count());
        assert_eq!(send(client, COUNTER, &command, &[("Idempotency-Key", &key)]), count + 1, "{key}");
        self.0.push((COUNTER.to_owned(), command, key, (count + 1).into()));
    }

    /// Sends new commands with each kind of key. The budget refuses one, and then gets the units for it.
    fn extend(&mut self, client: &Client, number: u64, more_headers: &[(&str, &str)]) {
        for key in [format!("order-{number}"), format!("payment:{number}"), format!("_web:{number}")] {
            self.add(client, key);
        }
        let (budget, key) = (format!("budget/keys{number}"), format!("take:{number}"));
        let take = json!({"take": {"cents": 60}});
        send(client, &budget, &json!({"set": {"cents": {"units": 100}}}), &[]);
        send(client, &budget, &take, &[]);
        let refusal = send(client, &budget, &take, &[&[("Idempotency-Key", &*key)], more_headers].concat());
        assert!(refusal.get("refused").is_some(), "{refusal}");
        send(client, &budget, &json!({"add": {"cents": 40}}), &[]);
        self.0.push((budget, take, key, refusal));
    }

    fn repeat_on_all(&self, cluster: &Recorded) {
        for (at, (agent, command, key, first)) in (0..NODES).flat_map(|at| self.0.iter().map(move |sent| (at, sent))) {
            let suffixes = if key.contains(':') { &[""][..] } else { &["", ":0"] };
            for key in suffixes.iter().map(|suffix| format!("{key}{suffix}")) {
                assert_eq!(send(cluster.client(at), agent, command, &[("Idempotency-Key", &key)]), *first, "{key}");
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn a_retry_runs_once_across_old_and_new_nodes_and_across_finalizing() {
    let Some(previous) = released(PREVIOUS) else { return };
    let (mut cluster, mut sent) = (Recorded::unpack("fc660eca"), Sent::default());
    cluster.start(&previous, &[0, 1, 2]);
    cluster.ctl("upgrade hold");
    let clients = Vec::from_iter((0..NODES).map(|at| cluster.client(at).clone()));
    let keep = [("Idempotency-Refusals", "keep")];
    sent.extend(&clients[0], 1, &keep);
    // The first of these keys leaves its window, so the old program no longer knows whether it has run.
    let add = |agent: &str, key: &str| send(&clients[0], agent, &json!({"add": 1}), &[("Idempotency-Key", key)]);
    (1..=65).for_each(|number| assert_eq!(add("counter/full", &format!("full:{number}")), number));

    cluster.stop(&[1]);
    cluster.start(today(), &[1]);
    sent.extend(&clients[1], 2, &[]);
    sent.extend(&clients[2], 3, &keep);
    sent.repeat_on_all(&cluster);

    for at in [0, 2] {
        cluster.stop(&[at]);
        cluster.start(today(), &[at]);
    }
    sent.extend(&clients[0], 4, &[]);
    cluster.ctl("upgrade hold --end");
    cluster.release();
    // Only the new forms mark a refusal.
    until(START, "the first node writes the new forms", || {
        clients[0].post("/v1/agents/free/budget/keys1/command", r#"{"take": {"cents": 100}}"#).json()["refused"] == true
    });
    sent.extend(&clients[0], 5, &[]);
    (1_001..=1_065).for_each(|number| sent.add(&clients[0], format!("payment:{number}")));
    sent.add(&clients[0], "payment:1000".to_owned());
    sent.repeat_on_all(&cluster);
    let full = ["full:1", "full:2", "full:66"].map(|key| add("counter/full", key));
    assert_eq!(full, [json!("serial_too_old"), json!(2), json!(66)]);
    cluster.check();
}
