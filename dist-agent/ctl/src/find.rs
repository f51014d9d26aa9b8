//! `ctl find`: prints or counts the agents that have certain values in an index. Memory holds only one page.

use std::ops::Bound;

use dist_agent_api::Code;
use dist_agent_api::bodies::{FoundAgent, MAX_PAGE, RawJson};
use dist_agent_client::Search;
use serde_json::{json, value::to_raw_value};

use super::events::exit_when_pipe_closes;
use super::query_all::printable;
use super::requests::failed;
use super::{Client, CtlError, input, print_item, print_text};
use crate::arguments::{FindArgs, Output};

pub(super) fn run(client: &Client, args: &FindArgs, output: Output) -> Result<(), CtlError> {
    let mut search = search(client, args)?;
    exit_when_pipe_closes();
    client.reach_in_time()?;
    if args.count {
        let count = search.count().map_err(|problem| with_hint(failed(problem, None), args))?;
        return print_item(output, &json!({"count": count}), || format!("{count}\n"));
    }
    let (mut cursor, mut left) = (None::<String>, args.limit.unwrap_or(u64::MAX));
    let (mut failures, mut first_failure) = (0, None);
    loop {
        search = search.page_size(left.min(u64::from(MAX_PAGE)) as u32);
        let page = search.page(cursor.as_deref()).map_err(|problem| with_hint(failed(problem, None), args))?;
        for row in page.agents.iter().filter(|row| row.error.is_some()) {
            failures += 1;
            first_failure.get_or_insert_with(|| format!("{:?}: {}", row.key, message(row)));
        }
        print_text(&String::from_iter(page.agents.iter().map(|row| line(row, output))))?;
        (cursor, left) = (page.next, left.saturating_sub(page.agents.len() as u64));
        if cursor.is_none() || left == 0 {
            return first_failure.map_or(Ok(()), |first| Err(CtlError::NotAllAnswered { failures, first }));
        }
    }
}

/// Says how to follow a node's advice on the command line.
fn with_hint(mut error: CtlError, args: &FindArgs) -> CtlError {
    // An invalid query has the same code as an invalid member.
    let is_invalid =
        args.query.is_none() && matches!(error, CtlError::Refused { code: Some(Code::InvalidRequest), .. });
    if let CtlError::Refused { message, .. } | CtlError::NoNode { message, .. } = &mut error {
        *message = message.replace("set `allow_incomplete`", "add --allow-incomplete");
        let mut members =
            args.prefix.iter().chain([&args.from, &args.after, &args.to, &args.before].into_iter().flatten());
        if is_invalid && members.clone().any(|given| given.starts_with('[')) {
            message.push_str(". Give each member of a tuple as its own argument, as in `ann 1`");
        } else if is_invalid && members.any(|given| member(given).is_ok_and(|json| !json.get().starts_with('"'))) {
            message.push_str(". If a member is a text that looks like other JSON, use both kinds of quotes: '\"42\"'");
        }
    }
    error
}

fn search<'a>(client: &'a Client, args: &'a FindArgs) -> Result<Search<'a>, CtlError> {
    let prefix = args.prefix.iter().map(|given| member(given)).collect::<Result<Vec<_>, _>>()?;
    let start = bound(args.from.as_deref(), args.after.as_deref())?;
    let end = bound(args.to.as_deref(), args.before.as_deref())?;
    let search = client.http.find(&args.quota, &args.module, &args.index).within(client.timeout);
    let mut search = search.prefix(prefix).range::<RawJson>((start, end));
    if let Some(query) = &args.query {
        search = search.query(serde_json::from_slice::<RawJson>(&input::json_of("--query", query)?)?);
    }
    if args.reverse {
        search = search.reverse();
    }
    Ok(if args.allow_incomplete { search.allow_incomplete() } else { search })
}

fn bound(included: Option<&str>, excluded: Option<&str>) -> Result<Bound<RawJson>, CtlError> {
    match (included, excluded) {
        (Some(given), _) => member(given).map(Bound::Included),
        (None, Some(given)) => member(given).map(Bound::Excluded),
        (None, None) => Ok(Bound::Unbounded),
    }
}

/// Reads a member of a value: JSON, or a text without quotes.
fn member(given: &str) -> Result<RawJson, CtlError> {
    // Report broken JSON. As a text, it would silently find nothing.
    if given.starts_with(['"', '\'', '“', '„', '‘', '[', '{']) {
        return Ok(serde_json::from_slice(&input::json_of(&format!("the value {given}"), given)?)?);
    }
    Ok(serde_json::from_str::<RawJson>(given).or_else(|_| to_raw_value(given))?)
}

fn line(row: &FoundAgent, output: Output) -> String {
    let answer = match (output, &row.error, &row.answer) {
        (Output::Json, ..) => return serde_json::to_string(row).unwrap_or_default() + "\n",
        (Output::Table, Some(code), _) => format!("\terror {code}: {}", message(row)),
        (Output::Table, None, Some(answer)) => format!("\t{answer}"),
        (Output::Table, None, None) => String::new(),
    };
    format!("{}\t{}{answer}\n", printable(&row.key), row.value)
}

fn message(row: &FoundAgent) -> String {
    row.refusal.as_ref().map_or_else(|| printable(row.message.as_deref().unwrap_or_default()), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_json_or_a_text_without_quotes() {
        for json in ["-7", "19.90", "340282366920938463463374607431768211455", "true", "null", r#""42""#, "[0,255]"] {
            assert_eq!(member(json).unwrap().get(), json);
        }
        for text in ["ann@shop.test", "Ann Lee", "", "1.10.2", "007", "+4930123", "2026-01-01"] {
            assert_eq!(member(text).unwrap().get(), format!("\"{text}\""));
        }
        for broken in ["[ann]", "“ann”", "\"ann", "'ann'"] {
            assert!(matches!(member(broken), Err(CtlError::Input(_))), "{broken}");
        }
    }
}
