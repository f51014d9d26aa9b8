//! Rebuilds values from the directories of stopped nodes, even if files are damaged. Nothing is written.
//!
//! As in a recovery, a group's newest log counts in full, because its last entries may have been acknowledged. Each
//! replica's snapshot and table are brought to the end of that log. So the resulting values are equal, and one can
//! supply the rows that another has lost.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::clock::SystemClock;
use crate::config::GroupConfig;
use crate::disk::{DiskLock, RealDisk};
use crate::raft::state_machine::Shared;
use crate::raft_types::{data_of, position};
use crate::sessions::command_envelope::{Command, Recipient};
use crate::sessions::shared_entry;
use crate::status::LogPosition;
use crate::storage::tables::SalvagedBase;
use crate::storage::wal::{LogEntry, LogRemains, ReplicaLogState, ReplicaRecord};
use crate::storage::{inspection, node_file, snapshot};
use crate::value::erased_value::ValueFactory;
use crate::value::table::Table;
use crate::value::{LogTime, Value, read_command};

/// The data directories of one cluster. While this value exists, no node can start in them.
pub struct Salvage {
    directories: Vec<Directory>,
    groups: BTreeMap<String, Vec<Remnant>>,
    damage: RefCell<BTreeSet<String>>,
    losses: RefCell<BTreeMap<String, BTreeSet<String>>>,
    latest: Cell<LogTime>,
}

struct Directory {
    path: PathBuf,
    log: LogRemains,
    _lock: Option<DiskLock>,
}

/// One replica in one directory.
struct Remnant {
    directory: usize,
    record: ReplicaRecord,
    state: ReplicaLogState,
}

/// The value of one replica.
pub struct Salvaged<V, W> {
    /// Reads of its table leave out damaged rows; see [`take_incomplete_reads`].
    pub value: V,
    /// The time of its last command.
    pub log_time: LogTime,
    /// The observer of its replay.
    pub observer: W,
    reached: (u64, Option<LogPosition>),
    voters: BTreeSet<u64>,
}

/// Finds the parts of a value that damaged rows have made wrong during the replay of its log.
pub trait ReplayObserver<V: Value>: Default {
    /// Is called after each entry, beginning with the first entry whose reads were `incomplete`.
    fn applied(&mut self, value: &V, now: LogTime, commands: Vec<V::Command>, incomplete: &[Vec<u8>]);
}

/// A value without a table needs no observer.
impl<V: Value> ReplayObserver<V> for () {
    fn applied(&mut self, _: &V, _: LogTime, _: Vec<V::Command>, _: &[Vec<u8>]) {}
}

/// Returns the first key of each read that may have missed rows since the last call.
pub fn take_incomplete_reads(table: &Table) -> Vec<Vec<u8>> {
    table.base::<SalvagedBase>().map(|base| std::mem::take(&mut *base.incomplete.lock())).unwrap_or_default()
}

impl Salvage {
    /// Locks the directories, and reads their logs.
    pub fn open(paths: &[PathBuf]) -> io::Result<Self> {
        let (directories, groups, damage, losses, latest) = Default::default();
        let (mut salvage, mut clusters) = (Self { directories, groups, damage, losses, latest }, BTreeMap::new());
        for path in paths {
            let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
            clusters.extend(salvage.add(path).map_err(named)?.map(|cluster| (cluster, path.display())));
        }
        if let [one, other, ..] = &Vec::from_iter(clusters.values())[..] {
            return Err(io::Error::other(format!("{one} and {other} belong to different clusters: leave one out")));
        }
        for (group, mut remnants) in std::mem::take(&mut salvage.groups) {
            remnants.sort_by_key(|remnant| Reverse(remnant.end()));
            let incarnation = remnants[0].record.incarnation;
            // A new replica that has received nothing must not hide the copy that it replaces.
            remnants.retain(|remnant| remnant.end().1.is_some());
            let Some(newest) = remnants.first() else { continue };
            if newest.record.incarnation < incarnation {
                salvage.add_loss(&group, "only replicas from before a recovery are left, so an older state is saved");
            }
            salvage.groups.insert(group, remnants);
        }
        Ok(salvage)
    }

    /// Returns the name of each group, and the `detail` of its newest replica.
    pub fn groups(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.groups.iter().map(|(name, remnants)| (name.as_str(), &remnants[0].record.detail))
    }

    /// Rebuilds the values of a group's replicas, one at a time. If none reaches the end of the log, returns only the
    /// newest one. Any loss of commands is recorded under the group's name.
    pub fn values<V: Value, W: ReplayObserver<V>>(
        &self,
        group: &str,
        environment: Option<Arc<dyn Any + Send + Sync>>,
    ) -> impl Iterator<Item = Salvaged<V, W>> {
        let remnants = self.groups.get(group).map_or(&[][..], Vec::as_slice);
        let (factory, mut left, mut is_first) = (ValueFactory::of::<V>(environment), remnants.iter(), true);
        std::iter::from_fn(move || {
            let (is_first, mut older) = (std::mem::take(&mut is_first), None::<Salvaged<V, W>>);
            for found in left.by_ref().filter_map(|remnant| self.rebuild::<V, W>(remnant, remnants, &factory)) {
                if found.reached >= remnants[0].end() {
                    self.check_majority(group, &found.voters);
                    return Some(found);
                }
                older = older.into_iter().chain([found]).max_by_key(|found| found.reached);
            }
            match older {
                _ if !is_first => return None,
                Some(_) => self.add_loss(group, "the log cannot be replayed to its end, so an older state is saved"),
                None => self.add_loss(group, "the directories have no readable replica"),
            }
            older
        })
    }

