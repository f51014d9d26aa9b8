//! Measures dist-agent. Commands to agents are compared with a plain Raft group and with etcd. The HTTP interface is
//! compared with calls through the library and with etcd. Further rows of the result table measure activations (the
//! creation of agents), the memory of an idle agent, and the cost of running many timeouts at once. Agents can set
//! timeouts, and the nodes run the due timeouts at a fixed interval. Each such run is a *tick*. A *round* is one timed
//! run of a workload. The submodules measure budgets, chats, transfers, idempotency keys, and the delay that readers
//! cause.

mod http_commands;
mod chats;
mod transfers;
mod python;
mod comparisons;
mod budgets;
mod orders;
mod readers;

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};

use self::comparisons::names_of;
use super::Options;
use super::agent_nodes::{AgentNodes, Done, TargetAgents};
use super::child::number;
use super::cluster::{Cluster, NODES, Side, has_etcd};
use super::load::{Kind, Work};
use super::protocols::{self, Protocol, TICK};
use super::row::{Rounds, Row, Target};
use super::side::{Measured, at_least, at_most, describe, undisturbed, versus_etcd};

/// The number of clients in the row `command-1000`. The 1000 in that name is the number of agents. The row's target,
/// `COMMANDS_PER_SECOND`, is derived from a benchmark in Elixir, which used the same number of clients.
const SOME_CLIENTS: usize = 64;
const CLIENTS: usize = 256;
/// The number of clients that activate agents. Each agent belongs to a quota, which can limit the number of agents. A
/// new agent must first get a slot (room for one agent) in its quota. A single Raft group stores all quotas. With this
/// many clients, slots are requested from that group in large batches.
const ACTIVATING_CLIENTS: usize = 1_024;
/// The size of a counter's value. For comparison, values of the same size are written to a plain Raft group and to
/// etcd.
const BYTES: usize = 8;
/// The size of the values in the rows that compare HTTP with etcd.
const HTTP_BYTES: usize = 64;
/// The target throughput: ten times the throughput of replicated agents in Elixir. The Elixir agents were measured on
/// two cores, in memory, with as many clients and nodes as the row `command-1000` uses.
const COMMANDS_PER_SECOND: f64 = 125_700.0;
const REFERENCE: &str = "ten times the 12,570/s of Elixir agents";
const WARM_UP: Duration = Duration::from_secs(1);

/// The number of timeouts that are due in the measured tick is `options.agents / DUE_SHARE`.
const DUE_SHARE: u64 = 100;
/// The delay, in ticks, of the timeouts that must never become due during the benchmark.
const FAR: u64 = 1_000_000;
/// The safety margin that the benchmark keeps before and after the start of a tick. The benchmark predicts that start
/// from the wall clock, but the nodes use the timestamps in the Raft log. The two clocks differ by less than this
/// margin.
const MARGIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const COMMAND: [&str; 2] = ["command-1000", "command-1000-p99"];
const ACTIVATE: [&str; 2] = ["activate-durable", "activate-durable-p99"];
const AGENT: [&str; 2] = ["agent-256", "agent-256-cpu"];
const DURABLE: [&str; 3] = ["durable-256", "durable-256-p99", "durable-256-cpu"];
const HTTP: [&str; 4] = ["http-256", "http-256-p99", "http-256-cpu", "http-256-client-cpu"];
const HTTP_PUT: [&str; 4] = ["http-put-256", "http-put-256-p99", "http-put-256-cpu", "http-put-256-client-cpu"];
const HTTP_GET: [&str; 4] = ["http-get-256", "http-get-256-p99", "http-get-256-cpu", "http-get-256-client-cpu"];
/// The row for HTTP requests that do no work. It is measured together with the `HTTP_GET` rows.
const HTTP_ALONE: &str = "http-alone-256";
const MEMORY: [&str; 1] = ["idle-agent-bytes"];
const TICKS: [&str; 3] = ["ticks-million", "ticks-idle-cpu", "ticks-idle-entries"];

type Group = fn(&Options, &Path) -> Result<Vec<Row>>;

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    protocols::make_certificates(tls.path(), &NODES)?;
    let groups: [(&[&str], Group); 20] = [
        (&COMMAND, command),
        (&ACTIVATE, activate),
        (&AGENT, agent),
        (&DURABLE, durable),
        (&HTTP, http),
        (&names_of(&http_commands::AGAINST_ETCD), http_commands::against_etcd),
        (&http_commands::AGAINST_OLD, http_commands::against_old),
        (&HTTP_PUT, http_put),
        (&[&HTTP_GET[..], &[HTTP_ALONE]].concat(), http_get),
        (budgets::HOT.as_flattened(), budgets::hot),
        (budgets::MANY.as_flattened(), budgets::many),
        (budgets::LARGE.as_flattened(), budgets::large),
        (&[names_of(&chats::PAGES), names_of(&chats::APPENDS)].concat(), chats::measure),
        (&[names_of(&python::COUNTERS), names_of(&python::CHATS)].concat(), python::measure),
        (&names_of(&transfers::TRANSFERS), transfers::measure),
        (&orders::NAMES, orders::measure),
        (&readers::QUERY_ALL, readers::query_all),
        (&readers::WATCHES, readers::watches),
        (&MEMORY, memory),
        (&TICKS, ticks),
    ];
    let mut rows = Vec::new();
    for (names, group) in groups.into_iter().filter(|(names, _)| options.selects(names)) {
        options.begin(names);
        rows.extend(group(options, tls.path())?);
    }
    Ok(rows)
}

