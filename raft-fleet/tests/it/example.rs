//! Runs the example `counting`.

use std::time::Duration;

use crate::harness::{WAIT, World, shutdown_all};

/// The example, included as a module. The test calls `run`, so `main` is unused.
#[allow(dead_code)]
#[path = "../../examples/counting.rs"]
mod counting;

/// The timeout for the example. On an idle machine, the example needs at most 15 s, mostly to wait for elections.
const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn four_nodes_count_while_one_is_drained_and_one_killed() {
    tokio::time::timeout(DEADLINE, counting::run()).await.expect("the example finishes in time").unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_operator_saves_restores_and_configures_a_group_and_drains_a_node() {
    let world = World::new(3).fast().with(|_, builder| builder.group_type::<counting::Counter>("counter"));
    let (fleets, directory) = (world.start_all(0..3).await, tempfile::tempdir().unwrap());
    let operate = async |line: &str| {
        let line = line.replace("DIR", directory.path().to_str().unwrap());
        counting::operate(&fleets[0], &line).await.unwrap_or_else(|error| format!("error: {error}"))
    };
    for (line, expected) in [
        ("add a", "ok"),
        ("increment a\r\n", "1"),
        ("export a DIR/saved", "ok"),
        ("increment a", "2"),
        ("export a DIR/saved", "error: "),
        ("import a DIR/saved", "error: "),
        ("increment a", "3"),
        ("import b DIR/saved", "ok"),
        ("increment b", "2"),
        ("groups", "a: "),
        ("remove a", "ok"),
        ("heartbeat b 0", "error: timing"),
        ("heartbeat b 100", "ok"),
        ("replicas b 2", "ok"),
        ("remove-node n2", "error: node n2 is in use"),
        ("drain n2", "ok"),
        ("nodes", "n0: Active"),
        ("plan DIR/plan", ""),
        ("recover DIR/plan", "ok"),
        ("import c DIR/plan", "error: the file was not imported"),
        ("hold", "ok"),
        ("resume", "ok"),
        ("increment b", "3"),
        ("what", "error: unknown command"),
    ] {
        let output = operate(line).await;
        assert!(output.starts_with(expected), "{line}: {output}");
    }
    WAIT.until("the cluster is healthy", async || operate("health").await == "ok").await;
    shutdown_all(fleets).await;
}
