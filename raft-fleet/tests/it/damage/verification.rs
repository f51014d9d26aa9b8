//! Tests of damage that no request meets, and of the copies that are kept because of it.

use raft_fleet::FleetConfig;
use tokio::time::sleep;

use super::*;

const INTERVAL: Duration = Duration::from_secs(2);

fn verifying_world() -> World {
    world().with_config(|config| {
        let builder = FleetConfig::builder().group(config.group().clone()).sleep_after(config.sleep_after());
        builder.reconcile_interval(config.reconcile_interval()).verify_every(INTERVAL).build()
    })
}

async fn two_passes(fleet: &Fleet) {
    let later = fleet.store().clock().wall().saturating_add(INTERVAL);
    eventually("a later pass ends", || fleet.file_verification().unwrap().verified_at > Some(later)).await;
}

/// Damages the tables of the followers, and makes both notice it.
async fn stop_followers(world: &World, fleets: &[Fleet], leader: usize) -> Vec<(usize, PathBuf)> {
    let damaged: Vec<_> = (0..3).filter(|node| *node != leader).map(|node| (node, flip(world, node))).collect();
    assert_eq!(add(&fleets[leader], 0).await, 2);
    WAIT.until("the group has no leader", async || !fleets[leader].leaderless_groups().await.is_empty()).await;
    damaged
}

#[tokio::test(start_paused = true)]
async fn an_unread_bit_of_a_sleeping_leader_is_found_and_its_replica_rebuilt() {
    let world = verifying_world();
    let (fleets, node) = filled(&world, 3, 2).await;
    two_passes(&fleets[node]).await;
    let (old, file) = (voter(&fleets[node], "g").await, flip(&world, node));
    until_replaced(&fleets[node], old, file).await;
    assert_eq!(add(&fleets[node], 0).await, 2);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_damaged_replica_runs_while_its_group_needs_it() {
    let world = verifying_world();
    let (mut fleets, _) = filled(&world, 3, 2).await;
    crash(fleets.remove(2)).await;
    let (old, file) = (voter(&fleets[0], "g").await, flip(&world, 0));
    until_listed(&fleets[0], false).await;
    two_passes(&fleets[0]).await;
    assert!(fleets[0].damaged_replicas()[0].is_running && leader(&fleets[0], "g").is_some());
    fleets.extend(world.start_all([2]).await);
    until_replaced(&fleets[0], old, file).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_missing_snapshot_is_written_again_from_memory() {
    // Without a limit on memory, the rows stay in the snapshot.
    let world = verifying_world().with(|_, builder| builder.store_config(StoreConfig::default()));
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Rows>("g", 1).await.unwrap();
    for rows in [4, 0, 0, 0, 0, 0, 0, 0, 0, 0] {
        add(&fleets[0], rows).await;
    }
    let node = fleets.iter().position(|fleet| !fleet.store().replicas_of("g").is_empty()).unwrap();
    two_passes(&fleets[node]).await;
    let file = fs::read_dir(world.directory(node).join("snapshots")).unwrap().next().unwrap().unwrap().path();
    fs::remove_file(file).unwrap();
    until_listed(&fleets[node], true).await;
    crash(fleets.remove(node)).await;
    fleets.extend(world.start_all([node]).await);
    assert_eq!(add(&fleets[0], 0).await, 4);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_recovery_does_not_rely_on_a_survivor_with_unread_damage() {
    let world = world();
    let (fleets, survivor) = filled(&world, 3, 2).await;
    stop_followers(&world, &fleets, survivor).await;
    flip(&world, survivor);
    let plan = fleets[survivor].recovery_plan().await.unwrap();
    assert!(plan.groups.is_empty() && plan.hopeless[0].reason.contains("intact"), "{plan}");
    until_listed(&fleets[survivor], false).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn abandoned_copies_stay_if_the_survivor_fails_and_a_purge_names_them() {
    let world = world();
    let (mut fleets, survivor) = filled(&world, 3, 2).await;
    let damaged = stop_followers(&world, &fleets, survivor).await;
    let restarted = damaged[0].0;
    let name = format!("{} of g", fleets[restarted].store().replicas_of("g")[0].replica);
    eventually("the loss is recorded", || fleets[survivor].known_leaderless().contains_key("g")).await;
    let plan = fleets[survivor].recovery_plan().await.unwrap();
    flip(&world, survivor);
    let outcome = fleets[survivor].recover(&plan).await.unwrap().remove(0).1;
    assert!(matches!(outcome, RecoveryOutcome::Recovered | RecoveryOutcome::Begun), "{outcome}");
    until_listed(&fleets[survivor], false).await;
    crash(fleets.remove(restarted)).await;
    fleets.extend(world.start_all([restarted]).await);
    until_listed(&fleets[2], false).await;
    let since = Some(fleets[0].purge(None, DEADLINE).await.unwrap().since);
    sleep(MINUTE / 2).await;
    let names_it = async || {
        let report = fleets[0].purge(since, DEADLINE).await.unwrap();
        report.failed.iter().any(|(_, reason)| reason.contains(&name)).then_some(()).ok_or(format!("{report:?}"))
    };
    WAIT.until("the purge names the kept replica", names_it).await;
    assert!(damaged.iter().all(|(_, file)| file.exists()));
    fleets[0].remove_group("g").await.unwrap();
    eventually("a removed group keeps no copy", || !damaged.iter().any(|(_, file)| file.exists())).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn two_followers_with_unread_damage_are_rebuilt_one_after_the_other() {
    let world = verifying_world();
    let (fleets, intact) = filled(&world, 3, 2).await;
    two_passes(&fleets[intact]).await;
    let files: Vec<_> = (0..3).filter(|node| *node != intact).map(|node| flip(&world, node)).collect();
    eventually("the damaged files are deleted", || !files.iter().any(|file| file.exists())).await;
    assert_eq!(add(&fleets[intact], 0).await, 2);
    shutdown_all(fleets).await;
}
