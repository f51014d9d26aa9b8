//! Keeps the end of a step's output. CI services often cut a long log, so the summary repeats why a step has failed.

use std::{
    collections::VecDeque,
    io::{self, BufRead, BufReader},
    process::{Command, ExitStatus, Stdio},
    sync::{Arc, mpsc},
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

const MAX_LINES: usize = 80;
const MAX_LINE_CHARS: usize = 300;
/// How long to wait for the end of the output after a program has exited. One of its children may keep the pipe open.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The last lines of a step.
#[derive(Clone, Default)]
pub(super) struct Tail(Arc<Mutex<Lines>>);

#[derive(Default)]
struct Lines {
    last: VecDeque<String>,
    /// The last lines of each failed test executable. Cargo runs further executables after a failed one.
    of_failed_tests: Vec<String>,
}

impl Tail {
    /// Runs a program, and prints its stdout and stderr with [`Self::print`].
    pub(super) fn run(&self, mut command: Command) -> Result<ExitStatus> {
        let (reader, writer) = io::pipe()?;
        let child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", command.get_program().display()))?;
        // The command would keep the pipe open.
        drop(command);
        let (tail, (sender, closed)) = (self.clone(), mpsc::channel());
        std::thread::spawn(move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                tail.print(&String::from_utf8_lossy(&line));
            }
            let _ = sender.send(());
        });
        let status = child.wait()?;
        let _ = closed.recv_timeout(CLOSE_TIMEOUT);
        Ok(status)
    }

    /// Prints a line, and keeps it.
    pub(super) fn print(&self, line: &str) {
        println!("{line}");
        let Lines { last, of_failed_tests } = &mut *self.0.lock();
        if last.len() == MAX_LINES {
            last.pop_front();
        }
        last.push_back(line.chars().take(MAX_LINE_CHARS).collect());
        if line.starts_with("test result: FAILED") {
            of_failed_tests.extend(last.drain(..));
        }
    }

    /// Returns the kept lines, except those of tests that have passed.
    pub(super) fn text(&self) -> String {
        let lines = self.0.lock();
        let kept = lines.of_failed_tests.iter().chain(&lines.last).map(String::as_str);
        kept.filter(|line| !line.is_empty() && !line.ends_with(" ... ok")).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn the_last_lines_of_both_streams_are_kept_in_order() {
        let (tail, mut shell) = (Tail::default(), Command::new("sh"));
        shell.args(["-c", "seq 1000; echo cause >&2; printf end; exit 3"]);
        assert_eq!(tail.run(shell).unwrap().code(), Some(3));
        assert!(tail.text().ends_with("\n1000\ncause\nend"));
        assert_eq!(tail.text().lines().count(), MAX_LINES);
    }

    #[test]
    fn later_tests_do_not_displace_a_failed_one() {
        let tail = Tail::default();
        for line in ["cause", "test result: FAILED"].into_iter().chain(["test later ... ok"; MAX_LINES]) {
            tail.print(line);
        }
        assert_eq!(tail.text(), "cause\ntest result: FAILED");
    }
}
