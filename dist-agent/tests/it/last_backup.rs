//! Tests the cluster's record of its last backup, and of its schedules.

use std::io::{BufReader, Write as _};
use std::net::TcpListener;

use dist_agent_backup::format::{self, Block};
use serde_json::{Value, json};

use crate::support::{Client, Cluster, START, ctl, read_request, run, until};

/// Waits until the node reports this target of the last backup, and exactly these problems of backups.
fn expect_health(client: &Client, target: Option<&str>, codes: &[&str]) -> Value {
    until(START, &format!("the last backup is {target:?}, with the problems {codes:?}"), || {
        let health = client.get("/v1/health").expect(200).json();
        let found = health["problems"].as_array().unwrap().iter().filter_map(|problem| problem["code"].as_str());
        let found: Vec<&str> = found.filter(|code| code.starts_with("backup_")).collect();
        let backups = &health["backups"];
        let is_expected = backups.is_object() && backups["last"]["target"].as_str() == target && found == codes;
        is_expected.then(|| backups.clone()).ok_or(health.to_string())
    })
}

fn gauge(client: &Client) -> f64 {
    let page = String::from_utf8(client.get("/metrics").expect(200).body).unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix("dist_agent_last_backup_timestamp_seconds "));
    value.unwrap().parse().unwrap()
}

fn schedule(client: &Client, every_ms: u64) {
    client.post("/v1/backup/schedule", json!({"target": "s3://b/p", "every_ms": every_ms}).to_string()).expect(204);
}

fn save(cluster: &Cluster) -> String {
    let file = cluster.directory().join("backup").display().to_string();
    let (code, text) = ctl(cluster.client(0), &format!("backup {file}"));
    assert!(code == 0 && !text.contains("warning"), "{text}");
    file
}

#[test]
fn only_stored_backups_count_and_a_schedule_is_overdue_until_it_gets_one_or_ends() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    expect_health(client, None, &[]);
    schedule(client, 1);
    assert_eq!(ctl(client, "backup /dev/null").0, 0);
    assert_eq!(ctl(client, &format!("backup {}/missing/file", cluster.directory().display())).0, 1);
    expect_health(client, None, &["backup_overdue"]);
    assert!(gauge(client) < 1.0);

    let file = save(&cluster);
    expect_health(client, Some(&file), &["backup_overdue"]);
    assert!(gauge(client) > 1e9);
    let (_, status) = ctl(client, "status");
    assert!(status.contains(&format!("ago), in {file}")) && status.contains("s3://b/p, last: none"), "{status}");

    assert_eq!(ctl(client, "backups end-schedule s3://b/other").0, 1);
    assert_eq!(ctl(client, "backups end-schedule s3://b/p/").0, 0);
    expect_health(client, Some(&file), &[]);
    let failing = json!({"target": "s3://b/p", "every_ms": 3_600_000, "failed_removals": 3});
    client.post("/v1/backup/schedule", failing.to_string()).expect(204);
    expect_health(client, Some(&file), &["backup_not_removed"]);
    schedule(client, 3_600_000);
    client.post("/v1/backup/stored", r#"{"target": "s3://b/p", "unsaved_agents": 1}"#).expect(204);
    expect_health(client, Some("s3://b/p"), &["backup_incomplete"]);

    let folder = cluster.directory().display();
    client.post("/v1/backup/schedule", json!({"target": format!("{folder}/r"), "every_ms": 1}).to_string()).expect(204);
    assert_eq!(ctl(client, &format!("backups end-schedule {folder}/./r")).0, 0);
}

#[test]
#[ignore = "long"]
fn all_nodes_know_the_same_backup_after_a_restart() {
    let mut cluster = Cluster::start(3, false, &[]);
    expect_health(cluster.client(1), None, &[]);
    schedule(cluster.client(1), 1);
    let file = save(&cluster);
    let known = |client: &Client| {
        let backups = expect_health(client, Some(&file), &["backup_overdue"]);
        json!([backups["last"]["moment"], backups["schedules"]])
    };
    let before = known(cluster.client(2));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes.iter().for_each(|node| node.wait_until_ready());
    (0..3).for_each(|at| assert_eq!(known(cluster.client(at)), before));
}

#[test]
fn a_backup_is_reported_after_it_is_stored_and_succeeds_if_the_report_fails() {
    let (folder, node) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (file, address) = (folder.path().join("backup"), node.local_addr().unwrap().to_string());
    let stored = file.clone();
    // This node has an empty backup. It returns the file's content at the time of the report.
    let node = std::thread::spawn(move || {
        node.incoming().flatten().find_map(|mut stream| {
            let (head, _) = read_request(&mut BufReader::new(&stream))?;
            let content = head[""].contains("/v1/backup/stored").then(|| std::fs::read(&stored));
            let (status, body) = match content {
                Some(_) => (503, json!({"error": "not_ready", "message": "refused"}).to_string().into_bytes()),
                None if head[""].contains("/v1/backup") => (200, Block::End.to_bytes()),
                None => (200, b"ok\n".to_vec()),
            };
            let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
            content
        })
    });
    let (code, text) = run(&["ctl", "--http", &address, "backup", file.to_str().unwrap()]);
    assert_eq!((code, text.contains("the backup is stored, but")), (0, true), "{text}");
    until(START, "the backup is reported", || node.is_finished());
    let (sealer, start) = format::Sealer::begin(None);
    assert_eq!(node.join().unwrap().unwrap().unwrap(), [start, sealer.finish()].concat());
}
