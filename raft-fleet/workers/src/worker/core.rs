//! The parts of a worker that survive its restarts, and references to a worker.
//!
//! Each start of a worker creates a new *instance* of it. A *move* hands a named worker over to another node. A worker
//! is *attached* if this crate does not run its loop: instead, one of the user's own tasks reads its inbox.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64, Mutex};
use tokio::sync::{mpsc, oneshot};
use tokio::time::error::Elapsed;

use super::{Failure, Handoff, Worker};
use crate::context::Context;
use crate::error::{AskError, TellError};
use crate::guard::catch_panic;
use crate::mailbox::{Common, Envelope, Mailbox, Numbered, Receipt, WaitingSender};
use crate::state_store::StateStoreError;
use crate::stop_reason::StopReason;
use crate::supervisor::MemberEvent;

pub(crate) type MailOf<W> = Envelope<<W as Worker>::Message, <W as Worker>::Reply>;
pub(crate) type CommonOf<W> = Common<<W as Worker>::Message, <W as Worker>::Reply>;
pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Spawns a task whose type depends on the kind of worker. Without the box, tokio's task code would be compiled again
/// for each kind.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::spawn(Box::pin(task) as BoxFuture<()>)
}

/// The state that all instances of one worker share.
pub(crate) struct Core<W: Worker> {
    pub(crate) number: u64,
    pub(crate) name: Option<Arc<str>>,
    /// Whether an instance is currently executing `Worker::run`.
    pub(crate) is_up: AtomicBool,
    pub(crate) mailbox: Mailbox<W::Message, W::Reply>,
    /// The queue that the members of the worker's group share. The worker reads it when its own mailbox is empty.
    pub(crate) common: Option<Arc<CommonOf<W>>>,
    pub(crate) context: Arc<Context>,
    /// `None` for an attached inbox, which is never restarted.
    pub(crate) supervisor: Option<mpsc::UnboundedSender<MemberEvent>>,
    instance: AtomicU64,
    rare_state: Mutex<Option<Box<RareState<W>>>>,
}

/// Commands to an instance that is being paused for a move.
pub(crate) enum Command<W: Worker> {
    /// Stop between two messages. The instance replies as soon as it has stopped.
    Stop(oneshot::Sender<()>),
    /// Return the state that the next instance will take over. The instance always replies, unless it panics. The reply
    /// is an error if `Worker::begin_handoff` timed out.
    BeginHandoff(oneshot::Sender<Result<Handoff<W::State>, Elapsed>>),
    /// Resolve a name conflict: another instance has run under the same name, and this command carries its state.
    ResolveConflict(W::State, oneshot::Sender<()>),
    Die(StopReason),
}

/// State that most workers never need, and that is therefore allocated on first use.
struct RareState<W: Worker> {
    /// The channel on which a paused instance receives the commands of a move.
    commands: Option<mpsc::Receiver<Command<W>>>,
    joined: Vec<Joined<W>>,
    /// Whether the worker is about to end permanently. If so, it cannot join any more groups.
    leaves: bool,
    watchers: Vec<oneshot::Sender<StopReason>>,
    gone: Option<StopReason>,
    /// The state that the last instance has handed over, because its node has lost its lease.
    left_state: Option<W::State>,
}

/// A group's list of members.
pub(crate) trait MemberList<W: Worker>: Send + Sync {
    fn number(&self) -> u64;
    fn remove_member(&self, number: u64);
    /// Whether any member other than `except` is running. Such a member can take over the messages of `except`.
    fn has_other_running(&self, except: u64) -> bool;
    /// Redistributes messages from the inbox of a member that has ended or is waiting for its restart. If the sender of
    /// a message is still waiting, the message goes back to the sender. Otherwise it goes to another member.
    fn redistribute(&self, messages: Vec<Numbered<W::Message, W::Reply>>, why: &str);
}

struct Joined<W: Worker> {
    list: Arc<dyn MemberList<W>>,
    /// If the worker itself joined the group, the number of the instance that did so. That membership ends at the next
    /// restart, unless the new instance joins again. `None` if other code added the worker to the group.
    by_instance: Option<u64>,
}

