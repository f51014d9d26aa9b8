//! The named timers of an agent. They are rows of a hidden collection, so they are committed, moved and saved like any
//! rows. The agent's one timeout (`timers.rs`) is set to the earliest of them.
//!
//! ```text
//!   'd' | due time | name   -->  nothing, or: 1 if it is declared, else 0 | its `Calendar`, if any; or: `SALTED` | its salt
//!   'n' | name              -->  the `StoredTimer`
//! ```
//!
//! The collection's counter is the agent's *instance*: a random number that the agent gets with its first callback, and
//! loses with its state.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use raft_kv::{Collection, Rows, fingerprint};
use rafted_value::{Context, LogTime, decode, encode};

use crate::stored::calendar::Calendar;
use crate::stored::effects::VersionedCommand;
use crate::stored::state::{HandlerError, failed};

/// The name of the collection. No field can have this name.
pub(crate) const TIMERS: &str = "#timers";

/// An agent can have any number of timers. A listing, a tick and the history of an agent's end read at most this many.
pub(crate) const MAX_READ_TIMERS: usize = 10_000;
const MAX_NAME_BYTES: usize = 256;
const ROWS_PER_TIMER: u64 = 2;
/// The `first` time of a cron timer whose due run has happened, and that has no next time yet.
const ALREADY_RUN: LogTime = LogTime::from_millis(0);
/// Precedes a timer's salt. The second byte is no text, so earlier releases find no calendar in it.
const SALTED: &[u8] = &[2, u8::MAX];

rafted_value::messages! {
    pub(crate) struct StoredTimer {
        pub(crate) due: LogTime,
        /// The first due time, from which the periods are counted. With a calendar, the regular time of the next run.
        pub(crate) first: LogTime,
        /// The period in ms; 0 if the timer fires only once, or has a calendar.
        pub(crate) period: u64,
        pub(crate) command: VersionedCommand,
        /// The layout of this struct is released, so the index by time stores this field and the next two.
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) is_declared: bool,
        /// A random number, if the time of the next run had passed when the timer was set. The timer may then have
        /// fired for that time before, so the time alone does not identify the run.
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) salt: Option<u64>,
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) calendar: Option<Box<Calendar>>,
    }
}

#[derive(Debug, Default)]
pub(crate) struct NamedTimers(pub(crate) Collection, OnlyTimer, DayRule);

/// The meaning that a new cron timer gets.
#[derive(Debug, Default, PartialEq)]
enum DayRule {
    #[default]
    OfLibrary,
    OfCrontab,
}

/// The due time of an agent's only timer, if a change has revealed it. Moving that timer then needs no scan.
#[derive(Debug, Default)]
struct OnlyTimer {
    /// The due time when the collection was opened.
    before: Option<LogTime>,
    now: Option<LogTime>,
}

impl NamedTimers {
    pub(crate) fn new(rows: Collection) -> Self {
        Self(rows, OnlyTimer::default(), DayRule::default())
    }

    pub(crate) fn following_crontab(self, follows: bool) -> Self {
        Self(self.0, self.1, if follows { DayRule::OfCrontab } else { DayRule::OfLibrary })
    }

    /// Returns the agent's instance. An agent without one gets `random`.
    pub(crate) fn instance(&mut self, random: u64) -> u64 {
        if self.0.counter() == 0 {
            self.0.set_counter(random.max(1));
        }
        self.0.counter()
    }

