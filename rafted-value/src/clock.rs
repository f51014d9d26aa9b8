//! The clocks of a node, which a simulation can replace, and the rules that determine the time of a cluster.
//!
//! A cluster has its own time. It advances steadily, even if the machines' wall clocks jump. A *stamp* is the timestamp
//! that a leader gives to a command. Each node keeps its own estimate of the cluster's time, and the nodes report their
//! estimates to each other:
//!
//! ```text
//! event                                 effect on the node's time
//! the node starts                       set to the later of its machine's clock and the latest stamp in its logs
//! the node first hears from a majority  set to the median of that majority's times, including the node's own
//! the node runs                         follows the monotonic clock, slewed by at most 0.1 % toward the wall clock
//! a leader is over 1 s off the median   set to the median again
//! ```
//!
//! A leader stamps each command with the later of two times. One is the median of the nodes' reported times, which
//! requires reports from a majority. The other is `previous stamp + 0.999 * elapsed time`. So if the stamps are ahead
//! of the median, they advance 0.1 % slower than real time, until the median catches up.
//!
//! Reports may be missing, for example just after a partition. The previous stamp alone is then not enough, because a
//! replica may have applied it long after it was given. So each node remembers the last median of any of its groups.
//! The *confirmed time* is that median plus the elapsed time, but at most the node's own time. It replaces a missing
//! median. It also breaks the tie between an even number of reports, but then counts only 99.9 % of the elapsed time.
//! Otherwise a machine whose clock runs fast would have two votes: its own time, and its confirmed time.
//!
//! Suppose that a command grants a lease. With these rules, the lease lasts as long as intended, even if the machines'
//! clocks are corrected in the meantime. In a cluster of at least three nodes, the lease also keeps its length during a
//! rolling restart. A restarted machine's clock may differ from the cluster's time, but the nodes that keep running are
//! a majority, so they determine the median.
//!
//! If all nodes were stopped at the same time, no node knows how much time has passed. The nodes then use their
//! machines' clocks. So after a day without power, the cluster's time is a day later.
//!
//! These rules affect only how new commands are stamped. When a command is applied, it gets its time from its stamp,
//! and never from the node's clock. So a group can include nodes that run an older version of this crate, both as
//! leaders and as followers. The only difference is that in the older version, a node's time follows its machine's
//! clock more quickly.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use checked_locks::{Mutex, MutexGuard};

use crate::value::LogTime;

impl From<LogTime> for SystemTime {
    fn from(time: LogTime) -> Self {
        UNIX_EPOCH + Duration::from_millis(time.as_millis())
    }
}

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Wall time, which may jump.
    fn wall(&self) -> LogTime;
    /// The time since some starting point. It never goes back.
    fn monotonic(&self) -> Duration;
    /// The processor time that the calling thread has used. The default implementation returns the monotonic time
    /// instead, which includes time spent waiting.
    fn thread_time(&self) -> Duration {
        self.monotonic()
    }
    /// The wall time, but no later than the time that the other nodes have confirmed.
    fn confirmed_wall(&self) -> LogTime {
        self.wall()
    }
}

/// The machine's clocks.
#[derive(Debug, Clone)]
pub struct SystemClock {
    start: Duration,
}

impl Default for SystemClock {
    fn default() -> Self {
        Self { start: since_boot() }
    }
}

impl Clock for SystemClock {
    fn wall(&self) -> LogTime {
        log_time(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    fn monotonic(&self) -> Duration {
        since_boot().saturating_sub(self.start)
    }

    #[cfg(unix)]
    fn thread_time(&self) -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.try_into().unwrap_or_default(), time.tv_nsec.try_into().unwrap_or_default())
    }
}

/// The time since the machine was started. Unlike the standard library's clock, it also counts the time for which the
/// machine was suspended.
#[cfg(unix)]
fn since_boot() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
    // On macOS, this clock also counts the time for which the machine was suspended.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(CLOCK);
    Duration::new(time.tv_sec.try_into().unwrap_or_default(), time.tv_nsec.try_into().unwrap_or_default())
}

/// The time since the first call.
#[cfg(not(unix))]
fn since_boot() -> Duration {
    static FIRST: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    FIRST.elapsed()
}

