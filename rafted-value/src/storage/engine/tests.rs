//! Tests of the contract that both engines must keep.

#[cfg(all(feature = "disk", target_os = "linux"))]
mod processes;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::disk::faulty::{Fault, FaultyDisk};
use crate::disk::{RealDisk, is_transient};

const TABLE: &str = "table";
const CACHE_BYTES: u64 = 1 << 20;
/// A key above all keys of the tests.
const END: &[u8] = &[0xFF];

type Model = BTreeMap<Arc<[u8]>, Arc<[u8]>>;

/// Runs a test with each engine, in a directory that does not exist yet.
fn with_each_engine(test: impl Fn(&dyn Engine, &Path)) {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("simulated");
    test(&*simulated(Arc::new(RealDisk), dir.clone()), &dir);
    with_system_engine(test);
}

fn with_system_engine(test: impl Fn(&dyn Engine, &Path)) {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("system");
    system(dir.clone(), CACHE_BYTES).inspect(|engine| test(&**engine, &dir));
}

fn key(number: u32) -> Arc<[u8]> {
    number.to_be_bytes().into()
}

/// Returns `count` rows of 400 bytes. Each value repeats the number `round`.
fn rows_of(round: u32, count: u32) -> Model {
    let value: Arc<[u8]> = round.to_be_bytes().repeat(100).into();
    (0..count).map(|number| (key(number), value.clone())).collect()
}

fn round_of(view: &dyn View) -> u32 {
    u32::from_be_bytes(*view.get(&key(0)).unwrap().unwrap().first_chunk().unwrap())
}

fn changes_of(rows: Model) -> impl Iterator<Item = io::Result<Change>> {
    rows.into_iter().map(|(key, value)| Ok((key, Some(value))))
}

fn put(files: &dyn Files, rows: Model) -> io::Result<()> {
    files.write(&mut changes_of(rows))
}

fn read_all(view: &dyn View) -> Model {
    view.range(&[], END).map(Result::unwrap).collect()
}

/// Returns the content of all files below `dir`.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| [(path.clone(), fs::read(path).unwrap())].into();
    paths.flat_map(|path| if path.is_dir() { contents(&path) } else { read(path) }).collect()
}

fn size(dir: &Path) -> usize {
    contents(dir).values().map(Vec::len).sum()
}

/// Compares random keys and a random range, which is read from one end or from both.
fn compare(view: &dyn View, model: &Model, keys: u32, random: &mut StdRng) {
    for _ in 0..20 {
        let key = key(random.random_range(0..keys));
        assert!(view.get(&key).unwrap().as_ref() == model.get(&key), "{key:?}");
    }
    let (start, end) = (key(random.random_range(0..keys / 2)), key(random.random_range(0..=keys)));
    let mut expected = model.range(start.clone()..end.clone().max(start.clone()));
    let mut found = view.range(&start, &end);
    let forward = [0.0, 0.5, 1.0][random.random_range(0..3)];
    loop {
        let (found, expected) = match random.random_bool(forward) {
            true => (found.next(), expected.next()),
            false => (found.next_back(), expected.next_back()),
        };
        let found = found.transpose().unwrap();
        assert!(found.as_ref().map(|(key, value)| (key, value)) == expected, "{start:?} to {end:?}");
        if found.is_none() {
            break;
        }
    }
}

