//! Reads and writes the file `node` of a data directory, which contains the node's identity. The file also records each
//! *start*, that is, each opening of the directory. The *boot number* counts the starts.
//!
//! ```text
//! "rfnode" 0 format | node id u64 | boot u64 | name | cluster? (id u128, generation u64) | extra
//!                   | founders: count u32, (group, replica u64) .. | removed: count u32, replica u64 ..
//!                   | starts: count u32, (boot u64, number u64) ..
//!                   | seen: count u32, (node id u64, boot u64, number u64) ..
//!                   | rolled back u8 | CRC32C u32
//! ```
//!
//! The file is replaced as a whole: the new content is written under another name, synced and renamed, and then the
//! directory is synced. A second file, `reserve`, preallocates the disk space that the next replacement needs. On a
//! full disk, `reserve` is deleted to make room.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use crate::codec::{Coded, Reader, Writer, coded};
use crate::disk::{Disk, is_full};
use crate::error::StoreError;
use crate::membership::boot_history::{Start, Starts};
use crate::rpc::ClusterTag;

const FILE: &str = "node";
/// A file of zeros. Deleting it makes room for the node file on a full disk.
const RESERVE: &str = "reserve";
/// The number of bytes by which the reserve file is larger than the node file. This headroom is needed because the next
/// node file may be larger, for instance if it records more starts.
const MAX_GROWTH: u64 = 16 << 10;
/// The reserve file is written in chunks of this size. On a nearly full disk, the file can then take the space that is
/// left, even if that is less than its full size.
const RESERVE_STEP: u64 = 4 << 10;
const MAGIC: [u8; 8] = crate::formats::NODE_FILE;
/// The offset of the format version in [`MAGIC`]. In every format version, the file ends with the same kind of
/// checksum. So this program can verify the checksum in any version, and can tell a file of an unknown version from a
/// damaged file.
const FORMAT_AT: usize = 7;
/// The maximum size of a node file that is accepted for reading. Real node files are far smaller.
const MAX_BYTES: u64 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NodeFile {
    pub(crate) node_id: u64,
    pub(crate) boot: u64,
    pub(crate) name: String,
    pub(crate) cluster: Option<ClusterTag>,
    pub(crate) extra: Vec<u8>,
    /// This node's promises, by the name of a standalone group (one that runs without `raft-fleet`). The node has
    /// promised that only the replica with this id may create that group.
    pub(crate) founders: BTreeMap<String, u64>,
    /// The ids of local replicas that were removed from their standalone groups. An id stays here until the replica's
    /// data is deleted.
    pub(crate) removed: BTreeSet<u64>,
    /// The starts of this directory.
    pub(crate) starts: Starts,
    /// The latest known start of each other node, by node id. Only the replicas of standalone groups report their
    /// node's starts.
    pub(crate) seen: BTreeMap<u64, Start>,
    /// Whether the directory is known to have been restored from an older copy. A replica of a standalone group detects
    /// this from the answers of the other members.
    pub(crate) rolled_back: bool,
}

impl NodeFile {
    /// Creates the identity of a new node.
    pub(crate) fn new(name: &str) -> Self {
        Self { node_id: crate::runtime::random::<u64>().max(1), name: name.to_owned(), ..Self::default() }
    }

    /// Creates the identity of a node that has an in-memory store. Such a node gets a new id at every start.
    pub(crate) fn of_memory(name: &str) -> Self {
        let mut node = Self { boot: crate::runtime::random::<u64>() >> 1, ..Self::new(name) };
        node.start();
        node
    }

    /// Increments the boot number and records the new start.
    pub(crate) fn start(&mut self) {
        self.boot += 1;
        self.starts.add(Start { boot: self.boot, number: crate::runtime::random() });
    }

    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.raw(&MAGIC);
        self.write(&mut writer);
        let mut bytes = writer.into_bytes().to_vec();
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: Vec<u8>) -> Result<Self, DecodeError> {
        let damaged = |offset, reason: &str| DecodeError::Damaged { offset, reason: reason.to_owned() };
        let Some(body_bytes) = bytes.len().checked_sub(4).filter(|&length| length >= MAGIC.len()) else {
            return Err(damaged(bytes.len() as u64, "the file is truncated"));
        };
        if bytes[..FORMAT_AT] != MAGIC[..FORMAT_AT] {
            return Err(damaged(0, "it is not a node file"));
        }
        let (body, checksum) = bytes.split_at(body_bytes);
        if crc32c::crc32c(body).to_le_bytes() != checksum {
            return Err(damaged(body_bytes as u64, "its checksum does not match"));
        }
        if bytes[FORMAT_AT] != MAGIC[FORMAT_AT] {
            return Err(DecodeError::OtherFormat { found: bytes[FORMAT_AT] });
        }
        let mut reader = Reader::new(bytes::Bytes::copy_from_slice(&body[MAGIC.len()..]), "node file");
        Self::read(&mut reader).map_err(|error| damaged(MAGIC.len() as u64, &error.to_string()))
    }
}

coded!(struct NodeFile { node_id, boot, name, cluster, extra, founders, removed, starts, seen, rolled_back });

