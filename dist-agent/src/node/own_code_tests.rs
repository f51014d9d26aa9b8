//! Tests the tasks, routes and value types of a program, on a real node with a real HTTP port.

mod drills;
mod queries;
mod without_server;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use clap::Parser as _;
use dist_agent_core::blob::Blob;
use dist_agent_core::caller::Caller;
use dist_agent_core::error::AgentError;
use futures_util::FutureExt as _;
use hyper_util::rt::TokioIo;
use raft_kv::{KeyedTypes, KeyedValue, Policy};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::own_code::{NodeHandle, RUN_STOP_TIMEOUT};
use super::{EndUser, NodeBuilder, UserGrant};
use crate::node::modules::{Counter, CounterCommand};
use crate::node::server::{Server, ServerError, ServerParts};
use crate::node::settings::{Command, CommandLine};

const TIMEOUT: Duration = Duration::from_secs(40);

pub(super) struct TestNode {
    server: Server,
    address: String,
}

impl TestNode {
    async fn try_start(builder: NodeBuilder, flags: &str) -> Result<Self, ServerError> {
        let line = format!("dist-agent node --name n1 --memory --listen 127.0.0.1:0 --http 127.0.0.1:0 {flags}");
        let Command::Node(args) = CommandLine::try_parse_from(line.split_whitespace()).unwrap().command else {
            panic!()
        };
        let (registry, codecs, own) = builder.parts().unwrap();
        let server =
            Server::start(&args, ServerParts { registry, codecs, own, metrics: None, app: None, app_types: None })
                .await?;
        Ok(Self { address: server.http_address.to_string(), server })
    }

    pub(super) async fn start(builder: NodeBuilder, flags: &str) -> Self {
        Self::try_start(builder, flags).await.unwrap()
    }

    async fn ready(builder: NodeBuilder, flags: &str) -> Self {
        let node = Self::start(builder, flags).await;
        node.until("GET /readyz", "200 OK").await;
        node
    }

    /// Sends a request. `request` has the method and the path, and then one header in each line.
    async fn open(&self, request: &str, body: &str) -> TcpStream {
        let (first, headers) = request.split_once('\n').unwrap_or((request, ""));
        let host = if headers.contains("host:") { "" } else { "host: node\r\n" };
        let close = if headers.contains("connection:") { "" } else { "connection: close\r\n" };
        let headers: String = headers.lines().map(|header| format!("{header}\r\n")).collect();
        let text = format!("{first} HTTP/1.1\r\n{host}{close}{headers}content-length: {}\r\n\r\n{body}", body.len());
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    async fn send(&self, request: &str, body: &str) -> String {
        read_all(self.open(request, body).await).await
    }

    /// Checks the status of the answer, and that the answer contains `text`.
    async fn expect(&self, request: &str, body: &str, status: u16, text: &str) {
        let answer = self.send(request, body).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(text), "{request}: {answer}");
    }

