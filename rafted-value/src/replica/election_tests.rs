//! Tests when a follower asks for votes, and when it grants them. The test plays the two other members of its group.

use super::*;
use crate::raft_types::{all_voting, encode_payload, log_id, vote};
use crate::rpc::{Append, Request};
use crate::testing::single_replica::{Bag, NoNetwork};
use crate::transport::TransportError;

const LEADER: u64 = 77;
const RIVAL: u64 = 78;
const TERM: u64 = 2;
/// A wait that spans several election timeouts.
const LONG: Duration = Duration::from_secs(3);

/// Records the requests for votes, and answers no request.
#[derive(Default)]
struct Requests(checked_locks::Mutex<Vec<RequestBody>>);

impl Transport for Requests {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let body = Request::decode(request.clone()).unwrap().body;
        if matches!(body, RequestBody::Vote { .. } | RequestBody::PreVote { .. }) {
            self.0.lock().push(body);
        }
        NoNetwork.call(node, request, timeout)
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        _: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.call(node, request, timeout)
    }
}

struct Follower {
    replica: UntypedReplica,
    sent: Arc<Requests>,
}

impl Follower {
    /// Starts a follower that has just received its first entry from [`LEADER`].
    async fn new() -> Self {
        let store = Store::memory_simulated("n1");
        let replica = store.create_replica("g", 0, Vec::new()).await.unwrap();
        let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
        let spec = ReplicaSpec { group: "g".into(), incarnation: 0, replica, cluster, config, is_alone: false };
        let this = Self::start(RejoinState::Participates, &store, spec).await;
        let members = [replica.get(), LEADER, RIVAL].map(|id| (ReplicaId::new(id).unwrap(), Member::default()));
        this.append(0, encode_payload(&openraft::EntryPayload::Membership(all_voting(&members.into())))).await;
        this
    }

    async fn start(state: RejoinState, store: &Store, spec: ReplicaSpec) -> Self {
        let (sent, factory) = (Arc::<Requests>::default(), ValueFactory::of::<Bag>(None));
        let replica = UntypedReplica::start_as(state, store, spec, factory, sent.clone()).await.unwrap();
        assert!(replica.participation().wait_until_members_known().await);
        Self { replica, sent }
    }

    async fn restart(self, state: RejoinState) -> Self {
        self.replica.shutdown().await;
        Self::start(state, &self.replica.inner.store, self.replica.spec().clone()).await
    }

    async fn ask(&self, body: RequestBody) -> Answer {
        let request = self.replica.sender().request(Some(self.replica.spec().replica), body);
        Answer::decode(self.replica.handle(request, LONG).await).unwrap()
    }

    async fn append(&self, index: u64, payload: Bytes) {
        let (previous, entries) = (index.checked_sub(1).map(|index| log_id(TERM, index)), vec![(TERM, index, payload)]);
        let append = Append { vote: vote(TERM, LEADER, true), previous, commit: previous, entries };
        assert_eq!(self.ask(RequestBody::Append(append)).await, Answer::AppendSuccess);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }

    async fn grants(&self, request: RequestBody) -> bool {
        matches!(self.ask(request).await, Answer::Vote { granted: true, .. })
    }

    /// Returns the requests for votes that the follower has sent since the last call, and sends within `wait`.
    async fn sent_within(&self, wait: Duration) -> Vec<RequestBody> {
        tokio::time::sleep(wait).await;
        std::mem::take(&mut self.sent.0.lock())
    }

    async fn campaigns(&self) -> bool {
        !self.sent_within(LONG).await.is_empty()
    }
}

fn rivals_vote(transfer: bool) -> RequestBody {
    RequestBody::Vote { vote: vote(TERM + 1, RIVAL, false), last: Some(log_id(TERM, 0)), transfer }
}

#[tokio::test(start_paused = true)]
async fn a_follower_starts_no_election_while_it_sleeps() {
    let follower = Follower::new().await;
    follower.replica.sleeper().doze();
    assert!(!follower.campaigns().await);
    follower.replica.sleeper().wake();
    assert!(follower.campaigns().await);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_follower_starts_elections_only_if_it_is_awake_and_participates() {
    let follower = Follower::new().await.restart(RejoinState::Waiting).await;
    follower.replica.sleeper().doze();
    follower.replica.sleeper().wake();
    assert!(!follower.campaigns().await, "waking must not end the wait for the rollback check");
    follower.replica.sleeper().doze();
    follower.replica.participation().begin();
    assert!(!follower.campaigns().await, "the end of the rollback check must not end the sleep");
    follower.replica.sleeper().wake();
    assert!(follower.campaigns().await);
}

#[tokio::test(start_paused = true)]
async fn a_woken_follower_gives_its_leader_a_moment() {
    let follower = Follower::new().await;
    follower.replica.sleeper().doze();
    assert!(!follower.campaigns().await);
    follower.replica.sleeper().wake();
    assert_eq!(follower.sent_within(Duration::from_millis(5)).await, []);
    follower.append(1, encode_payload(&openraft::EntryPayload::Blank)).await;
    assert_eq!(follower.sent_within(Duration::from_millis(100)).await, []);
}

#[tokio::test(start_paused = true)]
async fn just_after_a_heartbeat_only_a_transfer_gets_a_vote() {
    let follower = Follower::new().await;
    assert!(!follower.grants(rivals_vote(false)).await);
    assert!(follower.grants(rivals_vote(true)).await);
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_successor_and_of_a_takeover_are_marked_as_a_transfer() {
    let (successor, taker) = (Follower::new().await, Follower::new().await);
    let (from, to) = (vote(TERM, LEADER, true), successor.replica.spec().replica.get());
    assert_eq!(successor.ask(RequestBody::TransferLeader { from, to, last: None }).await, Answer::TransferAccepted);
    taker.replica.succeed().await;
    for follower in [successor, taker] {
        let sent = follower.sent_within(Duration::from_millis(30)).await;
        assert!(matches!(sent[..], [RequestBody::Vote { transfer: true, .. }, _]), "{sent:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_follower_votes_immediately_unless_the_candidate_is_behind() {
    let pre_vote = |term, last| RequestBody::PreVote { vote: vote(term, RIVAL, false), last, transfer: false };
    let (follower, last) = (Follower::new().await, Some(log_id(TERM, 0)));
    assert!(!follower.grants(pre_vote(TERM + 1, last)).await, "the leader has just sent an entry");
    let follower = follower.restart(RejoinState::Participates).await;
    assert!(!follower.grants(pre_vote(TERM + 1, None)).await && !follower.grants(pre_vote(TERM, last)).await);
    assert!(follower.grants(pre_vote(TERM + 1, last)).await && follower.grants(rivals_vote(false)).await);
}
