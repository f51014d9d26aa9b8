//! Stores a stream of bytes as a *series* of numbered objects. All but the last have equally many bytes of the stream.
//!
//! ```text
//!   object:  SHA-256 of the object's name and the rest | a zstd frame
//! ```
//!
//! The checksum covers the name, so it also reveals an intact object in the wrong place.

use std::ops::Range;

use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};

use super::error::PointError;
use crate::store::Store;

/// A fast level, because the cluster keeps its checkpoint until the point is written.
const COMPRESSION_LEVEL: i32 = 1;
/// A long key or value is read in steps of this size.
const GROWTH_BYTES: usize = 256 << 10;

/// The names and sizes of the objects. Sizes are those before compression.
pub(super) struct Series {
    pub(super) prefix: String,
    pub(super) bytes: u64,
    pub(super) object_bytes: u64,
}

impl Series {
    pub(super) fn numbers(&self) -> Range<u64> {
        0..self.bytes.div_ceil(self.object_bytes)
    }

    pub(super) fn name(&self, number: u64) -> String {
        format!("{}-{number:06}", self.prefix)
    }

    /// Returns the verified content of an object, which is never empty.
    pub(super) fn get(&self, store: &dyn Store, number: u64) -> Result<Vec<u8>, PointError> {
        let name = self.name(number);
        let fault = |fault: &str| PointError::Damaged(format!("the object {name} is {fault}"));
        let object = store.get(&name).map_err(PointError::of_store)?.ok_or_else(|| fault("missing"))?;
        let length = (self.bytes - number * self.object_bytes).min(self.object_bytes) as usize;
        object
            .split_at_checked(SHA256_OUTPUT_LEN)
            .filter(|(stored, frame)| *stored == checksum(&name, frame).as_ref())
            .and_then(|(_, frame)| zstd::bulk::decompress(frame, length).ok())
            .filter(|content| content.len() == length)
            .ok_or_else(|| fault("damaged"))
    }
}

fn checksum(name: &str, frame: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(name.as_bytes());
    context.update(frame);
    context.finish()
}

pub(super) struct SeriesWriter<'a> {
    store: &'a dyn Store,
    written: Series,
    stored_bytes: u64,
    buffer: Vec<u8>,
}

impl<'a> SeriesWriter<'a> {
    pub(super) fn new(store: &'a dyn Store, empty: Series) -> Self {
        Self { store, written: empty, stored_bytes: 0, buffer: Vec::new() }
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<(), PointError> {
        while let Some((end, rest)) = bytes.split_at_checked(self.written.object_bytes as usize - self.buffer.len()) {
            self.buffer.extend_from_slice(end);
            self.put()?;
            bytes = rest;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns the length of the stream, and the total size of its objects.
    pub(super) fn finish(mut self) -> Result<(u64, u64), PointError> {
        if !self.buffer.is_empty() {
            self.put()?;
        }
        Ok((self.written.bytes, self.stored_bytes))
    }

    fn put(&mut self) -> Result<(), PointError> {
        let name = self.written.name(self.written.numbers().end);
        let frame = zstd::bulk::compress(&self.buffer, COMPRESSION_LEVEL).map_err(PointError::of_store)?;
        let object = [checksum(&name, &frame).as_ref(), frame.as_slice()].concat();
        self.store.put(&name, &object).map_err(PointError::of_store)?;
        self.written.bytes += self.buffer.len() as u64;
        self.stored_bytes += object.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

/// Fetches objects when they are needed, and keeps only the last one.
pub(super) struct SeriesReader<'a> {
    store: &'a dyn Store,
    series: Series,
    pub(super) position: u64,
    number: Option<u64>,
    content: Vec<u8>,
}

impl<'a> SeriesReader<'a> {
    pub(super) fn new(store: &'a dyn Store, series: Series) -> Self {
        Self { store, series, position: 0, number: None, content: Vec::new() }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.position == self.series.bytes
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], PointError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn bytes(&mut self, length: u32) -> Result<Vec<u8>, PointError> {
        // The length may be wrong, so the buffer grows only as fast as objects are found.
        let mut bytes = Vec::new();
        while bytes.len() < length as usize {
            let filled = bytes.len();
            bytes.resize((length as usize).min(filled + GROWTH_BYTES), 0);
            self.fill(&mut bytes[filled..])?;
        }
        Ok(bytes)
    }

    pub(super) fn malformed(&self) -> PointError {
        PointError::Damaged(format!("the objects {}-* cannot be parsed at byte {}", self.series.prefix, self.position))
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), PointError> {
        if self.position + bytes.len() as u64 > self.series.bytes {
            return Err(self.malformed());
        }
        let mut filled = 0;
        while filled < bytes.len() {
            let number = self.position / self.series.object_bytes;
            if self.number != Some(number) {
                self.content = self.series.get(self.store, number)?;
                self.number = Some(number);
            }
            let rest = &self.content[(self.position % self.series.object_bytes) as usize..];
            let length = rest.len().min(bytes.len() - filled);
            bytes[filled..filled + length].copy_from_slice(&rest[..length]);
            filled += length;
            self.position += length as u64;
        }
        Ok(())
    }
}
