//! The watch channel that openraft uses: a [`Published`] value with the guards that openraft's traits demand.

use checked_locks::{Published, RwLockReadGuard, Subscription, guarded};
use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};

pub(crate) struct OrderedWatch;

pub struct Sender<T>(Published<T>);

pub struct Receiver<T>(Subscription<T>);

impl<T> Receiver<T> {
    /// Waits for a change that this receiver has not seen. Fails once all senders are dropped.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        guarded::changed(&mut self.0).await.map_err(|_| RecvError(()))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let (published, subscription) = Published::channel(init);
        (Sender(published), Receiver(subscription))
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.is_closed() {
            return Err(SendError(value));
        }
        self.0.send_replace(value);
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        self.0.send_if_modified(modify)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        guarded::published(&self.0)
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver(self.0.subscribe())
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        Self::changed(self).await
    }

    #[cfg_attr(debug_assertions, track_caller)]
    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        guarded::borrow(&self.0)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        guarded::borrow_and_update(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_receiver_sees_each_change_once_and_then_the_end() {
        let (sender, mut receiver) = OrderedWatch::channel(0);
        assert!(!sender.send_if_modified(|_| false) && receiver.changed().now_or_never().is_none());
        sender.send(1).unwrap();
        let (mut unseen, mut late) = (receiver.clone(), sender.subscribe());
        assert_eq!((*receiver.borrow_and_update(), late.changed().now_or_never().is_none()), (1, true));
        drop(sender);
        let mut changed = |_| unseen.changed().now_or_never().map(|changed| changed.is_ok());
        assert_eq!([0, 1].map(&mut changed), [Some(true), Some(false)]);
        assert!(receiver.changed().now_or_never().unwrap().is_err());
        assert!(Sender(Published::new(0)).send(1).is_err(), "there is no receiver");
    }

    #[test]
    fn a_thread_can_borrow_twice() {
        let (sender, receiver) = OrderedWatch::channel(1);
        let (first, second) = (receiver.borrow_watched(), sender.borrow_watched());
        assert_eq!(*first + *second + *receiver.borrow_watched(), 3);
    }
}
