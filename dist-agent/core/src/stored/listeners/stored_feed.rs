//! Stores an agent's feed (`feed.rs`), so that a command costs the same however many messages are kept.
//!
//! ```text
//!   new messages --> newest, in the cell --> batches, in rows --> evicted (`evicted_messages.rs`)
//! ```
//!
//! A *batch* has the records of consecutive messages. So small messages share a row, and a listener that keeps up
//! rarely reads one. Batches are numbered, and are read by their keys, because reading a range is slow on a disk.
//!
//! These rows are apart from the agent's collections. They outlive its state, handlers and backups never see them, and
//! they are no part of a decision. Each replica writes them when it applies the command.
//!
//! Earlier releases keep all messages in the cell. After the upgrade, the agent's next change moves them to rows.

use std::sync::Arc;

use raft_kv::limits::MAX_ROW_BYTES;
use raft_kv::{Collection, Rows};
use rafted_value::Context;

use super::feed::{
    Feed, HEAD_BYTES, MAX_KEPT_BYTES, MAX_KEPT_MESSAGES, MAX_MESSAGE_BYTES, Position, SMALL_MESSAGE_BYTES, Told,
    split_record, split_records,
};
use crate::rules::Rules;

/// The maximum size of the messages in the cell, and of a batch with more than one message.
const BATCH_BYTES: usize = 1 << 10;

/// The name of the collection with the batches.
const BATCHES: &str = "feed";

const _: () = assert!(HEAD_BYTES + MAX_MESSAGE_BYTES <= 2 * MAX_ROW_BYTES, "a batch has at most two rows");

rafted_value::messages! {
    /// The part of a feed that is in the agent's cell.
    pub(crate) struct StoredFeed {
        /// The messages after the last batch.
        pub(crate) newest: Feed,
        pub(crate) rows: Rows,
        /// The number of the oldest message that is kept.
        first: u64,
        /// How much the kept messages count toward [`MAX_KEPT_BYTES`].
        weight: u64,
        first_batch: u64,
        next_batch: u64,
        /// This many bytes at the beginning of the first batch are already evicted.
        skipped: u32,
        /// The messages of the current command, until [`StoredFeed::apply`] stores them.
        #[rkyv(with = rafted_value::rkyv::with::Skip)]
        added: Option<Arc<[Told]>>,
    }
}

impl From<Feed> for StoredFeed {
    fn from(newest: Feed) -> Self {
        let (first, weight) = (newest.first, split_records(&newest.records).map(|(_, message)| weight(message)).sum());
        Self { newest, rows: Rows::default(), first, weight, first_batch: 0, next_batch: 0, skipped: 0, added: None }
    }
}

impl StoredFeed {
    /// Attaches the messages of the current command. The leader's predictions are never applied, so these messages
    /// replace those of the previous prediction.
    pub(crate) fn with(mut self, context: &Context<'_>, messages: Box<[Told]>) -> Self {
        (self.newest.told_at, self.added) = (context.log_time().as_millis(), Some(messages.into()));
        self
    }

    /// Drops all messages but those of the current command. The numbers continue, so only a listener that is behind
    /// gets `missed`.
    pub(crate) fn forget(&mut self) {
        let newest = Feed { told_at: self.newest.told_at, ..Feed::empty_at(self.newest.end()) };
        *self = Self { added: self.added.take(), ..newest.into() };
    }

    /// Stores the messages of [`Self::with`]. Returns the messages that they evict.
    pub(crate) fn apply(&mut self, context: &Context<'_>, key: &str) -> Option<Feed> {
        for Told { form, bytes } in self.added.take().as_deref().unwrap_or_default() {
            self.newest.push(*form, bytes);
            self.weight += weight(bytes);
        }
        self.newest.records.shrink_to_fit();
        let needs_batches = self.newest.bytes() > BATCH_BYTES && Rules::of(context).batches_messages;
        if !needs_batches && !self.is_too_large() {
            return None;
        }
        let mut batches = self.rows.open(context, key, BATCHES);
        let mut evicted = self.evict(context, &mut batches);
        // Invert the seed, so that these rows never get the same ids as collections that the same command creates.
        if let Some(context) = context.table().map(|table| context.with_table(table, !context.table_seed())) {
            if needs_batches {
                self.write_batches(&mut batches);
            }
            self.rows.store(&context, BATCHES, batches).expect("the collection was opened from these rows");
        }
        evicted.records.shrink_to_fit();
        (evicted.bytes() > 0).then_some(evicted)
    }

