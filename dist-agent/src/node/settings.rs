//! The program's settings. A flag overrides an environment variable, and both override the settings file. The clap
//! types are the only definition of the settings, and clap prints their doc comments as `--help`.

mod file;
mod secrets;
mod app;
mod http;
mod origins;
mod host_address;
mod seeds;
mod sinks;
mod sink_url;
mod sizes;
mod times;

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use dist_agent_api::duration::duration;
use dist_agent_api::own_name;
use dist_agent_core::config::{AgentsConfig, ConfigError};
use dist_agent_core::id::check_name;
use dist_agent_core::memory_limit::default_max_memory;
use dist_agent_ctl::arguments::{CtlArgs, Output};
use dist_agent_dev::nodes::NODES_VARIABLE;
use raft_fleet::FleetConfig;
use rafted_value::{Forms, ReplicaId};

use self::app::AppArgs;
use self::host_address::host_address;
use self::http::HttpArgs;
use self::sizes::{max_data, max_memory, size};
use self::times::{erase_within, sleep_after, stop_delay, tick_interval};

pub(crate) use self::host_address::HostAddress;
pub(crate) use self::seeds::SeedArgs;
pub(crate) use self::sink_url::SinkUrl;
pub(crate) use self::sinks::SinkArgs;
pub(crate) use self::times::SleepAfter;

/// The commit that this crate was built from. `cargo xtask dist` sets the variable. Other builds do not ask git,
/// because each commit would then rebuild the crate.
pub(crate) const COMMIT: Option<&str> = option_env!("DIST_AGENT_COMMIT");

/// The default of `--sink-stop-timeout` with `--app`. Its tasks are sinks, and often wait for a language model.
const APP_SINK_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A heading in `--help`.
const OTHER_NODES: &str = "Other nodes";

/// The last line of `--help`. Several releases have the same version number, and scripts parse `--version`.
fn build() -> String {
    format!("Built from commit {}, with forms {}.", COMMIT.unwrap_or("unknown"), Forms::NEWEST)
}

