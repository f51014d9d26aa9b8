//! Clients of dist-agent's HTTP interface, with persistent connections. They send commands to counters, use budgets, or
//! put and get keys. They implement a minimal subset of HTTP, so that the benchmark measures the nodes and not the
//! client.

pub mod chats;
pub mod wallets;
pub mod paced;
pub mod topics;
pub mod requests;

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::agents::{AGENTS, QUOTA, key};
use super::budget_load::{Budgets, UNITS};
use super::shard::scattered;
use super::zones::NodeClient;
use super::{Client, PeerOptions};
use crate::numbered_keys::{NumberedKeys, batch_item};

/// The number of commands in a batch. A client library sends the commands of 256 callers in four concurrent requests.
pub const BATCH_COMMANDS: usize = 64;
/// The name of the keyspace (a named set of keys) that holds all keys of the benchmark.
const KEYSPACE: &str = "bench";
/// How long the nodes may take to start and become ready for requests.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of commands in flight while the agents are created.
const CONCURRENCY: usize = 64;
/// The maximum size of a response's status line and headers.
const MAX_HEAD_BYTES: usize = 16 << 10;

const JSON: &str = "content-type: application/json\r\n";
const TIMEOUT: &str = "x-timeout-ms: 30000\r\n";
const BYTES: &str = "content-type: application/octet-stream\r\n";

