//! Clients that detect lost and duplicated commands, for upgrade tests and fault tests. Each client has its own
//! counters and keys, and compares each reply with the expected value.
//!
//! Most commands are *numbered*: they have an idempotency key, and are retried with that key until their outcome is
//! known. Each command adds 1 to a counter, and the reply is the counter's new value. So the reply shows exactly how
//! many commands have run: the value is too small if a command was lost, and too large if a command ran twice.
//!
//! *Unnumbered* commands have no idempotency key, and are not retried after an unknown outcome. After an unknown
//! outcome, the command may have run once or not at all, and the client accepts both results.

use std::{
    fmt,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use checked_locks::Mutex;
use serde_json::Value;

use super::{
    client::{Client, Kind, Request},
    random::Random,
    signals,
};

/// The keyspace that the clients use.
pub const KEYSPACE: &str = "counting";
/// The tenant that the clients use.
pub const QUOTA: &str = "counting";
/// The agent type (module) that the clients use.
pub const MODULE: &str = "counter";
const KEYS_PER_CLIENT: usize = 32;
/// The number of keys that a client uses at a time. Every `TURN_SECONDS` seconds, the client switches to the next set
/// of its keys.
const KEYS_AT_ONCE: u64 = 4;
const TURN_SECONDS: u64 = 4;

/// Request statistics and the anomalies found so far, shared by all clients.
pub struct Tally {
    /// How long a request is retried before it counts as an anomaly.
    retry_timeout: Duration,
    /// A callback that is called once for each kind of anomaly, at its first occurrence.
    on_new_anomaly: fn(&Anomaly),
    /// The number of the current step of the test.
    step: AtomicUsize,
    counts: Counts,
    anomalies: Mutex<Vec<Anomaly>>,
}

#[derive(Default)]
struct Counts {
    /// The number of requests that were answered.
    answered: AtomicU64,
    /// The longest time in ms that a request took.
    slowest: AtomicU64,
    commands: AtomicU64,
    unnumbered: AtomicU64,
    writes: AtomicU64,
    reads: AtomicU64,
    /// The number of calls that ended with an unknown outcome.
    unknown: AtomicU64,
}

/// One kind of anomaly, such as a wrong answer, with how often and when it occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// The description of the anomaly.
    pub what: String,
    /// The path of the first request that showed the anomaly. It is empty if the anomaly is not tied to a request.
    pub path: String,
    /// How often the anomaly has occurred.
    pub count: u64,
    /// The steps of the test in which the anomaly occurred.
    pub steps: Vec<usize>,
}

/// A client, together with the values that it expects its counters and keys to have. No other client writes to these
/// counters and keys.
pub struct Counting<'a> {
    client: &'a Client,
    tally: &'a Tally,
    random: Random,
    /// The client's name, which is unique even across test runs.
    name: String,
    serial: u64,
    /// Whether the client uses counters, which requires that the nodes have the module `counter`.
    uses_agents: bool,
    counts: Vec<u64>,
    values: Vec<u64>,
    unnumbered_counter: UnnumberedCounter,
}

/// The expected value of a counter whose commands have no idempotency key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct UnnumberedCounter {
    /// The counter's value in the last reply.
    last_value: u64,
    /// The number of commands whose outcome is still unknown. Their increments are not part of `last_value`. Each of
    /// these commands may have run since the last reply, may run later, or may never run.
    unresolved: u64,
}

impl Tally {
    /// Creates an empty tally. A request is retried for `retry_timeout`.
    pub fn new(retry_timeout: Duration, on_new_anomaly: fn(&Anomaly)) -> Tally {
        Tally {
            retry_timeout,
            on_new_anomaly,
            step: AtomicUsize::new(0),
            counts: Counts::default(),
            anomalies: Mutex::default(),
        }
    }

