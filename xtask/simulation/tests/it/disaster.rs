//! A cluster takes points amid faults, splits and moving replicas, and is then lost. A new one restores its last point
//! amid the same faults. The jobs are killed at random steps, and started again.
//!
//! In most seeds, the restore starts a drill. The new cluster must then do nothing, amid more faults and restarts.
//!
//! *Purses* pay each other by timers, and report each run to a sink. *Notes* change in one way before each point.

mod tenants;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::agents::Restorer;
use dist_agent::state_machine::registry::Registry;
use dist_agent::{AgentError, AgentId, Agents, Delivery, NotDelivered, Sink};
use dist_agent_api::bodies::{HandleRestored, LetterChange};
use dist_agent_backup::file::{BackupFile, SILENT};
use dist_agent_backup::nodes::{Reply, Request};
use dist_agent_backup::repository::Name;
use dist_agent_backup::restore::{self, Ending, Options};
use dist_agent_backup::saving;
use dist_agent_backup::serving::{Node, letters, restores};
use dist_agent_backup::value_page::ValuePage;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use testkit::Random;
use testkit::faults::Nodes as _;
use tokio::time::{Instant, sleep};

use self::agent::{Purse, Statement};
use crate::cluster::{Cluster, PATIENT};
use crate::exact::{Backup, HOUR, Requests, TIMEOUT};
use crate::job::{Job, Link, Tamper};
use crate::plan::{Feature, Plan};
use crate::points::{Repository, explained, fetch};
use crate::run::{inject_faults, with_cluster};

pub const FIRST_SEED: usize = 5_000_000;

/// With these sizes, the purses need three blocks.
const PURSES: usize = 12;
const BALLAST_BYTES: u64 = 56_000;
const PERIOD: Duration = Duration::from_secs(4);
const SINK: &str = "runs";

/// A job is killed within this many calls. An undisturbed one needs about as many.
const MAX_CALLS: usize = 70;
const KILLED_RESTORES: usize = 4;

/// The ways in which a note changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Write,
    Rewind,
    Restore,
    Recreation,
}

impl Change {
    pub const ALL: [Self; 4] = [Self::Write, Self::Rewind, Self::Restore, Self::Recreation];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The nodes hold no restored agent.
    EarlyRelease,
    /// The restore starts no drill.
    NoDrill,
    /// The nodes report a note as unchanged, and no restore.
    Missed(Change),
    /// The nodes read the present tenants, instead of those of the backup's moment.
    PresentTenants,
}

#[dist_agent::agent("purse")]
mod agent {
    use dist_agent::{Context, List};

    use super::{PERIOD, SINK};

    #[derive(Default)]
    pub struct Purse {
        cents: i64,
        ballast: List<String>,
        /// The key and the time of each run of the timer.
        runs: Vec<(String, u64)>,
    }

    pub struct Statement {
        pub cents: i64,
        pub is_open: bool,
        pub runs: Vec<(String, u64)>,
    }

    impl Purse {
        pub fn open(&mut self, cx: &mut Context<Self>, ballast_bytes: u64, payee: String) {
            if self.ballast.is_empty() {
                self.ballast.push("x".repeat(ballast_bytes as usize));
                cx.timer("pay").every(PERIOD).pay(payee);
            }
        }

        #[internal]
        pub fn pay(&mut self, cx: &mut Context<Self>, payee: String) {
            let key = cx.timer_key().expect("a timer has a key");
            self.cents -= 1;
            cx.to::<Self>(&payee).add(1);
            cx.deliver(SINK, key.clone());
            self.runs.push((key, cx.now().as_millis()));
        }

        pub fn add(&mut self, cents: i64) {
            self.cents += cents;
        }

        pub fn close(&mut self, cx: &mut Context<Self>) {
            cx.timer("pay").cancel();
        }

        pub fn statement(&self) -> Statement {
            Statement { cents: self.cents, is_open: !self.ballast.is_empty(), runs: self.runs.clone() }
        }
    }
}

/// The sink of both clusters.
#[derive(Clone, Default)]
struct Runs {
    /// The payload of each delivery's id.
    payloads: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    /// The ids with which the current cluster has begun calls.
    called: Arc<Mutex<BTreeSet<String>>>,
}

impl Sink for Runs {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        self.called.lock().insert(delivery.id.clone());
        // So most points have pending deliveries.
        sleep(PERIOD / 4).await;
        let first = self.payloads.lock().entry(delivery.id.clone()).or_insert_with(|| delivery.payload.clone()).clone();
        assert_eq!(first, delivery.payload, "two deliveries have the id {}", delivery.id);
        Ok(())
    }
}

