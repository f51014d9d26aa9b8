//! Commands and queries that clients repeat while the nodes are upgraded.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    client::{Client, Request, escaped},
    command::{self, Command},
    counting::Tally,
    signals,
};

/// The pause between two requests of a client. The state of some agents grows with each command. The pause limits the
/// number of commands, so that such a state does not become too large.
const PAUSE: Duration = Duration::from_millis(10);

/// One line of the script: a command or a query to an agent.
#[derive(Debug)]
pub struct Line {
    pub number: usize,
    pub text: String,
    pub quota: String,
    pub module: String,
    path: String,
    body: String,
    is_command: bool,
}

/// Reads a script. Returns an error if it contains anything other than `command` and `query` lines, or if it is empty.
pub fn read(path: &Path) -> Result<Vec<Line>> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read the script {}", path.display()))?;
    let commands = command::script(&text, path)?;
    let lines = commands.into_iter().map(|(number, text, command)| {
        Line::new(number, text, command).with_context(|| format!("{}:{number}", path.display()))
    });
    let lines = lines.collect::<Result<Vec<_>>>()?;
    ensure!(!lines.is_empty(), "{} has no `command` or `query`", path.display());
    Ok(lines)
}

/// Sends all lines in order, and repeats this until `stop` is set. Increments `rounds` after each pass.
pub fn repeat(lines: &[Line], client: &Client, tally: &Tally, name: &str, stop: &AtomicBool, rounds: &AtomicU64) {
    let mut serial = 0;
    while !lines.is_empty() {
        for line in lines {
            if stop.load(Ordering::SeqCst) || signals::interrupted() {
                return;
            }
            serial += 1;
            tally.send_until_known(client, &line.text, &line.request(&format!("_{name}:{serial}")));
            thread::sleep(PAUSE);
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

impl Line {
    fn new(number: usize, text: String, command: Command) -> Result<Line> {
        let is_used = |arguments: &[String]| matches!(arguments[0].as_str(), "command" | "query");
        let arguments = match command {
            Command::Ctl(arguments) if is_used(&arguments) => arguments,
            _ => bail!("only `command` and `query` can be repeated during an upgrade, not {text:?}"),
        };
        let [verb, quota, module, key, json @ ..] = &arguments[..] else {
            bail!("{text:?} is incomplete; usage: {} QUOTA MODULE KEY JSON", arguments[0]);
        };
        let path = format!("/v1/agents/{}/{}/{}/{verb}", escaped(quota), escaped(module), escaped(key));
        let body = command::json_or_word(&json.join(" ")).with_context(|| format!("{text:?} has no valid JSON"))?;
        let is_command = verb == "command";
        Ok(Line { number, text, quota: quota.clone(), module: module.clone(), path, body, is_command })
    }

    /// Returns the line's request. For a command, `key` is the idempotency key.
    pub fn request(&self, key: &str) -> Request<'_> {
        let body = self.body.as_bytes();
        if self.is_command {
            Request::post(&self.path, body).run_once_short_lived(key.to_owned())
        } else {
            Request::query(&self.path, body)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn line(text: &str) -> Result<Line> {
        Line::new(1, text.to_owned(), command::parse(text).unwrap().unwrap())
    }

    #[test]
    fn commands_and_queries_are_sent_as_ctl_does() {
        let rows = [
            ("command acme room lobby {\"say\": \"hi\"}", "/v1/agents/acme/room/lobby/command", "{\"say\": \"hi\"}"),
            ("query default counter a/b get", "/v1/agents/default/counter/a%2Fb/query", "\"get\""),
        ];
        for (text, path, body) in rows {
            let line = line(text).unwrap();
            assert_eq!((&*line.path, &*line.body, &*line.text), (path, body, text));
        }
    }

    #[test]
    fn other_lines_are_refused_with_the_reason() {
        let rows = [
            ("fill 10", "only `command` and `query`"),
            ("groups", "only `command` and `query`"),
            ("command default room", "command QUOTA MODULE KEY JSON"),
            ("query default room lobby", "no valid JSON"),
            ("query default room lobby {log: 1}", "no valid JSON"),
        ];
        for (text, expected) in rows {
            let error = format!("{:#}", line(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
