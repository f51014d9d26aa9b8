//! The watch channel that openraft uses: it holds one value, and wakes its receivers when that value changes.
//!
//! It has two advantages over tokio's channel. First, a change is cheap while no receiver waits. openraft updates half
//! a dozen such channels whenever its core runs, and tokio's channel takes eight locks for each update. Second, the
//! receivers wake in the order in which they began to wait. tokio's channel wakes them in a random order that cannot be
//! seeded, so a simulation could not be repeated with it. For that reason, tests use this channel in the whole crate.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use checked_locks::{AtomicU64, AtomicUsize, RwLock, RwLockReadGuard};
use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use tokio::sync::Notify;

pub(crate) struct OrderedWatch;

struct Channel<T> {
    value: RwLock<T>,
    /// The number of changes. It rises only while `value` is locked for writing.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// The number of receivers that wait for `changed`.
    waiting: AtomicUsize,
    changed: Notify,
}

pub struct Sender<T>(Arc<Channel<T>>);

pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    /// The last version that this receiver has seen.
    seen: u64,
}

/// Counts a receiver in `Channel::waiting` until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl<T> Channel<T> {
    /// Locks the value, even if a writer waits. Otherwise, a thread that already borrows it would wait for that writer,
    /// which waits for the thread.
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read_recursive()
    }

    /// Wakes the waiting receivers. Call this after a change of `version` or `senders`. No wake-up is lost, because a
    /// receiver increments `waiting` before it reads these two fields. So either the receiver sees the change, or this
    /// method sees that the receiver is waiting.
    fn wake(&self) {
        if self.waiting.load(SeqCst) > 0 {
            self.changed.notify_waiters();
        }
    }

    fn receiver(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, SeqCst);
        Receiver { channel: self.clone(), seen }
    }
}

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Self {
        let (value, version, changed) = (RwLock::new(value), 0.into(), Notify::new());
        Self(Arc::new(Channel { value, version, senders: 1.into(), receivers: 0.into(), waiting: 0.into(), changed }))
    }

    pub(crate) fn subscribe(&self) -> Receiver<T> {
        self.0.receiver(self.0.version.load(SeqCst))
    }

    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    pub(crate) fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|current| std::mem::swap(current, &mut value));
        value
    }

    pub(crate) fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.modify_if(|current| {
            modify(current);
            true
        });
    }

    fn modify_if(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.wake();
        true
    }
}

impl<T> Receiver<T> {
    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.channel.read()
    }

    fn borrow_and_mark_seen(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.read();
        self.seen = self.channel.version.load(SeqCst);
        value
    }

    /// Waits for a change that this receiver has not seen. Fails once all senders are dropped.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        let channel = &*self.channel;
        channel.waiting.fetch_add(1, SeqCst);
        let _waiting = Waiting(&channel.waiting);
        loop {
            let changed = channel.changed.notified();
            // Read `senders` first, so that the last change before the channel closed is still reported.
            let is_closed = channel.senders.load(SeqCst) == 0;
            let version = channel.version.load(SeqCst);
            if std::mem::replace(&mut self.seen, version) != version {
                return Ok(());
            }
            if is_closed {
                return Err(RecvError(()));
            }
            changed.await;
        }
    }

    #[cfg(test)]
    pub(crate) async fn wait_for<F: FnMut(&T) -> bool>(
        &mut self,
        mut condition: F,
    ) -> Result<impl std::ops::Deref<Target = T>, RecvError> {
        while !condition(&self.borrow_and_mark_seen()) {
            self.changed().await?;
        }
        Ok(self.borrow())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, SeqCst);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.senders.fetch_sub(1, SeqCst);
        self.0.wake();
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.channel.receiver(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, SeqCst);
    }
}

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender::new(init);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        self.send_replace(value);
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        self.modify_if(modify)
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Self::subscribe(self)
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        Self::changed(self).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        self.borrow_and_mark_seen()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_receiver_sees_each_change_once_and_then_the_end() {
        let (sender, mut receiver) = OrderedWatch::channel(0);
        assert!(receiver.changed().now_or_never().is_none());
        assert!(!sender.send_if_modified(|_| false) && receiver.changed().now_or_never().is_none());
        assert_eq!(sender.0.waiting.load(SeqCst), 0, "a cancelled wait must not make later changes expensive");
        sender.send(1).unwrap();
        let (mut unseen, mut late) = (receiver.clone(), sender.subscribe());
        assert_eq!((*receiver.borrow_and_update(), late.changed().now_or_never().is_none()), (1, true));
        drop(sender);
        let mut changed = |_| unseen.changed().now_or_never().map(|changed| changed.is_ok());
        assert_eq!([0, 1].map(&mut changed), [Some(true), Some(false)]);
        assert!(receiver.changed().now_or_never().unwrap().is_err());
        assert!(Sender::new(0).send(1).is_err(), "there is no receiver");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_change_from_another_thread_is_missed() {
        let ((ping, mut pinged), (pong, mut ponged)) = (OrderedWatch::channel(0), OrderedWatch::channel(0));
        let echo = tokio::spawn(async move {
            while pinged.changed().await.is_ok() {
                pong.send_replace(*pinged.borrow());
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
        let (sender, (done, ended)) = (Sender::new(1), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            let receiver = sender.subscribe();
            let first = receiver.borrow();
            std::thread::spawn(move || sender.send_replace(2));
            while receiver.channel.value.try_read().is_some() {
                std::thread::yield_now();
            }
            done.send(*first + *receiver.borrow()).unwrap();
        });
        assert_eq!(ended.recv_timeout(std::time::Duration::from_secs(30)), Ok(2));
    }
}