    /// Returns the names with their due times, the earliest first, beginning after `last`.
    pub(crate) fn after(&self, last: Option<&(String, LogTime)>) -> impl Iterator<Item = (String, LogTime)> + use<'_> {
        let last = last.map(|(name, due)| by_time(*due, name));
        self.0.range(last.as_deref().map_or(Unbounded, Excluded), Excluded(b"n")).filter_map(|(key, _)| {
            let (due, name) = key[1..].split_first_chunk()?;
            Some((String::from_utf8_lossy(name).into_owned(), LogTime::from_millis(u64::from_be_bytes(*due))))
        })
    }

    pub(crate) fn earliest(&self) -> Option<LogTime> {
        if self.0.is_empty() {
            return None;
        }
        self.1.now.or_else(|| self.after(None).next().map(|(_, due)| due))
    }

    /// Returns the earliest due time before all changes. `reopen` returns the unchanged timers.
    pub(crate) fn earliest_before(&self, reopen: impl FnOnce() -> Self) -> Option<LogTime> {
        self.1.before.or_else(|| reopen().earliest())
    }

    pub(crate) fn set(&mut self, name: &str, timer: &StoredTimer) -> Result<(), HandlerError> {
        if name.len() > MAX_NAME_BYTES {
            return Err(HandlerError::Malformed(format!(
                "a timer's name may have {MAX_NAME_BYTES} bytes, but this one has {}: shorten it",
                name.len()
            )));
        }
        self.cancel(name);
        let stored = self.0.put_new(&by_name(name), &encode(timer).map_err(failed)?);
        let stored = stored.and_then(|()| self.0.put_new(&by_time(timer.due, name), &timer.mark()));
        self.1.now = (stored.is_ok() && self.0.len() == ROWS_PER_TIMER).then_some(timer.due);
        stored.map_err(|error| HandlerError::Malformed(format!("a timer cannot be stored: {error}")))
    }

    /// Sets a timer. If it repeats or is declared, it keeps the times of an equal one. A *relative* timer counts from
    /// `now`, so it equals any timer with its period. A declared timer also leaves out the times that have passed.
    pub(crate) fn update(
        &mut self,
        name: &str,
        new: StoredTimer,
        is_relative: bool,
        now: LogTime,
    ) -> Result<(), HandlerError> {
        if !new.is_declared && new.period == 0 {
            return self.set(name, &new);
        }
        let has_same_times = |old: &StoredTimer| match new.period {
            0 => old.first == new.first,
            _ => old.next_after(now) == new.next_after(now),
        };
        let old = self.get(name).filter(|old| old.calendar.is_none());
        if let Some(old) = old.filter(|old| old.period == new.period && (is_relative || has_same_times(old))) {
            let kept = StoredTimer { due: old.due, first: old.first, salt: old.salt, ..new };
            return if kept == old { Ok(()) } else { self.set(name, &kept) };
        }
        if !new.is_declared {
            return self.set(name, &new);
        }
        // A single timer for this very moment may have just fired. A repeating one would still be there.
        let begins_now = new.first == now && (is_relative || new.period > 0);
        let Some(due) = begins_now.then_some(now).or(new.next_after(now)) else {
            self.cancel(name);
            return Ok(());
        };
        self.set(name, &StoredTimer { due, ..new })
    }

    /// Sets a cron timer. An existing one stays due when it was, if it has the same calendar or its run is overdue.
    /// Only a leader may call this.
    pub(crate) fn set_cron(
        &mut self,
        name: &str,
        calendar: &Calendar,
        command: VersionedCommand,
        is_declared: bool,
        now: LogTime,
    ) -> Result<(), HandlerError> {
        // Each start of the nodes sets a job again, which must not change its meaning.
        let is_stored_job =
            || calendar.is_job && self.get(name).and_then(|old| old.calendar).as_deref() == Some(calendar);
        let corrected = calendar.as_in_crontab().filter(|_| self.2 == DayRule::OfCrontab && !is_stored_job());
        corrected.iter().try_for_each(Calendar::check).map_err(HandlerError::Malformed)?;
        let calendar = corrected.as_ref().unwrap_or(calendar);
        let stays = |old: &StoredTimer| old.calendar.as_deref().is_some_and(|its| its == calendar || old.first <= now);
        let old = self.get(name).filter(stays);
        let (due, first) = match &old {
            Some(old) => (old.due, old.first),
            None => calendar.next_after(now).map(|due| (due, due)).map_err(failed)?,
        };
        let calendar = Some(Box::new(calendar.clone()));
        let new = StoredTimer { due, first, period: 0, command, is_declared, salt: None, calendar };
        if old.as_ref() == Some(&new) { Ok(()) } else { self.set(name, &new) }
    }

    /// If the timer that has fired has a calendar, moves it to its next time. Only a leader may call this.
    pub(crate) fn follow_calendar(
        &mut self,
        name: &str,
        fired: &StoredTimer,
        now: LogTime,
    ) -> Result<(), HandlerError> {
        let Some(calendar) = &fired.calendar else { return Ok(()) };
        let due = calendar.next_after(now).map_err(failed)?;
        self.set(name, &StoredTimer { due, first: due, ..fired.clone() })
    }

    pub(crate) fn cancel(&mut self, name: &str) -> Option<StoredTimer> {
        let was_only = self.0.len() == ROWS_PER_TIMER && self.0.written_bytes() == 0;
        let timer: StoredTimer = decode(&self.0.remove(&by_name(name))?).ok()?;
        self.1 = OnlyTimer { before: was_only.then_some(timer.due).or(self.1.before), now: None };
        let mark = self.0.remove(&by_time(timer.due, name));
        Some(timer.with_mark(mark.as_deref().unwrap_or_default()))
    }

    pub(crate) fn postponed(mut self, name: &str, due: LogTime) -> Result<Self, HandlerError> {
        self.cancel(name).map_or(Ok(()), |timer| self.set(name, &StoredTimer { due, ..timer })).map(|()| self)
    }

    /// If the timer is due, returns it, and the timers after it has fired. A repeating timer skips the periods
    /// that it has missed. A cron timer needs [`Self::follow_calendar`] afterwards.
    pub(crate) fn fire(mut self, name: &str, now: LogTime) -> Option<(StoredTimer, Self)> {
        Some((self.advance(name, now)?, self))
    }

    /// If the timer is due, treats it as fired, and returns `true`. If its handler has set it again, the successor is
    /// in `later`, and replaces it.
    pub(crate) fn skip(&mut self, name: &str, now: LogTime, later: &Self) -> bool {
        let was_due = self.advance(name, now).is_some();
        if let Some(successor) = later.get(name).filter(|_| was_due && self.get(name).is_none()) {
            self.set(name, &successor).expect("the timer was stored before, and replaces another one");
        }
        was_due
    }

    pub(crate) fn get(&self, name: &str) -> Option<StoredTimer> {
        let timer: StoredTimer = decode(&self.0.get(&by_name(name))?).ok()?;
        let mark = self.0.get(&by_time(timer.due, name));
        Some(timer.with_mark(mark.as_deref().unwrap_or_default()))
    }

    fn advance(&mut self, name: &str, now: LogTime) -> Option<StoredTimer> {
        let mut timer = self.get(name).filter(|timer| timer.due <= now)?;
        self.cancel(name);
        if timer.calendar.is_some() {
            // A rewind runs this on every replica, so the next time is left to the leader.
            self.set(name, &StoredTimer { first: ALREADY_RUN, ..timer.clone() }).ok()?;
        } else if let Some(due) = timer.next_after(now) {
            timer.due = due;
            self.set(name, &StoredTimer { salt: None, ..timer.clone() }).ok()?;
        }
        Some(timer)
    }
}

