//! `cargo xtask cluster`: builds the node, starts a cluster of node processes on loopback, and opens the console of
//! `dist-agent dev`.
//!
//! This module also has the tests that run against such a cluster: the cache experiment (`--demo`), linearizability
//! checks, fault injection (`cargo xtask chaos`), and rolling upgrades (`cargo xtask upgrade`). The *cache experiment*
//! writes keys, kills nodes, and reads the keys back.

mod chaos;
mod demo;
mod history;

#[cfg(test)]
mod defective;
mod machines;
mod network;

mod namespaces;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use dist_agent_dev::{
    client, command, console, counting, load, nodes, placement, ports, random, record, session, signals, table,
};

use self::{
    client::Client,
    console::Console,
    machines::Machines,
    network::Network,
    nodes::{Environment, MAX_NODES, Nodes, Setup},
    session::{AtEndOfInput, Session, exit_code},
};
use crate::workspace;

/// The exit code if the cache experiment finds that an acknowledged write was lost, or that a read was stale.
pub const EXIT_LOSS: u8 = 3;

// This struct has the same name, `Options`, as the struct that it includes with `flatten`. Without `skip`, clap would
// create two argument groups with that name.
#[derive(Args)]
#[group(skip)]
pub struct Options {
    #[command(flatten)]
    dev: dist_agent_dev::Options,
    /// Run the cache experiment instead of the console: write keys, kill nodes, and read the keys back. The exit code
    /// is 0 only if no write was lost and no read was stale
    #[arg(long, conflicts_with_all = ["script", "upgrade_from"])]
    demo: bool,
    /// The number of keys that --demo writes
    #[arg(long, value_name = "N", requires = "demo", default_value_t = demo::KEYS, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Test that --demo notices lost writes: record a write as acknowledged without sending it. The experiment must
    /// detect this loss, and exit with code 3
    #[arg(long, requires = "demo")]
    plant_loss: bool,
    /// Build the node in release mode. The build takes longer, but the nodes run at full speed
    #[arg(long)]
    release: bool,
    /// Build the node in debug mode, which is the default
    #[arg(long, hide = true, conflicts_with = "release")]
    debug: bool,
    /// Start the nodes from this executable instead of building one
    #[arg(long, value_name = "FILE", conflicts_with_all = ["debug", "release"])]
    program: Option<PathBuf>,
}

/// The options of `cargo xtask chaos`.
#[derive(Args)]
pub struct ChaosOptions {
    /// How long to inject faults, in minutes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=24 * 60))]
    minutes: u64,
    /// How long to inject faults, in seconds; use it instead of --minutes for a short run
    #[arg(long, value_name = "S", conflicts_with = "minutes", value_parser = clap::value_parser!(u64).range(1..=24 * 60 * 60))]
    seconds: Option<u64>,
    /// The seed for choosing the faults; pass the seed of an earlier run to repeat it [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// The number of nodes at the start
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(chaos::MIN_NODES..=MAX_NODES))]
    nodes: u64,
    /// The number of shards in the test's keyspace; each shard is a Raft group
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=4_096))]
    shards: u64,
    /// The nodes' --max-memory. With 1MiB, agents and keys leave memory after each command. The nodes get several sizes
    /// in turn, so `1MiB,1GiB` mixes both kinds of nodes [default: the nodes' own]
    #[arg(long, value_name = "SIZE,…", value_delimiter = ',')]
    max_memory: Vec<String>,
    /// Build the node in debug mode instead of release mode
    #[arg(long)]
    debug: bool,
    /// Start the nodes from this executable instead of building one
    #[arg(long, value_name = "FILE", conflicts_with = "debug")]
    program: Option<PathBuf>,
    /// Start the cluster with this executable of an earlier release. During the first fifth of the test, nodes are also
    /// upgraded and rolled back
    #[arg(long, value_name = "OLD_PROGRAM")]
    upgrade_from: Option<PathBuf>,
    /// Run each node in its own network namespace, and cut links in the kernel instead of in a relay. Needs Linux
    #[arg(long, conflicts_with = "year")]
    namespaces: bool,
    /// Keep the nodes' data and logs if the test fails
    #[arg(long)]
    keep: bool,
    /// Test the linearizability check: insert errors of this kind into the clients' recorded operations. The check must
    /// detect them, and exit with code 1
    #[arg(long, value_name = "ERROR")]
    plant: Option<command::Plant>,
    /// Instead of random faults, take a chat service through a year: growth, deploys, a rewind, erasures, a burst, a
    /// lost disk, new nodes and restores. The year lasts at least --minutes
    #[arg(long, conflicts_with_all = ["nodes", "shards", "upgrade_from"])]
    year: bool,
    /// The number of users at the end of --year; a tenth of them is online
    #[arg(long, requires = "year", default_value_t = chaos::year::MAX_USERS, value_parser = clap::value_parser!(u64).range(chaos::year::MIN_USERS..=chaos::year::MAX_USERS))]
    users: u64,
}

