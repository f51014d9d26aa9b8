//! Tests the outbox. `at` gives the rules of earlier releases, and `lossless` gives the current rules.

use super::*;
use crate::stored::effects::dead_letter::MAX_DEAD;

impl Outbox {
    pub(crate) fn with(
        before: Option<&Self>,
        context: &Context<'_>,
        effects: Vec<EffectKind>,
        hops: u8,
    ) -> Result<Option<Box<Self>>, OutboxFull> {
        Self::with_up_to(MAX_EFFECTS, before, context, effects, hops)
    }
}

fn at(index: u64) -> Context<'static> {
    Context::new(LogTime::from_millis(7), index, None).with_version(crate::forms::CELL.at(3))
}

fn effects(count: usize) -> Vec<EffectKind> {
    (0..count).map(|n| EffectKind::Deliver { sink: "s".into(), payload: vec![n as u8] }).collect()
}

fn serials(outbox: &Outbox) -> Vec<u64> {
    outbox.waiting.iter().map(|waiting| waiting.serial).collect()
}

#[test]
fn effects_keep_their_serial_numbers_until_they_are_settled() {
    let first = Outbox::with(None, &at(1), effects(3), 1).unwrap().unwrap();
    let more = Outbox::with(Some(&first), &at(2), effects(1), 1).unwrap().unwrap();
    assert_eq!((more.epoch.index, serials(&more)), (1, vec![1, 2, 3, 4]));
    let less = more.settled(&at(3), &[1, 3, 99], Vec::new()).0.unwrap();
    assert_eq!(serials(&less), [2, 4]);
    assert_eq!(less.settled(&at(3), &[2, 4], Vec::new()).0, None);
    let dead = less.settled(&at(3), &[2], vec![(4, "no".into())]).0.unwrap();
    assert_eq!((serials(&dead), dead.dead.len()), (vec![], 1));
    let renewed = Outbox::with(Some(&dead), &at(9), effects(1), 1).unwrap().unwrap();
    assert_eq!((renewed.epoch.index, serials(&renewed), renewed.dead.len()), (9, vec![1], 1));
    assert_eq!(Outbox::with(None, &at(1), Vec::new(), 1), Ok(None));
}

#[test]
fn waiting_effects_of_a_backup_become_dead_letters() {
    let saved = Outbox::with(None, &at(1), effects(3), 1).unwrap().unwrap();
    let restored = saved.restored(&at(2)).unwrap();
    assert_eq!((restored.waiting.len(), restored.dead.len()), (0, 3));
    let next = Outbox::with(Some(&restored), &at(9), effects(1), 1).unwrap().unwrap();
    assert_eq!(next.epoch.index, 9, "the restored outbox gets a new epoch");
}

#[test]
fn the_outbox_enforces_its_limits() {
    let full = Outbox::with(None, &at(1), effects(FORMER_MAX_EFFECTS), 1).unwrap().unwrap();
    assert_eq!(Outbox::with(Some(&full), &at(2), effects(1), 1), Err(OutboxFull));
    let large = vec![EffectKind::Deliver { sink: "s".into(), payload: vec![0; MAX_EFFECT_BYTES] }];
    assert_eq!(Outbox::with(None, &at(1), large, 1), Err(OutboxFull));
    let endless = Outbox::with(None, &at(1), effects(300), MAX_HOPS + 1).unwrap().unwrap();
    assert_eq!((endless.waiting.len(), endless.dead.len()), (0, MAX_DEAD));
}

#[test]
fn dead_letters_are_limited_in_size_and_are_sent_as_far_as_there_is_room() {
    let large = |count| vec![EffectKind::Deliver { sink: "s".into(), payload: vec![0; 300 << 10] }; count];
    let dead = Outbox::with(None, &at(1), large(5), MAX_HOPS + 1).unwrap().unwrap();
    assert_eq!(dead.dead.len(), 3);
    let one_waits = Outbox::with(Some(&dead), &at(2), large(1), 1).unwrap().unwrap();
    let sent = one_waits.without_letters(&at(3), 0..one_waits.sendable_letters(&at(3)), true).unwrap();
    assert_eq!((serials(&sent), sent.dead.len()), (vec![1, 2, 3], 1));
    assert_eq!(sent.added_since(Some(&one_waits)).len(), 2);
    assert_eq!(
        sent.without_letters(&at(4), 0..1, false).map(|left| (left.waiting.len(), left.dead.len())),
        Some((3, 0))
    );
    assert_eq!(dead.without_letters(&at(4), 0..3, false), None);
}

#[test]
fn log_entries_of_the_first_releases_keep_16_dead_letters() {
    let former = at(1).with_version(crate::forms::CELL.at(3) - 1);
    let dead = Outbox::with(None, &former, effects(40), MAX_HOPS + 1).unwrap().unwrap();
    assert_eq!(dead.dead.iter().map(|letter| letter.kind.clone()).collect::<Vec<_>>(), effects(40)[24..]);
}

