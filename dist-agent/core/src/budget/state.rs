//! The state of a budget, and its rules. All times are in *log time*, which is the cluster's own clock.
//!
//! Each command and query first ends the *holds* (reservations of units) that have timed out. It handles them in the
//! order of their deadlines, as if each had ended exactly at its deadline. Then it removes the idle limits that may be
//! forgotten. So the result does not depend on when commands arrive. A refused command normally stores nothing, not
//! even these changes. That is safe, because the next command makes them with the same result.
//!
//! A budget uses its timer to send *notices* about the use of a limit (`notices.rs`), and to delete itself when its
//! last limit is forgotten.

pub(super) mod first_version;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use quota::Meter;
use rafted_value::LogTime;

use super::account::Account;
use super::holds::{Holds, Record, Share, Stage, StoredHold};
use super::invalid::{
    Invalid, MAX_COUNT, MAX_HOLDS, MAX_LIMITS, MAX_LIMITS_PER_HOLD, MAX_LISTED_NAMES, check_limit, check_name,
    check_time, check_units,
};
use super::messages::{
    AtEnd, BudgetAnswer, BudgetCommand, BudgetQuery, BudgetReply, HoldPage, Left, Limit, Limits, OpenHold, Reserve,
    Settle, Take, Units, Usage,
};
use crate::agent::effects::Effect;
use crate::agent::module::BuiltIn;
use crate::agent::{Agent, Outcome};
use crate::id::AgentId;
use crate::stored::timers::{Moment, OnTick};

/// The maximum number of holds in the answer to a query.
const MAX_HOLDS_PER_PAGE: usize = 1_000;

/// The maximum number of notices that one timeout sends. This many notices fit into the agent's queue of outgoing
/// messages, even if each has the maximum size. Further notices wait for the next tick.
const MAX_NOTICES_PER_TICK: usize = 128;

rafted_value::messages! {
    /// The state of the module `budget`: named limits, and holds on their units.
    #[derive(Default)]
    #[unversioned]
    pub struct Budget {
        holds: Holds,
        limits: Vec<Account>,
    }
}

impl Agent for Budget {
    crate::versions!();
    const MODULE: &'static str = "budget";
    #[cfg(feature = "node")]
    const METHODS_DESCRIBED: Option<&'static crate::agent::methods::description::Description> =
        Some(&super::description::BUDGET);
    type Command = BudgetCommand;
    type Reply = BudgetReply;
    type Query = BudgetQuery;
    type Answer = BudgetAnswer;

    /// Runs the command at log time 0. The runtime calls `handle_command_at` instead.
    fn handle_command(id: &AgentId, state: Option<&Self>, command: BudgetCommand) -> Outcome<Self, BudgetReply> {
        Self::handle_command_at(Moment::ZERO, id, state, command)
    }

    /// Answers the query at log time 0. The runtime calls `handle_query_at` instead.
    fn handle_query(&self, id: &AgentId, query: BudgetQuery) -> BudgetAnswer {
        self.handle_query_at(Moment::ZERO, id, query)
    }

    fn handle_command_at(
        moment: Moment,
        _: &AgentId,
        state: Option<&Self>,
        command: BudgetCommand,
    ) -> Outcome<Self, BudgetReply> {
        let mut books = Books::at(state.cloned().unwrap_or_default(), moment.log_time().as_millis());
        books.is_replay = moment.is_replay;
        let is_sending = state.is_some_and(Self::has_unsent);
        match books.run(command) {
            Err(invalid) => Outcome::refuse(BudgetReply::Invalid(invalid.to_string())),
            Ok(reply @ BudgetReply::Refused { .. }) if books.has_refusal_notice => {
                books.budget.limits.truncate(books.old_limits);
                books.budget.into_outcome(moment, is_sending, reply).into_refusal()
            }
            Ok(reply @ (BudgetReply::Refused { .. } | BudgetReply::Ended { .. })) => Outcome::refuse(reply),
            Ok(reply) => books.budget.into_outcome(moment, is_sending, reply),
        }
    }

