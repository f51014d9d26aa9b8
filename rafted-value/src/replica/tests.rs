//! Tests how a replica answers requests from other nodes.

use std::collections::HashMap;

use std::time::Duration;

use checked_locks::{Condvar, Mutex};

use super::*;
use crate::config::ENCODING_VERSION;
use crate::error::CommandError;
use crate::error::NotHappened;
use crate::membership::boot_history::Start;
use crate::raft_types::{EntryData, SnapshotMeta, encode_payload, log_id, vote};
use crate::replica::proposal::ProposeError;
use crate::rpc::{Append, DirectoryReport, Envelope, Request, RequestBody, SnapshotForm, SnapshotId};
use crate::sessions::command_envelope::Command;
use crate::sessions::command_envelope::Recipient;
use crate::sessions::encoding::encode_command;
use crate::testing::single_replica::{NoNetwork, found, lead};
use crate::value::decider::{Candidate, Decider, Decision, Round};
use crate::value::{LogTime, UpgradeError};

#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Nothing;

impl Value for Nothing {
    crate::testing::no_requests!();
}

const OTHER: u64 = 77;

/// An empty snapshot body.
struct NoBody;

impl Body for NoBody {
    fn next(&mut self) -> std::pin::Pin<Box<dyn Future<Output = std::io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async { Ok(None) })
    }
}

async fn replica(dir: &std::path::Path) -> (Store, UntypedReplica) {
    replica_as(RejoinState::Participates, dir).await
}

async fn replica_as(rejoin_state: RejoinState, dir: &std::path::Path) -> (Store, UntypedReplica) {
    replica_of(rejoin_state, dir, ValueFactory::of::<Nothing>(None)).await
}

async fn replica_of(
    rejoin_state: RejoinState,
    dir: &std::path::Path,
    factory: ValueFactory,
) -> (Store, UntypedReplica) {
    let store = Store::open(dir, "n1").await.unwrap();
    let replica = match store.replicas().first() {
        Some(stored) => stored.replica,
        None => store.create_replica("g", 3, Vec::new()).await.unwrap(),
    };
    let cluster = ClusterTag { id: 9, generation: 1 };
    let spec = ReplicaSpec {
        group: "g".into(),
        incarnation: 3,
        replica,
        cluster,
        config: GroupConfig::default(),
        is_alone: rejoin_state == RejoinState::Waiting,
    };
    let replica = UntypedReplica::start_as(rejoin_state, &store, spec, factory, Arc::new(NoNetwork)).await.unwrap();
    (store, replica)
}

fn envelope(replica: &UntypedReplica) -> Envelope {
    let spec = replica.spec();
    Envelope {
        cluster: spec.cluster,
        incarnation: spec.incarnation,
        from: ReplicaId::new(OTHER),
        to: Some(spec.replica),
        group: "g".into(),
    }
}

fn ask_vote(term: u64) -> RequestBody {
    RequestBody::Vote { vote: vote(term, OTHER, false), last: Some(log_id(1, 5)), transfer: false }
}

fn asker() -> Member {
    Member { name: "n2".into(), node: 4, zone: String::new(), decided_at: 0, addresses: Vec::new() }
}

async fn send(replica: &UntypedReplica, envelope: Envelope, body: RequestBody) -> Answer {
    let answer = replica.handle(Request { envelope, body }.encode(), Duration::from_secs(5)).await;
    Answer::decode(answer).unwrap()
}

