//! The budget workload, which is the same for every system that stores budgets. The process reads the control commands
//! below from its standard input. `FROM TO` is a range of budget numbers.
//!
//! ```text
//!   "create FROM TO"                --> {}: creates the budgets
//!   "take FROM TO work KIND ..."    --> "begin", {"operations", ...}: each operation takes 1 unit of a random budget
//!   "used FROM TO"                  --> {"units"}: the used units that the system has stored
//!   "acknowledged"                  --> {"units"}: the used units that the system has acknowledged to this process
//! ```

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value as Json, json};

use super::shard::scattered;
use super::{Client, Counter, input, parse};
use crate::load::{Measured, closed_loops_until};

/// The size of each budget. No benchmark can use this many units, so every refusal is an error.
pub const UNITS: u64 = 1 << 50;
/// The number of requests in flight for the commands `create` and `used`.
const CONCURRENCY: usize = 64;

/// A client of a system that stores budgets.
pub trait Budgets: Clone + Send + Sync + 'static {
    /// Creates a budget of [`UNITS`] units.
    fn create(&self, budget: u64) -> impl Future<Output = Result<()>> + Send;

    /// Takes 1 unit. Returns an error if the system refuses.
    fn take_one(&self, caller: u64, budget: u64) -> impl Future<Output = Result<()>> + Send;

    /// Reads the number of used units.
    fn used(&self, budget: u64) -> impl Future<Output = Result<u64>> + Send;
}

/// The counters that all callers in a process share.
#[derive(Clone)]
pub struct Tally {
    commands: Counter,
    units: Counter,
    next_random: Arc<AtomicU64>,
}

impl Default for Tally {
    fn default() -> Self {
        // Each process starts at a different number. Otherwise all nodes would choose the same budgets and hold names.
        let next_random = Arc::new(AtomicU64::new(u64::from(std::process::id()) << 32));
        Tally { commands: Counter::default(), units: Counter::default(), next_random }
    }
}

impl Tally {
    /// Returns a number that looks random.
    pub fn random(&self) -> u64 {
        scattered(self.next_random.fetch_add(1, Ordering::Relaxed))
    }

    /// Counts one operation that the system has acknowledged. `units` is the number of units that the operation used.
    pub fn acknowledge(&self, units: u64) {
        self.commands.add(1);
        self.units.add(units);
    }

    /// Returns the number of operations that the system has acknowledged so far.
    pub fn operations(&self) -> u64 {
        self.commands.get()
    }

    /// Runs one measurement, and returns the results. `work` holds the words `work KIND ...` of the control command.
    /// `client` must call [`Self::acknowledge`] for each operation.
    ///
    /// The results count all operations that end during the measurement. `closed_loops_until` has its own count, but
    /// leaves out the operations that began during the warm-up, one per caller. On a slow system, each caller completes
    /// only a few operations, so that count would be much too low.
    pub async fn measure<C: Client>(&self, client: &C, work: &[&str]) -> Result<Json> {
        let work = parse(&work.join(" "))?;
        let (first, last) = (Cell::new(0), Cell::new(0));
        let begin = || {
            println!("begin");
            first.set(self.commands.get());
        };
        let end = async {
            tokio::time::sleep(work.measure).await;
            last.set(self.commands.get());
        };
        let measured = closed_loops_until(client, work, begin, end).await?;
        Ok(Measured { operations: last.get() - first.get(), ..measured }.to_json())
    }
}

/// Runs the command loop of a client process.
pub async fn run<B: Budgets>(system: B) -> Result<()> {
    println!("ready");
    let (tally, mut input) = (Tally::default(), input());
    while let Some(line) = input.recv().await {
        let command: Vec<_> = line.split_whitespace().collect();
        let answer = answer(&system, &tally, &command).await.with_context(|| format!("command {line:?} failed"))?;
        println!("{answer}");
    }
    Ok(())
}

/// Runs one control command, and returns its answer.
pub async fn answer<B: Budgets>(system: &B, tally: &Tally, command: &[&str]) -> Result<Json> {
    match *command {
        ["create", from, to] => {
            let created = futures_util::stream::iter(range(from, to)?).map(|budget| system.create(budget));
            created.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
            Ok(json!({}))
        }
        ["take", from, to, ref work @ ..] => {
            let takes = Takes { system: system.clone(), tally: tally.clone(), budgets: range(from, to)? };
            tally.measure(&takes, work).await
        }
        ["used", from, to] => {
            let used = futures_util::stream::iter(range(from, to)?).map(|budget| system.used(budget));
            let used: Vec<u64> = used.buffer_unordered(CONCURRENCY).try_collect().await?;
            let units: u64 = used.iter().sum();
            Ok(json!({ "units": units }))
        }
        ["acknowledged"] => Ok(json!({ "units": tally.units.get() })),
        _ => bail!("unknown command for budgets"),
    }
}

/// Parses the words `FROM TO` of a command.
pub fn range(from: &str, to: &str) -> Result<Range<u64>> {
    Ok(from.parse()?..to.parse()?)
}

/// Takes units of random budgets.
#[derive(Clone)]
struct Takes<B> {
    system: B,
    tally: Tally,
    budgets: Range<u64>,
}

impl<B: Budgets> Client for Takes<B> {
    async fn write(&self, task: u64, _body: &[u8]) -> Result<()> {
        let budget = self.budgets.start + self.tally.random() % (self.budgets.end - self.budgets.start);
        self.system.take_one(task, budget).await?;
        self.tally.acknowledge(1);
        Ok(())
    }
}
