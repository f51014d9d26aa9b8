//! `ctl erase`, `forget` and `purge`: remove an agent or its past, and remove deleted data from the nodes' files.

use std::time::Duration;

use dist_agent_api::bodies::{ForceQuery, Purge, Purged};
use dist_agent_api::routes;
use dist_agent_client::{Request, Waits};
use serde_json::json;

use super::{Answer, Client, CtlError};
use crate::arguments::AgentName;
use crate::requests::failed;
use crate::status_line::StatusLine;

/// The pause between two requests for the progress of a purge.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A purge starts only after the agents of deleted quotas are removed, which may take minutes.
const START_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn erase(client: &Client, agent: &AgentName, force: bool) -> Result<Answer, CtlError> {
    let AgentName { quota, module, key } = agent;
    let call = routes::ERASE.at(&[quota, module, key]).query(&ForceQuery { force });
    client.reach_in_time()?;
    // This read only serves the warning, so its errors are left to the next request.
    let is_missing = client.ask(&routes::AGENT.at(&[quota, module, key])).is_ok_and(|agent| !agent.body.active);
    client.ask_patiently(&call)?;
    let warning = if is_missing { " (it had ended or never existed: check the key)" } else { "" };
    Ok(Answer::message(format!(
        "{quota}/{module}/{key} is erased{warning}; to remove its data from the nodes' files now, run `ctl purge`"
    )))
}

pub(super) fn forget(client: &Client, AgentName { quota, module, key }: &AgentName) -> Result<Answer, CtlError> {
    client.ask(&routes::FORGET.at(&[quota, module, key]))?;
    let is_missing = client.ask(&routes::AGENT.at(&[quota, module, key])).is_ok_and(|agent| !agent.body.active);
    let warning = if is_missing { " (it had ended or never existed: check the key)" } else { "" };
    Ok(Answer::message(format!(
        "{quota}/{module}/{key} has forgotten its past{warning}; to remove that from the nodes' files now, run `ctl purge`"
    )))
}

/// Starts a purge, and waits until no node is working on it.
pub(super) fn purge(client: &Client) -> Result<Answer, CtlError> {
    client.reach_in_time()?;
    let ask = |since| client.ask_with_retries(&routes::PURGE.at(&[]).json(&Purge { since }));
    let start = routes::PURGE.at(&[]).json(&Purge::default());
    let request = Request::of(&start).idempotent().waits(Waits::Never).within(START_TIMEOUT).patience(START_TIMEOUT);
    let started = client.http.send(&request, || false).map_err(|problem| failed(problem, None))?;
    let (mut report, mut status) = (start.answer(&started.body)?, StatusLine::new());
    while !report.running.is_empty() {
        if status.is_due() {
            status.draw(&format!("waiting for {}", report.running.join(", ")));
        }
        std::thread::sleep(POLL_INTERVAL);
        report = ask(Some(report.since))?;
    }
    let Purged { since, done, down, failed, .. } = &report;
    let text = match done.join(", ").as_str() {
        "" => String::new(),
        nodes => format!("data that was deleted before {since} has left the files of {nodes}\n"),
    };
    let failed = failed.iter().map(|failed| format!("{} has failed: {}", failed.node, failed.reason));
    let left = Vec::from_iter(down.iter().map(|node| format!("{node} is down")).chain(failed));
    let failure = (!left.is_empty()).then(|| CtlError::NotPurged(left.join("; ")));
    Ok(Answer { json: json!(report), text, failure })
}
