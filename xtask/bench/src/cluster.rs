//! Runs a cluster of node processes, usually three, and a client process for a benchmark. The nodes run either our code
//! or an unmodified etcd. For PostgreSQL and Redis, the cluster has a single node, and perhaps a standby.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use super::child::{Peer, Round, foreign_share, free_address, node_program, number};
use super::databases;
use super::load::{Kind, Work};
use super::machine::{busy_time, children_of, cpu_time_of, cpu_time_with_children};
use super::profile::{self, Sampling};
use super::protocols::{Protocol, Role};

/// The names of the nodes in a cluster of the usual size.
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The name of the client. Like the nodes, the client has a certificate with its name.
const CLIENT: &str = "client";

/// The system that is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Side {
    /// rafted-value with its log on disk, and with this number of Raft groups.
    Ours { groups: usize },
    /// rafted-value with its log on disk, and with a single group. The value that the group replicates is a shard of
    /// raft-kv.
    Shard,
    /// raft-kv with its log on disk, and one keyspace (a named set of keys) that has this number of shards.
    Keyspace { shards: usize },
    /// rafted-value with a single group, in memory.
    InMemory,
    /// rafted-value in memory, all in one process.
    InProcess,
    /// Plain openraft without our crates, in memory, all in one process.
    Openraft,
    /// The `dist-agent` program, in memory: commands to agents over HTTP.
    Http,
    /// The `dist-agent` program, with its log on disk: commands to agents over HTTP.
    HttpDurable,
    /// The `dist-agent` program, with its log on disk: puts and gets of keys over HTTP.
    HttpKeys,
    /// The `dist-agent` program, with its log on disk: budgets over HTTP.
    HttpBudgets,
    /// The `dist-agent` program, with its log on disk: writes over HTTP at a constant rate.
    HttpPaced,
    /// The `dist-agent` program, with its log on disk: chat histories over HTTP.
    HttpChats,
    /// The `dist-agent` program, with its log on disk: transfers between agents over HTTP.
    HttpAccounts,
    /// Transfers in etcd.
    EtcdAccounts,
    /// Transfers in PostgreSQL with a synchronous standby. The client has this number of connections.
    PostgresAccounts { connections: usize },
    /// Like `HttpZones`, with counters that are written in Python.
    PythonCounters,
    /// Like `HttpChats`, with lists that are written in Python.
    PythonChats,
    /// etcd.
    Etcd,
    /// The `dist-agent` program, with its log on disk: commands to agents over HTTP, sent to chosen nodes.
    HttpZones,
    /// etcd, with puts that are sent to chosen nodes.
    EtcdZones,
    /// Budgets in PostgreSQL, whose client has this number of connections.
    Postgres { connections: usize },
    /// Chat histories in PostgreSQL with a synchronous standby. The client has this number of connections.
    PostgresChats { connections: usize },
    /// Budgets in Redis, whose client has this number of connections.
    Redis { connections: usize },
}

/// The number of nodes, and how they reach each other.
pub struct Layout<'a> {
    pub nodes: usize,
    /// A function that takes the addresses at which the nodes listen, and returns the addresses at which other nodes
    /// reach them.
    pub advertise: &'a mut dyn FnMut(&[SocketAddr]) -> Result<Vec<SocketAddr>>,
}

/// The numbers of entries and batches written to the log, summed over all nodes.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogCount {
    pub entries: f64,
    pub batches: f64,
}

/// The process of a node. It is either a `Peer` or a standalone program that runs under a `Watcher`. A `Peer` reads the
/// benchmark's commands from its standard input.
enum Node {
    Ours(Peer),
    Program { _watcher: Watcher, id: u32, client: SocketAddr },
}

/// A shell that runs a program, and kills the program when the shell's standard input is closed.
struct Watcher(Child);

impl Drop for Watcher {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        // An error cannot be reported here.
        let _ = self.0.wait();
    }
}

/// The processes of one measured system. Dropping this kills them, and then deletes their data.
pub struct Cluster {
    side: Side,
    client: Peer,
    nodes: Vec<Node>,
    _data: TempDir,
}

