//! The command line of `ctl`. clap prints the doc comments as `--help`.

mod export;
mod restore;
mod backups;
mod history;
mod indexes;
mod quota;
mod requests;
mod ranking;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use dist_agent_api::Location;
use dist_agent_api::duration::duration;
use dist_agent_api::headers::HIGHEST_MAX_AGE;
use dist_agent_core::blob::LIFETIMES;

pub(crate) use self::backups::{AddArgs, BackupsCommand, Keep, RepositoryArgs};
pub(crate) use self::export::ExportArgs;
pub(crate) use self::history::{HistoryCommand, RewindArgs, ShowArgs};
pub(crate) use self::indexes::{FindArgs, IndexCommand};
pub(crate) use self::quota::{Limit, QuotaCommand, RateLimit};
pub(crate) use self::ranking::Ranking;
pub(crate) use self::requests::{
    AgentArgs, AgentName, DeadLetterArgs, EffectArgs, JsonArgs, KeyspaceCommand, ListenArgs, LoadArgs, MaxAgeArgs,
    OnceArgs, QueryAllArgs, RowArgs, Unsure, ValueArgs,
};
pub(crate) use self::restore::RestoreArgs;

/// The default addresses for `ctl`: those of the three nodes that `dev` starts. All three are listed, so that `ctl`
/// still works when one node has been killed.
pub(crate) const CTL_HTTP: &str = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103";

/// The arguments of `ctl`.
#[derive(Debug, Clone, Args)]
pub struct CtlArgs {
    /// The HTTP address of a node. Several addresses, separated by commas, are tried in order
    #[arg(
        long = "http",
        env = "DIST_AGENT_CTL_HTTP",
        value_name = "URL",
        value_delimiter = ',',
        default_value = CTL_HTTP,
        global = true
    )]
    pub(crate) http: Vec<Location>,
    /// How long to retry while the nodes cannot serve a request, such as 500ms, 30s or 2m. This applies to requests
    /// that access an agent or a key, and to each request of a restore, rewind or purge
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration, global = true)]
    pub(crate) timeout: Duration,
    /// The output format
    #[arg(long, default_value = "table", global = true)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) credentials: CredentialArgs,
    #[command(subcommand)]
    pub(crate) command: CtlCommand,
}

impl CtlArgs {
    /// Returns the value of `--app`, if the command needs the app's modules in the registry.
    pub fn app(&self) -> Option<&str> {
        match &self.command {
            CtlCommand::Restore(args) if args.check => args.app.as_deref(),
            CtlCommand::Export(args) => args.app.as_deref(),
            _ => None,
        }
    }
}

/// The format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable tables
    Table,
    /// The JSON that the node returns
    Json,
}