impl<W: Worker> Core<W> {
    pub(crate) fn new(
        context: Arc<Context>,
        name: Option<Arc<str>>,
        supervisor: Option<mpsc::UnboundedSender<MemberEvent>>,
        common: Option<Arc<CommonOf<W>>>,
        inbox: usize,
    ) -> Self {
        let (number, mailbox) = (context.next_number(), Mailbox::new(inbox));
        let (instance, is_up, rare_state) = (AtomicU64::new(0), AtomicBool::new(false), Mutex::default());
        Self { number, name, is_up, mailbox, common, context, supervisor, instance, rare_state }
    }

    fn with_rare_state<T>(&self, work: impl FnOnce(&mut RareState<W>) -> T) -> T {
        let (joined, watchers) = Default::default();
        let none = RareState { commands: None, joined, leaves: false, watchers, gone: None, left_state: None };
        work(self.rare_state.lock().get_or_insert_with(|| Box::new(none)))
    }

    /// Replaces the state that an instance has left behind, and returns the former one.
    pub(crate) fn swap_left_state(&self, state: Option<W::State>) -> Option<W::State> {
        self.with_rare_state(|rare_state| std::mem::replace(&mut rare_state.left_state, state))
    }

    /// Called before a new instance starts.
    pub(crate) fn begin_instance(&self, instance: u64) {
        self.mailbox.begin();
        self.instance.store(instance, Ordering::Release);
    }

    /// The number of the most recent instance, whether or not it is still running.
    pub(crate) fn instance(&self) -> u64 {
        self.instance.load(Ordering::Acquire)
    }

    /// Called when an instance has started. Removes the worker from groups that only an earlier instance had joined.
    pub(crate) fn started(&self) {
        let instance = self.instance();
        if self.rare_state.lock().is_none() {
            return;
        }
        let is_old = |joined: &mut Joined<W>| joined.by_instance.is_some_and(|joined| joined < instance);
        let old: Vec<_> = self.with_rare_state(|rare_state| rare_state.joined.extract_if(.., is_old).collect());
        old.iter().for_each(|joined| joined.list.remove_member(self.number));
    }

    /// Records that the worker has joined a group. Returns `false` if the worker has ended permanently or is about to.
    /// In that case, the caller must remove the worker from `list`.
    pub(crate) fn joined(&self, list: Arc<dyn MemberList<W>>, by_itself: bool) -> bool {
        let by_instance = by_itself.then(|| self.instance());
        self.with_rare_state(|rare_state| {
            if rare_state.leaves {
                return false;
            }
            match rare_state.joined.iter_mut().find(|joined| joined.list.number() == list.number()) {
                // If the worker was ever added to the group by code outside the worker, the membership survives
                // restarts (`by_instance` is `None`).
                Some(joined) => joined.by_instance = joined.by_instance.and(by_instance),
                None => rare_state.joined.push(Joined { list, by_instance }),
            }
            true
        })
    }

    pub(crate) fn left(&self, list: &dyn MemberList<W>) {
        self.with_rare_state(|rare_state| rare_state.joined.retain(|joined| joined.list.number() != list.number()));
    }

    /// The groups that the worker has joined.
    fn lists(&self) -> Vec<Arc<dyn MemberList<W>>> {
        let rare_state = self.rare_state.lock();
        rare_state.iter().flat_map(|rare_state| &rare_state.joined).map(|joined| joined.list.clone()).collect()
    }

    /// Called when the worker will restart after a backoff. If a queued message was sent to a group, and another member
    /// of that group is running, the message is redistributed. `home` is the group that started the worker.
    pub(crate) fn await_restart(&self, home: Option<&dyn MemberList<W>>) {
        for list in self.lists().iter().map(|list| &**list).chain(home) {
            if list.has_other_running(self.number) {
                let messages = self.mailbox.take(|envelope| envelope.group == list.number());
                list.redistribute(messages, &format!("{self} is waiting to restart, and the other inboxes are full"));
            }
        }
    }

    /// Removes the worker from the groups that it joined. This must happen before its inbox closes, so that no group
    /// routes a message to the closed inbox.
    pub(crate) fn leave_groups(&self) -> Vec<Arc<dyn MemberList<W>>> {
        self.with_rare_state(|rare_state| rare_state.leaves = true);
        let lists = self.lists();
        lists.iter().for_each(|list| list.remove_member(self.number));
        lists
    }

