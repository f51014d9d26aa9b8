//! Removes outdated data from a replica's state, so that its next snapshot has none (`replica/scrub.rs`).

use std::sync::atomic::{AtomicU64, Ordering};

use super::Shared;
use crate::sessions::session_table::Sessions;
use crate::value::table::Tidied;

pub(super) fn next_origin() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Shared {
    /// A number that is unique in this process, and changes whenever a snapshot replaces the state.
    pub(crate) fn origin(&self) -> u64 {
        self.origin.load(Ordering::Acquire)
    }

    /// Lets the value delete some outdated rows. Also returns the index of the last applied entry. This blocks.
    pub(crate) fn scrub_value(&self) -> Result<(Tidied, u64), String> {
        let mut state = self.state.write();
        let context = self.tidy_context(&state).with_scrubbing();
        let tidied = state.value.tidy(&context, 0);
        if let (Err(reason), Some(table)) = (&tidied, self.table()) {
            table.fail(reason);
        }
        if let Some(rows) = state.value.table() {
            rows.forget_long_gaps();
        }
        self.tidy_locked(&mut state);
        Ok((tidied?, state.meta.last_log_id.map_or(0, |id| id.index)))
    }

    /// This blocks while a command runs.
    pub(crate) fn with_sessions<T>(&self, change: impl FnOnce(&mut Sessions) -> T) -> T {
        change(&mut self.state.write().sessions)
    }
}
