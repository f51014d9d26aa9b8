//! One replica of one group, independent of the type of its value. A node of `raft-fleet` runs many such replicas.
//!
//! ```text
//!            commands ----> proposer.rs ----------.                      .--> raft/network.rs --> Transport
//!   caller   queries -----> read_index.rs --------+--> openraft's core --+--> raft/log_storage.rs --> storage/wal.rs
//!            other nodes --> request_handler.rs --'                      '--> raft/state_machine.rs --> the value
//! ```
//!
//! This module has all operations on a replica, from its start to its shutdown. The code that openraft calls is in
//! `raft/`. Some code is needed only in a standalone group (one without `raft-fleet`). Most of that code is in
//! `standalone/`. The rest is in `replica/rejoin_state.rs` and `replica/standalone_membership.rs`, because it
//! answers the replica's requests.

mod request_handler;
mod retirement;
mod hand_over;
mod replacement;
pub(crate) mod scrub;
mod start;
mod guarding;
mod local_reads;
pub(crate) mod claims;
mod comparison;
mod standalone_membership;
pub(crate) mod sender_types;
pub(crate) mod queries;
mod status;
mod exports;
mod commands;
mod sleep_wake;
mod rejoin_state;
mod status_watch;
pub(crate) mod version_gate;
pub(crate) mod proposer;
mod table_keeper;
mod delivery;
mod turns;
pub(crate) mod decisions;
mod result_gate;
pub(crate) mod proposal;
pub(crate) mod batch_policy;
pub(crate) mod peer_info;
pub(crate) mod snapshotter;
pub(crate) mod hook_runner;
pub(crate) mod bounded_staleness;
pub(crate) mod peers;
pub(crate) mod read_index;
mod query_queue;
pub(crate) mod hibernation;
pub(crate) mod snapshot_receiver;
pub(crate) mod log_compatibility;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::ChangeMembers;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use self::commands::Commands;
use self::peers::Peers;
use self::queries::Queries;
pub use self::queries::answer_fingerprint;
pub(crate) use self::queries::check_length;
use self::rejoin_state::Participation;
pub(crate) use self::rejoin_state::RejoinState;
pub(crate) use self::request_handler::{answer_client, answer_command};
pub use self::sleep_wake::IdleState;
pub(crate) use self::standalone_membership::Changed;
use self::standalone_membership::Standalone;
pub use self::status_watch::StatusChanges;
use checked_locks::{AtomicBool, AtomicU64, Mutex, Subscription};

use crate::config::GroupConfig;
use crate::error::{InitializeError, MembersError, StartError};
use crate::membership::plan;
use crate::raft::membership_change;
use crate::raft::network::Network;
use crate::raft::state_machine::{Raft, Shared};
use crate::raft_types::{Metrics, all_voting, position};
use crate::replica::hibernation::Sleeper;
use crate::replica::snapshot_receiver::SnapshotReceiver;
use crate::rpc::sender_identity::SenderIdentity;
use crate::rpc::{Answer, ClusterTag, RequestBody};
use crate::status::{LogPosition, Member, ReplicaId, Role, Status};
use crate::storage::store::Store;
use crate::transport::{Body, BoxFuture, Handler, Transport};
use crate::value::erased_value::ValueFactory;
use crate::value::{Context, LogTime, Value};

/// The replica to start, and its settings.
#[derive(Debug, Clone)]
pub struct ReplicaSpec {
    /// The group's name.
    pub group: String,
    /// The group's incarnation, which counts its recoveries. An operator recovers a group if the group has permanently
    /// lost its majority. In a standalone group, you may pass a number that is too low if the replica has no data yet.
    /// The replica then adopts the group's actual incarnation.
    pub incarnation: u64,
    /// The id that [`Store::create_replica`] returned.
    pub replica: ReplicaId,
    /// The cluster to which the group belongs.
    pub cluster: ClusterTag,
    /// The settings to start with. If the group has committed a settings change to its log, those settings are used
    /// instead.
    pub config: GroupConfig,
    /// Whether the group is standalone: its members form the group themselves, without `raft-fleet`.
    ///
    /// If a replica's data directory was restored from an older copy, the replica may be missing votes and entries. It
    /// must then neither vote nor accept entries. [`Replica`](crate::Replica), the usual way to start a standalone
    /// replica, checks for such a restore. If you do not use `Replica`, you must rule out a restore yourself.
    pub is_alone: bool,
}

/// A handle to a running replica. Clones refer to the same replica. The replica runs until you call
/// [`UntypedReplica::shutdown`] or drop the last clone.
#[derive(Clone)]
pub struct UntypedReplica {
    inner: Arc<RunningReplica>,
}

