//! Tests of the windows in which keys remember the serials of their clients.

use super::*;

const DAY: u64 = 24 * 60 * 60 * 1_000;

fn at(millis: u64) -> LogTime {
    LogTime::from_millis(millis)
}

fn once(client: &str, serial: u64) -> Named {
    Named { client: client.into(), serial, fingerprint: 1 }
}

const ONE_DAY: Retention = Retention::Requested(KEPT_FOR);

fn reply(length: usize) -> KeptReply {
    KeptReply::Reply { bytes: vec![7; length].into(), version: Some(1) }
}

fn run_by(retention: Retention, clients: &mut Clients, client: &str, serial: u64, now: u64) -> Verdict {
    let verdict = clients.check("key", &once(client, serial), retention, at(now));
    if verdict == Verdict::Run {
        clients.record("key", once(client, serial), reply(1), retention, at(now));
    }
    verdict
}

fn run(clients: &mut Clients, client: &str, serial: u64, now: u64) -> Verdict {
    run_by(ONE_DAY, clients, client, serial, now)
}

#[test]
fn a_request_in_the_window_runs_once_whatever_the_order_and_the_gaps() {
    let orders: [Vec<u64>; 4] = [
        (1..=64).collect(),
        (1..=64).rev().collect(),
        (1..=64).map(|n| n * 1_000).rev().collect(),
        (0..64).map(|n| n * 37 % 64).collect(),
    ];
    for order in orders {
        let mut clients = Clients::default();
        for &serial in &order {
            assert_eq!(run(&mut clients, "c", serial, 5), Verdict::Run, "{serial} of {order:?}");
        }
        for &serial in &order {
            assert_eq!(run(&mut clients, "c", serial, 6), Verdict::Ran(reply(1)), "{serial} of {order:?}");
        }
    }
}

#[test]
fn serials_below_the_window_are_refused() {
    let mut clients = Clients::default();
    for serial in 10..=74 {
        assert_eq!(run(&mut clients, "c", serial, 5), Verdict::Run);
    }
    for serial in [0, 9, 10] {
        assert_eq!(run(&mut clients, "c", serial, 5), Verdict::Refused(Refused::SerialTooOld), "{serial}");
    }
    assert_eq!(run(&mut clients, "c", 11, 5), Verdict::Ran(reply(1)));
    assert_eq!(run(&mut clients, "other", 9, 5), Verdict::Run, "each client has its own window");
    assert_eq!(clients.check("other key", &once("c", 9), ONE_DAY, at(5)), Verdict::Run, "windows are per key");
}

#[test]
fn another_request_under_the_same_name_is_a_conflict() {
    let mut clients = Clients::default();
    run(&mut clients, "c", 1, 5);
    let other = Named { fingerprint: 2, ..once("c", 1) };
    assert_eq!(clients.check("key", &other, ONE_DAY, at(5)), Verdict::Refused(Refused::IdempotencyConflict));
}

#[test]
fn a_reply_is_kept_for_a_day_unless_it_is_too_large() {
    let mut clients = Clients::default();
    clients.record("key", once("c", 1), reply(MAX_KEPT_REPLY_BYTES), ONE_DAY, at(0));
    clients.record("key", once("c", 2), reply(MAX_KEPT_REPLY_BYTES + 1), ONE_DAY, at(0));
    let check = |clients: &Clients, serial, now| clients.check("key", &once("c", serial), ONE_DAY, at(now));
    assert_eq!(check(&clients, 1, DAY), Verdict::Ran(reply(MAX_KEPT_REPLY_BYTES)));
    assert_eq!(check(&clients, 2, DAY), Verdict::Refused(Refused::AlreadyDone));
    clients.record("key", once("c", 3), reply(1), ONE_DAY, at(DAY));
    for serial in [1, 2] {
        assert_eq!(check(&clients, serial, DAY + 1), Verdict::Refused(Refused::SerialTooOld), "{serial}");
    }
    assert_eq!(check(&clients, 4, DAY + 1), Verdict::Run);
}

