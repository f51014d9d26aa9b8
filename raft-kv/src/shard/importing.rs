//! Writes the pages of a backup (`backup_messages.rs`). Rows are staged, so a key appears with all its rows, or not at
//! all. Pages must arrive in order, but each may be repeated.
//!
//! A built-in type restores a value with a command of its own. Such an entry has the same effect as that command alone.

use rafted_value::{Context, encode_to_vec};

use super::Shard;
use super::backup_messages::{Entry, Import, Imported};
use super::commit::Change;
use super::locks::Locks;
use super::message::{Reply, ShardCommand, ShardReply, StagedRows};
use super::moves::Moved;
use super::results::read_value;
use super::schema_upgrade::upgrade;
use super::version::{join, reads_schema, schema_in};
use crate::forms::FORMAT;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, Outcome};
use crate::rows::batch::RowBatch;
use crate::rows::layout::hash_of;
use crate::rows::staged_value;

const INCOMPLETE: &str = "its earlier pages are missing or have expired: repeat the restore";

/// Writes the entries, up to the first one that the shard cannot take now.
pub(super) fn import<K: KeyedValue>(shard: &mut Shard<K>, context: &Context<'_>, page: &Import) -> Reply<K> {
    if !reads_schema::<K>(page.schema) {
        context.cannot_run(format_args!(
            "values of version {} were imported here: start a program that reads that version",
            page.schema
        ));
        return Err(Moved::WAIT);
    }
    let mut importer = Importer { shard, context, page, done: Imported::default() };
    for entry in page.entries.iter() {
        match importer.entry(entry) {
            Ok(()) => importer.done.handled += 1,
            Err(_) if importer.done.handled > 0 => break,
            Err(moved) => return Err(moved),
        }
    }
    Ok(ShardReply::Imported(Box::new(importer.done)))
}

/// One page on its way into a shard.
struct Importer<'a, K: KeyedValue> {
    shard: &'a mut Shard<K>,
    context: &'a Context<'a>,
    page: &'a Import,
    done: Imported,
}

impl<K: KeyedValue> Importer<'_, K> {
    fn entry(&mut self, (name, bytes): (&[u8], Option<&[u8]>)) -> Result<(), Moved> {
        let (context, page) = (self.context, self.page);
        self.shard.tracker(context.log_time()).check_rate(hash_of(name))?;
        let Some((key, entry)) = Entry::read(name, bytes) else {
            self.done.failed.push("an entry cannot be parsed".to_owned());
            return Ok(());
        };
        if Locks::of(&self.shard.rows).has(key) {
            return Err(Moved::WAIT);
        }
        let keys_before = self.shard.cells.totals().0;
        let value = match entry {
            Entry::Request => {
                let mut request = RowBatch::default();
                request.push(name, bytes);
                return self.shard.restore_requests(context, &request).map(drop);
            }
            Entry::Command(bytes) => return self.command(key, bytes),
            _ if !page.replaces && self.shard.keys().version_and_deadline(key).is_some() => {
                self.done.kept += u64::from(entry.is_value());
                return Ok(());
            }
            Entry::Rows { stamp, rows } => {
                let staged = StagedRows { key: key.to_owned(), stamp, rows: RowBatch(rows.to_vec()) };
                return self.shard.stage_rows(context, &staged).map(drop);
            }
            Entry::Value(bytes) => read_value::<K>(page.schema, bytes),
            // The parts stay until they expire, because this page may be repeated.
            Entry::StagedValue { stamp } => match staged_value(self.shard.table(), key, stamp) {
                Some(bytes) => read_value::<K>(page.schema, &bytes),
                None => Err(INCOMPLETE.to_owned()),
            },
        };
        match value.and_then(|value| self.value(key, value)) {
            Ok(()) => self.done.restored += 1,
            Err(reason) => self.done.failed.push(format!("the key {key:?}: {reason}")),
        }
        self.park(key, keys_before);
        Ok(())
    }

    fn command(&mut self, key: &str, bytes: &[u8]) -> Result<(), Moved> {
        let keys_before = self.shard.cells.totals().0;
        let reply = match upgrade::<K>(join(FORMAT, self.page.schema), bytes) {
            Ok(ShardCommand::Run(run)) if run.key == key => match self.shard.run(self.context, run)? {
                ShardReply::Moved { wait, to } => return Err(Moved { wait, to }),
                ShardReply::Ran(ran) => encode_to_vec(&ran.reply).map(Some).map_err(|error| error.to_string()),
                _ => Ok(None),
            },
            _ => Err("its command cannot be parsed".to_owned()),
        };
        match reply {
            Ok(reply) => self.done.replies.push(reply),
            Err(reason) => self.done.failed.push(format!("the key {key:?}: {reason}")),
        }
        self.park(key, keys_before);
        Ok(())
    }

    /// Parks a key at once if this replica has run short of memory. Imported keys then reach the table in sorted order,
    /// and do not displace the keys that are in use.
    fn park(&mut self, key: &str, keys_before: u64) {
        // A conversion to an older version runs the user's code, which could fail the command on this replica alone.
        if self.shard.cells.parked.has_rows && schema_in::<K>(self.context) == K::VERSION {
            let is_new = self.shard.cells.totals().0 > keys_before;
            self.shard.parker().park_restored(key, is_new);
        }
    }

    fn value(&mut self, key: &str, mut value: K) -> Result<(), String> {
        let change = Change { is_hooked: false, ..self.shard.prepare(self.context, KeyHash::of(key), key) };
        let (_, is_written) = self.shard.commit(self.context, change, |context, current, _| {
            if let Some(rows) = value.rows_mut() {
                // If this page is repeated, the key already has the rows that were staged.
                let same = current.and_then(K::rows).filter(|own| own.stamp() == rows.stamp());
                let Some(restored) = rows.clone().restored(context, key).or_else(|| same.cloned()) else {
                    return Outcome::refuse(());
                };
                *rows = restored;
            }
            Outcome::set(value, ()).with_load(0)
        });
        if is_written { Ok(()) } else { Err(INCOMPLETE.to_owned()) }
    }
}