/// Older versions of etcd are no longer supported, and much slower.
const OLDEST_ETCD: [u32; 2] = [3, 5];

/// Whether etcd can be started. Fails if it is too old.
pub fn has_etcd() -> Result<bool> {
    match Command::new("etcd").arg("--version").stderr(Stdio::null()).output() {
        Ok(output) if output.status.success() => check_etcd(&String::from_utf8_lossy(&output.stdout)).map(|()| true),
        Ok(_) => Ok(false),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).context("etcd cannot be started"),
    }
}

/// Checks the output of `etcd --version`.
fn check_etcd(output: &str) -> Result<()> {
    let version =
        output.lines().find_map(|line| line.strip_prefix("etcd Version: ")).unwrap_or("of an unknown version");
    let ([major, minor], found) = (OLDEST_ETCD, Vec::from_iter(version.split('.').map_while(|part| part.parse().ok())));
    anyhow::ensure!(
        found[..] >= OLDEST_ETCD[..],
        "the PATH has etcd {version}, but a fair comparison needs {major}.{minor} or newer: install `etcd-server` of \
         Debian 13, or take this etcd off the PATH"
    );
    Ok(())
}

/// Returns the shell command that runs the agents in Python. With `exec`, each runner is a direct child of its node, so
/// its CPU time is counted.
pub fn python_app() -> String {
    format!("exec python3 '{}/agents.py'", env!("CARGO_MANIFEST_DIR").replace('\'', r"'\''"))
}

impl Cluster {
    /// Starts all processes, and waits until the cluster has answered a first request from the client.
    pub fn start(side: Side, tls: &Path) -> Result<Cluster> {
        Cluster::start_with(side, tls, Layout { nodes: NODES.len(), advertise: &mut |listen| Ok(listen.to_vec()) })
    }

    /// Like `start`, but with another layout. Only the programs `dist-agent` and `etcd` use the layout.
    pub fn start_with(side: Side, tls: &Path, layout: Layout) -> Result<Cluster> {
        let data = data_folder()?;
        let (client, nodes) = match side {
            Side::Ours { groups } => ours(Protocol::Raft, groups, tls, data.path())?,
            Side::Shard => ours(Protocol::Shard, 1, tls, data.path())?,
            Side::Keyspace { shards } => ours(Protocol::Keyspace, shards, tls, data.path())?,
            Side::InMemory => ours(Protocol::RaftInMemory, 1, tls, data.path())?,
            Side::InProcess => (Peer::spawn(Protocol::RaftInProcess, Role::Client, &[])?.0, Vec::new()),
            Side::Openraft => (Peer::spawn(Protocol::OpenraftAlone, Role::Client, &[])?.0, Vec::new()),
            Side::Http => http(Protocol::Http, tls, None, layout)?,
            Side::HttpDurable => http(Protocol::Http, tls, Some(data.path()), layout)?,
            Side::HttpKeys => http(Protocol::HttpKeys, tls, Some(data.path()), layout)?,
            Side::HttpBudgets => http(Protocol::HttpBudgets, tls, Some(data.path()), layout)?,
            Side::HttpPaced => http(Protocol::HttpPaced, tls, Some(data.path()), layout)?,
            Side::HttpChats => http(Protocol::HttpChats, tls, Some(data.path()), layout)?,
            Side::HttpZones => http(Protocol::HttpZones, tls, Some(data.path()), layout)?,
            Side::PythonCounters => http_with(Protocol::HttpZones, tls, Some(data.path()), layout, Some(python_app()))?,
            Side::PythonChats => http_with(Protocol::HttpChats, tls, Some(data.path()), layout, Some(python_app()))?,
            Side::Etcd => etcd(Protocol::Etcd, data.path(), layout)?,
            Side::EtcdZones => etcd(Protocol::EtcdZones, data.path(), layout)?,
            Side::Postgres { connections } => {
                let address = free_tcp_address()?;
                let server = databases::postgres(data.path(), address, connections)?;
                database(Protocol::Postgres, &server, address, connections)?
            }
            Side::PostgresChats { connections } => replicated(Protocol::PostgresChats, data.path(), connections)?,
            Side::PostgresAccounts { connections } => replicated(Protocol::PostgresAccounts, data.path(), connections)?,
            Side::HttpAccounts => http(Protocol::HttpAccounts, tls, Some(data.path()), layout)?,
            Side::EtcdAccounts => etcd(Protocol::EtcdAccounts, data.path(), layout)?,
            Side::Redis { connections } => {
                let address = free_tcp_address()?;
                database(Protocol::Redis, &databases::redis(data.path(), address), address, connections)?
            }
        };
        Ok(Cluster { side, client, nodes, _data: data })
    }

