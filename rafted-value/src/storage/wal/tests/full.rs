//! Tests a full disk. The log must notice the full disk before anything is lost, and continue when there is room again.
//! The log preallocates spare segments (files), which are called its *reserve*.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Appends entries without purging any, until the log reports a full disk. Returns the number of entries.
fn fill_up(wal: &Wal, appender: &mut Appender) -> u64 {
    for index in 0..10_000 {
        if wal.is_full() {
            return index;
        }
        wal.append(1, vec![entry(1, index, &[index as u8; 500])], no_callback());
        step_all(appender);
    }
    panic!("never full");
}

#[test]
fn a_full_disk_is_reported_before_the_reserve_is_used_up() {
    let disk = FaultyDisk::default();
    disk.set_capacity(Some(8 * MIN_SEGMENT_BYTES));
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    let appended = fill_up(&wal, &mut appender);
    // In production, the log's callers would now refuse commands. Votes and purges must still work.
    let (voted, removed) = (Completion::default(), Completion::default());
    for term in 0..20 {
        wal.save_vote(1, vote(term), no_callback());
        assert_eq!(step_all(&mut appender), AppendStep::Idle);
    }
    wal.save_vote(1, vote(99), voted.done());
    assert_eq!(step_all(&mut appender), AppendStep::Idle);
    assert!(voted.is_ok());
    assert_eq!(contents(&open(&disk.restart(1)).0), contents(&wal));
    // Purging makes room: the next batches free segments.
    wal.purge(1, position(1, appended - 2));
    for term in 100..200 {
        wal.save_vote(1, vote(term), no_callback());
        step_all(&mut appender);
    }
    assert!(!wal.is_full(), "{:?}", wal.stats());
    wal.remove(1, removed.done());
    step_all(&mut appender);
    assert!(removed.is_ok());
}

#[test]
fn without_any_room_callers_wait_and_nothing_is_lost() {
    let disk = FaultyDisk::default();
    disk.set_capacity(Some(8 * MIN_SEGMENT_BYTES));
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    let mut reported = Vec::new();
    let mut full = AppendStep::Idle;
    for index in 0..1000 {
        reported.push(Completion::default());
        wal.append(1, vec![entry(1, index, &[index as u8; 500])], reported.last().unwrap().done());
        full = step_all(&mut appender);
        if full == AppendStep::Full {
            break;
        }
    }
    assert_eq!(full, AppendStep::Full);
    assert_eq!(reported.pop().unwrap().get(), None);
    assert!(reported.iter().all(Completion::is_ok));
    let found = contents(&open(&disk.restart(5)).0);
    assert_eq!(found.0[&1].2.len(), reported.len());
    assert_eq!(appender.step(), AppendStep::Full);
    assert_eq!(wal.poisoned().get(), None);
    disk.set_capacity(None);
    assert_eq!(step_all(&mut appender), AppendStep::Idle);
    assert_eq!(entries(&open(&disk.restart(5)).0, 1).len(), reported.len() + 1);
}

#[test]
fn closing_on_a_full_disk_ends_with_errors() {
    let disk = FaultyDisk::default();
    disk.set_capacity(Some(8 * MIN_SEGMENT_BYTES));
    let wal = Wal::open(Arc::new(disk.clone()), Path::new(DIR), config()).unwrap();
    wal.create(replica(1), no_callback());
    let mut reported = Vec::new();
    for index in 0..1000 {
        reported.push(Completion::default());
        wal.append(1, vec![entry(1, index, &[index as u8; 500])], reported.last().unwrap().done());
    }
    wal.close();
    let durable = reported.iter().take_while(|reported| reported.is_ok()).count();
    assert!(durable > 0 && durable < 1000);
    assert!(reported[durable..].iter().all(|reported| reported.get().unwrap().is_err()));
    assert!(entries(&open(&disk.restart(5)).0, 1).len() >= durable);
}

