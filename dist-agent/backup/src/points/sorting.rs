//! Sorts the idempotency keys of a keyspace. Nodes send them in an order that changes whenever a shard splits.
//!
//! Each time the buffer is full, it is sorted and appended to a temporary file as a *run*. The runs are then merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::ops::Range;

use super::error::PointError;
use crate::syncing::SyncingWriter;

const MAX_BUFFER_BYTES: usize = if cfg!(test) { 2 << 10 } else { 32 << 20 };
/// The memory that an entry needs in addition to its key and value.
const OVERHEAD_BYTES: usize = 100;

/// Receives a key and its value.
type Output<'a> = &'a mut dyn FnMut(Vec<u8>, Vec<u8>) -> Result<(), PointError>;

#[derive(Default)]
pub(super) struct Sorter {
    buffer: Vec<(Vec<u8>, Vec<u8>)>,
    buffer_bytes: usize,
    file: Option<File>,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub(super) fn add(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), PointError> {
        if self.buffer_bytes >= MAX_BUFFER_BYTES {
            let file = self.file.take().map_or_else(tempfile::tempfile, Ok).map_err(failed)?;
            self.write_run(&file).map_err(failed)?;
            self.file = Some(file);
        }
        self.buffer_bytes += key.len() + value.len() + OVERHEAD_BYTES;
        self.buffer.push((key, value));
        Ok(())
    }

    /// Passes on all entries, sorted by key. Entries with equal keys keep their order.
    pub(super) fn finish(mut self, output: Output<'_>) -> Result<(), PointError> {
        let Some(file) = self.file.take() else {
            return self.take_sorted().into_iter().try_for_each(|(key, value)| output(key, value));
        };
        self.write_run(&file).map_err(failed)?;
        let mut runs = Vec::from_iter(self.runs.into_iter().map(|rest| BufReader::new(Run { file: &file, rest })));
        let mut heads = BinaryHeap::new();
        for (at, run) in runs.iter_mut().enumerate() {
            heads.push(Reverse((read_field(run)?, at)));
        }
        while let Some(Reverse((key, at))) = heads.pop() {
            let run = &mut runs[at];
            output(key, read_field(run)?)?;
            if !run.fill_buf().map_err(failed)?.is_empty() {
                heads.push(Reverse((read_field(run)?, at)));
            }
        }
        Ok(())
    }

    fn take_sorted(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.buffer.sort_by(|one, other| one.0.cmp(&other.0));
        self.buffer_bytes = 0;
        std::mem::take(&mut self.buffer)
    }

    fn write_run(&mut self, mut file: &File) -> io::Result<()> {
        let mut out = BufWriter::new(SyncingWriter::new(file));
        let start = file.stream_position()?;
        for field in self.take_sorted().into_iter().flat_map(|(key, value)| [key, value]) {
            out.write_all(&(field.len() as u32).to_le_bytes())?;
            out.write_all(&field)?;
        }
        out.flush()?;
        self.runs.push(start..file.stream_position()?);
        Ok(())
    }
}

struct Run<'a> {
    file: &'a File,
    rest: Range<u64>,
}

impl Read for Run<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.seek(SeekFrom::Start(self.rest.start))?;
        let length = self.file.take(self.rest.end - self.rest.start).read(buffer)?;
        self.rest.start += length as u64;
        Ok(length)
    }
}

fn read_field(run: &mut BufReader<Run<'_>>) -> Result<Vec<u8>, PointError> {
    let mut length = [0; size_of::<u32>()];
    run.read_exact(&mut length).map_err(failed)?;
    let mut field = vec![0; u32::from_le_bytes(length) as usize];
    run.read_exact(&mut field).map_err(failed)?;
    Ok(field)
}

fn failed(error: io::Error) -> PointError {
    let reason = format!("the idempotency keys need a temporary file: {error}; set TMPDIR to a folder with room");
    PointError::of(&std::env::temp_dir().to_string_lossy(), &reason)
}
