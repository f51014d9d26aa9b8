//! Keeps a shard's table in step with the directories in its values (`rows.rs`).
//!
//! If a value drops rows, the shard only records their range as *garbage*. Commands and ticks then delete a limited
//! number of rows each. A range that is moving is left alone, and its new owner continues the work.
//!
//! The target of a move writes the rows directly into its table. No value refers to them until the target owns the
//! range. Rows outside a shard's range are *strays*, which `Step::Sweep` deletes.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use rafted_value::{Context, LogTime, Table};

use super::message::StagedRows;
use super::moves::{Ownership, Tracker};
use super::requests::{Slot, is_receipt};
use super::rules::EntryRules;
use crate::hash::{HashRange, KeyHash};
use crate::history::layout::{cost_of, is_history, part_of};
use crate::index::layout::{derived_rows, is_terms};
use crate::keyed_value::{KeyedValue, Next, RowRole, further_rows};
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, Staged, after_prefix, hash_of, rows_prefix};
use crate::rows::origin::Origin;
use crate::rows::{MAX_ROW_BYTES, MAX_ROW_KEY_BYTES, Rows};

/// A command that changes rows deletes this many rows of garbage, plus one for each row that it writes.
const SWEPT_PER_COMMAND: usize = 16;

/// The number of rows that a tick or a `Step::Sweep` deletes.
pub(super) const SWEPT_PER_TICK: usize = 5_000;

/// In the limits above, a large row counts as one more row for each of this many bytes, because it is read from disk.
const SWEPT_BYTES_PER_ROW: usize = 2 << 10;

/// For about one in this many deletions, the table *probes*: it finds the deleted rows around the deleted key, so that
/// later scans skip them. Handlers read clones of the table, so their own scans cannot record that.
const DELETIONS_PER_PROBE: usize = 16;

/// A change of a key's rows causes at most this many probes, because each may read the disk.
const MAX_PROBES: usize = 8;

/// The key and the value of a row.
type Row = (Arc<[u8]>, Arc<[u8]>);

/// All rows of a shard.
#[derive(Debug, Clone, Default)]
pub(super) struct RowStore {
    /// The rows of the keys, their receipts and histories, and the parked keys.
    table: Table,
    /// The rows of garbage, erasures, locks and verdicts. They stay in memory, because many commands read them.
    garbage_rows: Table,
}

/// Rows that are about to be deleted. The caller deletes those of receipts, histories and terms.
#[derive(Default)]
pub(super) struct Doomed {
    keys: Vec<Arc<[u8]>>,
    pub(super) receipts: Vec<Slot>,
    /// Rows of histories with their lengths, and the cost of their entries.
    pub(super) history: Vec<(Arc<[u8]>, usize)>,
    entries: usize,
    /// Rows of terms, and the number of rows that are derived from them.
    pub(super) terms: Vec<Row>,
    derived: usize,
    bytes: usize,
}

impl Doomed {
    /// Takes up to `limit` rows. Also returns the key of the next row.
    pub(super) fn take(rows: impl Iterator<Item = Row>, limit: usize) -> (Self, Option<Arc<[u8]>>) {
        let mut doomed = Self::default();
        for (key, value) in rows {
            if doomed.cost() >= limit && (!is_history(&key) || part_of(&key) == 0) {
                return (doomed, Some(key));
            }
            if is_receipt(&key) {
                doomed.receipts.push(Slot::new(key.to_vec(), Some(&value)));
            } else if is_history(&key) {
                doomed.entries += cost_of(&key, &value);
                doomed.history.push((key, value.len()));
            } else if is_terms(&key) {
                doomed.derived += derived_rows(&value);
                doomed.terms.push((key, value));
            } else {
                doomed.keys.push(key);
                doomed.bytes += value.len();
            }
        }
        (doomed, None)
    }

    /// Returns the last row that [`RowStore::delete`] deletes.
    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.keys.last().map(|key| &key[..])
    }

    fn cost(&self) -> usize {
        let rows = self.keys.len() + self.terms.len() + self.derived;
        // A receipt or an entry has a second row in an index.
        rows + 2 * (self.receipts.len() + self.entries) + self.bytes / SWEPT_BYTES_PER_ROW
    }
}

