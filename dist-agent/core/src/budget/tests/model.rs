//! Compares the module with a plain model, over random commands and times. The model shares no code with the module. It
//! simulates every millisecond, and never discards an ended hold.

use std::collections::BTreeMap;

use rafted_value::LogTime;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::id::AgentId;

const HOUR: u64 = 3_600_000;

/// The model counts fractions of a unit, and one unit has this many parts. The number is a multiple of each rate's
/// `every_ms` in this test, so a rate refills a whole number of parts per millisecond.
const PARTS: i64 = 60;

#[derive(Debug, Clone, Default)]
struct Model {
    now: u64,
    limits: BTreeMap<String, ModelLimit>,
    holds: BTreeMap<String, ModelHold>,
}

#[derive(Debug, Clone)]
struct ModelLimit {
    limit: Limit,
    /// The amount that has been used, without extra units.
    used_parts: i64,
    /// `added` is the number of extra units (from `Add`) that are left. `spent` is the number of extra units that were
    /// spent since the last refill.
    added: i64,
    spent: i64,
    /// The use that was allowed before the limit was lowered, and has not come back since.
    allowed: i64,
    /// The held units that an earlier definition had granted. They are allowed when they are charged.
    promised: i64,
    /// The start of the window, or the time of the last reset.
    began: u64,
}

#[derive(Debug, Clone, Default)]
struct ModelHold {
    is_open: bool,
    is_settled: bool,
    at_end: AtEnd,
    /// When the hold ends, or was first charged.
    time: u64,
    units: Units,
    charged: Units,
}

impl ModelLimit {
    fn used(&self) -> i64 {
        (self.used_parts + PARTS - 1) / PARTS
    }

    fn is_rate(&self) -> bool {
        self.limit.every_ms.is_some() && self.limit.window.is_none()
    }

    fn excess(&self) -> i64 {
        (self.used() - self.allowed.max(self.limit.units as i64)).max(0)
    }

    fn spend_added(&mut self, most: u64) {
        let spent = self.excess().min(self.added).min(most as i64);
        (self.used_parts, self.added, self.spent) =
            (self.used_parts - spent * PARTS, self.added - spent, self.spent + spent);
    }

    fn refund(&mut self, units: u64) -> u64 {
        let units = (units as i64).min(self.used() + self.spent);
        let to_added = (units - self.excess()).clamp(0, self.spent);
        (self.added, self.spent) = (self.added + to_added, self.spent - to_added);
        self.used_parts -= (units - to_added) * PARTS;
        self.allowed = self.allowed.min(self.used());
        units as u64
    }

    /// Simulates the millisecond that ends at `now`.
    fn step(&mut self, now: u64) {
        let Limit { units, every_ms, resets, .. } = self.limit;
        if self.is_rate() {
            self.used_parts = (self.used_parts - units as i64 * PARTS / every_ms.unwrap() as i64).max(0);
        } else if every_ms.is_some_and(|length| now >= self.began + length)
            || resets.is_some() && now.is_multiple_of(HOUR)
        {
            (self.used_parts, self.spent, self.began) = (0, 0, now);
        }
        self.allowed = self.allowed.min(self.used());
    }

    /// Charges a hold that was open.
    fn charge_hold(&mut self, units: u64, now: u64) {
        let promised = self.promised.min(units as i64);
        if promised > 0 {
            self.promised -= promised;
            self.allowed = self.allowed.max(self.limit.units as i64) + promised;
            self.charge(promised as u64, now);
            self.allowed = self.allowed.min(self.used());
        }
        self.charge(units - promised as u64, now);
    }

    fn charge(&mut self, units: u64, now: u64) {
        if self.limit.window.is_some() && self.used_parts == 0 {
            self.began = now;
        }
        self.used_parts += units as i64 * PARTS;
        self.spend_added(units);
    }
}

impl Model {
    fn pass_until(&mut self, end: u64) {
        while self.now < end {
            let is_busy = |limit: &ModelLimit| limit.limit.every_ms.is_some() && limit.used_parts > 0;
            let is_busy = self.limits.values().any(is_busy) || self.holds.values().any(|hold| hold.is_open);
            self.now = if is_busy { self.now + 1 } else { end.min((self.now / HOUR + 1) * HOUR) };
            self.limits.values_mut().for_each(|limit| limit.step(self.now));
            for hold in self.holds.values_mut().filter(|hold| hold.is_open && hold.time == self.now) {
                hold.is_open = false;
                if hold.at_end == AtEnd::Charge {
                    hold.charged = hold.units.clone();
                    hold.units
                        .iter()
                        .for_each(|(name, units)| self.limits.get_mut(name).unwrap().charge_hold(*units, self.now));
                }
            }
        }
    }

    fn held(&self, name: &str) -> i64 {
        self.holds.values().filter(|hold| hold.is_open).filter_map(|hold| hold.units.get(name)).sum::<u64>() as i64
    }

