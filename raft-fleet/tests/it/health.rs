//! The calls with which a program watches its node and its groups.

use std::time::Duration;

use futures_util::StreamExt;
use testkit::recorder::Recorded;
use tokio::time::{sleep, timeout};

use crate::harness::{Int, WAIT, crash, increment, shutdown_all, simulated, within};

#[tokio::test(start_paused = true)]
async fn health_metrics_and_wait_safe_follow_a_node_that_fails_and_returns() {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let gauge = |name, label| recorded.number(name, &[label]).map(f64::from_bits);
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    within("safe", fleets[0].wait_safe()).await;
    assert_eq!(fleets[0].health().await.problems, []);

    crash(fleets.remove(2)).await;
    let problem = WAIT.until("a problem", async || fleets[0].health().await.problems.pop()).await;
    assert_eq!((problem.code, &*problem.subject), ("node_unreachable", "n2"), "{problem}");
    assert!(timeout(Duration::from_secs(20), fleets[0].wait_safe()).await.is_err());
    assert_eq!(gauge("raft_fleet_nodes", ("state", "unreachable")), Some(1.0));
    assert_eq!(gauge("raft_fleet_problems", ("severity", "warning")), Some(1.0));
    assert_eq!(gauge("raft_fleet_groups", ("state", "leaderless")), Some(0.0));

    fleets.extend(world.start_all([2]).await);
    within("safe", fleets[2].wait_safe()).await;
    WAIT.until("no problem", async || fleets[0].health().await.problems.is_empty()).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_health_and_metrics_name_the_silent_nodes() {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    within("safe", fleets[0].wait_safe()).await;
    for fleet in fleets.split_off(1) {
        crash(fleet).await;
    }
    sleep(Duration::from_secs(20)).await;
    let problems = fleets[0].health().await.problems;
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    assert_eq!((problem.code, problem.remedy), ("cut_off", None));
    assert!(
        problem.message.starts_with("n1 and n2 do not answer") && problem.message.contains("to g fail"),
        "{problem}"
    );
    assert_eq!(recorded.number("raft_fleet_nodes", &[("state", "unreachable")]).map(f64::from_bits), Some(2.0));

    fleets.extend(world.start_all(1..3).await);
    WAIT.until("no problem", async || fleets[0].health().await.problems.is_empty()).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_group_is_a_stream_that_lets_the_group_hibernate() {
    let world = simulated(3, 3).sleepy();
    let fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    let mut counts = world.connect("app").await.group::<Int>("g").watch(()).into_stream();
    for expected in 0..3 {
        assert_eq!(within("the count", counts.next()).await, Some(Ok(expected)));
        assert!(timeout(Duration::from_secs(40), counts.next()).await.is_err());
        assert_eq!(crate::harness::info(&fleets[0], "g").unwrap().state, raft_fleet::info::GroupState::Hibernating);
        increment(&fleets[1], "g").await;
        sleep(Duration::from_millis(10)).await;
    }
    assert!(fleets[0].group::<Int>("missing").watch(()).next().await.is_err());
    shutdown_all(fleets).await;
}