    /// Runs the timeout at log time 0. The runtime calls `handle_timeout_at` instead.
    fn handle_timeout(&self, id: &AgentId) -> Outcome<Self, ()> {
        self.handle_timeout_at(Moment::ZERO, id)
    }

    fn handle_timeout_at(&self, moment: Moment, id: &AgentId) -> Outcome<Self, ()> {
        let Books { mut budget, .. } = Books::at(self.clone(), moment.log_time().as_millis());
        let notices = budget.limits.iter_mut().filter_map(|account| account.take_notice(id));
        let effects: Vec<Effect> = notices.take(MAX_NOTICES_PER_TICK).collect();
        effects.into_iter().fold(budget.into_outcome(moment, false, ()), Outcome::effect)
    }

    fn handle_query_at(&self, moment: Moment, _: &AgentId, query: BudgetQuery) -> BudgetAnswer {
        let mut books = Books::at(self.clone(), moment.log_time().as_millis());
        match query {
            BudgetQuery::Usage => BudgetAnswer::Usage(books.usage()),
            BudgetQuery::Holds { after } => BudgetAnswer::Holds(books.open_holds(after.as_deref())),
        }
    }

    const BUILT_IN: BuiltIn<Self> = BuiltIn {
        invalid_command: |reply| if let BudgetReply::Invalid(reason) = reply { Some(reason) } else { None },
        // Units that were really used must be charged even on a full node, and holds must be able to end.
        runs_when_full: |command| {
            use BudgetCommand::{Drop, Extend, Release, Settle};
            matches!(command, Settle(_) | Extend { .. } | Release { .. } | Drop(_))
        },
        named_sinks: |command| {
            let limits = match command {
                BudgetCommand::Set(limits) => limits,
                BudgetCommand::Take(take) => &take.limits,
                BudgetCommand::Reserve(reserve) => &reserve.limits,
                _ => return Vec::new(),
            };
            limits.values().filter_map(|limit| Some(limit.notify.as_ref()?.sink.as_str())).collect()
        },
        // While a notice is unsent, no command sets the timer. Without that timer, all later notices would wait, too.
        always_refires: true,
        raises_commands: true,
    };
}

impl Budget {
    /// Returns the outcome that stores this budget, and sets its timer. `is_sending` is `true` if the timer is already
    /// running for a notice.
    fn into_outcome<R>(mut self, moment: Moment, is_sending: bool, reply: R) -> Outcome<Self, R> {
        if self.limits.is_empty() {
            return Outcome::remove(reply);
        }
        let now = moment.log_time().as_millis();
        self.holds.forget_old(now);
        self.limits.iter_mut().for_each(|account| account.check_use(now));
        let timeout_at = |time| OnTick::Timeout { ticks: moment.ticks_until(LogTime::from_millis(time)) };
        let on_tick = match self.has_unsent() {
            // If the timer were set again, a steady stream of commands could postpone the notice forever.
            true if is_sending => OnTick::Keep,
            true => OnTick::Timeout { ticks: 1 },
            false => self.may_end_at().map_or(OnTick::Keep, timeout_at),
        };
        Outcome::set(self, reply).on_tick(on_tick)
    }

    /// Whether a notice waits to be sent. If so, the timer is running.
    fn has_unsent(&self) -> bool {
        self.limits.iter().any(Account::has_unsent)
    }

    /// Returns the earliest time at which all limits may be forgotten, or `None` if one of them must stay.
    fn may_end_at(&self) -> Option<u64> {
        let idle = self.limits.iter().try_fold(0, |latest, account| Some(account.forgotten_at()?.max(latest)))?;
        Some(self.holds.iter().filter(Record::is_open).map(|record| record.time).fold(idle, u64::max))
    }

