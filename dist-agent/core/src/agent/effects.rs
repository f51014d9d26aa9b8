//! Effects: commands to other agents, and deliveries to external systems. A delivery goes through a *sink*, which is
//! user code that talks to the external system. An effect is committed together with the agent's state, and stays
//! stored until it is carried out. So an effect happens if and only if the command that caused it was applied.

use std::any::Any;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::id::{AgentId, check_name};
use crate::stored::effects::EffectKind;

/// The version of a command in an effect whose sender does not know the target's types. The command is JSON, and is
/// read like that of an HTTP client. **It is a stored form.**
pub const UNVERSIONED: u32 = 0;

/// An action outside the agent: a command to another agent, or a delivery to a [`Sink`]. An effect is carried out only
/// after the command or timeout that caused it is committed. See [`Outcome::effect`](crate::Outcome::effect).
#[derive(Clone, PartialEq, Eq)]
pub struct Effect(pub(crate) Result<EffectKind, String>);

impl Effect {
    /// Creates an effect that delivers a payload to a [`Sink`] at least once. Every attempt has the same
    /// [`Delivery::id`].
    pub fn deliver(sink: &str, payload: impl Into<Vec<u8>>) -> Self {
        let kind =
            check_name("sink", sink).map(|()| EffectKind::Deliver { sink: sink.to_owned(), payload: payload.into() });
        Self(kind.map_err(|error| error.to_string()))
    }

    /// Limits a command to an agent that exists when the command arrives. Otherwise, the command is dropped: it creates
    /// no agent, and leaves no dead letter.
    ///
    #[must_use]
    pub fn if_exists(mut self) -> Self {
        self.require_target();
        self
    }

    /// Makes a command commit together with the handler that returns it: see
    /// [`Sent::atomic`](crate::agent::methods::context::Sent::atomic).
    #[must_use]
    pub fn atomic(mut self) -> Self {
        self.make_atomic();
        self
    }

    pub(crate) fn make_atomic(&mut self) {
        if self.0.as_mut().is_ok_and(|kind| kind.make_atomic().is_none()) {
            self.0 = Err("a sink cannot take part in a transaction: remove `atomic` from this delivery".to_owned());
        }
    }

    pub(crate) fn require_target(&mut self) {
        if self.0.as_mut().is_ok_and(|kind| kind.require_target().is_none()) {
            self.0 = Err("a delivery goes to a sink, not to an agent: remove `if_exists`".to_owned());
        }
    }
}

/// Writes payloads as text where possible, so that effects are readable in the output of a failed test.
impl fmt::Debug for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(kind @ EffectKind::Deliver { payload, .. }) => {
                write!(f, "{kind}: {:?}", String::from_utf8_lossy(payload))
            }
            Ok(kind) => write!(f, "{kind}: \"{}\"", kind.payload().escape_ascii()),
            Err(reason) => write!(f, "an invalid effect: {reason}"),
        }
    }
}

/// Returns the size of an effect, as it counts towards the limit of an outbox.
pub fn bytes_of(effect: &Effect) -> usize {
    effect.0.as_ref().map_or(0, EffectKind::bytes)
}

/// A message that an agent sends to a [`Sink`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The unique id of the effect. It stays the same when the delivery is retried.
    pub id: String,
    /// The agent that caused the effect.
    pub sender: AgentId,
    /// The payload that the agent passed to [`Effect::deliver`].
    pub payload: Vec<u8>,
}

/// Why a sink did not accept a delivery.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotDelivered {
    /// A temporary failure. The delivery will be retried.
    #[error("not now: {0}")]
    Later(String),
    /// The sink has rejected the delivery, and has not acted. The delivery is kept with the agent as a *dead letter*,
    /// which you can inspect and send again. If the sink may have acted, return [`SinkAnswer::failed`] instead.
    #[error("never: {0}")]
    Never(String),
}

