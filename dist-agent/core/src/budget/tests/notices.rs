//! Tests the notices that limits send to sinks.

use super::*;
use crate::agent::effects::Effect;

/// Lets a tick pass, and returns the notices that were sent.
fn sent(agents: &TestAgents) -> Vec<Effect> {
    agents.pass(SECOND);
    agents.take_effects()
}

fn notice(percent: u8, used: u64, units: u64, resets: &str) -> [Effect; 1] {
    let numbers = format!(r#""percent":{percent},"used":{used},"units":{units},"resets_at_ms":{resets}"#);
    [Effect::deliver("mail", format!(r#"{{"budget":"b","limit":"a",{numbers}}}"#))]
}

fn resets_at(budget: &TestAgent<'_, Budget>) -> String {
    let Ok(BudgetAnswer::Usage(usage)) = budget.query(BudgetQuery::Usage) else { panic!("no usage") };
    usage["a"].resets_at_ms.unwrap().to_string()
}

#[test]
fn each_percentage_is_noticed_once_per_period() {
    for limit in [Limit::resetting(100, Resets::Daily), Limit::fixed_window(100, DAY)] {
        let (agents, limit) = (agents(), limit.notifying("mail", [100, 50, 80]));
        let budget = budget_with(&agents, &[("a", limit.clone())]);
        for _ in 0..2 {
            budget.command(take(&[("a", 49)])).unwrap();
            budget.command(reserve("h", 40, MINUTE, AtEnd::Return)).unwrap();
            assert_eq!(sent(&agents), [], "held units are not used yet");
            budget.command(settle("h", 31)).unwrap();
            assert_eq!(sent(&agents), notice(80, 80, 100, &resets_at(&budget)), "only the highest percentage");
            budget.command(settle("h", 0)).unwrap();
            budget_with(&agents, &[("a", limit.clone())]).command(take(&[("a", 50)])).unwrap();
            assert_eq!(sent(&agents), [], "neither a refund nor the same definition repeats a notice");
            budget.command(take(&[("a", 1)])).unwrap();
            assert_eq!(sent(&agents), notice(100, 100, 100, &resets_at(&budget)));
            agents.pass(DAY);
        }
    }
}

#[test]
fn each_purchase_of_credits_begins_a_period() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(0).notifying("mail", [80]))]);
    assert_eq!(sent(&agents), [], "an empty balance is not used");
    for (purchase, balance, spent) in [(1_000, 1_000, 990), (10, 20, 16)] {
        budget.command(BudgetCommand::Add([("a".to_owned(), purchase)].into())).unwrap();
        assert_eq!(sent(&agents), []);
        budget.command(take(&[("a", spent)])).unwrap();
        assert_eq!(sent(&agents), notice(80, spent, balance, "null"));
    }
}

#[test]
fn a_raised_limit_notifies_again() {
    let agents = agents();
    for (units, taken, used) in [(10, 8, 8), (100, 72, 80)] {
        let budget = budget_with(&agents, &[("a", Limit::total(units).notifying("mail", [80]))]);
        budget.command(take(&[("a", taken)])).unwrap();
        assert_eq!(sent(&agents), notice(80, used, units, "null"));
    }
}

fn refusal_notice(used: u64, units: u64, resets: &str) -> [Effect; 1] {
    notice(100, used, units, &format!(r#"{resets},"refused":true"#))
}

#[test]
fn the_first_refusal_of_a_period_sends_a_notice_unless_holds_explain_it() {
    let agents = agents();
    let limit = Limit::resetting(100, Resets::Daily);
    let limits = [("a", limit.clone().notifying_on_refusal("mail", [100])), ("b", limit.notifying("mail", [100]))];
    let budget = budget_with(&agents, &limits);
    let refuse = || {
        let take = Take { limits: [("c".to_owned(), Limit::total(1))].into(), ..Take::new([("a", 30), ("b", 30)]) };
        assert!(matches!(budget.command(BudgetCommand::Take(take)), Ok(BudgetReply::Refused { .. })));
        sent(&agents)
    };
    for _ in 0..2 {
        budget.command(take(&[("b", 90)])).unwrap();
        budget.command(reserve("h", 90, MINUTE, AtEnd::Return)).unwrap();
        assert_eq!(refuse(), [], "the hold may be released, and `b` has not asked for such notices");
        budget.command(settle("h", 90)).unwrap();
        assert_eq!(refuse(), refusal_notice(90, 100, &resets_at(&budget)));
        assert_eq!((refuse(), left(&budget)), (vec![], vec![10, 10]), "a refusal takes and creates nothing");
        agents.pass(DAY);
    }
}

#[test]
fn an_early_refusal_hides_no_later_notice() {
    let agents = agents();
    let budget = budget_with(&agents, &[("a", Limit::total(100).notifying_on_refusal("mail", [80, 100]))]);
    let after_taking = |units| budget.command(take(&[("a", units)])).map(|_| sent(&agents)).unwrap();
    assert_eq!(after_taking(500), refusal_notice(0, 100, "null"));
    assert_eq!(after_taking(90), notice(80, 90, 100, "null"));
    assert_eq!(after_taking(30), refusal_notice(90, 100, "null"));
    budget.command(add(10)).unwrap();
    assert_eq!(after_taking(30), refusal_notice(0, 20, "null"));
    assert_eq!(after_taking(20), notice(100, 20, 20, "null"));
    assert_eq!(after_taking(1), [], "the sink already has the notice for 100 %");
}

/// While a sink is down, the agent's outbox fills up. A command with effects would then be refused.
#[test]
fn commands_have_no_effects_and_timeouts_send_all_notices() {
    let id = crate::id::AgentId::new("q", "budget", "\"\n").unwrap();
    let names = || (0..300).map(|number| format!("\\{number}"));
    let limits = names().map(|name| (name, Limit::total(1).notifying("mail", [100]))).collect();
    let command = BudgetCommand::Take(Take { limits, ..Take::new(names().map(|name| (name, 1))) });
    assert_eq!(Budget::handle_command(&id, None, command.clone()).effects(), []);
    let agents = agents();
    agents.agent::<Budget>("q", id.key()).command(command).unwrap();
    let ticks = [(); 4].map(|()| sent(&agents));
    assert_eq!(ticks.each_ref().map(Vec::len), [128, 128, 44, 0]);
    let first = r#"{"budget":"\"\u000a","limit":"\\0","percent":100,"used":1,"units":1,"resets_at_ms":null}"#;
    assert_eq!(ticks[0][0], Effect::deliver("mail", first));
}

#[test]
fn a_limit_that_cannot_notify_is_invalid() {
    let rows = [
        (Limit::total(1).notifying("a mail", [80]), "a mail"),
        (Limit::total(1).notifying(&"s".repeat(MAX_SINK_NAME_BYTES + 1), [80]), "a name of 33 bytes"),
        (Limit::total(1).notifying("mail", []), "has 0 numbers"),
        (Limit::total(1).notifying("mail", [1; MAX_PERCENTAGES + 1]), "has 11 numbers"),
        (Limit::total(1).notifying("mail", [80, 0]), "from 1 to 100"),
        (Limit::total(1).notifying("mail", [101]), "from 1 to 100"),
        (Limit::rate(1, MINUTE).notifying("mail", [80]), "refills steadily"),
    ];
    for (limit, expected) in rows {
        let set = BudgetCommand::Set([("a".to_owned(), limit)].into());
        let error = agents().agent::<Budget>("q", "b").command(set).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