    fn process_ids(&self) -> Vec<u32> {
        let nodes = self.nodes.iter().map(|node| match node {
            Node::Ours(peer) => peer.id(),
            Node::Program { id, .. } => *id,
        });
        nodes.chain([self.client.id()]).collect()
    }

    /// Returns two CPU times in seconds: the sum over all nodes, and the client's time. A node's time includes its
    /// children, because PostgreSQL forks a process per connection, and Redis forks one to rewrite its log.
    fn cpu(&self) -> (f64, f64) {
        let nodes = self.node_ids().into_iter().map(|id| cpu_time_with_children(id).as_secs_f64()).sum();
        (nodes, cpu_time_of(self.client.id()).as_secs_f64())
    }

    /// Starts to sample all processes with `perf`, if `--profile` is set.
    pub fn sample(&self) -> Result<Sampling> {
        let mut nodes = self.node_ids();
        nodes.extend(self.node_ids().into_iter().flat_map(children_of));
        let roles = vec![("nodes", nodes), ("client", vec![self.client.id()])];
        profile::start(&format!("{:?}", self.side), roles)
    }

    /// Runs one round, which is one timed run of the workload. Returns its results, and the CPU time that the client
    /// alone used per operation, in microseconds.
    pub fn round(&mut self, work: Work) -> Result<(Round, f64)> {
        self.round_with("", work)
    }

    /// Like `round`, but puts `prefix` in front of the `work` command that the client gets.
    pub fn round_with(&mut self, prefix: &str, work: Work) -> Result<(Round, f64)> {
        let applied = self.applied()?;
        self.client.begin(prefix, work)?;
        let (busy, start, cpu) = (busy_time(), Instant::now(), self.cpu());
        let sampling = self.sample()?;
        std::thread::sleep(work.measure.saturating_sub(start.elapsed()));
        let (busy_end, time, cpu_end) = (busy_time(), start.elapsed(), self.cpu());
        let client = self.client.json()?;
        sampling.draw()?;
        let (operations, seconds) = (number(&client, "operations")?, number(&client, "seconds")?);
        ensure!(operations > 0.0, "the client completed nothing");
        let own = cpu_end.0 - cpu.0 + cpu_end.1 - cpu.1;
        self.check(&applied, work.kind)?;
        let round = Round {
            per_second: operations / seconds,
            cpu_us: own * 1e6 / operations,
            p50_us: number(&client, "p50_us")?,
            p99_us: number(&client, "p99_us")?,
            foreign_share: foreign_share(busy, busy_end, time, own),
        };
        Ok((round, (cpu_end.1 - cpu.1) * 1e6 / operations))
    }

    /// Returns an error if a node has exited or lags behind, because the round is then invalid.
    fn check(&mut self, before: &[f64], kind: Kind) -> Result<()> {
        for node in &mut self.nodes {
            match node {
                Node::Ours(peer) => peer.process.check_running()?,
                Node::Program { client, .. } => {
                    TcpStream::connect(*client)
                        .with_context(|| format!("the node at {client} no longer accepts connections"))?;
                }
            }
        }
        if kind == Kind::Write { check_lag(before, &self.applied()?) } else { Ok(()) }
    }

    /// Returns the number of entries that each of our nodes has applied.
    fn applied(&mut self) -> Result<Vec<f64>> {
        self.counts()?.iter().map(|count| number(count, "applied")).collect()
    }

