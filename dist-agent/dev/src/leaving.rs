//! Makes a node leave the cluster, and reports the progress. A running node is *drained*: its replicas move to other
//! nodes before it leaves. A node that is down is *removed*, and its replicas are rebuilt elsewhere. The node goes
//! through these states:
//!
//! ```text
//!   drain    active --> request --> draining, with fewer and fewer replicas --> no longer listed
//!   remove   active, until the cluster notices --> unreachable --> request --> no longer listed
//! ```
//!
//! The console polls another node, the *witness*, for the progress. It ignores answers that the witness marks as stale.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use serde_json::Value;

use super::{
    client::{Client, Kind, Request, escaped},
    nodes::Nodes,
    processes::ProcessStatus,
    signals,
};

/// The pause between two polls of the witness.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the console waits without any progress before it returns an error. The cluster continues the drain or
/// removal even after this error.
const NO_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// How a node leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveMode {
    /// The node's replicas first move to other nodes.
    Drained,
    /// The node is down, and its replicas are created again elsewhere.
    Removed,
}

/// Makes a node leave the cluster. Then stops its process and deletes its data.
pub fn run(nodes: &mut Nodes, client: &Client, node: &str, mode: LeaveMode) -> Result<()> {
    let statuses = nodes.statuses();
    let runs = |status: &ProcessStatus| matches!(status, ProcessStatus::Running { .. });
    let (.., own) = &statuses[nodes.index(node)?];
    match (mode, own) {
        (LeaveMode::Drained, ProcessStatus::Running { .. }) => {}
        (LeaveMode::Drained, ProcessStatus::Paused { .. }) => bail!("{node} is paused: `resume` it first"),
        (LeaveMode::Drained, _) => bail!("{node} is not running: `start` it first, or use `remove {node}`"),
        (LeaveMode::Removed, ProcessStatus::Running { .. } | ProcessStatus::Paused { .. }) => {
            bail!("{node} is still running: use `drain {node}`, or `kill` it first");
        }
        (LeaveMode::Removed, _) => {}
    }
    let Some((witness, ..)) = statuses.iter().find(|(name, _, status)| name != node && runs(status)) else {
        bail!("{node} cannot leave, because no other node is running");
    };
    let start = Instant::now();
    leave(client, node, witness, mode, |step| println!("  {step}"))?;
    nodes.clean_up_removed(node, client)?;
    println!("{node} has left after {:.1} s; it was stopped, and its data deleted", start.elapsed().as_secs_f64());
    Ok(())
}

/// The state of the leaving node, as another node reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ReportedState {
    state: String,
    /// The number of replicas that remain on the node while it is draining.
    left: Option<u64>,
}

