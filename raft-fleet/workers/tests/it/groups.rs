//! Tests of groups: their members, which member gets a message, and how groups grow, shrink and end.

use std::sync::Arc;
use std::time::Duration;

use fleet_workers::Strategy::OneForAll;
use fleet_workers::When::{Always, OnFailure};
use fleet_workers::errors::GroupError;
use fleet_workers::limits::{LOOK_EVERY, LOOKS_TO_SHRINK};
use fleet_workers::monitoring::Ended;
use fleet_workers::rules::{Choose, Members};
use fleet_workers::{
    AskError, Attached, Balance, Failure, Inbox, NotHappened, Ref, StopReason, Worker, WorkerContext, Workers,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::test_worker::{Job, Log, TestWorker, ms, run};

fn begin() -> (Workers, Arc<Log>) {
    (Workers::new(), Arc::default())
}

#[tokio::test(start_paused = true)]
async fn a_group_that_is_not_known_yet_is_waited_for_and_an_empty_one_is_an_error() -> Result<(), Failure> {
    let (workers, log) = begin();
    let group = workers.group::<TestWorker>("late");
    let early = tokio::spawn(group.ask_one(Job::Name).into_future());
    let told = tokio::spawn(group.tell_one(run(1, ms(0))).into_future());
    let everyone = tokio::spawn(group.ask_everyone(&Job::Name).into_future());
    sleep(ms(100)).await;
    assert!(!early.is_finished() && !told.is_finished() && !everyone.is_finished());
    for balance in [Balance::LeastLoaded, Balance::RoundRobin] {
        let other = workers.group::<TestWorker>(&format!("{balance:?}"));
        let early = tokio::spawn(other.ask_one(Job::Name).into_future());
        sleep(ms(10)).await;
        let made =
            workers.make_group::<TestWorker>(&format!("{balance:?}")).balance(balance).run(log.clone(), 2).await?;
        assert!(early.await?.is_ok(), "{balance:?}");
        made.resize(0).await?;
        assert_eq!(made.ask_one(Job::Name).await, Err(AskError::NotHappened(NotHappened::Empty)));
        assert!(made.ask_everyone(&Job::Name).await.is_empty());
        made.resize(1).await?;
        assert!(made.ask_one(Job::Name).await.is_ok());
    }
    workers.make_group::<TestWorker>("late").run(log.clone(), 3).await?;
    assert!(early.await?.is_ok() && told.await?.is_ok());
    assert_eq!(everyone.await?.len(), 3);
    let never = workers.group::<TestWorker>("never").ask_one(Job::Name).timeout(ms(50)).await;
    assert_eq!(never, Err(AskError::NotHappened(NotHappened::NoGroup(ms(50)))));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_joined_gets_its_share_with_each_balance() -> Result<(), Failure> {
    let (workers, log) = begin();
    let other = workers.make_group::<TestWorker>("other").run(log.clone(), 1).await?.members().remove(0);
    for (index, balance) in [Balance::LeastLoaded, Balance::RoundRobin, Balance::Random].into_iter().enumerate() {
        let group = workers.make_group::<TestWorker>(&index.to_string()).balance(balance).run(log.clone(), 3).await?;
        assert!(group.join(&other) && !group.join(&other));
        let mut share = 0;
        for _ in 0..100 {
            share += usize::from(group.ask_one(Job::Name).await? == other.to_string());
        }
        assert!((10..=40).contains(&share), "{balance:?}: {share}");
        assert_eq!(group.members().len(), 4);
        // The worker that joined stays in the group when it restarts, even if it is the only member.
        other.ask(Job::Fail).await.unwrap_err();
        group.resize(0).await?;
        assert_eq!(group.ask_one(Job::Name).await?, other.to_string());
        assert!(group.leave(&other) && !group.leave(&other));
        assert_eq!(group.ask_one(Job::Name).await, Err(AskError::NotHappened(NotHappened::Empty)));
        assert!(other.ask(Job::Name).await.is_ok());
    }
    Ok(())
}

struct Shortest;

impl Choose<Job> for Shortest {
    fn choose(&self, _: &Job, members: &Members<'_>) -> usize {
        (0..members.len()).min_by_key(|&index| (!members.is_free(index), members.waiting(index))).unwrap_or_default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_custom_rule_chooses_the_member() -> Result<(), Failure> {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("own").choose(Shortest).run(log.clone(), 4).await?;
    let begun = Instant::now();
    let jobs: Vec<_> = (0..8).map(|number| tokio::spawn(group.ask_one(run(number, ms(100))).into_future())).collect();
    for job in jobs {
        job.await??;
    }
    assert!(begun.elapsed() < ms(300), "{:?}", begun.elapsed());
    Ok(())
}

/// One job in 16 is slow. The other jobs wait behind it only if each member has its own queue, as with `RoundRobin`.
#[tokio::test(start_paused = true)]
async fn a_free_member_takes_waiting_messages() -> Result<(), Failure> {
    for (balance, waits) in [(Balance::LeastLoaded, false), (Balance::Near, false), (Balance::RoundRobin, true)] {
        let (workers, log) = begin();
        let group = workers.make_group::<TestWorker>("pool").balance(balance).run(log.clone(), 10).await?;
        let mut slowest = Duration::ZERO;
        for round in 0..20 {
            let begun = Instant::now();
            let long = tokio::spawn(group.ask_one(run(round, ms(1_000))).into_future());
            sleep(ms(1)).await;
            for _ in 0..15 {
                group.ask_one(Job::Name).await?;
            }
            slowest = slowest.max(begun.elapsed());
            long.await??;
        }
        assert_eq!(slowest > ms(900), waits, "{balance:?}: {slowest:?}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_group_sizes_itself_by_its_load_and_lets_long_jobs_end() -> Result<(), Failure> {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("elastic").run(log.clone(), 2..=20).grace(ms(10)).await?;
    assert_eq!(group.members().len(), 2);
    let jobs: Vec<_> = (0..100)
        .map(|number| tokio::spawn(group.ask_one(run(number, ms(1_000))).timeout(ms(60_000)).into_future()))
        .collect();
    sleep(Duration::from_secs(4)).await;
    assert_eq!(group.members().len(), 20);
    for job in jobs {
        job.await??;
    }
    // This job takes much longer than the grace period. The group shrinks meanwhile, but lets the member finish the
    // job.
    let long = tokio::spawn(
        group.ask_one(run(1_000, Duration::from_secs(600))).timeout(Duration::from_secs(700)).into_future(),
    );
    sleep(LOOK_EVERY * LOOKS_TO_SHRINK * 20).await;
    assert_eq!(group.members().len(), 2);
    assert!(long.await?.is_ok());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_drains_inboxes_and_ends_the_newest_group_first() -> Result<(), Failure> {
    let (workers, log) = begin();
    let old = workers.make_group::<TestWorker>("old").run(log.clone(), 1).await?;
    let new = workers.make_group::<TestWorker>("new").balance(Balance::RoundRobin).run(log.clone(), 2).await?;
    let names: Vec<_> = old.members().iter().chain(&new.members()).map(ToString::to_string).collect();
    for number in 0..10 {
        new.tell_one(run(number, ms(10))).await?;
        old.tell_one(run(100 + number, ms(10))).await?;
    }
    log.events(&[]);
    let begun = Instant::now();
    workers.shutdown().await;
    assert_eq!(log.ran().len(), 20);
    assert_eq!(log.events(&names).replace("die 1, die 2", "die 2, die 1"), "die 2, die 1, die 0");
    assert!(begun.elapsed() < ms(200), "{:?}", begun.elapsed());
    assert_eq!(new.ask_one(Job::Name).await, Err(AskError::NotHappened(NotHappened::Empty)));
    assert_eq!(
        workers.group::<TestWorker>("other").ask_one(Job::Name).await,
        Err(AskError::NotHappened(NotHappened::Empty))
    );
    let late = workers.make_group::<TestWorker>("late").run(log.clone(), 1).await;
    assert_eq!(late.unwrap_err(), GroupError::ShutDown("late".to_owned()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_within_its_grace_and_reports_undelivered_messages() -> Result<(), Failure> {
    let (workers, log) = begin();
    let mut undelivered = workers.undelivered();
    let quick = workers.make_group::<TestWorker>("quick").run(log.clone(), 1).await?;
    let slow = workers.make_group::<TestWorker>("slow").run(log.clone(), 1).await?;
    for number in 0..5 {
        slow.tell_one(run(number, Duration::from_secs(3))).await?;
    }
    quick.tell_one(run(100, ms(10))).await?;
    quick.tell_one(Job::DieSlowly(ms(500))).await?;
    let names = [quick.members()[0].to_string()];
    let begun = Instant::now();
    workers.shutdown().grace(Duration::from_secs(8)).await;
    assert!(begun.elapsed() <= Duration::from_secs(8), "{:?}", begun.elapsed());
    assert!(log.events(&names).ends_with("die 0"), "the group `quick` had time to finish `die`");
    let mut left = 0;
    while let Some(mut message) = undelivered.try_recv() {
        left += usize::from(message.take::<Job>().is_some());
    }
    assert_eq!(left + log.ran().len(), 6);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_attached_task_receives_messages_until_it_ends() -> Result<(), Failure> {
    let workers = Workers::new();
    let mut undelivered = workers.undelivered();
    let room = workers.group::<Attached<String>>("room");
    let (mut ann, mut bob) = (workers.attach::<String, ()>(), workers.attach::<String, ()>());
    let begun = Instant::now();
    assert!(room.tell_everyone(&"is nobody here?".to_owned()).await.is_empty());
    assert_eq!(begun.elapsed(), ms(0), "tell_everyone does not wait for members to join");
    assert!(room.join(&ann.myself()) && room.join(&bob.myself()));
    let told = room.tell_everyone(&"hello".to_owned()).await;
    assert!(told.len() == 2 && told.iter().all(|(_, told)| told.is_ok()));
    for inbox in [&mut ann, &mut bob] {
        assert_eq!(inbox.recv().await.map(|received| received.message).as_deref(), Some("hello"));
        assert!(inbox.try_recv().is_none());
    }
    let to_bob = bob.myself();
    to_bob.tell("unread".to_owned()).await?;
    drop(bob);
    assert_eq!((room.members().len(), to_bob.is_gone(), to_bob.ended().await), (1, true, StopReason::Finished));
    assert_eq!(undelivered.recv().await.take::<String>().as_deref(), Some("unread"));
    assert_eq!(to_bob.try_tell("late".to_owned()).unwrap_err().into_message(), "late");
    let to_ann = ann.myself();
    ann.set_room(2);
    assert_eq!([1, 2, 3].map(|_| to_ann.try_tell("hello".to_owned()).is_ok()), [true, true, false]);
    assert!(ann.recv().await.is_some() && ann.try_recv().is_some());
    // A shutdown asks the tasks of attached inboxes to end, too.
    let task = tokio::spawn(async move { (ann.recv().await.is_none(), ann.ending()) });
    timeout(ms(100), workers.shutdown()).await?;
    assert_eq!(task.await?, (true, Some(StopReason::Stopped)));
    assert!(workers.attach::<String, ()>().recv().await.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn on_end_gets_the_reason_and_the_restart_delay() -> Result<(), Failure> {
    let ends: Arc<Mutex<Vec<Ended>>> = Arc::default();
    let noted = ends.clone();
    let workers = Workers::builder().on_end(move |ended| noted.lock().push(ended.clone())).start();
    let log = Arc::new(Log::default());
    let restart = OnFailure.back_off(ms(8)..ms(8)).at_most(1, ms(1_000));
    let group = workers.make_group::<TestWorker>("a").run(log, 1).restart(restart).await?;
    group.ask_one(Job::Fail).await.unwrap_err();
    group.ask_one(Job::Panic).await.unwrap_err();
    group.ended().await;
    let ends: Vec<_> = ends.lock().iter().map(ToString::to_string).collect();
    assert!(
        ends[0].starts_with("test#") && ends[0].contains(" of \"a\": it failed: tired; it starts again in "),
        "{ends:?}"
    );
    assert!(ends[1].ends_with("it panicked: of no use") && ends.len() == 2, "{ends:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeatable_request_is_retried_if_a_member_fails_on_it() -> Result<(), Failure> {
    let (workers, log) = begin();
    let group =
        workers.make_group::<TestWorker>("a").run(log.clone(), 5).restart(Always.back_off(ms(50)..ms(50))).await?;
    assert!(matches!(group.ask_one(Job::Fail).repeatable().await, Err(AskError::Failed(_))));
    sleep(ms(100)).await;
    assert_eq!(log.starts(), 5 + 3);
    Ok(())
}

/// Blocks its thread for the time in the message.
struct Blocker;

impl Worker for Blocker {
    const KIND: &'static str = "blocker";
    type Args = ();
    type Message = Duration;
    type Reply = ();
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Blocker)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        inbox.each(|blocks| async move { std::thread::sleep(blocks) }).await;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_worker_that_blocks_its_thread_does_not_delay_a_resize() -> Result<(), Failure> {
    let workers = Workers::new();
    let blockers = workers.make_group::<Blocker>("blockers").run((), 1).grace(ms(10)).await?;
    blockers.tell_one(Duration::from_secs(3)).await?;
    sleep(ms(50)).await;
    let begun = Instant::now();
    blockers.resize(0).await?;
    assert!(begun.elapsed() < ms(2_900), "{:?}", begun.elapsed());
    Ok(())
}

/// Checks that nothing leaks when groups are refused as duplicates, restarted, joined and shut down. The workers'
/// arguments must be dropped, and the group names must be free again.
#[tokio::test(start_paused = true)]
async fn nothing_is_left_after_churn() -> Result<(), Failure> {
    let (workers, log) = begin();
    for round in 0..50 {
        let name = format!("group {round}");
        let group = workers.make_group::<TestWorker>(&name).run(log.clone(), 3).strategy(OneForAll).await?;
        assert!(workers.make_group::<TestWorker>(&name).run(log.clone(), 3).await.is_err());
        let members: Vec<Ref<TestWorker>> = group.members();
        workers.group::<TestWorker>("all").join(&members[0]);
        group.ask_one(Job::Panic).await.unwrap_err();
        group.ask_one(Job::Name).await?;
        let _ = workers.group::<TestWorker>(&format!("nobody {round}")).ask_one(Job::Name).timeout(ms(1)).await;
        group.shutdown().await;
    }
    assert!(workers.group::<TestWorker>("all").members().is_empty());
    // Tasks that have ended are dropped a moment later.
    sleep(ms(10)).await;
    assert_eq!(Arc::strong_count(&log), 1);
    Ok(())
}
