//! Limits how many commands this process has in flight to each shard. This keeps the shard's latency bounded. Further
//! commands wait in a queue that serves the quotas (tenants) round-robin. If too many commands of a quota are waiting,
//! the next one is refused, and its caller may retry later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv::KeyHash;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::agents::fair_queue::{FairQueue, QueueDecision};
use crate::error::AgentError;

/// The maximum number of commands in flight from one process to one shard. This is enough for the shard to write its
/// log in full batches.
const MAX_IN_FLIGHT: usize = 512;
/// The maximum number of waiting commands per quota and shard.
const MAX_WAITING_PER_QUOTA: usize = 2_048;
/// The time after which a refused command may be sent again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A queue for each shard, keyed by the start of the shard's hash range.
#[derive(Debug, Default)]
pub(crate) struct ShardQueues {
    queues: Arc<Mutex<HashMap<KeyHash, FairQueue<Waiter>>>>,
}

type Waiter = oneshot::Sender<SendPermit>;

/// The permission to send one command. When it is dropped, the next waiter gets it.
#[derive(Debug)]
pub(crate) struct SendPermit {
    queues: Arc<Mutex<HashMap<KeyHash, FairQueue<Waiter>>>>,
    shard: KeyHash,
}

impl ShardQueues {
    /// Waits for this quota's turn to send a command to a shard.
    pub(crate) async fn turn(&self, shard: KeyHash, quota: &str, deadline: Instant) -> Result<SendPermit, AgentError> {
        let permit = || SendPermit { queues: self.queues.clone(), shard };
        let (entered, called) = {
            let mut queues = self.queues.lock();
            let new = || FairQueue::new(MAX_IN_FLIGHT, MAX_WAITING_PER_QUOTA);
            let queue = queues.entry(shard).or_insert_with(new);
            if queue.try_run() {
                return Ok(permit());
            }
            let (waiter, called) = oneshot::channel();
            let entered = match queue.enter(quota, waiter) {
                // Some of the waiters may have timed out. Remove those waiters, and try again.
                QueueDecision::Refused(waiter) => {
                    queue.retain(quota, |waiter| !waiter.is_closed());
                    queue.enter(quota, waiter)
                }
                entered => entered,
            };
            (entered, called)
        };
        let overloaded = |what: &str| {
            let reason = format!("{what} commands of the quota {quota:?} are waiting for the same shard");
            AgentError::Overloaded { reason, retry_after: RETRY_AFTER }
        };
        match entered {
            QueueDecision::Runs => Ok(permit()),
            QueueDecision::Waits => match Box::pin(tokio::time::timeout_at(deadline, called)).await {
                Ok(Ok(turn)) => Ok(turn),
                _ => Err(overloaded("too many")),
            },
            QueueDecision::Refused(_) => Err(overloaded(&MAX_WAITING_PER_QUOTA.to_string())),
        }
    }
}

impl Drop for SendPermit {
    fn drop(&mut self) {
        let next = {
            let mut queues = self.queues.lock();
            let Some(queue) = queues.get_mut(&self.shard) else { return };
            let next = loop {
                match queue.leave() {
                    Some(waiter) if waiter.is_closed() => {}
                    next => break next,
                }
            };
            if queue.is_idle() {
                queues.remove(&self.shard);
            }
            next
        };
        // If the waiter has just timed out, the send fails, and the new permit is dropped. Dropping it runs this method
        // again, which serves the next waiter.
        if let Some(waiter) = next {
            drop(waiter.send(SendPermit { queues: self.queues.clone(), shard: self.shard }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_quota_that_floods_a_shard_delays_another_by_no_more_than_a_turn() {
        let queues = Arc::new(ShardQueues::default());
        let deadline = Instant::now() + Duration::from_secs(60);
        let shard = KeyHash(0);
        let command = |quota: &'static str| {
            let queues = queues.clone();
            async move {
                let begun = Instant::now();
                let _turn = queues.turn(shard, quota, deadline).await?;
                // Simulate a shard that handles 512 commands in 10 ms.
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok::<_, AgentError>(begun.elapsed())
            }
        };
        let flood: Vec<_> = (0..4_000).map(|_| tokio::spawn(command("noisy"))).collect();
        // Let all commands of the flood enter the queue. Each yield runs only a few dozen tasks.
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        let quiet = command("quiet").await.unwrap();
        assert!(quiet <= Duration::from_millis(25), "{quiet:?}");
        let mut refused = 0;
        for command in flood {
            match command.await.unwrap() {
                Ok(_) => {}
                Err(AgentError::Overloaded { .. }) => refused += 1,
                Err(other) => panic!("{other}"),
            }
        }
        assert_eq!(refused, 4_000 - MAX_IN_FLIGHT - MAX_WAITING_PER_QUOTA);
        assert!(queues.queues.lock().is_empty(), "a shard without commands has no queue");
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_timed_out_waiters_delay_no_other_command() {
        let (queues, shard) = (ShardQueues::default(), KeyHash(7));
        let late = Instant::now() + Duration::from_secs(60);
        let mut turns = Vec::new();
        for _ in 0..MAX_IN_FLIGHT {
            turns.push(queues.turn(shard, "a", late).await.unwrap());
        }
        let soon = Instant::now() + Duration::from_millis(5);
        let given_up = (0..30_000).map(|number| queues.turn(shard, ["a", "b", "c"][number % 3], soon));
        assert!(futures_util::future::join_all(given_up).await.iter().all(Result::is_err));
        let waits = queues.turn(shard, "a", late);
        let (turn, ()) = tokio::join!(waits, async { drop(turns.pop()) });
        assert!(turn.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_times_out_passes_its_turn_on() {
        let (queues, shard) = (ShardQueues::default(), KeyHash(7));
        let soon = || Instant::now() + Duration::from_millis(5);
        let mut turns = Vec::new();
        for _ in 0..MAX_IN_FLIGHT {
            turns.push(queues.turn(shard, "a", soon()).await.unwrap());
        }
        assert!(matches!(queues.turn(shard, "a", soon()).await, Err(AgentError::Overloaded { .. })));
        let waits = queues.turn(shard, "b", soon());
        let (turn, ()) = tokio::join!(waits, async { drop(turns.pop()) });
        assert!(turn.is_ok());
    }
}