    /// Removes the limits at `positions`, which are sorted.
    fn remove_limits(&mut self, positions: &[usize]) {
        self.holds.remove_limits(positions);
        positions.iter().rev().for_each(|&position| drop(self.limits.remove(position)));
    }
}

/// Shows the use of each limit at the time when the budget was last stored. Holds may have ended since then, and units
/// may have come back.
#[cfg(feature = "node")]
impl serde::Serialize for Budget {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("usage_when_last_changed", Books::at(self.clone(), 0).usage())])
    }
}

/// A budget at one point in time. After an error, or a refusal without a notice, the caller discards this value with
/// all its changes.
struct Books {
    budget: Budget,
    now: u64,
    /// The units of open holds, for each limit.
    held: Vec<u64>,
    open_holds: usize,
    /// The number of limits before the command. The limits that the command creates come after them.
    old_limits: usize,
    /// Whether the command was refused, and has caused a notice.
    has_refusal_notice: bool,
    /// Whether the command is from an old log, and keeps the rules of its release.
    is_replay: bool,
}

impl Books {
    /// Ends the holds that have timed out, forgets idle limits, and sums the units of the open holds.
    fn at(mut budget: Budget, now: u64) -> Self {
        let (mut held, mut open_holds, mut due) = (vec![0_u64; budget.limits.len()], 0, Vec::new());
        let is_due = |account: &Account| account.forgotten_at().is_some_and(|time| time <= now);
        let mut has_hold = vec![false; held.len()];
        for record in budget.holds.iter() {
            match record.stage {
                Stage::Open(at_end) if record.time <= now => due.push((record.copy(), at_end)),
                Stage::Open(_) => {
                    open_holds += 1;
                    for (limit, units) in record.shares() {
                        (held[limit], has_hold[limit]) = (held[limit].saturating_add(units), true);
                    }
                }
                Stage::TimedOut(_) | Stage::Settled => {}
            }
        }
        due.sort_by_key(|(hold, _)| hold.time);
        for (mut hold, at_end) in due {
            if at_end == AtEnd::Charge {
                hold.shares.iter().for_each(|&(limit, units)| budget.limits[limit].charge_hold(units, hold.time));
            }
            hold.shares.iter().for_each(|&(limit, _)| budget.limits[limit].mark_active(hold.time));
            (hold.stage, hold.charged_at) = (Stage::TimedOut(at_end), hold.time);
            budget.holds.store(&hold);
        }
        for (account, held) in budget.limits.iter_mut().zip(&held) {
            account.balance.promised = account.balance.promised.min(*held);
        }
        let idle: Vec<_> = (0..held.len()).filter(|&limit| !has_hold[limit] && is_due(&budget.limits[limit])).collect();
        if !idle.is_empty() {
            budget.remove_limits(&idle);
            for &limit in idle.iter().rev() {
                held.remove(limit);
            }
        }
        Self { old_limits: held.len(), budget, now, held, open_holds, has_refusal_notice: false, is_replay: false }
    }

    fn run(&mut self, command: BudgetCommand) -> Result<BudgetReply, Invalid> {
        match command {
            BudgetCommand::Set(limits) => self.set(limits),
            BudgetCommand::Take(take) => self.take(take),
            BudgetCommand::Reserve(reserve) => self.reserve(reserve),
            BudgetCommand::Settle(settle) => self.settle(settle),
            BudgetCommand::Extend { hold, for_ms } => self.extend(hold, for_ms),
            BudgetCommand::Release { hold } => self.release(&hold),
            BudgetCommand::Add(units) => {
                let shares = self.shares(&units)?;
                self.check_counts(&shares, Meter::added)?;
                shares.iter().for_each(|&(limit, units)| self.budget.limits[limit].add(units, self.now));
                Ok(BudgetReply::Changed { left: self.left_of(&shares) })
            }
            BudgetCommand::Drop(names) => self.drop_limits(names),
        }
    }

