//! The queue of sleeping (hibernating) replicas that are waiting to be woken. It has many producers and one consumer. A
//! replica is called "demanded" if a request is waiting for its group. The wake-up of a demanded replica can be
//! "deferred" (delayed), so that another member can start the election first.

mod queue;

use checked_locks::Mutex;
use rafted_value::ReplicaId;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::queue::Queue;
pub(crate) use self::queue::WakeUp;

/// The sleeping replicas that will be woken.
#[derive(Debug, Default)]
pub(crate) struct WakeQueue {
    queue: Mutex<Queue>,
    changed: Notify,
}

impl WakeQueue {
    /// Wakes a replica immediately, because a request waits for its group.
    pub(crate) fn demand(&self, replica: ReplicaId) {
        self.queue.lock().demand(replica);
        self.changed.notify_one();
    }

    /// Queues a replica to be woken at `at` or later. If `elects` is true, the replica is woken only if it has no
    /// leader, and it then starts an election immediately. If `elects` is false, the replica is always woken.
    pub(crate) fn push(&self, replica: ReplicaId, at: Instant, elects: bool) {
        self.queue.lock().push(replica, at, elects);
        self.changed.notify_one();
    }

    /// Wakes a replica after a short delay. Use this if a request is waiting for the group, but another member should
    /// start the election first.
    pub(crate) fn defer(&self, replica: ReplicaId) {
        self.queue.lock().defer(replica, Instant::now());
        self.changed.notify_one();
    }

    /// Cancels a wake-up that was queued with `push`. Wake-ups that were queued with `demand` or `defer` stay in the
    /// queue.
    pub(crate) fn remove(&self, replica: ReplicaId) {
        self.queue.lock().remove(replica);
    }

    /// Waits until replicas are due, and takes them: all demanded replicas, the deferred replicas that are due, and at
    /// most `room` others.
    pub(crate) async fn due(&self, room: usize) -> Vec<WakeUp> {
        loop {
            let changed = self.changed.notified();
            let now = Instant::now();
            let (wake_ups, next) = {
                let mut queue = self.queue.lock();
                (queue.take(now, room), queue.next_at(now, room))
            };
            if !wake_ups.is_empty() {
                return wake_ups;
            }
            match next {
                Some(next) => drop(tokio::time::timeout_at(next, changed).await),
                None => changed.await,
            }
        }
    }
}
