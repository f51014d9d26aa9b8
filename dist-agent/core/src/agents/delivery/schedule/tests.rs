//! Tests the order of turns, with a simulated clock.

use super::*;

fn schedule(concurrency: u32) -> EffectSchedule {
    EffectSchedule::new(AgentsConfig::default().with_sink_concurrency(None, concurrency).unwrap())
}

fn insert(schedule: &mut EffectSchedule, agent: &str, target: &str, now: Instant) -> LaneId {
    schedule.insert(LaneId::new(agent, target), &"group".into(), now);
    LaneId::new(agent, target)
}

fn begin(schedule: &mut EffectSchedule, now: Instant) -> Vec<LaneId> {
    schedule.begin(now).into_iter().map(|(id, _)| id).collect()
}

fn failed() -> TurnEnd {
    TurnEnd::Failed("it is down".into())
}

#[test]
fn a_full_sink_delays_no_other_target() {
    let (now, mut schedule) = (Instant::now(), schedule(4));
    (0..20_000).for_each(|number| drop(insert(&mut schedule, &format!("a{number}"), "slow", now)));
    assert_eq!(begin(&mut schedule, now).len(), 4);
    let others = [insert(&mut schedule, "a0", "q/m/k", now), insert(&mut schedule, "a0", "mail", now)];
    assert_eq!(begin(&mut schedule, now), others);
}

#[test]
fn a_slow_module_delays_no_effects_to_other_modules() {
    let (now, mut schedule) = (Instant::now(), schedule(4));
    (0..300).for_each(|number| drop(insert(&mut schedule, "a", &format!("q{number}/slow/k/{number}"), now)));
    assert_eq!(begin(&mut schedule, now).len(), MAX_TURNS_TO_AGENTS);
    let other = insert(&mut schedule, "a", "q0/quick/k", now);
    assert_eq!(begin(&mut schedule, now), [other]);
}

#[test]
fn a_lane_has_one_turn_at_a_time_and_gets_another_for_an_effect_that_arrived_meanwhile() {
    let (now, mut schedule) = (Instant::now(), schedule(4));
    let lane = insert(&mut schedule, "a", "mail", now);
    assert_eq!(begin(&mut schedule, now).len(), 1);
    insert(&mut schedule, "a", "mail", now);
    assert_eq!(begin(&mut schedule, now), []);
    schedule.end(lane.clone(), TurnEnd::Finished, now);
    assert_eq!(begin(&mut schedule, now).len(), 1);
    schedule.end(lane, TurnEnd::Finished, now);
    assert!(schedule.pools.is_empty() && schedule.next_due(now).is_none());
}

#[test]
fn a_sink_that_is_down_gets_few_calls_and_catches_up_quickly() {
    const AGENTS: usize = 5_000;
    let (mut now, mut schedule) = (Instant::now(), schedule(64));
    (0..AGENTS).for_each(|number| drop(insert(&mut schedule, &format!("a{number:04}"), "mail", now)));
    // Each turn takes one step of 5 ms. Returns the number of turns.
    let mut run = |schedule: &mut EffectSchedule, steps: u32, end: TurnEnd| {
        let turns = (0..steps).map(|_| {
            let begun = begin(schedule, now);
            now += Duration::from_millis(5);
            begun.into_iter().map(|id| schedule.end(id, end.clone(), now)).count()
        });
        (turns.sum::<usize>(), now)
    };
    assert!(run(&mut schedule, 200, failed()).0 >= AGENTS, "each lane has its first turn without delay");
    let (retries, then) = run(&mut schedule, 200 * 40, failed());
    assert_eq!(retries, 40 * 50, "one retry every 20 ms");
    let stuck = schedule.stuck(then).unwrap();
    assert_eq!((stuck.agents, stuck.first.as_str(), stuck.reason.as_str()), (AGENTS, "a0000", "mail: it is down"));
    let (delivered, then) = run(&mut schedule, 200, TurnEnd::Finished);
    assert_eq!((delivered, schedule.stuck(then)), (AGENTS, None));
}

#[test]
fn retries_that_hang_leave_room_for_new_effects() {
    let (mut now, mut schedule) = (Instant::now(), schedule(4));
    for number in 0..10 {
        let lane = insert(&mut schedule, &format!("a{number}"), "mail", now);
        begin(&mut schedule, now);
        schedule.end(lane, failed(), now);
    }
    let mut hanging = 0;
    while let Some(due) = schedule.next_due(now) {
        now = due;
        hanging += begin(&mut schedule, now).len();
    }
    let new = insert(&mut schedule, "b", "mail", now);
    assert_eq!((hanging, begin(&mut schedule, now)), (2, vec![new]));
}

