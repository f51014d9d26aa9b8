//! Opens a registry (a set of named workers) on this node, so that the node takes part in it.

use std::any::{TypeId, type_name};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use raft_fleet::batched_comm::error::{MailboxError, SendError};
use raft_fleet::batched_comm::{Address, CallError, Wire};
use raft_fleet::info::{NodeList, NodeState};
use raft_fleet::{AttributeError, Fleet, FleetError};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Registry;
use super::messages::CompareTypes;
use super::nodes::Nodes;
use super::registry_node::{MovableWorker, RegistryNode, RegistrySettings};
use super::saved_state::SavedFormat;
use super::service::Service;
use super::state_slot::Saving;
use crate::context::Context;
use crate::delivery::{message_types, registry_types};
use crate::names::definition::fingerprint;
use crate::names::directory::Mode;
use crate::names::lease::takeover;
use crate::names::run::ProcessId;
use crate::on_drop::OnDrop;
use crate::state_store::StateStore;
use crate::worker::core::{BoxFuture, spawn};
use crate::worker::{Omitted, Origin};
use crate::workers::Workers;

/// The maximum number of waiting calls from other nodes.
const MAILBOX_CAPACITY: usize = 65_536;
/// All nodes must have the same *definition* of a registry: its consistency mode, its kind of worker, and the worker's
/// types. If another node has a different definition, this node waits this long before it returns an error. This node
/// waits because the other node may have stopped already, although the cluster still lists it as active. In that case,
/// the cluster soon updates its list, and the stopped node's definition no longer counts.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a joining node waits for a disconnected node to compare their types. A connected node gets
/// [`AGREEMENT_TIMEOUT`]. If a difference is missed, the nodes refuse each other's calls, as in a partition.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a node cannot take part in a registry.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// [`Workers::shutdown`] was called.
    #[error("these workers are shut down: open the registry {0:?} with new `Workers`")]
    ShutDown(String),
    /// The node does not belong to a cluster.
    #[error(transparent)]
    Fleet(#[from] FleetError),
    /// The registry's name is invalid, or this node takes part in the registry already.
    #[error("cannot open the registry {name:?}, whose name must be valid and not yet in use on this node: {why}")]
    Name {
        /// The name of the registry.
        name: String,
        /// The reason why the name cannot be used.
        #[source]
        why: MailboxError,
    },
    /// This node could not announce to the other nodes that it takes part.
    #[error(transparent)]
    Attribute(#[from] AttributeError),
    /// Another node has defined the registry differently, so two workers could run under the same name.
    #[error(
        "the registry {name:?} is {here:?} here, but {there:?} on node {node}: use the same definition or another \
         name. To join nodes whose registry is available, as it was by default in earlier releases, call \
         `.available()`. To change the mode, stop all nodes"
    )]
    Contradiction {
        /// The name of the registry.
        name: String,
        /// The definition on this node: `available` or `consistent`, the kind of the workers, and a fingerprint of
        /// their types.
        here: String,
        /// The definition on the other node.
        there: String,
        /// The name of the other node.
        node: String,
    },
    /// The worker has a state, which a method's default would drop.
    #[error(
        "cannot open the registry {name:?}: the worker {kind:?} has a `State`, which would be lost {occasion}. \
         Implement `Worker::{method}`, or write `type State = ();`"
    )]
    MissingMethod {
        /// The name of the registry.
        name: String,
        /// The kind of the worker.
        kind: &'static str,
        /// The name of the method.
        method: &'static str,
        /// When the state would be lost.
        occasion: &'static str,
    },
    /// One of the worker's types could lose data when it is encoded.
    #[error("cannot open the registry {name:?}: {why}")]
    UnsafeType {
        /// The name of the registry.
        name: String,
        /// The type, and the correction.
        why: String,
    },
    /// The worker's `Args` or `State` differ on another node, so the nodes would misread each other's data.
    #[error("cannot open the registry {name:?}: {difference}. Undo the change, or use a new name for the registry")]
    OtherTypes {
        /// The name of the registry.
        name: String,
        /// The other node, and how the types of this node (the sender) differ from its types.
        difference: String,
    },
}