/// Delays the requests, so that faults and timers fall between them. It also plants the bug.
#[derive(Default)]
struct Network {
    bug: Option<Bug>,
    /// The version of each agent in the last page.
    versions: RefCell<BTreeMap<String, u64>>,
    /// An agent whose change is hidden, with its earlier version.
    hidden: RefCell<Option<(String, u64)>>,
}

impl Tamper for Network {
    fn request(&self, request: &mut Request) {
        match (self.bug, request) {
            (Some(Bug::EarlyRelease), Request::Restore { query, .. }) => query.hold = false,
            (Some(Bug::PresentTenants), Request::Values(query)) => hide_quotas(&mut query.checkpoint),
            (Some(Bug::PresentTenants), Request::Block(query)) => query.cursor.iter_mut().for_each(hide_quotas),
            (Some(Bug::NoDrill), Request::BeginRestore(begin)) => begin.no_drill = true,
            _ => {}
        }
    }

    fn reply(&self, request: &Request, reply: &mut Reply) {
        match (request, reply) {
            (_, Reply::Checkpoint(taken)) if self.bug == Some(Bug::Missed(Change::Restore)) => {
                taken.epochs.remove("(restores)");
            }
            (Request::Values(asked), Reply::Bytes(bytes, _)) => {
                let mut page = ValuePage::from_bytes(bytes).unwrap();
                for item in &mut page.items {
                    match self.hidden.borrow().as_ref().filter(|(key, _)| *key == item.key && asked.known_version > 0) {
                        Some((_, version)) => (item.version, item.value) = (*version, None),
                        None => drop(self.versions.borrow_mut().insert(item.key.clone(), item.version)),
                    }
                }
                *bytes = page.to_bytes().unwrap();
            }
            _ => {}
        }
    }

    fn max_delay_ms(&self) -> u64 {
        400
    }
}

/// Renames the field of a cursor that has the moment of the quota group.
fn hide_quotas(cursor: &mut String) {
    let hex = |text: &str| String::from_iter(text.bytes().map(|byte| format!("{byte:02x}")));
    *cursor = cursor.replace(&hex("\"quotas\""), &hex("\"hidden\""));
}

/// The backup that survives.
#[derive(Clone)]
enum Survivor {
    Point(Name),
    File(Arc<tempfile::TempPath>),
}

pub fn run(seed: u64, mut random: Random, bug: Option<Bug>) {
    let mut plan = Plan::new(&mut random);
    plan.memory_bytes.resize(4, Some(1 << 20));
    let plan = &Plan { features: vec![Feature::Moves, Feature::Replicas], rounds: 2, bad_disk: None, ..plan };
    println!("{plan:?}");
    let (runs, repository, network) =
        (Runs::default(), Repository::default(), Rc::new(Network { bug, ..Network::default() }));
    let program = |_, config| {
        let mut registry = Registry::new();
        registry.register::<Purse>().unwrap();
        registry.sink(SINK, runs.clone()).unwrap();
        (registry, config)
    };
    let (survivor, before, age) = with_cluster(plan, (random.number(), Duration::ZERO), &program, async |cluster| {
        let (began, requests) = (Instant::now(), &mut Requests { cluster, random: Random(random.number()) });
        tenants::reuse_keys(requests).await;
        open_purses(requests).await;
        let point = amid_faults(cluster, &mut random, take_points(requests, &repository, &network)).await;
        let survivor = if seed % 4 == 3 { save_file(requests, &repository).await } else { Survivor::Point(point) };
        sleep(2 * PERIOD).await;
        (survivor, statements(requests).await, began.elapsed())
    });
    runs.called.lock().clear();
    // A drill would hide an early release.
    let go_live = seed % 4 == 1 || bug == Some(Bug::EarlyRelease);
    with_cluster(plan, (random.number(), age + PERIOD), &program, async |cluster| {
        let requests = &mut Requests { cluster, random: Random(random.number()) };
        amid_faults(cluster, &mut random, restore(requests, (&repository, survivor), &network, go_live)).await;
        if go_live {
            send_letters(requests).await;
        } else {
            drill(requests, &mut random, &before, &runs).await;
        }
        check(requests, &before, &runs).await;
        tenants::add_once(requests).await;
        amid_faults(cluster, &mut random, tenants::check(requests, &network)).await;
    });
}

/// Runs `work` while faults strike, shards split and merge, and replicas leave a node and come back.
async fn amid_faults<T>(cluster: &Cluster<'_>, random: &mut Random, work: impl Future<Output = T>) -> T {
    cluster.wants_more_faults.set(true);
    let work = work.inspect(|_| cluster.wants_more_faults.set(false));
    tokio::join!(work, inject_faults(cluster, Random(random.number()))).0
}

