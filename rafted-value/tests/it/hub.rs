//! An in-memory network for the replicas of one process. A link can be *cut*, so that requests fail immediately, or
//! *silenced*, so that they time out. A *body* is the stream of chunks that follows a request, such as a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rafted_value::ReplicaId;
use rafted_value::hosting::UntypedReplica;
use rafted_value::routing::{Body, BoxFuture, Transport, TransportError, wrong_replica};

use crate::cluster::GROUP;

type Replicas = BTreeMap<(String, String), UntypedReplica>;

/// The replicas of all nodes, and the state of the links.
#[derive(Clone, Default)]
pub struct Hub {
    replicas: Arc<Mutex<Replicas>>,
    cut: Arc<Mutex<BTreeSet<(String, String)>>>,
    /// The links that drop every request without an error.
    silent: Arc<Mutex<BTreeSet<(String, String)>>>,
    /// Redirects requests. Each key is a node and the replica id to which a request is addressed. The value is the id
    /// of the replica that gets the request instead.
    aliases: Arc<Mutex<BTreeMap<(String, u64), u64>>>,
    /// The number of requests that were answered with "not hosted here", by sender and receiver.
    strangers: Arc<Mutex<BTreeMap<(String, String), u64>>>,
    /// The number of snapshots that the receiver's program could not read, by sender and receiver.
    unreadable: Arc<Mutex<BTreeMap<(String, String), u64>>>,
    /// The number of requests, by sender and receiver.
    sent: Arc<Mutex<BTreeMap<(String, String), u64>>>,
    bodies: Arc<Mutex<Bodies>>,
    /// How long each answer to a request for the time is on its way.
    time_delay: Arc<Mutex<Duration>>,
    /// How long each other answer is on its way.
    answer_delay: Arc<Mutex<Duration>>,
}

/// Statistics of the sent bodies, by sender and receiver, and the planned interruptions.
#[derive(Default)]
struct Bodies {
    bytes: BTreeMap<(String, String), u64>,
    begun: BTreeMap<(String, String), u64>,
    /// For each upcoming body, the number of chunks after which its transfer fails. The last element is used first.
    breaks: Vec<usize>,
}

/// The first bytes of the answer with which a receiver refuses a snapshot that it cannot read.
const UNREADABLE: [u8; 2] = [1, 35];
/// The kind of the request for a member's version and time. It follows the group's name, and ends the request.
const VERSION_AND_TIME: u8 = 22;
/// The byte range of the recipient's replica id in an encoded request.
const TO_AT: std::ops::Range<usize> = 41..49;

impl Hub {
    pub fn transport(&self, here: &str) -> Arc<dyn Transport> {
        Arc::new(Link { hub: self.clone(), here: here.to_owned() })
    }

    pub fn attach(&self, node: &str, replica: UntypedReplica) {
        let key = (node.to_owned(), replica.spec().group.clone());
        self.replicas.lock().insert(key, replica);
    }

    pub fn detach(&self, node: &str, group: &str) {
        self.replicas.lock().remove(&(node.to_owned(), group.to_owned()));
    }

    pub fn find(&self, node: &str, group: &str) -> Option<UntypedReplica> {
        self.replicas.lock().get(&(node.to_owned(), group.to_owned())).cloned()
    }

    /// Cuts all links between a node and the others, in both directions.
    pub fn isolate(&self, node: &str, nodes: &[&str]) {
        let mut cut = self.cut.lock();
        for other in nodes.iter().filter(|other| **other != node) {
            cut.insert((node.to_owned(), (*other).to_owned()));
            cut.insert(((*other).to_owned(), node.to_owned()));
        }
    }

    /// Cuts a link in one direction, so that neither requests nor answers from `from` reach `to`.
    pub fn cut(&self, from: &str, to: &str) {
        self.cut.lock().insert((from.to_owned(), to.to_owned()));
    }

    /// Drops all requests from `from` to `to` without an error, so that the caller times out.
    pub fn silence(&self, from: &str, to: &str) {
        self.silent.lock().insert((from.to_owned(), to.to_owned()));
    }

    /// Delays the answers to requests for a member's time. Other answers are not affected.
    pub fn delay_time_reports(&self, delay: Duration) {
        *self.time_delay.lock() = delay;
    }

    /// Delays all answers except those to requests for a member's time.
    pub fn delay_answers(&self, delay: Duration) {
        *self.answer_delay.lock() = delay;
    }

    pub fn heal(&self) {
        self.cut.lock().clear();
        self.silent.lock().clear();
    }

    /// Makes the replica `own` on `node` also accept requests for the id `old`.
    pub fn reuse_id(&self, node: &str, old: ReplicaId, own: ReplicaId) {
        self.aliases.lock().insert((node.to_owned(), old.get()), own.get());
    }

    /// Returns how many requests from `from` reached `to`, but were addressed to a replica that `to` does not host.
    pub fn strangers(&self, from: &str, to: &str) -> u64 {
        self.strangers.lock().get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }

    /// Returns how many snapshots `from` offered and `to` refused as unreadable, before any of their data was sent.
    pub fn unreadable(&self, from: &str, to: &str) -> u64 {
        self.unreadable.lock().get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }

