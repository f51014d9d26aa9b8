//! Broadcasts: sends a message to all members of a group concurrently.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use checked_locks::Mutex;
use tokio::time::{Instant, timeout};

use crate::ask::{ask_result, tell_result};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::{AskError, TellError};
use crate::local_group::LocalGroup;
use crate::mailbox::wake;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Delivered, Ref};

/// A request to each member of a group. It is sent when it is awaited.
#[must_use = "a request is sent when it is awaited"]
pub struct AskEveryone<W: Worker>(pub(crate) Everyone<W>);

/// A message to each member of a group. It is sent when it is awaited.
#[must_use = "a message is sent when it is awaited"]
pub struct TellEveryone<W: Worker>(pub(crate) Everyone<W>);

pub(crate) struct Everyone<W: Worker> {
    local: Arc<LocalGroup<W>>,
    message: W::Message,
    copy: fn(&W::Message) -> W::Message,
    timeout: Duration,
}

impl<W: Worker<Message: Clone>> Everyone<W> {
    pub(crate) fn new(local: Arc<LocalGroup<W>>, message: &W::Message) -> Self {
        Self { local, message: message.clone(), copy: W::Message::clone, timeout: DEFAULT_TIMEOUT }
    }
}

impl<W: Worker> Everyone<W> {
    /// Sends the message to all members, on this node and on others, and collects the outcomes. `is_known` says whether
    /// this node knows that the group exists on some node: see
    /// [`RemoteMembers::everyone`](crate::local_group::RemoteMembers::everyone).
    async fn send<R: IntoFuture<IntoFuture: Unpin>>(
        self,
        request: fn(&Ref<W>, W::Message, Duration) -> R,
        (wants_reply, is_known): (bool, bool),
        outcome: fn(Delivered<W>) -> R::Output,
    ) -> Vec<(Ref<W>, R::Output)> {
        let Self { local, message, copy, timeout } = self;
        let members = local.members();
        let requests = members.iter().map(|member| request(member, copy(&message), timeout).into_future()).collect();
        let there = async {
            match &local.remote {
                Some(remote) => remote.everyone(message, wants_reply, is_known, timeout).await,
                None => Vec::new(),
            }
        };
        let (here, there) = tokio::join!(all(requests), there);
        let there = there.into_iter().map(|(member, delivered)| (member, outcome(delivered)));
        members.into_iter().zip(here).chain(there).collect()
    }
}

impl<W: Worker> AskEveryone<W> {
    /// Sets how long to wait for the replies, instead of [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.0.timeout = timeout;
        self
    }
}

impl<W: Worker> TellEveryone<W> {
    /// Sets how long to wait for room in the inboxes, instead of [`DEFAULT_TIMEOUT`]. With `Duration::ZERO`, a slow
    /// member does not delay the caller.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.0.timeout = timeout;
        self
    }
}

impl<W: Worker> IntoFuture for AskEveryone<W> {
    type Output = Vec<(Ref<W>, Result<W::Reply, AskError>)>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            // Wait until the group exists: a node has created it, or a worker has joined it.
            let begun = Instant::now();
            let _ = timeout(self.0.timeout, self.0.local.until(LocalGroup::is_known)).await;
            self.0.timeout = self.0.timeout.saturating_sub(begun.elapsed());
            self.0.send(|member, message, left| member.ask(message).timeout(left), (true, true), ask_result::<W>).await
        })
    }
}

impl<W: Worker> IntoFuture for TellEveryone<W> {
    type Output = Vec<(Ref<W>, Result<(), TellError<W::Message>>)>;
    type IntoFuture = BoxFuture<Self::Output>;

    /// Sends the message to the current members only. If the group has no members, this does not wait for one to join.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let is_known = self.0.local.is_known();
            self.0
                .send(|member, message, left| member.tell(message).timeout(left), (false, is_known), tell_result::<W>)
                .await
        })
    }
}

/// The maximum number of futures that are polled before this task yields. The limit stays well below tokio's
/// cooperative budget, which allows a task 128 operations per poll. Once that budget is used up, every tokio future
/// returns `Pending` even if it is ready, so polling more futures would be useless.
const MAX_POLLS_PER_TURN: usize = 32;

/// Runs the futures concurrently, and returns their outputs in order. After its first poll, each future is polled again
/// only when it was woken. So the work is linear in the number of futures, not quadratic.
pub(crate) async fn all<F: Future + Unpin>(mut futures: Vec<F>) -> Vec<F::Output> {
    let ready = Arc::new(Ready(Mutex::new((None, (0..futures.len()).collect()))));
    let wakers: Vec<Waker> =
        (0..futures.len()).map(|index| Arc::new(Woken { index, ready: ready.clone() }).into()).collect();
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    let mut open = futures.len();
    std::future::poll_fn(|context| {
        for _ in 0..MAX_POLLS_PER_TURN {
            let woken = {
                let mut ready = ready.0.lock();
                ready.0 = Some(context.waker().clone());
                ready.1.pop_front()
            };
            let Some(index) = woken else { break };
            if outputs[index].is_some() {
                continue; // The future was woken again after it had completed.
            }
            if let Poll::Ready(output) = Pin::new(&mut futures[index]).poll(&mut Context::from_waker(&wakers[index])) {
                outputs[index] = Some(output);
                open -= 1;
            }
        }
        if open == 0 {
            return Poll::Ready(());
        }
        if !ready.0.lock().1.is_empty() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    })
    .await;
    outputs.into_iter().flatten().collect()
}

/// The waker of the task that waits for all futures, and the indexes of the futures that were woken.
struct Ready(Mutex<(Option<Waker>, VecDeque<usize>)>);

struct Woken {
    index: usize,
    ready: Arc<Ready>,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.0.lock();
        ready.1.push_back(self.index);
        let waker = ready.0.take();
        drop(ready);
        wake(waker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn futures_run_concurrently_and_outputs_stay_in_order() {
        let begun = Instant::now();
        let sleeps = (0..1_000_u64).map(|number| {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(1_000 - number)).await;
                number
            })
        });
        assert_eq!(all(sleeps.collect()).await, (0..1_000).collect::<Vec<_>>());
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
        assert_eq!(all(Vec::<std::future::Ready<()>>::new()).await, []);
    }
}
