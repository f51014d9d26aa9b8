//! Measures budgets, which are agents that grant units up to a limit. Our budgets are compared with budgets that are
//! stored in PostgreSQL and in Redis. Another benchmark compares a large budget with a small one.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{CLIENTS, work};
use crate::agent_nodes::AgentNodes;
use crate::child::{Round, number};
use crate::cluster::{Cluster, Side, data_folder};
use crate::databases::{has_postgres, has_redis};
use crate::options::Options;
use crate::protocols::Protocol;
use crate::row::Row;
use crate::side::{Measured, describe, undisturbed};

/// The number of budgets in the rows `budget-many`.
const MANY_BUDGETS: u64 = 10_000;
/// The number of connections to PostgreSQL in the benchmark that imitates a connection pooler. In that benchmark,
/// callers share these connections, and wait for their turn.
pub const POOLED_CONNECTIONS: usize = 16;
const REPLICATED: &str = "three copies on three logs";
const SINGLE: &str = "one copy on one disk";

/// The names of the rows for throughput, p99 latency and CPU time.
pub type Names = [&'static str; 3];

macro_rules! names {
    ($($name:literal),*) => {
        [$([$name, concat!($name, "-p99"), concat!($name, "-cpu")]),*]
    };
}
pub(super) use names;

pub static HOT: [Names; 5] =
    names!["budget-hot", "budget-hot-http", "budget-hot-postgres", "budget-hot-postgres-16", "budget-hot-redis"];
pub static MANY: [Names; 5] =
    names!["budget-many", "budget-many-http", "budget-many-postgres", "budget-many-postgres-16", "budget-many-redis"];
pub static LARGE: [Names; 2] = names!["budget-large", "budget-large-reserve"];

/// Measures a single budget that all callers use.
pub fn hot(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    compare(options, tls, 1, HOT)
}

/// Measures many budgets. Each operation picks one of them at random.
pub fn many(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    compare(options, tls, MANY_BUDGETS, MANY)
}

/// Compares a budget that has many limits and many open holds (reservations of units) with a budget that has one limit.
pub fn large(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    // Budget 0 is the small one, and budget 1 is the large one.
    let mut nodes = start_library(tls, 0..2)?;
    nodes.divide_among_nodes("budgets enlarge", 1..2)?;
    let workloads = [
        ("budget-small", "budgets take 0 1 "),
        (LARGE[0][0], "budgets take 1 2 "),
        ("budget-small-reserve", "budgets reserve 0 "),
        (LARGE[1][0], "budgets reserve 1 "),
    ];
    let mut measured: [Measured; 4] = Default::default();
    for _ in 0..options.rounds {
        for ((label, prefix), measured) in workloads.into_iter().zip(&mut measured) {
            options.name_profile(label);
            add_round(options, label, measured, || nodes.round_with(prefix, work(options, CLIENTS)))?;
        }
    }
    check_library(&mut nodes, 0..2)?;
    let [small_take, large_take, small_reserve, large_reserve] = &measured;
    let take = rows(LARGE[0], large_take, "take on the small budget", small_take);
    let reserve = rows(LARGE[1], large_reserve, "reserve and settle on the small budget", small_reserve);
    Ok([take, reserve].concat())
}

/// A side (one of the compared systems) that has a separate client process.
struct Remote {
    label: String,
    cluster: Cluster,
    measured: Measured,
}

impl Remote {
    fn start(label: String, side: Side, tls: &Path, budgets: u64) -> Result<Remote> {
        let mut cluster = Cluster::start(side, tls).with_context(|| format!("the side {side:?} does not start"))?;
        cluster.command_client(&format!("create 0 {budgets}"))?;
        Ok(Remote { label, cluster, measured: Measured::default() })
    }

    fn round(&mut self, options: &Options, budgets: u64) -> Result<()> {
        let (prefix, work) = (format!("take 0 {budgets} "), work(options, CLIENTS));
        add_round(options, &self.label, &mut self.measured, || Ok(self.cluster.round_with(&prefix, work)?.0))
    }

    fn check(&mut self, budgets: u64) -> Result<()> {
        let stored = self.cluster.command_client(&format!("used 0 {budgets}"))?;
        check(&self.label, &[stored], &[self.cluster.command_client("acknowledged")?])
    }
}

/// Measures all sides, which take turns in each round. Two of the sides are ours. On the *library* side, the callers
/// run inside the nodes. On the HTTP side, they run in a separate process. A database's callers also run in a separate
/// process, so the databases are compared with the HTTP side.
fn compare(options: &Options, tls: &Path, budgets: u64, names: [Names; 5]) -> Result<Vec<Row>> {
    let [library_names, http_names, database_names @ ..] = names;
    let mut databases = start_databases(tls, budgets, database_names)?;
    let mut http = Remote::start(format!("HTTP ({REPLICATED})"), Side::HttpBudgets, tls, budgets)?;
    let mut nodes = start_library(tls, 0..budgets)?;
    let (label, prefix) = (format!("the library ({REPLICATED})"), format!("budgets take 0 {budgets} "));
    let mut library = Measured::default();
    for _ in 0..options.rounds {
        add_round(options, &label, &mut library, || nodes.round_with(&prefix, work(options, CLIENTS)))?;
        http.round(options, budgets)?;
        for (_, database) in &mut databases {
            database.round(options, budgets)?;
        }
    }
    check_library(&mut nodes, 0..budgets)?;
    http.check(budgets)?;
    let mut all = vec![
        Row::alone(library_names[0], "1/s", &library.per_second, None).with_reference(REPLICATED),
        Row::alone(library_names[1], "us", &library.p99_us, None),
        Row::alone(library_names[2], "us", library.cpu(), None),
    ];
    all.extend(rows(http_names, &http.measured, &label, &library));
    for (names, database) in &mut databases {
        database.check(budgets)?;
        all.extend(rows(*names, &http.measured, &database.label, &database.measured));
    }
    Ok(all)
}

/// Starts the databases that are installed. Returns each with the names of its rows.
fn start_databases(tls: &Path, budgets: u64, [direct, pooled, redis]: [Names; 3]) -> Result<Vec<(Names, Remote)>> {
    let mut databases = Vec::new();
    if has_postgres(data_folder()?.path())? {
        for (names, connections) in [(direct, CLIENTS), (pooled, POOLED_CONNECTIONS)] {
            let label = format!("PostgreSQL, {connections} connections ({SINGLE})");
            databases.push((names, Remote::start(label, Side::Postgres { connections }, tls, budgets)?));
        }
    }
    if has_redis()? {
        let label = format!("Redis, appendfsync always ({SINGLE})");
        databases.push((redis, Remote::start(label, Side::Redis { connections: CLIENTS }, tls, budgets)?));
    }
    Ok(databases)
}

fn start_library(tls: &Path, budgets: Range<u64>) -> Result<AgentNodes> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    nodes.divide_among_nodes("budgets create", budgets)?;
    Ok(nodes)
}

