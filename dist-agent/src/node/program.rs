//! The main function of the program: parses the command line, runs the command, and returns the exit code.

use std::error::Error;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::CommandFactory as _;
use clap::error::ErrorKind;
use dist_agent_api::own_name;
use dist_agent_app::pool::PoolConfig;
use dist_agent_app::versions::TypeRecord;
use dist_agent_core::state_machine::registry::{RegisterError, Registry};
use metrics_exporter_prometheus::PrometheusHandle;
use raft_fleet::{FleetError, NodeFailure};
use tokio::task::JoinSet;
use tracing::Subscriber;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};

use super::app::App;
use super::cli::{recover_cluster, salvage, wal};
use super::server::{Server, ServerError, ServerParts};
use super::settings::{Command, CommandLine, LogFormat, NodeArgs, TlsCommand};
use super::traces::Traces;
use super::{NodeBuilder, app_test, http_sink, threads};

/// The timeout for stopping a node. It starts only after the program's tasks and workers have stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code for a wrong flag, variable or file, which is the same as clap's. A supervisor should not restart the
/// node after this code.
const EXIT_USAGE: u8 = 2;

/// The default log filter. Third-party libraries log only problems. The library openraft warns about every late
/// heartbeat, and about messages to a stopped replica. These warnings are turned off, because this project's crates log
/// the cases that matter.
const DEFAULT_LOG: &str = "warn,dist_agent=info,raft_kv=info,raft_fleet=info,rafted_value=info,batched_comm=info,\
    openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off";

/// How often the metrics recorder sorts recorded durations into histogram buckets. Each duration takes 8 bytes of
/// memory until it is sorted, and a node records about 10,000 durations per second.
const GATHER_SAMPLES_EVERY: Duration = Duration::from_secs(1);

pub(super) fn main(builder: NodeBuilder) -> ExitCode {
    match CommandLine::read().command {
        Command::Node(args) => node(&args, builder).unwrap_or_else(|error| fail(&error)),
        Command::Dev(options) => dist_agent_dev::run(&options),
        Command::Tls(command) => tls(&command),
        Command::Ctl(args) => with_modules(builder, args.app(), |modules| dist_agent_ctl::run(&args, modules))
            .unwrap_or_else(|error| fail(&error)),
        Command::Wal(args) => wal::run(&args),
        Command::Salvage { dirs, out, app } => {
            let save = |registry: io::Result<Arc<Registry>>| salvage::run(&dirs, &out, registry);
            with_modules(builder, app.as_deref(), |found| {
                save(found.map(|(registry, _)| registry).map_err(io::Error::other))
            })
            .unwrap_or_else(|error| save(Err(io::Error::other(error))))
        }
        Command::RecoverCluster(command) => recover_cluster::run(&command),
        Command::AppTest => app_test::run(
            builder.parts().map(|(registry, codecs, _)| (registry, codecs)).map_err(|error| error.to_string()),
        ),
    }
}

