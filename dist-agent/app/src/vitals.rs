//! Reads from `/proc` what Linux knows about a runner: whether it lives, its memory, and its waits for a processor.
//! On other systems, no runner is found.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::system;

/// The process that serves the node, which may be the child of a wrapper. Its open files never show a later process
/// with the same id.
#[derive(Debug)]
pub(crate) struct Vitals {
    stat: File,
    statm: File,
    schedstat: Option<File>,
}

/// The positions of fields in `stat`, counted from the end of the program's name.
const STATE: usize = 0;
const GROUP: usize = 2;
/// The positions of fields in `statm`.
const RESIDENT_PAGES: usize = 1;
const SHARED_PAGES: usize = 2;

/// `stat` has about 50 numbers.
const MAX_FILE_BYTES: usize = 2_048;

thread_local! {
    static OWN_SCHEDSTAT: Option<File> = File::open("/proc/thread-self/schedstat").ok();
}

impl Vitals {
    /// Finds the member of a process group that has opened a pipe in `folder`.
    pub(crate) fn find(group: u32, folder: &Path) -> Option<Self> {
        let folder = folder.canonicalize().ok()?;
        let of_runner = |path: PathBuf| {
            let stat = File::open(path.join("stat")).ok().filter(|stat| field(stat, GROUP) == Some(group))?;
            let mut open = fs::read_dir(path.join("fd")).ok()?.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
            let has_pipe = open.any(|file| file.starts_with(&folder));
            let statm = File::open(path.join("statm")).ok()?;
            has_pipe.then(|| Self { stat, statm, schedstat: File::open(path.join("schedstat")).ok() })
        };
        fs::read_dir("/proc").ok()?.find_map(|entry| of_runner(entry.ok()?.path()))
    }

    pub(crate) fn is_alive(&self) -> bool {
        field(&self.stat, STATE).is_some_and(|state: char| !matches!(state, 'Z' | 'X'))
    }

    /// The resident memory without mapped files, such as libraries, which all runners share.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let [resident, shared] = [RESIDENT_PAGES, SHARED_PAGES].map(|at| field(&self.statm, at).unwrap_or(0_u64));
        resident.saturating_sub(shared) * system::page_bytes()
    }

    /// The total time for which the runner and the calling thread were ready to run, but had no processor.
    pub(crate) fn processor_wait(&self) -> Duration {
        let nanos = |file: &Option<File>| file.as_ref().and_then(|file| field(file, 1)).unwrap_or(0);
        Duration::from_nanos(nanos(&self.schedstat) + OWN_SCHEDSTAT.with(nanos))
    }
}

fn field<T: std::str::FromStr>(file: &File, position: usize) -> Option<T> {
    let mut buffer = [0; MAX_FILE_BYTES];
    let length = system::read_start(file, &mut buffer).ok()?;
    let after_name = buffer[..length].rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(after_name).ok()?.split_ascii_whitespace().nth(position)?.parse().ok()
}

/// The growth of a runner's memory since its start. The largest single step does not count: it is usually a library
/// that is loaded at its first use, and that the next runner would load, too.
#[derive(Debug)]
pub(crate) struct Growth {
    first_bytes: u64,
    peak_bytes: u64,
    largest_step_bytes: u64,
}

impl Growth {
    pub(crate) fn new(first_bytes: u64) -> Self {
        Self { first_bytes, peak_bytes: first_bytes, largest_step_bytes: 0 }
    }

    /// Adds a reading, and returns the growth in bytes.
    pub(crate) fn observe(&mut self, bytes: u64) -> u64 {
        self.largest_step_bytes = self.largest_step_bytes.max(bytes.saturating_sub(self.peak_bytes));
        self.peak_bytes = self.peak_bytes.max(bytes);
        bytes.saturating_sub(self.first_bytes + self.largest_step_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_import_is_no_growth_but_a_leak_is() {
        let mut growth = Growth::new(30);
        assert_eq!([31, 531, 531, 540, 400, 1_040].map(|bytes| growth.observe(bytes)), [0, 1, 1, 10, 0, 510]);
    }
}
