//! Sends a new commit index together with the next entries, if those entries follow soon.
//!
//! ```text
//!   a request with entries --------------------------------------> sent immediately
//!   only a commit index --> waits briefly --> entries arrive ----> sent with the entries
//!                                        \--> no entries arrive -> sent alone
//!   the last request of a stream (a heartbeat, a probe) ---------> sent immediately
//! ```
//!
//! Sending a commit index alone costs an extra round trip to each follower, which doubles the number of messages per
//! entry. It also delays the client's next command, because a nearby follower gets only one request at a time. Without
//! the short wait, the leader would send the commit index just when it answers the client. The client's next command
//! would then have to wait until the follower has answered.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FusedStream;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use crate::raft_types::Types;
use crate::runtime::round_window::{self, RoundWindow};

/// The minimum time that a commit index waits for the next entries. If the members are near each other, this is long
/// enough for a single client to receive its reply and send its next command.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// Replaces [`MIN_WAIT`] if entries arrived while the previous commit index was waiting. More entries will then
/// probably follow. With the short wait, a client that is slightly late would have to wait for an extra request.
const MIN_WAIT_IN_SERIES: Duration = Duration::from_millis(10);
/// The maximum time that a commit index waits for the next entries on a calm node. During the wait, the followers do
/// not know of the commit, so reads from followers are delayed.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// Returns how long a commit index waits, if the last request with entries took `round_trip`. A long round trip means
/// that the follower is busy or far away. In both cases, an extra request costs more.
fn wait_after(round_trip: Duration, is_in_series: bool) -> Duration {
    round_trip.saturating_mul(2).clamp(if is_in_series { MIN_WAIT_IN_SERIES } else { MIN_WAIT }, MAX_WAIT)
}

/// Chooses the next request of a stream that has no request in flight.
pub(super) struct Coalescing {
    window: Arc<RoundWindow>,
    /// If the last chosen request had entries: when it was sent, and whether a commit index had waited for it.
    last_entries: Option<(Instant, bool)>,
}

impl Coalescing {
    pub(super) fn new(window: Arc<RoundWindow>) -> Self {
        Self { window, last_entries: None }
    }

    /// Returns the next request. Skips a request without entries if another request follows soon.
    ///
    /// While the node's `window` is full, the node is saturated, and the group's next entries may have to wait for
    /// their turn. So the commit index then waits just as long, for up to [`round_window::MAX_WAIT`].
    pub(super) async fn next(
        &mut self,
        requests: &mut (impl FusedStream<Item = AppendEntriesRequest<Types>> + Unpin),
    ) -> Option<AppendEntriesRequest<Types>> {
        let wait = self.last_entries.map_or(MIN_WAIT, |(sent_at, in_series)| wait_after(sent_at.elapsed(), in_series));
        let mut request = requests.next().await?;
        let must_wait = request.entries.is_empty();
        if must_wait {
            let wait = if self.window.is_full() { round_window::MAX_WAIT } else { wait };
            let mut waited = std::pin::pin!(tokio::time::sleep(wait));
            while request.entries.is_empty() {
                tokio::select! {
                    biased;
                    next = requests.next() => match next {
                        // Skip the waiting request: the next request has the same commit index or a later one.
                        Some(next) => request = next,
                        None => break,
                    },
                    () = &mut waited => break,
                }
            }
        }
        self.last_entries = (!request.entries.is_empty()).then(|| (Instant::now(), must_wait));
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, Stream, stream};
    use tokio::sync::mpsc;

    use super::*;
    use crate::raft_types::{entry, log_id, vote};

    /// Returns a request with the entry at `index` if `has_entry` is set. Otherwise the request has no entries, and
    /// `index` is its previous log index. `commit` is the last committed index.
    fn request(index: u64, has_entry: bool, commit: u64) -> AppendEntriesRequest<Types> {
        let entries = if has_entry { vec![entry(1, index, openraft::EntryPayload::Blank)] } else { Vec::new() };
        let previous = if has_entry { index - 1 } else { index };
        let (prev_log_id, leader_commit) = (Some(log_id(1, previous)), Some(log_id(1, commit)));
        AppendEntriesRequest { vote: vote(1, 1, true), prev_log_id, entries, leader_commit }
    }

