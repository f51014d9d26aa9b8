//! Tracks whether a replica is awake or hibernating (*asleep*), and when it was last active. openraft's timers are
//! disabled while the replica is asleep. `sleep_wake.rs` decides when the replica sleeps and wakes.
//!
//! The election timer is also disabled until the replica participates in its group (`rejoin_state.rs`). Only this file
//! switches the timers, so that the end of one reason cannot undo the other.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64, Mutex};
use tokio::sync::Notify;

use crate::clock::Clock;
use crate::raft::state_machine::Raft;

/// The delay before the election timer of a woken replica runs. Its election timeout has expired while it slept, so it
/// would otherwise ask for votes before it has handled the request that woke it. The delay is random, so that members
/// that wake together do not split the vote.
const ELECTION_DELAY: Range<Duration> = Duration::from_millis(10)..Duration::from_millis(20);

type OnWake = Box<dyn Fn() + Send + Sync>;

/// Whether a replica sleeps, and when it was last active.
pub struct Sleeper {
    pub(super) raft: Raft,
    clock: Arc<dyn Clock>,
    asleep: Arc<AtomicBool>,
    /// Whether the replica's last known leader is unreachable or has restarted. If so, a vote request wakes the
    /// replica.
    leader_gone: AtomicBool,
    /// Counts the events that wake the replica.
    activity: AtomicU64,
    /// The times of the last activity, the last command and the last wake-up, in microseconds on the monotonic clock.
    active_at: AtomicU64,
    used_at: AtomicU64,
    woken_at: AtomicU64,
    /// Whether the replica may start elections while it is awake. A thread holds this lock while it reads `asleep` and
    /// switches openraft's timers. Otherwise two threads could leave the timers set according to an outdated value.
    may_elect: Mutex<bool>,
    /// Is notified when the election timer may have to be switched on.
    resumed: Notify,
    on_wake: OnceLock<OnWake>,
}

impl Sleeper {
    /// Creates the state of a replica that is awake. The flag `asleep` is shared with the network code. While the flag
    /// is set, requests to unreachable members are retried less often.
    pub(crate) fn new(raft: Raft, clock: Arc<dyn Clock>, asleep: Arc<AtomicBool>) -> Self {
        let now = micros(clock.monotonic());
        let [active_at, used_at, woken_at] = [now; 3].map(AtomicU64::new);
        let (may_elect, resumed, on_wake) = Default::default();
        let (leader_gone, activity) = (AtomicBool::new(false), AtomicU64::new(0));
        Self { raft, clock, asleep, leader_gone, activity, active_at, used_at, woken_at, may_elect, resumed, on_wake }
    }

    /// Lets the replica start elections whenever it is awake.
    pub(crate) fn allow_elections(&self) {
        *self.may_elect.lock() = true;
        self.resumed.notify_one();
    }

    /// Switches the election timer on after each wake-up. This never returns.
    pub(crate) async fn resume_elections(self: Arc<Self>) {
        loop {
            self.resumed.notified().await;
            tokio::time::sleep(crate::runtime::random_range(ELECTION_DELAY)).await;
            let may_elect = self.may_elect.lock();
            self.raft.runtime_config().elect(*may_elect && !self.is_asleep());
        }
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.asleep.load(Ordering::SeqCst)
    }

    /// Marks a sleeping member's leader as gone, or clears the mark. A leader is gone if its node does not answer or
    /// has restarted. While the mark is set, a request for votes wakes the member. Waking clears the mark.
    pub fn set_leader_gone(&self, is_gone: bool) {
        self.leader_gone.store(is_gone, Ordering::SeqCst);
    }

    pub(crate) fn is_leader_gone(&self) -> bool {
        self.leader_gone.load(Ordering::SeqCst)
    }

    /// The time since the last event that keeps the group awake: a command, an entry, a vote or a membership change.
    pub fn idle_for(&self) -> Duration {
        self.since(&self.active_at)
    }