struct RunningReplica {
    spec: ReplicaSpec,
    /// Keeps the directory locked and the apply threads alive.
    store: Store,
    raft: Raft,
    sleeper: Arc<Sleeper>,
    shared: Arc<Shared>,
    installer: SnapshotReceiver,
    snapshot_jobs: mpsc::UnboundedSender<snapshotter::Job>,
    /// The settings with which openraft's core runs.
    core_config: GroupConfig,
    commands: Commands,
    queries: Queries,
    stored: local_reads::LogEnd,
    /// The number of entries that a restart would certainly apply (`local_reads.rs`).
    synced: AtomicU64,
    exports: exports::Exports,
    peers: Peers,
    network: Network,
    comparer: comparison::Comparer,
    /// Has one permit, which a replacement of the value holds (`replacement.rs`).
    replacing: Semaphore,
    /// Set after the first warning about entries that this program cannot read, so that the warning is logged once.
    warned_unreadable: AtomicBool,
    participation: Participation,
    standalone: Standalone,
    state: Mutex<RunningState>,
}

struct RunningState {
    /// Set while this replica leads but no majority has answered it yet. Contains the term, and the time on the store's
    /// monotonic clock at which this condition was first seen.
    waiting_for_quorum: Option<(u64, Duration)>,
    /// The replica's tasks, such as the proposer. They end when the replica is dropped.
    tasks: JoinSet<()>,
}

impl UntypedReplica {
    /// Starts a replica from its data in the store: its newest snapshot, and then its log.
    pub fn start(
        store: &Store,
        spec: ReplicaSpec,
        factory: ValueFactory,
        transport: Arc<dyn Transport>,
    ) -> impl Future<Output = Result<Self, StartError>> + Send {
        async move { Self::start_as(RejoinState::Participates, store, spec, factory, transport).await }.boxed()
    }

    /// The group and the id of this replica, and the settings with which it was started.
    pub fn spec(&self) -> &ReplicaSpec {
        &self.inner.spec
    }

    /// The identity with which this replica sends requests to other members.
    pub(crate) fn sender(&self) -> &SenderIdentity {
        &self.inner.peers.sender
    }

    pub(crate) fn store(&self) -> &Store {
        &self.inner.store
    }

    /// The state that this replica shares with its state machine.
    pub(crate) fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    /// Writes the first members into the log of a new replica. Only one replica of a group may ever do this.
    pub fn initialize(
        &self,
        members: BTreeMap<ReplicaId, Member>,
    ) -> impl Future<Output = Result<(), InitializeError>> + Send {
        async move {
            self.inner.raft.initialize(all_voting(&members)).await.map_err(membership_change::initialize_error)
        }
        .boxed()
    }

    /// Subscribes to notifications that the role, term, leader or members may have changed. After each notification,
    /// read [`UntypedReplica::status`].
    pub fn status_changes(&self) -> StatusChanges {
        StatusChanges::of(&self.inner.raft)
    }

    /// Subscribes to the number of applied entries: the last applied index + 1, or 0 before the first entry.
    pub fn applied(&self) -> Subscription<u64> {
        self.inner.shared.applied_count()
    }

    /// The current *log time*, which is the time on the group's own clock. It is the timestamp of the last command that
    /// this replica has applied, plus the time that has passed since then on the monotonic clock. A change of the wall
    /// clock does not affect it.
    pub fn log_time(&self) -> LogTime {
        self.inner.shared.log_time()
    }

    /// A high estimate of the timestamp that a command would get now. Use it to decide whether a deadline may have
    /// passed. The estimate may still be too low if this node's clock is behind the clocks of the other members.
    ///
    /// The result is the later of [`Self::log_time`] and this node's wall time, because each of them alone may be
    /// earlier than the next timestamp. The log time may lag, because it is based on the last command, which may be
    /// old. The wall time may lag, because the timestamps in the log may be ahead of all clocks.
    pub fn latest_log_time(&self) -> LogTime {
        self.inner.shared.log_time().max(self.inner.shared.wall())
    }

    /// The processor time that this replica has spent on the value's commands and linearizable queries since it was
    /// started.
    pub fn processor_time(&self) -> Duration {
        self.inner.shared.processor_time.total()
    }

    /// The number of calls to the `LeaderHook` that were dropped because its queue was full; 0 without a hook.
    pub fn dropped_hook_calls(&self) -> u64 {
        self.inner.shared.hooks().map_or(0, |queue| queue.dropped())
    }

