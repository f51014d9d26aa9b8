//! Tests the repository with a store that fails, or lets another run go first, at each operation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, io};

use super::manifest::checksum;
use super::name::{DATA, Entry};
use super::{Catalogue, Choice, DAY, Name, Origin, Remover, Retention, Summary, TakeOver, Wanted};
use super::{add, chain, layers, verify};
use crate::format::Block;
use crate::store::{Memory, Object, Store};
use crate::{Error, points};

const HOUR: Duration = Duration::from_secs(3_600);
const HOUR_MILLIS: u64 = 3_600_000;
const USUAL: Wanted = Wanted { full: false, full_every: DAY, max_step: DAY, take_over: TakeOver::Never, every: None };
const FULL: Wanted = Wanted { full: true, ..USUAL };
const ONLY_NEWEST: Retention = Retention { all: Duration::from_secs(1), daily: Duration::from_secs(1) };

/// A store whose clock stands still, and that asks `allows` before each operation.
struct Faulty<'a> {
    inner: &'a Memory,
    allows: &'a (dyn Fn(usize) -> bool + Sync),
    operations: AtomicUsize,
    /// The puts and deletes that have failed.
    lost: Mutex<BTreeMap<String, Option<Vec<u8>>>>,
}

impl<'a> Faulty<'a> {
    fn new(inner: &'a Memory, allows: &'a (dyn Fn(usize) -> bool + Sync)) -> Self {
        Self { inner, allows, operations: AtomicUsize::new(0), lost: Mutex::default() }
    }

    fn step(&self) -> io::Result<()> {
        let is_allowed = (self.allows)(self.operations.fetch_add(1, Ordering::SeqCst));
        if is_allowed { Ok(()) } else { Err(io::Error::other("a planted fault")) }
    }

    fn change(&self, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        if let Err(error) = self.step() {
            self.lost.lock().unwrap().insert(name.to_owned(), bytes.map(<[u8]>::to_vec));
            return Err(error);
        }
        bytes.map_or_else(|| self.inner.delete(name), |bytes| self.inner.put(name, bytes))
    }

    /// Lets the failed changes arrive after all, with this share of their bytes.
    fn deliver(&self, percent: usize) {
        for (name, bytes) in self.lost.lock().unwrap().iter() {
            match bytes {
                Some(bytes) => self.inner.put(name, &bytes[..bytes.len() * percent / 100]).unwrap(),
                None => self.inner.delete(name).unwrap(),
            }
        }
    }

    fn has_reached(&self, operation: usize) -> bool {
        self.operations.load(Ordering::SeqCst) > operation
    }
}

impl fmt::Display for Faulty<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

impl Store for Faulty<'_> {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.change(name, Some(bytes))
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.step()?;
        self.inner.get(name)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        self.step()?;
        Ok(self.inner.list(folder)?.into_iter().map(|object| Object { modified: UNIX_EPOCH, ..object }).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.change(name, None)
    }
}

/// One value that never changes, and outweighs the changes of several points. The other value is the moment.
fn values(moment: u64) -> Vec<Vec<u8>> {
    let noise = std::iter::successors(Some(1_u32), |x| Some(x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223)));
    vec![noise.take(4_000).map(|x| (x >> 24) as u8).collect(), moment.to_le_bytes().to_vec()]
}

/// Adds a point. `origin` is `CLUSTER` or `CLUSTER LINEAGE`. The cluster `empty` has no keys.
fn save(store: &dyn Store, origin: &str, hour: u64, wanted: Wanted) -> Result<Summary, Error> {
    let (moment, (cluster, lineage)) = (hour * HOUR_MILLIS, origin.split_once(' ').unwrap_or((origin, "first")));
    let mut blocks = vec![Block::Moment { time: moment }];
    for (name, value) in ["a", "b"].into_iter().zip(values(moment)).filter(|_| cluster != "empty") {
        blocks.push(Block::Keyspace { name: name.into(), policy: b"{}".to_vec() });
        blocks.push(Block::Keys { keyspace: name.into(), keys: vec![("k".into(), value)] });
    }
    blocks.push(Block::End);
    let added = add(store, wanted, &mut |write| {
        write(
            Origin { cluster: cluster.into(), lineage: lineage.into(), moment, is_drill: false },
            &mut blocks.clone().into_iter(),
        )
    });
    Ok(added?.manifest.summary)
}

/// Adds a point, and removes as much as possible.
fn round(store: &dyn Store, hour: u64, wanted: Wanted) -> Result<usize, Error> {
    Remover::new(ONLY_NEWEST).remove(store, &save(store, "old", hour, wanted)?)
}

