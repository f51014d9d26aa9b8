//! An *effect* as it is stored: a command to another agent, or a delivery to an external system.

pub(crate) mod timer_runs;
pub mod outbox;
pub mod dead_letter;
mod follow_ups;

use std::fmt;
use std::time::Duration;

use self::outbox::EffectId;
use self::outbox::backlog::Backlog;
use crate::id::AgentId;

pub use self::follow_ups::VersionedCommand;
pub(crate) use self::follow_ups::{Bound, FollowUps, Linked, TimerCall};

/// How long a target accepts an effect, counted from when the effect was read from the outbox. It is measured in *log
/// time*, a shard's own clock, which advances only with the shard's log entries.
pub(crate) const EFFECT_LIFETIME: Duration = Duration::from_secs(10);

/// Precedes the agent in the name of a lane of callbacks.
pub(crate) const FOLLOW_UP_LANE: &str = "answer:";

rafted_value::messages! {
    /// The kind of an effect, with its target.
    #[derive(Eq)]
    pub enum EffectKind {
        /// A command to an agent. `module` is the target's agent type. `version` is the version of that agent type for
        /// which `command` is encoded.
        Command { quota: String, module: String, key: String, version: u32, command: Vec<u8> },
        /// A delivery to the sink that is registered under the name `sink`.
        Deliver { sink: String, payload: Vec<u8> },
        /// A command to an agent that has follow-ups, or that is one (`follow_ups.rs`).
        Linked(Box<Linked>),
        /// A delivery whose sink always gets this `id`, because it may have received the delivery already. The box keeps
        /// the alignment of this enum.
        DeliverAs { sink: String, payload: Vec<u8>, id: Box<EffectId> },
        /// A delivery that a run of a declared timer has made (`timer_runs.rs`).
        TimerRun { sink: String, payload: Vec<u8>, timer: String },
        /// Removes the waiting deliveries of a timer. Only outcomes contain this variant, and outboxes never do.
        Withdraw { timer: String },
        /// Many deliveries to one sink, which are in rows (`backlog.rs`). Only outboxes contain this variant.
        Backlog(Box<Backlog>),
        /// Makes the agent forget its past (`erasing.rs`). Only outcomes contain this variant.
        Forget,
        /// A `Linked` whose follow-ups reach only this instance of their agent (`follow_ups.rs`).
        Bound(Box<Bound>),
        /// A `TimerRun` whose sink always gets the same id. The box has the timer's name, and that id.
        TimerRunAs { sink: String, payload: Vec<u8>, run: Box<(String, EffectId)> },
        /// Marks the waiting deliveries as those of an erased agent. Only outcomes contain this variant.
        Erased,
    }
}

impl EffectKind {
    pub(crate) fn to(target: &AgentId, VersionedCommand { version, bytes }: VersionedCommand) -> Self {
        let [quota, module, key] = [target.quota(), target.module(), target.key()].map(str::to_owned);
        Self::Command { quota, module, key, version, command: bytes }
    }

    /// Makes a delivery keep this id, unless it keeps one already. A command stays as it is.
    pub(crate) fn keeping(self, id: EffectId) -> Self {
        match self {
            Self::Deliver { sink, payload } => Self::DeliverAs { sink, payload, id: Box::new(id) },
            other => other,
        }
    }

    /// Like [`Self::keeping`], but also for the run of a declared timer, which needs forms 7.
    pub(crate) fn keep_id(&mut self, id: EffectId) {
        *self = match std::mem::replace(self, Self::Forget) {
            Self::TimerRun { sink, payload, timer } => Self::TimerRunAs { sink, payload, run: Box::new((timer, id)) },
            other => other.keeping(id),
        };
    }

    /// Returns the id that the sink gets in place of the effect's own one.
    pub fn kept_id(&self) -> Option<EffectId> {
        match self {
            Self::DeliverAs { id, .. } => Some(**id),
            Self::TimerRunAs { run, .. } => Some(run.1),
            _ => None,
        }
    }

    /// Whether this entry of an outcome only deletes data.
    pub(crate) fn is_erasure(&self) -> bool {
        matches!(self, Self::Forget | Self::Erased)
    }

    fn backlog_stamp(&self) -> Option<u64> {
        if let Self::Backlog(backlog) = self { Some(backlog.stamp()) } else { None }
    }

    /// If the target is an agent, returns the version and the bytes of the command.
    pub fn command(&self) -> Option<(u32, &[u8])> {
        match self {
            Self::Command { version, command, .. } => Some((*version, command)),
            _ => self.linked().map(|linked| (linked.command.version, &linked.command.bytes[..])),
        }
    }

    /// If this is a single delivery, returns its sink and its payload.
    pub(crate) fn delivery(&self) -> Option<(&str, &[u8])> {
        match self {
            Self::Deliver { sink, payload }
            | Self::DeliverAs { sink, payload, .. }
            | Self::TimerRun { sink, payload, .. }
            | Self::TimerRunAs { sink, payload, .. } => Some((sink, payload)),
            _ => None,
        }
    }

    /// Returns the encoded command, or the payload for the sink.
    pub fn payload(&self) -> &[u8] {
        let command = || self.command().map(|(_, command)| command);
        self.delivery().map(|(_, payload)| payload).or_else(command).unwrap_or_default()
    }

    /// Returns the address of the target agent, or the name of the sink. An agent's effects to the same target are
    /// carried out in order.
    pub fn target(&self) -> String {
        match self {
            Self::Command { quota, module, key, .. } => format!("{quota}/{module}/{key}"),
            _ => self.stored_target().unwrap_or_default().to_owned(),
        }
    }

    /// Whether `target` equals [`Self::target`]. This method does not allocate.
    pub(crate) fn has_target(&self, target: &str) -> bool {
        match self {
            Self::Command { quota, module, key, .. } => {
                target.splitn(3, '/').eq([quota, module, key].map(String::as_str))
            }
            _ => self.stored_target() == Some(target),
        }
    }

    /// Returns the target, if the effect has it as one text.
    fn stored_target(&self) -> Option<&str> {
        self.sink().or_else(|| Some(self.linked()?.target.as_str()))
    }

    pub(crate) fn bytes(&self) -> usize {
        match (self, self.linked()) {
            (Self::Command { quota, module, key, command, .. }, _) => {
                quota.len() + module.len() + key.len() + command.len()
            }
            (_, Some(linked)) => linked.bytes(),
            _ => self.sink().map_or(0, str::len) + self.payload().len() + self.timer().map_or(0, str::len),
        }
    }

    /// Returns the effect as a handler has made it, without the marks and the ids that its shard has added.
    pub(crate) fn as_made(&self) -> Self {
        match self.delivery() {
            Some((sink, payload)) => Self::Deliver { sink: sink.to_owned(), payload: payload.to_vec() },
            None => self.clone().unbound(),
        }
    }
}

impl fmt::Display for EffectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command { .. } | Self::Linked(_) | Self::Bound(_) => write!(f, "a command to {}", self.target()),
            Self::Deliver { .. } | Self::DeliverAs { .. } | Self::TimerRun { .. } | Self::TimerRunAs { .. } => {
                write!(f, "a delivery to {}", self.target())
            }
            Self::Backlog(backlog) => write!(f, "a backlog of {} deliveries to {}", backlog.count, backlog.sink),
            Self::Withdraw { timer } => write!(f, "the cancellation of the timer {timer:?}"),
            Self::Erased => f.write_str("the erasure of the agent"),
            Self::Forget => f.write_str("the forgetting of the agent's past"),
        }
    }
}
