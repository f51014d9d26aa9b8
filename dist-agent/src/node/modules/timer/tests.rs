//! Tests notes that go to sinks, and that both versions of the timer understand each other.

use std::time::Duration;

use dist_agent_core::agent::versions::{decode_version, encode_version};
use dist_agent_core::testing::TestAgents;
use rafted_value::{decode, encode_to_vec};
use serde_json::{Value, json};

use super::*;
use crate::node::modules::TimerQuery;

const TICK: Duration = Duration::from_secs(1);

fn after(arguments: Value) -> Result<SinkTimerCommand, String> {
    serde_json::from_value(json!({"after": arguments})).map_err(|error| error.to_string())
}

#[test]
fn a_note_goes_to_its_sink_or_to_the_fired_notes() {
    let agents = TestAgents::new().with::<SinkTimer>();
    let timer = agents.agent::<SinkTimer>("q", "t");
    timer.command(after(json!({"ticks": 2, "note": {"order": 7}, "sink": "billing"})).unwrap()).unwrap();
    timer.command(after(json!({"ticks": 1, "note": "kept"})).unwrap()).unwrap();
    agents.pass(TICK);
    assert_eq!(agents.take_effects(), []);
    agents.pass(TICK);
    assert_eq!(agents.take_effects(), [Effect::deliver("billing", r#"{"order":7}"#)]);
    assert_eq!(timer.query(TimerQuery::Fired), Ok(Fired(vec![json!("kept").into()])));
}

#[test]
fn many_or_large_notes_all_get_out_in_order_and_the_timer_then_ends() {
    for (count, padding) in [(FORMER_MAX_EFFECTS + 10, 0), (20, MAX_NOTE_BYTES - 10)] {
        let agents = TestAgents::new().with::<SinkTimer>();
        let timer = agents.agent::<SinkTimer>("q", "t");
        let notes: Vec<Value> = (0..count).map(|number| json!([number, " ".repeat(padding)])).collect();
        let pending = notes.iter().map(|note| Scheduled { due: 0, note: note.clone().into(), sink: Some("s".into()) });
        let mut state = Some(SinkTimer { pending: pending.collect(), fired: Vec::new() });
        let mut sent = Vec::new();
        while let Some(before) = state {
            let outcome: Outcome<SinkTimer, ()> =
                before.fire(Moment::new(Default::default(), std::time::Duration::from_secs(1)));
            let bytes: usize = outcome.effects().iter().map(dist_agent_core::agent::effects::bytes_of).sum();
            assert!((1..=MAX_NOTES_PER_TICK).contains(&outcome.effects().len()) && bytes <= MAX_EFFECT_BYTES);
            sent.extend_from_slice(outcome.effects());
            let timer = outcome.timer();
            state = outcome.after(None);
            assert!(state.is_none() || timer == OnTick::Timeout { ticks: 1 });
        }
        assert!(sent.into_iter().eq(notes.iter().map(|note| Effect::deliver("s", note.to_string()))));
        timer.command(after(json!({"ticks": 1, "note": notes[0], "sink": "s"})).unwrap()).unwrap();
        agents.pass(TICK);
        assert_eq!((agents.take_effects().len(), timer.state()), (1, None));
    }
}

#[test]
fn a_note_that_could_never_be_sent_is_refused() {
    let large = "x".repeat(MAX_NOTE_BYTES - 1);
    assert!(after(json!({"ticks": 1, "note": large, "sink": "s"})).unwrap_err().contains("this one has 65537"));
    assert!(after(json!({"ticks": 1, "note": large})).is_ok());
    for sink in ["", "http://127.0.0.1/hook"] {
        assert!(after(json!({"ticks": 1, "note": 1, "sink": sink})).unwrap_err().contains("sink"), "{sink}");
    }
}

#[test]
fn both_versions_encode_a_timer_without_sinks_in_the_same_way() {
    let note = || Json::from(json!({"a long name": [1, "two"]}));
    let old = Timer { pending: vec![Pending { due: 7, note: note() }], fired: vec![note()] };
    let new = SinkTimer::from(old.clone());
    assert_eq!(decode_version(1, &encode_to_vec(&old).unwrap()), Ok(new.clone()));
    assert_eq!(decode(&encode_version(1, &new).unwrap()).ok(), Some(old.clone()));
    assert_eq!(json!(new), json!(old));
    assert_eq!(decode(&encode_to_vec(&Fired(new.fired)).unwrap()).ok(), Some(old.fired));

    let old = encode_to_vec(&TimerCommand::After(After { ticks: 3, note: note() })).unwrap();
    assert_eq!(encode_version(1, &after(json!({"ticks": 3, "note": note()})).unwrap()), Some(old));
    assert_eq!(encode_version(1, &after(json!({"ticks": 3, "note": 1, "sink": "s"})).unwrap()), None);
}

#[tokio::test]
async fn a_program_can_call_version_2_with_the_types_of_version_1() {
    let config = crate::AgentsConfig::default().with_tick_interval(Duration::from_millis(10)).unwrap();
    let agents = crate::Agents::builder("n1").in_memory().agent::<SinkTimer>().config(config).start().await.unwrap();
    let with_sink = after(json!({"ticks": 1_000_000, "note": 1, "sink": "s"})).unwrap();
    agents.agent::<SinkTimer>("default", "t").unwrap().command(with_sink).await.unwrap();
    let timer = agents.agent::<Timer>("default", "t").unwrap();
    timer.command(TimerCommand::After(After { ticks: 1, note: Json::Unsigned(2) })).await.unwrap();
    let has_fired = async {
        while timer.query(TimerQuery::Fired).await.unwrap() != [Json::Unsigned(2)] {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), has_fired).await.unwrap();
    agents.shutdown().await;
}