/// The whole command line.
#[derive(Debug, Parser)]
#[command(name = "dist-agent", version, after_help = build())]
#[command(about = "Replicated agents for stateful services, without a database")]
pub(crate) struct CommandLine {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl CommandLine {
    /// Parses the command line. Exits the process if the command line is invalid or asks for help.
    pub(crate) fn read() -> Self {
        file::read(std::env::args_os().collect()).unwrap_or_else(|error| secrets::hide_in_error(error).exit())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs a node until it gets a signal to stop
    Node(Box<NodeArgs>),
    /// Starts a development cluster on this machine, and opens a console
    Dev(Box<dist_agent_dev::Options>),
    /// Creates certificates for nodes and clients
    #[command(subcommand)]
    Tls(TlsCommand),
    /// Sends requests to a running cluster and manages it, through the HTTP interface of any node
    Ctl(Box<CtlArgs>),
    /// Inspects the write-ahead log of a stopped node, or verifies all its data
    Wal(WalArgs),
    /// Writes a backup from the data directories of stopped nodes, even if their files are damaged
    ///
    /// It changes nothing in the directories, and prints one line of JSON for each agent or key that it cannot read. It
    /// exits with 0 if the file is complete, with 1 if data may be missing from it, and with 2 if it wrote no file.
    Salvage {
        /// All data directories that are left of the cluster, or copies of them
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// The backup file, which must not exist yet
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// The command that starts your agents in Python, if the nodes had --app
        #[arg(long, env = "DIST_AGENT_APP", value_name = "COMMAND")]
        app: Option<String>,
    },
    /// Recovers the cluster after its cluster group has permanently lost its majority. The cluster group is the Raft
    /// group that lists all nodes and groups. Stop all nodes first
    #[command(subcommand, after_help = CLUSTER_RECOVERY_STEPS.replace("dist-agent", own_name()))]
    RecoverCluster(RecoverClusterCommand),
    /// Runs the agents of a test for the SDK
    #[command(hide = true)]
    AppTest,
}

/// Runs a node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    /// The node's name: 1 to 128 characters from A-Z a-z 0-9 _ . and -. The node's certificate must have this name
    #[arg(long, env = "DIST_AGENT_NAME", value_parser = node_name)]
    pub(crate) name: String,
    /// The node's zone, such as a data centre. The replicas of a group are spread over zones
    #[arg(long, env = "DIST_AGENT_ZONE", default_value = "")]
    pub(crate) zone: String,
    /// The directory for the node's data. Required without --memory
    #[arg(long, env = "DIST_AGENT_DATA_DIR", value_name = "DIR", required_unless_present = "memory")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Keep all data in memory. The cluster loses its data when a majority of its nodes stops
    #[arg(long, env = "DIST_AGENT_MEMORY", conflicts_with = "data_dir", value_parser = BoolishValueParser::new())]
    pub(crate) memory: bool,
    /// Immediately take the place of an unreachable node that has the same name as this node. Use this if the old
    /// node's data is lost. By default, this node waits ten minutes, until the old one is declared dead
    #[arg(long, env = "DIST_AGENT_REPLACE", value_parser = BoolishValueParser::new())]
    pub(crate) replace: bool,
    /// The number of replicas of every Raft group: 3, 5 or 7, to survive the loss of 1, 2 or 3 nodes. Use the same
    /// value on all nodes. While they differ, the highest value counts
    #[arg(long, env = "DIST_AGENT_REPLICAS", value_name = "N", default_value = "3", value_parser = replicas)]
    pub(crate) replicas: u32,
    /// A TOML file with settings. Its keys are the flag names without "--". Flags and environment variables override
    /// the file
    #[arg(long, env = "DIST_AGENT_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The resolution of agents' timers: 10ms to 1h. Use the same value on all nodes
    #[arg(long, env = "DIST_AGENT_TICK_INTERVAL", value_name = "TIME", default_value = "1s", value_parser = tick_interval)]
    pub(crate) tick_interval: Duration,
    /// How long a Raft group must be without commands before it hibernates (stops sending messages): at least 100ms, or
    /// `never`
    #[arg(long, env = "DIST_AGENT_SLEEP_AFTER", value_name = "TIME", default_value = "5s", value_parser = sleep_after)]
    pub(crate) sleep_after: SleepAfter,
    /// How long a rollback stays possible once all nodes have been upgraded, such as 30m or 24h
    #[arg(long, env = "DIST_AGENT_RELEASE_AFTER", value_name = "TIME", default_value = "24h", value_parser = duration)]
    pub(crate) release_after: Duration,
    /// The node may keep its Raft log so that an upgrade can be rolled back. This is the maximum size of that log, such
    /// as 512MiB or 10GiB. The log takes about twice this size on disk
    #[arg(long, env = "DIST_AGENT_MAX_KEPT_LOG", value_name = "SIZE", default_value = "10GiB", value_parser = size)]
    pub(crate) max_kept_log: u64,
    /// The time within which deleted and overwritten data leaves this node's files, such as 24h or 30d: at least 2m.
    /// The node rewrites its changed data three times in this period
    #[arg(long, env = "DIST_AGENT_ERASE_WITHIN", value_name = "TIME", default_value = "7d", value_parser = erase_within)]
    pub(crate) erase_within: Duration,
    /// How often the node slowly reads all its files to find damage, such as 6h or 7d: at least 1s
    #[arg(long, env = "DIST_AGENT_VERIFY_EVERY", value_name = "TIME", default_value = "24h", value_parser = duration)]
    pub(crate) verify_every: Duration,
    /// The memory of the whole node, such as 512MiB or 10GiB: at least 1MiB. To stay within it, the node moves idle
    /// data to its data directory. It needs about 64MiB without any data. The default is three quarters of the cgroup's
    /// limit, otherwise half of the machine's memory, and 2GiB outside Linux. Each runner of --app lowers the default
    /// by 64MiB, down to half. The nodes of `dev` share the default
    #[arg(long, env = "DIST_AGENT_MAX_MEMORY", value_name = "SIZE", value_parser = max_memory)]
    pub(crate) max_memory: Option<u64>,
    /// The maximum size of the data that this node has in memory, such as 512MiB or 10GiB: at least 1MiB. Data that is
    /// only on the disk does not count, and the node moves data there early enough. While a node is at its limit, the
    /// cluster rejects writes. With --memory, a third of the machine's memory is a good value. By default, there is no
    /// limit
    #[arg(long, env = "DIST_AGENT_MAX_DATA", value_name = "SIZE", value_parser = max_data)]
    pub(crate) max_data: Option<u64>,
    /// How long the node keeps serving after it gets the signal to stop. Give a time such as 5s, at most 1h. Meanwhile,
    /// /readyz answers 503
    #[arg(long, env = "DIST_AGENT_STOP_DELAY", value_name = "TIME", default_value = "0s", value_parser = stop_delay)]
    pub(crate) stop_delay: Duration,
    /// How many threads run the node's tasks and its network. Agents' handlers always run on separate threads
    #[arg(long, env = "DIST_AGENT_THREADS", value_name = "THREADS", default_value = "auto", ignore_case = true)]
    pub(crate) threads: Threads,
    /// The format of the log, which is written to standard error
    #[arg(long, env = "DIST_AGENT_LOG_FORMAT", value_name = "FORMAT", default_value = "human", ignore_case = true)]
    pub(crate) log_format: LogFormat,
    /// The address or host name on which this node listens for other nodes (UDP)
    #[arg(long, env = "DIST_AGENT_LISTEN", value_name = "HOST:PORT", default_value = "127.0.0.1:7101",
        value_parser = host_address, help_heading = OTHER_NODES)]
    pub(crate) listen: HostAddress,
    /// The address that other nodes use to reach this node, if it differs from --listen
    #[arg(long, env = "DIST_AGENT_ADVERTISE", value_name = "HOST:PORT",
        value_parser = host_address, help_heading = OTHER_NODES)]
    pub(crate) advertise: Option<HostAddress>,
    #[command(flatten, next_help_heading = OTHER_NODES)]
    pub(crate) others: SeedArgs,
    #[command(flatten, next_help_heading = OTHER_NODES)]
    pub(crate) certificates: CertificateArgs,
    #[command(flatten, next_help_heading = "HTTP")]
    pub(crate) http: HttpArgs,
    #[command(flatten, next_help_heading = "Agents in Python")]
    pub(crate) app: AppArgs,
    #[command(flatten, next_help_heading = "Sinks")]
    pub(crate) sinks: SinkArgs,
}

