//! Tests saving the data of a cluster to a file, and restoring it in another cluster.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, Process, example, program, run_command, until, without_bytes};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of keys. They do not all fit into one block of a backup.
const KEYS: usize = 300;

/// Runs `ctl`. Returns its exit code, its JSON output, and its standard error.
fn ctl(client: &Client, arguments: &[&str]) -> (i32, Value, String) {
    let url = format!("http://{}", client.address);
    let all = ["ctl", "--output", "json", "--http", &url].into_iter().chain(arguments.iter().copied());
    let output = program().args(all).stdout(Stdio::piped()).output().unwrap();
    let (answer, error) = (serde_json::from_slice(&output.stdout), String::from_utf8(output.stderr).unwrap());
    assert!(!error.contains("panicked"), "{error}");
    (output.status.code().unwrap(), answer.unwrap_or_default(), error)
}

fn put_keyspace(client: &Client, name: &str, policy: &str) {
    let response =
        client.send("PUT", &format!("/v1/keyspaces/{name}"), &[("X-Timeout-Ms", "30000")], Some(policy.as_bytes()));
    assert!(matches!(response.status, 201 | 204), "{response:?}");
}

fn value(number: usize) -> Vec<u8> {
    // One value has the largest allowed size.
    if number == 7 { vec![7; 1 << 20] } else { format!("{number} ").repeat(100).into_bytes() }
}

