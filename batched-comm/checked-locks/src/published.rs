//! A value that tasks can read and wait for, without holding a guard.
//!
//! tokio's watch channel differs in three ways. It hands out guards, whose order no check can see. It takes eight locks
//! for each change, even while no task waits. And it wakes tasks in a random order that cannot be seeded, so a
//! simulation could not be repeated.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Notify;
use tokio::task::coop::cooperative;

use crate::{AtomicU64, AtomicUsize, RwLock};

/// A value whose changes wake its [`Subscription`]s. Clones share the value.
///
/// A closure that reads or changes the value runs under a lock. Keep it short, and do not use the same value in it.
pub struct Published<T>(Arc<Channel<T>>);

/// Reads a [`Published`] value, and waits for its changes. Each clone tracks on its own which changes it has seen.
pub struct Subscription<T> {
    channel: Arc<Channel<T>>,
    /// The last version that this subscription has seen.
    seen: u64,
}

/// The error of a wait for a value that can no longer change, because all clones of its [`Published`] are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed;

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the value is no longer published")
    }
}

impl std::error::Error for Closed {}

// Public types contain subscriptions, and must stay unwind safe. The lock of `parking_lot` lacks these traits.
impl<T> std::panic::UnwindSafe for Channel<T> {}
impl<T> std::panic::RefUnwindSafe for Channel<T> {}

struct Channel<T> {
    value: RwLock<T>,
    signals: Signals,
}

#[derive(Default)]
struct Signals {
    /// The number of changes. It rises only while the value is locked for writing.
    version: AtomicU64,
    publishers: AtomicUsize,
    subscriptions: AtomicUsize,
    /// The number of tasks that wait for `changed`.
    waiting: AtomicUsize,
    changed: Notify,
}

/// Counts a task in `Signals::waiting` until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Signals {
    /// Wakes the waiting tasks. Call this after a change of `version`, or after a count has fallen to 0. No wake-up is
    /// lost, because a task increments `waiting` before it reads these fields. So either the task sees the change, or
    /// this method sees that the task is waiting.
    fn wake(&self) {
        if self.waiting.load(SeqCst) > 0 {
            self.changed.notify_waiters();
        }
    }

    async fn changed(&self, seen: &mut u64) -> Result<(), Closed> {
        self.waiting.fetch_add(1, SeqCst);
        let _waiting = Waiting(&self.waiting);
        loop {
            let changed = self.changed.notified();
            // Read `publishers` first, so that the last change before the end is still reported.
            let is_closed = self.publishers.load(SeqCst) == 0;
            let version = self.version.load(SeqCst);
            if std::mem::replace(seen, version) != version {
                return Ok(());
            }
            if is_closed {
                return Err(Closed);
            }
            changed.await;
        }
    }
}

impl<T> Published<T> {
    /// Publishes the first value.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn new(value: T) -> Self {
        let signals = Signals { publishers: 1.into(), ..Signals::default() };
        Self(Arc::new(Channel { value: RwLock::new(value), signals }))
    }

    /// Publishes the first value, and also returns a subscription to it.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn channel(value: T) -> (Self, Subscription<T>) {
        let published = Self::new(value);
        let subscription = published.subscribe();
        (published, subscription)
    }

    /// Returns a subscription that has seen the current value.
    pub fn subscribe(&self) -> Subscription<T> {
        Subscription::new(&self.0, self.0.signals.version.load(SeqCst))
    }

    /// Returns the number of subscriptions.
    pub fn receiver_count(&self) -> usize {
        self.0.signals.subscriptions.load(SeqCst)
    }

    /// Whether the value has no subscription.
    pub fn is_closed(&self) -> bool {
        self.receiver_count() == 0
    }

    /// Waits until the value has no subscription. This method is cancel safe.
    pub async fn closed(&self) {
        let signals = &self.0.signals;
        signals.waiting.fetch_add(1, SeqCst);
        let _waiting = Waiting(&signals.waiting);
        loop {
            let changed = signals.changed.notified();
            if self.is_closed() {
                return;
            }
            changed.await;
        }
    }

    /// Returns a copy of the value.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.read(T::clone)
    }

    /// Returns the result of `read` for the value.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.0.value.read())
    }

    /// Replaces the value, and returns the previous one.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|current| std::mem::swap(current, &mut value));
        value
    }

    /// Changes the value in place.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|current| {
            modify(current);
            true
        });
    }

    /// Changes the value in place, and returns the result of `modify`. Only `true` wakes the subscriptions.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.signals.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.signals.wake();
        true
    }
}

