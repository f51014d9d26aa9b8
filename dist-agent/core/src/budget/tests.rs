//! Tests the rules of budgets one by one, in simulated time. `model.rs` compares them with a plain model.

mod embedded;
mod forgetting;
mod model;
mod notices;
mod plans;
mod recipes;

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use rafted_value::encode_to_vec;

use super::holds::{KEPT_SETTLED, KEPT_TIMED_OUT};
use super::*;
use crate::agent::Agent as _;
use crate::agent::versions::{decode_version, encode_version};
use crate::error::AgentError;
use crate::stored::timers::Moment;
use crate::testing::{TestAgent, TestAgents};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

fn agents() -> TestAgents {
    TestAgents::new().with::<Budget>()
}

fn budget_with<'a>(agents: &'a TestAgents, limits: &[(&str, Limit)]) -> TestAgent<'a, Budget> {
    let budget = agents.agent::<Budget>("q", "b");
    budget.command(BudgetCommand::Set(messages::by_name(limits.iter().cloned()))).unwrap();
    budget
}

fn take(units: &[(&str, u64)]) -> BudgetCommand {
    BudgetCommand::Take(Take::new(units.iter().copied()))
}

fn reserve(hold: &str, units: u64, time: Duration, at_end: AtEnd) -> BudgetCommand {
    BudgetCommand::Reserve(Reserve { at_end, ..Reserve::new(hold, [("a", units)], time) })
}

fn settle(hold: &str, units: u64) -> BudgetCommand {
    BudgetCommand::Settle(Settle::new(Some(hold), [("a", units)]))
}

fn add(units: u64) -> BudgetCommand {
    BudgetCommand::Add([("a".to_owned(), units)].into())
}

/// Takes from a limit, and creates the limit if it does not exist.
fn take_from(name: &str, limit: &Limit, units: u64) -> BudgetCommand {
    BudgetCommand::Take(Take { limits: [(name.to_owned(), limit.clone())].into(), ..Take::new([(name, units)]) })
}

/// Runs a command without the runtime.
fn run_at(moment: Moment, state: &mut Option<Budget>, command: BudgetCommand) -> BudgetReply {
    let id = crate::AgentId::new("q", "budget", "b").unwrap();
    let outcome = Budget::handle_command_at(moment, &id, state.as_ref(), command);
    let reply = outcome.reply().clone();
    *state = outcome.after(state.take());
    reply
}

fn usage(budget: &TestAgent<'_, Budget>) -> BTreeMap<String, Usage> {
    let Ok(BudgetAnswer::Usage(usage)) = budget.query(BudgetQuery::Usage) else { panic!("no usage") };
    usage
}

fn left(budget: &TestAgent<'_, Budget>) -> Vec<i64> {
    usage(budget).values().map(|usage| usage.left).collect()
}

fn refused(limit: &str, wait: Option<Duration>) -> Result<BudgetReply, AgentError> {
    Ok(BudgetReply::Refused { limit: limit.to_owned(), retry_after_ms: wait.map(messages::millis) })
}

#[test]
fn a_command_takes_from_all_limits_or_from_none() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::rate(2, MINUTE)), ("b", Limit::resetting(10, Resets::Monthly))]);
    budget.command(take(&[("a", 1), ("b", 9)])).unwrap();
    assert_eq!(budget.command(take(&[("a", 2), ("b", 1)])), refused("a", Some(30 * SECOND)));
    assert_eq!(budget.command(take(&[("a", 2), ("b", 2)])), refused("b", Some(31 * DAY)), "the longest wait");
    assert_eq!(left(&budget), [1, 1]);
    agents.pass(31 * DAY);
    assert_eq!(left(&budget), [2, 10], "a query sees the time that has passed");
}

