//! Collects commands, and passes them to openraft in batches. In a measurement with many groups, batching cut the cost
//! of a command by a factor of 30.
//!
//! A value may have a *decider*: user code on the leader that *decides* commands, that is, computes their results
//! before they are proposed (`decisions.rs`). Each batch then first passes through the decider. One such pass is a
//! *round*, which lasts until the batch is applied. The decider may postpone a command to a later round.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::Fuse;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ReadPolicy};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::error::NotHappened;
use crate::raft::network::round_trips::RoundTrips;
use crate::raft::state_machine::{Raft, Shared};
use crate::replica::batch_policy::{self, Due, MAX_BATCH, RoundTimes};
use crate::replica::decisions::{Decisions, Leadership, Undecided};
use crate::replica::delivery::{deliver, interrupted, into_entries};
use crate::replica::peer_info::PeerInfo;
use crate::replica::peers::known_leader;
use crate::replica::proposal::{Proposal, ProposeError};
use crate::replica::result_gate::ResultGate;
use crate::replica::turns::Turns;
use crate::runtime::round_window::RoundWindow;
use crate::sessions::command_envelope;

/// The maximum number of batches that wait for their replies at the same time. The total number of commands is limited
/// separately, before they enter the proposer's queue.
const MAX_BATCHES_IN_FLIGHT: usize = 256;

/// The decider may postpone a command until earlier commands are applied. Such a command is retried after at most this
/// pause.
const POSTPONED_PAUSE: Duration = Duration::from_millis(5);
/// The initial backoff before retrying commands that wait for slow code in the decider. The backoff doubles as long as
/// such commands remain.
const FIRST_BUSY_PAUSE: Duration = Duration::from_millis(5);
/// The maximum backoff before retrying commands that wait for slow code in the decider.
const LONGEST_BUSY_PAUSE: Duration = Duration::from_millis(80);

/// If this fraction of the leader's *lease* has elapsed, the leader renews the lease before it writes. openraft accepts
/// writes only during the lease, which is renewed whenever a majority answers the leader. Heartbeats normally keep the
/// lease fresh. But an idle group may *hibernate*, and then sends no heartbeats.
const LEASE_RENEWAL_FRACTION: f64 = 0.75;
/// The initial backoff between two leadership transfers. A leader transfers the leadership if it cannot decide a
/// command, in the hope that another replica runs a program that can. The backoff doubles with each transfer, because
/// the other replicas may be unable to decide the command, too.
const FIRST_HAND_OVER_PAUSE: Duration = Duration::from_millis(500);
/// The maximum backoff between two leadership transfers.
const LONGEST_HAND_OVER_PAUSE: Duration = Duration::from_secs(60);
/// After this time without a leadership transfer, the backoff is reset to [`FIRST_HAND_OVER_PAUSE`].
const HAND_OVER_BACKOFF_RESET: Duration = Duration::from_secs(600);
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(300);

/// Proposes the commands of one replica.
pub(crate) struct Proposer {
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) lease: Duration,
    pub(crate) peer_info: PeerInfo,
    /// The channel for commands in a new *version* (encoding). Such a command waits until the members have reported
    /// which versions they can read. If all members can read it, the command then returns to the proposer's queue.
    pub(crate) to_version_gate: mpsc::UnboundedSender<Proposal>,
    /// A sender to the proposer's own queue, for commands that must be decided again. That is necessary if the value
    /// has changed between a decision and its application.
    pub(crate) again: mpsc::WeakUnboundedSender<Proposal>,
    pub(crate) decisions: Option<Decisions>,
    /// Set if the value's commands run on the leader.
    pub(crate) result_gate: Option<ResultGate>,
    /// The time of the last attempt to transfer the leadership, and the backoff before the next attempt.
    pub(crate) handed_over: Option<(Instant, Duration)>,
}

/// The result of proposing a batch.
struct Proposed<D> {
    proposer: Proposer,
    /// The future that delivers the replies; `None` if nothing was proposed.
    delivery: Option<D>,
    /// The number of the round.
    round: u64,
    /// The commands that were postponed to a later round.
    undecided: Undecided,
}

