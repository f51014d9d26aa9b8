//! Checks the caller of a query. Single queries, watches, searches and queries of all agents share this check.

use super::Agents;
use crate::agent::module::Module;
use crate::caller::Caller;
use crate::error::AgentError;

impl Agents {
    /// Refuses a query that `caller` may not send. Otherwise, returns the caller to send with the query. That is
    /// `Unknown` if the module has no use for a caller.
    pub(super) fn checked_caller<'a>(
        &self,
        module: &dyn Module,
        query: &[u8],
        caller: &'a Caller,
    ) -> Result<&'a Caller, AgentError> {
        module.check_query(query, caller)?;
        Ok(if module.queries_have_caller() { caller } else { &Caller::Unknown })
    }
}