    /// Like [`Feed::after`]. It reads only the batches with messages after `position`.
    pub(crate) fn after(&self, context: &Context<'_>, key: &str, position: Position) -> Feed {
        let known = if position.epoch == self.newest.epoch { position.number } else { 0 };
        if known >= self.newest.begin().number {
            return self.newest.after(position);
        }
        let (batches, mut numbers) = (self.rows.open(context, key, BATCHES), self.first_batch..self.next_batch);
        let (mut first, mut found) = (self.newest.first, Vec::new());
        while first > known + 1
            && let Some(number) = numbers.next_back()
        {
            let batch = read_batch(context, &batches, number);
            first -= split_records(&batch).count() as u64;
            found.push(batch);
        }
        let records = Vec::from_iter(found.iter().rev().map(Arc::as_ref).chain([&self.newest.records[..]])).concat();
        let position = Position { epoch: self.newest.epoch, number: known.max(self.first - 1) };
        Feed { first, records, ..self.newest }.after(position)
    }

    /// The size of the messages in the cell. The leader limits a log entry with many timeouts by their predicted cells,
    /// so the size includes the messages of [`Self::with`].
    pub(crate) fn bytes(&self) -> usize {
        self.newest.bytes() + self.added.as_deref().unwrap_or_default().iter().map(Told::size).sum::<usize>()
    }

    fn is_too_large(&self) -> bool {
        self.newest.next - self.first > MAX_KEPT_MESSAGES || self.weight > MAX_KEPT_BYTES as u64
    }

    /// Removes the oldest messages until the feed is within its limits, and returns them.
    fn evict(&mut self, context: &Context<'_>, batches: &mut Collection) -> Feed {
        let mut evicted = Feed::empty_at(Position { epoch: self.newest.epoch, number: self.first - 1 });
        while self.is_too_large() && self.first_batch < self.next_batch {
            let batch = read_batch(context, batches, self.first_batch);
            let rest = self.evict_from(batch.get(self.skipped as usize..).unwrap_or_default(), &mut evicted);
            // The cast is lossless, because a batch has at most two rows.
            self.skipped = (batch.len() - rest.len()) as u32;
            if split_record(rest).is_none() {
                rows_of(self.first_batch, &batch).for_each(|(key, _)| drop(batches.remove(&key)));
                (self.first_batch, self.skipped) = (self.first_batch + 1, 0);
            }
        }
        if self.is_too_large() {
            let records = std::mem::take(&mut self.newest.records);
            self.newest.records = self.evict_from(&records, &mut evicted).to_vec();
            self.newest.first = self.first;
        }
        evicted
    }

    /// Moves messages from `records` to `evicted` while the feed is too large. Returns the remaining records.
    fn evict_from<'a>(&mut self, mut records: &'a [u8], evicted: &mut Feed) -> &'a [u8] {
        while self.is_too_large()
            && let Some((form, message, rest)) = split_record(records)
        {
            evicted.push(form, message);
            (self.first, self.weight, records) = (self.first + 1, self.weight - weight(message), rest);
        }
        records
    }

    /// Moves messages from the cell to new batches, until at most [`BATCH_BYTES`] are left.
    fn write_batches(&mut self, batches: &mut Collection) {
        let mut records = &self.newest.records[..];
        while records.len() > BATCH_BYTES
            && let Some((_, oldest, _)) = split_record(records)
        {
            let fitting = split_records(&records[..BATCH_BYTES.max(HEAD_BYTES + oldest.len())]);
            let (count, bytes) =
                fitting.fold((0, 0), |(count, bytes), (_, message)| (count + 1, bytes + HEAD_BYTES + message.len()));
            for (key, row) in rows_of(self.next_batch, &records[..bytes]) {
                batches.put(&key, row).expect("the row fits, and the collection is never trimmed");
            }
            self.next_batch += 1;
            self.newest.first += count;
            records = &records[bytes..];
        }
        self.newest.records = records.to_vec();
    }
}

/// Returns how much a message counts toward [`MAX_KEPT_BYTES`].
fn weight(message: &[u8]) -> u64 {
    (HEAD_BYTES + message.len().min(SMALL_MESSAGE_BYTES)) as u64
}

/// Returns the keys and the rows of a batch. With their headers, the largest messages need a second row.
fn rows_of(number: u64, batch: &[u8]) -> impl Iterator<Item = ([u8; 8], &[u8])> {
    keys_of(number).into_iter().zip(batch.chunks(MAX_ROW_BYTES))
}

fn keys_of(number: u64) -> [[u8; 8]; 2] {
    [2 * number, 2 * number + 1].map(u64::to_be_bytes)
}

/// Returns the records of a batch. If the batch is missing, the replica stops and discards the result.
fn read_batch(context: &Context<'_>, batches: &Collection, number: u64) -> Arc<[u8]> {
    let [first, second] = keys_of(number);
    match batches.get(&first) {
        Some(row) if row.len() == MAX_ROW_BYTES => [row, batches.get(&second).unwrap_or_default()].concat().into(),
        Some(row) => row,
        None => {
            context.table().inspect(|table| table.fail(&format!("batch {number} of an agent's messages is missing")));
            Arc::default()
        }
    }
}

#[cfg(test)]
mod tests;