    /// Repeats a request until its answer contains `text`.
    pub(super) async fn until(&self, request: &str, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let answer = self.send(request, "").await;
            if answer.contains(text) {
                return;
            }
            assert!(Instant::now() < deadline, "{request}: {answer}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn ctl(&self, line: &str) -> std::process::ExitCode {
        let line = format!("dist-agent ctl --http {} {line}", self.address);
        let Command::Ctl(args) = CommandLine::try_parse_from(line.split_whitespace()).unwrap().command else {
            panic!()
        };
        tokio::task::spawn_blocking(move || dist_agent_ctl::run(&args, Ok(Default::default()))).await.unwrap()
    }

    /// Waits until the node fails, and returns the message.
    pub(super) async fn failure(mut self) -> String {
        let error = timeout(TIMEOUT, self.server.ended()).await.unwrap().unwrap_err();
        self.stop().await;
        error.to_string()
    }

    /// Stops the node, and returns the errors of its tasks.
    pub(super) async fn stop(mut self) -> Vec<String> {
        let errors = timeout(TIMEOUT, self.server.end_own_code()).await.unwrap();
        self.server.stop().await;
        errors.iter().map(ToString::to_string).collect()
    }
}

async fn read_all(mut stream: TcpStream) -> String {
    let mut answer = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.unwrap().unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

fn with_routes(routes: Router<NodeHandle>) -> NodeBuilder {
    NodeBuilder::default().agent::<Counter>().router(|node| routes.with_state(node))
}

fn with_public_routes(routes: Router<NodeHandle>) -> NodeBuilder {
    NodeBuilder::default().agent::<Counter>().public_router(|node| routes.with_state(node))
}

#[tokio::test]
async fn tasks_begin_when_the_node_serves_and_can_use_it_while_it_stops() {
    let (events, mut seen) = mpsc::unbounded_channel();
    let builder = NodeBuilder::default().agent::<Counter>().run(|_| async { Ok(()) }).run(|node| async move {
        let counter = node.agents().agent::<Counter>("default", "c")?;
        events.send(counter.command(CounterCommand::Add(1)).await?)?;
        node.stopping().await;
        events.send(counter.command(CounterCommand::Add(1)).await?)?;
        node.stopping().await;
        Err("the last report is lost".into())
    });
    let mut node = TestNode::ready(builder, "").await;
    assert_eq!(seen.recv().await, Some(1));
    assert!(node.server.ended().now_or_never().is_none(), "a task that returns Ok does not stop the node");
    let errors = node.stop().await;
    assert!(matches!(&errors[..], [error] if error.ends_with("failed: the last report is lost")), "{errors:?}");
    assert_eq!(seen.recv().await, Some(2));
}

#[tokio::test]
async fn tasks_wait_while_a_restore_blocks_their_commands() {
    let (events, mut seen) = mpsc::unbounded_channel();
    let builder = NodeBuilder::default().agent::<Counter>().run(|node| async move {
        let counter = node.agents().agent::<Counter>("default", "c")?;
        events.send(counter.command(CounterCommand::Add(1)).await?)?;
        Ok(())
    });
    let node = TestNode::ready(builder, "--await-restore").await;
    node.until("GET /v1/health", "restore_unfinished").await;
    assert_eq!(seen.try_recv(), Err(mpsc::error::TryRecvError::Empty));
    node.expect("POST /v1/restore/end", "{}", 200, "false").await;
    assert_eq!(timeout(TIMEOUT, seen.recv()).await.unwrap(), Some(1));
    assert!(node.stop().await.is_empty());
}

#[tokio::test]
async fn an_error_or_a_panic_of_a_task_stops_the_node() {
    let failing = NodeBuilder::default().run(|_| async { Err("no licence".into()) });
    let panicking = NodeBuilder::default().run(|_| async { panic!("no tea") });
    for (builder, end) in [(failing, "run failed: no licence"), (panicking, "run failed: it panicked: no tea")] {
        let error = TestNode::start(builder, "").await.failure().await;
        assert!(error.ends_with(end), "{error}");
    }
}

#[tokio::test]
async fn a_task_that_ignores_the_stop_is_cancelled_after_the_timeout() {
    let (alive, cancelled) = oneshot::channel::<()>();
    let builder = NodeBuilder::default().run(|_| async move {
        let _alive = alive;
        std::future::pending().await
    });
    let mut node = TestNode::ready(builder, "").await;
    tokio::time::pause();
    let began = Instant::now();
    assert!(node.server.end_own_code().await.is_empty());
    assert!((RUN_STOP_TIMEOUT..RUN_STOP_TIMEOUT * 2).contains(&began.elapsed()), "{:?}", began.elapsed());
    tokio::time::resume();
    assert!(cancelled.now_or_never().is_some());
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_waits_for_its_cluster_answers_503_and_runs_no_task() {
    let tls = tempfile::tempdir().unwrap();
    // The seed (the address at which the node looks for its cluster) is a socket that never answers.
    let seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let builder = with_routes(Router::new().route("/app", get("here"))).run(|_| async { Err("it ran".into()) });
    let flags = format!("--dev-tls {} --seed {}", tls.path().display(), seed.local_addr().unwrap());
    let node = TestNode::start(builder, &flags).await;
    node.expect("GET /\naccept: text/html", "", 503, "href=\"dashboard/\"").await;
    node.expect("GET /dashboard/", "", 200, "src=\"app.js\"").await;
    node.expect("GET /app", "", 503, "not_ready").await;
    node.expect("GET /app\naccept: text/event-stream", "", 200, "retry: 1000").await;
    node.expect("GET /healthz", "", 200, "ok").await;
    assert_eq!(node.stop().await, [""; 0]);
}

#[tokio::test]
async fn a_route_that_cannot_be_served_stops_the_node() {
    let route = |path| Router::new().route(path, get("here"));
    let twice = with_routes(route("/app")).router(move |node| route("/app").with_state(node));
    for (builder, text) in [(with_routes(route("/v1/mine")), "\"/v1/mine\" has a path of the node"), (twice, "/app")] {
        let error = TestNode::start(builder, "").await.failure().await;
        assert!(error.contains("NodeBuilder::router") && error.contains(text), "{error}");
    }
}

/// Returns a file for `--tokens`, with a writer, a reader, and the admin of one tenant.
fn three_clients() -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    let client = |(name, rest)| format!("[[client]]\nname='{name}'\ntoken='the-long-token-of-{name}'\n{rest}\n");
    let clients = [("ann", "role='write'"), ("bob", "role='read'"), ("acme", "role='admin'\nquotas=['acme']")];
    std::fs::write(&file, clients.map(client).concat()).unwrap();
    file
}

#[tokio::test]
async fn own_routes_need_a_client_unless_they_are_public() {
    let file = three_clients();
    let closed = Router::new().route("/office", get("open").post("done")).route("/list", post("done")).fallback("rest");
    let builder = with_routes(closed).public_router(|_| Router::new().route("/list", get("for all")));
    let node = TestNode::ready(builder, &format!("--tokens {}", file.path().display())).await;
    for (request, name, status, text) in [
        ("GET /office", "", 401, "NodeBuilder::public_router"),
        ("GET /office", "a-stranger", 401, "unauthenticated"),
        ("GET /office", "bob", 200, "open"),
        ("GET /office", "acme", 403, "limited to quotas"),
        ("POST /office", "bob", 403, "requires write"),
        ("POST /office", "ann", 200, "done"),
        ("GET /other", "", 401, "unauthenticated"),
        ("GET /other", "bob", 200, "rest"),
        ("GET /list", "", 200, "for all"),
        ("POST /list", "", 401, "unauthenticated"),
    ] {
        let token =
            if name.is_empty() { String::new() } else { format!("authorization: Bearer the-long-token-of-{name}") };
        node.expect(&format!("{request}\n{token}"), "", status, text).await;
    }
    node.stop().await;
}

#[tokio::test]
async fn a_public_route_needs_a_client_only_if_it_asks_for_the_caller() {
    let file = three_clients();
    let who = async |caller: Caller| caller.to_string();
    let routes = Router::new()
        .route("/who", get(who).post(who))
        .route("/maybe", get(async |caller: Option<Caller>| format!("known: {}", caller.is_some())))
        .route("/{*rest}", get("any page"));
    let node = TestNode::ready(with_public_routes(routes), &format!("--tokens {}", file.path().display())).await;
    let table = [
        ("GET /maybe", "", 200, "known: false"),
        ("GET /maybe", "a-stranger", 200, "known: false"),
        ("GET /maybe", "bob", 200, "known: true"),
        ("GET /who", "", 401, "unauthenticated"),
        ("GET /who", "a-stranger", 401, "unauthenticated"),
        ("GET /who", "bob", 200, "\"bob\" with the role read"),
        ("POST /who", "bob", 403, "requires write"),
        ("POST /who", "ann", 200, "\"ann\" with the role write"),
        ("GET /who", "acme", 403, "limited to quotas"),
        ("GET /other", "", 200, "any page"),
        ("HEAD /other", "", 200, "content-length: 8"),
        ("GET /%76%31/nodes", "", 200, "any page"),
        ("GET /v1/nodes", "", 401, "unauthenticated"),
        ("GET /", "", 401, "unauthenticated"),
        ("GET /metrics", "", 401, "unauthenticated"),
        ("GET /v1/nothing", "bob", 404, "not_found"),
        ("GET /v1/quotas/default", "bob", 200, "default"),
    ];
    for (request, name, status, text) in table {
        let token =
            if name.is_empty() { String::new() } else { format!("authorization: Bearer the-long-token-of-{name}") };
        node.expect(&format!("{request}\nhost: desk.example.org\n{token}"), "", status, text).await;
    }
    node.stop().await;
}

#[tokio::test]
async fn own_routes_serve_the_home_page_and_sign_and_accept_user_tokens() {
    async fn log_in(State(node): State<NodeHandle>, name: String) -> axum::response::Result<String> {
        let shared = UserGrant::key("default", "counter", "shared").commands(&["*"]);
        Ok(node.sign_token(&name, Duration::from_secs(3_600), &[shared])?)
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let clients = "[[client]]\nname = 'op'\nrole = 'admin'\ncertificate = 'op'\n\
        [[signer]]\nname = 'web'\nalgorithm = 'HS256'\nsecret = '0123456789abcdef0123456789abcdef'\n\
        modules = ['counter']\nrate_limit = '3600000,4'\n\
        grants = [{quota = 'default', module = 'counter', key = '{sub}', commands = ['*']}]\n";
    std::fs::write(&file, format!("{clients}own_routes = true")).unwrap();
    let routes = Router::new()
        .route("/", get(async |user: Option<EndUser>| format!("known: {}", user.is_some())))
        .route("/login", post(log_in))
        .route("/me", get(async |user: EndUser, _again: EndUser| user.caller().to_string()))
        .route("/office", get(async |caller: Caller| caller.to_string()));
    let builder = with_public_routes(routes).router(|_| Router::new().route("/closed", get("for clients")));
    let node = TestNode::ready(builder, &format!("--tokens {}", file.path().display())).await;
    let header_of = async |name: &str| {
        format!("authorization: Bearer {}", node.send("POST /login", name).await.lines().next_back().unwrap())
    };
    let (ann, bob) = (header_of("ann").await, header_of("bob").await);
    node.expect("GET /", "", 200, "known: false").await;
    node.expect("GET /dashboard/", "", 200, "src=\"app.js\"").await;
    node.expect("GET /me", "", 401, "for end users").await;
    node.expect(&format!("GET /\n{ann}A"), "", 401, "signature").await;
    node.expect(&format!("GET /office\n{ann}"), "", 401, "listed clients").await;
    node.expect(&format!("GET /closed\n{ann}"), "", 401, "NodeBuilder::public_router").await;
    node.expect("GET /favicon.ico", "", 404, "").await;

    // These four requests use up the user's rate, and a new token does not restore it.
    node.expect(&format!("GET /me\n{ann}"), "", 200, "the user \"ann\"").await;
    let add = serde_json::to_string(&CounterCommand::Add(1)).unwrap();
    for (key, status, text) in [("ann", 200, "reply"), ("shared", 200, "reply"), ("bob", 403, "forbidden")] {
        node.expect(&format!("POST /v1/agents/default/counter/{key}/command\n{ann}"), &add, status, text).await;
    }
    node.expect(&format!("GET /me\n{}", header_of("ann").await), "", 429, "rate_limited").await;
    let item = format!(r#"{{"module": "counter", "key": "bob", "command": {add}}}"#);
    let batch = format!(r#"{{"commands": [{}]}}"#, [item.as_str(); 6].join(","));
    let answer = node.send(&format!("POST /v1/agents/default\n{bob}"), &batch).await;
    let counts = ["\"reply\":", "rate_limited", "not_run"].map(|text| answer.matches(text).count());
    assert_eq!(counts, [4, 1, 1], "{answer}");

    let eve = header_of("eve").await;
    std::fs::write(&file, clients).unwrap();
    node.until("POST /login", "needs a [[signer]]").await;
    node.expect(&format!("GET /me\n{eve}"), "", 403, "own_routes = true").await;
    node.expect(&format!("POST /v1/agents/default\n{bob}"), &batch, 429, "rate_limited").await;
    node.stop().await;
}

#[tokio::test]
async fn own_routes_have_the_guards_and_the_errors_of_the_node() {
    async fn add(State(node): State<NodeHandle>, caller: Caller, quota: String) -> Result<String, AgentError> {
        let counter = node.agents().agent::<Counter>(&quota, "c")?;
        Ok(format!("count {}", counter.command(CounterCommand::Add(1)).on_behalf_of(caller).await?))
    }
    async fn broken() {
        panic!("a secret")
    }
    let node = TestNode::ready(with_routes(Router::new().route("/add", post(add).get(broken))), "").await;
    node.expect("POST /add\norigin: http://node", "default", 200, "count 1").await;
    node.expect("POST /add", "other", 404, "quota_not_found").await;
    node.expect("POST /add\norigin: http://evil.example", "default", 403, "cross-site").await;
    node.expect("GET /add\nupgrade: websocket\norigin: http://evil.example", "", 403, "cross-site").await;
    node.expect("GET /add\nhost: evil.example", "", 403, "refuses host names").await;
    node.expect("GET /nothing", "", 404, "cache-control: no-cache").await;
    let answer = node.send("GET /add", "").await;
    assert!(answer.starts_with("HTTP/1.1 500") && !answer.contains("secret"), "{answer}");
    node.stop().await;
}

#[tokio::test]
async fn own_routes_leave_room_for_the_node_and_finish_when_it_stops() {
    let (gate, (entered, mut entries)) = (Arc::new(Semaphore::new(0)), mpsc::unbounded_channel());
    let waiting = gate.clone();
    let slow = get(async move || {
        entered.send(()).unwrap();
        waiting.acquire().await.unwrap().forget();
        "finished"
    });
    let node = TestNode::ready(with_routes(Router::new().route("/slow", slow)), "--max-open-requests 4").await;
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(node.open("GET /slow", "").await);
        timeout(TIMEOUT, entries.recv()).await.unwrap();
    }
    node.expect("GET /slow", "", 429, "limit of 3 open requests").await;
    node.expect("GET /v1/nodes", "", 200, "n1").await;
    let address = node.address.clone();
    let finish = async {
        while TcpStream::connect(&address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        gate.add_permits(3);
    };
    tokio::join!(node.stop(), finish);
    for stream in open {
        assert!(read_all(stream).await.ends_with("finished"));
    }
}

#[tokio::test]
async fn a_connection_can_be_upgraded_and_a_stopping_node_waits_for_it() {
    async fn upgrade(State(node): State<NodeHandle>, request: Request) -> impl axum::response::IntoResponse {
        tokio::spawn(async move {
            let mut socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            socket.write_all(b"hello").await.unwrap();
            node.stopping().await;
            socket.write_all(b"bye").await.unwrap();
            socket.read_u8().await.unwrap();
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "greeting")])
    }
    async fn read_until(stream: &mut TcpStream, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            text.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap().into());
        }
        text
    }
    let node = TestNode::ready(with_routes(Router::new().route("/socket", get(upgrade))), "").await;
    let mut stream = node.open("GET /socket\nconnection: upgrade\nupgrade: greeting", "").await;
    assert!(read_until(&mut stream, "hello").await.starts_with("HTTP/1.1 101"));
    let mut stopping = tokio::spawn(node.stop());
    read_until(&mut stream, "bye").await;
    assert!(timeout(Duration::from_millis(500), &mut stopping).await.is_err(), "the node waits for the handler");
    stream.write_u8(0).await.unwrap();
    assert_eq!(read_all(stream).await, "");
    stopping.await.unwrap();
}

rafted_value::messages! { struct Stock { left: u64 } }

impl KeyedValue for Stock {
    const NAME: &'static str = "stock";
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn command(_: Option<&Self>, _: &str, left: u64) -> raft_kv::Outcome<Self, ()> {
        raft_kv::Outcome::set(Self { left }, ())
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.left
    }
}

#[tokio::test]
async fn keyspaces_of_own_types_work_beside_plain_ones_and_are_saved_and_restored() {
    let (give, handle) = oneshot::channel();
    let builder = NodeBuilder::default().keyspace_types(KeyedTypes::new().with::<Stock>());
    let node =
        TestNode::ready(builder.run(|node| async { Ok(give.send(node).map_err(|_| "the test has ended")?) }), "").await;
    let handle = handle.await.unwrap();
    let items = handle.kv().create_keyspace::<Stock>("items", Policy::default()).await.unwrap();
    items.command("tea", 7).await.unwrap();
    assert_eq!(items.query("tea", ()).await, Ok(7));
    assert!(handle.agents().keys("items").unwrap().create().await.unwrap_err().to_string().contains("of type stock"));

    let notes = handle.agents().keys("notes").unwrap();
    notes.create().await.unwrap();
    let version = notes.put("a", "from Rust").await.unwrap();
    node.expect("GET /v1/kv/notes/a", "", 200, "from Rust").await;
    node.expect(&format!("PUT /v1/kv/notes/a\nif-match: \"{version:x}\""), "over HTTP", 204, "").await;
    assert_eq!(notes.get("a").await.unwrap().unwrap().bytes, b"over HTTP");

    for request in ["GET /v1/kv/items", "GET /v1/kv/items/tea", "PUT /v1/kv/items/tea", "DELETE /v1/kv/items/tea"] {
        node.expect(request, "", 400, "values of the type stock, not plain bytes").await;
    }
    node.expect("PUT /v1/keyspaces/items", r#"{"max_shards": 7}"#, 204, "").await;
    node.expect("GET /v1/keyspaces/items", "", 200, r#""max_shards":7"#).await;
    node.expect("GET /v1/keyspaces", "", 200, r#""type":"stock""#).await;
    node.expect("GET /", "", 200, "items").await;

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let ctl = async |command: &str, flags: &str| node.ctl(&format!("{command} {} {flags}", file.display())).await;
    assert_eq!(ctl("backup", "").await, std::process::ExitCode::SUCCESS);
    items.command("tea", 8).await.unwrap();
    for (flags, left) in [("--dry-run", 8), ("--keep-existing", 8), ("--replace --only-keyspace items", 7)] {
        assert_eq!(ctl("restore", flags).await, std::process::ExitCode::SUCCESS, "{flags}");
        assert_eq!(items.query("tea", ()).await, Ok(left), "{flags}");
    }
    handle.kv().delete_keyspace("items").await.unwrap();
    assert_eq!(ctl("restore", "--keep-existing").await, std::process::ExitCode::SUCCESS);
    assert_eq!(items.query("tea", ()).await, Ok(7));
    node.expect("GET /v1/keyspaces/items", "", 200, r#""max_shards":7"#).await;
    assert_eq!(ctl("backup", "--without other,items").await, std::process::ExitCode::SUCCESS);
    let saved = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
    assert!(saved.contains("over HTTP") && !saved.contains("items"), "{saved:?}");

    // Points take the pages of the type apart. The same path is now a repository.
    std::fs::remove_file(&file).unwrap();
    for key in ["coffee", "milk"] {
        items.command(key, 7).await.unwrap();
        assert_eq!(ctl("backups add", "").await, std::process::ExitCode::SUCCESS);
    }
    handle.kv().delete_keyspace("items").await.unwrap();
    assert_eq!(ctl("restore", "--keep-existing").await, std::process::ExitCode::SUCCESS);
    for key in ["tea", "coffee", "milk"] {
        assert_eq!(items.query(key, ()).await, Ok(7), "{key}");
    }
    node.stop().await;
}

#[tokio::test]
async fn a_type_with_the_name_of_a_type_of_the_node_is_refused() {
    let builder = NodeBuilder::default().keyspace_types(KeyedTypes::new().with::<Blob>());
    let error = TestNode::try_start(builder, "").await.err().unwrap().to_string();
    assert!(error.contains("a type named \"blob\""), "{error}");
}