/// The language of generated types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Language {
    Typescript,
    Python,
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum CtlCommand {
    /// Shows whether the cluster serves requests, how many nodes may fail, and whether it is safe to stop a node now.
    /// Also lists problems, and how to fix them
    #[command(alias = "stat")]
    Status,
    /// Lists the busiest modules (agent types) of the last minute, and the busiest keys of the last few seconds
    Top,
    /// Waits, without a timeout, until it is safe to restart, replace or remove any one node
    WaitSafe,
    /// Lists the nodes with their data, room and load, and the replicas that are moving
    Nodes,
    /// Pauses or resumes the balancing of replicas and leaders
    #[command(subcommand)]
    Balancing(BalancingCommand),
    /// Lists the Raft groups and their leaders
    Groups,
    /// Sends a command to an agent, and prints the reply. The command runs once, even if it is retried. If the agent
    /// refuses it, prints `refused:` and the error's JSON, and exits with 1
    Command {
        #[command(flatten)]
        agent: AgentArgs,
        #[command(flatten)]
        once: OnceArgs,
    },
    /// Sends the commands in a file of JSON lines. If the load is interrupted, run it again: each line runs once
    Load(LoadArgs),
    /// Sends a query to an agent, and prints the answer
    Query {
        #[command(flatten)]
        agent: AgentArgs,
        #[command(flatten)]
        age: MaxAgeArgs,
    },
    /// Sends a query to all agents of one module in a quota, and prints one line for each agent. The agents are read in
    /// pages, each at a different moment
    QueryAll(QueryAllArgs),
    /// Finds agents by an index or by their fields, and prints or groups them. The rows are read in pages, each at a
    /// different moment
    Find(Box<FindArgs>),
    /// Lists the indexes, and shows how far they are built
    Indexes {
        #[command(subcommand)]
        command: Option<IndexCommand>,
    },
    /// Prints an agent's answer to a query, and prints it again after each change. Runs until you interrupt it
    Watch(AgentArgs),
    /// Prints each message that an agent sends to its listeners. Continues after a lost connection, and runs until you
    /// interrupt it
    Listen(ListenArgs),
    /// Shows an agent's state, and lists its collections
    Show(AgentName),
    /// Prints one line for each row of an agent's collection. The rows are read in pages, each at a different moment
    Rows(RowArgs),
    /// Lists the methods of agents, each with its description and a request to fill in
    Methods {
        /// The module (agent type) whose methods to list. The default is all modules
        module: Option<String>,
    },
    /// Prints a source file with a typed class for each module, for the TypeScript or the Python client
    Types {
        /// The language of the file
        language: Language,
        /// The modules (agent types) to include. The default is all modules that describe their methods
        #[arg(value_name = "MODULE")]
        modules: Vec<String>,
    },
    /// Lists dead letters (effects that have failed permanently), sends them again, or drops them
    DeadLetters(DeadLetterArgs),
    /// Lists the effects that wait to be carried out, or gives one up
    Effects(EffectArgs),
    /// Ends an agent: deletes its state, rows, timers and messages, once its pending effects are carried out
    End {
        /// The quota (tenant) that the agent belongs to
        quota: String,
        /// The agent's module (its type)
        module: String,
        /// The agent's key
        key: String,
        /// Drop pending effects and dead letters, which prevent the deletion otherwise
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        once: OnceArgs,
    },
    /// Shows the commands, queries, timers and tasks that have failed in the last hour, by cause, with tracebacks
    Failures {
        /// Show only the failures of this agent
        #[arg(num_args = 3, value_names = ["QUOTA", "MODULE", "KEY"], action = clap::ArgAction::Set)]
        agent: Vec<String>,
    },
    /// Records the changes of agents, and shows them
    #[command(subcommand)]
    History(HistoryCommand),
    /// Returns agents to an earlier time of their history. Prints a plan first, and acts only if you confirm it
    Rewind(RewindArgs),
    /// Erases an agent with its rows, history, messages and remembered replies. This cannot be undone
    Erase {
        #[command(flatten)]
        agent: AgentName,
        /// Drop pending effects and dead letters. By default, the command waits for pending effects until --timeout,
        /// and fails while dead letters remain
        #[arg(long)]
        force: bool,
    },
    /// Deletes an agent's history, kept messages and remembered replies. The agent stays. This cannot be undone
    Forget {
        #[command(flatten)]
        agent: AgentName,
    },
    /// Removes deleted data from the files of all nodes now, and waits without a timeout. Fails if a node is down
    Purge,
    /// Converts stored data to the newest version of its module, while the cluster serves. Succeeds only if the
    /// attributes for older versions may be deleted. Afterwards, you cannot go back to an older program
    Convert {
        /// The module. By default, all modules with older versions
        module: Option<String>,
        /// Only count the old data
        #[arg(long)]
        check: bool,
        /// Do not wait until old remembered replies and histories have expired. A program without the attributes
        /// cannot read them
        #[arg(long, conflicts_with = "check")]
        force: bool,
    },
    /// Prints the value of a key, as raw bytes
    Get {
        /// The name of the keyspace
        keyspace: String,
        /// The key to read
        key: String,
        #[command(flatten)]
        age: MaxAgeArgs,
    },
    /// Stores a value under a key
    Put {
        /// The name of the keyspace. Create it first with `ctl keyspace put`
        keyspace: String,
        /// The key to write
        key: String,
        #[command(flatten)]
        value: ValueArgs,
        /// Delete the key after this time, such as 30s, 15m or 720h. From 1s to 10 years are allowed. By default, the
        /// key does not expire
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires: Option<Duration>,
        #[command(flatten)]
        once: OnceArgs,
    },
    /// Prints the keys that begin with a prefix, and then each write and removal. Runs until you interrupt it, or until
    /// no node has answered for a minute
    WatchKeys {
        /// The name of the keyspace
        keyspace: String,
        /// The beginning of the keys. By default, all keys are watched
        prefix: Option<String>,
    },
    /// Deletes a key and its value
    Delete {
        /// The name of the keyspace
        keyspace: String,
        /// The key to delete
        key: String,
        #[command(flatten)]
        once: OnceArgs,
    },
    /// Lists, creates, changes and deletes keyspaces
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    /// Lists each node's live workers (tasks that are not replicated), with one row per worker group or registry (a set
    /// of named workers)
    Workers,
    /// Lists the shards of one keyspace, or of all keyspaces
    Shards {
        /// The keyspace whose shards to list. The default is all keyspaces
        keyspace: Option<String>,
    },
    /// Lists the agents of one quota, or of all quotas
    Agents {
        /// The quota whose agents to list. The default is all quotas
        quota: Option<String>,
        /// List only the agents of this module
        #[arg(long)]
        module: Option<String>,
        /// Delete these agents instead. This is only allowed for a module that no node has any more
        #[arg(long, requires = "module")]
        end: bool,
        /// With --end, drop pending effects and dead letters, which prevent the deletion otherwise
        #[arg(long, requires = "end")]
        force: bool,
    },
    /// Lists, creates, changes and deletes quotas. A quota is a tenant with a limit on its number of agents
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Moves everything off a node, which then leaves the cluster
    Drain {
        /// The name of the node to drain
        node: String,
        /// Cancel the drain, so that the node gets replicas again. This works only while the node is still in the
        /// cluster
        #[arg(long)]
        cancel: bool,
        /// Drain the node even if its data may be needed to recover groups that have lost their majority
        #[arg(long, conflicts_with = "cancel")]
        force: bool,
    },
    /// Removes a stopped or lost node from the cluster
    Remove {
        /// The name of the node to remove
        node: String,
        /// Remove the node even if its data may be needed to recover groups that have lost their majority
        #[arg(long)]
        force: bool,
    },
    /// Shows whether an upgrade can be rolled back. Can also put the upgrade on hold, or finalize it (`release`)
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Recovers groups that have permanently lost their majority. Any data that was only on the lost nodes is lost
    #[group(required = true, multiple = false)]
    Recover {
        /// Print a recovery plan, and change nothing. Save the plan in a file for --apply
        #[arg(long)]
        plan: bool,
        /// Carry out the plan in this file, as printed by --plan
        #[arg(long, value_name = "PLAN")]
        apply: Option<PathBuf>,
    },
    /// Keeps a repository of backups in a folder or an S3 bucket, with a point every few minutes
    #[command(subcommand)]
    Backups(BackupsCommand),
    /// Writes all quotas, agents, keyspaces and keys to a file, as they are at one moment
    Backup {
        /// The backup file to write, or `-` for standard output
        file: PathBuf,
        /// Leave out these keyspaces
        #[arg(long, value_name = "KEYSPACE", value_delimiter = ',')]
        without: Vec<String>,
    },
    /// Restores a backup. If the restore is interrupted, run it again
    Restore(RestoreArgs),
    /// Writes the agents of one moment as JSON Lines, for tools such as DuckDB and pandas
    Export(ExportArgs),
    /// Prints the cluster's events as they happen, until you interrupt it
    Events,
}

