//! Tests histories, rewinds and erasures on real shards.

mod backlogs;
mod indexes;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::{Once, Refused, Run, ShardCommand, ShardReply, time_of_version};
use rafted_value::{LogTime, encode_to_vec};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use self::first::{Book, BookCommand};
use self::world::{Content, World};
use crate::released::command::AgentCommand;
use crate::stored::history::{Cause, Rewound};
use crate::stored::message::{AgentReply, Refusal};
use crate::stored::named_timers::MAX_READ_TIMERS;
use crate::{List, Map};

const DAY: u64 = 24 * 3_600_000;
const KEYS: [&str; 5] = ["q/book/a", "q/book/b", "q/book/c", "q/book/d", "q/book/e"];
const KEY: &str = KEYS[0];

#[crate::agent("book", tells = String)]
mod first {
    use std::time::Duration;

    use crate::{Context, List, Map};

    #[derive(Default)]
    pub struct Book {
        text: String,
        list: List<u64>,
        map: Map<u64, String>,
    }

    impl Book {
        pub fn edit(&mut self, cx: &mut Context<Self>, seed: u64) {
            if super::edit(seed, &mut self.text, &mut self.list, &mut self.map) {
                cx.end();
            }
        }

        #[internal]
        pub fn write(&mut self, cx: &mut Context<Self>, text: String) -> String {
            self.map.put(self.map.len(), text.clone());
            cx.tell(text.clone());
            std::mem::replace(&mut self.text, text)
        }

        pub fn append(&mut self) {
            self.list.push(0);
        }

        pub fn nothing(&mut self) {}

        pub fn plan(&mut self, cx: &mut Context<Self>) {
            for name in ["once", "cancelled"] {
                cx.timer(name).after(Duration::from_secs(10)).write(name.to_owned());
            }
            cx.timer("repeated").every(Duration::from_secs(10)).write("repeated".to_owned());
        }

        #[internal]
        pub fn bill(&mut self, cx: &mut Context<Self>) {
            cx.timer("bill").after(Duration::from_secs(10)).bill();
        }

        pub fn plan_end(&mut self, cx: &mut Context<Self>, later: usize) {
            cx.timer("end").after(Duration::from_secs(10)).end();
            (0..later).for_each(|name| cx.timer(name.to_string()).after(Duration::from_secs(60)).bill());
        }

        #[internal]
        pub fn end(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }

        pub fn cancel(&mut self, cx: &mut Context<Self>) {
            cx.timer("cancelled").cancel();
        }

        pub fn leave(&mut self, cx: &mut Context<Self>) {
            cx.deliver("mail", "bye");
            cx.erase();
        }
    }
}

#[crate::agent("book")]
mod second {
    use crate::{Context, List, Map};

    #[derive(Default)]
    pub struct Book {
        text: String,
        list: List<u64>,
        map: Map<u64, String>,
        #[since(2)]
        edits: u64,
        #[since(2)]
        seeds: List<u64>,
    }

    impl Book {
        pub fn edit(&mut self, cx: &mut Context<Self>, seed: u64) {
            self.edits = self.seeds.push(seed);
            if super::edit(seed, &mut self.text, &mut self.list, &mut self.map) {
                cx.end();
            }
        }
    }
}

/// Makes random changes. Returns whether the agent ends.
fn edit(seed: u64, text: &mut String, list: &mut List<u64>, map: &mut Map<u64, String>) -> bool {
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..random.random_range(1..5) {
        let number = random.random_range(0..40);
        match random.random_range(0..200) {
            0..40 => (0..number).for_each(|item| _ = list.push(item ^ seed)),
            40..55 => _ = list.remove(list.next_number().saturating_sub(number)),
            55..65 => list.keep_last(number),
            65..110 => map.put(number % 8, seed.to_string()),
            110..130 => _ = map.remove(&(number % 8)),
            130..134 => list.clear(),
            134..138 => map.clear(),
            138..142 => text.clear(),
            // An entry with this row needs several parts.
            142 => map.put(number % 8, "x".repeat(70_000)),
            _ => text.push_str(&seed.to_string().repeat(number as usize / 4)),
        }
    }
    random.random_bool(0.02)
}

