//! Test support: clusters of real processes on loopback, and a small HTTP client. All processes end with the test, even
//! if it fails.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufRead;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use dist_agent_backup::format::{self, BLOCK_HEAD_BYTES, Block, HEAD_BYTES};
use serde_json::Value;
use tempfile::TempDir;
pub use testkit::{Process, example, free_tcp, free_udp, number_from, wait::until};

/// The timeout for a cluster to become ready.
pub const START: Duration = Duration::from_secs(40);

/// Waits until `count` returns at least `goal`, and returns that number. Panics if the number stops growing for
/// `max_pause`. Use this for work whose total time depends on the machine's load.
pub fn until_count(max_pause: Duration, what: &str, goal: usize, mut count: impl FnMut() -> usize) -> usize {
    let mut reached = 0;
    while reached < goal {
        reached = until(max_pause, what, || match count() {
            now if now > reached => Ok(now),
            now => Err(format!("stalled at {now} of {goal}")),
        });
    }
    reached
}

/// Returns a file with these options of sinks, and the flag that names the file.
pub fn sink_options(text: &str) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let flag = format!("--sink-options={}", file.path().display());
    (file, flag)
}

/// Returns a command for the program under test.
pub fn program() -> Command {
    command_of(Path::new(NODE))
}

const NODE: &str = env!("CARGO_BIN_EXE_dist-agent");

/// Returns a command for another executable, without the variables of the caller that would configure it.
pub fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("DIST_AGENT_")) {
        command.env_remove(name);
    }
    // Without credentials for a bucket, `ctl` would ask the metadata service of a cloud.
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command
}

/// Runs the program until it exits. Returns its exit code, and its standard error followed by its standard output.
pub fn run(arguments: &[&str]) -> (i32, String) {
    run_command(program().args(arguments))
}

/// Like [`run`], but takes a prepared command.
pub fn run_command(command: &mut Command) -> (i32, String) {
    let mut process = Process::spawn(command.stdout(Stdio::piped()));
    let code = process.wait(Duration::from_secs(20)).code().unwrap();
    let text = process.read_to_end();
    assert!(!text.contains("panicked"), "{text}");
    (code, text)
}

/// Runs `ctl` on the client's node, like [`run`]. The arguments in `line` are separated by spaces.
pub fn ctl(client: &Client, line: &str) -> (i32, String) {
    run_command(program().args(["ctl", "--http", &client.address.to_string()]).args(line.split(' ')))
}

/// Starts a process, and closes its standard output after `count` lines.
pub fn head(command: &mut Command, count: usize) -> Process {
    Process::spawn_filtered(command.stdout(Stdio::piped()), &|lines| Box::new(lines.take(count)))
}

/// Reads an HTTP request. Returns its headers, with the request line under the name "", and its body. Returns `None` if
/// the connection ends before the request.
pub fn read_request(stream: &mut dyn BufRead) -> Option<(BTreeMap<String, String>, Vec<u8>)> {
    let mut head = BTreeMap::new();
    while let Some(line) = Some(stream.lines().next()?.ok()?).filter(|line| !line.is_empty()) {
        let (name, value) = line.split_once(": ").unwrap_or(("", &line));
        head.insert(name.to_owned(), value.to_owned());
    }
    let length = head.iter().find(|(name, _)| name.eq_ignore_ascii_case("Content-Length"));
    let mut body = vec![0; length.map_or(0, |(_, length)| length.parse().unwrap())];
    stream.read_exact(&mut body).ok()?;
    Some((head, body))
}

/// One node of a cluster.
pub struct NodeProcess {
    name: String,
    /// The executable for the next start.
    pub program: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(&'static str, String)>,
    log: std::path::PathBuf,
    process: Option<Process>,
    pub client: Client,
}

impl NodeProcess {
    pub fn start(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = command_of(&self.program);
        command.args(&self.arguments).envs(self.environment.iter().cloned()).stderr(log);
        self.process = Some(Process::spawn(&mut command));
    }

    /// Sets an environment variable for the next start.
    pub fn set(&mut self, variable: &'static str, value: &str) {
        self.environment.push((variable, value.to_owned()));
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().unwrap()
    }

    pub fn argument_after(&self, flag: &str) -> String {
        let at = self.arguments.iter().position(|argument| argument == flag).unwrap();
        self.arguments[at + 1].clone()
    }

