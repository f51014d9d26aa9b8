//! Runs a group of three replicas on real threads that pause at random (`checked_locks::pauses`). The nodes, the
//! network, the clients and the checks are those of the simulation. But the time is real, and each node writes its log
//! and runs the value's code on threads, as it does outside tests.
//!
//! After each fault, the group must acknowledge more commands. If it does not, the run hangs and fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::pauses::random;
use checked_locks::runs::{Timers, run_seeds};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::checker::Checker;
use super::client::{Client, SharedHistory};
use super::clock::VirtualClock;
use super::history;
use super::members::leader;
use super::network::SimulatedNetwork;
use super::node::{End, Node, SharedEnvironment};
use super::plant::Plant;
use crate::config::GroupConfig;
use crate::runtime::Scope;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The names of the clients. A client with the name of a node runs on that node.
const CLIENTS: [&str; 9] = ["n1", "n1", "n2", "n2", "n3", "n3", "c1", "c2", "c3"];
const FAULTS: u64 = 5;
/// The number of commands that the group must acknowledge after each fault.
const COMMANDS_PER_FAULT: u64 = 10;
/// How often a wait checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[test]
fn a_group_stays_linearizable_while_leaders_change_and_nodes_restart() {
    run_seeds(1, Timers::Running, |seed| Box::pin(live(seed)));
}

struct Group {
    nodes: Vec<Node>,
    environment: SharedEnvironment,
}

async fn live(seed: u64) {
    let (start, shared) = (Instant::now(), Arc::new(SharedHistory::default()));
    let mut group = Group::found(seed, start).await;
    let clients = CLIENTS.map(|name| group.start_client(name, start, &shared));
    group.wait_for_commands().await;
    for fault in 0..FAULTS {
        group.cause_fault((seed + fault) % FAULTS).await;
        group.wait_for_commands().await;
    }
    shared.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    group.wait_for(Group::has_applied_all).await;
    group.check();
    for running in group.nodes.iter().flat_map(|node| &node.running) {
        running.replica.as_ref().unwrap().shutdown().await;
        running.store.close().await;
    }
    // A command can still run after its client has timed out, even shortly before the shutdown. So one replica's list
    // may be a few items longer than another's.
    let lists: Vec<_> = group.nodes.iter().map(|node| node.items().unwrap()).collect();
    let longest = lists.iter().max_by_key(|list| list.len()).unwrap();
    assert!(lists.iter().all(|list| longest.starts_with(list)), "replicas differ: {lists:?}");
    history::check(&shared.history.lock(), longest).unwrap();
    assert_eq!(group.environment.checker.violation(), None);
    println!("seed {seed}: {:?}", group.environment.checker.counts());
    NODES.iter().for_each(|node| group.environment.network.detach(node));
}

impl Group {
    async fn found(seed: u64, start: Instant) -> Self {
        let (checker, plant) = (Arc::new(Checker::new(start)), Plant::Nothing);
        let network = SimulatedNetwork::new(seed, checker.clone(), plant);
        network.spare_receivers();
        let config = GroupConfig::default().with_snapshot_after_entries(10 + random(50)).unwrap();
        let environment = SharedEnvironment { network, checker, plant, config, has_threads: true };
        let mut nodes = Vec::from(NODES.map(|name| Node::new(name, start, plant)));
        for node in &mut nodes {
            node.start(&environment, random(u64::MAX)).await.unwrap();
            while node.replica().is_none() {
                node.create_replica(&environment).await.unwrap();
            }
        }
        let members = nodes.iter().map(|node| (node.id().unwrap(), node.member(0).unwrap())).collect();
        nodes[0].replica().unwrap().initialize(members).await.unwrap();
        Self { nodes, environment }
    }

    fn start_client(&self, name: &str, start: Instant, shared: &Arc<SharedHistory>) -> JoinHandle<()> {
        let client = Client {
            name: name.to_owned(),
            nodes: NODES.map(str::to_owned).into(),
            network: self.environment.network.clone(),
            clock: Arc::new(VirtualClock::new(start)),
            shared: shared.clone(),
            checker: self.environment.checker.clone(),
            is_stubborn: name == "c1",
            max_pause_millis: 5,
        };
        Scope::new(random(u64::MAX)).spawn(client.run())
    }

    /// Causes the fault with this number. It mostly hits the leader.
    async fn cause_fault(&mut self, fault: u64) {
        let other = random(NODES.len() as u64) as usize;
        let at = leader(&self.nodes).filter(|_| random(4) > 0).map_or(other, |(leads, _)| leads);
        let next = self.nodes[(at + 1) % NODES.len()].replica().unwrap().clone();
        self.environment.checker.log(format!("fault {fault} at {}", NODES[at]));
        match fault {
            // The transfer is refused if the node no longer leads, or if the next node lags behind.
            0 => drop(self.nodes[at].replica().unwrap().transfer_leader(next.spec().replica).await),
            1 => {
                self.nodes[at].stop(&self.environment).await;
                self.restart(at, End::Stopped).await;
            }
            2 => next.succeed().await,
            3 => self.restart(at, [End::Killed, End::PowerLost][random(2) as usize]).await,
            _ => {
                let side = BTreeSet::from([NODES[at].to_owned()]);
                let all = NODES.map(str::to_owned).into();
                self.environment.network.cut(&side, &all);
                self.environment.network.cut(&all, &side);
                self.wait_for(|group| leader(&group.nodes).is_some_and(|(leads, _)| leads != at)).await;
                self.environment.network.heal();
            }
        }
    }

    async fn restart(&mut self, at: usize, how: End) {
        self.nodes[at].end(&self.environment, how, random(u64::MAX));
        self.nodes[at].start(&self.environment, random(u64::MAX)).await.unwrap();
    }

    async fn wait_for_commands(&self) {
        let reported = || self.environment.checker.ledger(|ledger| ledger.reported());
        let wanted = reported() + COMMANDS_PER_FAULT;
        self.wait_for(|_| reported() >= wanted).await;
    }

    async fn wait_for(&self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            self.check();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether all replicas have applied the leader's whole log, and all commands that were reported to clients.
    fn has_applied_all(&self) -> bool {
        let Some((_, leader)) = leader(&self.nodes) else { return false };
        let reported = self.environment.checker.ledger(|ledger| ledger.reported());
        self.nodes.iter().all(|node| {
            node.status().is_some_and(|status| status.applied.map(|at| at.index) == leader.last_log_index)
                && node.state().is_some_and(|(_, length, _)| length >= reported)
        })
    }

    /// Panics if a replica has failed, or if the checker has seen a violation.
    fn check(&self) {
        let checker = &self.environment.checker;
        for node in &self.nodes {
            let fatal = node.replica().unwrap().fatal();
            assert_eq!(fatal, None, "{} has stopped\n{}", node.name, checker.log_text());
        }
        assert_eq!(checker.violation(), None, "{}", checker.log_text());
    }
}
