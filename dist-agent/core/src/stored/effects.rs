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
pub(crate) use self::follow_ups::{FollowUps, Linked};

/// How long a target accepts an effect, counted from when the effect was read from the outbox. It is measured in *log
/// time*, a shard's own clock, which advances only with the shard's log entries.
pub(crate) const EFFECT_LIFETIME: Duration = Duration::from_secs(10);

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
        /// A delivery whose sink always gets this `id`, because it may have received the delivery before a restore.
        /// The box keeps the alignment of this enum.
        DeliverAs { sink: String, payload: Vec<u8>, id: Box<EffectId> },
        /// A delivery that a run of a declared timer has made (`timer_runs.rs`).
        TimerRun { sink: String, payload: Vec<u8>, timer: String },
        /// Removes the waiting deliveries of a timer. Only outcomes contain this variant, and outboxes never do.
        Withdraw { timer: String },
        /// Many deliveries to one sink, which are in rows (`backlog.rs`). Only outboxes contain this variant.
        Backlog(Box<Backlog>),
        /// Makes the agent forget its past (`erasing.rs`). Only outcomes contain this variant.
        Forget,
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

    /// Returns the id that the sink gets in place of the effect's own one.
    pub fn kept_id(&self) -> Option<EffectId> {
        if let Self::DeliverAs { id, .. } = self { Some(**id) } else { None }
    }

    fn backlog_stamp(&self) -> Option<u64> {
        if let Self::Backlog(backlog) = self { Some(backlog.stamp()) } else { None }
    }

    /// If the target is an agent, returns the version and the bytes of the command.
    pub fn command(&self) -> Option<(u32, &[u8])> {
        match self {
            Self::Command { version, command, .. } => Some((*version, command)),
            Self::Linked(linked) => Some((linked.command.version, &linked.command.bytes)),
            Self::Deliver { .. } | Self::DeliverAs { .. } | Self::TimerRun { .. } | Self::Withdraw { .. } => None,
            Self::Backlog(_) | Self::Forget => None,
        }
    }

    /// Returns the encoded command, or the payload for the sink.
    pub fn payload(&self) -> &[u8] {
        match self {
            Self::Command { command: payload, .. }
            | Self::Deliver { payload, .. }
            | Self::DeliverAs { payload, .. }
            | Self::TimerRun { payload, .. } => payload,
            Self::Withdraw { .. } | Self::Backlog(_) | Self::Forget => &[],
            Self::Linked(linked) => &linked.command.bytes,
        }
    }

    /// Returns the address of the target agent, or the name of the sink. An agent's effects to the same target are
    /// carried out in order.
    pub fn target(&self) -> String {
        match self {
            Self::Command { quota, module, key, .. } => format!("{quota}/{module}/{key}"),
            Self::Deliver { sink, .. } | Self::DeliverAs { sink, .. } | Self::TimerRun { sink, .. } => sink.clone(),
            Self::Withdraw { .. } | Self::Forget => String::new(),
            Self::Backlog(backlog) => backlog.sink.clone(),
            Self::Linked(linked) => linked.target.clone(),
        }
    }

    /// Whether `target` equals [`Self::target`]. This method does not allocate.
    pub(crate) fn has_target(&self, target: &str) -> bool {
        match self {
            Self::Command { quota, module, key, .. } => {
                target.splitn(3, '/').eq([quota, module, key].map(String::as_str))
            }
            Self::Deliver { sink, .. } | Self::DeliverAs { sink, .. } | Self::TimerRun { sink, .. } => sink == target,
            Self::Withdraw { .. } | Self::Forget => false,
            Self::Backlog(backlog) => backlog.sink == target,
            Self::Linked(linked) => linked.target == target,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Command { quota, module, key, command, .. } => quota.len() + module.len() + key.len() + command.len(),
            Self::Deliver { sink, payload } | Self::DeliverAs { sink, payload, .. } => sink.len() + payload.len(),
            Self::TimerRun { sink, payload, timer } => sink.len() + payload.len() + timer.len(),
            Self::Withdraw { .. } | Self::Forget => 0,
            Self::Backlog(backlog) => backlog.sink.len(),
            Self::Linked(linked) => linked.bytes(),
        }
    }
}

impl fmt::Display for EffectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command { .. } | Self::Linked(_) => write!(f, "a command to {}", self.target()),
            Self::Deliver { sink, .. } | Self::DeliverAs { sink, .. } | Self::TimerRun { sink, .. } => {
                write!(f, "a delivery to {sink}")
            }
            Self::Backlog(backlog) => write!(f, "a backlog of {} deliveries to {}", backlog.count, backlog.sink),
            Self::Withdraw { timer } => write!(f, "the cancellation of the timer {timer:?}"),
            Self::Forget => f.write_str("the forgetting of the agent's past"),
        }
    }
}