#[test]
#[ignore = "long"]
fn a_restore_fills_an_empty_cluster_and_keeps_existing_data_by_default() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    client.put_quota("few", "7");
    client.put_quota("many", "null");
    put_keyspace(client, "demo", r#"{"min_shards": 3, "max_shards": 5}"#);
    put_keyspace(client, "empty", r#"{"max_shards": 1}"#);
    put_keyspace(client, "agents", r#"{"min_shards": 8, "max_shards": 9}"#);
    std::thread::scope(|scope| {
        for part in 0..8 {
            scope.spawn(move || {
                for number in (part..KEYS).step_by(8) {
                    client.put(&format!("/v1/kv/demo/k%2F{number}"), value(number)).expect(204);
                }
            });
        }
    });
    let agent = |quota: &str, agent: &str| format!("/v1/agents/{quota}/{agent}");
    for number in 0..7 {
        client.post(&agent("few", &format!("counter/{number}/command")), format!("{{\"add\": {number}}}")).expect(200);
    }
    client.post(&agent("few", "counter/7/command"), "{\"add\": 1}").expect_error(429, "quota_limit_reached");
    client.post(&agent("many", "timer/t/command"), r#"{"after": {"ticks": 40, "note": "later"}}"#).expect(200);
    let pay = |client: &Client| {
        let (path, key) = (agent("many", "counter/paid/command"), [("Idempotency-Key", "order-1")]);
        client.send("POST", &path, &key, Some(b"{\"add\": 1}")).expect(200).json()["reply"].take()
    };
    assert_eq!([pay(client), pay(client)], [1, 1]);
    let file = cluster.directory().join("backup");
    let path = file.to_str().unwrap();
    let all = json!({"quotas": 3, "keyspaces": 3, "keys": KEYS, "agents": 9});
    let (code, answer, error) = ctl(client, &["backup", path]);
    assert_eq!((code, &answer["saved"]), (0, &all), "{error}");

    let other = Cluster::start(2, true, &[]);
    let client = other.client(1);
    let (code, answer, error) = ctl(client, &["restore", "--go-live", path]);
    let none = json!({"quotas": 0, "keyspaces": 0, "keys": 0, "agents": 0});
    assert_eq!((code, &answer["restored"], &answer["kept"]), (0, &all, &none), "{error}");
    assert_eq!(client.get("/v1/quotas/few").json()["limit"], 7);
    assert_eq!(client.get("/v1/quotas/many").json()["limit"], Value::Null);
    let policy = |name: &str| client.get(&format!("/v1/keyspaces/{name}")).expect(200).json()["policy"].clone();
    assert_eq!((&policy("demo")["min_shards"], &policy("demo")["max_shards"]), (&json!(3), &json!(5)));
    assert_eq!((&policy("empty")["max_shards"], &policy("agents")["max_shards"]), (&json!(1), &json!(9)));
    for number in 0..KEYS {
        assert!(client.get(&format!("/v1/kv/demo/k%2F{number}")).expect(200).body == value(number), "{number}");
    }

    for number in 0..7 {
        let answer = client.post(&agent("few", &format!("counter/{number}/query")), "\"get\"").expect(200).json();
        assert_eq!(answer, json!({"answer": number}));
    }
    until(TIMEOUT, "the quota counts 7 agents", || (client.get("/v1/quotas/few").json()["count"] == 7).then_some(()));
    client.post(&agent("few", "counter/7/command"), "{\"add\": 1}").expect_error(429, "quota_limit_reached");
    let fired = || client.post(&agent("many", "timer/t/query"), "\"fired\"").expect(200).json();
    until(TIMEOUT, "the restored timer fires", || (fired() == json!({"answer": ["later"]})).then_some(()));
    assert_eq!(pay(client), 1, "a retry does not run again");

    // Restore again: newer values are kept, and missing keys are restored.
    client.put("/v1/kv/demo/k%2F1", "newer").expect(204);
    client.delete("/v1/kv/demo/k%2F2").expect(204);
    client.put_quota("few", "8");
    let (code, answer, error) = ctl(client, &["restore", "--keep-existing", path]);
    // The one restored quota is `default`. It still has its initial settings and no agents, so a restore overwrites it
    // although it exists.
    let one = json!({"quotas": 1, "keyspaces": 0, "keys": 1, "agents": 0});
    assert_eq!((code, &answer["restored"], &answer["kept"]["keys"]), (0, &one, &json!(KEYS - 1)), "{error}");
    assert_eq!(client.get("/v1/kv/demo/k%2F1").body, b"newer");
    assert_eq!(client.get("/v1/quotas/few").json()["limit"], 8);
    let (code, answer, error) = ctl(client, &["restore", "--replace", path]);
    assert_eq!((code, &answer["restored"]), (0, &all), "{error}");
    assert!(client.get("/v1/kv/demo/k%2F1").body == value(1));
    assert_eq!(client.get("/v1/quotas/few").json()["limit"], 7);
    assert_eq!(pay(client), 1);
    assert_eq!(client.post(&agent("many", "counter/paid/query"), "\"get\"").json(), json!({"answer": 1}));
}

#[test]
#[ignore = "long"]
fn no_request_runs_again_after_a_restore_even_if_its_agent_or_key_was_removed() {
    let cluster = Cluster::start(1, true, &[]);
    let (client, file) = (cluster.client(0), cluster.directory().join("backup"));
    put_keyspace(client, "demo", r#"{"max_shards": 1}"#);
    let send_all = |client: &Client| {
        for (target, name) in (0..6).flat_map(|target| ["order/1", "_web:0", "_web:7"].map(|name| (target, name))) {
            let headers = [("Idempotency-Key", name), ("Idempotency-Keep-Ms", "7776000000")];
            client
                .send("POST", &format!("/v1/agents/default/counter/{target}/command"), &headers, Some(br#"{"add": 1}"#))
                .expect(200);
            client.send("PUT", &format!("/v1/kv/demo/{target}"), &headers, Some(b"first")).expect(204);
        }
        assert_eq!(ctl(client, &["put", "demo", "0", "v", "--idempotency-key", "ctl", "--keep", "90d"]).0, 0);
    };
    send_all(client);
    client.delete("/v1/agents/default/counter/0").expect(204);
    (0..6).for_each(|target| drop(client.delete(&format!("/v1/kv/demo/{target}")).expect(204)));
    let path = file.to_str().unwrap();
    // For each agent and key, `_web:0` and `_web:7` share one record.
    assert_eq!(ctl(client, &["backup", path]).1["idempotency_keys"], 6 * 2 + 6 * 2 + 1);
    let other = Cluster::start(1, true, &[]);
    let client = other.client(0);
    put_keyspace(client, "demo", r#"{"min_shards": 4}"#);
    let (code, _, error) = ctl(client, &["restore", path]);
    assert_eq!(code, 0, "{error}");
    send_all(client);
    for target in 0..6 {
        client.get(&format!("/v1/kv/demo/{target}")).expect(404);
        let count = client.post(&format!("/v1/agents/default/counter/{target}/query"), "\"get\"").json();
        assert_eq!(count["answer"], json!((target > 0).then_some(3)));
    }

    // An older `ctl` does not ask for idempotency keys, and knows only the kinds of blocks up to 7.
    let mut next = Some("moment=true".to_owned());
    while let Some(query) = next {
        let block = client.get(&format!("/v1/backup?{query}")).expect(200);
        assert!(block.body[8] <= 7);
        next = block.header("next-cursor").map(|cursor| format!("cursor={cursor}"));
    }
}

#[test]
fn a_backup_reports_a_closed_port_before_it_retries() {
    let arguments = ["ctl", "--http", "127.0.0.1:1", "backup", "/dev/null"];
    let mut child = program().args(arguments).stderr(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stderr.take().unwrap()).lines().next();
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(
        matches!(&line, Some(Ok(line)) if line.starts_with("retrying") && line.contains("127.0.0.1:1")),
        "{line:?}"
    );
}

/// The tenants are more than a node reads or restores concurrently, and more than a page with details has.
#[test]
#[ignore = "long"]
fn many_tenants_are_listed_saved_and_restored() {
    const TENANTS: usize = 230;
    let name = |number: usize| format!("t{number:03}");
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    for number in 0..=TENANTS {
        client.put_quota(&name(number), &(number + 1).to_string());
        client.post(&format!("/v1/agents/{}/counter/a/command", name(number)), r#"{"add": 1}"#).expect(200);
    }
    client.delete(&format!("/v1/quotas/{}?with_agents=true", name(TENANTS))).expect(204);
    let first = client.get("/v1/agents?limit=1").expect(200).json();
    let second = client.get(&format!("/v1/agents?limit=1&cursor={}", first["next"].as_str().unwrap())).json();
    let agents: Vec<_> = (0..TENANTS).map(|at| json!({"quota": name(at), "module": "counter", "key": "a"})).collect();
    assert_eq!([&first["agents"], &second["agents"]], [&json!(agents[..1]), &json!(agents[1..2])]);
    assert_eq!(ctl(client, &["agents"]).1["agents"], json!(agents));
    assert_eq!(client.get("/v1/agents?module=timer").expect(200).json()["agents"], json!([]));
    let file = cluster.directory().join("backup");
    let path = file.to_str().unwrap();
    assert_eq!(ctl(client, &["backup", path]).0, 0);

    let other = Cluster::start(1, true, &[]);
    let client = other.client(0);
    let kept = [3, 210];
    for number in kept {
        client.put_quota(&name(number), "999");
    }
    let (code, answer, error) = ctl(client, &["restore", path]);
    assert_eq!(code, 0, "{error}");
    // The quota `default` is restored, too.
    let counts = [&answer["restored"]["quotas"], &answer["kept"]["quotas"], &answer["restored"]["agents"]];
    assert_eq!(counts, [TENANTS - kept.len() + 1, kept.len(), TENANTS]);
    let row = |number: usize| {
        let limit = if kept.contains(&number) { 999 } else { number + 1 };
        json!({"quota": name(number), "limit": limit, "rate_limit": null, "count": 1})
    };
    let expected: Vec<_> = (0..TENANTS).map(row).collect();
    until(TIMEOUT, "each tenant has its limit and one agent", || {
        let listed = ctl(client, &["quota", "list"]).1["quotas"].as_array()?.clone();
        listed.into_iter().skip(1).map(without_bytes).eq(expected.clone()).then_some(())
    });
}

/// A restore sends an agent's whole state in one command. In this test, that command is far larger than the usual size
/// limit for commands.
#[test]
#[ignore = "long"]
fn heavy_an_agent_with_the_largest_state_is_restored_through_any_node() {
    let cluster = Cluster::start(1, true, &[]);
    let (client, slow) = (cluster.client(0), [("X-Timeout-Ms", "25000")]);
    client.put_quota("q", "null");
    let append = |client: &Client, bytes: usize| {
        let command = json!({"append": "x".repeat(bytes)}).to_string();
        client.send("POST", "/v1/agents/q/log/large/command", &slow, Some(command.as_bytes()))
    };
    for _ in 0..6 {
        append(client, 1_048_000).expect(200);
    }
    append(client, 10_000).expect_error(500, "agent_failed");
    let file = cluster.directory().join("backup");
    let path = file.to_str().unwrap();
    assert_eq!(ctl(client, &["backup", path]).0, 0);
    for check in ["--check", "--dry-run"] {
        let (code, answer, error) = ctl(client, &["restore", check, path]);
        assert_eq!((code, &answer["restorable"]["agents"]), (0, &json!(1)), "{error}");
    }
    // Of four nodes, one leads the agent's shard, two follow, and one has no replica.
    let other = Cluster::start(4, false, &[]);
    for node in &other.nodes {
        until(TIMEOUT, "large agents are accepted", || {
            (ctl(&node.client, &["restore", "--dry-run", path]).0 == 0).then_some(())
        });
        let (code, answer, error) = ctl(&node.client, &["restore", "--replace", path]);
        assert_eq!((code, &answer["restored"]["agents"]), (0, &json!(1)), "{error}");
        assert_eq!(append(&node.client, 1).expect(200).json(), json!({"reply": 7}));
    }
}

#[test]
fn a_check_needs_no_node_and_uses_the_modules_of_its_program() {
    let mut cluster = Cluster::start(1, true, &[]);
    let client = &cluster.client(0).clone();
    client.put_quota("q", "null");
    client.command("counter/a", "{\"add\": 3}").expect(200);
    client.command("budget/b", r#"{"set": {"calls": {"units": 5}}}"#).expect(200);
    let file = cluster.directory().join("backup");
    let path = file.to_str().unwrap();
    assert_eq!(ctl(client, &["backup", path]).0, 0);
    cluster.nodes[0].kill();
    let (code, answer, error) = ctl(client, &["restore", path, "--check"]);
    assert_eq!((code, &answer["restorable"]["agents"]), (0, &json!(2)), "{error}");
    let mut other = Command::new(example("support_desk"));
    let (code, text) = run_command(other.args(["ctl", "restore", path, "--check"]).stderr(Stdio::piped()));
    assert!(code == 1 && text.contains("q/counter/a") && text.contains(": this program has no module"), "{text}");
}

#[test]
fn a_backup_that_cannot_be_made_or_read_changes_nothing() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let file = cluster.directory().join("backup");
    let path = file.to_str().unwrap();
    client.put_quota("q", "1");
    assert_eq!(ctl(client, &["backup", path]).0, 0);
    let whole = std::fs::read(&file).unwrap();
    client.delete("/v1/quotas/q?with_agents=true").expect(204);
    std::fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    let (code, _, error) = ctl(client, &["restore", path]);
    assert!(code == 1 && error.contains("cut off"), "{error}");
    client.get("/v1/quotas/q").expect_error(404, "quota_not_found");
    let missing = cluster.directory().join("no/backup");
    let (code, _, error) = ctl(client, &["backup", missing.to_str().unwrap()]);
    assert!(code == 1 && error.contains("no/backup"), "{error}");

    client.get("/v1/backup?cursor=00").expect_error(400, "invalid_request");
    client.post("/v1/restore", "no block").expect_error(400, "invalid_request");
    client.post("/v1/restore?replace=maybe", "").expect_error(400, "invalid_request");
}

#[test]
fn a_backup_writes_through_links_and_pipes() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    client.put_quota("q", "1");
    let folder = cluster.directory().join("backups");
    fs::create_dir_all(folder.join("old")).unwrap();
    let at = |name: &str| folder.join(name);
    let save = |name: &str| ctl(client, &["backup", at(name).to_str().unwrap()]);
    assert_eq!(save("whole").0, 0);
    // Backups of the same data differ only in their time.
    let content = |bytes: &[u8]| {
        let copy = cluster.directory().join("copy");
        fs::write(&copy, bytes).unwrap();
        (bytes.len(), crate::support::read_backup(&copy).split_off(1))
    };
    let whole = content(&fs::read(at("whole")).unwrap());

    fs::write(at("old/first"), "before").unwrap();
    for (link, target) in [("link", "old/first"), ("to-nothing-yet", "old/second")] {
        symlink(target, at(link)).unwrap();
        let (code, _, error) = save(link);
        assert_eq!((code, fs::read_link(at(link)).unwrap().to_str()), (0, Some(target)), "{error}");
        assert!(content(&fs::read(at(target)).unwrap()) == whole, "{target}");
        assert_eq!(at(target).metadata().unwrap().permissions().mode() & 0o777, 0o600, "{target} is private");
    }
    symlink("ring", at("ring")).unwrap();
    assert_eq!(save("ring").0, 1);

    assert!(Command::new("mkfifo").arg(at("pipe")).status().unwrap().success());
    let pipe = at("pipe");
    let reader = std::thread::spawn(move || fs::read(pipe).unwrap());
    let (code, answer, error) = save("pipe");
    assert_eq!((code, &answer["saved"]["quotas"]), (0, &json!(2)), "{error}");
    assert!(content(&reader.join().unwrap()) == whole && fs::metadata(at("pipe")).unwrap().file_type().is_fifo());

    // Write the backup through a symlink that points to the standard output, as `/dev/stdout` does.
    symlink("/dev/fd/1", at("output")).unwrap();
    let url = format!("http://{}", client.address);
    let output = |to: Stdio| {
        let output = program().args(["ctl", "--http", &url, "backup"]).arg(at("output")).stdout(to).output().unwrap();
        assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("2 quotas"), "{output:?}");
        output.stdout
    };
    assert!(content(&output(Stdio::piped())) == whole);
    fs::write(at("log"), "before").unwrap();
    output(File::options().append(true).open(at("log")).unwrap().into());
    assert!(content(fs::read(at("log")).unwrap().strip_prefix(b"before").unwrap()) == whole);

    let mut left: Vec<_> = fs::read_dir(&folder).unwrap().chain(fs::read_dir(at("old")).unwrap()).collect();
    left.retain(|entry| entry.as_ref().unwrap().path().extension().is_some());
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn overlapping_backups_share_no_file_and_interrupted_ones_leave_only_the_backup_before() {
    let folder = tempfile::tempdir().unwrap();
    let (file, files) = (folder.path().join("backup"), || fs::read_dir(folder.path()).unwrap().count());
    fs::write(&file, "before").unwrap();
    // This listener accepts connections, and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let backups = [(); 2].map(|()| Process::spawn(program().args(["ctl", "--http", &url, "backup"]).arg(&file)));
    until(TIMEOUT, "each backup has its own temporary file", || (files() == 3).then_some(()));
    for (mut process, (name, number)) in backups.into_iter().zip([("INT", 2), ("TERM", 15)]) {
        process.signal(name);
        assert_eq!(process.wait(TIMEOUT).signal(), Some(number));
    }
    assert!(files() == 1 && fs::read(&file).unwrap() == b"before");
}

#[test]
#[ignore = "long"]
fn a_job_that_starts_before_the_restore_continues_after_the_take_over() {
    let (old, new) = (Cluster::start(1, true, &[]), Cluster::start(1, true, &[]));
    let (folder, log) = (old.directory().join("repository"), old.directory().join("job.log"));
    let path = folder.to_str().unwrap();
    let succeed = |cluster: &Cluster, arguments: &[&str]| {
        let (code, answer, error) = ctl(cluster.client(0), arguments);
        assert_eq!(code, 0, "{arguments:?}: {error}");
        answer
    };
    for kind in ["full", "changes"] {
        succeed(&old, &["command", "default", "counter", "a", "{\"add\": 1}"]);
        assert_eq!(succeed(&old, &["backups", "add", path])["kind"], kind);
    }

    /// Ends the job, even if the test fails.
    struct Job(std::process::Child);
    impl Drop for Job {
        fn drop(&mut self) {
            let _ = self.0.kill().and_then(|()| self.0.wait());
        }
    }
    let (url, mut job) = (format!("http://{}", new.client(0).address), program());
    job.args(["ctl", "--http", &url, "backups", "run", path, "--every", "1s"]);
    let _job = Job(job.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap());
    until(TIMEOUT, "the job is refused", || fs::read_to_string(&log).unwrap().contains("--take-over").then_some(()));
    let (code, _, error) = ctl(new.client(0), &["backups", "add", path, "--take-over"]);
    assert!(code == 1 && error.contains("--force"), "{error}");
    let points = || succeed(&new, &["backups", "list", path])["points"].as_array().unwrap().len();
    assert_eq!(points(), 2);

    succeed(&new, &["restore", "--go-live", path]);
    assert_eq!(new.client(0).post("/v1/agents/default/counter/a/query", "\"get\"").expect(200).json()["answer"], 2);
    assert_eq!(succeed(&new, &["backups", "add", path, "--take-over"])["kind"], "full");
    until(TIMEOUT, "the job adds a point", || (points() > 3).then_some(()));
    assert_eq!(succeed(&new, &["backups", "verify", path])["damage"], json!([]));
}
