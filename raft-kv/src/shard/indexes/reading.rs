//! Reads how far the keys of a shard are indexed.

use itertools::Itertools as _;
use rafted_value::Table;

use super::{Indexes, WALKED};
use crate::hash::{HashRange, KeyHash};
use crate::index::Terms;
use crate::index::layout::{TermsRow, edition_key, edition_prefix, split_edition_key, terms_key};
use crate::rows::layout::after_prefix;

/// The indexes of one replica. Only `keys`, `unindexed`, `is_complete` and `terms` may read the disk.
#[derive(Debug, Clone, Copy)]
pub struct IndexReader<'a> {
    pub(in crate::shard) indexes: &'a Indexes,
    pub(in crate::shard) table: &'a Table,
    pub(in crate::shard) served: Option<HashRange>,
}

impl<'a> IndexReader<'a> {
    /// Returns the groups that have a rule or rows, in order.
    pub fn groups(self) -> Vec<&'a str> {
        let with_rows = self.indexes.0.editions.iter().map(|edition| edition.group.as_str());
        self.indexes.0.rules.by_group.keys().map(String::as_str).merge(with_rows).dedup().collect()
    }

    /// Whether each key of the group belongs to one of the [`Self::editions`].
    pub fn is_walked(self, group: &str) -> bool {
        self.indexes.rule(group) == Some(WALKED)
    }

    /// Returns the group's editions in order, each with its number of keys. During a move, the numbers include keys
    /// that the other shard serves.
    pub fn editions(self, group: &str) -> Vec<(&'a [u64], u64)> {
        self.indexes.0.editions_of(group).iter().map(|edition| (edition.ids.as_slice(), edition.keys)).collect()
    }

    /// Returns the served keys that have an edition, optionally only those of one account. They come account by
    /// account, in the order of their hashes. `after` is the account and the key after which to begin.
    pub fn keys(
        self,
        group: &str,
        edition: &[u64],
        account: Option<&str>,
        after: Option<(&str, &str)>,
    ) -> impl Iterator<Item = String> + use<'a> {
        let found = self.indexes.0.editions_of(group).iter().find(|one| one.ids == edition);
        let keys = found.zip(self.served).map(|(found, served)| {
            let prefix = edition_prefix(found.number, account);
            let last = after.map(|(account, key)| edition_key(found.number, account, KeyHash::of(key), key));
            let (next, end) = (last.map(|last| [last, vec![0]].concat()), after_prefix(&prefix));
            served_keys(self.table, served, found.number, prefix.max(next.unwrap_or_default()), end)
        });
        keys.into_iter().flatten()
    }

    /// Returns all served keys with an empty edition. They begin with the account after `last`, and wrap around.
    pub(in crate::shard) fn unindexed(self, group: &str, last: &str) -> impl Iterator<Item = String> + use<'a> {
        let found = self.indexes.0.editions_of(group).iter().find(|one| one.ids.is_empty());
        let keys = found.map(|found| found.number).zip(self.served).map(|(number, served)| {
            let (start, middle) = (edition_prefix(number, None), after_prefix(&edition_prefix(number, Some(last))));
            let ranges = [(middle.clone(), after_prefix(&start)), (start, middle)];
            ranges.into_iter().flat_map(move |(start, end)| served_keys(self.table, served, number, start, end))
        });
        keys.into_iter().flatten()
    }

    /// Whether an index has the entries of all served keys of this group and account.
    pub fn is_complete(self, group: &str, account: &str, index: u64) -> bool {
        let mut others = self.indexes.0.editions_of(group).iter().filter(|edition| !edition.ids.contains(&index));
        self.is_walked(group) && others.all(|other| self.keys(group, &other.ids, Some(account), None).next().is_none())
    }

    /// Returns the stored terms of a key.
    pub fn terms(self, key: &str) -> Option<Terms> {
        self.table.get(&terms_key(KeyHash::of(key), key)).map(|row| TermsRow::read(&row).terms)
    }
}

/// Returns the keys in some rows of an edition. Skipping the strays of an account takes at most two seeks.
fn served_keys(
    table: &Table,
    served: HashRange,
    number: u64,
    start: Vec<u8>,
    end: Vec<u8>,
) -> impl Iterator<Item = String> + use<'_> {
    let mut rows = table.queue(&start, &end);
    std::iter::from_fn(move || {
        loop {
            let (row, _) = rows.next()?;
            let Some((account, hash, key)) = split_edition_key(&row) else { continue };
            if served.contains(hash) {
                return Some(key.to_owned());
            }
            let next = match hash < served.lower() {
                true => edition_key(number, account, served.lower(), ""),
                false => after_prefix(&edition_prefix(number, Some(account))),
            };
            rows = table.queue(&next, &end);
        }
    })
}
