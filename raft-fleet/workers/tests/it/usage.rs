//! Tests of usage patterns that users are likely to try, including common mistakes.

use std::sync::atomic::{AtomicUsize, Ordering};

use fleet_workers::Strategy::OneForAll;
use fleet_workers::When::OnFailure;
use fleet_workers::errors::GroupError;
use fleet_workers::{AskError, Each, Failure, Inbox, Ref, Worker, WorkerContext, Workers};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::test_worker::ms;

#[tokio::test(start_paused = true)]
async fn a_pool_from_a_closure() -> Result<(), Failure> {
    let workers = Workers::new();
    let factor = 3;
    let pool = workers.make_pool("triple", 10, move |number: u64| async move { number * factor }).await?;
    assert_eq!(pool.ask_one(14).await?, 42);
    // Requests are `'static` and `Send`, and tokio's macros accept them.
    let (a, b) = tokio::join!(pool.ask_one(1), pool.ask_one(2));
    assert_eq!((a?, b?), (3, 6));
    tokio::select! { three = pool.ask_one(1) => assert_eq!(three?, 3), () = sleep(ms(1000)) => panic!() }
    let mut set = JoinSet::new();
    for number in 0..10 {
        set.spawn(pool.ask_one(number).into_future());
    }
    let all = set.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(all.iter().sum::<u64>(), 135);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_not_sync_comes_back_by_question_mark() -> Result<(), Failure> {
    type Job = Box<dyn FnOnce() -> u64 + Send>;
    let workers = Workers::new();
    let pool = workers.make_group::<Each<Job, u64>>("jobs").run(Each::new(|job: Job| async move { job() }), 2).await?;
    pool.tell_one(Box::new(|| 1)).await?;
    assert_eq!(pool.ask_one(Box::new(|| 7)).await?, 7);
    Ok(())
}

/// A worker that starts more workers of its own kind in `run`, and sends requests to them.
struct Tree {
    depth: u32,
    me: WorkerContext<Tree>,
    children: Vec<Ref<Tree>>,
}

impl Worker for Tree {
    const KIND: &'static str = "tree";
    type Args = u32;
    type Message = ();
    type Reply = u32;
    type State = ();

    async fn start(depth: &u32, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Tree { depth: *depth, me: me.clone(), children: Vec::new() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        if self.depth > 0 {
            let name = format!("below {}", self.me.myself());
            let children = self.me.workers().make_group::<Self>(&name).run(self.depth - 1, 2).await?;
            self.children = children.members();
        }
        while let Some(received) = inbox.recv().await {
            let mut count = 1;
            for child in &self.children {
                count += child.ask(()).await?;
            }
            received.reply(count);
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_starts_others_of_its_own_kind() -> Result<(), Failure> {
    let workers = Workers::new();
    let root = workers.make_group::<Tree>("root").run(3, 1).await?;
    assert_eq!(root.ask_one(()).await?, 15);
    workers.shutdown().await;
    assert!(root.ask_one(()).await.is_err_and(|error| error.is_not_happened()));
    Ok(())
}

/// Reads 4-byte frames, with a deliberate bug: `read_exact` is not cancel safe, so it loses a partly read frame when
/// another branch of `select!` completes first.
struct FrameReader(DuplexStream, Vec<[u8; 4]>);

impl Worker for FrameReader {
    const KIND: &'static str = "torn";
    type Args = Mutex<Option<DuplexStream>>;
    type Message = ();
    type Reply = Vec<[u8; 4]>;
    type State = ();

    async fn start(line: &Self::Args, _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(FrameReader(line.lock().take().ok_or("no line")?, Vec::new()))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        loop {
            let mut frame = [0; 4];
            tokio::select! {
                received = inbox.recv() => match received { Some(received) => received.reply(self.1.clone()), None => return Ok(()) },
                read = self.0.read_exact(&mut frame) => { read?; self.1.push(frame) }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_that_is_not_cancel_safe_loses_bytes_when_a_message_comes() -> Result<(), Failure> {
    let workers = Workers::new();
    let (mut line, theirs) = tokio::io::duplex(64);
    let group = workers.make_group::<FrameReader>("torn").run(Some(theirs).into(), 1).await?;
    line.write_all(b"12").await?;
    sleep(ms(10)).await;
    group.ask_one(()).await?;
    line.write_all(b"34abcd").await?;
    sleep(ms(10)).await;
    assert_eq!(group.ask_one(()).await?, [*b"34ab"]);
    Ok(())
}

/// Propagates a client's error with `?`, so each such error makes the worker fail.
struct FailsOnError;

impl Worker for FailsOnError {
    const KIND: &'static str = "touchy";
    type Args = ();
    type Message = Result<(), std::io::Error>;
    type Reply = ();
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(FailsOnError)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while let Some(received) = inbox.recv().await {
            let (message, reply_to) = received.into_parts();
            message?;
            reply_to.send(());
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn six_hundred_client_errors_end_a_pool_of_a_hundred() -> Result<(), Failure> {
    let workers = Workers::new();
    let restart = OnFailure.back_off(ms(1)..ms(2)).at_most(5, ms(60_000));
    let pool = workers.make_group::<FailsOnError>("touchy").run((), 100).restart(restart).await?;
    let mut failed = 0;
    while let Err(AskError::Failed(_)) = pool.ask_one(Err(std::io::ErrorKind::ConnectionReset.into())).await {
        failed += 1;
    }
    assert_eq!((failed, pool.members().len()), (600, 0));
    Ok(())
}

/// Uses the pattern `Some(received) = inbox.recv()` in `select!`, and so ignores the `None` that asks it to stop.
struct IgnoresEnd;

impl Worker for IgnoresEnd {
    const KIND: &'static str = "deaf";
    type Args = ();
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(IgnoresEnd)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        loop {
            tokio::select! {
                Some(received) = inbox.recv() => received.reply(()),
                () = sleep(ms(50)) => {}
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_ignores_the_end_is_cut_off_after_the_grace() -> Result<(), Failure> {
    let workers = Workers::new();
    let group = workers.make_group::<IgnoresEnd>("deaf").run((), 1).grace(ms(3_000)).await?;
    let begun = Instant::now();
    group.resize(0).await?;
    assert!(begun.elapsed() >= ms(3_000) && begun.elapsed() < ms(3_100), "{:?}", begun.elapsed());
    Ok(())
}

struct NeedsResource;

impl Worker for NeedsResource {
    const KIND: &'static str = "needy";
    type Args = ();
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start(_: &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        me.resource::<std::net::SocketAddr>()?;
        Ok(NeedsResource)
    }

    async fn run(&mut self, _: &mut Inbox<Self>) -> Result<(), Failure> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_members_do_not_start_fails_and_frees_its_name() {
    let workers = Workers::new();
    for _ in 0..2 {
        let Err(GroupError::StartFailed { group, why }) = workers.make_group::<NeedsResource>("needy").run((), 3).await
        else {
            panic!()
        };
        assert_eq!(group, "needy");
        assert!(why.starts_with("needy: there is no resource") && why.contains("SocketAddr"), "{why}");
    }
    assert!(workers.group::<NeedsResource>("needy").members().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_name_is_taken_once_for_each_kind() -> Result<(), Failure> {
    let workers = Workers::new();
    let first = workers.make_group::<IgnoresEnd>("a").run((), 1).await?;
    let second = workers.make_group::<IgnoresEnd>("a").run((), 1).await;
    assert_eq!(second.unwrap_err(), GroupError::AlreadyMade("a".to_owned()));
    workers.make_group::<FailsOnError>("a").run((), 1).await?;
    first.shutdown().await;
    workers.make_group::<IgnoresEnd>("a").run((), 1).await?;
    Ok(())
}

/// Fails on the message `true`, and hangs when it is asked to stop.
struct HangsOnEnd;

impl Worker for HangsOnEnd {
    const KIND: &'static str = "stubborn";
    type Args = ();
    type Message = bool;
    type Reply = ();
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(HangsOnEnd)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        loop {
            match inbox.recv().await {
                Some(received) if received.message => return Err("as asked".into()),
                Some(received) => received.reply(()),
                None => std::future::pending().await,
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_never_ends_does_not_delay_the_others() -> Result<(), Failure> {
    let workers = Workers::new();
    let group =
        workers.make_group::<HangsOnEnd>("stubborn").run((), 3).restart(OnFailure.back_off(ms(10)..ms(20))).await?;
    let begun = Instant::now();
    let smaller = async {
        group.resize(2).await.unwrap();
        begun.elapsed()
    };
    let again = async {
        sleep(ms(10)).await;
        let first = group.members().remove(0);
        first.ask(true).await.unwrap_err();
        first.ask(false).await.unwrap();
        begun.elapsed()
    };
    let (smaller, again) = tokio::join!(smaller, again);
    assert!(again < ms(100), "{again:?}");
    assert!(smaller >= ms(5_000) && smaller < ms(5_100), "{smaller:?}");
    Ok(())
}

static STARTED: AtomicUsize = AtomicUsize::new(0);

struct Slow;

impl Worker for Slow {
    const KIND: &'static str = "slow";
    type Args = ();
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start(_: &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        sleep(ms(50)).await;
        STARTED.fetch_add(1, Ordering::SeqCst);
        Ok(Slow)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        inbox.each(|()| async {}).await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn cancelling_the_start_of_a_group_leaves_nothing_behind() -> Result<(), Failure> {
    let workers = Workers::new();
    let making = workers.make_group::<Slow>("slow").run((), 2).strategy(OneForAll).into_future();
    assert!(tokio::time::timeout(ms(10), making).await.is_err());
    sleep(ms(100)).await;
    assert_eq!(STARTED.load(Ordering::SeqCst), 0);
    workers.make_group::<Slow>("slow").run((), 2).await?.ask_one(()).await?;
    assert_eq!(STARTED.load(Ordering::SeqCst), 2);
    Ok(())
}
