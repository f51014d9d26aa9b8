//! Installs the keys of a move, at its target.

use std::borrow::Cow;
use std::sync::Arc;

use rafted_value::rkyv::{Archive, Deserialize, Serialize};
use rafted_value::{Context, LogTime, Table, decode};

use super::batch::{Batch, ReceiptBatch};
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};
use crate::rows::batch::RowBatch;
use crate::shard::archive::Key;
use crate::shard::cells::Cells;
use crate::shard::keys::upgrade_all;
use crate::shard::message::{Chunk, Fragment};
use crate::shard::parking::{ParkedRecord, Parking};
use crate::shard::requests::{Receipt, RequestCells as _};
use crate::shard::version::declared;

/// The keys that a shard has received so far. No command uses them until the shard owns their range.
#[derive(Debug, Clone)]
pub(crate) struct Incoming<K> {
    cells: Cells<K>,
    /// Clones share these bytes, because each waiting query may hold a clone of the shard.
    partial: Option<Arc<Partial>>,
}

/// The bytes received so far of a key that is too large for one chunk.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct Partial {
    stamp: u64,
    bytes: Vec<u8>,
}

impl<K: KeyedValue> Incoming<K> {
    pub(crate) fn new(partial: Option<Partial>) -> Self {
        Self { cells: Cells::default(), partial: partial.map(Arc::new) }
    }

    pub(crate) fn cells(&self) -> &Cells<K> {
        &self.cells
    }

    /// Returns the cells, to park or to restore their keys.
    pub(crate) fn cells_mut(&mut self) -> &mut Cells<K> {
        &mut self.cells
    }

    pub(crate) fn partial(&self) -> Option<&Partial> {
        self.partial.as_deref()
    }

    /// Returns the cells at the end of a move, and forgets everything.
    pub(crate) fn take(&mut self) -> Cells<K> {
        std::mem::replace(self, Self::new(None)).cells
    }

    /// Installs a chunk of receipts. On an error, nothing changes.
    pub(crate) fn install_receipts(&mut self, chunk: &Chunk) -> Result<(), String> {
        let batch: ReceiptBatch = decode(&chunk.keys).map_err(|error| error.to_string())?;
        let present =
            batch.present.iter().flat_map(|(key, all)| Receipt::all(all).map(move |one| (key, one.name(), Some(one))));
        for (key, name, receipt) in present.chain(batch.absent.iter().map(|(key, name)| (key, *name, None))) {
            let (key, hash) = (key.as_str(), KeyHash::of(key.as_str()));
            self.cells
                .change_requests(hash, |in_cell| in_cell.receipts.replace(key, name, receipt, LogTime::default()));
        }
        Ok(())
    }

    /// Installs a chunk of keys or sessions. On an error, nothing changes.
    pub(in crate::shard) fn install_keys(
        &mut self,
        context: &Context<'_>,
        chunk: &Chunk,
        parking: &mut Parking,
        table: &mut Table,
    ) -> Result<(), String> {
        let (batch, partial) = self.decode_batch(chunk)?;
        context.adopt_sessions(&chunk.sessions).map_err(|error| error.to_string())?;
        self.partial = partial.map(Arc::new);
        if let Some(batch) = batch {
            self.put_batch(batch, parking, table);
        }
        Ok(())
    }

    /// Installs a block whose values have the version `schema`. On an error, nothing changes.
    pub(in crate::shard) fn install_block(
        &mut self,
        block: &RowBatch,
        schema: u32,
        parking: &mut Parking,
        table: &mut Table,
    ) -> Result<(), String> {
        let mut entries = block.iter().map(|(key, bytes)| (key, bytes.unwrap_or_default()));
        let (_, others) = entries.next().ok_or("the block of parked keys is empty")?;
        let others = Self::read_batch(schema, others)?;
        let parked: Option<Vec<_>> = entries.map(|(key, copy)| ParkedRecord::parse(key, copy)).collect();
        let parked = parked.ok_or("a parked key is malformed")?;
        self.partial = None;
        self.put_batch(others, parking, table);
        // Only the first round has blocks, and a target begins without strays. So these keys are new.
        let mut parker = parking.on(&mut self.cells, table);
        parked.iter().for_each(|record| parker.adopt(record));
        Ok(())
    }