    /// Records that data of `subject` is missing from the result, or may be.
    pub fn add_loss(&self, subject: &str, reason: &str) {
        self.losses.borrow_mut().entry(reason.to_owned()).or_default().insert(subject.to_owned());
    }

    /// Whether a loss is recorded for `subject`.
    pub fn has_loss(&self, subject: &str) -> bool {
        self.losses.borrow().values().any(|subjects| subjects.contains(subject))
    }

    /// Returns the reasons of the losses so far, each with its subjects.
    pub fn losses(&self) -> BTreeMap<String, BTreeSet<String>> {
        self.losses.borrow().clone()
    }

    /// Describes the damage that was found so far, including damage that has caused no loss.
    pub fn damage(&self) -> BTreeSet<String> {
        self.damage.borrow().clone()
    }

    /// The time of the latest command in any value so far.
    pub fn latest_time(&self) -> LogTime {
        self.latest.get()
    }

    /// Returns the id of the directory's cluster, if it is known.
    fn add(&mut self, path: &Path) -> io::Result<Option<u128>> {
        if !path.join("wal").try_exists()? {
            return Err(io::Error::other("it has no folder `wal`: give the data directory of a node"));
        }
        let (disk, lock) = inspection::locked(Arc::new(RealDisk), path).map_err(io::Error::other)?;
        let mut log = LogRemains::read(&disk, &path.join("wal"))?;
        let node = node_file::inspect(&disk, path).inspect_err(|error| log.damage.push(error.to_string()));
        self.damage.get_mut().extend(log.damage.drain(..));
        for record in log.replicas() {
            let (directory, state) = (self.directories.len(), log.state(record.replica));
            self.groups.entry(record.group.clone()).or_default().push(Remnant { directory, record, state });
        }
        self.directories.push(Directory { path: path.to_owned(), log, _lock: lock });
        Ok(node.ok().flatten().and_then(|node| node.cluster).map(|cluster| cluster.id))
    }

    /// Each acknowledged command is in the logs of a majority. So half of the voters' logs have them all.
    fn check_majority(&self, group: &str, voters: &BTreeSet<u64>) {
        let whole = self.groups[group].iter().filter(|remnant| !self.directories[remnant.directory].log.has_gaps);
        let found = BTreeSet::from_iter(whole.map(|remnant| remnant.record.replica));
        if 2 * found.intersection(voters).count() < voters.len() {
            self.add_loss(group, "most replicas' logs are missing or damaged, so the latest commands may be missing");
        }
    }

    fn rebuild<V: Value, W: ReplayObserver<V>>(
        &self,
        own: &Remnant,
        all: &[Remnant],
        factory: &ValueFactory,
    ) -> Option<Salvaged<V, W>> {
        let (dir, ReplicaRecord { group, replica, incarnation, .. }) =
            (&self.directories[own.directory].path, &own.record);
        let report =
            |what: String| self.damage.borrow_mut().insert(format!("{}, group {group}: {what}", dir.display()));
        let clock = Arc::new(SystemClock::default());
        let machine = Shared::new(group.clone(), *replica, factory.clone(), clock, GroupConfig::default());
        let mut table = Table::default();
        if let Some(pointer) = &own.state.snapshot {
            let mut damage = Vec::new();
            let read = snapshot::read_remains(dir, pointer, factory, &mut damage);
            self.damage.borrow_mut().extend(damage);
            let mut content = read.map_err(|error| report(format!("its snapshot cannot be read: {error}"))).ok()?;
            table = content.value.table().cloned().unwrap_or_default();
            machine.restore(content, 0);
        }
        let (mut observer, mut is_observed) = (W::default(), false);
        let mut last = machine.applied_meta().last_log_id.map(position);
        while let Some(entry) = self.entry_after(last, *incarnation, all) {
            let (at, payload) = (LogPosition { term: entry.term, index: entry.index }, entry.payload.clone());
            if let Err(error) = machine.replay(vec![entry], Some(at)) {
                report(format!("this program cannot apply its log; use the program of the nodes: {error}"));
                break;
            }
            let incomplete = take_incomplete_reads(&table);
            (last, is_observed) = (Some(at), is_observed || !incomplete.is_empty());
            if is_observed {
                machine.with_value(|value, context| {
                    let value = value.as_any().downcast_ref()?;
                    observer.applied(value, context.log_time(), commands::<V>(&payload), &incomplete);
                    Some(())
                })??;
            }
        }
        let (value, log_time) =
            machine.with_value(|value, context| (value.as_any().downcast_ref::<V>().cloned(), context.log_time()))?;
        self.latest.set(self.latest.get().max(log_time));
        let voters = machine.applied_meta().last_membership.membership().voter_ids().collect();
        Some(Salvaged { value: value?, log_time, observer, reached: (*incarnation, last), voters })
    }

