//! Tests admission in virtual time, against a model of a shard that works through its commands in order.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};

use super::gate::MAX_WINDOW;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DEFAULT: Duration = Duration::from_secs(5);
const SMALL: usize = 100;
const LARGE: usize = 900_000;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    Refused,
    Unknown,
}

struct Shard {
    admission: Admission,
    /// The time for one unit of work.
    cost: Duration,
    round_trip: Duration,
    busy_until: Mutex<Instant>,
    last_key: AtomicU32,
}

impl Shard {
    fn new(units_per_second: u32, round_trip: Duration) -> Arc<Self> {
        let (admission, last_key) = Default::default();
        let (cost, busy_until) = (SECOND / units_per_second, Mutex::new(Instant::now()));
        Arc::new(Self { admission, cost, round_trip, busy_until, last_key })
    }

    /// Occupies the shard for `time`, and returns when that work ends.
    fn work(&self, time: Duration) -> Instant {
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + time;
        *busy_until
    }

    /// Sends a command to a new key. The task returns the outcome, and how long the caller has waited for it.
    fn send(self: &Arc<Self>, account: &'static str, bytes: usize, timeout: Duration) -> Sent {
        self.send_as(false, account, bytes, timeout)
    }

    fn send_as(self: &Arc<Self>, is_bulk: bool, account: &'static str, bytes: usize, timeout: Duration) -> Sent {
        let (shard, key) = (self.clone(), KeyHash(self.last_key.fetch_add(1, Ordering::Relaxed)));
        tokio::spawn(async move {
            let (began, limit) = (Instant::now(), TimeLimit::new(timeout));
            let Ok(permit) = shard.admission.admit_as(is_bulk, "g", (account, key), bytes, limit).await else {
                return (Outcome::Refused, began.elapsed());
            };
            let answered = shard.work(shard.cost * bytes.div_ceil(UNIT_BYTES) as u32) + shard.round_trip;
            sleep_until(answered.min(limit.deadline)).await;
            let is_done = answered <= limit.deadline;
            permit.finish(if is_done { End::Answered } else { End::Unanswered });
            (if is_done { Outcome::Done } else { Outcome::Unknown }, began.elapsed())
        })
    }

    /// Sends commands at a steady rate, without waiting for their replies.
    async fn offer(self: &Arc<Self>, per_second: u32, seconds: u32, timeout: Duration) -> Vec<Sent> {
        let mut sent = Vec::new();
        for _ in 0..seconds * 100 {
            sent.extend((0..per_second / 100).map(|_| self.send("a", SMALL, timeout)));
            sleep(ms(10)).await;
        }
        sent
    }
}

type Sent = JoinHandle<(Outcome, Duration)>;

async fn outcomes(sent: Vec<Sent>) -> Vec<(Outcome, Duration)> {
    join_all(sent).await.into_iter().map(Result::unwrap).collect()
}