    /// Returns everything that the node has written to standard error.
    pub fn logged(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains this text.
    pub fn wait_until_logged(&self, text: &str) {
        until(START, text, || self.logged().contains(text).then_some(()));
    }

    /// Waits until the node answers.
    fn wait_until_it_serves(&mut self) {
        until(START, "the node answers", || {
            let ended = self.process().status();
            assert!(ended.is_none(), "{} ended ({ended:?}); its log:\n{}", self.name, self.logged());
            self.client.try_get("/healthz")
        });
    }

    pub fn wait_until_ready(&self) {
        let ready = || self.client.try_get("/readyz").filter(|response| response.status == 200);
        until(START, &format!("{} is ready", self.name), || ready().ok_or_else(|| self.logged()));
    }
}

/// A cluster of processes.
pub struct Cluster {
    pub nodes: Vec<NodeProcess>,
    directory: TempDir,
}

impl Cluster {
    /// Starts nodes n1, n2, … in memory or on disk, and waits until all are ready. `more` has extra arguments for each
    /// node.
    pub fn start(count: usize, in_memory: bool, more: &[&str]) -> Self {
        Self::of(Path::new(NODE), count, in_memory, more)
    }

    /// Like [`Self::start`], but starts the nodes from the executable `program`.
    pub fn of(program: &Path, count: usize, in_memory: bool, more: &[&str]) -> Self {
        Self::with(program, &[], count, in_memory, more)
    }

    /// Like [`Self::of`], but also sets environment variables for the nodes.
    pub fn with(
        program: &Path,
        environment: &[(&'static str, &str)],
        count: usize,
        in_memory: bool,
        more: &[&str],
    ) -> Self {
        Self::with_flags_for_each(program, environment, in_memory, &vec![more; count])
    }

    /// Like [`Self::with`], but starts one node for each list of extra arguments in `more`.
    pub fn with_flags_for_each(
        program: &Path,
        environment: &[(&'static str, &str)],
        in_memory: bool,
        more: &[&[&str]],
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses: Vec<(SocketAddr, SocketAddr)> = more.iter().map(|_| (free_udp(), free_tcp())).collect();
        let nodes = (0..more.len()).map(|at| node(directory.path(), at, &addresses, in_memory, more[at])).collect();
        let mut cluster = Self { nodes, directory };
        for node in &mut cluster.nodes {
            node.program = program.to_owned();
            environment.iter().for_each(|(variable, value)| node.set(variable, value));
            node.start();
        }
        // Check that every process is alive before waiting for readiness. If one node has exited immediately, the
        // others wait for it and never become ready.
        for node in cluster.nodes.iter_mut().rev() {
            node.wait_until_it_serves();
        }
        for node in &cluster.nodes {
            node.wait_until_ready();
        }
        cluster
    }

    /// Returns an additional in-memory node, which is not started yet. `seeds` has the flags that name its seeds.
    pub fn joiner(&self, name: &str, seeds: &[&str]) -> NodeProcess {
        let (listen, http) = (format!("localhost:{}", free_udp().port()), free_tcp());
        let tls = self.nodes[0].argument_after("--dev-tls");
        let own =
            ["node", "--name", name, "--memory", "--listen", &listen, "--http", &http.to_string(), "--dev-tls", &tls];
        let arguments = own.iter().chain(seeds).map(|&argument| argument.to_owned()).collect();
        let log = self.directory.path().join(format!("{name}.log"));
        let (name, program) = (name.to_owned(), self.nodes[0].program.clone());
        NodeProcess { name, program, arguments, environment: Vec::new(), log, process: None, client: Client::new(http) }
    }

    /// Returns a directory for files of the test.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn client(&self, at: usize) -> &Client {
        &self.nodes[at % self.nodes.len()].client
    }
}

fn node(
    directory: &Path,
    at: usize,
    addresses: &[(SocketAddr, SocketAddr)],
    in_memory: bool,
    more: &[&str],
) -> NodeProcess {
    let name = format!("n{}", at + 1);
    let (listen, http) = addresses[at];
    let text = |path: &Path| path.display().to_string();
    let mut arguments: Vec<String> = ["node", "--name", &name, "--zone", &format!("z{at}")].map(str::to_owned).to_vec();
    arguments.extend(["--listen".into(), listen.to_string(), "--http".into(), http.to_string()]);
    arguments.extend(["--dev-tls".into(), text(&directory.join("tls"))]);
    for (seed, _) in addresses {
        arguments.extend(["--seed".into(), seed.to_string()]);
    }
    arguments.extend(["--bootstrap-expect".into(), addresses.len().to_string()]);
    if in_memory {
        arguments.push("--memory".into());
    } else {
        arguments.extend(["--data-dir".into(), text(&directory.join(&name))]);
    }
    arguments.extend(more.iter().map(|&argument| argument.to_owned()));
    let log = directory.join(format!("{name}.log"));
    NodeProcess {
        name,
        program: NODE.into(),
        arguments,
        environment: Vec::new(),
        log,
        process: None,
        client: Client::new(http),
    }
}

/// A node's HTTP response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: ureq::http::HeaderMap,
    pub body: Vec<u8>,
}

impl Response {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the error code in the body of an error response.
    pub fn error(&self) -> String {
        let json = self.json();
        assert!(json["message"].as_str().is_some_and(|message| !message.is_empty()), "{json}");
        json["error"].as_str().unwrap().to_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        self
    }

    #[track_caller]
    pub fn expect_error(self, status: u16, code: &str) -> Self {
        let response = self.expect(status);
        assert_eq!(response.error(), code);
        response
    }
}

/// The size of the HTTP client's buffers. It is large enough for the headers of any response.
const BUFFER_BYTES: usize = 32 << 10;

/// An HTTP client for one node.
#[derive(Clone)]
pub struct Client {
    agent: ureq::Agent,
    pub address: SocketAddr,
}

impl Client {
    pub fn new(address: SocketAddr) -> Self {
        let config = ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(30)));
        // Use a new connection for each request. If the server closed a pooled connection, the next request would fail
        // as if the node were down.
        let config = config.max_idle_connections(0).max_idle_connections_per_host(0);
        // Use small buffers to save time, because each new connection zeroes its buffers. The default size is 128 KiB.
        let config = config.input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES);
        let config = config.http_status_as_error(false).proxy(None).max_redirects(0).build();
        Self { agent: config.into(), address }
    }

