//! The result of a restore, of a dry run or of a check.

use crate::{Counts, Error};

/// Further items that cannot be restored are only counted.
const MAX_NAMED_FAILURES: usize = 1_000;

#[derive(Debug, Default)]
pub struct Report {
    /// The time of the backup in ms since 1970, if it belongs to one moment.
    pub moment: Option<u64>,
    pub restored: Counts,
    /// The items that already existed, and were left unchanged.
    pub kept: Counts,
    /// The number of keys that have expired since the backup.
    pub expired: u64,
    pub failed: Failures,
    /// A line for each setting of a history that differed from the backup.
    pub histories: Vec<String>,
    pub effects: Effects,
    pub ending: Ending,
    /// Whether the restore has left the cluster in a drill.
    pub is_drill: bool,
    /// The number that selects this restore's dead letters; `None` during an upgrade.
    pub id: Option<u32>,
}

/// The items that cannot be restored, each with the reason.
#[derive(Debug, Default)]
pub struct Failures {
    pub(super) named: Vec<String>,
    pub count: usize,
}

/// The fate of the timers and effects in the backup.
#[derive(Debug, Default)]
pub struct Effects {
    /// Whether the pending commands between agents were sent; `None` if there were none, or if they are still held.
    pub are_commands_sent: Option<bool>,
    /// Why they are dead letters instead.
    pub reason: Option<&'static str>,
    /// The number of effects that are now dead letters.
    pub letters: u64,
    /// Whether kept agents had pending effects in the backup. An earlier attempt may have made them dead letters.
    pub may_have_more_letters: bool,
}

/// The state of the cluster's clients after a restore.
#[derive(Debug, Default)]
pub enum Ending {
    #[default]
    NeverBlocked,
    Unblocked,
    /// Another restore blocks them.
    StillBlocked,
    /// They stay blocked, because their commands would create the failed agents with empty states.
    Incomplete,
    /// The cluster may not know of the end.
    Unknown(Error),
}

impl Failures {
    pub(crate) fn extend(&mut self, failures: impl IntoIterator<Item = String>) {
        for failure in failures {
            self.count += 1;
            self.named.extend((self.count <= MAX_NAMED_FAILURES).then_some(failure));
        }
    }

    pub fn into_list(mut self) -> Vec<String> {
        let more = self.count - self.named.len();
        self.named.extend((more > 0).then(|| format!("and {more} more")));
        self.named
    }
}
