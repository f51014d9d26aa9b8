//! Tests a client's first attempt, which goes directly to the last known leader, and the retries that follow it.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;
use crate::client::{GroupClient, Route};
use crate::error::{CommandError, UnknownOutcome};
use crate::sessions::client_session::ClientSession;

/// A leader on another node. It runs each request, but loses the first `lost` answers.
struct Leader {
    replica: UntypedReplica,
    lost: u32,
    /// Whether those requests never arrive, and take their whole timeout.
    is_silent: bool,
    calls: AtomicU32,
}

impl Route for Leader {
    fn here(&self) -> &str {
        "client"
    }
    fn local(&self, _: &str) -> Option<UntypedReplica> {
        None
    }
    fn nodes(&self, _: &str) -> Vec<String> {
        vec!["n1".into()]
    }
    fn identity(&self, _: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), self.replica.spec().incarnation))
    }
    fn leader(&self, _: &str) -> Option<String> {
        Some("n1".into())
    }
    fn set_leader(&self, _: &str, _: Option<&str>) {}
}

impl Transport for Leader {
    fn call(&self, _: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let is_lost = self.calls.fetch_add(1, Ordering::Relaxed) < self.lost;
        if is_lost && self.is_silent {
            return Box::pin(async move {
                tokio::time::sleep(timeout).await;
                Err(TransportError::NotSent("no connection".into()))
            });
        }
        let answer = self.replica.handle(request, timeout);
        Box::pin(async move { Some(answer.await).filter(|_| !is_lost).ok_or(TransportError::Lost("cut".into())) })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        NoNetwork.call_with_body(node, request, body, timeout)
    }
}

#[tokio::test]
async fn a_command_whose_first_answer_is_lost_runs_once() {
    let store = Store::memory("n1");
    let (replica, session) = (start(&store, "g").await, ClientSession::random());
    let unknown = Err(CommandError::Unknown(UnknownOutcome::Interrupted("cut".into())));
    // The client has a fast path for the first attempt, but uses it only for small commands. A small and a large
    // command must have the same outcomes.
    for bytes in [8, COMMAND_BYTES] {
        for (has_id, lost, calls, expected) in
            [(true, 0, 1, Ok(())), (true, 1, 2, Ok(())), (false, 1, 1, unknown.clone())]
        {
            let count = || replica.read_local(|bag: &Bag, _| bag.0.len()).unwrap();
            let leader =
                Arc::new(Leader { replica: replica.clone(), lost, is_silent: false, calls: AtomicU32::new(0) });
            let (before, open) = (count(), session.open(store.clock().wall(), TIMEOUT).await);
            let command = encode_command::<Bag>(&vec![7; bytes], has_id.then(|| open.id()), 0).unwrap();
            let outcome = GroupClient::new(leader.clone(), leader.clone()).command("g", command, TIMEOUT).await;
            let found = (outcome.map(drop), leader.calls.load(Ordering::Relaxed), count() - before);
            assert_eq!(found, (expected, calls, 1), "{bytes} bytes, id: {has_id}, {lost} lost");
        }
    }
    replica.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_does_not_spend_its_time_on_silent_nodes() {
    let (store, wait) = (Store::memory_simulated("n1"), Duration::from_secs(5));
    let replica = start(&store, "g").await;
    let leader = Arc::new(Leader { replica: replica.clone(), lost: 2, is_silent: true, calls: AtomicU32::new(0) });
    let query = crate::encoded::encode_query::<Bag>(&()).unwrap();
    let polled = GroupClient::new(leader.clone(), leader).query_changed("g", query.clone(), 0, wait, wait).await;
    assert_eq!(polled, Ok(replica.read_any(query).await.unwrap()));
    replica.shutdown().await;
}