/// The options of `cargo xtask upgrade`.
#[derive(Args)]
pub struct UpgradeOptions {
    /// The node's executable from an earlier release. The cluster starts with it, and rolls back to it after each
    /// upgrade except the final one
    #[arg(value_name = "OLD_PROGRAM")]
    old: PathBuf,
    /// How many times to upgrade and roll back before the final upgrade
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    /// Upgrade to this executable instead of building one
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Keep the nodes' data and logs if the test fails
    #[arg(long)]
    keep: bool,
}

/// Runs the cluster until the user leaves the console.
pub fn run(options: &Options) -> ExitCode {
    let plan = demo::Plan { keys: options.keys, plant_loss: options.plant_loss, kill_all: !options.dev.memory };
    let experiment = |console: &mut Console<'_>| demo::run(console, plan);
    let session =
        if options.demo { demo_session(options, &experiment) } else { Session::of(&options.dev, AtEndOfInput::Stop) };
    let session = match session {
        Ok(session) => session,
        Err(error) => return session::usage_error(&error),
    };
    let program = || program(options.program.as_deref(), NODE, options.release);
    match session::run(&options.dev, &session, program, Some(history::record_and_check)) {
        Err(error) if error.is::<demo::Loss>() && !signals::interrupted() => {
            eprintln!("error: {error:#}");
            ExitCode::from(EXIT_LOSS)
        }
        result => exit_code(result),
    }
}

