//! Starts a named worker on this node, and cleans up after it has ended.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::registry_node::{Input, MovableWorker, RegistryNode};
use super::state_slot::StateSlot;
use crate::guard::catch_panic;
use crate::handover::{LifecycleHandler, StartParams};
use crate::lease_timer::LeaseTimer;
use crate::names::call::Event;
use crate::names::run::{Bytes, Name};
use crate::stop_reason::StopReason;
use crate::supervisor_task::NewWorker;
use crate::sync::{AtomicBool, Mutex};
use crate::wire::read;
use crate::worker::core::{BoxFuture, Core, StateSaver, spawn};
use crate::worker::{Failure, Origin, Worker};

/// The lifecycle handler of one named worker. To save memory, the handler has no task of its own: there can be a
/// million workers.
struct NamedWorker<W: Worker> {
    /// This is a weak reference, because the registry holds all workers.
    registry: Weak<RegistryNode<W>>,
    name: Name,
    token: u64,
    /// Whether this is a new registration, as opposed to a worker that moves or is restarted after a crash.
    is_first: bool,
    has_started: AtomicBool,
    slot: Option<Arc<StateSlot>>,
    /// The state that another node has handed over. The worker gets it when it first starts on this node.
    state: Mutex<Option<W::State>>,
}

impl<W: MovableWorker> RegistryNode<W> {
    /// Prepares a worker that must start now. `is_first` is true if the name is being newly registered, and false if
    /// the worker moves or is restarted. Returns `None` if this node may not start workers, or if the arguments or the
    /// state cannot be decoded.
    pub(super) fn prepare(
        self: &Arc<Self>,
        name: Name,
        (token, is_first): (u64, bool),
        args: Bytes,
        state: Option<Bytes>,
        lease: Option<Arc<LeaseTimer>>,
    ) -> Option<NewWorker> {
        if !self.mark_starting(&name, token) {
            return None;
        }
        let decoded = catch_panic(|| decode::<W>(&args, state.as_deref()));
        let decoded = decoded.unwrap_or_else(|| Err("decoding its arguments or its state panicked".to_owned()));
        if let Err(why) = &decoded {
            tracing::warn!(registry = &*self.name, "cannot read the arguments or the state of {name:?}: {why}");
            self.did_not_start(&name, token, why);
        }
        let (args, state) = decoded.ok()?;
        let store = self.settings.store.clone();
        let slot = store.map(|store| Arc::new(StateSlot::new(store, &self.name, &name, token, is_first)));
        let (registry, has_started, state) = (Arc::downgrade(self), AtomicBool::new(false), Mutex::new(state));
        let named = NamedWorker { registry, name: name.clone(), token, is_first, has_started, slot, state };
        let (core, worker) = self.hosting.prepare::<W>(name, Arc::new(args), Arc::new(named));
        core.mailbox.set_lease(lease);
        Some(worker)
    }
}

fn decode<W: MovableWorker>(args: &[u8], state: Option<&[u8]>) -> Result<(W::Args, Option<W::State>), String> {
    // Empty bytes mean that there is no state.
    let state = state.filter(|state| !state.is_empty()).map(read::<W::State>).transpose()?;
    Ok((read::<W::Args>(args)?, state))
}

impl<W: MovableWorker> LifecycleHandler<W> for NamedWorker<W> {
    fn params(self: Arc<Self>, instance: u64) -> BoxFuture<Result<StartParams<W>, Failure>> {
        Box::pin(async move {
            let state = self.state.lock().take().map(|state| (state, Origin::Moved));
            // Check that the worker may still start: this node may have stopped all its workers since `prepare`.
            let registry = self.registry.upgrade().filter(|registry| registry.has(&self.name, self.token));
            let registry = registry.ok_or("its node no longer runs workers")?;
            let state_saver = self.slot.clone().map(|slot| slot as Arc<dyn StateSaver<W>>);
            let mut params = StartParams { token: self.token, state, state_saver, may_run: None };
            if instance > 1 {
                let (answer, answered) = oneshot::channel();
                let _ = registry.inputs.send(Input::Token(self.name.clone(), answer));
                params.token = answered.await?;
                let (worker, token) = (&*self.name, params.token);
                tracing::debug!(registry = &*registry.name, worker, token, "restarting a failed worker");
            }
            Ok(params)
        })
    }

    fn started(&self, core: &Arc<Core<W>>) {
        let is_known = self.has_started.swap(true, Ordering::Relaxed);
        if let Some(registry) = self.registry.upgrade().filter(|_| !is_known) {
            registry.add(&self.name, self.token, core);
            registry.notify(Event::Started { name: self.name.clone(), token: self.token, result: Ok(()) });
        }
    }

    fn will_restart(&self, ending: &StopReason) {
        if let Some(registry) = self.registry.upgrade() {
            tracing::debug!(
                registry = &*registry.name,
                worker = &*self.name,
                "a worker will restart, because {ending}"
            );
        }
    }

    /// Reports the end of the worker, and deletes its saved state if no node will start it again.
    fn gone(&self, core: &Core<W>, ending: &StopReason) {
        let Some(registry) = self.registry.upgrade() else { return };
        let is_over = if self.has_started.load(Ordering::Relaxed) {
            registry.has_gone(&self.name, self.token, core, ending.clone())
        } else {
            let why = if let StopReason::StartFailed(why) = ending { why.clone() } else { ending.to_string() };
            registry.did_not_start(&self.name, self.token, &why);
            self.is_first
        };
        if let Some(slot) = self.slot.clone().filter(|_| is_over)
            && Handle::try_current().is_ok()
        {
            spawn(async move { slot.delete().await });
        }
    }
}