#[tokio::test]
async fn a_vote_is_synced_before_it_is_answered_and_kept_over_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (store, first) = replica(dir.path()).await;
    for term in 1..10 {
        let before = store.log_stats().syncs;
        let answer = send(&first, envelope(&first), ask_vote(term)).await;
        assert!(matches!(answer, Answer::Vote { granted: true, .. }), "{answer:?}");
        assert!(store.log_stats().syncs > before, "term {term} was answered before a sync");
    }
    first.shutdown().await;
    store.close().await;
    drop((first, store));
    let (store, again) = replica(dir.path()).await;
    let rival = RequestBody::Vote { vote: vote(9, OTHER + 1, false), last: Some(log_id(1, 9)), transfer: false };
    let answer = send(&again, envelope(&again), rival).await;
    assert!(matches!(answer, Answer::Vote { granted: false, .. }), "voted twice in one term: {answer:?}");
    again.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_request_for_another_replica_gets_no_vote_and_no_answer_about_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica(dir.path()).await;
    let right = envelope(&replica);
    let wrong = [
        ("another replica", Envelope { to: ReplicaId::new(OTHER), ..right.clone() }),
        ("no target replica", Envelope { to: None, ..right.clone() }),
        ("another incarnation", Envelope { incarnation: 2, ..right.clone() }),
        ("another cluster", Envelope { cluster: ClusterTag { id: 8, generation: 1 }, ..right.clone() }),
        ("another generation", Envelope { cluster: ClusterTag { id: 9, generation: 2 }, ..right.clone() }),
        ("another group", Envelope { group: "h".into(), ..right.clone() }),
    ];
    for (name, envelope) in wrong {
        assert_eq!(send(&replica, envelope, ask_vote(50)).await, Answer::WrongReplica, "{name}");
    }
    assert_eq!(replica.status().term, 0, "the requests must not raise the term");
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn garbage_is_answered_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica(dir.path()).await;
    let good = Request { envelope: envelope(&replica), body: ask_vote(1) }.encode();
    for length in 0..good.len() {
        let answer = replica.handle(good.slice(..length), Duration::from_secs(5)).await;
        let answer = Answer::decode(answer).unwrap();
        assert!(matches!(answer, Answer::NotHappened(NotHappened::Malformed(_))), "{length}: {answer:?}");
    }
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_are_not_allowed_are_refused_before_they_are_logged() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica(dir.path()).await;
    found(&replica).await;
    let timeout = Duration::from_secs(20);
    let (to, schema, stamp) = (Recipient::Group, ENCODING_VERSION, LogTime::default());
    let good = GroupConfig::default().with_max_command_bytes(1).unwrap();
    let settings =
        |schema, payload| Command { id: None, to, schema, stamp, key_hash: 0, payload, result: None }.encode().freeze();
    replica.propose(settings(schema, good.encode()), timeout).await.unwrap();
    let logged = replica.status().last_log_index;
    let no_queue = [&good.encode()[..32], &[0; 16]].concat();
    let long = [&good.encode()[..], &[0; 5_000]].concat();
    for bad in [settings(schema, no_queue.into()), settings(schema + 1, good.encode()), settings(schema, long.into())] {
        let refused = replica.propose(bad, timeout).await.unwrap_err();
        assert!(matches!(refused, ProposeError::Command(CommandError::NotHappened(_))), "{refused:?}");
    }
    assert_eq!(replica.status().last_log_index, logged);
    assert_eq!(replica.status().config, good);
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_replica_runs_again_only_once_its_core_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica(dir.path()).await;
    let id = replica.spec().replica;
    drop(replica);
    // No other task has run on this thread since the drop, so the core still exists, and could vote.
    assert!(store.claim(id).is_none(), "a second Raft core must not start while the first exists");
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while store.claim(id).is_none() {
        assert!(tokio::time::Instant::now() < deadline, "the Raft core did not stop in time");
        tokio::task::yield_now().await;
    }
    store.close().await;
}

#[tokio::test]
async fn a_replica_whose_core_has_panicked_reports_stopped_and_can_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (store, first) = replica(dir.path()).await;
    found(&first).await;
    let mut changes = first.status_changes();
    assert!(first.leads() && !first.has_stopped());
    first.panic_core().await;
    let stopped = async { while changes.changed().await {} };
    tokio::time::timeout(Duration::from_secs(20), stopped).await.expect("the stop is not reported");
    assert_eq!((first.status().role, first.status().leader), (Role::Stopped, None));
    assert!(first.has_stopped() && !first.leads());
    first.shutdown().await;
    let spec = first.spec().clone();
    let factory = ValueFactory::of::<Nothing>(None);
    let again = UntypedReplica::start(&store, spec, factory, Arc::new(NoNetwork)).await.unwrap();
    lead(&again).await;
    again.shutdown().await;
    store.close().await;
}

