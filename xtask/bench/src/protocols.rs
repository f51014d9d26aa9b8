//! The child process that runs a server or client of a benchmark. It reads commands from its standard input, and writes
//! answers to its output.
//!
//! ```text
//!   server:  --> "ready ADDRESS"         "count" --> {"count", "cpu_us", "now_us"}
//!   client:  --> "ready"                 "work KIND BYTES TASKS WARM_MS MS" --> "begin", {"operations", ...}
//! ```
//!
//! A Raft node answers `count` with the number of entries that it has applied, and the numbers of entries and batches
//! that it has logged.
//!
//! The process exits when its standard input is closed, so it never outlives its parent.

mod http;
mod agents;
mod etcd;
mod postgres;
mod redis;
mod pool;
mod zones;
mod listeners;
mod chat_load;
mod transfer_load;
mod budget_load;
mod fleet;
mod workers;
mod in_process;
mod keyspace;
mod shard;
mod raft;
mod openraft_alone;
mod grpc;
mod ours;
mod streams;
mod tcp;
mod tls;

pub use self::http::{BATCH_COMMANDS, requests, wallets::Wallet};
pub use agents::methods::{FILL_ROWS, ROW_BYTES};
pub use agents::{AGENTS, QUOTA, TICK, key};
pub use postgres::selects;
pub use shard::{KEYS as SHARD_KEYS, VALUE_BYTES as SHARD_VALUE_BYTES};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{io, thread};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use super::load::{Client, Kind, Work, closed_loops};
use super::machine::own_cpu_time;

#[derive(clap::Args)]
pub struct PeerOptions {
    protocol: Protocol,
    role: Role,
    /// The folder with the certificates
    #[arg(long, default_value = ".")]
    tls: PathBuf,
    /// The address to listen on, or to connect to
    #[arg(long, default_value = "127.0.0.1:0")]
    address: SocketAddr,
    /// The client's address, for protocols in which the server also connects to the client
    #[arg(long)]
    peer: Option<SocketAddr>,
    /// This node's name, for protocols with several nodes
    #[arg(long, default_value = "")]
    name: String,
    /// The folder of a node's data
    #[arg(long)]
    data: Option<PathBuf>,
    /// A node of the cluster; repeat this flag for each node
    #[arg(long = "member", value_name = "NAME=ADDRESS")]
    members: Vec<MemberAddress>,
    /// The number of Raft groups or shards. For the protocols `fleet` and `workers`, this is instead the number of
    /// nodes that bootstrap the cluster, or 0 to join an existing cluster
    #[arg(long, default_value_t = 1)]
    groups: usize,
    /// Keeps idle Raft groups from hibernating (stopping their heartbeats)
    #[arg(long)]
    awake: bool,
    /// The number of connections to a database
    #[arg(long, default_value = "1")]
    connections: NonZeroUsize,
    /// Calls the agents of `agents.py` instead of the built-in modules
    #[arg(long)]
    app: bool,
}

/// A node of the cluster: `NAME=ADDRESS`.
#[derive(Debug, Clone)]
struct MemberAddress {
    name: String,
    address: SocketAddr,
}

impl FromStr for MemberAddress {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, address) = text.split_once('=').context("NAME=ADDRESS is expected")?;
        Ok(MemberAddress { name: name.to_owned(), address: address.parse()? })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, ValueEnum)]
pub enum Protocol {
    /// batched-comm
    Ours,
    /// batched-comm, running as a task instead of on a separate network thread
    OursAsTask,
    /// A QUIC stream per message or call, with quinn
    Streams,
    /// gRPC with tonic: one unary RPC per call
    Unary,
    /// gRPC with tonic: a bidirectional stream per caller
    Streaming,
    /// Frames like those of batched-comm, over one TCP connection with TLS
    Tcp,
    /// rafted-value with its log on disk
    Raft,
    /// rafted-value with its log on disk and a single group, whose value is a shard of raft-kv
    Shard,
    /// raft-kv: a node with a keyspace of `--groups` shards, or a client of that keyspace
    Keyspace,
    /// rafted-value with nothing on disk
    RaftInMemory,
    /// rafted-value with nothing on disk, three replicas in the client's process
    RaftInProcess,
    /// Plain openraft, three nodes in the client's process
    OpenraftAlone,
    /// A client of etcd; the nodes run the `etcd` program
    Etcd,
    /// A client of etcd that sends its puts to chosen nodes
    EtcdZones,
    /// raft-fleet: a node
    Fleet,
    /// fleet-workers: a node with named workers
    Workers,
    /// dist-agent: a node with its log on disk; the clients run inside the node
    Agents,
    /// dist-agent with nothing on disk
    AgentsInMemory,
    /// An HTTP client that sends commands to agents on regular dist-agent nodes
    Http,
    /// An HTTP client that sends commands to agents through chosen nodes
    HttpZones,
    /// An HTTP client that puts and gets keys on regular dist-agent nodes
    HttpKeys,
    /// An HTTP client that uses budgets on regular dist-agent nodes
    HttpBudgets,
    /// An HTTP client that writes to budgets or keys at a constant rate
    HttpPaced,
    /// An HTTP client that listens to topics, and publishes to them
    HttpListeners,
    /// An HTTP client that keeps chat histories in lists
    HttpChats,
    /// A client that keeps chat histories in PostgreSQL
    PostgresChats,
    /// An HTTP client that moves money between agents
    HttpAccounts,
    /// A client that moves money in PostgreSQL
    PostgresAccounts,
    /// A client that moves money in etcd
    EtcdAccounts,
    /// A client that keeps budgets in PostgreSQL
    Postgres,
    /// A client that keeps budgets in Redis
    Redis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    Server,
    Client,
}

