//! Tests the command `dev`, which starts a local cluster from the current executable and opens a console.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};

use crate::support::{Client, Process, START, program, run, until};

#[test]
fn a_script_runs_on_nodes_of_this_program() {
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("script");
    std::fs::write(&script, "command default counter c1 {\"add\": 7}\nquery default counter c1 \"get\"\n").unwrap();
    let arguments = ["dev", "--nodes", "1", "--memory", "--script", script.to_str().unwrap()];
    let (code, text) = run(&arguments);
    assert!(code == 0 && text.contains("1 nodes ready") && text.ends_with("\n7\n"), "{code}: {text}");
    std::fs::write(&script, "kil n1\n").unwrap();
    let (code, text) = run(&arguments);
    assert!(code == 2 && text.contains("script:1: no command is named \"kil\""), "{code}: {text}");
}

#[test]
fn without_a_line_the_nodes_run_until_a_signal_comes_and_none_outlives_the_console() {
    for (end, expected) in [("HUP", Some(130)), ("KILL", None), ("end of input", Some(0))] {
        // The test provides the data directory, because a killed console cannot delete its own temporary directory.
        let directory = tempfile::tempdir().unwrap();
        let mut command = program();
        command.args(["dev", "--nodes", "1", "--memory", "--base-port", "0", "--data-dir"]).arg(directory.path());
        command.stderr(Stdio::inherit());
        if end == "end of input" {
            command.stdin(Stdio::piped());
        }
        let mut console = Process::spawn(command.stdout(Stdio::piped()));
        let line = console.line_with("http://", START);
        let address = line.split("http://").nth(1).unwrap().trim_end_matches('/');
        let node = Client::new(address.parse().unwrap());
        // Wait for the last line that the console prints before it reads its input. The input is empty.
        console.line_with("`quit`", START);
        node.get("/readyz").expect(200);
        match end {
            "end of input" => console.close_input(),
            _ => console.signal(end),
        }
        assert_eq!(console.wait(Duration::from_secs(15)).code(), expected, "{end}");
        until(Duration::from_secs(15), "the node has exited", || node.try_get("/healthz").is_none().then_some(()));
    }
}

#[test]
fn nohup_keeps_it_running() {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' HUP; exec \"$0\" \"$@\""]).arg(program().get_program());
    command.args(["dev", "--nodes", "1", "--memory", "--base-port", "0"]);
    let mut console = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    console.line_with("`quit`", START);
    console.signal("HUP");
    console.write_line("command default counter c1 {\"add\": 7}\nquit");
    assert_eq!(console.next_line(START), "7");
    assert_eq!(console.wait(Duration::from_secs(15)).code(), Some(0));
}

#[test]
fn a_failure_is_printed_in_order_with_its_remedy() {
    let mut command = program();
    command.args(["dev", "--memory", "--base-port", "0"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let lines = ["command default counter c1 add", "kill n1", "pause n2", "stat", "get k1", "kill n3", "stat"];
    child.stdin.take().unwrap().write_all(lines.join("\n").as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let (printed, failures) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    assert_eq!(output.status.code(), Some(1), "{printed}\n{failures}");
    assert!(
        printed.contains("groups have no majority without n1, n2: `start` or `resume` brings them back"),
        "{printed}"
    );
    let is_paused = |line: &&str| line.split_whitespace().take(3).eq(["n2", "paused", "z2"]);
    let down = printed.lines().filter(is_paused).count();
    assert_eq!(down, 2, "each `stat` prints a table: {printed}");
    let failures: Vec<_> = failures.lines().filter(|line| !line.is_empty()).collect();
    let [malformed, get, stat, last] = failures[..] else { panic!("{failures:?}") };
    let refusal = "dist-agent ctl: invalid_request: the body is not a command of the module \"counter\": ";
    assert!(malformed.starts_with(refusal), "{malformed}");
    assert!(malformed.ends_with("expected a name with a value, such as {\"name\": 1}"), "{malformed}");
    assert!(get.starts_with("dist-agent ctl: "), "{get}");
    assert_eq!(stat, "no node runs: `start` or `resume` brings back n1, n2, n3");
    assert_eq!(last, "error: 3 commands failed");
}

/// Returns both ends of a pseudo-terminal: the test's end, and the program's end.
pub fn terminal() -> (File, File) {
    let near: OwnedFd = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&near).unwrap();
    unlockpt(&near).unwrap();
    let name = ptsname(&near, Vec::new()).unwrap();
    let far = OpenOptions::new().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    (near.into(), far)
}

#[test]
fn in_a_terminal_a_line_comes_back_with_an_arrow_key_and_names_are_completed() {
    let is_plain = |terminal: &File| {
        let plain = LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG;
        tcgetattr(terminal).unwrap().local_modes.contains(plain)
    };
    for (end, expected) in [("qui\t\r", Some(0)), ("\x03", Some(130)), ("INT", Some(130)), ("stat\rTERM", Some(130))] {
        let (mut keys, theirs) = terminal();
        let mut command = program();
        // The test provides the data directory, because a killed console cannot delete its own temporary directory.
        let directory = tempfile::tempdir().unwrap();
        command.args(["dev", "--nodes", "1", "--memory", "--base-port", "0", "--data-dir"]).arg(directory.path());
        command.env("TERM", "xterm");
        let ends = [(); 3].map(|()| Stdio::from(theirs.try_clone().unwrap()));
        let [input, output, errors] = ends;
        let mut console = Process::spawn(command.stdin(input).stdout(output).stderr(errors));
        let (seen, mut screen) = (Arc::new(Mutex::new(String::new())), keys.try_clone().unwrap());
        let all = seen.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 4_096];
            while let Ok(count @ 1..) = screen.read(&mut bytes) {
                all.lock().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        let mut after = 0;
        // Waits until `text` appears in the output after the previous match.
        let mut wait = |text: &str| {
            after = until(Duration::from_secs(30), text, || {
                let seen = seen.lock();
                seen[after..].find(text).map(|at| after + at + text.len())
            });
        };
        wait("stops all nodes");
        wait("> ");
        keys.write_all(b"command default counter c1 {\"add\": 7}\r").unwrap();
        wait("\n7\r\n");
        wait("> ");
        keys.write_all(b"\x1b[A\r").unwrap();
        wait("\n14\r\n");
        wait("> ");
        // A line that is not valid UTF-8 causes an error message, and the console continues.
        keys.write_all(b"put k \xe9\r").unwrap();
        wait("not in UTF-8");
        wait("> ");
        // Both lines arrive at the same time, like pasted text.
        let lines = [1, 2].map(|number| format!("command default counter c1 {{\"add\": {number}}}\r"));
        keys.write_all(lines.concat().as_bytes()).unwrap();
        wait("\n17\r\n");
        wait("> ");
        // Ctrl-C clears a partly typed line, or interrupts the running command.
        keys.write_all(b"quit\x03shards --watch 60\r").unwrap();
        wait("hashes");
        console.signal("INT");
        wait("interrupted\r\n");
        wait("> ");
        // For one second after it has interrupted a command, the console ignores further Ctrl-Cs.
        keys.write_all(b"\x03").unwrap();
        std::thread::sleep(Duration::from_millis(1_200));
        let signal = end.find(|letter: char| letter.is_ascii_uppercase()).unwrap_or(end.len());
        keys.write_all(&end.as_bytes()[..signal]).unwrap();
        if signal < end.len() {
            console.signal(&end[signal..]);
        }
        assert_eq!(console.wait(Duration::from_secs(15)).code(), expected, "{end:?}");
        assert!(is_plain(&theirs), "the console did not restore the terminal's settings after {end:?}");
    }
}
