//! The shutdown of a node: runs the work registered with `Fleet::on_leave`, and transfers the node's leaderships.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};

use super::Fleet;
use crate::error::NodeFailure;
use crate::leave_work::MAX_WORK_BEFORE_SHUTDOWN;

impl Fleet {
    /// Registers `work` to run whenever this node is about to leave, that is, at a shutdown or during a drain. While
    /// the work runs, the node still answers requests and can reach other nodes, so your program can hand over state
    /// that exists only on this node.
    ///
    /// [`Fleet::shutdown`] runs the work before it stops anything, with a time limit of [`MAX_WORK_BEFORE_SHUTDOWN`]. A
    /// drain runs the work while it moves the node's replicas to other nodes, with a time limit of
    /// [`MAX_WORK_BEFORE_DRAINED`]. Work that exceeds its time limit is cancelled.
    ///
    /// All registered functions run concurrently. Each function can run several times: once for each drain, and once at
    /// shutdown. So it should return immediately if nothing is left to do. The functions do not run on a node that has
    /// [failed](Fleet::failed) or was never ready.
    ///
    /// `work` should not hold a clone of this [`Fleet`], because the clone would keep the node running until you shut
    /// it down explicitly. Use [`Fleet::downgrade`] instead.
    ///
    /// [`MAX_WORK_BEFORE_DRAINED`]: crate::limits::MAX_WORK_BEFORE_DRAINED
    pub fn on_leave<F: Future<Output = ()> + Send + 'static>(&self, work: impl Fn() -> F + Send + Sync + 'static) {
        self.node().lifecycle.leave_work.add(Arc::new(move || work().boxed()));
    }

    /// Stops the node: its replicas, its connections and its log. The data stays on disk, so you can restart the node
    /// with the same data directory. To remove a node permanently, see [`Fleet::drain`].
    ///
    /// The node first takes snapshots of your values, for up to 10 s, so that a new release need not replay commands.
    pub fn shutdown(&self) -> impl Future<Output = ()> + Send {
        self.stop(true)
    }

    /// Stops the node, and leaves its log for the next start to replay, as a crash does.
    #[cfg(feature = "test-net")]
    #[doc(hidden)]
    pub fn shutdown_without_snapshots(&self) -> impl Future<Output = ()> + Send {
        self.stop(false)
    }

    fn stop(&self, takes_snapshots: bool) -> BoxFuture<'_, ()> {
        async move {
            let node = self.node();
            if node.is_running() {
                node.lifecycle.leave_work.run(MAX_WORK_BEFORE_SHUTDOWN).await;
            }
            self.transfer_leaderships().await;
            if takes_snapshots && node.is_running() {
                join_all(node.replicas.all().iter().map(|hosted| hosted.replica.snapshot_before_stop())).await;
            }
            node.fail(NodeFailure::ShutDown);
            node.replicas.shutdown().await;
            let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
            tasks.shutdown().await;
            node.endpoint.shutdown().await;
            node.store.close().await;
        }
        .boxed()
    }

    /// Transfers this node's leaderships ahead of its shutdown. The node keeps running, and may become a leader again.
    pub fn transfer_leaderships(&self) -> impl Future<Output = ()> + Send {
        async move {
            let (all, is_silent) = (self.node().replicas.all(), &|node: &str| self.node().peers.is_silent(node));
            join_all(all.iter().map(|hosted| hosted.replica.hand_over_before_stop(is_silent))).await;
        }
        .boxed()
    }
}
