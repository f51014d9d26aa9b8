//! Moves a worker away from this node. Each start or restart of a worker creates a new "instance". The running instance
//! pauses between two messages, hands over its state, and then ends. If the move fails, the same instance continues.
//!
//! ```text
//! 1. on the new node, the module `names`        asks this node for the worker
//! 2. on this node, `freeze` (registry_node.rs)  uses this module to pause the instance, and sends its state
//! 3. on the new node, named_worker.rs           starts the new instance with that state
//! ```

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::config::{DEFAULT_GRACE, HANDOFF_TIMEOUT};
use crate::guard::caught;
use crate::stop_reason::StopReason;
use crate::worker::core::{BoxFuture, Command, Core, StateOf, StateSaver};
use crate::worker::{Failure, Handoff, Origin, Worker};

/// The parameters of one start of a named worker.
pub(crate) struct StartParams<W: Worker> {
    pub(crate) token: u64,
    /// The state to pass to the worker's `end_handoff` method. If `None`, the worker's last saved state is passed
    /// instead. If the worker has saved no state either, `end_handoff` is not called.
    pub(crate) state: Option<(W::State, Origin)>,
    pub(crate) state_saver: Option<Arc<dyn StateSaver<W>>>,
    /// If this channel is set, the started instance waits for a signal on it before it calls the worker's `run` method.
    /// If the sender is dropped without a signal, the instance ends.
    pub(crate) may_run: Option<oneshot::Receiver<()>>,
}

/// Supplies the start parameters of a named worker on this node, and is notified when the worker starts and ends.
pub(crate) trait LifecycleHandler<W: Worker>: Send + Sync {
    /// Called before each start. `instance` counts the worker's starts on this node, beginning at 1. An error counts as
    /// a failed start.
    fn params(self: Arc<Self>, instance: u64) -> BoxFuture<Result<StartParams<W>, Failure>>;

    /// Takes the state of the previous instance, which has lost its lease on this node. Called once nothing else can
    /// make the start fail. A later instance's saved state wins.
    fn take_left(&self) -> Option<StateOf<W>> {
        None
    }

    /// Called when an instance has started, and is about to run.
    fn started(&self, _: &Arc<Core<W>>) {}

    /// Called when an instance has ended, and the next one will start after a pause.
    fn will_restart(&self, _: &StopReason) {}

    /// Called when the worker has stopped permanently, or its first start has failed.
    fn gone(&self, _: &Core<W>, _: &StopReason) {}
}

/// Runs the commands that a paused instance receives. Returns why the instance must end, or `None` if it continues.
pub(crate) async fn paused<W: Worker>(core: &Core<W>, worker: &mut W) -> Option<StopReason> {
    let mut commands = core.take_commands()?;
    loop {
        let next = core.mailbox.unless_ended(|context| commands.poll_recv(context)).await;
        let panic = match next.unwrap_or_else(|ending| Some(Command::Die(ending))) {
            None => {
                core.end_pause();
                return None;
            }
            Some(Command::Die(ending)) => return Some(ending),
            Some(Command::Stop(done)) => Ok(done.send(()).is_ok()),
            Some(Command::BeginHandoff(done)) => {
                match timeout(HANDOFF_TIMEOUT, caught(W::KIND, pin!(worker.begin_handoff()))).await {
                    Ok(handoff) => handoff.map(|handoff| done.send(Ok(handoff)).is_ok()),
                    Err(late) => Ok(done.send(Err(late)).is_ok()),
                }
            }
            Some(Command::ResolveConflict(theirs, done)) => {
                caught(W::KIND, pin!(worker.resolve_conflict(theirs))).await.map(|()| done.send(()).is_ok())
            }
        };
        if let Err(panic) = panic {
            // End the pause. Otherwise the next instance would pause too, and wait for commands that were meant for
            // this instance.
            core.end_pause();
            return Some(StopReason::Panicked(panic));
        }
    }
}

/// A guard that keeps an instance paused between two messages. New messages wait in the worker's inbox. When the guard
/// is dropped, the same instance continues.
pub(crate) struct Paused<W: Worker> {
    core: Arc<Core<W>>,
    commands: mpsc::Sender<Command<W>>,
}

impl<W: Worker> Paused<W> {
    /// Asks the instance to pause between two messages, and waits until it has paused. An instance that is still
    /// starting completes its start first. If this future is dropped, the instance continues. Returns `None` if the
    /// worker has stopped permanently. Also returns `None` if another caller is already waiting for the instance to
    /// pause.
    pub(crate) async fn new(core: &Arc<Core<W>>) -> Option<Self> {
        let (commands, received) = mpsc::channel(1);
        if !core.pause_for(received) {
            return None;
        }
        let paused = Self { core: core.clone(), commands };
        paused.command(Command::Stop).await?;
        Some(paused)
    }

    async fn command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command<W>) -> Option<T> {
        let (done, answer) = oneshot::channel();
        self.commands.send(command(done)).await.ok()?;
        answer.await.ok()
    }

    /// Asks the instance for its state. Returns `None` if the instance ended before it answered, and an error if it
    /// took longer than [`HANDOFF_TIMEOUT`].
    pub(crate) async fn begin_handoff(&self) -> Option<Result<Handoff<W::State>, Elapsed>> {
        self.command(Command::BeginHandoff).await
    }

    /// After a network partition, two instances may have the same name. This method resolves that conflict by giving
    /// this instance the other one's state. Returns `None` if this instance ends before it takes the state.
    pub(crate) async fn resolve_conflict(&self, theirs: W::State) -> Option<()> {
        self.command(|done| Command::ResolveConflict(theirs, done)).await
    }

    /// Stops the worker permanently. Returns when the worker's `die` method has returned.
    pub(crate) async fn die(self, why: StopReason) {
        let ends = async {
            self.commands.send(Command::Die(why.clone())).await.ok()?;
            Some(self.core.ended().await)
        };
        if !matches!(timeout(DEFAULT_GRACE, ends).await, Ok(Some(_))) {
            // The instance has not carried out `Command::Die`. It may hang in an earlier command. Or it has panicked in
            // an earlier command, and its supervisor is about to restart it. In both cases, ask the supervisor to stop
            // the worker permanently.
            self.core.stop(why);
            self.core.ended().await;
        }
    }
}
