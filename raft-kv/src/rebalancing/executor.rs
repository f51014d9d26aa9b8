//! Runs the driver on the node that leads the `keyspaces` group, and gives the driver access to the cluster's Raft
//! groups. The *driver* creates, splits, merges and deletes shards. The `keyspaces` group stores the list of shards.

use std::sync::Arc;
use std::time::Duration;

use raft_fleet::{Fleet, GroupError, LedReplica};
use rafted_value::CommandError;
use rafted_value::routing::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::keyspaces::move_state::FREEZE_THRESHOLD;
use crate::keyspaces::{Keyspaces, KeyspacesCommand};
use crate::rebalancing::driver::{Driver, SWEEP_INTERVAL};
use crate::rebalancing::group_ops::GroupOps;
use crate::routing::dispatcher::KEYSPACES_GROUP;
use crate::types::registry::KeyedTypes;
use crate::types::shard_groups::ShardGroups;

/// Runs the driver. Every node has an executor, but it is active only while the node leads the `keyspaces` group.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) fleet: Fleet,
    pub(crate) types: KeyedTypes,
    /// Wakes the driver when there is something to do.
    pub(crate) wakeup: Arc<Notify>,
}

/// The `GroupOps` of a node that leads the `keyspaces` group.
struct FleetGroupOps<'a> {
    fleet: &'a Fleet,
    types: &'a KeyedTypes,
    keyspaces: LedReplica<Keyspaces>,
}

/// The number of replicas of the `keyspaces` group, which stores the list of keyspaces. If the cluster has fewer nodes,
/// every node has a replica.
const KEYSPACES_REPLICAS: u32 = 5;
/// How often a node checks whether it leads the `keyspaces` group and has work to do. The check only reads local
/// memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum delay between a change to the keyspaces and the next *sweep*. In a sweep, the driver removes the groups
/// of shards that no longer exist, and corrects the other groups' numbers of replicas.
const SWEEP_AFTER_CHANGE: Duration = Duration::from_secs(1);
/// The pause between two attempts to add the `keyspaces` group.
const ADD_RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Executor {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        self.add_keyspaces_group().await;
        let (mut next_sweep, mut revision) = (Instant::now() + SWEEP_INTERVAL, 0);
        loop {
            let _ = tokio::time::timeout(CHECK_INTERVAL, self.wakeup.notified()).await;
            let Some(keyspaces) = self.fleet.led::<Keyspaces>(KEYSPACES_GROUP) else { continue };
            let known = keyspaces.read(|keyspaces, _| keyspaces.revision).unwrap_or_default();
            if std::mem::replace(&mut revision, known) != known {
                next_sweep = next_sweep.min(Instant::now() + SWEEP_AFTER_CHANGE);
            }
            let led = FleetGroupOps { fleet: &self.fleet, types: &self.types, keyspaces };
            let driver = Driver { group_ops: &led, wakeup: &self.wakeup, freeze_threshold: FREEZE_THRESHOLD };
            driver.drive(&mut next_sweep).await;
        }
    }

    /// Adds the keyspaces group, unless another node has done so. Retries until it gets an answer from the *cluster
    /// group*, the Raft group that manages all other groups.
    async fn add_keyspaces_group(&self) {
        loop {
            match self.fleet.add_group::<Keyspaces>(KEYSPACES_GROUP, KEYSPACES_REPLICAS).await {
                Ok(()) | Err(GroupError::AlreadyExists { .. } | GroupError::NoLeader { .. }) => return,
                Err(error) => tracing::debug!(%error, "keyspaces group was not created, retrying"),
            }
            sleep(ADD_RETRY_PAUSE).await;
        }
    }
}

impl GroupOps for FleetGroupOps<'_> {
    fn leads(&self) -> bool {
        self.keyspaces.leads()
    }

    fn read(&self, read: &mut dyn FnMut(&Keyspaces)) {
        self.keyspaces.read(|keyspaces, _| read(keyspaces));
    }

    fn propose(&self, command: KeyspacesCommand) -> BoxFuture<Result<(), CommandError>> {
        let keyspaces = self.keyspaces.clone();
        Box::pin(async move { keyspaces.propose(command).await.map(drop) })
    }

    fn shards(&self, type_name: &str) -> Option<Box<dyn ShardGroups>> {
        Some(self.types.get(type_name)?.shards(self.fleet.clone()))
    }

    fn groups(&self) -> Vec<(String, u32)> {
        let names = self.fleet.groups().into_iter().map(|group| group.name);
        names.filter_map(|name| self.fleet.requested_replicas(&name).map(|replicas| (name, replicas))).collect()
    }

    fn set_replicas(&self, group: String, replicas: u32) -> BoxFuture<Result<(), GroupError>> {
        let fleet = self.fleet.clone();
        Box::pin(async move { fleet.set_replicas(&group, replicas).await })
    }

    fn remove_group(&self, group: String) -> BoxFuture<Result<(), GroupError>> {
        let fleet = self.fleet.clone();
        Box::pin(async move { fleet.remove_group(&group).await })
    }
}
