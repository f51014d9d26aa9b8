//! A program without agents gets releases that raise a fee, while faults hit its nodes. It keeps its ledger in a
//! group, in a keyspace, and in a group with a `HashMap`. No booked fee may change, and no guard may raise an alarm.
//! Results also pass through a hold with a rollback, parking, and an export with its import.
//! Some seeds then plant a difference between the replicas, which must be reported and repaired.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_fleet::{FleetBuilder, FleetConfig, GroupError};
use raft_kv::{Client, KeyedTypes, KeyedValue, Kv, Outcome, Policy, Shard, written_version};
use rafted_value::{Context, Problem, StoreConfig, Value, messages};
use testkit::Random;
use testkit::faults::{Fault, Faults, Nodes};
use testkit::fleet::World;
use testkit::machines::Machines;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{PATIENT, SEGMENT_BYTES};

/// The first seed of this simulation.
pub const FIRST_SEED: usize = 3_000_000;
/// Replicas are compared at least once within this time after a command.
const COMPARED_WITHIN: Duration = Duration::from_secs(65);
const KEYS: [&str; 3] = ["a", "b", "c"];

/// The fee of each sale, by its number. A sale that has run twice has both fees.
type Fees = BTreeMap<u64, u64>;
type Release = fn(FleetBuilder) -> (FleetBuilder, KeyedTypes);
/// A node's handle, once the node serves.
type Serving = Arc<Mutex<Option<Kv>>>;