/// Runs a tool that needs the modules of the program and of its app, but no node. Fails if the app cannot start.
fn with_modules(
    builder: NodeBuilder,
    app: Option<&str>,
    tool: impl FnOnce(Result<(Arc<Registry>, Vec<&'static str>), RegisterError>) -> ExitCode,
) -> Result<ExitCode, String> {
    let mut builder = builder.completed();
    // Keep the app's output out of the tool's output, which may be JSON.
    let config = app.map(|command| PoolConfig {
        command: format!("exec >&2; {command}"),
        runners: 1,
        timeout: None,
        max_growth_bytes: u64::MAX,
    });
    let _app = config.map(|config| App::start(config, &mut builder.modules, &mut builder.codecs)).transpose()?;
    Ok(tool(builder.parts().map(|(registry, codecs, _)| (registry, codecs.shown()))))
}

fn node(args: &NodeArgs, builder: NodeBuilder) -> Result<ExitCode, Box<dyn Error>> {
    if let Err(missing) = args.check() {
        CommandLine::command().error(ErrorKind::MissingRequiredArgument, missing).exit();
    }
    let traces = Traces::start(&args.name);
    start_logging(args.log_format, &traces);
    traces.log_status();
    let metrics = dist_agent_monitor::install_recorder()?;
    let runtime = threads::runtime(args.threads)?;
    let mut builder = builder.completed();
    // A broken app ends the node before it joins its cluster, which stops a rollout.
    let pool = args.app.pool(args.max_memory());
    let app = pool.map(|config| App::start(config, &mut builder.modules, &mut builder.codecs)).transpose()?;
    let app_types = match (&app, &args.data_dir) {
        (Some(app), Some(directory)) => Some(TypeRecord::check(app.pool.manifest(), directory)?),
        _ => None,
    };
    app_types.iter().for_each(|record| builder.modules.registry_mut().set_app_types(Arc::new(record.clone())));
    let registered = {
        let _in_runtime = runtime.enter();
        if let Some(app) = &app {
            app.add_tasks(&mut builder.modules)?;
        }
        http_sink::register(&args.sinks, &mut builder.modules, &builder.codecs)
    };
    if let Err(wrong) = registered {
        CommandLine::command().error(ErrorKind::InvalidValue, wrong).exit();
    }
    let (registry, codecs, own) = builder.parts()?;
    let mut gathering = JoinSet::new();
    gathering.spawn_on(gather_samples(metrics.clone()), runtime.handle());
    let pool = app.as_ref().map(|app| app.pool.clone());
    let parts = ServerParts { registry, codecs, own, metrics: Some(metrics), app: pool, app_types };
    let code = runtime.block_on(run(args, parts)).unwrap_or_else(|error| fail(&error));
    // Do not wait for tasks that still run.
    runtime.shutdown_background();
    drop(app);
    traces.stop();
    Ok(code)
}

async fn run(args: &NodeArgs, parts: ServerParts) -> Result<ExitCode, Box<dyn Error>> {
    // Listen for signals before anything is started, so that no signal is lost.
    let mut signals = Signals::listen()?;
    let mut running = tokio::select! {
        started = Server::start(args, parts) => match started {
            Ok(running) => running,
            Err(error) => return Ok(fail_to_start(&error)),
        },
        () = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    let mut ended = tokio::select! {
        ended = running.ended() => Some(ended),
        () = signals.next() => None,
    };
    // Wait for `--stop-delay` only if the node serves requests. A node that is still starting gets no requests, so it
    // can stop immediately.
    if ended.is_none() && !args.stop_delay.is_zero() && running.serves() {
        tracing::info!(delay = ?args.stop_delay, "the node will stop soon; it keeps serving during the stop delay");
        running.announce_stop();
        ended = tokio::select! {
            ended = running.ended() => Some(ended),
            () = signals.next() => None,
            () = tokio::time::sleep(args.stop_delay) => None,
        };
    }
    let mut code = match ended.unwrap_or(Ok(())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail_to_start(&error),
    };
    let stopping = async {
        for error in running.end_own_code().await {
            code = fail(&error);
        }
        tokio::time::timeout(STOP_TIMEOUT, running.stop()).await
    };
    tokio::select! {
        stopped = stopping => {
            if stopped.is_err() {
                return Err(format!("the node did not stop within {STOP_TIMEOUT:?}").into());
            }
        }
        () = signals.next() => return Err("stopped immediately, because of a second signal".into()),
    }
    Ok(code)
}

/// The signals that ask a program to stop.
struct Signals {
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(unix)]
    hang_up: tokio::signal::unix::Signal,
    /// Whether the program has a terminal, which may be closed.
    #[cfg(unix)]
    has_terminal: bool,
}

#[cfg(unix)]
impl Signals {
    fn listen() -> std::io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
            has_terminal: has_terminal(),
        })
    }

    async fn next(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hang_up.recv() => {}
            }
            // A SIGHUP stops the node only if the terminal was closed. In that case, the shell sends a second SIGHUP,
            // which must not abort the graceful shutdown. Clearing `has_terminal` makes the node ignore that second
            // signal.
            if self.has_terminal && !has_terminal() {
                self.has_terminal = false;
                return;
            }
            tracing::info!(
                "SIGHUP ignored: certificates, tokens and sink options are reloaded when they change; other changes \
                 need a restart"
            );
        }
    }
}

#[cfg(unix)]
fn has_terminal() -> bool {
    std::io::stdin().is_terminal() || std::io::stdout().is_terminal() || std::io::stderr().is_terminal()
}

