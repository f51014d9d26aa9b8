//! Tests an upgrade from the previous release, node by node, while a hold keeps some groups at older forms.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::recorded::{NODES, PREVIOUS, PREVIOUS_FORMS, Recorded, released, served, today};
use crate::support::{Client, START, run, until};

#[test]
#[ignore = "long"]
fn a_hold_that_has_left_groups_at_older_forms_loses_nothing_in_an_upgrade_and_a_rollback() {
    let Some(previous) = released(PREVIOUS) else { return };
    let mut cluster = Recorded::unpack("fc660eca-held-with-older-groups");
    cluster.start(&previous, &[0, 1, 2]);
    let clients: Vec<Client> = (0..NODES).map(|at| cluster.client(at).clone()).collect();
    let writers = [Work::Count, Work::CreateAgents, Work::CreateKeys].map(|work| Writer { work, done: 0.into() });
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        for writer in &writers {
            scope.spawn(|| writer.run(&clients, &is_over));
        }
        wait_for_writes(&writers);
        cluster.stop(&[0]);
        assert_eq!(groups_below_forms_6(&cluster.data_directory(0)), ["agents.quotas", "kv.16.0"]);
        cluster.start(&previous, &[0]);

        for program in [today(), &previous, today()] {
            for at in 0..NODES {
                cluster.stop(&[at]);
                cluster.start(program, &[at]);
                // An old leader of an older group may refuse the writes of new nodes, so wait only for the counter.
                wait_for_writes(&writers[..1]);
            }
            wait_for_writes(&writers);
            let upgrade = cluster.upgrade();
            assert!(upgrade["forms"] == PREVIOUS_FORMS && upgrade["held"] == true, "{upgrade}");
            cluster.check();
        }
        cluster.ctl("upgrade hold --end");
        wait_for_writes(&writers);
        cluster.release();
        wait_for_writes(&writers);
    });
    writers.iter().for_each(|writer| writer.check(&clients[0]));
    cluster.check();
    cluster.wait_for_timer();
    cluster.wait_for_effects();
}

#[derive(Clone, Copy, Debug)]
enum Work {
    /// Adds 1 to the same counter, in a shard that has forms 6.
    Count,
    /// Adds 1 to a new counter, which involves the older group of the quotas.
    CreateAgents,
    /// Writes a key that must not exist yet, in an older shard.
    CreateKeys,
}

/// Sends numbered writes. It retries each write on all nodes, with the same idempotency key, until one acknowledges it.
struct Writer {
    work: Work,
    /// The number of acknowledged writes.
    done: AtomicU64,
}

impl Writer {
    fn run(&self, clients: &[Client], is_over: &AtomicBool) {
        for client in clients.iter().cycle().take_while(|_| !is_over.load(SeqCst)) {
            self.try_next(client);
            // The pause limits the load.
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn path(&self, number: u64) -> String {
        match self.work {
            Work::Count => "/v1/agents/acme/counter/rolling".to_owned(),
            Work::CreateAgents => format!("/v1/agents/free/counter/rolling{number}"),
            Work::CreateKeys => format!("/v1/kv/plain/rolling{number}"),
        }
    }

    /// Sends the next write once. Returns whether the node has acknowledged it.
    fn try_next(&self, client: &Client) -> bool {
        let number = self.done.load(SeqCst) + 1;
        let (path, key) = (self.path(number), format!("rolling:{number}"));
        let headers = [("Idempotency-Key", &*key), ("X-Timeout-Ms", "3000"), ("If-None-Match", "*")];
        let response = match self.work {
            Work::CreateKeys => client.try_send("PUT", &path, &headers, Some(key.as_bytes())),
            _ => client.try_send("POST", &format!("{path}/command"), &headers[..2], Some(br#"{"add": 1}"#)),
        };
        let Some(response) = response else { return false };
        match (response.status, self.work) {
            (503 | 504, _) => return false,
            (409, _) if response.error() == "upgrade_pending" => return false,
            (200, Work::Count) => assert_eq!(response.json()["reply"], number),
            (200, Work::CreateAgents) => assert_eq!(response.json()["reply"], 1),
            (200..300, Work::CreateKeys) => {}
            (status, _) => panic!("{path}: {status} {}", String::from_utf8_lossy(&response.body)),
        }
        self.done.store(number, SeqCst);
        true
    }

    /// Checks that each acknowledged write has run exactly once.
    fn check(&self, client: &Client) {
        // The outcome of the last attempt may be unknown.
        until(START, "the last write is acknowledged", || self.try_next(client));
        let done = self.done.load(SeqCst);
        let count = |path| served(client, "POST", &format!("{path}/query"), &[], Some(r#""get""#)).json();
        match self.work {
            Work::Count => assert_eq!(count(self.path(done))["answer"], done),
            Work::CreateAgents => (1..=done).for_each(|number| assert_eq!(count(self.path(number))["answer"], 1)),
            Work::CreateKeys => (1..=done).for_each(|number| {
                let value = served(client, "GET", &self.path(number), &[], None).body;
                assert_eq!(String::from_utf8_lossy(&value), format!("rolling:{number}"));
            }),
        }
    }
}

/// Waits until each writer has had further writes acknowledged.
fn wait_for_writes(writers: &[Writer]) {
    let goals: Vec<u64> = writers.iter().map(|writer| writer.done.load(SeqCst) + 2 * NODES as u64).collect();
    for (writer, goal) in writers.iter().zip(goals) {
        until(START, &format!("{:?} continues", writer.work), || writer.done.load(SeqCst) >= goal);
    }
}

/// Ends the writers, also if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Reads the log of a stopped node. Returns the shards and quota groups that have only commands below forms 6.
fn groups_below_forms_6(directory: &Path) -> Vec<String> {
    /// The position of a command's version in its record: after the record's header, the term, the index, the kind of
    /// entry, and 4 bytes of the command's header.
    const VERSION_AT: u64 = 24 + 8 + 8 + 1 + 4;
    let inspect = |more: &[&str]| -> Vec<Value> {
        let (code, text) = run(&[&["wal", "--output", "json", "inspect", directory.to_str().unwrap()], more].concat());
        assert_eq!(code, 0, "{text}");
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let version = |record: &Value| {
        let segment = File::open(directory.join("wal").join(record["file"].as_str().unwrap())).unwrap();
        let mut bytes = [0; 4];
        segment.read_exact_at(&mut bytes, record["offset"].as_u64().unwrap() + VERSION_AT).unwrap();
        u32::from_le_bytes(bytes)
    };
    let mut older = Vec::new();
    for replica in inspect(&[])[0]["replicas"].as_array().unwrap() {
        let group = replica["group"].as_str().unwrap();
        // The versions of forms 6 are in FORMATS.md of `rafted-value`. A shard's format is in the upper 16 bits.
        let first_of_forms_6 = match group {
            "cluster" | "kv.keyspaces" => continue,
            "agents.quotas" => 6,
            _ => 9 << 16,
        };
        let records = inspect(&["--replica", replica["replica"].as_str().unwrap()]);
        let newest = records.iter().filter(|record| record["what"]["kind"] == "command").map(version).max();
        if newest.is_some_and(|newest| newest < first_of_forms_6) {
            older.push(group.to_owned());
        }
    }
    older.sort();
    older
}
