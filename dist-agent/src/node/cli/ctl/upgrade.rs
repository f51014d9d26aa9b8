//! `ctl upgrade`: shows whether an upgrade can still be rolled back. It also starts or ends a *hold*, which keeps a
//! rollback possible. `ctl upgrade release` makes the upgrade final: the cluster switches to the new data formats, and
//! can no longer be rolled back.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use ureq::http::Method;

use super::{Answer, Client, CtlError};
use crate::node::cli::table::{Table, strings};
use crate::node::settings::UpgradeCommand;

pub(super) fn run(client: &Client, command: UpgradeCommand) -> Result<Answer, CtlError> {
    let json = match command {
        UpgradeCommand::Status => client.get("/v1/upgrade")?,
        UpgradeCommand::Hold { end } => client.send_json(&Method::PUT, "/v1/upgrade", &json!({"hold": !end}))?,
        UpgradeCommand::Release => client.post("/v1/upgrade/release")?,
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut answer = Answer::new(&[], json);
    answer.text = describe(&answer.json, now);
    Ok(answer.with_stale_note())
}

fn describe(json: &Value, now: Duration) -> String {
    let mut text =
        format!("{}\n\n{}", state(json, now), Table::of(json, "nodes", &["name", "can_go_back", "reason"]).render());
    text.extend(strings(&json["problems"]).iter().map(|problem| format!("\nProblem: {problem}\n")));
    let modules = strings(&json["modules_on_replicas"]);
    if !modules.is_empty() {
        text.push_str(&format!(
            "\nIn the last 10 minutes, every replica ran handlers of these modules, so they must be deterministic: {}\n",
            modules.join(", ")
        ));
    }
    if let Some(groups) = json["keeping_log"].as_array().filter(|groups| !groups.is_empty()) {
        text.push_str(&format!(
            "\nOn the node that answered, {} groups keep their whole log instead of taking snapshots: their state \
             cannot be written in a format that the older program reads\n",
            groups.len()
        ));
    }
    text
}

/// Returns the upgrade's problems as text for `ctl status`. The text is empty if no problem is known.
pub(super) fn problems_text(client: &Client) -> String {
    let json = client.get("/v1/upgrade").unwrap_or_default();
    strings(&json["problems"]).iter().map(|problem| format!("Problem: {problem}\n")).collect()
}

fn state(json: &Value, now: Duration) -> String {
    let is_released = json["forms"].as_u64() >= json["newest_forms"].as_u64();
    if json["held"] == true {
        let held = "can go back until `ctl upgrade hold --end`";
        return if is_released {
            format!("Modules are held: they {held}. The version of dist-agent itself cannot, as the table shows.")
        } else {
            format!("The upgrade is held: all nodes {held}.")
        };
    }
    if is_released {
        return "The data formats are released: no node can go back to an older version of dist-agent itself."
            .to_owned();
    }
    match json["releases_at_ms"].as_u64() {
        None => "Not all nodes are upgraded. The upgraded nodes can still go back.".to_owned(),
        Some(at) => {
            let minutes = Duration::from_millis(at).saturating_sub(now).as_secs().div_ceil(60);
            format!(
                "All nodes can go back for {} h {} min more; to keep this possible for longer, run `ctl upgrade hold`.",
                minutes / 60,
                minutes % 60
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_a_downgrade_is_shown() {
        let (now, hour) = (Duration::from_secs(1_000_000), 3_600_000);
        let json = |forms: u64, held: bool, at: Option<u64>| json!({"forms": forms, "newest_forms": 2, "held": held, "releases_at_ms": at, "nodes": []});
        let rows = [
            (json(2, false, None), "no node can go back"),
            (
                json(2, true, None),
                "Modules are held: they can go back until `ctl upgrade hold --end`. The version of dist-agent itself",
            ),
            (json(1, true, Some(5)), "all nodes can go back until `ctl upgrade hold --end`"),
            (json(1, false, None), "Not all nodes are upgraded"),
            (json(1, false, Some(1_000_000_000 + 23 * hour + 60_000)), "for 23 h 1 min more"),
            (json(1, false, Some(5)), "for 0 h 0 min more"),
        ];
        for (json, expected) in rows {
            let text = describe(&json, now);
            assert!(text.contains(expected), "{text}");
        }
    }
}