fn count(outcomes: &[(Outcome, Duration)], kind: Outcome) -> usize {
    outcomes.iter().filter(|(outcome, _)| *outcome == kind).count()
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_shard_finishes_what_it_accepts_and_recovers_soon() {
    for (times, timeout) in [(2, ms(300)), (5, ms(300)), (2, DEFAULT), (5, DEFAULT)] {
        let shard = Shard::new(1_000, ms(5));
        shard.offer(500, 1, timeout).await;
        let during = shard.offer(times * 1_000, 6, timeout).await;
        shard.offer(200, 2, timeout).await;
        let after = outcomes(shard.offer(200, 1, timeout).await).await;
        let during = outcomes(during).await;
        let [done, refused, unknown] = [Outcome::Done, Outcome::Refused, Outcome::Unknown].map(|it| count(&during, it));
        let at_once = during.iter().filter(|(outcome, took)| *outcome == Outcome::Refused && took.is_zero()).count();
        let seen = format!("{times} x, {timeout:?}: {done} done, {unknown} unknown, {at_once} of {refused} at once");
        assert!(done >= 5_400 && unknown * 20 < done && at_once * 10 >= refused * 9, "{seen}");
        assert!(after.iter().all(|(outcome, took)| *outcome == Outcome::Done && *took < ms(20)), "{seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_succeeds_if_the_shard_can_do_it_in_time() {
    let shard = Shard::new(2_500, ms(5));
    shard.offer(100, 1, DEFAULT).await;
    let burst = outcomes((0..10_000).map(|_| shard.send("a", SMALL, DEFAULT)).collect()).await;
    assert_eq!(count(&burst, Outcome::Done), 10_000);
}

#[tokio::test(start_paused = true)]
async fn callers_that_wait_for_their_replies_are_served_by_a_slow_or_distant_shard() {
    for (units_per_second, round_trip, timeout) in [(150, ms(50), DEFAULT), (100_000, ms(90), ms(150))] {
        let shard = Shard::new(units_per_second, round_trip);
        let caller = async || {
            for _ in 0..10 {
                assert_eq!(shard.send("a", SMALL, timeout).await.unwrap().0, Outcome::Done, "{round_trip:?}");
            }
        };
        join_all((0..300).map(|_| caller())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_causes_no_refusals() {
    let shard = Shard::new(5_000, ms(5));
    let mut sent = shard.offer(500, 1, DEFAULT).await;
    shard.work(3 * SECOND);
    sent.extend(shard.offer(500, 5, DEFAULT).await);
    assert_eq!(count(&outcomes(sent).await, Outcome::Done), 3_000);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_one_account_or_of_large_commands_does_not_hold_up_other_commands() {
    for (flood, bytes, account) in [(4_000, SMALL, "quiet"), (300, LARGE, "noisy")] {
        let shard = Shard::new(5_000, ms(5));
        let flood = (0..flood).map(|_| shard.send("noisy", bytes, 30 * SECOND)).collect::<Vec<_>>();
        sleep(ms(50)).await;
        let (outcome, took) = shard.send(account, SMALL, DEFAULT).await.unwrap();
        assert!(outcome == Outcome::Done && took < ms(150), "{bytes} bytes: {outcome:?} after {took:?}");
        assert!(outcomes(flood).await.iter().all(|(outcome, _)| *outcome == Outcome::Done));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_key_does_not_shut_out_other_keys_and_cancelled_commands_leave_nothing_behind() {
    let admission = Admission::default();
    let admit = |key| admission.admit("g", ("a", KeyHash(key)), SMALL, TimeLimit::new(DEFAULT)).boxed();
    let mut permits: Vec<_> = (0..MAX_WINDOW).map(|_| admit(1).now_or_never().unwrap().unwrap()).collect();
    let mut waiting: Vec<_> = (0..3).map(|_| admit(1)).collect();
    assert!(waiting.iter_mut().all(|command| command.now_or_never().is_none()));
    assert!(admit(2).now_or_never().unwrap().is_ok());
    // The first waiting command gets its turn, but is cancelled before it notices. The second is cancelled earlier.
    permits.pop();
    let last = waiting.pop().unwrap();
    waiting.reverse();
    drop(waiting);
    assert!(last.now_or_never().unwrap().is_ok());
    drop(permits);
    assert_eq!(admission.gates.lock().get("g", Lane::Small, Instant::now()).lock().commands(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_refused_unread_only_if_its_account_overloads_every_shard() {
    let shard = Shard::new(1_000, ms(5));
    let passes = |groups: &[&str], account| {
        shard.admission.check(groups.iter().copied(), account, TimeLimit::new(ms(800))).is_ok()
    };
    shard.offer(500, 1, SECOND).await;
    assert!(passes(&["g"], "a"));
    shard.offer(3_000, 3, SECOND).await;
    assert_eq!([passes(&["g"], "a"), passes(&["g"], "quiet"), passes(&["g", "calm"], "a")], [false, true, true]);
    sleep(SECOND).await;
    assert!(passes(&["g"], "a"));
}

#[tokio::test(start_paused = true)]
async fn the_window_grows_for_a_distant_shard() {
    let shard = Shard::new(100_000, ms(100));
    let sent = outcomes(shard.offer(10_000, 2, DEFAULT).await).await;
    assert!(sent[15_000..].iter().all(|(outcome, took)| *outcome == Outcome::Done && *took < ms(120)));
}

#[tokio::test(start_paused = true)]
async fn one_slow_key_with_large_commands_does_not_shut_out_those_of_other_keys() {
    let admission = Admission::default();
    let admit = |key, timeout| admission.admit("g", ("a", KeyHash(key)), 100_000, TimeLimit::new(timeout));
    for _ in 0..5 {
        let slow = admit(0, 60 * SECOND).await.unwrap();
        assert!(admit(1, DEFAULT).now_or_never().is_some_and(|admitted| admitted.is_ok()));
        sleep(3 * SECOND).await;
        slow.finish(End::Answered);
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_slow_batch_does_not_make_a_shard_seem_far_away() {
    let admission = Admission::default();
    let admit = |key| admission.admit("g", ("a", KeyHash(key)), SMALL, TimeLimit::new(DEFAULT)).now_or_never();
    let first = admit(0).unwrap().unwrap();
    sleep(ms(5)).await;
    first.finish(End::Answered);
    for _ in 0..4 {
        let batch: Vec<_> = (0..).map_while(|key| admit(key)?.ok()).collect();
        assert!((100..=MAX_WINDOW as usize).contains(&batch.len()), "{}", batch.len());
        sleep(ms(200)).await;
        batch.into_iter().for_each(|permit| permit.finish(End::Answered));
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_give_up_during_an_election_do_not_shut_out_patient_ones() {
    let shard = Shard::new(10_000, ms(1));
    shard.work(2 * SECOND);
    let _impatient = shard.offer(2_000, 1, ms(20)).await;
    let patient = join_all((0..64).map(|_| shard.send("a", SMALL, 60 * SECOND))).await;
    assert!(patient.iter().all(|sent| matches!(sent, Ok((Outcome::Done, _)))), "{patient:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_keys_that_fill_their_window_do_not_delay_other_keys() {
    let (admission, limit) = (Admission::default(), TimeLimit::new(DEFAULT));
    admission.declare_slow(2, Box::new(|_, key| ["slow", "also slow"].iter().position(|slow| *slow == key)));
    let admit = |key, hash| admission.of_key("k", key).admit("g", ("a", KeyHash(hash)), SMALL, limit).now_or_never();
    let in_flight: Vec<_> = (0..).map_while(|hash| admit("slow", hash)?.ok()).collect();
    assert_eq!(in_flight.len(), MAX_WINDOW as usize);
    for key in ["quick", "also slow"] {
        assert!(admit(key, u32::MAX).is_some_and(|admitted| admitted.is_ok()));
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_commands_use_the_whole_shard_but_delay_others_only_briefly() {
    for (units_per_second, round_trip, is_slow) in
        [(20, 2, true), (500, 2, true), (1_000, 2, false), (1_000, 40, false)]
    {
        let shard = Shard::new(units_per_second, ms(round_trip));
        shard.admission.gates.lock().is_slow = is_slow;
        let (began, timeout) = (Instant::now(), 60 * SECOND);
        let bulk = Vec::from_iter((0..20 * units_per_second).map(|_| shard.send_as(true, "a", SMALL, timeout)));
        let mut slowest = Duration::ZERO;
        for _ in 0..10 {
            sleep(SECOND).await;
            let (outcome, took) = shard.send("a", SMALL, DEFAULT).await.unwrap();
            assert_eq!(outcome, Outcome::Done);
            slowest = slowest.max(took);
        }
        assert_eq!(count(&outcomes(bulk).await, Outcome::Done), 20 * units_per_second as usize);
        let seen = format!("{units_per_second}/s: {slowest:?} for a user, {:?} in all", began.elapsed());
        assert!(slowest <= ms(200) && began.elapsed() < 22 * SECOND, "{seen}");
    }
}
