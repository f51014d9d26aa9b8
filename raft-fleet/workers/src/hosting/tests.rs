//! Tests that move workers between two simulated nodes in one process.

use std::sync::atomic::{AtomicUsize, Ordering};

use checked_locks::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::ask::{Route, deliver_here};
use crate::error::{AskError, NotHappened, TellError};
use crate::handover::{Paused, StartParams};
use crate::worker::core::{BoxFuture, Delivered, Ref, RefTarget, RemoteHandle, RemoteRecipient, WorkerContext};
use crate::worker::inbox::Inbox;
use crate::worker::{Failure, Handoff, Origin};
use crate::{When, config};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[derive(Default)]
struct Log(Mutex<Vec<String>>);

impl Log {
    fn add(&self, event: impl Into<String>) {
        self.0.lock().push(event.into());
    }

    fn take(&self) -> String {
        std::mem::take(&mut *self.0.lock()).join(", ")
    }
}

/// Appends digits to a number, and logs what happens to it.
struct Sum {
    log: Arc<Log>,
    me: WorkerContext<Sum>,
    total: u64,
}

/// If the worker's `total` has this value, the worker panics when it must hand over its state.
const FRAGILE: u64 = u64::MAX;
/// If the worker's `total` has this value, the worker never finishes handing over its state.
const SLOW: u64 = u64::MAX - 1;

#[derive(Clone, Copy)]
enum ToSum {
    Add(u64),
    /// Sleeps for the given time, and leaves the total unchanged.
    Sleep(Duration),
    Fail,
}

impl Worker for Sum {
    const KIND: &'static str = "sum";
    type Args = Arc<Log>;
    type Message = ToSum;
    type Reply = u64;
    type State = u64;

    async fn start(log: &Arc<Log>, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        log.add(format!("start {}", me.token()));
        Ok(Sum { log: log.clone(), me: me.clone(), total: 0 })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        self.log.add(format!("run {}", self.me.token()));
        while let Some(message) = inbox.recv().await {
            match message.message {
                ToSum::Add(number) => self.total = self.total * 10 + number,
                ToSum::Sleep(takes) => sleep(takes).await,
                ToSum::Fail => return Err("as asked".into()),
            }
            message.reply(self.total);
        }
        Ok(())
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        self.log.add("begin");
        if self.total == FRAGILE {
            // Use `resume_unwind`, so that no panic message is printed.
            std::panic::resume_unwind(Box::new("of no use"));
        }
        if self.total == SLOW {
            std::future::pending::<()>().await;
        }
        Handoff::Resume(self.total)
    }

    async fn end_handoff(&mut self, state: u64, from: Origin) {
        self.log.add(format!("end {from:?}"));
        self.total = state;
    }

    async fn die(&mut self, why: StopReason) {
        self.log.add(format!("die {why:?}"));
    }
}

/// A handler that only supplies start parameters.
struct ParamsOnly<F>(F);

impl<W: Worker, F: Fn(u64) -> BoxFuture<Result<StartParams<W>, Failure>> + Send + Sync> LifecycleHandler<W>
    for ParamsOnly<F>
{
    fn params(self: Arc<Self>, instance: u64) -> BoxFuture<Result<StartParams<W>, Failure>> {
        (self.0)(instance)
    }
}

fn params_only<W: Worker>(
    params_only: impl Fn(u64) -> BoxFuture<Result<StartParams<W>, Failure>> + Send + Sync + 'static,
) -> Arc<dyn LifecycleHandler<W>> {
    Arc::new(ParamsOnly(params_only))
}

impl Hosting {
    /// Starts one worker, and returns when it has started.
    async fn start<W: Worker>(
        &self,
        name: &str,
        args: Arc<W::Args>,
        lifecycle: Arc<dyn LifecycleHandler<W>>,
    ) -> Result<Arc<Core<W>>, String> {
        let (core, worker) = self.prepare(name.into(), args, lifecycle);
        let started = self.supervisor.call(move |task| task.add(vec![worker], 0, true).pop()).await;
        let started = started.flatten().ok_or("the node's runtime is ending")?;
        started.await.unwrap_or_else(|_| Err("it was stopped before it had started".to_owned()))?;
        Ok(core)
    }
}

/// A simulated node.
struct Site {
    hosting: Hosting,
    log: Arc<Log>,
}