/// Runs one round, and adds the result to `measured`.
pub fn add_round(
    options: &Options,
    label: &str,
    measured: &mut Measured,
    run: impl FnMut() -> Result<Round>,
) -> Result<()> {
    let round = undisturbed(options, run)?;
    println!("  {label}: {}", describe(&round));
    measured.add(&round);
    Ok(())
}

fn check_library(nodes: &mut AgentNodes, budgets: Range<u64>) -> Result<()> {
    let stored = nodes.divide_among_nodes("budgets used", budgets)?;
    check("the library", &stored, &nodes.command_all("budgets acknowledged")?)
}

/// Checks that a side has stored exactly as many used units as it has acknowledged to callers. `stored` and
/// `acknowledged` are the counts that the side's processes have reported.
fn check(label: &str, stored: &[Value], acknowledged: &[Value]) -> Result<()> {
    let sum = |answers: &[Value]| answers.iter().map(|answer| number(answer, "units")).sum::<Result<f64>>();
    let (stored, acknowledged) = (sum(stored)?, sum(acknowledged)?);
    ensure!(stored == acknowledged, "{label} has stored {stored} used units, but has acknowledged {acknowledged}");
    Ok(())
}

pub fn rows(names: Names, ours: &Measured, peer: &str, theirs: &Measured) -> Vec<Row> {
    vec![
        Row::against(names[0], "1/s", &ours.per_second, (peer, &theirs.per_second), None),
        Row::against(names[1], "us", &ours.p99_us, (peer, &theirs.p99_us), None),
        Row::against(names[2], "us", ours.cpu(), (peer, theirs.cpu()), None),
    ]
}