impl Workers {
    /// Returns a builder that joins a registry when you await it. From then on, this node can use the registry's names,
    /// and runs its share of the workers. All nodes that take part must use the same registry name, kind of worker, and
    /// consistency mode. Most [changes of the worker's types](crate#changing-a-workers-types) need a new registry name.
    ///
    /// ```no_run
    /// # use std::sync::Arc;
    /// # use fleet_workers::{Failure, MemoryStateStore, Nodes, Registry, MovableWorker, Workers};
    /// # async fn run<Device: MovableWorker>(workers: Workers, fleet: raft_fleet::Fleet) -> Result<(), Failure> {
    /// # let store = Arc::new(MemoryStateStore::default());
    /// let devices: Registry<Device> = workers
    ///     .registry(&fleet, "devices")
    ///     .nodes(Nodes::named("edge-*").except("edge-7"))        // other nodes only use the names
    ///     .state_store(store)                                    // for `me.save(&state)`
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn registry<W: MovableWorker>(&self, fleet: &Fleet, name: &str) -> RegistryBuilder<W> {
        let (mode, nodes, store) = (Mode::Consistent, Nodes::default(), None);
        let (context, fleet, name) = (self.0.clone(), fleet.clone(), name.to_owned());
        RegistryBuilder { context, fleet, name, mode, nodes, store, kind: PhantomData }
    }
}

/// A builder that joins a registry when you await it, from [`Workers::registry`].
#[must_use = "the node joins the registry only when this is awaited"]
pub struct RegistryBuilder<W> {
    context: Arc<Context>,
    fleet: Fleet,
    name: String,
    mode: Mode,
    nodes: Nodes,
    store: Option<Arc<dyn StateStore>>,
    kind: PhantomData<fn() -> W>,
}

impl<W: MovableWorker> RegistryBuilder<W> {
    /// Selects the default mode: two workers never run under the same name, even during a network partition. If a node
    /// cannot reach the cluster, it ends its workers with [`StopReason::LeaseLost`](crate::StopReason::LeaseLost)
    /// within 1.75 s. Other nodes restart these workers only after that time. Calls on the disconnected node return
    /// `CutOff`.
    ///
    /// If the cluster loses the majority of its Raft voters, every node counts as disconnected, and all workers of this
    /// registry end. A worker that then restarts on its node gets its state from
    /// [`Worker::begin_handoff`](crate::Worker::begin_handoff).
    ///
    /// A worker that blocks its thread cannot be stopped, and a paused machine cannot stop its workers in time. Such a
    /// worker gets no further message, but may finish its current work. To be safe in these cases, use
    /// [`WorkerContext::token`](crate::WorkerContext::token) as a fencing token.
    pub fn consistent(mut self) -> Self {
        self.mode = Mode::Consistent;
        self
    }

    /// Keeps workers running while their node is cut off, and restarts those of a crashed node 2 s sooner. The price is
    /// that a name may have two workers for a while.
    ///
    /// A node that is cut off keeps its workers and its share of the names. Its calls about the other side's names time
    /// out. The side with the majority of the Raft voters restarts that node's workers. After the heal, the majority's
    /// workers continue. Each duplicate ends, and passes its state to
    /// [`Worker::resolve_conflict`](crate::Worker::resolve_conflict), which a worker with a state must implement. Only
    /// a worker that was moving when the partition began may lose to its successor in the minority.
    ///
    /// If no side has a majority, the workers of a crashed node are restarted only when there is a majority again.
    pub fn available(mut self) -> Self {
        self.mode = Mode::Available;
        self
    }

    /// Selects the nodes that run workers. The default is all nodes. A node that joins the registry but is not selected
    /// can still use its names. The nodes do not exchange this setting. Each node checks only whether its own name
    /// matches the `nodes` that you pass on that node.
    pub fn nodes(mut self, nodes: Nodes) -> Self {
        self.nodes = nodes;
        self
    }

