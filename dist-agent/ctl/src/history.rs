//! `ctl history`: switches the history of a module on or off, and prints the changes of an agent.

use std::time::Duration;

use dist_agent_api::bodies::{KeepHistory, KeepHistoryQuery, PageQuery};
use dist_agent_api::duration::{OFF, history_duration, shown_history_duration};
use dist_agent_api::routes;
use dist_agent_api::time::duration_in_words;
use dist_agent_client::Request;
use dist_agent_core::agents::history::ALL_MODULES;
use dist_agent_dev::table::for_terminal;

use super::{Answer, Client, CtlError, changes, confirmation, print_item};
use crate::arguments::{AgentName, Output, ShowArgs};
use crate::table::table;

/// The number of changes that one request reads.
const PAGE_CHANGES: u64 = 100;

/// Sets how long a history is kept. A shorter time needs a confirmation.
pub(super) fn keep(client: &Client, module: &str, given: &str, is_confirmed: bool) -> Result<Answer, CtlError> {
    let time = history_duration(given).map_err(CtlError::Input)?;
    let subject = if module == ALL_MODULES { "each module without a setting of its own" } else { module };
    let words = duration_in_words(time);
    let before = if is_confirmed { Duration::ZERO } else { kept_for(client, module)? };
    if time < before {
        let deleted = if time.is_zero() { "all changes".to_owned() } else { format!("all changes older than {words}") };
        let kept = format!("history of {subject} is kept for {}, and no backup contains it", duration_in_words(before));
        if !confirmation::is_possible() {
            return Err(CtlError::Input(format!(
                "nothing was changed, because the {kept}: to delete {deleted}, add --yes"
            )));
        }
        if !confirmation::ask(&format!("The {kept}.\nDelete {deleted}?")) {
            return Err(CtlError::Input("nothing was changed, because the answer was not yes".to_owned()));
        }
    }
    let query = KeepHistoryQuery { shorten: is_confirmed || time < before };
    client.ask(&routes::KEEP_HISTORY.at(&[module]).query(&query).json(&KeepHistory { keep: given.to_owned() }))?;
    Ok(Answer::message(match given {
        OFF => format!("the history of {subject} is switched off, and its changes are being deleted"),
        _ => format!("the history of {subject} keeps each change for {given}, and deletes older ones (after {words})"),
    }))
}

/// Returns the time that applies to a module now. It is zero if the module has no history.
fn kept_for(client: &Client, module: &str) -> Result<Duration, CtlError> {
    let settings = client.ask(&routes::HISTORY_SETTINGS.at(&[]))?.body.modules;
    let setting = [module, ALL_MODULES].into_iter().find_map(|name| settings.iter().find(|one| one.module == name));
    setting.map_or(Ok(Duration::ZERO), |setting| shown_history_duration(&setting.keep).map_err(CtlError::Input))
}

pub(super) fn list(client: &Client) -> Result<Answer, CtlError> {
    Ok(client.ask(&routes::HISTORY_SETTINGS.at(&[]))?.shown(|list| table!(list.modules; module, keep, earliest)))
}

/// Prints the changes. Memory holds only one page.
pub(super) fn show(client: &Client, args: &ShowArgs, output: Output) -> Result<(), CtlError> {
    let AgentName { quota, module, key } = &args.agent;
    let (mut cursor, mut left) = (args.cursor.clone(), args.limit.unwrap_or(u64::MAX));
    let note = loop {
        let query = PageQuery { cursor, limit: u32::try_from(left.min(PAGE_CHANGES)).ok() };
        let call = routes::HISTORY.at(&[quota, module, key]).query(&query);
        let page = call.answer(&client.read(Request::of(&call))?.body)?;
        for change in &page.changes {
            print_item(output, change, || changes::block(&changes::heading(change), &changes::details(change)))?;
        }
        left = left.saturating_sub(page.changes.len() as u64);
        match (page.next, page.earliest) {
            (Some(next), _) if left == 0 => break format!("For older changes, add --cursor {next}"),
            (Some(next), _) => cursor = Some(next),
            (None, Some(_)) if output == Output::Json => return Ok(()),
            (None, Some(earliest)) if args.cursor.is_none() && left == args.limit.unwrap_or(u64::MAX) => {
                break format!("There is no change since {earliest} (UTC). If you expect one, check the key.");
            }
            (None, Some(earliest)) => break format!("These are all changes since {earliest}. Times are in UTC."),
            (None, None) => break format!("The history is switched off: run `ctl history keep {module} 30d`."),
        }
    };
    eprintln!("{}", for_terminal(&note));
    Ok(())
}
