//! The workloads for agents on the trait. Their callers give up early, and send no idempotency keys. So they cannot
//! know the exact state, but they check what must hold for any outcome.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentId, Effect, OnTick, Outcome, messages};
use testkit::Random;

use crate::cluster::{Cluster, PATIENT, explained};

/// The longest pause between two requests of a workload, in ms.
pub const MAX_PAUSE_MS: u64 = 600;
pub const TIMEOUT: Duration = Duration::from_secs(3);

async fn send(cluster: &Cluster<'_>, key: &str, command: Command) -> Result<u64, AgentError> {
    let result = cluster.clients[0].agent::<Account>("default", key).unwrap().command(command).timeout(TIMEOUT).await;
    result.inspect_err(|error| drop(explained(error.clone())))
}

async fn read(cluster: &Cluster<'_>, key: &str) -> Result<Account, String> {
    match cluster.clients[1].agent::<Account>("default", key).unwrap().query(()).await {
        Err(AgentError::AgentNotFound { .. }) => Ok(Account::default()),
        answer => answer.map_err(explained),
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
        Empty,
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
            Command::Empty => Outcome::set(Self::default(), 0),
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
pub async fn journal(cluster: &Cluster<'_>, mut random: Random) {
    let (key, mut pauses) = (format!("journal-{}", random.number()), Random(random.number()));
    let outcomes = RefCell::new(Vec::<Result<u64, AgentError>>::new());
    let seen = RefCell::new(Vec::new());
    let check = async || {
        let before = outcomes.borrow().clone();
        let entries = read(cluster, &key).await?.entries;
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
        let append = async || {
            let entry = outcomes.borrow().len() as u64;
            let outcome = send(cluster, &key, Command::Append(entry)).await;
            outcomes.borrow_mut().push(outcome.clone());
            outcome.map_err(|error| error.to_string())
        };
        while cluster.continues(&mut random, MAX_PAUSE_MS).await {
            let _ = append().await;
        }
        PATIENT.until("a command succeeds after the faults", append).await;
    };
    let read = async {
        while cluster.continues(&mut pauses, MAX_PAUSE_MS).await {
            // A read may fail during a fault.
            let _ = check().await;
        }
    };
    tokio::join!(write, read);
    PATIENT.until("the journal is readable", check).await;
}

/// Checks that each transfer arrives exactly once, so that the sum of all accounts stays 0.
pub async fn transfers(cluster: &Cluster<'_>, mut random: Random) {
    let (keys, mut acknowledged) = (["ann", "bob", "cy", "dan"], 0);
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        let [from, to] = [(); 2].map(|()| keys[random.below(keys.len())]);
        let transfer = Command::Transfer { to: to.into(), cents: 1 + random.below(1_000_000) as i64 };
        acknowledged += u64::from(send(cluster, from, transfer).await.is_ok());
    }
    settle(cluster, &keys, acknowledged).await;
}

/// Checks that each timer fires exactly once.
pub async fn timers(cluster: &Cluster<'_>, mut random: Random) {
    let (key, mut acknowledged) = (format!("timer-{}", random.number()), 0);
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        acknowledged +=
            send(cluster, &key, Command::SetTimer { ticks: 1 + random.below(10) as u64 }).await.unwrap_or(0);
    }
    settle(cluster, &[&key], acknowledged).await;
}

/// Writes large states, so that logs fill their files, and snapshots need files of their own.
pub async fn ballast(cluster: &Cluster<'_>, mut random: Random) {
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        let _ = send(cluster, &format!("ballast-{}", random.below(4)), Command::Fill(random.number())).await;
    }
}

/// Checks that nodes without any free space start, answer queries and remove data, and later take new data again.
/// `reads` runs while the disks are full.
pub async fn on_full_disks(cluster: &Cluster<'_>, mut random: Random, reads: impl Future<Output = ()>) {
    const KEY: &str = "on-full-disks";
    let fill = async || send(cluster, KEY, Command::Fill(1)).await.map_err(|error| error.to_string());
    let is_empty = async || PATIENT.until("a query works", async || read(cluster, KEY).await).await.ballast.is_empty();
    PATIENT.until("the agent is filled", fill).await;
    let check = async {
        cluster.all_serving().await;
        assert!(!is_empty().await);
        reads.await;
        let account = cluster.clients[0].agent::<Account>("default", KEY).unwrap();
        // Only nodes with tables measure their disks.
        if cluster.plan.memory_bytes.iter().all(Option::is_some) {
            let grow = async || send(cluster, KEY, Command::Append(0)).await.err().map(|error| error.to_string());
            PATIENT
                .until("new data is refused", async || grow().await.filter(|text| text.contains("nearly full")))
                .await;
        }
        let empty = async || account.command(Command::Empty).run_once("empty").await.map_err(explained);
        PATIENT.until("a removal works", empty).await;
        assert!(is_empty().await);
    };
    cluster.faults.with_full_disks(&mut random, cluster, check).await;
    PATIENT.until("new data is accepted again", fill).await;
}

/// Waits until the agents' transfers or timers have all ended, and their cents add up to 0.
async fn settle(cluster: &Cluster<'_>, keys: &[&str], acknowledged: u64) {
    let check = async || {
        let (mut cents, mut begun, mut ended) = (0, 0, 0);
        for key in keys {
            let account = read(cluster, key).await?;
            (cents, begun, ended) = (cents + account.cents, begun + account.begun, ended + account.ended);
        }
        assert!(acknowledged <= begun, "{keys:?}: {acknowledged} acknowledged, {begun} begun");
        (cents == 0 && begun == ended).then_some(()).ok_or(format!("{cents} cents, {begun} begun, {ended} ended"))
    };
    PATIENT.until(&format!("{keys:?} settle"), check).await;
}
