//! Tests erasures together with restores. The logs of forms 4 must replay as they ran, with their faults.

use rafted_value::{Context, LogTime, Value as _};

use crate::hash::HashRange;
use crate::history::Recorder;
use crate::keyed_value::{KeyedValue, Outcome, Recording};
use crate::rows::batch::RowBatch;
use crate::shard::requests::KEPT_FOR;
use crate::shard::{
    Once, Precondition, RequestCursor, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply,
    StagedRows, Step,
};

rafted_value::messages! {
    struct Erasable;
    enum Action { Remove, Erase, Set, UndoAfter(u64) }
}

impl KeyedValue for Erasable {
    const NAME: &'static str = "erasable";
    type Command = Action;
    type Reply = ();
    type Query = ();
    type Answer = ();

    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);

    fn command(_: Option<&Self>, _: &str, _: Action) -> Outcome<Self, ()> {
        unreachable!("`Recording` runs the commands")
    }

    fn query(&self, _: &str, (): ()) {}
}

struct Features;

impl Recording<Erasable> for Features {
    fn command(
        &self,
        _: &Context<'_>,
        _: Option<&Erasable>,
        _: &str,
        action: Action,
        recorder: &mut Recorder,
    ) -> Outcome<Erasable, ()> {
        match action {
            Action::Erase => recorder.erases = true,
            Action::UndoAfter(time) => recorder.undoes_after = Some(LogTime::from_millis(time)),
            Action::Remove | Action::Set => {}
        }
        if matches!(action, Action::Remove | Action::Erase) { Outcome::remove(()) } else { Outcome::set(Erasable, ()) }
    }
}

struct World {
    shard: Shard<Erasable>,
    context: Context<'static>,
}

impl World {
    fn new(forms: u32) -> Self {
        let context = Context::new(LogTime::from_millis(1 << 40), 1, None);
        let mut world =
            Self { shard: Shard::default(), context: context.with_version(Shard::<Erasable>::version_in(forms)) };
        world.send(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        world
    }

    fn send(&mut self, command: ShardCommand<Action>) -> ShardReply<()> {
        self.shard.command_in(&self.context, command)
    }

    fn erase(&mut self) {
        self.send(ShardCommand::Run(Run {
            key: "k".into(),
            precondition: Precondition::None,
            once: None,
            command: Action::Erase,
        }));
    }

    /// Returns whether the request has run now.
    fn request(&mut self, serial: u64) -> bool {
        let once = Some(Once { client: "web".into(), serial, fingerprint: 1 });
        let run = Run { key: "k".into(), precondition: Precondition::None, once, command: Action::Remove };
        matches!(self.send(ShardCommand::Run(run)), ShardReply::Ran(ran) if !ran.repeated)
    }

    fn run(&mut self, key: &str, name: Option<String>, command: Action) -> ShardReply<()> {
        let once = name.map(|client| Once { client, serial: 0, fingerprint: 1 }.kept_for(KEPT_FOR));
        self.send(ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once, command }))
    }

    /// Sends a request for each number, and returns how many have run now.
    fn set(&mut self, key: &str, numbers: std::ops::Range<u32>) -> usize {
        let has_run = |number: &u32| match self.run(key, Some(format!("order-{number}")), Action::Set) {
            ShardReply::Ran(ran) => !ran.repeated,
            other => panic!("{other:?}"),
        };
        numbers.filter(has_run).count()
    }

    /// Returns the command that restores the current records of requests.
    fn save(&self) -> ShardCommand<Action> {
        let answer = self.shard.query_in(&self.context, ShardQuery::SavedRequests(Box::new(RequestCursor::START)));
        let ShardAnswer::SavedRequests(page) = answer else { panic!("{answer:?}") };
        ShardCommand::RestoreRequests(Box::new(page.entries))
    }
}

#[test]
fn a_request_stays_known_after_an_erasure_and_a_restore() {
    for (forms, is_erased_again) in [(4, false), (4, true), (5, false), (5, true)] {
        let mut world = World::new(forms);
        assert!(world.request(1));
        let restore = world.save();
        assert!(world.request(2));
        world.erase();
        world.send(restore);
        if is_erased_again {
            world.erase();
        }
        assert_eq!((world.request(2), world.request(3)), (forms == 4, true), "forms {forms}");
    }
}

#[test]
fn a_restore_raises_the_serial_that_an_erasure_has_kept() {
    for forms in [4, 5] {
        let [mut older, mut newer] = [(); 2].map(|()| World::new(forms));
        assert!(older.request(1) && newer.request(2));
        older.erase();
        newer.erase();
        older.send(newer.save());
        assert_eq!((older.request(2), older.request(3)), (forms == 4, true), "forms {forms}");
    }
}

#[test]
fn an_erasure_drops_the_rows_of_an_unfinished_restore() {
    for forms in [4, 5] {
        let (mut world, mut rows) = (World::new(forms), RowBatch::default());
        rows.push(b"collection and key", Some(b"secret"));
        for (key, stamp) in [("k", 1), ("k", 2), ("other", 3)] {
            world.send(ShardCommand::StageRows(Box::new(StagedRows { key: key.into(), stamp, rows: rows.clone() })));
        }
        world.erase();
        world.send(ShardCommand::Tick { limit: 1 });
        let left = world.shard.table().rows().filter(|(_, row)| **row == *b"secret").count();
        assert_eq!(left, if forms == 4 { 3 } else { 1 }, "forms {forms}");
    }
}

#[test]
fn the_requests_that_a_change_has_undone_run_again() {
    let (mut world, moment) = (World::new(7), 1 << 40);
    assert_eq!(world.set("k", 0..300), 300);
    let restore = world.save();
    let later = Context::new(LogTime::from_millis(moment + 10), 2, None);
    world.context = later.with_version(Shard::<Erasable>::version_in(7));
    assert_eq!((world.set("k", 300..900), world.set("other", 0..5)), (600, 5));

    world.run("k", None, Action::UndoAfter(moment));
    assert!(matches!(world.run("k", None, Action::Set), ShardReply::Moved { .. }), "the key must wait");
    assert!(matches!(world.send(restore), ShardReply::Moved { .. }), "saved records must wait");
    for _ in 0..8 {
        world.send(ShardCommand::Tick { limit: 1 });
    }
    assert_eq!((world.set("k", 0..300), world.set("k", 300..900), world.set("other", 0..5)), (0, 600, 0));
}
