//! The encoding of a [`Caller`] in a command.

use dist_agent_api::Role;
use rafted_value::{decode, encode_to_vec};

use super::effects::VersionedCommand;
use super::effects::outbox::EffectId;
use crate::caller::Caller;
use crate::id::AgentId;

/// All roles. [`Sender::Client`] encodes a role as its index in this array.
const ROLES: [Role; 3] = [Role::Read, Role::Write, Role::Admin];

rafted_value::messages! {
    /// The sender of a command.
    pub enum Sender {
        Agent(String),
        Sink { name: String, answers: Option<EffectId> },
        Client { name: Option<String>, role: u8 },
        /// An agent that gets the reply in the command `then`.
        Asking { agent: String, then: VersionedCommand },
        /// The subject of an end user's token.
        User(String),
        /// An agent whose command runs only if its target exists.
        IfExists { agent: String, then: Option<VersionedCommand> },
        /// A sink whose answer runs only if its agent exists.
        SinkIfExists { name: String, answers: Option<EffectId> },
        /// An agent whose command is a bound follow-up, or has one.
        Bound(Box<BoundSender>),
        /// Only histories contain this variant: an encoded `Option<Sender>`, and agents of the same transaction.
        Together(Box<(Vec<u8>, Vec<String>)>),
    }

    /// The fields of a `Call` with an `instance`.
    pub struct BoundSender {
        pub(crate) agent: String,
        pub(crate) then: Option<VersionedCommand>,
        pub(crate) if_exists: bool,
        pub(crate) instance: u64,
    }
}

impl Sender {
    /// Adds the agents that change together with the recorded one. `None` stands for Rust code.
    pub(crate) fn together(sender: Option<Box<Self>>, agents: Vec<String>) -> Box<Self> {
        Box::new(Self::Together(Box::new((encode_to_vec(&sender).unwrap_or_default(), agents))))
    }

    /// Reverses [`Self::together`].
    pub(crate) fn apart(sender: Option<Box<Self>>) -> (Option<Box<Self>>, Vec<String>) {
        match sender.map(|sender| *sender) {
            Some(Self::Together(parts)) => (decode(&parts.0).unwrap_or_default(), parts.1),
            sender => (sender.map(Box::new), Vec::new()),
        }
    }

    /// Returns `None` for Rust code, and for an unknown caller.
    pub(crate) fn new(caller: Caller, answers: Option<EffectId>, then: Option<VersionedCommand>) -> Option<Self> {
        let index = |role| (0..).zip(ROLES).find(|(_, known)| *known == role).map_or(0, |(at, _)| at);
        Some(match (caller, then) {
            (Caller::Program | Caller::Unknown, _) => return None,
            (Caller::Agent(id), Some(then)) => Self::Asking { agent: id.stored(), then },
            (Caller::Agent(id), None) => Self::Agent(id.stored()),
            (Caller::User { subject }, _) => Self::User(subject),
            (Caller::Sink(name), _) => Self::Sink { name, answers },
            (Caller::Client { name, role }, _) => Self::Client { name, role: index(role) },
        })
    }
}

impl From<Sender> for Caller {
    fn from(sender: Sender) -> Self {
        match sender {
            Sender::Agent(agent) | Sender::Asking { agent, .. } | Sender::IfExists { agent, .. } => {
                AgentId::from_stored(&agent).map_or(Self::Unknown, Self::Agent)
            }
            Sender::Bound(sender) => Sender::Agent(sender.agent).into(),
            Sender::Together(_) => Sender::apart(Some(Box::new(sender))).0.map_or(Self::Program, |it| (*it).into()),
            Sender::User(subject) => Self::User { subject },
            Sender::Sink { name, .. } | Sender::SinkIfExists { name, .. } => Self::Sink(name),
            Sender::Client { name, role } => {
                ROLES.get(usize::from(role)).map_or(Self::Unknown, |&role| Self::Client { name, role })
            }
        }
    }
}
