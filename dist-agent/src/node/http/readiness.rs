//! Decides when this node is ready: when it has all the replicas that are assigned to it. An operator who restarts or
//! replaces nodes one by one must wait for this before moving on to the next node.
//!
//! A Raft group can rely on a replica once that replica has caught up and votes. The node checks this periodically for
//! each of its groups. Once a group has passed the check, it is not checked again, for two reasons. First, later
//! failures of other nodes must not make this node unready. Second, while shards split and merge, there may be no
//! moment at which all groups pass the check.
//!
//! There is one exception: if a replica on this node stops, the node is unready until the replica runs again. After
//! that, all groups must pass the check again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raft_fleet::disaster_recovery::ReplicaProblem;
use raft_fleet::info::StoppedReplica;
use raft_fleet::limits::MAX_COPY_WAIT;

/// A replica is *missing* while its group cannot rely on it. If all missing replicas are stalled for this long, the
/// node counts as ready anyway. Without this timeout, a cluster that cannot repair itself would be down forever. The
/// timeout does not run while a replica is being copied, for up to [`MAX_COPY_WAIT`].
pub(crate) const NO_PROGRESS_FOR: Duration = Duration::from_secs(60);

/// The maximum number of groups that a message names.
const MAX_NAMED: usize = 3;

/// The node's progress toward readiness since it started.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// The groups that have passed the check at least once: their replica on this node had caught up and was voting.
    caught_up: BTreeSet<String>,
    /// The best progress so far; `None` before the first check.
    progress: Option<CopyProgress>,
    /// The last check that found a replica being copied.
    copied_at: Option<Instant>,
}

/// The best progress that the missing replicas have made in catching up.
#[derive(Debug)]
struct CopyProgress {
    /// The lowest number of missing replicas so far.
    fewest: usize,
    /// Each check sums the log entries that the missing replicas have copied. This is the highest sum among the checks
    /// that found exactly `fewest` missing replicas.
    most_entries: u64,
    /// When `fewest` or `most_entries` last changed.
    since: Instant,
}

impl Readiness {
    /// Returns an error if any replica on this node is stopped. In that case, also resets the progress, so that all
    /// groups are checked again.
    pub(crate) fn check_running(&mut self, stopped: &[StoppedReplica]) -> Result<(), String> {
        let Some(reason) = stopped_reason(stopped) else { return Ok(()) };
        *self = Self::default();
        Err(reason)
    }

    /// Checks whether the node is ready. If it is not, returns the reason as the error.
    ///
    /// `here` lists the groups that are assigned to this node, each with the problem of its replica, if there is one.
    /// `here` is `None` if the groups could not be read.
    pub(crate) fn check_replicas(
        &mut self,
        here: Option<Vec<(String, Option<ReplicaProblem>)>>,
        now: Instant,
    ) -> Result<(), String> {
        let lacking = here.map(|groups| self.still_lacking(groups));
        let count = lacking.as_ref().map_or(usize::MAX, Vec::len);
        if count == 0 {
            return Ok(());
        }
        let copied = |lack: &ReplicaProblem| if let ReplicaProblem::Copying { entries } = lack { *entries } else { 0 };
        let entries = lacking.iter().flatten().map(|(_, lack)| copied(lack)).sum();
        if lacking.iter().flatten().any(|(_, lack)| matches!(lack, ReplicaProblem::Copying { .. })) {
            self.copied_at = Some(now);
        }
        match &self.progress {
            Some(best) if count > best.fewest || (count == best.fewest && entries <= best.most_entries) => {
                let since = self.copied_at.map_or(best.since, |at| at.clamp(best.since, best.since + MAX_COPY_WAIT));
                if now.saturating_duration_since(since) >= NO_PROGRESS_FOR {
                    tracing::warn!(
                        lacking = count,
                        "no missing replica has made progress for {NO_PROGRESS_FOR:?}; the node counts as ready anyway"
                    );
                    return Ok(());
                }
            }
            _ => self.progress = Some(CopyProgress { fewest: count, most_entries: entries, since: now }),
        }
        let unknown = || "it is not known which groups lack replicas on this node".to_owned();
        Err(lacking.map_or_else(unknown, |lacking| reason(&lacking)))
    }

    fn still_lacking(&mut self, groups: Vec<(String, Option<ReplicaProblem>)>) -> Vec<(String, ReplicaProblem)> {
        let mut lacking = Vec::new();
        for (group, lack) in groups {
            match lack {
                None => drop(self.caught_up.insert(group)),
                Some(ReplicaProblem::Stopped) => {
                    self.caught_up.remove(&group);
                    lacking.push((group, ReplicaProblem::Stopped));
                }
                Some(lack) if !self.caught_up.contains(&group) => lacking.push((group, lack)),
                Some(_) => {}
            }
        }
        lacking
    }
}

