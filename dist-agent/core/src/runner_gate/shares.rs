//! Decides which calls may compete for the runners now, so that slow calls leave a runner to quick ones.
//!
//! A call belongs to a [`Lane`]. A lane is *slow* while one of its calls is, and for a while afterwards.
//!
//! - Slow calls together leave one runner. But each module gets one for each kind of call, so that none starves.
//! - Queries leave one runner for commands, and so do timers.
//! - While slow calls of its kind occupy all other runners, a quick lane *borrows* the last one.

use std::time::Duration;

use tokio::time::Instant;

/// A call of this duration is *slow*: such calls limit their shard to 20 commands per second. Waits for a processor do
/// not count once the call has ended.
pub const SLOW_CALL: Duration = Duration::from_millis(50);
/// After a slow call, its lane stays slow for this multiple of the call's duration, up to `MAX_SLOW_FOR`.
const SLOW_FOR_FACTOR: u32 = 10;
const MAX_SLOW_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    #[default]
    Command,
    Timer,
    Query,
}

/// The calls of one kind, module and tenant. A module's timers have one lane for all tenants, because each tenant's
/// timers may be too rare to be known as slow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub(super) kind: Kind,
    module: u64,
    tenant: u64,
}

impl Lane {
    pub(crate) fn new(kind: Kind, tenant: &str, module: &str) -> Self {
        let tenant = if kind == Kind::Timer { 0 } else { raft_kv::fingerprint(tenant.as_bytes()) };
        Self { kind, module: raft_kv::fingerprint(module.as_bytes()), tenant }
    }
}

/// A call that has a runner, or waits only for the next free one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Admitted {
    pub(super) lane: Lane,
    since: Instant,
    /// Whether the lane was slow already.
    is_expected_slow: bool,
    is_borrower: bool,
}

impl Admitted {
    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.is_expected_slow || now >= self.since + SLOW_CALL
    }
}

#[derive(Debug)]
pub(super) struct Shares {
    runners: usize,
    admitted: Vec<Admitted>,
    /// Each of these lanes is slow until its time.
    slow: Vec<(Lane, Instant)>,
    /// A borrower was slow, and has kept commands waiting. So there is no other one until this time.
    no_borrower_until: Option<Instant>,
}

impl Shares {
    pub(super) fn new(runners: usize) -> Self {
        Self { runners, admitted: Vec::new(), slow: Vec::new(), no_borrower_until: None }
    }

    pub(super) fn is_slow(&self, lane: Lane, now: Instant) -> bool {
        self.slow.iter().any(|(slow, until)| *slow == lane && now < *until)
            || self.admitted.iter().any(|call| call.lane == lane && now >= call.since + SLOW_CALL)
    }

    /// Returns `None` if the call must wait. `alive` counts the runners that are not being replaced.
    pub(super) fn admit(&mut self, lane: Lane, now: Instant, alive: impl FnOnce() -> usize) -> Option<Admitted> {
        let is_expected_slow = self.is_slow(lane, now);
        let slow = || self.admitted.iter().filter(|call| call.is_slow(now));
        let is_alike = |call: &Admitted| (call.lane.kind, call.lane.module) == (lane.kind, lane.module);
        if is_expected_slow && slow().any(is_alike) && slow().count() + 1 >= alive() {
            return None;
        }
        let of_kind = || self.admitted.iter().filter(|call| call.lane.kind == lane.kind);
        let is_borrower = lane.kind != Kind::Command && of_kind().count() >= self.runners.saturating_sub(1).max(1);
        let may_borrow = || {
            !is_expected_slow
                && of_kind().count() < self.runners
                && of_kind().all(|call| call.is_slow(now))
                && self.no_borrower_until.is_none_or(|until| now >= until)
        };
        if is_borrower && !may_borrow() {
            return None;
        }
        let call = Admitted { lane, since: now, is_expected_slow, is_borrower };
        self.admitted.push(call);
        Some(call)
    }

    /// Records the end of a call, which has occupied a runner for `time`.
    pub(super) fn end(&mut self, call: Admitted, time: Duration, now: Instant) {
        if let Some(at) = self.admitted.iter().position(|other| *other == call) {
            self.admitted.swap_remove(at);
        }
        if time >= SLOW_CALL {
            let until = now + time.saturating_mul(SLOW_FOR_FACTOR).min(MAX_SLOW_FOR);
            self.slow.retain(|(_, until)| now < *until);
            self.slow.push((call.lane, until));
            if call.is_borrower {
                self.no_borrower_until = Some(until);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Admits as many calls of a lane as three runners allow.
    fn fill(shares: &mut Shares, (kind, tenant, module): (Kind, &str, &str), now: Instant) -> Vec<Admitted> {
        std::iter::from_fn(|| shares.admit(Lane::new(kind, tenant, module), now, || 3)).take(3).collect()
    }

    #[test]
    fn a_slow_lane_leaves_a_runner_to_other_modules_and_tenants() {
        for (kind, for_other_tenant) in [(Kind::Command, 3), (Kind::Timer, 0), (Kind::Query, 1)] {
            let (mut shares, start) = (Shares::new(3), Instant::now());
            assert!(shares.admit(Lane::new(kind, "a", "slow"), start, || 3).is_some());
            let now = start + SLOW_CALL;
            assert_eq!(fill(&mut shares, (kind, "a", "slow"), now).len(), 1, "{kind:?}");
            let others = fill(&mut shares, (kind, "b", "slow"), now);
            assert_eq!(others.len(), for_other_tenant, "{kind:?}");
            others.into_iter().for_each(|call| shares.end(call, Duration::ZERO, now));
            assert!(!fill(&mut shares, (kind, "a", "quick"), now).is_empty(), "{kind:?}");
        }
    }

    #[test]
    fn a_slow_borrower_is_the_last_one_for_a_while() {
        let (mut shares, start, second) = (Shares::new(3), Instant::now(), Duration::from_secs(1));
        let queries = |shares: &mut Shares, tenant, at| fill(shares, (Kind::Query, tenant, "m"), start + second * at);
        assert_eq!(queries(&mut shares, "a", 0).len(), 2);
        assert!(queries(&mut shares, "b", 0).is_empty(), "no call is slow yet");
        let borrower = queries(&mut shares, "b", 1)[0];
        shares.end(borrower, second, start + 2 * second);
        assert!(queries(&mut shares, "c", 11).is_empty());
        assert_eq!(queries(&mut shares, "b", 12).len(), 1);
    }

    #[test]
    fn slow_calls_count_missing_runners_but_each_module_gets_one() {
        let (mut shares, now) = (Shares::new(3), Instant::now());
        let [first, second] = ["first", "second"].map(|module| Lane::new(Kind::Command, "a", module));
        for lane in [first, second] {
            let call = shares.admit(lane, now, || 3).unwrap();
            shares.end(call, SLOW_CALL, now);
        }
        let admitted = [first, first, second].map(|lane| shares.admit(lane, now, || 2).is_some());
        assert_eq!(admitted, [true, false, true]);
    }
}
