//! Tracks the members of a group on this node, and chooses the member that gets each message. A member was either
//! started by the group, or is an existing worker that joined. To *make* a group means to create it with its balancing
//! rule and settings, as `make_group` does.
//!
//! A message is put into a queue while the list of members is locked for reading. A leaving member is first removed
//! from the list, and only then is its inbox closed. So no message goes to a member that has left.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicU64, Mutex, RwLock};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use crate::balance::{Balance, Choice, MemberLoads, Rule, hash};
use crate::context::Context;
use crate::error::NotHappened;
use crate::guard::catch_panic;
use crate::handover::LifecycleHandler;
use crate::host;
use crate::mailbox::{Common, Envelope, Numbered, Refusal, WaitingSender};
use crate::overview::{AnyGroup, FailureStats, GroupOverview};
use crate::sizing::Load;
use crate::stop_reason::StopReason;
use crate::supervisor::StopMode;
use crate::supervisor_task::{NewWorker, Report, SupervisedWorker, SupervisorHandle};
use crate::worker::Worker;
use crate::worker::core::{
    BoxFuture, CommonOf, Core, Delivered, MailOf, MemberList, Ref, RefTarget, RemoteRecipient, give_back,
};

#[cfg(test)]
mod tests;

/// A group of `W` workers, as this node sees it. The `LocalGroup` exists from the first use of the group's name, even
/// if no process has made the group yet.
pub(crate) struct LocalGroup<W: Worker> {
    pub(crate) name: String,
    /// The group's id. A message that was sent to the group carries this id, and may go to any member of the group.
    pub(crate) number: u64,
    pub(crate) context: Arc<Context>,
    roster: RwLock<Roster<W>>,
    /// The common queue, from which any idle member takes messages. If the group does not exist yet (no process has
    /// made it, and no worker has joined it), all messages for the group wait here.
    common: Arc<CommonOf<W>>,
    turn: AtomicU64,
    setup: Mutex<Option<GroupSetup<W>>>,
    /// Notified when the list of members changes.
    changes: Notify,
    /// The members on other nodes. `None` if groups of this kind are local to one node.
    pub(crate) remote: Option<Arc<dyn RemoteMembers<W>>>,
    failure_stats: FailureStats,
}

/// The members of a group on other nodes. `LocalGroup` itself deals only with the members on this node.
pub(crate) trait RemoteMembers<W: Worker>: Send + Sync {
    /// Chooses the node that gets this message. Returns `None` to choose this node. If the chosen node is unreachable,
    /// the returned handle should try other nodes.
    fn choose(&self, message: &W::Message, here: &Arc<LocalGroup<W>>) -> Option<Arc<dyn RemoteRecipient<W>>>;
    fn members(&self) -> Vec<Ref<W>>;
    fn count(&self) -> usize;
    /// Whether another node has made the group, or a worker on another node has joined it. Call
    /// [`LocalGroup::reconsider`] whenever this value changes.
    fn is_known(&self) -> bool;
    /// Sends a message to each member. `is_known` says whether this node knows that the group exists on some node. If
    /// not, the message goes to all nodes. One of them may have just made the group, and the news may still be on its
    /// way to this node.
    fn everyone(
        &self,
        message: W::Message,
        wants_reply: bool,
        is_known: bool,
        timeout: Duration,
    ) -> BoxFuture<Vec<(Ref<W>, Delivered<W>)>>;
}

/// The nodes to which a message may go.
pub(crate) enum Scope {
    Anywhere,
    Here,
    /// Only the node to which this key hash maps.
    Key(u64),
}

/// A function that takes the name of a group of `W` workers, and returns the group's members on other nodes. The
/// function is stored among the resources of the `Context`.
pub(crate) struct RemoteLookup<W: Worker>(pub(crate) Box<FindRemoteMembers<W>>);

type FindRemoteMembers<W> = dyn Fn(&str) -> Arc<dyn RemoteMembers<W>> + Send + Sync;