/// Makes up to 400 random calls on a log, and stops when the disk is full. Returns the log, the sequence of states that
/// it went through, and the index of the last state that was reported as durable.
fn fill_by_chance(disk: &FaultyDisk, seed: u64) -> Option<(Wal, Appender, Vec<LogContents>, Arc<AtomicUsize>)> {
    let mut random = StdRng::seed_from_u64(seed);
    let (wal, mut appender) = try_open(disk).ok()?;
    let durable = Arc::new(AtomicUsize::new(0));
    let mut states = vec![LogContents::default()];
    for serial in 0..400 {
        let call = states[states.len() - 1].random_call(&mut random, serial);
        let after = states[states.len() - 1].apply(&call);
        states.extend(after);
        let (at, durable) = (states.len() - 1, durable.clone());
        call.make(
            &wal,
            Box::new(move |result| {
                match result {
                    Ok(()) => drop(durable.fetch_max(at, Ordering::SeqCst)),
                    // The only allowed error is the refusal of a snapshot that is not newer than the current one.
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::AlreadyExists),
                }
            }),
        );
        if random.random_bool(0.3) && step_all(&mut appender) == AppendStep::Full {
            break;
        }
    }
    Some((wal, appender, states, durable))
}

#[test]
#[ignore = "long"]
fn a_disk_that_is_temporarily_full_loses_nothing_and_blocks_no_caller_forever() {
    let (mut refused, mut filled, mut roomy) = (0, 0, 0);
    // Try disks of many capacities. The smallest has no room for a segment's header, and the largest has room for the
    // whole workload. Consecutive capacities differ by less than the size of one write.
    for step in 0..120 {
        let (capacity, seed) = (step * 1700, step % 7);
        let disk = FaultyDisk::default();
        disk.set_capacity(Some(capacity));
        let Some((wal, mut appender, states, durable)) = fill_by_chance(&disk, seed) else {
            // The log could not be created, and the attempt may have left files behind. Once there is room, the log
            // must open despite these files.
            disk.set_capacity(None);
            assert_eq!(contents(&open(&disk).0), LogContents::default(), "{capacity} bytes");
            refused += 1;
            continue;
        };
        if step_all(&mut appender) == AppendStep::Full {
            filled += 1
        } else {
            roomy += 1
        }
        assert_eq!(wal.poisoned().get(), None, "{capacity} bytes");
        // Power is lost while the log waits for room. Everything that was reported as durable must be there.
        let reported = durable.load(Ordering::SeqCst);
        let crashed = disk.restart(step);
        crashed.set_capacity(None);
        let found = contents(&open(&crashed).0);
        assert!(states[reported..].contains(&found), "{capacity} bytes, {reported} states durable");
        // There is room again, so every caller must get a result.
        disk.set_capacity(None);
        let last = Completion::default();
        wal.create(replica(99), last.done());
        assert_eq!(step_all(&mut appender), AppendStep::Idle, "{capacity} bytes");
        assert!(last.is_ok() && durable.load(Ordering::SeqCst) > 0);
        let mut expected = states.last().unwrap().clone();
        expected.0.insert(99, (replica(99), ReplicaLogState::default(), Vec::new()));
        assert_eq!(contents(&open(&disk.restart(step)).0), expected, "{capacity} bytes");
    }
    assert!(refused > 0 && filled > 10 && roomy > 10, "{refused} {filled} {roomy}");
}

#[test]
fn votes_truncations_and_purges_are_served_from_the_reserve_whenever_the_disk_is_full() {
    // The disk's capacity is a little more than the log needs for its reserve. The capacity grows in small steps, so
    // that the disk fills up at many different offsets within a segment.
    for step in 0..40 {
        let disk = FaultyDisk::default();
        disk.set_capacity(Some(5 * MIN_SEGMENT_BYTES + step * 1000));
        let (wal, mut appender) = open(&disk);
        wal.create(replica(1), no_callback());
        let appended = fill_up(&wal, &mut appender);
        for term in 0..30 {
            let (voted, removed) = (Completion::default(), Completion::default());
            wal.save_vote(1, vote(term), voted.done());
            wal.truncate_after(1, Some(appended - 2 - term / 10));
            wal.save_committed(1, position(1, appended / 2));
            wal.remove(77, removed.done());
            assert_eq!(step_all(&mut appender), AppendStep::Idle, "vote {term}, room {step}");
            assert!(voted.is_ok() && removed.is_ok());
        }
        wal.purge(1, position(1, appended - 10));
        for term in 30..200 {
            wal.save_vote(1, vote(term), no_callback());
            assert_eq!(step_all(&mut appender), AppendStep::Idle, "vote {term}, room {step}");
        }
        assert!(!wal.is_full(), "room {step}: {:?}", wal.stats());
        assert_eq!(contents(&open(&disk.restart(step)).0), contents(&wal));
    }
}

