//! Stores the states of live workers (supervised async tasks that are not replicated) in agents, so that the states
//! survive the crash of a node.
//!
//! Each time a worker starts, it gets a fencing token that is greater than all its earlier tokens. Each worker's state
//! is stored in an agent of its own. That agent refuses commands whose token is below the greatest token that it has
//! seen.
//!
//! ```text
//!   a worker saves devices#a-17 --> agent QUOTA/worker-state/devices#a-17 { greatest token so far, last saved state }
//! ```

pub mod restoring;

use std::sync::Arc;

use fleet_workers::errors::StateStoreError;
use fleet_workers::saving::{Saved, StateStore, StateStoreFuture};
use rafted_value::{Wire, decode};
use tokio::sync::Mutex;

use crate::agent::module::BuiltIn;
use crate::agent::{Agent, Outcome};
use crate::agents::{AgentHandle, Agents};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::id::{AgentId, IdError, check_name};
use crate::state_machine::registry::{RegisterError, Registry};

/// How many names are listed with one request.
const PAGE: u32 = 1_000;

/// Stores the states of live workers in agents. When a state is saved, it is durable on a majority of nodes.
///
/// The store works only when every node runs a program that includes it. If an
/// [upgrade](https://github.com/dist-agent/dist-agent/blob/main/docs/operate/upgrades.md) adds the store, that upgrade must
/// also not be on hold (`ctl upgrade hold`). Until both conditions are met, workers do not start, and registering a
/// worker's name fails with [`StartFailed`](fleet_workers::NameError::StartFailed).
///
/// A worker is started by registering its name in a *registry*. Nodes keep these names only in memory. If all nodes
/// were down at the same time, you must register the names again. Each worker then resumes its saved
/// state.
///
/// The loop in the example registers names one after another, and each registration waits for the network and for
/// disks. If there are thousands of names, register a few hundred concurrently.
///
/// ```no_run
/// # use std::sync::Arc;
/// # use dist_agent::fleet_workers::{Failure, Registry, MovableWorker, Workers};
/// # async fn begin<Device: MovableWorker<Args = u64>>(
/// #     agents: &dist_agent::Agents, fleet: &raft_fleet::Fleet, workers: &Workers,
/// # ) -> Result<(), Failure> {
/// let store = Arc::new(dist_agent::AgentStateStore::new(agents, "devices")?);
/// let devices = workers.registry(fleet, "devices");
/// let devices: Registry<Device> = devices.state_store(store.clone()).await?;
/// // Nodes keep names in memory. After all nodes were down, this registers the names again, with the saved states:
/// for name in store.names("devices").await? {
///     devices.get_or_register(&name, &0).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct AgentStateStore {
    agents: Agents,
    quota: String,
    /// Whether the quota exists, as far as this process knows.
    has_quota: Arc<Mutex<bool>>,
}

impl AgentStateStore {
    /// Registers the type of agent that stores the states. Call it on every node before the node starts.
    /// `NodeBuilder::workers` does this.
    pub fn register(registry: &mut Registry) -> Result<(), RegisterError> {
        registry.register::<WorkerState>()
    }

    /// Creates a store that keeps each worker's state in its own agent. These agents belong to the given quota
    /// (tenant). If the quota does not exist, the store creates it on first use, with no limit on the number of agents.
    pub fn new(agents: &Agents, quota: &str) -> Result<Self, IdError> {
        check_name("quota", quota)?;
        Ok(Self { agents: agents.clone(), quota: quota.to_owned(), has_quota: Arc::default() })
    }

    /// Lists the names of a registry's workers, sorted. The list includes every worker that was started with this
    /// store, unless the worker has stopped permanently.
    pub async fn names(&self, registry: &str) -> Result<Vec<String>, AgentError> {
        let before = format!("{registry}#");
        let mut after = Some(AgentId::new(&*self.quota, WorkerState::MODULE, &*before)?.stored());
        let mut names = Vec::new();
        while let Some(last) = after {
            let listed = self.agents.list(&self.quota, Some(WorkerState::MODULE), Some(&last), PAGE, DEFAULT_TIMEOUT);
            let page = match listed.await {
                Err(AgentError::QuotaNotFound { .. }) => return Ok(names),
                page => page?,
            };
            let known = names.len();
            names.extend(page.agents.iter().map_while(|id| id.key().strip_prefix(&before)).map(str::to_owned));
            // Stop at the first key of another registry. The keys are sorted, so no later key belongs to this registry.
            after = page.next.filter(|_| names.len() == known + page.agents.len());
        }
        Ok(names)
    }