    fn left(&self, name: &str) -> i64 {
        let limit = &self.limits[name];
        limit.allowed.max(limit.limit.units as i64) + limit.added - limit.used() - self.held(name)
    }

    fn fits(&self, units: &Units) -> bool {
        units.iter().all(|(name, units)| self.left(name) >= *units as i64)
    }

    fn fits_after(&self, wait: u64, units: &Units) -> bool {
        let mut later = self.clone();
        later.pass_until(self.now + wait);
        later.fits(units)
    }

    fn charge(&mut self, units: &Units) {
        units.iter().for_each(|(name, units)| self.limits.get_mut(name).unwrap().charge(*units, self.now));
    }

    fn close(&mut self, name: &str, total: impl FnOnce(&Units) -> Units) {
        let mut hold = self.holds.get(name).cloned().unwrap_or_default();
        if !hold.is_settled && (hold.is_open || hold.at_end == AtEnd::Return) {
            hold.time = self.now;
        }
        for (name, units) in total(&hold.units) {
            let (limit, before) = (self.limits.get_mut(&name).unwrap(), hold.charged.get(&name).copied().unwrap_or(0));
            let still_counts = match limit.limit {
                Limit { window: Some(_), .. } => limit.began <= hold.time,
                Limit { resets: Some(_), .. } => hold.time / HOUR == self.now / HOUR,
                _ => !limit.is_rate(),
            };
            match hold.is_open {
                true => limit.charge_hold(units, self.now),
                false => limit.charge(units.saturating_sub(before), self.now),
            }
            let refund = if still_counts { limit.refund(before.saturating_sub(units)) } else { 0 };
            hold.charged.insert(name, units.max(before) - refund);
        }
        let units = hold.charged.clone();
        self.holds.insert(name.to_owned(), ModelHold { is_open: false, is_settled: true, units, ..hold });
    }

    /// Checks the module's reply to a request for `units`, and returns whether the request is admitted.
    fn admits(&self, units: &Units, reply: &BudgetReply) -> bool {
        match reply {
            BudgetReply::Refused { retry_after_ms: Some(wait), .. } => {
                assert!(!self.fits_after(wait - 1, units), "the wait is too long");
                assert!(self.fits_after(*wait, units), "the wait is too short");
            }
            BudgetReply::Refused { .. } | BudgetReply::Invalid(_) => {
                assert!(!self.fits_after(2 * HOUR, units), "waiting would help");
            }
            _ => assert!(self.fits(units), "admitted above a limit"),
        }
        self.fits(units)
    }

    fn run(&mut self, command: BudgetCommand, reply: &BudgetReply) {
        let held = Vec::from_iter(self.limits.keys().map(|name| self.held(name)));
        self.limits.values_mut().zip(held).for_each(|(limit, held)| limit.promised = limit.promised.min(held));
        let is_known = |units: &Units| units.keys().all(|name| self.limits.contains_key(name));
        match command {
            BudgetCommand::Take(Take { units, .. })
            | BudgetCommand::Reserve(Reserve { units, .. })
            | BudgetCommand::Settle(Settle { units, .. })
            | BudgetCommand::Add(units)
                if !is_known(&units) =>
            {
                assert!(matches!(reply, BudgetReply::Invalid(_)));
            }
            BudgetCommand::Set(limits) => limits.into_iter().for_each(|(name, limit)| self.set(name, limit)),
            BudgetCommand::Take(Take { units, .. }) => {
                if self.admits(&units, reply) {
                    self.charge(&units);
                }
            }
            BudgetCommand::Reserve(Reserve { hold, units, for_ms, at_end, .. }) => {
                let time = self.now + for_ms;
                if let Some(open) = self.holds.get_mut(&hold).filter(|hold| hold.is_open) {
                    assert_eq!(matches!(reply, BudgetReply::Reserved { .. }), open.units == units);
                    if open.units == units {
                        (open.time, open.at_end) = (open.time.max(time), at_end);
                    }
                } else if self.admits(&units, reply) {
                    self.holds.insert(hold, ModelHold { is_open: true, at_end, time, units, ..ModelHold::default() });
                }
            }
            BudgetCommand::Settle(Settle { hold: None, units }) => self.charge(&units),
            BudgetCommand::Settle(Settle { hold: Some(hold), units }) => {
                self.close(&hold, |reserved| reserved.clone().into_iter().chain(units).collect());
            }
            BudgetCommand::Release { hold } => {
                if self.holds.get(&hold).is_some_and(|hold| !hold.is_settled) {
                    self.close(&hold, |reserved| reserved.keys().map(|name| (name.clone(), 0)).collect());
                }
            }
            BudgetCommand::Extend { hold, for_ms } => {
                let open = self.holds.get_mut(&hold).filter(|hold| hold.is_open);
                assert_eq!(matches!(reply, BudgetReply::Extended { .. }), open.is_some());
                open.into_iter().for_each(|hold| hold.time = self.now + for_ms);
            }
            BudgetCommand::Add(units) => {
                for (name, units) in units {
                    let limit = self.limits.get_mut(&name).unwrap();
                    limit.added += units as i64;
                    limit.spend_added(units);
                }
            }
            BudgetCommand::Drop(names) => {
                self.limits.remove(&names[0]);
                for hold in self.holds.values_mut() {
                    hold.units.remove(&names[0]);
                    hold.charged.remove(&names[0]);
                }
            }
        }
    }

