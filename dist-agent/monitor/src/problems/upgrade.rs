//! The problems of an upgrade: a forgotten hold, and a rollback that is at risk.

use std::time::Duration;

use raft_fleet::info::UpgradeInfo;
use rafted_value::LogTime;

/// A hold that lasts this long is reported as a problem, because the operator may have forgotten it.
const LONG_HOLD: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Describes the problems of an upgrade that an operator should solve.
pub fn upgrade_problems(upgrade: &UpgradeInfo, now: LogTime) -> Vec<String> {
    let held = upgrade.held_since.map(|since| Duration::from_millis(now.as_millis().saturating_sub(since.as_millis())));
    let kept = (upgrade.kept_log_bytes, upgrade.max_kept_log_bytes);
    let all = [long_hold(held), long_log(kept, upgrade.keeping_log.len()), past_log(&upgrade.past_log)];
    all.into_iter().flatten().collect()
}

fn long_hold(held: Option<Duration>) -> Option<String> {
    let days = held.filter(|&held| held >= LONG_HOLD)?.as_secs() / (24 * 3_600);
    Some(format!("the upgrade has been held for {days} days: roll it back, or run `ctl upgrade hold --end`"))
}

/// Returns a warning if the log that is kept for a rollback has reached half of `--max-kept-log`.
///
/// A rollback restarts the older program, which may be unable to read a Raft group's new snapshots. Such a group takes
/// no snapshots while a rollback is possible. Instead, it keeps its whole log for the older program to replay, so the
/// log keeps growing.
fn long_log((bytes, most): (u64, u64), groups: usize) -> Option<String> {
    (groups > 0 && bytes >= most / 2).then(|| {
        format!(
            "the log of this node has grown to {} MiB: {groups} groups take no snapshots, because an older program \
             could not read them. Beyond {} MiB (--max-kept-log), the node takes these snapshots anyway, and can no \
             longer be rolled back: roll back before that, or release the upgrade to make it final",
            bytes >> 20,
            most >> 20
        )
    })
}

fn past_log(groups: &[String]) -> Option<String> {
    let first = groups.first()?;
    let count = groups.len();
    Some(format!(
        "this node can no longer be rolled back: the log grew too large to keep for {count} groups, such as {first}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_hold_or_a_rollback_at_risk_is_a_problem() {
        let days = |days: u64| Some(Duration::from_secs(days * 24 * 3_600));
        assert_eq!((long_hold(None), long_hold(days(6))), (None, None));
        assert!(long_hold(days(8)).is_some_and(|problem| problem.contains("for 8 days")));
        const GIB: u64 = 1 << 30;
        assert_eq!((long_log((9 * GIB, 10 * GIB), 0), long_log((4 * GIB, 10 * GIB), 2)), (None, None));
        let problem = long_log((5 * GIB, 10 * GIB), 2).unwrap();
        assert!(problem.contains("5120 MiB") && problem.contains("10240 MiB (--max-kept-log)"), "{problem}");
        assert_eq!(past_log(&[]), None);
        assert!(past_log(&["kv.2.0".to_owned()]).is_some_and(|problem| problem.ends_with("1 groups, such as kv.2.0")));
    }
}
