//! Compares windows in rows with the windows in cells of forms 4, and counts the rows that a request changes.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;

use super::{DAY, MINUTE, World, request};
use crate::hash::{HashRange, KeyHash};
use crate::shard::{Refused, SavedReply, ShardCommand, ShardReply, Transfer, WINDOW};

const GENERATED: &str = "_auto7_web";

impl World {
    /// Sends a request whose reply has this size. Returns the size of the actual reply, and whether it was repeated.
    fn numbered(&mut self, serial: u64, bytes: usize) -> Result<(usize, bool), Refused> {
        self.of_client("web", serial, bytes)
    }

    fn of_client(&mut self, client: &str, serial: u64, bytes: usize) -> Result<(usize, bool), Refused> {
        let at = self.owner(KeyHash::of("k")).unwrap();
        match self.send(at, request(("k".into(), client.into(), serial), 600 * MINUTE, "x".repeat(bytes))) {
            ShardReply::Ran(ran) => Ok((ran.reply.len(), ran.repeated)),
            ShardReply::Refused(refused) => Err(refused),
            other => panic!("{other:?}"),
        }
    }

    fn restore_from(&mut self, other: &mut Self) {
        for page in other.save() {
            self.send(0, ShardCommand::RestoreRequests(Box::new(page)));
        }
    }

    fn rows(&self) -> BTreeSet<(Vec<u8>, Vec<u8>)> {
        self.shards[0][0].table().rows().map(|(row, value)| (row.to_vec(), value.to_vec())).collect()
    }
}

#[test]
fn rows_give_the_same_replies_as_cells_through_an_upgrade_and_restores() {
    const SEED: u64 = 1;
    let (mut old, mut new) = (World::new(SEED, 4), World::new(SEED, 4));
    for round in 0..900_u64 {
        if round % 300 == 299 {
            let mut restored = World::new(SEED, 5);
            restored.restore_from(if round < 300 { &mut old } else { &mut new });
            new = restored;
        }
        // Some clients still use the older format after the upgrade.
        new.forms = if round < 150 || round % 7 == 1 { 4 } else { 5 };
        let max_age = [3_u64, 20, 200][old.random.random_range(0..3_usize)];
        let serial = round.saturating_sub(old.random.random_range(0..max_age));
        let bytes = [0, 1, 2, 30, 31, 200, 2_000, 5_000][old.random.random_range(0..8_usize)];
        assert_eq!(new.numbered(serial, bytes), old.numbered(serial, bytes), "seed {SEED}, round {round}");
        assert!(round < 200 || new.shards[0][0].cells.request_bytes() == 0, "seed {SEED}, round {round}");
    }
}

#[test]
fn a_new_serial_usually_changes_one_small_row_and_an_idle_client_leaves_none() {
    let (mut world, mut changed) = (World::new(0, 5), Vec::<usize>::new());
    for serial in 1..=400 {
        let before = world.rows();
        world.now += 1;
        assert_eq!(world.numbered(serial, 8), Ok((8, false)));
        changed.extend(world.rows().difference(&before).filter(|_| serial > 200).map(|(_, value)| value.len()));
    }
    assert!(changed.len() <= 230 && changed.iter().all(|bytes| *bytes < 800), "{changed:?}");
    let bytes: usize = world.rows().iter().map(|(row, value)| row.len() + value.len()).sum();
    assert!(bytes < 100 * WINDOW && bytes as u64 == world.shards[0][0].receipts.bytes(), "{bytes}");
    assert_eq!(SavedReply::all(&world.save()[0]).len(), WINDOW);
    world.now += 611 * MINUTE;
    world.send(0, ShardCommand::Tick { limit: 1 });
    assert_eq!((world.rows().len(), world.shards[0][0].receipts.bytes()), (0, 0));
}

#[test]
fn replies_last_for_a_day_while_their_client_is_active() {
    for forms in [4, 5] {
        let mut world = World::new(0, forms);
        (1..30).for_each(|serial| assert_eq!(world.numbered(serial, 8), Ok((8, false))));
        for (serial, first) in [(30, Ok((8, true))), (31, Ok((8, true))), (32, Err(Refused::SerialTooOld))] {
            world.now += 600 * MINUTE;
            assert_eq!((world.numbered(serial, 0), world.numbered(1, 0)), (Ok((0, false)), first));
        }
        let mut restored = World { now: world.now, ..World::new(0, 5) };
        restored.restore_from(&mut world);
        assert!((1..30).all(|serial| restored.numbered(serial, 0).is_err()));
        world.now += 600 * MINUTE + 1;
        assert_eq!(world.numbered(32, 1), Ok((1, false)));
        assert_eq!(world.rows().len(), if forms == 5 { 2 } else { 0 });
    }
}

