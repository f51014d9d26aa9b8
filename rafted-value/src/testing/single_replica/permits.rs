//! Tests the queries that wait for a permit ([`Context::require_permit`]), and whose work another process does.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::*;
use crate::add_processor_time;
use crate::replica::queries::MAX_SLOW_QUERIES;
use crate::replica::read_index::BACKLOG_PAUSE;
use crate::sessions::encoding::encode_query;
use crate::value::wire::decode;
use crate::value::{Context, LongQuery};

static PERMITS: Semaphore = Semaphore::const_new(0);
static WAITING: AtomicUsize = AtomicUsize::new(0);
const HOUR: Duration = Duration::from_secs(3_600);

crate::messages! {
    #[derive(Default)]
    struct Counter { count: u64 }
}

impl Value for Counter {
    type Command = ();
    type Reply = ();
    type Query = bool;
    type Answer = u64;

    fn command(&mut self, (): ()) {
        self.count += 1;
    }

    fn query(&self, _: bool) -> u64 {
        self.count
    }

    fn table_query(&self, context: &Context<'_>, needs_permit: bool) -> Result<LongQuery<u64>, bool> {
        let count = self.count;
        if !needs_permit {
            return Ok(Box::new(move |_| count));
        }
        context.require_permit(Box::pin(async {
            WAITING.fetch_add(1, Ordering::SeqCst);
            Box::new(PERMITS.acquire().await) as Box<dyn Send>
        }));
        Ok(Box::new(move |_| {
            assert_eq!(PERMITS.available_permits(), 0);
            add_processor_time(HOUR);
            count
        }))
    }
}

async fn ask(replica: &UntypedReplica, needs_permit: bool) -> u64 {
    decode(&replica.read(encode_query::<Counter>(&needs_permit).unwrap(), TIMEOUT).await.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_that_wait_for_a_permit_block_nothing_and_count_as_load() {
    let (store, count) = (Store::memory("n1"), 2 * MAX_SLOW_QUERIES);
    let replica = start_as(&store, "counter", GroupConfig::default(), ValueFactory::of::<Counter>(None)).await;
    let increment = || replica.propose(encode_command::<Counter>(&(), None, 0).unwrap(), TIMEOUT);
    increment().await.unwrap();
    let mut paused = join_all((0..count).map(|_| ask(&replica, true))).boxed_local();
    tokio::select! {
        biased;
        _ = &mut paused => panic!("the queries have run without a permit"),
        _ = eventually("all queries wait", || WAITING.load(Ordering::SeqCst) == count) => {}
    }
    increment().await.unwrap();
    let (began, pauses) = (tokio::time::Instant::now(), 10);
    for _ in 0..=pauses {
        assert_eq!(ask(&replica, false).await, 2);
    }
    assert!(began.elapsed() >= pauses * BACKLOG_PAUSE, "during a backlog, rounds pause so that reads can share them");
    PERMITS.add_permits(1);
    assert_eq!(ask(&replica, true).await, 2, "paused callers keep no permit");
    assert_eq!(paused.await, vec![1; count]);
    assert_eq!(replica.processor_time().as_secs() / HOUR.as_secs(), count as u64 + 1);
    replica.shutdown().await;
}