    /// Returns the next entry of the incarnation's newest log. If that log has lost or purged the entry, another log
    /// may supply it. The entry must then be committed, or the other log must end in the same term.
    fn entry_after(&self, last: Option<LogPosition>, incarnation: u64, all: &[Remnant]) -> Option<LogEntry> {
        let (term, index) = last.map_or((0, 0), |last| (last.term, last.index + 1));
        let mut logs = all.iter().filter(|remnant| remnant.record.incarnation == incarnation).peekable();
        let last_term = |remnant: &Remnant| remnant.end().1.map(|last| last.term);
        let newest_term = last_term(logs.peek()?);
        let is_committed =
            |remnant: &Remnant| remnant.state.committed.is_some_and(|committed| index <= committed.index);
        logs.filter(|remnant| last_term(remnant) == newest_term || is_committed(remnant))
            .filter_map(|remnant| {
                let log = &self.directories[remnant.directory].log;
                Some((!log.has_gaps, log.entry(remnant.record.replica, index).filter(|entry| entry.term >= term)?))
            })
            // A damaged log may have lost the record that has truncated its entry.
            .max_by_key(|(is_whole, entry)| (*is_whole, entry.term))
            .map(|(_, entry)| entry)
    }
}

impl Remnant {
    /// The incarnation, and the last entry that the replica is known to have had.
    fn end(&self) -> (u64, Option<LogPosition>) {
        let ReplicaLogState { last, committed, snapshot, .. } = &self.state;
        (self.record.incarnation, (*last).max(*committed).max(snapshot.as_ref().and_then(|pointer| pointer.position)))
    }
}

fn commands<V: Value>(payload: &Bytes) -> Vec<V::Command> {
    let all = data_of(payload).into_iter().flat_map(shared_entry::commands).flat_map(Command::decode);
    let for_value = all.filter(|command| command.to == Recipient::Value);
    for_value.flat_map(|command| read_command::<V>(command.schema, &command.payload)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::wal::{AppendStep, MIN_SEGMENT_BYTES, Wal, WalConfig};

    /// Opens a directory with replicas of the group `g`. Each has an incarnation, and the terms of its entries.
    fn open(dir: &Path, replicas: &[(u64, Vec<u64>)]) -> Salvage {
        let config = WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES);
        let (wal, mut appender) = Wal::open_stepped(Arc::new(RealDisk), &dir.join("wal"), config).unwrap();
        for (replica, (incarnation, terms)) in (1_u64..).zip(replicas.iter().cloned()) {
            let record = ReplicaRecord { replica, group: "g".to_owned(), incarnation, detail: Bytes::new() };
            wal.create(record, Box::new(drop));
            for (index, term) in (0_u64..).zip(terms) {
                wal.append(replica, vec![LogEntry { term, index, payload: Bytes::new() }], Box::new(drop));
            }
        }
        while appender.step() == AppendStep::Wrote {}
        Salvage::open(&[dir.to_owned()]).unwrap()
    }

    #[test]
    fn an_empty_new_replica_does_not_hide_an_older_copy() {
        for (incarnation, is_outdated) in [(1, false), (2, true)] {
            let dir = tempfile::tempdir().unwrap();
            let salvage = open(dir.path(), &[(1, vec![1, 1]), (incarnation, vec![])]);
            let ends: Vec<_> = salvage.groups["g"].iter().map(Remnant::end).collect();
            assert_eq!(ends, [(1, Some(LogPosition { term: 1, index: 1 }))]);
            assert_eq!(salvage.has_loss("g"), is_outdated);
        }
    }

    #[test]
    fn the_highest_term_wins_over_an_entry_whose_truncation_is_lost() {
        // The longer log lacks the records that have replaced its second entry.
        let dir = tempfile::tempdir().unwrap();
        let salvage = open(dir.path(), &[(1, vec![1, 1, 2]), (1, vec![1, 2])]);
        let next = salvage.entry_after(Some(LogPosition { term: 1, index: 0 }), 1, &salvage.groups["g"]).unwrap();
        assert_eq!((next.term, next.index), (2, 1));
    }

    #[test]
    fn a_whole_log_wins_over_a_damaged_one_with_a_higher_term() {
        let dirs = [vec![1, 2, 3], vec![1, 1, 3]].map(|terms| {
            let dir = tempfile::tempdir().unwrap();
            drop(open(dir.path(), &[(1, terms)]));
            dir
        });
        let mut salvage = Salvage::open(&dirs.each_ref().map(|dir| dir.path().to_owned())).unwrap();
        salvage.directories[0].log.has_gaps = true;
        let next = salvage.entry_after(Some(LogPosition { term: 1, index: 0 }), 1, &salvage.groups["g"]).unwrap();
        assert_eq!(next.term, 1);
    }
}
