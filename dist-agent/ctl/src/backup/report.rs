//! Reports schedules and stored backups to the cluster, and shows the cluster's record of them.
//!
//! A failed report is only a warning, because a cluster that cannot write needs its backups most.

use std::time::Duration;

use dist_agent_api::bodies::{BackupStatus, EndBackupSchedule, LastBackup, RecordBackup, ScheduleBackups};
use dist_agent_api::uptime;
use dist_agent_api::{Location, routes};
use dist_agent_dev::table::for_terminal;

use crate::{Answer, Client, CtlError};

/// A backup that is complete and durable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stored {
    /// The time of the data in ms since 1970, if all shards were saved as of the same moment.
    pub(crate) moment: Option<u64>,
    pub(crate) is_full: bool,
    pub(crate) unsaved_agents: usize,
}

/// Announces regular backups. Call this before each attempt, because the cluster may be new.
pub(crate) fn schedule(client: &Client, target: &str, every: Duration, failed_removals: u64) {
    let every_ms = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
    let body = ScheduleBackups { target: target.to_owned(), every_ms, failed_removals };
    if let Err(error) = client.ask(&routes::SCHEDULE_BACKUPS.at(&[]).json(&body)) {
        warn(&format!("the schedule could not be reported to the cluster: {error}"));
    }
}

/// Makes a restored cluster expect the backups of the job that has written `target`, unless it expects others.
pub(crate) fn expect_job(client: &Client, target: &str, every_ms: Option<u64>) {
    let status = client.ask(&routes::HEALTH.at(&[])).ok().and_then(|health| health.body.backups);
    let has_own = status.is_some_and(|status| !status.schedules.is_empty());
    if let Some(every_ms) = every_ms.filter(|_| !has_own) {
        schedule(client, target, Duration::from_millis(every_ms), 0);
    }
}

/// Reports a backup in the file or repository `target`.
pub(crate) fn stored(client: &Client, target: &str, backup: Stored) {
    let body = RecordBackup {
        target: target.to_owned(),
        moment_ms: backup.moment,
        full: backup.is_full,
        unsaved_agents: backup.unsaved_agents as u64,
    };
    if let Err(error) = client.ask(&routes::RECORD_BACKUP.at(&[]).json(&body)) {
        warn(&format!("the backup is stored, but `ctl status` may still show an older one: {error}"));
    }
}

/// `ctl backups end-schedule`.
pub(crate) fn end_schedule(client: &Client, target: &str) -> Result<Answer, CtlError> {
    client.ask(&routes::END_BACKUP_SCHEDULE.at(&[]).json(&EndBackupSchedule { target: target.to_owned() }))?;
    let target = Location::new(target);
    Ok(Answer::message(format!("the cluster expects no more backups in {target}, unless a job for it still runs")))
}

/// Returns the lines for `ctl status`.
pub(crate) fn status_text(status: Option<&BackupStatus>) -> String {
    let Some(status) = status else {
        return "Last backup: unknown; this needs a majority of the nodes\n".to_owned();
    };
    let place = status.last.as_ref().map(|last| format!(", in {}", last.target)).unwrap_or_default();
    let mut text = format!("Last backup: {}{place}\n", backup_text(status.last.as_ref()));
    for schedule in &status.schedules {
        let (every, last) = (uptime(Duration::from_millis(schedule.every_ms)), backup_text(schedule.last.as_ref()));
        text += &format!("Schedule: every {every} to {}, last: {last}\n", schedule.target);
    }
    text
}

fn backup_text(backup: Option<&LastBackup>) -> String {
    let Some(backup) = backup else { return "none recorded".to_owned() };
    let time = format!("{} ({} ago)", backup.moment, uptime(Duration::from_millis(backup.age_ms)));
    match backup.unsaved_agents {
        0 => time,
        count => format!("{time}, without {count} of the agents"),
    }
}

pub(super) fn warn(message: &str) {
    eprintln!("warning: {}", for_terminal(message));
}
