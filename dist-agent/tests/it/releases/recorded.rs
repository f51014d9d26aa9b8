//! A cluster on a recorded data set. Each node can run any program.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Client, Process, Response, START, command_of, ctl, free_tcp, free_udp, read_request, until};

/// The previous release, from which nodes are upgraded one by one.
pub const PREVIOUS: &str = "fc660ec";
/// The forms of [`PREVIOUS`]. Today's program raises older data to these forms.
pub const PREVIOUS_FORMS: u32 = 6;

/// The number of nodes in a set.
pub const NODES: usize = 3;

/// Returns the program under test.
pub fn today() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_dist-agent"))
}

/// Returns the program of a release, from the folder `DIST_AGENT_RELEASES`. If that variable is not set, prints a note,
/// and returns `None`.
pub fn released(commit: &str) -> Option<tempfile::TempPath> {
    let Some(folder) = std::env::var_os("DIST_AGENT_RELEASES") else {
        eprintln!("skipped: set DIST_AGENT_RELEASES to a folder with the program of {commit}, as *{commit}*.node.xz");
        return None;
    };
    let is_wanted = |name: &str| name.contains(commit) && name.ends_with(".node.xz");
    let mut files =
        std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{folder:?}: {error}")).map(Result::unwrap);
    let packed = files.find(|file| is_wanted(&file.file_name().to_string_lossy()));
    let packed = packed.unwrap_or_else(|| panic!("{folder:?} has no file *{commit}*.node.xz")).path();
    // A shell writes the file. If this process did, the child of another test could inherit the open file, and the
    // program could not start meanwhile.
    let program = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let script = r#"rm "$2" && xz --decompress --stdout "$1" > "$2" && chmod 700 "$2""#;
    assert!(Command::new("sh").args(["-c", script, "sh"]).arg(packed).arg(&program).status().unwrap().success());
    Some(program)
}

/// The nodes n1, n2 and n3 of a set, and n4, whose directory is empty. They use free ports, not the recorded ones.
pub struct Recorded {
    nodes: Vec<Node>,
    /// The content of the set's `answers.json`.
    answers: Value,
    /// The number of calls of [`Self::write`].
    writes: u32,
    sink: Sink,
    /// Further flags for the next starts.
    pub flags: Vec<String>,
    directory: TempDir,
}

struct Node {
    listen: SocketAddr,
    client: Client,
    process: Option<Process>,
}

impl Recorded {
    /// Unpacks a set. No node runs yet.
    pub fn unpack(set: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let archive = format!("{}/tests/it/releases/sets/{set}.tar.xz", env!("CARGO_MANIFEST_DIR"));
        assert!(Command::new("tar").args(["-xJf", &archive, "-C"]).arg(directory.path()).status().unwrap().success());
        let answers = serde_json::from_slice(&std::fs::read(directory.path().join("answers.json")).unwrap()).unwrap();
        let node = |_| Node { listen: free_udp(), client: Client::new(free_tcp()), process: None };
        Self {
            nodes: (0..=NODES).map(node).collect(),
            answers,
            writes: 0,
            sink: Sink::start(),
            flags: Vec::new(),
            directory,
        }
    }

    pub fn data_directory(&self, at: usize) -> PathBuf {
        self.directory.path().join(format!("n{}", at + 1))
    }

    pub fn client(&self, at: usize) -> &Client {
        &self.nodes[at].client
    }

    /// Returns the standard error of a node's latest process.
    pub fn logged(&self, at: usize) -> String {
        std::fs::read_to_string(self.data_directory(at).with_extension("log")).unwrap_or_default()
    }

    /// Starts a node, and does not wait for it.
    pub fn spawn(&mut self, program: &Path, at: usize) {
        let (node, data) = (&self.nodes[at], self.data_directory(at));
        assert!(node.process.is_none(), "the node is running");
        let mut command = command_of(program);
        command.args(["node", &format!("--name=n{}", at + 1), &format!("--zone=z{at}")]);
        command.args([format!("--listen={}", node.listen), format!("--http={}", node.client.address)]);
        command.arg("--data-dir").arg(&data).arg("--dev-tls").arg(self.directory.path().join("tls"));
        command.args(self.nodes[..NODES].iter().map(|seed| format!("--seed={}", seed.listen)));
        // The programs of the sets without effects do not know this flag.
        if self.answers["pending"] != json!({}) {
            command.args(["down", "rejecting"].map(|name| format!("--sink={name}=http://{}/", self.sink.address)));
        }
        command.args(&self.flags).stderr(File::create(data.with_extension("log")).unwrap());
        self.nodes[at].process = Some(Process::spawn(&mut command));
    }

