//! Tests the ledger with tables of cases, and with holders whose reports arrive late, out of order or never.
#![allow(clippy::unwrap_used)]

use testkit::Random;

use super::*;

const USE_BY: Duration = Duration::from_secs(10);

fn report(index: u64, seconds: u64, used: u64, spent: &[(ReservationId, u64)]) -> Report {
    Report { index, time: Duration::from_secs(seconds), used, spent: spent.to_vec() }
}

fn ledger(limit: Option<u64>) -> (Ledger, Incarnation) {
    let mut ledger = Ledger::new();
    match ledger.put("q", limit) {
        PutOutcome::Created(incarnation) => (ledger, incarnation),
        PutOutcome::Changed(_) => panic!("a new ledger must not have the quota already"),
    }
}

#[test]
fn a_grant_gets_a_share_of_the_free_slots_and_at_least_one() {
    // (limit, wanted, granted)
    let rows = [
        (None, 500, 500),
        (None, 0, 1),
        (Some(800), 500, 100),
        (Some(800), 7, 7),
        (Some(9), 500, 2),
        (Some(8), 500, 1),
        (Some(1), 500, 1),
    ];
    for (limit, wanted, granted) in rows {
        let (mut ledger, _) = ledger(limit);
        let grant = ledger.grant("q", "a", wanted, USE_BY).unwrap();
        assert_eq!(grant.amount, granted, "{wanted} of {limit:?}");
        assert_eq!(ledger.usage("q").unwrap(), Usage { limit, used: 0, reserved: granted });
    }
}

#[test]
fn unknown_quotas_and_old_incarnations_are_refused() {
    let (mut ledger, incarnation) = ledger(Some(1));
    assert_eq!(ledger.put("q", Some(2)), PutOutcome::Changed(incarnation));
    assert!(ledger.remove("q").is_some());
    assert!(ledger.remove("q").is_none());
    let unknown = LedgerError::UnknownQuota { quota: "q".into() };
    let refused = ledger.grant("q", "a", 1, USE_BY);
    assert_eq!(refused, Err(GrantError::UnknownQuota { quota: "q".into() }));
    assert_eq!(ledger.recall("q"), Err(unknown.clone()));
    assert_ne!(ledger.put("q", Some(2)), PutOutcome::Created(incarnation));
    assert_eq!(ledger.settle("q", incarnation, "a", &report(1, 0, 1, &[])), Err(unknown));
    assert_eq!(ledger.usage("q").unwrap().used, 0);
    assert_eq!(ledger.quotas().collect::<Vec<_>>(), ["q"]);
}

#[test]
fn reservations_are_recalled_once_before_grants_are_refused() {
    let (mut ledger, incarnation) = ledger(Some(2));
    let one = ledger.grant("q", "a", 1, USE_BY).unwrap().reservation;
    let two = ledger.grant("q", "b", 1, USE_BY).unwrap().reservation;
    let recalls =
        vec![Recall { holder: "a".into(), reservation: one }, Recall { holder: "b".into(), reservation: two }];
    assert_eq!(ledger.grant("q", "c", 1, USE_BY), Err(GrantError::Recall { recalls }));
    let held = GrantError::Held { reserved: 2, use_by: USE_BY };
    assert_eq!(ledger.grant("q", "c", 1, USE_BY), Err(held));
    // Holder `a` has used its slot. Holder `b` has not.
    ledger.release("q", incarnation, one, 1).unwrap();
    ledger.release("q", incarnation, two, 0).unwrap();
    ledger.release("q", incarnation, two, 0).unwrap();
    assert_eq!(ledger.usage("q").unwrap(), Usage { limit: Some(2), used: 0, reserved: 1 });
    let three = ledger.grant("q", "c", 1, USE_BY).unwrap().reservation;
    ledger.settle("q", incarnation, "a", &report(1, 0, 1, &[(one, 1)])).unwrap();
    ledger.settle("q", incarnation, "c", &report(1, 0, 1, &[(three, 1)])).unwrap();
    let reached = GrantError::LimitReached { limit: 2, used: 2 };
    assert_eq!(ledger.grant("q", "c", 1, USE_BY), Err(reached));
    assert_eq!(ledger.account("q").unwrap().reservations().count(), 0);
}

#[test]
fn reports_count_once_and_remove_expired_reservations() {
    let (mut ledger, incarnation) = ledger(Some(80));
    let id = ledger.grant("q", "a", 10, USE_BY).unwrap().reservation;
    // (what happens, the report, the ledger's answer, used slots, reserved slots)
    let rows = [
        ("three slots used", report(5, 1, 3, &[(id, 3)]), SettleOutcome::Applied, 3, 7),
        ("the same report again", report(5, 1, 3, &[(id, 3)]), SettleOutcome::Stale, 3, 7),
        ("an older report", report(4, 1, 2, &[(id, 2)]), SettleOutcome::Stale, 3, 7),
        ("one slot freed", report(6, 10, 2, &[(id, 3)]), SettleOutcome::Applied, 2, 7),
        ("past use_by, one more slot used", report(7, 11, 3, &[(id, 4)]), SettleOutcome::Applied, 3, 0),
        ("more slots claimed than reserved", report(8, 12, 3, &[(id, 9)]), SettleOutcome::Applied, 3, 0),
    ];
    for (what, report, answer, used, reserved) in rows {
        assert_eq!(ledger.settle("q", incarnation, "a", &report), Ok(answer), "{what}");
        let usage = ledger.usage("q").unwrap();
        assert_eq!((usage.used, usage.reserved), (used, reserved), "{what}");
    }
    ledger.forget_holder("a");
    assert_eq!(ledger.usage("q").unwrap().used, 0);
}

