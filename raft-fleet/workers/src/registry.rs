//! Registries of named workers. Every node of a fleet (a cluster) can look up these workers by name.

mod opening;
mod announcing;
mod service;
mod reception;
mod list_and_watch;
mod remote_handle;
mod conflict;
mod named_worker;
mod registry_node;
mod termination;
mod state_slot;
mod saved_state;
mod messages;
mod nodes;
mod silence;
mod trace;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::batched_comm::encode;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use self::list_and_watch::{NameEvent, NameWatch, Registered};
pub use self::nodes::Nodes;
pub use self::opening::{RegistryBuilder, RegistryError};
pub use self::registry_node::MovableWorker;
use self::registry_node::{Input, NoAnswer, PAUSE, RegistryNode};
use self::remote_handle::ByName;
use crate::attached::Attached;
use crate::config::DEFAULT_INBOX;
use crate::names::call::{Answer, Call};
use crate::names::run::{Bytes, Run};
use crate::on_drop::OnDrop;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Ref};
use crate::worker::inbox::Inbox;

/// The maximum length of a worker's name, in bytes.
pub const MAX_NAME_BYTES: usize = 255;
/// The maximum size of a named worker's encoded arguments, in bytes. The arguments are stored on three nodes.
pub const MAX_ARGS_BYTES: usize = 64 << 10;
/// The timeout for a request about a name, including the time to start the name's worker.
pub const NAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a request about a name failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty or too long.
    #[error("a worker's name must have 1 to {MAX_NAME_BYTES} bytes, and {given:?} has {}", .given.len())]
    InvalidName {
        /// The given name.
        given: String,
    },
    /// The arguments are too large, or cannot be encoded.
    #[error("the arguments cannot be stored on other nodes ({MAX_ARGS_BYTES} bytes at most): {0}")]
    InvalidArgs(String),
    /// Another worker has the name. `whereis` returns a reference to it.
    #[error("another worker has the name: look it up with `whereis`, or choose another name")]
    Taken,
    /// The worker did not start. The name is free again.
    #[error("the worker did not start: {0}")]
    StartFailed(String),
    /// Nothing was done, because the request did not reach the node that is responsible for the name. The value is the
    /// timeout that expired.
    #[error(
        "no node handled the request within {0:?}: check that a reachable node runs workers of the registry, and that \
         this node reaches a majority of the cluster"
    )]
    NotReached(Duration),
    /// Nothing was done, because this node cannot reach the cluster. A registry that was opened with
    /// `RegistryBuilder::available` never returns this error.
    #[error("this node cannot reach the cluster, which a consistent registry requires: try another node")]
    CutOff,
    /// The outcome is unknown, because the node that is responsible for the name has stopped or did not answer. Call
    /// `whereis` to check whether a worker has the name, or `get_or_register` to retry a registration.
    #[error("the outcome is unknown, because the node responsible for the name sent no answer: check with `whereis`")]
    Unknown,
}

/// A set of named workers of one kind. Each worker runs on one of the cluster's nodes. The hash of a name determines
/// which node is *responsible* for that name.
///
/// A registry is opened with [`Workers::registry`](crate::Workers::registry). A clone refers to the same registry. The
/// registry lives as long as the node on which it was opened.
pub struct Registry<W: Worker>(Arc<RegistryNode<W>>);

impl<W: Worker> Clone for Registry<W> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<W: Worker> fmt::Debug for Registry<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("mailbox", &self.0.mailbox).finish_non_exhaustive()
    }
}

impl<W: MovableWorker> Registry<W> {
    /// Starts a worker under a free name, on the node that is responsible for the name. If that node crashes, another
    /// node restarts the worker with the same arguments. If the name has a saved state, the worker resumes it.
    pub async fn register(&self, name: &str, args: &W::Args) -> Result<Ref<W>, NameError> {
        let args = encode(args).map_err(|error| NameError::InvalidArgs(error.to_string()))?;
        if args.len() > MAX_ARGS_BYTES {
            return Err(NameError::InvalidArgs(format!("they have {} bytes", args.len())));
        }
        let args = Bytes::from(&*args);
        match self.ask(name, Call::Register { name: name.into(), args }).await? {
            Answer::Registered(run) => Ok(ByName::reference(&self.0, name, Some(run))),
            Answer::Taken(_) => Err(NameError::Taken),
            Answer::StartFailed(why) => Err(NameError::StartFailed(why.to_string())),
            // The outcome is unknown, because another node has become responsible for the name. Ask that node which
            // worker has the name. If it is the one that this request started, the request has succeeded.
            Answer::Lost(Some(run)) if self.find(name).await? == Some(run) => {
                Ok(ByName::reference(&self.0, name, Some(run)))
            }
            _ => Err(NameError::Unknown),
        }
    }

    /// Returns the worker that has the name. If the name is free, starts a worker under it.
    pub async fn get_or_register(&self, name: &str, args: &W::Args) -> Result<Ref<W>, NameError> {
        let asking = async {
            loop {
                match self.register(name, args).await {
                    Err(NameError::Taken) => return Ok(ByName::reference(&self.0, name, None)),
                    Err(NameError::Unknown) => sleep(PAUSE).await,
                    outcome => return outcome,
                }
            }
        };
        timeout(NAME_TIMEOUT, asking).await.unwrap_or(Err(NameError::Unknown))
    }