/// Why bytes cannot be decoded as a node file.
#[derive(Debug)]
enum DecodeError {
    Damaged { offset: u64, reason: String },
    OtherFormat { found: u8 },
}

impl DecodeError {
    fn of(self, path: &Path) -> StoreError {
        let file = path.to_owned();
        match self {
            Self::Damaged { offset, reason } => StoreError::Damaged { file, offset, reason },
            Self::OtherFormat { found } => StoreError::OtherFormat { file, found, known: MAGIC[FORMAT_AT] },
        }
    }
}

/// Reads the node file, or creates it in a new directory. Increments the boot number, and syncs the file.
pub(crate) fn open(disk: &dyn Disk, dir: &Path, name: &str) -> Result<NodeFile, StoreError> {
    let mut node = inspect_unless_new(disk, dir)?.unwrap_or_else(|| NodeFile::new(name));
    if node.name != name {
        return Err(StoreError::WrongName { path: dir.to_owned(), found: node.name, given: name.to_owned() });
    }
    if node.rolled_back {
        return Err(StoreError::RolledBack { path: dir.to_owned() });
    }
    node.start();
    write(disk, dir, &node)?;
    Ok(node)
}

/// Reads the file without incrementing the boot number. Returns `None` if there is no file.
pub(crate) fn inspect(disk: &dyn Disk, dir: &Path) -> Result<Option<NodeFile>, StoreError> {
    let path = dir.join(FILE);
    match read(disk, &path) {
        Ok(Some(bytes)) => NodeFile::decode(bytes).map(Some).map_err(|error| error.of(&path)),
        Ok(None) => Ok(None),
        Err(error) => Err(StoreError::Io { path, error }),
    }
}

/// Like [`inspect`], but returns `None` only for a new directory. If the directory has a log but no node file, this
/// reports the directory as damaged.
pub(crate) fn inspect_unless_new(disk: &dyn Disk, dir: &Path) -> Result<Option<NodeFile>, StoreError> {
    let (node, wal) = (inspect(disk, dir)?, dir.join("wal"));
    if node.is_none() && !disk.list(&wal).map_err(|error| StoreError::Io { path: wal, error })?.is_empty() {
        let reason = "the file is missing, but the directory has a log".to_owned();
        return Err(StoreError::Damaged { file: dir.join(FILE), offset: 0, reason });
    }
    Ok(node)
}

/// Replaces the file. The new one is durable when this returns.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, node: &NodeFile) -> Result<(), StoreError> {
    let (path, unfinished) = (dir.join(FILE), dir.join("node.tmp"));
    let bytes = node.encode();
    let replace = || {
        let file = disk.create(&unfinished)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        disk.rename(&unfinished, &path)?;
        disk.sync_dir(dir)
    };
    let replaced = match replace() {
        Err(error) if is_full(&error) && disk.remove(&dir.join(RESERVE)).is_ok() => replace(),
        replaced => replaced,
    };
    replaced.map_err(|error| StoreError::Io { path: path.clone(), error })?;
    if let Err(error) = reserve(disk, dir, bytes.len() as u64) {
        // If the disk had too little room, only a part of the space is reserved. The next write of the node file
        // reserves the rest.
        tracing::warn!(dir = %dir.display(), %error, "no disk space reserved for the node file");
    }
    Ok(())
}