#[test]
fn a_holder_cannot_spend_anothers_reservation() {
    let (mut ledger, incarnation) = ledger(Some(8));
    let id = ledger.grant("q", "a", 1, USE_BY).unwrap().reservation;
    ledger.settle("q", incarnation, "b", &report(1, 99, 1, &[(id, 1)])).unwrap();
    assert_eq!(ledger.usage("q").unwrap(), Usage { limit: Some(8), used: 1, reserved: 1 });
}

#[test]
fn a_lowered_limit_stops_grants_and_takes_nothing_back() {
    let (mut ledger, incarnation) = ledger(Some(100));
    let id = ledger.grant("q", "a", 5, USE_BY).unwrap().reservation;
    ledger.settle("q", incarnation, "a", &report(1, 0, 5, &[(id, 5)])).unwrap();
    ledger.put("q", Some(3));
    let reached = GrantError::LimitReached { limit: 3, used: 5 };
    assert_eq!(ledger.grant("q", "a", 1, USE_BY), Err(reached));
    ledger.put("q", None);
    assert!(ledger.grant("q", "a", 1, USE_BY).is_ok());
}

/// A holder that behaves like a shard: it uses slots of its reservations, frees slots, and reports its state at random
/// times.
#[derive(Default)]
struct Holder {
    name: String,
    index: u64,
    used: u64,
    open: Vec<(ReservationId, u64, u64, Duration)>, // id, amount, used slots, use_by
    /// Reports that were sent and have not arrived yet. They arrive in any order, and some are lost.
    sent: Vec<Report>,
}

impl Holder {
    fn report(&self, now: Duration) -> Report {
        let spent = self.open.iter().map(|(id, _, filled, _)| (*id, *filled)).collect();
        Report { index: self.index, time: now, used: self.used, spent }
    }
}

fn step(seed: u64, random: &mut Random, ledger: &mut Ledger, holders: &mut [Holder], now: Duration) {
    let incarnation = ledger.account("q").unwrap().incarnation();
    let at = random.below(holders.len());
    let holder = &mut holders[at];
    holder.index += 1;
    match random.below(7) {
        0 => {
            let use_by = now + Duration::from_secs(random.below(20) as u64);
            if let Ok(grant) = ledger.grant("q", &holder.name, random.below(5) as u64, use_by) {
                holder.open.push((grant.reservation, grant.amount, 0, use_by));
            }
        }
        1 | 2 => {
            let open = |(_, amount, filled, use_by): &&mut (_, u64, u64, Duration)| filled < amount && *use_by >= now;
            if let Some((_, _, filled, _)) = holder.open.iter_mut().find(open) {
                *filled += 1;
                holder.used += 1;
            }
        }
        3 => holder.used = holder.used.saturating_sub(1),
        4 => holder.sent.push(holder.report(now)),
        5 if !holder.sent.is_empty() => {
            let report = holder.sent.swap_remove(random.below(holder.sent.len()));
            ledger.settle("q", incarnation, &holder.name, &report).unwrap();
        }
        6 if !holder.open.is_empty() => {
            let (id, _, filled, _) = holder.open[random.below(holder.open.len())];
            for open in &mut holder.open {
                if open.0 == id {
                    open.1 = filled; // the holder uses no more slots of this reservation
                }
            }
            ledger.release("q", incarnation, id, filled).unwrap();
        }
        _ => {}
    }
    let usage = ledger.usage("q").unwrap();
    let truly_used: u64 = holders.iter().map(|holder| holder.used).sum();
    let limit = usage.limit.unwrap();
    assert!(truly_used <= limit, "seed {seed}: {truly_used} used of {limit}");
    assert!(usage.used + usage.reserved <= limit, "seed {seed}: {usage:?}");
}

#[test]
fn with_random_holders_the_limit_holds_and_the_last_slot_is_granted() {
    for seed in 0..300 {
        let mut random = Random(seed);
        let limit = 1 + random.below(20) as u64;
        let (mut ledger, incarnation) = ledger(Some(limit));
        let named = |name: &str| Holder { name: name.into(), ..Holder::default() };
        let mut holders = [named("a"), named("b"), named("c")];
        for second in 0..400 {
            let now = Duration::from_secs(second / 4);
            step(seed, &mut random, &mut ledger, &mut holders, now);
        }
        // Let all reservations expire, and make every holder report. The ledger must then grant exactly the slots that
        // are free.
        let late = Duration::from_secs(1_000);
        for holder in &mut holders {
            holder.index += 1;
            ledger.settle("q", incarnation, &holder.name, &holder.report(late)).unwrap();
        }
        let truly_used: u64 = holders.iter().map(|holder| holder.used).sum();
        let mut given = 0;
        while let Ok(grant) = ledger.grant("q", "a", u64::MAX, late) {
            given += grant.amount;
        }
        assert_eq!(given, limit - truly_used, "seed {seed}");
    }
}

#[cfg(feature = "rkyv")]
#[test]
fn a_ledger_survives_being_archived() {
    let (mut ledger, incarnation) = ledger(Some(80));
    let id = ledger.grant("q", "a", 10, USE_BY).unwrap().reservation;
    ledger.settle("q", incarnation, "a", &report(5, 1, 3, &[(id, 3)])).unwrap();
    let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(&ledger).unwrap();
    let back = rkyv::from_bytes::<Ledger, rkyv::rancor::Error>(&bytes).unwrap();
    assert_eq!(back, ledger);
}