fn work(options: &Options, tasks: usize) -> Work {
    let measure = Duration::from_secs_f64(options.seconds);
    Work { kind: Kind::Write, bytes: BYTES, tasks, warm_up: WARM_UP, measure }
}

/// Runs one round of commands through the library, and adds the result to `measured`.
fn round(
    options: &Options,
    nodes: &mut AgentNodes,
    which: TargetAgents,
    tasks: usize,
    measured: &mut Measured,
) -> Result<()> {
    let round = undisturbed(options, || nodes.round(which, work(options, tasks)))?;
    println!("  {which:?} agents, {tasks} clients: {}", describe(&round));
    measured.add(&round);
    Ok(())
}

/// The results of a system that has a separate client process.
#[derive(Default)]
struct Split {
    all: Measured,
    /// The client's part of the CPU time per operation.
    client_us: Rounds,
}

impl Split {
    /// Runs one round on `cluster`, and adds the result.
    fn round(&mut self, options: &Options, side: &str, cluster: &mut Cluster, work: Work) -> Result<()> {
        let mut client_us = f64::NAN;
        let round = undisturbed(options, || {
            let (round, client) = cluster.round(work)?;
            client_us = client;
            Ok(round)
        })?;
        println!("  {side}, {} clients: {}", work.tasks, describe(&round));
        self.all.add(&round);
        self.client_us.add(client_us, Some(client_us));
        Ok(())
    }
}

/// Alternates between rounds through the library and rounds on the cluster `other`.
fn interleave(options: &Options, nodes: &mut AgentNodes, mut other: Option<&mut Cluster>) -> Result<(Measured, Split)> {
    let (mut ours, mut theirs) = (Measured::default(), Split::default());
    for _ in 0..options.rounds {
        round(options, nodes, TargetAgents::Existing, CLIENTS, &mut ours)?;
        if let Some(other) = &mut other {
            theirs.round(options, "the other side", other, work(options, CLIENTS))?;
        }
    }
    Ok((ours, theirs))
}

/// Returns `None` if etcd is not installed.
fn start_etcd(side: Side, tls: &Path) -> Result<Option<Cluster>> {
    finds_etcd()?.then(|| Cluster::start(side, tls)).transpose()
}

/// Returns whether etcd is installed, and prints a note if it is missing.
fn finds_etcd() -> Result<bool> {
    let is_installed = has_etcd()?;
    if !is_installed {
        println!("etcd is not on the PATH (Debian 13: etcd-server), so the rows have no comparison with etcd");
    }
    Ok(is_installed)
}

fn command(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::AgentsInMemory, tls)?;
    let mut measured = Measured::default();
    for _ in 0..options.rounds {
        round(options, &mut nodes, TargetAgents::Existing, SOME_CLIENTS, &mut measured)?;
    }
    let rate = Row::alone(COMMAND[0], "1/s", &measured.per_second, at_least(COMMANDS_PER_SECOND));
    Ok(vec![rate.with_reference(REFERENCE), Row::alone(COMMAND[1], "us", &measured.p99_us, None)])
}

fn activate(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    let mut measured = Measured::default();
    for _ in 0..options.rounds {
        round(options, &mut nodes, TargetAgents::New, ACTIVATING_CLIENTS, &mut measured)?;
    }
    let rate = Row::alone(ACTIVATE[0], "1/s", &measured.per_second, at_least(25_000.0));
    Ok(vec![rate, Row::alone(ACTIVATE[1], "us", &measured.p99_us, None)])
}

/// Compares commands to agents with writes to one plain Raft group. The difference shows the overhead of agents. The
/// group has its own client process.
fn agent(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    let mut group = Cluster::start(Side::Ours { groups: 1 }, tls).context("the plain group does not start")?;
    let (ours, theirs) = interleave(options, &mut nodes, Some(&mut group))?;
    let (peer, theirs) = ("one plain group", theirs.all);
    Ok(vec![
        Row::against(AGENT[0], "1/s", &ours.per_second, (peer, &theirs.per_second), None),
        Row::against(AGENT[1], "us", ours.cpu(), (peer, theirs.cpu()), at_most(1.5)),
    ])
}

