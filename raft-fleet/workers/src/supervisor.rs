//! Decides when workers start, when they are asked to end, and when their tasks are aborted (*cut off*). The inputs are
//! events and the current time, and the outputs are orders.
//!
//! A *member* is a supervised worker, and an *instance* is one start of a member. A member's *rank* is the position of
//! its group among the groups of one supervisor. The members of one group have the same rank, so none of them waits for
//! another to start or end. Groups that share a supervisor start in the order of their ranks, and end in reverse order.
//! A member that *leaves* ends for good, and is not restarted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use crate::config::{BLOCKED_GRACE, DEFAULT_BACK_OFF, MIN_BACK_OFF};
use crate::stop_reason::StopReason;

#[cfg(test)]
mod tests;

/// Which workers are restarted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Strategy {
    /// Only the worker that ended.
    #[default]
    OneForOne,
    /// All workers of the same supervisor. If one worker exceeds its restart limit, all workers end.
    OneForAll,
    /// The worker that ended, and all workers of later groups. A group is later if it was added to the supervisor after
    /// this worker's group. If the worker exceeds its restart limit, the workers of those later groups end, too. With a
    /// single group, this strategy behaves like `OneForOne`, because the members of a group do not depend on each
    /// other.
    RestForOne,
}

/// The conditions under which a worker is restarted. To also set a restart limit or a backoff, use [`Restart`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum When {
    /// After each end that was not requested, even if `run` returned without an error.
    #[default]
    Always,
    /// After an error or a panic, or if the worker took too long to end.
    OnFailure,
    /// Never.
    Never,
}

/// A restart policy: when a worker is restarted, with what backoff, and up to what limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restart {
    when: When,
    pauses: Range<Duration>,
    is_linear: bool,
    at_most: Option<(usize, Duration)>,
}

impl Default for Restart {
    fn default() -> Self {
        When::default().into()
    }
}

impl From<When> for Restart {
    fn from(when: When) -> Self {
        Self { when, pauses: DEFAULT_BACK_OFF, is_linear: false, at_most: None }
    }
}

impl When {
    /// See [`Restart::back_off`].
    pub fn back_off(self, pauses: Range<Duration>) -> Restart {
        Restart::from(self).back_off(pauses)
    }

    /// See [`Restart::linear_back_off`].
    pub fn linear_back_off(self, pauses: Range<Duration>) -> Restart {
        Restart::from(self).linear_back_off(pauses)
    }

    /// See [`Restart::at_most`].
    pub fn at_most(self, restarts: usize, within: Duration) -> Restart {
        Restart::from(self).at_most(restarts, within)
    }
}

impl Restart {
    /// Sets the initial and the maximum pause before a restart. The pause doubles with each failure. If the worker runs
    /// without a failure for as long as the maximum pause, the pause is reset to the initial value. Each pause is
    /// shortened by a jitter of up to 25 %, so that workers that failed together do not all restart at the same moment.
    pub fn back_off(self, pauses: Range<Duration>) -> Self {
        Self { pauses, is_linear: false, ..self }
    }

    /// Like [`Self::back_off`], but each failure adds the initial pause, or 1 ms if that is longer. For example, the
    /// pauses of `1 s..4 s` are 1, 2, 3, 4 and 4 s, before the jitter.
    pub fn linear_back_off(self, pauses: Range<Duration>) -> Self {
        Self { pauses, is_linear: true, ..self }
    }

    /// Allows at most `restarts` restarts in any period of length `within`. A worker that would exceed this limit
    /// leaves its group for good. By default, there is no limit.
    pub fn at_most(mut self, restarts: usize, within: Duration) -> Self {
        self.at_most = Some((restarts, within));
        self
    }

    fn applies_to(&self, ending: &StopReason) -> bool {
        match self.when {
            When::Always => ending.is_failure() || *ending == StopReason::Finished,
            When::OnFailure => ending.is_failure(),
            When::Never => false,
        }
    }

