//! `ctl backup` and `ctl restore`: save all user data to a file, and restore it from that file. Both work block by
//! block.

pub(super) mod offline;

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use dist_agent_dev::client::escaped;
use dist_agent_dev::signals;
use serde::Serialize;
use serde_json::json;
use ureq::http::Method;

use super::requests::Answered;
use super::{Answer, Client, CtlError};
use crate::agents::{self, MAX_RESTORED_BYTES};
use crate::node::backup::{self, BLOCK_HEAD_BYTES, Block, FormatError, HEAD_BYTES};
use crate::node::cli::table::strings;
use crate::node::settings::toml_file::FileError;

/// How long a backup retries one block after errors, for instance while a node restarts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before each retry.
const PAUSE: Duration = Duration::from_millis(500);

/// How often the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The HTTP header that holds the cursor of the next block.
const NEXT_CURSOR: &str = "next-cursor";

/// The number of items of each kind.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
struct Counts {
    quotas: u64,
    keyspaces: u64,
    keys: u64,
    agents: u64,
}

/// The sum of the nodes' answers to the blocks of a backup.
#[derive(Debug, Default)]
struct Totals {
    restored: Counts,
    /// The items that already existed, and were left unchanged.
    kept: Counts,
    /// The number of keys that have expired since the backup.
    expired: u64,
    /// The items that cannot be restored, each with the reason.
    failed: Vec<String>,
}

