//! `ctl history usage`: prints the space that each history takes.

use std::time::Duration;

use dist_agent_api::bodies::HistoryUsageQuery;
use dist_agent_api::routes;
use dist_agent_client::{Request, Waits};

use super::{Answer, Client, CtlError};
use crate::requests::failed;
use crate::table::table;

/// How long a node may read the histories. It fails much sooner if a shard does not answer.
const TIMEOUT: Duration = Duration::from_secs(3_000);

pub(super) fn run(client: &Client, quota: Option<String>) -> Result<Answer, CtlError> {
    client.reach_in_time()?;
    let call = routes::HISTORY_USAGE.at(&[]).query(&HistoryUsageQuery { quota });
    let request = Request::of(&call).waits(Waits::Never).patience(TIMEOUT).within(TIMEOUT);
    let answered = client.http.send(&request, || false).map_err(|problem| failed(problem, None))?;
    Ok(Answer::new(table!(call.answer(&answered.body)?.histories; quota, module, bytes), answered.json()?))
}
