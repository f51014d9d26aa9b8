//! Checks the caller of a query. Single queries, watches, searches and queries of all agents share this check.

use std::time::Duration;

use super::Agents;
use crate::agent::module::Module;
use crate::caller::Caller;
use crate::error::cause::RequestError;
use crate::forms::QUERY_CALLER_FORMS;

/// How often a watch checks whether its query can name the caller yet.
const RELEASE_POLL: Duration = Duration::from_secs(5);

impl Agents {
    /// Refuses a query that `caller` may not send. Otherwise, returns the caller to send with the query. That is
    /// `Unknown` if the module has no use for a caller, or if older nodes could not read it.
    pub(super) fn checked_caller<'a>(
        &self,
        module: &dyn Module,
        query: &[u8],
        caller: &'a Caller,
    ) -> Result<&'a Caller, RequestError> {
        module.check_query(query, caller)?;
        let is_sent = module.queries_have_caller() && self.inner.nodes.published().reads_forms(QUERY_CALLER_FORMS);
        Ok(if is_sent { caller } else { &Caller::Unknown })
    }

    /// Waits until queries can name their caller.
    pub(super) async fn until_queries_have_callers(&self) {
        while !self.inner.nodes.published().reads_forms(QUERY_CALLER_FORMS) {
            tokio::time::sleep(RELEASE_POLL).await;
        }
    }
}
