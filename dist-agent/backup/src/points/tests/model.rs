//! A model of a cluster's data, which yields the blocks that nodes would send for it.

use std::collections::BTreeMap;
use std::vec::IntoIter;

use dist_agent_core::agents::CELL_VERSIONS;
use dist_agent_core::agents::saved_rows::MissingPart;
use dist_agent_dev::random::Random;
use raft_kv::rafted_value::blocks::put;
use raft_kv::{KeyHash, RowBatch};

use crate::Error;
use crate::format::Block;
use crate::points::layout::{VERSION_PART, entry_name, push_row, split_page, typed_page};
use crate::points::{Blocks, Pages};

type Pair = (Vec<u8>, Vec<u8>);

#[derive(Default)]
pub(super) struct Item {
    pub(super) value: Vec<u8>,
    pub(super) parts: BTreeMap<u64, Part>,
}

#[derive(Default)]
pub(super) struct Part {
    stamp: u64,
    rows: BTreeMap<u64, Vec<u8>>,
}

pub(super) struct Cluster {
    pub(super) random: Random,
    pub(super) shards: u64,
    /// All keyspaces have the same items. `agents` has them as agents, `own` as typed values, and others as keys.
    pub(super) keyspaces: Vec<&'static str>,
    pub(super) quotas: BTreeMap<String, Vec<u8>>,
    pub(super) items: BTreeMap<(u32, String), Item>,
    /// The contents of all entries with one name.
    pub(super) requests: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    /// The typed values below this hash have a newer version.
    pub(super) upgraded_below: u32,
}

impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let (quotas, items, requests) = Default::default();
        Self { random: Random(seed), shards: 1, keyspaces: vec!["agents"], quotas, items, requests, upgraded_below: 0 }
    }

    /// Returns bytes that cannot be compressed.
    pub(super) fn noise(&mut self, length: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < length as usize {
            bytes.extend_from_slice(&self.random.below(u64::MAX).to_le_bytes());
        }
        bytes.truncate(length as usize);
        bytes
    }

    pub(super) fn item(&mut self, key: &str) -> &mut Item {
        self.items.entry((KeyHash::of(key).0, key.to_owned())).or_default()
    }

    pub(super) fn set(&mut self, key: &str, bytes: u64) {
        let value = self.noise(bytes);
        self.item(key).value = value;
    }

    /// Gives a part a new stamp, and returns its rows.
    pub(super) fn rows(&mut self, key: &str, part: u64) -> &mut BTreeMap<u64, Vec<u8>> {
        let stamp = self.random.below(u64::MAX);
        let part = self.item(key).parts.entry(part).or_default();
        part.stamp = stamp;
        &mut part.rows
    }

    pub(super) fn set_rows(&mut self, key: &str, part: u64, numbers: std::ops::Range<u64>, bytes: u64) {
        let rows = Vec::from_iter(numbers.map(|number| (number, self.noise(bytes))));
        self.rows(key, part).extend(rows);
    }

    /// Returns the blocks of a backup file. Their borders differ each time.
    pub(super) fn backup(&mut self) -> Vec<Block> {
        let (time, per_page) = (self.random.below(1_000), 1 + self.random.below(9) as usize);
        let mut blocks = vec![Block::Moment { time }, Block::Quotas(Vec::from_iter(self.quotas.clone()))];
        for name in self.keyspaces.iter().map(|name| name.to_string()) {
            blocks.push(match name.as_str() {
                "own" => Block::TypedKeyspace { name: name.clone(), page: page(1, 0, b"policy") },
                _ => Block::Keyspace { name: name.clone(), policy: self.shards.to_string().into_bytes() },
            });
            for ((hash, key), item) in &self.items {
                match name.as_str() {
                    "agents" => item.save_agent(key, per_page, &mut blocks),
                    "own" => item.save_typed(key, u64::from(*hash < self.upgraded_below), per_page, &mut blocks),
                    _ => {
                        let expiry = item.parts.keys().next().copied();
                        blocks.push(Block::of_keys(name.clone(), vec![(key.clone(), item.value.clone(), expiry)]));
                    }
                }
            }
            // A shard without items sends an empty block.
            blocks.push(match name.as_str() {
                "agents" => Block::Agents { version: CELL_VERSIONS[0], agents: Vec::new() },
                "own" => typed(0, 0, &[]),
                _ => Block::of_keys(name.clone(), Vec::new()),
            });
            blocks.extend(self.requests_by_shard().chunks(per_page).map(|entries| match name.as_str() {
                "own" => typed(0, 0, entries),
                _ => Block::Requests { keyspace: name.clone(), requests: batch(entries) },
            }));
        }
        blocks.push(Block::End);
        blocks.dedup_by(|next, block| self.random.below(2) == 0 && append(block, next));
        blocks
    }

    fn requests_by_shard(&self) -> Vec<Pair> {
        let mut all: Vec<Pair> = Vec::new();
        for (name, contents) in &self.requests {
            all.extend(contents.iter().map(|content| (name.clone(), content.clone())));
        }
        all.sort_by_key(|(name, _)| (u64::from(name[1]) * self.shards / 256, name[0] != 255));
        all
    }
}

