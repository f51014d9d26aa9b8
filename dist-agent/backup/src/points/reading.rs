//! Puts the records of a point (`layout.rs`) together into the blocks of a backup.

use std::collections::VecDeque;
use std::mem::take;

use dist_agent_core::agents::CELL_VERSION;
use raft_kv::RowBatch;

use super::error::PointError;
use super::layer::Layer;
use super::layout::*;
use super::merging::Merge;
use super::pieces::assemble;
use crate::format::{Block, SavedKey};
use crate::store::Store;

// Blocks have about the sizes that nodes give them. A larger item gets a block of its own.
pub(super) const BLOCK_BYTES: usize = 256 << 10;
const ITEMS_PER_BLOCK: usize = 512;
const QUOTAS_PER_BLOCK: usize = 200;

pub struct Reader<'a> {
    records: Merge<'a>,
    blocks: Assembly,
}

impl<'a> Reader<'a> {
    pub(super) fn new(store: &'a dyn Store, chain: &[Layer]) -> Result<Self, PointError> {
        Ok(Self { records: Merge::new(store, chain)?, blocks: Assembly::default() })
    }

    /// Returns the blocks from `Moment` to `End`. Only `End` proves that the point is complete.
    pub fn next_block(&mut self) -> Result<Block, PointError> {
        loop {
            if let Some(block) = self.blocks.finished.pop_front() {
                return Ok(block);
            }
            match self.records.next_record()? {
                Some(record) => {
                    let value = self.records.value(&record)?;
                    self.blocks.add(&record.key, value).ok_or_else(|| self.records.damaged("cannot be parsed"))?;
                }
                None => self.blocks.add_block(Block::End),
            }
        }
    }
}

#[derive(Default)]
struct Assembly {
    finished: VecDeque<Block>,
    pending: Pending,
    keyspace: String,
    /// The header of the pages, if the keyspace is typed.
    types: Option<Vec<u8>>,
    /// The stamp of the current part, and those of its rows that are in no block yet.
    stamp: u64,
    rows: RowBatch,
    /// The pieces of the next value.
    pieces: Vec<Vec<u8>>,
}

/// The items that are in no block yet.
#[derive(Default)]
struct Pending {
    quotas: Vec<(String, Vec<u8>)>,
    keys: Vec<SavedKey>,
    agents: Vec<(String, Vec<u8>)>,
    /// Requests, or any entries of a typed keyspace.
    entries: RowBatch,
    typed_values: u64,
    items: usize,
    bytes: usize,
}

impl Assembly {
    /// Returns `None` if the record is invalid.
    fn add(&mut self, key: &[u8], value: Vec<u8>) -> Option<()> {
        match key {
            [MOMENT] => self.add_block(Block::from_bytes(&value).ok()?),
            [QUOTA, name @ ..] => {
                self.make_room(name.len() + value.len());
                self.pending.quotas.push((split_text(name)?.0, value));
            }
            [KEYSPACE, rest @ ..] => match split_text(rest)? {
                (name, [HEAD]) => self.begin_keyspace(name, Block::from_bytes(&value).ok()?)?,
                (_, [ITEM, rest @ ..]) => {
                    let (key, rest) = split_text(rest.get(HASH_BYTES..)?)?;
                    self.add_to_item(key, rest, value)?;
                }
                (_, [REQUEST, rest @ ..]) => {
                    let (name, repetition) = split_request(rest)?;
                    // A restore sends blocks concurrently, so all parts of a window must be in one block.
                    match repetition {
                        0 => self.make_room(name.len() + value.len()),
                        _ => self.pending.bytes += name.len() + value.len(),
                    }
                    push_row(&mut self.pending.entries, name, &value);
                }
                _ => return None,
            },
            _ => return None,
        }
        Some(())
    }

    fn begin_keyspace(&mut self, name: String, head: Block) -> Option<()> {
        let types = match &head {
            Block::TypedKeyspace { page, .. } => Some(split_page(page)?.0.to_vec()),
            _ => None,
        };
        self.add_block(head);
        (self.keyspace, self.types) = (name, types);
        Some(())
    }