    /// Returns the last state that the worker `name` in `registry` has saved.
    pub async fn saved<S: Wire>(&self, registry: &str, name: &str) -> Result<Option<S>, AgentError> {
        let state = match self.agents.agent::<WorkerState>(&self.quota, &format!("{registry}#{name}"))?.query(()).await
        {
            Err(AgentError::AgentNotFound { .. } | AgentError::QuotaNotFound { .. }) => return Ok(None),
            kept => kept?.saved.map(|saved| saved.state).unwrap_or_default(),
        };
        // An empty state means that the worker has not saved a state.
        let state = (!state.is_empty()).then(|| decode(&state)).transpose();
        state.map_err(|error| AgentError::malformed(WorkerState::MODULE, error.to_string()))
    }

    fn agent(&self, key: &str) -> Result<AgentHandle<WorkerState>, StateStoreError> {
        self.agents.agent(&self.quota, key).map_err(|error| StateStoreError::NotDone(error.to_string()))
    }

    /// Runs a command. Returns whether the worker has a saved state afterwards.
    async fn run(&self, key: &str, command: StateCommand) -> Result<bool, StateStoreError> {
        self.make_quota().await.map_err(not_done)?;
        let reply = self.agent(key)?.command(command).await;
        if let Err(AgentError::QuotaNotFound { .. }) = &reply {
            // The quota was deleted, together with all saved states. Let the next request create the quota again.
            // Otherwise, no worker could start any more.
            *self.has_quota.lock().await = false;
        }
        match reply.map_err(store_error)? {
            StateReply::Fenced => Err(StateStoreError::Fenced),
            StateReply::Done { has_state } => Ok(has_state),
        }
    }

    async fn make_quota(&self) -> Result<(), AgentError> {
        let mut has_quota = self.has_quota.lock().await;
        if !*has_quota {
            let quotas = self.agents.quotas();
            match quotas.get(&self.quota, DEFAULT_TIMEOUT).await {
                Err(AgentError::QuotaNotFound { .. }) => quotas.put(&self.quota, None, DEFAULT_TIMEOUT).await?,
                quota => quota.map(drop)?,
            }
            *has_quota = true;
        }
        Ok(())
    }

    async fn read(&self, key: &str, token: u64) -> Result<Option<Saved>, StateStoreError> {
        let WorkerState { greatest, saved } = match self.agent(key)?.query(()).await {
            Ok(state) => state,
            Err(AgentError::AgentNotFound { .. }) => return Ok(None),
            // `NotDone` would promise that nothing has changed. But the caller, `open`, has already stored the new
            // token, so report the outcome as unknown.
            Err(error) => return Err(StateStoreError::Unknown(error.to_string())),
        };
        if greatest > token {
            return Err(StateStoreError::Fenced);
        }
        Ok(saved.map(|saved| Saved::new(saved.token, saved.state)))
    }
}

impl StateStore for AgentStateStore {
    fn open<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, Option<Saved>> {
        Box::pin(async move {
            let has_state = self.run(key, StateCommand::Open { token }).await?;
            if has_state { self.read(key, token).await } else { Ok(None) }
        })
    }

    fn save<'a>(&'a self, key: &'a str, token: u64, state: Vec<u8>) -> StateStoreFuture<'a, ()> {
        Box::pin(async move { self.run(key, StateCommand::Save(SavedState { token, state })).await.map(drop) })
    }

    fn forget<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, ()> {
        Box::pin(async move { self.run(key, StateCommand::Forget { token }).await.map(drop) })
    }
}

fn store_error(error: AgentError) -> StateStoreError {
    if error.is_unknown() { StateStoreError::Unknown(error.to_string()) } else { not_done(error) }
}

/// Converts an error to `NotDone`, which promises that the worker's state is unchanged. This function is also used for
/// errors of preparatory steps, such as creating the quota. Such a step never changes the worker's state, so `NotDone`
/// is correct even if the step's outcome is unknown.
fn not_done(error: AgentError) -> StateStoreError {
    StateStoreError::NotDone(error.to_string())
}

rafted_value::messages! {
    /// The stored state of a worker. If you change this type, raise [`Agent::VERSION`].
    pub(crate) struct WorkerState {
        /// The greatest fencing token seen so far. A command with a smaller token comes from an earlier start of the
        /// worker, and is refused.
        greatest: u64,
        saved: Option<SavedState>,
    }

    pub(crate) struct SavedState {
        token: u64,
        state: Vec<u8>,
    }

    pub(crate) enum StateCommand {
        Open { token: u64 },
        Save(SavedState),
        Forget { token: u64 },
    }

    pub(crate) enum StateReply {
        /// Nothing was changed, because a later start of the worker has already sent a command.
        Fenced,
        Done { has_state: bool },
    }
}

