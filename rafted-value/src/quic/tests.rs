//! Tests the transport over QUIC. In particular, a node with a backlog must skip the requests that have waited too
//! long, and answer the fresh requests.

use checked_locks::Mutex as StdMutex;
use testkit::recorder;

use batched_comm::{EndpointConfig, Identity, NodeName};
use tokio::task::JoinHandle;

use super::*;
use crate::client::{GroupClient, Route};
use crate::config::GroupConfig;
use crate::rpc::{Answer, ClusterTag, Envelope, Request, RequestBody};
use crate::sessions::command_envelope::{CommandId, SessionId};
use crate::status::ReplicaId;
use crate::value::LogTime;

/// A timeout that no request here reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Records each request, and answers with the same bytes.
#[derive(Default)]
struct Echo(StdMutex<Vec<Bytes>>);

impl Handler for Echo {
    fn handle(&self, request: Bytes) -> BoxFuture<Bytes> {
        self.0.lock().push(request.clone());
        Box::pin(async move { request })
    }

    fn handle_with_body(&self, request: Bytes, _: Box<dyn Body>) -> BoxFuture<Bytes> {
        self.handle(request)
    }

    fn takes_commands_of_clients(&self, group: &str) -> bool {
        group != "of nodes"
    }
}

fn request(to: Option<u64>, body: &'static [u8]) -> Bytes {
    let cluster = ClusterTag { id: 1, generation: 0 };
    let to = to.and_then(ReplicaId::new);
    let envelope = Envelope { cluster, incarnation: 0, from: to, to, group: "g".into() };
    Request { envelope, body: RequestBody::Query(Bytes::from_static(body)) }.encode()
}

#[tokio::test]
async fn requests_of_many_groups_to_one_node_leave_in_one_batch() {
    let ca = Identity::in_memory_ca().unwrap();
    // Use one thread for everything, so that the batching of requests is deterministic.
    let bind = |name| {
        let config = EndpointConfig::new().with_network_thread(false);
        Endpoint::bind_with(([127, 0, 0, 1], 0).into(), ca.issue(name).unwrap(), config)
    };
    let (a, b) = (bind("n1").await.unwrap(), bind("n2").await.unwrap());
    let mut tasks = JoinSet::new();
    serve(&b, "raft", Arc::new(Echo::default()), &mut tasks).unwrap();
    a.set_peer(b.name(), vec![b.local_address()]);
    a.connected(b.name(), TIMEOUT).await.unwrap();
    let transport = QuicTransport::new(a.clone(), "raft");
    let before = a.peers()[0].traffic;
    let calls = (1..=100).map(|replica| transport.call("n2", request(Some(replica), b"x"), TIMEOUT));
    for answer in futures_util::future::join_all(calls).await {
        answer.unwrap();
    }
    let sent = a.peers()[0].traffic.since(&before);
    assert_eq!((sent.messages_sent, sent.batches_sent), (100, 1));
    a.shutdown().await;
    b.shutdown().await;
}

#[tokio::test]
async fn a_client_may_send_only_commands_and_queries() {
    let ca = Identity::in_memory_ca().unwrap();
    let bind = |name, config| Endpoint::bind_with(([127, 0, 0, 1], 0).into(), ca.issue(name).unwrap(), config);
    let server = bind("n1", EndpointConfig::new()).await.unwrap();
    let mut tasks = JoinSet::new();
    serve(&server, "raft", Arc::new(Echo::default()), &mut tasks).unwrap();
    let founder = RequestBody::Hello { founder: true };
    let stale = RequestBody::QueryWithStaleness { max: TIMEOUT, query: Bytes::new() };
    let table = [
        ("g", RequestBody::Command(Bytes::new()), true),
        ("g", RequestBody::Query(Bytes::new()), true),
        ("g", RequestBody::QueryAny(Bytes::new()), true),
        ("g", stale, true),
        ("of nodes", RequestBody::Command(Bytes::new()), false),
        ("of nodes", RequestBody::Query(Bytes::new()), true),
        ("g", RequestBody::ReadIndex, false),
        ("g", RequestBody::IsMember { replica: 7 }, false),
        ("g", founder, false),
    ];
    for config in [EndpointConfig::new(), EndpointConfig::new().as_client()] {
        let is_client = config.is_client();
        let endpoint = bind("app", config).await.unwrap();
        endpoint.set_peer(server.name(), vec![server.local_address()]);
        endpoint.connected(server.name(), TIMEOUT).await.unwrap();
        let transport = QuicTransport::new(endpoint.clone(), "raft");
        for (group, body, is_for_clients) in table.clone() {
            let cluster = ClusterTag { id: 1, generation: 0 };
            let envelope = Envelope { cluster, incarnation: 0, from: None, to: ReplicaId::new(7), group: group.into() };
            let request = Request { envelope, body: body.clone() }.encode();
            let is_taken = transport.call("n1", request.clone(), TIMEOUT).await.unwrap() == request;
            assert_eq!(is_taken, is_for_clients || !is_client, "{group}: {body:?}, from a client: {is_client}");
        }
        let body = Box::new(Nothing);
        let sent = transport.call_with_body("n1", request(Some(7), b"x"), body, TIMEOUT).await;
        assert_eq!(sent.is_ok(), !is_client, "{sent:?}");
        endpoint.shutdown().await;
    }
    server.shutdown().await;
}

