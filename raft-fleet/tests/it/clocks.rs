//! Tests that log time passes at the right speed, whatever the machines' clocks show. Log time is the cluster's own
//! clock. It measures the purge window: how long a node may be unreachable before its replicas are replaced.

use std::time::Duration;

use raft_fleet::Fleet;
use raft_fleet::info::NodeState;
use raft_fleet::rafted_value::{Clock, TokioClock};
use tokio::time::{Instant, sleep};

use crate::harness::{crash, eventually, shutdown_all, simulated, start, start_each, within};

const HOUR: i64 = 3_600_000;
const WEEK: i64 = 7 * 24 * HOUR;
const WINDOW: Duration = Duration::from_secs(45);

/// Shifts the cluster leader's clock by `ahead_millis`, and later crashes another node. Returns how long the cluster
/// takes to declare that node dead, which makes it replace the node's replicas.
async fn purged_after(ahead_millis: i64) -> Duration {
    let world = simulated(3, 3).with_config(|config| config.with_purge_after(WINDOW));
    let clocks: Vec<TokioClock> = (0..3).map(|_| TokioClock::default()).collect();
    let mut fleets = start_each(0..clocks.len(), &|node| world.builder(node).test_clock(clocks[node].clone())).await;
    let leader = eventually("a leader", || fleets.iter().position(raft_fleet::Fleet::leads_cluster)).await;
    clocks[leader].set_ahead(ahead_millis);
    // Wait long enough for the shifted clock to affect log time.
    sleep(WINDOW).await;
    let gone = (leader + 1) % 3;
    let (name, crashed) = (world.name(gone), Instant::now());
    crash(fleets.remove(gone)).await;
    let is_dead = |fleet: &raft_fleet::Fleet| {
        fleet.nodes().into_iter().any(|node| node.name == name && node.state == NodeState::Dead)
    };
    while !is_dead(&fleets[0]) {
        assert!(crashed.elapsed() < 4 * WINDOW, "the crashed node was not declared dead in time");
        sleep(Duration::from_millis(500)).await;
    }
    let away = crashed.elapsed();
    shutdown_all(fleets).await;
    away
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_may_be_away_for_the_whole_window_whatever_the_leaders_clock_says() {
    for ahead in [HOUR, -HOUR] {
        let away = purged_after(ahead).await;
        let late = away.checked_sub(WINDOW);
        assert!(late.is_some_and(|late| late < Duration::from_secs(15)), "{ahead} ms ahead: replaced after {away:?}");
    }
}

fn time_of(fleet: &Fleet) -> Duration {
    Duration::from_millis(fleet.store().clock().wall().as_millis())
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn time_goes_on_while_clocks_are_set_right_and_nodes_restart_one_by_one() {
    for ahead in [-WEEK, WEEK] {
        let world = simulated(3, 3).on_disk();
        let clocks: Vec<TokioClock> = (0..3).map(|_| TokioClock::default()).collect();
        clocks.iter().for_each(|clock| clock.set_ahead(ahead));
        let open = async |node: usize| {
            let fleet = start(&|| world.builder(node).test_clock(clocks[node].clone())).await;
            within("ready", fleet.ready()).await.unwrap();
            fleet
        };
        let start_all = async || Vec::from(<[Fleet; 3]>::from(tokio::join!(open(0), open(1), open(2))));
        let mut fleets = start_all().await;
        let (begun, first) = (Instant::now(), time_of(&fleets[0]));
        clocks.iter().for_each(|clock| clock.set_ahead(0));
        sleep(Duration::from_secs(60)).await;
        for node in 0..3 {
            shutdown_all(vec![fleets.remove(0)]).await;
            fleets.push(open(node).await);
            for fleet in &fleets {
                let (passed, really) = (time_of(fleet) - first, begun.elapsed());
                let off = passed.abs_diff(really);
                assert!(off < Duration::from_secs(2), "{ahead} ms ahead, n{node} is back: {passed:?} in {really:?}");
            }
        }
        // Stop all nodes for a day. After the restart, the machines' clocks are the only measure of the time that
        // passed.
        let last = time_of(&fleets[0]);
        shutdown_all(fleets).await;
        sleep(Duration::from_secs(24 * 3_600)).await;
        let fleets = start_all().await;
        let right = Duration::from_millis(clocks[0].wall().as_millis());
        for fleet in &fleets {
            let time = time_of(fleet);
            if ahead < 0 {
                assert!(time.abs_diff(right) < Duration::from_secs(2), "log time is {time:?}, expected {right:?}");
            } else {
                assert!(time + Duration::from_secs(60) > last, "log time went back from {last:?} to {time:?}");
            }
        }
        shutdown_all(fleets).await;
    }
}
