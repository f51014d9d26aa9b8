//! Measurements of this node's requests and resource usage. A sample is taken once per *step* (two seconds) and kept
//! for ten minutes, so that a user who opens the web page also sees the recent past.

pub(crate) mod history;
pub(crate) mod machine;

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use checked_locks::Mutex;
use dist_agent_api::bodies::Sample;
use rafted_value::stats::TimeCounts;
use tokio::time::Instant;

use self::history::{History, Totals};
use self::machine::{CertificateExpiry, Usage};

/// The paths that a running node monitors. It checks the free space in its data directory, and the expiry times of its
/// certificates.
#[derive(Debug, Clone, Default)]
pub struct WatchedFiles {
    /// `None`: the node keeps everything in memory.
    pub data_dir: Option<PathBuf>,
    /// The files of the node's own certificates.
    pub certificates: Vec<PathBuf>,
}

/// The measurements of this process.
pub(crate) struct Measurements {
    /// A random number that identifies this process. When it changes, readers know that the node has restarted.
    pub(crate) run: u64,
    pub(crate) started_at: SystemTime,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    history: History,
    /// When the last sample was taken.
    at: Option<Instant>,
    usage: Usage,
    certificates: Vec<CertificateExpiry>,
}

impl Default for Measurements {
    fn default() -> Self {
        // `RandomState` is the only source of randomness in the standard library.
        let run = RandomState::new().hash_one("measurements");
        Self { run, started_at: SystemTime::now(), taken: Mutex::default() }
    }
}

impl Measurements {
    /// Adds one sample. `number` is the number of steps since the node started.
    pub(crate) fn add(&self, number: u64, totals: Totals, usage: Usage) {
        let mut taken = self.taken.lock();
        taken.history.add(number, totals, &usage);
        taken.at = Some(Instant::now());
        taken.usage = usage;
    }

    pub(crate) fn set_data(&self, bytes: u64) {
        self.taken.lock().usage.data = Some(bytes);
    }

    pub(crate) fn set_certificates(&self, certificates: Vec<CertificateExpiry>) {
        self.taken.lock().certificates = certificates;
    }

    /// Returns the samples after sample `number` (oldest first), the number of the last sample, and that sample's age.
    /// Returns `None` before the first sample.
    pub(crate) fn after(&self, number: Option<u64>) -> Option<(Vec<Sample>, u64, Duration)> {
        let taken = self.taken.lock();
        Some((taken.history.after(number).cloned().collect(), taken.history.last()?, taken.at?.elapsed()))
    }

    /// Returns the histogram of the log's sync latencies in the last minute.
    pub(crate) fn sync_times(&self) -> TimeCounts {
        self.taken.lock().history.sync_times()
    }

    /// The resource usage of the process when the last sample was taken.
    pub(crate) fn usage(&self) -> Usage {
        self.taken.lock().usage.clone()
    }

    pub(crate) fn certificates(&self) -> Vec<CertificateExpiry> {
        self.taken.lock().certificates.clone()
    }
}