    /// Returns how many entries and batches our nodes have written to their logs so far.
    pub fn log_count(&mut self) -> Result<LogCount> {
        let mut sum = LogCount::default();
        for count in self.counts()? {
            sum.entries += number(&count, "entries")?;
            sum.batches += number(&count, "batches")?;
        }
        Ok(sum)
    }

    fn counts(&mut self) -> Result<Vec<serde_json::Value>> {
        self.command_nodes("count")
    }

    /// Sends a command to each of our nodes, one after the other. Returns their answers.
    pub fn command_nodes(&mut self, command: &str) -> Result<Vec<serde_json::Value>> {
        let send_command = |node: &mut Node| match node {
            Node::Ours(peer) => Some(peer.send_command(command).and_then(|()| peer.json())),
            Node::Program { .. } => None,
        };
        self.nodes.iter_mut().filter_map(send_command).collect()
    }

    /// Sends a command to one of our nodes, and returns its answer.
    pub fn command_node(&mut self, node: usize, command: &str) -> Result<serde_json::Value> {
        let Some(Node::Ours(peer)) = self.nodes.get_mut(node) else { bail!("node {node} is not our program") };
        peer.send_command(command)?;
        peer.json()
    }

    /// Sends `command` to the client to start a load. Blocks until the client's warm-up is over. The load continues
    /// until another command stops it.
    pub fn begin_load(&mut self, command: &str) -> Result<()> {
        self.client.send_command(command)?;
        self.client.expect("begin").map(drop)
    }

    /// Sends a command to the client, and returns its answer.
    pub fn command_client(&mut self, command: &str) -> Result<serde_json::Value> {
        self.client.send_command(command)?;
        self.client.json()
    }

    /// Returns the address at which the first node serves clients.
    pub fn client_address(&self) -> Result<SocketAddr> {
        self.client_addresses().first().copied().context("the nodes serve no such clients")
    }

    /// Returns the addresses at which the nodes serve clients.
    pub fn client_addresses(&self) -> Vec<SocketAddr> {
        let address = |node: &Node| match node {
            Node::Ours(_) => None,
            Node::Program { client, .. } => Some(*client),
        };
        self.nodes.iter().filter_map(address).collect()
    }

    /// Returns the ids of the nodes' processes.
    pub fn node_ids(&self) -> Vec<u32> {
        let mut ids = self.process_ids();
        ids.pop();
        ids
    }
}

/// Returns an error if a node lags behind: during a round, its log grew by less than 90 % of the growth of another
/// node's log. `before` and `after` have each node's number of entries. Each node must have a replica of every group.
pub fn check_lag(before: &[f64], after: &[f64]) -> Result<()> {
    let added = || before.iter().zip(after).map(|(before, after)| after - before);
    let most = added().fold(0.0, f64::max);
    for added in added() {
        ensure!(added > 0.0 && added >= most * 0.9, "a node has got {added} of {most} log entries: it is behind");
    }
    Ok(())
}

/// Creates a folder for the nodes' data. The folder is deleted when its handle is dropped.
pub fn data_folder() -> Result<TempDir> {
    // Create the folder next to the current executable. All measured systems must have their data on the same file
    // system. The operating system's temporary folder is unsuitable, because it may be in memory.
    let program = std::env::current_exe()?;
    tempfile::tempdir_in(program.parent().context("the executable has no parent folder")?)
        .context("cannot create a folder for data")
}

fn ours(protocol: Protocol, groups: usize, tls: &Path, data: &Path) -> Result<(Peer, Vec<Node>)> {
    let (nodes, client) = start_nodes(protocol, NODES.len(), groups, tls, data)?;
    Ok((Peer::spawn(protocol, Role::Client, &client)?.0, nodes.into_iter().map(Node::Ours).collect()))
}

/// Returns the names of this number of nodes. The first names are those in [`NODES`].
pub fn node_names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("n{number}")).collect()
}