    /// Sets the store in which workers [save](crate::WorkerContext::save) their state, so that the state survives a
    /// crash. The stores of all nodes must access the same data.
    pub fn state_store(mut self, store: Arc<dyn StateStore>) -> Self {
        self.store = Some(store);
        self
    }

    async fn open(self) -> Result<Registry<W>, RegistryError> {
        let Self { context, fleet, name, mode, nodes, store, .. } = self;
        if let Some((method, occasion)) = omitted_method::<W>(mode) {
            return Err(RegistryError::MissingMethod { name, kind: W::KIND, method, occasion });
        }
        if let Err(why) = registry_types::<W>().check_sizes().and_then(|()| message_types::<W>().check_sizes()) {
            return Err(RegistryError::UnsafeType { name, why });
        }
        if context.is_shut_down() {
            return Err(RegistryError::ShutDown(name));
        }
        fleet.ready().await?;
        let mailbox = fleet.endpoint().mailbox(&format!("names-{name}"), MAILBOX_CAPACITY);
        let mailbox = mailbox.map_err(|why| RegistryError::Name { name: name.clone(), why })?;
        let here = ProcessId { node_id: fleet.node_id(), boot: own_boot(&fleet).await };
        let (sender, inputs) = mpsc::unbounded_channel();
        let (definition, may_serve) = (define::<W>(mode), nodes.contains(fleet.name().as_str()));
        let saving = store.map(|store| Arc::new(Saving { store, format: SavedFormat::of::<W::State>() }));
        let settings = RegistrySettings { mode, definition, types: registry_types::<W>(), may_serve, saving };
        let named = (&*name, mailbox.name().clone());
        let registry = Arc::new(RegistryNode::<W>::new(&fleet, &context, named, here, sender, settings));
        let Some(position) = context.add_shutdown_target(registry.clone()) else {
            return Err(RegistryError::ShutDown(name));
        };
        spawn({
            let (service, context) = (Service::new(registry.clone()), context.clone());
            async move {
                service.run(inputs, mailbox).await;
                context.remove_shutdown_target(position);
            }
        });
        let leaving = Arc::downgrade(&registry);
        fleet.on_leave(move || RegistryNode::leave(leaving.clone()));
        // Close the registry if the caller drops this future. Otherwise the next attempt to open the registry would
        // find its name taken.
        let begun = OnDrop::new({
            let registry = registry.clone();
            move || {
                if Handle::try_current().is_ok() {
                    spawn(async move { registry.close().await });
                }
            }
        });
        // First join as a node that runs no workers. This node must not be assigned any workers until it has checked
        // that all nodes define the registry in the same way.
        let mut outcome = accept_late(registry.join(false).await);
        if outcome.is_ok() {
            outcome = agree(&registry, &name).await;
        }
        if outcome.is_ok() {
            outcome = compare_types(&registry).await;
        }
        if outcome.is_ok() && mode == Mode::Available {
            outcome = accept_late(registry.join(true).await);
        }
        if outcome.is_err() {
            registry.close().await;
        }
        begun.cancel();
        outcome?;
        if mode == Mode::Consistent {
            let registry = registry.clone();
            spawn(async move {
                // Before running workers, wait until all earlier leases (time-limited permissions to run workers) have
                // expired. Checking the list of nodes would not be enough: a recently removed node is no longer listed,
                // but may still hold a lease.
                sleep(takeover(registry.may_have_long_leases())).await;
                let _ = registry.join(true).await;
            });
        }
        Ok(Registry(registry))
    }
}