/// Staged rows become garbage if no further rows, and no value for them, arrive for this long.
const STAGED_FOR: Duration = Duration::from_secs(3_600);

/// A key's own rows and its further rows, each before and after a command that has changed them.
pub(super) struct RowUpdate(Option<(Rows, Rows)>, Vec<(RowRole, (Rows, Rows))>);

impl RowUpdate {
    /// Takes the row writes out of a key's next value. Returns `None` if the rows are unchanged.
    pub(super) fn take<K: KeyedValue>(current: Option<&K>, next: &mut Next<K>) -> Option<Self> {
        let mut next = match next {
            Next::Keep => return None,
            Next::Set(value) => Some(value),
            Next::Remove => None,
        };
        let change = |before: Option<&Rows>, after: Option<&mut Rows>| {
            (before.and_then(Rows::identity) != after.as_deref().and_then(Rows::identity))
                .then(|| (before.cloned().unwrap_or_default(), after.map(Rows::take_unwritten).unwrap_or_default()))
        };
        let generation = next.as_deref().and_then(K::rows).and_then(Rows::generation);
        let own = change(current.and_then(K::rows), next.as_deref_mut().and_then(K::rows_mut));
        let (mut before, mut further) = (current.map(further_rows).unwrap_or_default(), Vec::new());
        // A draft that has become the key's rows is no garbage.
        before.retain(|(role, rows)| *role != RowRole::Draft || rows.generation() != generation);
        if let Some((fields, next)) = K::FURTHER_ROWS.zip(next) {
            fields.visit_mut(next, &mut |role: RowRole, new: &mut Rows| {
                let (is_single, place) = (role != RowRole::Extra, new.generation());
                let at = before.iter().position(|old| old.0 == role && (is_single || old.1.generation() == place));
                further.extend(change(at.map(|at| before.remove(at).1), Some(new)).map(|change| (role, change)));
            });
        }
        let dropped = before.into_iter().filter(|(role, old)| *role == RowRole::Extra || old.identity().is_some());
        further.extend(dropped.map(|(role, old)| (role, (old.clone(), Rows::default()))));
        further.sort_by_key(|(role, _)| *role);
        (own.is_some() || !further.is_empty()).then_some(Self(own, further))
    }
}

/// Returns a sample of the deleted keys, each with the start and the end of its collection in the table.
fn probes(rows: &Rows, hash: KeyHash, written: &RowBatch) -> impl Iterator<Item = [Vec<u8>; 3]> {
    let deleted = move || written.iter().filter(|(_, value)| value.is_none());
    let step = deleted().count().div_ceil(MAX_PROBES).max(DELETIONS_PER_PROBE);
    deleted().skip(rows.stamp() as usize % step).step_by(step).filter_map(move |(row, _)| {
        let row = [&rows.prefix(hash)?[..], row].concat();
        let (start, end) = rows.ranges(hash).into_iter().find(|(start, end)| *start <= row && row < *end)?;
        Some([row, start, end])
    })
}

/// Whether a row belongs to `RowStore::garbage_rows`.
fn is_in_memory(key: &[u8]) -> bool {
    key.first().is_some_and(|space| {
        [Space::Garbage, Space::Erasures, Space::Locks, Space::Verdicts].iter().any(|own| *own as u8 == *space)
    })
}

impl RowStore {
    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    /// Receipts, histories, indexes and parked keys have their own spaces, which only their owners write.
    pub(super) fn table_mut(&mut self) -> &mut Table {
        &mut self.table
    }

