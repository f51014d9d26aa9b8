//! The arguments of `ctl history` and `ctl rewind`.

use std::time::SystemTime;

use clap::{Args, Subcommand};
use dist_agent_api::bodies::CAUSES;
use dist_agent_api::duration::history_duration;
use dist_agent_api::time::read_time;

use super::requests::AgentName;

/// The subcommands of `ctl history`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum HistoryCommand {
    /// Records each change of a module's agents from now on, in all quotas
    Keep {
        /// The module (agent type), or '*' for all modules that have no setting of their own
        module: String,
        /// How long each change is kept, such as 12h or 30d. Older changes are deleted, and `off` deletes all
        #[arg(value_name = "TIME|off", value_parser = |given: &str| history_duration(given).map(|_| given.to_owned()))]
        keep: String,
        /// Shorten the time without asking. Without a terminal, a shorter time and `off` need this flag
        #[arg(long)]
        yes: bool,
    },
    /// Lists how long the history of each module is kept, and the earliest time for a rewind
    List,
    /// Lists the bytes that the history of each quota and module takes, the largest first. Reads all histories
    Usage {
        /// List only the histories of this quota
        quota: Option<String>,
    },
    /// Prints the changes of an agent, the newest first
    Show(ShowArgs),
}

/// The arguments of `ctl history show`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    pub(crate) agent: AgentName,
    /// Print at most this many changes. The default is all changes
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Continue where an earlier call with --limit has stopped. That call prints the cursor
    #[arg(long)]
    pub(crate) cursor: Option<String>,
}

/// The arguments of `ctl rewind`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RewindArgs {
    /// The quota (tenant) that the agents belong to
    pub(crate) quota: String,
    /// The agents' module (their type)
    pub(crate) module: String,
    /// The key of one agent. The default is all agents that have changed since the time
    pub(crate) key: Option<String>,
    /// Undo the changes after this time, such as '10m ago', 2026-12-29T13:01:00Z or '2026-12-29 14:01 +01:00'
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) to: String,
    /// Rewind only agents that have run this command or method since the time. All their changes since then are undone
    #[arg(long, value_name = "NAME")]
    pub(crate) command: Option<String>,
    /// Rewind only agents that have a change with this cause since the time
    #[arg(long, value_parser = CAUSES)]
    pub(crate) cause: Option<String>,
    /// Also rewind agents that have sent or received effects since the time. No effect is recalled or sent again, so
    /// this can create or destroy money. If an agent has sent effects, its fired timers stay fired, and the plan lists them
    #[arg(long)]
    pub(crate) despite_effects: bool,
    #[arg(long, hide = true, num_args = 0, default_missing_value = "", value_parser = no_refire_timers)]
    refire_timers: Option<String>,
    /// Carry out the plan without asking. Scripts and the console of `dev` need this flag; without it, they get the
    /// exit code 2
    #[arg(long)]
    pub(crate) yes: bool,
    /// Print the plan, and change nothing
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
}

fn no_refire_timers(_: &str) -> Result<String, &'static str> {
    Err("delete this flag: fired timers now come back, unless their agent has sent effects")
}

/// Checks a time. It stays text, so that in a rewind, a node's clock decides what `10m ago` means.
pub(super) fn time(given: &str) -> Result<String, String> {
    read_time(given, SystemTime::now()).map(|_| given.to_owned())
}
