//! Starts a replica: reads its stored data, starts openraft's core with that data, and then spawns the tasks that pass
//! commands and queries to the core.

use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64, Mutex, Published};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::{Participation, Queries, RejoinState, ReplicaSpec, RunningReplica, Standalone, UntypedReplica};
use crate::config::GroupConfig;
use crate::error::{StartError, StoreError};
use crate::raft::log_storage::LogStore;
use crate::raft::network::Network;
use crate::raft::network::round_trips::RoundTrips;
use crate::raft::state_machine::guards::CONTRADICTION;
use crate::raft::state_machine::{Machine, Raft, Shared};
use crate::replica::commands::Commands;
use crate::replica::comparison::Comparer;
use crate::replica::decisions::Decisions;
use crate::replica::exports::Exports;
use crate::replica::hibernation::Sleeper;
use crate::replica::local_reads::LogEnd;
use crate::replica::peers::Peers;
use crate::replica::proposal::{Limits, Proposal};
use crate::replica::proposer::{self, Proposer};
use crate::replica::result_gate::ResultGate;
use crate::replica::snapshot_receiver::{SnapshotReceiver, UnreadableSnapshots};
use crate::replica::snapshotter::Snapshotter;
use crate::replica::{guarding, hook_runner, log_compatibility, peer_info, table_keeper, version_gate};
use crate::rpc::labeler::Labeler;
use crate::rpc::sender_identity::SenderIdentity;
use crate::runtime;
use crate::storage::snapshot::{SnapshotError, SnapshotStore};
use crate::storage::store::Store;
use crate::transport::Transport;
use crate::value::erased_value::{AnyValue, ValueFactory};
use crate::value::{Context, size};

