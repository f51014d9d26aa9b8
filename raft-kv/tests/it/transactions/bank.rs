//! A bank under faults. Its nodes run transfers, reads and exports, while they lose power, are cut off, pause, have
//! wrong clocks and full disks, and while shards split and merge. Half of the seeds park all keys.
//!
//! `BANK_SEEDS=10..60 cargo test -p raft-kv --test it many_banks -- --ignored --nocapture` runs other seeds.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_fleet::FleetConfig;
use raft_kv::rafted_value::StoreConfig;
use raft_kv::{AtomicError, KeyedTypes, Keyspace, Kv, KvError, Shard, step};
use testkit::Random;
use testkit::faults::{Fault, Faults, Nodes};
use testkit::fleet::World;
use testkit::machines::Machines;
use testkit::serializable::{Learned, Operation, check};
use testkit::wait::Wait;
use tokio::time::{Instant, sleep};

use super::account::{Account, Command, Seen, TooLittle, shards};

const PATIENT: Wait = Wait { timeout: Duration::from_secs(180), interval: Duration::from_millis(100) };
const SEGMENT_BYTES: u64 = 5 << 20;
const NODES: usize = 3;
const ACCOUNTS: usize = 7;
const FIRST_CENTS: i64 = 100;
const TELLERS: usize = 5;
const ROUNDS: usize = 4;

/// A node's handle, once the node serves.
type Serving = Arc<Mutex<Option<Kv>>>;
type Sent = Result<Vec<Result<Seen, TooLittle>>, AtomicError<Result<Seen, TooLittle>>>;

struct Bank<'a> {
    world: &'a World,
    machines: &'a Machines,
    faults: Faults<'a>,
    /// The entry of a node is `None` while it has no power, and is empty while it starts.
    nodes: RefCell<[Option<Serving>; NODES]>,
    parks: bool,
    began: Instant,
    last_id: Cell<u64>,
    operations: RefCell<Vec<Operation>>,
    exports: RefCell<Vec<Vec<u8>>>,
}

