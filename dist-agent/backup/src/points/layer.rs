//! The format of a layer. It has two series of objects, so that a new point can read the digests without the values.
//!
//! ```text
//!   index:     puts and deletions, sorted by key, and without overlaps
//!   put:       key | 0 | length of the value u32 | digest of the value
//!   deletion:  first key | 1 | last key
//!   key:       length u32 | bytes
//!   values:    the values of the puts, in their order
//! ```
//!
//! The numbers are little-endian. A deletion covers a range, so trimming or removing a collection needs one entry.

use std::collections::BTreeMap;

use dist_agent_core::agents::CELL_VERSIONS;
use raft_kv::fingerprint;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};

use super::error::PointError;
use super::objects::{Series, SeriesReader, SeriesWriter};
use crate::store::{MAX_OBJECT_BYTES, Store};

/// Increase this number whenever an older program would misread the objects or records.
const FORMAT: u32 = 1;

const PUT: u8 = 0;
const DELETION: u8 = 1;

const DIGEST_BYTES: usize = 16;

/// An object of values is this many times as large as an object of the index.
const OBJECT_RATIO: u64 = 4;

/// Describes the objects of one point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub(super) format: u32,
    pub folder: String,
    /// The total size of the stored objects. The other sizes are those before compression.
    pub bytes: u64,
    pub(super) object_bytes: u64,
    pub(super) index_bytes: u64,
    pub(super) value_bytes: u64,
    /// The sum of [`Digest::with_key`] over all records of the point, including those in earlier layers.
    pub(super) checksum: u64,
    /// The highest version among the point's blocks of agents.
    pub(super) cell_version: Option<u64>,
    /// Tells the next point which values it need not fetch.
    #[serde(default, skip_serializing_if = "Marks::is_empty")]
    pub(super) marks: Marks,
}

/// The shards of each keyspace, in the order of their hashes.
pub type Marks = BTreeMap<String, Vec<Mark>>;

/// The state of a shard at a point's checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The shard's last hash.
    pub upper: u32,
    /// Each later change has a higher version.
    pub version: u64,
    /// While the shard has this stamp, none of its values has changed.
    pub stamp: u64,
}

impl Layer {
    pub(super) fn new(folder: &str, object_bytes: u64) -> Self {
        Self { format: FORMAT, folder: folder.to_owned(), object_bytes, ..Self::default() }
    }

    /// Returns the names of all objects.
    pub fn objects(&self) -> impl Iterator<Item = String> + use<> {
        self.series().into_iter().flat_map(|series| series.numbers().map(move |number| series.name(number)))
    }

    /// Returns the index and the values.
    pub(super) fn series(&self) -> [Series; 2] {
        [("index", self.index_bytes, OBJECT_RATIO), ("values", self.value_bytes, 1)].map(|(name, bytes, ratio)| {
            Series { prefix: format!("{}{name}", self.folder), bytes, object_bytes: (self.object_bytes / ratio).max(1) }
        })
    }

    /// The memory that a [`LayerReader`] needs.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.series().iter().map(|series| series.bytes.min(series.object_bytes)).sum()
    }

    /// Whether a writer can have produced these sizes. Readers allocate memory and name objects according to them.
    pub(crate) fn has_possible_sizes(&self) -> bool {
        let [index, values] = self.series().map(|series| series.numbers().end);
        // Each object begins with its checksum.
        let has_room = index.saturating_add(values) <= self.bytes / SHA256_OUTPUT_LEN as u64;
        self.format > FORMAT || (has_room && self.object_bytes <= MAX_OBJECT_BYTES as u64)
    }

    pub(super) fn check_format(&self) -> Result<(), PointError> {
        let reason = match self.cell_version.filter(|version| !CELL_VERSIONS.contains(version)) {
            _ if self.format > FORMAT => format!("format {}, and this program reads {FORMAT}", self.format),
            Some(version) => format!("agents of version {version}, and this program reads {CELL_VERSIONS:?}"),
            None => return Ok(()),
        };
        Err(PointError::of(&self.folder, &format!("the point has {reason}: use the program that wrote it")))
    }
}