    fn add_to_item(&mut self, key: String, rest: &[u8], value: Vec<u8>) -> Option<()> {
        match rest {
            [PART, rest @ ..] => match rest.get(size_of::<u64>()..)? {
                [STAMP] => {
                    self.finish_rows(&key);
                    self.stamp = u64::from_le_bytes(*value.first_chunk()?);
                }
                [ROW, row @ ..] => {
                    if self.rows.0.len() + row.len() + value.len() > BLOCK_BYTES {
                        self.finish_rows(&key);
                    }
                    push_row(&mut self.rows, row, &value);
                }
                _ => return None,
            },
            [TYPES] => {
                self.finish_pending();
                self.types = Some(value);
            }
            [PIECE, ..] => self.pieces.push(value),
            [tag] => {
                let value = assemble(&take(&mut self.pieces), value)?;
                self.add_value(key, *tag, value)?;
            }
            _ => return None,
        }
        Some(())
    }

    fn add_value(&mut self, key: String, tag: u8, value: Vec<u8>) -> Option<()> {
        let has_rows = !self.rows.0.is_empty();
        self.finish_rows(&key);
        self.make_room(key.len() + value.len());
        match tag {
            AGENT => {
                self.pending.agents.push((key, value));
                // As in a file, an agent that must wait for its rows is alone in its block.
                if has_rows {
                    self.finish_pending();
                }
            }
            KEY => {
                let (expiry, value) = value.split_first_chunk()?;
                let expiry = u64::from_le_bytes(*expiry);
                self.pending.keys.push((key, value.to_vec(), (expiry != NO_EXPIRY).then_some(expiry)));
            }
            TYPED => {
                let (kind, content) = value.split_first()?;
                push_row(&mut self.pending.entries, &entry_name(*kind, &key), content);
                self.pending.typed_values += 1;
            }
            _ => return None,
        }
        Some(())
    }

    fn finish_rows(&mut self, key: &str) {
        let (stamp, rows) = (self.stamp, take(&mut self.rows));
        if rows.0.is_empty() {
            return;
        }
        if self.types.is_some() {
            self.make_room(key.len() + rows.0.len());
            let content = [&stamp.to_le_bytes()[..], &rows.0[..]].concat();
            push_row(&mut self.pending.entries, &entry_name(ROWS_ENTRY, key), &content);
        } else {
            self.add_block(Block::Rows { agent: key.to_owned(), stamp, rows });
        }
    }

    fn add_block(&mut self, block: Block) {
        self.finish_pending();
        self.finished.push_back(block);
    }

    /// Counts the next item. If it does not fit, begins a new block.
    fn make_room(&mut self, bytes: usize) {
        let max_items = if self.pending.quotas.is_empty() { ITEMS_PER_BLOCK } else { QUOTAS_PER_BLOCK };
        if self.pending.items >= max_items || self.pending.bytes + bytes > BLOCK_BYTES {
            self.finish_pending();
        }
        self.pending.items += 1;
        self.pending.bytes += bytes;
    }

    fn finish_pending(&mut self) {
        let Pending { quotas, keys, agents, entries, typed_values, .. } = take(&mut self.pending);
        if !quotas.is_empty() {
            self.finished.push_back(Block::Quotas(quotas));
        }
        if !keys.is_empty() {
            self.finished.push_back(Block::of_keys(self.keyspace.clone(), keys));
        }
        if !agents.is_empty() {
            self.finished.push_back(Block::Agents { version: CELL_VERSION, agents });
        }
        if !entries.0.is_empty() {
            let keyspace = self.keyspace.clone();
            self.finished.push_back(match &self.types {
                Some(types) => Block::TypedKeys { keyspace, keys: typed_values, page: typed_page(types, &entries) },
                None => Block::Requests { keyspace, requests: entries },
            });
        }
    }
}
