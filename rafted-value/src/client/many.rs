//! Reads many groups linearizably, with a number of messages that depends only on the number of nodes.
//!
//! ```text
//!   caller --one request--> each node that leads some of the groups --one proof--> each node with their voters
//! ```
//!
//! This path makes no second attempt, and reports no errors. A group that it cannot read is left to
//! [`GroupClient::query`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::proofs::{PROOF_TIMEOUT, Proofs};
use super::{FIRST_ATTEMPT_TIMEOUT, GroupClient};
use crate::config::{MAX_ANSWER_BYTES, MAX_QUERY_BYTES};
use crate::replica::claims::Leadership;
use crate::replica::queries::read_confirmed;
use crate::rpc::many::{Claim, GroupQuery, ManyQueries, Prefixed};
use crate::rpc::{Answer, ClusterTag, Envelope, Request, RequestBody};
use crate::status::ReplicaId;
use crate::transport::BoxFuture;

/// The maximum number of groups in one request.
const MAX_GROUPS: usize = 256;
/// The maximum number of requests that a node answers at a time.
const MAX_IN_FLIGHT: usize = 1_024;
/// The size of an answer's marker and length.
const HEADER_BYTES: usize = 5;

/// The state that all reads of one process share.
pub(super) struct ManyReads {
    proofs: Proofs,
    room: Semaphore,
}

impl Default for ManyReads {
    fn default() -> Self {
        Self { proofs: Proofs::default(), room: Semaphore::new(MAX_IN_FLIGHT) }
    }
}

/// The queries for one node, each with its position in the caller's list.
type Batch = Vec<(usize, GroupQuery)>;

impl GroupClient {
    /// Sends each group its encoded query, and returns the linearizable answers that have come at the first attempt.
    pub fn query_many(&self, queries: Vec<(Arc<str>, Bytes)>, timeout: Duration) -> BoxFuture<Vec<Option<Bytes>>> {
        let (client, timeout) = (self.clone(), timeout.min(FIRST_ATTEMPT_TIMEOUT));
        Box::pin(async move {
            let (mut answers, mut tag) = (vec![None; queries.len()], ClusterTag::default());
            let mut by_node = BTreeMap::<String, Vec<Batch>>::new();
            for (at, (group, query)) in queries.into_iter().enumerate() {
                let known = client.route.leader(&group).zip(client.route.identity(&group));
                let Some((leader, (cluster, incarnation))) = known else { continue };
                let (batches, bytes) = (by_node.entry(leader).or_default(), query.len() + group.len());
                // Large queries get small batches.
                let has_room = |batch: &Batch| batch.len() < MAX_GROUPS.min(MAX_QUERY_BYTES / 2 / bytes.max(1));
                let query = (at, GroupQuery { group: group.to_string(), incarnation, query: Prefixed(query) });
                match batches.last_mut().filter(|batch| has_room(batch)) {
                    Some(batch) => batch.push(query),
                    None => batches.push(vec![query]),
                }
                tag = cluster;
            }
            let mut asking = Vec::new();
            for (node, batches) in &mut by_node {
                asking.extend(batches.drain(..).map(|batch| client.ask_node((tag, node), batch, timeout).boxed()));
            }
            join_all(asking).await.into_iter().flatten().for_each(|(at, answer)| answers[at] = answer);
            answers
        })
    }

    /// Answers a request whose envelope names no group.
    pub fn handle_many(&self, request: Bytes) -> BoxFuture<Bytes> {
        let answer = match Request::decode(request) {
            Ok(Request { envelope, body: RequestBody::QueryMany(asked) }) if asked.queries.len() <= MAX_GROUPS => {
                let client = self.clone();
                return Box::pin(async move { replies(client.read_many(envelope.cluster, asked).await).encode() });
            }
            Ok(Request { envelope, body: RequestBody::Confirm(claims) }) => {
                let is_true = |claim: Claim| {
                    let replica = ReplicaId::new(claim.replica).and_then(|id| self.route.replica(id));
                    replica.is_some_and(|replica| replica.confirms(envelope.cluster, claim))
                };
                Answer::Confirmed(claims.into_iter().map(is_true).collect())
            }
            _ => Answer::WrongReplica,
        };
        Box::pin(std::future::ready(answer.encode()))
    }

