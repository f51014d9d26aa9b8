//! `ctl load`: sends the commands in a file of JSON lines, so that each line runs once.
//!
//! ```text
//!   check all lines --> read a chunk --> choose lines --> save the progress --> send a request
//!                            ^                 ^                                      |
//!                            +-----------------+------- note the outcomes <-----------+
//! ```
//!
//! A line is *unsure* from the time it is sent until its outcome is saved. If the user runs an interrupted load again,
//! the load sends the unsure lines again, with the same idempotency keys. A line may specify its own idempotency key.
//! Otherwise, the key consists of the line's number and a random name that identifies the load.
//!
//! If the user runs a finished load again, it repeats only the failed lines that have their own keys, as those of a
//! data fix do. Such a key forgets refusals, and lets its line run once, even if the user has also loaded it from
//! another file.

mod bar;
mod chunk;
mod progress;
mod lines;

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dist_agent_api::{Code, routes};
use dist_agent_client::{Kind, Request, Waits};
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::text_file::FileError;
use dist_agent_dev::signals;
use serde_json::json;
use serde_json::value::RawValue;

use self::bar::Bar;
use self::chunk::Chunk;
use self::lines::{Contents, Lines};
use self::progress::Progress;
use super::requests::failed;
use super::{Answer, Client, CtlError};
use crate::arguments::{LoadArgs, Unsure};

/// The pause after a request in which no line got an outcome.
const PAUSE: Duration = Duration::from_millis(100);

/// The timeout of the first request. It is short, so that the load soon switches to another node if one hangs.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest timeout of a request. It must be shorter than [`KEEP_MARGIN`], so that the idempotency keys outlast the
/// request.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An unsure line is repeated only while its idempotency key has at least this much time left. The margin is needed
/// because a key may expire up to a minute early.
const KEEP_MARGIN: Duration = Duration::from_secs(90);

/// The maximum number of line numbers in one message.
const MAX_LISTED_LINES: usize = 20;

struct Load<'a> {
    client: &'a Client,
    args: &'a LoadArgs,
    progress_file: PathBuf,
    progress: Progress,
    bar: Bar,
    /// The timeout of the next request; see [`Load::adapt_timeout`].
    request_timeout: Duration,
}

pub(super) fn run(client: &Client, args: &LoadArgs) -> Result<Answer, CtlError> {
    check_name("quota", &args.quota).map_err(|error| CtlError::Input(error.to_string()))?;
    let path = args.file.as_path();
    let (file, original) = open(path)?;
    let contents = lines::check(path, &file, &args.quota)?;
    let progress_file = args.progress.clone().unwrap_or_else(|| with_suffix(path, ".progress"));
    let mut progress = Progress::read_or_begin(&progress_file, args, &contents)?;
    progress.repeat_failures(&contents);
    let earlier = progress.finished();
    signals::install().map_err(|error| CtlError::Load(format!("signals cannot be handled: {error}")))?;
    let bar = Bar::new(earlier, contents.commands);
    let mut load = Load { client, args, progress_file, progress, bar, request_timeout: FIRST_REQUEST_TIMEOUT };
    let mut lines = Lines::new(path, &file)?;
    lines.skip_through(load.progress.finished_through)?;
    loop {
        let mut chunk = Chunk::read(&mut lines, &load.progress, &args.quota, args.keep)?;
        check_unchanged(path, &file, &original)?;
        if chunk.is_empty() {
            return Ok(load.summary(&contents, earlier));
        }
        let sent = load.send_chunk(&mut chunk);
        load.save(&chunk)?;
        sent?;
    }
}

/// Opens the file, and locks it against a second load.
fn open(path: &Path) -> Result<(File, Metadata), FileError> {
    let error = |error| FileError::new(path, error);
    if path == Path::new("-") || !std::fs::metadata(path).map_err(error)?.is_file() {
        return Err(FileError::new(path, "a load reads its lines more than once: save them in a regular file"));
    }
    let file = File::open(path).map_err(error)?;
    // Ignore other errors, because some network file systems cannot lock a file that is open only for reading.
    #[cfg(unix)]
    if rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)
        == Err(rustix::io::Errno::WOULDBLOCK)
    {
        return Err(FileError::new(path, "another process is loading this file: wait until it has ended"));
    }
    let metadata = file.metadata().map_err(error)?;
    Ok((file, metadata))
}

fn check_unchanged(path: &Path, file: &File, original: &Metadata) -> Result<(), FileError> {
    let now = file.metadata().map_err(|error| FileError::new(path, error))?;
    if (now.len(), now.modified().ok()) == (original.len(), original.modified().ok()) {
        return Ok(());
    }
    Err(FileError::new(path, "it was changed during the load: undo the change, and run the command again"))
}

