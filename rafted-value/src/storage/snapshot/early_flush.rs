//! A planted bug, which the simulation of all layers must find: a table is flushed before its snapshot is durable.
//! Unlike the bugs in `testing/`, it changes the order of two steps, so no interface can inject it.

use std::cell::Cell;
use std::future::ready;

use futures_util::future::Either;

thread_local! {
    static IS_PLANTED: Cell<bool> = const { Cell::new(false) };
}

/// Plants the bug in all simulated nodes of this thread.
pub fn plant_early_flush() {
    IS_PLANTED.set(true);
}

/// With the bug, runs `flush` now. Otherwise, it runs when the caller awaits the returned future.
pub(crate) async fn finish_if_planted<F: Future>(flush: F) -> impl Future<Output = F::Output> {
    if IS_PLANTED.get() { Either::Left(ready(flush.await)) } else { Either::Right(flush) }
}
