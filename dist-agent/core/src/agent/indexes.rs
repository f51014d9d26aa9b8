//! The indexes that a module declares, and the values that its index methods return.

use raft_kv::Terms;

use crate::agent::collections::key::{Key, encode};

/// The maximum number of indexes of one module.
pub const MAX_INDEXES: usize = 16;
/// The maximum number of values that one agent has in all its indexes together.
pub const MAX_INDEX_ENTRIES: usize = 1_000;
/// The maximum size of an encoded value.
pub const MAX_INDEX_VALUE_BYTES: usize = 512;

/// The declaration of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Index {
    /// The name, which is unique in its module.
    pub name: String,
    /// The description of the values' type.
    pub key_type: String,
    /// The author raises this number when the meaning of the values changes.
    pub revision: u32,
    /// The author raises this number to force a *refresh*, which replaces the entries while they are searched.
    pub refresh: u32,
    /// A hash of the method's body, or 0 if the body is not known.
    pub(crate) code: u64,
    /// Whether the values have a decimal, which releases before forms 7 have rounded to a float.
    pub(crate) has_decimals: bool,
    /// A hash of the name, the type and the revision, with a highest bit of 0. **It is a stored form.**
    pub id: u64,
}

impl Index {
    /// Declares an index whose type is known only at run time.
    pub fn new(name: &str, key_type: &str, revision: u32) -> Self {
        let id = raft_kv::fingerprint(format!("{name}\n{key_type}\n{revision}").as_bytes()) >> 1;
        Self {
            name: name.to_owned(),
            key_type: key_type.to_owned(),
            revision,
            refresh: 1,
            code: 0,
            has_decimals: false,
            id,
        }
    }

    /// Takes the place of the index in a search that uses none.
    pub fn none() -> Self {
        Self::new("-", "()", 1)
    }

    /// Sets [`Index::refresh`], which begins at 1.
    #[must_use]
    pub fn refreshed(self, refresh: u32) -> Self {
        Self { refresh, ..self }
    }

    /// Records the method's body, so that a change of it starts a refresh.
    #[must_use]
    pub fn with_code(self, body: &str) -> Self {
        Self { code: raft_kv::fingerprint(body.as_bytes()), ..self }
    }

    /// Records whether the values have a decimal. If so, rounded entries are refreshed once the forms allow exact ones.
    #[must_use]
    pub fn with_decimals(self, has_decimals: bool) -> Self {
        Self { has_decimals, ..self }
    }

    /// Returns the ids in the edition of an agent whose entries are up to date. A refresh adds a second id, which has
    /// no entries. **It is a stored form.**
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        let refreshed = || raft_kv::fingerprint(format!("{}\n{}", self.id, self.refresh).as_bytes()) >> 1;
        [Some(self.id), (self.refresh > 1).then(refreshed)].into_iter().flatten()
    }

    /// Whether an agent with this edition has the entries of this program.
    pub(crate) fn is_fresh_in(&self, edition: &[u64]) -> bool {
        self.ids().all(|id| edition.contains(&id)) && !self.has_failed_in(edition)
    }

    /// Declares an index with values of the type `K`.
    pub fn of<K: Key>(name: &str, revision: u32) -> Self {
        Self::new(name, &K::name(), revision)
    }

    /// Replaces `id` in the edition of an agent for which the index cannot be computed.
    pub(crate) fn failure_id(&self) -> u64 {
        !self.id
    }

    /// Stands beside `id` in the edition of an agent for which the index cannot be computed, but may be searched.
    /// Searches omit the agent. **It is a stored form.**
    pub(crate) fn skip_id(&self) -> u64 {
        self.id ^ 1
    }

    /// Like [`Self::skip_id`], for an unchanged agent that has kept its earlier entries. **It is a stored form.**
    pub(crate) fn stale_id(&self) -> u64 {
        self.id ^ 2
    }

    /// Stands in the edition of an agent whose decimals have all their digits. **It is a stored form.**
    pub(crate) fn exact_id(&self) -> Option<u64> {
        self.has_decimals.then_some(self.id ^ 4)
    }

    /// Whether an agent with this edition has entries that may be rounded, and that a refresh will replace.
    pub(crate) fn is_rounded_in(&self, edition: &[u64]) -> bool {
        let lacks_digits = self.exact_id().is_some_and(|id| !edition.contains(&id));
        lacks_digits && edition.contains(&self.id) && !self.has_failed_in(edition)
    }

    pub(crate) fn failure_ids(&self) -> [u64; 3] {
        [self.failure_id(), self.skip_id(), self.stale_id()]
    }

    pub(crate) fn has_failed_in(&self, edition: &[u64]) -> bool {
        self.failure_ids().iter().any(|id| edition.contains(id))
    }
}

