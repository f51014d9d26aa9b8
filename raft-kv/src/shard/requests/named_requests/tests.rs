//! Tests that requests without a serial number are remembered exactly, and in little memory.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::shard::{MAX_CLIENTS_PER_KEY, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_REPLY_BYTES};

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

fn at(millis: u64) -> LogTime {
    LogTime::from_millis(millis)
}

fn kept_for(millis: u64) -> Rules {
    Rules::new(Retention::Requested(Duration::from_millis(millis)), true)
}

fn once(client: &str, serial: u64) -> Named {
    Named { client: client.into(), serial, fingerprint: 1 }
}

fn reply(length: usize) -> KeptReply {
    KeptReply::Reply { bytes: vec![7; length].into(), version: Some(1) }
}

fn run(requests: &mut NamedRequests, key: &str, once: Named, kept: KeptReply, rules: Rules, now: u64) -> Verdict {
    requests.forget_idle(at(now));
    let verdict = requests.check(key, &once, rules, at(now));
    if verdict == Verdict::Run {
        requests.record(key, once, kept, rules, at(now));
    }
    verdict
}

#[test]
fn receipts_give_the_same_verdicts_as_windows() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut with, mut without, mut now) = (NamedRequests::default(), NamedRequests::default(), DAY);
        let mut repeated = 0;
        for step in 0..4_000 {
            now += random.random_range(0..4_000);
            let key = ["a", "b"][random.random_range(0..2)];
            let client = format!("c{}", random.random_range(0..600));
            let serial = if random.random_ratio(1, 8) { random.random_range(1..4) } else { 0 };
            let once = Named { client, serial, fingerprint: u64::from(random.random_ratio(1, 20)) };
            let kept = match random.random_range(0..8) {
                0 => KeptReply::PreconditionFailed { version: random.random_bool(0.5).then_some(step) },
                1 => reply(MAX_KEPT_REPLY_BYTES + 1),
                _ => KeptReply::Reply { bytes: step.to_le_bytes()[..].into(), version: (step % 3 > 0).then_some(step) },
            };
            let rules = kept_for(30 * MINUTE);
            let expected = run(&mut without, key, once.clone(), kept.clone(), Rules { max_receipts: 0, ..rules }, now);
            let found = run(&mut with, key, once, kept, rules, now);
            assert_eq!(found, expected, "seed {seed}, step {step}");
            repeated += u32::from(found != Verdict::Run);
        }
        assert!(repeated > 1_000 && with.receipts.count("a") > 100 && without.receipts.is_empty(), "seed {seed}");
        (0..1_000).for_each(|_| with.forget_idle(at(now + DAY)));
        assert_eq!((with.memory_bytes(), with.idle_since()), (0, None), "seed {seed}");
    }
}

#[test]
#[ignore = "long"]
fn many_orders_run_once_in_under_100_bytes_each_and_memory_is_flat_from_the_second_day() {
    const ORDERS_A_DAY: u64 = 12_000;
    let mut requests = NamedRequests::default();
    let order = |number: u64| once(&format!("={number:0255}"), 0);
    for number in 0..2 * ORDERS_A_DAY {
        let now = DAY + number * DAY / ORDERS_A_DAY;
        let mut send = |number| run(&mut requests, "k", order(number), reply(32), kept_for(DAY), now);
        assert_eq!(send(number), Verdict::Run);
        assert_eq!(send(number.saturating_sub(ORDERS_A_DAY - 1)), Verdict::Ran(reply(32)));
        assert!(requests.memory_bytes() < 100 * ORDERS_A_DAY, "{} bytes at order {number}", requests.memory_bytes());
    }
}

#[test]
fn a_full_key_names_the_time_at_which_it_has_room() {
    let few_receipts = Rules { max_receipts: 300, ..kept_for(60 * MINUTE) };
    for (serial, rules, most) in [(0, few_receipts, 300), (1, kept_for(60 * MINUTE), MAX_CLIENTS_PER_KEY as u64)] {
        let mut requests = NamedRequests::default();
        run(&mut requests, "other", once("c", serial), reply(1), kept_for(20 * MINUTE), DAY);
        for number in 0..most {
            let verdict = run(&mut requests, "k", once(&format!("c{number}"), serial), reply(1), rules, DAY + number);
            assert_eq!(verdict, Verdict::Run);
        }
        let now = DAY + 10 * MINUTE;
        let wait = requests.time_until_room("k", &once("new", serial), rules, at(now)).as_millis() as u64;
        assert_eq!(wait, 50 * MINUTE + 1);
        let mut send = |client, now| run(&mut requests, "k", once(client, serial), reply(1), rules, now);
        assert_eq!(send("new", now + wait - 1), Verdict::Refused(Refused::TooManyClients));
        assert_eq!(send("new", now + wait), Verdict::Run);
        assert_eq!(send("newer", now + wait), Verdict::Refused(Refused::TooManyClients));
    }
}

#[test]
fn old_large_replies_are_dropped_but_their_requests_do_not_run_again() {
    const REQUESTS: u64 = 8_000;
    let (mut requests, large) = (NamedRequests::default(), reply(MAX_KEPT_REPLY_BYTES));
    let mut send = |number| run(&mut requests, "k", once(&format!("c{number}"), 0), large.clone(), kept_for(DAY), DAY);
    (0..REQUESTS).for_each(|number| assert_eq!(send(number), Verdict::Run));
    let again: Vec<Verdict> = (0..REQUESTS).map(send).collect();
    assert!(!again.contains(&Verdict::Run));
    assert_eq!(again[0], Verdict::Refused(Refused::AlreadyDone));
    assert!(again[7_000..].iter().all(|verdict| *verdict == Verdict::Ran(large.clone())));
    assert!(requests.memory_bytes() < MAX_KEPT_BYTES_PER_KEY * 9 / 8, "{}", requests.memory_bytes());
}
