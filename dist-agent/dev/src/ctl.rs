//! Runs the command-line client `ctl` as a child process of the console. A command runs once, or is repeated until it
//! prints an expected answer.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Seek as _},
    net::SocketAddr,
    path::PathBuf,
    process::{Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::signals;

/// How often to check whether `ctl` has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The timeout of `ctl` while at least half of the nodes are down. Raft groups may then have no majority.
pub const SHORT_TIMEOUT: &str = "1s";

/// How long `until` repeats a command.
pub const UNTIL_DEADLINE: Duration = Duration::from_secs(60);

/// The pause between two attempts of `until`.
const UNTIL_PAUSE: Duration = Duration::from_millis(100);

/// The timeout of each attempt of `until`.
const UNTIL_ATTEMPT_TIMEOUT: &str = "5s";

/// The exit code of `ctl` for a usage error. Retrying such a command is pointless.
const EXIT_USAGE: i32 = 2;

/// The prefix of `ctl`'s environment variables. The console hides these variables from `ctl`. If the user has set any,
/// they are meant for a different cluster, not for the console's own.
const VARIABLE_PREFIX: &str = "DIST_AGENT_CTL_";

/// The variable from which `ctl` reads its token.
const TOKEN_VARIABLE: &str = "DIST_AGENT_CTL_TOKEN";

/// The error for a failed `ctl` command. `ctl` itself has already printed the reason.
#[derive(Clone, Debug, thiserror::Error)]
#[error("`ctl {0}` failed")]
pub struct FailedCtl(String);

/// An executable that has the subcommand `ctl`, and the addresses of the nodes to send requests to.
#[derive(Clone)]
pub struct Ctl {
    pub program: PathBuf,
    pub http: Vec<SocketAddr>,
    pub token: Option<String>,
}

impl Ctl {
    /// Runs a `ctl` command once. The command prints its own answer.
    pub fn run(&self, arguments: &[String], timeout: Option<&str>) -> Result<()> {
        let status = self.wait(self.command(arguments, timeout))?;
        if !status.success() {
            return Err(FailedCtl(arguments.join(" ")).into());
        }
        if arguments[0] == "get" && !io::stdout().is_terminal() {
            // Add the final line break, which `ctl get` prints only in a terminal.
            println!();
        }
        Ok(())
    }

    /// Repeats a command until its answer equals `expected`, and then prints the answer. A failed command is retried,
    /// too, unless it failed with a usage error. Returns an error after `timeout` has passed.
    pub fn run_until(&self, arguments: &[String], expected: &str, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            let output = tempfile::tempfile().context("cannot create a file for the output of `ctl`")?;
            let mut command = self.command(arguments, Some(UNTIL_ATTEMPT_TIMEOUT));
            command.stdout(output.try_clone()?).stderr(output.try_clone()?);
            let status = self.wait(command)?;
            let answer = read(output)?;
            if status.success() && is_same(&answer, expected) {
                println!("{answer}");
                return Ok(());
            }
            if status.code() == Some(EXIT_USAGE) {
                bail!("{answer}");
            }
            if start.elapsed() >= timeout {
                bail!("no matching answer within {timeout:?}\n  expected: {expected}\n  last answer: {answer}");
            }
            thread::sleep(UNTIL_PAUSE);
        }
    }

    fn command(&self, arguments: &[String], timeout: Option<&str>) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(VARIABLE_PREFIX)) {
            command.env_remove(name);
        }
        command.envs(self.token.iter().map(|token| (TOKEN_VARIABLE, token)));
        let http: Vec<String> = self.http.iter().map(|address| format!("http://{address}")).collect();
        command.args(["ctl", "--http", &http.join(",")]);
        command.args(timeout.iter().flat_map(|timeout| ["--timeout", timeout]));
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Waits until the command ends, and kills it if the user interrupts.
    fn wait(&self, mut command: Command) -> Result<ExitStatus> {
        let mut child = command.spawn().context("cannot run `ctl`")?;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if signals::interrupted() {
                // These calls fail only if the process has already exited.
                let _ = child.kill();
                let _ = child.wait();
            }
            thread::sleep(POLL_INTERVAL);
        };
        signals::check()?;
        Ok(status)
    }
}

fn read(mut output: File) -> Result<String> {
    let mut bytes = Vec::new();
    output.rewind()?;
    output.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// Whether the two texts represent the same JSON value. A text that is not JSON is treated as a JSON string, so that
/// the user can omit the quotes.
fn is_same(answer: &str, expected: &str) -> bool {
    let value = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()));
    value(answer) == value(expected)
}

#[cfg(all(test, unix))]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Returns a `ctl` that runs this script.
    fn ctl(directory: &tempfile::TempDir, script: &str) -> Ctl {
        let program = directory.path().join("ctl");
        std::fs::write(&program, format!("#!/bin/sh\ncd {}\n{script}\n", directory.path().display())).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();
        Ctl { program, http: Vec::new(), token: None }
    }

    #[test]
    fn a_command_is_repeated_until_the_expected_answer_or_the_timeout() {
        let directory = tempfile::tempdir().unwrap();
        // The script fails at first, and then counts its runs.
        let counts = ctl(&directory, "echo >> calls; count=$(wc -l < calls); echo $count; [ $count -gt 1 ]");
        counts.run_until(&[], "3", UNTIL_DEADLINE).unwrap();
        assert_eq!(std::fs::read_to_string(directory.path().join("calls")).unwrap().len(), 3);
        let error = counts.run_until(&[], "3", Duration::ZERO).unwrap_err().to_string();
        assert_eq!(error, "no matching answer within 0ns\n  expected: 3\n  last answer: 4");
        let misused = ctl(&directory, "echo no such flag >&2; exit 2");
        assert_eq!(misused.run_until(&[], "3", UNTIL_DEADLINE).unwrap_err().to_string(), "no such flag");
    }

    #[test]
    fn answers_are_compared_as_json_and_a_word_needs_no_quotes() {
        let rows = [
            ("7", "7", true),
            ("7", "8", false),
            ("{\"a\":1,\"b\":[2]}", "{ \"b\": [2], \"a\": 1 }", true),
            ("\"open\"", "open", true),
            ("two words", "\"two words\"", true),
            ("two words", "two  words", false),
            ("null", "\"null\"", false),
            ("", "\"\"", true),
        ];
        for (answer, expected, is_expected) in rows {
            assert_eq!(is_same(answer, expected), is_expected, "{answer} {expected}");
        }
    }
}
