//! `ctl quota`: lists, reads, creates, changes and deletes quotas. A quota is a tenant with limits on the number and
//! the size of its agents.

use dist_agent_api::bodies::{Limits, ListedQuota, QuotaDeleteQuery, QuotaListQuery, QuotaRow};
use dist_agent_api::{Code, routes};
use dist_agent_core::node_support::rate;
use serde_json::{Value, json};

use super::{Answer, Client, CtlError, confirmation};
use crate::arguments::{Limit, QuotaCommand, RateLimit};
use crate::table::render;

pub(super) fn run(client: &Client, command: &QuotaCommand) -> Result<Answer, CtlError> {
    match command {
        QuotaCommand::List => list(client),
        QuotaCommand::Get { quota } => Ok(client.ask(&routes::QUOTA.at(&[quota]))?.shown(|row| table(&[row]))),
        QuotaCommand::Put { quota, limit: Limit(limit), rate_limit, max_bytes } => {
            let max_bytes = max_bytes.map(|Limit(bytes)| bytes);
            let rate_limit = rate_limit.map(|RateLimit(rate)| rate.as_ref().map(rate::show));
            client.ask(&routes::PUT_QUOTA.at(&[quota]).json(&Limits { limit: *limit, rate_limit, max_bytes }))?;
            let limit = limit.map_or("any number of".to_owned(), |limit| format!("up to {limit}"));
            let size = max_bytes.flatten().map(|bytes| format!(", with {bytes} bytes in all")).unwrap_or_default();
            Ok(Answer::message(format!("{quota} allows {limit} agents{size}")))
        }
        QuotaCommand::Delete { quota, yes, force } => delete(client, quota, *yes || *force, *force),
    }
}

fn delete(client: &Client, quota: &str, is_confirmed: bool, force: bool) -> Result<Answer, CtlError> {
    let send = |with_agents| {
        client.ask_patiently(&routes::DELETE_QUOTA.at(&[quota]).query(&QuotaDeleteQuery { with_agents, force }))
    };
    match send(is_confirmed) {
        Err(CtlError::Refused { code: Some(Code::WrongState), .. }) if !is_confirmed => {
            confirm(quota, client.ask(&routes::QUOTA.at(&[quota]))?.body.count.max(1))?;
            send(true)?
        }
        result => result?,
    }
    Ok(Answer::message(format!("{quota} is deleted; its agents are removed within a minute")))
}

fn confirm(quota: &str, count: u64) -> Result<(), CtlError> {
    let warning = format!(
        "this would destroy all agents of {quota} (about {count}) with their data. To lift the limit instead, run \
         `ctl quota put {quota} unlimited`"
    );
    match confirmation::is_possible() {
        true if confirmation::ask(&format!("WARNING: {warning}.\nDelete the agents?")) => Ok(()),
        true => Err(CtlError::Input("nothing was deleted, because the answer was not yes".to_owned())),
        false => Err(CtlError::Input(format!("nothing was deleted, because {warning}. To delete them, add --yes"))),
    }
}

fn list(client: &Client) -> Result<Answer, CtlError> {
    let query = QuotaListQuery { details: true, cursor: None, limit: None };
    let listed = client.list(&routes::QUOTAS.at(&[]).query(&query))?.body.quotas;
    let details = |quota| if let ListedQuota::Details(row) = quota { Some(row) } else { None };
    let quotas = Vec::from_iter(listed.into_iter().filter_map(details));
    Ok(Answer::new(table(&quotas), json!({"quotas": quotas})))
}

fn table(quotas: &[QuotaRow]) -> String {
    let shown = |limit: &Option<u64>| limit.map_or(json!("unlimited"), Value::from);
    let row = |QuotaRow { quota, limit, rate_limit, count, bytes, max_bytes }: &QuotaRow| {
        vec![json!(quota), shown(limit), json!(rate_limit), json!(count), json!(bytes), shown(max_bytes)]
    };
    render(&["quota", "limit", "rate_limit", "count", "bytes", "max_bytes"], quotas.iter().map(row).collect())
}