impl Site {
    fn new() -> Self {
        let restart = When::OnFailure.back_off(ms(10)..ms(20));
        Self { hosting: Hosting::new(Arc::default(), restart, 4, config::DEFAULT_GRACE), log: Arc::default() }
    }

    /// Starts a `Sum` worker with `state`. After a restart, the worker gets 0 as its saved state.
    async fn start(
        &self,
        token: u64,
        state: Option<u64>,
        may_run: Option<oneshot::Receiver<()>>,
    ) -> Result<Arc<Core<Sum>>, String> {
        let first = Mutex::new(Some((state, may_run)));
        let lifecycle = params_only::<Sum>(move |instance| {
            let (state, may_run) = first.lock().take().unwrap_or((Some(0), None));
            let from = if instance == 1 { Origin::Moved } else { Origin::Crashed };
            Box::pin(async move {
                Ok(StartParams {
                    token: token + instance,
                    state: state.map(|state| (state, from)),
                    state_saver: None,
                    may_run,
                })
            })
        });
        self.hosting.start("a", Arc::new(self.log.clone()), lifecycle).await
    }
}

/// Tracks the worker's current location, as a registry does.
struct Locator(Mutex<Arc<Core<Sum>>>);

impl Locator {
    fn now(&self) -> Arc<Core<Sum>> {
        self.0.lock().clone()
    }
}

impl RemoteRecipient<Sum> for Locator {
    fn deliver(self: Arc<Self>, mut message: ToSum, wants_reply: bool, timeout: Duration) -> BoxFuture<Delivered<Sum>> {
        Box::pin(async move {
            loop {
                let here = self.now();
                match deliver_here(Route::One(Ref::here(here.clone())), message, wants_reply, timeout).await {
                    Err((AskError::NotHappened(NotHappened::NoWorker), Some(back)))
                        if !Arc::ptr_eq(&here, &self.now()) =>
                    {
                        message = back;
                    }
                    outcome => return outcome,
                }
            }
        })
    }

    fn try_tell(&self, message: ToSum) -> Result<(), TellError<ToSum>> {
        Ref::here(self.now()).try_tell(message)
    }
}

impl RemoteHandle<Sum> for Locator {
    fn stop(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(async move { Ref::here(self.now()).stop().await })
    }

    fn ended(self: Arc<Self>) -> BoxFuture<StopReason> {
        Box::pin(async move { self.now().ended().await })
    }

    fn is_gone(&self) -> bool {
        self.now().mailbox.is_closed()
    }

    fn label(&self) -> &str {
        "sum a"
    }
}

/// Moves the worker to the node `to`, using the same steps as a real handover.
async fn take_over(locator: &Locator, to: &Site, token: u64) -> bool {
    let here = locator.now();
    let Some(paused) = Paused::new(&here).await else { return false };
    let Some(Ok(Handoff::Resume(state))) = paused.begin_handoff().await else { return false };
    let (allow, may_run) = oneshot::channel();
    let Ok(there) = to.start(token, Some(state), Some(may_run)).await else { return false };
    // Forward the queued messages before updating `locator`, so that they arrive before any message that is sent
    // directly to the new instance.
    here.leave_groups();
    for (_, message) in here.mailbox.close() {
        assert!(there.mailbox.push(message, true).is_ok(), "the new instance's mailbox should be open");
    }
    *locator.0.lock() = there;
    let _ = allow.send(());
    paused.die(StopReason::Moved).await;
    true
}

#[tokio::test(start_paused = true)]
async fn a_move_keeps_the_state_and_the_order_of_queued_messages() {
    let (a, b) = (Site::new(), Site::new());
    let first = a.start(100, None, None).await.unwrap();
    let locator = Arc::new(Locator(Mutex::new(first.clone())));
    let sum = Ref(RefTarget::Remote(locator.clone()));
    assert_eq!(sum.ask(ToSum::Add(1)).await, Ok(1));
    // The first request keeps the worker busy, so the later requests wait while the worker moves. There are more of
    // these requests than fit into the inbox.
    let busy = tokio::spawn(sum.ask(ToSum::Sleep(ms(100))).into_future());
    sleep(ms(10)).await;
    let waiting: Vec<_> = (2..=9).map(|number| tokio::spawn(sum.ask(ToSum::Add(number)).into_future())).collect();
    sleep(ms(10)).await;
    assert!(take_over(&locator, &b, 200).await);
    assert_eq!(busy.await.unwrap(), Ok(1));
    let mut totals = Vec::new();
    for answer in waiting {
        totals.push(answer.await.unwrap().unwrap());
    }
    assert_eq!(totals.last(), Some(&123_456_789));
    assert_eq!(a.log.take(), "start 101, run 101, begin, die Moved");
    assert_eq!(b.log.take(), "start 201, end Moved, run 201");
    assert_eq!(first.ended().await, StopReason::Moved);
    // A restart on the same node gets new start parameters.
    assert!(matches!(sum.ask(ToSum::Fail).await, Err(AskError::Failed(_))));
    assert_eq!(sum.ask(ToSum::Add(5)).await, Ok(5));
    assert_eq!(b.log.take(), "die Failed(\"as asked\"), start 202, end Crashed, run 202");
}

