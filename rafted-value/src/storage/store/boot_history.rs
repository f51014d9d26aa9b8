//! Records the starts of this node and of other nodes. A *start* is one opening of a data directory, and has a unique
//! id. Another node may remember a start of this directory that is missing from the directory's own records. In that
//! case, the directory was restored from an older copy.

use checked_locks::Subscription;

use super::Store;
use crate::error::StoreError;
use crate::membership::boot_history::{Start, Starts};
use crate::status::ReplicaId;

/// The maximum number of other nodes whose latest start is kept. Only nodes that share a group with this node report
/// their starts, and their number stays far below this limit.
const MAX_SEEN: usize = 16_384;

impl Store {
    /// The starts of this directory. Each opening of the directory is one start, and the latest one is the current
    /// start. Other nodes remember these starts, so a missing start shows that the directory was restored from an older
    /// copy. An in-memory store has exactly one start.
    pub fn starts(&self) -> &Starts {
        &self.inner.starts
    }

    /// Records `start` as the latest start of the node `node_id`, but only if the currently recorded start equals
    /// `after` (compare-and-swap). Returns the start that is now recorded. The record is durable when this returns.
    ///
    /// With `after`, the other node confirms that it has the recorded start in its history. Without that confirmation,
    /// the recorded start must be kept. It may be the only proof that the node's directory was restored from an older
    /// copy.
    pub(crate) async fn note_start(
        &self,
        node_id: u64,
        start: Start,
        after: Option<Start>,
    ) -> Result<Option<Start>, StoreError> {
        let known = self.seen(node_id);
        if known == Some(start) || known != after {
            return Ok(known);
        }
        let store = self.clone();
        let note = move || store.write_start(node_id, start, after);
        self.threads().run(note).await.map_err(|error| StoreError::Io { path: self.wal_dir(), error })?
    }

    fn write_start(&self, node_id: u64, start: Start, after: Option<Start>) -> Result<Option<Start>, StoreError> {
        // Check again, because another group's replica may have recorded the same start while this call was waiting for
        // a thread.
        let known = self.seen(node_id);
        if known != after {
            return Ok(known);
        }
        self.update_node(|node| {
            if node.seen.get(&node_id).copied() == after {
                node.seen.insert(node_id, start);
            }
            while node.seen.len() > MAX_SEEN {
                // The list is full, so evict the node with the fewest starts. That node is the most likely to be gone:
                // few starts suggest that its directory was deleted soon after it was created.
                let others = node.seen.iter().filter(|(id, _)| **id != node_id);
                let Some((&least, _)) = others.min_by_key(|(_, start)| start.boot) else { break };
                node.seen.remove(&least);
            }
        })?;
        Ok(self.seen(node_id))
    }

    fn seen(&self, node_id: u64) -> Option<Start> {
        self.inner.node.read(|node| node.seen.get(&node_id).copied())
    }

    /// Watches whether this directory was found to be restored from an older copy.
    pub(crate) fn rolled_back(&self) -> Subscription<bool> {
        self.inner.rolled_back.subscribe()
    }

    /// Records that this directory was restored from an older copy. Its replicas stop, and it cannot be opened again.
    pub(crate) async fn note_rolled_back(&self) -> Result<(), StoreError> {
        self.inner.rolled_back.send_replace(true);
        self.update_node_file(|node| node.rolled_back = true).await
    }

    /// Whether the replica was created after this store was opened. Such a replica cannot have lost any data, even if
    /// the directory was restored from an older copy.
    pub(crate) fn is_new(&self, replica: ReplicaId) -> bool {
        self.inner.created.lock().contains(&replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_latest_start_of_another_node_is_kept_also_over_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), "n1").await.unwrap();
        let start = |boot| Some(Start { boot, number: boot * 10 });
        let note = async |store: &Store, boot, after| store.note_start(7, start(boot).unwrap(), after).await.unwrap();
        assert_eq!(note(&store, 3, None).await, start(3));
        assert_eq!(note(&store, 3, None).await, start(3), "the start is already recorded");
        assert_eq!(note(&store, 5, None).await, start(3), "the node has not confirmed the recorded start");
        assert_eq!(note(&store, 5, start(3)).await, start(5));
        assert_eq!(note(&store, 6, start(3)).await, start(5), "`after` is not the latest recorded start");
        store.close().await;
        drop(store);
        let store = Store::open(dir.path(), "n1").await.unwrap();
        assert_eq!(note(&store, 1, None).await, start(5));
    }

    #[tokio::test]
    async fn a_rollback_is_recorded_even_if_the_store_closes_before_its_write() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), "n1").await.unwrap();
        store.inner.rolled_back.send_replace(true);
        store.close().await;
        assert!(matches!(Store::open(dir.path(), "n1").await, Err(StoreError::RolledBack { .. })));
    }

    #[tokio::test]
    async fn only_replicas_created_since_this_start_are_new() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), "n1").await.unwrap();
        let replica = store.create_replica("jobs", 0, Vec::new()).await.unwrap();
        let (node, first) = (store.node_id(), store.starts().latest());
        assert!(store.is_new(replica) && !store.starts().lack(first));
        store.close().await;
        drop(store);
        let store = Store::open(dir.path(), "n1").await.unwrap();
        assert!(!store.is_new(replica));
        let (same_node, second) = (store.node_id(), store.starts().latest());
        assert!(node == same_node && second.boot == first.boot + 1 && !store.starts().lack(first));
        assert!(store.starts().lack(Start { boot: second.boot, number: second.number.wrapping_add(1) }));
    }
}
