//! Answers between agents. A command to another agent can carry two *follow-ups*, which are commands for its sender.
//!
//! ```text
//!   the target runs the command      --> in the same commit, its outbox gets `then`, with the reply
//!   the target commits its rejection --> one command replaces the effect in the sender's outbox with `or_else`
//! ```
//!
//! From then on, a follow-up is an ordinary effect. So it runs once, survives crashes and restores, and becomes a dead
//! letter if it fails. But it has its own room in the outbox, and begins a new chain of effects. It also has its
//! own *lane* to its target. Otherwise it could wait behind a call that is waiting for the follow-up's room.
//!
//! From forms 7 on, follow-ups are *bound* to the instance of the calling agent (`NamedTimers::instance`). So they
//! neither create an agent that has ended, nor reach a later one with the same key. They become dead letters instead.

use rafted_value::LogTime;

use super::{EffectKind, FOLLOW_UP_LANE};

rafted_value::messages! {
    /// A command, encoded in one version of its module.
    #[derive(Eq)]
    pub struct VersionedCommand { pub version: u32, pub bytes: Vec<u8> }

    #[derive(Eq)]
    pub struct Linked {
        /// The address of the agent.
        pub(super) target: String,
        pub(super) command: VersionedCommand,
        link: Link,
    }

    #[derive(Eq)]
    pub struct Bound { linked: Linked, instance: u64 }

    #[derive(Eq)]
    enum Link {
        Has(FollowUps),
        /// The command is a follow-up. If it is `then`, it is still missing this reply.
        Is { reply: Option<Vec<u8>> },
        /// Like `Has`, but the target rejects the command unless the agent exists.
        IfExists(FollowUps),
        /// The command commits together with its caller (`decision/atomic.rs`). Outboxes never contain this variant.
        Atomic { if_exists: bool, follow_ups: Box<FollowUps> },
        /// The command is that of the sender's own timer, and makes atomic calls (`firing.rs`).
        Timer(Box<TimerCall>),
    }

    /// A run of a timer that has left its tick.
    #[derive(Eq)]
    pub struct TimerCall {
        pub(crate) name: String,
        /// See `StoredTimer::hash_of_times`.
        pub(crate) times: u64,
        /// The regular time of the run, and the timer's salt, for the ids of its deliveries.
        pub(crate) time: LogTime,
        pub(crate) salt: Option<u64>,
        /// See `Moment::timer_run`.
        pub(crate) run: [u64; 2],
    }

    #[derive(Eq, Default)]
    pub(crate) struct FollowUps {
        pub(crate) then: Option<VersionedCommand>,
        pub(crate) or_else: Option<VersionedCommand>,
    }
}

/// The version and the bytes of a command.
type CommandMut<'a> = (&'a mut u32, &'a mut Vec<u8>);

impl Link {
    fn follow_ups(&self) -> Option<&FollowUps> {
        match self {
            Self::Has(follow_ups) | Self::IfExists(follow_ups) => Some(follow_ups),
            Self::Atomic { follow_ups, .. } => Some(follow_ups),
            Self::Is { .. } | Self::Timer(_) => None,
        }
    }

    fn follow_ups_mut(&mut self) -> Option<&mut FollowUps> {
        match self {
            Self::Has(follow_ups) | Self::IfExists(follow_ups) => Some(follow_ups),
            Self::Atomic { follow_ups, .. } => Some(follow_ups),
            Self::Is { .. } | Self::Timer(_) => None,
        }
    }
}

impl Linked {
    pub(super) fn bytes(&self) -> usize {
        let link = match (&self.link, self.link.follow_ups()) {
            (_, Some(FollowUps { then, or_else })) => then.iter().chain(or_else).map(|call| call.bytes.len()).sum(),
            (Link::Is { reply }, _) => reply.as_ref().map_or(0, Vec::len),
            _ => 0,
        };
        self.target.len() + self.command.bytes.len() + link
    }
}

impl EffectKind {
    pub(crate) fn follow_up(target: &str, command: VersionedCommand, reply: Option<Vec<u8>>) -> Self {
        Self::Linked(Box::new(Linked { target: target.to_owned(), command, link: Link::Is { reply } }))
    }

    /// Binds a follow-up, or the follow-ups of a call, to an instance of their agent.
    pub(crate) fn bound_to(self, instance: Option<u64>) -> Self {
        match (self, instance) {
            (Self::Linked(linked), Some(instance)) => Self::Bound(Box::new(Bound { linked: *linked, instance })),
            (other, _) => other,
        }
    }

    pub(crate) fn unbound(self) -> Self {
        if let Self::Bound(bound) = self { Self::Linked(Box::new(bound.linked)) } else { self }
    }

    /// Returns the instance to which this follow-up, or the follow-ups of this call, are bound.
    pub(crate) fn instance(&self) -> Option<u64> {
        if let Self::Bound(bound) = self { Some(bound.instance) } else { None }
    }

    /// Returns the instance that the target must know: its own for a follow-up, and the caller's for a `then`.
    pub(crate) fn sent_instance(&self) -> Option<u64> {
        self.instance().filter(|_| self.is_follow_up() || self.follow_ups().then.is_some())
    }