/// Returns a store with two chains, of the hours 0 and 1, and of the hours 2 and 3.
fn two_chains() -> Memory {
    let store = Memory::default();
    for hour in 0..4 {
        let full = hour == 0 || hour == 2;
        let point = save(&Faulty::new(&store, &|_| true), "old", hour, Wanted { full, ..USUAL }).unwrap();
        assert_eq!(point.base.is_none(), full);
    }
    store
}

fn names(store: &dyn Store, folder: &str) -> Vec<String> {
    store.list(folder).unwrap().into_iter().map(|object| object.name).collect()
}

fn copy(store: &Memory) -> Memory {
    let copy = Memory::default();
    for name in names(store, "") {
        copy.put(&name, &store.get(&name).unwrap().unwrap()).unwrap();
    }
    copy
}

/// Asserts that a point has the data of its moment, and returns its hour.
fn restored(store: &dyn Store, name: Name) -> u64 {
    let chain = chain(store, Choice::Named(&name.to_string())).unwrap();
    let (moment, mut found) = (chain.last().unwrap().summary.moment, Vec::new());
    let mut reader = points::read(store, &layers(&chain)).map_err(Error::from).unwrap();
    loop {
        match reader.next_block().map_err(Error::from).unwrap() {
            Block::Keys { keys, .. } => found.extend(keys.into_iter().map(|(_, value)| value)),
            Block::End => break,
            _ => {}
        }
    }
    assert!(found == values(moment), "{name}");
    moment / HOUR_MILLIS
}

/// Restores all points, and returns their hours.
fn hours(store: &dyn Store) -> Vec<u64> {
    Catalogue::read(store).unwrap().points.into_iter().map(|name| restored(store, name)).collect()
}

/// Asserts that two further days of points leave nothing of earlier runs.
fn assert_recovers(store: &dyn Store, hour: u64) {
    for hour in [hour, hour + 24] {
        round(store, hour, FULL).unwrap();
    }
    assert_eq!(hours(store), [hour + 24]);
    let with_data: BTreeSet<_> = names(store, DATA).iter().filter_map(|name| Name::of_data(name)).collect();
    assert_eq!(with_data, Catalogue::read(store).unwrap().points);
}

