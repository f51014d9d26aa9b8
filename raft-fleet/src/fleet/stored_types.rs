//! Checks the registered types against a node's data, and converts the data of their earlier versions.

use std::collections::BTreeMap;
use std::io;

use rafted_value::error::StartError;
use rafted_value::{ReplicaId, Store};

use super::{Fleet, Types};
use crate::error::FleetError;
use crate::replicas::stored_type_name;

/// Fails if this program would misread the data of a registered type.
pub(super) async fn check(store: &Store, types: &Types) -> Result<(), FleetError> {
    let mut stored = BTreeMap::<String, Vec<ReplicaId>>::new();
    for replica in store.replicas() {
        stored.entry(stored_type_name(&replica.detail).unwrap_or_default()).or_default().push(replica.replica);
    }
    let mut subjects = Vec::new();
    for (name, factory) in BTreeMap::from_iter(&types.factories) {
        subjects.push((format!("type {name:?}"), factory.clone(), stored.remove(name).unwrap_or_default()));
    }
    store.check_types(subjects).await.map_err(|error| match error {
        StartError::Store(error) => error.into(),
        error => FleetError::Setting(error.to_string()),
    })
}

impl Fleet {
    /// Rewrites this node's replicas of a registered type in the versions that their groups use. Returns the groups
    /// that still have data of an earlier version than this program, with the oldest such version. A group moves to a
    /// new version with its first command after an upgrade, so send a command to each of them, and call this again.
    ///
    /// Once the result is empty on all nodes, and all clients are upgraded, you can delete the attributes of your
    /// types, and write [`versions!(N..)`](rafted_value::versions) with the present version.
    pub async fn convert_stored_data(&self, type_name: &str) -> io::Result<BTreeMap<String, u32>> {
        let Some(version) = self.inner.types.factories.get(type_name).and_then(|factory| factory.plain_version())
        else {
            let reason = format!("{type_name:?} is not a type of this node: pass a name that `group_type` has got");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        };
        let mut older = BTreeMap::new();
        for stored in self.node().store.replicas() {
            if stored_type_name(&stored.detail).as_deref() != Some(type_name) {
                continue;
            }
            let Some(hosted) = self.node().replicas.get(stored.replica) else {
                return Err(io::Error::other(format!(
                    "the replica of {} is not running; try again later",
                    stored.group
                )));
            };
            let oldest = hosted.replica.convert_stored_data().await?;
            if oldest < version {
                older.insert(stored.group, oldest);
            }
        }
        Ok(older)
    }
}
