//! Tests the rules by which the session table runs each command at most once (see `session_table.rs`). Most tests check
//! one rule each, and a randomized test combines the rules.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn id(serial: u64, low_water: u64, not_after: u64) -> CommandId {
    CommandId { session: SessionId(9), serial, low_water, not_after: at(not_after), attempt: 0 }
}

fn at(millis: u64) -> LogTime {
    LogTime::from_millis(millis)
}

fn run(sessions: &mut Sessions, id: CommandId, now: u64) -> SessionDecision {
    sessions.expire(at(now));
    let verdict = sessions.check(&id, at(now));
    if verdict == SessionDecision::Run {
        sessions.record(&id, 0, Bytes::from(format!("reply {}", id.serial)), true);
    }
    verdict
}

fn record_count(sessions: &Sessions) -> usize {
    sessions.recent.len() + sessions.records.len()
}

/// Compares only what a snapshot stores. The comparison ignores the times of the sessions' entries in `expiry`. It also
/// ignores whether a record is in `recent` or in `records`.
impl PartialEq for Sessions {
    fn eq(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|sessions| {
            let mut settled = sessions.clone();
            settled.merge_recent();
            settled
        });
        (&one.sessions, &one.records, one.reply_bytes, one.version_in_use, one.expiry.len())
            == (&other.sessions, &other.records, other.reply_bytes, other.version_in_use, other.expiry.len())
    }
}

/// Writes the sessions into a snapshot, and reads them as another replica does.
fn through_a_snapshot(sessions: &Sessions) -> Sessions {
    let mut again = Sessions::default();
    sessions.write_pieces(|piece| again.read_piece(piece).map_err(io::Error::other)).unwrap();
    Sessions { version_in_use: sessions.version_in_use, ..again }
}