#[cfg(not(unix))]
impl Signals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self {})
    }

    async fn next(&mut self) {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

fn tls(command: &TlsCommand) -> ExitCode {
    let (result, made) = match command {
        TlsCommand::InitCa { dir } => {
            (batched_comm::tls::init_ca(dir), format!("a certificate authority in {}", dir.display()))
        }
        TlsCommand::Issue { dir, name, node, hosts, .. } => {
            let issued = if *node {
                batched_comm::tls::issue(dir, name, hosts)
            } else {
                batched_comm::tls::issue_client(dir, name)
            };
            (issued, format!("{name}.pem and {name}.key in {}", dir.display()))
        }
    };
    match result {
        Ok(_) => {
            eprintln!("made {made}");
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error),
    }
}

fn start_logging(format: LogFormat, traces: &Traces) {
    let (filter, wrong) = filter(std::env::var(EnvFilter::DEFAULT_ENV).ok());
    // At lower levels, the HTTP client logs whole URLs and headers.
    let filter = filter.add_directive("ureq=warn".parse().expect("the directive is valid"));
    let all = tracing_subscriber::registry();
    // Ignore the error: if the user's program has already set a subscriber, that subscriber is used.
    let _ = match traces.layer() {
        // With traces, each layer needs its own filter. That costs more than the single global filter below.
        Some(traces) => all.with(lines(format).with_filter(filter)).with(traces).try_init(),
        None => all.with(filter).with(lines(format)).try_init(),
    };
    if let Some(error) = wrong {
        tracing::warn!(error, "RUST_LOG ignored: it is not a filter such as warn,dist_agent=info");
    }
}

/// Parses the value of `RUST_LOG`. If the value is invalid, returns the default filter and the error. An empty variable
/// counts as not set.
fn filter(given: Option<String>) -> (EnvFilter, Option<String>) {
    match given.filter(|given| !given.trim().is_empty()).map(EnvFilter::try_new) {
        Some(Ok(filter)) => (filter, None),
        Some(Err(error)) => (EnvFilter::new(DEFAULT_LOG), Some(error.to_string())),
        None => (EnvFilter::new(DEFAULT_LOG), None),
    }
}

fn lines<S>(format: LogFormat) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    match format {
        LogFormat::Human => {
            let has_colours = has_colours(std::io::stderr().is_terminal(), std::env::var_os("NO_COLOR"));
            lines.with_ansi(has_colours).boxed()
        }
        LogFormat::Json => lines.json().boxed(),
    }
}

/// Whether to use colours. As <https://no-color.org> defines, an empty `NO_COLOR` counts as not set.
fn has_colours(is_terminal: bool, no_color: Option<OsString>) -> bool {
    is_terminal && no_color.is_none_or(|value| value.is_empty())
}

/// Periodically sorts recorded durations into histogram buckets, until the future is dropped. Otherwise, the durations
/// would fill the memory of a node whose metrics are never read.
async fn gather_samples(metrics: PrometheusHandle) {
    loop {
        tokio::time::sleep(GATHER_SAMPLES_EVERY).await;
        metrics.run_upkeep();
    }
}

fn fail_to_start(error: &ServerError) -> ExitCode {
    let is_usage = match error {
        ServerError::Setting(_) | ServerError::FleetSetting(_) | ServerError::Clients(_) => true,
        ServerError::Fleet(FleetError::Refused(NodeFailure::OlderNodes { .. })) => true,
        ServerError::Certificate(error) => !error.may_be_temporary(),
        _ => false,
    };
    let failure = fail(error);
    if is_usage { ExitCode::from(EXIT_USAGE) } else { failure }
}

fn fail(error: &impl std::fmt::Display) -> ExitCode {
    eprintln!("{}: {error}", own_name());
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_log_filter_is_reported_and_an_empty_one_counts_as_unset() {
        let usual = EnvFilter::new(DEFAULT_LOG).to_string();
        for (given, is_wrong) in [(None, false), (Some(""), false), (Some("dist_agent=loud"), true)] {
            let (found, wrong) = filter(given.map(str::to_owned));
            assert_eq!((found.to_string(), wrong.is_some()), (usual.clone(), is_wrong), "{given:?}");
        }
        assert_eq!(filter(Some("debug".into())).0.to_string(), "debug");
    }

    #[test]
    fn only_a_terminal_without_no_color_gets_colours() {
        for (is_terminal, no_color, expected) in
            [(true, None, true), (true, Some(""), true), (true, Some("1"), false), (false, None, false)]
        {
            assert_eq!(has_colours(is_terminal, no_color.map(OsString::from)), expected, "{no_color:?}");
        }
    }
}
