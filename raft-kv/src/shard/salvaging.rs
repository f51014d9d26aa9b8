//! Reads a shard whose table has damaged rows. A key is *unreadable* if its record or one of its rows is damaged, or if
//! a command for the key has read a damaged row while the log was replayed.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rafted_value::salvage::{ReplayObserver, take_incomplete_reads};
use rafted_value::{Context, LogTime, Table, decode};

use super::Shard;
use super::backup_messages::{Entry, Import};
use super::locks::Locks;
use super::message::{Precondition, RequestCursor, ShardCommand};
use super::moves::Tenure;
use super::parking::{is_index, names};
use super::requests::save_requests;
use super::results::HopResult;
use super::transaction_messages::{Settle, Unlock};
use super::transactions::Transacting;
use crate::hash::{HashRange, KeyHash};
use crate::history::time_of_version;
use crate::index::layout::belongs_to_indexes;
use crate::keyed_value::{KeyedValue, RowRole, further_rows};
use crate::rows::batch::RowBatch;
use crate::rows::layout::hash_of;

/// The number of keys that are listed at a time.
const KEYS_PER_STEP: usize = 1_000;

/// The results of a replay that may differ from those of the running group.
#[derive(Default)]
pub(crate) struct Doubts {
    keys: BTreeSet<String>,
    /// A command with another result shifts the versions that other keys get in the same millisecond.
    shifted_versions: BTreeSet<LogTime>,
    /// Whether timeouts or a removal by prefix may have missed keys.
    pub(crate) has_missed_keys: bool,
}

/// The outcome of reading one key.
pub(crate) enum KeyRemains<K> {
    Whole(K),
    Absent,
    Unreadable,
}

impl<K: KeyedValue> ReplayObserver<Shard<K>> for Doubts {
    fn applied(
        &mut self,
        shard: &Shard<K>,
        now: LogTime,
        commands: Vec<ShardCommand<K::Command>>,
        incomplete: &[Vec<u8>],
    ) {
        // No value depends on terms.
        let incomplete = Vec::from_iter(incomplete.iter().filter(|row| !belongs_to_indexes(row)));
        let (hashes, mut may_differ) =
            (BTreeSet::from_iter(incomplete.iter().map(|row| hash_of(row))), !incomplete.is_empty());
        for command in commands {
            let keys = match command {
                ShardCommand::Run(run) => {
                    if let Precondition::VersionIs(version) = run.precondition
                        && self.shifted_versions.contains(&time_of_version(version))
                    {
                        self.keys.insert(run.key.clone());
                    }
                    vec![run.key]
                }
                ShardCommand::Hop(hop) => {
                    let ran =
                        if let Ok(HopResult::Ran { steps, .. }) = decode(&hop.result) { steps } else { Vec::new() };
                    hop.steps.into_iter().map(|step| step.key).chain(ran.into_iter().map(|step| step.key)).collect()
                }
                ShardCommand::Settle(settle) => {
                    let Settle::Unlock(unlock) = *settle else { continue };
                    unlock.keys
                }
                ShardCommand::StageRows(page) => vec![page.key],
                ShardCommand::Import(page) => imported_keys(&page),
                ShardCommand::Timeouts { keys, .. } => keys.into_iter().map(|due| due.key).collect(),
                // An expired key counts as absent, even if no tick has removed it.
                ShardCommand::Tick { .. } if K::EXPIRY.is_some() => continue,
                ShardCommand::Tick { .. } | ShardCommand::RemovePrefix { .. } => {
                    self.has_missed_keys |= incomplete.iter().any(|row| is_index(row));
                    continue;
                }
                _ => continue,
            };
            may_differ |= keys.iter().any(|key| self.keys.contains(key));
            self.keys.extend(keys.into_iter().filter(|key| hashes.contains(&KeyHash::of(key))));
        }
        if may_differ {
            self.shifted_versions.insert(time_of_version(shard.next_version(now)));
        }
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Like [`Shard::tenure`], but includes a frozen range. If the target owns that range, its tenure is the later one.
    pub(crate) fn last_tenure(&self) -> Option<Tenure> {
        let ownership = self.moves.ownership();
        Some(Tenure { since: ownership.since()?, range: ownership.own_range()? })
    }
}

/// The transactions that have committed, but may still have locks in other shards.
#[derive(Default)]
pub(crate) struct Commits(Vec<Unlock>);

impl Commits {
    pub(crate) fn add<K: KeyedValue>(&mut self, shard: &Shard<K>) {
        let range = shard.last_tenure().map(|tenure| tenure.range);
        self.0.extend(range.into_iter().flat_map(|range| Locks::of(&shard.rows).commits(range)));
    }

    /// Stores the results that these transactions have postponed in a shard.
    pub(crate) fn finish<K: KeyedValue>(&self, shard: &mut Shard<K>, context: &Context<'_>, doubts: &mut Doubts) {
        for Unlock { attempt, keys, commits, receipt } in &self.0 {
            for key in keys {
                if !Locks::of(&shard.rows).has(key) {
                    continue;
                }
                let receipt = receipt.clone().filter(|_| keys.last() == Some(key));
                let unlock = Unlock { attempt: *attempt, keys: vec![key.clone()], commits: *commits, receipt };
                take_incomplete_reads(shard.table());
                // A shard that was handing the key over refuses, so the key stays locked.
                let settle = || Transacting::new(shard, context).settle(Settle::Unlock(unlock));
                // The unlock panics if the key's record is damaged, or if this program cannot read the result.
                let has_panicked = catch_unwind(AssertUnwindSafe(settle)).is_err();
                if !take_incomplete_reads(shard.table()).iter().all(|row| belongs_to_indexes(row)) || has_panicked {
                    doubts.keys.insert(key.clone());
                }
            }
        }
    }
}

/// The reads of a salvage. Each gets the shard whose replay has raised these doubts.
impl Doubts {
    /// Returns the readable keys that are still locked. They have their values from before their transactions.
    pub(crate) fn locked<K: KeyedValue>(&self, shard: &Shard<K>, range: HashRange) -> impl Iterator<Item = String> {
        Locks::of(&shard.rows).keys(range).filter(|key| !self.keys.contains(key))
    }