    fn set(&mut self, limits: Limits) -> Result<BudgetReply, Invalid> {
        self.create(&limits)?;
        let mut left = Left::new();
        for (name, limit) in limits {
            let (position, limit) = (self.position(&name)?, self.as_stored(limit));
            self.budget.limits[position].set(limit, self.held[position], self.now);
            left.insert(name, self.left(position));
        }
        Ok(BudgetReply::Changed { left })
    }

    fn take(&mut self, Take { units, limits }: Take) -> Result<BudgetReply, Invalid> {
        let shares = self.requested(&units, &limits)?;
        if let Some(refusal) = self.refusal(&shares)? {
            return Ok(refusal);
        }
        shares.iter().for_each(|&(limit, units)| self.budget.limits[limit].charge(units, self.now));
        Ok(BudgetReply::Taken { left: self.left_of(&shares) })
    }

    fn reserve(
        &mut self,
        Reserve { hold: name, units, for_ms, at_end, limits }: Reserve,
    ) -> Result<BudgetReply, Invalid> {
        check_name("hold", &name)?;
        check_time("for_ms", for_ms)?;
        let shares = self.requested(&units, &limits)?;
        let (stage, mut time) = (Stage::Open(at_end), self.now.saturating_add(for_ms));
        let found = self.budget.holds.find(&name);
        match found.as_ref().filter(|hold| matches!(hold.stage, Stage::Open(_))) {
            Some(open) if open.shares == shares => time = time.max(open.time),
            Some(_) => return Err(Invalid::HoldInUse { hold: name }),
            None if self.open_holds >= MAX_HOLDS => return Err(Invalid::TooManyHolds),
            None => {
                if let Some(refusal) = self.refusal(&shares)? {
                    return Ok(refusal);
                }
                shares.iter().for_each(|&(limit, units)| self.held[limit] = self.held[limit].saturating_add(units));
            }
        }
        let mut hold = found.unwrap_or_else(|| self.budget.holds.draft(&name, stage, time));
        (hold.stage, hold.time, hold.shares) = (stage, time, shares);
        Ok(BudgetReply::Reserved { left: self.store(&hold)? })
    }

    fn settle(&mut self, Settle { hold, units }: Settle) -> Result<BudgetReply, Invalid> {
        let used = self.shares(&units)?;
        self.check_counts(&used, Meter::used)?;
        let Some(name) = hold else {
            used.iter().for_each(|&(limit, units)| self.budget.limits[limit].charge(units, self.now));
            return if used.is_empty() {
                Err(Invalid::NoLimit)
            } else {
                Ok(BudgetReply::Settled { left: self.left_of(&used) })
            };
        };
        check_name("hold", &name)?;
        let holds = &self.budget.holds;
        let hold = holds.find(&name).unwrap_or_else(|| holds.draft(&name, Stage::Settled, self.now));
        let total = hold.shares.iter().chain(&used).copied().collect();
        Ok(BudgetReply::Settled { left: self.close(hold, total)? })
    }

    fn release(&mut self, name: &str) -> Result<BudgetReply, Invalid> {
        check_name("hold", name)?;
        let left = match self.budget.holds.find(name) {
            None => Left::new(),
            Some(hold) if hold.stage == Stage::Settled => self.left_of(&hold.shares),
            Some(hold) => {
                let nothing = hold.shares.iter().map(|&(limit, _)| (limit, 0)).collect();
                self.close(hold, nothing)?
            }
        };
        Ok(BudgetReply::Released { left })
    }

