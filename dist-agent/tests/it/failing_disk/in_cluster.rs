//! Tests how a cluster reacts when the syncs of one node hang or fail.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{Client, Cluster, START, until};

/// Starts three nodes with `faulty_sync.c`, which looks for its files in `faults`.
fn cluster_with_faults(faults: &Path) -> Cluster {
    let (source, library) = (faults.join("faulty_sync.c"), faults.join("faulty_sync.so"));
    fs::write(&source, include_str!("faulty_sync.c")).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap().success());
    let environment = [("LD_PRELOAD", library.to_str().unwrap()), ("FAULTS", faults.to_str().unwrap())];
    Cluster::with(Path::new(env!("CARGO_BIN_EXE_dist-agent")), &environment, 3, false, &[])
}

fn leads_a_group(client: &Client, node: &str) -> bool {
    client.get("/v1/groups").json()["groups"].as_array().unwrap().iter().any(|group| group["leader"] == node)
}

/// Waits until health lists a disk fault of `node`, and checks that the metrics show it, too.
fn wait_for_fault(client: &Client, node: &str, state: &str) {
    until(START, &format!("the disk is listed as {state}"), || {
        let problems = client.get("/v1/health").json()["problems"].take();
        let mut of_node = problems.as_array()?.iter().filter(|problem| problem["subject"] == node);
        of_node.any(|problem| problem["code"] == format!("disk_{state}")).then_some(())
    });
    let metrics = String::from_utf8(client.get("/metrics").body).unwrap();
    assert!(metrics.contains(&format!("raft_fleet_disk_faults{{node=\"{node}\",state=\"{state}\"}} 1")), "{metrics}");
}

#[test]
#[ignore = "long"]
fn other_nodes_report_a_disk_that_hangs_or_fails_and_take_over_its_groups() {
    let faults = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_faults(faults.path());
    let add_one = |client: &Client| {
        let (path, patient) = ("/v1/agents/default/counter/c/command", [("X-Timeout-Ms", "25000")]);
        client.send("POST", path, &patient, Some(br#"{"add": 1}"#)).expect(200).json()["reply"].take()
    };
    assert_eq!(add_one(cluster.client(0)), 1);
    let leader = cluster.client(0).get("/v1/agents/default/counter/c").json()["leader"].take();
    let name = leader.as_str().unwrap();
    let at = cluster.nodes.iter().position(|node| node.argument_after("--name") == name).unwrap();
    let (healthy, faulty) = (cluster.client(at + 1).clone(), &mut cluster.nodes[at]);
    let switch = faults.path().join(faulty.process().id().to_string());

    // No command follows, so the node must find the fault while it is idle.
    fs::write(switch.with_extension("hang"), "").unwrap();
    wait_for_fault(&healthy, name, "hung");
    faulty.wait_until_logged(&format!("the disk of {name} hangs"));
    let not_ready = faulty.client.get("/readyz").expect_error(503, "not_ready").json();
    assert!(not_ready["message"].as_str().unwrap().contains("hangs"), "{not_ready}");
    until(START, "the node leads no group", || (!leads_a_group(&healthy, name)).then_some(()));
    assert_eq!([add_one(&healthy), add_one(&faulty.client)], [2, 3]);
    let redundancy = || Some(healthy.get("/v1/redundancy")).filter(|answer| answer.status == 200);
    let hung = until(START, "the redundancy is known", redundancy).json();
    assert!(hung["safe"] == false && hung["may_fail"] == 0, "{hung}");

    fs::remove_file(switch.with_extension("hang")).unwrap();
    until(START, "the replicas catch up", || redundancy().filter(|answer| answer.json()["may_fail"] == 1));
    until(START, "the node leads again", || leads_a_group(&healthy, name).then_some(()));
    faulty.wait_until_ready();

    fs::write(switch.with_extension("fail"), "").unwrap();
    assert_eq!(add_one(&healthy), 4);
    assert_eq!(faulty.process().wait(START).code(), Some(1));
    wait_for_fault(&healthy, name, "failed");
}