/// The flags for the certificates of connections between nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct CertificateArgs {
    /// The directory with the certificates for connections between nodes: ca.pem, NAME.pem and NAME.key, as created by
    /// `tls`
    #[arg(long, env = "DIST_AGENT_TLS_DIR", value_name = "DIR", conflicts_with = "dev_tls")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Like --tls-dir, but create missing certificates. For development, with all nodes on one machine. If --http is on
    /// loopback, the node also needs no --tokens
    #[arg(long, env = "DIST_AGENT_DEV_TLS", value_name = "DIR")]
    pub(crate) dev_tls: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Threads {
    /// `one` if the node may use only one or two cores, otherwise `several`
    Auto,
    /// One thread per core, plus a network thread that answers other nodes even if the other threads are blocked
    Several,
    /// A single thread. This uses less CPU, but the node stops answering while code blocks that thread
    One,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text
    Human,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TlsCommand {
    /// Creates a certificate authority: DIR/ca.pem and DIR/ca.key. Nodes do not need ca.key
    InitCa {
        /// The directory in which to create the authority's files
        dir: PathBuf,
    },
    /// Creates a certificate for a node or client: DIR/NAME.pem and DIR/NAME.key
    #[command(group(ArgGroup::new("owner").required(true).args(["node", "client"])))]
    Issue {
        /// The directory of the certificate authority, as created by `tls init-ca`
        dir: PathBuf,
        /// The name of the node or client
        #[arg(long, value_parser = node_name)]
        name: String,
        /// The certificate is for a node, or for a Rust process that uses `Agents::connect`. Its owner has all rights
        #[arg(long)]
        node: bool,
        /// The certificate is for an HTTP client. Its owner has only the role that --tokens gives it
        #[arg(long)]
        client: bool,
        /// An additional host name or IP address to include in a node's certificate. May be repeated
        #[arg(long = "host", value_name = "H", conflicts_with = "client")]
        hosts: Vec<String>,
    },
}

/// Reads the write-ahead log of a stopped node. Nothing is written.
#[derive(Debug, Clone, Args)]
pub(crate) struct WalArgs {
    /// The output format
    #[arg(long, global = true, value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
    #[command(subcommand)]
    pub(crate) command: WalCommand,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum WalCommand {
    /// Prints the segments of the log, and the replicas that have records in it
    Inspect {
        /// The node's data directory
        dir: PathBuf,
        /// Print every record of this replica instead of the overview
        #[arg(long, value_name = "ID", value_parser = replica_id)]
        replica: Option<ReplicaId>,
    },
    /// Checks the log, the snapshots, the tables (rows and idle data), and the file that identifies the node. If a file
    /// is damaged, prints where, and exits with code 1
    Verify {
        /// The node's data directory
        dir: PathBuf,
    },
}

/// The end of `recover-cluster --help`. A test runs the commands in this text. Words in capitals are placeholders for
/// files, directories and nodes.
const CLUSTER_RECOVERY_STEPS: &str = "\
Use this if the cluster can no longer change its nodes or groups. Any data that was only on the lost nodes is lost.

Stop all remaining nodes, and then run:
  dist-agent recover-cluster report DIR > REPORT     on each node, with its data directory
  dist-agent recover-cluster plan REPORT... > PLAN   once, with all reports; read the plan
  dist-agent recover-cluster apply PLAN DIR          on each node
Start them again, and recover the other groups that have lost their majority:
  dist-agent ctl recover --plan > GROUPS             read the plan
  dist-agent ctl recover --apply GROUPS              if the plan lists any groups
  dist-agent ctl remove NODE                         for each lost node";

/// The subcommands of `recover-cluster`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RecoverClusterCommand {
    /// Prints a report on the data of a stopped node. Save the report in a file for `plan`
    Report {
        /// The node's data directory
        dir: PathBuf,
    },
    /// Prints a recovery plan, based on the reports of all remaining nodes. Save the plan in a file for `apply`
    Plan {
        /// The report files, one for each remaining node
        #[arg(required = true, value_name = "REPORT")]
        reports: Vec<PathBuf>,
    },
    /// Applies the plan to the data directory of a stopped node
    Apply {
        /// The file with the output of `plan`
        plan: PathBuf,
        /// The node's data directory
        dir: PathBuf,
    },
    /// Deletes old copies of the cluster group from the directory of a stopped node. `apply` sets these copies aside
    /// instead of deleting them
    Discard {
        /// The node's data directory
        dir: PathBuf,
    },
}

impl NodeArgs {
    /// Checks flags that depend on each other.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.others.check()?;
        self.http.check(self.certificates.dev_tls.is_some())
    }

    /// Describes the settings that are valid, but were probably meant differently.
    pub(crate) fn slips(&self) -> impl Iterator<Item = String> {
        let data_dir = self.data_dir.as_deref().and_then(dist_agent_api::slip).map(|slip| format!("--data-dir {slip}"));
        data_dir.into_iter().chain(times::release_after_slip(self.release_after))
    }

    /// The settings of the agents.
    pub(crate) fn agents(&self) -> Result<AgentsConfig, ConfigError> {
        let mut config = AgentsConfig::default().with_tick_interval(self.tick_interval)?;
        if self.app.is_given() {
            config = config.with_sink_stop_timeout(APP_SINK_STOP_TIMEOUT)?;
        }
        let config = self.sinks.apply_to(config)?.with_awaited_restore(self.others.await_restore);
        match self.max_data {
            Some(bytes) => config.with_max_data_bytes(bytes),
            None => Ok(config),
        }
    }

    /// The memory of the whole node, in bytes. The nodes of `dev` share the default.
    pub(crate) fn max_memory(&self) -> u64 {
        let nodes = std::env::var(NODES_VARIABLE).ok().and_then(|nodes| nodes.parse().ok());
        self.max_memory
            .unwrap_or_else(|| self.app.memory_for_node(default_max_memory() / nodes.map_or(1, NonZeroU64::get)))
    }

    /// Returns the HTTP address that the node publishes. If `--advertise-http` is given, that is the result. Otherwise,
    /// the result is `listening`, the address that the server is bound to. A wildcard host in `listening` is replaced
    /// with the host of `--advertise` or `--listen`.
    pub(crate) fn published_http(&self, listening: SocketAddr) -> String {
        if let Some(advertised) = &self.http.advertise_http {
            return advertised.clone();
        }
        if !listening.ip().is_unspecified() {
            return listening.to_string();
        }
        self.advertise.as_ref().unwrap_or(&self.listen).with_port(listening.port())
    }

    /// Whether the node is a cluster of one, so that no other node needs its certificates.
    pub(crate) fn is_alone(&self) -> bool {
        self.others.is_empty()
    }
}

fn replicas(given: &str) -> Result<u32, &'static str> {
    let allowed = given.parse().ok().filter(|&count| FleetConfig::builder().min_replicas(count).build().is_ok());
    allowed.ok_or("give 3, 5 or 7; a cluster with fewer nodes has one replica on each node")
}

fn replica_id(given: &str) -> Result<ReplicaId, String> {
    let id = u64::from_str_radix(given, 16).ok().and_then(ReplicaId::new);
    id.ok_or_else(|| "a replica id must be a hexadecimal number above 0, as printed by `wal inspect`".to_owned())
}

fn node_name(given: &str) -> Result<String, String> {
    check_name("node name", given).map(|()| given.to_owned()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