    /// The time since the last command arrived at this replica, or since the replica started if no command has arrived.
    pub(crate) fn unused_for(&self) -> Duration {
        self.since(&self.used_at)
    }

    /// The time since the replica last woke or started; `None` while it hibernates.
    pub(crate) fn awake_for(&self) -> Option<Duration> {
        (!self.is_asleep()).then(|| self.since(&self.woken_at))
    }

    /// Returns how long a member may be silent before it counts as unresponsive. Normally, this is `limit`. But the
    /// leader of an idle group may hibernate. It then sends no heartbeats, so it cannot expect answers. The result is
    /// therefore `Duration::MAX` while this replica hibernates. It stays `Duration::MAX` until the replica has been
    /// awake for the duration `limit`.
    pub(super) fn silence_limit(&self, limit: Duration) -> Duration {
        match self.awake_for() {
            Some(awake_for) if awake_for >= limit => limit,
            _ => Duration::MAX,
        }
    }

    /// Sets a function that is called each time the replica wakes. It runs on the thread that wakes the replica, so
    /// keep it short. A second call has no effect.
    pub fn on_wake(&self, call: impl Fn() + Send + Sync + 'static) {
        let _ = self.on_wake.set(Box::new(call));
    }

    /// A counter of the commands and other events that count as activity.
    pub(crate) fn activity(&self) -> u64 {
        self.activity.load(Ordering::SeqCst)
    }

    /// Puts the replica to sleep. `activity` is an earlier result of [`Self::activity`]. If the counter has changed
    /// since, the replica stays awake and the result is `false`. No concurrent event is missed: either the event finds
    /// the replica asleep and wakes it, or this function sees the changed counter.
    pub(crate) fn sleep_unless_active_since(&self, activity: u64) -> bool {
        self.asleep.store(true, Ordering::SeqCst);
        self.update_timer();
        if self.activity() == activity {
            return true;
        }
        self.wake();
        false
    }

    /// Wakes the replica. A leader then sends heartbeats again. Any other member starts an election unless a heartbeat
    /// arrives soon, because its election timeout expired while it slept. Returns `false` if the replica was awake.
    pub fn wake(&self) -> bool {
        if !self.asleep.swap(false, Ordering::SeqCst) {
            return false;
        }
        self.leader_gone.store(false, Ordering::SeqCst);
        let now = micros(self.clock.monotonic());
        self.active_at.store(now, Ordering::SeqCst);
        self.woken_at.store(now, Ordering::SeqCst);
        self.update_timer();
        if let Some(on_wake) = self.on_wake.get() {
            on_wake();
        }
        true
    }

    /// Records an event for which the group must be awake, and wakes the replica.
    pub(crate) fn wake_for_event(&self) {
        self.note_activity();
        self.wake();
    }

    /// Records the arrival of a command, and wakes the replica if it is the leader. A follower stays asleep, because it
    /// only redirects the caller to the leader.
    pub(crate) fn wake_leader_for_command(&self) {
        self.used_at.store(micros(self.clock.monotonic()), Ordering::SeqCst);
        self.note_activity();
        self.wake_leader();
    }

    /// Wakes the replica if it leads.
    pub(crate) fn wake_leader(&self) {
        if self.is_asleep() && self.raft.is_leader() {
            self.wake();
        }
    }

    fn note_activity(&self) {
        self.active_at.store(micros(self.clock.monotonic()), Ordering::SeqCst);
        self.activity.fetch_add(1, Ordering::SeqCst);
    }

    fn update_timer(&self) {
        let _locked = self.may_elect.lock();
        let (timers, is_asleep) = (self.raft.runtime_config(), self.is_asleep());
        timers.tick(!is_asleep);
        if is_asleep { timers.elect(false) } else { self.resumed.notify_one() }
    }

    fn since(&self, at: &AtomicU64) -> Duration {
        let at = Duration::from_micros(at.load(Ordering::SeqCst));
        self.clock.monotonic().saturating_sub(at)
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
