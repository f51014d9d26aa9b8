//! The recent failures of runners, and the slow methods, for the node's health.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

/// A method is reported once its slow calls add up to this time within `SLOW_WINDOW`. On a busy machine, every method
/// has a few slow calls.
const SLOW_TOTAL: Duration = Duration::from_secs(1);
const SLOW_WINDOW: Duration = Duration::from_secs(60);
/// How long a lost runner or a slow method is reported.
const REPORTED_FOR: Duration = Duration::from_secs(300);
/// The maximum number of methods whose slow calls are counted. Further methods are ignored.
const MAX_SLOW_METHODS: usize = 256;

/// A problem of the node's runners. Its text includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// The node has no runner for methods, for this reason.
    Down(String),
    /// The last start of a runner has failed, for this reason.
    CannotStart(String),
    /// A restarted runner has another manifest than the first runner.
    OtherManifest,
    /// Runners have recently died, or were killed.
    Lost {
        /// The number of these runners.
        count: u64,
        /// The cause of the last loss.
        last: String,
    },
    /// The latest calls of a method have all failed.
    Failing {
        /// The module and the method.
        method: String,
        /// The number of these calls.
        count: u64,
        /// Whether other nodes have taken the calls over, and report no such failures.
        is_only_here: bool,
    },
    /// A runner has recently grown too much, to this many bytes.
    Grown(u64),
    /// A method delays the other calls of its shard.
    SlowMethod {
        /// The module and the method, as in `chat.say`.
        method: String,
        /// The duration of the longest call.
        longest: Duration,
    },
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down(cause) => f.write_str(cause),
            Self::CannotStart(cause) => write!(f, "a runner of the app cannot start: {cause}"),
            Self::OtherManifest => {
                f.write_str("the app has changed since the node started, so new runners are rejected: restart the node")
            }
            Self::Lost { count: 1, last } => write!(f, "the app has lost a runner: {last}"),
            Self::Lost { count, last } => write!(f, "the app has lost {count} runners; most recently, {last}"),
            Self::Failing { method, count, is_only_here: false } => {
                write!(f, "the last {count} calls of `{method}` have failed: the node's log has the cause")
            }
            Self::Failing { method, count, is_only_here: true } => write!(
                f,
                "the last {count} calls of `{method}` have failed, so other nodes run it: read the node's log, correct \
                 its app or its machine, and restart it"
            ),
            Self::Grown(bytes) => write!(
                f,
                "a runner has grown to {} MiB, and such runners are replaced: look for a leak in the app, or raise \
                 --app-max-growth",
                bytes >> 20
            ),
            Self::SlowMethod { method, longest } => write!(
                f,
                "`{method}` takes up to {} ms, and other calls wait meanwhile: move slow work into a task",
                longest.as_millis()
            ),
        }
    }
}

/// The events of the last minutes.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    lost: Option<Losses>,
    /// The bytes of the last runner that has grown too much, and until when it is reported.
    grown: Option<(u64, Instant)>,
    slow: BTreeMap<String, SlowCalls>,
}

#[derive(Debug)]
struct Losses {
    count: u64,
    last: String,
    reported_until: Instant,
}

#[derive(Debug)]
struct SlowCalls {
    window_end: Instant,
    total: Duration,
    longest: Duration,
    reported_until: Instant,
}

impl Incidents {
    pub(crate) fn record_loss(&mut self, cause: String, now: Instant) {
        let earlier = self.lost.take().filter(|lost| now < lost.reported_until).map_or(0, |lost| lost.count);
        self.lost = Some(Losses { count: earlier + 1, last: cause, reported_until: now + REPORTED_FOR });
    }

    pub(crate) fn record_growth(&mut self, bytes: u64, now: Instant) {
        self.grown = Some((bytes, now + REPORTED_FOR));
    }

    pub(crate) fn record_slow_call(&mut self, method: String, time: Duration, now: Instant) {
        self.slow.retain(|_, calls| now < calls.window_end.max(calls.reported_until));
        if self.slow.len() >= MAX_SLOW_METHODS && !self.slow.contains_key(&method) {
            return;
        }
        let new = SlowCalls { window_end: now, total: Duration::ZERO, longest: time, reported_until: now };
        let calls = self.slow.entry(method).or_insert(new);
        if now >= calls.window_end {
            (calls.window_end, calls.total) = (now + SLOW_WINDOW, Duration::ZERO);
        }
        calls.total += time;
        calls.longest = calls.longest.max(time);
        if calls.total >= SLOW_TOTAL {
            calls.reported_until = now + REPORTED_FOR;
        }
    }

    pub(crate) fn problems(&self, now: Instant) -> Vec<Problem> {
        let lost = self.lost.iter().filter(|lost| now < lost.reported_until);
        let slow = self.slow.iter().filter(|(_, calls)| now < calls.reported_until);
        lost.map(|lost| Problem::Lost { count: lost.count, last: lost.last.clone() })
            .chain(self.grown.filter(|(_, until)| now < *until).map(|(bytes, _)| Problem::Grown(bytes)))
            .chain(slow.map(|(method, calls)| Problem::SlowMethod { method: method.clone(), longest: calls.longest }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_core::runner_gate::SLOW_CALL;

    use super::*;

    #[test]
    fn a_method_is_reported_only_while_it_is_often_slow() {
        let (mut incidents, mut now) = (Incidents::default(), Instant::now());
        for _ in 0..100 {
            now += SLOW_WINDOW / 10;
            incidents.record_slow_call("chat.say".to_owned(), SLOW_CALL, now);
            assert!(incidents.problems(now).is_empty());
        }
        for _ in 0..20 {
            incidents.record_slow_call("chat.say".to_owned(), SLOW_CALL, now);
        }
        let slow = Problem::SlowMethod { method: "chat.say".to_owned(), longest: SLOW_CALL };
        assert_eq!(incidents.problems(now), [slow]);
        assert!(incidents.problems(now + REPORTED_FOR).is_empty());
    }

    #[test]
    fn old_losses_are_forgotten() {
        let (mut incidents, start) = (Incidents::default(), Instant::now());
        for (now, count) in [(start, 1), (start, 2), (start + REPORTED_FOR, 1)] {
            incidents.record_loss("why".to_owned(), now);
            assert_eq!(incidents.problems(now), [Problem::Lost { count, last: "why".to_owned() }]);
        }
        assert!(incidents.problems(start + REPORTED_FOR * 2).is_empty());
    }
}
