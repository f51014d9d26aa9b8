//! Loads, saves and deletes the state of one worker in its registry's state store.
//!
//! Each start of a worker creates a new *instance*. An instance has a fencing *token*, which is greater than the tokens
//! of all earlier instances.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::AtomicU64;
use raft_fleet::batched_comm::Wire;
use raft_fleet::rafted_value::Backoff;
use tokio::time::{Instant, sleep};

use super::saved_state::SavedFormat;
use crate::config::START_TIMEOUT;
use crate::state_store::{StateStore, StateStoreError};
use crate::worker::core::{BoxFuture, StateOf, StateSaver};
use crate::worker::{Failure, Worker};

/// The backoff between retries when the store does not answer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The state store of a registry.
pub(crate) struct Saving {
    pub(super) store: Arc<dyn StateStore>,
    pub(super) format: SavedFormat,
}

/// A handle to the saved state of one worker. Empty bytes in the store mean that there is no state.
pub(super) struct StateSlot {
    saving: Arc<Saving>,
    key: String,
    /// The token of the instance for whose start a caller of `register` waits.
    first: Option<u64>,
    /// The token of the last instance on this node that has asked for its state, and of the last that has got it.
    latest: AtomicU64,
    loaded: AtomicU64,
}

impl StateSlot {
    pub(super) fn new(saving: Arc<Saving>, registry: &str, name: &str, token: u64, is_first: bool) -> Self {
        // The key is unambiguous, because a registry's name contains no `#`.
        let key = format!("{registry}#{name}");
        Self { saving, key, first: is_first.then_some(token), latest: AtomicU64::new(token), loaded: AtomicU64::new(0) }
    }

    pub(super) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Deletes the state of a worker that has ended for good. Retries while `is_wanted` holds, because the name's next
    /// worker would resume the state.
    pub(super) async fn delete(&self, is_wanted: impl Fn() -> bool) {
        let (mut backoff, mut has_warned) = (BACKOFF, false);
        loop {
            match self.saving.store.forget(&self.key, self.latest()).await {
                Ok(()) | Err(StateStoreError::Fenced) => return,
                Err(_) if !is_wanted() => return,
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(key = self.key.as_str(), "cannot delete a worker's saved state; retrying: {error}");
                }
                Err(_) => sleep(backoff.step()).await,
            }
        }
    }
}

impl<W: Worker<State: Wire>> StateSaver<W> for StateSlot {
    fn last(self: Arc<Self>, token: u64) -> BoxFuture<Result<Option<StateOf<W>>, Failure>> {
        self.latest.fetch_max(token, Ordering::Relaxed);
        Box::pin(async move {
            let (began, mut backoff) = (Instant::now(), BACKOFF);
            loop {
                match self.saving.store.open(&self.key, token).await {
                    Ok(saved) => {
                        let Some(saved) = saved.filter(|saved| !saved.state.is_empty()) else { return Ok(None) };
                        let state = self.saving.format.read::<W::State>(&saved.state).map_err(|why| {
                            tracing::warn!(key = self.key.as_str(), "cannot read a worker's saved state: {why}");
                            format!("its saved state cannot be read: {why}")
                        })?;
                        return Ok(Some((saved.token, state)));
                    }
                    Err(error @ StateStoreError::Fenced) => return Err(error.into()),
                    // On the first start, the caller of `register` is waiting. Stop retrying before that caller times
                    // out.
                    Err(error) if self.first == Some(token) && began.elapsed() >= START_TIMEOUT / 2 => {
                        return Err(format!("the registry's state store does not answer: {error}").into());
                    }
                    // Keep retrying. Without its state, the worker would start from scratch and overwrite the saved
                    // state.
                    Err(_) => sleep(backoff.step()).await,
                }
            }
        })
    }

    fn allow_saving(&self, token: u64) {
        self.loaded.fetch_max(token, Ordering::Relaxed);
    }

    fn save(self: Arc<Self>, token: u64, state: &W::State) -> BoxFuture<Result<(), StateStoreError>> {
        let too_early = || "this would overwrite a state that the worker has not got yet: save in `run`".to_owned();
        let is_loaded = self.loaded.load(Ordering::Relaxed) >= token;
        match is_loaded.then_some(state).ok_or_else(too_early).and_then(|state| self.saving.format.write(state)) {
            Ok(state) => Box::pin(async move { self.saving.store.save(&self.key, token, state).await }),
            Err(why) => Box::pin(ready(Err(StateStoreError::NotDone(why)))),
        }
    }
}
