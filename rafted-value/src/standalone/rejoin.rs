//! The rollback check of a replica in a standalone group (one that runs without `raft-fleet`). The check detects
//! whether the node's data directory was restored from an older copy (*rolled back*). Each opening of the directory is
//! a *start* with a unique id. The replica sends the id of the current start to the other members, in *rounds* of one
//! request per member. Their answers may contain *evidence* of a rollback, such as an earlier start that the directory
//! has not recorded: see `membership/rollback_check.rs`.
//!
//! A replica *participates* when it votes and accepts entries. A new replica participates immediately. A replica that
//! existed before the current start first waits for *enough* answers. The answers are enough if the replica and the
//! answering voters together form a majority.
//!
//! ```text
//! new replica:       participates, and reports the start to all members, including members that join later
//! existing replica:  repeats rounds of requests to all members
//!                      enough answers, no evidence --> participates, and continues like a new replica
//!                      evidence, at any time --------> stops permanently
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use checked_locks::Subscription;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::membership::rollback_check::{Evidence, InitialPeers, PeerReport, RejoinDecision, StoredState, decide};
use crate::replica::RejoinState;
use crate::rpc::{Answer, RequestBody};
use crate::standalone::local_member::LocalMember;
use crate::status::{Member, Members, ReplicaId};

/// How long one round of requests waits for answers.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a round continues after enough members have answered. The round does not end immediately, because the
/// remaining members may have evidence of a rollback.
const GRACE: Duration = Duration::from_millis(200);
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// The maximum backoff between rounds while the replica waits to participate. It is short, because a waiting replica
/// cannot do any work.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The maximum backoff between rounds once the replica participates. These rounds retry only the members that have not
/// answered yet.
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(30);

pub(crate) struct RollbackCheck {
    pub(crate) member: LocalMember,
    pub(crate) initial_peers: InitialPeers,
}

/// The members that have stored the id of the current start.
#[derive(Default)]
struct NotifiedMembers {
    /// The replica ids of these members.
    replicas: BTreeSet<ReplicaId>,
    /// The node names of these members.
    nodes: BTreeSet<String>,
    /// The newest membership in any member's answer. It may differ from the membership in the replica's own log.
    members: Members,
}

impl RollbackCheck {
    /// Runs until the replica has stopped, or until a rollback of its directory is detected.
    pub(crate) async fn run(self) {
        if !self.member.replica.participation().wait_until_members_known().await {
            return;
        }
        // Read the replica's stored state only once. The state does not change while the replica waits to participate,
        // because a waiting replica gets no entries.
        let stored = self.member.replica.participation().stored_state();
        let mut notified = NotifiedMembers::default();
        let mut pause = FIRST_PAUSE;
        let (mut changes, mut introduced) =
            (self.member.replica.status_changes(), self.member.replica.participation().introduced());
        let mut rolled_back = self.member.replica.store().rolled_back();
        loop {
            if let Some(evidence) = self.round(&stored, &mut notified).await {
                return self.report_and_stop(&evidence).await;
            }
            let waits = self.member.replica.participation().state() == RejoinState::Waiting;
            // If there is no node to ask, start the next round only after a change, for example when a member is added
            // or reports its address.
            let is_needed = waits || !self.nodes_to_ask(&notified).is_empty();
            let rest = pause.mul_f64(crate::runtime::random_range(0.5..1.0));
            tokio::select! {
                biased;
                // Another group's replica on this node has detected that the directory was rolled back.
                () = wait_until_true(&mut rolled_back) => return self.stop().await,
                introduced = introduced.changed() => if introduced.is_err() { return },
                is_running = changes.changed() => if !is_running { return },
                () = tokio::time::sleep(rest), if is_needed => {}
            }
            let longest = if waits { MAX_PAUSE } else { MAX_IDLE_PAUSE };
            pause = if is_needed { (pause * 2).min(longest) } else { FIRST_PAUSE };
        }
    }

    async fn round(&self, stored: &StoredState, notified: &mut NotifiedMembers) -> Option<Evidence> {
        let waits = self.member.replica.participation().state() == RejoinState::Waiting;
        let asked = self.nodes_to_ask(notified).into_iter();
        let mut answers: FuturesUnordered<_> = asked.map(|node| self.ask(node)).collect();
        let mut end = Instant::now() + ANSWER_TIMEOUT;
        let mut reports = Vec::new();
        while let Ok(Some(answer)) = tokio::time::timeout_at(end, answers.next()).await {
            let Some(report) = answer else { continue };
            if report.members.position > notified.members.position {
                notified.members = report.members.clone();
            }
            if !report.knows_missing_start {
                notified.replicas.insert(report.from);
                notified.nodes.insert(report.node.clone());
            }
            reports.push(report);
            match self.decide(stored, &reports) {
                RejoinDecision::RolledBack(evidence) => return Some(evidence),
                RejoinDecision::Participates => end = end.min(Instant::now() + GRACE),
                RejoinDecision::Waiting => {}
            }
        }
        if waits && self.decide(stored, &reports) == RejoinDecision::Participates {
            self.member.replica.participation().begin();
        }
        None
    }

