//! Runs one instance of a worker in its own task: calls `start`, `run` and `die`, and catches their panics. Each
//! restart of a worker creates a new instance.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::config::START_TIMEOUT;
use crate::guard::{caught, reason};
use crate::handover::{self, LifecycleHandler, StartParams};
use crate::mailbox::Returned;
use crate::on_drop::OnDrop;
use crate::stop_reason::StopReason;
use crate::supervisor_task::Report;
use crate::worker::core::{BoxFuture, Core, WorkerContext, spawn};
use crate::worker::inbox::Inbox;
use crate::worker::{Failure, Handoff, Origin, Worker};

/// Starts an instance in a new task. The supervisor can abort this task with the returned handle. `lifecycle` is `None`
/// for a worker without a name.
pub(crate) fn start<W: Worker>(
    core: &Arc<Core<W>>,
    args: Arc<W::Args>,
    lifecycle: Option<Arc<dyn LifecycleHandler<W>>>,
    report: Report,
) -> AbortHandle {
    core.begin_instance(report.instance);
    let startup: BoxFuture<_> = Box::pin(startup(core.clone(), args, lifecycle));
    let mut task = InstanceTask { startup: Some(startup), core: core.clone(), report };
    spawn(async move { run_instance(&mut task).await }).abort_handle()
}

type Startup<W> = (W, Option<oneshot::Receiver<()>>);

/// The data of an instance's task. Keep `report` as the last field: dropping it signals to the supervisor that the next
/// instance may start. Rust drops fields in order, even if the task is aborted.
struct InstanceTask<W: Worker> {
    /// The future that starts the instance. `None` as soon as the task has taken it.
    startup: Option<BoxFuture<Result<Startup<W>, StopReason>>>,
    core: Arc<Core<W>>,
    report: Report,
}

/// Runs an instance. A task is as large as the largest future that it awaits, and keeps that size until it ends. So
/// futures that run once or rarely are boxed, to keep the task small. `task` is passed by reference, because an
/// `async fn` stores each argument twice.
async fn run_instance<W: Worker>(task: &mut InstanceTask<W>) {
    let Some(startup) = task.startup.take() else { return };
    // Use a guard, so that `is_up` is also reset if the task is aborted.
    let no_longer_up = OnDrop::new(|| task.core.is_up.store(false, Ordering::Release));
    let mut worker = match finish_startup(&task.report, &task.core, startup).await {
        Ok(worker) => worker,
        Err(ending) => return task.report.ending = Some(Box::new(ending)),
    };
    task.core.is_up.store(true, Ordering::Release);
    let mut inbox = Inbox::new(task.core.clone(), false);
    task.report.ending = Some(Box::new(loop {
        let outcome = caught(W::KIND, pin!(worker.run(&mut inbox))).await;
        break match outcome {
            Ok(Ok(())) => match task.core.mailbox.returned() {
                Returned::ByItself => StopReason::Finished,
                Returned::Ended(ending) => ending,
                Returned::Paused => match Box::pin(handover::paused(&task.core, &mut worker)).await {
                    Some(ending) => ending,
                    None => continue,
                },
            },
            Ok(Err(failure)) => StopReason::Failed(reason(&*failure)),
            Err(panic) => StopReason::Panicked(panic),
        };
    }));
    drop(no_longer_up);
    inbox.ended(task.report.ending());
    if *task.report.ending() == StopReason::LeaseLost {
        leave_state(&task.core, &mut worker).await;
    }
    die(&task.report, &mut worker).await;
}

/// Keeps the state of an instance that has lost its lease. Otherwise, a short loss of the cluster's majority would
/// empty all workers. The supervisor limits the time.
fn leave_state<'a, W: Worker>(core: &'a Core<W>, worker: &'a mut W) -> BoxFutureOf<'a, ()> {
    Box::pin(async move {
        if let Ok(Handoff::Resume(state)) = caught(W::KIND, pin!(worker.begin_handoff())).await {
            core.swap_left_state(Some(state));
        }
    })
}

/// Calls `die`, with the worker's grace period as the timeout. If the supervisor has asked the instance to end, this
/// function sets no timeout, because the supervisor aborts the task itself.
fn die<'a, W: Worker>(report: &'a Report, worker: &'a mut W) -> BoxFutureOf<'a, ()> {
    Box::pin(async move {
        let grace = if *report.ending() == StopReason::Stopped { Duration::MAX } else { report.grace };
        let _ = timeout(grace, caught(W::KIND, pin!(worker.die(report.ending().clone())))).await;
    })
}

