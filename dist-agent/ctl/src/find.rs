//! `ctl find`: prints, counts or groups agents, or writes a plan with a command for each. Memory holds only one page,
//! and a plan's keys.

use std::collections::HashSet;
use std::ops::Bound;

use dist_agent_api::Code;
use dist_agent_api::bodies::{CountedGroup, FoundAgent, MAX_PAGE, RawJson};
use dist_agent_client::Search;
use serde_json::{json, value::to_raw_value};

use super::events::exit_when_pipe_closes;
use super::query_all::printable;
use super::requests::failed;
use super::{Client, CtlError, input, print_item, print_text};
use crate::arguments::{FindArgs, Output};

pub(super) fn run(client: &Client, args: &FindArgs, output: Output) -> Result<(), CtlError> {
    let mut search = search(client, args)?;
    let command = args.command.as_ref().map(|command| input::json_of("--command", command)).transpose()?;
    // JSON has line breaks only between its tokens.
    let command = command.map(|json| String::from_utf8_lossy(&json).replace(['\r', '\n'], " "));
    let mut planned = HashSet::new();
    let fix = format!("fix-{:016x}", dist_agent_dev::random::number());
    exit_when_pipe_closes();
    client.reach_in_time()?;
    if !args.by.is_empty() || !args.of.is_empty() {
        let [by, of] = [&args.by, &args.of].map(|names| Vec::from_iter(names.iter().map(|name| name.trim())));
        if let Some(limit) = args.limit {
            let order = args.order.clone().unwrap_or_else(|| by.first().map_or("count", |name| name).to_owned());
            search = search.order(&order).page_size(limit.try_into().unwrap_or(u32::MAX));
        }
        let groups = search.groups(&by, &of, None);
        return print_groups(&groups.map_err(|problem| with_hint(failed(problem, None), args))?, (&by, &of), output);
    } else if args.count {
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
        let lines = page.agents.iter().filter_map(|row| match &command {
            // An agent may have several entries, or move within the index during the search.
            Some(command) => planned.insert(row.key.clone()).then(|| plan_line(args, &row.key, command, &fix)),
            None => Some(line(row, output, args.index != "-")),
        });
        print_text(&String::from_iter(lines))?;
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
        *message = message
            .replace("set `allow_incomplete`", "add --allow-incomplete")
            .replace("set the search's `zone`", "add --zone");
        let is_no_text = |given: &String| condition(given).is_ok_and(|(.., json)| !json.get().starts_with(['"', '[']));
        if is_invalid && args.conditions.iter().any(is_no_text) {
            message.push_str(r#". A text that looks like other JSON needs quotes: --where 'zip == "42"'"#);
        }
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
    for given in &args.conditions {
        let (field, operator, operand) = condition(given)?;
        search = search.filter(field, operator, operand);
    }
    if !args.keys.is_empty() {
        search = search.keys(&args.keys);
    }
    if !args.fields.is_empty() {
        search = search.fields(args.fields.iter().map(|name| name.trim()));
    }
    if let Some(order) = &args.order {
        search = search.order(order);
    }
    if let Some(zone) = &args.zone {
        search = search.zone(zone);
    }
    if args.reverse {
        search = search.reverse();
    }
    Ok(if args.allow_incomplete { search.allow_incomplete() } else { search })
}

/// Splits a condition. An operator that is a sign needs no spaces around it.
fn condition(given: &str) -> Result<(&str, &str, RawJson), CtlError> {
    let is_sign = |next: char| "=!<>".contains(next);
    let (field, rest) = given.trim().split_at(given.trim().find(|next| is_sign(next) || next == ' ').unwrap_or(0));
    let rest = rest.trim_start();
    let end = if rest.starts_with(is_sign) { rest.find(|next| !is_sign(next)) } else { rest.find(' ') };
    let (operator, operand) = rest.split_at(end.unwrap_or(rest.len()));
    match operand.trim() {
        operand if operand.is_empty() || field.is_empty() => Err(CtlError::Input(format!(
            "--where {given:?} is not a field, an operator and a value: write, for example, --where 'status == open'"
        ))),
        operand if operator == "words" && !operand.starts_with('"') => Ok((field, operator, to_raw_value(operand)?)),
        operand if has_further_condition(operand) => Err(CtlError::Input(format!(
            "--where {given:?} seems to have several conditions: give one --where for each, which must all hold. For \
             alternatives, use the operator `in`. If the value is one text, put it in double quotes"
        ))),
        operand => Ok((field, operator, member(operand)?)),
    }
}

/// Whether a text without quotes continues with `and`, `or` or a comma, and then with an operator.
fn has_further_condition(operand: &str) -> bool {
    let is_joint = |word: &str| ["and", "or", "&&", "||"].contains(&&*word.to_lowercase()) || word.ends_with(',');
    let is_operator = |word: &str| word.contains(['=', '<', '>']) || ["in", "contains", "words"].contains(&word);
    let rest = operand.split_whitespace().skip_while(|word| !is_joint(word)).skip(1);
    !operand.starts_with(['"', '[']) && rest.take(2).any(is_operator)
}

/// A line for `ctl load`. It must neither reach another tenant, nor bring back an agent that is erased before the load.
/// With its own idempotency key, `fix`, the line can be loaded again after a failure.
fn plan_line(args: &FindArgs, key: &str, command: &str, fix: &str) -> String {
    let [quota, module, key] = [args.quota.as_str(), &args.module, key].map(|name| json!(name));
    format!(
        "{{\"quota\": {quota}, \"module\": {module}, \"key\": {key}, \"command\": {command}, \"if_exists\": true, \
         \"idempotency_key\": \"{fix}\"}}\n"
    )
}

fn print_groups(groups: &[CountedGroup], (by, of): (&[&str], &[&str]), output: Output) -> Result<(), CtlError> {
    if output == Output::Table {
        let totals = of.iter().flat_map(|name| ["sum", "min", "max", "mean"].map(|total| format!("{total}({name})")));
        let head = by.iter().map(|name| (*name).to_owned()).chain(["count".to_owned()]).chain(totals);
        print_text(&(Vec::from_iter(head).join("\t") + "\n"))?;
    }
    groups.iter().try_for_each(|group| {
        print_item(output, group, || {
            let totals = of.iter().filter_map(|name| group.of.get(*name));
            let totals = totals.flat_map(|all| [&all.sum, &all.min, &all.max, &all.mean]).map(ToString::to_string);
            let cells = group.by.iter().map(ToString::to_string).chain([group.count.to_string()]).chain(totals);
            Vec::from_iter(cells).join("\t") + "\n"
        })
    })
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
    if ["None", "NULL", "True", "False"].contains(&given) {
        let remedy = "write null, true or false. If it is a text, put it in double quotes";
        return Err(CtlError::Input(format!("the value {given} is not JSON: {remedy}")));
    }
    Ok(serde_json::from_str::<RawJson>(given).or_else(|_| to_raw_value(given))?)
}

fn line(row: &FoundAgent, output: Output, has_index: bool) -> String {
    let answer = match (output, &row.error, &row.answer) {
        (Output::Json, ..) => return serde_json::to_string(row).unwrap_or_default() + "\n",
        (Output::Table, Some(code), _) => format!("\terror {code}: {}", message(row)),
        (Output::Table, None, Some(answer)) => format!("\t{answer}"),
        (Output::Table, None, None) => String::new(),
    };
    let json = has_index.then_some(&row.value).into_iter().chain(&row.fields).map(|json| format!("\t{json}"));
    format!("{}{}{answer}\n", printable(&row.key), String::from_iter(json))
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
        for broken in ["[ann]", "“ann”", "\"ann", "'ann'", "None", "True"] {
            assert!(matches!(member(broken), Err(CtlError::Input(_))), "{broken}");
        }
    }

    #[test]
    fn several_conditions_in_one_flag_are_not_taken_for_a_text() {
        for several in ["note != paid and amount > 5", "a == 1 OR b=2", "a == x, tags contains VIP"] {
            assert!(matches!(condition(several), Err(CtlError::Input(_))), "{several}");
        }
        for one in ["name == Smith and Sons", r#"note == "a and b > 5""#, r#"a in ["x", "y=1"]"#, "t words a or in"] {
            assert!(condition(one).is_ok(), "{one}");
        }
    }
}
