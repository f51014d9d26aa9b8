//! Tests the steps that change which hash range a shard owns. Every step is tried in every phase of the shard.

use std::fmt::Write as _;

use expect_test::expect;

use super::*;

const ID: ShardId = ShardId { keyspace: 3, shard: 1 };

fn range(lower: u32, upper: u32) -> HashRange {
    HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap()
}

fn transfer(workflow: u64, lower: u32, upper: u32) -> Transfer {
    Transfer { workflow, range: range(lower, upper) }
}

const FROZEN: Frozen = Frozen { round: 1, last_version: 5, log_time: 50 };

fn steps() -> Vec<(&'static str, Step)> {
    vec![
        ("Serve 10-19", Step::Serve { id: ID, range: range(10, 19) }),
        ("Serve 10-29", Step::Serve { id: ID, range: range(10, 29) }),
        ("Serve other", Step::Serve { id: ShardId { keyspace: 4, shard: 1 }, range: range(10, 19) }),
        ("Receive 7", Step::Receive { id: ID, transfer: transfer(7, 20, 29) }),
        ("Receive 6", Step::Receive { id: ID, transfer: transfer(6, 20, 29) }),
        ("Receive far", Step::Receive { id: ID, transfer: transfer(7, 40, 49) }),
        ("Own 7", Step::Own { workflow: 7, frozen: FROZEN }),
        ("Own 7 round 2", Step::Own { workflow: 7, frozen: Frozen { round: 2, ..FROZEN } }),
        ("Abandon 7", Step::Abandon { workflow: 7 }),
        ("Send 7 edge", Step::Send { transfer: transfer(7, 15, 19) }),
        ("Send 7 all", Step::Send { transfer: transfer(7, 10, 19) }),
        ("Send 7 middle", Step::Send { transfer: transfer(7, 12, 15) }),
        ("Round 1", Step::Round { workflow: 7, round: 1 }),
        ("Round 2", Step::Round { workflow: 7, round: 2 }),
        ("Freeze after 0", Step::Freeze { workflow: 7, finished: 0 }),
        ("Freeze after 1", Step::Freeze { workflow: 7, finished: 1 }),
        ("Unfreeze 7", Step::Unfreeze { workflow: 7 }),
        ("Drop 7", Step::Drop { workflow: 7, target: None }),
        ("Drop 6", Step::Drop { workflow: 6, target: None }),
        ("Close", Step::Close { keyspace: 3 }),
        ("Close other", Step::Close { keyspace: 4 }),
    ]
}

fn phases() -> Vec<(&'static str, Ownership)> {
    let take = |ownership: &mut Ownership, steps: &[Step]| {
        for &step in steps {
            ownership.take(step).unwrap();
        }
    };
    let after = |steps: &[Step]| {
        let mut ownership = Ownership::default();
        take(&mut ownership, steps);
        ownership
    };
    // All chunks of two rounds have arrived.
    let copied = |steps: &[Step]| {
        let mut ownership = after(steps);
        for (round, chunk, to) in [(0, 0, Cursor::End), (1, 1, Cursor::End)] {
            assert_eq!(ownership.install(7, (round, chunk), &Cursor::Start, &to), Ok(true));
        }
        ownership
    };
    let owned = |steps: &[Step]| {
        let mut ownership = copied(steps);
        take(&mut ownership, &[Step::Own { workflow: 7, frozen: FROZEN }]);
        ownership
    };
    let serve = Step::Serve { id: ID, range: range(10, 19) };
    let receive = Step::Receive { id: ID, transfer: transfer(7, 20, 29) };
    let send = |lower| Step::Send { transfer: transfer(7, lower, 19) };
    let freeze = Step::Freeze { workflow: 7, finished: 0 };
    vec![
        ("Fresh", after(&[])),
        ("Serving", after(&[serve])),
        ("Receiving, fresh", after(&[receive])),
        ("Receiving", after(&[serve, receive])),
        ("Received", copied(&[serve, receive])),
        ("Owned 7", owned(&[serve, receive])),
        ("Owned 7, fresh", owned(&[receive])),
        ("Abandoned 7", after(&[serve, receive, Step::Abandon { workflow: 7 }])),
        ("Sending", after(&[serve, send(15)])),
        ("Sending round 1", after(&[serve, send(15), Step::Round { workflow: 7, round: 1 }])),
        ("Frozen edge", after(&[serve, send(15), freeze])),
        ("Frozen all", after(&[serve, send(10), freeze])),
        ("Unfrozen 7", after(&[serve, send(15), freeze, Step::Unfreeze { workflow: 7 }])),
        ("Moved 7", after(&[serve, send(15), freeze, Step::Drop { workflow: 7, target: None }])),
        ("Moved all 7", after(&[serve, send(10), freeze, Step::Drop { workflow: 7, target: None }])),
        ("Closed", after(&[serve, Step::Close { keyspace: 3 }])),
    ]
}

