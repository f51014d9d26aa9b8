//! Asks other nodes to confirm the claims of this node's leaders (`replica/claims.rs`). Each node gets one request at a
//! time. Claims that arrive meanwhile share the next one, so each is sent after it was made.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};

use crate::rpc::many::Claim;
use crate::rpc::{Answer, ClusterTag, Envelope, Request, RequestBody};
use crate::status::ReplicaId;
use crate::transport::Transport;

pub(super) const PROOF_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a request waits for the one before it, whose callers may have paused their futures.
const TURN_TIMEOUT: Duration = Duration::from_millis(50);

/// Yields the confirmed claims in sorted order.
type Proof = BoxFuture<'static, Arc<[Claim]>>;
/// The claims of a request; `None` once it is sent.
type Unsent = Arc<Mutex<Option<BTreeSet<Claim>>>>;

#[derive(Default)]
pub(super) struct Proofs {
    by_node: Mutex<BTreeMap<String, Lane>>,
}

#[derive(Default)]
struct Lane {
    /// Held while a request is in flight.
    turn: Arc<tokio::sync::Mutex<()>>,
    next: Option<(Unsent, WeakShared<Proof>)>,
}

impl Proofs {
    /// The request ends when all callers that share it have dropped their futures.
    pub(super) fn ask(
        &self,
        transport: &Arc<dyn Transport>,
        (cluster, node): (ClusterTag, &str),
        claims: impl Iterator<Item = Claim>,
    ) -> Shared<Proof> {
        let mut by_node = self.by_node.lock();
        if !by_node.contains_key(node) {
            // Forget idle lanes, whose nodes may have left.
            by_node.retain(|_, lane| Arc::strong_count(&lane.turn) > 1);
        }
        let lane = by_node.entry(node.to_owned()).or_default();
        if let Some((unsent, proof)) = &lane.next
            && let Some(proof) = proof.upgrade()
            && let Some(unsent) = &mut *unsent.lock()
        {
            unsent.extend(claims);
            return proof;
        }
        let unsent = Arc::new(Mutex::new(Some(claims.collect())));
        let proof = send(transport.clone(), (cluster, node.to_owned()), lane.turn.clone(), unsent.clone());
        let proof = proof.boxed().shared();
        lane.next = proof.downgrade().map(|proof| (unsent, proof));
        proof
    }
}

async fn send(
    transport: Arc<dyn Transport>,
    (cluster, node): (ClusterTag, String),
    turn: Arc<tokio::sync::Mutex<()>>,
    unsent: Unsent,
) -> Arc<[Claim]> {
    let _turn = tokio::time::timeout(TURN_TIMEOUT, turn.lock()).await;
    let claims = Vec::from_iter(unsent.lock().take().unwrap_or_default());
    // A request that names a replica does not queue behind those of clients.
    let to = claims.first().and_then(|claim| ReplicaId::new(claim.replica));
    let envelope = Envelope { cluster, incarnation: 0, from: None, to, group: String::new() };
    let request = Request { envelope, body: RequestBody::Confirm(claims.clone()) }.encode();
    let verdicts = match transport.call(&node, request, PROOF_TIMEOUT).await.map(Answer::decode) {
        Ok(Ok(Answer::Confirmed(verdicts))) => verdicts,
        _ => Vec::new(),
    };
    claims.into_iter().zip(verdicts).filter_map(|(claim, is_true)| is_true.then_some(claim)).collect()
}
