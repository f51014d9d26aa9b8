//! Reads what is left of a damaged tree, and changes no file. It lists the data blocks by reading each file from its
//! start, so it needs none of the library's indexes.
//!
//! A block that cannot be corrected leaves a *hole* between its neighbours. The hole may have had a newer value for any
//! key in that range, so it hides the older runs. The file's Bloom filter clears nearly all keys that it did not have.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lsm_tree::coding::Decode as _;
use lsm_tree::file::MAGIC_BYTES;
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{Cache, Checksum, CompressionType, InternalValue, Table as DataFile};

use super::{NEWEST, call, checks};
use crate::disk::DiskFile as _;
use crate::storage::correction;
use crate::storage::engine::{Remains, Row, Unreadable};

const HEADER_BYTES: usize = Header::serialized_len();
/// The largest block in which a flipped bit is searched. The time grows with the square of the size, to some seconds.
const MAX_CORRECTED_BYTES: usize = 128 << 10;
/// After this many blocks with larger damage, a file is not searched for further flipped bits.
const MAX_FAILED_CORRECTIONS: usize = 4;
/// The cache for the Bloom filter and the index of one damaged file.
const CACHE_BYTES: u64 = 1 << 20;
/// A key above all keys of a table, including its head row.
const ABOVE_ALL: &[u8] = &[u8::MAX; 2];

/// The runs of a tree, newest first. The parts of a run are sorted, and their ranges of keys do not overlap.
pub(in crate::storage::engine) struct TreeRemains(Vec<Vec<Part>>);

/// The keys from `start` up to, but not including, `end`.
struct Part {
    start: Box<[u8]>,
    end: Box<[u8]>,
    content: Content,
}

enum Content {
    Stored {
        path: Arc<Path>,
        offset: u64,
        length: usize,
    },
    Corrected(Box<DataBlock>),
    /// The files that have lost blocks here. A file is `None` if the library cannot open it.
    Hole(Vec<Option<DataFile>>),
}

impl TreeRemains {
    pub(in crate::storage::engine) fn read(dir: &Path, damage: &mut Vec<String>) -> Self {
        let runs = checks::runs(dir).inspect_err(|error| damage.push(error.to_string()));
        let Ok(runs) = runs else {
            let mut run = Vec::new();
            add_hole(&mut run, None);
            return Self(vec![run]);
        };
        let read_run = |files: Vec<(PathBuf, u128)>| {
            let mut run = Vec::new();
            files.into_iter().for_each(|(path, _)| add_file(&mut run, &path.into(), damage));
            run
        };
        Self(runs.into_iter().map(read_run).collect())
    }
}

fn add_file(run: &mut Vec<Part>, path: &Arc<Path>, damage: &mut Vec<String>) {
    let read = File::open(path).and_then(|file| correction::read_around_errors(&file));
    let Ok((mut bytes, _)) = read.inspect_err(|error| damage.push(format!("{}: {error}", path.display()))) else {
        return add_hole(run, None);
    };
    let (mut at, mut failures, mut opened) = (0, 0, None);
    loop {
        let rest = &mut bytes[at..];
        let header = |bytes: &[u8]| Header::decode_from(&mut &*bytes).ok();
        let mut bit = None;
        if header(rest).is_none() {
            bit = correction::by_trial(rest, HEADER_BYTES, |bytes| header(bytes).is_some());
        }
        // The data blocks come first.
        if header(rest).is_some_and(|header| header.block_type != BlockType::Data) {
            return;
        }
        let length = header(rest).map(|header| HEADER_BYTES + header.data_length as usize);
        let length = length.filter(|length| *length <= rest.len());
        let block = length.and_then(|length| {
            decode(rest).or_else(|| {
                let is_tried = length <= MAX_CORRECTED_BYTES && failures < MAX_FAILED_CORRECTIONS;
                bit = is_tried.then(|| correction::by_trial(rest, length, |bytes| decode(bytes).is_some()))?;
                decode(rest)
            })
        });
        if let Some((block, length)) = block.zip(length) {
            let corrected = |bit| format!("{}, byte {}: a flipped bit was corrected", path.display(), at + bit / 8);
            damage.extend(bit.map(corrected));
            let stored = Content::Stored { path: path.clone(), offset: at as u64, length };
            add_block(run, &block, bit.map_or(stored, |_| Content::Corrected(Box::new(block.clone()))));
        } else {
            failures += 1;
            damage.push(format!("{}, byte {at}: a block is damaged", path.display()));
            add_hole(run, opened.get_or_insert_with(|| open(path)).clone());
        }
        let is_header = |next: &usize| rest[*next..].starts_with(&MAGIC_BYTES) && header(&rest[*next..]).is_some();
        let Some(next) = length.or_else(|| (1..rest.len()).find(is_header)) else { return };
        at += next;
    }
}