    /// Refuses new messages, and asks the worker's loop to handle the queued messages and then end.
    pub(crate) fn finish(&self) {
        self.leave_groups();
        self.mailbox.finish();
    }

    /// Refuses new messages, and passes the queued messages to other members or back to their senders.
    pub(crate) fn close(&self, home: Option<&dyn MemberList<W>>, ending: &StopReason) {
        let why = format!("{self} has stopped: {ending}");
        let joined = self.leave_groups();
        let mut messages = self.mailbox.close();
        for list in joined.iter().map(|list| &**list).chain(home) {
            let (own, others) = messages.into_iter().partition(|(_, envelope)| envelope.group == list.number());
            messages = others;
            list.redistribute(own, &why);
        }
        give_back::<W>(&self.context, messages, &why);
    }

    /// Pauses the instance so that it handles the commands of a move. Returns `false` if another move has already
    /// paused the instance, or if the worker has ended permanently.
    pub(crate) fn pause_for(&self, commands: mpsc::Receiver<Command<W>>) -> bool {
        self.with_rare_state(|rare_state| {
            let is_free =
                rare_state.commands.as_ref().is_none_or(mpsc::Receiver::is_closed) && rare_state.gone.is_none();
            if is_free {
                rare_state.commands = Some(commands);
                self.mailbox.pause(true);
            }
            is_free
        })
    }

    pub(crate) fn take_commands(&self) -> Option<mpsc::Receiver<Command<W>>> {
        self.with_rare_state(|rare_state| rare_state.commands.take())
    }

    /// Resumes the worker's loop, unless another move has called `pause_for` meanwhile. Both methods hold the same
    /// lock, so a paused loop always has a channel on which it can receive commands.
    pub(crate) fn end_pause(&self) {
        self.with_rare_state(|rare_state| {
            if rare_state.commands.is_none() {
                self.mailbox.pause(false);
            }
        });
    }

    /// Called when the worker has ended permanently.
    pub(crate) fn gone(&self, ending: &StopReason) {
        let (joined, watchers, commands) = self.with_rare_state(|rare_state| {
            rare_state.gone.get_or_insert_with(|| ending.clone());
            (take(&mut rare_state.joined), take(&mut rare_state.watchers), rare_state.commands.take())
        });
        // A move may be waiting for the worker to pause, but no instance is left to pause. Closing the channel ends
        // that move.
        drop(commands);
        joined.iter().for_each(|joined| joined.list.remove_member(self.number));
        for watcher in watchers {
            let _ = watcher.send(ending.clone());
        }
    }

    pub(crate) async fn ended(&self) -> StopReason {
        let ended = self.with_rare_state(|rare_state| {
            if let Some(ending) = &rare_state.gone {
                return Err(ending.clone());
            }
            let (watcher, ended) = oneshot::channel();
            rare_state.watchers.retain(|watcher| !watcher.is_closed());
            rare_state.watchers.push(watcher);
            Ok(ended)
        });
        match ended {
            Ok(ended) => ended.await.unwrap_or(StopReason::CutOff),
            Err(ending) => ending,
        }
    }

    /// Returns the number of queued messages, and whether the worker is running and idle.
    pub(crate) fn load(&self) -> (usize, bool) {
        let (waiting, is_idle) = self.mailbox.load();
        (waiting, is_idle && self.is_up.load(Ordering::Acquire))
    }

    /// Asks the worker to end permanently. To wait for the end, call [`Self::ended`].
    pub(crate) fn stop(&self, ending: StopReason) {
        let event = MemberEvent::Stop { id: self.number, ending: ending.clone() };
        if self.supervisor.as_ref().is_none_or(|supervisor| supervisor.send(event).is_err()) {
            self.mailbox.end(ending);
        }
    }
}

/// Gives unhandled messages back to their senders. If the sender of a message does not wait for a result, the message
/// is reported as undelivered.
pub(crate) fn give_back<W: Worker>(context: &Context, messages: Vec<Numbered<W::Message, W::Reply>>, why: &str) {
    for (_, Envelope { message, to, .. }) in messages {
        // If the sender has stopped waiting, the message is dropped here, and its `Drop` may panic.
        catch_panic(|| match to {
            WaitingSender::Teller(sender) | WaitingSender::Asker(sender) => {
                drop(sender.send(Receipt::Returned(message)))
            }
            WaitingSender::Nobody => context.undelivered(W::KIND, why.to_owned(), Some(message)),
        });
    }
}