/// Runs the proposer until all senders of the queue are dropped and all pending commands are answered.
pub(crate) async fn run(
    proposer: Proposer,
    window: Arc<RoundWindow>,
    round_trips: Arc<RoundTrips>,
    mut queue: mpsc::UnboundedReceiver<Proposal>,
) {
    let shared = proposer.shared.clone();
    let mut batch = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    // Holds the proposer between batches. It is `None` while the `proposing` future owns the proposer.
    let mut idle = Some(proposer);
    let mut proposing = Fuse::terminated();
    // Postponed commands: those in `later` wait for earlier commands, and those in `busy` wait for slow code.
    let mut later = Vec::new();
    let mut busy = Vec::new();
    let mut busy_pause = FIRST_BUSY_PAUSE;
    let mut busy_again = pin!(tokio::time::sleep(busy_pause));
    let mut rounds = Rounds::default();
    // Fires when the waiting commands must be proposed, even if another batch is still in flight.
    let mut waited_long = pin!(tokio::time::sleep(Duration::ZERO));
    // If the majority is far away, this fires when the next batch may follow the batches in flight.
    let mut spaced = pin!(Fuse::terminated());
    let mut may_overlap = false;
    let mut turns = Turns::new(window);
    let mut is_open = true;
    while is_open
        || !batch.is_empty()
        || !later.is_empty()
        || !busy.is_empty()
        || !in_flight.is_empty()
        || idle.is_none()
    {
        let room = MAX_BATCH.saturating_sub(batch.len());
        let may_propose = idle.is_some() && in_flight.len() < MAX_BATCHES_IN_FLIGHT;
        tokio::select! {
            // Deliver replies first, because a reply is cheap, and its caller may have the next command ready.
            biased;
            Some((round, times)) = in_flight.next(), if !in_flight.is_empty() => {
                turns.end(times);
                rounds.in_flight.remove(&round);
                rounds.report_if_all_ended(idle.as_ref());
                batch.splice(0..0, later.drain(..));
            }
            proposed = &mut proposing, if idle.is_none() => {
                let Proposed { proposer, delivery, round, undecided } = proposed;
                idle = Some(proposer);
                rounds.last = round;
                if let Some(delivery) = delivery {
                    rounds.in_flight.insert(round);
                    in_flight.push(delivery);
                } else {
                    turns.end(None);
                    rounds.report_if_all_ended(idle.as_ref());
                }
                if !undecided.later.is_empty() {
                    later = undecided.later;
                    waited_long.as_mut().reset(Instant::now() + POSTPONED_PAUSE);
                }
                if !undecided.busy.is_empty() && busy.is_empty() {
                    busy_again.as_mut().reset(Instant::now() + busy_pause);
                }
                busy.extend(undecided.busy);
                if busy.is_empty() {
                    busy_pause = FIRST_BUSY_PAUSE;
                }
            }
            () = turns.changed() => {}
            () = &mut spaced, if !batch.is_empty() => may_overlap = true,
            () = shared.needs_other_leader(), if idle.is_some() => {
                if let Some(proposer) = &mut idle {
                    proposer.hand_over().await;
                }
            }
            () = &mut busy_again, if may_propose && !busy.is_empty() => {
                busy_pause = (busy_pause * 2).min(LONGEST_BUSY_PAUSE);
                batch.splice(0..0, busy.drain(..));
                waited_long.as_mut().reset(Instant::now());
            }
            () = &mut waited_long, if may_propose && !(batch.is_empty() && later.is_empty()) => {
                batch.splice(0..0, later.drain(..));
            }
            count = queue.recv_many(&mut batch, room), if room > 0 && is_open => {
                is_open = count > 0;
                if count == batch.len() && later.is_empty() {
                    waited_long.as_mut().reset(Instant::now() + batch_policy::MAX_WAIT);
                }
            }
        }
        if !is_open {
            // The replica is stopping. Refuse the postponed commands. Otherwise the shutdown might have to wait for
            // slow code in the decider.
            for proposal in later.drain(..).chain(busy.drain(..)) {
                proposal.reply.refuse(NotHappened::stopped(shared.group(), "the replica was stopped"));
            }
        }
        if batch.is_empty() || idle.is_none() || in_flight.len() >= MAX_BATCHES_IN_FLIGHT {
            continue;
        }
        let is_overdue = !is_open || waited_long.deadline() <= Instant::now();
        let is_due = match batch_policy::due(in_flight.is_empty() || may_overlap, batch.len(), is_overdue) {
            Due::Later => false,
            // A follower only redirects the callers, so it need not wait.
            Due::InTurn => turns.request() || idle.as_ref().is_some_and(|idle| !idle.raft.is_leader()),
            Due::Now => true,
        };
        if is_due && let Some(proposer) = idle.take() {
            turns.begin();
            let spacing = round_trips.to_distant_majority().map(batch_policy::spacing);
            spaced.set(spacing.map_or_else(Fuse::terminated, |spacing| tokio::time::sleep(spacing).fuse()));
            may_overlap = false;
            // Put the postponed commands first, because they arrived before the rest of the batch.
            later.append(&mut batch);
            proposing = proposer.propose(std::mem::take(&mut later), rounds.ended()).boxed().fuse();
        }
    }
}