fn add_block(run: &mut Vec<Part>, block: &DataBlock, content: Content) {
    let Some((first, last)) = items(block).next().zip(items(block).next_back()) else { return };
    let start = Box::<[u8]>::from(&*first.key.user_key);
    if let Some(Part { end, content: Content::Hole(_), .. }) = run.last_mut() {
        end.clone_from(&start);
    }
    run.push(Part { start, end: [&last.key.user_key[..], &[0]].concat().into(), content });
}

fn add_hole(run: &mut Vec<Part>, file: Option<DataFile>) {
    if let Some(Part { content: Content::Hole(files), .. }) = run.last_mut() {
        return files.push(file);
    }
    let start = run.last().map(|before| before.end.clone()).unwrap_or_default();
    run.push(Part { start, end: ABOVE_ALL.into(), content: Content::Hole(vec![file]) });
}

fn open(path: &Path) -> Option<DataFile> {
    checks::table_of_contents(&File::open(path).ok()?).ok()?;
    let (checksum, cache) = (Checksum::from_raw(0), Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)));
    call(path, || DataFile::recover(path.to_owned(), checksum, 0, 0, cache, None, false, false, Arc::default())).ok()
}

fn decode(mut bytes: &[u8]) -> Option<DataBlock> {
    Block::from_reader(&mut bytes, CompressionType::None).ok().map(DataBlock::new)
}

fn items(block: &DataBlock) -> impl DoubleEndedIterator<Item = InternalValue> {
    block.iter().map(|item| item.materialize(block.as_slice()))
}

fn value_of(item: &InternalValue) -> Option<Arc<[u8]>> {
    (!item.is_tombstone()).then(|| Arc::from(&*item.value))
}

impl Part {
    fn block(&self) -> Option<DataBlock> {
        match &self.content {
            Content::Stored { path, offset, length } => {
                let mut bytes = vec![0; *length];
                let read = File::open(path).and_then(|file| file.read_at(&mut bytes, *offset));
                read.ok().and_then(|()| decode(&bytes))
            }
            Content::Corrected(block) => Some(DataBlock::clone(block)),
            Content::Hole(_) => None,
        }
    }

    /// Whether this part, whose block cannot be read, may have had the key.
    fn may_hide(&self, key: &[u8]) -> bool {
        let lacks_key = |file: &DataFile| {
            let found = || call(&file.path, || file.get(key, NEWEST, standard_bloom::Builder::get_hash(key)));
            !file.metadata.key_range.contains_key(key) || matches!(found(), Ok(None))
        };
        let are_cleared = |files: &[Option<DataFile>]| files.iter().all(|file| file.as_ref().is_some_and(lacks_key));
        (&*self.start..&*self.end).contains(&key)
            && !matches!(&self.content, Content::Hole(files) if are_cleared(files))
    }
}

impl Remains for TreeRemains {
    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Unreadable> {
        let parts = self.0.iter().filter_map(|run| run.get(run.partition_point(|part| *part.end <= *key)));
        for part in parts.filter(|part| *part.start <= *key) {
            match part.block().map(|block| block.point_read(key, NEWEST)) {
                Some(Some(item)) => return Ok(value_of(&item)),
                None if part.may_hide(key) => return Err(Unreadable),
                Some(None) | None => {}
            }
        }
        Ok(None)
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = Result<Row, Unreadable>> + '_> {
        Box::new(Rows { runs: &self.0, start: start.into(), end: end.into(), read: Default::default() })
    }
}

/// Reads a range in slices, each of which touches at most one part of each run.
struct Rows<'a> {
    runs: &'a [Vec<Part>],
    /// The range that is not read yet.
    start: Box<[u8]>,
    end: Box<[u8]>,
    /// The rows that were read before and after that range.
    read: [VecDeque<Result<Row, Unreadable>>; 2],
}

