//! A simulated client process. It appends items to the group's list, reads the list, and records all answers. If the
//! outcome of an append is unknown, the client retries it with the same command id.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;

use super::checker::Checker;
use super::clock::VirtualClock;
use super::counts::Event;
use super::history::{Operation, OperationOutcome, OperationRecord};
use super::ledger::Ledger;
use super::network::SimulatedNetwork;
use super::node::GROUP;
use super::settings::{self, Settings};
use super::value::{Chain, ChainChange, ChainQuery, Order};
use crate::client::{GroupClient, Route};
use crate::clock::Clock;
use crate::error::{CommandError, QueryError};
use crate::replica::UntypedReplica;
use crate::rpc::ClusterTag;
use crate::runtime::random_range;
use crate::sessions::client_session::ClientSession;
use crate::sessions::encoding::{decode_answer, decode_reply, encode_command, encode_query};

/// The percentage of operations that are reads.
const READS: u32 = 35;
/// The percentage of operations that are reads with bounded staleness. They are included in [`READS`].
const READS_WITHIN: u32 = 10;
const MAX_AGE: Duration = Duration::from_millis(500);
const PADS: u32 = 3;
/// The percentage of operations that change the group's settings.
const SETTINGS: u32 = 1;
/// The maximum size of the padding: meaningless bytes that clients store in the value to make it larger. With this much
/// padding, a snapshot is too large to be stored inline in the log, so some snapshots become files.
const MAX_PADDING: u64 = 100_000;
/// The maximum number of filler bytes in a command. These bytes only make the command longer, and are not stored in the
/// value.
const MAX_FILLER: usize = 3_000;
/// The maximum number of retries of a command with an unknown outcome. Retries use the same id.
const RETRIES: u32 = 2;
/// After this many operations, the client begins a new session, as if its process had been restarted.
const SESSION_OPERATIONS: u64 = 60;

/// The state that all clients share.
#[derive(Debug, Default)]
pub(crate) struct SharedHistory {
    pub(crate) history: Mutex<Vec<OperationRecord>>,
    pub(crate) settings: Mutex<Settings>,
    /// A logical clock. It advances each time any client sends an operation or gets an answer.
    moments: AtomicU64,
    pub(crate) stop: AtomicBool,
}

impl SharedHistory {
    fn moment(&self) -> u64 {
        self.moments.fetch_add(1, Ordering::Relaxed)
    }
}

/// The state of the simulation at the time when a client sent an operation.
#[derive(Clone, Copy)]
struct Invocation {
    /// The time on the clients' shared logical clock.
    moment: u64,
    at: Duration,
    /// The maximum list length that had been reported to any client.
    reported: u64,
}

pub(crate) struct Client {
    /// If this is the name of a node, the client calls that node's replica directly.
    pub(crate) name: String,
    pub(crate) nodes: Vec<String>,
    pub(crate) network: SimulatedNetwork,
    pub(crate) clock: Arc<VirtualClock>,
    pub(crate) shared: Arc<SharedHistory>,
    pub(crate) checker: Arc<Checker>,
    /// Whether the client stays with the last known leader until an answer names another leader. Such a client also
    /// uses short timeouts. The simulation needs this client so that deposed leaders get requests.
    pub(crate) is_stubborn: bool,
    /// The maximum pause between two operations.
    pub(crate) max_pause_millis: u64,
}

impl Client {
    pub(crate) async fn run(self) {
        let (here, nodes, leader) = (self.name.clone(), self.nodes.clone(), Mutex::new(None));
        let route = ClientRoute { here, nodes, network: self.network.clone(), leader, is_stubborn: self.is_stubborn };
        let groups = GroupClient::new(Arc::new(route), self.network.transport(&self.name));
        let mut session = ClientSession::random();
        for count in 1.. {
            if self.shared.stop.load(Ordering::Relaxed) {
                return;
            }
            if count % SESSION_OPERATIONS == 0 {
                session = ClientSession::random();
            }
            tokio::time::sleep(Duration::from_millis(random_range(0..self.max_pause_millis))).await;
            // Mix short and long timeouts. With a short timeout, a client leaves a slow node, tries another one, and
            // comes back. Meanwhile, clients with long timeouts are still waiting for the slow node.
            let timeout = match random_range(0..2) {
                _ if self.is_stubborn => random_range(50..200),
                0 => random_range(50..400),
                _ => random_range(300..3_000),
            };
            let timeout = Duration::from_millis(timeout);
            match random_range(0..100) {
                roll if roll < READS_WITHIN => self.read_within(&groups, timeout).await,
                roll if roll < READS => self.read(&groups, timeout).await,
                roll if roll < READS + PADS => self.pad(&groups, &session, timeout).await,
                roll if roll < READS + PADS + SETTINGS => self.change_settings(&groups, &session, timeout).await,
                _ => self.append(&groups, &session, timeout).await,
            }
        }
    }

    async fn append(&self, groups: &GroupClient, session: &ClientSession, timeout: Duration) {
        let item = self.checker.ledger(Ledger::next_item);
        let open = session.open(self.clock.wall(), timeout * (RETRIES + 1)).await;
        let bytes = encode_command::<Chain>(&filled(ChainChange::Append(item)), Some(open.id()), 0).unwrap();
        let asked = self.asked();
        let mut outcome = OperationOutcome::Unknown;
        let mut was_unknown = false;
        for _ in 0..=RETRIES {
            match groups.command(GROUP, bytes.clone(), timeout).await {
                Ok(reply) => {
                    outcome = OperationOutcome::Appended(decode_reply::<Chain>(&reply).unwrap());
                    if was_unknown {
                        self.checker.count(Event::RetriedAfterUnknown);
                    }
                    break;
                }
                Err(CommandError::Unknown(_)) => was_unknown = true,
                // This attempt was refused, but an earlier one may have run, or may still run. So the outcome stays
                // unknown.
                Err(CommandError::NotHappened(_)) if was_unknown => {}
                Err(CommandError::NotHappened(_)) => {
                    outcome = OperationOutcome::NotHappened;
                    break;
                }
                Err(CommandError::Failed(message)) => panic!("the value failed: {message}"),
            }
        }
        self.record(Operation::Append(item), outcome, asked);
    }