    /// Returns the table that has this row.
    pub(super) fn table_of(&self, key: &[u8]) -> &Table {
        if is_in_memory(key) { &self.garbage_rows } else { &self.table }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Row> {
        self.table.rows().chain(self.garbage_rows.rows())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.table.memory_bytes() + self.garbage_rows.memory_bytes()
    }

    /// Panics if the next value refers to rows that its key does not have. Like a panic in the value's own code, this
    /// fails only one command. `context` is the one with which that code has run.
    pub(super) fn assert_present<K: KeyedValue>(
        &self,
        context: &Context<'_>,
        hash: KeyHash,
        current: Option<&K>,
        next: &Next<K>,
    ) {
        let Next::Set(next) = next else { return };
        if K::IS_BUILT_IN || !EntryRules::of(context).checks_rows {
            return;
        }
        let further = further_rows(next);
        let places = next.rows().into_iter().chain(further.iter().map(|field| field.1)).filter_map(Rows::generation);
        let singles = further.iter().map(|field| field.0).filter(|role| *role != RowRole::Extra);
        assert!(
            further.is_empty() || (places.duplicates().next().is_none() && singles.duplicates().next().is_none()),
            "the key is unchanged, because two `Rows` of its new value would overwrite each other: store the first \
             rows of each field in its own command, and give at most one field the role `Side` or `Draft`"
        );
        let Some(rows) = next.rows() else { return };
        let (table, garbage) = (&self.table, &self.garbage_rows);
        let origin = Origin { context, hash, table, garbage };
        let was_draft = |current: &K| further_rows(current).contains(&(RowRole::Draft, rows));
        assert!(
            origin.allows(current.and_then(K::rows), rows) || current.is_some_and(was_draft),
            "the key is unchanged, because the `Rows` of its new value come from another key or an earlier state, and \
             a copy of `Rows` does not contain the rows: begin with the current value's `Rows` or `Rows::default()`, \
             and `put` each row, or restore a backup of the keyspace"
        );
    }

    /// Writes a row that no move has to copy again.
    pub(super) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        if is_in_memory(key) { &mut self.garbage_rows } else { &mut self.table }.write(key, value);
    }

    pub(super) fn write(&mut self, tracker: &mut Tracker<'_>, key: &[u8], value: Option<&[u8]>) {
        self.put(key, value);
        tracker.mark_row(key, Some(value.map_or(0, <[u8]>::len)));
    }

    /// Writes the rows of a value that was just stored. With `kept`, the ranges that the key's own rows have dropped
    /// are added to that batch, and do not become garbage.
    pub(super) fn update(
        &mut self,
        tracker: &mut Tracker<'_>,
        key: &str,
        update: RowUpdate,
        kept: Option<&mut RowBatch>,
    ) {
        if let Some(change) = update.0 {
            self.replace(tracker, key, change, kept);
        }
        for (_, change) in update.1 {
            self.replace(tracker, key, change, None);
        }
    }

    pub(super) fn add_garbage(&mut self, tracker: &mut Tracker<'_>, start: &[u8], end: &[u8]) {
        let entry = Space::Garbage.counterpart(start);
        if self.garbage_rows.get(&entry).is_none_or(|known| *known < *end) {
            self.write(tracker, &entry, Some(end));
        }
    }

    /// Returns an unfinished erasure (`erasing.rs`), and its position.
    pub(super) fn next_erasure(&self, ownership: &Ownership) -> Option<Row> {
        let (start, end) = Space::Erasures.range(ownership.served().filter(|_| self.garbage_rows.memory_bytes() > 0)?);
        self.garbage_rows.range(&start, &end).next()
    }

    /// Stores rows of a backup. They stay invisible until a command stores their directory (`Rows::restored`). The
    /// first page of a directory gets this `generation`.
    pub(super) fn stage(&mut self, tracker: &mut Tracker<'_>, page: &StagedRows, generation: u64) {
        let hash = KeyHash::of(&page.key);
        let mut staged = self.staged(hash, page.stamp).unwrap_or(Staged { generation, count: 0, until: 0 });
        let prefix = rows_prefix(hash, staged.generation);
        let valid = page.rows.iter().filter(|(row, value)| {
            row.len() <= size_of::<u64>() + MAX_ROW_KEY_BYTES && value.is_some_and(|value| value.len() <= MAX_ROW_BYTES)
        });
        let rows = Vec::from_iter(valid.map(|(row, value)| ([&prefix[..], row].concat(), value)));
        // Each row must count once. Unless the page is repeated, one seek shows that all its rows are new.
        let are_new = rows.is_sorted_by(|one, next| one.0 < next.0)
            && rows.first().zip(rows.last()).is_some_and(|((first, _), (last, _))| {
                self.table.range(first, &[&last[..], &[0]].concat()).next().is_none()
            });
        for (row, value) in rows {
            if are_new || self.table.get(&row).is_none() {
                self.write(tracker, &row, value);
                staged.count += 1;
            }
        }
        staged.until = tracker.now.saturating_add(STAGED_FOR).as_millis();
        self.write(tracker, &Staged::key(hash, page.stamp), Some(&staged.to_bytes()));
    }

