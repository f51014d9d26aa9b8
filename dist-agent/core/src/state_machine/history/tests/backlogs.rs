//! Tests the backlogs of sinks, together with everything else that can happen to their agent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv::{KeyHash, ShardReply};
use rafted_value::{Context, encode_to_vec};

use self::printed::{Book, BookCommand};
use super::world::World;
use super::{DAY, KEY};
use crate::agents::saved_parts::{start_of_part, within_part};
use crate::agents::saved_rows::all_missing_rows;
use crate::released::command::AgentCommand;
use crate::stored::effects::outbox::backlog::{HEAD_ITEMS, REFILLED_ITEMS};
use crate::stored::effects::outbox::{EffectId, Outbox};
use crate::stored::history::Rewound;
use crate::stored::message::{AgentReply, Refusal, Repair};
use crate::testing::TestAgents;
use crate::{AgentsConfig, Effect};

#[crate::agent("book")]
mod printed {
    use std::time::Duration;

    use crate::Context;

    #[derive(Default)]
    pub struct Book {
        pages: u32,
    }

    impl Book {
        #[internal]
        pub fn print(&mut self, cx: &mut Context<Self>, sink: String, count: u32) {
            for _ in 0..count {
                cx.deliver(&sink, self.pages.to_be_bytes());
                self.pages += 1;
            }
        }

        pub fn plan(&mut self, cx: &mut Context<Self>, sink: String) {
            cx.timer(&sink).after(Duration::from_secs(1)).print(sink, 1);
        }

        pub fn declare(&mut self, cx: &mut Context<Self>, name: String, sink: String, count: u32) {
            cx.timer(&name).declared().after(Duration::from_secs(1)).print(sink, count);
        }

        pub fn lend(&mut self, cx: &mut Context<Self>) {
            cx.to::<Book>("copy").print("b".to_owned(), 1);
        }

        pub fn burn(&mut self, cx: &mut Context<Self>) {
            cx.erase();
        }

        pub fn end(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }
    }
}

/// Returns `false` if the deliveries have no room.
fn print(world: &mut World, key: &str, sink: &str, count: u32) -> bool {
    let command = BookCommand::Print { sink: sink.into(), count };
    let ShardReply::Ran(ran) = world.call::<Book>(key, &command, None) else { panic!("{key} is not served") };
    assert!(matches!(ran.reply, AgentReply::Ran { .. } | AgentReply::Refused(Refusal::TooManyEffects)));
    matches!(ran.reply, AgentReply::Ran { .. })
}

fn outbox(world: &World, key: &str) -> Option<Outbox> {
    world.cell(key)?.outbox.as_deref().cloned()
}

/// Delivers a whole lane. Returns its pages, and their idempotency keys.
fn drain(world: &mut World, key: &str, sink: &str) -> (Vec<u32>, Vec<String>) {
    let (mut pages, mut ids) = (Vec::new(), Vec::new());
    while let Some(Outbox { epoch, waiting, .. }) = outbox(world, key) {
        let mut done = Vec::new();
        for effect in waiting.iter().filter(|it| it.kind.has_target(sink)).take_while(|it| !it.kind.is_backlog()) {
            pages.push(u32::from_be_bytes(effect.kind.payload().try_into().unwrap()));
            ids.push(effect.delivery_id(epoch).name(key));
            done.push(effect.serial);
        }
        if done.is_empty() {
            break;
        }
        // Deliveries of declared timers are never in rows, and have their own limit.
        let runs = waiting.iter().filter(|it| it.kind.timer().is_some()).count();
        assert!(done.len() <= REFILLED_ITEMS + runs);
        // The repeated command must not remove any of the next head.
        for _ in 0..2 {
            world.send(key, AgentCommand::Settle { epoch, done: done.clone(), dead: Vec::new() });
        }
    }
    (pages, ids)
}

fn assert_no_rows_remain(world: &mut World) {
    (0..30).for_each(|_| world.pass(1_000));
    assert!(world.shards.iter().all(|shard| shard.table().range(&[0], &[1]).next().is_none()));
}

fn outlast_an_outage(commands: u32, each: u32) {
    let key = &(0..100).map(|at| format!("q/book/{at}")).find(|key| KeyHash::of(key).0 >= 1 << 31).unwrap();
    let (world, first) = (&mut World::new::<Book>(DAY), HEAD_ITEMS as u32);
    assert!(print(world, key, "a", first));
    assert!(world.cell(key).unwrap().backlog_rows().is_empty(), "a short lane needs no rows");
    let mut sizes = BTreeSet::new();
    for _ in 0..commands {
        assert!(print(world, key, "a", each));
        sizes.insert(encode_to_vec(world.cell(key).unwrap()).unwrap().len());
    }
    assert_eq!(sizes.len(), 1, "the cell does not grow: {sizes:?}");
    world.call::<Book>(key, &BookCommand::End {}, None);
    world.pass(10 * DAY);
    while !world.advance_move() {}
    world.restart();
    let (pages, ids) = drain(world, key, "a");
    assert_eq!(pages, Vec::from_iter(0..first + commands * each));
    assert_eq!(BTreeSet::from_iter(ids).len(), pages.len());
    assert!(world.cell(key).is_none());
    assert_no_rows_remain(world);
}