    /// Begins the next step of the test, and returns its number. Anomalies are attributed to this step from now on.
    pub fn next_step(&self) -> usize {
        self.step.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Records an anomaly. Anomalies with the same text `what` are counted as one kind.
    pub fn record_anomaly(&self, what: impl Into<String>, path: impl Into<String>) {
        let (what, step) = (what.into(), self.step.load(Ordering::SeqCst));
        let mut all = self.anomalies.lock();
        match all.iter_mut().find(|anomaly| anomaly.what == what) {
            Some(anomaly) => {
                anomaly.count += 1;
                if !anomaly.steps.contains(&step) {
                    anomaly.steps.push(step);
                }
            }
            None => {
                let anomaly = Anomaly { what, path: path.into(), count: 1, steps: vec![step] };
                (self.on_new_anomaly)(&anomaly);
                all.push(anomaly);
            }
        }
    }

    /// Returns all anomalies found so far. They include the responses that `client` has recorded as signs of a bug in a
    /// node.
    pub fn anomalies(&self, client: &Client) -> Vec<Anomaly> {
        for defect in client.take_defects() {
            self.record_anomaly(defect, "");
        }
        self.anomalies.lock().clone()
    }

    /// Returns the number of requests that were answered.
    pub fn answered(&self) -> u64 {
        self.counts.answered.load(Ordering::Relaxed)
    }

    /// Returns the longest time that a request took.
    pub fn slowest(&self) -> Duration {
        Duration::from_millis(self.counts.slowest.load(Ordering::Relaxed))
    }

    /// Retries a request until its outcome is known, and returns the response body. Returns `None` if the user
    /// interrupts, or if the request fails. A failure is recorded as an anomaly, with `what` as the request's
    /// description.
    pub fn send_until_known(&self, client: &Client, what: &str, request: &Request<'_>) -> Option<Vec<u8>> {
        let start = Instant::now();
        loop {
            let problem = match client.send(request, || false) {
                Ok(response) => {
                    self.counts.answered.fetch_add(1, Ordering::Relaxed);
                    self.counts.slowest.fetch_max(start.elapsed().as_millis() as u64, Ordering::Relaxed);
                    return Some(response.body);
                }
                Err(problem) => problem,
            };
            let is_final = match problem.kind {
                // Retry a request whose outcome is unknown. The exception is status 409: the node has rejected the
                // idempotency key as too old, and would reject it again.
                Kind::Unknown if problem.status != Some(409) => {
                    self.counts.unknown.fetch_add(1, Ordering::Relaxed);
                    false
                }
                Kind::NotHappened => false,
                Kind::Unknown | Kind::Refused | Kind::ReplyLost => true,
            };
            if !is_final && signals::interrupted() {
                return None;
            }
            if is_final || start.elapsed() >= self.retry_timeout {
                self.record_anomaly(format!("{what}: {problem}"), &request.path);
                return None;
            }
        }
    }

    /// Returns a one-line summary of the requests so far.
    pub fn summary(&self) -> String {
        let count = |count: &AtomicU64| count.load(Ordering::SeqCst);
        format!(
            "{} increments with an idempotency key, {} without, {} writes, {} reads, {} unknown outcomes",
            count(&self.counts.commands),
            count(&self.counts.unnumbered),
            count(&self.counts.writes),
            count(&self.counts.reads),
            count(&self.counts.unknown)
        )
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Anomaly { what, path, count, .. } = self;
        let times = if *count > 1 { format!("{count} times, first ") } else { String::new() };
        if path.is_empty() { f.write_str(what) } else { write!(f, "{what} ({times}{path})") }
    }
}

impl UnnumberedCounter {
    /// Checks the counter's value in the reply to a command. Returns an error text if the value is outside the possible
    /// range.
    fn answered(&mut self, reply: u64) -> Result<(), String> {
        let (least, most) = (self.last_value + 1, self.last_value + 1 + self.unresolved);
        // The counter is at `least` if only this command has run since the last reply. Each increment beyond `least`
        // comes from an unresolved command. The remaining unresolved commands may still run later.
        let ran = reply.saturating_sub(least).min(self.unresolved);
        (self.last_value, self.unresolved) = (reply, self.unresolved - ran);
        if (least..=most).contains(&reply) { Ok(()) } else { Err(format!("{reply} is not within {least}..={most}")) }
    }
}

/// Runs `work` for all clients in parallel, one thread per client, and waits for the threads. Returns an error if a
/// thread panicked.
pub fn run_all<'a>(
    clients: Vec<Counting<'a>>,
    work: impl Fn(Counting<'a>) -> Counting<'a> + Sync,
) -> anyhow::Result<Vec<Counting<'a>>> {
    let (work, count) = (&work, clients.len());
    let clients: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(move || work(client))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    });
    anyhow::ensure!(clients.len() == count, "a client has panicked");
    Ok(clients)
}

impl<'a> Counting<'a> {
    /// Creates the client with this number. Its requests follow from `seed` and `number`.
    pub fn new(client: &'a Client, tally: &'a Tally, seed: u64, number: usize) -> Self {
        let random = Random(seed ^ (number as u64 + 1).wrapping_mul(0xA076_1D64_78BD_642F));
        let zeroes = vec![0; KEYS_PER_CLIENT];
        let unnumbered_counter = UnnumberedCounter::default();
        let (name, counts) = (format!("{seed:x}-{number}"), zeroes.clone());
        Self { client, tally, random, name, serial: 0, uses_agents: true, counts, values: zeroes, unnumbered_counter }
    }

    /// Sets whether the client uses counters as well as keys. Pass `false` if the nodes do not have the module
    /// `counter`.
    pub fn with_agents(self, uses_agents: bool) -> Self {
        Self { uses_agents, ..self }
    }

    /// Sends random requests until `stop` is set. Uses only a few keys at a time, so that the Raft groups of the other
    /// keys become idle. An idle group *hibernates*: it stops sending messages. In this way, the test also covers
    /// groups that hibernate while they hold data.
    pub fn run(mut self, stop: &AtomicBool) -> Self {
        let start = Instant::now();
        while !stop.load(Ordering::SeqCst) && !signals::interrupted() {
            let turn = start.elapsed().as_secs() / TURN_SECONDS;
            let at = (turn * KEYS_AT_ONCE + self.random.below(KEYS_AT_ONCE)) as usize % KEYS_PER_CLIENT;
            match self.random.below(4) {
                0 => self.count(at),
                1 => self.write(at),
                2 => self.count_without_number(),
                _ => self.read(at),
            }
        }
        self
    }

