//! An *index* finds the keys of one account and group (`KeyedValue::group`) by something other than their names.
//!
//! The value's type computes the *terms* under which a key is found, and reports them with each change. The shard
//! stores them in the same commit (`shard/indexing.rs`). A key's *edition* lists the indexes for which its terms were
//! computed. A key with an empty edition is *unindexed*.

pub(crate) mod layout;

/// Terms beyond these bounds are not stored, and leave their key unindexed. A type must enforce lower limits itself.
const MAX_EDITION_IDS: usize = 64;
const MAX_TERMS_PER_KEY: usize = 1_024;
const MAX_TERM_BYTES: usize = 1_024;

/// One `SetTerms` has about this many bytes at most, because the shard's other commands wait for it.
const BATCH_BYTES: usize = 256 << 10;
/// In that limit, each row counts as this many further bytes.
const BATCH_BYTES_PER_ROW: usize = 48;

rafted_value::messages! {
    /// One value under which an index lists a key.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct Term {
        /// The id of the index.
        pub index: u64,
        /// The bytes by which the index is sorted. No value may be the beginning of another value of the same index.
        pub value: Vec<u8>,
    }

    /// The edition and the terms of a key. The default means that the key is unindexed.
    #[derive(Eq, Default)]
    pub struct Terms {
        /// The ids of the indexes for which the terms were computed, including those that gave no term.
        pub edition: Vec<u64>,
        /// The terms of all these indexes.
        pub terms: Vec<Term>,
    }

    /// Terms that were computed outside a change of their key.
    pub struct KeyTerms {
        /// The key.
        pub key: String,
        /// The version of the value from which the terms were computed.
        pub version: u64,
        /// The terms.
        pub terms: Terms,
    }

    /// Takes one step to begin or to end the indexing of a group.
    pub struct IndexGroup {
        /// The name of the group.
        pub group: String,
        /// Whether the group has indexes.
        pub is_indexed: bool,
    }
}

/// The effect of a key's next value on its terms.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum TermChange {
    /// The key becomes unindexed. So a change that reports nothing delays searches, but cannot make them wrong.
    #[default]
    Unknown,
    /// Nothing has changed that any index could read, even an index that is added later.
    Same,
    /// The next value has these terms.
    Set(Terms),
}

impl Terms {
    /// Sorts both lists, and drops their duplicates.
    pub fn new(mut edition: Vec<u64>, mut terms: Vec<Term>) -> Self {
        edition.sort_unstable();
        edition.dedup();
        terms.sort_unstable();
        terms.dedup();
        Self { edition, terms }
    }

    /// Returns the sorted terms, or `None` if they leave their key unindexed.
    pub(crate) fn checked(self) -> Option<Self> {
        let sorted = Self::new(self.edition, self.terms);
        let fits = (1..=MAX_EDITION_IDS).contains(&sorted.edition.len())
            && sorted.terms.len() <= MAX_TERMS_PER_KEY
            && sorted.terms.iter().all(|term| term.value.len() <= MAX_TERM_BYTES);
        fits.then_some(sorted)
    }
}

/// Divides the keys into the batches for single commands.
pub(crate) fn in_batches(keys: Vec<KeyTerms>) -> Vec<Vec<KeyTerms>> {
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for one in keys {
        let per_row = one.key.len() + BATCH_BYTES_PER_ROW;
        bytes += 2 * per_row + one.terms.terms.iter().map(|term| per_row + term.value.len()).sum::<usize>();
        batch.push(one);
        if bytes >= BATCH_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_and_keep_all_keys() {
        let terms = Terms::new(vec![1], vec![Term { index: 1, value: vec![0; BATCH_BYTES / 2] }]);
        assert_eq!(terms.clone().checked(), None);
        let batches = in_batches(vec![KeyTerms { key: "k".into(), version: 1, terms }; 5]);
        assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [2, 2, 1]);
    }
}