    fn longest(&self) -> Duration {
        // The backoff is reset whenever an instance has run for as long as the maximum pause. With a maximum of zero,
        // even an instance that fails immediately would reset the backoff. So the maximum is at least `MIN_BACK_OFF`.
        self.pauses.end.max(self.pauses.start).max(MIN_BACK_OFF)
    }

    fn pause(&self, failures_before: u32, spread: u64) -> Duration {
        let least = if failures_before == 0 { Duration::ZERO } else { MIN_BACK_OFF };
        let factor =
            if self.is_linear { failures_before.saturating_add(1) } else { 2_u32.saturating_pow(failures_before) };
        let pause = self.pauses.start.max(least).saturating_mul(factor).min(self.longest());
        pause - pause.mul_f64(spread as f64 / u64::MAX as f64 / 4.0)
    }
}

/// The time since the supervisor started.
pub(crate) type Uptime = Duration;

#[derive(Debug, Clone)]
pub(crate) enum MemberEvent {
    /// A new member. If `once` is true, a failed first start is not retried.
    Add { id: u64, rank: usize, once: bool },
    /// The `start` of an instance has returned. `instance` numbers the member's instances, starting at 1.
    Started { id: u64, instance: u64 },
    /// An instance has ended: `die` has returned, or the task was dropped.
    Exited { id: u64, instance: u64, ending: StopReason },
    /// The member must leave for good.
    Leave { id: u64, leave: Leave },
    /// The member must leave for good, within the default grace period.
    Stop { id: u64, ending: StopReason },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Leave {
    pub(crate) ending: StopReason,
    /// How long the member may keep handling the messages in its inbox before it is asked to end.
    pub(crate) finish: Option<Uptime>,
    /// How long the member may take to end after it was asked to. After this time, its task is aborted.
    pub(crate) grace: Option<Uptime>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StopMode {
    /// The inbox stays open, because the worker will be restarted.
    Again,
    /// The inbox closes, and its messages go to other members.
    ForGood,
    /// The inbox closes, and the worker handles the remaining messages before it ends.
    Finish,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Order {
    /// Starts a new instance of the worker.
    Start { id: u64, instance: u64 },
    /// Asks the worker's loop to end.
    End { id: u64, ending: StopReason, how: StopMode },
    /// Drops the worker's task.
    CutOff { id: u64 },
    /// The worker ended for this reason, and is restarted after the pause.
    AwaitRestart { id: u64, ending: StopReason, pause: Duration },
    /// The worker has left for good.
    Gone { id: u64, ending: StopReason },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InstancePhase {
    /// The member has no instance.
    Down,
    /// The instance's `start` has not returned yet.
    Starting,
    /// The instance is running.
    Up { since: Uptime },
    /// The member handles its waiting messages, and then ends.
    Finishing { until: Uptime },
    /// The member was asked to end.
    Ending { until: Option<Uptime> },
    /// The member's task was aborted, but may still be running if it blocks its thread.
    CutOff { until: Uptime },
}

#[derive(Debug, PartialEq, Eq)]
enum Intent {
    Stay,
    Again,
    Leave(Box<Leave>),
}

#[derive(Debug)]
struct Supervisee {
    rank: usize,
    once: bool,
    instance: u64,
    phase: InstancePhase,
    intent: Intent,
    /// The earliest time at which the member may start.
    not_before: Uptime,
    /// The number of consecutive failures. It is reset when an instance has run for as long as the maximum backoff.
    failures: u32,
    /// The times of the recent restarts, which count towards the limit of `Restart::at_most`.
    #[expect(clippy::box_collection, reason = "saves memory: only a few of the many members count restarts")]
    restarts: Option<Box<VecDeque<Uptime>>>,
}

impl Supervisee {
    fn has_instance(&self) -> bool {
        self.phase != InstancePhase::Down
    }

    fn up_since(&self) -> Option<Uptime> {
        match self.phase {
            InstancePhase::Up { since } => Some(since),
            _ => None,
        }
    }

    fn leaves(&self) -> bool {
        matches!(self.intent, Intent::Leave(_))
    }
}

#[derive(Debug)]
pub(crate) struct Supervisor {
    strategy: Strategy,
    restart: Restart,
    /// The default grace period, which is how long a member may take to end. It applies when a member is stopped for a
    /// restart. It also limits the duration of `Worker::die` when a member ends without being asked to.
    pub(crate) grace: Uptime,
    members: BTreeMap<u64, Box<Supervisee>>,
    /// The timers: each entry has a deadline, and the ID of the member to check then.
    due: BTreeSet<(Uptime, u64)>,
    orders: Vec<Order>,
}

impl Supervisor {
    pub(crate) fn new(strategy: Strategy, restart: Restart, grace: Uptime) -> Self {
        let (members, due, orders) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        Self { strategy, restart, grace, members, due, orders }
    }

    /// The time by which [`Self::check_due`] must be called.
    pub(crate) fn due(&self) -> Option<Uptime> {
        self.due.first().map(|(time, _)| *time)
    }

    /// The members of a rank that are not about to leave, the oldest first.
    pub(crate) fn staying(&self, rank: usize) -> Vec<u64> {
        self.ids_where(|member| member.rank == rank && !member.leaves())
    }

    /// All members of a rank, or of all ranks.
    pub(crate) fn members(&self, rank: Option<usize>) -> Vec<u64> {
        self.ids_where(|member| rank.is_none_or(|rank| member.rank == rank))
    }

    fn ids_where(&self, which: impl Fn(&Supervisee) -> bool) -> Vec<u64> {
        self.members.iter().filter(|(_, member)| which(member)).map(|(id, _)| *id).collect()
    }

    /// Checks all members that are due.
    pub(crate) fn check_due(&mut self, now: Uptime) -> Vec<Order> {
        let later = self.due.split_off(&(now, u64::MAX));
        let due = std::mem::replace(&mut self.due, later);
        // With strategies other than `OneForOne`, `issue_orders` checks all members, so one call is enough.
        let checks = if self.strategy == Strategy::OneForOne { due.len() } else { 1 };
        for (_, id) in due.into_iter().take(checks) {
            self.issue_orders(id, now);
        }
        std::mem::take(&mut self.orders)
    }

    /// Handles a batch of events. With strategies other than `OneForOne`, members depend on each other, so all members
    /// must be checked. This is done once per batch, because a check after each event would take quadratic time: a
    /// million steps for a thousand members.
    pub(crate) fn handle_events(&mut self, events: impl IntoIterator<Item = MemberEvent>, now: Uptime) -> Vec<Order> {
        let mut changed = None;
        for event in events {
            let id = self.apply(event, now);
            if self.strategy == Strategy::OneForOne {
                self.issue_orders(id, now);
            } else {
                changed = Some(id);
            }
        }
        if let Some(id) = changed {
            self.issue_orders(id, now);
        }
        self.check_due(now)
    }

    /// Applies an event, and returns the ID of the member that the event is about.
    fn apply(&mut self, event: MemberEvent, now: Uptime) -> u64 {
        match event {
            MemberEvent::Stop { id, ending } => {
                let leave = Leave { ending, finish: None, grace: Some(self.grace) };
                self.apply(MemberEvent::Leave { id, leave }, now)
            }
            MemberEvent::Add { id, rank, once } => {
                let (phase, intent, instance, failures) = (InstancePhase::Down, Intent::Stay, 0, 0);
                let member =
                    Supervisee { rank, once, instance, phase, intent, not_before: now, failures, restarts: None };
                self.members.insert(id, Box::new(member));
                id
            }
            MemberEvent::Started { id, instance } => {
                if let Some(member) = self.members.get_mut(&id)
                    && (member.instance, member.phase) == (instance, InstancePhase::Starting)
                {
                    member.phase = InstancePhase::Up { since: now };
                }
                id
            }
            MemberEvent::Exited { id, instance, ending } => {
                self.exited(id, instance, ending, now);
                id
            }
            MemberEvent::Leave { id, leave } => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.leave(leave, now, &mut self.due, id);
                }
                id
            }
        }
    }

    fn exited(&mut self, id: u64, instance: u64, ending: StopReason, now: Uptime) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.instance != instance || !member.has_instance() {
            return;
        }
        let ran = member.up_since().map(|since| now.saturating_sub(since));
        member.phase = InstancePhase::Down;
        match member.intent {
            Intent::Again => return member.intent = Intent::Stay,
            Intent::Leave(_) => return,
            Intent::Stay => {}
        }
        let first_failed = instance == 1 && member.once && matches!(ending, StopReason::StartFailed(_));
        if first_failed || !self.restart.applies_to(&ending) {
            return self.gone(id, ending);
        }
        if ran.is_some_and(|ran| ran >= self.restart.longest()) {
            member.failures = 0;
        }
        let is_over_limit = self.restart.at_most.is_some_and(|(restarts, within)| {
            let times = member.restarts.get_or_insert_default();
            times.retain(|time| now - *time < within);
            times.len() >= restarts
        });
        let rank = member.rank;
        if is_over_limit {
            let leave = Leave { ending: StopReason::Stopped, finish: None, grace: Some(self.grace) };
            for (other, dependent) in dependents(&mut self.members, self.strategy, id, rank) {
                dependent.leave(leave.clone(), now, &mut self.due, other);
            }
            return self.gone(id, ending);
        }
        if let Some(times) = &mut member.restarts {
            times.push_back(now);
        }
        let pause = self.restart.pause(member.failures, scatter(id ^ instance.rotate_left(32)));
        member.failures = member.failures.saturating_add(1);
        member.not_before = now.saturating_add(pause);
        self.orders.push(Order::AwaitRestart { id, ending, pause });
        self.due.insert((now.saturating_add(pause), id));
        if ran.is_none() {
            return; // The instance never finished its start, so no other member depends on it yet.
        }
        for (other, dependent) in dependents(&mut self.members, self.strategy, id, rank) {
            dependent.not_before = dependent.not_before.max(now.saturating_add(pause));
            if dependent.has_instance() && dependent.intent == Intent::Stay {
                dependent.intent = Intent::Again;
            }
            self.due.insert((dependent.not_before, other));
        }
    }

    fn gone(&mut self, id: u64, ending: StopReason) {
        self.members.remove(&id);
        self.orders.push(Order::Gone { id, ending });
    }

    /// Issues the orders that follow from the current state. With `OneForOne`, only the member `changed` is checked.
    fn issue_orders(&mut self, changed: u64, now: Uptime) {
        if self.strategy == Strategy::OneForOne {
            self.advance_stop(changed, now);
            return self.start(changed, now);
        }
        // First handle the members without an instance. They can leave immediately, whatever their rank.
        for id in self.ids_where(|member| !member.has_instance()) {
            self.advance_stop(id, now);
        }
        let ending = self.members.values().filter(|member| member.intent != Intent::Stay && member.has_instance());
        let last = ending.map(|member| member.rank).max();
        for id in self.ids_where(|member| Some(member.rank) == last) {
            self.advance_stop(id, now);
        }
        if self.members.values().any(|member| member.intent == Intent::Again && member.has_instance()) {
            return;
        }
        let first = self.first_that_is_not_ready();
        for id in self.ids_where(|member| member.rank <= first) {
            self.start(id, now);
        }
    }

    /// Returns the first rank that is not ready. A rank is ready when at least one of its members is running and none
    /// is still starting. A rank starts only when all earlier ranks are ready.
    fn first_that_is_not_ready(&self) -> usize {
        let mut ranks = BTreeMap::<usize, (bool, bool)>::new();
        for member in self.members.values().filter(|member| !member.leaves()) {
            let (runs, starts) = ranks.entry(member.rank).or_default();
            *runs |= member.up_since().is_some();
            *starts |= member.phase == InstancePhase::Starting || member.instance == 0;
        }
        let not_ready = ranks.into_iter().find(|(_, (runs, starts))| !runs || *starts);
        not_ready.map_or(usize::MAX, |(rank, _)| rank)
    }

    /// Advances a member that must end to its next phase: finish the inbox, end, or be cut off.
    fn advance_stop(&mut self, id: u64, now: Uptime) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let (ending, finish, grace) = match &member.intent {
            Intent::Stay => return,
            Intent::Again => (StopReason::Stopped, None, Some(self.grace)),
            Intent::Leave(leave) => (leave.ending.clone(), leave.finish, leave.grace),
        };
        let how = if member.leaves() { StopMode::ForGood } else { StopMode::Again };
        match (member.phase, finish) {
            // The deadline of the current phase has not passed yet.
            (
                InstancePhase::Finishing { until }
                | InstancePhase::Ending { until: Some(until) }
                | InstancePhase::CutOff { until },
                _,
            ) if until > now => {}
            (InstancePhase::Down, _) if member.leaves() => self.gone(id, ending),
            (InstancePhase::Starting | InstancePhase::Up { .. }, Some(finish)) => {
                let until = now.saturating_add(finish);
                member.phase = InstancePhase::Finishing { until };
                self.due.insert((until, id));
                self.orders.push(Order::End { id, ending, how: StopMode::Finish });
            }
            (InstancePhase::Starting | InstancePhase::Up { .. } | InstancePhase::Finishing { .. }, _) => {
                let until = grace.map(|grace| now.saturating_add(grace));
                member.phase = InstancePhase::Ending { until };
                self.due.extend(until.map(|until| (until, id)));
                self.orders.push(Order::End { id, ending, how });
            }
            (InstancePhase::Ending { until: Some(_) }, _) => {
                let until = now.saturating_add(BLOCKED_GRACE);
                member.phase = InstancePhase::CutOff { until };
                self.due.insert((until, id));
                self.orders.push(Order::CutOff { id });
            }
            // The aborted task is still running, because it blocks its thread. If the member is leaving, remove it
            // anyway. If the member will be restarted, keep waiting for the task, because two instances must never run
            // at the same time.
            (InstancePhase::CutOff { .. }, _) if member.leaves() => self.gone(id, StopReason::CutOff),
            (InstancePhase::Down | InstancePhase::Ending { until: None } | InstancePhase::CutOff { .. }, _) => {}
        }
    }