impl<W: Worker> fmt::Display for Core<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{} {name}", W::KIND),
            None => write!(f, "{}#{}", W::KIND, self.number),
        }
    }
}

/// The outcome of sending a message. `Ok` contains the reply, if one was requested. `Err` contains the error, and also
/// gives the message back if it was not consumed.
pub(crate) type Delivered<W> = Result<Option<<W as Worker>::Reply>, (AskError, Option<<W as Worker>::Message>)>;

/// Sends messages to a worker that may be on another node.
pub(crate) trait RemoteRecipient<W: Worker>: Send + Sync {
    /// Sends a message. If `wants_reply` is set, waits for the reply. If `wants_reply` is not set, the only possible
    /// error is `NotHappened`, which comes with the unsent message.
    fn deliver(self: Arc<Self>, message: W::Message, wants_reply: bool, timeout: Duration) -> BoxFuture<Delivered<W>>;
    fn try_tell(&self, message: W::Message) -> Result<(), TellError<W::Message>>;
}

/// A handle to a worker that is on another node, or may move to one.
pub(crate) trait RemoteHandle<W: Worker>: RemoteRecipient<W> {
    fn stop(self: Arc<Self>) -> BoxFuture<()>;
    fn ended(self: Arc<Self>) -> BoxFuture<StopReason>;
    fn is_gone(&self) -> bool;
    /// The worker's kind and name, such as `device a-17`. Handles with equal labels refer to the same worker.
    fn label(&self) -> &str;
}

pub(crate) enum RefTarget<W: Worker> {
    Here(Arc<Core<W>>),
    Remote(Arc<dyn RemoteHandle<W>>),
}

/// A reference to a worker. It stays valid through all restarts. A clone refers to the same worker.
pub struct Ref<W: Worker>(pub(crate) RefTarget<W>);

impl<W: Worker> Ref<W> {
    pub(crate) fn here(core: Arc<Core<W>>) -> Self {
        Self(RefTarget::Here(core))
    }

    /// Whether the worker has ended permanently, or is about to. Such a worker accepts no more messages.
    pub fn is_gone(&self) -> bool {
        match &self.0 {
            RefTarget::Here(core) => core.mailbox.is_closed(),
            RefTarget::Remote(remote) => remote.is_gone(),
        }
    }

    /// Waits until the worker has ended permanently, and returns the reason. A restart does not count as an end.
    pub async fn ended(&self) -> StopReason {
        match &self.0 {
            RefTarget::Here(core) => core.ended().await,
            RefTarget::Remote(remote) => remote.clone().ended().await,
        }
    }

    /// Stops the worker permanently, and waits until it has ended. The worker first finishes the message that it is
    /// handling. The messages in its inbox go to other members of its group, or are reported by `Workers::undelivered`.
    pub async fn stop(&self) {
        match &self.0 {
            RefTarget::Here(core) => {
                core.stop(StopReason::Stopped);
                core.ended().await;
            }
            RefTarget::Remote(remote) => remote.clone().stop().await,
        }
    }
}

impl<W: Worker> Clone for Ref<W> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            RefTarget::Here(core) => RefTarget::Here(core.clone()),
            RefTarget::Remote(remote) => RefTarget::Remote(remote.clone()),
        })
    }
}

impl<W: Worker> PartialEq for Ref<W> {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (RefTarget::Here(one), RefTarget::Here(other)) => Arc::ptr_eq(one, other),
            (RefTarget::Remote(one), RefTarget::Remote(other)) => one.label() == other.label(),
            _ => false,
        }
    }
}

impl<W: Worker> Eq for Ref<W> {}

impl<W: Worker> Hash for Ref<W> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.0 {
            RefTarget::Here(core) => core.number.hash(state),
            RefTarget::Remote(remote) => remote.label().hash(state),
        }
    }
}

