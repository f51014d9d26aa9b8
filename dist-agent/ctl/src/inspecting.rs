//! `ctl show`, `rows` and `methods`: show a stored agent, its collections, and the requests that it accepts.

use dist_agent_api::bodies::{ExactJson, MethodRow, ModuleRow, Row, RowPageQuery};
use dist_agent_api::routes;
use dist_agent_client::Request;
use serde_json::json;

use super::{Answer, Client, CtlError, print_item, print_text};
use crate::arguments::{AgentName, Output, RowArgs};
use crate::table::table;

/// The largest page that a node returns.
const MAX_PAGE_ROWS: u64 = 1_000;

pub(super) fn show(
    client: &Client,
    AgentName { quota, module, key }: &AgentName,
    output: Output,
) -> Result<(), CtlError> {
    let call = routes::AGENT.at(&[quota, module, key]);
    let answered = client.read(Request::of(&call))?;
    let agent = call.answer(&answered.body)?;
    let facts = table!([&agent]; active, bytes, changed_at, next_timeout, effects_waiting, dead_letters, group, leader);
    let state = agent.state.map(|state| format!("{state:#}")).or(agent.state_missing);
    let state = state.map(|state| format!("\nState: {state}\n")).unwrap_or_default();
    let collections = agent.collections.map(|all| format!("\nCollections:\n{}", table!(all; name, rows, bytes)));
    let json: ExactJson = serde_json::from_slice(&answered.body)?;
    print_item(output, &json, || facts + &state + &collections.unwrap_or_default())
}

/// Prints one line for each row. Memory holds only one page.
pub(super) fn rows(client: &Client, args: &RowArgs, output: Output) -> Result<(), CtlError> {
    let RowArgs { agent: AgentName { quota, module, key }, collection, reverse, limit } = args;
    let line = |row: &Row| match output {
        Output::Json => serde_json::to_string(row).unwrap_or_default() + "\n",
        Output::Table => format!("{}\t{}\n", row.key, row.value),
    };
    let (mut cursor, mut left) = (None, limit.unwrap_or(u64::MAX));
    loop {
        let query = RowPageQuery { cursor, limit: u32::try_from(left.min(MAX_PAGE_ROWS)).ok(), reverse: *reverse };
        let call = routes::ROWS.at(&[quota, module, key, collection]).query(&query);
        let page = call.answer(&client.read(Request::of(&call))?.body)?;
        print_text(&String::from_iter(page.rows.iter().map(line)))?;
        (cursor, left) = (page.next, left.saturating_sub(page.rows.len() as u64));
        if cursor.is_none() || left == 0 {
            return Ok(());
        }
    }
}

/// Lists the methods of one module, or of all modules.
pub(super) fn methods(client: &Client, module: Option<&str>) -> Result<Answer, CtlError> {
    let mut modules = client.ask(&routes::MODULES.at(&[]))?.body.modules;
    if let Some(name) = module {
        let known = Vec::from_iter(modules.iter().map(|row| row.name.as_str())).join(", ");
        modules.retain(|row| row.name == name);
        if modules.is_empty() {
            return Err(CtlError::Input(format!("there is no module {name:?}: use one of {known}")));
        }
    }
    Ok(Answer::new(Vec::from_iter(modules.iter().map(methods_text)).join("\n"), json!({"modules": modules})))
}

/// Formats each method as a line that works in the console and after `ctl`, followed by its description.
fn methods_text(ModuleRow { name, methods, .. }: &ModuleRow) -> String {
    let Some(methods) = methods else { return format!("The module {name} does not describe its requests.\n") };
    let text = |MethodRow { kind, description, body, .. }: &MethodRow| {
        let description = String::from_iter(description.lines().flat_map(|line| ["    ", line, "\n"]));
        format!("{kind} QUOTA {name} KEY '{}'\n{description}", body.to_string().replace('\'', r"\u0027"))
    };
    methods.iter().map(text).collect()
}
