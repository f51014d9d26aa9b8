//! Tests chains of points on a quiet cluster: damaged objects, and the comparison with a single file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::repository::Repository;
use super::{TIMEOUT, put_keyspace, text};
use testkit::Process;

use crate::support::{Client, Cluster, ctl, run_command, until};

const ROUNDS: usize = 4;
/// The bits of a key's number say in which rounds it changes, so that each combination occurs.
const KEYS: usize = 1 << ROUNDS;
const DELETING_ROUND: usize = 2;

fn flip_bit(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
#[ignore = "long"]
fn verify_names_a_missing_and_a_damaged_object_and_a_restore_refuses_before_it_writes() {
    let (mut repository, [old, new]) = (Repository::new(), [(); 2].map(|()| Cluster::start(1, true, &[])));
    old.client(0).put_quota("q", "null");
    let points = [0, 1, 2, 3].map(|key| {
        old.client(0).command(&format!("counter/{key}"), r#"{"add": 7}"#).expect(200);
        repository.ctl(&old, "backups add")["point"].as_str().unwrap().to_owned()
    });
    assert_eq!(repository.ctl(&new, "backups verify")["intact"], json!(points));
    let client = new.client(0);
    let expect_refusal = |repository: &Repository, line: &str, object: &str| {
        let (code, text) = run_command(&mut repository.command(&new, line));
        assert!(code == 1 && text.contains(object), "{line} must name {object}: {text}");
        // A restore first records itself, and creates the quotas.
        assert_eq!(client.get("/v1/restore/unfinished").expect(200).json()["names"], json!([]));
        client.get("/v1/quotas/q").expect(404);
    };
    let missing = repository.change_object(&points[2], |file| fs::remove_file(file).unwrap());
    expect_refusal(&repository, "restore", &missing);
    let damaged = repository.change_object(&points[1], flip_bit);
    expect_refusal(&repository, &format!("restore --point {}", points[1]), &damaged);

    let output = repository.command(&new, "backups verify").output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let verified: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!([&verified["intact"], &verified["not_restorable"]], [&json!(points[..1]), &json!(points[1..])]);
    for (index, (object, fault)) in [(damaged, "damaged"), (missing, "missing")].into_iter().enumerate() {
        let message = verified["damage"][index].to_string();
        assert!(message.contains(&object) && message.contains(fault), "{verified}");
    }

    repository.ctl(&new, &format!("restore --point {}", points[0]));
    assert_eq!(client.query("counter/0", "\"get\"").json()["answer"], 7);
    assert_eq!(client.get("/v1/agents/q/counter/1").expect(200).json()["active"], false);
    assert_eq!(repository.ctl(&old, "backups add")["kind"], "full");
}

/// Adds to a counter, with an idempotency key for this round.
fn count_round(client: &Client, round: usize) {
    let (path, key) = ("/v1/agents/q/counter/rounds/command", format!("round {round}"));
    client.send("POST", path, &[("Idempotency-Key", key.as_str())], Some(br#"{"add": 1}"#)).expect(200);
}

fn write_round(client: &Client, round: usize) {
    client.put_quota("q", &(1_000 + round).to_string());
    put_keyspace(client, "demo", 1 + round as u32);
    count_round(client, round);
    for key in (0..KEYS).filter(|key| key & (1 << round) != 0) {
        let (counter, list, path) = (format!("counter/{key}"), format!("list/{key}"), format!("/v1/kv/demo/{key}"));
        client.put(&path, round.to_string()).expect(204);
        client.command(&counter, &json!({"add": 1 << round}).to_string()).expect(200);
        for item in 0..2 {
            client.command(&list, &json!({"append": {"value": [key, round, item], "keep": 3}}).to_string()).expect(200);
        }
        if round == DELETING_ROUND {
            client.delete(&path).expect(204);
            client.delete(&format!("/v1/agents/q/{counter}")).expect(204);
            client.post(&format!("/v1/agents/q/{list}/erase"), "").expect(204);
        }
    }
    until(TIMEOUT, "the split ends", || client.get("/v1/keyspaces/demo").json()["shards"] == 1 + round);
}

/// Reads all that [`write_round`] can change. Leaves out what does not exist.
fn contents(client: &Client) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    let mut read = |path: String, pointer: &str| {
        let url = format!("/v1/{path}");
        let response = if path.ends_with("/query") { client.post(&url, "\"get\"") } else { client.get(&url) };
        if response.status != 404 {
            all.insert(path, response.expect(200).json().pointer(pointer).unwrap().clone());
        }
    };
    read("quotas/q".into(), "/limit");
    read("keyspaces/demo".into(), "/policy");
    read("agents/q/counter/rounds/query".into(), "/answer");
    for key in 0..KEYS {
        read(format!("kv/demo/{key}"), "");
        read(format!("agents/q/counter/{key}/query"), "/answer");
        read(format!("agents/q/list/{key}/collections/items"), "/rows");
    }
    all
}

#[test]
#[ignore = "long"]
fn a_chain_restores_the_same_as_a_single_file() {
    let (repository, [old, of_chain, of_file]) = (Repository::new(), [(); 3].map(|()| Cluster::start(1, true, &[])));
    for round in 0..ROUNDS {
        write_round(old.client(0), round);
        assert_eq!(repository.ctl(&old, "backups add")["kind"], if round == 0 { "full" } else { "changes" });
    }
    let (file, expected) = (old.directory().join("backup"), contents(old.client(0)));
    assert!(expected.len() > 2 * KEYS, "{expected:?}");
    for (cluster, verb) in [(&old, "backup"), (&of_file, "restore")] {
        let (code, printed) = ctl(cluster.client(0), &format!("{verb} {}", text(&file)));
        assert_eq!(code, 0, "{printed}");
    }
    repository.ctl(&of_chain, "restore");
    for (source, client) in [("the file", of_file.client(0)), ("the chain", of_chain.client(0))] {
        assert_eq!(contents(client), expected, "{source}");
        (0..ROUNDS).for_each(|round| count_round(client, round));
        assert_eq!(client.query("counter/rounds", "\"get\"").json()["answer"], ROUNDS, "{source}");
    }
}

#[test]
#[ignore = "long"]
fn a_point_has_the_changes_that_draw_no_version() {
    let (repository, [old, new]) = (Repository::new(), [(); 2].map(|()| Cluster::start(1, true, &[])));
    let client = old.client(0);
    for quota in ["q", "gone"] {
        client.put_quota(quota, "null");
        client.post(&format!("/v1/agents/{quota}/counter/a/command"), r#"{"add": 1}"#).expect(200);
    }
    repository.ctl(&old, "backups add");
    // This command has no effect on the agent, but its key must be saved.
    let add = |client: &Client| {
        let (path, body) = ("/v1/agents/q/counter/a/command", br#"{"add": 0}"#);
        client.send("POST", path, &[("Idempotency-Key", "nothing")], Some(body)).expect(200).json()["reply"].clone()
    };
    let reply = add(client);
    assert_eq!(repository.ctl(&old, "backups add")["kind"], "changes");
    client.delete("/v1/quotas/gone?with_agents=true").expect(204);
    client.put_quota("gone", "null");
    for _ in 0..2 {
        assert_eq!(repository.ctl(&old, "backups add")["kind"], "changes");
    }

    assert_eq!(repository.ctl(&new, "restore")["restored"]["agents"], 1);
    new.client(0).command("counter/a", r#"{"add": 5}"#).expect(200);
    assert_eq!(add(new.client(0)), reply);
}

#[test]
#[ignore = "long"]
fn a_point_is_exact_after_the_disk_was_rolled_back() {
    let (repository, mut old, new) = (Repository::new(), Cluster::start(1, false, &[]), Cluster::start(1, true, &[]));
    let (data, copy) = (old.nodes[0].argument_after("--data-dir"), old.directory().join("copy"));
    let add = |cluster: &Cluster, key: &str, amount: u32| {
        cluster.client(0).command(&format!("counter/{key}"), &json!({"add": amount}).to_string()).expect(200);
    };
    let restart = |cluster: &mut Cluster, meanwhile: &dyn Fn()| {
        cluster.nodes[0].kill();
        meanwhile();
        cluster.nodes[0].start();
        cluster.nodes[0].wait_until_ready();
    };
    old.client(0).put_quota("q", "null");
    add(&old, "a", 1);
    restart(&mut old, &|| assert!(Command::new("cp").arg("-a").arg(&data).arg(&copy).status().unwrap().success()));
    add(&old, "a", 10);
    repository.ctl(&old, "backups add");
    restart(&mut old, &|| fs::remove_dir_all(&data).and_then(|()| fs::rename(&copy, &data)).unwrap());
    // This write takes the place of the lost one.
    add(&old, "a", 100);
    repository.ctl(&old, "backups add");

    repository.ctl(&new, "restore");
    assert_eq!(new.client(0).query("counter/a", "\"get\"").json()["answer"], 101);
}

#[test]
#[ignore = "long"]
fn a_restored_cluster_misses_its_backups_until_the_job_runs_again() {
    let (repository, [old, new]) = (Repository::new(), [(); 2].map(|()| Cluster::start(1, true, &[])));
    let start_job = |cluster| Process::spawn(&mut repository.command(cluster, "backups run --every 1s"));
    let health = |cluster: &Cluster| cluster.client(0).get("/v1/health").json();
    let job = start_job(&old);
    until(TIMEOUT, "the first point", || health(&old)["backups"]["last"].is_object());
    drop(job);

    repository.ctl(&new, "restore --go-live");
    repository.ctl(&new, "backups add --take-over");
    until(TIMEOUT, "the problem", || health(&new).to_string().contains("backup_overdue"));
    let _job = start_job(&new);
    until(TIMEOUT, "the end of the problem", || !health(&new).to_string().contains("backup_overdue"));
}