/// Passes the deliveries of agents to an external system, such as a mail server or a message broker. Register the sink
/// on every node under the same name. Use [`AgentsBuilder::sink`](crate::AgentsBuilder::sink), or `NodeBuilder::sink`
/// if your nodes have the HTTP interface. The sink is called on the node that leads the sending agent's shard.
///
/// By default, a call that takes longer than 5 s is cancelled and retried. If your sink needs more time, use
/// [`AgentsBuilder::sink_fn`](crate::AgentsBuilder::sink_fn) instead of this trait. That method also lets a sink answer
/// the sending agent, and call other agents.
pub trait Sink: Send + Sync + 'static {
    /// Handles a delivery. The same delivery may arrive more than once. If handling it twice would do harm, remember
    /// the ids of deliveries, and ignore duplicates.
    fn deliver(&self, delivery: Delivery) -> impl Future<Output = Result<(), NotDelivered>> + Send;
}

/// The result of a successful call to a sink that was added with
/// [`AgentsBuilder::sink_fn`](crate::AgentsBuilder::sink_fn).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkAnswer(pub(crate) Option<Result<EncodedCommand, String>>);

/// A command for the agent type `module`, encoded in the format of `version`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedCommand {
    pub(crate) module: String,
    pub(crate) version: u32,
    pub(crate) bytes: Vec<u8>,
    pub(crate) if_exists: bool,
}

impl SinkAnswer {
    /// The delivery is done, and the agent gets no answer.
    pub fn done() -> Self {
        Self(None)
    }

    /// The sink may have acted, but has no usable answer. The delivery becomes a dead letter with this reason. Unlike
    /// after [`NotDelivered::Never`], it keeps its id when you send it again.
    pub fn failed(reason: impl Into<String>) -> Self {
        Self(Some(Err(reason.into())))
    }

    /// Drops the answer if its agent has ended. Otherwise, an agent with methods then keeps the delivery as a dead
    /// letter, and a handler on the trait gets no state. A new agent with the same key does get the answer.
    #[must_use]
    pub fn if_exists(mut self) -> Self {
        if let Some(Ok(command)) = &mut self.0 {
            command.if_exists = true;
        }
        self
    }

    /// Like [`SinkAnswer::command`], for a command that is already encoded.
    #[doc(hidden)]
    pub fn encoded(module: &str, version: u32, bytes: Vec<u8>) -> Self {
        Self(Some(Ok(EncodedCommand { module: module.to_owned(), version, bytes, if_exists: false })))
    }
}

/// The default time limit for one call of a [`Sink`].
pub(crate) const SINK_TRAIT_PATIENCE: Duration = Duration::from_secs(5);

/// A running call of a sink.
pub(crate) type SinkCall = Pin<Box<dyn Future<Output = Result<SinkAnswer, NotDelivered>> + Send>>;

/// Starts a call of a sink. The first argument is the node's `Agents`. It is passed as `dyn Any`, because this layer
/// must not depend on `agents/`.
pub(crate) type CallSink<T = Delivery> = dyn Fn(&dyn Any, T) -> SinkCall + Send + Sync;

/// A registered sink.
#[derive(Clone)]
pub(crate) struct AnySink {
    pub(crate) call: Arc<CallSink>,
    /// The time limit for one call, unless the node's settings have another one.
    pub(crate) patience: Duration,
    pub(crate) batches: Option<Batches>,
}

/// How a sink takes several deliveries in one call.
#[derive(Clone)]
pub(crate) struct Batches {
    pub(crate) call: Arc<CallSink<Vec<Delivery>>>,
    pub(crate) max_items: usize,
}

impl AnySink {
    pub(crate) fn new(sink: impl Sink) -> Self {
        let sink = Arc::new(sink);
        let call = move |_: &dyn Any, delivery| -> SinkCall {
            let sink = sink.clone();
            Box::pin(async move { sink.deliver(delivery).await.map(|()| SinkAnswer::done()) })
        };
        Self { call: Arc::new(call), patience: SINK_TRAIT_PATIENCE, batches: None }
    }
}