    /// Ends a hold, and corrects its charge to `total`. That map must have an entry for each of the hold's limits.
    fn close(&mut self, mut hold: StoredHold, total: BTreeMap<usize, u64>) -> Result<Left, Invalid> {
        let charged: BTreeMap<usize, u64> = match hold.stage {
            Stage::TimedOut(AtEnd::Charge) | Stage::Settled => hold.shares.iter().copied().collect(),
            Stage::Open(_) | Stage::TimedOut(AtEnd::Return) => {
                hold.charged_at = self.now;
                BTreeMap::new()
            }
        };
        let was_open = matches!(hold.stage, Stage::Open(_));
        if was_open {
            hold.shares.iter().for_each(|&(limit, units)| self.held[limit] = self.held[limit].saturating_sub(units));
        }
        (hold.stage, hold.time, hold.shares) = (Stage::Settled, self.now, Vec::new());
        for (limit, units) in total {
            if was_open {
                self.budget.limits[limit].charge_hold(units, self.now);
                hold.shares.push((limit, units));
                continue;
            }
            let before = (charged.get(&limit).copied().unwrap_or(0), hold.charged_at);
            hold.shares.push((limit, self.budget.limits[limit].correct(before, units, self.now)));
        }
        self.store(&hold)
    }

    fn extend(&mut self, name: String, for_ms: u64) -> Result<BudgetReply, Invalid> {
        check_name("hold", &name)?;
        check_time("for_ms", for_ms)?;
        let open = self.budget.holds.find(&name).filter(|hold| matches!(hold.stage, Stage::Open(_)));
        let Some(mut hold) = open else { return Ok(BudgetReply::Ended { hold: name }) };
        hold.time = self.now.saturating_add(for_ms);
        self.budget.holds.store(&hold);
        Ok(BudgetReply::Extended { ends_at_ms: hold.time })
    }

    fn drop_limits(&mut self, mut names: Vec<String>) -> Result<BudgetReply, Invalid> {
        names.sort_unstable();
        names.dedup();
        let mut positions = names.iter().map(|name| self.position(name)).collect::<Result<Vec<_>, _>>()?;
        positions.sort_unstable();
        self.budget.remove_limits(&positions);
        Ok(BudgetReply::Changed { left: Left::new() })
    }

    /// Makes a limit follow the rules of plans (`balance.rs`).
    fn as_stored(&self, limit: Limit) -> Limit {
        Limit { plan: limit.plan || !self.is_replay, ..limit }
    }

    /// Rejects units that would make a count too large.
    fn check_counts(&self, shares: &[Share], count_of: fn(&Meter) -> u64) -> Result<(), Invalid> {
        for &(position, units) in shares.iter().filter(|_| !self.is_replay) {
            let Account { ref name, ref limit, mut balance, .. } = self.budget.limits[position];
            balance.advance(limit, self.now);
            let count = count_of(&balance.meter).saturating_add(units);
            if count > MAX_COUNT {
                return Err(Invalid::Overflow { limit: name.clone(), count });
            }
        }
        Ok(())
    }

    /// Creates each of `limits` that does not exist yet.
    fn create(&mut self, limits: &Limits) -> Result<(), Invalid> {
        for (name, limit) in limits {
            check_limit(name, limit)?;
            if self.budget.limits.iter().any(|account| account.name == *name) {
                continue;
            }
            if self.budget.limits.len() >= MAX_LIMITS {
                return Err(Invalid::TooManyLimits);
            }
            self.budget.limits.push(Account::new(name.clone(), self.as_stored(limit.clone()), self.now));
            self.held.push(0);
        }
        Ok(())
    }

    /// Creates each of a request's `limits` that does not exist yet. Returns the requested `units` as [`Share`]s.
    fn requested(&mut self, units: &Units, limits: &Limits) -> Result<Vec<Share>, Invalid> {
        self.create(limits)?;
        if units.is_empty() { Err(Invalid::NoLimit) } else { self.shares(units) }
    }

    fn shares(&self, units: &Units) -> Result<Vec<Share>, Invalid> {
        let share = |(name, &units): (&String, &u64)| {
            let position = self.position(name)?;
            check_units(name, units).map(|()| (position, units))
        };
        units.iter().map(share).collect()
    }

