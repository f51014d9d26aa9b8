//! The HTTP sink of the workload in `sinks.rs`. It sometimes fails, and checks the notes that it receives.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cluster::namespaces;

const NAME: &str = "chaos";
const OPTIONS_VARIABLE: &str = "DIST_AGENT_SINK_OPTIONS";
/// One in `FAILS_ONE_IN` calls of the sink fails. Such a call still records its note.
const FAILS_ONE_IN: u64 = 5;
/// The maximum size of a request's body. A note is far smaller.
const MAX_BODY_BYTES: usize = 4_096;

/// The sink's server. It runs until the process ends.
pub struct Sink {
    address: SocketAddr,
    pub(super) received: Arc<Mutex<Received>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Note {
    pub(super) timer: u64,
    /// The position among the timer's notes, starting at 0. An echo has the number of the note that caused it.
    pub(super) number: u64,
    pub(super) is_echo: bool,
}

#[derive(Debug, Default)]
pub(super) struct Received {
    /// The idempotency key of each note.
    pub(super) keys: BTreeMap<Note, String>,
    /// The note of each idempotency key.
    notes: BTreeMap<String, Note>,
    pub(super) calls: u64,
    /// The first violation of the rules at the top of this file.
    pub(super) violation: Option<String>,
}

impl Note {
    fn parse(body: &[u8]) -> Option<Note> {
        let (timer, number, is_echo) = serde_json::from_slice(body).ok()?;
        Some(Note { timer, number, is_echo })
    }

    /// Returns the command that makes a timer send this note.
    pub(super) fn command(self) -> Value {
        json!({"after": {"ticks": 1, "note": [self.timer, self.number, self.is_echo], "sink": NAME}})
    }
}

impl Received {
    fn record(&mut self, note: Note, key: &str) {
        self.calls += 1;
        let previous = note.number.checked_sub(1).map(|number| Note { number, ..note });
        if !note.is_echo && previous.is_some_and(|previous| !self.keys.contains_key(&previous)) {
            self.violation.get_or_insert(format!("{note:?} has overtaken the note before it"));
        }
        let owner = *self.notes.entry(key.to_owned()).or_insert(note);
        if key.is_empty() || owner != note {
            self.violation.get_or_insert(format!("{note:?} has no idempotency key of its own: {key:?}"));
        }
        let first = self.keys.entry(note).or_insert_with(|| key.to_owned());
        if first != key {
            self.violation.get_or_insert(format!("{note:?} arrived with the idempotency keys {first} and {key}"));
        }
    }
}

impl Sink {
    /// Starts the server on a free port of `address`.
    pub fn start(address: Ipv4Addr) -> Result<Sink> {
        let listener = TcpListener::bind((address, 0));
        let listener = listener.with_context(|| format!("there is no free TCP port on {address}"))?;
        let sink = Sink { address: listener.local_addr()?, received: Arc::default() };
        let received = sink.received.clone();
        thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let received = received.clone();
                // Ignore errors: they mean that the calling node has died.
                thread::spawn(move || drop(serve(&connection, &received)));
            }
        });
        Ok(sink)
    }

    /// Writes the sink's options into `directory`, and returns the nodes' environment variables for the sink.
    pub fn variables(&self, directory: &Path) -> Result<[(String, String); 2]> {
        let options = directory.join("sinks.toml");
        fs::write(&options, format!("[{NAME}]\nopen-to-clients = true\ncommands = ['after']\n"))?;
        let url = format!("{NAME}=http://{}/", self.address);
        Ok([("DIST_AGENT_SINK".to_owned(), url), (OPTIONS_VARIABLE.to_owned(), options.display().to_string())])
    }

    /// Writes a script that runs an earlier release without the sink's options, which it would reject. Returns the
    /// script's path.
    pub fn without_options(program: &Path, script: PathBuf) -> Result<PathBuf> {
        namespaces::write_script(&format!("env -u {OPTIONS_VARIABLE}"), program, script)
    }
}

/// Answers the requests on one connection.
fn serve(mut connection: &TcpStream, received: &Mutex<Received>) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    while let Some((key, body)) = read_request(&mut reader)? {
        let note = Note::parse(&body).ok_or(io::ErrorKind::InvalidData)?;
        let calls = {
            let mut received = received.lock();
            received.record(note, &key);
            received.calls
        };
        let (status, body) = match note {
            _ if calls.is_multiple_of(FAILS_ONE_IN) => ("503 Service Unavailable", json!({})),
            Note { is_echo: true, .. } => ("200 OK", json!({})),
            _ => ("200 OK", json!({"command": Note { is_echo: true, ..note }.command()})),
        };
        let body = body.to_string();
        connection
            .write_all(format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    }
    Ok(())
}

/// Returns the idempotency key and the body of the next request, or `None` if the connection is closed.
fn read_request(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<(String, Vec<u8>)>> {
    let (mut key, mut length) = (String::new(), 0);
    loop {
        let Some(line) = reader.lines().next().transpose()? else { return Ok(None) };
        match line.split_once(": ") {
            Some((name, value)) if name.eq_ignore_ascii_case("idempotency-key") => value.clone_into(&mut key),
            Some((name, value)) if name.eq_ignore_ascii_case("content-length") => length = value.parse().unwrap_or(0),
            _ if line.is_empty() => break,
            _ => {}
        }
    }
    let mut body = vec![0; MAX_BODY_BYTES.min(length)];
    reader.read_exact(&mut body)?;
    Ok(Some((key, body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_may_be_repeated_but_not_overtaken_or_sent_under_a_second_key() {
        let is_violation = |calls: &[(u64, &str)]| {
            let mut received = Received::default();
            calls.iter().for_each(|&(number, key)| received.record(Note { timer: 0, number, is_echo: false }, key));
            received.violation.is_some()
        };
        assert!(!is_violation(&[(0, "a"), (1, "b"), (0, "a"), (2, "c")]));
        assert!(is_violation(&[(0, "a"), (2, "c"), (1, "b")]));
        assert!(is_violation(&[(0, "a"), (0, "b")]));
        assert!(is_violation(&[(0, "a"), (1, "a")]));
        assert!(is_violation(&[(0, "")]));
    }
}
