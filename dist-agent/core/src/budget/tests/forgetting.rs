//! Tests that idle limits are forgotten, and that nothing of value is forgotten with them.

use super::*;

#[test]
fn limits_of_users_who_have_left_make_room() {
    let agents = agents();
    let budget = agents.agent::<Budget>("q", "b");
    let rate = Limit::rate(60, MINUTE).forget_after(MINUTE);
    budget.command(BudgetCommand::Set((1..MAX_LIMITS).map(|user| (user.to_string(), rate.clone())).collect())).unwrap();
    budget_with(&agents, &[("a", Limit::total(10))]).command(reserve("h", 3, DAY, AtEnd::Return)).unwrap();
    assert!(budget.command(take_from("new", &rate, 1)).is_err());
    agents.pass(MINUTE);
    assert_eq!(left(&budget), [7]);
    budget.command(take_from("new", &rate, 1)).unwrap();
    budget.command(settle("h", 2)).unwrap();
    assert_eq!(left(&budget), [8, 59]);
}

#[test]
fn a_budget_ends_only_when_its_limits_are_as_good_as_new() {
    let daily = Limit::resetting(10, Resets::Daily);
    let rows = [
        (Limit::rate(60, MINUTE), take(&[("a", 1)]), Some(MINUTE)),
        (Limit::rate(60, MINUTE), settle("h", 300), Some(5 * MINUTE)),
        (Limit::fixed_window(10, 9 * MINUTE), take(&[("a", 1)]), Some(9 * MINUTE)),
        (daily.clone().notifying("mail", [10]), take(&[("a", 1)]), Some(DAY)),
        (daily.clone(), reserve("h", 0, 5 * MINUTE, AtEnd::Return), Some(6 * MINUTE)),
        (daily.clone(), reserve("h", 1, 5 * MINUTE, AtEnd::Charge), Some(DAY)),
        (daily, add(1), None),
        (Limit::total(10), take(&[("a", 1)]), None),
        (Limit::total(0), settle("h", 1), None),
    ];
    for (limit, command, end) in rows {
        let agents = agents();
        let budget = budget_with(&agents, &[("a", limit.clone().forget_after(MINUTE))]);
        budget.command(command.clone()).unwrap();
        agents.pass(end.unwrap_or(900 * DAY) - SECOND);
        assert_eq!(left(&budget).len(), 1, "{limit:?} {command:?}");
        agents.pass(SECOND);
        assert_eq!(budget.state().is_none(), end.is_some(), "{limit:?} {command:?}");
        assert_eq!(agents.take_effects().len(), usize::from(limit.notify.is_some()));
    }
}