/// Compares commands to agents with etcd's put of a value of the same size. etcd has a separate client process, while
/// the clients of the agents run inside the nodes.
fn durable(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    let mut etcd = start_etcd(Side::Etcd, tls)?;
    let (ours, theirs) = interleave(options, &mut nodes, etcd.as_mut())?;
    let theirs = etcd.map(|_| theirs.all);
    let of = |pick: fn(&Measured) -> &Rounds| theirs.as_ref().map(pick);
    Ok(vec![
        versus_etcd(DURABLE[0], "1/s", &ours.per_second, of(|etcd| &etcd.per_second), at_least(4.0)),
        versus_etcd(DURABLE[1], "us", &ours.p99_us, of(|etcd| &etcd.p99_us), None),
        versus_etcd(DURABLE[2], "us", ours.cpu(), of(Measured::cpu), at_most(0.25)),
    ])
}

/// Compares commands over HTTP with commands through the library. Both clusters keep their logs in memory, so that disk
/// writes do not hide the cost of HTTP and JSON.
fn http(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::AgentsInMemory, tls)?;
    let mut http = Cluster::start(Side::Http, tls).context("the nodes with HTTP do not start")?;
    let (ours, theirs) = interleave(options, &mut nodes, Some(&mut http))?;
    let library = "the library";
    Ok(vec![
        Row::against(HTTP[0], "1/s", &theirs.all.per_second, (library, &ours.per_second), at_least(0.3)),
        Row::against(HTTP[1], "us", &theirs.all.p99_us, (library, &ours.p99_us), None),
        Row::against(HTTP[2], "us", theirs.all.cpu(), (library, ours.cpu()), None),
        Row::alone(HTTP[3], "us", &theirs.client_us, None),
    ])
}

/// Compares dist-agent's put of a key with etcd's put.
fn http_put(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    compare_http_with_etcd(options, tls, Kind::Write, HTTP_PUT, at_least(3.0))
}

/// Compares dist-agent's get of a key with etcd's get; both are linearizable. As an upper bound, also measures the
/// throughput of HTTP requests that do no work.
fn http_get(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    compare_http_with_etcd(options, tls, Kind::Read, HTTP_GET, at_least(4.0))
}