/// Returns one hash of the code of a module's indexes.
pub(crate) fn code_of(indexes: &[Index]) -> u32 {
    let hash = |index: &Index| raft_kv::fingerprint(&[index.id.to_be_bytes(), index.code.to_be_bytes()].concat());
    indexes.iter().fold(0, |all, index| all ^ hash(index) as u32)
}

/// The indexes of a module, as this node computes them now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Current<'a> {
    pub(crate) indexes: &'a [Index],
    /// The id that the module's latest automatic refresh has added to all editions.
    pub(crate) mark: Option<u64>,
    /// Whether the node still rounds decimals, because the upgrade is not finalized.
    pub(crate) rounds_decimals: bool,
}

impl Current<'_> {
    /// Whether this node could have written each id of an edition.
    pub(crate) fn knows(self, edition: &[u64]) -> bool {
        let own =
            || self.indexes.iter().flat_map(|index| index.ids().chain(index.failure_ids()).chain(index.exact_id()));
        edition.iter().all(|id| own().chain(self.mark).any(|own| own == *id))
    }

    /// Whether an agent with this edition has the latest entries in one of the indexes.
    pub(crate) fn is_fresh(self, index: &Index, edition: &[u64]) -> bool {
        index.is_fresh_in(edition)
            && self.mark.is_none_or(|mark| edition.contains(&mark))
            && (self.rounds_decimals || !index.is_rounded_in(edition))
    }

    /// Adds the marks to terms. These must have been computed after `self` was read, or rounded ones could count as exact.
    pub(crate) fn marked(self, terms: Terms) -> Terms {
        let exact = self.indexes.iter().filter(|_| !self.rounds_decimals).filter_map(Index::exact_id);
        let marks = Vec::from_iter(exact.chain(self.mark));
        if marks.is_empty() { terms } else { Terms::new([terms.edition, marks].concat(), terms.terms) }
    }
}

/// The encoded values of one agent in one index.
#[derive(Debug, Default)]
pub struct IndexValues(pub(crate) Vec<Vec<u8>>);

impl IndexValues {
    /// Adds a value. A repeated value counts once.
    pub fn add<K: Key + ?Sized>(&mut self, value: &K) {
        self.0.push(encode(value));
    }

    /// Like [`IndexValues::add`], for a value that is already encoded.
    pub fn add_encoded(&mut self, value: Vec<u8>) {
        self.0.push(value);
    }

    /// Checks the limits, and returns the distinct values in order. `others` counts the agent's other entries.
    pub(crate) fn checked(self, others: usize) -> Result<Vec<Vec<u8>>, String> {
        let mut values = self.0;
        values.sort_unstable();
        values.dedup();
        if let Some(bytes) = values.iter().map(Vec::len).find(|bytes| *bytes > MAX_INDEX_VALUE_BYTES) {
            return Err(format!(
                "a value has {bytes} bytes, and at most {MAX_INDEX_VALUE_BYTES} are allowed: index its beginning, or \
                 a hash"
            ));
        }
        let count = others + values.len();
        if count > MAX_INDEX_ENTRIES {
            return Err(format!(
                "the agent has {count} values in its indexes, and at most {MAX_INDEX_ENTRIES} are allowed: return \
                 fewer, or make each item an agent"
            ));
        }
        Ok(values)
    }

    /// The number of values, including duplicates.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_an_index_never_changes() {
        assert_eq!(Index::of::<(String, u8)>("a", 2).id, raft_kv::fingerprint(b"a\n(String, u8)\n2") >> 1);
    }

    #[test]
    fn the_limits_count_distinct_values_of_all_indexes() {
        let twice = |bytes: usize| IndexValues(vec![vec![0; bytes]; 2]);
        assert_eq!(twice(MAX_INDEX_VALUE_BYTES).checked(MAX_INDEX_ENTRIES - 1).unwrap().len(), 1);
        assert!(twice(MAX_INDEX_VALUE_BYTES + 1).checked(0).unwrap_err().contains("513 bytes"));
        assert!(twice(1).checked(MAX_INDEX_ENTRIES).unwrap_err().contains("1001 values"));
    }
}
