//! Carries out the orders of a supervisor. Each supervisor has a task, which owns the tasks of its workers.
//!
//! An *instance* is one start of a worker. A worker's *rank* is the position of its group among the supervisor's
//! groups. A worker that *leaves* ends for good, and is not restarted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::config::SHUTDOWN_END_SHARE;
use crate::context::{Context, Ended};
use crate::guard::catch_panic;
use crate::stop_reason::StopReason;
use crate::supervisor::{Leave, MemberEvent, Order, Restart, StopMode, Strategy, Supervisor, Uptime};

/// A supervised worker of any kind.
pub(crate) trait SupervisedWorker: Send {
    fn start(&self, report: Report) -> AbortHandle;
    fn end(&self, ending: StopReason, how: StopMode);
    /// Called when an instance has ended. It is not called if the instance was stopped only so that it can restart
    /// together with another worker.
    fn ended(&self, _: &StopReason) {}
    /// Called when the worker will be restarted after a pause. Its inbox may hold messages that were addressed to its
    /// group as a whole. Other members of the group can take over these messages during the pause.
    fn await_restart(&self, ending: &StopReason);
    fn gone(&self, ending: &StopReason);
    /// Whether the worker is idle, waiting for a message.
    fn is_free(&self) -> bool;
    fn label(&self) -> String;
}

/// Reports the start and the end of an instance to its supervisor. Dropping this value reports the end, so the
/// supervisor is notified no matter how the instance ends.
pub(crate) struct Report {
    events: mpsc::UnboundedSender<MemberEvent>,
    id: u64,
    pub(crate) instance: u64,
    /// How long `Worker::die` may take if the instance ends without a request from the supervisor.
    pub(crate) grace: Duration,
    /// Why the instance ended. If this is still `None` on drop, the task was aborted. The reason is boxed to save
    /// memory, because only a few of the many workers are ending at any time.
    pub(crate) ending: Option<Box<StopReason>>,
}

impl Report {
    pub(crate) fn started(&self) {
        let _ = self.events.send(MemberEvent::Started { id: self.id, instance: self.instance });
    }

    pub(crate) fn ending(&self) -> &StopReason {
        self.ending.as_deref().unwrap_or(&StopReason::CutOff)
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let ending = self.ending.take().map_or(StopReason::CutOff, |ending| *ending);
        let _ = self.events.send(MemberEvent::Exited { id: self.id, instance: self.instance, ending });
    }
}

/// Receives the result of a worker's first start.
pub(crate) type Started = oneshot::Receiver<Result<(), String>>;
type StartSender = oneshot::Sender<Result<(), String>>;

/// A new worker for a supervisor, with its number.
pub(crate) type NewWorker = (u64, Box<dyn SupervisedWorker>);

struct WorkerEntry {
    member: Box<dyn SupervisedWorker>,
    task: Option<AbortHandle>,
    /// Gets the result of the first start.
    first: Option<StartSender>,
    /// Notified when the worker has stopped for good.
    #[expect(clippy::box_collection, reason = "saves memory: only a few of the many workers have waiters")]
    gone: Option<Box<Vec<oneshot::Sender<()>>>>,
}

pub(crate) struct SupervisorTask {
    supervisor: Supervisor,
    entries: HashMap<u64, WorkerEntry>,
    events: mpsc::UnboundedSender<MemberEvent>,
    context: Arc<Context>,
    began: Instant,
}

/// The maximum number of events handled in one batch. The workers that send the events do not wait for an answer.
const MAX_BATCH: usize = 1024;

type Request = Box<dyn FnOnce(&mut SupervisorTask) + Send>;

/// A handle to a supervisor's task. When the last handle is dropped, all workers of the supervisor end.
///
/// The channels `events` and `requests` are unbounded, but they cannot grow without limit. A worker sends only one
/// event per start and one per end, and each caller sends only one request.
#[derive(Clone)]
pub(crate) struct SupervisorHandle {
    requests: mpsc::UnboundedSender<Request>,
    pub(crate) events: mpsc::UnboundedSender<MemberEvent>,
}

impl SupervisorHandle {
    pub(crate) fn new(strategy: Strategy, restart: Restart, grace: Duration, context: Arc<Context>) -> Self {
        let ((requests, for_requests), (events, for_events)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let supervisor = Supervisor::new(strategy, restart, grace);
        let (entries, began) = (HashMap::new(), Instant::now());
        let task = SupervisorTask { supervisor, entries, events: events.clone(), context, began };
        tokio::spawn(task.run(for_requests, for_events));
        Self { requests, events }
    }

    /// Runs a request in the supervisor's task, and returns its result. Returns `None` if the runtime is shutting down.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut SupervisorTask) -> T + Send + 'static,
    ) -> Option<T> {
        let (done, answer) = oneshot::channel();
        self.send(move |task| drop(done.send(request(task))));
        answer.await.ok()
    }