/// Starts `count` nodes for `protocol`, as child processes that run the current executable. Returns the nodes, and the
/// command-line arguments for their client.
pub fn start_nodes(
    protocol: Protocol,
    count: usize,
    groups: usize,
    tls: &Path,
    data: &Path,
) -> Result<(Vec<Peer>, Vec<OsString>)> {
    let addresses = node_names(count).into_iter().zip(distinct(count, free_address)?).collect::<Vec<_>>();
    let arguments = |name: &str| {
        let mut arguments: Vec<OsString> = vec!["--tls".into(), tls.into(), "--name".into(), name.into()];
        arguments.extend(["--groups".into(), groups.to_string().into()]);
        for (name, address) in &addresses {
            arguments.extend(["--member".into(), format!("{name}={address}").into()]);
        }
        arguments
    };
    let mut nodes = Vec::new();
    for (name, address) in &addresses {
        let mut arguments = arguments(name);
        arguments.extend(["--address".into(), address.to_string().into()]);
        arguments.extend(["--data".into(), data.join(name).into()]);
        nodes.push(Peer::spawn(protocol, Role::Server, &arguments)?.0);
    }
    Ok((nodes, arguments(CLIENT)))
}

/// A shell script that runs a program, and kills it when the script's standard input is closed. So the program never
/// outlives the benchmark process, even if the benchmark process is killed. The script's first argument is the name of
/// the signal that kills the program.
const WATCHER: &str =
    r#"signal=$1; shift; "$@" </dev/null >/dev/null 2>&1 & echo $!; cat >/dev/null; kill -s "$signal" $!; wait"#;

