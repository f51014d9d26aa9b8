//! `ctl failures`: prints the recent failures of agents' code, with their tracebacks.

use dist_agent_api::bodies::{FailureGroup, FailureList};
use dist_agent_api::routes;

use super::{Answer, Client, CtlError};
use crate::query_all::printable;

/// `agent` is empty, or has a quota, a module and a key.
pub(super) fn list(client: &Client, agent: &[String]) -> Result<Answer, CtlError> {
    let call = match agent {
        [quota, module, key] => routes::AGENT_FAILURES.at(&[quota, module, key]),
        _ => routes::FAILURES.at(&[]),
    };
    Ok(client.ask(&call)?.shown(text))
}

/// The newest cause comes last, so that it stays on the screen.
fn text(FailureList { failures, missing }: FailureList) -> String {
    let mut parts = Vec::from_iter(failures.iter().rev().map(paragraph));
    if parts.is_empty() {
        parts.push("No failure is known from the last hour.".to_owned());
    }
    if !missing.is_empty() {
        parts.push(format!("These nodes did not answer, so their failures are missing: {}", missing.join(", ")));
    }
    parts.join("\n\n")
}

fn paragraph(group: &FailureGroup) -> String {
    let FailureGroup { kind, count, first, last, .. } = group;
    let method = group.method.as_ref().map(|method| format!(" {}", printable(method))).unwrap_or_default();
    let times = if *count == 1 { format!("once, at {last}") } else { format!("{count} times, from {first} to {last}") };
    let mut lines = vec![
        format!("{kind}{method}: {times}, on {}", group.nodes.join(", ")),
        format!("  latest agents: {}", printable(&group.agents.join(", "))),
        format!("  {}", printable(&group.message)),
    ];
    lines.extend(group.traceback.iter().flat_map(|text| text.lines()).map(|line| format!("    {}", printable(line))));
    lines.join("\n")
}
