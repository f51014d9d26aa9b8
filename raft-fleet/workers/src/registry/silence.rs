//! Detects *silent* nodes: nodes that have been disconnected from this node for some time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::names::run::ProcessId;

/// How long a node must be disconnected before it counts as silent.
const SILENT_AFTER: Duration = Duration::from_millis(1_200);
/// The maximum time that one periodic check adds to a node's disconnected time. Each check adds the time since the
/// previous check, which is normally far below this maximum. A longer gap means that this process itself was paused.
/// Such a pause must not make the other nodes count as silent.
const MAX_PER_CHECK: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(super) struct SilenceTracker {
    last_check: Option<Instant>,
    silence: BTreeMap<ProcessId, Duration>,
}

impl SilenceTracker {
    /// Updates how long each node has been disconnected, and returns the silent nodes. `nodes` lists every node, and
    /// whether it is connected now.
    pub(super) fn check(
        &mut self,
        now: Instant,
        nodes: impl Iterator<Item = (ProcessId, bool)>,
    ) -> BTreeSet<ProcessId> {
        let passed = self.last_check.replace(now).map_or(Duration::ZERO, |last_check| now.duration_since(last_check));
        let passed = passed.min(MAX_PER_CHECK);
        let before = std::mem::take(&mut self.silence);
        let silence = |process, is_up: bool| match before.get(&process) {
            Some(silence) if !is_up => *silence + passed,
            _ => Duration::ZERO,
        };
        self.silence = nodes.map(|(process, is_up)| (process, silence(process, is_up))).collect();
        let silent = self.silence.iter().filter(|(_, silence)| **silence >= SILENT_AFTER);
        silent.map(|(process, _)| *process).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_pause_a_node_does_not_count_the_others_as_silent() {
        let (mut tracker, began) = (SilenceTracker::default(), Instant::now());
        let [there, away] = [1, 2].map(|node_id| ProcessId { node_id, boot: 1 });
        let mut check =
            |ms, is_up| tracker.check(began + Duration::from_millis(ms), [(there, true), (away, is_up)].into_iter());
        assert!(check(0, true).is_empty());
        // The process was paused for ten seconds. Its connections have closed, and are reestablished a moment later.
        assert!(check(10_000, false).is_empty() && check(10_100, false).is_empty());
        assert!(check(10_200, true).is_empty());
        let silent_at = (1..).map(|check| 10_200 + check * 100).find(|ms| !check(*ms, false).is_empty());
        assert_eq!(silent_at, Some(11_400));
        assert_eq!(check(11_500, false), BTreeSet::from([away]));
        assert!(check(11_600, true).is_empty());
    }
}