#[test]
fn a_backlog_outlasts_its_agent_a_split_and_a_restart() {
    outlast_an_outage(30, 50);
}

#[test]
#[ignore = "long"]
fn heavy_a_backlog_of_100_000_deliveries_keeps_its_cell_small() {
    outlast_an_outage(20_000, 5);
}

#[test]
fn a_full_backlog_delays_only_the_work_for_its_sink() {
    let world = &mut World::new::<Book>(DAY);
    let config = AgentsConfig::default().with_sink_backlog_bytes(Some("a"), 100_000).unwrap();
    world.registry.local.config.set(config).unwrap();
    assert_eq!([1_100, 400, 1].map(|count| print(world, KEY, "a", count)), [true, true, false]);
    assert!(print(world, KEY, "b", 1));
    for sink in ["a", "b"] {
        world.call::<Book>(KEY, &BookCommand::Plan { sink: sink.into() }, None);
    }
    world.pass(2_000);
    assert_eq!(drain(world, KEY, "b").0, [1_500, 1_501]);
    assert_eq!(drain(world, KEY, "a").0.len(), 1_500);
    world.pass(60_000);
    assert_eq!(drain(world, KEY, "a").0, [1_502]);
}

#[test]
fn backlogs_ignore_a_rewind_and_keep_their_keys_in_a_restore() {
    let world = &mut World::new::<Book>(DAY);
    print(world, KEY, "a", 200);
    let earlier = world.now();
    print(world, KEY, "a", 100);
    print(world, KEY, "b", 200);
    assert_ne!(world.begin_rewind(KEY, earlier), Rewound::Unchanged);
    (0..5).for_each(|_| world.pass(1_000));
    let (restore, sent) = (world.save(KEY), ["a", "b"].map(|sink| drain(world, KEY, sink)));
    assert_eq!([&sent[0].0[..], &sent[1].0[..]].concat(), Vec::from_iter(0..500));
    world.send(KEY, restore);
    world.send(KEY, world.save(KEY));
    let restored = outbox(world, KEY).unwrap();
    assert_eq!(Vec::from_iter(restored.dead.iter().map(|letter| letter.kind.count())), [300, 200]);
    assert!(restored.waiting.is_empty());
    world.send(KEY, AgentCommand::DeadLetters { incarnation: 1, send: true });
    assert_eq!(["a", "b"].map(|sink| drain(world, KEY, sink)), sent);
    assert_no_rows_remain(world);
}

#[test]
fn only_an_operator_discards_a_backlog() {
    let world = &mut World::new::<Book>(DAY);
    print(world, KEY, "a", 200);
    let Outbox { epoch, waiting, .. } = outbox(world, KEY).unwrap();
    let id = EffectId { epoch, serial: waiting[HEAD_ITEMS].serial }.name(KEY);
    world.send(KEY, AgentCommand::Repair { incarnation: 1, repair: Repair::GiveUp, id });
    world.send(KEY, AgentCommand::DeadLetters { incarnation: 1, send: false });
    assert_no_rows_remain(world);
    print(world, KEY, "a", 200);
    for (force, reply) in [(false, AgentReply::Refused(Refusal::TooManyEffects)), (true, AgentReply::Dropped)] {
        assert_eq!(world.send(KEY, AgentCommand::Erase { incarnation: 1, force }), reply);
    }
    assert_no_rows_remain(world);
}

#[test]
fn backlogs_begin_with_forms_5() {
    let world = &mut World::new::<Book>(DAY);
    for (forms, count, has_backlog) in [(4, 200, false), (5, 1, true), (4, 1, true)] {
        world.forms = forms;
        assert!(print(world, KEY, "a", count));
        let outbox = world.cell(KEY).unwrap().outbox.clone().unwrap();
        assert_eq!(outbox.kinds().any(|kind| kind.is_backlog()), has_backlog);
    }
    assert_eq!(drain(world, KEY, "a").0, Vec::from_iter(0..202));
}

#[test]
fn test_agents_run_timers_and_calls_during_an_outage() {
    let agents = TestAgents::new().with::<Book>();
    let book = agents.get::<Book>("q", "a");
    agents.set_sink_down("a", true);
    book.print("a".into(), 1_500).unwrap();
    book.plan("a".into()).unwrap();
    book.lend().unwrap();
    agents.pass(Duration::from_secs(3));
    assert_eq!(agents.take_effects(), [Effect::deliver("b", 0_u32.to_be_bytes())]);
    agents.set_sink_down("a", false);
    let expected = (0..=1_500_u32).map(|page| Effect::deliver("a", page.to_be_bytes()));
    assert_eq!(agents.take_effects(), Vec::from_iter(expected));
}