#[tokio::test(start_paused = true)]
async fn after_a_move_that_fails_the_same_instance_runs_on() {
    let node = Site::new();
    let core = node.start(0, None, None).await.unwrap();
    let sum = Ref::here(core.clone());
    sum.ask(ToSum::Add(1)).await.unwrap();
    let paused = Paused::new(&core).await.unwrap();
    let answers: Vec<_> = (2..=4).map(|number| tokio::spawn(sum.ask(ToSum::Add(number)).into_future())).collect();
    sleep(ms(10)).await;
    assert_eq!(paused.begin_handoff().await, Some(Ok(Handoff::Resume(1))));
    let later = tokio::spawn(sum.ask(ToSum::Add(5)).into_future());
    sleep(ms(10)).await;
    assert!(!later.is_finished());
    drop(paused);
    assert_eq!(later.await.unwrap(), Ok(12_345));
    assert_eq!(answers.len(), 3);
    assert_eq!(node.log.take(), "start 1, run 1, begin, run 1");
}

#[tokio::test(start_paused = true)]
async fn a_worker_whose_handover_takes_too_long_continues_and_can_be_ended() {
    let node = Site::new();
    let core = node.start(0, None, None).await.unwrap();
    let sum = Ref::here(core.clone());
    sum.ask(ToSum::Add(SLOW)).await.unwrap();
    for ends in [false, true] {
        let (paused, begun) = (Paused::new(&core).await.unwrap(), Instant::now());
        assert!(matches!(paused.begin_handoff().await, Some(Err(_))));
        assert_eq!(begun.elapsed(), config::HANDOFF_TIMEOUT);
        if ends {
            paused.die(StopReason::Moved).await;
        } else {
            drop(paused);
            assert_eq!(sum.ask(ToSum::Sleep(ms(1))).await, Ok(SLOW));
        }
    }
    assert_eq!(node.log.take(), "start 1, run 1, begin, run 1, begin, die Moved");
}

#[tokio::test(start_paused = true)]
async fn after_a_cancelled_pause_the_worker_continues() {
    let node = Site::new();
    let core = node.start(0, None, None).await.unwrap();
    let sum = Ref::here(core.clone());
    let busy = tokio::spawn(sum.ask(ToSum::Sleep(ms(100))).into_future());
    sleep(ms(10)).await;
    assert!(timeout(ms(10), Paused::new(&core)).await.is_err());
    busy.await.unwrap().unwrap();
    assert_eq!(sum.ask(ToSum::Add(1)).timeout(ms(10)).await, Ok(1));
    // A second pause waits until the first pause has ended. The worker runs again after both pauses.
    let first = Paused::new(&core).await.unwrap();
    let second = tokio::spawn({
        let core = core.clone();
        async move { Paused::new(&core).await.map(drop) }
    });
    sleep(ms(10)).await;
    assert!(!second.is_finished());
    drop(first);
    assert_eq!(second.await.unwrap(), Some(()));
    assert_eq!(sum.ask(ToSum::Add(2)).timeout(ms(10)).await, Ok(12));
}

#[tokio::test(start_paused = true)]
async fn a_paused_worker_can_be_stopped() {
    let node = Site::new();
    let core = node.start(0, None, None).await.unwrap();
    let paused = Paused::new(&core).await.unwrap();
    let begun = Instant::now();
    Ref::here(core.clone()).stop().await;
    assert!(begun.elapsed() < ms(10));
    assert_eq!(paused.begin_handoff().await, None);
    assert!(Paused::new(&core).await.is_none());
    assert_eq!(node.log.take(), "start 1, run 1, die Stopped");
}

