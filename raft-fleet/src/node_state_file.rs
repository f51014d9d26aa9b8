//! The state that a node stores in addition to its replicas: the progress of its bootstrap (creating or joining a
//! cluster), and its last known list of nodes. Every change is synced to disk before the node acts on it or reports it.

use std::collections::BTreeMap;
use std::sync::Arc;

use checked_locks::{Mutex, Published, Subscription, waits_for_disk};
use rafted_value::{Store, WireError, messages};

use crate::bootstrap::{Bootstrap, BootstrapRole, Event};
use crate::error::{FleetError, NodeFailure};
use crate::messages::NodeStart;

messages! {
    /// The stored state. On disk, it is prefixed with one byte that holds the format number.
    #[derive(Default)]
    pub(crate) struct StoredNodeState {
        pub(crate) bootstrap: Bootstrap,
        /// The nodes that are registered in the cluster, by name. Until this node has received that list, the map holds
        /// the nodes that were contacted during the bootstrap.
        pub(crate) known: BTreeMap<String, KnownNode>,
        /// Why the cluster has permanently refused this data directory. If this is set, the node does not start. The
        /// node remembers the refusal itself, because the other nodes may forget it, and would then accept the
        /// directory by mistake.
        pub(crate) refused: Option<Refused>,
    }

    /// Why a data directory can no longer be used.
    #[derive(Copy, Eq)]
    pub(crate) enum Refused {
        RolledBack { given: u64, registered: u64 },
        Fenced,
        Removed,
    }

    /// The last known address of a node, and the numbers that identify the latest start of its process.
    #[derive(Eq)]
    pub(crate) struct KnownNode {
        pub(crate) address: String,
        pub(crate) start: NodeStart,
    }
}

const FORMAT: u8 = crate::forms::NODE_STATE_FILE;

impl Refused {
    /// Returns the refusal to store for `failure`, or `None` if the data directory can still be used after the failure.
    pub(crate) fn of(failure: &NodeFailure) -> Option<Self> {
        match *failure {
            NodeFailure::RolledBack { given, registered } => Some(Self::RolledBack { given, registered }),
            NodeFailure::Fenced { .. } => Some(Self::Fenced),
            NodeFailure::Removed => Some(Self::Removed),
            _ => None,
        }
    }

    pub(crate) fn failure(self, node: &str) -> NodeFailure {
        match self {
            Self::RolledBack { given, registered } => NodeFailure::RolledBack { given, registered },
            Self::Fenced => NodeFailure::Fenced { name: node.to_owned() },
            Self::Removed => NodeFailure::Removed,
        }
    }
}

/// The stored state of a node.
pub(crate) struct NodeStateFile {
    store: Store,
    /// Held while a change is synced, so that changes are stored in order. Only blocking threads lock it.
    writing: Mutex<()>,
    current: Published<Arc<StoredNodeState>>,
}

impl NodeStateFile {
    pub(crate) fn open(store: &Store) -> Result<Arc<Self>, FleetError> {
        let current = Published::new(Arc::new(decode(&store.node().extra)?));
        Ok(Arc::new(Self { store: store.clone(), writing: waits_for_disk(()), current }))
    }

    pub(crate) fn get(&self) -> Arc<StoredNodeState> {
        self.current.get()
    }

    pub(crate) fn subscribe(&self) -> Subscription<Arc<StoredNodeState>> {
        self.current.subscribe()
    }

    /// Applies an event to the bootstrap, and returns the new state once it is synced. If the event ties this node
    /// permanently to one cluster, also stores `contacts` (names and addresses), so that the node can find the cluster
    /// after a restart.
    pub(crate) async fn bootstrap(
        self: &Arc<Self>,
        role: BootstrapRole,
        event: Event,
        contacts: BTreeMap<String, String>,
    ) -> Result<Bootstrap, NodeFailure> {
        self.change(move |stored| {
            let next = std::mem::take(&mut stored.bootstrap).next(role, event);
            stored.bootstrap =
                next.map_err(|foreign| NodeFailure::ForeignCluster { own: foreign.own, other: foreign.other })?;
            if stored.bootstrap.bound_to().is_some() {
                for (name, address) in contacts {
                    stored.known.entry(name).or_insert(KnownNode { address, start: NodeStart::default() });
                }
            }
            Ok(stored.bootstrap.clone())
        })
        .await
    }

    /// Changes the state. On return, the change is synced.
    pub(crate) async fn update(
        self: &Arc<Self>,
        update: impl FnOnce(&mut StoredNodeState) + Send + 'static,
    ) -> Result<(), NodeFailure> {
        self.change(|stored| {
            update(stored);
            Ok(())
        })
        .await
    }