impl Item {
    fn pages(&self, per_page: usize) -> Vec<(u64, RowBatch)> {
        let mut pages = Vec::new();
        for part in self.parts.values() {
            let rows = Vec::from_iter(part.rows.iter().map(|(key, row)| (key.to_be_bytes().to_vec(), row.clone())));
            pages.extend(rows.chunks(per_page).map(|rows| (part.stamp, batch(rows))));
        }
        pages
    }

    /// The cell lists the parts before the value.
    fn save_agent(&self, key: &str, per_page: usize, blocks: &mut Vec<Block>) {
        let pages = self.pages(per_page).into_iter();
        blocks.extend(pages.map(|(stamp, rows)| Block::Rows { agent: key.to_owned(), stamp, rows }));
        let mut cell = vec![0_u8];
        for (number, part) in self.parts.iter().filter(|(_, part)| !part.rows.is_empty()) {
            cell[0] += 1;
            // Real numbers are random, and never that of the version.
            let number = VERSION_PART + 1 + number;
            cell.extend_from_slice([number, part.stamp, part.rows.len() as u64].map(u64::to_le_bytes).as_flattened());
        }
        cell.extend_from_slice(&self.value);
        blocks.push(Block::Agents { version: CELL_VERSIONS[0], agents: vec![(key.to_owned(), cell)] });
    }

    fn save_typed(&self, key: &str, version: u64, per_page: usize, blocks: &mut Vec<Block>) {
        for (stamp, rows) in self.pages(per_page) {
            blocks.push(typed(version, 0, &[(entry_name(16, key), [stamp.to_le_bytes().to_vec(), rows.0].concat())]));
        }
        let kind = if self.parts.len() > 1 { 18 } else { 17 };
        blocks.push(typed(version, 1, &[(entry_name(kind, key), self.value.clone())]));
    }
}

/// Adds the items of `next` to `block`, if they can share a block. Returns whether they can.
fn append(block: &mut Block, next: &Block) -> bool {
    match (block, next) {
        (Block::Agents { agents, .. }, Block::Agents { agents: more, .. }) => agents.extend_from_slice(more),
        (Block::Keys { keys, .. }, Block::Keys { keys: more, .. }) => keys.extend_from_slice(more),
        (Block::TypedKeys { keys, page, .. }, Block::TypedKeys { keys: more, page: other, .. }) => {
            let ((types, entries), (other_types, others)) = (split_page(page).unwrap(), split_page(other).unwrap());
            if types != other_types {
                return false;
            }
            *page = typed_page(types, &RowBatch([entries, others].concat()));
            *keys += *more;
        }
        _ => return false,
    }
    true
}

fn batch(pairs: &[Pair]) -> RowBatch {
    let mut batch = RowBatch::default();
    pairs.iter().for_each(|(key, value)| push_row(&mut batch, key, value));
    batch
}

fn page(kind: u8, version: u64, content: &[u8]) -> Vec<u8> {
    let mut page = vec![kind];
    put(&mut page, b"order");
    page.extend(version.to_le_bytes());
    put(&mut page, b"struct Order");
    put(&mut page, content);
    page
}

fn typed(version: u64, keys: u64, entries: &[Pair]) -> Block {
    Block::TypedKeys { keyspace: "own".to_owned(), keys, page: page(2, version, &batch(entries).0) }
}

/// Serves the blocks of a backup as nodes do for a point.
pub(super) struct Nodes<'a> {
    pub(super) rest: &'a [Block],
    /// The blocks of rows before the last block that was sent.
    pub(super) rows: &'a [Block],
    pub(super) sent_rows: u64,
}