/// Fails this many operations of a round, from each operation on. `then` runs after each such round.
fn fail_at_each_operation(failures: usize, then: &dyn Fn(&Faulty<'_>)) {
    let start = two_chains();
    for at in 0..usize::MAX {
        let (store, allows) = (copy(&start), |operation: usize| operation < at || operation - at >= failures);
        let faulty = Faulty::new(&store, &allows);
        let result = round(&faulty, 4, USUAL);
        if !faulty.has_reached(at) {
            assert_eq!((result.unwrap(), hours(&store)), (2, vec![2, 3, 4]));
            return;
        }
        assert!(result.unwrap_err().to_string().contains("a planted fault"), "{at}");
        let found = hours(&store);
        assert!(found == [0, 1, 2, 3] || found.ends_with(&[2, 3, 4]), "{at}: {found:?}");
        then(&faulty);
        assert!(hours(&store).last() >= found.last(), "{at}");
        assert_recovers(&store, 100);
    }
}

#[test]
fn a_run_that_is_killed_at_any_operation_damages_nothing() {
    fail_at_each_operation(usize::MAX, &|_| {});
}

#[test]
#[ignore = "long"]
fn a_failed_operation_may_be_torn_or_arrive_days_later() {
    fail_at_each_operation(1, &|faulty| faulty.deliver(50));
    fail_at_each_operation(1, &|faulty| faulty.deliver(100));
    fail_at_each_operation(1, &|faulty| {
        assert_recovers(faulty.inner, 10);
        faulty.deliver(100);
    });
}

/// Stops `slow` at each of its operations while `other` runs.
fn stop_at_each_operation(start: &Memory, other: &(dyn Fn(&Memory) + Sync), slow: &dyn Fn(&Faulty<'_>)) {
    for at in 0..usize::MAX {
        let store = copy(start);
        let allows = |operation: usize| {
            if operation == at {
                other(&store);
            }
            true
        };
        let faulty = Faulty::new(&store, &allows);
        slow(&faulty);
        if !faulty.has_reached(at) {
            return;
        }
    }
}

#[test]
fn a_concurrent_removal_keeps_what_a_running_point_needs() {
    let other = |store: &Memory| {
        // The slow point is as new as this one, so it may not be removed as soon as it is complete.
        round(store, 4, FULL).unwrap();
    };
    stop_at_each_operation(&two_chains(), &other, &|slow| {
        let point = save(slow, "old", 4, USUAL).unwrap();
        Remover::new(ONLY_NEWEST).remove(slow, &point).unwrap();
        assert_eq!(restored(slow.inner, point.name), 4);
        assert!(hours(slow.inner).ends_with(&[4]));
    });
}

#[test]
#[ignore = "long"]
fn a_run_that_stops_for_days_never_leaves_a_broken_point() {
    stop_at_each_operation(&two_chains(), &|store| assert_recovers(store, 10), &|slow| {
        let result = round(slow, 4, USUAL);
        let found = hours(slow.inner);
        assert!(found.contains(&34) || found == [2, 3, 4], "{found:?} after {result:?}");
        assert_recovers(slow.inner, 100);
    });
}

#[test]
fn only_one_of_two_clusters_keeps_a_new_repository() {
    stop_at_each_operation(&Memory::default(), &|store| drop(save(store, "second", 1, USUAL)), &|slow| {
        drop(save(slow, "first", 0, USUAL));
        let before = hours(slow.inner);
        let saved = ["first", "second"].map(|cluster| save(slow.inner, cluster, 2, USUAL).is_ok());
        assert!(!before.is_empty() && saved[0] != saved[1], "{before:?} {saved:?}");
        assert!(hours(slow.inner).starts_with(&before));
    });
}

#[test]
fn a_new_cluster_changes_nothing_until_it_is_restored_and_takes_over() {
    let (store, next_year) = (two_chains(), 9_000);
    let (before, take_over) = (names(&store, ""), Wanted { take_over: TakeOver::IfFilled, ..USUAL });
    let refusals = [("empty", USUAL, "--take-over"), ("empty", take_over, "--force"), ("new", USUAL, "--take-over")];
    for (cluster, wanted, hint) in refusals {
        let error = save(&store, cluster, next_year, wanted).unwrap_err().to_string();
        assert!(error.contains(hint), "{error}");
        assert_eq!(Remover::new(ONLY_NEWEST).remove_if_owner(&store, cluster).unwrap(), 0);
        assert_eq!(names(&store, ""), before);
    }
    assert!(save(&store, "new", next_year, take_over).unwrap().base.is_none());
    let next = save(&store, "new", next_year + 1, USUAL).unwrap();
    assert!(next.base.is_some() && save(&store, "old", next_year + 2, USUAL).is_err());
    Remover::new(Retention { all: HOUR, daily: DAY * 30 }).remove(&store, &next).unwrap();
    assert_eq!(hours(&store), [2, 3, next_year, next_year + 1], "the last point of the lost cluster stays");
    save(&store, "empty", next_year + 2, Wanted { take_over: TakeOver::Always, ..USUAL }).unwrap();
}

#[test]
fn a_recovery_causes_a_full_point_and_keeps_the_point_before_it() {
    let store = two_chains();
    let point = save(&store, "old recovered", 9, USUAL).unwrap();
    assert!(point.base.is_none());
    Remover::new(Retention { all: HOUR, daily: DAY }).remove(&store, &point).unwrap();
    assert_eq!(hours(&store), [2, 3, 9]);
    for hour in [11, 13] {
        save(&store, "old recovered", hour, FULL).unwrap();
        Remover::new(Retention { all: HOUR, daily: DAY }).remove_if_owner(&store, "old").unwrap();
    }
    assert!(hours(&store).contains(&3));
}

#[test]
fn an_unfinished_point_protects_its_chain_for_one_day() {
    let store = two_chains();
    let base = Catalogue::read(&store).unwrap().points.pop_last();
    store.put(&Name::new(5, base).entry(Entry::Begun), &[]).unwrap();
    for hour in [4, 12, 20, 28] {
        assert!(hours(&store).contains(&3));
        round(&store, hour, FULL).unwrap();
    }
    assert_eq!(hours(&store), [28]);
}

#[test]
fn all_recent_points_and_one_of_each_day_are_kept() {
    let (store, mut remover) = (Memory::default(), Remover::new(Retention { all: DAY, daily: DAY * 4 }));
    let foreign = ["data/notes.txt", "points/notes.txt", "other/data/00000001/0000000001-0000000100000001/index-0"];
    for name in foreign {
        store.put(name, b"mine").unwrap();
    }
    for hour in (0..=128).step_by(8) {
        remover.remove(&store, &save(&store, "old", hour, USUAL).unwrap()).unwrap();
    }
    assert_eq!(hours(&store), [48, 72, 96, 104, 112, 120, 128]);
    assert!(foreign.iter().all(|name| store.get(name).unwrap().is_some()));
}

#[test]
fn a_wrong_clock_neither_ages_nor_reorders_points() {
    let (store, mut remover) = (two_chains(), Remover::new(Retention { all: DAY, daily: DAY }));
    for hour in [900_000, 0, 900_001, 5] {
        let point = save(&store, "old", hour, Wanted { max_step: HOUR, ..USUAL }).unwrap();
        assert_eq!(remover.remove(&store, &point).unwrap(), 0);
        assert_eq!(chain(&store, Choice::Newest).unwrap().pop().unwrap().summary.name, point.name);
    }
}

#[test]
fn each_missing_or_damaged_object_is_named_and_never_built_on() {
    let start = two_chains();
    for manifest in chain(&start, Choice::Newest).unwrap() {
        for object in manifest.layer.objects().chain([manifest.summary.name.entry(Entry::Manifest)]) {
            for fault in ["missing", "cut", "flipped"] {
                let (memory, mut bytes) = (copy(&start), start.get(&object).unwrap().unwrap());
                let store = Faulty::new(&memory, &|_| true);
                let last = bytes.pop().unwrap();
                bytes.extend((fault == "flipped").then_some(last ^ 1));
                store.change(&object, (fault != "missing").then_some(&bytes[..])).unwrap();
                // No listing shows a flipped bit, and a new point does not read the values of its base.
                if fault == "flipped" && object.contains("values") {
                    verify(&store, None).unwrap();
                }
                let point = save(&store, "old", 4, USUAL).unwrap();
                assert_eq!((point.base, restored(&store, point.name)), (None, 4), "{object} {fault}");
                let verified = verify(&store, None).unwrap();
                assert!(verified.damage.len() == 1 && verified.damage[0].contains(&object), "{verified:?}");
                assert_eq!(verified.not_restorable.len(), if manifest.summary.base.is_none() { 2 } else { 1 });
            }
        }
    }
}

#[test]
fn a_removal_during_a_check_is_not_damage() {
    stop_at_each_operation(&two_chains(), &|store| assert_eq!(round(store, 4, USUAL).unwrap(), 2), &|slow| {
        let verified = verify(slow, None).unwrap();
        assert!(verified.damage.is_empty() && verified.intact.len() >= 2, "{verified:?}");
    });
}

#[test]
fn a_restore_never_skips_a_damaged_point_silently() {
    let store = two_chains();
    let chosen = |choice: Choice<'_>| chain(&store, choice).map(|mut chain| chain.pop().unwrap().summary);
    let manifest = chosen(Choice::Newest).unwrap().name.entry(Entry::Manifest);
    store.delete(&manifest).unwrap();
    for choice in [Choice::Newest, Choice::Before(2 * HOUR_MILLIS + 1)] {
        assert!(chosen(choice).unwrap_err().to_string().contains(&manifest));
    }
    assert_eq!(chosen(Choice::Before(2 * HOUR_MILLIS)).unwrap().moment, 2 * HOUR_MILLIS);
    assert_eq!(chosen(Choice::Before(2 * HOUR_MILLIS - 1)).unwrap().moment, HOUR_MILLIS);
}

#[test]
fn the_catalogue_format_is_stable_and_a_newer_one_is_left_alone() {
    let (store, name) = (Memory::default(), "0000000007-0000000a0000000b");
    let put = |version: u32| {
        let summary = serde_json::json!({
            "name": name, "base": null, "cluster": "old", "moment": 5, "clock": 0, "millis": 1, "items": 2,
            "follows_break": true,
        });
        let json = serde_json::json!({
            "version": version, "summary": summary, "layer": points::Layer::default(), "lineage": "", "listing": "",
        });
        let text = format!("{}\n{json}", checksum(&json.to_string()));
        store.put(&format!("points/{name}.manifest"), text.as_bytes()).unwrap();
    };
    put(1);
    assert_eq!(chain(&store, Choice::Newest).unwrap()[0].summary.name.folder(), format!("data/0000000a/{name}/"));
    put(2);
    assert!(round(&store, 1, FULL).unwrap_err().to_string().contains("version 2"));
    assert_eq!(names(&store, "").len(), 1);
}

#[test]
fn a_number_selects_a_point_unless_two_points_have_it() {
    let store = two_chains();
    let name = Catalogue::read(&store).unwrap().points.into_iter().nth(1).unwrap();
    let choose = |number: u64| chain(&store, Choice::Named(&number.to_string()));
    assert_eq!(choose(name.number).unwrap().last().unwrap().summary.name, name);
    assert!(choose(99).unwrap_err().to_string().contains("has no point 99"));
    let concurrent = Name::new(name.number, None);
    for entry in [Entry::Begun, Entry::Done] {
        store.put(&concurrent.entry(entry), &[]).unwrap();
    }
    assert!(choose(name.number).unwrap_err().to_string().contains("give the whole name"));
}
