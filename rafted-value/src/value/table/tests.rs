//! Compares a table with a `BTreeMap`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A base that counts the rows that scans read.
struct Counting(BTreeMap<Shared, Shared>, AtomicU64);

impl Base for Counting {
    fn get(&self, key: &[u8]) -> Option<Shared> {
        self.0.get(key).cloned()
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = (Shared, Shared)> + '_> {
        Box::new(self.0.range::<[u8], _>((Included(start), Excluded(end))).map(|(key, value)| {
            self.1.fetch_add(1, Ordering::Relaxed);
            (key.clone(), value.clone())
        }))
    }

    fn fail(&self, reason: &dyn fmt::Display) {
        panic!("{reason}");
    }

    fn gap_bytes(&self) -> u64 {
        1 << 20
    }
}

fn base_of(table: &Table) -> Arc<Counting> {
    Arc::new(Counting(table.rows().collect(), AtomicU64::new(0)))
}

/// Adds the rows that are marked with `true`, and deletes the others.
fn write_all(table: &mut Table, writes: &[(u16, bool)]) -> bool {
    let row: &[u8] = b"row";
    table.write_all(&mut writes.iter().map(|(key, is_set)| (Shared::from(key.to_be_bytes()), is_set.then_some(row))))
}

#[test]
fn a_row_that_moves_between_flushes_leaves_no_deletions() {
    let mut table = Table::on(base_of(&Table::default()));
    write_all(&mut table, &[(0, true), (1, true)]);
    let bytes = table.memory_bytes();
    for key in 1..1_000 {
        assert!(!write_all(&mut table, &[(0, false), (key, false), (0, true), (key + 1, true)]));
    }
    assert_eq!((table.changes.len(), table.memory_bytes(), table.freed_bytes()), (2, bytes, 0));
}

#[test]
fn rows_that_are_deleted_during_or_after_their_flush_stay_deleted() {
    let mut table = Table::on(base_of(&Table::default()));
    write_all(&mut table, &Vec::from_iter((0..=2_000).map(|key| (key, true))));
    let flushed = table.clone();
    for step in [500, 7, 1] {
        write_all(&mut table, &Vec::from_iter((0..2_000).step_by(step).map(|key| (key, false))));
        assert!(table.rebased(&flushed, base_of(&flushed)).unwrap().rows().eq(table.rows()), "step {step}");
    }
    table = table.rebased(&flushed, base_of(&flushed)).unwrap();
    assert!(write_all(&mut table, &[(2_000, true), (2_000, false)]));
    assert!(table.is_empty());
}

#[test]
fn a_range_that_was_noted_as_empty_is_not_read_again() {
    let mut table = Table::default();
    (0..100).for_each(|key| table.write(&[key], Some(&[])));
    let base = base_of(&table);
    let mut table = Table::on(base.clone());
    (0..90).for_each(|key| table.write(&[key], None));
    table.note_empty(&[0], &[90]);
    base.1.store(0, Ordering::Relaxed);
    assert_eq!((table.queue(&[0], END).count(), base.1.load(Ordering::Relaxed)), (10, 10));
    table.write(&[5], Some(&[]));
    assert_eq!(table.queue(&[0], END).count(), 11);
}

#[test]
fn a_table_that_is_flushed_under_writes_equals_a_map() {
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut table, mut model, mut flushed) = (Table::default(), BTreeMap::<Shared, Shared>::new(), None);
        let keys = [20_u16, 300, 5_000][seed as usize % 3];
        for _ in 0..5_000 {
            let number = random.random_range(0..keys);
            let (key, end) = (number.to_be_bytes(), (number + random.random_range(0..30)).to_be_bytes());
            let expected = model.range::<[u8], _>((Included(&key[..]), Excluded(&end[..])));
            let mut expected = expected.map(|(key, value)| (key.clone(), value.clone()));
            assert_eq!(table.get(&key).as_ref(), model.get(&key[..]));
            match random.random_range(0..300) {
                0 => match flushed.take() {
                    None => flushed = Some(table.clone()),
                    Some(flushed) => table = table.rebased(&flushed, base_of(&flushed)).unwrap(),
                },
                1..30 => assert!(table.queue(&key, &end).eq(expected)),
                30..60 => {
                    let mut found = table.range(&key, &end);
                    for _ in 0..31 {
                        match random.random() {
                            true => assert_eq!(found.next(), expected.next()),
                            false => assert_eq!(found.next_back(), expected.next_back()),
                        }
                    }
                }
                60..180 => {
                    let value = [random.random_range(0..3)];
                    table.write(&key, Some(&value));
                    model.insert(key.into(), value.into());
                }
                _ => {
                    write_all(&mut table, &[(number, false)]);
                    model.remove(&key[..]);
                    if random.random_bool(0.2) {
                        table.find_gap(&key, &number.saturating_sub(50).to_be_bytes(), &end);
                    }
                }
            }
        }
        assert!(table.rows().eq(model), "seed {seed}");
        assert_eq!(table.rebased(&table, base_of(&table)).unwrap().memory_bytes(), 0);
    }
}

