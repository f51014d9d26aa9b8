//! Regression tests for races, in addition to those in `races.rs`. Each case was once a bug in this crate or in another
//! program.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleet_workers::Strategy::OneForAll;
use fleet_workers::When::{Always, OnFailure};
use fleet_workers::{AskError, Balance, Failure, Inbox, ReplyTo, StopReason, Worker, WorkerContext, Workers};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::test_worker::{Job, Log, TestWorker, ms, run};

/// If a member is woken for a message in the group's shared queue, but takes a message from its own inbox first, it
/// must wake the next member.
#[tokio::test(start_paused = true)]
async fn a_message_for_any_member_does_not_wait_for_a_busy_one() -> Result<(), Failure> {
    let (workers, log) = (Workers::new(), Arc::new(Log::default()));
    let group = workers.make_group::<TestWorker>("a").run(log, 2).await?;
    let members = group.members();
    sleep(ms(1)).await;
    for first in &members {
        first.try_tell(run(1, ms(1_000)))?;
        let begun = Instant::now();
        let by = group.ask_one(Job::Name).await?;
        assert!(by != first.to_string() && begun.elapsed() < ms(10), "{by}: {:?}", begun.elapsed());
        sleep(ms(2_000)).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stop_during_die_lets_die_finish() -> Result<(), Failure> {
    let (workers, log) = (Workers::new(), Arc::new(Log::default()));
    let worker = workers.make_group::<TestWorker>("a").run(log.clone(), 1).await?.members().remove(0);
    worker.ask(Job::DieSlowly(ms(500))).await?;
    worker.ask(Job::Fail).await.unwrap_err();
    sleep(ms(10)).await;
    worker.stop().await;
    assert_eq!(log.events(&[worker.to_string()]), "start 0, die 0");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn senders_that_wait_for_room_keep_their_order() -> Result<(), Failure> {
    let (workers, log) = (Workers::new(), Arc::new(Log::default()));
    for balance in [Balance::LeastLoaded, Balance::RoundRobin] {
        let group = workers
            .make_group::<TestWorker>(&format!("{balance:?}"))
            .balance(balance)
            .run(log.clone(), 1)
            .inbox(1)
            .await?;
        let order = Arc::new(Mutex::new(Vec::new()));
        let tell = |number| {
            let (group, order) = (group.clone(), order.clone());
            tokio::spawn(async move {
                group.tell_one(run(number, ms(10))).await.unwrap();
                order.lock().push(number);
            })
        };
        let tellers: Vec<_> = (0..64).map(tell).collect();
        for teller in tellers {
            teller.await?;
        }
        assert!(order.lock().is_sorted());
        group.shutdown().await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_returns_is_restarted_with_always() -> Result<(), Failure> {
    for (restart, members) in [(Always, 1), (OnFailure, 0)] {
        let (workers, log) = (Workers::new(), Arc::new(Log::default()));
        let group = workers.make_group::<TestWorker>("a").run(log, 1).restart(restart).await?;
        let worker = group.members().remove(0);
        let finished = worker.ask(Job::Finish).await;
        assert_eq!(finished, Err(AskError::Failed("it finished".to_owned())));
        sleep(ms(100)).await;
        assert_eq!((group.members().len(), worker.is_gone()), (members, members == 0));
    }
    Ok(())
}

/// A worker whose inbox is never empty still yields to other tasks.
#[tokio::test]
async fn a_flood_of_messages_does_not_starve_other_tasks() -> Result<(), Failure> {
    let workers = Workers::new();
    let count = Arc::new(AtomicU64::new(0));
    let counted = count.clone();
    let sink = workers.make_pool("sink", 1, move |_: u64| {
        let counted = counted.clone();
        async move { counted.fetch_add(1, Ordering::Relaxed) }
    });
    let sink = sink.inbox(100_000).await?;
    for number in 0..100_000 {
        sink.try_tell_one(number)?;
    }
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
    assert!(count.load(Ordering::Relaxed) < 50_000);
    Ok(())
}

/// Leaves `Keep` requests unanswered until it receives `Answer`. Each instance joins two groups: `always`, and
/// `life N`, where N counts the instances from 0.
struct Keeper {
    me: WorkerContext<Keeper>,
    kept: Vec<ReplyTo<Keeper>>,
}

#[derive(Clone, Copy)]
enum ToKeeper {
    Keep,
    Answer,
    Fail,
    Leave,
}

impl Worker for Keeper {
    const KIND: &'static str = "keeper";
    type Args = AtomicU64;
    type Message = ToKeeper;
    type Reply = usize;
    type State = ();

    async fn start(lives: &AtomicU64, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        me.join(&format!("life {}", lives.fetch_add(1, Ordering::SeqCst)));
        me.join("always");
        assert!(me.name().is_none() && me.token() == 0);
        Ok(Keeper { me: me.clone(), kept: Vec::new() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            let (message, reply_to) = received.into_parts();
            match message {
                ToKeeper::Keep => self.kept.push(reply_to),
                ToKeeper::Answer => {
                    self.kept.retain(ReplyTo::is_wanted);
                    let count = self.kept.len();
                    self.kept.drain(..).for_each(|kept| kept.send(count));
                    reply_to.send(count);
                }
                ToKeeper::Fail => return Err("as asked".into()),
                ToKeeper::Leave => reply_to.send(usize::from(self.me.leave("always"))),
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn replies_may_come_later_and_waiting_callers_get_the_failure() -> Result<(), Failure> {
    let workers = Workers::new();
    let keeper = workers.make_group::<Keeper>("a").run(AtomicU64::new(0), 1).await?.members().remove(0);
    let keep = || tokio::spawn(keeper.ask(ToKeeper::Keep).timeout(ms(10_000)).into_future());
    let (first, second, gives_up) = (keep(), keep(), keep());
    sleep(ms(10)).await;
    gives_up.abort();
    sleep(ms(10)).await;
    assert_eq!((keeper.ask(ToKeeper::Answer).await, first.await?, second.await?), (Ok(2), Ok(2), Ok(2)));
    let kept = keep();
    sleep(ms(10)).await;
    keeper.ask(ToKeeper::Fail).await.unwrap_err();
    assert_eq!(timeout(ms(1), kept).await??, Err(AskError::Failed("it failed: as asked".to_owned())));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_worker_is_in_the_groups_that_its_last_start_joined() -> Result<(), Failure> {
    let workers = Workers::new();
    let keeper = workers.make_group::<Keeper>("a").run(AtomicU64::new(0), 1).await?.members().remove(0);
    let groups = || ["life 0", "life 1", "always"].map(|group| workers.group::<Keeper>(group).members().len());
    assert_eq!(groups(), [1, 0, 1]);
    keeper.ask(ToKeeper::Fail).await.unwrap_err();
    assert_eq!(groups(), [1, 0, 1], "a restarting worker stays in its groups, so ask_everyone waits for it");
    keeper.ask(ToKeeper::Answer).await?;
    assert_eq!(groups(), [0, 1, 1]);
    assert_eq!(keeper.ask(ToKeeper::Leave).await, Ok(1));
    assert_eq!(groups(), [0, 1, 0]);
    keeper.stop().await;
    assert_eq!(groups(), [0, 0, 0]);
    Ok(())
}

static INSTANCES: AtomicU64 = AtomicU64::new(0);

/// Counts its instances, and blocks its thread on request.
struct Only;

impl Drop for Only {
    fn drop(&mut self) {
        INSTANCES.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Worker for Only {
    const KIND: &'static str = "only";
    type Args = ();
    type Message = Option<Duration>;
    type Reply = u64;
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        INSTANCES.fetch_add(1, Ordering::SeqCst);
        Ok(Only)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            match received.message {
                Some(blocks) => std::thread::sleep(blocks),
                None => received.reply(INSTANCES.load(Ordering::SeqCst)),
            }
        }
        Ok(())
    }

    async fn die(&mut self, _: StopReason) {
        std::future::pending().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn after_a_cut_off_the_next_instance_waits_until_the_last_one_is_gone() -> Result<(), Failure> {
    let workers = Workers::new();
    let restart = OnFailure.back_off(ms(1)..ms(2));
    let line = workers.make_group::<TestWorker>("line").run(Arc::default(), 1);
    let only = workers.make_group::<Only>("only").run((), 1);
    workers.together(OneForAll).group(line).group(only).restart(restart).grace(ms(20)).await?;
    let only = workers.group::<Only>("only");
    only.tell_one(Some(ms(400))).await?;
    sleep(ms(20)).await;
    workers.group::<TestWorker>("line").ask_one(Job::Fail).await.unwrap_err();
    // The blocked instance is aborted after the grace period of 20 ms, but ends only when it unblocks after 400 ms.
    assert_eq!(only.ask_one(None).await, Ok(1));
    Ok(())
}

/// A worker of the group `home` also joins the group `all`. When the worker fails or stops, its pending messages for
/// `all` go to other members of `all`, never to members of `home`.
#[tokio::test(start_paused = true)]
async fn messages_for_a_group_stay_in_that_group() -> Result<(), Failure> {
    let (workers, own, other) = (Workers::new(), Arc::new(Log::default()), Arc::new(Log::default()));
    let mut undelivered = workers.undelivered();
    let restart = Always.back_off(Duration::from_secs(20)..Duration::from_secs(30));
    let home = workers
        .make_group::<TestWorker>("home")
        .balance(Balance::RoundRobin)
        .run(own.clone(), 3)
        .restart(restart)
        .await?;
    let guest = home.members().remove(0);
    let all = workers.make_group::<TestWorker>("all").balance(Balance::RoundRobin).run(other.clone(), 1).await?;
    all.join(&guest);
    for fails in [true, false] {
        let first = u64::from(fails) * 100;
        guest.tell(run(first + 50, ms(100))).await?;
        sleep(ms(1)).await;
        if fails {
            guest.tell(Job::Fail).await?;
        }
        for number in 0..10 {
            all.tell_one(run(first + number, ms(0))).await?;
        }
        if !fails {
            guest.stop().await;
        }
        sleep(ms(1_000)).await;
        assert_eq!(other.ran().iter().filter(|number| **number < first + 10 && **number >= first).count(), 10);
        sleep(Duration::from_secs(60)).await;
    }
    assert_eq!(own.ran(), [50, 150]);
    assert!(
        undelivered.try_recv().is_some_and(|mut lost| lost.take::<Job>().is_none()) && undelivered.try_recv().is_none()
    );
    Ok(())
}

/// Virtual time advances only while a task waits for a timer. Idle workers have no timers, so they do not advance it.
#[tokio::test(start_paused = true)]
async fn idle_workers_leave_the_clock_alone() -> Result<(), Failure> {
    let workers = Workers::new();
    let group = workers.make_group::<TestWorker>("a").run(Arc::default(), 10).await?;
    let begun = Instant::now();
    group.ask_one(Job::Name).await?;
    // The runtime is idle while this thread sleeps.
    let (done, waits) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        std::thread::sleep(ms(20));
        done.send(())
    });
    waits.await?;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn maximum_durations_do_not_overflow() -> Result<(), Failure> {
    let (workers, log) = (Workers::new(), Arc::new(Log::default()));
    let restart = Always.back_off(ms(1)..Duration::MAX).at_most(9, Duration::MAX);
    let group =
        workers.make_group::<TestWorker>("a").run(log, 2).inbox(0).grace(Duration::MAX).restart(restart).await?;
    group.ask_one(Job::Fail).timeout(Duration::MAX).await.unwrap_err();
    group.tell_one(Job::Name).timeout(Duration::MAX).await?;
    assert_eq!(group.ask_everyone(&Job::Name).timeout(Duration::MAX).await.len(), 2);
    group.resize(1).await?;
    workers.shutdown().grace(Duration::MAX).await;
    Ok(())
}