    async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut StoredNodeState) -> Result<T, NodeFailure> + Send + 'static,
    ) -> Result<T, NodeFailure> {
        let state_file = self.clone();
        let changed = rafted_value::hosting::spawn_blocking(move || {
            let _writing = state_file.writing.lock();
            let before = state_file.current.get();
            let mut after = StoredNodeState::clone(&before);
            let result = change(&mut after)?;
            if after != *before {
                let bytes = encode(&after).map_err(NodeFailure::storage)?;
                state_file.store.set_extra(bytes).map_err(NodeFailure::storage)?;
                state_file.current.send_replace(Arc::new(after));
            }
            Ok(result)
        });
        // The closure does not panic, so an error means that the runtime is shutting down.
        changed.await.unwrap_or_else(|error| Err(NodeFailure::storage(error)))
    }
}

fn encode(stored: &StoredNodeState) -> Result<Vec<u8>, WireError> {
    Ok([&[FORMAT], &rafted_value::encode(stored)?[..]].concat())
}

fn decode(bytes: &[u8]) -> Result<StoredNodeState, FleetError> {
    let unreadable = |reason: String| FleetError::Unreadable { what: "record of the cluster", reason };
    match bytes.split_first() {
        None => Ok(StoredNodeState::default()),
        Some((&FORMAT, encoded)) => rafted_value::decode(encoded).map_err(|error| unreadable(error.to_string())),
        Some((format, _)) => Err(unreadable(format!("its format is {format}, but this program reads {FORMAT}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::{BootstrapStatus, ClusterKey};
    use crate::cluster::FirstMember;

    #[tokio::test]
    async fn the_stored_state_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), "n1").await.unwrap();
        let state_file = NodeStateFile::open(&store).unwrap();
        let cluster = ClusterKey { id: 7, generation: 0 };
        let met = BTreeMap::from([("n3".to_owned(), "127.0.0.1:1".to_owned())]);
        let asked = Event::StatusReceived(BootstrapStatus::Asking { cluster });
        assert_eq!(
            state_file.bootstrap(BootstrapRole::Founder, asked, met).await.unwrap(),
            Bootstrap::Promised { cluster }
        );
        let address = "127.0.0.1:1".to_owned();
        let n3 = KnownNode { address: address.clone(), start: NodeStart::default() };
        assert_eq!(state_file.get().known, BTreeMap::from([("n3".to_owned(), n3)]), "contacted nodes are stored");
        let start = NodeStart { node_id: 1, boot: 2, number: 3, start: 4 };
        let known = BTreeMap::from([("n2".to_owned(), KnownNode { address, start })]);
        let registered = known.clone();
        state_file.update(|stored| stored.known = registered).await.unwrap();
        store.close().await;
        drop((state_file, store));
        let store = Store::open(dir.path(), "n1").await.unwrap();
        let state_file = NodeStateFile::open(&store).unwrap();
        assert_eq!(
            *state_file.get(),
            StoredNodeState { bootstrap: Bootstrap::Promised { cluster }, known, refused: None }
        );
        let other = Event::StatusReceived(BootstrapStatus::Member { cluster: ClusterKey { id: 8, generation: 0 } });
        assert!(state_file.bootstrap(BootstrapRole::Founder, other, BTreeMap::new()).await.is_err());
        assert_eq!(state_file.get().bootstrap, Bootstrap::Promised { cluster }, "a refused event changes nothing");
    }

    #[test]
    fn unknown_formats_and_garbage_are_errors() {
        assert!(decode(&[1, 0, 0]).is_err());
        assert!(decode(&[2, 9]).is_err());
        assert_eq!(decode(&[]).unwrap(), StoredNodeState::default());
    }

    #[test]
    fn the_bytes_are_these() {
        let promise = FirstMember { node: "n1".into(), node_id: 1, zone: "z".into(), replica: 2 };
        let stored = StoredNodeState {
            bootstrap: Bootstrap::Decided { cluster: ClusterKey { id: 3, generation: 4 }, members: vec![promise] },
            known: BTreeMap::new(),
            refused: None,
        };
        let bytes = encode(&stored).unwrap();
        assert_eq!(decode(&bytes).unwrap(), stored);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = concat!(
            "02",
            "6e31ffffffffffff01000000000000007affffffffffffff0200000000000000",
            "0200000000000000000000000000000003000000000000000000000000000000",
            "04000000000000000000000000000000b0ffffff010000000000000000000000",
            "0100000000000000000000000000000000000000000000000000000000000000",
            "00000000000000000000000000000000",
        );
        assert_eq!(hex, golden);
    }
}