#[test]
fn emptying_a_queue_reads_each_row_only_twice() {
    let mut table = Table::default();
    (0..1_000_u16).for_each(|key| table.write(&key.to_be_bytes(), Some(&[])));
    let base = base_of(&table);
    let mut table = Table::on(base.clone());
    while let Some((first, _)) = { table.queue(&[], END).next() } {
        table.write(&first, None);
    }
    assert_eq!(base.1.load(Ordering::Relaxed), 2_000);
    assert!(table.is_known_empty(&[], END));
}

/// Returns keys in ascending order. No key lies between that of an even number and the next one.
fn dense_key(number: u16) -> Vec<u8> {
    let mut key = (number / 2).to_be_bytes().to_vec();
    key.resize(2 + usize::from(number % 2), 0);
    key
}

#[test]
fn gaps_hide_no_row_of_a_table_or_its_clone() {
    let mut scans_with_long_gaps = 0;
    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut table, mut model) = (Table::on(base_of(&Table::default())), BTreeMap::<Shared, Shared>::new());
        let (mut other, mut flushed) = ((table.clone(), model.clone()), table.clone());
        for _ in 0..400 {
            let first = random.random_range(0..300_u16);
            let (start, end) = (dense_key(first.saturating_sub(60)), dense_key(first + random.random_range(1..100)));
            match random.random_range(0..40) {
                0 => {
                    table = table.rebased(&flushed, base_of(&flushed)).unwrap();
                    flushed = table.clone();
                }
                1 => other = (table.clone(), model.clone()),
                2 => {
                    (table, model) = std::mem::replace(&mut other, (table, model));
                    flushed = table.clone();
                }
                3..10 => {
                    for key in (first..first + random.random_range(1..70)).map(dense_key) {
                        table.write(&key, None);
                        model.remove(&key[..]);
                    }
                }
                10..30 => {
                    for key in (first..first + random.random_range(1..6)).map(dense_key) {
                        table.write(&key, Some(&end[..]));
                        model.insert(key.into(), Shared::from(&end[..]));
                    }
                }
                _ => {}
            }
            table.find_gap(&dense_key(first), &start, &end);
            let (start, end) = (dense_key(random.random_range(0..150)), dense_key(random.random_range(150..400)));
            scans_with_long_gaps += u32::from(table.gaps.lock().long.overlaps(&start, &end));
            let expected = model.range::<[u8], _>((Included(&start[..]), Excluded(&end[..])));
            let mut expected = expected.map(|(key, value)| (key.clone(), value.clone()));
            let (mut found, forward_share) = (table.range(&start, &end), [0.0, 0.5, 1.0][usize::from(first % 3)]);
            for _ in 0..=expected.clone().count() {
                match random.random_bool(forward_share) {
                    true => assert_eq!(found.next(), expected.next(), "seed {seed}"),
                    false => assert_eq!(found.next_back(), expected.next_back(), "seed {seed}"),
                }
            }
        }
        assert!(table.rows().eq(model), "seed {seed}");
    }
    assert!(scans_with_long_gaps > 100, "{scans_with_long_gaps}");
}