struct Roster<W: Worker> {
    /// Sorted by number.
    members: Vec<Member<W>>,
    rule: Rule<W::Message>,
    is_made: bool,
    /// Whether the group was made at least once.
    was_made: bool,
    /// The number of workers that the group has started and that are still alive (running or restarting). Includes
    /// workers that were removed from `members` and are finishing their work.
    living: usize,
    /// The number of workers that read the common queue. Includes workers that were removed from `members` and are
    /// finishing their work.
    readers: usize,
}

struct Member<W: Worker> {
    worker: Ref<W>,
    number: u64,
    /// Whether the group started this member. Only such members read the common queue.
    started_by_group: bool,
}

/// The settings for starting the members of a group that this process has made.
pub(crate) struct GroupSetup<W: Worker> {
    pub(crate) supervisor: SupervisorHandle,
    pub(crate) rank: usize,
    pub(crate) args: Option<Arc<W::Args>>,
    pub(crate) inbox: usize,
    /// The task that resizes the group according to its load, if the group has such a task.
    pub(crate) sizing: JoinSet<()>,
    /// The group's position in the shutdown order.
    pub(crate) position: Option<u64>,
}

/// The queue in which a message waits.
pub(crate) enum Place<W: Worker> {
    Own(Arc<Core<W>>),
    Common(Arc<CommonOf<W>>),
}

impl<W: Worker> Place<W> {
    /// Removes a message from its queue, unless a worker has already taken it. The `bool` is true if the queue had
    /// accepted the message, and false if the message was still waiting for room.
    pub(crate) fn withdraw(&self, number: u64) -> Option<(MailOf<W>, bool)> {
        match self {
            Self::Own(core) => core.mailbox.withdraw(number),
            Self::Common(common) => common.withdraw(number),
        }
    }
}

pub(crate) type Placed<W> = Result<(Place<W>, u64), (NotPlaced<W>, MailOf<W>)>;

pub(crate) enum NotPlaced<W: Worker> {
    Full,
    Never(NotHappened),
    /// The message is for a remote worker, and must be sent through this handle.
    Elsewhere(Arc<dyn RemoteRecipient<W>>),
}

impl<W: Worker> LocalGroup<W> {
    /// Returns the group with this name, and creates its `LocalGroup` if none exists.
    pub(crate) fn of(context: &Arc<Context>, name: &str) -> Arc<Self> {
        context.group(name, || Self {
            name: name.to_owned(),
            number: context.next_number() + 1,
            context: context.clone(),
            roster: RwLock::new(Roster {
                members: Vec::new(),
                rule: Rule::Simple(Balance::RoundRobin),
                is_made: false,
                was_made: false,
                living: 0,
                readers: 0,
            }),
            common: Arc::new(Common::new()),
            turn: AtomicU64::new(0),
            setup: Mutex::new(None),
            changes: Notify::new(),
            remote: context.find::<RemoteLookup<W>>().map(|reach| (reach.0)(name)),
            failure_stats: FailureStats::default(),
        })
    }

    pub(crate) fn is_made(&self) -> bool {
        self.roster.read().is_made
    }

    /// Whether this node knows that the group was made or joined, here or on another node. A known group may be empty.
    pub(crate) fn is_known(&self) -> bool {
        let roster = self.roster.read();
        roster.is_made || !roster.members.is_empty() || self.remote.as_ref().is_some_and(|remote| remote.is_known())
    }

    /// Returns the nodes to which the group's balancing rule may send this message. Only the process that made the
    /// group knows the rule.
    pub(crate) fn scope(&self, message: &W::Message) -> Scope {
        let roster = self.roster.read();
        match &roster.rule {
            Rule::Key(key) => Scope::Key(key(message)),
            Rule::Own(_) | Rule::Simple(Balance::Near) if !roster.members.is_empty() => Scope::Here,
            _ => Scope::Anywhere,
        }
    }

    /// Call this method when the group has changed on another node. Messages may be waiting in the common queue because
    /// the group did not exist yet. If it exists now, their senders choose a recipient again.
    pub(crate) fn reconsider(&self) {
        self.change(|_| ());
    }

    pub(crate) fn members(&self) -> Vec<Ref<W>> {
        self.roster.read().members.iter().map(|member| member.worker.clone()).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.roster.read().members.len()
    }