#[test]
fn a_lane_without_a_turn_is_stuck_and_a_slow_call_is_not() {
    let (now, mut schedule) = (Instant::now(), schedule(1));
    let slow = insert(&mut schedule, "a", "model", now);
    insert(&mut schedule, "b", "model", now);
    assert_eq!(begin(&mut schedule, now), [slow]);
    assert_eq!(schedule.stuck(now + STUCK_AFTER / 2), None);
    let stuck = schedule.stuck(now + STUCK_AFTER).unwrap();
    assert_eq!((stuck.agents, stuck.first.as_str(), stuck.reason), (1, "b", format!("model: {NO_TURN}")));
}

#[test]
fn a_paused_sink_gets_no_turn_is_reported_and_resumes_gradually() {
    let (now, mut schedule, mut pauses) = (Instant::now(), schedule(256), SinkPauses::default());
    let first = insert(&mut schedule, "a", "mail", now);
    begin(&mut schedule, now);
    schedule.end(first, failed(), now);
    let until = now + 2 * STUCK_AFTER;
    pauses.extend("mail", SinkPause { until, reason: "too many calls".into() });
    pauses.extend("mail", SinkPause { until: now + RETRY_INTERVAL, reason: "a shorter pause".into() });
    schedule.set_sink_pauses(pauses);
    (1..3_000).for_each(|number| drop(insert(&mut schedule, &format!("a{number}"), "mail", now)));
    let other = insert(&mut schedule, "a", "model", now);

    let meanwhile = now + STUCK_AFTER;
    assert_eq!((begin(&mut schedule, meanwhile), schedule.next_due(meanwhile)), (vec![other], Some(until)));
    let stuck = schedule.stuck(meanwhile).unwrap();
    assert_eq!((stuck.agents, stuck.reason.as_str()), (3_000, "mail: too many calls"));
    insert(&mut schedule, "a", "mail", meanwhile);
    assert_eq!(schedule.stuck(meanwhile + RETRY_INTERVAL).unwrap().agents, 1, "the other lanes were not found again");

    let round = || begin(&mut schedule, until).into_iter().map(|id| schedule.end(id, TurnEnd::Finished, until)).count();
    let rounds: Vec<usize> = std::iter::repeat_with(round).take_while(|turns| *turns > 0).collect();
    assert_eq!((&rounds[..4], rounds.iter().sum()), (&[1, 2, 4, 8][..], 3_000));
}

#[test]
fn the_lanes_of_a_sink_are_limited_and_failing_ones_make_room() {
    let (now, mut schedule, group) = (Instant::now(), schedule(1), Arc::<str>::from("group"));
    let [found, new, late] = ["found", "new", "late"].map(|agent| LaneId::new(agent, "mail"));
    // The schedule acts as if it had this many further lanes.
    schedule.counts.insert("mail".into(), MAX_LANES - 1);
    schedule.insert_found(found.clone(), &group, now);
    schedule.insert(new.clone(), &group, now);
    schedule.insert(late, &group, now);
    let other = insert(&mut schedule, "late", "model", now);
    assert_eq!((begin(&mut schedule, now), schedule.lanes.len()), (vec![new.clone(), other.clone()], 2));
    schedule.end(new, failed(), now);
    schedule.end(other, TurnEnd::Finished, now);
    assert_eq!((schedule.lanes.len(), schedule.counts.len()), (0, 1));

    schedule.counts.insert("mail".into(), MAX_OLD_LANES - 1);
    schedule.insert_found(found.clone(), &group, now);
    for (now, stays) in [(now, true), (now + STUCK_AFTER, false)] {
        assert_eq!(begin(&mut schedule, now).len(), 1);
        schedule.end(found.clone(), failed(), now);
        assert_eq!(schedule.has_lane(&found), stays);
    }
    assert_eq!(schedule.count(&found), MAX_OLD_LANES - 1);
}

#[test]
fn many_claimed_lanes_are_checked_less_often() {
    for (lanes, millis) in [(200, 250), (1_000, 1_000), (4_000, 2_000)] {
        let (now, mut schedule) = (Instant::now(), schedule(4_096));
        (0..lanes).for_each(|number| drop(insert(&mut schedule, &format!("a{number}"), "slow", now)));
        for lane in begin(&mut schedule, now) {
            schedule.end(lane, TurnEnd::Claimed, now);
        }
        assert_eq!(schedule.next_due(now), Some(now + Duration::from_millis(millis)));
    }
}