    /// Repeats [`Self::round`] until the time `until`, but runs it at least once.
    pub fn rounds(mut self, until: Instant) -> Self {
        loop {
            self = self.round();
            if Instant::now() >= until || signals::interrupted() {
                return self;
            }
        }
    }

    /// Uses every counter and key once.
    pub fn round(mut self) -> Self {
        for at in 0..KEYS_PER_CLIENT {
            self.count(at);
            self.write(at);
            self.read(at);
        }
        self.count_without_number();
        self
    }

    fn next_id(&mut self) -> String {
        self.serial += 1;
        format!("_{}:{}", self.name, self.serial)
    }

    fn count(&mut self, at: usize) {
        if !self.uses_agents {
            return;
        }
        let path = format!("/v1/agents/{QUOTA}/{MODULE}/{}-{at}/command", self.name);
        // As in the libraries' keys, the last two digits say that no earlier request is open.
        let request = Request::post(path, ADD_ONE).run_once(format!("_auto7_{}00", self.next_id()));
        let Some(answer) = self.tally.send_until_known(self.client, "an increment", &request) else { return };
        let expected = self.counts[at] + 1;
        let reply = reply(&answer);
        if reply != Some(expected) {
            let what = format!("lost or doubled: the counter is {reply:?} after {expected} increments");
            self.tally.record_anomaly(what, &request.path);
        }
        self.counts[at] = reply.unwrap_or(expected);
        self.tally.counts.commands.fetch_add(1, Ordering::Relaxed);
    }

    fn count_without_number(&mut self) {
        if !self.uses_agents {
            return;
        }
        let path = format!("/v1/agents/{QUOTA}/{MODULE}/{}/command", self.name);
        match self.client.send(&Request::post(&path, ADD_ONE), || false) {
            Ok(response) => {
                let Some(reply) = reply(&response.body) else {
                    return self.tally.record_anomaly(format!("an increment got the answer {}", response.text()), path);
                };
                if let Err(why) = self.unnumbered_counter.answered(reply) {
                    self.tally.record_anomaly(format!("lost or doubled: {why}"), path);
                }
                self.tally.counts.unnumbered.fetch_add(1, Ordering::Relaxed);
            }
            Err(problem) => match problem.kind {
                Kind::Unknown => {
                    self.unnumbered_counter.unresolved += 1;
                    self.tally.counts.unknown.fetch_add(1, Ordering::Relaxed);
                }
                Kind::NotHappened => {}
                Kind::Refused | Kind::ReplyLost => self.tally.record_anomaly(format!("an increment: {problem}"), path),
            },
        }
    }

    fn write(&mut self, at: usize) {
        let value = (self.values[at] + 1).to_string();
        let path = self.key(at);
        let request = Request::put(path, value.as_bytes()).run_once(self.next_id());
        if self.tally.send_until_known(self.client, "a write", &request).is_some() {
            self.values[at] += 1;
            self.tally.counts.writes.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn read(&mut self, at: usize) {
        if self.values[at] == 0 {
            return;
        }
        let Some(found) = self.tally.send_until_known(self.client, "a read", &Request::get(self.key(at))) else {
            return;
        };
        if found != self.values[at].to_string().as_bytes() {
            let found = String::from_utf8_lossy(&found);
            let what = format!("lost or stale: the value is {found}, but {} was acknowledged", self.values[at]);
            self.tally.record_anomaly(what, self.key(at));
        }
        self.tally.counts.reads.fetch_add(1, Ordering::Relaxed);
    }

    fn key(&self, at: usize) -> String {
        format!("/v1/kv/{KEYSPACE}/{}-{at}", self.name)
    }
}

const ADD_ONE: &[u8] = br#"{"add":1}"#;

fn reply(answer: &[u8]) -> Option<u64> {
    serde_json::from_slice::<Value>(answer).unwrap_or_default()["reply"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_with_an_unknown_outcome_may_run_late_but_at_most_once() {
        let unnumbered_counter = |last_value, unresolved| UnnumberedCounter { last_value, unresolved };
        // (before, the reply, whether it is possible, after)
        let rows = [
            (unnumbered_counter(4, 0), 5, true, unnumbered_counter(5, 0)),
            (unnumbered_counter(4, 0), 4, false, unnumbered_counter(4, 0)),
            (unnumbered_counter(4, 0), 6, false, unnumbered_counter(6, 0)),
            (unnumbered_counter(4, 2), 5, true, unnumbered_counter(5, 2)),
            (unnumbered_counter(4, 2), 6, true, unnumbered_counter(6, 1)),
            (unnumbered_counter(4, 2), 7, true, unnumbered_counter(7, 0)),
            (unnumbered_counter(4, 2), 8, false, unnumbered_counter(8, 0)),
        ];
        for (mut before, reply, may_be, after) in rows {
            assert_eq!((before.answered(reply).is_ok(), before), (may_be, after), "{reply}");
        }
    }
}