/// `$fee` gets the version of the command. `$raised` is a field that counts the commands of version 2.
macro_rules! release {
    ($name:ident, $on_leader:literal, $parks:literal, $fee:expr $(, $raised:ident)?) => {
        mod $name {
            use super::*;

            messages! { #[derive(Default)] pub struct Ledger { pub fees: Fees, $(#[since(2)] $raised: u64)? } }

            impl Ledger {
                fn book(&mut self, sale: u64, version: Option<u32>) -> u64 {
                    let fee: fn(Option<u32>) -> u64 = $fee;
                    *self.fees.entry(sale).or_default() += fee(version);
                    $(self.$raised += u64::from(version != Some(1));)?
                    fee(version)
                }
            }

            impl Value for Ledger {
                rafted_value::versions!();
                const RUNS_ON_LEADER: bool = $on_leader;
                type Command = u64;
                type Reply = u64;
                type Query = ();
                type Answer = Fees;

                fn command_in(&mut self, context: &Context<'_>, sale: u64) -> u64 {
                    self.book(sale, context.written_version())
                }

                fn query(&self, (): ()) -> Fees {
                    self.fees.clone()
                }
            }

            impl KeyedValue for Ledger {
                raft_kv::versions!();
                const NAME: &'static str = "ledger";
                const PARKS: bool = $parks;
                const RUNS_ON_LEADER: bool = $on_leader;
                type Command = u64;
                type Reply = u64;
                type Query = ();
                type Answer = Fees;

                fn command_in(context: &Context<'_>, current: Option<&Self>, _: &str, sale: u64) -> Outcome<Self, u64> {
                    let mut next = current.cloned().unwrap_or_default();
                    let fee = next.book(sale, Some(written_version(context)));
                    Outcome::set(next, fee)
                }

                fn query(&self, _: &str, (): ()) -> Fees {
                    self.fees.clone()
                }
            }

            pub fn register(node: FleetBuilder) -> (FleetBuilder, KeyedTypes) {
                (node.group_type::<Ledger>("ledger"), KeyedTypes::new().with::<Ledger>())
            }
        }
    };
}

release!(first, false, false, |_| 2);
release!(parking, false, true, |_| 2);
release!(switched, true, true, |_| 2);
release!(free, true, true, |_| 3);
release!(guarded, false, false, |version| if version == Some(1) { 2 } else { 3 }, raised);
release!(careless, false, false, |_| 100, raised);

messages! { #[derive(Default)] struct Unordered { sales: HashMap<u64, ()> } }

impl Value for Unordered {
    const RUNS_ON_LEADER: bool = false;
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(&mut self, sale: u64) {
        self.sales.insert(sale, ());
    }

    fn query(&self, (): ()) {}
}

struct Cluster<'a> {
    world: &'a World,
    machines: &'a Machines,
    faults: Faults<'a>,
    releases: RefCell<[Release; 3]>,
    /// The entry of a node is `None` while it has no power, and is empty while it starts.
    nodes: RefCell<[Option<Serving>; 3]>,
    began: Instant,
    /// Whether the nodes have so little memory that they park all keys.
    parks: bool,
    /// The acknowledged fees of the group (`""`) and of each key.
    booked: RefCell<BTreeMap<&'static str, Fees>>,
    last_sale: Cell<u64>,
}

/// Runs a seed on the calling thread. A finding is a panic.
pub fn run(seed: u64, mut random: Random) {
    let machines = Machines::new(3);
    machines.run(async {
        let group = FleetConfig::default().group().clone().with_snapshot_after_entries([20, 10_000][random.below(2)]);
        let world = World::seeded(3, random.number()).numbered_from_one().on_disk();
        let world = world.with_config(|config| Ok(config.with_group(group.unwrap())));
        let cluster = Cluster {
            world: &world,
            machines: &machines,
            faults: Faults::new(&world, &machines),
            releases: RefCell::new([if seed.is_multiple_of(2) { parking::register } else { first::register }; 3]),
            parks: seed.is_multiple_of(2),
            nodes: RefCell::default(),
            began: Instant::now(),
            booked: RefCell::default(),
            last_sale: Cell::new(0),
        };
        Box::pin(cluster.test(seed, random)).await;
    });
}

impl Cluster<'_> {
    async fn test(&self, seed: u64, mut random: Random) {
        (0..3).for_each(|node| self.start(node));
        if self.parks {
            self.on(0, create::<parking::Ledger>).await;
        } else {
            self.on(0, create::<first::Ledger>).await;
        }
        let client = self.world.connect("seller").await;
        if seed.is_multiple_of(2) {
            self.hold(true).await;
            self.upgrade::<first::Ledger>(&client, switched::register, &mut random).await;
            if seed % 4 == 2 {
                self.sell_everywhere::<first::Ledger>(&client).await;
                self.upgrade::<first::Ledger>(&client, parking::register, &mut random).await;
                self.upgrade::<first::Ledger>(&client, switched::register, &mut random).await;
            }
            let has_switched = async || {
                self.sell_everywhere::<first::Ledger>(&client).await;
                sleep(Duration::from_secs(1)).await;
                self.problems().await.is_empty()
            };
            PATIENT.until("all groups run their commands on the leader", has_switched).await;
            self.hold(false).await;
            self.upgrade::<first::Ledger>(&client, free::register, &mut random).await;
            self.check::<free::Ledger>(&client).await;
            self.restore(&client).await;
        } else {
            self.upgrade::<guarded::Ledger>(&client, guarded::register, &mut random).await;
            self.check::<guarded::Ledger>(&client).await;
        }
        if seed % 4 == 1 {
            self.plant(&client, random.below(3)).await;
        }
    }

    async fn hold(&self, is_held: bool) {
        let hold = move |kv: Kv| async move { kv.fleet().hold_upgrade(is_held, "", PATIENT.timeout).await.is_ok() };
        PATIENT.until("the hold changes", async || self.on(0, hold).await).await;
    }

    /// Copies the group and the parked keys through exports. The copies must have all fees, and take further sales.
    async fn restore(&self, client: &raft_fleet::Client) {
        let is_parked = async |kv: Kv| {
            let parks = |shard: &Shard<free::Ledger>| (shard.iter().count() as u64) < shard.stats().keys;
            kv.fleet().local_replicas().iter().any(|replica| replica.read(parks) == Some(true))
        };
        PATIENT.until("a key is parked", async || self.on(0, is_parked).await).await;
        self.on(0, async |kv| {
            let (mut group, mut keys) = (Vec::new(), Vec::new());
            kv.fleet().group::<free::Ledger>("g").export(&mut group).await.unwrap();
            kv.export_keyspace("ledgers", &mut keys).await.unwrap();
            kv.fleet().import_group::<free::Ledger>("copy", 3, &group[..]).await.unwrap();
            kv.import_keyspace::<free::Ledger>("copies", &keys[..]).await.unwrap();
        })
        .await;
        let group = client.group::<free::Ledger>("copy");
        let keys = Client::new(client.clone()).keyspace::<free::Ledger>("copies");
        let booked = self.booked.borrow().clone();
        for (key, mut fees) in booked {
            fees.insert(u64::MAX, 3);
            let copied = if key.is_empty() {
                group.command(u64::MAX).timeout(PATIENT.timeout).await.unwrap();
                group.query(()).timeout(PATIENT.timeout).await.unwrap()
            } else {
                keys.command(key, u64::MAX).timeout(PATIENT.timeout).await.unwrap();
                keys.query(key, ()).timeout(PATIENT.timeout).await.unwrap()
            };
            assert_eq!(copied, fees, "the copy of {key:?}");
        }
    }

    /// Deploys a release node by node, amid sales, faults and a split or merge.
    async fn upgrade<L: Ledger>(&self, client: &raft_fleet::Client, release: Release, random: &mut Random) {
        let (has_ended, policy) = (Cell::new(false), shards(1 + random.below(2) as u32));
        let sellers = [(); 2].map(|()| Random(random.number())).map(async |mut random| {
            while !has_ended.get() {
                self.sell::<L>(client, ["", "", "a", "b", "c"][random.below(5)]).await;
                sleep(random.ms(0..600)).await;
            }
        });
        let deploy = async {
            let set = async |kv: Kv, policy| kv.set_policy("ledgers", policy).await.is_ok();
            PATIENT
                .until("the policy is set", async || {
                    let policy = policy.clone();
                    self.on(0, move |kv| set(kv, policy)).await
                })
                .await;
            for node in 0..3 {
                self.deploy(node, release, random.percent(50), random).await;
                if random.percent(60) {
                    self.faults.round(&Fault::ALL, random, self).await;
                }
                self.on(node, async |kv| kv.fleet().wait_safe().await).await;
            }
            has_ended.set(true);
        };
        tokio::join!(join_all(sellers), deploy);
    }

    async fn deploy(&self, node: usize, release: Release, is_orderly: bool, random: &mut Random) {
        self.note(format!("{} gets a release; orderly: {is_orderly}", self.world.name(node)));
        if is_orderly {
            self.on(node, async |kv| kv.shutdown().await).await;
        }
        self.releases.borrow_mut()[node] = release;
        self.faults.restart(node, random, self).await;
    }

    async fn sell<L: Ledger>(&self, client: &raft_fleet::Client, key: &'static str) -> u64 {
        let sale = self.last_sale.replace(self.last_sale.get() + 1);
        let (name, ledgers) = (format!("sale {sale}"), Client::new(client.clone()).keyspace::<L>("ledgers"));
        let attempt = async || {
            if !key.is_empty() {
                return ledgers.command(key, sale).run_once(&name).await.map_err(|error| error.to_string());
            }
            let _ = client.group::<Unordered>("u").command(sale).await;
            client.group::<L>("g").command(sale).run_once(&name).await.map_err(|error| error.to_string())
        };
        let fee = PATIENT.until("the sale is booked", attempt).await;
        self.booked.borrow_mut().entry(key).or_default().insert(sale, fee);
        fee
    }

    async fn sell_everywhere<L: Ledger>(&self, client: &raft_fleet::Client) -> Vec<u64> {
        join_all([""].into_iter().chain(KEYS).map(|key| self.sell::<L>(client, key))).await
    }

    /// Checks that the new fee applies, that no booked fee has changed, and that the guards report nothing.
    async fn check<L: Ledger>(&self, client: &raft_fleet::Client) {
        PATIENT.until("the new fee applies", async || self.sell_everywhere::<L>(client).await == [3; 4]).await;
        sleep(COMPARED_WITHIN).await;
        let problems = self.problems().await;
        assert!(problems.is_empty(), "a false alarm: {problems:?}");
        let booked = self.booked.borrow().clone();
        for node in 0..3 {
            let parks = self.parks;
            let read = async move |kv: Kv| {
                let replicas = kv.fleet().local_replicas();
                let fees = replicas.iter().find_map(|it| it.read(|ledger: &L| Value::query(ledger, ())));
                let groups = kv.fleet().health().await.not_compared.into_keys();
                (fees, Vec::from_iter(groups.filter(|group| !(parks && group.starts_with("kv.")))))
            };
            assert_eq!(self.on(node, read).await, (Some(booked[""].clone()), vec!["u".to_owned()]));
        }
        for key in KEYS {
            let ledgers = Client::new(client.clone()).keyspace::<L>("ledgers");
            assert_eq!(ledgers.query(key, ()).timeout(PATIENT.timeout).await.unwrap(), booked[key], "{key}");
        }
        self.note(format!("{} sales have kept their fees", self.last_sale.get()));
    }

    /// Runs careless code on one node for a while. The right fee is 3, whichever node has replied.
    async fn plant(&self, client: &raft_fleet::Client, node: usize) {
        let mut random = Random(node as u64);
        self.deploy(node, careless::register, true, &mut random).await;
        self.on(node, async |kv| kv.fleet().wait_safe().await).await;
        self.sell_everywhere::<guarded::Ledger>(client).await;
        // Let the node apply the sales.
        sleep(Duration::from_secs(1)).await;
        self.deploy(node, guarded::register, true, &mut random).await;
        self.booked.borrow_mut().values_mut().flat_map(Fees::values_mut).for_each(|fee| *fee = 3.min(*fee));
        sleep(COMPARED_WITHIN).await;
        let problems = self.problems().await;
        assert!(problems.len() > 1 && problems.iter().all(|it| it.code == "replicas_differ"), "{problems:?}");
        self.note("reached: a planted difference".into());
        for Problem { subject, .. } in problems {
            let source = self.world.name((node + 1) % 3);
            self.on(node, async move |kv| kv.fleet().replace_replica(&subject, &source).await).await.unwrap();
        }
        self.faults.restart(node, &mut random, self).await;
        self.check::<guarded::Ledger>(client).await;
    }

    /// Returns the problems of all nodes' replicas.
    async fn problems(&self) -> Vec<Problem> {
        let of_node = |node| self.on(node, async |kv| kv.fleet().monitor().replica_health().problems);
        join_all((0..3).map(of_node)).await.concat()
    }

    /// Waits until a node serves, and runs a call on its machine. No fault may hit the node meanwhile.
    async fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        call: impl FnOnce(Kv) -> F,
    ) -> T {
        let serving = || self.nodes.borrow()[node].as_ref().and_then(|serving| serving.lock().clone());
        let kv = PATIENT.until("the node serves", async || serving()).await;
        timeout(PATIENT.timeout, self.machines.handle(node).spawn(call(kv))).await.expect("a call is stuck").unwrap()
    }
}