fn id(kind: &str, number: usize) -> AgentId {
    AgentId::of("default", "purse", &format!("{kind}{number}")).unwrap()
}

fn purse(agents: &Agents, id: &AgentId) -> agent::PurseHandle<dist_agent::AgentHandle<Purse>> {
    agents.get::<Purse>(id.quota(), id.key()).unwrap()
}

async fn open_purses(requests: &mut Requests<'_>) {
    requests.operate("a history", async |agents| agents.keep_history("*", HOUR, TIMEOUT).await).await;
    for number in 0..PURSES {
        let (own, payee) = (id("p", number), id("p", (number + 5) % PURSES));
        let open = |agents| purse(&agents, &own).open(BALLAST_BYTES, payee.key().to_owned()).into_future();
        requests.retried("a new purse", open).await;
    }
}

/// Returns the last point.
async fn take_points(requests: &mut Requests<'_>, repository: &Repository, network: &Rc<Network>) -> Name {
    let (cluster, note) = (requests.cluster, id("note", 0));
    let write = async |requests: &mut Requests<'_>| {
        requests.operate("a note", |agents| purse(&agents, &note).add(1).into_future()).await;
    };
    write(requests).await;
    let first = Backup::take(requests, &Repository::default(), std::slice::from_ref(&note)).await;
    let first_time = requests.history(&note).await[0].time;
    let mut point = repository.add(cluster, &mut requests.random, network.clone()).await;
    for change in [Change::Write, Change::Rewind, Change::Write, Change::Restore, Change::Recreation] {
        cluster.note(format!("the note changes by a {change:?}"));
        if network.bug == Some(Bug::Missed(change)) {
            network.hidden.replace(Some((note.to_string(), network.versions.borrow()[note.as_stored()])));
        }
        match change {
            Change::Write => write(requests).await,
            Change::Rewind => {
                let newest = requests.history(&note).await.last().unwrap().id;
                requests.rewind(&note, first_time, newest).await;
            }
            Change::Restore => first.restore(requests).await,
            Change::Recreation => {
                let erase = async |agents: Agents, id: AgentId| agents.erase(&id, true, TIMEOUT).await;
                requests.operate("an erasure", |agents| erase(agents, note.clone())).await;
                requests.operate("a note", |agents| purse(&agents, &note).add(-7).into_future()).await;
            }
        }
        let calls = 1 + requests.random.below(MAX_CALLS);
        let _ = repository.try_add(cluster, &mut requests.random, network.clone(), calls).await;
        point = repository.add(cluster, &mut requests.random, network.clone()).await;
    }
    point
}

async fn save_file(requests: &mut Requests<'_>, repository: &Repository) -> Survivor {
    let save = |link: &Link| {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        saving::write_file(link, (Path::new("file"), &mut file), &[], &mut |_, _| ()).map(|_| file.into_temp_path())
    };
    let cluster = requests.cluster;
    let attempt = async || {
        let saved =
            Job::new((cluster, &mut requests.random), &repository.store, Rc::new(()), save).run_for(usize::MAX).await;
        saved.unwrap().map_err(|error| explained(cluster, &error))
    };
    Survivor::File(Arc::new(PATIENT.until("a file is saved", attempt).await))
}

async fn restore(
    requests: &mut Requests<'_>,
    (repository, survivor): (&Repository, Survivor),
    network: &Rc<Network>,
    go_live: bool,
) {
    let cluster = requests.cluster;
    for attempt in 0.. {
        let survivor = survivor.clone();
        let restore = move |link: &Link| {
            let file = match survivor {
                Survivor::Point(name) => fetch(link, name)?,
                Survivor::File(path) => BackupFile::open(&path, SILENT)?,
            };
            restore::run(link, &file, Options { go_live, timeout: 3 * TIMEOUT, ..Options::default() })
        };
        let mut job = Job::new((cluster, &mut requests.random), &repository.store, network.clone(), restore);
        // The steps before the first request change nothing.
        job.run_until(|call| call.request().is_some()).await;
        let calls = if attempt < KILLED_RESTORES { 1 + requests.random.below(MAX_CALLS / 2) } else { usize::MAX };
        let result = job.run_for(calls).await;
        let step = job.next.as_ref().and_then(|call| call.request()).map(std::mem::discriminant);
        job.settle().await;
        match result {
            None => cluster.note(format!("the restore is killed after {calls} calls, before {step:?}")),
            Some(Err(error)) if error.to_string().contains("already has data") => {
                // The checks that follow fail if data is missing.
                let read = async |agents: Agents| Restorer::new(&agents).restores(TIMEOUT).await;
                assert!(!requests.operate("a read of the restores", read).await.blocks_clients(), "{error}");
                return cluster.reach("the refused repetition of a finished restore");
            }
            Some(Err(error)) => drop(explained(cluster, &error)),
            Some(Ok(report)) => {
                assert_eq!(report.failed.count, 0, "{report:?}");
                if matches!(report.ending, Ending::Unblocked) {
                    return cluster.note(format!("the restore has ended: {:?}", report.effects));
                }
            }
        }
        cluster.reach("a repeated restore");
        sleep(requests.random.ms(0..2_000)).await;
    }
}

