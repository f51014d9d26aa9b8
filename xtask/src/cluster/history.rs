//! Checks that a cluster gives linearizable answers to its clients during faults. A *history* is the list of all
//! operations on one object, with their times and answers. It is linearizable if some sequential order of the
//! operations explains all answers and agrees with real time.
//!
//! ```text
//! clients.rs          clients that share registers, counters and keys over HTTP, and record their operations
//! linearizability.rs  searches for a valid order of the operations on each object
//! second_checker.rs   has the same histories checked by a library that we did not write
//! minimize.rs         if there is no valid order, finds a minimal counterexample
//! ```

mod clients;

mod minimize;

mod linearizability;
mod second_checker;

mod operation;

use std::{
    collections::BTreeMap,
    io::Write as _,
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

use self::{
    clients::{KINDS, Recorded, Recorder},
    linearizability::{Verdict, check},
    minimize::minimize,
    operation::Operation,
};
use super::{client::Client, command::Plant, random::Random, table::grouped};

/// The quota (tenant) that the register and counter agents belong to.
const QUOTA: &str = "history";
/// The keyspace that stores the clients' keys.
pub const KEYSPACE: &str = "history";
/// The maximum number of impossible answers to print. An answer is impossible if a correct node would never give it,
/// whatever the order of the operations.
const MAX_SHOWN: usize = 5;
/// The minimum share of the histories that the second checker must confirm. The share is below 100 %, because that
/// checker abandons a search that takes too long.
const MIN_CONFIRMED_PERCENT: u64 = 50;

/// The settings for a recording.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The seed for the random choice of operations.
    pub seed: u64,
    /// The number of objects of each kind that are used at the same time.
    pub objects_per_kind: usize,
    /// The number of clients per object.
    pub clients_per_object: usize,
    /// The maximum duration of the recording. The caller of `record` can end it earlier by setting the flag `stop`.
    pub time: Duration,
    pub plant: Option<Plant>,
}

/// The recorded histories, one per object.
#[derive(Debug)]
pub struct Histories {
    recorded: Recorded,
    plan: Plan,
    took: Duration,
}

/// The number of clients per object in the console command `judge`.
const CLIENTS_PER_OBJECT: usize = 5;

/// Runs the console command `judge`: records histories for `time`, and checks that each is linearizable. `plant` is a
/// kind of error, such as a stale read. If it is set, the clients insert such errors into their histories. In that
/// case, this function succeeds only if the check rejects at least one history.
pub fn record_and_check(client: &Client, time: Duration, plant: Option<Plant>) -> Result<()> {
    prepare(client)?;
    let plan = Plan {
        seed: super::random::number(),
        objects_per_kind: 1,
        clients_per_object: CLIENTS_PER_OBJECT,
        time,
        plant,
    };
    // `client` collects *defects*: responses that indicate a bug in a node. Any defect makes this check fail, so
    // discard those that earlier console commands have left.
    client.take_defects();
    let histories = record(client, plan, &AtomicBool::new(false), &AtomicU64::new(0))?;
    if plant.is_none() {
        return histories.verify();
    }
    let found = histories.violations()?;
    let Some(first) = found.first() else { bail!("no history shows the injected error") };
    println!("found in {} histories:\n{first}", found.len());
    Ok(())
}

