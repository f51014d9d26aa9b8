//! Builders for groups.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::balance::{Balance, Choose, Rule};
use crate::config::{DEFAULT_GRACE, DEFAULT_INBOX, LOOK_EVERY};
use crate::context::Context;
use crate::error::GroupError;
use crate::group::{Group, some_started};
use crate::local_group::{GroupSetup, LocalGroup};
use crate::on_drop::OnDrop;
use crate::sizing::{Size, Sizing};
use crate::stop_reason::StopReason;
use crate::supervisor::{Leave, Restart, Strategy};
use crate::supervisor_task::SupervisorHandle;
use crate::worker::Worker;
use crate::worker::core::BoxFuture;

/// A builder for a group, returned by [`Workers::make_group`](crate::Workers::make_group). Await the builder to create
/// the group. If you drop the future before it completes, the group is removed.
#[must_use = "the group is only made when you await this builder"]
pub struct GroupBuilder<W: Worker> {
    context: Arc<Context>,
    name: String,
    rule: Rule<W::Message>,
    run: Option<(W::Args, Size)>,
    strategy: Strategy,
    restart: Restart,
    inbox: usize,
    grace: Duration,
}

impl<W: Worker> GroupBuilder<W> {
    pub(crate) fn new(context: Arc<Context>, name: &str) -> Self {
        let (rule, run, inbox, grace) = (Rule::Simple(Balance::default()), None, DEFAULT_INBOX, DEFAULT_GRACE);
        let (strategy, restart) = (Strategy::default(), Restart::default());
        Self { context, name: name.to_owned(), rule, run, strategy, restart, inbox, grace }
    }

    /// Sets the members' start arguments and the number of members. `count` is a number or a range such as `10..=100`.
    /// With a range, the group adjusts its size to its load (see [`Size`]). If you do not call `run`, the group starts
    /// no members itself, but existing workers can join it.
    pub fn run(mut self, args: W::Args, count: impl Into<Size>) -> Self {
        self.run = Some((args, count.into()));
        self
    }

    /// Sets how the group distributes its messages. By default, any idle member takes the next message.
    pub fn balance(mut self, balance: Balance) -> Self {
        self.rule = Rule::Simple(balance);
        self
    }

    /// Sends all messages with the same key to the same member, as long as that member is in the group. Example:
    /// `.by_key(|job| &job.user)`. The group needs a fixed size.
    pub fn by_key<K: Hash + ?Sized>(mut self, key: impl Fn(&W::Message) -> &K + Send + Sync + 'static) -> Self {
        self.rule = Rule::key(key);
        self
    }

    /// Sets a custom rule that chooses the member for each message.
    pub fn choose(mut self, rule: impl Choose<W::Message>) -> Self {
        self.rule = Rule::Own(Box::new(rule));
        self
    }

    /// Sets which other members are also restarted when one member is restarted. If you create the group through
    /// [`Workers::together`](crate::Workers::together), the strategy passed to `together` applies instead.
    pub fn strategy(mut self, strategy: Strategy) -> Self {
        self.strategy = strategy;
        self
    }

    /// Sets the restart policy: when a member is restarted, with what backoff, and how often. Example:
    /// `OnFailure.back_off(a..b).at_most(5, minute)`. By default, a member is always restarted, with
    /// [`DEFAULT_BACK_OFF`](crate::limits::DEFAULT_BACK_OFF). If you create the group through `Workers::together`, the policy
    /// of [`Together::restart`] applies instead.
    pub fn restart(mut self, restart: impl Into<Restart>) -> Self {
        self.restart = restart.into();
        self
    }

    /// Sets how many messages each inbox holds. The default is [`DEFAULT_INBOX`], and the minimum is 1. If the members
    /// share a common queue, `max_messages` is the capacity of that queue.
    pub fn inbox(mut self, max_messages: usize) -> Self {
        self.inbox = max_messages.max(1);
        self
    }