impl<W: Worker> fmt::Display for Ref<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            RefTarget::Here(core) => core.fmt(f),
            RefTarget::Remote(remote) => f.write_str(remote.label()),
        }
    }
}

impl<W: Worker> fmt::Debug for Ref<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The token of an instance, and a state of that instance.
pub(crate) type StateOf<W> = (u64, <W as Worker>::State);

/// Saves and loads the state of a named worker.
pub(crate) trait StateSaver<W: Worker>: Send + Sync {
    /// Returns the most recently saved state of the worker. `token` is the new instance's fencing token. Retries until
    /// the store answers.
    fn last(self: Arc<Self>, token: u64) -> BoxFuture<Result<Option<StateOf<W>>, Failure>>;
    /// Lets the instance with this token save. Before, it would overwrite a state that it has not seen.
    fn allow_saving(&self, token: u64);
    fn save(self: Arc<Self>, token: u64, state: &W::State) -> BoxFuture<Result<(), StateStoreError>>;
}

/// The context of a worker's instance. It is passed to `Worker::start`. Keep a clone if you need it in `Worker::run`.
pub struct WorkerContext<W: Worker> {
    pub(crate) core: Arc<Core<W>>,
    pub(crate) token: u64,
    pub(crate) state_saver: Option<Arc<dyn StateSaver<W>>>,
}

impl<W: Worker> Clone for WorkerContext<W> {
    fn clone(&self) -> Self {
        Self { core: self.core.clone(), token: self.token, state_saver: self.state_saver.clone() }
    }
}

impl<W: Worker> WorkerContext<W> {
    /// Returns a value that was given to `Workers::builder().resource(..)`, such as a connection pool or a
    /// configuration.
    pub fn resource<T: Send + Sync + 'static>(&self) -> Result<&T, Failure> {
        let (kind, name) = (W::KIND, std::any::type_name::<T>());
        let missing = || format!("{kind}: there is no resource `{name}`: give it to `Workers::builder().resource(..)`");
        self.core.context.find().ok_or_else(|| missing().into())
    }

    /// Returns a reference to this worker, which you can pass to other tasks. A worker must not await a request to
    /// itself, because it cannot handle the request while it waits.
    ///
    /// A worker that is registered by name may move to another node. After a move, this reference behaves as if the
    /// worker had ended. Use `Registry::whereis` to find the worker on its new node.
    pub fn myself(&self) -> Ref<W> {
        Ref::here(self.core.clone())
    }

    /// The name under which the worker is registered. `None` for a member of a group.
    pub fn name(&self) -> Option<&str> {
        self.core.name.as_deref()
    }

    /// The fencing token of this instance. It increases each time a worker with this name starts, on any node. Include
    /// it in the worker's writes to external storage, so that the storage can reject writes from an older instance that
    /// hung and then resumed:
    ///
    /// ```sql
    /// UPDATE devices SET seen = $seen, token = $token WHERE name = $name AND token <= $token
    /// ```
    ///
    /// If this statement changes no row, a newer instance has already written to the row, and this instance should end.
    /// A token fits into a signed `BIGINT`. In a registry that was opened with `RegistryBuilder::available`, each side
    /// of a partition may run a worker with this name, and both may get the same token. The token of a worker without a
    /// name is 0.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Saves the state of this worker in the [store](crate::saving::StateStore) of its registry, where it survives a crash of
    /// the node. The next instance receives the last saved state in [`Worker::end_handoff`], with
    /// [`Origin::Crashed`](crate::Origin::Crashed).
    /// So does a worker that you register again after all nodes have stopped.
    ///
    /// The call fails in `start`, because the instance receives the last saved state only afterwards. Await each call
    /// before you make the next one. [`StateStoreError::Fenced`] means that a newer instance has started, and that this
    /// instance should end.
    pub fn save(&self, state: &W::State) -> impl Future<Output = Result<(), StateStoreError>> + Send + use<W> {
        let saving = self.state_saver.clone().map(|state_saver| state_saver.save(self.token, state));
        let why = "this worker has no state store: set one on its registry with `workers.registry(..).state_store(..)`";
        async move {
            match saving {
                Some(saving) => saving.await,
                None => Err(StateStoreError::NotDone(why.to_owned())),
            }
        }
    }
}
