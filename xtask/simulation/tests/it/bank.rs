//! Transactions over several agents. Each *booking* appends its id to some accounts, and moves money between them. It is
//! a command with atomic calls, an atomic batch, a timer or an effect. All bookings and reads must be strictly
//! serializable, and the sum of the accounts must be 0 in each atomic read and each backup.

mod aimed;
mod bystanders;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::message::{AGENTS_KEYSPACE, AgentCell};
use dist_agent::{AgentError, AgentHandle, AgentId, Agents};
use dist_agent_api::Code;
use dist_agent_backup::format::Block;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use raft_kv::TestSwitch;
use testkit::Random;
use testkit::faults::Nodes as _;
use testkit::fleet::DELAY;
use testkit::serializable::{Learned, Operation, check};
use tokio::time::{Instant, sleep};

use self::agent::{Account, AccountHandle, Booking, Statement};
use crate::cluster::{Cluster, PATIENT, explained};
use crate::exact::{Backup, HOUR, Requests, TIMEOUT};
use crate::plan::{Feature, Plan};
use crate::points::Repository;
use crate::run::{inject_faults, with_cluster};
use crate::{moves, replicas};

pub const FIRST_SEED: usize = 9_000_000;

/// The planted bugs, each with the offset of a seed that finds it, and a part of the finding.
pub const BUGS: [(TestSwitch, usize, &str); 8] = [
    // This bug tears transactions, or leaves locks that no shard serves. Only the run without it must pass.
    (TestSwitch::CheckFirstKey, 5, ""),
    (TestSwitch::UnlockAtPresentTime, 39, "after its trial"),
    (TestSwitch::FinishPastLocks, 1, "while it was locked"),
    (TestSwitch::KeepLateSteps, 1, "half a transaction"),
    (TestSwitch::PublishTrials, 1, "a listener has heard"),
    (TestSwitch::UnlockAfterTimeout, 7, "half a transaction"),
    (TestSwitch::UnlockRootFirst, 2, "has preceded a change"),
    (TestSwitch::IgnoreLostLocks, 1, "has two outcomes"),
];

const TENANT: &str = "bank";
const ACCOUNTS: usize = 6;
const CALLERS: usize = 4;
/// The agent that gets a plain effect for each booking.
const JOURNAL: &str = "journal";
/// The agent that takes part in some bookings, and is often erased or rewound.
const SCRATCH: &str = "scratch";
/// The number of bookings and reads that callers send without a pause, while keys move.
const HURRIED: usize = 120;
/// Precedes the cents in a state, so that they can be found in a backup.
const LABEL: &str = "<cents ";

#[dist_agent::agent("account", tells = Told)]
mod agent {
    use std::time::Duration;

    use dist_agent::{Context, List};

    use super::{JOURNAL, LABEL, SCRATCH};

    #[derive(Default)]
    pub struct Account {
        cents: i64,
        label: String,
        ids: List<u64>,
        /// The number of atomic calls whose `then` has not arrived.
        awaited: i64,
    }

    pub struct Booking {
        pub id: u64,
        /// The further accounts. Each calls the next one, or this account calls them all.
        pub others: Vec<String>,
        pub is_nested: bool,
        /// Whether the last account refuses, if its number of bookings is even.
        pub may_refuse: bool,
        pub has_receipt: bool,
        pub has_scratch: bool,
        /// The handler of the account with this number of further accounts counts as slow.
        pub slow_at: Option<u32>,
        /// Whether the account `a0` tells so much that it pushes its own first message out of its feed.
        pub is_loud: bool,
    }

    pub struct Told {
        pub id: u64,
        pub position: u64,
        pub padding: String,
    }

    pub struct Statement {
        pub cents: i64,
        pub count: u64,
        pub awaited: i64,
    }

    impl Account {
        pub fn begin(&mut self, cx: &mut Context<Self>, booking: Booking) -> Result<u64, String> {
            cx.to::<Self>(JOURNAL).note(booking.id);
            if booking.has_receipt {
                cx.to::<Self>(&format!("receipt{}", booking.id)).note(booking.id).atomic();
            }
            if booking.has_scratch {
                cx.to::<Self>(SCRATCH).note(booking.id).atomic();
            }
            self.book(cx, booking, 0)
        }

