//! Builds `Workers` whose groups can have members on any node of a fleet (a cluster).

use std::any::type_name;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use checked_locks::Mutex;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::error::MailboxError;
use raft_fleet::batched_comm::{Mailbox, Wire};
use tokio::task::JoinSet;

use super::group::RemoteGroup;
use super::kind::{Kind, KindOf};
use super::messages::{GROUPS_MAILBOX, REPORTS_MAILBOX};
use super::net::{Net, receive_reports, report_groups, serve};
use crate::context::Ended;
use crate::delivery::message_types;
use crate::local_group::RemoteLookup;
use crate::worker::Worker;
use crate::workers::{Workers, WorkersBuilder};

/// The maximum number of messages from other nodes that can wait for this node's workers. Further messages are refused.
const MAILBOX_CAPACITY: usize = 65_536;

/// A builder for [`Workers`] whose groups can have members on any node of a fleet. [`WorkersBuilder::fleet`] returns
/// this builder.
#[must_use = "this builder does nothing until you call `start`"]
pub struct FleetWorkersBuilder {
    builder: WorkersBuilder,
    fleet: Fleet,
    kinds: BTreeMap<String, (&'static str, Arc<dyn Kind>)>,
    /// One function per kind of worker. Each function adds a shared resource to the builder. Groups of that kind use
    /// the resource to reach their members on other nodes.
    reaches: Vec<SetReach>,
    /// The error that `start` returns if several worker types have the same kind.
    twice: Option<FleetWorkersError>,
}

type SetReach = Box<dyn FnOnce(WorkersBuilder, &Arc<Net>) -> WorkersBuilder + Send>;

/// Why `Workers` could not start on a fleet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FleetWorkersError {
    /// Two worker types have the same kind, so other nodes could not tell them apart.
    #[error("{one} and {other} are both of kind {kind:?}: change one type's `Worker::KIND`, or use `kind_as`")]
    SameKind {
        /// The kind.
        kind: String,
        /// One type.
        one: &'static str,
        /// The other type.
        other: &'static str,
    },
    /// This node already has `Workers` that use the fleet, or the node is shut down.
    #[error("this node can have only one `Workers` that uses the fleet: {0}")]
    Mailbox(MailboxError),
}

impl From<MailboxError> for FleetWorkersError {
    fn from(error: MailboxError) -> Self {
        Self::Mailbox(error)
    }
}

impl WorkersBuilder {
    /// Lets groups have members on all nodes of this fleet. On each node, declare the worker types with
    /// [`kind`](FleetWorkersBuilder::kind). Groups with the same name and kind then form one group, no matter which
    /// nodes made them.
    ///
    /// ```no_run
    /// # use fleet_workers::{Balance, Each, Failure, Workers};
    /// # async fn run(fleet: raft_fleet::Fleet) -> Result<(), Failure> {
    /// let workers = Workers::builder().fleet(&fleet).kind::<Each<String, u64>>().start().await?;
    /// let lengths = workers.make_pool("lengths", 10, |text: String| async move { text.len() as u64 });
    /// lengths.balance(Balance::Near).await?; // on some nodes, or on all
    /// assert_eq!(workers.group::<Each<String, u64>>("lengths").ask_one("abc".to_owned()).await?, 3);
    /// # Ok(()) }
    /// ```
    pub fn fleet(self, fleet: &Fleet) -> FleetWorkersBuilder {
        let (kinds, reaches) = (BTreeMap::new(), Vec::new());
        FleetWorkersBuilder { builder: self, fleet: fleet.clone(), kinds, reaches, twice: None }
    }
}

impl FleetWorkersBuilder {
    /// Lets workers of this kind get messages from other nodes. Their messages and replies must implement [`Wire`]. All
    /// types that derive rkyv's traits do, for example the types defined with
    /// [`messages!`](raft_fleet::rafted_value::messages).
    pub fn kind<W: Worker<Message: Wire, Reply: Wire>>(self) -> Self {
        self.kind_as::<W>(W::KIND)
    }

    /// Like [`Self::kind`], but uses the name `kind` instead of [`Worker::KIND`]. All worker types that are made from
    /// closures ([`Each`](crate::Each)) have the same `KIND`, so use this method if you have several of them.
    pub fn kind_as<W: Worker<Message: Wire, Reply: Wire>>(mut self, kind: &str) -> Self {
        let known = self.kinds.insert(kind.to_owned(), (type_name::<W>(), Arc::new(KindOf::<W>(PhantomData))));
        let other = type_name::<W>();
        if let Some((one, _)) = known.filter(|(one, _)| *one != other) {
            let kind = kind.to_owned();
            self.twice.get_or_insert(FleetWorkersError::SameKind { kind, one, other });
        }
        let kind = kind.to_owned();
        self.reaches.push(Box::new(move |builder, net| {
            let net = net.clone();
            let types = message_types::<W>();
            let reach =
                move |group: &str| Arc::new(RemoteGroup::new(&net, (kind.clone(), group.to_owned()), types)) as _;
            builder.resource(RemoteLookup::<W>(Box::new(reach)))
        }));
        self
    }

    /// See [`WorkersBuilder::resource`].
    pub fn resource<T: Send + Sync + 'static>(mut self, resource: T) -> Self {
        self.builder = self.builder.resource(resource);
        self
    }

    /// See [`WorkersBuilder::on_end`].
    pub fn on_end(mut self, on_end: impl Fn(&Ended) + Send + Sync + 'static) -> Self {
        self.builder = self.builder.on_end(on_end);
        self
    }

    /// Returns the `Workers`, which have no groups yet. This node learns of the groups on other nodes shortly
    /// afterwards. Until then, messages to those groups wait.
    pub async fn start(self) -> Result<Workers, FleetWorkersError> {
        let Self { builder, fleet, kinds, reaches, twice } = self;
        if let Some(error) = twice {
            return Err(error);
        }
        let mailbox = |name| fleet.endpoint().mailbox(name, MAILBOX_CAPACITY);
        let (groups, reports): (Mailbox, Mailbox) = (mailbox(GROUPS_MAILBOX)?, mailbox(REPORTS_MAILBOX)?);
        let names = (groups.name().clone(), reports.name().clone());
        let kinds = kinds.into_iter().map(|(name, (_, kind))| (name, kind)).collect();
        let undelivered_queue = builder.0.undelivered_queue.clone();
        let net = Net::new(fleet.endpoint().clone(), names, fleet.subscribe_nodes(), kinds, undelivered_queue);
        let net = Arc::new(net);
        let builder = reaches.into_iter().fold(builder, |builder, reach| reach(builder, &net));
        let workers = builder.resource(Tasks::default()).start();
        let context = Arc::downgrade(&workers.0);
        let leaving = Arc::downgrade(&net);
        fleet.on_leave(move || Net::leave(leaving.clone()));
        if let Some(Tasks(tasks)) = workers.0.find() {
            let mut tasks = tasks.lock();
            tasks.spawn(serve(net.clone(), context.clone(), groups));
            tasks.spawn(receive_reports(net.clone(), context.clone(), reports));
            tasks.spawn(report_groups(net, context));
        }
        Ok(workers)
    }
}

/// Background tasks that are aborted when the last clone of the `Workers` is dropped.
#[derive(Default)]
struct Tasks(Mutex<JoinSet<()>>);