/// Rewinds an agent without a waiting caller, and disturbs the rewind. Returns its number of further steps.
fn rewind(world: &mut World, key: &str, to: LogTime) -> u64 {
    let (before, mut steps) = (world.content(key), 0);
    assert_ne!(world.begin_rewind(key, to), Rewound::Changed);
    while world.cell(key).is_some_and(|cell| cell.rewinding().is_some()) {
        assert!(world.content(key) == before, "half a rewind is visible");
        let reply = world.call::<Book>(key, &BookCommand::Edit { seed: 0 }, None);
        assert!(matches!(reply, ShardReply::Ran(ran) if ran.reply == AgentReply::Refused(Refusal::Rewinding)));
        match world.clock / 2 % 13 {
            0 => world.restart(),
            1 | 2 => _ = world.advance_move(),
            _ => {}
        }
        world.pass(500);
        steps += 1;
    }
    steps
}

fn check_rewinds(seed: u64) {
    let keep = if seed.is_multiple_of(2) { DAY } else { 40_000 };
    let (mut world, mut random, mut steps) = (World::new::<Book>(keep), StdRng::seed_from_u64(seed), 0);
    let mut points = KEYS.map(|_| BTreeMap::<LogTime, Content>::from([(world.now(), None)]));
    for round in 0..400 {
        let (at, edit) = (random.random_range(0..KEYS.len()), random.random());
        let (key, points) = (KEYS[at], &mut points[at]);
        if round == 200 {
            world.deploy::<second::Book>();
        }
        match random.random_range(0..100) {
            0..10 => _ = world.advance_move(),
            10..15 => world.pass(1_500),
            15 => world.restart(),
            16 => _ = world.send(key, AgentCommand::Drop { incarnation: 1 }),
            17 => world.remove_prefix(key),
            18..28 => {
                let recent = Vec::from_iter(points.range(LogTime::from_millis(world.clock - keep / 2)..));
                let Some(&(to, expected)) = recent.get(edit as usize % recent.len().max(1)) else { continue };
                steps += rewind(&mut world, key, *to);
                let expected = with_counters_of(points.range(*to..).map(|(_, later)| later), expected.clone());
                assert!(world.content(key) == expected, "seed {seed}, round {round}: {key} differs");
            }
            _ => {
                let reply = match round {
                    ..200 => world.call::<Book>(key, &BookCommand::Edit { seed: edit }, None),
                    _ => world.call::<second::Book>(key, &second::BookCommand::Edit { seed: edit }, None),
                };
                assert!(matches!(&reply, ShardReply::Ran(ran) if !ran.reply.is_rejection()), "{reply:?}");
            }
        }
        points.insert(world.now(), world.content(key));
    }
    assert!(world.moves >= 2 && steps >= 5, "seed {seed}: {} moves, {steps} steps", world.moves);
    KEYS.iter().zip(&points).for_each(|(key, points)| check_pages(&world, key, points));

    while !world.advance_move() {}
    world.keep(0);
    (0..10).for_each(|_| world.pass(1_000));
    let contents = KEYS.map(|key| world.content(key));
    assert!(contents.iter().eq(points.iter().filter_map(|points| points.values().last())), "live rows were deleted");
    let live: usize = contents.iter().flatten().flat_map(|content| &content.2).map(|rows| rows.2.len()).sum();
    assert_eq!(world.shards.iter().map(|shard| shard.table().rows().count()).sum::<usize>(), live);
}

/// Raises the counters of an agent's collections to the highest later ones.
fn with_counters_of<'a>(later: impl Iterator<Item = &'a Content>, content: Content) -> Content {
    let (version, state, mut collections) = content?;
    for (name, [.., counter], _) in later.flatten().flat_map(|content| &content.2).filter(|later| later.1[2] > 0) {
        match collections.iter_mut().find(|known| known.0 == *name) {
            Some((_, [.., known], _)) => *known = *counter.max(known),
            None => collections.push((name.clone(), [0, 0, *counter], Vec::new())),
        }
    }
    collections.sort();
    Some((version, state, collections))
}