#[test]
fn pages_read_no_deleted_rows_at_either_end_or_in_the_middle() {
    let mut table = Table::default();
    (0..1_000).for_each(|number| table.write(&dense_key(number), Some(&[])));
    let base = base_of(&table);
    let mut table = Table::on(base.clone());
    for key in (0..300).chain(310..600).chain((610..1_000).rev()).map(dense_key) {
        table.write(&key, None);
        table.find_gap(&key, &[], END);
    }
    assert!(base.1.swap(0, Ordering::Relaxed) <= 3_000, "a search reads the deleted row and its two neighbours");
    for count in 20..23_u16 {
        let reader = table.clone();
        assert_eq!(Vec::from_iter(reader.range(&[], END)).len(), usize::from(count));
        assert_eq!(Vec::from_iter(reader.range(&[], END).rev()).len(), usize::from(count));
        assert_eq!(base.1.swap(0, Ordering::Relaxed), 40);
        table.write(&dense_key(1_000 + count), Some(&[]));
    }
}

#[test]
fn searches_at_its_borders_extend_a_long_gap_over_rows_that_are_deleted_in_any_order() {
    let mut table = Table::default();
    (0..1_000).for_each(|number| table.write(&dense_key(number), Some(&[])));
    let base = base_of(&table);
    let (mut table, mut searches) = (Table::on(base.clone()), 0);
    (400..600).for_each(|number| table.write(&dense_key(number), None));
    table.find_gap(&dense_key(500), &[], END);
    for number in (0..990).map(|step| 5 + step * 61 % 990).filter(|number| !(400..600).contains(number)) {
        table.write(&dense_key(number), None);
        if table.borders_long_gap(&dense_key(number)) {
            table.find_gap(&dense_key(number), &[], END);
            searches += 1;
        }
    }
    base.1.store(0, Ordering::Relaxed);
    assert_eq!((table.rows().count(), base.1.load(Ordering::Relaxed)), (10, 10));
    assert!(searches < 50, "{searches}");
}

/// Returns a table whose 1,000 rows are all deleted.
fn emptied() -> (Table, Arc<Counting>) {
    let mut table = Table::default();
    (0..1_000).for_each(|number| table.write(&dense_key(number), Some(&[])));
    let base = base_of(&table);
    let mut table = Table::on(base.clone());
    for key in (0..1_000).map(dense_key) {
        table.write(&key, None);
        table.find_gap(&key, &[], END);
    }
    (table, base)
}

#[test]
fn a_row_that_returns_below_deleted_rows_does_not_uncover_them() {
    let (table, base) = emptied();
    let restarted = Table { gaps: GapCache::default(), ..table.clone() };
    table.long_gaps(usize::MAX).iter().for_each(|(start, end)| restarted.add_long_gap(start, end));
    for mut table in [table, restarted] {
        for number in [10, 11, 500, 5, 300] {
            table.write(&dense_key(number), Some(&[]));
        }
        base.1.store(0, Ordering::Relaxed);
        assert_eq!((table.rows().count(), base.1.swap(0, Ordering::Relaxed)), (5, 5));
        table.find_gap(&dense_key(999), &[], END);
        assert_eq!(base.1.load(Ordering::Relaxed), 0, "the gap is known");
    }
}

#[test]
fn appended_rows_split_no_gap_and_a_refill_splits_few() {
    for (numbers, max_gaps) in [(1_000..2_000, 1), (0..1_000, 64)] {
        let (mut table, _) = emptied();
        numbers.for_each(|number| table.write(&dense_key(number), Some(&[])));
        assert_eq!(table.rows().count(), 1_000);
        assert!(table.long_gaps(usize::MAX).len() <= max_gaps);
    }
}

#[test]
fn thousands_of_ranges_keep_their_gaps() {
    let key = |owner: u16, row: u8| [0, (owner >> 8) as u8, owner as u8, row];
    let mut table = Table::default();
    (0..2_000).for_each(|owner| table.write(&key(owner, 1), Some(&[])));
    let base = base_of(&table);
    let mut table = Table::on(base.clone());
    for owner in 0..2_000 {
        table.write(&key(owner, 1), None);
        table.write(&key(owner, 2), Some(&[]));
        table.find_gap(&key(owner, 1), &key(owner, 0), &key(owner, 9));
    }
    base.1.store(0, Ordering::Relaxed);
    assert!((0..2_000).all(|owner| table.range(&key(owner, 0), &key(owner, 9)).count() == 1));
    assert_eq!(base.1.load(Ordering::Relaxed), 0);
}
