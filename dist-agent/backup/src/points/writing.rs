//! Takes the blocks of a backup apart into records (`layout.rs`).

use std::mem::take;

use dist_agent_core::agents::saved_rows::{MissingPart, missing_parts};
use dist_agent_core::agents::{CELL_VERSIONS, MAX_RESTORED_BYTES, too_large};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::RowBatch;

use super::comparing::Comparison;
use super::error::PointError;
use super::layer::{Layer, Marks};
use super::layout::*;
use super::pieces::{self, MAX_WHOLE_BYTES};
use super::sorting::Sorter;
use crate::Counts;
use crate::Error;
use crate::format::Block;
use crate::store::Store;
use crate::value_page::{Item, ValuePage};

/// The maximum length of [`Written::not_restorable`].
const MAX_NAMED_AGENTS: usize = 1_000;

/// Receives a page of rows.
pub type Pages<'a> = &'a mut dyn FnMut(RowBatch) -> Result<(), Error>;

/// The data of one checkpoint.
pub trait Blocks {
    /// Takes the marks of the base, before the first block.
    fn compare_with(&mut self, _marks: Marks) {}

    /// Returns the blocks from `Moment` to `End`, except for `Rows`.
    fn next_block(&mut self) -> Result<Block, Error>;

    /// After the block of a keyspace, returns the pages that replace its blocks of values. Adds to `marks` at their end.
    fn next_page(&mut self, _marks: &mut Marks) -> Result<Option<ValuePage>, Error> {
        Ok(None)
    }

    /// Returns the parts of an agent whose rows are not in its cell, sorted by number.
    fn parts(&self, cell: &[u8]) -> Vec<MissingPart> {
        missing_parts(cell)
    }

    /// Reads the rows of such a part.
    fn rows(&mut self, agent: &str, stamp: u64, page: Pages<'_>) -> Result<(), Error>;
}

/// A point whose objects are all stored.
#[derive(Debug)]
pub struct Written {
    pub layer: Layer,
    /// The content of the whole point, changed or not.
    pub counts: Counts,
    /// The agents that a restore would refuse, each with the reason.
    pub not_restorable: Vec<String>,
}

pub(super) fn write(
    store: &dyn Store,
    layer: Layer,
    base: &[Layer],
    source: &mut dyn Blocks,
) -> Result<Written, PointError> {
    let mut writer = Writer {
        records: Comparison::new(store, layer, base)?,
        keyspace: Vec::new(),
        requests: Sorter::default(),
        types: Vec::new(),
        stamps: Vec::new(),
        cell_version: None,
        counts: Counts::default(),
        not_restorable: Vec::new(),
    };
    if let Some(base) = base.last().filter(|base| !base.marks.is_empty()) {
        source.compare_with(base.marks.clone());
        writer.cell_version = base.cell_version;
    }
    let mut marks = Marks::new();
    loop {
        let block = source.next_block()?;
        writer.counts.add(&block, None);
        writer.add(&block, source)?;
        while let Some(page) = source.next_page(&mut marks)? {
            writer.add_page(page, source)?;
        }
        if block == Block::End {
            let Writer { records, cell_version, counts, not_restorable, .. } = writer;
            // The next point must see these agents again, to report them.
            marks.retain(|name, _| name != AGENTS_KEYSPACE || not_restorable.is_empty());
            return Ok(Written { layer: Layer { cell_version, marks, ..records.finish()? }, counts, not_restorable });
        }
    }
}

struct Writer<'a> {
    records: Comparison<'a>,
    /// The prefix of the current keyspace's records.
    keyspace: Vec<u8>,
    requests: Sorter,
    /// The header that a reader has for typed pages at this position.
    types: Vec<u8>,
    /// The stamps of the rows since the last typed value. A key has one for its rows, and one for a large value.
    stamps: Vec<u64>,
    cell_version: Option<u64>,
    counts: Counts,
    not_restorable: Vec<String>,
}

