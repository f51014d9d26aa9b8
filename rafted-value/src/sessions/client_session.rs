//! The client's half of exactly-once commands (Raft dissertation, section 6.3). It gives each command a sequence
//! number, called its *serial*. A serial is *open* while its command may still be retried, and *closed* afterwards.
//! Each command carries a *low-water mark*, which tells the group that all serials up to the mark are closed. The
//! command also carries its expiry time, `not_after`. The group's half is in `session_table.rs`.
//!
//! The expiry time refers to the group's own clock, the *log time*. Log time may differ by hours from this process's
//! clock. For example, a machine clock that is ahead moves log time forward, and log time does not go back when that
//! clock is corrected. If a group refuses a command only because of its expiry time, the refusal contains the group's
//! log time. If it is certain that the command has not run, the session resends it with a new serial and a corrected
//! expiry time. The table shows when that is certain:
//!
//! ```text
//! attempt                    answer                          conclusion
//! first with its serial      too far ahead                   the command did not run
//! first with its serial      expired, log time > not_after   the command did not run: no group knew the serial before
//! first with its serial      anything else                   the answer is the outcome
//! retry of a lost attempt    too far ahead, or expired       the command may have run, so it keeps its serial
//! ```
//!
//! A command's id contains its serial. A caller may keep the id, and use it to send the same command in several calls.
//! Suppose that one call ends with an unknown outcome, and the group refuses a later call. The first call may still
//! have run the command, so the later call reports an unknown outcome, too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::error::{CommandError, NotHappened, UnknownOutcome};
use crate::sessions::command_envelope::{CommandId, SessionId};
use crate::value::LogTime;

/// The maximum number of commands that one client process may have open. Further commands wait.
pub const MAX_OPEN_SERIALS: usize = 4_096;

/// The maximum difference between the serials of the oldest and the newest open command.
pub const MAX_SERIAL_WINDOW: u64 = 65_536;

/// The maximum time during which a command may be retried, even if its caller's timeout is longer. After that, an
/// unknown outcome stays unknown.
pub const MAX_REPEATABLE: Duration = Duration::from_secs(3_600);

/// The margin that is added to a command's deadline to get its expiry time. Until that time, the group remembers that
/// the command ran. The margin covers the difference between the client's clock and log time.
pub const RECORD_MARGIN: Duration = Duration::from_secs(60);

/// The maximum number of groups whose clock offset a session remembers. The offset is
/// `log time - this process's clock`. If a group's offset was evicted, the next command to that group may need one
/// extra attempt.
const MAX_CORRECTIONS: usize = 4_096;

/// The maximum number of serials for one command. The command needs a new serial each time a group refuses its expiry
/// time. Two are normally enough, because the first refusal reports the group's log time. More are needed only if that
/// time jumps meanwhile.
const MAX_SERIALS_PER_COMMAND: u32 = 4;

/// How long a refused call waits before it reports an unknown outcome. A refused call reports that outcome if an
/// earlier call may have run the same command. The caller then retries, and the group may refuse each retry
/// immediately. Without the pause, this would be a busy loop.
const REFUSAL_PAUSE: Duration = Duration::from_millis(40);

/// A special key in `Open::ahead`. Its entry holds the most recently learned clock offset, regardless of the group.
const ANY_GROUP: &str = "";

/// The session of one client process. The process uses it for all groups.
///
/// In `raft-fleet`, [`ClientSession::open`] gives you a [`RequestId`], with which this process can retry a command. For
/// a retry after a restart, give the command an idempotency key instead.
#[derive(Debug, Clone)]
pub struct ClientSession {
    inner: Arc<SessionState>,
}

#[derive(Debug)]
struct SessionState {
    id: SessionId,
    open: Mutex<Open>,
    slots: Arc<Semaphore>,
    /// Notified when an id is closed.
    closed: Notify,
}

// Users' code may rely on a session being unwind safe. The compiler does not implement these traits automatically,
// because the session contains a `parking_lot` mutex, which is not marked as unwind safe.
impl std::panic::UnwindSafe for SessionState {}
impl std::panic::RefUnwindSafe for SessionState {}

