//! Stores for worker state that must survive a crash.

use std::collections::HashMap;
use std::pin::Pin;

use checked_locks::Mutex;

/// The maximum size of a state that a worker can save, in bytes. Each [`StateStore`] must accept states of this size.
pub const MAX_SAVED_BYTES: usize = 1 << 20;
/// The maximum length of a state's key, in bytes. Each [`StateStore`] must accept keys of this length.
pub const MAX_SAVED_KEY_BYTES: usize = 512;

/// The future that the methods of [`StateStore`] return.
pub type StateStoreFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, StateStoreError>> + Send + 'a>>;

/// Storage for the states that workers save. The storage must survive a crash of the worker's node. For example, it can
/// use a database, or the replicated actors (*agents*) of dist-agent.
///
/// Each start of a worker creates a new *instance*. An instance has a fencing *token*, which is greater than the tokens
/// of all earlier instances. For each key, the store must remember the greatest token that it has seen in any call. A
/// call with a lower token must fail with [`StateStoreError::Fenced`], and change nothing. So if an instance hangs, is
/// replaced, and later resumes, it cannot overwrite anything. Calls must be idempotent, because a call may be repeated.
///
/// A key is a string of at most [`MAX_SAVED_KEY_BYTES`] bytes, such as `devices#a-17`. See [`MemoryStateStore`] for an
/// example implementation.
pub trait StateStore: Send + Sync + 'static {
    /// Called when an instance with this token starts. Returns the last saved state, if there is one. After this call
    /// has returned, instances with a lower token can no longer save.
    fn open<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, Option<Saved>>;

    /// Saves a state of at most [`MAX_SAVED_BYTES`] bytes, replacing the previous state. The state must be durable when
    /// this returns.
    fn save<'a>(&'a self, key: &'a str, token: u64, state: Vec<u8>) -> StateStoreFuture<'a, ()>;

    /// Deletes a state that no worker needs any more. The store may forget the token, too.
    fn forget<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, ()>;
}

/// A saved state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved {
    /// The token with which the state was saved.
    pub token: u64,
    /// The state.
    pub state: Vec<u8>,
}

impl Saved {
    /// A state that was saved with this token.
    pub fn new(token: u64, state: Vec<u8>) -> Self {
        Self { token, state }
    }
}

/// Why a call of a [`StateStore`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateStoreError {
    /// Nothing was changed, because a newer instance of the worker has started. The calling instance should end.
    #[error("a newer instance of this worker has started: end this instance")]
    Fenced,
    /// Nothing was changed, for another reason.
    #[error("nothing was saved: {0}")]
    NotDone(String),
    /// It is unknown whether the change was made. The call can be repeated.
    #[error("it is unknown whether the state was saved; try again: {0}")]
    Unknown(String),
}

/// An in-memory store, for testing workers that save their state. Its content is lost when the process ends.
#[derive(Debug, Default)]
pub struct MemoryStateStore {
    /// For each key: the greatest token seen, and the saved state.
    kept: Mutex<HashMap<String, (u64, Option<Saved>)>>,
}

// Programs may rely on this type being unwind safe. The two traits must be implemented by hand, because `parking_lot`'s
// mutex does not implement them.
impl std::panic::UnwindSafe for MemoryStateStore {}
impl std::panic::RefUnwindSafe for MemoryStateStore {}

impl MemoryStateStore {
    fn change<'a, T: Send + 'a>(
        &self,
        key: &str,
        token: u64,
        change: impl FnOnce(&mut Option<Saved>) -> T,
    ) -> StateStoreFuture<'a, T> {
        let mut kept = self.kept.lock();
        let (greatest, saved) = kept.entry(key.to_owned()).or_default();
        let outcome = if token < *greatest { Err(StateStoreError::Fenced) } else { Ok(change(saved)) };
        *greatest = token.max(*greatest);
        Box::pin(std::future::ready(outcome))
    }
}

impl StateStore for MemoryStateStore {
    fn open<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, Option<Saved>> {
        self.change(key, token, |saved| saved.clone())
    }

    fn save<'a>(&'a self, key: &'a str, token: u64, state: Vec<u8>) -> StateStoreFuture<'a, ()> {
        self.change(key, token, |saved| *saved = Some(Saved::new(token, state)))
    }

    fn forget<'a>(&'a self, key: &'a str, token: u64) -> StateStoreFuture<'a, ()> {
        let mut kept = self.kept.lock();
        let is_fenced = kept.get(key).is_some_and(|(greatest, _)| token < *greatest);
        if !is_fenced {
            kept.remove(key);
        }
        Box::pin(std::future::ready(if is_fenced { Err(StateStoreError::Fenced) } else { Ok(()) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_older_instance_changes_nothing() {
        let store = MemoryStateStore::default();
        let (key, one, two) = ("devices#a", Saved::new(1, vec![1]), Saved::new(2, vec![2]));
        assert_eq!(store.open(key, 1).await, Ok(None));
        assert_eq!(store.save(key, 1, vec![1]).await, Ok(()));
        assert_eq!(store.open(key, 2).await, Ok(Some(one)));
        assert_eq!(store.save(key, 1, vec![9]).await, Err(StateStoreError::Fenced));
        assert_eq!(store.save(key, 2, vec![2]).await, Ok(()));
        assert_eq!(store.forget(key, 1).await, Err(StateStoreError::Fenced));
        assert_eq!(store.open(key, 2).await, Ok(Some(two)), "a call can be repeated");
        assert_eq!(store.forget(key, 2).await, Ok(()));
        assert_eq!((store.open(key, 3).await, store.forget("devices#b", 1).await), (Ok(None), Ok(())));
    }
}