    /// Whether the group has ended. A group that was made ends when its last member is gone. A group that was never
    /// made may still get members, so it cannot end until the shutdown of `Workers` has begun.
    pub(crate) fn has_ended(&self) -> bool {
        let roster = self.roster.read();
        (roster.was_made || self.context.is_shut_down()) && roster.members.is_empty() && roster.living == 0
    }

    /// Waits until this condition holds.
    pub(crate) async fn until(&self, holds: impl Fn(&Self) -> bool) {
        loop {
            let mut change = std::pin::pin!(self.changes.notified());
            change.as_mut().enable();
            if holds(self) {
                return;
            }
            change.await;
        }
    }

    /// Puts a message into the queue that the group's balancing rule chooses. If that queue is full, `waits` decides
    /// whether the message waits for room or is refused.
    pub(crate) fn place(&self, mut envelope: MailOf<W>, waits: bool) -> Placed<W> {
        let roster = self.roster.read();
        if roster.members.is_empty() && (roster.is_made || self.context.is_shut_down()) {
            return Err((NotPlaced::Never(NotHappened::Empty), envelope));
        }
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let choice = if roster.members.is_empty() {
            Choice::Free
        } else {
            roster.rule.choose(&envelope.message, &*roster, turn)
        };
        let (first, count) = match choice {
            Choice::Free => match roster.joined_at(turn) {
                // Only members that the group started read the common queue. To give the members that joined their
                // share of the messages, all members take turns. If it is the turn of a member that joined, the message
                // goes to that member's own inbox.
                Some(joined) if roster.readers == 0 => (joined, roster.members.len()),
                Some(joined) => {
                    match roster.members[joined].worker.push(envelope, false) {
                        Err((NotPlaced::Full | NotPlaced::Never(_), back)) => envelope = back,
                        placed_or_elsewhere => return placed_or_elsewhere,
                    }
                    return self.place_in_common(envelope, waits);
                }
                None => return self.place_in_common(envelope, waits),
            },
            Choice::First(first) => (first, roster.members.len()),
            Choice::Only(only) => (only, 1),
        };
        // First try the members that have room in their inboxes. Then, if the message may wait, try the members with
        // full inboxes. In both passes, prefer running members to restarting members.
        for waits in [false, true].into_iter().take(1 + usize::from(waits)) {
            for is_up in [true, false] {
                for step in 0..count {
                    let worker = &roster.members[(first + step) % roster.members.len()].worker;
                    if worker.is_up() != is_up {
                        continue;
                    }
                    match worker.push(envelope, waits) {
                        Err((NotPlaced::Full | NotPlaced::Never(_), back)) => envelope = back,
                        placed_or_elsewhere => return placed_or_elsewhere,
                    }
                }
            }
        }
        let why = if waits { NotPlaced::Never(NotHappened::Empty) } else { NotPlaced::Full };
        Err((why, envelope))
    }

    fn place_in_common(&self, envelope: MailOf<W>, waits: bool) -> Placed<W> {
        match self.common.push(envelope, waits) {
            Ok(number) => Ok((Place::Common(self.common.clone()), number)),
            Err((_, back)) => Err((NotPlaced::Full, back)),
        }
    }

    /// Changes the list of members, and notifies everything that waits for a change.
    fn change<T>(&self, change: impl FnOnce(&mut Roster<W>) -> T) -> T {
        let mut roster = self.roster.write();
        let changed = change(&mut roster);
        // Keep the messages in the common queue while a member reads that queue, or while the group still waits for its
        // first members. Otherwise redistribute the messages.
        let is_known = roster.is_made || self.remote.as_ref().is_some_and(|remote| remote.is_known());
        let stay = roster.readers > 0 || (roster.members.is_empty() && !is_known);
        let left = if stay { Vec::new() } else { self.common.take() };
        drop(roster);
        self.redistribute(left, &format!("the group {:?} has no members left", self.name));
        self.changes.notify_waiters();
        changed
    }

