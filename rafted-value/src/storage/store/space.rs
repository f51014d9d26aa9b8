//! Lets the layers above keep a node within its disk and its memory.

use super::Store;
use crate::status::ReplicaId;

/// The space that a store uses on its disk and in memory. See [`Store::space`].
#[derive(Debug, Clone, Copy)]
pub struct Space<'a>(&'a Store);

impl Store {
    /// Measures and limits the space that this store uses.
    pub fn space(&self) -> Space<'_> {
        Space(self)
    }
}

impl Space<'_> {
    /// Whether the disk is so full that the log accepts no commands.
    pub fn is_log_full(self) -> bool {
        self.0.wal().is_full()
    }

    /// The free space on the store's disk; `None` if it is unknown, or if the store is in memory.
    pub async fn free_disk_bytes(self) -> Option<u64> {
        let (disk, dir) = self.0.inner.files.as_ref().map(|files| (files.disk.clone(), files.dir.clone()))?;
        self.0.threads().run(move || disk.available_bytes(&dir)).await.ok()?.ok()
    }

    /// The space that the replicas' data takes on the disk: that of the tables, or else that of the snapshots.
    pub async fn data_disk_bytes(self) -> u64 {
        let Some(files) = &self.0.inner.files else { return 0 };
        if let Some(tables) = &files.tables {
            return tables.stats().disk_bytes;
        }
        let (disk, dir) = (files.disk.clone(), files.dir.join("snapshots"));
        self.0.threads().run(move || disk.occupied_bytes(&dir)).await.unwrap_or(0)
    }

    /// Keeps the data in memory that can move to tables well below this size, from now on.
    pub fn limit_movable_bytes(self, bytes: u64) {
        self.0.tables().inspect(|tables| tables.limit_usage(bytes));
    }

    /// Returns the groups whose replicas cannot catch up, because the disk has no room for a snapshot. Each comes with
    /// the free bytes that it needs.
    pub fn unfit_snapshots(self) -> Vec<(String, u64)> {
        let with_group = |(replica, bytes)| Some((self.0.replica(ReplicaId::new(replica)?)?.group, bytes));
        self.0.throttle().unfit().into_iter().filter_map(with_group).collect()
    }

    /// Returns the space that running compactions, snapshots and transfers will free when they end. This lists all
    /// their files, so call it only if space is low.
    pub async fn temporary_disk_bytes(self) -> u64 {
        let store = self.0.clone();
        let measure = move || {
            let (files, wal) = (store.inner.files.as_ref()?, store.wal());
            let dir = files.dir.join("snapshots");
            let mut names = std::collections::BTreeSet::from_iter(files.disk.list(&dir).ok()?);
            for pointer in wal.replicas().iter().filter_map(|record| wal.state(record.replica)?.snapshot) {
                names.remove(&pointer.file);
            }
            let of_snapshots: u64 = names.iter().map(|name| files.disk.occupied_bytes(&dir.join(name))).sum();
            Some(of_snapshots + store.tables().map_or(0, |tables| tables.temporary_bytes()))
        };
        self.0.threads().run(measure).await.ok().flatten().unwrap_or(0)
    }
}
