//! The workload for backlogs. One agent, the *printer*, sends numbered items to a sink that takes batches, and that is
//! usually down. So the printer has a backlog during most faults and moves. It is written on the trait, so it runs in
//! all data formats, and all its rows belong to backlogs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::IdempotencyKey;
use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::message::AgentCell;
use dist_agent::{Agent, AgentId, Agents, Delivery, Effect, LogTime};
use dist_agent::{NotDelivered, Outcome, messages};
use parking_lot::Mutex;
use raft_kv::{KeyHash, Shard};
use testkit::Random;
use testkit::faults::Nodes as _;
use tokio::time::sleep;

use super::backups::Backup;
use super::requests::{Requests, TIMEOUT};
use super::subject::{NUMBERS_PER_AGENT, text};
use crate::cluster::{Cluster, PATIENT};
use crate::plan::Feature;
use crate::replicas;

const SINK: &str = "tray";
const BATCH_ITEMS: usize = 50;
/// The longest patience that needs no claims.
const PATIENCE: Duration = Duration::from_secs(5);
const MAX_PAUSE_MS: u64 = 2_000;
/// No pair has this secret, or a later one.
const FIRST_SECRET: u64 = 100 * NUMBERS_PER_AGENT;

/// A number of items, and the size of their texts.
type Burst = (u64, u64);
const FEW: Burst = (3, 0);
/// Slightly more than the head of a lane takes.
const SHORT: Burst = (140, 0);
/// The backlogs of these two bursts fill more than one head, and a backup has their rows in separate pages.
const LONG: Burst = (1_140, 0);
const LARGE: Burst = (11, 50_000);

#[derive(Debug, Clone, Copy)]
enum Step {
    Trickle,
    Rewind,
    End,
    Erase,
    Restore,
}

const STEPS: [(Step, Feature); 5] = [
    (Step::Trickle, Feature::Effects),
    (Step::Rewind, Feature::Rewind),
    (Step::End, Feature::End),
    (Step::Erase, Feature::Erase),
    (Step::Restore, Feature::Restore),
];

messages! {
    pub struct Printer { end: u64 }
    pub enum Command {
        Print { first: u64, end: u64, secret: u64, bytes: u64 },
        End,
    }
}