#[derive(Debug, Default)]
struct Open {
    last: u64,
    serials: BTreeSet<u64>,
    /// For each open serial, the number of calls that may have run its command. A serial is tracked here only if the
    /// caller passes its own id to `ClientSession::run`. Only such an id can be used in several calls.
    calls: BTreeMap<u64, u32>,
    /// Whether a call is waiting for the oldest serial to be closed.
    is_awaited: bool,
    /// The clock offset of each group that has reported its time: `log time - this process's clock`, in milliseconds.
    /// Offsets can differ between groups. Suppose that the nodes' clocks were ahead for a while. Then the log time has
    /// jumped ahead only in the groups that got commands during that period.
    ahead: BTreeMap<String, i64>,
}

/// The id of one command. With this id, the command runs only once, even if it is sent several times.
///
/// Keep it until the command's outcome is known or no longer matters. Dropping it lets the group forget the command.
#[derive(Debug)]
pub struct RequestId {
    id: CommandId,
    session: Arc<SessionState>,
    _slot: OwnedSemaphorePermit,
}

impl ClientSession {
    /// Creates a session with an id from the operating system's randomness.
    pub fn random() -> Self {
        Self::with_id(SessionId(crate::runtime::random()))
    }

    /// Creates a session with a given id, which no other process may ever use.
    pub fn with_id(id: SessionId) -> Self {
        let slots = Arc::new(Semaphore::new(MAX_OPEN_SERIALS));
        Self { inner: Arc::new(SessionState { id, open: Mutex::default(), slots, closed: Notify::new() }) }
    }

    /// Allocates a serial for a command whose deadline is `now + timeout`. The serial is open until you drop the
    /// returned id. This call waits while [`MAX_OPEN_SERIALS`] serials are open. It also waits while the new serial
    /// would exceed the oldest open serial by [`MAX_SERIAL_WINDOW`] or more. These limits bound the groups' memory,
    /// because a group must remember the oldest open serial and all later ones.
    pub fn open(&self, now: LogTime, timeout: Duration) -> impl Future<Output = RequestId> + Send {
        self.open_for(ANY_GROUP, now, timeout)
    }

