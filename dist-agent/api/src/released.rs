//! Reads the errors of nodes that run an earlier release.

use crate::bodies::{Detail, ErrorBody};

impl ErrorBody {
    /// Nodes with data formats up to 3 send no `detail`. Their `ctl` looks for these words, too, so messages keep them.
    pub(crate) fn detail_of_older_node(&self) -> Option<Detail> {
        let is_not_paused = self.message.starts_with("the shards could not be paused at the same time");
        let is_lost = self.message.ends_with("back up again");
        is_not_paused.then_some(Detail::NotPaused).or(is_lost.then_some(Detail::BackUpAgain))
    }
}
