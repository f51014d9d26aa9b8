//! Reads three replicas' groups at once, on a network that can hide a new leader from the old one.

use std::sync::{OnceLock, Weak};

use checked_locks::Mutex;
use tokio::time::sleep;

use super::*;
use crate::client::Route;
use crate::encoded::encode_query;
use crate::hosting::{UntypedReplica, ValueFactory};
use crate::replica::ReplicaSpec;
use crate::replica::claims::plant_stale_terms;
use crate::routing::peek;
use crate::transport::{Body, Transport, TransportError};
use crate::{GroupConfig, Member, Store, Value, decode};

const NODES: [&str; 3] = ["a", "b", "c"];
const GROUPS: [&str; 8] = ["0", "1", "2", "3", "4", "5", "6", "7"];
const TIMEOUT: Duration = Duration::from_secs(20);

crate::messages! { #[derive(Default)] struct Count { n: u64 } }

impl Value for Count {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn command(&mut self, (): ()) {
        self.n += 1;
    }

    fn query(&self, (): ()) -> u64 {
        self.n
    }
}

#[derive(Default)]
struct Net {
    replicas: OnceLock<BTreeMap<(&'static str, &'static str), UntypedReplica>>,
    /// This node exchanges only the requests that concern many groups.
    cut_off: Mutex<Option<&'static str>>,
    /// Requests to this node get no answer.
    hung: Mutex<Option<&'static str>>,
    proofs: Mutex<usize>,
}

/// A node's view. It believes that "a" leads.
#[derive(Clone)]
struct At(&'static str, Weak<Net>);

impl At {
    fn client(&self) -> GroupClient {
        GroupClient::new(Arc::new(self.clone()), Arc::new(self.clone())).typed::<Count>()
    }
}

impl Route for At {
    fn here(&self) -> &str {
        self.0
    }

    fn local(&self, group: &str) -> Option<UntypedReplica> {
        let net = self.1.upgrade()?;
        net.replicas.get()?.iter().find(|(key, _)| **key == (self.0, group)).map(|(_, replica)| replica.clone())
    }

    fn replica(&self, id: ReplicaId) -> Option<UntypedReplica> {
        GROUPS.iter().filter_map(|group| self.local(group)).find(|replica| replica.spec().replica == id)
    }

    fn nodes(&self, _: &str) -> Vec<String> {
        NODES.map(str::to_owned).into()
    }

    fn identity(&self, _: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), 0))
    }

    fn leader(&self, _: &str) -> Option<String> {
        Some("a".into())
    }

    fn set_leader(&self, _: &str, _: Option<&str>) {}
}

impl Transport for At {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let (from, to) = (self.0, At(NODES.into_iter().find(|it| *it == node).unwrap(), self.1.clone()));
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let (unsent, envelope) = (|| TransportError::NotSent("cut".into()), peek(&request).unwrap());
            let net = to.1.upgrade().ok_or_else(unsent)?;
            if *net.hung.lock() == Some(to.0) {
                sleep(timeout).await;
                return Err(unsent());
            }
            if envelope.group.is_empty() {
                *net.proofs.lock() += usize::from(envelope.to.is_some());
                return Ok(to.client().handle_many(request).await);
            }
            let is_cut = net.cut_off.lock().is_some_and(|node| node == from || node == to.0);
            Ok(to.local(&envelope.group).filter(|_| !is_cut).ok_or_else(unsent)?.handle(request, timeout).await)
        })
    }

    fn call_with_body(
        &self,
        _: &str,
        _: Bytes,
        _: Box<dyn Body>,
        _: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        Box::pin(async { Err(TransportError::NotSent("no snapshots".into())) })
    }
}

/// Starts the groups, which "a" leads, and counts to 1 in each.
async fn start() -> (Arc<Net>, [GroupClient; 3]) {
    let (net, mut replicas) = (Arc::<Net>::default(), BTreeMap::new());
    for node in NODES {
        let store = Store::memory_simulated(node);
        for group in GROUPS {
            let replica = store.create_replica(group, 0, Vec::new()).await.unwrap();
            let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
            let spec = ReplicaSpec { group: group.into(), incarnation: 0, replica, cluster, config, is_alone: false };
            let (factory, transport) = (ValueFactory::of::<Count>(None), Arc::new(At(node, Arc::downgrade(&net))));
            replicas.insert((node, group), UntypedReplica::start(&store, spec, factory, transport).await.unwrap());
        }
    }
    let (replicas, clients) =
        (net.replicas.get_or_init(|| replicas), NODES.map(|it| At(it, Arc::downgrade(&net)).client()));
    for group in GROUPS {
        let member = |node: &'static str| {
            (replicas[&(node, group)].spec().replica, Member { name: node.into(), ..Member::default() })
        };
        replicas[&("a", group)].initialize(NODES.map(member).into()).await.unwrap();
        count(&clients[0], group).await;
    }
    (net.clone(), clients)
}

async fn count(client: &GroupClient, group: &str) {
    client.typed_command::<Count>(group, &(), None, 0, TIMEOUT).await.unwrap();
}

async fn read(client: &GroupClient) -> Vec<Option<u64>> {
    let queries = GROUPS.map(|group| (Arc::from(group), encode_query::<Count>(&()).unwrap()));
    let answers = client.query_many(queries.into(), TIMEOUT).await;
    answers.into_iter().map(|answer| decode(&answer?).ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn reads_share_their_proofs_and_do_not_wait_for_a_slow_node() {
    let (net, clients) = start().await;
    assert_eq!(read(&clients[1]).await, [Some(1); 8]);
    *net.proofs.lock() = 0;
    assert_eq!(join_all((0..50).map(|_| read(&clients[0]))).await, [[Some(1); 8]; 50]);
    assert!(*net.proofs.lock() <= 4, "{:?}", net.proofs);
    *net.hung.lock() = Some("c");
    let began = Instant::now();
    assert_eq!(read(&clients[0]).await, [Some(1); 8]);
    assert!(began.elapsed() < Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_answers_only_if_terms_are_ignored() {
    let (net, clients) = start().await;
    *net.cut_off.lock() = Some("a");
    count(&clients[1], "0").await;
    assert_eq!(read(&clients[0]).await[0], None);
    plant_stale_terms();
    assert_eq!(read(&clients[0]).await[0], Some(1), "the planted bug must make the answer stale");
}
