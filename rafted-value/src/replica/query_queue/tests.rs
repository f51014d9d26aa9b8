//! Tests which job runs a query.

use super::*;
use crate::clock::SystemClock;
use crate::config::GroupConfig;
use crate::value::erased_value::ValueFactory;
use crate::value::wire::encode_to_vec;
use crate::value::{Context, LongQuery, Value};

crate::messages! {
    #[derive(Default)]
    struct Probe { unused: u8 }
}

/// Answers with the id of the current task. In a simulation, each job is a task.
impl Value for Probe {
    type Command = ();
    type Reply = ();
    /// Whether the query is a table query.
    type Query = bool;
    type Answer = String;

    fn command(&mut self, (): ()) {}

    fn query(&self, _: bool) -> String {
        tokio::task::id().to_string()
    }

    fn table_query(&self, _: &Context<'_>, is_on_table: bool) -> Result<LongQuery<String>, bool> {
        if is_on_table { Ok(Box::new(|_| tokio::task::id().to_string())) } else { Err(false) }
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