fn run_model(engine: &dyn Engine, seed: u64, keys: u32, max_value_bytes: usize) {
    println!("seed {seed}");
    let random = &mut StdRng::seed_from_u64(seed);
    let mut files = engine.create(TABLE).unwrap();
    let (mut model, mut old) = (Model::new(), Vec::new());
    for round in 0..60 {
        let mut changes = BTreeMap::new();
        let first = random.random_range(0..keys);
        let span = if random.random() { 0..keys } else { first..first + keys / 10 };
        for _ in 0..random.random_range(0..keys / 4) {
            let value = random.random_bool(0.7).then(|| vec![round; random.random_range(0..max_value_bytes)].into());
            changes.insert(key(random.random_range(span.clone())), value);
        }
        files.write(&mut changes.clone().into_iter().map(Ok)).unwrap();
        for (key, value) in changes {
            model.remove(&key);
            model.extend(value.map(|value| (key, value)));
        }
        match random.random_range(0..20) {
            0 => files.compact_all().unwrap(),
            1..=2 => old.push((files.view(), model.clone())),
            choice @ 3..=5 => {
                // Sometimes, views stay open while their table is closed and opened.
                old.retain(|_| choice == 3);
                drop(files);
                files = engine.open(TABLE).unwrap();
            }
            6 => {
                files.merge().unwrap();
                assert_eq!(files.stats().unmerged, 0);
            }
            _ => while files.compact().unwrap() {},
        }
        compare(&*files.view(), &model, keys, random);
        old.iter().for_each(|(view, model)| compare(&**view, model, keys, random));
    }
    assert!(read_all(&*files.view()) == model);
    drop((files, old));
    engine.verify(TABLE).unwrap();
    engine.remove(TABLE).unwrap();
}

#[test]
fn new_and_old_views_match_a_model() {
    with_each_engine(|engine, _| (0..2).for_each(|seed| run_model(engine, seed, 200, 100)));
    // These files have several blocks of indexes.
    with_system_engine(|engine, _| run_model(engine, 2, 400, 5000));
}

#[test]
#[ignore = "long"]
fn tables_of_many_files_match_a_model() {
    with_system_engine(|engine, _| run_model(engine, 3, 20_000, 12_000));
}

#[test]
fn tables_are_created_listed_and_removed() {
    with_each_engine(|engine, dir| {
        assert!(engine.list().unwrap().is_empty());
        assert_eq!(engine.open(TABLE).err().unwrap().kind(), ErrorKind::InvalidData);
        engine.remove(TABLE).unwrap();
        assert!(!dir.exists());
        engine.create(TABLE).unwrap().compact_all().unwrap();
        assert_eq!(engine.create(TABLE).err().unwrap().kind(), ErrorKind::AlreadyExists);
        assert_eq!(engine.list().unwrap(), [TABLE]);
        put(&*engine.open(TABLE).unwrap(), rows_of(1, 10)).unwrap();
        let view = engine.open(TABLE).unwrap().view();
        engine.remove(TABLE).unwrap();
        assert!(engine.open(TABLE).is_err());
        assert!(read_all(&*view) == rows_of(1, 10));
        drop(view);
        assert!(engine.list().unwrap().is_empty());
        // A removed file that is still open would keep its disk space.
        let mut open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
        assert!(!open.any(|entry| fs::read_link(entry.path()).is_ok_and(|path| path.starts_with(dir))));
    });
}

#[test]
fn readers_see_whole_writes_during_compactions_and_failed_writes() {
    with_each_engine(|engine, _| {
        let files = &*engine.create(TABLE).unwrap();
        put(files, rows_of(0, 30)).unwrap();
        let is_running = AtomicBool::new(true);
        let turns = || (0..).take_while(|_| is_running.load(Ordering::Relaxed)).inspect(|_| thread::yield_now());
        let read = || {
            turns().fold(0, |previous, _| {
                let view = files.view();
                let round = round_of(&*view);
                assert!(round >= previous && read_all(&*view) == rows_of(round, 30));
                round
            })
        };
        let compact = |turn: u64| if turn % 3 == 1 { files.compact_all() } else { files.compact().map(drop) };
        thread::scope(|scope| {
            scope.spawn(read);
            scope.spawn(read);
            scope.spawn(|| turns().try_for_each(compact).unwrap());
            let writer = scope.spawn(|| {
                for round in 1..30 {
                    put(files, rows_of(round, 30)).unwrap();
                    files.write(&mut changes_of(rows_of(0, 30)).chain([Err(ErrorKind::Other.into())])).unwrap_err();
                    assert_eq!(round_of(&*files.view()), round);
                }
            });
            let written = writer.join();
            is_running.store(false, Ordering::Relaxed);
            written.unwrap();
        });
    });
}