/// Whether an answer to this request could count as a vote, as an acknowledgement of entries or as the confirmation of
/// a leader.
fn counts(body: &RequestBody) -> bool {
    match body {
        RequestBody::Append(_)
        | RequestBody::Vote { .. }
        | RequestBody::PreVote { .. }
        | RequestBody::TransferLeader { .. }
        | RequestBody::Snapshot { .. }
        | RequestBody::SnapshotOffer { .. } => true,
        // The tests send requests to a restarted replica that is still checking whether its directory was restored from
        // an older copy. Its answers to the requests below never count. Some of these requests need a leader, and the
        // replica does not lead during the check. The other requests play no part in forming a majority.
        RequestBody::Command(_)
        | RequestBody::Query(_)
        | RequestBody::QueryAny(_)
        | RequestBody::QueryWithStaleness { .. }
        | RequestBody::QueryChanged { .. }
        | RequestBody::Export { .. }
        | RequestBody::ReadIndex
        | RequestBody::VersionAndTime
        | RequestBody::Hello { .. }
        | RequestBody::Change { .. }
        | RequestBody::IsMember { .. }
        | RequestBody::Restarted { .. }
        | RequestBody::HasApplied { .. }
        | RequestBody::TakesResults
        | RequestBody::Digest { .. }
        | RequestBody::SendSnapshot
        | RequestBody::Compare
        | RequestBody::Introduce(_) => false,
        // These go to a node, and `claims.rs` checks each replica itself.
        RequestBody::QueryMany(_) | RequestBody::Confirm(_) => false,
    }
}

/// One request of each kind for which `counts` is true, sent by a leader or candidate of term 2.
fn every_kind(replica: &UntypedReplica) -> Vec<RequestBody> {
    let (leads, asks, last) = (vote(2, OTHER, true), vote(2, OTHER, false), Some(log_id(1, 5)));
    let (meta, id) = (SnapshotMeta { last_log_id: last, ..SnapshotMeta::default() }, SnapshotId { id: 3, length: 4 });
    vec![
        RequestBody::Append(Append { vote: leads, previous: None, commit: None, entries: Vec::new() }),
        RequestBody::Vote { vote: asks, last, transfer: false },
        RequestBody::PreVote { vote: asks, last, transfer: false },
        RequestBody::TransferLeader { from: leads, to: replica.spec().replica.get(), last: None },
        RequestBody::SnapshotOffer {
            vote: leads,
            meta: meta.clone(),
            id,
            form: SnapshotForm { format: 1, version: 1 },
        },
        RequestBody::Snapshot { vote: leads, meta, id, offset: 0 },
    ]
}

