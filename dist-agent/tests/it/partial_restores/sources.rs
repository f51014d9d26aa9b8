//! Tests restores from repositories and pipes, and the settings of histories in backups.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};

use super::unfinished::kill_restore;
use super::{answer, command, expect_ctl, start};
use crate::support::{Client, ctl, program, run_command};

const COUNTER: &str = "q/counter/c";

/// Increments the counter, and adds a point. Returns the point's name and moment.
fn add_point(client: &Client, repository: &str) -> [String; 2] {
    command(client, COUNTER, &json!({"add": 1}), &[]);
    expect_ctl(client, &format!("backups add {repository}"), "");
    let list = ctl(client, &format!("--output json backups list {repository}")).1;
    let list: Value = serde_json::from_str(&list).unwrap();
    let point = list["points"].as_array().unwrap().last().unwrap();
    ["point", "moment"].map(|field| point[field].as_str().unwrap().to_owned())
}

fn files(path: &Path) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

#[test]
fn an_interrupted_restore_keeps_its_point_although_a_newer_one_has_appeared() {
    let ((old, repository), (new, _)) = (start(), start());
    let (client, restore) = (new.client(0), format!("restore {repository} --replace"));
    let [first, moment] = add_point(old.client(0), &repository);
    kill_restore(client, &[&repository]);
    let [second, _] = add_point(old.client(0), &repository);
    let (code, text) = ctl(client, &format!("{restore} --point {second}"));
    assert!(code == 1 && text.contains(&format!("{moment} is unfinished")), "{text}");
    let earlier_part = format!(" --before {moment} --only {COUNTER}");
    for (flags, point, value) in [("", &first, 1), ("", &second, 2), (earlier_part.as_str(), &first, 1)] {
        expect_ctl(client, &format!("{restore}{flags}"), point);
        assert_eq!(answer(client, COUNTER, "\"get\""), value);
    }
    expect_ctl(client, &format!("restore {repository} --check --point {first}"), "1 agents can be restored");
}

#[test]
fn a_missing_or_damaged_object_is_named_before_a_restore_writes() {
    let (cluster, repository) = start();
    let client = cluster.client(0);
    add_point(client, &repository);
    let is_data = |path: &PathBuf| path.to_string_lossy().contains("values-");
    let object = files(Path::new(&repository)).into_iter().find(is_data).unwrap();
    add_point(client, &repository);
    command(client, COUNTER, &json!({"add": 1}), &[]);
    let expect_refusal = || {
        let (code, text) = ctl(client, &format!("restore {repository} --replace"));
        assert!(code == 1 && text.contains(object.strip_prefix(&repository).unwrap().to_str().unwrap()), "{text}");
        assert_eq!(answer(client, COUNTER, "\"get\""), 3);
        assert_eq!(client.get("/v1/restore/unfinished").expect(200).json()["names"], json!([]));
    };
    let mut bytes = std::fs::read(&object).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&object, bytes).unwrap();
    expect_refusal();
    let list = format!("--output json backups list {repository}");
    assert!(!ctl(client, &list).1.contains("problem"));
    std::fs::remove_file(&object).unwrap();
    expect_refusal();
    expect_ctl(client, &list, &format!("{} is missing", object.file_name().unwrap().to_str().unwrap()));
    expect_ctl(client, &list, "it builds on the incomplete point");
}

#[test]
fn a_piped_backup_switches_histories_on_and_no_restore_shortens_one() {
    let ((old, file), (new, _)) = (start(), start());
    let client = new.client(0);
    let settings = || {
        let list = client.get("/v1/history").expect(200).json();
        Value::from_iter(list["modules"].as_array().unwrap().iter().map(|one| one["keep"].clone()))
    };
    command(old.client(0), COUNTER, &json!({"add": 7}), &[]);
    for setting in ["* 2d", "counter 1d", "register off"] {
        expect_ctl(old.client(0), &format!("history keep {setting} --yes"), "");
    }
    expect_ctl(old.client(0), &format!("backup {file}"), "");
    expect_ctl(client, &format!("restore {file} --only q2"), "");
    assert_eq!(settings(), json!([]));
    let mut restore = program();
    restore.args(["ctl", "--http", &client.address.to_string(), "restore", "-"]);
    let mut restore = restore.stdin(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap();
    restore.stdin.take().unwrap().write_all(&std::fs::read(&file).unwrap()).unwrap();
    assert!(restore.wait().unwrap().success());
    assert_eq!(answer(client, COUNTER, "\"get\""), 7);
    assert_eq!(settings(), json!(["2d", "1d", "off"]));
    for setting in ["* 1d", "counter 9d"] {
        expect_ctl(client, &format!("history keep {setting} --yes"), "");
    }
    expect_ctl(client, &format!("restore {file} --keep-existing"), "the cluster has its own");
    assert_eq!(settings(), json!(["1d", "9d", "off"]));
    expect_ctl(client, &format!("restore {file} --replace"), "would delete recorded changes");
    assert_eq!(settings(), json!(["2d", "9d", "off"]));
}

#[test]
fn the_list_of_a_mistyped_repository_fails() {
    let folder = tempfile::tempdir().unwrap();
    let (code, text) = run_command(program().args(["ctl", "backups", "list"]).arg(folder.path().join("typo")));
    assert!(code == 1 && text.contains("typo has no points: give the same location"), "{text}");
}

#[test]
fn a_backup_file_in_a_bucket_is_refused_with_the_right_command() {
    let (code, text) = run_command(program().args(["ctl", "backup", "s3://bucket/shop"]));
    assert!(code == 2 && text.contains("s3://bucket/shop is a URL") && text.contains("ctl backups add"), "{text}");
}