/// An empty body.
struct Nothing;

impl Body for Nothing {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async { Ok(None) })
    }
}

#[test]
fn a_request_is_stale_once_it_has_waited_longer_than_its_limit() {
    let ms = Duration::from_millis;
    let table = [(true, 750, false), (true, 751, true), (false, 2_000, false), (false, 2_001, true)];
    for (is_client, waited, stale) in table {
        assert_eq!(is_stale(is_client, ms(waited)), stale, "from a client: {is_client}, {waited} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn fresh_requests_are_answered_behind_hundreds_of_stale_ones() {
    let recorded = recorder::Recorded::default();
    let _recording = metrics::set_default_local_recorder(&recorded);
    assert!(recorder::names(include_str!("../stats.rs"), "rafted_value_").contains(&stats::STALE_REQUESTS));
    let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
    let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), identity).await.unwrap();
    let mailbox = endpoint.mailbox("raft", MAILBOX_CAPACITY).unwrap();
    let here: NodeName = "n1".parse().unwrap();
    let address = Address::new(&here, "raft").unwrap();
    let call = |request: Bytes| -> JoinHandle<Result<Bytes, CallError>> {
        let (endpoint, address) = (endpoint.clone(), address.clone());
        tokio::spawn(async move {
            let answer = endpoint.call_bytes(&address, REQUEST, &request, TIMEOUT).await?;
            Ok(Bytes::from_owner(answer.into_aligned()))
        })
    };
    // These requests stay in the mailbox, because the task that answers them is spawned only later.
    let old_clients: Vec<_> = (0..300).map(|_| call(request(None, b"old"))).collect();
    let old_replicas: Vec<_> = (0..300).map(|_| call(request(Some(7), b"old"))).collect();
    // Virtual time advances only when all these calls are waiting.
    tokio::time::sleep(MAX_CLIENT_WAIT).await;
    let replicas_in_time: Vec<_> = (0..3).map(|_| call(request(Some(7), b"in time"))).collect();
    tokio::time::sleep(MAX_REPLICA_WAIT - MAX_CLIENT_WAIT + Duration::from_millis(1)).await;
    let fresh = [call(request(None, b"fresh")), call(request(Some(7), b"fresh"))];
    tokio::time::sleep(Duration::from_millis(1)).await;
    let echo = Arc::new(Echo::default());
    let serving = tokio::spawn(answer_requests(mailbox, echo.clone()));
    for call in fresh.into_iter().chain(replicas_in_time) {
        call.await.unwrap().unwrap();
    }
    for call in old_clients {
        let answer = Answer::decode(call.await.unwrap().unwrap()).unwrap();
        assert_eq!(answer, Answer::NotLeader { leader: None });
    }
    for call in old_replicas {
        let error = call.await.unwrap().unwrap_err();
        assert!(matches!(error, CallError::Unanswered { .. }), "{error}");
    }
    assert_eq!(echo.0.lock().len(), 5, "stale requests must not be processed");
    for from in [&[("from", "client")][..], &[("from", "replica")]] {
        assert_eq!(recorded.number(stats::STALE_REQUESTS, from), Some(300));
    }
    serving.abort();
    endpoint.shutdown().await;
}

/// Replies to every request.
struct Replies;

impl Handler for Replies {
    fn handle(&self, _: Bytes) -> BoxFuture<Bytes> {
        Box::pin(async { Answer::Reply(Bytes::new()).encode() })
    }

    fn handle_with_body(&self, request: Bytes, _: Box<dyn Body>) -> BoxFuture<Bytes> {
        self.handle(request)
    }
}

/// The route of a client that is not a member of the group. It sends all requests to the node `n1`.
struct ToTheOne;

impl Route for ToTheOne {
    fn here(&self) -> &str {
        "client"
    }

    fn local(&self, _: &str) -> Option<crate::hosting::UntypedReplica> {
        None
    }

    fn nodes(&self, _: &str) -> Vec<String> {
        vec!["n1".into()]
    }

    fn identity(&self, _: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag { id: 1, generation: 0 }, 0))
    }

    fn leader(&self, _: &str) -> Option<String> {
        None
    }

    fn set_leader(&self, _: &str, _: Option<&str>) {}
}

#[tokio::test(start_paused = true)]
async fn a_client_retries_a_request_that_was_refused_as_stale() {
    let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
    let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), identity).await.unwrap();
    let mailbox = endpoint.mailbox("raft", MAILBOX_CAPACITY).unwrap();
    let client = GroupClient::new(Arc::new(ToTheOne), Arc::new(QuicTransport::new(endpoint.clone(), "raft")));
    // The first attempt times out after a second, so its outcome is unknown. The node refuses the second attempt as
    // stale.
    let serving = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(2)).await;
        answer_requests(mailbox, Arc::new(Replies)).await;
    });
    let not_after = LogTime::from_millis(u64::MAX);
    let id = CommandId { session: SessionId(1), serial: 1, low_water: 0, not_after, attempt: 0 };
    let start = Instant::now();
    client.change_config("g", &GroupConfig::default(), id, Duration::from_secs(10)).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 2);
    serving.abort();
    endpoint.shutdown().await;
}
