#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

mod atomic;
mod search;
mod waiting;
mod losses;
mod call;
mod resolver;
mod events;
mod leader;
mod pages;
mod proof;
mod response;
#[cfg(feature = "https")]
pub mod https;

use std::{
    fmt,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufRead as _, BufReader},
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use checked_locks::{Mutex, RwLock};
use dist_agent_api::{Location, headers::Header, routes};
use serde_json::Value;
use ureq::{
    config::ConfigBuilder,
    http::{self, Method, request::Builder},
    typestate::AgentScope,
    unversioned::resolver::DefaultResolver,
};

pub use self::{
    atomic::Item,
    call::{Kind, Problem, Waits},
    events::Event,
    pages::whole,
    response::Response,
    search::Search,
};
use self::{
    call::{Attempt, Call, FIRST_ATTEMPT_TIMEOUT, Outcome, Rules, Step, defect, node_timeout},
    leader::LeaderSearch,
    losses::Losses,
    pages::elements,
    proof::Proof,
    resolver::Cached,
};
pub use dist_agent_api::{self as api, escaped};
pub use ureq;

/// How long a call is retried by default before it fails.
const DEADLINE: Duration = Duration::from_secs(30);

/// Replaces `DEADLINE` while at least half of the nodes are down. Raft groups may have no majority in that case. With
/// this deadline, a call fails quickly instead of waiting for an answer that is unlikely to come.
const SHORT_DEADLINE: Duration = Duration::from_secs(1);

/// The timeout of a request to `/readyz`.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two attempts of `Client::put`.
const PUT_PAUSE: Duration = Duration::from_millis(500);

/// How often a sleeping call checks whether it was cancelled.
const PAUSE_STEP: Duration = Duration::from_millis(50);

/// The size of the connection pool. Each thread that sends a request needs its own connection. The pool is large enough
/// to keep the connections of all threads for reuse.
const MAX_IDLE_CONNECTIONS: usize = 2_048;

/// The maximum size of a response body. For comparison, a list of 1,000 agents takes a few MB if all of them have keys
/// of the maximum length.
const MAX_ANSWER_BYTES: u64 = 64 << 20;

/// A request can tell the nodes how long to remember its idempotency key. If only one call uses a key, the client asks
/// for the call's timeout plus this margin.
const KEPT_AFTER_CALL: Duration = Duration::from_secs(300);

/// The maximum number of entries in `Client::defects`.
const MAX_DEFECTS: usize = 1_000;

/// The read timeout of an event stream. When it expires, the client switches to another node. A healthy stream does not
/// time out: while there are no events, the node sends a keep-alive comment every 15 s.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(40);

/// An HTTP client for the nodes of one cluster. Any number of threads can share it.
pub struct Client {
    agent: ureq::Agent,
    losses: Losses,
    targets: RwLock<Vec<Target>>,
    first: FirstNode,
    leader: Mutex<LeaderSearch>,
    /// The bearer token of all requests.
    token: Option<String>,
    is_cancelled: fn() -> bool,
    /// Whether calls use `SHORT_DEADLINE`, because nodes are known to be down.
    has_short_deadline: AtomicBool,
    /// A description of each response that indicates a bug in a node. Such a response is recorded even if the call then
    /// succeeds on another node.
    defects: Mutex<Vec<String>>,
}

/// How to choose the node for the first attempt of a call.
enum FirstNode {
    Random,
    /// The index of the node that answered the last successful call, or of the next one if that node has failed since.
    LastSuccessful(AtomicUsize),
}

#[derive(Clone, Debug)]
struct Target {
    name: String,
    /// `http://ADDRESS`, without a slash at the end.
    base: Location,
    /// Whether the node is expected to be up. Calls skip a node that is not.
    is_available: Arc<AtomicBool>,
}

/// A request to send. `Debug` omits its query, headers and body, which may contain secrets.
#[derive(Clone)]
pub struct Request<'a> {
    method: Method,
    /// The percent-encoded path, with its query.
    pub path: String,
    body: Option<&'a [u8]>,
    headers: Vec<(&'static str, String)>,
    key: Option<Key>,
    changes: bool,
    is_idempotent: bool,
    waits: Waits,
    timeout: Duration,
    deadline: Option<Duration>,
    /// When an event stream ends, even if it is healthy.
    end: Option<Instant>,
}

