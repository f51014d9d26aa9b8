//! Runs the examples as processes.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use testkit::{Process, example, wait::until};

use crate::support::DEADLINE;

fn run(name: &str, tls: &Path, arguments: &[&str]) -> Process {
    let mut command = Command::new(example(name));
    command.args(arguments).env("TLS_DIR", tls);
    Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()))
}

#[test]
fn echo_answers_all_its_calls() {
    let dir = tempfile::tempdir().unwrap();
    let mut echo = run("echo", dir.path(), &[]);
    assert!(echo.wait(DEADLINE).success());
    echo.wait_for("51200 calls in ", DEADLINE);
}

#[test]
fn chat_shows_lines_joins_and_leaves_between_three_processes_and_works_when_piped() {
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, others: &[String]| {
        let mut arguments = vec![name, "127.0.0.1:0"];
        arguments.extend(others.iter().map(String::as_str));
        run("peer_chat", dir.path(), &arguments)
    };
    let mut n1 = start("n1", &[]);
    let first = n1.wait_for("listens on ", DEADLINE);
    let mut n2 = start("n2", std::slice::from_ref(&first));
    let second = n2.wait_for("listens on ", DEADLINE);
    n1.wait_for("* n2 has joined", DEADLINE);
    // Write all input before the chat has started, as a pipe would.
    let mut n3 = start("n3", &[first, second]);
    n3.write_line("hello from the pipe");
    n3.close_input();
    assert!(n3.wait(DEADLINE).success(), "{}", n3.output());
    for process in [&n1, &n2] {
        process.wait_for("* n3 has joined", DEADLINE);
        process.wait_for("n3: hello from the pipe", DEADLINE);
        process.wait_for("* n3 has left", DEADLINE);
    }
    n1.write_line("one");
    n2.wait_for("n1: one", DEADLINE);
    n2.write_line("two");
    n1.wait_for("n2: two", DEADLINE);
    n2.signal("INT");
    assert!(n2.wait(DEADLINE).success());
    n1.wait_for("* n2 has left", DEADLINE);
    n1.close_input();
    assert!(n1.wait(DEADLINE).success());
}

struct Files {
    dir: tempfile::TempDir,
}

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("there")).unwrap();
        Files { dir }
    }

    fn source(&self, name: &str, bytes: usize) -> (String, Vec<u8>) {
        let content: Vec<u8> = (0..bytes).map(|n| (n * n / 7) as u8).collect();
        let path = self.dir.path().join(name);
        std::fs::write(&path, &content).unwrap();
        (path.to_str().unwrap().to_owned(), content)
    }

    fn there(&self) -> PathBuf {
        self.dir.path().join("there")
    }

    /// The names of the files in the receiver's directory.
    fn arrived(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.there()).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn receiver(&self) -> (Process, String) {
        let there = self.there();
        let arguments = ["receive", "127.0.0.1:0", there.to_str().unwrap()];
        let receiver = run("file_transfer", self.dir.path(), &arguments);
        let address = receiver.wait_for("listens on ", DEADLINE);
        (receiver, address)
    }

    fn sender(&self, arguments: &[&str]) -> Process {
        run("file_transfer", self.dir.path(), &[&["send"], arguments].concat())
    }
}

#[test]
fn file_transfer_copies_whole_files_and_shows_progress() {
    let files = Files::new();
    let (receiver, address) = files.receiver();
    for (name, bytes) in [("large", 20 * 1024 * 1024 + 17), ("empty", 0)] {
        let (path, content) = files.source(name, bytes);
        let mut sender = files.sender(&[&path, &address]);
        assert!(sender.wait(DEADLINE).success(), "{}", sender.output());
        assert!(std::fs::read(files.there().join(name)).unwrap() == content);
        receiver.wait_for(&format!("/there/{name}"), DEADLINE);
        if bytes > 0 {
            sender.wait_for("[##############################] 100% 20.0 of 20.0 MiB, ", DEADLINE);
            receiver.wait_for("[##############################] 100% 20.0 of 20.0 MiB, ", DEADLINE);
        }
    }
    assert_eq!(files.arrived().len(), 2);
    let (path, _) = files.source("large", 5);
    let mut sender = files.sender(&[&path, &address]);
    assert!(!sender.wait(DEADLINE).success());
    sender.wait_for("large exists already", DEADLINE);
}

#[test]
fn file_transfer_is_cancelled_by_an_interrupt_on_either_side_and_leaves_nothing_behind() {
    let files = Files::new();
    let (path, content) = files.source("large", 8 * 1024 * 1024);
    let (mut receiver, address) = files.receiver();
    // Limit the speed, so that the transfer can be interrupted before its end.
    let begin = || {
        let sender = files.sender(&[&path, &address, "2"]);
        until(DEADLINE, "the transfer to begin", || {
            (files.arrived() == [".large.part"]).then_some(()).ok_or(sender.output())
        });
        sender
    };
    let mut sender = begin();
    sender.signal("INT");
    assert!(!sender.wait(DEADLINE).success());
    sender.wait_for("error: cancelled", DEADLINE);
    receiver.wait_for("not received: ", DEADLINE);
    until(DEADLINE, "the partial file's removal", || files.arrived().is_empty().then_some(()).ok_or(receiver.output()));
    // The receiver is still running. This time, interrupt the receiver instead of the sender.
    let mut sender = begin();
    receiver.signal("INT");
    assert!(receiver.wait(DEADLINE).success());
    assert!(!sender.wait(DEADLINE).success(), "{}", sender.output());
    sender.wait_for("error: the ", DEADLINE);
    assert!(files.arrived().is_empty(), "{:?}", files.arrived());
    let (receiver, address) = files.receiver();
    let mut sender = files.sender(&[&path, &address]);
    assert!(sender.wait(DEADLINE).success(), "{}", sender.output());
    receiver.wait_for("received ", DEADLINE);
    assert!(std::fs::read(files.there().join("large")).unwrap() == content);
}

#[test]
#[ignore = "long"]
fn a_short_soak_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    // Seven seconds are enough for the example to break a connection in each of its three ways.
    let mut soak = run("soak", dir.path(), &["7"]);
    let status = soak.wait(DEADLINE);
    assert!(status.success(), "{}", soak.output());
    soak.wait_for("3 connections lost on purpose and made again", DEADLINE);
    soak.wait_for("ok: 0 pending calls", DEADLINE);
}
