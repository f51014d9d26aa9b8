//! Simulates a power loss at each write and sync of a workload, and a second power loss while the log is reopened.
//! Afterwards, the log must contain everything that was reported as durable, and nothing that was never written.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The number of calls that fill the log before the workload. It is large enough that the workload frees and reuses
/// segments.
const CALLS_BEFORE: u64 = 600;
const CALLS: u64 = 100;

/// The history of a workload up to the power loss.
struct Run {
    /// The states of the log, one after each record.
    states: Vec<LogContents>,
    /// The index of the last state that was reported as durable.
    durable: Arc<AtomicUsize>,
    copied_bytes: u64,
}

/// Makes `calls` random calls on the log. At random points between them, runs the appender, which writes the queued
/// records to disk. Stops early if the disk fails.
fn run(disk: &FaultyDisk, start: LogContents, seed: u64, calls: u64) -> Result<Run, WalError> {
    let mut random = StdRng::seed_from_u64(seed);
    let (wal, mut appender) = try_open(disk)?;
    assert_eq!(contents(&wal), start, "seed {seed}");
    let durable = Arc::new(AtomicUsize::new(0));
    let mut states = vec![start];
    // The probability that the queued batches are written after a call. A high value gives many small batches. A low
    // value gives a few large batches, which grow until they reach the size limit.
    let steps = [0.04, 0.1, 0.5, 0.9][seed as usize % 4];
    for serial in 0..calls {
        let before = &states[states.len() - 1];
        let call = before.random_call(&mut random, serial + 1000 * seed);
        let after = before.apply(&call);
        states.extend(after);
        let (at, durable) = (states.len() - 1, durable.clone());
        call.make(
            &wal,
            Box::new(move |result| {
                if result.is_ok() {
                    durable.fetch_max(at, Ordering::SeqCst);
                }
            }),
        );
        if random.random_bool(steps) && step_all(&mut appender) == AppendStep::Stopped {
            break;
        }
    }
    wal.close();
    step_all(&mut appender);
    Ok(Run { states, durable, copied_bytes: wal.stats().copied_bytes })
}

/// Returns the disk of a log that was in use for a while, and the state of the log.
fn used(seed: u64) -> (FaultyDisk, LogContents) {
    let disk = FaultyDisk::default();
    let mut run = run(&disk, LogContents::default(), seed, CALLS_BEFORE).unwrap();
    (disk, run.states.pop().unwrap())
}

impl Run {
    /// Checks that `found` is a state that the log may have after the crash.
    fn check(&self, found: &LogContents) -> Result<(), String> {
        let durable = self.durable.load(Ordering::SeqCst);
        match self.states[durable..].contains(found) {
            true => Ok(()),
            false if self.states.contains(found) => Err("data that was reported as durable is lost".into()),
            false => Err("the log never had the recovered state".into()),
        }
    }
}

/// Returns the disk as a power loss would leave it. For every fourth seed, it instead returns the disk as a killed
/// process would leave it. A kill loses no data, but a later power loss can still lose the unsynced data.
fn after_crash(disk: &FaultyDisk, seed: u64) -> FaultyDisk {
    if seed.is_multiple_of(4) { disk.reopen() } else { disk.restart(seed) }
}

fn check_crash(crashed: &FaultyDisk, run: &Run, seed: u64, context: &str) {
    for seed in seed..seed + 4 {
        let context = format!("{context}, restart {seed}");
        let mut disk = after_crash(crashed, seed);
        // Power may be lost again during the recovery, at one of its first operations.
        disk.fail_at(seed % 9, Fault::Crash);
        disk = match try_open(&disk) {
            Err(error) if !disk.crashed() => panic!("{context}: {error}"),
            Err(_) => after_crash(&disk, seed + 1),
            Ok(_) => disk.reopen(),
        };
        let (wal, _appender) = try_open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        let found = contents(&wal);
        run.check(&found).unwrap_or_else(|error| panic!("{context}: {error}: {found:#?}"));
        // Once the log is open, its state must survive another loss of power.
        let disk = disk.restart(seed + 2);
        if seed.is_multiple_of(4) {
            check_continued_use(&disk, found, seed + 3, &context);
        } else {
            assert_eq!(contents(&open(&disk).0), found, "{context}: after another power loss");
        }
    }
}

