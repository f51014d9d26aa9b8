//! Requests that are retried until their outcome is known, but run only once.
//!
//! Each request has an idempotency key, which consists of a client name and a serial number (*serial*). All `ctl`
//! processes on one machine share a client name. A serial combines the current time with the process id, so it is
//! unique on the machine. The name begins with `_`, which makes the keys numbered.
//!
//! The name is shared because an agent remembers each client name for a day, but only the highest serials of a name.
//! With one name per process, each run of `ctl` would add a record to the agent.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dist_agent_api::headers::Header;
use dist_agent_api::own_name;
use dist_agent_client::{Problem, Request};
use dist_agent_core::error::IdempotencyKey;

use super::requests::{Answered, failed};
use super::{Client, CtlError};
use crate::arguments::OnceArgs;

/// How long `ctl` waits for an answer before it prints the idempotency key. A user who interrupts `ctl` can then safely
/// retry the request with that key.
const PRINT_KEY_AFTER: Duration = Duration::from_secs(2);

/// The number of bits in a serial that hold the process id. The process ids of all supported systems fit into this many
/// bits.
const PROCESS_BITS: u32 = 22;

impl Client {
    /// Sends a request with an idempotency key, and retries it on one node after another. The request runs only once.
    pub(super) fn run_once(&self, request: Request<'_>, once: &OnceArgs) -> Result<Answered, CtlError> {
        let (began, given) = (Instant::now(), once.idempotency_key.as_ref());
        let request = match once.keep {
            Some(keep) => request.with(Header::Keep.name(), keep.as_millis().to_string()),
            None => request,
        };
        self.reach_in_time()?;
        let key = given.cloned().unwrap_or_else(own_key);
        match self.send_once(request.clone(), &key, began) {
            // The agent rejected the serial as too old. It remembers only the highest serials of each client name.
            // After this key was created, other `ctl` processes on this machine sent many higher serials. The request
            // has not run, so send it again with a unique client name.
            Err(problem) if problem.is_overtaken && given.is_none() => {
                let key = new_key();
                self.send_once(request, &key, began).map_err(|problem| failed(problem, Some(&key)))
            }
            result => result.map_err(|problem| failed(problem, Some(&key))),
        }
    }

    fn send_once(&self, request: Request<'_>, key: &IdempotencyKey, began: Instant) -> Result<Answered, Problem> {
        let is_printed = Cell::new(false);
        let print_key = || {
            if began.elapsed() > PRINT_KEY_AFTER && !is_printed.replace(true) {
                let name = own_name();
                eprintln!("{name} ctl: no answer yet; the request uses --idempotency-key {key}, so it runs only once");
            }
            false
        };
        self.http.send(&self.retrying(request.run_once(key.to_string()), began), print_key)
    }
}

/// Creates a key with this machine's client name. Falls back to [`new_key`] if the system has no id for the machine.
fn own_key() -> IdempotencyKey {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let key = machine().and_then(|name| IdempotencyKey::new(&name, serial(since, std::process::id())).ok());
    key.unwrap_or_else(new_key)
}

/// Creates a key with a random client name that no other process uses.
fn new_key() -> IdempotencyKey {
    let name = format!("_ctl-{:016x}", dist_agent_dev::random::number());
    // The name has only valid characters, so this cannot fail.
    IdempotencyKey::new(&name, 1).unwrap_or_else(|error| unreachable!("{error}"))
}

/// The client name of this machine, made from the boot id and the PID namespace. All processes with this name share a
/// clock, and have different process ids. So their serials are unique.
fn machine() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let numbers = std::fs::read_link(Path::new("/proc/self/ns/pid")).ok()?;
    let numbers: String = numbers.to_str()?.chars().filter(char::is_ascii_digit).collect();
    Some(format!("_ctl-{}-{numbers}", boot.trim()))
}

