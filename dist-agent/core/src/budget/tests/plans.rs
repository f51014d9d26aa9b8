//! Tests changes of plan, and billing days.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::stored::effects::{EffectKind, VersionedCommand};

/// The time from 1970 to 1 January 2026, when the tests begin.
const NEW_YEAR: Duration = Duration::from_secs(1_767_225_600);

fn monthly(units: u64) -> Limit {
    Limit::resetting(units, Resets::Monthly)
}

#[test]
fn a_purchase_stays_usable_after_a_downgrade() {
    let agents = agents();
    budget_with(&agents, &[("a", monthly(10_000))]).command(take(&[("a", 4_000)])).unwrap();
    let budget = budget_with(&agents, &[("a", monthly(1_000))]);
    budget.command(add(500)).unwrap();
    budget.command(take(&[("a", 1)])).unwrap();
    assert_eq!((left(&budget), &usage(&budget)["a"].limit), (vec![499], &monthly(1_000)));
    assert_eq!(budget.command(take(&[("a", 500)])), refused("a", Some(31 * DAY)));
    agents.pass(31 * DAY);
    assert_eq!(left(&budget), [1_499]);
}

#[test]
fn an_old_log_keeps_its_rules_and_its_balance_stays_until_the_next_set() {
    let set = |units| BudgetCommand::Set(messages::by_name([("a", monthly(units))]));
    let (old, mut state) = (Moment::ZERO.in_replay(), None);
    let mut run = |moment, command| run_at(moment, &mut state, command);
    for command in [set(10_000), take(&[("a", 4_000)]), add(500)] {
        run(old, command);
    }
    let changed = |left| BudgetReply::Changed { left: messages::by_name([("a", left)]) };
    assert_eq!(run(old, set(1_000)), changed(-2_500));
    assert!(matches!(run(old, take(&[("a", 2_000)])), BudgetReply::Invalid(_)));
    assert!(matches!(run(Moment::ZERO, take(&[("a", 2_000)])), BudgetReply::Refused { .. }));
    assert_eq!(run(Moment::ZERO, add(0)), changed(-2_500));
    assert_eq!(run(Moment::ZERO, set(1_000)), changed(500));
}

#[test]
fn the_first_set_of_a_limit_that_a_request_has_created_forgives_no_overdraft() {
    let agents = agents();
    let budget = agents.agent::<Budget>("q", "b");
    budget.command(take_from("a", &monthly(10), 1)).unwrap();
    budget.command(settle("h", 29)).unwrap();
    assert_eq!(left(&budget_with(&agents, &[("a", monthly(10))])), [-20]);
}

#[test]
fn a_hold_that_the_earlier_plan_has_granted_spends_no_purchased_units() {
    for (next, settled, expected) in [(Limit::total(0), 4_000, 500), (monthly(100), 50, 550), (monthly(0), 4_010, 490)]
    {
        let agents = agents();
        let budget = budget_with(&agents, &[("a", monthly(10_000))]);
        budget.command(add(500)).unwrap();
        budget.command(reserve("h", 4_000, MINUTE, AtEnd::Return)).unwrap();
        budget_with(&agents, &[("a", next)]).command(settle("h", settled)).unwrap();
        assert_eq!(left(&budget), [expected]);
    }
}

#[test]
fn a_hold_spends_no_purchased_units_even_if_some_were_spent_before_an_upgrade() {
    let agents = agents();
    let change = |units| budget_with(&agents, &[("a", monthly(units))]);
    let budget = change(100);
    budget.command(add(500)).unwrap();
    budget.command(take(&[("a", 400)])).unwrap();
    change(1_000).command(reserve("h", 900, MINUTE, AtEnd::Return)).unwrap();
    change(100).command(settle("h", 900)).unwrap();
    assert_eq!(left(&budget), [200]);
}

#[test]
fn a_customer_goes_from_a_trial_through_several_plans_and_cancels() {
    let agents = agents();
    let change = |limit: Limit| budget_with(&agents, &[("a", limit)]);
    let budget = change(Limit::total(1_000));
    budget.command(take(&[("a", 1_000)])).unwrap();
    assert_eq!(left(&change(monthly(1_000))), [1_000], "the use of the trial does not count");
    budget.command(take(&[("a", 800)])).unwrap();
    budget.command(add(500)).unwrap();
    let Usage { used, waived, left: rest, .. } = usage(&change(monthly(100)))["a"];
    assert_eq!((used, waived, rest), (800, 700, 500));
    assert_eq!(left(&change(monthly(1_000))), [700], "changing down and up again earns nothing");
    assert_eq!(left(&change(Limit::total(0))), [500]);
    budget.command(settle("h", 520)).unwrap();
    assert_eq!(left(&change(Limit::total(0))), [-20], "an overdraft stays");
}

