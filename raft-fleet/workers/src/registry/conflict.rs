//! Resolves name conflicts. After a network partition, two workers can have the same name. One worker then ends, and
//! hands its state to the worker that keeps the name.

use std::sync::Arc;

use raft_fleet::batched_comm::encode;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::messages::{HandedOverState, Taken};
use super::registry_node::{MovableWorker, PAUSE, RegistryNode};
use super::termination::forward_inbox;
use crate::config::DEFAULT_GRACE;
use crate::handover::Paused;
use crate::names::run::Name;
use crate::stop_reason::StopReason;
use crate::wire::read;
use crate::worker::Handoff;
use crate::worker::core::{Core, Ref};

impl<W: MovableWorker> RegistryNode<W> {
    /// Ends a worker that has lost a name conflict. The winner, `successor`, gets the loser's state and the messages in
    /// the loser's inbox.
    pub(super) async fn yield_name(&self, name: &Name, core: &Arc<Core<W>>, successor: &Ref<W>) {
        let until = Instant::now() + DEFAULT_GRACE;
        let Ok(Some(paused)) = timeout_at(until, Paused::new(core)).await else { return };
        if let Ok(Some(Ok(Handoff::Resume(state)))) = timeout_at(until, paused.begin_handoff()).await
            && let Ok(state) = encode(&state).inspect_err(|error| self.warn_of_lost_state(name, &error.to_string()))
        {
            let handed_over = HandedOverState { name: name.to_string(), state: state.to_vec() };
            while !self.send_state(&handed_over, until).await {
                if Instant::now() + PAUSE >= until {
                    self.warn_of_lost_state(name, "the other worker is unreachable, or cannot read the state");
                    break;
                }
                sleep(PAUSE).await;
            }
        }
        forward_inbox(core, successor, &StopReason::Conflict).await;
        paused.die(StopReason::Conflict).await;
    }

    fn warn_of_lost_state(&self, name: &str, why: &str) {
        tracing::warn!(registry = &*self.name, "{name:?} has lost a name conflict, and its state is dropped: {why}");
    }

    /// Sends the state to the worker that keeps the name. Returns `false` if sending failed. The caller can then retry.
    async fn send_state(&self, handed_over: &HandedOverState, until: Instant) -> bool {
        match self.find(&handed_over.name, until).await {
            Ok(Some(run)) if run.host == self.here => self.resolve_conflict(handed_over).await,
            Ok(Some(run)) => {
                let Some(address) = self.address(run.host) else { return false };
                let within = until.saturating_duration_since(Instant::now());
                self.call_node(&address, handed_over, within).await.is_ok_and(|Taken(taken)| taken)
            }
            // The name was unregistered meanwhile.
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Passes the state of a name conflict's loser to the winner, which runs on this node.
    pub(super) async fn resolve_conflict(&self, handed_over: &HandedOverState) -> bool {
        let (Some(core), Ok(theirs)) = (self.worker(&handed_over.name), read::<W::State>(&handed_over.state)) else {
            return false;
        };
        match timeout(DEFAULT_GRACE, Paused::new(&core)).await {
            Ok(Some(paused)) => paused.resolve_conflict(theirs).await.is_some(),
            _ => false,
        }
    }
}