#[test]
fn a_view_keeps_only_its_own_files_and_deletions_free_the_disk() {
    with_each_engine(|engine, dir| {
        let files = engine.create(TABLE).unwrap();
        put(&*files, rows_of(0, 200)).unwrap();
        assert!(contents(dir).len() <= 3, "only `current`, one version file and one data file may exist");
        let (old, one_copy) = (files.view(), size(dir));
        assert!((files.stats().bytes as usize).abs_diff(one_copy) < one_copy / 20);
        for round in 1..5 {
            put(&*files, rows_of(round, 200)).unwrap();
            files.compact_all().unwrap();
        }
        assert!(size(dir) < one_copy * 5 / 2);
        assert!(read_all(&*old) == rows_of(0, 200));
        drop(old);
        files.write(&mut (20..200).map(|number| Ok((key(number), None)))).unwrap();
        assert_eq!((files.stats().has_deletions, files.stats().unmerged), (true, 1));
        files.compact_all().unwrap();
        assert_eq!((files.stats().has_deletions, files.stats().unmerged), (false, 0));
        assert!(size(dir) < one_copy / 5);
    });
}

#[test]
fn after_a_merge_a_scan_seeks_in_one_file() {
    with_system_engine(|engine, _| {
        let files = engine.create(TABLE).unwrap();
        (0..6).for_each(|round| put(&*files, rows_of(round, 5)).unwrap());
        let blocks_of_first_scan = || {
            let before = engine.cache().misses;
            assert!(read_all(&*files.view()) == rows_of(5, 5));
            engine.cache().misses - before
        };
        let unmerged = blocks_of_first_scan();
        assert_eq!(files.stats().merge_bytes, files.stats().bytes);
        // The second merge has nothing to do.
        (0..2).for_each(|_| files.merge().unwrap());
        assert!((1..=unmerged / 6).contains(&blocks_of_first_scan()));
    });
}

#[test]
fn a_failed_or_empty_write_leaves_no_files() {
    with_each_engine(|engine, dir| {
        let files = engine.create(TABLE).unwrap();
        put(&*files, rows_of(0, 10)).unwrap();
        let before = contents(dir);
        let ending_with = |last| files.write(&mut changes_of(rows_of(1, 200)).chain([last])).unwrap_err().kind();
        assert_eq!(ending_with(Err(ErrorKind::StorageFull.into())), ErrorKind::StorageFull);
        assert_eq!(ending_with(Ok((key(0), None))), ErrorKind::InvalidInput);
        put(&*files, Model::new()).unwrap();
        assert!(contents(dir) == before && read_all(&*files.view()) == rows_of(0, 10));
    });
}

#[test]
fn the_cache_is_bounded_and_its_counters_never_fall() {
    with_system_engine(|engine, _| {
        let files = engine.create(TABLE).unwrap();
        put(&*files, rows_of(0, 8000)).unwrap();
        (0..8000).for_each(|number| assert!(files.view().get(&key(number)).unwrap().is_some()));
        let before = engine.cache();
        assert!(before.hits > 0 && before.misses > 0 && before.bytes <= CACHE_BYTES, "{before:?}");
        drop(files);
        engine.open(TABLE).unwrap();
        assert_eq!((engine.cache().hits, engine.cache().misses), (before.hits, before.misses));
    });
}

/// Checks that each read of a damaged table returns the right rows or reports the damage, also after a compaction.
fn expect_damage(engine: &dyn Engine, dir: &Path, model: &Model) {
    let reported = |error: io::Error| {
        assert!(error.kind() == ErrorKind::InvalidData && error.to_string().contains(dir.to_str().unwrap()), "{error}");
    };
    let before = contents(dir);
    reported(engine.verify(TABLE).unwrap_err());
    let opened = engine.open(TABLE).map_err(reported);
    assert!(contents(dir) == before);
    let Ok(files) = opened else { return };
    let read = |view: Arc<dyn View>| {
        for key in (0..13).map(key) {
            view.get(&key).map_or_else(reported, |value| assert!(value.as_ref() == model.get(&key)));
        }
        let forward: (Vec<_>, Vec<_>) = (view.range(&[], END).collect(), model.clone().into_iter().collect());
        let backward = (view.range(&[], END).rev().collect(), model.clone().into_iter().rev().collect());
        for (mut found, expected) in [forward, backward] {
            let has_failed = found.pop_if(|row| row.is_err()).map(|row| reported(row.unwrap_err())).is_some();
            let found: Vec<_> = found.into_iter().map(Result::unwrap).collect();
            assert!(found == expected || (has_failed && expected.starts_with(&found)));
        }
    };
    read(files.view());
    files.compact_all().unwrap_or_else(reported);
    read(files.view());
}

