//! References that address a worker by its name. They stay valid when the worker restarts or moves.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::{AtomicBool, Mutex};
use raft_fleet::batched_comm::error::SendError;
use raft_fleet::batched_comm::{CallError, encode};
use raft_fleet::rafted_value::Backoff;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::messages::MessageByName;
use super::registry_node::{MovableWorker, NoAnswer, PAUSE, RegistryNode};
use crate::ask::{Route, deliver_here};
use crate::config::{DEFAULT_TIMEOUT, MAX_WAIT};
use crate::delivery::{message_types, outcome, unreachable};
use crate::error::{AskError, NotHappened, TellError, UnknownOutcome};
use crate::names::call::{Answer, Call};
use crate::names::run::{Name, ProcessId, Run};
use crate::stop_reason::StopReason;
use crate::wire::read;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Delivered, Ref, RefTarget, RemoteHandle, RemoteRecipient, spawn};

/// The backoff between two lookups of a worker. A lookup is repeated if the worker is not on the expected node, for
/// example because the worker is still starting.
const BACKOFF: Backoff = Backoff::new(PAUSE, Duration::from_millis(160));

pub(super) struct ByName<W: Worker> {
    registry: Arc<RegistryNode<W>>,
    name: Name,
    label: OnceLock<Box<str>>,
    location: Arc<LastLocation>,
}

/// The last known location of the worker.
struct LastLocation {
    /// The node on which the worker last ran.
    host: Mutex<Option<ProcessId>>,
    /// Whether a background lookup is running. `try_tell` starts such lookups, because it cannot wait.
    is_looking_up: AtomicBool,
}

impl<W: MovableWorker> ByName<W> {
    pub(super) fn reference(registry: &Arc<RegistryNode<W>>, name: &str, run: Option<Run>) -> Ref<W> {
        let host = Mutex::new(run.map(|run| run.host));
        let location = Arc::new(LastLocation { host, is_looking_up: AtomicBool::new(false) });
        let by_name = Self { registry: registry.clone(), name: name.into(), label: OnceLock::new(), location };
        Ref(RefTarget::Remote(Arc::new(by_name)))
    }

    /// Looks the worker up in the background, so that the next `try_tell` reaches it.
    fn look_up_later(&self) {
        if Handle::try_current().is_err() || self.location.is_looking_up.swap(true, Ordering::Relaxed) {
            return;
        }
        let (registry, name, location) = (self.registry.clone(), self.name.clone(), self.location.clone());
        spawn(async move {
            if let Ok(Some(run)) = registry.find(&name, Instant::now() + DEFAULT_TIMEOUT).await {
                *location.host.lock() = Some(run.host);
            }
            location.is_looking_up.store(false, Ordering::Relaxed);
        });
    }

    async fn send_to(&self, host: ProcessId, message: W::Message, wants_reply: bool, within: Duration) -> Delivered<W> {
        let Some(address) = self.registry.address(host) else {
            return Err((AskError::NotHappened(NotHappened::NoWorker), Some(message)));
        };
        let sent = match self.message(&message, wants_reply, within) {
            Ok(sent) => sent,
            Err(why) => return Err((unreachable(why), Some(message))),
        };
        let answer = match self.registry.endpoint.call_carrying(message_types::<W>(), &address, &sent, within).await {
            Ok(outcome) => outcome.into_result(within),
            // A retry would fail in the same way.
            Err(CallError::NotSent(
                why @ (SendError::TooLarge { .. } | SendError::NotUnderstood { .. } | SendError::Encode(_)),
            )) => Err(unreachable(why)),
            Err(CallError::NotSent(_)) => Err(AskError::NotHappened(NotHappened::NoWorker)),
            Err(_) => Err(AskError::Unknown(UnknownOutcome::NoAnswer(within))),
        };
        outcome::<W>(answer, || Some(message), wants_reply, &self.registry.context.undelivered_queue)
    }

    fn message(&self, message: &W::Message, wants_reply: bool, within: Duration) -> Result<MessageByName, String> {
        let message = encode(message).map_err(|error| format!("it cannot be encoded: {error}"))?.to_vec();
        // Reserve 10 % of the timeout for sending the answer back, so that the caller learns the outcome instead of
        // timing out.
        let within_ms = u64::try_from((within - within / 10).as_millis()).unwrap_or(u64::MAX);
        Ok(MessageByName { name: String::from(&*self.name), wants_reply, within_ms, message })
    }
}

