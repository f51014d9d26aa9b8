//! Tests that a shard drops the text of a deleted key, and still gives the same replies as a shard that keeps it.

use rafted_value::{Context, LogTime, Value as _, decode, encode_to_vec};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::hash::HashRange;
use crate::keyed_value::{Expiry, KeyedValue, Outcome, RequestRules};
use crate::rows::batch::RowBatch;
use crate::shard::{
    KEPT_FOR, Once, Precondition, RequestCursor, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery,
    ShardReply, Step,
};

const KEY: &str = "ann@example.org";

rafted_value::messages! { struct Expiring { at: u64 } }

impl KeyedValue for Expiring {
    const NAME: &'static str = "expiring";
    const PARKS: bool = true;
    const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Features);
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;
    /// The time at which the new value expires. `None` deletes the value.
    type Command = Option<u64>;
    /// Whether there was a value.
    type Reply = bool;
    type Query = ();
    type Answer = ();

    fn command(current: Option<&Self>, _: &str, at: Option<u64>) -> Outcome<Self, bool> {
        at.map_or(Outcome::remove(current.is_some()), |at| Outcome::set(Self { at }, current.is_some()))
    }

    fn query(&self, _: &str, (): ()) {}
}

struct Features;

impl Expiry<Expiring> for Features {
    fn deadline(&self, value: &Expiring) -> Option<LogTime> {
        Some(LogTime::from_millis(value.at))
    }

    fn first_version(&self) -> u32 {
        0
    }
}

impl RequestRules<Expiring> for Features {
    fn hides_deleted_keys(&self) -> bool {
        true
    }
}

type Command = ShardCommand<Option<u64>>;

struct World {
    shard: Shard<Expiring>,
    forms: u32,
    now: u64,
}

impl World {
    fn new(forms: u32) -> Self {
        let mut world = Self { shard: Shard::default(), forms, now: 1 << 40 };
        world.send(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        world
    }

    fn context(&self) -> Context<'static> {
        let version = Shard::<Expiring>::version_in(self.forms);
        Context::new(LogTime::from_millis(self.now), self.now, None).with_version(version)
    }

    fn send(&mut self, command: Command) -> ShardReply<bool> {
        self.now += 1;
        self.shard.command_in(&self.context(), command)
    }

    /// Returns whether the request has run now.
    fn delete(&mut self, serial: u64) -> bool {
        let reply = self.send(request(("web", serial, 0), Precondition::None, None));
        matches!(reply, ShardReply::Ran(ran) if !ran.repeated)
    }

    fn save(&self) -> Box<RowBatch> {
        let answer = self.shard.query_in(&self.context(), ShardQuery::SavedRequests(Box::new(RequestCursor::START)));
        let ShardAnswer::SavedRequests(page) = answer else { panic!("{answer:?}") };
        Box::new(page.entries)
    }

    /// Whether a snapshot or a backup contains the key's text.
    fn has_text(&self) -> bool {
        let bytes = [encode_to_vec(&self.shard).unwrap(), self.save().0].concat();
        String::from_utf8_lossy(&bytes).contains(KEY)
    }
}

fn request(
    (client, serial, fingerprint): (&str, u64, u64),
    precondition: Precondition,
    command: Option<u64>,
) -> Command {
    let once = Some(Once { client: client.into(), serial, fingerprint }.kept_for(KEPT_FOR));
    ShardCommand::Run(Run { key: KEY.into(), precondition, once, command })
}

/// With forms 4, the windows stay in the cell. Serials arrive late, twice, and with other fingerprints.
#[test]
fn a_key_without_a_value_leaves_no_text_and_changes_no_reply() {
    const SEED: u64 = 1;
    let (mut old, mut new, mut random) = (World::new(4), World::new(5), StdRng::seed_from_u64(SEED));
    for round in 0..1_000_u64 {
        let age = if random.random_bool(0.8) { random.random_range(0..4) } else { random.random_range(0..200) };
        let client = ["web", "app"][random.random_range(0..2_usize)];
        let name = (client, (round / 3).saturating_sub(age), u64::from(random.random_bool(0.05)));
        let command = match random.random_range(0..20) {
            0 => ShardCommand::Tick { limit: 9 },
            1 => ShardCommand::RemovePrefix { prefix: "ann".into(), limit: 9 },
            2 | 3 => request(name, Precondition::Present, None),
            4..9 => request(name, Precondition::None, None),
            _ => request(name, Precondition::None, Some(new.now + random.random_range(2..9_u64))),
        };
        // A retry removes an expired value only with forms 5, so versions and the replies to ticks may differ.
        let (found, expected) = (new.send(command.clone()), old.send(command.clone()));
        let without_version = |reply| match reply {
            ShardReply::Ran(ran) => Ok((ran.reply, ran.repeated)),
            other => Err(other),
        };
        if matches!(command, ShardCommand::Run(_)) {
            assert_eq!(without_version(found), without_version(expected), "seed {SEED}, round {round}: {command:?}");
        }
        assert_eq!(new.has_text(), new.shard.stats().keys == 1, "seed {SEED}, round {round}: {command:?}");
        match random.random_range(0..10) {
            0 => new.shard = decode(&encode_to_vec(&new.shard).unwrap()).unwrap(),
            1 => _ = new.shard.tidy_table(&new.context(), u64::MAX),
            _ => {}
        }
    }
    assert!(old.delete(1_000) && old.has_text());
    assert!(new.delete(1_000));
    new.now += 2 * KEPT_FOR.as_millis() as u64;
    new.send(ShardCommand::Tick { limit: 9 });
    assert_eq!((new.shard.table().rows().count(), new.shard.stats().bytes), (0, 0));
}

#[test]
fn a_restore_joins_the_requests_of_a_deleted_key_without_its_text() {
    for forms in [4, 5] {
        let (mut saved, mut world) = (World::new(forms), World::new(5));
        assert!(saved.delete(1) && saved.delete(4) && world.delete(3));
        world.send(ShardCommand::RestoreRequests(saved.save()));
        assert!(!world.has_text());
        assert_eq!([1, 2, 3, 4, 5].map(|serial| world.delete(serial)), [false, true, false, false, true]);
    }
}

#[test]
fn deleting_a_key_again_after_the_upgrade_removes_its_text() {
    let mut world = World::new(4);
    assert!(world.delete(1) && world.has_text());
    world.forms = 5;
    world.send(request(("app", 1, 0), Precondition::None, None));
    assert!(!world.has_text() && !world.delete(1));
}

#[test]
fn older_forms_run_no_restored_request_of_a_deleted_key_again() {
    let (mut saved, mut world) = (World::new(5), World::new(4));
    assert!(saved.delete(1));
    world.send(ShardCommand::RestoreRequests(saved.save()));
    assert_eq!([1, 2].map(|serial| world.delete(serial)), [false, true]);
}