#[test]
fn long_batches_find_the_reserve_ready_when_the_disk_fills() {
    let disk = FaultyDisk::default();
    let config = config().with_segment_bytes(4 << 20);
    let (wal, mut appender) = Wal::open_stepped(Arc::new(disk.clone()), Path::new(DIR), config).unwrap();
    wal.create(replica(1), no_callback());
    let long = vec![7; 1 << 20];
    for index in 0..100 {
        if index == 10 {
            disk.set_capacity(Some(disk.used_bytes() + (3 << 19)));
        }
        if wal.is_full() {
            break;
        }
        wal.append(1, vec![entry(1, index, &long)], no_callback());
        assert_eq!(
            step_all(&mut appender),
            AppendStep::Idle,
            "entry {index} hit a full disk, although `is_full` was false before"
        );
    }
    assert!(wal.is_full(), "the disk never became full");
    let voted = Completion::default();
    wal.save_vote(1, vote(3), voted.done());
    wal.purge(1, position(1, 8));
    step_all(&mut appender);
    assert!(voted.is_ok(), "the reserve must have room for votes");
}

#[test]
fn a_full_log_accepts_further_commands_after_a_restart() {
    let disk = FaultyDisk::default();
    disk.set_capacity(Some(8 * MIN_SEGMENT_BYTES));
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    let appended = fill_up(&wal, &mut appender);
    let (wal, mut appender) = open(&disk.restart(1));
    for index in appended..appended + 3 {
        wal.append(1, vec![entry(1, index, &[7; 500])], no_callback());
        assert_eq!((step_all(&mut appender), wal.is_short(), wal.is_full()), (AppendStep::Idle, true, false));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_log_lends_all_but_two_files_and_later_takes_its_spare_back() {
    let disk = FaultyDisk::default();
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    for index in 0..70 {
        wal.append(1, vec![entry(1, index, &[7; 500])], no_callback());
        step_all(&mut appender);
    }
    assert_eq!(disk.used_bytes(), 6 * MIN_SEGMENT_BYTES);
    wal.purge(1, position(1, 68));
    wal.lend_space();
    appender.retry_full_disk();
    step_all(&mut appender);
    assert_eq!((disk.used_bytes(), wal.is_short()), (2 * MIN_SEGMENT_BYTES, false));
    assert_eq!(contents(&open(&disk.restart(1)).0), contents(&wal));

    tokio::time::advance(std::time::Duration::from_secs(60)).await;
    for term in 0..4 {
        wal.save_vote(1, vote(term), no_callback());
        step_all(&mut appender);
    }
    assert_eq!((disk.used_bytes(), wal.is_space_scarce()), (3 * MIN_SEGMENT_BYTES, false));
}

#[test]
fn a_young_log_whose_file_cannot_grow_continues_in_its_unfinished_spare() {
    let disk = FaultyDisk::default();
    let config = config().with_segment_bytes(4 << 20);
    let (wal, mut appender) = Wal::open_stepped(Arc::new(disk.clone()), Path::new(DIR), config).unwrap();
    wal.create(replica(1), no_callback());
    for index in 0..40 {
        if index == 8 {
            disk.set_capacity(Some(disk.used_bytes()));
        }
        wal.append(1, vec![entry(1, index, &[7; 20_000])], no_callback());
        assert_eq!((step_all(&mut appender), wal.is_full()), (AppendStep::Idle, false), "entry {index}");
    }
    assert_eq!(contents(&open(&disk.restart(1)).0), contents(&wal));
}