impl<W: MovableWorker> RemoteRecipient<W> for ByName<W> {
    /// Delivers the message. If the worker is not on the expected node, looks it up again and retries.
    fn deliver(
        self: Arc<Self>,
        mut message: W::Message,
        wants_reply: bool,
        timeout: Duration,
    ) -> BoxFuture<Delivered<W>> {
        Box::pin(async move {
            let until = Instant::now() + timeout.min(MAX_WAIT);
            let (late, mut backoff) = (AskError::NotHappened(NotHappened::NotTaken(timeout)), BACKOFF);
            loop {
                let known = *self.location.host.lock();
                let host = match known {
                    Some(host) => host,
                    None => match self.registry.find(&self.name, until).await {
                        Ok(Some(run)) => *self.location.host.lock().insert(run.host),
                        Ok(None) => return Err((AskError::NotHappened(NotHappened::NoWorker), Some(message))),
                        Err(NoAnswer::CutOff) => {
                            return Err((AskError::NotHappened(NotHappened::CutOff), Some(message)));
                        }
                        Err(_) => return Err((late, Some(message))),
                    },
                };
                let left = until.saturating_duration_since(Instant::now());
                let tried = if host != self.registry.here {
                    self.send_to(host, message, wants_reply, left).await
                } else if let Some(core) = self.registry.recipient(&self.name) {
                    deliver_here(Route::One(Ref::here(core)), message, wants_reply, left).await
                } else {
                    Err((AskError::NotHappened(NotHappened::NoWorker), Some(message)))
                };
                match tried {
                    // The worker is not, or no longer, on that node.
                    Err((AskError::NotHappened(NotHappened::NoWorker), Some(back))) => message = back,
                    outcome => return outcome,
                }
                self.location.host.lock().take();
                let pause = backoff.step();
                if Instant::now() + pause >= until {
                    return Err((late, Some(message)));
                }
                sleep(pause).await;
            }
        })
    }

    fn try_tell(&self, message: W::Message) -> Result<(), TellError<W::Message>> {
        if let Some(core) = self.registry.recipient(&self.name) {
            return Ref::here(core).try_tell(message);
        }
        let unknown = NotHappened::NotTaken(Duration::ZERO);
        let host = *self.location.host.lock();
        let Some(address) = host.and_then(|host| self.registry.address(host)) else {
            self.look_up_later();
            return Err(TellError::new(unknown, message));
        };
        let why = match self.message(&message, false, DEFAULT_TIMEOUT) {
            Ok(sent) => match self.registry.endpoint.try_send_carrying(message_types::<W>(), &address, &sent) {
                Ok(()) => return Ok(()),
                // A retry would fail in the same way.
                Err(why @ SendError::TooLarge { .. }) => NotHappened::Unreachable(why.to_string()),
                Err(_) => unknown,
            },
            Err(why) => NotHappened::Unreachable(why),
        };
        Err(TellError::new(why, message))
    }
}

impl<W: MovableWorker> RemoteHandle<W> for ByName<W> {
    fn stop(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(async move {
            let call = || Call::Unregister { name: self.name.clone() };
            while !matches!(
                self.registry.ask(&self.name, call(), Instant::now() + DEFAULT_TIMEOUT).await,
                Ok(Answer::Unregistered(_)) | Err(NoAnswer::NotReached | NoAnswer::CutOff)
            ) {
                sleep(PAUSE).await;
            }
        })
    }

    fn ended(self: Arc<Self>) -> BoxFuture<StopReason> {
        Box::pin(async move {
            let mut known = None;
            loop {
                match self.registry.changed(&self.name, known).await {
                    None => return StopReason::Unreachable,
                    Some(None) => return StopReason::Stopped,
                    run => known = run,
                }
            }
        })
    }

    fn is_gone(&self) -> bool {
        self.registry.inputs.is_closed()
    }

    fn label(&self) -> &str {
        // Create the label on demand, because few labels are ever displayed or compared.
        self.label.get_or_init(|| format!("{} {}", W::KIND, self.name).into())
    }
}

/// Delivers a one-way message from another node. If the worker has moved, forwards the message to the worker's new
/// node. Without forwarding, the message would be lost: the sender has already got `Ok`, and may never learn of the
/// move.
pub(super) async fn forward<W: MovableWorker>(registry: Arc<RegistryNode<W>>, sent: MessageByName) {
    let message = match read::<W::Message>(&sent.message) {
        Ok(message) => message,
        Err(why) => return registry.context.undelivered::<W::Message>(W::KIND, why, None),
    };
    let (here, within) = (Run { token: 0, host: registry.here }, Duration::from_millis(sent.within_ms));
    let result = ByName::reference(&registry, &sent.name, Some(here)).tell(message).timeout(within).await;
    if let Err(back) = result {
        registry.context.undelivered(W::KIND, back.why.to_string(), Some(back.into_message()));
    }
}
