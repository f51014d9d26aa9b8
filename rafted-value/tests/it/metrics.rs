//! Tests that each per-group metric changes when its event happens. The metrics of the write-ahead log are tested
//! elsewhere, where failures of the log can be injected.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rafted_value::encoded::{encode_command, encode_query};
use rafted_value::hosting::{ReplicaSpec, UntypedReplica, ValueFactory};
use rafted_value::routing::ClusterTag;
use rafted_value::{
    AppliedCommand, GroupConfig, LeaderHook, Leading, PieceError, PieceWriter, Role, Store, Value, stats,
};
use testkit::recorder::names;

use crate::cluster::{TIMEOUT, eventually};
use crate::hub::Hub;
use crate::telemetry::recorded;

const GROUP: &str = "measured";
const LABELS: &[(&str, &str)] = &[("type", GROUP)];
/// The duration of a slow command. It exceeds the 200 ms after which a command is counted as slow.
const LONG: Duration = Duration::from_millis(250);
/// The size of a large command. The hook's queue holds 16 MiB, so the test's 20 large commands overflow it.
const HEAVY_BYTES: usize = 1 << 20;

static IS_UNWRITABLE: AtomicBool = AtomicBool::new(false);

rafted_value::messages! {
    #[derive(Default)]
    pub struct Older { done: u64 }
    #[derive(Default)]
    pub struct Newer { done: u64 }
    pub enum Act { Add, Panic, TakeLong, UpsetHook, HangHook, Weigh(Vec<u8>) }
}

impl Value for Older {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = u64;
    fn command(&mut self, (): ()) {}
    fn query(&self, (): ()) -> u64 {
        self.done
    }
}

impl Value for Newer {
    const VERSION: u32 = 2;
    type Command = Act;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn command(&mut self, act: Act) {
        match act {
            Act::Panic => panic!("as asked"),
            Act::TakeLong => std::thread::sleep(LONG),
            _ => self.done += 1,
        }
    }

    fn query(&self, (): ()) -> u64 {
        self.done
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        if IS_UNWRITABLE.load(Ordering::SeqCst) {
            return Err(PieceError::Failed("as asked".into()));
        }
        pieces.write(self)
    }
}

struct Hook;

impl LeaderHook<Newer> for Hook {
    async fn command_applied(&self, _: &Leading<Newer>, applied: &AppliedCommand<Newer>) {
        match applied.command {
            Act::UpsetHook => panic!("as asked"),
            Act::HangHook => std::future::pending().await,
            _ => {}
        }
    }
}

async fn start(store: &Store, hub: &Hub, node: &str, factory: ValueFactory) -> UntypedReplica {
    let replica = store.create_replica(GROUP, 0, Vec::new()).await.unwrap();
    let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
    let factory = factory.called(GROUP);
    let spec = ReplicaSpec { group: GROUP.into(), incarnation: 0, replica, cluster, config, is_alone: false };
    let started = UntypedReplica::start(store, spec, factory, hub.transport(node)).await.unwrap();
    hub.attach(node, started.clone());
    started
}

fn member(name: &str) -> rafted_value::Member {
    rafted_value::Member { name: name.into(), node: 1, zone: String::new(), decided_at: 0, addresses: Vec::new() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_of_a_group_moves() {
    let recorded = recorded();
    let number = |name| recorded.number(name, LABELS).unwrap_or(0);
    let (hub, store, other) = (Hub::default(), Store::memory("n1"), Store::memory("n2"));
    let leader = start(&store, &hub, "n1", ValueFactory::with_hook::<Newer>(None, Hook)).await;
    leader.initialize([(leader.spec().replica, member("n1"))].into()).await.unwrap();
    eventually("n1 becomes the leader", || leader.status().role == Role::Leader).await;
    let act = |act: Act| leader.propose(encode_command::<Newer>(&act, None, 0).unwrap(), TIMEOUT);
    act(Act::Add).await.unwrap();
    act(Act::Panic).await.unwrap_err();
    act(Act::TakeLong).await.unwrap();
    act(Act::UpsetHook).await.unwrap();
    act(Act::HangHook).await.unwrap();
    for _ in 0..20 {
        act(Act::Weigh(vec![0; HEAVY_BYTES - 64])).await.unwrap();
    }
    let query = encode_query::<Newer>(&()).unwrap();
    leader.read(query.clone(), TIMEOUT).await.unwrap();
    leader.read_with_staleness(query, Duration::ZERO, TIMEOUT).await.unwrap();
    leader.snapshot().await;
    eventually("a snapshot", || leader.status().snapshot.is_some()).await;
    act(Act::Add).await.unwrap();
    IS_UNWRITABLE.store(true, Ordering::SeqCst);
    leader.snapshot().await;
    // n2 runs the older program, which cannot read the leader's data.
    let learner = start(&other, &hub, "n2", ValueFactory::of::<Older>(None)).await;
    let position = leader.status().members.position;
    leader.add_learner(learner.spec().replica, member("n2"), position).await.unwrap();
    let is_of_a_node = |name: &str| name.starts_with("rafted_value_log_") || name.starts_with("rafted_value_quic_");
    for name in
        names(include_str!("../../src/stats.rs"), "rafted_value_").into_iter().filter(|name| !is_of_a_node(name))
    {
        eventually(name, || number(name) > 0).await;
    }
    assert_eq!(number(stats::FAILED_COMMANDS), 1);
    assert_eq!(number(stats::FAILED_HOOK_CALLS), 1);
    assert_eq!(number(stats::DROPPED_HOOK_CALLS), leader.dropped_hook_calls());
    learner.shutdown().await;
    leader.shutdown().await;
}
