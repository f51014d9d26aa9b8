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
}

fn base_of(table: &Table) -> Arc<Counting> {
    Arc::new(Counting(table.rows().collect(), AtomicU64::new(0)))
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
                    table.write(&key, None);
                    model.remove(&key[..]);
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
