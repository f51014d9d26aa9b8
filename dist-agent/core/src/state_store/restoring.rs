//! Restores the states of workers from a backup, in the same cluster or in another one.

use std::time::Duration;

use rafted_value::{decode, encode};

use super::{SavedState, StateCommand, StateReply, WorkerState};
use crate::agent::Agent;
use crate::agents::{Agents, Restorer, UntypedAgents};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::AgentCell;

/// The maximum number of attempts to restore a state. An attempt fails if the worker restarts during it.
const MAX_RESTORES: u32 = 8;

/// Whether `key`, a key from a backup, belongs to an agent that holds the state of a worker. Such agents are restored
/// with [`restore`].
pub fn is_state(key: &str) -> bool {
    AgentId::from_stored(key).is_ok_and(|id| id.module() == WorkerState::MODULE)
}

/// Restores a state from a backup, and returns whether it was written.
///
/// Each time a worker starts, it gets a *fencing token* that is higher than its earlier tokens. The state store refuses
/// a command whose token is lower than the highest token that it has seen for that worker.
///
/// The tokens in the backup are dropped. They may come from another cluster, and be higher than this cluster's tokens.
/// The store would then refuse the worker's commands. If this cluster already has a token for the worker, that token is
/// kept. So the store still refuses commands from earlier starts of the worker.
pub async fn restore(
    agents: &Agents,
    key: &str,
    cell: Vec<u8>,
    replace: bool,
    timeout: Duration,
) -> Result<bool, AgentError> {
    let id = AgentId::from_stored(key)?;
    let Some((cell, state)) = without_tokens(&cell) else {
        return Restorer::new(agents).restore(key, cell, replace, timeout).await;
    };
    let worker = agents.agent::<WorkerState>(id.quota(), id.key())?;
    for _ in 0..MAX_RESTORES {
        match worker.query(()).timeout(timeout).await {
            Ok(_) if !replace => return Ok(false),
            Ok(WorkerState { greatest: token, .. }) => {
                let save = StateCommand::Save(SavedState { token, state: state.clone() });
                let save = encode(&save).map_err(|error| AgentError::TooLarge { reason: error.to_string() })?;
                // Unlike the worker's handle, this method also works while the restore blocks the clients.
                let reply =
                    UntypedAgents::new(agents).command_from(Caller::Program, &id, save.to_vec(), None, timeout).await?;
                if matches!(decode(&reply), Ok(StateReply::Done { .. })) {
                    return Ok(true);
                }
            }
            Err(AgentError::AgentNotFound { .. }) => {
                if Restorer::new(agents).restore(key, cell.clone(), false, timeout).await? {
                    return Ok(true);
                }
            }
            Err(error) => return Err(error),
        }
    }
    Err(AgentError::not_happened(format!("the worker of {id} keeps restarting: restore it later")))
}

/// Removes the fencing tokens from `cell`, an encoded agent from a backup. Returns two results. The first is the whole
/// cell, with its tokens set to 0; `restore` uses it to create a missing agent. The second is only the worker's saved
/// state, or empty if there is none; `restore` uses it to update an existing agent. Returns `None` if the cell's
/// version is not `WorkerState::VERSION`, or if the cell cannot be decoded.
fn without_tokens(cell: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut cell = AgentCell::from_saved(cell).ok().filter(|cell| cell.version == WorkerState::VERSION)?;
    let WorkerState { saved, .. } = decode(cell.state.as_ref()?).ok()?;
    let saved = saved.map(|saved| SavedState { token: 0, ..saved });
    let state = saved.as_ref().map(|saved| saved.state.clone()).unwrap_or_default();
    cell.state = Some(encode(&WorkerState { greatest: 0, saved }).ok()?.to_vec());
    Some((cell.to_saved().ok()?, state))
}

#[cfg(test)]
mod tests {
    use super::super::tests::command;
    use super::*;
    use crate::stored::message::Activation;
    use crate::stored::timers::Schedule;

    #[test]
    fn a_restored_state_accepts_lower_tokens_than_those_in_the_backup() {
        let saved = || SavedState { token: 90 << 24, state: vec![1, 2, 3] };
        for (kept, left) in [(None, vec![]), (Some(saved()), saved().state)] {
            let state = encode(&WorkerState { greatest: 99 << 24, saved: kept }).unwrap().to_vec();
            let activation = Activation { incarnation: 5, reservation: 6 };
            let cell = AgentCell {
                activation,
                version: 1,
                tick_millis: 7,
                schedule: Schedule::Idle,
                state: Some(state),
                outbox: None,
                name: 0,
                form: 0,
                extras: None,
                rows: Default::default(),
            };
            let (restored, state) = without_tokens(&cell.to_saved().unwrap()).unwrap();
            let restored = AgentCell::from_saved(&restored).unwrap();
            let mut worker = Some(decode::<WorkerState>(restored.state.as_ref().unwrap()).unwrap());
            assert_eq!(
                (state, AgentCell { state: None, ..restored }),
                (left.clone(), AgentCell { state: None, ..cell })
            );
            assert!(command(&mut worker, StateCommand::Open { token: 3 << 24 }));
            let kept = worker.as_ref().and_then(|worker| worker.saved.clone()).map(|saved| saved.state);
            assert_eq!(kept.unwrap_or_default(), left);
            assert!(
                !command(&mut worker, StateCommand::Open { token: 2 << 24 }),
                "after the first start, older tokens are refused"
            );
        }
    }
}
