//! Flips bits in the files of the real storage engine, on running and on stopped nodes.

mod salvaging;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::{Client, Cluster, NodeProcess, START, until};

/// The keys are several times larger than a node's cache.
const KEYS: u64 = 100;
const PATIENT: [(&str, &str); 1] = [("X-Timeout-Ms", "30000")];

/// Returns 20 KB that cannot be compressed.
fn value(key: u64) -> Vec<u8> {
    let states =
        std::iter::successors(Some(key + 1), |state| Some(state.wrapping_mul(0x5851_f42d_4c95_7f2d) ^ (state >> 29)));
    states.take(2_500).flat_map(u64::to_le_bytes).collect()
}

fn filled(nodes: usize, verify_every: &str) -> Cluster {
    let cluster = Cluster::start(nodes, false, &["--max-memory", "1MiB", "--verify-every", verify_every]);
    let client = cluster.client(0);
    client.send("PUT", "/v1/keyspaces/demo", &PATIENT, Some(br#"{"min_shards": 1, "max_shards": 1}"#)).expect(201);
    for key in 0..KEYS {
        client.send("PUT", &format!("/v1/kv/demo/{key}"), &PATIENT, Some(&value(key))).expect(204);
    }
    cluster
}

fn read_all(client: &Client) {
    for key in 0..KEYS {
        let read = client.send("GET", &format!("/v1/kv/demo/{key}"), &PATIENT, None).expect(200);
        assert!(read.body == value(key), "key {key} has a wrong value");
    }
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flatten().flat_map(|entry| files_below(&entry.path())).collect()
}

/// Flips one bit in each `distance` bytes of the large files of a node's tables. Returns these files.
fn flip_bits(node: &NodeProcess, distance: usize) -> Vec<PathBuf> {
    // A compaction may remove a file meanwhile.
    let flip = |file: &PathBuf| {
        let mut content = fs::read(file).ok().filter(|content| content.len() > 20_000)?;
        content.iter_mut().skip(1_000).step_by(distance).for_each(|byte| *byte ^= 1);
        File::options().write(true).open(file).ok()?.write_all(&content).ok()
    };
    let mut files = files_below(&Path::new(&node.argument_after("--data-dir")).join("tables"));
    files.retain(|file| flip(file).is_some());
    assert!(!files.is_empty());
    files
}

fn until_reported(client: &Client, node: &NodeProcess, words: &str) -> Value {
    until(START, "health names the damage", || {
        let health = client.try_get("/v1/health").ok_or("no answer")?.json();
        let is_meant = |problem: &&Value| {
            problem["code"] == "replica_damaged"
                && problem["subject"] == node.argument_after("--name")
                && problem["message"].as_str().unwrap().contains(words)
        };
        health["problems"].as_array().into_iter().flatten().find(is_meant).cloned().ok_or(health.to_string())
    })
}

fn until_rebuilt(cluster: &Cluster, at: usize, files: &[PathBuf]) {
    let client = cluster.client(at + 1);
    until_reported(client, &cluster.nodes[at], "no longer uses these files");
    until(START, "the damaged files are deleted", || !files.iter().any(|file| file.exists()));
    until(START, "a node may fail again", || client.get("/v1/redundancy").json()["may_fail"] == 1);
    cluster.nodes[at].wait_until_ready();
}

fn leader(cluster: &Cluster) -> Option<usize> {
    let shards = cluster.client(0).get("/v1/keyspaces/demo/shards").json();
    let groups = cluster.client(0).get("/v1/groups").json();
    let group = groups["groups"].as_array()?.iter().find(|group| group["name"] == shards["shards"][0]["group"])?;
    cluster.nodes.iter().position(|node| group["leader"] == node.argument_after("--name"))
}

#[test]
#[ignore = "long"]
fn damaged_replicas_give_no_wrong_answer_and_are_rebuilt() {
    let mut cluster = filled(3, "24h");
    let first = until(START, "the shard has a leader", || leader(&cluster));
    let files = flip_bits(&cluster.nodes[first], 50_000);
    read_all(cluster.client(first));
    until_rebuilt(&cluster, first, &files);

    // With this much damage, the table cannot be opened.
    let second = (first + 1) % 3;
    cluster.nodes[second].kill();
    let files = flip_bits(&cluster.nodes[second], 50);
    cluster.nodes[second].start();
    until_rebuilt(&cluster, second, &files);

    // Only the two rebuilt replicas are left.
    cluster.nodes[(first + 2) % 3].kill();
    read_all(cluster.client(second));
}

#[test]
#[ignore = "long"]
fn a_single_node_keeps_its_damaged_files_and_serves_its_other_groups() {
    let mut cluster = filled(1, "24h");
    let node = &mut cluster.nodes[0];
    node.kill();
    let files = flip_bits(node, 50);
    node.start();
    assert_eq!(until_reported(&node.client, node, "restore a backup")["severity"], "critical");
    node.client.send("POST", "/v1/agents/default/counter/c/command", &PATIENT, Some(br#"{"add": 1}"#)).expect(200);
    node.client.send("GET", "/v1/kv/demo/0", &[("X-Timeout-Ms", "500")], None).expect(503);
    assert!(files.iter().any(|file| file.exists()));
}

#[test]
#[ignore = "long"]
fn a_single_node_reports_unread_damage_also_after_a_restart() {
    let mut cluster = filled(1, "1s");
    let node = &mut cluster.nodes[0];
    let results = Path::new(&node.argument_after("--data-dir")).join("verified");
    until(START, "the metrics show a verification", || {
        let metrics = String::from_utf8_lossy(&node.client.get("/metrics").body).into_owned();
        metrics
            .lines()
            .filter_map(|line| line.strip_prefix("dist_agent_files_verified_timestamp_seconds "))
            .any(|time| time != "0")
    });
    assert!(!node.client.get("/v1/health").json().to_string().contains("damaged"));
    // On a running node, a compaction could replace the damaged files.
    node.kill();
    flip_bits(node, usize::MAX);
    node.start();
    assert_eq!(until_reported(&node.client, node, "dist-agent salvage")["severity"], "critical");
    until(START, "the damage is stored", || fs::read_to_string(&results).unwrap().contains("damaged"));
    node.kill();
    node.start();
    let first = until(START, "health answers", || node.client.try_get("/v1/health")?.json().get("problems").cloned());
    assert!(first.to_string().contains("replica_damaged"), "{first}");
}