    pub(crate) fn has_follow_ups(&self) -> bool {
        *self.follow_ups() != FollowUps::default()
    }

    pub(crate) fn is_follow_up(&self) -> bool {
        matches!(self.link(), Some(Link::Is { .. }))
    }

    /// Returns the name of the effect's lane among those of its sender.
    pub fn lane(&self) -> String {
        self.qualified(self.target())
    }

    /// Returns the name under which the target remembers the effects of this lane. It is a stored form.
    pub(crate) fn sequence(&self, sender: &str) -> String {
        self.qualified(sender.to_owned())
    }

    fn qualified(&self, agent: String) -> String {
        if self.is_follow_up() { format!("{FOLLOW_UP_LANE}{agent}") } else { agent }
    }

    pub(crate) fn follow_ups(&self) -> &FollowUps {
        self.link().and_then(Link::follow_ups).unwrap_or(&FollowUps { then: None, or_else: None })
    }

    /// Returns `None` if this effect cannot have follow-ups.
    pub(crate) fn follow_ups_mut(&mut self) -> Option<&mut FollowUps> {
        if let Self::Command { version, command, .. } = self {
            let command = VersionedCommand { version: *version, bytes: std::mem::take(command) };
            *self = Self::Linked(Box::new(Linked {
                target: self.target(),
                command,
                link: Link::Has(FollowUps::default()),
            }));
        }
        self.linked_mut()?.link.follow_ups_mut()
    }

    /// Limits the effect to an agent that exists. Returns `None` if this effect cannot be limited.
    pub(crate) fn require_target(&mut self) -> Option<()> {
        self.relink(true, self.is_atomic())
    }

    /// Returns `None` if this effect is no call of an agent.
    pub(crate) fn make_atomic(&mut self) -> Option<()> {
        self.relink(self.requires_target(), true)
    }

    fn relink(&mut self, if_exists: bool, is_atomic: bool) -> Option<()> {
        let follow_ups = std::mem::take(self.follow_ups_mut()?);
        self.linked_mut()?.link = match is_atomic {
            true => Link::Atomic { if_exists, follow_ups: Box::new(follow_ups) },
            false => Link::IfExists(follow_ups),
        };
        Some(())
    }

    /// Whether the effect is limited to an agent that exists.
    pub(crate) fn requires_target(&self) -> bool {
        matches!(self.link(), Some(Link::IfExists(_) | Link::Timer(_) | Link::Atomic { if_exists: true, .. }))
    }

    pub(crate) fn is_atomic(&self) -> bool {
        matches!(self.link(), Some(Link::Atomic { .. }))
    }

    pub(crate) fn of_timer(agent: &str, command: VersionedCommand, call: TimerCall) -> Self {
        Self::Linked(Box::new(Linked { target: agent.to_owned(), command, link: Link::Timer(Box::new(call)) }))
    }

    pub(crate) fn timer_call(&self) -> Option<&TimerCall> {
        if let Link::Timer(call) = self.link()? { Some(call) } else { None }
    }

    /// Whether the effect is a command that neither has follow-ups nor is one.
    pub(crate) fn is_plain_command(&self) -> bool {
        matches!(self, Self::Command { .. }) || (self.requires_target() && !self.has_follow_ups())
    }

    /// If this is the follow-up `then`, returns the reply that its command still needs.
    pub(crate) fn missing_reply(&self) -> Option<&[u8]> {
        if let Link::Is { reply } = self.link()? { reply.as_deref() } else { None }
    }

    /// Returns the commands of `module` in this effect, with their versions, and any reply of `module`.
    /// `sender` is the module whose outbox has the effect.
    pub(crate) fn parts_of(&mut self, module: &str, sender: &str) -> (Vec<CommandMut<'_>>, Option<&mut Vec<u8>>) {
        match self {
            Self::Command { module: target, version, command, .. } => {
                (Vec::from_iter((target.as_str() == module).then_some((version, command))), None)
            }
            other => {
                let Some(Linked { target, command, link }) = other.linked_mut() else { return (Vec::new(), None) };
                let mut commands = Vec::from_iter((target.split('/').nth(1) == Some(module)).then_some(command));
                let mut own_reply = None;
                match link {
                    _ if sender != module => {}
                    Link::Is { reply } => own_reply = reply.as_mut(),
                    link => commands.extend(
                        link.follow_ups_mut().into_iter().flat_map(|it| it.then.iter_mut().chain(&mut it.or_else)),
                    ),
                }
                (commands.into_iter().map(|VersionedCommand { version, bytes }| (version, bytes)).collect(), own_reply)
            }
        }
    }

    pub(super) fn linked(&self) -> Option<&Linked> {
        match self {
            Self::Linked(linked) => Some(linked),
            Self::Bound(bound) => Some(&bound.linked),
            _ => None,
        }
    }

    fn linked_mut(&mut self) -> Option<&mut Linked> {
        match self {
            Self::Linked(linked) => Some(linked),
            Self::Bound(bound) => Some(&mut bound.linked),
            _ => None,
        }
    }

    fn link(&self) -> Option<&Link> {
        self.linked().map(|linked| &linked.link)
    }
}
