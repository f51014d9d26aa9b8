//! `ctl upgrade`: shows whether an upgrade can still be rolled back. It also starts or ends a *hold*, which keeps a
//! rollback possible. `ctl upgrade release` makes the upgrade final: the cluster switches to the new data formats, and
//! can no longer be rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dist_agent_api::bodies::{Hold, NodeRow, Upgrade};
use dist_agent_api::routes;

use super::{Answer, Client, CtlError, stale_note};
use crate::arguments::UpgradeCommand;
use crate::table::table;

pub(super) fn run(client: &Client, command: UpgradeCommand) -> Result<Answer, CtlError> {
    let upgrade = match command {
        UpgradeCommand::Status => client.ask(&routes::UPGRADE.at(&[]))?,
        UpgradeCommand::Hold { end } => client.ask(&routes::HOLD_UPGRADE.at(&[]).json(&Hold { hold: !end }))?,
        UpgradeCommand::Release => client.ask(&routes::RELEASE_UPGRADE.at(&[]))?,
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // The list only adds detail, so its failure must not hide a hold or release that has succeeded.
    let nodes = client.list(&routes::NODES.at(&[])).map(|list| list.body.nodes).unwrap_or_default();
    Ok(upgrade.shown(|upgrade| describe(&upgrade, now) + &mixed_modules(&nodes) + stale_note(upgrade.stale)))
}

/// Returns a line for each module whose version differs between the nodes.
fn mixed_modules(nodes: &[NodeRow]) -> String {
    let line = |module: &String| {
        let mut names = BTreeMap::<_, Vec<&str>>::new();
        nodes.iter().for_each(|node| names.entry(node.modules.get(module)).or_default().push(&node.name));
        let part = |(version, names): (&Option<&u32>, &Vec<&str>)| match version {
            Some(version) => format!("version {version} on {}", names.join(", ")),
            None => format!("missing on {}", names.join(", ")),
        };
        (names.len() > 1).then(|| format!("\nModule {module}: {}\n", Vec::from_iter(names.iter().map(part)).join("; ")))
    };
    BTreeSet::from_iter(nodes.iter().flat_map(|node| node.modules.keys())).into_iter().filter_map(line).collect()
}

fn describe(upgrade: &Upgrade, now: Duration) -> String {
    let mut text = format!("{}\n\n{}", state(upgrade, now), table!(upgrade.nodes; name, can_go_back, reason));
    if upgrade.forms < upgrade.newest_forms {
        let forms = upgrade.forms;
        text.push_str(&format!(
            "\nThe data has forms {forms}, so a node cannot go back to a release with lower forms.\n"
        ));
    }
    text.extend(upgrade.problems.iter().map(|problem| format!("\nProblem: {problem}\n")));
    let (modules, groups) = (&upgrade.modules_on_replicas, &upgrade.keeping_log);
    if !modules.is_empty() {
        text.push_str(&format!(
            "\nIn the last 10 minutes, every replica ran handlers of these modules, so they must be deterministic: {}\n",
            modules.join(", ")
        ));
    }
    if !groups.is_empty() {
        text.push_str(&format!(
            "\nOn the node that answered, {} groups keep their whole log instead of taking snapshots: their state \
             cannot be written in a format that the older program reads\n",
            groups.len()
        ));
    }
    text
}

fn state(upgrade: &Upgrade, now: Duration) -> String {
    let is_released = upgrade.forms >= upgrade.newest_forms;
    if upgrade.held {
        let held = "can go back until `ctl upgrade hold --end`";
        return if is_released {
            format!(
                "Modules are held: they {held}. The version of dist-agent itself cannot, as the table shows.\n\
                 The hold protects only upgrades of modules that had not reached all nodes when it began."
            )
        } else {
            format!("The upgrade is held: all nodes {held}.")
        };
    }
    if is_released {
        return "The data formats are released: no node can go back to an older version of dist-agent itself."
            .to_owned();
    }
    match upgrade.releases_at_ms {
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
        let upgrade =
            |forms, held, at| Upgrade { forms, newest_forms: 2, held, releases_at_ms: at, ..Upgrade::default() };
        let rows = [
            (upgrade(2, false, None), "no node can go back"),
            (
                upgrade(2, true, None),
                "Modules are held: they can go back until `ctl upgrade hold --end`. The version of dist-agent itself",
            ),
            (upgrade(1, true, Some(5)), "all nodes can go back until `ctl upgrade hold --end`"),
            (upgrade(1, false, None), "Not all nodes are upgraded"),
            (upgrade(1, false, Some(1_000_000_000 + 23 * hour + 60_000)), "for 23 h 1 min more"),
            (upgrade(1, false, Some(5)), "The data has forms 1, so a node cannot go back to a release with lower"),
            (upgrade(1, false, Some(5)), "for 0 h 0 min more"),
        ];
        for (upgrade, expected) in rows {
            let text = describe(&upgrade, now);
            assert!(text.contains(expected), "{text}");
        }
    }
}