#[test]
fn a_full_rate_admits_twice_its_units_in_the_first_minute_and_a_fixed_window_does_not() {
    for (limit, expected) in [(Limit::rate(60, MINUTE), 119), (Limit::fixed_window(60, MINUTE), 60)] {
        let agents = agents();
        let budget = budget_with(&agents, &[("a", limit)]);
        agents.pass(45 * SECOND);
        let mut admitted = 0;
        for _ in 0..60 {
            while matches!(budget.command(take(&[("a", 1)])), Ok(BudgetReply::Taken { .. })) {
                admitted += 1;
            }
            agents.pass(SECOND);
        }
        assert_eq!(admitted, expected);
    }
}

#[test]
fn real_use_counts_in_full_and_once_after_the_hold_has_ended() {
    for (at_end, after_timeout) in [(AtEnd::Return, 10), (AtEnd::Charge, 1)] {
        let agents = agents();
        let budget = budget_with(&agents, &[("a", Limit::total(10))]);
        budget.command(reserve("h", 9, MINUTE, at_end)).unwrap();
        agents.pass(MINUTE);
        assert_eq!(left(&budget), [after_timeout]);
        for _ in 0..2 {
            budget.command(settle("h", 12)).unwrap();
            assert_eq!(left(&budget), [-2]);
        }
        assert_eq!(budget.command(take(&[("a", 0)])), refused("a", None));
    }
}

#[test]
fn a_charge_from_before_a_reset_is_not_refunded_after_the_limit_has_changed() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::resetting(100, Resets::Daily))]);
    budget.command(settle("h", 100)).unwrap();
    agents.pass(DAY);
    budget_with(&agents, &[("a", Limit::resetting(100, Resets::Monthly))]).command(take(&[("a", 100)])).unwrap();
    budget.command(settle("h", 0)).unwrap();
    assert_eq!(left(&budget), [0]);
}

#[test]
fn limits_that_a_command_brings_along_count_only_for_the_first_use() {
    let agents = agents();
    let budget = agents.agent::<Budget>("q", "b");
    let take =
        |units, most| Take { limits: [("a".to_owned(), Limit::total(most))].into(), ..Take::new([("a", units)]) };
    assert_eq!(budget.command(BudgetCommand::Take(take(4, 3))), refused("a", None));
    assert_eq!(budget.state(), None, "a refused command creates nothing");
    budget.command(BudgetCommand::Take(take(2, 3))).unwrap();
    assert_eq!(budget.command(BudgetCommand::Take(take(2, 100))), refused("a", None));
    budget.command(BudgetCommand::Drop(vec!["a".to_owned()])).unwrap();
    assert_eq!(budget.state(), None, "the budget ends with its last limit");
}

#[test]
fn invalid_commands_are_errors_and_change_nothing() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(5)), ("b", Limit::rate(5, MINUTE))]);
    budget.command(reserve("h", 1, MINUTE, AtEnd::Return)).unwrap();
    let set = |limit| BudgetCommand::Set([("c".to_owned(), limit)].into());
    let many = |count| (0..count).map(|number| (format!("l{number}"), Limit::total(1))).collect::<Limits>();
    let wide = many(MAX_LIMITS_PER_HOLD + 1);
    let wide = Reserve { limits: wide.clone(), ..Reserve::new("w", wide.into_keys().map(|name| (name, 1)), MINUTE) };
    let rows = [
        (take(&[("a", 1), ("x", 1)]), r#"there is no limit "x", and the budget has only ["a", "b"]"#),
        (take(&[]), "names no limit"),
        (take(&[("", 1)]), "has 0 bytes"),
        (settle("h", MAX_UNITS + 1), "at most 9007199254740991 are allowed"),
        (BudgetCommand::Settle(Settle::new(None, Units::new())), "names no limit"),
        (reserve("h", 2, MINUTE, AtEnd::Return), "is open with other units"),
        (reserve(&"h".repeat(129), 1, MINUTE, AtEnd::Return), "has 129 bytes"),
        (reserve("i", 1, Duration::ZERO, AtEnd::Return), "for_ms is 0"),
        (BudgetCommand::Reserve(wide), "would cover 33 limits"),
        (set(Limit::rate(1, MAX_TIME + SECOND)), "every_ms is 31622401000"),
        (set(Limit { resets: Some(Resets::Daily), ..Limit::rate(1, SECOND) }), "both every_ms and resets"),
        (set(Limit { window: Some(Window::Fixed), ..Limit::total(1) }), "add every_ms"),
        (set(Limit::total(1).forget_after(Duration::ZERO)), "forget_after_ms is 0"),
        (set(Limit::total(1).anchored_at(UNIX_EPOCH + 20_000 * DAY)), "add resets"),
        (set(Limit { anchor_ms: Some(1_798_234_200), ..Limit::resetting(1, Resets::Monthly) }), "in milliseconds"),
        (BudgetCommand::Set(many(MAX_LIMITS - 1)), "more than 1000 limits"),
        (BudgetCommand::Drop(vec!["a".to_owned(), "x".to_owned()]), "there is no limit"),
    ];
    let before = budget.state();
    for (command, expected) in rows {
        let found = budget.command(command);
        assert!(matches!(&found, Err(AgentError::Malformed { reason, .. }) if reason.contains(expected)), "{found:?}");
        assert_eq!(budget.state(), before, "{expected}");
    }
}