impl<T> Subscription<T> {
    fn new(channel: &Arc<Channel<T>>, seen: u64) -> Self {
        channel.signals.subscriptions.fetch_add(1, SeqCst);
        Subscription { channel: channel.clone(), seen }
    }

    /// Returns a copy of the value, and does not mark it as seen.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.read(T::clone)
    }

    /// Returns the result of `read` for the value, and does not mark the value as seen.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.channel.value.read())
    }

    /// Returns the result of `read` for the value, and marks the value as seen.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn read_and_update<R>(&mut self, read: impl FnOnce(&T) -> R) -> R {
        let value = self.channel.value.read();
        self.seen = self.channel.signals.version.load(SeqCst);
        read(&value)
    }

    /// Returns a copy of the value, and marks it as seen.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn get_and_update(&mut self) -> T
    where
        T: Clone,
    {
        self.read_and_update(T::clone)
    }

    /// Marks the value as seen.
    pub fn mark_seen(&mut self) {
        self.seen = self.channel.signals.version.load(SeqCst);
    }

    /// Whether the value has a change that this subscription has not seen.
    pub fn has_changed(&self) -> bool {
        self.seen != self.channel.signals.version.load(SeqCst)
    }

    /// Marks the value as not yet seen.
    pub fn mark_changed(&mut self) {
        self.seen = self.seen.wrapping_sub(1);
    }

    /// Whether all clones of the [`Published`] are dropped.
    pub fn is_closed(&self) -> bool {
        self.channel.signals.publishers.load(SeqCst) == 0
    }

    /// Waits for a change that this subscription has not seen, and marks it as seen. This method is cancel safe.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        cooperative(self.channel.signals.changed(&mut self.seen)).await
    }

    /// Waits until `find` returns a result for the value. This method is cancel safe.
    pub async fn wait_for_some<R>(&mut self, mut find: impl FnMut(&T) -> Option<R>) -> Result<R, Closed> {
        // Begin with `changed`, so that a task that always finds a result still lets other tasks run.
        self.mark_changed();
        loop {
            self.changed().await?;
            if let Some(found) = self.read_and_update(&mut find) {
                return Ok(found);
            }
        }
    }

    /// Waits until the value meets `condition`. This method is cancel safe.
    pub async fn wait_for(&mut self, mut condition: impl FnMut(&T) -> bool) -> Result<(), Closed> {
        self.wait_for_some(|value| condition(value).then_some(())).await
    }
}

/// Guards of published values, only for a library whose traits demand them. A thread may hold several guards of one
/// value: otherwise it would wait for a writer, which waits for the thread.
pub mod guarded {
    use super::{Closed, Published, SeqCst, Subscription};
    use crate::RwLockReadGuard;

    /// Locks the value of a publisher.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn published<T>(published: &Published<T>) -> RwLockReadGuard<'_, T> {
        published.0.value.read_recursive()
    }

    /// Locks the value of a subscription.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn borrow<T>(subscription: &Subscription<T>) -> RwLockReadGuard<'_, T> {
        subscription.channel.value.read_recursive()
    }

    /// Locks the value of a subscription, and marks it as seen.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn borrow_and_update<T>(subscription: &mut Subscription<T>) -> RwLockReadGuard<'_, T> {
        let value = subscription.channel.value.read_recursive();
        subscription.seen = subscription.channel.signals.version.load(SeqCst);
        value
    }

    /// Like [`Subscription::changed`], but leaves it to the library when its task yields.
    pub async fn changed<T>(subscription: &mut Subscription<T>) -> Result<(), Closed> {
        subscription.channel.signals.changed(&mut subscription.seen).await
    }
}