    /// Ends all workers of a rank after they have handled their waiting messages. Returns within the grace period, or
    /// shortly after it.
    pub(crate) async fn end(&self, rank: usize, grace: Duration) {
        let reserve = grace / SHUTDOWN_END_SHARE;
        let leave = Leave { ending: StopReason::Stopped, finish: Some(grace - reserve), grace: Some(reserve) };
        let ended = self.call(move |task| task.remove_rank(rank, Some(leave))).await;
        for ended in ended.unwrap_or_default() {
            let _ = ended.await;
        }
    }

    pub(crate) fn send(&self, request: impl FnOnce(&mut SupervisorTask) + Send + 'static) {
        let _ = self.requests.send(Box::new(request));
    }
}

impl SupervisorTask {
    async fn run(
        mut self,
        mut requests: mpsc::UnboundedReceiver<Request>,
        mut events: mpsc::UnboundedReceiver<MemberEvent>,
    ) {
        let (mut is_wanted, mut happened, mut wanted) = (true, Vec::new(), Vec::new());
        while is_wanted || !self.entries.is_empty() {
            let orders = self.supervisor.check_due(self.now());
            self.carry_out(orders);
            let due = self.supervisor.due().map(|due| due.saturating_sub(self.now()));
            tokio::select! {
                biased;
                _ = events.recv_many(&mut happened, MAX_BATCH) => self.handle_events(std::mem::take(&mut happened)),
                count = requests.recv_many(&mut wanted, MAX_BATCH), if is_wanted => {
                    for request in wanted.drain(..) {
                        catch_panic(|| request(&mut self));
                    }
                    if count == 0 {
                        is_wanted = false;
                        self.leave(self.supervisor.members(None).into_iter().rev(), None);
                    }
                },
                // Set a timer only if there is a deadline. A needless timer would advance the clock in a test with
                // virtual time.
                () = sleep(due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    fn now(&self) -> Uptime {
        self.began.elapsed()
    }

    fn handle_events(&mut self, events: Vec<MemberEvent>) {
        for event in &events {
            match event {
                MemberEvent::Started { id, .. } => self.report_first_start(*id, Ok(())),
                MemberEvent::Exited { id, ending, .. } => self.report_first_start(*id, Err(ending)),
                _ => {}
            }
        }
        let orders = self.supervisor.handle_events(events, self.now());
        self.carry_out(orders);
    }

    fn report_first_start(&mut self, id: u64, outcome: Result<(), &StopReason>) {
        if let Some(first) = self.entries.get_mut(&id).and_then(|entry| entry.first.take()) {
            let _ = first.send(outcome.map_err(|ending| match ending {
                StopReason::StartFailed(why) => why.clone(),
                other => other.to_string(),
            }));
        }
    }

    fn carry_out(&mut self, orders: Vec<Order>) {
        for order in orders {
            match order {
                Order::Start { id, instance } => {
                    let (events, grace) = (self.events.clone(), self.supervisor.grace);
                    let report = Report { events, id, instance, grace, ending: None };
                    if let Some(entry) = self.entries.get_mut(&id) {
                        entry.task = Some(entry.member.start(report));
                    }
                }
                Order::End { id, ending, how } => {
                    self.entries.get(&id).map(|entry| catch_panic(|| entry.member.end(ending, how)));
                }
                Order::CutOff { id } => {
                    self.entries.get(&id).and_then(|entry| entry.task.as_ref()).map(AbortHandle::abort);
                }
                Order::AwaitRestart { id, ending, pause } => {
                    self.entries.get(&id).map(|entry| catch_panic(|| entry.member.await_restart(&ending)));
                    self.report_end(id, ending, Some(pause));
                }
                Order::Gone { id, ending } => {
                    self.report_end(id, ending.clone(), None);
                    self.report_first_start(id, Err(&ending));
                    if let Some(WorkerEntry { member, gone, .. }) = self.entries.remove(&id) {
                        catch_panic(|| member.gone(&ending));
                        catch_panic(|| drop(member));
                        for gone in gone.into_iter().flat_map(|gone| *gone) {
                            let _ = gone.send(());
                        }
                    }
                }
            }
        }
    }

    fn report_end(&self, id: u64, ending: StopReason, again_in: Option<Duration>) {
        let Some(entry) = self.entries.get(&id) else { return };
        entry.member.ended(&ending);
        if let Some(on_end) = &self.context.on_end {
            let ended = Ended { worker: entry.member.label(), ending, again_in };
            catch_panic(|| on_end(&ended));
        } else if ending.is_failure() {
            tracing::warn!(worker = entry.member.label(), ?again_in, "a worker has ended, because {ending}");
        }
    }

    /// Adds workers. `results` may be shorter than `workers`. The n-th sender in `results` gets the result of the n-th
    /// worker's first start. If `once` is true, a failed first start is not retried.
    pub(crate) fn insert(&mut self, workers: Vec<NewWorker>, rank: usize, once: bool, results: Vec<StartSender>) {
        let (mut events, mut results) = (Vec::with_capacity(workers.len()), results.into_iter());
        for (id, member) in workers {
            self.entries.insert(id, WorkerEntry { member, task: None, first: results.next(), gone: None });
            events.push(MemberEvent::Add { id, rank, once });
        }
        self.handle_events(events);
    }

    /// Adds workers, and returns a channel for the result of each first start.
    pub(crate) fn add(&mut self, workers: Vec<NewWorker>, rank: usize, once: bool) -> Vec<Started> {
        let (results, started) = workers.iter().map(|_| oneshot::channel()).unzip();
        self.insert(workers, rank, once, results);
        started
    }

    /// Returns a channel that is notified when the worker has stopped for good.
    fn watch(&mut self, id: u64) -> Option<oneshot::Receiver<()>> {
        let (gone, ended) = oneshot::channel();
        self.entries.get_mut(&id)?.gone.get_or_insert_default().push(gone);
        Some(ended)
    }

    /// Changes the size of a group. New members start, and surplus ones end.
    pub(crate) fn resize(
        &mut self,
        rank: usize,
        count: usize,
        leave: Option<Leave>,
        create: impl FnOnce(usize) -> Vec<NewWorker>,
    ) -> Resized {
        let mut ids = self.supervisor.staying(rank);
        let too_many = ids.len().saturating_sub(count);
        if too_many > 0 {
            // Remove idle members first, and among those, the newest first.
            ids.sort_by_key(|id| {
                (!self.entries.get(id).is_some_and(|entry| entry.member.is_free()), std::cmp::Reverse(*id))
            });
        }
        let leaving: Vec<_> = ids.into_iter().take(too_many).collect();
        let ended = leaving.iter().filter_map(|id| self.watch(*id)).collect();
        self.leave(leaving.into_iter(), leave);
        let missing = count.saturating_sub(self.supervisor.staying(rank).len());
        let new = if missing > 0 { create(missing) } else { Vec::new() };
        Resized { started: self.add(new, rank, false), ended }
    }

    /// Ends all members of a rank for good. Returns one channel per member, which is notified when the member has
    /// stopped. If `leave` is `None`, each member gets the default grace period.
    pub(crate) fn remove_rank(&mut self, rank: usize, leave: Option<Leave>) -> Vec<oneshot::Receiver<()>> {
        let ids = self.supervisor.members(Some(rank));
        let ended = ids.iter().filter_map(|id| self.watch(*id)).collect();
        self.leave(ids.into_iter().rev(), leave);
        ended
    }

    /// Ends members for good, in the given order. If `leave` is `None`, each member gets the default grace period. Pass
    /// the newest members first, because removing from the end of a member list is cheapest.
    fn leave(&mut self, ids: impl Iterator<Item = u64>, leave: Option<Leave>) {
        let usual = Leave { ending: StopReason::Stopped, finish: None, grace: Some(self.supervisor.grace) };
        let leave = leave.unwrap_or(usual);
        self.handle_events(ids.map(|id| MemberEvent::Leave { id, leave: leave.clone() }).collect());
    }
}

/// If the runtime shuts down, all workers end with it. This destructor then notifies the callers that wait for those
/// workers.
impl Drop for SupervisorTask {
    fn drop(&mut self) {
        // First ask all workers to end, so that no worker passes its messages on to a worker that is about to end.
        for entry in self.entries.values() {
            catch_panic(|| entry.member.end(StopReason::CutOff, StopMode::Finish));
        }
        for (_, WorkerEntry { member, .. }) in self.entries.drain() {
            catch_panic(|| member.gone(&StopReason::CutOff));
            catch_panic(|| drop(member));
        }
    }
}

/// The results to wait for after a change of a group's size.
pub(crate) struct Resized {
    pub(crate) started: Vec<Started>,
    pub(crate) ended: Vec<oneshot::Receiver<()>>,
}