    async fn ask_node(
        &self,
        (cluster, node): (ClusterTag, &str),
        batch: Batch,
        timeout: Duration,
    ) -> Vec<(usize, Option<Bytes>)> {
        let (positions, queries): (Vec<_>, _) = batch.into_iter().unzip();
        let types = self.labeler.types.map(|types| types.fingerprint);
        let asked = ManyQueries { types, within: timeout - timeout / 10, queries };
        if node == self.route.here() {
            return positions.into_iter().zip(self.read_many(cluster, asked).await).collect();
        }
        let envelope = Envelope { cluster, incarnation: 0, from: None, to: None, group: String::new() };
        let request = Request { envelope, body: RequestBody::QueryMany(asked) }.encode();
        let Ok(Ok(Answer::Replies(replies))) = self.transport.call(node, request, timeout).await.map(Answer::decode)
        else {
            return Vec::new();
        };
        positions.into_iter().zip(replies.into_iter().map(|reply| reply.map(|reply| reply.0))).collect()
    }

    /// Reads the groups that this node leads.
    async fn read_many(&self, cluster: ClusterTag, asked: ManyQueries) -> Vec<Option<Bytes>> {
        let (began, mut answers) = (Instant::now(), vec![None; asked.queries.len()]);
        let Ok(_room) = self.many.room.try_acquire() else { return answers };
        let within = asked.within.min(FIRST_ATTEMPT_TIMEOUT);
        let lead = |(at, GroupQuery { group, incarnation, query }): (usize, GroupQuery)| {
            let replica = self.route.local(&group)?;
            // With other types, the query needs a check or a conversion.
            if replica.shared().factory().types().map(|own| own.fingerprint) != asked.types {
                return None;
            }
            Some((Leadership::note(&replica, cluster, incarnation)?, (at, replica, query.0)))
        };
        let (noted, led): (Vec<_>, Vec<_>) = asked.queries.into_iter().enumerate().filter_map(lead).unzip();
        let proven_by = began + PROOF_TIMEOUT.min(within / 2);
        let missing = self.prove(cluster, &noted, proven_by).await;
        let (mut positions, mut reads) = (Vec::new(), Vec::new());
        for ((noted, missing), (at, replica, query)) in noted.iter().zip(missing).zip(led) {
            if missing == 0 && timeout_at(proven_by, noted.applied(replica.shared())).await == Ok(true) {
                positions.push(at);
                reads.push((replica, query));
            }
        }
        let read = read_confirmed(reads, began + within).await;
        positions.into_iter().zip(read).for_each(|(at, answer)| answers[at] = answer);
        answers
    }

    /// Returns how many confirmations each leader still lacks. A slow node delays only a majority that needs it.
    async fn prove(&self, cluster: ClusterTag, noted: &[Leadership], deadline: Instant) -> Vec<usize> {
        let (mut missing, mut by_node) = (Vec::from_iter(noted.iter().map(Leadership::needed)), BTreeMap::new());
        for (at, leadership) in noted.iter().enumerate() {
            leadership
                .claims()
                .for_each(|(node, claim)| by_node.entry(node).or_insert_with(Vec::new).push((at, claim)));
        }
        let mut proofs = FuturesUnordered::new();
        for (node, claims) in by_node {
            let proof = self.many.proofs.ask(&self.transport, (cluster, node), claims.iter().map(|(_, claim)| *claim));
            proofs.push(proof.map(move |confirmed| (claims, confirmed)));
        }
        while missing.iter().any(|missing| *missing > 0)
            && let Ok(Some((claims, confirmed))) = timeout_at(deadline, proofs.next()).await
        {
            for (at, _) in claims.into_iter().filter(|(_, claim)| confirmed.binary_search(claim).is_ok()) {
                missing[at] = missing[at].saturating_sub(1);
            }
        }
        missing
    }
}

/// Leaves out the answers that do not fit into one message.
fn replies(answers: Vec<Option<Bytes>>) -> Answer {
    let mut left = MAX_ANSWER_BYTES - answers.len() * HEADER_BYTES;
    let mut fit = |answer: Bytes| {
        left = left.checked_sub(answer.len())?;
        Some(Prefixed(answer))
    };
    Answer::Replies(answers.into_iter().map(|answer| fit(answer?)).collect())
}

#[cfg(test)]
mod tests;