impl<T: Default> Default for Published<T> {
    #[cfg_attr(feature = "test-checks", track_caller)]
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Clone for Published<T> {
    fn clone(&self) -> Self {
        self.0.signals.publishers.fetch_add(1, SeqCst);
        Self(self.0.clone())
    }
}

impl<T> Drop for Published<T> {
    fn drop(&mut self) {
        if self.0.signals.publishers.fetch_sub(1, SeqCst) == 1 {
            self.0.signals.wake();
        }
    }
}

impl<T> Clone for Subscription<T> {
    fn clone(&self) -> Self {
        Self::new(&self.channel, self.seen)
    }
}

impl<T> Drop for Subscription<T> {
    fn drop(&mut self) {
        if self.channel.signals.subscriptions.fetch_sub(1, SeqCst) == 1 {
            self.channel.signals.wake();
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Published<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.value.fmt(f)
    }
}

impl<T: fmt::Debug> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.value.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn now<F: Future>(future: F) -> Poll<F::Output> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_subscription_sees_each_change_once_and_then_the_end() {
        let published = Published::new(0);
        let mut subscription = published.subscribe();
        assert!(!published.send_if_modified(|_| false) && now(subscription.changed()).is_pending());
        assert_eq!(published.0.signals.waiting.load(SeqCst), 0, "a cancelled wait must not make changes expensive");
        assert_eq!(published.clone().send_replace(1), 0);
        let (mut unseen, mut late) = (subscription.clone(), published.subscribe());
        assert!(subscription.has_changed() && now(late.changed()).is_pending());
        assert_eq!((subscription.read_and_update(i32::clone), published.receiver_count()), (1, 3));
        drop(published);
        assert_eq!([0, 1].map(|_| now(unseen.changed())), [Poll::Ready(Ok(())), Poll::Ready(Err(Closed))]);
        assert_eq!(now(subscription.wait_for(|value| *value == 1)), Poll::Ready(Ok(())));
        assert_eq!(now(subscription.wait_for(|value| *value == 2)), Poll::Ready(Err(Closed)));
    }

    #[tokio::test]
    async fn a_publisher_learns_that_its_last_subscription_is_dropped() {
        let (published, subscription) = Published::channel(0);
        let last = subscription.clone();
        drop(subscription);
        assert!(now(published.closed()).is_pending());
        tokio::spawn(async move { drop(last) });
        published.closed().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_change_from_another_thread_is_missed() {
        let (ping, pong) = (Published::new(0), Published::new(0));
        let (mut pinged, mut ponged) = (ping.subscribe(), pong.subscribe());
        let echo = tokio::spawn(async move {
            while pinged.changed().await.is_ok() {
                pong.send_replace(pinged.get());
            }
        });
        for number in 1..5_000 {
            ping.send_replace(number);
            ponged.wait_for(|echoed| *echoed == number).await.unwrap();
        }
        drop(ping);
        echo.await.unwrap();
    }

    #[test]
    fn a_thread_can_borrow_twice_while_a_writer_waits() {
        let (published, (done, ended)) = (Published::new(1), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            let subscription = published.subscribe();
            let first = guarded::borrow(&subscription);
            std::thread::spawn(move || published.send_replace(2));
            while subscription.channel.value.try_read().is_some() {
                std::thread::yield_now();
            }
            done.send(*first + *guarded::borrow(&subscription)).unwrap();
        });
        assert_eq!(ended.recv_timeout(std::time::Duration::from_secs(30)), Ok(2));
    }
}