#[test]
fn an_idle_client_is_forgotten_after_a_day_whether_or_not_it_was_swept() {
    for sweep in [false, true] {
        let mut clients = Clients::default();
        run(&mut clients, "c", 1, 0);
        run(&mut clients, "d", 1, 1);
        if sweep {
            clients.forget_idle(at(DAY + 1), 10);
        }
        assert_eq!(run(&mut clients, "d", 1, DAY + 1), Verdict::Ran(reply(1)), "swept: {sweep}");
        assert_eq!(run(&mut clients, "c", 1, DAY + 1), Verdict::Run, "swept: {sweep}");
        clients.forget_idle(at(10 * DAY), 10);
        assert!(clients.by_key.is_empty() && clients.idle.is_empty());
    }
}

#[test]
fn one_client_too_many_is_refused_and_none_evicted() {
    for (retention, max) in [(Retention::FirstRelease, FIRST_MAX_CLIENTS), (ONE_DAY, MAX_CLIENTS_PER_KEY)] {
        let mut clients = Clients::default();
        let name = |number: usize| format!("c{number}");
        let mut run = |client: &str, now| run_by(retention, &mut clients, client, 1, now);
        for number in 0..max {
            assert_eq!(run(&name(number), number as u64), Verdict::Run);
        }
        let refused = Verdict::Refused(Refused::TooManyClients);
        assert_eq!(run("new", DAY), refused);
        for number in 0..max {
            assert_eq!(run(&name(number), DAY), Verdict::Ran(reply(1)));
        }
        assert_eq!(run("new", DAY + 1), Verdict::Run, "the first client is idle for a day");
        assert_eq!(run("newer", DAY + 1), refused);
        assert_eq!(run("~program", DAY + 1), Verdict::Run, "`PROGRAM` clients are counted separately");
    }
}

#[test]
fn the_retention_time_counts_from_the_clients_last_request() {
    const MINUTE: u64 = 60_000;
    let brief = Retention::Requested(Duration::from_secs(300));
    let mut clients = Clients::default();
    assert_eq!(run_by(brief, &mut clients, "brief", 1, DAY), Verdict::Run);
    assert_eq!(run_by(brief, &mut clients, "brief", 2, DAY + 4 * MINUTE), Verdict::Run);
    assert_eq!(run_by(brief, &mut clients, "once", 1, DAY), Verdict::Run);
    // Named a client has asked for a day, it is remembered for a day, even if it asks for less later.
    assert_eq!(run_by(ONE_DAY, &mut clients, "both", 1, DAY), Verdict::Run);
    assert_eq!(run_by(brief, &mut clients, "both", 2, DAY), Verdict::Run);
    let now = DAY + 5 * MINUTE;
    assert_eq!(run_by(brief, &mut clients, "once", 1, now), Verdict::Ran(reply(1)));
    assert_eq!(run_by(brief, &mut clients, "once", 1, now + 1), Verdict::Run, "the client was forgotten");
    assert_eq!(run_by(brief, &mut clients, "brief", 1, now + 1), Verdict::Ran(reply(1)));
    assert_eq!(run_by(brief, &mut clients, "both", 1, 2 * DAY), Verdict::Ran(reply(1)));
    clients.forget_idle(at(2 * DAY), 10);
    assert_eq!(clients.get("key").unwrap().clients.len(), 1, "only the client `both` should remain");
}

#[test]
fn old_replies_are_dropped_but_their_requests_do_not_run_again() {
    let mut clients = Clients::default();
    let full = (MAX_KEPT_BYTES_PER_KEY as usize / MAX_KEPT_REPLY_BYTES) as u64;
    let name = |number: u64| format!("c{number}");
    for number in 0..=full {
        clients.record("key", once(&name(number), 1), reply(MAX_KEPT_REPLY_BYTES), ONE_DAY, at(number));
    }
    let check = |number| clients.check("key", &once(&name(number), 1), ONE_DAY, at(full));
    let kept = Verdict::Ran(reply(MAX_KEPT_REPLY_BYTES));
    assert_eq!([check(full), check(full / 2 + 1)], [kept.clone(), kept]);
    let gone = Verdict::Refused(Refused::AlreadyDone);
    assert_eq!([check(full / 2), check(0)], [gone.clone(), gone]);
    let known = clients.get("key").unwrap();
    assert_eq!(known.totals().reply_bytes, MAX_KEPT_BYTES_PER_KEY / 2);
}