impl Agent for Printer {
    const MODULE: &'static str = "printer";
    type Command = Command;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, command: Command) -> Outcome<Self, ()> {
        let Command::Print { first, end, secret, bytes } = command else { return Outcome::remove(()) };
        let effects = (first..end).map(|item| Effect::deliver(SINK, payload(item, secret, bytes)));
        effects.fold(Outcome::set(Self { end }, ()), Outcome::effect)
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

fn payload(item: u64, secret: u64, bytes: u64) -> Vec<u8> {
    [&item.to_le_bytes()[..], text(secret, item, bytes).as_bytes()].concat()
}

/// The sink of all nodes.
#[derive(Clone, Default)]
pub struct Tray(Arc<Mutex<Items>>);

#[derive(Default)]
struct Items {
    /// The payload of each item so far.
    payloads: Vec<Vec<u8>>,
    /// The items that must still arrive, in this order.
    awaited: Range<u64>,
    /// The sink is down for a batch that begins with this item, or with a later one.
    down_from: u64,
    /// The items below this one may also arrive from a call that has begun before a restore.
    restored_below: u64,
    ids: BTreeMap<u64, String>,
    used_ids: BTreeSet<String>,
    was_up: bool,
    largest_batch: usize,
}

impl Tray {
    pub fn register(&self, registry: &mut Registry) {
        let tray = self.clone();
        registry.register::<Printer>().unwrap();
        registry.sink_batch_fn(SINK, PATIENCE, BATCH_ITEMS, move |_, batch| tray.clone().take(batch)).unwrap();
    }

    /// The first call of an outage fails, and the others hang. Many failures would prolong the run by a long backoff.
    async fn take(self, batch: Vec<Delivery>) -> Result<(), NotDelivered> {
        let batch = Vec::from_iter(batch.into_iter().map(|delivery| self.0.lock().identify(delivery)));
        assert!(batch.len() <= BATCH_ITEMS && batch.is_sorted_by(|one, next| one + 1 == *next), "a batch is {batch:?}");
        while !self.0.lock().accept(&batch) {
            if std::mem::take(&mut self.0.lock().was_up) {
                return Err(NotDelivered::Later("the sink is down".into()));
            }
            sleep(PATIENT.interval).await;
        }
        Ok(())
    }
}

impl Items {
    /// Checks the payload and the id of a delivery, and returns its item.
    fn identify(&mut self, delivery: Delivery) -> u64 {
        let item = u64::from_le_bytes(*delivery.payload.first_chunk().unwrap());
        assert!(delivery.payload == self.payloads[item as usize], "the item {item} has got another payload");
        match self.ids.insert(item, delivery.id.clone()) {
            Some(known) => assert_eq!(delivery.id, known, "the item {item} has got another id"),
            None => assert!(self.used_ids.insert(delivery.id), "the item {item} has the id of another one"),
        }
        item
    }

    fn accept(&mut self, batch: &[u64]) -> bool {
        if batch[0] >= self.down_from {
            return false;
        }
        for &item in batch {
            let next = self.awaited.start;
            assert!(item <= next || item < self.restored_below, "the item {item} has arrived before {next}");
            self.awaited.start += u64::from(item == next);
        }
        (self.was_up, self.largest_batch) = (true, self.largest_batch.max(batch.len()));
        true
    }
}

pub struct Backlogs<'a> {
    requests: Requests<'a>,
    items: &'a Mutex<Items>,
    id: AgentId,
    serial: u64,
    /// Each erasure begins a new secret.
    secret: u64,
}

impl<'a> Backlogs<'a> {
    pub fn new(cluster: &'a Cluster<'a>, tray: &'a Tray, random: Random) -> Self {
        let id = moving_id(Printer::MODULE);
        Self { requests: Requests { cluster, random }, items: &tray.0, id, serial: 0, secret: FIRST_SECRET }
    }

    pub async fn during_held_upgrade(&mut self) {
        self.print(SHORT).await;
        if self.has_backlog() {
            self.requests.cluster.reach("a backlog in a held upgrade");
        }
    }

    /// Takes each step once, in a random order, and leaves a backlog. Returns the erased secrets.
    pub async fn run(&mut self) -> Range<u64> {
        let (cluster, id, items) = (self.requests.cluster, self.id.clone(), self.items);
        let take_steps = async {
            let mut steps = Vec::from_iter(STEPS.into_iter().filter(|(_, feature)| cluster.plan.has(*feature)));
            self.fill().await;
            while !steps.is_empty() {
                let (step, _) = steps.swap_remove(self.requests.random.below(steps.len()));
                self.pause().await;
                self.take(step).await;
                self.fill().await;
            }
        };
        tokio::join!(take_steps, watch_moves(cluster, &id, items));
        FIRST_SECRET..self.secret
    }

    /// Deliveries make room, so they must continue.
    pub async fn on_full_disks(&mut self) {
        let (waiting, _) = self.requests.outbox(&self.id).await;
        if waiting > 0 && self.has_backlog() {
            self.requests.cluster.reach("a backlog on full disks");
        }
        self.drain().await;
    }

    pub async fn check(&mut self) {
        self.drain().await;
        replicas::await_no_rows(self.requests.cluster, &self.id).await;
        if self.items.lock().largest_batch == BATCH_ITEMS {
            self.requests.cluster.reach("a full batch");
        }
    }