    fn set(&mut self, name: String, limit: Limit) {
        let (began, held) = (self.now, self.held(&name));
        let new =
            ModelLimit { limit: limit.clone(), used_parts: 0, added: 0, spent: 0, allowed: 0, promised: 0, began };
        let known = self.limits.entry(name).or_insert(new);
        if known.limit != limit {
            known.promised = held.min(known.promised.max(known.limit.units as i64 - known.used()));
        }
        (known.allowed, known.limit) = (known.used() - known.excess(), limit);
    }
}

/// Returns a definition for a limit. A given name always gets the same kind of limit, but a random number of units.
fn random_limit(name: &str, random: &mut StdRng) -> Limit {
    let total = Limit::total(random.random_range(1..12));
    match name {
        "total" => Limit::total(total.units * 20),
        "rate" => Limit { every_ms: Some(60), ..total },
        "fast" => Limit { every_ms: Some(5), ..total },
        "window" => Limit { every_ms: Some(20), window: Some(Window::Fixed), ..total },
        _ => Limit { resets: Some(Resets::Hourly), ..Limit::total(total.units * 5) },
    }
}

const NAMES: [&str; 5] = ["total", "rate", "fast", "window", "hourly"];

fn random_command(random: &mut StdRng) -> BudgetCommand {
    let count = random.random_range(1..4);
    let names: Vec<&str> = (0..count).map(|_| *NAMES.choose(random).unwrap()).collect();
    let units: Units = names.iter().map(|name| ((*name).to_owned(), random.random_range(0..7))).collect();
    let (hold, for_ms) = (format!("h{}", random.random_range(0..8)), random.random_range(1..80));
    match random.random_range(0..100) {
        0..8 => BudgetCommand::Set(names.iter().map(|name| ((*name).into(), random_limit(name, random))).collect()),
        8..35 => BudgetCommand::Take(Take::new(units)),
        35..65 => {
            let at_end = if random.random() { AtEnd::Charge } else { AtEnd::Return };
            BudgetCommand::Reserve(Reserve { hold, units, for_ms, at_end, limits: Limits::new() })
        }
        65..80 => BudgetCommand::Settle(Settle::new(random.random_bool(0.9).then_some(&hold), units)),
        80..88 => BudgetCommand::Release { hold },
        88..93 => BudgetCommand::Extend { hold, for_ms },
        93..99 => BudgetCommand::Add(units),
        // The limit `total` is never dropped, so that the budget does not end.
        _ => BudgetCommand::Drop(vec![NAMES[random.random_range(1..NAMES.len())].to_owned()]),
    }
}

#[test]
fn the_module_behaves_like_a_plain_model() {
    let id = AgentId::new("q", "budget", "b").unwrap();
    let (mut admitted, mut waits) = (0, 0);
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut model, mut state) = (Model { now: 5 * HOUR - 900, ..Model::default() }, None);
        for step in 0..300 {
            model.pass_until(model.now + [0, 0, 1, 3, 25][random.random_range(0..5)]);
            let moment = Moment { log_time: LogTime::from_millis(model.now), ..Moment::ZERO };
            let command = match step {
                0 => BudgetCommand::Set(NAMES.map(|name| (name.to_owned(), random_limit(name, &mut random))).into()),
                _ => random_command(&mut random),
            };
            let outcome = Budget::handle_command_at(moment, &id, state.as_ref(), command.clone());
            let reply = outcome.reply().clone();
            state = outcome.after(state);
            // The test runner shows this line only if the test fails.
            println!("seed {seed}, step {step}, time {}: {command:?} -> {reply:?}", model.now);
            model.run(command, &reply);
            let answer = state.as_ref().unwrap().handle_query_at(moment, &id, BudgetQuery::Usage);
            let BudgetAnswer::Usage(usage) = answer else { panic!("no usage") };
            let found: Left = usage.into_iter().map(|(name, usage)| (name, usage.left)).collect();
            assert_eq!(found, model.limits.keys().map(|name| (name.clone(), model.left(name))).collect());
            if let BudgetReply::Taken { left } | BudgetReply::Reserved { left } | BudgetReply::Settled { left } = &reply
            {
                assert!(left.iter().all(|(name, left)| found[name] == *left));
            }
            admitted += u32::from(matches!(reply, BudgetReply::Taken { .. } | BudgetReply::Reserved { .. }));
            waits += u32::from(matches!(reply, BudgetReply::Refused { retry_after_ms: Some(_), .. }));
        }
    }
    assert!(admitted > 1_000 && waits > 500, "{admitted} commands were admitted, and {waits} got a time to wait");
}