    /// Sets the grace period: how long a member may take to stop. The default is [`DEFAULT_GRACE`]. Choose a period
    /// that is longer than a member ever needs to handle one message.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Makes the group under a supervisor, which may also supervise other groups. `rank` is the group's position in the
    /// start order of these groups.
    async fn make(self, supervisor: SupervisorHandle, rank: usize) -> Result<Group<W>, GroupError> {
        let Self { context, name, rule, run, inbox, .. } = self;
        let local = LocalGroup::of(&context, &name);
        let (args, size) = run.map_or((None, Size::from(0)), |(args, size)| (Some(Arc::new(args)), size));
        let has_args = args.is_some();
        if matches!(rule, Rule::Key(_)) && size.0.start() < size.0.end() {
            return Err(GroupError::KeysWithRange(name));
        }
        if !local.make(rule, GroupSetup { supervisor, rank, args, inbox, sizing: JoinSet::new(), position: None }) {
            return Err(GroupError::AlreadyMade(name));
        }
        let undo = unmake_on_drop(&local);
        let position = context.add_shutdown_target(local.clone());
        local.setup(|setup| setup.position = position);
        if position.is_none() {
            return Err(GroupError::ShutDown(name));
        }
        let count = *size.0.start();
        let starting = if has_args { local.request_resize(count, None).await?.started } else { Vec::new() };
        local.made();
        some_started(starting).await.map_err(|why| GroupError::StartFailed { group: name, why })?;
        if count < *size.0.end() {
            local.size_by_load(Sizing::new(size.0));
        }
        undo.cancel();
        Ok(Group(local))
    }
}

/// A guard that removes a group if its creation fails or is cancelled.
type Undo = OnDrop<Box<dyn FnOnce() + Send>>;

fn unmake_on_drop<W: Worker>(local: &Arc<LocalGroup<W>>) -> Undo {
    let local = local.clone();
    OnDrop::new(Box::new(move || local.unmake()))
}

impl<W: Worker> LocalGroup<W> {
    fn size_by_load(self: &Arc<Self>, mut sizing: Sizing) {
        let local = Arc::downgrade(self);
        let checks = async move {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                let Some(local) = local.upgrade() else { return };
                if !local.is_majority_up() {
                    continue; // Half or more of the members are failing, so new ones would probably fail, too.
                }
                if let Some(count) = sizing.check(local.load()) {
                    // Set no timeout, so that a surplus member can always finish its current job.
                    let leave = Leave { ending: StopReason::Stopped, finish: None, grace: None };
                    let _ = local.request_resize(count, Some(leave)).await;
                }
            }
        };
        self.setup(|setup| setup.sizing.spawn(Box::pin(checks) as BoxFuture<()>));
    }
}

impl<W: Worker> IntoFuture for GroupBuilder<W> {
    type Output = Result<Group<W>, GroupError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let supervisor =
                SupervisorHandle::new(self.strategy, self.restart.clone(), self.grace, self.context.clone());
            self.make(supervisor, 0).await
        })
    }
}

type MakeOne = Box<dyn FnOnce(SupervisorHandle, usize) -> BoxFuture<Result<Undo, GroupError>> + Send>;

/// A builder for several groups that share one supervisor. The groups may have different kinds of workers.
/// [`Workers::together`](crate::Workers::together) returns this builder. The groups start in the order in which they
/// were added, and stop in reverse order.
#[must_use = "the groups only start when you await this builder"]
pub struct Together {
    context: Arc<Context>,
    strategy: Strategy,
    restart: Restart,
    grace: Duration,
    groups: Vec<MakeOne>,
}

impl Together {
    pub(crate) fn new(context: Arc<Context>, strategy: Strategy) -> Self {
        Self { context, strategy, restart: Restart::default(), grace: DEFAULT_GRACE, groups: Vec::new() }
    }

    /// Adds a group.
    pub fn group<W: Worker>(mut self, group: GroupBuilder<W>) -> Self {
        self.groups.push(Box::new(|supervisor, rank| {
            Box::pin(async move { Ok(unmake_on_drop(&group.make(supervisor, rank).await?.0)) })
        }));
        self
    }

    /// Sets the restart policy: when a member is restarted, with what backoff, and how often.
    pub fn restart(mut self, restart: impl Into<Restart>) -> Self {
        self.restart = restart.into();
        self
    }

    /// Sets the grace period: how long a member may take to stop. The default is [`DEFAULT_GRACE`].
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }
}

impl IntoFuture for Together {
    type Output = Result<(), GroupError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Self { context, strategy, restart, grace, groups } = self;
            let supervisor = SupervisorHandle::new(strategy, restart, grace, context);
            // If this future is dropped before it completes, the guards in this list remove the groups that were
            // already made.
            let mut made = Vec::new();
            for (rank, make) in groups.into_iter().enumerate() {
                made.push(make(supervisor.clone(), rank).await?);
            }
            made.into_iter().for_each(OnDrop::cancel);
            Ok(())
        })
    }
}