fn serial(since: Duration, process: u32) -> u64 {
    let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    (millis << PROCESS_BITS) | (u64::from(process) & ((1 << PROCESS_BITS) - 1))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::REQUEST_TIMEOUT;
    use crate::arguments::CredentialArgs;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Starts a fake node that answers commands with `answers`, in order. An empty answer closes the connection.
    /// Returns a client for the node, and a channel with the idempotency keys that the node has received.
    fn node(answers: Vec<&'static str>) -> (Client, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let (sender, keys) = mpsc::channel();
        let mut answers = answers.into_iter();
        // The thread ends with the test's process.
        thread::spawn(move || {
            for connection in listener.incoming() {
                let mut connection = connection.unwrap();
                let mut input = BufReader::new(connection.try_clone().unwrap());
                let lines: Vec<String> =
                    input.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let header = |name: &str| {
                    let is_it = |line: &&String| line.to_ascii_lowercase().starts_with(name);
                    lines.iter().find(is_it).map(|line| line[name.len()..].trim().to_owned())
                };
                let length = header("content-length:").map_or(0, |length| length.parse().unwrap());
                input.take(length).read_to_end(&mut Vec::new()).unwrap();
                let answer = match header("idempotency-key:") {
                    Some(key) => {
                        sender.send(key).unwrap();
                        answers.next().unwrap()
                    }
                    None => "200 ok",
                };
                let Some((status, body)) = answer.split_once(' ') else { continue };
                let head =
                    format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
                connection.write_all((head + body).as_bytes()).unwrap();
            }
        });
        (Client::new(vec![url], REQUEST_TIMEOUT, TIMEOUT, &CredentialArgs::default()).unwrap(), keys)
    }

    fn run(answers: &[&'static str], given: Option<&IdempotencyKey>) -> (Result<String, String>, Vec<String>) {
        let (client, keys) = node(answers.to_vec());
        let answered = client.run_once(
            Request::post("/v1/agents/q/m/k/command", b"1"),
            &OnceArgs { idempotency_key: given.cloned(), keep: None },
        );
        let answered = answered.map(|answered| String::from_utf8(answered.body).unwrap());
        (answered.map_err(|error| error.to_string()), keys.try_iter().collect())
    }

    #[test]
    fn a_command_is_retried_with_the_same_key_until_its_outcome_is_known() {
        let late = r#"504 {"error": "unknown_outcome", "message": "late"}"#;
        let full = r#"429 {"error": "overloaded", "message": "full"}"#;
        let (answer, keys) = run(&["", late, full, r#"200 {"reply":7}"#], None);
        assert_eq!(answer.as_deref(), Ok(r#"{"reply":7}"#), "a 429 after an unknown outcome must be retried");
        assert!(keys.len() == 4 && keys.iter().all(|key| *key == keys[0]), "{keys:?}");
        let panicked = r#"500 {"error": "agent_failed", "message": "it panicked"}"#;
        let (answer, keys) = run(&["", panicked], None);
        assert_eq!((answer, keys.len()), (Err("agent_failed: it panicked".to_owned()), 2), "no retry after a panic");
    }

    #[test]
    fn a_key_whose_serial_is_too_old_is_replaced_unless_the_user_gave_it() {
        let old = r#"409 {"error": "serial_too_old", "message": "old"}"#;
        let (answer, keys) = run(&[old, r#"200 {"reply":7}"#], None);
        assert_eq!(answer.as_deref(), Ok(r#"{"reply":7}"#));
        assert_ne!(keys[0], keys[1]);
        let key = IdempotencyKey::new("job", 3).unwrap();
        let (answer, keys) = run(&[old], Some(&key));
        assert_eq!(keys, ["job:3"]);
        assert!(answer.unwrap_err().ends_with("serial_too_old: old"));
    }

    #[test]
    fn the_overall_timeout_limits_the_wait_for_nodes_that_never_answer() {
        // The kernel accepts the connections, but no program reads from them.
        let silent: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let urls = silent.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let timeout = Duration::from_millis(600);
        let client = Client::new(urls, REQUEST_TIMEOUT, timeout, &CredentialArgs::default()).unwrap();
        let started = Instant::now();
        let path = "/v1/agents/q/m/k/command";
        let error =
            client.run_once(Request::post(path, b"1"), &OnceArgs { idempotency_key: None, keep: None }).unwrap_err();
        assert!(matches!(error, CtlError::NoNode { .. }), "the error must say that no node answered: {error}");
        assert!(started.elapsed() < REQUEST_TIMEOUT, "{:?}", started.elapsed());
    }

    #[test]
    fn serials_rise_and_processes_of_one_moment_differ() {
        let at = Duration::from_millis;
        assert!(serial(at(5), u32::MAX) < serial(at(6), 0));
        assert_ne!(serial(at(5), 1), serial(at(5), 2));
        let in_eighty_years = at(4_300_000_000_000);
        assert!(serial(in_eighty_years, 1) > serial(at(1_800_000_000_000), 1));
        if cfg!(target_os = "linux") {
            assert_eq!(own_key().client(), own_key().client());
        }
        assert_ne!(new_key(), new_key());
    }
}