    /// Reads this replica's own value, which may lag behind; `None` if the value is not a `V`. `read` runs on the
    /// caller's thread and blocks commands while it runs, so keep it short. It must not read this replica again.
    pub fn read_local<V: Value, T>(&self, read: impl FnOnce(&V, &Context<'_>) -> T) -> Option<T> {
        self.inner
            .shared
            .with_value(|value, context| value.as_any().downcast_ref().map(|value| read(value, context)))?
    }

    /// Adds a replica that does not vote yet. Fails unless the current membership has the log position `expected`.
    pub fn add_learner(
        &self,
        id: ReplicaId,
        member: Member,
        expected: Option<LogPosition>,
    ) -> impl Future<Output = Result<(), MembersError>> + Send {
        async move {
            let decided_at = member.decided_at;
            let change = ChangeMembers::AddNodes(BTreeMap::from([(id.get(), member)]));
            self.change_members(change, expected, decided_at).await
        }
        .boxed()
    }

    /// Replaces the set of voters. Voters that are not in the new set leave the group. All of `voters` must already be
    /// members. Fails unless the current membership has the log position `expected`.
    ///
    /// `decided_at` orders the changes: pass a higher number for a change that was decided later. The call fails if the
    /// group has already made a change with a higher number.
    pub fn change_voters(
        &self,
        voters: BTreeSet<ReplicaId>,
        expected: Option<LogPosition>,
        decided_at: u64,
    ) -> impl Future<Output = Result<(), MembersError>> + Send {
        async move {
            membership_change::check_voters(&self.status(), &voters)?;
            let change = ChangeMembers::ReplaceAllVoters(voters.into_iter().map(ReplicaId::get).collect());
            self.change_members(change, expected, decided_at).await
        }
        .boxed()
    }

    /// Removes a replica that does not vote.
    pub fn remove_learner(
        &self,
        id: ReplicaId,
        expected: Option<LogPosition>,
        decided_at: u64,
    ) -> impl Future<Output = Result<(), MembersError>> + Send {
        async move {
            let change = ChangeMembers::RemoveNodes(BTreeSet::from([id.get()]));
            self.change_members(change, expected, decided_at).await
        }
        .boxed()
    }

    async fn change_members(
        &self,
        change: ChangeMembers<u64, Member>,
        expected: Option<LogPosition>,
        decided_at: u64,
    ) -> Result<(), MembersError> {
        self.inner.sleeper.wake_for_event();
        proposer::renew(&self.inner.raft, self.longest_election()).await;
        // A new leader accepts a change only after it has committed an entry. After a timeout, the change is refused.
        let is_established = |now: &Metrics| {
            !now.state.is_leader() || now.local_committed.is_some_and(|id| position(id).term == now.current_term)
        };
        let _ = self.inner.raft.wait(Some(self.longest_election())).metrics(is_established, "a first commit").await;
        membership_change::change(&self.inner.raft, &self.status(), change, expected, decided_at).await
    }

    /// Completes a membership change that a previous leader has left in the joint configuration.
    pub fn finish_joint(&self, expected: Option<LogPosition>) -> impl Future<Output = Result<(), MembersError>> + Send {
        async move {
            let members = self.status().members;
            let Some(voters) = members.voters.last().filter(|_| members.is_joint()) else {
                return Ok(());
            };
            self.change_voters(voters.clone(), expected, members.decided_at()).await
        }
        .boxed()
    }

    /// Whether the member `id` is close enough to this leader to become a voter or the leader. This limits both
    /// the missing entries and the missing commands, because an entry may hold many.
    pub fn is_caught_up(&self, status: &Status, id: ReplicaId) -> bool {
        plan::is_close_in_commands(status, id, self.inner.shared.commands_per_entry())
    }

    /// Whether the member `id` reports that it is far behind in applying its log, as it may be after a large snapshot
    /// or a restart. As the leader, it could answer nothing until it has caught up.
    ///
    /// If this leader has applied no entry of its term, it may have a backlog itself. The member must then confirm that
    /// it has applied the whole log, so that two slow replicas do not pass the leadership back and forth.
    pub fn has_apply_backlog(&self, id: ReplicaId) -> impl Future<Output = bool> + Send {
        async move {
            let mut status = self.status();
            let Some(member) = status.members.replicas.remove(&id) else { return false };
            let serves = status.applied.is_some_and(|applied| applied.term == status.term);
            let stored = status.last_log_index.map_or(0, |last| last + 1);
            // The member may need a heartbeat to learn which entries are committed.
            self.inner.sleeper.wake_for_event();
            let entries = if serves { self.inner.shared.applied_or_answered() } else { stored };
            let request = RequestBody::HasApplied { entries };
            let answer = self.inner.peers.ask(id, &member, request, BACKLOG_ANSWER_TIMEOUT).await;
            if serves { answer == Some(Answer::NotYet) } else { answer != Some(Answer::Done) }
        }
        .boxed()
    }

    /// Starts a transfer of the leadership to `to`. This replica must be the leader.
    pub fn transfer_leader(&self, to: ReplicaId) -> impl Future<Output = Result<(), MembersError>> + Send {
        async move {
            let status = self.status();
            if status.role != Role::Leader {
                return Err(MembersError::NotLeader { leader: status.leader });
            }
            if to == status.replica {
                return Ok(());
            }
            if !status.members.is_voter(to) {
                return Err(MembersError::NotAllowed(format!("{to} is not a voter of the group")));
            }
            if !self.is_caught_up(&status, to) {
                return Err(MembersError::NotAllowed(format!(
                    "{to} does not answer, or is missing entries; wait until it has caught up"
                )));
            }
            self.inner.sleeper.wake_for_event();
            let asked = self.inner.raft.trigger().transfer_leader(to.get()).await;
            asked.map_err(|error| MembersError::Unknown(error.to_string()))
        }
        .boxed()
    }

    /// Starts an election now, without waiting for the election timeout. The election begins with a pre-vote, which
    /// fails as long as the current leader reaches a majority. So this call does not replace a working leader.
    pub fn elect(&self) -> impl Future<Output = ()> + Send {
        async move {
            if self.inner.participation.state() != RejoinState::Participates {
                return;
            }
            self.inner.sleeper.wake_for_event();
            // An error means that the replica has stopped, so there is nothing to do.
            let _ = self.inner.raft.trigger().elect(true).await;
        }
        .boxed()
    }

    /// Starts an election to replace a leader whose node is unreachable. Normally, voters refuse to vote if they have
    /// just received a heartbeat. In this election they vote anyway, as they do in a transfer of the leadership. So
    /// call this only if a majority of the members cannot reach the leader's node. An unnecessary call replaces a
    /// working leader, but loses no data.
    pub fn succeed(&self) -> impl Future<Output = ()> + Send {
        async move {
            if self.inner.participation.state() != RejoinState::Participates || self.leads() {
                return;
            }
            self.inner.sleeper.wake_for_event();
            let term = self.status().term;
            self.inner.peers.sender.mark_takeover(term + 1);
            // An error means that the replica has stopped, so there is nothing to do.
            let _ = self.inner.raft.trigger().elect(false).await;
        }
        .boxed()
    }

    /// Requests a snapshot, without waiting for it. Has no effect on a stopped replica.
    pub fn snapshot(&self) -> impl Future<Output = ()> + Send {
        async move {
            self.inner.shared.build_requests().ask();
        }
        .boxed()
    }

    /// Why openraft has stopped, if it has.
    #[cfg(test)]
    pub(crate) fn fatal(&self) -> Option<String> {
        let metrics = self.inner.raft.metrics();
        let metrics = openraft::async_runtime::watch::WatchReceiver::borrow_watched(&metrics).clone();
        metrics.running_state.err().map(|error| error.to_string())
    }

    /// Makes openraft's core panic, as a bug in it would. Returns once the core has ended.
    #[cfg(any(test, feature = "test-store"))]
    #[doc(hidden)]
    pub async fn panic_core(&self) {
        // The call fails, because the core ends during it.
        let _ = self.inner.raft.with_raft_state::<_, ()>(|_| panic!("a test made this core panic")).await;
    }

    /// See [`Shared::forget_sessions`].
    #[cfg(test)]
    pub(crate) fn forget_sessions(&self) {
        self.inner.shared.forget_sessions();
    }

    /// The entries in this replica's log.
    #[cfg(test)]
    pub(crate) fn log_entries(&self) -> Vec<crate::storage::wal::LogEntry> {
        let id = self.inner.spec.replica.get();
        self.inner.store.wal().read(id, 0..u64::MAX, usize::MAX).unwrap_or_default()
    }

    /// Stops the replica. Its stored data is kept.
    pub fn shutdown(&self) -> impl Future<Output = ()> + Send {
        async move {
            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!(group = %self.inner.spec.group, %error, "replica did not stop cleanly");
            }
            let mut tasks = std::mem::take(&mut self.inner.state.lock().tasks);
            tasks.shutdown().await;
            self.inner.shared.leave_forms();
        }
        .boxed()
    }
}

/// The timeout for handling a request from another node. The sender's own timeout is much shorter.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);
/// A member has a backlog if it needs longer than this to apply the entries that its leader has applied.
const MAX_APPLY_DELAY: Duration = Duration::from_millis(500);
const BACKLOG_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl Handler for UntypedReplica {
    fn handle(&self, request: Bytes) -> BoxFuture<Bytes> {
        let timeout = SERVE_TIMEOUT + crate::transport::transfer_time(request.len());
        Self::handle(self, request, timeout)
    }

    fn handle_with_body(&self, request: Bytes, body: Box<dyn Body>) -> BoxFuture<Bytes> {
        Self::handle_with_body(self, request, body)
    }
}

impl std::fmt::Debug for UntypedReplica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UntypedReplica").field("spec", &self.inner.spec).finish_non_exhaustive()
    }
}

/// The answer to a request for a replica that this node does not host.
pub fn wrong_replica() -> Bytes {
    Answer::WrongReplica.encode()
}

#[cfg(test)]
mod election_tests;
#[cfg(test)]
mod tests;