#[tokio::test]
async fn a_waiting_replica_starts_no_election() {
    let dir = tempfile::tempdir().unwrap();
    let (store, founder) = replica(dir.path()).await;
    found(&founder).await;
    founder.shutdown().await;
    store.close().await;
    drop((founder, store));
    let (store, replica) = replica_as(RejoinState::Waiting, dir.path()).await;
    // The replica is the only voter, so it would win an election immediately. The term shows whether it has started
    // one.
    let term = async || replica.inner.raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.unwrap();
    let before = term().await;
    replica.elect().await;
    assert_eq!((term().await, replica.status().role), (before, Role::Returning));
    replica.participation().begin();
    replica.elect().await;
    assert_eq!(term().await, before + 1);
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_waiting_replica_sends_no_answer_that_counts_but_reports_starts() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica_as(RejoinState::Waiting, dir.path()).await;
    for body in every_kind(&replica).iter().filter(|body| counts(body)) {
        assert_eq!(send(&replica, envelope(&replica), body.clone()).await, Answer::WrongReplica, "{body:?}");
        let request = Request { envelope: envelope(&replica), body: body.clone() }.encode();
        let answer = replica.handle_with_body(request, Box::new(NoBody)).await;
        assert_eq!(Answer::decode(answer).unwrap(), Answer::WrongReplica, "{body:?}");
    }
    assert_eq!((replica.status().role, replica.status().term), (Role::Returning, 0));
    let start = |boot| Start { boot, number: boot };
    for (boot, after, known) in [(3, None, 3), (4, None, 3), (4, Some(3), 4)] {
        let returned = RequestBody::Restarted { node: 4, start: start(boot), after: after.map(start), asker: asker() };
        let seen = DirectoryReport {
            replica: replica.spec().replica,
            start: Some(start(known)),
            members: replica.status().members,
            acknowledged: None,
        };
        assert_eq!(send(&replica, envelope(&replica), returned).await, Answer::DirectoryReport(seen), "{boot}");
    }
    replica.participation().begin();
    for body in every_kind(&replica).into_iter().filter(counts) {
        let answer = match &body {
            RequestBody::Snapshot { .. } => {
                let request = Request { envelope: envelope(&replica), body: body.clone() }.encode();
                Answer::decode(replica.handle_with_body(request, Box::new(NoBody)).await).unwrap()
            }
            _ => send(&replica, envelope(&replica), body.clone()).await,
        };
        assert_ne!(answer, Answer::WrongReplica, "{body:?}");
    }
    assert_eq!(replica.status().term, 2);
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_replica_that_was_rolled_back_never_answers_and_its_directory_is_not_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica_as(RejoinState::Waiting, dir.path()).await;
    replica.stop_as_rolled_back().await.unwrap();
    assert_eq!(replica.status().role, Role::RolledBack);
    let returned = RequestBody::Restarted { node: 4, start: Start { boot: 1, number: 1 }, after: None, asker: asker() };
    for body in [ask_vote(2), returned] {
        assert_eq!(send(&replica, envelope(&replica), body).await, Answer::WrongReplica);
    }
    replica.shutdown().await;
    store.close().await;
    drop((replica, store));
    let opened = Store::open(dir.path(), "n1").await;
    assert!(matches!(opened, Err(crate::error::StoreError::RolledBack { .. })), "{opened:?}");
}

/// `READ` counts the calls to `Newer::upgrade_command`. `ANSWERED` counts the unrelated requests that the replica
/// answered while such a call was blocked.
static READ: Mutex<u64> = Mutex::new(0);
static ANSWERED: (Mutex<u64>, Condvar) = (Mutex::new(0), Condvar::new());

/// A value whose `upgrade_command` blocks until the replica has answered another request.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Newer;

impl Value for Newer {
    const VERSION: u32 = 2;
    crate::testing::no_requests!();
    fn upgrade_command(_: u32, _: &[u8]) -> Result<(), UpgradeError> {
        let call = {
            let mut read = READ.lock();
            *read += 1;
            *read
        };
        let (answered, changed) = &ANSWERED;
        let timeout = Duration::from_secs(10);
        let waited = changed.wait_while_for(&mut answered.lock(), |done| *done < call, timeout);
        if waited.timed_out() {
            Err(UpgradeError::Failed("no other request was answered meanwhile".into()))
        } else {
            Ok(())
        }
    }
}

