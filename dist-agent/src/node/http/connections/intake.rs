//! Paces the reading of requests, so that a flood of them cannot starve the node's other tasks.
//!
//! tokio has no priorities. If thousands of connections have input, each step of Raft waits behind all of them.
//! Accepted commands then miss their deadlines, and late heartbeats cause elections. So a socket needs a *turn* to
//! read. When the turns are used up, the node's other ready tasks run before there are new ones. Meanwhile, the input
//! waits in the kernel.
//!
//! If requests arrive faster than they get turns, they are [`Delayed`], and `admission.rs` refuses most of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use checked_locks::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::Instant;
use tokio_util::sync::PollSemaphore;

/// The number of turns between two pauses, per thread of the runtime. With 16 turns, Raft's batches were so
/// small that a node did not catch up after a flood.
const TURNS_PER_THREAD: usize = 64;
/// A read costs a further turn for each of this many bytes, because it may hold many commands.
const BYTES_PER_TURN: usize = 512;
/// Limits the further turns of a read. A large value causes much less work per byte than many small commands.
const MAX_FURTHER_TURNS: usize = 64;
/// A turn ends after this many bytes, even if the socket has more.
const MAX_BYTES_IN_TURN: usize = 1 << 20;
/// A pause ends after this many yields, even if other tasks are still ready. So these tasks cannot starve HTTP either.
const MAX_YIELDS: usize = 16;
/// A read is delayed if it has waited for at least this many others. A wait for fewer reads is no sign of a flood.
const LONG_QUEUE: usize = 256;

/// Hands out the turns of one HTTP server. After it is dropped, reads need no turn.
pub(super) struct Intake {
    supply: Arc<Supply>,
    refilling: AbortHandle,
}

/// The state that all sockets share.
struct Supply {
    left: Arc<Semaphore>,
    used_up: Notify,
    /// The further turns of large reads. They are subtracted from the next refills.
    owed: AtomicUsize,
    /// The number of turns that sockets have taken. It wraps around.
    taken: AtomicUsize,
}

/// One socket's access to the turns.
pub(super) struct Turns {
    supply: Arc<Supply>,
    left: PollSemaphore,
    /// How much the socket may still read in its present turn.
    bytes_left: usize,
    pub(super) wait: Arc<Mutex<Wait>>,
}

/// A socket's last wait for a turn.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// `taken` is the value of [`Supply::taken`] at the time `at`.
    Began {
        at: Instant,
        taken: usize,
    },
    Ended(Option<Delayed>),
}

/// How long a request has waited in a long queue before it was read. It is attached to the request as an extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delayed(pub(crate) Duration);

impl Intake {
    pub(super) fn start() -> Self {
        let count = TURNS_PER_THREAD * Handle::current().metrics().num_workers();
        let (used_up, owed, taken) = Default::default();
        let supply = Arc::new(Supply { left: Arc::new(Semaphore::new(count)), used_up, owed, taken });
        Self { refilling: tokio::spawn(supply.clone().refill(count)).abort_handle(), supply }
    }

    pub(super) fn turns(&self) -> Turns {
        Turns::new(&self.supply)
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.refilling.abort();
        self.supply.left.close();
    }
}

impl Supply {
    async fn refill(self: Arc<Self>, count: usize) {
        loop {
            self.used_up.notified().await;
            // Waiting sockets take new turns immediately. So if a turn is left, no socket waits.
            while self.left.available_permits() == 0 {
                pause().await;
                let paid = self.owed.load(Relaxed).min(count);
                self.owed.fetch_sub(paid, Relaxed);
                self.left.add_permits(count - paid);
            }
        }
    }
}

impl Turns {
    fn new(supply: &Arc<Supply>) -> Self {
        let left = PollSemaphore::new(supply.left.clone());
        Self { supply: supply.clone(), left, bytes_left: 0, wait: Arc::new(Mutex::new(Wait::Ended(None))) }
    }

    /// Returns a separate access to the same turns.
    pub(super) fn another(&self) -> Self {
        Self::new(&self.supply)
    }

