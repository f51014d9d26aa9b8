//! Salvages the damaged directories of killed nodes, and restores the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use dist_agent_backup::format::Block;
use serde_json::{Value, json};

use super::{PATIENT, files_below, value};
use crate::support::{Client, Cluster, NodeProcess, START, program, until};

struct Salvaged {
    code: i32,
    /// The lines of standard output.
    unreadable: Vec<Value>,
    report: String,
    file: PathBuf,
}

fn salvage(dirs: &[PathBuf], name: &str) -> Salvaged {
    let file = dirs[0].with_file_name(name);
    let output = program().arg("salvage").args(dirs).arg("--out").arg(&file).stdout(Stdio::piped()).output().unwrap();
    let unreadable = str::from_utf8(&output.stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    Salvaged {
        code: output.status.code().unwrap(),
        unreadable,
        report: String::from_utf8(output.stderr).unwrap(),
        file,
    }
}

fn ctl(client: &Client, command: &str, file: &Path) {
    let output = program()
        .args(["ctl", "--http", &client.address.to_string()])
        .args(command.split(' '))
        .arg(file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn restored(file: &Path) -> Cluster {
    let cluster = Cluster::start(1, true, &[]);
    ctl(cluster.client(0), "restore --go-live", file);
    cluster
}

fn killed(node: &mut NodeProcess) -> PathBuf {
    node.kill();
    node.argument_after("--data-dir").into()
}

fn agents_in(file: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    for block in crate::support::read_backup(file) {
        if let Block::Agents { agents, .. } = block {
            agents.into_iter().for_each(|(key, cell)| assert!(all.insert(key, cell).is_none()));
        }
    }
    all
}

fn find(bytes: &[u8], marker: &[u8]) -> Option<usize> {
    bytes.windows(marker.len()).position(|window| window == marker)
}

/// Inverts the bits of `mask` in the first byte of `marker`, in each file that has it. Returns the intact files.
fn damage(dir: &Path, marker: &[u8], mask: u8) -> Vec<(PathBuf, Vec<u8>, usize)> {
    let change = |file: PathBuf| {
        let whole = fs::read(&file).unwrap();
        let (at, mut bytes) = (find(&whole, marker)?, whole.clone());
        bytes[at] ^= mask;
        fs::write(&file, bytes).unwrap();
        Some((file, whole, at))
    };
    let changed = Vec::from_iter(files_below(dir).into_iter().filter_map(change));
    assert!(!changed.is_empty(), "no file in {} has the marker", dir.display());
    changed
}

/// Whether a replica has two trees. The name of a tree begins with the id of its replica.
fn has_draft(dir: &Path) -> bool {
    let mut replicas = BTreeSet::new();
    let mut trees = fs::read_dir(dir.join("tables")).into_iter().flatten().flatten();
    trees.any(|tree| !replicas.insert(tree.file_name().to_string_lossy().split('-').next().map(str::to_owned)))
}

fn text_of(register: usize) -> String {
    format!("the value of r{register}.")
}

fn command(client: &Client, agent: &str, command: &Value) -> Value {
    let body = command.to_string();
    let (path, key) = (format!("/v1/agents/{agent}/command"), raft_kv::fingerprint(body.as_bytes()).to_string());
    client.send("POST", &path, &[PATIENT[0], ("Idempotency-Key", &key)], Some(body.as_bytes())).expect(200).json()
}

fn query(client: &Client, agent: &str, query: &str) -> Value {
    let path = format!("/v1/agents/{agent}/query");
    client.send("POST", &path, &PATIENT, Some(query.as_bytes())).expect(200).json()["answer"].take()
}

fn set_registers(client: &Client, numbers: Range<usize>) {
    for some in Vec::from_iter(numbers).chunks(250) {
        let set = |at: &usize| json!({"module": "register", "key": format!("r{at}"), "command": {"set": text_of(*at)}});
        let body = json!({"ordered": false, "commands": Vec::from_iter(some.iter().map(set))}).to_string();
        until(START, "the registers are set", || {
            let answer = client.send("POST", "/v1/agents/default", &PATIENT, Some(body.as_bytes())).json();
            answer["results"].as_array().is_some_and(|all| all.iter().all(|result| result.get("reply").is_some()))
        });
    }
}

#[test]
#[ignore = "long"]
fn of_10_000_agents_a_flipped_bit_loses_none_and_a_damaged_block_only_its_own() {
    let mut cluster = Cluster::start(1, false, &["--max-memory", "2MiB"]);
    set_registers(cluster.client(0), 0..10_000);
    let dirs = [killed(&mut cluster.nodes[0])];
    let (tables, marker) = (dirs[0].join("tables"), text_of(7));

    let intact = damage(&tables, marker.as_bytes(), 0b100);
    let corrected = salvage(&dirs, "corrected");
    assert!(corrected.code == 0 && corrected.report.contains("a flipped bit was corrected"), "{}", corrected.report);
    let all = agents_in(&corrected.file);
    assert!((0..10_000).all(|at| find(&all[&format!("default/register/r{at}")], text_of(at).as_bytes()).is_some()));

    intact.iter().for_each(|(file, whole, _)| fs::write(file, whole).unwrap());
    damage(&tables, marker.as_bytes(), 0xFF);
    let Salvaged { code, unreadable, report, file } = salvage(&dirs, "incomplete");
    let named = BTreeSet::from_iter(unreadable.iter().map(|line| line["agent"].as_str().unwrap()));
    assert!(code == 1 && named.contains("default/register/r7"), "{report}");
    let is_in_block = |agent: &str| {
        let text = format!("the value of {}.", agent.rsplit('/').next().unwrap());
        let is_near =
            |whole: &[u8], at: usize| find(whole, text.as_bytes()).is_some_and(|own| own.abs_diff(at) < 5_000);
        intact.iter().any(|(_, whole, at)| is_near(whole, *at))
    };
    // A Bloom filter cannot clear every other key in the block's range.
    let others = named.iter().filter(|agent| !is_in_block(agent)).count();
    println!("{} agents are named, {others} of them from other blocks", named.len());
    assert!(named.len() < 60 && others < named.len() / 2 + 3, "{named:?}");

    let (new, again) = (restored(&file), file.with_file_name("again"));
    ctl(new.client(0), "backup", &again);
    let found = agents_in(&again);
    for at in 0..10_000 {
        let agent = format!("default/register/r{at}");
        let is_right = found.get(&agent).map(|cell| find(cell, text_of(at).as_bytes()).is_some());
        assert_eq!(is_right, (!named.contains(agent.as_str())).then_some(true), "{agent}");
    }
}

#[test]
#[ignore = "long"]
fn replicas_with_different_damage_and_ages_give_one_complete_backup() {
    let mut cluster = Cluster::start(3, false, &["--max-memory", "1MiB"]);
    let (client, row) = (cluster.client(0), |at: usize| format!("the row {at}.{}", "x".repeat(140_000)));
    client.send("PUT", "/v1/keyspaces/demo", &PATIENT, Some(br#"{"min_shards": 3, "max_shards": 3}"#)).expect(201);
    for at in 0..8 {
        command(client, "default/list/large", &json!({"append": {"value": row(at)}}));
        client.send("PUT", &format!("/v1/kv/demo/{at}"), &PATIENT, Some(&value(at as u64))).expect(204);
    }
    command(client, "default/register/parked", &json!({"set": format!("parked first{}", "y".repeat(900_000))}));
    (40..52).for_each(|at| drop(command(client, "default/list/other", &json!({"append": {"value": row(at)}}))));
    let (damaged, mut fillers) =
        ([(0, "the row 3."), (0, "parked first"), (1, "the row 43."), (2, "the row 5.")], 100..);
    for (at, marker) in damaged {
        let dir = PathBuf::from(cluster.nodes[at].argument_after("--data-dir"));
        let has = |folder: &str| {
            files_below(&dir.join(folder))
                .iter()
                .flat_map(fs::read)
                .any(|bytes| find(&bytes, marker.as_bytes()).is_some())
        };
        // A snapshot has a second copy of the rows of the latest flush.
        until(START, "only the table has the row", || {
            command(client, "default/list/filler", &json!({"append": {"value": row(fillers.next().unwrap())}}));
            let is_flushed = has("tables");
            until(START, "a snapshot names each tree", || !has_draft(&dir));
            is_flushed && !has("snapshots")
        });
    }
    cluster.nodes[2].kill();
    command(cluster.client(0), "default/counter/late", &json!({"add": 5}));
    let dirs = Vec::from_iter(cluster.nodes.iter_mut().map(killed));
    let destroy = |(at, marker): &(usize, &str)| drop(damage(&dirs[*at].join("tables"), marker.as_bytes(), 0xFF));

    destroy(&damaged[0]);
    let alone = salvage(&dirs[..1], "alone");
    assert!(alone.code == 1 && alone.report.contains("the latest commands may be missing"), "{}", alone.report);
    assert!(alone.unreadable.contains(&json!({"agent": "default/list/large"})), "{:?}", alone.unreadable);

    // In so small a table, one block may have both an agent's state and its entry in the index of names.
    damaged[1..].iter().for_each(destroy);
    let Salvaged { unreadable, report, .. } = salvage(&dirs[..1], "unnamed");
    let is_named = unreadable.contains(&json!({"agent": "default/register/parked"}));
    assert!(is_named || report.contains("an index is damaged, so further keys"), "{report}");

    let together = salvage(&dirs, "together");
    assert_eq!(together.code, 0, "{} {:?}", together.report, together.unreadable);
    let new = restored(&together.file);
    let client = new.client(0);
    for at in 0..8 {
        let get = json!({"get": {"number": at}}).to_string();
        assert!(query(client, "default/list/large", &get)["value"] == row(at), "row {at}");
        assert!(query(client, "default/list/other", &get)["value"] == row(40 + at), "row {at}");
        assert!(client.get(&format!("/v1/kv/demo/{at}")).body == value(at as u64), "key {at}");
    }
    assert_eq!(query(client, "default/counter/late", "\"get\""), 5);
    assert_eq!(query(client, "default/register/parked", "\"get\"").as_str().unwrap().len(), 900_012);
}

#[test]
#[ignore = "long"]
fn a_logged_command_for_a_damaged_agent_harms_no_other_agent() {
    let mut cluster = Cluster::start(1, false, &["--max-memory", "1MiB"]);
    let client = cluster.client(0);
    set_registers(client, 0..2_000);
    command(client, "default/register/r7", &json!({"set": "a later value"}));
    command(client, "default/counter/last", &json!({"add": 5}));
    let dirs = [killed(&mut cluster.nodes[0])];
    let mut expected = agents_in(&salvage(&dirs, "whole").file);
    damage(&dirs[0].join("tables"), text_of(7).as_bytes(), 0xFF);
    let Salvaged { unreadable, file, .. } = salvage(&dirs, "damaged");
    unreadable.iter().for_each(|line| drop(expected.remove(line["agent"].as_str().unwrap()).unwrap()));
    assert!(expected.len() > 1_900 && agents_in(&file) == expected);
}

#[test]
fn a_salvage_corrects_the_log_or_reports_its_gap_and_refuses_wrong_use() {
    let mut cluster = Cluster::start(1, false, &[]);
    let client = cluster.client(0);
    client.put_quota("acme", "17");
    command(client, "acme/counter/c", &json!({"add": 5}));
    command(client, "acme/register/r", &json!({"set": "a marker in the log"}));
    command(client, "acme/counter/c", &json!({"add": 2}));
    let dirs = [PathBuf::from(cluster.nodes[0].argument_after("--data-dir"))];
    let running = salvage(&dirs, "running");
    assert!(running.code == 2 && !running.file.exists(), "{}", running.report);
    cluster.nodes[0].kill();
    assert!(salvage(&[dirs[0].join("wal")], "none").report.contains("give the data directory of a node"));

    let intact = damage(&dirs[0].join("wal"), b"a marker in", 1);
    let corrected = salvage(&dirs, "corrected");
    assert!(corrected.code == 0 && corrected.report.contains("a flipped bit was corrected"), "{}", corrected.report);
    assert!(salvage(&dirs, "corrected").report.contains("exists: give --out a new file"));
    let new = restored(&corrected.file);
    assert_eq!(command(new.client(0), "acme/counter/c", &json!({"add": 5}))["reply"], 5, "a retry runs once");
    assert_eq!(query(new.client(0), "acme/counter/c", "\"get\""), 7);
    assert_eq!(query(new.client(0), "acme/register/r", "\"get\""), "a marker in the log");
    assert_eq!(new.client(0).get("/v1/quotas/acme").json()["limit"], 17);

    intact.iter().for_each(|(file, whole, _)| fs::write(file, whole).unwrap());
    damage(&dirs[0].join("wal"), b"a marker in", 0xFF);
    let older = salvage(&dirs, "older");
    assert!(older.code == 1 && older.report.contains("an older state is saved"), "{}", older.report);
    assert!(agents_in(&older.file).keys().eq(["acme/counter/c"]));
}

#[test]
#[ignore = "long"]
fn with_a_damaged_log_health_advises_a_backup_which_loses_nothing() {
    let mut cluster = Cluster::start(1, false, &["--verify-every", "1s"]);
    let (client, marker) = (cluster.client(0), "a marker in the log");
    command(client, "default/register/r", &json!({"set": marker}));
    command(client, "default/counter/c", &json!({"add": 5}));
    // A restart empties the log's cache, so that the replica's own verification meets the damage, too.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    let client = cluster.client(0);
    assert_eq!(query(client, "default/counter/c", "\"get\""), 5);
    for segment in files_below(&Path::new(&cluster.nodes[0].argument_after("--data-dir")).join("wal")) {
        let Some(at) = find(&fs::read(&segment).unwrap(), marker.as_bytes()) else { continue };
        let mut file = fs::File::options().write(true).open(segment).unwrap();
        file.seek(SeekFrom::Start(at as u64)).and_then(|_| file.write_all(b"damage")).unwrap();
    }
    let problems = until(START, "health names the damage", || {
        let problems = client.get("/v1/health").json()["problems"].as_array()?.clone();
        let has = |code: &str| problems.iter().any(|problem| problem["code"] == code);
        (has("log_damaged") && has("replica_damaged")).then_some(problems)
    });
    for problem in problems.iter().filter(|problem| problem["code"].as_str().unwrap().ends_with("_damaged")) {
        assert_eq!(problem["command"], "dist-agent ctl backup NEW_FILE", "{problem}");
    }
    let file = cluster.directory().join("backup");
    ctl(client, "backup", &file);
    let new = restored(&file);
    assert_eq!(query(new.client(0), "default/register/r", "\"get\""), marker);
    assert_eq!(query(new.client(0), "default/counter/c", "\"get\""), 5);
}
