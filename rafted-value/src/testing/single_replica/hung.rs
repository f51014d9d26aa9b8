//! Tests that a group can take a snapshot while other groups hang in a command.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};

use super::*;

/// The number of groups that hang. It equals the maximum number of snapshots that a node builds at the same time.
const HUNG: usize = 2;

static GATE: Mutex<bool> = Mutex::new(false);
static OPENED: Condvar = Condvar::new();
static HANGING: AtomicUsize = AtomicUsize::new(0);

/// A value whose command is a `bool`. If it is `true`, the command blocks until the test sets `GATE`.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Blocking {
    commands: u64,
}

impl Value for Blocking {
    const RUNS_ON_LEADER: bool = false;
    type Command = bool;
    type Reply = ();
    type Query = ();
    type Answer = ();
    fn command(&mut self, hangs: bool) {
        if hangs {
            HANGING.fetch_add(1, Ordering::SeqCst);
            drop(OPENED.wait_while(GATE.lock().unwrap(), |is_open| !*is_open).unwrap());
        }
        self.commands += 1;
    }
    fn query(&self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_that_hang_in_a_command_do_not_block_the_snapshots_of_others() {
    let store = Store::memory("n1");
    let mut replicas = Vec::new();
    for group in 0..=HUNG {
        let factory = ValueFactory::of::<Blocking>(None);
        replicas.push(start_as(&store, &format!("g{group}"), GroupConfig::default(), factory).await);
    }
    let command = |hangs: bool| encode_command::<Blocking>(&hangs, None, 0).unwrap();
    for replica in &replicas {
        replica.propose(command(false), TIMEOUT).await.unwrap();
    }
    let (hung, free) = replicas.split_at(HUNG);
    let mut waiting = tokio::task::JoinSet::new();
    for replica in hung {
        let replica = replica.clone();
        waiting.spawn(async move { replica.propose(command(true), TIMEOUT).await });
    }
    eventually("the commands hang", || HANGING.load(Ordering::SeqCst) == HUNG).await;
    for replica in hung {
        replica.snapshot().await;
    }
    free[0].snapshot().await;
    eventually("the group that does not hang has a snapshot", || free[0].status().snapshot.is_some()).await;
    assert!(hung.iter().all(|replica| replica.status().snapshot.is_none()), "hung groups must have no snapshot");
    *GATE.lock().unwrap() = true;
    OPENED.notify_all();
    while let Some(outcome) = waiting.join_next().await {
        outcome.unwrap().unwrap();
    }
    eventually("all groups have snapshots", || hung.iter().all(|replica| replica.status().snapshot.is_some())).await;
    for replica in replicas {
        replica.shutdown().await;
    }
}
