//! Searches the data directories of real nodes for erased data.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;

use crate::support::{Client, Cluster, NodeProcess, Process, START, ctl, program, until};

/// Each marker is this text, followed by a word and a dot. It repeats itself, so compression hides it.
const MARKER: &str = "secretsecret-";
/// A short `--erase-within`: three times as long as a purge that must wait for replies.
const PERIOD: Duration = Duration::from_secs(120);

pub fn marker(word: &str) -> String {
    format!("{MARKER}{word}.")
}

pub fn data_dir(node: &NodeProcess) -> PathBuf {
    node.argument_after("--data-dir").into()
}

/// Decompresses the first `length` bytes of an LZ4 block. Unlike the library, this need not know where the block ends.
fn decompress(block: &[u8], length: usize) -> Option<Vec<u8>> {
    fn count(nibble: u8, input: &mut impl Iterator<Item = u8>) -> Option<usize> {
        let (mut count, mut has_more) = (usize::from(nibble), nibble == 15);
        while has_more {
            let byte = input.next()?;
            (count, has_more) = (count + usize::from(byte), byte == u8::MAX);
        }
        Some(count)
    }
    let (mut input, mut output) = (block.iter().copied(), Vec::new());
    loop {
        let token = input.next()?;
        let literals = count(token >> 4, &mut input)?;
        output.extend(input.by_ref().take(literals));
        if output.len() >= length {
            return Some(output);
        }
        let start = output.len().checked_sub(u16::from_le_bytes([input.next()?, input.next()?]).into())?;
        for at in start..start + count(token & 15, &mut input)? + 4 {
            output.push(*output.get(at)?);
        }
    }
}

/// Decompresses everything that looks like the patch of a state of a few KiB. Tables and snapshots are not compressed.
fn patches(bytes: &[u8]) -> Vec<u8> {
    let patch = |at| match bytes[at..] {
        [a, b @ 1..16, 0, 0, c, d @ 1..16, 0, 0, ref block @ ..] => {
            decompress(block, u16::from_le_bytes([c, d]).checked_sub(u16::from_le_bytes([a, b]))?.into())
        }
        _ => None,
    };
    (0..bytes.len()).filter_map(patch).flatten().collect()
}

/// Returns the word and the file of each marker below `path`.
fn search(path: &Path) -> BTreeSet<(String, PathBuf)> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| search(&entry.path())).collect();
    }
    // The node may remove a file meanwhile. Most of the log consists of zeros.
    let bytes = fs::read(path).unwrap_or_default();
    let bytes = bytes.chunks(4_096).filter(|page| *page != [0; 4_096]).collect::<Vec<_>>().concat();
    let mut found = BTreeSet::new();
    for (form, bytes) in [("compressed ", patches(&bytes)), ("", bytes)] {
        for rest in String::from_utf8_lossy(&bytes).split(MARKER).skip(1) {
            let word: String = rest.chars().take_while(char::is_ascii_lowercase).collect();
            found.insert((format!("{form}{word}"), path.to_owned()));
        }
    }
    found
}

pub fn until_found(path: &Path, words: &[&str]) {
    until(START, "the markers are in the files", || {
        let found = search(path);
        let missing = words.iter().find(|word| !found.iter().any(|(other, _)| other == *word));
        missing.map_or(Ok(()), |word| Err(format!("{word} is not among {found:?}")))
    });
}

pub fn is_clean(node: &NodeProcess) -> Result<(), String> {
    let found = search(&data_dir(node));
    if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
}

/// Runs `ctl purge`, which takes longer than other commands. Returns its exit code and its output.
pub fn purge(client: &Client) -> (i32, String) {
    let arguments = ["ctl", "--http", &client.address.to_string(), "purge"];
    let mut process = Process::spawn(program().args(arguments).stdout(Stdio::piped()));
    (process.wait(PERIOD).code().unwrap(), process.read_to_end())
}

/// Stores markers in agents, and returns these agents.
fn write_markers(client: &Client) -> [String; 3] {
    let agents = ["register", "list", "topic"].map(|module| format!("{module}/{}", marker("key")));
    let [register, list, topic] = &agents;
    let set = |value: String, headers: &[(&str, &str)]| {
        let (path, body) = (format!("/v1/agents/q/{register}/command"), json!({"set": value}).to_string());
        client.send("POST", &path, headers, Some(body.as_bytes())).expect(200);
    };
    // Each reply is the previous value.
    set(marker("history"), &[]);
    set(marker("receipt"), &[]);
    set(marker("numbered"), &[("Idempotency-Key", "order-1")]);
    set("x".repeat(1_000), &[("Idempotency-Key", "_web:1")]);
    set("x".repeat(1_000) + &marker("patch") + &"y".repeat(100), &[]);
    set(marker("state"), &[]);
    client
        .command(register, &json!({"cas": [marker("state"), [marker("state"), marker("command")]]}).to_string())
        .expect(200);
    client.command(list, &json!({"append": {"value": marker("row")}}).to_string()).expect(200);
    client.command(topic, &json!({"publish": marker("message")}).to_string()).expect(200);
    agents
}