#[tokio::test(start_paused = true)]
async fn after_a_panic_in_a_handover_a_worker_is_restarted_unless_it_must_end() {
    let node = Site::new();
    for ends in [false, true] {
        let core = node.start(0, None, None).await.unwrap();
        let sum = Ref::here(core.clone());
        sum.ask(ToSum::Add(FRAGILE)).await.unwrap();
        let paused = Paused::new(&core).await.unwrap();
        assert_eq!(paused.begin_handoff().await, None);
        if ends {
            assert!(timeout(ms(1_000), paused.die(StopReason::Conflict)).await.is_ok());
            assert_eq!(core.ended().await, StopReason::Conflict);
        } else {
            drop(paused);
            assert_eq!(sum.ask(ToSum::Add(1)).await, Ok(1));
        }
    }
}

/// A worker whose `die` never returns.
struct HangsInDie;

impl Worker for HangsInDie {
    const KIND: &'static str = "clinging";
    type Args = ();
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start((): &(), _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self)
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        while inbox.recv().await.is_some() {}
        Ok(())
    }

    async fn die(&mut self, _: StopReason) {
        std::future::pending::<()>().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_die_that_hangs_after_a_move_is_cut_off() {
    let hosting = Hosting::new(Arc::default(), When::OnFailure.into(), 4, ms(100));
    let lifecycle = params_only::<HangsInDie>(|_| {
        Box::pin(async { Ok(StartParams { token: 1, state: None, state_saver: None, may_run: None }) })
    });
    let core = hosting.start("a", Arc::new(()), lifecycle).await.unwrap();
    let paused = Paused::new(&core).await.unwrap();
    assert!(timeout(ms(1_000), paused.die(StopReason::Moved)).await.is_ok());
    assert_eq!(core.ended().await, StopReason::Moved);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_may_not_run_never_does() {
    let node = Site::new();
    let (allow, may_run) = oneshot::channel();
    let core = node.start(0, Some(3), Some(may_run)).await.unwrap();
    let early = tokio::spawn(Ref::here(core.clone()).ask(ToSum::Add(1)).into_future());
    sleep(ms(10)).await;
    drop(allow);
    assert_eq!(early.await.unwrap(), Err(AskError::NotHappened(NotHappened::NoWorker)));
    assert_eq!(core.ended().await, StopReason::Stopped);
    assert_eq!(node.log.take(), "start 1, end Moved, die Stopped");
}

#[tokio::test(start_paused = true)]
async fn a_failed_first_start_is_reported_and_not_retried() {
    let node = Site::new();
    let tries = Arc::new(AtomicUsize::new(0));
    let lifecycle = params_only::<Sum>({
        let tries = tries.clone();
        move |_| {
            tries.fetch_add(1, Ordering::SeqCst);
            Box::pin(async { Err("no token".into()) })
        }
    });
    assert_eq!(node.hosting.start("a", Arc::new(node.log.clone()), lifecycle).await.err(), Some("no token".to_owned()));
    sleep(ms(1_000)).await;
    assert_eq!((tries.load(Ordering::SeqCst), node.log.take()), (1, String::new()));
}

/// Messages keep their order, and each is handled once, while the worker moves back and forth.
#[tokio::test(start_paused = true)]
async fn a_ref_keeps_its_order_through_many_moves() {
    let nodes = [Site::new(), Site::new()];
    let first = nodes[0].start(0, None, None).await.unwrap();
    let locator = Arc::new(Locator(Mutex::new(first)));
    let sum = Ref(RefTarget::Remote(locator.clone()));
    let asking = tokio::spawn(async move {
        let mut before = 0;
        for number in 0..2_000 {
            // Each request appends a digit to the worker's total. Compare only the last six digits. Before the total
            // overflows, make the worker fail, so that it restarts with a total of 0.
            let digit = number % 10;
            let now = sum.ask(ToSum::Add(digit)).await.unwrap();
            assert_eq!(now % 1_000_000, (before * 10 + digit) % 1_000_000, "{number}");
            before = now % 1_000_000;
            if now > u64::MAX / 1_000 {
                sum.ask(ToSum::Fail).await.unwrap_err();
                before = 0;
            }
        }
    });
    let mut moves = 0;
    while !asking.is_finished() {
        moves += usize::from(take_over(&locator, &nodes[(moves + 1) % 2], moves as u64 * 1_000).await);
        tokio::task::yield_now().await;
    }
    asking.await.unwrap();
    assert!(moves > 50, "{moves}");
}
