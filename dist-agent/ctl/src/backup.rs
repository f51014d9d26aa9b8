//! `ctl backup`: saves all user data to a file, block by block.

pub(crate) mod source;
pub(crate) mod report;
mod progress;

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use dist_agent_api::bodies::{BackupQuery, Detail};
use dist_agent_api::headers::NEXT_CURSOR;
use dist_agent_api::{Code, rfc3339, routes};
use dist_agent_client::Request;
use dist_agent_core::agents::{self, MAX_RESTORED_BYTES};
use dist_agent_core::node_support::backup::{self, Block};
use dist_agent_core::node_support::text_file::FileError;
use dist_agent_dev::signals;
use serde_json::json;

pub(super) use self::progress::{Counts, Progress};
use super::load::with_suffix;
use super::requests::Answered;
use super::syncing::{SyncingWriter, sync};
use super::{Answer, Client, CtlError};

/// How long a backup retries one block after errors, for instance while a node restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of attempts at a backup to a file. A new attempt is needed if a shard loses its *checkpoint*, the
/// copy of its data that the backup reads.
const MAX_BEGINNINGS: u32 = 3;

/// The pause before each retry.
const PAUSE: Duration = Duration::from_millis(500);

/// An error that a node has sent is printed once its retries have taken this long.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// The options of a backup.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted<'a> {
    /// The keyspaces to leave out.
    pub(super) without: &'a [String],
    /// Whether the shards may be paused, so that all of them are saved as of the same moment.
    pub(super) pauses: bool,
}

/// The content of a finished backup.
#[derive(Debug, Default)]
struct Saved {
    /// The time of the backup in ms since 1970, if all shards were saved as of the same moment.
    moment: Option<u64>,
    counts: Counts,
    /// The number of idempotency keys, if the cluster can save them. All numbered keys of one client count as one.
    requests: Option<u64>,
    /// The agents that are too large to be restored, each with the reason.
    too_large: Vec<String>,
}

/// Writes a backup. If the backup goes to standard output, prints the summary on standard error, and returns `None`.
pub(super) fn save(client: &Client, file: &Path, wanted: Wanted<'_>) -> Result<Option<Answer>, CtlError> {
    let location = file.to_string_lossy();
    if crate::store::is_url(&location) {
        return Err(CtlError::Input(format!(
            "`ctl backup` writes a local file, but {location} is a URL: for a bucket, use `ctl backups add \
             s3://BUCKET/PREFIX`"
        )));
    }
    if let Some(slip) = dist_agent_core::node_support::location::slip(file) {
        report::warn(&slip);
    }
    let failed = |error: io::Error| file_error(file, &error);
    let output = own_output(file).map_err(failed)?;
    let is_output = output.is_some();
    let stream = if is_output { output } else { stream(file).map_err(failed)? };
    let Saved { moment, counts, requests, too_large } = match stream {
        Some(stream) => write(client, file, stream, wanted)?,
        None => {
            let file = resolve_links(file);
            replace(client, &file, wanted).inspect(|saved| report_file(client, &file, saved))?
        }
    };
    let (name, moment, without) = (file.display().to_string(), moment.map(time_text), wanted.without);
    let json = json!({
        "file": name, "saved": counts, "too_large": too_large, "without": without, "moment": moment,
        "idempotency_keys": requests,
    });
    let mut text = format!("{} are in {name}", counts.text());
    text += &match (moment, wanted.pauses) {
        (Some(time), _) => format!(", as they were at {time}\n"),
        (None, false) => "\nthe shards were read at different moments, because of --no-pause\n".to_owned(),
        (None, true) => {
            "\nthe shards were read at different moments, because the cluster has not finished its upgrade \
                         to this version: see `ctl upgrade`\n"
                .to_owned()
        }
    };
    if requests.is_none() && counts.keyspaces > 0 {
        text += "idempotency keys are left out until the cluster has finished its upgrade: see `ctl upgrade status`\n";
    }
    if !without.is_empty() {
        text += &format!("left out because of --without: {}\n", without.join(", "));
    }
    let failure = (!too_large.is_empty()).then(|| CtlError::NotRestorable(too_large.join("; ")));
    if is_output {
        eprint!("{text}");
        return failure.map_or(Ok(None), Err);
    }
    Ok(Some(Answer { json, text, failure }))
}

