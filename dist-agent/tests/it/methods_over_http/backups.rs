//! Tests backups of collections and named timers.

use dist_agent_backup::format::Block;

use super::*;
use crate::support::{read_backup, write_unsealed_backup};

/// The rows of a large list, which take 3 MB, and so need several blocks.
const LARGE_ROWS: usize = 60;

fn append_large(client: &Client, key: &str, letter: &str) {
    reply(client, &format!("list/{key}"), &json!({"append": {"value": letter.repeat(50_000), "keep": LARGE_ROWS}}));
}

/// Starts a node that has the list `large`. Also returns a path for its backup.
fn start_with_large_list(letter: &str) -> (Cluster, String) {
    let cluster = start(&[]);
    (0..LARGE_ROWS).for_each(|_| append_large(cluster.client(0), "large", letter));
    let file = cluster.directory().join("backup").display().to_string();
    (cluster, file)
}

#[track_caller]
fn expect_ctl(client: &Client, line: &str, (code, part): (i32, &str)) {
    let found = ctl(client, line);
    assert!(found.0 == code && found.1.contains(part), "{line}: {found:?}");
}

#[test]
#[ignore = "long"]
fn lists_and_timers_are_restored_kept_and_replaced() {
    let (cluster, file) = start_with_large_list("a");
    let client = cluster.client(0);
    (0..10).for_each(|_| append_large(client, "medium", "m"));
    let keys = Vec::from_iter((0..20).map(|key| key.to_string()).chain(["large".into(), "medium".into()]));
    for key in &keys {
        reply(client, &format!("list/{key}"), &json!({"append": {"value": key}}));
    }
    let late = reply(client, "schedule/s", &json!({"set": {"name": "late", "after_ms": 3_600_000}}));
    reply(client, "schedule/s", &json!({"set": {"name": "beat", "every_ms": 1_000}}));
    let all = |client| Vec::from_iter(keys.iter().map(|key| rows(client, key, "")));
    let saved = all(client);
    expect_ctl(client, &format!("backup {file}"), (0, "23 agents"));
    for check in ["--check", "--dry-run"] {
        expect_ctl(client, &format!("restore {check} {file}"), (0, "23 agents"));
    }

    let other = Cluster::start(3, true, &[]);
    let client = other.client(1);
    expect_ctl(client, &format!("restore --go-live {file}"), (0, "23 agents are restored"));
    assert!(all(other.client(2)) == saved);
    assert_eq!(answer(client, "schedule/s", &json!("pending"))[1], json!({"name": "late", "at_ms": late}));
    let beats = || client.get("/v1/agents/q/schedule/s").json()["collections"][0]["rows"].as_u64().unwrap();
    let before = beats();
    until(START, "the restored timer fires", || (beats() > before).then_some(()));
    assert_eq!(reply(client, "list/large", &json!({"append": {"value": 1}})), LARGE_ROWS + 1);
    assert_eq!(reply(client, "list/0", &json!({"append": {"value": 1}})), 1);
    let changed = all(client);
    expect_ctl(client, &format!("restore --keep-existing {file}"), (0, "23 agents already existed"));
    assert!(all(client) == changed);
    for _ in 0..2 {
        expect_ctl(client, &format!("restore --replace {file}"), (0, "23 agents are restored"));
        assert!(all(client) == saved);
    }
    let arguments = ["ctl", "--http", &client.address.to_string(), "--output", "json", "rows", "q", "list", "large"];
    let printed = program().args(arguments).arg("items").stdout(std::process::Stdio::piped()).output().unwrap().stdout;
    let printed = serde_json::Deserializer::from_slice(&printed).into_iter::<Value>().map(Result::unwrap);
    assert!(printed.eq(rows(client, "large", "")), "ctl prints all pages");
}

#[test]
#[ignore = "long"]
fn a_list_that_takes_writes_is_saved_as_of_one_moment() {
    let ((cluster, file), other) = (start_with_large_list("a"), Cluster::start(1, true, &[]));
    let (client, other) = (cluster.client(0), other.client(0));
    std::thread::scope(|scope| {
        let saving = scope.spawn(|| expect_ctl(client, &format!("backup {file}"), (0, "1 agents")));
        while !saving.is_finished() {
            append_large(client, "large", "b");
        }
    });
    expect_ctl(other, &format!("restore --replace {file}"), (0, "1 agents are restored"));
    let numbers = Vec::from_iter(rows(other, "large", "").iter().map(|row| row["key"].as_u64().unwrap()));
    let next = reply(other, "list/large", &json!({"append": {"value": 1}})).as_u64().unwrap();
    assert_eq!(numbers, Vec::from_iter(next - LARGE_ROWS as u64..next));
}

#[test]
#[ignore = "long"]
fn an_incomplete_restore_leaves_the_old_agent_whole() {
    let ((source, file), (target, damaged)) = (start_with_large_list("a"), start_with_large_list("b"));
    let (client, old) = (target.client(0), rows(target.client(0), "large", ""));
    expect_ctl(source.client(0), &format!("backup {file}"), (0, "1 agents"));
    let (whole, has_rows) = (read_backup(&file), |block: &Block| matches!(block, Block::Rows { .. }));
    let (first, mut with_gap) = (whole.iter().position(has_rows).unwrap(), whole.clone());
    with_gap[first + 1] = whole[first].clone();
    write_unsealed_backup(&damaged, &with_gap);
    for (flag, reason) in [("check", "the file has"), ("dry-run", "the file has"), ("replace", "not all of its rows")] {
        expect_ctl(client, &format!("restore --{flag} {damaged}"), (1, &format!("q/list/large: {reason}")));
    }
    assert!(rows(client, "large", "") == old);

    // This restore stops between the rows and their agent.
    for block in whole.iter().filter(|block| has_rows(block)) {
        client.post("/v1/restore?replace=true", block.to_bytes()).expect(200);
    }
    assert!(rows(client, "large", "") == old);
    assert_eq!(reply(client, "list/large", &json!({"trim": {"before": 1}})), LARGE_ROWS - 1);
    assert!(rows(client, "large", "") == old[1..]);
    expect_ctl(client, &format!("restore --replace {file}"), (0, "1 agents are restored"));
    assert!(rows(client, "large", "") == rows(source.client(0), "large", ""));
}

#[test]
#[ignore = "long"]
fn a_chain_of_points_restores_lists_that_grow_shrink_or_stay() {
    let ((cluster, folder), other) = (start_with_large_list("a"), Cluster::start(1, true, &[]));
    let (client, other) = (cluster.client(0), other.client(0));
    (0..10).for_each(|_| append_large(client, "unchanged", "u"));
    for letter in ["b", "c", "d"] {
        append_large(client, "large", letter);
        // The rows of this list leave its cell before the last point.
        (0..2).for_each(|_| append_large(client, "growing", letter));
        expect_ctl(client, &format!("backups add {folder}"), (0, ""));
    }
    expect_ctl(other, &format!("restore {folder}"), (0, "3 agents are restored"));
    for key in ["large", "growing", "unchanged"] {
        assert!(rows(other, key, "") == rows(client, key, ""), "{key}");
    }
}