    async fn take(&mut self, step: Step) {
        if self.has_backlog() {
            self.requests.cluster.reach(&format!("a backlog at {step:?}"));
        }
        if is_parked(self.requests.cluster, &self.id, shows_backlog) {
            self.requests.cluster.reach("a parked backlog");
        }
        match step {
            Step::Trickle => {
                let Range { start, end } = self.items.lock().awaited.clone();
                self.items.lock().down_from = start + 1 + self.requests.random.below((end - start) as usize) as u64;
                self.print(FEW).await;
                self.pause().await;
            }
            Step::Rewind => self.rewind().await,
            Step::End => {
                self.send(Command::End).await;
                self.pause().await;
                if self.requests.random.percent(50) {
                    self.drain().await;
                }
            }
            Step::Erase => self.erase().await,
            Step::Restore => self.restore().await,
        }
    }

    /// Undoes the last command. Its items must still arrive.
    async fn rewind(&mut self) {
        let last = self.requests.history(&self.id).await.pop().expect("the printer has a history");
        let (to, newest) = (LogTime::from_millis(last.time.as_millis() - 1), last.id);
        self.requests.rewind(&self.id, to, newest).await;
    }

    async fn erase(&mut self) {
        let erase = async |agents: Agents, id: AgentId| agents.erase(&id, true, TIMEOUT).await;
        self.requests.operate("an erasure", |agents| erase(agents, self.id.clone())).await;
        assert_eq!(self.requests.outbox(&self.id).await, (0, 0), "deliveries have survived an erasure");
        self.secret += 1;
        let mut items = self.items.lock();
        items.awaited.start = items.awaited.end;
    }

    /// The restore either replaces a backlog, or brings back items whose ids the sink knows.
    async fn restore(&mut self) {
        let (cluster, ids) = (self.requests.cluster, vec![self.id.clone()]);
        let backup = Backup::take(&mut self.requests, &Default::default(), &ids).await;
        let saved = self.items.lock().awaited.clone();
        if self.requests.random.percent(70) {
            self.drain().await;
        }
        backup.restore(&mut self.requests).await;
        self.pause().await;
        let (waiting, letters) = self.requests.outbox(&self.id).await;
        assert!(waiting == 0 && letters > 0, "{waiting} deliveries and {letters} dead letters were restored");
        if letters as u64 >= SHORT.0 {
            cluster.reach(if backup.has_pages() { "a backlog from pages" } else { "a backlog from a saved cell" });
        }
        self.items.lock().restored_below = saved.end;
        self.items.lock().awaited = saved;
        let send = async |agents: Agents, id: AgentId| agents.send_dead_letters(&id, TIMEOUT).await;
        let sent = self.requests.operate("a repeat of dead letters", |agents| send(agents, self.id.clone())).await;
        assert_eq!(sent.left, 0);
    }

    /// Begins an outage, and creates or extends a backlog. Only runs with much other data get a large one.
    async fn fill(&mut self) {
        self.items.lock().down_from = 0;
        let scale = self.requests.cluster.plan.scale;
        let burst = if scale.max_rows as u64 >= LONG.0 {
            LONG
        } else if scale.max_row_bytes as u64 >= LARGE.1 {
            LARGE
        } else {
            SHORT
        };
        let Range { start, end } = self.items.lock().awaited.clone();
        self.print(if end - start >= burst.0 { FEW } else { burst }).await;
    }

    /// Interrupts the outage until all items have arrived.
    async fn drain(&mut self) {
        self.items.lock().down_from = u64::MAX;
        let check = async || {
            let awaited = self.items.lock().awaited.clone();
            if !awaited.is_empty() {
                return Err(format!("the items {awaited:?} are missing"));
            }
            let outbox = self.requests.outbox(&self.id).await;
            if outbox == (0, 0) { Ok(()) } else { Err(format!("effects and dead letters: {outbox:?}")) }
        };
        PATIENT.until("the backlog arrives", check).await;
        self.items.lock().down_from = 0;
    }

