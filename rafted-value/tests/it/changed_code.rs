//! The guards against changed code, the health and the hold of a standalone group.

use std::time::Duration;

use batched_comm::Endpoint;
use futures_util::StreamExt;
use rafted_value::error::NotHappened;
use rafted_value::{CommandError, Replica, Role, Store, Value, messages, versions};
use tokio::time::{Instant, sleep};

use crate::cluster::{Command, Query, WAIT};
use crate::site::Site;

const THREE: [&str; 3] = ["n1", "n2", "n3"];

macro_rules! release {
    ($name:ident, $percent:literal, $on_leader:literal, { $($field:tt)* }, $more:expr) => {
        messages! { #[derive(Default)] struct $name { cents: u64, $($field)* } }

        impl Value for $name {
            versions!();
            const RUNS_ON_LEADER: bool = $on_leader;
            type Command = u64;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn command(&mut self, sale: u64) -> u64 {
                self.cents += sale * $percent / 100;
                let more: fn(&mut Self, u64) = $more;
                more(self, sale);
                self.cents
            }

            fn query(&self, (): ()) -> u64 {
                self.cents
            }
        }
    };
}

release!(Two, 2, false, {}, |_, _| ());
release!(Three, 3, false, {}, |_, _| ());
release!(OnLeader, 2, true, {}, |_, _| ());
release!(Audited, 3, true, { #[since(2)] large: u64 }, |ledger, sale| ledger.large += u64::from(sale > 100));

/// The endpoints and stores of three nodes. They stay open while their replicas restart.
pub struct Nodes(pub Vec<(Endpoint, Store)>, #[expect(dead_code, reason = "it owns the directories")] Site);

impl Nodes {
    pub async fn new() -> Self {
        let (site, mut nodes) = (Site::durable(), Vec::new());
        for name in THREE {
            nodes.push((site.endpoint(name).await, site.store(name).await));
        }
        Self(nodes, site)
    }

    pub async fn start<V: Value>(&self, node: usize, is_held: bool) -> Replica<V> {
        let members = THREE.iter().zip(&self.0);
        let builder = members.fold(Replica::builder("g"), |it, (name, node)| it.member(name, node.0.local_address()));
        builder.hold_upgrade(is_held).start(&self.0[node].1, &self.0[node].0).await.unwrap()
    }

    pub async fn start_all<V: Value>(&self, is_held: bool) -> [Replica<V>; 3] {
        let all = [self.start(0, is_held).await, self.start(1, is_held).await, self.start(2, is_held).await];
        for replica in &all {
            replica.ready().await.unwrap();
        }
        all
    }
}

pub async fn stop_all<V: Value>(replicas: &[Replica<V>]) {
    for replica in replicas {
        replica.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_wrong_value_reports_the_difference_and_is_replaced() {
    let nodes = Nodes::new().await;
    let (n1, n2) = (nodes.start::<Two>(0, false).await, nodes.start::<Two>(1, false).await);
    let n3 = nodes.start::<Three>(2, false).await;
    n3.ready().await.unwrap();
    n1.command(100).await.unwrap();
    n1.transfer_leadership("n3").await.unwrap();
    sleep(Duration::from_secs(70)).await;
    let problem = n3.health().await.problems.remove(0);
    assert!(problem.message.contains("one value is on n1, n2; another on n3"), "{problem}");
    assert_eq!((problem.code, problem.remedy), ("replicas_differ", Some("replace_replica")));

    assert!(n3.replace_replica("n1").await.unwrap().unwrap().exists());
    assert_eq!(n3.query_local(()).await, Ok(2));
    sleep(Duration::from_secs(70)).await;
    assert_eq!([n1.health().await, n2.health().await, n3.health().await], <[_; 3]>::default());
    n3.shutdown().await;
    stop_all(&[n1, n2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_hold_keeps_the_way_back_and_refuses_results_that_need_the_new_version() {
    let nodes = Nodes::new().await;
    let first = nodes.start_all::<OnLeader>(false).await;
    assert_eq!(first[0].command(100).await, Ok(2));
    stop_all(&first).await;

    let held = nodes.start_all::<Audited>(true).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(held[0].command(100).await, Ok(5));
    let refused = held[0].command(200).await.unwrap_err();
    assert!(matches!(refused, CommandError::NotHappened(NotHappened::VersionNotReadable { .. })), "{refused}");
    assert!(refused.to_string().contains("version 2 during a hold"), "{refused}");
    assert!(std::error::Error::source(&refused).is_none(), "a report must show the cause once");
    stop_all(&held).await;

    let back = nodes.start_all::<OnLeader>(false).await;
    assert_eq!(back[1].command(100).await, Ok(7));
    stop_all(&back).await;

    let held = nodes.start_all::<Audited>(true).await;
    held.iter().for_each(|replica| replica.hold_upgrade(false));
    assert_eq!(WAIT.until("the version begins", async || held[2].command(200).await.ok()).await, 13);
    stop_all(&held).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_when_it_stops_and_health_names_the_missing_members() {
    let mut site = Site::memory();
    site.grow(&["n2", "n3"]).await;
    let mut answers = site.replica("n2").watch(Query::All).into_stream();
    assert_eq!(answers.next().await, Some(Ok(vec![])));
    for name in ["n2", "n3"] {
        assert_eq!(site.replica(name).command(Command::Add(7)).run_once("order-1").await, Ok(1));
    }
    assert_eq!(answers.next().await, Some(Ok(vec![7])));

    let began = Instant::now();
    site.stop("n1").await;
    let leader = site.leader().await;
    assert!(began.elapsed() < Duration::from_millis(300), "{:?}", began.elapsed());
    let problem = WAIT.until("a problem", async || site.replica(&leader).health().await.problems.pop()).await;
    assert_eq!((problem.code, &*problem.subject), ("node_unreachable", "n1"));

    let follower = site.nodes.keys().find(|name| site.node(name).role() != Role::Leader).unwrap().clone();
    assert_eq!(site.all(&follower).await, [7]);
    site.stop(&leader).await;
    let stale = site.replica(&follower).query(Query::All).max_age(Duration::from_secs(600));
    assert_eq!(stale.await, Ok(vec![7]));
    assert_eq!(site.replica(&follower).health().await.problems[0].code, "group_leaderless");
    site.shutdown().await;
}