/// The test's runtime has only one thread. So if `upgrade_command` blocked that thread, no other request would be
/// answered.
#[tokio::test]
async fn other_requests_are_answered_while_upgrade_command_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica_of(RejoinState::Participates, dir.path(), ValueFactory::of::<Newer>(None)).await;
    let older = encode_command::<Nothing>(&(), None, 0).unwrap();
    let is_answered = async || {
        let answer = send(&replica, envelope(&replica), RequestBody::Hello { founder: false }).await;
        assert!(matches!(answer, Answer::Hello { .. }), "{answer:?}");
        *ANSWERED.0.lock() += 1;
        ANSWERED.1.notify_all();
    };
    let payload = encode_payload(&openraft::EntryPayload::Normal(EntryData(older.clone())));
    let append = Append { vote: vote(2, OTHER, true), previous: None, commit: None, entries: vec![(2, 0, payload)] };
    let append = send(&replica, envelope(&replica), RequestBody::Append(append));
    assert_eq!(tokio::join!(append, is_answered()).0, Answer::AppendSuccess);
    let (proposed, ()) = tokio::join!(replica.propose(older, Duration::from_secs(20)), is_answered());
    assert!(matches!(proposed, Err(ProposeError::NotLeader { .. })), "{proposed:?}");
    assert_eq!(*READ.lock(), 2);
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_commit_index_from_a_later_term_than_its_request_commits_no_entry_of_that_request() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica(dir.path()).await;
    let append = |term, previous, commit, indexes: &[u64]| {
        let entries = indexes.iter().map(|&index| (term, index, encode_payload(&openraft::EntryPayload::Blank)));
        let append =
            Append { vote: vote(term, OTHER, true), previous, commit: Some(commit), entries: entries.collect() };
        send(&replica, envelope(&replica), RequestBody::Append(append))
    };
    // The releases of forms 1 and 2 may send such a request. The leader of term 3 has replaced its second entry.
    assert_eq!(append(2, None, log_id(3, 13), &[0, 1]).await, Answer::AppendSuccess);
    assert_eq!(append(3, Some(log_id(2, 0)), log_id(3, 13), &[1]).await, Answer::AppendSuccess);
    let is_applied = || replica.status().applied.filter(|last| last.index == 1);
    assert_eq!(crate::testing::single_replica::eventually("two entries are applied", is_applied).await.term, 3);
    replica.shutdown().await;
    store.close().await;
}

/// A value that claims to read the commands of every version.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct ReadsAnyVersion;

impl Value for ReadsAnyVersion {
    crate::testing::no_requests!();
    fn upgrade_command(_: u32, _: &[u8]) -> Result<(), UpgradeError> {
        Ok(())
    }
}

#[tokio::test]
async fn an_older_leader_reports_itself_as_lagging_even_if_its_value_accepts_any_version() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) =
        replica_of(RejoinState::Participates, dir.path(), ValueFactory::of::<ReadsAnyVersion>(None)).await;
    found(&replica).await;
    let newer = encode_command::<Newer>(&(), None, 0).unwrap();
    let refused = replica.propose(newer, Duration::from_secs(20)).await;
    let own_name = replica.status().members.replicas.values().map(|member| member.name.clone()).collect();
    let refusal =
        NotHappened::VersionNotReadable { group: "g".into(), version: 2, readable: Some(1), lagging: own_name };
    assert_eq!(refused, Err(CommandError::NotHappened(refusal).into()));
    replica.shutdown().await;
    store.close().await;
}

#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Postponed;

impl Value for Postponed {
    crate::testing::no_requests!();

    fn decider() -> Option<Box<dyn Decider<Self>>> {
        Some(Box::new(Postponing::default()))
    }
}

/// Postpones each command twice, and decides it the third time.
#[derive(Default)]
struct Postponing(Mutex<HashMap<u128, u32>>);

impl Decider<Postponed> for Postponing {
    fn decide(&self, round: &Round<'_, Postponed>, commands: Vec<Candidate<()>>) {
        for command in commands {
            let mut seen = self.0.lock();
            let times = seen.entry(command.id).or_default();
            *times += 1;
            round.decided(
                command.place,
                [Decision::Later, Decision::Busy, Decision::Unchanged][*times as usize - 1].clone(),
            );
        }
    }
}

#[tokio::test]
async fn a_command_that_was_postponed_gets_its_reply_without_being_sent_again() {
    let dir = tempfile::tempdir().unwrap();
    let (store, replica) = replica_of(RejoinState::Participates, dir.path(), ValueFactory::of::<Postponed>(None)).await;
    found(&replica).await;
    let command = || encode_command::<Postponed>(&(), None, 0).unwrap();
    let timeout = Duration::from_secs(20);
    let (one, two) = tokio::join!(replica.propose(command(), timeout), replica.propose(command(), timeout));
    assert!(one.is_ok() && two.is_ok(), "{one:?} {two:?}");
    replica.shutdown().await;
    store.close().await;
}
