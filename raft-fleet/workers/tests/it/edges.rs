//! Tests of workers that end in unusual circumstances: a worker is in several groups, its `die` method hangs, a message
//! panics when it is dropped, or the runtime is dropped first.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleet_workers::Strategy::OneForAll;
use fleet_workers::When::{Always, Never};
use fleet_workers::{
    AskError, Attached, Balance, Each, Failure, Group, Inbox, NotHappened, StopReason, Worker, WorkerContext, Workers,
};
use tokio::time::{Instant, sleep, timeout};

use crate::test_worker::{Job, Log, TestWorker, ms, run};

fn key(job: &Job) -> &str {
    match job {
        Job::Key(key) => key,
        _ => "",
    }
}

#[tokio::test(start_paused = true)]
async fn an_ending_worker_gets_no_more_messages_from_its_groups() -> Result<(), Failure> {
    let workers = Workers::new();
    let keyed = workers.make_group::<TestWorker>("keyed").by_key(key).await?;
    let members = workers.make_group::<TestWorker>("home").run(Arc::<Log>::default(), 2).await?.members();
    assert!(members.iter().all(|member| keyed.join(member)));
    members[0].tell(run(1, ms(1_000))).await?;
    sleep(ms(1)).await;
    let ends = members[0].clone();
    let ends = tokio::spawn(async move { ends.stop().await });
    sleep(ms(1)).await;
    for number in 0..20 {
        assert_eq!(keyed.ask_one(Job::Key(number.to_string())).await, Ok(members[1].to_string()));
    }
    assert!(!ends.is_finished() && !keyed.join(&members[0]));
    assert_eq!(keyed.members(), members[1..]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn messages_of_an_ended_session_go_to_another_one() -> Result<(), Failure> {
    let workers = Workers::new();
    let keyed: Group<Attached<u64>> = workers.make_group("keyed").by_key(|number| number).await?;
    let (one, mut other) = (workers.attach(), workers.attach());
    assert!(keyed.join(&one.myself()) && keyed.join(&other.myself()));
    for number in 0..20 {
        keyed.tell_one(number).await?;
    }
    drop(one);
    let mut got: Vec<u64> = std::iter::from_fn(|| other.try_recv()).map(|received| received.message).collect();
    got.sort_unstable();
    assert_eq!(got, (0..20).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_group_has_ended_when_its_last_job_has() -> Result<(), Failure> {
    let workers = Workers::new();
    let group = workers.make_group::<TestWorker>("all").run(Arc::<Log>::default(), 2).await?;
    let begun = Instant::now();
    group.tell_one(run(1, ms(1_000))).await?;
    sleep(ms(1)).await;
    let shutdown = group.clone();
    let shutdown = tokio::spawn(async move { shutdown.shutdown().await });
    group.ended().await;
    assert!(begun.elapsed() >= ms(1_000), "{:?}", begun.elapsed());
    shutdown.await?;
    // `ended` also returns if the group has already ended.
    timeout(ms(1_000), group.ended()).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_group_that_may_shrink_to_nothing_keeps_one() -> Result<(), Failure> {
    let workers = Workers::new();
    let pool = workers.make_pool("pool", 0..=4, |number: u64| async move { number }).await?;
    assert_eq!(pool.ask_one(1).await, Ok(1));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(pool.ask_one(1).await, Ok(1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_die_without_end_is_cut_off_after_the_grace_and_the_next_instance_starts() -> Result<(), Failure> {
    let workers = Workers::new();
    let group = workers.make_group::<TestWorker>("all").run(Arc::<Log>::default(), 1).grace(ms(2_000)).await?;
    group.ask_one(Job::DieSlowly(Duration::MAX)).await?;
    group.tell_one(Job::Fail).await?;
    let begun = Instant::now();
    group.ask_one(Job::Name).timeout(ms(60_000)).await?;
    assert!(begun.elapsed() >= ms(2_000) && begun.elapsed() < ms(3_000), "{:?}", begun.elapsed());
    Ok(())
}

/// A message that panics when it is dropped.
struct Bomb;

impl Drop for Bomb {
    fn drop(&mut self) {
        // Panic without printing a message.
        std::panic::resume_unwind(Box::new("of no use"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_panics_on_drop_does_not_disturb_a_stop() -> Result<(), Failure> {
    for balance in [Balance::RoundRobin, Balance::LeastLoaded] {
        let workers = Workers::new();
        let work = |bomb: Bomb| async move {
            std::mem::forget(bomb);
            sleep(ms(1_000)).await;
        };
        let group = workers.make_group::<Each<Bomb>>("bombs").run(Each::new(work), 1).balance(balance).await?;
        for _ in 0..3 {
            group.tell_one(Bomb).await.map_err(|error| error.why.clone())?;
            sleep(ms(1)).await;
        }
        let member = group.members().remove(0);
        member.stop().await;
        assert_eq!(member.ended().await, StopReason::Stopped);
        assert_eq!(workers.undelivered().missed(), 2);
    }
    Ok(())
}

#[test]
fn workers_of_a_runtime_that_is_gone_are_gone() -> Result<(), Failure> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let workers = Workers::new();
    let first = runtime()?;
    let group = first.block_on(async {
        let group = workers.make_group::<TestWorker>("all").run(Arc::<Log>::default(), 3).await?;
        group.members()[0].try_tell(Job::Name)?;
        Ok::<_, Failure>(group)
    })?;
    let member = group.members().remove(0);
    drop(first);
    runtime()?.block_on(async {
        let gone = Err(AskError::NotHappened(NotHappened::NoWorker));
        assert_eq!(member.ask(Job::Name).timeout(ms(100)).await, gone);
        timeout(ms(1_000), member.stop()).await?;
        timeout(ms(1_000), group.ended()).await?;
        group.shutdown().await;
        workers.make_group::<TestWorker>("all").run(Arc::<Log>::default(), 3).await?.ask_one(Job::Name).await?;
        Ok(())
    })
}

/// Fails as soon as it runs.
struct Broken;

impl Worker for Broken {
    const KIND: &'static str = "broken";
    type Args = Arc<AtomicUsize>;
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start(starts: &Self::Args, _: &WorkerContext<Self>) -> Result<Self, Failure> {
        starts.fetch_add(1, Ordering::SeqCst);
        Ok(Broken)
    }

    async fn run(&mut self, _: &mut Inbox<Self>) -> Result<(), Failure> {
        Err("broken".into())
    }
}

#[tokio::test]
async fn immediate_failures_without_a_back_off_cause_no_busy_loop() -> Result<(), Failure> {
    let (workers, starts) = (Workers::new(), Arc::new(AtomicUsize::new(0)));
    let begun = Instant::now();
    let restart = Always.back_off(Duration::ZERO..Duration::ZERO);
    workers.make_group::<Broken>("broken").run(starts.clone(), 1).restart(restart).await?;
    sleep(ms(50)).await;
    // The first restart is immediate. Later starts are at least 0.75 ms apart: the minimum backoff is 1 ms, and jitter
    // can shorten it by 25 %.
    let (starts, took) = (starts.load(Ordering::SeqCst), begun.elapsed());
    assert!(starts as u128 <= took.as_micros() / 750 + 2, "{starts} starts in {took:?}");
    Ok(())
}

#[tokio::test]
async fn the_panic_of_a_session_is_reported() -> Result<(), Failure> {
    let workers = Workers::new();
    let mut undelivered = workers.undelivered();
    for is_asked in [true, false] {
        let mut inbox = workers.attach::<u32, ()>();
        let to = inbox.myself();
        tokio::spawn(async move {
            let _received = inbox.recv().await;
            // Panic without printing a message.
            std::panic::resume_unwind(Box::new("of no use"));
        });
        if is_asked {
            assert!(matches!(to.ask(1).await, Err(AskError::Failed(why)) if why.contains("panicked")));
        } else {
            to.tell(1).await?;
            assert!(undelivered.recv().await.why.contains("panicked"));
        }
        assert!(matches!(to.ended().await, StopReason::Panicked(_)));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_to_a_closing_inbox_are_read_or_undelivered() -> Result<(), Failure> {
    let told = Arc::new(AtomicUsize::new(0));
    let workers = Workers::new();
    for _ in 0..10_000 {
        let mut inbox = workers.attach::<u64, ()>();
        inbox.set_room(1);
        let to = inbox.myself();
        let telling = (0..2).map(|_| {
            let (to, told) = (to.clone(), told.clone());
            tokio::spawn(async move {
                for number in 0..4 {
                    let outcome = to.tell(number).timeout(Duration::ZERO).await;
                    told.fetch_add(usize::from(outcome.is_ok()), Ordering::SeqCst);
                }
            })
        });
        let telling: Vec<_> = telling.collect();
        tokio::task::yield_now().await;
        drop(inbox);
        for telling in telling {
            telling.await?;
        }
    }
    assert_eq!(workers.undelivered().missed(), told.load(Ordering::SeqCst) as u64);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn one_long_job_among_many_groups_is_done_before_a_shutdown_ends() -> Result<(), Failure> {
    let workers = Workers::new();
    let work = |seconds: u64| sleep(Duration::from_secs(seconds));
    let mut asked = Vec::new();
    for number in 0..20 {
        let pool = workers.make_pool(&number.to_string(), 1, work).await?;
        asked.push(tokio::spawn(pool.ask_one(10).timeout(ms(60_000)).into_future()));
    }
    sleep(ms(1)).await;
    workers.shutdown().await;
    for asked in asked {
        assert_eq!(asked.await?, Ok(()));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeatable_request_that_a_worker_received_never_returns_not_happened() -> Result<(), Failure> {
    let workers = Workers::new();
    let group = workers.make_group::<TestWorker>("all").run(Arc::<Log>::default(), 2).restart(Never).await?;
    let failed = Err(AskError::Failed("it failed: tired".to_owned()));
    assert_eq!(group.ask_one(Job::Fail).repeatable().await, failed);
    assert_eq!(group.ask_one(Job::Fail).await, Err(AskError::NotHappened(NotHappened::Empty)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_members_all_fail_does_not_grow() -> Result<(), Failure> {
    let (workers, starts) = (Workers::new(), Arc::new(AtomicUsize::new(0)));
    let group = workers.make_group::<Broken>("broken").run(starts, 2..=100).await?;
    for _ in 0..10 {
        group.try_tell_one(())?;
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(group.members().len(), 2);
    Ok(())
}

#[tokio::test]
async fn thousands_that_depend_on_each_other_start_and_end_in_no_time() -> Result<(), Failure> {
    let (workers, begun) = (Workers::new(), Instant::now());
    let pool = workers.make_pool("all", 3_000, |number: u64| async move { number }).strategy(OneForAll).await?;
    assert_eq!(pool.ask_one(1).await, Ok(1));
    workers.shutdown().await;
    // A debug build needs about 0.5 s. An earlier implementation checked all members on each event, and needed 30 s.
    assert!(begun.elapsed() < ms(5_000), "{:?}", begun.elapsed());
    Ok(())
}