    fn decide(&self, stored: &StoredState, reports: &[PeerReport]) -> RejoinDecision {
        // Once the replica participates, it gets new entries and `stored.entries` is stale. With that stale count, the
        // replica would seem to have lost entries, which is evidence of a rollback. So use `u64::MAX` instead.
        let entries =
            if self.member.replica.participation().state() == RejoinState::Waiting { stored.entries } else { u64::MAX };
        decide(&StoredState { entries, ..stored.clone() }, &self.initial_peers, reports)
    }

    /// Returns the node names of all other known members. These are the nodes in the membership, the nodes that were
    /// passed to the replica's builder, and the members that have contacted the replica. Once the replica participates,
    /// nodes that have already stored the current start are left out.
    fn nodes_to_ask(&self, notified: &NotifiedMembers) -> BTreeSet<String> {
        let status = self.member.replica.status();
        let waits = self.member.replica.participation().state() == RejoinState::Waiting;
        let members = status.members.replicas.iter().chain(&notified.members.replicas);
        let members = members.filter(|(id, _)| **id != status.replica && (waits || !notified.replicas.contains(id)));
        let mut nodes: BTreeSet<String> = members.map(|(_, member)| self.learn(member)).collect();
        let (InitialPeers::Founders(initial) | InitialPeers::Sponsors(initial)) = &self.initial_peers;
        let introduced = self.member.replica.participation().introduced().get();
        let others = initial.iter().cloned().chain(introduced.values().map(|member| self.learn(member)));
        nodes.extend(others.filter(|node| waits || !notified.nodes.contains(node)));
        nodes.remove(self.member.route.here());
        nodes
    }

    fn learn(&self, member: &Member) -> String {
        self.member.route.learn(member);
        member.name.clone()
    }

    /// Reports the current start to `node`, and returns the node's report, or `None` if the request fails.
    ///
    /// This directory keeps a *history* of its own starts. The other node stores only the latest start that was
    /// reported to it. If that start is missing from the history, it is evidence of a rollback. The evidence must not
    /// be overwritten, because the answer that carries it may be lost.
    ///
    /// So the request is a compare-and-swap: it replaces the stored start only if that start equals the request's field
    /// `after`. This replica takes `after` only from the history.
    ///
    /// The request is repeated until `node` returns either the current start or a start that is missing from the
    /// history.
    async fn ask(&self, node: String) -> Option<PeerReport> {
        let store = self.member.replica.store();
        let (own, start) = (store.node_id(), store.starts().latest());
        let body = |after| RequestBody::Restarted { node: own, start, after, asker: self.member.me.clone() };
        let mut after = None;
        loop {
            let Some(Answer::DirectoryReport(seen)) = self.member.ask(&node, body(after), ANSWER_TIMEOUT).await else {
                return None;
            };
            let report = |knows_missing_start| PeerReport {
                from: seen.replica,
                node: node.clone(),
                knows_missing_start,
                members: seen.members.clone(),
                acknowledged: seen.acknowledged,
            };
            match seen.start {
                Some(known) if known == start => return Some(report(false)),
                Some(known) if store.starts().lack(known) => return Some(report(true)),
                // Repeat the request with `after` set to the start that the node has stored. Several attempts may be
                // needed, because the stored start can change in between: this node's replica of another group may be
                // reporting the current start, too.
                known => after = known,
            }
        }
    }

    async fn report_and_stop(&self, evidence: &Evidence) {
        let group = &self.member.replica.spec().group;
        match evidence {
            Evidence::Start { node } => {
                tracing::error!(group, node, "data directory has no record of a start that another member has seen");
            }
            Evidence::Entries { node, acknowledged, stored } => {
                tracing::error!(
                    group,
                    node,
                    said = acknowledged,
                    found = stored,
                    "data directory has fewer entries than this replica has acknowledged to a leader"
                );
            }
        }
        tracing::error!(
            group,
            "member stopped: its data directory was rolled back to an older copy; wipe it to join as a new node"
        );
        self.stop().await;
    }

    async fn stop(&self) {
        let group = &self.member.replica.spec().group;
        if let Err(error) = self.member.replica.stop_as_rolled_back().await {
            tracing::error!(group, %error, "failed to mark the data directory as rolled back");
        }
    }
}

/// Waits until the watched value is `true`.
async fn wait_until_true(watched: &mut Subscription<bool>) {
    // This cannot fail, because the replica holds the store, which holds the sender.
    let _ = watched.wait_for(|is_set| *is_set).await;
}