    fn position(&self, name: &str) -> Result<usize, Invalid> {
        check_name("limit", name)?;
        let limits = &self.budget.limits;
        limits.iter().position(|account| account.name == name).ok_or_else(|| {
            let names: Vec<_> = limits.iter().take(MAX_LISTED_NAMES).map(|account| &account.name).collect();
            let known = match limits.len() - names.len() {
                _ if names.is_empty() => "no limits".to_owned(),
                0 => format!("only {names:?}"),
                more => format!("{names:?} and {more} more"),
            };
            Invalid::UnknownLimit { limit: name.to_owned(), known }
        })
    }

    /// Returns the refusal of a request for `shares`, or `None` if all limits have enough units left.
    fn refusal(&mut self, shares: &[Share]) -> Result<Option<BudgetReply>, Invalid> {
        // The limit with the longest wait. `u64::MAX` stands for an endless wait.
        let mut longest: Option<(usize, u64)> = None;
        for &(position, asked) in shares {
            if i128::from(self.left(position)) >= i128::from(asked) {
                continue;
            }
            let Account { name, limit, balance, .. } = &self.budget.limits[position];
            let most = balance.total(limit);
            // A purchase may raise a limit, so a request above it is only refused. Earlier releases rejected it.
            if self.is_replay && asked > most && limit.units > 0 && !limit.plan {
                return Err(Invalid::NeverEnough { limit: name.clone(), asked, most });
            }
            if position < self.old_limits {
                self.has_refusal_notice |= self.budget.limits[position].check_refusal(asked, self.now);
            }
            let wait = self.fits_at(position, asked).map_or(u64::MAX, |time| time.saturating_sub(self.now));
            if longest.is_none_or(|(_, other)| wait > other) {
                longest = Some((position, wait));
            }
        }
        Ok(longest.map(|(position, wait)| BudgetReply::Refused {
            limit: self.budget.limits[position].name.clone(),
            retry_after_ms: (wait < u64::MAX).then_some(wait),
        }))
    }

    /// Returns the time at which a limit will have `asked` units left, assuming that no other command arrives. Returns
    /// `None` if that never happens.
    ///
    /// Without commands, a limit that has enough units keeps them. So a request for several limits can succeed once the
    /// slowest limit has enough.
    fn fits_at(&self, position: usize, asked: u64) -> Option<u64> {
        let mut ends = BinaryHeap::new();
        for record in self.budget.holds.iter() {
            if let Stage::Open(at_end) = record.stage {
                let shares = record.shares().filter(|(limit, _)| *limit == position);
                ends.extend(shares.map(|(_, units)| Reverse((record.time, units, at_end == AtEnd::Charge))));
            }
        }
        let Account { ref limit, mut balance, .. } = self.budget.limits[position];
        let (mut held, mut now) = (self.held[position], self.now);
        loop {
            let fits_at = balance.available_at(limit, asked.saturating_add(held)).map(|time| time.max(now));
            let next_end = ends.pop().filter(|Reverse((end, ..))| fits_at.is_none_or(|time| *end < time));
            let Some(Reverse((end, units, is_charged))) = next_end else { return fits_at };
            balance.advance(limit, end);
            if is_charged {
                let promised = balance.charge_promised(limit, units, end);
                balance.charge(limit, units - promised);
            }
            (held, now) = (held.saturating_sub(units), end);
        }
    }

    /// Stores a hold, and returns the units that its limits have left.
    fn store(&mut self, hold: &StoredHold) -> Result<Left, Invalid> {
        if hold.shares.len() > MAX_LIMITS_PER_HOLD {
            return Err(Invalid::HoldTooWide { given: hold.shares.len() });
        }
        self.budget.holds.store(hold);
        Ok(self.left_of(&hold.shares))
    }