/// The types of any release.
trait Ledger:
    Value<Command = u64, Reply = u64, Query = (), Answer = Fees>
    + KeyedValue<Command = u64, Reply = u64, Query = (), Answer = Fees>
{
}

impl Ledger for first::Ledger {}
impl Ledger for parking::Ledger {}
impl Ledger for free::Ledger {}
impl Ledger for guarded::Ledger {}

async fn create<L: Ledger>(kv: Kv) {
    kv.open_keyspace::<L>("ledgers", shards(1)).await.unwrap();
    let added = [kv.fleet().add_group::<L>("g", 3).await, kv.fleet().add_group::<Unordered>("u", 3).await];
    assert_eq!(added, [Ok::<_, GroupError>(()), Ok(())]);
}

fn shards(count: u32) -> Policy {
    Policy::new().with_shards(count..=count).unwrap()
}

impl Nodes for Cluster<'_> {
    fn note(&self, event: String) {
        println!("{:8.3} {:7} {event}", self.began.elapsed().as_secs_f64(), self.world.net().traffic().sent);
    }

    fn forget(&self, node: usize) {
        self.nodes.borrow_mut()[node] = None;
    }

    fn start(&self, node: usize) {
        if self.nodes.borrow()[node].is_some() {
            return;
        }
        let serving = Arc::downgrade(self.nodes.borrow_mut()[node].insert(Arc::default()));
        std::fs::create_dir_all(self.world.directory(node)).unwrap();
        let disk = self.faults.disk(node);
        let store = StoreConfig::default().with_faulty_disk(disk.clone(), SEGMENT_BYTES);
        let store = if self.parks { store.with_memory_bytes(1 << 20) } else { store };
        let builder = self.world.builder(node).store_config(store).group_type::<Unordered>("unordered");
        let (builder, types) = self.releases.borrow()[node](builder);
        self.machines.handle(node).spawn(async move {
            let kv = match Kv::open(builder, types).await {
                // The power has failed during the start, so the machine is about to be reset.
                Err(_) if disk.crashed() => return,
                kv => kv.expect("the node starts"),
            };
            serving.upgrade().inspect(|serving| *serving.lock() = Some(kv.clone()));
            // Keep a handle, so that the node ends together with its machine.
            std::future::pending::<()>().await;
        });
    }
}