fn describe(range: HashRange) -> String {
    format!("{}-{}", range.lower().0, range.upper().0)
}

fn name(phase: &Phase) -> String {
    match phase {
        Phase::Fresh => "Fresh".into(),
        Phase::Serving { own } => format!("Serving {}", describe(*own)),
        Phase::Receiving { own, transfer, .. } => {
            format!("Receiving {} beside {:?}", describe(transfer.range), own.map(describe))
        }
        Phase::Sending { own, transfer, round } => {
            format!("Sending {} of {}, round {round}", describe(transfer.range), describe(*own))
        }
        Phase::Frozen { own, transfer, round } => {
            format!("Frozen {} of {}, round {round}", describe(transfer.range), describe(*own))
        }
        Phase::Dropped => "Dropped".into(),
    }
}

fn asked(taken: KeyAction) -> String {
    match taken {
        KeyAction::Join(range) => format!("join {}", describe(range)),
        KeyAction::Forget(range) => format!("forget {}", describe(range)),
        other => format!("{other:?}"),
    }
}

#[test]
fn every_step_has_the_expected_result_in_every_phase() {
    let mut table = String::new();
    for (from, ownership) in phases() {
        writeln!(table, "{from}: {}", name(ownership.phase())).unwrap();
        for (label, step) in steps() {
            let mut next = ownership.clone();
            match next.take(step) {
                Ok(KeyAction::Already) => {
                    assert_eq!(next, ownership);
                    writeln!(table, "  {label:<16}already").unwrap();
                }
                Ok(KeyAction::Changed) => writeln!(table, "  {label:<16}{}", name(next.phase())).unwrap(),
                Ok(taken) => writeln!(table, "  {label:<16}{}, {}", name(next.phase()), asked(taken)).unwrap(),
                Err(refused) => {
                    assert_eq!(next, ownership, "a refused step changes nothing");
                    if !matches!(refused, StepRefused::WrongPhase { .. }) {
                        let why = format!("{refused:?}");
                        let why = why.split([' ', '{']).next().unwrap();
                        writeln!(table, "  {label:<16}{why}").unwrap();
                    }
                }
            }
        }
    }
    expect![[r#"
        Fresh: Fresh
          Serve 10-19     Serving 10-19
          Serve 10-29     Serving 10-29
          Serve other     Serving 10-19
          Receive 7       Receiving 20-29 beside None
          Receive 6       Receiving 20-29 beside None
          Receive far     Receiving 40-49 beside None
          Abandon 7       Fresh
          Close           Dropped, ForgetAll
          Close other     Dropped, ForgetAll
        Serving: Serving 10-19
          Serve 10-19     already
          Serve other     WrongShard
          Receive 7       Receiving 20-29 beside Some("10-19")
          Receive 6       Receiving 20-29 beside Some("10-19")
          Abandon 7       Serving 10-19
          Send 7 edge     Sending 15-19 of 10-19, round 0
          Send 7 all      Sending 10-19 of 10-19, round 0
          Unfreeze 7      Serving 10-19
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Receiving, fresh: Receiving 20-29 beside None
          Serve other     WrongShard
          Receive 7       already
          Receive 6       Gone
          Abandon 7       Fresh, ForgetReceived
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Receiving: Receiving 20-29 beside Some("10-19")
          Serve other     WrongShard
          Receive 7       already
          Receive 6       Gone
          Abandon 7       Serving 10-19, ForgetReceived
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Received: Receiving 20-29 beside Some("10-19")
          Serve other     WrongShard
          Receive 7       already
          Receive 6       Gone
          Own 7           Serving 10-29, join 20-29
          Abandon 7       Serving 10-19, ForgetReceived
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Owned 7: Serving 10-29
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           already
          Own 7 round 2   already
          Abandon 7       Gone
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      Gone
          Drop 7          Gone
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Owned 7, fresh: Serving 20-29
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           already
          Own 7 round 2   already
          Abandon 7       Gone
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      Gone
          Drop 7          Gone
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Abandoned 7: Serving 10-19
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           Gone
          Own 7 round 2   Gone
          Abandon 7       already
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      Gone
          Drop 7          Gone
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Sending: Sending 15-19 of 10-19, round 0
          Serve other     WrongShard
          Receive 6       Gone
          Send 7 edge     already
          Round 1         Sending 15-19 of 10-19, round 1, NextRound { with_last: false }
          Freeze after 0  Frozen 15-19 of 10-19, round 1, NextRound { with_last: false }
          Unfreeze 7      Serving 10-19, ForgetNoted
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Sending round 1: Sending 15-19 of 10-19, round 1
          Serve other     WrongShard
          Receive 6       Gone
          Send 7 edge     already
          Round 1         already
          Round 2         Sending 15-19 of 10-19, round 2, NextRound { with_last: false }
          Freeze after 0  Frozen 15-19 of 10-19, round 2, NextRound { with_last: true }
          Freeze after 1  Frozen 15-19 of 10-19, round 2, NextRound { with_last: false }
          Unfreeze 7      Serving 10-19, ForgetNoted
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Frozen edge: Frozen 15-19 of 10-19, round 1
          Serve other     WrongShard
          Receive 6       Gone
          Send 7 edge     already
          Freeze after 0  already
          Freeze after 1  already
          Unfreeze 7      Serving 10-19, ForgetNoted
          Drop 7          Serving 10-14, forget 15-19
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Frozen all: Frozen 10-19 of 10-19, round 1
          Serve other     WrongShard
          Receive 6       Gone
          Send 7 all      already
          Freeze after 0  already
          Freeze after 1  already
          Unfreeze 7      Serving 10-19, ForgetNoted
          Drop 7          Dropped, ForgetAll
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Unfrozen 7: Serving 10-19
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           Gone
          Own 7 round 2   Gone
          Abandon 7       Gone
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      already
          Drop 7          Gone
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Moved 7: Serving 10-14
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           Gone
          Own 7 round 2   Gone
          Abandon 7       Gone
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      Gone
          Drop 7          already
          Drop 6          Gone
          Close           Dropped, ForgetAll
          Close other     WrongShard
        Moved all 7: Dropped
          Serve other     WrongShard
          Receive 7       Gone
          Receive 6       Gone
          Receive far     Gone
          Own 7           Gone
          Own 7 round 2   Gone
          Abandon 7       Gone
          Send 7 edge     Gone
          Send 7 all      Gone
          Send 7 middle   Gone
          Round 1         Gone
          Round 2         Gone
          Freeze after 0  Gone
          Freeze after 1  Gone
          Unfreeze 7      Gone
          Drop 7          already
          Drop 6          Gone
          Close           already
          Close other     WrongShard
        Closed: Dropped
          Serve other     WrongShard
          Close           already
          Close other     WrongShard
    "#]]
    .assert_eq(&table);
}

#[test]
fn a_taken_step_can_be_taken_again() {
    for (from, ownership) in phases() {
        for (label, step) in steps() {
            let mut next = ownership.clone();
            if next.take(step).is_ok() {
                assert_eq!(next.take(step), Ok(KeyAction::Already), "{label} twice in {from}");
            }
        }
    }
}

#[test]
fn keys_are_served_inside_the_range_and_moved_outside() {
    let here = Owner::Here;
    let (moved, wait) = (Owner::Moved { wait: false }, Owner::Moved { wait: true });
    let expected = [
        ("Fresh", [wait, wait, wait, wait, wait]),
        ("Serving", [moved, here, here, moved, moved]),
        ("Receiving, fresh", [moved, moved, moved, wait, moved]),
        ("Receiving", [moved, here, here, wait, moved]),
        ("Received", [moved, here, here, wait, moved]),
        ("Owned 7", [moved, here, here, here, moved]),
        ("Owned 7, fresh", [moved, moved, moved, here, moved]),
        ("Abandoned 7", [moved, here, here, moved, moved]),
        ("Sending", [moved, here, here, moved, moved]),
        ("Sending round 1", [moved, here, here, moved, moved]),
        ("Frozen edge", [moved, here, wait, moved, moved]),
        ("Frozen all", [moved, wait, wait, moved, moved]),
        ("Unfrozen 7", [moved, here, here, moved, moved]),
        ("Moved 7", [moved, here, moved, moved, moved]),
        ("Moved all 7", [moved; 5]),
        ("Closed", [moved; 5]),
    ];
    assert_eq!(phases().len(), expected.len());
    for ((label, ownership), (expected_label, owners)) in phases().into_iter().zip(expected) {
        assert_eq!(label, expected_label);
        // The shard initially owns the hashes 10-19, and may receive 20-29. These hashes are at the borders of those
        // ranges.
        for (hash, owner) in [9, 10, 19, 20, 30].into_iter().zip(owners) {
            assert_eq!(ownership.owner(KeyHash(hash)), owner, "{label}: {hash}");
            let served = ownership.served().is_some_and(|range| range.contains(KeyHash(hash)));
            assert_eq!(served, owner == Owner::Here, "{label}: {hash}");
        }
    }
}

#[test]
fn a_chunk_is_accepted_only_if_it_continues_the_previous_one() {
    let key = |key: &str| Cursor::Key(key.into());
    let receive = Step::Receive { id: ID, transfer: transfer(7, 20, 29) };
    let mut ownership = Ownership::default();
    ownership.take(receive).unwrap();
    ownership.install(7, (0, 0), &Cursor::Start, &key("k")).unwrap();
    let taken = |row: &(&str, u64, u32, u32, Cursor)| {
        let (_, workflow, round, chunk, from) = row;
        ownership.clone().install(*workflow, (*round, *chunk), from, &key("m"))
    };
    let follows = [
        ("the next chunk", 7, 0, 1, key("k")),
        ("a new round", 7, 1, 1, Cursor::Start),
        ("a round after a skipped round", 7, 3, 1, Cursor::Start),
    ];
    for row in &follows {
        assert_eq!(taken(row), Ok(true), "{}", row.0);
    }
    assert_eq!(taken(&("taken before", 7, 0, 0, Cursor::Start)), Ok(false));
    let refused = [
        ("a chunk is missing", 7, 0, 2, key("k")),
        ("the chunk begins at the wrong key", 7, 0, 1, key("j")),
        ("a later chunk begins at the start of the range", 7, 0, 1, Cursor::Start),
        ("a new round that begins at a key", 7, 1, 1, key("k")),
        ("another workflow", 8, 0, 1, key("k")),
    ];
    for row in &refused {
        assert!(matches!(taken(row), Err(StepRefused::WrongChunk { .. })), "{}", row.0);
    }
    assert!(matches!(taken(&("older", 6, 0, 1, key("k"))), Err(StepRefused::Gone { .. })));

    ownership.install(7, (1, 1), &Cursor::Start, &Cursor::End).unwrap();
    for (what, round, from) in [("a chunk after the end", 1, Cursor::End), ("an earlier round", 0, key("k"))] {
        let taken = ownership.clone().install(7, (round, 2), &from, &Cursor::End);
        assert!(matches!(taken, Err(StepRefused::WrongChunk { .. })), "{what}");
    }
    ownership.take(Step::Own { workflow: 7, frozen: FROZEN }).unwrap();
    let late = ownership.install(7, (1, 2), &Cursor::Start, &Cursor::End);
    assert!(matches!(late, Err(StepRefused::Gone { ending: Some(Ending::Owned), .. })), "{late:?}");
}

#[test]
fn the_target_refuses_ownership_until_the_last_round_is_complete() {
    let own = |ownership: &Ownership| ownership.clone().take(Step::Own { workflow: 7, frozen: FROZEN });
    let mut ownership = Ownership::default();
    ownership.take(Step::Receive { id: ID, transfer: transfer(7, 20, 29) }).unwrap();
    let chunks = [
        (0, Cursor::Start, Cursor::End),
        (1, Cursor::Start, Cursor::Sessions(None)),
        (1, Cursor::Sessions(None), Cursor::Sessions(Some((3, 4)))),
        (1, Cursor::Sessions(Some((3, 4))), Cursor::End),
    ];
    for (chunk, (round, from, to)) in (0..).zip(chunks) {
        assert!(matches!(own(&ownership), Err(StepRefused::WrongPhase { .. })), "before chunk {chunk}");
        ownership.install(7, (round, chunk), &from, &to).unwrap();
    }
    assert_eq!(own(&ownership), Ok(KeyAction::Join(range(20, 29))));
}

#[test]
fn a_later_owner_of_a_hash_has_a_higher_tenure() {
    let tenure = |since, lower, upper| Some(Tenure { since, range: range(lower, upper) });
    let drop = steps().into_iter().find_map(|(name, step)| (name == "Drop 7").then_some(step)).unwrap();
    let mut source = Ownership::default();
    let rows = [
        (Step::Serve { id: ID, range: range(10, 19) }, tenure(3, 10, 19)),
        (Step::Send { transfer: transfer(5, 15, 19) }, tenure(3, 10, 19)),
        (Step::Freeze { workflow: 5, finished: 0 }, None),
        (Step::Unfreeze { workflow: 5 }, tenure(5, 10, 19)),
        (Step::Send { transfer: transfer(7, 15, 19) }, tenure(5, 10, 19)),
        (Step::Freeze { workflow: 7, finished: 0 }, None),
        (drop, tenure(7, 10, 14)),
    ];
    for (step, expected) in rows {
        source.take(step).unwrap();
        assert_eq!(source.tenure(), expected, "after {step:?}");
    }

    let mut target = Ownership::default();
    let other = ShardId { shard: 2, ..ID };
    target.take(Step::Receive { id: other, transfer: transfer(7, 15, 19) }).unwrap();
    target.install(7, (0, 0), &Cursor::Start, &Cursor::End).unwrap();
    target.install(7, (1, 1), &Cursor::Start, &Cursor::End).unwrap();
    assert_eq!(target.tenure(), None);
    target.take(Step::Own { workflow: 7, frozen: FROZEN }).unwrap();
    assert_eq!(target.tenure(), tenure(7, 15, 19));
}
