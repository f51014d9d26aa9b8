//! `ctl recover`: prints or applies a recovery plan for the Raft groups that have lost their majority.

use std::path::Path;

use dist_agent_api::bodies::{Apply, GroupOutcome, Leaderless, Member, Recovery};
use dist_agent_api::routes;
use dist_agent_core::node_support::text_file::FileError;

use super::{Answer, Client, CtlError};
use crate::table::table;

/// The prefix of the output line that holds the encoded plan.
const PLAN_MARK: &str = "plan: ";

pub(super) fn plan(client: &Client) -> Result<Answer, CtlError> {
    Ok(client.ask(&routes::RECOVERY_PLAN.at(&[]))?.shown(|Recovery { leaderless, groups, text, plan, .. }| {
        let text = leaderless.iter().map(leaderless_line).collect::<String>() + &text;
        if groups.is_empty() { text } else { format!("{text}{PLAN_MARK}{plan}\n") }
    }))
}

fn leaderless_line(Leaderless { name, members, .. }: &Leaderless) -> String {
    let member = |Member { node, absence }: &Member| format!("{node} {}", absence.as_deref().unwrap_or("answers"));
    format!("group {name} has no leader: {}\n", members.iter().map(member).collect::<Vec<_>>().join(", "))
}

pub(super) fn apply(client: &Client, file: &Path) -> Result<Answer, CtlError> {
    let no_plan = |reason: String| CtlError::NoPlan(FileError::new(file, reason));
    let written = batched_comm::text::read(file).map_err(|error| no_plan(error.to_string()))?;
    let plan = read(&written).ok_or_else(|| no_plan("there is no plan in it".into()))?;
    let done = client.ask(&routes::RECOVER.at(&[]).json(&Apply { plan }))?;
    let has_failed = |row: &&GroupOutcome| matches!(row.outcome.as_str(), "outdated" | "not_happened" | "unknown");
    let failed: Vec<_> = done.body.groups.iter().filter(has_failed).map(|row| row.group.as_str()).collect();
    let failure = (!failed.is_empty()).then(|| CtlError::NotRecovered(failed.join(", ")));
    Ok(Answer { failure, ..done.shown(|done| table!(done.groups; group, outcome, message)) })
}

/// Extracts the encoded plan from the output of `ctl recover --plan`, which is either JSON or text.
fn read(written: &str) -> Option<String> {
    if let Ok(Recovery { plan, .. }) = serde_json::from_slice(written.as_bytes()) {
        return Some(plan).filter(|plan| !plan.is_empty());
    }
    written.lines().rev().find_map(|line| line.strip_prefix(PLAN_MARK)).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_read_in_both_forms_in_which_it_is_printed() {
        assert_eq!(read("group g: goes on\nplan: 01ab\n").as_deref(), Some("01ab"));
        assert_eq!(read("{\"plan\": \"01ab\", \"groups\": []}").as_deref(), Some("01ab"));
        assert_eq!(read("no group has lost its majority\n"), None);
        assert_eq!(read("{\"groups\": []}"), None);
    }
}
