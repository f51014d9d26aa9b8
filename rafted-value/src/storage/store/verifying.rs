//! Verifies the files of a running store: reads them, and compares their checksums. A verification takes no lock and
//! keeps no old file, so a file may be replaced while it is read. A failure counts only if the file is still in use.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::disk::is_transient;
use crate::status::ReplicaId;
use crate::storage::store::Store;
use crate::storage::{node_file, snapshot};
use crate::value::LogTime;

/// The file with the results, as text. The first line has the time of the last complete verification, in ms. Each
/// other line has the id of a damaged replica, and the reason. A wrong line only causes another verification.
const FILE: &str = "verified";
/// Only this many bytes of [`FILE`] are read.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// How many bytes of a replica's entries are read at a time.
const ENTRY_BYTES: usize = 1 << 20;

type Found = io::Result<Option<String>>;

/// Reads the files of a running store, and compares their checksums.
///
/// Each method returns a description of the damage, if there is any. An error means that the result is unknown.
#[derive(Debug, Clone, Copy)]
pub struct Verifier<'a> {
    store: &'a Store,
    bytes_per_second: Option<u64>,
}

impl<'a> Verifier<'a> {
    /// Creates a verifier that pauses after each file, to keep its average rate below `bytes_per_second`.
    pub fn new(store: &'a Store, bytes_per_second: Option<u64>) -> Self {
        Self { store, bytes_per_second }
    }

    /// Verifies the snapshot, the table and the entries of a replica, which may be running.
    pub fn verify_replica(self, replica: ReplicaId) -> BoxFuture<'a, Found> {
        async move {
            // Otherwise, the verification of a busy table would begin again and again.
            let _pin = self.store.tables().and_then(|tables| tables.pin(replica.get()));
            let tree = match self.check_snapshot(replica).await? {
                Ok(tree) => tree,
                Err(error) => return damage(error),
            };
            if let Some(name) = tree.clone()
                && let Err(error) = self.check_tree(name).await?
            {
                // A snapshot from another node, or a draft, replaces the whole tree.
                let is_replaced =
                    Self::new(self.store, None).check_snapshot(replica).await?.is_ok_and(|now| now != tree);
                return if is_replaced { self.verify_replica(replica).await } else { damage(error) };
            }
            self.check_entries(replica.get()).await?.map_or_else(damage, |()| Ok(None))
        }
        .boxed()
    }

    /// Verifies only the snapshot of a replica, without a pause.
    pub fn verify_snapshot(self, replica: ReplicaId) -> BoxFuture<'a, Found> {
        async move { Self::new(self.store, None).check_snapshot(replica).await?.map_or_else(damage, |_| Ok(None)) }
            .boxed()
    }

    /// Verifies the log and the node file. A damaged node file is written again, and not reported.
    pub fn verify_log(self) -> BoxFuture<'a, Found> {
        async move {
            let Some(files) = &self.store.inner.files else { return Ok(None) };
            let store = self.store.clone();
            self.store.threads().run(move || store.repair_node_file()).await??;
            let mut next = self.store.wal().begin_check()?;
            loop {
                let (wal, disk) = (self.store.wal().clone(), files.disk.clone());
                match self.store.threads().run(move || wal.check_segment(&*disk, next)).await? {
                    Ok(Some((previous, bytes))) => {
                        next = previous;
                        self.pause(bytes).await;
                    }
                    Ok(None) => return Ok(None),
                    Err(error) => return damage(error),
                }
            }
        }
        .boxed()
    }
}

