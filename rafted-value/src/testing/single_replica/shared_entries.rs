//! Tests commands that share a log entry.

use futures_util::future::join_all;

use super::*;
use crate::error::{CommandError, NotHappened};
use crate::replica::proposal::ProposeError;
use crate::sessions::client_session::ClientSession;
use crate::sessions::encoding::encode_command_as;
use crate::sessions::shared_entry;
use crate::value::wire::{decode, encode_to_vec};
use crate::value::{Context, LogTime, UpgradeError};

/// A value that stores the `Context::index` of each command, and replies with that index. A command is a `bool`, and
/// `true` makes it fail. Only commands of `Value::VERSION` 2 or later share entries.
#[derive(Debug, Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Indexes(Vec<u64>);

impl Value for Indexes {
    const RUNS_ON_LEADER: bool = false;
    const VERSION: u32 = 2;
    type Command = bool;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn shares_entries(version: u32) -> bool {
        version >= 2
    }

    fn command(&mut self, _: bool) -> u64 {
        unreachable!("the runtime calls command_in")
    }

    fn command_in(&mut self, context: &Context<'_>, fails: bool) -> u64 {
        assert!(!fails, "this command must fail");
        self.0.push(context.index());
        context.index()
    }

    fn query(&self, (): ()) {}

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<bool, UpgradeError> {
        Ok(decode(bytes)?)
    }

    fn downgrade_command(_: u32, fails: &bool) -> Option<Vec<u8>> {
        encode_to_vec(fails).ok()
    }
}

/// Sends the commands at the same time. Returns their replies, and the number of new log entries.
async fn send(replica: &UntypedReplica, commands: Vec<Bytes>) -> (Vec<Option<u64>>, u64) {
    let before = replica.applied().get();
    let replies = join_all(commands.into_iter().map(|command| replica.propose(command, TIMEOUT))).await;
    // A snapshot may have replaced all entries.
    let end = replica.log_entries().last().map_or(before, |last| last.index + 1);
    (replies.into_iter().map(|reply| Some(decode(&reply.ok()?).unwrap())).collect(), end - before)
}

fn commands(version: u32, count: usize) -> Vec<Bytes> {
    vec![encode_command_as::<Indexes>(version, &false, None, 0).unwrap(); count]
}

async fn started(store: &Store, config: GroupConfig) -> UntypedReplica {
    start_as(store, "g", config, ValueFactory::of::<Indexes>(None)).await
}

async fn settle(replica: &UntypedReplica) {
    let last = replica.log_entries().last().unwrap().index;
    eventually("all entries are applied", || replica.applied().get() > last).await;
}

#[tokio::test]
async fn indexes_rise_with_each_command_and_are_the_same_after_a_restart() {
    let store = Store::memory("n1");
    let replica = started(&store, GroupConfig::default()).await;
    settle(&replica).await;
    let (old, entries) = send(&replica, commands(1, 10)).await;
    assert_eq!((entries, old.iter().max()), (10, Some(&Some(replica.log_entries().last().unwrap().index))));
    send(&replica, commands(2, 1)).await;
    settle(&replica).await;
    assert_eq!(send(&replica, commands(2, 50)).await.1, 1, "commands of version 2 share one entry");
    send(&replica, [commands(2, 3), commands(1, 1), commands(2, 3)].concat()).await;
    let read = |replica: &UntypedReplica| replica.read_local(|value: &Indexes, at| (value.0.clone(), at.index()));
    let (indexes, of_query) = read(&replica).unwrap();
    assert_eq!(indexes.len(), 68);
    assert!(indexes.is_sorted_by(|one, next| one < next) && indexes[67] <= of_query, "{indexes:?}");

    let spec = replica.spec().clone();
    replica.shutdown().await;
    drop(replica);
    let factory = ValueFactory::of::<Indexes>(None);
    let replica = UntypedReplica::start(&store, spec, factory, Arc::new(NoNetwork)).await.unwrap();
    lead(&replica).await;
    settle(&replica).await;
    assert_eq!(read(&replica).unwrap().0, indexes);
    replica.shutdown().await;
}

#[tokio::test]
async fn each_command_of_an_entry_has_its_own_outcome_and_runs_once() {
    let store = Store::memory("n1");
    let replica = started(&store, GroupConfig::default()).await;
    send(&replica, commands(2, 1)).await;
    settle(&replica).await;
    let open = ClientSession::random().open(store.clock().wall(), TIMEOUT).await;
    let once = encode_command::<Indexes>(&false, Some(open.id()), 0).unwrap();
    let failing = encode_command::<Indexes>(&true, None, 0).unwrap();
    let (replies, entries) = send(&replica, [vec![once.clone(), failing, once], commands(2, 1)].concat()).await;
    let first = replies[0].unwrap();
    assert_eq!((replies, entries), (vec![Some(first), None, Some(first), Some(first + 3)], 1));
    replica.shutdown().await;
}

#[tokio::test]
async fn the_limit_between_two_snapshots_counts_commands() {
    let store = Store::memory("n1");
    let replica = started(&store, GroupConfig::default().with_snapshot_after_entries(100).unwrap()).await;
    for _ in 0..8 {
        send(&replica, commands(2, 60)).await;
    }
    let is_purged = || replica.status().snapshot.is_some() && replica.log_entries().len() < 5;
    eventually("a snapshot has replaced the older entries", is_purged).await;
    replica.shutdown().await;
}

#[tokio::test]
async fn a_client_cannot_send_a_shared_entry_as_its_command() {
    let store = Store::memory("n1");
    let replica = started(&store, GroupConfig::default()).await;
    let entry = shared_entry::encode(commands(2, 2).iter().map(|command| &command[..]), LogTime::default());
    let refused = replica.propose(entry, TIMEOUT).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Command(CommandError::NotHappened(NotHappened::Malformed(_)))));
    replica.shutdown().await;
}