/// A module of counters, and its command that adds 1.
type AddOne = (&'static str, &'static str);
const ADD_ONE: AddOne = ("counter", r#"{"add":1}"#);
const ADD_ONE_IN_APP: AddOne = ("tally", r#"{"add":{"amount":1}}"#);

/// The nodes' addresses and a pool of connections to them. Clones share the pool.
#[derive(Clone)]
struct Nodes {
    inner: Arc<Inner>,
}

struct Inner {
    addresses: Vec<SocketAddr>,
    /// The idle connections. The pool grows to the peak number of requests in flight, and its connections are spread
    /// over the nodes.
    free: Mutex<Vec<Connection>>,
    connected: AtomicU64,
}

/// A connection, and a buffer with the bytes of its latest response.
struct Connection {
    stream: TcpStream,
    read: Vec<u8>,
}

impl Nodes {
    /// Waits until all nodes are ready for requests.
    async fn ready(options: &PeerOptions) -> Result<Nodes> {
        let addresses: Vec<_> = options.members.iter().map(|member| member.address).collect();
        ensure!(!addresses.is_empty(), "no node");
        for node in &addresses {
            let start = Instant::now();
            while !is_ready(*node).await {
                ensure!(start.elapsed() < WAIT_LIMIT, "the node at {node} does not serve after {WAIT_LIMIT:?}");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(Nodes::new(addresses))
    }

    fn new(addresses: Vec<SocketAddr>) -> Nodes {
        let (free, connected) = (Mutex::default(), AtomicU64::new(0));
        Nodes { inner: Arc::new(Inner { addresses, free, connected }) }
    }

    /// Returns an empty pool for the same nodes. Use it after a pause, because a node closes idle connections.
    fn reconnected(&self) -> Nodes {
        Nodes::new(self.inner.addresses.clone())
    }

    fn free(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.inner.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an idle connection, or opens a new one. After reading the response, the caller should put the connection
    /// into the pool with `give_back`.
    async fn take(&self) -> Result<Connection> {
        let free = self.free().pop();
        match free {
            Some(connection) => Ok(connection),
            None => {
                let number = self.inner.connected.fetch_add(1, Ordering::Relaxed) as usize;
                Connection::open(self.inner.addresses[number % self.inner.addresses.len()]).await
            }
        }
    }

    fn give_back(&self, connection: Connection) {
        self.free().push(connection);
    }

    /// Creates the quota of the benchmark's agents, without a limit.
    async fn create_quota(&self) -> Result<()> {
        self.put(&request("PUT", &format!("/v1/quotas/{QUOTA}"), JSON, br#"{"limit":null}"#), 204).await
    }

    async fn create_keyspace(&self, policy: &str) -> Result<()> {
        // Raise the timeout. The node responds only once the new keyspace's shards are ready for requests, which may
        // take longer than the default timeout.
        let timeout_header = format!("x-timeout-ms: {}\r\n", WAIT_LIMIT.as_millis());
        self.put(&request("PUT", &format!("/v1/keyspaces/{KEYSPACE}"), &timeout_header, policy.as_bytes()), 201).await
    }

    /// Sends a `GET`, and returns the JSON in its answer.
    async fn get(&self, path: &str) -> Result<Value> {
        let mut connection = self.take().await?;
        let (status, body) = connection.exchange(&request("GET", path, "", &[])).await?;
        ensure!(status == 200, "GET {path} was answered with {status}: {}", String::from_utf8_lossy(body));
        let answer = serde_json::from_slice(body)?;
        self.give_back(connection);
        Ok(answer)
    }

    /// Returns the description of the first agent, which names the leader and the replicas of its shard.
    async fn first_agent(&self) -> Result<Value> {
        self.get(&format!("/v1/agents/{QUOTA}/counter/{}", key(0))).await
    }

    /// Puts all agents into one shard, which has a replica on every node.
    async fn use_one_shard(&self) -> Result<()> {
        self.use_shards(1, &format!("/v1/agents/{QUOTA}/counter/{}", key(0))).await
    }

    /// Sets the number of the agents' shards, and waits until the agent at the path `agent` has a replica on every node.
    async fn use_shards(&self, shards: u64, agent: &str) -> Result<()> {
        let (path, replicas) = (format!("/v1/keyspaces/{AGENTS_KEYSPACE}"), self.inner.addresses.len());
        let policy = json!({ "min_shards": shards, "max_shards": shards, "replicas": replicas }).to_string();
        self.put(&request("PUT", &path, JSON, policy.as_bytes()), 204).await?;
        let start = Instant::now();
        loop {
            let (keyspace, agent) = (self.get(&path).await?, self.get(agent).await?);
            let is_everywhere = agent["replicas"].as_array().is_some_and(|nodes| nodes.len() == replicas);
            if keyspace["shards"] == shards && keyspace["moves"] == 0 && is_everywhere {
                return Ok(());
            }
            ensure!(start.elapsed() < WAIT_LIMIT, "{policy} is not reached after {WAIT_LIMIT:?}: {keyspace}, {agent}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends commands in one request, and expects a reply to each.
    async fn batch(&self, items: &[String]) -> Result<()> {
        let body = format!(r#"{{"ordered":false,"commands":[{}]}}"#, items.join(","));
        let post = request("POST", &format!("/v1/agents/{QUOTA}"), &[JSON, TIMEOUT].concat(), body.as_bytes());
        let mut connection = self.take().await?;
        let (status, answer) = connection.exchange(&post).await?;
        let answer = std::str::from_utf8(answer)?;
        let replies = answer.matches(r#""reply":"#).count();
        ensure!(status == 200 && replies == items.len(), "a batch was answered with {status}: {answer}");
        self.give_back(connection);
        Ok(())
    }

    /// Sends a `PUT`, and expects an answer with this status.
    async fn put(&self, request: &[u8], expected: u16) -> Result<()> {
        let mut connection = self.take().await?;
        let (status, body) = connection.exchange(request).await?;
        ensure!(status == expected, "a PUT was answered with {status}: {}", String::from_utf8_lossy(body));
        self.give_back(connection);
        Ok(())
    }
}

async fn is_ready(node: SocketAddr) -> bool {
    let Ok(mut connection) = Connection::open(node).await else { return false };
    matches!(connection.exchange(&request("GET", "/readyz", "", &[])).await, Ok((200, _)))
}

/// Sends commands to agents.
#[derive(Clone)]
pub struct Commands {
    nodes: Nodes,
    add: AddOne,
    /// One prebuilt HTTP request per agent, which carries the command for that agent.
    requests: Arc<[Vec<u8>]>,
    next: Arc<AtomicU64>,
}

/// Waits until all nodes serve requests, and creates the agents by sending a first command to each.
pub async fn connect_to_agents(options: &PeerOptions) -> Result<Commands> {
    let nodes = Nodes::ready(options).await?;
    nodes.create_quota().await?;
    create_counters(nodes, ADD_ONE).await
}

async fn create_counters(nodes: Nodes, add: AddOne) -> Result<Commands> {
    let command = |agent| add_one(add, agent, JSON);
    let commands = Commands { nodes, add, requests: (0..AGENTS).map(command).collect(), next: Arc::default() };
    let activations = futures_util::stream::iter(commands.requests.iter()).map(|request| commands.send(request));
    activations.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(commands)
}

fn add_one((module, command): AddOne, agent: u64, headers: &str) -> Vec<u8> {
    request("POST", &format!("/v1/agents/{QUOTA}/{module}/{}/command", key(agent)), headers, command.as_bytes())
}

impl Commands {
    fn random_agent(&self) -> u64 {
        scattered(self.next.fetch_add(1, Ordering::Relaxed)) % AGENTS
    }

    async fn send(&self, command: &[u8]) -> Result<()> {
        let mut connection = self.nodes.take().await?;
        let (status, body) = connection.exchange(command).await?;
        let body = String::from_utf8_lossy(body);
        ensure!(status == 200 && body.starts_with(r#"{"reply":"#), "a command was answered with {status}: {body}");
        self.nodes.give_back(connection);
        Ok(())
    }
}

impl Client for Commands {
    async fn write(&self, _task: u64, _body: &[u8]) -> Result<()> {
        self.send(&self.requests[self.random_agent() as usize]).await
    }
}

/// Sends commands to agents through a single node.
#[derive(Clone)]
pub struct OneNode {
    name: String,
    commands: Commands,
    keys: NumberedKeys,
    sends_keys: bool,
    sends_batches: bool,
}

/// Creates the agents, and puts them into one shard that every node replicates. Returns a client for each node.
pub async fn connect_to_each(options: &PeerOptions) -> Result<Vec<OneNode>> {
    let all = connect_to_agents(options).await?;
    all.nodes.use_one_shard().await?;
    // An app's nodes need the built-in counters, too, because `first_agent` finds the leader through one of them.
    let all = if options.app { create_counters(all.nodes.reconnected(), ADD_ONE_IN_APP).await? } else { all };
    let keys = NumberedKeys::default();
    let clients = options.members.iter().map(|member| OneNode {
        name: member.name.clone(),
        commands: Commands { nodes: Nodes::new(vec![member.address]), ..all.clone() },
        keys: keys.clone(),
        sends_keys: false,
        sends_batches: false,
    });
    Ok(clients.collect())
}

impl Client for OneNode {
    async fn write(&self, task: u64, body: &[u8]) -> Result<()> {
        let commands = &self.commands;
        if self.sends_batches {
            let (mut open, mut items) = (Vec::new(), Vec::new());
            for _ in 0..BATCH_COMMANDS {
                if self.sends_keys {
                    open.push(self.keys.take());
                }
                items.push(batch_item(commands.add.0, &key(commands.random_agent()), commands.add.1, open.last()));
            }
            commands.nodes.batch(&items).await
        } else if self.sends_keys {
            let open = self.keys.take();
            let headers = format!("{JSON}{TIMEOUT}{}", open.headers());
            commands.send(&add_one(commands.add, commands.random_agent(), &headers)).await
        } else {
            commands.write(task, body).await
        }
    }
}

impl NodeClient for OneNode {
    async fn leads(&self) -> Result<bool> {
        Ok(self.commands.nodes.reconnected().first_agent().await?["leader"] == self.name.as_str())
    }

    /// With the word `keys`, each command has an idempotency key. With `batches`, each write is a batch of commands.
    fn for_round(&self, words: &[&str]) -> Self {
        OneNode {
            commands: Commands { nodes: self.commands.nodes.reconnected(), ..self.commands.clone() },
            sends_keys: words.contains(&"keys"),
            sends_batches: words.contains(&"batches"),
            ..self.clone()
        }
    }
}

/// Sends requests to budgets.
#[derive(Clone)]
pub struct HttpBudgets {
    nodes: Nodes,
}

/// Waits until all nodes are ready for requests, and creates the quota of the budgets.
pub async fn connect_to_budgets(options: &PeerOptions) -> Result<HttpBudgets> {
    let nodes = Nodes::ready(options).await?;
    nodes.create_quota().await?;
    Ok(HttpBudgets { nodes })
}

/// Returns the command that creates a budget.
fn set_budget() -> String {
    json!({ "set": { "credits": { "units": UNITS } } }).to_string()
}

impl HttpBudgets {
    /// Creates budgets in one request.
    async fn create_all(&self, budgets: Range<u64>) -> Result<()> {
        let set = set_budget();
        let items = Vec::from_iter(budgets.map(|budget| batch_item("budget", &key(budget), &set, None)));
        self.nodes.batch(&items).await
    }

    /// Posts `body` to a budget's route `command` or `query`. Returns the answer, which must begin with `expected`.
    async fn post(&self, budget: u64, route: &str, body: &str, expected: &str) -> Result<String> {
        let path = format!("/v1/agents/{QUOTA}/budget/{}/{route}", key(budget));
        let post = request("POST", &path, JSON, body.as_bytes());
        let mut connection = self.nodes.take().await?;
        let (status, answer) = connection.exchange(&post).await?;
        let answer = String::from_utf8_lossy(answer).into_owned();
        ensure!(status == 200 && answer.starts_with(expected), "{body} was answered with {status}: {answer}");
        self.nodes.give_back(connection);
        Ok(answer)
    }
}

impl Budgets for HttpBudgets {
    async fn create(&self, budget: u64) -> Result<()> {
        self.post(budget, "command", &set_budget(), r#"{"reply":"#).await.map(drop)
    }

    async fn take_one(&self, _caller: u64, budget: u64) -> Result<()> {
        self.post(budget, "command", r#"{"take":{"credits":1}}"#, r#"{"reply":{"taken":"#).await.map(drop)
    }

    async fn used(&self, budget: u64) -> Result<u64> {
        let text = self.post(budget, "query", r#""usage""#, r#"{"answer":"#).await?;
        let answer: Value = serde_json::from_str(&text)?;
        answer["answer"]["usage"]["credits"]["used"].as_u64().with_context(|| format!("no used units in {text}"))
    }
}

/// Puts and gets the keys of a keyspace.
#[derive(Clone)]
pub struct Keys {
    nodes: Nodes,
}

/// The keyspace's policy: start with one shard, and add shards as the load grows.
const POLICY: &str = r#"{"min_shards":1,"max_load_per_shard":700000}"#;

/// Waits until all nodes are ready for requests, and creates the keyspace.
pub async fn connect_to_keys(options: &PeerOptions) -> Result<Keys> {
    let nodes = Nodes::ready(options).await?;
    nodes.create_keyspace(POLICY).await?;
    Ok(Keys { nodes })
}

fn path_of(key: u64) -> String {
    format!("/v1/kv/{KEYSPACE}/key-{key}")
}

impl Client for Keys {
    /// Sends a request that costs a node no work.
    async fn call(&self, _body: &[u8]) -> Result<()> {
        let mut connection = self.nodes.take().await?;
        let (status, _) = connection.exchange(&request("GET", "/healthz", "", &[])).await?;
        ensure!(status == 200, "a GET of /healthz was answered with {status}");
        self.nodes.give_back(connection);
        Ok(())
    }

    async fn write(&self, key: u64, body: &[u8]) -> Result<()> {
        self.nodes.put(&request("PUT", &path_of(key), BYTES, body), 204).await
    }

    async fn read(&self, key: u64, body: &[u8]) -> Result<()> {
        let get = request("GET", &path_of(key), "", &[]);
        let mut connection = self.nodes.take().await?;
        let (status, found) = connection.exchange(&get).await?;
        ensure!(status == 200, "a GET was answered with {status}: {}", String::from_utf8_lossy(found));
        ensure!(found == body, "key {key} has a wrong value");
        self.nodes.give_back(connection);
        Ok(())
    }
}

/// Encodes a request. Each header in `headers` must end with `\r\n`.
fn request(method: &str, path: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: bench\r\n{headers}content-length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

impl Connection {
    async fn open(node: SocketAddr) -> Result<Connection> {
        let stream = TcpStream::connect(node).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, read: Vec::with_capacity(1_024) })
    }

    /// Sends a request, and reads the status and the body of its answer.
    async fn exchange(&mut self, request: &[u8]) -> Result<(u16, &[u8])> {
        self.stream.write_all(request).await?;
        self.read.clear();
        loop {
            if let Some((status, body)) = answer(&self.read)? {
                return Ok((status, &self.read[body]));
            }
            let bytes = self.stream.read_buf(&mut self.read).await?;
            ensure!(bytes > 0, "the node closed the connection");
        }
    }
}

/// Returns the status, and the range of the body; `None` until the whole answer has arrived.
fn answer(read: &[u8]) -> Result<Option<(u16, Range<usize>)>> {
    let Some(end) = read.windows(4).position(|four| four == b"\r\n\r\n") else {
        ensure!(read.len() < MAX_HEAD_BYTES, "the response's headers are too long");
        return Ok(None);
    };
    let head = std::str::from_utf8(&read[..end])?;
    let mut lines = head.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).context("no status")?.parse()?;
    let length = |line: &str| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>())
    };
    // Without a `content-length` header, there is no body: the node never uses chunked encoding for these requests.
    let length = lines.find_map(length).transpose()?.unwrap_or(0);
    let body = end + 4..end + 4 + length;
    Ok((read.len() >= body.end).then_some((status, body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_its_headers_and_then_its_bytes() {
        let put = b"PUT /k HTTP/1.1\r\nhost: bench\r\nx-a: b\r\ncontent-length: 2\r\n\r\n\0\xFF";
        assert_eq!(request("PUT", "/k", "x-a: b\r\n", &[0, 0xFF]), put);
        assert_eq!(request("GET", "/k", "", &[]), b"GET /k HTTP/1.1\r\nhost: bench\r\ncontent-length: 0\r\n\r\n");
    }

    #[test]
    fn an_answer_is_there_when_its_last_byte_is() {
        let text = b"HTTP/1.1 200 OK\r\nContent-Type: a/b\r\nContent-Length: 11\r\n\r\n{\"reply\":7}";
        for length in 0..text.len() {
            assert_eq!(answer(&text[..length]).unwrap(), None, "{length} bytes");
        }
        let (status, body) = answer(text).unwrap().unwrap();
        assert_eq!((status, &text[body]), (200, &b"{\"reply\":7}"[..]));
        let empty = b"HTTP/1.1 204 No Content\r\ndate: x\r\n\r\n";
        assert_eq!(answer(empty).unwrap(), Some((204, empty.len()..empty.len())));
        assert!(answer(b"nothing\r\n\r\n").is_err());
        assert!(answer(&[b'x'; MAX_HEAD_BYTES]).is_err());
    }
}