    fn left(&mut self, position: usize) -> i64 {
        let left = self.budget.limits[position].left(self.now) - i128::from(self.held[position]);
        left.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    fn left_of(&mut self, shares: &[Share]) -> Left {
        shares.iter().map(|&(limit, _)| (self.budget.limits[limit].name.clone(), self.left(limit))).collect()
    }

    fn usage(&mut self) -> BTreeMap<String, Usage> {
        let count = self.held.len();
        let usage = |position| {
            let (left, held) = (self.left(position), self.held[position]);
            let Account { ref name, ref limit, balance, .. } = self.budget.limits[position];
            let (used, added, resets_at_ms) = (balance.meter.used(), balance.meter.added(), balance.resets_at(limit));
            let (waived, limit) = (balance.waived(limit), Limit { plan: false, ..limit.clone() });
            (name.clone(), Usage { limit, used, held, added, left, resets_at_ms, waived })
        };
        (0..count).map(usage).collect()
    }

    fn open_holds(&self, after: Option<&str>) -> HoldPage {
        let Budget { holds, limits } = &self.budget;
        let open = holds.iter().filter(|record| after.is_none_or(|after| record.name > after.as_bytes()));
        let open = open
            .filter_map(|record| if let Stage::Open(at_end) = record.stage { Some((record, at_end)) } else { None });
        let mut open: Vec<_> = open.collect();
        open.sort_unstable_by_key(|(record, _)| record.name);
        let page = open.iter().take(MAX_HOLDS_PER_PAGE).map(|&(record, at_end)| OpenHold {
            hold: String::from_utf8_lossy(record.name).into_owned(),
            units: record.shares().map(|(limit, units)| (limits[limit].name.clone(), units)).collect(),
            ends_at_ms: record.time,
            at_end,
        });
        let holds: Vec<OpenHold> = page.collect();
        let next = holds.last().filter(|_| open.len() > holds.len()).map(|last| last.hold.clone());
        HoldPage { holds, next }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::holds::{KEPT_SETTLED, MAX_TIMED_OUT};
    use super::super::invalid::{MAX_NAME_BYTES, MAX_PERCENTAGES, MAX_SINK_NAME_BYTES};
    use super::*;
    use crate::stored::outcome::MAX_STATE_BYTES;

    #[test]
    fn the_largest_budget_fits_into_a_state_and_refuses_another_hold() {
        let name = |number: usize| format!("{number:0MAX_NAME_BYTES$}");
        let sink = "s".repeat(MAX_SINK_NAME_BYTES);
        let account =
            |number| Account::new(name(number), Limit::total(1 << 40).notifying(&sink, [1; MAX_PERCENTAGES]), 0);
        let mut budget = Budget { holds: Holds::default(), limits: (0..MAX_LIMITS).map(account).collect() };
        // These are the numbers of records at which `forget_old` begins to remove some.
        let counts = [
            (Stage::Open(AtEnd::Return), MAX_HOLDS),
            (Stage::TimedOut(AtEnd::Return), MAX_TIMED_OUT),
            (Stage::Settled, 2 * KEPT_SETTLED + MAX_HOLDS / 16),
        ];
        let stages = counts.into_iter().flat_map(|(stage, count)| std::iter::repeat_n(stage, count));
        for (number, stage) in stages.enumerate() {
            let mut hold = budget.holds.draft(&name(number), stage, 1_000);
            hold.shares = (0..MAX_LIMITS_PER_HOLD).map(|limit| (limit, 1)).collect();
            budget.holds.store(&hold);
        }
        assert!(rafted_value::encode_to_vec(&budget).unwrap().len() <= MAX_STATE_BYTES);

        let mut books = Books::at(budget, 0);
        let reserve = || Reserve::new("one more", [(name(0), 1)], Duration::from_secs(1));
        assert!(matches!(books.reserve(reserve()), Err(Invalid::TooManyHolds)));
        books.release(&name(0)).unwrap();
        assert!(matches!(Books::at(books.budget, 0).reserve(reserve()), Ok(BudgetReply::Reserved { .. })));
    }
}
