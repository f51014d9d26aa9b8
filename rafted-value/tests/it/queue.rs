//! Runs the example `queue` as three processes.

use std::net::UdpSocket;
use std::process::{Command, Stdio};

use testkit::{Process, example};

use crate::cluster::TIMEOUT;

/// Writes a line to the process's stdin, and returns the next two lines of its output.
fn ask(process: &mut Process, line: &str) -> [String; 2] {
    process.write_line(line);
    [(); 2].map(|()| process.next_line(TIMEOUT))
}

/// Returns a base port `p` such that the ports `p + 1` to `p + 3` are free.
fn ports() -> u16 {
    let is_free = |below: &u16| (1..=3).all(|n| UdpSocket::bind(("127.0.0.1", below + n)).is_ok());
    // Derive the first candidate from the process id, so that parallel test runs do not collide.
    let from = 10_000 + (std::process::id() % 5_000) as u16 * 4;
    (from..31_000).step_by(4).find(is_free).unwrap()
}

#[test]
fn the_example_replicates_a_queue_over_three_processes() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let start = |name: &str| {
        let mut command = Command::new(example("queue"));
        command.args([name, &ports.to_string()]).current_dir(&dir);
        Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
    };
    let (mut n1, mut n2, mut n3) = (start("n1"), start("n2"), start("n3"));
    for process in [&n1, &n2, &n3] {
        process.next_line(TIMEOUT);
    }
    assert_eq!(ask(&mut n1, "one"), ["None", "1 waiting"]);
    assert_eq!(ask(&mut n2, "two"), ["None", "2 waiting"]);
    assert_eq!(ask(&mut n3, ""), ["Some(\"one\")", "1 waiting"]);
    // Kill n1, whether or not it is the leader.
    drop(n1);
    assert_eq!(ask(&mut n2, ""), ["Some(\"two\")", "0 waiting"]);
    assert_eq!(ask(&mut n3, "three"), ["None", "1 waiting"]);
    let mut n1 = start("n1");
    n1.next_line(TIMEOUT);
    assert_eq!(ask(&mut n1, ""), ["Some(\"three\")", "0 waiting"]);
    for mut process in [n1, n2, n3] {
        process.close_input();
        assert!(process.wait(TIMEOUT).success());
    }
}