/// In these functions, the inner error comes from the files, and the outer one from the threads.
impl Verifier<'_> {
    /// Returns the name of the snapshot's tree.
    async fn check_snapshot(self, replica: ReplicaId) -> io::Result<io::Result<Option<String>>> {
        let current = || self.store.wal().state(replica.get()).and_then(|state| state.snapshot);
        while let Some((files, pointer)) = self.store.inner.files.as_ref().zip(current()) {
            let (disk, dir, read) = (files.disk.clone(), files.dir.join("snapshots"), pointer.clone());
            let path = dir.join(&pointer.file);
            let reason = match self.store.threads().run(move || snapshot::verify(&*disk, &dir, &read)).await? {
                Ok(Ok((bytes, tree))) => {
                    self.pause(bytes).await;
                    return Ok(Ok(tree));
                }
                Ok(Err(flaw)) => flaw.what,
                Err(error) if is_inconclusive(&error) => return Ok(Err(error)),
                Err(error) => error.to_string(),
            };
            if current() == Some(pointer) {
                return Ok(Err(io::Error::other(format!("{} is damaged: {reason}", path.display()))));
            }
        }
        Ok(Ok(None))
    }

    async fn check_tree(self, name: String) -> io::Result<io::Result<()>> {
        let Some((engine, _)) = self.store.inner.environment.engine.clone() else {
            return Ok(Err(io::Error::new(io::ErrorKind::Unsupported, "this program cannot read tables")));
        };
        let checks = match self.store.threads().run(move || engine.checks(&name)).await? {
            Ok(checks) => checks,
            Err(error) => return Ok(Err(error)),
        };
        for check in checks {
            match self.store.threads().run(check).await? {
                Ok(bytes) => self.pause(bytes).await,
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(()))
    }

    async fn check_entries(self, replica: u64) -> io::Result<io::Result<()>> {
        let state = self.store.wal().state(replica).unwrap_or_default();
        let [mut next, end] = [state.last_purged, state.last].map(|at| at.map_or(0, |at| at.index + 1));
        while next < end {
            let wal = self.store.wal().clone();
            let entries = match self.store.threads().run(move || wal.read(replica, next..end, ENTRY_BYTES)).await? {
                Ok(entries) => entries,
                Err(error) => return Ok(Err(error)),
            };
            next = entries.last().map_or(end, |last| last.index + 1);
            self.pause(entries.iter().map(|entry| entry.payload.len() as u64).sum()).await;
        }
        Ok(Ok(()))
    }

    async fn pause(self, bytes: u64) {
        if let Some(rate) = self.bytes_per_second {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)).await;
        }
    }
}

impl Store {
    /// Returns the values of [`Store::set_verified`], as far as they can be read.
    pub async fn verified(&self) -> (Option<LogTime>, BTreeMap<ReplicaId, String>) {
        let text = self.read_text(FILE, MAX_FILE_BYTES).await;
        let mut lines = text.lines();
        let time = lines.next().and_then(|line| line.parse().ok()).map(LogTime::from_millis);
        let damaged = lines.filter_map(|line| {
            let (id, reason) = line.split_once(' ')?;
            Some((ReplicaId::new(u64::from_str_radix(id, 16).ok()?)?, reason.to_owned()))
        });
        (time, damaged.collect())
    }

    /// Stores when the last complete verification began, and which replicas are damaged.
    pub async fn set_verified(&self, time: Option<LogTime>, damaged: &BTreeMap<ReplicaId, String>) -> io::Result<()> {
        let mut text = time.map(|time| time.as_millis().to_string()).unwrap_or_default() + "\n";
        text.extend(damaged.iter().map(|(id, reason)| format!("{:016x} {}\n", id.get(), reason.replace('\n', " "))));
        self.replace_file(FILE, text.into()).await
    }

    fn repair_node_file(&self) -> io::Result<()> {
        let Some(files) = &self.inner.files else { return Ok(()) };
        let Err(error) = node_file::inspect_unless_new(&*files.disk, &files.dir) else { return Ok(()) };
        // This lock keeps `close` from unlocking the directory.
        let _writing = self.inner.writing.lock();
        self.wal().not_closed()?;
        tracing::error!(%error, "the node file cannot be read, so it is written again; check the disk");
        node_file::write(&*files.disk, &files.dir, &self.inner.node.get()).map_err(io::Error::other)
    }
}

/// Whether an error says nothing about the file. All others count as damage, such as that of an unreadable sector.
fn is_inconclusive(error: &io::Error) -> bool {
    is_transient(error) || matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::OutOfMemory)
}

fn damage(error: io::Error) -> Found {
    if is_inconclusive(&error) { Err(error) } else { Ok(Some(error.to_string())) }
}