impl Agent for WorkerState {
    const MODULE: &'static str = crate::id::WORKER_STATES;
    type Command = StateCommand;
    type Reply = StateReply;
    type Query = ();
    type Answer = Self;

    /// These commands run even while a node is at its data limit. Otherwise a worker could not start after a crash, and
    /// would lose its state when it moves to another node.
    const BUILT_IN: BuiltIn<Self> = BuiltIn { runs_when_full: |_| true, ..BuiltIn::NONE };

    fn handle_command(_: &AgentId, state: Option<&Self>, command: StateCommand) -> Outcome<Self, StateReply> {
        let greatest = state.map_or(0, |state| state.greatest);
        let (StateCommand::Open { token }
        | StateCommand::Forget { token }
        | StateCommand::Save(SavedState { token, .. })) = command;
        if token < greatest {
            return Outcome::keep(StateReply::Fenced);
        }
        let saved = match command {
            StateCommand::Open { .. } => state.and_then(|state| state.saved.clone()),
            StateCommand::Save(saved) => Some(saved),
            StateCommand::Forget { .. } => return Outcome::remove(StateReply::Done { has_state: false }),
        };
        let done = StateReply::Done { has_state: saved.is_some() };
        Outcome::set(Self { greatest: token, saved }, done)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::encode;

    use super::*;

    pub(super) fn command(state: &mut Option<WorkerState>, command: StateCommand) -> bool {
        let id = AgentId::new("q", WorkerState::MODULE, "devices#a").unwrap();
        let outcome = WorkerState::handle_command(&id, state.as_ref(), command);
        let is_done = *outcome.reply() != StateReply::Fenced;
        *state = outcome.after(state.take());
        is_done
    }

    fn save(token: u64) -> StateCommand {
        StateCommand::Save(SavedState { token, state: vec![token as u8] })
    }

    #[test]
    fn commands_with_an_older_token_change_nothing() {
        let all = |token| [StateCommand::Open { token }, save(token), StateCommand::Forget { token }];
        for first in all(2).into_iter().take(2) {
            let mut state = None;
            assert!(command(&mut state, save(1)) && command(&mut state, first.clone()));
            let before = state.clone();
            for late in all(1) {
                assert!(!command(&mut state, late.clone()), "{late:?} after {first:?}");
                assert_eq!(state, before, "{late:?} after {first:?}");
            }
            assert!(command(&mut state, first) && state == before, "a repeated command changes nothing");
            assert!(command(&mut state, StateCommand::Forget { token: 2 }) && state.is_none());
            assert!(command(&mut state, StateCommand::Forget { token: 2 }));
        }
    }

    #[test]
    fn an_unknown_outcome_is_not_reported_as_not_done() {
        let reason = || "the answer was lost".to_owned();
        assert!(matches!(store_error(AgentError::unknown(reason())), StateStoreError::Unknown(_)));
        for error in [
            AgentError::not_happened(reason()),
            AgentError::QuotaLimitReached { quota: "q".into(), limit: 1, used: 1 },
            AgentError::AgentFailed { reason: reason() },
        ] {
            assert!(matches!(store_error(error), StateStoreError::NotDone(_)));
        }
    }

    /// Encodes a value, and checks that it can be decoded again.
    fn hex<T: Wire + PartialEq + std::fmt::Debug>(value: &T) -> String {
        let bytes = encode(value).unwrap();
        assert_eq!(decode::<T>(&bytes).unwrap(), *value);
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn the_stored_bytes_are_these() {
        assert_eq!(WorkerState::VERSION, 1);
        let saved = SavedState { token: 7, state: vec![1, 2, 3] };
        let written = [
            hex(&WorkerState { greatest: 8, saved: None }),
            hex(&WorkerState { greatest: 8, saved: Some(saved.clone()) }),
            hex(&StateCommand::Open { token: 7 }),
            hex(&StateCommand::Save(saved)),
            hex(&StateCommand::Forget { token: 7 }),
        ];
        let stored = [
            "0800000000000000000000000000000000000000000000000000000000000000",
            "0102030000000000080000000000000001000000000000000700000000000000e0ffffff03000000",
            "000000000000000007000000000000000000000000000000",
            "010203000000000001000000000000000700000000000000e8ffffff03000000",
            "020000000000000007000000000000000000000000000000",
        ];
        assert_eq!(written, stored);
    }
}