/// Requests the drain or removal, and waits until `witness` no longer lists `node`. Calls `report_step` with a progress
/// message whenever there is a new one.
fn leave(client: &Client, node: &str, witness: &str, mode: LeaveMode, mut report_step: impl FnMut(&str)) -> Result<()> {
    let path = format!("/v1/nodes/{}", escaped(node));
    let request = match mode {
        LeaveMode::Drained => Request::post(format!("{path}/drain"), b""),
        LeaveMode::Removed => Request::delete(path),
    };
    let (mut before, mut changed, mut asked, mut last_error) = (None, Instant::now(), false, None);
    loop {
        signals::check()?;
        // If this poll fails, remember the error and keep polling, because the error may be temporary.
        match reported_state(client, witness, node) {
            Ok(None) => return Ok(()),
            Ok(Some(now)) => {
                if asked && mode == LeaveMode::Drained && now.state == "active" {
                    bail!("the drain of {node} was cancelled: it holds replicas again");
                }
                if before.as_ref() != Some(&now) {
                    if let Some(step) = progress_message(node, &now, mode) {
                        report_step(&step);
                    }
                    changed = Instant::now();
                }
                if !asked && should_request(&now, mode) {
                    match client.send_to(witness, &request) {
                        Ok(_) => asked = true,
                        // The next poll will show whether the request took effect.
                        Err(problem) if problem.kind == Kind::Unknown => {}
                        // Return an error if a drain is refused. A refused removal is retried instead, because the
                        // refusal may be temporary: for a short time, the cluster may still treat a dead node as
                        // running.
                        Err(problem) if mode == LeaveMode::Drained && problem.kind == Kind::Refused => {
                            return Err(problem.into());
                        }
                        Err(problem) => last_error = Some(problem.into()),
                    }
                }
                before = Some(now);
            }
            Err(error) => last_error = Some(error),
        }
        if changed.elapsed() > NO_CHANGE_TIMEOUT {
            let why = last_error.map(|error| format!("; last error: {error:#}")).unwrap_or_default();
            bail!("{node} has not left the cluster, and nothing has changed for {NO_CHANGE_TIMEOUT:?}{why}");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the state of a node; `None` if the cluster does not list it.
fn reported_state(client: &Client, witness: &str, node: &str) -> Result<Option<ReportedState>> {
    let nodes = client.list_of(witness, "/v1/nodes", "nodes")?;
    let found = nodes.iter().find(|row| row["name"] == node);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(found.map(|row| ReportedState { state: text(&row["state"]), left: row["left"].as_u64() }))
}

/// Whether to send the request now. A drain that is already in progress needs no request. A removal must wait until the
/// cluster no longer considers the node active.
fn should_request(now: &ReportedState, mode: LeaveMode) -> bool {
    match mode {
        LeaveMode::Drained => now.state != "draining",
        LeaveMode::Removed => now.state != "active",
    }
}

fn progress_message(node: &str, now: &ReportedState, mode: LeaveMode) -> Option<String> {
    match (mode, now.left) {
        (LeaveMode::Drained, Some(1)) => Some(format!("{node} has 1 replica left")),
        (LeaveMode::Drained, Some(left)) => Some(format!("{node} has {left} replicas left")),
        (LeaveMode::Removed, _) if now.state == "active" => Some(format!("the cluster still lists {node} as active")),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Read, Write},
        net::TcpListener,
        sync::mpsc,
    };

    use super::*;

    /// Starts a fake node that gives these answers in order. Returns a client for it, and a channel. The node reports
    /// every request that it receives on this channel, except `GET /v1/nodes`.
    fn witness(answers: &'static [&'static str]) -> (Client, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new([("n1".to_owned(), listener.local_addr().unwrap())]);
        let (sender, asked) = mpsc::channel();
        thread::spawn(move || {
            let mut answers = answers.iter();
            for connection in listener.incoming() {
                let mut connection = connection.unwrap();
                let mut input = BufReader::new(connection.try_clone().unwrap());
                let (mut request, mut length) = (String::new(), 0);
                input.read_line(&mut request).unwrap();
                for line in input.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
                    if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                        length = value.trim().parse().unwrap();
                    }
                }
                input.take(length).read_to_end(&mut Vec::new()).unwrap();
                if !request.starts_with("GET /v1/nodes ") {
                    sender.send(request.split(" HTTP").next().unwrap().to_owned()).unwrap();
                }
                let Some((status, body)) = answers.next().and_then(|answer| answer.split_once(' ')) else { return };
                let length = format!("Content-Length: {}\r\n", body.len());
                let length = if status == "204" { "" } else { &length };
                let head = format!("HTTP/1.1 {status} X\r\nConnection: close\r\n{length}\r\n");
                connection.write_all((head + body).as_bytes()).unwrap();
            }
        });
        (client, asked)
    }

    fn run(mode: LeaveMode, answers: &'static [&'static str]) -> (Result<(), String>, Vec<String>, Vec<String>) {
        let ((client, asked), mut steps) = (witness(answers), Vec::new());
        let left = leave(&client, "n2", "n1", mode, |step| steps.push(step.to_owned()));
        (left.map_err(|error| format!("{error:#}")), steps, asked.try_iter().collect())
    }

    const ACTIVE: &str = r#"200 {"nodes": [{"name": "n2", "state": "active"}]}"#;
    const DRAINING: &str = r#"200 {"nodes": [{"name": "n2", "state": "draining", "left": 4}]}"#;
    const NEARLY: &str = r#"200 {"nodes": [{"name": "n2", "state": "draining", "left": 1}]}"#;
    const STALE: &str = r#"200 {"nodes": [], "stale": true}"#;
    const GONE: &str = r#"200 {"nodes": [{"name": "n1", "state": "active"}], "stale": false}"#;

    #[test]
    fn a_drain_is_asked_for_once_and_followed_to_its_end() {
        let (left, steps, asked) = run(LeaveMode::Drained, &[ACTIVE, "202 ", DRAINING, DRAINING, STALE, NEARLY, GONE]);
        assert_eq!(left, Ok(()), "a list that may be outdated does not end the wait");
        assert_eq!(steps, ["n2 has 4 replicas left", "n2 has 1 replica left"]);
        assert_eq!(asked, ["POST /v1/nodes/n2/drain"]);
        let (left, _, asked) = run(LeaveMode::Drained, &[DRAINING, GONE]);
        assert_eq!((left, asked.len()), (Ok(()), 0), "a running drain is not requested again");
    }

    #[test]
    fn a_refused_or_cancelled_drain_is_reported() {
        const REFUSAL: &str = r#"409 {"error": "not_removable", "message": "the last node"}"#;
        let (left, ..) = run(LeaveMode::Drained, &[ACTIVE, REFUSAL]);
        assert!(left.unwrap_err().contains("the last node"));
        let (left, ..) = run(LeaveMode::Drained, &[ACTIVE, "202 ", DRAINING, ACTIVE]);
        assert!(left.unwrap_err().contains("cancelled"));
    }

    #[test]
    fn a_node_is_removed_once_the_cluster_reports_it_as_unreachable() {
        const DOWN: &str = r#"200 {"nodes": [{"name": "n2", "state": "unreachable"}]}"#;
        const IN_USE: &str = r#"409 {"error": "not_removable", "message": "in use"}"#;
        let (left, steps, asked) = run(LeaveMode::Removed, &[ACTIVE, ACTIVE, DOWN, IN_USE, DOWN, "204 ", GONE]);
        assert_eq!((left, steps), (Ok(()), vec!["the cluster still lists n2 as active".to_owned()]));
        assert_eq!(asked, ["DELETE /v1/nodes/n2", "DELETE /v1/nodes/n2"]);
    }
}
