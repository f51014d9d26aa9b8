//! Tests which job runs a query.

use std::cell::Cell;

use super::*;
use crate::clock::{Clock, SystemClock};
use crate::config::GroupConfig;
use crate::value::erased_value::ValueFactory;
use crate::value::wire::encode_to_vec;
use crate::value::{Context, LogTime, LongQuery, Value};

crate::messages! {
    #[derive(Default)]
    struct Probe { unused: u8 }
}

thread_local! {
    static ANSWERS: Cell<u64> = const { Cell::new(0) };
}

/// A clock on which each answer takes one second of processor time.
struct AnswerClock;

impl Clock for AnswerClock {
    fn wall(&self) -> LogTime {
        LogTime::default()
    }

    fn monotonic(&self) -> Duration {
        Duration::from_secs(ANSWERS.get())
    }
}

/// Returns the id of the current task. In a simulation, each job is a task.
fn answer_with_job() -> String {
    ANSWERS.set(ANSWERS.get() + 1);
    tokio::task::id().to_string()
}

impl Value for Probe {
    type Command = ();
    type Reply = ();
    /// Whether the query is a table query.
    type Query = bool;
    type Answer = String;

    fn command(&mut self, (): ()) {}

    fn query(&self, _: bool) -> String {
        answer_with_job()
    }

    fn table_query(&self, context: &Context<'_>, is_on_table: bool) -> Result<LongQuery<String>, bool> {
        if !is_on_table {
            return Err(false);
        }
        context.exclude_from_load();
        Ok(Box::new(|_| answer_with_job()))
    }
}

fn start(tasks: &mut JoinSet<()>) -> Arc<QueryQueue> {
    let (factory, clock) = (ValueFactory::of::<Probe>(None), Arc::new(SystemClock::default()));
    let shared = Shared::new("g".into(), 1, factory, clock, GroupConfig::default());
    QueryQueue::start(tasks, shared, Threads::Simulated { are_free: true })
}

fn ask(queue: &Arc<QueryQueue>, is_on_table: bool) -> oneshot::Receiver<Result<Answer, ReadError>> {
    let (answer, answered) = oneshot::channel();
    let query = encode_to_vec(&is_on_table).unwrap().into();
    queue.extend([Queued { query, kind: Kind::Aged(Duration::MAX), answer }]);
    answered
}

#[tokio::test(start_paused = true)]
async fn the_stale_reads_of_ready_tasks_share_one_job_and_wait_for_no_timer() {
    let (mut tasks, mut callers, began) = (JoinSet::new(), JoinSet::new(), tokio::time::Instant::now());
    let queue = start(&mut tasks);
    for number in 0..20 {
        let queue = queue.clone();
        callers.spawn(async move {
            let Ok(Ok(Answer::Ready(job))) = ask(&queue, number < 10).await else { panic!("not finished by the job") };
            job
        });
    }
    let jobs = callers.join_all().await;
    assert_eq!(jobs, vec![jobs[0].clone(); 20]);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn table_queries_leave_the_job_only_while_they_are_slow() {
    let mut tasks = JoinSet::new();
    let queue = start(&mut tasks);
    queue.unlocked_time.add(Duration::from_secs(1));
    assert!(matches!(ask(&queue, true).await, Ok(Ok(Answer::Ready(_)))), "one slow query is an exception");
    (0..8).for_each(|_| queue.unlocked_time.add(Duration::from_millis(5)));
    assert!(matches!(ask(&queue, false).await, Ok(Ok(Answer::Ready(_)))));
    let mut left = 0;
    while let Answer::MaybeSlow(rest) = ask(&queue, true).await.unwrap().unwrap() {
        queue.threads.run(rest).await.unwrap().unwrap();
        left += 1;
        assert!(left < 50, "the queries are quick again");
    }
    assert!(left > 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_queries_do_not_pile_up_and_a_stop_leaves_no_caller_waiting() {
    let mut tasks = JoinSet::new();
    let queue = start(&mut tasks);
    let waiting = ask(&queue, false);
    (0..1_000).for_each(|_| drop(ask(&queue, false)));
    assert!(queue.state.lock().queries.len() < 20);
    tasks.shutdown().await;
    assert!(waiting.await.is_err());
    assert!(matches!(ask(&queue, false).await, Ok(Ok(Answer::Ready(_)))));
}

#[tokio::test(start_paused = true)]
async fn an_excluded_query_adds_no_processor_time_and_hides_that_of_no_other() {
    for unlocked_time in [Duration::ZERO, Duration::from_millis(5)] {
        let (mut tasks, factory) = (JoinSet::new(), ValueFactory::of::<Probe>(None));
        let shared = Shared::new("g".into(), 1, factory, Arc::new(AnswerClock), GroupConfig::default());
        let queue = QueryQueue::start(&mut tasks, shared, Threads::Simulated { are_free: true });
        (0..8).for_each(|_| queue.unlocked_time.add(unlocked_time));
        let answers = [false, true, true, false, false, true].map(|is_on_table| {
            let (answer, answered) = oneshot::channel();
            let query = encode_to_vec(&is_on_table).unwrap().into();
            queue.extend([Queued { query, kind: Kind::Linearizable, answer }]);
            answered
        });
        for answered in answers {
            if let Answer::MaybeSlow(rest) = answered.await.unwrap().unwrap() {
                queue.threads.run(rest).await.unwrap().unwrap();
            }
        }
        assert_eq!(queue.shared.processor_time.total(), Duration::from_secs(3));
    }
}