/// The advice that is printed if a node rejects the retry of a line.
const MAY_HAVE_RUN: &str = "an earlier attempt may have run this line, so check its agent before you load it again";

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

/// The wall clock's time in seconds. Unlike `Instant`, it is valid across processes, and runs while a machine sleeps.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl Load<'_> {
    /// Sends requests until each line of the chunk has an outcome.
    fn send_chunk(&mut self, chunk: &mut Chunk) -> Result<(), CtlError> {
        let mut advanced_at = Instant::now();
        self.settle_forgotten(chunk, self.args.unsure)?;
        while !chunk.is_finished() {
            if signals::interrupted() {
                return Err(self.stopped("it was interrupted"));
            }
            self.settle_forgotten(chunk, None)?;
            let (before, began) = (self.finished(), Instant::now());
            let obstacle = self.send_request(chunk)?;
            self.adapt_timeout(began.elapsed(), self.finished() > before);
            self.bar.draw(self.finished());
            if self.finished() > before {
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() < self.client.timeout {
                thread::sleep(PAUSE);
            } else {
                let (timeout, obstacle) = (self.client.timeout, obstacle.unwrap_or_default());
                return Err(self.stopped(&format!("no line could run for {timeout:?} (--timeout): {obstacle}")));
            }
        }
        Ok(())
    }

    /// Adapts the timeout to the cluster's speed. The timeout doubles after a slow request in which no line got an
    /// outcome, so that the load can advance even on a slow cluster. It is halved after a fast request in which at
    /// least one line got an outcome.
    fn adapt_timeout(&mut self, took: Duration, has_advanced: bool) {
        let timeout = match self.request_timeout {
            timeout if !has_advanced && took > timeout / 2 => timeout * 2,
            timeout if has_advanced && took < timeout / 4 => timeout / 2,
            timeout => timeout,
        };
        self.request_timeout = timeout.min(self.client.timeout).clamp(FIRST_REQUEST_TIMEOUT, MAX_REQUEST_TIMEOUT);
    }

    /// Handles the unsure lines whose idempotency keys may have expired. `decision` is the user's choice (`--unsure`)
    /// to repeat or to skip them. Without a decision, any such line stops the load with an error.
    fn settle_forgotten(&mut self, chunk: &mut Chunk, decision: Option<Unsure>) -> Result<(), CtlError> {
        let forgotten = chunk.forgotten(now());
        match decision {
            _ if forgotten.is_empty() => {}
            Some(Unsure::Repeat) => forgotten.into_iter().for_each(|row| chunk.mark_unsent(row)),
            Some(Unsure::Skip) => {
                forgotten.into_iter().for_each(|row| self.fail(chunk, row, "skipped, and may or may not have run"));
            }
            None => {
                let listed = forgotten.iter().take(MAX_LISTED_LINES).map(|row| format!("line {}", chunk.line(*row)));
                return Err(CtlError::Load(format!(
                    "{} may or may not have run (see {}), and the cluster may have forgotten the idempotency keys \
                     (--keep). {} has the full list. To continue, add `--unsure repeat` or `--unsure skip`",
                    counted(forgotten.len() as u64, "line", "lines"),
                    listed.collect::<Vec<_>>().join(", "),
                    self.progress_file.display()
                )));
            }
        }
        Ok(())
    }

    /// Sends one request, and notes the outcomes. Returns the first temporary error, if there is one.
    fn send_request(&mut self, chunk: &mut Chunk) -> Result<Option<String>, CtlError> {
        let (rows, body) = chunk.next_request();
        let safe_until = now() + self.args.keep.saturating_sub(KEEP_MARGIN).as_secs();
        let are_new: Vec<bool> = rows.iter().map(|row| chunk.mark_sent(*row, safe_until)).collect();
        self.save(chunk)?;
        // Do not let the HTTP client repeat the request. This function would see only the last attempt, and would not
        // learn that an earlier attempt may have run some lines.
        let call = routes::COMMANDS.at(&[&self.args.quota]).bytes(body.into_bytes());
        let request = Request::of(&call).waits(Waits::Never);
        let request = request.patience(self.request_timeout).within(MAX_REQUEST_TIMEOUT);
        let results = match self.client.http.send(&request, || false) {
            Ok(answer) => call.answer(&answer.body)?.results,
            Err(problem) => {
                if problem.kind != Kind::Unknown {
                    rows.iter().zip(are_new).filter(|(_, is_new)| *is_new).for_each(|(row, _)| chunk.mark_unsent(*row));
                }
                return match problem.kind {
                    Kind::Refused => Err(self.stopped(&failed(problem, None).to_string())),
                    _ => Ok(Some(failed(problem, None).to_string())),
                };
            }
        };
        let (mut obstacle, mut is_quota_missing, mut is_node_failing) = (None, false, false);
        for ((row, is_new), result) in rows.into_iter().zip(are_new).zip(results) {
            let (error, message) = (result.error.unwrap_or_default(), result.message.unwrap_or_default());
            let (status, code) = (result.status.unwrap_or(200), Code::from_name(&error));
            match (status, code) {
                (200, _) if result.refused == Some(true) => {
                    let reply = result.reply.as_deref().map_or("null", RawValue::get);
                    self.reject(chunk, row, &format!("refused: the agent has refused: {reply}"));
                }
                (200, _) | (_, Some(Code::AlreadyDone)) => {
                    chunk.finish(row);
                    self.progress.ran += 1;
                }
                (_, Some(Code::AgentNotFound)) if chunk.is_conditional(row) => {
                    chunk.finish(row);
                    self.progress.skipped += 1;
                }
                (429 | 500.., _) | (_, Some(Code::QuotaNotFound)) if code != Some(Code::AgentFailed) => {
                    if is_new && matches!(status, 404 | 429 | 503) {
                        chunk.mark_unsent(row);
                    }
                    is_quota_missing |= status == 404;
                    is_node_failing |= status >= 500 && code != Some(Code::NotRun);
                    obstacle.get_or_insert_with(|| format!("line {}: {error}: {message}", chunk.line(row)));
                }
                _ if is_new || matches!(code, Some(Code::AgentFailed | Code::Refused)) => {
                    self.reject(chunk, row, &format!("{error}: {message}"));
                }
                // The node has rejected a retry of this line. An earlier attempt may have run the line anyway, because
                // a node may reject a line before it looks up the idempotency key.
                _ => self.fail(chunk, row, &format!("{error}: {message}; {MAY_HAVE_RUN}")),
            }
        }
        if is_node_failing {
            self.client.http.prefer_next_node();
        }
        if is_quota_missing { Err(self.stopped(&obstacle.unwrap_or_default())) } else { Ok(obstacle) }
    }

    /// Reports a failed line. This happens before the progress is saved. In the opposite order, a process that is
    /// killed between the two steps would never report the failure.
    fn fail(&mut self, chunk: &mut Chunk, row: usize, reason: &str) {
        self.bar.clear();
        lines::report(&self.args.file, chunk.line(row), reason);
        chunk.finish(row);
        self.progress.failed += 1;
    }

    /// Reports a failed line that has certainly not run.
    fn reject(&mut self, chunk: &mut Chunk, row: usize, reason: &str) {
        if chunk.has_own_key(row) {
            self.progress.repeatable.insert(chunk.line(row));
        }
        self.fail(chunk, row, reason);
    }

    fn save(&mut self, chunk: &Chunk) -> Result<(), FileError> {
        chunk.copy_to(&mut self.progress);
        self.progress.write(&self.progress_file)
    }

    fn finished(&self) -> u64 {
        self.progress.finished()
    }

    fn stopped(&self, reason: &str) -> CtlError {
        let finished = counted(self.finished(), "line", "lines");
        CtlError::Load(format!("the load stopped after {finished}: {reason}; to continue, run the same command again"))
    }

    /// `earlier` is the number of lines that earlier runs have finished.
    fn summary(&self, contents: &Contents, earlier: u64) -> Answer {
        let Progress { ran, failed, skipped, .. } = self.progress;
        let mut text =
            format!("{} run, and {} failed\n", counted(ran, "line has", "lines have"), counted(failed, "has", "have"));
        if skipped > 0 {
            text += &format!("{} skipped, because the agent is missing\n", counted(skipped, "line was", "lines were"));
        }
        if earlier > 0 && earlier == contents.commands {
            let file = self.progress_file.display();
            text += &format!("nothing was sent, because the load had finished: to load again, delete {file}\n");
        }
        let failure = (failed > 0).then(|| {
            let lines = counted(failed, "line has failed: correct it", "lines have failed: correct them");
            let repeat = "correct the cause, and run the same command again";
            CtlError::Load(match self.progress.repeatable.len() {
                0 => format!("{lines} in a new file, and load that file"),
                count if count == failed => format!("{} failed: {repeat}", counted(failed, "line has", "lines have")),
                count => {
                    format!("{lines} in a new file. For the {count} with an own idempotency key, you can also {repeat}")
                }
            })
        });
        let mut json = json!({"ran": ran, "failed": failed, "finished_earlier": earlier});
        if skipped > 0 {
            json["skipped"] = skipped.into();
        }
        Answer { json, text, failure }
    }
}

/// Writes a number, and the words that fit it.
pub(super) fn counted(number: u64, one: &str, other: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { other })
}
