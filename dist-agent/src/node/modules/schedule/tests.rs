//! Tests declared timers of a schedule, and the unit of its times.

use std::time::Duration;

use serde_json::{Value, json};

use super::Schedule;
use crate::testing::TestAgents;

const SECOND: Duration = Duration::from_secs(1);

/// Sends `set` for a timer with a sink, and returns the due time.
fn set(agents: &TestAgents, mut timer: Value) -> Result<u64, String> {
    (timer["name"], timer["sink"]) = (json!("job"), json!("app"));
    let command = serde_json::from_value(json!({"set": timer})).unwrap();
    let reply = agents.agent::<Schedule>("q", "s").command(command).map_err(|error| error.to_string())?;
    Ok(json!(reply).as_u64().unwrap())
}

#[test]
fn a_timer_that_is_declared_at_each_start_runs_as_if_it_was_declared_once() {
    let start = TestAgents::new().now().as_millis();
    for (timer, expected, last_due) in [
        (json!({"declared": true, "every_ms": 10_000}), &[10, 20, 30][..], 40),
        (json!({"declared": true, "every_ms": 10_000, "after_ms": 0}), &[1, 10, 20, 30], 40),
        (json!({"declared": true, "every_ms": 10_000, "at_ms": start + 3_000}), &[3, 13, 23, 33], 43),
        (json!({"declared": true, "every_ms": 10_000, "at_ms": start - 3_000}), &[7, 17, 27], 37),
        (json!({"declared": true, "at_ms": start + 3_000}), &[3], 3),
        (json!({"declared": true, "after_ms": 20_000}), &[20], 40),
        (json!({"every_ms": 10_000}), &[10, 20, 30], 40),
        (json!({"every_ms": 10_000, "after_ms": 0}), &[1, 10, 20, 30], 40),
        (json!({"every_ms": 10_000, "at_ms": start - 3_000}), &[1, 7, 17, 27], 37),
    ] {
        let (agents, mut due) = (TestAgents::new().with::<Schedule>(), 0);
        let runs = Vec::from_iter((1..=36).flat_map(|second| {
            due = set(&agents, timer.clone()).unwrap();
            agents.pass(SECOND);
            vec![second; agents.take_effects().len()]
        }));
        assert_eq!((&runs[..], due), (expected, start + last_due * 1_000), "{timer}");
        assert_eq!(agents.agent::<Schedule>("q", "s").state().is_some(), last_due > 36, "{timer}");
    }
}

#[test]
fn the_notes_of_a_declared_timer_neither_pile_up_nor_outlast_its_cancellation() {
    for (timer, cancels, expected) in [
        (json!({"declared": true, "every_ms": 1_000}), false, 1),
        (json!({"declared": true, "every_ms": 1_000}), true, 0),
        (json!({"declared": true, "after_ms": 1_000}), true, 0),
        (json!({"every_ms": 1_000}), true, 20),
    ] {
        let agents = TestAgents::new().with::<Schedule>();
        agents.set_sink_down("app", true);
        set(&agents, timer.clone()).unwrap();
        agents.pass(20 * SECOND);
        if cancels {
            agents.get::<Schedule>("q", "s").cancel("job".into()).unwrap();
        }
        agents.set_sink_down("app", false);
        assert_eq!(agents.take_effects().len(), expected, "{timer}");
        agents.pass(3 * SECOND);
        assert_eq!(agents.take_effects().len(), if cancels { 0 } else { 3 }, "{timer}");
    }
}

#[test]
fn a_cron_timer_follows_its_zone_and_skips_runs_only_if_it_is_declared() {
    for (declared, expected) in [(false, 3), (true, 1)] {
        let agents = TestAgents::new().with::<Schedule>();
        agents.set_sink_down("app", true);
        for _ in 0..3 {
            let timer = json!({"cron": "0 3 * * *", "time_zone": "Europe/Berlin", "declared": declared});
            assert_eq!(set(&agents, timer), Ok(agents.now().as_millis() + 2 * 3_600_000));
            agents.pass(86_400 * SECOND);
        }
        agents.set_sink_down("app", false);
        assert_eq!(agents.take_effects().len(), expected);
    }
}

#[test]
fn an_unclear_cron_timer_is_refused() {
    let agents = TestAgents::new().with::<Schedule>();
    for (timer, expected) in [
        (json!({"cron": "@daily"}), "set both"),
        (json!({"every_ms": 1_000, "time_zone": "UTC"}), "set both"),
        (json!({"cron": "@daily", "time_zone": "UTC", "after_ms": 1}), "leave those out"),
        (json!({"cron": "0 0 31 4 *", "time_zone": "UTC"}), "never matches"),
    ] {
        assert!(set(&agents, timer).unwrap_err().contains(expected), "{expected}");
    }
}

#[test]
fn only_a_time_in_another_unit_is_refused() {
    let agents = TestAgents::new().with::<Schedule>();
    let now = agents.now().as_millis();
    for (at_ms, unit) in [(now / 1_000, "in seconds"), (now * 1_000, "in micro"), (now * 1_000_000, "in nano")] {
        assert!(set(&agents, json!({"at_ms": at_ms})).unwrap_err().contains(unit), "{unit}");
    }
    let (first_monday, year_9999) = (4 * 86_400_000, 253_402_300_799_000);
    for at_ms in [0, 1, first_monday, now - 1, now, year_9999, (1 << 53) - 1, u64::MAX / 2, u64::MAX] {
        assert_eq!(set(&agents, json!({"at_ms": at_ms})), Ok(at_ms));
    }
}

#[test]
fn a_job_creates_an_agent_of_a_later_version() {
    let agents = TestAgents::new().with::<Schedule>().job::<Schedule>("job", ("q", "s"), ("0 3 * * *", "UTC"), |it| {
        it.fire("job".into(), Some("app".into()), Default::default())
    });
    agents.pass(86_400 * SECOND);
    assert_eq!(agents.take_effects().len(), 1);
}