impl StoredTimer {
    pub(crate) fn repeats(&self) -> bool {
        self.period > 0 || self.calendar.is_some()
    }

    /// Identifies the times for which the timer was set. The result stays the same when the timer fires.
    pub(crate) fn hash_of_times(&self) -> u64 {
        let calendar = self.calendar.as_deref().and_then(|calendar| rafted_value::encode_to_vec(calendar).ok());
        fingerprint(&calendar.unwrap_or_else(|| [self.first.as_millis(), self.period].map(u64::to_le_bytes).concat()))
    }

    pub(crate) fn is_job(&self) -> bool {
        self.calendar.as_ref().is_some_and(|calendar| calendar.is_job)
    }

    /// Whether this cron timer is due only to get its next time.
    pub(crate) fn has_already_run(&self) -> bool {
        self.calendar.is_some() && self.first == ALREADY_RUN
    }

    /// Returns the value of the timer's row in the index by time.
    fn mark(&self) -> Vec<u8> {
        match (&self.calendar, self.salt.filter(|_| !self.is_declared)) {
            (Some(calendar), _) => [vec![u8::from(self.is_declared)], calendar.to_bytes()].concat(),
            (None, Some(salt)) => [SALTED, &salt.to_be_bytes()].concat(),
            (None, None) => Vec::from_iter(self.is_declared.then_some(1)),
        }
    }