/// Removes, truncates and zeroes each file of a table, and flips a bit in every `step`th byte.
fn damage_each_file(engine: &dyn Engine, dir: &Path, step: usize) {
    let files = engine.create(TABLE).unwrap();
    let mut model = rows_of(1, 12);
    put(&*files, model.clone()).unwrap();
    files.write(&mut [Ok((key(3), None)), Ok((key(5), Some(key(2))))].into_iter()).unwrap();
    model.remove(&key(3));
    model.insert(key(5), key(2));
    drop(files);
    let intact = contents(dir);
    let random = &mut StdRng::seed_from_u64(0);
    for (path, bytes) in &intact {
        // The number of entries follows these magic bytes. Its highest byte can cause a huge allocation.
        let count = bytes.windows(4).rposition(|window| window == b"TOC!").map(|at| (at + 7, 7));
        let flips = (0..bytes.len()).step_by(step.min(bytes.len() / 8)).map(|at| (at, random.random_range(0..8)));
        let flipped = flips.chain(count).map(|(at, bit)| {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1 << bit;
            Some(bytes)
        });
        let truncated = [0, bytes.len() / 2, bytes.len() - 1].map(|length| Some(bytes[..length].to_vec()));
        for damaged in flipped.chain(truncated).chain([Some(vec![0; bytes.len()]), None]) {
            contents(dir).keys().for_each(|path| fs::remove_file(path).unwrap());
            for (other, bytes) in &intact {
                let content = if other == path { damaged.as_ref() } else { Some(bytes) };
                content.inspect(|content| fs::write(other, content).unwrap());
            }
            expect_damage(engine, dir, &model);
        }
    }
}

#[test]
fn damage_never_gives_wrong_rows() {
    with_each_engine(|engine, dir| damage_each_file(engine, dir, 47));
}

#[test]
#[ignore = "long"]
fn damage_in_any_byte_never_gives_wrong_rows() {
    with_system_engine(|engine, dir| damage_each_file(engine, dir, 1));
}

#[test]
fn a_view_notices_later_damage() {
    with_each_engine(|engine, dir| {
        let files = engine.create(TABLE).unwrap();
        put(&*files, rows_of(0, 10)).unwrap();
        contents(dir).keys().for_each(|path| fs::write(path, []).unwrap());
        assert_eq!(files.view().get(&key(1)).unwrap_err().kind(), ErrorKind::InvalidData);
        let errors: Vec<_> = files.view().range(&[], END).map(|row| row.unwrap_err().kind()).collect();
        assert_eq!(errors, [ErrorKind::InvalidData]);
    });
}

#[test]
fn the_simulated_engine_survives_a_full_disk_and_a_fault_at_each_operation() {
    for (operation, fault) in (0..6).flat_map(|operation| [(operation, Fault::Crash), (operation, Fault::Fail)]) {
        let disk = FaultyDisk::default();
        let files = simulated(Arc::new(disk.clone()), "tables".into()).create(TABLE).unwrap();
        put(&*files, rows_of(0, 10)).unwrap();
        let used = disk.used_bytes();
        disk.set_capacity(Some(used + 100));
        assert!(is_transient(&put(&*files, rows_of(1, 10)).unwrap_err()) && disk.used_bytes() == used);
        disk.set_capacity(None);
        disk.fail_at(disk.operations() + operation, fault);
        let written = put(&*files, rows_of(1, 10));
        let engine = simulated(Arc::new(disk.restart(operation)), "tables".into());
        let found = read_all(&*engine.open(TABLE).unwrap().view());
        assert!(found == rows_of(1, 10) || (written.is_err() && found == rows_of(0, 10)), "{operation} {fault:?}");
    }
}