    type Requests = mpsc::UnboundedReceiver<AppendEntriesRequest<Types>>;

    fn of(receiver: Requests) -> impl Stream<Item = (usize, u64)> {
        in_window(receiver, Arc::default())
    }

    fn in_window(receiver: Requests, window: Arc<RoundWindow>) -> impl Stream<Item = (usize, u64)> {
        let requests = stream::unfold(receiver, |mut receiver| async { Some((receiver.recv().await?, receiver)) });
        let start = (Coalescing::new(window), Box::pin(requests).fuse());
        let chosen = stream::unfold(start, |(mut coalescing, mut requests)| async move {
            Some((coalescing.next(&mut requests).await?, (coalescing, requests)))
        });
        chosen.map(|request| (request.entries.len(), request.leader_commit.map_or(0, |id| id.index)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_is_sent_with_the_next_entries_or_alone_after_a_short_wait() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut sent = std::pin::pin!(of(receiver));
        sender.send(request(5, true, 4)).unwrap();
        assert_eq!(sent.next().now_or_never(), Some(Some((1, 4))), "entries are sent immediately");
        sender.send(request(5, false, 5)).unwrap();
        assert_eq!(sent.next().now_or_never(), None, "a commit index without entries is delayed");
        sender.send(request(6, true, 5)).unwrap();
        assert_eq!(sent.next().now_or_never(), Some(Some((1, 5))), "the next entry carries the commit index");
        let start = Instant::now();
        sender.send(request(6, false, 6)).unwrap();
        assert_eq!(sent.next().await, Some((0, 6)), "without a next entry, the commit index is sent alone");
        assert_eq!(start.elapsed(), MIN_WAIT_IN_SERIES);
        sender.send(request(6, false, 7)).unwrap();
        assert_eq!(sent.next().now_or_never(), None);
        sender.send(request(6, false, 8)).unwrap();
        assert_eq!(sent.next().await, Some((0, 8)), "a later commit index replaces the pending one");
        sender.send(request(7, true, 8)).unwrap();
        sender.send(request(7, false, 9)).unwrap();
        let start = Instant::now();
        assert_eq!((sent.next().await, sent.next().await), (Some((1, 8)), Some((0, 9))));
        assert_eq!(start.elapsed(), MIN_WAIT, "the series has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_waits_longer_for_a_slow_follower() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut sent = std::pin::pin!(of(receiver));
        for (round_trip, wait) in [(10, 20), (1_000, 50)] {
            sender.send(request(5, true, 4)).unwrap();
            sent.next().await;
            tokio::time::sleep(Duration::from_millis(round_trip)).await;
            sender.send(request(5, false, 5)).unwrap();
            let start = Instant::now();
            assert_eq!((sent.next().await, start.elapsed()), (Some((0, 5)), Duration::from_millis(wait)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_waits_longest_while_the_window_is_full() {
        let ((sender, receiver), window) = (mpsc::unbounded_channel(), Arc::<RoundWindow>::default());
        let mut sent = std::pin::pin!(in_window(receiver, window.clone()));
        let _permits = window.saturate();
        sender.send(request(5, false, 5)).unwrap();
        let start = Instant::now();
        assert_eq!((sent.next().await, start.elapsed()), (Some((0, 5)), round_window::MAX_WAIT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_request_is_sent_immediately() {
        let (sender, receiver) = mpsc::unbounded_channel();
        sender.send(request(5, false, 5)).unwrap();
        drop(sender);
        let mut sent = std::pin::pin!(of(receiver));
        assert_eq!(sent.next().now_or_never(), Some(Some((0, 5))), "a heartbeat");
        assert_eq!(sent.next().now_or_never(), Some(None));
    }
}