        /// The amounts depend on the state, so a step that runs with outdated arguments changes the sum.
        pub fn book(&mut self, cx: &mut Context<Self>, booking: Booking, cents: i64) -> Result<u64, String> {
            if booking.slow_at == Some(booking.others.len() as u32) {
                rafted_value::seem_slow();
            }
            if booking.may_refuse && booking.others.is_empty() && self.ids.len().is_multiple_of(2) {
                return Err("even".into());
            }
            let position = self.ids.push(booking.id);
            self.cents += cents;
            for (at, other) in booking.others.iter().enumerate().filter(|(at, _)| *at == 0 || !booking.is_nested) {
                let others = if booking.is_nested { booking.others[at + 1..].to_vec() } else { Vec::new() };
                let call =
                    cx.to::<Self>(other).book(Booking { others, ..booking.clone() }, position as i64 + 1).atomic();
                if position.is_multiple_of(3) {
                    call.then(|me| me.booked());
                    self.awaited += 1;
                }
                self.cents -= position as i64 + 1;
            }
            self.label = format!("{LABEL}{}>", self.cents);
            let (count, bytes) = if booking.is_loud && cx.id().key() == "a0" { (4, 32 << 10) } else { (1, 0) };
            (0..count).for_each(|_| cx.tell(Told { id: booking.id, position, padding: " ".repeat(bytes) }));
            Ok(position)
        }

        #[internal]
        pub fn booked(&mut self) {
            self.awaited -= 1;
        }

        pub fn plan(&mut self, cx: &mut Context<Self>, booking: Booking, by_timer: bool) {
            if by_timer {
                cx.timer(booking.id.to_string()).after(Duration::from_millis(booking.id % 300)).planned(booking);
            } else {
                cx.to::<Self>(cx.id().key()).planned(booking);
            }
        }

        #[internal]
        pub fn planned(&mut self, cx: &mut Context<Self>, booking: Booking) -> Result<u64, String> {
            self.begin(cx, booking)
        }

        pub fn note(&mut self, id: u64) {
            self.ids.push(id);
        }

        pub fn open(&mut self) {
            self.label = format!("{LABEL}{}>", self.cents);
        }

        pub fn statement(&self) -> Statement {
            Statement { cents: self.cents, count: self.ids.len(), awaited: self.awaited }
        }

        pub fn ids(&self) -> Vec<u64> {
            self.ids.iter().collect()
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Calls,
    Batch,
    Timer,
    Effect,
}

struct Bank<'a> {
    cluster: &'a Cluster<'a>,
    operations: RefCell<Vec<Operation>>,
    bookings: RefCell<Vec<(Booking, Kind)>>,
    last_id: Cell<u64>,
    hurried: Cell<usize>,
    /// The id and the position in each message of the first account.
    heard: RefCell<Vec<(u64, u64)>>,
}

#[test]
#[ignore = "long"]
fn heavy_each_planted_bug_is_found() {
    for (bug, seed, sign) in BUGS {
        let finding = crate::Plant::InTransactions(bug).find(FIRST_SEED + seed, |_| true);
        assert!(finding.contains(sign), "{bug:?}: {finding}");
    }
}

pub fn run(mut random: Random) {
    let (mut features, is_limited) = (vec![Feature::Moves], random.0 % 4 < 2);
    features.extend(random.0.is_multiple_of(2).then_some(Feature::Upgrade));
    let plan = Plan::new(&mut random);
    features.extend(plan.has(Feature::Aborts).then_some(Feature::Aborts));
    let plan = &Plan { features, bad_disk: None, max_pause_ms: plan.max_pause_ms.clamp(100, 600), ..plan };
    println!("{plan:?}");
    let program = |_, config| {
        let mut registry = Registry::new();
        registry.register::<Account>().unwrap();
        (registry, config)
    };
    with_cluster(plan, (random.number(), Duration::ZERO), &program, async |cluster| {
        let (operations, bookings, last_id, hurried, heard) = Default::default();
        let bank = Bank { cluster, operations, bookings, last_id, hurried, heard };
        bank.test(random, is_limited).boxed_local().await;
    });
}

fn key(account: usize) -> String {
    format!("a{account}")
}

fn some_keys(random: &mut Random, count: usize) -> Vec<usize> {
    let mut keys = Vec::from_iter(0..ACCOUNTS);
    (0..ACCOUNTS).for_each(|at| keys.swap(at, random.below(ACCOUNTS)));
    keys[..count].to_vec()
}

fn id_of(key: &str) -> AgentId {
    AgentId::of(TENANT, "account", key).unwrap()
}

fn account(agents: &Agents, key: &str) -> AccountHandle<AgentHandle<Account>> {
    agents.get::<Account>(TENANT, key).unwrap()
}

async fn read_together(agents: Agents, keys: Vec<usize>) -> Result<Vec<Statement>, AgentError> {
    agents.atomically(Vec::from_iter(keys.iter().map(|at| account(&agents, &key(*at)).statement()))).await
}

/// Sends a booking. Returns the positions that its reply shows, or `None` for a refusal.
fn send(
    agents: Agents,
    (root, booking, kind): (String, Booking, Kind),
    timeout: Duration,
) -> BoxFuture<'static, Result<Option<Vec<u64>>, AgentError>> {
    let (name, first) = (format!("booking-{}", booking.id), account(&agents, &root));
    let sent = async move {
        match kind {
            Kind::Calls => Ok(first.begin(booking).run_once(name).timeout(timeout).await?.ok().map(|at| vec![at])),
            Kind::Batch => {
                let alone = Booking { others: Vec::new(), ..booking.clone() };
                let mut calls = vec![first.book(alone.clone(), -(booking.others.len() as i64))];
                calls.extend(booking.others.iter().map(|other| account(&agents, other).book(alone.clone(), 1)));
                match agents.atomically(calls).run_once(name).timeout(timeout).await {
                    Err(AgentError::CallRefused(_)) => Ok(None),
                    replies => Ok(Some(replies?.into_iter().map(Result::unwrap).collect())),
                }
            }
            _ => first.plan(booking, kind == Kind::Timer).run_once(name).timeout(timeout).await.map(|()| Some(vec![])),
        }
    };
    sent.boxed()
}