    /// Waits until the socket may read. Sockets get their turns in the order in which they have asked.
    pub(super) fn poll_take(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.bytes_left > 0 {
            return Poll::Ready(());
        }
        let mut wait = self.wait.lock();
        let Poll::Ready(turn) = self.left.poll_acquire(context) else {
            if !matches!(*wait, Wait::Began { .. }) {
                *wait = Wait::Began { at: Instant::now(), taken: self.supply.taken.load(Relaxed) };
            }
            self.supply.used_up.notify_one();
            return Poll::Pending;
        };
        if let Some(turn) = turn {
            turn.forget();
        }
        let number = self.supply.taken.fetch_add(1, Relaxed);
        *wait = Wait::Ended(match *wait {
            Wait::Began { at, taken } if number.wrapping_sub(taken) >= LONG_QUEUE => Some(Delayed(at.elapsed())),
            _ => None,
        });
        self.bytes_left = MAX_BYTES_IN_TURN;
        Poll::Ready(())
    }

    /// Records a read. If it has filled its buffer, the turn continues, so that a large body need not queue for each
    /// of its pieces.
    pub(super) fn count_read(&mut self, bytes: usize, is_full: bool) {
        self.bytes_left = if is_full { self.bytes_left.saturating_sub(bytes) } else { 0 };
        if bytes >= BYTES_PER_TURN {
            self.supply.owed.fetch_add(MAX_FURTHER_TURNS.min(bytes / BYTES_PER_TURN), Relaxed);
        }
    }
}

/// Lets the runtime's other ready tasks run. One yield is not enough: a task that another thread has woken is in
/// tokio's global queue, which a busy thread rarely serves.
pub(super) async fn pause() {
    let runtime = Handle::current().metrics();
    for _ in 0..MAX_YIELDS {
        yield_now().await;
        if runtime.global_queue_depth() == 0 {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::task::JoinSet;

    use super::*;

    const SOCKETS: usize = 5_000;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn another_task_waits_for_few_reads_of_a_flood_and_all_reads_happen() {
        // Run on the runtime's only thread, so that all sockets are ready before the first one reads.
        let flood = tokio::spawn(async {
            let (intake, reads, mut sockets) = (Intake::start(), Arc::new(AtomicUsize::new(0)), JoinSet::new());
            for _ in 0..SOCKETS {
                let (mut turns, reads) = (intake.turns(), reads.clone());
                sockets.spawn(async move {
                    poll_fn(|context| turns.poll_take(context)).await;
                    turns.count_read(2 * BYTES_PER_TURN, false);
                    (reads.fetch_add(1, Relaxed), matches!(*turns.wait.lock(), Wait::Ended(Some(_))))
                });
            }
            // Like Raft's tasks, this one is started by another thread.
            let (runtime, seen) = (Handle::current(), reads.clone());
            let other = std::thread::spawn(move || runtime.spawn(async move { seen.load(Relaxed) }));
            let reads_before = other.join().unwrap().await.unwrap();
            assert!(reads_before < SOCKETS / 5, "{reads_before}");
            let mut delayed = sockets.join_all().await;
            delayed.sort_unstable();
            assert_eq!([delayed[100], delayed[SOCKETS - 1]], [(100, false), (SOCKETS - 1, true)]);
        });
        flood.await.unwrap();
    }

    #[tokio::test]
    async fn a_socket_that_outlives_its_server_can_still_read() {
        let mut turns = Intake::start().turns();
        for _ in 0..=TURNS_PER_THREAD {
            assert!(poll_fn(|context| Poll::Ready(turns.poll_take(context))).await.is_ready());
            turns.count_read(1, false);
        }
    }

    #[tokio::test]
    async fn the_pieces_of_a_large_body_share_a_turn() {
        let intake = Intake::start();
        let mut turns = intake.turns();
        for _ in 0..2 * MAX_BYTES_IN_TURN / 4_096 {
            poll_fn(|context| turns.poll_take(context)).await;
            turns.count_read(4_096, true);
        }
        assert_eq!(intake.supply.taken.load(Relaxed), 2);
    }
}