/// Writes a backup. If the backup goes to standard output, prints the summary on standard error, and returns `None`.
pub(super) fn save(client: &Client, file: &Path, without: &[String]) -> Result<Option<Answer>, CtlError> {
    let failed = |error: io::Error| file_error(file, &error);
    let output = own_output(file).map_err(failed)?;
    let is_output = output.is_some();
    let stream = if is_output { output } else { stream(file).map_err(failed)? };
    let (counts, too_large) = match stream {
        Some(stream) => write(client, file, stream, without)?,
        None => replace(client, &resolve_links(file), without)?,
    };
    let json = json!({"file": file.display().to_string(), "saved": counts, "too_large": too_large, "without": without});
    let mut text = format!("{} are in {}\n", counts.text(), file.display());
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

/// Returns a handle to standard output if `file` is a path to standard output, such as `/dev/stdout`. The handle
/// matters if standard output is redirected to a regular file. Writing through the handle preserves that file's
/// existing content, whereas creating the file anew by its path would discard the content.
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
fn replace(client: &Client, file: &Path, without: &[String]) -> Result<(Counts, Vec<String>), CtlError> {
    let mut partial = OsString::from(file);
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    let failed = |error: io::Error| file_error(&partial, &error);
    let unfinished = partial.clone();
    signals::before_end(move || drop(fs::remove_file(unfinished))).map_err(failed)?;
    let out = File::create(&partial).map_err(failed)?;
    let saved = write(client, &partial, out, without).and_then(|saved| {
        fs::rename(&partial, file).map_err(|error| file_error(file, &error))?;
        Ok(saved)
    });
    saved.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Writes all blocks. Returns the counts of saved items, and a list of the agents that are too large to be restored.
fn write(client: &Client, path: &Path, out: File, without: &[String]) -> Result<(Counts, Vec<String>), CtlError> {
    let failed = |error: io::Error| file_error(path, &error);
    let mut out = BufWriter::new(out);
    out.write_all(&backup::head()).map_err(failed)?;
    let (mut counts, mut progress) = (Counts::default(), Progress::new("saved"));
    // Older nodes refuse the parameter `without`, so send it only if it is needed.
    let (first_path, separator) = match without {
        [] => ("/v1/backup".to_owned(), '?'),
        names => (format!("/v1/backup?without={}", escaped(&names.join(","))), '&'),
    };
    let (mut next_path, mut too_large) = (first_path.clone(), Vec::new());
    loop {
        let Answered { headers, body, .. } = retry_for(RETRY_TIMEOUT, || client.send(&Method::GET, &next_path, None))?;
        let block = Block::from_bytes(&body).map_err(|error| file_error(Path::new("a node's answer"), &error))?;
        if let Block::Agents { agents, .. } = &block {
            let large = agents.iter().filter(|(_, cell)| cell.is_empty() || cell.len() > MAX_RESTORED_BYTES);
            too_large.extend(large.map(|(key, cell)| format!("{key}: {}", agents::too_large(cell.len()))));
        }
        counts.add(&block, None);
        progress.print_if_due(&counts);
        out.write_all(&body).map_err(failed)?;
        if block == Block::End {
            break;
        }
        let next = headers.get(NEXT_CURSOR).and_then(|next| next.to_str().ok());
        let next =
            next.ok_or_else(|| file_error(Path::new("a node's answer"), &"the next block's cursor is missing"))?;
        next_path = format!("{first_path}{separator}cursor={next}");
    }
    let file = out.into_inner().map_err(|error| failed(error.into_error()))?;
    match file.sync_all() {
        // A pipe has nothing to sync.
        Err(error) if error.kind() != io::ErrorKind::InvalidInput => Err(failed(error)),
        _ => Ok((counts, too_large)),
    }
}

/// Checks which parts of a backup the cluster can restore. Nothing is written.
pub(super) fn dry_run(client: &Client, file: &Path) -> Result<Answer, CtlError> {
    send_all(client, file, "/v1/restore?check=true", "checked").map(checked)
}

/// The answer of a check or a dry run.
fn checked(Totals { restored: restorable, expired, failed, .. }: Totals) -> Answer {
    let json = json!({"restorable": restorable, "expired": expired, "failed": failed});
    let text = format!("{} can be restored\n{}", restorable.text(), expired_text(expired));
    let failure = (!failed.is_empty()).then(|| CtlError::NotRestorable(failed.join("; ")));
    Answer { json, text, failure }
}

/// Restores a backup. An interrupted restore can be repeated: agents and keys that were already restored are either
/// kept, or overwritten with the same data.
pub(super) fn restore(client: &Client, file: &Path, replace: bool) -> Result<Answer, CtlError> {
    let Totals { restored, kept, expired, failed } =
        send_all(client, file, &format!("/v1/restore?replace={replace}"), "restored")?;
    let json = json!({"restored": restored, "kept": kept, "expired": expired, "failed": failed});
    let mut text = format!("{} are restored\n{}", restored.text(), expired_text(expired));
    if kept != Counts::default() {
        text += &format!("{} already existed and were kept: use --replace to overwrite them\n", kept.text());
    }
    let failure = (!failed.is_empty()).then(|| CtlError::NotRestored(failed.join("; ")));
    Ok(Answer { json, text, failure })
}

fn expired_text(keys: u64) -> String {
    if keys == 0 { String::new() } else { format!("{keys} keys have expired since the backup, and are left out\n") }
}

/// Validates the whole file first, and then sends each block to the HTTP endpoint `path`.
fn send_all(client: &Client, file: &Path, path: &str, done: &'static str) -> Result<Totals, CtlError> {
    for_each_block(file, |_, _| Ok(()))?;
    let (mut totals, mut progress) = (Totals::default(), Progress::new(done));
    for_each_block(file, |block, bytes| {
        let send = || client.send(&Method::POST, path, Some(("application/octet-stream", bytes)));
        let answer = retry_for(client.timeout, send)?.json()?;
        totals.restored.add(block, answer["restored"].as_u64());
        totals.kept.add(block, answer["kept"].as_u64());
        totals.expired += answer["expired"].as_u64().unwrap_or(0);
        totals.failed.extend(strings(&answer["failed"]));
        progress.print_if_due(&totals.restored);
        Ok(())
    })?;
    Ok(totals)
}

/// Reads a backup file, and calls `take` for each block except the end marker. An error about a block includes the
/// block's byte offset.
fn for_each_block(file: &Path, mut take: impl FnMut(&Block, &[u8]) -> Result<(), CtlError>) -> Result<(), CtlError> {
    let mut input = BufReader::new(File::open(file).map_err(|error| file_error(file, &error))?);
    let mut at = 0;
    let wrong = |at: usize, error: &dyn std::fmt::Display| file_error(file, &format!("from byte {at} on, {error}"));
    let mut bytes = vec![0; HEAD_BYTES];
    input.read_exact(&mut bytes).map_err(|_| file_error(file, &FormatError::NoBackup))?;
    backup::check_head(&bytes).map_err(|error| file_error(file, &error))?;
    loop {
        at += bytes.len();
        let cut = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => wrong(at, &"the file is cut off: the backup is incomplete"),
            _ => file_error(file, &error),
        };
        let mut head = [0; BLOCK_HEAD_BYTES];
        input.read_exact(&mut head).map_err(cut)?;
        let length = backup::block_bytes(head).map_err(|error| wrong(at, &error))?;
        bytes = vec![0; BLOCK_HEAD_BYTES + length];
        bytes[..BLOCK_HEAD_BYTES].copy_from_slice(&head);
        input.read_exact(&mut bytes[BLOCK_HEAD_BYTES..]).map_err(cut)?;
        let block = Block::from_bytes(&bytes).map_err(|error| wrong(at, &error))?;
        if block == Block::End {
            return Ok(());
        }
        take(&block, &bytes)?;
    }
}

/// Retries a request after temporary errors, for up to `timeout`. It is safe to fetch or send a block again,
/// even if the outcome of the last attempt is unknown.
fn retry_for(timeout: Duration, mut send: impl FnMut() -> Result<Answered, CtlError>) -> Result<Answered, CtlError> {
    let is_temporary = |error: &CtlError| match error {
        CtlError::NoNode { .. } => true,
        CtlError::Refused { code, .. } => matches!(code.as_str(), "overloaded" | "unknown_outcome"),
        _ => false,
    };
    let since = Instant::now();
    loop {
        match send() {
            Err(error) if is_temporary(&error) && since.elapsed() < timeout => thread::sleep(PAUSE),
            result => return result,
        }
    }
}

fn file_error(path: &Path, reason: &dyn std::fmt::Display) -> CtlError {
    FileError::new(path, reason).into()
}

/// Prints the progress on standard error from time to time.
struct Progress {
    what: &'static str,
    printed_at: Instant,
}

impl Progress {
    fn new(what: &'static str) -> Self {
        Self { what, printed_at: Instant::now() }
    }

    fn print_if_due(&mut self, counts: &Counts) {
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{} so far: {}", self.what, counts.text());
            self.printed_at = Instant::now();
        }
    }
}