/// Checks the states that the pages show.
fn check_pages(world: &World, key: &str, points: &BTreeMap<LogTime, Content>) {
    let mut next = Some(u64::MAX);
    while let Some(end) = next {
        let page = world.history(key, end, 7);
        for shown in page.shown {
            let time = time_of_version(shown.id);
            let expected = [points.range(..time).next_back(), points.range(time..).next()];
            let expected = expected.map(|point| point.unwrap().1.clone().map(|content| content.1));
            assert_eq!([shown.before, shown.after].map(|state| state?.bytes), expected);
        }
        next = page.next;
    }
}

#[test]
fn a_rewind_gives_exactly_the_earlier_state_and_rows() {
    (0..2).for_each(check_rewinds);
}

#[test]
#[ignore = "long"]
fn a_rewind_gives_exactly_the_earlier_state_and_rows_with_many_seeds() {
    (2..20).for_each(check_rewinds);
}

#[test]
fn equal_stamps_mean_equal_rows_despite_timers_rewinds_restores_and_new_agents() {
    let mut world = World::new::<Book>(DAY);
    world.stamps = Some(BTreeMap::new());
    // Each round gives a new agent the same numbers and sizes of rows as before.
    for text in ["a", "b", "c"] {
        write(&mut world, KEY, text, None);
        world.call::<Book>(KEY, &BookCommand::Plan {}, None);
        let (earlier, saved) = (world.now(), world.save(KEY));
        world.pass(11_000);
        rewind(&mut world, KEY, earlier);
        write(&mut world, KEY, "x", None);
        for other in ["y", "z"] {
            assert_eq!(world.send(KEY, saved.clone()), AgentReply::Restored { is_written: true });
            write(&mut world, KEY, other, None);
        }
        while !world.advance_move() {}
        world.restart();
        (0..5).for_each(|seed| drop(world.call::<Book>(KEY, &BookCommand::Edit { seed }, None)));
        world.send(KEY, AgentCommand::Drop { incarnation: 1 });
    }
    assert!(world.stamps.unwrap()[KEY].len() >= 21);
}

fn write(world: &mut World, key: &str, text: &str, once: Option<(&str, u64)>) -> ShardReply<AgentReply> {
    let once = once.map(|(client, serial)| Once { client: client.into(), serial, fingerprint: 0 });
    let once = once.map(|once| once.kept_for(Duration::from_millis(DAY)));
    world.call::<Book>(key, &BookCommand::Write { text: text.into() }, once)
}

/// The logs of forms 4 must replay as they ran, so only later commands keep the numbers.
#[test]
fn a_list_uses_no_number_twice_after_a_rewind_or_a_restore() {
    for (forms, is_rewound, has_ended, before, expected) in [
        (5, true, false, 0, 3),
        (5, true, false, 2, 5),
        (5, true, true, 0, 3),
        (5, true, true, 2, 5),
        (5, false, false, 0, 3),
        (5, false, false, 2, 5),
        (4, true, false, 2, 2),
        (4, false, false, 2, 2),
    ] {
        let mut world = World::new::<Book>(DAY);
        world.forms = forms;
        let append = |world: &mut World| drop(world.call::<Book>(KEY, &BookCommand::Append {}, None));
        world.call::<Book>(KEY, &BookCommand::Nothing {}, None);
        (0..before).for_each(|_| append(&mut world));
        let (then, restore) = (world.now(), world.save(KEY));
        (0..3).for_each(|_| append(&mut world));
        if has_ended {
            world.send(KEY, AgentCommand::Drop { incarnation: 1 });
        }
        if is_rewound {
            rewind(&mut world, KEY, then);
        } else {
            world.send(KEY, restore.clone());
            let AgentCommand::Restore(restore) = restore else { panic!() };
            let repeated = world.send(KEY, AgentCommand::RestoreHeld(restore));
            assert!(matches!(repeated, AgentReply::RestoredHeld(restored) if !restored.was_changed), "{repeated:?}");
        }
        append(&mut world);
        let (_, [len, ..], rows) = world.content(KEY).unwrap().2.remove(0);
        assert_eq!((len, &rows.last().unwrap().0[..]), (before + 1, &u64::to_be_bytes(expected)[..]), "forms {forms}");
    }
}

