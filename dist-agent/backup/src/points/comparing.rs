//! Compares the records of a new point with the digests of a chain, its *base*, and writes the differences as a layer.

use super::error::PointError;
use super::layer::{Digest, Layer, LayerWriter};
use super::merging::{Merge, Record};
use crate::store::Store;

/// A test of a record's key.
type Test<'a> = &'a dyn Fn(&[u8]) -> bool;

/// Takes records in the order of their keys. Each record of the base that is neither put nor kept is deleted.
pub(super) struct Comparison<'a> {
    base: Merge<'a>,
    /// The base's next record.
    old: Option<Record>,
    layer: LayerWriter<'a>,
    previous: Vec<u8>,
    checksum: u64,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(store: &'a dyn Store, layer: Layer, base: &[Layer]) -> Result<Self, PointError> {
        let mut base = Merge::new(store, base)?;
        let old = base.next_record()?;
        Ok(Self { base, old, layer: LayerWriter::new(store, layer), previous: Vec::new(), checksum: 0 })
    }

    /// Adds a record. Returns whether it is new or changed.
    pub(super) fn put(&mut self, key: Vec<u8>, value: &[u8]) -> Result<bool, PointError> {
        if key <= self.previous {
            return Err(PointError::of_node("its records are not in the expected order"));
        }
        self.delete_while(&|old| old < key.as_slice())?;
        let digest = Digest::of(value);
        let same = self.take_if(&|old| old == key.as_slice())?.filter(|old| old.digest == digest);
        let is_changed = same.is_none();
        if is_changed {
            self.layer.put(&key, digest, value)?;
        }
        self.checksum = self.checksum.wrapping_add(same.map_or_else(|| digest.with_key(&key), |old| old.checksum));
        self.previous = key;
        Ok(is_changed)
    }

    /// Keeps the base's next records, as long as their keys have this prefix. Returns their number.
    pub(super) fn keep(&mut self, prefix: &[u8]) -> Result<u64, PointError> {
        self.keep_while(&|old| old.starts_with(prefix), &|_| true)
    }

    /// Keeps the base's records from `start` on, up to those with the prefix `last`. Returns the number of those for
    /// which `counts` holds.
    pub(super) fn keep_range(&mut self, start: &[u8], last: &[u8], counts: Test<'_>) -> Result<u64, PointError> {
        self.delete_while(&|old| old < start)?;
        self.keep_while(&|old| old < last || old.starts_with(last), counts)
    }

    fn keep_while(&mut self, matches: Test<'_>, counts: Test<'_>) -> Result<u64, PointError> {
        let mut count = 0;
        while let Some(old) = self.take_if(matches)? {
            self.checksum = self.checksum.wrapping_add(old.checksum);
            count += u64::from(counts(&old.key));
            self.previous = old.key;
        }
        Ok(count)
    }

    pub(super) fn finish(mut self) -> Result<Layer, PointError> {
        self.delete_while(&|_| true)?;
        self.layer.finish(self.checksum)
    }

    fn delete_while(&mut self, matches: Test<'_>) -> Result<(), PointError> {
        let Some(first) = self.take_if(matches)? else { return Ok(()) };
        let mut last = first.key.clone();
        while let Some(old) = self.take_if(matches)? {
            last = old.key;
        }
        self.layer.delete(&first.key, &last)
    }

    fn take_if(&mut self, matches: Test<'_>) -> Result<Option<Record>, PointError> {
        let taken = self.old.take_if(|old| matches(&old.key));
        if taken.is_some() {
            self.old = self.base.next_record()?;
        }
        Ok(taken)
    }
}