    fn start(&mut self, id: u64, now: Uptime) {
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.has_instance() || member.leaves() {
            return;
        }
        if member.not_before > now {
            self.due.insert((member.not_before, id));
            return;
        }
        member.instance += 1;
        member.phase = InstancePhase::Starting;
        self.orders.push(Order::Start { id, instance: member.instance });
    }
}

impl Supervisee {
    /// Marks the member as leaving. If it is leaving already, the new timeouts (`finish` and `grace`) can shorten the
    /// old ones, but never extend them.
    fn leave(&mut self, leave: Leave, now: Uptime, due: &mut BTreeSet<(Uptime, u64)>, id: u64) {
        if let Intent::Leave(before) = &mut self.intent {
            before.finish = before.finish.min(leave.finish);
            before.grace = before.grace.into_iter().chain(leave.grace).min();
            match &mut self.phase {
                InstancePhase::Finishing { until } => {
                    *until = (*until).min(now.saturating_add(before.finish.unwrap_or_default()));
                    due.insert((*until, id));
                }
                InstancePhase::Ending { until } => {
                    *until = until.iter().copied().chain(leave.grace.map(|grace| now.saturating_add(grace))).min();
                    due.extend(until.map(|until| (until, id)));
                }
                _ => {}
            }
            return;
        }
        self.intent = Intent::Leave(Box::new(leave));
        due.insert((now, id));
    }
}

/// Returns the other members that must end when the member `id` ends.
fn dependents(
    members: &mut BTreeMap<u64, Box<Supervisee>>,
    strategy: Strategy,
    id: u64,
    rank: usize,
) -> impl Iterator<Item = (u64, &mut Box<Supervisee>)> {
    let all = if strategy == Strategy::OneForOne { None } else { Some(members.iter_mut()) };
    all.into_iter().flatten().filter_map(move |(other, member)| {
        let depends = strategy == Strategy::OneForAll || member.rank > rank;
        (*other != id && depends && !member.leaves()).then_some((*other, member))
    })
}

/// Scrambles a number, so that the results are evenly distributed (the last step of splitmix64).
pub(crate) fn scatter(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
