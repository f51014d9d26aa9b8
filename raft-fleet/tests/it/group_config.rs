//! Tests the Raft settings of a single group.

use std::time::Duration;

use raft_fleet::rafted_value::{GroupConfig, Role};
use raft_fleet::{Fleet, GroupError};
use tokio::time::Instant;

use crate::harness::{Int, WAIT, crash, eventually, increment, shutdown_all, simulated};

const ELECTION: Duration = Duration::from_secs(6);

fn slow() -> GroupConfig {
    let builder = GroupConfig::builder().heartbeat(Duration::from_secs(1)).election(ELECTION, ELECTION * 2);
    builder.max_command_bytes(100).build().unwrap()
}

fn all_use(fleets: &[Fleet], group: &str, config: &GroupConfig) -> bool {
    let mut statuses = fleets.iter().map(|fleet| fleet.replica_status(group));
    statuses.all(|status| status.is_some_and(|status| status.config == *config && !status.config_awaits_restart))
}

#[tokio::test(start_paused = true)]
async fn a_group_changes_its_timing_while_it_serves_and_still_hibernates_and_fails_over() {
    let world = simulated(3, 3).with_config(|config| config.with_sleep_after(Some(Duration::from_secs(2))));
    let mut fleets = world.start_all(0..3).await;
    for name in ["g", "other"] {
        assert_eq!(fleets[0].set_group_config(name, slow()).await, Err(GroupError::NotFound { name: name.into() }));
        fleets[0].add_group::<Int>(name, 3).await.unwrap();
    }
    assert!(matches!(fleets[0].set_group_config("cluster", slow()).await, Err(GroupError::NotFound { .. })));
    fleets[1].set_group_config("g", slow()).await.unwrap();
    let mut count = 0_i64;
    let serve = async || {
        let (is_applied, began) = (all_use(&fleets, "g", &slow()), Instant::now());
        assert_eq!(increment(&fleets[count as usize % 3], "g").await, count);
        assert!(began.elapsed() < ELECTION, "a command took {:?}", began.elapsed());
        count += 1;
        is_applied
    };
    WAIT.until("all replicas use the timing", serve).await;
    assert!(all_use(&fleets, "other", fleets[0].config().group()));

    let status = |fleet: &Fleet| fleet.replica_status("g").unwrap();
    eventually("the group hibernates", || fleets.iter().all(|fleet| status(fleet).is_asleep)).await;
    let leader = fleets.iter().position(|fleet| status(fleet).role == Role::Leader).unwrap();
    let died = Instant::now();
    crash(fleets.remove(leader)).await;
    assert_eq!(increment(&fleets[0], "g").await, count);
    assert!(died.elapsed() < ELECTION, "the failover took {:?}", died.elapsed());
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_settings_reach_new_replicas_and_survive_a_restart_during_a_held_upgrade() {
    let world = simulated(3, 3).on_disk().sleepy().upgraded();
    let fleets = world.start_all(0..3).await;
    let config = slow().with_snapshot_after_entries(2).unwrap();
    fleets[0].add_group::<Int>("g", 1).await.unwrap();
    fleets[0].set_group_config("g", config.clone()).await.unwrap();
    for count in 0..5 {
        assert_eq!(increment(&fleets[0], "g").await, count);
    }
    fleets[0].set_replicas("g", 3).await.unwrap();
    eventually("the new replicas use the settings", || all_use(&fleets, "g", &config)).await;
    shutdown_all(fleets).await;

    let fleets = world.start_all(0..3).await;
    assert_eq!(increment(&fleets[0], "g").await, 5);
    eventually("the settings are back", || all_use(&fleets, "g", &config)).await;
    let usual = fleets[0].config().group().clone();
    fleets[0].set_group_config("g", usual.clone()).await.unwrap();
    eventually("an idle group applies the usual settings", || all_use(&fleets, "g", &usual)).await;
    assert_eq!(increment(&fleets[0], "g").await, 6);
    shutdown_all(fleets).await;
}
