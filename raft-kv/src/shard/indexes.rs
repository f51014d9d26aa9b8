//! The indexes of a shard's keys (`index.rs`): their rules, and the totals of their rows (`index/layout.rs`).
//!
//! 1. The entries, the rows of editions and the totals follow the rows of terms. Only [`Indexes::write`] changes them.
//! 2. A key has a row of terms only if it has a value. The terms match that value, for each id in their edition.
//! 3. An indexed group has a *rule*, which is a hash. Below that hash, each key of the group with a value has a row of
//!    terms. The *walk* raises the hash.

mod reading;

use std::collections::BTreeMap;
use std::sync::Arc;

use rafted_value::{Table, decode, encode};

pub use self::reading::IndexReader;
use super::moves::Tracker;
use crate::hash::{KeyHash, fingerprint};
use crate::index::layout::{TermsRow, edition_key, edition_prefix, entries_prefix, key_of_terms, length, terms_key};
use crate::index::{Term, Terms};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{after_prefix, hash_of};

/// The rule of a group whose walk has ended. It is above all hashes.
pub(super) const WALKED: u64 = 1 << 32;

/// For about one in this many deleted rows, the table finds the deleted rows around it, so that later scans skip them.
/// Searches read clones of the table, so their own scans cannot record that. The table also does so for each
/// row beside a long gap, or each read of a queue's head would step over the latest batch of deletions.
const DELETIONS_PER_PROBE: u64 = 16;

/// The replicated state of a shard's indexes. Clones share it, because many queries clone the shard.
#[derive(Debug, Clone, Default)]
pub(super) struct Indexes(Arc<StoredIndexes>);

rafted_value::messages! {
    #[derive(Default)]
    pub(super) struct StoredIndexes {
        rules: IndexRules,
        /// The rules of the shard from which this one is receiving keys.
        received_rules: IndexRules,
        /// The editions that have keys, sorted by group and ids.
        editions: Vec<Edition>,
        last_number: u64,
        /// The size of all rows.
        bytes: u64,
    }

    #[derive(Default)]
    struct IndexRules { by_group: BTreeMap<String, u64> }

    struct Edition {
        group: String,
        ids: Vec<u64>,
        /// An edition that has had no keys gets a new number. So the search for one unindexed key does not step over
        /// the deleted rows of all keys that were unindexed before.
        number: u64,
        keys: u64,
    }
}

/// Derived rows that were just deleted, each with its prefix.
#[derive(Default)]
pub(super) struct Deleted(Vec<(Vec<u8>, Vec<u8>)>);

impl Deleted {
    /// Lets later scans skip these rows. If they are neighbours, the first search finds the gap of all.
    pub(super) fn find_gaps(self, table: &Table) {
        for (row, prefix) in self.0 {
            if fingerprint(&row).is_multiple_of(DELETIONS_PER_PROBE) || table.borders_long_gap(&row) {
                table.find_gap(&row, &prefix, &after_prefix(&prefix));
            }
        }
    }
}

/// A key that belongs to a group.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    key: &'a str,
    hash: KeyHash,
    group: &'a str,
    account: &'a str,
}

impl<'a> Member<'a> {
    pub(super) fn of<K: KeyedValue>(hash: KeyHash, key: &'a str) -> Option<Self> {
        let group = K::group(key)?;
        Some(Self { key, hash, group, account: K::account(key).unwrap_or_default() })
    }

    /// Returns the key to which a row of terms belongs.
    pub(super) fn of_row<K: KeyedValue>(row: &'a [u8]) -> Option<Self> {
        Self::of::<K>(hash_of(row), key_of_terms(row)?)
    }

    fn row(self) -> Vec<u8> {
        terms_key(self.hash, self.key)
    }
}

/// A write of an entry, or of a row of an edition.
struct Derived<'a> {
    /// The common beginning of the rows that are scanned together.
    prefix: Vec<u8>,
    row: Vec<u8>,
    value: &'a [u8],
    is_added: bool,
}

impl Indexes {
    pub(super) fn from_stored(stored: StoredIndexes) -> Self {
        Self(Arc::new(stored))
    }

    /// Returns `None` if there is nothing to store.
    pub(super) fn to_stored(&self) -> Option<StoredIndexes> {
        (*self.0 != StoredIndexes::default()).then(|| StoredIndexes::clone(&self.0))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.bytes
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.0.rules.by_group.is_empty() || !self.0.editions.is_empty()
    }