impl UntypedReplica {
    /// Starts a replica like [`UntypedReplica::start`]. With [`RejoinState::Waiting`], the replica neither votes nor
    /// accepts entries until [`Participation::begin`] is called.
    pub(crate) async fn start_as(
        rejoin_state: RejoinState,
        store: &Store,
        spec: ReplicaSpec,
        factory: ValueFactory,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        if store.rolled_back().get() {
            return Err(StoreError::RolledBack { path: store.dir() }.into());
        }
        let (replica, clock) = (spec.replica, store.clock());
        let Some(claim) = store.claim(replica) else {
            return Err(StartError::Running { group: spec.group, replica });
        };
        let shared = Shared::new(spec.group.clone(), replica.get(), factory, clock.clone(), spec.config.clone());
        let (hook, is_compared) = (hook_runner::prepare(&shared), shared.factory().types().is_some());
        if is_compared && let Some(digest) = store.digests().get(store, replica).await {
            shared.expect_digest(digest);
        }
        let mut snapshots = store.snapshots_of(replica);
        if shared.factory().has_table()
            && let Some(table) = store.start_table(replica).await
        {
            snapshots = snapshots.with_table(table);
        }
        let (machine, logged) = read_stored(store, &spec, shared.clone(), snapshots.clone()).await?;
        let (stored, synced) = (LogEnd::of(store.wal(), replica.get()), shared.applied_count().get());
        store.time().advance_to(shared.log_time());
        // The last settings in the log may not be committed yet. They are safe to use anyway, because openraft reads
        // only the heartbeat interval and the election timeouts from them.
        let core_config = logged.unwrap_or_else(|| GroupConfig::clone(&shared.config()));
        let sender = SenderIdentity::new(spec.cluster, &spec.group, replica, spec.incarnation);
        let asleep = Arc::new(AtomicBool::new(false));
        let (round_trips, log_end) = (Arc::<RoundTrips>::default(), Published::new(0));
        let network = Network {
            sender: sender.clone(),
            labeler: Labeler { types: shared.factory().types() },
            throttle: store.throttle().clone(),
            transport: transport.clone(),
            window: store.round_window().clone(),
            asleep: asleep.clone(),
            round_trips: round_trips.clone(),
            log_end: log_end.subscribe(),
        };
        let log =
            LogStore::new(store.wal().clone(), replica.get(), store.threads().clone()).into_writer(claim, log_end);
        let config = core_config.to_openraft(&spec.group).validate().map_err(|error| not_started(&spec, &error))?;
        let raft = Raft::new(replica.get(), Arc::new(config), network.clone(), log, machine).await;
        let raft = raft.map_err(|error| not_started(&spec, &error))?;
        let sleeper = Arc::new(Sleeper::new(raft.clone(), clock.clone(), asleep));
        if rejoin_state == RejoinState::Participates {
            sleeper.allow_elections();
        }
        let mut tasks = JoinSet::new();
        runtime::spawn_on(&mut tasks, sleeper.clone().resume_elections());
        if let Some((hook, calls)) = hook {
            hook_runner::connect(&raft, &shared);
            runtime::spawn_on(&mut tasks, hook_runner::observe(raft.clone(), shared.clone()));
            runtime::spawn_on(&mut tasks, hook_runner::run(hook, shared.clone(), store.threads().clone(), calls));
        }
        if let Some(table) = shared.table().cloned() {
            runtime::spawn_on(&mut tasks, table.clone().keep_compacted(store.threads().clone()));
            runtime::spawn_on(
                &mut tasks,
                table_keeper::run(raft.clone(), shared.clone(), table, store.threads().clone()),
            );
        }
        let snapshotter = Snapshotter::new(raft.clone(), shared.clone(), snapshots.clone(), store.throttle().clone());
        let (snapshot_jobs, jobs) = mpsc::unbounded_channel();
        runtime::spawn_on(&mut tasks, snapshotter.run(store.wal().pinned(replica.get()), jobs));
        let peers = Peers { raft: raft.clone(), sender: sender.clone(), transport };
        let rests_until = Arc::new(tokio::time::Instant::now().into());
        let comparer = Comparer { peers: peers.clone(), shared: shared.clone(), store: store.clone(), rests_until };
        if is_compared {
            runtime::spawn_on(&mut tasks, comparer.clone().run());
        }
        if shared.factory().runs_on_leader() {
            runtime::spawn_on(
                &mut tasks,
                guarding::purge_code(raft.clone(), shared.clone(), stored, snapshot_jobs.clone()),
            );
            runtime::spawn_on(&mut tasks, guarding::watch_size(shared.clone(), store.threads().clone()));
        }
        let limits = Limits::new();
        let decisions = Decisions::new(&shared, store.threads(), limits.bytes());
        let lease = core_config.election().1;
        let result_gate = shared.factory().runs_on_leader().then(|| ResultGate::new(peers.clone()));
        let proposals =
            start_proposal_tasks(&mut tasks, &peers, &shared, store, lease, (decisions, result_gate), round_trips);
        let queries = Queries::start(&mut tasks, peers.clone(), &shared, sleeper.clone(), store);
        let commands = Commands {
            shared: shared.clone(),
            store: store.clone(),
            sleeper: sleeper.clone(),
            proposals,
            limits,
            key_check: Default::default(),
        };
        let (threads, reads) = (store.threads().clone(), queries.reads.clone());
        let exports =
            Exports { raft: raft.clone(), shared: shared.clone(), threads, reads, running: Default::default() };
        let participation = Participation::new(rejoin_state, store.clone(), replica, sleeper.clone());
        let standalone = Standalone::new(store.clone(), sender);
        let installer = SnapshotReceiver {
            group: spec.group.clone(),
            raft: raft.clone(),
            shared: shared.clone(),
            snapshots,
            unreadable: UnreadableSnapshots::default(),
        };
        let inner = RunningReplica {
            spec,
            store: store.clone(),
            raft,
            sleeper,
            shared,
            installer,
            snapshot_jobs,
            core_config,
            commands,
            queries,
            stored,
            synced: AtomicU64::new(synced),
            exports,
            peers,
            network,
            comparer,
            replacing: Semaphore::new(1),
            warned_unreadable: AtomicBool::new(false),
            participation,
            standalone,
            state: Mutex::new(super::RunningState { waiting_for_quorum: None, tasks }),
        };
        Ok(Self { inner: Arc::new(inner) })
    }
}

