//! Tests nodes on small file systems of their own. Mounting these needs root, so the test is skipped for other users.

use std::fs::File;
use std::io;
use std::process::Command;
use std::time::Duration;

use crate::support::{Client, Cluster, Process, Response, ctl, program, until};

const TIMEOUT: Duration = Duration::from_secs(180);

/// A file system in memory, which is unmounted when this is dropped.
struct Mount(String);

impl Mount {
    fn new(path: String) -> Option<Self> {
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=600m", "tmpfs", &path]).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(path))
    }

    /// Takes all free space, as another program would.
    fn fill(&self) {
        let filled = io::copy(&mut io::repeat(0), &mut File::create(format!("{}/other", self.0)).unwrap());
        assert_eq!(filled.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--lazy", &self.0]).status();
    }
}

fn start_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes.iter().for_each(|node| node.wait_until_ready());
}

fn until_status(status: u16, what: &str, request: impl Fn() -> Response) -> Response {
    until(TIMEOUT, what, || match request() {
        response if response.status == status => Ok(response),
        response => Err(String::from_utf8_lossy(&response.body).into_owned()),
    })
}

fn advice(client: &Client) -> Option<String> {
    let problems = client.get("/v1/health").json()["problems"].take();
    Some(problems.as_array()?.iter().find(|problem| problem["code"] == "disk_nearly_full")?["message"].to_string())
}

#[test]
#[ignore = "long"]
fn heavy_after_a_restart_on_three_full_disks_the_advice_of_health_brings_the_service_back() {
    let mut cluster = Cluster::start(3, false, &["--max-memory", "256MiB"]);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let mounts = cluster.nodes.iter().map(|node| Mount::new(node.argument_after("--data-dir")));
    let Some(mounts) = mounts.collect::<Option<Vec<_>>>() else {
        return println!("skipped: this user cannot mount a file system");
    };
    start_all(&mut cluster);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    until_status(204, "the history is on", || client.put("/v1/history/list", r#"{"keep": "1d"}"#));
    let count = until_status(200, "a counter exists", || client.command("counter/old", r#"{"add": 7}"#)).json();
    let append = format!(r#"{{"append": {{"value": "{}", "keep": 1}}}}"#, "x".repeat(500_000));
    let is_refused = |_| String::from_utf8_lossy(&client.command("list/l", &append).body).contains("nearly full");
    assert!((0..1_000).any(is_refused), "the history must stop before it fills the disks");

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    mounts.iter().for_each(Mount::fill);
    start_all(&mut cluster);
    let read = || until_status(200, "a read works", || client.query("counter/old", r#""get""#)).json()["answer"].take();
    assert_eq!(read(), count["reply"]);
    let steps =
        until(TIMEOUT, "health reports the refusals", || advice(&client).filter(|text| text.contains("refusing")));
    let add_agent = || client.command(&format!("counter/{}", rand::random::<u64>()), r#"{"add": 1}"#);
    until_status(429, "new data is refused", add_agent);

    let steps = Vec::from_iter(steps.split('`').filter_map(|part| part.strip_prefix("ctl ")));
    let [measure, delete, purge] = steps[..] else { panic!("{steps:?}") };
    let run = |line: &str| until(TIMEOUT, line, || Some(ctl(&client, line)).filter(|(code, _)| *code == 0)).1;
    let usage = run(measure);
    let module = usage.lines().nth(1).and_then(|largest| largest.split_whitespace().nth(1)).unwrap();
    run(&delete.replace("MODULE", module));
    let mut purge = Process::spawn(program().args(["ctl", "--http", &client.address.to_string(), purge]));
    assert!(purge.wait(TIMEOUT).success(), "{}", purge.read_to_end());

    until_status(200, "new data is accepted", add_agent);
    until(TIMEOUT, "all disks have room", || advice(&client).map_or(Ok(()), Err));
    until(TIMEOUT, "all replicas are current", || client.get("/v1/redundancy").json()["safe"] == true);
    assert_eq!(read(), count["reply"]);
}