/// The subcommands of `ctl balancing`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub(crate) enum BalancingCommand {
    /// Begins no further moves, also after a restart. Drains and the repair of lost replicas continue
    Pause,
    /// Ends the pause
    Resume,
}

/// The subcommands of `ctl upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Shows which nodes can be rolled back to the previous program, and for how long. Also lists the modules whose
    /// versions differ between the nodes
    Status,
    /// Puts the upgrade on hold, so that it can still be rolled back. During the hold, the nodes write only data that
    /// the previous program can read. They reject requests that use a new module, a new kind of command, or a new field
    /// of a command
    Hold {
        /// End the hold
        #[arg(long)]
        end: bool,
    },
    /// Makes an upgrade of dist-agent itself final now: the nodes start to write the new data formats, and can no
    /// longer be rolled back. If only your own modules were upgraded, this command changes nothing, and does not end a
    /// hold
    Release,
}

/// The credentials of `ctl`, and the certificate authority that it trusts.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct CredentialArgs {
    /// A file with the client's token. Without this flag, the token is taken from the variable DIST_AGENT_CTL_TOKEN
    #[arg(long, env = "DIST_AGENT_CTL_TOKEN_FILE", value_name = "FILE", global = true)]
    pub(crate) token_file: Option<PathBuf>,
    /// The certificate of the authority that issued the nodes' HTTPS certificates, such as ca.pem from `tls init-ca`,
    /// or a node's self-signed certificate
    #[arg(long, env = "DIST_AGENT_CTL_CA", value_name = "FILE", global = true)]
    pub(crate) ca: Option<PathBuf>,
    /// A client certificate to authenticate with: NAME.pem from `tls issue --client`, with NAME.key beside it
    #[arg(long, env = "DIST_AGENT_CTL_CERTIFICATE", value_name = "FILE", global = true)]
    pub(crate) certificate: Option<PathBuf>,
}