fn check_continued_use(disk: &FaultyDisk, found: LogContents, seed: u64, context: &str) {
    let again = run(disk, found, seed, CALLS).unwrap_or_else(|error| panic!("{context}: {error}"));
    let (wal, _appender) = open(&disk.restart(seed));
    assert_eq!(contents(&wal), *again.states.last().unwrap(), "{context}: after more calls and a close");
}

/// Runs the workload once per disk operation, and injects `fault` at that operation. Also runs the workload once
/// without a fault, and returns how many bytes that run copied out of old segments.
fn with_each_operation_failing(seed: u64, fault: Fault) -> u64 {
    let (base, start) = used(seed);
    let whole = base.reopen();
    let copied_bytes = run(&whole, start.clone(), seed, CALLS).unwrap().copied_bytes;
    for at in 0..whole.operations() {
        let disk = base.reopen();
        disk.fail_at(at, fault);
        let context = format!("seed {seed}, {fault:?} at {at}");
        match run(&disk, start.clone(), seed, CALLS) {
            Ok(run) => check_crash(&disk, &run, seed * 1000 + at * 4, &context),
            // The fault happened while the log was opened.
            Err(_) => assert_eq!(contents(&open(&disk.restart(at)).0), start, "{context}"),
        }
    }
    copied_bytes
}

fn check_with_seeds(seeds: &[u64], fault: Fault) {
    let copied_bytes: u64 = seeds.iter().map(|&seed| with_each_operation_failing(seed, fault)).sum();
    assert!(copied_bytes > 0, "no records were copied out of old segments");
}

#[test]
fn power_lost_at_any_operation_loses_nothing_durable() {
    check_with_seeds(&[0], Fault::Crash);
}

#[test]
#[ignore = "long"]
fn power_lost_at_any_operation_loses_nothing_durable_whatever_the_workload() {
    check_with_seeds(&[1, 40], Fault::Crash);
}

#[test]
#[ignore = "long"]
fn any_operation_that_fails_loses_nothing_durable() {
    check_with_seeds(&[0], Fault::Fail);
}

#[test]
#[ignore = "long"]
fn any_operation_that_fails_loses_nothing_durable_whatever_the_workload() {
    check_with_seeds(&[1], Fault::Fail);
}

#[test]
#[ignore = "long"]
fn a_power_loss_while_a_log_is_created_leaves_a_usable_empty_log() {
    for at in 0..8 {
        for seed in 0..20 {
            let disk = FaultyDisk::default();
            disk.fail_at(at, Fault::Crash);
            let opened = try_open(&disk);
            assert!(opened.is_ok() || disk.crashed());
            drop(opened);
            let disk = after_crash(&disk, seed);
            assert_eq!(contents(&open(&disk).0), LogContents::default());
            check_continued_use(&disk, LogContents::default(), seed, "a new log");
        }
    }
}

#[test]
fn a_killed_process_finds_what_it_wrote() {
    for seed in 0..20 {
        let disk = FaultyDisk::default();
        let (wal, mut appender) = open(&disk);
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = LogContents::default();
        for serial in 0..300 {
            let call = model.random_call(&mut random, serial);
            model = model.apply(&call).pop().unwrap();
            call.make(&wal, no_callback());
        }
        wal.save_vote(1, vote(1), no_callback());
        step_all(&mut appender);
        let found = contents(&open(&disk.reopen()).0);
        assert_eq!(found, contents(&wal), "seed {seed}");
    }
}

