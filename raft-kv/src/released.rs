//! Renamed and retired types and functions, so that programs that use the old names still compile.

use std::time::Duration;

use crate::blocking::run_blocking;
use crate::kv::keyspace::{ScanCursor, WatchedKey};
use crate::shard::VersionedReply;
use crate::types::hook::KeyEvent;

// This enum keeps its former name through a re-export, because `use raft_kv::Put::Created` would not compile with a
// type alias. There is no `#[deprecated]`, because the compiler ignores that attribute on a re-export.
#[doc(hidden)]
pub use crate::kv::PutOutcome as Put;

/// The former name of [`run_blocking`].
#[deprecated(note = "renamed to `run_blocking`")]
pub async fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_blocking(work).await
}

/// The former name of [`KeyEvent`].
#[deprecated(note = "renamed to `KeyEvent`")]
pub type RanKey<'a, K> = KeyEvent<'a, K>;

/// The former name of [`ScanCursor`].
#[deprecated(note = "renamed to `request::ScanCursor`")]
pub type ScanPlace = ScanCursor;

/// The former name of [`VersionedReply`].
#[deprecated(note = "renamed to `request::VersionedReply`")]
pub type Ran<R> = VersionedReply<R>;

/// The former name of [`WatchedKey`].
#[deprecated(note = "renamed to `request::WatchedKey`")]
pub type Seen<A> = WatchedKey<A>;

/// Yields the items, and regularly puts the thread to sleep for a moment.
#[doc(hidden)]
#[deprecated(note = "iterate directly: on busy cores, each pause can take milliseconds")]
pub fn with_pauses<T>(items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    const ITEMS_PER_PAUSE: usize = 32;
    const PAUSE: Duration = Duration::from_micros(50);
    items.into_iter().enumerate().map(|(index, item)| {
        if index % ITEMS_PER_PAUSE == ITEMS_PER_PAUSE - 1 {
            std::thread::sleep(PAUSE);
        }
        item
    })
}

#[cfg(test)]
mod tests;
