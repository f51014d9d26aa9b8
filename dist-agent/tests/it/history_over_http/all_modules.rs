//! Takes every built-in module through a rewind, an erasure and a restore, in each order. After each of them, an agent
//! must be exactly as some of its commands would leave it, and no retry of a command may run, unless a restore has
//! undone that command.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use self::Repair::{Erase, Restore, Rewind};
use super::{changes, expect_ctl};
use crate::support::{Client, Cluster, Response, START, until};

const MODULES: [&str; 9] = ["budget", "counter", "lease", "list", "log", "register", "schedule", "timer", "topic"];

#[derive(Debug, Clone, Copy)]
enum Repair {
    /// Returns to the moment of command 1, at which its timer has not fired yet.
    Rewind,
    Erase,
    /// Restores the backup that was taken after command 2.
    Restore,
}

const ORDERS: [[Repair; 3]; 6] = [
    [Rewind, Erase, Restore],
    [Rewind, Restore, Erase],
    [Erase, Rewind, Restore],
    [Erase, Restore, Rewind],
    [Restore, Rewind, Erase],
    [Restore, Erase, Rewind],
];

struct Agent<'a> {
    client: &'a Client,
    module: &'static str,
    /// The module and the key.
    name: String,
    order: [Repair; 3],
    /// Whether the idempotency keys have serial numbers.
    is_numbered: bool,
    /// The replies to the commands 1, 2 and so on.
    replies: Vec<Value>,
    /// The commands whose results the agent must have.
    applied: Vec<usize>,
    /// The number of commands before the erasure; 0 if the agent was not erased.
    erased: usize,
    /// The number of commands before the restore; 0 if the agent was not restored.
    restored: usize,
    /// The time of command 1.
    created_at: Value,
}

impl Agent<'_> {
    fn send(&self, number: usize) -> Response {
        let command = match self.module {
            "budget" => json!({"take": {"units": {"seats": 1 << number}, "limits": {"seats": {"units": 1_000}}}}),
            "counter" => json!({"add": 1 << number}),
            "lease" => json!({"acquire": {"owner": number, "ticks": 1}}),
            "list" => json!({"append": {"value": number}}),
            "log" => json!({"append": number}),
            "register" => json!({"set": number}),
            "schedule" => json!({"set": {"name": number.to_string(), "after_ms": 50, "note": number}}),
            "timer" => json!({"after": {"ticks": 1, "note": number}}),
            _ => json!({"publish": number}),
        };
        let key = if self.is_numbered { format!("_web:{number}") } else { format!("order-{number}") };
        self.client.send(
            "POST",
            &self.path("command"),
            &[("Idempotency-Key", &key)],
            Some(command.to_string().as_bytes()),
        )
    }

    fn run_next(&mut self) {
        let number = self.replies.len() + 1;
        self.replies.push(self.send(number).expect(200).json()["reply"].take());
        self.applied.push(number);
        if number == 1 {
            self.created_at = changes(self.client, &self.name).as_array().unwrap().last().unwrap()["time"].clone();
        }
    }

    /// Waits until the agent's timers have fired, and it shows the results of the applied commands.
    fn check(&self) {
        let (all, sum) = (&self.applied, self.applied.iter().map(|number| 1_u64 << number).sum::<u64>());
        // The query, the place of the result in its answer, the place of the value in each item, and the result.
        let (query, in_answer, in_item, expected) = match self.module {
            "budget" => (json!("usage"), "/usage/seats/used", "", json!(sum)),
            "counter" => (json!("get"), "", "", json!(sum)),
            "lease" => (json!("owner"), "", "", Value::Null),
            "list" => (json!({"oldest": {}}), "/items", "/value", json!(all)),
            "log" => (json!({"from": 0}), "", "", json!(all)),
            "register" => (json!("get"), "", "", json!(all.last())),
            "schedule" => (json!({"fired": {}}), "", "/1/note", json!(all)),
            "timer" => (json!("fired"), "", "", json!(all)),
            _ => (json!("count"), "", "", json!(all.len())),
        };
        let ask = || self.client.query(&self.name, &query.to_string());
        if all.is_empty() {
            return assert_eq!(ask().status, 404, "{}", self.name);
        }
        until(START, &format!("{} shows {expected}", self.name), || {
            let found = match ask().expect(200).json()["answer"].pointer(in_answer).unwrap() {
                Value::Array(items) => items.iter().map(|item| item.pointer(in_item).unwrap().clone()).collect(),
                other => other.clone(),
            };
            if found == expected { Ok(()) } else { Err(found.to_string()) }
        });
    }

    /// Carries out a repair. For a restore, only returns the agent's flag for `ctl`.
    fn repair(&mut self, repair: Repair) -> Option<String> {
        match repair {
            Rewind => {
                let body = json!({"to": self.created_at, "newest": self.newest_change()});
                let result = self.client.post(&self.path("rewind"), body.to_string()).expect(200).json();
                assert_eq!(result["outcome"], "done", "{}", self.name);
                self.applied = if self.erased == 0 { vec![1] } else { Vec::new() };
                None
            }
            Erase => {
                self.client.post(&self.path("erase"), "").expect(204);
                (self.applied, self.erased) = (Vec::new(), self.replies.len());
                None
            }
            Restore => {
                (self.applied, self.restored) = (vec![1, 2], self.replies.len());
                Some(format!(" --only q/{}", self.name))
            }
        }
    }

    fn retry_all(&self) {
        let newest = self.newest_change();
        let is_free = |number: &usize| !self.is_numbered && (3..=self.restored).contains(number);
        for (number, reply) in (1..).zip(&self.replies).filter(|(number, _)| !is_free(number)) {
            let answer = self.send(number);
            let is_right = match answer.status {
                200 => answer.json()["reply"] == *reply,
                _ => number <= self.erased && ["already_done", "serial_too_old"].contains(&&*answer.error()),
            };
            assert!(is_right, "{}, command {number}: {}", self.name, answer.json());
        }
        assert_eq!(self.newest_change(), newest, "a retry has changed {}", self.name);
    }

    fn newest_change(&self) -> Value {
        self.client.get(&self.path("history?limit=1")).expect(200).json()["changes"][0]["id"].clone()
    }

    fn path(&self, route: &str) -> String {
        format!("/v1/agents/q/{}/{route}", self.name)
    }
}