#[test]
fn a_month_begins_on_the_billing_day() {
    let agents = agents();
    let from_day = |days| monthly(10).anchored_at(UNIX_EPOCH + NEW_YEAR + DAY * days);
    let budget = budget_with(&agents, &[("a", from_day(30))]);
    // The periods end on 31 January, 28 February and 31 March.
    for days in [30, 28, 31] {
        budget.command(settle(&format!("h{days}"), 10)).unwrap();
        budget_with(&agents, &[("a", from_day(30 + 365))]);
        assert_eq!(budget.command(take(&[("a", 1)])), refused("a", Some(days * DAY)));
        agents.pass(days * DAY - SECOND);
        budget.command(settle(&format!("h{days}"), 9)).unwrap();
        assert_eq!(left(&budget), [1]);
        agents.pass(SECOND);
        assert_eq!(left(&budget), [10]);
    }
}

fn random_limit(random: &mut StdRng, before: Limit) -> Limit {
    let units = [0, 10, 100, 1_000][random.random_range(0..4)];
    match random.random_range(0..9) {
        0 => Limit::total(units),
        1 => Limit::rate(units, DAY),
        2 => Limit::fixed_window(units, DAY),
        3 => Limit::resetting(units, Resets::Daily),
        4 => monthly(units).anchored_at(UNIX_EPOCH + NEW_YEAR + random.random_range(0..31_u32) * DAY),
        _ => Limit { units, ..before },
    }
}

/// The test keeps its own count of the unspent purchases. A twin of the budget never buys anything, so it shows how
/// much of each request the limit's own units cover. Only the rest may be taken from the purchases.
#[test]
fn no_purchased_unit_is_lost_when_plans_and_kinds_change_at_random() {
    let mut spent = 0;
    for seed in 0..30 {
        let (agents, mut random) = (agents(), StdRng::seed_from_u64(seed));
        let [budget, twin] = ["b", "twin"].map(|key| agents.agent::<Budget>("q", key));
        let set = |limit: &Limit| {
            for one in [&budget, &twin] {
                one.command(BudgetCommand::Set([("a".to_owned(), limit.clone())].into())).unwrap();
            }
        };
        let (mut limit, mut purchased) = (monthly(1_000), 0);
        set(&limit);
        for step in 0..80 {
            let own = left(&twin)[0];
            assert_eq!(left(&budget), [own + purchased], "seed {seed}, step {step}: {limit:?}");
            assert!(own >= 0, "seed {seed}, step {step}: a plan has a debt");
            match random.random_range(0..10) {
                0..3 => {
                    limit = random_limit(&mut random, limit);
                    set(&limit);
                }
                3..5 => {
                    let units = random.random_range(1..300);
                    budget.command(add(units as u64)).unwrap();
                    purchased += units;
                }
                5..9 if own + purchased > 0 => {
                    let units = random.random_range(1..=own + purchased);
                    let reply = budget.command(reserve("h", (own + purchased) as u64, MINUTE, AtEnd::Return));
                    assert!(matches!(reply, Ok(BudgetReply::Reserved { .. })), "seed {seed}, step {step}: {reply:?}");
                    budget.command(settle("h", units as u64)).unwrap();
                    let covered = own.clamp(0, units);
                    twin.command(BudgetCommand::Settle(Settle::new(None, [("a", covered as u64)]))).unwrap();
                    (purchased, spent) = (purchased - (units - covered), spent + units - covered);
                }
                // Wait for a whole window, because purchased units can open a window that the twin does not have.
                _ if limit.window.is_some() => agents.pass(DAY),
                _ => agents.pass([100 * MINUTE, DAY, 20 * DAY][random.random_range(0..3)]),
            }
        }
        set(&Limit::total(0));
        assert_eq!(left(&budget), [purchased], "seed {seed}");
    }
    assert!(spent > 10_000, "{spent} units spent");
}

crate::messages! { struct OldBiller; }

/// Sends its commands to a budget in version 1, like the pending effects of earlier releases.
impl crate::Agent for OldBiller {
    const MODULE: &'static str = "biller";
    type Command = Vec<u8>;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &crate::AgentId, _: Option<&Self>, bytes: Vec<u8>) -> crate::Outcome<Self, ()> {
        let budget = crate::AgentId::new("q", "budget", "b").unwrap();
        let effect = EffectKind::to(&budget, VersionedCommand { version: 1, bytes });
        crate::Outcome::keep(()).effect(crate::Effect(Ok(effect)))
    }

    fn handle_query(&self, _: &crate::AgentId, (): ()) {}
}

#[test]
fn a_purchase_after_a_downgrade_is_kept_if_both_are_effects_of_version_1() {
    let agents = agents().with::<OldBiller>();
    let set = |units| BudgetCommand::Set(messages::by_name([("a", Limit::fixed_window(units, 5 * SECOND))]));
    for command in [set(10_000), take(&[("a", 4_000)]), set(1_000), add(500)] {
        agents.agent::<OldBiller>("q", "biller").command(encode_version(1, &command).unwrap()).unwrap();
    }
    agents.pass(MINUTE);
    assert_eq!(left(&agents.agent::<Budget>("q", "b")), [1_500]);
}
