//! `ctl quota`: lists, reads, creates, changes and deletes quotas. A quota is a tenant with a limit on its number of
//! agents.

use serde_json::{Value, json};
use ureq::http::Method;

use super::{Answer, Client, CtlError, encode};
use crate::node::cli::table::Table;
use crate::node::settings::rate;
use crate::node::settings::{Limit, QuotaCommand};

pub(super) fn run(client: &Client, command: &QuotaCommand) -> Result<Answer, CtlError> {
    match command {
        QuotaCommand::List => list(client),
        QuotaCommand::Get { quota } => {
            let json = client.get(&path(quota))?;
            Ok(Answer::new(&[Table::quotas(&json!({"quotas": [json]}))], json))
        }
        QuotaCommand::Put { quota, limit: Limit(limit), rate_limit } => {
            let rate_limit = rate_limit.as_ref().map(rate::show);
            client.send_json(&Method::PUT, &path(quota), &json!({"limit": limit, "rate_limit": rate_limit}))?;
            let limit = limit.map_or("any number of".to_owned(), |limit| format!("up to {limit}"));
            Ok(Answer::message(format!("{quota} allows {limit} agents")))
        }
        QuotaCommand::Delete { quota } => {
            client.delete(&path(quota))?;
            Ok(Answer::message(format!("{quota} is deleted; its agents are removed within a minute")))
        }
    }
}

fn list(client: &Client) -> Result<Answer, CtlError> {
    let quotas = match client.pages("/v1/quotas", "details=true", "quotas") {
        // A node of the first release refuses the parameter `details`.
        Err(CtlError::Refused { code, .. }) if code == "invalid_request" => read_each(client)?,
        listed => listed?,
    };
    let json = json!({"quotas": quotas});
    Ok(Answer::new(&[Table::quotas(&json)], json))
}

/// Fetches the names of all quotas page by page, and then reads each quota.
fn read_each(client: &Client) -> Result<Vec<Value>, CtlError> {
    let mut quotas = Vec::new();
    for name in client.pages("/v1/quotas", "", "quotas")? {
        match client.get(&path(name.as_str().unwrap_or_default())) {
            Ok(quota) => quotas.push(quota),
            // The quota was deleted in the meantime.
            Err(CtlError::Refused { code, .. }) if code == "quota_not_found" => {}
            Err(error) => return Err(error),
        }
    }
    Ok(quotas)
}

fn path(quota: &str) -> String {
    format!("/v1/quotas/{}", encode(quota))
}