/// Tracks which rounds have ended. A round has ended when the outcomes of all its proposed commands are known.
#[derive(Default)]
struct Rounds {
    last: u64,
    /// The rounds that have not ended yet.
    in_flight: BTreeSet<u64>,
}

impl Rounds {
    /// Returns the last round before the oldest round in flight. If no round is in flight, returns the latest round.
    fn ended(&self) -> u64 {
        self.in_flight.first().map_or(self.last, |round| round.saturating_sub(1))
    }

    /// Notifies the decider, unless a round is running or in flight. Call this at the end of every round, because no
    /// other round may follow, and the decider's predictions may keep old files of the table open.
    fn report_if_all_ended(&self, idle: Option<&Proposer>) {
        if self.in_flight.is_empty()
            && let Some(decisions) = idle.and_then(|idle| idle.decisions.as_ref())
        {
            decisions.all_ended();
        }
    }
}

impl Proposer {
    /// Hands a batch to openraft.
    async fn propose(
        mut self,
        mut batch: Vec<Proposal>,
        ended: u64,
    ) -> Proposed<impl Future<Output = (u64, Option<RoundTimes>)> + Send + use<>> {
        divert_unreadable(&self.raft, &self.shared, &self.peer_info, &self.to_version_gate, &mut batch);
        // Drop the commands that their callers have cancelled. They are not in the log yet, so they need not run.
        batch.retain(|proposal| !proposal.reply.caller.is_closed());
        if batch.is_empty() {
            return self.proposed(None, Undecided::default());
        }
        // Only a leader appends commands, so only a leader needs the time for their timestamps.
        let leads = self.raft.is_leader();
        let time = if leads { tokio::join!(renew(&self.raft, self.lease), self.peer_info.time()).1 } else { None };
        let now = self.shared.next_stamp(time.or_else(|| self.peer_info.confirmed_time()));
        let mut undecided = Undecided::default();
        if let Some(decisions) = &mut self.decisions {
            let Some(leadership) = leadership(&self.raft) else {
                // Refuse the commands here instead of leaving that to openraft. This replica may become the leader a
                // moment later, and openraft would then append the commands without a decision.
                let leader = known_leader(&self.raft);
                let refuse = |proposal: Proposal| {
                    proposal.reply.send(Err(ProposeError::NotLeader { leader: leader.clone() }));
                };
                batch.into_iter().for_each(refuse);
                return self.proposed(None, Undecided::default());
            };
            if let Some(gate) = &mut self.result_gate {
                decisions.results = Some(gate.check(&self.shared, &self.peer_info).await);
            }
            undecided = decisions.decide(&mut batch, leadership, now, ended).await;
            if undecided.hands_over {
                self.hand_over().await;
            }
        }
        let round = self.round();
        if batch.is_empty() {
            return self.proposed(None, undecided);
        }
        let (entries, sent) = into_entries(batch, now, |version| self.shared.factory().shares_entries(version));
        let began = Instant::now();
        let delivery = match self.raft.client_write_many(entries, Default::default()).await {
            Ok(results) => {
                let (shared, again) = (self.shared.clone(), self.again.clone());
                let was_refused = self.decisions.as_ref().map(|decisions| decisions.was_refused.clone());
                Some(async move {
                    let delay = deliver(&shared, results, sent, (round, &again)).await;
                    if let Some(was_refused) = was_refused.filter(|_| delay.is_none()) {
                        was_refused.store(true, Ordering::Release);
                    }
                    (round, delay.map(|delay| RoundTimes { took: began.elapsed(), delay }))
                })
            }
            Err(fatal) => {
                sent.fail(&interrupted(&fatal));
                None
            }
        };
        self.proposed(delivery, undecided)
    }

    fn proposed<D>(self, delivery: Option<D>, undecided: Undecided) -> Proposed<D> {
        let round = self.round();
        Proposed { proposer: self, delivery, round, undecided }
    }

    fn round(&self) -> u64 {
        self.decisions.as_ref().map_or(0, Decisions::round)
    }