/// An idempotency key. A request with such a key runs at most once, however often it is sent.
#[derive(Clone)]
struct Key {
    key: String,
    /// Whether a later call may reuse the key. If so, the nodes must remember the key for the default retention time,
    /// which is one day.
    is_reusable: bool,
}

/// An item that [`Client::follow`] passes to its callback.
#[derive(Clone, Copy, Debug)]
pub enum Seen<'a> {
    /// The next event of the stream.
    Event(&'a Event),
    /// The stream from the node with this address has ended. The client will now connect to the next node.
    Lost(&'a str),
}

impl<'a> Request<'a> {
    /// Returns the request for a route of [`api::routes`].
    pub fn of<Q, B, A>(call: &'a api::Call<Q, B, A>) -> Request<'a> {
        let (kind, body) = call.body.as_ref().map(|(kind, body)| (*kind, &body[..])).unzip();
        let headers = kind.map(|kind| ("Content-Type", kind.to_owned())).into_iter().collect();
        let request = Request::new(call.route.method.parse().unwrap_or_default(), &call.target, body);
        Request { changes: call.route.writes(), headers, ..request }
    }

    /// Whether the request may change anything.
    pub fn writes(&self) -> bool {
        self.changes
    }

    /// Returns a GET request.
    pub fn get(path: impl Into<String>) -> Request<'a> {
        Request { changes: false, ..Request::new(Method::GET, path, None) }
    }

    /// Returns a PUT request.
    pub fn put(path: impl Into<String>, body: &'a [u8]) -> Request<'a> {
        Request::new(Method::PUT, path, Some(body))
    }

    /// Returns a POST request.
    pub fn post(path: impl Into<String>, body: &'a [u8]) -> Request<'a> {
        Request::new(Method::POST, path, Some(body))
    }

    /// Returns a read-only POST request.
    pub fn query(path: impl Into<String>, body: &'a [u8]) -> Request<'a> {
        Request { changes: false, ..Request::post(path, body) }
    }

    /// Returns a DELETE request.
    pub fn delete(path: impl Into<String>) -> Request<'a> {
        Request::new(Method::DELETE, path, None)
    }

    /// Returns a request with any method.
    pub fn new(method: Method, path: impl Into<String>, body: Option<&'a [u8]>) -> Request<'a> {
        let (path, headers, waits) = (path.into(), Vec::new(), Waits::ForAll);
        let (timeout, deadline) = (FIRST_ATTEMPT_TIMEOUT, None);
        let (changes, is_idempotent) = (method != Method::GET, false);
        Request { method, path, body, headers, key: None, changes, is_idempotent, waits, timeout, deadline, end: None }
    }

    /// Sets an idempotency key, so that the request runs only once. A later call with the same key does not run it
    /// again, as long as the nodes remember the key (one day). A key is a text such as `order-4711`. It also remembers
    /// a refusal or a failure, so use a new key to try again.
    pub fn run_once(self, key: impl Into<String>) -> Request<'a> {
        Request { key: Some(Key { key: key.into(), is_reusable: true }), ..self }
    }

    /// Like [`Self::run_once`], but for a key that only this call uses. The nodes may forget the key a few minutes
    /// after the call's deadline.
    pub fn run_once_short_lived(self, key: impl Into<String>) -> Request<'a> {
        Request { key: Some(Key { key: key.into(), is_reusable: false }), ..self }
    }

    /// Lets a refused or failed command run when its key is sent again, as a data fix needs. A delayed attempt may,
    /// too.
    pub fn forget_refusals(self) -> Request<'a> {
        self.with(Header::Refusals.name(), "forget")
    }

    /// Marks the request as safe to retry, because running it twice has the same effect as running it once.
    pub fn idempotent(self) -> Request<'a> {
        Request { is_idempotent: true, ..self }
    }

    /// Adds a header.
    pub fn with(mut self, header: &'static str, value: impl Into<String>) -> Request<'a> {
        self.headers.push((header, value.into()));
        self
    }

    /// Sets the timeout of the whole call, including all retries.
    pub fn within(self, deadline: Duration) -> Request<'a> {
        Request { deadline: Some(deadline), ..self }
    }

    /// Sets the timeout of the first attempt.
    pub fn patience(self, timeout: Duration) -> Request<'a> {
        Request { timeout, ..self }
    }

    /// Sets the temporary failures after which the request is retried.
    pub fn waits(self, waits: Waits) -> Request<'a> {
        Request { waits, ..self }
    }

    /// Builds the method, URL and headers for one attempt on the node at `base`.
    fn head(&self, base: &Location, token: Option<&str>, timeout: Duration, deadline: Duration) -> Builder {
        let head = http::Request::builder().method(&self.method).uri(format!("{}{}", base.expose(), self.path));
        let mut head = head.header(Header::Timeout.name(), node_timeout(timeout).as_millis().max(1).to_string());
        if let Some(token) = token {
            head = head.header(http::header::AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some(Key { key, is_reusable }) = &self.key {
            head = head.header(Header::IdempotencyKey.name(), key);
            if !is_reusable {
                head = head.header(Header::Keep.name(), (deadline + KEPT_AFTER_CALL).as_millis().to_string());
            }
        }
        self.headers.iter().fold(head, |head, (name, value)| head.header(*name, value))
    }
}

impl fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = Location::new(self.path.as_str());
        f.debug_struct("Request").field("method", &self.method).field("path", &path).finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a client for the nodes with these names and addresses. A node gets no calls until
    /// [`Self::set_available`] marks it as up. Each call starts at a random node.
    pub fn new(nodes: impl IntoIterator<Item = (String, std::net::SocketAddr)>) -> Client {
        let targets = nodes.into_iter().map(|(name, address)| Target::new(&name, format!("http://{address}"), false));
        Self::of(targets.collect(), FirstNode::Random, ureq::Agent::config_builder())
    }

    /// Returns a client for these URLs, which begin with `http://` or `https://`. The client tries them in the given
    /// order. Later calls start at the node that answered last. If that node keeps forwarding calls to one leader, the
    /// client looks for the leader among these URLs.
    pub fn at(bases: impl IntoIterator<Item = String>, config: ConfigBuilder<AgentScope>) -> Client {
        let targets = bases.into_iter().map(|base| Target::new("", base, true)).collect();
        Self::of(targets, FirstNode::LastSuccessful(AtomicUsize::new(0)), config)
    }

    /// Returns a new client for the same nodes. The new client has its own connection pool, whose connections are
    /// closed when the new client is dropped.
    pub fn with_new_pool(&self) -> Client {
        let client = Self::of(self.targets(), FirstNode::Random, ureq::Agent::config_builder());
        client.cancel_when(self.is_cancelled).with_token(self.token.clone())
    }

    /// Sends this bearer token with each request. With `None`, the client sends no token.
    #[must_use]
    pub fn with_token(self, token: Option<String>) -> Client {
        Client { token, ..self }
    }

    /// Returns the token that was given to [`Self::with_token`].
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Makes all calls stop retrying when `is_cancelled` returns `true`, for instance after Ctrl-C.
    #[must_use]
    pub fn cancel_when(self, is_cancelled: fn() -> bool) -> Client {
        Client { is_cancelled, ..self }
    }

    fn of(targets: Vec<Target>, first: FirstNode, config: ConfigBuilder<AgentScope>) -> Client {
        let config = config
            .http_status_as_error(false)
            // Follow no redirects. A redirected write would become a GET, which can succeed without writing anything.
            .max_redirects(0)
            // Use no proxy, so that only nodes see the access tokens. A web proxy could not reach the nodes anyway.
            .proxy(None)
            .max_idle_connections(MAX_IDLE_CONNECTIONS)
            .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
            .build();
        let resolver = Cached::<DefaultResolver>::default();
        let (targets, has_short_deadline) = (RwLock::new(targets), AtomicBool::new(false));
        Client {
            #[cfg(feature = "https")]
            agent: https::with_resolver(config, resolver),
            #[cfg(not(feature = "https"))]
            agent: ureq::Agent::with_parts(config, ureq::unversioned::transport::DefaultConnector::new(), resolver),
            losses: Losses::default(),
            targets,
            first,
            leader: Mutex::default(),
            token: None,
            is_cancelled: || false,
            has_short_deadline,
            defects: Mutex::default(),
        }
    }

    /// Turns the short default deadline on or off. Turn it on while so many nodes are down that an answer is unlikely.
    pub fn set_short_deadline(&self, has_short_deadline: bool) {
        self.has_short_deadline.store(has_short_deadline, Ordering::Relaxed);
    }

    /// Returns and clears the recorded defects. Each one describes a response that indicates a bug in a node.
    pub fn take_defects(&self) -> Vec<String> {
        std::mem::take(&mut self.defects.lock())
    }

    /// Returns the timeout for calls whose request sets no deadline.
    fn deadline(&self) -> Duration {
        if self.has_short_deadline.load(Ordering::Relaxed) { SHORT_DEADLINE } else { DEADLINE }
    }

    /// Adds a node. It gets no calls until [`Self::set_available`] marks it as up.
    pub fn add(&self, node: &str, address: std::net::SocketAddr) {
        let target = Target::new(node, format!("http://{address}"), false);
        self.targets.write().push(target);
    }

    /// Removes a node.
    pub fn remove(&self, node: &str) {
        self.targets.write().retain(|target| target.name != node);
    }

    /// Marks a node as up or down. Calls skip nodes that are down.
    pub fn set_available(&self, node: &str, is_available: bool) {
        for target in self.targets().iter().filter(|target| target.name == node) {
            target.is_available.store(is_available, Ordering::Relaxed);
        }
    }

    /// Whether this node answers `GET /readyz` with status 200.
    pub fn is_ready(&self, node: &str) -> bool {
        let target = self.targets().into_iter().find(|target| target.name == node);
        let answer = target
            .map(|target| self.send_attempt(&target.base, &Request::get(routes::READY.route.path), READY_TIMEOUT));
        matches!(answer, Some(Ok(response)) if response.status == 200)
    }

    /// Sends the request, and retries it on one node after another. Stops when the deadline passes, or when a response
    /// is final. A response is final if a retry would get the same result. Also stops
    /// when `should_cancel` returns `true`.
    pub fn send(&self, request: &Request<'_>, should_cancel: impl Fn() -> bool) -> Result<Response, Problem> {
        let targets = self.targets();
        let may_be_old = request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(Header::MaxAge.name()));
        let seeks_leader = matches!(self.first, FirstNode::LastSuccessful(_)) && targets.len() > 1 && !may_be_old;
        let trial = if seeks_leader { self.leader.lock().trial(Instant::now()) } else { None };
        let trial = trial.filter(|node| *node < targets.len() && self.suits_trial(request));
        let first = self.first(targets.len());
        let (sent, node) = self.call(&targets, first, trial, request, should_cancel);
        if let FirstNode::LastSuccessful(index) = &self.first {
            match &sent {
                Ok(_) => index.store(node, Ordering::Relaxed),
                Err(problem) if targets.get(first).is_some_and(|one| problem.has_failed_on(&one.base.to_string())) => {
                    self.begin_after(index, first);
                }
                Err(_) => {}
            }
        }
        if seeks_leader {
            let (mut search, nodes, now) = (self.leader.lock(), targets.len(), Instant::now());
            let order = trial.into_iter().chain((first..first + nodes).map(|at| at % nodes));
            for passed in order.take_while(|at| *at != node) {
                search.failed(passed, now);
            }
            match &sent {
                Ok(answer) => search.succeeded(node, nodes, answer.header(api::headers::LEADER), now),
                Err(_) => search.failed(node, now),
            }
        }
        sent
    }

    /// Makes later calls start at the next node. Call this if a node has accepted a request, but could not handle it.
    pub fn prefer_next_node(&self) {
        if let FirstNode::LastSuccessful(index) = &self.first {
            let node = index.load(Ordering::Relaxed);
            self.leader.lock().failed(node, Instant::now());
            self.begin_after(index, node);
        }
    }

    fn begin_after(&self, index: &AtomicUsize, node: usize) {
        index.store((node + 1) % self.targets.read().len().max(1), Ordering::Relaxed);
    }

    /// Sends the request only to `node`, even if that node is marked as down. The request is retried only if it is a
    /// write with an idempotency key, and its outcome is unknown.
    pub fn send_to(&self, node: &str, request: &Request<'_>) -> Result<Response, Problem> {
        let found = self.targets().into_iter().find(|target| target.name == node);
        let target: Vec<_> = found.iter().map(|target| Target::new(node, target.base.clone(), true)).collect();
        let once = Request { is_idempotent: false, waits: Waits::Never, ..request.clone() };
        self.call(&target, 0, None, &once, || false).0
    }

    /// Runs a call. Returns its result, and the index of the node that was tried last.
    fn call(
        &self,
        targets: &[Target],
        first: usize,
        trial: Option<usize>,
        request: &Request<'_>,
        should_cancel: impl Fn() -> bool,
    ) -> (Result<Response, Problem>, usize) {
        if targets.is_empty() {
            let message = "there is no such node".to_owned();
            return (Err(Problem::new(Kind::NotHappened, "the cluster", "unreachable", message)), 0);
        }
        let nodes: Vec<String> = targets.iter().map(|target| target.base.to_string()).collect();
        let rules = self.rules(request);
        let (start, mut call) = (Instant::now(), Call::new(&nodes, first, rules).with_trial(trial));
        let is_cancelled = || should_cancel() || (self.is_cancelled)();
        let mut next = call.begin();
        loop {
            pause(next.pause, &is_cancelled);
            let outcome = if targets[next.node].is_available.load(Ordering::Relaxed) {
                self.send_attempt(&targets[next.node].base, request, next.timeout)
                    .map_or_else(outcome_of, Outcome::Answer)
            } else {
                Outcome::Lost { reason: "the node is not running".to_owned(), was_sent: false }
            };
            self.losses.record(&outcome);
            let now = if is_cancelled() { Duration::MAX } else { start.elapsed() };
            match call.after(now, outcome) {
                Step::Attempt(again) => next = again,
                Step::End(end) => return (end, next.node),
            }
        }
    }

    /// Reads a stream of server-sent events until `on_event` returns `Break`. If the stream ends, reconnects to the
    /// next node. A new stream begins by repeating the last event. So for most kinds of streams, this method skips any
    /// event that has the same content as the previous one.
    pub fn follow<T>(
        &self,
        request: &Request<'_>,
        mut on_event: impl FnMut(Seen<'_>) -> ControlFlow<T>,
    ) -> Result<T, Problem> {
        let targets = self.targets();
        let nodes: Vec<String> = targets.iter().map(|target| target.base.to_string()).collect();
        let rules = Rules { proof: Proof::Stream, ..self.rules(request) };
        let (start, mut call) = (Instant::now(), Call::new(&nodes, self.first(nodes.len()), rules));
        let (mut next, mut last) = (call.begin(), None::<Event>);
        // Two kinds of streams must keep repeated events. The first is an agent's stream of messages (`/listen`). The
        // agent may send the same message twice on purpose.
        let is_listener = routes::LISTEN.route.matches("GET", &request.path);
        // The second is a stream that watches the key-value store. After a reconnect, it sends all keys again, and its
        // reader needs the complete list.
        let keeps_repeats = is_listener || routes::KEYS.route.matches("GET", &request.path);
        loop {
            pause(next.pause, &self.is_cancelled);
            let node = &nodes[next.node];
            let mut outcome = Outcome::Lost { reason: "the stream ended".to_owned(), was_sent: true };
            match self.open(&targets[next.node].base, request, next, last.as_ref()) {
                Err(error) => outcome = outcome_of(error),
                Ok(response) if response.status().as_u16() != 200 || !is_stream(&response) => {
                    outcome = self.read(node, response).map_or_else(outcome_of, Outcome::Answer);
                }
                Ok(response) => {
                    let (mut event, mut has_begun) = (Event::default(), false);
                    // Treat a read error as the end of the stream.
                    let lines = BufReader::new(response.into_body().into_reader()).lines();
                    for line in lines.map_while(io::Result::ok) {
                        has_begun = true;
                        let Some(event) = event.parse_line(&line) else { continue };
                        let is_known = !keeps_repeats && last.as_ref().is_some_and(|last| event.has_same_content(last));
                        let event = last.insert(event);
                        if !is_known && let ControlFlow::Break(end) = on_event(Seen::Event(event)) {
                            return Ok(end);
                        }
                    }
                    if has_begun {
                        call.reset_for_reconnect(start.elapsed() + request.time_left().unwrap_or(rules.deadline));
                        if let ControlFlow::Break(end) = on_event(Seen::Lost(node)) {
                            return Ok(end);
                        }
                    }
                }
            }
            self.losses.record(&outcome);
            match call.after(start.elapsed(), outcome) {
                Step::Attempt(again) => next = again,
                Step::End(Err(problem)) => return Err(problem),
                Step::End(Ok(answer)) => {
                    let message = format!("the answer with status {} is not an event stream", answer.status);
                    return Err(Problem::new(Kind::Refused, node, "http_200", message));
                }
            }
        }
    }

    /// Sends an idempotent PUT, for example to change a quota's settings. Retries after every kind of error until
    /// `DEADLINE` has passed. Even rejected requests are retried: during a rolling upgrade, a node with the old version
    /// may answer 404 to a request that the new version accepts.
    pub fn put(&self, path: &str, body: &str) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.send(&Request::put(path, body.as_bytes()).idempotent(), || false) {
                Ok(_) => return Ok(()),
                Err(problem) if start.elapsed() > DEADLINE || (self.is_cancelled)() => {
                    return Err(problem).context(format!("PUT {path}"));
                }
                Err(_) => thread::sleep(PUT_PAUSE),
            }
        }
    }

    /// Fetches all pages of the list at `path`, and returns the elements of the JSON field named `array`.
    pub fn list(&self, path: &str, array: &str) -> Result<Vec<Value>> {
        let get = |path: &str| Ok::<_, anyhow::Error>(self.send(&Request::get(path), || false)?.json()?);
        elements(path, array, whole(path, "", array, get).with_context(|| format!("GET {path}"))?)
    }

    /// Like [`Self::list`], but asks only `node`, without retries. Returns an error if the node reports that its list
    /// may be stale.
    pub fn list_of(&self, node: &str, path: &str, array: &str) -> Result<Vec<Value>> {
        let get = |path: &str| Ok::<_, anyhow::Error>(self.send_to(node, &Request::get(path))?.json()?);
        let list = whole(path, "", array, get).with_context(|| format!("GET {path}"))?;
        if list["stale"] == true {
            bail!("GET {path}: the node reports that its list may be stale");
        }
        elements(path, array, list)
    }

    fn targets(&self) -> Vec<Target> {
        self.targets.read().clone()
    }

    fn first(&self, count: usize) -> usize {
        match &self.first {
            FirstNode::Random => RandomState::new().hash_one(()) as usize % count.max(1),
            FirstNode::LastSuccessful(last_successful) => last_successful.load(Ordering::Relaxed),
        }
    }

    /// Whether the request can afford an attempt on a node that hangs. A write needs a key, even if it is idempotent:
    /// the node could run it late, and so undo a newer write.
    fn suits_trial(&self, request: &Request<'_>) -> bool {
        (request.key.is_some() || !request.changes) && request.timeout <= self.rules(request).deadline / 2
    }

    fn rules(&self, request: &Request<'_>) -> Rules {
        let Request { changes, waits, timeout, .. } = *request;
        let is_repeatable = request.key.is_some() || request.is_idempotent;
        let proof = Proof::of(&request.method, &request.path);
        let deadline = request.deadline.unwrap_or_else(|| self.deadline());
        Rules { changes, is_repeatable, proof, waits, timeout, deadline }
    }

    /// Sends one request to one node.
    fn send_attempt(&self, base: &Location, request: &Request<'_>, timeout: Duration) -> Result<Response, ureq::Error> {
        let head = request.head(base, self.token(), timeout, request.deadline.unwrap_or_else(|| self.deadline()));
        let response = match request.body {
            Some(body) => self.agent.run(self.with_timeouts(head.body(body)?, timeout))?,
            None => self.agent.run(self.with_timeouts(head.body(())?, timeout))?,
        };
        self.read(&base.to_string(), response)
    }

    /// Sets the timeouts of one attempt. Resolving the address and connecting each have their own timeout, which is
    /// shorter than the overall timeout. If resolving or connecting times out, the request was certainly not sent. If
    /// the overall timeout expires, the client cannot tell whether the request was sent.
    fn with_timeouts<B: ureq::AsSendBody>(&self, message: http::Request<B>, timeout: Duration) -> http::Request<B> {
        let before = Some(node_timeout(timeout));
        let message = self.agent.configure_request(message).timeout_global(Some(timeout));
        message
            .timeout_resolve(before)
            .timeout_connect(before)
            .max_idle_age(self.losses.max_idle_age(&self.agent))
            .build()
    }

    /// Reads the whole response, and records it in `defects` if it indicates a bug in the node.
    fn read(&self, node: &str, response: http::Response<ureq::Body>) -> Result<Response, ureq::Error> {
        let (head, mut body) = response.into_parts();
        let body = body.with_config().limit(MAX_ANSWER_BYTES).read_to_vec()?;
        // If ureq has decoded the body, it has also removed this header.
        let encoding = head.headers.get(http::header::CONTENT_ENCODING);
        if let Some(encoding) = encoding.filter(|encoding| *encoding != "identity" && !body.is_empty()) {
            let message = format!("a proxy has encoded the response as {encoding:?}: switch its compression off");
            return Err(io::Error::other(message).into());
        }
        let answer = Response { status: head.status.as_u16(), headers: head.headers, body };
        if let Some(defect) = defect(node, &answer) {
            let mut defects = self.defects.lock();
            if defects.len() < MAX_DEFECTS {
                defects.push(defect);
            }
        }
        Ok(answer)
    }

    /// Opens an event stream. Unless the request has an end, it stays open as long as events or keep-alive comments
    /// arrive.
    fn open(
        &self,
        base: &Location,
        request: &Request<'_>,
        this: Attempt,
        last: Option<&Event>,
    ) -> Result<http::Response<ureq::Body>, ureq::Error> {
        let mut head = request.head(base, self.token(), this.timeout, Duration::ZERO);
        if let Some(last) = last {
            head = head.header(Header::LastEventId.name(), &last.id);
        }
        let message = self.agent.configure_request(head.body(())?).timeout_global(request.time_left());
        let message = message.timeout_connect(Some(this.timeout)).timeout_recv_response(Some(this.timeout));
        let message = message.max_idle_age(self.losses.max_idle_age(&self.agent));
        self.agent.run(message.timeout_per_read(Some(STREAM_IDLE_TIMEOUT)).build())
    }
}

