//! Rehearses an upgrade, for `dev --upgrade-from`. While clients send requests, the nodes are upgraded one by one,
//! rolled back, and upgraded again. Each restart of a node is one *step*. One more step at the end *releases* the
//! upgrade: from then on, the upgrade cannot be rolled back.
//!
//! ```text
//! n1  old -new------------old------------new----------- released
//! n2  old -----new------------old------------new------- released
//! n3  old ---------new------------old------------new--- released
//! ```
//!
//! As soon as the first node runs the new program, the upgrade is put on *hold*: the nodes keep writing the old data
//! formats, so that a rollback stays possible. Anomalies, such as failed requests and wrong answers, are counted and
//! reported at the end.

pub mod lines;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use self::lines::Line;
use super::{
    client::{Client, Problem, Request},
    command::NodeSelection,
    console::{Console, Reported},
    counting::{self, Anomaly, Counting, KEYSPACE, QUOTA, Tally},
    nodes::Nodes,
    placement, random, signals,
    table::grouped,
};

/// The size of the smallest cluster that still has a majority while one node is stopped.
pub const MIN_NODES: u64 = 3;

/// The number of built-in clients, which increment counters and write keys.
const COUNTING_CLIENTS: usize = 2;

/// The number of clients that repeat the lines of the user's script.
const LINE_CLIENTS: usize = 4;

/// How long a request is retried before it counts as an anomaly.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a step waits for the Raft groups to settle after a restart. For each group, the cluster chooses a
/// *preferred node* that should be the leader. A group has settled when that node leads it again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum number of answered requests in each step.
const MIN_REQUESTS_PER_STEP: u64 = 200;
/// In each step, the clients that repeat the user's script must each run it this many times on average.
const MIN_ROUNDS_PER_STEP: u64 = 2;

/// The maximum time that a step waits to reach `MIN_REQUESTS_PER_STEP` and `MIN_ROUNDS_PER_STEP`.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const STEP_POLL: Duration = Duration::from_millis(50);

/// The problem codes in a node's `/v1/health` that count as anomalies. An upgrade can cause these problems, and they do
/// not go away on their own.
const PROBLEMS: [&str; 4] = ["state_form_changed", "replicas_stopped", "timeouts_fail", "effects_stuck"];

/// The programs and requests of a rehearsal.
#[derive(Debug)]
pub struct Plan {
    /// The program with which the cluster begins.
    pub old: PathBuf,
    /// The script lines that clients repeat.
    pub lines: Vec<Line>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Old,
    New,
}

struct Rehearsal<'a> {
    nodes: &'a mut Nodes,
    client: &'a Client,
    tally: &'a Tally,
    old: &'a Path,
    new: &'a Path,
    /// The total number of passes through the script by all clients; `None` if there is no script.
    rounds: Option<&'a AtomicU64>,
    start: Instant,
}