    /// Transfers the leadership to the voter with the longest log. Called when this program cannot decide a command or
    /// answer a query, in the hope that another member's program can. Does nothing during the backoff after the
    /// previous transfer.
    async fn hand_over(&mut self) {
        if !self.raft.is_leader() {
            return;
        }
        let pause = match self.handed_over {
            Some((at, pause)) if at.elapsed() < pause => return,
            Some((at, pause)) if at.elapsed() < HAND_OVER_BACKOFF_RESET => (pause * 2).min(LONGEST_HAND_OVER_PAUSE),
            _ => FIRST_HAND_OVER_PAUSE,
        };
        self.handed_over = Some((Instant::now(), pause));
        let successor = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            let others =
                metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id && voters.contains(*id));
            others.max_by_key(|(_, matching)| **matching).map(|(id, _)| *id)
        };
        if let Some(successor) = successor {
            tracing::warn!(
                group = %self.shared.group(),
                successor,
                "this program cannot decide a command or answer a query; transferring the leadership"
            );
            // If the transfer fails, the next request that this program cannot handle triggers a new attempt.
            let _ = self.raft.trigger().transfer_leader(successor).await;
        }
    }
}

/// Returns the leader's term and whether it has applied an entry of that term; `None` if this replica is not the
/// leader.
fn leadership(raft: &Raft) -> Option<Leadership> {
    let is_current = has_applied_own_term(raft)?;
    Some(Leadership { term: raft.metrics().borrow_watched().current_term, is_current })
}

/// Renews the leader's lease by sending heartbeats, if the lease is missing or is about to expire. This happens just
/// after an election, and after the group has hibernated. Without a lease, openraft refuses commands and membership
/// changes, and their callers would have to back off and retry.
pub(crate) async fn renew(raft: &Raft, lease: Duration) {
    let may_write = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.last_quorum_acked {
            Some(at) => at.elapsed() < lease.mul_f64(LEASE_RENEWAL_FRACTION),
            // A single voter needs no lease.
            None => metrics.membership_config.voter_ids().nth(1).is_none(),
        }
    };
    if may_write {
        return;
    }
    // Ignore errors: if the renewal fails, the next request to openraft also fails, and reports the error.
    let _ = tokio::time::timeout(RENEWAL_TIMEOUT, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await;
}

/// Removes a command from the batch if some member may be unable to read it. The command is either refused, or sent to
/// `to_version_gate` to wait until the members' versions are known.
fn divert_unreadable(
    raft: &Raft,
    shared: &Shared,
    peer_info: &PeerInfo,
    to_version_gate: &mpsc::UnboundedSender<Proposal>,
    batch: &mut Vec<Proposal>,
) {
    let parts = shared.factory().version_parts();
    let is_covered = |version: u32, in_use: Option<u32>| in_use.is_some_and(|in_use| parts.covers(in_use, version));
    let in_use = shared.version_in_use();
    let version_of = |proposal: &Proposal| command_envelope::schema(&proposal.command);
    if batch.iter().filter_map(version_of).all(|version| is_covered(version, in_use)) {
        return;
    }
    // The *version in use* is the newest version of any applied command. Read it only after checking that the leader
    // has applied an entry of its own term. Until then, the version in use may be outdated: the leader may still have
    // to apply commands from earlier terms, and one of them may have a newer version.
    let is_up_to_date = has_applied_own_term(raft) == Some(true);
    let in_use = shared.version_in_use();
    let term = raft.metrics().borrow_watched().current_term;
    for proposal in std::mem::take(batch) {
        let checked = match command_envelope::schema(&proposal.command) {
            // The command has already passed `version_gate.rs` in this term. Checking it again could send it back there
            // again and again.
            _ if proposal.admitted_in == Some(term) => Some(Ok(())),
            Some(version) if !is_covered(version, in_use) && !is_up_to_date => None,
            Some(version) => peer_info.check_version(version, in_use),
            None => Some(Ok(())),
        };
        match checked {
            Some(Ok(())) => batch.push(proposal),
            Some(Err(refusal)) => proposal.reply.refuse(refusal),
            None => {
                // Sending fails only while the replica is stopping. The caller then gets an error that reports the
                // stop.
                let _ = to_version_gate.send(proposal);
            }
        }
    }
}

/// Whether the leader has applied an entry of its own term, and therefore all entries that were committed in earlier
/// terms. Returns `None` if this replica is not the leader.
pub(crate) fn has_applied_own_term(raft: &Raft) -> Option<bool> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let applied = metrics.last_applied.map(|id| **id.committed_leader_id());
    metrics.state.is_leader().then(|| applied == Some(metrics.vote.leader_id.term))
}