type BoxFutureOf<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

fn finish_startup<'a, W: Worker>(
    report: &'a Report,
    core: &'a Core<W>,
    mut startup: BoxFuture<Result<Startup<W>, StopReason>>,
) -> BoxFutureOf<'a, Result<W, StopReason>> {
    Box::pin(async move {
        let startup = caught(W::KIND, startup.as_mut()).await;
        let (mut worker, may_run) =
            startup.unwrap_or_else(|panic| Err(StopReason::StartFailed(format!("it panicked: {panic}"))))?;
        core.started();
        report.started();
        if let Some(may_run) = may_run
            && !is_allowed(core, may_run).await
        {
            let _ = caught(W::KIND, pin!(worker.die(StopReason::Stopped))).await;
            return Err(StopReason::Stopped);
        }
        Ok(worker)
    })
}

/// Starts the instance. If the instance is asked to end while it is still starting, the start is cancelled.
async fn startup<W: Worker>(
    core: Arc<Core<W>>,
    args: Arc<W::Args>,
    lifecycle: Option<Arc<dyn LifecycleHandler<W>>>,
) -> Result<Startup<W>, StopReason> {
    let mut start = pin!(async {
        let Some(lifecycle) = &lifecycle else {
            let me = WorkerContext { core: core.clone(), token: 0, state_saver: None };
            return Ok((W::start(&args, &me).await?, None));
        };
        let StartParams { token, state, state_saver, may_run } = lifecycle.clone().params(core.instance()).await?;
        let me = WorkerContext { core: core.clone(), token, state_saver };
        let late = |_| format!("it did not start within {START_TIMEOUT:?}");
        let mut worker = timeout(START_TIMEOUT, W::start(&args, &me)).await.map_err(late)??;
        // Fetch the saved state only after `start` has succeeded, because the fetch makes the store refuse all further
        // saves by the previous instance. That instance may still be running on another node, and must be able to
        // continue if `start` fails here.
        let saved = match me.state_saver.clone().filter(|_| state.is_none()) {
            Some(state_saver) => state_saver.last(token).await?,
            None => None,
        };
        me.state_saver.iter().for_each(|state_saver| state_saver.allow_saving(token));
        let left =
            lifecycle.take_left().filter(|(left_by, _)| saved.as_ref().is_none_or(|(saved_by, _)| saved_by <= left_by));
        let earlier = left.map(|(_, state)| (state, Origin::Moved)).or(saved.map(|(_, it)| (it, Origin::Crashed)));
        if let Some((state, from)) = state.or(earlier) {
            timeout(START_TIMEOUT, worker.end_handoff(state, from)).await.map_err(late)?;
        }
        Ok((worker, may_run))
    });
    let failed = |failure: Failure| StopReason::StartFailed(reason(&*failure));
    let startup = core.mailbox.unless_ended(|context| start.as_mut().poll(context)).await?.map_err(failed)?;
    if let Some(lifecycle) = &lifecycle {
        lifecycle.started(&core);
    }
    Ok(startup)
}

/// Waits until the instance may run. Until then, its messages stay in the inbox. Returns `false` if the instance must
/// end.
async fn is_allowed<W: Worker>(core: &Core<W>, mut may_run: oneshot::Receiver<()>) -> bool {
    let allowed = core.mailbox.unless_ended(|context| Pin::new(&mut may_run).poll(context)).await;
    matches!(allowed, Ok(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Each;

    /// There can be a million idle workers, so each additional byte per worker costs a megabyte.
    #[test]
    fn an_idle_worker_is_small() {
        type Small = Each<u64, u64>;
        let core = Arc::new(Core::<Small>::new(Arc::default(), None, None, None, 1));
        let mut inbox = Inbox::new(core, false);
        // Only in tests, each of the worker's two locks has data for its checks.
        let checks = size_of::<checked_locks::Mutex<u64>>() - size_of::<parking_lot::Mutex<u64>>();
        let shipped = size_of::<Core<Small>>() - 2 * checks;
        assert!(shipped <= 200, "{shipped}");
        let recv = size_of_val(&inbox.recv());
        assert!(recv <= 64, "{recv}");
    }
}
