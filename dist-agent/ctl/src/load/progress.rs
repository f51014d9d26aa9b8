//! The progress file of `ctl load`. It records which lines of the loaded file have an outcome, so that an interrupted
//! load can continue.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use dist_agent_core::node_support::text_file::FileError;
use serde::{Deserialize, Serialize};

use super::lines::Contents;
use super::with_suffix;
use crate::arguments::LoadArgs;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Progress {
    /// The client name in the load's idempotency keys.
    pub(super) name: String,
    quota: String,
    /// The hash of the loaded file's lines.
    digest: String,
    pub(super) ran: u64,
    pub(super) failed: u64,
    /// The lines with `if_exists` whose agents were missing.
    #[serde(default)]
    pub(super) skipped: u64,
    /// All lines up to this one have an outcome.
    pub(super) finished_through: u64,
    /// One character for each non-empty line of the current *chunk*, the batch of lines that follows
    /// `finished_through`. The character is `x` if the line has an outcome, and `.` otherwise.
    pub(super) finished_after: String,
    /// The numbers of the lines that may or may not have run, in ascending order.
    pub(super) unsure: Vec<u64>,
    /// Until this time, in seconds since 1970, the cluster remembers the idempotency keys of all lines in `unsure`.
    pub(super) safe_until: u64,
    /// The failed lines that have certainly not run, and have their own idempotency keys.
    #[serde(default)]
    pub(super) repeatable: LineSet,
    /// If this is a later pass over the file, the only lines that it sends.
    #[serde(default)]
    pub(super) repeated: Option<LineSet>,
}

/// Numbers of lines, as the first and the last number of each run. So the set stays small if a whole file fails.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LineSet(BTreeMap<u64, u64>);

impl LineSet {
    pub(super) fn len(&self) -> u64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub(super) fn contains(&self, line: u64) -> bool {
        self.0.range(..=line).next_back().is_some_and(|(_, last)| line <= *last)
    }

    /// Adds a line that the set does not contain.
    pub(super) fn insert(&mut self, line: u64) {
        let before = self.0.range(..line).next_back().filter(|(_, last)| **last + 1 == line);
        let first = before.map_or(line, |(first, _)| *first);
        let last = self.0.remove(&(line + 1)).unwrap_or(line);
        self.0.insert(first, last);
    }
}

impl Progress {
    /// If the load has finished with repeatable lines, begins a pass that sends only those.
    pub(super) fn repeat_failures(&mut self, contents: &Contents) {
        let count = self.repeatable.len();
        if count > 0 && self.finished() == contents.commands {
            (self.failed, self.finished_through) = (self.failed.saturating_sub(count), 0);
            self.finished_after.clear();
            self.repeated = Some(std::mem::take(&mut self.repeatable));
        }
    }

    /// The number of lines that have an outcome.
    pub(super) fn finished(&self) -> u64 {
        self.ran + self.failed + self.skipped
    }

    /// Reads the progress of an earlier run. If there was none, begins a new load.
    pub(super) fn read_or_begin(path: &Path, args: &LoadArgs, contents: &Contents) -> Result<Self, FileError> {
        let (quota, digest) = (args.quota.clone(), contents.digest.clone());
        let name = format!("_load-{:016x}", dist_agent_dev::random::number());
        let begin = || Self { name, quota: quota.clone(), digest: digest.clone(), ..Self::default() };
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(begin()),
            read => read.map_err(|error| FileError::new(path, error))?,
        };
        let saved: Self = serde_json::from_slice(&bytes).map_err(|error| {
            FileError::new(path, format!("it is not the progress of a load ({error}): name another with --progress"))
        })?;
        // The earlier run has changed nothing, perhaps because its quota was misspelled.
        if saved.finished() == 0 && saved.unsure.is_empty() {
            return Ok(begin());
        }
        let reason = if saved.digest != digest {
            format!(
                "it has changed since its load began: {} run, and {} failed. To continue, undo the change. To run all \
                 lines from the start, delete {}",
                super::counted(saved.ran, "line has", "lines have"),
                super::counted(saved.failed, "has", "have"),
                path.display()
            )
        } else if saved.quota != quota {
            format!(
                "its load began in the quota {:?}: to load it into {quota:?}, name a new file with --progress",
                saved.quota
            )
        } else {
            return Ok(saved);
        };
        Err(FileError::new(&args.file, reason))
    }

    /// Replaces the file. After a kill or a power failure, the file has either the old or the new content.
    pub(super) fn write(&self, path: &Path) -> Result<(), FileError> {
        let write = || -> io::Result<()> {
            let partial = with_suffix(path, ".partial");
            let mut file = File::create(&partial)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            fs::rename(&partial, path)?;
            #[cfg(unix)]
            File::open(path.with_file_name("."))?.sync_all()?;
            Ok(())
        };
        write().map_err(|error| {
            FileError::new(path, format!("the progress cannot be saved: {error}; --progress names another file"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighboring_lines_share_a_run() {
        let mut set = LineSet::default();
        [5, 3, 9, 4, 2, 6].into_iter().for_each(|line| set.insert(line));
        assert_eq!((set.len(), serde_json::to_string(&set).unwrap().as_str()), (6, r#"{"2":6,"9":9}"#));
        assert_eq!(Vec::from_iter((0..12).filter(|line| set.contains(*line))), [2, 3, 4, 5, 6, 9]);
    }
}
