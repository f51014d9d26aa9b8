//! The arguments of `ctl` for agents and keys.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use dist_agent_api::duration::retention;
use dist_agent_core::error::IdempotencyKey;
use raft_kv::limits::{MAX_KEPT_FOR, MIN_KEPT_FOR};

use super::ranking::Ranking;
use crate::arguments::max_age;

/// The shortest time for `ctl load --keep`. It leaves time to repeat a request after a node has failed.
const MIN_LOAD_KEEP: Duration = Duration::from_secs(180);

/// A request to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AgentArgs {
    /// The quota (tenant) that the agent belongs to. Every new cluster has the quota `default`
    pub(crate) quota: String,
    /// The agent's module (its type), such as `counter`
    pub(crate) module: String,
    /// The agent's key, which identifies it within its quota and module
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
}

/// The address of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct AgentName {
    /// The quota (tenant) that the agent belongs to
    pub(crate) quota: String,
    /// The agent's module (its type), such as `list`
    pub(crate) module: String,
    /// The agent's key
    pub(crate) key: String,
}

/// The arguments of `ctl rows`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct RowArgs {
    #[command(flatten)]
    pub(crate) agent: AgentName,
    /// The name of the collection, as `ctl show` lists it
    pub(crate) collection: String,
    /// Begin with the highest key, which is the newest item of a list
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Print at most this many rows. The default is all rows
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
}

/// Allows a read to return an old answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(crate) struct MaxAgeArgs {
    /// Accept an answer that is up to this old, such as 5s, so that any replica can answer. At most 24h
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = max_age, allow_hyphen_values = true)]
    pub(crate) max_age: Duration,
}

/// The arguments of `ctl listen`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ListenArgs {
    /// The quota (tenant) that the agent belongs to
    pub(crate) quota: String,
    /// The agent's module (its type), such as `topic`
    pub(crate) module: String,
    /// The agent's key
    pub(crate) key: String,
    /// Begin after the message with this id, which `--output json` prints. 0 begins at the oldest message that the
    /// agent has kept. By default, only new messages are printed
    #[arg(long, value_name = "ID")]
    pub(crate) after: Option<String>,
}

/// The arguments of `ctl dead-letters`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct DeadLetterArgs {
    /// The quota (tenant) whose agents have sent the effects
    #[arg(required_unless_present = "restored")]
    pub(crate) quota: Option<String>,
    /// Only the agents of this module. The default is all modules
    #[arg(value_name = "MODULE")]
    pub(crate) agent_module: Option<String>,
    /// Only the agent with this key. Each of its letters is listed
    pub(crate) key: Option<String>,
    /// The same as the argument MODULE
    #[arg(long, conflicts_with = "agent_module")]
    pub(crate) module: Option<String>,
    /// Only the effects that were pending in a restored backup. Without QUOTA, those of all quotas
    #[arg(long, conflicts_with = "id")]
    pub(crate) restored: bool,
    /// Only those of one restore. `ctl restore` prints this number
    #[arg(long, value_name = "NUMBER", requires = "restored", conflicts_with = "id")]
    pub(crate) restore_id: Option<u32>,
    /// Send the letters again. A delivery keeps its idempotency key, unless its sink has rejected it
    #[arg(long, group = "change")]
    pub(crate) send: bool,
    /// Delete the letters. A letter may be a sink's whole backlog
    #[arg(long, group = "change")]
    pub(crate) drop: bool,
    /// Send or drop only one letter, which has this id
    #[arg(long, requires = "key", requires = "change")]
    pub(crate) id: Option<String>,
}

/// The arguments of `ctl effects`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct EffectArgs {
    /// The quota (tenant) whose agents have sent the effects
    pub(crate) quota: String,
    /// Only the agents of this module. The default is all modules
    pub(crate) module: Option<String>,
    /// Only the agent with this key. Each of its waiting effects and dead letters is listed
    pub(crate) key: Option<String>,
    /// Turn the waiting effect with this id into a dead letter, so that the effects behind it are sent
    #[arg(long, value_name = "ID", requires = "key")]
    pub(crate) give_up: Option<String>,
}

