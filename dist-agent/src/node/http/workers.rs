//! The route that lists the live workers (supervised async tasks) of all nodes. `live_workers.rs` collects them.

use std::time::Duration;

use axum::extract::State;
use dist_agent_api::bodies::Workers;
use dist_agent_core::node_support::http_error::ApiError;

use super::Shared;
use super::request::{ApiQuery, Options, Page, cursor};
use crate::node::http::answer::Answer;
use crate::node::http::live_workers::{WorkerList, WorkerListQuery, gather};

/// The timeout for a node's answer. After that, the list is returned without that node's workers.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Lists live workers. The list is empty if no node runs workers.
pub(super) async fn workers(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<Workers>, ApiError> {
    let serving = shared.serving()?;
    // Ask for one extra row, to find out whether there is another page.
    let wanted = WorkerListQuery::new(page.after()?, page.limit()? as usize + 1);
    let WorkerList { rows, is_cut, unheard } =
        gather(serving.fleet(), &wanted, LIST_TIMEOUT.min(options.timeout())).await;
    let (rows, next) = page.of(rows, |(key, _)| key)?;
    let next = next.or_else(|| rows.last().filter(|_| is_cut).map(|(key, _)| cursor(key)));
    let rows = rows.into_iter().map(|(_, row)| row).collect();
    Answer::json(&Workers { workers: rows, unheard, next })
}