    /// Calls `visit` once with each key that may exist in the range. Returns `false` if even names may be missing.
    pub(crate) fn names<K: KeyedValue>(
        &self,
        shard: &Shard<K>,
        range: HashRange,
        mut visit: impl FnMut(&str) -> io::Result<()>,
    ) -> io::Result<bool> {
        let has_readable_record = |key: &str| checked(shard.table(), || shard.keys().version_and_deadline(key)).1;
        let (mut further, mut after, mut has_gaps) = (self.keys.clone(), None::<String>, false);
        loop {
            let (keys, is_complete) =
                checked(shard.table(), || shard.keys().walk(range, after.as_deref(), KEYS_PER_STEP));
            has_gaps |= !is_complete;
            let Some(last) = keys.last() else { break };
            after = Some(last.as_str().to_owned());
            let listed = keys.iter().map(|key| key.as_str());
            for key in listed.filter(|key| !self.keys.contains(*key)) {
                // A key with a damaged record is listed if it has clients. The index of names has it, too.
                if is_complete || has_readable_record(key) { visit(key)? } else { further.extend([key.to_owned()]) }
            }
        }
        let (mut after, mut has_all_names) = (None::<String>, true);
        while has_gaps {
            let list = || Vec::from_iter(names(shard.table(), "", after.as_deref()).take(KEYS_PER_STEP));
            let (keys, is_complete) = checked(shard.table(), list);
            after = keys.last().map(|last| last.as_str().to_owned());
            (has_gaps, has_all_names) = (after.is_some(), has_all_names && is_complete);
            further.extend(keys.iter().map(|key| key.as_str().to_owned()).filter(|key| !has_readable_record(key)));
        }
        further.iter().filter(|key| range.contains(KeyHash::of(key))).try_for_each(|key| visit(key))?;
        Ok(has_all_names)
    }

    pub(crate) fn key<K: KeyedValue>(&self, shard: &Shard<K>, context: &Context<'_>, key: &str) -> KeyRemains<K> {
        let (record, is_complete) = checked(shard.table(), || shard.keys().record(key));
        if !is_complete || self.keys.contains(key) {
            return KeyRemains::Unreadable;
        }
        let Some(record) = record.filter(|record| !record.has_expired(|| context.log_time())) else {
            return KeyRemains::Absent;
        };
        // A read returns only rows that are certainly current. So all rows are right if their number is.
        let extra = further_rows(&record.value).into_iter().filter(|(role, _)| *role == RowRole::Extra);
        let has_all_rows = record.value.rows().into_iter().chain(extra.map(|(_, rows)| rows)).all(|rows| {
            let found = rows.ranges(KeyHash::of(key)).into_iter().map(|(start, end)| shard.table().range(&start, &end));
            found.flatten().count() as u64 == rows.collections().map(|(_, count, _)| count).sum::<u64>()
        });
        if has_all_rows { KeyRemains::Whole(record.value.clone()) } else { KeyRemains::Unreadable }
    }

    /// Passes the records of the wanted hashes' requests to `visit`, in pages. Returns whether all were readable.
    pub(crate) fn requests<K: KeyedValue>(
        &self,
        (shard, now): (&Shard<K>, LogTime),
        (range, is_wanted): (HashRange, impl Fn(KeyHash) -> bool),
        mut visit: impl FnMut(RowBatch) -> io::Result<()>,
    ) -> io::Result<bool> {
        let doubtful = BTreeSet::from_iter(self.keys.iter().map(|key| KeyHash::of(key)));
        let mut has_all = !doubtful.iter().any(|hash| is_wanted(*hash));
        let mut next = Some(RequestCursor { hash: range.lower(), ..RequestCursor::START });
        while let Some(from) = next.filter(|from| range.contains(from.hash)) {
            let (page, is_complete) = checked(shard.table(), || save_requests(&shard.keys(), range, from, now));
            let mut entries = RowBatch::default();
            for (entry, value) in page.entries.iter() {
                if is_wanted(hash_of(entry)) && !doubtful.contains(&hash_of(entry)) {
                    entries.push(entry, value);
                }
            }
            visit(entries)?;
            (next, has_all) = (page.next, has_all && is_complete);
        }
        Ok(has_all)
    }
}

/// Also returns whether `read` has met no damage.
fn checked<T>(table: &Table, read: impl FnOnce() -> T) -> (T, bool) {
    take_incomplete_reads(table);
    (read(), take_incomplete_reads(table).is_empty())
}

fn imported_keys(page: &Import) -> Vec<String> {
    let entries = page.entries.iter().filter_map(|(name, bytes)| Entry::read(name, bytes));
    entries.filter(|(_, entry)| !matches!(entry, Entry::Request)).map(|(key, _)| key.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_of_an_import_can_be_in_doubt() {
        let mut page = Import { schema: 1, entries: RowBatch::default(), replaces: false };
        Entry::Command(b"").write("a", &mut page.entries);
        Entry::Rows { stamp: 1, rows: b"" }.write("b", &mut page.entries);
        Entry::Value(b"").write("c", &mut page.entries);
        assert_eq!(imported_keys(&page), ["a", "b", "c"]);
    }
}
