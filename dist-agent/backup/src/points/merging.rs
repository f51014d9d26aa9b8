//! Merges the layers of a chain into the records of its last point. For each key, the newest layer wins.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::error::PointError;
use super::layer::{Change, Digest, Layer, LayerReader};
use crate::store::Store;

/// A record without its value.
pub(super) struct Record {
    pub(super) key: Vec<u8>,
    pub(super) digest: Digest,
    pub(super) checksum: u64,
    age: usize,
    position: u64,
}

/// The next change of a layer, after its key and the layer's age.
type Head = (Vec<u8>, usize, Change);

pub(super) struct Merge<'a> {
    /// The newest layer comes first. The position of a layer is its *age*.
    layers: Vec<LayerReader<'a>>,
    heads: BinaryHeap<Reverse<Head>>,
    /// For each age, the key up to which that layer's latest deletion reaches.
    deletions: BTreeMap<usize, Vec<u8>>,
    /// The key of the previous change. No key is empty.
    previous: Vec<u8>,
    point: Layer,
    checksum: u64,
}

impl<'a> Merge<'a> {
    pub(super) fn new(store: &'a dyn Store, chain: &[Layer]) -> Result<Self, PointError> {
        let mut merge = Self {
            layers: chain.iter().rev().map(|layer| LayerReader::new(store, layer)).collect::<Result<_, _>>()?,
            heads: BinaryHeap::new(),
            deletions: BTreeMap::new(),
            previous: Vec::new(),
            point: chain.last().cloned().unwrap_or_default(),
            checksum: 0,
        };
        (0..chain.len()).try_for_each(|age| merge.advance(age))?;
        Ok(merge)
    }

    /// Returns `None` only after it has returned exactly the records from which the point was written.
    pub(super) fn next_record(&mut self) -> Result<Option<Record>, PointError> {
        while let Some(Reverse((key, age, change))) = self.heads.pop() {
            self.advance(age)?;
            let is_newest = key != self.previous;
            self.previous.clone_from(&key);
            let (digest, position) = match change {
                Change::Put { digest, position } => (digest, position),
                Change::Deletion { last } => {
                    self.deletions.insert(age, last);
                    continue;
                }
            };
            if is_newest && !self.is_deleted(&key, age) {
                let checksum = digest.with_key(&key);
                self.checksum = self.checksum.wrapping_add(checksum);
                return Ok(Some(Record { key, digest, checksum, age, position }));
            }
        }
        if self.checksum == self.point.checksum { Ok(None) } else { Err(self.damaged("do not match their checksum")) }
    }

    pub(super) fn value(&mut self, record: &Record) -> Result<Vec<u8>, PointError> {
        self.layers[record.age].value(record.digest, record.position)
    }

    pub(super) fn damaged(&self, fault: &str) -> PointError {
        PointError::Damaged(format!("the records of the point in {} {fault}", self.point.folder))
    }

    fn is_deleted(&mut self, key: &[u8], age: usize) -> bool {
        while let Some(newest) = self.deletions.first_entry() {
            if key <= newest.get().as_slice() {
                return *newest.key() < age;
            }
            newest.remove();
        }
        false
    }

    fn advance(&mut self, age: usize) -> Result<(), PointError> {
        if let Some((key, change)) = self.layers[age].next_change()? {
            self.heads.push(Reverse((key, age, change)));
        }
        Ok(())
    }
}