    fn with_mark(self, mark: &[u8]) -> Self {
        let Some((kind, calendar)) = mark.split_first() else { return self };
        Self {
            is_declared: *kind == 1,
            salt: mark.strip_prefix(SALTED).and_then(<[u8]>::first_chunk).map(|salt| u64::from_be_bytes(*salt)),
            calendar: Calendar::from_bytes(calendar).map(Box::new),
            ..self
        }
    }

    /// Returns the earliest of the timer's regular times that is later than `now`.
    fn next_after(&self, now: LogTime) -> Option<LogTime> {
        let Some(passed) = now.as_millis().checked_sub(self.first.as_millis()) else { return Some(self.first) };
        let late = passed.checked_rem(self.period)?;
        Some(LogTime::from_millis(now.as_millis().saturating_add(self.period - late)))
    }

    /// How far failures have postponed the run at `due`. For a repeating timer, the result is less than its period.
    pub(crate) fn delay_of(&self, due: LogTime) -> Duration {
        let delay = due.as_millis().saturating_sub(self.first.as_millis());
        Duration::from_millis(delay.checked_rem(self.period).unwrap_or(delay))
    }

    /// Returns the regular time of the run at `due`, which neither a failure nor a restore changes.
    pub(crate) fn regular_time(&self, due: LogTime) -> LogTime {
        LogTime::from_millis(due.as_millis().saturating_sub(self.delay_of(due).as_millis() as u64))
    }

    /// Identifies the run at `due`. Users pass the result to other systems, so the calculation must never change.
    pub(crate) fn run_id(&self, agent: &str, name: &str, due: LogTime) -> [u64; 2] {
        let regular = self.regular_time(due).as_millis();
        let text = format!("{regular} {} {agent} {name}", agent.len());
        [fingerprint(text.as_bytes()), fingerprint(format!("the run of {text}").as_bytes())]
    }

    /// Whether this timer has replaced `before` because its command has failed.
    pub(crate) fn is_retry_of(&self, before: &Self) -> bool {
        let late = self.due.as_millis().saturating_sub(self.first.as_millis()).checked_rem(self.period);
        self.first == before.first && late != Some(0)
    }
}

/// Returns the instance of the agent with these rows, if it has one.
pub(crate) fn instance_in(rows: &Rows) -> Option<u64> {
    let context = Context::new(LogTime::default(), 0, None);
    Some(rows.open(&context, "", TIMERS).counter()).filter(|instance| *instance != 0)
}

/// Lets the lists in the `earlier` rows of an agent continue with the numbers in its `later` rows. The instance stays
/// the earlier one, because the callbacks of that time are bound to it.
pub(crate) fn keep_list_numbers(context: &Context<'_>, earlier: &mut Rows, later: &Rows) {
    let mut later = later.clone();
    later.store(context, TIMERS, Collection::default()).expect("a new collection replaces any other");
    earlier.keep_counters(context, &later);
}

