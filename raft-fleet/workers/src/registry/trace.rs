//! Logs a registry's decisions about the workers on this node. Routine events have the level `debug`, because a node
//! can start many thousands of workers per second.

use tracing::{debug, warn};

use crate::names::call::{Effect, EndReason};

pub(super) fn trace(registry: &str, effect: &Effect) {
    let routine = |worker: &str, token: u64, what: &str| debug!(registry, worker, token, "{what}");
    match effect {
        Effect::Start { name, token, previous: None, .. } => routine(name, *token, "starting a new worker"),
        Effect::Start { name, token, state: Some(_), .. } => routine(name, *token, "moving a worker to this node"),
        Effect::Start { name, token, .. } => routine(name, *token, "restarting a lost worker"),
        Effect::Freeze { name, token } => routine(name, *token, "pausing a worker for a move"),
        Effect::Resume { name, token } => routine(name, *token, "resuming a worker whose move has failed"),
        Effect::End { name, token, why } => match why {
            EndReason::Moved => routine(name, *token, "ending a worker that has moved"),
            EndReason::Replaced => routine(name, *token, "ending a worker that was replaced"),
            EndReason::Unregistered => routine(name, *token, "ending a worker that was unregistered"),
            EndReason::Conflict => {
                warn!(registry, worker = &**name, token = *token, "ending a worker that has lost a name conflict");
            }
        },
        Effect::Stop { .. } => warn!(registry, "ending all workers on this node, which could not renew its lease"),
        Effect::Call { .. } | Effect::Reply { .. } => {}
    }
}