impl Writer<'_> {
    fn add(&mut self, block: &Block, source: &mut dyn Blocks) -> Result<(), PointError> {
        match block {
            Block::Moment { .. } => self.put(vec![MOMENT], &block.to_bytes()),
            Block::Quotas(quotas) => {
                quotas.iter().try_for_each(|(name, limits)| self.put(with_text(vec![QUOTA], name), limits))
            }
            Block::Keyspace { name, .. } => self.begin_keyspace(name, block),
            Block::TypedKeyspace { name, page } => {
                self.types = split_page(page).ok_or_else(unknown)?.0.to_vec();
                self.begin_keyspace(name, block)
            }
            Block::Keys { keys, .. } => keys.iter().try_for_each(|(key, value)| self.add_key(key, value, None)),
            Block::ExpiringKeys { keys, .. } => {
                keys.iter().try_for_each(|(key, value, expiry)| self.add_key(key, value, *expiry))
            }
            Block::Agents { version, agents } => {
                self.expect_cells(*version)?;
                agents.iter().try_for_each(|(agent, cell)| self.add_agent(agent, cell, source))
            }
            Block::Requests { requests, .. } => {
                requests.iter().try_for_each(|(name, content)| self.add_request(name, content.ok_or_else(unknown)?))
            }
            Block::TypedKeys { page, .. } => {
                let (types, entries) = split_page(page).ok_or_else(unknown)?;
                for (name, content) in RowBatch(entries.to_vec()).iter() {
                    self.add_typed(types, name, content.ok_or_else(unknown)?)?;
                }
                Ok(())
            }
            Block::Rows { .. } => Err(PointError::of_node("it has rows that were not requested")),
            Block::End => self.put_requests(),
        }
    }

    fn add_page(&mut self, page: ValuePage, source: &mut dyn Blocks) -> Result<(), PointError> {
        let (is_agents, mut count) = (page.cell_version.is_some(), page.items.len() as u64);
        page.cell_version.map_or(Ok(()), |version| self.expect_cells(version))?;
        if page.is_skipped {
            let [start, last] = [page.lower, page.upper].map(|hash| join(&self.keyspace, ITEM, &hash.to_be_bytes()));
            let is_value = |key: &[u8]| matches!(split_text(&key[start.len()..]), Some((_, [AGENT | KEY])));
            count += self.records.keep_range(&start, &last, &is_value)?;
        }
        for Item { key, version, value, expiry } in page.items {
            let item = item_prefix(&self.keyspace, &key);
            match (self.records.put(version_key(&item), &version.to_le_bytes())?, value) {
                (_, Some(cell)) if is_agents => self.add_agent(&key, &cell, source)?,
                (_, Some(value)) => self.add_key(&key, &value, expiry)?,
                (false, None) => _ = self.records.keep(&item)?,
                (true, None) => return Err(PointError::Diverged(key)),
            }
        }
        *if is_agents { &mut self.counts.agents } else { &mut self.counts.keys } += count;
        Ok(())
    }

    /// This program could not find the rows of agents with an unknown version.
    fn expect_cells(&mut self, version: u64) -> Result<(), PointError> {
        if !CELL_VERSIONS.contains(&version) {
            let reason = format!("its agents have version {version}, and this program reads {CELL_VERSIONS:?}");
            return Err(PointError::of_node(&reason));
        }
        self.cell_version = self.cell_version.max(Some(version));
        Ok(())
    }

    fn begin_keyspace(&mut self, name: &str, head: &Block) -> Result<(), PointError> {
        self.put_requests()?;
        self.keyspace = with_text(vec![KEYSPACE], name);
        self.put(join(&self.keyspace, HEAD, &[]), &head.to_bytes())
    }

    fn add_key(&mut self, key: &str, value: &[u8], expiry: Option<u64>) -> Result<(), PointError> {
        let item = item_prefix(&self.keyspace, key);
        self.put_value(&item, KEY, &[&expiry.unwrap_or(NO_EXPIRY).to_le_bytes()[..], value].concat())
    }

    fn add_agent(&mut self, agent: &str, cell: &[u8], source: &mut dyn Blocks) -> Result<(), PointError> {
        if cell.is_empty() || cell.len() > MAX_RESTORED_BYTES {
            self.report(format!("{agent}: {}", too_large(cell.len())));
        }
        let item = item_prefix(&self.keyspace, agent);
        for MissingPart { number, stamp, count } in source.parts(cell) {
            let part = join(&item, PART, &number.max(VERSION_PART + 1).to_be_bytes());
            // Each change of the rows draws a new stamp, also in a rewind, or in a new agent with the same key.
            let found = match self.put_stamp(&part, stamp, count)? {
                true => self.fetch_rows(&part, agent, stamp, source)?,
                false => self.records.keep(&part)?,
            };
            if found != count {
                self.report(format!("{agent}: the nodes have sent {found} of its {count} rows"));
            }
        }
        self.put_value(&item, AGENT, cell)
    }

    fn fetch_rows(&mut self, part: &[u8], agent: &str, stamp: u64, source: &mut dyn Blocks) -> Result<u64, PointError> {
        let (mut count, mut damage) = (0, None);
        let fetched = source.rows(agent, stamp, &mut |page| {
            let added = self.put_rows(part, &page);
            // The caller must recognize a damaged base, but a `Error` has only the text.
            if let Err(PointError::Damaged(fault)) = &added {
                damage = Some(fault.clone());
            }
            count += added?;
            Ok(())
        });
        fetched.map_err(|error| damage.map_or(PointError::Other(error), PointError::Damaged))?;
        Ok(count)
    }

    fn add_typed(&mut self, types: &[u8], name: &[u8], content: &[u8]) -> Result<(), PointError> {
        let kind = match name.first().copied() {
            Some(RECEIPT_ENTRY | WINDOW_ENTRY) => return self.add_request(name, content),
            Some(kind @ (ROWS_ENTRY | VALUE_ENTRY | STAGED_VALUE_ENTRY)) => kind,
            _ => return Err(unknown()),
        };
        let key = name.get(1 + HASH_BYTES..).and_then(|key| str::from_utf8(key).ok()).ok_or_else(unknown)?;
        let item = item_prefix(&self.keyspace, key);
        if kind == ROWS_ENTRY {
            return self.add_typed_rows(&item, content);
        }
        self.stamps.clear();
        if self.types != types {
            self.types = types.to_vec();
            self.put(join(&item, TYPES, &[]), types)?;
        }
        self.put_value(&item, TYPED, &join(&[], kind, content))
    }

    fn add_typed_rows(&mut self, item: &[u8], content: &[u8]) -> Result<(), PointError> {
        let (stamp, rows) = content.split_first_chunk().ok_or_else(unknown)?;
        let stamp = u64::from_le_bytes(*stamp);
        let is_new = self.stamps.last() != Some(&stamp);
        self.stamps.extend(is_new.then_some(stamp));
        let part = join(item, PART, &(self.stamps.len() as u64).to_be_bytes());
        if is_new {
            self.put_stamp(&part, stamp, 0)?;
        }
        self.put_rows(&part, &RowBatch(rows.to_vec())).map(drop)
    }

    fn add_request(&mut self, name: &[u8], content: &[u8]) -> Result<(), PointError> {
        self.requests.add(request_key(name).ok_or_else(unknown)?, content.to_vec())
    }

    fn put_requests(&mut self) -> Result<(), PointError> {
        let (mut previous, mut repetition) = (Vec::<u8>::new(), 0_u32);
        take(&mut self.requests).finish(&mut |request, content| {
            repetition = if request == previous { repetition + 1 } else { 0 };
            let mut key = join(&self.keyspace, REQUEST, &request);
            key.extend(repetition.to_be_bytes());
            previous = request;
            self.put(key, &content)
        })
    }

    /// Returns whether the part is new or changed.
    fn put_stamp(&mut self, part: &[u8], stamp: u64, count: u64) -> Result<bool, PointError> {
        self.records.put(join(part, STAMP, &[]), [stamp, count].map(u64::to_le_bytes).as_flattened())
    }

    fn put_rows(&mut self, part: &[u8], rows: &RowBatch) -> Result<u64, PointError> {
        let mut count = 0;
        for (key, row) in rows.iter() {
            self.put(join(part, ROW, key), row.ok_or_else(unknown)?)?;
            count += 1;
        }
        Ok(count)
    }

    fn put_value(&mut self, item: &[u8], tag: u8, value: &[u8]) -> Result<(), PointError> {
        if value.len() <= MAX_WHOLE_BYTES {
            return self.put(join(item, tag, &[]), value);
        }
        let (pieces, list) = pieces::cut(value);
        pieces.into_iter().try_for_each(|(digest, piece)| self.put(join(item, PIECE, &digest), piece))?;
        self.put(join(item, tag, &[]), &list)
    }

    fn put(&mut self, key: Vec<u8>, value: &[u8]) -> Result<(), PointError> {
        self.records.put(key, value).map(drop)
    }

    fn report(&mut self, fault: String) {
        if self.not_restorable.len() < MAX_NAMED_AGENTS {
            self.not_restorable.push(fault);
        }
    }
}

fn unknown() -> PointError {
    PointError::of_node("a page cannot be parsed")
}
