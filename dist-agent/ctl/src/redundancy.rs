//! Checks whether one node can safely be stopped now. `ctl status` prints the result, and `ctl wait-safe` waits until
//! it is safe.

use std::time::Duration;

use dist_agent_api::bodies::{MissingReplica, Redundancy};
use dist_agent_api::routes;

use super::{Answer, Client, CtlError};

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A Raft group needs at least this many replicas to keep its majority when one replica stops.
const MIN_REPLICAS: usize = 3;

/// Returns whether one node can safely be stopped, and how many may fail, if that is known. Also returns a text.
pub(super) fn check(client: &Client) -> (Option<Redundancy>, String) {
    match client.ask(&routes::REDUNDANCY.at(&[])) {
        Ok(found) => (Some(found.body.clone()), tolerance(&found.body).unwrap_or_default() + &line(&found.body)),
        Err(error) => (None, format!("It is not known whether a node may be taken away now: {error}")),
    }
}

/// Waits until one node can safely be stopped. If no node can answer, keeps polling. If a node rejects the request,
/// returns the error.
pub(super) fn wait(client: &Client) -> Result<Answer, CtlError> {
    let mut printed = String::new();
    loop {
        let line = match client.ask(&routes::REDUNDANCY.at(&[])) {
            Ok(found) if found.body.safe => return Ok(found.shown(|found| line(&found) + "\n")),
            Ok(found) => line(&found.body),
            Err(error @ CtlError::NoNode { .. }) => error.to_string(),
            Err(error) => return Err(error),
        };
        if line != printed {
            eprintln!("{line}");
            printed = line;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// Returns a line that says how many nodes may fail; `None` if the node knows no group.
fn tolerance(found: &Redundancy) -> Option<String> {
    let (may_fail, replicas) = (found.may_fail?, found.replicas as usize);
    let limit = if may_fail < replicas / 2 {
        format!(", but the group {} has fewer healthy replicas", found.weakest.as_ref()?.escape_debug())
    } else {
        String::new()
    };
    Some(format!("Nodes that may fail now: {may_fail} (--replicas is {replicas}{limit}).\n"))
}

fn line(Redundancy { safe, groups, lacking, first, fewest, app_problem, .. }: &Redundancy) -> String {
    if *safe {
        let fewest = fewest.filter(|fewest| *fewest < MIN_REPLICAS);
        let but = fewest.map(|fewest| format!(" A group with only {fewest} replicas stops until the node is back."));
        let line = format!("One node may be taken away now: all {groups} groups have all their replicas.");
        return line + &but.unwrap_or_default();
    }
    if let Some(problem) = app_problem {
        return format!("No other node may be taken away now: {problem}.");
    }
    let first = first.first().map(|MissingReplica { group, node, reason }| format!(": {group} on {node} {reason}"));
    format!("No node may be taken away now: {lacking} of {groups} groups lack replicas{}.", first.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_line_says_whether_a_node_may_be_removed_and_why_not() {
        let line = |json: &serde_json::Value| line(&serde_json::from_value(json.clone()).unwrap());
        let safe = json!({"safe": true, "groups": 18, "lacking": 0, "first": []});
        assert_eq!(line(&safe), "One node may be taken away now: all 18 groups have all their replicas.");
        let two = json!({"safe": true, "groups": 18, "lacking": 0, "first": [], "fewest": 2});
        assert!(line(&two).ends_with("replicas. A group with only 2 replicas stops until the node is back."));
        let first = json!([{"group": "kv.3", "node": "n1", "reason": "has no replica there yet"}]);
        let unsafe_ = json!({"safe": false, "groups": 18, "lacking": 2, "first": first});
        let expected =
            "No node may be taken away now: 2 of 18 groups lack replicas: kv.3 on n1 has no replica there yet.";
        assert_eq!(line(&unsafe_), expected);
    }
}
