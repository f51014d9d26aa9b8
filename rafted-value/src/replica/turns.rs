//! One group's turns in its node's window (`runtime/round_window.rs`). Before the group's leader proposes a batch, it
//! waits for a *permit* of the window. It returns the permit when one of its batches ends.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use tokio::time::{Instant, Sleep};

use crate::replica::batch_policy::{MAX_WAIT, RoundTimes, ShortestRound};
use crate::runtime::round_window::{Permit, RoundWindow};

pub(crate) struct Turns {
    window: Arc<RoundWindow>,
    /// The wait for the next batch's permit.
    entering: Fuse<BoxFuture<'static, Option<Permit>>>,
    next: Option<Permit>,
    /// The permit of a batch in flight. It is returned when any of the group's batches ends.
    held: Option<Permit>,
    /// Fires when the group has held its permit for [`MAX_WAIT`]. It must then return the permit. Otherwise a
    /// group that runs slow code, or has lost its majority, would take the window away from the other groups.
    held_long: Pin<Box<Sleep>>,
    shortest: ShortestRound,
}

impl Turns {
    pub(crate) fn new(window: Arc<RoundWindow>) -> Self {
        let (entering, held_long) = (Fuse::terminated(), Box::pin(tokio::time::sleep(MAX_WAIT)));
        Self { window, entering, next: None, held: None, held_long, shortest: ShortestRound::default() }
    }

    /// Whether the next batch has a permit. If not, the group joins the window's queue.
    pub(crate) fn request(&mut self) -> bool {
        if self.next.is_none() && self.entering.is_terminated() {
            self.next = self.window.try_enter();
            if self.next.is_none() {
                self.entering = self.window.enter().boxed().fuse();
            }
        }
        self.next.is_some()
    }

    /// Waits until the requested permit has arrived, or until an overdue permit was returned. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            biased;
            permit = &mut self.entering, if !self.entering.is_terminated() => self.next = permit,
            () = &mut self.held_long, if self.held.is_some() => self.held = None,
            else => std::future::pending().await,
        }
    }

    /// Records that the next batch is proposed, with or without a permit.
    pub(crate) fn begin(&mut self) {
        self.entering = Fuse::terminated();
        if let Some(permit) = self.next.take() {
            self.held = Some(permit);
            self.held_long.as_mut().reset(Instant::now() + MAX_WAIT);
        }
    }

    /// Records that a batch has ended, and adapts the window. `times` is `None` if the batch was not applied.
    pub(crate) fn end(&mut self, times: Option<RoundTimes>) {
        let permit = self.held.take();
        match times.map(|times| self.shortest.is_late(times, self.window.is_narrowest())) {
            Some(true) => self.window.narrow(permit),
            Some(false) => self.window.widen(),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_group_passes_its_permit_on() {
        let window = Arc::<RoundWindow>::default();
        let mut permits = window.saturate();
        permits.pop();
        let (mut stuck, mut other, began) = (Turns::new(window.clone()), Turns::new(window), Instant::now());
        assert!(stuck.request());
        stuck.begin();
        assert!(!other.request());
        tokio::join!(stuck.changed(), other.changed());
        assert_eq!((other.request(), began.elapsed()), (true, MAX_WAIT));
    }
}
