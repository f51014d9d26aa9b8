//! `ctl indexes`: shows how far the indexes are built, or compares them with their agents.

use std::collections::BTreeSet;

use dist_agent_api::bodies::{CursorQuery, IndexList, ListedQuota, WrongEntries};
use dist_agent_api::{Code, routes};
use serde_json::json;

use super::query_all::printable;
use super::{Answer, Client, CtlError, print_item};
use crate::arguments::Output;
use crate::status_line::StatusLine;
use crate::table::table;

pub(super) fn list(client: &Client) -> Result<Answer, CtlError> {
    Ok(client.ask(&routes::INDEXES.at(&[]))?.shown(list_text))
}

fn list_text(IndexList { indexes }: IndexList) -> String {
    if indexes.is_empty() {
        return "No module has an index. To add one, mark a method of an agent with #[index].\n".to_owned();
    }
    let mut text = table!(indexes; module, name, value_type, revision, ready, indexed, missing, unfinished_shards);
    for index in indexes.iter().filter(|index| index.outdated > 0) {
        let (module, name, agents) = (&index.module, &index.name, index.outdated);
        text +=
            &format!("{module}.{name} is being refreshed, and searches continue. Agents left, or failing: {agents}.\n");
    }
    for index in indexes.iter().filter(|index| !index.on_all_nodes) {
        text +=
            &format!("Only some nodes have this revision of {}.{}: finish the upgrade.\n", index.module, index.name);
    }
    text
}

/// Prints each wrong agent as soon as it is found, and returns the totals.
pub(super) fn check(
    client: &Client,
    quota: Option<&str>,
    module: Option<&str>,
    output: Output,
) -> Result<Answer, CtlError> {
    client.reach_in_time()?;
    // Ask before the check, because an index may become ready after the check has skipped some agents.
    let indexes = match client.ask_with_retries(&routes::INDEXES.at(&[])) {
        Ok(list) => list.indexes,
        Err(CtlError::Refused { code: Some(Code::Forbidden), .. }) if module.is_some() => {
            eprintln!("Agents that are not indexed yet are skipped. This token may not ask whether there are any.");
            Vec::new()
        }
        Err(error) => return Err(error),
    };
    let modules: BTreeSet<String> = match module {
        Some(module) => [module.to_owned()].into(),
        None => indexes.iter().map(|row| row.module.clone()).collect(),
    };
    let quotas = match quota {
        Some(quota) => vec![quota.to_owned()],
        None => client.list(&routes::QUOTAS.at(&[]))?.body.quotas.into_iter().map(name_of).collect(),
    };
    let mut check = Check { checked: 0, wrong: 0, status: StatusLine::new() };
    for name in &quotas {
        match modules.iter().try_for_each(|module| check.module(client, name, module, output)) {
            // The quota was deleted after it was listed.
            Err(CtlError::Refused { code: Some(Code::QuotaNotFound), .. }) if quota.is_none() => {}
            // Only wrong agents are printed here. So the command fails, even if `head` has closed the output.
            Err(CtlError::Print(_)) => return Err(CtlError::WrongIndexes),
            checked => checked?,
        }
    }
    let building = indexes.iter().filter(|row| !row.ready && modules.contains(&row.module));
    let building: Vec<String> = building.map(|row| format!("{}.{}", row.module, row.name)).collect();
    Ok(check.totals(&building))
}

fn name_of(quota: ListedQuota) -> String {
    match quota {
        ListedQuota::Name(name) => name,
        ListedQuota::Details(row) => row.quota,
    }
}

/// The progress of a check.
struct Check {
    checked: u64,
    wrong: u64,
    status: StatusLine,
}

impl Check {
    fn module(&mut self, client: &Client, quota: &str, module: &str, output: Output) -> Result<(), CtlError> {
        let mut cursor = None;
        loop {
            let call = routes::CHECK_INDEXES.at(&[quota, module]).query(&CursorQuery { cursor });
            let page = client.ask_with_retries(&call)?;
            self.checked += page.checked;
            for row @ WrongEntries { agent, index, reason } in &page.wrong {
                self.wrong += 1;
                self.status.clear();
                print_item(output, row, || format!("{}\t{index}\t{}\n", printable(agent), printable(reason)))?;
            }
            if self.status.is_due() {
                self.status.draw(&format!("checked {} agents, now in {quota}/{module}", self.checked));
            }
            cursor = page.next;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// `building` names the indexes that were not ready when the check began.
    fn totals(&self, building: &[String]) -> Answer {
        let Self { checked, wrong, .. } = *self;
        let mut text = format!("checked {checked} agents, wrong {wrong}\n");
        if !building.is_empty() {
            text += &format!(
                "Not fully built: {}. Agents that are not indexed yet are counted, but not compared. Check again \
                 when `ctl indexes` shows that all indexes are ready.\n",
                building.join(", ")
            );
        }
        Answer {
            json: json!({"checked": checked, "wrong": wrong, "building": building}),
            text,
            failure: (wrong > 0).then_some(CtlError::WrongIndexes),
        }
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_api::bodies::IndexState;

    use super::*;

    #[test]
    fn the_totals_name_an_index_that_is_being_built() {
        let check = Check { checked: 2, wrong: 0, status: StatusLine::new() };
        assert_eq!(check.totals(&[]).text, "checked 2 agents, wrong 0\n");
        assert!(check.totals(&["order.unpaid".to_owned()]).text.contains("Not fully built: order.unpaid."));
    }

    #[test]
    fn the_list_names_an_index_that_only_some_nodes_have() {
        let text = |on_all_nodes| {
            let (module, name) = ("order".to_owned(), "unpaid".to_owned());
            list_text(IndexList { indexes: vec![IndexState { module, name, on_all_nodes, ..IndexState::default() }] })
        };
        assert!(text(false).ends_with("order.unpaid: finish the upgrade.\n"));
        assert_eq!(text(true).lines().count(), 2);
    }
}