    /// Starts these nodes, and waits until they are ready.
    pub fn start(&mut self, program: &Path, nodes: &[usize]) {
        nodes.iter().for_each(|&at| self.spawn(program, at));
        for &at in nodes {
            until(START, "the node is ready", || {
                let ended = self.status(at);
                assert!(ended.is_none(), "the node has ended ({ended:?}):\n{}", self.logged(at));
                let ready = self.client(at).try_get("/readyz").filter(|response| response.status == 200);
                ready.ok_or_else(|| self.logged(at))
            });
        }
    }

    /// Returns the exit status of a node that was started, if it has ended.
    pub fn status(&mut self, at: usize) -> Option<ExitStatus> {
        self.nodes[at].process.as_mut().unwrap().status()
    }

    /// Kills all nodes with SIGKILL.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.process = None);
    }

    /// Waits until a node exits, and returns its exit code.
    pub fn wait_for_exit(&mut self, at: usize) -> Option<i32> {
        let mut process = self.nodes[at].process.take().unwrap();
        until(START, "the node exits", || process.status().ok_or_else(|| self.logged(at))).code()
    }

    /// Stops these nodes with SIGTERM.
    pub fn stop(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|&at| self.nodes[at].process.as_ref().unwrap().signal("TERM"));
        nodes.iter().for_each(|&at| assert_eq!(self.wait_for_exit(at), Some(0), "{}", self.logged(at)));
    }

    /// Returns the clients of the running nodes, in an endless cycle.
    fn running(&self) -> impl Iterator<Item = &Client> {
        self.nodes.iter().filter(|node| node.process.is_some()).map(|node| &node.client).cycle()
    }

    /// Returns the JSON at a path.
    pub fn get(&self, path: &str) -> Value {
        served(self.running().next().unwrap(), "GET", path, &[], None).json()
    }

    pub fn upgrade(&self) -> Value {
        self.get("/v1/upgrade")
    }

    /// Runs today's `ctl`, which must succeed.
    pub fn ctl(&self, line: &str) {
        let (code, text) = ctl(self.running().next().unwrap(), line);
        assert_eq!(code, 0, "{line}: {text}");
    }

    pub fn wait_for_forms(&self, forms: u32) {
        until(START, &format!("the cluster has forms {forms}"), || match self.upgrade() {
            upgrade if upgrade["forms"] == forms => Ok(()),
            upgrade => Err(upgrade.to_string()),
        });
    }

    /// Finalizes the upgrade to today's program.
    pub fn release(&self) {
        until(START, "all nodes answer", || {
            self.upgrade()["nodes"].as_array().unwrap().iter().all(|node| node["answers"] == true)
        });
        self.ctl("upgrade release");
        self.wait_for_forms(PREVIOUS_FORMS + 1);
    }

    /// Creates agents and keys through each running node. [`Self::check`] expects them from now on.
    pub fn write(&mut self) {
        self.writes += 1;
        let mut reads = Vec::new();
        for (number, client) in (0..NODES).zip(self.running()) {
            let (name, headers) = (format!("new{}-{number}", self.writes), [("Idempotency-Key", "test:1")]);
            let agent = format!("/v1/agents/{}/counter/{name}", ["acme", "free"][number % 2]);
            let added = served(client, "POST", &format!("{agent}/command"), &headers, Some(r#"{"add": 7}"#));
            assert_eq!(added.json()["reply"], 7);
            let (query, answer) = (format!("{agent}/query"), r#"{"answer": 7}"#);
            reads.push(json!({"method": "POST", "path": query, "body": r#""get""#, "answer": answer}));
            let key = format!("/v1/kv/plain/{name}");
            served(client, "PUT", &key, &headers, Some(&name));
            reads.push(json!({"method": "GET", "path": key, "answer": name}));
        }
        self.answers["requests"].as_array_mut().unwrap().extend(reads);
    }

    /// Compares all answers with the recorded ones, and checks that no replica has stopped. The requests include
    /// retries with idempotency keys, each followed by a read that would show a second run.
    pub fn check(&self) {
        for (request, client) in self.answers["requests"].as_array().unwrap().iter().zip(self.running()) {
            let text = |field: &str| request[field].as_str();
            let headers = request["headers"].as_object().into_iter().flatten();
            let headers: Vec<_> = headers.map(|(name, value)| (&**name, value.as_str().unwrap())).collect();
            let response = served(client, text("method").unwrap(), text("path").unwrap(), &headers, text("body"));
            let (now, then) = (String::from_utf8(response.body).unwrap(), text("answer").unwrap());
            let parse = |body: &str| serde_json::from_str(body).unwrap_or_else(|_| json!(body));
            assert!(includes(&parse(&now), &parse(then)), "the answer is {now}, but was recorded as {request}");
        }
        for (quota, limit) in self.answers["quotas"].as_object().unwrap() {
            assert_eq!(&self.get(&format!("/v1/quotas/{quota}"))["limit"], limit, "{quota}");
        }
        if self.nodes[..NODES].iter().all(|node| node.process.is_some()) {
            until(START, "all replicas work", || {
                let groups = self.get("/v1/groups");
                let works = |group: &Value| group["unable"].as_array().is_none_or(Vec::is_empty);
                groups["groups"].as_array().unwrap().iter().all(works).then_some(()).ok_or(groups.to_string())
            });
        }
    }

    /// Waits for the timer that was set just before the recorded nodes were killed. It must fire once.
    pub fn wait_for_timer(&self) {
        let client = self.running().next().unwrap();
        let fired = until(START, "the timer fires", || {
            let fired = served(client, "POST", "/v1/agents/acme/timer/soon/query", &[], Some(r#""fired""#)).json();
            (fired["answer"] != json!([])).then_some(fired)
        });
        assert_eq!(fired["answer"], json!(["soon"]));
    }

    /// Waits until the sink has received exactly the set's pending effects, under their recorded idempotency keys.
    pub fn wait_for_effects(&self) {
        until(START, "the pending effects arrive", || match json!(*self.sink.received.lock()) {
            received if received == self.answers["pending"] => Ok(()),
            received => Err(format!("{received} instead of {}", self.answers["pending"])),
        });
    }
}

/// Sends a request that is safe to repeat, and returns the successful response. Retries after 503 and 504.
#[track_caller]
pub fn served(client: &Client, method: &str, path: &str, headers: &[(&str, &str)], body: Option<&str>) -> Response {
    until(START, &format!("{method} {path}"), || {
        let response = client.send(method, path, headers, body.map(str::as_bytes));
        let text = format!("{} {}", response.status, String::from_utf8_lossy(&response.body));
        assert!(matches!(response.status, 200..300 | 503 | 504), "{method} {path}: {text}");
        (response.status < 300).then_some(response).ok_or(text)
    })
}

/// Whether `now` equals `then`, except for the fields that a later release has added.
fn includes(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            then.iter().all(|(name, then)| now.get(name).is_some_and(|now| includes(now, then)))
        }
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| includes(now, then))
        }
        _ => now == then,
    }
}

/// An HTTP sink that accepts each effect.
struct Sink {
    address: SocketAddr,
    /// The bodies, by idempotency key.
    received: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Sink {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sink = Self { address: listener.local_addr().unwrap(), received: Arc::default() };
        let received = Arc::downgrade(&sink.received);
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Some(received) = received.upgrade() else { return };
                stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
                let Some((head, body)) = read_request(&mut BufReader::new(&stream)) else { continue };
                let (_, key) = head.into_iter().find(|(name, _)| name.eq_ignore_ascii_case("Idempotency-Key")).unwrap();
                received.lock().insert(key, String::from_utf8(body).unwrap());
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n");
            }
        });
        sink
    }
}

impl Drop for Sink {
    /// Wakes the thread, which then ends.
    fn drop(&mut self) {
        self.received = Arc::default();
        let _ = TcpStream::connect(self.address);
    }
}