/// Upgrades the console's nodes to the new program, rolls them back, and upgrades them again. Returns an error if
/// anything went wrong.
pub fn run(console: &mut Console<'_>, plan: &Plan, new: &Path) -> Result<()> {
    for line in &plan.lines {
        console.ensure_quota(&line.quota)?;
    }
    let (_, nodes, client) = console.parts();
    for line in &plan.lines {
        if let Err(problem) = client.send(&line.request(&format!("{:x}:1", random::number())), || false) {
            signals::check()?;
            let Line { number, text, .. } = line;
            let wrong = format!("line {number}, {text}, fails with the old program, before any upgrade: {problem}");
            return Err(Reported(wrong).into());
        }
    }
    client.put(&format!("/v1/quotas/{QUOTA}"), r#"{"limit":null}"#)?;
    client.put(&format!("/v1/keyspaces/{KEYSPACE}"), "{}")?;
    let (names, tally) = (nodes.names(), Tally::new(RETRY_TIMEOUT, |_| {}));
    let has_counter = modules_of(client, &names[0], &names[0])?.contains_key(counting::MODULE);
    let (seed, stop, rounds) = (random::number(), AtomicBool::new(false), AtomicU64::new(0));
    let clients = (0..COUNTING_CLIENTS).map(|number| Counting::new(client, &tally, seed, number));
    let clients = clients.map(|client| client.with_agents(has_counter)).collect();
    let mut rehearsal = Rehearsal {
        nodes,
        client,
        tally: &tally,
        old: &plan.old,
        new,
        rounds: (!plan.lines.is_empty()).then_some(&rounds),
        start: Instant::now(),
    };
    let (rolled, clients) = thread::scope(|scope| {
        let counting = scope.spawn(|| counting::run_all(clients, |client| client.run(&stop)));
        for number in 0..LINE_CLIENTS {
            let (lines, tally, stop, rounds) = (&plan.lines, &tally, &stop, &rounds);
            scope.spawn(move || lines::repeat(lines, client, tally, &format!("{seed:x}-line-{number}"), stop, rounds));
        }
        let rolled = rehearsal.run(&names);
        stop.store(true, Ordering::SeqCst);
        (rolled, counting.join())
    });
    let Ok(clients) = clients else { bail!("the clients have panicked") };
    if rolled.is_ok() {
        // Use every counter and key once more. A lost or duplicated command shows only in the next reply, so this extra
        // round checks the last commands of the rehearsal.
        counting::run_all(clients?, Counting::round)?;
    }
    let mut wrong = tally.anomalies(client);
    // List first the problems that the nodes themselves reported, because these problems explain the failed requests.
    wrong.sort_by_key(|wrong| !wrong.path.is_empty());
    report(&tally, &wrong);
    let untried = rolled?;
    let untried: Vec<_> =
        untried.into_iter().filter(|module| plan.lines.iter().all(|line| line.module != *module)).collect();
    if !untried.is_empty() {
        println!(
            "these modules were not tested: {}. To test them, pass --script FILE with lines such as\n  \
             command default {} KEY JSON",
            untried.join(", "),
            untried[0]
        );
    }
    match wrong.len() {
        0 => Ok(()),
        count => Err(Reported(format!("the upgrade is not safe; problems found: {count}")).into()),
    }
}

impl Rehearsal<'_> {
    /// Runs all steps. Returns the modules (agent types) of the new program that the built-in clients do not test.
    /// These are all modules except `counter`.
    fn run(&mut self, names: &[String]) -> Result<Vec<String>> {
        let [first, others @ ..] = names else { bail!("there are no nodes") };
        let mut modules = Vec::new();
        if !self.restart_with(first, Program::New)? {
            return Ok(modules);
        }
        self.client.put("/v1/upgrade", r#"{"hold":true}"#)?;
        modules.extend(self.compare_modules(first, &others[0])?);
        for name in others {
            if !self.restart_with(name, Program::New)? {
                return Ok(modules);
            }
        }
        for name in names {
            if !self.restart_with(name, Program::Old)? {
                self.log("the rollback is aborted");
                break;
            }
        }
        for name in names {
            if !self.restart_with(name, Program::New)? {
                return Ok(modules);
            }
        }
        let step = self.tally.next_step();
        self.client.put("/v1/upgrade", r#"{"hold":false}"#)?;
        self.client.send(&Request::post("/v1/upgrade/release", b"").idempotent(), || false)?;
        self.await_traffic_and_check_health(first)?;
        self.log(&format!("{step}. the upgrade is released"));
        Ok(modules)
    }

    /// Restarts a node with `program`. If the node does not become ready, records an anomaly, restarts the node with
    /// its previous program, and returns `false`.
    fn restart_with(&mut self, name: &str, program: Program) -> Result<bool> {
        let (other, path, before) = match program {
            Program::New => ("new", self.new, self.old),
            Program::Old => ("old", self.old, self.new),
        };
        let step = self.tally.next_step();
        let which = NodeSelection::One(name.to_owned());
        if let Err(error) = self.nodes.start_with(&which, path, self.client) {
            signals::check()?;
            // Ask the node why it is not ready. If it has exited, it cannot answer, but `error` quotes its log.
            let problem = self.client.send_to(name, &Request::get("/readyz")).err().filter(Problem::is_of_a_node);
            let reason = problem.map(|problem| format!("{}\n", problem.message)).unwrap_or_default();
            self.tally.record_anomaly(format!("{name} does not serve with the {other} program: {reason}{error:#}"), "");
            self.log(&format!("{step}. {name} does not serve with the {other} program: switching back"));
            let restored = self.nodes.start_with(&which, before, self.client);
            return restored.with_context(|| format!("{name} does not serve with either program")).map(|()| false);
        }
        // Wait until each group is led by its preferred node. A timeout is not an anomaly, because a preferred node may
        // be unable to lead. That happens if the node runs the old program, and that program cannot read some of the
        // group's data.
        let settled = placement::settle(self.client, &self.nodes.names(), 0, SETTLE_TIMEOUT);
        signals::check()?;
        self.await_traffic_and_check_health(name)?;
        let note = if settled.is_err() { "; some groups are not led by their preferred nodes" } else { "" };
        self.log(&format!("{step}. {name} runs the {other} program{note}"));
        Ok(true)
    }

    /// Waits until the clients have sent enough requests, and then records the problems that the node `name` reports.
    fn await_traffic_and_check_health(&mut self, name: &str) -> Result<()> {
        let rounds = || self.rounds.map_or(u64::MAX, |rounds| rounds.load(Ordering::Relaxed));
        let enough = (
            self.tally.answered() + MIN_REQUESTS_PER_STEP,
            rounds().saturating_add(MIN_ROUNDS_PER_STEP * LINE_CLIENTS as u64),
        );
        let start = Instant::now();
        while (self.tally.answered() < enough.0 || rounds() < enough.1) && start.elapsed() < STEP_TIMEOUT {
            signals::check()?;
            thread::sleep(STEP_POLL);
        }
        // The clients already notice a node that does not answer.
        let health = self.client.send_to(name, &Request::get("/v1/health"));
        let health = health.ok().and_then(|health| health.json().ok()).unwrap_or_default();
        for problem in health["problems"].as_array().into_iter().flatten() {
            let text = |field: &str| problem[field].as_str().unwrap_or_default().to_owned();
            if PROBLEMS.contains(&&*text("code")) {
                self.tally.record_anomaly(format!("{}: {}", text("subject"), text("message")), "");
            }
        }
        Ok(())
    }

    /// Reports the modules that only one of the two programs has. `new` is the name of a node that runs the new
    /// program, and `old` is the name of a node that runs the old one. Returns the modules of the new program, except
    /// for `counter`.
    fn compare_modules(&self, new: &str, old: &str) -> Result<Vec<String>> {
        let (old, new) = (modules_of(self.client, new, old)?, modules_of(self.client, new, new)?);
        for module in old.keys().filter(|module| !new.contains_key(*module)) {
            let help =
                format!("add it to the program, or end its agents before the upgrade and use `.retire({module:?})`");
            self.tally.record_anomaly(format!("the new program does not know the module {module:?}: {help}"), "");
        }
        for module in new.keys().filter(|module| !old.contains_key(*module)) {
            self.log(&format!("the module {module:?} is new: its commands are refused until the upgrade is released"));
        }
        Ok(new.into_keys().filter(|module| module != counting::MODULE).collect())
    }

    fn log(&self, what: &str) {
        println!("{:6.1} s  {what}", self.start.elapsed().as_secs_f64());
    }
}

/// Returns the modules of `node`'s program, with their versions. Gets them from the node named in `asked`.
fn modules_of(client: &Client, asked: &str, node: &str) -> Result<BTreeMap<String, Value>> {
    let nodes = client.list_of(asked, "/v1/nodes", "nodes")?;
    let found =
        nodes.into_iter().find(|one| one["name"] == node).with_context(|| format!("{asked} does not know {node}"))?;
    Ok(serde_json::from_value(found["modules"].clone()).unwrap_or_default())
}

fn report(tally: &Tally, wrong: &[Anomaly]) {
    let (answered, slowest) = (grouped(tally.answered()), tally.slowest().as_secs_f64());
    println!("{answered} requests were answered, the slowest after {slowest:.1} s");
    if wrong.is_empty() {
        println!("nothing was refused, lost, doubled or stale");
    }
    for Anomaly { what, path, count, steps } in wrong {
        let times = if path.is_empty() { String::new() } else { format!("{} times ", grouped(*count)) };
        let steps: Vec<String> = steps.iter().map(usize::to_string).collect();
        let plural = if steps.len() == 1 { "" } else { "s" };
        println!("WRONG: {}\n  {times}in step{plural} {}", what.replace('\n', "\n  "), steps.join(", "));
    }
}