#[test]
fn blocks_move_with_their_key_and_are_forgotten_with_their_client() {
    let mut world = World::new(0, 5);
    let send = |world: &mut World, at: usize, serial: u64| {
        world.send(at, request(("k7".into(), "web".into(), serial), 90 * DAY, "reply".into()))
    };
    (1..=100).for_each(|serial| drop(send(&mut world, 0, serial)));
    // The other requests during the move then advance the time by hours, not by weeks.
    world.forms = 3;
    world.move_range(0, Transfer { workflow: 1, range: HashRange::divide(2)[1] }, false);
    assert_eq!(send(&mut world, 1, 36), ShardReply::Refused(Refused::SerialTooOld));
    assert!((37..=100).all(|serial| matches!(send(&mut world, 1, serial), ShardReply::Ran(ran) if ran.repeated)));
    let before = world.shards[1][0].receipts.bytes();
    world.send(1, ShardCommand::ForgetClient { key: "k7".into(), client: "web".into(), after: 0 });
    assert!(before - world.shards[1][0].receipts.bytes() > 40 * WINDOW as u64);
}

#[test]
fn an_unused_serial_runs_even_if_its_neighbors_are_days_old() {
    for forms in [4, 5] {
        let mut world = World::new(0, forms);
        for serial in (1..30).filter(|serial| *serial != 5) {
            world.now += 500 * MINUTE;
            assert_eq!(world.numbered(serial, 8), Ok((8, false)));
        }
        assert_eq!((world.numbered(4, 0), world.numbered(5, 0)), (Err(Refused::SerialTooOld), Ok((0, false))));
    }
}

#[test]
fn the_outdated_head_of_a_moving_window_expires_without_its_blocks() {
    let mut world = World::new(0, 5);
    (1..30).for_each(|serial| assert_eq!(world.numbered(serial, 8), Ok((8, false))));
    let (before, shard) = (world.rows().len(), &mut world.shards[0][0]);
    let now = rafted_value::LogTime::from_millis(world.now + 600 * MINUTE + 1);
    shard.receipts.delete_expired(shard.rows.table_mut(), None, now, 100);
    assert!(before > 2 && world.rows().len() == before - 2, "only the head and its entry in the index are deleted");
}

#[test]
fn a_generated_key_changes_one_small_row_from_forms_6_on() {
    for (client, forms, is_small) in [(GENERATED, 6, true), (GENERATED, 5, false), ("web", 6, false)] {
        let mut world = World::new(0, forms);
        // At first the client has 64 requests in flight, and later one.
        for number in 1..=200 {
            let serial = 100 * number + if number <= 64 { number - 1 } else { 0 };
            assert_eq!(world.of_client(client, serial, 8), Ok((8, false)));
        }
        assert_eq!(world.rows().len() == 2, is_small, "a head and its entry in the index of expiries");
        let finished = if is_small { Err(Refused::SerialTooOld) } else { Ok((8, true)) };
        assert_eq!([19_900, 20_000].map(|serial| world.of_client(client, serial, 0)), [finished, Ok((8, true))]);
    }
}

#[test]
fn a_generated_key_runs_once_and_keeps_its_reply_while_it_is_open() {
    for seed in 0..6 {
        let mut world = World::new(seed, 4);
        let (mut serials, mut open, mut replies) = (vec![0], BTreeSet::<usize>::new(), BTreeMap::new());
        for round in 0..1_500_u64 {
            if round % 400 == 399 {
                let mut restored = World::new(seed + round, 6);
                restored.restore_from(&mut world);
                world = restored;
            }
            // Nodes with the older format still forward some requests after the upgrade.
            world.forms = if round < 50 { 4 } else { 5 + u32::from(round >= 150 && round % 7 != 1) };
            let (next, oldest) = (serials.len(), open.first().copied().unwrap_or(serials.len()));
            if next - oldest < [2, 12, WINDOW][seed as usize % 3] && world.random.random_bool(0.7) {
                open.insert(next);
                serials.push((100 * next + next - oldest) as u64);
                continue;
            }
            // The request is open, or a late duplicate of one that is finished or cancelled.
            let number = world.random.random_range(oldest.saturating_sub(3).max(1)..=next).min(next - 1);
            if number == 0 {
                continue;
            }
            let bytes = [0, 8, 200, 2_000][world.random.random_range(0..4_usize)];
            match (world.of_client(GENERATED, serials[number], bytes), replies.get(&number)) {
                (Ok((reply, false)), None) => drop(replies.insert(number, reply)),
                (Ok((reply, true)), Some(first)) if reply == *first => {}
                (Err(Refused::SerialTooOld), _) if !open.contains(&number) => {}
                other => panic!("seed {seed}, round {round}, number {number}: {other:?}"),
            }
            if world.random.random_bool(0.6) {
                open.remove(&if round % 2 == 0 { number } else { oldest });
            }
        }
        assert!(replies.len() > 100, "seed {seed}: {}", replies.len());
    }
}
