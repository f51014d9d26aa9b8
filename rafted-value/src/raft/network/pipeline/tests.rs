//! Tests a pipeline against a follower whose answers the test chooses.

use std::sync::Arc;

use checked_locks::{Mutex, Published};
use futures_util::FutureExt;
use futures_util::stream::BoxStream;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::raft_types::{EntryData, entry, log_id, vote};

struct Scripted {
    is_far: bool,
    /// The channel for the answer to each request that was sent.
    calls: Mutex<Vec<Option<oneshot::Sender<AppendResult<Types>>>>>,
}

impl Follower for Scripted {
    fn is_far(&self) -> bool {
        self.is_far
    }

    async fn append(&self, _: Request, _: Duration) -> Response {
        let (answer, answered) = oneshot::channel();
        self.calls.lock().push(Some(answer));
        Ok(answered.await.unwrap())
    }
}

impl Scripted {
    fn new(is_far: bool) -> Self {
        Self { is_far, calls: Mutex::default() }
    }

    fn answer(&self, call: usize, response: AppendResult<Types>) {
        assert!(self.calls.lock()[call].take().unwrap().send(response).is_ok());
    }

    fn count(&self) -> usize {
        self.calls.lock().len()
    }
}

fn matched(index: u64) -> AppendResult<Types> {
    Ok(Some(log_id(1, index)))
}

fn conflict(index: u64) -> AppendResult<Types> {
    Err(AppendError::Conflict { log_id: log_id(1, index), hint: None })
}

/// An answer, as openraft sees it.
#[derive(Debug, PartialEq)]
enum Seen {
    Matched(u64),
    Conflict(u64),
    End,
}

/// Plays openraft's part.
struct Leader<'a> {
    requests: mpsc::UnboundedSender<Request>,
    log_end: Published<u64>,
    reports: Fuse<BoxStream<'a, Response>>,
}

impl<'a> Leader<'a> {
    fn new(follower: &'a Scripted) -> Self {
        let ((requests, mut receiver), log_end) = (mpsc::unbounded_channel(), Published::new(0));
        let input = stream::poll_fn(move |context| receiver.poll_recv(context));
        let pipeline = Pipeline::new(input, Coalescing::new(Arc::default()), log_end.subscribe());
        Self { requests, log_end, reports: pipeline.run(follower, Duration::from_secs(1)).boxed().fuse() }
    }

    fn offer(&self, previous: u64, entries: Vec<crate::raft_types::Entry>) {
        let (vote, prev_log_id) = (vote(1, 1, true), Some(log_id(1, previous)));
        self.requests.send(Request { vote, prev_log_id, entries, leader_commit: None }).unwrap();
    }

    fn append(&self, index: u64, bytes: usize) {
        self.log_end.send_replace(index + 1);
        self.offer(index - 1, vec![entry(1, index, EntryPayload::Normal(EntryData(vec![7; bytes].into())))]);
    }

    /// Runs the pipeline until it has to wait.
    fn seen(&mut self) -> Vec<Seen> {
        let mut seen = Vec::new();
        while seen.last() != Some(&Seen::End)
            && let Some(report) = tokio::task::unconstrained(self.reports.next()).now_or_never()
        {
            seen.push(match report.map(Result::unwrap) {
                Some(Ok(matching)) => Seen::Matched(matching.unwrap().index),
                Some(Err(AppendError::Conflict { log_id: at, .. })) => Seen::Conflict(at.index),
                Some(Err(other)) => panic!("{other}"),
                None => Seen::End,
            });
        }
        seen
    }
}

#[tokio::test(start_paused = true)]
async fn requests_overlap_only_on_a_long_link_and_within_the_bounds() {
    for (is_far, bytes, expected) in [(false, 8, 1), (true, 8, MAX_IN_FLIGHT), (true, MAX_BYTES_IN_FLIGHT / 2, 2)] {
        let follower = Scripted::new(is_far);
        let mut leader = Leader::new(&follower);
        (1..=20).for_each(|index| leader.append(index, bytes));
        assert_eq!((leader.seen(), follower.count()), (vec![], expected));
        follower.answer(0, matched(1));
        assert_eq!((leader.seen(), follower.count()), (vec![Seen::Matched(1)], expected + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn answers_are_reported_in_order_and_only_a_lone_request_can_conflict() {
    let table = [
        ([matched(5), matched(6)], vec![Seen::Matched(5), Seen::Matched(6)]),
        ([matched(5), conflict(5)], vec![Seen::Matched(5), Seen::End]),
        ([conflict(4), conflict(5)], vec![Seen::Conflict(4), Seen::End]),
        ([matched(4), matched(6)], vec![Seen::Matched(4), Seen::End]),
    ];
    for ([first, second], expected) in table {
        let follower = Scripted::new(true);
        let mut leader = Leader::new(&follower);
        (5..=6).for_each(|index| leader.append(index, 8));
        assert_eq!(leader.seen(), []);
        follower.answer(1, second);
        assert_eq!(leader.seen(), []);
        follower.answer(0, first);
        assert_eq!(leader.seen(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_index_without_entries_is_not_pipelined() {
    let follower = Scripted::new(true);
    let mut leader = Leader::new(&follower);
    leader.append(5, 8);
    leader.offer(5, Vec::new());
    assert_eq!((leader.seen(), follower.count()), (vec![], 1), "a commit index is not taken");
    follower.answer(0, matched(5));
    assert_eq!(leader.seen(), [Seen::Matched(5)]);
}