impl Blocks for Nodes<'_> {
    fn next_block(&mut self) -> Result<Block, Error> {
        let all = self.rest;
        let at = all.iter().position(|block| !matches!(block, Block::Rows { .. })).unwrap();
        (self.rows, self.rest) = (&all[..at], &all[at + 1..]);
        Ok(all[at].clone())
    }

    fn parts(&self, cell: &[u8]) -> Vec<MissingPart> {
        let word = |at: usize| u64::from_le_bytes(cell[1..].as_chunks::<8>().0[at]);
        let part = |at: usize| MissingPart { number: word(3 * at), stamp: word(3 * at + 1), count: word(3 * at + 2) };
        (0..usize::from(cell[0])).map(part).collect()
    }

    fn rows(&mut self, key: &str, wanted: u64, page: Pages<'_>) -> Result<(), Error> {
        for block in self.rows {
            if let Block::Rows { agent, stamp, rows } = block
                && (agent.as_str(), *stamp) == (key, wanted)
            {
                self.sent_rows += rows.iter().count() as u64;
                page(rows.clone())?;
            }
        }
        Ok(())
    }
}

impl Blocks for IntoIter<Block> {
    fn next_block(&mut self) -> Result<Block, Error> {
        self.next().ok_or_else(|| Error::Input("the backup is cut off".to_owned()))
    }

    fn rows(&mut self, agent: &str, _: u64, _: Pages<'_>) -> Result<(), Error> {
        Err(Error::Input(format!("the backup has no rows of {agent}")))
    }
}

/// The content of a backup, without the borders of its blocks.
#[derive(Default, PartialEq)]
pub(super) struct Content {
    /// All data but the requests, in its order.
    facts: Vec<(String, Pair)>,
    /// The contents of the requests, by their keyspace, the number of facts before them, and their name.
    requests: BTreeMap<(String, Vec<u8>), Vec<Vec<u8>>>,
}

impl Content {
    pub(super) fn of(blocks: &[Block]) -> Self {
        let mut content = Self::default();
        blocks.iter().for_each(|block| content.add(block));
        content
    }

    fn add(&mut self, block: &Block) {
        match block {
            Block::Quotas(all) => all.iter().for_each(|(name, limits)| self.fact("quota", name.as_bytes(), limits)),
            Block::Agents { agents, .. } => {
                agents.iter().for_each(|(key, cell)| self.fact("agent", key.as_bytes(), cell))
            }
            Block::Keys { keyspace, keys } => {
                keys.iter().for_each(|(key, value)| self.fact(&format!("{keyspace} None"), key.as_bytes(), value));
            }
            Block::ExpiringKeys { keyspace, keys } => {
                for (key, value, expiry) in keys {
                    self.fact(&format!("{keyspace} {expiry:?}"), key.as_bytes(), value);
                }
            }
            Block::Rows { agent, stamp, rows } => self.rows(&format!("{agent} {stamp}"), rows),
            Block::Requests { keyspace, requests } => {
                requests.iter().for_each(|(name, content)| self.request(keyspace, name, content.unwrap()));
            }
            Block::TypedKeys { keyspace, keys, page } => {
                let (types, entries) = split_page(page).unwrap();
                let entries = RowBatch(entries.to_vec());
                let values = entries.iter().filter(|(name, _)| matches!(name[0], 17 | 18)).count();
                assert_eq!((page[0], *keys), (2, values as u64));
                for (name, content) in entries.iter() {
                    let content = content.unwrap();
                    match name[0] {
                        16 => self.rows(&format!("{name:?} {:?}", &content[..8]), &RowBatch(content[8..].to_vec())),
                        17 | 18 => self.fact(keyspace, &[types, name].concat(), content),
                        _ => self.request(keyspace, name, content),
                    }
                }
            }
            other => self.fact("block", &[], &other.to_bytes()),
        }
    }

    fn rows(&mut self, place: &str, rows: &RowBatch) {
        rows.iter().for_each(|(key, row)| self.fact(place, key, row.unwrap()));
    }

    fn request(&mut self, keyspace: &str, name: &[u8], content: &[u8]) {
        let place = format!("{keyspace} {}", self.facts.len());
        self.requests.entry((place, name.to_vec())).or_default().push(content.to_vec());
    }

    fn fact(&mut self, place: &str, key: &[u8], value: &[u8]) {
        self.facts.push((place.to_owned(), (key.to_vec(), value.to_vec())));
    }
}
