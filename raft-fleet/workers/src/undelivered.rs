//! Messages that were accepted for delivery, but that no worker handled.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use checked_locks::Mutex;
use tokio::sync::Notify;

use crate::config::MAX_UNDELIVERED;

/// A message that no worker handled completely, although its sender got `Ok`.
#[non_exhaustive]
pub struct Undelivered {
    /// The `Worker::KIND` of its recipient.
    pub kind: &'static str,
    /// Why no worker handled it.
    pub why: String,
    message: Option<Box<dyn Any + Send>>,
}

impl Undelivered {
    /// Returns the message, if it has the type `M`. Returns `None` if a worker failed while handling the message,
    /// because the message was lost with the worker.
    pub fn take<M: 'static>(&mut self) -> Option<M> {
        let message = self.message.take_if(|message| (**message).is::<M>())?;
        message.downcast().ok().map(|message| *message)
    }
}

impl fmt::Debug for Undelivered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, why, message } = self;
        f.debug_struct("Undelivered")
            .field("kind", kind)
            .field("why", why)
            .field("has_message", &message.is_some())
            .finish()
    }
}

/// A stream of the messages that no worker handled. [`Workers::undelivered`](crate::Workers::undelivered) returns this
/// stream.
///
/// Up to [`MAX_UNDELIVERED`] messages wait in a queue. If the queue is full, or if no stream exists, new messages are
/// dropped and counted. If there are several streams, each message goes to one of them.
pub struct UndeliveredMessages(Arc<UndeliveredQueue>);

impl UndeliveredMessages {
    /// Waits for the next message, and returns it. This method is cancel safe.
    pub async fn recv(&mut self) -> Undelivered {
        loop {
            let arrival = self.0.arrivals.notified();
            let (next, is_last) = {
                let mut state = self.0.state.lock();
                (state.waiting.pop_front(), state.waiting.is_empty())
            };
            if let Some(undelivered) = next {
                if !is_last {
                    self.0.arrivals.notify_one(); // Wake another stream: two notifications may have merged.
                }
                return undelivered;
            }
            arrival.await;
        }
    }

    /// Returns the next message, if there is one now.
    pub fn try_recv(&mut self) -> Option<Undelivered> {
        self.0.state.lock().waiting.pop_front()
    }

    /// The total number of messages that were dropped because no stream existed or the queue was full.
    pub fn missed(&self) -> u64 {
        self.0.state.lock().missed
    }
}

impl Drop for UndeliveredMessages {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.streams -= 1;
        let left = if state.streams == 0 { std::mem::take(&mut state.waiting) } else { VecDeque::new() };
        state.missed += left.len() as u64;
        drop(state);
        // Never drop messages under a lock, because their `drop` may run any code.
        drop(left);
    }
}

#[derive(Default)]
pub(crate) struct UndeliveredQueue {
    state: Mutex<State>,
    arrivals: Notify,
}

// Programs may rely on `UndeliveredMessages` having these traits. They must be implemented by hand, because
// `parking_lot`'s mutex lacks them, unlike the mutex in `std`.
impl std::panic::UnwindSafe for UndeliveredQueue {}
impl std::panic::RefUnwindSafe for UndeliveredQueue {}

#[derive(Default)]
struct State {
    waiting: VecDeque<Undelivered>,
    streams: usize,
    missed: u64,
}

impl UndeliveredQueue {
    pub(crate) fn open(self: &Arc<Self>) -> UndeliveredMessages {
        self.state.lock().streams += 1;
        UndeliveredMessages(self.clone())
    }

    pub(crate) fn put<M: Send + 'static>(&self, kind: &'static str, why: String, message: Option<M>) {
        let message = message.map(|message| Box::new(message) as Box<dyn Any + Send>);
        let undelivered = Undelivered { kind, why, message };
        let mut state = self.state.lock();
        if state.streams == 0 || state.waiting.len() >= MAX_UNDELIVERED {
            state.missed += 1;
            let (missed, why) = (state.missed, &undelivered.why);
            drop(state);
            if missed.is_power_of_two() {
                tracing::warn!(kind, missed, why, "messages are lost: read them from `Workers::undelivered`");
            }
            return drop(undelivered);
        }
        state.waiting.push_back(undelivered);
        drop(state);
        self.arrivals.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(undelivered_queue: &UndeliveredQueue, number: u64) {
        undelivered_queue.put("test", "nobody".to_owned(), Some(number));
    }

    #[tokio::test]
    async fn messages_without_room_are_counted() {
        let undelivered_queue = Arc::new(UndeliveredQueue::default());
        put(&undelivered_queue, 0);
        let mut stream = undelivered_queue.open();
        assert_eq!((stream.missed(), stream.try_recv().is_none()), (1, true));
        for number in 0..MAX_UNDELIVERED as u64 + 5 {
            put(&undelivered_queue, number);
        }
        assert_eq!(stream.missed(), 6);
        let mut first = stream.recv().await;
        assert_eq!((first.take::<String>(), first.take::<u64>(), first.take::<u64>()), (None, Some(0), None));
        drop(stream);
        assert_eq!(undelivered_queue.open().missed(), 5 + MAX_UNDELIVERED as u64);
    }

    #[tokio::test]
    async fn two_waiting_streams_each_get_one_message() {
        let undelivered_queue = Arc::new(UndeliveredQueue::default());
        let (mut one, mut other) = (undelivered_queue.open(), undelivered_queue.open());
        let both = async { tokio::join!(one.recv(), other.recv()) };
        let puts = async {
            tokio::task::yield_now().await;
            put(&undelivered_queue, 1);
            put(&undelivered_queue, 2);
        };
        let ((mut one, mut other), ()) = tokio::join!(both, puts);
        assert_eq!(one.take::<u64>().max(other.take()), Some(2));
    }
}