#[test]
fn without_a_history_the_log_has_only_the_decision() {
    let mut world = World::new::<Book>(0);
    for keep in [0, DAY, 0] {
        world.keep(keep);
        write(&mut world, KEY, "a", None);
        let Some(ShardCommand::Run(Run { command, .. })) = world.logged.take() else { panic!() };
        let is_plain = matches!(command, AgentCommand::DecidedWithRows { command, .. } if command.command.is_empty());
        assert_eq!(is_plain, keep == 0);
    }
}

#[test]
fn the_size_stays_flat_once_the_time_to_keep_has_passed() {
    let mut world = World::new::<Book>(10_000);
    let sizes = [(); 4].map(|()| {
        for _ in 0..100 {
            world.clock += 200;
            world.call::<Book>(KEY, &BookCommand::Plan {}, None);
        }
        world.shards[0].table().memory_bytes()
    });
    assert!(sizes.iter().all(|size| size.abs_diff(sizes[0]) < sizes[0] / 8), "{sizes:?}");
    assert_eq!(world.history(KEY, u64::MAX, 1_000).shown.len(), 50);
}

#[test]
fn fired_timers_stay_fired_and_cancelled_ones_return() {
    let mut world = World::new::<Book>(DAY);
    let fired = |world: &World| {
        let newest = world.history(KEY, u64::MAX, 1).shown.remove(0).entry;
        assert_eq!(newest.reason.cause, Cause::Timer);
        newest.details.unwrap().fired
    };
    world.call::<Book>(KEY, &BookCommand::Plan {}, None);
    world.call::<Book>(KEY, &BookCommand::Bill {}, None);
    let planned = world.now();
    world.call::<Book>(KEY, &BookCommand::Cancel {}, None);
    world.pass(11_000);
    assert_eq!(fired(&world), ["bill", "once", "repeated"]);
    rewind(&mut world, KEY, planned);
    world.pass(10);
    assert_eq!(fired(&world), ["cancelled"]);
    world.pass(10_000);
    assert_eq!(fired(&world), ["bill", "repeated"]);
}

#[test]
fn a_rewind_that_refires_brings_back_all_timers() {
    for has_ended in [false, true] {
        let mut world = World::new::<Book>(DAY);
        (0..200).for_each(|_| _ = write(&mut world, KEY, "a", None));
        world.call::<Book>(KEY, &BookCommand::Plan {}, None);
        world.call::<Book>(KEY, &BookCommand::Bill {}, None);
        let (planned, content) = (world.now(), world.content(KEY));
        world.call::<Book>(KEY, &BookCommand::Cancel {}, None);
        world.pass(11_000);
        if has_ended {
            world.send(KEY, AgentCommand::Drop { incarnation: 1 });
        }
        world.rewind = AgentCommand::RewindAndRefire;
        assert!(rewind(&mut world, KEY, planned) > 1, "the rewind must continue without its caller");
        assert!(world.content(KEY) == content);
        world.pass(10);
        let newest = world.history(KEY, u64::MAX, 1).shown.remove(0).entry;
        assert_eq!(newest.details.unwrap().fired, ["bill", "cancelled", "once", "repeated"]);
    }
}

#[test]
fn an_end_shows_only_the_earliest_timers_and_its_rewind_restores_all() {
    let (mut world, later) = (World::new::<Book>(DAY), MAX_READ_TIMERS + 5);
    world.call::<Book>(KEY, &BookCommand::PlanEnd { later }, None);
    let planned = world.now();
    world.pass(11_000);
    let end = world.history(KEY, u64::MAX, 1).shown.remove(0).entry.details.unwrap();
    assert_eq!((end.timers.len(), end.fired), (MAX_READ_TIMERS, vec!["end".to_owned()]));
    while world.begin_rewind(KEY, planned) == Rewound::Running {}
    let (.., collections) = world.content(KEY).unwrap();
    assert_eq!(Vec::from_iter(collections.iter().map(|(.., rows)| rows.len())), [2 * later], "a timer has two rows");
}

