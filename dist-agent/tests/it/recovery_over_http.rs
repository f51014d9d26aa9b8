//! Tests the recovery of groups that have lost their majority, with the commands that an operator would run.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use crate::support::{Cluster, NodeProcess, program, run, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the commands that `recover-cluster --help` lists, in two parts: the commands to run while the nodes are
/// stopped, and the commands to run after the nodes have started.
fn printed_steps() -> (Vec<String>, Vec<String>) {
    let (code, help) = run(&["recover-cluster", "--help"]);
    assert_eq!(code, 0, "{help}");
    let commands = |text: &str| -> Vec<String> {
        let lines = text.lines().filter_map(|line| line.strip_prefix("  dist-agent "));
        lines.map(|line| line.split("  ").next().unwrap().to_owned()).collect()
    };
    let (stopped, started) = help.split_once("\nStart them").unwrap_or_else(|| panic!("{help}"));
    let steps = (commands(stopped), commands(started));
    assert!(steps.0.len() == 3 && steps.1.len() == 3, "{help}");
    steps
}

/// Runs a command from the help text as a shell would, after replacing its uppercase placeholders with `values`. If the
/// command fails, returns its output as the error.
fn follow(step: &str, values: &[(&str, &str)], http: &str) -> Result<(), String> {
    let (command, output) = step.split_once(" > ").map_or((step, None), |(command, output)| (command, Some(output)));
    let value = |word: &str| {
        let name = word.trim_end_matches("...");
        values.iter().find(|(placeholder, _)| *placeholder == name).map_or(word, |(_, value)| value).to_owned()
    };
    let mut program = program();
    program.env("DIST_AGENT_CTL_HTTP", http).args(command.split(' ').map(value)).stdout(Stdio::piped());
    let done = program.output().unwrap();
    if let Some(output) = output {
        std::fs::write(value(output), &done.stdout).unwrap();
    }
    let printed = [done.stdout, done.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    if done.status.success() { Ok(()) } else { Err(format!("{step}: {printed}")) }
}

#[test]
#[ignore = "long"]
fn a_cluster_of_two_that_lost_one_for_good_has_all_its_data_after_the_steps_that_the_help_prints() {
    let mut cluster = Cluster::start(2, false, &[]);
    let slow = [("X-Timeout-Ms", "30000")];
    cluster.client(0).send("PUT", "/v1/keyspaces/demo", &slow, Some(b"{\"min_shards\": 4}")).expect(201);
    for number in 0..20 {
        cluster.client(number).put(&format!("/v1/kv/demo/k{number}"), number.to_string()).expect(204);
    }
    let settled = || {
        let groups = cluster.client(1).get("/v1/groups").expect(200).json()["groups"].as_array()?.clone();
        let has_both = |group: &Value| group["replicas"].as_array().is_some_and(|replicas| replicas.len() == 2);
        let names = groups.iter().map(|group| group["name"].as_str().unwrap().to_owned());
        groups.iter().all(has_both).then(|| names.collect::<Vec<_>>())
    };
    let groups = until(TIMEOUT, "two replicas of each group", settled);
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.nodes[0].argument_after("--data-dir")).unwrap();
    cluster.nodes[1].kill();

    let (directory, http) = (cluster.nodes[1].argument_after("--data-dir"), cluster.nodes[1].argument_after("--http"));
    let files = ["report", "plan", "groups"].map(|name| cluster.directory().join(name).display().to_string());
    let [report, plan, planned] = files.each_ref().map(String::as_str);
    let values = [("DIR", &*directory), ("REPORT", report), ("PLAN", plan), ("GROUPS", planned), ("NODE", "n1")];
    let (stopped, started) = printed_steps();
    for step in stopped {
        follow(&step, &values, &http).unwrap();
    }
    cluster.nodes[1].start();
    for step in started {
        // Retry each step, because a node that has just started answers that it is not ready yet.
        let mut printed = String::new();
        let done = || follow(&step, &values, &http).map_err(|error| printed = error).ok();
        until(TIMEOUT, &step, done);
        println!("{printed}");
    }
    let text = std::fs::read_to_string(planned).unwrap();
    for group in groups {
        assert!(text.contains(&format!("group {group}: goes on with n2\n")), "{group} is not in the plan:\n{text}");
    }
    cluster.nodes[1].wait_until_ready();
    for number in 0..20 {
        let read = cluster.nodes[1].client.get(&format!("/v1/kv/demo/k{number}")).expect(200);
        assert_eq!(read.body, number.to_string().as_bytes());
    }
    let nodes = cluster.nodes[1].client.get("/v1/nodes").expect(200).json();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1, "{nodes}");
}

/// Runs a `ctl` command against one node. Returns the command's exit code and output.
fn ctl(http: &str, arguments: &[&str]) -> (i32, String) {
    let mut command = program();
    let output = command.stdout(Stdio::piped()).args(["ctl", "--http", http]).args(arguments).output().unwrap();
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    (output.status.code().unwrap(), text)
}

