//! Lets callers watch the connection state of each peer. A watch always holds the latest state.
//!
//! The endpoint's background tasks update these states, and must never block on a lock that user code holds. So a
//! [`Watch`] returns copies of the states, and never a reference that would keep them locked.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use checked_locks::{Mutex, Published, Subscription};

use crate::error::WatchEnded;
use crate::name::NodeName;

/// Watches a value that changes. A watch returns copies of the latest value, and you can keep these copies. Each clone
/// of a watch tracks on its own which values it has seen.
#[derive(Clone)]
pub struct Watch<T> {
    receiver: Subscription<T>,
}

impl<T: Clone> Watch<T> {
    /// Returns the latest value, and marks it as seen.
    pub fn get(&mut self) -> T {
        self.receiver.get_and_update()
    }

    /// Waits for a value that this watch has not seen yet. The value at the time when the watch was created counts as
    /// seen. So does each value that [`Watch::get`] or [`Watch::wait_for`] has returned. Intermediate values may be
    /// skipped. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the endpoint has shut down, and this watch has already seen the last value.
    pub async fn changed(&mut self) -> Result<(), WatchEnded> {
        self.receiver.changed().await.map_err(|_| WatchEnded)
    }

    /// Waits for a value for which `wanted` returns `true`. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the endpoint has shut down, and `wanted` returns `false` for the last value.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<T, WatchEnded> {
        loop {
            let value = self.get();
            if wanted(&value) {
                return Ok(value);
            }
            self.changed().await?;
        }
    }

    /// Whether the endpoint has shut down. The value does not change after that.
    pub fn is_ended(&self) -> bool {
        self.receiver.is_closed()
    }
}

impl<T: Clone + fmt::Debug> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.receiver.get();
        f.debug_tuple("Watch").field(&value).finish()
    }
}

/// The sending side of all watches. `S` is the state of a peer. A watch observes either all peers or a single node. If
/// that single node is currently not a peer of this endpoint, its watch holds `None`.
pub(crate) struct Watches<S> {
    /// `None` once the endpoint is shut down.
    watched: Mutex<Option<Watched<S>>>,
}

struct Watched<S> {
    /// The states of all peers. The map is copied on write: a change clones it only if a caller still holds the `Arc`.
    all: Published<Arc<BTreeMap<NodeName, S>>>,
    /// One sender for each node that is being watched individually. Such a node need not be a peer.
    each: HashMap<NodeName, Published<Option<S>>>,
}

impl<S: Clone + PartialEq> Watches<S> {
    pub(crate) fn new() -> Watches<S> {
        let watched = Watched { all: Published::default(), each: HashMap::new() };
        Watches { watched: Mutex::new(Some(watched)) }
    }

    pub(crate) fn watch(&self, peer: &NodeName) -> Watch<Option<S>> {
        let mut watched = self.watched.lock();
        let Some(watched) = watched.as_mut() else { return Watch { receiver: Published::new(None).subscribe() } };
        // Remove names that are no longer watched, so that they do not accumulate.
        watched.each.retain(|name, sender| name == peer || sender.receiver_count() > 0);
        let state = watched.all.read(|all| all.get(peer).cloned());
        let sender = watched.each.entry(peer.clone()).or_insert_with(|| Published::new(state));
        Watch { receiver: sender.subscribe() }
    }

    pub(crate) fn watch_all(&self) -> Watch<Arc<BTreeMap<NodeName, S>>> {
        let receiver = match self.watched.lock().as_ref() {
            Some(watched) => watched.all.subscribe(),
            None => Published::default().subscribe(),
        };
        Watch { receiver }
    }

    /// Sets the state of a peer; `None` means that the node is no longer a peer. The caller's update may be outdated by
    /// the time this method gets the lock. So the method first calls the closure `is_current`, while it holds the lock.
    /// If that returns `false`, the update is ignored.
    pub(crate) fn set(&self, peer: &NodeName, state: Option<S>, is_current: impl FnOnce() -> bool) {
        let mut watched = self.watched.lock();
        let Some(watched) = watched.as_mut().filter(|_| is_current()) else { return };
        watched.all.send_if_modified(|all| {
            let changes = all.get(peer) != state.as_ref();
            match &state {
                _ if !changes => {}
                Some(state) => drop(Arc::make_mut(all).insert(peer.clone(), state.clone())),
                None => drop(Arc::make_mut(all).remove(peer)),
            }
            changes
        });
        if let Some(sender) = watched.each.get(peer) {
            sender.send_if_modified(|current| {
                let changed = *current != state;
                *current = state;
                changed
            });
        }
    }

    /// Reports to all watches that no peers are left, and then closes the watches.
    pub(crate) fn close(&self) {
        let Some(watched) = self.watched.lock().take() else { return };
        watched.all.send_replace(Arc::default());
        for sender in watched.each.values() {
            sender.send_replace(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    #[test]
    fn a_state_reaches_the_watch_of_the_peer_and_the_watch_of_all() {
        let watches = Watches::new();
        let mut early = watches.watch(&name("n2"));
        let mut all = watches.watch_all();
        assert_eq!(early.get(), None);
        watches.set(&name("n2"), Some(1), || true);
        watches.set(&name("n3"), Some(5), || true);
        watches.set(&name("n2"), Some(2), || false);
        assert_eq!((early.get(), watches.watch(&name("n2")).get()), (Some(1), Some(1)));
        let both = all.get();
        assert_eq!(*both, BTreeMap::from([(name("n2"), 1), (name("n3"), 5)]));
        watches.set(&name("n2"), Some(1), || true);
        for unchanged in [early.receiver.has_changed(), all.receiver.has_changed()] {
            assert!(!unchanged, "setting the same state is not a change");
        }
        watches.set(&name("n2"), None, || true);
        assert_eq!((early.get(), all.get().len(), both.len()), (None, 1, 2), "an earlier snapshot is unchanged");
    }

    #[test]
    fn closing_empties_and_ends_all_watches() {
        let watches = Watches::new();
        watches.set(&name("n2"), Some(1), || true);
        let (each, mut all) = (watches.watch(&name("n2")), watches.watch_all());
        watches.close();
        watches.set(&name("n2"), Some(2), || true);
        for mut watch in [each, watches.watch(&name("n2"))] {
            assert_eq!((watch.get(), watch.is_ended()), (None, true));
        }
        assert!(all.get().is_empty() && watches.watch_all().is_ended());
    }

    #[test]
    fn unwatched_names_do_not_accumulate() {
        let watches = Watches::<u8>::new();
        let kept = watches.watch(&name("kept"));
        for n in 0..100 {
            drop(watches.watch(&name(&format!("n{n}"))));
        }
        assert_eq!(watches.watched.lock().as_ref().unwrap().each.len(), 2);
        drop(kept);
    }
}