    /// Sends a request. Returns `None` if no response arrives.
    pub fn try_send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> Option<Response> {
        let mut request = ureq::http::Request::builder().method(method).uri(format!("http://{}{path}", self.address));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let sent = match body {
            Some(body) => self.agent.run(request.body(body.to_vec()).unwrap()),
            None => self.agent.run(request.body(()).unwrap()),
        };
        let sent = sent.inspect_err(|error| eprintln!("{method} {path}: {error}"));
        let (parts, mut body) = sent.ok()?.into_parts();
        let body = body.with_config().limit(64 << 20).read_to_vec().ok()?;
        Some(Response { status: parts.status.as_u16(), headers: parts.headers, body })
    }

    #[track_caller]
    pub fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Response {
        self.try_send(method, path, headers, body).unwrap_or_else(|| panic!("{method} {path}: no answer"))
    }

    pub fn try_get(&self, path: &str) -> Option<Response> {
        self.try_send("GET", path, &[], None)
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Response {
        self.send("GET", path, &[], None)
    }

    #[track_caller]
    pub fn delete(&self, path: &str) -> Response {
        self.send("DELETE", path, &[], None)
    }

    #[track_caller]
    pub fn put(&self, path: &str, body: impl AsRef<[u8]>) -> Response {
        self.send("PUT", path, &[], Some(body.as_ref()))
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Response {
        self.send("POST", path, &[], Some(body.as_ref()))
    }

    /// Sends a command to an agent in the quota `q`. `agent` has the format `MODULE/KEY`.
    #[track_caller]
    pub fn command(&self, agent: &str, command: &str) -> Response {
        self.post(&format!("/v1/agents/q/{agent}/command"), command)
    }

    #[track_caller]
    pub fn query(&self, agent: &str, query: &str) -> Response {
        self.post(&format!("/v1/agents/q/{agent}/query"), query)
    }

    #[track_caller]
    pub fn put_quota(&self, quota: &str, limit: &str) {
        self.put(&format!("/v1/quotas/{quota}"), format!("{{\"limit\": {limit}}}")).expect(204);
    }
}

/// Removes the field `bytes` from a quota. In a new cluster, it is missing for a moment.
pub fn without_bytes(mut quota: Value) -> Value {
    quota.as_object_mut().unwrap().remove("bytes");
    quota
}

/// Returns the encoded blocks of a backup file, with its seals.
pub fn split_backup(file: impl AsRef<Path>) -> Vec<Vec<u8>> {
    let bytes = std::fs::read(file).unwrap();
    let (mut rest, mut all) = (&bytes[HEAD_BYTES..], Vec::new());
    while let Some(head) = rest.first_chunk() {
        all.push(rest.split_off(..BLOCK_HEAD_BYTES + format::block_bytes(*head).unwrap()).unwrap().to_vec());
    }
    all
}

/// Returns the blocks of a backup file, without its seals.
pub fn read_backup(file: impl AsRef<Path>) -> Vec<Block> {
    split_backup(file).iter().map(|bytes| Block::from_bytes(bytes).unwrap()).filter(|block| !block.is_seal()).collect()
}

/// Writes a backup file as earlier releases did.
pub fn write_unsealed_backup(file: impl AsRef<Path>, blocks: &[Block]) {
    std::fs::write(file, [format::head(), blocks.iter().flat_map(Block::to_bytes).collect()].concat()).unwrap();
}
