//! The file with the latest digest of each replica's value. It is advisory: without it, replays are not checked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checked_locks::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::Store;
use crate::status::{LogPosition, ReplicaId};

/// The file is text. Each line has a replica's id, and the term, index, version and hash of its digest, in hexadecimal.
/// It ends with the CRC32C of these numbers.
const FILE: &str = "digests";
/// Only this many bytes of [`FILE`] are read.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The minimum time between two writes, so that many groups share one.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// The number of groups whose replicas a node compares at the same time, as their leader.
const MAX_COMPARISONS: usize = 2;

/// The hash of a value after the entry at `position`, in the format of `version`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) position: LogPosition,
    pub(crate) version: u32,
    pub(crate) hash: u64,
}

impl Digest {
    /// Whether both digests describe the same moment, but different values.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        (self.position, self.version) == (other.position, other.version) && self.hash != other.hash
    }

    fn line(&self, replica: ReplicaId) -> String {
        let Self { position: LogPosition { term, index }, version, hash } = self;
        let numbers = format!("{:x} {term:x} {index:x} {version:x} {hash:x}", replica.get());
        format!("{numbers} {:x}\n", crc32c::crc32c(numbers.as_bytes()))
    }

    fn parse(line: &str) -> Option<(ReplicaId, Self)> {
        let numbers = line.split(' ').map(|word| u64::from_str_radix(word, 16).ok()).collect::<Option<Vec<_>>>()?;
        let [replica, term, index, version, hash, _] = numbers[..] else { return None };
        let digest = Self { position: LogPosition { term, index }, version: version.try_into().ok()?, hash };
        let replica = ReplicaId::new(replica)?;
        (digest.line(replica).trim_end() == line).then_some((replica, digest))
    }
}

pub(crate) struct Digests {
    latest: OnceCell<Mutex<BTreeMap<ReplicaId, Digest>>>,
    is_unwritten: AtomicBool,
    writing: tokio::sync::Mutex<()>,
    /// Has one permit for each comparison that may run.
    pub(crate) comparisons: Semaphore,
}

impl Default for Digests {
    fn default() -> Self {
        let (latest, is_unwritten, writing) = Default::default();
        Self { latest, is_unwritten, writing, comparisons: Semaphore::new(MAX_COMPARISONS) }
    }
}

impl Digests {
    pub(crate) async fn get(&self, store: &Store, replica: ReplicaId) -> Option<Digest> {
        self.latest(store).await.lock().get(&replica).copied()
    }

    /// Keeps a digest in memory, until [`Digests::write`] stores it.
    pub(crate) async fn note(&self, store: &Store, replica: ReplicaId, digest: Digest) {
        if self.latest(store).await.lock().insert(replica, digest) != Some(digest) {
            self.is_unwritten.store(true, Ordering::Release);
        }
    }

    pub(crate) async fn write(&self, store: &Store) {
        let _turn = self.writing.lock().await;
        if !self.is_unwritten.swap(false, Ordering::AcqRel) {
            return;
        }
        let mut latest = self.latest(store).await.lock().clone();
        latest.retain(|replica, _| store.wal().state(replica.get()).is_some());
        let text: String = latest.iter().map(|(replica, digest)| digest.line(*replica)).collect();
        if let Err(error) = store.replace_file(FILE, text.into()).await {
            tracing::debug!(%error, "the digests were not stored");
        }
        tokio::time::sleep(WRITE_PAUSE).await;
    }

    async fn latest(&self, store: &Store) -> &Mutex<BTreeMap<ReplicaId, Digest>> {
        let read = async || {
            let text = store.read_text(FILE, MAX_FILE_BYTES).await;
            Mutex::new(text.lines().filter_map(Digest::parse).collect())
        };
        self.latest.get_or_init(read).await
    }
}

impl Store {
    pub(crate) fn digests(&self) -> &Digests {
        &self.inner.digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_this_text_and_a_damaged_one_is_ignored() {
        let digest = Digest { position: LogPosition { term: 2, index: 26 }, version: 1, hash: 0xABC };
        let replica = ReplicaId::new(7).unwrap();
        let line = format!("7 2 1a 1 abc {:x}", crc32c::crc32c(b"7 2 1a 1 abc"));
        assert_eq!((digest.line(replica), Digest::parse(&line)), (format!("{line}\n"), Some((replica, digest))));
        assert_eq!(Digest::parse(&line.replace("abc", "abd")), None);
    }
}