    /// Turns the staged rows of a hash into garbage. They do not name their key, so this also affects another key with
    /// the same hash. A restore of that key then fails, and can be repeated.
    pub(super) fn drop_staged(&mut self, tracker: &mut Tracker<'_>, hash: KeyHash) {
        let prefix = Space::Staged.key(hash, &[]);
        for (key, staged) in Vec::from_iter(self.table.range(&prefix, &after_prefix(&prefix))) {
            if let Some(start) = Staged::read(&staged).map(|staged| rows_prefix(hash, staged.generation)) {
                self.add_garbage(tracker, &start, &after_prefix(&start));
            }
            self.write(tracker, &key, None);
        }
    }

    /// Whether a tick would delete garbage, or continue an erasure.
    pub(super) fn has_garbage(&self, ownership: &Ownership, now: LogTime) -> bool {
        self.resting(ownership, Space::Garbage).next().is_some()
            || self.abandoned(ownership, now).is_some()
            || self.next_erasure(ownership).is_some()
    }

    pub(super) fn clean(&mut self, ownership: &Ownership, now: LogTime) {
        if let Some((key, staged)) = self.abandoned(ownership, now) {
            let start = rows_prefix(hash_of(&key), staged.generation);
            self.garbage_rows.write(&Space::Garbage.counterpart(&start), Some(&after_prefix(&start)));
            self.table.write(&key, None);
        }
        self.sweep_garbage(ownership, SWEPT_PER_TICK);
    }

    /// Returns the strays. A target has none, because it deletes them when its move begins.
    pub(super) fn strays(&self, ownership: &Ownership) -> impl Iterator<Item = Row> {
        let spaces = Space::ALL.into_iter().filter(|_| !ownership.is_target());
        spaces.flat_map(|space| self.entries_outside(space, HashRange::ALL, ownership.own_range()))
    }

    /// Returns how much of a limit the rows have used.
    pub(super) fn delete(&mut self, doomed: &Doomed) -> usize {
        doomed.keys.iter().for_each(|key| self.put(key, None));
        self.table.note_freed(doomed.bytes as u64);
        doomed.cost()
    }

    fn replace(&mut self, tracker: &mut Tracker<'_>, key: &str, change: (Rows, Rows), mut kept: Option<&mut RowBatch>) {
        let ((before, mut after), hash) = (change, KeyHash::of(key));
        let (written, prefix) = (after.take_writes(), after.prefix(hash).unwrap_or_default());
        let full_key = |row: &[u8]| Arc::<[u8]>::from([&prefix[..], row].concat());
        if self.table.write_all(&mut written.iter().map(|(row, value)| (full_key(row), value))) {
            self.table.note_freed(before.bytes().saturating_sub(after.bytes()));
        }
        if tracker.is_copying(hash) {
            for (row, value) in written.iter() {
                tracker.mark_row(&[&prefix, row].concat(), Some(value.map_or(0, <[u8]>::len)));
            }
        }
        if self.table.has_files() {
            probes(&after, hash, &written).for_each(|[row, start, end]| self.table.find_gap(&row, &start, &end));
        }
        let garbage = after.garbage_since(&before, hash);
        // An append that trims one row needs no scan. The sweep below would give the same result.
        if let [(start, end)] = &garbage[..]
            && start < end
            && kept.is_none()
            && after.has_place_of(&before)
            && before.count() + written.iter().count() as u64 == after.count() + 1
            && self.garbage_rows.memory_bytes() == 0
            && tracker.ownership().tracked_range().is_none()
            && let Some(value) = self.table.get(start)
        {
            self.delete_garbage(&[Arc::from(&start[..])], value.len());
            return;
        }
        for (start, end) in garbage {
            match &mut kept {
                Some(kept) => kept.push(&start, Some(&end)),
                None => self.add_garbage(tracker, &start, &end),
            }
        }
        if after.generation() != before.generation()
            && self.staged(hash, after.stamp()).is_some_and(|staged| Some(staged.generation) == after.generation())
        {
            self.write(tracker, &Staged::key(hash, after.stamp()), None);
        }
        self.sweep_garbage(tracker.ownership(), SWEPT_PER_COMMAND + written.iter().count());
    }