/// Returns a handle to standard output if `file` refers to it, as `/dev/stdout` does. The backup must then use this
/// handle instead of the path. Standard output may be redirected to a file with earlier content, and writing by path
/// would replace that file.
#[cfg(unix)]
fn own_output(file: &Path) -> io::Result<Option<File>> {
    use std::os::{fd::AsFd as _, unix::fs::MetadataExt as _};
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let (own, named) = (output.metadata()?, fs::metadata(file));
    let is_it = named.is_ok_and(|named| (named.dev(), named.ino()) == (own.dev(), own.ino()));
    Ok(is_it.then_some(output))
}

/// On systems other than Unix, no path refers to standard output.
#[cfg(not(unix))]
fn own_output(_file: &Path) -> io::Result<Option<File>> {
    Ok(None)
}

/// Opens `file` for direct writing if it is a pipe, a device or another special file. Returns `None` if it is a regular
/// file, or does not exist.
fn stream(file: &Path) -> io::Result<Option<File>> {
    match fs::metadata(file) {
        Ok(found) if !found.is_file() => OpenOptions::new().write(true).open(file).map(Some),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(None),
    }
}

/// Follows symbolic links to their target, which need not exist. This function never meets a cycle of links, because
/// [`stream`] runs first and fails on a cycle.
fn resolve_links(file: &Path) -> PathBuf {
    let mut file = file.to_path_buf();
    while let Ok(target) = fs::read_link(&file) {
        file.pop();
        file.push(target);
    }
    file
}

/// Writes the backup to a temporary file, and then renames it to `file`. So `file` never contains a partial backup.
fn replace(client: &Client, file: &Path, wanted: Wanted<'_>) -> Result<Saved, CtlError> {
    // Two backups to the same file must not share the temporary file. In containers, they may have the same process id.
    let partial = with_suffix(file, &format!(".{:08x}.partial", RandomState::new().hash_one(()) as u32));
    let failed = |error: io::Error| file_error(&partial, &error);
    let unfinished = partial.clone();
    signals::before_end(move || drop(fs::remove_file(unfinished))).map_err(failed)?;
    let attempt = || write(client, &partial, create_private(&partial).map_err(failed)?, wanted);
    let mut saved = attempt();
    for _ in 1..MAX_BEGINNINGS {
        let Err(CtlError::Refused { detail: Some(Detail::BackUpAgain), message, .. }) = &saved else { break };
        eprintln!("the backup begins again after this error: {message}");
        saved = attempt();
    }
    let saved = saved.and_then(|saved| {
        fs::rename(&partial, file).map_err(|error| file_error(file, &error))?;
        Ok(saved)
    });
    saved.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Makes the file's new name durable, and then reports the backup to the cluster. A backup to a stream is never
/// reported, because its reader may still fail to store it.
fn report_file(client: &Client, file: &Path, saved: &Saved) {
    let synced = std::path::absolute(file).and_then(|file| {
        // Only Unix can open a folder.
        if let Some(folder) = file.parent().filter(|_| cfg!(unix)) {
            sync(&File::open(folder)?)?;
        }
        Ok(file)
    });
    let stored = report::Stored { moment: saved.moment, is_full: true, unsaved_agents: saved.too_large.len() };
    match synced {
        Ok(file) => report::stored(client, &file.to_string_lossy(), stored),
        Err(error) => report::warn(&format!(
            "the folder of {} cannot be synced: {error}. A power failure may lose this backup, so the cluster does not \
             record it. Run `sync`, or use another folder",
            file.display()
        )),
    }
}

/// Creates an empty file. On Unix, only its owner can read it.
fn create_private(file: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true).truncate(true).open(file)
}

