//! The public API of groups.

use std::fmt;
use std::sync::Arc;

use crate::ask::{Ask, Route, Tell, try_tell};
use crate::config;
use crate::context::ShutdownTarget;
use crate::error::{GroupError, TellError};
use crate::everyone::{AskEveryone, Everyone, TellEveryone};
use crate::local_group::LocalGroup;
use crate::sizing::Load;
use crate::supervisor::Leave;
use crate::supervisor_task::{Resized, Started};
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Ref, WorkerContext};

/// A named group of workers of one kind. A clone refers to the same group.
pub struct Group<W: Worker>(pub(crate) Arc<LocalGroup<W>>);

impl<W: Worker> Clone for Group<W> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<W: Worker> fmt::Debug for Group<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} group {:?} of {}", W::KIND, self.0.name, self.0.len())
    }
}

impl<W: Worker> Group<W> {
    /// Sends a request to one member, which the group chooses. If delivery fails and it is certain that this member did
    /// not get the request, the group tries another member.
    pub fn ask_one(&self, message: W::Message) -> Ask<W> {
        Ask::new(Route::Any(self.0.clone()), message)
    }

    /// Sends a message to one member, which the group chooses.
    pub fn tell_one(&self, message: W::Message) -> Tell<W> {
        Tell::new(Route::Any(self.0.clone()), message)
    }

    /// Sends a message to one member without waiting. Fails if the queue is full. For members on other nodes, see
    /// [`Ref::try_tell`].
    pub fn try_tell_one(&self, message: W::Message) -> Result<(), TellError<W::Message>> {
        try_tell(&Route::Any(self.0.clone()), message)
    }

    /// Sends a request to each member, and returns a result for each. If a member is restarting, the request waits in
    /// that member's inbox, and the call waits for its reply, too.
    #[doc(alias = "multi_call")]
    pub fn ask_everyone(&self, message: &W::Message) -> AskEveryone<W>
    where
        W::Message: Clone,
    {
        AskEveryone(Everyone::new(self.0.clone(), message))
    }

    /// Sends a message to each member, and returns a result for each.
    #[doc(alias = "publish")]
    #[doc(alias = "broadcast")]
    pub fn tell_everyone(&self, message: &W::Message) -> TellEveryone<W>
    where
        W::Message: Clone,
    {
        TellEveryone(Everyone::new(self.0.clone(), message))
    }

    /// The current members, including those that are restarting.
    pub fn members(&self) -> Vec<Ref<W>> {
        let remote = self.0.remote.iter().flat_map(|remote| remote.members());
        self.0.members().into_iter().chain(remote).collect()
    }

    /// Returns how busy the members in this process are. Each call iterates over all of these members.
    pub fn load(&self) -> Load {
        self.0.load()
    }

    /// Adds an existing worker to the group. The worker stays a member across its restarts, until it leaves or stops
    /// permanently. Returns `false` if the worker is already a member, or has stopped permanently.
    pub fn join(&self, worker: &Ref<W>) -> bool {
        self.0.join(worker, false)
    }

    /// Removes a worker that joined the group. The worker continues to run. Returns `false` if the worker is not a
    /// member.
    ///
    /// This method cannot remove a member that the group itself started, and returns `false` for it. Use
    /// [`Group::resize`] or [`Ref::stop`] instead.
    pub fn leave(&self, worker: &Ref<W>) -> bool {
        self.0.leave(worker)
    }

    /// Starts or stops members until the group has `count` members. Workers that were added with `join` do not count.
    /// Idle members are stopped first. If a busy member must stop, it has the group's grace period to finish its
    /// current message. Returns when each new member has finished its first attempt to start, and the surplus members
    /// have stopped.
    ///
    /// An error means that none of the new members started. The group retries these starts according to its `restart`
    /// policy. If you drop this future, the group still gets the new size.
    pub async fn resize(&self, count: usize) -> Result<(), GroupError> {
        let Resized { started, ended } = self.0.request_resize(count, None).await?;
        let started = some_started(started).await;
        for ended in ended {
            let _ = ended.await;
        }
        started.map_err(|why| GroupError::StartFailed { group: self.0.name.clone(), why })
    }

    /// Waits until all members have stopped permanently, and have finished their work. If no process has created the
    /// group yet, this method first waits for the group to be created.
    pub async fn ended(&self) {
        self.0.until(LocalGroup::has_ended).await;
    }

    /// Shuts the group down. Its members get up to [`SHUTDOWN_GRACE`](crate::limits::SHUTDOWN_GRACE) to handle the messages in
    /// their inboxes and to stop. Afterwards, the group's name can be used again.
    pub async fn shutdown(&self) {
        self.0.clone().end(config::SHUTDOWN_GRACE).await;
    }
}

impl<W: Worker> LocalGroup<W> {
    /// Asks the group's supervisor to resize the group. The result contains channels that report when new members have
    /// started and surplus members have stopped. `leave` says how surplus members stop. If `leave` is `None`, they stop
    /// within the group's grace period.
    pub(crate) async fn request_resize(
        self: &Arc<Self>,
        count: usize,
        leave: Option<Leave>,
    ) -> Result<Resized, GroupError> {
        let setup = self.setup(|setup| (setup.supervisor.clone(), setup.rank, setup.args.clone(), setup.inbox));
        if self.context.is_shut_down() {
            return Err(GroupError::ShutDown(self.name.clone()));
        }
        let Some((supervisor, rank, Some(args), inbox)) = setup else {
            return Err(GroupError::NothingToRun(self.name.clone()));
        };
        let (local, handle) = (self.clone(), supervisor.clone());
        let create = move |missing| local.create(missing, &args, &handle, inbox);
        let resized = supervisor.call(move |task| task.resize(rank, count, leave, create)).await;
        resized.ok_or_else(|| GroupError::ShutDown(self.name.clone()))
    }
}

/// Waits until each new member has finished its first attempt to start. Returns an error if there are new members and
/// all of them failed to start.
pub(crate) async fn some_started(starting: Vec<Started>) -> Result<(), String> {
    let mut outcome = Ok(());
    let mut any = starting.is_empty();
    for started in starting {
        match started.await.unwrap_or_else(|_| Err("it was stopped before it had started".to_owned())) {
            Ok(()) => any = true,
            Err(why) => outcome = Err(why),
        }
    }
    if any { Ok(()) } else { outcome }
}

impl<W: Worker> ShutdownTarget for LocalGroup<W> {
    fn end(self: Arc<Self>, grace: std::time::Duration) -> BoxFuture<()> {
        Box::pin(async move {
            if let Some((supervisor, rank)) = self.setup(|setup| (setup.supervisor.clone(), setup.rank)) {
                supervisor.end(rank, grace).await;
            }
            self.unmake();
        })
    }
}

impl<W: Worker> WorkerContext<W> {
    /// Adds this worker to a group. The membership ends when the worker restarts, so call this in the worker's `start`
    /// method to stay a member. When the worker stops permanently, it leaves the group.
    pub fn join(&self, group: &str) -> bool {
        LocalGroup::of(&self.core.context, group).join(&self.myself(), true)
    }

    /// Leaves a group that the worker has joined.
    pub fn leave(&self, group: &str) -> bool {
        LocalGroup::of(&self.core.context, group).leave(&self.myself())
    }
}