    fn sweep_garbage(&mut self, ownership: &Ownership, mut limit: usize) {
        while limit > 0 {
            let Some((entry, end)) = self.resting(ownership, Space::Garbage).next() else { return };
            let (doomed, next) = Doomed::take(self.table.range(&Space::Rows.counterpart(&entry), &end), limit);
            self.garbage_rows.write(&entry, None);
            if let Some(next) = next.map(|next| Space::Garbage.counterpart(&next)) {
                // Ranges overlap if a value is removed before its trimmed rows are gone.
                let end = self.garbage_rows.get(&next).map_or(end.clone(), |other| other.max(end));
                self.garbage_rows.write(&next, Some(&end));
            }
            self.delete_garbage(&doomed.keys, doomed.bytes);
            limit = limit.saturating_sub(doomed.cost().max(1));
        }
    }

    /// Deletes rows of collections. `bytes` is the size of their values.
    fn delete_garbage(&mut self, keys: &[Arc<[u8]>], bytes: usize) {
        if self.table.write_all(&mut keys.iter().map(|key| (key.clone(), None))) {
            self.table.note_freed(bytes as u64);
        }
    }

    fn staged(&self, hash: KeyHash, stamp: u64) -> Option<Staged> {
        Staged::read(&self.table.get(&Staged::key(hash, stamp))?)
    }

    fn abandoned(&self, ownership: &Ownership, now: LogTime) -> Option<(Arc<[u8]>, Staged)> {
        let mut all =
            self.resting(ownership, Space::Staged).filter_map(|(key, value)| Some((key, Staged::read(&value)?)));
        all.find(|(_, staged)| staged.until < now.as_millis())
    }

    /// Returns the entries of a space whose hashes the shard serves, and is not copying.
    fn resting(&self, ownership: &Ownership, space: Space) -> impl Iterator<Item = Row> {
        ownership
            .served()
            .into_iter()
            .flat_map(move |served| self.entries_outside(space, served, ownership.tracked_range()))
    }

    /// Returns the entries of a space that belong to `hashes`, but not to `except`.
    fn entries_outside(&self, space: Space, hashes: HashRange, except: Option<HashRange>) -> impl Iterator<Item = Row> {
        let (start, end) = space.range(hashes);
        let gap = except.map_or_else(|| (end.clone(), end.clone()), |except| space.range(except));
        let table = self.table_of(&start);
        table.queue(&start, &gap.0).chain(table.queue(&gap.1, &end))
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::Value as _;

    use super::*;
    use crate::shard::{Shard, ShardCommand, ShardId, Step};

    rafted_value::messages! { struct Nothing; }

    impl KeyedValue for Nothing {
        const NAME: &'static str = "nothing";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(_: Option<&Self>, _: &str, (): ()) -> crate::Outcome<Self, ()> {
            crate::Outcome::keep(())
        }

        fn query(&self, _: &str, (): ()) {}
    }

    rafted_value::messages! { struct Pair(Vec<Rows>); }

    impl KeyedValue for Pair {
        const NAME: &'static str = "pair";
        const FURTHER_ROWS: Option<&'static dyn crate::FurtherRows<Self>> = Some(&Nothing);
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn query(&self, _: &str, (): ()) {}
    }

    impl crate::FurtherRows<Pair> for Nothing {
        fn list<'a>(&self, pair: &'a Pair) -> Vec<(RowRole, &'a Rows)> {
            pair.0.iter().map(|rows| (RowRole::Extra, rows)).collect()
        }