#[test]
#[ignore = "long"]
fn many_banks_keep_their_sums_and_their_orders_under_faults() {
    let seeds = std::env::var("BANK_SEEDS").unwrap_or("0..2".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    (first.parse().unwrap()..end.parse().unwrap()).for_each(run);
}

fn run(seed: u64) {
    println!("seed {seed}");
    let (machines, mut random) = (Machines::new(NODES), Random(seed));
    machines.run(async {
        let group = FleetConfig::default().group().clone().with_snapshot_after_entries([20, 10_000][random.below(2)]);
        let world = World::seeded(NODES, random.number()).on_disk();
        let world = world.with_config(|config| Ok(config.with_group(group.unwrap())));
        let bank = Bank {
            world: &world,
            machines: &machines,
            faults: Faults::new(&world, &machines),
            nodes: RefCell::default(),
            parks: seed % 2 == 1,
            began: Instant::now(),
            last_id: Cell::new(0),
            operations: RefCell::default(),
            exports: RefCell::default(),
        };
        Box::pin(bank.test(random)).await;
    });
}

fn key(account: usize) -> String {
    format!("account-{account}")
}

fn accounts(kv: &Kv) -> Keyspace<Account> {
    kv.keyspace("bank")
}

impl Bank<'_> {
    async fn test(&self, mut random: Random) {
        (0..NODES).for_each(|node| self.start(node));
        self.surely(async |kv| {
            let accounts = kv.open_keyspace::<Account>("bank", shards(3)).await.ok()?;
            let opening = (0..ACCOUNTS).map(|at| step(&key(at), Command::Add { id: 0, cents: FIRST_CENTS }));
            accounts.atomically(opening).run_once("opening").await.ok()?;
            accounts.command(&key(0), Command::StartTimer).await.ok()
        })
        .await
        .unwrap();
        let has_ended = Cell::new(false);
        let tellers = [(); TELLERS].map(|()| Random(random.number())).map(async |mut random| {
            while !has_ended.get() {
                self.work(&mut random).await;
                sleep(random.ms(1..150)).await;
            }
        });
        let trouble = async {
            for _ in 0..ROUNDS {
                let count = 1 + random.below(5) as u32;
                self.note(format!("the bank gets {count} shards"));
                self.on(random.below(NODES), move |kv| async move { kv.set_policy("bank", shards(count)).await }).await;
                sleep(random.ms(0..1_500)).await;
                self.faults.round(&Fault::ALL, &mut random, self).await;
                sleep(random.ms(1_000..3_000)).await;
            }
            has_ended.set(true);
        };
        tokio::join!(join_all(tellers), trouble);
        self.audit().await;
    }

    async fn work(&self, random: &mut Random) {
        let (id, began) = (self.last_id.replace(self.last_id.get() + 1) + 1, Instant::now());
        let mut keys = Vec::from_iter(0..ACCOUNTS);
        (1..ACCOUNTS).for_each(|at| keys.swap(at, random.below(at + 1)));
        let (kind, node) = (random.below(100), random.below(NODES));
        let (writes, learned) = match kind {
            0..2 => return self.export(node).await,
            2..10 => (false, self.look_at_all(node, &keys).await),
            10..40 => {
                keys.truncate(1);
                let name = key(keys[0]);
                let asked = self.on(node, move |kv| accounts(&kv).query(&name, ()).into_future()).await;
                (
                    false,
                    asked
                        .and_then(Result::ok)
                        .map_or(Learned::NotDone, |it| Learned::Done(vec![it.changes.len() as u64])),
                )
            }
            40..50 => {
                keys.truncate(1);
                let (name, command) = (key(keys[0]), Command::Add { id, cents: 0 });
                let sent = self.on(node, move |kv| accounts(&kv).command(&name, command).into_future()).await;
                (true, learn(sent.map(|sent| Ok(vec![sent?]))))
            }
            _ => {
                keys.truncate(2 + random.below(3));
                let mut cents = Vec::from_iter(keys.iter().skip(1).map(|_| random.below(120) as i64 - 60));
                cents.insert(random.below(keys.len()), -cents.iter().sum::<i64>());
                let steps = Vec::from_iter(keys.iter().copied().zip(cents));
                let learned = match kind {
                    50..75 => learn(self.transfer(node, id, &steps, false).await),
                    _ => self.transfer_twice(id, &steps, random).await,
                };
                (true, learned)
            }
        };
        self.operations.borrow_mut().push(Operation { id, keys, writes, began, ended: Instant::now(), learned });
    }

    async fn transfer(&self, node: usize, id: u64, steps: &[(usize, i64)], is_named: bool) -> Option<Sent> {
        let steps = Vec::from_iter(steps.iter().map(|&(at, cents)| step(&key(at), Command::Add { id, cents })));
        self.on(node, move |kv| {
            let request = accounts(&kv).atomically(steps);
            if is_named { request.run_once(&format!("transfer {id}")) } else { request }.into_future()
        })
        .await
    }

    /// Two callers repeat one named transfer until each knows its outcome. Both must get the same one.
    async fn transfer_twice(&self, id: u64, steps: &[(usize, i64)], random: &mut Random) -> Learned {
        let callers = [(); 2].map(|()| Random(random.number())).map(async |mut random| {
            sleep(random.ms(0..40)).await;
            let send = async || {
                let sent = self.transfer(random.below(NODES), id, steps, true).await;
                sent.filter(|sent| matches!(sent, Ok(_) | Err(AtomicError::Refused { .. })))
            };
            PATIENT.until("a named transfer ends", send).await
        });
        let outcomes = join_all(callers).await;
        assert_eq!(outcomes[0], outcomes[1], "the transfer {id} has two outcomes");
        learn(outcomes.into_iter().next())
    }

    async fn look_at_all(&self, node: usize, keys: &[usize]) -> Learned {
        let steps = Vec::from_iter(keys.iter().map(|at| step(&key(*at), Command::Look)));
        let sent = self.on(node, move |kv| accounts(&kv).atomically(steps).into_future()).await;
        if let Some(Ok(all)) = &sent {
            assert_eq!(
                all.iter().flatten().map(|seen| seen.cents).sum::<i64>(),
                ACCOUNTS as i64 * FIRST_CENTS,
                "{all:?}"
            );
        }
        learn(sent)
    }

    async fn export(&self, node: usize) {
        let export = async |kv: Kv| {
            let mut file = Vec::new();
            let exported = tokio::time::timeout(Duration::from_secs(10), kv.export_keyspace("bank", &mut file)).await;
            exported.is_ok_and(|exported| exported.is_ok()).then_some(file)
        };
        let file = self.on(node, export).await.flatten();
        self.exports.borrow_mut().extend(file);
    }

    /// Checks the accounts and the exports, once no transaction is left.
    async fn audit(&self) {
        let is_idle = async |kv: Kv| {
            let counts =
                kv.fleet().local_replicas().into_iter().filter_map(|it| it.read(Shard::<Account>::locks_and_verdicts));
            counts.into_iter().all(|counts| counts == (0, 0))
        };
        for node in 0..NODES {
            PATIENT.until("no lock or verdict stays", async || self.on(node, is_idle).await == Some(true)).await;
        }
        let (changes, operations) = (self.read_whole("bank".to_owned()).await, self.operations.take());
        check(&operations, &changes);
        let exports = self.exports.take();
        for (number, file) in exports.iter().enumerate().take(3) {
            let (name, file) = (format!("copy-{number}"), file.clone());
            let copy = name.clone();
            self.on(0, async move |kv| kv.import_keyspace::<Account>(&name, &file[..]).await.map(drop).unwrap())
                .await
                .unwrap();
            let copied = self.read_whole(copy).await;
            assert!(copied.iter().zip(&changes).all(|(earlier, all)| all.starts_with(earlier)), "{copied:?}");
        }
        let is_transfer = |it: &&Operation| it.writes && it.keys.len() > 1 && matches!(it.learned, Learned::Done(_));
        let (transfers, all) = (operations.iter().filter(is_transfer).count(), operations.len());
        let unknown = operations.iter().filter(|it| it.learned == Learned::Unknown).count();
        println!("checked {all} operations: {transfers} transfers, {unknown} unknown; {} exports", exports.len());
        assert!(transfers >= 3, "only {transfers} transfers have committed");
    }

    /// Checks the sum of a keyspace, and returns the changes of its accounts.
    async fn read_whole(&self, keyspace: String) -> Vec<Vec<u64>> {
        let read = move |kv: Kv| {
            let accounts = kv.keyspace::<Account>(&keyspace);
            let all = Vec::from_iter((0..ACCOUNTS).map(|at| accounts.query(&key(at), ()).into_future()));
            async { join_all(all).await.into_iter().collect::<Result<Vec<_>, _>>().ok() }
        };
        let all = self.surely(read).await;
        assert_eq!(all.iter().map(|account| account.cents).sum::<i64>(), ACCOUNTS as i64 * FIRST_CENTS, "{all:?}");
        all.into_iter().map(|account| account.changes).collect()
    }

    /// Runs a call on a node. Returns `None` if the node does not serve, or loses power.
    async fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        call: impl FnOnce(Kv) -> F,
    ) -> Option<T> {
        let kv = self.nodes.borrow()[node].as_ref()?.lock().clone()?;
        match self.machines.handle(node).spawn(call(kv)).await {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            ended => ended.ok(),
        }
    }

    /// Repeats a call until it has a result.
    async fn surely<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
        &self,
        call: impl Fn(Kv) -> F,
    ) -> T {
        PATIENT.until("a call succeeds", async || self.on(0, &call).await.flatten()).await
    }
}

fn learn(sent: Option<Sent>) -> Learned {
    match sent {
        Some(Ok(replies)) => Learned::Done(replies.into_iter().map(|reply| reply.unwrap().count).collect()),
        None | Some(Err(AtomicError::Kv(KvError::Unknown(_)))) => Learned::Unknown,
        Some(Err(AtomicError::Kv(error @ KvError::Failed(_)))) => panic!("{error}"),
        Some(Err(_)) => Learned::NotDone,
    }
}

impl Nodes for Bank<'_> {
    fn note(&self, event: String) {
        println!("{:8.3} {event}", self.began.elapsed().as_secs_f64());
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
        let builder =
            self.world.builder(node).store_config(if self.parks { store.with_memory_bytes(1 << 20) } else { store });
        self.machines.handle(node).spawn(async move {
            let kv = match Kv::open(builder, KeyedTypes::new().with::<Account>()).await {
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