#[test]
fn counts_are_rejected_before_they_saturate() {
    let charge = BudgetCommand::Settle(Settle::new(None, [("a", MAX_UNITS)]));
    for (command, sign) in [(add(MAX_UNITS), 1), (charge, -1)] {
        let agents = agents();
        let budget = budget_with(&agents, &[("a", Limit::total(0))]);
        let (accepted, error) =
            (0..2_000).find_map(|done| Some((done, budget.command(command.clone()).err()?))).unwrap();
        assert!(error.to_string().contains("use larger units"), "{error}");
        assert_eq!((accepted, left(&budget)), (512, vec![sign * 512 * MAX_UNITS as i64]));
    }
}

#[test]
fn a_limit_of_zero_units_has_only_what_is_added() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(0))]);
    assert_eq!(budget.command(take(&[("a", 7)])), refused("a", None));
    budget.command(BudgetCommand::Add([("a".to_owned(), 7)].into())).unwrap();
    assert_eq!(budget.command(take(&[("a", 7)])), Ok(BudgetReply::Taken { left: [("a".to_owned(), 0)].into() }));
}

#[test]
fn ended_holds_are_forgotten_and_open_holds_are_not() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(1_000_000))]);
    let bytes = || encode_to_vec(&budget.state().unwrap()).unwrap().len();
    budget.command(reserve("open", 1, 9 * DAY, AtEnd::Return)).unwrap();
    budget.command(reserve("late", 100, SECOND, AtEnd::Charge)).unwrap();
    for number in 0..20 * KEPT_SETTLED {
        agents.pass(SECOND);
        budget.command(settle(&format!("h{number}"), 1)).unwrap();
        budget.command(settle(&format!("h{}", number.saturating_sub(KEPT_SETTLED / 2 - 1)), 1)).unwrap();
        assert!(bytes() < 1_400, "{} bytes after {number} holds", bytes());
    }
    for number in 0..2 * KEPT_SETTLED {
        agents.pass(SECOND);
        budget.command(settle("late", 50)).unwrap();
        budget.command(settle(&format!("i{number}"), 0)).unwrap();
    }
    let used = 20 * KEPT_SETTLED as i64 + 50;
    assert_eq!(left(&budget), [1_000_000 - 1 - used], "no repeated or late settle was charged twice");
    agents.pass(3 * DAY);
    budget.command(take(&[("a", 0)])).unwrap();
    assert_eq!((left(&budget), bytes() < 250), (vec![1_000_000 - 1 - used], true));
}