fn run_next(agents: &mut [Agent<'_>]) {
    agents.iter_mut().for_each(Agent::run_next);
    agents.iter().for_each(Agent::check);
}

#[test]
#[ignore = "long"]
fn each_order_of_rewind_erase_and_restore_leaves_a_state_that_commands_could_reach() {
    // A free lease is deleted after 3,600 ticks, which must be longer than the test.
    let cluster = Cluster::start(1, true, &["--tick-interval", "250ms"]);
    let (client, file) = (cluster.client(0), cluster.directory().join("all.bak"));
    client.put_quota("q", "null");
    expect_ctl(client, "history keep * 1d", 0, &[]);
    let served = client.get("/v1/modules").expect(200).json();
    let served = served["modules"].as_array().unwrap().iter().map(|module| module["name"].as_str().unwrap());
    assert_eq!(BTreeSet::from_iter(served), MODULES.into(), "add each new module to this test");

    let mut agents = Vec::new();
    for (row, module) in MODULES.into_iter().enumerate() {
        for (column, order) in ORDERS.into_iter().enumerate() {
            // Each module and each order gets both kinds of idempotency keys.
            let is_numbered = (row + column).is_multiple_of(2);
            let name = format!("{module}/{}{is_numbered}", order.map(|repair| format!("{repair:?}-")).concat());
            let (replies, applied, erased, restored, created_at) = Default::default();
            agents.push(Agent {
                client,
                module,
                name,
                order,
                is_numbered,
                replies,
                applied,
                erased,
                restored,
                created_at,
            });
        }
    }
    (0..2).for_each(|_| run_next(&mut agents));
    expect_ctl(client, &format!("backup {}", file.display()), 0, &[]);
    run_next(&mut agents);
    for step in 0..3 {
        let only = String::from_iter(agents.iter_mut().filter_map(|agent| agent.repair(agent.order[step])));
        expect_ctl(client, &format!("restore {} --replace{only}", file.display()), 0, &[]);
        agents.iter().for_each(Agent::check);
        agents.iter().for_each(Agent::retry_all);
        run_next(&mut agents);
    }
}