    async fn pad(&self, groups: &GroupClient, session: &ClientSession, timeout: Duration) {
        let open = session.open(self.clock.wall(), timeout).await;
        let bytes =
            encode_command::<Chain>(&filled(ChainChange::Pad(random_range(0..MAX_PADDING))), Some(open.id()), 0)
                .unwrap();
        // Ignore the outcome, because no client reads the padding.
        let _ = groups.command(GROUP, bytes, timeout).await;
    }

    async fn change_settings(&self, groups: &GroupClient, session: &ClientSession, timeout: Duration) {
        let number = self.shared.settings.lock().ask(self.shared.moment());
        let open = session.open(self.clock.wall(), timeout).await;
        let changed = groups.change_config(GROUP, &settings::numbered(number), open.id(), timeout).await;
        if changed.is_ok() {
            self.checker.count(Event::SettingsChanged);
        }
        let is_refused = matches!(changed, Err(CommandError::NotHappened(_)));
        self.shared.settings.lock().answer(number, changed.is_ok(), is_refused, self.shared.moment());
    }

    async fn read(&self, groups: &GroupClient, timeout: Duration) {
        let asked = self.asked();
        let answer = groups.query(GROUP, encode_query::<Chain>(&ChainQuery::All).unwrap(), timeout).await;
        self.record_read(Operation::Read, answer, asked);
    }

    async fn read_within(&self, groups: &GroupClient, timeout: Duration) {
        let max = random_range(Duration::ZERO..MAX_AGE);
        let asked = self.asked();
        let query = encode_query::<Chain>(&ChainQuery::All).unwrap();
        let answer = groups.query_with_staleness(GROUP, query, max, timeout).await;
        self.record_read(Operation::ReadWithin(max), answer, asked);
    }

    fn record_read(&self, operation: Operation, answer: Result<Bytes, QueryError>, asked: Invocation) {
        let outcome = match answer {
            Ok(answer) => {
                let seen = decode_answer::<Chain>(&answer).unwrap();
                OperationOutcome::Read { length: seen.length, hash: seen.hash }
            }
            Err(QueryError::NotHappened(_)) => OperationOutcome::NotHappened,
            Err(QueryError::Failed(message)) => panic!("the value failed: {message}"),
        };
        self.record(operation, outcome, asked);
    }

    fn asked(&self) -> Invocation {
        let reported = self.checker.ledger(|ledger| ledger.reported());
        Invocation { moment: self.shared.moment(), at: self.clock.monotonic(), reported }
    }

    /// Checks an outcome immediately, and adds it to the history.
    fn record(&self, operation: Operation, outcome: OperationOutcome, asked: Invocation) {
        let event = match (operation, outcome) {
            (_, OperationOutcome::Appended(_)) => Some(Event::Appended),
            (Operation::ReadWithin(_), OperationOutcome::Read { .. }) => Some(Event::ReadWithin),
            (_, OperationOutcome::Read { .. }) => Some(Event::Read),
            (_, OperationOutcome::Unknown) => Some(Event::Unknown),
            (_, OperationOutcome::NotHappened) => None,
        };
        event.into_iter().for_each(|event| self.checker.count(event));
        self.checker.check(&self.name, |ledger, now| match (operation, outcome) {
            (Operation::Append(item), OperationOutcome::Appended(place)) => {
                ledger.acknowledges(item, place, asked.reported, now)
            }
            (Operation::Append(item), OperationOutcome::NotHappened) => ledger.refuses(item),
            (Operation::Read, OperationOutcome::Read { length, hash }) => {
                ledger.answers(length, hash, asked.reported)?;
                ledger.note_reported(length, now);
                Ok(())
            }
            (Operation::ReadWithin(max), OperationOutcome::Read { length, hash }) => {
                ledger.answers(length, hash, ledger.reported_before(asked.at.saturating_sub(max)))
            }
            _ => Ok(()),
        });
        let (to, to_at) = (self.shared.moment(), self.clock.monotonic());
        let record = OperationRecord { operation, outcome, from: asked.moment, to, from_at: asked.at, to_at };
        self.shared.history.lock().push(record);
    }
}

/// Creates a command. Most commands are short, but some span several disk sectors.
fn filled(change: ChainChange) -> Order {
    let longest = if random_range(0..4) == 0 { MAX_FILLER } else { 100 };
    Order { change, filler: vec![0xF1; random_range(0..longest)], decision: None }
}

struct ClientRoute {
    here: String,
    nodes: Vec<String>,
    network: SimulatedNetwork,
    leader: Mutex<Option<String>>,
    /// Whether the client stays with the last known leader until an answer names another leader.
    is_stubborn: bool,
}

impl Route for ClientRoute {
    fn here(&self) -> &str {
        &self.here
    }
    fn local(&self, _: &str) -> Option<UntypedReplica> {
        self.network.replica_on(&self.here)
    }
    fn nodes(&self, _: &str) -> Vec<String> {
        self.nodes.clone()
    }
    fn identity(&self, _: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), 0))
    }
    fn leader(&self, _: &str) -> Option<String> {
        self.leader.lock().clone()
    }
    fn set_leader(&self, _: &str, node: Option<&str>) {
        if node.is_some() || !self.is_stubborn {
            *self.leader.lock() = node.map(str::to_owned);
        }
    }
}
