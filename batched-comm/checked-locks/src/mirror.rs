//! Copies a published value to one of tokio's watch channels, for public functions that return such a channel.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::watch;

use crate::{Mutex, Subscription};

/// Gives users tokio's receivers for a [`Published`](crate::Published) value. A user can hold a guard of such a
/// receiver for any time, so only a thread of its own writes to that channel. Without receivers, no thread is started.
#[derive(Debug)]
pub struct Mirror<T> {
    /// How long [`Mirror::update`] waits for a user's guard. The default is far above the time to start a thread.
    pub max_wait: Duration,
    source: Subscription<T>,
    channel: Mutex<Option<Arc<UserChannel<T>>>>,
}

#[derive(Debug)]
struct UserChannel<T> {
    sender: watch::Sender<T>,
    /// Whether a thread has yet to read the latest value for this channel.
    is_pending: AtomicBool,
}

impl<T: Clone + Send + Sync + 'static> Mirror<T> {
    /// Creates a mirror of the value that `source` reads.
    #[cfg_attr(feature = "test-checks", track_caller)]
    pub fn new(source: Subscription<T>) -> Self {
        Self { max_wait: Duration::from_millis(250), source, channel: Mutex::new(None) }
    }

    /// Returns a receiver that has seen the current value. Its channel closes when the mirror is dropped.
    pub fn subscribe(&self) -> watch::Receiver<T> {
        let mut channel = self.channel.lock();
        if let Some(open) = channel.as_ref() {
            return open.sender.subscribe();
        }
        let (sender, receiver) = watch::channel(self.source.get());
        *channel = Some(Arc::new(UserChannel { sender, is_pending: AtomicBool::new(false) }));
        receiver
    }

    /// Passes the latest value to the receivers. Call this after each change. If a user holds a guard, this method
    /// returns after `max_wait`, and further calls return immediately. The value arrives when the guard is dropped.
    pub fn update(&self) {
        let channel = {
            let mut channel = self.channel.lock();
            channel.take_if(|channel| channel.sender.is_closed());
            channel.clone()
        };
        let Some(channel) = channel else { return };
        if channel.is_pending.swap(true, SeqCst) {
            return;
        }
        let (source, written, (done, ended)) = (self.source.clone(), channel.clone(), mpsc::channel());
        let write = move || {
            written.sender.send_modify(|value| {
                written.is_pending.store(false, SeqCst);
                *value = source.get();
            });
            _ = done.send(());
        };
        if std::thread::Builder::new().name("mirror".to_owned()).spawn(write).is_ok() {
            _ = ended.recv_timeout(self.max_wait);
        } else {
            // Without a thread, waiting for a guard is better than losing the change.
            channel.is_pending.store(false, SeqCst);
            channel.sender.send_modify(|value| *value = self.source.get());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Published;

    #[test]
    fn a_change_has_arrived_when_the_update_returns() {
        let published = Published::new(0);
        let mirror = Mirror { max_wait: Duration::from_secs(60), ..Mirror::new(published.subscribe()) };
        for number in 1..4 {
            let receiver = mirror.subscribe();
            assert_eq!(*receiver.borrow(), 2 * number - 2);
            published.send_replace(2 * number - 1);
            mirror.update();
            assert_eq!(*receiver.borrow(), 2 * number - 1);
            drop(receiver);
            published.send_replace(2 * number);
            mirror.update();
        }
    }

    #[tokio::test]
    async fn a_guard_does_not_block_the_writer_and_the_last_change_arrives_later() {
        let published = Published::new(0);
        let mirror = Mirror::new(published.subscribe());
        let mut receiver = mirror.subscribe();
        {
            let guard = receiver.borrow();
            for number in 1..=3 {
                published.send_replace(number);
                mirror.update();
            }
            assert_eq!(*guard, 0);
        }
        assert!(receiver.wait_for(|number| *number == 3).await.is_ok());
    }
}