    async fn print(&mut self, (count, bytes): Burst) {
        let (first, secret) = (self.items.lock().awaited.end, self.secret);
        let end = first + count;
        self.items.lock().payloads.extend((first..end).map(|item| payload(item, secret, bytes)));
        self.items.lock().awaited.end = end;
        self.send(Command::Print { first, end, secret, bytes }).await;
    }

    async fn send(&mut self, command: Command) {
        self.serial += 1;
        let key: IdempotencyKey = format!("printer:{}", self.serial).parse().unwrap();
        let request = |agents: Agents| {
            let printer = agents.agent::<Printer>(self.id.quota(), self.id.key()).unwrap();
            let (command, key) = (command.clone(), key.clone());
            async move { printer.command(command).run_once(key).await }
        };
        self.requests.retried("a command for the printer", request).await;
        self.requests.cluster.note(format!("{} {command:?}", self.id.key()));
    }

    async fn pause(&mut self) {
        if !self.requests.cluster.has_ended.get() {
            sleep(self.requests.random.ms(0..MAX_PAUSE_MS)).await;
        }
    }

    fn has_backlog(&self) -> bool {
        group_with_backlog(self.requests.cluster, &self.id).is_some()
    }
}

/// Returns an id with one of the upper hashes, which a split moves.
pub fn moving_id(module: &str) -> AgentId {
    let mut ids = (0..u32::MAX).map(|at| AgentId::of("default", module, &format!("p{at}")).unwrap());
    ids.find(|id| KeyHash::of(id.as_stored()).0 > u32::MAX / 8 * 7).unwrap()
}

/// Whether the agent is in the replica's memory, and has a waiting backlog.
fn shows_backlog(shard: &Shard<AgentCell>, id: &AgentId) -> bool {
    let outbox = shard.value(id.as_stored()).and_then(|cell| cell.outbox.as_ref());
    outbox.is_some_and(|outbox| outbox.waiting.iter().any(|effect| effect.kind.is_backlog()))
}

/// Returns what `read` finds in the replicas, each with its group. `read` must not use the disks, which may be faulty.
fn find_in_replicas<T>(cluster: &Cluster<'_>, read: impl Fn(&Shard<AgentCell>) -> Option<T>) -> Vec<(String, T)> {
    let replicas = cluster.serving().into_iter().flat_map(|(_, agents)| agents.fleet().unwrap().local_replicas());
    replicas.filter_map(|replica| Some((replica.group().to_owned(), replica.read(&read)??))).collect()
}

fn group_with_backlog(cluster: &Cluster<'_>, id: &AgentId) -> Option<String> {
    find_in_replicas(cluster, |shard| shows_backlog(shard, id).then_some(())).pop().map(|(group, ())| group)
}

/// Whether one replica `shows` the agent, and another with the same size and phase lacks the agent in its memory.
pub fn is_parked(cluster: &Cluster<'_>, id: &AgentId, shows: fn(&Shard<AgentCell>, &AgentId) -> bool) -> bool {
    let summary = |shard: &Shard<AgentCell>| (shard.stats().bytes, shard.stats().phase);
    let awake = find_in_replicas(cluster, |shard| shows(shard, id).then(|| summary(shard)));
    let absent = find_in_replicas(cluster, |shard| shard.value(id.as_stored()).is_none().then(|| summary(shard)));
    awake.iter().any(|replica| absent.contains(replica))
}

/// Notes when a backlog has changed its shard, while no item was added.
async fn watch_moves(cluster: &Cluster<'_>, id: &AgentId, items: &Mutex<Items>) {
    let mut last = None;
    while cluster.plan.has(Feature::Moves) && !cluster.has_ended.get() {
        sleep(Duration::from_millis(100)).await;
        let (Some(group), end) = (group_with_backlog(cluster, id), items.lock().awaited.end) else {
            continue;
        };
        if last.replace((group.clone(), end)).is_some_and(|last| last.0 != group && last.1 == end) {
            cluster.reach("a moved backlog");
        }
    }
}