#[test]
fn a_rewind_that_outlives_its_history_changes_nothing() {
    let mut world = World::new::<Book>(DAY);
    (0..100).for_each(|_| _ = write(&mut world, KEY, "a", None));
    let to = world.now();
    write(&mut world, KEY, "b", None);
    let before = world.content(KEY);
    assert_eq!(world.begin_rewind(KEY, to), Rewound::Running);
    world.pass(2 * DAY);
    assert!(world.content(KEY) == before && world.cell(KEY).unwrap().rewinding().is_none());
}

fn contains(world: &World, text: &str) -> bool {
    encode_to_vec(&world.shards).unwrap().windows(text.len()).any(|window| window == text.as_bytes())
}

#[test]
fn an_erasure_leaves_no_text_and_still_recognizes_old_requests() {
    let (mut world, key) = (World::new::<Book>(DAY), "q/book/secret");
    write(&mut world, KEY, "other", Some(("=0", 0)));
    for number in 0..300 {
        write(&mut world, key, "secret", Some((&format!("={number}"), 0)));
        write(&mut world, key, "secret", Some(("_client", number + 1)));
    }
    world.send(key, AgentCommand::Drop { incarnation: 1 });
    assert!(contains(&world, "secret"));
    (0..3).for_each(|_| _ = world.advance_move());
    world.send(key, AgentCommand::Erase { incarnation: 1, force: false });
    assert!(world.history(key, u64::MAX, 1).shown.is_empty());
    assert!(matches!(write(&mut world, key, "x", Some(("=299", 0))), ShardReply::Moved { wait: true, .. }));
    world.restart();
    while !world.advance_move() {}
    world.pass(1_000);
    assert!(!contains(&world, "secret"));
    assert_eq!(write(&mut world, key, "x", Some(("=7", 0))), ShardReply::Refused(Refused::AlreadyDone));
    for serial in [301, 302] {
        assert_eq!(write(&mut world, key, "x", Some(("_client", 300))), ShardReply::Refused(Refused::AlreadyDone));
        assert!(
            matches!(write(&mut world, key, "x", Some(("_client", serial))), ShardReply::Ran(ran) if !ran.repeated)
        );
    }
    assert!(matches!(write(&mut world, KEY, "x", Some(("=0", 0))), ShardReply::Ran(ran) if ran.repeated));
    assert_eq!(world.history(KEY, u64::MAX, 9).shown.len(), 1);
}

#[test]
fn a_handler_erases_its_agent_and_keeps_only_pending_effects() {
    let mut world = World::new::<Book>(DAY);
    for is_delivered in [true, false] {
        write(&mut world, KEY, "secret", None);
        world.call::<Book>(KEY, &BookCommand::Leave {}, None);
        world.pass(1_000);
        assert!(!contains(&world, "secret"));
        let erase = AgentCommand::Erase { incarnation: 1, force: false };
        assert_eq!(world.send(KEY, erase), AgentReply::Refused(Refusal::TooManyEffects));
        let outbox = world.cell(KEY).unwrap().outbox.clone().unwrap();
        let serial = outbox.waiting[0].serial;
        let (done, dead) = if is_delivered { (vec![serial], vec![]) } else { (vec![], vec![(serial, "down".into())]) };
        world.send(KEY, AgentCommand::Settle { epoch: outbox.epoch, done, dead });
        assert_eq!(contains(&world, KEY), !is_delivered);
    }
    assert!(format!("{:?}", world.call::<Book>(KEY, &BookCommand::Leave {}, None)).contains("1 dead letters"));
    world.send(KEY, AgentCommand::Erase { incarnation: 1, force: true });
    assert!(!contains(&world, KEY));
}