/// To approach its machine's clock, a node's time runs faster or slower by at most `1 / SLEW_DIVISOR`, which is 0.1 %.
/// So correcting one second takes 17 minutes, and correcting one minute takes 17 hours.
const SLEW_DIVISOR: u32 = 1_000;
/// How far a node's time may differ from the median of the nodes' reported times. Beyond this limit, the node adopts
/// the median. Differences that come only from network delay stay below this limit.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(1);
/// If a machine's clock differs from the node's time by more than this, a warning is logged.
const CLOCK_WARNING_OFFSET: Duration = Duration::from_secs(10);

/// A node's estimate of the cluster's time. The module documentation gives the rules.
pub(crate) struct SteadyClock {
    clock: Arc<dyn Clock>,
    state: Mutex<ClockState>,
}

/// The state at the last update. `time` is the node's time, and `clock` is the machine's wall clock; both count from
/// the Unix epoch. `at` is the monotonic time of the update.
struct ClockState {
    time: Duration,
    clock: Duration,
    at: Duration,
    has_joined: bool,
    /// The last median, and the monotonic time at which it was computed.
    last_median: Option<(LogTime, Duration)>,
    is_off: bool,
}

impl SteadyClock {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let (time, at) = (since_epoch(clock.wall()), clock.monotonic());
        let state = ClockState { time, clock: time, at, has_joined: false, last_median: None, is_off: false };
        Self { clock, state: Mutex::new(state) }
    }

    /// Whether `join` has set the node's time since the node started.
    pub(crate) fn has_joined(&self) -> bool {
        self.updated().has_joined
    }

    /// Sets the node's time to `time`, the median of the times that a majority of the nodes report. The first call
    /// always takes effect. Later calls take effect only if the node is off by more than [`MAX_CLOCK_SKEW`].
    pub(crate) fn join(&self, time: LogTime) {
        let mut state = self.updated();
        let time = since_epoch(time);
        if !state.has_joined || time.abs_diff(state.time) > MAX_CLOCK_SKEW {
            state.time = time;
            state.has_joined = true;
        }
    }

    /// Remembers `median`, the median of the times that a majority of a group has just reported.
    pub(crate) fn confirm(&self, median: LogTime) {
        let mut state = self.updated();
        state.last_median = Some((median, state.at));
    }

    /// The confirmed time (see the module documentation); `None` before the first median. A jump of this machine's
    /// clock cannot move it ahead, but a clock that runs fast can.
    pub(crate) fn confirmed_time(&self) -> Option<LogTime> {
        self.since_last_median(|elapsed| elapsed)
    }

    /// Like [`SteadyClock::confirmed_time`], but not ahead even if this machine's clock runs up to 0.1 % fast.
    pub(crate) fn tie_breaker(&self) -> Option<LogTime> {
        self.since_last_median(slowed)
    }

    /// The last median plus the `counted` part of the elapsed time, but at most the node's time.
    fn since_last_median(&self, counted: fn(Duration) -> Duration) -> Option<LogTime> {
        let state = self.updated();
        let (median, at) = state.last_median?;
        Some(median.saturating_add(counted(state.at.saturating_sub(at))).min(log_time(state.time)))
    }

    /// Advances the node's time to `logged`, the latest stamp in a group's log, if `logged` is later. All groups of a
    /// node should agree on the time. A group's time cannot go back, so the only way to agree is to move the node's
    /// time forward.
    pub(crate) fn advance_to(&self, logged: LogTime) {
        let mut state = self.updated();
        state.time = since_epoch(logged).max(state.time);
    }

    /// Brings the node's time up to date, and returns the state.
    fn updated(&self) -> MutexGuard<'_, ClockState> {
        let mut state = self.state.lock();
        let (clock, at) = (since_epoch(self.clock.wall()), self.clock.monotonic());
        let passed = at.saturating_sub(state.at);
        // The machine's clock should now show `expected`. If it shows another time, it has jumped since the last
        // update. The moment of the jump is unknown, so assume that it happened just now. So the node's time begins to
        // follow the jump only with the next update.
        let expected = state.clock.saturating_add(passed);
        let time = state.time.saturating_add(passed);
        let slewed = time.clamp(expected.min(clock), expected.max(clock));
        state.time =
            slewed.clamp(time.saturating_sub(passed / SLEW_DIVISOR), time.saturating_add(passed / SLEW_DIVISOR));
        (state.clock, state.at) = (clock, at);
        let off = state.time.abs_diff(clock);
        if off > CLOCK_WARNING_OFFSET && !state.is_off {
            tracing::warn!(
                ?off,
                "the machine's clock differs from the cluster's time, which adjusts only slowly; to adjust it \
                 immediately, stop all nodes, then start them"
            );
        }
        state.is_off = off > CLOCK_WARNING_OFFSET;
        state
    }
}