/// Creates the quota and the keyspace of the clients.
pub fn prepare(client: &Client) -> Result<()> {
    client.put(&format!("/v1/quotas/{QUOTA}"), r#"{"limit":null}"#)?;
    client.put(&format!("/v1/keyspaces/{KEYSPACE}"), r#"{"min_shards":2,"max_shards":2}"#)
}

/// Runs the clients until `stop` is set or `plan.time` has passed, and then reads each object once more. Adds 1 to
/// `answered` for each answer.
pub fn record(client: &Client, plan: Plan, stop: &AtomicBool, answered: &AtomicU64) -> Result<Histories> {
    let (start, run) = (Instant::now(), super::random::number());
    let teams = plan.objects_per_kind * KINDS.len();
    let started: Vec<_> = (0..teams).map(|_| AtomicU64::new(0)).collect();
    let recorder = |number: usize| Recorder {
        client,
        stop,
        start,
        time: plan.time,
        plant: plan.plant,
        random: Random(plan.seed ^ (number as u64 + 1).wrapping_mul(0xD6E8_FEB8_6659_FD93)),
        team: number / plan.clients_per_object,
        started: &started,
        answered,
        number,
        run,
        serial: 0,
        known: BTreeMap::new(),
        recorded: Recorded::default(),
    };
    let count = teams * plan.clients_per_object;
    let mut recorded = thread::scope(|scope| {
        let clients: Vec<_> = (0..count).map(|number| scope.spawn(move || recorder(number).run())).collect();
        let mut all = Recorded::default();
        for client in clients {
            let Ok(one) = client.join() else { bail!("a client that records histories has panicked") };
            all.add(one);
        }
        Ok(all)
    })?;
    let took = start.elapsed();
    let last = Recorder { plant: None, stop: &AtomicBool::new(false), ..recorder(count) };
    recorded.add(last.read_all(recorded.histories.keys().cloned()));
    recorded.unexpected.extend(client.take_defects());
    Ok(Histories { recorded, plan, took })
}

impl Recorded {
    fn add(&mut self, other: Recorded) {
        for (object, operations) in other.histories {
            self.histories.entry(object).or_default().extend(operations);
        }
        self.unexpected.extend(other.unexpected);
    }
}

impl Histories {
    /// Prints a summary. Returns an error if any history is not linearizable.
    pub fn verify(self) -> Result<()> {
        let wrong = self.violations()?;
        ensure!(wrong.is_empty(), "{} histories are not linearizable:\n{}", wrong.len(), wrong.join("\n"));
        Ok(())
    }

    /// Prints a summary, and returns a description of each history that is not linearizable. Returns an error if a node
    /// gave an impossible answer.
    pub fn violations(self) -> Result<Vec<String>> {
        let Recorded { mut histories, unexpected } = self.recorded;
        let start = Instant::now();
        let mut wrong = Vec::new();
        let mut confirmed = 0;
        for (object, history) in &mut histories {
            history.sort_by_key(|operation| operation.invoked);
            let second_verdict = second_checker::is_linearizable(history);
            match check(history) {
                Verdict::Linearizable if second_verdict == Some(false) => {
                    let file = save(object, history, self.plan)?;
                    wrong.push(format!(
                        "{object}: our checker found a valid order, but the second checker did not{file}"
                    ));
                }
                Verdict::Linearizable => confirmed += u64::from(second_verdict.is_some()),
                Verdict::Violated { at } => wrong.push(describe(object, history, at, self.plan)?),
                Verdict::Undecided { at } => {
                    let file = save(object, history, self.plan)?;
                    wrong.push(format!("{object}: undecided: too many possible orders at\n  {}{file}", history[at]));
                }
            }
        }
        let operations = || histories.values().flatten();
        let unknown = operations().filter(|operation| operation.returned.is_none()).count();
        let count = operations().count();
        println!(
            "histories: {} operations on {} objects in {:.0} s, {} of unknown outcome; checked in {:.1} s",
            grouped(count as u64),
            histories.len(),
            self.took.as_secs_f64(),
            grouped(unknown as u64),
            start.elapsed().as_secs_f64()
        );
        println!("histories: the second checker (todc-utils) confirms {confirmed} of {}", histories.len());
        if wrong.is_empty() && confirmed * 100 < histories.len() as u64 * MIN_CONFIRMED_PERCENT {
            wrong.push("the second checker has exceeded its limit of steps in too many histories".to_owned());
        }
        let shown = &unexpected[..unexpected.len().min(MAX_SHOWN)];
        if !unexpected.is_empty() {
            wrong.iter().for_each(|wrong| eprintln!("{wrong}"));
            bail!("{} impossible answers:\n  {}", unexpected.len(), shown.join("\n  "));
        }
        Ok(wrong)
    }
}

/// Describes the operations that cannot be ordered, and names the file with the whole history.
fn describe(object: &str, history: &[Operation], at: usize, plan: Plan) -> Result<String> {
    let part = minimize(history, at);
    let (others, seed) = (history.len() - part.len(), plan.seed);
    let lines: Vec<_> = part.iter().map(|operation| format!("  {operation}")).collect();
    Ok(format!(
        "{object}: these operations have no valid order, regardless of the other {others} (seed {seed}):\n{}{}",
        lines.join("\n"),
        save(object, history, plan)?
    ))
}

/// Writes a history to a file that outlives the test, and returns a line with the file's path. Does nothing if the
/// clients falsified their histories on purpose (`plant`).
fn save(object: &str, history: &[Operation], Plan { seed, plant, .. }: Plan) -> Result<String> {
    if plant.is_some() {
        return Ok(String::new());
    }
    let prefix = format!("xtask-history-{object}-");
    let file = tempfile::Builder::new().prefix(&prefix).suffix(".txt").tempfile().context("cannot save the history")?;
    let mut text = format!("# {object}, seed {seed}: {} operations, sorted by start time\n", history.len());
    history.iter().for_each(|operation| text.push_str(&format!("{operation}\n")));
    file.as_file().write_all(text.as_bytes()).context("cannot write the history")?;
    let (_, path): (_, PathBuf) = file.keep().context("cannot save the history")?;
    Ok(format!("\n  all {} operations: {}", grouped(history.len() as u64), path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::{
        operation::{Answer, Call},
        *,
    };

    fn operation(client: usize, call: Call, (invoked, returned): (u64, u64), answer: Answer) -> Operation {
        Operation { client, call, invoked, returned: Some((returned, answer)) }
    }

    #[test]
    fn a_defect_of_a_node_fails_the_histories() {
        let client = super::super::defective::client(500, "internal");
        let request = super::super::client::Request::get("/v1/stats").within(Duration::from_millis(100));
        client.send(&request, || false).unwrap_err();
        let plan = Plan { seed: 7, objects_per_kind: 1, clients_per_object: 1, time: Duration::ZERO, plant: None };
        let histories = record(&client, plan, &AtomicBool::new(false), &AtomicU64::new(0));
        let error = histories.unwrap().verify().unwrap_err().to_string();
        assert!(error.contains("internal"), "{error}");
    }

    #[test]
    fn a_violation_is_reported_with_a_minimal_counterexample_and_saved_to_a_file() {
        let mut history: Vec<_> = (1..200)
            .map(|value| operation(0, Call::Set(Some(value)), (value * 10, value * 10 + 5), Answer::Done))
            .collect();
        history.push(operation(1, Call::Read, (996, 1_003), Answer::Value(Some(99))));
        let reads = (1..200)
            .map(|value| operation(2, Call::Read, (value * 10 + 6, value * 10 + 8), Answer::Value(Some(value))));
        history.extend(reads);
        history.push(operation(1, Call::Read, (1_016, 1_019), Answer::Value(Some(99))));
        let histories = BTreeMap::from([("register-1".to_owned(), history)]);
        let recorded = Recorded { histories, unexpected: Vec::new() };
        let plan = Plan { seed: 7, objects_per_kind: 1, clients_per_object: 1, time: Duration::ZERO, plant: None };
        let error = Histories { recorded, plan, took: Duration::ZERO }.verify().unwrap_err().to_string();
        let lines: Vec<_> = error.lines().collect();
        let (file, lines) = lines.split_last().unwrap();
        let (count, path) = file.split_once(": ").unwrap();
        assert_eq!(count, "  all 400 operations");
        let kept = std::fs::read_to_string(path).unwrap();
        std::fs::remove_file(path).unwrap();
        assert_eq!(kept.lines().count(), 401);
        assert!(lines[2..].iter().all(|line| kept.contains(line.trim_start())), "{error}");
        let expected = [
            "1 histories are not linearizable:",
            "register-1: these operations have no valid order, regardless of the other 397 (seed 7):",
            "      0.000990 to     0.000995 s  client 0   write 99: done",
            "      0.001010 to     0.001015 s  client 0   write 101: done",
            "      0.001016 to     0.001019 s  client 1   read: 99",
        ];
        assert_eq!(lines, expected);
    }
}
