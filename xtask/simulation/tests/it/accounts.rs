//! Runs agents on real nodes in virtual time, while their shards split and merge, and the network and the disks fail.
//!
//! A *workload* sends requests until the faults end, and then checks its agents. To add one, write a function like
//! [`timers`], and list it in [`WORKLOADS`]. Register a new agent type in [`modules`].

mod ledger;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentHandle, AgentId, Agents, Effect, OnTick, Outcome};
use dist_agent::{Registry, messages};
use futures_util::future::{LocalBoxFuture, join_all};
use raft_fleet::FleetConfig;
use testkit::faults::{Faults, ROUNDS_PER_CYCLE};
use testkit::fleet::{DEADLINE, WAIT, World, within};
use testkit::{Random, number_from};

use crate::in_process::{Site, registry, set_shards, stop_all, wait_for_shards};

type Workload = fn(&Run, Random) -> LocalBoxFuture<'_, ()>;

const WORKLOADS: &[Workload] = &[
    |run, random| Box::pin(journal(run, random)),
    |run, random| Box::pin(transfers(run, random)),
    |run, random| Box::pin(timers(run, random)),
    |run, random| Box::pin(ballast(run, random)),
    |run, random| Box::pin(ledger::answered_transfers(run, random)),
];

fn modules() -> Registry {
    let mut registry = registry::<Account>();
    registry.register::<ledger::Ledger>().unwrap();
    registry
}

