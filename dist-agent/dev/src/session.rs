//! Starts a cluster, runs a session on it, and stops it. A *session* is an interactive console, a script, or the
//! rehearsal of an upgrade.

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    Options,
    client::{
        Client, Request,
        api::{bodies::KeepHistory, routes},
    },
    command::{self, Command, NodeSelection},
    console::{Console, Judge, Reported},
    nodes::{NODES_VARIABLE, Nodes, Setup},
    ports, programs,
    rehearsal::{self, Plan, lines},
    reload::Reloader,
    signals, tokens,
};

/// The default ports of the first node.
const BASE_PORT: u16 = 7101;
const HTTP_PORT: u16 = 8101;

/// How long `dev` keeps the changes of agents.
const HISTORY_KEPT_FOR: &str = "1d";

/// The timeout of each request that switches histories on.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code that a shell returns after SIGINT.
const EXIT_INTERRUPTED: u8 = 130;

/// The exit code for a usage error. Such errors are reported before any node is started.
const EXIT_USAGE: u8 = 2;

/// The work to do on the running cluster.
pub enum Session<'a> {
    /// Runs the commands from standard input.
    Lines(AtEndOfInput),
    /// Runs these commands. Each has its line number and its text.
    Script(Vec<(usize, String, Command)>),
    /// Rehearses an upgrade from another program.
    Rehearsal(Plan),
    /// Runs the caller's function.
    Other(&'a dyn Fn(&mut Console<'_>) -> Result<()>),
}

/// Whether the nodes stop when the console's input ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtEndOfInput {
    /// Stop the nodes.
    Stop,
    /// If the input is an empty file or `/dev/null`, keep the nodes running until a signal arrives. Such input is usual
    /// in a container or under a supervisor. With any other input, stop the nodes.
    StayIfEmpty,
}

impl Session<'_> {
    /// Returns the session that the options select. Also validates the options and the script, so that errors are
    /// reported before anything is built or started.
    pub fn of(options: &Options, at_end: AtEndOfInput) -> Result<Self> {
        if let Some(old) = &options.upgrade_from {
            ensure!(
                options.nodes >= rehearsal::MIN_NODES,
                "an upgrade under load needs --nodes {} or more: with {}, stopping one node leaves no majority",
                rehearsal::MIN_NODES,
                options.nodes
            );
            let lines = options.script.as_deref().map(lines::read).transpose()?.unwrap_or_default();
            return Ok(Session::Rehearsal(Plan { old: programs::node_program(old)?, lines }));
        }
        let Some(path) = &options.script else { return Ok(Session::Lines(at_end)) };
        let text = fs::read_to_string(path);
        let text = text.with_context(|| format!("cannot read the script {}", path.display()))?;
        command::script(&text, path).map(Session::Script)
    }
}

/// Reports an error in the command line.
pub fn usage_error(error: &anyhow::Error) -> ExitCode {
    eprintln!("error: {error:#}");
    ExitCode::from(EXIT_USAGE)
}

/// Prints the error, if there is one, and returns the exit code for the result.
pub fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) if signals::interrupted() => ExitCode::from(EXIT_INTERRUPTED),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Starts nodes from the executable that `program` returns, runs the session, and stops the nodes.
pub fn run(
    options: &Options,
    session: &Session<'_>,
    program: impl FnOnce() -> Result<PathBuf>,
    judge: Option<Judge>,
) -> Result<()> {
    signals::install().context("cannot install the signal handlers")?;
    let automatic = !matches!(session, Session::Lines(_));
    let port = |given: Option<u16>, default: u16| match given {
        None if automatic => None,
        None => Some(default),
        Some(0) => None,
        Some(port) => Some(port),
    };
    // Check the ports first, because `program` may build the executable, which is slow.
    let base_port = port(options.base_port, BASE_PORT);
    let http_port = match options.base_port {
        Some(0) if options.http_port.is_none() => None,
        _ => port(options.http_port, HTTP_PORT),
    };
    ports::addresses(options.nodes as usize, base_port, http_port)?;
    let program = program()?;
    signals::check()?;

    let temporary;
    let directory = match &options.data_dir {
        Some(directory) => std::path::absolute(directory)?,
        None => {
            temporary = tempfile::Builder::new().prefix("dist-agent-dev-").tempdir()?;
            temporary.path().to_owned()
        }
    };
    fs::create_dir_all(&directory)
        .with_context(|| format!("cannot create the data directory {}", directory.display()))?;
    let addresses = ports::addresses(options.nodes as usize, base_port, http_port)?;
    let mut variables = options.node_variables();
    variables.push((NODES_VARIABLE.to_owned(), options.nodes.to_string()));
    let setup = Setup {
        program: if let Session::Rehearsal(plan) = session { plan.old.clone() } else { program.clone() },
        directory: directory.clone(),
        memory: options.memory,
        flags: options.further_flags.clone(),
        environment: Some(Arc::new(move |_| variables.clone())),
    };
    let nodes = Nodes::new(setup, &addresses, addresses.len());
    let token = options.tokens.as_deref().and_then(tokens::admin_token);
    let client = Client::new(nodes.http()).cancel_when(signals::interrupted).with_token(token);
    let mut console = Console::new(nodes, &client, judge);
    let result = run_console(&mut console, &client, &directory, session, &program, options);
    let killed = stop(&mut console, &result);
    result.and(killed)
}

