//! Measures the files that tables need only for a while.

use super::{FOLDER, Tables, tree};

impl Tables {
    /// Returns the size of the files that are being written to replace others, or that only older views need. This
    /// blocks.
    pub(crate) fn temporary_bytes(&self) -> u64 {
        let ((disk, dir), replicas) = (&self.disk, self.replicas.lock().clone());
        let of_tree = |name: &String| {
            // The first tree of a replica replaces nothing, and the files of a replica that has not started stay.
            let current = replicas.get(&tree::replica_of(name)?)?.tree()?;
            let lasting = if current.name() == name { current.bytes() } else { 0 };
            disk.occupied_bytes(&dir.join(FOLDER).join(name)).checked_sub(lasting)
        };
        self.folder.engine.list().unwrap_or_default().iter().filter_map(of_tree).sum()
    }
}