        fn visit_mut(&self, pair: &mut Pair, visit: &mut dyn FnMut(RowRole, &mut Rows)) {
            pair.0.iter_mut().for_each(|rows| visit(RowRole::Extra, rows));
        }
    }

    #[test]
    fn further_rows_are_refused_on_the_leader() {
        assert!(crate::keyed_value::find_conflict::<Pair>().unwrap().contains("`RUNS_ON_LEADER`"));
        assert_eq!(crate::keyed_value::find_conflict::<Nothing>(), None);
    }

    #[test]
    #[should_panic = "would overwrite each other"]
    fn two_fields_cannot_get_their_first_rows_with_one_seed() {
        let (context, mut pair) = (Context::new(LogTime::default(), 1, None), Pair(vec![Rows::default(); 2]));
        for rows in &mut pair.0 {
            let mut lines = crate::Collection::default();
            lines.put(b"a", b"line").unwrap();
            rows.store(&context, "lines", lines).unwrap();
        }
        RowStore::default().assert_present(&context, KeyHash::of("k"), None, &Next::Set(pair));
    }

    #[test]
    fn a_large_deletion_is_probed_a_few_times_in_each_collection() {
        let (context, hash) = (Context::new(LogTime::default(), 1, None), KeyHash::of("k"));
        let (mut rows, mut table) = (Rows::default(), Table::default());
        for name in ["a", "b"] {
            let mut lines = crate::Collection::default();
            (0..=200).for_each(|key| lines.put(&[key], name.as_bytes()).unwrap());
            assert!((0..200).all(|key| lines.remove(&[key]).is_some()));
            rows.store(&context, name, lines).unwrap();
        }
        let (written, mut names) = (rows.write_to(&mut table, "k"), Vec::<u8>::new());
        for [row, start, end] in probes(&rows, hash, &written) {
            assert!(table.get(&row).is_none());
            names.extend(table.range(&start, &end).map(|(_, name)| name[0]));
        }
        assert_eq!(names, b"aaaabbbb");
    }

    #[test]
    fn small_trims_delete_exactly_their_rows() {
        let (mut rows, mut shard) = (Rows::default(), Shard::<Nothing>::default());
        shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        for (row, floor) in (0_u8..).zip([0_u8, 0, 0, 1, 2, 4, 5, 8]) {
            let (before, table) = (rows.clone(), shard.table().clone());
            let context = Context::new(LogTime::default(), 1, None).with_table(&table, u64::from(row));
            let mut lines = rows.open(&context, "k", "lines");
            lines.put(&[row], &[row]).unwrap();
            lines.trim_before(&[floor]);
            rows.store(&context, "lines", lines).unwrap();
            let mut tracker = Tracker::new(&mut shard.moves, LogTime::default(), false);
            shard.rows.replace(&mut tracker, "k", (before, rows.take_unwritten()), None);
            assert_eq!(Vec::from_iter(shard.rows.all().map(|(_, line)| line[0])), Vec::from_iter(floor..=row));
        }
    }

    #[test]
    fn staged_rows_are_restored_only_if_complete_and_expire_otherwise() {
        let (context, mut source) = (Context::new(LogTime::default(), 1, None), rafted_value::Table::default());
        let (mut saved, mut lines, mut shard) =
            (Rows::default(), crate::Collection::default(), Shard::<Nothing>::default());
        [b"a", b"b"].iter().for_each(|key| lines.put(*key, b"line").unwrap());
        saved.store(&context, "lines", lines).unwrap();
        saved.write_to(&mut source, "k");
        let page = |from: &[u8]| saved.page(&context.with_table(&source, 0), "k", from, 1);
        shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        for (from, is_complete) in [(vec![], false), (vec![], false), (page(&[]).1.unwrap(), true)] {
            // The last page has its row twice.
            let rows = RowBatch(page(&from).0.0.repeat(1 + usize::from(is_complete)));
            let staged = StagedRows { key: "k".into(), stamp: saved.stamp(), rows };
            shard.command(ShardCommand::StageRows(Box::new(staged)));
            assert_eq!(saved.clone().restored(&context.with_table(shard.table(), 2), "k").is_some(), is_complete);
        }
        let end = LogTime::default().saturating_add(STAGED_FOR);
        assert!(
            !shard.rows.has_garbage(shard.moves.ownership(), end)
                && shard.rows.has_garbage(shard.moves.ownership(), end.saturating_add(STAGED_FOR))
        );
        shard.rows.clean(shard.moves.ownership(), end.saturating_add(STAGED_FOR));
        assert!(shard.table().is_empty());
    }
}
