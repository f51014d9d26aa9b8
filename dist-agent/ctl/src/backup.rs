//! `ctl backup`: saves all user data to a file, block by block.

pub(crate) mod report;
mod progress;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, IntoInnerError, IsTerminal as _};
use std::path::{Path, PathBuf};

use dist_agent_api::time::time_text;
use dist_agent_api::{Location, has_credentials, slip};
use dist_agent_backup::saving::{self, Saved};
use dist_agent_backup::syncing::{SyncingWriter, sync};
use dist_agent_backup::{Error, file_error, store};
use dist_agent_dev::signals;
use serde_json::json;

pub(super) use self::progress::Progress;
use super::load::with_suffix;
use super::{Answer, Client, CtlError};

/// The maximum number of attempts at a backup to a file. A new attempt is needed if a shard loses its *checkpoint*, the
/// copy of its data that the backup reads.
const MAX_BEGINNINGS: u32 = 3;

/// Writes a backup. If the backup goes to standard output, prints the summary on standard error, and returns `None`.
pub(super) fn save(client: &Client, file: &Path, without: &[String]) -> Result<Option<Answer>, CtlError> {
    let location = Location::of_path(file);
    if store::is_url(location.expose()) || has_credentials(file) {
        return Err(CtlError::Input(format!(
            "`ctl backup` writes a local file, but {location} is a URL: for a bucket, use `ctl backups add \
             s3://BUCKET/PREFIX`"
        )));
    }
    let (is_dash, failed) = (file == Path::new("-"), |error: io::Error| file_error(file, &error));
    if let Some(slip) = slip(file).filter(|_| !is_dash) {
        report::warn(&slip);
    }
    if is_dash && io::stdout().is_terminal() {
        return Err(CtlError::Input("`-` is standard output, which is a terminal: redirect it, or give a file".into()));
    }
    let output = if is_dash { standard_output().map(Some) } else { own_output(file) }.map_err(failed)?;
    let is_output = output.is_some();
    let stream = if is_output { output } else { stream(file).map_err(failed)? };
    let Saved { moment, counts, requests, too_large } = match stream {
        Some(stream) => write(client, file, stream, without)?,
        None => {
            let file = resolve_links(file);
            replace(client, &file, without).inspect(|saved| report_file(client, &file, saved))?
        }
    };
    let name = if is_dash { "standard output".to_owned() } else { file.display().to_string() };
    let moment = moment.map(time_text);
    let json = json!({
        "file": name, "saved": counts, "too_large": too_large, "without": without, "moment": moment,
        "idempotency_keys": requests,
    });
    let mut text = format!("{} are in {name}", counts.text());
    text += &match moment {
        Some(time) => format!(", as they were at {time}\n"),
        None => "\nthe shards were read at different moments, because the nodes run an early release\n".to_owned(),
    };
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

fn standard_output() -> io::Result<File> {
    #[cfg(unix)]
    let handle = std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned();
    #[cfg(windows)]
    let handle = std::os::windows::io::AsHandle::as_handle(&io::stdout()).try_clone_to_owned();
    handle.map(File::from)
}

/// Returns a handle to standard output if `file` refers to it, as `/dev/stdout` does. The backup must then use this
/// handle instead of the path. Standard output may be redirected to a file with earlier content, and writing by path
/// would replace that file.
#[cfg(unix)]
fn own_output(file: &Path) -> io::Result<Option<File>> {
    use std::os::unix::fs::MetadataExt as _;
    let output = standard_output()?;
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
fn replace(client: &Client, file: &Path, without: &[String]) -> Result<Saved, Error> {
    // Two backups to the same file must not share the temporary file. In containers, they may have the same process id.
    let partial = with_suffix(file, &format!(".{:08x}.partial", dist_agent_dev::random::number() as u32));
    let failed = |error: io::Error| file_error(&partial, &error);
    let unfinished = partial.clone();
    signals::before_end(move || drop(fs::remove_file(unfinished))).map_err(failed)?;
    let attempt = || write(client, &partial, create_private(&partial).map_err(failed)?, without);
    let saved = until_complete("backup", attempt).and_then(|saved| {
        fs::rename(&partial, file).map_err(|error| file_error(file, &error))?;
        Ok(saved)
    });
    saved.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Reads the cluster, and begins again if it has lost the checkpoint. `what` names the work for the user.
pub(super) fn until_complete<T>(what: &str, attempt: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    let mut result = attempt();
    for _ in 1..MAX_BEGINNINGS {
        let Some(error) = result.as_ref().err().filter(|error| error.is_lost()) else { break };
        eprintln!("the {what} begins again after this error: {error}");
        result = attempt();
    }
    result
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
fn write(client: &Client, path: &Path, out: File, without: &[String]) -> Result<Saved, Error> {
    let (mut out, mut progress) = (BufWriter::new(SyncingWriter::new(out)), Progress::new("saved"));
    let show = &mut |block: &_, bytes| progress.add(block, bytes);
    let saved = client.with_nodes(|nodes| saving::write_file(nodes, (path, &mut out), without, show))?;
    let synced = out.into_inner().map_err(IntoInnerError::into_error).and_then(|out| sync(&out.file));
    synced.map_err(|error| file_error(path, &error))?;
    Ok(saved)
}
