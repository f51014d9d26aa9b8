//! Tests budgets, refusals and idempotency keys on running nodes: over HTTP, and through the library.

use std::time::{Duration, Instant};

use dist_agent::budget::{AtEnd, Budget, BudgetAnswer, BudgetCommand, BudgetError, BudgetQuery, BudgetReply, Limit};
use dist_agent::requests::IdempotencyKey;
use dist_agent::testing::TestAgents;
use dist_agent::{Agent, AgentError, AgentId, Effect, OnTick, Outcome};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::in_process::{Site, cluster, eventually, registry, stop_all};
use crate::support::{Cluster, START, until};

const BUDGET: &str = "/v1/agents/default/budget/acme";
const MINUTE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "long"]
fn all_nodes_share_a_budget_and_a_refused_request_can_be_sent_again() {
    let cluster = Cluster::start(3, true, &[]);
    let send = |node: usize, headers: &[(&str, &str)], command: Value| {
        let path = format!("{BUDGET}/command");
        cluster.client(node % 3).send("POST", &path, headers, Some(command.to_string().as_bytes()))
    };
    let reply =
        |node, headers: &[(&str, &str)], command| send(node, headers, command).expect(200).json()["reply"].take();

    let first_use = json!({"take": {"units": {"credits": 1}, "limits": {"credits": {"units": 5}}}});
    let replies: Vec<Value> = std::thread::scope(|scope| {
        let (reply, first_use) = (&reply, &first_use);
        let callers: Vec<_> = (0..12).map(|node| scope.spawn(move || reply(node, &[], first_use.clone()))).collect();
        callers.into_iter().map(|caller| caller.join().unwrap()).collect()
    });
    let refusal = json!({"refused": {"limit": "credits", "retry_after_ms": null}});
    assert_eq!(replies.iter().filter(|reply| reply.get("taken").is_some()).count(), 5);
    assert_eq!(replies.iter().filter(|reply| **reply == refusal).count(), 7);

    // By default, the retry of a refused command gets the stored refusal. With the header
    // `Idempotency-Refusals: forget`, the command runs again instead.
    let take = || json!({"take": {"credits": 1}});
    let (key, kept) =
        ([("Idempotency-Key", "order-1"), ("Idempotency-Refusals", "forget")], [("Idempotency-Key", "c:1")]);
    assert_eq!([reply(0, &key, take()), reply(0, &kept, take())], [refusal.clone(), refusal.clone()]);
    assert_eq!(reply(1, &[], json!({"add": {"credits": 2}})), json!({"changed": {"left": {"credits": 2}}}));
    assert_eq!(reply(2, &kept, take()), refusal);
    for node in 0..3 {
        assert_eq!(reply(node, &key, take()), json!({"taken": {"left": {"credits": 1}}}));
    }

    send(0, &[key[0], ("Idempotency-Refusals", "yes")], take()).expect_error(400, "invalid_request");
    let stored = cluster.client(0).get(BUDGET).expect(200).json();
    assert_eq!(stored["state"]["usage_when_last_changed"]["credits"]["left"], 1);

    // A refused caller must succeed after it has waited for `retry_after_ms`. The test sleeps instead of polling,
    // because it checks that this time is long enough.
    reply(0, &[], json!({"set": {"requests": {"units": 1, "every_ms": 1_000, "window": "fixed"}}}));
    let request = || json!({"take": {"requests": 1}});
    let wait = until(START, "a refusal", || reply(1, &[], request())["refused"]["retry_after_ms"].as_u64());
    std::thread::sleep(Duration::from_millis(wait));
    assert_eq!(reply(2, &[], request()), json!({"taken": {"left": {"requests": 0}}}));

    // A *hold* reserves units for a limited time. A query must show that the hold has expired, even if no command has
    // run since.
    let (began, reserve) = (Instant::now(), json!({"reserve": {"hold": "h", "units": {"credits": 1}, "for_ms": 300}}));
    assert_eq!(reply(0, &[], reserve), json!({"reserved": {"left": {"credits": 0}}}));
    let usage = || {
        cluster.client(1).post(&format!("{BUDGET}/query"), "\"usage\"").expect(200).json()["answer"]["usage"]["credits"]
            .take()
    };
    let free = json!({"limit": {"units": 5}, "used": 6, "held": 0, "added": 2, "left": 1, "resets_at_ms": null});
    until(START, "the hold ends", || (usage() == free).then_some(()));
    assert!(began.elapsed() >= Duration::from_millis(299));
    assert_eq!(reply(0, &[], json!({"extend": {"hold": "h", "for_ms": 9}})), json!({"ended": {"hold": "h"}}));
    let holds = cluster.client(2).post(&format!("{BUDGET}/query"), "\"holds\"").expect(200).json();
    assert_eq!(holds["answer"], json!({"holds": {"holds": [], "next": null}}));

    assert_eq!(reply(0, &[], json!({"take": {"credits": 8}})), refusal);
    for limit in [json!({"units": 1}), json!({"units": 0, "plan": true})] {
        let purchased = json!({"changed": {"left": {"credits": 1}}});
        assert_eq!(reply(0, &[], json!({"set": {"credits": limit}})), purchased);
    }

    for (command, expected) in [
        (json!({"take": {"credit": 1}}), "there is no limit"),
        (json!({"set": {"a": {"units": 1, "plan": false}}}), "delete `plan`"),
        (json!({"take": {"credits": 1.5}}), "expected a whole number of at least 0, without a decimal point"),
        (json!({"take": {"credits": 1, "limits": {}}}), "write {"),
        (json!({"take": {"units": {"credits": 1}, "limit": {}}}), "write {"),
        (json!({"set": {"a": {"units": 1, "resets": "often"}}}), "`monthly`"),
    ] {
        let message = send(0, &[], command).expect_error(400, "invalid_request").json()["message"].take();
        assert!(message.as_str().unwrap().contains(expected), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_under_a_hold_is_charged_unless_it_fails() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    let reserve = |hold| budget.reserve(hold, [("tokens", 100)], MINUTE).limits([("tokens", Limit::total(250))]);
    let used = async || budget.usage().await.map(|usage| (usage["tokens"].used, usage["tokens"].held));

    let failure = BudgetError::Agent(AgentError::not_happened("the model is down".to_owned()));
    let hold = reserve("fails").await.unwrap();
    assert_eq!(hold.run(async { Err::<(), _>(failure.clone()) }).await, Err(failure));
    assert_eq!(used().await, Ok((0, 0)));
    let hold = reserve("settles").await.unwrap();
    hold.run(async { hold.settle([("tokens", 30)]).await }).await.unwrap();
    let hold = reserve("leaves").await.unwrap();
    hold.run(async { hold.extend(MINUTE).await }).await.unwrap();
    assert_eq!(used().await, Ok((130, 0)));
    assert!(matches!(hold.extend(MINUTE).await, Err(BudgetError::HoldEnded { .. })));

    reserve("dies").at_end(AtEnd::Charge).await.unwrap();
    let refused = reserve("too much").await;
    assert!(matches!(refused, Err(BudgetError::LimitReached { retry_after: None, .. })), "{refused:?}");
    tokio::time::sleep(MINUTE).await;
    assert_eq!(used().await, Ok((230, 0)));
    stop_all(nodes).await;
}

/// `now_or_never` polls a future once, and then cancels it.
#[tokio::test(start_paused = true)]
async fn a_cancelled_caller_pays_for_its_use_and_leaves_no_hold() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    let reserve = |hold| budget.reserve(hold, [("tokens", 100)], 600 * MINUTE).limits([("tokens", Limit::total(250))]);
    let used = async || budget.usage().await.ok().map(|usage| (usage["tokens"].used, usage["tokens"].held));
    let endless = std::future::pending::<Result<(), BudgetError>>;

    assert!(reserve("reserving").release_if_cancelled().into_future().now_or_never().is_none());
    eventually("the hold is reserved and released", Some((0, 0)), used).await;
    let hold = reserve("working").release_if_cancelled().await.unwrap();
    assert_eq!(hold.run(endless()).now_or_never(), None);
    eventually("the hold is released", Some((0, 0)), used).await;

    let hold = reserve("streaming").await.unwrap();
    (1..=9).for_each(|tokens| hold.record([("tokens", tokens)]));
    assert_eq!(hold.run(endless()).now_or_never(), None);
    eventually("the stopped stream is charged", Some((9, 0)), used).await;
    let hold = reserve("settling").await.unwrap();
    assert_eq!(hold.settle([("tokens", 20)]).into_future().now_or_never(), None);
    eventually("the cancelled request is finished", Some((29, 0)), used).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn budgets_of_users_who_have_left_free_their_slots_in_the_quota() {
    let nodes = cluster::<Budget>(1, 1).await;
    let agents = &nodes[0].agents;
    agents.quotas().put("q", Some(5), MINUTE).await.unwrap();
    let rate = Limit::rate(60, MINUTE).forget_after(Duration::from_secs(2));
    for user in 0..15 {
        let budget = agents.budget("q", &user.to_string()).unwrap();
        let take = async || budget.take([("requests", 1)]).limits([("requests", rate.clone())]).await.map(drop);
        eventually("the new user is served", Ok(()), take).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_final_unless_the_key_forgets_refusals() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    let (forgetting, keeping) =
        (IdempotencyKey::new("c", 1).unwrap().forget_refusals(), IdempotencyKey::new("c", 2).unwrap());
    let is_refused = async |key: &IdempotencyKey| match budget.take([("credits", 5)]).run_once(key.clone()).await {
        Ok(_) => false,
        Err(BudgetError::LimitReached { .. }) => true,
        Err(error) => panic!("{error}"),
    };
    budget.set([("credits", Limit::total(5))]).await.unwrap();
    budget.take([("credits", 1)]).await.unwrap();
    assert!(is_refused(&forgetting).await && is_refused(&keeping).await);
    budget.set([("credits", Limit::total(100))]).await.unwrap();
    assert_eq!((is_refused(&forgetting).await, is_refused(&keeping).await), (false, true));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_agent_remembers_more_than_10_000_clients() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    budget.set([("orders", Limit::total(1 << 40))]).await.unwrap();
    let take = |key: String| {
        let key = key.parse::<IdempotencyKey>().unwrap().keep_for(5 * MINUTE).unwrap();
        budget.take([("orders", 1)]).run_once(key).into_future()
    };
    for batch in 0..20 {
        let taken = join_all((0..500).map(|number| take(format!("_c{batch}-{number}:1")))).await;
        assert!(taken.iter().all(Result::is_ok));
    }
    for key in ["_new:1", "order-1", "_c0-0:1"] {
        assert_eq!(take(key.into()).await.unwrap(), take(key.into()).await.unwrap());
    }
    assert_eq!(budget.usage().await.unwrap()["orders"].used, 10_002);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_a_refilling_limit_pauses_between_answers_and_may_be_cancelled_meanwhile() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    budget.take([("a", 1 << 40)]).limits([("a", Limit::rate(1 << 40, 60 * MINUTE))]).await.unwrap();
    let mut watch = budget.agent().watch(&BudgetQuery::Usage).unwrap();
    let mut answers = 0;
    for _ in 0..200 {
        // The budget regains units as time passes, so each call of `next` could return a new answer.
        tokio::time::advance(Duration::from_millis(5)).await;
        answers += u32::from(tokio::time::timeout(Duration::from_millis(5), watch.next()).await.is_ok());
    }
    assert!((4..=12).contains(&answers), "{answers} answers in about 2 s");
    stop_all(nodes).await;
}

dist_agent::messages! { pub struct Doorman; }

impl Agent for Doorman {
    const MODULE: &'static str = "doorman";
    /// This agent refuses every command. The flags say whether it also sends an effect, and whether it sets its timer.
    type Command = (bool, bool);
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (has_effect, has_timer): (bool, bool)) -> Outcome<Self, ()> {
        let refusal = Outcome::refuse(()).on_tick(if has_timer { OnTick::Timeout { ticks: 1 } } else { OnTick::Keep });
        if has_effect { refusal.effect(Effect::deliver("mail", "no")) } else { refusal }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

#[test]
fn a_refusal_with_an_effect_or_a_timer_is_an_error() {
    let agents = TestAgents::new().with::<Doorman>();
    let doorman = agents.agent::<Doorman>("q", "d");
    assert_eq!(doorman.command((false, false)), Ok(()));
    for command in [(true, false), (false, true)] {
        assert!(doorman.command(command).unwrap_err().to_string().contains("use Outcome::keep"), "{command:?}");
    }
    assert_eq!((doorman.state(), agents.take_effects()), (None, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_causes_a_notice_can_be_retried_with_a_key_that_forgets_refusals() {
    let nodes = cluster::<Budget>(1, 1).await;
    let budget = nodes[0].agents.budget("default", "acme").unwrap();
    budget.set([("credits", Limit::total(0).notifying_on_refusal("mail", [100]))]).await.unwrap();
    let take = || budget.take([("credits", 5)]).run_once(IdempotencyKey::new("job", 1).unwrap().forget_refusals());
    assert!(matches!(take().await, Err(BudgetError::LimitReached { .. })));
    budget.add([("credits", 12)]).await.unwrap();
    for _ in 0..2 {
        assert_eq!(take().await.unwrap().left["credits"], 7);
    }
    stop_all(nodes).await;
}

dist_agent::messages! { pub struct Biller; }

/// Returns commands that use much of a limit, lower the limit, and add a purchase.
fn purchase_after_downgrade() -> [BudgetCommand; 4] {
    let set = |units| json!({"set": {"a": {"units": units, "every_ms": 5_000, "window": "fixed"}}});
    let all = [set(10_000), json!({"take": {"a": 4_000}}), set(1_000), json!({"add": {"a": 500}})];
    all.map(|json| serde_json::from_value(json).unwrap())
}

/// Changes a budget only by effects.
impl Agent for Biller {
    const MODULE: &'static str = "biller";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        let effect = |command| Effect::command::<Budget>("default", "acme", &command);
        purchase_after_downgrade().map(effect).into_iter().fold(Outcome::keep(()), Outcome::effect)
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

#[tokio::test(start_paused = true)]
async fn a_purchase_after_a_downgrade_is_kept_if_both_come_from_an_agent() {
    let mut registry = registry::<Budget>();
    registry.register::<Biller>().unwrap();
    let node = Site::new(1, 1).start(0, registry).await.unwrap();
    node.agents.agent::<Biller>("default", "b").unwrap().command(()).await.unwrap();
    let budget = node.agents.budget("default", "acme").unwrap();
    let left = async || budget.usage().await.ok().and_then(|usage| Some(usage.get("a")?.left));
    eventually("the next window has the purchase", Some(1_500), left).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_purchase_after_a_downgrade_is_kept_if_both_come_from_a_plain_handle() {
    let site = Site::new(1, 1);
    let node = site.start(0, registry::<Budget>()).await.unwrap();
    // A client has no registered modules.
    let client = site.client("web").await;
    let budget = client.budget("default", "acme").unwrap();
    for (number, command) in purchase_after_downgrade().into_iter().enumerate() {
        let key = format!("step-{number}").parse::<IdempotencyKey>().unwrap();
        let send = || budget.agent().command(command.clone()).run_once(key.clone());
        let reply = send().await.unwrap();
        assert!(matches!(reply, BudgetReply::Changed { .. } | BudgetReply::Taken { .. }), "{reply:?}");
        assert_eq!(send().await.unwrap(), reply);
    }
    let left = async || budget.usage().await.ok().and_then(|usage| Some(usage.get("a")?.left));
    eventually("the next window has the purchase", Some(1_500), left).await;
    client.shutdown().await;
    node.stop().await;
}

#[test]
fn a_purchase_after_a_downgrade_is_kept_in_test_agents() {
    let agents = TestAgents::new().with::<Budget>().with::<Biller>();
    let direct = agents.agent::<Budget>("default", "direct");
    purchase_after_downgrade().into_iter().for_each(|command| drop(direct.command(command).unwrap()));
    agents.agent::<Biller>("default", "b").command(()).unwrap();
    agents.pass(MINUTE);
    for budget in [direct, agents.agent::<Budget>("default", "acme")] {
        let Ok(BudgetAnswer::Usage(usage)) = budget.query(BudgetQuery::Usage) else { panic!("no usage") };
        assert_eq!((usage["a"].added, usage["a"].left), (500, 1_500));
    }
}
