//! Reads the errors of nodes that run an earlier release.

use dist_agent_api::Code;

use super::CtlError;

/// Adds the remedy to the error of a node that does not have the routes of indexes. An unknown index has the same code.
pub(super) fn explain_old_node(mut error: CtlError) -> CtlError {
    if let CtlError::Refused { code: Some(Code::NotFound), message, .. } = &mut error
        && message.contains("there is nothing at")
    {
        message.push_str(". The node runs a release without indexes: upgrade all nodes first");
    }
    error
}