/// Reads the time after which a key expires.
fn lifetime(given: &str) -> Result<Duration, String> {
    let lifetime = Some(duration(given)?).filter(|lifetime| LIFETIMES.contains(lifetime));
    lifetime.ok_or_else(|| format!("{given:?} is not allowed: give a time from 1s to 3650d (10 years)"))
}

/// Reads how old the answer to a read may be.
fn max_age(given: &str) -> Result<Duration, String> {
    let max_age = if given == "0" { Duration::ZERO } else { duration(given)? };
    if max_age > HIGHEST_MAX_AGE { Err(format!("{given:?} is too long: at most 24h is allowed")) } else { Ok(max_age) }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    fn parse(line: &str) -> Result<CtlArgs, clap::Error> {
        CtlArgs::from_arg_matches(
            &CtlArgs::augment_args(clap::Command::new("ctl")).try_get_matches_from(line.split(' '))?,
        )
    }

    #[test]
    fn ctl_takes_its_flags_on_either_side_of_the_command() {
        for line in ["ctl --http http://h:1 --output json nodes", "ctl nodes --http http://h:1 --output json"] {
            let args = parse(line).unwrap();
            assert_eq!(args.command, CtlCommand::Nodes);
            assert_eq!((args.http, args.output), (vec![Location::new("http://h:1")], Output::Json));
        }
    }

    #[test]
    fn json_may_begin_like_a_flag_and_have_several_words() {
        let command = |line: &str| parse(&format!("ctl {line}")).map(|args| (args.command, args.output)).unwrap();
        let (CtlCommand::Query { agent, .. }, output) = command("query q m k -1 --output json") else { panic!() };
        assert_eq!((agent.json.words, output), (vec!["-1".to_owned()], Output::Json));
        let (CtlCommand::Command { agent, once }, _) = command("command --idempotency-key a:1 q m k {add: 1}") else {
            panic!()
        };
        assert_eq!((agent.json.words.len(), once.idempotency_key.unwrap().serial()), (2, 1));
        let (CtlCommand::Put { value, .. }, _) = command("put demo k -7.5") else { panic!() };
        assert_eq!(value.value, Some("-7.5".into()));
        for wrong in ["put demo k v w", "put demo k v --file f", "query q m", "delete demo k --idempotency-key ä"] {
            assert_eq!(parse(&format!("ctl {wrong}")).unwrap_err().exit_code(), 2, "{wrong}");
        }
    }
}