    /// Returns how many requests `from` has sent to `to`. Requests for the time do not count, because a new member
    /// sends them in the background.
    pub fn sent(&self, from: &str, to: &str) -> u64 {
        self.sent.lock().get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }

    /// Returns how many body bytes `from` has sent to `to`.
    pub fn body_bytes(&self, from: &str, to: &str) -> u64 {
        self.bodies.lock().bytes.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }

    /// Returns how many bodies `from` has begun to send to `to`.
    pub fn bodies(&self, from: &str, to: &str) -> u64 {
        self.bodies.lock().begun.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or(0)
    }

    /// Makes the transfers of the next bodies fail: body `i` fails after `chunks[i]` chunks.
    pub fn break_bodies(&self, chunks: &[usize]) {
        self.bodies.lock().breaks = chunks.iter().rev().copied().collect();
    }

    fn aliased(&self, node: &str, request: Bytes) -> Bytes {
        let to = request.get(TO_AT).and_then(|to| to.try_into().ok()).map_or(0, u64::from_le_bytes);
        let Some(own) = self.aliases.lock().get(&(node.to_owned(), to)).copied() else { return request };
        let mut request = request.to_vec();
        request[TO_AT].copy_from_slice(&own.to_le_bytes());
        request.into()
    }

    fn note(&self, from: &str, to: &str, answer: &Bytes) {
        if *answer == wrong_replica() {
            *self.strangers.lock().entry((from.to_owned(), to.to_owned())).or_default() += 1;
        }
        if answer.starts_with(&UNREADABLE) {
            *self.unreadable.lock().entry((from.to_owned(), to.to_owned())).or_default() += 1;
        }
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.cut.lock().contains(&(from.to_owned(), to.to_owned()))
    }

    fn target(&self, from: &str, to: &str, request: &Bytes) -> Result<Option<UntypedReplica>, TransportError> {
        if self.is_cut(from, to) {
            return Err(TransportError::NotSent(format!("the link from {from} to {to} is cut")));
        }
        let envelope = rafted_value::routing::peek(request).expect("the request should have a valid envelope");
        Ok(self.find(to, &envelope.group))
    }
}

struct Link {
    hub: Hub,
    here: String,
}

impl Transport for Link {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let (hub, here, node) = (self.hub.clone(), self.here.clone(), node.to_owned());
        Box::pin(async move {
            let Some(replica) = hub.target(&here, &node, &request)? else { return Ok(wrong_replica()) };
            let asks_time = request.ends_with(&[GROUP.as_bytes(), &[VERSION_AND_TIME]].concat());
            if !asks_time {
                *hub.sent.lock().entry((here.clone(), node.clone())).or_default() += 1;
            }
            if hub.silent.lock().contains(&(here.clone(), node.clone())) {
                tokio::time::sleep(timeout).await;
                return Err(TransportError::Lost(format!("{timeout:?} passed")));
            }
            let request = hub.aliased(&node, request);
            let answer = tokio::time::timeout(timeout, replica.handle(request, timeout)).await;
            let answer = answer.map_err(|_| TransportError::Lost(format!("{timeout:?} passed")))?;
            hub.note(&here, &node, &answer);
            let delay = if asks_time { *hub.time_delay.lock() } else { *hub.answer_delay.lock() };
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            if hub.is_cut(&node, &here) { Err(TransportError::Lost("cut meanwhile".into())) } else { Ok(answer) }
        })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (hub, here, node) = (self.hub.clone(), self.here.clone(), node.to_owned());
        Box::pin(async move {
            let Some(replica) = hub.target(&here, &node, &request)? else { return Ok(wrong_replica()) };
            let chunks_left = {
                let mut bodies = hub.bodies.lock();
                *bodies.begun.entry((here.clone(), node.clone())).or_default() += 1;
                bodies.breaks.pop().unwrap_or(usize::MAX)
            };
            let is_cut = Arc::new(Mutex::new(None));
            let (cut, hub_of_body) = (is_cut.clone(), hub.clone());
            let body = Cuttable { hub: hub_of_body, from: here, to: node, chunks_left, body, is_cut: cut };
            let answer = replica.handle_with_body(request, Box::new(body)).await;
            match is_cut.lock().take() {
                Some(reason) => Err(TransportError::Lost(format!("{reason}; {timeout:?} is for each step"))),
                None => Ok(answer),
            }
        })
    }
}

/// A body on a link that may be cut during the transfer.
struct Cuttable {
    hub: Hub,
    from: String,
    to: String,
    chunks_left: usize,
    body: Box<dyn Body>,
    is_cut: Arc<Mutex<Option<String>>>,
}

impl Body for Cuttable {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async move {
            let chunk = self.body.next().await?;
            if self.chunks_left == 0 || self.hub.is_cut(&self.from, &self.to) {
                *self.is_cut.lock() = Some("the link was cut".into());
                return Err(io::Error::other("the link was cut"));
            }
            self.chunks_left -= 1;
            let bytes = chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
            let way = (self.from.clone(), self.to.clone());
            *self.hub.bodies.lock().bytes.entry(way).or_default() += bytes;
            Ok(chunk)
        })
    }
}