/// The number of messages that a server has received; for a stream, the number of bytes.
#[derive(Clone, Default)]
pub struct Counter(Arc<AtomicU64>);

impl Counter {
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Creates certificates for a server, for a client, and for each name in `nodes`.
pub fn make_certificates(folder: &Path, nodes: &[&str]) -> Result<()> {
    tls::make(folder, nodes)
}

/// Runs the server or client until standard input is closed.
pub fn run(options: PeerOptions) -> Result<()> {
    // Log nothing without `RUST_LOG`, because logging would add to the measured time.
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    runtime(&options)?.block_on(async {
        match (options.role, options.protocol) {
            (Role::Server, Protocol::Ours | Protocol::OursAsTask) => ours::serve(&options).await,
            (Role::Server, Protocol::Streams) => streams::serve(&options).await,
            (Role::Server, Protocol::Unary | Protocol::Streaming) => grpc::serve(&options).await,
            (Role::Server, Protocol::Tcp) => tcp::serve(&options).await,
            (Role::Server, Protocol::Raft | Protocol::RaftInMemory) => raft::serve(&options).await,
            (Role::Server, Protocol::Shard) => shard::serve(&options).await,
            (Role::Server, Protocol::Keyspace) => keyspace::serve(&options).await,
            (Role::Server, Protocol::Fleet) => fleet::serve(&options).await,
            (Role::Server, Protocol::Workers) => workers::serve(&options).await,
            (Role::Server, Protocol::Agents | Protocol::AgentsInMemory) => agents::serve(&options).await,
            (Role::Client, Protocol::Fleet | Protocol::Workers | Protocol::Agents | Protocol::AgentsInMemory) => {
                bail!("this protocol has no client process; its clients run inside the nodes")
            }
            (
                Role::Server,
                Protocol::RaftInProcess
                | Protocol::OpenraftAlone
                | Protocol::Etcd
                | Protocol::EtcdZones
                | Protocol::Http
                | Protocol::HttpZones
                | Protocol::HttpKeys
                | Protocol::HttpBudgets
                | Protocol::HttpPaced
                | Protocol::HttpListeners
                | Protocol::HttpChats
                | Protocol::PostgresChats
                | Protocol::HttpAccounts
                | Protocol::PostgresAccounts
                | Protocol::EtcdAccounts
                | Protocol::Postgres
                | Protocol::Redis,
            ) => bail!("this protocol has no server of its own"),
            (Role::Client, Protocol::Ours | Protocol::OursAsTask) => ours::connect(&options).await,
            (Role::Client, Protocol::Streams) => work(streams::connect(&options).await?).await,
            (Role::Client, Protocol::Unary) => work(grpc::connect_unary(&options).await?).await,
            (Role::Client, Protocol::Streaming) => work(grpc::connect_streaming(&options).await?).await,
            (Role::Client, Protocol::Tcp) => work(tcp::connect(&options).await?).await,
            (Role::Client, Protocol::Raft | Protocol::RaftInMemory) => raft::connect(&options).await,
            (Role::Client, Protocol::Shard) => shard::connect(&options).await,
            (Role::Client, Protocol::Keyspace) => keyspace::connect(&options).await,
            (Role::Client, Protocol::RaftInProcess) => work(in_process::connect().await?).await,
            (Role::Client, Protocol::OpenraftAlone) => work(openraft_alone::connect().await?).await,
            (Role::Client, Protocol::Etcd) => work(etcd::connect(&options).await?).await,
            (Role::Client, Protocol::EtcdZones) => zones::run(etcd::connect_to_each(&options).await?).await,
            (Role::Client, Protocol::HttpZones) => zones::run(http::connect_to_each(&options).await?).await,
            (Role::Client, Protocol::Http) => work(http::connect_to_agents(&options).await?).await,
            (Role::Client, Protocol::HttpKeys) => work(http::connect_to_keys(&options).await?).await,
            (Role::Client, Protocol::HttpBudgets) => budget_load::run(http::connect_to_budgets(&options).await?).await,
            (Role::Client, Protocol::HttpPaced) => http::paced::run(&options).await,
            (Role::Client, Protocol::HttpListeners) => listeners::run(http::topics::connect(&options).await?).await,
            (Role::Client, Protocol::HttpChats) => chat_load::run(http::chats::connect(&options).await?).await,
            (Role::Client, Protocol::PostgresChats) => chat_load::run(postgres::chats::connect(&options).await?).await,
            (Role::Client, Protocol::HttpAccounts) => transfer_load::run(http::wallets::connect(&options).await?).await,
            (Role::Client, Protocol::PostgresAccounts) => {
                transfer_load::run(postgres::accounts::connect(&options).await?).await
            }
            (Role::Client, Protocol::EtcdAccounts) => transfer_load::run(etcd::connect(&options).await?).await,
            (Role::Client, Protocol::Postgres) => budget_load::run(postgres::connect(&options).await?).await,
            (Role::Client, Protocol::Redis) => budget_load::run(redis::connect(&options).await?).await,
        }
    })
}

/// Creates the tokio runtime. A Raft benchmark runs four processes (three nodes and a client) on two cores. The
/// processes use the least CPU time if each one runs its network I/O and its tasks on a single thread. For the same
/// reason, the database and HTTP clients also use a single thread. In the nodes, separate threads still write the Raft
/// logs and apply the commands.
fn runtime(options: &PeerOptions) -> io::Result<Runtime> {
    let has_one_thread = match options.protocol {
        Protocol::Raft | Protocol::Shard | Protocol::RaftInMemory => options.groups == 1,
        Protocol::Etcd | Protocol::EtcdZones | Protocol::Http | Protocol::HttpZones | Protocol::HttpKeys => true,
        Protocol::HttpBudgets | Protocol::HttpPaced | Protocol::Postgres | Protocol::Redis => true,
        Protocol::HttpListeners | Protocol::HttpChats | Protocol::PostgresChats => true,
        Protocol::HttpAccounts | Protocol::PostgresAccounts | Protocol::EtcdAccounts => true,
        Protocol::Agents | Protocol::AgentsInMemory if agents::has_one_thread() => {
            // Use the same runtime settings as a node of the `dist-agent` program.
            return Builder::new_multi_thread().worker_threads(1).enable_all().build();
        }
        _ => false,
    };
    if has_one_thread { Builder::new_current_thread().enable_all().build() } else { Runtime::new() }
}

/// Runs a server's command loop, which answers `count`.
async fn serve_commands(address: SocketAddr, counter: &Counter) -> Result<()> {
    println!("ready {address} {}", now_us());
    let mut input = input();
    while let Some(line) = input.recv().await {
        match line.as_str() {
            "count" => {
                let cpu_us = own_cpu_time().as_secs_f64() * 1e6;
                println!("{}", json!({ "count": counter.get(), "cpu_us": cpu_us, "now_us": now_us() }));
            }
            other => bail!("unknown server command {other:?}"),
        }
    }
    Ok(())
}

/// Runs a client's command loop, which runs each `work` command.
async fn work<C: Client>(client: C) -> Result<()> {
    println!("ready");
    let mut input = input();
    while let Some(line) = input.recv().await {
        let work = parse(&line).with_context(|| format!("invalid work command: {line:?}"))?;
        do_work(&client, work).await?;
    }
    Ok(())
}

async fn do_work<C: Client>(client: &C, work: Work) -> Result<()> {
    let measured = closed_loops(client, work, || println!("begin")).await?;
    println!("{}", measured.to_json());
    Ok(())
}

/// Returns the lines of the standard input. A thread reads them, and exits when the input is closed.
fn input() -> mpsc::UnboundedReceiver<String> {
    let (sender, input) = mpsc::unbounded_channel();
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    input
}

/// Divides a command's words into those before `work`, and the rest.
fn split_at_work<'a>(words: &'a [&'a str]) -> (&'a [&'a str], &'a [&'a str]) {
    words.split_at(words.iter().position(|word| *word == "work").unwrap_or(words.len()))
}

fn parse(line: &str) -> Result<Work> {
    let words: Vec<_> = line.split_whitespace().collect();
    let ["work", kind, bytes, tasks, warm_up, measure] = words[..] else { bail!("expected `work` and 5 values") };
    let kind = Kind::from_str(kind, false).map_err(anyhow::Error::msg)?;
    let ms = |text: &str| anyhow::Ok(Duration::from_millis(text.parse()?));
    Ok(Work { kind, bytes: bytes.parse()?, tasks: tasks.parse()?, warm_up: ms(warm_up)?, measure: ms(measure)? })
}

/// Returns the wall-clock time in microseconds, which is comparable between the processes of a machine.
pub fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}