fn run_console(
    console: &mut Console<'_>,
    client: &Client,
    directory: &Path,
    session: &Session<'_>,
    program: &Path,
    options: &Options,
) -> Result<()> {
    let on_ready = |nodes: &Nodes, start: Instant| greet(nodes, start, client, directory, options);
    let mut reloader = match (&options.app, session) {
        (Some(app), Session::Lines(_)) => Some(Reloader::start(app, directory, console.nodes(), client, &on_ready)?),
        _ => {
            let start = Instant::now();
            console.nodes().start(&NodeSelection::All, client)?;
            on_ready(console.nodes(), start);
            None
        }
    };
    match session {
        Session::Lines(at_end) => {
            println!("`help` lists the commands, `quit` stops all nodes");
            console.run_lines(*at_end == AtEndOfInput::StayIfEmpty, &mut |nodes: &mut Nodes| {
                if let Some(reloader) = &mut reloader {
                    reloader.poll(nodes);
                }
            })
        }
        Session::Script(commands) => console.run_script(commands),
        Session::Rehearsal(plan) => rehearsal::run(console, plan, program),
        Session::Other(work) => work(console),
    }
}

/// Switches histories on, and prints the addresses of the nodes, which were started at `start` and are now ready.
fn greet(nodes: &Nodes, start: Instant, client: &Client, directory: &Path, options: &Options) {
    let file_without_admin = options.tokens.as_ref().filter(|_| client.token().is_none());
    let history = (options.keeps_history && file_without_admin.is_none()).then(|| keep_history(client));
    let http = nodes.http();
    println!("{} nodes ready after {:.1} s", http.len(), start.elapsed().as_secs_f64());
    for (name, address) in &http {
        println!("  {name}  http://{address}/");
    }
    println!("data and logs: {}", directory.display());
    if let Some(file) = file_without_admin {
        println!(
            "the console found no token for itself in {file}, so the nodes will refuse its requests: add a [[client]] \
             with role = \"admin\", a plain `token` and no `quotas`, save the file as UTF-8, and start again"
        );
    }
    match history {
        Some(Ok(true)) => println!("changes of agents are kept for {HISTORY_KEPT_FOR}: see `history` and `rewind`"),
        Some(Err(error)) => println!("to record changes, run `history keep * {HISTORY_KEPT_FOR}` later ({error})"),
        Some(Ok(false)) | None => {}
    }
}

/// Switches the history of all modules on. Returns `false` if the cluster already has a setting.
fn keep_history(client: &Client) -> Result<bool> {
    let send = |request: Request<'_>| client.send(&request.idempotent().within(HISTORY_TIMEOUT), || false);
    let list = routes::HISTORY_SETTINGS.at(&[]);
    let is_unset = list.answer(&send(Request::of(&list))?.body)?.modules.is_empty();
    if is_unset {
        send(Request::of(&routes::KEEP_HISTORY.at(&["*"]).json(&KeepHistory { keep: HISTORY_KEPT_FOR.to_owned() })))?;
    }
    Ok(is_unset)
}

/// Stops the nodes. If the session failed, first prints the last lines of their logs. The logs may be in a temporary
/// directory, which is about to be deleted.
fn stop(console: &mut Console<'_>, result: &Result<()>) -> Result<()> {
    // Do not print the logs for a `Reported` error, which needs no further explanation. Such an error comes from a
    // failed console command or from a rehearsal. In both cases, the problem has already been printed.
    let needs_logs = result.as_ref().is_err_and(|error| !error.is::<Reported>());
    if needs_logs && !signals::interrupted() {
        eprintln!("{}", console.nodes().log_tails());
    }
    let signals_before = signals::received();
    let killed = console.nodes().stop_all();
    if killed.is_empty() || signals::received() > signals_before {
        return Ok(());
    }
    bail!("these nodes did not stop in time and had to be killed: {}", killed.join(", "))
}
