//! Loads, saves and deletes the state of one worker in its registry's state store.
//!
//! Each start of a worker creates a new *instance*. An instance has a fencing *token*, which is greater than the tokens
//! of all earlier instances.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::batched_comm::{Wire, encode};
use raft_fleet::rafted_value::Backoff;
use tokio::time::{Instant, sleep};

use crate::config::START_TIMEOUT;
use crate::state_store::{MAX_SAVED_BYTES, Saved, StateStore, StateStoreError};
use crate::sync::AtomicU64;
use crate::wire::read;
use crate::worker::core::{BoxFuture, StateSaver};
use crate::worker::{Failure, Worker};

/// The backoff between retries when the store does not answer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// A handle to the saved state of one worker. Empty bytes in the store mean that there is no state.
pub(super) struct StateSlot {
    store: Arc<dyn StateStore>,
    key: String,
    /// The token of the worker's first start after its registration. `None` if the worker has since moved, or was
    /// restarted after a crash of its node. A state that was saved with a token below `first` belongs to an earlier
    /// worker that had the same name.
    first: Option<u64>,
    /// The token of the last instance that started on this node. When a worker is newly registered, the store may still
    /// hold the state of an earlier worker with the same name. This field is 0 until the new worker has cleared that
    /// state, so that `delete` does nothing before then.
    latest: AtomicU64,
}

impl StateSlot {
    pub(super) fn new(store: Arc<dyn StateStore>, registry: &str, name: &str, token: u64, is_first: bool) -> Self {
        // The key is unambiguous, because a registry's name contains no `#`.
        let key = format!("{registry}#{name}");
        let latest = AtomicU64::new(if is_first { 0 } else { token });
        Self { store, key, first: is_first.then_some(token), latest }
    }

    /// Deletes the state of a worker that has ended for good. If this fails, the state remains until the name is used
    /// again.
    pub(super) async fn delete(&self) {
        let latest = self.latest.load(Ordering::Relaxed);
        // If no instance has started here, keep the state. The state then belongs to another worker with this name,
        // which may still need it. For example, that worker may have saved the state before all nodes went down.
        if latest > 0 {
            let _ = self.store.forget(&self.key, latest).await;
        }
    }

    async fn open(&self, token: u64) -> Result<Option<Saved>, StateStoreError> {
        let saved = self.store.open(&self.key, token).await?;
        if self.first != Some(token) {
            return Ok(saved.filter(|saved| !saved.state.is_empty()));
        }
        if saved.is_some_and(|saved| saved.token < token) {
            self.store.save(&self.key, token, Vec::new()).await?;
        }
        self.latest.fetch_max(token, Ordering::Relaxed);
        Ok(None)
    }
}

impl<W: Worker<State: Wire>> StateSaver<W> for StateSlot {
    fn last(self: Arc<Self>, token: u64) -> BoxFuture<Result<Option<W::State>, Failure>> {
        if self.first != Some(token) {
            self.latest.fetch_max(token, Ordering::Relaxed);
        }
        Box::pin(async move {
            let (began, mut backoff) = (Instant::now(), BACKOFF);
            loop {
                match self.open(token).await {
                    Ok(saved) => {
                        let state = saved.map(|saved| read::<W::State>(&saved.state)).transpose();
                        if let Err(why) = &state {
                            tracing::warn!(key = self.key.as_str(), "cannot read a worker's saved state: {why}");
                        }
                        return state.map_err(|why| format!("its saved state cannot be read: {why}").into());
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

    fn save(self: Arc<Self>, token: u64, state: &W::State) -> BoxFuture<Result<(), StateStoreError>> {
        let refused = |why: String| -> BoxFuture<_> { Box::pin(ready(Err(StateStoreError::NotDone(why)))) };
        let state = match encode(state) {
            Ok(state) if state.len() <= MAX_SAVED_BYTES => state.to_vec(),
            Ok(state) => {
                return refused(format!("the state has {} bytes, and the limit is {MAX_SAVED_BYTES}", state.len()));
            }
            Err(error) => return refused(error.to_string()),
        };
        Box::pin(async move { self.store.save(&self.key, token, state).await })
    }
}