fn erase_and_purge(flags: &[&str], in_tables: &[&str]) {
    let mut cluster = Cluster::start(3, false, flags);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    for module in ["register", "list"] {
        client.put(&format!("/v1/history/{module}"), r#"{"keep": "1d"}"#).expect(204);
    }
    let agents = write_markers(&client);
    client.put("/v1/keyspaces/plain", r#"{"min_shards": 1, "max_shards": 1}"#).expect(201);
    let key = marker("plain");
    for line in [format!("put plain {key} yes"), format!("delete plain {key}")] {
        assert_eq!(ctl(&client, &line).0, 0);
    }
    // On a node with little memory, these values push the markers into the tables' files.
    let kept = "k".repeat(300_000);
    client.command("register/kept", &json!({"set": kept}).to_string()).expect(200);
    client.command("list/kept", &json!({"append": {"value": 7}}).to_string()).expect(200);
    for dir in cluster.nodes.iter().map(data_dir) {
        until_found(
            &dir,
            &["key", "state", "command", "row", "message", "history", "receipt", "numbered", "compressed patch"],
        );
        until_found(&dir, &["plain"]);
        until_found(&dir.join("tables"), in_tables);
    }

    cluster.nodes[2].kill();
    for path in agents.map(|agent| format!("/v1/agents/q/{agent}/erase")) {
        until(START, "the agent is erased", || client.post(&path, "").status == 204);
    }
    let (code, text) = purge(&client);
    assert!(code != 0 && text.contains(&cluster.nodes[2].argument_after("--name")) && text.contains("down"), "{text}");
    cluster.nodes[..2].iter().for_each(|node| is_clean(node).expect(&text));
    assert!(is_clean(&cluster.nodes[2]).is_err());

    cluster.nodes[2].start();
    cluster.nodes[2].wait_until_ready();
    let (code, text) = purge(&client);
    assert_eq!(code, 0, "{text}");
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter().for_each(|node| is_clean(node).unwrap());

    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.nodes.iter().for_each(NodeProcess::wait_until_ready);
    let client = Client::new(cluster.client(2).address);
    assert!(client.query("register/kept", r#""get""#).expect(200).json()["answer"] == kept);
    assert_eq!(client.query("list/kept", r#"{"get": {"number": 0}}"#).expect(200).json()["answer"]["value"], 7);
}

#[test]
#[ignore = "long"]
fn erased_agents_leave_all_files() {
    erase_and_purge(&[], &[]);
}

#[test]
#[ignore = "long"]
fn erased_agents_that_were_parked_leave_all_files() {
    erase_and_purge(&["--max-memory", "1MiB"], &["key", "state", "row", "message", "history", "receipt", "numbered"]);
}

#[test]
#[ignore = "long"]
fn an_idle_cluster_purges_overwritten_data_in_time() {
    let cluster = Cluster::start(3, false, &["--erase-within", "2m", "--sleep-after", "500ms"]);
    cluster.client(0).put_quota("q", "null");
    cluster.client(0).command("register/r", &json!({"set": marker("state")}).to_string()).expect(200);
    cluster.nodes.iter().for_each(|node| until_found(&data_dir(node), &["state"]));
    // The reply has the marker, and no later command pushes it out of the shard's sessions.
    cluster.client(0).command("register/r", r#"{"set": 1}"#).expect(200);
    until(PERIOD, "the marker has left all files", || cluster.nodes.iter().try_for_each(is_clean));
}

#[test]
#[ignore = "long"]
fn a_restart_keeps_the_schedule_and_health_reports_an_overdue_purge() {
    let mut cluster = Cluster::start(1, false, &[]);
    let node = &mut cluster.nodes[0];
    let file = data_dir(node).join("purged");
    let first = until(START, "the schedule is stored", || fs::read(&file).ok());
    node.kill();
    node.start();
    node.wait_until_ready();
    let client = Client::new(node.client.address);
    client.put_quota("q", "null");
    client.command("register/r", &json!({"set": marker("state")}).to_string()).expect(200);
    let patient = [("X-Timeout-Ms", "3600000")];
    client.send("POST", "/v1/agents/q/register/r/command", &patient, Some(br#"{"set": 1}"#)).expect(200);
    node.kill();
    assert_eq!(fs::read(&file).unwrap(), first);

    // Pretend that the node was down for eight days. Its purge then waits 30 s for the last command's timeout.
    fs::write(&file, (u64::from_le_bytes(first.try_into().unwrap()) - 8 * 24 * 3_600_000).to_le_bytes()).unwrap();
    node.start();
    let is_overdue = || client.try_get("/v1/health").map(|health| health.json().to_string().contains("purge_overdue"));
    until(START, "health reports the overdue purge", || is_overdue() == Some(true));
    until(PERIOD, "the purge ends", || is_overdue() == Some(false));
    is_clean(node).unwrap();
}

#[test]
#[ignore = "long"]
fn a_purge_covers_a_deleted_quota_and_a_history_that_was_switched_off() {
    let cluster = Cluster::start(1, false, &[]);
    let client = cluster.client(0);
    client.put_quota("q", "null");
    client.put("/v1/history/*", r#"{"keep": "1d"}"#).expect(204);
    write_markers(client);
    client.command("counter/c", r#"{"add": 1}"#).expect(200);
    client.command(&format!("counter/{}", marker("ended")), r#"{"add": 1}"#).expect(200);
    client.delete(&format!("/v1/agents/q/counter/{}", marker("ended"))).expect(204);
    until_found(&data_dir(&cluster.nodes[0]), &["history", "receipt", "ended"]);
    client.put("/v1/history/counter?shorten=true", r#"{"keep": "off"}"#).expect(204);
    assert!(client.delete("/v1/quotas/q?with_agents=true").status < 300);
    let (code, text) = purge(client);
    assert_eq!(code, 0, "{text}");
    is_clean(&cluster.nodes[0]).unwrap();
}
