//! Reads a shard's counts of keys (`tally.rs`), and finds the keys behind a count.

use itertools::Itertools;

use super::Shard;
use super::archive::Key;
use super::tally::Tally;
use crate::keyed_value::KeyedValue;

impl<K: KeyedValue> Shard<K> {
    /// Copies the counts of the keys, which takes a moment for each cell. If the shard has a [tenure](Self::tenure),
    /// the counts cover exactly that range.
    pub fn tally(&self) -> Tally {
        let cells = self.cells.cells().map(|(lower, cell)| (Some(lower), cell.keys.tally.clone()));
        let cells = [(None, self.cells.parked.tally.clone())].into_iter().chain(cells).collect();
        Tally { cells, batches: self.cells.batches.clone() }
    }

    /// Returns the keys of one generation of an account that begin with `prefix` and come after `after`, in order.
    /// The account is the one that `prefix` would have as a key.
    pub fn keys_of<'a>(
        &'a self,
        prefix: &'a str,
        generation: u64,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = String> {
        let account = K::account(prefix);
        let name = (Key::new(account.unwrap_or_default()), generation);
        let parked = self.cells.parked.tally.has(&name).then(|| self.keys().parked_keys(prefix, generation, after));
        let cells = self.cells.cells().filter(move |(_, cell)| cell.keys.tally.has(&name));
        let in_cells = cells.map(move |(_, cell)| {
            let records = cell.keys.records(prefix, after);
            records.filter(move |(_, record)| record.label().generation == generation).map(|(key, _)| key.clone())
        });
        let keys = in_cells.kmerge().merge(parked.into_iter().flatten());
        keys.filter(move |key| K::account(key.as_str()) == account).map(|key| key.as_str().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rafted_value::LogTime;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::hash::{HashRange, KeyHash};
    use crate::keyed_value::{Label, Next, Outcome};

    rafted_value::messages! {
        struct Item { generation: u64, batch: u64, is_active: bool }
    }

    impl KeyedValue for Item {
        const NAME: &'static str = "item";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
            Outcome::keep(())
        }

        fn query(&self, _: &str, (): ()) {}

        fn account(key: &str) -> Option<&str> {
            key.split_once('/').map(|(account, _)| account)
        }

        fn label(&self) -> Label {
            Label::new(self.generation, self.batch, self.is_active)
        }
    }

    fn write(shard: &mut Shard<Item>, key: &str, next: Next<Item>) {
        shard.cells.update(KeyHash::of(key), key, (1, LogTime::default()), |_| (next, (1, ())));
    }

    #[test]
    fn the_changes_add_up_to_the_keys_while_cells_divide_and_move() {
        let (mut shard, mut random) = (Shard::<Item>::default(), StdRng::seed_from_u64(1));
        let (mut earlier, mut sums) = (Tally::default(), BTreeMap::<(String, u64), (i32, i32)>::new());
        let (half, mut away) = (HashRange::divide(2)[1], None);
        for round in 0..40 {
            for _ in 0..if round % 2 == 0 { 300 } else { 3 } {
                let key = format!("{}/{}", random.random_range(0..300), random.random_range(0..20));
                let item = Item { generation: random.random_range(1..3), batch: 0, is_active: random.random_bool(0.8) };
                if away.is_none() || !half.contains(KeyHash::of(&key)) {
                    write(&mut shard, &key, if random.random_bool(0.2) { Next::Remove } else { Next::Set(item) });
                }
            }
            if round % 9 == 8 {
                match away.take() {
                    Some(cells) => shard.cells.add(half, cells),
                    None => away = Some(shard.cells.take_range(half)),
                }
            }
            let tally = shard.tally();
            for ((account, generation), change) in tally.changes_since(&earlier) {
                let sum = sums.entry((account.to_owned(), generation)).or_default();
                *sum = (sum.0 + change.all, sum.1 + change.active);
            }
            sums.retain(|_, sum| *sum != (0, 0));
            earlier = tally;
            let mut expected = BTreeMap::<_, (i32, i32)>::new();
            for (key, item) in shard.cells.iter(HashRange::ALL) {
                let sum = expected.entry((Item::account(key).unwrap().to_owned(), item.generation)).or_default();
                *sum = (sum.0 + 1, sum.1 + i32::from(item.is_active));
            }
            assert_eq!(sums, expected, "round {round}");
        }
        assert!(shard.cells.count() > 2);
        for ((account, generation), (all, _)) in sums {
            let prefix = format!("{account}/");
            let keys: Vec<_> = shard.keys_of(&prefix, generation, None).collect();
            assert!(keys.len() == all as usize && keys.is_sorted(), "{account} {generation}");
            let half = keys.len() / 2;
            assert_eq!(shard.keys_of(&prefix, generation, Some(&keys[half])).collect::<Vec<_>>(), keys[half + 1..]);
        }
    }

    #[test]
    fn a_batch_counts_each_new_key_once_until_a_range_leaves() {
        let mut shard = Shard::<Item>::default();
        let item = |is_active| Next::Set(Item { generation: 2, batch: 5, is_active });
        write(&mut shard, "a/1", item(true));
        write(&mut shard, "a/1", item(false));
        let earlier = shard.tally();
        write(&mut shard, "a/2", item(true));
        write(&mut shard, "a/2", Next::Remove);
        let tally = shard.tally();
        assert_eq!(tally.batches(..).collect::<Vec<_>>(), [(5, 2, 2)]);
        assert_eq!(tally.changes_since(&earlier).into_keys().collect::<Vec<_>>(), [("a", 2)]);
        shard.cells.take_range(HashRange::divide(2)[1]);
        assert_eq!(shard.tally().batches(..).count(), 0);
    }
}