    /// Like [`ClientSession::open`], but corrects `now` by the clock offset that [`ClientSession::learn_time`] has
    /// recorded for `group`.
    pub fn open_for<'a>(
        &'a self,
        group: &'a str,
        now: LogTime,
        timeout: Duration,
    ) -> impl Future<Output = RequestId> + Send + 'a {
        self.open_by(Some(group), now, LogTime::default(), timeout)
    }

    /// Like [`ClientSession::open_for`], but returns `None` instead of waiting.
    pub fn try_open_for(&self, group: &str, now: LogTime, timeout: Duration) -> Option<RequestId> {
        let slot = self.inner.slots.clone().try_acquire_owned().ok()?;
        let opened = self.try_open(Some(group))?;
        Some(self.request_id(slot, opened, (now, LogTime::default()), timeout.min(MAX_REPEATABLE)))
    }

    /// Like [`ClientSession::open`], but corrects `now` by the clock offset of the group `corrected_for`, if one is
    /// given. The corrected time is raised to at least `earliest`, which is a known lower bound of the group's log
    /// time.
    pub(crate) fn open_by<'a>(
        &'a self,
        corrected_for: Option<&'a str>,
        now: LogTime,
        earliest: LogTime,
        timeout: Duration,
    ) -> impl Future<Output = RequestId> + Send + 'a {
        async move {
            let started = Instant::now();
            let slot = loop {
                // The semaphore is never closed, so this loop ends in its first iteration.
                if let Ok(slot) = self.inner.slots.clone().acquire_owned().await {
                    break slot;
                }
            };
            let opened = loop {
                let closed = self.inner.closed.notified();
                if let Some(opened) = self.try_open(corrected_for) {
                    break opened;
                }
                closed.await;
            };
            // `now` was read before the waits above, so add the time that has passed since then.
            let repeatable = started.elapsed().saturating_add(timeout.min(MAX_REPEATABLE));
            self.request_id(slot, opened, (now, earliest), repeatable)
        }
        .boxed()
    }

    /// Makes the id from a result of `try_open`. The command may be retried until the time `now + repeatable`.
    fn request_id(
        &self,
        slot: OwnedSemaphorePermit,
        (serial, low_water, ahead): (u64, u64, i64),
        (now, earliest): (LogTime, LogTime),
        repeatable: Duration,
    ) -> RequestId {
        let now = LogTime::from_millis(now.as_millis().saturating_add_signed(ahead)).max(earliest);
        let not_after = now.saturating_add(repeatable.saturating_add(RECORD_MARGIN));
        let id = CommandId { session: self.inner.id, serial, low_water, not_after, attempt: 0 };
        RequestId { id, session: self.inner.clone(), _slot: slot }
    }

    /// If `error` reports a group's log time, records the offset between that time and `now`. `now` is the current time
    /// on this process's clock. When a command is [opened](ClientSession::open) later, its expiry time is corrected by
    /// this offset.
    pub fn learn_from(&self, error: &CommandError, now: LogTime) {
        self.learn_time(ANY_GROUP, error, now);
    }

    /// Like [`ClientSession::learn_from`], but also records the offset for `group`. When a command is later [opened for
    /// that group](ClientSession::open_for), its expiry time is corrected by this offset. Other groups may have other
    /// offsets.
    pub fn learn_time(&self, group: &str, error: &CommandError, now: LogTime) {
        let log_time = match error {
            CommandError::NotHappened(NotHappened::TooFarAhead { log_time, .. })
            | CommandError::Unknown(UnknownOutcome::Expired { log_time: Some(log_time) }) => log_time,
            _ => return,
        };
        let signed = |time: LogTime| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let ahead = signed(*log_time).saturating_sub(signed(now));
        let mut open = self.inner.open.lock();
        for group in [ANY_GROUP, group] {
            if let Some(known) = open.ahead.get_mut(group) {
                *known = ahead;
                continue;
            }
            if open.ahead.len() >= MAX_CORRECTIONS {
                open.ahead.pop_last();
            }
            open.ahead.insert(group.to_owned(), ahead);
        }
    }

    /// Sends a command to a group with `send`, which gets the command's id and the remaining timeout. `now` reads this
    /// process's clock.
    ///
    /// `number` is an optional id for the command. If it is `None`, this function opens a new id. If the group then
    /// refuses the command only because of its expiry time, the command is resent with a new serial (see the module's
    /// description).
    ///
    /// If `number` is an id that the caller has opened, the command keeps that id, whatever the group answers. If an
    /// earlier call with the id may have run the command, a refusal is reported as an unknown outcome.
    pub async fn run<T, F: Future<Output = Result<T, CommandError>>>(
        &self,
        group: &str,
        number: Option<CommandId>,
        timeout: Duration,
        now: impl Fn() -> LogTime,
        mut send: impl FnMut(CommandId, Duration) -> F,
    ) -> Result<T, CommandError> {
        let started = Instant::now();
        let left = || timeout.saturating_sub(started.elapsed());
        if let Some(id) = number {
            self.begin_call(id);
            let outcome = send(id, left()).await.inspect_err(|error| self.learn_time(group, error, now()));
            let reason = match outcome {
                Err(CommandError::NotHappened(reason)) => reason,
                outcome => return outcome,
            };
            if !self.fail_call(id) {
                return Err(reason.into());
            }
            tokio::time::sleep(REFUSAL_PAUSE.min(left())).await;
            let reason = format!("an earlier attempt may have run, and this attempt was refused: {reason}");
            return Err(UnknownOutcome::Interrupted(reason).into());
        }
        let mut serials = 1;
        loop {
            let open = match self.try_open_for(group, now(), left()) {
                Some(open) => Ok(open),
                None => Box::pin(tokio::time::timeout(left(), self.open_for(group, now(), left()))).await,
            };
            // Too many commands of this process are open, so this one was not sent.
            let open =
                open.map_err(|_| NotHappened::Overloaded { group: group.to_owned(), queued: MAX_OPEN_SERIALS })?;
            let outcome = send(open.id(), left()).await;
            match outcome.inspect_err(|error| self.learn_time(group, error, now())) {
                Err(error) if open.is_mistimed(&error) && serials < MAX_SERIALS_PER_COMMAND => serials += 1,
                outcome => return outcome,
            }
        }
    }

    /// Counts a call that may run the command `id`. The caller keeps this id, and may use it for further calls.
    fn begin_call(&self, id: CommandId) {
        let mut open = self.inner.open.lock();
        if id.session == self.inner.id && open.serials.contains(&id.serial) {
            *open.calls.entry(id.serial).or_default() += 1;
        }
    }

    /// Removes a refused call from the count. Returns whether another call may have run the command.
    fn fail_call(&self, id: CommandId) -> bool {
        let mut open = self.inner.open.lock();
        match open.calls.get_mut(&id.serial) {
            Some(calls) if id.session == self.inner.id => {
                *calls = calls.saturating_sub(1);
                *calls > 0
            }
            _ => false,
        }
    }

    /// Returns the next serial, the low-water mark, and the group's clock offset. Returns `None` if the next serial
    /// would exceed the oldest open serial by `MAX_SERIAL_WINDOW` or more.
    fn try_open(&self, group: Option<&str>) -> Option<(u64, u64, i64)> {
        let mut open = self.inner.open.lock();
        let serial = open.last + 1;
        let oldest = open.serials.first().map_or(serial, |&first| first);
        if serial - oldest >= MAX_SERIAL_WINDOW {
            open.is_awaited = true;
            return None;
        }
        open.last = serial;
        open.serials.insert(serial);
        Some((serial, oldest - 1, group.and_then(|group| open.ahead.get(group)).copied().unwrap_or_default()))
    }
}