impl Bank<'_> {
    async fn test(&self, mut random: Random, is_limited: bool) {
        let cluster = self.cluster;
        let requests = &mut Requests { cluster, random: Random(random.number()) };
        let limit = is_limited.then_some(100_000);
        requests.operate("a tenant", |agents| async move { agents.quotas().put(TENANT, limit, TIMEOUT).await }).await;
        requests.operate("a history", async |agents| agents.keep_history("*", HOUR, TIMEOUT).await).await;
        for key in (0..ACCOUNTS).map(key).chain([JOURNAL.to_owned()]) {
            requests.retried("a new account", |agents| account(&agents, &key).open().into_future()).await;
        }
        let mut seed = || Random(random.number());
        let mut workloads = vec![inject_faults(cluster, seed()).boxed_local(), self.release(seed()).boxed_local()];
        workloads.extend((0..CALLERS).map(|_| self.call(seed()).boxed_local()));
        workloads.extend([self.forget(seed()).boxed_local(), self.watch_locks().boxed_local()]);
        workloads.extend([self.listen(seed()).boxed_local(), self.undo_scratch(seed()).boxed_local()]);
        workloads.extend(cluster.plan.has(Feature::Aborts).then(|| moves::abort_some(cluster, seed()).boxed_local()));
        let driver = self.driver().await;
        workloads.push(self.aim_during_faults(driver.clone(), seed()).boxed_local());
        let (_, backup) = tokio::join!(join_all(workloads), self.back_up(seed()));
        self.aim_in_calm(&driver, requests).boxed_local().await;
        self.audit(requests).await;
        replicas::compare(cluster).await;
        backup.restore(requests).await;
        let all = requests.retried("a read", |agents| read_together(agents, (0..ACCOUNTS).collect())).await;
        assert_eq!(all.iter().map(|one| one.cents).sum::<i64>(), 0, "a restore has half a transaction: {all:?}");
        cluster.reach("a restored bank");
    }

    /// Releases the upgrade from the previous forms, once the callers have been sending transactions for a while.
    async fn release(&self, mut random: Random) {
        if self.cluster.plan.has(Feature::Upgrade) {
            sleep(random.ms(500..3_000)).await;
            let release = async |agents: Agents| {
                let released = agents.fleet().unwrap().release_upgrade(TIMEOUT).await;
                released.map_err(|error| AgentError::not_happened(error.to_string()))
            };
            Requests { cluster: self.cluster, random }.on_node("the upgrade is released", release).await;
        }
    }

    async fn call(&self, mut random: Random) {
        while self.takes_turn(&mut random).await {
            let writes = random.percent(70);
            let count = if writes { 1 + random.below(4) } else { [1, 1, 2, ACCOUNTS][random.below(4)] };
            let keys = some_keys(&mut random, count);
            let run = async |id, keys: &[usize]| match writes {
                true => self.book(&mut random, id, keys).await,
                false => self.read(&mut random, keys).await,
            };
            self.record(keys, writes, run).await;
        }
    }

    /// Pauses a caller. Races need crowds, so callers often begin together, and hurry while keys move.
    async fn takes_turn(&self, random: &mut Random) -> bool {
        let (cluster, end) = (self.cluster, Instant::now() + random.ms(0..self.cluster.plan.max_pause_ms));
        let is_hurried = || self.hurried.get() < HURRIED && moves::running(cluster).is_some();
        let (last_id, follows) = (self.last_id.get(), random.percent(40));
        while Instant::now() < end && !(follows && self.last_id.get() != last_id) {
            if is_hurried() {
                self.hurried.update(|count| count + 1);
                break;
            }
            sleep(DELAY).await;
        }
        cluster.continues(random, 1).await
    }

    async fn record(&self, keys: Vec<usize>, writes: bool, run: impl AsyncFnOnce(u64, &[usize]) -> Learned) {
        let (id, began) = (self.last_id.get() + 1, Instant::now());
        self.last_id.set(id);
        let learned = run(id, &keys).await;
        self.cluster.note(format!("{id} of {keys:?}, which writes: {writes}, ends: {learned:?}"));
        self.operations.borrow_mut().push(Operation { id, keys, writes, began, ended: Instant::now(), learned });
    }

    fn new_booking(&self, random: &mut Random, (id, keys): (u64, &[usize]), kind: Kind, refusing: usize) -> Booking {
        let booking = Booking {
            id,
            others: keys[1..].iter().copied().map(key).collect(),
            is_nested: random.percent(40),
            may_refuse: matches!(kind, Kind::Calls | Kind::Batch) && random.percent(refusing),
            has_receipt: kind == Kind::Calls && random.percent(40),
            has_scratch: random.percent(15),
            slow_at: random.percent(25).then(|| random.below(2) as u32),
            is_loud: false,
        };
        self.bookings.borrow_mut().push((booking.clone(), kind));
        booking
    }

    async fn book(&self, random: &mut Random, id: u64, keys: &[usize]) -> Learned {
        let kind = [Kind::Calls, Kind::Calls, Kind::Calls, Kind::Batch, Kind::Timer, Kind::Effect][random.below(6)];
        let booking = self.new_booking(random, (id, keys), kind, 20);
        self.insist(random, (key(keys[0]), booking, kind)).await
    }

    /// Retries a booking until its outcome is known. Some attempts time out early, and some callers go away.
    async fn insist(&self, random: &mut Random, (root, booking, kind): (String, Booking, Kind)) -> Learned {
        let attempt = async || {
            let mut limit = || if random.percent(10) { random.ms(1..60) } else { TIMEOUT };
            let (timeout, abandon_after, sent) = (limit(), limit(), (root.clone(), booking.clone(), kind));
            let request = move |agents| async move {
                let abandoned = Err(AgentError::unknown("the caller has gone away".into()));
                tokio::time::timeout(abandon_after, send(agents, sent, timeout)).await.unwrap_or(abandoned)
            };
            self.outcome(self.cluster.anywhere(random, request).await)
        };
        match PATIENT.until(&format!("{booking:?} as {kind:?}"), attempt).await {
            Some(_) if matches!(kind, Kind::Timer | Kind::Effect) => Learned::Unknown,
            replied => replied.map_or(Learned::NotDone, Learned::Done),
        }
    }

    fn outcome(&self, sent: Result<Option<Vec<u64>>, AgentError>) -> Result<Option<Vec<u64>>, String> {
        match sent {
            Err(AgentError::AlreadyDone { .. }) => Ok(Some(Vec::new())),
            Err(AgentError::AlreadyRefused { .. }) => Ok(None),
            sent => sent.map_err(|error| self.explained(error)),
        }
    }

    async fn read(&self, random: &mut Random, keys: &[usize]) -> Learned {
        let read = |agents: Agents, keys: Vec<usize>| async move {
            if let [one] = keys[..] {
                Ok(vec![account(&agents, &key(one)).statement().await?])
            } else {
                read_together(agents, keys).await
            }
        };
        let read = self.cluster.anywhere(random, |agents| read(agents, keys.to_vec())).await;
        let Ok(all) = read.map_err(|error| self.explained(error)) else { return Learned::NotDone };
        let sum = all.iter().map(|one| one.cents).sum::<i64>();
        assert!(sum == 0 || keys.len() < ACCOUNTS, "a read has seen half a transaction: {all:?}");
        Learned::Done(all.iter().map(|one| one.count).collect())
    }

    fn explained(&self, error: AgentError) -> String {
        if error.code() == Code::UpgradePending && self.cluster.plan.has(Feature::Upgrade) {
            self.cluster.reach("a transaction in a held upgrade");
            return error.to_string();
        }
        explained(error)
    }

    /// Takes points until the faults end, and checks the sum in each. Returns the last one.
    async fn back_up(&self, random: Random) -> Backup {
        let (repository, requests) = (Repository::default(), &mut Requests { cluster: self.cluster, random });
        while self.cluster.continues(&mut requests.random, 4_000).await {
            let point = repository.add(self.cluster, &mut requests.random, Rc::new(())).await;
            let cents_in = |(_, cell): (String, Vec<u8>)| {
                String::from_utf8_lossy(&cell).split_once(LABEL)?.1.split_once('>')?.0.parse::<i64>().ok()
            };
            let cells = |block| if let Block::Agents { agents, .. } = block { agents } else { Vec::new() };
            let cents = Vec::from_iter(repository.blocks(point).into_iter().flat_map(cells).filter_map(cents_in));
            assert_eq!(
                (cents.len(), cents.iter().sum()),
                (ACCOUNTS + 1, 0_i64),
                "a point has half a transaction: {cents:?}"
            );
        }
        Backup::take(requests, &repository, &Vec::from_iter((0..ACCOUNTS).map(|at| id_of(&key(at))))).await
    }

    /// Returns, for each shard that a node leads, its locks and verdicts, and the age of its oldest lock in ms.
    fn locks(&self) -> Vec<((usize, usize), u64)> {
        let shards = self.cluster.serving().into_iter();
        let shards = shards.flat_map(|(_, agents)| agents.kv().unwrap().led_shards::<AgentCell>(AGENTS_KEYSPACE));
        let read = shards.filter_map(|shard| {
            shard.read(|shard, context| {
                let age = shard.oldest_lock().map(|since| context.log_time().as_millis() - since.as_millis());
                (shard.locks_and_verdicts(), age.unwrap_or(0))
            })
        });
        read.collect()
    }

    async fn watch_locks(&self) {
        while !self.cluster.has_ended.get() {
            let locks = self.locks();
            if locks.iter().any(|((count, _), _)| *count > 0) && moves::running(self.cluster).is_some() {
                self.cluster.reach("a lock during a move");
            }
            if locks.iter().any(|(_, age)| *age > 1_000) {
                self.cluster.reach("an overdue lock");
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits for the timers, effects and locks, and then checks all accounts.
    async fn audit(&self, requests: &mut Requests<'_>) {
        let (operations, bookings) = (self.operations.take(), self.bookings.take());
        let has_happened = |id| operations.iter().any(|it| it.id == id && it.learned != Learned::NotDone);
        let ids_of = async |requests: &mut Requests<'_>, key: &str| {
            requests.retried("a read", |agents| account(&agents, key).ids().into_future()).await
        };
        let noted = bookings.iter().filter(|(booking, kind)| *kind != Kind::Batch && has_happened(booking.id));
        let mut expected = Vec::from_iter(noted.map(|(booking, _)| booking.id));
        expected.sort_unstable();
        let has_settled = async || {
            let mut noted = ids_of(requests, JOURNAL).await;
            noted.sort_unstable();
            let all = requests.retried("a read", |agents| read_together(agents, (0..ACCOUNTS).collect())).await;
            let wrong = noted.iter().zip(&expected).find(|(found, expected)| found != expected);
            let has_settled = noted == expected && all.iter().all(|one| one.awaited == 0);
            has_settled.then_some(all.clone()).ok_or_else(|| format!("{wrong:?} of {} in {all:?}", expected.len()))
        };
        let all = PATIENT.until("each booking has one effect", has_settled).await;
        assert_eq!(all.iter().map(|one| one.cents).sum::<i64>(), 0, "the accounts have half a transaction: {all:?}");
        let mut changes = Vec::new();
        for at in 0..ACCOUNTS {
            changes.push(ids_of(requests, &key(at)).await);
        }
        check(&operations, &changes);
        for (id, position) in self.heard.take() {
            assert_eq!(changes[0].get(position as usize), Some(&id), "a listener has heard of a booking that failed");
        }
        for (Booking { id, .. }, _) in bookings.iter().filter(|(booking, _)| booking.has_receipt) {
            let read = |agents| account(&agents, &format!("receipt{id}")).statement().optional();
            let count = requests.retried("a receipt", read).await.map(|receipt| receipt.count);
            assert_eq!(count, has_happened(*id).then_some(1), "the receipt {id}");
        }
        PATIENT
            .until("no lock or verdict is left", async || self.locks().iter().all(|(both, _)| *both == (0, 0)))
            .await;
    }
}