impl Rows<'_> {
    fn fill(&mut self, is_back: bool) {
        while self.read[usize::from(is_back)].is_empty() && self.start < self.end {
            let (mut start, mut end) = (&self.start, &self.end);
            let parts = Vec::from_iter(self.runs.iter().filter_map(|run| match is_back {
                false => run.get(run.partition_point(|part| part.end <= *start)),
                true => run[..run.partition_point(|part| part.start < *end)].last(),
            }));
            for part in &parts {
                if is_back { start = start.max(&part.start) } else { end = end.min(&part.end) }
            }
            self.read[usize::from(is_back)] = merge(&parts, start, end);
            if is_back { self.end = start.clone() } else { self.start = end.clone() }
        }
    }
}

/// Returns the rows of one slice. If rows may be missing, an error precedes and follows them.
fn merge(parts: &[&Part], start: &[u8], end: &[u8]) -> VecDeque<Result<Row, Unreadable>> {
    let (mut newest, mut holes) = (BTreeMap::<Arc<[u8]>, _>::new(), Vec::<&Part>::new());
    for part in parts.iter().filter(|part| *part.start < *end && *part.end > *start) {
        let Some(block) = part.block() else {
            holes.push(part);
            continue;
        };
        for item in items(&block).filter(|item| (start..end).contains(&&*item.key.user_key)) {
            let key = &*item.key.user_key;
            let value = || value_of(&item).filter(|_| !holes.iter().any(|hole| hole.may_hide(key)));
            newest.entry(key.into()).or_insert_with(value);
        }
    }
    let error = || holes.first().map(|_| Err(Unreadable));
    let rows = newest.into_iter().filter_map(|(key, value)| Some(Ok((key, value?))));
    error().into_iter().chain(rows).chain(error()).collect()
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, Unreadable>;

    fn next(&mut self) -> Option<Self::Item> {
        self.fill(false);
        self.read.iter_mut().find_map(VecDeque::pop_front)
    }
}

impl DoubleEndedIterator for Rows<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.fill(true);
        self.read.iter_mut().rev().find_map(VecDeque::pop_back)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::storage::engine;

    const KEYS: u16 = 400;

    #[test]
    fn damage_never_brings_back_a_replaced_or_deleted_row() {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(1));
        let files = engine::system(dir.path().to_owned(), 1 << 20).unwrap().create("t").unwrap();
        let (mut model, tree) = (BTreeMap::<Arc<[u8]>, Option<Arc<[u8]>>>::new(), dir.path().join("t"));
        for step in [1, 3, 7] {
            let value = |key: u16| (step == 1 || !key.is_multiple_of(5)).then(|| vec![step as u8; 200].into());
            let changes = Vec::from_iter((0..KEYS).step_by(step).map(|key| (key.to_be_bytes().into(), value(key))));
            files.write(&mut changes.iter().cloned().map(Ok)).unwrap();
            model.extend(changes);
        }
        let (paths, mut most_lost) = (checks::runs(&tree).unwrap().concat(), 0);
        for round in 0..24 {
            let path = &paths[round % paths.len()].0;
            let whole = fs::read(path).unwrap();
            let (mut bytes, at) = (whole.clone(), random.random_range(0..whole.len() - 8));
            let kind = round / paths.len() % 4;
            match kind {
                0 => correction::flip(&mut bytes, 8 * at),
                1 => bytes.truncate(at),
                _ => bytes[at..at + 8].fill(0xA5),
            }
            // Eight bytes may touch two blocks.
            let allowed = [0, KEYS, 55, 55][kind];
            fs::write(path, bytes).unwrap();
            let (remains, mut rows, mut lost) = (TreeRemains::read(&tree, &mut Vec::new()), Vec::new(), 0);
            for (key, value) in &model {
                match remains.get(key) {
                    Ok(found) if found == *value => rows.extend(found.map(|value| (key.clone(), value))),
                    Ok(found) => panic!("round {round}: {key:?} has {found:?}"),
                    Err(Unreadable) => lost += 1,
                }
            }
            assert!(lost <= allowed, "round {round}: {lost} rows are lost");
            let all = || remains.range(&[], ABOVE_ALL);
            assert!(all().flatten().eq(rows.clone()) && all().rev().flatten().eq(rows.into_iter().rev()), "{round}");
            assert!(lost == 0 || all().any(|row| row.is_err()), "round {round}");
            most_lost = most_lost.max(lost);
            fs::write(path, whole).unwrap();
        }
        assert!(most_lost > 0);
    }
}
