//! Measures one agent that must remember many idempotency keys. An *order* is a command that adds 1 to a counter, and
//! has its own idempotency key. Each order is sent twice, and must run once.

use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::CLIENTS;
use crate::agent_nodes::AgentNodes;
use crate::child::number;
use crate::options::Options;
use crate::protocols::Protocol;
use crate::row::{Rounds, Row};

pub const NAMES: [&str; 3] = ["orders", "orders-cpu", "orders-key-bytes"];

/// How many of the oldest orders are sent a third time at the end. This checks that the agent still remembers old
/// idempotency keys. The second send cannot show that, because it immediately follows the first.
const LATE_REPEATS: u64 = 1_000;

/// Sends the orders, and compares the throughput and CPU time of the last tenth with those of the first tenth. Here,
/// `options.agents` is the number of orders.
pub fn measure(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    let count = options.agents;
    let tenth = |index: u64| count * index / 10..count * (index + 1) / 10;
    let (first_rate, first_cpu) = send(&mut nodes, tenth(0))?;
    // Measure the growth of memory only after the first tenth of the orders, because buffers and caches also grow
    // during that tenth.
    nodes.wait_until_idle()?;
    let before = nodes.memory()?;
    for index in 1..9 {
        send(&mut nodes, tenth(index))?;
    }
    let (last_rate, last_cpu) = send(&mut nodes, tenth(9))?;
    nodes.wait_until_idle()?;
    let key_bytes = one_round((nodes.memory()? - before) / (count - tenth(0).end) as f64, None);
    nodes.divide_among_nodes("orders repeat", 0..LATE_REPEATS.min(count))?;
    for answer in nodes.command_all("orders count")? {
        let counted = number(&answer, "orders")?;
        ensure!(counted == count as f64, "the counter is {counted} after {count} orders");
    }
    let peer = "the first tenth";
    Ok(vec![
        Row::against(NAMES[0], "1/s", &last_rate, (peer, &first_rate), None),
        Row::against(NAMES[1], "us", &last_cpu, (peer, &first_cpu), None),
        Row::alone(NAMES[2], "bytes/replica", &key_bytes, None),
    ])
}

/// Sends each order twice. Returns the commands per second, and the CPU time per command in microseconds.
fn send(nodes: &mut AgentNodes, orders: Range<u64>) -> Result<(Rounds, Rounds)> {
    let (cpu_before, start) = (cpu_ms(nodes)?, Instant::now());
    nodes.divide_among_nodes(&format!("orders send {} {} {CLIENTS}", orders.start, orders.end), 0..CLIENTS as u64)?;
    let commands = 2.0 * (orders.end - orders.start) as f64;
    let per_second = commands / start.elapsed().as_secs_f64();
    let cpu_us = (cpu_ms(nodes)? - cpu_before) * 1e3 / commands;
    println!("  orders {orders:?}: {per_second:.0} commands/s, {cpu_us:.3} us of CPU each");
    Ok((one_round(per_second, Some(cpu_us)), one_round(cpu_us, Some(cpu_us))))
}

/// Returns the CPU time of all nodes together.
fn cpu_ms(nodes: &mut AgentNodes) -> Result<f64> {
    Ok(nodes.done()?.iter().map(|done| done.cpu_ms).sum())
}

fn one_round(value: f64, cpu_us: Option<f64>) -> Rounds {
    let mut rounds = Rounds::default();
    rounds.add(value, cpu_us);
    rounds
}
