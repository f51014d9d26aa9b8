//! A program on the lower crates that sets no option. It books fees in a standalone group, in a group of a fleet, under
//! a key, and in a worker. `build.sh` compiles this file with the previous release, so it uses only what both have.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleet_workers::errors::StateStoreError;
use fleet_workers::saving::{Saved, StateStore, StateStoreFuture};
use fleet_workers::{Failure, Handoff, Inbox, Origin, Worker, WorkerContext, Workers};
use raft_fleet::batched_comm::Identity;
use raft_fleet::{Fleet, GroupError};
use raft_kv::{KeyedTypes, KeyedValue, Kv, Outcome, Policy};
use rafted_value::{Replica, Store, StoreConfig, Value, messages};

/// The variable with the directory, the node's number, the fee, the registry's mode, and the ports of all nodes.
pub const SETTINGS: &str = "LEDGER_SETTINGS";

const TIMEOUT: Duration = Duration::from_secs(60);
const SEGMENT_BYTES: u64 = 16 << 20;

/// The fee of a sale. A test changes it to imitate a release with other code.
static FEE: OnceLock<u64> = OnceLock::new();

messages! { #[derive(Default)] pub struct Ledger { cents: u64 } }

impl Value for Ledger {
    rafted_value::versions!();
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, (): ()) -> u64 {
        self.cents += FEE.wait();
        self.cents
    }

    fn query(&self, (): ()) -> u64 {
        self.cents
    }
}

impl KeyedValue for Ledger {
    raft_kv::versions!();
    const NAME: &'static str = "ledger";
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(current: Option<&Self>, _: &str, (): ()) -> Outcome<Self, u64> {
        let cents = current.map_or(0, |ledger| ledger.cents) + FEE.wait();
        Outcome::set(Self { cents }, cents)
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.cents
    }
}

struct Till {
    cents: u64,
    me: WorkerContext<Self>,
}

impl Worker for Till {
    const KIND: &'static str = "till";
    type Args = ();
    /// The number of sales.
    type Message = u64;
    type Reply = u64;
    type State = u64;

    async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self { cents: 0, me: me.clone() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            self.cents += received.message * FEE.wait();
            self.me.save(&self.cents).await?;
            received.reply(self.cents);
        }
        Ok(())
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(self.cents)
    }

    async fn end_handoff(&mut self, cents: u64, _: Origin) {
        self.cents = cents;
    }
}

/// Keeps the state of the only worker in a file. No two instances run at the same time, so it needs no fencing.
struct StateFile(PathBuf);

fn finished<T: Send + 'static>(result: std::io::Result<T>) -> StateStoreFuture<'static, T> {
    Box::pin(std::future::ready(result.map_err(|error| StateStoreError::Unknown(error.to_string()))))
}

impl StateStore for StateFile {
    fn open<'a>(&'a self, _: &'a str, _: u64) -> StateStoreFuture<'a, Option<Saved>> {
        finished(self.0.exists().then(|| std::fs::read(&self.0).map(|state| Saved::new(0, state))).transpose())
    }

    fn save<'a>(&'a self, _: &'a str, _: u64, state: Vec<u8>) -> StateStoreFuture<'a, ()> {
        finished(std::fs::write(&self.0, state))
    }

    fn forget<'a>(&'a self, _: &'a str, _: u64) -> StateStoreFuture<'a, ()> {
        finished(std::fs::remove_file(&self.0))
    }
}

/// Answers each line of the standard input: `sell` and `read` with the four sums, and `health` with the problems.
pub async fn serve() -> Result<(), Failure> {
    let settings = std::env::var(SETTINGS)?;
    let [directory, number, fee, mode, ports @ ..] = &Vec::from_iter(settings.split(','))[..] else {
        return Err("too few settings".into());
    };
    let (directory, name, fee) = (PathBuf::from(directory), format!("n{number}"), fee.parse()?);
    FEE.get_or_init(|| fee);
    let addresses = ports.iter().map(|port| format!("127.0.0.1:{port}").parse());
    let addresses = addresses.collect::<Result<Vec<SocketAddr>, _>>()?;
    let config = StoreConfig::default().with_segment_bytes(SEGMENT_BYTES)?;
    let node = Fleet::builder(&name).listen(addresses[number.parse::<usize>()?]).data_dir(directory.join(&name));
    let node = node.identity(Identity::dev(directory.join("tls"), &name)?).store_config(config.clone());
    let node = node.seeds(addresses.clone()).bootstrap_expect(3).group_type::<Ledger>("ledger");
    let kv = Kv::open(node, KeyedTypes::new().with::<Ledger>()).await?;
    let fleet = kv.fleet();

    let store = Store::open_with_config(directory.join(format!("{name}-alone")), &name, config).await?;
    let members = addresses.iter().enumerate();
    let alone = members.fold(Replica::<Ledger>::builder("alone"), |it, (at, to)| it.member(&format!("n{at}"), *to));
    let alone = alone.start(&store, fleet.endpoint()).await?;
    match fleet.add_group::<Ledger>("group", 3).await {
        Ok(()) | Err(GroupError::AlreadyExists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let group = fleet.group::<Ledger>("group");
    let keys = kv.open_keyspace::<Ledger>("keys", Policy::by_load()).timeout(TIMEOUT).await?;
    let workers = Workers::new();
    let tills = workers.registry::<Till>(fleet, "tills").state_store(Arc::new(StateFile(directory.join("till"))));
    let tills = if *mode == "consistent" { tills.consistent().await? } else { tills.await? };
    alone.ready().await?;
    fleet.wait_safe().await;
    println!("ready");

    while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let sales = match line?.as_str() {
            "sell" => 1,
            "read" => 0,
            _ => {
                let problems = [alone.health().await.problems, fleet.health().await.problems].concat();
                println!("problems {:?}", Vec::from_iter(problems.iter().map(|problem| problem.code)));
                continue;
            }
        };
        for _ in 0..sales {
            alone.command(()).timeout(TIMEOUT).await?;
            group.command(()).timeout(TIMEOUT).await?;
            keys.command("a", ()).timeout(TIMEOUT).await?;
        }
        let sums = [
            alone.query(()).timeout(TIMEOUT).await?,
            group.query(()).timeout(TIMEOUT).await?,
            keys.query("a", ()).timeout(TIMEOUT).await?,
            tills.get_or_register("a", &()).await?.ask(sales).timeout(TIMEOUT).await?,
        ];
        println!("sums {sums:?}");
    }
    Ok(())
}
