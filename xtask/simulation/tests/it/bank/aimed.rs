//! Faults that aim at a stage of a transaction. Random faults rarely hit the few milliseconds in which it has locks.

use std::net::SocketAddr;

use dist_agent::stored::message::AGENTS_KEYSPACE;
use dist_agent::{AgentError, Agents, Position};
use futures_util::FutureExt as _;
use raft_kv::Policy;
use testkit::Random;
use testkit::faults::Nodes as _;
use testkit::fleet::{DELAY, address};
use testkit::serializable::Learned;
use tokio::time::sleep;

use super::agent::{Account, Booking};
use super::{Bank, Kind, TENANT, key, send, some_keys};
use crate::exact::{Requests, TIMEOUT};

/// The number in the address of the client that loses its connections.
const DRIVER: usize = 90;

/// The number of shards and of bookings after the other faults have ended.
const CALM_SHARDS: u32 = 4;
const CALM_BOOKINGS: usize = 8;

impl Bank<'_> {
    pub(super) async fn driver(&self) -> Agents {
        let world = self.cluster.world;
        let client = world.client(world.identity("driver")).local_address(address(DRIVER));
        let client = client.seeds((0..world.count()).map(address).collect()).connect().await.unwrap();
        Agents::from_client(raft_kv::Client::new(client))
    }

    pub(super) async fn aim_during_faults(&self, driver: Agents, mut random: Random) {
        while self.cluster.continues(&mut random, 500).await {
            self.send_twice(&driver, &mut random, false).await;
        }
    }

    /// Without other callers, each lock belongs to the booking at which the fault aims.
    pub(super) async fn aim_in_calm(&self, driver: &Agents, requests: &mut Requests<'_>) {
        let split = async |agents: Agents| {
            let (kv, policy) = (agents.kv().unwrap(), Policy::new().with_shards(CALM_SHARDS..=CALM_SHARDS).unwrap());
            kv.set_policy(AGENTS_KEYSPACE, policy).await?;
            let info = kv.keyspace_info(AGENTS_KEYSPACE).await?;
            let is_done = (info.shards, info.moves) == (CALM_SHARDS, 0);
            is_done.then_some(()).ok_or_else(|| AgentError::not_happened(format!("{info:?}")))
        };
        requests.on_node("the agents have more shards", split).await;
        let mut position = Position::START;
        for _ in 0..CALM_BOOKINGS {
            self.send_twice(driver, &mut requests.random, true).await;
            position = self.hear(&mut requests.random, position).await;
        }
    }

    /// Sends a booking from a client that is cut off in the middle, and meanwhile from anywhere else. Both must learn
    /// the same outcome, and a reply must follow all changes.
    async fn send_twice(&self, driver: &Agents, random: &mut Random, is_loud: bool) {
        let keys = some_keys(random, 4);
        let run = async |id, keys: &[usize]| {
            let kind = if random.percent(85) { Kind::Calls } else { Kind::Batch };
            let booking = Booking { is_loud, is_nested: true, ..self.new_booking(random, (id, keys), kind, 70) };
            let sent = (key(keys[0]), booking, kind);
            let (first, cut) = (send(driver.clone(), sent.clone(), TIMEOUT), self.cut(Random(random.number())));
            let second = async {
                sleep(random.ms(60..400)).await;
                let learned = self.insist(random, sent).await;
                if learned != Learned::NotDone {
                    self.search(random, id, keys).await;
                }
                learned
            };
            let (first, (), learned) = tokio::join!(tokio::spawn(first), cut, second.boxed_local());
            if let Ok(first) = self.outcome(first.unwrap()) {
                assert_eq!(first.is_none(), learned == Learned::NotDone, "the booking {id} has two outcomes");
            }
            learned
        };
        self.record(keys, true, run).await;
    }

    /// Waits for a lock, a verdict or an unlock. Then cuts the driver off for longer than a lease, and sometimes also
    /// the nodes from each other, for longer than a slot is valid.
    async fn cut(&self, mut random: Random) {
        let (net, nodes) = (self.cluster.world.net(), Vec::from_iter((0..self.cluster.world.count()).map(address)));
        let (stage, mut most_locks) = (random.below(5), 0);
        for _ in 0..200 {
            sleep(DELAY / 2).await;
            let seen @ (locks, verdicts) =
                self.locks().into_iter().fold((0, 0), |sum, (more, _)| (sum.0 + more.0, sum.1 + more.1));
            most_locks = most_locks.max(locks);
            let has_reached = match stage {
                0 | 1 => locks > 0,
                2 => verdicts > 0,
                _ => locks < most_locks,
            };
            if !has_reached {
                continue;
            }
            let cuts_all = stage == 2 && random.percent(50);
            let sources = Vec::from_iter(nodes.iter().copied().filter(|_| cuts_all).chain([address(DRIVER)]));
            let links = sources.iter().flat_map(|from| nodes.iter().map(|to| (*from, *to)));
            let links: Vec<(SocketAddr, SocketAddr)> = links.filter(|(from, to)| from != to).collect();
            self.cluster.note(format!("{} links are cut at {seen:?}", links.len()));
            links.iter().for_each(|(from, to)| net.cut(*from, *to));
            sleep(random.ms(if cuts_all { 5_000..6_000 } else { 2_500..4_000 })).await;
            links.iter().for_each(|(from, to)| net.heal(*from, *to));
            return self.cluster.reach("a driver is cut off");
        }
    }

    /// Checks that a query of all agents finds an acknowledged booking. Such a query does not wait for locks.
    async fn search(&self, random: &mut Random, id: u64, keys: &[usize]) {
        let read = async move |agents: Agents| {
            let (mut pages, mut found) = (agents.all::<Account>(TENANT).ids()?, Vec::new());
            while let Some(page) = pages.next_page().await? {
                for row in page.rows {
                    found.extend(row.answer?.contains(&id).then(|| row.id.key().to_owned()));
                }
            }
            Ok::<_, AgentError>(found)
        };
        if let Ok(found) = self.cluster.anywhere(random, read).await {
            assert!(
                keys.iter().all(|at| found.contains(&key(*at))),
                "the reply to {id} has preceded a change: {found:?}"
            );
        }
    }
}
