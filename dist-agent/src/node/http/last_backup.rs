//! The routes by which a backup job reports its schedule and its backups. Only the job knows when a backup is stored.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::bodies::{EndBackupSchedule, RecordBackup, ScheduleBackups};
use dist_agent_api::{Code, Location};
use dist_agent_core::agents::Saver;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::quotas::state::{BackupStep, MAX_SCHEDULES, StoredBackup};

use super::Shared;
use super::request::{Options, from_json};

/// The longest path that Linux accepts.
const MAX_TARGET_BYTES: usize = 4_096;

/// About a hundred years.
const MAX_EVERY_MS: u64 = 36_500 * 86_400_000;

pub(super) async fn stored(
    State(shared): State<Shared>,
    options: Options,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let RecordBackup { target, moment_ms, full, unsaved_agents } = from_json(&body)?;
    let backup = StoredBackup { target: checked(&target)?, moment: moment_ms.unwrap_or(u64::MAX), unsaved_agents };
    let step = BackupStep::Stored { backup, is_full: full };
    Saver::new(&shared.serving()?.agents).change_backups(step, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn schedule(
    State(shared): State<Shared>,
    options: Options,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let ScheduleBackups { target, every_ms, failed_removals } = from_json(&body)?;
    if !(1..=MAX_EVERY_MS).contains(&every_ms) {
        return Err(ApiError::invalid(format!("every_ms is {every_ms}: use 1 to {MAX_EVERY_MS}")));
    }
    let step = BackupStep::Schedule { target: checked(&target)?, every_ms, failed_removals };
    if Saver::new(&shared.serving()?.agents).change_backups(step, options.timeout()).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    let target = Location::new(target);
    let message = format!(
        "{target:?} gets no schedule, because the cluster has the maximum of {MAX_SCHEDULES}: end one with \
         `ctl backups end-schedule`"
    );
    Err(ApiError::new(Code::WrongState, message))
}

pub(super) async fn end_schedule(
    State(shared): State<Shared>,
    options: Options,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let EndBackupSchedule { target } = from_json(&body)?;
    let step = BackupStep::EndSchedule(checked(&target)?);
    if Saver::new(&shared.serving()?.agents).change_backups(step, options.timeout()).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    let message = format!("{:?} has no schedule: give the repository as `ctl status` shows it", Location::new(target));
    Err(ApiError::new(Code::NotFound, message))
}

fn checked(target: &str) -> Result<String, ApiError> {
    match target.len() {
        1..=MAX_TARGET_BYTES => Ok(target.to_owned()),
        bytes => Err(ApiError::invalid(format!("the target has {bytes} bytes: use 1 to {MAX_TARGET_BYTES}"))),
    }
}
