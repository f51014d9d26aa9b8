//! Compares the replicas of a group. From time to time, the leader asks all members for their digests after one entry.
//! It chooses the end of its log, which the members have not passed yet. Each member also records its digest, to check
//! the replay after its next start (`raft/state_machine/guards.rs`).
//!
//! A comparison writes no entry and wakes no group. Built-in values are not compared, because their code is released
//! together with this crate.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use crate::error::NotHappened;
use crate::raft::state_machine::Shared;
use crate::replica::peers::{Peers, known_leader};
use crate::rpc::{Answer, RequestBody};
use crate::status::LogPosition;
use crate::storage::store::Store;
use crate::storage::store::digests::Digest;

/// The code of the finding.
pub(super) const DIFFERENCE: &str = "replicas_differ";

/// The time between a change and its comparison, unless a pause is still running.
const DELAY: Duration = Duration::from_secs(2);
/// The minimum pause after a comparison.
const PAUSE: Duration = Duration::from_secs(60);
/// Replaces [`PAUSE`] while the replicas differ, or after a member has missed a comparison for the first time.
const SHORT_PAUSE: Duration = Duration::from_secs(5);
/// A pause is at least this many times as long as the computation of the digest, which limits its share of a core.
const PAUSE_FACTOR: u32 = 200;
/// A group without changes is compared after this time, because a member may have restarted with other code.
const IDLE_PAUSE: Duration = Duration::from_secs(3_600);
/// How long a replica waits for the entry, and how long the leader waits for a member's digest.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// After a conclusive comparison, a requested one is skipped for this many times as long as the digest has taken.
const REQUEST_PAUSE_FACTOR: u32 = 10;

#[derive(Clone)]
pub(crate) struct Comparer {
    pub(crate) peers: Peers,
    pub(crate) shared: Arc<Shared>,
    pub(crate) store: Store,
    /// When a request may cause the next comparison. The lock is held during a comparison.
    pub(crate) rests_until: Arc<tokio::sync::Mutex<Instant>>,
}

impl Comparer {
    /// Runs until the replica stops.
    pub(crate) async fn run(self) {
        tokio::select! {
            biased;
            () = self.keep_comparing() => {}
            never = self.keep_recording() => match never {},
        }
    }

    async fn keep_recording(&self) -> Infallible {
        loop {
            self.shared.guards.recorded.notified().await;
            self.store.digests().write(&self.store).await;
        }
    }

    async fn keep_comparing(&self) {
        let (mut applied, mut was_complete) = (self.shared.applied_count(), true);
        loop {
            sleep(DELAY).await;
            applied.mark_seen();
            let mut is_due = false;
            if self.peers.raft.is_leader() && self.shared.version_in_use().is_some() {
                let (is_complete, took) = self.compare(&mut *self.rests_until.lock().await).await;
                let differ = self.shared.guards.state.lock().findings.contains_key(DIFFERENCE);
                is_due = differ || (std::mem::replace(&mut was_complete, is_complete) && !is_complete);
                sleep((took * PAUSE_FACTOR).max(if is_due { SHORT_PAUSE } else { PAUSE })).await;
            } else {
                self.shared.guards.state.lock().findings.remove(DIFFERENCE);
            }
            if !is_due && matches!(timeout(IDLE_PAUSE, applied.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Asks the leader for a comparison, and returns its result like [`Comparer::finds_difference`].
    pub(super) async fn ask_leader(&self) -> Option<bool> {
        let (id, leader) = known_leader(&self.peers.raft)?;
        if id == self.peers.sender.replica() {
            return self.finds_difference().await;
        }
        match self.peers.ask(id, &leader, RequestBody::Compare, ANSWER_TIMEOUT).await? {
            Answer::Failed(_) => Some(true),
            Answer::Done | Answer::NotHappened(NotHappened::Malformed(_)) => Some(false),
            _ => None,
        }
    }

    /// Compares the replicas now, unless that has just happened. Returns `None` if another attempt may tell more: this
    /// replica does not lead, or a member has missed the comparison.
    pub(super) async fn finds_difference(&self) -> Option<bool> {
        if !self.peers.raft.is_leader() {
            return None;
        }
        let mut rests_until = self.rests_until.lock().await;
        let is_needless = self.shared.version_in_use().is_none() || Instant::now() < *rests_until;
        let is_complete = is_needless || self.compare(&mut rests_until).await.0;
        let differ = self.shared.guards.state.lock().findings.contains_key(DIFFERENCE);
        (is_complete || differ).then_some(differ)
    }

    /// Returns whether all members have taken part, and how long this replica has computed.
    async fn compare(&self, rests_until: &mut Instant) -> (bool, Duration) {
        let _permit = self.store.digests().comparisons.acquire().await;
        let index = self.peers.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let others = self.peers.others();
        let ask = others
            .iter()
            .map(|(id, member)| self.peers.ask(*id, member, RequestBody::Digest { index }, ANSWER_TIMEOUT));
        let (own, answers) = tokio::join!(biased; self.digest_after(index), join_all(ask));
        let Some((own, took)) = own else {
            return (self.shared.guards.state.lock().not_compared.is_some(), Duration::ZERO);
        };
        let mut by_hash = BTreeMap::from([(own.hash, vec![self.store.node().name])]);
        for ((_, member), answer) in others.iter().zip(answers) {
            if let Some(Answer::Digest { term, version, hash }) = answer
                && (term, version) == (own.position.term, own.version)
            {
                by_hash.entry(hash).or_default().push(member.name.clone());
            }
        }
        let is_complete = by_hash.values().map(Vec::len).sum::<usize>() > others.len();
        let findings = &mut self.shared.guards.state.lock().findings;
        if is_complete || by_hash.len() > 1 {
            *rests_until = Instant::now() + took * REQUEST_PAUSE_FACTOR;
        }
        if by_hash.len() > 1 {
            let mut sides = Vec::from_iter(by_hash.into_values());
            sides.iter_mut().for_each(|nodes| nodes.sort());
            sides.sort();
            let sides = Vec::from_iter(sides.iter().map(|nodes| nodes.join(", "))).join("; another on ");
            let message = format!(
                "the replicas differ: one value is on {sides}. A command has changed its result, or is not \
                 deterministic. Correct the code, and then call `replace_replica` on each node with a wrong value"
            );
            if findings.insert(DIFFERENCE, message.clone()).as_ref() != Some(&message) {
                tracing::error!(group = %self.shared.group(), index, "{message}");
            }
        } else if is_complete {
            findings.remove(DIFFERENCE);
        }
        (is_complete, took)
    }

    pub(crate) async fn answer(&self, index: u64) -> Answer {
        self.digest_after(index).await.map_or(Answer::NotYet, |(digest, _)| {
            let Digest { position: LogPosition { term, .. }, version, hash } = digest;
            Answer::Digest { term, version, hash }
        })
    }

    /// Computes and records the digest after the entry `index`. Also returns the duration of the computation.
    async fn digest_after(&self, index: u64) -> Option<(Digest, Duration)> {
        let (shared, threads) = (self.shared.clone(), self.store.threads());
        let copying = async { threads.run(move || shared.copy_after(index)).await.ok()?.await.ok() };
        let (copy, began) = (timeout(ENTRY_TIMEOUT, copying).await.ok()??, Instant::now());
        let digest = threads.run_long(move || copy.digest()).await.ok()?;
        self.shared.guards.state.lock().not_compared = digest.err();
        self.store.digests().note(&self.store, self.peers.sender.replica(), digest.ok()?).await;
        self.shared.guards.recorded.notify_one();
        Some((digest.ok()?, began.elapsed()))
    }
}