impl Target {
    fn new(name: &str, base: impl Into<Location>, is_available: bool) -> Target {
        Target { name: name.to_owned(), base: base.into(), is_available: Arc::new(AtomicBool::new(is_available)) }
    }
}

fn is_stream(response: &http::Response<ureq::Body>) -> bool {
    let kind = response.headers().get(http::header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    kind.is_some_and(|kind| kind.starts_with("text/event-stream"))
}

fn outcome_of(error: ureq::Error) -> Outcome {
    let was_sent = match &error {
        ureq::Error::Http(_) => return Outcome::Unsendable(error.to_string()),
        // This error would quote the whole URL.
        ureq::Error::BadUri(_) => return Outcome::Unsendable("the address is not http://HOST or https://HOST".into()),
        ureq::Error::ConnectionFailed | ureq::Error::HostNotFound => false,
        ureq::Error::Timeout(ureq::Timeout::Resolve | ureq::Timeout::Connect) => false,
        ureq::Error::Io(error) => error.kind() != io::ErrorKind::ConnectionRefused,
        _ => true,
    };
    Outcome::Lost { reason: losses::describe(&error), was_sent }
}

/// Sleeps for `time`, or until `is_cancelled` returns `true`.
fn pause(time: Duration, is_cancelled: &impl Fn() -> bool) {
    let end = Instant::now() + time;
    while !is_cancelled() {
        match end.checked_duration_since(Instant::now()) {
            Some(left) if !left.is_zero() => thread::sleep(left.min(PAUSE_STEP)),
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests;
