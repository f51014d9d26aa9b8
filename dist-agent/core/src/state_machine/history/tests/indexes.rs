//! Tests which changes set, keep and remove an agent's terms. No task repairs the terms here.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use self::indexed::{Book, BookCommand};
use super::world::World;
use super::{DAY, KEY};
use crate::agent::collections::key::decode;
use crate::released::command::AgentCommand;
use crate::stored::history::Rewound;

/// Lowering this number stands for a new index, which fails for an existing agent.
static LAST_PAGE: AtomicU8 = AtomicU8::new(u8::MAX);

fn check_page(page: u8) {
    assert!((1..=LAST_PAGE.load(Relaxed)).contains(&page), "planned");
}

#[crate::agent("book")]
mod indexed {
    use std::time::Duration;

    use crate::{Context, List};

    #[derive(Default)]
    pub struct Book {
        pages: List<u8>,
    }

    impl Book {
        #[internal]
        pub fn write(&mut self, cx: &mut Context<Self>, page: u8) {
            self.pages.push(page);
            cx.deliver("printer", "page");
        }

        pub fn print(&mut self, cx: &mut Context<Self>) {
            cx.deliver("printer", "all");
        }

        pub fn plan(&mut self, cx: &mut Context<Self>, page: u8) {
            cx.timer(page.to_string()).after(Duration::from_secs(1)).write(page);
        }

        pub fn end(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }

        #[index(each)]
        fn by_page(&self) -> Vec<u8> {
            self.pages.iter().inspect(|page| super::check_page(*page)).collect()
        }
    }
}

/// Returns `None` if the agent is unindexed.
fn pages(world: &World) -> Option<Vec<u8>> {
    let stored = world.shards[0].indexes().terms(KEY).filter(|terms| !terms.edition.is_empty())?;
    let values = stored.terms.iter().map(|term| term.value.strip_prefix(&1_u64.to_be_bytes()).unwrap());
    Some(values.map(|value| decode::<u8>(value).unwrap()).collect())
}

fn call(world: &mut World, command: BookCommand) -> Option<Vec<u8>> {
    world.call::<Book>(KEY, &command, None);
    pages(world)
}

#[test]
fn commands_effects_and_failed_timers_never_leave_an_agent_unindexed() {
    let world = &mut World::new::<Book>(DAY);
    assert_eq!(call(world, BookCommand::Write { page: 7 }), Some(vec![7]));
    assert_eq!(call(world, BookCommand::Print {}), Some(vec![7]));
    let reply = format!("{:?}", world.call::<Book>(KEY, &BookCommand::Write { page: 0 }, None));
    assert!(reply.contains("the index `by_page` cannot be computed"), "{reply}");

    let outbox = world.cell(KEY).unwrap().outbox.clone().unwrap();
    let done = vec![outbox.waiting[0].serial];
    world.send(KEY, AgentCommand::Settle { epoch: outbox.epoch, done, dead: Vec::new() });
    assert_eq!(pages(world), Some(vec![7]));

    for page in [0, 3] {
        call(world, BookCommand::Plan { page });
    }
    for _ in 0..2 {
        world.pass(60_000);
        assert_eq!(pages(world), Some(vec![3, 7]), "the timer that fails must not block the other one");
    }
    assert_eq!(call(world, BookCommand::End {}), Some(Vec::new()), "the cell stays for its effects");
}

#[test]
fn a_rewind_and_a_restore_remove_the_terms_and_any_command_brings_them_back() {
    let world = &mut World::new::<Book>(DAY);
    call(world, BookCommand::Write { page: 7 });
    world.pass(10);
    let earlier = world.now();
    assert_eq!(call(world, BookCommand::Write { page: 8 }), Some(vec![7, 8]));
    assert_eq!(world.begin_rewind(KEY, earlier), Rewound::Done);
    assert_eq!(pages(world), None);
    assert_eq!(call(world, BookCommand::Print {}), Some(vec![7]));
    let restore = world.save(KEY);
    world.send(KEY, restore);
    assert_eq!(pages(world), None);
}

#[test]
fn an_index_that_fails_for_an_existing_agent_does_not_stop_its_commands_and_timers() {
    let world = &mut World::new::<Book>(DAY);
    call(world, BookCommand::Write { page: 200 });
    LAST_PAGE.store(100, Relaxed);
    call(world, BookCommand::Write { page: 1 });
    call(world, BookCommand::Plan { page: 2 });
    world.pass(60_000);
    let (index, terms) =
        (&<Book as crate::Agent>::declared_indexes()[0], world.shards[0].indexes().terms(KEY).unwrap());
    assert_eq!(terms, raft_kv::Terms::new(vec![index.id, index.skip_id()], Vec::new()), "searches continue");
    LAST_PAGE.store(u8::MAX, Relaxed);
    assert_eq!(call(world, BookCommand::Write { page: 3 }), Some(vec![1, 2, 3, 200]));
}
