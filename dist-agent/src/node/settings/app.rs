//! The settings of an *app*: a program with agents in another language, which the node runs in child processes.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use dist_agent_api::duration::duration;
use dist_agent_api::size;
use dist_agent_app::pool::PoolConfig;

/// Queries may use all runners but one, so they need a second one.
const RUNNERS: RangeInclusive<usize> = 2..=64;

const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(24 * 3_600);

/// The memory that the default of `--max-memory` leaves to each runner. Python with pydantic takes about half of it.
const RUNNER_BYTES: u64 = 64 << 20;

/// The lowest default of `--app-max-growth`.
const MIN_DEFAULT_GROWTH_BYTES: u64 = 128 << 20;
/// Python's own heap varies by several MiB, so a lower `--app-max-growth` would replace healthy runners.
const MIN_GROWTH_BYTES: u64 = 16 << 20;

/// The flags for an app.
#[derive(Debug, Clone, Args)]
pub(crate) struct AppArgs {
    /// The shell command that starts your agents in Python, such as "python app.py". The node runs it several times,
    /// as child processes (runners). Give all nodes the same program
    #[arg(long, env = "DIST_AGENT_APP", value_name = "COMMAND")]
    app: Option<String>,
    /// How many runners execute the methods of --app: 2 to 64. One more runs its tasks
    #[arg(long, env = "DIST_AGENT_APP_RUNNERS", value_name = "N", default_value = "3", value_parser = runners)]
    app_runners: usize,
    /// How long a method of --app may run before it fails, and its runner is killed: 100ms to 24h, or `never`
    #[arg(long, env = "DIST_AGENT_APP_TIMEOUT", value_name = "TIME", default_value = "4s", value_parser = timeout)]
    app_timeout: Timeout,
    /// A runner is replaced once its memory has grown by this much since its start: at least 16MiB. By default, the
    /// runners share a third of --max-memory, and each gets at least 128MiB
    #[arg(long, env = "DIST_AGENT_APP_MAX_GROWTH", value_name = "SIZE", value_parser = growth)]
    app_max_growth: Option<u64>,
}

/// A timeout, where `None` means never. clap would take a plain `Option` for an optional flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Timeout(Option<Duration>);

impl AppArgs {
    pub(super) fn is_given(&self) -> bool {
        self.app.is_some()
    }

    /// The settings of the runners, if the node has an app.
    pub(crate) fn pool(&self, max_memory_bytes: u64) -> Option<PoolConfig> {
        // In a container, the default of `--max-memory` leaves a third of its own size unused.
        let share = max_memory_bytes / 3 / (self.app_runners as u64 + 1);
        let max_growth_bytes = self.app_max_growth.unwrap_or(share.max(MIN_DEFAULT_GROWTH_BYTES));
        Some(PoolConfig {
            command: self.app.clone()?,
            runners: self.app_runners,
            timeout: self.app_timeout.0,
            max_growth_bytes,
        })
    }

    /// Returns the node's part of the memory that it shares with its runners. It keeps at least half.
    pub(super) fn memory_for_node(&self, shared_bytes: u64) -> u64 {
        let runners = if self.app.is_some() { self.app_runners as u64 + 1 } else { 0 };
        shared_bytes - (runners * RUNNER_BYTES).min(shared_bytes / 2)
    }
}

fn runners(given: &str) -> Result<usize, &'static str> {
    given.parse::<usize>().ok().filter(|count| RUNNERS.contains(count)).ok_or("give a number from 2 to 64")
}

fn growth(given: &str) -> Result<u64, String> {
    Some(size(given)?).filter(|bytes| *bytes >= MIN_GROWTH_BYTES).ok_or_else(|| "give at least 16MiB".to_owned())
}

fn timeout(given: &str) -> Result<Timeout, String> {
    if given == "never" {
        return Ok(Timeout(None));
    }
    let time = duration(given)?;
    if TIMEOUTS.contains(&time) { Ok(Timeout(Some(time))) } else { Err("give 100ms to 24h, or never".to_owned()) }
}