/// With the default seed, the two rounds have both kinds of power failure, and both kinds of cut links.
#[tokio::test(start_paused = true)]
async fn agents_survive_faults_during_a_split_and_a_merge() {
    simulate(number_from("SIMULATION_SEED", 1), 3, 2).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn agents_survive_the_faults_of_several_seeds() {
    for seed in (number_from("SIMULATION_SEED", 0)..).take(number_from("SIMULATION_SEEDS", 3)) {
        simulate(seed, 3 + seed % 2, ROUNDS_PER_CYCLE).await;
    }
}

async fn simulate(seed: usize, count: usize, rounds: usize) {
    println!("SIMULATION_SEED={seed}");
    let mut random = Random(seed as u64);
    let group = FleetConfig::default().group().clone().with_snapshot_after_entries(32).unwrap();
    let world = World::seeded(count, random.number()).on_disk().with_config(|config| Ok(config.with_group(group)));
    let site = Site::of(world, 1);
    let mut faults = Faults::new(&site.world, random.number());
    let mut nodes = site.start_all(|_| modules()).await;
    let run = Run { clients: [site.client("writer").await, site.client("reader").await], has_ended: Cell::new(false) };
    let workloads = join_all(WORKLOADS.iter().map(|workload| workload(&run, Random(random.number()))));
    let schedule = async {
        // Each round begins a split or a merge, which must finish despite the round's faults.
        for shards in [2, 1, 2, 3].into_iter().cycle().take(rounds) {
            // Retry, because a node needs a moment to notice that its disk has room again.
            WAIT.until("a new policy", || set_shards(&nodes[0].kv, shards, DEADLINE)).await;
            let down = faults.round(nodes.iter().map(|node| node.kv.fleet().store().clone()).collect()).await;
            within("the nodes stop", stop_all(down.iter().rev().map(|&at| nodes.remove(at)).collect())).await;
            let starting = join_all(down.iter().map(|&at| site.start(at, modules())));
            for (&at, node) in down.iter().zip(within("the nodes restart", starting).await) {
                nodes.insert(at, node.unwrap());
            }
            wait_for_shards(&nodes[0].kv, shards).await;
        }
        run.has_ended.set(true);
    };
    tokio::join!(workloads, schedule);
    let traffic = site.world.net().traffic();
    assert!(traffic.lost > 0 && (traffic.duplicated > 0 || rounds < ROUNDS_PER_CYCLE), "too few faults: {traffic:?}");
    stop_all(nodes).await;
}

/// The state that the workloads share.
struct Run {
    /// Each client has its own routes, so one client may still ask a leader that the other knows to be replaced.
    clients: [Agents; 2],
    has_ended: Cell<bool>,
}

impl Run {
    /// Pauses between two requests. Returns `false` when the faults have ended.
    async fn continues(&self, random: &mut Random) -> bool {
        tokio::time::sleep(random.ms(0..600)).await;
        !self.has_ended.get()
    }

    fn agent<A: Agent>(&self, client: usize, key: &str) -> AgentHandle<A> {
        self.clients[client].agent("default", key).unwrap()
    }

    /// Sends a command. Panics on an error that no fault explains.
    async fn send(&self, key: &str, command: Command) -> Result<u64, AgentError> {
        let result = self.agent::<Account>(0, key).command(command).timeout(Duration::from_secs(3)).await;
        result.inspect_err(|error| assert!(error.is_unknown() || error.is_retryable(), "{key}: {error}"))
    }

    async fn read(&self, key: &str) -> Result<Account, String> {
        match self.agent::<Account>(1, key).query(()).await {
            Err(AgentError::AgentNotFound { .. }) => Ok(Account::default()),
            answer => answer.map_err(|error| error.to_string()),
        }
    }
}

messages! {
    /// `begun` counts the sent transfers or the set timers. `ended` counts the received transfers or the fired timers.
    #[derive(Default)]
    pub struct Account { entries: Vec<u64>, cents: i64, begun: u64, ended: u64, ballast: String }
    pub enum Command {
        Append(u64),
        Transfer { to: String, cents: i64 },
        Credit(i64),
        SetTimer { ticks: u64 },
        Fill(u64),
    }
}

impl Agent for Account {
    const MODULE: &'static str = "account";
    type Command = Command;
    type Reply = u64;
    type Query = ();
    type Answer = Self;

    fn handle_command(id: &AgentId, state: Option<&Self>, command: Command) -> Outcome<Self, u64> {
        let old = state.cloned().unwrap_or_default();
        let (begun, ended, position) = (old.begun + 1, old.ended + 1, old.entries.len() as u64);
        match command {
            Command::Append(entry) => {
                Outcome::set(Self { entries: [old.entries, vec![entry]].concat(), ..old }, position)
            }
            Command::Transfer { to, cents } => Outcome::set(Self { cents: old.cents - cents, begun, ..old }, 0)
                .effect(Effect::command::<Self>(id.quota(), &to, &Command::Credit(cents))),
            Command::Fill(seed) => {
                let mut random = Random(seed);
                Outcome::set(Self { ballast: (0..1_000).map(|_| random.number().to_string()).collect(), ..old }, 0)
            }
            Command::Credit(cents) => Outcome::set(Self { cents: old.cents + cents, ended, ..old }, 0),
            Command::SetTimer { .. } if old.begun != old.ended => Outcome::keep(0),
            Command::SetTimer { ticks } => Outcome::set(Self { begun, ..old }, 1).on_tick(OnTick::Timeout { ticks }),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Self {
        self.clone()
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::set(Self { ended: self.ended + 1, ..self.clone() }, ())
    }
}

/// Checks that an acknowledged command runs exactly once, a refused command never runs, and no read is stale.
async fn journal(run: &Run, mut random: Random) {
    let (key, mut pauses) = (format!("journal-{}", random.number()), Random(random.number()));
    let outcomes = RefCell::new(Vec::<Result<u64, AgentError>>::new());
    let seen = RefCell::new(Vec::new());
    let check = async || {
        let before = outcomes.borrow().clone();
        let entries = run.read(&key).await?.entries;
        assert!(entries.starts_with(&seen.replace(entries.clone())), "an earlier read had other entries: {entries:?}");
        assert_eq!(BTreeSet::from_iter(&entries).len(), entries.len(), "a command ran twice: {entries:?}");
        for (entry, outcome) in (0..).zip(before) {
            match outcome {
                Ok(position) => assert_eq!(entries.get(position as usize), Some(&entry), "lost or stale: {entries:?}"),
                Err(error) => assert!(error.is_unknown() || !entries.contains(&entry), "{entry} ran despite: {error}"),
            }
        }
        Ok::<_, String>(())
    };
    let write = async {
        while run.continues(&mut random).await {
            let entry = outcomes.borrow().len() as u64;
            let outcome = run.send(&key, Command::Append(entry)).await;
            outcomes.borrow_mut().push(outcome);
        }
    };
    let read = async {
        while run.continues(&mut pauses).await {
            // A read may fail during a fault.
            let _ = check().await;
        }
    };
    tokio::join!(write, read);
    WAIT.until("the journal is readable", check).await;
    assert!(outcomes.borrow().iter().flatten().count() >= 3, "too few commands succeeded: {outcomes:?}");
}

/// Checks that each transfer arrives exactly once, so that the sum of all accounts stays 0.
async fn transfers(run: &Run, mut random: Random) {
    let (keys, mut acknowledged) = (["ann", "bob", "cy", "dan"], 0);
    while run.continues(&mut random).await {
        let [from, to] = [(); 2].map(|()| keys[random.below(keys.len())]);
        let transfer = Command::Transfer { to: to.into(), cents: 1 + random.below(1_000_000) as i64 };
        acknowledged += u64::from(run.send(from, transfer).await.is_ok());
    }
    settle(run, &keys, acknowledged).await;
}

/// Checks that each timer fires exactly once.
async fn timers(run: &Run, mut random: Random) {
    let (key, mut acknowledged) = (format!("timer-{}", random.number()), 0);
    while run.continues(&mut random).await {
        acknowledged += run.send(&key, Command::SetTimer { ticks: 1 + random.below(10) as u64 }).await.unwrap_or(0);
    }
    settle(run, &[&key], acknowledged).await;
}

/// Writes large states, so that logs fill their files, and snapshots need files of their own.
async fn ballast(run: &Run, mut random: Random) {
    while run.continues(&mut random).await {
        let _ = run.send(&format!("ballast-{}", random.below(4)), Command::Fill(random.number())).await;
    }
}

/// Waits until the agents' transfers or timers have all ended, and their cents add up to 0.
async fn settle(run: &Run, keys: &[&str], acknowledged: u64) {
    let check = async || {
        let (mut cents, mut begun, mut ended) = (0, 0, 0);
        for key in keys {
            let account = run.read(key).await?;
            (cents, begun, ended) = (cents + account.cents, begun + account.begun, ended + account.ended);
        }
        assert!((1..=begun).contains(&acknowledged), "{keys:?}: {acknowledged} acknowledged, {begun} begun");
        (cents == 0 && begun == ended).then_some(()).ok_or(format!("{cents} cents, {begun} begun, {ended} ended"))
    };
    WAIT.until(&format!("{keys:?} settle"), check).await;
}
