//! Tests of the writes of the node file.

use std::sync::{Barrier, Once, mpsc};
use std::time::Duration;

use super::*;
use crate::disk::faulty::FaultyDisk;

#[tokio::test]
async fn a_closed_store_does_not_write_the_node_file() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Store::open(dir.path(), "n1");
    let first = open().await.unwrap();
    first.set_extra(vec![1]).unwrap();
    first.close().await;
    let next = open().await.unwrap();
    let late = first.set_extra(vec![2]).unwrap_err();
    assert!(late.to_string().contains("closed"), "{late}");
    next.close().await;
    assert_eq!(open().await.unwrap().node().extra, [1]);
}

#[tokio::test]
async fn a_hanging_write_of_the_node_file_blocks_no_reader() {
    let (disk, clock) = (FaultyDisk::default(), Arc::new(SystemClock::default()));
    let (store, _appender) =
        Store::open_stepped(Arc::new(disk.clone()), Path::new("/data"), "n1", clock, WalConfig::default()).unwrap();
    let (barrier, first) = (Arc::new(Barrier::new(2)), Once::new());
    let in_sync = barrier.clone();
    disk.during_sync(move || {
        first.call_once(|| {
            in_sync.wait();
            in_sync.wait();
        });
    });
    let ((answer, answered), replica) = (mpsc::channel(), ReplicaId::random());
    let read = std::thread::scope(|scope| {
        scope.spawn(|| store.set_extra(vec![1]).unwrap());
        barrier.wait();
        scope.spawn(|| answer.send((store.node().extra, store.is_removed(replica))).unwrap());
        let read = answered.recv_timeout(Duration::from_secs(20));
        barrier.wait();
        read
    });
    assert_eq!(read, Ok((Vec::new(), false)), "a reader must get the durable state, without waiting for the disk");
    assert_eq!(store.node().extra, [1]);
}