    fn put_batch(&mut self, batch: Batch<K>, parking: &mut Parking, table: &mut Table) {
        // An earlier round may have copied these keys, and they may be parked by now.
        let mut parker = parking.on(&mut self.cells, table);
        for key in batch.records.iter().map(|(key, _)| key).chain(&batch.without_record).map(Key::as_str) {
            parker.wake(KeyHash::of(key), key);
            parker.wake_clients(KeyHash::of(key), key);
        }
        batch.without_record.iter().for_each(|key| parker.erase(KeyHash::of(key.as_str()), key.as_str()));
        batch.records.into_iter().for_each(|(key, record)| self.cells.put(key, record));
        batch.clients.into_iter().for_each(|(key, clients)| self.cells.put_clients(key, clients));
        batch.without_record.iter().for_each(|key| self.cells.remove(key.as_str()));
        batch.without_clients.iter().for_each(|key| self.cells.remove_clients(key));
    }

    /// Decodes a chunk. Returns the chunk's complete keys, if any. If a key is still incomplete, also returns that
    /// key's bytes, which must be kept for the next chunk. Drops the fragments received earlier if this chunk does not
    /// continue them.
    fn decode_batch(&self, chunk: &Chunk) -> Result<(Option<Batch<K>>, Option<Partial>), String> {
        let whole = match chunk.fragment {
            None if chunk.keys.is_empty() => return Ok((None, None)),
            None => Cow::Borrowed(&chunk.keys),
            Some(Fragment { offset, total, stamp }) => {
                let mut bytes = match &self.partial {
                    Some(partial) if offset > 0 && partial.stamp == stamp => partial.bytes.clone(),
                    _ => Vec::new(),
                };
                if bytes.len() as u64 != offset {
                    return Err(format!(
                        "the chunk begins at byte {offset} of a key, but {} bytes of that key have been received",
                        bytes.len()
                    ));
                }
                bytes.extend(&chunk.keys);
                if (bytes.len() as u64) < total {
                    return Ok((None, Some(Partial { stamp, bytes })));
                }
                Cow::Owned(bytes)
            }
        };
        Ok((Some(Self::read_batch(chunk.schema, &whole)?), None))
    }

    fn read_batch(schema: u32, whole: &[u8]) -> Result<Batch<K>, String> {
        if schema == K::VERSION {
            decode(whole).map_err(|error| error.to_string())
        } else if let Some(part) = declared::<K, Batch<K>>(schema) {
            let batch = part.read(schema, whole).map_err(|error| error.to_string())?;
            Ok(Batch { records: upgrade_all(batch.records, |value| value), ..batch })
        } else {
            K::older(schema, ReadBatch(whole))
        }
    }
}

/// Decodes the content of a chunk.
struct ReadBatch<'a>(&'a [u8]);

impl<K: KeyedValue> OlderForms<K> for ReadBatch<'_> {
    type Found = Result<Batch<K>, String>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        let Batch { records, clients, without_record, without_clients } =
            decode::<Batch<O>>(self.0).map_err(|error| error.to_string())?;
        Ok(Batch { records: upgrade_all(records, O::upgrade), clients, without_record, without_clients })
    }

    fn unknown(self) -> Self::Found {
        Err("this program does not know the version of the chunk's values".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_shares_the_bytes_of_an_incomplete_key() {
        let partial = Some(Partial { stamp: 1, bytes: vec![0; 100] }.into());
        let incoming = Incoming::<()> { cells: Cells::default(), partial };
        let address = |of: &Incoming<()>| of.partial.as_ref().unwrap().bytes.as_ptr();
        assert_eq!(address(&incoming.clone()), address(&incoming));
    }
}