/// Reserves disk space for the next node file. Even a full disk has some free space at this point: the caller has just
/// replaced the previous node file, and that file's space is now free.
fn reserve(disk: &dyn Disk, dir: &Path, node_bytes: u64) -> io::Result<()> {
    let path = dir.join(RESERVE);
    let file = match disk.open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&path)?,
        opened => opened?,
    };
    let length = file.len()?;
    // Grow the file only if it is too short, because growing costs a sync. The headroom of `MAX_GROWTH` makes growing
    // rare.
    if length >= node_bytes + RESERVE_STEP {
        return Ok(());
    }
    let wanted = node_bytes.next_multiple_of(RESERVE_STEP) + MAX_GROWTH;
    let grown = (length..wanted).step_by(RESERVE_STEP as usize).try_for_each(|offset| {
        let step = (wanted - offset).min(RESERVE_STEP);
        file.write_at(&[0; RESERVE_STEP as usize][..step as usize], offset)
    });
    // Sync a partial reserve, too. If a loss of power freed its space, another program could take it.
    file.sync()?;
    disk.sync_dir(dir)?;
    grown
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = file.len()?;
    if length > MAX_BYTES {
        return Err(io::Error::other(format!("it has {length} bytes, but a node file has at most {MAX_BYTES}")));
    }
    // The cast is lossless, because the length is at most MAX_BYTES.
    let mut bytes = vec![0; length as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;
    use crate::disk::faulty::FaultyDisk;

    fn dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("wal")).unwrap();
        dir
    }

    #[test]
    fn each_opening_raises_the_boot_number_and_keeps_the_rest() {
        let dir = dir();
        let first = open(&RealDisk, dir.path(), "n1").unwrap();
        let second = open(&RealDisk, dir.path(), "n1").unwrap();
        assert_eq!((first.boot, second.boot), (1, 2));
        assert_eq!(first.node_id, second.node_id);
        assert_eq!(second.starts.latest().boot, 2);
        assert!(!second.starts.lack(first.starts.latest()), "the file keeps earlier starts");
    }

    #[test]
    fn the_reserve_survives_a_loss_of_power() {
        // The first start writes the whole reserve. The second one has room for only a part of it.
        for kept_names in [1.0, 0.0] {
            let mut disk = FaultyDisk::default();
            for boot in 1..=3 {
                let opened = open(&disk, Path::new("/data"), "n1").map_err(|error| error.to_string());
                assert_eq!(opened.map(|node| node.boot), Ok(boot), "kept names: {kept_names}");
                disk = disk.restart_keeping(0.0, kept_names, 0);
                disk.set_capacity(Some(disk.used_bytes()));
            }
        }
    }

    #[test]
    fn everything_is_read_as_it_was_written() {
        let mut node = NodeFile::new("n1");
        node.start();
        node.cluster = Some(ClusterTag { id: 3, generation: 4 });
        node.extra = vec![1, 2];
        node.founders.insert("jobs".into(), 5);
        node.removed.insert(6);
        node.seen.insert(7, Start { boot: 8, number: 9 });
        node.rolled_back = true;
        assert_eq!(NodeFile::decode(node.encode()).unwrap(), node);
    }

    #[test]
    fn a_directory_that_was_rolled_back_is_not_opened() {
        let dir = dir();
        let node = NodeFile { rolled_back: true, ..NodeFile::new("n1") };
        write(&RealDisk, dir.path(), &node).unwrap();
        let error = open(&RealDisk, dir.path(), "n1").unwrap_err();
        assert!(matches!(&error, StoreError::RolledBack { .. }) && error.to_string().contains("wipe it"), "{error}");
    }

    #[test]
    fn the_bytes_are_these() {
        let mut starts = Starts::default();
        starts.add(Start { boot: 3, number: 4 });
        let node = NodeFile {
            node_id: 0x0102,
            boot: 3,
            name: "n1".into(),
            cluster: Some(ClusterTag { id: 0x0405, generation: 6 }),
            extra: b"extra".to_vec(),
            founders: [("g".into(), 7)].into(),
            removed: [8, 9].into(),
            starts,
            seen: [(10, Start { boot: 11, number: 12 })].into(),
            rolled_back: true,
        };
        let bytes = node.encode();
        let hex: Vec<String> =
            bytes.chunks(16).map(|row| row.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
        expect_test::expect![[r#"
            72666e6f646500030201000000000000
            0300000000000000020000006e310105
            04000000000000000000000000000006
            00000000000000050000006578747261
            01000000010000006707000000000000
            00020000000800000000000000090000
            00000000000100000003000000000000
            000400000000000000010000000a0000
            00000000000b000000000000000c0000
            00000000000189a75594
        "#]]
        .assert_eq(&(hex.join("\n") + "\n"));
        assert_eq!(NodeFile::decode(bytes).unwrap(), node);
        let bare = NodeFile { cluster: None, ..node };
        assert_eq!(NodeFile::decode(bare.encode()).unwrap(), bare);
    }

    #[test]
    fn another_nodes_directory_is_refused() {
        let dir = dir();
        open(&RealDisk, dir.path(), "n1").unwrap();
        let error = open(&RealDisk, dir.path(), "n2").unwrap_err();
        assert!(matches!(error, StoreError::WrongName { found, given, .. } if found == "n1" && given == "n2"));
    }

    #[test]
    fn every_damaged_byte_and_every_cut_is_noticed() {
        let dir = dir();
        open(&RealDisk, dir.path(), "n1").unwrap();
        let path = dir.path().join("node");
        let good = std::fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            std::fs::write(&path, &bad).unwrap();
            assert!(matches!(open(&RealDisk, dir.path(), "n1"), Err(StoreError::Damaged { .. })), "byte {at}");
            std::fs::write(&path, &good[..at]).unwrap();
            assert!(matches!(open(&RealDisk, dir.path(), "n1"), Err(StoreError::Damaged { .. })), "cut at {at}");
        }
    }

    #[test]
    fn a_newer_format_is_reported_as_such() {
        let dir = dir();
        let mut bytes = NodeFile::new("n1").encode();
        bytes[FORMAT_AT] = 9;
        let body_bytes = bytes.len() - 4;
        let checksum = crc32c::crc32c(&bytes[..body_bytes]).to_le_bytes();
        bytes[body_bytes..].copy_from_slice(&checksum);
        std::fs::write(dir.path().join("node"), bytes).unwrap();
        let error = open(&RealDisk, dir.path(), "n1").unwrap_err().to_string();
        assert!(error.contains("format 9") && error.contains("nothing is damaged"), "{error}");
    }

    #[test]
    fn a_log_without_a_node_file_is_reported_as_damage() {
        let dir = dir();
        std::fs::write(dir.path().join("wal").join("segment"), b"x").unwrap();
        assert!(matches!(open(&RealDisk, dir.path(), "n1"), Err(StoreError::Damaged { .. })));
    }
}
