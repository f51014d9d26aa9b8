//! Tests of races between failures, timeouts and messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleet_workers::Strategy::{OneForAll, OneForOne, RestForOne};
use fleet_workers::When::{Always, Never, OnFailure};
use fleet_workers::errors::UnknownOutcome;
use fleet_workers::{
    AskError, Balance, Failure, Group, Inbox, NotHappened, Ref, StopReason, Worker, WorkerContext, Workers,
};
use tokio::time::{Instant, sleep, timeout};

use crate::test_worker::{Job, Log, TestWorker, ms, run};

fn begin() -> (Workers, Arc<Log>) {
    (Workers::new(), Arc::default())
}

async fn one(workers: &Workers, log: &Arc<Log>) -> Ref<TestWorker> {
    let group = workers.make_group::<TestWorker>("one").balance(Balance::RoundRobin).run(log.clone(), 1).inbox(2);
    group.restart(Always.back_off(ms(1)..ms(10))).await.unwrap().members().remove(0)
}

fn names(members: &[Ref<TestWorker>]) -> Vec<String> {
    members.iter().map(ToString::to_string).collect()
}

#[tokio::test(start_paused = true)]
async fn a_caller_gets_the_failure_and_the_next_instance_takes_the_waiting_messages() {
    let (workers, log) = begin();
    let mut undelivered = workers.undelivered();
    let worker = one(&workers, &log).await;
    let (panic, fail, dropped, next) =
        tokio::join!(worker.ask(Job::Panic), worker.ask(Job::Fail), worker.ask(Job::Drop), worker.ask(Job::Name));
    assert_eq!(panic, Err(AskError::Failed("it panicked: of no use".into())));
    assert_eq!(fail, Err(AskError::Failed("it failed: tired".into())));
    assert_eq!(dropped, Err(AskError::Failed("it dropped the message without a reply".into())));
    assert!(next.is_ok());
    worker.tell(Job::Panic).await.unwrap();
    let mut lost = undelivered.recv().await;
    assert_eq!((lost.take::<Job>(), lost.kind), (None, "test"));
    assert_eq!(lost.why, format!("{worker} was handling the message: it panicked: of no use"));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_says_whether_a_worker_took_the_request_and_a_dropped_one_is_withdrawn() {
    let (workers, log) = begin();
    let worker = one(&workers, &log).await;
    let busy = worker.ask(run(1, ms(200))).timeout(ms(50));
    let behind = async {
        sleep(ms(10)).await;
        worker.ask(run(2, ms(0))).timeout(ms(20)).await
    };
    let (busy, behind) = tokio::join!(busy, behind);
    assert_eq!(busy, Err(AskError::Unknown(UnknownOutcome::NoAnswer(ms(50)))));
    assert_eq!(behind, Err(AskError::NotHappened(NotHappened::NotTaken(ms(20)))));
    assert!(timeout(ms(5), worker.ask(run(3, ms(0)))).await.is_err());
    worker.ask(Job::Name).await.unwrap();
    assert_eq!(log.ran(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_full_inbox_gives_the_message_back() {
    let (workers, log) = begin();
    let worker = one(&workers, &log).await;
    worker.tell(run(1, ms(100))).await.unwrap();
    sleep(ms(10)).await;
    worker.try_tell(run(2, ms(0))).unwrap();
    worker.try_tell(run(3, ms(0))).unwrap();
    let full = worker.try_tell(run(4, ms(0))).unwrap_err();
    assert_eq!(full.into_message(), run(4, ms(0)));
    let late = worker.tell(run(5, ms(0))).timeout(ms(20)).await.unwrap_err();
    assert_eq!((late.why.clone(), late.into_message()), (NotHappened::Full(ms(20)), run(5, ms(0))));
    let asked = worker.ask(run(6, ms(0))).timeout(ms(20)).await;
    assert_eq!(asked, Err(AskError::NotHappened(NotHappened::Full(ms(20)))));
    worker.tell(run(7, ms(0))).await.unwrap();
    worker.ask(Job::Name).await.unwrap();
    assert_eq!(log.ran(), [1, 2, 3, 7]);
}

#[tokio::test(start_paused = true)]
async fn ask_everyone_includes_restarting_members() {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("all").run(log.clone(), 3).restart(Always.back_off(ms(50)..ms(100)));
    let group = group.await.unwrap();
    let members = group.members();
    members[1].ask(Job::Panic).await.unwrap_err();
    members[2].tell(Job::Panic).await.unwrap();
    let answers = group.ask_everyone(&Job::Name).await;
    assert!(answers.iter().all(|(member, answer)| answer.as_ref() == Ok(&member.to_string())), "{answers:?}");
    assert_eq!((answers.len(), log.starts()), (3, 5));
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_pausing_member_go_to_another_one() {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("all").balance(Balance::RoundRobin).run(log.clone(), 2);
    let group = group.restart(Always.back_off(ms(20_000)..ms(30_000))).await.unwrap();
    // Each member gets a job that takes a while. Then one member gets `Job::Panic`, with another request queued behind
    // it.
    let begun = Instant::now();
    let (.., behind, other) = tokio::join!(
        group.ask_one(run(0, ms(50))),
        group.ask_one(run(1, ms(10))),
        group.ask_one(Job::Panic),
        group.ask_one(run(3, ms(0))),
        group.ask_one(run(4, ms(0))),
        group.ask_one(run(5, ms(0))),
    );
    assert!(behind.is_ok() && other.is_ok());
    assert!(begun.elapsed() < ms(1_000), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn one_key_one_member() {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("all").run(log, 10).by_key(|job| match job {
        Job::Key(key) => key.as_str(),
        _ => "",
    });
    let group = group.await.unwrap();
    let who = async |key: u32| group.ask_one(Job::Key(key.to_string())).await.unwrap();
    let mut before = Vec::new();
    for key in 0..50 {
        before.push(who(key).await);
        assert_eq!(who(key).await, before[key as usize]);
    }
    assert!(before.iter().collect::<BTreeSet<_>>().len() > 5);
    // When the group shrinks, only the keys of the removed members move.
    group.resize(8).await.unwrap();
    let left = names(&group.members());
    for key in 0..50 {
        let now = who(key).await;
        assert!(now == before[key as usize] || !left.contains(&before[key as usize]));
    }
}

#[tokio::test(start_paused = true)]
async fn strategies() {
    for (strategy, expected) in [
        (OneForOne, "die 1, start 1"),
        (RestForOne, "die 1, start 1"),
        (OneForAll, "die 1, die 0, die 2, start 0, start 1, start 2"),
    ] {
        let (workers, log) = begin();
        let group = workers.make_group::<TestWorker>("all").run(log.clone(), 3).strategy(strategy);
        let members = group.restart(OnFailure.back_off(ms(1)..ms(2))).await.unwrap().members();
        log.events(&[]);
        members[1].ask(Job::Fail).await.unwrap_err();
        sleep(ms(20)).await;
        assert_eq!(log.events(&names(&members)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_are_limited_and_remaining_messages_are_undelivered() {
    let (workers, log) = begin();
    let mut undelivered = workers.undelivered();
    let restart = OnFailure.back_off(ms(1)..ms(2)).at_most(3, ms(10_000));
    let group = workers.make_group::<TestWorker>("all").run(log.clone(), 1).restart(restart).await.unwrap();
    let worker = group.members().remove(0);
    for _ in 0..4 {
        assert!(matches!(worker.ask(Job::Fail).await, Err(AskError::Failed(_))));
    }
    group.ended().await;
    assert_eq!(worker.ended().await, StopReason::Failed("tired".into()));
    assert_eq!(worker.ask(Job::Name).await, Err(AskError::NotHappened(NotHappened::NoWorker)));
    assert_eq!(group.ask_one(Job::Name).await, Err(AskError::NotHappened(NotHappened::Empty)));
    assert_eq!(log.starts(), 4);
    let never = workers.make_group::<TestWorker>("never").run(log.clone(), 1).restart(Never).await.unwrap();
    let worker = never.members().remove(0);
    worker.tell(Job::Fail).await.unwrap();
    worker.tell(run(7, ms(0))).await.unwrap();
    assert_eq!(undelivered.recv().await.take::<Job>(), None);
    assert_eq!(undelivered.recv().await.take::<Job>(), Some(run(7, ms(0))));
}

/// A second kind of worker. In the tests, `TestWorker` workers depend on it.
struct Line(Arc<Log>, WorkerContext<Line>);

impl Worker for Line {
    const KIND: &'static str = "line";
    type Args = Arc<Log>;
    type Message = bool;
    type Reply = Result<(), AskError>;
    type State = ();

    async fn start(log: &Arc<Log>, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        log.events.lock().push("start line".into());
        Ok(Line(log.clone(), me.clone()))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            match received.message {
                true => return Err("broken".into()),
                // The worker asks itself. The request times out, because the worker cannot read its inbox while it
                // waits.
                false => received.reply(self.1.myself().ask(false).timeout(ms(20)).await.map(drop)),
            }
        }
        Ok(())
    }

    async fn die(&mut self, _: StopReason) {
        self.0.events.lock().push("die line".into());
    }
}

#[tokio::test(start_paused = true)]
async fn different_kinds_fail_together() {
    let (workers, log) = begin();
    let line = workers.make_group::<Line>("line").run(log.clone(), 1);
    let pool = workers.make_group::<TestWorker>("pool").run(log.clone(), 2);
    workers.together(RestForOne).group(line).group(pool).restart(OnFailure.back_off(ms(1)..ms(9))).await.unwrap();
    let (line, pool) = (workers.group::<Line>("line"), workers.group::<TestWorker>("pool"));
    let members = pool.members();
    assert_eq!(log.events(&names(&members)), "start line, start 0, start 1");
    members[1].ask(Job::Panic).await.unwrap_err();
    members[1].ask(Job::Name).await.unwrap();
    assert_eq!(log.events(&names(&members)), "die 1, start 1");
    line.ask_one(true).await.unwrap_err();
    pool.ask_one(Job::Name).await.unwrap();
    sleep(ms(20)).await;
    assert_eq!(log.events(&names(&members)), "die line, die 0, die 1, start line, start 0, start 1");
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_asks_itself_gets_not_taken() {
    let (workers, log) = begin();
    let line = workers.make_group::<Line>("line").run(log, 1).await.unwrap();
    let itself = line.ask_one(false).await.unwrap();
    assert_eq!(itself, Err(AskError::NotHappened(NotHappened::NotTaken(ms(20)))));
}

#[tokio::test(start_paused = true)]
async fn ask_everyone_returns_the_failure_of_each_member() {
    let (workers, log) = begin();
    let group = workers.make_group::<TestWorker>("all").balance(Balance::RoundRobin).run(log, 3);
    let group: Group<TestWorker> = group.restart(Always.back_off(ms(20)..ms(40))).await.unwrap();
    let members = group.members();
    // The request below goes to all three members, and each has another job to handle first. Member 0 panics in its
    // job, and member 1 completes its job. Member 2 is stopped permanently while the request is still in its inbox.
    members[0].tell(Job::Panic).await.unwrap();
    members[1].tell(run(1, ms(30))).await.unwrap();
    members[2].tell(run(2, ms(30))).await.unwrap();
    let leaves = async {
        sleep(ms(5)).await;
        members[2].stop().await;
    };
    let (answers, ()) = tokio::join!(group.ask_everyone(&Job::Name).timeout(ms(500)), leaves);
    assert!(answers[0].1.is_ok() && answers[1].1.is_ok(), "{answers:?}");
    assert_eq!(answers[2].1, Err(AskError::NotHappened(NotHappened::NoWorker)));
    let failed = group.ask_everyone(&Job::Fail).await;
    assert!(failed.len() == 2 && failed.iter().all(|(_, answer)| matches!(answer, Err(AskError::Failed(_)))));
}

#[tokio::test(start_paused = true)]
async fn the_next_instance_starts_when_the_last_one_has_cleaned_up() {
    let (workers, log) = begin();
    let worker = one(&workers, &log).await;
    worker.ask(Job::DieSlowly(Duration::from_secs(3))).await.unwrap();
    log.events(&[]);
    worker.ask(Job::Panic).await.unwrap_err();
    let begun = Instant::now();
    worker.ask(Job::Name).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(3));
    assert_eq!(log.events(&names(&[worker])), "die 0, start 0");
}