/// A query to all agents of one module.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct QueryAllArgs {
    /// The quota (tenant) that the agents belong to. Every new cluster has the quota `default`
    pub(crate) quota: String,
    /// The agents' module (their type), such as `budget`
    pub(crate) module: String,
    #[command(flatten)]
    pub(crate) json: JsonArgs,
    /// Print only the COUNT agents whose answers have the largest numbers in FIELD, such as tokens.used:20. If the
    /// answer is a number, give only the count
    #[arg(long, value_name = "FIELD:COUNT")]
    pub(crate) top: Option<Ranking>,
}

/// JSON that is given as an argument, in a file, or on standard input.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct JsonArgs {
    /// The command or query as JSON, such as '{"add": 1}'. If the JSON is a string of one word, you may omit the
    /// quotes: get stands for '"get"'
    // A shell may have split unquoted JSON into several words. Accept them here, so that `ctl` can explain the mistake
    // in its own error message.
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    pub(crate) words: Vec<String>,
    /// Read the JSON from this file, or from standard input if FILE is "-". If no JSON is given, `command`, `query`
    /// and `query-all` read standard input
    #[arg(long, value_name = "FILE", conflicts_with = "words")]
    pub(crate) file: Option<PathBuf>,
}

/// The value for `ctl put`, given as an argument, in a file, or on standard input.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ValueArgs {
    /// The value to store. Its bytes are stored exactly as given
    #[arg(allow_negative_numbers = true)]
    pub(crate) value: Option<OsString>,
    /// Read the value from this file, or from standard input if FILE is "-". Standard input is also the default if no
    /// value is given
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub(crate) file: Option<PathBuf>,
}

/// Makes a request run once, even if it is sent several times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct OnceArgs {
    /// The idempotency key of the request. To repeat a request whose outcome is unknown, pass the key that `ctl`
    /// printed for that request. By default, a new key is generated
    #[arg(long, value_name = "KEY")]
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    /// How long the cluster remembers that idempotency key, from 1min to 90d. The default is 24h
    #[arg(long, value_name = "TIME", requires = "idempotency_key", value_parser = keep)]
    pub(crate) keep: Option<Duration>,
}

/// The arguments of `ctl load`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct LoadArgs {
    /// The quota (tenant) that the agents belong to
    pub(crate) quota: String,
    /// A file with one command in each line, such as {"module": "counter", "key": "c1", "command": {"add": 1}}
    pub(crate) file: PathBuf,
    /// The file that records how far the load has come. By default, it is the loaded file's name plus ".progress"
    #[arg(long, value_name = "FILE")]
    pub(crate) progress: Option<PathBuf>,
    /// How long the cluster remembers the idempotency keys of the lines, from 3min to 90d. A shorter time saves memory
    /// on the nodes. Continue a killed load at least 90 s before this time ends
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = load_keep)]
    pub(crate) keep: Duration,
    /// If you continue a killed load after the time of --keep, decides about the lines that may or may not have run
    #[arg(long, value_name = "ACTION", ignore_case = true)]
    pub(crate) unsure: Option<Unsure>,
}

/// The treatment of lines that may have run, and whose idempotency keys may have expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Unsure {
    /// Send them again, so that they may run twice
    Repeat,
    /// Report them as failed, so that they may never run
    Skip,
}

fn keep(given: &str) -> Result<Duration, String> {
    let time = retention(given)?;
    let is_allowed = (MIN_KEPT_FOR..=MAX_KEPT_FOR).contains(&time);
    if is_allowed { Ok(time) } else { Err("use a time from 1min to 90d".to_owned()) }
}

fn load_keep(given: &str) -> Result<Duration, String> {
    let time = retention(given)?;
    let is_allowed = (MIN_LOAD_KEEP..=MAX_KEPT_FOR).contains(&time);
    if is_allowed { Ok(time) } else { Err("use a time from 3min to 90d".to_owned()) }
}

/// The subcommands of `ctl keyspace`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// Lists the keyspaces
    List,
    /// Shows one keyspace and its policy
    Get {
        /// The name of the keyspace to show
        keyspace: String,
    },
    /// Creates a keyspace, or changes its policy. The policy decides how the keyspace is divided into shards
    Put {
        /// The name of the keyspace to create or change
        keyspace: String,
        /// The policy as JSON, such as '{"min_shards": 16}'. Omitted fields stay as they are
        #[arg(value_name = "POLICY")]
        policy: Vec<String>,
    },
    /// Deletes a keyspace and all its keys
    Delete {
        /// The name of the keyspace to delete
        keyspace: String,
    },
}