    /// Returns a reference to the worker that has the name, or `None` if no worker has it. The reference stays valid
    /// when the worker restarts or moves.
    ///
    /// Each name has a record that says where its worker runs. If this node stores a copy of that record, it answers
    /// from the copy. If the worker's node crashes, this node needs about a second to learn of the crash. During that
    /// time, the returned reference may still point to the crashed node.
    pub async fn whereis(&self, name: &str) -> Result<Option<Ref<W>>, NameError> {
        check(name)?;
        let run = match self.0.known_run(name) {
            None => self.find(name).await?,
            run => run,
        };
        Ok(run.map(|run| ByName::reference(&self.0, name, Some(run))))
    }

    async fn find(&self, name: &str) -> Result<Option<Run>, NameError> {
        Ok(self.0.find(name, Instant::now() + NAME_TIMEOUT).await?)
    }

    /// Ends the worker that has this name, frees the name, and waits until the worker has ended. Returns `false` if no
    /// worker had the name. In both cases, this deletes the name's saved state.
    pub async fn unregister(&self, name: &str) -> Result<bool, NameError> {
        match self.ask(name, Call::Unregister { name: name.into() }).await? {
            Answer::Unregistered(ended) => Ok(ended.is_some()),
            _ => Err(NameError::Unknown),
        }
    }

    async fn ask(&self, name: &str, call: Call) -> Result<Answer, NameError> {
        check(name)?;
        Ok(self.0.ask(name, call, Instant::now() + NAME_TIMEOUT).await?)
    }
}

impl From<NoAnswer> for NameError {
    fn from(no_answer: NoAnswer) -> Self {
        match no_answer {
            NoAnswer::NotReached => Self::NotReached(NAME_TIMEOUT),
            NoAnswer::CutOff => Self::CutOff,
            NoAnswer::Unknown => Self::Unknown,
        }
    }
}

fn check(name: &str) -> Result<(), NameError> {
    let is_name = (1..=MAX_NAME_BYTES).contains(&name.len());
    is_name.then_some(()).ok_or_else(|| NameError::InvalidName { given: name.to_owned() })
}

impl<M: Send + 'static, R: Send + 'static> Registry<Attached<M, R>> {
    /// Requests a name for an existing task, such as the task that serves a connection. You get an inbox for the
    /// messages that are sent to the name. Dropping the inbox frees the name.
    pub fn attach(&self, name: &str) -> Attach<M, R> {
        Attach { registry: self.clone(), name: name.to_owned(), replaces: false }
    }
}

/// A request to register a new inbox under a name. Await it to send the request. Made by [`Registry::attach`].
#[must_use = "the name is requested when this is awaited"]
pub struct Attach<M: Send + 'static, R: Send + 'static> {
    registry: Registry<Attached<M, R>>,
    name: String,
    replaces: bool,
}

impl<M: Send + 'static, R: Send + 'static> Attach<M, R> {
    /// Takes the name even if another worker has it, on any node. That worker is first ended with
    /// [`StopReason::Replaced`](crate::StopReason::Replaced). If the old worker does not end within
    /// [`DEFAULT_GRACE`](crate::limits::DEFAULT_GRACE), its inbox is closed.
    ///
    /// Use this, for example, when a device reconnects. The device's name may still belong to the task that served the
    /// old, dead connection.
    pub fn replacing(mut self) -> Self {
        self.replaces = true;
        self
    }
}

impl<M: Send + 'static, R: Send + 'static> IntoFuture for Attach<M, R> {
    type Output = Result<Inbox<Attached<M, R>>, NameError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> BoxFuture<Self::Output> {
        Box::pin(async move {
            let Self { registry, name, replaces } = self;
            check(&name)?;
            let until = Instant::now() + NAME_TIMEOUT;
            loop {
                let inbox = Attached::inbox(&registry.0.context, Some((*name).into()), DEFAULT_INBOX);
                let (answer, answered) = oneshot::channel();
                let attach =
                    Input::Attach { name: (*name).into(), replace: replaces, core: inbox.core.clone(), answer };
                let _ = registry.0.inputs.send(attach);
                // Withdraw the request if the caller times out or drops this future. Otherwise the abandoned request
                // could still succeed later, and take the name away from a newer worker.
                let (inputs, number) = (&registry.0.inputs, inbox.core.number);
                let _withdraw = OnDrop::new(move || drop(inputs.send(Input::Withdraw(number))));
                match timeout_at(until, answered).await {
                    Ok(Ok(Answer::Registered(_))) => return Ok(inbox),
                    Ok(Ok(Answer::Taken(_))) => return Err(NameError::Taken),
                    Ok(Ok(Answer::CutOff)) if registry.0.is_cut_off.load(Ordering::Relaxed) => {
                        return Err(NameError::CutOff);
                    }
                    // This attempt did not get the name. Withdraw it and retry.
                    Ok(Ok(_)) if Instant::now() < until => sleep(PAUSE).await,
                    // The outcome is unknown, because this request may already have ended the previous worker. If the
                    // request gets the name after this timeout, the name is freed again immediately.
                    _ if replaces => return Err(NameError::Unknown),
                    _ => return Err(NameError::NotReached(NAME_TIMEOUT)),
                }
            }
        })
    }
}