#[test]
#[ignore = "long"]
fn holds_are_listed_in_pages_and_few_of_them_stay_after_their_time() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(1_000_000))]);
    let names: Vec<String> = (0..2 * KEPT_TIMED_OUT + 1).map(|number| format!("{number:04}")).collect();
    names.iter().rev().for_each(|name| drop(budget.command(reserve(name, 1, MINUTE, AtEnd::Return)).unwrap()));
    let (mut listed, mut after) = (Vec::new(), None);
    for is_last in [false, false, true] {
        let Ok(BudgetAnswer::Holds(page)) = budget.query(BudgetQuery::Holds { after }) else { panic!("no holds") };
        listed.extend(page.holds.into_iter().map(|hold| hold.hold));
        after = page.next;
        assert_eq!(after.is_none(), is_last);
    }
    assert_eq!(listed, names);
    agents.pass(MINUTE);
    budget.command(take(&[("a", 1)])).unwrap();
    assert!(encode_to_vec(&budget.state().unwrap()).unwrap().len() < 34 * KEPT_TIMED_OUT);
}

/// If this test fails, the stored format has changed, and the module needs a new version.
#[test]
fn the_stored_format_stays_as_it_is() {
    let (mut state, old_log) = (None, Moment::new(agents().now(), SECOND).in_replay());
    let mut run = |command| {
        run_at(old_log, &mut state, command);
        state.clone().unwrap()
    };
    let set = |limits: &[(&str, Limit)]| BudgetCommand::Set(messages::by_name(limits.iter().cloned()));
    run(set(&[("b", Limit::total(1).notifying("mail", [80]))]));
    run(take(&[("b", 1)]));
    run(set(&[("a", Limit::fixed_window(9, MINUTE)), ("a long name", Limit::resetting(7, Resets::Weekly))]));
    run(reserve("h", 2, MINUTE, AtEnd::Charge));
    let state = run(settle("i", 3));
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let first = encode_version(1, &state).unwrap();
    assert_eq!(hex(&first), include_str!("tests/stored.txt"), "the bytes that commit bed0190d has stored");
    assert_eq!(decode_version::<Budget>(1, &first).ok(), Some(state));

    let state = run(set(&[("a", Limit::fixed_window(1, MINUTE))]));
    assert!(encode_version(1, &state).is_some(), "the replay of version 1 drops excused units");
    let plan = Limit::resetting(1, Resets::Monthly).anchored_at(UNIX_EPOCH + 20_000 * DAY);
    let plan = Limit { plan: true, ..plan.forget_after(DAY).notifying_on_refusal("mail", [80]) };
    run(set(&[("c", plan.clone())]));
    let state = run(take(&[("c", 2)]));
    assert_eq!(encode_version(1, &state), None);
    let second = encode_to_vec(&state).unwrap();
    assert_eq!(hex(&second), include_str!("tests/stored_2.txt"), "the bytes that commit 579527fe has stored");
    assert_eq!(decode_version::<Budget>(2, &second).ok(), Some(state));
    let command = take_from("c", &plan, 2);
    let logged = encode_to_vec(&command).unwrap();
    assert_eq!(hex(&logged), include_str!("tests/logged_2.txt"));
    assert_eq!(decode_version::<BudgetCommand>(2, &logged).ok(), Some(command));
}

/// The hash by which nodes recognize a retry uses the oldest version that fits the command.
#[test]
fn only_commands_with_new_options_need_the_second_version() {
    let plain = || Limit::resetting(1, Resets::Monthly).notifying("mail", [80]);
    assert!(encode_version(1, &take_from("a", &plain(), 1)).is_some());
    let refusing = plain().notifying_on_refusal("mail", [80]);
    for limit in [plain().for_plan(), plain().forget_after(DAY), plain().anchored_at(UNIX_EPOCH), refusing] {
        assert_eq!(encode_version(1, &take_from("a", &limit, 1)), None, "{limit:?}");
    }
}
