//! Sends the commands of the manual's recipes for users who come and go, in simulated time. The Python client's
//! `test_recipes.py` runs the recipes' own text on real nodes.

use std::ops::Range;

use super::*;

/// The number of calls to the model that are in flight together.
const CALLS_IN_FLIGHT: usize = 50;
const USERS_PER_TEAM: usize = 250;
const SEATS: usize = 5;

#[test]
fn recipes_serve_users_who_come_and_go() {
    serve(500, 250);
}

#[test]
#[ignore = "long"]
fn recipes_serve_more_users_at_a_time_than_a_budget_has_limits() {
    serve(2_500, 1_250);
}

#[test]
#[ignore = "long"]
fn heavy_recipes_serve_100_000_users_and_5_000_at_a_time() {
    serve(100_000, 5_000);
}

fn serve(total: usize, at_a_time: usize) {
    let agents = agents();
    let organisation = agents.agent::<Budget>("q", "acme");
    for first in (0..total).step_by(at_a_time) {
        let users = first..first + at_a_time;
        let count = |kind: &str| {
            users
                .clone()
                .filter(|user| agents.agent::<Budget>("q", &format!("{kind}/{user}")).state().is_some())
                .count()
        };
        users.clone().step_by(CALLS_IN_FLIGHT).for_each(|user| complete(&agents, user..user + CALLS_IN_FLIGHT));
        users.clone().for_each(|user| log_in(&agents, user));
        users.clone().for_each(|user| subscribe(&agents, user));
        assert_eq!(["user", "company", "customer"].map(count), [at_a_time, at_a_time / SEATS, at_a_time]);
        assert_eq!(usage(&organisation).len(), 1 + at_a_time / USERS_PER_TEAM);
        agents.pass(DAY);
        users.clone().for_each(|user| cancel(&agents, user));
        assert_eq!(["user", "company", "customer"].map(count), [0; 3], "users who have left keep no agent");
    }
    let Usage { used, held, .. } = usage(&organisation)["tokens"];
    assert_eq!((used, held), (total as u64 * 100, 0));
}

/// Runs a command that must succeed, and returns the units that are left in the first limit.
fn run(agents: &TestAgents, key: &str, command: BudgetCommand) -> Option<i64> {
    use BudgetReply::{Changed, Reserved, Settled, Taken};
    match agents.agent::<Budget>("q", key).command(command) {
        Ok(Changed { left } | Taken { left } | Reserved { left } | Settled { left }) => left.into_values().next(),
        other => panic!("{key}: {other:?}"),
    }
}

fn complete(agents: &TestAgents, users: Range<usize>) {
    let team = format!("team/{}", users.start / USERS_PER_TEAM);
    let limits = messages::by_name([
        (&*team, Limit::resetting(1_000_000, Resets::Daily).forget_after(60 * MINUTE)),
        ("tokens", Limit::resetting(20_000_000, Resets::Monthly)),
    ]);
    let tokens = |units| [(&*team, units), ("tokens", units)];
    for user in users.clone() {
        let request = take_from("requests", &Limit::rate(60, MINUTE).forget_after(MINUTE), 1);
        assert_eq!(run(agents, &format!("user/{user}"), request), Some(59));
        let reserve = Reserve { limits: limits.clone(), ..Reserve::new(&user.to_string(), tokens(4_000), 2 * MINUTE) };
        run(agents, "acme", BudgetCommand::Reserve(reserve));
    }
    for user in users {
        run(agents, "acme", BudgetCommand::Settle(Settle::new(Some(&user.to_string()), tokens(100))));
    }
}

/// The user takes a seat, and never logs out.
fn log_in(agents: &TestAgents, user: usize) {
    let limits = messages::by_name([("seats", Limit::total(SEATS as u64).forget_after(MINUTE))]);
    let reserve = Reserve { limits, ..Reserve::new(&user.to_string(), [("seats", 1)], MINUTE) };
    let left = run(agents, &format!("company/{}", user - user % SEATS), BudgetCommand::Reserve(reserve));
    assert_eq!(left, Some((SEATS - 1 - user % SEATS) as i64));
}

fn subscribe(agents: &TestAgents, user: usize) {
    let (key, now) = (format!("customer/{user}"), UNIX_EPOCH + Duration::from_millis(agents.now().as_millis()));
    let plan = Limit::resetting(1_000, Resets::Monthly).anchored_at(now);
    run(agents, &key, BudgetCommand::Set(messages::by_name([("a", plan.notifying_on_refusal("mail", [80, 100]))])));
    run(agents, &key, add(500));
    assert_eq!(run(agents, &key, take(&[("a", 5)])), Some(1_495));
}

fn cancel(agents: &TestAgents, user: usize) {
    let (key, no_plan) = (format!("customer/{user}"), messages::by_name([("a", Limit::total(0))]));
    assert_eq!(run(agents, &key, BudgetCommand::Set(no_plan)), Some(500));
    run(agents, &key, BudgetCommand::Drop(vec!["a".to_owned()]));
}