/// Returns the group of the keyspace `demo`, and the indexes of the nodes with its replicas.
fn shard(cluster: &Cluster) -> (String, Vec<usize>) {
    let shards = cluster.client(0).get("/v1/keyspaces/demo/shards").expect(200).json();
    let name = shards["shards"][0]["group"].as_str().unwrap().to_owned();
    let groups = || {
        let groups = cluster.client(0).get("/v1/groups").expect(200).json();
        let group = groups["groups"].as_array().unwrap().iter().find(|group| group["name"] == name.as_str())?.clone();
        let replicas: Vec<usize> =
            group["replicas"].as_array()?.iter().filter_map(|node| node.as_str()?[1..].parse().ok()).collect();
        (replicas.len() == 3).then_some(replicas)
    };
    let replicas = until(TIMEOUT, "three replicas", groups);
    (name, replicas.into_iter().map(|number| number - 1).collect())
}

#[test]
#[ignore = "long"]
fn groups_without_a_majority_continue_after_the_plan_of_ctl_is_applied() {
    recover(|node| node.kill(), NodeProcess::start);
}

/// The missing members are paused instead of killed, so when they resume, they still act as members of the group.
#[test]
#[ignore = "long"]
fn returning_members_drop_a_group_that_was_recovered_without_them() {
    recover(|node| node.process().signal("STOP"), |node| node.process().signal("CONT"));
}

fn recover(leave: fn(&mut NodeProcess), return_: fn(&mut NodeProcess)) {
    let mut cluster = Cluster::start(5, false, &[]);
    let slow = [("X-Timeout-Ms", "30000")];
    let one_shard = b"{\"min_shards\": 1, \"max_shards\": 1, \"replicas\": 3}";
    cluster.client(0).send("PUT", "/v1/keyspaces/demo", &slow, Some(one_shard)).expect(201);
    for number in 0..20 {
        cluster.client(number).put(&format!("/v1/kv/demo/k{number}"), number.to_string()).expect(204);
    }
    let (group, replicas) = shard(&cluster);
    let (stays, gone) = (replicas[0], &replicas[1..]);
    for &node in gone {
        leave(&mut cluster.nodes[node]);
    }
    let http = cluster.nodes[stays].argument_after("--http");
    // One of the missing nodes may have led the cluster group. Until that group has a new leader, `remove` cannot check
    // the other groups, and asks for a retry.
    let remove = || ctl(&http, &["remove", &format!("n{}", gone[0] + 1)]);
    let checked = || Some(remove()).filter(|(_, text)| !text.contains("it is not known yet"));
    let (code, text) = until(TIMEOUT, "`remove` has checked the groups", checked);
    assert!(code == 1 && text.contains(&group) && text.contains("--force"), "`remove` must ask for --force: {text}");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plan");
    let file = file.to_str().unwrap();
    let planned = || {
        let (code, text) = ctl(&http, &["recover", "--plan"]);
        (code == 0 && text.contains(&format!("group {group}: goes on with"))).then_some(text)
    };
    let text = until(TIMEOUT, "a plan for the group", planned);
    assert!(text.contains("MAY BE LOST") && text.contains(&format!("group {group} has no leader")), "{text}");
    std::fs::write(file, &text).unwrap();
    let (code, text) = ctl(&http, &["recover", "--apply", file]);
    assert_eq!(code, 0, "{text}");
    // Repeat the recovery until the plan is empty. Losing these nodes may have left other groups without a majority
    // too, and the cluster may notice that only later.
    until(TIMEOUT, "nothing more to recover", || {
        let (code, text) = ctl(&http, &["--output", "json", "recover", "--plan"]);
        let plan: Value = serde_json::from_str(&text).unwrap_or_default();
        if code == 0 && plan["groups"].as_array()?.is_empty() {
            return Some(());
        }
        std::fs::write(file, &text).unwrap();
        ctl(&http, &["recover", "--apply", file]);
        None
    });
    for number in 0..20 {
        let path = format!("/v1/kv/demo/k{number}");
        let read = || cluster.nodes[stays].client.try_get(&path).filter(|response| response.status == 200);
        assert_eq!(until(TIMEOUT, "the key is readable", read).body, number.to_string().as_bytes());
    }
    // Write a new value, and then bring the missing nodes back. Their stale data must not replace the new value.
    let write = || {
        let written = cluster.nodes[stays].client.try_send("PUT", "/v1/kv/demo/k0", &slow, Some(b"new"));
        written.filter(|response| response.status == 204)
    };
    until(TIMEOUT, "a write succeeds", write);
    for &node in gone {
        return_(&mut cluster.nodes[node]);
    }
    for &node in gone {
        cluster.nodes[node].wait_until_ready();
        let read = || cluster.nodes[node].client.try_get("/v1/kv/demo/k0").filter(|response| response.status == 200);
        until(TIMEOUT, "the node returns the new value", || (read()?.body == b"new").then_some(()));
        cluster.nodes[node].client.send("PUT", "/v1/kv/demo/k1", &slow, Some(b"newer")).expect(204);
        assert_eq!(cluster.nodes[stays].client.get("/v1/kv/demo/k1").expect(200).body, b"newer");
    }
    let (code, text) = ctl(&http, &["recover", "--apply", "no such file"]);
    assert!(code == 1 && text.contains("no such file"), "{text}");
    assert_eq!(ctl(&http, &["recover"]).0, 2, "`recover` needs `--plan` or `--apply`");
}