impl RequestId {
    /// The id as it is sent with the command.
    pub fn id(&self) -> CommandId {
        self.id
    }

    /// Whether a group refused one attempt only because of the command's expiry time. That attempt then did not run the
    /// command. An earlier attempt with the same serial may still have run the command. If you know that none did, you
    /// may resend the command with a new serial.
    pub fn is_mistimed(&self, error: &CommandError) -> bool {
        match error {
            CommandError::NotHappened(NotHappened::TooFarAhead { .. }) => true,
            CommandError::Unknown(UnknownOutcome::Expired { log_time: Some(log_time) }) => {
                *log_time > self.id.not_after
            }
            _ => false,
        }
    }
}

impl Drop for RequestId {
    fn drop(&mut self) {
        let is_awaited = {
            let mut open = self.session.open.lock();
            open.serials.remove(&self.id.serial);
            open.calls.remove(&self.id.serial);
            std::mem::take(&mut open.is_awaited)
        };
        if is_awaited {
            self.session.closed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> LogTime {
        LogTime::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn a_serial_far_ahead_of_the_oldest_open_one_waits() {
        let session = ClientSession::random();
        let oldest = session.open(at(0), Duration::ZERO).await;
        for _ in 1..MAX_SERIAL_WINDOW {
            session.open(at(0), Duration::ZERO).await;
        }
        let next = session.open(at(0), Duration::ZERO);
        tokio::pin!(next);
        assert!(futures_util::poll!(&mut next).is_pending(), "a serial beyond the window must wait");
        drop(oldest);
        assert_eq!(next.await.id().serial, MAX_SERIAL_WINDOW + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_is_corrected_by_the_time_that_a_group_reports() {
        let session = ClientSession::random();
        let until = |open: RequestId| open.id().not_after;
        let refused = CommandError::Unknown(UnknownOutcome::Expired { log_time: Some(at(5_000_000)) });
        session.learn_from(&refused, at(1_000));
        assert_eq!(until(session.open(at(1_000), Duration::ZERO).await), at(5_000_000).saturating_add(RECORD_MARGIN));
        let refused = NotHappened::TooFarAhead { group: "g".into(), log_time: at(10), not_after: at(90) };
        session.learn_from(&refused.into(), at(70));
        let patient = session.open(at(80), MAX_REPEATABLE * 9).await;
        assert_eq!(until(patient), at(20).saturating_add(MAX_REPEATABLE + RECORD_MARGIN), "the expiry is capped");
    }

    #[tokio::test(start_paused = true)]
    async fn each_group_has_its_own_time_and_few_are_remembered() {
        let session = ClientSession::random();
        let expired = |log_time| CommandError::Unknown(UnknownOutcome::Expired { log_time: Some(at(log_time)) });
        session.learn_time("ahead", &expired(5_000_000), at(1_000));
        let until = async |group| session.open_for(group, at(1_000), Duration::ZERO).await.id().not_after;
        assert_eq!(until("ahead").await, at(5_000_000).saturating_add(RECORD_MARGIN));
        assert_eq!(until("right").await, at(1_000).saturating_add(RECORD_MARGIN));
        // The learned offset may be stale, so `open_by` never uses a time before the group's known log time.
        let from = async |log_time| {
            session.open_by(Some("ahead"), at(1_000), at(log_time), Duration::ZERO).await.id().not_after
        };
        assert_eq!(from(4_000_000).await, at(5_000_000).saturating_add(RECORD_MARGIN));
        assert_eq!(from(6_000_000).await, at(6_000_000).saturating_add(RECORD_MARGIN));
        for group in 0..2 * MAX_CORRECTIONS {
            session.learn_time(&group.to_string(), &expired(9), at(1_000));
        }
        assert!(session.inner.open.lock().ahead.len() <= MAX_CORRECTIONS);
    }

    /// Each row describes one command: the group's answer to each attempt, the number of serials that the command uses,
    /// and whether the command succeeds.
    #[tokio::test(start_paused = true)]
    async fn a_command_is_resent_only_if_its_expiry_time_was_refused() {
        let group = || "g".to_owned();
        let expired = |log_time| -> Result<(), CommandError> { Err(UnknownOutcome::Expired { log_time }.into()) };
        let far = NotHappened::TooFarAhead { group: group(), log_time: at(5), not_after: at(90_000_000) };
        let late = expired(Some(at(80_000_000)));
        type Row = (&'static str, Vec<Result<(), CommandError>>, usize, bool);
        let rows: [Row; 7] = [
            ("the first attempt succeeds", vec![Ok(())], 1, true),
            ("the clock was behind", vec![late.clone(), Ok(())], 2, true),
            ("the clock was ahead", vec![Err(far.into()), Ok(())], 2, true),
            ("every attempt expires", vec![expired(Some(at(u64::MAX))); 9], MAX_SERIALS_PER_COMMAND as usize, false),
            ("the command's serial was closed", vec![expired(Some(at(1)))], 1, false),
            ("expired, and the group reports no time", vec![expired(None)], 1, false),
            ("the reply is lost", vec![Err(UnknownOutcome::ReplyGone.into())], 1, false),
        ];
        for (what, answers, sent, is_ok) in rows {
            let (session, mut answers, mut serials) = (ClientSession::random(), answers.into_iter(), Vec::new());
            let send = |id: CommandId, _| {
                serials.push(id.serial);
                std::future::ready(answers.next().unwrap())
            };
            let outcome = session.run("g", None, Duration::from_secs(5), || at(1_000), send).await;
            assert_eq!((serials.len(), outcome.is_ok()), (sent, is_ok), "{what}: {outcome:?}");
            serials.dedup();
            assert_eq!(serials.len(), sent, "{what}: each attempt has a serial of its own");
        }
        // An id that the caller has opened may have been sent before, so it is kept.
        let (session, mut sent) = (ClientSession::random(), 0);
        let number = session.open(at(0), Duration::ZERO).await.id();
        let send = |id: CommandId, _| {
            assert_eq!(id, number);
            sent += 1;
            std::future::ready(late.clone())
        };
        assert!(session.run("g", Some(number), Duration::from_secs(5), || at(0), send).await.is_err());
        assert_eq!(sent, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_that_may_have_run_is_not_reported_as_refused_by_a_later_call() {
        let session = ClientSession::random();
        let open = session.open(at(0), Duration::ZERO).await;
        let refused = || CommandError::from(NotHappened::DiskFull { group: "g".into() });
        let call = async |outcome: CommandError| {
            let send = |_: CommandId, _: Duration| std::future::ready(Err::<(), _>(outcome.clone()));
            session.run("g", Some(open.id()), Duration::from_secs(5), || at(0), send).await.unwrap_err()
        };
        assert_eq!(call(refused()).await, refused());
        assert_eq!(call(refused()).await, refused(), "still a refusal, because no call can have run the command");
        assert!(call(UnknownOutcome::Timeout(Duration::ZERO).into()).await.is_unknown());
        assert!(call(refused()).await.is_unknown() && call(refused()).await.is_unknown());
    }

    #[tokio::test(start_paused = true)]
    async fn the_low_water_mark_is_below_the_oldest_open_serial() {
        let session = ClientSession::random();
        let first = session.open(at(0), Duration::ZERO).await;
        let second = session.open(at(0), Duration::ZERO).await;
        assert_eq!((first.id().serial, first.id().low_water), (1, 0));
        assert_eq!((second.id().serial, second.id().low_water), (2, 0));
        drop(first);
        assert_eq!(session.open(at(0), Duration::ZERO).await.id().low_water, 1);
        drop(second);
        assert_eq!(session.open(at(0), Duration::ZERO).await.id().low_water, 3);
    }
}