    /// Whether the key's group has a rule or rows. This never reads the table.
    pub(super) fn covers<K: KeyedValue>(&self, key: &str) -> bool {
        self.is_in_use()
            && K::group(key).is_some_and(|group| self.rule(group).is_some() || !self.0.editions_of(group).is_empty())
    }

    pub(super) fn rule(&self, group: &str) -> Option<u64> {
        self.0.rules.by_group.get(group).copied()
    }

    pub(super) fn set_rule(&mut self, group: &str, rule: Option<u64>) {
        let rules = &mut Arc::make_mut(&mut self.0).rules.by_group;
        match rule {
            Some(rule) => rules.insert(group.to_owned(), rule),
            None => rules.remove(group),
        };
    }

    pub(super) fn encoded_rules(&self) -> Option<Arc<[u8]>> {
        encode(&self.0.rules).ok().map(|rules| Arc::from(&rules[..]))
    }

    /// Stores the encoded rules of a move's source. `None` forgets them.
    pub(super) fn receive_rules(&mut self, rules: Option<&[u8]>) {
        Arc::make_mut(&mut self.0).received_rules = rules.and_then(|rules| decode(rules).ok()).unwrap_or_default();
    }

    /// Applies the received rules, once the shard owns the received keys. After a merge, the lower rule holds.
    pub(super) fn adopt_rules(&mut self, is_new_shard: bool) {
        let state = Arc::make_mut(&mut self.0);
        let received = std::mem::take(&mut state.received_rules).by_group;
        for (group, rule) in &mut state.rules.by_group {
            *rule = received.get(group).copied().unwrap_or(0).min(*rule);
        }
        for (group, rule) in received {
            state.rules.by_group.entry(group).or_insert(if is_new_shard { rule } else { 0 });
        }
    }

    /// Stores the terms of a changed value; `None` if they are unknown. Returns whether the key needs to be indexed.
    pub(super) fn set(
        &mut self,
        table: &mut Table,
        tracker: &mut Tracker<'_>,
        member: Member<'_>,
        terms: Option<Terms>,
    ) -> bool {
        let is_unindexed = terms.is_none() && self.rule(member.group).is_some();
        let terms = if is_unindexed { Some(Terms::default()) } else { terms };
        let old = table.get(&member.row());
        self.replace(table, tracker, member, old.as_deref(), terms.map(|terms| TermsRow { same_since: 0, terms }));
        is_unindexed
    }

    pub(super) fn remove(&mut self, table: &mut Table, tracker: &mut Tracker<'_>, member: Member<'_>) {
        let old = table.get(&member.row());
        self.replace(table, tracker, member, old.as_deref(), None);
    }

    /// Marks a key as unindexed, unless it has a row.
    pub(super) fn mark(&mut self, table: &mut Table, tracker: &mut Tracker<'_>, member: Member<'_>) {
        if table.get(&member.row()).is_none() {
            self.replace(table, tracker, member, None, Some(TermsRow::default()));
        }
    }

    /// Stores terms that were computed from the version `read`, if they still hold at the version `current`.
    ///
    /// A busy key may get a new version during each attempt, without ever reporting terms. So a failed attempt sets
    /// `same_since`, which any other change than `TermChange::Same` resets.
    pub(super) fn fill(
        &mut self,
        table: &mut Table,
        tracker: &mut Tracker<'_>,
        member: Member<'_>,
        (read, current): (u64, u64),
        terms: Terms,
        deleted: &mut Deleted,
    ) -> bool {
        let old = table.get(&member.row());
        let stored = old.as_deref().map(TermsRow::read);
        let holds = read == current || stored.as_ref().is_some_and(|stored| (1..=read).contains(&stored.same_since));
        let next = match stored {
            _ if holds => TermsRow { same_since: 0, terms },
            Some(stored) if stored.same_since == 0 && stored.terms.edition != terms.edition => {
                TermsRow { same_since: current, terms: stored.terms }
            }
            _ => return false,
        };
        self.replace_in_batch(table, tracker, member, (old.as_deref(), Some(next)), deleted);
        holds
    }

    /// Changes a key's row of terms from `old` to `new`, with everything that is derived from it. A move does not learn
    /// of this write.
    pub(super) fn write(&mut self, table: &mut Table, member: Member<'_>, old: Option<&[u8]>, new: Option<&[u8]>) {
        let mut deleted = Deleted::default();
        self.write_in_batch(table, member, (old, new), &mut deleted);
        deleted.find_gaps(table);
    }

