//! The identity of a request's sender, as a handler sees it.

use std::fmt;

use dist_agent_api::Role;

use crate::id::AgentId;

/// A task of an app sends its commands as a client with this prefix and the task's name.
pub const TASK_PREFIX: &str = "task:";

/// The sender of a command. Handlers get it in [`Agent::allows`](crate::Agent::allows) and
/// [`Agent::handle_command_from`](crate::Agent::handle_command_from). Methods get it from
/// [`Context::caller`](crate::Context::caller), also in a query.
///
/// An HTTP client cannot choose its `Caller`: the node sets it from the client's token or certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Caller {
    /// An agent, which sent the command with [`Effect::command`](crate::Effect::command). It may belong to any quota.
    Agent(AgentId),
    /// The sink with this name. The command is the sink's [answer](crate::SinkAnswer) to an effect of this agent.
    Sink(String),
    /// Rust code that has an [`Agents`](crate::Agents) handle: code in a node, or in a process with a certificate from
    /// the nodes' certificate authority.
    Program,
    /// A client of the HTTP interface.
    Client {
        /// The client's name in the file that `--tokens` names. `None` if the node runs without that file.
        name: Option<String>,
        /// The client's role. Without `--tokens`, every client is an admin.
        role: Role,
    },
    /// The command does not name its sender. Only commands in the logs and histories of old releases lack it. A query
    /// gets `Unknown` if its module has no use for a caller.
    Unknown,
    /// An end user, whose token the application's server has signed. Such tokens work only for the modules that a
    /// `[[signer]]` names in the file of `--tokens`.
    User {
        /// The token's claim `sub`, after any `subject_prefix` of its signer.
        subject: String,
    },
}

impl Caller {
    /// Whether this caller may call `#[internal]` methods.
    pub(crate) fn is_internal(&self) -> bool {
        matches!(self, Self::Program | Self::Agent(_) | Self::Sink(_))
    }

    /// Whether this is an HTTP client with the role `admin`. On a node without `--tokens`, each client is one.
    pub fn is_admin(&self) -> bool {
        matches!(self, Self::Client { role: Role::Admin, .. })
    }

    /// The subject of an end user's token. `None` for other callers.
    pub fn subject(&self) -> Option<&str> {
        match self {
            Self::User { subject } => Some(subject),
            _ => None,
        }
    }

    /// The name of an HTTP client. `None` for other callers, and on a node without `--tokens`.
    pub fn client_name(&self) -> Option<&str> {
        match self {
            Self::Client { name, .. } => name.as_deref(),
            _ => None,
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent(id) => write!(f, "the agent {id}"),
            Self::Sink(name) => write!(f, "the sink {name:?}"),
            Self::Program => f.write_str("the program"),
            Self::Client { name: Some(name), role } => write!(f, "the HTTP client {name:?} with the role {role}"),
            Self::Client { name: None, .. } => f.write_str("an HTTP client without a name"),
            Self::User { subject } => write!(f, "the user {subject:?}"),
            Self::Unknown => f.write_str("an unknown caller"),
        }
    }
}
