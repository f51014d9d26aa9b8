//! Describes the cluster's backups, and the schedules that have problems. `now` is in ms since 1970.

use std::time::Duration;

use dist_agent_api::bodies::{BackupSchedule, BackupStatus, LastBackup, Problem, Severity};
use dist_agent_api::time::time_text;
use dist_agent_api::{Location, uptime};
use dist_agent_core::quotas::state::{Backups, Schedule, StoredBackup};
use rafted_value::LogTime;

use crate::problems::BuildProblem as _;

/// The number of removals in a row that may fail without an alarm.
const ALLOWED_FAILED_REMOVALS: u64 = 2;

pub(super) fn status(backups: &Backups, now: u64) -> BackupStatus {
    let shown = |backup: &StoredBackup| LastBackup {
        target: Location::new(&backup.target).to_string(),
        moment: time_text(backup.moment),
        age_ms: now.saturating_sub(backup.moment),
        unsaved_agents: backup.unsaved_agents,
    };
    let schedules = backups.schedules.iter().map(|schedule| BackupSchedule {
        target: Location::new(&schedule.target).to_string(),
        every_ms: schedule.every_ms,
        last: schedule.last.as_ref().map(shown),
        deadline: time_text(schedule.deadline()),
    });
    BackupStatus { schedules: schedules.collect(), last: backups.last.as_ref().map(shown) }
}

pub(super) fn problems(backups: &Backups, now: u64) -> Vec<Problem> {
    let late = backups.schedules.iter().filter(|schedule| now > schedule.deadline());
    let growing = backups.schedules.iter().filter(|schedule| schedule.failed_removals > ALLOWED_FAILED_REMOVALS);
    late.map(overdue).chain(backups.schedules.iter().filter_map(incomplete)).chain(growing.map(not_removed)).collect()
}

fn overdue(schedule: &Schedule) -> Problem {
    let (target, every) =
        (&Location::new(&schedule.target).to_string(), uptime(Duration::from_millis(schedule.every_ms)));
    let found = match &schedule.last {
        Some(last) => format!("the last recorded one is of {}", time_text(last.moment)),
        None => format!("none was recorded since the schedule began at {}", time_text(schedule.waits_since)),
    };
    let message = format!(
        "{target} should get a backup every {every}, but {found}. Check that `ctl backups run` is running, and read \
         its log. If you have stopped it for good, run `ctl backups end-schedule {target:?}`"
    );
    Problem::new(Severity::Warning, "backup_overdue", target, message)
        .since(LogTime::from_millis(schedule.deadline()).into())
}

fn incomplete(schedule: &Schedule) -> Option<Problem> {
    let StoredBackup { target, unsaved_agents, .. } = schedule.last.as_ref().filter(|last| last.unsaved_agents > 0)?;
    let target = &Location::new(target).to_string();
    let message = format!(
        "the last backup in {target} cannot restore {unsaved_agents} of the agents. The log of `ctl backups run` names \
         them: shrink their states, or drop their dead letters"
    );
    Some(Problem::new(Severity::Warning, "backup_incomplete", target, message))
}

fn not_removed(schedule: &Schedule) -> Problem {
    let Schedule { target, failed_removals, .. } = schedule;
    let target = &Location::new(target).to_string();
    let message = format!(
        "the removal of old backups has failed {failed_removals} times in a row, so {target} grows, and keeps erased \
         data. The log of `ctl backups run` has the cause, such as a missing permission, or a time that could mean \
         months"
    );
    Problem::new(Severity::Warning, "backup_not_removed", target, message)
}