#[test]
fn the_bytes_of_a_snapshots_piece_are_these() {
    let mut sessions = Sessions::default();
    run(&mut sessions, CommandId { session: SessionId(0x0102), ..id(3, 2, 0x0405) }, 1);
    sessions.record(&CommandId { session: SessionId(0x0607), ..id(8, 0, 9) }, 0x0A0B, Bytes::from_static(b"xy"), true);
    let mut bytes = Vec::new();
    let put = |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok(())
    };
    sessions.write_pieces(put).unwrap();
    let hex: Vec<String> = bytes.chunks(16).map(|row| row.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
    expect_test::expect![[r#"
        02010000000000000000000000000000
        02000000000000000504000000000000
        01000000030000000000000005040000
        00000000000000000107000000726570
        6c792033000706000000000000000000
        00000000000000000000000000090000
        00000000000100000008000000000000
        0009000000000000000b0a0000010200
        0000787900
    "#]]
    .assert_eq(&(hex.join("\n") + "\n"));
    let mut again = Sessions::default();
    again.read_piece(&bytes).unwrap();
    assert_eq!(again, sessions);
}

#[test]
fn a_repeated_serial_gets_the_first_reply_however_many_came_between() {
    let mut sessions = Sessions::default();
    for serial in 1..=500 {
        assert_eq!(run(&mut sessions, id(serial, 0, 100), 1), SessionDecision::Run);
    }
    for serial in 1..=500 {
        let reply = Bytes::from(format!("reply {serial}"));
        assert_eq!(run(&mut sessions, id(serial, 0, 100), 2), SessionDecision::Ran(Some(reply)));
    }
}

#[test]
fn nothing_at_or_below_the_low_water_mark_runs() {
    let mut sessions = Sessions::default();
    run(&mut sessions, id(1, 0, 100), 1);
    run(&mut sessions, id(5, 4, 100), 1);
    for serial in 1..=4 {
        assert_eq!(run(&mut sessions, id(serial, 0, 100), 1), SessionDecision::Expired, "serial {serial}");
    }
    assert_eq!(record_count(&sessions), 1, "closed records are forgotten");
}

#[test]
fn a_command_past_its_time_is_refused_and_its_record_forgotten() {
    let mut sessions = Sessions::default();
    assert_eq!(run(&mut sessions, id(1, 0, 100), 101), SessionDecision::Expired);
    assert_eq!(run(&mut sessions, id(2, 0, 100), 100), SessionDecision::Run);
    sessions.expire(at(101));
    assert_eq!(sessions, Sessions::default());
    assert_eq!(run(&mut sessions, id(2, 0, 100), 101), SessionDecision::Expired, "must not run twice");
}

#[test]
fn the_low_water_mark_outlives_its_records() {
    let mut sessions = Sessions::default();
    run(&mut sessions, id(1, 0, 500), 1);
    run(&mut sessions, id(2, 1, 100), 1);
    assert_eq!(run(&mut sessions, id(1, 0, 500), 102), SessionDecision::Expired, "must not run twice");
}

#[test]
fn a_command_far_ahead_of_log_time_is_refused_and_leaves_no_record() {
    let ahead = u64::try_from(MAX_AHEAD.as_millis()).unwrap();
    let mut sessions = Sessions::default();
    assert_eq!(run(&mut sessions, id(1, 0, 1_000 + ahead + 1), 1_000), SessionDecision::TooFarAhead);
    assert_eq!(sessions, Sessions::default());
    assert_eq!(run(&mut sessions, id(1, 0, 1_000 + ahead), 1_000), SessionDecision::Run);
    let before_the_first_stamp = run(&mut Sessions::default(), id(1, 0, u64::MAX), 0);
    assert_eq!(before_the_first_stamp, SessionDecision::Run, "the group knows no time yet");
}

#[test]
fn beyond_the_reply_limit_a_command_is_recorded_without_its_reply() {
    let mut sessions = Sessions::default();
    let half = Bytes::from(vec![0; MAX_KEPT_REPLY_BYTES / 2]);
    for serial in 1..=3 {
        sessions.record(&id(serial, 0, 100), 0, half.clone(), true);
    }
    let kept = |sessions: &mut Sessions, serial| sessions.check(&id(serial, 0, 100), at(1));
    assert_eq!(kept(&mut sessions, 2), SessionDecision::Ran(Some(half)));
    assert_eq!(kept(&mut sessions, 3), SessionDecision::Ran(None), "the command is recorded without its reply");
    assert_eq!(kept(&mut through_a_snapshot(&sessions), 3), SessionDecision::Ran(None));
    sessions.expire(at(101));
    assert_eq!(sessions, Sessions::default(), "the replies' memory is freed");
}

#[test]
#[ignore = "long"]
fn records_are_kept_up_to_their_bound() {
    let mut sessions = Sessions::default();
    let session = |n| CommandId { session: SessionId(n), ..id(1, 0, 100) };
    for n in 0..MAX_REMEMBERED as u128 / 2 {
        sessions.record(&session(n), 0, Bytes::new(), true);
    }
    assert_eq!(sessions.check(&session(u128::MAX), at(1)), SessionDecision::Crowded);
    assert_eq!(sessions.check(&session(0), at(1)), SessionDecision::Ran(Some(Bytes::new())), "records are kept");
}

#[test]
fn a_snapshot_keeps_everything() {
    let mut sessions = Sessions::default();
    for serial in 3..40 {
        run(&mut sessions, id(serial, serial / 2, 100 + serial), 1);
    }
    sessions.use_version(7);
    assert_eq!(through_a_snapshot(&sessions), sessions);
}

fn attempt(serial: u64, attempt: u32) -> CommandId {
    id(serial, 0, 100).with_attempt(attempt)
}

#[test]
fn a_command_refused_as_not_run_runs_only_as_a_later_attempt() {
    let mut sessions = Sessions::default();
    let refused = Bytes::from_static(b"moved");
    let check = |sessions: &mut Sessions, n| sessions.check(&attempt(1, n), at(1));
    sessions.record(&attempt(1, 2), 0, refused.clone(), false);
    for mut sessions in [sessions.clone(), through_a_snapshot(&sessions)] {
        for n in 0..=2 {
            assert_eq!(check(&mut sessions, n), SessionDecision::Ran(Some(refused.clone())), "attempt {n}");
        }
        assert_eq!(check(&mut sessions, 3), SessionDecision::Run);
        sessions.record(&attempt(1, 3), 0, Bytes::from_static(b"ran"), true);
        for n in 0..=9 {
            assert_eq!(check(&mut sessions, n), SessionDecision::Ran(Some(Bytes::from_static(b"ran"))), "attempt {n}");
        }
        assert_eq!((sessions.reply_bytes, record_count(&sessions)), (3, 1), "the first record is replaced");
    }
}

/// Copies the records whose key hash is in `range` from one table to the other, part by part. Returns the number of
/// parts.
fn moved(from: &Sessions, to: &mut Sessions, range: std::ops::RangeInclusive<u32>) -> usize {
    let (mut after, mut parts) = (None, 0);
    loop {
        let part = from.export_sessions(range.clone(), after);
        to.adopt(read_moved(&part.bytes).unwrap());
        parts += 1;
        match part.next {
            Some(next) => after = Some(next),
            None => return parts,
        }
    }
}

#[test]
fn records_move_with_their_keys_and_all_low_water_marks_are_copied() {
    let (mut source, mut target) = (Sessions::default(), Sessions::default());
    let of = |session: u128, id: CommandId| CommandId { session: SessionId(session), ..id };
    let reply = |text: &'static str| Bytes::from_static(text.as_bytes());
    source.record(&of(1, id(3, 2, 100)), 10, reply("a"), true);
    source.record(&of(1, id(4, 2, 100)), 20, reply("b"), true);
    source.record(&of(1, id(5, 2, 100)), 10, reply("moved"), false);
    source.record(&of(2, id(7, 6, 200)), 20, reply("c"), true);
    target.record(&of(1, id(5, 0, 50)), 10, reply("moved"), false);
    target.record(&of(1, id(1, 0, 50)), 10, reply("d"), true);
    target.record(&of(1, id(9, 0, 50)), 10, reply("e"), true);
    moved(&source, &mut target, 10..=19);
    let mut check = |session, serial, now| target.check(&of(session, id(serial, 0, 100)), at(now));
    assert_eq!(check(1, 3, 1), SessionDecision::Ran(Some(reply("a"))), "a record in the range is moved");
    assert_eq!(check(1, 4, 1), SessionDecision::Run, "a record outside the range is not moved");
    assert_eq!(check(1, 5, 1), SessionDecision::Ran(Some(reply("moved"))), "the target keeps its refusal");
    assert_eq!(check(1, 9, 1), SessionDecision::Ran(Some(reply("e"))), "the target keeps its records");
    for (session, closed) in [(1, 2), (2, 6)] {
        assert_eq!(
            check(session, closed, 1),
            SessionDecision::Expired,
            "serial {closed} of session {session} is closed in the source, so also in the target"
        );
    }
    target.expire(at(60));
    assert_eq!(
        target.check(&of(1, id(1, 0, 100)), at(60)),
        SessionDecision::Expired,
        "the target keeps the low-water mark as long as the source does"
    );
    assert_eq!(target.reply_bytes, 1, "only the moved reply is left");
    assert_eq!(Sessions::default().adopt_sessions(b"nonsense"), Err(MalformedRecords));
}

#[test]
fn a_record_from_another_group_replaces_a_refusal() {
    let (mut source, mut target) = (Sessions::default(), Sessions::default());
    target.record(&attempt(1, 1), 0, Bytes::from_static(b"moved"), false);
    source.record(&attempt(1, 2), 0, Bytes::from_static(b"ran"), true);
    moved(&source, &mut target, 0..=u32::MAX);
    assert_eq!(target.check(&attempt(1, 1), at(1)), SessionDecision::Ran(Some(Bytes::from_static(b"ran"))));
    assert_eq!(moved(&source, &mut target, 0..=u32::MAX), 1, "the records move a second time");
    assert_eq!((target.reply_bytes, record_count(&target)), (3, 1));
}

#[test]
fn many_records_move_in_bounded_parts() {
    let mut source = Sessions::default();
    for n in 0..20_000 {
        let id = CommandId { session: SessionId(n % 50), ..id(1 + n as u64 / 50, 0, 1_000 + n as u64) };
        source.record(&id, n as u32 % 4, Bytes::from(vec![7; n as usize % 100]), true);
    }
    let mut target = Sessions::default();
    assert!(moved(&source, &mut target, 0..=1) > 4);
    moved(&source, &mut target, 2..=3);
    assert_eq!(target, source);
    let large = Bytes::from(vec![0; transfer::MAX_MOVED_REPLY_BYTES + 1]);
    source.record(&attempt(10_000, 0), 0, large, true);
    moved(&source, &mut target, 0..=0);
    assert_eq!(
        target.check(&attempt(10_000, 0), at(1)),
        SessionDecision::Ran(None),
        "the record is moved without its oversized reply"
    );
}

/// Several clients send commands, and duplicates arrive late and out of order. Now and then, the table is restored from
/// a snapshot. No command may run twice.
#[test]
fn every_command_runs_at_most_once_in_random_runs() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut sessions = Sessions::default();
        // A second table that gets the same commands, but moves each record out of `recent` immediately.
        let mut settled = Sessions::default();
        let mut runs: BTreeMap<(SessionId, u64), u32> = BTreeMap::new();
        let mut sent: Vec<CommandId> = Vec::new();
        let mut now = 1_000;
        for _ in 0..400 {
            now += [0, 0, 1, 7, 60][random.random_range(0..5)];
            let again = random.random_range(0..3) > 0 && !sent.is_empty();
            let command = if again {
                sent[random.random_range(0..sent.len())]
            } else {
                let session = SessionId(random.random_range(0..4));
                let of_session = sent.iter().filter(|sent| sent.session == session);
                let (serial, low_water) =
                    of_session.fold((0, 0), |(serial, low), sent| (serial.max(sent.serial), low.max(sent.low_water)));
                // Choose any low-water mark that a client may send: below the new sequence number, and at least as high
                // as the session's previous mark.
                let low_water = random.random_range(low_water..=serial);
                // Simulate a client clock that is ahead or behind, by a different amount for each command.
                let not_after = at(now + random.random_range(0..300)).as_millis().saturating_sub(100);
                CommandId { session, serial: serial + 1, low_water, not_after: at(not_after), attempt: 0 }
            };
            sent.push(command);
            sessions.expire(at(now));
            settled.expire(at(now));
            let decision = sessions.check(&command, at(now));
            assert_eq!(settled.check(&command, at(now)), decision, "seed {seed}");
            if decision == SessionDecision::Run {
                sessions.record(&command, 0, Bytes::new(), true);
                settled.record(&command, 0, Bytes::new(), true);
                settled.merge_recent();
                let times = runs.entry((command.session, command.serial)).or_default();
                *times += 1;
                assert_eq!(*times, 1, "seed {seed}: {command:?} at {now}");
            }
            if random.random_range(0..40) == 0 {
                let again = through_a_snapshot(&sessions);
                assert_eq!(again, sessions, "seed {seed}");
                assert_eq!(settled, sessions, "seed {seed}");
                sessions = again;
            }
        }
    }
}