async fn statements(requests: &mut Requests<'_>) -> Vec<Statement> {
    let mut all = Vec::new();
    for own in (0..PURSES).map(|number| id("p", number)) {
        all.push(requests.retried("a statement", |agents| purse(&agents, &own).statement().into_future()).await);
    }
    all
}

/// Checks that the restored cluster does nothing, although timers are due and effects wait. Then lets it go live.
async fn drill(requests: &mut Requests<'_>, random: &mut Random, before: &[Statement], runs: &Runs) {
    let cluster = requests.cluster;
    let cents = |purses: &[Statement]| Vec::from_iter(purses.iter().map(|purse| purse.cents));
    let restored = statements(requests).await;
    amid_faults(cluster, random, send_letters(requests)).await;
    let all = 0..cluster.world.count();
    for nodes in all.clone().map(|node| node..node + 1).chain([all]) {
        let restart = async |(node, seed)| cluster.faults.restart(node, &mut Random(seed), cluster).await;
        join_all(nodes.map(|node| (node, random.number())).map(restart)).await;
        cluster.all_serving().await;
        sleep(PERIOD / 2).await;
    }
    let held = statements(requests).await;
    let is_saved = |(held, before): (&Statement, &Statement)| before.runs.starts_with(&held.runs);
    assert!(held.iter().zip(before).all(is_saved), "a timer has fired during the drill");
    assert_eq!(cents(&held), cents(&restored), "a payment has arrived during the drill");
    assert!(runs.called.lock().is_empty(), "a sink was called during the drill");
    cluster.reach("a drill with restarts");
    let go_live = async |agents: Agents| {
        let node = Node::new(agents.kv().unwrap().clone(), agents.clone(), TIMEOUT);
        restores::go_live(&node).await.map_err(|error| AgentError::unknown(error.message))
    };
    assert!(!amid_faults(cluster, random, requests.operate("the end of the drill", go_live)).await.drill);
}

async fn send_letters(requests: &mut Requests<'_>) {
    let send = async |agents: Agents| {
        let mut asked = HandleRestored { change: Some(LetterChange::Send), ..HandleRestored::default() };
        loop {
            let node = Node::new(agents.kv().unwrap().clone(), agents.clone(), TIMEOUT);
            let page = letters::handle(&node, asked.clone()).await;
            asked.cursor = page.map_err(|error| AgentError::unknown(error.message))?.next;
            if asked.cursor.is_none() {
                return Ok(());
            }
        }
    };
    requests.operate("the restored letters", send).await;
}

async fn check(requests: &mut Requests<'_>, before: &[Statement], runs: &Runs) {
    sleep(PERIOD).await;
    for own in (0..PURSES).map(|number| id("p", number)) {
        requests.retried("a closed purse", |agents| purse(&agents, &own).close().into_future()).await;
    }
    for own in (0..PURSES).map(|number| id("p", number)) {
        PATIENT.until("all effects are done", async || requests.outbox(&own).await == (0, 0)).await;
    }
    let (after, delivered) = (statements(requests).await, Vec::from_iter(runs.payloads.lock().values().cloned()));
    assert!(after.iter().all(|purse| purse.is_open), "a timer has created a purse before its restore");
    assert_eq!(after.iter().map(|purse| purse.cents).sum::<i64>(), 0, "a payment is lost or doubled");
    for (before, after) in before.iter().zip(&after) {
        let repeated = before.runs.iter().zip(&after.runs).find(|(first, again)| first != again);
        let (first, again) = repeated.expect("the restore repeats a run");
        assert_eq!(first.0, again.0, "a repeated run has another key");
        assert!(
            after.runs.iter().all(|(key, _)| delivered.iter().any(|it| it == key.as_bytes())),
            "a delivery is lost"
        );
    }
    let (called, payloads) = (runs.called.lock(), runs.payloads.lock());
    let reported = Vec::from_iter(called.iter().filter_map(|id| payloads.get(id)));
    assert_eq!(BTreeSet::from_iter(&reported).len(), reported.len(), "a run is reported under two ids");
    requests.cluster.reach("a restored cluster");
}
