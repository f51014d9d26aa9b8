//! Compares the cost of commands on a cluster that has run millions of them with the cost on a fresh cluster. The
//! agents' live data stays the same, but each command leaves an idempotency key behind, and most also a deleted row.

use anyhow::{Result, ensure};
use dist_agent_dev::client::Request;

use super::api::in_chunks;
use super::data::{TENTHS, text};
use super::run::Run;
use super::servers::{Memory, OTHERS, Servers};
use crate::numbered_keys::{NumberedKey, NumberedKeys, batch_item};
use crate::row::{Rounds, Row, Target};

/// The number of commands that age the cluster.
const AGE: u64 = 5_000_000;
/// The agents are counters, schedules and lists, a third each. They get their commands in turn.
const AGENTS: u64 = 3_000;
const ROWS_PER_LIST: u64 = 20;
const ROW_BYTES: u64 = 64;
/// All threads together have 1,024 commands in flight, which is the limit of a client library.
const BATCH: u64 = 128;
const ROUND_COMMANDS: u64 = 60_000;
const KEYSPACE: &str = "/v1/keyspaces/agents";

/// A cluster, and the commands that it has run.
struct Traffic<'a> {
    servers: &'a Servers,
    keys: NumberedKeys,
    sent: u64,
}

pub fn measure(run: &mut Run<'_>, servers: &mut Servers) -> Result<()> {
    let (mut aged, tenth) = (Traffic::start(servers)?, run.count(AGE) / TENTHS);
    for _ in 0..TENTHS {
        let before = aged.servers.cpu_seconds();
        aged.send(tenth)?;
        println!(
            "  {} commands, lately {:.0} us each: {}",
            aged.sent,
            aged.cpu_us(before, tenth),
            aged.servers.summary()
        );
    }
    let mut empty = run.start(&run.program, Memory::Limited)?;
    let mut fresh = Traffic::start(&mut empty)?;
    let (mut aged_us, mut fresh_us) = (Rounds::default(), Rounds::default());
    for _ in 0..run.options.rounds {
        // A cluster's time also counts during the other's turn, because its flushes and compactions continue.
        let before = [aged.servers.cpu_seconds(), fresh.servers.cpu_seconds()];
        aged.send(ROUND_COMMANDS)?;
        fresh.send(ROUND_COMMANDS)?;
        let costs = [aged.cpu_us(before[0], ROUND_COMMANDS), fresh.cpu_us(before[1], ROUND_COMMANDS)];
        println!("  aged: {:.1} us, fresh: {:.1} us", costs[0], costs[1]);
        aged_us.add(costs[0], None);
        fresh_us.add(costs[1], None);
    }
    // The median could miss rare compactions.
    let (aged_us, fresh_us) = (aged_us.mean(), fresh_us.mean());
    run.add(Row::against("aged-cpu", "us", &aged_us, ("a fresh cluster", &fresh_us), Some(Target::AtMost(1.3))));
    aged.check()?;
    fresh.check()
}

impl<'a> Traffic<'a> {
    /// Creates the agents, and fills the lists, so that each later append trims a row.
    fn start(servers: &'a mut Servers) -> Result<Self> {
        // The number of shards changes the cost, so both clusters keep one.
        servers.api.send(Request::put(KEYSPACE, br#"{"min_shards":1,"max_shards":1}"#))?;
        servers.wait_for(KEYSPACE, |found| found["shards"] == 1 && found["moves"] == 0)?;
        servers.wait_safe()?;
        let mut traffic = Traffic { servers, keys: NumberedKeys::default(), sent: 0 };
        traffic.send(AGENTS * ROWS_PER_LIST)?;
        Ok(traffic)
    }

    fn send(&mut self, count: u64) -> Result<()> {
        let (api, keys, first) = (&self.servers.api, &self.keys, self.sent);
        in_chunks(count, BATCH, |numbers| {
            let open = Vec::from_iter(numbers.map(|number| (first + number, keys.take())));
            api.unordered_batch(OTHERS, open.iter().map(|(number, key)| command(*number, key)))
        })?;
        self.sent += count;
        Ok(())
    }

    /// Returns the nodes' CPU time per command. `before` is their time before these commands, in seconds.
    fn cpu_us(&self, before: f64, commands: u64) -> f64 {
        (self.servers.cpu_seconds() - before) * 1e6 / commands as f64
    }

    /// Fails unless the first counter has run each of its commands once.
    fn check(&self) -> Result<()> {
        let query = Request::query(format!("/v1/agents/{OTHERS}/counter/0/query"), br#""get""#);
        let (found, expected) = (self.servers.api.send(query)?, self.sent.div_ceil(AGENTS));
        ensure!(found["answer"] == expected, "a counter has got {expected} commands, but answers {found}");
        Ok(())
    }
}

fn command(number: u64, key: &NumberedKey<'_>) -> String {
    let agent = number % AGENTS;
    let item = |module: &str, body: &str| batch_item(module, &agent.to_string(), body, Some(key));
    match agent % 3 {
        0 => item("counter", r#"{"add":1}"#),
        1 => item("schedule", r#"{"set":{"name":"idle","after_ms":3600000}}"#),
        _ => {
            let row = text(number, ROW_BYTES);
            item("list", &format!(r#"{{"append":{{"value":{{"text":"{row}"}},"keep":{ROWS_PER_LIST}}}}}"#))
        }
    }
}