impl Clock for SteadyClock {
    fn wall(&self) -> LogTime {
        log_time(self.updated().time)
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn thread_time(&self) -> Duration {
        self.clock.thread_time()
    }

    fn confirmed_wall(&self) -> LogTime {
        self.confirmed_time().unwrap_or_else(|| self.wall())
    }
}

/// Returns 99.9 % of `elapsed`.
fn slowed(elapsed: Duration) -> Duration {
    elapsed - elapsed / SLEW_DIVISOR
}

fn since_epoch(time: LogTime) -> Duration {
    Duration::from_millis(time.as_millis())
}

fn log_time(since_epoch: Duration) -> LogTime {
    LogTime::from_millis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// The clocks of a test in virtual time: tokio's clock, and a wall clock that follows it. Clones share one clock.
#[cfg(any(test, feature = "test-store"))]
#[derive(Debug, Clone)]
pub struct TokioClock {
    start: tokio::time::Instant,
    ahead_millis: Arc<std::sync::atomic::AtomicI64>,
}

#[cfg(any(test, feature = "test-store"))]
impl TokioClock {
    /// Sets the wall clock ahead of the correct time by `millis`. A negative value sets it behind.
    pub fn set_ahead(&self, millis: i64) {
        self.ahead_millis.store(millis, std::sync::atomic::Ordering::Relaxed);
    }
}

#[cfg(any(test, feature = "test-store"))]
impl Default for TokioClock {
    fn default() -> Self {
        Self { start: tokio::time::Instant::now(), ahead_millis: Arc::default() }
    }
}

#[cfg(any(test, feature = "test-store"))]
impl Clock for TokioClock {
    /// Reads the machine's wall clock only once per process, and adds the virtual time that has passed since then. So
    /// all nodes get the same time, even if virtual time is far ahead of the machine's clock.
    fn wall(&self) -> LogTime {
        static ORIGIN: std::sync::LazyLock<(std::time::Instant, LogTime)> =
            std::sync::LazyLock::new(|| (std::time::Instant::now(), SystemClock::default().wall()));
        let (origin, wall) = *ORIGIN;
        let now = tokio::time::Instant::now().into_std();
        // While tokio's clock is paused, it may show a time before the origin.
        let early = origin.saturating_duration_since(now).as_millis() as u64;
        let right =
            LogTime::from_millis(wall.as_millis() - early).saturating_add(now.saturating_duration_since(origin));
        let ahead = self.ahead_millis.load(std::sync::atomic::Ordering::Relaxed);
        LogTime::from_millis(right.as_millis().saturating_add_signed(ahead))
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

/// Returns the median of the members' times. `others` has the other members' times in milliseconds, and `own` is this
/// member's time. Returns `None` unless the times of a majority are known.
///
/// With an even number of times, `tie_breaker` counts as one more. Without it, returns the earlier of the two middle
/// times. The earlier one is safer: a time that is too far ahead cannot be corrected, because the group's time never
/// goes back.
pub(crate) fn median(
    own: LogTime,
    others: impl ExactSizeIterator<Item = Option<i64>>,
    tie_breaker: Option<LogTime>,
) -> Option<LogTime> {
    let members = others.len() + 1;
    let millis = |time: LogTime| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    let mut times: Vec<i64> = others.flatten().chain([millis(own)]).collect();
    if times.len() * 2 <= members {
        return None;
    }
    if times.len().is_multiple_of(2) {
        times.extend(tie_breaker.map(millis));
    }
    times.sort_unstable();
    let middle = times.get((times.len() - 1) / 2)?;
    Some(LogTime::from_millis(u64::try_from(*middle).unwrap_or(0)))
}

/// Limits how far each stamp can jump ahead while the leader has neither a median nor a confirmed time. The next stamp
/// is then at most `last stamp + elapsed time + MAX_STEP_AHEAD`.
pub(crate) const MAX_STEP_AHEAD: Duration = Duration::from_millis(500);

/// Returns the stamp for a leader's next command.
///
/// `last` is the previous stamp, and `since_last` is the time elapsed since then. `agreed` is the median of the times
/// that a majority has reported, or else the node's confirmed time. The new stamp is `agreed`, no matter how far it is
/// ahead of `last`. Without `agreed`, the stamp is this node's time, `own`, but at most
/// `last + since_last + MAX_STEP_AHEAD`. If there is no last stamp either, the new stamp is zero, which means "not
/// known".
///
/// Stamps never go back. Even if `last` is ahead of all clocks, the new stamp is at least `last` plus 99.9 % of
/// `since_last`.
pub(crate) fn next_stamp(last: LogTime, since_last: Duration, agreed: Option<LogTime>, own: LogTime) -> LogTime {
    let earliest = last.saturating_add(slowed(since_last));
    match agreed {
        Some(agreed) => agreed.max(earliest),
        None if last == LogTime::default() => last,
        None => earliest.max(own.min(last.saturating_add(since_last).saturating_add(MAX_STEP_AHEAD))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;

    const HOUR: i64 = 3_600_000;
    const WEEK: i64 = 7 * 24 * HOUR;

    #[tokio::test(start_paused = true)]
    async fn node_time_ignores_clock_jumps_and_slews_towards_the_machines_clock() {
        let clock = TokioClock::default();
        let steady = SteadyClock::new(Arc::new(clock.clone()));
        let off = || steady.wall().as_millis() as i64 - clock.wall().as_millis() as i64;
        // Each row has two values in ms. The first is how far the machine's clock is set ahead. The second is how far
        // the node's time has moved toward that clock after 1,000 s.
        for (ahead, followed) in [(WEEK, 1_000), (-WEEK, -1_000), (600, 600), (-600, -600)] {
            // First let hours pass without reading the node's time. These hours must not count as time for slewing.
            tokio::time::sleep(Duration::from_secs(8 * 3_600)).await;
            clock.set_ahead(ahead);
            assert!((off() + ahead).abs() <= 2, "{ahead}: {}", off());
            tokio::time::sleep(Duration::from_secs(1_000)).await;
            assert!((off() + ahead).abs_diff(followed) <= 2, "{ahead}: {}", off());
            clock.set_ahead(0);
            steady.wall();
            tokio::time::sleep(Duration::from_secs(1_001)).await;
            assert!(off().abs() <= 2, "{ahead}: {}", off());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_does_not_move_the_confirmed_time_ahead() {
        let (right, own) = (TokioClock::default(), TokioClock::default());
        let steady = SteadyClock::new(Arc::new(own.clone()));
        assert_eq!(steady.confirmed_time(), None, "no other node has reported");
        steady.confirm(right.wall());
        own.set_ahead(HOUR);
        steady.wall();
        tokio::time::sleep(Duration::from_secs(24 * 3_600)).await;
        assert!(steady.wall() > right.wall().saturating_add(Duration::from_secs(80)), "the node's time has drifted");
        steady.advance_to(own.wall());
        assert!(steady.confirmed_time().unwrap().as_millis().abs_diff(right.wall().as_millis()) <= 2);
    }

    /// A machine in simulated time.
    #[derive(Clone, Default)]
    struct Machine(Arc<(AtomicI64, AtomicI64)>);

    impl Clock for Machine {
        fn wall(&self) -> LogTime {
            let (passed, ahead) = &*self.0;
            LogTime::from_millis((100 * WEEK + passed.load(Ordering::Relaxed) + ahead.load(Ordering::Relaxed)) as u64)
        }
        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.0.0.load(Ordering::Relaxed) as u64)
        }
    }

    /// The nodes of one group. Their machines' clocks may be set at any time.
    struct Group {
        machines: Vec<Machine>,
        nodes: Vec<SteadyClock>,
        last: (LogTime, Duration),
    }

    impl Group {
        /// The times that a node gets from the other nodes.
        fn others(&self, node: usize) -> impl ExactSizeIterator<Item = Option<i64>> {
            let others: Vec<_> = (0..self.nodes.len()).filter(|&other| other != node).collect();
            others.into_iter().map(|other| Some(self.nodes[other].wall().as_millis() as i64))
        }

        fn start(&mut self, node: usize) {
            self.nodes[node] = SteadyClock::new(Arc::new(self.machines[node].clone()));
            self.nodes[node].advance_to(self.last.0);
        }

        fn join(&self, node: usize) {
            self.nodes[node].join(median(self.nodes[node].wall(), self.others(node), None).unwrap());
        }

        /// Lets the node `leader` stamp a command. Returns two measures of the time since the previous command: the
        /// difference between the stamps, and the real time.
        fn stamp(&mut self, leader: usize) -> (Duration, Duration) {
            self.join(leader);
            let (own, now) = (self.nodes[leader].wall(), self.machines[leader].monotonic());
            let (last, at) = self.last;
            let stamp = next_stamp(last, now - at, median(own, self.others(leader), None), own);
            self.last = (stamp, now);
            (Duration::from_millis(stamp.as_millis() - last.as_millis()), now - at)
        }
    }

    #[test]
    fn log_time_advances_evenly_despite_clock_jumps_and_rolling_restarts() {
        use rand::{RngExt, SeedableRng};
        for seed in 0..200 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let count = if random.random_bool(0.5) { 3 } else { 5 };
            let machines: Vec<_> = (0..count).map(|_| Machine::default()).collect();
            let nodes = machines.iter().map(|machine| SteadyClock::new(Arc::new(machine.clone()))).collect();
            let mut group = Group { machines, nodes, last: Default::default() };
            group.stamp(0);
            let mut right = 0;
            for step in 0..100 {
                let node = random.random_range(0..count);
                match random.random_range(0..10) {
                    0 => right = random.random_range(-WEEK..WEEK),
                    1..=4 => group.machines[node].0.1.store(right, Ordering::Relaxed),
                    5..=7 => {
                        group.start(node);
                        group.join(node);
                    }
                    _ => {}
                }
                let passed = random.random_range(0..60_000);
                for machine in &group.machines {
                    machine.0.0.fetch_add(passed, Ordering::Relaxed);
                }
                let (shown, really) = group.stamp(random.random_range(0..count));
                let most = really / SLEW_DIVISOR + MAX_CLOCK_SKEW + Duration::from_millis(5);
                assert!(shown.abs_diff(really) <= most, "seed {seed}, step {step}: {shown:?} in {really:?}");
            }
            // All nodes are down for a day, and their clocks are right again.
            let day = 24 * HOUR;
            for machine in &group.machines {
                machine.0.0.fetch_add(day, Ordering::Relaxed);
                machine.0.1.store(0, Ordering::Relaxed);
            }
            let right = group.machines[0].wall();
            (0..count).for_each(|node| group.start(node));
            let last = group.last.0;
            group.last.1 = group.machines[0].monotonic();
            group.stamp(0);
            assert!(group.last.0.as_millis().abs_diff(right.max(last).as_millis()) <= 5, "seed {seed}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_threads_time_passes_while_it_works_and_not_while_it_waits() {
        let clock = SystemClock::default();
        let before = clock.thread_time();
        std::thread::sleep(Duration::from_millis(40));
        assert!(clock.thread_time() - before < Duration::from_millis(20));
        let begun = std::time::Instant::now();
        while clock.thread_time() - before < Duration::from_millis(20) {
            assert!(begun.elapsed() < Duration::from_secs(30), "the thread is busy, but its CPU time stands still");
        }
    }

    #[test]
    fn stamps_follow_the_majority_and_ignore_jumps_of_a_single_clock() {
        let at = LogTime::from_millis;
        let second = Duration::from_secs(1);
        let table = [
            ("first stamp, with a majority", at(0), Some(at(70_000)), at(1), at(70_000)),
            ("first stamp, without a majority", at(0), None, at(70_000), at(0)),
            ("the usual case", at(10_000), Some(at(11_002)), at(1), at(11_002)),
            ("after a day without commands", at(10_000), Some(at(86_410_000)), at(1), at(86_410_000)),
            ("the last stamp was ahead", at(10_000), Some(at(3_000)), at(99_999), at(10_999)),
            ("a single clock", at(10_000), None, at(11_200), at(11_200)),
            ("a single clock that went back", at(10_000), None, at(3_000), at(10_999)),
            ("a single clock that leapt ahead", at(10_000), None, at(99_999_999), at(11_500)),
        ];
        for (name, last, agreed, wall, expected) in table {
            assert_eq!(next_stamp(last, second, agreed, wall), expected, "{name}");
        }
    }
}