/// Identifies a value. The hash is cryptographic, because a collision would hide a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Digest {
    length: u32,
    hash: [u8; DIGEST_BYTES],
}

impl Digest {
    pub(super) fn of(value: &[u8]) -> Self {
        let mut hash = [0; DIGEST_BYTES];
        if value.len() <= DIGEST_BYTES {
            // A short value is its own hash, which compresses better.
            hash[..value.len()].copy_from_slice(value);
        } else {
            hash.copy_from_slice(&digest(&SHA256, value).as_ref()[..DIGEST_BYTES]);
        }
        Self { length: value.len() as u32, hash }
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        [&self.length.to_le_bytes()[..], &self.hash[..]].concat()
    }

    /// Returns the checksum of a record.
    pub(super) fn with_key(self, key: &[u8]) -> u64 {
        fingerprint(&[&self.length.to_le_bytes()[..], &self.hash[..], key].concat())
    }
}

/// An entry of an index, without its key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Put { digest: Digest, position: u64 },
    Deletion { last: Vec<u8> },
}

pub(super) struct LayerWriter<'a> {
    layer: Layer,
    index: SeriesWriter<'a>,
    values: SeriesWriter<'a>,
}

impl<'a> LayerWriter<'a> {
    pub(super) fn new(store: &'a dyn Store, layer: Layer) -> Self {
        let [index, values] = layer.series().map(|series| SeriesWriter::new(store, series));
        Self { layer, index, values }
    }

    pub(super) fn put(&mut self, key: &[u8], digest: Digest, value: &[u8]) -> Result<(), PointError> {
        self.key(key)?;
        self.index.write(&[PUT])?;
        self.index.write(&digest.to_bytes())?;
        self.values.write(value)
    }

    pub(super) fn delete(&mut self, first: &[u8], last: &[u8]) -> Result<(), PointError> {
        self.key(first)?;
        self.index.write(&[DELETION])?;
        self.key(last)
    }

    pub(super) fn finish(self, checksum: u64) -> Result<Layer, PointError> {
        let ((index_bytes, of_index), (value_bytes, of_values)) = (self.index.finish()?, self.values.finish()?);
        Ok(Layer { bytes: of_index + of_values, index_bytes, value_bytes, checksum, ..self.layer })
    }

    fn key(&mut self, key: &[u8]) -> Result<(), PointError> {
        self.index.write(&(key.len() as u32).to_le_bytes())?;
        self.index.write(key)
    }
}

pub(super) struct LayerReader<'a> {
    index: SeriesReader<'a>,
    values: SeriesReader<'a>,
    /// The position of the next put's value.
    position: u64,
}

impl<'a> LayerReader<'a> {
    pub(super) fn new(store: &'a dyn Store, layer: &Layer) -> Result<Self, PointError> {
        layer.check_format()?;
        let [index, values] = layer.series().map(|series| SeriesReader::new(store, series));
        Ok(Self { index, values, position: 0 })
    }

    pub(super) fn next_change(&mut self) -> Result<Option<(Vec<u8>, Change)>, PointError> {
        if self.index.is_at_end() {
            return Ok(None);
        }
        let key = self.key()?;
        let change = match self.index.array::<1>()? {
            [PUT] => {
                let digest = Digest { length: u32::from_le_bytes(self.index.array()?), hash: self.index.array()? };
                let position = self.position;
                self.position += u64::from(digest.length);
                Change::Put { digest, position }
            }
            [DELETION] => Change::Deletion { last: self.key()? },
            _ => return Err(self.index.malformed()),
        };
        Ok(Some((key, change)))
    }

    pub(super) fn value(&mut self, digest: Digest, position: u64) -> Result<Vec<u8>, PointError> {
        self.values.position = position;
        self.values.bytes(digest.length)
    }

    fn key(&mut self) -> Result<Vec<u8>, PointError> {
        let length = u32::from_le_bytes(self.index.array()?);
        self.index.bytes(length)
    }
}
