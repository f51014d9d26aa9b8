//! Tests of changes to a group's settings. Once committed, the new settings apply on every member, and override the
//! settings that the member was started with.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rafted_value::encoded::{encode_command, encode_config_change};
use rafted_value::error::NotHappened;
use rafted_value::hosting::ProposeError;
use rafted_value::{CommandError, GroupConfig, Role, Status};

use crate::cluster::{Cluster, Command, GROUP, Journal, TIMEOUT, eventually, wall};
use crate::site::Site;

const THREE: [&str; 3] = ["n1", "n2", "n3"];

fn other() -> GroupConfig {
    let ms = Duration::from_millis;
    let config = GroupConfig::default().with_max_command_bytes(2_000).unwrap();
    config.with_timing(ms(60), ms(200), ms(400)).unwrap()
}

async fn change(cluster: &Cluster, through: &str, config: &GroupConfig) -> Result<(), CommandError> {
    let open = cluster.session.open(wall(), TIMEOUT).await;
    cluster.client(through).change_config(GROUP, config, open.id(), TIMEOUT).await
}

fn status(cluster: &Cluster, name: &str) -> Status {
    cluster.nodes[name].replica.status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_through_any_member_reaches_all() {
    let mut site = Site::memory();
    site.grow(&["n2", "n3"]).await;
    assert_eq!(site.replica("n1").status().config, GroupConfig::default());
    for (name, bytes) in [("n3", 900), ("n1", 800), ("n2", 700)] {
        let config = GroupConfig::default().with_max_command_bytes(bytes).unwrap();
        site.replica(name).change_config(config.clone()).timeout(TIMEOUT).await.unwrap();
        for member in THREE {
            eventually("the member has the settings", || site.replica(member).status().config == config).await;
            assert!(!site.replica(member).status().config_awaits_restart, "this setting must need no restart");
        }
    }
    site.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn settings_survive_restarts_and_snapshots_and_timing_applies_after_a_restart() {
    let started_with = GroupConfig::default().with_snapshot_after_entries(50).unwrap();
    let mut cluster = Cluster::durable(&THREE, started_with).await;
    cluster.add("n1", 0).await.unwrap();
    let agreed = other().with_snapshot_after_entries(40).unwrap();
    change(&cluster, "n2", &agreed).await.unwrap();
    for name in THREE {
        eventually("the member has the settings", || status(&cluster, name).config == agreed).await;
        assert!(status(&cluster, name).config_awaits_restart, "new timing must wait for a restart");
    }
    // The restarted members read the settings from the log in round 1, and from a snapshot in round 2. In round 3, they
    // read a snapshot of a state that was itself loaded from a snapshot.
    for round in 1..=3 {
        for name in THREE {
            cluster.stop(name).await;
        }
        for name in THREE {
            cluster.start(name).await;
        }
        cluster.add("n1", round).await.unwrap();
        for name in THREE {
            eventually("the settings survive the restart", || status(&cluster, name).config == agreed).await;
            assert!(!status(&cluster, name).config_awaits_restart, "round {round}");
        }
        let before = status(&cluster, "n2").snapshot;
        for n in 0..60 {
            cluster.add("n1", n).await.unwrap();
        }
        eventually("a snapshot", || status(&cluster, "n2").snapshot > before).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_that_joins_late_has_them_from_the_log_or_from_a_snapshot() {
    for commands in [1, 200] {
        let started_with = GroupConfig::default().with_snapshot_after_entries(50).unwrap();
        let agreed = other().with_snapshot_after_entries(50).unwrap();
        let mut cluster = Cluster::durable(&THREE, started_with).await;
        change(&cluster, "n3", &agreed).await.unwrap();
        for n in 0..commands {
            cluster.add("n1", n).await.unwrap();
        }
        let leader = cluster.wait_leader().await;
        if commands > 100 {
            eventually("the leader takes a snapshot", || status(&cluster, &leader).snapshot.is_some()).await;
        }
        cluster.start("n4").await;
        assert_ne!(status(&cluster, "n4").config, agreed);
        let (id, member) = (cluster.nodes["n4"].replica.spec().replica, cluster.member("n4"));
        let position = status(&cluster, &leader).members.position;
        cluster.nodes[&leader].replica.add_learner(id, member, position).await.unwrap();
        eventually("the member has the settings", || status(&cluster, "n4").config == agreed).await;
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_retry_of_former_settings_does_not_set_the_timing_at_a_restart() {
    let mut cluster = Cluster::durable(&["n1"], GroupConfig::default()).await;
    {
        let open = cluster.session.open(wall(), TIMEOUT).await;
        cluster.client("n1").change_config(GROUP, &GroupConfig::default(), open.id(), TIMEOUT).await.unwrap();
        change(&cluster, "n1", &other()).await.unwrap();
        cluster.client("n1").change_config(GROUP, &GroupConfig::default(), open.id(), TIMEOUT).await.unwrap();
    }
    cluster.add("n1", 1).await.unwrap();
    cluster.stop("n1").await;
    cluster.start("n1").await;
    cluster.add("n1", 2).await.unwrap();
    let after = status(&cluster, "n1");
    assert_eq!((after.config, after.config_awaits_restart), (other(), false));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_over_the_agreed_bound_is_refused_by_every_member_until_it_is_raised() {
    let cluster = Cluster::memory(&THREE).await;
    let command = encode_command::<Journal>(&Command::Add(1), None, 0).unwrap();
    change(&cluster, "n1", &GroupConfig::default().with_max_command_bytes(1).unwrap()).await.unwrap();
    for name in THREE {
        eventually("the member has the settings", || status(&cluster, name).config.max_command_bytes() == 1).await;
        let too_large = cluster.client(name).command(GROUP, command.clone(), TIMEOUT).await.unwrap_err();
        assert!(
            matches!(too_large, CommandError::NotHappened(NotHappened::TooLarge { max_bytes: 1, .. })),
            "{too_large}"
        );
        // The replica also refuses the command if the caller bypasses the client, whether or not the replica leads.
        let too_large = cluster.nodes[name].replica.propose(command.clone(), TIMEOUT).await.unwrap_err();
        assert!(
            matches!(too_large, ProposeError::Command(CommandError::NotHappened(NotHappened::TooLarge { .. }))),
            "{too_large:?}"
        );
    }
    // The command that changes the settings is larger than the limit of 1 byte, but must still be accepted.
    change(&cluster, "n2", &GroupConfig::default()).await.unwrap();
    cluster.client("n3").command(GROUP, command, TIMEOUT).await.unwrap();
    let more = 2 * GroupConfig::default().max_command_bytes();
    change(&cluster, "n2", &GroupConfig::default().with_max_command_bytes(more).unwrap()).await.unwrap();
    let large =
        Bytes::from([&encode_command::<Journal>(&Command::Add(1), None, 0).unwrap()[..64], &vec![0xA5; more]].concat());
    for name in THREE {
        eventually("the member has the settings", || status(&cluster, name).config.max_command_bytes() == more).await;
        let unread = cluster.client(name).command(GROUP, large.clone(), TIMEOUT).await.unwrap_err();
        assert!(
            matches!(unread, CommandError::NotHappened(NotHappened::Malformed(_))),
            "the command must be refused as malformed, not as too large: {unread}"
        );
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agreed_number_of_commands_waits_at_a_leader_and_no_more() {
    let cluster = Cluster::memory(&THREE).await;
    change(&cluster, "n1", &GroupConfig::default().with_max_queued_commands(2).unwrap()).await.unwrap();
    let leader = cluster.wait_leader().await;
    cluster.hub.isolate(&leader, &THREE);
    let command = encode_command::<Journal>(&Command::Add(1), None, 0).unwrap();
    let propose = || cluster.nodes[&leader].replica.propose(command.clone(), Duration::from_millis(300));
    let (first, second, third) = tokio::join!(propose(), propose(), propose());
    let overloaded = CommandError::NotHappened(NotHappened::Overloaded { group: GROUP.into(), queued: 2 });
    let overloaded = Err(ProposeError::Command(overloaded));
    let refused = [first, second, third].iter().filter(|outcome| **outcome == overloaded).count();
    assert_eq!(refused, 1);
    // Once the queued commands are answered, the queue has room again.
    cluster.hub.heal();
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = cluster.add(&leader, 2).await {
        let is_full = matches!(error, CommandError::NotHappened(NotHappened::Overloaded { .. }));
        assert!(is_full && Instant::now() < deadline, "{error}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_arrives_twice_is_made_once() {
    let cluster = Cluster::memory(&["n1"]).await;
    let first = cluster.session.open(wall(), TIMEOUT).await;
    let bytes = encode_config_change(&other(), first.id());
    let client = cluster.client("n1");
    client.command(GROUP, bytes.clone(), TIMEOUT).await.unwrap();
    change(&cluster, "n1", &GroupConfig::default()).await.unwrap();
    client.command(GROUP, bytes, TIMEOUT).await.unwrap();
    assert_eq!(status(&cluster, "n1").config, GroupConfig::default());
    assert_eq!(status(&cluster, "n1").role, Role::Leader);
    cluster.shutdown().await;
}