fn watch(program: &OsStr, arguments: &[OsString], client: SocketAddr, signal: &str) -> Result<Node> {
    let mut command = Command::new("sh");
    command.args(["-c", WATCHER, "watcher", signal]).arg(program).args(arguments);
    let mut watcher = Watcher(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut line = String::new();
    BufReader::new(watcher.0.stdout.take().context("no output")?).read_line(&mut line)?;
    let id = line.trim().parse().with_context(|| format!("expected a process id, but got {line:?}"))?;
    Ok(Node::Program { _watcher: watcher, id, client })
}

/// Calls `free` until it has returned `count` different addresses. The system may offer the same free port twice.
fn distinct(count: usize, free: fn() -> Result<SocketAddr>) -> Result<Vec<SocketAddr>> {
    let mut addresses = BTreeSet::new();
    while addresses.len() < count {
        addresses.insert(free()?);
    }
    Ok(addresses.into_iter().collect())
}

fn free_tcp_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Starts regular dist-agent nodes and an HTTP client. The current executable acts as such a node if its first argument
/// is `node`. Without a folder for data, the nodes keep everything in memory.
fn http(protocol: Protocol, tls: &Path, data: Option<&Path>, layout: Layout) -> Result<(Peer, Vec<Node>)> {
    http_with(protocol, tls, data, layout, None)
}

/// Like `http`. With the command of an `app`, the nodes run that app, and the client calls its agents.
fn http_with(
    protocol: Protocol,
    tls: &Path,
    data: Option<&Path>,
    layout: Layout,
    app: Option<String>,
) -> Result<(Peer, Vec<Node>)> {
    let (listen, http_addresses) = (distinct(layout.nodes, free_address)?, distinct(layout.nodes, free_tcp_address)?);
    let advertised = (layout.advertise)(&listen)?;
    let (mut nodes, mut client) = (Vec::new(), Vec::<OsString>::new());
    for (node, name) in node_names(layout.nodes).iter().enumerate() {
        let (address, http) = (listen[node], http_addresses[node]);
        let mut arguments: Vec<OsString> =
            ["node", "--name", name, "--insecure-http", "--tls-dir"].map(Into::into).into();
        arguments.extend([tls.into(), "--listen".into(), address.to_string().into()]);
        match data {
            Some(data) => arguments.extend(["--data-dir".into(), data.join(name).into()]),
            None => arguments.push("--memory".into()),
        }
        arguments.extend(["--http".into(), http.to_string().into()]);
        arguments.extend(["--bootstrap-expect".into(), layout.nodes.to_string().into()]);
        arguments.extend(["--bootstrap-node", NODES[0], "--advertise", &advertised[node].to_string()].map(Into::into));
        for seed in &advertised {
            arguments.extend(["--seed".into(), seed.to_string().into()]);
        }
        if let Some(app) = &app {
            arguments.push(format!("--app={app}").into());
        }
        nodes.push(watch(node_program()?.as_os_str(), &arguments, http, "KILL")?);
        client.extend(["--member".into(), format!("{name}={http}").into()]);
    }
    if app.is_some() {
        client.push("--app".into());
    }
    Ok((Peer::spawn(protocol, Role::Client, &client)?.0, nodes))
}

/// Starts a database and its client. `server` is the database's command line.
fn database(
    protocol: Protocol,
    server: &[OsString],
    address: SocketAddr,
    connections: usize,
) -> Result<(Peer, Vec<Node>)> {
    let (program, arguments) = server.split_first().context("the command line is empty")?;
    // Use SIGINT, so that the database shuts down cleanly. After SIGKILL, its children and its shared memory would
    // remain. After SIGTERM, PostgreSQL would wait forever for a write whose standby has ended.
    let node = watch(program, arguments, address, "INT")?;
    let client = [format!("--address={address}"), format!("--connections={connections}")].map(OsString::from);
    Ok((Peer::spawn(protocol, Role::Client, &client)?.0, vec![node]))
}

/// Starts PostgreSQL, its synchronous standby, and a client.
fn replicated(protocol: Protocol, data: &Path, connections: usize) -> Result<(Peer, Vec<Node>)> {
    let addresses = distinct(2, free_tcp_address)?;
    let [primary, standby] = databases::postgres_with_standby(data, [addresses[0], addresses[1]], connections)?;
    let standby = watch(&standby[0], &standby[1..], addresses[1], "INT")?;
    let (client, mut nodes) = database(protocol, &primary, addresses[0], connections)?;
    nodes.push(standby);
    Ok((client, nodes))
}

/// Starts etcd with its default settings and without TLS. Each etcd member is a separate process.
fn etcd(protocol: Protocol, data: &Path, layout: Layout) -> Result<(Peer, Vec<Node>)> {
    let (names, addresses) = (node_names(layout.nodes), distinct(2 * layout.nodes, free_tcp_address)?);
    let (listen, clients) = addresses.split_at(layout.nodes);
    let advertised = (layout.advertise)(listen)?;
    let all: Vec<_> = names.iter().zip(&advertised).map(|(name, peer)| format!("{name}=http://{peer}")).collect();
    let (all, mut nodes, mut arguments) = (all.join(","), Vec::new(), Vec::<OsString>::new());
    for (node, name) in names.iter().enumerate() {
        nodes.push(etcd_node(&data.join(name), name, [listen[node], advertised[node], clients[node]], &all)?);
        arguments.extend(["--member".into(), format!("{name}={}", clients[node]).into()]);
    }
    Ok((Peer::spawn(protocol, Role::Client, &arguments)?.0, nodes))
}

fn etcd_node(data: &Path, name: &str, [listen, advertised, client]: [SocketAddr; 3], all: &str) -> Result<Node> {
    let [listen_url, advertised_url, client_url] = [listen, advertised, client].map(|at| format!("http://{at}"));
    let mut arguments: Vec<OsString> = ["--name", name, "--data-dir"].map(Into::into).into();
    arguments.push(data.into());
    let addresses = [
        ["--listen-peer-urls", &listen_url],
        ["--initial-advertise-peer-urls", &advertised_url],
        ["--listen-client-urls", &client_url],
        ["--advertise-client-urls", &client_url],
    ];
    arguments.extend(addresses.as_flattened().iter().map(Into::into));
    let cluster = ["--initial-cluster", all, "--initial-cluster-state", "new", "--logger", "zap"];
    arguments.extend(cluster.map(Into::into));
    watch("etcd".as_ref(), &arguments, client, "KILL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_etcd_is_refused() {
        let is_accepted = |version| check_etcd(&format!("etcd Version: {version}\nGo Version: go1.24.0\n")).is_ok();
        assert_eq!(["3.4.23", "3.5.16", "3.10.0-rc.1", "4.0.0", ""].map(is_accepted), [false, true, true, true, false]);
    }
}