/// Writes all blocks.
fn write(client: &Client, path: &Path, out: File, wanted: Wanted<'_>) -> Result<Saved, CtlError> {
    let failed = |error: io::Error| file_error(path, &error);
    let mut out = BufWriter::new(SyncingWriter::new(out));
    out.write_all(&backup::head()).map_err(failed)?;
    let (mut saved, mut progress) = (Saved::default(), Progress::new("saved"));
    let get = |cursor: Option<&str>, (moment, idempotency): (bool, bool)| {
        let without = Some(wanted.without.join(",")).filter(|names| !names.is_empty());
        let call = routes::BACKUP.at(&[]).query(&BackupQuery {
            cursor: cursor.map(str::to_owned),
            without,
            moment,
            idempotency,
        });
        retry_for(RETRY_TIMEOUT, || client.send(Request::of(&call)))
    };
    let mut first = get(None, (wanted.pauses, true));
    // Older nodes refuse the parameters that they do not know.
    for fewer in [(wanted.pauses, false), (false, false)] {
        if let Err(CtlError::Refused { code: Some(Code::InvalidRequest), .. }) = first {
            first = get(None, fewer);
        }
    }
    let mut answered = first?;
    loop {
        let Answered { headers, mut body, .. } = answered;
        let block = Block::from_bytes(&body).map_err(|error| file_error(Path::new("a node's answer"), &error))?;
        if let Block::Moment { time } = block {
            saved.moment = Some(time);
        }
        if let Block::Agents { agents, .. } = &block {
            let large = agents.iter().filter(|(_, cell)| cell.is_empty() || cell.len() > MAX_RESTORED_BYTES);
            saved.too_large.extend(large.map(|(key, cell)| format!("{key}: {}", agents::too_large(cell.len()))));
        }
        if let Block::Requests { requests, .. } = &block {
            *saved.requests.get_or_insert(0) += requests.iter().count() as u64;
            // Leave out an empty block, so that older programs can read a backup without idempotency keys.
            if requests.0.is_empty() {
                body.clear();
            }
        }
        saved.counts.add(&block, None);
        progress.add(&block, body.len());
        out.write_all(&body).map_err(failed)?;
        if block == Block::End {
            break;
        }
        let next = headers.get(NEXT_CURSOR).and_then(|next| next.to_str().ok());
        let next =
            next.ok_or_else(|| file_error(Path::new("a node's answer"), &"the next block's cursor is missing"))?;
        answered = get(Some(next), (false, false))?;
    }
    let file = out.into_inner().map_err(|error| failed(error.into_error()))?.file;
    sync(&file).map_err(failed)?;
    Ok(saved)
}

/// Retries a request after temporary errors, for up to `timeout` from the first error. It is safe to fetch or send a
/// block again, even if the outcome of the last attempt is unknown.
pub(super) fn retry_for<T>(timeout: Duration, mut send: impl FnMut() -> Result<T, CtlError>) -> Result<T, CtlError> {
    let (mut since, mut is_reported) = (None, false);
    loop {
        let error = match send() {
            Err(error) if is_temporary(&error) => error,
            result => return result,
        };
        let waited = since.get_or_insert_with(Instant::now).elapsed();
        if waited >= timeout {
            return Err(error);
        }
        if !is_reported && (waited >= REPORT_AFTER || matches!(error, CtlError::NoNode { answered: false, .. })) {
            // On a terminal, a progress bar may occupy the current line.
            let start = if io::stderr().is_terminal() { "\n" } else { "" };
            eprintln!("{start}retrying for up to {timeout:?} after this error: {error}");
            is_reported = true;
        }
        thread::sleep(PAUSE);
    }
}

fn is_temporary(error: &CtlError) -> bool {
    match error {
        CtlError::NoNode { .. } => true,
        CtlError::Refused { code: Some(Code::Overloaded | Code::UnknownOutcome), .. } => true,
        CtlError::Refused { detail, .. } => *detail == Some(Detail::NotPaused),
        _ => false,
    }
}

/// Formats a time that is given in ms since 1970.
pub(super) fn time_text(millis: u64) -> String {
    rfc3339(UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap_or(UNIX_EPOCH))
}

pub(super) fn file_error(path: &Path, reason: &dyn std::fmt::Display) -> CtlError {
    FileError::new(path, reason).into()
}

#[cfg(test)]
mod tests {
    use dist_agent_client::{Kind, Problem};

    use super::super::requests::failed;
    use super::*;

    #[test]
    fn a_backup_is_retried_if_the_shards_could_not_be_paused() {
        let problem = Problem::new(Kind::Refused, "localhost:8101", "wrong_state", String::new());
        let wrong_state = |detail| failed(Problem { status: Some(409), detail: Some(detail), ..problem.clone() }, None);
        assert!(is_temporary(&wrong_state(Detail::NotPaused)));
        assert!(!is_temporary(&wrong_state(Detail::BackUpAgain)));
    }
}