/// Links the next version's file to `/dev/full`, so that the commit fails after the data files are written.
#[test]
#[cfg(target_os = "linux")]
fn a_commit_on_a_full_disk_is_undone_and_can_be_repeated() {
    with_system_engine(|engine, dir| {
        let files = engine.create(TABLE).unwrap();
        put(&*files, rows_of(0, 10)).unwrap();
        let old = files.view();
        let changes: [&dyn Fn() -> io::Result<()>; 2] = [&|| files.compact_all(), &|| put(&*files, rows_of(1, 10))];
        for (version, change) in (2_u8..).zip(changes) {
            let (before, table) = (contents(dir), dir.join(TABLE));
            let link = table.join(format!("v{version}"));
            std::os::unix::fs::symlink("/dev/full", &link).unwrap();
            // Let `current` name the new version, as it does if a commit fails at its last sync.
            let mut current = before[&table.join("current")].clone();
            current[0] = version;
            fs::write(table.join("current"), current).unwrap();
            assert!(is_transient(&change().unwrap_err()));
            assert!(!link.exists() && contents(dir) == before);
            change().unwrap();
        }
        assert!(read_all(&*old) == rows_of(0, 10) && read_all(&*files.view()) == rows_of(1, 10));
    });
}

#[test]
fn checks_of_an_open_table_pass_after_a_compaction_and_find_a_flipped_bit() {
    with_each_engine(|engine, dir| {
        let files = engine.create(TABLE).unwrap();
        (0..3).for_each(|round| put(&*files, rows_of(round, 50)).unwrap());
        let checks = engine.checks(TABLE).unwrap();
        files.compact_all().unwrap();
        assert!(checks.into_iter().all(|check| check().is_ok()));
        let (path, mut content) = contents(dir).into_iter().max_by_key(|(_, content)| content.len()).unwrap();
        content[1_000] ^= 1;
        fs::write(path, content).unwrap();
        assert_eq!(engine.verify(TABLE).unwrap_err().kind(), ErrorKind::InvalidData);
    });
}

#[test]
fn foreign_files_are_no_damage_and_outlive_their_table() {
    with_system_engine(|engine, dir| {
        put(&*engine.create(TABLE).unwrap(), rows_of(7, 50)).unwrap();
        let folder = dir.join(TABLE).join("tables");
        fs::create_dir(folder.join("99")).unwrap();
        let names = ["0.bak", "00", "99/notes"];
        names.iter().for_each(|name| fs::write(folder.join(name), name).unwrap());
        engine.verify(TABLE).unwrap();
        assert!(read_all(&*engine.open(TABLE).unwrap().view()) == rows_of(7, 50));
        assert_eq!(engine.list().unwrap(), [TABLE]);
        engine.remove(TABLE).unwrap();
        assert_eq!(contents(dir).into_values().collect::<Vec<_>>(), names.map(str::as_bytes));
    });
}

#[test]
fn a_fork_and_its_origin_change_independently() {
    with_each_engine(|engine, _| {
        let origin = engine.create(TABLE).unwrap();
        (0..3).for_each(|round| put(&*origin, rows_of(round, 20)).unwrap());
        let (changed, unchanged) = (engine.fork(TABLE, "changed").unwrap(), engine.fork(TABLE, "unchanged").unwrap());
        assert_eq!(engine.fork(TABLE, "changed").err().unwrap().kind(), ErrorKind::AlreadyExists);
        put(&*changed, rows_of(3, 10)).unwrap();
        changed.compact_all().unwrap();
        drop((origin, changed, unchanged));

        let origin = engine.open(TABLE).unwrap();
        assert!(read_all(&*origin.view()) == rows_of(2, 20));
        put(&*origin, rows_of(4, 30)).unwrap();
        origin.compact_all().unwrap();
        drop(origin);
        engine.remove(TABLE).unwrap();

        let mixed: Model = rows_of(2, 20).into_iter().chain(rows_of(3, 10)).collect();
        for (name, rows) in [("changed", mixed), ("unchanged", rows_of(2, 20))] {
            engine.verify(name).unwrap();
            assert!(read_all(&*engine.open(name).unwrap().view()) == rows, "{name}");
        }
    });
}