#[test]
fn a_segment_is_freed_only_after_the_removal_of_its_replica_is_durable() {
    let disk = FaultyDisk::default();
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    let first: Vec<_> = (0..4).map(|index| entry(1, index, &[1; 1000])).collect();
    wal.append(1, first.clone(), no_callback());
    step_all(&mut appender);
    // The first segment must contain only records of replica 1, and all later records must be in other segments.
    let mut next = 0;
    let mut fill = |wal: &Wal| {
        wal.append(2, vec![entry(1, next, &[2; 1000])], no_callback());
        next += 1;
    };
    (0..8).for_each(|index| wal.append(1, vec![entry(1, 4 + index, &[1; 1000])], no_callback()));
    step_all(&mut appender);
    wal.create(replica(2), no_callback());
    (0..16).for_each(|_| fill(&wal));
    step_all(&mut appender);
    // Queue many batches. Then queue the removal of replica 1, which allows the log to free the first segment.
    (0..60).for_each(|_| fill(&wal));
    wal.remove(1, no_callback());
    (0..30).for_each(|_| fill(&wal));
    let mut steps = 0;
    while appender.step() == AppendStep::Wrote {
        steps += 1;
        for found in [disk.reopen(), disk.restart(steps)] {
            let (found, _appender) = open(&found);
            if found.state(1).is_some() {
                assert_eq!(entries(&found, 1)[..4], first, "after {steps} batches");
            } else {
                let last = found.state(2).unwrap().last.unwrap();
                assert!(last.index >= 75, "{last:?} after {steps} batches");
            }
        }
    }
    assert!(steps > 8, "{steps}");
}

#[test]
#[ignore = "long"]
fn names_of_files_that_were_not_synced_may_all_be_lost_or_all_be_kept() {
    for seed in 0..3 {
        let (base, start) = used(seed);
        let whole = base.reopen();
        run(&whole, start.clone(), seed, CALLS).unwrap();
        for at in 0..whole.operations() {
            let disk = base.reopen();
            disk.fail_at(at, Fault::Crash);
            let crashed = run(&disk, start.clone(), seed, CALLS);
            for (sectors, names) in [(1.0, 0.0), (0.0, 1.0), (0.0, 0.0)] {
                let context = format!("seed {seed}, crash at {at}, share kept: sectors {sectors}, names {names}");
                let disk = disk.restart_keeping(sectors, names, at);
                let (wal, _appender) = try_open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
                let found = contents(&wal);
                match &crashed {
                    Ok(run) => run.check(&found).unwrap_or_else(|error| panic!("{context}: {error}")),
                    Err(_) => assert_eq!(found, start, "{context}"),
                }
            }
        }
    }
}

#[test]
fn a_new_segment_needs_those_before_it_until_its_first_batch_is_durable() {
    for at in 0..8 {
        for seed in 0..8 {
            let disk = FaultyDisk::default();
            let (wal, mut appender) = open(&disk);
            // The first segment contains only records of replica 1, and the second one is nearly full.
            wal.create(replica(1), no_callback());
            step_all(&mut appender);
            for index in 0.. {
                if wal.stats().segments == 2 {
                    break;
                }
                wal.append(1, vec![entry(1, index, &[1; 1000])], no_callback());
                step_all(&mut appender);
            }
            wal.create(replica(2), no_callback());
            for index in 0..5 {
                wal.append(2, vec![entry(1, index, &[2; 2000])], no_callback());
                step_all(&mut appender);
            }
            let before = contents(&wal);
            disk.fail_at(disk.operations() + at, Fault::Crash);
            // This batch removes replica 1, and does not fit into the second segment. Once the batch is durable, the
            // first segment is no longer needed.
            wal.remove(1, no_callback());
            wal.append(2, (5..7).map(|index| entry(1, index, &[2; 2000])).collect(), no_callback());
            step_all(&mut appender);
            let (wal, _appender) = open(&disk.restart(seed));
            let found = contents(&wal);
            let is_written = wal.state(1).is_none() && entries(&wal, 2).len() == 7;
            assert!(found == before || is_written, "at {at}, restart {seed}: {found:?}");
        }
    }
}
