//! Starts a named worker on this node, and cleans up after it has ended.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use checked_locks::{AtomicBool, Mutex};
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
use crate::wire::read;
use crate::worker::core::{BoxFuture, Core, StateOf, StateSaver, spawn};
use crate::worker::{Failure, Origin, Worker};

/// The lifecycle handler of one named worker. To save memory, the handler has no task of its own: there can be a
/// million workers.
struct NamedWorker<W: Worker> {
    /// This is a weak reference, because the registry holds all workers.
    registry: Weak<RegistryNode<W>>,
    name: Name,
    token: u64,
    has_started: AtomicBool,
    slot: Option<Arc<StateSlot>>,
    /// The state that another node has handed over. The worker gets it when it first starts on this node.
    state: Mutex<Option<W::State>>,
    /// The token of the run that this one replaces; `None` for a new registration.
    previous: Option<u64>,
}

impl<W: MovableWorker> RegistryNode<W> {
    /// Prepares a worker that must start now. Returns `None` if this node may not start workers, or if the arguments
    /// or the state cannot be decoded.
    pub(super) fn prepare(
        self: &Arc<Self>,
        name: Name,
        (token, previous): (u64, Option<u64>),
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
        let slot = self.slot(&name, token, previous.is_none()).map(Arc::new);
        let (registry, has_started, state) = (Arc::downgrade(self), AtomicBool::new(false), Mutex::new(state));
        let named = NamedWorker { registry, name: name.clone(), token, has_started, slot, state, previous };
        let (core, worker) = self.hosting.prepare::<W>(name, Arc::new(args), Arc::new(named));
        core.mailbox.set_lease(lease);
        Some(worker)
    }
}

impl<W: Worker> RegistryNode<W> {
    pub(super) fn slot(&self, name: &str, token: u64, is_first: bool) -> Option<StateSlot> {
        self.settings.saving.clone().map(|saving| StateSlot::new(saving, &self.name, name, token, is_first))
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

    fn take_left(&self) -> Option<StateOf<W>> {
        let (run, left) = self.registry.upgrade()?.left_states.lock().remove(&self.name)?;
        (Some(run) == self.previous).then_some(left)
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

    /// Reports the end of the worker. If no node will start it again, first deletes its saved state.
    fn gone(&self, core: &Core<W>, ending: &StopReason) {
        let Some(registry) = self.registry.upgrade() else { return };
        if !self.has_started.load(Ordering::Relaxed) {
            let why = if let StopReason::StartFailed(why) = ending { why.clone() } else { ending.to_string() };
            return registry.did_not_start(&self.name, self.token, &why);
        }
        if let Some(state) = core.swap_left_state(None) {
            let instance = self.slot.as_ref().map_or(self.token, |slot| slot.latest());
            registry.left_states.lock().insert(self.name.clone(), (self.token, (instance, state)));
        }
        let Some((ended, is_over)) = registry.has_gone(&self.name, self.token, core, ending.clone()) else { return };
        let Some(slot) = self.slot.clone().filter(|_| is_over && Handle::try_current().is_ok()) else {
            return registry.notify(ended);
        };
        spawn(async move {
            slot.delete(|| !registry.inputs.is_closed()).await;
            registry.notify(ended);
        });
    }
}
