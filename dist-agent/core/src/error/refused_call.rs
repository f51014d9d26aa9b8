//! The error of a transaction in which one agent has refused or failed.

use dist_agent_api::Code;

use crate::id::AgentId;

/// The length up to which a message repeats a refusal.
const MAX_QUOTED_CHARS: usize = 500;

/// The first call of a transaction that has failed: see [`AgentError::CallRefused`](super::AgentError::CallRefused).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedCall {
    /// The called agent.
    pub agent: AgentId,
    pub(crate) failure: Why,
    /// The refusal as JSON, if this process can write it.
    pub(crate) json: Option<String>,
    pub(crate) code: Code,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Why {
    /// The encoded reply of the agent. It is empty for a query.
    Refused(Vec<u8>),
    NotFound,
    AlreadyExists,
    Other(String),
}

impl std::error::Error for RefusedCall {}

impl std::fmt::Display for RefusedCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "no agent has changed, because the agent {} ", self.agent)?;
        match (&self.failure, &self.json) {
            (Why::Refused(_), Some(json)) => write!(f, "has refused: {json:.MAX_QUOTED_CHARS$}"),
            (Why::Refused(_), None) => f.write_str("has refused"),
            (Why::NotFound, _) => f.write_str("does not exist: create it first"),
            (Why::AlreadyExists, _) => f.write_str("exists already: use another key"),
            (Why::Other(reason), _) => write!(f, "has failed: {reason}"),
        }
    }
}