/// Explains which replicas of this node do not run; `None` if all run.
pub(super) fn stopped_reason(stopped: &[StoppedReplica]) -> Option<String> {
    let first = stopped.first()?;
    let names = stopped.iter().take(MAX_NAMED).map(|replica| replica.group.as_str()).collect::<Vec<_>>().join(", ");
    let more = if stopped.len() > MAX_NAMED { ", and others" } else { "" };
    Some(format!(
        "replicas on this node have stopped: {names}{more}. Do not restart another node now. \
         Reason for the first replica: {}",
        first.reason
    ))
}

fn reason(lacking: &[(String, ReplicaProblem)]) -> String {
    let named = lacking.iter().take(MAX_NAMED).map(|(group, lack)| format!("{group} {lack}"));
    let named = named.collect::<Vec<_>>().join("; ");
    let more = if lacking.len() > MAX_NAMED { "; and others" } else { "" };
    format!(
        "{} groups cannot rely on their replicas on this node yet: {named}{more}. The node becomes ready when these \
         replicas have caught up and vote, or after {NO_PROGRESS_FOR:?} without progress. Meanwhile, it already \
         answers requests",
        lacking.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_each_of_its_replicas_once_as_long_as_any_copy_makes_progress() {
        let copying = |entries| Some(ReplicaProblem::Copying { entries });
        let (no, vote) = (Some(ReplicaProblem::NoReplica), Some(ReplicaProblem::NoVote));
        // Each row has the time in seconds, the state of the groups `0`, `1` and so on at that time, and whether the
        // node is ready.
        type Row = (u64, Option<Vec<Option<ReplicaProblem>>>, bool);
        let stopped = Some(ReplicaProblem::Stopped);
        let table: [(&str, Vec<Row>); 11] = [
            ("ready at once if all replicas have caught up", vec![(0, Some(vec![None, None]), true)]),
            ("ready at once if no replicas are assigned", vec![(0, Some(vec![]), true)]),
            (
                "ready only when the new replica votes",
                vec![(0, Some(vec![no]), false), (9, Some(vec![vote]), false), (10, Some(vec![None]), true)],
            ),
            (
                "each group must pass only once",
                vec![(0, Some(vec![no, None]), false), (1, Some(vec![None, vote]), true)],
            ),
            (
                "ready after the timeout if no replica arrives",
                vec![(0, Some(vec![no]), false), (59, Some(vec![no]), false), (60, Some(vec![no]), true)],
            ),
            (
                "a replica that catches up restarts the timeout",
                vec![
                    (0, Some(vec![no, no]), false),
                    (59, Some(vec![None, no]), false),
                    (118, Some(vec![None, no]), false),
                ],
            ),
            (
                "progress in copying one large group restarts the timeout",
                vec![
                    (0, Some(vec![copying(1)]), false),
                    (59, Some(vec![copying(2)]), false),
                    (118, Some(vec![no]), false),
                ],
            ),
            (
                "a snapshot may take minutes without new entries, but not forever",
                vec![
                    (0, Some(vec![copying(0)]), false),
                    (600, Some(vec![copying(0)]), false),
                    (601, None, false),
                    (1_860, Some(vec![copying(0)]), true),
                ],
            ),
            (
                "a group that appears and disappears does not restart the timeout",
                vec![(0, Some(vec![no]), false), (30, Some(vec![no, vote]), false), (60, Some(vec![no]), true)],
            ),
            (
                "not ready while a replica that had caught up is stopped",
                vec![
                    (0, Some(vec![None, no]), false),
                    (1, Some(vec![stopped, None]), false),
                    (2, Some(vec![None]), true),
                ],
            ),
            (
                "ready after the timeout if the groups are unknown",
                vec![(0, None, false), (59, None, false), (60, None, true)],
            ),
        ];
        let start = Instant::now();
        for (what, rows) in table {
            let mut filling = Readiness::default();
            for (second, groups, is_ready) in rows {
                let numbered =
                    |groups: Vec<_>| groups.into_iter().enumerate().map(|(at, lack)| (at.to_string(), lack)).collect();
                let result = filling.check_replicas(groups.map(numbered), start + Duration::from_secs(second));
                assert_eq!(result.is_ok(), is_ready, "{what}, after {second} s: {result:?}");
            }
        }
    }
}
