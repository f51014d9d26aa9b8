//! Tests the assistant without nodes, on a simulated clock. The test plays the model and the tool.

use std::time::Duration;

use dist_agent::testing::{TestAgent, TestAgents};
use dist_agent::{Caller, Effect, Role};

use super::session::{Assistant, AssistantCommand as Command, AssistantHandle, Entry, MAX_TEXT_CHARS};

const DAY: Duration = Duration::from_secs(86_400);

fn person(name: &str) -> Caller {
    Caller::Client { name: Some(name.to_owned()), role: Role::Write }
}

fn sink(name: &str) -> Caller {
    Caller::Sink(name.to_owned())
}

/// Returns a session in which call 1 waits for approval.
fn with_proposal(agents: &TestAgents) -> AssistantHandle<TestAgent<'_, Assistant>> {
    let session = agents.get::<Assistant>("default", "ann");
    session.say("a table".into()).unwrap().unwrap();
    assert_eq!(agents.take_effects(), [Effect::deliver("model", "1")]);
    session.model_proposed("book".into()).unwrap();
    assert_eq!(
        session.take_told(),
        [Entry::Person("a table".into()), Entry::Proposed { call: 1, action: "book".into() }]
    );
    session
}

#[test]
fn an_approval_after_three_days_calls_the_tool_once() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = with_proposal(&agents);
    agents.pass(3 * DAY);
    assert_eq!(agents.take_effects(), []);
    session.command_from(person("bob"), Command::Approve { call: 1 }).unwrap();
    assert!(session.approve(1).unwrap().is_err());
    assert_eq!(agents.take_effects(), [Effect::deliver("tool", r#""book""#)]);
    assert_eq!(session.take_told(), [Entry::Approved { call: 1, by: "bob".into() }]);
}

#[test]
fn after_a_week_the_proposal_is_withdrawn_and_its_approval_fits_no_later_call() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = with_proposal(&agents);
    agents.pass(7 * DAY - Duration::from_secs(1));
    assert_eq!(session.take_told(), []);
    agents.pass(Duration::from_secs(1));
    assert_eq!(session.take_told(), [Entry::Withdrawn { call: 1 }]);
    let approve = |call| session.approve(call).unwrap();
    assert!(approve(1).unwrap_err().starts_with("call 1 is not waiting for approval"));
    assert_eq!(agents.take_effects(), []);

    session.say("again".into()).unwrap().unwrap();
    session.model_proposed("book more".into()).unwrap();
    agents.take_effects();
    assert!(approve(1).is_err() && approve(3).is_err());
    assert_eq!(approve(2), Ok(()));
    assert_eq!(agents.take_effects(), [Effect::deliver("tool", r#""book more""#)]);
}

#[test]
fn a_denial_calls_no_tool_and_lets_the_talk_continue() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = with_proposal(&agents);
    let say = || session.say("hello".into()).unwrap();
    assert_eq!(say(), Err("approve or deny call 1 first".into()));
    session.command_from(person("bob"), Command::Deny { call: 1 }).unwrap();
    agents.pass(30 * DAY);
    assert_eq!(session.take_told(), [Entry::Denied { call: 1, by: "bob".into() }]);
    assert_eq!(agents.take_effects(), []);
    assert_eq!(say(), Ok(()));
    assert!(say().unwrap_err().contains("still working"));
}

#[test]
fn only_the_sinks_answer_and_only_people_approve() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = with_proposal(&agents);
    for (caller, command) in [
        (sink("model"), Command::Approve { call: 1 }),
        (sink("model"), Command::ToolAnswered { text: "done".into() }),
        (sink("tool"), Command::ModelProposed { action: "pay".into() }),
        (person("eve"), Command::ModelAnswered { text: "yes".into() }),
        (person("eve"), Command::ToolAnswered { text: "done".into() }),
    ] {
        assert!(session.command_from(caller, command).unwrap_err().is_forbidden());
    }
    assert_eq!(session.take_told(), []);
}

#[test]
fn a_long_talk_keeps_all_entries() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = agents.get::<Assistant>("default", "ann");
    // Use the characters with the longest encodings: U+0001 takes six bytes in JSON, and the emoji takes four in UTF-8.
    for character in ["\u{1}", "\u{1f600}"].repeat(15) {
        let (longest, too_long) = (character.repeat(MAX_TEXT_CHARS), character.repeat(MAX_TEXT_CHARS + 1));
        assert!(session.say(too_long.clone()).unwrap().unwrap_err().contains("8001"));
        session.say(longest).unwrap().unwrap();
        session.model_answered(too_long).unwrap();
    }
    let pages = [0, 50].map(|from| session.talk(from).unwrap());
    assert_eq!((pages[0].len(), pages[1].len()), (50, 10));
    assert_eq!(pages[0][0], Entry::Person("\u{1}".repeat(MAX_TEXT_CHARS)));
    assert_eq!(pages[1][9], Entry::Model("\u{1f600}".repeat(MAX_TEXT_CHARS)));
}

#[test]
fn the_person_may_continue_if_a_sink_has_not_answered_for_an_hour() {
    let agents = TestAgents::new().with::<Assistant>();
    let session = with_proposal(&agents);
    session.approve(1).unwrap().unwrap();
    assert!(session.say("well?".into()).unwrap().is_err());
    agents.pass(DAY / 24);
    assert_eq!(session.take_told().last(), Some(&Entry::Unanswered));
    assert_eq!(session.say("well?".into()).unwrap(), Ok(()));
}