    /// Adds a worker that joined. Returns `false` if it is in the list already, or has stopped permanently.
    pub(crate) fn join(self: &Arc<Self>, worker: &Ref<W>, by_itself: bool) -> bool {
        let number = worker.number();
        let is_new =
            self.change(|roster| roster.add(Member { worker: worker.clone(), number, started_by_group: false }));
        if let RefTarget::Here(core) = &worker.0
            && !core.joined(self.clone(), by_itself)
        {
            self.remove_member(number);
            return false;
        }
        is_new
    }

    /// Removes a worker that joined. Returns `false` if it is not in the list, or if the group started it.
    pub(crate) fn leave(self: &Arc<Self>, worker: &Ref<W>) -> bool {
        if let RefTarget::Here(core) = &worker.0 {
            core.left(&**self);
        }
        self.change(|roster| roster.remove(worker.number(), false))
    }

    /// Sets the balancing rule and the settings of a group that is being made. Messages wait until [`Self::made`] is
    /// called. Returns `false` if this process has already made the group.
    pub(crate) fn make(&self, rule: Rule<W::Message>, setup: GroupSetup<W>) -> bool {
        let mut own_setup = self.setup.lock();
        if own_setup.is_some() {
            return false;
        }
        *own_setup = Some(setup);
        drop(own_setup);
        self.change(|roster| roster.rule = rule);
        true
    }

    /// Marks the group as made. Call this method after the first members were added. From now on, if the group has no
    /// members, sending fails with `NotHappened::Empty` instead of waiting.
    pub(crate) fn made(&self) {
        self.change(|roster| (roster.is_made, roster.was_made) = (true, true));
    }

    /// Ends the group's members, and resets the group as if no process had made it.
    pub(crate) fn unmake(&self) {
        let setup = self.setup.lock().take();
        let Some(GroupSetup { supervisor, rank, position, .. }) = setup else { return };
        supervisor.send(move |task| drop(task.remove_rank(rank, None)));
        self.common.set_room(0);
        self.change(|roster| {
            (roster.rule, roster.is_made) = (Rule::Simple(Balance::RoundRobin), false);
            roster.members.retain(|member| !member.started_by_group);
        });
        if let Some(position) = position {
            self.context.remove_shutdown_target(position);
        }
    }

    /// Reads or changes the settings for new members. Returns `None` if this process has not made the group.
    pub(crate) fn setup<T>(&self, work: impl FnOnce(&mut GroupSetup<W>) -> T) -> Option<T> {
        self.setup.lock().as_mut().map(work)
    }

    /// Creates members, and adds them to the list immediately. Messages for a new member wait until the member has
    /// started.
    pub(crate) fn create(
        self: &Arc<Self>,
        count: usize,
        args: &Arc<W::Args>,
        supervisor: &SupervisorHandle,
        inbox: usize,
    ) -> Vec<NewWorker> {
        let common = self.roster.read().rule.has_common_queue().then(|| self.common.clone());
        common.iter().for_each(|common| common.set_room(inbox));
        let create = |_| {
            let supervisor = supervisor.events.clone();
            Arc::new(Core::new(self.context.clone(), None, Some(supervisor), common.clone(), inbox))
        };
        let cores: Vec<_> = (0..count).map(create).collect();
        self.change(|roster| {
            roster.living += cores.len();
            for core in &cores {
                roster.readers += usize::from(core.common.is_some());
                roster.add(Member { worker: Ref::here(core.clone()), number: core.number, started_by_group: true });
            }
        });
        let new_worker = |core: Arc<Core<W>>| -> NewWorker {
            let owner = Owner::Group(self.clone(), Mutex::default());
            (core.number, Box::new(RestartableWorker { core, args: args.clone(), owner }))
        };
        cores.into_iter().map(new_worker).collect()
    }

    /// Whether more than half of the members are running rather than restarting.
    pub(crate) fn is_majority_up(&self) -> bool {
        let roster = self.roster.read();
        let run = roster.members.iter().filter(|member| member.worker.is_up()).count();
        run * 2 > roster.members.len()
    }

    pub(crate) fn load(&self) -> Load {
        let roster = self.roster.read();
        let mut load = Load { members: roster.members.len(), busy: 0, waiting: self.common.waiting() };
        for index in 0..roster.members.len() {
            let (waiting, is_free) = roster.load(index);
            load.waiting += waiting;
            load.busy += usize::from(!is_free);
        }
        load
    }
}

