//! The workload for the sink of tasks. One agent starts *errands*: tasks that fail, crash their runner or hang. Each
//! must get the result that the manual promises, once and in order. The other workloads' tasks must survive that.

use dist_agent::AgentId;
use serde_json::{Value, json};
use testkit::Random;

use super::app::task_runner::{ERRAND, HANG};
use super::app::{App, MODULE, query_view, send};
use super::requests::Requests;
use crate::cluster::{Cluster, PATIENT};

const ALWAYS: u64 = u64::MAX;
/// The maximum number of errands that one command starts.
const MAX_BATCH: usize = 3;

/// Each errand has the end of its first attempts, the number of these, and the least number of all its attempts.
const ERRANDS: [(&str, u64, u64); 8] = [
    ("done", ALWAYS, 1),
    ("refused", ALWAYS, 1),
    ("unable", 1, 2),
    ("failed", 2, 3),
    ("failed", ALWAYS, 3),
    ("nonsense", 1, 2),
    ("crash", 4, 5),
    ("crash", ALWAYS, 5),
];

struct Errands<'a> {
    requests: Requests<'a>,
    id: AgentId,
    serial: u64,
    /// The results that the agent must have stored.
    lines: Vec<Value>,
}

/// Runs each errand once, in a random order. Then runs a task that times out, and one that leaves a dead letter.
pub async fn run_errands(cluster: &Cluster<'_>, app: &App, mut random: Random) {
    let (requests, id) =
        (Requests { cluster, random: Random(random.number()) }, AgentId::of("default", MODULE, ERRAND));
    let mut errands = Errands { requests, id: id.unwrap(), serial: 0, lines: Vec::new() };
    let note = json!({"method": "note", "arguments": {}, "into": "value"});
    let mut left = Vec::from_iter((0_u64..).zip(ERRANDS));
    while !left.is_empty() {
        let count = 1 + random.below(MAX_BATCH.min(left.len()));
        let (batch, mut actions) = (Vec::from_iter((0..count).map(|_| left.remove(random.below(left.len())))), vec![]);
        for &(number, (end, times, _)) in &batch {
            let arguments = json!({"number": number, "end": end, "times": times});
            actions.push(json!({"put": ["pages", ["started", number], [1, 0]]}));
            actions.push(json!({"run": {"task": ERRAND, "arguments": arguments, "then": note, "or_else": note}}));
            errands.lines.push(result(number, end, times));
        }
        let view = errands.run(actions.into(), 0).await;
        for (number, (end, _, least)) in batch {
            let attempts = app.outside.errands.lock()[&number].1;
            assert!(attempts >= least, "an errand with the end {end:?} had {attempts} attempts, instead of {least}");
            assert!(view.contains(&json!(["visited", number])), "the command of the errand {number} is lost");
            if attempts > least {
                cluster.reach("a task that a fault has repeated");
            }
        }
    }
    errands.lines.push(json!({"other": "the task took longer than 2s: allow more with --sink-patience hang=TIME"}));
    errands.run(json!([{"run": {"task": HANG, "arguments": {}, "or_else": note}}]), 0).await;
    errands.run(json!([{"run": {"task": HANG, "arguments": {}, "then": note}}]), 1).await;
    cluster.reach("each end of a task");
}

fn result(number: u64, end: &str, times: u64) -> Value {
    match (end, times) {
        ("refused", ALWAYS) => json!({"refused": number}),
        ("failed", ALWAYS) => json!({"other": format!("exception {number}")}),
        ("crash", ALWAYS) => json!({"other": "the runner has died 5 times during this task: see the node's log"}),
        _ => number.into(),
    }
}

impl Errands<'_> {
    /// Starts tasks, waits for them, and checks their results. Returns the agent's view.
    async fn run(&mut self, actions: Value, dead_letters: usize) -> Vec<Value> {
        self.serial += 1;
        let (Self { requests, id, serial, lines }, command) = (self, json!({"act": {"value": actions}}));
        requests.on_node("errands start", |agents| send(agents, id.clone(), command.clone(), *serial)).await;
        let have_ended = async || Some(requests.outbox(id).await).filter(|(waiting, _)| *waiting == 0);
        let outbox = PATIENT.until(&format!("the tasks of {command} end"), have_ended).await;
        assert_eq!(outbox, (0, dead_letters), "the errands have the wrong dead letters after {command}");
        let view = requests.on_node("a read of the errands", |agents| query_view(agents, id.clone())).await;
        let view = view.as_array().unwrap();
        let found = Vec::from_iter(view[1..].iter().filter(|line| !line.is_array()).cloned());
        assert_eq!(found, *lines, "the errands have the wrong results");
        view.clone()
    }
}