fn demo_session<'a>(options: &Options, experiment: &'a dyn Fn(&mut Console<'_>) -> Result<()>) -> Result<Session<'a>> {
    if options.dev.nodes < demo::MIN_NODES as u64 {
        bail!("--demo kills nodes and needs at least --nodes {}", demo::MIN_NODES);
    }
    Ok(Session::Other(experiment))
}

/// Injects faults into a new cluster, and checks the answers that its clients get.
pub fn run_chaos(options: &ChaosOptions) -> ExitCode {
    exit_code(if options.year { year(options) } else { chaos(options) })
}

/// Upgrades a new cluster and rolls it back, and checks the answers that its clients get.
pub fn run_upgrade(options: &UpgradeOptions) -> ExitCode {
    exit_code(upgrade(options))
}

fn chaos(options: &ChaosOptions) -> Result<()> {
    signals::install().context("cannot install signal handlers")?;
    let mut old = options.upgrade_from.as_deref().map(|old| program(Some(old), NODE, false)).transpose()?;
    let build = || test_program(options.program.as_deref(), "chaos", !options.debug);
    let mut new = if options.namespaces { namespaces::enter_router(build)? } else { build()? };
    signals::check()?;
    let temporary = tempfile::Builder::new().prefix("xtask-chaos-").tempdir()?;
    old = old.map(|old| chaos::Sink::without_options(&old, temporary.path().join("old-release"))).transpose()?;
    if options.namespaces {
        println!("skipped: slow links (only the relay can delay datagrams)");
        new = namespaces::wrap(&new, temporary.path().join("new-program"))?;
        old = old.map(|old| namespaces::wrap(&old, temporary.path().join("old-program"))).transpose()?;
    }
    let upgrade_to = old.is_some().then_some(new.as_path());
    if old.is_none() {
        println!("skipped: upgrades and rollbacks (pass --upgrade-from OLD_PROGRAM)");
    }
    let program = old.unwrap_or_else(|| new.clone());
    let founders = options.nodes as usize;
    let (network, addresses) = Network::start(founders + chaos::SPARES, options.namespaces)?;
    let (directory, flags) = (temporary.path().to_owned(), chaos_flags(&program)?);
    let machines = Machines::new(&directory);
    let machines = machines.inspect_err(|error| println!("skipped: clock skew and full disks ({error:#})")).ok();
    let sink = chaos::Sink::start(network.own_address())?;
    let of_network =
        (0..addresses.len()).map(|index| (format!("n{}", index + 1), network.environment(index))).collect();
    let of_sink = sink.variables(&directory)?;
    let environment = Some(environment(machines.clone(), of_network, of_sink, options.max_memory.clone()));
    let setup = Setup { program, directory: directory.clone(), memory: false, flags, environment };
    let mut nodes = Nodes::new(setup, &addresses, founders);
    let client = Client::new(nodes.http()).cancel_when(signals::interrupted);
    let seed = options.seed.unwrap_or_else(random::number);
    let time = Duration::from_secs(options.seconds.unwrap_or(options.minutes * 60));
    let plan = chaos::Plan {
        nodes: &mut nodes,
        client: &client,
        network: &network,
        machines: machines.as_ref(),
        sink: &sink,
        upgrade_to,
        directory: &directory,
        max_memory: &options.max_memory,
        shards: options.shards,
        founders,
        seed,
        time,
        plant: options.plant,
    };
    let result = chaos::run(plan);
    stop_after(&result, nodes, temporary, options.keep);
    let mut repeat =
        format!("--nodes {founders} --shards {} --seconds {} --seed {seed}", options.shards, time.as_secs());
    if let Some(old) = &options.upgrade_from {
        repeat.push_str(&format!(" --upgrade-from {}", old.display()));
    }
    if options.namespaces {
        repeat.push_str(" --namespaces");
    }
    if !options.max_memory.is_empty() {
        repeat.push_str(&format!(" --max-memory {}", options.max_memory.join(",")));
    }
    result.with_context(|| format!("the test failed (to repeat it: cargo xtask chaos {repeat})"))
}

/// Returns the environment variables of each node. Some of them let the test shift the node's clock and make its disk
/// appear full. Others describe the test's *sink*, an HTTP server to which agents send data. These settings
/// are not passed as flags, because an old executable would refuse an unknown flag. `of_network` has the variables
/// that the network needs, by the node's name.
fn environment(
    machines: Option<Machines>,
    of_network: BTreeMap<String, Vec<(String, String)>>,
    of_sink: [(String, String); 2],
    max_memory: Vec<String>,
) -> Environment {
    Arc::new(move |node| {
        let own = machines.iter().flat_map(|machines| machines.environment(node));
        let own = own.chain(of_network.get(node).into_iter().flatten().cloned());
        let own = own.chain(chaos::memory::variable(&max_memory, node));
        own.chain(of_sink.clone()).collect()
    })
}

fn year(options: &ChaosOptions) -> Result<()> {
    signals::install().context("cannot install signal handlers")?;
    let program = test_program(options.program.as_deref(), "year", !options.debug)?;
    signals::check()?;
    let temporary = tempfile::Builder::new().prefix("xtask-year-").tempdir()?;
    let plan = chaos::year::Plan {
        program,
        directory: temporary.path().to_owned(),
        addresses: ports::addresses(chaos::year::NODES, None, None)?,
        max_memory: options.max_memory.clone(),
        users: options.users as usize,
        seed: options.seed.unwrap_or_else(random::number),
        time: Duration::from_secs(options.seconds.unwrap_or(options.minutes * 60)),
        plant: options.plant,
    };
    let mut nodes = plan.nodes(chaos::year::FOUNDERS);
    let result = chaos::year::run(&plan, &mut nodes);
    stop_after(&result, nodes, temporary, options.keep);
    result.with_context(|| format!("the year failed with --seed {}", plan.seed))
}

fn upgrade(options: &UpgradeOptions) -> Result<()> {
    signals::install().context("cannot install signal handlers")?;
    let old = program(Some(&options.old), NODE, false)?;
    let new = program(options.program.as_deref(), NODE, false)?;
    signals::check()?;
    let temporary = tempfile::Builder::new().prefix("xtask-upgrade-").tempdir()?;
    let (directory, addresses) = (temporary.path().to_owned(), ports::addresses(chaos::upgrade::NODES, None, None)?);
    let setup = Setup {
        program: old.clone(),
        directory: directory.clone(),
        memory: false,
        flags: Vec::new(),
        environment: None,
    };
    let mut nodes = Nodes::new(setup, &addresses, addresses.len());
    let client = Client::new(nodes.http()).cancel_when(signals::interrupted);
    let (rounds, directory, old, new) = (options.rounds, &directory, &old, &new);
    let result =
        chaos::upgrade::run(chaos::upgrade::Plan { nodes: &mut nodes, client: &client, directory, old, new, rounds });
    stop_after(&result, nodes, temporary, options.keep);
    result
}

/// Stops the nodes. If the test has failed, first prints the last lines of their logs. The nodes' data is kept only if
/// the test has failed and `keeps` is set.
fn stop_after(result: &Result<()>, mut nodes: Nodes, mut directory: tempfile::TempDir, keeps: bool) {
    if result.is_err() && !signals::interrupted() {
        eprintln!("{}", nodes.log_tails());
        directory.disable_cleanup(keeps);
    }
    nodes.stop_all();
    if result.is_err() && keeps {
        eprintln!("data and logs: {}", directory.path().display());
    }
}

/// Returns the flag that makes idle Raft groups hibernate (stop their heartbeats) after a few seconds. The faults then
/// also hit groups that are hibernating or waking up. Returns an empty list if `program` does not support the flag.
fn chaos_flags(program: &Path) -> Result<Vec<String>> {
    let help = std::process::Command::new(program).args(["node", "--help"]).output();
    let help = help.with_context(|| format!("cannot run {}: give the path of a node's program", program.display()))?;
    let sleeps = String::from_utf8_lossy(&help.stdout).contains(SLEEP_FLAG);
    Ok(if sleeps { vec![SLEEP_FLAG.to_owned(), SLEEP_AFTER.to_owned()] } else { Vec::new() })
}

const SLEEP_FLAG: &str = "--sleep-after";
const SLEEP_AFTER: &str = "5s";

/// The cargo target of the standard node, as it is shipped to users.
const NODE: &[&str] = &["--bin", "dist-agent"];
/// The cargo target with the programs in `dist-agent/tests/test_node`.
const TEST_NODE: &[&str] = &["--example", "test_node", "--features", "dist-agent/workers"];

/// Builds the standard node in debug mode, and returns its path.
pub fn debug_node() -> Result<PathBuf> {
    program(None, NODE, false)
}

/// Builds the chat service in debug mode, and returns its path.
pub fn debug_year_node() -> Result<PathBuf> {
    test_program(None, "year", false)
}

/// Like [`program`], but builds the program `name` of [`TEST_NODE`].
fn test_program(given: Option<&Path>, name: &str, release: bool) -> Result<PathBuf> {
    let path = program(given, TEST_NODE, release)?;
    if given.is_some() {
        return Ok(path);
    }
    testkit::link_program(&path, name).with_context(|| format!("cannot create the link {name} to {}", path.display()))
}

/// Returns the path of the nodes' executable: `given` if it is set, and otherwise a fresh build of `target`.
fn program(given: Option<&Path>, target: &[&str], release: bool) -> Result<PathBuf> {
    if let Some(program) = given {
        return std::path::absolute(program).context("no such program");
    }
    // If an example is selected, cargo enables the features of the dev-dependencies, as `cargo test` does. So the tests
    // reuse this build. `limits` is the smallest example.
    let scope: &[&str] = match release {
        true => &["build", "--release", "-p", "dist-agent", "--features", "node"],
        false => &["build", "--profile", "test", "--workspace", "--example", "limits"],
    };
    let built = workspace::build(workspace::cargo(&[scope, target].concat()))?.artifacts;
    let mut named = built.iter().filter(|artifact| artifact["target"]["name"] == target[1]);
    let program = named.find_map(|artifact| artifact["executable"].as_str());
    program.map(PathBuf::from).with_context(|| format!("cargo built no executable for {}", target.join(" ")))
}