#[test]
fn deliveries_of_declared_timers_delay_only_such_timers_of_their_sink() {
    let world = &mut World::new::<Book>(DAY);
    for (name, sink, count) in [("fills", "a", 1_024), ("waits", "a", 1), ("runs", "b", 1)] {
        world.call::<Book>(KEY, &BookCommand::Declare { name: name.into(), sink: sink.into(), count }, None);
        world.pass(2_000);
    }
    world.call::<Book>(KEY, &BookCommand::Lend {}, None);
    assert!(outbox(world, KEY).unwrap().kinds().any(|kind| kind.command().is_some()));
    assert!(print(world, KEY, "a", 1));
    assert_eq!(drain(world, KEY, "b").0, [1_024]);
    assert_eq!(drain(world, KEY, "a").0, Vec::from_iter((0..1_024).chain([1_025])));
    world.pass(60_000);
    assert_eq!(drain(world, KEY, "a").0, [1_026]);
}

#[test]
fn an_operator_drops_one_of_two_backlogs_and_learns_its_length() {
    let world = &mut World::new::<Book>(DAY);
    print(world, KEY, "a", HEAD_ITEMS as u32);
    for _ in 0..2 {
        print(world, KEY, "a", 10);
        let Outbox { epoch, waiting, .. } = outbox(world, KEY).unwrap();
        let id = EffectId { epoch, serial: waiting[HEAD_ITEMS].serial }.name(KEY);
        world.send(KEY, AgentCommand::Repair { incarnation: 1, repair: Repair::GiveUp, id });
    }
    let id = outbox(world, KEY).unwrap().dead[1].id();
    let reply = world.send(KEY, AgentCommand::Repair { incarnation: 1, repair: Repair::Drop, id });
    assert_eq!(reply, AgentReply::DeadLetters { removed: 10, left: 10 });
    world.send(KEY, AgentCommand::DeadLetters { incarnation: 1, send: true });
    assert_eq!(drain(world, KEY, "a").0, Vec::from_iter(0..HEAD_ITEMS as u32 + 10));
}

#[test]
fn a_new_agent_continues_the_backlog_of_an_ended_or_erased_one() {
    for last in [BookCommand::End {}, BookCommand::Burn {}] {
        let world = &mut World::new::<Book>(DAY);
        print(world, KEY, "a", 200);
        world.call::<Book>(KEY, &last, None);
        world.pass(1_000);
        print(world, KEY, "a", 200);
        let (pages, ids) = drain(world, KEY, "a");
        assert_eq!(pages, Vec::from_iter((0..200).chain(0..200)));
        assert_eq!(BTreeSet::from_iter(ids).len(), pages.len());
        assert_no_rows_remain(world);
    }
}

#[test]
fn deleting_a_quota_deletes_the_rows_of_its_backlogs() {
    let world = &mut World::new::<Book>(DAY);
    print(world, KEY, "a", 200);
    assert!(world.shards[0].table().range(&[0], &[1]).next().is_some());
    world.remove_prefix(KEY);
    assert_no_rows_remain(world);
}

#[test]
fn the_pages_of_a_backup_have_exactly_the_rows_that_its_cell_lacks() {
    let world = &mut World::new::<Book>(DAY);
    for (sink, count) in [("long", 700), ("short", 130), ("longer", 800)] {
        print(world, KEY, sink, count);
    }
    let context = Context::new(world.now(), 0, None).with_table(world.shards[0].table(), 0);
    let (mut counts, mut next) = (BTreeMap::<u64, u64>::new(), Some(Vec::new()));
    while let Some(from) = next {
        let (stamp, page, after) = world.cell(KEY).unwrap().saved_page(&context, KEY, &from, 10_000);
        *counts.entry(stamp).or_default() += page.iter().count() as u64;
        next = after;
    }
    let AgentCommand::Restore(saved) = world.save(KEY) else { panic!() };
    let parts = crate::agents::saved_rows::missing_parts(&saved.cell);
    assert!(parts.is_sorted_by(|one, next| one.number < next.number), "{parts:?}");
    assert_eq!(counts, BTreeMap::from_iter(parts.iter().map(|part| (part.stamp, part.count))));
    assert_eq!(counts.len(), 2);
    assert_eq!(counts, BTreeMap::from_iter(all_missing_rows(&saved.cell)));

    // Each part can also be read alone.
    for (stamp, count) in counts {
        let (mut read, mut next) = (0, start_of_part(&saved.cell, stamp));
        while let Some(from) = next {
            let (found, page, after) = world.cell(KEY).unwrap().saved_page(&context, KEY, &from, 10_000);
            assert_eq!(found, stamp);
            (read, next) = (read + page.iter().count() as u64, within_part(after));
        }
        assert_eq!(read, count);
    }
}

#[test]
fn a_backlog_gets_a_new_stamp_whenever_it_grows_or_shrinks() {
    let world = &mut World::new::<Book>(DAY);
    world.stamps = Some(BTreeMap::new());
    for _ in 0..2 {
        assert!(print(world, KEY, "a", 700) && print(world, KEY, "a", 700));
        assert_eq!(drain(world, KEY, "a").0.len(), 1_400);
    }
    assert!(world.stamps.as_ref().unwrap()[KEY].len() >= 6);
}