impl Counts {
    /// Adds `count` to the counter for the block's kind of items. If `count` is `None`, adds the number of items in the
    /// block.
    fn add(&mut self, block: &Block, count: Option<u64>) {
        let all = |length: usize| count.unwrap_or(length as u64);
        match block {
            Block::Quotas(quotas) => self.quotas += all(quotas.len()),
            Block::Keyspace { .. } => self.keyspaces += all(1),
            Block::Keys { keys, .. } => self.keys += all(keys.len()),
            Block::ExpiringKeys { keys, .. } => self.keys += all(keys.len()),
            Block::Agents { agents, .. } => self.agents += all(agents.len()),
            Block::End => {}
        }
    }

    fn text(&self) -> String {
        let Self { quotas, keyspaces, keys, agents } = self;
        format!("{quotas} quotas, {keyspaces} keyspaces, {keys} keys and {agents} agents")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(bytes: &[u8]) -> Result<usize, String> {
        let directory = tempfile::tempdir().unwrap();
        let (file, mut count) = (directory.path().join("backup"), 0);
        fs::write(&file, bytes).unwrap();
        let read = for_each_block(&file, |_, _| {
            count += 1;
            Ok(())
        });
        read.map(|()| count).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_is_read_completely_or_the_error_names_the_offset() {
        let keys = Block::Keys { keyspace: "k".into(), keys: vec![("a".into(), vec![7; 100])] }.to_bytes();
        let whole = [backup::head(), keys.clone(), keys, Block::End.to_bytes()].concat();
        assert_eq!(blocks(&whole), Ok(2));
        let second = HEAD_BYTES + (whole.len() - HEAD_BYTES - Block::End.to_bytes().len()) / 2;
        let mut damaged = whole.clone();
        damaged[second + 50] ^= 1;
        let error = blocks(&damaged).unwrap_err();
        assert!(error.contains(&format!("from byte {second} on")) && error.contains("checksum"), "{error}");
        for length in [whole.len() - 1, whole.len() - 9, second + 50, HEAD_BYTES] {
            let error = blocks(&whole[..length]).unwrap_err();
            assert!(error.contains("cut off"), "{length}: {error}");
        }
        for other in [&b""[..], b"PK", &whole[1..]] {
            assert!(blocks(other).unwrap_err().contains("not a dist-agent backup"));
        }
    }
}