    fn write_in_batch(
        &mut self,
        table: &mut Table,
        member: Member<'_>,
        (old, new): (Option<&[u8]>, Option<&[u8]>),
        deleted: &mut Deleted,
    ) {
        let (state, row, key_length) = (Arc::make_mut(&mut self.0), member.row(), length(member.key.len()));
        let [before, after] = [old, new].map(|value| value.map(|value| TermsRow::read(value).terms));
        let mut derived = Vec::new();
        for (own, other, is_added) in [(&before, &after, false), (&after, &before, true)] {
            let Some(own) = own else { continue };
            let differs = |term: &&Term| other.as_ref().is_none_or(|other| other.terms.binary_search(term).is_err());
            for term in own.terms.iter().filter(differs) {
                let prefix = entries_prefix(member.group, member.account, term.index);
                let row = [&prefix[..], &term.value[..], member.key.as_bytes()].concat();
                derived.push(Derived { prefix, row, value: &key_length, is_added });
            }
            if other.as_ref().is_none_or(|other| other.edition != own.edition) {
                let number = state.count(member.group, &own.edition, is_added);
                let row = edition_key(number, member.account, member.hash, member.key);
                derived.push(Derived {
                    prefix: edition_prefix(number, Some(member.account)),
                    row,
                    value: &[],
                    is_added,
                });
            }
        }
        let [freed, added] = [(old, false), (new, true)].map(|(value, is_added)| {
            let rows = derived.iter().filter(|one| one.is_added == is_added);
            let bytes: usize = rows.map(|one| one.row.len() + one.value.len()).sum();
            (bytes + value.map_or(0, |value| row.len() + value.len())) as u64
        });
        state.bytes = (state.bytes + added).saturating_sub(freed);
        let writes = derived.iter().map(|one| (&one.row[..], one.is_added.then_some(one.value)));
        if table.write_all(&mut writes.chain([(&row[..], new)]).map(|(row, value)| (Arc::<[u8]>::from(row), value))) {
            table.note_freed(old.map_or(0, <[u8]>::len) as u64);
            deleted.0.extend(derived.into_iter().filter(|one| !one.is_added).map(|one| (one.row, one.prefix)));
        }
    }

    /// Like [`Self::write`], for a key that the shard serves. An equal row is not written again.
    fn replace(
        &mut self,
        table: &mut Table,
        tracker: &mut Tracker<'_>,
        member: Member<'_>,
        old: Option<&[u8]>,
        new: Option<TermsRow>,
    ) {
        let mut deleted = Deleted::default();
        self.replace_in_batch(table, tracker, member, (old, new), &mut deleted);
        deleted.find_gaps(table);
    }

    fn replace_in_batch(
        &mut self,
        table: &mut Table,
        tracker: &mut Tracker<'_>,
        member: Member<'_>,
        (old, new): (Option<&[u8]>, Option<TermsRow>),
        deleted: &mut Deleted,
    ) {
        let new = new.as_ref().map(TermsRow::to_bytes);
        if old != new.as_deref() {
            self.write_in_batch(table, member, (old, new.as_deref()), deleted);
            tracker.mark_row(&member.row(), Some(new.as_ref().map_or(0, Vec::len)));
        }
    }
}

impl StoredIndexes {
    fn editions_of(&self, group: &str) -> &[Edition] {
        let rest = &self.editions[self.editions.partition_point(|one| one.group.as_str() < group)..];
        &rest[..rest.partition_point(|one| one.group == group)]
    }

    /// Counts one key more or less in an edition, and returns the edition's number.
    fn count(&mut self, group: &str, ids: &[u64], is_added: bool) -> u64 {
        let found = self.editions.binary_search_by(|one| (one.group.as_str(), one.ids.as_slice()).cmp(&(group, ids)));
        let at = found.unwrap_or_else(|at| {
            self.last_number += 1;
            let edition = Edition { group: group.to_owned(), ids: ids.to_vec(), number: self.last_number, keys: 0 };
            self.editions.insert(at, edition);
            at
        });
        let edition = &mut self.editions[at];
        edition.keys = if is_added { edition.keys + 1 } else { edition.keys.saturating_sub(1) };
        if edition.keys == 0 { self.editions.remove(at).number } else { edition.number }
    }
}
