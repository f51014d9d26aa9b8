//! Runs a cluster of real node processes on this machine, with a console. This crate implements `dist-agent dev` and
//! `cargo xtask cluster`.
//!
//! The console controls a node only through signals, command-line flags and the node's HTTP interface. No node outlives
//! the console. On a normal exit, the console stops each node gracefully. After an error or a panic, it kills the
//! nodes. If the console's own process is killed, a separate guard process kills them.
//!
//! [`run`] is the whole console. To write your own test or benchmark of a local cluster, start it with [`session`],
//! control its processes with [`nodes`], and wait for its replicas with [`placement`].

/// The standard print macros panic if a write fails, for instance because the terminal was closed. These three
/// replacements ignore the failure, so that the console can still stop the nodes gracefully.
macro_rules! println {
    ($($what:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($what)*);
    }};
}
macro_rules! print {
    ($($what:tt)*) => {{
        use std::io::Write as _;
        let _ = write!(std::io::stdout(), $($what)*);
    }};
}
macro_rules! eprintln {
    ($($what:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($what)*);
    }};
}

pub mod session;

mod rehearsal;
mod reload;

pub mod console;

mod ctl;
mod leaving;
mod lines;
pub mod load;
pub mod nodes;

pub mod counting;
pub mod placement;
mod programs;

mod guard;
pub mod ports;
pub mod processes;

pub mod command;
mod ranges;
pub mod record;
pub mod table;
mod tokens;
pub mod view;

pub mod random;
pub mod signals;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use clap::builder::ArgPredicate;
pub use dist_agent_client as client;

use self::session::{AtEndOfInput, Session};

/// The nodes' defaults with `--app`. A running task must not delay a reload.
const APP_DEFAULTS: [(&str, &str); 1] = [("DIST_AGENT_SINK_STOP_TIMEOUT", "500ms")];

/// The command-line arguments of the console.
#[derive(Clone, Debug, Args)]
#[non_exhaustive]
pub struct Options {
    /// Number of nodes, from 1 to 99. They are named n1, n2, …
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=nodes::MAX_NODES))]
    #[arg(default_value_if("app", ArgPredicate::IsPresent, "1"))]
    pub nodes: u64,
    /// The command that runs your agents in Python, such as "python app.py". The console shows the program's output,
    /// and restarts the nodes when you save a .py file. --nodes then defaults to 1
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["memory", "upgrade_from"])]
    app: Option<String>,
    /// Directory for data and logs; existing data is reused [default: a temporary directory, deleted on exit]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// First node's UDP port, for traffic between nodes; 0 picks free ports [default: 7101, or 0 with --script]
    #[arg(long, value_name = "PORT")]
    pub base_port: Option<u16>,
    /// First node's HTTP port; 0 picks free ports [default: 8101, or 0 with --script or --base-port 0]
    #[arg(long, value_name = "PORT")]
    pub http_port: Option<u16>,
    /// Keep all data in memory, so that a killed node loses its data
    #[arg(long)]
    pub memory: bool,
    /// Run the console commands in this file, then exit. Stops with exit code 1 at the first command that fails
    #[arg(long, value_name = "FILE")]
    pub script: Option<PathBuf>,
    /// Rehearse an upgrade from OLD_PROGRAM to this program: upgrade the nodes one by one, roll them back, and upgrade
    /// them again. Meanwhile, clients repeat the `command` and `query` lines in the --script file. The exit code is 0
    /// only if nothing went wrong
    #[arg(long, value_name = "OLD_PROGRAM", conflicts_with = "memory")]
    pub upgrade_from: Option<PathBuf>,
    /// An HTTP sink for all nodes: each effect for the sink NAME is sent to URL as a POST. May be repeated
    #[arg(long, value_name = "NAME=URL")]
    sink: Vec<String>,
    /// How long one call of a sink may take, such as 2m or model=2m. May be repeated [default: 30s for HTTP sinks]
    #[arg(long, value_name = "[NAME=]TIME")]
    sink_patience: Vec<String>,
    /// How many calls of a sink each node makes at the same time. May be repeated [default: 256]
    #[arg(long, value_name = "[NAME=]N")]
    sink_concurrency: Vec<String>,
    /// Sends the effects for the HTTP sink NAME as JSON arrays of up to N items. May be repeated
    #[arg(long, value_name = "NAME=N")]
    sink_batch: Vec<String>,
    /// A PEM file with certificate authorities that HTTPS sinks may use, in addition to the public ones
    #[arg(long, value_name = "FILE")]
    sink_ca: Option<String>,
    /// A TOML file with the options of HTTP sinks, such as headers and signing secrets
    #[arg(long, value_name = "FILE")]
    sink_options: Option<String>,
    /// A TOML file with the HTTP clients and the signers of end users' tokens. The console uses the first client that
    /// has the role `admin`, a plain `token` and no `quotas`
    #[arg(long, value_name = "FILE")]
    tokens: Option<String>,
    /// Origins of the web pages that may call the nodes, such as `http://localhost:5173`, separated by commas
    #[arg(long, value_name = "ORIGINS")]
    allowed_origins: Vec<String>,
    /// Further flags for all nodes, as in `-- --tick-interval 100ms`. `node --help` lists them
    #[arg(last = true, value_name = "NODE_FLAGS")]
    further_flags: Vec<String>,
    /// Whether the console switches histories on. Only `dev` does, so that other tools measure the default settings.
    #[arg(skip)]
    keeps_history: bool,
}

impl Options {
    /// Returns the nodes' settings as environment variables. During an upgrade, some nodes run an older program.
    /// That program would refuse unknown flags, but it ignores unknown variables.
    fn node_variables(&self) -> Vec<(String, String)> {
        let lists = [
            ("DIST_AGENT_APP", self.app.as_slice()),
            ("DIST_AGENT_SINK", &self.sink[..]),
            ("DIST_AGENT_SINK_PATIENCE", &self.sink_patience),
            ("DIST_AGENT_SINK_CONCURRENCY", &self.sink_concurrency),
            ("DIST_AGENT_SINK_BATCH", &self.sink_batch),
            ("DIST_AGENT_SINK_CA", self.sink_ca.as_slice()),
            ("DIST_AGENT_SINK_OPTIONS", self.sink_options.as_slice()),
            ("DIST_AGENT_TOKENS", self.tokens.as_slice()),
            ("DIST_AGENT_ALLOWED_ORIGINS", &self.allowed_origins),
        ];
        let given = lists.into_iter().filter(|(_, values)| !values.is_empty());
        let mut variables: Vec<_> = given.map(|(name, values)| (name.to_owned(), values.join(","))).collect();
        if self.app.is_some() {
            let unset = APP_DEFAULTS.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
            variables.extend(unset.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        variables
    }
}

/// Starts nodes from the current executable, and runs the console until the user quits.
pub fn run(options: &Options) -> ExitCode {
    let session = match Session::of(options, AtEndOfInput::StayIfEmpty) {
        Ok(session) => session,
        Err(error) => return session::usage_error(&error),
    };
    let program = || std::env::current_exe().context("cannot find the path of this program");
    let options = Options { keeps_history: options.upgrade_from.is_none(), ..options.clone() };
    session::exit_code(session::run(&options, &session, program, None))
}