/// Returns a method whose default would drop the worker's state, and when that would happen.
fn omitted_method<W: MovableWorker>(mode: Mode) -> Option<(&'static str, &'static str)> {
    fn is_omitted<Arguments, F: Future + 'static>(_: impl FnOnce(Arguments) -> F) -> bool {
        TypeId::of::<F>() == TypeId::of::<Omitted<F::Output>>()
    }
    let begins = is_omitted(|worker: &'static mut W| worker.begin_handoff());
    let ends = is_omitted(|(worker, state): (&'static mut W, _)| worker.end_handoff(state, Origin::Moved));
    let resolves = is_omitted(|(worker, state): (&'static mut W, _)| worker.resolve_conflict(state));
    let methods = [
        (begins, "begin_handoff", "whenever the worker moves"),
        (ends, "end_handoff", "whenever the worker moves or restarts"),
        (resolves && mode == Mode::Available, "resolve_conflict", "after a partition"),
    ];
    let found = methods.into_iter().find(|(is_omitted, ..)| *is_omitted && size_of::<W::State>() > 0);
    found.map(|(_, method, occasion)| (method, occasion))
}

fn define<W: MovableWorker>(mode: Mode) -> String {
    fn of<T: Wire>() -> (&'static str, usize) {
        (type_name::<T>(), size_of::<T::Archived>())
    }
    let types = [of::<W::Args>(), of::<W::Message>(), of::<W::Reply>(), of::<W::State>()];
    let mode_name = if mode == Mode::Consistent { "consistent" } else { "available" };
    format!("{mode_name} {} {:016x}", W::KIND, fingerprint(W::KIND, &types))
}

/// Handles the result of announcing that this node takes part. A timeout counts as success, because the node keeps
/// retrying in the background until the cluster has recorded the announcement. So the node joins the registry in any
/// case. Returning an error would leave the caller without a handle to that registry.
fn accept_late(outcome: Result<(), AttributeError>) -> Result<(), RegistryError> {
    match outcome {
        Ok(()) | Err(AttributeError::Late { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns an error if another node has defined the registry differently.
async fn agree<W: MovableWorker>(registry: &RegistryNode<W>, name: &str) -> Result<(), RegistryError> {
    let mut nodes = registry.listed.clone();
    let agreed = nodes.wait_for(|list| registry.contradiction(list).is_none());
    if timeout(AGREEMENT_TIMEOUT, agreed).await.is_ok() {
        return Ok(());
    }
    let Some((node, there)) = registry.contradiction(&registry.listed.get()) else { return Ok(()) };
    let (name, here) = (name.to_owned(), registry.settings.definition.clone());
    Err(RegistryError::Contradiction { name, here, there, node })
}

/// Returns an error if another node of the registry refuses the types of this node's worker.
async fn compare_types<W: MovableWorker>(registry: &Arc<RegistryNode<W>>) -> Result<(), RegistryError> {
    let list = registry.listed.get();
    let mut calls = JoinSet::new();
    for listed in list.nodes.iter() {
        // A draining node counts, because its workers may move here.
        let is_running = matches!(listed.info.state, NodeState::Active | NodeState::Draining);
        if is_running
            && listed.info.node_id != registry.here.node_id
            && registry.announced(listed).is_some_and(|(_, definition)| definition == registry.settings.definition)
            && let Ok(node) = listed.info.name.parse()
        {
            let (registry, to) = (registry.clone(), Address { node, mailbox: registry.mailbox.clone() });
            let process = ProcessId { node_id: listed.info.node_id, boot: listed.info.boot };
            let within = if registry.address(process).is_some() { AGREEMENT_TIMEOUT } else { COMPARISON_TIMEOUT };
            calls.spawn(async move { registry.call_node(&to, &CompareTypes, within).await });
        }
    }
    while let Some(answer) = calls.join_next().await {
        if let Ok(Err(CallError::NotSent(SendError::Encode(refusal)))) = answer {
            return Err(RegistryError::OtherTypes { name: registry.name.to_string(), difference: refusal.reason });
        }
    }
    Ok(())
}

/// Returns how many times this node has been started, according to the cluster's list of nodes.
async fn own_boot(fleet: &Fleet) -> u64 {
    let mut nodes = fleet.subscribe_nodes();
    let own = |list: &Arc<NodeList>| {
        let node = list.get(fleet.name().as_str())?;
        (node.instance == fleet.endpoint().instance()).then_some(node.info.boot)
    };
    nodes.wait_for_some(own).await.unwrap_or(0)
}

impl<W: MovableWorker> IntoFuture for RegistryBuilder<W> {
    type Output = Result<Registry<W>, RegistryError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.open())
    }
}