/// Compares regular dist-agent nodes with etcd. The nodes keep their logs on disk. Each system has a separate client
/// process. The clients' CPU time gets its own row, because the clients differ: our client for etcd uses gRPC, while
/// our client for dist-agent implements only a minimal subset of HTTP.
fn compare_http_with_etcd(
    options: &Options,
    tls: &Path,
    kind: Kind,
    names: [&'static str; 4],
    target: Option<Target>,
) -> Result<Vec<Row>> {
    let mut http = Cluster::start(Side::HttpKeys, tls).context("the nodes with HTTP do not start")?;
    // The keyspace may get several leaders, so the clients of both sides are spread over the nodes.
    let mut etcd = start_etcd(Side::EtcdZones, tls)?;
    let work = Work { kind, bytes: HTTP_BYTES, ..work(options, CLIENTS) };
    let (mut ours, mut theirs, mut alone) = (Split::default(), Split::default(), Split::default());
    for _ in 0..options.rounds {
        options.name_profile(names[0]);
        ours.round(options, "HTTP", &mut http, work)?;
        if kind == Kind::Read {
            options.name_profile(HTTP_ALONE);
            alone.round(options, "HTTP alone", &mut http, Work { kind: Kind::Call, ..work })?;
        }
        if let Some(etcd) = &mut etcd {
            options.name_profile(names[0]);
            theirs.round(options, "etcd", etcd, work)?;
        }
    }
    let theirs = etcd.map(|_| theirs);
    let of = |pick: fn(&Split) -> &Rounds| theirs.as_ref().map(pick);
    let mut rows = vec![
        versus_etcd(names[0], "1/s", &ours.all.per_second, of(|etcd| &etcd.all.per_second), target),
        versus_etcd(names[1], "us", &ours.all.p99_us, of(|etcd| &etcd.all.p99_us), None),
        versus_etcd(names[2], "us", ours.all.cpu(), of(|etcd| etcd.all.cpu()), None),
        versus_etcd(names[3], "us", &ours.client_us, of(|etcd| &etcd.client_us), None),
    ];
    if kind == Kind::Read {
        let etcd = of(|etcd| &etcd.all.per_second);
        rows.push(versus_etcd(HTTP_ALONE, "1/s", &alone.all.per_second, etcd, None));
    }
    Ok(rows)
}

/// Measures how much memory an idle node needs for each agent that it stores. Agents are activated in several batches.
/// The first batch is not counted, because buffers and caches also grow during that batch.
fn memory(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
    let rounds = u64::from(options.rounds.min(3));
    let part = options.agents / (rounds + 1);
    let (mut bytes, mut before) = (Rounds::default(), None);
    for round in 0..=rounds {
        // Agents are numbered. The numbers below `AGENTS` are taken by the agents that were created at startup, so use
        // higher numbers.
        let first = protocols::AGENTS + round * part;
        nodes.divide_among_nodes("counters", first..first + part)?;
        nodes.wait_until_idle()?;
        let now = nodes.memory()?;
        if let Some(before) = before.replace(now) {
            let each = (now - before) / part as f64;
            println!("  {part} more agents: {each:.0} bytes each, {:.0} MB in all", now / 1e6);
            bytes.add(each, None);
        }
    }
    Ok(vec![Row::alone(MEMORY[0], "bytes/replica", &bytes, at_most(200.0))])
}

/// Measures the cost of a tick while many agents wait for a timeout in the far future. Each round measures two ticks:
/// one in which no timeout is due, and one in which 1 % of the agents have a timeout that is due.
fn ticks(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut nodes = AgentNodes::start(Protocol::AgentsInMemory, tls)?;
    let (start, count) = (Instant::now(), options.agents / DUE_SHARE);
    nodes.divide_among_nodes(&format!("timers {FAR}"), 0..options.agents)?;
    println!("  {} agents wait for timeouts after {:.1} s", options.agents, start.elapsed().as_secs_f64());
    let (mut due, mut idle, mut entries) = (Rounds::default(), Rounds::default(), Rounds::default());
    for round in 0..u64::from(options.rounds.min(3)) {
        nodes.wait_until_idle()?;
        let quiet = growth(&mut nodes, |_| {
            std::thread::sleep(TICK);
            Ok(())
        })?;
        let busy = due_tick(&mut nodes, round * count..(round + 1) * count)?;
        println!("  a tick with no timeouts due: {quiet:?}; with {count} due: {busy:?}");
        due.add(busy.cpu_ms, None);
        idle.add(quiet.cpu_ms / 1e3 / TICK.as_secs_f64() * 100.0, None);
        entries.add(quiet.entries, None);
    }
    Ok(vec![
        Row::alone(TICKS[0], "ms of CPU", &due, at_most(100.0)),
        Row::alone(TICKS[1], "% of a core", &idle, None),
        Row::alone(TICKS[2], "entries", &entries, at_most(0.0)),
    ])
}

/// Gives each of `agents` a timeout that is due in the next tick. Returns the work that the busiest node does to run
/// these timeouts. The measurement starts just before that tick, and ends when the last timeout has run.
fn due_tick(nodes: &mut AgentNodes, agents: Range<u64>) -> Result<Done> {
    let count = agents.end - agents.start;
    std::thread::sleep(until_next_tick() + MARGIN);
    let due = Instant::now() + until_next_tick();
    nodes.divide_among_nodes("timers 1", agents.clone())?;
    let left = due.saturating_duration_since(Instant::now()).saturating_sub(MARGIN);
    ensure!(!left.is_zero(), "{count} timeouts could not be set within a tick of {TICK:?}");
    std::thread::sleep(left);
    let done = growth(nodes, |nodes| {
        std::thread::sleep(due.saturating_duration_since(Instant::now()) + MARGIN);
        let mut entries = nodes.entries()?;
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let now = nodes.entries()?;
            if now == entries {
                return Ok(());
            }
            entries = now;
        }
    })?;
    let fired = fired(nodes, agents)?;
    ensure!(fired == count as f64, "{fired} of {count} timeouts ran in their tick");
    Ok(done)
}

/// Returns how many timeouts of these agents have run.
fn fired(nodes: &mut AgentNodes, agents: Range<u64>) -> Result<f64> {
    nodes.divide_among_nodes("fired", agents)?.iter().map(|answer| number(answer, "fired")).sum()
}

/// Runs `meanwhile`, and measures how many entries each node logs and how much CPU time it uses during that call.
/// Returns the highest number of entries and the highest CPU time among the nodes.
fn growth(nodes: &mut AgentNodes, meanwhile: impl FnOnce(&mut AgentNodes) -> Result<()>) -> Result<Done> {
    let before = nodes.done()?;
    meanwhile(nodes)?;
    let mut most = Done { entries: 0.0, cpu_ms: 0.0 };
    for (before, after) in before.iter().zip(nodes.done()?) {
        most.entries = most.entries.max(after.entries - before.entries);
        most.cpu_ms = most.cpu_ms.max(after.cpu_ms - before.cpu_ms);
    }
    Ok(most)
}

/// Returns the time until the next tick, according to the wall clock. The nodes use the timestamps in the Raft log to
/// decide when a tick begins, but those timestamps stay close to the wall clock.
fn until_next_tick() -> Duration {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TICK - Duration::from_millis((since.as_millis() % TICK.as_millis()) as u64)
}