/// Returns the name and the timer in a row, unless the row belongs to the index by time.
pub(crate) fn read_timer(key: &[u8], value: &[u8]) -> Option<(String, StoredTimer)> {
    Some((String::from_utf8_lossy(key.strip_prefix(b"n")?).into_owned(), decode(value).ok()?))
}

fn by_name(name: &str) -> Vec<u8> {
    [b"n", name.as_bytes()].concat()
}

fn by_time(due: LogTime, name: &str) -> Vec<u8> {
    [b"d", &due.as_millis().to_be_bytes()[..], name.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_skips_a_cron_timer_without_knowing_its_zone() {
        let (due, command) = (LogTime::from_millis(60_000), VersionedCommand { version: 1, bytes: vec![] });
        let calendar = Calendar::from_bytes(b"Mars/Olympus 0 3 * * *\xfe").map(Box::new);
        let timer = StoredTimer { due, first: due, period: 0, command, is_declared: true, salt: None, calendar };
        let mut timers = NamedTimers::default();
        timers.set("a", &timer).unwrap();
        assert!(timers.skip("a", due, &NamedTimers::default()));
        assert!(timers.follow_calendar("a", &timer, due).is_err());
        assert_eq!(timers.get("a"), Some(StoredTimer { first: ALREADY_RUN, ..timer }));
    }

    #[test]
    fn the_missed_runs_of_a_cron_timer_become_one_even_if_it_is_set_again() {
        let (mut timers, hour) = (NamedTimers::default(), |hour: u64| LogTime::from_millis(hour * 3_600_000));
        for (expression, now, due) in
            [("0 5 * * *", 0, 5), ("0 3 * * *", 1, 3), ("0 3 * * *", 72, 3), ("0 4 * * *", 72, 3)]
        {
            let command = VersionedCommand { version: 1, bytes: vec![] };
            timers.set_cron("a", &Calendar::new(expression, "UTC").unwrap(), command, false, hour(now)).unwrap();
            assert_eq!(timers.earliest(), Some(hour(due)));
        }
        let (fired, mut timers) = timers.fire("a", hour(72)).unwrap();
        timers.follow_calendar("a", &fired, hour(72)).unwrap();
        let next = timers.get("a").unwrap();
        assert_eq!((fired.has_already_run(), next.due, next.is_retry_of(&fired)), (false, hour(76), false));
    }

    #[test]
    fn the_earliest_times_equal_those_of_a_scan_which_an_only_timer_avoids() {
        let (context, mut rows) = (Context::new(LogTime::default(), 1, None), Rows::default());
        let scan = |timers: &NamedTimers| timers.after(None).next().map(|(_, due)| due);
        // The time 0 cancels a timer.
        let commands: [(&[(&str, u64)], bool); 7] = [
            (&[("a", 5)], false),
            (&[("a", 7)], true),
            (&[("a", 9), ("a", 3)], true),
            (&[("a", 4), ("b", 2)], false),
            (&[("b", 0), ("a", 6)], false),
            (&[("a", 0), ("c", 8), ("a", 0)], true),
            (&[("c", 9), ("c", 0)], false),
        ];
        for (changes, needs_no_scan) in commands {
            let open = || NamedTimers::new(rows.open(&context, "k", TIMERS));
            let mut timers = open();
            for &(name, millis) in changes {
                if millis == 0 {
                    timers.cancel(name);
                } else {
                    let (due, command) = (LogTime::from_millis(millis), VersionedCommand { version: 1, bytes: vec![] });
                    let timer = StoredTimer {
                        due,
                        first: due,
                        period: 0,
                        command,
                        is_declared: false,
                        salt: None,
                        calendar: None,
                    };
                    assert!(timers.set(name, &timer).is_ok());
                }
                assert_eq!((timers.earliest_before(open), timers.earliest()), (scan(&open()), scan(&timers)));
            }
            assert_eq!(timers.1.before.and(timers.1.now).is_some(), needs_no_scan, "{changes:?}");
            rows.store(&context, TIMERS, timers.0).unwrap();
        }
    }
}