impl<W: Worker> AnyGroup for LocalGroup<W> {
    fn overview(&self) -> GroupOverview {
        let balance = self.setup(|_| ()).map(|()| self.roster.read().rule.name());
        let elsewhere = self.remote.as_ref().map_or(0, |remote| remote.count());
        let (restarts, last_failure) = self.failure_stats.get();
        let (name, kind, load) = (self.name.clone(), W::KIND, self.load());
        GroupOverview { name, kind, balance, load, elsewhere, restarts, last_failure }
    }
}

impl<W: Worker> Drop for LocalGroup<W> {
    fn drop(&mut self) {
        self.context.forget_group::<Self>(&self.name);
        give_back::<W>(&self.context, self.common.take(), "the message's group does not exist");
    }
}

impl<W: Worker> MemberList<W> for LocalGroup<W> {
    fn number(&self) -> u64 {
        self.number
    }

    fn remove_member(&self, number: u64) {
        self.change(|roster| roster.remove(number, false));
    }

    fn has_other_running(&self, except: u64) -> bool {
        let roster = self.roster.read();
        let is_strict = matches!(roster.rule, Rule::Key(_) | Rule::Own(_));
        !is_strict && roster.members.iter().any(|member| member.number != except && member.worker.is_up())
    }

    fn redistribute(&self, messages: Vec<Numbered<W::Message, W::Reply>>, why: &str) {
        let mut left = Vec::new();
        for (number, envelope) in messages {
            // If the sender is still waiting, return the message to it. The sender then retries.
            if !matches!(envelope.to, WaitingSender::Nobody) {
                left.push((number, envelope));
                continue;
            }
            // Catch panics, because the group's balancing rule may be user code.
            match catch_panic(|| self.place(envelope, true)) {
                Some(Ok(_)) => {}
                None => self.context.undelivered::<W::Message>(W::KIND, why.to_owned(), None),
                Some(Err((NotPlaced::Elsewhere(remote), Envelope { message, to, group }))) => {
                    if let Err(back) = remote.try_tell(message) {
                        left.push((number, Envelope { message: back.into_message(), to, group }));
                    }
                }
                Some(Err((_, envelope))) => left.push((number, envelope)),
            }
        }
        give_back::<W>(&self.context, left, why);
    }
}

impl<W: Worker> Roster<W> {
    fn add(&mut self, member: Member<W>) -> bool {
        let at = self.members.binary_search_by_key(&member.number, |member| member.number);
        at.map_err(|at| self.members.insert(at, member)).is_err()
    }

    fn remove(&mut self, number: u64, started_by_group: bool) -> bool {
        let at = self.members.binary_search_by_key(&number, |member| member.number);
        let at = at.ok().filter(|at| self.members[*at].started_by_group == started_by_group);
        at.map(|at| self.members.remove(at)).is_some()
    }

    /// Returns the index of the member that round robin selects for `turn`. Returns `None` if the group is empty, or if
    /// the group itself started that member.
    fn joined_at(&self, turn: u64) -> Option<usize> {
        let index = turn.checked_rem(self.members.len() as u64)? as usize;
        (!self.members[index].started_by_group).then_some(index)
    }
}

impl<W: Worker> MemberLoads for Roster<W> {
    fn len(&self) -> usize {
        self.members.len()
    }

    fn number(&self, index: usize) -> u64 {
        self.members[index].number
    }

    fn load(&self, index: usize) -> (usize, bool) {
        match &self.members[index].worker.0 {
            RefTarget::Here(core) => core.load(),
            RefTarget::Remote(_) => (0, true),
        }
    }
}

/// A worker, as its supervisor sees it.
pub(crate) struct RestartableWorker<W: Worker> {
    pub(crate) core: Arc<Core<W>>,
    pub(crate) args: Arc<W::Args>,
    pub(crate) owner: Owner<W>,
}

pub(crate) enum Owner<W: Worker> {
    /// The group that started the worker, and the worker's progress in leaving that group. A leaving member is first
    /// removed from the member list, but keeps reading the common queue until it has finished its work.
    Group(Arc<LocalGroup<W>>, Mutex<Left>),
    /// The registry in which the worker has a name.
    Registry(Arc<dyn LifecycleHandler<W>>),
}