fn lossless(hour: u64) -> Context<'static> {
    Context::new(LogTime::from_millis(hour * HOUR_MILLIS), hour, None).with_version(crate::forms::CELL.at(4))
}

fn commands(count: usize) -> Vec<EffectKind> {
    let to = |key| EffectKind::Command { quota: "q".into(), module: "m".into(), key, version: 1, command: Vec::new() };
    (0..count).map(|key| to(key.to_string())).collect()
}

fn fail(outbox: &Outbox, context: &Context<'_>, count: usize, reason: &str) -> (Box<Outbox>, Buried) {
    let dead = serials(outbox).into_iter().take(count).map(|serial| (serial, reason.to_owned()));
    let (left, buried) = outbox.settled(context, &[], dead.collect());
    (left.unwrap(), buried)
}

#[test]
fn only_routine_refusals_make_room_for_other_letters() {
    let (now, routine) = (lossless(0), DeadLetter::refusal("false", false));
    let outbox = Outbox::with(None, &now, commands(2_000), 1).unwrap().unwrap();
    let (outbox, buried) = fail(&outbox, &now, 300, &routine);
    assert_eq!((buried.routine, buried.dropped, outbox.dead[0].kind.target()), (300, 44, "q/m/44".to_owned()));
    // This command comes from an older program.
    let (outbox, buried) = fail(&outbox, &at(1), 300, &DeadLetter::refusal("false", true));
    assert_eq!((buried.letters, buried.dropped, buried.without_room.len()), (256, 256, 44));
    let (outbox, buried) = fail(&outbox, &now, 1, &routine);
    assert_eq!((buried.dropped, outbox.kept_letters().count(), outbox.waiting.len()), (1, 256, 1_443));
    assert_eq!(Outbox::with(Some(&outbox), &now, commands(1), 1), Err(OutboxFull));
    assert_eq!(outbox.sendable_letters(&now), 256, "a full outbox must not force the operator to drop letters");
}

#[test]
fn an_effect_knows_the_hour_in_which_it_was_made() {
    let mut outbox = Outbox::with(None, &lossless(5).with_version(crate::forms::CELL.at(3)), commands(1), 1).unwrap();
    for hour in [5, 5, 100] {
        outbox = Outbox::with(outbox.as_deref(), &lossless(hour), commands(1), 1).unwrap();
    }
    let outbox = outbox.unwrap();
    let hour = |serial| Some(EffectId { epoch: outbox.epoch, serial }.position()?.since.as_millis() / HOUR_MILLIS);
    assert_eq!(serials(&outbox).into_iter().map(hour).collect::<Vec<_>>(), [None, Some(5), Some(5), Some(100)]);
}

#[test]
fn an_outbox_that_was_rolled_back_does_not_reuse_the_numbers_of_lost_effects() {
    let at = |millis| Context::new(LogTime::from_millis(millis), 1, None).with_version(crate::forms::CELL.at(4));
    let surviving = Outbox::with(None, &at(0), commands(1), 1).unwrap();
    let last = |millis, count| {
        let outbox = Outbox::with(surviving.as_deref(), &at(millis), commands(count), 1).unwrap().unwrap();
        EffectId { epoch: outbox.epoch, serial: serials(&outbox)[count] }.position().unwrap()
    };
    for millis in [0, 60_000, HOUR_MILLIS - 1] {
        let (lost, new) = (last(millis, MAX_NEW_EFFECTS), last(millis + 10, 1));
        assert!(new.epoch == lost.epoch && new.serial > lost.serial, "{lost:?} and {new:?}");
        assert_eq!(lost.since, LogTime::from_millis(0), "the number stays in its hour");
    }
}

#[test]
fn a_restore_keeps_a_thousand_saved_effects_apart_from_newer_ones() {
    let saved = Outbox::with(None, &lossless(0), commands(1_000), 1).unwrap();
    let held = Outbox::held(saved, &lossless(50));
    let held = Outbox::with(Some(&held), &lossless(51), effects(2), 1).unwrap().unwrap();
    let given_up = held.clone().released(&lossless(52), false).unwrap();
    assert_eq!((given_up.dead.len(), given_up.waiting.len()), (1_000, 2));
    let sent = held.released(&lossless(52), true).unwrap();
    assert!(serials(&sent).into_iter().eq(SERIALS_PER_HOUR + 1..=SERIALS_PER_HOUR + 1_002));
}

#[test]
fn a_chain_of_predictions_stays_small_and_counts_all_deliveries() {
    let (context, mut outbox) = (lossless(5).with_version(crate::forms::CELL.at(5)), None::<Box<Outbox>>);
    for step in 1..=30 {
        let mut next = Outbox::with(outbox.as_deref(), &context, effects(50), 1).unwrap().unwrap();
        next.predict_backlogs(&context, outbox.as_deref());
        assert!(next.waiting.len() <= backlog::HEAD_ITEMS + 51 && next.waiting_count() == step * 50);
        assert_eq!(next.waiting[0].delivery_id(next.epoch).time(), context.log_time());
        outbox = Some(next);
    }
}
