//! The state that the watches of a process share. The code that uses it is in `kv/keyspace/`.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use checked_locks::{Mutex, Subscription};
use imbl::OrdMap;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use super::subscribers::{Mailbox, Subscribers};
use crate::error::KvError;
use crate::hash::KeyHash;

#[derive(Debug, Default)]
pub(crate) struct Watches {
    /// By the name of the keyspace and of its type.
    pub(crate) subscribers: SharedByKey<(Arc<str>, &'static str), Mutex<Subscribers>>,
    /// By the shard's group.
    pub(crate) turns: SharedByKey<Arc<str>, Semaphore>,
    /// By the id of the keyspace and the prefix.
    pub(crate) prefixes: SharedByKey<(u64, Arc<str>), PrefixCopy>,
}

/// The hash and the version of each key.
pub(crate) type Versions = OrdMap<Arc<str>, (KeyHash, u64)>;

/// The copy of the keys with one prefix. Its task ends with the last watch.
#[derive(Debug)]
pub(crate) struct PrefixCopy {
    pub(crate) state: Subscription<CopyState>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) task: AbortHandle,
}

#[derive(Debug, Default)]
pub(crate) struct CopyState {
    pub(crate) versions: Versions,
    /// The last request to read all keys again that is complete (`News::rechecks`).
    pub(crate) rechecked: u64,
    /// The number of errors so far.
    pub(crate) failures: u64,
    /// The last error, unless the keys have been read since.
    pub(crate) error: Option<KvError>,
}

/// Shares one value for each key among the callers that hold it.
#[derive(Debug)]
pub(crate) struct SharedByKey<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl Drop for PrefixCopy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<K: Hash + Eq, V> SharedByKey<K, V> {
    /// Returns the value of `key` if somebody still holds it, and otherwise a new one.
    pub(crate) fn get(&self, key: K, new: impl FnOnce() -> V) -> Arc<V> {
        let mut values = self.0.lock();
        if let Some(value) = values.get(&key).and_then(Weak::upgrade) {
            return value;
        }
        if values.len() == values.capacity() {
            values.retain(|_, value| value.strong_count() > 0);
            // Leave room, so that the next cleanup is as far away as this one was long.
            let held = values.len();
            values.reserve(held);
        }
        let value = Arc::new(new());
        values.insert(key, Arc::downgrade(&value));
        value
    }
}

impl<K, V> Default for SharedByKey<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