#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Left {
    #[default]
    No,
    /// The member was removed from the member list, and is handling the remaining messages.
    Finishing,
    Yes,
}

impl<W: Worker> RestartableWorker<W> {
    fn group(&self) -> Option<&LocalGroup<W>> {
        match &self.owner {
            Owner::Group(local, _) => Some(local),
            Owner::Registry(_) => None,
        }
    }

    fn home(&self) -> Option<&dyn MemberList<W>> {
        self.group().map(|local| local as _)
    }

    /// Removes the worker from its group's member list. This must happen before the worker's inbox closes.
    fn leave(&self, left: Left) {
        let Owner::Group(local, has_left) = &self.owner else { return };
        local.change(|roster| {
            let mut has_left = has_left.lock();
            if *has_left == Left::No {
                roster.remove(self.core.number, true);
            }
            if *has_left != Left::Yes && left == Left::Yes {
                roster.readers -= usize::from(self.core.common.is_some());
            }
            *has_left = left.max(*has_left);
        });
    }
}

impl<W: Worker> SupervisedWorker for RestartableWorker<W> {
    fn start(&self, report: Report) -> AbortHandle {
        let lifecycle = match &self.owner {
            Owner::Group(local, _) => {
                local.failure_stats.started(report.instance);
                None
            }
            Owner::Registry(lifecycle) => Some(lifecycle.clone()),
        };
        host::start(&self.core, self.args.clone(), lifecycle, report)
    }

    fn end(&self, ending: StopReason, how: StopMode) {
        match how {
            StopMode::Again => {}
            StopMode::Finish => {
                self.leave(Left::Finishing);
                return self.core.finish();
            }
            StopMode::ForGood => {
                self.leave(Left::Yes);
                self.core.close(self.home(), &ending);
            }
        }
        self.core.mailbox.end(ending);
    }

    fn ended(&self, ending: &StopReason) {
        if let Some(local) = self.group() {
            local.failure_stats.ended(ending);
        }
    }

    fn await_restart(&self, ending: &StopReason) {
        self.core.await_restart(self.home());
        if let Owner::Registry(lifecycle) = &self.owner {
            lifecycle.will_restart(ending);
        }
    }

    fn gone(&self, ending: &StopReason) {
        self.leave(Left::Yes);
        self.core.close(self.home(), ending);
        self.core.gone(ending);
        match &self.owner {
            Owner::Group(local, _) => local.change(|roster| roster.living -= 1),
            Owner::Registry(lifecycle) => lifecycle.gone(&self.core, ending),
        }
    }

    fn is_free(&self) -> bool {
        self.core.load() == (0, true)
    }

    fn label(&self) -> String {
        match self.group() {
            Some(local) => format!("{} of {:?}", self.core, local.name),
            None => self.core.to_string(),
        }
    }
}

impl<W: Worker> Ref<W> {
    fn number(&self) -> u64 {
        match &self.0 {
            RefTarget::Here(core) => core.number,
            // Set the highest bit, so that a remote worker's number cannot collide with a local worker's number.
            RefTarget::Remote(remote) => hash(remote.label()) | 1 << 63,
        }
    }

    fn is_up(&self) -> bool {
        match &self.0 {
            RefTarget::Here(core) => core.is_up.load(Ordering::Acquire),
            RefTarget::Remote(remote) => !remote.is_gone(),
        }
    }

    /// Puts a message into the worker's inbox.
    pub(crate) fn push(&self, envelope: MailOf<W>, waits: bool) -> Placed<W> {
        match &self.0 {
            RefTarget::Here(core) => match core.mailbox.push(envelope, waits) {
                Ok(number) => Ok((Place::Own(core.clone()), number)),
                Err((Refusal::Closed, back)) => Err((NotPlaced::Never(NotHappened::NoWorker), back)),
                Err((Refusal::Full, back)) => Err((NotPlaced::Full, back)),
            },
            RefTarget::Remote(remote) => Err((NotPlaced::Elsewhere(remote.clone()), envelope)),
        }
    }
}