/// Reads the newest snapshot, and then the log entries that follow it. If any of these entries changes the group's
/// settings, also returns the settings from the last such entry, unless it is applied. The work runs on a blocking
/// thread, so that it does not stall the network.
async fn read_stored(
    store: &Store,
    spec: &ReplicaSpec,
    shared: Arc<Shared>,
    snapshots: SnapshotStore,
) -> Result<(Machine, Option<GroupConfig>), StartError> {
    let (group, replica, threads) = (spec.group.clone(), spec.replica.get(), store.threads().clone());
    let (wal, wal_dir) = (store.wal().clone(), store.wal_dir());
    let read = move || {
        let location = snapshots.location();
        let log = LogStore::new(wal.clone(), replica, threads);
        let machine = Machine::open(shared.clone(), snapshots, log).map_err(|error| match error {
            SnapshotError::Unreadable(error) => {
                let error = shared.factory().in_users_versions(error);
                StartError::Unreadable { group: group.clone(), reason: format!("its snapshot: {error}") }
            }
            SnapshotError::OtherFormat(reason) => StartError::Unreadable { group: group.clone(), reason },
            SnapshotError::Damaged(reason) => StartError::Damaged { group: group.clone(), reason },
            SnapshotError::Io(error) => StoreError::Io { path: location, error }.into(),
        })?;
        // Check and apply the log here instead of leaving that to the core, for two reasons. First, this code can
        // return a precise error for an unreadable entry, whereas the core would just stop. Second, the core is slower:
        // it applies committed entries in batches of 64, and each batch is passed between two threads.
        let next = shared.applied_count().get();
        let committed = wal.state(replica).and_then(|state| state.committed);
        let apply = |entries| shared.replay(entries, committed);
        match log_compatibility::log(shared.factory(), &wal, replica, next, apply) {
            Ok(Ok(settings)) => {
                check_size(&shared).map_err(|reason| StartError::Invalid(format!("group {group}: {reason}")))?;
                // An applied entry may have changed nothing, if it was a late retry or had expired.
                let applied = shared.applied_count().get();
                Ok((machine, settings.filter(|(index, _)| *index >= applied).map(|(_, settings)| settings)))
            }
            Ok(Err(error)) => Err(StartError::Unreadable { group, reason: error.to_string() }),
            // An error of the operating system does not mean that the stored data is damaged.
            Err(error) if error.raw_os_error().is_some() => Err(StoreError::Io { path: wal_dir, error }.into()),
            Err(error) if error.kind() == CONTRADICTION => Err(StartError::Invalid(format!("group {group}: {error}"))),
            // The state machine returns `Unsupported` for a command that this program cannot run.
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                Err(StartError::Unreadable { group, reason: error.to_string() })
            }
            Err(error) => Err(StartError::Damaged { group, reason: error.to_string() }),
        }
    };
    store.threads().run(read).await.map_err(|error| not_started(spec, &error))?
}

/// Refuses a value that has grown on all replicas, and is too large to continue on the leader.
fn check_size(shared: &Shared) -> Result<(), String> {
    if !shared.factory().runs_on_leader() || shared.guards.code_entries.load(Ordering::Acquire) == 0 {
        return Ok(());
    }
    let measure = |value: &dyn AnyValue, _: &Context<'_>| {
        size::warning(value).map_or(Ok(()), |_| {
            shared.guards.resized.notify_one();
            size::check(value)
        })
    };
    shared.with_value(measure).unwrap_or(Ok(()))
}

fn not_started(spec: &ReplicaSpec, error: &dyn Display) -> StartError {
    StartError::Raft { group: spec.group.clone(), reason: error.to_string() }
}

/// Starts the tasks that pass commands to the core, and returns the channel for new commands.
fn start_proposal_tasks(
    tasks: &mut JoinSet<()>,
    peers: &Peers,
    shared: &Arc<Shared>,
    store: &Store,
    lease: Duration,
    (decisions, result_gate): (Option<Decisions>, Option<ResultGate>),
    round_trips: Arc<RoundTrips>,
) -> mpsc::UnboundedSender<Proposal> {
    let (proposals, queue) = mpsc::unbounded_channel();
    let (peer_info, asking) = peer_info::new(peers.clone(), shared.clone(), store.time().clone());
    runtime::spawn_on(tasks, asking.run());
    let (to_version_gate, gate_queue) = mpsc::unbounded_channel();
    let again = proposals.downgrade();
    let gate = version_gate::run(peers.clone(), shared.clone(), peer_info.clone(), gate_queue, again.clone());
    runtime::spawn_on(tasks, gate);
    let (raft, shared) = (peers.raft.clone(), shared.clone());
    let proposer =
        Proposer { raft, shared, lease, peer_info, to_version_gate, again, decisions, result_gate, handed_over: None };
    runtime::spawn_on(tasks, proposer::run(proposer, store.round_window().clone(), round_trips, queue));
    proposals
}
